"""The rate limiter: a token bucket, and a queue of the calls that wait for it to fill.

Invariants:

- While the rate is unchanged, ``granted + charged - refunded <= burst + rate * t`` holds for any ``t`` seconds of
  ensemble time that end with a grant. So a charge may overdraw the bucket, but nothing is granted until the debt is
  paid. Ensemble time runs no faster than the leaders' clocks. A change of the rate adds no permits.
- The bucket never has more than ``burst`` permits.
- An alarm is set whenever calls wait and the rate is not 0. It fires when any pause has elapsed and the bucket has
  enough permits for the first waiter. Otherwise an alarm is set only in a family, for when the limiter can be dropped.
"""

from __future__ import annotations

import math
from typing import Any

from typing_extensions import override

from concoord_ray.inputs.durations import Duration
from concoord_ray.objects.arguments import (
    as_integer,
    at_least_one,
    checked_delay_s,
    semaphore_timeout_s,
)
from concoord_ray.objects.bases import BuiltinPrimitive, Enterable
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import current
from concoord_ray.runtime.methods import OnlyByHandle, acquires, readonly, with_block
from concoord_ray.runtime.primitives import Alarm, StoresTimes, Waiter
from concoord_ray.runtime.tail_calls import check_may_acquire
from concoord_ray.runtime.timer import MAX_DELAY_S
from concoord_ray.runtime.typed import method
from concoord_ray.runtime.waiting import Raised, WaitQueue

#: The bucket is a float, which represents integers exactly up to this limit.
_MAX_PERMITS = 2**53


