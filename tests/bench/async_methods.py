"""Measure async methods: a queue and a scheduler next to the same classes as actors, and a wake-up among many calls.

``python -m tests.bench.async_methods`` measures the scheduler alone.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import enum
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import ray

import concoord_ray as concoord
from tests.bench.measure import Row, Samples, rows, throughput_rows, throughputs

_WAITERS = 100
_HAND_OVER_TARGET = 2.5


class Channel:
    """A queue, as one would write it for a Ray actor."""

    def __init__(self) -> None:
        self._queue: asyncio.Queue[int] = asyncio.Queue(10)

    async def put(self, item: int) -> None:
        """Add an item."""
        await self._queue.put(item)

    async def get(self) -> int:
        """Wait for an item."""
        return await self._queue.get()

    def size(self) -> int:
        """Return the number of items."""
        return self._queue.qsize()


class Priority(enum.Enum):
    """The priority of a request."""

    LOW = 1
    HIGH = 2


@dataclass
class Request:
    """A request that a caller makes to a scheduler."""

    user: str
    resources: dict[str, int]
    priority: Priority


@dataclass(eq=False)
class Waiter:
    """A request that waits for its turn."""

    request: Request
    since: dt.datetime


class Scheduler:
    """The usual scheduler: each release wakes all waiters, and all but one wait again."""

    def __init__(self) -> None:
        self.changed = asyncio.Condition()
        self.waiters: list[Waiter] = []
        self.n_free = 0

    def _next(self) -> Waiter | None:
        return self.waiters[0] if self.n_free else None

    async def acquire(self, request: Request) -> None:
        """Wait for a turn."""
        waiter = Waiter(request, dt.datetime.now(dt.timezone.utc))
        async with self.changed:
            self.waiters.append(waiter)
            await asyncio.wait_for(self.changed.wait_for(lambda: self._next() is waiter), 3600)
            self.waiters.remove(waiter)
            self.n_free -= 1

    async def release(self) -> None:
        """Give the next waiter its turn."""
        async with self.changed:
            self.n_free += 1
            self.changed.notify_all()

    async def n_waiting(self) -> int:
        """Return the number of waiters."""
        return len(self.waiters)


class Party:
    """A producer or a consumer, as a Ray actor."""

    def by_refs(self, channel: Any, count: int, method: str, *args: int) -> None:
        """Make calls by ``.remote()``, one after the other."""
        for _ in range(count):
            ray.get(getattr(channel, method).remote(*args))

    def directly(self, channel: Any, count: int, method: str, *args: int) -> None:
        """Make direct calls, one after the other."""
        for _ in range(count):
            getattr(channel, method)(*args)


def _stream(parties: list[Any], how: str, channel: Any, count: int) -> None:
    producer, consumer = (getattr(party, how) for party in parties)
    ray.get([consumer.remote(channel, count, "get"), producer.remote(channel, count, "put", 1)])


async def _wake_ups(replicated: Any, rounds: int) -> dict[str, Samples]:
    waiters: list[asyncio.Task[Any]] = []

    def wait(channel: Any) -> None:
        waiters.append(asyncio.ensure_future(channel.get.aio()))

    channels = {}
    for count in (10, 10_000):
        channel = channels[f"wake-up beside {count:,} suspended calls"] = await replicated.aio()
        for _ in range(count):
            wait(channel)
        await asyncio.sleep(0)
        await channel.size.aio()  # After all of them.
    samples = {name: Samples() for name in channels}
    for _ in range(rounds):
        for name, channel in channels.items():
            times = []
            for _ in range(50):
                began_s = time.perf_counter()
                await channel.put.aio(1)
                times.append(time.perf_counter() - began_s)
                wait(channel)
            samples[name].rounds.append(times)
    for channel in channels.values():  # That ends the calls sooner than 10,000 cancellations would.
        await asyncio.to_thread(concoord.delete, channel)
    await asyncio.gather(*waiters, return_exceptions=True)
    return samples


async def _hand_overs(schedulers: dict[str, Any], rounds: int) -> dict[str, Samples]:
    """Measure the time from a release until the next waiter has its answer."""
    request = Request("Ada", {"cpus": 4, "gpus": 1}, Priority.HIGH)

    def call(scheduler: Any, method: str, *args: Any) -> asyncio.Future[Any]:
        is_actor = isinstance(scheduler, ray.actor.ActorHandle)
        bound = getattr(scheduler, method)
        answer: Awaitable[Any] = bound.remote(*args) if is_actor else bound.aio(*args)
        return asyncio.ensure_future(answer)

    waiting: dict[str, set[asyncio.Future[Any]]] = {name: set() for name in schedulers}
    samples = {name: Samples() for name in schedulers}
    for _ in range(rounds):
        for name, scheduler in schedulers.items():
            times = []
            for _ in range(30):
                while len(waiting[name]) < _WAITERS:
                    waiting[name].add(call(scheduler, "acquire", request))
                await call(scheduler, "n_waiting")  # After all of them.
                began_s = time.perf_counter()
                await call(scheduler, "release")
                _, waiting[name] = await asyncio.wait(waiting[name], timeout=60, return_when=asyncio.FIRST_COMPLETED)
                times.append(time.perf_counter() - began_s)
            samples[name].rounds.append(times)
    for name, scheduler in schedulers.items():
        for _ in waiting[name]:
            await call(scheduler, "release")
        await asyncio.wait_for(asyncio.gather(*waiting[name]), 60)
    return samples


def scheduler_hand_overs(ensemble: str, rounds: int) -> list[Row]:
    """Measure a scheduler's hand-over among many waiters, next to the same class as an actor."""
    actor: Any = ray.remote(num_cpus=0)(type("Actor", (Scheduler,), {}))
    replicated: Any = concoord.replicated(type("Replicated", (Scheduler,), {}))
    theirs = f"hand-over among {_WAITERS} waiters, asyncio.Condition in an actor"
    ours = f"hand-over among {_WAITERS} waiters, replicated asyncio.Condition"
    schedulers = {theirs: actor.remote(), ours: replicated.options(ensemble=ensemble).remote()}
    return rows(asyncio.run(_hand_overs(schedulers, rounds)), theirs, {ours: _HAND_OVER_TARGET})


