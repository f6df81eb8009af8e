"""The ``ttl`` of locks and permits: the alarms that end grants, and the records of the grants that have expired.

A grant that ``force_release`` has taken from its holder counts as expired too.

Anyone may release a lock or a permit. So a holder that wakes up after its grant has expired would release the next
holder's grant. To prevent that, an expired grant is remembered until its holder has tried to release it, or has ended.

A release without a token does not say which grant it is for. The release is matched to the releasing caller's newest
grant, as in nested ``with`` blocks. If that caller has no grant, the release is matched to the newest grant of the
caller's process or Ray task. A release is *late* if the matched grant has expired.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, Protocol

from typing_extensions import override

from concoord_ray.errors import GrantLost
from concoord_ray.objects.arguments import extension_s
from concoord_ray.protocol.owners import Owner, Scope
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Alarm, Primitive, current

#: The maximum number of expired grants that are remembered for one scope; beyond it the oldest is forgotten. Without a
#: limit, the records of a holder that never calls ``release`` would pile up.
_MOST_EXPIRED = 10_000

TTL_OVER = "its ttl was over. Give a longer ttl, or renew it in time with extend()"


def too_late(action: str, why: str) -> GrantLost:
    """Return the error for an ``action``, such as "release", by a caller whose grant has ended."""
    return GrantLost(f"This {action} is too late, and another caller may have had the grant since: {why}.")


def no_ttl() -> RuntimeError:
    """Return the error for the extension of a grant that never expires."""
    return RuntimeError("cannot extend a grant without a ttl: it lasts until it is released. Acquire it with ttl=")


@stored("Claim", version=2)
class UnreleasedGrant(NamedTuple):
    """A grant that its holder has not released yet, whether or not it has expired."""

    owner: Owner
    #: Later grants of the same lock or semaphore have higher numbers.
    number: int
    #: The number of permits, or how many times the lock was acquired.
    amount: int = 1
    #: Why the grant has ended, if it has.
    why: str = TTL_OVER


class Expiring(Protocol):
    """A lock or semaphore whose grants can have a ``ttl``."""

    object_id: int

    def _expire(self, owner: Owner, number: int) -> int:
        """End a grant whose ``ttl`` is over. Return the amount that its holder may still try to release."""


@stored("Expiries")
class Expiries(Primitive):
    """The ``ttl`` alarms and the expired grants of one lock or semaphore.

    The lock or semaphore creates this object when it first needs it. The class is a ``Primitive`` so that it
    gets its own hooks: ``_rings`` when a ``ttl`` is over, and ``_release_scope`` when an expired grant's holder ends.
    """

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
        """Whether no ``ttl`` is running, and no expired grant is remembered."""
        return not (self._alarms or self._expired)

    def start(self, owner: Owner, number: int, ttl_s: float) -> None:
        """Let a grant expire after ``ttl_s``."""
        alarm = self._alarms[number] = current().effects.alarm(self, ttl_s)
        self._running[alarm] = UnreleasedGrant(owner, number)

    def stop(self, number: int) -> None:
        """Turn off the alarm of a grant that has ended, if it has one."""
        if (alarm := self._alarms.pop(number, None)) is not None:
            del self._running[alarm]
            alarm.deadline_ns = None

    def extend(self, numbers: Iterable[int], seconds: float) -> None:
        """Let those of these grants that have a ``ttl`` expire ``seconds`` from now."""
        current().effects.changing()
        for grant in [self._running[self._alarms[each]] for each in numbers if each in self._alarms]:
            self.stop(grant.number)
            self.start(grant.owner, grant.number, seconds)

    def first_due(self, numbers: Iterable[int]) -> int | None:
        """Return the number of the grant among ``numbers`` that expires first, or None if none has a ``ttl``."""
        alarms = self._alarms
        timed = (each for each in numbers if each in alarms) if alarms else ()
        return min(timed, key=lambda each: alarms[each].deadline_ns or 0, default=None)

    def expired(self, number: int) -> UnreleasedGrant | None:
        """Return the grant with this number if it has expired, and is still remembered."""
        return next((grants[number] for grants in self._expired.values() if number in grants), None)

    def late(self, owner: Owner, live: Iterable[UnreleasedGrant], amount: int = 1) -> list[UnreleasedGrant]:
        """Match a release of ``amount`` by ``owner`` to grants, and return the matched grants that have expired.

        The ``amount`` of each returned grant is the part of the release that was matched to it. Nothing is changed.
        ``live`` are grants that have not expired, and must include all such grants of the caller's scope.
        """
        expired = self._expired.get(owner.scope)
        if expired is None:
            return []
        grants = [*expired.values(), *(each for each in live if each.owner.scope == owner.scope)]
        late = []
        for grant in sorted(grants, key=lambda each: (each.owner != owner, -each.number)):
            if amount <= 0:
                break
            if grant.number in expired:
                late.append(grant._replace(amount=min(amount, grant.amount)))
            amount -= grant.amount
        return late

    def take_late(self, owner: Owner, live: Iterable[UnreleasedGrant], amount: int = 1) -> int:
        """Forget the grants that ``late`` returns for these arguments, and return their total amount."""
        return sum(self.forget(grant.number, grant.amount) for grant in self.late(owner, live, amount))

    def forget(self, number: int, amount: int | None = None) -> int:
        """Forget the expired grant ``number``: all of it by default, or only ``amount`` of it.

        Return the amount forgotten, which is 0 if no expired grant with this number is remembered.
        """
        grants = next((each for each in self._expired.values() if number in each), None)
        if grants is None:
            return 0
        effects, grant = current().effects, grants[number]
        effects.changing()
        if amount is not None and amount < grant.amount:
            grants[number] = grant._replace(amount=grant.amount - amount)
            return amount
        del grants[number]
        if not grants:
            del self._expired[grant.owner.scope]
            effects.holds_no_more(grant.owner.scope, self)
        return grant.amount

    def remember(self, grant: UnreleasedGrant) -> None:
        """Record a grant that has ended, until its holder tries to release it."""
        grants = self._expired.setdefault(grant.owner.scope, {})
        grants[grant.number] = grant
        if len(grants) > _MOST_EXPIRED:
            del grants[next(iter(grants))]
        current().effects.holds(grant.owner.scope, self)

    @override
    def _rings(self, alarm: Alarm) -> None:
        owner, number, *_ = self._running[alarm]
        self.stop(number)
        if amount := self._granter._expire(owner, number):
            self.remember(UnreleasedGrant(owner, number, amount))

    @override
    def _release_scope(self, scope: Scope) -> None:
        self._expired.pop(scope, None)


def extend_callers(expiries: Expiries | None, live: Iterable[UnreleasedGrant], seconds: float) -> bool:
    """Extend the caller's grants among ``live``, or those of its scope if it has none, and return True.

    Raises GrantLost if the caller's newest grant has expired or there is none, and RuntimeError if none has a ``ttl``.
    """
    owner, seconds = current().owner, extension_s(seconds)
    grants = [each for each in live if each.owner.scope == owner.scope]
    if expiries is not None and expiries.late(owner, grants):
        raise too_late("extension", TTL_OVER)
    if not grants:
        raise too_late("extension", "the caller's process or Ray task holds nothing here")
    numbers = [each.number for each in grants if each.owner == owner] or [each.number for each in grants]
    if expiries is None or expiries.first_due(numbers) is None:
        raise no_ttl()
    expiries.extend(numbers, seconds)
    return True
