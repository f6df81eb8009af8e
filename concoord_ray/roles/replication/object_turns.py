"""Decide when the leader proposes the calls that objects have made of each other, and their answers (Rule R29).

All that is still to be proposed is replicated state, and each result of the executor offers the next few entries. So a
leader has no queue of its own, and a new one goes on where the last has stopped.

One offer at a time is in the log and not yet executed, and the slots that were proposed meanwhile are executed before
the next. A client's call therefore shares the members with at most one offer, however many calls the objects make.
"""

from __future__ import annotations

from collections.abc import Sequence

from concoord_ray.protocol.commands import Entry
from concoord_ray.protocol.object_sessions import REMEMBERED_SLOTS

_NO_SLOT = -1


class ObjectTurns:
    """The executor's last offer of objects' entries."""

    def __init__(self) -> None:
        self.offered: Sequence[Entry] = ()
        #: The slot of the last offer, until that is executed; and the last slot for which the next offer waits.
        self._proposed_slot = self._awaited_slot = _NO_SLOT

    def begin_leading(self) -> None:
        """Forget the proposal of an earlier leadership of this replica, which may have been lost."""
        self._proposed_slot = self._awaited_slot = _NO_SLOT

    def note_executed(self, applied_slot: int, next_slot: int) -> None:
        """Forget the last offer. If its slot is executed, let the slots that are in flight come before the next."""
        self.offered = ()
        if _NO_SLOT < self._proposed_slot < applied_slot:
            self._proposed_slot = _NO_SLOT
            self._awaited_slot = next_slot - 1

    def is_due(self, applied_slot: int, next_slot: int) -> bool:
        """Return whether to propose the offer in ``next_slot``. The slots below ``applied_slot`` are executed."""
        is_in_flight = applied_slot <= self._awaited_slot < next_slot
        return not is_in_flight and next_slot - applied_slot < REMEMBERED_SLOTS

    def take(self, slot: int) -> tuple[Entry, ...]:
        """Return the entries for a slot. They stay on offer until the executor has seen them."""
        self._proposed_slot = self._awaited_slot = slot
        return tuple(self.offered)
