"""Throttle a leader's executor, so that a slower replica can catch up. ``replication.catching_up`` sets the share."""

from __future__ import annotations

#: The executor gets no job while it has worked this much more than its share.
_PAUSE_FROM_S = 0.05
#: At most this much extra work counts, which bounds the pause after a long job.
_MAX_EXCESS_S = 0.5


class Pace:
    """Limits an executor's work to a share of the time."""

    def __init__(self) -> None:
        #: The share of the time for which the executor may work. At 1 it never pauses.
        self.share = 1.0
        #: Whether the executor must not be given a job now.
        self.is_paused = False
        self._excess_s = 0.0

    @property
    def is_in_effect(self) -> bool:
        """Whether ``count`` has anything to do."""
        return self.share < 1 or self._excess_s > 0

    def count(self, elapsed_s: float, *, is_working: bool) -> None:
        """Count the time of a tick as work or as a pause, and update ``is_paused``."""
        if self.share < 1:
            worked_s = elapsed_s if is_working else 0.0
            excess_s = self._excess_s + worked_s - self.share * elapsed_s
            self._excess_s = min(max(excess_s, 0.0), _MAX_EXCESS_S)
        else:
            self._excess_s = 0.0
        self.is_paused = self._excess_s >= _PAUSE_FROM_S
