"""A laptop uses an ensemble through Ray Client, whose port is the only one that the cluster has open.

``make libraries`` runs this, since with grpcio installed every ``ray start --head`` starts a server for Ray Client.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.api.objects.lookup import list_details
from tests.deploy.hosts import OWN, PATIENCE_S, ROOT, Host, run_behind_filters
from tests.integration.calls.test_like_an_actor import ACTORS, CASES, REPLICATED, get, in_task, outcome, pause, waiting
from tests.integration.drivers import Driver
from tests.integration.members import await_full_strength, leader
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(900)]

ADDRESS = "ray://192.0.2.2:10001"
PATH = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
#: The programs of ``test_like_an_actor`` in which the driver makes or cancels the calls.
LIKE_AN_ACTOR = {
    "the_calls_of_one_caller_run_in_order",
    "the_driver_cancels_a_call_that_a_task_has_made",
    "a_timeout_of_ray_get_cancels_nothing",
    "a_dropped_ref_of_a_call_that_takes_something",
    "an_error_keeps_its_type_and_the_changes_before_it_and_fails_dependent_calls",
}

NOTEBOOK = f"""
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCONT])
import dataclasses, ray, concoord_ray as concoord
ray.init({ADDRESS!r}, log_to_driver=False)

@dataclasses.dataclass
class Item:
    name: str

class Sold(Exception):
    pass

class Shop:
    def echo(self, value):
        return value
    def fail(self):
        raise Sold("out")

for shop in (ray.remote(Shop).remote(), concoord.replicated(Shop).remote()):
    try:
        ray.get(shop.fail.remote())
    except Sold as error:
        print(isinstance(error, ray.exceptions.RayTaskError), ray.get(shop.echo.remote(Item("a"))) == Item("a"))

lock = concoord.get("lock")
try:
    with lock:
        print("holds")
        signal.sigwait([signal.SIGCONT])
except concoord.GrantLost:
    print("told")
