"""The record of the run that holds an ensemble's name."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

import concoord_ray as concoord
from concoord_ray.api.ensembles import starting
from concoord_ray.api.ensembles.ensemble import attach_or_init, init, shutdown, status
from concoord_ray.api.operations import draining
from concoord_ray.api.saved_state.recovery import recover
from concoord_ray.cli import init as init_command
from concoord_ray.cli.options import existing_plan
from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError, OtherVersion
from concoord_ray.on_ray.caller import ensemble_connection
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster import archive_requests, members
from concoord_ray.on_ray.cluster.records import gcs, gcs_entries
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Member, Role, View
from concoord_ray.protocol.version_compatibility import LAST_RELEASE
from tests.support.fake_cluster import Cluster

pytestmark = pytest.mark.usefixtures("cluster")


def plan_of(ensemble: str = "e" * 32) -> Plan:
    return Plan("here", ensemble, b"s" * 32, Config())


def begun(plan: Plan) -> Plan:
    assert gcs.propose(Run(plan), gcs.find_record(plan.name))
    return plan


def drain_a_node(_name: str) -> None:
    draining.drain("n", 1.0)


def test_a_run_is_recorded_from_its_start_to_its_end(cluster: Cluster) -> None:
    plan = begun(plan_of())
    assert gcs.find_plan("here") == plan
    assert gcs.plan_names() == ["here"]
    assert gcs.is_active(plan)
    assert not gcs.is_running(plan)
    assert gcs.mark_running(plan)
    assert gcs.is_running(plan)
    layout = gcs.find_layout(plan)
    gcs.change_layout(plan, layout, layout.sized(Size(5, 5), plan.config))
    assert gcs.is_running(plan)
    assert gcs.find_layout(plan).size == Size(5, 5)
    assert len(cluster.store.keys("plan:")) == 1
    assert gcs.mark_ending(plan)
    assert gcs.find_record("here").is_ending
    assert not gcs.is_active(plan)
    gcs.erase(plan)
    assert gcs.find_plan("here") is None
    assert gcs.plan_names() == []
    assert len(cluster.store.records) == 1  # It says that nobody holds the name.


@pytest.mark.parametrize(
    "use", [init, shutdown, status, recover, connection_to, drain_a_node], ids=lambda use: use.__name__
)
def test_an_ensemble_that_the_first_release_runs_is_left_alone(cluster: Cluster, use: Callable[[str], object]) -> None:
    """Its record says nothing of who owns the archive, so a shutdown would not wait for its archive."""
    plan = {"name": "old", "ensemble": "e" * 32, "secret": b"s" * 32, "config": {"archive": "file:///a"}, "run_id": "1"}
    cluster.store.records["plan:old:3"] = msgspec.msgpack.encode({"plan": plan, "phase": "running"})
    ours = begun(plan_of())
    before = dict(cluster.store.records)
    with pytest.raises(ConfigurationError, match="one release at a time"):
        use("old")
    assert (gcs.plan_names(), gcs.find_plans()) == (["here", "old"], [ours])
    assert cluster.store.records == before


def test_attaching_to_an_ensemble_that_is_being_stopped_fails() -> None:
    """The error does not say that there is no such ensemble, since its name is still listed."""
    gcs.mark_ending(begun(plan_of()))
    with pytest.raises(ConfigurationError, match="'here' is being stopped"):
        connection_to("here")


def test_an_ensemble_that_is_being_recovered_is_never_said_to_be_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    old = begun(plan_of())
    gcs.mark_ending(old)
    monkeypatch.setattr("concoord_ray.api.ensembles.ensemble.connection_to", connection_to)  # Not the fake one.
    monkeypatch.setenv("CONCOORD_IMPLICIT_START", "0")
    with pytest.raises(ConfigurationError, match="If that is for a recovery, call again"):
        attach_or_init("here")

    def find_while_the_name_passes(name: str, *_: object) -> Any:
        found = ensemble_connection._look_up(name)
        gcs.erase(old, Run(plan_of("f" * 32)))
        return found

    monkeypatch.setattr(ensemble_connection, "find_connection", find_while_the_name_passes)
    assert connection_to("here").plan.ensemble == "f" * 32


@pytest.mark.parametrize("saved_in", [{"storage": "/data"}, {"archive": "file:///data"}])
def test_a_first_use_starts_no_empty_ensemble_in_place_of_a_saved_one(
    monkeypatch: pytest.MonkeyPatch, saved_in: dict[str, Any]
) -> None:
    ((setting, place),) = saved_in.items()
    start = Mock()
    monkeypatch.setattr("concoord_ray.api.ensembles.ensemble.init", start)
    monkeypatch.setattr(archive_requests, "release", Mock())
    saved = begun(Plan("here", "e" * 32, b"s" * 32, Config(**saved_in)))
    gcs.mark_ending(saved)
    # The shutdown ends while the first use waits for it.
    monkeypatch.setattr(starting, "time", Mock(monotonic=float, sleep=lambda _: members.destroy(saved)))
    with pytest.raises(ConfigurationError, match=rf"init\('here', {setting}='{place}'\).*init\('here'\)"):
        attach_or_init("here")
    with monkeypatch.context() as patched:
        patched.setenv(f"CONCOORD_{setting.upper()}", place)
        attach_or_init("here")
    following = begun(plan_of("f" * 32))
    attach_or_init("here")  # Another process has started this run just now.
    members.destroy(following)
    attach_or_init("here")  # That run has saved nothing.
    assert start.call_count == 3


def test_a_task_starts_no_empty_ensemble_in_place_of_one_that_its_driver_has_saved() -> None:
    gcs_entries.set_saved_in("both", {"storage": "/of-this-cluster"})
    remembered = {"here": {"storage": "/data"}, "both": {"storage": "/data"}, "in-memory": {}}
    ensemble_connection.last_saved_in.update(remembered)
    ensemble_connection._publish_saved_in()
    for name, storage in ("here", "/data"), ("both", "/of-this-cluster"):
        with pytest.raises(ConfigurationError, match=f"storage='{storage}'"):
            starting.check_hides_no_state(name, {}, {})
    starting.check_hides_no_state("in-memory", {}, {})


def test_a_worker_trusts_the_cluster_about_the_last_run(monkeypatch: pytest.MonkeyPatch) -> None:
    start = Mock()
    monkeypatch.setattr("concoord_ray.api.ensembles.ensemble.init", start)
    monkeypatch.setattr("concoord_ray.api.ensembles.ensemble.is_worker", lambda: True)
    ensemble_connection.last_saved_in["here"] = {"storage": "/of-a-run-before-the-last"}
    attach_or_init("here")
    start.assert_called_once()


@pytest.mark.parametrize(
    "use",
    [
        lambda: concoord.upgrade("shop", concoord.Counter),
        lambda: concoord.delete("shop"),
        lambda: concoord.resume(7),
        lambda: concoord.inspect("shop"),
        lambda: concoord.kill_session(7),
        lambda: concoord.lease(7),
        concoord.list_objects,
        concoord.ps,
        concoord.status,
        concoord.flush,
    ],
)
def test_a_first_call_joins_a_cluster_but_starts_none(monkeypatch: pytest.MonkeyPatch, use: Callable[[], Any]) -> None:
    monkeypatch.setattr("concoord_ray.api.ensembles.ensemble.connection_to", connection_to)  # Not the fake one.
    monkeypatch.setattr("ray.is_initialized", lambda: False)
    monkeypatch.setattr("ray.init", Mock(side_effect=ConnectionAbortedError))
    monkeypatch.setenv("RAY_ADDRESS", "local")
    with pytest.raises(ConfigurationError, match="not connected to Ray"):
        use()
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    with pytest.raises(ConnectionAbortedError):
        use()
    ensemble_connection.last_saved_in["default"] = {}  # As after ``ray.shutdown``.
    with pytest.raises(ConfigurationError, match="not connected to Ray"):
        use()


def test_the_advice_for_a_stopped_ensemble_starts_it_with_its_state(monkeypatch: pytest.MonkeyPatch) -> None:
    def check_advice(storage: str) -> None:
        with pytest.raises(ConfigurationError, match=rf"^[^(]*concoord.init\('here', storage='{storage}'\)"):
            raise ensemble_connection.explain_missing("here")

    ensemble_connection.last_saved_in["here"] = {"storage": "/of-the-last-cluster"}
    check_advice("/of-the-last-cluster")
    members.destroy(begun(Plan("here", "e" * 32, b"s" * 32, Config(storage="/data"))))
    check_advice("/data")
    monkeypatch.setattr("ray.is_initialized", lambda: False)
    check_advice("/of-the-last-cluster")


@pytest.mark.parametrize("use", [status, attach_or_init, existing_plan])
def test_errors_tell_of_a_start_that_waits_for_nodes(
    use: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def error_text() -> str:
        with pytest.raises(ConfigurationError) as raised:
            use("here")
        return str(raised.value)

    texts = []

    def find_one_node() -> dict[str, Any]:
        texts.append(error_text())
        if len(texts) == 2:
            raise KeyboardInterrupt
        return {"head": SimpleNamespace(id="head")}

    monkeypatch.setenv("CONCOORD_IMPLICIT_START", "0")
    monkeypatch.setattr("concoord_ray.api.ensembles.ensemble.connection_to", connection_to)  # Not the fake one.
    monkeypatch.setattr(init_command, "_POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(init_command, "find_nodes", find_one_node)
    with pytest.raises(KeyboardInterrupt):
        init_command._wait_for_nodes("here", 3, Config(), math.inf)
    before, meanwhile = texts
    assert "is waiting for nodes: 1 of 3 have joined" in meanwhile
    assert "concoord init" not in meanwhile
    assert error_text() == before
    gcs_entries.record_waiting_start("here", 1, 3)
    monkeypatch.setattr(gcs_entries, "_WAITING_VALID_S", -1.0)  # Its process was killed long ago.
    assert error_text() == before


@pytest.mark.parametrize(
    ("first", "second"), [(gcs.mark_running, gcs.abandon_start), (gcs.abandon_start, gcs.mark_running)]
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
    seen = gcs.find_record("here")
    passing = begun(plan_of())
    assert not gcs.propose(Run(plan_of()), seen)
    gcs.mark_ending(passing)
    gcs.erase(passing)
    assert gcs.find_plan("here") is None
    assert not gcs.propose(Run(plan_of()), seen)
    assert gcs.find_plan("here") is None
    assert len(cluster.store.records) == 1
    begun(plan_of())


def test_late_steps_of_an_earlier_run_do_not_change_the_next_one() -> None:
    first = begun(plan_of())
    gcs.mark_ending(first)
    gcs.erase(first)
    second = begun(plan_of())
    for late in (gcs.mark_running, gcs.abandon_start, gcs.mark_ending):
        assert not late(first)
    gcs.erase(first)
    assert gcs.find_plan("here") == second
    assert first.actor_name(Role.REPLICA, 0) != second.actor_name(Role.REPLICA, 0)
    assert first.group_name != second.group_name


def test_a_view_is_not_valid_once_its_run_has_ended() -> None:
    """Members that took part in it would leave data of an unknown ensemble."""
    plan = begun(plan_of())
    view = View(0, (Member(Role.ACCEPTOR, 0, 1),), (0,), 0)
    gcs.mark_ending(plan)
    gcs.erase(plan)
    assert gcs.propose_view(plan, view) == view
    assert gcs.find_valid_view(plan) is None
    again = begun(plan_of())
    gcs.propose_view(again, view)
    assert gcs.find_valid_view(again) == view
    gcs.mark_ending(again)
    assert gcs.find_valid_view(again) is None


def test_erase_puts_a_successor_in_place_once() -> None:
    old, new, other = begun(plan_of()), plan_of("f" * 32), plan_of("9" * 32)
    gcs.mark_ending(old)
    gcs.erase(old, Run(new))
    assert gcs.find_plan("here") == new
    gcs.erase(old, Run(other))
    assert gcs.find_plan("here") == new


def test_a_start_succeeds_though_ray_repeats_each_put(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray repeats a put whose answer was lost, and then finds that the record exists."""
    put = cluster.store.put

    def twice(*args: Any, **settings: Any) -> bool:
        put(*args, **settings)
        return put(*args, **settings)

    monkeypatch.setattr(cluster.store, "put", twice)
    plan = begun(plan_of())
    assert gcs.mark_running(plan)


