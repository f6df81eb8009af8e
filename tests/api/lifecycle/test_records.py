"""The record of the run that holds an ensemble's name."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from concoord_ray.api import resizing
from concoord_ray.api.ensemble import init, shutdown, status
from concoord_ray.api.recovery import recover
from concoord_ray.caller.attachment import attachment_to
from concoord_ray.cluster import records
from concoord_ray.cluster.records import Plan, Run
from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Member, Role, View
from tests.api.lifecycle.conftest import Cluster

pytestmark = pytest.mark.usefixtures("cluster")


def plan_of(ensemble: str = "e" * 32) -> Plan:
    return Plan("here", ensemble, b"s" * 32, Config())


def begun(plan: Plan) -> Plan:
    assert records.propose(Run(plan), records.find_record(plan.name))
    return plan


def drain_a_node(_name: str) -> None:
    resizing.drain("n", 1.0)


def test_a_run_is_recorded_from_its_start_to_its_end(cluster: Cluster) -> None:
    plan = begun(plan_of())
    assert records.find_plan("here") == plan
    assert records.plan_names() == ["here"]
    assert records.is_active(plan)
    assert not records.is_running(plan)
    assert records.mark_running(plan)
    assert records.is_running(plan)
    layout = records.find_layout(plan)
    records.change_layout(plan, layout, layout.sized(Size(5, 5), plan.config))
    assert records.is_running(plan)
    assert records.find_layout(plan).size == Size(5, 5)
    assert len(cluster.store.records) == 1
    assert records.mark_ending(plan)
    assert records.find_record("here").is_ending
    assert not records.is_active(plan)
    records.erase(plan)
    assert records.find_plan("here") is None
    assert records.plan_names() == []
    assert len(cluster.store.records) == 1  # It says that nobody holds the name.


@pytest.mark.parametrize(
    "use", [init, shutdown, status, recover, attachment_to, drain_a_node], ids=lambda use: use.__name__
)
def test_an_ensemble_that_the_first_release_runs_is_left_alone(cluster: Cluster, use: Callable[[str], object]) -> None:
    """Its record says nothing of its standing, so a shutdown would not wait for its archive."""
    plan = {"name": "old", "ensemble": "e" * 32, "secret": b"s" * 32, "config": {"archive": "file:///a"}, "run_id": "1"}
    cluster.store.records["plan:old:3"] = msgspec.msgpack.encode({"plan": plan, "phase": "running"})
    ours = begun(plan_of())
    before = dict(cluster.store.records)
    with pytest.raises(
        ConfigurationError, match=r"started by release 0\.1\.0 .* call concoord\.shutdown\('old'\) with"
    ):
        use("old")
    assert (records.plan_names(), records.find_plans()) == (["here", "old"], [ours])
    assert cluster.store.records == before


def test_attaching_to_an_ensemble_that_is_being_stopped_fails() -> None:
    """The error does not say that there is no such ensemble, since its name is still listed."""
    records.mark_ending(begun(plan_of()))
    with pytest.raises(ConfigurationError, match="'here' is being stopped"):
        attachment_to("here")


@pytest.mark.parametrize(
    ("first", "second"), [(records.mark_running, records.give_up), (records.give_up, records.mark_running)]
)
def test_a_run_is_marked_running_or_given_up_but_not_both(
    first: Callable[[Plan], bool], second: Callable[[Plan], bool]
) -> None:
    plan = begun(plan_of())
    assert first(plan)
    assert not second(plan)
    assert first(plan)  # Again, by another process.


def test_a_proposal_fails_if_the_record_has_changed_since(cluster: Cluster) -> None:
    """Even if nobody holds the name again, since the ensemble's data may have changed."""
    seen = records.find_record("here")
    passing = begun(plan_of())
    assert not records.propose(Run(plan_of()), seen)
    records.mark_ending(passing)
    records.erase(passing)
    assert records.find_plan("here") is None
    assert not records.propose(Run(plan_of()), seen)
    assert records.find_plan("here") is None
    assert len(cluster.store.records) == 1
    begun(plan_of())


def test_late_steps_of_an_earlier_run_do_not_change_the_next_one() -> None:
    first = begun(plan_of())
    records.mark_ending(first)
    records.erase(first)
    second = begun(plan_of())
    for late in (records.mark_running, records.give_up, records.mark_ending):
        assert not late(first)
    records.erase(first)
    assert records.find_plan("here") == second
    assert first.actor_name(Role.REPLICA, 0) != second.actor_name(Role.REPLICA, 0)
    assert first.group_name != second.group_name


def test_a_view_is_not_valid_once_its_run_has_ended() -> None:
    """Members that took part in it would leave data of an unknown ensemble."""
    plan = begun(plan_of())
    view = View(0, (Member(Role.ACCEPTOR, 0, 1),), (0,), 0)
    records.mark_ending(plan)
    records.erase(plan)
    assert records.propose_view(plan, view) == view
    assert records.find_valid_view(plan) is None
    again = begun(plan_of())
    records.propose_view(again, view)
    assert records.find_valid_view(again) == view
    records.mark_ending(again)
    assert records.find_valid_view(again) is None


def test_erase_puts_a_successor_in_place_once() -> None:
    old, new, other = begun(plan_of()), plan_of("f" * 32), plan_of("9" * 32)
    records.mark_ending(old)
    records.erase(old, Run(new))
    assert records.find_plan("here") == new
    records.erase(old, Run(other))
    assert records.find_plan("here") == new


def test_a_start_succeeds_though_ray_repeats_each_put(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray repeats a put whose answer was lost, and then finds that the record exists."""
    put = cluster.store.put

    def twice(*args: Any, **settings: Any) -> bool:
        put(*args, **settings)
        return put(*args, **settings)

    monkeypatch.setattr(cluster.store, "put", twice)
    plan = begun(plan_of())
    assert records.mark_running(plan)


def test_one_of_several_concurrent_proposals_succeeds() -> None:
    for _ in range(20):
        won: list[Plan] = []

        def race(won: list[Plan] = won) -> None:
            plan = plan_of()
            if records.propose(Run(plan), records.find_record("here")):
                won.append(plan)

        threads = [threading.Thread(target=race) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        (plan,) = won
        assert records.find_plan("here") == plan
        records.mark_ending(plan)
        records.erase(plan)
