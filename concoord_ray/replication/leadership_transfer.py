"""Hand the leadership over when the leader is alive, but another replica would answer calls much sooner.

**The leader's executor is stuck** (``Stall``). Heartbeats say nothing about the executor. If that process is stopped,
or hangs on this node alone, consensus goes on and the followers execute every slot, but no call is answered. A method
that is slow on all replicas is another case: no replica passes it much sooner than the leader, so the leader stays.

**The leader's link is slow** (``SlowLink``). Every call waits for a majority of the acceptors, so the replicas compare
how long they take to reach one. But a leader's pings also wait behind its own traffic, and so would the next leader's.
So it first pauses until its queues are empty, as TCP BBR does to measure a round trip. One quick ping ends the pause,
and the leader stays.
"""

from __future__ import annotations

import logging
import math

from concoord_ray.paxos.election import NEAR_S
from concoord_ray.paxos.messages import Member
from concoord_ray.paxos.replica import Replica

logger = logging.getLogger(__name__)

#: Another replica must have been ahead for this share of an election timeout. The leader may be just about to finish.
_GRACE = 1 / 3
#: A replica is much nearer to a majority if the leader takes this many times as long, and ``NEAR_S`` more.
_MUCH = 2
#: A pause lasts for at most this many election timeouts, and a few round trips.
_PAUSE_ELECTIONS = 2
#: While its link stays slow, a replica hands over to the same replica at most once in this time. If the leadership has
#: come back, there was a reason: that replica's node is drained, for example, or clients cannot reach it.
_AGAIN_S = 300.0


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


class SlowLink:
    """Watches whether another replica reaches a majority of the acceptors much sooner than this one, while it leads."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        #: This replica's time when it last found its link slow.
        self._slow_s = 0.0
        #: When the pause began, and since when nothing has been in flight.
        self._paused_at_s = self._quiet_at_s = 0.0
        self._not_before_s: dict[Member, float] = {}

    def tick(self, now_s: float) -> None:
        """Pause and then hand over, if this replica leads and another one is much nearer to a majority."""
        replica = self._replica
        times = self._replica.majority_times
        if replica.slow_link and times.samples_s and _MUCH * times.samples_s[-1] < self._slow_s:
            replica.slow_link = ""
            self._not_before_s = {}
        own_s = times.quantile_s(0, now_s) if replica.is_leader else math.inf
        nearer = self._nearer(own_s) if own_s < math.inf else []
        if nearer:
            self._slow_s = own_s
            (other_s, other) = nearer[0]
            replica.slow_link = f"a majority answers it in {own_s:.3f} s, and replica {other.index} in {other_s:.3f} s"
        if not replica.is_pausing:
            self._paused_at_s = self._quiet_at_s = now_s
        untried = [peer for _, peer in nearer if now_s >= self._not_before_s.get(peer, now_s)]
        replica.is_pausing = bool(untried)
        if untried:
            self._make_way(untried[0], now_s)

    def _make_way(self, to: Member, now_s: float) -> None:
        replica = self._replica
        timeout_s = self._replica.election.patience.timeout_s
        measuring_s = _GRACE * timeout_s + 2 * self._slow_s
        if replica.leader.slots_in_flight or not replica.truncation.has_caught_up(to.index, replica.view):
            self._quiet_at_s = now_s
        if now_s - self._quiet_at_s >= measuring_s and replica.hand_over(to.index, now_s):
            self._not_before_s[to] = now_s + _AGAIN_S
            logger.warning("%s hands over to replica %d: %s", replica.me, to.index, replica.slow_link)
        elif now_s - self._paused_at_s >= _PAUSE_ELECTIONS * timeout_s + 2 * measuring_s:
            replica.majority_times.samples_s.clear()  # This ends the pause, until there are enough samples again.

    def _nearer(self, own_s: float) -> list[tuple[float, Member]]:
        """Return the time of each replica that could lead and is much nearer to a majority, the nearest first."""
        return sorted(
            (each.majority_s, peer)
            for peer, each in self._replica.truncation.progress.items()
            if _MUCH * each.majority_s + NEAR_S < own_s and not each.is_wrong and self._replica.view.has(peer)
        )
