"""The search at a suspension is cheap, and still lets a steady stream of calls have its snapshots."""

from __future__ import annotations

import asyncio
import datetime as dt
import enum
import re
from dataclasses import dataclass
from typing import Any
from unittest import mock

import pytest

from concoord_ray.executor.state_machine.effects import effects
from concoord_ray.runtime.coroutines import tasks
from tests.executor.state_machine.log import Log, calling, error, result
from tests.runtime.coroutines.restored import RebornLog


class Priority(enum.Enum):
    HIGH = 1


@dataclass(eq=False)
class Waiter:
    number: int
    priority: Priority
    since: dt.datetime


class Scheduler:
    def __init__(self) -> None:
        self.changed = asyncio.Condition()
        self.turn = -1

    async def by_wait_for(self, number: int) -> int:
        waiter = Waiter(number, Priority.HIGH, dt.datetime.now(dt.timezone.utc))
        async with self.changed:
            await asyncio.wait_for(self.changed.wait_for(lambda: self.turn == waiter.number), 1000)
        return number

    async def by_loop(self, number: int) -> int:
        waiter = Waiter(number, Priority.HIGH, dt.datetime.now(dt.timezone.utc))
        async with self.changed:
            while self.turn != waiter.number:
                await self.changed.wait()
        return number

    async def with_late_match(self) -> str:
        async with self.changed:
            await self.changed.wait_for(lambda: self.turn == 1)
            found: Any = re.match("a", "a")
            await self.changed.wait_for(lambda: self.turn == 2)
            return str(found.group())

    async def advance(self) -> None:
        async with self.changed:
            self.turn += 1
            self.changed.notify_all()


def test_a_waiter_that_only_asyncio_has_woken_is_not_searched_again() -> None:
    client = Log().open()
    scheduler = client.create(Scheduler)
    for number in range(10):
        client.park(scheduler, "by_wait_for", number)
    with mock.patch.object(tasks, "make_frames_picklable", side_effect=AssertionError):
        assert list(map(result, client.send(calling(scheduler, "advance")))) == [None, 0]
    assert client.log.machines[0].state.sessions.n_parked == 9


@pytest.mark.parametrize("method", ["by_wait_for", "by_loop"])
def test_dataclasses_enums_and_times_need_no_pickler(method: str) -> None:
    client = Log().open()
    scheduler = client.create(Scheduler)
    with mock.patch.object(effects, "is_savable", side_effect=AssertionError):
        client.park(scheduler, method, 1)
        client.call(scheduler, "advance")
        assert list(map(result, client.send(calling(scheduler, "advance")))) == [None, 1]


def test_a_frame_that_has_moved_on_to_another_await_of_asyncio_is_searched() -> None:
    client = RebornLog().open()
    scheduler = client.create(Scheduler)
    client.park(scheduler, "with_late_match")
    client.call(scheduler, "advance")
    _, refused = client.send(calling(scheduler, "advance"))
    assert "cannot keep the variable 'found'" in str(error(refused))


class Jobs:
    def __init__(self) -> None:
        self.queue: asyncio.Queue[str] = asyncio.Queue()

    async def put(self, job: str) -> None:
        await self.queue.put(job)

    async def take(self, worker: str) -> tuple[int, str]:
        left_over: Any = list(re.finditer("[0-9]+", worker))
        number = int(left_over[0].group())
        return number, await self.queue.get()

    async def take_with_generator(self) -> tuple[str, int]:
        numbers = (number for number in range(3))
        return await self.queue.get(), next(numbers)


def test_a_steady_stream_of_unpicklable_values_leaves_every_snapshot_whole_and_loses_no_job() -> None:
    client = RebornLog().open()
    jobs = client.create(Jobs)
    client.park(jobs, "take", "worker 0")
    for number in range(10):
        client.park(jobs, "take", f"worker {number + 1}")
        assert "the variable 'numbers'" in str(error(client.ask(calling(jobs, "take_with_generator"))))
        assert client.log.machines[0].save().faults == []
        replies = client.send(calling(jobs, "put", f"job {number}"))
        assert list(map(result, replies)) == [None, (number, f"job {number}")]
