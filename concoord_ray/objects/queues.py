"""Queues with the methods of ``queue.Queue``, ``LifoQueue`` and ``PriorityQueue``. Each item is taken once.

Invariants: No ``get`` waits while the queue has an item. The first waiting ``put`` needs more capacity than is free.
Items are numbered when they are put, so an item that is returned to the queue regains its original position.

A cancelled ``put`` removes its items if they were not taken. A cancelled ``get`` puts its items back, except for those
whose ``put`` was cancelled meanwhile. To allow that, both calls record their items with ``record_grant``. Items may be
*opaque*: stored as pickled bytes, and unpickled only if a replica has to compare them or pass them to user code.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import cmp_to_key
from operator import attrgetter
from queue import Empty, Full
from typing import Any, Generic, NamedTuple, cast

from typing_extensions import TypeVar, override

from concoord_ray.errors import ShutDown
from concoord_ray.inputs.durations import Duration
from concoord_ray.objects.arguments import as_integer, at_least_one, queue_timeout_s
from concoord_ray.objects.bases import BuiltinContainer, BuiltinPrimitive
from concoord_ray.objects.sorted_blocks import SortedBlocks
from concoord_ray.protocol.commands import Shape
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import CallContext, current
from concoord_ray.runtime.methods import acquires, blocking, readonly, releases, stores, undoable
from concoord_ray.runtime.pickling.interface.values import MissingCode, OpaqueValue, for_reader, opened
from concoord_ray.runtime.primitives import Waiter
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory
from concoord_ray.runtime.typed import method
from concoord_ray.runtime.waiting import Raised, WaitQueue

T = TypeVar("T", default=Any)

_number = attrgetter("number")
_value = attrgetter("value")


def no_more_puts() -> ShutDown:
    """Return the error for a put into a queue that was shut down."""
    return ShutDown(
        "The queue was shut down, and accepts no more items. Nothing was put. To begin again, delete the queue and "
        "create it anew, which loses all that is still in it."
    )


def no_more_items() -> ShutDown:
    """Return the error for a consumer of a queue that is shut down and empty."""
    return ShutDown("The queue was shut down, and has no more items. Catch concoord.ShutDown to end a worker's loop.")


def never_fit(count: int, maxsize: int) -> ValueError:
    """Return the error for a ``put_many`` of more items than the queue can hold."""
    return ValueError(f"{count} items never fit into a queue of {maxsize}")


@stored("QueueItem")
class _QueueItem:
    """One item of a queue. The record outlives a ``get`` for as long as cancelling that call could return the item."""

    __slots__ = ("is_queued", "is_withdrawn", "number", "value")

    def __init__(self, number: int, value: Any) -> None:
        self.number = number
        self.value = value
        self.is_queued = False
        #: Whether its ``put`` was cancelled after the item had been taken.
        self.is_withdrawn = False


@stored("PutItems")
class _PutItems(NamedTuple):
    """The items that a ``put`` added. They are removed from the queue if the call is cancelled."""

    items: tuple[_QueueItem, ...]


@stored("TakenItems")
class _TakenItems(NamedTuple):
    """The items that a ``get`` took. They go back into the queue if the call is cancelled."""

    items: tuple[_QueueItem, ...]


@stored("Queue")
@stores(item=Shape.WHOLE, items=Shape.EACH)
class Queue(BuiltinPrimitive, BuiltinContainer, Generic[T]):
    """A distributed FIFO queue, like ``queue.Queue``.

    Each item is delivered exactly once, even across a failover, and is then gone, even if its consumer dies. To
    redeliver the items of a dead consumer, use ``WorkQueue``.

    Keep items small, because every replica holds them all in memory. Pass large data by path or key. As with
    ``queue.Queue``, ``len(queue)`` is not supported and ``bool(queue)`` is always True, so use ``qsize`` and ``empty``.

    Args:
        maxsize: The maximum number of items. Zero or less means no limit. If a process exits while its
            ``put.remote()`` waits for room, the item is added beyond this limit.

    Examples:
        ```python
        jobs = concoord.Queue.remote(maxsize=100)
        jobs.put_many(["first", "second"])
        print(jobs.get(timeout=5))  # first
        ```
    """

    _GETS_ITEMS_BACK = True

    def __init__(self, maxsize: int = 0) -> None:
        self._maxsize = as_integer(maxsize, "maxsize")
        #: The items in the order in which they will be taken. A LIFO queue takes them from the end.
        self._items: deque[_QueueItem] = deque()
        self._puts = 0  # The number of items ever put, which numbers the next item.
        #: The number of items put for which ``task_done`` was not called yet.
        self._unfinished = 0
        self._is_shut_down = False
        #: Whether the queue was shut down with ``immediate=True``. The items of a cancelled get are then dropped.
        self._is_drained = False
        #: Waiting gets. Each ``Waiter.note`` is the ``n`` of ``get_many``, or None for ``get``.
        self._getters = WaitQueue()
        #: Waiting puts, each with its items.
        self._putters = WaitQueue()
        self._joiners = WaitQueue()  # Calls of ``join``.

    def __repr__(self) -> str:
        return f"<{self._shown_name()} size={len(self._items)}>"

    @method
    @undoable
    def put(self, item: T, block: bool = True, timeout: Duration | None = None) -> None:
        """Add an item, waiting for room if the queue is full.

        Cancelling the call removes the item again, unless a consumer has already taken it. The call is safe to retry
        only with an idempotency key. A call that fails to add its item does not use up the key.

        Args:
            item: Any picklable value.
            block: Whether to wait for room. If False, ``timeout`` is ignored.
            timeout: The maximum time to wait, in seconds. None waits forever.

        Raises:
            queue.Full: If there is no room within ``timeout``, or immediately if ``block`` is False.
            ShutDown: If the queue was shut down. Since Python 3.13, this is ``queue.ShutDown``.
        """
        return self._put_or_park((item,), queue_timeout_s(timeout, block=block))

    @method
    @undoable
    def put_many(self, items: Iterable[T], block: bool = True, timeout: Duration | None = None) -> None:
        """Add several items atomically, waiting until there is room for all of them.

        Args:
            items: The items, in order.
            block: Whether to wait for room. If False, ``timeout`` is ignored.
            timeout: The maximum time to wait, in seconds. None waits forever.

        Raises:
            queue.Full: If there is no room within ``timeout``, or immediately if ``block`` is False.
            ShutDown: If the queue was shut down.
            ValueError: If there are more than ``maxsize`` items.
        """
        values = tuple(items)
        if 0 < self._maxsize < len(values):
            raise never_fit(len(values), self._maxsize)
        return self._put_or_park(values, queue_timeout_s(timeout, block=block))

    @method
    @acquires
    def get(self, block: bool = True, timeout: Duration | None = None) -> T:
        """Remove and return the next item, waiting if the queue is empty.

        Cancelling the call returns the item to its place in the queue.

        Args:
            block: Whether to wait for an item. If False, ``timeout`` is ignored.
            timeout: The maximum time to wait, in seconds. None waits forever.

        Returns:
            The item.

        Raises:
            queue.Empty: If no item arrives within ``timeout``, or immediately if ``block`` is False.
            ShutDown: If the queue was shut down and is empty.
        """
        return cast("T", self._get(None, queue_timeout_s(timeout, block=block)))

    @method
    @acquires
    def get_many(self, n: int, block: bool = True, timeout: Duration | None = None) -> list[T]:
        """Remove and return up to ``n`` items, waiting only until there is at least one.

        Args:
            n: The maximum number of items.
            block: Whether to wait for an item. If False, ``timeout`` is ignored.
            timeout: The maximum time to wait, in seconds. None waits forever.

        Returns:
            Between 1 and ``n`` items, in queue order.

        Raises:
            queue.Empty: If no item arrives within ``timeout``, or immediately if ``block`` is False.
            ShutDown: If the queue was shut down and is empty.
        """
        items: list[Any] = self._get(at_least_one(n), queue_timeout_s(timeout, block=block))
        return items

    @method
    @undoable
    def put_nowait(self, item: T) -> None:
        """Add an item without waiting, or raise ``queue.Full``. Equivalent to ``put(item, block=False)``."""
        self._put_or_park((item,), 0.0)

    @method
    @acquires
    def get_nowait(self) -> T:
        """Remove and return the next item without waiting, or raise ``queue.Empty``."""
        return cast("T", self._get(None, 0.0))

    @method
    @releases
    def task_done(self, n: int = 1) -> None:
        """Mark items that were taken from the queue as processed, for ``join``.

        Args:
            n: The number of items.

        Raises:
            ValueError: If fewer than ``n`` items are unfinished. Nothing changes.
        """
        n = at_least_one(n)
        if n > self._unfinished:
            raise ValueError("task_done() called too many times")
        current().effects.check_writable()
        self._unfinished -= n
        self._serve()

    @method
    @blocking
    def join(self) -> None:
        """Wait until ``task_done`` has been called for every item that was put.

        If a consumer dies before it calls ``task_done``, this waits forever. To limit the wait, use
        ``join.options(timeout=...)()``.
        """
        return cast("None", self._joiners.park(self)) if self._unfinished > 0 else None

    @method
    def shutdown(self, immediate: bool = False) -> None:
        """Shut down the queue, so that ``put`` raises ShutDown, and so does ``get`` once the queue is empty.

        This also applies to calls that are already waiting.

        Args:
            immediate: Whether to discard the remaining items.
        """
        current().effects.check_writable()
        self._is_shut_down = True
        if immediate:
            self._is_drained = True
            while self._items:
                self._drop(self._pop())
        while (putter := self._putters.pop()) is not None:
            self._putters.wake(putter, Raised(no_more_puts()))
        self._serve()

    @method
    @readonly
    def qsize(self) -> int:
        """Return the number of items."""
        return len(self._items)

    @method
    @readonly
    def empty(self) -> bool:
        """Return whether the queue is empty."""
        return not self._items

    @method
    @readonly
    def full(self) -> bool:
        """Return whether the queue is full."""
        return 0 < self._maxsize <= len(self._items)

    # The hooks of ``Primitive``.

    @override
    def _wait_queues(self) -> Iterable[WaitQueue]:
        return self._getters, self._putters, self._joiners

    @override
    def _timed_out(self, waiter: Waiter) -> Any:
        """Raise Empty or Full in the caller, and serve the puts behind the waiter, which may need less capacity."""
        self._serve()
        return Raised(Empty() if waiter.queue is self._getters else Full())

    @override
    def _gone(self, waiter: Waiter) -> None:
        self._serve()

    @override
    def _complete_for_exited(self, waiter: Waiter) -> None:
        """Add the items of a waiting put beyond ``maxsize``. They take no more memory than they did while waiting."""
        if waiter.queue is self._putters:
            self._putters.remove(waiter)
            self._admit(waiter)
            self._serve()

    @override
    def _is_as_new(self, new: Any) -> bool:
        """Return whether the queue is unused. A taken item counts until its ``task_done``, which ``join`` waits for."""
        is_used = self._items or self._unfinished or self._is_shut_down or any(self._wait_queues())
        return not is_used and self._maxsize == new._maxsize

    @override
    def _undo_grant(self, grant: Any) -> None:
        current().effects.check_writable()
        # In reverse order, each item is usually at an end of the queue, where no search is needed.
        for item in reversed(grant.items):
            if isinstance(grant, _PutItems):
                self._withdraw(item)
            else:
                self._put_back(item)
        self._serve()

    def _withdraw(self, item: _QueueItem) -> None:
        """Remove an item whose ``put`` was cancelled. If it was taken already, it must not come back."""
        if item.is_queued:
            self._remove(item)
            item.is_queued = False
            self._drop(item)
        item.is_withdrawn = True

    def _put_or_park(self, values: tuple[Any, ...], timeout_s: float | None) -> None:
        """Add items if they fit and no earlier put waits. Otherwise park the call, or raise Full if it cannot wait."""
        if self._is_shut_down:
            raise no_more_puts()
        if self._putters.head() is None and self._has_capacity(len(values)):
            self._put(current(), values)
            self._serve()
            return None
        if timeout_s == 0:
            raise Full
        return self._putters.park(self, timeout_s=timeout_s, payload=values)  # type: ignore[no-any-return]

    def _get(self, max_items: int | None, timeout_s: float | None) -> Any:
        """Take a list of up to ``max_items`` items, or one item if that is None. Park the call if there are none."""
        if self._items:
            taken = self._take(current(), max_items)
            self._serve()
            return taken
        if self._is_shut_down:
            raise no_more_items()
        if timeout_s == 0:
            raise Empty
        return self._getters.park(self, timeout_s=timeout_s, payload=max_items)

    def _has_capacity(self, count: int) -> bool:
        return self._maxsize <= 0 or len(self._items) + count <= self._maxsize

    def _put(self, call: CallContext | Waiter, values: tuple[Any, ...]) -> None:
        """Add items atomically, and record them so that cancelling a blocking ``put`` can remove them again."""
        current().effects.check_writable()
        items: list[_QueueItem] = []
        try:
            for value in values:
                self._puts += 1
                item = _QueueItem(self._puts, value)
                self._add(item)
                item.is_queued = True
                items.append(item)
        except BaseException:  # A priority queue compares items, which may raise.
            for item in reversed(items):
                self._remove(item)
            raise
        self._unfinished += len(items)
        # Record the items only if the put has waited, or the client called a blocking method, such as ``put`` itself.
        # Otherwise the put is one step of an ordinary or async method, whose effects a cancellation does not roll back.
        if isinstance(call, Waiter) or call.may_wait:
            current().effects.record_grant(call.session, call.seq, self, _PutItems(tuple(items)))

    def _take(self, call: CallContext | Waiter, max_items: int | None) -> Any:
        """Remove items for a ``get``, and record them so that cancelling the call can put them back.

        Return a list of up to ``max_items`` values, or a single value if ``max_items`` is None.
        """
        effects = current().effects
        effects.check_writable()
        items = tuple(self._pop() for _ in range(min(max_items or 1, len(self._items))))
        try:  # A parked call's result goes straight to its caller, bypassing user code, so it can stay opaque.
            values = [item.value if isinstance(call, Waiter) else self._for_reader(item.value) for item in items]
        except BaseException:  # A user's method asks for an item that cannot be unpickled.
            for item in items:
                self._put_back(item)
            raise
        effects.record_grant(call.session, call.seq, self, _TakenItems(items))
        return values[0] if max_items is None else values

    def _for_reader(self, value: Any) -> Any:
        return for_reader(self, value)

    def _put_back(self, item: _QueueItem) -> None:
        """Return a taken item to its original position."""
        if item.is_withdrawn or self._is_drained:
            self._drop(item)
        else:
            self._restore(item)
            item.is_queued = True

    def _drop(self, item: _QueueItem) -> None:
        """Discard an item that will never be taken, so that ``join`` does not wait for it."""
        self._unfinished = max(0, self._unfinished - 1)

    def _serve(self) -> None:
        """Serve waiting gets and puts as far as possible, and wake the calls that no longer need to wait.

        Calls of ``join`` return when all items are done. After a shutdown, gets raise ShutDown when no item is left.
        """
        while True:
            if self._items and (getter := self._getters.pop()) is not None:
                self._getters.wake(getter, self._take(getter, getter.note))  # ``note`` is the call's payload.
            elif (putter := self._putters.head()) is not None and self._has_capacity(len(putter.note)):
                self._putters.remove(putter)
                self._admit(putter)
            else:
                break
        while self._unfinished == 0 and (joiner := self._joiners.pop()) is not None:
            self._joiners.wake(joiner, None)
        while self._is_shut_down and (getter := self._getters.pop()) is not None:
            self._getters.wake(getter, Raised(no_more_items()))

    def _admit(self, putter: Waiter) -> None:
        """Add the items of a parked put, and reply to that call."""
        try:
            self._put(putter, putter.note)
        except BaseException as error:  # Comparing the putter's items may raise; see ``_put``.
            if _is_local_fault(error):
                raise
            self._putters.wake(putter, Raised(error))
        else:
            self._putters.wake(putter, None)

    # The order of items.

    def _add(self, item: _QueueItem) -> None:
        """Add a new item, or raise and change nothing."""
        self._items.append(item)

    def _restore(self, item: _QueueItem) -> None:
        """Add an item that was taken."""
        self._items.insert(self._index(item), item)

    def _remove(self, item: _QueueItem) -> None:
        del self._items[self._index(item)]

    def _pop(self) -> _QueueItem:
        item = self._items.popleft()
        item.is_queued = False
        return item

    def _index(self, item: _QueueItem) -> int:
        """Return an item's index. The ends are checked first, since the middle of a long deque is slow to reach."""
        items = self._items
        if not items or item.number <= items[0].number:
            return 0
        start = len(items) - 1 if item.number >= items[-1].number else 0
        return bisect_left(items, item.number, start, key=_number)


