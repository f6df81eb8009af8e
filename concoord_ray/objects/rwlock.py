"""The read-write lock: many readers hold it, or one writer. Holders and ``ttl`` are as in ``locks``.

New calls queue behind waiting ones, so that neither side starves. The first call in the queue gets the lock as soon as
it can. A caller that holds the lock, or waits for it, cannot ask for it again. If it could, two read acquires of one
caller would share one grant, and the first release, or the cancellation of either call, would end the grant for both. A
writer that asked again would wait for itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from typing import Any, NamedTuple, cast

from typing_extensions import override

from concoord_ray.errors import not_held
from concoord_ray.objects.arguments import lock_timeout_s, time_limit_s
from concoord_ray.objects.bases import ShippedPrimitive
from concoord_ray.objects.expiries import TTL_OVER, Expiries, UnreleasedGrant, prepare_extension, too_late
from concoord_ray.objects.grant_selection import block_of, select_grants
from concoord_ray.protocol.callers import Owner, Scope
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import CallContext, Contention, Held, Waiter, current
from concoord_ray.runtime.methods import Grant, OnlyByHandle, awaits_loss, gives_back, takes, with_block
from concoord_ray.runtime.typed import method
from concoord_ray.runtime.waiting import WaitQueue


@stored("RWMode")
class _RWMode(Enum):
    """Whether a caller holds an ``RWLock`` for reading or for writing."""

    READ = "read"
    WRITE = "write"


@stored("RWHold")
class _RWHold(NamedTuple):
    mode: _RWMode
    since_ns: int
    #: The grant's serial number, which counts the grants of this lock.
    number: int


@stored("RWGrant")
class _RWGrant(NamedTuple):
    """The data needed to undo a cancelled call's grant. ``number`` distinguishes it from the caller's later grants."""

    owner: Owner
    number: int


@stored("RWLock")
class RWLock(ShippedPrimitive):
    """A read-write lock, granted strictly in order of arrival. Each thread or asyncio task holds it separately.

    The lock is not re-entrant. A caller that holds the lock, or waits for it, gets a RuntimeError if it tries to
    acquire the lock again in either mode.
    """

    def __init__(self) -> None:
        self._holds: dict[Owner, _RWHold] = {}
        #: Waiting calls, each with its ``ttl``.
        self._queue = WaitQueue()
        #: The callers in the queue, and the mode that each waits for.
        self._waiting: dict[Owner, _RWMode] = {}
        #: Calls of ``lost``, each with the holder that it watches; or with None, if that is its own caller.
        self._watchers = WaitQueue()
        self._expiries: Expiries | None = None
        self._grants = 0

    def __repr__(self) -> str:
        readers = sum(hold.mode is _RWMode.READ for hold in self._holds.values())
        state = "writing" if len(self._holds) > readers else f"readers={readers}"
        return f"<{self._shown_name()} {state}>"

    @method
    @takes
    def acquire_read(
        self, blocking: bool = True, timeout: float = -1, *, name: str | None = None, ttl: float | None = None
    ) -> bool:
        """Acquire the lock to read, together with other readers. Return True, or False after ``timeout`` seconds.

        ``inspect()`` shows the caller by its ``name``. With ``ttl``, the caller loses the lock after that many seconds.
        """
        current().name_caller(name)
        return self._acquire(_RWMode.READ, lock_timeout_s(timeout, blocking=blocking), time_limit_s(ttl, "ttl"))

    @method
    @gives_back
    def release_read(self) -> None:
        """Release the lock after reading. Raises RuntimeError if the caller does not hold it for reading."""
        self._release(_RWMode.READ)

    @method
    @takes
    def acquire_write(
        self, blocking: bool = True, timeout: float = -1, *, name: str | None = None, ttl: float | None = None
    ) -> bool:
        """Acquire the lock exclusively, for writing. Return True, or False after ``timeout`` seconds.

        ``inspect()`` shows the caller by its ``name``. With ``ttl``, the caller loses the lock after that many seconds.
        """
        current().name_caller(name)
        return self._acquire(_RWMode.WRITE, lock_timeout_s(timeout, blocking=blocking), time_limit_s(ttl, "ttl"))

    @method
    @gives_back
    def release_write(self) -> None:
        """Release the lock after writing. Raises RuntimeError if the caller does not hold it for writing."""
        self._release(_RWMode.WRITE)

    @method
    @with_block("acquire_read", "release_read")
    def read(self, timeout: float | None = None, *, name: str | None = None, ttl: float | None = None) -> Grant[bool]:
        """Return a ``Grant``, as for ``with rw.read():``. Arguments and errors are those of ``Lock.holding``."""
        raise OnlyByHandle

    @method
    @with_block("acquire_write", "release_write")
    def write(self, timeout: float | None = None, *, name: str | None = None, ttl: float | None = None) -> Grant[bool]:
        """Return a ``Grant``, as for ``with rw.write():``. Arguments and errors are those of ``Lock.holding``."""
        raise OnlyByHandle

    @method
    def extend(self, seconds: float, *, name: str | None = None) -> bool:
        """Let the ``ttl`` of a grant end ``seconds`` from now, and return True, as ``Lock.extend`` does."""
        grants = select_grants(self._expiries, self._live_grants, name)
        extend = prepare_extension(self._expiries, grants, seconds)
        extend()
        return True

    @method
    @awaits_loss
    def lost(self, *, name: str | None = None) -> bool:
        """Wait until a grant ends, and return whether it was taken away, as ``Lock.lost`` does."""
        call = current()
        grants = select_grants(self._expiries, self._live_grants, name)
        if not grants:
            raise RuntimeError("cannot await the loss of a lock that is not held")
        grant = grants[0]
        if grant.has_expired:
            return True
        other_holder = None if grant.owner == call.owner else grant.owner
        return cast("bool", self._watchers.park(self, note=other_holder))

    # The hooks of ``Primitive``.

    @override
    def _held(self) -> tuple[int, Iterable[Held]]:
        return len(self._holds), (Held(owner, hold.since_ns) for owner, hold in self._holds.items())

    @override
    def _contention(self) -> Contention | None:
        has_ttl = self._expiries is not None and self._expiries.is_running
        return Contention(self, self._needs(), has_ttl) if self._queue else None

    def _needs(self) -> Iterator[tuple[Waiter, int]]:
        """Yield the calls that wait for all holders. A reader does so behind a writer that will not give up."""
        must_wait = not self._admits(_RWMode.READ)
        for waiter in self._queue:
            writes = self._waiting.get(waiter.owner) is _RWMode.WRITE
            if writes or must_wait:
                yield waiter, len(self._holds)
            must_wait = must_wait or (writes and not waiter.has_timeout)

    @override
    def _would_hold(self, waiter: Waiter) -> bool:
        return waiter.queue is self._queue

    @override
    def _timed_out(self, waiter: Waiter) -> Any:
        """Grant the lock to the calls behind the waiter, if they can have it now."""
        self._gone(waiter)
        return False

    @override
    def _gone(self, waiter: Waiter) -> None:
        if waiter.queue is self._queue:
            self._waiting.pop(waiter.owner, None)
            self._admit()

    @override
    def _give_back(self, grant: Any) -> None:
        hold = self._holds.get(grant.owner)
        if hold is not None and hold.number == grant.number:
            self._drop(grant.owner)
            self._admit()
        elif self._expiries is not None:
            self._expiries.forget(grant.number)

    @override
    def _losing(self, scope: Scope) -> None:
        self._tell_watchers(lambda owner: owner.scope == scope, taken=True)

    @override
    def _release_scope(self, scope: Scope) -> None:
        for owner in [owner for owner in self._holds if owner.scope == scope]:
            self._end_hold(owner, taken=True)
        self._admit()

    @override
    def _is_as_new(self, new: Any) -> bool:
        is_used = self._holds or self._queue or self._watchers
        return not is_used and (self._expiries is None or self._expiries.is_empty)

    def _expire(self, owner: Owner, number: int) -> int:
        """Take the lock from a holder whose ``ttl`` is over."""
        self._drop(owner, taken=True)
        self._admit()
        return 1

    def _newest_expired(self, owner: Owner) -> int:
        """Return the number of the caller's newest grant that has expired and was not released, or 0."""
        if self._expiries is None:
            return 0
        return max((grant.number for grant in self._expiries.of_scope(owner.scope) if grant.owner == owner), default=0)

    def _live_grants(self, owner: Owner | None) -> Iterable[UnreleasedGrant]:
        if owner is not None and owner not in self._holds:
            return ()
        return (UnreleasedGrant(holder, hold.number, why="") for holder, hold in self._holds.items())

    def _acquire(self, mode: _RWMode, timeout_s: float | None, ttl_s: float | None) -> bool:
        call = current()
        self._check_asks_once(call.owner, mode)
        if len(self._queue) == 0 and self._admits(mode):
            return self._grant(call, mode, ttl_s)
        if timeout_s == 0:
            return False
        parked = self._queue.park(self, timeout_s=timeout_s, note=ttl_s)
        self._waiting[call.owner] = mode
        return cast("bool", parked)

    def _release(self, mode: _RWMode) -> None:
        owner = current().owner
        hold = self._holds.get(owner)
        block = block_of(owner)
        # The caller may hold a later grant than the one that it releases, as at the end of a block that has expired.
        if hold is not None and (block.is_exact or self._expiries is not None):
            grants = select_grants(self._expiries, self._live_grants, None, is_release=True)
            if self._expiries is not None and self._expiries.take_late(grants[:1], 1):
                raise too_late("release", grants[0].why)
        if hold is None and self._expiries is not None and self._expiries.forget(self._newest_expired(owner)):
            raise too_late("release", TTL_OVER)
        if hold is None or hold.mode is not mode:
            raise not_held(f"cannot release a {mode.value} lock that the caller does not hold")
        self._drop(owner)
        self._admit()

    def _check_asks_once(self, owner: Owner, mode: _RWMode) -> None:
        held = self._holds.get(owner)
        awaited = self._waiting.get(owner)
        if held is not None and held.mode is mode:
            raise RuntimeError(f"the caller holds the {mode.value} lock already, and it is not re-entrant")
        if held is not None:
            raise RuntimeError(
                f"the caller holds the {held.mode.value} lock, and would wait for itself: release_{held.mode.value} "
                f"comes before acquire_{mode.value}, and others may have their turn in between"
            )
        if awaited is not None:
            raise RuntimeError(
                f"another call of the caller waits for the {awaited.value} lock already: it can be held once by each "
                f"thread, asyncio task or Ray task"
            )

    def _admits(self, mode: _RWMode) -> bool:
        """Return whether the present holders leave room for one more in this mode."""
        if mode is _RWMode.WRITE:
            return not self._holds
        hold = next(iter(self._holds.values()), None)  # All have the same mode.
        return hold is None or hold.mode is _RWMode.READ

    def _admit(self) -> None:
        """Grant the lock to the calls at the front of the queue, for as long as they can have it."""
        while (waiter := self._queue.turn()) is not None and self._admits(self._waiting[waiter.owner]):
            self._queue.remove(waiter)
            mode = self._waiting.pop(waiter.owner)
            self._queue.wake(waiter, self._grant(waiter, mode, ttl_s=waiter.note))

    def _grant(self, call: CallContext | Waiter, mode: _RWMode, ttl_s: float | None) -> bool:
        effects = current().effects
        effects.changing()
        self._grants += 1
        self._holds[call.owner] = _RWHold(mode, effects.time_ns, self._grants)
        if ttl_s is not None:
            self._expiries = self._expiries or Expiries(self)
            self._expiries.start(call.owner, self._grants, ttl_s)
        effects.holds(call.owner.scope, self)
        effects.granted(call.session, call.seq, self, _RWGrant(call.owner, self._grants))
        return True

    def _end_hold(self, owner: Owner, *, taken: bool) -> None:
        hold = self._holds.pop(owner)
        current().effects.released(hold.since_ns)
        if self._expiries is not None:
            self._expiries.stop(hold.number)
        if self._watchers:
            self._tell_watchers(lambda watched: watched == owner, taken=taken)

    def _tell_watchers(self, is_over: Callable[[Owner], bool], *, taken: bool) -> None:
        """Answer the calls of ``lost`` that watch a holder whose grant ``is_over``."""
        for watcher in self._watchers.take_if(lambda waiter: is_over(waiter.note or waiter.owner)):
            self._watchers.wake(watcher, taken)

    def _drop(self, owner: Owner, *, taken: bool = False) -> None:
        """End the hold of a caller whose scope goes on, without granting the lock to the next call yet."""
        current().effects.changing()
        self._end_hold(owner, taken=taken)
        scope = owner.scope
        if not any(other.scope == scope for other in self._holds):
            current().effects.holds_no_more(scope, self)