def test_one_of_several_concurrent_proposals_succeeds() -> None:
    for _ in range(20):
        won: list[Plan] = []

        def race(won: list[Plan] = won) -> None:
            plan = plan_of()
            if gcs.propose(Run(plan), gcs.find_record("here")):
                won.append(plan)

        threads = [threading.Thread(target=race) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        (plan,) = won
        assert gcs.find_plan("here") == plan
        gcs.mark_ending(plan)
        gcs.erase(plan)


def stored_by_the_last_release(cluster: Cluster) -> None:
    """Store the record as a caller of the last release would, if a setting were new."""
    (key,) = cluster.store.keys("plan:")
    value = msgspec.msgpack.decode(cluster.store.records[key])
    value["writer"] = LAST_RELEASE
    del value["plan"]["config"]["max_objects"]
    cluster.store.records[key] = msgspec.msgpack.encode(value)


def test_a_caller_of_the_last_release_cannot_drop_the_release_or_a_setting(cluster: Cluster) -> None:
    plan = begun(Plan("here", "e" * 32, b"s" * 32, Config(max_objects=7)))
    stored_by_the_last_release(cluster)
    assert gcs.find_run(plan) == Run(plan)
    gcs.erase(plan)
    assert cluster.store.keys("origin:") == []


@pytest.mark.parametrize("refused", [shutdown, recover, partial(init, timeout_s=0)])
def test_a_run_of_the_last_release_is_not_stopped_or_started(cluster: Cluster, refused: Callable[[str], Any]) -> None:
    plan = plan_of()
    assert gcs.propose(Run(plan, release=LAST_RELEASE), gcs.find_record("here"))
    cluster.store.records[gcs._origin_key(plan)] = msgspec.msgpack.encode(gcs._Origin(LAST_RELEASE, plan.config))
    stored_by_the_last_release(cluster)
    gcs.add_events(plan, [gcs.LoggedEvent(0, "kind", "text")])
    before = dict(cluster.store.records)
    with pytest.raises(OtherVersion, match=f"'here' has {LAST_RELEASE}.*concoord.restart"):
        refused("here")
    assert (cluster.store.records, cluster.running) == (before, set())


@pytest.mark.parametrize("refused", [shutdown, recover, init, status])
def test_a_run_of_a_release_before_the_last_is_left_alone(cluster: Cluster, refused: Callable[[str], Any]) -> None:
    plan = plan_of()
    assert gcs.propose(Run(plan), gcs.find_record("here"))
    (key,) = cluster.store.keys("plan:")
    value = msgspec.msgpack.decode(cluster.store.records[key])
    del value["release"], value["writer"], cluster.store.records[gcs._origin_key(plan)]
    cluster.store.records[key] = msgspec.msgpack.encode(value)
    before = dict(cluster.store.records)
    with pytest.raises(OtherVersion, match="one release at a time"):
        refused("here")
    assert (cluster.store.records, cluster.running) == (before, set())
