"""Several processes start or stop an ensemble at once. Some are slow, some give up, some die."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from concoord_ray.api.ensembles import closed_ports, ensemble, starting
from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError, QuorumLost
from concoord_ray.on_ray.cluster import dispatchers, member_requests, named_actors
from concoord_ray.on_ray.cluster.node_disks import disk_scan, start_from_disks
from concoord_ray.on_ray.cluster.node_disks.disk_scan import DiskScan
from concoord_ray.on_ray.cluster.placement import ray_nodes
from concoord_ray.on_ray.cluster.placement.placement import Node
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.layout import Layout
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.handover import observer
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Member, Role, View
from concoord_ray.protocol.net.handshake import Address
from tests.support.fake_cluster import Cluster, Died, Paused, die, holder


def cannot_be_placed() -> None:
    raise ConfigurationError("Ray could not place them")


@pytest.fixture
def durable(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the disks have the data of an ensemble of three acceptors and three replicas."""

    def ask(*_: Any, **__: Any) -> DiskScan:
        cluster.reach("scan")
        return DiskScan([], {})

    def judge(*_: Any) -> tuple[Run, str]:
        plan = Plan("here", "e" * 32, b"s" * 32, Config(storage="/x"))
        view = View(0, (Member(Role.ACCEPTOR, 0, 1),), (0,), 0)
        return Run(plan, layout=Layout(Size(3, 3), {0: "n", 1: "", 2: ""}), view=view), ""

    monkeypatch.setattr(disk_scan, "scan_nodes", ask)
    monkeypatch.setattr(start_from_disks, "choose_run", judge)


def test_a_failed_start_leaves_nothing_behind(cluster: Cluster) -> None:
    cluster.at("started", cannot_be_placed)
    with pytest.raises(ConfigurationError, match="could not place"):
        ensemble.init("here")
    assert not cluster.running
    assert gcs.find_plan("here") is None


def test_a_helper_of_an_abandoned_start_stops_its_members(cluster: Cluster) -> None:
    first = Paused(cluster, "start", lambda: ensemble.init("here"))
    second = Paused(cluster, "start", lambda: ensemble.init("here"))
    cluster.at("started", cannot_be_placed)
    with pytest.raises(ConfigurationError, match="could not place"):
        first.finish()
    with pytest.raises(ConfigurationError, match="has given up"):
        second.finish()
    assert not cluster.running
    assert ensemble.init("here").status().id


def test_an_interrupted_start_keeps_an_ensemble_that_another_finished(cluster: Cluster) -> None:
    first = Paused(cluster, "start", lambda: ensemble.init("here"))
    second = ensemble.init("here")
    cluster.at("started", die)
    with pytest.raises(Died):
        first.finish()
    assert cluster.running
    assert ensemble.init("here").id == second.id


@pytest.mark.usefixtures("durable")
@pytest.mark.parametrize("first_outcome", [None, QuorumLost, KeyboardInterrupt])
def test_the_first_init_that_returns_ends_the_jobs_of_former_clusters(
    monkeypatch: pytest.MonkeyPatch, first_outcome: type[BaseException] | None
) -> None:
    monkeypatch.setattr(starting, "report_previous_clusters", report := Mock())
    monkeypatch.setattr(starting, "_await_leader", Mock(side_effect=[first_outcome, None]))
    monkeypatch.setattr(starting, "adopt_calls", dispatchers.record_starter)
    monkeypatch.setattr(dispatchers, "_current_runtime_env", dict)
    with pytest.raises(first_outcome) if first_outcome else nullcontext():
        ensemble.init("here", storage="/x")
    ensemble.init("here", storage="/x")
    report.assert_called_once()


def test_init_fails_at_once_if_the_ensemble_is_shut_down(cluster: Cluster) -> None:
    def shut_down() -> None:
        assert gcs.find_plan("here") is not None
        ensemble.shutdown("here")

    cluster.at("started", shut_down)
    with pytest.raises(ConfigurationError, match="was stopped while it was starting"):
        ensemble.init("here", timeout_s=3600.0)
    assert not cluster.running


