"""One replica's log: the decided values, in slot order.

A *stop-sign* is a value that ends an epoch, and voids that epoch's decisions for later slots (Rule P6). A decision
beyond a gap is therefore tentative, unless it is *final*: sent by a replica whose log has no gap below it.

Invariants:

- a slot has one executed value. If a different value is learned for the slot, the replica stops (``Diverged``) before
  it executes anything wrong;
- slots are passed to the executor in order, without gaps, each once.
"""

from __future__ import annotations

from typing import NamedTuple

from concoord_ray.config import Config
from concoord_ray.errors import Diverged
from concoord_ray.paxos.messages import Decided, is_stop_sign

#: A slot that the log never reaches.
NEVER = 1 << 62
#: How many replicas (or all, if there are fewer) must have a slot's effects on disk before it is dropped.
COPIES = 2


def is_long(log_bytes: int, config: Config) -> bool:
    """Return whether the log exceeds half of its limit. From then on, the leader stops waiting for absent replicas."""
    return 2 * log_bytes > config.max_log_bytes


class _Early(NamedTuple):
    """A decision that cannot be executed yet, because the decision of an earlier slot is missing."""

    value: bytes
    is_final: bool


class Learner:
    """The decided log from ``first_slot`` on, and decisions beyond its first gap.

    This is the learner of *Paxos Made Moderately Complex*, section 2.1. A tentative decision becomes final when the gap
    is filled without a stop-sign; until then a final value for the same slot replaces it.
    """

    def __init__(self, first_slot: int = 0) -> None:
        #: The first slot whose decision is not known.
        self.next_slot = first_slot
        #: The first slot whose value is retained; the values below it are truncated.
        self.first_slot = first_slot
        #: The values from ``first_slot`` up to ``next_slot``, and their size.
        self._log: list[bytes] = []
        self.log_bytes = 0
        #: By slot, the decisions beyond the first gap.
        self._beyond: dict[int, _Early] = {}

    def value_of(self, slot: int) -> bytes | None:
        """Return the decided value of a slot, or None if it is unknown or truncated."""
        if slot < self.next_slot:
            return self._log[slot - self.first_slot] if slot >= self.first_slot else None
        beyond = self._beyond.get(slot)
        return None if beyond is None else beyond.value

    def grown_since(self, slot: int) -> tuple[int, int]:
        """Return the number and total size in bytes of the values in the log from ``slot`` on."""
        values = self._log[max(0, slot - self.first_slot) :]
        return len(values), sum(map(len, values))

    def learn(self, slot: int, value: bytes, *, is_final: bool) -> list[Decided]:
        """Record a decision, and return the slots that are now ready to execute. Decisions may repeat or be reordered.

        The result stops after the first stop-sign. In that case, enter the next view and then call ``take_ready`` for
        the remaining slots.
        """
        if slot == self.next_slot and not self._beyond:  # The usual case: in order, and no decision is beyond a gap.
            return [self._append(value)]
        if slot < self.next_slot:
            if self.value_of(slot) not in (None, value):  # None means that the slot is truncated.
                raise Diverged(f"slot {slot} was decided twice with different values; this replica stops.")
            return []
        known = self._beyond.get(slot)
        if known is None or (is_final and not known.is_final):
            self._beyond[slot] = _Early(value, is_final)  # A final value replaces a tentative one, which may be void.
        elif known.value != value and is_final == known.is_final:  # Only a tentative and a final value may differ.
            raise Diverged(f"slot {slot} was decided twice with different values; this replica stops.")
        return self.take_ready()

    def take_ready(self) -> list[Decided]:
        """Append to the log, and return, the decisions that follow it without a gap, up to the next stop-sign."""
        ready: list[Decided] = []
        while self.next_slot in self._beyond:
            value = self._beyond.pop(self.next_slot).value
            ready.append(self._append(value))
            if is_stop_sign(value):
                # The epoch that has ended may have decided further slots, which are void (Rule P6).
                self._beyond = {slot: beyond for slot, beyond in self._beyond.items() if beyond.is_final}
                break
        return ready

    def _append(self, value: bytes) -> Decided:
        slot = self.next_slot
        self._log.append(value)
        self.log_bytes += len(value)
        self.next_slot = slot + 1
        return Decided(slot, value)

    def truncate(self, below: int) -> None:
        """Drop the values of all slots before ``below``."""
        count = min(below, self.next_slot) - self.first_slot
        if count > 0:
            self.log_bytes -= sum(map(len, self._log[:count]))
            del self._log[:count]
            self.first_slot += count

    def jump(self, next_slot: int) -> None:
        """Discard the log and continue at ``next_slot``, after installing a snapshot that covers all earlier slots."""
        self.first_slot = self.next_slot = next_slot
        self._log.clear()
        self.log_bytes = 0
        self._beyond = {slot: beyond for slot, beyond in self._beyond.items() if slot >= next_slot and beyond.is_final}

    def page(self, from_slot: int, page_bytes: int) -> list[Decided]:
        """Return the decisions from ``from_slot`` on that fit into ``page_bytes``. The first may exceed that size."""
        page: list[Decided] = []
        size_bytes = 0
        for slot in range(max(from_slot, self.first_slot), self.next_slot):
            value = self._log[slot - self.first_slot]
            if page and size_bytes + len(value) > page_bytes:
                break
            page.append(Decided(slot, value))
            size_bytes += len(value)
        return page
