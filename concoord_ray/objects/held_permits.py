"""Track who holds a semaphore's permits, and match each release to a grant (the permits of one ``acquire``).

A grant is freed when its holder's *scope* (process or Ray task) ends, unless it is *detached*. No session lists a
detached grant, so a *pin* (an alarm that never fires) keeps its semaphore from counting as idle. A *named* grant
belongs to a ``with`` block or a ``Grant`` object, and will get a release of its own.

**Releases.** Suppose that process A acquires a permit and process B releases it. When A ends, the permit must not be
freed a second time. So each release is matched to an outstanding grant, and only unmatched grants are freed with their
scope. A release is matched to the oldest grant that it selects (``grant_selection``), or else of the caller, or else of
the caller's scope. Failing that, and if anyone may release, it is matched to the oldest detached grant, or else to the
oldest of all. Among grants with a ``ttl``, the first to expire is matched instead of the oldest, so that no holder
loses a permit before its ``ttl``. Named grants are matched last.

**Reclaimed permits.** Suppose that A ends first, or that its ``ttl`` expires. Its permit is then *reclaimed*: it is
free again, although B's release may still arrive. So a release that matches no grant first **settles** a reclaimed
permit, and frees nothing. Only further releases add permits. A named grant's permit is freed without counting as
reclaimed, since only its block or ``Grant`` would release it, and that release is recognized as late.

A busy semaphore always has some grant to match, but must still return to its limit. So another caller's release settles
a reclaimed permit rather than match a named grant. It does match any other grant, for which it may be intended. That
grant's holder is then *displaced*: if it releases too, its release settles a reclaimed permit.

**Cancelled grants.** A grant may be cancelled after a release was matched to it. Its caller never knew of the grant, so
the result must be as if the grant had never been made: the release is matched to another grant. But if no grant was
outstanding at some moment since then, the release would have had no grant to match.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, cast

from typing_extensions import override

from concoord_ray.objects.expiries import Expiries, Expiring, UnreleasedGrant
from concoord_ray.objects.grant_selection import block_of
from concoord_ray.protocol.callers import DETACHED, Owner, Scope
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import current
from concoord_ray.runtime.primitives import Held, Pin, Primitive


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


#: The limit on displaced holders per scope. It is needed because threads and asyncio tasks end without notice.
_MAX_DISPLACED = 1000


@stored("DisplacedHolders")
class DisplacedHolders(Primitive):
    """How many permits each holder has lost to others' releases. It is a primitive to be notified when scopes end."""

    def __init__(self, object_id: int) -> None:
        self.object_id = object_id
        self._amounts: dict[Scope, dict[Owner, int]] = {}

    def add(self, holder: Owner, amount: int) -> None:
        """Record that another caller's release was matched to this many of a holder's permits."""
        if holder == DETACHED:  # This pseudo-holder never releases.
            return
        amounts = self._amounts.setdefault(holder.scope, {})
        amounts[holder] = amounts.get(holder, 0) + amount
        if len(amounts) > _MAX_DISPLACED:
            del amounts[next(iter(amounts))]
        current().effects.record_holder(holder.scope, self)

    def take(self, holder: Owner, max_amount: int) -> int:
        """Subtract up to ``max_amount`` from a holder's displaced permits, and return the amount subtracted."""
        amounts = self._amounts.get(holder.scope, {})
        amount = amounts.pop(holder, 0)
        if amount > max_amount:
            amounts[holder] = amount - max_amount
        elif amount and not amounts:
            self._forget(holder.scope)
        return min(amount, max_amount)

    def clear(self) -> None:
        """Forget all holders."""
        for scope in list(self._amounts):
            self._forget(scope)

    def _forget(self, scope: Scope) -> None:
        del self._amounts[scope]
        current().effects.remove_holder(scope, self)

    @override
    def _release_scope(self, scope: Scope) -> None:
        self._amounts.pop(scope, None)


#: A key selects a set of grants: (scope, name) selects the grants of one caller, (scope,) the grants of one scope, and
#: () all grants. A call of ``lost`` may also watch (scope, name, number), which selects one grant.
GrantKey = tuple[Any, ...]
_OF_DETACHED: GrantKey = (DETACHED.scope,)


