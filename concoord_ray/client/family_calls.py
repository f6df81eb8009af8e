"""Call one method on many keys of a family, and stream the results, for ``Family.each``.

The calls are ordinary pipelined calls, one for each key, so the ensemble needs nothing new. Other callers queue behind
the calls in flight. Their number therefore adapts to the delay that they cause, as in TCP Vegas.
"""

from __future__ import annotations

import asyncio
import math
import time
import warnings
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from functools import partial
from typing import Any

from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.client.sleep_and_wake import Sleeper, waker_of
from concoord_ray.runtime.typed import KeyResult, KeyResults

#: Builds the unsent call for a key, and returns it with the client that is to send it.
Prepare = Callable[[Any], tuple[Client, PendingCall]]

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

    def __init__(self, label: str, keys: Iterable[Any], prepare: Prepare) -> None:
        self._label = label
        self._keys: Iterator[Any] | None = iter(keys)
        self._prepare = prepare
        self._window = _AdaptiveWindow()
        self._is_started = False
        #: The number of calls whose results have not been returned, and those of them that have ended.
        self._n_open = 0
        self._ended: deque[tuple[Any, PendingCall | Exception, float]] = deque()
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
            while self._keys is not None and self._n_open < self._window.size:
                try:
                    key = next(self._keys, _END)
                except Exception as error:  # The user's iterable may raise anything.
                    key, self._failure = _END, error
                self._send(key)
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
                self._send(key)
        while self._n_open and not self._ended:
            loop = asyncio.get_running_loop()
            future = loop.create_future()
            self._wakers.append(partial(waker_of(loop).wake, future))
            if not self._ended:
                await future
        return self._pop(StopAsyncIteration)

    def _wants_calls(self) -> bool:
        """Return whether to fill the window now. Calls that are sent together share a slot, which is cheaper."""
        return not self._ended or self._n_open <= self._window.size / 2

    def _send(self, key: Any) -> None:
        if key is _END:
            self._keys = None
            return
        try:
            client, call = self._prepare(key)
        except Exception as error:  # Such as a key of a wrong type, or a shard that does not run.
            self._ended.append((key, error, 0.0))
        else:
            call.on_end = partial(self._on_end, key, time.monotonic())
            client.begin(call)
        self._n_open += 1

    def _on_end(self, key: Any, sent_s: float, call: PendingCall) -> None:
        """Queue a call that has ended. This runs on a client's loop."""
        self._ended.append((key, call, time.monotonic() - sent_s))
        call.is_received = True  # It has acquired nothing, so its reply can be acknowledged, even if nobody reads it.
        if self._wakers:
            try:
                wake = self._wakers.pop()
            except IndexError:  # The client of another shard was quicker.
                return
            wake(None)

    def _pop(self, end: type[Exception]) -> KeyResult:
        if not self._ended:
            failure, self._failure = self._failure, None
            raise failure or end
        key, call, latency_s = self._ended.popleft()
        self._n_open -= 1
        if isinstance(call, Exception):
            return KeyResult(key, None, call)
        self._window.record(latency_s)
        try:
            return KeyResult(key, call.result(), None)
        except Exception as error:  # The method may raise anything.
            return KeyResult(key, None, error)
