"""Buffer a replica's digests of replies and states until the log contains the leader's, and say when to propose them.

To detect divergence, every execution of a slot is checked against the leader's digests in the log (Rule R25). States
are digested only at **comparison** slots. Digests piggyback on the leader's next batch, or get a dedicated batch if no
call follows. Followers buffer digests too: if the leader dies before logging its own, the next leader logs its buffer.
The buffer also tracks which slots are still **unverified**, so that a stopping replica can wait for their check.
"""

from __future__ import annotations

from math import inf

from concoord_ray.config import Config
from concoord_ray.protocol.applied import Applied
from concoord_ray.protocol.batches import SlotDigests

#: Digests wait this long for a batch of calls. After that, the next tick gives them a dedicated batch.
_DIGESTS_WAIT_S = 0.005
#: The size that is allowed for one object's digest in a batch.
_DIGEST_BYTES = 128


class UnloggedDigests:
    """A replica's digests of the slots for which the log has none yet, and the time of the next comparison."""

    def __init__(self, config: Config) -> None:
        """Begin with an empty buffer, and no comparison due."""
        #: This replica's digests, by slot, in order, until they are checked against the leader's in the log.
        self.unchecked: dict[int, SlotDigests] = {}
        #: The ensemble time at which states should be compared, or None if no object awaits a comparison.
        self.compare_at_ns: int | None = None
        self._uncompared_slot = -1  # The first slot whose effects no comparison has covered yet.
        #: For each unchecked comparison slot, the first slot whose effects that comparison covers.
        self._compared_from: dict[int, int] = {}
        #: This leadership has proposed the digests below this slot. Later digests wait since ``_waiting_since_s``.
        self._proposed_below = 0
        self._waiting_since_s = inf
        #: The number of objects' digests that fit into a frame beside the largest entries.
        self._max_digests = (config.max_frame_bytes - config.max_payload_bytes) // _DIGEST_BYTES

    def executed(self, applied: Applied, now_s: float) -> None:
        """Buffer the executor's new digests, and drop the digests that it has checked against the leader's."""
        while self.unchecked:
            oldest_slot = next(iter(self.unchecked))
            if oldest_slot >= applied.unchecked_slot:  # The log has the leader's digests below that slot.
                break
            del self.unchecked[oldest_slot]
            self._compared_from.pop(oldest_slot, None)
        for digests in applied.digests:
            if digests.slot >= applied.unchecked_slot:
                self.unchecked[digests.slot] = digests
                self._waiting_since_s = min(self._waiting_since_s, now_s)
                if digests.states:  # A comparison. The slots that it covers stay unverified until it is checked.
                    self._compared_from.setdefault(digests.slot, self._uncompared_slot)
        self.compare_at_ns = applied.compare_at_ns
        self._uncompared_slot = applied.next_slot if applied.compare_at_ns is None else applied.uncompared_slot

    def restored(self) -> None:
        """Discard all digests, because a snapshot replaces the executor's state, and includes its own digests."""
        self.unchecked = {}
        self._compared_from = {}

    def unverified_slots(self) -> list[int]:
        """Return the slots after which the local state is not yet known to match the leader's."""
        # A comparison has shown nothing until its digests are checked.
        slots = [*self.unchecked, *self._compared_from.values()]
        return slots if self.compare_at_ns is None else [*slots, self._uncompared_slot]

    def begin_leading(self, now_s: float) -> None:
        """Propose everything again, since the slots of an earlier leadership may be lost."""
        self._proposed_below = 0
        self._waiting_since_s = now_s

    def are_overdue(self, now_s: float) -> bool:
        """Return whether digests have waited so long for a batch of calls that they need a dedicated batch."""
        return now_s - self._waiting_since_s >= _DIGESTS_WAIT_S

    def take(self, *, is_alone: bool = False) -> tuple[SlotDigests, ...]:
        """Return the digests to propose next: as many as fit into a frame beside the entries.

        ``is_alone`` says that the batch has no entries. It then gets at least one slot's digests, whatever their size.
        """
        taken: list[SlotDigests] = []
        capacity = self._max_digests
        for slot in sorted(self.unchecked):
            if slot < self._proposed_below:
                continue
            digests = self.unchecked[slot]
            capacity -= len(digests.by_object) + len(digests.states)  # It counts digests, not bytes.
            if capacity < 0 and (taken or not is_alone):
                return tuple(taken)  # The remainder waits for the next batch.
            taken.append(digests)
            self._proposed_below = slot + 1
        self._waiting_since_s = inf  # No digest is left waiting for a batch.
        return tuple(taken)
