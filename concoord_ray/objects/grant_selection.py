"""Infer which grant (acquisition of a lock or permits) a ``release``, ``extend`` or ``lost`` without a token is for.

The candidates are the unreleased grants, including expired ones. A call is *late* if the newest grant that it selects
has expired. With a ``name``, a call selects the grant that was acquired with that name, in any process. Otherwise the
caller's ``with`` blocks and its *job* decide (``client.current_grant``). A job is one request of a pool's thread, or
any other caller's lifetime. A *scope* is a process or Ray task, and a *detached* grant outlives its scope.

- A call by a ``Grant`` object, or by the end of a block, is *named*: it is for that grant; or, if the holder has
  released it and reacquired inside the block, for the new grant. An *exact* call may affect no other grant.
- Any other release is for what the caller has acquired in its current job. Failing that, it could be the late release
  of an expired grant of its scope, and so selects those. If there are none, it is a *signal*: a release on another
  holder's behalf, as ``threading`` allows.
- ``extend`` and ``lost`` need exactly one candidate, in the caller's blocks or among the caller's grants.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain

from concoord_ray.errors import GrantLost, not_held
from concoord_ray.objects.expiries import NO_GRANT, Expiries, UnreleasedGrant, too_late
from concoord_ray.protocol.callers import DETACHED, NO_BLOCK, NO_JOB, BlockId, Owner, Scope
from concoord_ray.runtime.context import current

#: Returns the live grants of one caller, and possibly more; or of all callers, if it is given None.
LiveGrants = Callable[[Owner | None], Iterable[UnreleasedGrant]]

#: The default of ``BlockId.job``, in a block whose caller has not said which job it is in.
_UNKNOWN_JOB = 0

#: The remedy, for each error of a call that names no grant.
_NAME_IT = (
    "Name the grant by a value, which works in any thread, task or process:\n"
    "    grant = lock.holding(ttl=60)  # Then 'with grant:', or grant.acquire()\n"
    "    grant.extend(60)              # Or grant.lost(), or grant.release()"
)

_OF_ANOTHER_TASK = (
    ": another asyncio task of this thread holds it. In a notebook, each cell is a task of its own. Acquire and "
    "release in one cell or task, or use a concoord.Lock, which anybody may release. To free an RLock now, call its "
    "force_release(). Any lock is freed when this process ends."
)


def not_owned(text: str, holders: Iterable[Owner | None]) -> RuntimeError:
    """Return ``not_held(text)``, with an explanation if another asyncio task of the caller's thread is a holder."""
    caller = current().owner
    is_same_thread = any(holder and holder != caller and holder.thread == caller.thread for holder in holders)
    return not_held(text + _OF_ANOTHER_TASK if is_same_thread else text)


def block_of(owner: Owner) -> BlockId:
    """Return the block of a call or a grant, or ``NO_BLOCK``."""
    return owner.block or NO_BLOCK


def select_grants(
    expiries: Expiries | None, live: LiveGrants, name: str | None, *, is_release: bool = False
) -> list[UnreleasedGrant]:
    """Return the grants that the current ``release``, ``extend`` or ``lost`` refers to, the newest first.

    ``expiries`` has the expired grants, and ``live`` lists the others. Raises RuntimeError if the call is ambiguous.
    Raises GrantLost for an exact call, or a release by ``name``, whose grant is gone. But if a ``Grant`` releases a
    detached grant that is gone, the result is empty: Ray may have retried a task that had already released the grant.
    """
    caller = current().owner
    candidates = _Candidates(expiries, live, caller)
    if name is not None:
        return _select_by_name(candidates, name, is_release=is_release)
    block = block_of(caller)  # The ``with`` block or ``Grant`` that the call comes from, if any.
    in_blocks = candidates.of_open_blocks()  # The grants of that block and of the blocks around it.
    if is_release and block.names_detached_grant:
        return in_blocks
    if block.is_exact and not in_blocks:
        raise too_late("call", "the grant was released, or its holder's session or Ray task has ended")
    if block.is_named and in_blocks:
        return in_blocks
    return _select_for_release(candidates) if is_release else [_select_only_one(candidates, caller, in_blocks)]


