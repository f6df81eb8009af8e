"""The work queue: an item stays in it until a consumer acknowledges it. Its terms come from Amazon SQS.

A *delivery* hands an item to a receiver. It is revoked if its visibility timeout expires, or if the receiver's *scope*
(process or Ray task) ends, unless the delivery is *detached*.

Invariants:

- An item that was put is in exactly one of four states: ready, delayed, in flight, or dead letter. It leaves the queue
  only by ``ack``, ``remove``, ``purge``, ``discard_dead_letters``, an immediate shutdown, or cancelling its ``put``.
- A receipt identifies one delivery, and is never reused in the ensemble. So a late ``ack`` or ``nack`` cannot affect a
  later delivery of the same item, or an item of another queue.
- No ``receive`` waits while an item is ready. The first waiting ``put`` needs more capacity than is free.

After a failed attempt, an item backs off and then goes to the end of its priority, so that it does not block other
items. After a cancelled ``receive`` or a ``release``, it goes to the front, and the attempt does not count. Nor does it
count for a ``release`` with a delay, after which the item goes to the end.
"""

from __future__ import annotations

import zlib
from collections import OrderedDict
from collections.abc import Collection, Iterable
from itertools import islice, takewhile
from queue import Empty, Full
from types import EllipsisType
from typing import Any, Generic, Literal, NamedTuple, cast

from typing_extensions import TypeVar, override

from concoord_ray.errors import GrantLost
from concoord_ray.inputs.durations import Duration
from concoord_ray.objects.arguments import (
    as_integer,
    at_least_one,
    checked_delay_s,
    duration_s,
    queue_timeout_s,
    time_limit_s,
)
from concoord_ray.objects.bases import BuiltinContainer, BuiltinPrimitive
from concoord_ray.objects.queues import never_fit, no_more_items, no_more_puts
from concoord_ray.objects.sorted_blocks import SortedBlocks
from concoord_ray.protocol.callers import Owner, Scope
from concoord_ray.protocol.commands import Shape
from concoord_ray.protocol.deliveries import DeadLetter, Delivery, QueueStats
from concoord_ray.protocol.payloads import payload_of
from concoord_ray.protocol.receipts import REASON_CHARACTERS
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import CallContext, current
from concoord_ray.runtime.methods import (
    Block,
    OnlyByHandle,
    acquires,
    audited,
    blocking,
    by_receipt,
    readonly,
    releases,
    stores,
    undoable,
    with_block,
)
from concoord_ray.runtime.primitives import Alarm, Held, Waiter
from concoord_ray.runtime.typed import method
from concoord_ray.runtime.waiting import Raised, WaitQueue

T = TypeVar("T", default=Any)

#: When several processes die at once, as when their node fails, the ensemble detects their deaths one by one, but all
#: within about this time.
_CORRELATED_FAILURE_S = 1.0
#: The number of revoked deliveries for which a queue remembers the reason.
_MAX_REVOKED = 1000
#: The defaults of ``retry_delay`` and ``max_retry_delay``. With them, five attempts span at least 75 s.
_RETRY_DELAY_S = 5.0
_MAX_RETRY_DELAY_S = 600.0
#: Jitter makes a retry's delay up to this many times as long.
_JITTER = 1.5
#: This many interruptions of an item's job consume no attempt. Further ones do, since the job may always hang.
_FREE_INTERRUPTIONS = 10


@stored("WorkItem")
class _WorkItem:
    """An item that is ready, delayed or in flight."""

    __slots__ = ("alarm", "attempts", "held", "id", "interruptions", "priority", "value")

    def __init__(self, item_id: int, value: Any, priority: int) -> None:
        self.id = item_id
        self.value = value
        self.priority = priority
        self.attempts = 0
        self.interruptions = 0
        #: While the item is in flight: its receiver, with the time and the token of the delivery. Otherwise None.
        self.held: Held | None = None
        #: The end of the item's delay, or of its visibility timeout.
        self.alarm: Alarm | None = None

    @property
    def receipt(self) -> str:
        """The receipt of the delivery that is in flight."""
        assert self.held is not None
        return f"{self.id}/{self.held.token}"


@stored("ReadyWork")
class _ReadyItems:
    """The items that can be received, in one FIFO queue (a *line*) per priority."""

    __slots__ = ("_lines", "_priorities", "_priority_of")

    def __init__(self) -> None:
        #: Each line has its items by id, in the order in which they will be delivered. No line is empty.
        self._lines: dict[int, OrderedDict[int, _WorkItem]] = {}
        #: The keys of ``_lines``, the highest last.
        self._priorities: SortedBlocks[int] | list[int] = SortedBlocks()
        #: The priorities by id, except for those that are 0.
        self._priority_of: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._lines.get(0, ())) + len(self._priority_of)

    def get(self, item_id: int) -> _WorkItem | None:
        """Return the item with this id, or None if it is not here."""
        line = self._lines.get(self._priority_of.get(item_id, 0))
        return None if line is None else line.get(item_id)

    def append(self, item: _WorkItem) -> None:
        """Add an item at the end of its line."""
        if item.priority not in self._lines:
            self._lines[item.priority] = OrderedDict()
            self._sorted_priorities().add(item.priority, int)
        self._lines[item.priority][item.id] = item
        if item.priority:
            self._priority_of[item.id] = item.priority

    def prepend(self, item: _WorkItem, *, behind_older: bool) -> None:
        """Add an item at the front of its line. With ``behind_older``, older items at the front stay before it."""
        self.append(item)
        line = self._lines[item.priority]
        older = list(takewhile(lambda other: other < item.id, line)) if behind_older else []
        for item_id in (item.id, *reversed(older)):
            line.move_to_end(item_id, last=False)

    def pop(self) -> _WorkItem:
        """Remove and return the first item of the highest priority."""
        item = next(iter(self._lines[self._sorted_priorities().last()].values()))
        self.remove(item)
        return item

    def remove(self, item: _WorkItem) -> None:
        """Remove an item, wherever it is in its line."""
        line = self._lines[item.priority]
        del line[item.id]
        if item.priority:
            del self._priority_of[item.id]
        if not line:
            del self._lines[item.priority]
            self._sorted_priorities().discard(item.priority, int)

    def _sorted_priorities(self) -> SortedBlocks[int]:
        if isinstance(self._priorities, list):  # A snapshot may store a list.
            self._priorities = SortedBlocks(self._priorities)
        return self._priorities


