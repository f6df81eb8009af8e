"""The replicated semaphores, like ``threading``'s with FIFO order, and the records of who holds their permits.

Invariants: the first call in the queue waits for more permits than are free; the number of free permits changes only by
a grant, a release, a cancelled grant, the end of a holder, and ``resize``.

**Releases.** A release is matched to a grant of the owner that makes it, else of its process or Ray task, else (if
anyone may release) to the oldest outstanding grant. The match decides what comes back when a process ends: a permit
that was passed to another process, and released by that one, does not come back again when its taker ends. A release
without an outstanding grant adds a permit.

**Cancelled grants.** A grant may be cancelled after a release was matched to it. Its caller never knew of it, so the
result must be as if it had never been: the release is matched to another grant. If at some moment since then nothing
else was outstanding, the release had no grant to match, and added a permit.

The records (``Holdings``) also serve ``queues``, for items that come back if their taker ends.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from typing import Any

from concoord_ray.objects.arguments import at_least_one, semaphore_timeout_s, whole_number
from concoord_ray.protocol.owners import Owner, Scope
from concoord_ray.protocol.reports import Inspection
from concoord_ray.runtime.context import CallContext, Held, Primitive, Waiter, current
from concoord_ray.runtime.inspection import inspect
from concoord_ray.runtime.waiting import Raised, WaitQueue


class Hold:
    """One grant; ``left`` is how much of it is still outstanding."""

    __slots__ = ("item", "left", "line", "number", "owner", "returns", "since_ns")

    def __init__(self, number: int, owner: Owner, since_ns: int, amount: int, item: Any) -> None:
        self.number = number
        self.owner = owner
        self.since_ns = since_ns
        self.left = amount
        self.item = item
        #: The outstanding grants, with this one among them, that its owner's returns could be matched to.
        self.line: OrderedDict[int, Hold] = OrderedDict()
        #: Returned amounts, by owner.
        self.returns: dict[Owner, int] = {}


#: Key of the grants of one owner, (scope, name), of one scope, (scope,), or of all, ().
_Key = tuple[Any, ...]


class Holdings:
    """The outstanding grants of one primitive. Iterates over them, the oldest first."""

    def __init__(self, primitive: Primitive, *, by_anyone: bool) -> None:
        """With ``by_anyone``, a process may return what another one holds."""
        self._primitive = primitive
        self._anyones = by_anyone
        #: Grants by number, the oldest first. An empty dict is removed, and never used again: ``undo`` relies on it.
        self._lines: dict[_Key, OrderedDict[int, Hold]] = {}
        self._grants = 0
        #: The total amount that is outstanding.
        self.total = 0

    def __iter__(self) -> Iterator[Hold]:
        return iter(self._lines.get((), {}).values())

    def held(self) -> tuple[int, Iterable[Held]]:
        """Return the number of outstanding grants, and all of them, the oldest first."""
        return len(self._lines.get((), ())), (Held(hold.owner, hold.since_ns, depth=hold.left) for hold in self)

    def add(self, call: CallContext | Waiter, amount: int = 1, item: Any = None) -> Hold:
        """Record a grant to a call."""
        effects, owner = current().effects, call.owner
        self._grants += 1
        hold = Hold(self._grants, owner, effects.time_ns, amount, item)
        for key in _keys(owner):
            self._lines.setdefault(key, OrderedDict())[hold.number] = hold
        hold.line = self._lines[self._widest(owner)]
        self.total += amount
        effects.holds(owner.scope, self._primitive)
        return hold

    def has(self, scope: Scope, amount: int = 1) -> bool:
        """Return whether a scope holds at least this amount."""
        for hold in self._lines.get((scope,), {}).values():
            amount -= hold.left
            if amount <= 0:
                return True
        return False

    def give_back(self, owner: Owner, amount: int) -> int:
        """Match a return to outstanding grants, and return the amount that matched none."""
        while amount > 0 and self._widest(owner) in self._lines:
            line = next(self._lines[key] for key in _keys(owner) if key in self._lines)
            hold = next(iter(line.values()))
            part = min(amount, hold.left)
            amount -= part
            hold.returns[owner] = hold.returns.get(owner, 0) + part
            self._reduce(hold, part)
        return amount

    def undo(self, hold: Hold) -> tuple[int, int]:
        """Undo a grant, as if it had never been.

        Return how much of it was still held or had been returned by calls, and the part of these returns that matches
        no other grant. What came back already when its holder ended is not counted.
        """
        returns, hold.returns = hold.returns, {}
        was_settled = self._lines.get(self._widest(hold.owner)) is not hold.line
        back, new = hold.left, 0
        self._reduce(hold, hold.left)
        for owner, returned in returns.items():
            back += returned
            new += returned if was_settled else self.give_back(owner, returned)
        return back, new

    def end(self, scope: Scope) -> list[tuple[Hold, int]]:
        """Take back all that a scope holds. Return each grant, and how much of it was outstanding."""
        ended = [(hold, hold.left) for hold in self._lines.get((scope,), {}).values()]
        for hold, left in ended:
            self._reduce(hold, left)
        return ended

    def _widest(self, owner: Owner) -> _Key:
        """Return the key of all grants that a return by this owner can match."""
        return () if self._anyones else (owner.scope,)

    def _reduce(self, hold: Hold, amount: int) -> None:
        if amount == 0:
            return
        hold.left -= amount
        self.total -= amount
        if hold.left > 0:
            return
        current().effects.released(hold.since_ns)
        for key in _keys(hold.owner):
            line = self._lines[key]
            del line[hold.number]
            if not line:
                del self._lines[key]
        if (hold.owner.scope,) not in self._lines:
            current().effects.holds_no_more(hold.owner.scope, self._primitive)


def _keys(owner: Owner) -> tuple[_Key, ...]:
    return (owner.scope, owner.name), (owner.scope,), ()


class DSemaphore(Primitive):
    """A counting semaphore for use inside replicated objects.

    With ``holders_only`` a process or Ray task can release only what it holds, so releases never add permits.
    """

    def __init__(self, value: int = 1, *, holders_only: bool = False) -> None:
        self._value = _permits(value)
        self._holders_only = holders_only
        #: The total number of permits of a bounded semaphore.
        self._bound: int | None = None
        #: Waiting calls, each with the number of permits that it wants.
        self._queue = WaitQueue()
        self._holdings = Holdings(self, by_anyone=not holders_only)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} count={self._value}>"

    def value(self) -> int:
        """Return how many permits are free; below zero after ``resize`` to fewer than are held."""
        return self._value

    def locked(self) -> bool:
        """Return whether ``acquire`` would wait."""
        return self._value < 1 or len(self._queue) > 0

    def acquire(
        self,
        _concoord_command: CallContext | None = None,
        blocking: bool = True,
        timeout: float | None = None,
        n: int = 1,
    ) -> bool:
        """Acquire ``n`` permits at once. Return True, False after ``timeout`` s, or PARKED to be returned.

        Raises ValueError if ``n`` is below one, or more than a bounded semaphore has.
        """
        if type(blocking) is int and blocking > 1:
            raise TypeError(f"acquire({blocking}) would take one permit: write acquire(n={blocking}) for {blocking}")
        timeout_s = semaphore_timeout_s(blocking, timeout)
        n = at_least_one(n)
        self._check_can_be_had(n)
        if self._queue.turn() is None and n <= self._value:
            self._grant(current(), n)
            return True
        if timeout_s == 0:
            return False
        parked: bool = self._queue.park(self, timeout_s=timeout_s, note=n)
        return parked

    def release(self, _concoord_command: CallContext | None = None, n: int = 1) -> None:
        """Release ``n`` permits, and grant them to waiting calls, first come, first served.

        Raises ValueError, and changes nothing, if a bounded semaphore would have more permits than at first. With
        ``holders_only``, raises RuntimeError if the caller's process or Ray task does not hold so many.
        """
        n = at_least_one(n)
        call = current()
        if self._holders_only and not self._holdings.has(call.owner.scope, n):
            raise RuntimeError(f"cannot release {n} permits: this process or Ray task does not hold that many")
        if self._bound is not None and self._value + n > self._bound:
            raise ValueError("Semaphore released too many times")
        call.effects.changing()
        self._holdings.give_back(call.owner, n)
        self._add(n)

    def resize(self, value: int, _concoord_command: CallContext | None = None) -> None:
        """Set the total number of permits, including those that are held. Nobody loses a permit."""
        value = _permits(value)
        current().effects.changing()
        if self._bound is not None:
            self._bound = value
            for waiter in [waiter for waiter in self._queue if waiter.note > value]:
                self._queue.remove(waiter)
                self._queue.wake(waiter, Raised(ValueError(_too_many(waiter.note, value))))
        self._value = value - self._holdings.total
        self._serve()

    def inspect(self) -> Inspection:
        """Return who holds permits, the longest first, and who waits."""
        return inspect(self)

    # The interface of ``Primitive``.

    def _held(self) -> tuple[int, Iterable[Held]]:
        """See ``Primitive``. The depth is how many permits one call took."""
        return self._holdings.held()

    def _wait_queues(self) -> Iterable[WaitQueue]:
        """See ``Primitive``."""
        return (self._queue,)

    def _timed_out(self, waiter: Waiter) -> Any:
        """See ``Primitive``. The calls behind it may want fewer permits."""
        self._serve()
        return False

    def _gone(self, waiter: Waiter) -> None:
        """See ``Primitive``."""
        self._serve()

    def _give_back(self, grant: Any) -> None:
        """See ``Primitive``. The permits are free again, whoever has released permits in the meantime."""
        current().effects.changing()
        may_make = self._bound is None and not self._holders_only
        permits, made = self._holdings.undo(grant)
        self._add(permits if may_make else permits - made)

    def _release_scope(self, scope: Scope) -> None:
        """See ``Primitive``. The scope's permits are free again."""
        self._add(sum(left for _, left in self._holdings.end(scope)))

    def _check_can_be_had(self, n: int) -> None:
        if self._bound is not None and n > self._bound:
            raise ValueError(_too_many(n, self._bound))

    def _grant(self, call: CallContext | Waiter, n: int) -> None:
        effects = current().effects
        effects.changing()
        self._value -= n
        effects.granted(call.session, call.seq, self, self._holdings.add(call, n))

    def _add(self, permits: int) -> None:
        self._value += permits
        self._serve()

    def _serve(self) -> None:
        while self._value > 0 and (waiter := self._queue.turn()) is not None and waiter.note <= self._value:
            self._queue.remove(waiter)
            self._grant(waiter, waiter.note)
            self._queue.wake(waiter, True)


class DBoundedSemaphore(DSemaphore):
    """A semaphore for use inside replicated objects that never has more permits than at first."""

    def __init__(self, value: int = 1, *, holders_only: bool = False) -> None:
        super().__init__(value, holders_only=holders_only)
        self._bound = self._value


def _permits(value: int) -> int:
    value = whole_number(value, "value")
    if value < 0:
        raise ValueError("semaphore initial value must be >= 0")
    return value


def _too_many(n: int, bound: int) -> str:
    return f"{n} permits can never be acquired at once: this semaphore has {bound}"
