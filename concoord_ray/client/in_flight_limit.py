"""Backpressure on a process's non-blocking calls: their number, their bytes, and their unresolved refs.

A client has two *windows* of calls in flight: one for calls that may *park* (wait in the ensemble, as for a lock), and
one for all other calls. So calls that wait for a lock cannot shut out the call that would free it. A full window is
*stuck* if it has made no progress for ``quorum_timeout_s``. A *small* call is exempt from the limit on bytes, since
large calls may be waiting for it. Coroutines wait in one *admission queue* for both windows, to keep a caller's order.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Sized
from weakref import WeakValueDictionary

from concoord_ray.client.pending_call import RELEASES, PendingCall
from concoord_ray.client.sleep_and_wake import PausingTimeout, Sleeper
from concoord_ray.config import Config
from concoord_ray.errors import Overloaded
from concoord_ray.protocol.commands import Call

#: How often a waiting call checks whether a full ``Window`` has capacity again.
_POLL_S = 0.002
#: Calls with arguments up to this size are limited only in number. A ``get`` may be what the large ``put``s wait for.
_SMALL_BYTES = 1 << 10


class AdmissionQueue:
    """The coroutines that wait for capacity. A client's windows share it, so that a caller's calls stay in order."""

    def __init__(self) -> None:
        #: How many calls each caller has in the queue. Empty if no coroutine waits.
        self.callers: dict[str, int] = {}
        self._queues: WeakValueDictionary[asyncio.AbstractEventLoop, deque[asyncio.Future[None]]] = (
            WeakValueDictionary()
        )

    @contextlib.contextmanager
    def join(self, caller: str) -> Iterator[asyncio.Future[None]]:
        """Join this event loop's FIFO queue for the ``with`` block. Yield a future that resolves once it is first."""
        loop = asyncio.get_running_loop()
        queue = self._queues.setdefault(loop, deque())
        is_first: asyncio.Future[None] = loop.create_future()
        if not queue:
            is_first.set_result(None)
        queue.append(is_first)
        self.callers[caller] = self.callers.get(caller, 0) + 1  # While counted, the caller's later calls queue too.
        try:
            yield is_first
        finally:
            if others := self.callers.pop(caller, 1) - 1:
                self.callers[caller] = others
            queue.remove(is_first)
            if queue and not queue[0].done():
                queue[0].set_result(None)


