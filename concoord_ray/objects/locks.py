"""The replicated locks, conditions, events, latches and barriers, like ``threading``'s with FIFO order.

All are granted, and wake their waiters, first come, first served. A lock is released when its holder ends. An owner is
a process, thread, asyncio task and Ray task, as ``concoord_ray.client.calls`` tells them apart.

**DLock, DRLock.** At most one owner holds a lock at a time. Each grant has a token above all earlier ones of the whole
ensemble. No call waits for a free lock, unless it also waits for others that are not free. Calls that await the end of
a grant are answered before the next grant. On request a lock lingers: it stays taken for some time after its holder has
ended (the lock-delay of Chubby and Consul). Meanwhile only a caller with the holder's name gets it: the same program,
started again.

**DMultiLock.** A call is in the queue of each of its locks, and gets all of them in the command that frees the last.
Until then it reserves none: a lock that becomes free alone goes to the next call that can proceed. So such a call is
never part of a deadlock, whatever others hold or wait for. The price is that others may overtake it.

**DCondition.** ``wait`` releases the lock, whatever its depth, and waits in the condition's queue. A notification, or
the timeout, moves the waiter to the lock's queue, and its call is answered when it has the lock again. Deviation from
``threading``: a wait that is cancelled, or whose process ends, does not take the lock again, since nobody would release
it. If it had been notified, the notification goes to the next waiter: none is lost.

**DRWLock.** Many readers or one writer. New calls queue behind waiting ones, so that neither side starves, and no call
waits that could have the lock. An owner holds it once, or waits for it once, and not both: two reads would share one
hold, which the first release, or the cancellation of either call, would end for both; and an owner that holds the lock
and acquires it again would wait for itself.

**DBarrier.** Fewer than ``parties`` calls wait. The last party empties the barrier within its own command, so no call
of the next round mixes with this one. A waiter that times out breaks the barrier for all; a broken one has no waiters
until it is reset. Deviation from ``threading``: a waiter that is cancelled, or whose process ends, only leaves one
waiter fewer (like ``asyncio.Barrier``), and another caller can take its part.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from enum import Enum
from typing import Any, NamedTuple, cast

from concoord_ray.errors import BrokenBarrierError
from concoord_ray.objects.arguments import at_least_one, lock_timeout_s, wait_timeout_s, whole_number
from concoord_ray.protocol.owners import Owner, Scope
from concoord_ray.protocol.reports import Inspection
from concoord_ray.runtime.context import Alarm, CallContext, Held, Primitive, Waiter, current
from concoord_ray.runtime.inspection import inspect
from concoord_ray.runtime.waiting import PARKED, Raised, SeveralQueues, WaitQueue


class Claim(NamedTuple):
    """The grant that a waiting call asks for."""

    #: Whether the result is the grant's token instead of True.
    fenced: bool = False
    depth: int = 1
    #: For a ``Condition.wait`` that needs its lock again: its result, and the token that its caller knows.
    result: bool = True
    known_token: int | None = None
    #: Time that the lock stays taken after its holder's end.
    linger_s: float = 0.0
    #: All requested locks, if there are several.
    locks: tuple[DLock, ...] = ()


_CLAIM, _FENCED_CLAIM = Claim(), Claim(fenced=True)


class Grant(NamedTuple):
    """A grant to a call, to be undone if the call is cancelled."""

    token: int
    depth: int
    #: Whether the call was a ``Condition.wait`` that had been notified.
    notified: bool


class DLock(Primitive):
    """A mutual exclusion lock for use inside replicated objects.

    As in ``threading``, any caller may release it, and its holder waits if it acquires it again.
    """

    def __init__(self) -> None:
        self._holder: Owner | None = None
        self._depth = 0
        self._token = 0
        #: The token of the holder's ``acquire``, if it has released and regained the lock in ``Condition.wait`` since.
        self._known_token: int | None = None
        self._since_ns = 0
        self._linger_s = 0.0
        #: Set while the holder has ended and the lock lingers.
        self._lingering: Alarm | None = None
        #: Calls of ``acquire``, and condition waits that need their lock again, each with its ``Claim``.
        self.queue = WaitQueue()
        #: Calls of ``lost``.
        self._watchers = WaitQueue()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {'locked' if self.locked() else 'unlocked'}>"

    def locked(self) -> bool:
        """Return whether the lock is held."""
        return self._holder is not None

    @property
    def holder_name(self) -> str | None:
        """The name that the holder has given."""
        return None if self._holder is None else self._holder.label

    def is_owned_by(self, owner: Owner) -> bool:
        """Return whether this owner holds the lock."""
        return self._holder == owner

    def acquire(
        self,
        _concoord_command: CallContext | None = None,
        blocking: bool = True,
        timeout: float = -1,
        linger: float = 0.0,
    ) -> bool:
        """Acquire the lock. Return True, False if it was not free in ``timeout`` s, or PARKED to be returned.

        The lock stays taken for ``linger`` seconds after the end of the caller's process or Ray task.
        """
        claim = _CLAIM if linger == 0.0 else Claim(linger_s=wait_timeout_s(linger) or 0.0)
        return cast("bool", self._acquire(lock_timeout_s(blocking, timeout), claim))

    def acquire_fenced(
        self,
        _concoord_command: CallContext | None = None,
        blocking: bool = True,
        timeout: float = -1,
        linger: float = 0.0,
    ) -> int:
        """Like ``acquire``, but return the grant's fencing token, or 0 if the lock was not granted."""
        claim = _FENCED_CLAIM if linger == 0.0 else Claim(fenced=True, linger_s=wait_timeout_s(linger) or 0.0)
        return self._acquire(lock_timeout_s(blocking, timeout), claim)

    def release(self, _concoord_command: CallContext | None = None, token: int | None = None) -> None:
        """Release the lock, and grant it to the first in the queue.

        Raises RuntimeError if it is not locked, or if ``token`` is given and is not the present grant's.
        """
        self.leave(token)
        self.admit()

    def lost(self, _concoord_command: CallContext | None = None, token: int | None = None) -> bool:
        """Wait until a grant ends: the one with this token, or by default the present one of the caller's process.

        Return True if it was taken away, False if it was released. Raises RuntimeError if there is no such grant.
        """
        mine = self._holder is not None and self._holder.session == current().session
        if self._holder is None or not (mine if token is None else self._is_current(token)):
            raise RuntimeError("cannot await the loss of a lock that is not held")
        return cast("bool", self._watchers.park(self))

    def force_release(self, _concoord_command: CallContext | None = None) -> bool:
        """Release the lock for its holder, whose token is stale from then on. Return False if nobody holds it."""
        if self._holder is None:
            return False
        effects = current().effects
        effects.changing()
        self._token = effects.next_token()
        self.free(taken=True)
        return True

    def inspect(self) -> Inspection:
        """Return who holds the lock, and who waits."""
        return inspect(self, self._watchers)

    # Steps that ``DMultiLock`` applies to each of its locks.

    def leave(self, token: int | None) -> None:
        """Release the lock without granting it to the next call yet."""
        if not self.locked():
            raise RuntimeError("release unlocked lock")
        self._check_token(token)
        self._end_grant(taken=False)

    def undo(self, grant: Grant) -> None:
        """Undo the grant of a cancelled call without granting the lock to the next call yet."""
        if self._holder is not None and self._token == grant.token:
            current().effects.changing()
            self._depth -= grant.depth
            if self._depth <= 0:
                self._end_grant(taken=False)

    def admit(self) -> bool:
        """Grant the lock, if it is free, to the next call that can have it. Return whether there was one."""
        waiter = None if self.locked() else self.next_waiter()
        if waiter is None or any(lock.next_waiter() is not waiter for lock in waiter.note.locks):
            return False
        self._hand_to(waiter)
        return True

    def next_waiter(self) -> Waiter | None:
        """Return the first call in the queue that waits for no lock that is held."""
        first = self.queue.turn()
        if first is None or not first.note.locks:
            return first
        waits = current().effects.waits
        return next((each for each in self.queue if _is_free(each.note.locks) and waits(each)), None)

    def grant(self, call: CallContext | Waiter, claim: Claim, primitive: Primitive) -> int:
        """Grant a call this lock, or all that it claims. Return its result. ``primitive`` undoes a cancelled grant."""
        effects = current().effects
        effects.changing()
        token = effects.next_token()
        for lock in claim.locks or (self,):
            lock.begin_grant(call.owner, claim, token)
        notified = claim.known_token is not None and claim.result
        effects.granted(call.session, call.seq, primitive, Grant(token, claim.depth, notified))
        return token if claim.fenced else claim.result

    def begin_grant(self, owner: Owner, claim: Claim, token: int) -> None:
        """Make this the owner of the lock."""
        effects = current().effects
        self._holder = owner
        self._depth = claim.depth
        self._token = token
        self._known_token = claim.known_token
        self._since_ns = effects.time_ns
        self._linger_s = claim.linger_s
        effects.holds(owner.scope, self)

    # For ``DCondition``.

    def give_up(self) -> Claim:
        """Release the lock, whatever its depth. Return the claim by which its holder gets it again as it was."""
        known = self._token if self._known_token is None else self._known_token
        claim = Claim(depth=self._depth, known_token=known, linger_s=self._linger_s)
        self.free(taken=False)
        return claim

    def readmit(self, waiter: Waiter, claim: Claim) -> Any:
        """Grant the lock to a waiter from a condition's queue: return its result, or PARKED if it has to queue here."""
        if self._holder is None:
            return self.grant(waiter, claim, waiter.primitive)
        waiter.note = claim
        waiter.deadline_ns = None
        self.queue.append(waiter)
        return PARKED

    def free(self, *, taken: bool) -> None:
        """End the present grant, and grant the lock to the next call."""
        self._end_grant(taken=taken)
        self.admit()

    # The interface of ``Primitive``.

    def _held(self) -> tuple[int, Iterable[Held]]:
        """See ``Primitive``."""
        if self._holder is None:
            return 0, ()
        return 1, (Held(self._holder, self._since_ns, self._token, self._depth),)

    def _wait_queues(self) -> Iterable[WaitQueue]:
        """See ``Primitive``. Calls of ``lost`` do not wait for a grant."""
        return (self.queue,)

    def _timed_out(self, waiter: Waiter) -> Any:
        """See ``Primitive``. The result is False, or 0 for a token."""
        return 0 if waiter.note.fenced else False

    def _give_back(self, grant: Any) -> None:
        """See ``Primitive``."""
        self.undo(grant)
        self.admit()

    def _losing(self, scope: Scope) -> None:
        """See ``Primitive``."""
        if self._holder is not None and self._holder.scope == scope:
            self._tell_watchers(True)

    def _release_scope(self, scope: Scope) -> None:
        """See ``Primitive``."""
        if self._holder is None or self._holder.scope != scope:
            return
        if not self._linger_s:
            self.free(taken=True)
            return
        waits = current().effects.waits
        heir = next((each for each in self.queue if self._is_heir(each.owner, each.note) and waits(each)), None)
        if heir is None:
            self._lingering = current().effects.alarm(self, self._linger_s)
        else:
            self._end_grant(taken=True)
            self._hand_to(heir)

    def _rings(self, alarm: Alarm) -> None:
        """See ``Primitive``. The lingering is over."""
        self.free(taken=True)

    def _end_grant(self, *, taken: bool) -> None:
        effects = current().effects
        effects.changing()
        if self._holder is not None:
            effects.holds_no_more(self._holder.scope, self)
            effects.released(self._since_ns)
        if self._lingering is not None:
            self._lingering.deadline_ns = None
        self._holder = self._lingering = None
        self._depth = 0
        self._tell_watchers(taken)

    def _hand_to(self, waiter: Waiter) -> None:
        waiter.queue.remove(waiter)
        self.queue.wake(waiter, self.grant(waiter, waiter.note, waiter.primitive))
        self._admit_others_of(waiter)

    def _is_heir(self, owner: Owner, claim: Claim) -> bool:
        """Return whether a caller has the holder's name, and may take over a lingering lock."""
        assert self._holder is not None
        return owner.label is not None and owner.label == self._holder.label and not claim.locks

    def _admit_others_of(self, waiter: Waiter) -> None:
        """Do nothing: other calls of the waiter's owner wait on."""

    def _is_current(self, token: int) -> bool:
        return token in (self._token, self._known_token)

    def _check_token(self, token: int | None) -> None:
        if token is not None and not self._is_current(token):
            raise RuntimeError(f"stale release: token {token} was followed by token {self._token}")

    def _acquire(self, timeout_s: float | None, claim: Claim) -> int:
        if self._lingering is not None and self._is_heir(current().owner, claim):
            self._end_grant(taken=True)
        if self._holder is None:
            return self.grant(current(), claim, self)
        if timeout_s == 0:
            return 0 if claim.fenced else False
        parked: int = self.queue.park(self, timeout_s=timeout_s, note=claim)
        return parked

    def _tell_watchers(self, taken: bool) -> None:
        while (watcher := self._watchers.pop()) is not None:
            self._watchers.wake(watcher, taken)


