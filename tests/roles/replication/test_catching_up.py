"""A follower that lags asks the leader for a slower pace, within limits, or else skips ahead to a snapshot."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from concoord_ray.roles.replication.catching_up import Lag
from tests.paxos.pieces import CONFIG, follower


class Follower:
    """Hears ten heartbeats a second, from a leader that executes one slot between two of them."""

    def __init__(self, state_bytes: int = 0, timeout_s: float = 1.0) -> None:
        self.replica, self.leaders_slot = follower(), 0
        self.lag = Lag(self.replica, replace(CONFIG, election_timeout_s=timeout_s))
        self.lag.state_bytes = state_bytes

    def hear(self, beats: int, behind: int) -> tuple[bool, int | None, float]:
        """Stop until it is ``behind`` slots behind, then keep up. Return whether it lags, and what it asks for."""
        progress = self.replica.progress
        for _ in range(beats):
            self.leaders_slot += 1
            progress.applied_slot = max(progress.applied_slot, self.leaders_slot - behind)
            self.lag.record_heartbeat(self.leaders_slot, self.leaders_slot / 10)
        return self.replica.progress.is_lagging, self.lag.skip_above, round(self.replica.progress.asked_pace, 2)


def test_a_follower_lags_after_a_second_of_being_behind_and_for_a_second_longer() -> None:
    one = Follower()
    assert Follower().hear(11, behind=2) == one.hear(50, behind=1) == one.hear(10, behind=2) == (False, None, 1)
    assert one.hear(1, behind=2) == (True, None, 0.75)
    assert not one.replica.progress.is_slow
    one.hear(50, behind=2)
    assert one.hear(9, behind=1)[0]
    assert one.hear(1, behind=1) == (False, None, 1)
    assert not one.replica.progress.is_slow


@pytest.mark.parametrize(("state_bytes", "allowed_s"), [(0, 8), (20 << 20, 8 + 3 * 2)])
def test_a_slow_follower_soon_stops_setting_the_pace_and_earns_pauses_slowly(state_bytes: int, allowed_s: int) -> None:
    one = Follower(state_bytes)
    for _ in range(2):
        paces = [one.hear(1, behind=5)[2] for _ in range(400)]
        assert (paces[20] > 0.7, min(paces), paces[-1]) == (True, 0.25, 0.97)
        assert one.replica.progress.is_slow
        assert sum(1 - each for each in paces) / 10 == pytest.approx(allowed_s + 0.03 * 40, abs=0.15)
        one.hear(10_000, behind=0)


@pytest.mark.parametrize(
    ("state_bytes", "log_bytes", "most_s"), [(0, 0, 3), (10 << 20, 0, 3 + 2), (10 << 20, CONFIG.max_log_bytes, 2)]
)
def test_a_follower_skips_ahead_once_a_snapshot_is_clearly_quicker(
    state_bytes: int, log_bytes: int, most_s: int
) -> None:
    one = Follower(state_bytes)
    one.replica.learner.log_bytes = log_bytes
    assert one.hear(100, behind=10 * most_s)[1] is None
    one.hear(100, behind=0)
    asked = next(each for _ in range(100) if (each := one.hear(1, behind=10 * most_s + 3))[1] is not None)
    assert asked == (True, max(one.leaders_slot - 10, one.replica.progress.applied_slot), 1.0)
    assert one.hear(5, behind=10 * most_s + 3) == asked  # Another slot would restart the transfer.
    assert one.hear(1, behind=5)[1] is None


def test_a_follower_that_a_snapshot_has_left_behind_asks_again_only_at_twice_that_lag() -> None:
    one = Follower()
    assert one.hear(100, behind=41)[1] is not None
    one.lag.record_snapshot()
    assert one.hear(1, behind=41)[1] is None
    assert one.hear(200, behind=30 + 2 * 40)[1] is None
    assert one.hear(10, behind=30 + 2 * 40 + 3)[1] is not None


def test_a_follower_whose_executor_is_stuck_or_restoring_asks_for_nothing() -> None:
    one = Follower(timeout_s=2.0)
    one.hear(10, behind=0)
    assert one.hear(59, behind=1000)[2] < 1
    assert one.hear(1, behind=1000) == one.hear(50, behind=1000) == (True, None, 1)
    one.replica.learner.jump(1000)
    assert one.hear(50, behind=60) == (True, None, 1)


def test_a_follower_of_an_idle_leader_counts_each_slot_that_it_hears_of_once() -> None:
    one, asked = Follower(), []
    for beat in range(26):
        one.replica.progress.applied_slot = beat
        one.lag.record_heartbeat(200 if beat else 100, beat / 8)
        asked.append(one.lag.skip_above)
    assert asked == [None] * 25 + [99]
