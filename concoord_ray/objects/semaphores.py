"""Semaphores with the methods of those in ``threading``.

A *grant* is the permits of one ``acquire``. They are *reclaimed* if their ``ttl`` expires or the holder's *scope*
(process or Ray task) ends. ``held_permits`` has the rules by which a release is matched to a grant. A semaphore that
starts at 0 *counts signals* until it is resized: a plain ``acquire`` consumes its permits, which are never reclaimed.

Invariants: The first call in the queue waits for more permits than are free. The number of free permits changes only by
a grant, a release, a cancelled grant, a reclaim, or ``resize``. A reclaimed permit is not freed again by the late
release that was meant for it: that release only *settles* the permit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, cast

from typing_extensions import override

from concoord_ray.errors import GrantLost
from concoord_ray.inputs.durations import Duration
from concoord_ray.objects.arguments import as_integer, at_least_one, semaphore_timeout_s, time_limit_s
from concoord_ray.objects.bases import BuiltinPrimitive, Enterable
from concoord_ray.objects.expiries import Expiries, UnreleasedGrant, maybe_late, prepare_extension, too_late
from concoord_ray.objects.grant_selection import block_of, select_grants
from concoord_ray.objects.held_permits import GrantKey, Holdings, awaits_release
from concoord_ray.protocol.callers import Owner, Scope, detached
from concoord_ray.protocol.printed_text import TextKind
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import CallContext, current
from concoord_ray.runtime.methods import Grant, OnlyByHandle, acquires, awaits_loss, readonly, releases, with_block
from concoord_ray.runtime.primitives import Contention, Held, Waiter
from concoord_ray.runtime.tail_calls import check_may_acquire
from concoord_ray.runtime.typed import method
from concoord_ray.runtime.waiting import Raised, WaitQueue

_RELEASED_TOO_LATE = (
    "Warning: this release has freed nothing. Its permit had come back already, because the task or process that "
    "acquired it had ended, or its ttl was over. So more callers than the limit may have run at once. If one task "
    "acquires and another releases, write grant = semaphore.holding(detach=True, ttl=...) and grant.acquire(), and let "
    "the other call grant.release(). Choose a ttl that is longer than the work. If the semaphore counts signals, write "
    "acquire(detach=True).\n"
)


@stored("PermitRequest")
class _PermitRequest(NamedTuple):
    """The number of permits that a parked ``acquire`` asks for, and its options. Kept in ``Waiter.note``."""

    n: int
    ttl_s: float | None
    is_detached: bool = False


@stored("Semaphore")
class Semaphore(BuiltinPrimitive, Enterable[bool]):
    """A distributed counting semaphore, like ``threading.Semaphore``, that is granted in FIFO order.

    If a holder's process or Ray task ends, its permits are reclaimed: at once if the end is detected, and otherwise
    within ``session_ttl_s``. To acquire a permit in one task and release it in another, use ``holding(detach=True)``.
    In the result of ``inspect()``, a holder's ``depth`` is its number of permits.

    **A semaphore that is created with 0 permits counts signals,** until it is resized. A plain ``acquire`` then
    consumes its permit, which is not reclaimed when the caller exits. Permits acquired by a ``with`` block, or with
    ``ttl`` or ``detach``, are still reclaimed as usual. To open a resource pool that starts empty, call ``resize``, not
    ``release``.

    A request for more than the total permits blocks all later requests until ``resize`` raises the total. After ten
    seconds, the status and ``ps`` report it.

    Args:
        value: The initial number of permits, zero or more.
        holders_only: Whether a process or Ray task may release only the permits that it holds. By default any process
            may release, as in ``threading``. With True, the semaphore never counts signals.

    Examples:
        ```python
        connections = concoord.Semaphore.remote(3)
        with connections:
            print(connections.value())  # 2
        ```
    """

    #: Whether a caller has been warned that its release came too late.
    _has_warned = False
    #: Whether it was created with 0, and never resized. A semaphore saved without this still tracks holders.
    _counts_signals = False

    def __init__(self, value: int = 1, holders_only: bool = False) -> None:
        self._value = _checked_permits(value)  # The number of free permits.
        self._holders_only = holders_only  # Whether a scope may release only the permits that it holds.
        #: The total number of permits of a bounded semaphore.
        self._bound: int | None = None
        #: Calls of ``acquire``, each with its ``_PermitRequest``.
        self._queue = WaitQueue()
        #: Calls of ``lost``, each with the ``GrantKey`` of the grant that it watches.
        self._watchers = WaitQueue()
        self._holdings = Holdings(self, by_anyone=not holders_only)  # The outstanding grants.
        if not self._value and not holders_only:
            self._counts_signals = True

    def __repr__(self) -> str:
        return f"<{self._shown_name()} count={self._value}>"

    @method
    @acquires
    def acquire(
        self,
        blocking: bool = True,
        timeout: Duration | None = None,
        n: int = 1,
        *,
        name: str | None = None,
        ttl: Duration | None = None,
        detach: bool = False,
    ) -> bool:
        """Acquire one or more permits atomically.

        Calls are served in FIFO order, so a call that waits for many permits blocks the calls behind it.

        Args:
            blocking: Whether to wait. If False, return at once, and do not pass ``timeout``.
            timeout: The maximum time to wait, in seconds. None waits forever.
            n: The number of permits, at least 1.
            name: A label for the holder, which ``inspect()`` shows.
            ttl: The grant's time to live, in seconds, or None for no limit. When it expires, the caller loses the
                permits even if its process is alive: ``lost`` returns True, and its ``release`` raises GrantLost.
                ``extend`` renews it.
            detach: Whether the permits outlive the caller's process or Ray task, so that another process or task can
                release them. Without a ``ttl``, a crash then leaks them. If the releasing task may be retried, use
                ``holding(detach=True)`` instead, because each plain ``release`` frees a permit.

        Returns:
            True if the permits were acquired, or False if they did not become free in time.

        Raises:
            ValueError: If ``n`` exceeds the total of a ``BoundedSemaphore``, or if ``detach`` is used on a semaphore
                with ``holders_only``.
        """
        call = current()
        call.name_caller(name)
        if type(blocking) is int and blocking > 1:
            raise TypeError(f"acquire({blocking}) would take one permit: write acquire(n={blocking}) for {blocking}")
        timeout_s = semaphore_timeout_s(timeout, blocking=blocking)
        n = at_least_one(n)
        ttl_s = None if ttl is None else time_limit_s(ttl, "ttl")
        self._check_within_bound(n)
        if detach and self._holders_only:
            raise ValueError("detach=True cannot be used with holders_only=True, since nobody could release the permit")
        check_may_acquire(call, self, timeout_s)
        if self._queue.head() is None and n <= self._value:
            self._grant(call, n, ttl_s, is_detached=detach)
            return True
        if timeout_s == 0:
            return False
        parked: bool = self._queue.park(self, timeout_s=timeout_s, payload=_PermitRequest(n, ttl_s, bool(detach)))
        return parked

    @method
    @with_block("acquire", "release", shared=("n",))
    def holding(
        self,
        timeout: Duration | None = None,
        *,
        n: int = 1,
        name: str | None = None,
        ttl: Duration | None = None,
        detach: bool = False,
    ) -> Grant[bool]:
        """Return a context manager that acquires permits with these options.

        Use it as ``with semaphore.holding(...):`` or with ``async with``, or call its ``acquire()`` and ``release()``.
        ``Semaphore.acquire`` describes the options in more detail.

        Args:
            timeout: The maximum time to wait, in seconds. None waits forever, and 0 does not wait.
            n: The number of permits, at least 1.
            name: A label for the holder, which ``inspect()`` shows.
            ttl: The grant's time to live, in seconds, or None for no limit.
            detach: Whether the grant outlives the caller's process or Ray task.

        Returns:
            A grant that is not acquired yet.

        Raises:
            CallTimeout: On entering the block, if the permits did not become free within ``timeout``.
            GrantLost: On leaving the block, if the permits were lost in the meantime.
        """
        raise OnlyByHandle

    @method
    @releases
    def release(self, n: int = 1, *, name: str | None = None) -> None:
        """Release permits, starting with the caller's own.

        If the calling process holds no permit, this frees the permit that has been held longest, preferring permits
        that were acquired outside a ``with`` block. That permit is not freed again when its holder exits.

        If no permits are held at all, the release is matched to a permit that was already reclaimed from a dead holder
        or an expired ``ttl``, and only logs a warning. If there is no such permit either, it adds a new permit.

        Which grant a plain release means is a guess once a grant has expired. To release in another process, use
        ``name`` or the value of ``holding``.

        Args:
            n: The number of permits, at least 1.
            name: Release permits of the grant that was acquired with this ``name``.

        Raises:
            GrantLost: If some of the permits belong, or could belong, to an expired grant. The others are released.
            RuntimeError: If the named grant has fewer than ``n`` permits, or if the semaphore has ``holders_only`` and
                the caller's process or Ray task holds fewer. Nothing is released.
            ValueError: If the release would exceed the total of a ``BoundedSemaphore``.
        """
        n = at_least_one(n)
        call = current()
        expiries = self._holdings.expiries
        block = block_of(call.owner)
        grants: list[UnreleasedGrant] = []
        if expiries is not None or name is not None or block.holder:  # The usual release needs no search.
            try:
                grants = select_grants(expiries, self._holdings.live_grants, name, is_release=True)
            except GrantLost:
                if name is not None:  # The named grant was already reclaimed, and this was its only release.
                    self._holdings.settle(n)
                raise
        if block.names_detached_grant:  # Free only what is left of that grant, which may be nothing.
            n = min(n, sum(grant.amount for grant in grants))
        elif block.is_named and not grants and call.effects.has_task_ended(call.owner.scope):
            raise too_late("release", "the Ray task that entered the block has ended")
        if name is not None and grants[0].amount < n:
            raise RuntimeError(f"cannot release {n} permits: the grant {name!r} has {grants[0].amount}")
        if expiries is not None and not grants and not block.is_named and not self._holders_only:
            self._refuse_overdue(call, n, expiries)
        # Permits of expired grants were already freed, so that part of the release is late and must free nothing.
        n_late = 0 if expiries is None else expiries.consume_expired(grants, n)
        if n_late:
            n_reclaimed = sum(grant.amount for grant in grants if grant.has_expired and awaits_release(grant.owner))
            self._holdings.settle(min(n_late, n_reclaimed))
        if block.is_named and block.is_exact:  # Others may have released a part of the grant.
            n_late += max(0, n - sum(grant.amount for grant in grants))
        if n > n_late:
            self._release(call, n - n_late, grants)
        if n_late:
            reasons = (grant.why for grant in grants if grant.has_expired)
            raise too_late("release", next(reasons, "others have released a part"))

    @method
    def extend(self, seconds: Duration, *, name: str | None = None) -> bool:
        """Renew the time to live (``ttl``) of a grant: the permits that one ``acquire`` has taken.

        Args:
            seconds: The new time to live, counted from now. It may be shorter than the remaining time.
            name: Selects the grant that was acquired with this ``name``. The default is the caller's grant.

        Returns:
            True.

        Raises:
            GrantLost: If the grant has already ended.
            RuntimeError: If the grant has no ``ttl``, or if the call could refer to more than one grant.
        """
        expiries = self._holdings.expiries
        grants = select_grants(expiries, self._holdings.live_grants, name)
        extend = prepare_extension(expiries, grants, seconds)
        extend()
        return True

    @method
    @awaits_loss
    def lost(self, *, name: str | None = None) -> bool:
        """Wait until a grant ends, and return whether its permits were lost rather than released.

        Args:
            name: Selects the grant that was acquired with this ``name``. The default is the caller's grant.

        Returns:
            False if the permits were released normally. True if their ``ttl`` expired, the holder's session or Ray task
            ended, or this process cannot renew its lease.

        Raises:
            RuntimeError: If there is no such grant.
        """
        grants = select_grants(self._holdings.expiries, self._holdings.live_grants, name)
        if not grants:
            raise RuntimeError("cannot await the loss of a permit that is not held")
        grant = grants[0]
        if grant.has_expired:
            return True
        key: GrantKey = grant.owner.scope, grant.owner.name, grant.number
        return cast("bool", self._watchers.park(self, payload=key))

    @method
    def resize(self, value: int) -> None:
        """Set the total number of permits.

        Holders keep their permits. If more than ``value`` permits are held, new callers wait until enough are released.
        Safe to retry.

        Args:
            value: The new total, including the permits that are currently held.
        """
        value = _checked_permits(value)
        current().effects.check_writable()
        current().effects.settings_changed(self.object_id)
        self._counts_signals = False
        if self._bound is not None:
            self._bound = value
            for waiter in self._queue.pop_if(lambda waiter: waiter.note.n > value):
                self._queue.wake(waiter, Raised(ValueError(_too_many(waiter.note.n, value))))
        self._value = value - self._holdings.total
        self._serve()

    def _settings(self) -> dict[str, Any]:
        """Return the constructor's arguments that ``resize`` changes, as they are now."""
        return {"value": self._value + self._holdings.total if self._bound is None else self._bound}

    @method
    @readonly
    def value(self) -> int:
        """Return the number of free permits, which is negative if more are held than ``resize`` now allows."""
        return self._value

    @method
    @readonly
    def locked(self) -> bool:
        """Return whether ``acquire`` would have to wait."""
        return self._value < 1 or len(self._queue) > 0

    @method
    @readonly
    def describe(self) -> str:
        """Return the semaphore's ``repr``, which shows the number of free permits."""
        return repr(self)

    # The hooks of ``Primitive``.

    @property
    @override
    def _GETS_ITEMS_BACK(self) -> bool:  # type: ignore[override]
        """Whether cancelling an ``acquire`` can return a signal. The second test covers a family without the flag."""
        return self._counts_signals or not (self._value or self._holdings.total)

    @override
    def _held(self) -> tuple[int, Iterable[Held]]:
        """Return the outstanding grants. The ``depth`` of each grant is its number of permits."""
        return self._holdings.held()

    @override
    def _contention(self) -> Contention | None:
        has_ttl = self._holdings.expiries is not None and self._holdings.expiries.is_running
        return Contention(self, self._needs(), has_ttl, may_be_signal=not self._holders_only) if self._queue else None

    def _needs(self) -> Iterator[tuple[Waiter, int]]:
        """Yield each waiter's shortfall of permits, including that of larger requests ahead of it without a timeout."""
        max_ahead = 0
        for waiter in self._queue:
            yield waiter, max(max_ahead, waiter.note.n) - self._value
            if not waiter.has_timeout:
                max_ahead = max(max_ahead, waiter.note.n)

    @override
    def _is_acquiring(self, waiter: Waiter) -> bool:
        return waiter.queue is self._queue and not waiter.note.is_detached

    @override
    def _head_of_line_blocker(self) -> tuple[Waiter, str] | None:
        first = self._queue.first()
        total = self._value + self._holdings.total
        # A semaphore without any permits waits for signals, or is closed on purpose.
        if first is None or self._counts_signals or not 0 < total < first.note.n:
            return None
        return first, f"asks for {first.note.n:,} permits, but the semaphore has only {total:,}"

    @override
    def _timed_out(self, waiter: Waiter) -> Any:
        """Serve the calls behind the waiter, which may want fewer permits."""
        self._serve()
        return False

    @override
    def _gone(self, waiter: Waiter) -> None:
        self._serve()

    @override
    def _undo_grant(self, grant: Any) -> None:
        """Free the permits of a cancelled call, even if a release was matched to its grant meanwhile."""
        current().effects.check_writable()
        # An int is the number of signals consumed. After a ``resize``, which set a new total, they are not restored.
        if type(grant) is int:
            self._free_permits(grant if self._counts_signals else 0)
            return
        permits, unmatched = self._holdings.undo(grant)  # ``unmatched``: its releases that match no other grant.
        settled = self._holdings.settle(unmatched)
        # Without this grant, a bounded or ``holders_only`` semaphore would have rejected the now unmatched releases, so
        # deduct all the permits that they added. Otherwise deduct only those that have now settled a reclaimed permit.
        adds_none = self._bound is not None or self._holders_only
        self._free_permits(permits - (unmatched if adds_none else settled))

    @override
    def _notify_loss(self, scope: Scope) -> None:
        self._notify_watchers(lambda key: key[0] == scope, is_lost=True)

    @override
    def _release_scope(self, scope: Scope) -> None:
        """Free the scope's permits."""
        self._free_permits(self._holdings.end(scope))

    @override
    def _is_as_new(self, new: Any) -> bool:
        expiries = self._holdings.expiries
        is_used = self._holdings.total or self._holdings.reclaimed or self._queue or self._watchers
        if is_used or (expiries is not None and not expiries.is_empty):
            return False
        if new._counts_signals and not self._counts_signals:
            return False
        return (self._value, self._bound, self._holders_only) == (new._value, new._bound, new._holders_only)

    def _refuse_overdue(self, call: CallContext, n: int, expiries: Expiries) -> None:
        """Raise GrantLost if a release that selects no grant may be late, after releasing any further permits."""
        is_holder = self._holdings.has_any((call.owner.scope,))  # Through another thread, task or job of its process.
        n_late = 0 if is_holder else expiries.consume_overdue(n)
        if n_late and self._holdings.total:  # Without a holder, the release harms nobody, and settles its permits.
            self._holdings.settle(n_late)
            if n > n_late:
                self._release(call, n - n_late, [])
            raise maybe_late()

    def _release(self, call: CallContext, n: int, grants: list[UnreleasedGrant]) -> None:
        """Validate a release of ``n`` permits, match it to grants (``grants`` first), and free the permits.

        Any part that merely settles reclaimed permits frees nothing, and causes a one-time warning.
        """
        is_foreign = any(grant.owner.scope != call.owner.scope for grant in grants)  # As when selected by name.
        if self._holders_only and (is_foreign or not self._holdings.has(call.owner.scope, n)):
            raise RuntimeError(f"cannot release {n} permits: this process or Ray task does not hold that many")
        # Releases that only settle reclaimed permits add none, so they do not count against the bound.
        if self._bound is not None and self._value + n - self._holdings.reclaimed > self._bound:
            raise ValueError("Semaphore released too many times")
        call.effects.check_writable()
        unmatched = self._holdings.match_release(call.owner, n, [grant.number for grant in reversed(grants)])
        settled = self._holdings.settle(unmatched) if unmatched else 0
        if settled and not self._has_warned:
            self._has_warned = True
            call.effects.capture_output(call, _RELEASED_TOO_LATE.encode(), is_stderr=True, kind=TextKind.WARNING)
        self._free_permits(n - settled)

    def _expire(self, owner: Owner, number: int) -> int:
        """Free the permits of a grant whose ``ttl`` has expired."""
        self._notify_watchers(lambda key: key == (owner.scope, owner.name, number), is_lost=True)
        permits = self._holdings.expire(number)
        self._free_permits(permits)
        return permits

    def _notify_watchers(self, is_over: Callable[[GrantKey], bool], *, is_lost: bool) -> None:
        """Reply to the calls of ``lost`` that watch a grant that ``is_over``."""
        for watcher in self._watchers.pop_if(lambda waiter: is_over(waiter.note)):
            self._watchers.wake(watcher, is_lost)

    def _check_within_bound(self, n: int) -> None:
        if self._bound is not None and n > self._bound:
            raise ValueError(_too_many(n, self._bound))

    def _grant(self, call: CallContext | Waiter, n: int, ttl_s: float | None, *, is_detached: bool) -> None:
        effects = current().effects
        effects.check_writable()
        self._value -= n
        if self._counts_signals and ttl_s is None and not is_detached and not block_of(call.owner).is_named:
            effects.record_grant(call.session, call.seq, self, n)
            return
        holder = detached(call.owner) if is_detached else call.owner
        effects.record_grant(call.session, call.seq, self, self._holdings.add(holder, n, ttl_s))

    def _free_permits(self, permits: int) -> None:
        self._value += permits
        if self._watchers:
            self._notify_watchers(lambda key: not self._holdings.has_any(key), is_lost=False)
        self._serve()

    def _serve(self) -> None:
        """Grant permits to the waiting calls in order, until one wants more than are free."""
        while self._value > 0 and (waiter := self._queue.head()) is not None and waiter.note.n <= self._value:
            self._queue.remove(waiter)
            self._grant(waiter, waiter.note.n, waiter.note.ttl_s, is_detached=waiter.note.is_detached)
            self._queue.wake(waiter, result=True)


@stored("BoundedSemaphore")
class BoundedSemaphore(Semaphore):
    """A semaphore that raises ValueError if it is released more often than it was acquired.

    Args:
        value: The total number of permits. ``resize`` changes it.
        holders_only: Whether a process or Ray task may release only the permits that it holds.

    Examples:
        ```python
        connections = concoord.BoundedSemaphore.remote(3)
        try:
            connections.release()
        except ValueError:
            print("released too often")  # released too often
        ```
    """

    def __init__(self, value: int = 1, holders_only: bool = False) -> None:
        super().__init__(value, holders_only=holders_only)
        self._bound = self._value


def _checked_permits(value: int) -> int:
    value = as_integer(value, "value")
    if value < 0:
        raise ValueError("semaphore initial value must be >= 0")
    return value


def _too_many(n: int, bound: int) -> str:
    return f"{n} permits can never be acquired at once: this semaphore has {bound}"
