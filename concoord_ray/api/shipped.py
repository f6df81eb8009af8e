"""Make the package's own objects replicated, with handle types for type checkers.

To these a shipped class is also the type of its handles, as in ``typed``. At run time every handle is a plain
``Handle``; a new method needs a line here only for its types.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar, overload

from concoord_ray import objects
from concoord_ray.api.decorator import Options, ReplicatedClass, replicated
from concoord_ray.api.handle import Handle, Method
from concoord_ray.api.typed import Typed
from concoord_ray.client.blocks import ContextManager, Taking
from concoord_ray.objects import subclasses

P = ParamSpec("P")
R = TypeVar("R")


if TYPE_CHECKING:
    import typing_extensions
    from ray import ObjectRef
    from typing_extensions import Self, Unpack

    K = typing_extensions.TypeVar("K", default=Any)
    V = typing_extensions.TypeVar("V", default=Any)

    def _method(of: Callable[Concatenate[Any, P], R]) -> Method[P, R]: ...

    # Containers declare their methods in ``__init__``: pyright fills in type arguments only for instance attributes.
    def _bound(of: Callable[P, R]) -> Method[P, R]: ...

    class NoSuchMethod:
        """The type of a misspelled method."""

    class _Shipped(Handle[Any], Typed):
        def __getattr__(self, name: str) -> NoSuchMethod: ...  # type: ignore[override]

    class _Container(_Shipped):
        """With the signatures of ``Typed``, mypy would not default to ``Any`` for ``Queue.remote()``."""

        @classmethod
        def remote(cls, /, *args: Any, **kwargs: Any) -> Self: ...

        @classmethod
        async def aio(cls, /, *args: Any, **kwargs: Any) -> Self: ...

        @classmethod
        def options(cls, /, **options: Unpack[Options]) -> ReplicatedClass[..., Self]: ...  # type: ignore[override]

    class _Get(Method[..., V | None], Generic[K, V]):
        @overload
        def __call__(self, key: K, default: None = None) -> V | None: ...

        @overload
        def __call__(self, key: K, default: V) -> V: ...

        def __call__(self, key: K, default: Any = None) -> Any: ...

        def remote(self, key: K | ObjectRef[K], default: V | ObjectRef[V] | None = None) -> ObjectRef[V | None]: ...

        async def aio(self, key: K, default: V | None = None) -> V | None: ...

        def options(self, *, timeout: float | None = None, **of_ray: Any) -> Self: ...

    class Counter(_Shipped):
        def __init__(self, value: int = 0) -> None: ...

        increment = _method(objects.Counter.increment)
        decrement = _method(objects.Counter.decrement)
        getvalue = _method(objects.Counter.getvalue)

    class Lock(_Shipped):
        def __init__(self) -> None: ...

        acquire = _method(objects.Lock.acquire)
        acquire_fenced = _method(objects.Lock.acquire_fenced)
        release = _method(objects.Lock.release)
        locked = _method(objects.Lock.locked)
        lost = _method(objects.Lock.lost)
        force_release = _method(objects.Lock.force_release)
        holding = _method(objects.Lock.holding)
        inspect = _method(objects.Lock.inspect)
        acquire_all = _method(objects.Lock.acquire_all)
        release_all = _method(objects.Lock.release_all)

        def __enter__(self) -> int: ...

        async def __aenter__(self) -> int: ...

    class Semaphore(_Shipped):
        def __init__(self, value: int = 1, holders_only: bool = False) -> None: ...

        acquire = _method(objects.Semaphore.acquire)
        release = _method(objects.Semaphore.release)
        holding = _method(objects.Semaphore.holding)
        resize = _method(objects.Semaphore.resize)
        value = _method(objects.Semaphore.value)
        locked = _method(objects.Semaphore.locked)
        describe = _method(objects.Semaphore.describe)
        inspect = _method(objects.Semaphore.inspect)

        def __enter__(self) -> bool: ...

        async def __aenter__(self) -> bool: ...

    class Condition(_Shipped):
        def __init__(self, lock: Any = None) -> None: ...

        acquire = _method(objects.Condition.acquire)
        release = _method(objects.Condition.release)
        locked = _method(objects.Condition.locked)
        wait = _method(objects.Condition.wait)
        wait_for = _method(objects.Condition.wait_for)
        notify = _method(objects.Condition.notify)
        notify_all = _method(objects.Condition.notify_all)
        notifyAll = _method(objects.Condition.notifyAll)  # noqa: N815  # See there.
        inspect = _method(objects.Condition.inspect)

        def __enter__(self) -> bool: ...

        async def __aenter__(self) -> bool: ...

    class Barrier(_Shipped):
        def __init__(self, parties: int, timeout: float | None = None) -> None: ...

        wait = _method(objects.Barrier.wait)
        reset = _method(objects.Barrier.reset)
        abort = _method(objects.Barrier.abort)
        parties = _method(objects.Barrier.parties)
        n_waiting = _method(objects.Barrier.n_waiting)
        broken = _method(objects.Barrier.broken)
        inspect = _method(objects.Barrier.inspect)

    class Event(_Shipped):
        def __init__(self) -> None: ...

        is_set = _method(objects.Event.is_set)
        set = _method(objects.Event.set)
        clear = _method(objects.Event.clear)
        wait = _method(objects.Event.wait)
        inspect = _method(objects.Event.inspect)

    class RWLock(_Shipped):
        def __init__(self) -> None: ...

        acquire_read = _method(objects.RWLock.acquire_read)
        release_read = _method(objects.RWLock.release_read)
        read = _method(objects.RWLock.read)
        write = _method(objects.RWLock.write)
        acquire_write = _method(objects.RWLock.acquire_write)
        release_write = _method(objects.RWLock.release_write)
        inspect = _method(objects.RWLock.inspect)

    class CountDownLatch(_Shipped):
        def __init__(self, count: int) -> None: ...

        count_down = _method(objects.CountDownLatch.count_down)
        try_set_count = _method(objects.CountDownLatch.try_set_count)
        wait = _method(objects.CountDownLatch.wait)
        count = _method(objects.CountDownLatch.count)
        inspect = _method(objects.CountDownLatch.inspect)

    class Queue(_Container, Generic[V]):
        def __init__(self, maxsize: int = 0, redeliver: bool = False) -> None:
            local = objects.Queue[V]()
            self.put = _bound(local.put)
            self.put_many = _bound(local.put_many)
            self.get = _bound(local.get)
            self.get_many = _bound(local.get_many)
            self.put_nowait = _bound(local.put_nowait)
            self.get_nowait = _bound(local.get_nowait)
            self.task_done = _bound(local.task_done)
            self.join = _bound(local.join)
            self.shutdown = _bound(local.shutdown)
            self.qsize = _bound(local.qsize)
            self.empty = _bound(local.empty)
            self.full = _bound(local.full)
            self.inspect = _bound(local.inspect)

    class Election(_Shipped):
        def __init__(self) -> None: ...

        campaign = _method(objects.Election.campaign)
        leading = _method(objects.Election.leading)
        resign = _method(objects.Election.resign)
        lost = _method(objects.Election.lost)
        leader = _method(objects.Election.leader)
        candidates = _method(objects.Election.candidates)

    class AtomicReference(_Container, Generic[V]):
        def __init__(self, value: V | None = None) -> None:
            local = objects.AtomicReference[V]()
            self.get = _bound(local.get)
            self.set = _bound(local.set)
            self.get_and_set = _bound(local.get_and_set)
            self.compare_and_set = _bound(local.compare_and_set)
            self.alter_and_get = _bound(local.alter_and_get)
            self.get_and_alter = _bound(local.get_and_alter)
            self.apply = _bound(local.apply)
            self.watch = _bound(local.watch)
            self.changes = _bound(local.changes)
            self.version = _bound(local.version)
            self.keep_history = _bound(local.keep_history)

    class AtomicLong(AtomicReference[int]):
        def __init__(self, value: int = 0) -> None: ...

        add_and_get = _method(objects.AtomicLong.add_and_get)
        get_and_add = _method(objects.AtomicLong.get_and_add)
        increment_and_get = _method(objects.AtomicLong.increment_and_get)
        decrement_and_get = _method(objects.AtomicLong.decrement_and_get)
        get_and_increment = _method(objects.AtomicLong.get_and_increment)
        get_and_decrement = _method(objects.AtomicLong.get_and_decrement)

    class Map(_Container, Generic[K, V]):
        def __init__(self, items: Mapping[K, V] | Iterable[tuple[K, V]] = (), ttl: float | None = None) -> None:
            local = objects.Map[K, V]()
            self.get: _Get[K, V]
            self.contains = _bound(local.contains)
            self.size = _bound(local.size)
            self.keys = _bound(local.keys)
            self.values = _bound(local.values)
            self.items = _bound(local.items)
            self.set = _bound(local.set)
            self.update = _bound(local.update)
            self.put = _bound(local.put)
            self.put_if_absent = _bound(local.put_if_absent)
            self.setdefault = _bound(local.setdefault)
            self.replace = _bound(local.replace)
            self.replace_if_same = _bound(local.replace_if_same)
            self.set_ttl = _bound(local.set_ttl)
            self.pop = _bound(local.pop)
            self.clear = _bound(local.clear)
            self.watch = _bound(local.watch)
            self.changes = _bound(local.changes)
            self.version = _bound(local.version)
            self.keep_history = _bound(local.keep_history)
            self.contains_key = _bound(local.contains_key)
            self.contains_value = _bound(local.contains_value)
            self.is_empty = _bound(local.is_empty)
            self.key_set = _bound(local.key_set)
            self.entry_set = _bound(local.entry_set)
            self.get_all = _bound(local.get_all)
            self.put_all = _bound(local.put_all)
            self.remove = _bound(local.remove)
            self.remove_if_same = _bound(local.remove_if_same)

        def __contains__(self, key: K) -> bool: ...

        def __delitem__(self, key: K) -> None: ...

        def __getitem__(self, key: K) -> V: ...

        def __iter__(self) -> Iterator[K]: ...

        def __len__(self) -> int: ...

        def __setitem__(self, key: K, value: V) -> None: ...

    class Bank(_Shipped):
        def __init__(self) -> None: ...

        open = _method(objects.Bank.open)
        close = _method(objects.Bank.close)
        deposit = _method(objects.Bank.deposit)
        debit = _method(objects.Bank.debit)
        balance = _method(objects.Bank.balance)

    class BinaryTree(_Shipped):
        def __init__(self) -> None: ...

        insert = _method(objects.BinaryTree.insert)
        add_node = _method(objects.BinaryTree.add_node)
        find = _method(objects.BinaryTree.find)
        delete = _method(objects.BinaryTree.delete)
        get_min = _method(objects.BinaryTree.get_min)
        get_max = _method(objects.BinaryTree.get_max)
        get_depth = _method(objects.BinaryTree.get_depth)
        get_size = _method(objects.BinaryTree.get_size)

    class JobManager(_Shipped):
        def __init__(self) -> None: ...

        schedule = _method(objects.JobManager.schedule)
        deschedule = _method(objects.JobManager.deschedule)
        update = _method(objects.JobManager.update)
        list_jobs = _method(objects.JobManager.list_jobs)

    class Log(_Container, Generic[V]):
        def __init__(self) -> None:
            local = objects.Log[V]()
            self.write = _bound(local.write)
            self.append = _bound(local.append)
            self.read = _bound(local.read)
            self.get_entries = _bound(local.get_entries)

    class Membership(_Shipped):
        def __init__(self) -> None: ...

        add = _method(objects.Membership.add)
        remove = _method(objects.Membership.remove)
        get_members = _method(objects.Membership.get_members)

    class MeshMembership(_Shipped):
        def __init__(self) -> None: ...

        add_group = _method(objects.MeshMembership.add_group)
        remove_group = _method(objects.MeshMembership.remove_group)
        get_group_members = _method(objects.MeshMembership.get_group_members)
        get_group_epoch = _method(objects.MeshMembership.get_group_epoch)
        get_group_state = _method(objects.MeshMembership.get_group_state)
        check_member = _method(objects.MeshMembership.check_member)
        approve_join = _method(objects.MeshMembership.approve_join)
        notify_failure = _method(objects.MeshMembership.notify_failure)
        wait = _method(objects.MeshMembership.wait)

    class NameserverCoord(_Shipped):
        def __init__(self, domain: str = "") -> None: ...

        addnodetosubdomain = _method(objects.NameserverCoord.addnodetosubdomain)
        delnodefromsubdomain = _method(objects.NameserverCoord.delnodefromsubdomain)
        delsubdomain = _method(objects.NameserverCoord.delsubdomain)
        updatesubdomain = _method(objects.NameserverCoord.updatesubdomain)
        getnodes = _method(objects.NameserverCoord.getnodes)
        getsubdomains = _method(objects.NameserverCoord.getsubdomains)
        getdomains = _method(objects.NameserverCoord.getdomains)

    class Pinger(_Shipped):
        def __init__(self) -> None: ...

        add = _method(objects.Pinger.add)
        remove = _method(objects.Pinger.remove)
        get_members = _method(objects.Pinger.get_members)
        wait = _method(objects.Pinger.wait)

    class Stack(_Container, Generic[V]):
        def __init__(self) -> None:
            local = objects.Stack[V]()
            self.append = _bound(local.append)
            self.pop = _bound(local.pop)
            self.get_size = _bound(local.get_size)
            self.get_stack = _bound(local.get_stack)

    class Set(_Container, Generic[K]):
        def __init__(self, members: Iterable[K] = (), ttl: float | None = None) -> None:
            local = objects.Set[K]()
            self.add = _bound(local.add)
            self.update = _bound(local.update)
            self.remove = _bound(local.remove)
            self.discard = _bound(local.discard)
            self.contains = _bound(local.contains)
            self.members = _bound(local.members)
            self.size = _bound(local.size)
            self.clear = _bound(local.clear)

        def __contains__(self, member: K) -> bool: ...

        def __iter__(self) -> Iterator[K]: ...

        def __len__(self) -> int: ...

    class RateLimiter(_Shipped):
        def __init__(self, rate: float, burst: int = 1) -> None: ...

        acquire = _method(objects.RateLimiter.acquire)
        inspect = _method(objects.RateLimiter.inspect)

    class RLock(Lock): ...

    class BoundedSemaphore(Semaphore): ...

    class LifoQueue(Queue[V]): ...

    class PriorityQueue(Queue[V]): ...

else:
    globals().update({name: replicated(getattr(subclasses, name)) for name in objects.__all__ if name != "Dict"})

Dict = Map


class _Given(Generic[R]):
    """A method with some arguments already given."""

    def __init__(self, method: Method[..., R], *args: Any) -> None:
        self._method = method
        self._args = args

    def __call__(self, *args: Any, **kwargs: Any) -> R:
        return self._method(*self._args, *args, **kwargs)

    def aio(self, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, R]:
        return self._method.aio(*self._args, *args, **kwargs)

    def remote(self, *args: Any, **kwargs: Any) -> Any:
        return self._method.remote(*self._args, *args, **kwargs)

    def options(self, *, timeout: float | None = None) -> _Given[R]:
        return _Given(self._method.options(timeout=timeout), *self._args)


class MultiLock(ContextManager):
    """Several locks used as one: ``with concoord.MultiLock([a, b]) as token:`` takes all of them at once.

    ``locks`` are handles of Locks and RLocks of one ensemble, or names. A name means the Lock of that name, which is
    created if there is none; this asks the ensemble, and blocks.

    It excludes every holder of one of the locks, and they exclude it. It takes no lock until all are free, so there is
    no deadlock, in whichever order processes name their locks. While it waits it blocks nobody, so it may wait long if
    the locks are in constant use. All locks have the same fencing token. It is not re-entrant: RuntimeError if the
    caller already holds one of the RLocks.

    Methods are called like those of a handle: ``acquire()``, ``await acquire.aio()``, ``acquire.remote()``.
    """

    def __init__(self, locks: Iterable[Handle[Any] | str], *, ensemble: str | None = None) -> None:
        super().__init__()
        if isinstance(locks, str):
            raise TypeError(f"MultiLock({locks!r}): give a list of locks or names")
        handles = [
            Lock.options(name=each, ensemble=ensemble, get_if_exists=True).remote() if isinstance(each, str) else each
            for each in locks
        ]
        if not handles:
            raise ValueError("MultiLock([]): give at least one lock")
        for each in handles:
            if not hasattr(each, "acquire_all"):
                raise TypeError(f"MultiLock takes handles of Locks and RLocks, and names, not {each!r}")
        self._first, *self._others = handles

    def __repr__(self) -> str:
        return f"<MultiLock of {[self._first, *self._others]}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return MultiLock, ([self._first, *self._others],)

    @property
    def acquire(self) -> _Given[bool]:
        """Like ``Lock.acquire``, with ``blocking``, ``timeout`` and ``name``."""
        return _Given(self._first.acquire_all, self._others, False)

    @property
    def acquire_fenced(self) -> _Given[int]:
        """Like ``Lock.acquire_fenced``, with ``blocking``, ``timeout`` and ``name``."""
        return _Given(self._first.acquire_all, self._others, True)

    @property
    def release(self) -> _Given[None]:
        """Like ``Lock.release``, with ``token``. RuntimeError if one was no longer held; the others are released."""
        return _Given(self._first.release_all, self._others)

    def concoord_taking(self) -> Taking:
        """See ``ContextManager``."""
        return self._first.concoord_taking_by("acquire_all", "release_all", token=True, args=(self._others,))
