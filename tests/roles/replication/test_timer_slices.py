"""Repeated timers get a bounded share of the time, and all else stays on time. The time here is simulated."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.objects.semaphores import Semaphore
from concoord_ray.objects.values import Map
from concoord_ray.protocol.applied import SliceWanted
from concoord_ray.protocol.commands import Delete
from concoord_ray.protocol.decoding import decode_batch
from concoord_ray.runtime.methods import readonly
from tests.executor.state_machine.log import calling, result
from tests.executor.state_machine.restored import RestoredLog
from tests.support.cluster import TICK_S, Client, Cluster


class Poller:
    def __init__(self) -> None:
        self.woken: list[float] = []

    async def start(self, delay_s: float, n_tasks: int = 1) -> None:
        self.tasks = [asyncio.create_task(self.poll(delay_s)) for _ in range(n_tasks)]

    async def poll(self, delay_s: float) -> None:
        while True:
            await asyncio.sleep(delay_s)
            self.woken.append(delay_s)

    async def sleep_twice(self) -> str:
        await asyncio.sleep(0.01)
        await asyncio.sleep(0.01)
        return "slept"

    def repeat(self, delay_s: float, n_next: int = 1) -> None:
        self.woken.append(delay_s)
        for _ in range(n_next):
            concoord.call_later(delay_s, self.repeat, delay_s, n_next)

    def note_later(self, delay_s: float) -> None:
        concoord.call_later(delay_s, self.note, delay_s)

    def note(self, delay_s: float) -> None:
        self.woken.append(delay_s)

    @readonly
    def get(self) -> list[float]:
        return self.woken


@pytest.fixture
def client() -> Client:
    """A client of an ensemble in which a timer takes 1 ms, so that 160 of them a second fit into the share."""
    cluster = Cluster()
    for node in cluster.nodes.values():
        node.timer_ns = 1_000_000
    return cluster.client()


def started(client: Any, method: str, *args: Any) -> int:
    poller: int = client.create(Poller)
    client.call(poller, method, *args)
    return poller


def wake_ups(client: Client, pollers: list[int], seconds: float) -> list[int]:
    """Let time pass, and return how often each object has woken meanwhile."""
    before = [len(client.read(poller, "get")) for poller in pollers]
    client.cluster.run(seconds)
    return [len(client.read(poller, "get")) - count for poller, count in zip(pollers, before, strict=True)]


def note_of(cluster: Cluster) -> str:
    core = cluster.leader.core
    return core.batcher.timer_slices.describe_polling(core.clock.now_ns(cluster.now_s))


def test_objects_that_poll_share_a_fifth_of_the_time_in_short_turns_however_many_tasks_they_have(
    client: Client,
) -> None:
    pollers = [started(client, method, 0.01) for method in ("start", "repeat") * 20]
    pollers.append(started(client, "start", 0.01, 50))
    client.cluster.run(0.2)
    learner = client.cluster.leader.core.replica.learner
    first_slot = learner.next_slot
    counts = wake_ups(client, pollers, 1.0)
    assert 120 <= sum(counts) <= 200
    assert max(counts) - min(counts) <= 2
    values = filter(None, map(learner.value_of, range(first_slot, learner.next_slot)))
    assert max(len(decode_batch(value).time_slice or ()) for value in values) == 2


def test_timeouts_and_rare_timers_are_on_time_beside_pollers(client: Client) -> None:
    for _ in range(100):
        started(client, "repeat", 0.01)
    rare = started(client, "start", 0.19)
    once = started(client, "note_later", 0.5)
    wait = client.submit(calling(client.create(Semaphore, 0), "acquire", timeout=0.5))
    client.cluster.settle()
    assert wake_ups(client, [once], 0.5 + TICK_S) == [1]
    assert client.result(wait) is False
    assert wake_ups(client, [rare], 1.4)[0] >= 6


def test_a_call_with_a_few_short_sleeps_passes_the_objects_that_have_long_polled_as_often(client: Client) -> None:
    for _ in range(30):
        started(client, "repeat", 0.01)
    sleeper = client.create(Poller)
    client.cluster.run(3.0)
    for _ in range(10):
        call = client.submit(calling(sleeper, "sleep_twice"))
        client.cluster.run(5 * TICK_S)
        assert client.result(call) == "slept"


def test_the_last_sleeps_of_calls_are_not_held_to_the_share(client: Client) -> None:
    sleeper = client.create(Poller)
    calls = [client.submit(calling(sleeper, "sleep_twice")) for _ in range(200)]
    client.cluster.run(0.3)
    assert client.ended.keys() >= set(calls)


def test_pollers_go_on_after_a_failover_that_loses_a_turn(client: Client) -> None:
    cluster = client.cluster
    poller = started(client, "start", 0.09)
    cluster.run(0.2)
    cluster.cut.add(cluster.leader.me)
    cluster.run(3.0)
    cluster.heal()
    cluster.run(0.5)
    assert wake_ups(client, [poller], 1.0) == [10]


def test_the_status_names_the_objects_that_poll_until_they_stop(client: Client) -> None:
    cluster = client.cluster
    started(client, "start", 0.5)
    client.submit(calling(client.create(Poller), "sleep_twice"))
    cluster.run(3.0)
    assert note_of(cluster) == ""
    poller = started(client, "start", 0.05)
    cluster.run(2.5)
    assert note_of(cluster).startswith(f"These objects poll: {cluster.leader.executor.effects.named(poller)}. ")
    assert "asyncio.Event" in note_of(cluster)
    client.submit(Delete(poller))
    cluster.run(4.0)
    assert note_of(cluster) == ""


def pass_time(log: RestoredLog, seconds: float, *turn: int) -> Any:
    log.time_ns += round(seconds * 1e9)
    return log.decide(time_slice=turn)


def test_a_timer_does_not_overtake_an_earlier_one_of_its_object_that_waits_for_a_turn() -> None:
    log = RestoredLog()
    client = log.open()
    poller = started(client, "repeat", 0.01)
    client.call(poller, "note_later", 0.5)
    for seconds in (0.1, 0.1, 0.1, 1.0):
        pass_time(log, seconds)
    assert result(client.read(poller, "get")) == [0.01, 0.01, 0.01, 0.5]


def test_the_items_of_a_map_expire_without_a_turn() -> None:
    log = RestoredLog()
    client = log.open()
    items = client.create(Map)
    for ttl_s in (1.0, 2.0):
        client.call(items, "put", ttl_s, "value", ttl=ttl_s)
    pass_time(log, 1.5)
    assert log.applied.next_deadline_ns is not None
    assert not log.applied.events_of(SliceWanted)


def test_a_restored_replica_fires_the_same_timers_in_any_turns() -> None:
    rng = random.Random(1)
    log = RestoredLog()
    client = log.open()
    pollers = [started(client, "start", 0.01 * n, n) for n in (1, 2, 3)]
    for poller in pollers:
        client.call(poller, "repeat", 0.015)
    for step in range(60):
        if step % 7 == 0:
            log.restore()
        pass_time(log, rng.random() / 50, *rng.choices(pollers, k=rng.randrange(4)))
        for poller in pollers:
            client.read(poller, "get")  # It compares the replicas.
    assert all(len(result(client.read(poller, "get"))) > 15 for poller in pollers)


def test_timers_that_multiply_in_turns_are_a_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.executor.state_machine.timers.timers._MAX_OVERDUE", 10)
    log = RestoredLog()
    poller = started(log.open(), "repeat", 0.0, 2)
    for _ in range(9):
        pass_time(log, 0.01, poller)
    with pytest.raises(concoord.Overloaded, match="grown in number"):
        pass_time(log, 0.01, poller)


def test_objects_with_timers_are_compared_a_few_at_a_time_and_all_in_the_end() -> None:
    log = RestoredLog()
    client = log.open()
    pollers = {started(client, "repeat", 0.01) for _ in range(50)}
    log.decide(compares=True)
    compared = []
    for _ in range(2):
        log.pass_time(0.02)
        assert (log.applied.compare_at_ns or 0) - log.time_ns > 0.2e9
        log.decide(compares=True)
        assert log.applied.uncompared_slot == log.applied.next_slot, "a backup would wait for the rest"
        compared.append(pollers & log.applied.digests[-1].states.keys())
    assert [len(objects) for objects in compared] == [32, 32]
    assert compared[0] | compared[1] == pollers
