"""The replicated queues, like ``queue.Queue``, ``LifoQueue`` and ``PriorityQueue``: each item is taken once.

Invariants: no call waits for an item while there is one; the first call that waits for room needs more than there is;
items are numbered when they are put, and one that comes back gets the place that it would have if it had never been
taken.

A cancelled ``put`` removes its items if they were not taken, and a cancelled ``get`` returns its items, unless their
own ``put`` was cancelled meanwhile.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable
from operator import attrgetter
from queue import Empty, Full
from typing import Any, NamedTuple, cast

from concoord_ray.errors import ShutDown
from concoord_ray.objects.arguments import at_least_one, wait_timeout_s, whole_number
from concoord_ray.objects.semaphores import Hold, Holdings
from concoord_ray.protocol.owners import Scope
from concoord_ray.protocol.reports import Inspection
from concoord_ray.runtime.context import CallContext, Held, Primitive, Waiter, current
from concoord_ray.runtime.inspection import inspect
from concoord_ray.runtime.limits import is_out_of_memory
from concoord_ray.runtime.waiting import Raised, WaitQueue

_number = attrgetter("number")
_value = attrgetter("value")


class _Item:
    """One item, from its ``put`` until it cannot come back any more."""

    __slots__ = ("is_queued", "is_withdrawn", "number", "value")

    def __init__(self, number: int, value: Any) -> None:
        self.number = number
        self.value = value
        self.is_queued = False
        #: Whether its ``put`` was cancelled after the item had been taken.
        self.is_withdrawn = False


class _Put(NamedTuple):
    """The items of a ``put``, to be removed if it is cancelled."""

    items: tuple[_Item, ...]


class _Got(NamedTuple):
    """The items of a ``get``, to be returned if it is cancelled."""

    items: tuple[_Item, ...]
    #: One for each item, if the queue redelivers.
    holds: tuple[Hold, ...]


class DQueue(Primitive):
    """A queue for use inside replicated objects; there is no limit if ``maxsize`` is zero or less.

    With ``redeliver`` an item belongs to its taker until ``task_done``, and comes back if the taker's process or Ray
    task ends before.
    """

    def __init__(self, maxsize: int = 0, *, redeliver: bool = False) -> None:
        self._maxsize = whole_number(maxsize, "maxsize")
        #: In the order in which they are taken; a LIFO queue takes them from the end.
        self._items: deque[_Item] = deque()
        self._puts = 0
        #: The number of items put for which ``task_done`` was not called yet.
        self._unfinished = 0
        self._is_shut_down = False
        #: Whether it was shut down with ``immediate``: returned items are dropped.
        self._is_drained = False
        #: Items that were taken and are not done, if the queue redelivers.
        self._holdings = Holdings(self, by_anyone=False) if redeliver else None
        #: Waiting gets, each with the most items it takes; None for a single one that is not in a list.
        self._getters = WaitQueue()
        #: Waiting puts, each with its items.
        self._putters = WaitQueue()
        self._joiners = WaitQueue()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} size={len(self._items)}>"

    def __len__(self) -> int:
        return len(self._items)

    def full(self) -> bool:
        """Return whether the queue is full."""
        return 0 < self._maxsize <= len(self._items)

    def put(
        self,
        item: Any,
        _concoord_command: CallContext | None = None,
        block: bool = True,
        timeout: float | None = None,
    ) -> None:
        """Add an item; wait up to ``timeout`` seconds for room. Raises ``queue.Full`` if there is none, or ShutDown."""
        return self._offer((item,), _queue_timeout_s(block, timeout))

    def put_many(
        self,
        items: Iterable[Any],
        _concoord_command: CallContext | None = None,
        block: bool = True,
        timeout: float | None = None,
    ) -> None:
        """Add all items at once; wait until there is room for all. Raises ValueError if they can never fit."""
        values = tuple(items)
        if 0 < self._maxsize < len(values):
            raise ValueError(f"{len(values)} items never fit into a queue of {self._maxsize}")
        return self._offer(values, _queue_timeout_s(block, timeout))

    def get(
        self, _concoord_command: CallContext | None = None, block: bool = True, timeout: float | None = None
    ) -> Any:
        """Take the next item; wait up to ``timeout`` seconds for one.

        Raises ``queue.Empty`` if there is none, and ShutDown if there is none after ``shutdown``. Then a queue that
        redelivers still waits while another process has an item that could come back.
        """
        return self._get(None, _queue_timeout_s(block, timeout))

    def get_many(
        self, n: int, _concoord_command: CallContext | None = None, block: bool = True, timeout: float | None = None
    ) -> list[Any]:
        """Take up to ``n`` items as a list. Like ``get``, it waits for the first, but not for more."""
        items: list[Any] = self._get(at_least_one(n), _queue_timeout_s(block, timeout))
        return items

    def task_done(self, _concoord_command: CallContext | None = None, n: int = 1) -> None:
        """Report that ``n`` taken items are done; in a queue that redelivers, the caller's oldest.

        Raises ValueError, and changes nothing, if there are not so many.
        """
        n, owner = at_least_one(n), current().owner
        if n > self._unfinished:
            raise ValueError("task_done() called too many times")
        if self._holdings is not None and not self._holdings.has(owner.scope, n):
            raise ValueError(
                f"task_done() for {n} items, but this process or Ray task has fewer unfinished ones. If its session "
                f"expired, its items were redelivered"
            )
        current().effects.changing()
        if self._holdings is not None:
            self._holdings.give_back(owner, n)
        self._unfinished -= n
        self._serve()

    def join(self, _concoord_command: CallContext | None = None) -> None:
        """Wait until every item that was put is done."""
        return cast("None", self._joiners.park(self)) if self._unfinished > 0 else None

    def shutdown(self, _concoord_command: CallContext | None = None, immediate: bool = False) -> None:
        """Accept no more items. With ``immediate``, drop those that are there, and those that come back."""
        current().effects.changing()
        self._is_shut_down = True
        if immediate:
            self._is_drained = True
            while self._items:
                self._drop(self._pop())
        while (putter := self._putters.pop()) is not None:
            self._putters.wake(putter, Raised(ShutDown()))
        self._serve()

    def inspect(self) -> Inspection:
        """Return who has unfinished items that may come back, and who waits: for items, for room, or in ``join``."""
        return inspect(self)

    # The interface of ``Primitive``.

    def _held(self) -> tuple[int, Iterable[Held]]:
        """See ``Primitive``."""
        return (0, ()) if self._holdings is None else self._holdings.held()

    def _wait_queues(self) -> Iterable[WaitQueue]:
        """See ``Primitive``."""
        return self._getters, self._putters, self._joiners

    def _timed_out(self, waiter: Waiter) -> Any:
        """See ``Primitive``. The puts behind it may need less room."""
        self._serve()
        return Raised(Empty() if waiter.queue is self._getters else Full())

    def _gone(self, waiter: Waiter) -> None:
        """See ``Primitive``."""
        self._serve()

    def _give_back(self, grant: Any) -> None:
        """See ``Primitive``."""
        current().effects.changing()
        for item in grant.items if isinstance(grant, _Put) else ():
            if item.is_queued:
                self._remove(item)
                self._drop(item)
            item.is_withdrawn = True
        for place, item in enumerate(grant.items if isinstance(grant, _Got) else ()):
            comes_back, undone = 1, 0
            if self._holdings is not None:
                comes_back, undone = self._holdings.undo(grant.holds[place])
            self._unfinished += undone
            if comes_back:
                self._put_back(item)
        self._serve()

    def _release_scope(self, scope: Scope) -> None:
        """See ``Primitive``. Others can take the scope's unfinished items."""
        if self._holdings is not None:
            for hold, _ in self._holdings.end(scope):
                self._put_back(hold.item)
            self._serve()

    def _offer(self, values: tuple[Any, ...], timeout_s: float | None) -> None:
        if self._is_shut_down:
            raise ShutDown
        if self._putters.turn() is None and self._has_room(len(values)):
            self._put(current(), values)
            self._serve()
            return None
        if timeout_s == 0:
            raise Full
        return self._putters.park(self, timeout_s=timeout_s, note=values)  # type: ignore[no-any-return]

    def _get(self, most: int | None, timeout_s: float | None) -> Any:
        """Take up to ``most`` items as a list, or a single one if it is None."""
        if self._items:
            got = self._take(current(), most)
            self._serve()
            return got
        if self._is_at_end() or (self._is_shut_down and self._has_taken(current().owner.scope)):
            raise ShutDown
        if timeout_s == 0:
            raise Empty
        return self._getters.park(self, timeout_s=timeout_s, note=most)

    def _is_at_end(self) -> bool:
        may_come_back = self._holdings is not None and self._holdings.total > 0 and not self._is_drained
        return self._is_shut_down and not self._items and not may_come_back

    def _has_taken(self, scope: Scope) -> bool:
        """Return whether a scope has unfinished items: it must not wait for other scopes to finish theirs."""
        return self._holdings is not None and self._holdings.has(scope)

    def _has_room(self, count: int) -> bool:
        return self._maxsize <= 0 or len(self._items) + count <= self._maxsize

    def _put(self, call: CallContext | Waiter, values: tuple[Any, ...]) -> None:
        current().effects.changing()
        items: list[_Item] = []
        try:
            for value in values:
                self._puts += 1
                item = _Item(self._puts, value)
                self._insert(item, self._place(item))
                items.append(item)
        except BaseException:  # Users' items may not be comparable.
            for item in items:
                self._remove(item)
            raise
        self._unfinished += len(items)
        if isinstance(call, Waiter) or call.may_wait:
            current().effects.granted(call.session, call.seq, self, _Put(tuple(items)))

    def _take(self, call: CallContext | Waiter, most: int | None) -> Any:
        effects = current().effects
        effects.changing()
        items = tuple(self._pop() for _ in range(min(most or 1, len(self._items))))
        holds = () if self._holdings is None else tuple(self._holdings.add(call, item=item) for item in items)
        effects.granted(call.session, call.seq, self, _Got(items, holds))
        return items[0].value if most is None else [item.value for item in items]

    def _put_back(self, item: _Item) -> None:
        if item.is_withdrawn or self._is_drained:
            self._drop(item)
        else:
            self._insert(item, self._old_place(item))

    def _drop(self, item: _Item) -> None:
        """Forget an item that nobody will take, so that ``join`` does not wait for it."""
        self._unfinished = max(0, self._unfinished - 1)

    def _serve(self) -> None:
        """Serve waiting gets and puts as far as possible, and end waits that have become pointless."""
        while True:
            if self._items and (getter := self._getters.pop()) is not None:
                self._getters.wake(getter, self._take(getter, getter.note))
            elif (putter := self._putters.turn()) is not None and self._has_room(len(putter.note)):
                self._putters.remove(putter)
                self._admit(putter)
            else:
                break
        while self._unfinished == 0 and (joiner := self._joiners.pop()) is not None:
            self._joiners.wake(joiner, None)
        while self._is_at_end() and (getter := self._getters.pop()) is not None:
            self._getters.wake(getter, Raised(ShutDown()))

    def _admit(self, putter: Waiter) -> None:
        try:
            self._put(putter, putter.note)
        except BaseException as error:  # A comparison of the putter's item, as in ``_put``.
            if is_out_of_memory(error):
                raise
            self._putters.wake(putter, Raised(error))
        else:
            self._putters.wake(putter, None)

    # The order of items.

    def _place(self, item: _Item) -> int:
        items = self._items
        return (
            len(items) if not items or items[-1].number < item.number else bisect_left(items, item.number, key=_number)
        )

    def _pop(self) -> _Item:
        item = self._items.popleft()
        item.is_queued = False
        return item

    def _insert(self, item: _Item, place: int) -> None:
        self._items.insert(place, item)
        item.is_queued = True

    def _remove(self, item: _Item) -> None:
        item.is_queued = False
        place = self._old_place(item)
        if place < len(self._items) and self._items[place] is item:
            del self._items[place]
        else:
            self._items.remove(item)

    def _old_place(self, item: _Item) -> int:
        """Return the place of an item that was there before; the first one if comparing users' items fails now."""
        try:
            return self._place(item)
        except BaseException as error:  # Not the fault of the present caller.
            if is_out_of_memory(error):
                raise
            return 0


class DLifoQueue(DQueue):
    """A queue for use inside replicated objects whose last item is taken first."""

    def _pop(self) -> _Item:
        item = self._items.pop()
        item.is_queued = False
        return item


class DPriorityQueue(DQueue):
    """A queue for use inside replicated objects whose smallest item is taken first, and the first put of equal ones."""

    def _place(self, item: _Item) -> int:
        first = bisect_left(self._items, item.value, key=_value)
        last = bisect_right(self._items, item.value, first, key=_value)
        return bisect_left(self._items, item.number, first, last, key=_number)


def _queue_timeout_s(block: bool, timeout: float | None) -> float | None:
    """Return the timeout that ``queue.Queue`` would use. It counts only if ``block``, and must not be negative."""
    if not block:
        return 0.0
    if timeout is not None and timeout < 0:
        raise ValueError("'timeout' must be a non-negative number")
    return wait_timeout_s(timeout)
