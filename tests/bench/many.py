"""Measure many processes that call at once, and a restart with many objects."""

from __future__ import annotations

import asyncio
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import ray

import concoord_ray as concoord
from tests.bench.measure import Row

_ROUND_S = 1.5
_KEYS_AT_ONCE = 1000
_LOCKS = 200


class Caller:
    """A process that makes one direct call after the other."""

    def call(self, counter: Any, for_s: float) -> int:
        """Return how many calls it has made in this time."""
        until_s = time.monotonic() + for_s
        n_calls = 0
        while time.monotonic() < until_s:
            counter.increment()
            n_calls += 1
        return n_calls


def _applied_slot(ensemble: str) -> int:
    return max(replica.applied_slot or 0 for replica in concoord.status(ensemble).replicas)


def many_callers(ensemble: str, rounds: int) -> list[Row]:
    """Measure the calls a second, and how many share a slot."""
    counter = concoord.Counter.options(ensemble=ensemble).remote()
    actor_class: Any = ray.remote(num_cpus=0)(Caller)
    callers = [actor_class.remote() for _ in range(16)]

    def one_round(n_callers: int) -> int:
        return sum(ray.get([caller.call.remote(counter, _ROUND_S) for caller in callers[:n_callers]]))

    one_round(len(callers))
    found = []
    for n_callers in (2, 8, 16):
        first_slot = _applied_slot(ensemble)
        counts = [one_round(n_callers) for _ in range(rounds)]
        n_slots = _applied_slot(ensemble) - first_slot
        found.append(Row.of_count(f"{n_callers} callers: calls a second", statistics.median(counts) // _ROUND_S))
        found.append(Row.of_count(f"{n_callers} callers: calls in a slot", round(sum(counts) / n_slots, 2)))
    return found


class Account:
    """A small object."""

    def __init__(self) -> None:
        self.balance = 0
        self.history: list[int] = []

    def deposit(self, amount: int) -> int:
        """Return the new balance."""
        self.balance += amount
        self.history.append(amount)
        return self.balance


def many_objects(ensemble: str, n_keys: int) -> list[Row]:
    """Measure the creation of named locks, and a restart with so many keys in a family."""
    creations_s = []
    for number in range(_LOCKS):
        began_s = time.perf_counter()
        concoord.Lock.options(name=f"lock {number}", ensemble=ensemble).remote()
        creations_s.append(time.perf_counter() - began_s)
    accounts: Any = concoord.replicated(Account).options(name="accounts", ensemble=ensemble).keyed()

    async def fill() -> None:
        for first in range(0, n_keys, _KEYS_AT_ONCE):
            await asyncio.gather(*(accounts[key].deposit.aio(1) for key in range(n_keys)[first:][:_KEYS_AT_ONCE]))

    asyncio.run(fill())
    waits_s = []
    began_s = time.perf_counter()
    with ThreadPoolExecutor(1) as thread:
        restart = thread.submit(concoord.restart, ensemble)
        while not restart.done():
            called_s = time.perf_counter()
            accounts[0].deposit(1)
            waits_s.append(time.perf_counter() - called_s)
            time.sleep(0.1)
        restart.result()
    took_s = time.perf_counter() - began_s
    assert accounts[0].deposit(0) == 1 + len(waits_s), "a call was lost, or applied twice"
    return [
        Row.of_count("microseconds to create a named Lock", round(statistics.median(creations_s) * 1e6)),
        Row.of_count(f"seconds for restart() with {n_keys:,} keys", round(took_s, 1)),
        Row.of_count("seconds for which a call has waited in it", round(max(waits_s), 1)),
    ]
