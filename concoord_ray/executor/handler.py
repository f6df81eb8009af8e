"""Turn a replica's requests into calls of the state machine, and exceptions into faults."""

from __future__ import annotations

import gc
import time
import traceback
import warnings
from collections.abc import Callable

from concoord_ray.allocator import Trimmer
from concoord_ray.config import Config
from concoord_ray.executor.sandbox import SANDBOX
from concoord_ray.pickling.state import named
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.client_messages import Reply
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
)
from concoord_ray.protocol.snapshots import SnapshotUnusable
from concoord_ray.protocol.user_code_faults import OUTSIDE_LOG, FaultRecord
from concoord_ray.runtime.safe_repr import text_of
from concoord_ray.state_machine.quarantine import CannotExecute
from concoord_ray.state_machine.state_machine import StateMachine

#: Once a job (an ``Execute`` request) has taken this long, it ends after the current slot. The replies so far can then
#: be sent, and a crash in a later slot does not hold them up.
_JOB_S = 0.25
_WARNING_CHARACTERS = 1000


class RequestHandler:
    """Handles every request except ``Fork``, on one state machine. The simulator runs it without a process."""

    def __init__(self, ensemble: str, config: Config) -> None:
        self.machine = StateMachine(ensemble, config, on_user_code=SANDBOX.seed_generators)
        self._pieces: list[bytes] = []
        self._trimmer = Trimmer()
        self._has_kept_garbage = False

    def handle(self, request: ExecutorRequest, respond: Callable[[ExecutorResponse], None]) -> None:
        """Handle a request, and pass its responses to ``respond``."""
        try:
            if type(request) is Execute:
                respond(self._execute(request))
            elif type(request) is Piece:
                self._pieces.append(request.data)
            elif type(request) is Restore:
                respond(self._restore(request))
            elif type(request) is Save:
                self._save(request, respond)
        except BaseException as error:  # User code may raise anything, even where there is no caller to send it to.
            respond(RequestFailed(_fault_of(error)))

    def trim(self) -> bool:
        """Do ``Trimmer.trim``. Deleted objects may have cycles, which Python would not collect while it is at rest."""
        deletion = self.machine.deletion
        is_trimmed = self._trimmer.trim(collects=deletion.has_deleted and not self._has_kept_garbage)
        deletion.has_deleted &= not is_trimmed
        return is_trimmed

    def _execute(self, job: Execute) -> Executed:
        machine = self.machine
        applied = None
        state = machine.state
        replies: list[Reply | None] = []
        end = state.next_slot + len(job.values)
        names = self._names(job.sampled) if job.sampled else None
        if job.keeps_garbage:
            self._has_kept_garbage = True
            gc.freeze()
            gc.disable()
        if job.values or job.plan.copies:
            until_s = time.monotonic() + _JOB_S
            machine.copies.catch_up(job.plan)
            for value in job.values:
                machine.apply_batch(state.next_slot, decode_batch(value), job.fault_records, job.plan)
                if machine.outbox.applied.copy is not None or (state.next_slot < end and time.monotonic() > until_s):
                    break
            applied = machine.take_applied()
        MARKER.slot = OUTSIDE_LOG
        held: tuple[int, ...] = ()
        if job.reads and state.next_slot == end and not (applied and applied.differences):
            for MARKER.entry, reading in enumerate(job.reads):
                MARKER.session = reading.entry.session
                replies.append(machine.read(reading.entry, reading.since_slot))
                if (uncommitted := job.plan.uncommitted) and not machine.copies.is_independent(
                    command_of(reading.entry), uncommitted
                ):
                    held += (MARKER.entry,)
        if job.keeps_garbage:
            gc.freeze()
            gc.enable()
        mark(0, "")
        return Executed(applied, replies, names, held)

    def _names(self, sampled: list[tuple[int, int]]) -> tuple[dict[int, str], dict[int, str]]:
        effects = self.machine.effects
        objects = {each: name for each, _ in sampled if (name := effects.named(each))}
        return objects, {each: effects.describe(each) for _, each in sampled if each in effects.state.sessions}

    def _restore(self, request: Restore) -> Executed:
        data = ChunkedBytes(self._pieces)
        self._pieces = []
        self.machine.restore(data, request.skip)
        # Otherwise the garbage collector scans a million new objects three times, for some 0.2 s each. The price: a
        # cycle among these objects is collected only after a deletion (``trim``).
        gc.freeze()
        return Executed(self.machine.take_applied(), [])

    def _save(self, request: Save, respond: Callable[[ExecutorResponse], None]) -> None:
        machine = self.machine
        omitted = [*request.faults, *(each for each in request.earlier if machine.state.is_frozen(each.objects[0]))]
        warned: dict[str, str] = {}

        def note(message: Warning | str, _: type[Warning], file: str, line: int, *_more: object) -> None:
            info = machine.objects.info(MARKER.position().object_id)
            text = f"A snapshot of {named(info) if info else 'the state'} may be incomplete: {message} ({file}:{line})"
            warned.setdefault(f"{file}:{line}", text[:_WARNING_CHARACTERS].encode(errors="backslashreplace").decode())

        with warnings.catch_warnings():
            warnings.simplefilter("always")
            for about_code in (DeprecationWarning, PendingDeprecationWarning, FutureWarning):
                warnings.simplefilter("ignore", about_code)
            warnings.showwarning = note  # type: ignore[assignment]
            state = machine.state
            own = machine.state.last_copy
            state.last_copy = own if request.last_copy is None else request.last_copy
            data, faults = machine.save(state.stop_sign, omitted)
            state.last_copy = own
        for begin in range(0, len(data), PIECE_BYTES):
            respond(Piece(data.cut(begin, PIECE_BYTES)))
        respond(Saved(machine.next_slot, omitted, faults, list(warned.values())))


def _fault_of(error: BaseException) -> FaultRecord:
    """Return the fault for an exception that has stopped the executor. It names the object to blame, if any."""
    if type(error) is CannotExecute:
        return error.fault
    if type(error) is SnapshotUnusable:
        return FaultRecord((), "", str(error))
    at = MARKER.position()
    if at.object_id and (at.slot, at.entry) == (MARKER.slot, MARKER.entry):
        return at.fault(f"raised {type(error).__name__}: {text_of(error)}")
    return FaultRecord((), "", "".join(traceback.format_exception(error)))
