"""Locks, conditions and queues for the processes of a cluster: those of ``threading`` and ``queue``, and a few more.

Each class gives callers a primitive of ``threadingobject``, which has the invariants. All calls are served first come,
first served. When a process or Ray task ends, what it held is released, and its waiting calls leave the queues.

Locks guarantee the order of grants, and a token that grows with each grant, but not that a paused process stops
writing: pass the token to whatever the lock protects, and refuse older tokens there.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Generic, TypeVar

from concoord_ray.objects.locks import (
    DBarrier,
    DCondition,
    DCountDownLatch,
    DEvent,
    DLock,
    DMultiLock,
    DRLock,
    DRWLock,
    Mode,
)
from concoord_ray.objects.queues import DLifoQueue, DPriorityQueue, DQueue
from concoord_ray.objects.rate_limiter import DRateLimiter
from concoord_ray.objects.semaphores import DBoundedSemaphore, DSemaphore
from concoord_ray.protocol.reports import Holder, Inspection, Waiting
from concoord_ray.runtime.context import current
from concoord_ray.runtime.methods import (
    Block,
    OnlyByHandle,
    awaits_loss,
    blocking,
    gives_back,
    in_caller,
    readonly,
    takes,
)

T = TypeVar("T")


class Lock:
    """A mutual exclusion lock, granted first come, first served. Any process may release it, as in ``threading``.

    When a process ends, the locks that it holds are released: at once if its end is noticed, else within
    ``session_ttl_s``. Retries are safe: a retried call takes or releases the lock once.

    Use ``with lock as token:``, or with arguments ``with lock.holding(timeout=5, name="nightly build") as token:``.
    """

    def __init__(self) -> None:
        self._concoord_mutex = DLock()

    def __repr__(self) -> str:
        return repr(self._concoord_mutex)

    @takes
    def acquire(
        self, blocking: bool = True, timeout: float = -1, *, name: str | None = None, linger: float = 0.0
    ) -> bool:
        """Acquire the lock. Return True, or False if it is not free, or not within ``timeout`` seconds.

        ``inspect()`` shows the caller by its ``name``. With ``linger``, the lock stays taken for that many seconds
        after the caller's process or Ray task has ended without releasing it. Meanwhile only a caller of the same
        ``name`` gets it, at once and with a new token: the same program, started again.
        """
        current().name_caller(name)
        return self._concoord_mutex.acquire(blocking=blocking, timeout=timeout, linger=linger)

    @takes
    def acquire_fenced(
        self, blocking: bool = True, timeout: float = -1, *, name: str | None = None, linger: float = 0.0
    ) -> int:
        """Like ``acquire``, but return the grant's fencing token, or 0 if the lock was not granted."""
        current().name_caller(name)
        return self._concoord_mutex.acquire_fenced(blocking=blocking, timeout=timeout, linger=linger)

    @in_caller
    def holding(self, timeout: float | None = None, *, name: str | None = None, linger: float = 0.0) -> Block[int]:
        """Use as ``with lock.holding(...) as token:``, or with ``async with``, to pass arguments to ``with lock``.

        Raises CallTimeout after ``timeout`` seconds of waiting; the other arguments are those of ``acquire``.
        """
        raise OnlyByHandle

    @gives_back
    def release(self, token: int | None = None) -> None:
        """Release the lock. Raises RuntimeError if it is not locked, or if ``token`` is not the present grant's."""
        self._concoord_mutex.release(token=token)

    @readonly
    def locked(self) -> bool:
        """Return whether the lock is held."""
        return self._concoord_mutex.locked()

    @awaits_loss
    def lost(self, token: int | None = None) -> bool:
        """Wait until a grant ends: the one with this ``token``, or by default the present one of the caller's process.

        Return True if it was taken away (its session expired, its Ray task ended, ``force_release``), or if this
        process cannot keep its lease; False if it was released. Raises RuntimeError if there is no such grant.
        """
        return self._concoord_mutex.lost(token=token)

    def force_release(self) -> bool:
        """Release the lock for its holder, whose token is stale from then on. Return False if nobody holds it."""
        return self._concoord_mutex.force_release()

    @readonly
    def inspect(self) -> Inspection:
        """Return who holds the lock, since when and with which token, and who waits."""
        return self._concoord_mutex.inspect()

    # ``MultiLock`` calls these on the first of its locks.

    @takes
    def acquire_all(
        self,
        others: Iterable[Any],
        fenced: bool = True,
        blocking: bool = True,
        timeout: float = -1,
        *,
        name: str | None = None,
    ) -> int:
        """Acquire this lock and the others, all or none. Return one token for all (True if not ``fenced``), or 0."""
        current().name_caller(name)
        locks = DMultiLock([self, *others])
        return (locks.acquire_fenced if fenced else locks.acquire)(blocking=blocking, timeout=timeout)

    @gives_back
    def release_all(self, others: Iterable[Any], token: int | None = None) -> None:
        """Release this lock and the others. If one was not held any more, release the others and raise RuntimeError."""
        DMultiLock([self, *others]).release(token=token)


