"""Loops and awaits that do not suspend are cheap, and still mean what they do in Python."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import mock

import pytest

from concoord_ray.runtime.coroutines import frames
from tests.executor.state_machine.log import Log, result
from tests.runtime.coroutines.restored import RebornLog


class Countdown:
    """An iterable whose iterator has no ``__iter__``, which a ``for`` does not need."""

    def __iter__(self) -> Any:
        return Remainder()


class Remainder:
    n_left = 3

    def __next__(self) -> int:
        if not self.n_left:
            raise StopIteration
        self.n_left -= 1
        return self.n_left


class Looper:
    async def _add(self, total: int) -> int:
        return total + 1

    async def _add_or_wait(self, total: int) -> int:
        if total < 0:
            await asyncio.sleep(1)
        return total + 1

    async def count(self, helper: str) -> int:
        total = 0
        for _ in range(100):
            total = await getattr(self, helper)(total)
        return total

    async def visit(self, items: Any, stop_at: int) -> list[Any]:
        seen: list[Any] = []
        for item in items:
            if item == stop_at:
                break
            await asyncio.sleep(1)
            seen.append(item)
        else:
            await asyncio.sleep(1)
            seen.append("else")
        return seen


@pytest.mark.parametrize("helper", ["_add", "_add_or_wait"])
def test_a_loop_of_awaits_looks_its_helper_up_once_and_retains_nothing(helper: str) -> None:
    client = Log().open()
    looper = client.create(Looper)
    init = frames.Definition.__init__
    with mock.patch.object(frames.Definition, "__init__", autospec=True, side_effect=init) as made:
        assert client.call(looper, "count", helper) == 100
    assert made.call_count < 10
    assert frames.awaited_definitions == {}


@pytest.mark.parametrize("items", [Countdown(), [2, 1, 0], range(2, -1, -1), dict.fromkeys([2, 1, 0])])
@pytest.mark.parametrize(("stop_at", "seen"), [(0, [2, 1]), (-1, [2, 1, 0, "else"])])
def test_a_loop_resumes_in_its_body_and_in_its_else(items: Any, stop_at: int, seen: list[Any]) -> None:
    client = RebornLog().open(ttl_s=100)
    client.park(client.create(Looper), "visit", items, stop_at)
    (reply,) = [reply for _ in range(4) for reply in client.log.pass_time(1.1)]
    assert result(reply) == seen
