"""The same work for a plain actor and for replicated objects. A program imports this after it has set up its tool."""

from __future__ import annotations

import asyncio
import importlib
import uuid
from typing import Any

import ray

import concoord_ray as concoord

PATIENCE_S = 90


@ray.remote(num_cpus=0)
def square(number: int) -> int:
    return number * number


def negate(number: int) -> int:
    return -number


class Tally:
    def __init__(self, total: int = 0) -> None:
        self.total = total

    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    async def add_squares(self, *numbers: int) -> int:
        return self.add(sum(await asyncio.gather(*(square.remote(number) for number in numbers))))

    async def add_later(self, amount: int) -> int:
        future: asyncio.Future[int] = asyncio.Future()
        asyncio.get_running_loop().call_later(0.05, future.set_result, amount)
        return self.add(await asyncio.create_task(asyncio.wait_for(future, PATIENCE_S)))

    async def load(self, module: str) -> None:
        importlib.import_module(module)


Actor: Any = ray.remote(num_cpus=0)(Tally)
Replicated: Any = concoord.replicated(type("Replicated", (Tally,), {"__module__": __name__}))


def use(handle: Any) -> list[int]:
    """Return the results of a plain call, of a call that uses tasks, and of a call that waits."""
    calls = (handle.add, 1), (handle.add_squares, 3), (handle.add_later, 4)
    return [ray.get(method.remote(*arguments), timeout=PATIENCE_S) for method, *arguments in calls]


def check() -> None:
    """Use a plain actor first, so that a failure shows whether Ray itself works beside the tool."""
    assert use(Actor.remote()) == [1, 10, 14]
    tally = Replicated.remote()
    assert use(tally) == [1, 10, 14]
    with concoord.Lock.remote():
        assert tally.add(1) == 15
    assert asyncio.run(tally.add.aio(1)) == 16
    for function, result in (negate, -2), (square, 4):
        assert concoord.durable_map(function, [2], name=uuid.uuid4().hex) == {2: result}
