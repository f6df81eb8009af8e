"""When a replica surveys its executor, and from which slot on calls count."""

from __future__ import annotations

from concoord_ray.paxos.log import NEVER
from concoord_ray.protocol.monitoring import SurveyResult
from concoord_ray.roles.supervision.surveys import Surveys


def test_an_idle_follower_is_not_surveyed() -> None:
    surveys = Surveys()
    found: list[SurveyResult] = []
    surveys.request(found.append, now_ns=1, first_own_slot=NEVER, applied_slot=5)
    assert surveys.is_due
    assert surveys.begin().first_counted_slot == NEVER
    surveys.end(SurveyResult(next_slot=5, is_sweeping=False))
    surveys.request(found.append, now_ns=2, first_own_slot=NEVER, applied_slot=5)
    assert (surveys.is_due, len(found)) == (False, 1)


def test_a_replay_counts_only_the_slots_after_the_last_survey() -> None:
    surveys = Surveys()
    surveys.request(lambda _: None, now_ns=1, first_own_slot=3, applied_slot=3)
    assert surveys.begin().first_counted_slot == 3
    surveys.end(SurveyResult(next_slot=9, is_sweeping=False))
    for replayed_slot in (4, 6):  # The executor crashes twice.
        surveys.on_new_state()
        assert surveys.is_due
        assert surveys.begin().first_counted_slot == 9
        surveys.end(SurveyResult(replayed_slot, is_sweeping=False))