def test_init_finishes_an_unfinished_start(cluster: Cluster) -> None:
    plan = Plan("here", "e" * 32, b"s" * 32, Config())
    assert gcs.propose(Run(plan), gcs.find_record("here"))
    assert ensemble.init("here").id == plan.ensemble
    assert gcs.is_running(plan)


def test_a_slow_init_keeps_its_run_if_another_finished_the_start(cluster: Cluster) -> None:
    finished: list[ensemble.Ensemble] = []
    put = cluster.store.put

    def slowly(key: str, value: bytes, *, overwrite: bool) -> bool:
        existed = put(key, value, overwrite=overwrite)
        cluster.reach("put")
        return existed

    cluster.store.put = slowly
    cluster.at("put", lambda: finished.append(ensemble.init("here")))
    mine = ensemble.init("here")
    assert finished[0].id == mine.id
    plan = holder()
    assert gcs.is_running(plan)
    assert gcs.find_valid_view(plan) is not None


@pytest.mark.usefixtures("durable")
def test_a_slow_start_from_disks_does_not_undo_a_resize(cluster: Cluster) -> None:
    slow = Paused(cluster, "scan", lambda: ensemble.init("here", storage="/x"))
    ensemble.init("here", storage="/x")
    plan = holder()
    layout = gcs.find_layout(plan)
    gcs.change_layout(plan, layout, layout.sized(Size(5, 5), plan.config))
    slow.finish()
    assert gcs.find_plan("here") == plan
    assert gcs.find_layout(plan).size == Size(5, 5)
    assert cluster.runs_of("here") == {plan.run_id}


@pytest.mark.usefixtures("durable")
def test_init_scans_the_disks_again_if_the_ensemble_ran_meanwhile(cluster: Cluster) -> None:
    """The data have changed since they were found."""
    slow = Paused(cluster, "scan", lambda: ensemble.init("here", storage="/x"))
    ensemble.init("here", storage="/x")
    ensemble.shutdown("here")
    scanned_again: list[bool] = []
    cluster.at("scan", lambda: scanned_again.append(True))
    slow.finish()
    assert scanned_again
    assert len(cluster.runs_of("here")) == 1


@pytest.mark.usefixtures("durable")
def test_a_slow_shutdown_does_not_stop_the_next_run(cluster: Cluster) -> None:
    ensemble.init("here", storage="/x")
    slow = Paused(cluster, "leave", lambda: ensemble.shutdown("here"))
    ensemble.shutdown("here")
    ensemble.init("here", storage="/x")
    runs = set(cluster.running)
    assert runs
    slow.finish()
    assert cluster.running == runs
    assert gcs.is_running(holder())


def test_an_interrupted_shutdown_can_be_repeated(cluster: Cluster) -> None:
    ensemble.init("here")
    cluster.at("leave", die)
    with pytest.raises(Died):
        ensemble.shutdown("here")
    with pytest.raises(ConfigurationError, match=r"being stopped.*concoord\.shutdown"):
        ensemble.init("here", timeout_s=0.0)
    ensemble.shutdown("here")
    assert not cluster.running
    assert ensemble.init("here").id


def test_shutdown_stops_actors_that_an_earlier_run_left(cluster: Cluster) -> None:
    """As when the process that started them was slow, and died."""
    plan = Plan("here", "e" * 32, b"s" * 32, Config())
    ensemble.init("here")
    other = ensemble.init("here.too")
    ensemble.shutdown("here")
    left = {plan.actor_name(Role.GATEWAY, "a node"), plan.actor_name(Role.REPLICA, 0)}
    cluster.running |= left
    assert left < cluster.running
    ensemble.init("here")
    ensemble.shutdown("here")
    assert {actor.split(":")[1] for actor in cluster.running} == {other.id}


