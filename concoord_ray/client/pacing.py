"""Congestion control for ``.remote()``: throttle a loop of calls to the rate at which the ensemble applies them.

Every call is ordered after its process's earlier non-blocking (pipelined) calls (``call_order``). So if one thread
could get ten thousand calls ahead of the ensemble, another thread would wait for seconds to acquire a free lock.

The calls are therefore divided into *segments*, and a ``Mark`` is queued behind each segment. Segment n starts only
once segment n - 2 has been applied. The ensemble thus always has work, and at most two segments precede a new call.

A caller cannot know in advance whether a method is slow, or has a large result. So a loop starts with short segments,
and the measured latency of each segment's mark sets the length (number of calls) of later segments.

Pacing refuses nothing, and bounds no memory: ``in_flight_limit`` does that.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable

from concoord_ray.client.pending_call import RELEASES, PendingCall
from concoord_ray.protocol.commands import Acknowledge, Call

#: The target duration of two segments.
_AHEAD_S = 0.1
#: The bounds of a segment's length.
_MIN_CALLS = 2
_MAX_CALLS = 128
#: A loop's first segment gets this many segments' worth of extra budget, so that eight small calls never wait.
_HEAD_START = 2.0
#: This many bytes of arguments also fill a segment, since their size is known in advance.
_MAX_BYTES = 4 << 20
#: The fraction at which a segment is full. It is below 1 because six sixths add up to less in floating point.
_FULL = 0.999
#: A length grows by at most this factor while it is unknown whether the latency comes from the calls or the network.
_GROWTH = 1.5
#: A pause of this length resets all measurements: the same methods may now return more, or take longer.
_LOOP_ENDS_S = 1.0
#: The longest wait for a mark, which is enough for a failover. ``.remote()`` does not wait out an outage or a very slow
#: method: calls then start unthrottled until that mark is reached.
_MAX_WAIT_S = 3.0


class Mark(PendingCall):
    """A marker in the order of calls. Like a read, it waits for earlier calls; it then ends without being sent."""

    def __init__(self) -> None:
        super().__init__(Acknowledge(), readonly=True)
        self.ended_at_s: float | None = None
        self._wait_until_s = math.inf
        # An ``Event`` would not do: the client's loop has to take its lock to set it.
        self._gate = threading.Lock()
        self._gate.acquire()
        self.on_end = self._open_gate

    def _open_gate(self, _: PendingCall) -> None:
        self.ended_at_s = time.monotonic()
        self._gate.release()

    def wait_until_reached(self, deadline_s: float) -> None:
        """Block until this mark has ended, or until the deadline. All threads share one timeout of ``_MAX_WAIT_S``."""
        now_s = time.monotonic()
        self._wait_until_s = min(self._wait_until_s, now_s + _MAX_WAIT_S)
        left_s = min(self._wait_until_s, deadline_s) - now_s
        if left_s > 0 and self._gate.acquire(timeout=left_s):
            self._gate.release()  # For the next thread.


class _CallSegment:
    """The calls between two marks."""

    def __init__(self, head_start: float = 0.0) -> None:
        self.n_calls = 0
        #: The time of the last call.
        self.called_at_s = time.monotonic()
        #: The fraction of the segment that the calls have used.
        self.used = -head_start
        #: The called methods, each with the segment length that applied to it.
        self.lengths: dict[str, int] = {}


class Pacer:
    """Paces the pipelined calls of one process. It needs no lock: a race only changes the length of a segment."""

    def __init__(self, enqueue_mark: Callable[[], Mark | None]) -> None:
        """``enqueue_mark`` queues a mark behind all calls so far, or returns None if they have all been applied."""
        self._enqueue_mark = enqueue_mark
        #: The previous segment, the mark behind it, and the current segment.
        self._last = _CallSegment()
        self._mark: Mark | None = None
        self._segment = _CallSegment(_HEAD_START)
        #: By method, how many calls fill a segment; and the baseline latency, as measured for the shortest segment.
        self._lengths: dict[str, int] = {}
        self._base_latency_s = math.inf

    def pace(self, call: PendingCall) -> None:
        """Charge a call to the current segment. If that is full, first wait until the previous segment is applied."""
        if time.monotonic() - self._segment.called_at_s > _LOOP_ENDS_S:
            self._lengths = {}  # A pause ends a loop of calls. The next loop may behave differently, so measure again.
            self._last = _CallSegment()
            self._segment = _CallSegment(_HEAD_START)  # With extra budget, so that the first few calls never wait.
        elif self._segment.used > _FULL:  # ``used`` is the fraction of the segment that its calls have filled.
            self._begin_segment(call)
        segment = self._segment
        segment.called_at_s = time.monotonic()
        segment.n_calls += 1
        command = call.command
        if type(command) is Call:  # ``length`` calls of this method fill a segment, and so do ``_MAX_BYTES`` of data.
            length = segment.lengths[command.method] = self._lengths.get(command.method, _MIN_CALLS)
            segment.used += 1 / length + sum(map(len, command.values), len(command.args)) / _MAX_BYTES
        else:  # Any other command, such as an object's creation, counts like a call of the fastest method.
            segment.used += 1 / _MAX_CALLS

    def _begin_segment(self, call: PendingCall) -> None:
        """Wait until the previous segment is applied, adapt the lengths to its latency, and start a new segment."""
        # Never delay a lock's release, for which others may wait, nor block an event loop. The segment then overfills.
        if call.flags & RELEASES or asyncio._get_running_loop() is not None:
            return
        mark = self._mark  # The mark behind the previous segment, ``_last``; None if no call was outstanding then.
        if mark is not None:
            mark.wait_until_reached(call.deadline_s or math.inf)
            if (
                mark.ended_at_s is None or self._mark is not mark
            ):  # The wait timed out, or another thread has started the segment.
                return
            self._adjust_lengths(self._last, mark.ended_at_s - self._last.called_at_s)
        self._last = self._segment
        self._segment = _CallSegment()
        self._mark = self._enqueue_mark()

    def _adjust_lengths(self, segment: _CallSegment, took_s: float) -> None:
        """Rescale the segment length of each method in ``segment``, whose last call waited ``took_s`` to be applied."""
        n_calls = segment.n_calls
        if n_calls == 0:  # The segment was reset after a pause.
            return
        # Slow disks, or the calls of other processes, delay a short segment as much as a long segment. So only the
        # latency above the baseline counts, as in TCP Vegas.
        if n_calls <= _MIN_CALLS or took_s < self._base_latency_s:
            self._base_latency_s = took_s
        n_wanted = _GROWTH * n_calls  # Grow gradually, by a constant factor.
        if took_s > self._base_latency_s:  # But keep the latency above the baseline within the target, ``_AHEAD_S``.
            n_wanted = min(n_wanted, _MIN_CALLS + (n_calls - _MIN_CALLS) * _AHEAD_S / (took_s - self._base_latency_s))
        # Fast calls can skip the gradual growth: this factor meets the target even if they caused all the latency.
        factor = max(n_wanted / n_calls, _AHEAD_S / max(took_s, _AHEAD_S / _MAX_CALLS))
        for method, length in segment.lengths.copy().items():
            self._lengths[method] = max(_MIN_CALLS, min(_MAX_CALLS, int(length * factor)))
