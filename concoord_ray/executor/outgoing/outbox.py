"""The transactional outbox of one replicated object: its Ray calls, from ``.remote()`` until the results are logged.

The outbox is replicated state, and never calls Ray itself. The **dispatcher** of the object's Ray job, an actor whose
successive instances are numbered by **term**, fetches a **request** (``DispatchRequest``) for each call, acknowledges
it, submits the call, and reports the results. If a dispatcher is lost, its unfinished calls are resubmitted in the next
term. When the object moves to another job, its existing calls are **left** with the previous job's dispatcher. A
request has a **revision**, which increases when the call is cancelled or a value is wanted. A call without a ``target``
only fetches a value from Ray's object store. An error that no code has read is **unread**, and is eventually reported.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from types import FrameType
from typing import Any

from typing_extensions import override

from concoord_ray.errors import FrameTooLarge, Overloaded, inner
from concoord_ray.executor.outgoing.refs import Ref
from concoord_ray.protocol.execution_marker import MADE_PER_TIMEOUT, MARKER
from concoord_ray.protocol.outgoing import (
    CREATED,
    CallSpec,
    Completions,
    CopiedObject,
    DispatchRequest,
    RefKey,
    RefResult,
    ResultKind,
)
from concoord_ray.protocol.tags import PACKAGE, stored
from concoord_ray.runtime.context import current
from concoord_ray.runtime.pickling.interface.values import OwnedHandle, RemoteTask, encode_for_task
from concoord_ray.runtime.primitives import Primitive, StoresTimes
from concoord_ray.runtime.references import Objects, mentions_objects

#: The maximum number of unfinished calls of one object.
MAX_CALLS = 250_000
#: The maximum number of unread errors. Beyond that the oldest is reported, although its ref may still be awaited.
_MAX_UNREAD = 1000
#: The name prefixes of the modules that are skipped when looking for the user's source line.
_INTERNAL_MODULES = f"{PACKAGE}.", "asyncio.", "contextlib"


@stored("OutboxCall")
@dataclass(slots=True, eq=False)
class OutboxCall(StoresTimes):
    """One unfinished call. Without a ``target`` it only fetches a value from the object store."""

    id: str
    name: str
    results: list[Ref]
    made_ns: int
    file: str
    line: int
    #: As in ``CallSpec``. The call stores its task's code, so that an upgrade changes the code only for a resubmission.
    target: Any = None
    code: bytes = b""
    arguments: bytes = b""
    #: The ``Ref``s in the arguments, and the handles of created actors. The call keeps them alive.
    refs: list[Any] = field(default_factory=list)
    #: By index, the awaited results that are in the object store, and whose values have yet to be fetched.
    fetching: dict[int, Ref] = field(default_factory=dict)
    cancel: dict[str, bool] | None = None
    revision: int = 0
    #: Whether the current dispatcher may have received the call, and whether it has acknowledged it.
    is_offered: bool = False
    is_received: bool = False
    is_repeat: bool = False
    n_losses: int = 0
    n_fruitless_losses: int = 0
    copies: dict[int, CopiedObject] | None = None

    @property
    def label(self) -> str:
        """The task, or the actor's class and method."""
        if self.target is None:
            return f"the value of {self.name or 'a ref'}"
        return self.name if self.code else f"{self.target[1]}.{self.name}"

    @property
    def actor_id(self) -> bytes | None:
        """The id of the actor that is called or created; None for a task."""
        return self.target[0] if type(self.target) is tuple else None

    @property
    def expects_failure(self) -> bool:
        """Whether the object has cancelled the call or ended its actor, so that an error is expected."""
        is_of_own_actor = type(self.target) is tuple and self.target[2] == CREATED
        is_killed = is_of_own_actor and self.refs[-1].concoord_is_killed()
        return is_killed or self.cancel is not None or self.name == "__ray_terminate__"

    def request(self, object_id: int) -> DispatchRequest:
        """Build the dispatcher's request: the submission until it is acknowledged, values to fetch, and any cancel."""
        submission = None
        if self.target is not None and not self.is_received:
            submission = CallSpec(
                name=self.name,
                target=self.target,
                arguments=self.arguments,
                refs=[ref.to_send() if type(ref) is Ref else ref.concoord_to_send() for ref in self.refs],
                awaited=[ref.is_awaited for ref in self.results],
                is_repeat=self.is_repeat,  # An earlier dispatcher may have submitted the call.
                n_losses=self.n_losses,  # How many dispatchers were lost while they had the call.
                # If too many were lost in a row without progress, the call is suspected of killing them, and fails.
                n_fruitless_losses=self.n_fruitless_losses,
                copies=self.copies or {},  # If objects were copied: the copies that replace handles in the arguments.
            )
        fetch = {index: ref.outcome for index, ref in self.fetching.items() if ref.outcome is not None}
        return DispatchRequest(object_id, self.id, self.revision, submission, fetch, self.cancel)

    def mark_offered(self) -> None:
        """Record that the request is in a reply to the dispatcher, so that the call may run from now on."""
        self.is_offered = True

    def use_task(self, task: RemoteTask) -> None:
        """Switch the call to another version of its task."""
        self.target = task.digest
        self.code = task.code

    def rename_objects(self, copies: dict[int, CopiedObject]) -> None:
        """Redirect the handles in the arguments to copies of their objects. ``copies`` is keyed by the current ids."""
        if self.copies is not None:  # The object is the copy of a copy.
            self.copies = {first_id: copies.get(last.object_id, last) for first_id, last in self.copies.items()}
        elif mentions_objects(self.arguments):
            self.copies = copies

    def on_resubmit(self) -> None:
        """A hook that runs before the call is resubmitted. Only ``ActorLife`` needs it."""

    def on_result(self, index: int, result: RefResult) -> None:
        """A hook that runs when one of the call's refs gets its result. Only ``ActorLife`` needs it."""

    @override
    def _shift_times(self, by_ns: int) -> None:
        self.made_ns += by_ns


