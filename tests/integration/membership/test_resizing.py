"""A failed resize leaves nothing behind, and concurrent resizes do not disturb each other."""

from __future__ import annotations

import threading
import time

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import ConfigurationError
from concoord_ray.config import MAX_MEMBERS
from concoord_ray.on_ray.cluster import named_actors
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.membership import Size
from tests.integration.conftest import MakeEnsemble
from tests.integration.drivers import Drivers
from tests.integration.members import await_status

pytestmark = [pytest.mark.ray, pytest.mark.weekly]


def plan_of(ensemble: concoord.Ensemble) -> Plan:
    plan = gcs.find_plan(ensemble.name)
    assert plan is not None
    return plan


def started(plan: Plan) -> tuple[Size, set[str], set[str]]:
    """Return an ensemble's size in the record, its actors, and its placement groups."""
    table: dict[str, dict[str, object]] = ray.util.placement_group_table()
    groups = {str(group["name"]) for group in table.values() if group["state"] != "REMOVED"}
    return (
        gcs.find_layout(plan).size,
        set(named_actors.actor_names(plan)),
        {name for name in groups if name.startswith(plan.group_name)},
    )


def test_a_resize_that_cannot_be_placed_leaves_nothing_behind(own_ensemble: MakeEnsemble) -> None:
    ensemble = own_ensemble("strict", acceptors=1, replicas=1, placement="STRICT_SPREAD")
    plan = plan_of(ensemble)
    before = started(plan)
    with pytest.raises(ConfigurationError, match=r"STRICT_SPREAD.*a node for each"):
        ensemble.resize(acceptors=3, replicas=3, timeout_s=2.0)
    assert started(plan) == before
    assert len(ensemble.status().acceptors) == 1
    assert len(ensemble.resize(acceptors=1, replicas=1).acceptors) == 1


def test_a_resize_goes_on_without_its_caller_and_with_another_reconciler(own_ensemble: MakeEnsemble) -> None:
    ensemble = own_ensemble("orphaned", acceptors=1, replicas=1)
    with pytest.raises(concoord.CallTimeout, match="not reached the new size yet"):
        ensemble.resize(acceptors=2, timeout_s=0.0)
    named_actors.kill(plan_of(ensemble).reconciler_name)
    assert await_status(ensemble.name, lambda status: status.is_ready).voters == 2


def test_concurrent_resizes_leave_a_healthy_ensemble(own_ensemble: MakeEnsemble) -> None:
    ensemble = own_ensemble("at-once", acceptors=1, replicas=1)
    counter = concoord.Counter.options(ensemble=ensemble.name).remote()
    sizes = [{"acceptors": 3}, {"acceptors": 2, "replicas": 2}, {"acceptors": 1, "replicas": 1}]
    resizing = [threading.Thread(target=ensemble.resize, kwargs=size) for size in sizes]
    for thread in resizing:
        thread.start()
    calls = 0
    while any(thread.is_alive() for thread in resizing):
        calls += 1
        assert counter.increment() == calls
        time.sleep(0.01)
    status = await_status(ensemble.name, lambda status: all(m.alive for m in (*status.acceptors, *status.replicas)))
    assert status.has_quorum
    assert status.voters == len(status.acceptors)
    assert all(member.alive and member.in_view for member in (*status.acceptors, *status.replicas))


@pytest.mark.parametrize("number", [0, MAX_MEMBERS + 1, 2**70, True, 2.0])
def test_an_invalid_size_is_refused_before_anything_changes(ensemble: concoord.Ensemble, number: int) -> None:
    plan = plan_of(ensemble)
    before = started(plan)
    with pytest.raises(ConfigurationError, match=f"1 to {MAX_MEMBERS}"):
        ensemble.resize(acceptors=number)
    assert started(plan) == before


def test_shutdown_removes_placement_groups_that_other_drivers_created(
    own_ensemble: MakeEnsemble, drivers: Drivers
) -> None:
    """Each driver has its own Ray namespace, and groups must be found in all of them."""
    plan = plan_of(own_ensemble("elsewhere", acceptors=1, replicas=1))
    drivers.run("concoord.init('elsewhere').resize(acceptors=2)")
    assert len(started(plan)[2]) == 2
    drivers.run("concoord.init('elsewhere').shutdown()")
    assert started(plan)[2] == set()
