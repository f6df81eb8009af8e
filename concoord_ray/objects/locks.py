"""Locks, conditions and elections. The locks and the condition have the methods of those in ``threading``.

All of them serve their calls in FIFO order. A *grant* is one acquisition. Its holder is a *caller*: one thread or
asyncio task (``protocol.callers``). The lock is released when the holder's *scope*, its process or Ray task, ends,
unless the grant is *detached*. No session lists a detached grant, so a *pin* (an alarm that never fires) marks its lock
as in use. A call that has to wait is parked as a ``Waiter``, whose ``note`` is its request.

A holder that was paused may lose its lock without noticing, and then continue to write. So each grant has a fencing
token. Pass the token to the resource that the lock protects, and have the resource refuse older tokens.

A grant with a ``ttl`` also ends after that time, so that a holder that hangs does not keep the lock (``expiries``).

**Lock, RLock.** At most one caller holds a lock at a time. Each token is higher than all earlier tokens in the
ensemble. No call waits for a free lock, unless it also waits for other locks that are held. Calls of ``lost``
(*watchers*) get their replies before the next grant. With the option ``linger``, a lock stays reserved for some time
after its holder has ended (the lock-delay of Chubby and Consul). During that time only a caller with the holder's name
can acquire it, so that a restarted program can reclaim its lock.

**DMultiLock.** A call waits in the queue of each of its locks, and acquires them all in the command that frees the last
one. Until then the call reserves no lock: a single lock that becomes free goes to the next call that can proceed. So
such a call is never part of a deadlock, whatever other callers hold or wait for. The price is that later calls may
overtake it.

**Condition.** ``wait`` releases the lock, however many times it was acquired, and waits in the condition's queue. A
notification or the timeout moves the waiter to the lock's queue, and the call returns once it has reacquired the lock.
As in asyncio, this also holds for a wait whose asyncio task is cancelled. Unlike in ``threading``, a wait that is
cancelled otherwise, or whose process ends, does not reacquire the lock, since nobody may be left to release it. If a
cancelled wait had been notified, the notification passes to the next waiter, so none is lost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any, NamedTuple, cast

from msgspec import structs
from typing_extensions import override

from concoord_ray.errors import GrantLost, not_held
from concoord_ray.inputs.durations import Duration
from concoord_ray.objects.arguments import as_integer, lock_timeout_s, time_limit_s, wait_timeout_s
from concoord_ray.objects.bases import Builtin, BuiltinPrimitive, Enterable, operation
from concoord_ray.objects.expiries import Expiries, UnreleasedGrant, maybe_late, prepare_extension, too_late
from concoord_ray.objects.grant_selection import block_of, not_owned, select_grants
from concoord_ray.protocol.callers import Owner, Scope, detached
from concoord_ray.protocol.commands import WaitLoop
from concoord_ray.protocol.reports import Holder, Inspection, Waiting
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import CallContext, current
from concoord_ray.runtime.given_values import shown
from concoord_ray.runtime.inspection import inspect
from concoord_ray.runtime.methods import (
    Block,
    FencedGrant,
    OnlyByHandle,
    acquires,
    audited,
    awaits_loss,
    in_caller,
    readonly,
    releases,
    with_block,
)
from concoord_ray.runtime.primitives import Alarm, Contention, Held, Pin, Primitive, Waiter
from concoord_ray.runtime.references import Reference
from concoord_ray.runtime.tail_calls import check_may_acquire
from concoord_ray.runtime.typed import method
from concoord_ray.runtime.waiting import PARKED, SeveralQueues, WaitQueue


@stored("LockRequest")
class _LockRequest(NamedTuple):
    """The options with which a call asks for a lock. While the call is parked, they are its ``Waiter.note``."""

    #: Whether the result is the grant's token instead of True.
    fenced: bool = False
    depth: int = 1
    #: ``result`` and ``known_token`` are for a ``Condition.wait`` that must reacquire its lock. They are the result of
    #: the wait, and the token that the caller got from ``acquire``.
    result: bool = True
    known_token: int | None = None
    #: How long the lock stays reserved after its holder has ended.
    linger_s: float = 0.0
    #: All requested locks, if there are several.
    locks: tuple[Lock, ...] = ()
    #: How long the grant lasts at most.
    ttl_s: float | None = None
    #: Whether the grant outlives its caller.
    is_detached: bool = False


_FORCED = "force_release() took the lock away"
_RELEASED = "the lock was released, or its holder's session or Ray task ended"
_REQUEST = _LockRequest()
_FENCED_REQUEST = _LockRequest(fenced=True)


@stored("LockGrant")
class _LockGrant(NamedTuple):
    """The data needed to undo a grant if its call is cancelled."""

    token: int
    depth: int
    #: Whether the call was a ``Condition.wait`` that had been notified.
    notified: bool


@stored("Lock")
class Lock(BuiltinPrimitive, Enterable[int]):
    """A distributed lock, like ``threading.Lock``, that is granted in FIFO order.

    If the holder's process or Ray task ends, the lock is released automatically: at once if the end is detected, and
    otherwise within ``session_ttl_s``. As in ``threading``, any process may release the lock. The client's automatic
    retries are deduplicated, so each call acquires or releases the lock once.

    ``with lock as token:`` yields a fencing token, which is higher than that of every earlier grant. Pass it to the
    resource that the lock protects, so that the resource can reject writes from a stale holder. To set a timeout or
    other options, use ``with lock.holding(timeout=5) as token:``.

    Tokens start at the current time in microseconds, so they keep increasing even if the ensemble is replaced by an
    empty one. They stay below 2**53, and so are exact as doubles.

    If no leader confirms a block's release within ``quorum_timeout_s``, the block exits, and the release follows later.
    If the lock may have been lost early, the block raises a GrantLost that is also an OutcomeUnknown. If the block
    itself has raised, its exception gets a note instead. A finalizer may release a lock, but can deadlock if it waits
    for one.

    Examples:
        ```python
        lock = concoord.Lock.options(name="books", get_if_exists=True).remote()
        with lock:
            print(lock.locked())  # True
        ```
    """

    #: ``MultiLock`` and ``Condition`` need the locks themselves (``MethodFlag.SHARES_LOCKS``).
    _SHARES_LOCKS = True

    #: Set while the grant is detached.
    _pin: Pin | None = None

    def __init__(self) -> None:
        self._holder: Owner | None = None
        self._depth = 0  # How many times the holder has acquired the lock. Only an RLock exceeds 1.
        self._token = 0  # The latest fencing token.
        #: The token that the holder got from ``acquire``, if a ``Condition.wait`` has since released the lock and
        #: regained it with a new ``_token``. Otherwise None.
        self._known_token: int | None = None
        self._since_ns = 0  # The ensemble time of the current grant.
        self._linger_s = 0.0  # ``linger`` and ``ttl`` are options of the current grant.
        self._ttl_s: float | None = None
        self._expiries: Expiries | None = None  # The ``ttl`` alarm, and tombstones of expired grants. Created lazily.
        #: The alarm for the end of the ``linger`` time, which begins when the holder ends. None outside of that time.
        self._lingering: Alarm | None = None
        #: Calls of ``acquire``, and condition waits that must reacquire the lock, each with its ``_LockRequest``.
        self._queue = WaitQueue()
        #: Calls of ``lost``, which wait until the current grant ends.
        self._watchers = WaitQueue()

    def __repr__(self) -> str:
        return f"<{self._shown_name()} {'unlocked' if self._holder is None else 'locked'}>"

    @method
    @acquires
    def acquire(
        self,
        blocking: bool = True,
        timeout: Duration | None = -1,
        *,
        name: str | None = None,
        linger: Duration = 0.0,
        ttl: Duration | None = None,
        detach: bool = False,
    ) -> bool:
        """Acquire the lock.

        Args:
            blocking: Whether to wait. If False, return at once, and do not pass ``timeout``.
            timeout: The maximum time to wait, in seconds. -1 or None waits forever.
            name: A label for the holder, which ``inspect()`` shows.
            linger: How long the lock stays reserved after the holder's process or Ray task has ended without releasing
                it, in seconds. During that time only a caller with the same ``name`` can acquire it, immediately and
                with a new fencing token. This lets a restarted program reclaim its lock.
            ttl: The grant's time to live, in seconds, or None for no limit. When it expires, the caller loses the lock
                even if its process is alive: ``lost`` returns True, and its ``release`` raises GrantLost. ``extend``
                renews it.
            detach: Whether the grant outlives the caller's process or Ray task, so that another process or task can
                release it. Without a ``ttl``, a crash then leaves the lock held. Prefer ``holding(detach=True)``, whose
                late or repeated release cannot free the next holder's lock.

        Returns:
            True if the lock was acquired, or False if it did not become free in time.

        Raises:
            ValueError: If ``detach`` is combined with ``linger``, or is used on an ``RLock``.
        """
        request = self._checked(_REQUEST, linger, ttl, detach=detach)
        return cast("bool", self._acquire_named(lock_timeout_s(timeout, blocking=blocking), request, name))

    @method
    @acquires
    def acquire_fenced(
        self,
        blocking: bool = True,
        timeout: Duration | None = -1,
        *,
        name: str | None = None,
        linger: Duration = 0.0,
        ttl: Duration | None = None,
        detach: bool = False,
    ) -> int:
        """Acquire the lock, and return its fencing token.

        ``acquire`` describes the options in more detail.

        Args:
            blocking: Whether to wait. If False, return at once, and do not pass ``timeout``.
            timeout: The maximum time to wait, in seconds. -1 or None waits forever.
            name: A label for the holder, which ``inspect()`` shows.
            linger: How long the lock stays reserved for ``name`` after its holder has died, in seconds.
            ttl: The grant's time to live, in seconds, or None for no limit.
            detach: Whether the grant outlives the caller's process or Ray task.

        Returns:
            The fencing token, a positive integer that increases with each grant, or 0 if the lock was not acquired.
        """
        request = self._checked(_FENCED_REQUEST, linger, ttl, detach=detach)
        return self._acquire_named(lock_timeout_s(timeout, blocking=blocking), request, name)

    @method
    @with_block("acquire_fenced", "release", grant="token")
    def holding(
        self,
        timeout: Duration | None = None,
        *,
        name: str | None = None,
        linger: Duration = 0.0,
        ttl: Duration | None = None,
        detach: bool = False,
    ) -> FencedGrant:
        """Return a context manager that acquires the lock with these options.

        Use it as ``with lock.holding(...) as token:`` or with ``async with``, or call its ``acquire()`` and
        ``release()``. ``Lock.acquire`` describes the options in more detail.

        Args:
            timeout: The maximum time to wait, in seconds. None waits forever, and 0 does not wait.
            name: A label for the holder, which ``inspect()`` shows.
            linger: How long the lock stays reserved for ``name`` after its holder has died, in seconds.
            ttl: The grant's time to live, in seconds, or None for no limit.
            detach: Whether the grant outlives the caller's process or Ray task.

        Returns:
            A grant that is not acquired yet. Entering it yields the fencing token.

        Raises:
            CallTimeout: On entering the block, if the lock did not become free within ``timeout``.
            GrantLost: On leaving the block, if the lock was lost in the meantime.
        """
        raise OnlyByHandle

    @method
    @releases
    def release(self, token: int | None = None, *, name: str | None = None) -> None:
        """Release the lock.

        Without arguments, this releases the current grant, whoever holds it.

        But if the caller has no grant, and an expired grant was never released, the call counts as that grant's late
        release, and frees nothing. That is a guess, so to release in another process, use ``token``, ``name``, or the
        value of ``holding``.

        Args:
            token: Release only the grant with this fencing token.
            name: Release only the grant that was acquired with this ``name``. Do not combine it with ``token``.

        Raises:
            GrantLost: If the selected grant has already ended. Without arguments, if a grant has expired that the call
                could be meant for. Nothing is released.
            RuntimeError: If the lock is not held, or if it is an ``RLock`` that another caller holds.
        """
        is_detached = block_of(current().owner).names_detached_grant
        if is_detached and not self._select_grants(None, None, is_release=True):
            return  # The grant has ended, as when an earlier attempt of a retried task has released it.
        self._leave(token, name)
        self._admit()

    @method
    def extend(self, seconds: Duration, token: int | None = None, *, name: str | None = None) -> bool:
        """Renew the time to live (``ttl``) of a grant: one acquisition of the lock.

        The caller's grant is that of the enclosing ``with`` block, also in an asyncio task or ``asyncio.to_thread``
        that was started in the block, but not in a plain thread. The same goes for ``lost``.

        Args:
            seconds: The new time to live, counted from now. It may be shorter than the remaining time.
            token: Selects the grant with this fencing token.
            name: Selects the grant that was acquired with this ``name``. The default is the caller's grant.

        Returns:
            True.

        Raises:
            GrantLost: If the grant has already ended.
            RuntimeError: If the grant has no ``ttl``, or if the call could refer to more than one grant.
        """
        return DMultiLock([self]).extend(seconds, token, name=name)

    @method
    @readonly
    def locked(self) -> bool:
        """Return whether the lock is held."""
        return self._holder is not None

    @method
    @awaits_loss
    def lost(self, token: int | None = None, *, name: str | None = None) -> bool:
        """Wait until a grant ends, and return whether it was lost rather than released.

        Args:
            token: Selects the grant with this fencing token.
            name: Selects the grant that was acquired with this ``name``. The default is the caller's grant.

        Returns:
            False if the lock was released normally. True if its ``ttl`` expired, the holder's session or Ray task
            ended, ``force_release`` was called, or this process cannot renew its lease.

        Raises:
            RuntimeError: If there is no such grant.
        """
        grants = self._select_grants(token, name)
        if not grants:
            raise RuntimeError("cannot await the loss of a lock that is not held")
        if grants[0].has_expired:
            return True
        return cast("bool", self._watchers.park(self))

    @method
    @audited
    def force_release(self) -> bool:
        """Revoke the lock from its current holder, whose own ``release`` then raises GrantLost.

        Returns:
            True if the lock was revoked, or False if it was not held.
        """
        if self._holder is None:
            return False
        effects = current().effects
        effects.check_writable()
        if self._lingering is None:  # Otherwise the holder has ended, and no late release can come.
            self._expiries = self._expiries or Expiries(self)
            reason = f"{_FORCED}, called by {current().describe_caller()}"
            self._expiries.remember(UnreleasedGrant(self._holder, self._holders_token(), self._depth, reason))
        self._end_grant(is_lost=True)
        self._token = effects.next_token()
        self._admit()
        return True

    # ``MultiLock`` calls the following methods on the first of its locks.

    @method
    @acquires
    def acquire_all(
        self,
        others: Iterable[Any],
        fenced: bool = True,
        blocking: bool = True,
        timeout: Duration | None = -1,
        *,
        name: str | None = None,
        ttl: Duration | None = None,
    ) -> int:
        """Acquire this lock and the locks in ``others`` atomically. Internal: use ``MultiLock``.

        A ``MultiLock`` exists only in the client, so it sends this call to its first lock. Return one fencing token for
        all the locks, or True if ``fenced`` is False. If the locks were not granted, return 0 or False.
        """
        current().name_caller(name)  # The holder's label, which ``inspect()`` shows.
        locks = DMultiLock([self, *others])
        acquire = locks.acquire_fenced if fenced else locks.acquire
        return acquire(blocking=blocking, timeout=timeout, ttl=ttl)

    @method
    @releases
    def release_all(self, others: Iterable[Any], token: int | None = None, *, name: str | None = None) -> None:
        """Release this lock and the locks in ``others``. Internal: use ``MultiLock``.

        If some of the locks are no longer held, release the rest and then raise as ``release`` does.
        """
        DMultiLock([self, *others]).release(token=token, name=name)

    @method
    def extend_all(
        self, others: Iterable[Any], seconds: Duration, token: int | None = None, *, name: str | None = None
    ) -> bool:
        """Extend the ``ttl`` of this lock and of the locks in ``others`` atomically. Internal: use ``MultiLock``."""
        return DMultiLock([self, *others]).extend(seconds, token, name=name)

    @method
    @awaits_loss
    def lost_all(self, others: Iterable[Any], token: int) -> bool:
        """Wait until the grant ends in this lock or in one of ``others``. Internal: use ``MultiLock``."""
        locks = DMultiLock([self, *others])._locks
        if any(lock._holder is None or lock._holders_token() != token for lock in locks):
            return True
        return cast("bool", SeveralQueues(lock._watchers for lock in locks).park(self))

    # Steps that ``DMultiLock`` applies to each of its locks.

    def _leave(self, token: int | None, name: str | None) -> None:
        """Release the lock without granting it to the next call yet."""
        self._refuse_if_late(token, name)
        if self._holder is None:
            raise not_held("release unlocked lock")
        self._end_grant(is_lost=False)

    def _undo(self, grant: _LockGrant) -> None:
        """Undo the grant of a cancelled call without granting the lock to the next call yet."""
        if self._holder is not None and self._token == grant.token:
            current().effects.check_writable()
            self._depth -= grant.depth
            if self._depth <= 0:
                self._end_grant(is_lost=False)
        elif self._expiries is not None:
            self._expiries.forget(grant.token, grant.depth)

    def _admit(self) -> bool:
        """If the lock is free, grant it to the next eligible waiter. Return whether it was granted."""
        waiter = self._next_waiter() if self._holder is None else None
        if waiter is None:
            return False
        # A call for several locks must be the next in the queue of each, or it would overtake a call that can proceed.
        if any(lock._next_waiter() is not waiter for lock in waiter.note.locks):
            return False
        self._hand_to(waiter)
        return True

    def _next_waiter(self) -> Waiter | None:
        """Return the first call in the queue, skipping multi-lock calls that also need a lock that is still held."""
        first = self._queue.head()
        if first is None or not first.note.locks:
            return first
        waits = current().effects.is_parked
        return next((waiter for waiter in self._queue if _is_free(waiter.note.locks) and waits(waiter)), None)

    def _grant(self, call: CallContext | Waiter, request: _LockRequest, primitive: Primitive) -> int:
        """Grant this lock to a call, and return the call's result. If ``request.locks`` is set, grant all of those.

        ``primitive`` is the lock, multi-lock or condition that was called. It undoes the grant on a cancellation.
        """
        effects = current().effects
        effects.check_writable()
        token = effects.next_token()
        for lock in request.locks or (self,):
            lock._begin_grant(call.owner, request, token)
        # ``known_token`` marks a ``Condition.wait`` that reacquires the lock, and its ``result`` says whether it was
        # notified. If that call is cancelled, the notification must pass to another waiter.
        notified = request.known_token is not None and request.result
        effects.record_grant(call.session, call.seq, primitive, _LockGrant(token, request.depth, notified))
        return token if request.fenced else request.result

    def _begin_grant(self, owner: Owner, request: _LockRequest, token: int) -> None:
        """Make ``owner`` the holder, start the ``ttl``, and register the lock for release when its scope ends."""
        effects = current().effects
        if request.is_detached:
            owner = detached(owner)
            self._pin = effects.pin(self)
        self._holder = owner
        self._depth = request.depth
        self._token = token
        self._known_token = request.known_token  # After a ``Condition.wait``: the token that the holder still uses.
        self._since_ns = effects.time_ns
        self._linger_s = request.linger_s
        self._ttl_s = request.ttl_s
        if request.ttl_s is not None:
            self._expiries = self._expiries or Expiries(self)
            self._expiries.start(owner, self._holders_token(), request.ttl_s)
        effects.record_holder(owner.scope, self)

    # Steps that ``Condition`` applies to its lock.

    def _is_owned_by(self, owner: Owner) -> bool:
        """Return whether this caller holds the lock."""
        return self._holder == owner

    def _release_fully(self) -> _LockRequest:
        """Release the lock completely, even if it was acquired several times.

        Return a request that reacquires the lock for the same holder, with the same count and options.
        """
        request = _LockRequest(
            depth=self._depth, known_token=self._holders_token(), linger_s=self._linger_s, ttl_s=self._ttl_s
        )
        self._free(is_lost=False)
        return request

    def _reacquire(self, waiter: Waiter, request: _LockRequest) -> Any:
        """Grant the lock to a waiter that has left a condition's queue, and return the result of its call.

        If the lock is held, append the waiter to the lock's queue instead, and return PARKED.
        """
        if self._holder is None:
            return self._grant(waiter, request, waiter.primitive)
        waiter.note = request
        waiter.deadline_ns = None
        self._queue.append(waiter)
        return PARKED

    def _free(self, *, is_lost: bool) -> None:
        """End the current grant, and grant the lock to the next call."""
        self._end_grant(is_lost=is_lost)
        self._admit()

    # The hooks of ``Primitive``.

    @override
    def _held(self) -> tuple[int, Iterable[Held]]:
        if self._holder is None:
            return 0, ()
        return 1, (Held(self._holder, self._since_ns, self._token, self._depth),)

    @override
    def _contention(self) -> Contention | None:
        return self._awaited_by(self._queue)

    def _awaited_by(self, queue: WaitQueue) -> Contention | None:
        """Describe the waiters that need this lock, for deadlock detection. A holder among them may expect a signal."""
        if not queue:
            return None
        has_ttl = self._expiries is not None and self._expiries.is_running
        holder = self._holder
        asks_again = holder is not None and any(
            waiter.session == holder.session and waiter.owner.name == holder.name for waiter in queue
        )
        return Contention(self, ((waiter, self._depth) for waiter in queue), has_ttl, may_be_signal=asks_again)

    @override
    def _is_acquiring(self, waiter: Waiter) -> bool:
        is_acquire = waiter.note is not None  # Else it is a call of ``lost``.
        return is_acquire and not waiter.note.is_detached

    @override
    def _timed_out(self, waiter: Waiter) -> Any:
        """Return False, or 0 if the call asked for a token."""
        return 0 if waiter.note.fenced else False

    @override
    def _undo_grant(self, grant: Any) -> None:
        self._undo(grant)
        self._admit()

    @override
    def _notify_loss(self, scope: Scope) -> None:
        if self._holder is not None and self._holder.scope == scope:
            self._notify_watchers(is_lost=True)

    @override
    def _release_scope(self, scope: Scope) -> None:
        """Release the lock of a holder whose scope has ended, or with ``linger``, reserve it for the holder's name."""
        if self._holder is None or self._holder.scope != scope:
            return
        if not self._linger_s:
            self._free(is_lost=True)
            return
        waits = current().effects.is_parked  # False if user code has pickled the lock, and so copied its waiters.
        for waiter in self._queue:
            if self._may_take_over(waiter.owner, waiter.note) and waits(waiter):  # The restarted program is waiting.
                self._end_grant(is_lost=True)
                self._hand_to(waiter)
                return
        self._lingering = current().effects.alarm(self, self._linger_s)

    @override
    def _on_alarm(self, alarm: Alarm) -> None:
        """Free the lock when its ``linger`` time has elapsed."""
        self._free(is_lost=True)

    @override
    def _is_as_new(self, new: Any) -> bool:
        """Return whether the lock is unused. Its last token is irrelevant, as the ensemble has one token counter."""
        is_used = self._holder is not None or self._queue or self._watchers
        return not is_used and (self._expiries is None or self._expiries.is_empty)

    def _expire(self, owner: Owner, number: int) -> int:
        """Free the lock when its ``ttl`` expires, and return how many late releases its holder may still send.

        The result is 0 during the ``linger`` time, because the holder has ended.
        """
        unreleased = self._depth if self._lingering is None else 0
        self._free(is_lost=True)
        return unreleased

    def _holders_token(self) -> int:
        """Return the token that the holder got from ``acquire``."""
        return self._token if self._known_token is None else self._known_token

    def _live_grants(self, _: Owner | None = None) -> list[UnreleasedGrant]:
        if self._holder is None:
            return []
        return [UnreleasedGrant(self._holder, self._holders_token(), self._depth, why="")]

    def _select_grants(self, token: int | None, name: str | None, *, is_release: bool = False) -> list[UnreleasedGrant]:
        """Return the live or expired grants that a ``release``, ``extend`` or ``lost`` refers to, newest first.

        They are selected by ``token``, by ``name``, or else by the calling context. Only the first can be live.
        """
        if token is None:
            return select_grants(self._expiries, self._live_grants, name, is_release=is_release)
        if name is not None:
            raise TypeError("give either the grant's token or its name, not both")
        expired = None if self._expiries is None else self._expiries.find_expired(token)
        if expired is not None:
            return [expired]
        if token in (self._token, self._known_token):  # The holder knows an older token after a ``Condition.wait``.
            return self._live_grants()
        if block_of(current().owner).is_named:  # A ``with`` block's exit or a ``Grant`` has passed its original token.
            # That token is stale if the holder has released and reacquired the lock inside its block. The call is then
            # for the new grant, so select by the calling context.
            return select_grants(self._expiries, self._live_grants, None)
        return []

    def _refuse_if_late(self, token: int | None = None, name: str | None = None) -> None:
        """Raise GrantLost if a release is for a grant that has ended, since it would free another holder's lock."""
        if self._expiries is None and name is None:  # The usual releases need no search.
            if token is None and not block_of(current().owner).is_exact:
                return
            if self._holder is not None and token == self._token:
                return
        grants = self._select_grants(token, name, is_release=True)
        if self._expiries is not None and self._expiries.consume_expired(grants[:1], 1):
            raise too_late("release", grants[0].why)
        if self._expiries is not None and not grants:
            caller = current().owner
            is_holder = self._holder is not None and self._holder.scope == caller.scope  # Perhaps by another thread.
            if token is not None:
                self._expiries.forget(token)  # This was the release that a detached grant was overdue for.
            elif not is_holder and not block_of(caller).is_named and self._expiries.consume_overdue(1):
                raise not_held("release unlocked lock") if self._holder is None else maybe_late()
        if token is not None and not grants:
            raise too_late("release", f"token {token} is stale, because {_RELEASED}")

    def _end_grant(self, *, is_lost: bool) -> None:
        """Clear the holder and its alarms, without granting the lock again. Calls of ``lost`` return ``is_lost``."""
        effects = current().effects
        effects.check_writable()
        if self._expiries is not None:
            self._expiries.stop(self._holders_token())
        if self._holder is not None:
            effects.remove_holder(self._holder.scope, self)
            effects.record_release(self._since_ns)  # For the metrics of hold times.
        if self._lingering is not None:
            self._lingering.deadline_ns = None  # This cancels the alarm.
        if self._pin is not None:
            effects.cancel_alarm(self._pin)
            self._pin = None
        self._holder = self._lingering = None
        self._depth = 0
        self._notify_watchers(is_lost=is_lost)

    def _hand_to(self, waiter: Waiter) -> None:
        """Grant the lock to a waiting call. For a multi-lock call, ``waiter.queue`` covers all its locks' queues."""
        waiter.queue.remove(waiter)
        self._queue.wake(waiter, self._grant(waiter, waiter.note, waiter.primitive))
        self._admit_others_of(waiter)

    def _may_take_over(self, owner: Owner, request: _LockRequest) -> bool:
        """Return whether a call may take over a lingering lock: it has the holder's name, and is no multi-lock call."""
        assert self._holder is not None
        return owner.label is not None and owner.label == self._holder.label and not request.locks

    def _admit_others_of(self, waiter: Waiter) -> None:
        """Do nothing. ``RLock`` overrides this to grant the lock to the other waiting calls of the waiter's caller."""

    def _checked(self, request: _LockRequest, linger: Duration, ttl: Duration | None, *, detach: bool) -> _LockRequest:
        """Return a request with the options of an ``acquire``. Raises ValueError if they are incompatible."""
        if linger == 0.0 and ttl is None and not detach:
            return request
        if detach and isinstance(self, RLock):
            raise ValueError("an RLock cannot be detached, since only its holder may release it: use a Lock")
        if detach and linger:
            raise ValueError("linger has no meaning with detach=True, since the grant outlives its caller: give a ttl")
        linger_s = wait_timeout_s(linger) or 0.0
        return request._replace(linger_s=linger_s, ttl_s=time_limit_s(ttl, "ttl"), is_detached=bool(detach))

    def _acquire_named(self, timeout_s: float | None, request: _LockRequest, name: str | None) -> int:
        """Record the caller's ``name``, check that the call may wait, and then ``_acquire``."""
        call = current()
        call.name_caller(name)
        check_may_acquire(call, self, timeout_s)
        return self._acquire(timeout_s, request)

    def _acquire(self, timeout_s: float | None, request: _LockRequest) -> int:
        """Grant the lock to the current call, or park the call. A ``timeout_s`` of 0 does not wait."""
        if self._lingering is not None and self._may_take_over(current().owner, request):
            self._end_grant(is_lost=True)
        if self._holder is None:
            return self._grant(current(), request, self)
        if timeout_s == 0:
            return 0 if request.fenced else False
        parked: int = self._queue.park(self, timeout_s=timeout_s, payload=request)
        return parked

    def _notify_watchers(self, *, is_lost: bool) -> None:
        """Reply to all calls of ``lost``. A call that watches several locks also leaves the other locks' queues."""
        while (watcher := self._watchers.head()) is not None:
            watcher.queue.remove(watcher)
            self._watchers.wake(watcher, is_lost)


