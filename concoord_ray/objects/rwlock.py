"""The read-write lock: many readers hold it, or one writer. Holders and ``ttl`` are as in ``locks``.

New calls queue behind waiting calls, so that neither side starves. The head of the queue gets the lock as soon as it
can. A caller that holds the lock, or waits for it, cannot request it again. Otherwise two read acquires of one caller
would share one grant, and the first release, or the cancellation of either call, would end the grant for both. A writer
that requested it again would wait for itself.

A pool's thread may enter a ``with`` block for one request (a *job*), and serve the next request while that block is
still open, as it does for a FastAPI dependency. So the block of each job counts as a separate holder.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from typing import Any, NamedTuple, cast

from typing_extensions import override

from concoord_ray.inputs.durations import Duration
from concoord_ray.objects.arguments import lock_timeout_s, time_limit_s
from concoord_ray.objects.bases import BuiltinPrimitive
from concoord_ray.objects.expiries import TTL_OVER, Expiries, UnreleasedGrant, prepare_extension, too_late
from concoord_ray.objects.grant_selection import block_of, not_owned, select_grants
from concoord_ray.protocol.callers import Owner, Scope
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import CallContext, current
from concoord_ray.runtime.methods import Grant, OnlyByHandle, acquires, awaits_loss, releases, with_block
from concoord_ray.runtime.primitives import Contention, Held, Waiter
from concoord_ray.runtime.tail_calls import check_may_acquire
from concoord_ray.runtime.typed import method
from concoord_ray.runtime.waiting import WaitQueue


@stored("RWMode")
class _RWMode(Enum):
    """Whether a caller holds an ``RWLock`` for reading or for writing."""

    READ = "read"
    WRITE = "write"


@stored("RWHolder")
class _RWHolder(NamedTuple):
    """The key of a hold."""

    owner: Owner
    #: The job that has entered the block. It is None without a block, since any job of the caller may then release.
    job: int | None


@stored("RWHold")
class _RWHold(NamedTuple):
    mode: _RWMode
    since_ns: int
    #: The grant's serial number within this lock.
    number: int


@stored("RWGrant")
class _RWGrant(NamedTuple):
    """The data needed to undo a cancelled call's grant. ``number`` distinguishes it from the caller's later grants."""

    owner: Owner
    number: int


@stored("RWLock")
class RWLock(BuiltinPrimitive):
    """A distributed readers-writer lock: either many readers hold it, or one writer.

    It is granted in strict FIFO order, so neither readers nor writers starve. Each thread or asyncio task is a separate
    holder. The lock is not reentrant, and a read lock cannot be upgraded to a write lock.

    Examples:
        ```python
        lock = concoord.RWLock.remote()
        with lock.read():
            print("other readers may be here too")  # other readers may be here too
        with lock.write(timeout=5):
            print("nobody else is here")  # nobody else is here
        ```
    """

    def __init__(self) -> None:
        self._holds: dict[_RWHolder, _RWHold] = {}
        #: Waiting calls, each with its ``ttl``.
        self._queue = WaitQueue()
        #: The callers in the queue, and the mode that each waits for.
        self._waiting: dict[Owner, _RWMode] = {}
        #: Calls of ``lost``, each with the holder that it watches.
        self._watchers = WaitQueue()
        self._expiries: Expiries | None = None
        self._grants = 0

    def __repr__(self) -> str:
        readers = sum(hold.mode is _RWMode.READ for hold in self._holds.values())
        state = "writing" if len(self._holds) > readers else f"readers={readers}"
        return f"<{self._shown_name()} {state}>"

    @method
    @acquires
    def acquire_read(
        self,
        blocking: bool = True,
        timeout: Duration | None = -1,
        *,
        name: str | None = None,
        ttl: Duration | None = None,
    ) -> bool:
        """Acquire the lock for reading, shared with other readers.

        Args:
            blocking: Whether to wait. If False, return at once, and do not pass ``timeout``.
            timeout: The maximum time to wait, in seconds. -1 or None waits forever.
            name: A label for the holder, which ``inspect()`` shows.
            ttl: The grant's time to live, in seconds, or None for no limit.

        Returns:
            True if the lock was acquired, or False if it was not available in time.

        Raises:
            RuntimeError: If the caller already holds the lock or is waiting for it, in either mode.
        """
        current().name_caller(name)
        return self._acquire(_RWMode.READ, lock_timeout_s(timeout, blocking=blocking), time_limit_s(ttl, "ttl"))

    @method
    @releases
    def release_read(self) -> None:
        """Release the caller's read lock.

        Raises:
            GrantLost: If the grant's ``ttl`` has expired.
            RuntimeError: If the caller does not hold the lock for reading.
        """
        self._release(_RWMode.READ)

    @method
    @acquires
    def acquire_write(
        self,
        blocking: bool = True,
        timeout: Duration | None = -1,
        *,
        name: str | None = None,
        ttl: Duration | None = None,
    ) -> bool:
        """Acquire the lock exclusively, for writing.

        Args:
            blocking: Whether to wait. If False, return at once, and do not pass ``timeout``.
            timeout: The maximum time to wait, in seconds. -1 or None waits forever.
            name: A label for the holder, which ``inspect()`` shows.
            ttl: The grant's time to live, in seconds, or None for no limit.

        Returns:
            True if the lock was acquired, or False if it was not available in time.

        Raises:
            RuntimeError: If the caller already holds the lock or is waiting for it, in either mode.
        """
        current().name_caller(name)
        return self._acquire(_RWMode.WRITE, lock_timeout_s(timeout, blocking=blocking), time_limit_s(ttl, "ttl"))

    @method
    @releases
    def release_write(self) -> None:
        """Release the caller's write lock.

        Raises:
            GrantLost: If the grant's ``ttl`` has expired.
            RuntimeError: If the caller does not hold the lock for writing.
        """
        self._release(_RWMode.WRITE)

    @method
    @with_block("acquire_read", "release_read")
    def read(
        self, timeout: Duration | None = None, *, name: str | None = None, ttl: Duration | None = None
    ) -> Grant[bool]:
        """Return a context manager that holds the lock for reading, as in ``with lock.read():``.

        Args:
            timeout: The maximum time to wait, in seconds. None waits forever, and 0 does not wait.
            name: A label for the holder, which ``inspect()`` shows.
            ttl: The grant's time to live, in seconds, or None for no limit.

        Returns:
            A grant that is not acquired yet.

        Raises:
            CallTimeout: On entering the block, if the lock was not available within ``timeout``.
            GrantLost: On leaving the block, if the lock was lost in the meantime.
        """
        raise OnlyByHandle

    @method
    @with_block("acquire_write", "release_write")
    def write(
        self, timeout: Duration | None = None, *, name: str | None = None, ttl: Duration | None = None
    ) -> Grant[bool]:
        """Return a context manager that holds the lock for writing, as in ``with lock.write():``.

        Args:
            timeout: The maximum time to wait, in seconds. None waits forever, and 0 does not wait.
            name: A label for the holder, which ``inspect()`` shows.
            ttl: The grant's time to live, in seconds, or None for no limit.

        Returns:
            A grant that is not acquired yet.

        Raises:
            CallTimeout: On entering the block, if the lock was not available within ``timeout``.
            GrantLost: On leaving the block, if the lock was lost in the meantime.
        """
        raise OnlyByHandle

    @method
    def extend(self, seconds: Duration, *, name: str | None = None) -> bool:
        """Renew the time to live (``ttl``) of a grant: one acquisition of the lock.

        Args:
            seconds: The new time to live, counted from now. It may be shorter than the remaining time.
            name: Selects the grant that was acquired with this ``name``. The default is the caller's grant.

        Returns:
            True.

        Raises:
            GrantLost: If the grant has already ended.
            RuntimeError: If the grant has no ``ttl``, or if the call could refer to more than one grant.
        """
        grants = select_grants(self._expiries, self._live_grants, name)
        extend = prepare_extension(self._expiries, grants, seconds)
        extend()
        return True

    @method
    @awaits_loss
    def lost(self, *, name: str | None = None) -> bool:
        """Wait until a grant ends, and return whether it was lost rather than released.

        If its ``ttl`` has already expired and its holder has not called ``release`` since, the call returns True at
        once.

        Args:
            name: Selects the grant that was acquired with this ``name``. The default is the caller's grant.

        Returns:
            False if the lock was released normally. True if its ``ttl`` expired, the holder's session or Ray task
            ended, or this process cannot renew its lease.

        Raises:
            RuntimeError: If there is no such grant.
        """
        grants = select_grants(self._expiries, self._live_grants, name)
        if not grants:
            raise RuntimeError("cannot await the loss of a lock that is not held")
        grant = grants[0]
        if grant.has_expired:
            return True
        return cast("bool", self._watchers.park(self, payload=grant.owner))

    # The hooks of ``Primitive``.

    @override
    def _held(self) -> tuple[int, Iterable[Held]]:
        return len(self._holds), (Held(holder.owner, hold.since_ns) for holder, hold in self._holds.items())

    @override
    def _contention(self) -> Contention | None:
        has_ttl = self._expiries is not None and self._expiries.is_running
        return Contention(self, self._needs(), has_ttl) if self._queue else None

    def _needs(self) -> Iterator[tuple[Waiter, int]]:
        """Yield the waiters that need all holders to release, as does a reader behind a writer without a timeout."""
        must_wait = not self._admits(_RWMode.READ)
        for waiter in self._queue:
            writes = self._waiting.get(waiter.owner) is _RWMode.WRITE
            if writes or must_wait:
                yield waiter, len(self._holds)
            must_wait = must_wait or (writes and not waiter.has_timeout)

    @override
    def _is_acquiring(self, waiter: Waiter) -> bool:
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
    def _undo_grant(self, grant: Any) -> None:
        holder = self._holder_of(grant.owner)
        hold = self._holds.get(holder)
        if hold is not None and hold.number == grant.number:
            self._drop(holder)
            self._admit()
        elif self._expiries is not None:
            self._expiries.forget(grant.number)

    @override
    def _notify_loss(self, scope: Scope) -> None:
        self._notify_watchers(lambda owner: owner.scope == scope, is_lost=True)

    @override
    def _release_scope(self, scope: Scope) -> None:
        for holder in [holder for holder in self._holds if holder.owner.scope == scope]:
            self._end_hold(holder, is_lost=True)
        self._admit()

    @override
    def _is_as_new(self, new: Any) -> bool:
        is_used = self._holds or self._queue or self._watchers
        return not is_used and (self._expiries is None or self._expiries.is_empty)

    def _expire(self, owner: Owner, number: int) -> int:
        """Revoke the lock from a holder whose ``ttl`` has expired."""
        self._drop(self._holder_of(owner), is_lost=True)
        self._admit()
        return 1

    def _newest_expired(self, owner: Owner) -> int:
        """Return the number of the caller's newest grant that has expired and was not released, or 0."""
        if self._expiries is None:
            return 0
        return max((grant.number for grant in self._expiries.of_scope(owner.scope) if grant.owner == owner), default=0)

    def _holder_of(self, owner: Owner) -> _RWHolder:
        """Return a caller's key in ``_holds``: the key of its job's block if present, or else the blockless key."""
        of_block = _RWHolder(owner, block_of(owner).job)
        return of_block if of_block in self._holds else _RWHolder(owner, None)

    def _live_grants(self, _: Owner | None) -> Iterable[UnreleasedGrant]:
        return (UnreleasedGrant(holder.owner, hold.number, why="") for holder, hold in self._holds.items())

    def _acquire(self, mode: _RWMode, timeout_s: float | None, ttl_s: float | None) -> bool:
        """Grant the lock if no call waits and the holders are compatible. Otherwise park the call, if it may wait."""
        call = current()
        check_may_acquire(call, self, timeout_s)  # A user's method must return this result at once, as it may park.
        self._check_not_reentrant(call.owner, mode)
        if len(self._queue) == 0 and self._admits(mode):
            return self._grant(call, mode, ttl_s)
        if timeout_s == 0:
            return False
        parked = self._queue.park(self, timeout_s=timeout_s, payload=ttl_s)
        self._waiting[call.owner] = mode
        return cast("bool", parked)

    def _release(self, mode: _RWMode) -> None:
        """Release the caller's grant, and admit waiters.

        Raises GrantLost if the grant has expired, and RuntimeError if the caller does not hold the lock in this mode.
        """
        owner = current().owner
        holder = self._holder_of(owner)
        hold = self._holds.get(holder)
        block = block_of(owner)  # It ``is_exact`` if this release may affect only the grant of its ``with`` block.
        # A late release, as when an expired block exits, must not free a newer grant of the same caller. If an exact
        # release's grant is gone without having expired, ``select_grants`` itself raises GrantLost.
        if hold is not None and (block.is_exact or self._expiries is not None):
            grants = select_grants(self._expiries, self._live_grants, None, is_release=True)  # Newest first.
            if self._expiries is not None and self._expiries.consume_expired(grants[:1], 1):
                raise too_late("release", grants[0].why)
        # An expired grant leaves a tombstone, which its late release consumes.
        if hold is None and self._expiries is not None and self._expiries.forget(self._newest_expired(owner)):
            raise too_late("release", TTL_OVER)
        if hold is None or hold.mode is not mode:
            holders = (each.owner for each in self._holds)
            raise not_owned(f"cannot release a {mode.value} lock that the caller does not hold", holders)
        self._drop(holder)
        self._admit()

    def _check_not_reentrant(self, owner: Owner, mode: _RWMode) -> None:
        """Raise RuntimeError if the caller already holds the lock or waits for it, in either mode."""
        held = self._holds.get(self._holder_of(owner))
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
        """Return whether the current holders are compatible with another holder in this mode."""
        if mode is _RWMode.WRITE:
            return not self._holds
        hold = next(iter(self._holds.values()), None)  # All holds have the same mode.
        return hold is None or hold.mode is _RWMode.READ

    def _admit(self) -> None:
        """Grant the lock to the calls at the front of the queue, for as long as they can have it."""
        while (waiter := self._queue.head()) is not None and self._admits(self._waiting[waiter.owner]):
            self._queue.remove(waiter)
            mode = self._waiting.pop(waiter.owner)
            self._queue.wake(waiter, self._grant(waiter, mode, ttl_s=waiter.note))

    def _grant(self, call: CallContext | Waiter, mode: _RWMode, ttl_s: float | None) -> bool:
        """Make the caller a holder, and register the grant for its ``ttl``, the caller's end, and cancellation."""
        effects = current().effects
        effects.check_writable()
        self._grants += 1
        block = block_of(call.owner)  # It ``is_named`` if a ``with`` block or a ``Grant`` object makes the call.
        holder = _RWHolder(call.owner, block.job if block.is_named else None)
        self._holds[holder] = _RWHold(mode, effects.time_ns, self._grants)
        if ttl_s is not None:
            self._expiries = self._expiries or Expiries(self)
            self._expiries.start(call.owner, self._grants, ttl_s)
        effects.record_holder(call.owner.scope, self)
        effects.record_grant(call.session, call.seq, self, _RWGrant(call.owner, self._grants))
        return True

    def _end_hold(self, holder: _RWHolder, *, is_lost: bool) -> None:
        if self._watchers:
            self._notify_watchers(lambda watched: self._holder_of(watched) == holder, is_lost=is_lost)
        hold = self._holds.pop(holder)
        current().effects.record_release(hold.since_ns)
        if self._expiries is not None:
            self._expiries.stop(hold.number)

    def _notify_watchers(self, is_over: Callable[[Owner], bool], *, is_lost: bool) -> None:
        """Reply to the calls of ``lost`` that watch a holder whose grant ``is_over``."""
        for watcher in self._watchers.pop_if(lambda waiter: is_over(waiter.note)):
            self._watchers.wake(watcher, is_lost)

    def _drop(self, holder: _RWHolder, *, is_lost: bool = False) -> None:
        """End the hold of a caller whose scope is still alive, without granting the lock to the next call yet."""
        current().effects.check_writable()
        self._end_hold(holder, is_lost=is_lost)
        scope = holder.owner.scope
        if not any(other.owner.scope == scope for other in self._holds):
            current().effects.remove_holder(scope, self)