class DRLock(DLock):
    """A re-entrant lock for use inside replicated objects. All levels of one holding have one token.

    ``release`` releases one level, and raises RuntimeError if the caller does not own the lock.

    If an owner has several calls waiting, all are granted with the first: otherwise the owner would wait for itself.
    """

    def __init__(self) -> None:
        super().__init__()
        #: Number of waiting acquires by owner.
        self._acquires: dict[Owner, int] = {}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {'locked' if self.locked() else 'unlocked'} count={self._depth}>"

    # The interface of ``Primitive``.

    def _timed_out(self, waiter: Waiter) -> Any:
        """See ``Primitive``."""
        self._acquires_no_more(waiter)
        return super()._timed_out(waiter)

    def _gone(self, waiter: Waiter) -> None:
        """See ``Primitive``."""
        self._acquires_no_more(waiter)

    def leave(self, token: int | None) -> None:
        """See ``DLock``. Releases one level."""
        call = current()
        if not self.is_owned_by(call.owner):
            raise RuntimeError("cannot release un-acquired lock")
        self._check_token(token)
        call.effects.changing()
        self._depth -= 1
        if self._depth == 0:
            self._end_grant(taken=False)

    def _acquire(self, timeout_s: float | None, claim: Claim) -> int:
        call = current()
        if self.is_owned_by(call.owner):
            return self._grant_again(call, claim)
        result: Any = super()._acquire(timeout_s, claim)
        if result is PARKED:
            self._acquires[call.owner] = self._acquires.get(call.owner, 0) + 1
        return cast("int", result)

    def _grant_again(self, call: CallContext | Waiter, claim: Claim) -> int:
        effects = current().effects
        effects.changing()
        self._depth += 1
        self._linger_s = max(self._linger_s, claim.linger_s)
        effects.granted(call.session, call.seq, self, Grant(self._token, 1, notified=False))
        return self._token if claim.fenced else True

    def _admit_others_of(self, waiter: Waiter) -> None:
        self._acquires_no_more(waiter)
        if waiter.owner not in self._acquires:  # Keeps releases fast when many calls wait.
            return
        others = [other for other in self.queue if other.owner == waiter.owner and other.primitive is self]
        for other in filter(current().effects.waits, others):
            self.queue.remove(other)
            self._acquires_no_more(other)
            self.queue.wake(other, self._grant_again(other, other.note))

    def _acquires_no_more(self, waiter: Waiter) -> None:
        if waiter.primitive is not self or waiter.queue is not self.queue:
            return  # A call of ``lost``, or a condition's.
        left = self._acquires.pop(waiter.owner, 1) - 1
        if left > 0:
            self._acquires[waiter.owner] = left