class Window:
    """A limit on the number of non-blocking calls in flight, and on the bytes of their arguments.

    A client has two windows, because a thousand calls that wait for a lock must not lock out the call that releases it.
    A call that finds its window full waits as long as the calls in the window get answered. If none is answered for
    ``quorum_timeout_s``, not counting a hand-over, the window is stuck.

    A window is thread-safe but has no lock, so each thread may exceed the limit by one call. The docstring of the
    module ``client_thread`` says why there is no lock.
    """

    def __init__(
        self,
        config: Config,
        admission_queue: AdmissionQueue,
        is_handing_over: Callable[[], bool],
        *,
        is_for_parking: bool,
    ) -> None:
        self._config = config
        self._is_handing_over = is_handing_over  # A move of the ensemble to another cluster counts as progress.
        self._is_for_parking = is_for_parking
        #: The calls in flight, with the bytes of their arguments; and the sum of those bytes.
        self._sizes: dict[PendingCall, int] = {}
        self._bytes = 0
        #: When a call last freed capacity that other calls may have been waiting for.
        self._progress_at_s = -math.inf
        #: When a call has last found the window stuck.
        self._stuck_at_s = -math.inf
        self.admission_queue = admission_queue
        #: The queued coroutines that found this window full.
        self._waiters: set[object] = set()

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
        was_at_limit = len(self._sizes) >= self._config.max_calls_per_process
        size_bytes = self._sizes.pop(call, 0)
        self._bytes -= size_bytes
        # Small calls alone are no progress: they may come and go forever while the large calls are stuck.
        if was_at_limit or size_bytes > _SMALL_BYTES:
            self._progress_at_s = time.monotonic()

    def wait(self, call: PendingCall, may_block: Callable[[], bool] = lambda: True) -> None:
        """Block until the limit allows another call. A lock's release never waits, since calls in flight may need it.

        Raises Overloaded if the window is stuck, or at the call's deadline. Raises it at once if ``may_block`` returns
        False, as on the client's own loop, where no call could end during the wait.
        """
        if not self.is_full or call.flags & RELEASES:
            return
        is_small = type(call.command) is not Call or len(call.command.args) <= _SMALL_BYTES
        since_s = time.monotonic()
        sleeper = Sleeper()
        blocks_loop = asyncio._get_running_loop() is not None
        while not self._has_capacity(is_small=is_small):
            # Once found stuck, do not block an event loop again: the calls in flight may need one of its coroutines.
            if not may_block() or (blocks_loop and self._stuck_at_s > self._progress_at_s):
                raise self._refusal()
            if self._is_stuck(since_s) or time.monotonic() > (call.deadline_s or math.inf):
                raise self._refusal()
            sleeper.sleep(_POLL_S)
            if blocks_loop:
                self._drop_ended()  # The blocked loop's coroutines cannot remove their finished calls themselves.

    async def wait_async(self, caller: str, *, is_small: bool = False, timeout_s: float | None = None) -> None:
        """Wait until the window has capacity, and the caller's earlier calls have been admitted to either window.

        The coroutines of one event loop proceed in FIFO order, and only the first polls. Calls that cannot park always
        end, so their window waits without a time limit. Parked calls may never end, so their window lets a call that
        ``is_small`` overtake other callers' calls, and raises Overloaded if it is stuck, or after ``timeout_s``.
        """
        if not self._is_for_parking:
            is_small = False
            timeout_s = None
        is_at_limit = not self._has_capacity(is_small=is_small) or (self._waiters and not is_small)
        if not is_at_limit and caller not in self.admission_queue.callers:
            return
        since_s = time.monotonic()
        deadline_s = since_s + (timeout_s or math.inf)
        with self.admission_queue.join(caller) as is_first:
            try:
                if is_at_limit:
                    self._waiters.add(is_first)  # Later calls now queue behind this call, unless they may overtake it.
                await asyncio.wait([is_first], timeout=timeout_s)
                while not (is_first.done() and self._has_capacity(is_small=is_small)):
                    if self._is_for_parking and (self._is_stuck(since_s) or time.monotonic() > deadline_s):
                        raise self._refusal()
                    await asyncio.sleep(_POLL_S)
            finally:
                self._waiters.discard(is_first)

    def _has_capacity(self, *, is_small: bool) -> bool:
        return len(self._sizes) < self._config.max_calls_per_process if is_small else not self.is_full

    def _is_stuck(self, since_s: float) -> bool:
        """Return whether a call that has waited since ``since_s`` has seen no progress for ``quorum_timeout_s``."""
        now_s = time.monotonic()
        if self._is_handing_over():
            self._progress_at_s = now_s
        if now_s - max(since_s, self._progress_at_s) < self._config.quorum_timeout_s:
            return False
        self._stuck_at_s = now_s
        return True

    def _drop_ended(self) -> None:
        """Stop counting the calls that have ended. Their coroutines cannot do that while their loop is blocked."""
        for call in self._sizes.copy():
            if call.outcome is not None:
                self.leave(call)

    def _refusal(self) -> Overloaded:
        kind = "calls that may wait" if self._is_for_parking else "calls"
        return Overloaded(
            f"Too many {kind} are in flight in this process, or too large ones, and they have not ended in time. This "
            f"one was not sent: await some of them first, or raise max_calls_per_process or max_bytes_per_process "
            f"with concoord.restart(ENSEMBLE, ...), and start this process again."
        )


class RefLimit:
    """``max_waiting_refs_per_process``: each unresolved ref of a gateway is a Ray task, and takes about 100 kB."""

    def __init__(self, config: Config, refs: Sized, is_handing_over: Callable[[], bool]) -> None:
        """``refs`` are the process's unresolved refs."""
        self._config = config
        self._refs = refs
        self._is_handing_over = is_handing_over
        #: The number of refs when a wait last timed out. Further calls are refused at once, until there are fewer.
        self._stuck_at = math.inf

    def wait(self, call: PendingCall, may_block: Callable[[], bool]) -> None:
        """Block until a call that may wait for long can get a ref. Raises Overloaded if no ref resolves in time."""
        limit = self._config.max_waiting_refs_per_process
        if len(self._refs) < limit:
            self._stuck_at = math.inf
        elif not call.flags & RELEASES and not self._wait_below(limit, call.deadline_s or math.inf, may_block):
            raise Overloaded(
                f"{limit:,} refs of this process wait for their calls, and each takes about 100 kB. This call "
                f"was not sent. Use .aio(), which needs no ref, or raise max_waiting_refs_per_process with "
                f"concoord.restart(ENSEMBLE, ...), and start this process again."
            )

    def _wait_below(self, limit: int, deadline_s: float, may_block: Callable[[], bool]) -> bool:
        """Wait as long as the number of refs falls. Ordinary calls may have taken it far beyond the limit."""
        fewest = len(self._refs)
        timeout = self._new_timeout()
        sleeper = Sleeper()
        while (count := len(self._refs)) >= limit:
            if count < fewest:
                fewest = count
                timeout = self._new_timeout()
            if count >= self._stuck_at or not may_block() or time.monotonic() > deadline_s:
                return False
            if timeout.is_over():
                self._stuck_at = count
                return False
            sleeper.sleep(_POLL_S)
        self._stuck_at = math.inf
        return True

    def _new_timeout(self) -> PausingTimeout:
        return PausingTimeout(self._config.quorum_timeout_s, self._is_handing_over)