class RLock(Lock):
    """A re-entrant lock: its owner may acquire it again, and must release it as often. Only its owner may release it.

    An owner is what a thread is to ``threading``: a thread of one process, or an asyncio task in it, within the Ray
    task that it runs for. All levels of one holding have one token.
    """

    def __init__(self) -> None:
        self._concoord_mutex = DRLock()


class RWLock:
    """A read-write lock, granted strictly in order of arrival. Its owners are those of ``RLock``.

    It is not re-entrant: acquiring it again, to read or to write, while holding it or waiting for it is a RuntimeError.
    """

    def __init__(self) -> None:
        self._lock = DRWLock()

    def __repr__(self) -> str:
        return repr(self._lock)

    @takes
    def acquire_read(self, blocking: bool = True, timeout: float = -1, *, name: str | None = None) -> bool:
        """Acquire the lock to read, together with other readers. Return True, or False after ``timeout`` seconds.

        ``inspect()`` shows the caller by its ``name``.
        """
        current().name_caller(name)
        return self._lock.acquire(Mode.READ, blocking=blocking, timeout=timeout)

    @gives_back
    def release_read(self) -> None:
        """Release the lock after reading. Raises RuntimeError if the caller does not hold it for reading."""
        self._lock.release(Mode.READ)

    @takes
    def acquire_write(self, blocking: bool = True, timeout: float = -1, *, name: str | None = None) -> bool:
        """Acquire the lock to write, alone. Return True, or False after ``timeout`` seconds.

        ``inspect()`` shows the caller by its ``name``.
        """
        current().name_caller(name)
        return self._lock.acquire(Mode.WRITE, blocking=blocking, timeout=timeout)

    @gives_back
    def release_write(self) -> None:
        """Release the lock after writing. Raises RuntimeError if the caller does not hold it for writing."""
        self._lock.release(Mode.WRITE)

    @in_caller
    def read(self, timeout: float | None = None, *, name: str | None = None) -> Block[bool]:
        """Use as ``with rw.read():``, or with ``async with``. Raises CallTimeout after waiting ``timeout`` seconds."""
        raise OnlyByHandle

    @in_caller
    def write(self, timeout: float | None = None, *, name: str | None = None) -> Block[bool]:
        """Use as ``with rw.write():``, or with ``async with``. Raises CallTimeout after waiting ``timeout`` seconds."""
        raise OnlyByHandle

    @readonly
    def inspect(self) -> Inspection:
        """Return who holds the lock, since when, and who waits."""
        return self._lock.inspect()


