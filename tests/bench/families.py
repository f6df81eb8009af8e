"""Compare ``each`` with a loop over 10,000 keys, and time another caller: ``python -m tests.bench.families``."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import concoord_ray as concoord

KEYS = 10_000


def seconds_of(step: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    step()
    return time.perf_counter() - began_s


def main() -> None:
    counters = concoord.Counter.options(name="counters").keyed()
    other = concoord.Counter.remote()
    assert all(each.value == 1 for each in counters.each(range(KEYS)).increment())
    loop_s = seconds_of(lambda: [counters[key].increment() for key in counters.keys()])  # noqa: SIM118
    each_s = seconds_of(lambda: list(counters.each().increment()))
    print(f"loop {loop_s:.2f} s, each {each_s:.2f} s: {loop_s / each_s:.1f} times as fast")
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(lambda: list(counters.each().increment()))
        waits_s = [seconds_of(other.increment)]
        while not running.done():
            waits_s.append(seconds_of(other.increment))
    assert {each.value for each in running.result()} == {4}
    print(f"another caller waits {statistics.median(waits_s) * 1e3:.0f} ms, and at most {max(waits_s) * 1e3:.0f} ms")


if __name__ == "__main__":
    main()
