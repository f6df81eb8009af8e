"""The example's storage for ``limits`` grants exactly the limit. That library publishes no suite."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path

import pytest

import concoord_ray as concoord
from concoord_ray import testing
from tests.support.examples import run_example

pytestmark = pytest.mark.weekly
limits = pytest.importorskip("limits")
example = import_module("limits_rate_limit")


@pytest.mark.parametrize("strategy", sorted(limits.strategies.STRATEGIES))
def test_each_strategy_grants_the_limit_in_each_window_across_restarts(strategy: str) -> None:
    limit = limits.parse("3/day")
    with testing.local(restart_every_call=True) as local:
        storage = concoord.proxy(example.LimitStorage.remote(), limits.storage.MemoryStorage)
        limiter = limits.strategies.STRATEGIES[strategy](storage)
        for key in ("a", "b"):
            assert [limiter.hit(limit, key) for _ in range(5)] == [True, True, True, False, False]
        local.advance(5 * limit.get_expiry())
        assert limiter.hit(limit, "a")
        assert len(storage.storage) + sum(map(len, storage.events.values())) == 1  # The old entries are dropped.


@pytest.mark.ray
@pytest.mark.timeout(600)
def test_exactly_the_limit_is_granted_across_a_failover(tmp_path: Path) -> None:
    assert "300 of 500 requests were granted" in run_example("limits_rate_limit.py", cwd=tmp_path)
