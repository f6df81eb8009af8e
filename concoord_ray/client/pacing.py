"""Slow down a loop of ``.remote()`` calls to the rate at which they are executed.

Every call follows the pipelined calls that its process has made before it (``call_order``). So if one thread could get
ten thousand calls ahead of the ensemble, another would wait for seconds to acquire a free lock.

The calls are therefore divided into *stretches*, and a ``Mark`` follows each stretch through the order. A stretch
begins only when the last but one has had its turn. The ensemble so has work all the time, and at most two stretches
are ahead of a new call.

Pacing refuses nothing, and bounds no memory: ``in_flight_limit`` does that.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable

from concoord_ray.client.call_order import is_shipped
from concoord_ray.client.pending_call import GIVES_BACK, PendingCall
from concoord_ray.protocol.commands import Acknowledge, Call

#: A stretch has this many calls, or bytes, or changes from a write to a user's read, or a mix of them. Each amount
#: takes some tens of milliseconds. A change counts for so much because it has to wait for a round trip.
_STRETCH_CALLS = 128
_STRETCH_BYTES = 4 << 20
_STRETCH_CHANGES = 8
#: The longest wait for a mark, which is enough for a failover. ``.remote()`` does not wait out an outage or a very slow
#: method: calls then start freely until that mark has had its turn.
_PATIENCE_S = 3.0


class Mark(PendingCall):
    """A place in the order of calls. It waits for its turn as a read does, and then ends without being sent."""

    def __init__(self) -> None:
        super().__init__(Acknowledge(), readonly=True)
        self._give_up_at_s = math.inf
        # An ``Event`` would not do: the client's loop has to take its lock to set it.
        self._gate = gate = threading.Lock()
        gate.acquire()
        self.on_end = lambda _: gate.release()

    def wait_for_turn(self, deadline_s: float) -> None:
        """Block until this mark has ended, or until the deadline. All threads together wait ``_PATIENCE_S`` at most."""
        now_s = time.monotonic()
        self._give_up_at_s = min(self._give_up_at_s, now_s + _PATIENCE_S)
        left_s = min(self._give_up_at_s, deadline_s) - now_s
        if left_s > 0 and self._gate.acquire(timeout=left_s):
            self._gate.release()  # For the next thread.


class Pacer:
    """Paces the pipelined calls of one process. It needs no lock: a race only changes the length of a stretch."""

    def __init__(self, place_mark: Callable[[], Mark | None]) -> None:
        """``place_mark`` puts a mark behind all calls so far, or returns None if they have all had their turn."""
        self._place_mark = place_mark
        #: The mark before the present stretch, and the share of that stretch that is used.
        self._mark: Mark | None = None
        self._used = 0.0
        self._last_was_read = False

    def pace(self, call: PendingCall) -> None:
        """Count a call that is about to start. If it begins a stretch, first wait for the last but one."""
        if self._used >= 1:
            self._begin_stretch(call)
        command = call.command
        size_bytes = sum(map(len, command.values), len(command.args)) if type(command) is Call else 0
        self._used += 1 / _STRETCH_CALLS + size_bytes / _STRETCH_BYTES
        if not call.readonly:
            self._last_was_read = False
        elif not self._last_was_read and not is_shipped(call):
            self._last_was_read = True
            self._used += 1 / _STRETCH_CHANGES

    def _begin_stretch(self, call: PendingCall) -> None:
        # Others may be waiting for a release. And to block an event loop would hold up more than its calls do.
        if call.flags & GIVES_BACK or asyncio._get_running_loop() is not None:
            return
        mark = self._mark
        if mark is not None:
            mark.wait_for_turn(call.deadline_s or math.inf)
            if mark.ending is None or self._mark is not mark:  # It is late, or another thread has begun the stretch.
                return
        self._used = 0.0
        self._mark = self._place_mark()
