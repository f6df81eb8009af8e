"""A resize applies to the ensemble's current run, also through an ``Ensemble`` of an earlier one."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from concoord_ray.cluster import members, records
from concoord_ray.cluster.records import Plan, Run
from concoord_ray.config import Config
from concoord_ray.ensemble import Ensemble
from concoord_ray.errors import CallTimeout, ConfigurationError
from concoord_ray.paxos.membership import Size
from concoord_ray.rsm.command import Resize
from tests.lifecycle.conftest import Cluster


def begin(plan: Plan) -> Plan:
    """Make this run hold its name."""
    assert records.propose(Run(plan), records.find_holder(plan.name))
    assert records.mark_running(plan)
    return plan


def end(plan: Plan) -> None:
    """End a run."""
    assert records.mark_ending(plan)
    records.erase(plan)


@pytest.fixture
def attach(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Callable[[Plan], list[Resize]]:
    """Attach this process to a run. The returned list gets the ``Resize`` commands."""
    monkeypatch.setattr(members, "start_members", cluster.start_members)
    monkeypatch.setattr(members, "_resize_lock", lambda *_: contextlib.nullcontext())

    def attach(plan: Plan) -> list[Resize]:
        told: list[Resize] = []

        def call(command: Resize, *, timeout_s: float) -> tuple[int, int, int]:
            told.append(command)
            cluster.reach("told")
            return 5, command.acceptors or 3, command.replicas or 3

        attachment = SimpleNamespace(plan=plan, client=SimpleNamespace(call=call))
        monkeypatch.setattr(members, "attachment_to", lambda *_: attachment)
        return told

    return attach


def test_an_ensemble_of_an_earlier_run_resizes_the_current_one(
    cluster: Cluster, attach: Callable[[Plan], list[Resize]]
) -> None:
    old = begin(Plan("here", "e" * 32, b"s" * 32, Config()))
    end(old)
    new = begin(Plan("here", "e" * 32, b"s" * 32, Config()))
    attach(new)
    with pytest.raises(CallTimeout):  # The replicas of this cluster never say which view they have.
        Ensemble(old).resize(acceptors=5, timeout_s=0.0)
    assert cluster.runs_of("here") == {new.run_id}
    assert records.find_size(new) == Size(5, 3)
    assert records.find_size(old) == Size(3, 3)


def test_resize_fails_if_the_attached_run_was_shut_down(
    cluster: Cluster, attach: Callable[[Plan], list[Resize]]
) -> None:
    old = begin(Plan("here", "e" * 32, b"s" * 32, Config()))
    told = attach(old)
    end(old)
    begin(Plan("here", "e" * 32, b"s" * 32, Config()))
    with pytest.raises(ConfigurationError, match="was shut down"):
        Ensemble(old).resize(acceptors=5, timeout_s=0.0)
    assert not told
    assert not cluster.running


def test_resize_stops_its_new_members_after_a_shutdown(
    cluster: Cluster, attach: Callable[[Plan], list[Resize]]
) -> None:
    plan = begin(Plan("here", "e" * 32, b"s" * 32, Config()))
    attach(plan)
    cluster.at("told", lambda: end(plan))
    with pytest.raises(CallTimeout):
        Ensemble(plan).resize(acceptors=5, timeout_s=0.0)
    assert not cluster.running
    assert not [key for key in cluster.store.records if not key.startswith("plan:")]
