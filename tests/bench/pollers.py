"""Measure what objects that poll cost the members, and the calls of other objects. Linux only.

``python -m tests.bench.pollers`` measures this alone, and prints more numbers.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import ray

import concoord_ray as concoord
from tests.bench.measure import Row, Samples, latencies, rows
from tests.bench.rest import cpu_s

_SETTLE_S = 3.0
_WATCH_S = 4.0
_CALL_TARGET = 3.0
#: Missed, at about four times the cost at rest. Each wake-up is a slot, and wakes eight processes as a write does. A
#: share that counts all of them leaves a third of the polls, makes rare timers three times as late, and still misses.
_CPU_PERCENT_TARGET = 30


class Poller:
    """A coordinator that looks for work a hundred times a second."""

    def __init__(self) -> None:
        self.n_polls = 0

    async def start(self) -> None:
        """Begin to poll."""
        self.task = asyncio.create_task(self._poll())

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(0.01)
            self.n_polls += 1

    def count(self) -> int:
        """Return the number of polls."""
        return self.n_polls

    async def find_lateness_s(self) -> float:
        """Sleep a few times, as a rare timer does, and return how late each sleep has ended on average."""
        began_s = time.monotonic()
        for _ in range(4):
            await asyncio.sleep(0.25)
        return (time.monotonic() - began_s) / 4 - 0.25


class Beside(NamedTuple):
    """The measurements beside a number of pollers."""

    n_pollers: int
    cpu_percent: int
    polls_per_s: float
    lateness_s: float
    calls: Samples


def _measure(ensemble: str, counts: Iterable[int], rounds: int) -> Iterator[Beside]:
    decorated: Any = concoord.replicated(type("Poller", (Poller,), {}))
    replicated = decorated.options(ensemble=ensemble)
    counter = concoord.Counter.options(ensemble=ensemble).remote()
    rare = replicated.remote()
    status = concoord.status(ensemble)
    pids = [member.pid for member in (*status.replicas, *status.acceptors) if member.pid]
    pollers: list[Any] = []
    for count in counts:
        while len(pollers) < count:
            pollers.append(replicated.remote())
            pollers[-1].start()
        time.sleep(_SETTLE_S)
        watched = pollers[0] if pollers else rare
        n_polls = watched.count()
        before_s = cpu_s(pids)
        time.sleep(_WATCH_S)
        cpu_percent = round(100 * (cpu_s(pids) - before_s) / _WATCH_S)
        polls_per_s = (watched.count() - n_polls) / _WATCH_S
        (calls,) = latencies({"": counter.increment}, rounds=rounds, calls_per_round=200, warm_up=50).values()
        yield Beside(count, cpu_percent, polls_per_s, rare.find_lateness_s(), calls)
    for poller in pollers:
        concoord.delete(poller)


def beside_pollers(ensemble: str, rounds: int) -> list[Row]:
    """Measure a call beside 1,000 pollers, and the CPU time with one."""
    none, one, many = _measure(ensemble, (0, 1, 1000), rounds)
    alone = "a call with no object that polls"
    beside = "a call beside 1,000 objects that poll"
    return [
        *rows({alone: none.calls, beside: many.calls}, alone, {beside: _CALL_TARGET}),
        Row.of_count("% of a core for replicas and acceptors, with one poller", one.cpu_percent, _CPU_PERCENT_TARGET),
    ]


def main() -> None:
    """Print the measurements for more and more pollers."""
    ray.init(address="local", num_cpus=4, include_dashboard=False, log_to_driver=False)
    concoord.init("bench")
    for found in _measure("bench", (0, 1, 10, 100, 1000), rounds=5):
        print(
            f"{found.n_pollers:5} pollers, {found.polls_per_s:5.1f} polls a second each: {found.cpu_percent:3} % of a "
            f"core; a call takes {statistics.mean(found.calls.sorted_s) * 1e3:.2f} ms on average, and "
            f"{found.calls.quantile(0.99) * 1e3:.1f} ms at p99; a rare timer is {found.lateness_s * 1e3:.0f} ms late",
            flush=True,
        )
    concoord.shutdown("bench")


if __name__ == "__main__":
    main()
