"""The marker: a record of which user code an executor is running.

It is in memory shared with the replica, whose watchdog can read it while the executor hangs and after it has crashed.
The watchdog blames the marked object, and detects a hang when the step counter stands still for ``method_timeout_s``. A
*fault record* is the log entry that then quarantines the object on all replicas.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from concoord_ray.protocol.user_code_faults import BEFORE_ENTRIES, OUTSIDE_LOG, FaultKind, FaultRecord

#: Step, slot, entry, object, method, kind, session, task, and whether the garbage collector runs.
_LAYOUT = struct.Struct("=4q126sBqq?")
SIZE_BYTES = _LAYOUT.size
#: Writing a mark clears the last two fields.
_pack_into = struct.Struct("=4q126sBq9x").pack_into
_TASK = struct.Struct("=q")
_TASK_OFFSET = struct.calcsize("=4q126sBq")
#: Layouts for partial updates: the step alone, and the method with the kind.
_STEP = struct.Struct("=q")
_BLAME = struct.Struct("=126sB")
_BLAME_OFFSET = struct.calcsize("=4q")
#: Creating this many outgoing calls or futures takes a second or two. The extensions cover an object's maximum number.
MADE_PER_TIMEOUT = 10_000
_MAX_EXTENSIONS = 50
_CAUSE_CHARACTERS = 1000
_ACTIVITIES = {"__getstate__": "pickling", "__setstate__": "unpickling"}


class Position(NamedTuple):
    """The content of the marker: one execution of a method, or of other user code."""

    #: Counts the calls of ``Marker.mark``. It distinguishes one call that hangs from many short calls of one method.
    step: int
    slot: int
    #: The index of the entry in its slot, or of the read in its job.
    entry: int
    #: 0 if no user code runs.
    object_id: int
    #: The method's name. If ``object_id`` is 0: the name of the read that runs, such as "ListObjects", or empty.
    method: str
    kind: FaultKind
    #: Whether the garbage collector has interrupted that code.
    is_collecting: bool
    #: The session whose entry or read is being executed; 0 if there is none.
    session: int = 0
    #: The number of the task whose step runs; 0 for all other code.
    task: int = 0

    @property
    def activity(self) -> str:
        """The method's name for the status. A pickling hook is shown as its activity: most classes define no hook."""
        if self.kind is FaultKind.RESULT:  # Without the id of the ref, so that all results count together.
            return self.method.partition(" (")[0]
        return _ACTIVITIES.get(self.method, self.method)

    def fault(self, cause: str, *, is_missing_code: bool = False) -> FaultRecord:
        """Return a fault record that blames the marked code, with a truncated ``cause``, for the leader to propose."""
        # The text may come from a user's exception, and have surrogates that MessagePack could not encode.
        cause = cause[:_CAUSE_CHARACTERS].encode(errors="backslashreplace").decode()
        return FaultRecord(
            objects=(self.object_id,),
            method=self.method,
            cause=cause,
            slot=self.slot,
            entry=self.entry,  # The index of the command within the slot.
            kind=self.kind,  # The kind of code, such as a constructor or pickling.
            is_missing_code=is_missing_code,  # This replica lacks code or data that another replica may have.
            task=self.task,  # The number of the coroutine task that was running, or 0.
        )


class Marker:
    """Records in ``memory`` which user code is running. The executor keeps its other attributes up to date."""

    __slots__ = ("_extended_step", "_n_extensions", "_step", "blamed_id", "entry", "memory", "session", "slot")

    def __init__(self) -> None:
        self.memory: Any = bytearray(SIZE_BYTES)
        self.slot = OUTSIDE_LOG
        self.entry = BEFORE_ENTRIES
        self.session = 0
        self._step = 0
        #: The step that ``extend`` started last, and the number of extensions since the last mark.
        self._extended_step = self._n_extensions = 0
        #: The object that ``blaming`` has named; 0 outside of such a block.
        self.blamed_id = 0

    def mark(self, object_id: int, method: str, kind: FaultKind = FaultKind.OTHER) -> None:
        """Blame an object's method for whatever happens until the next mark, and restart ``method_timeout_s``."""
        self._step = step = self._step + 1
        _pack_into(
            self.memory,
            0,
            step,
            self.slot,  # The executor keeps ``slot``, ``entry`` and ``session`` set to the command that it runs.
            self.entry,
            self.blamed_id or object_id,  # A command such as an upgrade may take the blame, so that only it is refused.
            method.encode(),
            kind,  # The kind of code, such as a constructor or pickling. It decides how a fault is handled.
            self.session,
        )

    def extend(self) -> None:
        """Restart ``method_timeout_s`` for the marked code, which has created ``MADE_PER_TIMEOUT`` calls or futures.

        The time to create them is this package's overhead, and a ``gather`` of 100,000 calls would time out on a busy
        node. The number of extensions is bounded, so an infinite loop still times out.
        """
        if self._step != self._extended_step:  # Other code has been marked since the last extension.
            self._n_extensions = 0
        if self._n_extensions < _MAX_EXTENSIONS:
            self._n_extensions += 1
            self._step = self._extended_step = self._step + 1
            _STEP.pack_into(self.memory, 0, self._step)

    def name_task(self, number: int) -> None:
        """Record that the marked code is a step of this task."""
        _TASK.pack_into(self.memory, _TASK_OFFSET, number)

    def narrow(self, method: str, kind: FaultKind) -> None:
        """Blame a part of the marked code, until ``restore``. The timeout keeps running: this may be a loop's body."""
        _BLAME.pack_into(self.memory, _BLAME_OFFSET, method.encode(), kind)

    def save(self) -> bytes:
        """Return the last mark, for ``restore``."""
        return bytes(self.memory[:SIZE_BYTES])

    def restore(self, saved: bytes) -> None:
        """Restore a saved mark, when its code continues after an interruption."""
        self.memory[:SIZE_BYTES] = saved

    @contextmanager
    def blaming(self, object_id: int) -> Iterator[None]:
        """Blame one object for all user code that runs in a block. With nested blocks, the outermost wins."""
        before = self.blamed_id
        self.blamed_id = self.blamed_id or object_id
        try:
            yield
        finally:
            self.blamed_id = before

    def collecting(self, *, is_running: bool) -> None:
        """Record that the garbage collector starts or ends."""
        self.memory[SIZE_BYTES - 1] = is_running

    def position(self) -> Position:
        """Return what the last call of ``mark`` has recorded."""
        return position_in(self.memory)


def position_in(memory: Any) -> Position:
    """Decode the memory of a ``Marker``, which says what user code was started last."""
    step, slot, entry, object_id, method, kind, session, task, is_collecting = _LAYOUT.unpack_from(memory)
    return Position(
        step=step,  # The step counter, which each new mark increments.
        slot=slot,
        entry=entry,  # The index of the command within the slot.
        object_id=object_id,  # 0 if no user code runs.
        method=method.rstrip(b"\0").decode(errors="ignore"),  # A long name may be cut in the middle of a character.
        kind=FaultKind(kind),
        is_collecting=is_collecting,  # Whether the garbage collector has interrupted the code.
        session=session,  # The client session that sent the command, or 0.
        task=task,  # The number of the coroutine task that runs, or 0.
    )


#: This process's marker.
MARKER = Marker()
mark = MARKER.mark