class Semaphore:
    """A counting semaphore, granted first come, first served.

    When a process or Ray task ends, its permits are returned: at once if the end is noticed, else within
    ``session_ttl_s``.

    As in ``threading``, any process may release. If it holds no permit itself, it returns the one that has been held
    longest, which is then not returned again when its holder ends; if none is held, the release adds a permit. With
    ``holders_only=True`` a process or Ray task can release only what it holds.
    """

    def __init__(self, value: int = 1, holders_only: bool = False) -> None:
        self._semaphore = DSemaphore(value, holders_only=holders_only)

    def __repr__(self) -> str:
        return repr(self._semaphore)

    @takes
    def acquire(
        self, blocking: bool = True, timeout: float | None = None, n: int = 1, *, name: str | None = None
    ) -> bool:
        """Acquire ``n`` permits at once. Return True, or False if they are not free, or not within ``timeout`` seconds.

        Later calls wait behind one that wants many permits. Raises ValueError if a BoundedSemaphore can never have
        ``n``. ``inspect()`` shows the caller by its ``name``.
        """
        current().name_caller(name)
        return self._semaphore.acquire(blocking=blocking, timeout=timeout, n=n)

    @in_caller
    def holding(self, timeout: float | None = None, *, n: int = 1, name: str | None = None) -> Block[bool]:
        """Use as ``with semaphore.holding(...):``, or with ``async with``, to pass arguments to ``with semaphore``.

        Raises CallTimeout after ``timeout`` seconds of waiting.
        """
        raise OnlyByHandle

    @gives_back
    def release(self, n: int = 1) -> None:
        """Release ``n`` permits. Raises ValueError if ``n`` is below one.

        With ``holders_only``, raises RuntimeError, and releases nothing, if the caller's process or Ray task holds
        fewer.
        """
        self._semaphore.release(n=n)

    def resize(self, value: int) -> None:
        """Set the total number of permits, including those that are held. A retry is safe.

        Nobody loses a permit: if more are held, none is free until enough of them are released.
        """
        self._semaphore.resize(value)

    @readonly
    def value(self) -> int:
        """Return how many permits are free; below zero if more are held than ``resize`` has left."""
        return self._semaphore.value()

    @readonly
    def locked(self) -> bool:
        """Return whether ``acquire`` would have to wait."""
        return self._semaphore.locked()

    @readonly
    def describe(self) -> str:
        """Return the semaphore's repr, with its count."""
        return repr(self)

    @readonly
    def inspect(self) -> Inspection:
        """Return who holds permits, since when, and who waits. ``depth`` is how many permits one call took."""
        return self._semaphore.inspect()


class BoundedSemaphore(Semaphore):
    """A semaphore that never has more permits than at first: releasing too many raises ValueError."""

    def __init__(self, value: int = 1, holders_only: bool = False) -> None:
        self._semaphore = DBoundedSemaphore(value, holders_only=holders_only)


class RateLimiter:
    """Grants ``rate`` permits a second, first come, first served, and saves up to ``burst`` that were not used.

    No ``t`` seconds have grants of more than ``burst + rate * t`` permits, also across changes of leader. A grant can
    be a millisecond or two late, and only the burst makes up for that: above 50 a second, give it ``rate / 50``.
    """

    def __init__(self, rate: float, burst: int = 1) -> None:
        self._limiter = DRateLimiter(rate, burst)

    def __repr__(self) -> str:
        return repr(self._limiter)

    @takes
    def acquire(self, n: int = 1, blocking: bool = True, timeout: float | None = None) -> bool:
        """Use up ``n`` permits. Return True, or False if they are not there, or not within ``timeout`` seconds.

        Permits are never released, not even those of a call that is cancelled after its grant. Raises ValueError if
        ``n`` is more than ``burst``.
        """
        return self._limiter.acquire(n, blocking, timeout)

    @readonly
    def inspect(self) -> Inspection:
        """Return who waits."""
        return self._limiter.inspect()


