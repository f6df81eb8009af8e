"""The ``ttl`` of locks and permits, the records of expired grants, and which grant a call means.

A grant that ``force_release`` has taken from its holder counts as expired too.

Anyone may release a lock or a permit. So a holder that wakes up after its grant has expired would release the next
holder's grant. To prevent that, an expired grant is remembered until its holder has tried to release it, or has ended.

``extend``, ``lost`` and ``release`` follow one rule, that of ``meant``. They choose among the grants that are not
released yet, expired or not. A call is *late* if the newest grant that it means has expired.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple, Protocol

from typing_extensions import override

from concoord_ray.errors import GrantLost
from concoord_ray.objects.arguments import extension_s
from concoord_ray.protocol.callers import Owner, Scope
from concoord_ray.protocol.commands import RULES_0_2
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Alarm, Primitive, current

#: The maximum number of expired grants that are remembered for one scope; beyond it the oldest is forgotten. Without a
#: limit, the records of a holder that never calls ``release`` would pile up.
_MOST_EXPIRED = 10_000

TTL_OVER = "its ttl was over. Give a longer ttl, or renew it in time with extend()"
_NO_GRANT = "the grant that it means was released, or its holder has ended. If you mean another, pass its name="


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


def meant(
    expiries: Expiries | None, live: LiveGrants, name: str | None, *, is_release: bool = False
) -> list[UnreleasedGrant]:
    """Return the grants that the current call means, the newest first. The first of these rules that applies decides:

    1. With a ``name``, it is the grant that was acquired with that name, in any process.
    2. In a block, they are those that the caller has acquired in it; or else the block's own, while the block is open.
    3. They are the caller's own.

    Any other grant of the caller's process may be another request's, so ``extend`` and ``lost`` never mean it. But
    anyone may release, as in ``threading``. So a release that has no name and no exact block goes on:

    4. It is the only grant of the caller's process or Ray task, if a ``ttl`` is involved. Else the release is a signal.

    Raises RuntimeError instead of guessing, and GrantLost for a release whose named or exact grant is gone.
    """
    call = current()
    caller, block = call.owner, call.owner.block

    def of(owner: Owner | None, scope: Scope | None = caller.scope) -> list[UnreleasedGrant]:
        grants = [*live(owner), *(() if expiries is None else expiries.of_scope(scope))]
        if owner is not None:
            grants = [each for each in grants if each.owner == owner]
        elif scope is not None:
            grants = [each for each in grants if each.owner.scope == scope]
        return sorted(grants, key=lambda each: (each.owner != caller, -each.number)) if len(grants) > 1 else grants

    if call.effects.rules_version <= RULES_0_2:  # It had no names or blocks, and guessed.
        if name is not None:
            raise TypeError("got an unexpected keyword argument 'name'")
        return of(None) if is_release else of(caller) or of(None)
    if name is not None:
        grants = _only([each for each in of(None, None) if each.owner.label == name], f"with the name {name!r}")
    elif block is not None:
        own = of(caller)
        if not (grants := [each for each in own if _block_of(each) == block.number]):
            holder = Owner(caller.session, block.holder)
            # A re-entrant lock has one grant, from the outermost block.
            held = [each for each in of(holder, holder.scope) if block.is_open and _block_of(each) <= block.number]
            innermost = max(map(_block_of, held), default=0)
            grants = [each for each in held if _block_of(each) == innermost] or own
    elif not (grants := of(caller)) and not is_release and of(None):
        raise _unknown("the grants of this process are those of other tasks or threads")
    if grants or not is_release:
        return grants
    if name is not None or (block is not None and block.is_exact):
        raise too_late("release", _NO_GRANT)
    grants = of(None)
    is_timed = any(each.why or (expiries and expiries.first_due([each.number])) for each in grants)
    return _only(grants, "in this process or Ray task") if is_timed else []


def _block_of(grant: UnreleasedGrant) -> int:
    return 0 if grant.owner.block is None else grant.owner.block.number


def _only(grants: list[UnreleasedGrant], where: str) -> list[UnreleasedGrant]:
    if len(grants) > 1:
        raise _unknown(f"there are {len(grants)} unreleased grants {where}")
    return grants


def _unknown(why: str) -> RuntimeError:
    return RuntimeError(
        f"It is not known which grant this call means, so nothing was done: {why}. Make the call in a task or "
        f"thread that the holder has started since the grant. Or acquire with a name= of its own, and pass that name=."
    )


def extension(expiries: Expiries | None, grants: list[UnreleasedGrant], seconds: float) -> Callable[[], bool]:
    """Return a function that lets the ``ttl`` of the live ones among ``grants`` end in ``seconds``, and returns True.

    Raises GrantLost if the first grant has expired or there is none, and RuntimeError if none has a ``ttl``.
    """
    seconds, numbers = extension_s(seconds), sorted(each.number for each in grants)
    if not grants or grants[0].why:
        raise too_late("extension", grants[0].why if grants else _NO_GRANT)
    if expiries is None or expiries.first_due(numbers) is None:
        raise RuntimeError("cannot extend a grant without a ttl: it lasts until it is released. Acquire it with ttl=")
    return partial(expiries.extend, numbers, seconds)
