"""One replica's estimate of ensemble time, with which a leader stamps its batches (Rule R13).

Ensemble time decides timeouts and timers. It is no machine's clock: a replica takes it from the leader's heartbeats and
from the stamps in the log, and advances it at the rate of the local monotonic clock. So a new leader continues where
the previous leader stopped, however their clocks are set. The clock is stopped while calls wait for the archive
(``archive_gate``).
"""

from __future__ import annotations

from math import floor

from concoord_ray.protocol.clocks import SKEW_NS

_NS_PER_S = 1e9
#: A stop of at least this length may look like a forward jump of the wall clock.
MIN_STOP_S = SKEW_NS / _NS_PER_S / 2


class EnsembleClock:
    """Converts this process's monotonic time, ``now_s``, into ensemble time."""

    def __init__(self, now_s: float) -> None:
        #: The last known ensemble time, and the monotonic time at which it was learned.
        self._known_ns = 0
        self._known_at_s = now_s
        self._ns_per_s = _NS_PER_S  # It is 0 while the clock is stopped.
        #: The length of all earlier stops, and when the last one began.
        self._stopped_s = 0.0
        self._stopped_at_s = now_s

    @property
    def is_stopped(self) -> bool:
        """Whether ensemble time stands still."""
        return not self._ns_per_s

    def set_stopped(self, now_s: float, *, is_stopped: bool) -> None:
        """Stop the clock, or let it continue from where it was stopped."""
        if is_stopped != self.is_stopped:
            self.set(self.now_ns(now_s), now_s)
            self._stopped_s = self.stopped_s(now_s)
            self._stopped_at_s = now_s
            self._ns_per_s = 0.0 if is_stopped else _NS_PER_S

    def stopped_s(self, now_s: float) -> float:
        """Return the total time for which this clock has been stopped, while wall time went on."""
        return self._stopped_s + (now_s - self._stopped_at_s if self.is_stopped else 0.0)

    def set(self, time_ns: int, now_s: float) -> None:
        """Record that ensemble time is ``time_ns`` now."""
        self._known_ns = time_ns
        self._known_at_s = now_s

    def now_ns(self, now_s: float) -> int:
        """Return ensemble time. It is never below the last known value, even if ``now_s`` was read before that."""
        since_s = now_s - self._known_at_s
        return self._known_ns + floor(since_s * self._ns_per_s) if since_s > 0.0 else self._known_ns

    def age_s(self, stamp_ns: int, now_s: float) -> float:
        """Return the seconds elapsed since the leader gave a batch the timestamp ``stamp_ns``."""
        return (self._known_ns - stamp_ns) / 1e9 + now_s - self._known_at_s
