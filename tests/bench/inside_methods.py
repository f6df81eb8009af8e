"""Measure what ordinary Python costs inside a method, and the bulk methods of containers, next to an async actor."""

from __future__ import annotations

import asyncio
import datetime as dt
import random
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import ray

import concoord_ray as concoord
from tests.bench.measure import Row, latencies, rows

_ACTOR = "async Ray actor"
#: The name and the target of each method of ``Work``.
_METHODS = {
    "awaits": ("10,000 awaits of a helper", 4.0),
    "awaits_of_waiter": ("the same, if the helper contains an await", 4.0),
    "loop": ("a loop of 100,000 in an async method", 1.8),
    "gather": ("gather of 1,000 helpers", 6.0),
    "sleeps": ("200 times sleep(0)", 12.0),
    "times": ("20,000 times time.time()", 5.0),
    "nows": ("20,000 times datetime.now()", 5.0),
    "randoms": ("20,000 times random()", 3.0),
    "instances": ("a set of 20,000 instances", 10.0),
}
_BULK_TARGET = 1.8


class Item:
    """A class that hashes by identity."""

    def __init__(self, number: int) -> None:
        self.number = number


class Work:
    """Methods that take no arguments and return little, so that only their bodies count."""

    def __init__(self) -> None:
        self.noise = np.random.default_rng().random()  # Replicas now seed NumPy before each callback.

    async def _add(self, total: int) -> int:
        return total + 1

    async def _add_or_wait(self, total: int) -> int:
        if total < 0:
            await asyncio.sleep(1)
        return total + 1

    async def awaits(self) -> int:
        """Await a helper that has no await."""
        total = 0
        for _ in range(10_000):
            total = await self._add(total)
        return total

    async def awaits_of_waiter(self) -> int:
        """Await a helper that could suspend, and does not."""
        total = 0
        for _ in range(10_000):
            total = await self._add_or_wait(total)
        return total

    async def loop(self) -> int:
        """Compute in a loop that could suspend, and does not."""
        total = 0
        for number in range(100_000):
            total += number * number
            if total < 0:
                await asyncio.sleep(1)
        return total

    async def gather(self) -> int:
        """Run many short tasks."""
        return sum(await asyncio.gather(*map(self._add, range(1000))))

    async def sleeps(self) -> None:
        """Yield to the event loop."""
        for _ in range(200):
            await asyncio.sleep(0)

    async def times(self) -> None:
        """Read the clock."""
        for _ in range(20_000):
            time.time()

    async def nows(self) -> None:
        """Read the local time."""
        for _ in range(20_000):
            dt.datetime.now()  # noqa: DTZ005

    async def randoms(self) -> None:
        """Draw numbers."""
        for _ in range(20_000):
            random.random()

    async def instances(self) -> int:
        """Hash new instances."""
        return len({Item(number) for number in range(20_000)})


class Containers:
    """A plain actor in place of a ``Map`` and a ``Queue``."""

    def __init__(self) -> None:
        self.items: dict[int, Any] = {}
        self.queue: deque[Any] = deque()

    async def update(self, items: dict[int, Any]) -> None:
        """Set items."""
        self.items.update(items)

    async def put_many(self, items: list[Any]) -> None:
        """Add items."""
        self.queue.extend(items)

    async def get_many(self, count: int) -> list[Any]:
        """Remove items."""
        return [self.queue.popleft() for _ in range(count)]


def _compare(name: str, target: float, ours: Callable[[], object], theirs: Callable[[], object], rounds: int) -> Row:
    samples = latencies({_ACTOR: theirs, name: ours}, rounds=rounds, calls_per_round=3, warm_up=2)
    _, row = rows(samples, _ACTOR, {name: target})
    return row


def _call(actor: Any, method: str, *args: Any) -> Any:
    return ray.get(getattr(actor, method).remote(*args))


def _bulk_methods(ensemble: str, rounds: int) -> list[Row]:
    actor = ray.remote(num_cpus=0)(Containers).remote()
    table: Any = concoord.Map.options(ensemble=ensemble).remote()
    queue: Any = concoord.Queue.options(ensemble=ensemble).remote()
    items = {n: {"id": n, "name": f"row {n}", "score": n / 7} for n in range(20_000)}
    batch = list(items.values())[:5000]
    return [
        _compare(
            "Map.update of 20,000 dicts",
            _BULK_TARGET,
            partial(table.update, items),
            partial(_call, actor, "update", items),
            rounds,
        ),
        _compare(
            "put_many and get_many of 5,000 dicts",
            _BULK_TARGET,
            lambda: (queue.put_many(batch), queue.get_many(len(batch))),
            lambda: (_call(actor, "put_many", batch), _call(actor, "get_many", len(batch))),
            rounds,
        ),
    ]


def inside_methods(ensemble: str, rounds: int) -> list[Row]:
    """Measure each method of ``Work``, and the bulk methods."""
    actor = ray.remote(num_cpus=0)(type("Actor", (Work,), {})).remote()
    decorated: Any = concoord.replicated(type("Replicated", (Work,), {}))
    work = decorated.options(ensemble=ensemble).remote()
    found = [
        _compare(name, target, getattr(work, method), partial(_call, actor, method), rounds)
        for method, (name, target) in _METHODS.items()
    ]
    return found + _bulk_methods(ensemble, rounds)
