"""Measure ``durable_map`` next to a driver's own loop, and how long it holds up another object of its ensemble."""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

import ray

import concoord_ray as concoord
from tests.bench.measure import Row, rows, throughputs

_IN_FLIGHT = 16
_NAME = "bench-map"


def _in_own_loop(task: Any, count: int) -> None:
    """Do what a driver does without this package."""
    results = {}
    running: dict[Any, int] = {}
    for item in (*range(count), *[None] * min(count, _IN_FLIGHT)):
        if item is None or len(running) == _IN_FLIGHT:
            (ref,), _ = ray.wait(list(running))
            results[running.pop(ref)] = ray.get(ref)
        if item is not None:
            running[task.remote(item)] = item
    assert len(results) == count


class BareLoops:
    """The least that a replicated class can do for a map. It shows what ``durable_map`` adds to outgoing calls."""

    def __init__(self, task: Any, count: int) -> None:
        self._items = deque(range(count))
        self._results: dict[int, Any] = {}
        self._work = asyncio.gather(*[self._loop(task) for _ in range(_IN_FLIGHT)])

    async def _loop(self, task: Any) -> None:
        while self._items:
            item = self._items.popleft()
            self._results[item] = await task.remote(item)

    async def result(self) -> dict[int, Any]:
        """Return all results."""
        await asyncio.shield(self._work)
        return self._results


def _in_bare_loops(task: Any, count: int) -> None:
    replicated: Any = concoord.replicated(type("Replicated", (BareLoops,), {}))
    assert len(replicated.remote(task, count).result()) == count


def _map(function: Any, count: int, chunksize: int = 1) -> None:
    with contextlib.redirect_stderr(io.StringIO()):
        results = concoord.durable_map(
            function, range(count), name=_NAME, max_in_flight=_IN_FLIGHT, chunksize=chunksize
        )
    assert len(results) == count


def _map_and_forget(function: Any, count: int) -> None:
    _map(function, count)
    concoord.delete(_NAME)


def _longest_wait_ms(work: Callable[[], None]) -> int:
    """Call a counter every 10 ms while ``work`` runs, and return the time of the slowest call."""
    counter = concoord.Counter.remote()
    is_over = threading.Event()
    times_s = []

    def count() -> None:
        while not is_over.wait(0.01):
            began_s = time.perf_counter()
            counter.increment()
            times_s.append(time.perf_counter() - began_s)

    thread = threading.Thread(target=count)
    thread.start()
    try:
        work()
    finally:
        is_over.set()
        thread.join()
    return round(max(times_s) * 1e3)


def durable_maps(ensemble: str, rounds: int) -> list[Row]:
    """Measure tasks of 50 ms, empty tasks, and a million items in a first run and a second."""
    found = []
    with mock.patch.dict(os.environ, CONCOORD_ENSEMBLE=ensemble):
        for text, function, count, target in (
            ("tasks of 50 ms", lambda _: time.sleep(0.05), 1000, 1.04),
            ("empty tasks", lambda _: None, 5000, 2.1),
        ):
            task = ray.remote(function)
            bursts = {f"a driver's loop, {text}": partial(_in_own_loop, task)}
            bursts[f"a method's bare loops, {text}"] = partial(_in_bare_loops, task)
            bursts[f"durable_map, {text}"] = partial(_map_and_forget, task)
            theirs, _, ours = bursts
            found += rows(throughputs(bursts, rounds=min(rounds, 3), calls=count), theirs, {ours: target})
        for text in ("a map of a million items", "its second run"):
            waited_ms = _longest_wait_ms(partial(_map, abs, 1_000_000, 1000))
            found.append(Row.of_count(f"ms that a counter has waited at most, beside {text}", waited_ms, 900))
        concoord.delete(_NAME)
    return found
