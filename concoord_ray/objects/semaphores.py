"""Semaphores with the methods of those in ``threading``, and the records of who holds their permits.

Invariants: the first call in the queue waits for more permits than are free; the number of free permits changes only by
a grant, a release, a cancelled grant, the end of a holder or of a ``ttl``, and ``resize``.

**Releases.** Suppose that process A acquires a permit and process B releases it. When A ends, its permit must not come
back a second time. So each release is matched to an outstanding grant, and only unmatched grants come back when their
process ends. A release is matched to the oldest of the grants that it means (``expiries.meant``). If there is none, it
is matched to the oldest grant of the caller, or else of the caller's process or Ray task. Failing that, and if anyone
may release, it is matched to the oldest grant of all. A release that matches no grant adds a permit. Wherever grants
have a ``ttl``, the one that expires first is matched instead of the oldest. So a holder never loses a permit earlier
than its own ``ttl`` says. The permit of a block or a ``Grant`` is matched last, since it will get its own release.

**Cancelled grants.** A grant may be cancelled after a release was matched to it. Its caller never knew of the grant, so
the result must be as if the grant had never been made: the release is matched to another grant. But if at some moment
since then no grant was outstanding, the release would have had no grant to match, and so it adds a permit.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import product, tee
from typing import Any, NamedTuple, cast

from typing_extensions import override

from concoord_ray.objects.arguments import (
    at_least_one,
    semaphore_timeout_s,
    time_limit_s,
    whole_number,
)
from concoord_ray.objects.bases import (
    Enterable,
    ShippedPrimitive,
)
from concoord_ray.objects.expiries import Expiries, UnreleasedGrant, block_of, extension, meant, too_late
from concoord_ray.protocol.callers import Owner, Scope
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import CallContext, Contention, Held, Waiter, current
from concoord_ray.runtime.methods import (
    Grant,
    OnlyByHandle,
    awaits_loss,
    gives_back,
    readonly,
    takes,
    with_block,
)
from concoord_ray.runtime.typed import method
from concoord_ray.runtime.waiting import Raised, WaitQueue


@stored("OutstandingGrant")
class OutstandingGrant:
    """One grant of permits. ``left`` is how many of them have not been returned yet."""

    __slots__ = ("left", "number", "owner", "peers", "returns", "since_ns")

    def __init__(self, number: int, owner: Owner, since_ns: int, amount: int) -> None:
        self.number = number
        self.owner = owner
        self.since_ns = since_ns
        self.left = amount
        #: All outstanding grants that a release by this grant's holder could be matched to, including this grant.
        self.peers: OrderedDict[int, OutstandingGrant] = OrderedDict()
        #: How much of this grant each caller has released.
        self.returns: dict[Owner, int] = {}


#: A key selects a set of grants: (scope, name) selects the grants of one caller, (scope,) the grants of one scope, and
#: () all grants. A call of ``lost`` may also watch (scope, name, number), which selects one grant.
_Key = tuple[Any, ...]


@stored("Holdings")
class Holdings:
    """The outstanding grants of one semaphore. Iterates over them, the oldest first."""

    def __init__(self, primitive: Semaphore, *, by_anyone: bool) -> None:
        """With ``by_anyone``, a process may release the grants of other processes."""
        self._primitive = primitive
        self._by_anyone = by_anyone
        #: For each key, its grants by number, the oldest first. An inner dict is removed when it becomes empty, and is
        #: never used again. That is how ``undo`` knows that at some moment no grant was outstanding.
        self._by_key: dict[_Key, OrderedDict[int, OutstandingGrant]] = {}
        self._grants = 0
        #: The total amount that is outstanding.
        self.total = 0
        self.expiries: Expiries | None = None

    def __iter__(self) -> Iterator[OutstandingGrant]:
        return iter(self._by_key.get((), {}).values())

    def held(self) -> tuple[int, Iterable[Held]]:
        """Return the number of outstanding grants, and a report on each grant, the oldest first."""
        return len(self._by_key.get((), ())), (Held(hold.owner, hold.since_ns, depth=hold.left) for hold in self)

    def add(self, call: CallContext | Waiter, amount: int, ttl_s: float | None) -> OutstandingGrant:
        """Record a grant to a call."""
        effects = current().effects
        owner = call.owner
        self._grants += 1
        hold = OutstandingGrant(self._grants, owner, effects.time_ns, amount)
        for key in _keys(owner):
            self._by_key.setdefault(key, OrderedDict())[hold.number] = hold
        hold.peers = self._by_key[self._widest(owner)]
        self.total += amount
        if ttl_s is not None:
            self.expiries = self.expiries or Expiries(self._primitive)
            self.expiries.start(owner, hold.number, ttl_s)
        effects.holds(owner.scope, self._primitive)
        return hold

    def has_any(self, key: _Key) -> bool:
        """Return whether a key selects any outstanding grant."""
        return key[-1] in self._by_key.get(key[:2], ()) if key[2:] else key in self._by_key

    def live_grants(self, owner: Owner | None) -> Iterator[UnreleasedGrant]:
        """Yield the outstanding grants of one caller, or of all."""
        holds: Iterable[OutstandingGrant] = self._by_key.get(() if owner is None else _keys(owner)[0], {}).values()
        return (UnreleasedGrant(hold.owner, hold.number, hold.left, "") for hold in holds)

    def has(self, scope: Scope, amount: int) -> bool:
        """Return whether a scope holds at least this amount."""
        for hold in self._by_key.get((scope,), {}).values():
            amount -= hold.left
            if amount <= 0:
                return True
        return False

    def give_back(self, owner: Owner, amount: int, first: Sequence[int] = ()) -> int:
        """Match a release of ``amount`` to outstanding grants, and return the amount that matched no grant.

        The grants with the numbers in ``first`` are matched before all others.
        """
        while amount > 0 and self._widest(owner) in self._by_key:
            hold = next(self._matches(owner, first))
            part = min(amount, hold.left)
            amount -= part
            hold.returns[owner] = hold.returns.get(owner, 0) + part
            self._reduce(hold, part)
        return amount

    def _matches(self, owner: Owner, first: Sequence[int]) -> Iterator[OutstandingGrant]:
        """Yield grants that a release may be matched to, the best first."""
        every = self._by_key[()]
        keys = _keys(owner)[: 3 if self._by_anyone else 2]
        meant = {number: every[number] for number in first if number in every}
        choices = [meant] if meant else [self._by_key[key] for key in keys if key in self._by_key]
        for spares, grants in product((True, False), choices):
            timed, oldest = tee(n for n, hold in grants.items() if not (spares and block_of(hold.owner).is_named))
            if number := (self.expiries and self.expiries.first_due(timed)) or next(oldest, 0):
                yield every[number]

    def undo(self, hold: OutstandingGrant) -> tuple[int, int]:
        """Undo a grant, as if it had never been made, and return two amounts.

        The first amount is the part of the grant that was still held, plus the part that calls had released. It
        excludes any part that came back because the holder or its ``ttl`` ended.

        The releases that had been matched to this grant are matched again, to other grants. The second amount is the
        part of these releases that finds no match.
        """
        if self.expiries is not None:
            self.expiries.forget(hold.number)
        returns = hold.returns
        hold.returns = {}
        was_settled = self._by_key.get(self._widest(hold.owner)) is not hold.peers
        back = hold.left
        new = 0
        self._reduce(hold, hold.left)
        for owner, returned in returns.items():
            back += returned
            new += returned if was_settled else self.give_back(owner, returned)
        return back, new

    def end(self, scope: Scope) -> int:
        """Take back all outstanding grants of a scope, and return their number of permits."""
        before = self.total
        for hold in list(self._by_key.get((scope,), {}).values()):
            self._reduce(hold, hold.left)
        return before - self.total

    def expire(self, number: int) -> int:
        """Take back the grant with this number, and return how much of it was outstanding."""
        hold = self._by_key[()][number]
        left = hold.left
        self._reduce(hold, left)
        return left

    def _widest(self, owner: Owner) -> _Key:
        """Return the key that selects all grants that a release by this caller can be matched to."""
        return () if self._by_anyone else (owner.scope,)

    def _reduce(self, hold: OutstandingGrant, amount: int) -> None:
        if amount == 0:
            return
        hold.left -= amount
        self.total -= amount
        if hold.left > 0:
            return
        current().effects.released(hold.since_ns)
        if self.expiries is not None:
            self.expiries.stop(hold.number)
        for key in _keys(hold.owner):
            grants = self._by_key[key]
            del grants[hold.number]
            if not grants:
                del self._by_key[key]
        if (hold.owner.scope,) not in self._by_key:
            current().effects.holds_no_more(hold.owner.scope, self._primitive)


def _keys(owner: Owner) -> tuple[_Key, ...]:
    return (owner.scope, owner.name), (owner.scope,), ()


@stored("PermitRequest")
class _PermitRequest(NamedTuple):
    """The number of permits that a parked ``acquire`` asks for, and their ``ttl``. Kept in ``Waiter.note``."""

    n: int
    ttl_s: float | None


@stored("Semaphore")
class Semaphore(ShippedPrimitive, Enterable[bool]):
    """A counting semaphore, granted first come, first served.

    When a process or Ray task ends, its permits are returned: at once if the end is noticed, else within
    ``session_ttl_s``.

    As in ``threading``, any process may release. If the releasing process holds no permit, the release frees the permit
    that has been held longest, outside of a block if possible. That permit is not returned a second time when its
    holder ends. If no permit is held at all, the release adds one. With ``holders_only=True`` a process or Ray task can
    release only what it holds.

    In the result of ``inspect``, a holder's ``depth`` is how many permits its call took.
    """

    def __init__(self, value: int = 1, holders_only: bool = False) -> None:
        self._value = _permits(value)
        self._holders_only = holders_only
        #: The total number of permits of a bounded semaphore.
        self._bound: int | None = None
        #: Calls of ``acquire``, each with its ``_PermitRequest``.
        self._queue = WaitQueue()
        #: Calls of ``lost``, each with the ``_Key`` of the grant that it watches.
        self._watchers = WaitQueue()
        self._holdings = Holdings(self, by_anyone=not holders_only)

    def __repr__(self) -> str:
        return f"<{self._shown_name()} count={self._value}>"

    @method
    @takes
    def acquire(
        self,
        blocking: bool = True,
        timeout: float | None = None,
        n: int = 1,
        *,
        name: str | None = None,
        ttl: float | None = None,
    ) -> bool:
        """Acquire ``n`` permits at once and return True.

        Return False if the permits do not become free within ``timeout`` seconds, or at once if ``blocking`` is False.

        While a call waits for many permits, later calls wait behind it. Raises ValueError if ``n`` exceeds the total of
        a BoundedSemaphore. ``inspect()`` shows the caller by its ``name``.

        With ``ttl``, the caller loses the permits that many seconds after the grant, even if its process lives.
        ``lost`` then returns True, and the caller's ``release`` raises GrantLost instead of freeing other permits.
        """
        current().name_caller(name)
        if type(blocking) is int and blocking > 1:
            raise TypeError(f"acquire({blocking}) would take one permit: write acquire(n={blocking}) for {blocking}")
        timeout_s = semaphore_timeout_s(blocking, timeout)
        n = at_least_one(n)
        ttl_s = None if ttl is None else time_limit_s(ttl, "ttl")
        self._check_can_be_had(n)
        if self._queue.turn() is None and n <= self._value:
            self._grant(current(), n, ttl_s)
            return True
        if timeout_s == 0:
            return False
        parked: bool = self._queue.park(self, timeout_s=timeout_s, note=_PermitRequest(n, ttl_s))
        return parked

    @method
    @with_block("acquire", "release", shared=("n",))
    def holding(
        self, timeout: float | None = None, *, n: int = 1, name: str | None = None, ttl: float | None = None
    ) -> Grant[bool]:
        """Return a ``Grant`` that is not acquired yet, for ``with semaphore.holding(...):`` or ``grant.acquire()``.

        Raises CallTimeout, before the block, after ``timeout`` seconds of waiting; 0 does not wait. The other arguments
        are those of ``acquire``. The end of the block raises GrantLost if the permits were taken away.
        """
        raise OnlyByHandle

    @method
    @gives_back
    def release(self, n: int = 1, *, name: str | None = None) -> None:
        """Release ``n`` permits, first those of the grant with this ``name``, or the caller's own.

        Raises ValueError if ``n`` is below one. With ``holders_only``, raises RuntimeError, and releases nothing, if
        the caller's process or Ray task holds fewer than ``n`` permits; and so does a ``name`` whose grant has fewer.
        Raises GrantLost if some of the permits are, or could be, those of an expired grant; the rest are released.
        """
        n = at_least_one(n)
        call = current()
        expiries = self._holdings.expiries
        block = block_of(call.owner)
        is_any = expiries is None and name is None and not block.holder  # Then the search is not needed.
        grants = [] if is_any else meant(expiries, self._holdings.live_grants, name, is_release=True)
        if name is not None and grants[0].amount < n:
            raise RuntimeError(f"cannot release {n} permits: the grant {name!r} has {grants[0].amount}")
        late = 0 if expiries is None else expiries.take_late(grants, n)
        if block.is_named and block.is_exact:  # Others may have released a part of the grant.
            late += max(0, n - sum(each.amount for each in grants))
        if n > late:
            self._release(call, n - late, grants)
        if late:
            raise too_late("release", next((each.why for each in grants if each.why), "others have released a part"))

    @method
    def extend(self, seconds: float, *, name: str | None = None) -> bool:
        """Let the ``ttl`` of a grant end ``seconds`` from now, even if that shortens it, and return True.

        The grant and the errors are as in ``Lock.extend``. A retry is safe.
        """
        expiries = self._holdings.expiries
        return extension(expiries, meant(expiries, self._holdings.live_grants, name), seconds)()

    @method
    @awaits_loss
    def lost(self, *, name: str | None = None) -> bool:
        """Wait until the permits that ``extend`` would renew are lost (True), or released (False).

        A permit is lost when its ``ttl`` is over, or when its holder's session or Ray task ends. The result is also
        True if this process cannot renew its lease.

        Return True at once if a permit's ``ttl`` is already over and its holder has not called ``release`` since.
        Raises RuntimeError if there is no such permit.
        """
        grants = meant(self._holdings.expiries, self._holdings.live_grants, name)
        if not grants:
            raise RuntimeError("cannot await the loss of a permit that is not held")
        holder, number, _, why = grants[0]
        key: _Key = holder.scope, holder.name, number
        return bool(why) or cast("bool", self._watchers.park(self, note=key))

    @method
    def resize(self, value: int) -> None:
        """Set the total number of permits, including those that are held. A retry is safe.

        Holders keep their permits. If more than ``value`` permits are held, no permit is free until enough are
        released.
        """
        value = _permits(value)
        current().effects.changing()
        current().effects.settings_changed(self.object_id)
        if self._bound is not None:
            self._bound = value
            for waiter in self._queue.take_if(lambda waiter: waiter.note.n > value):
                self._queue.wake(waiter, Raised(ValueError(_too_many(waiter.note.n, value))))
        self._value = value - self._holdings.total
        self._serve()

    @method
    @readonly
    def value(self) -> int:
        """Return how many permits are free; negative if ``resize`` has set the total below the number held."""
        return self._value

    @method
    @readonly
    def locked(self) -> bool:
        """Return whether ``acquire`` would have to wait."""
        return self._value < 1 or len(self._queue) > 0

    @method
    @readonly
    def describe(self) -> str:
        """Return the semaphore's repr, with its count."""
        return repr(self)

    # The hooks of ``Primitive``.

    @override
    def _held(self) -> tuple[int, Iterable[Held]]:
        """Return the outstanding grants. The ``depth`` of each grant is its number of permits."""
        return self._holdings.held()

    @override
    def _contention(self) -> Contention | None:
        has_ttl = self._holdings.expiries is not None and self._holdings.expiries.is_running
        return Contention(self, self._needs(), has_ttl, may_be_signal=not self._holders_only) if self._queue else None

    def _needs(self) -> Iterator[tuple[Waiter, int]]:
        """Yield the permits that each call lacks. It also waits for larger calls before it that will not give up."""
        most_before = 0
        for waiter in self._queue:
            yield waiter, max(most_before, waiter.note.n) - self._value
            if not waiter.has_timeout:
                most_before = max(most_before, waiter.note.n)

    @override
    def _would_hold(self, waiter: Waiter) -> bool:
        return waiter.queue is self._queue

    @override
    def _timed_out(self, waiter: Waiter) -> Any:
        """Serve the calls behind the waiter, which may want fewer permits."""
        self._serve()
        return False

    @override
    def _gone(self, waiter: Waiter) -> None:
        self._serve()

    @override
    def _give_back(self, grant: Any) -> None:
        """Free the permits of a cancelled call, even if a release was matched to its grant meanwhile."""
        current().effects.changing()
        may_make = self._bound is None and not self._holders_only
        permits, made = self._holdings.undo(grant)
        self._add(permits if may_make else permits - made)

    @override
    def _losing(self, scope: Scope) -> None:
        self._tell_watchers(lambda key: key[0] == scope, taken=True)

    @override
    def _release_scope(self, scope: Scope) -> None:
        """Free the scope's permits."""
        self._add(self._holdings.end(scope))

    @override
    def _is_as_new(self, new: Any) -> bool:
        expiries = self._holdings.expiries
        if self._holdings.total or self._queue or self._watchers or not (expiries is None or expiries.is_empty):
            return False
        return (self._value, self._bound, self._holders_only) == (new._value, new._bound, new._holders_only)

    def _release(self, call: CallContext, n: int, grants: list[UnreleasedGrant]) -> None:
        is_foreign = any(each.owner.scope != call.owner.scope for each in grants)
        if self._holders_only and (is_foreign or not self._holdings.has(call.owner.scope, n)):
            raise RuntimeError(f"cannot release {n} permits: this process or Ray task does not hold that many")
        if self._bound is not None and self._value + n > self._bound:
            raise ValueError("Semaphore released too many times")
        call.effects.changing()
        self._holdings.give_back(call.owner, n, [each.number for each in reversed(grants)])
        self._add(n)

    def _expire(self, owner: Owner, number: int) -> int:
        """Free the permits of a grant whose ``ttl`` is over."""
        self._tell_watchers(lambda key: key == (owner.scope, owner.name, number), taken=True)
        permits = self._holdings.expire(number)
        self._add(permits)
        return permits

    def _tell_watchers(self, is_over: Callable[[_Key], bool], *, taken: bool) -> None:
        for watcher in self._watchers.take_if(lambda each: is_over(each.note)):
            self._watchers.wake(watcher, taken)

    def _check_can_be_had(self, n: int) -> None:
        if self._bound is not None and n > self._bound:
            raise ValueError(_too_many(n, self._bound))

    def _grant(self, call: CallContext | Waiter, n: int, ttl_s: float | None) -> None:
        effects = current().effects
        effects.changing()
        self._value -= n
        effects.granted(call.session, call.seq, self, self._holdings.add(call, n, ttl_s))

    def _add(self, permits: int) -> None:
        self._value += permits
        if self._watchers:
            self._tell_watchers(lambda key: not self._holdings.has_any(key), taken=False)
        self._serve()

    def _serve(self) -> None:
        while self._value > 0 and (waiter := self._queue.turn()) is not None and waiter.note.n <= self._value:
            self._queue.remove(waiter)
            self._grant(waiter, *waiter.note)
            self._queue.wake(waiter, True)


@stored("BoundedSemaphore")
class BoundedSemaphore(Semaphore):
    """A semaphore that limits its permits to the initial ``value``: releasing too many raises ValueError."""

    def __init__(self, value: int = 1, holders_only: bool = False) -> None:
        super().__init__(value, holders_only=holders_only)
        self._bound = self._value


def _permits(value: int) -> int:
    value = whole_number(value, "value")
    if value < 0:
        raise ValueError("semaphore initial value must be >= 0")
    return value


def _too_many(n: int, bound: int) -> str:
    return f"{n} permits can never be acquired at once: this semaphore has {bound}"
