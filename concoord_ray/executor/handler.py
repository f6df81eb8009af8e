"""The executor's request handler: turns its replica's requests into state machine calls, and exceptions into faults.

A **job** is one ``Execute`` request: decided slots to apply, then reads to serve. The **marker** is shared memory that
records which user code is running, so that a fault can be blamed on an object and lead to its quarantine. A **group**
is a set of objects that are pickled together. A group whose state cannot be saved is **frozen** (out of service).
"""

from __future__ import annotations

import gc
import math
import time
import traceback
import warnings
from collections.abc import Callable

from concoord_ray.config import Config
from concoord_ray.executor.outgoing.refs import watched
from concoord_ray.executor.sandbox.sandbox import SANDBOX
from concoord_ray.executor.state_machine.quarantine.quarantine import CannotExecute
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.interpreter.allocator import Trimmer
from concoord_ray.interpreter.garbage_collector import gc_disabled
from concoord_ray.protocol.applied import SliceExecuted
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import NO_SESSION, Deliver, named
from concoord_ray.protocol.decoding import command_of, decode_batch
from concoord_ray.protocol.execution_marker import MARKER, mark
from concoord_ray.protocol.executor_messages import (
    PIECE_BYTES,
    Execute,
    Executed,
    ExecutorRequest,
    ExecutorResponse,
    Piece,
    RequestFailed,
    Restore,
    Save,
    Saved,
    Survey,
    Surveyed,
)
from concoord_ray.protocol.object_sessions import OBJECT_SESSIONS
from concoord_ray.protocol.snapshots import SnapshotUnusable
from concoord_ray.protocol.user_code_faults import OUTSIDE_LOG, FaultRecord
from concoord_ray.runtime.safe_repr import text_of

#: Once a job has taken this long, it ends after the current slot. The replies so far can then be sent, and a crash in a
#: later slot does not delay them.
_JOB_S = 0.25
_WARNING_CHARACTERS = 1000


