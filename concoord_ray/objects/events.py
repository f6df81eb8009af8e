"""Events, latches and barriers: primitives in which calls wait for a signal, and which have no holders.

Waiters are woken in order of arrival.

**Event, CountDownLatch.** No call waits while the event is set, or while the latch's count is zero.

**Barrier.** Fewer than ``parties`` calls wait at any time. The call of the last party wakes all waiters in one command,
so the calls of two rounds never mix. A waiter that times out breaks the barrier for all. A broken barrier has no
waiters until it is reset. Deviation from ``threading``: a waiter that is cancelled, or whose process ends, does not
break the barrier (as in ``asyncio.Barrier``), and another caller can replace it.
"""

from __future__ import annotations

from typing import Any, cast

from typing_extensions import override

from concoord_ray.errors import BrokenBarrierError
from concoord_ray.inputs.durations import Duration
from concoord_ray.objects.arguments import as_integer, at_least_one, wait_timeout_s
from concoord_ray.objects.bases import BuiltinPrimitive, attribute
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import current
from concoord_ray.runtime.methods import blocking, readonly
from concoord_ray.runtime.primitives import Waiter
from concoord_ray.runtime.typed import method
from concoord_ray.runtime.waiting import Raised, WaitQueue


@stored("Event")
class Event(BuiltinPrimitive):
    """A distributed event, like ``threading.Event``: a flag that callers can wait for.

    The flag stays set after the process that set it exits.

    Examples:
        ```python
        ready = concoord.Event.remote()
        waiting = ready.wait.remote()
        ready.set()
        print(ray.get(waiting))  # True
        ```
    """

    def __init__(self) -> None:
        self._is_set = False
        self._queue = WaitQueue()

    def __repr__(self) -> str:
        return f"<{self._shown_name()} {'set' if self._is_set else 'unset'}>"

    @method
    @readonly
    def is_set(self) -> bool:
        """Return whether the flag is set."""
        return self._is_set

    @method
    def set(self) -> None:
        """Set the flag, and wake all waiting calls."""
        current().effects.check_writable()
        self._is_set = True
        while (waiter := self._queue.pop()) is not None:
            self._queue.wake(waiter, result=True)

    @method
    def clear(self) -> None:
        """Clear the flag."""
        current().effects.check_writable()
        self._is_set = False

    @method
    @blocking
    def wait(self, timeout: Duration | None = None) -> bool:
        """Wait until the flag is set.

        Args:
            timeout: The maximum time to wait, in seconds. None waits forever.

        Returns:
            True if the flag was set, or False on timeout.
        """
        timeout_s = wait_timeout_s(timeout)
        if self._is_set or timeout_s == 0:
            return self._is_set
        return cast("bool", self._queue.park(self, timeout_s=timeout_s))

    @override
    def _is_as_new(self, new: Any) -> bool:
        return not self._is_set and not self._queue


@stored("CountDownLatch")
class CountDownLatch(BuiltinPrimitive):
    """A distributed latch that opens when its count reaches zero.

    It stays open until ``try_set_count`` sets a new count.

    Args:
        count: The initial count, zero or more.

    Examples:
        ```python
        loaded = concoord.CountDownLatch.remote(2)
        loaded.count_down()
        loaded.count_down()
        print(loaded.wait(timeout=60))  # True
        ```
    """

    def __init__(self, count: int) -> None:
        self._count = _checked_count(count)
        self._queue = WaitQueue()

    def __repr__(self) -> str:
        return f"<{self._shown_name()} count={self._count}>"

    @method
    def count_down(self, n: int = 1) -> int:
        """Decrement the count, and wake all waiting calls if it reaches zero.

        Args:
            n: The amount to subtract, at least 1. The count never goes below zero.

        Returns:
            The new count.
        """
        n = at_least_one(n)
        current().effects.check_writable()
        self._count = max(0, self._count - n)
        while self._count == 0 and (waiter := self._queue.pop()) is not None:
            self._queue.wake(waiter, result=True)
        return self._count

    @method
    def try_set_count(self, count: int) -> bool:
        """Set a new count, but only if the current count is zero.

        Args:
            count: The new count.

        Returns:
            True if the count was set, or False if the latch is still counting down.

        Raises:
            ValueError: If ``count`` is negative.
        """
        count = _checked_count(count)
        if self._count > 0:
            return False
        current().effects.check_writable()
        self._count = count
        return True

    @method
    @blocking
    def wait(self, timeout: Duration | None = None) -> bool:
        """Wait until the count is zero.

        Args:
            timeout: The maximum time to wait, in seconds. None waits forever.

        Returns:
            True if the count reached zero, or False on timeout.
        """
        timeout_s = wait_timeout_s(timeout)
        if self._count == 0 or timeout_s == 0:
            return self._count == 0
        return cast("bool", self._queue.park(self, timeout_s=timeout_s))

    @attribute
    def count(self) -> int:
        """Return the current count."""
        return self._count


