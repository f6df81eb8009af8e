"""Call one method on many keys of a family, and stream the results, for ``Family.each``.

Each key gets an ordinary ``.aio()`` call. ``async for`` runs the calls on its own event loop, and ``for`` on a
background thread. Other callers queue behind the calls in flight. Their number therefore adapts to the delay that they
cause, as in TCP Vegas.
"""

from __future__ import annotations

import asyncio
import math
import time
import warnings
import weakref
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from functools import partial
from typing import Any

from concoord_ray.client.sleep_and_wake import Sleeper, waker_of
from concoord_ray.protocol.net.sockets import ServerThread, new_event_loop
from concoord_ray.runtime.typed import KeyResult, KeyResults

#: Returns the coroutine of a key's call.
_MakeCall = Callable[[Any], Coroutine[Any, Any, Any]]
_Batch = list[tuple[Any, Coroutine[Any, Any, Any]]]

_MIN_IN_FLIGHT = 2
_MAX_IN_FLIGHT = 1000
#: The window shrinks if a call takes this much longer than twice the quickest call.
_MAX_DELAY_S = 0.05
_END = object()


class _AdaptiveWindow:
    """How many calls may be in flight. It doubles in each round trip without a delay, and else halves."""

    def __init__(self) -> None:
        self.size: float = _MIN_IN_FLIGHT
        self._quickest_s = math.inf

    def record(self, latency_s: float) -> None:
        self._quickest_s = min(self._quickest_s, latency_s)
        change = 1 if latency_s <= 2 * self._quickest_s + _MAX_DELAY_S else -0.5
        self.size = min(max(self.size + change, _MIN_IN_FLIGHT), _MAX_IN_FLIGHT)


class KeyCalls(KeyResults):
    """Sends calls as their results are consumed, so its memory is bounded by the window."""

    def __init__(self, label: str, keys: Iterable[Any], make_call: _MakeCall) -> None:
        self._label = label
        self._keys: Iterator[Any] | None = iter(keys)
        self._make_call = make_call
        #: The event loop for a blocking consumer, and the function that stops its thread.
        self._background: asyncio.AbstractEventLoop | None = None
        self._stop_background: Callable[[], object] = lambda: None
        self._tasks: set[asyncio.Task[None]] = set()  # A loop holds its tasks only weakly.
        self._window = _AdaptiveWindow()
        self._is_started = False
        #: The number of calls whose results have not been returned, and those of them that have ended.
        self._n_open = 0
        self._ended: deque[KeyResult | BaseException] = deque()
        #: Wakes the consumer. Whoever pops it may call it, which makes that happen once.
        self._wakers: deque[Callable[[object], object]] = deque(maxlen=1)
        #: Why the keys could not be listed. It is raised after the results of the calls that were made.
        self._failure: Exception | None = None

    def __del__(self) -> None:
        if not self._is_started:
            text = f"{self._label} has called nothing, because its results were never iterated."
            warnings.warn(text, RuntimeWarning, stacklevel=2)

    def __next__(self) -> KeyResult:
        self._is_started = True
        if self._wants_calls():
            loop = self._background_loop()
            batch: _Batch = []
            try:
                while self._keys is not None and self._n_open < self._window.size:
                    try:
                        key = next(self._keys, _END)
                    except Exception as error:  # The user's iterable may raise anything.
                        key, self._failure = _END, error
                    batch += self._calls_for(key)
            finally:
                loop.call_soon_threadsafe(self._start, batch)
        while self._n_open and not self._ended:
            sleeper = Sleeper()
            self._wakers.append(sleeper.wake)
            if not self._ended:
                sleeper.sleep()
        return self._pop(StopIteration)

    async def __anext__(self) -> KeyResult:
        self._is_started = True
        if self._wants_calls():
            while (keys := self._keys) is not None and self._n_open < self._window.size:
                try:
                    key = await anext(keys, _END) if isinstance(keys, AsyncIterator) else next(keys, _END)
                except Exception as error:
                    key, self._failure = _END, error
                self._start(self._calls_for(key))
        while self._n_open and not self._ended:
            loop = asyncio.get_running_loop()
            future = loop.create_future()
            self._wakers.append(partial(waker_of(loop).wake, future))
            if not self._ended:
                await future
        return self._pop(StopAsyncIteration)

    def _wants_calls(self) -> bool:
        """Return whether to fill the window now. Calls that are sent together share a slot, which is cheaper."""
        return self._keys is not None and (not self._ended or self._n_open <= self._window.size / 2)

    def _background_loop(self) -> asyncio.AbstractEventLoop:
        """Return the loop for a blocking consumer. It ends with the iteration, or once this iterator is freed."""
        if self._background is None:
            self._background = new_event_loop()
            thread = ServerThread("concoord-each", _wait_for, self._background)
            self._stop_background = stop = weakref.finalize(self, thread.stop)
            stop.atexit = False
        return self._background

    def _calls_for(self, key: Any) -> _Batch:
        """Return a key's call, if it can be made. The consumer runs this, and so counts as the caller."""
        if key is _END:
            self._keys = None
            return []
        calls = []
        try:
            calls.append((key, self._make_call(key)))
        except Exception as error:  # Such as a key of a wrong type.
            self._ended.append(KeyResult(key, None, error))
        self._n_open += 1
        return calls

    def _start(self, batch: _Batch) -> None:
        for key, call in batch:
            task = asyncio.create_task(self._run(key, call))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _run(self, key: Any, call: Coroutine[Any, Any, Any]) -> None:
        sent_s = time.monotonic()
        result: KeyResult | BaseException
        try:
            result = KeyResult(key, await call, None)
        except BaseException as error:  # The consumer raises what is no error, such as SystemExit.
            result = KeyResult(key, None, error) if isinstance(error, Exception) else error
        self._window.record(time.monotonic() - sent_s)
        self._ended.append(result)
        if self._wakers:
            self._wakers.pop()(None)

    def _pop(self, end: type[Exception]) -> KeyResult:
        if not self._ended:
            self._stop_background()
            failure, self._failure = self._failure, None
            raise failure or end
        self._n_open -= 1
        result = self._ended.popleft()
        if isinstance(result, BaseException):
            raise result
        return result


async def _wait_for(is_closed: asyncio.Event) -> None:
    await is_closed.wait()