@stored("LeftCalls")
@dataclass(slots=True, eq=False)
class _LeftCalls:
    """The calls that stay with the dispatcher of a previous job, for as long as its term lasts."""

    term: int
    calls: dict[str, OutboxCall]
    unconfirmed: dict[str, OutboxCall]
    #: The ``actor_id``s of these calls. Later calls of those actors join them, since Ray orders calls only per caller.
    actors: dict[bytes, None]


@stored("CallOutbox")
class CallOutbox(Primitive):
    """The unfinished calls of one object, in the order in which they were made."""

    #: Once the object has created an actor: the ``actors.ActorLife`` for each of Ray's ids.
    actors: dict[bytes, Any] | None = None
    #: The calls that were left with previous jobs, by job. Copy-on-write, since the default is shared.
    _left: dict[str, _LeftCalls] = {}  # noqa: RUF012
    #: The creation time of the oldest call that has finished since a dispatcher was last lost.
    _finished_ns: int | None = None

    def __init__(self, object_id: int) -> None:
        self.object_id = object_id
        self._calls: dict[str, OutboxCall] = {}  # The unfinished calls by id, in the order in which they were made.
        #: The calls whose current request the dispatcher of the object's job has not acknowledged.
        self._unconfirmed: dict[str, OutboxCall] = {}
        #: The errors that no code has read, by the id of their ref; each with the name of its task.
        self._unread: dict[str, tuple[str, RefResult]] = {}
        self._n_made = 0  # The number of calls so far, which is part of each call's id.
        #: Who last fetched requests: (ensemble, this object's id there, term). If that changes, all calls are requeued.
        self._served_by = "", 0, 0
        #: The format of the key under which the dispatcher holds a result: job, ensemble, and a field for the ref's id.
        self._key_format = ""

    def __len__(self) -> int:
        return len(self._calls)

    def __iter__(self) -> Iterator[OutboxCall]:
        return iter(self._calls.values())

    # For the object's code.

    def call(self, target: Any, parts: tuple[Any, Any, Any], objects: Callable[[], Objects], max_bytes: int) -> Any:
        """Add a call of a task or an actor's method, and return its ref, a list of refs, or None, as Ray does.

        ``parts`` is (args, kwargs, options). ``objects`` and ``max_bytes`` govern the pickling of the arguments. Even
        with ``num_returns=0`` the call has one hidden result, whose arrival removes the call from the outbox.
        """
        is_task = type(target) is RemoteTask
        _, _, options = parts
        n_results = options.get("num_returns")
        if n_results is None:
            n_results = target.num_returns if is_task else 1
        if type(n_results) is not int or n_results < 0:
            raise TypeError(
                f"A replicated method cannot call {target.name} with num_returns={n_results!r}, as for a streaming "
                f"generator. Return a list, or make one call for each item."
            )
        call = self.add_call(target, parts, objects, max_bytes, n_results=max(1, n_results))
        # Record the async method call that is running, so that its cancellation propagates to this Ray call.
        starter = current().effects.tasks_of(self.object_id).running_starter()
        for ref in call.results:
            ref.starter = starter
        if n_results == 0:
            return None
        return call.results[0] if n_results == 1 else list(call.results)

    def add_call(
        self,
        target: Any,
        parts: tuple[Any, Any, Any],
        objects: Callable[[], Objects],
        max_bytes: int,
        *,
        n_results: int,
        kind: type[OutboxCall] = OutboxCall,
    ) -> OutboxCall:
        """Pickle the arguments, and append a task call, actor call or actor creation for the dispatcher to submit.

        ``parts`` is (args, kwargs, options), and ``objects`` returns the replicated objects to pickle as handles. Refs
        among the arguments pass their errors on to the new call, so those errors are not reported as unread. Raises
        FrameTooLarge or Overloaded.
        """
        is_task = isinstance(target, RemoteTask)  # An actor's class, which is called to create it, counts as a task.
        refs: list[Any] = []  # The pickler appends the refs and created actors that are among the arguments.
        arguments = encode_for_task(parts, refs, objects)
        if len(arguments) > max_bytes:
            text = (
                f"The arguments of {target.name} have over {max_bytes} bytes, so it was not called. Pass bulk data "
                f"by a ref: that of a task which loads them, or a caller's ray.put, which it passes inside a list."
            )
            raise inner(FrameTooLarge(text))
        call = self._add(target.name, n_results, kind, None if is_task else target.actor._actor_id)
        call.target = target.digest if is_task else target.actor._fields
        call.code = target.code if is_task else b""
        call.arguments = arguments
        call.refs = refs
        for ref in refs:
            if type(ref) is Ref:
                ref.is_passed_on = True
                if ref.source is not None:
                    ref.source.mark_read(ref)
        if not is_task and isinstance(target.actor, OwnedHandle):
            refs.append(target.actor)  # An actor that a method has created lives only while its handle is referenced.
        return call

    def fetch(self, ref: Ref) -> Ref:
        """Ask the dispatcher to fetch the value of ``ref`` from the object store. Return a new ref for that value."""
        call = self._add(ref.name, 1)
        call.fetching[0] = ref
        return call.results[0]

    def _add(
        self, name: str, n_results: int, kind: type[OutboxCall] = OutboxCall, actor_id: bytes | None = None
    ) -> OutboxCall:
        """Create a call with a deterministic id and its result refs, and queue its request. Raises Overloaded.

        A call of an actor whose earlier calls were left with a previous job joins those calls, to preserve their order.
        """
        if len(self._calls) >= MAX_CALLS:
            text = (
                f"This object has {MAX_CALLS} unfinished calls of Ray, and cannot make more until some have ended. "
                f"Limit them with an asyncio.Semaphore."
            )
            raise inner(Overloaded(text))
        effects = current().effects
        self._n_made += 1
        if not self._n_made % MADE_PER_TIMEOUT:
            MARKER.extend()  # Restart the method's timeout: creating so many calls is slow, but is not a hang.
        # The time makes the id unique even if the object is rolled back to an earlier state.
        call_id = f"{self.object_id:x}_{effects.time_ns:x}_{self._n_made:x}"
        results = [Ref(f"{call_id}.{index}", name, self) for index in range(n_results)]
        # The call records the user's source line, for error reports. At least four frames are this package's.
        call = self._calls[call_id] = kind(call_id, name, results, effects.time_ns, *calling_line(depth=4))
        for left in self._left.values():
            if actor_id in left.actors:
                left.calls[call_id] = call
                break
        self._revise(call)
        return call

    def _revise(self, call: OutboxCall) -> None:
        """Queue a request for the dispatcher about a call that is new or has changed."""
        call.revision += 1
        self._unconfirmed_of(self.previous_job_of(call.id))[call.id] = call
        current().effects.mark_outbox_changed(self.object_id)

    def cancel(self, ref: Ref, keywords: dict[str, bool]) -> None:
        """Cancel a ref's call, unless it has ended. Ray decides whether that is in time."""
        call = self._calls.get(ref.id.partition(".")[0])
        if call is None:
            return
        if keywords["force"] and not call.code:
            raise ValueError("force=True is not supported for the calls of actors.")
        call.cancel = keywords
        self._revise(call)

    def cancel_unless_needed(self, ref: Ref) -> None:
        """Cancel a ref's call, unless it is already cancelled, or another task awaits one of its results."""
        call = self.find_call(ref.id)
        if call is not None and call.cancel is None and not any(result.is_needed for result in call.results):
            self.cancel(ref, {"force": False, "recursive": True})

    def key_of(self, ref: Ref) -> str:
        """Return the key under which the dispatcher holds a result."""
        key = self._key_format.format(ref.id)
        job = self.previous_job_of(ref.id)
        return key if job is None else str(RefKey.parse(key)._replace(job=job))

    def mark_read(self, ref: Ref) -> None:
        """Record that a ref's error need not be reported."""
        self._unread.pop(ref.id, None)

    # For the state machine.

    def move_to(self, object_id: int, key_format: str) -> None:
        """Record the object's current id and job. If the job has changed, leave existing calls with the previous job.

        The job changes when another Ray job claims the object. The previous job's dispatcher may already be running the
        existing calls, and a call has one dispatcher at a time.
        """
        self.object_id = object_id
        last_job = RefKey.parse(self._key_format or key_format).job  # The format of result keys contains the job.
        self._key_format = key_format
        job, ensemble, _ = RefKey.parse(key_format)
        if job == last_job:
            return
        last_ensemble, last_id, last_term = self._served_by
        is_same_object = (last_ensemble, last_id) == (ensemble, object_id)  # False in a copy or after a recovery.
        calls = {call.id: call for call in self._calls.values() if self.previous_job_of(call.id) is None}
        if calls:
            # Later calls of these actors must use the same dispatcher, to stay in order. Term 0 means no dispatcher.
            actors = dict.fromkeys(filter(None, (call.actor_id for call in calls.values())))
            left = _LeftCalls(last_term if is_same_object else 0, calls, self._unconfirmed, actors)
            self._left = {**self._left, last_job: left}  # Copy, since the empty default is shared.
        self._unconfirmed = {}
        self._served_by = "", 0, 0  # No dispatcher of the new job has served this object yet.

    def previous_job_of(self, ref_id: str) -> str | None:
        """Return the previous job with which a ref's call was left, or None."""
        for job, left in self._left.items():
            if ref_id.partition(".")[0] in left.calls:
                return job
        return None

    def _unconfirmed_of(self, previous_job: str | None) -> dict[str, OutboxCall]:
        return self._unconfirmed if previous_job is None else self._left[previous_job].unconfirmed

    @property
    def previous_terms(self) -> dict[str, int]:
        """For each previous job that has calls: the term of the dispatcher that they were left with, or 0."""
        return {job: left.term for job, left in self._left.items()}

    def reclaim_calls(self, job: str, *, is_orderly: bool) -> None:
        """Move the calls of a previous job to the current job, since their dispatcher has ended."""
        calls = self._left[job].calls
        self._drop_previous_job(job)
        self._requeue_lost(calls, is_orderly=is_orderly)
        self._unconfirmed = {key: call for key, call in self._calls.items() if key in calls or key in self._unconfirmed}

    def _drop_previous_job(self, job: str) -> None:
        self._left = {other: left for other, left in self._left.items() if other != job}

    def number_after(self, previous: CallOutbox) -> None:
        """Continue the numbering of the object's previous outbox, whose results may still arrive."""
        self._n_made = previous._n_made

    def fail(self, call: OutboxCall, result: RefResult) -> None:
        """End a call with an error, without its dispatcher."""
        for index in range(len(call.results)):
            self._finish(call, index, result)

    def serve_by(self, ensemble: str, term: int, orderly_terms: list[int]) -> None:
        """On a change of dispatcher, requeue all calls. Those sent to the previous dispatcher count as lost."""
        last_ensemble, last_id, last_term = self._served_by
        is_same_object = (last_ensemble, last_id) == (ensemble, self.object_id)
        if is_same_object and last_term >= term:
            return
        self._served_by = ensemble, self.object_id, term
        is_orderly = is_same_object and last_term in orderly_terms
        self._unconfirmed = {key: call for key, call in self._calls.items() if self.previous_job_of(key) is None}
        self._requeue_lost(self._unconfirmed, is_orderly=is_orderly)

    def _requeue_lost(self, calls: dict[str, OutboxCall], *, is_orderly: bool) -> None:
        """Reset calls for resubmission by the next dispatcher, and count a loss for each unless ``is_orderly``.

        An orderly end is a dispatcher's clean shutdown. Consecutive losses without progress (``n_fruitless_losses``)
        identify a poison call, which may be what kills the dispatchers. At a limit it fails, and is not resubmitted.
        """
        for call in calls.values():
            if call.is_offered and call.target is not None:  # It was sent to the dispatcher, and so may have run.
                call.is_repeat = True
                call.n_losses += not is_orderly
                # If a call at least as old has finished, this call may merely be queued, so reset its count. Only
                # finitely many calls are that old, so a poison call is still detected eventually.
                if self._finished_ns is not None and self._finished_ns <= call.made_ns:
                    call.n_fruitless_losses = 0
                call.n_fruitless_losses += not is_orderly
                call.fetching = {}  # The lost dispatcher held those values.
                call.on_resubmit()
            call.is_offered = call.is_received = False
        self._finished_ns = None  # The creation time of the oldest call that has finished since the last loss.

    def next_calls(self, limit: int, previous_job: str | None = None) -> list[OutboxCall]:
        """Return the first calls with unacknowledged requests, for the object's job or for a previous job."""
        is_known = previous_job is None or previous_job in self._left
        return list(islice(self._unconfirmed_of(previous_job).values(), limit)) if is_known else []

    def find_call(self, ref_id: str) -> OutboxCall | None:
        """Return the call of a ref, or None if the call has finished."""
        return self._calls.get(ref_id.partition(".")[0])

    @property
    def unread_ids(self) -> list[str]:
        """The ids of the refs whose errors no code has read."""
        return list(self._unread)

    def apply_completions(self, term: int, completions: Completions) -> list[Ref]:
        """Apply the dispatcher's acknowledgements and results.

        Return refs for the errors to report because no code will read them: those of dropped refs that were not passed
        to another process, and the oldest beyond ``_MAX_UNREAD``.
        """
        _, _, current_term = self._served_by  # A replay of calls after a quarantine may have set this beyond ``term``.
        for call_id, revision in completions.received:
            job = self.previous_job_of(call_id)  # Only the term that now has the call can acknowledge it.
            is_of_term = term == (current_term if job is None else self._left[job].term)
            if is_of_term and (call := self._calls.get(call_id)) is not None:
                call.is_offered = call.is_received = True
                if revision == call.revision:  # Otherwise the request has changed since, and must be sent again.
                    self._unconfirmed_of(job).pop(call_id, None)
        for call_id, index, result in completions.results:
            if (call := self._calls.get(call_id)) is not None:
                self._finish(call, index, result)
        n_too_many = max(0, len(self._unread) - _MAX_UNREAD)
        errors = []
        for ref_id in (*islice(self._unread, n_too_many), *completions.dropped):
            error = self._unread.pop(ref_id, None)
            if error is not None and not completions.dropped.get(ref_id):  # True if it was passed to another process.
                ref = Ref(ref_id)
                ref.name, ref.outcome = error
                errors.append(ref)
        return errors

    def _finish(self, call: OutboxCall, index: int, result: RefResult) -> None:
        """Settle a ref with its result, ignoring duplicates, and remove the call after its last result.

        An awaited value that is still in the object store is fetched first. An error that no code awaits or expects is
        retained, so that it can be reported.
        """
        ref = call.results[index]
        if ref.outcome is not None:
            return
        if result.kind is ResultKind.STORED and ref.is_awaited:
            # The call stays unfinished, so that it runs again if the dispatcher is lost with the value.
            if index not in call.fetching:
                call.fetching[index] = Ref.arrived(result.text, result)
                self._revise(call)
            return
        fetched = call.fetching.pop(index, None)
        if fetched is not None and fetched.outcome is not None and result.is_too_large:
            ref.settle(result)  # Only the present awaits fail. The ref keeps the value, and can be passed on.
            result = fetched.outcome
        is_handled = ref.is_awaited or ref.is_passed_on or call.expects_failure or call.target is None
        ref.settle(result)
        call.on_result(index, result)
        if ref.has_failed and not is_handled:  # A ref that ``is_passed_on`` fails the call that has received it.
            self._unread[ref.id] = f"{call.label} at {call.file}:{call.line}", result
        if all(other.outcome is not None for other in reversed(call.results)):
            self._remove(call)

    def _remove(self, call: OutboxCall) -> None:
        job = self.previous_job_of(call.id)
        del self._calls[call.id]
        self._unconfirmed_of(job).pop(call.id, None)
        if job is not None:
            del self._left[job].calls[call.id]
            if not self._left[job].calls:
                self._drop_previous_job(job)
        if self._finished_ns is None or call.made_ns < self._finished_ns:
            self._finished_ns = call.made_ns


def calling_line(depth: int) -> tuple[str, int]:
    """Return the file and line of the running user code. At least ``depth`` frames are known to be internal."""
    frame: FrameType | None = sys._getframe(depth)  # Skip those frames, since inspecting a frame is slow.
    while frame is not None and str(frame.f_globals.get("__name__")).startswith(_INTERNAL_MODULES):
        frame = frame.f_back
    return ("", 0) if frame is None else (frame.f_code.co_filename, frame.f_lineno)
