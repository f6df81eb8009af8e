"""The ``ttl`` of locks and permits: the alarms that end grants, and the records of the grants that have expired.

Anyone may release a lock or a permit. So a holder that wakes up after its grant has expired would release the next
holder's grant. To prevent that, an expired grant is remembered until its holder has tried to release it, or has ended.

A release without a token does not say which grant it is for. The release is matched to the releasing owner's newest
grant, as in nested ``with`` blocks. If that owner has no grant, the release is matched to the newest grant of the
owner's process or Ray task. A release is *late* if the matched grant has expired.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, Protocol

from typing_extensions import override

from concoord_ray.protocol.owners import Owner, Scope
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Alarm, Primitive, current

#: The maximum number of expired grants that are remembered for one scope; beyond it the oldest is forgotten. Without a
#: limit, the records of a holder that never calls ``release`` would pile up.
_MOST_EXPIRED = 10_000

LATE_RELEASE = (
    "this release is too late: the grant's ttl was over, and another caller may have had it since. Give a longer ttl, "
    "or call lost() to learn of the loss in time"
)


@stored("Claim")
class Claim(NamedTuple):
    """A grant that its owner has not released yet, whether or not it has expired."""

    owner: Owner
    #: Later grants of the same lock or semaphore have higher numbers.
    number: int
    #: The number of permits, or how many times the lock was acquired.
    amount: int = 1


class Expiring(Protocol):
    """A lock or semaphore whose grants can have a ``ttl``."""

    object_id: int

    def _expire(self, owner: Owner, number: int) -> int:
        """End a grant whose ``ttl`` is over. Return the amount that its owner may still try to release."""


@stored("Expiries")
class Expiries(Primitive):
    """The ``ttl`` alarms and the expired grants of one lock or semaphore.

    The lock or semaphore creates this object at its first grant with a ``ttl``. The class is a ``Primitive`` so that it
    gets its own hooks: ``_rings`` when a ``ttl`` is over, and ``_release_scope`` when an expired grant's holder ends.
    """

    def __init__(self, granter: Expiring) -> None:
        self.object_id = granter.object_id
        self._granter = granter
        #: The alarm of each grant by the grant's number, and the reverse.
        self._alarms: dict[int, Alarm] = {}
        self._running: dict[Alarm, Claim] = {}
        #: The expired grants of each scope, by number.
        self._expired: dict[Scope, dict[int, Claim]] = {}

    def start(self, owner: Owner, number: int, ttl_s: float) -> None:
        """Let a grant expire after ``ttl_s``."""
        alarm = self._alarms[number] = current().effects.alarm(self, ttl_s)
        self._running[alarm] = Claim(owner, number)

    def stop(self, number: int) -> None:
        """Turn off the alarm of a grant that has ended, if it has one."""
        if (alarm := self._alarms.pop(number, None)) is not None:
            del self._running[alarm]
            alarm.deadline_ns = None

    def first_due(self, numbers: Iterable[int]) -> int | None:
        """Return the number of the grant among ``numbers`` that expires first, or None if none has a ``ttl``."""
        alarms = self._alarms
        timed = (each for each in numbers if each in alarms) if alarms else ()
        return min(timed, key=lambda each: alarms[each].deadline_ns or 0, default=None)

    def has_expired(self, number: int) -> bool:
        """Return whether the grant with this number has expired, and is still remembered."""
        return any(number in claims for claims in self._expired.values())

    def late(self, owner: Owner, live: Iterable[Claim], amount: int = 1) -> list[Claim]:
        """Match a release of ``amount`` by ``owner`` to grants, and return the matched grants that have expired.

        The ``amount`` of each returned claim is the part of the release that was matched to it. Nothing is changed.
        ``live`` are grants that have not expired, and must include all such grants of the owner's scope.
        """
        expired = self._expired.get(owner.scope)
        if expired is None:
            return []
        claims = [*expired.values(), *(each for each in live if each.owner.scope == owner.scope)]
        late = []
        for claim in sorted(claims, key=lambda each: (each.owner != owner, -each.number)):
            if amount <= 0:
                break
            if claim.number in expired:
                late.append(claim._replace(amount=min(amount, claim.amount)))
            amount -= claim.amount
        return late

    def take_late(self, owner: Owner, live: Iterable[Claim], amount: int = 1) -> int:
        """Forget the claims that ``late`` returns for these arguments, and return their total amount."""
        return sum(self.forget(claim.number, claim.amount) for claim in self.late(owner, live, amount))

    def forget(self, number: int, amount: int | None = None) -> int:
        """Forget the expired grant ``number``: all of it by default, or only ``amount`` of it.

        Return the amount forgotten, which is 0 if no expired grant with this number is remembered.
        """
        claims = next((each for each in self._expired.values() if number in each), None)
        if claims is None:
            return 0
        effects, claim = current().effects, claims[number]
        effects.changing()
        if amount is not None and amount < claim.amount:
            claims[number] = claim._replace(amount=claim.amount - amount)
            return amount
        del claims[number]
        if not claims:
            del self._expired[claim.owner.scope]
            effects.holds_no_more(claim.owner.scope, self)
        return claim.amount

    @override
    def _rings(self, alarm: Alarm) -> None:
        owner, number, _ = self._running[alarm]
        self.stop(number)
        if amount := self._granter._expire(owner, number):
            claims = self._expired.setdefault(owner.scope, {})
            claims[number] = Claim(owner, number, amount)
            if len(claims) > _MOST_EXPIRED:
                del claims[next(iter(claims))]
            current().effects.holds(owner.scope, self)

    @override
    def _release_scope(self, scope: Scope) -> None:
        self._expired.pop(scope, None)
