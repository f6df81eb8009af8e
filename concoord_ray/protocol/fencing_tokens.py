"""Choose the number from which a run's fencing tokens count up (Rule R19).

Tokens count up from the run's **generation**: the time in microseconds at which the ensemble was started, recovered or
taken from an archive. So they have 16 digits from the first grant on, and stay below 2**53, where a double is exact. No
ensemble draws a million tokens a second, so the clock runs ahead of them. That orders even runs that know nothing of
each other, such as two recoveries from one backup.
"""

from __future__ import annotations

from collections.abc import Iterable

#: A recovered state lacks the tokens of the calls that were lost. So many are skipped, whatever the clock says.
LOST_TOKENS = 10**6
#: A clock that is far off counts as the year 2001 or 2223.
_EARLIEST_US = 10**15
_LATEST_US = 8 * 10**15
#: More tokens than a run is assumed to have drawn, if the clock cannot tell.
_LEAP = 2**31


def next_generation(wall_s: float, known: Iterable[int] = (), last_token: int = 0) -> int:
    """Return the generation of a new run: the time, raised above the ``known`` generations and ``last_token``.

    A clock that is behind these does not say how long the last run has lasted, so the generation leaps. The clock still
    has a part in the leap, which sets two recoveries from one backup apart.
    """
    highest = max([last_token, *known])
    by_clock = min(max(int(wall_s * 10**6), _EARLIEST_US), _LATEST_US)
    if by_clock > highest:
        return max(by_clock, highest + LOST_TOKENS)
    return highest + _LEAP + by_clock % _LEAP
