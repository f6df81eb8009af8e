"""The admission queue of an object with ``max_concurrency``: calls that have arrived, but may not start yet.

A call **counts** against the limit until its task ends. A read or a release (as of a lock) does not count. It is queued
only behind earlier calls of the same session (its *line*), and overtakes the calls of all other sessions.

``calls.queued_calls`` enqueues calls, and executes them when they are admitted.

Invariants:

- A queued call has had no effect. It is parked, unless its caller has ended.
- If the first call may start, an event loop callback is scheduled to start it. So, like tasks, a long queue is
  interleaved with other commands, and pauses while its object is quarantined.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from contextvars import Context
from dataclasses import dataclass
from typing import Any

from typing_extensions import override

from concoord_ray.protocol.commands import Call
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import current
from concoord_ray.runtime.coroutines.loop import LOOP, Owned
from concoord_ray.runtime.primitives import Primitive, Waiter
from concoord_ray.runtime.waiting import WaitQueue


@stored("QueuedCall")
@dataclass(slots=True, eq=False)
class QueuedCall:
    """A call that has not started."""

    command: Call
    counts: bool
    #: Whether the method is marked ``@acquires``, so that the call is cancelled when its caller ends. A saved name.
    takes: bool
    #: The session whose later reads and releases must wait for this call, or 0 for none.
    line: int
    #: None once the caller has ended.
    waiter: Waiter | None = None


@stored("CallQueue")
class CallQueue(Primitive, Owned):
    """The queued calls of one object, and the number of its calls that are in progress."""

    _AFTER_CANCELLATION = "This call was still queued, by max_concurrency, and has done nothing."

    def __init__(self, owner: Any, limit: int, n_under_way: int) -> None:
        """``owner`` is the object's set of tasks. ``n_under_way`` calls are in progress already, and count."""
        self.owner = owner
        self.object_id = owner.object_id
        #: The object's ``max_concurrency``; 0 if an upgrade has lifted it.
        self._limit = limit
        self._n_under_way = n_under_way
        #: The calls that count, in order of arrival, preceded by non-counting calls that are first in their line.
        self.calls: OrderedDict[QueuedCall, None] = OrderedDict()
        #: By session: its queued calls, in order of arrival. Both containers use ``OrderedDict`` as an ordered set.
        self.lines: dict[int, OrderedDict[QueuedCall, None]] = {}
        self._waiters = WaitQueue()  # Parks the calls, so that they can time out or be cancelled like any waiter.

    @property
    def is_full(self) -> bool:
        """Whether the number of calls in progress has reached the limit."""
        return 0 < self._limit <= self._n_under_way

    def add(self, call: QueuedCall) -> None:
        """Queue and park the current call. Raises Overloaded."""
        self._waiters.park_unchecked(self, payload=call)
        call.waiter = next(reversed(self._waiters))
        if call.counts:
            self.calls[call] = None
        if call.line:
            self.lines.setdefault(call.line, OrderedDict())[call] = None

    def remove(self, call: QueuedCall) -> None:
        """Dequeue a call that starts or is cancelled.

        If the session's next call is a read or release, it has nothing left to wait for, so it moves to the front.
        """
        self.calls.pop(call, None)  # A read or release is in ``calls`` only once it is first in its line.
        if call.line:  # The session's number, or 0 if no later call has to wait for this one.
            line = self.lines[call.line]
            del line[call]
            if not line:
                del self.lines[call.line]
            elif not (following := next(iter(line))).counts:
                self.calls[following] = None
                self.calls.move_to_end(following, last=False)
        self._advance_soon()  # Schedule the start of the new first call, if it may start.

    def set_limit(self, limit: int) -> None:
        """Apply the limit of an upgrade. Calls in progress continue, even if they exceed the new limit."""
        self._limit = limit
        self._advance_soon()

    def on_task_start(self) -> None:
        """Record that a call's task has started."""
        self._n_under_way += 1

    def note_end(self) -> None:
        """Record that a call's task has ended."""
        self._n_under_way -= 1
        self._advance_soon()

    def _find_due(self) -> QueuedCall | None:
        first = next(iter(self.calls), None)
        return None if first is None or (first.counts and self.is_full) else first

    def _advance_soon(self) -> None:
        if self._find_due() is not None:
            LOOP.call_soon(self._advance, context=Context())

    def _advance(self) -> None:
        if (call := self._find_due()) is not None:
            current().effects.begin_queued(self, call)

    # The hooks of the wait queue.

    @override
    def _wait_queues(self) -> Iterable[WaitQueue]:
        return (self._waiters,)

    @override
    def _is_acquiring(self, waiter: Waiter) -> bool:
        return bool(waiter.note.takes)

    @override
    def _outlives_caller(self, waiter: Waiter) -> bool:
        return not waiter.note.takes

    @override
    def _gone(self, waiter: Waiter) -> None:
        self.remove(waiter.note)

    @override
    def _abandoned(self, waiter: Waiter) -> None:
        """Leave the call queued without its caller, as a Ray actor does, unless the call acquires something."""
        if waiter.note.takes:
            self._gone(waiter)
        waiter.note.waiter = None

    @override
    def _label_of(self, waiter: Waiter) -> str:
        return f"queued by max_concurrency={self._limit}"
