"""The clocks of an ensemble. Durations are monotonic, and wall time is a label, as in Go's ``time`` package.

Every batch contains readings of two clocks. **Ensemble time** advances at the rate of the leader's monotonic clock,
never goes back, and stands still while the whole ensemble is stopped. It measures every duration. **Wall time** is the
clock of the leader's node. Their difference, the **offset**, stays about the same until that node's clock is set, or a
replica with another clock takes over. A change of the offset by more than ``SKEW_NS`` is a **jump**.

User code expects time to pass between two calls, as in ``self.events[time.time_ns()] = event``. But the calls of a
batch share its timestamps. So the clocks that they read run **ahead** of the timestamps, by ``TICK_NS`` more after each
entry. The timestamps catch up again as real time passes.
"""

from __future__ import annotations

#: Clocks that differ by no more than this count as the same clock.
SKEW_NS = 1_000_000_000
#: The minimum time between two calls: the resolution of ``datetime``.
TICK_NS = 1000
#: Ensemble time begins at 0, but programs expect a monotonic clock to be far from 0, as in ``self.last_sent = 0``.
UPTIME_NS = 10**15


def jump_text(jump_ns: int) -> str:
    """Return the direction and size of a jump, as in "back by 3.5 s"."""
    return f"{'ahead' if jump_ns > 0 else 'back'} by {abs(jump_ns) / 1e9:,.1f} s"
