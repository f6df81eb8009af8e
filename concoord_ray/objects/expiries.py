"""The ``ttl`` of grants (acquisitions of a lock or of permits), and tombstones for the grants that have expired.

Anyone may release a lock or a permit. So a holder that wakes up after its grant has expired would release the next
holder's grant. To prevent that, an expired grant is remembered until its holder has tried to release it, or until the
holder's *scope* (its process or Ray task) has ended. ``grant_selection`` decides whether a release is for such a grant.
A grant that ``force_release`` has revoked counts as expired too.

Another process may be the one that releases, and its plain ``release()`` names no grant. So an expired grant that no
block or ``Grant`` identifies is also *overdue*: the next release that selects no grant is refused as its late
release. That release may really be meant for a live grant, if the overdue grant's worker has crashed. The live grant
then expires too. It is *spared* from becoming overdue, or one crash would have every later release refused.

A *detached* grant outlives its caller, so its scope never ends and its release may never come. Its tombstone therefore
does not keep an otherwise unused lock of a family (a keyed collection) alive. The tombstone only tells the ``Grant``
object that its release is late. Without the tombstone, that release frees nothing either.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple, Protocol

from msgspec.structs import replace
from typing_extensions import override

from concoord_ray.errors import GrantLost
from concoord_ray.inputs.durations import Duration
from concoord_ray.objects.arguments import extension_s
from concoord_ray.protocol.callers import DETACHED, Owner, Scope
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import current
from concoord_ray.runtime.primitives import Alarm, Primitive

#: The maximum number of expired grants that are remembered per scope; beyond it the oldest is evicted. Without a limit,
#: the records of a holder that never calls ``release`` would accumulate.
_MAX_EXPIRED = 10_000
#: The rules version from which expired grants are overdue.
_RECORDS_OVERDUE = 14

_MAY_BE_LATE = (
    "an earlier grant's ttl was over before its release, and this call names no grant, so it counts as that late "
    "release. If it is meant for a live grant, repeat it. To avoid the doubt, write grant = lock.holding(detach=True, "
    "ttl=...) and grant.acquire(), pass the grant on, and call grant.release()"
)
TTL_OVER = "its ttl was over. Give a longer ttl, or renew it in time with extend()"
NO_GRANT = "the grant that it means was released, or its holder has ended. If you mean another, pass its name="


def too_late(action: str, why: str) -> GrantLost:
    """Return the error for an ``action``, such as "release", by a caller whose grant has ended."""
    return GrantLost(f"This {action} is too late, and another caller may have had the grant since: {why}.")


@stored("Claim")
class UnreleasedGrant(NamedTuple):
    """A grant that its holder has not released yet, whether or not it has expired."""

    owner: Owner
    #: Later grants of the same lock or semaphore have higher numbers.
    number: int
    #: The number of permits, or how many times the lock was acquired.
    amount: int = 1
    #: Why the grant has ended. A primitive leaves it empty when it lists its live grants.
    why: str = TTL_OVER

    @property
    def has_expired(self) -> bool:
        """Whether the grant has ended, by its ``ttl`` or by force."""
        return bool(self.why)


class Expiring(Protocol):
    """A lock or semaphore whose grants can have a ``ttl``."""

    object_id: int

    def _expire(self, owner: Owner, number: int) -> int:
        """End a grant whose ``ttl`` has expired. Return the amount that its holder may still try to release."""


@stored("Expiries", version=2)
class Expiries(Primitive):
    """The ``ttl`` alarms and the expired grants of one lock or semaphore.

    The lock or semaphore creates this object lazily. The class is a ``Primitive`` so that it receives hooks:
    ``_on_alarm`` when a ``ttl`` expires, and ``_release_scope`` when an expired grant's holder ends.
    """

    #: The overdue grants by number, the oldest first; and the numbers of the live grants that are spared.
    _overdue: dict[int, UnreleasedGrant] | None = None
    _spared: tuple[int, ...] = ()

    def __init__(self, granter: Expiring) -> None:
        self.object_id = granter.object_id
        self._granter = granter
        #: The alarm of each grant by the grant's number, and the reverse.
        self._alarms: dict[int, Alarm] = {}
        self._running: dict[Alarm, UnreleasedGrant] = {}
        #: The expired grants of each scope, by number.
        self._expired: dict[Scope, dict[int, UnreleasedGrant]] = {}

    @property
    def is_running(self) -> bool:
        """Whether some grant will expire."""
        return bool(self._alarms)

    @property
    def is_empty(self) -> bool:
        """Whether no ``ttl`` is running, and no expired grant has to be remembered."""
        return not self._alarms and self._expired.keys() <= {DETACHED.scope}

    def start(self, owner: Owner, number: int, ttl_s: float) -> None:
        """Schedule a grant to expire after ``ttl_s``."""
        alarm = self._alarms[number] = current().effects.alarm(self, ttl_s)
        self._running[alarm] = UnreleasedGrant(owner, number)

    def stop(self, number: int) -> None:
        """Cancel the alarm, if any, of a grant that has ended."""
        if (alarm := self._alarms.pop(number, None)) is not None:
            del self._running[alarm]
            alarm.deadline_ns = None
            if number in self._spared:
                self._spared = tuple(spared for spared in self._spared if spared != number)

    def extend(self, numbers: Iterable[int], seconds: float) -> None:
        """Reschedule these grants to expire ``seconds`` from now. Grants without a ``ttl`` are skipped."""
        current().effects.check_writable()
        for number in numbers:
            if number in self._alarms:
                owner = self._running[self._alarms[number]].owner
                self.stop(number)
                self.start(owner, number, seconds)

    def first_due(self, numbers: Iterable[int]) -> int | None:
        """Return the number of the grant among ``numbers`` that expires first, or None if none has a ``ttl``."""
        alarms = self._alarms
        if not alarms:
            return None
        timed = (number for number in numbers if number in alarms)
        return min(timed, key=lambda number: alarms[number].deadline_ns or 0, default=None)

    def find_expired(self, number: int) -> UnreleasedGrant | None:
        """Return the grant with this number if it has expired, and is still remembered."""
        return next((grants[number] for grants in self._expired.values() if number in grants), None)

    def of_scope(self, scope: Scope | None) -> list[UnreleasedGrant]:
        """Return the remembered expired grants of a scope, or of all scopes, the oldest first."""
        if scope is not None:
            return list(self._expired.get(scope, {}).values())
        return [grant for grants in self._expired.values() for grant in grants.values()]

    def consume_expired(self, grants: Iterable[UnreleasedGrant], amount: int) -> int:
        """Match a release of ``amount`` to grants in order. Forget the expired part, and return that part's amount."""
        late = 0
        for grant in grants:
            if amount > 0 and grant.has_expired:
                late += self.forget(grant.number, amount)
            amount -= grant.amount
        return late

    def consume_overdue(self, amount: int) -> int:
        """Match a release that selects no grant to overdue grants, and return the amount matched."""
        late = 0
        while self._overdue and late < amount:
            late += self._reduce_overdue(next(iter(self._overdue)), amount - late)
        if late:
            live = (grant.number for grant in self._running.values() if _may_become_overdue(grant.owner))
            spared = self.first_due(number for number in live if number not in self._spared)
            self._spared += () if spared is None else (spared,)
        return late

    def _reduce_overdue(self, number: int, amount: int | None) -> int:
        """Deduct up to ``amount``, or everything, from a grant if it is overdue. Return the amount deducted."""
        if not self._overdue or number not in self._overdue:
            return 0
        current().effects.check_writable()
        grant = self._overdue[number]
        if amount is not None and amount < grant.amount:
            self._overdue[number] = grant._replace(amount=grant.amount - amount)
            return amount
        del self._overdue[number]
        return grant.amount

    def forget(self, number: int, amount: int | None = None) -> int:
        """Remove the tombstone of grant ``number``, or only ``amount`` of it, as when its late release has arrived.

        Return the amount removed, which is 0 if there is no such tombstone.
        """
        self._reduce_overdue(number, amount)
        grant = self.find_expired(number)
        if grant is None:
            return 0
        grants = self._expired[grant.owner.scope]
        effects = current().effects
        effects.check_writable()
        if amount is not None and amount < grant.amount:
            grants[number] = grant._replace(amount=grant.amount - amount)
            return amount
        del grants[number]
        if not grants:
            del self._expired[grant.owner.scope]
            effects.remove_holder(grant.owner.scope, self)  # Nothing is left to clean up when the scope ends.
        return grant.amount

    def remember(self, grant: UnreleasedGrant) -> None:
        """Add a tombstone for a grant that has ended, so that its holder's late release can be recognized."""
        if grant.owner == DETACHED:
            if grant.owner.block is None:  # A release by token or name is recognized as late without a tombstone.
                return
            grant = grant._replace(owner=replace(grant.owner, label=None))  # A later grant may have the same name.
        grants = self._expired.setdefault(grant.owner.scope, {})
        grants[grant.number] = grant
        if len(grants) > _MAX_EXPIRED:
            del grants[next(iter(grants))]
        current().effects.record_holder(grant.owner.scope, self)

    @override
    def _on_alarm(self, alarm: Alarm) -> None:
        grant = self._running[alarm]
        is_spared = grant.number in self._spared
        self.stop(grant.number)
        amount = self._granter._expire(grant.owner, grant.number)
        if not amount:
            return
        expired = UnreleasedGrant(grant.owner, grant.number, amount)
        self.remember(expired)
        if not is_spared and _may_become_overdue(grant.owner) and current().effects.rules_version >= _RECORDS_OVERDUE:
            self._overdue = self._overdue or {}
            self._overdue[grant.number] = expired
            if len(self._overdue) > _MAX_EXPIRED:
                del self._overdue[next(iter(self._overdue))]

    @override
    def _release_scope(self, scope: Scope) -> None:
        for number in self._expired.pop(scope, ()):
            self._reduce_overdue(number, None)


