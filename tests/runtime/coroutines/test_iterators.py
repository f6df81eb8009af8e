"""A suspended ``for`` loop goes on as on asyncio's own loop, also on a replica that is restored at every await."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Iterable
from typing import Any

import pytest

from tests.executor.state_machine.log import result
from tests.runtime.coroutines.restored import RebornLog


class Loops:
    def __init__(self, pause_s: float) -> None:
        self.pause_s = pause_s

    async def _take(self, items: Iterable[Any]) -> Any:
        for item in items:
            await asyncio.sleep(self.pause_s)
            return item
        return None

    async def follows(self, kind: type, view: str, direction: Any) -> list[Any]:
        table = kind(a=0, b=0, c=0)
        seen = []
        for item in direction(getattr(table, view)()):
            seen.append(item)
            await asyncio.sleep(self.pause_s)
            table["a"] += 1
            table["c"] += 10
        return seen

    async def goes_back(self) -> list[int]:
        seen = []
        for item in reversed(deque([1, 2, 3])):
            await asyncio.sleep(self.pause_s)
            seen.append(item)
        return seen

    async def zips(self) -> list[Any]:
        keys = iter(dict.fromkeys("abcdef"))
        seen = []
        for pair in zip(keys, keys, strict=True):
            await asyncio.sleep(self.pause_s)
            seen.append(pair)
        return seen

    async def nests(self) -> list[Any]:
        keys = enumerate(dict.fromkeys("abcdef"))
        return [(key, await self._take(keys)) for key in keys]

    async def shares(self) -> Any:
        keys = iter(dict.fromkeys("abc"))
        return await asyncio.gather(self._take(keys), self._take(keys))

    async def goes_on_later(self) -> list[str]:
        keys = iter(dict.fromkeys("abc"))
        return [await self._take(keys), *keys]


def check(method: str, *arguments: Any) -> None:
    log = RebornLog()
    client = log.open()
    client.park(client.create(Loops, 1), method, *arguments)
    (reply,) = [reply for _ in range(3) for reply in log.pass_time(1)]
    assert result(reply) == asyncio.run(getattr(Loops(0), method)(*arguments))


@pytest.mark.parametrize("direction", [iter, reversed])
@pytest.mark.parametrize("view", ["keys", "values", "items"])
@pytest.mark.parametrize("kind", [dict, OrderedDict])
def test_a_loop_sees_the_values_that_a_dict_has_now(kind: type, view: str, direction: Any) -> None:
    check("follows", kind, view, direction)


def test_a_loop_may_go_backwards_through_a_deque() -> None:
    check("goes_back")


@pytest.mark.parametrize("method", ["zips", "nests", "shares", "goes_on_later"])
def test_all_who_share_an_iterator_go_on_together(method: str) -> None:
    check(method)
