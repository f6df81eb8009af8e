"""Let a follower catch up with a leader whose executor is always busy.

A follower that executes no faster than the leader would keep its lag for ever. It has two remedies:

- **It skips ahead** to another replica's snapshot (``snapshot_transfer``), once it lags by clearly more than a snapshot
  takes. What remains is the work that the leader did meanwhile, which depends on the state's size and not on the log's.
- **It asks the leader for a slower pace**, as MongoDB's flow control does. The leader's executor then pauses for a
  share of the time (``roles.executor_pace``), unless it is idle for that long anyway.

The pauses that a follower may ask for are limited, and it earns new ones slowly. So a follower that is simply slower
than the leader soon stops setting the pace. It then skips ahead again and again, which keeps the log from filling up.
"""

from __future__ import annotations

import math
from collections import deque

from concoord_ray.config import Config
from concoord_ray.paxos.election import Candidacy
from concoord_ray.paxos.log import is_long
from concoord_ray.paxos.replica import Replica

#: A follower lags once it has been behind at this many heartbeats more than it has not, counting up to twice as many.
_HEARTBEATS = 10
#: It skips ahead if it is behind by this many election timeouts, plus twice what a snapshot takes.
_SKIP_ELECTIONS = 3
#: A cautious estimate of the speed at which a snapshot is taken, sent and restored.
_SNAPSHOT_BYTES_PER_S = 10 << 20
#: A follower may ask for pauses of this length in all, plus three times what a snapshot takes.
_PAUSES_S = 8.0
#: The share of the time for which it asks the leader to pause at first, at most, and in the long run.
_FIRST_SHARE, _MOST_SHARE, _LASTING_SHARE = 0.25, 0.75, 0.03
#: An hour of heartbeats.
_MOST_MARKS = 36_000


class Lag:
    """Measures how far one follower's executor is behind the leader's, and chooses the remedy."""

    def __init__(self, replica: Replica, config: Config) -> None:
        #: The size of this replica's last snapshot.
        self.state_bytes = 0
        self._replica = replica
        self._config = config
        #: The leader's applied slots that this replica has not reached, each with the time of its first heartbeat.
        self._marks: deque[tuple[int, float]] = deque(maxlen=_MOST_MARKS)
        self._heartbeats_behind = 0
        self._applied_slot = 0
        self._moved_at_s = -math.inf
        self._skip_above: int | None = None
        #: The lag that was left when the last snapshot had been restored.
        self._snapshot_s = 0.0
        self._was_restoring = False
        #: The pauses that this replica has asked for, less those that it has earned since.
        self._paused_s = 0.0

    @property
    def skip_above(self) -> int | None:
        """The slot that a snapshot must be beyond for this follower to skip to it; None if it wants no snapshot."""
        if self._skip_above is None or self._replica.election.candidacy is not Candidacy.FOLLOWER:
            return None
        return max(self._skip_above, self._replica.truncation.applied_slot)

    def got_snapshot(self) -> None:
        """Stop asking for a snapshot. If this one is not restored, the next is asked for only at twice the lag."""
        self._skip_above = None
        self._was_restoring = True

    def heard(self, leaders_slot: int, now_s: float) -> None:
        """Handle a heartbeat of a leader that has applied every slot below ``leaders_slot``."""
        replica = self._replica
        marks = self._marks
        applied_slot = self._replica.truncation.applied_slot
        if applied_slot != self._applied_slot:
            self._applied_slot = applied_slot
            self._moved_at_s = now_s
        while marks and marks[0][0] <= applied_slot:
            marks.popleft()
        lag_s = now_s - marks[0][1] if marks else 0.0
        self._heartbeats_behind = min(max(self._heartbeats_behind + (1 if marks else -1), 0), 2 * _HEARTBEATS)
        replica.is_lagging = self._heartbeats_behind > _HEARTBEATS
        if leaders_slot > (marks[-1][0] if marks else applied_slot):
            marks.append((leaders_slot, now_s))
        is_restoring = replica.is_behind or applied_slot < replica.learner.first_slot
        if self._was_restoring and not is_restoring:
            self._snapshot_s = lag_s
        self._was_restoring = is_restoring
        snapshot_s = max(self._snapshot_s, self.state_bytes / _SNAPSHOT_BYTES_PER_S)
        patience_s = _SKIP_ELECTIONS * self._config.election_timeout_s
        # An executor that is stuck or still starting is the supervisor's business. Neither remedy would help it.
        is_replaying = replica.is_lagging and not is_restoring and now_s - self._moved_at_s < patience_s
        if lag_s <= 2 * snapshot_s + (0.0 if is_long(replica.learner.log_bytes, self._config) else patience_s):
            self._skip_above = None
        elif is_replaying and self._skip_above is None:
            self._skip_above = marks[max(0, len(marks) - _HEARTBEATS)][0] - 1  # Other followers have come that far.
        self._ask_for_pauses(_PAUSES_S + 3 * snapshot_s if is_replaying and self._skip_above is None else 0.0)

    def _ask_for_pauses(self, allowed_s: float) -> None:
        """Ask for more and more pauses until ``allowed_s`` is nearly used up, and then for no more than are earned."""
        left_s = allowed_s - self._paused_s
        share = min(_FIRST_SHARE + self._paused_s / allowed_s, _MOST_SHARE, left_s) if left_s > 0 else 0.0
        self._paused_s = max(0.0, self._paused_s + (share - _LASTING_SHARE) * self._config.heartbeat_interval_s)
        self._replica.asked_pace = 1 - share
        self._replica.is_slow = allowed_s > 0 and left_s < _FIRST_SHARE
