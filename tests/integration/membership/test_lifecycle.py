"""The lifecycle of ensembles: init, attach and shutdown, and their effect on handles."""

from __future__ import annotations

import time
from typing import Any
from unittest import mock

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.on_ray.cluster import member_requests, members, named_actors
from concoord_ray.on_ray.cluster.records import gcs, run_plan
from concoord_ray.paxos.messages import Role
from tests.integration.conftest import INIT_TIMEOUT_S, MakeEnsemble
from tests.integration.drivers import Drivers
from tests.integration.members import await_all_alive
from tests.integration.samples import Tally
from tests.integration.waiting import until
from tests.support.ray_private import before_loading_a_class

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.usefixtures("cluster")]


def test_init_at_once_from_several_processes_gives_one_ensemble(drivers: Drivers) -> None:
    source = """
    import sys, time
    print("ready", flush=True)
    while time.time() < at_s:
        time.sleep(0.001)
    ensemble = concoord.init("raced", acceptors=3, replicas=2, timeout_s=patience_s)
    counter = concoord.Counter.options(name="counter", ensemble="raced", get_if_exists=True).remote()
    counter.increment()
    print(ensemble.id)
    """
    try:
        racing = [drivers.start(source, at_s=time.time() + 8, patience_s=INIT_TIMEOUT_S) for _ in range(3)]
        assert [driver.line() for driver in racing] == ["ready"] * 3
        ids = {driver.line(INIT_TIMEOUT_S) for driver in racing}
        for driver in racing:
            driver.finish()
        assert len(ids) == 1
        assert concoord.get("counter", ensemble="raced").getvalue() == 3
        status = await_all_alive("raced")
        assert status.id in ids
        assert [len(status.acceptors), len(status.replicas), len(status.registries)] == [3, 2, 1]
        assert all(member.alive and member.in_view for member in (*status.acceptors, *status.replicas))
    finally:
        concoord.shutdown("raced")


@pytest.mark.parametrize("look_up", [named_actors.find_actor, named_actors.kill])
def test_an_actor_of_an_ended_job_may_die_while_it_is_looked_up(drivers: Drivers, look_up: Any) -> None:
    """A reconciler does so when it sees that ``shutdown`` has begun."""
    create = "ray.remote(type('Last', (), {})).options(name='last', namespace=namespace, lifetime='detached').remote()"
    kill = "ray.kill(ray.get_actor('last', namespace=namespace))"
    drivers.start(f"ray.get({create}.__ray_ready__.remote())", namespace=run_plan.NAMESPACE).finish()
    with before_loading_a_class(lambda: drivers.start(kill, namespace=run_plan.NAMESPACE).finish()):
        assert look_up("last") is None


def test_shutdown_leaves_nothing_behind_and_nothing_old_reaches_the_next_ensemble(own_ensemble: MakeEnsemble) -> None:
    old = own_ensemble("again", acceptors=1, replicas=1)
    tally = Tally.options(name="t", ensemble="again").remote(5)
    calls = (tally.increment, tally.increment.remote, tally.get)
    tally.increment()
    plan = gcs.find_plan("again")
    assert plan is not None
    assert named_actors.actor_names(plan)

    old.shutdown()
    assert named_actors.actor_names(plan) == []
    assert gcs.find_plan("again") is None
    assert not any(plan.has_group(str(group["name"])) for group in _live_groups())
    concoord.shutdown("again")  # A second shutdown does nothing.
    for call in (*calls, old.status):
        with pytest.raises(concoord.ConfigurationError, match=r"no ensemble called.*concoord\.init"):
            call()

    new = own_ensemble("again", acceptors=1, replicas=1)
    assert new.id != old.id
    members.destroy(plan)  # A shutdown that comes late.
    found = gcs.find_plan("again")
    assert found is not None
    assert found.ensemble == new.id
    assert gcs.is_running(found)
    assert concoord.list_objects(ensemble="again") == []
    for call in calls:
        with pytest.raises(concoord.NoSuchObject, match=r"shut down.*concoord\.get"):
            call()
    assert Tally.options(name="t", ensemble="again").remote(1).increment() == 2


