"""An executor works only for its share of the time."""

from __future__ import annotations

import pytest

from concoord_ray.roles.supervision.executor_pace import Pace

TICK_S = 0.02


@pytest.mark.parametrize("share", [0.25, 0.5, 0.9])
def test_a_busy_executor_works_for_its_share(share: float) -> None:
    pace = Pace()
    pace.share = share
    worked_ticks = 0
    for _ in range(1000):
        is_working = not pace.is_paused
        worked_ticks += is_working
        pace.count(TICK_S, is_working=is_working)
    assert worked_ticks / 1000 == pytest.approx(share, abs=0.01)


def test_the_pause_after_a_long_job_is_short() -> None:
    pace = Pace()
    pace.share = 0.5
    pace.count(60.0, is_working=True)
    assert pace.is_paused
    pace.count(1.0, is_working=False)
    assert not pace.is_paused


def test_a_full_share_ends_a_pause_at_once() -> None:
    pace = Pace()
    pace.share = 0.5
    pace.count(60.0, is_working=True)
    pace.share = 1.0
    assert pace.is_in_effect
    pace.count(0.0, is_working=False)
    assert (pace.is_paused, pace.is_in_effect) == (False, False)
