"""How many of an object's callbacks run in one slot (a *burst*), and how long the remaining ones then pause.

A *streak* is a burst with the bursts that continue it. Most work ends within a few bursts, so those hardly pause. If a
command has started them, they count as its work, and need no time slice (Rule R28). A longer streak may be endless, and
pauses for longer than it runs.

A task that keeps calling ``sleep(0)`` *polls*, or lets other calls in between two pieces of work. So it gets only a few
steps per burst, unless they have proved short. Replicas cannot time a step, but the log does: if the leader has stamped
a slot after executing the last burst, the two stamps enclose that burst.
"""

from __future__ import annotations

from typing import NamedTuple

#: No new round starts after this many steps, which take about ``_BURST_NS``.
STEPS_PER_BURST = 500
_BURST_NS = 15_000_000
#: A task that has called ``sleep(0)`` this often in a row is probably polling. It then gets only a few steps per burst,
#: so that it delays other calls no more than a zero-delay timer does.
POLLING_SPINS = 25
STEPS_PER_POLL = STEPS_PER_BURST // 3
#: The pause after a burst, per callback that ran in it. This is longer than a callback usually takes.
_PAUSE_NS = 100_000
#: The number of bursts after which a streak may be endless.
_QUICK_BURSTS = 10
#: Before this ``RULES_VERSION``, every streak was treated as endless.
STREAKS_SINCE = 14


class Streak(NamedTuple):
    """A streak's record for its next burst. It is stored as a plain tuple."""

    n_bursts: int
    #: Whether a command has started the streak, as opposed to a timer.
    is_of_command: bool
    #: The last burst: its number of callbacks, its slot, and that slot's stamp.
    n_callbacks: int
    slot: int
    stamp_ns: int

    @property
    def is_quick(self) -> bool:
        """Whether the streak is still short."""
        return self.n_bursts <= _QUICK_BURSTS

    def steps_per_poll(self, now_ns: int, applied_below: int) -> int:
        """Return the cost of a polling task's step in the next burst, so that this takes about ``_BURST_NS``.

        The leader has stamped the current slot with ``now_ns``, after executing the slots below ``applied_below``.
        """
        if not (self.is_quick and self.n_callbacks and applied_below > self.slot):
            return STEPS_PER_POLL
        step_ns = max(_PAUSE_NS, (now_ns - self.stamp_ns) // self.n_callbacks)
        return min(STEPS_PER_POLL, max(1, STEPS_PER_BURST * step_ns // _BURST_NS))


def pause_ns(n_callbacks: int, streak: Streak | None) -> int:
    """Return the pause after a burst. ``streak`` includes that burst, and is None under the older rules."""
    if streak is not None and streak.is_quick:
        return _PAUSE_NS
    return _PAUSE_NS * min(max(1, n_callbacks), STEPS_PER_BURST)
