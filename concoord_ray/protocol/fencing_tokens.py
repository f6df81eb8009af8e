"""Choose the number from which a run's fencing tokens count up (Rule R19).

Tokens count up from the run's **generation**: the time in microseconds at which the ensemble was started, recovered or
taken from an archive. So they have 16 digits from the first grant on, and stay below 2**53, where a double is exact. No
ensemble issues a million tokens a second, so the clock stays ahead of the tokens. That orders even runs that know
nothing of each other, such as two recoveries from one backup.
"""

from __future__ import annotations

from collections.abc import Iterable

#: A recovered state does not know the tokens of the lost calls. At least this many are skipped, whatever the clock
#: says.
LOST_TOKENS = 10**6
#: A clock that is far off is clamped to the year 2001 or 2223.
_EARLIEST_US = 10**15
_LATEST_US = 8 * 10**15
#: An assumed upper bound on the tokens that a run has issued, for when the clock is behind.
_LEAP = 2**31


def next_generation(wall_s: float, known: Iterable[int] = (), last_token: int = 0) -> int:
    """Return the generation of a new run: the time, raised above the ``known`` generations and ``last_token``.

    A clock that is behind those values cannot bound the previous run's tokens, so the generation jumps by ``_LEAP``.
    The clock still contributes to the jump, so that two recoveries from one backup get different generations.
    """
    highest = max([last_token, *known])
    by_clock = min(max(int(wall_s * 10**6), _EARLIEST_US), _LATEST_US)
    if by_clock > highest:
        return max(by_clock, highest + LOST_TOKENS)
    return highest + _LEAP + by_clock % _LEAP
