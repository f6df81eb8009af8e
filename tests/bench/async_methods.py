"""Measure async methods: a queue next to the same class as an actor, and a wake-up beside many suspended calls."""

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


def async_methods(ensemble: str, rounds: int) -> list[Row]:
    """Measure both."""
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
    return [*found, *rows(waking, few, {many: 1.4})]