class DMultiLock(Primitive):
    """Several locks acquired as one, for use inside replicated objects. Their grants share one token."""

    def __init__(self, locks: Iterable[Any]) -> None:
        self._locks = tuple(dict.fromkeys(map(lock_of, locks)))
        if not self._locks:
            raise ValueError("a MultiLock needs at least one lock")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {list(self._locks)}>"

    def acquire(self, _concoord_command: CallContext | None = None, blocking: bool = True, timeout: float = -1) -> bool:
        """Acquire all locks. Return True, False if not possible in ``timeout`` s, or PARKED to be returned."""
        return cast("bool", self._acquire(lock_timeout_s(blocking, timeout), Claim(locks=self._locks)))

    def acquire_fenced(
        self, _concoord_command: CallContext | None = None, blocking: bool = True, timeout: float = -1
    ) -> int:
        """Like ``acquire``, but return the fencing token of all grants, or 0 if they were not granted."""
        return self._acquire(lock_timeout_s(blocking, timeout), Claim(fenced=True, locks=self._locks))

    def release(self, _concoord_command: CallContext | None = None, token: int | None = None) -> None:
        """Release all locks, like their own ``release``.

        Raises RuntimeError if some were not held any more, since they were taken away or released. The others are
        released.
        """
        refused = []
        for lock in self._locks:
            try:
                lock.leave(token)
            except RuntimeError as error:
                refused.append(str(error))
        self.admit()
        if refused:
            raise RuntimeError(f"{len(refused)} of {len(self._locks)} locks were not held any more: {refused[0]}")

    def _timed_out(self, waiter: Waiter) -> Any:
        """See ``Primitive``."""
        return 0 if waiter.note.fenced else False

    def _give_back(self, grant: Any) -> None:
        """See ``Primitive``."""
        for lock in self._locks:
            lock.undo(grant)
        self.admit()

    def admit(self) -> None:
        """Grant the locks after all of them were released, so that a call that waits for the same ones can get them.

        It repeats, since the first call in one queue may have to wait until another call was granted the next lock.
        """
        while any(lock.admit() for lock in self._locks):
            pass

    def _acquire(self, timeout_s: float | None, claim: Claim) -> int:
        call = current()
        if any(isinstance(lock, DRLock) and lock.is_owned_by(call.owner) for lock in self._locks):
            raise RuntimeError(
                "the caller holds one of these RLocks already, and would wait for itself: release it first"
            )
        if _is_free(self._locks):
            return self._locks[0].grant(call, claim, self)
        if timeout_s == 0:
            return 0 if claim.fenced else False
        queues = SeveralQueues(lock.queue for lock in self._locks)
        parked: int = queues.park(self, timeout_s=timeout_s, note=claim)
        return parked


