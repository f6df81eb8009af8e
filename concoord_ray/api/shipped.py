"""The built-in classes (``concoord.Lock`` and so on), decorated with ``@replicated``, and ``MultiLock``."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Coroutine, Iterable, Mapping
from functools import partial
from typing import Any, Generic, TypeVar

from typing_extensions import override

from concoord_ray import objects
from concoord_ray.api.objects.decorator import replicated
from concoord_ray.client.context_managers import ContextManager, ForWith, Taking
from concoord_ray.client.pending_call import RELEASES
from concoord_ray.errors import NoSuchObject
from concoord_ray.executor.outgoing.handles import StoredBlock, StoredHandle, block_with, leave_block
from concoord_ray.inputs.durations import Duration
from concoord_ray.inputs.quoting import quoted
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.on_ray.caller.methods import Method
from concoord_ray.protocol.commands import BlockCalls
from concoord_ray.runtime.methods import FencedGrant

R = TypeVar("R")


def _decorated(plain: type) -> Any:
    return replicated(objects.SUBCLASSES[plain])


AtomicLong = _decorated(objects.AtomicLong)
AtomicReference = _decorated(objects.AtomicReference)
Barrier = _decorated(objects.Barrier)
BoundedSemaphore = _decorated(objects.BoundedSemaphore)
Condition = _decorated(objects.Condition)
CountDownLatch = _decorated(objects.CountDownLatch)
Counter = _decorated(objects.Counter)
Election = _decorated(objects.Election)
Event = _decorated(objects.Event)
LifoQueue = _decorated(objects.LifoQueue)
Lock = _decorated(objects.Lock)
Map = _decorated(objects.Map)
PriorityQueue = _decorated(objects.PriorityQueue)
Queue = _decorated(objects.Queue)
RLock = _decorated(objects.RLock)
RWLock = _decorated(objects.RWLock)
RateLimiter = _decorated(objects.RateLimiter)
Semaphore = _decorated(objects.Semaphore)
Set = _decorated(objects.Set)
WorkQueue = _decorated(objects.WorkQueue)

_ALL_LOCKS = BlockCalls("acquire_all", "release_all", "token", parameters=("timeout", "name", "ttl"))


class _Given(Generic[R]):
    """A handle's ``Method`` with its first arguments bound, like ``functools.partial``."""

    def __init__(self, method: Method[..., R], *args: Any) -> None:
        self._method = method
        self._args = args

    def __call__(self, *args: Any, **kwargs: Any) -> R:
        return self._method(*self._args, *args, **kwargs)

    def aio(self, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, R]:
        return self._method.aio(*self._args, *args, **kwargs)

    def remote(self, *args: Any, **kwargs: Any) -> Any:
        return self._method.remote(*self._args, *args, **kwargs)

    def options(self, *, timeout: Duration | None = None, idempotency_key: str | None = None) -> _Given[R]:
        return _Given(self._method.options(timeout=timeout, idempotency_key=idempotency_key), *self._args)


def _named_lock(name: str, ensemble: str | None) -> Any:
    """Return the handle of the Lock with this name, which is created if it does not exist."""
    return Lock.options(name=name, ensemble=ensemble, get_if_exists=True).remote()


