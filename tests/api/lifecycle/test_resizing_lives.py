"""A resize applies to the ensemble's current run, also through an ``Ensemble`` of an earlier one."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

import pytest

from concoord_ray.api.ensemble import Ensemble
from concoord_ray.cluster import members, records
from concoord_ray.cluster.placement import PendingResize
from concoord_ray.cluster.records import Plan, Run
from concoord_ray.config import Config
from concoord_ray.errors import CallTimeout, ConfigurationError
from tests.api.lifecycle.conftest import Cluster


def begin(plan: Plan) -> Plan:
    """Make this run hold its name."""
    assert records.propose(Run(plan), records.find_record(plan.name))
    assert records.mark_running(plan)
    return plan


def end(plan: Plan) -> None:
    """End a run."""
    assert records.mark_ending(plan)
    records.erase(plan)


@pytest.fixture
def attach(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Callable[[Plan], None]:
    """Attach this process to a run. It has no reconciler, so no resize ends."""

    def attach(plan: Plan) -> None:
        attachment = SimpleNamespace(plan=plan, client=SimpleNamespace(call=lambda *_, **__: None))
        monkeypatch.setattr(members, "attachment_to", lambda *_: attachment)

    return attach


def test_an_ensemble_of_an_earlier_run_resizes_the_current_one(attach: Callable[[Plan], None]) -> None:
    old = begin(Plan("here", "e" * 32, b"s" * 32, Config()))
    end(old)
    new = begin(Plan("here", "e" * 32, b"s" * 32, Config()))
    attach(new)
    with pytest.raises(CallTimeout):
        Ensemble(old).resize(acceptors=5, timeout_s=0.0)
    with pytest.raises(CallTimeout):
        Ensemble(new).resize(replicas=2, timeout_s=0.0)
    assert records.find_layout(new).request == PendingResize(5, 2)


def test_resize_fails_if_the_attached_run_was_shut_down(attach: Callable[[Plan], None]) -> None:
    old = begin(Plan("here", "e" * 32, b"s" * 32, Config()))
    attach(old)
    end(old)
    new = begin(Plan("here", "e" * 32, b"s" * 32, Config()))
    with pytest.raises(ConfigurationError, match="was shut down"):
        Ensemble(old).resize(acceptors=5, timeout_s=0.0)
    assert records.find_layout(new).request is None


def test_resize_stops_waiting_after_a_shutdown(cluster: Cluster, attach: Callable[[Plan], None]) -> None:
    plan = begin(Plan("here", "e" * 32, b"s" * 32, Config()))
    attach(plan)
    cluster.at("woken", lambda: end(plan))
    with pytest.raises(ConfigurationError, match="was shut down"):
        Ensemble(plan).resize(acceptors=5, timeout_s=10.0)
