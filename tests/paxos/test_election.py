"""Elections: timeouts, the order of candidates, and ballots."""

from __future__ import annotations

import math
import random

import pytest

from concoord_ray.paxos.election import Candidacy, LeaderElection, MajorityTimes
from concoord_ray.paxos.messages import BOTTOM
from tests.paxos.pieces import CONFIG, ballot, replica


def election(index: int = 0, seed: int = 0) -> LeaderElection:
    return LeaderElection(replica(index), CONFIG, rng=random.Random(seed), now_s=0.0)


def test_timeouts_are_drawn_between_one_and_two_election_timeouts() -> None:
    one = election()
    drawn = set()
    for _ in range(100):
        one.wait(10.0)
        assert 11.0 <= one.deadline_s < 12.0
        drawn.add(one.deadline_s)
    assert len(drawn) > 50


def test_the_same_seed_draws_the_same_timeouts() -> None:
    def draws(one: LeaderElection) -> list[float]:
        drawn = []
        for _ in range(5):
            one.wait(0.0)
            drawn.append(one.deadline_s)
        return drawn

    assert draws(election(seed=3)) == draws(election(seed=3)) != draws(election(seed=4))


@pytest.mark.parametrize(("behind", "line"), [(-1, [0, 1, 2]), (0, [1, 2, 0]), (1, [2, 0, 1]), (2, [0, 1, 2])])
def test_replicas_become_candidates_in_order_after_the_lost_leader(behind: int, line: list[int]) -> None:
    deadlines = {}
    for index in range(3):
        one = election(index, seed=index)
        one.schedule_candidacy(5.0, 3, behind)
        deadlines[index] = one.deadline_s
    places = [deadlines[index] for index in line]
    assert places[0] == 5.0
    assert 5.1 <= places[1] < 5.2 <= places[2] < 5.4


def test_the_next_ballot_is_above_all_ballots_seen() -> None:
    one = election(1)
    assert one.next_ballot() > BOTTOM
    one.saw(ballot(6, 2))
    one.saw(ballot(3, 0))
    assert one.next_ballot() > ballot(6, 2)
    assert one.next_ballot() > ballot(7, 1)


def test_a_follower_follows_the_leader_with_the_highest_ballot() -> None:
    one = election()
    one.follow(replica(1), ballot(5, 1), 0.0)
    one.follow(replica(2), ballot(4, 2), 0.0)
    assert one.leader_ballot == ballot(5, 1)
    assert one.candidacy is Candidacy.FOLLOWER


def test_the_time_to_a_majority_is_known_from_six_seconds_of_quickest_rounds_until_three_seconds_later() -> None:
    times = MajorityTimes()
    for sample in range(24):
        assert times.quantile_s(0, sample / 4) == math.inf
        for later_s, took_s in ((0, 100), (0.1, 24 - sample), (0.2, 50)):
            times.add(took_s, sample / 4 + later_s)
    assert [times.quantile_s(*each) for each in ((0, 8.75), (0.75, 8.75), (0, 8.8))] == [1, 19, math.inf]
    times.add(1, 8.8)
    assert times.quantile_s(0, 8.8) == math.inf