def _is_local_fault(error: BaseException) -> bool:
    """Return whether an error depends on this replica's memory or libraries, and so must not affect the state."""
    return is_out_of_memory(error) or type(error) is MissingCode


@stored("LifoQueue")
class LifoQueue(Queue[T]):
    """A distributed LIFO queue (a stack), like ``queue.LifoQueue``.

    Args:
        maxsize: The maximum number of items. Zero or less means no limit.

    Examples:
        ```python
        jobs = concoord.LifoQueue.remote()
        jobs.put_many(["first", "second"])
        print(jobs.get())  # second
        ```
    """

    @override
    def _pop(self) -> _QueueItem:
        item = self._items.pop()
        item.is_queued = False
        return item


@stored("PriorityQueue")
@stores(item=Shape.AFTER_FIRST, items=Shape.EACH_AFTER_FIRST)
class PriorityQueue(Queue[T]):
    """A distributed priority queue, like ``queue.PriorityQueue``, that returns the smallest item first.

    Items are compared with ``<``, typically as ``(priority, data)`` tuples. Equal items are returned in FIFO order. If
    a comparison raises an exception, ``put`` raises it and does not add its item. Replicas unpickle the later fields of
    a tuple only when they need them to break a tie.

    Args:
        maxsize: The maximum number of items. Zero or less means no limit.

    Examples:
        ```python
        jobs = concoord.PriorityQueue.remote()
        jobs.put_many([(2, "routine"), (1, "urgent")])
        print(jobs.get())  # (1, 'urgent')
        ```
    """

    #: Whether an item has ever had an opaque field. Until then, items can be compared directly.
    _has_opaque = False
    _items: deque[_QueueItem] | SortedBlocks[_QueueItem]  # type: ignore[assignment]

    @override
    def _add(self, item: _QueueItem) -> None:
        if _is_partly_opaque(item.value):
            self._has_opaque = True
        self._sorted_items().add(item, self._key())

    @override
    def _restore(self, item: _QueueItem) -> None:
        with _ignoring_comparison_errors():
            self._sorted_items().add(item, self._key_with_number())
            return
        self._sorted_items().appendleft(item)  # type: ignore[unreachable]  # After an ignored error.

    @override
    def _remove(self, item: _QueueItem) -> None:
        with _ignoring_comparison_errors():
            if self._sorted_items().discard(item, self._key_with_number()):
                return
        self._sorted_items().remove(item)  # A user's items may compare inconsistently, or raise.

    def _sorted_items(self) -> SortedBlocks[_QueueItem]:
        """Return the items as ``SortedBlocks``, converting the deque that a new or a restored queue may have."""
        if isinstance(self._items, deque):
            self._items = SortedBlocks(self._items)
        return self._items

    def _key(self) -> Callable[[_QueueItem], Any]:
        return self._rank if self._has_opaque else _value

    def _key_with_number(self) -> Callable[[_QueueItem], Any]:
        """Return a sort key that breaks ties by item number, to locate the position of an item that was put earlier."""
        key = self._key()

        def compare(left_item: _QueueItem, right_item: _QueueItem) -> int:
            if key(left_item) < key(right_item):
                return -1
            return 1 if key(right_item) < key(left_item) else left_item.number - right_item.number

        return cmp_to_key(compare)

    def _rank(self, item: _QueueItem) -> _Rank:
        return _Rank(item.value, self.object_id)

    @override
    def _for_reader(self, value: Any) -> Any:
        return tuple(for_reader(self, field) for field in value) if _is_partly_opaque(value) else value