class MultiLock(ContextManager):
    """Several distributed locks that are acquired atomically, without risk of deadlock.

    A MultiLock acquires none of its locks until all are free, so the order in which processes list them does not
    matter. While it waits, other callers can still acquire the individual locks, so it can starve if they are in
    constant use. All locks get the same fencing token, which ``with MultiLock([a, b]) as token:`` yields.

    It is not reentrant: acquiring it raises RuntimeError if the caller already holds one of its RLocks. Call its
    methods like those of a handle: ``acquire()``, ``await acquire.aio()`` or ``acquire.remote()``.

    Args:
        locks: Handles of Locks or RLocks in one ensemble, or names. Each name is looked up with a blocking call, and a
            ``Lock`` is created if the name does not exist.
        ensemble: The name of the ensemble in which to look up names. None uses the default ensemble.

    Raises:
        TypeError: If an element of ``locks`` is neither a lock's handle nor a name.
        ValueError: If ``locks`` is empty.

    Examples:
        ```python
        a, b = concoord.Lock.remote(), concoord.Lock.remote()
        with concoord.MultiLock([a, b]):
            print(a.locked(), b.locked())  # True True
        ```
    """

    def __init__(self, locks: Iterable[Handle[Any] | objects.Lock | str], *, ensemble: str | None = None) -> None:
        super().__init__()
        if isinstance(locks, str):  # A string would be iterated as one name per character.
            raise TypeError(f"MultiLock({quoted(locks)}): give a list of locks or names")
        handles = [_named_lock(lock, ensemble) if isinstance(lock, str) else lock for lock in locks]
        if not handles:
            raise ValueError("MultiLock([]): give at least one lock")
        for handle in handles:
            if not hasattr(handle, "acquire_all"):
                raise TypeError(f"MultiLock takes handles of Locks and RLocks, and names, not {quoted(handle)}")
        #: Every call is sent to the first lock, with the other locks as an argument.
        self._first: Any = handles[0]
        self._others: list[Any] = handles[1:]
        # A ``StoredHandle`` means that we run inside a replicated method, on a replica. There is no client there, so
        # switch to the subclass whose ``with`` makes its calls from within the state machine.
        if type(self._first) is StoredHandle:
            self.__class__ = _MultiLockInMethod

    def __repr__(self) -> str:
        return f"<MultiLock of {[self._first, *self._others]}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return MultiLock, ([self._first, *self._others],)

    @property
    def acquire(self) -> _Given[bool]:
        """Acquire all locks. Takes ``blocking``, ``timeout``, ``name`` and ``ttl``, like ``Lock.acquire``."""
        fenced = False
        return _Given(self._first.acquire_all, self._others, fenced)

    @property
    def acquire_fenced(self) -> _Given[int]:
        """Acquire all locks, and return the fencing token, or 0 on timeout. Takes the arguments of ``acquire``."""
        fenced = True
        return _Given(self._first.acquire_all, self._others, fenced)

    @property
    def release(self) -> _Given[None]:
        """Release all locks. Takes ``token`` or ``name``, like ``Lock.release``.

        If some locks are no longer held, the others are released, and then GrantLost or RuntimeError is raised.
        """
        return _Given(self._first.release_all, self._others)

    @property
    def extend(self) -> _Given[bool]:
        """Renew the ``ttl`` of all locks. Takes ``seconds``, and ``token`` or ``name``, like ``Lock.extend``.

        If any lock was lost, GrantLost is raised, and no lock is renewed.
        """
        return _Given(self._first.extend_all, self._others)

    @property
    def holding(self) -> Callable[..., FencedGrant]:
        """Hold all locks in a ``with`` block, which yields one fencing token.

        The arguments ``timeout``, ``name`` and ``ttl``, and the errors, are those of ``Lock.holding``.
        """
        return ForWith(self, "holding", _ALL_LOCKS)

    @override
    def concoord_taking(self) -> Taking:
        return self.concoord_taking_by(_ALL_LOCKS, {})

    @override
    def concoord_taking_by(self, calls: BlockCalls, kwargs: Mapping[str, Any]) -> Taking:
        first: Handle[Any] = self._first
        taking = first.concoord_taking_by(calls, kwargs)._replace(args=(self._others,), release_each=self._release_each)
        return taking._replace(objects=[lock.concoord_info() for lock in (first, *self._others)])

    def _release_each(self, token: int) -> None:
        """Release each lock that still has this token, without waiting. The other locks' errors are ignored."""
        with contextlib.suppress(NoSuchObject):  # The whole ensemble is gone.
            for lock in (self._first, *self._others):
                client, make = lock.concoord_caller()
                client.submit(make("release", (), {"token": token}), flags=RELEASES)


class _MultiLockInMethod(MultiLock):
    """A ``MultiLock`` that was created in, or passed to, a replicated method."""

    @property
    def _block(self) -> StoredBlock:
        return StoredBlock(self._first, _ALL_LOCKS, self._others)

    @property
    @override
    def holding(self) -> Any:
        return partial(block_with, self._block, "holding")

    def __enter__(self) -> Any:
        self._block.__enter__()

    def __aenter__(self) -> Any:
        return self._block.enter(self)

    def __aexit__(self, *exception: Any) -> Any:
        return leave_block(self._first, self, exception[1])
