"""Background tasks and suspended calls through upgrades and outages."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import pytest

from concoord_ray.objects import Queue
from concoord_ray.protocol.commands import Cancel
from concoord_ray.protocol.reports import decode_upgrade_report
from concoord_ray.runtime.methods import acquires
from tests.executor.state_machine.log import Client, Handle, calling, error, result, upgrading
from tests.runtime.coroutines.restored import RebornLog


class Base:
    _work: Any

    def __init__(self, main: str = "_work") -> None:
        self.jobs: asyncio.Queue[Any] = asyncio.Queue()
        self.events: list[str] = []
        self.main = main
        self.start()

    def start(self) -> None:
        self.task = asyncio.create_task(getattr(self, self.main)())

    async def _gathers(self) -> None:
        await asyncio.gather(self._work())

    async def _waits(self) -> None:
        await asyncio.wait_for(self._work(), 1000)

    async def _groups(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._work())

    def _stopped(self) -> None:
        self.events.append("stopped")

    async def submit(self) -> Any:
        future = asyncio.get_running_loop().create_future()
        self.jobs.put_nowait(future)
        return await future, self.events


class Old(Base):
    async def _work(self) -> None:
        try:
            while True:
                (await self.jobs.get()).set_result("old")
        finally:
            await asyncio.sleep(0)
            self._stopped()


class New(Base):
    async def _work(self) -> None:
        while True:
            (await self.jobs.get()).set_result("new")


def replace(worker: Any) -> None:
    worker.task.cancel()
    worker.start()


@pytest.fixture
def client() -> Client:
    return RebornLog().open()


@pytest.mark.parametrize("main", ["_work", "_gathers", "_waits", *(["_groups"] if sys.version_info >= (3, 11) else [])])
def test_a_task_keeps_its_code_until_migrate_starts_it_anew(client: Client, main: str) -> None:
    def upgrade(migrate: Any) -> list[str]:
        *_, report = result(client.ask(upgrading(worker, New, migrate, force=True)))
        return [tasks.place.partition(" at ")[0] for tasks in decode_upgrade_report(report).older]

    worker = client.create(Old, main)
    assert upgrade(None) == ["Old._work"]
    assert client.call(worker, "submit") == ("old", [])
    assert upgrade(replace) == []
    assert client.call(worker, "submit") == ("new", ["stopped"])


FAREWELL = "farewell"


def test_a_cancelled_task_keeps_a_global_that_the_new_code_lacks(client: Client) -> None:
    class Polite(Base):
        async def _work(self) -> None:
            try:
                await self.jobs.get()
            finally:
                self.events.append(FAREWELL)

    worker = client.create(Polite)
    client.upgrade(worker, New, replace)
    assert client.call(worker, "submit") == ("new", ["farewell"])


def test_a_failed_migration_neither_starts_nor_cancels_a_task(client: Client) -> None:
    def fails(worker: Any) -> None:
        replace(worker)
        raise KeyError

    worker = client.create(Old)
    assert type(error(client.ask(upgrading(worker, New, fails)))) is KeyError
    assert client.call(worker, "submit") == ("old", [])


def test_migrate_may_start_the_first_task_from_a_function_of_its_own(client: Client) -> None:
    class Idle:
        pass

    def begin(worker: Any) -> None:
        async def main() -> None:
            await worker._work()

        vars(worker).update(jobs=asyncio.Queue(), events=[], task=asyncio.create_task(main()))

    worker = client.create(Idle)
    client.upgrade(worker, New, begin)
    assert client.call(worker, "submit") == ("new", [])


def test_a_class_without_public_methods_may_start_a_task(client: Client) -> None:
    class Ticker:
        def __init__(self, other: Any) -> None:
            self._task = asyncio.create_task(self._tick(other))

        async def _tick(self, other: Any) -> None:
            other.put.remote(await asyncio.sleep(1, "tick"))

    ticks = client.create(Queue)
    client.create(Ticker, Handle(ticks))
    client.log.pass_time(2)
    assert client.finish(calling(ticks, "get")) == "tick"


class Topic:
    def __init__(self) -> None:
        self.queues: list[asyncio.Queue[str]] = [asyncio.Queue(1) for _ in range(3)]
        self.queues[1].put_nowait("earlier")

    async def publish(self) -> None:
        for queue in self.queues:
            await queue.put("news")

    @acquires
    async def publish_for_caller(self) -> None:
        await self.publish()

    def drain(self) -> list[str | None]:
        return [None if queue.empty() else queue.get_nowait() for queue in self.queues]


@pytest.mark.parametrize(("method", "rest"), [("publish", "news"), ("publish_for_caller", None)])
def test_a_call_that_its_client_has_given_up_goes_on_unless_it_takes(client: Client, method: str, rest: Any) -> None:
    topic = client.create(Topic)
    client.send(Cancel(client.park(topic, method), is_abandoned=True))
    assert client.call(topic, "drain") == ["news", "earlier", None]
    assert list(map(result, client.send(calling(topic, "drain")))) == [[None, rest, rest]]
