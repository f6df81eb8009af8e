"""Decide when a replica takes a dry-run snapshot, which only checks that its state can still be pickled.

A method may put an unpicklable value into its object. Any snapshot that meets the value gets the object quarantined,
and later snapshots succeed although they omit part of that object. Dry runs find the value soon after the call that
stored it. Followers perform them, since pickling would delay the leader's calls.
"""

from __future__ import annotations

from concoord_ray.paxos.replica import Replica
from concoord_ray.roles.replication.snapshot_transfer import Snapshot

#: The minimum pause after a dry run.
_MIN_INTERVAL_S = 1.0
#: The pause after a dry run is this long for each byte of the snapshot, 2 s for 1 MB.
_PAUSE_S_PER_BYTE = 2.0 / (1 << 20)
#: The minimum pause after a failed snapshot, unless a fault record comes sooner.
SNAPSHOT_RETRY_S = 5.0


class DryRunSchedule:
    """Schedules one replica's dry-run snapshots. Any other snapshot counts as a dry run too."""

    def __init__(self) -> None:
        #: Known reason why the state cannot be in a snapshot, or empty.
        self.failure = ""
        #: The slot of the last dry run. A leader performs none, and relies on the followers' later results.
        self.seen_slot = 0
        self._pause_s = _MIN_INTERVAL_S
        self._not_before_s = 0.0
        self._was_due_at_tick = False
        self._is_requested = False

    @property
    def is_wanted(self) -> bool:
        """Whether to take a dry-run snapshot now."""
        return self._was_due_at_tick or self._is_requested

    def is_due(self, replica: Replica, now_s: float) -> bool:
        """Return whether a follower's pause is over, and its last dry run has failed or it has applied new slots."""
        if replica.is_leader or replica.is_ending or now_s < self._not_before_s:
            return False
        # Only a new slot can make the state unpicklable, but the cause of a failure may go away without a new slot.
        return bool(self.failure) or replica.progress.applied_slot > self.seen_slot

    def tick(self, replica: Replica, now_s: float) -> None:
        """Bring ``is_wanted`` up to date."""
        self._was_due_at_tick = self.is_due(replica, now_s)

    def request(self) -> None:
        """Request a dry run now, even on the leader and during a pause."""
        self._is_requested = True

    def succeeded(self, snapshot: Snapshot, now_s: float) -> None:
        """Record a snapshot that was taken or restored successfully."""
        self.failure = ""
        self.seen_slot = snapshot.slot
        self._pause_s = max(_MIN_INTERVAL_S, _PAUSE_S_PER_BYTE * len(snapshot.data))
        self._not_before_s = now_s + self._pause_s
        self._was_due_at_tick = self._is_requested = False

    def failed(self, failure: str, slot: int, now_s: float) -> None:
        """Record that no snapshot of the state up to this slot could be taken."""
        self.failure = failure
        self.seen_slot = slot
        self._not_before_s = now_s + max(SNAPSHOT_RETRY_S, self._pause_s)
        self._was_due_at_tick = self._is_requested = False

    def retry(self) -> None:
        """End the pause after a failure, since a fault record may have removed its cause."""
        if self.failure:
            self._not_before_s = 0.0
