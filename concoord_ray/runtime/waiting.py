"""Wait queues inside the replicated state, and what is built on them: deadlines, primitives, guarded methods.

A blocked call is **parked**: it occupies no thread and no slot, only a place in a ``WaitQueue``. A later command (a
release, a notify, a timer, the end of a session) takes its waiter out and answers it. Primitives act on the state
machine around them only through ``Effects``.

Invariants:

- a parked waiter is in exactly one queue (or in each of ``SeveralQueues``), and its session lists it under its seq;
- whatever ends the waiting (wake, timeout, cancel, expiry, deletion) removes it from both at once, so that nothing is
  granted to a call that has gone;
- queues are in order of arrival in the log, so every replica wakes the same waiter.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from enum import Enum
from typing import Any, Final, NamedTuple

from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Primitive, Waiter, current

# Primitives, and the FIFO queue that their calls wait in.


@stored("Parked")
class Parked(Enum):
    """The type of ``PARKED``, which a method returns when its call has to wait. The reply is sent on wake-up."""

    PARKED = "parked"


PARKED: Final = Parked.PARKED


class Raised(NamedTuple):
    """A result for a waiting call that makes it raise ``error`` in its caller."""

    error: BaseException


@stored("WaitQueue")
class WaitQueue:
    """Parked calls in order of arrival. All operations but iteration take constant time."""

    __slots__ = ("_waiters",)

    def __init__(self) -> None:
        self._waiters: OrderedDict[tuple[int, int], Waiter] = OrderedDict()

    def __len__(self) -> int:
        return len(self._waiters)

    def __iter__(self) -> Iterator[Waiter]:
        return iter(self._waiters.values())

    def __reversed__(self) -> Iterator[Waiter]:
        return reversed(self._waiters.values())

    def park(self, primitive: Primitive, *, timeout_s: float | None = None, note: Any = None) -> Any:
        """Park the current call. Its method must return this result. ``timeout_s`` counts in ensemble time."""
        context = current()
        now_ns = context.effects.time_ns
        # Always in the future: the present stamp is in the log already, so no other would be proposed for it.
        deadline_ns = None if timeout_s is None else now_ns + max(1, int(timeout_s * 1e9))
        waiter = Waiter(context, self, primitive, note, now_ns, deadline_ns)
        context.effects.parked(waiter)
        self.append(waiter)
        return PARKED

    def append(self, waiter: Waiter) -> None:
        """Add a waiter that was taken from another queue to the end of this one."""
        waiter.queue = self
        self._waiters[waiter.session, waiter.seq] = waiter

    def first(self) -> Waiter | None:
        """Return the first waiter, None if there is none."""
        return next(iter(self._waiters.values()), None)

    def turn(self) -> Waiter | None:
        """Return the first waiter that its session lists, and drop copies of waiters before it."""
        if not self._waiters:
            return None
        while (waiter := self.first()) is not None and not current().effects.waits(waiter):
            del self._waiters[waiter.session, waiter.seq]
        return waiter

    def pop(self) -> Waiter | None:
        """Take out and return the next waiter, None if nobody waits."""
        waiter = self.turn()
        if waiter is not None:
            self.remove(waiter)
        return waiter

    def remove(self, waiter: Waiter) -> None:
        """Take out a waiter from any position."""
        del self._waiters[waiter.session, waiter.seq]

    @staticmethod
    def wake(waiter: Waiter, result: Any) -> None:
        """Answer a waiter that was taken out."""
        current().effects.answer(waiter, result)


@stored("SeveralQueues")
class SeveralQueues(WaitQueue):
    """Several queues as one: a call that is parked here is in each of them, and leaves all at once."""

    __slots__ = ("_queues",)

    def __init__(self, queues: Iterable[WaitQueue]) -> None:
        super().__init__()
        self._queues = tuple(queues)

    def append(self, waiter: Waiter) -> None:
        """See ``WaitQueue``."""
        for queue in self._queues:
            queue.append(waiter)
        super().append(waiter)

    def remove(self, waiter: Waiter) -> None:
        """See ``WaitQueue``."""
        super().remove(waiter)
        for queue in self._queues:
            queue.remove(waiter)
