"""Partitions between hosts, while calls are made on all paths: each call is answered before the network is healed."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import MemberStatus
from concoord_ray.on_ray.cluster.records.gcs import find_events, find_layout, find_plan
from concoord_ray.on_ray.cluster.records.gcs_entries import drained_nodes, mark_drained
from tests.deploy.hosts import FIRST, OWN, PATIENCE_S, Host, run_behind_filters
from tests.integration.load import Load
from tests.integration.members import await_full_strength, leader
from tests.integration.waiting import until
from tests.sim.linearizability import assert_linearizable
from tests.sim.models import Counter

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(900)]

NAME = "default"
GCS_PORT = 6379


def test_service_returns_when_the_leader_is_cut_off_in_either_direction(tmp_path: Path) -> None:
    run_behind_filters(one_way_partitions, tmp_path)


def test_service_returns_when_only_some_ports_are_cut_off(tmp_path: Path) -> None:
    run_behind_filters(partial_partitions, tmp_path)


class Cluster:
    """The head with the clients, three hosts with members, and a spare."""

    def __init__(self) -> None:
        # Ray must not end a partition by declaring a node dead, nor a busy machine end a call or a session.
        os.environ.update(
            {"RAY_health_check_failure_threshold": "1000", "RAY_gcs_rpc_server_reconnect_timeout_s": "600"}
        )
        self.head = Host(1)
        self.head.start_ray(f"--head --port={GCS_PORT} --num-cpus=0 --include-dashboard=false")
        self.workers = [Host(number) for number in range(2, 6)]
        for host in self.workers:
            host.start_ray(f"--address={FIRST}:{GCS_PORT} --num-cpus=0 --labels=members=yes")
        ray.init(f"{FIRST}:{GCS_PORT}", log_to_driver=False)
        concoord.init(
            label_selector={"members": "yes"},
            storage=str(OWN / "data"),
            session_ttl_s=50,
            quorum_timeout_s=50,
            timeout_s=PATIENCE_S,
        )

    def host_of(self, member: MemberStatus) -> Host:
        assert member.address is not None
        return next(host for host in self.workers if host.address == member.address.host)

    def check(self, partition: Callable[[Cluster, MemberStatus], None]) -> None:
        """Make calls before, during and after a partition, and check their history. A lock is held throughout."""
        old = leader(await_full_strength(NAME))
        counter, is_cut = concoord.Counter.remote(), Event()
        load = Load(counter, "counter")

        def call() -> None:
            while not is_cut.wait(0.05):
                load.run(40, lambda: None)

        with concoord.Lock.remote(), ThreadPoolExecutor(1) as pool:
            calling = pool.submit(call)
            try:
                until(lambda: load.increments)
                partition(self, old)
            finally:
                is_cut.set()
            calling.result(PATIENCE_S)
            load.run(80, lambda: None)
            for host in (self.head, *self.workers):
                host.heal()
            load.run(80, lambda: None)
            until(lambda: concoord.status().is_ready, PATIENCE_S, 0.3)
            self._await_catch_up()
        operations = load.operations()
        took_ns = [each.returned_ns - each.invoked_ns for each in operations if each.returned_ns is not None]
        assert len(took_ns) == len(operations)
        assert_linearizable(operations, Counter())
        assert counter.getvalue() == load.increments
        print(f"{partition.__name__}: {len(operations)} calls, the longest {max(took_ns) / 1e9:.1f} s")  # noqa: T201

    def _await_catch_up(self) -> None:
        slot = leader(await_full_strength(NAME)).applied_slot or 0
        until(lambda: all((each.applied_slot or 0) >= slot for each in concoord.status().replicas), PATIENCE_S, 0.3)


def port_of(member: MemberStatus) -> int:
    assert member.address is not None
    return member.address.port


def await_other_leader(old: MemberStatus) -> None:
    until(lambda: any(each.is_leader and each.index != old.index for each in concoord.status().replicas), PATIENCE_S)


def leader_hears_no_other_member(cluster: Cluster, old: MemberStatus) -> None:
    host = cluster.host_of(old)
    host.drop(f"iif eth0 ip saddr != {FIRST}")
    await_other_leader(old)


def nobody_hears_the_leader(cluster: Cluster, old: MemberStatus) -> None:
    for host in (cluster.head, *cluster.workers):
        host.drop(f"iif != lo ip saddr {cluster.host_of(old).address}")
    await_other_leader(old)


def leader_reaches_acceptors_but_no_replicas(cluster: Cluster, old: MemberStatus) -> None:
    host = cluster.host_of(old)
    for other in await_full_strength(NAME).replicas:
        if other.index != old.index:
            host.drop(f"ip saddr {cluster.host_of(other).address} tcp dport {port_of(old)}")
            cluster.host_of(other).drop(f"ip saddr {host.address} tcp dport {port_of(other)}")
    await_other_leader(old)
    time.sleep(4)  # Time for the old leader, which hears of no new one, to become a candidate.


def leader_reaches_members_but_no_clients(cluster: Cluster, old: MemberStatus) -> None:
    cluster.host_of(old).drop(f"ip saddr {FIRST} tcp dport {port_of(old)}")
    await_other_leader(old)


def gcs_is_cut_off_during_a_move(cluster: Cluster, old: MemberStatus) -> None:
    plan = find_plan(NAME)
    assert plan is not None
    assert old.node_id is not None
    mark_drained(old.node_id, is_drained=True)
    until(lambda: len(find_layout(plan).nodes) > 3, PATIENCE_S, 0.01)
    cluster.head.drop(f"iif != lo tcp dport {GCS_PORT}")
    time.sleep(5)


def one_way_partitions() -> None:
    cluster = Cluster()
    cluster.check(leader_hears_no_other_member)
    cluster.check(nobody_hears_the_leader)


def partial_partitions() -> None:
    cluster = Cluster()
    cluster.check(leader_reaches_acceptors_but_no_replicas)
    cluster.check(leader_reaches_members_but_no_clients)
    cluster.check(gcs_is_cut_off_during_a_move)
    assert drained_nodes()
    until(lambda: drained_nodes().isdisjoint(member.node_id for member in await_full_strength(NAME).acceptors))
    until(lambda: {event.kind for event in find_events(NAME)} >= {"election", "view change", "move"})
