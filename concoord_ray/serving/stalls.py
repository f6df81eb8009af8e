"""Hand the leadership over when the leader's executor is stuck at a slot that another replica has executed.

Heartbeats say nothing about the executor. If that process is stopped, or hangs on this node alone, consensus goes on
and the followers execute every slot, but no call is answered. A method that is slow on all replicas is another case:
no replica passes it much sooner than the leader, so the leader stays.
"""

from __future__ import annotations

import logging

from concoord_ray.paxos.replica import Replica

logger = logging.getLogger(__name__)

#: Another replica must have been ahead for this share of an election timeout. The leader may be just about to finish.
_GRACE = 1 / 3


class Stall:
    """Watches whether one replica's executor is stuck while it leads."""

    def __init__(self, replica: Replica) -> None:
        #: The slot that the executor has not got past for an election timeout, or None. The role sets it.
        self.slot: int | None = None
        self._replica = replica
        self._passed_at_s: float | None = None

    @property
    def needs_slot(self) -> bool:
        """Whether to propose an empty batch, because the executor is stuck and ``slot`` is not proposed yet.

        Followers can show that they are ahead only by executing that slot.
        """
        return self.slot is not None and self._replica.leader.next_slot <= self.slot

    def tick(self, now_s: float) -> None:
        """Hand the leadership to the replica that is furthest ahead, if this one leads and is stuck."""
        replica = self._replica
        grace_s = _GRACE * replica.election.patience.timeout_s
        ahead = self._ahead(self.slot) if self.slot is not None and replica.is_leader else []
        if not ahead:
            self._passed_at_s = None
        elif self._passed_at_s is None:
            self._passed_at_s = now_s
        elif now_s - self._passed_at_s >= grace_s and replica.hand_over(index := max(ahead)[1], now_s):
            logger.warning(
                "%s hands over to replica %d: its executor is stuck at slot %d", replica.me, index, self.slot
            )

    def _ahead(self, slot: int) -> list[tuple[int, int]]:
        """Return the applied slot and the index of each replica that has executed ``slot``, and could lead."""
        replica = self._replica
        return [
            (each.applied_slot, peer.index)
            for peer, each in replica.truncation.progress.items()
            if each.applied_slot > slot and not each.is_wrong and peer.index in replica.view.replicas
        ]
