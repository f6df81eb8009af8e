"""Let a thread or a coroutine wait for the ensemble, and wake it.

A Ray task releases its CPU during a long wait, as in ``ray.get``, so that the task that it waits for can be scheduled.
"""

from __future__ import annotations

import asyncio
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from weakref import WeakKeyDictionary

from concoord_ray.client import caller_names
from concoord_ray.client.caller_names import WakeSignal

#: A Ray task releases its CPU once it has waited this long. It holds the CPU during shorter waits, because Ray may
#: start a whole worker process to use a released CPU.
HOLD_CPU_S = 0.01


class Sleeper:
    """Blocks one thread while it waits for the ensemble.

    Every blocking wait for a call goes through this class, except the short one on the socket of the fast path.

    A Ray task that has waited for ``HOLD_CPU_S`` releases its CPU, as it does in ``ray.get``. Otherwise two tasks that
    wait for an item could prevent its producer from ever starting.
    """

    __slots__ = ("_asleep", "_hold_cpu_s", "_signal")

    def __init__(self, *, has_waited: bool = False) -> None:
        """With ``has_waited``, a Ray task releases its CPU at once: it has already waited on the fast path."""
        self._asleep = threading.Lock()  # The cheapest way to wait, and it can be interrupted.
        self._asleep.acquire()
        self._hold_cpu_s = 0.0 if has_waited else HOLD_CPU_S
        self._signal: WakeSignal | None = None

    def wake(self, _: object = None) -> None:
        """End the current ``sleep``, or the next if the thread is not asleep. Call this only once, from any thread."""
        self._asleep.release()  # Before reading ``_signal``: ``sleep`` sets ``_signal``, then checks this lock.
        signal = self._signal
        if signal is not None:
            signal.fire()

    def sleep(self, timeout_s: float = -1) -> bool:
        """Block until ``wake`` is called, or return False after ``timeout_s``; -1 means no limit. Can be repeated."""
        ray_tasks = caller_names.ray_tasks
        if ray_tasks is None or ray_tasks.is_actor:  # A driver or an actor releases no CPU.
            return self._asleep.acquire(timeout=timeout_s)  # This lock is held until ``wake`` releases it.
        # A Ray task first waits briefly on the lock and holds its CPU, since Ray may start a whole worker process to
        # use a released CPU. It then waits on a signal, during which Ray reclaims the CPU.
        first_s = self._hold_cpu_s if timeout_s < 0 else min(self._hold_cpu_s, timeout_s)
        if self._asleep.acquire(timeout=first_s):
            return True
        self._hold_cpu_s -= first_s  # Repeated sleeps share one budget, so that polling also releases the CPU.
        if first_s == timeout_s:
            return False
        remaining_s = -1 if timeout_s < 0 else timeout_s - first_s
        signal = ray_tasks.new_wake_signal()
        if signal is None:  # Only the thread that runs the task's function can release its CPU.
            return self._asleep.acquire(timeout=remaining_s)
        try:
            self._signal = signal
            if self._asleep.locked():  # Otherwise ``wake`` ran before there was a signal to fire.
                signal.wait(None if remaining_s < 0 else remaining_s)
        finally:
            self._signal = None
        return self._asleep.acquire(blocking=False)


class PausingTimeout:
    """A timeout for a thread that polls. It is reset as long as a hand-over to another cluster makes progress."""

    def __init__(self, timeout_s: float, is_handing_over: Callable[[], bool]) -> None:
        self._timeout_s = timeout_s
        self._is_handing_over = is_handing_over
        self._since_s = time.monotonic()

    def is_over(self) -> bool:
        """Return whether the time is up."""
        if self._is_handing_over():
            self._since_s = time.monotonic()
            return False
        return time.monotonic() - self._since_s >= self._timeout_s


class Waker:
    """Resolves futures of one event loop from other threads, and wakes the loop once for a burst of them."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = weakref.ref(loop)
        self._futures: deque[asyncio.Future[None]] = deque()
        self._is_awake = False

    def wake(self, future: asyncio.Future[None], _: object) -> None:
        """Resolve a future in a later iteration of its event loop."""
        self._futures.append(future)
        if not self._is_awake and (loop := self.loop()) is not None:
            self._is_awake = True
            try:
                loop.call_soon_threadsafe(self._resolve)
            except RuntimeError:  # The loop is closed: nobody waits.
                self._futures.clear()

    def _resolve(self) -> None:
        self._is_awake = False
        futures = self._futures
        while futures:
            future = futures.popleft()
            if not future.done():
                future.set_result(None)


class _LastWaker(threading.local):
    """A per-thread cache of the last waker, since the thread's next call usually runs on the same event loop."""

    waker: Waker | None = None


_thread = _LastWaker()
_wakers: WeakKeyDictionary[asyncio.AbstractEventLoop, Waker] = WeakKeyDictionary()


def waker_of(loop: asyncio.AbstractEventLoop) -> Waker:
    """Return the waker that all futures of an event loop share."""
    waker = _thread.waker
    if waker is None or waker.loop() is not loop:
        waker = _thread.waker = _wakers.get(loop) or _wakers.setdefault(loop, Waker(loop))
    return waker