class Condition:
    """A condition variable. ``lock`` is the handle of a Lock or RLock, which may be shared; by default its own RLock.

    Waiting calls are notified first come, first served.
    """

    def __init__(self, lock: Any = None) -> None:
        self._condition = DCondition(lock)

    def __repr__(self) -> str:
        return repr(self._condition)

    @takes
    def acquire(self, blocking: bool = True, timeout: float = -1, *, name: str | None = None) -> bool:
        """Acquire the condition's lock. Return True, or False if it did not become free within ``timeout`` seconds.

        ``inspect()`` shows the caller by its ``name``.
        """
        current().name_caller(name)
        return self._condition.acquire(blocking=blocking, timeout=timeout)

    @gives_back
    def release(self) -> None:
        """Release the condition's lock. Raises RuntimeError if the caller does not own it."""
        self._condition.release()

    @readonly
    def locked(self) -> bool:
        """Return whether the condition's lock is held."""
        return self._condition.locked()

    @takes
    def wait(self, timeout: float | None = None) -> bool:
        """Release the lock, with all its levels, and wait for a notification; own the lock again on return.

        Return True, or False if no notification came within ``timeout`` seconds. Raises RuntimeError if the caller does
        not own the lock. A cancelled wait leaves its caller without the lock.
        """
        return self._condition.wait(timeout=timeout)

    @in_caller
    def wait_for(self, predicate: Callable[[], Any], timeout: float | None = None) -> Any:
        """Wait until ``predicate()``, which runs in the caller's process, is true; return its last value.

        As in ``threading``, this is a loop of ``wait`` calls over at most ``timeout`` seconds.
        """
        raise OnlyByHandle

    def notify(self, n: int = 1) -> None:
        """Wake up to ``n`` waiting calls. Raises RuntimeError if the caller does not own the lock."""
        self._condition.notify(n=n)

    def notify_all(self) -> None:
        """Wake all waiting calls. Raises RuntimeError if the caller does not own the lock."""
        self._condition.notify_all()

    notifyAll = notify_all  # noqa: N815  # The name in ConCoord, and in threading up to Python 3.9.

    @readonly
    def inspect(self) -> Inspection:
        """Return who holds the lock, and who waits for a notification."""
        return self._condition.inspect()


class Barrier:
    """A reusable barrier for ``parties`` callers. ``timeout`` is the default of ``wait``, in seconds.

    ``threading``'s ``action`` is left to the caller: the one that gets 0 from ``wait`` can run it.
    """

    def __init__(self, parties: int, timeout: float | None = None) -> None:
        self._barrier = DBarrier(parties, timeout)

    def __repr__(self) -> str:
        return repr(self._barrier)

    @blocking
    def wait(self, timeout: float | None = None) -> int:
        """Wait until all parties have called. Return a different number to each, from 0 to ``parties`` - 1.

        Raises ``threading.BrokenBarrierError`` if the barrier is broken, or is broken or reset meanwhile. A wait that
        times out breaks it for all. A wait that is cancelled, or whose process ends, only leaves one waiter fewer. If
        all had called by then, the others have continued, and nobody else gets its number.
        """
        return self._barrier.wait(timeout=timeout)

    def reset(self) -> None:
        """Reset the barrier to its first state. Waiting calls raise BrokenBarrierError."""
        self._barrier.reset()

    def abort(self) -> None:
        """Break the barrier for all waiting and future calls, until it is reset."""
        self._barrier.abort()

    @readonly
    def parties(self) -> int:
        """Return how many callers the barrier is for."""
        return self._barrier.parties

    @readonly
    def n_waiting(self) -> int:
        """Return how many callers wait now."""
        return self._barrier.n_waiting

    @readonly
    def broken(self) -> bool:
        """Return whether the barrier is broken, and has to be reset."""
        return self._barrier.broken

    @readonly
    def inspect(self) -> Inspection:
        """Return who waits."""
        return self._barrier.inspect()


