"""Track each replica's progress through the log: locally, and for other replicas from their replies to heartbeats.

The leader uses these reports to truncate the log, to choose the next view, and to find a replica to hand over to. A
*view* is the membership of one *epoch*. The *executor* is the process that applies a replica's log. A *fault record* is
a log entry that blames user code for a crash, hang or divergence, and may undo slots that were already applied.

A replica's silence is counted in unanswered heartbeats, not in seconds, because a leader that is new or was paused has
sent nothing to answer.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from concoord_ray.config import Config
from concoord_ray.paxos.log import NEVER
from concoord_ray.paxos.messages import Member, Progress, View

#: A replica counts as stalled after lagging without progress for this many election timeouts. A replica whose address
#: is unknown may also be silent for this long before it counts as away.
_STALLED_ELECTIONS = 10
#: A replica has caught up if it is no more than this many heartbeats behind the leader.
_CAUGHT_UP_HEARTBEATS = 3


class _Standstill(NamedTuple):
    """The slot that a replica has applied, and for how many heartbeats it has stayed there behind the leader."""

    applied_slot: int = -1
    n_heartbeats: int = 0


class ProgressTracker:
    """The local replica's progress, and the last reports of the other replicas."""

    def __init__(self, index: int, config: Config) -> None:
        # The local progress. The code that drives the executor (``roles``) updates these attributes.
        #: This replica has applied every slot below this one. It decreases when a fault record or a snapshot rolls the
        #: executor back.
        self.applied_slot = 0
        #: The highest ``applied_slot`` so far. Calls in the slots below it may have been answered.
        self.reached_slot = 0
        #: This replica has the effects of every slot below this one on disk.
        self.durable_slot = 0
        #: The slot at which the executor waits because of a fault, or ``NEVER``. After a rollback it may be below
        #: ``applied_slot``.
        self.stopped_slot = NEVER
        #: Whether this replica's state is wrong, because it contradicts a fault record in the log.
        self.contradicts_log = False
        #: Whether this follower lags behind the leader's executor (``replication.catching_up``).
        self.is_lagging = False
        #: Whether this follower's state has diverged, and has yet to be replaced with the leader's.
        self.has_diverged = False
        #: To catch up, a lagging follower asks that the leader's executor work only this fraction of the time.
        self.asked_pace = 1.0
        self.is_slow = False  # Whether this follower still lags after using up its budget for throttling the leader.

        #: The last report of each other replica, and when it came.
        self.reports: dict[Member, Progress] = {}
        self.reported_at_s: dict[Member, float] = {}
        self._index = index
        #: The indices of the replicas whose addresses are known. Only these are sent heartbeats.
        self._addressed: set[int] = set()
        #: By index: the consecutive unanswered heartbeats of this leadership. One that cannot be sent counts less.
        self._unanswered: dict[int, float] = {}
        self._standstills: dict[int, _Standstill] = {}  # By index: for how long a lagging replica has not advanced.
        #: This replica's ``applied_slot`` at each of the last few heartbeats.
        self._recent_applied: deque[int] = deque(maxlen=_CAUGHT_UP_HEARTBEATS)
        self._heartbeats_per_election = math.ceil(config.election_timeout_s / config.heartbeat_interval_s)

    def make_report(self, epoch: int) -> Progress:
        """Return the local replica's report."""
        applied_slot = min(self.applied_slot, self.stopped_slot)
        return Progress(
            epoch=epoch, applied_slot=applied_slot, durable_slot=self.durable_slot, contradicts_log=self.contradicts_log
        )

    # Events.

    def record_report(self, replica: Member, report: Progress, now_s: float) -> None:
        """Record another replica's answer to a heartbeat."""
        self.reports[replica] = report
        self.reported_at_s[replica] = now_s
        self._unanswered.pop(replica.index, None)

    def forget_report(self, replica: Member) -> None:
        """Discard a replica's report, because the replica is disconnected, silent, or no longer listed."""
        self.reports.pop(replica, None)
        self.reported_at_s.pop(replica, None)

    def set_peers(self, peers: tuple[Member, ...]) -> None:
        """Set the replicas whose addresses are known, and discard the reports of all other replicas."""
        self._addressed = {peer.index for peer in peers}
        for replica in list(self.reports):
            if replica not in peers:
                self.forget_report(replica)

    def begin_leading(self) -> None:
        """Reset the counts of heartbeats, which belong to an earlier leadership."""
        self._unanswered.clear()
        self._standstills.clear()
        self._recent_applied.clear()

    def count_heartbeat(self, view: View) -> None:
        """Count the heartbeat that this leader is about to send, to detect replicas that are silent or stalled."""
        self._recent_applied.append(self.applied_slot)  # A follower that reaches the oldest of these has caught up.
        others = {*view.replicas, *(replica.index for replica in self.reports)} - {self._index}
        for index in others:
            # A replica whose address is unknown gets no heartbeats but may be alive, so it is allowed more silence.
            weight = 1.0 if index in self._addressed else 1 / _STALLED_ELECTIONS
            self._unanswered[index] = self._unanswered.get(index, 0.0) + weight
        for replica, report in list(self.reports.items()):
            if self.is_away(replica.index):  # It has been silent for an election timeout, so its report is stale.
                self.forget_report(replica)
                continue
            last = self._standstills.get(replica.index, _Standstill())
            stands_still = report.applied_slot == last.applied_slot and report.applied_slot < self.applied_slot
            n_heartbeats = last.n_heartbeats + 1 if stands_still else 0  # A high count marks the replica as stalled.
            self._standstills[replica.index] = _Standstill(report.applied_slot, n_heartbeats)

    # The leader's queries.

    @property
    def recent_slot(self) -> int:
        """The ``applied_slot`` that this leader had ``_CAUGHT_UP_HEARTBEATS`` heartbeats ago."""
        return min(self._recent_applied, default=self.applied_slot)

    def report_of(self, index: int) -> Progress | None:
        """Return the last report of the replica at an index, None if there is none."""
        return next((report for replica, report in self.reports.items() if replica.index == index), None)

    def count_reporting(self, view: View) -> int:
        """Return how many other replicas of the view have reported recently."""
        return sum(index != self._index and self.report_of(index) is not None for index in view.replicas)

    def replicas_beyond(self, slot: int, view: View) -> dict[Member, Progress]:
        """Return the view's other replicas that have executed ``slot`` and could lead, with their reports.

        A replica whose state is wrong cannot lead: it is waiting for another replica's snapshot.
        """
        return {
            replica: report
            for replica, report in self.reports.items()
            if report.applied_slot > slot and not report.contradicts_log and replica.index in view.replicas
        }

    def has_caught_up(self, index: int, view: View, truncated_below: int, *, or_is_slow: bool = False) -> bool:
        """Return whether replica ``index`` is in the epoch of ``view``, and at most a few heartbeats behind.

        The leader requires this before it hands over to a replica, or lets it replace another in the view. With
        ``or_is_slow``, it is enough that the replica has come as close as it can under the current load.
        """
        report = self.report_of(index)
        if report is None or report.epoch != view.epoch:
            return False
        if report.applied_slot < max(truncated_below, view.first_slot):
            return False  # It needs truncated slots, or has yet to apply the previous epoch.
        if report.applied_slot >= self.recent_slot:  # That is the leader's applied slot of a few heartbeats ago.
            return True
        # A distant replica's reports are always stale. So while they keep coming, trust ``keeps_up``, which is the same
        # comparison, made by the replica when the heartbeat arrived.
        keeps_answering = self._unanswered.get(index, 0) < _CAUGHT_UP_HEARTBEATS
        return keeps_answering and (report.keeps_up or (or_is_slow and report.is_slow))

    def is_away(self, index: int) -> bool:
        """Return whether the replica at an index has left heartbeats unanswered for an election timeout."""
        return self._unanswered.get(index, 0) > self._heartbeats_per_election

    def is_stalled(self, index: int) -> bool:
        """Return whether the replica at an index answers, but has long been behind without progress."""
        standstill = self._standstills.get(index, _Standstill())
        return standstill.n_heartbeats > _STALLED_ELECTIONS * self._heartbeats_per_election