@stored("RLock")
class RLock(Lock):
    """A reentrant distributed lock, like ``threading.RLock``.

    The holder is the thread or asyncio task that acquired the lock. It may acquire the lock again, and must release it
    the same number of times. No other caller may release it. A thread that moves on to another Ray task counts as a
    different caller.

    Nested acquisitions return the same fencing token, and only the ``ttl`` of the outermost acquisition applies.

    In a FastAPI dependency or endpoint that is a plain ``def``, the holder is the request. Each job of any other thread
    pool is a separate caller.

    Examples:
        ```python
        lock = concoord.RLock.remote()
        with lock as outer_token, lock as inner_token:
            print(outer_token == inner_token)  # True
        ```
    """

    def __init__(self) -> None:
        super().__init__()
        #: The number of waiting ``acquire`` calls of each caller. When a caller's first call is granted, its other
        #: calls are granted too. Otherwise the caller would wait for itself.
        self._acquires: dict[Owner, int] = {}

    def __repr__(self) -> str:
        return f"<{self._shown_name()} {'unlocked' if self._holder is None else 'locked'} count={self._depth}>"

    # The hooks of ``Primitive``.

    @override
    def _timed_out(self, waiter: Waiter) -> Any:
        self._uncount_acquire(waiter)
        return super()._timed_out(waiter)

    @override
    def _gone(self, waiter: Waiter) -> None:
        self._uncount_acquire(waiter)

    @override
    def _leave(self, token: int | None, name: str | None) -> None:
        """Undo one ``acquire``. Raises RuntimeError if the caller does not own the lock."""
        self._refuse_if_late(token, name)
        call = current()
        if not self._is_owned_by(call.owner):
            raise not_owned("cannot release un-acquired lock", [self._holder])
        call.effects.check_writable()
        self._depth -= 1
        if self._depth == 0:
            self._end_grant(is_lost=False)

    @override
    def _acquire(self, timeout_s: float | None, request: _LockRequest) -> int:
        call = current()
        if self._is_owned_by(call.owner):
            return self._grant_again(call, request)
        result: Any = super()._acquire(timeout_s, request)
        if result is PARKED:
            self._acquires[call.owner] = self._acquires.get(call.owner, 0) + 1
        return cast("int", result)

    def _grant_again(self, call: CallContext | Waiter, request: _LockRequest) -> int:
        """Count a reentrant ``acquire`` by the holder, and return the call's result."""
        effects = current().effects
        effects.check_writable()
        self._depth += 1
        self._linger_s = max(self._linger_s, request.linger_s)
        effects.record_grant(call.session, call.seq, self, _LockGrant(self._token, 1, notified=False))
        return self._token if request.fenced else True

    @override
    def _admit_others_of(self, waiter: Waiter) -> None:
        self._uncount_acquire(waiter)
        if waiter.owner not in self._acquires:  # Keeps releases fast when many calls wait.
            return
        others = [other for other in self._queue if other.owner == waiter.owner and other.primitive is self]
        for other in filter(current().effects.is_parked, others):
            self._queue.remove(other)
            self._uncount_acquire(other)
            self._queue.wake(other, self._grant_again(other, other.note))

    def _uncount_acquire(self, waiter: Waiter) -> None:
        """Update ``_acquires`` for a call that has left the queue."""
        if waiter.primitive is not self or waiter.queue is not self._queue:
            return  # The waiter is a call of ``lost``, or a condition's wait.
        left = self._acquires.pop(waiter.owner, 1) - 1
        if left > 0:
            self._acquires[waiter.owner] = left