@stored("RateLimiter")
class RateLimiter(BuiltinPrimitive, StoresTimes, Enterable[bool]):
    """A distributed token-bucket rate limiter that serves callers in FIFO order.

    In any ``t`` seconds it grants at most ``burst + rate * t`` permits, plus refunded permits, even across a failover.
    ``with limiter:`` and ``async with limiter:`` consume one permit, which is not returned at the end of the block.

    Args:
        rate: The number of permits added per second. Must be positive.
        burst: The bucket's capacity, which is the maximum number of unused permits that accumulate. The bucket starts
            full. For a rate above 50, use ``rate / 50``: a grant can be a millisecond or two late, and only accumulated
            permits make up for the delay.

    Examples:
        ```python
        api = concoord.RateLimiter.remote(rate=0.1, burst=2)
        print([api.acquire(blocking=False) for _ in range(3)])  # [True, True, False]
        ```
    """

    def __init__(self, rate: float, burst: int = 1) -> None:
        if not 0 < rate < math.inf:
            raise ValueError(f"rate={rate!r}: give a positive number of permits a second")
        self._rate = float(rate)
        self._burst = _checked_burst(burst)
        #: The number of permits in the bucket at ``_left_ns``, the time of its last change. A debt is negative.
        #: During a pause, ``_left_ns`` is in the future: it is the end of the pause.
        self._left = float(burst)
        self._left_ns = 0
        #: Waiting calls, each with the number of permits that it wants.
        self._queue = WaitQueue()
        self._alarm: Alarm | None = None  # When to serve the first waiter, or to check whether the limiter is idle.

    def __repr__(self) -> str:
        return f"<{self._shown_name()} rate={self._rate:g} burst={self._burst}>"

    @method
    @acquires
    def acquire(self, n: int = 1, blocking: bool = True, timeout: Duration | None = None) -> bool:
        """Wait until ``n`` permits are available, and consume them.

        Only ``refund`` returns permits. Cancelling the call after they were granted does not.

        Args:
            n: The number of permits, at least 1.
            blocking: Whether to wait. If False, return at once, and do not pass ``timeout``.
            timeout: The maximum time to wait, in seconds. None waits forever.

        Returns:
            True if the permits were granted, or False if they were not available in time.

        Raises:
            ValueError: If ``n`` is greater than ``burst``.
            TypeError: If ``n`` is a bool. Pass ``blocking`` by keyword.
        """
        if isinstance(n, bool):  # A semaphore's first argument is ``blocking``.
            raise TypeError(
                f"n={n}: a rate limiter's first argument is the number of permits. Give the others by keyword, as in "
                f"acquire(timeout=5) or acquire(blocking=False)."
            )
        timeout_s = semaphore_timeout_s(timeout, blocking=blocking)
        n = at_least_one(n)
        if n > self._burst:
            raise self._too_many(n)
        check_may_acquire(current(), self, timeout_s)
        current().effects.check_writable()
        if self._queue.head() is None and self._take(n):
            return True
        if timeout_s == 0:
            return False
        parked: bool = self._queue.park(self, timeout_s=timeout_s, payload=n)
        self._serve()
        return parked

    @override
    @with_block("acquire", "")
    def __enter__(self) -> bool:
        """Wait for one permit, and consume it."""
        raise OnlyByHandle

    @method
    def refund(self, n: int) -> None:
        """Return permits that were acquired but not used.

        Any process may call this. It is safe to retry only with an idempotency key.

        Args:
            n: The number of permits, zero or more. Permits that would overfill the bucket are discarded.
        """
        self._add(_checked_permits(n, "charge"))

    @method
    def charge(self, n: int) -> None:
        """Consume permits without waiting, for example when a request cost more than was acquired for it.

        It is safe to retry only with an idempotency key.

        Args:
            n: The number of permits, zero or more. If the bucket has fewer, the limiter goes into debt, and grants
                nothing until new or refunded permits have paid off the debt. ``n`` may exceed ``burst``.
        """
        self._add(-_checked_permits(n, "refund"))

    @method
    @readonly
    def available(self) -> int:
        """Return the number of permits that ``acquire`` could consume now without waiting.

        The result is 0 while other calls are waiting, and while the limiter is paused, stopped or in debt.
        """
        if self._queue or self._rate == 0 or self._pause_left_s():
            return 0
        return max(0, math.floor(self._permits()))

    @method
    @readonly
    def retry_after(self, n: int = 1) -> float:
        """Estimate how long ``acquire(n)`` would wait, without reserving any permits.

        Args:
            n: The number of permits.

        Returns:
            The time in seconds, including the effects of ``pause``, ``charge`` and waiting calls. It is ``math.inf``
            while the rate is 0.

        Raises:
            ValueError: If ``n`` is greater than ``burst``.
        """
        n = at_least_one(n)
        if n > self._burst:
            raise self._too_many(n)
        if self._rate == 0:
            return math.inf
        n_ahead = sum(waiter.note for waiter in self._queue)
        return self._wait_s(n_ahead + n)

    @method
    def pause(self, seconds: Duration) -> None:
        """Stop granting permits for a while, for example after an HTTP 429 response.

        Waiting calls keep their places. The bucket keeps its permits, but does not refill during the pause. Safe to
        retry.

        Args:
            seconds: The length of the pause, counted from now. An existing pause that ends later is not shortened.
        """
        pause_ns = int(checked_delay_s(seconds, "seconds") * 1e9)
        effects = current().effects
        effects.check_writable()
        self._left = self._permits()
        self._left_ns = max(self._left_ns, effects.time_ns + pause_ns)
        self._serve()

    @method
    def set_rate(self, rate: float, burst: int | None = None) -> None:
        """Change the rate, and optionally the burst size.

        The change applies to waiting calls too. It does not end a ``pause``. Safe to retry.

        Args:
            rate: The number of permits added per second. 0 stops the limiter: it grants nothing, not even accumulated
                permits, until a positive rate is set.
            burst: The bucket's new capacity, or None to keep the current capacity. Permits above it are discarded, and
                a waiting call that asks for more raises ValueError.
        """
        if not 0 <= rate < math.inf:
            raise ValueError(f"rate={rate!r}: give a positive number of permits a second, or 0 to stop")
        rate = float(rate)
        burst = self._burst if burst is None else _checked_burst(burst)
        effects = current().effects
        effects.check_writable()
        effects.settings_changed(self.object_id)
        self._left = min(self._permits(), float(burst))
        self._left_ns = max(self._left_ns, effects.time_ns)
        self._rate = rate
        self._burst = burst
        for waiter in self._queue.pop_if(lambda waiter: waiter.note > burst):
            self._queue.wake(waiter, Raised(self._too_many(waiter.note)))
        self._serve()

    def _settings(self) -> dict[str, float]:
        """Return the constructor's arguments that ``set_rate`` changes, as they are now."""
        return {"rate": self._rate, "burst": self._burst}

    @override
    def _timed_out(self, waiter: Waiter) -> bool:
        self._serve()
        return False

    @override
    def _gone(self, waiter: Waiter) -> None:
        self._serve()

    @override
    def _on_alarm(self, alarm: Alarm) -> None:
        self._serve()

    @override
    def _shift_times(self, by_ns: int) -> None:
        self._left_ns += by_ns

    @override
    def _is_as_new(self, new: Any) -> bool:
        """Return whether the limiter is idle and full, so that its family (a keyed collection) may drop it.

        If the bucket is still filling, set an alarm for when it is full. That makes the state machine check again.
        """
        if self._queue or (self._rate, self._burst) != (new._rate, new._burst):  # ``new`` is what would replace it.
            return False
        effects = current().effects
        full_in_s = self._wait_s(self._burst)
        if full_in_s > 0 and (self._alarm is None or self._alarm.deadline_ns is None):
            # An alarm costs a log slot. Rounding up to a whole second lets the alarms of all limiters share that slot.
            now_s = effects.time_ns / 1e9
            self._alarm = effects.alarm(self, math.floor(now_s + min(full_in_s, MAX_DELAY_S)) + 1 - now_s)
        return full_in_s <= 0

    def _permits(self) -> float:
        """Return how many permits the bucket has now. It does not fill during a pause."""
        filling_ns = max(0, current().effects.time_ns - self._left_ns)
        return min(self._burst, self._left + filling_ns * self._rate / 1e9)

    def _pause_left_s(self) -> float:
        return max(0, self._left_ns - current().effects.time_ns) / 1e9

    def _wait_s(self, n: int) -> float:
        """Return how long it takes until ``n`` more permits have been granted. The rate must not be 0."""
        return self._pause_left_s() + max(0, n - self._permits()) / self._rate

    def _add(self, n: int) -> None:
        """Add permits to the bucket, or take some if ``n`` is negative."""
        effects = current().effects
        effects.check_writable()
        self._left = min(self._permits() + n, self._burst)
        self._left_ns = max(self._left_ns, effects.time_ns)
        self._serve()

    def _take(self, n: int) -> bool:
        """Take ``n`` permits if they can be granted now, and return whether they were."""
        permits = self._permits()
        if permits < n or self._rate == 0 or self._pause_left_s():
            return False
        self._left = permits - n
        self._left_ns = current().effects.time_ns
        return True

    def _too_many(self, n: int) -> ValueError:
        return ValueError(f"n={n}: this limiter grants at most burst={self._burst} permits at once")

    def _serve(self) -> None:
        """Grant permits to waiting calls while the bucket has enough, and set the alarm for the next waiter."""
        if self._alarm is not None:
            self._alarm.deadline_ns = None
        while (waiter := self._queue.head()) is not None and self._take(waiter.note):
            self._queue.remove(waiter)
            self._queue.wake(waiter, result=True)
        if waiter is not None and self._rate > 0:
            self._alarm = current().effects.alarm(self, min(self._wait_s(waiter.note), MAX_DELAY_S))


def _checked_permits(n: int, opposite: str) -> int:
    n = as_integer(n, "n")
    if not 0 <= n <= _MAX_PERMITS:
        raise ValueError(f"n={n}: give from 0 to 2**53 permits. To settle up the other way, call {opposite}().")
    return n


def _checked_burst(burst: int) -> int:
    if as_integer(burst, "burst") < 1:
        raise ValueError(f"burst={burst!r}: give one or more permits")
    return int(burst)
