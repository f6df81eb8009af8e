"""Slow methods: they cause no election, and the status names the method that runs."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import concoord_ray as concoord
from tests.integration.members import await_all_alive, leader
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]


class SlowState:
    def __init__(self) -> None:
        self.calls = 0

    def work(self, duration_s: float) -> int:
        time.sleep(duration_s)
        self.calls += 1
        return self.calls


def test_a_slow_method_causes_no_election_and_is_shown_in_status() -> None:
    slow = concoord.replicated(determinism="ignore")(SlowState).remote()
    before = await_all_alive("default")
    with ThreadPoolExecutor(1) as pool:
        # Longer than any election timeout.
        call = pool.submit(slow.work, 5.0)
        until(lambda: leader(concoord.status()).executing == "SlowState.work")
        assert call.result(60) == 1
    after = concoord.status()
    assert leader(after).incarnation == leader(before).incarnation
    assert [r.incarnation for r in after.replicas] == [r.incarnation for r in before.replicas]
    assert slow.work(0) == 2
    until(lambda: leader(concoord.status()).executing is None)
