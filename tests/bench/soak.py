"""``python -m tests.bench.soak [MINUTES]``: whether the members' memory levels off. Linux only; 90 minutes by default.

One ensemble, with storage and an archive, serves a steady mix of calls, and meanwhile the short jobs of ``ageing_job``,
which also upgrade a class. The user's state stays bounded, and no member restarts, so any lasting growth is a leak.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import ray

import concoord_ray as concoord
from tests.bench.ageing import TIMEOUT_S, measure_processes, run_job

_N_PERIODS = 9
#: Memory rises and falls with each snapshot, so a period's figure is the median of many samples.
#: The number is a prime, or the samples would keep in phase with the members' trimming of their heaps.
_SAMPLES_PER_PERIOD = 97
_N_KEYS = 500
#: Key ``n`` always has a value of ``n`` times this size, so the map holds a constant 5 MB.
_SIZE_STEP_BYTES = 40


@ray.remote(num_cpus=0)
def _price(amount: int) -> int:
    return 2 * amount


def _mixed_calls() -> Callable[[int], None]:
    """Create the objects, and return a function that makes one round of calls to them."""

    class Cart:
        def __init__(self) -> None:
            self.lines: list[dict[str, Any]] = []

        def add(self, line: dict[str, Any]) -> list[dict[str, Any]]:
            self.lines = [*self.lines[-4:], line]
            return self.lines

        async def check_out(self, counter: Any, *, by_task: bool) -> Any:
            await asyncio.sleep(0.001)
            return await (_price.remote(1) if by_task else counter.increment.remote())

    replicated: Any = concoord.replicated(Cart)
    carts = replicated.options(name="carts", idle_ttl=5).keyed()
    counter, lock, values = concoord.Counter.remote(), concoord.Lock.remote(), concoord.Map.remote()
    queue, work = concoord.PriorityQueue.remote(), concoord.WorkQueue.remote()

    def one_round(number: int) -> None:
        key = number % _N_KEYS
        with lock:
            values.set(key, bytes(key * _SIZE_STEP_BYTES), ttl=30)
        ray.get(queue.put.remote((number % 7, str(number))))
        queue.get()
        work.put(number)
        with work.processing():
            carts[number].add({"number": number})
        carts["regular"].add({"number": number})
        carts["regular"].check_out(counter, by_task=number % 20 == 0)

    return one_round


def _repeat(step: Callable[[int], None], stop: threading.Event) -> int:
    """Run ``step`` with rising numbers until ``stop`` is set, and return how often it ran."""
    number = 0
    try:
        while not stop.is_set():
            step(number)
            number += 1
    finally:
        stop.set()  # After a failure, the other load ends too.
    return number


def main(minutes: float = 90) -> None:
    """Run the load, and print each process's private memory in MB over time."""
    n_samples = _N_PERIODS * _SAMPLES_PER_PERIOD
    samples: list[Counter[str]] = []
    stop = threading.Event()
    with (
        tempfile.TemporaryDirectory() as folder,
        ray.init("local", num_cpus=2, include_dashboard=False) as cluster,
        ThreadPoolExecutor() as pool,
    ):
        concoord.init(storage=f"{folder}/storage", archive=Path(folder, "archive").as_uri(), timeout_s=TIMEOUT_S)
        names = _names_by_pid()
        steps = _mixed_calls(), partial(run_job, cluster.address_info["address"])
        loads = [pool.submit(_repeat, step, stop) for step in steps]
        try:
            while len(samples) < n_samples and not stop.wait(minutes * 60 / n_samples):
                samples.append(measure_processes(dict(names)))
        finally:
            stop.set()
        print("{:,} rounds of calls, and {:,} jobs".format(*(load.result() for load in loads)))
        assert _names_by_pid() == names, "a member has restarted"

    periods = [samples[start : start + _SAMPLES_PER_PERIOD] for start in range(0, n_samples, _SAMPLES_PER_PERIOD)]
    print(f"{'MB until minute':40}", *(f"{minutes * (index + 1) / _N_PERIODS:6.0f}" for index in range(_N_PERIODS)))
    for name in sorted(name for name in samples[-1] if name.startswith("kB of memory")):
        medians_kb = (statistics.median(sample[name] for sample in period) for period in periods)
        print(f"{name.partition(': ')[2]:40}", *(f"{median_kb / 1000:6.1f}" for median_kb in medians_kb))


def _names_by_pid() -> dict[int | None, str]:
    status = concoord.status()
    members = *status.replicas, *status.acceptors, *status.registries
    return {member.pid: f"{member.role} {member.index}" for member in members}


if __name__ == "__main__":
    main(*map(float, sys.argv[1:]))
