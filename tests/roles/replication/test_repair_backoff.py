"""A follower that keeps differing takes the leader's snapshot less and less often."""

from __future__ import annotations

from itertools import pairwise

import pytest

from concoord_ray.roles.replication.repair_backoff import MAX_TIME_SHARE, RepairBackoff


def repair_when_due(pauses: RepairBackoff, now_s: float, takes_s: float) -> float:
    """Make the next repair as soon as it is due, and return when it has begun."""
    while not pauses.begin_if_due(now_s):
        now_s += 0.25
    pauses.end(now_s + takes_s)
    return now_s


def repair_times(pauses: RepairBackoff, count: int, takes_s: float) -> list[float]:
    times_s = [repair_when_due(pauses, 0.0, takes_s)]
    while len(times_s) < count:
        times_s.append(repair_when_due(pauses, times_s[-1] + takes_s, takes_s))
    return times_s


def test_the_first_repair_comes_at_once_and_the_pauses_double_up_to_five_minutes() -> None:
    times_s = repair_times(RepairBackoff(), 12, takes_s=0.0)
    assert times_s[0] == 0
    assert [later - earlier for earlier, later in pairwise(times_s)] == [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]


@pytest.mark.parametrize("takes_s", [0.5, 60.0])
def test_repairs_keep_their_share_of_the_time_however_many_objects_begin_to_differ(takes_s: float) -> None:
    pauses = RepairBackoff()
    began_s = repair_times(pauses, 3, takes_s)[-1]
    for _ in range(3):
        pauses.reset()
        earlier_s, began_s = began_s, repair_when_due(pauses, began_s + takes_s, takes_s)
        assert began_s - earlier_s == takes_s / MAX_TIME_SHARE


def test_a_difference_after_a_long_time_begins_with_short_pauses_again() -> None:
    pauses = RepairBackoff()
    later_s = repair_times(pauses, 12, takes_s=0.0)[-1] + 3600
    assert repair_when_due(pauses, later_s, 0.0) == later_s
    assert repair_when_due(pauses, later_s, 0.0) == later_s + 1
