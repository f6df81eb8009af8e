"""Measure a method's calls of a worker, and the storing of a ref, next to the same class as an async actor."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

import ray

import concoord_ray as concoord
from tests.bench.measure import Row, latencies, rows, throughputs


class Idler:
    """A worker whose steps are empty."""

    def step(self) -> None:
        """Do nothing."""


class Coordinator:
    """Calls a worker, and keeps a ref."""

    def __init__(self, worker: Any) -> None:
        self._worker = worker

    async def in_a_row(self, count: int) -> None:
        """Make calls one after the other."""
        for _ in range(count):
            await self._worker.step.remote()

    async def at_once(self, count: int) -> None:
        """Make calls that are all under way together."""
        await asyncio.gather(*[self._worker.step.remote() for _ in range(count)])

    def keep(self, refs: list[Any]) -> None:
        """Store refs in the place of the last ones."""
        self._refs = refs


@ray.remote
def _empty_task() -> None:
    pass


class Submitter:
    """Awaits Ray tasks."""

    def __init__(self, task: Any) -> None:
        self._task = task

    async def in_a_row(self, count: int) -> None:
        """Await tasks one after the other."""
        for _ in range(count):
            await self._task.remote()

    async def at_once(self, count: int) -> None:
        """Await tasks that are all under way together."""
        await asyncio.gather(*[self._task.remote() for _ in range(count)])


def _run(method: Any, count: int) -> None:
    ray.get(method.remote(count))


def _store(coordinator: Any, data: bytes) -> None:
    ray.get(coordinator.keep.remote([ray.put(data)]))


def outgoing_calls(ensemble: str, rounds: int, *, is_durable: bool) -> list[Row]:
    """Measure all three."""
    remote: Any = ray.remote(num_cpus=0)
    worker = remote(Idler).remote()
    replicated: Any = concoord.replicated(type("Replicated", (Coordinator,), {}))
    both = {
        "an async actor": remote(type("Actor", (Coordinator,), {})).remote(worker),
        "a method, with storage," if is_durable else "a method": replicated.options(ensemble=ensemble).remote(worker),
    }
    found = []
    for method, text, count, target in (
        ("in_a_row", "in a row", 300, 3.0 if is_durable else 2.0),
        ("at_once", "1,000 at once", 1000, 1.3),
    ):
        bursts = {f"{who} calls a worker, {text}": partial(_run, getattr(it, method)) for who, it in both.items()}
        theirs, ours = bursts
        found += rows(throughputs(bursts, rounds=rounds, calls=count), theirs, {ours: target})
    calls = {f"{who} stores a ref of 10 MB": partial(_store, it, bytes(10**7)) for who, it in both.items()}
    theirs, ours = calls
    return found + rows(latencies(calls, rounds=rounds, calls_per_round=10, warm_up=10), theirs, {ours: 2.0})


def awaited_tasks(ensemble: str, rounds: int) -> list[Row]:
    """Measure a method that awaits empty Ray tasks."""
    remote: Any = ray.remote(num_cpus=0)
    actor = remote(type("Actor", (Submitter,), {})).remote(_empty_task)
    replicated: Any = concoord.replicated(type("Replicated", (Submitter,), {}))
    both = {"an async actor": actor, "a method": replicated.options(ensemble=ensemble).remote(_empty_task)}
    found = []
    for method, text, count in (("in_a_row", "awaits 20 tasks in a row", 20), ("at_once", "gathers 200 tasks", 200)):
        calls = {f"{who} {text}": partial(_run, getattr(it, method), count) for who, it in both.items()}
        theirs, ours = calls
        found += rows(latencies(calls, rounds=rounds, calls_per_round=3, warm_up=3), theirs, {ours: 1.5})
    return found