def _is_free(locks: tuple[DLock, ...]) -> bool:
    return not any(lock.locked() for lock in locks)


def lock_of(lock: Any) -> DLock:
    """Return the ``DLock`` of an argument: itself, or the one inside a replicated Lock or RLock."""
    found = lock if isinstance(lock, DLock) else getattr(lock, "_concoord_mutex", None)
    if not isinstance(found, DLock):
        raise TypeError(f"a Lock or RLock of this ensemble is needed, not {type(lock).__name__}")
    return found


class DCondition(Primitive):
    """A condition variable for use inside replicated objects. Its lock may be shared with others."""

    def __init__(self, lock: Any = None) -> None:
        self._lock = DRLock() if lock is None else lock_of(lock)
        self._queue = WaitQueue()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._lock!r} waiters={len(self._queue)}>"

    def locked(self) -> bool:
        """Return whether the condition's lock is held."""
        return self._lock.locked()

    def acquire(self, _concoord_command: CallContext | None = None, blocking: bool = True, timeout: float = -1) -> bool:
        """Acquire the condition's lock, with the same result as its own ``acquire``."""
        return self._lock.acquire(blocking=blocking, timeout=timeout)

    def release(self, _concoord_command: CallContext | None = None) -> None:
        """Release the condition's lock, like its own ``release``."""
        self._lock.release()

    def wait(self, _concoord_command: CallContext | None = None, timeout: float | None = None) -> bool:
        """Release the lock and wait for a notification. Return True, or False after ``timeout`` seconds.

        The caller owns the lock again on return. Raises RuntimeError if it does not own the lock.
        """
        call = current()
        self._check_owned(call, "wait on")
        call.name_caller(self._lock.holder_name)  # Keep the name for when it has the lock again.
        timeout_s = wait_timeout_s(timeout)
        if timeout_s == 0:
            timeout_s = 1e-9  # Others may take the lock first, as in ``threading``.
        parked = self._queue.park(self, timeout_s=timeout_s)
        self._last_waiter().note = self._lock.give_up()
        return cast("bool", parked)

    def notify(self, _concoord_command: CallContext | None = None, n: int = 1) -> None:
        """Wake up to ``n`` waiters, in order. Raises RuntimeError if the caller does not own the lock."""
        self._check_owned(current(), "notify on")
        n = whole_number(n, "n")
        current().effects.changing()
        while n > 0 and len(self._queue) > 0:
            n -= 1
            self._notify_first()

    def notify_all(self, _concoord_command: CallContext | None = None) -> None:
        """Wake all waiters. Raises RuntimeError if the caller does not own the lock."""
        self.notify(n=len(self._queue))

    notifyAll = notify_all  # noqa: N815  # The name in ConCoord.

    def inspect(self) -> Inspection:
        """Return who holds the lock, and who waits for a notification."""
        return replace(inspect(self), holders=inspect(self._lock).holders)

    # The interface of ``Primitive``.

    def _wait_queues(self) -> Iterable[WaitQueue]:
        """See ``Primitive``. Notified waiters are in the lock's queue instead."""
        return (self._queue,)

    def _timed_out(self, waiter: Waiter) -> Any:
        """See ``Primitive``. The result is False, once the waiter has the lock again."""
        return self._lock.readmit(waiter, waiter.note._replace(result=False))

    def _gone(self, waiter: Waiter) -> None:
        """See ``Primitive``. If the waiter had been notified, the next one is instead."""
        if waiter.queue is not self._queue and waiter.note.result:
            self._notify_first()

    def _give_back(self, grant: Any) -> None:
        """See ``Primitive``. The cancelled wait had its lock again already."""
        self._lock._give_back(grant)
        if grant.notified:
            self._notify_first()

    def _release_scope(self, scope: Scope) -> None:
        """See ``Primitive``. The lock handles this: the condition itself holds nothing."""

    def _check_owned(self, call: CallContext, what: str) -> None:
        if not self._lock.is_owned_by(call.owner):
            raise RuntimeError(f"cannot {what} un-acquired lock")

    def _last_waiter(self) -> Waiter:
        return next(reversed(self._queue))

    def _notify_first(self) -> None:
        waiter = self._queue.pop()
        if waiter is not None:
            waiter.deadline_ns = None
            result = self._lock.readmit(waiter, waiter.note)
            if result is not PARKED:
                self._queue.wake(waiter, result)


