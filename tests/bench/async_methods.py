"""What async methods cost: a queue next to the same class as an actor, and a wake-up beside many suspended calls."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import ray

import concoord_ray as concoord
from tests.bench.measure import Row, Samples, rows, throughput_rows, throughputs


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


class Party:
    """A producer or a consumer, as a Ray actor."""

    def repeat(self, channel: Any, count: int, method: str, *args: int) -> None:
        """Make calls, one after the other."""
        for _ in range(count):
            ray.get(getattr(channel, method).remote(*args))


def _stream(producer: Any, consumer: Any, channel: Any, count: int) -> None:
    ray.get([consumer.repeat.remote(channel, count, "get"), producer.repeat.remote(channel, count, "put", 1)])


async def _wake_ups(replicated: Any, rounds: int) -> dict[str, Samples]:
    waiters: set[asyncio.Task[Any]] = set()

    def wait(channel: Any) -> None:
        task = asyncio.ensure_future(channel.get.aio())
        waiters.add(task)
        task.add_done_callback(waiters.discard)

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


def async_methods(ensemble: str, rounds: int) -> list[Row]:
    """Measure both."""
    actor: Any = ray.remote(num_cpus=0)(type("Actor", (Channel,), {}))
    decorated: Any = concoord.replicated(type("Replicated", (Channel,), {}))
    replicated = decorated.options(ensemble=ensemble)
    theirs = "producer and consumer, asyncio.Queue in an actor"
    ours = "producer and consumer, replicated asyncio.Queue"
    party: Any = ray.remote(num_cpus=0)(Party)
    stream = partial(_stream, party.remote(), party.remote())
    streams: dict[str, Callable[[int], object]] = {
        theirs: partial(stream, actor.remote()),
        ours: partial(stream, replicated.remote()),
    }
    found = throughput_rows(throughputs(streams, rounds=rounds, calls=300), theirs, {ours: 1.0})
    waking = asyncio.run(_wake_ups(replicated, rounds))
    few, many = waking
    return [*found, *rows(waking, few, {many: 1.4})]
