"""Let a follower catch up with a leader whose executor is always busy.

A follower that executes no faster than the leader would keep its lag for ever. It has two remedies:

- **It skips ahead** to a peer's snapshot (``state_replacement``), once its lag clearly exceeds the time that this
  takes. The remaining lag is the leader's work in the meantime, which depends on the size of the state, not of the log.
- **It throttles the leader**, as MongoDB's flow control does. The leader's executor then pauses for a share of the time
  (``supervision.executor_pace``), unless it is idle for that long anyway.

A follower's pauses come out of a budget that refills slowly (a token bucket). So a follower that is simply slower than
the leader soon stops setting the pace. It then skips ahead repeatedly, which keeps the log from filling up.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from concoord_ray.config import Config
from concoord_ray.paxos.election import Candidacy
from concoord_ray.paxos.log import is_long
from concoord_ray.paxos.replica import Replica

#: A follower lags while a counter exceeds this: +1 per heartbeat at which it is behind, else -1, capped at twice this.
_HEARTBEATS = 10
#: A follower skips ahead if it is behind by this many election timeouts, plus twice the time that a snapshot takes.
_SKIP_ELECTIONS = 3
#: A cautious estimate of the speed at which a snapshot is taken, sent and restored.
_SNAPSHOT_BYTES_PER_S = 10 << 20
#: The total length of the pauses that a follower may request, plus three times the time that a snapshot takes.
_PAUSE_BUDGET_S = 8.0
#: The share of the time for which a follower asks the leader to pause: initially, at most, and in the long run.
_FIRST_SHARE = 0.25
_MAX_SHARE = 0.75
_SUSTAINED_SHARE = 0.03
#: An hour of heartbeats.
_MAX_SAMPLES = 36_000


class _ProgressSample(NamedTuple):
    """An applied slot of the leader, and the time of the first heartbeat that reported it."""

    slot: int
    heard_at_s: float


class Lag:
    """Measures how far one follower's executor is behind the leader's, and chooses the remedy."""

    def __init__(self, replica: Replica, config: Config) -> None:
        """Prepare to measure one follower's lag at each heartbeat, and to choose between the two remedies."""
        #: The size of this replica's last snapshot.
        self.state_bytes = 0  # It gives a first estimate of how long a skip takes.
        self._replica = replica
        self._config = config
        #: The leader's applied slots that this replica has not reached. The age of the first is this replica's lag.
        self._samples: deque[_ProgressSample] = deque(maxlen=_MAX_SAMPLES)
        self._heartbeats_behind = 0  # +1 for each heartbeat at which it is behind, else -1: a debounce of the lag.
        #: This replica's applied slot at the last heartbeat, and when that last changed.
        self._applied_slot = 0
        self._moved_at_s = -math.inf
        self._skip_above: int | None = None  # While it wants to skip ahead: the slot that a snapshot must exceed.
        #: The lag that was left when the last snapshot had been restored, which measures how long a skip takes.
        self._snapshot_s = 0.0
        self._was_restoring = False  # Whether it was fetching or loading a snapshot at the last heartbeat.
        #: The used part of the pause budget: the pauses requested, less the refill since.
        self._paused_s = 0.0

    @property
    def skip_above(self) -> int | None:
        """The slot that a snapshot must be beyond for this follower to skip to it; None if it wants no snapshot."""
        if self._skip_above is None or self._replica.election.candidacy is not Candidacy.FOLLOWER:
            return None
        return max(self._skip_above, self._replica.progress.applied_slot)

    def record_snapshot(self) -> None:
        """Stop requesting a snapshot, because one has arrived. If it is not restored, retry only at twice the lag."""
        self._skip_above = None
        self._was_restoring = True

    def record_heartbeat(self, leaders_slot: int, now_s: float) -> None:
        """Measure the lag and choose a remedy, on a heartbeat of a leader that has applied up to ``leaders_slot``."""
        replica = self._replica
        lag_s = self._measure(leaders_slot, now_s)
        is_restoring = replica.is_behind or self._applied_slot < replica.learner.first_slot  # It awaits a snapshot.
        if self._was_restoring and not is_restoring:
            self._snapshot_s = lag_s  # The lag right after a restore measures how long a skip takes.
        self._was_restoring = is_restoring
        # The supervisor handles an executor that is stuck or still starting. Neither remedy would help it.
        is_moving = now_s - self._moved_at_s < _SKIP_ELECTIONS * self._config.election_timeout_s
        needs_remedy = replica.progress.is_lagging and is_moving and not is_restoring
        self._choose_remedy(lag_s, needs_remedy=needs_remedy)

    def _measure(self, leaders_slot: int, now_s: float) -> float:
        """Update ``is_lagging``, and return for how long the leader has been known to be beyond this replica's slot."""
        progress = self._replica.progress
        samples = self._samples  # The leader's applied slots, each with the time when a heartbeat first reported it.
        if progress.applied_slot != self._applied_slot:
            self._applied_slot = progress.applied_slot
            self._moved_at_s = now_s
        while samples and samples[0].slot <= progress.applied_slot:
            samples.popleft()
        # The slots that this heartbeat is the first to report do not count yet: there was no time to execute them.
        if samples:
            lag_s = now_s - samples[0].heard_at_s
            known_slot = samples[-1].slot
            self._heartbeats_behind = min(self._heartbeats_behind + 1, 2 * _HEARTBEATS)
        else:
            lag_s = 0.0
            known_slot = progress.applied_slot
            self._heartbeats_behind = max(self._heartbeats_behind - 1, 0)
        progress.is_lagging = self._heartbeats_behind > _HEARTBEATS  # Debounced: a brief lag does not count.
        if leaders_slot > known_slot:
            samples.append(_ProgressSample(leaders_slot, now_s))
        return lag_s

    def _choose_remedy(self, lag_s: float, *, needs_remedy: bool) -> None:
        """Request a snapshot if the lag clearly exceeds the time that a snapshot takes. Otherwise request pauses.

        ``needs_remedy`` says that this follower lags persistently, although its executor is making progress. If the log
        is over half full, less lag is tolerated, since a full log would stop all commands.
        """
        snapshot_s = max(self._snapshot_s, self.state_bytes / _SNAPSHOT_BYTES_PER_S)
        tolerated_s = 2 * snapshot_s
        if not is_long(self._replica.learner.log_bytes, self._config):
            tolerated_s += _SKIP_ELECTIONS * self._config.election_timeout_s
        if lag_s <= tolerated_s:
            self._skip_above = None
        elif needs_remedy and self._skip_above is None:
            # Another follower will supply the snapshot, and is about where the leader was a few heartbeats ago.
            recent = self._samples[max(0, len(self._samples) - _HEARTBEATS)]
            self._skip_above = recent.slot - 1  # This requests a snapshot beyond that slot.
        wants_pauses = needs_remedy and self._skip_above is None
        self._ask_for_pauses(allowed_s=_PAUSE_BUDGET_S + 3 * snapshot_s if wants_pauses else 0.0)

    def _ask_for_pauses(self, allowed_s: float) -> None:
        """Request ever more pauses until the budget ``allowed_s`` is nearly spent, then only as fast as it refills."""
        left_s = allowed_s - self._paused_s
        share = min(_FIRST_SHARE + self._paused_s / allowed_s, _MAX_SHARE, left_s) if left_s > 0 else 0.0
        self._paused_s = max(0.0, self._paused_s + (share - _SUSTAINED_SHARE) * self._config.heartbeat_interval_s)
        self._replica.progress.asked_pace = 1 - share
        self._replica.progress.is_slow = allowed_s > 0 and left_s < _FIRST_SHARE
