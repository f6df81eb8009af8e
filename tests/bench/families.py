"""Compare ``each`` with a loop and with ``.aio`` over 10,000 keys, and time another caller.

Run ``python -m tests.bench.families``.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import concoord_ray as concoord

KEYS = 10_000
IN_FLIGHT = 1_000


def seconds_of(step: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    step()
    return time.perf_counter() - began_s


async def increment_by_tasks(counters: Any) -> None:
    keys = iter([key async for key in counters.keys()])  # noqa: SIM118

    async def work() -> None:
        for key in keys:
            await counters[key].increment.aio()

    await asyncio.gather(*(work() for _ in range(IN_FLIGHT)))


def main() -> None:
    counters = concoord.Counter.options(name="counters").keyed()
    other = concoord.Counter.remote()
    assert all(each.value == 1 for each in counters.each(range(KEYS)).increment())
    loop_s = seconds_of(lambda: [counters[key].increment() for key in counters.keys()])  # noqa: SIM118
    each_s = seconds_of(lambda: list(counters.each().increment()))
    print(f"loop {loop_s:.2f} s, each {each_s:.2f} s: {loop_s / each_s:.1f} times as fast")
    aio_s = seconds_of(lambda: asyncio.run(increment_by_tasks(counters)))
    print(f"{IN_FLIGHT} tasks with .aio {aio_s:.2f} s: {loop_s / aio_s:.1f} times as fast")
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(lambda: list(counters.each().increment()))
        waits_s = [seconds_of(other.increment)]
        while not running.done():
            waits_s.append(seconds_of(other.increment))
    assert {each.value for each in running.result()} == {5}
    print(f"another caller waits {statistics.median(waits_s) * 1e3:.0f} ms, and at most {max(waits_s) * 1e3:.0f} ms")


if __name__ == "__main__":
    main()
