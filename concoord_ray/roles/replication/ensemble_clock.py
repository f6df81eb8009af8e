"""One replica's estimate of ensemble time, with which a leader stamps its batches (Rule R13).

Ensemble time decides timeouts and timers. It is no machine's clock: a replica takes it from the leader's heartbeats and
from the stamps in the log, and advances it at the rate of the local monotonic clock. So a new leader continues where
the previous leader stopped, however their clocks are set.
"""

from __future__ import annotations

from math import floor


class EnsembleClock:
    """Converts this process's monotonic time, ``now_s``, into ensemble time."""

    def __init__(self, now_s: float) -> None:
        #: The last known ensemble time, and the monotonic time at which it was learned.
        self._known_ns = 0
        self._known_at_s = now_s

    def set(self, time_ns: int, now_s: float) -> None:
        """Record that ensemble time is ``time_ns`` now."""
        self._known_ns = time_ns
        self._known_at_s = now_s

    def now_ns(self, now_s: float) -> int:
        """Return ensemble time. It is never below the last known value, even if ``now_s`` was read before that."""
        since_s = now_s - self._known_at_s
        return self._known_ns + floor(since_s * 1e9) if since_s > 0.0 else self._known_ns

    def age_s(self, stamp_ns: int, now_s: float) -> float:
        """Return the seconds elapsed since the leader gave a batch the timestamp ``stamp_ns``."""
        return (self._known_ns - stamp_ns) / 1e9 + now_s - self._known_at_s
