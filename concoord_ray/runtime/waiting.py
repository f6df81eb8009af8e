"""Wait queues inside the replicated state. Primitives and async methods are built on them.

A call that has to wait is **parked**: it occupies no thread and no slot, only a ``Waiter`` in a ``WaitQueue``. A later
command (a release, a notify, a timer, the end of a session) removes the waiter and replies to the call.

Invariants:

- A waiter is in exactly one queue, or in each queue of one ``SeveralQueues``. The call's session also lists the waiter,
  by the call's seq.
- When the waiting ends (by a wake-up, timeout, cancellation, expiry or deletion), the waiter leaves its queue and its
  session atomically. So nothing is granted to a call that no longer waits.
- Queues are in order of arrival in the log, so every replica wakes the same waiter.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, NamedTuple

from typing_extensions import override

from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import current
from concoord_ray.runtime.primitives import Primitive, Waiter
from concoord_ray.runtime.tail_calls import check_has_caller, check_is_tail_call


@stored("Parked")
class Parked(Enum):
    """The type of ``PARKED``, which a method returns when its call has to wait. The reply is sent on wake-up."""

    PARKED = "parked"


PARKED: Final = Parked.PARKED


class Raised(NamedTuple):
    """A result for a parked call: instead of returning a value, the call raises ``error`` in its caller."""

    error: BaseException


@dataclass(slots=True)
class Shared:
    """A result for many parked calls that are woken in succession. It is encoded only once."""

    result: Any
    #: The encoded result, once the first call was answered.
    answer: Any = None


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

    def park(self, primitive: Primitive, *, timeout_s: float | None = None, payload: Any = None) -> Any:
        """Park the current call, and return ``PARKED``, which the call's method must return too.

        ``timeout_s`` is in ensemble time. Raises TypeError if the method would continue instead (``tail_calls``).
        """
        check_is_tail_call(current(), primitive)
        return self.park_unchecked(primitive, timeout_s=timeout_s, payload=payload)

    def park_unchecked(self, primitive: Primitive, *, timeout_s: float | None = None, payload: Any = None) -> Any:
        """Park the current call, without checking that the user's method returns ``PARKED`` as a tail call.

        This package uses it to park a call until its async method finishes, or until the object may start the call.
        """
        context = current()
        check_has_caller(context)  # A timer's callback or a background task has no caller that could wait.
        now_ns = context.effects.time_ns
        # The deadline must be later than ``now_ns``, which is in the log already. For a deadline equal to ``now_ns``
        # the leader would propose no new time stamp, and the call would never time out.
        deadline_ns = None if timeout_s is None else now_ns + max(1, int(timeout_s * 1e9))
        waiter = Waiter(context, self, primitive, payload, now_ns, deadline_ns)  # ``payload`` is for ``primitive``.
        context.effects.record_parked(waiter)  # List the waiter in its session.
        context.is_parked = True  # The call may now do nothing more to a primitive.
        self.append(waiter)
        return PARKED

    def append(self, waiter: Waiter) -> None:
        """Add a waiter, which may come from another queue, to the end of this queue."""
        waiter.queue = self
        self._waiters[waiter.session, waiter.seq] = waiter

    def first(self) -> Waiter | None:
        """Return the first waiter, None if there is none."""
        return next(iter(self._waiters.values()), None)

    def head(self) -> Waiter | None:
        """Return the waiter at the head of the queue, without removing it, or None if no call waits.

        A queue that was copied with ``pickle`` contains copies of waiters, which belong to no parked call. Unlike
        ``first``, this method removes such copies from the front of the queue.
        """
        if not self._waiters:
            return None
        while (waiter := self.first()) is not None and not current().effects.is_parked(waiter):
            del self._waiters[waiter.session, waiter.seq]
        return waiter

    def pop(self) -> Waiter | None:
        """Remove and return the next waiter, or None if no call waits."""
        waiter = self.head()
        if waiter is not None:
            self.remove(waiter)
        return waiter

    def pop_if(self, is_wanted: Callable[[Waiter], bool]) -> Iterator[Waiter]:
        """Remove and yield, one by one, the waiters for which ``is_wanted`` is true at the start."""
        # A copy of a waiter belongs to no parked call, and is skipped (see ``head``).
        wanted = [waiter for waiter in self if current().effects.is_parked(waiter) and is_wanted(waiter)]
        for waiter in wanted:
            self.remove(waiter)
            yield waiter

    def remove(self, waiter: Waiter) -> None:
        """Remove a waiter, wherever it is in the queue."""
        del self._waiters[waiter.session, waiter.seq]

    @staticmethod
    def wake(waiter: Waiter, result: Any) -> None:
        """Reply to the call of a waiter that was removed from its queue."""
        current().effects.answer(waiter, result)


@stored("SeveralQueues")
class SeveralQueues(WaitQueue):
    """A combination of wait queues. A call that is parked here waits in every queue, and leaves them all at once."""

    __slots__ = ("_queues",)

    def __init__(self, queues: Iterable[WaitQueue]) -> None:
        super().__init__()
        self._queues = tuple(queues)

    @override
    def append(self, waiter: Waiter) -> None:
        for queue in self._queues:
            queue.append(waiter)
        super().append(waiter)

    @override
    def remove(self, waiter: Waiter) -> None:
        super().remove(waiter)
        for queue in self._queues:
            queue.remove(waiter)
