"""Nodes join, are drained, and die, while clients call: the members stay spread, and nothing is lost.

``python -m tests.integration.membership.test_changing_cluster SCENARIO [ARGUMENT]`` prints the times and the longest
pauses.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

import concoord_ray as concoord
from concoord_ray import EnsembleStatus
from concoord_ray.on_ray.cluster import named_actors
from concoord_ray.on_ray.cluster.placement import placement_groups
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.ray_private.cluster import draining_nodes
from tests.integration.machines import node_of, run_apart
from tests.integration.members import leader
from tests.integration.nodes import SMALL_HEAD, Node, Nodes, can_mount
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(620)]


def say(text: str) -> None:
    sys.stderr.write(f"{time.strftime('%X')} {text}\n")


@contextlib.contextmanager
def load(name: str = "default") -> Iterator[None]:
    """Count and lock meanwhile; then check that no call has failed, that counts are exact, and that tokens grew."""
    counter = concoord.Counter.options(name="counter", ensemble=name, get_if_exists=True).remote()
    lock = concoord.Lock.options(name="lock", ensemble=name, get_if_exists=True).remote()
    before, is_over, pauses_s = counter.getvalue(), threading.Event(), []

    def token() -> int:
        with lock as granted:
            return int(granted)

    def repeat(call: Callable[[], int]) -> list[int]:
        results = [call()]
        while not is_over.wait(0.05):
            began_s = time.monotonic()
            results.append(call())
            pauses_s.append((time.monotonic() - began_s, time.strftime("%X")))
        return results

    with ThreadPoolExecutor(3) as pool:
        calls = (counter.increment, lambda: ray.get(counter.increment.remote(), timeout=60), token)
        running = [pool.submit(repeat, call) for call in calls]
        try:
            yield
        finally:
            is_over.set()
        direct, remote, tokens = (each.result(90) for each in running)
    assert sorted(direct + remote) == list(range(before + 1, counter.getvalue() + 1))
    assert tokens == sorted(set(tokens))
    say(f"{name}: {len(pauses_s)} calls; the longest, in seconds, and its end: {max(pauses_s)}")


def ready(name: str = "default", tolerates: int = 1) -> EnsembleStatus:
    """Wait until the ensemble is ready, and check by the members' own reports that it is spread."""
    began_s = time.monotonic()
    while not (status := concoord.status(name)).is_ready:
        assert time.monotonic() - began_s < 150, status
        time.sleep(0.3)
    say(f"{name}: ready after {time.monotonic() - began_s:.1f} s")
    assert status.tolerates_node_failures == tolerates, status
    assert len(used(status)) > 2 * tolerates
    return status


def used(status: EnsembleStatus) -> set[str]:
    return set(map(node_of, (*status.acceptors, *status.replicas, *status.registries)))


def ids(*nodes: Node) -> set[str]:
    return {node.id for node in nodes}


def test_every_worker_is_replaced_while_clients_call() -> None:
    """With storage. ``two_drains`` deletes nodes of an ensemble without."""
    run_apart(rolling_replacement, "1", "disk", timeout_s=600)


def rolling_replacement(rounds: str, names: str = "memory,disk", how: str = "delete") -> None:
    """Each node ends before its replacement joins, and takes its disk with it."""
    with Nodes(SMALL_HEAD) as cluster:
        workers = [cluster.add() for _ in range(3)]
        for name in names.split(","):
            concoord.init(name, storage=cluster.storage if name == "disk" else None)
        with contextlib.ExitStack() as loads:
            for name in names.split(","):
                loads.enter_context(load(name))
            for _ in range(3 * int(rounds)):
                say("a node is ending")
                getattr(cluster, how)(workers.pop(0))
                say("it has ended")
                workers.append(cluster.add())
                for name in names.split(","):
                    assert used(ready(name)) == ids(*workers)
        assert how == "kill" or any("is drained" in line for line in cluster.reconciler_log())
        if "disk" in names:
            counted = concoord.get("counter", ensemble="disk").getvalue()
            concoord.shutdown("disk")
            concoord.init("disk", storage=cluster.storage)
            assert concoord.get("counter", ensemble="disk").getvalue() == counted
            assert len(ready("disk").acceptors) == 3


def test_an_ensemble_spreads_as_its_cluster_grows() -> None:
    run_apart(growing_cluster, timeout_s=600)


def growing_cluster() -> None:
    """From a lone head; the reconciler is killed during the first move."""
    with Nodes() as cluster:
        ensemble = concoord.init()
        plan = gcs.find_plan("default")
        assert plan is not None
        ready(tolerates=0)
        spot = cluster.add("--num-gpus=1", "--labels=ray.io/market-type=spot")
        until(lambda: max(gcs.find_layout(plan).nodes) >= 100)
        ray.kill(named_actors.find_actor(plan.reconciler_name), no_restart=False)
        assert used(ready(tolerates=0)) == ids(cluster.head, spot)
        assert cluster.command("status", "--wait-ready", "--tolerate=1", "--timeout=1").returncode == 1
        workers = [cluster.add()]
        shown = cluster.command("status", "--wait-ready")
        assert (shown.returncode, "Node failures tolerated: 1." in shown.stdout) == (0, True), shown
        workers.append(cluster.add())
        assert used(ready()) == ids(cluster.head, *workers)
        workers.append(cluster.add())
        with load():
            ensemble.resize(acceptors=5)
            assert used(ready(tolerates=2)) == ids(cluster.head, spot, *workers)
            ensemble.resize(acceptors=3)
            assert cluster.command("drain", cluster.head.id[:8]).returncode == 0
            assert cluster.head.id not in gcs.find_layout(plan).nodes.values()
            assert used(ready()) == ids(*workers)
        assert sum("moving members" in line for line in cluster.reconciler_log()) <= 5, "it flaps"


