"""An ``Ensemble`` stops and resizes its own run, and never a later one of the same name."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

import pytest

import concoord_ray as concoord
from concoord_ray.api.ensembles import resizing
from concoord_ray.api.ensembles.ensemble import Ensemble
from concoord_ray.config import Config
from concoord_ray.errors import CallTimeout, ConfigurationError
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.layout import PendingResize
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.testing import local
from tests.support.fake_cluster import Cluster


def begin(plan: Plan) -> Plan:
    """Make this run hold its name."""
    assert gcs.propose(Run(plan), gcs.find_record(plan.name))
    assert gcs.mark_running(plan)
    return plan


def end(plan: Plan) -> None:
    """End a run."""
    assert gcs.mark_ending(plan)
    gcs.erase(plan)


@pytest.fixture
def attach(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Callable[[Plan], None]:
    """Attach this process to a run. It has no reconciler, so no resize ends."""

    def attach(plan: Plan) -> None:
        connection = SimpleNamespace(plan=plan, client=SimpleNamespace(call=lambda *_, **__: None))
        monkeypatch.setattr(resizing, "connection_to", lambda *_: connection)

    return attach


@pytest.mark.parametrize("later_id", ["e" * 32, "f" * 32], ids=["started again", "another"])
def test_an_ensemble_of_an_earlier_run_leaves_a_later_one_alone(attach: Callable[[Plan], None], later_id: str) -> None:
    old = begin(Plan("here", "e" * 32, b"s" * 32, Config()))
    end(old)
    new = begin(Plan("here", later_id, b"s" * 32, Config()))
    attach(new)
    with pytest.raises(ConfigurationError, match="was shut down"):
        Ensemble(old).resize(acceptors=5, timeout_s=0.0)
    Ensemble(old).shutdown()
    Ensemble(old).shutdown(force=True)
    assert gcs.is_running(new)
    if later_id == old.ensemble:
        assert Ensemble(old).status().id == old.ensemble
    else:
        with pytest.raises(ConfigurationError, match="was shut down"):
            Ensemble(old).status()
    with pytest.raises(CallTimeout):
        Ensemble(new).resize(replicas=2, timeout_s=0.0)
    assert gcs.find_layout(new).request == PendingResize(None, 2)
    Ensemble(new).shutdown()
    assert gcs.find_plan("here") is None


def test_a_local_ensemble_of_an_earlier_run_leaves_a_later_one_alone() -> None:
    with local():
        old = concoord.init()
        old.shutdown()
        new, counter = concoord.init(), concoord.Counter.remote()
        old.shutdown()
        assert (counter.increment(), concoord.init().id) == (1, new.id)
        assert new.id != old.id


def test_resize_fails_if_the_attached_run_was_shut_down(attach: Callable[[Plan], None]) -> None:
    old = begin(Plan("here", "e" * 32, b"s" * 32, Config()))
    attach(old)
    end(old)
    new = begin(Plan("here", "e" * 32, b"s" * 32, Config()))
    with pytest.raises(ConfigurationError, match="was shut down"):
        Ensemble(old).resize(acceptors=5, timeout_s=0.0)
    assert gcs.find_layout(new).request is None


def test_resize_stops_waiting_after_a_shutdown(cluster: Cluster, attach: Callable[[Plan], None]) -> None:
    plan = begin(Plan("here", "e" * 32, b"s" * 32, Config()))
    attach(plan)
    cluster.at("woken", lambda: end(plan))
    with pytest.raises(ConfigurationError, match="was shut down"):
        Ensemble(plan).resize(acceptors=5, timeout_s=10.0)
