"""Decide when the leader proposes object-to-object calls and their replies (Rule R29).

The objects' outboxes are replicated state, and each result of the executor includes their next few entries as an
**outbox batch**. So a leader needs no separate queue, and a new leader continues where the previous one stopped.

One outbox batch is in flight at a time, and the slots proposed meanwhile are executed before the next is proposed. A
client's call therefore competes with at most one outbox batch, however many calls the objects make.
"""

from __future__ import annotations

from collections.abc import Sequence

from concoord_ray.protocol.commands import Entry
from concoord_ray.protocol.object_sessions import REMEMBERED_SLOTS

_NO_SLOT = -1


class OutboxSchedule:
    """The executor's latest outbox batch, and when it may be proposed."""

    def __init__(self) -> None:
        self.pending: Sequence[Entry] = ()
        #: The slot of the last outbox batch, until it is executed; and the last slot that the next batch waits for.
        self._proposed_slot = self._awaited_slot = _NO_SLOT

    def begin_leading(self) -> None:
        """Discard the proposal of an earlier leadership of this replica, which may have been lost."""
        self._proposed_slot = self._awaited_slot = _NO_SLOT

    def on_executed(self, applied_slot: int, next_slot: int) -> None:
        """Discard the pending batch. If its slot is executed, make the next batch wait for the slots in flight."""
        self.pending = ()
        if _NO_SLOT < self._proposed_slot < applied_slot:
            self._proposed_slot = _NO_SLOT
            self._awaited_slot = next_slot - 1

    def is_due(self, applied_slot: int, next_slot: int) -> bool:
        """Return whether to propose the batch in ``next_slot``. The slots below ``applied_slot`` are executed."""
        is_in_flight = applied_slot <= self._awaited_slot < next_slot
        return not is_in_flight and next_slot - applied_slot < REMEMBERED_SLOTS

    def take(self, slot: int) -> tuple[Entry, ...]:
        """Return the entries to propose in ``slot``. They stay pending until the executor's next result."""
        self._proposed_slot = self._awaited_slot = slot
        return tuple(self.pending)
