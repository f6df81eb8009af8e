"""The state's record of its copies. ``state_machine.replication_by_state`` has the rules."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple


class FirstRun(NamedTuple):
    """The first code of an object that has run in a slot."""

    #: The index of the entry, or ``BEFORE_ENTRIES`` for a timer.
    entry: int
    method: str


class CopyLedger:
    """The end of the chain of copies, the pause that large ones have earned, and the notes for this slot's copy."""

    def __init__(self, last_copy: bytes, timers_paused_until_ns: int) -> None:
        #: The checksum of the last copy.
        self.last_copy = last_copy
        #: The ensemble time until which timers that have caused large copies are postponed (Rule R31).
        self.timers_paused_until_ns = timers_paused_until_ns
        #: The objects that need a copy of this slot, by id.
        self.copied: dict[int, FirstRun] = {}
        #: By session and seq: the object of each call that has stopped waiting in this slot.
        self.unparked: dict[tuple[int, int], int] = {}

    def begin_slot(self) -> None:
        """Forget the notes for the last slot's copy."""
        self.copied = {}
        self.unparked = {}

    def note_run(self, object_id: int, method: str, entry: int) -> None:
        """Record that an object needs a copy. Its first run counts, since a fault has to undo them all."""
        self.copied.setdefault(object_id, FirstRun(entry, method))

    def note_unparked(self, session: int, seq: int, object_id: int) -> None:
        """Record on which object the reply to a call depends that has waited."""
        self.unparked[session, seq] = object_id

    def append(self, checksum: bytes) -> None:
        """Make a copy the last one, on which the next builds (Rule R30)."""
        self.last_copy = checksum

    @contextmanager
    def ending_at(self, checksum: bytes | None) -> Iterator[None]:
        """Hide the copies after this one while a snapshot is taken. None hides nothing."""
        own_last_copy = self.last_copy
        if checksum is not None:
            self.last_copy = checksum
        try:
            yield
        finally:
            self.last_copy = own_last_copy

    def pause_timers(self, now_ns: int, pause_ns: int) -> int:
        """Add a pause after those that earlier copies have earned, and return its end."""
        self.timers_paused_until_ns = max(self.timers_paused_until_ns, now_ns) + pause_ns
        return self.timers_paused_until_ns

    def adopt_pause(self, until_ns: int) -> None:
        """Take the end of the pause from the leader's copy, whose size may differ from that of this replica's."""
        self.timers_paused_until_ns = until_ns
