"""Only a quick series of calls has calls that skip the wait for their replies."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import pytest

from concoord_ray.on_ray.caller import burst_probe


@pytest.mark.parametrize(("interval_s", "n_probes"), [(0.001, 10), (0.01, 0)])
def test_probes_depend_on_the_rate_of_calls(monkeypatch: pytest.MonkeyPatch, interval_s: float, n_probes: int) -> None:
    monkeypatch.setattr(burst_probe, "time", SimpleNamespace(monotonic=itertools.count(100, interval_s).__next__))
    probe = burst_probe.BurstProbe()
    assert sum(probe.is_due() for _ in range(160)) == n_probes