@stored("Detached")
class _Detached(NamedTuple):
    """The payload of a parked receive with ``detach=True``. ``most`` is the maximum item count, or None for one."""

    most: int | None


class _PutArguments(NamedTuple):
    """The arguments of a put. Its ``Waiter.note`` is a plain tuple of them."""

    values: tuple[Any, ...]
    delay_s: float
    priority: int
    #: Whether the result is a list of ids, as for ``put_many``.
    is_many: bool


def _arguments_of(putter: Waiter) -> _PutArguments:
    return _PutArguments(*putter.note)


@stored("PutWork")
class _PutWork(NamedTuple):
    """The first and last id of the items that a ``put`` added. The items are removed if the call is cancelled."""

    first: int
    last: int


@stored("ReceivedWork")
class _ReceivedWork(NamedTuple):
    """The receipts of the deliveries that a ``receive`` got. The deliveries are undone if the call is cancelled."""

    receipts: tuple[str, ...]


@stored("TakenBack")
class _RevokedDeliveries:
    """The reasons for the most recently revoked deliveries, for receivers that are still working on them."""

    __slots__ = ("_forgotten_token", "_reasons")

    def __init__(self) -> None:
        self._reasons: dict[str, str] = {}
        #: The highest token in a receipt that was dropped from ``_reasons``.
        self._forgotten_token = 0

    def add(self, receipt: str, reason: str) -> None:
        """Record why a delivery was revoked, and evict the oldest record if there are too many."""
        self._reasons[receipt] = reason
        if len(self._reasons) > _MAX_REVOKED:
            oldest = next(iter(self._reasons))
            del self._reasons[oldest]
            self._forgotten_token = max(self._forgotten_token, _token_of(oldest))

    def reason_for(self, receipt: str) -> str:
        """Return why an ended delivery was revoked, or "" if it is certain that a caller has finished it."""
        if _token_of(receipt) <= self._forgotten_token:
            return self._reasons.get(receipt, "it ended too long ago to say why; probably by its visibility timeout")
        return self._reasons.get(receipt, "")


def _token_of(receipt: str) -> int:
    return int(receipt.rpartition("/")[2])


