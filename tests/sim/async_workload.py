"""Clients of objects whose async methods are suspended in asyncio's primitives, and that time out, cancel or die.

The methods are marked ``@acquires``, and have their effect in their last step. So a call that is not answered has had
none, and the models of a plain counter and a plain buffer apply.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.protocol.commands import Call, Create
from concoord_ray.runtime.methods import acquires, readonly
from tests.sim.threading_workload import CAPACITY
from tests.sim.workload import Ask, Script, Scripts


class SlowCounter:
    """Loses increments unless its lock and its local variables survive whatever happens while it is suspended."""

    def __init__(self) -> None:
        self._value = 0
        self._lock = asyncio.Lock()

    @acquires
    async def increment(self, by: int) -> int:
        async with self._lock:
            seen = self._value
            parts = await asyncio.gather(*(asyncio.sleep(0.004 * part, 1) for part in range(by)))
            await asyncio.sleep(0.001)  # A second sleep has to wait for a turn.
            self._value = seen + sum(parts)
            return self._value

    @readonly
    def getvalue(self) -> int:
        return self._value

    @readonly
    def locked(self) -> bool:
        return self._lock.locked()


class UnlockedCounter:
    """Loses increments unless only one of them is under way at a time."""

    def __init__(self) -> None:
        self._value = 0

    @acquires
    async def increment(self, by: int) -> int:
        seen = self._value
        await asyncio.sleep(0.004 * by)
        self._value = seen + by
        return self._value

    @readonly
    def getvalue(self) -> int:
        return self._value


class AsyncBuffer:
    def __init__(self, capacity: int) -> None:
        self._queue: asyncio.Queue[Any] = asyncio.Queue(capacity)

    @acquires
    async def put(self, item: Any) -> None:
        await self._queue.put(item)

    @acquires
    async def take(self) -> Any:
        return await self._queue.get()


class AsyncScripts(Scripts):
    """Threads that count, put and take. Each call may time out, and then has no effect."""

    objects: tuple[tuple[str, type, tuple[Any, ...]], ...] = (
        ("counter", SlowCounter, ()),
        ("buffer", AsyncBuffer, (CAPACITY,)),
    )
    readers = 0.0

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [(self._count, 2), (self._increment_impatiently, 1), (self._put, 2), (self._take, 2)]

    def _final_state(self, name: str) -> Script:
        yield self._call(name, "counter", "getvalue", readonly=True)
        yield self._call(name, "lock state", "locked", of="counter", readonly=True)

    def _increment_impatiently(self, name: str) -> Script:
        yield self._ask(name, "counter", "increment", 3, timeout_s=self._rng.uniform(0.002, 0.03))

    def _put(self, name: str) -> Script:
        self._writes += 1
        yield self._ask(name, "buffer", "put", f"{self._run_id}-{self._writes}", timeout_s=0.5)

    def _take(self, name: str) -> Script:
        yield self._ask(name, "buffer", "take", timeout_s=0.5)

    def _ask(self, name: str, what: str, method: str, *args: Any, timeout_s: float) -> Ask:
        command = Call(self._ids[what], method, name, encode_arguments(args, {}))
        return Ask(name, what, method, args, command, timeout_s=timeout_s)


class QueuedScripts(AsyncScripts):
    """The same threads, with objects that have a ``max_concurrency``. So most calls are queued before they begin."""

    objects = (("counter", UnlockedCounter, ()), ("buffer", AsyncBuffer, (CAPACITY,)))

    def _creation(self, cls: type, object_name: str, args: tuple[Any, ...]) -> Create:
        return replace(super()._creation(cls, object_name, args), max_concurrency=1 if cls is UnlockedCounter else 2)

    def _final_state(self, name: str) -> Script:
        yield self._call(name, "counter", "increment", 1)  # It would wait for ever if a call had kept its place.
