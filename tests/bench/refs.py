"""The cost of ``.remote()`` where users call it, next to an ``asyncio.Semaphore`` in one bare async actor."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import ray

import concoord_ray as concoord
from tests.bench.measure import Row, Samples, latencies, rows

_CONTENDERS = 6
_TASKS = 200
_FIRST_CALL_TARGET = 4.0
#: Missed, at 1.65, where a turn of all six takes longer than the 20 ms that ``.remote()`` waits: then 97% of the grants
#: also pay for the gateway, and the callers need twice the CPU time that they need with the actor.
_CONTENDED_TARGET = 1.1


def bare_actor(permits: int = 1, **options: Any) -> Any:
    class Bare:  # Pickled by value, like ``Fresh``, so that using it imports nothing.
        def __init__(self) -> None:
            self.permits = asyncio.Semaphore(permits)

        async def acquire(self) -> bool:
            return await self.permits.acquire()

        async def release(self) -> None:
            self.permits.release()

        async def increment(self) -> int:
            return 1

    actor: Any = ray.remote(num_cpus=0, **options)(Bare)
    return actor.remote()


def by_refs(semaphore: Any) -> None:
    ray.get(semaphore.acquire.remote())
    ray.get(semaphore.release.remote())


def directly(semaphore: Any) -> None:
    semaphore.acquire()
    semaphore.release()


def _alone(where: str, bare: Any, semaphore: Any, counter: Any, rounds: int) -> list[Row]:
    found = []
    for what, use, ours in (
        ("acquire and release", by_refs, semaphore),
        ("increment", lambda each: ray.get(each.increment.remote()), counter),
    ):
        name, base = f"{what}, .remote() in {where}", f"bare {what} in {where}"
        ways = {base: partial(use, bare), name: partial(use, ours)}
        found += rows(latencies(ways, rounds=3 * rounds, calls_per_round=30, warm_up=50), base, {name: 1.3})
    return found


class _Contender:
    def repeat(self, use: Callable[[Any], None], semaphore: Any) -> None:
        for _ in range(30):
            use(semaphore)


def _together(bare: Any, semaphore: Any, rounds: int) -> list[Row]:
    actor: Any = ray.remote(num_cpus=0)(_Contender)
    contenders, task = [actor.remote() for _ in range(_CONTENDERS)], ray.remote(by_refs)

    def contend(use: Callable[[Any], None], permits: Any) -> None:
        ray.get([each.repeat.remote(use, permits) for each in contenders])

    def run_tasks(permits: Any) -> None:
        ray.get([task.remote(permits) for _ in range(_TASKS)])

    base, in_refs, direct = (f"six actors contend, {how}" for how in ("bare", ".remote()", "directly"))
    ways = {
        base: partial(contend, by_refs, bare),
        in_refs: partial(contend, by_refs, semaphore),
        direct: partial(contend, directly, semaphore),
    }
    targets = {in_refs: _CONTENDED_TARGET, direct: 0.6}
    found = rows(latencies(ways, rounds=rounds, calls_per_round=1, warm_up=1), base, targets)
    base, in_refs = (f"{_TASKS} short tasks, {how}" for how in ("bare", ".remote()"))
    ways = {base: partial(run_tasks, bare), in_refs: partial(run_tasks, semaphore)}
    return found + rows(latencies(ways, rounds=rounds, calls_per_round=1, warm_up=2), base, {in_refs: 1.1})


def first_call_s(handle: Any, *, is_direct: bool = False, **options: Any) -> float:
    """Measure from the handle's way to a new actor, where it imports the package, to the first result."""

    class Fresh:
        def call(self, handle: Any) -> None:
            if handle is not None and is_direct:
                handle.increment()
            elif handle is not None:
                ray.get(handle.increment.remote())

    actor: Any = ray.remote(num_cpus=0, **options)(Fresh)
    fresh = actor.remote()
    ray.get(fresh.call.remote(None))
    began_s = time.perf_counter()
    ray.get(fresh.call.remote(handle))
    took_s = time.perf_counter() - began_s
    ray.kill(fresh)
    return took_s


