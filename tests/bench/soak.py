"""``python -m tests.bench.soak [MINUTES]``: whether the members' memory levels off. Linux only; 90 minutes by default.

One ensemble, with storage and an archive, serves a steady mix of calls, and meanwhile the short jobs of ``ageing_job``,
which also upgrade a class. The user's state stays bounded, and no member restarts, so any lasting growth is a leak.
Resident memory cannot tell a leak from fragmentation, so each replica also reports the memory that is still in use.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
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
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster.named_actors import find_actor
from concoord_ray.paxos.messages import Role
from tests.bench.ageing import TIMEOUT_S, measure_processes, run_job

_N_PERIODS = 9
#: Memory rises and falls with each snapshot, so a period's figure is the median of many samples.
#: The number is a prime, or the samples would keep in phase with the members' trimming of their heaps.
_SAMPLES_PER_PERIOD = 97
#: A collection pauses a replica, so live memory is measured only at every so many samples.
_SAMPLES_PER_COLLECTION = 8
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
            carts[str(number)].add({"number": number})
        carts["regular"].add({"number": number})
        carts["regular"].check_out(counter, by_task=number % 20 == 0)

    return one_round


def _live_memory(_actor: object) -> tuple[int, int]:
    """In a replica's process: collect garbage, and return Python's allocated blocks and malloc's bytes in use."""
    names = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    mallinfo2 = ctypes.CDLL(None).mallinfo2  # It needs glibc 2.33.
    mallinfo2.restype = type("Info", (ctypes.Structure,), {"_fields_": [(name, ctypes.c_size_t) for name in names]})
    gc.collect()
    info = mallinfo2()
    return sys.getallocatedblocks(), info.uordblks + info.hblkhd  # In the heap, and in separate mappings.


def _measure_replicas() -> dict[str, int]:
    plan = connection_to(concoord.status().name).plan
    figures = {}
    for index in range(plan.config.replicas):
        replica: Any = find_actor(plan.actor_name(Role.REPLICA, index))
        n_blocks, n_bytes = ray.get(replica.__ray_call__.remote(_live_memory), timeout=TIMEOUT_S)
        figures[f"blocks: replica {index}"] = n_blocks
        figures[f"kB in use: replica {index}"] = n_bytes // 1000
    return figures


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
    """Run the load, and print each process's private memory and each replica's live memory over time."""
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
                if len(samples) % _SAMPLES_PER_COLLECTION == 0:
                    samples[-1].update(_measure_replicas())
        finally:
            stop.set()
        print("{:,} rounds of calls, and {:,} jobs".format(*(load.result() for load in loads)))
        assert _names_by_pid() == names, "a member has restarted"

    periods = [samples[start : start + _SAMPLES_PER_PERIOD] for start in range(0, n_samples, _SAMPLES_PER_PERIOD)]
    ends = [f"{minutes * (index + 1) / _N_PERIODS:6.0f}" for index in range(_N_PERIODS)]
    titles = {"kB of memory": "private MB", "blocks": "thousands of blocks", "kB in use": "malloc's MB in use"}
    for kind, title in titles.items():
        print(f"\n{f'{title}, until minute':40}", *ends)
        for name in sorted(set.intersection(*(set().union(*period) for period in periods))):
            if name.startswith(kind):
                medians = (statistics.median(each[name] for each in period if name in each) for period in periods)
                print(f"{name.partition(': ')[2]:40}", *(f"{median / 1000:6.1f}" for median in medians))


def _names_by_pid() -> dict[int | None, str]:
    status = concoord.status()
    members = *status.replicas, *status.acceptors, *status.registries
    return {member.pid: f"{member.role} {member.index}" for member in members}


if __name__ == "__main__":
    main(*map(float, sys.argv[1:]))
