"""An unpicklable value that only the event loop holds becomes a TypeError, and costs no object."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from contextvars import ContextVar
from functools import partial
from typing import Any

import pytest

from concoord_ray.protocol.applied import TimerRaised
from concoord_ray.protocol.user_code_faults import FaultKind
from tests.executor.state_machine.log import Client, calling, error, result
from tests.runtime.coroutines.restored import RebornLog
from tests.runtime.pickling.groups.test_caches import SweptLog

EXTRA: ContextVar[Any] = ContextVar("extra")


def numbers() -> Iterator[int]:
    return (number for number in range(3))


class Holder:
    def __init__(self) -> None:
        self.notes: list[Any] = []

    async def _make(self) -> Iterator[int]:
        return numbers()

    async def _fail(self) -> None:
        raise KeyError(numbers())

    async def _add(self, items: Iterator[int]) -> int:
        return sum(items)

    async def _add_later(self, items: Iterator[int]) -> int:
        await asyncio.sleep(0)
        return sum(items)

    def _note(self, value: Any, *_: object) -> None:
        self.notes.append(value)

    async def gathers_result(self) -> Any:
        return await asyncio.gather(self._make(), asyncio.sleep(1))

    async def gathers_future(self) -> Any:
        future: asyncio.Future[Any] = asyncio.Future()
        future.set_result(numbers())
        return await asyncio.gather(future, asyncio.sleep(1))

    async def gathers_exception(self) -> None:
        failure, _ = await asyncio.gather(self._fail(), asyncio.sleep(1), return_exceptions=True)
        assert failure
        raise failure

    async def awaits_later(self) -> Any:
        task = asyncio.create_task(self._make())
        await asyncio.sleep(1)
        return await task

    async def sleeps(self) -> Any:
        return await asyncio.sleep(1, numbers())

    async def starts_late(self, method: str = "_add") -> Any:
        """The loop puts off what is ready after a round of so many steps."""
        for _ in range(500):
            asyncio.get_running_loop().call_soon(int)
        await asyncio.sleep(0)
        return await asyncio.create_task(getattr(self, method)(numbers()))

    async def starts_frame_late(self) -> Any:
        return await self.starts_late("_add_later")

    async def starts_late_in_context(self) -> Any:
        for _ in range(500):
            asyncio.get_running_loop().call_soon(int)
        await asyncio.sleep(0)
        token = EXTRA.set(numbers())
        task = asyncio.create_task(self._add_later(iter([1])))
        EXTRA.reset(token)
        return await task

    async def wakes_late(self) -> Any:
        future: asyncio.Future[Any] = asyncio.Future()
        for _ in range(500):
            asyncio.get_running_loop().call_soon(int)
        asyncio.get_running_loop().call_soon(future.set_result, numbers())
        return await asyncio.gather(future)

    async def loops(self) -> None:
        for _ in enumerate({**dict.fromkeys(range(1000)), "last": numbers()}):
            await asyncio.sleep(1)

    async def uses_at_once(self) -> int:
        made, total = await asyncio.gather(self._make(), self._add(numbers()))
        return sum(made) + total

    def calls_later(self) -> None:
        loop = asyncio.get_running_loop()
        loop.call_later(1, self._note, "before")
        loop.call_later(1, self._note, numbers())
        loop.call_later(1, self._note, "after")

    def calls_when_done(self) -> None:
        task = asyncio.create_task(asyncio.sleep(1))
        for value in ("before", numbers(), "after"):
            task.add_done_callback(partial(self._note, value))

    def calls_in_context(self) -> None:
        for value in ("before", numbers(), "after"):
            EXTRA.set(value)
            asyncio.get_running_loop().call_later(1, self._note, value if type(value) is str else "lost")

    def ends_in_context(self) -> None:
        task = asyncio.create_task(asyncio.sleep(1))
        for value in ("before", numbers(), "after"):
            EXTRA.set(value)
            task.add_done_callback(partial(self._note, value if type(value) is str else "lost"))

    def hoards(self) -> None:
        self.notes.append(numbers())
        asyncio.get_running_loop().call_later(1, self._note, self.notes[0])

    def seen(self) -> list[Any]:
        return self.notes


def sweep(log: SweptLog) -> None:
    """Sweep by the fault record of a snapshot, and then restore one replica."""
    assert [fault.kind for fault in log.faults_in_a_fork()] == [FaultKind.CACHE]
    log.sweep()
    assert log.machines[0].save().faults == []
    log.restore()


@pytest.fixture
def log() -> SweptLog:
    return SweptLog()


@pytest.fixture
def client(log: SweptLog) -> Client:
    return log.open()


@pytest.mark.parametrize(
    ("method", "text"),
    [
        ("gathers_result", r"the result of the task _make \(a generator\)"),
        ("gathers_future", r"the result of a future \(a generator\)"),
        ("gathers_exception", r"the exception of the task _fail \(a KeyError\)"),
        ("awaits_later", "the result of the task _make"),
        ("sleeps", "an argument or a variable of the callback"),
        ("wakes_late", "the result of a future"),
        ("loops", "an item of a suspended for loop"),
        ("starts_late", "an argument of the task _add"),
        ("starts_late_in_context", "the context variable 'extra' of the task _add_later"),
        ("starts_frame_late", r"_add_later at .*test_lost_values.py:\d+ cannot keep the variable 'items'"),
    ],
)
def test_the_await_of_a_lost_value_raises(log: SweptLog, client: Client, method: str, text: str) -> None:
    holder = client.create(Holder)
    client.park(holder, method)
    sweep(log)
    failure = error(log.pass_time(1)[0])
    assert type(failure) is TypeError
    assert re.search(text, str(failure))
    assert client.call(holder, "seen") == []


@pytest.mark.parametrize("method", ["calls_later", "calls_when_done", "calls_in_context", "ends_in_context"])
def test_a_callback_that_has_lost_a_value_is_reported(log: SweptLog, client: Client, method: str) -> None:
    holder = client.create(Holder)
    client.call(holder, method)
    sweep(log)
    log.pass_time(1)
    (raised,) = log.applied.events_of(TimerRaised)
    assert re.search(r"TypeError: .* of the callback _note at .*test_lost_values.py:\d+", raised.traceback)
    assert client.call(holder, "seen") == ["before", "after"]


def test_a_value_that_is_used_within_one_command_may_be_anything() -> None:
    client = RebornLog().open()
    assert result(client.ask(calling(client.create(Holder), "uses_at_once"))) == 6


def test_a_value_in_an_attribute_is_still_a_fault(log: SweptLog, client: Client) -> None:
    client.call(client.create(Holder), "hoards")
    fault = log.machines[0].save().faults[0]
    assert fault.kind is FaultKind.PICKLING
    assert "self.notes[0]" in fault.cause