@stored("Holdings")
class Holdings:
    """The outstanding grants of one semaphore. Iterates over them, the oldest first."""

    #: The number of reclaimed permits that no release has settled yet.
    reclaimed = 0
    #: Has entries only while there are reclaimed permits.
    _displaced: DisplacedHolders | None = None
    #: Set while some grant is detached.
    _pin: Pin | None = None

    def __init__(self, primitive: Primitive, *, by_anyone: bool) -> None:
        """``primitive`` is the semaphore. With ``by_anyone``, a process may release the grants of other processes."""
        self._primitive = primitive
        self._by_anyone = by_anyone
        #: For each key, its grants by number, the oldest first. An inner dict is removed when it becomes empty, and is
        #: never used again. That is how ``undo`` knows that at some moment no grant was outstanding.
        self._by_key: dict[GrantKey, OrderedDict[int, OutstandingGrant]] = {}
        self._grants = 0
        #: The total amount that is outstanding.
        self.total = 0
        self.expiries: Expiries | None = None

    def __iter__(self) -> Iterator[OutstandingGrant]:
        return iter(self._by_key.get((), {}).values())

    def held(self) -> tuple[int, Iterable[Held]]:
        """Return the number of outstanding grants, and a report on each grant, the oldest first."""
        return len(self._by_key.get((), ())), (Held(hold.owner, hold.since_ns, depth=hold.left) for hold in self)

    def add(self, owner: Owner, amount: int, ttl_s: float | None) -> OutstandingGrant:
        """Record and index a new grant, start its ``ttl``, and register it to be freed when its scope ends."""
        effects = current().effects
        if owner == DETACHED and self._pin is None:
            self._pin = effects.pin(self._primitive)
        self._grants += 1
        hold = OutstandingGrant(self._grants, owner, effects.time_ns, amount)
        for key in _keys(owner):  # The grant is indexed by its caller, by its scope, and under () with all grants.
            self._by_key.setdefault(key, OrderedDict())[hold.number] = hold
        hold.peers = self._by_key[self._widest_key(owner)]  # Lets ``undo`` detect a moment without any grants.
        self.total += amount
        if ttl_s is not None:
            self.expiries = self.expiries or Expiries(cast("Expiring", self._primitive))
            self.expiries.start(owner, hold.number, ttl_s)
        effects.record_holder(owner.scope, self._primitive)
        return hold

    def has_any(self, key: GrantKey) -> bool:
        """Return whether a key selects any outstanding grant."""
        if len(key) < 3:
            return key in self._by_key
        scope, name, number = key
        return number in self._by_key.get((scope, name), ())

    def live_grants(self, owner: Owner | None) -> Iterator[UnreleasedGrant]:
        """Yield the outstanding grants of one caller, or of all."""
        key = () if owner is None else (owner.scope, owner.name)
        holds: Iterable[OutstandingGrant] = self._by_key.get(key, {}).values()
        return (UnreleasedGrant(hold.owner, hold.number, hold.left, why="") for hold in holds)

    def has(self, scope: Scope, amount: int) -> bool:
        """Return whether a scope holds at least this amount."""
        for hold in self._by_key.get((scope,), {}).values():
            amount -= hold.left
            if amount <= 0:
                return True
        return False

    def match_release(self, owner: Owner, amount: int, first: Sequence[int] = ()) -> int:
        """Deduct a release of ``amount`` from outstanding grants, and return the unmatched amount to ``settle``.

        The grants numbered in ``first`` are matched first. While permits are reclaimed, a release may be left unmatched
        rather than deducted from another holder's grant, or else that holder is recorded as displaced.
        """
        to_settle = 0
        while amount > 0 and self._widest_key(owner) in self._by_key:  # Some grant is left that could match.
            hold = self._best_match(owner, first)
            part = min(amount, hold.left)
            if self.reclaimed > to_settle and hold.owner != owner and hold.number not in first:
                # Settle if that grant is named, or the releaser was displaced. Otherwise displace its holder.
                if settled := self._amount_to_settle(hold, owner, min(amount, self.reclaimed - to_settle)):
                    to_settle += settled
                    amount -= settled
                    continue
                self._displaced = self._displaced or DisplacedHolders(self._primitive.object_id)
                self._displaced.add(hold.owner, part)
            amount -= part
            hold.returns[owner] = hold.returns.get(owner, 0) + part  # ``undo`` rematches these releases.
            self._reduce(hold, part)
        return to_settle + amount

    def _amount_to_settle(self, hold: OutstandingGrant, releaser: Owner, max_amount: int) -> int:
        """Return how much of a release should settle reclaimed permits instead of matching another holder's grant."""
        if block_of(hold.owner).is_named:
            return max_amount
        return 0 if self._displaced is None else self._displaced.take(releaser, max_amount)

    def _best_match(self, owner: Owner, first: Sequence[int]) -> OutstandingGrant:
        """Return the grant to deduct a release from, preferring ``first``, then the caller's. One must exist."""
        every = self._by_key[()]  # The key () selects all grants.
        preferred = {number: every[number] for number in first if number in every}
        if preferred:
            choices: list[dict[int, OutstandingGrant]] = [preferred]
        else:
            of_caller, of_scope, of_all = _keys(owner)
            # Prefer detached grants, which are meant to be released by others. Other grants have a holder to free them.
            keys = (of_caller, of_scope, _OF_DETACHED, of_all) if self._by_anyone else (of_caller, of_scope)
            choices = [self._by_key[key] for key in keys if key in self._by_key]
        # Named grants come last, since each will get a release of its own.
        for grants in choices:
            hold = self._first_to_expire(hold for hold in grants.values() if not block_of(hold.owner).is_named)
            if hold is not None:
                return hold
        hold = self._first_to_expire(choices[0].values())
        assert hold is not None, "no dict of grants is empty"
        return hold

    def _first_to_expire(self, holds: Iterable[OutstandingGrant]) -> OutstandingGrant | None:
        """Return the grant that expires first; or the first one, if none has a ``ttl``."""
        if self.expiries is None or not self.expiries.is_running:
            return next(iter(holds), None)  # Avoid scanning all grants, of which there may be many.
        by_number = {hold.number: hold for hold in holds}
        number = self.expiries.first_due(by_number)
        return next(iter(by_number.values()), None) if number is None else by_number[number]

    def undo(self, hold: OutstandingGrant) -> tuple[int, int]:
        """Undo a cancelled call's grant, as if it had never been made, and return (undone, unmatched) permits.

        ``undone`` is the part that was still held, plus the part that calls had released. It excludes any part that was
        reclaimed. The releases that had been matched to this grant are rematched to other grants, and ``unmatched`` is
        the amount that finds no match.
        """
        if self.expiries is not None:
            self.expiries.forget(hold.number)  # Drop its tombstone if it has expired: no release will come.
        returns = hold.returns
        hold.returns = {}
        # A new ``peers`` dict shows that at some moment no grant was outstanding, so there was no other grant to match.
        was_settled = self._by_key.get(self._widest_key(hold.owner)) is not hold.peers
        undone = hold.left
        unmatched = 0
        self._reduce(hold, hold.left)
        for owner, returned in returns.items():
            undone += returned
            unmatched += returned if was_settled else self.match_release(owner, returned)
        return undone, unmatched

    def end(self, scope: Scope) -> int:
        """Reclaim all outstanding grants of a scope, and return their number of permits."""
        holds = list(self._by_key.get((scope,), {}).values())
        return sum(self._reclaim(hold) for hold in holds)

    def expire(self, number: int) -> int:
        """Reclaim the grant with this number, and return how much of it was outstanding."""
        return self._reclaim(self._by_key[()][number])

    def settle(self, amount: int) -> int:
        """Settle reclaimed permits against ``amount`` unmatched releases, and return the number settled."""
        settled = min(amount, self.reclaimed)
        if settled:
            current().effects.check_writable()
            self.reclaimed -= settled
            if not self.reclaimed and self._displaced is not None:
                self._displaced.clear()
        return settled

    def _reclaim(self, hold: OutstandingGrant) -> int:
        """End a grant without a release, and return its number of permits."""
        amount = hold.left
        self._reduce(hold, amount)
        # Without ``by_anyone``, a release that matches no grant is refused.
        if self._by_anyone and awaits_release(hold.owner):
            self.reclaimed += amount
        return amount

    def _widest_key(self, owner: Owner) -> GrantKey:
        """Return the key that selects all grants that a release by this caller can be matched to."""
        return () if self._by_anyone else (owner.scope,)

    def _reduce(self, hold: OutstandingGrant, amount: int) -> None:
        """Deduct ``amount`` from a grant. If nothing remains, remove it from all indexes and stop its ``ttl``."""
        if amount == 0:
            return
        hold.left -= amount
        self.total -= amount
        if hold.left > 0:
            return
        current().effects.record_release(hold.since_ns)  # For the metrics of hold times.
        if self.expiries is not None:
            self.expiries.stop(hold.number)
        for key in _keys(hold.owner):
            grants = self._by_key[key]
            del grants[hold.number]
            if not grants:
                del self._by_key[key]
        if (hold.owner.scope,) not in self._by_key:
            current().effects.remove_holder(hold.owner.scope, self._primitive)
        if self._pin is not None and _OF_DETACHED not in self._by_key:  # The last detached grant has ended.
            current().effects.cancel_alarm(self._pin)
            self._pin = None


def awaits_release(holder: Owner) -> bool:
    """Return whether a plain release may still arrive for this holder's grant after the grant was reclaimed."""
    return not block_of(holder).is_named


def _keys(owner: Owner) -> tuple[GrantKey, ...]:
    """Return the keys that select a caller's grants, the narrowest first."""
    return (owner.scope, owner.name), (owner.scope,), ()
