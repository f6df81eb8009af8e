"""Measure the calls that objects make of each other, and what they cost everybody else.

``python -m tests.bench --objects`` measures only these, and ``--objects NAME`` only one of ``MEASURES``.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
import timeit
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from typing import Any

import ray

import concoord_ray as concoord
from tests.bench.measure import Row, Samples, latencies, rows

_DIRECT = "a client's direct write"
#: A method makes so many calls for one sample. Its client's own call is then a small part of the time.
_CALLS_PER_SAMPLE = 20
_AT_ONCE = 1000
_WAITING_KEYS = 10_000
_PAST_CALLERS = 100_000
_SLOW_CALLS = 300
_SLOW_S = 0.01
_LARGE_BYTES = 2_000_000


class Caller:
    """An object that calls others."""

    is_playing = False

    async def one_by_one(self, counter: Any, count: int) -> None:
        """Await each call before the next."""
        for _ in range(count):
            await counter.increment.remote()

    async def all_at_once(self, counter: Any, count: int) -> None:
        """Await all calls together."""
        await asyncio.gather(*[counter.increment.remote() for _ in range(count)])

    def send(self, counter: Any) -> None:
        """Make one call."""
        counter.increment.remote()

    async def play(self, other: Any) -> None:
        """Call an object that calls back, until ``stop``."""
        self.is_playing = True
        while self.is_playing:
            await other.call_back.remote(self)

    async def call_back(self, other: Any) -> None:
        """Call the caller."""
        await other.touch.remote()

    def touch(self) -> None:
        """Do nothing."""

    def stop(self) -> None:
        """End ``play``."""
        self.is_playing = False

    async def catch_all(self, jobs: Any) -> None:
        """Take jobs until ``stop``, whatever fails."""
        self.is_playing = True
        while self.is_playing:
            with contextlib.suppress(Exception):
                async with jobs.processing():
                    pass

    def compute(self, n_steps: int) -> None:
        """Keep the executor busy."""
        sum(range(n_steps))

    async def flood(self, other: Any, n_steps: int) -> None:
        """Await many slow calls together."""
        await asyncio.gather(*[other.compute.remote(n_steps) for _ in range(_SLOW_CALLS)])

    def double(self, family: Any, key: int, data: bytes) -> None:
        """Call two more keys, which do the same."""
        for child in (2 * key, 2 * key + 1):
            with contextlib.suppress(concoord.Overloaded):
                family[child % 1000].double.remote(family, child % 1000, data)

    def queue_up(self, permits: Any, turns: Any) -> None:
        """Wait for a permit again and again, and hold it until a client takes an item from the full queue ``turns``."""
        self.task = asyncio.create_task(self._take_turns(permits, turns))

    async def _take_turns(self, permits: Any, turns: Any) -> None:
        while True:
            async with permits:
                await turns.put.remote(None)


def _callers(ensemble: str) -> Any:
    decorated: Any = concoord.replicated(type("Caller", (Caller,), {}))
    return decorated.options(ensemble=ensemble)


def _call_each_key(family: Any, n_keys: int, method: str, *args: Any) -> None:
    async def call_all() -> None:
        for first in range(0, n_keys, _AT_ONCE):
            keys = range(first, min(n_keys, first + _AT_ONCE))
            await asyncio.gather(*(getattr(family[key], method).aio(*args) for key in keys))

    asyncio.run(call_all())


def _wait_until(holds: Callable[[], object]) -> None:
    until_s = time.monotonic() + 300
    while not holds():
        if time.monotonic() > until_s:
            raise TimeoutError("The objects have not finished their calls, or the replicas have not caught up.")
        time.sleep(0.2)


@contextlib.contextmanager
def _two_ensembles(ensemble: str) -> Iterator[tuple[str, str]]:
    """Start a second ensemble. Inside of one, work that grows with the state would slow both sides of a ratio."""
    large = f"{ensemble}-large"
    concoord.init(large)
    try:
        yield ensemble, large
    finally:
        concoord.shutdown(large)


def _per_call(samples: Samples, n_calls: int) -> Samples:
    return Samples([[time_s / n_calls for time_s in one] for one in samples.rounds])


def _awaited_call(ensemble: str, rounds: int) -> list[Row]:
    counter = concoord.Counter.options(ensemble=ensemble).remote()
    caller = _callers(ensemble).remote()
    awaited = "an object's awaited call"
    calls: dict[str, Callable[[], object]] = {
        _DIRECT: lambda: [counter.increment() for _ in range(_CALLS_PER_SAMPLE)],
        awaited: partial(caller.one_by_one, counter, _CALLS_PER_SAMPLE),
        f"the same, {_CALLS_PER_SAMPLE} in a gather": partial(caller.all_at_once, counter, _CALLS_PER_SAMPLE),
    }
    samples = latencies(calls, rounds=rounds, calls_per_round=15, warm_up=10)
    return rows({name: _per_call(each, _CALLS_PER_SAMPLE) for name, each in samples.items()}, _DIRECT, {awaited: 3.0})


def _beside_exchange(ensemble: str, rounds: int) -> list[Row]:
    counter = concoord.Counter.options(ensemble=ensemble).remote()
    callers = _callers(ensemble)
    player, other = callers.remote(), callers.remote()
    jobs: Any = concoord.WorkQueue.options(ensemble=ensemble).remote()
    concoord.delete(jobs)
    beside = "a write beside an endless exchange"
    catching = "a write beside a loop over a deleted queue"
    samples = {_DIRECT: Samples(), beside: Samples(), catching: Samples()}

    def measure(name: str) -> None:
        samples[name].rounds += latencies({"": counter.increment}, rounds=1, calls_per_round=200, warm_up=50)[""].rounds

    for _ in range(rounds):
        measure(_DIRECT)
        for name, loop, callee in [(beside, player.play, other), (catching, player.catch_all, jobs)]:
            playing = loop.remote(callee)
            measure(name)
            player.stop()
            playing.future().result(timeout=60)
    loops = {beside: samples[beside], catching: samples.pop(catching)}
    return rows(samples, _DIRECT, {beside: 3.0}) + rows(loops, beside, {catching: 1.2})[1:]


def _beside_flood(ensemble: str, rounds: int) -> list[Row]:
    counter = concoord.Counter.options(ensemble=ensemble).remote()
    callers = _callers(ensemble)
    caller, slow = callers.remote(), callers.remote()
    n_steps = int(100_000 * _SLOW_S / min(timeit.repeat(partial(Caller().compute, 100_000), number=1)))
    of_process = "a write beside a process's flood of slow calls"
    of_object = "a write beside an object's flood of slow calls"
    floods: dict[str, Callable[[], object]] = {
        of_process: lambda: ray.get([slow.compute.remote(n_steps) for _ in range(_SLOW_CALLS)]),
        of_object: partial(caller.flood, slow, n_steps),
    }
    samples = {name: Samples() for name in floods}
    with ThreadPoolExecutor(1) as pool:
        for name, flood in [*floods.items()] * rounds:
            flooding = pool.submit(flood)
            times: list[float] = []
            while not wait([flooding], timeout=_SLOW_S).done:
                times += latencies({"": counter.increment}, rounds=1, calls_per_round=1, warm_up=0)[""].sorted_s
            flooding.result()
            samples[name].rounds.append(times)
    return rows(samples, of_process, {of_object: 1.5})


def _doubling(ensemble: str, _rounds: int) -> list[Row]:
    family = _callers(ensemble).options(name="doubling").keyed()
    family[1].double(family, 1, bytes(_LARGE_BYTES))
    n_open = 0
    for _ in range(15):
        time.sleep(1)
        n_open = max(n_open, concoord.ps(ensemble=ensemble).n_outgoing)
    concoord.delete("doubling", ensemble=ensemble)
    _wait_until(lambda: not concoord.ps(ensemble=ensemble).n_outgoing)
    return [Row.of_count("MB of open calls, when each makes two more for 15 s", n_open * _LARGE_BYTES >> 20, 768)]


def _queue_up(ensemble: str, n_keys: int) -> Callable[[], object]:
    """Let keys wait for one permit. Return a function that has it passed on once."""
    permits = concoord.Semaphore.options(ensemble=ensemble).remote(1)
    turns: Any = concoord.Queue.options(ensemble=ensemble).remote(1)
    _call_each_key(_callers(ensemble).options(name="waiters").keyed(), n_keys, "queue_up", permits, turns)
    _wait_until(lambda: concoord.ps(ensemble=ensemble).n_waiting >= n_keys and concoord.status(ensemble).is_ready)
    return partial(turns.get, timeout=60)


def _hand_over(ensemble: str, rounds: int) -> list[Row]:
    few = "hand-over among 10 keys"
    many = f"hand-over among {_WAITING_KEYS:,} keys"
    with _two_ensembles(ensemble) as (small, large):
        calls = {few: _queue_up(small, 10), many: _queue_up(large, _WAITING_KEYS)}
        samples = latencies(calls, rounds=rounds, calls_per_round=100, warm_up=100)
    concoord.delete("waiters", ensemble=small)
    return rows(samples, few, {many: 1.2})


def _after_many_callers(ensemble: str, rounds: int) -> list[Row]:
    after = f"a write after {_PAST_CALLERS:,} keys have called"
    with _two_ensembles(ensemble) as (small, large):
        fresh, used = (concoord.Counter.options(ensemble=name).remote() for name in (small, large))
        _call_each_key(_callers(large).options(name="callers").keyed(), _PAST_CALLERS, "send", used)
        _wait_until(lambda: used.getvalue() == _PAST_CALLERS and concoord.status(large).is_ready)
        samples = latencies({_DIRECT: fresh.increment, after: used.increment}, rounds=rounds, calls_per_round=500)
    return rows(samples, _DIRECT, {after: 1.2})


MEASURES = {
    "call": _awaited_call,
    "exchange": _beside_exchange,
    "flood": _beside_flood,
    "waiters": _hand_over,
    "past": _after_many_callers,
    "doubling": _doubling,
}


def object_calls(ensemble: str, rounds: int, chosen: str = "all") -> list[Row]:
    """Measure one of ``MEASURES``, or all."""
    return [row for name, measure in MEASURES.items() if chosen in (name, "all") for row in measure(ensemble, rounds)]