@stored("DMultiLock")
class DMultiLock(Primitive, Enterable[int]):
    """Several locks that a method of a replicated object acquires as one. Their grants share one token.

    Callers outside of the ensemble use ``MultiLock``.
    """

    def __init__(self, locks: Iterable[Any]) -> None:
        self._locks = tuple(dict.fromkeys(map(_checked_lock, locks)))
        if not self._locks:
            raise ValueError("a MultiLock needs at least one lock")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {list(self._locks)}>"

    @operation
    def acquire(self, blocking: bool = True, timeout: Duration | None = -1, *, ttl: Duration | None = None) -> bool:
        """Acquire all locks. Return True, or False if they are not all free within ``timeout`` seconds.

        If the call has to wait, the result is ``PARKED``, which your method must return too.
        """
        request = _LockRequest(locks=self._locks, ttl_s=time_limit_s(ttl, "ttl"))
        return cast("bool", self._acquire(lock_timeout_s(timeout, blocking=blocking), request))

    @operation
    def acquire_fenced(
        self, blocking: bool = True, timeout: Duration | None = -1, *, ttl: Duration | None = None
    ) -> int:
        """Like ``acquire``, but return the fencing token of all grants, or 0 if they were not granted."""
        request = _LockRequest(fenced=True, locks=self._locks, ttl_s=time_limit_s(ttl, "ttl"))
        return self._acquire(lock_timeout_s(timeout, blocking=blocking), request)

    @operation
    def release(self, token: int | None = None, *, name: str | None = None) -> None:
        """Release all locks, as ``Lock.release`` does.

        If some of the locks are no longer held, because they were revoked or released, this releases the remainder and
        then raises GrantLost or RuntimeError.
        """
        refused = []
        for lock in self._locks:
            try:
                lock._leave(token, name)
            except RuntimeError as error:  # This includes GrantLost.
                refused.append(error)
        self._admit()  # Only now grant the locks to waiters, so that a call for the same locks can get them all.
        if refused:
            text = f"{len(refused)} of {len(self._locks)} locks were not held any more: {refused[0]}"
            raise GrantLost(text) if any(isinstance(error, GrantLost) for error in refused) else not_held(text)

    @operation
    def extend(self, seconds: Duration, token: int | None = None, *, name: str | None = None) -> bool:
        """Extend the ``ttl`` of all locks, as ``Lock.extend`` does. If that raises for any lock, extend none."""
        extensions = [
            prepare_extension(lock._expiries, lock._select_grants(token, name), seconds) for lock in self._locks
        ]
        for extend in extensions:
            extend()
        return True

    @override
    def _is_acquiring(self, waiter: Waiter) -> bool:
        return True

    @override
    def _timed_out(self, waiter: Waiter) -> Any:
        return 0 if waiter.note.fenced else False

    @override
    def _undo_grant(self, grant: Any) -> None:
        for lock in self._locks:
            lock._undo(grant)
        self._admit()

    def _admit(self) -> None:
        """Grant the free locks to waiting calls.

        This runs after all locks were released, so that a call that waits for the same locks can get them. It loops,
        because the first call in one queue may be able to proceed only after another lock has been granted.
        """
        while any(lock._admit() for lock in self._locks):
            pass

    def _acquire(self, timeout_s: float | None, request: _LockRequest) -> int:
        """Grant all locks atomically if all are free. Otherwise park the call in every lock's queue, if it may wait."""
        call = current()
        check_may_acquire(call, self, timeout_s)  # A user's method must return this result at once, as it may park.
        if any(isinstance(lock, RLock) and lock._is_owned_by(call.owner) for lock in self._locks):
            raise RuntimeError(
                "the caller holds one of these RLocks already, and would wait for itself: release it first"
            )
        if _is_free(self._locks):
            return self._locks[0]._grant(call, request, self)  # This grants all of ``request.locks``.
        if timeout_s == 0:
            return 0 if request.fenced else False
        queues = SeveralQueues(lock._queue for lock in self._locks)
        parked: int = queues.park(self, timeout_s=timeout_s, payload=request)
        return parked