class RequestHandler:
    """Handles every request except ``Fork``, on one state machine. The simulator runs it without a process."""

    def __init__(self, ensemble: str, config: Config) -> None:
        self.machine = StateMachine(ensemble, config, on_user_code=SANDBOX.seed_generators)
        self.machine.batch_sizer.is_timed = True
        self._pieces: list[bytes] = []
        self._trimmer = Trimmer()
        self._is_gc_frozen = False

    def handle(self, request: ExecutorRequest, respond: Callable[[ExecutorResponse], None]) -> None:
        """Handle a request, and pass its responses to ``respond``. Any exception becomes a ``RequestFailed``."""
        try:
            if type(request) is Execute:
                respond(self._execute(request))
            elif type(request) is Piece:  # A chunk of the snapshot that the next ``Restore`` loads.
                self._pieces.append(request.data)
            elif type(request) is Restore:
                respond(self._restore(request))
            elif type(request) is Save:  # Take a snapshot.
                self._save(request, respond)
            elif type(request) is Survey:
                findings = self.machine.monitor.survey(request.number, request.now_ns, request.first_counted_slot)
                respond(Surveyed(findings))
        except BaseException as error:  # User code may raise anything, even where there is no caller to send it to.
            respond(RequestFailed(_fault_of(error)))

    def trim(self) -> bool:
        """Return free memory to the system, and return whether trimming is complete for now (see ``Trimmer.trim``).

        Deleted objects and replaced classes form cycles, which an idle Python would not collect, so this collects them.
        """
        deletion = self.machine.deletion
        is_trimmed = self._trimmer.trim(collects=deletion.has_garbage and not self._is_gc_frozen)
        if is_trimmed:
            deletion.has_garbage = False
        return is_trimmed

    def _execute(self, job: Execute) -> Executed:
        """Apply a job's slots, and then serve its reads.

        The job may end early, so that replies are not delayed, and the replica then resends the remainder. Slots of
        background work (timers that re-arm themselves, and object-to-object calls) are timed, so that the leader can
        limit that work, which delays clients' calls.
        """
        machine = self.machine
        applied = None
        state = machine.state
        replies: list[Reply | None] = []
        end_slot = state.next_slot + len(job.values)
        names = self._describe_sampled(job.sampled) if job.sampled else None  # For the replica's log of slow methods.
        if job.freezes_gc:
            # A finalizer has crashed or hung in a collection, so never collect what exists at the end of this job.
            self._is_gc_frozen = True
            gc.freeze()
            gc.disable()
        if job.values:
            # In the sandbox the clock is slow to read, and a single slot needs no deadline.
            until_s = time.monotonic() + _JOB_S if len(job.values) > 1 else math.inf
            for value in job.values:
                batch = decode_batch(value)
                if batch.time_slice:  # The repeated timers that fire in this slot.
                    self._run_time_slice(batch, len(batch.time_slice), job)
                elif len(batch.entries) > 1 and _is_outbox_batch(batch):  # Object-to-object calls, or their replies.
                    started_s = time.monotonic()
                    machine.apply_batch(state.next_slot, batch, job.fault_records)
                    machine.batch_sizer.record_time(batch.entries, time.monotonic() - started_s)
                else:
                    machine.apply_batch(state.next_slot, batch, job.fault_records)
                if state.next_slot < end_slot and time.monotonic() > until_s:
                    break
            applied = machine.take_applied()  # The replies and events of the slots.
            if not job.wants_replies:  # A follower has no clients to send them to.
                applied.replies.clear()
        MARKER.slot = OUTSIDE_LOG  # A fault in a read belongs to no slot.
        # Serve reads only if all slots of the job are applied, and the state has no unreported divergence (Rule R27).
        if job.reads and state.next_slot == end_slot and not (applied and applied.events and applied.differences):
            for MARKER.entry, reading in enumerate(job.reads):
                MARKER.session = reading.entry.session
                replies.append(machine.read(reading.entry, reading.since_slot))
        if job.freezes_gc:
            gc.freeze()
            gc.enable()
        mark(0, "")  # No user code runs any more.
        return Executed(applied=applied, replies=replies, names=names)

    def _run_time_slice(self, batch: Batch, n_timers: int, job: Execute) -> None:
        """Apply a slot with a time slice of repeated timers, and report its duration, so the leader can pace them."""
        machine = self.machine
        applied = machine.outbox.applied
        n_earlier_replies = len(applied.replies)
        started_s = time.monotonic()
        machine.apply_batch(machine.next_slot, batch, job.fault_records)
        took_ns = int((time.monotonic() - started_s) * 1e9)
        applied.events.append(SliceExecuted(n_timers, took_ns, len(applied.replies) - n_earlier_replies))

    def _describe_sampled(self, sampled: list[tuple[int, int]]) -> tuple[dict[int, str], dict[int, str]]:
        """Return descriptions of the objects and sessions that the slow log has sampled, if they still exist."""
        effects = self.machine.effects
        objects = {}
        sessions = {}
        for object_id, session in sampled:
            if name := effects.named(object_id):
                objects[object_id] = name
            if session in effects.state.sessions:
                sessions[session] = effects.describe(session)
        return objects, sessions

    @gc_disabled()  # A collection would scan the whole state before ``gc.freeze`` exempts it.
    def _restore(self, request: Restore) -> Executed:
        """Replace the state with the snapshot whose pieces have been received."""
        data = ChunkedBytes(self._pieces)
        self._pieces = []
        self.machine.restore(data, request.skip)
        # Freeze, or the garbage collector scans a million new objects three times, for some 0.2 s each. A cycle among
        # them is then collected only after a deletion (``trim``), which is too late if a ref pins a value in Ray.
        if not watched:
            gc.freeze()
        return Executed(self.machine.take_applied(), [])

    def _save(self, request: Save, respond: Callable[[ExecutorResponse], None]) -> None:
        """Take a snapshot, omitting groups whose pickling has crashed or hung. Send its pieces, and then ``Saved``."""
        machine = self.machine
        state = machine.state
        # ``request.faults`` blame the groups that ended previous attempts at this snapshot, and would end this attempt
        # too. Groups that failed in ``earlier`` snapshots are retried, unless they are still frozen.
        still_frozen = [fault for fault in request.earlier if state.is_frozen(fault.objects[0])]
        omitted = [*request.faults, *still_frozen]
        with warnings.catch_warnings():
            warning_texts = self._collect_warnings()
            data, faults = machine.save(state.stop_sign, omitted)  # ``faults``: the groups that newly failed to pickle.
        for begin in range(0, len(data), PIECE_BYTES):
            respond(Piece(data.cut(begin, PIECE_BYTES)))
        respond(Saved(slot=machine.next_slot, omitted=omitted, faults=faults, warnings=list(warning_texts.values())))

    def _collect_warnings(self) -> dict[str, str]:
        """Return a dict that collects the first warning from each "file:line". Call this inside ``catch_warnings``.

        A library may warn that its pickle omits a value, so the snapshot may be incomplete. Deprecations say nothing
        about the data, and neither does an unclosed resource, such as a library's event loop that a fork drops.
        """
        texts: dict[str, str] = {}

        def collect(message: Warning | str, _: type[Warning], file: str, line: int, *_more: object) -> None:
            info = self.machine.objects.info(MARKER.position().object_id)  # The object that is being pickled.
            text = f"A snapshot of {named(info) if info else 'the state'} may be incomplete: {message} ({file}:{line})"
            # Escape lone surrogates, which could not be encoded in the response.
            texts.setdefault(f"{file}:{line}", text[:_WARNING_CHARACTERS].encode(errors="backslashreplace").decode())

        warnings.simplefilter("always")
        for category in (DeprecationWarning, PendingDeprecationWarning, FutureWarning, ResourceWarning):
            warnings.simplefilter("ignore", category)
        warnings.showwarning = collect  # type: ignore[assignment]
        return texts


def _is_outbox_batch(batch: Batch) -> bool:
    """Return whether a batch contains object-to-object calls, or their replies."""
    first = batch.entries[0]
    return first.session > OBJECT_SESSIONS or (first.session == NO_SESSION and type(command_of(first)) is Deliver)


def _fault_of(error: BaseException) -> FaultRecord:
    """Return the fault for an exception that has stopped the executor. It names the object to blame, if any."""
    if type(error) is CannotExecute:
        return error.fault
    if type(error) is SnapshotUnusable:
        return FaultRecord((), "", str(error))
    position = MARKER.position()
    # The marker shows the last user code that ran. Blame that code only if it belongs to the entry that has failed.
    if position.object_id and (position.slot, position.entry) == (MARKER.slot, MARKER.entry):
        return position.fault(f"raised {type(error).__name__}: {text_of(error)}")
    return FaultRecord((), "", "".join(traceback.format_exception(error)))