def _may_become_overdue(holder: Owner) -> bool:
    """Return whether a release of this holder's grant would name no grant, if it came from another process."""
    if holder == DETACHED and holder.label is not None:  # Its release by name would find no record to remove.
        return False
    return holder.block is None or not holder.block.is_named


def maybe_late() -> GrantLost:
    """Return the error for a release that ``Expiries.consume_overdue`` has matched."""
    return too_late("release", _MAY_BE_LATE)


def prepare_extension(
    expiries: Expiries | None, grants: list[UnreleasedGrant], seconds: Duration
) -> Callable[[], None]:
    """Validate an extension, and return a function that resets the ``ttl`` of the live ``grants`` to ``seconds``.

    Nothing changes before that function is called, so a multi-lock can check all its locks before it extends any.
    Raises GrantLost if the first grant has expired or there is none, and RuntimeError if none has a ``ttl``.
    """
    seconds = extension_s(seconds)
    if not grants:
        raise too_late("extension", NO_GRANT)
    # ``grants`` has the newest first, which is the acquisition that the caller is working under. Older grants are from
    # enclosing ``with`` blocks or from before a reacquisition, so their expiry does not make this call late.
    if grants[0].has_expired:
        raise too_late("extension", grants[0].why)
    numbers = sorted(grant.number for grant in grants)
    if expiries is None or expiries.first_due(numbers) is None:
        raise RuntimeError("cannot extend a grant without a ttl: it lasts until it is released. Acquire it with ttl=")
    return partial(expiries.extend, numbers, seconds)
