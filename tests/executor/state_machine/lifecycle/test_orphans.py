"""An object without a name ends with its job, whatever calls it has open, unless something alive has its handle."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from concoord_ray.executor.state_machine.inspection.outgoing_reports import describe_outgoing
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Condition, Event, Lock, Map
from concoord_ray.protocol.applied import EndedUnfinished, OutlivedJob
from concoord_ray.protocol.callers import Creator, driver_of
from concoord_ray.protocol.commands import CloseSession, Delete, DescribeOutgoing, Ended, ExpireSession, ReferenceChange
from concoord_ray.protocol.outgoing import OutgoingSummary
from concoord_ray.runtime.timer import call_later
from tests.executor.state_machine.lifecycle.test_ended_jobs import (
    JOB,
    OTHER_JOB,
    PROCESS,
    SAME_ID_ELSEWHERE,
    WAS_SILENT,
    create,
    decide,
    keep,
    left_after,
)
from tests.executor.state_machine.log import SECOND_NS, Client, Handle, Log, creation, result
from tests.executor.state_machine.restored import AlwaysRestoredLog


class Store:
    def __init__(self) -> None:
        self.items: asyncio.Queue[int] = asyncio.Queue()

    def fill(self, count: int) -> None:
        for item in range(count):
            self.items.put_nowait(item)

    async def get(self) -> int:
        return await self.items.get()

    async def fill_after(self, gate: Any) -> None:
        await gate.wait.remote()
        self.fill(1)

    def next(self) -> int | None:
        return None if self.items.empty() else self.items.get_nowait()

    def size(self) -> int:
        return self.items.qsize()


class Worker:
    async def loop(self, store: Any, _: Any) -> None:
        while True:
            await store.get.remote()

    async def poll(self, store: Any, other: Any) -> None:
        while True:
            await store.next.remote()
            await other.is_set.remote()

    async def loop_in_task(self, store: Any, stop: Any) -> None:
        self.task = asyncio.create_task(self.loop(store, stop))
        await stop.wait.remote()

    async def pay(self, store: Any, gate: Any) -> None:
        await store.fill_after.remote(gate)

    def know(self, other: Any) -> None:
        self.other = other


class Payment:
    def __init__(self, store: Any, how: str) -> None:
        self.store = store
        self.start(how)

    def start(self, how: str) -> None:
        if how == "task":
            self.task = asyncio.create_task(self.pay())
        elif how == "loop":
            asyncio.get_running_loop().call_later(600, self.refund)
        elif how == "timer":
            call_later(600, self.refund)
        elif how == "finished":
            call_later(600, self.refund).cancel()
            call_later(1, self.start, "")

    async def pay(self) -> None:
        await asyncio.sleep(600)
        await self.store.fill.aio(1)

    def refund(self) -> None:
        self.store.fill.remote(1)


@pytest.fixture
def log() -> Log:
    return AlwaysRestoredLog()


@pytest.fixture
def store(log: Log) -> int:
    return log.open().create(Store, name="store")


def make(driver: Client, cls: type, *args: Any) -> int:
    return int(result(driver.ask(replace(creation(cls, *args), creator=Creator(JOB)))).object_id)


def start_worker(driver: Client, store: int) -> int:
    worker = make(driver, Worker)
    driver.park(worker, "loop", Handle(store), None)
    driver.log.settle()
    return worker


@pytest.mark.parametrize("has_crashed", [False, True])
@pytest.mark.parametrize(("method", "n_left"), [("loop", 19), ("poll", 20), ("loop_in_task", 19)])
def test_a_worker_takes_at_most_one_item_after_its_job(
    log: Log, store: int, method: str, n_left: int, has_crashed: bool
) -> None:
    driver, later = log.open(), log.open()
    driver.park(make(driver, Worker), method, Handle(store), Handle(make(driver, Event)))
    if not has_crashed:
        driver.send(CloseSession())
    for _ in range(5):
        log.decide(*log.offered)
    later.ask(Ended((), only_cluster="green") if has_crashed else Ended((JOB,)))
    (ended,) = log.applied.events_of(EndedUnfinished)
    assert f"its method {method}" in ended.text
    assert "Its job has ended. Give it a name" in ended.text
    log.settle()
    later.call(store, "fill", 20)
    log.settle()
    assert (later.call(store, "size"), left_after(log)) == (n_left, [store])


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_deposit_still_arrives(log: Log, store: int, has_begun: bool) -> None:
    driver = log.open()
    gate = driver.create(Event, name="gate")
    driver.park(make(driver, Worker), "pay", Handle(store), Handle(gate))
    if has_begun:
        log.settle()
    assert left_after(log, JOB) == [store, gate]
    log.settle()
    driver.call(gate, "set")
    log.settle()
    assert driver.call(store, "size") == 1


@pytest.mark.parametrize("keeper", ["nobody", "a deleted object", "a named object", "another job", "detached"])
def test_workers_that_have_each_others_handles_end_unless_one_is_kept(log: Log, store: int, keeper: str) -> None:
    driver = log.open()
    workers = [start_worker(driver, store) for _ in range(3)]
    for index, worker in enumerate(workers):
        driver.call(worker, "know", Handle(workers[index - 1]))
    if keeper == "a named object":
        log.open().create(Map, {"first": Handle(workers[0])}, name="workers")
    elif keeper == "a deleted object":  # It has its handles until its last call has left.
        driver.park(boss := make(driver, Worker), "loop", Handle(store), Handle(workers[0]))
        driver.ask(Delete(boss))
    elif keeper == "another job":
        keep(log.open(), ReferenceChange.ADD, workers[0], OTHER_JOB)
    elif keeper == "detached":
        keep(driver, ReferenceChange.PIN, workers[0], "")
    driver.send(CloseSession())
    left = [each for each in left_after(log, JOB) if each in workers]
    assert left == ([] if keeper in ("nobody", "a deleted object") else workers)


def test_a_named_condition_keeps_its_lock(log: Log) -> None:
    driver = log.open()
    lock = make(driver, Lock)
    condition = driver.create(Condition, Handle(lock), name="changed")
    assert left_after(log, JOB) == [lock, condition]


def test_a_start_ends_only_the_jobs_of_other_clusters(log: Log) -> None:
    create(log.open(), name="seen", ends_with=PROCESS)
    kept = [create(log.open(), SAME_ID_ELSEWHERE), create(log.open(), ""), create(log.open(), name="hits")]
    log.open().ask(Ended((), only_cluster="green"))
    assert left_after(log) == kept


def test_while_its_job_lasts_a_worker_goes_on_and_the_status_names_it(log: Log, store: int) -> None:
    def notes(later_s: int) -> tuple[str, ...]:
        return log.machines[0].usage().notices_at(log.time_ns + later_s * SECOND_NS)

    driver = log.open()
    worker = start_worker(driver, store)
    log.pass_time(3600)
    assert notes(3600) == ()
    keep(driver, ReferenceChange.REMOVE, worker)
    assert notes(50) == ()
    log.pass_time(50)
    (note,) = notes(11)
    assert f"concoord.delete({worker}," in note
    assert left_after(log, OTHER_JOB) == [store, worker]
    assert (left_after(log, JOB), notes(3600)) == ([store], ())


@pytest.mark.parametrize("ensemble", ["here", "recovered"])
def test_the_status_names_what_another_cluster_has_left(log: Log, store: int, ensemble: str) -> None:
    def left_for(cluster: str) -> str:
        moved = StateMachine("here")
        moved.restore(log.machines[0].snapshot())
        moved.moved_to(ensemble)
        summary = describe_outgoing(moved.state, DescribeOutgoing(cluster))
        return msgspec.msgpack.decode(summary, type=OutgoingSummary).of_other_clusters

    driver = log.open()
    counter, worker = create(driver), start_worker(driver, store)
    keep(driver, ReferenceChange.PIN, create(driver), "")
    log.open().create(Map, {"kept": Handle(create(driver))}, name="counters")
    assert left_for("green") == "", "the driver may be a guest"
    decide(log, ExpireSession(driver.session, WAS_SILENT))
    assert (left_for("green"), left_for("blue")) == (f"Worker, object {worker}; Counter, object {counter}", "")


@pytest.mark.parametrize("kind", [Log, AlwaysRestoredLog])
@pytest.mark.parametrize(
    ("how", "named"),
    [
        ("task", "its method pay"),
        ("timer", "the timer Payment.refund"),
        ("loop", "a timer of its event loop"),
        ("finished", ""),
    ],
)
def test_the_log_names_background_work_that_is_cut_short(kind: type[Log], how: str, named: str) -> None:
    log = kind()
    driver = log.open()
    store = driver.create(Store, name="store")
    make(driver, Payment, Handle(store), how)
    driver.call(make(driver, Payment, Handle(store), ""), "start", how)
    make(driver, Payment, None, how)  # It could still look up its payee.
    log.pass_time(2)
    assert left_after(log, JOB) == [store]
    texts = [event.text for event in log.applied.events_of(EndedUnfinished)]
    assert [f"calls: {named}. Its job" in text for text in texts] == ([True] * 3 if named else [])


@pytest.mark.parametrize("ended", [JOB, driver_of(JOB)])
@pytest.mark.parametrize("how", ["task", "timer"])
def test_the_log_and_the_status_name_a_worker_that_outlives_its_job(log: Log, store: int, how: str, ended: str) -> None:
    def notes() -> tuple[str, ...]:
        first, second = (machine.usage().notices_at(log.time_ns) for machine in log.machines)
        assert first == second
        return first

    driver = log.open()
    worker, wanted, idle = (make(driver, Payment, Handle(store), each) for each in (how, how, ""))
    log.open().create(Map, {each: Handle(each) for each in (worker, wanted, idle)}, name="seen")
    keep(log.open(), ReferenceChange.ADD, wanted, OTHER_JOB)
    driver.send(CloseSession())
    assert notes() == ()
    assert {worker, wanted, idle} < set(left_after(log, ended))
    (event,) = log.applied.events_of(OutlivedJob)
    assert "'seen'" in event.text
    assert f"concoord delete {worker} " in event.text
    assert notes() == (event.text,)
    left_after(log, JOB, OTHER_JOB)
    assert not log.applied.events_of(OutlivedJob)
    log.open().ask(Delete(worker))
    (note,) = notes()
    assert f"concoord delete {wanted} " in note
    log.pass_time(601)
    log.settle()
    assert notes() == ()


def pass_through(driver: Client, table: int, count: int) -> list[int]:
    """Put new objects into a map, each in place of the last, and keep no handle of them."""
    object_ids = [create(driver) for _ in range(count)]
    for object_id in object_ids:
        driver.call(table, "__setitem__", "key", Handle(object_id))
        keep(driver, ReferenceChange.REMOVE, object_id)
    return object_ids


def test_a_caller_has_a_minute_to_receive_a_dropped_handle() -> None:
    log = Log()
    driver = log.open()
    table = driver.create(Map, name="table")
    counters = pass_through(driver, table, 100)
    log.pass_time(55)
    assert left_after(log) == [table, *counters]
    log.pass_time(6)
    log.pass_time(61)
    assert left_after(log) == [table, counters[-1]]


def test_the_minute_begins_again_for_a_handle_that_has_come_back() -> None:
    log = Log()
    driver = log.open()
    table = driver.create(Map, name="table")
    first, second, *_ = pass_through(driver, table, 100)
    log.pass_time(55)
    driver.call(table, "__setitem__", "key", Handle(first))
    driver.call(table, "clear")
    log.pass_time(6)
    assert {first, second}.intersection(left_after(log)) == {first}