class _Candidates:
    """The unreleased grants of one lock or semaphore, ordered with the caller's grants first, and then newest first."""

    def __init__(self, expiries: Expiries | None, live: LiveGrants, caller: Owner) -> None:
        self._expiries = expiries
        self._live = live
        self._caller = caller

    def of_everyone(self) -> list[UnreleasedGrant]:
        """Return all grants."""
        return self._in_order([*self._live(None), *self._expired(None)])

    def of_scope(self) -> list[UnreleasedGrant]:
        """Return the grants of the caller's process or Ray task."""
        scope = self._caller.scope
        live = [grant for grant in self._live(None) if grant.owner.scope == scope]
        return self._in_order(live + self._expired(scope))

    def of_holder(self, holder: Owner) -> list[UnreleasedGrant]:
        """Return the grants of one thread or asyncio task."""
        grants = [*self._live(holder), *self._expired(holder.scope)]
        return self._in_order([grant for grant in grants if grant.owner == holder])

    def of_job(self) -> list[UnreleasedGrant]:
        """Return the caller's grants, except those that are known to belong to another of its jobs."""
        jobs = _UNKNOWN_JOB, NO_JOB, block_of(self._caller).job
        return [grant for grant in self.of_holder(self._caller) if block_of(grant.owner).job in jobs]

    def of_open_blocks(self) -> list[UnreleasedGrant]:
        """Return the grants of the ``with`` blocks that enclose the call, or else the grants acquired inside them."""
        block = block_of(self._caller)
        if not block.holder or not block.is_open:
            return []
        if block.is_detached and (detached := self._detached_by(block)):
            return [detached]
        held = self.of_holder(Owner(self._caller.session, block.holder))
        numbers = block.number, *block.outer
        inside = [grant for grant in held if block_of(grant.owner).number in numbers]
        return [grant for grant in inside if block_of(grant.owner).is_named] or inside

    def _detached_by(self, block: BlockId) -> UnreleasedGrant | None:
        """Return the grant that a block has acquired with ``detach=True``."""
        for grant in chain(self._live(DETACHED), self._expired(DETACHED.scope)):
            origin = block_of(grant.owner)
            if origin.number == block.number and origin.session == self._caller.session:
                return grant
        return None

    def _expired(self, scope: Scope | None) -> list[UnreleasedGrant]:
        return [] if self._expiries is None else self._expiries.of_scope(scope)

    def _in_order(self, grants: list[UnreleasedGrant]) -> list[UnreleasedGrant]:
        if len(grants) > 1:
            grants.sort(key=lambda grant: (grant.owner != self._caller, -grant.number))
        return grants


def _select_by_name(candidates: _Candidates, name: str, *, is_release: bool) -> list[UnreleasedGrant]:
    """Return the one grant with this name, if any. Raises if there are several, or if a release finds none."""
    grants = [grant for grant in candidates.of_everyone() if grant.owner.label == name]
    if len(grants) > 1:
        raise RuntimeError(
            f"It is not known which grant this call means, so nothing was done: there are {len(grants)} unreleased "
            f"grants with the name {name!r}. Acquire each with a name= of its own, and pass that name=."
        )
    if is_release and not grants:
        raise too_late("release", NO_GRANT)
    return grants


def _select_for_release(candidates: _Candidates) -> list[UnreleasedGrant]:
    """Return the grants for a release that names none. An empty list makes the release a signal."""
    if job_grants := candidates.of_job():
        return job_grants
    hint = f". This call names no grant, so it counts as the late one. {_NAME_IT}"
    return [grant._replace(why=grant.why + hint) for grant in candidates.of_scope() if grant.has_expired]


def _select_only_one(candidates: _Candidates, caller: Owner, in_blocks: list[UnreleasedGrant]) -> UnreleasedGrant:
    """Return the grant for an ``extend`` or ``lost`` that names none. Raises unless exactly one is plausible."""
    block = block_of(caller)  # Its ``holder`` is the caller that entered the enclosing block, or "" if there is none.
    job_grants = candidates.of_job()
    # The caller that entered a block prefers that block's grant. A task started inside it prefers its job's grants.
    is_holder = block.holder == caller.name
    if in_blocks and (is_holder or not job_grants):
        grants = in_blocks
        # With several open blocks, the call may come from a generator in any of them, not only in the newest.
        rivals = grants if len(grants) > 1 else []
    else:
        grants = job_grants
        rivals = grants[1:]  # Older grants cause no ambiguity if they have expired.

    if not grants and not block.holder and len(candidates.of_scope()) == 1:
        # A pool's thread may have acquired the scope's only grant in its last job, whose number is ``block.number``.
        grants = [grant for grant in candidates.of_holder(caller) if block_of(grant.owner).job == block.number]

    if grants and all(grant.has_expired for grant in rivals):
        return grants[0]
    if not grants and (block.holder or not candidates.of_scope()):  # The caller certainly holds nothing here.
        raise GrantLost(f"The object is not held by this caller, or the call is too late for its grant. {_NAME_IT}")
    raise RuntimeError(f"It is not known which grant this call means, so nothing was done. {_NAME_IT}")
