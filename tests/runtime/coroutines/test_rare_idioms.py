"""Exceptions, callbacks, awaitables and deep blocks are those of plain Python, also after a snapshot."""

from __future__ import annotations

import asyncio
import json
import re
import sys
from contextvars import ContextVar, copy_context
from typing import Any

import pytest

from tests.executor.state_machine.log import Log, calling, error
from tests.runtime.coroutines.test_identities import check, nap

LEVEL: ContextVar[Any] = ContextVar("level", default=0)


class Coded(Exception):
    __slots__ = ("code", "unset")
    code: list[int]


class Later:
    def __await__(self) -> Any:
        return nap(3).__await__()


class Idioms:
    async def exceptions(self) -> Any:
        coded, other = Coded(), ValueError()
        coded.code = [1]
        coded.__context__ = KeyError("first")
        other.__context__ = KeyError(re.match("a", "a"))  # It must not fail the snapshot.
        of_json = json.JSONDecodeError("bad", "{", 0)
        vars(of_json)["file"] = "a.json"
        await nap()
        return coded.code, repr(coded.__context__), coded.__suppress_context__, other.args, vars(of_json)

    async def callbacks(self) -> Any:
        seen = []

        def note(_: object) -> None:
            seen.append(LEVEL.get())

        loop = asyncio.get_running_loop()
        LEVEL.set(1)
        first = copy_context()
        loop.call_soon(note, None)
        LEVEL.set(2)
        loop.call_later(0.5, note, None)
        task = asyncio.create_task(nap())
        task.add_done_callback(note, context=first)
        LEVEL.set(3)
        gathered = asyncio.gather(task)
        gathered.add_done_callback(note)
        LEVEL.set(4)
        await gathered
        return seen

    async def awaitables(self) -> Any:
        return await asyncio.gather(Later())

    async def loops(self) -> Any:
        x = [1]
        return [
            await nap(n)
            for n in (1, 2)
            for _ in x
            for _ in x
            for _ in x
            for _ in x
            for _ in x
            for _ in x
            for _ in x
            for _ in x
            for _ in x
            for _ in x
        ]

    async def comparisons(self) -> Any:
        seen = []

        async def noted(number: int) -> int:
            seen.append(number)
            return int(await nap(number))

        return 1 < await noted(2) <= await noted(3) != 4, 5 < await noted(4) < await noted(6), seen

    async def unpacked(self) -> Any:
        return [await each for each in asyncio.as_completed(*[[nap(1)]])]

    async def formats(self) -> Any:
        items = [1]
        return f"{items!r:>5} {await nap(items.pop())} {items}"

    async def ended_generator(self) -> Any:
        async def naps() -> Any:
            yield await nap(1)

        stream = naps()
        return [item async for item in stream], await anext(stream, "ended")

    async def uncancels(self) -> Any:
        task: Any = asyncio.current_task()
        await nap()
        return task.uncancel() if sys.version_info >= (3, 11) else 0

    async def coroutine(self) -> None:
        asyncio.create_task(nap()).get_coro()


@pytest.mark.parametrize(
    "method",
    [
        "exceptions",
        "callbacks",
        "awaitables",
        "loops",
        "comparisons",
        "unpacked",
        "formats",
        "ended_generator",
        "uncancels",
    ],
)
def test_an_idiom_gives_what_it_does_in_asyncio(method: str) -> None:
    check(Idioms, method)


def test_a_task_says_why_it_has_no_coroutine() -> None:
    client = Log().open()
    assert "cannot use Task.get_coro" in str(error(client.ask(calling(client.create(Idioms), "coroutine"))))


def test_an_answered_call_leaves_its_wait_queue() -> None:
    log = Log()
    client = log.open()
    object_id = client.create(Idioms)
    client.park(object_id, "uncancels")
    record: Any = log.machines[0].objects.record(object_id)
    tasks = record.tasks
    assert list(map(len, tasks._wait_queues())) == [1]
    log.pass_time(1)
    assert list(map(len, tasks._wait_queues())) == [0]
