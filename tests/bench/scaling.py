"""Measure large values, long queues and a worker's first call, next to the last release and to a plain actor."""

from __future__ import annotations

import functools
import os
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import numpy as np
import ray

import concoord_ray as concoord
from concoord_ray import objects
from tests.bench.event_loops import print_cases, start_ensemble
from tests.bench.last_release import compare, drivers, print_comparison, start_ray
from tests.bench.refs import bare_actor, first_call_s
from tests.executor.state_machine.log import Client, Log, calling

Times = dict[str, list[float]]


def _time_s(call: Callable[[], object], clock: Callable[[], float] = time.perf_counter) -> float:
    began_s = clock()
    call()
    return clock() - began_s


class Arrays:
    """Takes and returns arrays."""

    def __init__(self) -> None:
        self.arrays = {size: np.random.default_rng(0).random(size // 8) for size in (100_000, 1_000_000)}

    def take(self, array: Any) -> int:
        """Return the array's length."""
        return len(array)

    def give(self, size_bytes: int) -> Any:
        """Return an array of this size."""
        return self.arrays[size_bytes]


class AsyncArrays(Arrays):
    """The same as an async actor."""

    async def wait(self) -> None:
        """Make the actor an async one."""


@functools.cache
def _arrays(*, is_actor: bool) -> Any:
    actor_class: Any = ray.remote(num_cpus=0)(AsyncArrays)
    replicated_class: Any = concoord.replicated(type("Own", (Arrays,), {}))
    return (actor_class if is_actor else replicated_class).remote()


def _large_values(*, is_actor: bool) -> Times:
    handle = _arrays(is_actor=is_actor)

    def call(method: Any, argument: Any) -> Any:
        return ray.get(method.remote(argument)) if is_actor else method(argument)

    calls = {
        "a result of 100 kB": partial(call, handle.give, 100_000),
        "a result of 1 MB": partial(call, handle.give, 1_000_000),
        "an argument of 1 MB": partial(call, handle.take, Arrays().arrays[1_000_000]),
    }
    return {measure: [_time_s(each) for _ in range(40)] for measure, each in calls.items()}


def large_values(rounds: int) -> None:
    """Measure direct calls with NumPy arrays. Targets: 0.75 of 1.0.0rc2's time for results, 0.83 for arguments."""
    with drivers() as both:
        for driver in both:
            driver.run(start_ray)
            driver.run(start_ensemble)
        print_cases(both, {"large values": _large_values}, rounds)


@functools.cache
def _filled(cls: type, length: int) -> tuple[Client, int]:
    """Return a session of two state machines without Ray, and a queue with so many items of distinct priorities."""
    client = Log().open()
    queue = client.create(cls)
    for start in range(0, length, 1000):
        _put(client, cls, queue, range(start, start + 1000))
    return client, queue


def _put(client: Client, cls: type, queue: int, priorities: Iterable[int]) -> None:
    if cls is objects.WorkQueue:
        calls = [calling(queue, "put", None, priority=priority) for priority in priorities]
    else:
        calls = [calling(queue, "put_many", [(priority, 0) for priority in priorities])]
    acknowledged = 1, client.seq
    client.log.decide(*(client.entry(call, acknowledged) for call in calls))


def _queue_costs(length: int) -> Times:
    """Return one replica's CPU times for a put with a random priority and a get, per item of batches of 100."""

    def put_and_get(cls: type) -> None:
        client, queue = _filled(cls, length)
        _put(client, cls, queue, [random.randrange(length) for _ in range(100)])
        client.send(calling(queue, "receive_many" if cls is objects.WorkQueue else "get_many", 100))

    kinds = objects.Queue, objects.PriorityQueue, objects.WorkQueue
    return {
        cls.__name__: [_time_s(partial(put_and_get, cls), time.process_time) / 100 / 2 for _ in range(9)]
        for cls in kinds
    }


def long_queues(rounds: int) -> None:
    """Measure queues by their length. Target: at most three times as long at a million items as at a thousand."""
    with drivers() as (now, last):
        # 1.0.0rc2 would take a quarter of an hour to put a million items into a ``PriorityQueue``.
        cases = [(now, 1000), (now, 1_000_000), (last, 1000), (last, 100_000)]
        found: dict[str, dict[str, list[float]]] = {}
        for _ in range(rounds):
            for driver, length in cases:
                for kind, times_s in driver.run(_queue_costs, length).items():
                    found.setdefault(kind, {}).setdefault(f"{driver.name}, {length:,} items", []).extend(times_s)
    for kind, sides in found.items():
        medians = (f"{name}: {statistics.median(times_s) * 1e6:.1f} us" for name, times_s in sides.items())
        print(kind, *medians, sep="; ")


def _start_preloading() -> None:
    os.environ["RAY_preload_python_modules"] = "concoord_ray.preload"  # noqa: SIM112
    start_ray()


@functools.cache
def _counter(*, is_actor: bool) -> Any:
    return bare_actor() if is_actor else concoord.Counter.remote()


def _first_call(*, is_actor: bool) -> Times:
    return {"first call": [first_call_s(_counter(is_actor=is_actor))]}


_PRICE = """
import pathlib, time, ray
def private_mb(): return int(pathlib.Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0]) / 1000
ray_s, ray_mb = time.process_time(), private_mb()
import concoord_ray.preload
print(f"each worker: {time.process_time() - ray_s:.2f} s of CPU time and {private_mb() - ray_mb:.0f} MB,", end=" ")
print(f"after {ray_s:.2f} s and {ray_mb:.0f} MB for Python and Ray")
"""


def preloading(rounds: int) -> None:
    """Measure a worker's first call with ``concoord_ray.preload``, and that of the last release without."""
    with drivers() as both:
        both[0].run(_start_preloading)
        both[1].run(start_ray)
        print_comparison("with preloading", compare(both, _first_call, rounds))
    subprocess.run([sys.executable, "-c", _PRICE], timeout=60, check=True)


PARTS: dict[str, Callable[[int], None]] = {"values": large_values, "queues": long_queues, "preload": preloading}