def first_calls(ensemble: str, rounds: int) -> list[Row]:
    """Measure the first call of a process that has been given a handle."""
    counter = concoord.Counter.options(name="first hits", ensemble=ensemble).remote()
    base = "bare first call of a process"
    ways = {
        base: partial(first_call_s, bare_actor()),
        "first call of a process, .remote()": partial(first_call_s, counter),
        "first call of a process, direct": partial(first_call_s, counter, is_direct=True),
    }
    for way in ways.values():
        way()  # The bare actor and the gateway have to have started.
    samples = {name: Samples() for name in ways}
    for _ in range(rounds):
        for name, way in ways.items():
            samples[name].rounds.append([way()])
    return rows(samples, base, dict.fromkeys(ways, _FIRST_CALL_TARGET) | {base: 0.0})


def awaited_calls(ensemble: str, rounds: int) -> list[Row]:
    """Measure ``await handle.method.remote()`` in an async actor, as in a Serve deployment, and ``.aio()`` there."""

    class Awaiter:
        async def times_s(self, handle: Any, how: str) -> list[float]:
            call = getattr(handle.increment, how)
            times_s = []
            for _ in range(100):
                began_s = time.perf_counter()
                await call()
                times_s.append(time.perf_counter() - began_s)
            return times_s

        async def holds_s(self, semaphore: Any, how: str) -> list[float]:
            acquire, release = getattr(semaphore.acquire, how), getattr(semaphore.release, how)
            times_s = []
            for _ in range(100):
                began_s = time.perf_counter()
                await acquire()
                await release()
                times_s.append(time.perf_counter() - began_s)
            return times_s

    actor_class: Any = ray.remote(num_cpus=0)(Awaiter)
    awaiter = actor_class.remote()
    counter = concoord.Counter.options(name="awaited hits", ensemble=ensemble).remote()
    semaphore = concoord.Semaphore.options(name="awaited permits", ensemble=ensemble).remote(1)
    bare = bare_actor()
    increments = {
        "bare await in an async actor": (bare, "remote"),
        "await .remote() in an async actor": (counter, "remote"),
        "await .aio() in an async actor": (counter, "aio"),
    }
    by_refs = "acquire and release, await .remote()"
    holds = {
        "bare acquire and release, awaited": (bare, "remote"),
        by_refs: (semaphore, "remote"),
        "acquire and release, await .aio()": (semaphore, "aio"),
    }
    return [
        *_awaited(awaiter.times_s, increments, rounds, targets={}),
        *_awaited(awaiter.holds_s, holds, rounds, targets={by_refs: 1.5}),
    ]


def _awaited(timer: Any, ways: dict[str, tuple[Any, str]], rounds: int, targets: dict[str, float]) -> list[Row]:
    """Measure each way with a method of the awaiting actor. The first way is the counterpart of the others."""
    for way in ways.values():
        ray.get(timer.remote(*way))  # The warm-up.
    samples = {name: Samples() for name in ways}
    for _ in range(rounds):
        for name, way in ways.items():
            samples[name].rounds.append(ray.get(timer.remote(*way)))
    return rows(samples, next(iter(ways)), targets)


def remote_calls(ensemble: str, rounds: int) -> list[Row]:
    """Measure ``.remote()`` in a driver, in tasks and in actors."""
    bare = bare_actor()
    semaphore = concoord.Semaphore.options(name="permits", ensemble=ensemble).remote(1)
    counter = concoord.Counter.options(name="hits", ensemble=ensemble).remote()
    return [
        *_alone("a driver", bare, semaphore, counter, rounds),
        *ray.get(ray.remote(_alone).remote("a task", bare, semaphore, counter, rounds)),
        *_together(bare, semaphore, rounds),
    ]
