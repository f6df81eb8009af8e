"""Execute a dispatcher's requests: submit and cancel the Ray calls of replicated methods, and queue their results.

The dispatcher is the actor that calls Ray for replicated objects. A **term** is one period in which it serves its job.
If it is lost, the next term gets all unfinished calls again, as repeats. A call that was lost repeatedly is a
**suspect**: it may be what crashes the dispatcher, so its unpickling is isolated (``poison_calls``).

A result goes into the log if it is small, or if a method awaits it. Otherwise it stays in Ray's object store, the
dispatcher holds its ref (``ref_store``), and only its location is logged.
"""

from __future__ import annotations

import functools
import inspect
import logging
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, NamedTuple, Protocol

import msgspec
import ray

from concoord_ray.client import calls
from concoord_ray.on_ray.caller.stored_refs import as_error_of_ray
from concoord_ray.on_ray.dispatcher.created_actors import ActorBackend, CreatedActors, died, limit_restarts
from concoord_ray.on_ray.dispatcher.exchange_buffer import ExchangeBuffer
from concoord_ray.on_ray.dispatcher.poison_calls import CrashCounts, is_suspect
from concoord_ray.on_ray.dispatcher.ref_store import RefStore
from concoord_ray.on_ray.dispatcher.results import encode_outcome
from concoord_ray.on_ray.ray_private.remote_functions import parts_of, retries_of
from concoord_ray.protocol.outgoing import (
    ACTOR_ARGUMENT,
    CREATED,
    KILL,
    LARGE_RESULT_BYTES,
    CallSpec,
    DispatchRequest,
    DispatchRequests,
    RefResult,
    ResultKind,
    SentRef,
    key_of_result,
)
from concoord_ray.runtime.pickling.interface.classes import code_used_by
from concoord_ray.runtime.pickling.interface.values import CalleeTypes, dead_actor
from concoord_ray.runtime.ray_objects.ray_refs import ref_for_caller, refs_among
from concoord_ray.runtime.references import Reference

logger = logging.getLogger(__name__)

#: Ray's default for ``max_retries``.
TASK_RETRIES = 3
#: How many unpickled tasks and actor handles are cached.
_CACHED = 4096
#: When all of an object's calls are cancelled, this many of the oldest are assumed to be running rather than queued.
_OLDEST = 1000
#: How long the dispatcher blocks for a suspect's result. If unpickling hangs, the health check exits the process first.
_ALONE_S = 90.0
_LOST = "the process that had submitted this call for a replicated object was lost, or its cluster"


class Backend(ActorBackend, Protocol):
    """The part of Ray that ``testing.local()`` replaces."""

    crashes: CrashCounts

    def load_task(self, code: bytes) -> Any:
        """Return the remote function that a ``RemoteTask`` stands for."""

    def load_actor(self, cluster: str, data: bytes) -> Any:
        """Return the handle that an ``ActorHandle`` stands for, or None if its actor cannot be called."""

    def submit(self, callee: Any, args: Any, kwargs: Any, options: dict[str, Any]) -> Any:
        """Call a remote function, or the class or a method of an actor, and return what its ``.remote()`` returns."""

    def cancel(self, ref: Any, **keywords: bool) -> None:
        """Cancel a call, with the keywords and the errors of ``ray.cancel``."""

    def measure(self, ref: Any, then: Callable[[int], None]) -> None:
        """Call ``then``, on any thread, with the size of a call's result once that is ready, without fetching it."""

    def fetch(self, ref: Any, then: Callable[[Future[Any]], None]) -> None:
        """Call ``then``, on any thread, with the future of a ref once that is done."""

    def flush(self) -> None:
        """Wait until Ray has processed all submissions so far."""

    def describe(self, ref: Any) -> SentRef:
        """Return a ref as the replicas store it."""


class _Expected(NamedTuple):
    """A result that the ensemble waits for. It holds the ref, since Ray aborts if that is freed before its callback."""

    object_id: int
    call_id: str
    position: int
    ref: Any
    is_awaited: bool
    is_suspect: bool = False
    #: Whether the replicas already have the value's location in the object store.
    is_stored: bool = False


