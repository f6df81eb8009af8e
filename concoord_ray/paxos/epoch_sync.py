"""Make the leader of a new epoch wait until the other replicas have entered it.

An epoch is one membership (*view*), and ends with a *stop-sign* in the log. A replica enters the next epoch as soon as
its log reaches the stop-sign, and may be the only replica that knows of that epoch. So two things wait for the others:

- **The first proposal** (Rule P9). If the leader answered calls and were then lost, no replica would ask the new
  epoch's acceptors for those calls.
- **The next view change**, which may remove members that a lagging replica still needs. It also waits until the slots
  before this epoch are on disk, because a replica that restarts from an older snapshot would lag again.

A new leader does not know the other replicas' epochs, so it first waits for a progress report from every connected
replica. A replica that is silent or takes too long is not waited for, and catches up from the leader later.
"""

from __future__ import annotations

from concoord_ray.config import Config
from concoord_ray.paxos.leader import Leader
from concoord_ray.paxos.messages import Member, View, ordinal_of
from concoord_ray.paxos.progress import ProgressTracker
from concoord_ray.paxos.truncation import Truncation

#: The next view change waits at most this many election timeouts for replicas that are still in an earlier epoch.
_GRACE_ELECTIONS = 10
#: A replica that has reported nothing for this many heartbeats is not waited for.
_SILENT_HEARTBEATS = 5


class EpochSync:
    """Tracks which replicas have entered the current epoch, and which of the others are worth waiting for."""

    def __init__(self, progress: ProgressTracker, truncation: Truncation, config: Config, now_s: float) -> None:
        self._progress = progress  # The local progress through the log, and the other replicas' reports.
        self._truncation = truncation  # Knows which slots are on disk.
        self._config = config
        #: The connected replicas, each with the time at which it connected.
        self._connected_at_s: dict[Member, float] = {}
        #: The replicas that had long been silent when this replica entered the epoch.
        self._silent: set[Member] = set()
        #: Whether this replica led the previous epoch and is now in phase 1. Only then is ``_silent`` up to date.
        self._was_leading = False
        #: When this replica entered the epoch, and when it last ended phase 1.
        self._entered_at_s = now_s
        self._elected_at_s = now_s

    def connected(self, replica: Member, now_s: float) -> None:
        """Record that a connection to ``replica`` has opened."""
        self._connected_at_s[replica] = now_s
        self._silent.discard(replica)

    def disconnected(self, replica: Member) -> None:
        """Record that the connection to ``replica`` has closed."""
        self._connected_at_s.pop(replica, None)
        self._silent.discard(replica)

    def begin_epoch(self, now_s: float, *, was_leading: bool) -> None:
        """Begin an epoch. ``was_leading`` is true if this replica led the previous epoch and starts phase 1 at once."""
        self._entered_at_s = now_s
        self._was_leading = was_leading
        for replica, connected_at_s in self._connected_at_s.items():
            could_answer = now_s - connected_at_s >= self._config.election_timeout_s
            if could_answer and self._progress.is_away(replica.index):
                self._silent.add(replica)

    def hold_proposals(self, leader: Leader, now_s: float) -> None:
        """Hold back new proposals if phase 1, which has just ended, found no value in this epoch (Rule P9).

        If phase 1 found a value, an earlier leader of this epoch has already waited for the other replicas. Proposals
        are never held back in epoch 0, whose view every replica knows.
        """
        leader.is_held = leader.view.epoch > 0 and leader.adopted_below == leader.view.first_slot
        self._elected_at_s = now_s
        if not self._was_leading:
            self._silent.clear()  # Only a replica that has just been sending heartbeats knows which peers are silent.
        self._was_leading = False

    def release_proposals_if_due(self, leader: Leader, now_s: float) -> None:
        """Allow proposals again once the connected replicas have entered the epoch, or after an election timeout."""
        if not leader.is_held:
            return
        has_waited = now_s - self._elected_at_s >= self._config.election_timeout_s
        if has_waited or self._have_all_entered(leader.view, now_s):
            leader.is_held = False

    def is_complete(self, view: View, now_s: float) -> bool:
        """Return whether the change to ``view`` is complete, so that the next view change may begin.

        It is complete when no replica needs the previous epoch any more. This replica must also have applied all slots
        of the previous epoch, since one of them may hold a resize, which the next view has to reflect.
        """
        timeout_s = self._config.election_timeout_s
        if self._progress.applied_slot < view.first_slot:
            return False
        if now_s - self._elected_at_s < timeout_s and self._awaits_report(view):
            return False  # This leader is new, and a connected replica has yet to report its epoch.
        is_in_grace_period = now_s - self._entered_at_s < _GRACE_ELECTIONS * timeout_s
        if is_in_grace_period and any(report.epoch < view.epoch for report in self._progress.reports.values()):
            return False  # A replica is still in an earlier epoch. After the grace period, it is not waited for.
        return self._truncation.durable_below(view) >= view.first_slot  # The earlier epochs' slots are on disk.

    def _awaited_replicas(self, view: View) -> set[Member]:
        """Return the connected replicas for whose entry into the epoch of ``view`` the leader waits.

        This excludes a *successor*: a new replica that will replace the view's replica of the same *ordinal*, as index
        102 replaces index 2 (both have ordinal 2). Calls must not wait while a successor fetches its first snapshot.
        """
        awaited = set()
        for replica in self._connected_at_s:
            index_in_view = view.replica_at(ordinal_of(replica.index))
            is_successor = index_in_view is not None and replica.index > index_in_view
            if not is_successor:
                awaited.add(replica)
        return awaited

    def _awaits_report(self, view: View) -> bool:
        """Return whether an awaited replica has reported nothing yet, and is not known to be silent."""
        return bool(self._awaited_replicas(view) - self._progress.reports.keys() - self._silent)

    def _have_all_entered(self, view: View, now_s: float) -> bool:
        """Return whether every awaited replica has reported that it is in the view's epoch, or is silent."""
        if self._awaits_report(view):
            return False
        awaited = self._awaited_replicas(view)
        cutoff_s = now_s - _SILENT_HEARTBEATS * self._config.heartbeat_interval_s
        for replica, report in self._progress.reports.items():
            is_answering = self._progress.reported_at_s[replica] >= cutoff_s
            if replica in awaited and is_answering and report.epoch < view.epoch:
                return False
        return True