@contextmanager
def _ignoring_comparison_errors() -> Iterator[None]:
    """Ignore an error from comparing items that were put earlier, which is not the current caller's fault."""
    try:
        yield
    except BaseException as error:
        if _is_local_fault(error):
            raise


def _is_partly_opaque(value: Any) -> bool:
    return type(value) is tuple and OpaqueValue in map(type, value)


class _Rank:
    """Compares an item of a ``PriorityQueue`` as Python would, unpickling only the fields that the comparison needs."""

    __slots__ = ("_object_id", "_value")

    def __init__(self, value: Any, object_id: int) -> None:
        self._value = value
        self._object_id = object_id

    def __lt__(self, other: _Rank) -> Any:
        """Compare two priority queue items like tuples, unpickling an opaque field only if all earlier fields tie."""
        left_item = self._value
        right_item = other._value
        are_tuples = isinstance(left_item, tuple) and isinstance(right_item, tuple)
        may_have_opaque = tuple in (type(left_item), type(right_item))  # Only a plain tuple has opaque fields.
        if not (are_tuples and may_have_opaque):
            return left_item < right_item
        for our_field, their_field in zip(left_item, right_item, strict=False):
            left = opened(our_field, self._object_id)
            right = opened(their_field, self._object_id)
            if not (left is right or left == right):
                return left < right
        return len(left_item) < len(right_item)
