"""The marker: which user code an executor runs, in memory that its replica can read after a crash or in a hang."""

from __future__ import annotations

import struct
from typing import Any, NamedTuple

#: ``Position.entry`` before the first entry of a slot, while timers fire; and after the last one.
BEFORE_ENTRIES, AFTER_ENTRIES = -1, 1 << 31
#: ``Position.slot`` of reads and snapshots.
OUTSIDE_LOG = -1

_LAYOUT = struct.Struct("=4q96s")
SIZE_BYTES = _LAYOUT.size


class Position(NamedTuple):
    """One run of user code."""

    #: Grows with each run, so that a hang can be told from many short runs.
    step: int
    slot: int
    #: The index of the entry in its slot, or of the read in its job.
    entry: int
    #: 0 if no user code runs.
    object_id: int
    method: str


class Marker:
    """Writes positions to ``memory``. The executor keeps ``slot`` and ``entry`` up to date."""

    __slots__ = ("_step", "entry", "memory", "slot")

    def __init__(self) -> None:
        self.memory: Any = bytearray(SIZE_BYTES)
        self.slot, self.entry = OUTSIDE_LOG, BEFORE_ENTRIES
        self._step = 0

    def mark(self, object_id: int, method: str) -> None:
        """Blame an object's method for whatever happens until the next mark, and restart ``method_timeout_s``."""
        self._step += 1
        _LAYOUT.pack_into(self.memory, 0, self._step, self.slot, self.entry, object_id, method.encode())


def position_in(memory: Any) -> Position:
    """Return the last position that a marker has written."""
    step, slot, entry, object_id, method = _LAYOUT.unpack_from(memory)
    return Position(step, slot, entry, object_id, method.rstrip(b"\0").decode(errors="ignore"))


#: This process's marker.
MARKER = Marker()
mark = MARKER.mark
