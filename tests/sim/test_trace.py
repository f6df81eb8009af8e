"""The trace: bounded in memory, complete in its hash."""

from __future__ import annotations

from tests.sim.clock import Scheduler
from tests.sim.trace import Trace


def test_the_trace_hash_covers_lines_that_are_no_longer_kept() -> None:
    digests = set()
    for first in ("this", "that"):
        trace = Trace(Scheduler(1), keep=3)
        trace.log("a", first)
        for number in range(10):
            trace.log("a", str(number))
        assert [line.split()[-1] for line in trace.lines()] == ["7", "8", "9"]
        assert trace.count == 11
        digests.add(trace.digest())
    assert len(digests) == 2


def test_the_trace_hash_covers_the_time() -> None:
    digests = set()
    for delay_s in (1.0, 1.000000001):
        scheduler = Scheduler(1)
        trace = Trace(scheduler)
        scheduler.after(delay_s, lambda trace=trace: trace.log("a", "event"))
        scheduler.run(5.0)
        digests.add(trace.digest())
    assert len(digests) == 2


def test_a_full_trace_keeps_everything_and_its_tail_says_what_is_missing() -> None:
    trace = Trace(Scheduler(12), full=True)
    for number in range(1000):
        trace.log("node", f"event {number}")
    assert len(trace.lines()) == 1000
    assert trace.tail(2).splitlines()[0] == "... 998 lines before (seed 12)"