print(lock.acquire(blocking=False))
"""


def test_a_laptop_has_all_that_a_driver_has(tmp_path: Path) -> None:
    pytest.importorskip("grpc")
    run_behind_filters(on_a_laptop, tmp_path)


def on_a_laptop() -> None:
    settings = {"CONCOORD_IMPLICIT_START": "0", "CONCOORD_QUORUM_TIMEOUT_S": "60"}
    # With gRPC's handlers for forks, the server that Ray starts for a client dies now and then.
    head = Host(2, {"PYTHONPATH": PATH, "GRPC_ENABLE_FORK_SUPPORT": "0", **settings})
    head.open_only("10001")
    head.start_ray("--head --num-cpus=4 --include-dashboard=false")
    os.environ["RAY_CLIENT_RECONNECT_GRACE_PERIOD"] = "5"
    connect()
    for step in STEPS:
        step(head)


def connect() -> None:
    ray.init(ADDRESS, log_to_driver=False)


STEPS: list[Callable[[Host], None]] = []


@STEPS.append
def the_clusters_own_settings_count(_: Host) -> None:
    with pytest.raises(concoord.ConfigurationError, match="CONCOORD_IMPLICIT_START=0"):
        concoord.Counter.remote()
    config = concoord.init(acceptors=1, replicas=2, timeout_s=PATIENCE_S).config
    assert (config.replicas, config.quorum_timeout_s) == (2, 60)
    with pytest.raises(concoord.ConfigurationError, match="replicas=2, not 3"):
        concoord.init(replicas=3)
    with pytest.raises(concoord.ConfigurationError, match="Run it on a node"):
        concoord.recover()


@STEPS.append
def all_ways_to_call_work(_: Host) -> None:
    async def on_a_loop() -> tuple[int, int]:
        async with lock:
            return await counter.increment.aio(), await counter.increment.remote()

    counter, lock = concoord.Counter.options(name="hits").remote(), concoord.Lock.options(name="lock").remote()
    with lock:
        assert (counter.increment(), get(concoord.get("hits").increment.remote())) == (1, 2)
        assert lock.acquire(timeout=0.1) is False
    assert asyncio.run(on_a_loop()) == (3, 4)
    assert not lock.locked()
    large, values = os.urandom(3 << 20), concoord.Map.remote()
    values["large"] = large
    assert values["large"] == get(values.get.remote("large")) == large
    with pytest.raises(TypeError, match="Do that in a task"):
        values["ref"] = [ray.put(1)]


@STEPS.append
def calls_keep_their_order(_: Host) -> None:
    counter = concoord.Counter.remote()
    for before in range(0, 30, 3):
        counter.increment.remote(ray.put(1))
        between = counter.getvalue.remote()
        counter.increment.remote(2)
        assert (counter.getvalue(), get(between)) == (before + 3, before + 1)


@STEPS.append
def programs_end_as_with_an_actor(_: Host) -> None:
    cases = [case for case in CASES if case.program.__name__ in LIKE_AN_ACTOR]
    assert len(cases) == len(LIKE_AN_ACTOR)
    for case in cases:
        assert (case.program(ACTORS), case.program(REPLICATED)) == (case.of_actor, case.of_replicated), case


@STEPS.append
def a_ref_keeps_the_object_in_its_value(_: Host) -> None:
    box = REPLICATED.plain.remote()
    box.add(concoord.Counter.remote())
    ref = box.pop.remote()
    pause()
    assert get(in_task(increment, get(ref))) == 1
    assert get(in_task(lambda: concoord.Counter.remote(7))).increment() == 8


@STEPS.append
def calls_go_on_when_the_leader_and_the_relay_die(head: Host) -> None:
    shelf, values, counter = REPLICATED.shelf.remote(), concoord.Map.remote(), concoord.Counter.remote()
    changes, served, cancelled = values.watch(), shelf.take.remote(), shelf.take.remote()
    until(lambda: waiting(shelf) == 2)
    with concoord.get("lock"):
        refs = [counter.increment.remote() for _ in range(100)]
        head.run(f"kill -9 {leader(await_full_strength('default')).pid}")
        ray.cancel(cancelled)
        until(lambda: waiting(shelf) == 1)
        shelf.put("item")
        assert (outcome(served), outcome(cancelled)) == ("item", "TaskCancelledError")
        assert sorted(get(refs)) == list(range(1, 101))

        with concoord.lease(PATIENCE_S):  # A busy machine is slow to restart an actor.
            orphaned = shelf.take_for_caller.remote()  # The relay owns the ref of a call that takes something.
            until(lambda: waiting(shelf) == 1)
            head.run("pkill -9 -f '^ray::RelayActor'")
            values["key"] = counter.increment()
            assert next(changes).value == 101
            until(lambda: not waiting(shelf))
    del orphaned
    until(lambda: concoord.status().is_healthy)


@STEPS.append
def a_notebook_gets_its_own_classes_and_loses_its_lock_while_it_sleeps(_: Host) -> None:
    lock = concoord.get("lock")
    laptop = Driver("-c", NOTEBOOK, PYTHONPATH=PATH)
    assert [laptop.line() for _ in range(3)] == ["True True", "True True", "holds"]
    laptop.send_signal(signal.SIGSTOP)
    with lock.holding(timeout=PATIENCE_S):
        laptop.send_signal(signal.SIGCONT)
        assert laptop.finish() == ["told", "False"]


def increment(counter: Any) -> Any:
    return counter.increment()


@STEPS.append
def commands_and_spawned_children_connect_too(_: Host) -> None:
    assert "hits" in Host(1).run(f"concoord ls --ensemble default --address {ADDRESS}")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as children:
        assert children.submit(increment, concoord.get("hits")).result(PATIENCE_S) == 5
    assert concoord.backup(OWN / "backup")


@STEPS.append
def a_lost_connection_starts_no_ensemble_on_the_laptop(head: Host) -> None:
    def is_told() -> bool:
        try:
            concoord.Lock.options(name="lock", get_if_exists=True).remote()
        except Exception as error:
            return "Ray Client has lost its connection" in str(error)
        return False

    lock = concoord.get("lock")
    with pytest.raises(concoord.GrantLost), lock:  # noqa: PT012
        head.run("pkill -9 -f 'ray.util.client.server.*--mode=specific-server'")
        until(is_told)
    ray.shutdown()
    assert is_told()
    connect()
    assert lock.acquire(timeout=PATIENCE_S)


@STEPS.append
def a_shutdown_of_ray_releases_locks_and_unnamed_objects(_: Host) -> None:
    lock = concoord.get("lock")
    with concoord.lease(1e6):
        ray.shutdown()
    connect()
    assert lock.acquire(timeout=PATIENCE_S)
    until(lambda: all(each.name for each in list_details()), interval_s=0.5)
    concoord.shutdown()
    with pytest.raises(concoord.ConfigurationError, match="There is no ensemble"):
        concoord.status()