class Event:
    """A flag that calls can wait for. It stays set when the process that set it ends."""

    def __init__(self) -> None:
        self._event = DEvent()

    def __repr__(self) -> str:
        return repr(self._event)

    @readonly
    def is_set(self) -> bool:
        """Return whether the flag is set."""
        return self._event.is_set()

    def set(self) -> None:
        """Set the flag, and wake all waiting calls."""
        self._event.set()

    def clear(self) -> None:
        """Clear the flag."""
        self._event.clear()

    @blocking
    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the flag is set. Return True, or False after ``timeout`` seconds."""
        return self._event.wait(timeout=timeout)

    @readonly
    def inspect(self) -> Inspection:
        """Return who waits."""
        return self._event.inspect()


class CountDownLatch:
    """A latch that opens when its count reaches zero, and stays open until a new count is set."""

    def __init__(self, count: int) -> None:
        self._latch = DCountDownLatch(count)

    def __repr__(self) -> str:
        return repr(self._latch)

    def count_down(self, n: int = 1) -> int:
        """Lower the count by ``n``, but not below zero, and return the new count."""
        return self._latch.count_down(n=n)

    def try_set_count(self, count: int) -> bool:
        """Set a new count if the present one is zero, and return True. Else change nothing, and return False.

        Raises ValueError if ``count`` is below zero.
        """
        return self._latch.try_set_count(count)

    @blocking
    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the count is zero. Return True, or False after ``timeout`` seconds."""
        return self._latch.wait(timeout=timeout)

    @readonly
    def count(self) -> int:
        """Return the count."""
        return self._latch.count

    @readonly
    def inspect(self) -> Inspection:
        """Return who waits."""
        return self._latch.inspect()


class Election:
    """A leader election. Candidates lead in order of arrival, each with a fencing token above all earlier ones.

    A leader leads until it resigns or its process ends. As with locks, a paused leader does not know that it has lost
    the leadership: pass its token with every write, and refuse older tokens there.
    """

    def __init__(self) -> None:
        self._lock = DLock()

    @takes
    def campaign(self, timeout: float = -1, *, name: str | None = None, linger: float = 0.0) -> int:
        """Wait to lead. Return this leadership's fencing token, or 0 if it did not begin within ``timeout`` seconds.

        ``leader()`` and ``candidates()`` show the caller by its ``name``. With ``linger``, nobody else leads for that
        many seconds after the caller's process has ended, except a candidate of the same ``name``, which leads at once.
        """
        current().name_caller(name)
        return self._lock.acquire_fenced(timeout=timeout, linger=linger)

    @in_caller
    def leading(self, timeout: float | None = None, *, name: str | None = None, linger: float = 0.0) -> Block[int]:
        """Use as ``with election.leading() as token:`` to wait to lead, and to resign at the end of the block.

        It also works with ``async with``. Raises CallTimeout after ``timeout`` seconds of waiting; the other arguments
        are those of ``campaign``.
        """
        raise OnlyByHandle

    @gives_back
    def resign(self, token: int) -> None:
        """Resign. Raises RuntimeError if the leadership with this token is over already."""
        self._lock.release(token=token)

    @awaits_loss
    def lost(self, token: int) -> bool:
        """Wait until a leadership ends. Return True if it was taken away, False if its leader resigned."""
        return self._lock.lost(token=token)

    @readonly
    def leader(self) -> Holder | None:
        """Return who leads, since when and with which token; None if nobody does."""
        return next(iter(self._lock.inspect().holders), None)

    @readonly
    def candidates(self) -> tuple[Waiting, ...]:
        """Return who waits to lead, in order."""
        return self._lock.inspect().waiting