class Mode(Enum):
    """The ways to hold the lock."""

    READ = "read"
    WRITE = "write"


class _RWHold(NamedTuple):
    mode: Mode
    since_ns: int
    #: The number of the grant.
    number: int


class _RWGrant(NamedTuple):
    """A grant to a call, to be undone if the call is cancelled. The number tells it from the owner's later ones."""

    owner: Owner
    number: int


class DRWLock(Primitive):
    """A read-write lock for use inside replicated objects. It is not re-entrant."""

    def __init__(self) -> None:
        self._holds: dict[Owner, _RWHold] = {}
        self._queue = WaitQueue()
        #: The owners in the queue, and the mode that each waits for.
        self._waiting: dict[Owner, Mode] = {}
        self._grants = 0

    def __repr__(self) -> str:
        readers = sum(hold.mode is Mode.READ for hold in self._holds.values())
        state = "writing" if len(self._holds) > readers else f"readers={readers}"
        return f"<{type(self).__name__} {state}>"

    def acquire(
        self, mode: Mode, _concoord_command: CallContext | None = None, blocking: bool = True, timeout: float = -1
    ) -> bool:
        """Acquire the lock. Return True, False if not possible in ``timeout`` s, or PARKED to be returned.

        Raises RuntimeError if the caller holds it, or waits for it in another call, in either mode.
        """
        timeout_s = lock_timeout_s(blocking, timeout)
        call = current()
        self._check_asks_once(call.owner, mode)
        if len(self._queue) == 0 and self._admits(mode):
            return self._grant(call, mode)
        if timeout_s == 0:
            return False
        parked = self._queue.park(self, timeout_s=timeout_s, note=mode)
        self._waiting[call.owner] = mode
        return cast("bool", parked)

    def release(self, mode: Mode, _concoord_command: CallContext | None = None) -> None:
        """Release the lock. Raises RuntimeError if the caller does not hold it in this mode."""
        owner = current().owner
        hold = self._holds.get(owner)
        if hold is None or hold.mode is not mode:
            raise RuntimeError(f"cannot release a {mode.value} lock that the caller does not hold")
        self._drop(owner)
        self._admit()

    def inspect(self) -> Inspection:
        """Return who holds the lock, and who waits."""
        return inspect(self)

    # The interface of ``Primitive``.

    def _held(self) -> tuple[int, Iterable[Held]]:
        """See ``Primitive``."""
        return len(self._holds), (Held(owner, hold.since_ns) for owner, hold in self._holds.items())

    def _wait_queues(self) -> Iterable[WaitQueue]:
        """See ``Primitive``."""
        return (self._queue,)

    def _timed_out(self, waiter: Waiter) -> Any:
        """See ``Primitive``. The calls behind it may be granted now."""
        self._gone(waiter)
        return False

    def _gone(self, waiter: Waiter) -> None:
        """See ``Primitive``."""
        self._waiting.pop(waiter.owner, None)
        self._admit()

    def _give_back(self, grant: Any) -> None:
        """See ``Primitive``."""
        hold = self._holds.get(grant.owner)
        if hold is not None and hold.number == grant.number:
            self._drop(grant.owner)
            self._admit()

    def _release_scope(self, scope: Scope) -> None:
        """See ``Primitive``."""
        for owner in [owner for owner in self._holds if owner.scope == scope]:
            current().effects.released(self._holds.pop(owner).since_ns)
        self._admit()

    def _check_asks_once(self, owner: Owner, mode: Mode) -> None:
        held, awaited = self._holds.get(owner), self._waiting.get(owner)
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

    def _admits(self, mode: Mode) -> bool:
        if mode is Mode.WRITE:
            return not self._holds
        hold = next(iter(self._holds.values()), None)  # All have the same mode.
        return hold is None or hold.mode is Mode.READ

    def _admit(self) -> None:
        while (waiter := self._queue.turn()) is not None and self._admits(waiter.note):
            self._queue.remove(waiter)
            self._waiting.pop(waiter.owner, None)
            self._queue.wake(waiter, self._grant(waiter, waiter.note))

    def _grant(self, call: CallContext | Waiter, mode: Mode) -> bool:
        effects = current().effects
        effects.changing()
        self._grants += 1
        self._holds[call.owner] = _RWHold(mode, effects.time_ns, self._grants)
        effects.holds(call.owner.scope, self)
        effects.granted(call.session, call.seq, self, _RWGrant(call.owner, self._grants))
        return True

    def _drop(self, owner: Owner) -> None:
        current().effects.changing()
        current().effects.released(self._holds.pop(owner).since_ns)
        scope = owner.scope
        if not any(other.scope == scope for other in self._holds):
            current().effects.holds_no_more(scope, self)


