"""A replica's ensemble time runs on from the last value that it has learned."""

from __future__ import annotations

from concoord_ray.roles.replication.ensemble_clock import EnsembleClock

SECOND_NS = 10**9


def test_time_runs_on_at_the_monotonic_rate_and_never_falls_below_the_known_value() -> None:
    clock = EnsembleClock(500.0)
    assert clock.now_ns(501.0) == SECOND_NS
    clock.set(70 * SECOND_NS, 502.0)
    assert [clock.now_ns(now_s) for now_s in (501.0, 502.0, 504.0)] == [70 * SECOND_NS, 70 * SECOND_NS, 72 * SECOND_NS]
    assert clock.age_s(69 * SECOND_NS, 504.0) == 3.0