def test_the_error_for_a_missing_ensemble_lists_the_others(ensemble: concoord.Ensemble) -> None:
    for look in (
        lambda: concoord.get("x", ensemble="misspelt"),
        lambda: concoord.list_objects(ensemble="misspelt"),
        lambda: concoord.status("misspelt"),
    ):
        with pytest.raises(concoord.ConfigurationError, match=rf"'misspelt'.*{ensemble.name}"):
            look()


def test_invalid_settings_are_refused_before_anything_starts() -> None:
    for settings, complaint in (
        ({"acceptors": 0}, "acceptors=0"),
        ({"placement": "EVERYWHERE"}, "STRICT_SPREAD"),
        ({"session_ttl_s": -1}, "session_ttl_s"),
        ({"no_such_setting": 1}, "no_such_setting"),
        ({"replicas": "3"}, "int"),
        ({"storage": "file:///data"}, "storage"),
        ({"storage": 5}, "storage=5: give a path"),
        ({"acceptors": 2**70}, "at most 99"),
        ({"ensemble": 5}, "ensemble=5: use 1 to 64 letters"),
        ({"ensemble": "white space"}, "ensemble='white space'"),
    ):
        with pytest.raises(concoord.ConfigurationError, match=complaint):
            concoord.init(**{"ensemble": "refused", **settings})
    assert "refused" not in gcs.plan_names()


def test_init_fails_if_members_cannot_be_placed_and_leaves_nothing_behind() -> None:
    with pytest.raises(concoord.ConfigurationError, match=r"STRICT_SPREAD.*nodes"):
        concoord.init("unplaceable", placement="STRICT_SPREAD", timeout_s=3)
    assert "unplaceable" not in gcs.plan_names()
    assert "concoord:unplaceable" not in " ".join(str(group["name"]) for group in _live_groups())


def test_without_ray_get_connects_and_other_questions_raise_a_clear_error(cluster: str, drivers: Drivers) -> None:
    printed = drivers.run(
        """
        import os
        import concoord_ray as concoord
        for look in (concoord.list_objects, concoord.status):
            try:
                look()
            except concoord.ConfigurationError as error:
                print("ray.init('auto')" in str(error))
        concoord.shutdown()
        os.environ["RAY_ADDRESS"] = address
        try:
            concoord.get("x", ensemble="misspelt")
        except ValueError as error:
            print("no ensemble called 'misspelt' on this Ray cluster" in str(error))
        """,
        connect=False,
        address=cluster,
    )
    assert printed.count("True") == 3, printed


def test_handles_work_again_after_ray_shutdown_and_init(drivers: Drivers, ensemble: concoord.Ensemble) -> None:
    printed = drivers.run(
        """
        import pickle
        counter = concoord.Counter.options(name="across inits", ensemble=name).remote()
        print(counter.increment(), ray.get(counter.increment.remote()))
        address = ray.get_runtime_context().gcs_address
        ray.shutdown()
        try:
            counter.increment()
        except concoord.ConfigurationError as error:
            print("ray.init('auto')" in str(error))
        ray.init(address=address, log_to_driver=False)
        print(counter.increment(), ray.get(counter.increment.remote()))
        print(pickle.loads(pickle.dumps(counter)).increment())
        """,
        name=ensemble.name,
    )
    concoord.delete("across inits")
    assert printed == ["1 2", "True", "3 4", "5"]


def _live_groups() -> list[dict[str, object]]:
    table: dict[str, dict[str, object]] = ray.util.placement_group_table()
    return [group for group in table.values() if group["state"] != "REMOVED"]


def test_the_status_waits_for_a_leader_that_answers_late(ensemble: concoord.Ensemble) -> None:
    leading = until(lambda: ensemble.status().leader)
    describe = member_requests.describe

    def without_the_leader(
        plan: run_plan.Plan, asked: list[named_actors.Key], timeout_s: float
    ) -> member_requests.Described:
        return describe(plan, [member for member in asked if member != (Role.REPLICA, leading.index)], timeout_s)

    with mock.patch.object(member_requests, "describe", without_the_leader):
        assert ensemble.status().leader is not None
