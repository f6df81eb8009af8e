"""The work queue: an item stays in it until a consumer acknowledges it. Its terms come from Amazon SQS.

Invariants:

- An item that was put is in exactly one of four places: ready, delayed, in flight, or among the dead letters. It leaves
  the queue only by ``ack``, ``discard_dead_letters``, an immediate shutdown, or the cancellation of its ``put``.
- A receipt names one delivery, and is never used again in the ensemble. So a late ``ack`` or ``nack`` cannot affect a
  later delivery of the same item, or an item of another queue.
- No ``receive`` waits while an item is ready. The first waiting ``put`` needs more room than the queue has.

An item whose attempt has failed goes to the end of the queue, so that it does not hold up the others. The item of a
cancelled ``receive`` goes to the front, and that attempt does not count.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable
from itertools import islice
from queue import Empty, Full
from typing import Any, Generic, NamedTuple, cast

from typing_extensions import TypeVar, override

from concoord_ray.errors import GrantLost, ShutDown
from concoord_ray.objects.arguments import at_least_one, duration_s, queue_timeout_s, time_limit_s, whole_number
from concoord_ray.objects.bases import ShippedContainer, ShippedPrimitive
from concoord_ray.protocol.deliveries import REASON_CHARACTERS, DeadLetter, Delivery
from concoord_ray.protocol.owners import Scope
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Alarm, CallContext, Held, Waiter, current
from concoord_ray.runtime.methods import (
    Block,
    OnlyByHandle,
    blocking,
    by_receipt,
    gives_back,
    readonly,
    takes,
    undoable,
    with_block,
)
from concoord_ray.runtime.typed import method
from concoord_ray.runtime.waiting import Raised, WaitQueue

T = TypeVar("T", default=Any)

#: When several processes die at once, as when their node fails, the ensemble notices their deaths one by one. It
#: notices all of them within about this time.
_ENDING_TOGETHER_S = 1.0
#: A queue remembers why it took back this many deliveries.
_MOST_TAKEN_BACK = 1000


@stored("WorkItem")
class _WorkItem:
    """An item that is ready, delayed or in flight."""

    __slots__ = ("alarm", "attempts", "held", "id", "value")

    def __init__(self, item_id: int, value: Any) -> None:
        self.id = item_id
        self.value = value
        self.attempts = 0
        #: While the item is in flight: its receiver, with the time and the token of the delivery. Otherwise None.
        self.held: Held | None = None
        #: The end of the item's delay, or of its visibility timeout.
        self.alarm: Alarm | None = None

    @property
    def receipt(self) -> str:
        """The receipt of the delivery that is in flight."""
        assert self.held is not None
        return f"{self.id}/{self.held.token}"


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
class _TakenBack:
    """Why the queue has taken its latest deliveries back, for the receivers that still work on them."""

    __slots__ = ("_forgotten_token", "_reasons")

    def __init__(self) -> None:
        self._reasons: dict[str, str] = {}
        #: The highest token in a receipt that was dropped from ``_reasons``.
        self._forgotten_token = 0

    def add(self, receipt: str, reason: str) -> None:
        self._reasons[receipt] = reason
        if len(self._reasons) > _MOST_TAKEN_BACK:
            del self._reasons[oldest := next(iter(self._reasons))]
            self._forgotten_token = max(self._forgotten_token, _token_of(oldest))

    def why(self, receipt: str) -> str:
        """Return why a delivery that is over was taken back, or "" if it is certain that a caller has finished it."""
        if _token_of(receipt) <= self._forgotten_token:
            return self._reasons.get(receipt, "it ended too long ago to say why; probably by its visibility timeout")
        return self._reasons.get(receipt, "")


def _token_of(receipt: str) -> int:
    return int(receipt.rpartition("/")[2])


@stored("WorkQueue", version=2)
class WorkQueue(ShippedPrimitive, ShippedContainer, Generic[T]):
    """A queue that keeps each item until a consumer acknowledges it.

    ``receive`` gives a ``Delivery``, and hides its item from other consumers. The item comes back, at the end of the
    queue, if the delivery is given up by ``nack``, if the receiver's process or Ray task ends, or after
    ``visibility_timeout`` seconds (None means no limit). After ``max_attempts`` deliveries (None means no limit) it
    becomes a dead letter instead. So an item may be processed more than once, but it is acknowledged at most once.

    ``put`` waits while ``maxsize`` items are ready or delayed; zero or less means no limit. Items that come back may
    exceed that limit. ``inspect`` shows who has deliveries, and who waits for items, for room, or in ``join``.

    Keep items small: each is part of the replicated state, which cannot hold an ObjectRef. Pass large data by a path or
    a key.
    """

    _taken_back: _TakenBack | None = None

    def __init__(self, max_attempts: int | None = 5, visibility_timeout: float | None = None, maxsize: int = 0) -> None:
        if max_attempts is not None and whole_number(max_attempts, "max_attempts") < 1:
            raise ValueError(f"max_attempts={max_attempts!r}: give one or more, or None for no limit")
        self._max_attempts = max_attempts
        self._visibility_timeout_s = time_limit_s(visibility_timeout, "visibility_timeout")
        self._maxsize = whole_number(maxsize, "maxsize")
        self._last_id = 0
        #: The items by id, in the order in which they will be delivered.
        self._ready: OrderedDict[int, _WorkItem] = OrderedDict()
        self._delayed: dict[int, _WorkItem] = {}
        self._dead: dict[int, DeadLetter[T]] = {}
        #: ``_in_flight`` has the delivered items by receipt, the oldest first. ``_by_scope`` has the same items by
        #: their receiver's scope, and then by item id.
        self._in_flight: dict[str, _WorkItem] = {}
        self._by_scope: dict[Scope, dict[int, _WorkItem]] = {}
        #: The items that each alarm is for, by id. The items of one call share an alarm.
        self._by_alarm: dict[Alarm, dict[int, _WorkItem]] = {}
        self._is_shut_down = False
        #: Whether the queue was shut down with ``immediate=True``. Items that come back are then dropped.
        self._is_drained = False
        #: Waiting receives. Each ``Waiter.note`` is the ``n`` of ``receive_many``, or None for ``receive``.
        self._receivers = WaitQueue()
        #: Waiting puts, each with its items and their delay.
        self._putters = WaitQueue()
        self._joiners = WaitQueue()

    def __repr__(self) -> str:
        return (
            f"<{self._shown_name()} ready={len(self._ready)} delayed={len(self._delayed)} "
            f"in_flight={len(self._in_flight)} dead={len(self._dead)}>"
        )

    # For producers.

    @method
    @blocking
    def put(self, item: T, delay: float = 0, *, block: bool = True, timeout: float | None = None) -> None:
        """Add an item, which can be received ``delay`` seconds later. Wait until there is room.

        Raises ``queue.Full`` if there is no room within ``timeout`` seconds, or at once if ``block`` is False. Raises
        ShutDown after ``shutdown``. A cancelled put removes the item again, unless it was delivered already.
        """
        return self._offer((item,), duration_s(delay, "delay"), queue_timeout_s(block, timeout))

    @method
    @blocking
    def put_many(
        self, items: Iterable[T], delay: float = 0, *, block: bool = True, timeout: float | None = None
    ) -> None:
        """Add all items at once; wait until there is room for all. The other arguments and errors are those of ``put``.

        Raises ValueError if there are more than ``maxsize`` items.
        """
        values = tuple(items)
        if 0 < self._maxsize < len(values):
            raise ValueError(f"{len(values)} items never fit into a queue of {self._maxsize}")
        return self._offer(values, duration_s(delay, "delay"), queue_timeout_s(block, timeout))

    @method
    @undoable
    def put_nowait(self, item: T, delay: float = 0) -> None:
        """Same as ``put(item, delay, block=False)``."""
        self._offer((item,), duration_s(delay, "delay"), 0.0)

    @method
    @blocking
    def join(self) -> None:
        """Wait until every item is acknowledged or a dead letter. ``join.options(timeout=...)`` limits the wait."""
        return cast("None", self._joiners.park(self)) if self._has_work() else None

    @method
    def shutdown(self, immediate: bool = False) -> None:
        """Shut down the queue: from now on ``put`` raises ShutDown, and so does ``receive`` when all work is finished.

        This applies to waiting calls too. ``receive`` still waits while any item is delayed or in flight, since that
        item may yet be delivered. With ``immediate=True``, ``receive`` raises at once: the ready and delayed items are
        dropped, and so is each item that comes back later. Dead letters stay.
        """
        current().effects.changing()
        self._is_shut_down = True
        if immediate:
            self._is_drained = True
            for item in self._delayed.values():
                self._clear_alarm(item)
            self._delayed.clear()
            self._ready.clear()
        while (putter := self._putters.pop()) is not None:
            self._putters.wake(putter, Raised(ShutDown()))
        self._serve()

    # For consumers.

    @method
    @takes
    def receive(self, timeout: float | None = None) -> Delivery[T]:
        """Wait for the next item, and return its delivery. Finish the delivery by ``ack`` or ``nack``.

        Raises ``queue.Empty`` if no item is ready within ``timeout`` seconds; 0 does not wait. Raises ShutDown when all
        work is finished after ``shutdown``. A cancelled receive puts the item back, and does not count as an attempt.
        """
        return cast("Delivery[T]", self._receive(None, queue_timeout_s(True, timeout)))

    @method
    @takes
    def receive_many(self, n: int, timeout: float | None = None) -> list[Delivery[T]]:
        """Receive up to ``n`` items. Like ``receive``, this waits for one item, but not for more."""
        return cast("list[Delivery[T]]", self._receive(at_least_one(n), queue_timeout_s(True, timeout)))

    @method
    @with_block("receive", "end_processing", grant="receipt", reports_errors=True)
    def processing(self, timeout: float | None = None) -> Block[Delivery[T]]:
        """Use as ``with queue.processing() as delivery:``, or with ``async with``, to receive an item and finish it.

        If the block ends normally, ``ack`` is called. If the block raises, ``nack`` is called, and the exception
        propagates. You may also finish the delivery yourself, inside the block. Entering the block raises the errors of
        ``receive``. Its end raises GrantLost if the queue has taken the delivery back, as at its visibility timeout.
        """
        raise OnlyByHandle

    @method
    @gives_back
    def end_processing(self, receipt: str, error: str | None = None, is_interrupted: bool = False) -> None:
        """Finish the delivery of a ``processing`` block, which calls this at its end with the text of its exception.

        Raises GrantLost if the queue has taken the delivery back.
        """
        if receipt not in self._in_flight:
            if self._taken_back is not None and (why := self._taken_back.why(receipt)):
                raise GrantLost(f"The queue took this delivery back, so its item counts as not done: {why}.")
        elif error is None:
            self.ack(receipt)
        else:
            self.nack(receipt, reason=error)

    @method
    @gives_back
    @by_receipt
    def ack(self, delivery: Delivery[T] | str) -> bool:
        """Acknowledge a delivery: its item is done, and leaves the queue. Any process may call this.

        Return False, and change nothing, if the delivery is over: it was taken back, or finished before. So a retry is
        safe. ``delivery`` may also be the delivery's ``receipt``.
        """
        item = self._find(delivery)
        if item is not None:
            self._end_delivery(item)
            self._serve()
        return item is not None

    @method
    @gives_back
    @by_receipt
    def nack(self, delivery: Delivery[T] | str, delay: float = 0, *, reason: str = "nack() was called") -> bool:
        """Give up a delivery: its item can be received again after ``delay`` seconds. Any process may call this.

        If this was the last attempt, the item becomes a dead letter at once, with this ``reason``. Return False, and
        change nothing, if the delivery is over. So a retry is safe.
        """
        item, delay_s, reason = self._find(delivery), duration_s(delay, "delay"), str(reason)[:REASON_CHARACTERS]
        if item is not None:
            self._fail(item, reason, delay_s)
            self._serve()
        return item is not None

    @method
    @by_receipt
    def extend(self, delivery: Delivery[T] | str, seconds: float) -> bool:
        """Set a delivery's visibility timeout to end ``seconds`` from now, even if that shortens it.

        Any process may call this. The item still comes back earlier if its receiver ends. Return False, and change
        nothing, if the delivery is over. A retry is safe.
        """
        item, seconds = self._find(delivery), duration_s(seconds, "seconds")
        if item is not None:
            self._clear_alarm(item)
            self._set_alarm([item], seconds)
        return item is not None

    # Dead letters.

    @method
    @readonly
    def dead_letters(self, n: int | None = None) -> list[DeadLetter[T]]:
        """Return the items that have used up their attempts, the oldest first: all of them, or at most ``n``.

        They stay in the queue until ``redrive`` or ``discard_dead_letters`` is called.
        """
        return list(islice(self._dead.values(), None if n is None else at_least_one(n)))

    @method
    def redrive(self, letters: Iterable[DeadLetter[T] | int] | None = None) -> int:
        """Put dead letters back at the end of the queue, and return how many. Their attempts count from 1 again.

        ``letters`` are dead letters or their ids; the default is all. Letters that were already redriven or discarded
        are skipped. This works after ``shutdown`` too, but raises ShutDown after ``shutdown(immediate=True)``.
        """
        if self._is_drained:
            raise ShutDown
        items = [_WorkItem(letter.id, letter.item) for letter in self._take_dead(letters)]
        self._enqueue(items, 0)
        self._serve()
        return len(items)

    @method
    def discard_dead_letters(self, letters: Iterable[DeadLetter[T] | int] | None = None) -> int:
        """Delete dead letters, and return how many. ``letters`` are dead letters or their ids; the default is all."""
        return len(self._take_dead(letters))

    # Sizes.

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
        return not self._has_room(1)

    # The hooks of ``Primitive``.

    @override
    def _held(self) -> tuple[int, Iterable[Held]]:
        return len(self._in_flight), (cast("Held", item.held) for item in self._in_flight.values())

    @override
    def _wait_queues(self) -> Iterable[WaitQueue]:
        return self._receivers, self._putters, self._joiners

    @override
    def _would_hold(self, waiter: Waiter) -> bool:
        return waiter.queue is self._receivers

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
    def _give_back(self, grant: Any) -> None:
        if isinstance(grant, _PutWork):
            self._undo_put(grant)
        else:
            self._undo_receive(grant)
        self._serve()

    @override
    def _release_scope(self, scope: Scope) -> None:
        """Take the scope's deliveries back.

        The processes that wait in ``receive`` may have died too, and a delivery to each would use up an attempt. So if
        receivers wait, an item that has failed before is delayed by ``_ENDING_TOGETHER_S``, for their deaths to be
        noticed.
        """
        for item in list(self._by_scope.get(scope, {}).values()):
            delay_s = _ENDING_TOGETHER_S if item.attempts > 1 and self._receivers else 0
            self._take_back(item, "the receiver's process or Ray task ended", delay_s)
        self._serve()

    @override
    def _rings(self, alarm: Alarm) -> None:
        for item in list(self._by_alarm[alarm].values()):
            if item.held is None:
                self._clear_alarm(item)
                self._ready[item.id] = self._delayed.pop(item.id)
            else:
                self._take_back(item, "the visibility timeout was over")
        self._serve()

    # Items on their way in.

    def _size(self) -> int:
        return len(self._ready) + len(self._delayed)

    def _has_room(self, count: int) -> bool:
        return self._maxsize <= 0 or self._size() + count <= self._maxsize

    def _offer(self, values: tuple[Any, ...], delay_s: float, timeout_s: float | None) -> None:
        if self._is_shut_down:
            raise ShutDown
        if self._putters.turn() is None and self._has_room(len(values)):
            self._put(current(), values, delay_s)
            self._serve()
            return None
        if timeout_s == 0:
            raise Full
        return cast("None", self._putters.park(self, timeout_s=timeout_s, note=(values, delay_s)))

    def _put(self, call: CallContext | Waiter, values: tuple[Any, ...], delay_s: float) -> None:
        effects = current().effects
        effects.changing()
        first, self._last_id = self._last_id + 1, self._last_id + len(values)
        self._enqueue([_WorkItem(item_id, value) for item_id, value in enumerate(values, first)], delay_s)
        if isinstance(call, Waiter) or call.may_wait:
            effects.granted(call.session, call.seq, self, _PutWork(first, self._last_id))

    def _undo_put(self, put: _PutWork) -> None:
        for item_id in range(put.first, put.last + 1):
            place = self._delayed if item_id in self._delayed else self._ready
            if item_id in place and place[item_id].attempts == 0:
                self._clear_alarm(place.pop(item_id))

    def _enqueue(self, items: Collection[_WorkItem], delay_s: float) -> None:
        place = self._delayed if delay_s else self._ready
        for item in items:
            place[item.id] = item
        if delay_s and items:
            self._set_alarm(items, delay_s)

    def _take_dead(self, letters: Iterable[DeadLetter[T] | int] | None) -> list[DeadLetter[T]]:
        """Remove and return the dead letters in ``letters``, or all if it is None. Unknown ids are skipped."""
        given = self._dead if letters is None else letters
        ids = [each.id if isinstance(each, DeadLetter) else whole_number(each, "a dead letter's id") for each in given]
        current().effects.changing()
        return [self._dead.pop(each) for each in ids if each in self._dead]

    # Deliveries.

    def _receive(self, most: int | None, timeout_s: float | None) -> Any:
        """Return up to ``most`` deliveries as a list, or a single delivery if ``most`` is None."""
        if self._ready:
            received = self._deliver(current(), most)
            self._serve()
            return received
        if self._is_at_end():
            raise ShutDown
        if timeout_s == 0:
            raise Empty
        return self._receivers.park(self, timeout_s=timeout_s, note=most)

    def _deliver(self, call: CallContext | Waiter, most: int | None) -> Any:
        effects, scope = current().effects, call.owner.scope
        held = Held(call.owner, effects.time_ns, effects.next_token())
        items = [self._ready.popitem(last=False)[1] for _ in range(min(most or 1, len(self._ready)))]
        of_scope = self._by_scope.setdefault(scope, {})
        deliveries = []
        for item in items:
            item.held = held
            item.attempts += 1
            delivery = Delivery(item.value, item.id, item.attempts, item.receipt)
            self._in_flight[delivery.receipt] = of_scope[item.id] = item
            deliveries.append(delivery)
        if self._visibility_timeout_s is not None:
            self._set_alarm(items, self._visibility_timeout_s)
        effects.holds(scope, self)
        effects.granted(call.session, call.seq, self, _ReceivedWork(tuple(each.receipt for each in deliveries)))
        return deliveries[0] if most is None else deliveries

    def _undo_receive(self, received: _ReceivedWork) -> None:
        for receipt in reversed(received.receipts):
            if (item := self._in_flight.get(receipt)) is None:
                continue
            self._end_delivery(item)
            item.attempts -= 1
            if not self._is_drained:
                self._ready[item.id] = item
                self._ready.move_to_end(item.id, last=False)

    def _find(self, delivery: Delivery[T] | str) -> _WorkItem | None:
        """Return the item of a delivery that the caller is about to change, or None if the delivery is over."""
        if not isinstance(delivery, (Delivery, str)):
            raise TypeError(
                f"give the Delivery that receive() returned, or its receipt; not a {type(delivery).__name__}"
            )
        current().effects.changing()
        return self._in_flight.get(delivery if isinstance(delivery, str) else delivery.receipt)

    def _end_delivery(self, item: _WorkItem) -> None:
        assert item.held is not None
        effects, scope = current().effects, item.held.owner.scope
        effects.released(item.held.since_ns)
        del self._in_flight[item.receipt]
        del self._by_scope[scope][item.id]
        if not self._by_scope[scope]:
            del self._by_scope[scope]
            effects.holds_no_more(scope, self)
        item.held = None
        self._clear_alarm(item)

    def _take_back(self, item: _WorkItem, reason: str, delay_s: float = 0) -> None:
        """Fail a delivery without its receiver's knowledge."""
        self._taken_back = self._taken_back or _TakenBack()
        self._taken_back.add(item.receipt, reason)
        self._fail(item, reason, delay_s)

    def _fail(self, item: _WorkItem, reason: str, delay_s: float = 0) -> None:
        """End a delivery that was not acknowledged. Its item gets another attempt, or becomes a dead letter."""
        self._end_delivery(item)
        if item.attempts == self._max_attempts:
            self._dead[item.id] = DeadLetter(item.value, item.id, item.attempts, reason)
        elif not self._is_drained:
            self._enqueue([item], delay_s)

    # Alarms and waiting calls.

    def _set_alarm(self, items: Collection[_WorkItem], seconds: float) -> None:
        alarm = current().effects.alarm(self, seconds)
        self._by_alarm[alarm] = {item.id: item for item in items}
        for item in items:
            item.alarm = alarm

    def _clear_alarm(self, item: _WorkItem) -> None:
        alarm, item.alarm = item.alarm, None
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
            elif (putter := self._putters.turn()) is not None and self._has_room(len(putter.note[0])):
                self._putters.remove(putter)
                self._put(putter, *putter.note)
                self._putters.wake(putter, None)
            else:
                break
        while not self._has_work() and (joiner := self._joiners.pop()) is not None:
            self._joiners.wake(joiner, None)
        while self._is_at_end() and (receiver := self._receivers.pop()) is not None:
            self._receivers.wake(receiver, Raised(ShutDown()))