class Queue(Generic[T]):
    """A first-in, first-out queue of at most ``maxsize`` items; zero or less means no limit.

    Each item is taken exactly once, however often the call is retried, and is then gone. With ``redeliver=True`` an
    item belongs to its taker until that one calls ``task_done``. If the taker's process or Ray task ends before, the
    item returns to its place for the next taker: so it is processed at least once. ``inspect`` shows who has unfinished
    items.

    Keep items small: each is part of the replicated state, which cannot hold an ObjectRef. Pass large data by a path or
    a key.
    """

    def __init__(self, maxsize: int = 0, redeliver: bool = False) -> None:
        self._queue = DQueue(maxsize, redeliver=redeliver)

    def __repr__(self) -> str:
        return repr(self._queue)

    @blocking
    def put(self, item: T, block: bool = True, timeout: float | None = None) -> None:
        """Add an item; wait until there is room.

        Raises ``queue.Full`` if there is no room, or none within ``timeout`` seconds, and ShutDown (``queue.ShutDown``
        since Python 3.13) after ``shutdown``. A cancelled put removes the item again, unless it was taken already.
        """
        return self._queue.put(item, block=block, timeout=timeout)

    @blocking
    def put_many(self, items: Iterable[T], block: bool = True, timeout: float | None = None) -> None:
        """Add all items at once; wait until there is room for all. Errors are those of ``put``.

        Raises ValueError if there are more than ``maxsize``.
        """
        return self._queue.put_many(items, block=block, timeout=timeout)

    @takes
    def get(self, block: bool = True, timeout: float | None = None) -> T:
        """Take the next item; wait until there is one.

        Raises ``queue.Empty`` if there is none, or none within ``timeout`` seconds, and ShutDown if there is none after
        ``shutdown``. A cancelled get returns the item to its place.
        """
        item: T = self._queue.get(block=block, timeout=timeout)
        return item

    @takes
    def get_many(self, n: int, block: bool = True, timeout: float | None = None) -> list[T]:
        """Take up to ``n`` items as a list. Like ``get``, it waits for the first, but not for more."""
        return self._queue.get_many(n, block=block, timeout=timeout)

    @blocking
    def put_nowait(self, item: T) -> None:
        """Same as ``put(item, block=False)``."""
        self._queue.put(item, block=False)

    @takes
    def get_nowait(self) -> T:
        """Same as ``get(block=False)``."""
        item: T = self._queue.get(block=False)
        return item

    @gives_back
    def task_done(self, n: int = 1) -> None:
        """Report that one taken item, or ``n`` of them, are done; ``join`` waits for that.

        In a queue with ``redeliver`` these are the items that the caller's thread or asyncio task took first, or else
        its process or Ray task. Raises ValueError, and changes nothing, if the caller has fewer unfinished items: when
        its session expires, they are given to others.
        """
        self._queue.task_done(n=n)

    @blocking
    def join(self) -> None:
        """Wait until ``task_done`` was called for every item that was put.

        Items taken by a process that died are never done, unless the queue has ``redeliver``. Limit the waiting with
        ``join.options(timeout=...)``.
        """
        return self._queue.join()

    def shutdown(self, immediate: bool = False) -> None:
        """Shut down the queue: from now on ``put`` raises ShutDown, and so does ``get`` when no item is left.

        This applies to waiting calls too. With ``immediate=True`` the remaining items are dropped. In a queue with
        ``redeliver``, ``get`` still waits while another process has unfinished items, since they may come back.
        """
        self._queue.shutdown(immediate=immediate)

    @readonly
    def qsize(self) -> int:
        """Return the number of items."""
        return len(self._queue)

    @readonly
    def empty(self) -> bool:
        """Return whether the queue is empty."""
        return len(self._queue) == 0

    @readonly
    def full(self) -> bool:
        """Return whether the queue is full."""
        return self._queue.full()

    @readonly
    def inspect(self) -> Inspection:
        """Return who has unfinished items that may come back, and who waits: for items, for room, or in ``join``."""
        return self._queue.inspect()


class LifoQueue(Queue[T]):
    """Like ``Queue``, but the item put last is taken first."""

    def __init__(self, maxsize: int = 0, redeliver: bool = False) -> None:
        self._queue = DLifoQueue(maxsize, redeliver=redeliver)


class PriorityQueue(Queue[T]):
    """Like ``Queue``, but the smallest item is taken first, and the first put among equal ones.

    Items are compared by ``<``, for example as tuples ``(priority, data)``. If a comparison raises, so does the ``put``
    of the later item, which is not added.
    """

    def __init__(self, maxsize: int = 0, redeliver: bool = False) -> None:
        self._queue = DPriorityQueue(maxsize, redeliver=redeliver)
