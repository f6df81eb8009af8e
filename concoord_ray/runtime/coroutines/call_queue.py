"""The queue of an object with ``max_concurrency``: the calls that have arrived, and may not begin yet.

A call **counts** against the limit until its task ends. A read or a release does not count. It is queued only behind
an earlier call of its own caller, and then passes everybody else's.

``calls.queued_calls`` puts calls in, and executes them when their turn has come.

Invariants:

- A queued call has had no effect. It is parked, unless its caller has gone.
- If the first call may begin, a callback of the event loop is due that begins it. So a long queue takes turns with
  other commands, and waits out a quarantine, as tasks do.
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
from concoord_ray.runtime.context import Primitive, Waiter, current
from concoord_ray.runtime.coroutines.loop import LOOP, Owned
from concoord_ray.runtime.waiting import WaitQueue


@stored("QueuedCall")
@dataclass(slots=True, eq=False)
class QueuedCall:
    """A call that has not begun."""

    command: Call
    counts: bool
    #: Whether the method is marked ``@acquires``, so that the call ends with its caller.
    takes: bool
    #: The session whose later reads and releases wait for this call; 0 if none has to.
    line: int
    #: None once the caller has gone.
    waiter: Waiter | None = None


@stored("CallQueue")
class CallQueue(Primitive, Owned):
    """The queued calls of one object, and the number of its calls that are under way."""

    _AFTER_CANCELLATION = "This call was still queued, by max_concurrency, and has done nothing."

    def __init__(self, owner: Any, limit: int, n_under_way: int) -> None:
        """``owner`` is the object's ``Tasks``."""
        self.owner = owner
        self.object_id = owner.object_id
        #: The object's ``max_concurrency``; 0 if an upgrade has lifted it.
        self._limit = limit
        self._n_under_way = n_under_way
        #: The calls that count, in order of arrival. In front of them are the others that have nothing to wait for.
        self.calls: OrderedDict[QueuedCall, None] = OrderedDict()
        #: The calls of each ``QueuedCall.line``, in order of arrival.
        self.lines: dict[int, OrderedDict[QueuedCall, None]] = {}
        self._waiters = WaitQueue()

    @property
    def is_full(self) -> bool:
        """Whether as many calls are under way as may be."""
        return 0 < self._limit <= self._n_under_way

    def add(self, call: QueuedCall) -> None:
        """Queue and park the current call. Raises Overloaded."""
        self._waiters.park_returned(self, note=call)
        call.waiter = next(reversed(self._waiters))
        if call.counts:
            self.calls[call] = None
        if call.line:
            self.lines.setdefault(call.line, OrderedDict())[call] = None

    def remove(self, call: QueuedCall) -> None:
        """Forget a call that begins, or never will."""
        self.calls.pop(call, None)
        if call.line:
            line = self.lines[call.line]
            del line[call]
            if not line:
                del self.lines[call.line]
            elif not (following := next(iter(line))).counts:
                self.calls[following] = None
                self.calls.move_to_end(following, last=False)
        self._advance_soon()

    def set_limit(self, limit: int) -> None:
        """Take up the limit of an upgrade. The calls that are under way go on, even if they are more."""
        self._limit = limit
        self._advance_soon()

    def note_task(self) -> None:
        """Record that a call's task begins."""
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
    def _would_hold(self, waiter: Waiter) -> bool:
        return bool(waiter.note.takes)

    @override
    def _outlives_caller(self, waiter: Waiter) -> bool:
        return not waiter.note.takes

    @override
    def _gone(self, waiter: Waiter) -> None:
        self.remove(waiter.note)

    @override
    def _abandoned(self, waiter: Waiter) -> None:
        """Keep the call in its place without its caller, as a Ray actor does."""
        if waiter.note.takes:
            self._gone(waiter)
        waiter.note.waiter = None

    @override
    def _label_of(self, waiter: Waiter) -> str:
        return f"queued by max_concurrency={self._limit}"