def async_methods(ensemble: str, rounds: int) -> list[Row]:
    """Measure all three."""
    actor: Any = ray.remote(num_cpus=0)(type("Actor", (Channel,), {}))
    decorated: Any = concoord.replicated(type("Replicated", (Channel,), {}))
    replicated = decorated.options(ensemble=ensemble)
    theirs = "producer and consumer, asyncio.Queue in an actor"
    ours = "producer and consumer, replicated asyncio.Queue"
    by_refs = f"{ours}, by .remote()"
    party: Any = ray.remote(num_cpus=0)(Party)
    stream = partial(_stream, [party.remote(), party.remote()])
    streams: dict[str, Callable[[int], object]] = {
        theirs: partial(stream, "by_refs", actor.remote()),
        ours: partial(stream, "directly", replicated.remote()),
        by_refs: partial(stream, "by_refs", replicated.remote()),
    }
    found = throughput_rows(throughputs(streams, rounds=rounds, calls=300), theirs, {ours: 1.0, by_refs: 1.0})
    waking = asyncio.run(_wake_ups(replicated, rounds))
    few, many = waking
    return [*found, *rows(waking, few, {many: 1.4}), *scheduler_hand_overs(ensemble, rounds)]


def main() -> None:
    """Print the times of the scheduler."""
    ray.init(address="local", num_cpus=4, include_dashboard=False, log_to_driver=False)
    concoord.init("bench")
    for row in scheduler_hand_overs("bench", rounds=7):
        print(f"{row.measure}: {row.p50_us / 1e3:.1f} ms, {row.ratio:.2f} ({row.ratio_from:.2f} to {row.ratio_to:.2f})")
    concoord.shutdown("bench")


if __name__ == "__main__":
    main()
