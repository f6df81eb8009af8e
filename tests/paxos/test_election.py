"""Elections: timeouts, the order of candidates, and ballots."""

from __future__ import annotations

import math
import random
from collections.abc import Iterator

import pytest

from concoord_ray.paxos.election import Candidacy, LeaderElection
from concoord_ray.paxos.majority_times import MajorityTimes
from concoord_ray.paxos.messages import BOTTOM
from tests.paxos.pieces import CONFIG, ballot, replica


def election(index: int = 0, seed: int = 0) -> LeaderElection:
    return LeaderElection(replica(index), CONFIG, rng=random.Random(seed), now_s=0.0)


def test_timeouts_are_drawn_from_the_seed_between_one_and_two_election_timeouts() -> None:
    def draws(one: LeaderElection) -> Iterator[float]:
        for _ in range(100):
            one.reset_deadline(10.0)
            yield one.deadline_s

    drawn, again, other = (set(draws(election(seed=seed))) for seed in (3, 3, 4))
    assert drawn == again != other
    assert 11.0 <= min(drawn) < max(drawn) - 0.9 < 11.1


@pytest.mark.parametrize(("behind", "line"), [(-1, [0, 1, 2]), (0, [1, 2, 0]), (1, [2, 0, 1]), (2, [0, 1, 2])])
def test_replicas_become_candidates_in_order_after_the_lost_leader(behind: int, line: list[int]) -> None:
    deadlines = {}
    for index in range(3):
        one = election(index, seed=index)
        one.schedule_candidacy(5.0, 3, first_ordinal=behind + 1)
        deadlines[index] = one.deadline_s
    places = [deadlines[index] for index in line]
    assert places[0] == 5.0
    assert 5.1 <= places[1] < 5.2 <= places[2] < 5.4


def test_the_next_ballot_is_above_all_ballots_seen() -> None:
    one = election(1)
    assert one.next_ballot() > BOTTOM
    one.record_ballot(ballot(6, 2))
    one.record_ballot(ballot(3, 0))
    assert one.next_ballot() > ballot(6, 2)
    assert one.next_ballot() > ballot(7, 1)


def test_a_follower_follows_the_leader_with_the_highest_ballot() -> None:
    one = election()
    one.become_candidate(0.0)
    one.follow(replica(1), ballot(5, 1), 0.0)
    one.follow(replica(2), ballot(4, 2), 0.0)
    assert one.leader_ballot == ballot(5, 1)
    assert one.candidacy is Candidacy.FOLLOWER


@pytest.mark.parametrize("obstacle", ["", "no leader", "a silent leader", "a candidacy", "a lag"])
def test_a_follower_tries_to_lead_once_clients_have_missed_its_leader_for_half_a_timeout(obstacle: str) -> None:
    one, tries = election(), []
    one.follow(None if obstacle == "no leader" else replica(1), ballot(1, 1), 0.0)
    one.candidacy = Candidacy.SCOUT if obstacle == "a candidacy" else one.candidacy
    for next_slot, now_s in enumerate((10, 10.4, 10.5, 13, 13.1), 5):  # The last probe is too late to count with these.
        one.heard_at_s = now_s - (obstacle == "a silent leader")
        tries.append(one.record_probe(next_slot, 5 - (obstacle == "a lag"), now_s))
    assert tries == [False, False, not obstacle, not obstacle, False]


def test_the_time_to_a_majority_is_known_from_six_seconds_of_quickest_rounds_until_three_seconds_later() -> None:
    times = MajorityTimes()
    assert not times.is_far
    for sample in range(24):
        assert times.quantile_s(0, sample / 4) == math.inf
        for later_s, took_s in ((0, 100), (0.1, 24 - sample), (0.2, 24.5 - sample)):
            times.add(took_s, sample / 4 + later_s)
    assert [times.quantile_s(*each) for each in ((0, 8.75), (0.75, 8.75), (0, 8.8))] == [1, 19, math.inf]
    times.add(0.01, 8.75)
    assert (times.quantile_s(0, 8.75), times.is_far) == (0.01, False)
    times.add(1, 11.8)
    assert (times.quantile_s(0, 11.8), times.is_far) == (math.inf, True)