class DEvent(Primitive):
    """A flag for use inside replicated objects. No call waits while it is set."""

    def __init__(self) -> None:
        self._is_set = False
        self._queue = WaitQueue()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {'set' if self._is_set else 'unset'}>"

    def is_set(self) -> bool:
        """Return whether the flag is set."""
        return self._is_set

    def set(self, _concoord_command: CallContext | None = None) -> None:
        """Set the flag, and wake all waiting calls."""
        current().effects.changing()
        self._is_set = True
        while (waiter := self._queue.pop()) is not None:
            self._queue.wake(waiter, True)

    def clear(self, _concoord_command: CallContext | None = None) -> None:
        """Clear the flag."""
        current().effects.changing()
        self._is_set = False

    def wait(self, _concoord_command: CallContext | None = None, timeout: float | None = None) -> bool:
        """Wait until the flag is set. Return True, or False after ``timeout`` seconds."""
        timeout_s = wait_timeout_s(timeout)
        if self._is_set or timeout_s == 0:
            return self._is_set
        return cast("bool", self._queue.park(self, timeout_s=timeout_s))

    def inspect(self) -> Inspection:
        """Return who waits."""
        return inspect(self)

    def _wait_queues(self) -> Iterable[WaitQueue]:
        """See ``Primitive``."""
        return (self._queue,)


