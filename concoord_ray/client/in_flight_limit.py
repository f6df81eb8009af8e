"""Limit the calls that a process has in flight: ``max_calls_per_process`` and ``max_bytes_per_process``."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from concoord_ray.client.pending_call import GIVES_BACK, PendingCall
from concoord_ray.client.sleep_and_wake import PausingTimeout, Sleeper
from concoord_ray.config import Config
from concoord_ray.errors import Overloaded
from concoord_ray.protocol.commands import (
    Call,
)

if TYPE_CHECKING:
    pass

#: How often a waiting call checks whether a full ``Window`` has room again.
_POLL_S = 0.002


class Window:
    """A limit on the number of non-blocking calls in flight, and on the bytes of their arguments.

    A client has one window for calls that may park and one for the others, because a thousand calls that wait for a
    lock must not keep out the call that releases it. Calls that cannot park end by themselves, so a further call waits
    until their window has room. When the window for parking calls is full, a further call is refused instead.

    A window is thread-safe but has no lock, so each thread may exceed the limit by one call. The docstring of the
    module ``client_thread`` says why there is no lock.
    """

    def __init__(
        self, config: Config, is_handing_over: Callable[[], bool] = lambda: False, *, is_for_parking: bool
    ) -> None:
        self._config = config
        self._is_handing_over = is_handing_over
        self._is_for_parking = is_for_parking
        #: The calls in flight, with the bytes of their arguments; and the sum of those.
        self._sizes: dict[PendingCall, int] = {}
        self._bytes = 0
        #: For each event loop, the lock at which its coroutines line up in ``turn``.
        self._queues: WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Lock] = WeakValueDictionary()
        #: The coroutines that are in ``turn``. A new one must not pass them, even if there is room.
        self.waiting: set[object] = set()

    @property
    def is_empty(self) -> bool:
        """Whether no call is in flight. A ``.remote()`` call is in flight until its ObjectRef has resolved."""
        return not self._sizes

    @property
    def is_full(self) -> bool:
        """Whether another call has to wait. The last call that enters may exceed the limit on bytes."""
        config = self._config
        return len(self._sizes) >= config.max_calls_per_process or self._bytes >= config.max_bytes_per_process

    @property
    def share_of_calls(self) -> float:
        """The share of ``max_calls_per_process`` that is in use."""
        return len(self._sizes) / self._config.max_calls_per_process

    @property
    def share_of_bytes(self) -> float:
        """The share of ``max_bytes_per_process`` that is in use."""
        return self._bytes / self._config.max_bytes_per_process

    def enter(self, call: PendingCall) -> None:
        """Count a call, and the bytes of its arguments, as in flight."""
        size_bytes = self._sizes[call] = len(call.command.args) if type(call.command) is Call else 0
        self._bytes += size_bytes

    def leave(self, call: PendingCall) -> None:
        """Stop counting a call as in flight. Safe to repeat."""
        size_bytes = self._sizes.pop(call, 0)
        self._bytes -= size_bytes

    def wait(self, call: PendingCall) -> None:
        """Block until the limit allows another call. A release never waits.

        Raises Overloaded after ``quorum_timeout_s``, not counting a hand-over, or at the call's deadline if that is
        sooner. On an event loop, or for calls that may park, a full window raises Overloaded at once.
        """
        if not self.is_full or call.flags & GIVES_BACK:
            return
        patience = PausingTimeout(self._config.quorum_timeout_s, self._is_handing_over)
        sleeper = Sleeper()
        while self.is_full:
            is_late = patience.is_over() or time.monotonic() > (call.deadline_s or math.inf)
            is_on_event_loop = asyncio._get_running_loop() is not None  # The calls in flight may need it to end.
            if self._is_for_parking or is_on_event_loop or is_late:
                raise self._refusal()
            sleeper.sleep(_POLL_S)

    async def turn(self) -> None:
        """Wait until the limit allows another call.

        The coroutines of one event loop proceed in order of arrival, and only the first of them polls.
        """
        waiter = object()
        try:
            self.waiting.add(waiter)
            async with self._queues.setdefault(asyncio.get_running_loop(), asyncio.Lock()):
                while self.is_full:
                    if self._is_for_parking:
                        raise self._refusal()
                    await asyncio.sleep(_POLL_S)
        finally:
            self.waiting.discard(waiter)

    def _refusal(self) -> Overloaded:
        kind = "calls that may wait" if self._is_for_parking else "calls"
        return Overloaded(
            f"Too many {kind} are in flight in this process, or too large ones. This one was not sent: await some of "
            f"them first, or start the ensemble with a larger max_calls_per_process or max_bytes_per_process."
        )