@stored("WorkQueue")
@stores(item=Shape.WHOLE, items=Shape.EACH)
class WorkQueue(BuiltinPrimitive, BuiltinContainer, Generic[T]):
    """A job queue with acknowledgements, retries and dead letters, modelled on Amazon SQS.

    Receiving an item hides it from other consumers until its delivery ends. An attempt fails if the consumer calls
    ``nack``, if its process or Ray task ends, or if the visibility timeout expires. After a backoff, the item is then
    redelivered from the end of the queue. Delivery is at least once: an item may be processed several times, but it is
    acknowledged at most once.

    Pass all arguments by keyword: ``WorkQueue.remote(2)`` raises TypeError. Keep items small, because every replica
    holds them all in memory. Pass large data by path or key.

    Args:
        max_attempts: The number of failed attempts after which an item becomes a dead letter. None means no limit.
        visibility_timeout: How long a consumer may hold a delivery before the attempt fails, in seconds. None means no
            limit.
        maxsize: The number of ready and delayed items at which ``put`` waits. Zero or less means no limit. Redelivered
            items may exceed it.
        retry_delay: The delay before the first retry, in seconds. It doubles with each retry, and up to 50% is added as
            jitter. With the defaults, the attempts span at least 75 seconds.
        max_retry_delay: The maximum delay before a retry, in seconds.

    Examples:
        ```python
        photos = concoord.WorkQueue.remote(visibility_timeout=60)
        photos.put("a.jpg")
        with photos.processing() as delivery:  # If the block raises, or the process dies, the item comes back.
            print(delivery.item)  # a.jpg
        ```
    """

    _taken_back: _RevokedDeliveries | None = None

    def __init__(
        self,
        max_attempts: int | None = 5,
        visibility_timeout: Duration | None = None,
        maxsize: int = 0,
        *,
        retry_delay: Duration = _RETRY_DELAY_S,
        max_retry_delay: Duration = _MAX_RETRY_DELAY_S,
    ) -> None:
        self._set_limits(max_attempts, visibility_timeout, maxsize, retry_delay, max_retry_delay)
        self._acknowledged = 0  # The number of items ever acknowledged, for the statistics.
        self._ready = _ReadyItems()
        self._delayed: dict[int, _WorkItem] = {}
        self._dead: dict[int, DeadLetter[T]] = {}
        #: ``_in_flight`` holds the delivered items by receipt, oldest first. ``_by_scope`` indexes the same items by
        #: their receiver's scope, and then by item id, except for those of detached deliveries.
        self._in_flight: dict[str, _WorkItem] = {}
        self._by_scope: dict[Scope, dict[int, _WorkItem]] = {}
        #: The receipts of the delivered items, by item id.
        self._receipts: dict[int, str] = {}
        #: The items that each alarm is for, by id. The items of one call share an alarm.
        self._by_alarm: dict[Alarm, dict[int, _WorkItem]] = {}
        self._is_shut_down = False
        #: Whether the queue was shut down with ``immediate=True``. Items that would be requeued are then dropped.
        self._is_drained = False
        #: Waiting receives, each with the ``n`` of ``receive_many`` or None for ``receive``, maybe in a ``_Detached``.
        self._receivers = WaitQueue()
        #: Waiting puts, each with the fields of its ``_PutArguments``.
        self._putters = WaitQueue()
        self._joiners = WaitQueue()  # Calls of ``join``.

    def __repr__(self) -> str:
        return (
            f"<{self._shown_name()} ready={len(self._ready)} delayed={len(self._delayed)} "
            f"in_flight={len(self._in_flight)} dead={len(self._dead)}>"
        )

    @method
    @audited
    def configure(
        self,
        *,
        max_attempts: int | EllipsisType | None = ...,
        visibility_timeout: Duration | EllipsisType | None = ...,
        maxsize: int | EllipsisType = ...,
        retry_delay: Duration | EllipsisType = ...,
        max_retry_delay: Duration | EllipsisType = ...,
    ) -> None:
        """Change the queue's settings. Omitted settings keep their values.

        Delays and visibility timeouts that are already running keep their length. A waiting call that the new settings
        do not allow raises ValueError. Safe to retry.

        Args:
            max_attempts: The number of failed attempts after which an item becomes a dead letter, or None for no limit.
                An item that is already past the new limit becomes a dead letter when it next fails.
            visibility_timeout: How long a consumer may hold a delivery, in seconds, or None for no limit.
            maxsize: The number of ready and delayed items at which ``put`` waits. Zero or less means no limit.
            retry_delay: The delay before the first retry, in seconds.
            max_retry_delay: The maximum delay before a retry, in seconds.
        """
        current().effects.check_writable()
        current().effects.settings_changed(self.object_id)
        self._set_limits(
            self._max_attempts if max_attempts is ... else max_attempts,
            self._visibility_timeout_s if visibility_timeout is ... else visibility_timeout,
            self._maxsize if maxsize is ... else maxsize,
            self._retry_delay_s if retry_delay is ... else retry_delay,
            self._max_retry_delay_s if max_retry_delay is ... else max_retry_delay,
        )
        for putter in self._putters.pop_if(lambda waiter: 0 < self._maxsize < len(_arguments_of(waiter).values)):
            self._putters.wake(putter, Raised(never_fit(len(_arguments_of(putter).values), self._maxsize)))
        if self._visibility_timeout_s is None:
            for receiver in self._receivers.pop_if(lambda waiter: isinstance(waiter.note, _Detached)):
                self._receivers.wake(receiver, Raised(_cannot_detach()))
        self._serve()

    # For producers.

    @method
    @undoable
    def put(
        self, item: T, delay: Duration = 0, *, priority: int = 0, block: bool = True, timeout: Duration | None = None
    ) -> int:
        """Add an item, waiting for room if the queue is full.

        Cancelling the call removes the item again, unless it was already delivered. The call is safe to retry only with
        an idempotency key. A call that fails to add its item does not use up the key.

        Args:
            item: Any picklable value.
            delay: The time until the item can be received, in seconds.
            priority: Among the ready items, those with a higher priority are delivered first.
            block: Whether to wait for room. If False, ``timeout`` is ignored.
            timeout: The maximum time to wait, in seconds. None waits forever.

        Returns:
            The item's id, for ``state`` and ``remove``.

        Raises:
            queue.Full: If there is no room within ``timeout``, or immediately if ``block`` is False.
            ShutDown: If the queue was shut down, unless this process holds a delivery.
        """
        timeout_s = queue_timeout_s(timeout, block=block)
        return cast("int", self._put_or_park((item,), delay, priority, timeout_s, is_many=False))

    @method
    @undoable
    def put_many(
        self,
        items: Iterable[T],
        delay: Duration = 0,
        *,
        priority: int = 0,
        block: bool = True,
        timeout: Duration | None = None,
    ) -> list[int]:
        """Add several items atomically, waiting until there is room for all of them.

        Args:
            items: The items, in order.
            delay: The time until the items can be received, in seconds.
            priority: Among the ready items, those with a higher priority are delivered first.
            block: Whether to wait for room. If False, ``timeout`` is ignored.
            timeout: The maximum time to wait, in seconds. None waits forever.

        Returns:
            The items' ids, in the same order.

        Raises:
            queue.Full: If there is no room within ``timeout``, or immediately if ``block`` is False.
            ShutDown: If the queue was shut down, unless this process holds a delivery.
            ValueError: If there are more than ``maxsize`` items.
        """
        values = tuple(items)
        if 0 < self._maxsize < len(values):
            raise never_fit(len(values), self._maxsize)
        timeout_s = queue_timeout_s(timeout, block=block)
        return cast("list[int]", self._put_or_park(values, delay, priority, timeout_s, is_many=True))

    @method
    @undoable
    def put_nowait(self, item: T, delay: Duration = 0, *, priority: int = 0) -> int:
        """Add an item without waiting. Equivalent to ``put(item, delay, priority=priority, block=False)``."""
        return cast("int", self._put_or_park((item,), delay, priority, 0.0, is_many=False))

    @method
    def remove(self, id: int) -> bool:  # noqa: A002  # As in ``Delivery.id``.
        """Remove an item that is ready or delayed. Safe to retry.

        Args:
            id: The id that ``put`` returned.

        Returns:
            True if the item was removed, or False if it is in flight, a dead letter, or no longer in the queue.
        """
        item = self._find_waiting(as_integer(id, "id"))
        current().effects.check_writable()
        if item is not None:
            self._dequeue(item)
            self._serve()
        return item is not None

    @method
    @audited
    def purge(self) -> int:
        """Remove all items that are ready or delayed. Items in flight and dead letters stay.

        Calls of ``put`` that are waiting for room then proceed. The call is safe to retry only with an idempotency key,
        because a retry would also remove items that were added in the meantime.

        Returns:
            The number of items removed.
        """
        current().effects.check_writable()
        count = self._size()
        self._drop_waiting()
        self._serve()
        return count

    @method
    @blocking
    def join(self) -> None:
        """Wait until every item has been acknowledged or has become a dead letter.

        To limit the wait, use ``join.options(timeout=...)()``.
        """
        return cast("None", self._joiners.park(self)) if self._has_work() else None

    @method
    def shutdown(self, immediate: bool = False) -> None:
        """Shut down the queue, so that ``put`` raises ShutDown, and so does ``receive`` once all work is finished.

        This also applies to calls that are already waiting. A process that holds a delivery may still put follow-up
        items. ``receive`` keeps waiting while any item is delayed or in flight, because that item may still be
        delivered.

        Args:
            immediate: Whether every ``put`` and ``receive`` raises at once. Ready and delayed items are then discarded,
                and so are items that would be redelivered later. Dead letters stay.
        """
        current().effects.check_writable()
        self._is_shut_down = True
        if immediate:
            self._is_drained = True
            self._drop_waiting()
        for putter in self._putters.pop_if(lambda waiter: not self._may_put(waiter.owner)):
            self._putters.wake(putter, Raised(no_more_puts()))
        self._serve()

    # For consumers.

    @method
    @acquires
    def receive(self, timeout: Duration | None = None, *, detach: bool = False) -> Delivery[T]:
        """Wait for the next item, and return its delivery.

        Finish the delivery with ``ack``, ``nack``, ``reject`` or ``release``. Cancelling the call puts the item back
        without counting an attempt.

        If this process cannot unpickle the item, reading ``delivery.item`` raises UnreadableValue, so read it where a
        failure leads to ``nack``. A consumer that dies while it waits may still be given an item, which counts as an
        attempt. From the second attempt on, such a retry waits at least a second.

        Args:
            timeout: The maximum time to wait, in seconds. None waits forever, and 0 does not wait.
            detach: Whether the delivery outlives the caller's process or Ray task, so that another process or task can
                finish it. It then lasts until its visibility timeout.

        Returns:
            The delivery, whose ``item`` is the value that was put.

        Raises:
            queue.Empty: If no item is ready within ``timeout``.
            ShutDown: If the queue was shut down and all its work is finished.
            ValueError: If ``detach`` is True and the queue has no ``visibility_timeout``.
        """
        return cast("Delivery[T]", self._receive(None, queue_timeout_s(timeout, block=True), detach=detach))

    @method
    @acquires
    def receive_many(self, n: int, timeout: Duration | None = None, *, detach: bool = False) -> list[Delivery[T]]:
        """Receive up to ``n`` items, waiting only until there is at least one.

        Args:
            n: The maximum number of items.
            timeout: The maximum time to wait, in seconds. None waits forever, and 0 does not wait.
            detach: Whether the deliveries outlive the caller's process or Ray task, as in ``receive``.

        Returns:
            Between 1 and ``n`` deliveries. Finish each of them separately.

        Raises:
            queue.Empty: If no item is ready within ``timeout``.
            ShutDown: If the queue was shut down and all its work is finished.
        """
        deliveries = self._receive(at_least_one(n), queue_timeout_s(timeout, block=True), detach=detach)
        return cast("list[Delivery[T]]", deliveries)

    @method
    @with_block("receive", "end_processing", grant="receipt", reports_errors=True)
    def processing(self, timeout: Duration | None = None) -> Block[Delivery[T]]:
        """Return a context manager that receives an item on entry, and finishes its delivery on exit.

        Use it as ``with queue.processing() as delivery:``, or with ``async with``. If the block ends normally, the item
        is acknowledged. If it raises an exception, ``nack`` is called and the exception propagates. You may also finish
        the delivery yourself inside the block.

        If the block is interrupted by a cancellation, KeyboardInterrupt or SystemExit, the item is ready again at once,
        and no attempt is counted. After ten interruptions of the same item, each further interruption counts as a
        failed attempt, because the job may be hanging.

        Args:
            timeout: The maximum time to wait for an item, in seconds. None waits forever, and 0 does not wait.

        Returns:
            A context manager that yields the delivery.

        Raises:
            queue.Empty: On entering the block, if no item is ready within ``timeout``.
            ShutDown: On entering the block, if the queue was shut down and all its work is finished.
            GrantLost: On leaving the block, if the queue has reclaimed the delivery, as after its visibility timeout.
        """
        raise OnlyByHandle

    @method
    @releases
    def end_processing(self, receipt: str, error: str | None = None, is_interrupted: bool = False) -> None:
        """Finish the delivery of a ``processing`` block, which calls this at its end with the text of its exception.

        ``is_interrupted`` means a cancellation, Ctrl-C or exit. Raises GrantLost if the queue has revoked the delivery.
        """
        if receipt not in self._in_flight:
            # Only a revoked delivery has a reason. Otherwise the block has finished it itself, as by ``ack``.
            reason = "" if self._taken_back is None else self._taken_back.reason_for(receipt)
            if reason:
                raise GrantLost(f"The queue took this delivery back, so its item counts as not done: {reason}.")
        elif error is None:
            self.ack(receipt)
        elif is_interrupted and (item := self._find(receipt)) is not None:
            self._interrupt(item, str(error))  # Requeue it without counting an attempt, unless that happens too often.
            self._serve()
        else:
            self.nack(receipt, reason=error)

    @method
    @releases
    @by_receipt
    def ack(self, delivery: Delivery[T] | str) -> bool:
        """Acknowledge a delivery, which removes its item from the queue.

        Any process may call this. Safe to retry.

        Args:
            delivery: The delivery, or its ``receipt``.

        Returns:
            True if the item was acknowledged. False if the delivery had already been finished or reclaimed, in which
            case nothing changes.
        """
        item = self._find(delivery)
        if item is not None:
            self._end_delivery(item)
            self._acknowledged += 1
            self._serve()
        return item is not None

    @method
    @releases
    @by_receipt
    def nack(
        self, delivery: Delivery[T] | str, delay: Duration | None = None, *, reason: str = "nack() was called"
    ) -> bool:
        """Report that an attempt has failed, so that the item is retried.

        If this was the last attempt, the item becomes a dead letter at once. Any process may call this. Safe to retry.

        Args:
            delivery: The delivery, or its ``receipt``.
            delay: The time until the item can be received again, in seconds. None uses the queue's backoff.
            reason: The reason to record if the item becomes a dead letter.

        Returns:
            True if the failure was recorded. False if the delivery had already ended, in which case nothing changes.
        """
        item = self._find(delivery)
        reason = str(reason)[:REASON_CHARACTERS]
        delay_s = None if delay is None else checked_delay_s(delay, "delay")
        if item is not None:
            self._fail([item], reason, delay_s)
            self._serve()
        return item is not None

    @method
    @releases
    @by_receipt
    def reject(self, delivery: Delivery[T] | str, reason: str = "") -> bool:
        """Make a delivery's item a dead letter at once, without further attempts.

        Any process may call this. Safe to retry.

        Args:
            delivery: The delivery, or its ``receipt``.
            reason: The reason to record in the dead letter.

        Returns:
            True if the item was rejected. False if the delivery had already ended, in which case nothing changes.
        """
        item = self._find(delivery)
        reason = str(reason)[:REASON_CHARACTERS]
        if item is not None:
            self._end_delivery(item)
            self._add_dead(item, reason)
            self._serve()
        return item is not None

    @method
    @releases
    @by_receipt
    def release(self, delivery: Delivery[T] | str, delay: Duration = 0) -> bool:
        """Return an unprocessed item to the queue without counting an attempt.

        Any process may call this. Safe to retry.

        Args:
            delivery: The delivery, or its ``receipt``.
            delay: The time until the item can be received again, in seconds. With 0 the item goes to the front of the
                queue, and otherwise to the end.

        Returns:
            True if the item was returned. False if the delivery had already ended, in which case nothing changes.
        """
        item = self._find(delivery)
        delay_s = checked_delay_s(delay, "delay")
        if item is not None:
            self._requeue_unstarted(item, delay_s, behind_older=True)
            self._serve()
        return item is not None

    @method
    @by_receipt
    def extend(self, delivery: Delivery[T] | str, seconds: Duration) -> bool:
        """Reset a delivery's visibility timeout.

        Unless the delivery is detached, it still ends early if its consumer dies. Any process may call this. Safe to
        retry.

        Args:
            delivery: The delivery, or its ``receipt``.
            seconds: The new timeout, counted from now. It may be shorter than the remaining time.

        Returns:
            True if the timeout was set. False if the delivery had already ended, in which case nothing changes.
        """
        item = self._find(delivery)
        seconds = duration_s(seconds, "seconds")
        if item is not None:
            self._clear_alarm(item)
            self._set_alarm([item], seconds)
        return item is not None

    # Dead letters.

    @method
    @readonly
    def dead_letters(self, n: int | None = None) -> list[DeadLetter[T]]:
        """List the items that were rejected or have used up their attempts.

        They stay in the queue until you call ``redrive`` or ``discard_dead_letters``.

        Args:
            n: The maximum number to return, or None for all.

        Returns:
            The dead letters, oldest first.
        """
        return list(islice(self._dead.values(), None if n is None else at_least_one(n)))

    @method
    @by_receipt
    def redrive(self, letters: Iterable[DeadLetter[T] | int] | None = None) -> int:
        """Move dead letters back to the end of the queue, and reset their attempt counts.

        Args:
            letters: Dead letters or their ids, or None for all. Letters that were already redriven or discarded are
                skipped.

        Returns:
            The number of items moved.

        Raises:
            ShutDown: After ``shutdown(immediate=True)``. A plain ``shutdown()`` does not prevent a redrive.
        """
        if self._is_drained:
            raise no_more_puts()
        items = [_WorkItem(letter.id, payload_of(letter), letter.priority) for letter in self._take_dead(letters)]
        self._enqueue(items, 0)
        self._serve()
        return len(items)

    @method
    @by_receipt
    def discard_dead_letters(self, letters: Iterable[DeadLetter[T] | int] | None = None) -> int:
        """Delete dead letters.

        Args:
            letters: Dead letters or their ids, or None for all.

        Returns:
            The number of dead letters deleted.
        """
        return len(self._take_dead(letters))

    # States and sizes.

    @method
    @readonly
    def state(self, id: int) -> Literal["ready", "delayed", "in_flight", "dead"] | None:  # noqa: A002
        """Return the current state of an item.

        Args:
            id: The id that ``put`` returned.

        Returns:
            ``"ready"``, ``"delayed"``, ``"in_flight"`` or ``"dead"``, or None if the item is not in the queue. The
            queue does not record whether such an item was acknowledged, was removed, or never existed.
        """
        item_id = as_integer(id, "id")
        if self._find_waiting(item_id) is not None:
            return "delayed" if item_id in self._delayed else "ready"
        if item_id in self._receipts:
            return "in_flight"
        return "dead" if item_id in self._dead else None

    @method
    @readonly
    def stats(self) -> QueueStats:
        """Return a consistent count of the items that are ready, delayed, in flight, dead and done."""
        return QueueStats(
            ready=len(self._ready),
            delayed=len(self._delayed),
            in_flight=len(self._in_flight),
            dead=len(self._dead),
            done=self._acknowledged,
        )

    @method
    @readonly
    def qsize(self) -> int:
        """Return the number of items that are ready or delayed. Items in flight and dead letters do not count."""
        return self._size()

    @method
    @readonly
    def empty(self) -> bool:
        """Return whether no item is ready or delayed."""
        return self._size() == 0

    @method
    @readonly
    def full(self) -> bool:
        """Return whether ``put`` would have to wait for room."""
        return not self._has_capacity(1)

    # The hooks of ``Primitive``.

    @override
    def _held(self) -> tuple[int, Iterable[Held]]:
        return len(self._in_flight), (cast("Held", item.held) for item in self._in_flight.values())

    @override
    def _wait_queues(self) -> Iterable[WaitQueue]:
        return self._receivers, self._putters, self._joiners

    @override
    def _is_acquiring(self, waiter: Waiter) -> bool:
        return waiter.queue is self._receivers and not isinstance(waiter.note, _Detached)

    @override
    def _timed_out(self, waiter: Waiter) -> Any:
        """Make a timed-out receive raise Empty, and a timed-out put raise Full.

        If the waiter was a put, smaller puts that were queued behind it may fit now, so the waiting calls are served.
        """
        self._serve()
        return Raised(Empty() if waiter.queue is self._receivers else Full())

    @override
    def _gone(self, waiter: Waiter) -> None:
        self._serve()

    @override
    def _complete_for_exited(self, waiter: Waiter) -> None:
        """Add the items of a waiting put beyond ``maxsize``, as ``Queue`` does."""
        if waiter.queue is self._putters:
            self._putters.remove(waiter)
            self._putters.wake(waiter, self._put(waiter, _arguments_of(waiter)))
            self._serve()

    @override
    def _undo_grant(self, grant: Any) -> None:
        if isinstance(grant, _PutWork):
            self._undo_put(grant)
        else:
            self._undo_receive(grant)
        self._serve()

    @override
    def _release_scope(self, scope: Scope) -> None:
        """Revoke the deliveries of a scope that has ended.

        The processes that wait in ``receive`` may have died too, and a delivery to each would consume an attempt. So if
        receivers wait, an item that has failed before is delayed by at least ``_CORRELATED_FAILURE_S``, until those
        deaths are detected.
        """
        items = list(self._by_scope.get(scope, {}).values())
        self._revoke(items, "the receiver's process or Ray task ended", others_may_be_dead=bool(self._receivers))
        self._serve()

    @override
    def _on_alarm(self, alarm: Alarm) -> None:
        """End a delay or a visibility timeout. The items of one alarm are either all delayed or all in flight."""
        items = list(self._by_alarm[alarm].values())
        if items[0].held is None:
            for item in items:
                self._dequeue(item)
            self._enqueue(items, 0)
        else:
            self._revoke(items, "the visibility timeout was over")
        self._serve()

    def _settings(self) -> dict[str, float | None]:
        """Return the constructor's arguments that ``configure`` changes, as they are now."""
        return {
            "max_attempts": self._max_attempts,
            "visibility_timeout": self._visibility_timeout_s,
            "maxsize": self._maxsize,
            "retry_delay": self._retry_delay_s,
            "max_retry_delay": self._max_retry_delay_s,
        }

    def _set_limits(
        self,
        max_attempts: int | None,
        visibility_timeout: Duration | None,
        maxsize: int,
        retry_delay: Duration,
        max_retry_delay: Duration,
    ) -> None:
        """Store the settings. If one of them is not valid, raise an error and store none."""
        if max_attempts is not None and as_integer(max_attempts, "max_attempts") < 1:
            raise ValueError(f"max_attempts={max_attempts!r}: give one or more, or None for no limit")
        visibility_timeout_s = time_limit_s(visibility_timeout, "visibility_timeout")
        maxsize = as_integer(maxsize, "maxsize")
        retry_delay_s = duration_s(retry_delay, "retry_delay")
        max_retry_delay_s = duration_s(max_retry_delay, "max_retry_delay")
        self._max_attempts = max_attempts
        self._visibility_timeout_s = visibility_timeout_s
        self._maxsize = maxsize
        self._retry_delay_s = retry_delay_s
        self._max_retry_delay_s = max_retry_delay_s

    # Adding and removing items.

    def _size(self) -> int:
        return len(self._ready) + len(self._delayed)

    def _has_capacity(self, count: int) -> bool:
        return self._maxsize <= 0 or self._size() + count <= self._maxsize

    def _may_put(self, caller: Owner) -> bool:
        """Return whether a caller may put. After ``shutdown``, only a process that holds a delivery may add work."""
        if not self._is_shut_down:
            return True
        if self._is_drained:
            return False
        if caller.scope in self._by_scope:  # The usual worker needs no search.
            return True
        _, deliveries = self._held()
        return any(held.owner.session == caller.session for held in deliveries)

    def _put_or_park(
        self, values: tuple[Any, ...], delay: Duration, priority: int, timeout_s: float | None, *, is_many: bool
    ) -> Any:
        """Add items if they fit and no earlier put waits. Otherwise park the call, or raise Full if it cannot wait."""
        put = _PutArguments(values, checked_delay_s(delay, "delay"), as_integer(priority, "priority"), is_many)
        if not self._may_put(current().owner):  # After a shutdown, only a delivery's holder may put follow-up items.
            raise no_more_puts()
        if self._putters.head() is None and self._has_capacity(len(values)):
            result = self._put(current(), put)
            self._serve()
            return result
        if timeout_s == 0:
            raise Full
        return self._putters.park(self, timeout_s=timeout_s, payload=tuple(put))

    def _put(self, call: CallContext | Waiter, put: _PutArguments) -> int | list[int]:
        """Add items, and return the result of their call."""
        effects = current().effects
        effects.check_writable()
        ids = effects.new_ids(len(put.values))
        items = [_WorkItem(item_id, value, put.priority) for item_id, value in enumerate(put.values, ids.start)]
        self._enqueue(items, put.delay_s)
        if isinstance(call, Waiter) or call.may_wait:
            effects.record_grant(call.session, call.seq, self, _PutWork(ids.start, ids.stop - 1))
        return list(ids) if put.is_many else ids.start

    def _undo_put(self, put: _PutWork) -> None:
        """Remove the items of a cancelled put, except for those that a consumer has started to work on."""
        for item_id in range(put.first, put.last + 1):
            item = self._find_waiting(item_id)
            if item is not None and item.attempts == item.interruptions == 0:
                self._dequeue(item)

    def _find_waiting(self, item_id: int) -> _WorkItem | None:
        """Return the item with this id if it is ready or delayed."""
        return self._delayed.get(item_id) or self._ready.get(item_id)

    def _enqueue(self, items: Collection[_WorkItem], delay_s: float) -> None:
        """Make items ready, now or after a delay."""
        if not delay_s:
            for item in items:
                self._ready.append(item)
        elif items:
            self._delayed.update((item.id, item) for item in items)
            self._set_alarm(items, delay_s)

    def _dequeue(self, item: _WorkItem) -> None:
        """Remove an item that is ready or delayed."""
        if self._delayed.pop(item.id, None) is None:
            self._ready.remove(item)
        self._clear_alarm(item)

    def _drop_waiting(self) -> None:
        for item in self._delayed.values():
            self._clear_alarm(item)
        self._delayed.clear()
        self._ready = _ReadyItems()

    def _take_dead(self, letters: Iterable[DeadLetter[T] | int] | None) -> list[DeadLetter[T]]:
        """Remove and return the dead letters in ``letters``, or all if it is None. Unknown ids are skipped."""
        given = self._dead if letters is None else letters
        ids = [_id_of(letter) for letter in given]
        current().effects.check_writable()
        return [self._dead.pop(item_id) for item_id in ids if item_id in self._dead]

    # Deliveries.

    def _receive(self, max_items: int | None, timeout_s: float | None, *, detach: bool) -> Any:
        """Deliver up to ``max_items`` items as a list, or one item if that is None. Park the call if none is ready."""
        if detach and self._visibility_timeout_s is None:  # Nothing else could revoke a lost detached delivery.
            raise _cannot_detach()
        wanted = _Detached(max_items) if detach else max_items
        if self._ready:
            received = self._deliver(current(), wanted)
            self._serve()  # Waiting puts may fit now.
            return received
        if self._is_at_end():  # The queue is shut down, and no item can become ready any more.
            raise no_more_items()
        if timeout_s == 0:
            raise Empty
        return self._receivers.park(self, timeout_s=timeout_s, payload=wanted)

    def _deliver(self, call: CallContext | Waiter, wanted: _Detached | int | None) -> Any:
        """Move ready items into flight for a receive, and register them for revocation and cancellation.

        ``wanted`` is the maximum length of a list of deliveries, or None for a single one. ``_Detached`` may wrap it.
        """
        effects = current().effects
        scope = call.owner.scope
        max_items = wanted.most if isinstance(wanted, _Detached) else wanted
        held = Held(call.owner, effects.time_ns, effects.next_token())  # The unique token goes into the receipts.
        items = [self._ready.pop() for _ in range(min(max_items or 1, len(self._ready)))]
        deliveries = []
        for item in items:
            item.held = held
            item.attempts += 1
            delivery = Delivery(item.value, item.id, item.attempts, item.receipt)
            self._in_flight[delivery.receipt] = item
            self._receipts[item.id] = delivery.receipt
            deliveries.append(delivery)
        if self._visibility_timeout_s is not None:
            self._set_alarm(items, self._visibility_timeout_s)
        if not isinstance(wanted, _Detached):
            self._by_scope.setdefault(scope, {}).update({item.id: item for item in items})
            effects.record_holder(scope, self)
        receipts = tuple(delivery.receipt for delivery in deliveries)
        effects.record_grant(call.session, call.seq, self, _ReceivedWork(receipts))
        return deliveries[0] if max_items is None else deliveries

    def _undo_receive(self, received: _ReceivedWork) -> None:
        """Return the items of a cancelled receive to the front, the last first, so that they keep their order."""
        for receipt in reversed(received.receipts):
            if (item := self._in_flight.get(receipt)) is not None:
                self._requeue_unstarted(item, behind_older=False)

    def _find(self, delivery: Delivery[T] | str) -> _WorkItem | None:
        """Return the item of a delivery that the caller is about to change, or None if the delivery has ended."""
        if not isinstance(delivery, (Delivery, str)):
            raise TypeError(
                f"give the Delivery that receive() returned, or its receipt; not a {type(delivery).__name__}"
            )
        current().effects.check_writable()
        return self._in_flight.get(delivery if isinstance(delivery, str) else delivery.receipt)

    def _end_delivery(self, item: _WorkItem) -> None:
        """Remove an item from the in-flight indexes, and cancel its visibility timeout. It is not requeued here."""
        assert item.held is not None
        effects = current().effects
        scope = item.held.owner.scope
        effects.record_release(item.held.since_ns)  # For the metrics of hold times.
        del self._in_flight[self._receipts.pop(item.id)]
        of_scope = self._by_scope.get(scope, {})
        is_attached = of_scope.pop(item.id, None) is not None  # A detached delivery is not in ``_by_scope``.
        if is_attached and not of_scope:
            del self._by_scope[scope]
            effects.remove_holder(scope, self)
        item.held = None
        self._clear_alarm(item)

    def _revoke(self, items: list[_WorkItem], reason: str, *, others_may_be_dead: bool = False) -> None:
        """Fail deliveries without their receivers' knowledge, and record the reason for ``end_processing``."""
        for item in items:
            self._taken_back = self._taken_back or _RevokedDeliveries()
            self._taken_back.add(item.receipt, reason)
        self._fail(items, reason, others_may_be_dead=others_may_be_dead)

    def _requeue_unstarted(self, item: _WorkItem, delay_s: float = 0, *, behind_older: bool) -> None:
        """Requeue an unprocessed item without counting an attempt. Without a delay, it goes to the front."""
        self._end_delivery(item)
        item.attempts -= 1
        if self._is_drained:
            return
        if delay_s:
            self._enqueue([item], delay_s)
        else:
            self._ready.prepend(item, behind_older=behind_older)

    def _interrupt(self, item: _WorkItem, cause: str) -> None:
        """End a delivery whose job was interrupted. The job may hang again, so its item goes to the queue's end."""
        item.interruptions += 1
        if item.interruptions > _FREE_INTERRUPTIONS:
            self._fail([item], f"interrupted {item.interruptions} times, at last by {cause}"[:REASON_CHARACTERS])
            return
        self._end_delivery(item)
        item.attempts -= 1
        if not self._is_drained:
            self._ready.append(item)

    def _fail(
        self, items: list[_WorkItem], reason: str, delay_s: float | None = None, *, others_may_be_dead: bool = False
    ) -> None:
        """End deliveries whose attempts have failed. Each item becomes a dead letter, or is retried after a delay.

        The delay is ``delay_s``, or else exponential backoff. Items that fail together share their jitter, so that a
        large batch needs few alarms. The jitter is derived from a receipt, and so is the same on every replica.
        ``others_may_be_dead`` means that waiting receivers may have died with this one, as when a node fails. Each
        would use up an attempt, so an item that has failed before is delayed until their deaths are detected.
        """
        jitter = zlib.crc32(items[0].receipt.encode()) / 2**32 if items else 0.0
        by_delay: dict[float, list[_WorkItem]] = {}
        for item in items:
            self._end_delivery(item)
            if self._max_attempts is not None and item.attempts >= self._max_attempts:
                self._add_dead(item, reason)
            elif not self._is_drained:  # After an immediate shutdown, the item is dropped.
                wait_s = self._retry_wait_s(item.attempts, jitter) if delay_s is None else delay_s
                min_s = _CORRELATED_FAILURE_S if others_may_be_dead and item.attempts > 1 else 0.0
                by_delay.setdefault(max(wait_s, min_s), []).append(item)
        for wait_s, retried in by_delay.items():
            self._enqueue(retried, wait_s)

    def _add_dead(self, item: _WorkItem, reason: str) -> None:
        self._dead[item.id] = DeadLetter(item.value, item.id, item.attempts, reason, item.priority)

    def _retry_wait_s(self, attempts: int, jitter: float) -> float:
        """Return the exponential backoff after this many failed attempts. ``jitter`` is between 0 and 1."""
        doubled_s = self._retry_delay_s * 2.0 ** min(attempts - 1, 100)  # A far higher power would overflow.
        max_s = min(doubled_s * _JITTER, self._max_retry_delay_s)
        min_s = min(max(max_s / _JITTER, self._retry_delay_s), max_s)
        return min_s + (max_s - min_s) * jitter

    # Alarms and waiting calls.

    def _set_alarm(self, items: Collection[_WorkItem], seconds: float) -> None:
        alarm = current().effects.alarm(self, seconds)
        self._by_alarm[alarm] = {item.id: item for item in items}
        for item in items:
            item.alarm = alarm

    def _clear_alarm(self, item: _WorkItem) -> None:
        """Detach an item from its alarm, and cancel the alarm if no other item shares it."""
        alarm = item.alarm
        item.alarm = None
        if alarm is not None:
            del self._by_alarm[alarm][item.id]
            if not self._by_alarm[alarm]:
                del self._by_alarm[alarm]
                alarm.deadline_ns = None

    def _has_work(self) -> bool:
        return bool(self._ready or self._delayed or self._in_flight)

    def _is_at_end(self) -> bool:
        """Return whether the queue is shut down, and no item can be delivered any more."""
        return self._is_drained or (self._is_shut_down and not self._has_work())

    def _serve(self) -> None:
        """Serve waiting receives and puts as far as possible, and wake the calls that no longer need to wait."""
        while True:
            if self._ready and (receiver := self._receivers.pop()) is not None:
                self._receivers.wake(receiver, self._deliver(receiver, receiver.note))
            elif (putter := self._putters.head()) is not None and self._has_capacity(len(_arguments_of(putter).values)):
                self._putters.remove(putter)
                self._putters.wake(putter, self._put(putter, _arguments_of(putter)))
            else:
                break
        while not self._has_work() and (joiner := self._joiners.pop()) is not None:  # Calls of ``join``.
            self._joiners.wake(joiner, None)
        while self._is_at_end() and (receiver := self._receivers.pop()) is not None:  # Shut down, with no work left.
            self._receivers.wake(receiver, Raised(no_more_items()))


def _id_of(letter: DeadLetter[Any] | int) -> int:
    return letter.id if isinstance(letter, DeadLetter) else as_integer(letter, "a dead letter's id")


def _cannot_detach() -> ValueError:
    return ValueError(
        "detach=True needs a visibility timeout, since nothing else would bring back the item of a lost delivery. Give "
        "the queue one: queue.configure(visibility_timeout=...)."
    )