class DCountDownLatch(Primitive):
    """A latch for use inside replicated objects. No call waits while its count is zero."""

    def __init__(self, count: int) -> None:
        self._count = _checked_count(count)
        self._queue = WaitQueue()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} count={self._count}>"

    @property
    def count(self) -> int:
        """The count."""
        return self._count

    def count_down(self, _concoord_command: CallContext | None = None, n: int = 1) -> int:
        """Lower the count by ``n``, but not below zero, and return it. At zero, all waiting calls are woken."""
        n = at_least_one(n)
        current().effects.changing()
        self._count = max(0, self._count - n)
        while self._count == 0 and (waiter := self._queue.pop()) is not None:
            self._queue.wake(waiter, True)
        return self._count

    def try_set_count(self, count: int, _concoord_command: CallContext | None = None) -> bool:
        """Set a new count if the present one is zero, and return True. Else change nothing, and return False."""
        count = _checked_count(count)
        if self._count > 0:
            return False
        current().effects.changing()
        self._count = count
        return True

    def wait(self, _concoord_command: CallContext | None = None, timeout: float | None = None) -> bool:
        """Wait until the count is zero. Return True, or False after ``timeout`` seconds."""
        timeout_s = wait_timeout_s(timeout)
        if self._count == 0 or timeout_s == 0:
            return self._count == 0
        return cast("bool", self._queue.park(self, timeout_s=timeout_s))

    def inspect(self) -> Inspection:
        """Return who waits."""
        return inspect(self)

    def _wait_queues(self) -> Iterable[WaitQueue]:
        """See ``Primitive``."""
        return (self._queue,)


