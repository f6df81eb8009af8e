"""How many of an object's callbacks run in one slot (a *burst*), and how long the remaining ones then pause.

A *streak* is a burst with the bursts that continue it. Most work ends within a few bursts, so those hardly pause: the
calls that have arrived meanwhile go first anyway. A longer streak may be endless, and pauses for longer than it runs.

A task that keeps calling ``sleep(0)`` *polls*, or lets other calls in between two pieces of work. So it gets only a few
steps per burst, unless they have proved short. Replicas cannot time a step, but the log does: the leader stamps a time
slice only after it has executed the slot that set the slice's alarm. So the two stamps enclose the earlier burst.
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
_QUICK_SINCE = 14


class Streak(NamedTuple):
    """What the next burst needs to know of a streak. It is stored as a plain tuple."""

    n_bursts: int
    #: The number of callbacks in the last burst if it polled, or else 0; and the stamp of its slot.
    n_timed: int
    began_ns: int

    def steps_per_poll(self, now_ns: int) -> int:
        """Return the cost of a polling task's step in the next burst, so that this takes about ``_BURST_NS``."""
        if not (self.n_timed and self.n_bursts <= _QUICK_BURSTS):
            return STEPS_PER_POLL
        step_ns = max(_PAUSE_NS, (now_ns - self.began_ns) // self.n_timed)
        return min(STEPS_PER_POLL, max(1, STEPS_PER_BURST * step_ns // _BURST_NS))


class Pause(NamedTuple):
    """The pause after a burst."""

    length_ns: int
    #: The streak, for the next burst. None under the older rules.
    streak: Streak | None = None
    #: Whether the next burst must be in a time slice, since it relies on the stamps.
    is_timed: bool = False


def pause_after(before: Streak | None, n_callbacks: int, now_ns: int, rules_version: int, *, has_polled: bool) -> Pause:
    """Return the pause after a burst of ``n_callbacks``, which has continued the streak ``before``."""
    length_ns = _PAUSE_NS * min(max(1, n_callbacks), STEPS_PER_BURST)
    if rules_version < _QUICK_SINCE:
        return Pause(length_ns)
    streak = Streak(1 if before is None else before.n_bursts + 1, n_callbacks if has_polled else 0, now_ns)
    if streak.n_bursts > _QUICK_BURSTS:
        return Pause(length_ns, streak)
    return Pause(_PAUSE_NS, streak, is_timed=has_polled)
