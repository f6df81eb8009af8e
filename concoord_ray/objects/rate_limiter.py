"""The replicated rate limiter: a token bucket with a FIFO queue.

Invariants: any ``t`` seconds of ensemble time have grants of at most ``burst + rate * t`` permits, and that time runs
no faster than the leaders' clocks; an alarm is set exactly while calls wait, for when the first can have its permits.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from concoord_ray.objects.arguments import at_least_one, semaphore_timeout_s, whole_number
from concoord_ray.protocol.reports import Inspection
from concoord_ray.runtime.context import Alarm, Primitive, Waiter, current
from concoord_ray.runtime.inspection import inspect
from concoord_ray.runtime.timer import LONGEST_DELAY_S
from concoord_ray.runtime.waiting import WaitQueue


class DRateLimiter(Primitive):
    """A bucket of ``burst`` permits, full at first and refilled at ``rate`` a second, for use in replicated objects."""

    def __init__(self, rate: float, burst: int = 1) -> None:
        if not 0 < rate < math.inf:
            raise ValueError(f"rate={rate!r}: give a positive number of permits a second")
        if whole_number(burst, "burst") < 1:
            raise ValueError(f"burst={burst!r}: give one or more permits")
        self._rate = float(rate)
        self._burst = int(burst)
        #: The permits that were left after the last grant, and its time.
        self._left = float(burst)
        self._granted_ns = 0
        #: Waiting calls, each with the number of permits that it wants.
        self._queue = WaitQueue()
        self._alarm: Alarm | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} rate={self._rate:g} burst={self._burst}>"

    def acquire(self, n: int = 1, blocking: bool = True, timeout: float | None = None) -> bool:
        """Use up ``n`` permits. Return True, False after ``timeout`` s, or PARKED to be returned."""
        timeout_s, n = semaphore_timeout_s(blocking, timeout), at_least_one(n)
        if n > self._burst:
            raise ValueError(f"n={n}: this limiter grants at most burst={self._burst} permits at once")
        current().effects.changing()
        if self._queue.turn() is None and self._take(n):
            return True
        if timeout_s == 0:
            return False
        parked: bool = self._queue.park(self, timeout_s=timeout_s, note=n)
        self._serve()
        return parked

    def inspect(self) -> Inspection:
        """Return who waits."""
        return inspect(self)

    def _wait_queues(self) -> Iterable[WaitQueue]:
        """See ``Primitive``."""
        return (self._queue,)

    def _timed_out(self, waiter: Waiter) -> bool:
        """See ``Primitive``."""
        self._serve()
        return False

    def _gone(self, waiter: Waiter) -> None:
        """See ``Primitive``."""
        self._serve()

    def _rings(self, alarm: Alarm) -> None:
        """See ``Primitive``."""
        self._serve()

    def _permits(self) -> float:
        return min(self._burst, self._left + (current().effects.time_ns - self._granted_ns) * self._rate / 1e9)

    def _take(self, n: int) -> bool:
        permits = self._permits()
        if permits >= n:
            self._left, self._granted_ns = permits - n, current().effects.time_ns
        return permits >= n

    def _serve(self) -> None:
        """Grant what the bucket allows, and set the alarm for the next waiter."""
        if self._alarm is not None:
            self._alarm.deadline_ns = None
        while (waiter := self._queue.turn()) is not None and self._take(waiter.note):
            self._queue.remove(waiter)
            self._queue.wake(waiter, True)
        if waiter is not None:
            refilled_in_s = (waiter.note - self._permits()) / self._rate
            self._alarm = current().effects.alarm(self, min(refilled_in_s, LONGEST_DELAY_S))