def _checked_count(count: int) -> int:
    count = whole_number(count, "count")
    if count < 0:
        raise ValueError("count must be >= 0")
    return count


class DBarrier(Primitive):
    """A barrier for use inside replicated objects."""

    def __init__(self, parties: int, timeout: float | None = None) -> None:
        parties = whole_number(parties, "parties")
        if parties < 1:
            raise ValueError("parties must be >= 1")
        wait_timeout_s(timeout)  # Raise now rather than at the first wait.
        self._parties = parties
        self._timeout = timeout
        self._broken = False
        self._queue = WaitQueue()

    def __repr__(self) -> str:
        state = "broken" if self._broken else f"waiters={len(self._queue)}/{self._parties}"
        return f"<{type(self).__name__} {state}>"

    @property
    def parties(self) -> int:
        """Number of callers that pass together."""
        return self._parties

    @property
    def n_waiting(self) -> int:
        """Number of waiting callers."""
        return len(self._queue)

    @property
    def broken(self) -> bool:
        """Whether the barrier is broken, and has to be reset."""
        return self._broken

    def wait(self, _concoord_command: CallContext | None = None, timeout: float | None = None) -> int:
        """Wait for all parties. Return a different number to each, from 0 to ``parties`` - 1.

        Raises BrokenBarrierError if the barrier is broken, or breaks or is reset meanwhile. A wait that exceeds its
        ``timeout`` in seconds (by default the barrier's) breaks it.
        """
        timeout_s = wait_timeout_s(self._timeout if timeout is None else timeout)
        if self._broken:
            raise BrokenBarrierError
        if len(self._queue) + 1 == self._parties:
            index = 0
            while (waiter := self._queue.pop()) is not None:
                self._queue.wake(waiter, index)
                index += 1
            return self._parties - 1
        if timeout_s == 0:
            self.abort()
            raise BrokenBarrierError
        return cast("int", self._queue.park(self, timeout_s=timeout_s))

    def reset(self, _concoord_command: CallContext | None = None) -> None:
        """Reset the barrier to its first state. Waiting calls raise BrokenBarrierError."""
        self._dismiss()
        self._broken = False

    def abort(self, _concoord_command: CallContext | None = None) -> None:
        """Break the barrier: waiting and future calls raise BrokenBarrierError until it is reset."""
        self._dismiss()
        self._broken = True

    def inspect(self) -> Inspection:
        """Return who waits."""
        return inspect(self)

    def _wait_queues(self) -> Iterable[WaitQueue]:
        """See ``Primitive``."""
        return (self._queue,)

    def _timed_out(self, waiter: Waiter) -> Any:
        """See ``Primitive``. A timeout breaks the barrier."""
        self.abort()
        return Raised(BrokenBarrierError())

    def _dismiss(self) -> None:
        current().effects.changing()
        while (waiter := self._queue.pop()) is not None:
            self._queue.wake(waiter, Raised(BrokenBarrierError()))