def _is_free(locks: tuple[Lock, ...]) -> bool:
    return all(lock._holder is None for lock in locks)


def _checked_lock(lock: Any) -> Lock:
    if isinstance(lock, Reference):
        raise TypeError(
            f"{shown(lock)} cannot be shared in this way. Only concoord.Condition and concoord.MultiLock take handles, "
            f"and only those of concoord.Lock and concoord.RLock, not of subclasses. A primitive in an attribute needs "
            f"a lock of its own object."
        )
    if not isinstance(lock, Lock):
        raise TypeError(f"a Lock or RLock of this ensemble is needed, not {type(lock).__name__}")
    return lock


@stored("Condition")
class Condition(BuiltinPrimitive, Enterable[bool]):
    """A distributed condition variable, like ``threading.Condition``.

    Waiting calls are notified in FIFO order.

    A condition operates directly on its lock, so it accepts no subclass of ``Lock`` or ``RLock``, and keeps the lock
    even if that is deleted. ``upgrade`` cannot change the class of either. In a replicated method, write ``while not
    ready(): await condition.wait.aio()`` instead of ``wait_for``.

    Args:
        lock: The handle of a ``Lock`` or ``RLock``, which several conditions may share. By default, the condition
            creates its own ``RLock``.

    Examples:
        ```python
        changed, orders = concoord.Condition.remote(), concoord.Counter.remote()

        with changed:  # In a producer.
            orders.increment()
            changed.notify_all()

        with changed:  # In a consumer.
            while orders.getvalue() == 0:
                changed.wait()
            print(orders.decrement())  # 0
        ```
    """

    _SHARES_LOCKS = True
    _AFTER_CANCELLATION = (
        "Condition.wait has released its lock. To get the lock back after a timeout, pass the timeout to the method: "
        "wait(timeout=...)."
    )

    def __init__(self, lock: Any = None) -> None:
        self._lock = RLock() if lock is None else _checked_lock(lock)
        self._queue = WaitQueue()

    def __repr__(self) -> str:
        return f"<{self._shown_name()} {self._lock!r} waiters={len(self._queue)}>"

    @method
    @acquires
    def acquire(self, blocking: bool = True, timeout: Duration | None = -1, *, name: str | None = None) -> bool:
        """Acquire the condition's lock.

        Args:
            blocking: Whether to wait. If False, return at once, and do not pass ``timeout``.
            timeout: The maximum time to wait, in seconds. -1 or None waits forever.
            name: A label for the holder, which ``inspect()`` shows.

        Returns:
            True if the lock was acquired, or False if it did not become free in time.
        """
        current().name_caller(name)
        return self._lock.acquire(blocking=blocking, timeout=timeout)

    @method
    @releases
    def release(self) -> None:
        """Release the condition's lock.

        Raises:
            RuntimeError: If the caller does not hold the lock.
        """
        if not self._lock._is_owned_by(current().owner):
            self._lock._refuse_if_late()
        # Without this check, the end of a ``with`` block around a cancelled wait could release another holder's Lock.
        self._check_owned(current(), "release")
        self._lock.release()

    @method
    @readonly
    def locked(self) -> bool:
        """Return whether the condition's lock is held."""
        return self._lock.locked()

    @method
    @acquires
    def wait(self, timeout: Duration | None = None) -> bool:
        """Release the lock, wait for a notification, and reacquire the lock.

        The lock is released completely, even if it was acquired several times. If a task that awaits ``wait.aio()`` is
        cancelled, it reacquires the lock before it raises, as in asyncio. After ``ray.cancel``, CallTimeout or
        OutcomeUnknown, the caller does not hold the lock.

        Args:
            timeout: The maximum time to wait for a notification, in seconds. None waits forever.

        Returns:
            True if the caller was notified, or False on timeout. In both cases the caller holds the lock again.

        Raises:
            RuntimeError: If the caller does not hold the lock.
        """
        call = current()
        self._check_owned(call, "wait on")
        holder = cast("Owner", self._lock._holder)
        call.name_caller(holder.label)  # Reuse the ``name`` given to ``acquire``.
        timeout_s = wait_timeout_s(timeout)
        if timeout_s == 0:
            timeout_s = 1e-9  # Still release the lock, so that other callers may acquire it, as in ``threading``.
        parked = self._queue.park(self, timeout_s=timeout_s)
        waiter = next(reversed(self._queue))  # The call that was just parked.
        waiter.owner = structs.replace(call.owner, block=holder.block)  # The new grant belongs to the same block.
        waiter.note = self._lock._release_fully()
        return cast("bool", parked)

    @method
    @in_caller(WaitLoop())
    def wait_for(self, predicate: Callable[[], Any], timeout: Duration | None = None) -> Any:
        """Call ``wait`` repeatedly until a predicate is true.

        Args:
            predicate: A function without arguments. It runs in the caller's process, with the lock held.
            timeout: The maximum total time to wait, in seconds. None waits forever.

        Returns:
            The predicate's last result, which is false on timeout.
        """
        raise OnlyByHandle

    @method
    def notify(self, n: int = 1) -> None:
        """Wake the calls that have waited longest.

        Args:
            n: The maximum number of calls to wake.

        Raises:
            RuntimeError: If the caller does not hold the lock.
        """
        self._check_owned(current(), "notify on")
        n = as_integer(n, "n")
        current().effects.check_writable()
        while n > 0 and len(self._queue) > 0:
            n -= 1
            self._notify_first()

    @method
    def notify_all(self) -> None:
        """Wake all waiting calls.

        Raises:
            RuntimeError: If the caller does not hold the lock.
        """
        self.notify(n=len(self._queue))

    notifyAll = notify_all  # noqa: N815  # The name in ConCoord, and in threading up to Python 3.9.

    @method
    @readonly
    def inspect(self) -> Inspection:
        """Return the lock's holder, and the calls that are waiting for a notification."""
        return replace(inspect(self), holders=inspect(self._lock).holders)

    # The hooks of ``Primitive``.

    @override
    def _underlying_primitives(self) -> Iterable[Primitive]:
        return (self._lock,)

    @override
    def _contention(self) -> Contention | None:
        """Report that the waiters depend on the lock, which is needed both to notify them and for them to return."""
        return self._lock._awaited_by(self._queue)

    @override
    def _is_acquiring(self, waiter: Waiter) -> bool:
        return True

    @override
    def _timed_out(self, waiter: Waiter) -> Any:
        """Make the waiter reacquire the lock. Its call then returns False."""
        return self._lock._reacquire(waiter, waiter.note._replace(result=False))

    @override
    def _end_wait_early(self, waiter: Waiter) -> bool:
        """End the wait as a timeout would. A waiter that is already in the lock's queue stays there."""
        if waiter.queue is self._queue:
            self._queue.remove(waiter)
            self._end_wait(waiter, is_notified=False)
        return True

    @override
    def _gone(self, waiter: Waiter) -> None:
        """If the waiter had been notified, notify the next one instead."""
        if waiter.queue is not self._queue and waiter.note.result:
            self._notify_first()

    @override
    def _undo_grant(self, grant: Any) -> None:
        """Release the lock that a cancelled wait had reacquired, and pass on its notification."""
        self._lock._undo_grant(grant)
        if grant.notified:
            self._notify_first()

    def _check_owned(self, call: CallContext, action: str) -> None:
        """Raise unless the caller owns the lock: GrantLost if it has lost its grant, and otherwise RuntimeError."""
        if self._lock._is_owned_by(call.owner):
            return
        grants = self._lock._select_grants(None, None, is_release=True)
        if grants and grants[0].has_expired:
            raise too_late("call", grants[0].why)
        raise not_owned(f"cannot {action} un-acquired lock", [self._lock._holder])

    def _notify_first(self) -> None:
        waiter = self._queue.pop()
        if waiter is not None:
            self._end_wait(waiter, is_notified=True)

    def _end_wait(self, waiter: Waiter, *, is_notified: bool) -> None:
        """Move a waiter that has left the queue to the lock's queue, or answer its call if the lock is free."""
        waiter.deadline_ns = None
        result = self._lock._reacquire(waiter, waiter.note._replace(result=is_notified))
        if result is not PARKED:
            self._queue.wake(waiter, result)


