"""``python -m tests.bench.soak [MINUTES]``: whether the members' memory levels off. Linux only; 90 minutes by default.

One ensemble, with storage and an archive, serves a steady mix of calls, and meanwhile the short jobs of ``ageing_job``,
which also upgrade a class. The user's state stays bounded, and no member restarts, so any lasting growth is a leak.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import ray

import concoord_ray as concoord
from tests.bench.ageing import TIMEOUT_S, measure_processes, run_job

_N_SAMPLES = 9
_N_KEYS = 500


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
        with lock:
            values.set(number % _N_KEYS, bytes(number % 20_000), ttl=30)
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
            while len(samples) < _N_SAMPLES and not stop.wait(minutes * 60 / _N_SAMPLES):
                samples.append(measure_processes(dict(names)))
                print(time.strftime("%T"), dict(samples[-1]), file=sys.stderr)
        finally:
            stop.set()
        print("{:,} rounds of calls, and {:,} jobs".format(*(load.result() for load in loads)))
        assert _names_by_pid() == names, "a member has restarted"

    print(f"{'MB after minutes':40}", *(f"{minutes * (index + 1) / _N_SAMPLES:6.0f}" for index in range(_N_SAMPLES)))
    for name in sorted(name for name in samples[-1] if name.startswith("kB of memory")):
        print(f"{name.partition(': ')[2]:40}", *(f"{sample[name] / 1000:6.1f}" for sample in samples))


def _names_by_pid() -> dict[int | None, str]:
    status = concoord.status()
    members = *status.replicas, *status.acceptors, *status.registries
    return {member.pid: f"{member.role} {member.index}" for member in members}


if __name__ == "__main__":
    main(*map(float, sys.argv[1:]))
