"""Leadership transfer: hand over when the leader is alive, but another replica would answer calls much sooner.

**The leader's executor is stuck** (``Stall``). Heartbeats say nothing about the executor. If that process is stopped,
or hangs on this node alone, consensus continues and the followers execute every slot, but no call is answered. A method
that is slow on all replicas is different: no replica finishes it much sooner than the leader, so the leader stays.

**The leader's link is slow** (``SlowLink``). Every call waits for a majority of the acceptors, so the replicas compare
their round-trip times to a majority. But a leader's pings also queue behind its own traffic, as the next leader's
would. So the leader first pauses proposals until its queues drain, as TCP BBR does to measure a round trip. One fast
ping ends the pause, and the leader stays.
"""

from __future__ import annotations

import logging
import math
from typing import NamedTuple

from concoord_ray.paxos.majority_times import NEAR_S
from concoord_ray.paxos.messages import Member
from concoord_ray.paxos.replica import Replica

logger = logging.getLogger(__name__)

#: Another replica must have been ahead for this share of an election timeout. The leader may be just about to finish.
_GRACE = 1 / 3
#: A replica is much nearer to a majority if the leader takes this many times as long, and ``NEAR_S`` more.
_SLOW_FACTOR = 2
#: A pause lasts for at most this many election timeouts, and a few round trips.
_PAUSE_ELECTIONS = 2
#: While its link stays slow, a replica hands over to the same peer at most once in this time. If the leadership has
#: come back, there was a reason: the peer's node is being drained, for example, or clients cannot reach it.
_COOLDOWN_S = 300.0


class Stall:
    """Watches whether one replica's executor is stuck while it leads."""

    def __init__(self, replica: Replica) -> None:
        #: The slot that the executor has not got past for an election timeout, or None. The role sets it.
        self.slot: int | None = None
        self._replica = replica
        #: Since when a peer has been beyond that slot; None if no peer is.
        self._overtaken_at_s: float | None = None

    @property
    def needs_slot(self) -> bool:
        """Whether to propose an empty batch, because the executor is stuck and ``slot`` is not proposed yet.

        Followers can show that they are ahead only by executing that slot.
        """
        return self.slot is not None and self._replica.leader.next_slot <= self.slot

    def tick(self, now_s: float) -> None:
        """Hand the leadership to the peer that is furthest ahead, if this replica leads and its executor is stuck."""
        replica = self._replica
        if self.slot is None or not replica.is_leader:  # ``slot`` is where the executor is stuck, if it is.
            self._overtaken_at_s = None
            return
        ahead = replica.progress.replicas_beyond(self.slot, replica.view)
        if not ahead:  # The slot is slow everywhere, so another leader would not help.
            self._overtaken_at_s = None
        elif self._overtaken_at_s is None:
            self._overtaken_at_s = now_s  # Allow a grace period, since the leader may be just about to finish.
        elif now_s - self._overtaken_at_s >= _GRACE * replica.election.backoff.timeout_s:
            furthest = max(ahead, key=lambda peer: (ahead[peer].applied_slot, peer.index))
            if replica.hand_over(furthest.index, now_s):
                message = "%s hands over to replica %d: its executor is stuck at slot %d"
                logger.warning(message, replica.me, furthest.index, self.slot)


class _NearerReplica(NamedTuple):
    """Another replica, and the time that it takes to reach a majority of the acceptors."""

    majority_s: float
    member: Member


class SlowLink:
    """Watches whether a peer reaches a majority of the acceptors much sooner than this replica, while it leads."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        #: This replica's time to a majority when it last found its link slow.
        self._slow_s = 0.0
        #: When the pause began, and since when nothing has been in flight.
        self._paused_at_s = self._quiet_at_s = 0.0
        #: For each peer that this replica has handed over to, the earliest time to do so again.
        self._not_before_s: dict[Member, float] = {}

    def tick(self, now_s: float) -> None:
        """Pause and then hand over, if this replica leads and a peer is much nearer to a majority."""
        replica = self._replica
        self._check_recovery()  # Withdraw the status warning about a slow link if the latest ping was fast.
        nearer = self._compare_links(now_s) if replica.is_leader else []
        untried = [other.member for other in nearer if now_s >= self._not_before_s.get(other.member, now_s)]
        # A peer is skipped for a while after a hand-over to it: the leadership has come back, presumably for a reason.
        # For any other peer, pause proposals, so that the pings are measured again without this leader's own traffic.
        if not replica.is_pausing:
            self._paused_at_s = self._quiet_at_s = now_s
        replica.is_pausing = bool(untried)
        if untried:
            self._hand_over_if_still_slow(untried[0], now_s)

    def _check_recovery(self) -> None:
        """Clear the slow-link state if the latest ping was much faster."""
        replica = self._replica
        samples_s = replica.quorum_check.times.samples_s
        if replica.slow_link and samples_s and _SLOW_FACTOR * samples_s[-1] < self._slow_s:
            replica.slow_link = ""
            self._not_before_s = {}

    def _compare_links(self, now_s: float) -> list[_NearerReplica]:
        """Return the peers that could lead and reach a majority of acceptors much faster, the fastest first.

        If there are any, set ``replica.slow_link``, which is the text of a warning in the ensemble's status.
        """
        replica = self._replica
        local_s = replica.quorum_check.times.quantile_s(0, now_s)  # The fastest recent round trip to a majority.
        if local_s == math.inf:  # There are too few samples.
            return []
        nearer = sorted(
            _NearerReplica(report.majority_s, peer)
            for peer, report in replica.progress.reports.items()
            if _SLOW_FACTOR * report.majority_s + NEAR_S < local_s  # ``NEAR_S`` ignores negligible differences.
            and not report.contradicts_log  # A replica whose state is known to be wrong must not lead.
            and replica.view.has(peer)
        )
        if nearer:
            other_s, other = nearer[0]
            self._slow_s = local_s
            replica.slow_link = (
                f"a majority answers it in {local_s:.3f} s, and replica {other.index} in {other_s:.3f} s"
            )
        return nearer

    def _hand_over_if_still_slow(self, to: Member, now_s: float) -> None:
        """Hand over once the link has stayed slow without any traffic. Abandon the pause if it lasts too long."""
        replica = self._replica
        timeout_s = replica.election.backoff.timeout_s
        measuring_s = _GRACE * timeout_s + 2 * self._slow_s  # A grace period, plus two slow round trips.
        if replica.leader.slots_in_flight or not replica.has_caught_up(to.index):
            self._quiet_at_s = now_s  # There is still traffic: proposals, or the successor's catch-up.
        if now_s - self._quiet_at_s >= measuring_s and replica.hand_over(to.index, now_s):
            self._not_before_s[to] = now_s + _COOLDOWN_S  # If the leadership comes back, do not retry at once.
            logger.warning("%s hands over to replica %d: %s", replica.me, to.index, replica.slow_link)
        elif now_s - self._paused_at_s >= _PAUSE_ELECTIONS * timeout_s + 2 * measuring_s:
            replica.quorum_check.times.samples_s.clear()  # This ends the pause, until there are enough samples again.