def test_a_majority_of_the_nodes_is_drained_at_once() -> None:
    run_apart(two_drains, timeout_s=600)


def two_drains() -> None:
    """The spares are in the zones of the drained nodes; the head has room, but is not selected."""
    notice = {"RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "80"}  # Six nodes on two busy cores need more than Ray's 30 s.
    with Nodes(["--labels=zone=h"], notice) as cluster:
        workers = [cluster.add(f"--labels=zone={zone}") for zone in "aabbc"]
        with pytest.raises(concoord.ConfigurationError, match=r"label_selector=.*0 of 6 do"):
            concoord.init(label_selector={"zone": "z"}, timeout_s=1)
        concoord.init(placement="STRICT_SPREAD", label_selector={"zone": "!h"}, failure_domain="zone")
        status = ready()
        assert status.tolerates_domain_failures == 1
        leaving = [node for node in workers[:4] if node.id in used(status)]
        assert len(leaving) == 2
        with load():
            say("two nodes are ending")
            cluster.delete(*leaving)
            assert used(ready()) == ids(*workers) - ids(*leaving)


def test_nodes_return_with_their_volumes() -> None:
    if not can_mount():
        pytest.skip("nodes with disks of their own need mount namespaces")
    run_apart(returning_volumes, timeout_s=600)


def returning_volumes() -> None:
    """Three nodes and no spare: first a planned restart of one, then all die and return in another order."""
    with Nodes(SMALL_HEAD) as cluster:
        workers = [cluster.add() for _ in range(3)]
        os.environ.update(CONCOORD_STORAGE=str(cluster.storage), CONCOORD_PLACEMENT="STRICT_SPREAD")
        with load():
            first = cluster.nodes[node_of(leader(ready()))]
            second = next(node for node in workers if node is not first)
            assert cluster.command("drain", first.id).returncode == 0
            assert not any(each.is_leader and each.node_id == first.id for each in concoord.status().replicas)
            refused = cluster.command("drain", second.id, "--timeout=3")
            assert (refused.returncode, "still needs" in refused.stderr) == (1, True), refused
            assert cluster.command("drain", "--undo", second.id).returncode == 0
            cluster.kill(first)
            assert "counter" in cluster.command("ls", "--ensemble=default").stdout  # A new client finds a registry.
            assert cluster.command("status", "--wait-ready", "--timeout=1").returncode == 1
            until(lambda: any(name.endswith(":request") for name in placement_groups.names_in_use()))
            cluster.add(volume=first.volume)
            status = ready()
        counter = concoord.get("counter")
        counted = counter.getvalue()
        workers = [cluster.nodes[node_of(acceptor)] for acceptor in status.acceptors]
        cluster.kill(*workers)
        for node in (*workers[1:], workers[0]):
            cluster.add(volume=node.volume)
        concoord.init()
        assert any("their data are there" in line for line in cluster.reconciler_log())
        ready()
        with contextlib.suppress(concoord.SessionExpired):  # This process could not renew its lease meanwhile.
            counter.getvalue()
        assert counter.getvalue() == counted


def test_a_full_or_draining_node_gets_refs_and_no_gateway_keeps_it() -> None:
    run_apart(node_without_members, timeout_s=600)


def node_without_members() -> None:
    def count(counter: Any, started: Any) -> Any:
        if started:
            started.touch()
            while started.exists():  # At the latest until the test kills the node.
                time.sleep(0.1)
        ray.get(concoord.Event.remote().wait.remote(timeout=0.5), timeout=60)  # Its ref comes from a gateway.
        return ray.get(counter.increment.remote(), timeout=60)

    def has_gateway() -> bool:
        return any(name.endswith(worker.id) for name in named_actors.all_names("default"))

    with Nodes(["--labels=zone=h"]) as cluster:
        concoord.init(acceptors=1, replicas=1, label_selector={"zone": "h"})
        counter = concoord.Counter.options(name="counter").remote()
        worker = cluster.add(f"--memory={1 << 28}")
        there = NodeAffinitySchedulingStrategy(worker.id, soft=False)
        task = ray.remote(count).options(num_cpus=0, memory=1 << 28, scheduling_strategy=there)
        for expected in (1, 2):
            assert ray.get(task.remote(counter, None), timeout=120) == expected
            assert [each.node_id for each in concoord.status().gateways].count(cluster.head.id) <= 1
            say("a task that has all of the node's memory has ended")
            until(lambda: not has_gateway())
            say("its gateway has retired")
        started = cluster.root / "started"
        last = task.remote(counter, started)
        until(started.exists)
        worker.process.terminate()
        until(draining_nodes)
        started.unlink()
        assert ray.get(last, timeout=120) == 3
        say("a task on the draining node has ended")
        worker.process.wait(90)
        say("the node has ended")


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
