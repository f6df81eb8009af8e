"""Slow down a loop of ``.remote()`` calls to the rate at which they are executed.

Every call follows the pipelined calls that its process has made before it (``call_order``). So if one thread could get
ten thousand calls ahead of the ensemble, another would wait for seconds to acquire a free lock.

The calls are therefore divided into *stretches*, and a ``Mark`` follows each stretch through the order. A stretch
begins only when the last but one has had its turn. The ensemble so has work all the time, and at most two stretches
are ahead of a new call.

A caller cannot see whether a method is slow, or has a large result. So a loop begins with short stretches, and the time
that the end of each has waited decides how long the next ones are.

Pacing refuses nothing, and bounds no memory: ``in_flight_limit`` does that.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable

from concoord_ray.client.pending_call import GIVES_BACK, PendingCall
from concoord_ray.protocol.commands import Acknowledge, Call

#: The time that two stretches should take.
_AHEAD_S = 0.1
#: The bounds of a stretch's length.
_LEAST_CALLS = 2
_MOST_CALLS = 128
#: A loop's first stretch may use this much more than its share, so that eight small calls never wait.
_HEAD_START = 2.0
#: Arguments of this size fill a stretch too, since that is known beforehand.
_MOST_BYTES = 4 << 20
#: The share at which a stretch is full. Six sixths add up to a little less than 1.
_FULL = 0.999
#: A length grows by at most this factor while it is unknown whether the calls are slow, or only far away.
_GROWTH = 1.5
#: After a pause of this length all is measured anew: the same methods may now return more, or take longer.
_LOOP_ENDS_S = 1.0
#: The longest wait for a mark, which is enough for a failover. ``.remote()`` does not wait out an outage or a very slow
#: method: calls then start freely until that mark has had its turn.
_PATIENCE_S = 3.0


class Mark(PendingCall):
    """A place in the order of calls. It waits for its turn as a read does, and then ends without being sent."""

    def __init__(self) -> None:
        super().__init__(Acknowledge(), readonly=True)
        self.ended_at_s: float | None = None
        self._give_up_at_s = math.inf
        # An ``Event`` would not do: the client's loop has to take its lock to set it.
        self._gate = threading.Lock()
        self._gate.acquire()
        self.on_end = self._open_gate

    def _open_gate(self, _: PendingCall) -> None:
        self.ended_at_s = time.monotonic()
        self._gate.release()

    def wait_for_turn(self, deadline_s: float) -> None:
        """Block until this mark has ended, or until the deadline. All threads together wait ``_PATIENCE_S`` at most."""
        now_s = time.monotonic()
        self._give_up_at_s = min(self._give_up_at_s, now_s + _PATIENCE_S)
        left_s = min(self._give_up_at_s, deadline_s) - now_s
        if left_s > 0 and self._gate.acquire(timeout=left_s):
            self._gate.release()  # For the next thread.


class _PacedCalls:
    """A stretch: the calls between two marks."""

    def __init__(self, head_start: float = 0.0) -> None:
        self.n_calls = 0
        #: The time of the last one.
        self.called_at_s = time.monotonic()
        #: The share of the stretch that they have used.
        self.used = -head_start
        #: Their methods, each with the length by which it was counted.
        self.lengths: dict[str, int] = {}


class Pacer:
    """Paces the pipelined calls of one process. It needs no lock: a race only changes the length of a stretch."""

    def __init__(self, place_mark: Callable[[], Mark | None]) -> None:
        """``place_mark`` puts a mark behind all calls so far, or returns None if they have all had their turn."""
        self._place_mark = place_mark
        #: The last stretch, the mark behind it, and the present stretch.
        self._last = _PacedCalls()
        self._mark: Mark | None = None
        self._stretch = _PacedCalls(_HEAD_START)
        #: By method, how many calls fill a stretch; and the wait at the end of the shortest stretch.
        self._lengths: dict[str, int] = {}
        self._least_s = math.inf

    def pace(self, call: PendingCall) -> None:
        """Count a call that is about to start. If it begins a stretch, first wait for the last but one."""
        if time.monotonic() - self._stretch.called_at_s > _LOOP_ENDS_S:
            self._lengths = {}
            self._last = _PacedCalls()
            self._stretch = _PacedCalls(_HEAD_START)
        elif self._stretch.used > _FULL:
            self._begin_stretch(call)
        stretch = self._stretch
        stretch.called_at_s = time.monotonic()
        stretch.n_calls += 1
        command = call.command
        if type(command) is Call:
            length = stretch.lengths[command.method] = self._lengths.get(command.method, _LEAST_CALLS)
            stretch.used += 1 / length + sum(map(len, command.values), len(command.args)) / _MOST_BYTES
        else:
            stretch.used += 1 / _MOST_CALLS

    def _begin_stretch(self, call: PendingCall) -> None:
        # Others may be waiting for a release. And to block an event loop would hold up more than its calls do.
        if call.flags & GIVES_BACK or asyncio._get_running_loop() is not None:
            return
        mark = self._mark
        if mark is not None:
            mark.wait_for_turn(call.deadline_s or math.inf)
            if (
                mark.ended_at_s is None or self._mark is not mark
            ):  # It is late, or another thread has begun the stretch.
                return
            self._adjust_lengths(self._last, mark.ended_at_s - self._last.called_at_s)
        self._last = self._stretch
        self._stretch = _PacedCalls()
        self._mark = self._place_mark()

    def _adjust_lengths(self, stretch: _PacedCalls, took_s: float) -> None:
        """Scale the lengths of a stretch's methods, after its last call has waited ``took_s`` for its turn."""
        n_calls = stretch.n_calls
        if n_calls == 0:  # Its loop has ended.
            return
        # Slow disks, or the calls of other processes, delay a short stretch as much as a long one. So only the time
        # beyond that of the shortest counts, as in TCP Vegas.
        if n_calls <= _LEAST_CALLS or took_s < self._least_s:
            self._least_s = took_s
        n_wanted = _GROWTH * n_calls
        if took_s > self._least_s:
            n_wanted = min(n_wanted, _LEAST_CALLS + (n_calls - _LEAST_CALLS) * _AHEAD_S / (took_s - self._least_s))
        # Quick calls need not grow step by step: this many fit even if all the time was theirs.
        factor = max(n_wanted / n_calls, _AHEAD_S / max(took_s, _AHEAD_S / _MOST_CALLS))
        for method, length in stretch.lengths.copy().items():
            self._lengths[method] = max(_LEAST_CALLS, min(_MOST_CALLS, int(length * factor)))