def _checked_count(count: int) -> int:
    count = as_integer(count, "count")
    if count < 0:
        raise ValueError("count must be >= 0")
    return count


@stored("Barrier")
class Barrier(BuiltinPrimitive):
    """A reusable distributed barrier, like ``threading.Barrier``.

    There is no ``action`` parameter. Instead, let the caller that gets 0 from ``wait`` run the action.

    Args:
        parties: The number of callers that must call ``wait`` before the barrier opens.
        timeout: The default timeout of ``wait``, in seconds. None waits forever.

    Examples:
        ```python
        barrier = concoord.Barrier.remote(2)
        arrivals = [barrier.wait.remote(), barrier.wait.remote()]  # Usually, each party is a task of its own.
        print(sorted(ray.get(arrivals)))  # [0, 1]
        ```
    """

    def __init__(self, parties: int, timeout: Duration | None = None) -> None:
        parties = as_integer(parties, "parties")
        if parties < 1:
            raise ValueError("parties must be >= 1")
        wait_timeout_s(timeout)  # Raise now rather than at the first wait.
        self._parties = parties
        self._timeout = timeout
        self._broken = False
        self._queue = WaitQueue()

    def __repr__(self) -> str:
        state = "broken" if self._broken else f"waiters={len(self._queue)}/{self._parties}"
        return f"<{self._shown_name()} {state}>"

    @method
    @blocking
    def wait(self, timeout: Duration | None = None) -> int:
        """Wait until all parties have called ``wait``.

        A timeout breaks the barrier for all callers. A waiter that is cancelled, or whose process exits, does not break
        it, and another caller can take its place. If a call is cancelled after all parties have arrived, the other
        calls still return, and no caller gets the cancelled call's index.

        Args:
            timeout: The maximum time to wait, in seconds. None uses the barrier's default timeout.

        Returns:
            The caller's arrival index, from 0 to ``parties - 1``.

        Raises:
            threading.BrokenBarrierError: If the barrier is broken, or if it breaks or is reset during the wait.
        """
        timeout_s = wait_timeout_s(self._timeout if timeout is None else timeout)
        if self._broken:
            raise BrokenBarrierError
        if len(self._queue) + 1 == self._parties:
            index = 0
            while (waiter := self._queue.pop()) is not None:
                self._queue.wake(waiter, index)
                index += 1
            return self._parties - 1
        if timeout_s == 0:
            self._break()
            raise BrokenBarrierError
        return cast("int", self._queue.park(self, timeout_s=timeout_s))

    @method
    def reset(self) -> None:
        """Reset the barrier to its initial state. Waiting calls raise BrokenBarrierError."""
        self._fail_waiters()
        self._broken = False

    @method
    def abort(self) -> None:
        """Break the barrier for all waiting and future calls, until it is reset."""
        self._break()

    @attribute
    def parties(self) -> int:
        """Return how many callers must call ``wait`` before the barrier opens."""
        return self._parties

    @attribute
    def n_waiting(self) -> int:
        """Return the number of callers that are currently waiting."""
        return len(self._queue)

    @attribute
    def broken(self) -> bool:
        """Return whether the barrier is broken. It stays broken until ``reset`` is called."""
        return self._broken

    @override
    def _timed_out(self, waiter: Waiter) -> Any:
        """Break the barrier."""
        self._break()
        return Raised(BrokenBarrierError())

    def _break(self) -> None:
        """Break the barrier. Timeouts call this and not ``abort``, which a user's subclass may override."""
        self._fail_waiters()
        self._broken = True

    def _fail_waiters(self) -> None:
        current().effects.check_writable()
        while (waiter := self._queue.pop()) is not None:
            self._queue.wake(waiter, Raised(BrokenBarrierError()))