@stored("Election")
class Election(Builtin):
    """Leader election among your processes, with fencing tokens.

    Candidates are elected in FIFO order. A leader stays in office until it resigns, or until its process or Ray task
    ends. A paused leader can lose the leadership without noticing, so send its fencing token with every write, and have
    the receiver reject older tokens. Each new leader gets a higher token.

    Examples:
        ```python
        election = concoord.Election.options(name="scheduler", get_if_exists=True).remote()
        with election.leading(name="copy 1") as token:
            print(election.leader().name)  # copy 1
        ```
    """

    def __init__(self) -> None:
        self._lock = Lock()

    @method
    @acquires
    def campaign(self, timeout: Duration | None = -1, *, name: str | None = None, linger: Duration = 0.0) -> int:
        """Join the election, and wait to become the leader.

        Args:
            timeout: The maximum time to wait, in seconds. -1 or None waits forever.
            name: A label for the candidate, which ``leader()`` and ``candidates()`` show.
            linger: How long the leadership stays reserved after this leader's process has died, in seconds. During that
                time only a candidate with the same ``name`` can be elected, and it is elected immediately.

        Returns:
            The fencing token, or 0 if the caller was not elected in time.
        """
        current().name_caller(name)
        return self._lock.acquire_fenced(timeout=timeout, linger=linger)

    @method
    @with_block("campaign", "resign", grant="token")
    def leading(
        self, timeout: Duration | None = None, *, name: str | None = None, linger: Duration = 0.0
    ) -> Block[int]:
        """Return a context manager that waits to become the leader on entry, and resigns on exit.

        Use it as ``with election.leading() as token:``, or with ``async with``.

        Args:
            timeout: The maximum time to wait, in seconds. None waits forever, and 0 does not wait.
            name: A label for the candidate, which ``leader()`` and ``candidates()`` show.
            linger: How long the leadership stays reserved for ``name`` after this leader has died, in seconds.

        Returns:
            A context manager that yields the fencing token.

        Raises:
            CallTimeout: On entering the block, if the caller was not elected within ``timeout``.
            GrantLost: On leaving the block, if the leadership was lost in the meantime.
        """
        raise OnlyByHandle

    @method
    @releases
    def resign(self, token: int) -> None:
        """Give up the leadership, so that the next candidate is elected.

        Args:
            token: The fencing token that ``campaign`` returned.

        Raises:
            GrantLost: If that leadership has already ended.
        """
        self._lock.release(token=token)

    @method
    @awaits_loss
    def lost(self, token: int) -> bool:
        """Wait until a leadership ends.

        Args:
            token: The leader's fencing token.

        Returns:
            True if the leadership was lost, for example because the leader's session expired, or False if the leader
            resigned.

        Raises:
            RuntimeError: If the election no longer knows a leadership with this token.
        """
        return self._lock.lost(token=token)

    @method
    @readonly
    def leader(self) -> Holder | None:
        """Return the current leader, with its name and fencing token, or None if there is no leader."""
        return next(iter(self._lock.inspect().holders), None)

    @method
    @readonly
    def candidates(self) -> tuple[Waiting, ...]:
        """Return the candidates that are waiting to become the leader, in order of arrival."""
        return self._lock.inspect().waiting

    @method
    @readonly
    def inspect(self) -> Inspection:
        """Return the leader as the holder, and the candidates as the waiting calls."""
        return self._lock.inspect()
