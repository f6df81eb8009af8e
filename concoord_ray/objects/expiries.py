"""The ``ttl`` of locks and permits, the records of expired grants, and which grant a call means.

A grant that ``force_release`` has taken from its holder counts as expired too.

Anyone may release a lock or a permit. So a holder that wakes up after its grant has expired would release the next
holder's grant. To prevent that, an expired grant is remembered until its holder has tried to release it, or has ended.

``extend``, ``lost`` and ``release`` get their grant from ``meant``. They choose among the grants that are not released
yet, expired or not. A call is *late* if the newest grant that it means has expired.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple, Protocol

from typing_extensions import override

from concoord_ray.errors import GrantLost
from concoord_ray.objects.arguments import extension_s
from concoord_ray.protocol.callers import NO_BLOCK, NO_JOB, BlockId, Owner, Scope
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Alarm, Primitive, current

#: The maximum number of expired grants that are remembered for one scope; beyond it the oldest is forgotten. Without a
#: limit, the records of a holder that never calls ``release`` would pile up.
_MOST_EXPIRED = 10_000

TTL_OVER = "its ttl was over. Give a longer ttl, or renew it in time with extend()"
_NO_GRANT = "the grant that it means was released, or its holder has ended. If you mean another, pass its name="
#: The remedy, for each error of a call that names no grant.
_NAME_IT = (
    "Name the grant by a value, which works in any thread, task or process:\n"
    "    grant = lock.holding(ttl=60)  # Then 'with grant:', or grant.acquire()\n"
    "    grant.extend(60)              # Or grant.lost(), or grant.release()"
)


def too_late(action: str, why: str) -> GrantLost:
    """Return the error for an ``action``, such as "release", by a caller whose grant has ended."""
    return GrantLost(f"This {action} is too late, and another caller may have had the grant since: {why}.")


@stored("Claim", version=2)
class UnreleasedGrant(NamedTuple):
    """A grant that its holder has not released yet, whether or not it has expired."""

    owner: Owner
    #: Later grants of the same lock or semaphore have higher numbers.
    number: int
    #: The number of permits, or how many times the lock was acquired.
    amount: int = 1
    #: Why the grant has ended. A primitive leaves it empty when it lists its live grants.
    why: str = TTL_OVER


#: Returns live grants, among them all those of one caller; or of all callers, if it is given None.
LiveGrants = Callable[[Owner | None], Iterable[UnreleasedGrant]]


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

    def extend(self, numbers: Iterable[int], seconds: float) -> bool:
        """Let those of these grants that have a ``ttl`` expire ``seconds`` from now, and return True."""
        current().effects.changing()
        for grant in [self._running[self._alarms[each]] for each in numbers if each in self._alarms]:
            self.stop(grant.number)
            self.start(grant.owner, grant.number, seconds)
        return True

    def first_due(self, numbers: Iterable[int]) -> int | None:
        """Return the number of the grant among ``numbers`` that expires first, or None if none has a ``ttl``."""
        alarms = self._alarms
        timed = (each for each in numbers if each in alarms) if alarms else ()
        return min(timed, key=lambda each: alarms[each].deadline_ns or 0, default=None)

    def expired(self, number: int) -> UnreleasedGrant | None:
        """Return the grant with this number if it has expired, and is still remembered."""
        return next((grants[number] for grants in self._expired.values() if number in grants), None)

    def of_scope(self, scope: Scope | None) -> list[UnreleasedGrant]:
        """Return the remembered expired grants of a scope, or of all scopes, the oldest first."""
        scopes = self._expired if scope is None else (scope,)
        return [grant for each in scopes for grant in self._expired.get(each, {}).values()]

    def take_late(self, grants: Iterable[UnreleasedGrant], amount: int) -> int:
        """Match a release of ``amount`` to grants in order. Forget the part that has expired, and return its amount."""
        late = 0
        for grant in grants:
            if amount > 0 and grant.why:
                late += self.forget(grant.number, amount)
            amount -= grant.amount
        return late

    def forget(self, number: int, amount: int | None = None) -> int:
        """Forget the expired grant ``number``: all of it by default, or only ``amount`` of it.

        Return the amount forgotten, which is 0 if no expired grant with this number is remembered.
        """
        grants = next((each for each in self._expired.values() if number in each), None)
        if grants is None:
            return 0
        effects = current().effects
        grant = grants[number]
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


def meant(
    expiries: Expiries | None, live: LiveGrants, name: str | None, *, is_release: bool = False
) -> list[UnreleasedGrant]:
    """Return the grants that the current call means, the newest first.

    With a ``name``, that is the grant that was acquired with this name, in any process. Otherwise ``_chosen`` has the
    rule.

    Raises RuntimeError instead of guessing, and GrantLost for a release whose named or exact grant is gone.
    """
    caller = current().owner

    def of(owner: Owner | None, scope: Scope | None = caller.scope) -> list[UnreleasedGrant]:
        grants = [*live(owner), *(() if expiries is None else expiries.of_scope(scope))]
        if owner is not None:
            grants = [each for each in grants if each.owner == owner]
        elif scope is not None:
            grants = [each for each in grants if each.owner.scope == scope]
        return sorted(grants, key=lambda each: (each.owner != caller, -each.number)) if len(grants) > 1 else grants

    if name is None:
        return _chosen(of, caller, block_of(caller), is_release=is_release)
    grants = [grant for grant in of(None, None) if grant.owner.label == name]
    if len(grants) > 1:
        raise RuntimeError(
            f"It is not known which grant this call means, so nothing was done: there are {len(grants)} unreleased "
            f"grants with the name {name!r}. Acquire each with a name= of its own, and pass that name=."
        )
    if is_release and not grants:
        raise too_late("release", _NO_GRANT)
    return grants


def _chosen(
    of: Callable[..., list[UnreleasedGrant]], caller: Owner, block: BlockId, *, is_release: bool
) -> list[UnreleasedGrant]:
    """Return the grants that a call without a ``name`` means. ``of`` lists those of a caller, or of the call's scope.

    - The call of a ``Grant``, and the end of a block, mean that grant; or, if the holder has released it and acquired
      again inside the block, the new one.
    - Any other release means what the caller has acquired in its present job. Failing that, it could be the late one of
      an expired grant of its scope, and so means those. If there is none, it is a signal, as in ``threading``.
    - ``extend`` and ``lost`` need exactly one candidate, in the caller's blocks or among its own grants.
    """
    holder = Owner(caller.session, block.holder)
    held = of(holder, holder.scope) if block.holder and block.is_open else []
    in_block = [each for each in held if _number_of(each) in (block.number, *block.outer)]
    in_block = [each for each in in_block if block_of(each.owner).is_named] or in_block
    if block.is_exact and not in_block:
        raise too_late("call", "the grant was released, or its holder's session or Ray task has ended")
    if block.is_named and in_block:
        return in_block
    own = [each for each in of(caller) if block_of(each.owner).job in (0, NO_JOB, block.job)]
    if is_release:
        doubt = f". This call names no grant, so it counts as the late one. {_NAME_IT}"
        return own or [each._replace(why=each.why + doubt) for each in of(None) if each.why]
    grants = (in_block or own) if holder == caller else (own or in_block)
    if not grants and not block.holder and len(of(None)) == 1:  # A pool's thread may have it from its last job.
        grants = [each for each in of(caller) if block_of(each.owner).job == block.number]
    # A caller may leave its own expired grants behind. But code in several blocks may be a generator in any of them.
    if grants and not any(not each.why for each in (grants[1:] if grants is own or len(grants) == 1 else grants)):
        return grants[:1]
    if not grants and (block.holder or not of(None)):
        raise GrantLost(f"The object is not held by this caller, or the call is too late for its grant. {_NAME_IT}")
    raise RuntimeError(f"It is not known which grant this call means, so nothing was done. {_NAME_IT}")


def block_of(owner: Owner) -> BlockId:
    """Return the block of a call or a grant, or ``NO_BLOCK``."""
    return owner.block or NO_BLOCK


def _number_of(grant: UnreleasedGrant) -> int:
    return block_of(grant.owner).number


def extension(expiries: Expiries | None, grants: list[UnreleasedGrant], seconds: float) -> Callable[[], bool]:
    """Return a function that lets the ``ttl`` of the live ones among ``grants`` end in ``seconds``, and returns True.

    Raises GrantLost if the first grant has expired or there is none, and RuntimeError if none has a ``ttl``.
    """
    seconds = extension_s(seconds)
    numbers = sorted(each.number for each in grants)
    if not grants or grants[0].why:
        raise too_late("extension", grants[0].why if grants else _NO_GRANT)
    if expiries is None or expiries.first_due(numbers) is None:
        raise RuntimeError("cannot extend a grant without a ttl: it lasts until it is released. Acquire it with ttl=")
    return partial(expiries.extend, numbers, seconds)