class Submitter:
    """Tracks the running calls. All methods run on the dispatcher's thread, and ``post`` queues a step for it."""

    def __init__(
        self,
        ensemble: str,
        exchanges: ExchangeBuffer,
        ref_store: RefStore,
        backend: Backend,
        post: Callable[[Callable[[], None]], None],
        max_bytes: int,
    ) -> None:
        self.exchanges = exchanges  # Buffers the results until they are logged.
        self._ensemble = ensemble
        self._ref_store = ref_store
        self._backend = backend
        self._post = post  # Queues a callback for the dispatcher's thread, on which all methods here run.
        #: A larger result does not go into the log.
        self.max_bytes = max_bytes
        #: The refs that have no result yet: by object id, call id, and position among the call's return values.
        self._running: dict[int, dict[str, dict[int, Any]]] = {}
        self._is_flushed = True  # Whether Ray has processed all submissions, which a cancellation must wait for.
        self._task_of = functools.lru_cache(_CACHED)(self._load_task)  # Unpickled tasks, by their code.
        self._actor_of = functools.lru_cache(_CACHED)(backend.load_actor)  # Rebuilt actor handles.
        self.actors = CreatedActors(ensemble, exchanges, ref_store, backend)

    @property
    def is_idle(self) -> bool:
        """Whether no call is running."""
        return not self._running

    def execute(self, requests: DispatchRequests) -> None:
        """Execute a batch of requests in order: submit, cancel or fetch. Then stop the calls of deleted objects."""
        for request in requests.requests:
            if request.submission is not None:  # ``_start`` also handles a call that is cancelled already.
                self._start(request, request.submission, requests.code)
            elif request.cancel is not None:
                self.actors.cancel(request)  # If the call has created an actor, kill that actor.
                self._cancel(self._running.get(request.object_id, {}).get(request.call_id, {}), request.cancel)
            for position, result in request.fetch.items():  # Results left in the object store, and awaited since.
                ref = self._backend.rebuild(SentRef(result.text, result))  # ``text`` is the stored value's key.
                self._fetch(
                    _Expected(request.object_id, request.call_id, position, ref, is_awaited=True, is_stored=True)
                )
        for object_id in requests.deleted:
            self._cancel_calls_of(object_id, force=True)  # As Ray does to the tasks of a killed owner.
        if requests.deleted:
            self.actors.end_all(set(requests.deleted))

    def cancel_all(self) -> None:
        """Cancel the running calls, since the term is over."""
        for object_id in self._running:
            self._cancel_calls_of(object_id)
        self.actors.end_all()

    def _cancel_calls_of(self, object_id: int, *, force: bool = False) -> None:
        running = list(self._running.get(object_id, {}).values())
        # Cancel the oldest calls last, or each would free a worker for the next queued call. Cancel the queued calls in
        # order, since Ray searches its queue from the front.
        for refs in (*running[_OLDEST:], *reversed(running[:_OLDEST])):
            if not (force and self._cancel(refs, {"force": True})):  # Ray refuses ``force`` for an actor's call.
                self._cancel(refs, {})

    def _cancel(self, refs: dict[int, Any], keywords: dict[str, bool]) -> bool:
        """Cancel a call through one of its ``refs``, which cancels all of its results. Return False if Ray refuses."""
        for ref in list(refs.values())[:1]:  # A finished call has no refs left.
            # Ray 2.61 aborts the process if a task with a ref argument is cancelled before its submission is processed.
            if not self._is_flushed:
                self._backend.flush()
                self._is_flushed = True
            try:
                self._backend.cancel(ref, **keywords)
            except (TypeError, ValueError) as error:  # As after a failed submission, or ``force`` for an actor.
                logger.info("a call was not cancelled: %s", error)
                return False
        return True

    # Submitting.

    def _start(self, request: DispatchRequest, call: CallSpec, code: dict[bytes, bytes]) -> None:
        """Submit a call or create an actor, pin the call's refs, and start watching for their results.

        A submission error becomes the call's result. A result that a method awaits is fetched. Any other is measured
        first, and fetched only if small. ``code`` has the pickled tasks, and ``_checked`` isolates a suspect.
        """
        if call.creates_actor:
            self.actors.create(
                request, call, lambda: self._checked(request, call, lambda: self._create_actor(call, code))
            )
            return
        try:
            refs = self._checked(request, call, lambda: self._submit(request, call, code))
        except BaseException as error:  # Unpickling runs user code, which may raise anything.
            refs = [self._backend.put(as_error_of_ray(error))] * len(call.awaited)
        self._running.setdefault(request.object_id, {})[request.call_id] = dict(enumerate(refs))
        for position, (ref, is_awaited) in enumerate(zip(refs, call.awaited, strict=True)):
            expected = _Expected(request.object_id, request.call_id, position, ref, is_awaited, is_suspect(call))
            self._ref_store.pin(self._key_of(expected), ref)  # Keep the ref at least while the call runs.
            if is_awaited and not expected.is_suspect:  # A suspect's fetch blocks, so wait until it is ready.
                self._fetch(expected)
            else:
                self._backend.measure(ref, functools.partial(self._measured, expected))

    def _checked(self, request: DispatchRequest, call: CallSpec, submit: Callable[[], Any]) -> Any:
        """Return ``submit()``. For a suspect, raise if it is to be abandoned, and blame it for a crash meanwhile."""
        if not is_suspect(call):
            return submit()
        self._backend.crashes.check(request.call_id, call)
        with self._backend.crashes.blaming(request.call_id):
            return submit()

    def _submit(self, request: DispatchRequest, call: CallSpec, code: dict[bytes, bytes]) -> list[Any]:
        """Unpickle a task or actor call, submit it to Ray, and return its refs. Raises if it cannot or must not run."""
        if request.cancel is not None:
            raise ray.exceptions.TaskCancelledError(None, f"The call of {call.name} was cancelled.")
        resolve = functools.partial(self._resolve, call)  # Rebuilds the refs and handles in the arguments.
        # Unpickle the callee first, since it carries the classes that the arguments must be instances of.
        if isinstance(call.target, bytes):  # A task, given by the digest of its code.
            callee, used_code = self._task_of(code[call.target])
            args, kwargs, options = CalleeTypes(used_code).load(call.arguments, resolve)
            _check_repeatable(callee, call, options)  # Raises if the task was lost, and allows no retry.
        else:  # An actor's method. If a replicated method created the actor, the last ref in the call is its handle.
            actor_id, class_name, cluster, data = call.target
            actor = self.actors.find(call.refs[-1]) if cluster == CREATED else self._actor_of(cluster, data)
            args, kwargs, options = CalleeTypes().load(call.arguments, resolve)
            if call.name == KILL:  # ``ray.kill`` is sent as a pseudo-method.
                if actor is not None:
                    self._backend.kill(actor, **kwargs)
                return [self._backend.put(None)]
            callee = self._find_method(call, actor, actor_id, class_name, options)
        if options.get("num_returns") == 0:  # A ref is the only way to learn when the call has finished.
            options["num_returns"] = 1
        self._is_flushed = False  # A cancellation must now wait until Ray has processed this submission.
        returned = self._backend.submit(callee, args, kwargs, options)
        refs = returned if isinstance(returned, list) else [returned]
        if len(refs) != len(call.awaited) or not isinstance(refs[0], ray.ObjectRef):  # One flag per expected ref.
            raise TypeError(
                f"{call.name} was called, but is a streaming generator, or has a num_returns of its own. In a "
                f"replicated method, write .options(num_returns=...) with a number, or let it return a list."
            )
        return refs

    def _create_actor(self, call: CallSpec, code: dict[bytes, bytes]) -> Any:
        """Create an actor, and return its handle. Raises the error for its calls if it cannot or must not start."""
        assert isinstance(call.target, bytes)
        cls, used_code = self._task_of(code[call.target])
        args, kwargs, options = CalleeTypes(used_code).load(call.arguments, functools.partial(self._resolve, call))
        limit_restarts(call, parts_of(cls)[1], options)
        return self._backend.submit(cls, args, kwargs, options)

    def _resolve(self, call: CallSpec, ensemble: Any, which: Any) -> Any:
        """Return the value for a pickle's persistent id in a call's arguments: a ref, or an actor's or object's handle.

        ``ensemble`` is None for a ref and ``ACTOR_ARGUMENT`` for a created actor, and ``which`` is then an index into
        ``call.refs``. Otherwise ``which`` is the ``ObjectInfo`` of a replicated object.
        """
        if ensemble is None:
            return ref_for_caller(*call.refs[which])
        if ensemble != ACTOR_ARGUMENT:
            # An object restored as a copy inherits its original's pending calls. Redirect their handles to the copy.
            if which.object_id in call.copies:
                which = msgspec.structs.replace(which, **call.copies[which.object_id]._asdict())
            return calls.make_handle(self._ensemble, which)
        try:
            return self.actors.find(call.refs[which])
        except ray.exceptions.RayError:  # As in Ray, passing a dead actor's handle works, and only its calls fail.
            return dead_actor("Actor")

    def _load_task(self, code: bytes) -> tuple[Any, Callable[[], list[Any]]]:
        """Unpickle a task. Also return a function that lists the classes and functions that were sent with it."""
        task = self._backend.load_task(code)
        function, _ = parts_of(task)
        is_code = inspect.isfunction(function) or inspect.isclass(function)
        return task, functools.cache(lambda: code_used_by(function) if is_code else [])

    def _find_method(
        self, call: CallSpec, actor: Any, actor_id: bytes, class_name: str, options: dict[str, Any]
    ) -> Any:
        """Return the method of an actor. Raises if the actor is gone, or if this is a repeat that allows no retry."""
        if call.is_repeat:
            retries = options.get("max_task_retries")
            if retries is None:
                retries = 0 if actor is None else retries_of(getattr(actor, call.name))
            # Unlike a task, an actor's call may outlive even a gracefully stopped dispatcher, so any repeat is a retry.
            if retries == 0:
                raise ray.exceptions.ActorUnavailableError(_LOST, actor_id)
        if actor is None:  # Its handle could not be rebuilt.
            raise died(f"The actor {class_name} has ended with its job, or was in another Ray cluster.")
        return getattr(actor, call.name)

    # Results.

    def _key_of(self, expected: _Expected) -> str:
        ref_id = f"{expected.call_id}.{expected.position}"
        return key_of_result(self.exchanges.job, self._ensemble, expected.object_id, ref_id)

    def _measured(self, expected: _Expected, size_bytes: int) -> None:
        fetch = self._fetch_alone if expected.is_suspect else self._fetch
        is_wanted = size_bytes < LARGE_RESULT_BYTES or expected.is_awaited
        self._post(functools.partial(fetch if is_wanted else self._leave_stored, expected))

    def _fetch_alone(self, expected: _Expected) -> None:
        """Fetch a suspect's result, and block until it is unpickled, so that a crash is blamed on the right call."""
        is_fetched = threading.Event()

        def then(outcome: Future[Any]) -> None:
            self._post(lambda: self._fetched(expected, outcome))
            is_fetched.set()

        with self._backend.crashes.blaming(expected.call_id):
            self._backend.fetch(expected.ref, then)
            is_fetched.wait(_ALONE_S)

    def _fetch(self, expected: _Expected) -> None:
        self._backend.fetch(expected.ref, lambda outcome: self._post(lambda: self._fetched(expected, outcome)))

    def _fetched(self, expected: _Expected, outcome: Future[Any]) -> None:
        """Encode a fetched result for the log. An unawaited value that is too large or unreadable stays in Ray."""
        referred: list[Reference] = []
        result = encode_outcome(outcome, referred, self.max_bytes)
        # An unawaited result was fetched because Ray's pickle of it is small. The factor allows for ours being larger.
        is_unloggable = result.kind is not ResultKind.VALUE or len(result.payload) >= 2 * LARGE_RESULT_BYTES
        # RaySystemError means that the value cannot be unpickled here. A task with other libraries may still read it.
        has_value = outcome.exception() is None or type(outcome.exception()) is ray.exceptions.RaySystemError
        # An awaited value that is too large is then asked for again, and only that await fails.
        needs_location = result.is_too_large and not expected.is_stored
        if is_unloggable and has_value and (needs_location or not expected.is_awaited):
            self._leave_stored(expected)  # Log only its location.
            return
        if referred:
            self._ref_store.add(refs_among(referred))  # Keep the refs that are nested in the value alive.
        self._finish(expected, result)

    def _leave_stored(self, expected: _Expected) -> None:
        key, result, _ = self._backend.describe(expected.ref)
        assert result is not None
        self._ref_store.add({key: expected.ref})
        self._finish(expected, result)

    def _finish(self, expected: _Expected, result: RefResult) -> None:
        """Queue a result for the log, remove it from the running calls, and unpin its ref."""
        object_id, call_id, position, ref, *_ = expected
        self.exchanges.add_result(object_id, call_id, position, result)
        of_object = self._running.get(object_id, {})
        if of_object.get(call_id, {}).pop(position, None) is None:  # A later fetch of a finished call's value.
            return
        if not of_object[call_id]:
            del of_object[call_id]
        if not of_object:
            del self._running[object_id]
        key = self._key_of(expected)
        if self._ref_store.get(key) is ref:  # Otherwise a later term has submitted the call again.
            self._ref_store.add({key: ref})  # Unpin it: it is evicted once the state no longer references it.


def _check_repeatable(task: Any, call: CallSpec, options: dict[str, Any]) -> None:
    """Raise WorkerCrashedError if a task may already have run, and allows no retry. A repeat uses up no retries."""
    if not call.n_losses:
        return
    _, defaults = parts_of(task)
    retries = (defaults | options).get("max_retries")
    if retries is None:
        retries = int(os.environ.get("RAY_TASK_MAX_RETRIES", TASK_RETRIES))
    if retries == 0:
        raise ray.exceptions.WorkerCrashedError