@pytest.mark.usefixtures("durable")
@pytest.mark.parametrize("function", ["erase", "all_names"])
def test_shutdown_does_not_stop_a_run_that_begins_meanwhile(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, function: str
) -> None:
    """Whether it begins just after the name was freed, or while the actors are listed."""
    ensemble.init("here", storage="/x")
    where = gcs if function == "erase" else named_actors
    really = getattr(where, function)

    def slowly(*of: Any) -> Any:
        gives = really(*of)
        if gcs.find_plan("here") is None:
            cluster.reach("gone")
        return gives

    begun: list[ensemble.Ensemble] = []
    monkeypatch.setattr(where, function, slowly)
    cluster.at("gone", lambda: begun.append(ensemble.init("here", storage="/x")))
    ensemble.shutdown("here")
    assert len(begun) == 1
    plan = holder()
    assert cluster.runs_of("here") == {plan.run_id}
    assert set(named_actors.actor_names(plan)) == {plan.actor_name(*member) for member in gcs.members_of(plan)}


@pytest.mark.usefixtures("durable")
def test_init_looks_for_data_on_the_nodes_that_it_has_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes: dict[str, Node] = {}
    judge = start_from_disks.choose_run
    monkeypatch.setattr(ray_nodes, "find_nodes", lambda *_: nodes)
    monkeypatch.setattr(start_from_disks, "choose_run", lambda *given: judge(*given) if nodes else (None, ""))
    monkeypatch.setattr(observer, "await_nodes", lambda *_: nodes.update(n=Node("n")))
    assert ensemble.init("here", storage="/x").id == "e" * 32


@pytest.mark.usefixtures("cluster")
def test_it_is_soon_said_why_there_is_no_leader(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    waits = iter([QuorumLost("its acceptors are gone"), QuorumLost("its acceptors are gone"), None, None])

    def wait_until_open(timeout_s: float) -> None:
        if error := next(waits):
            assert timeout_s < 15
            raise error

    client = SimpleNamespace(is_gone=False, wait_until_open=wait_until_open, call=lambda *_, **__: None)
    monkeypatch.setattr(starting, "connection_to", lambda *_: SimpleNamespace(client=client))
    ensemble.init("here")
    assert caplog.text.count("its acceptors are gone") == 1


@pytest.mark.parametrize(("member", "for_s", "is_closed"), [(1, 5.0, True), (1, 1.0, False), (2, 5.0, False)])
def test_a_start_warns_of_the_closed_port_of_a_member_that_runs(
    cluster: Cluster,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    member: int,
    for_s: float,
    is_closed: bool,
) -> None:
    def describe(*given: Any) -> member_requests.Described:
        described = cluster.describe(*given)
        there = described.reports[Role.ACCEPTOR, 1] = replace(
            described.reports[Role.ACCEPTOR, 1], address=Address("far", 7001), node_id="other"
        )
        dialed = described.reports[Role.ACCEPTOR, member].member
        described.reports[Role.REPLICA, 0] = replace(
            described.reports[Role.REPLICA, 0], unreached=((dialed, there.address, for_s),)
        )
        return described

    monkeypatch.setattr(member_requests, "describe", describe)
    monkeypatch.setattr(closed_ports, "HANDSHAKE_TIMEOUT_S", 0.0)
    ensemble.init("here")
    assert ("node other (far) cannot be reached at port 7001 (acceptor 1) from node n (h)" in caplog.text) == is_closed
    assert ("cannot be reached" in caplog.text) == is_closed


def test_a_port_that_answers_the_next_attempt_is_not_closed(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    ensemble.init("here")
    plan = gcs.find_plan("here")
    assert plan is not None
    (member,) = cluster.describe(plan, [(Role.ACCEPTOR, 0)]).reports.values()
    looks = iter([[("a paused node", member, 5.0)], []])
    monkeypatch.setattr(closed_ports, "find_unreached", lambda *_: next(looks))
    assert closed_ports.find_closed_ports(plan) == []
