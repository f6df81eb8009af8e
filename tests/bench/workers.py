"""``make bench ARGS=--workers``: ``.remote()`` in async actors and in tasks, next to one bare async actor."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import ray

import concoord_ray as concoord
from tests.bench.measure import Row, latencies, rows
from tests.bench.refs import bare_actor

_CONTENDERS = 6


async def _increment(counter: Any) -> None:
    await counter.increment.remote()


async def _hold(semaphore: Any) -> None:
    await semaphore.acquire.remote()
    await semaphore.release.remote()


@ray.remote(num_cpus=0)
class _Caller:
    async def repeat(self, use: Callable[[Any], Any], handle: Any, *, n_tasks: int, times: int) -> None:
        async def repeat() -> None:
            for _ in range(times):
                await use(handle)

        await (repeat() if n_tasks == 1 else asyncio.gather(*(repeat() for _ in range(n_tasks))))


@ray.remote
def _burst(counter: Any, n_calls: int) -> None:
    ray.get([counter.increment.remote() for _ in range(n_calls)])


def _in_actors(callers: list[Any], use: Callable[[Any], Any], n_tasks: int, times: int, handle: Any) -> None:
    ray.get([caller.repeat.remote(use, handle, n_tasks=n_tasks, times=times) for caller in callers])


def _in_tasks(n_tasks: int, n_calls: int, counter: Any) -> None:
    ray.get([_burst.remote(counter, n_calls) for _ in range(n_tasks)])


@contextmanager
def _load() -> Iterator[None]:
    """Keep two cores busy, at the niceness of Ray's workers."""
    spinners = [subprocess.Popen([sys.executable, "-c", "import os\nos.nice(15)\nwhile True: pass"]) for _ in range(2)]
    try:
        yield
    finally:
        for spinner in spinners:
            spinner.kill()
            spinner.wait()


def worker_calls(ensemble: str, rounds: int) -> list[Row]:
    """Measure concurrent, contended and single calls."""
    bare = bare_actor()
    counter = concoord.Counter.options(ensemble=ensemble).remote()
    semaphore = concoord.Semaphore.options(ensemble=ensemble).remote(1)
    callers = [_Caller.remote() for _ in range(_CONTENDERS)]

    def compare(title: str, run: Callable[[Any], None], ours: Any, target: float) -> list[Row]:
        base = f"bare: {title}"
        ways = {base: partial(run, bare), title: partial(run, ours)}
        return rows(latencies(ways, rounds=rounds, calls_per_round=1, warm_up=1), base, {title: target})

    alone = partial(_in_actors, callers[:1])
    found = [
        *compare("50 coroutines increment", partial(alone, _increment, 50, 10), counter, 0.4),
        *compare("4 coroutines increment", partial(alone, _increment, 4, 50), counter, 0.8),
        *compare("a coroutine increments", partial(alone, _increment, 1, 200), counter, 0.7),
        *compare("a coroutine acquires", partial(alone, _hold, 1, 100), semaphore, 0.7),
        *compare("six async actors contend", partial(_in_actors, callers, _hold, 1, 20), semaphore, 1.0),
        *compare("100 tasks make one call", partial(_in_tasks, 100, 1), counter, 1.0),
        *compare("500 calls at once in a task", partial(_in_tasks, 1, 500), counter, 0.7),
    ]
    with _load():
        return found + compare("a coroutine acquires, under load", partial(alone, _hold, 1, 100), semaphore, 0.7)
