"""Make the package's own objects replicated, with handle types for type checkers.

At run time every handle is a plain ``Handle``; a new method needs a line here only for its types.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar, cast

from concoord_ray import objects
from concoord_ray.client.blocks import ContextManager, Taking
from concoord_ray.decorator import ReplicatedClass, replicated
from concoord_ray.ensemble import DEFAULT_ENSEMBLE
from concoord_ray.handle import Handle, Method
from concoord_ray.objects import subclasses

P = ParamSpec("P")
R = TypeVar("R")
H = TypeVar("H", bound=Handle[Any])


if TYPE_CHECKING:

    def _method(of: Callable[Concatenate[Any, P], R]) -> Method[P, R]: ...

    class CounterHandle(Handle[objects.Counter]):
        """A handle of a ``Counter``."""

        increment = _method(objects.Counter.increment)
        decrement = _method(objects.Counter.decrement)
        getvalue = _method(objects.Counter.getvalue)

    class LockHandle(Handle[objects.Lock]):
        """A handle of a ``Lock`` or an ``RLock``."""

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

    class SemaphoreHandle(Handle[objects.Semaphore]):
        """A handle of a ``Semaphore`` or a ``BoundedSemaphore``."""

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

    class ConditionHandle(Handle[objects.Condition]):
        """A handle of a ``Condition``."""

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

    class BarrierHandle(Handle[objects.Barrier]):
        """A handle of a ``Barrier``."""

        wait = _method(objects.Barrier.wait)
        reset = _method(objects.Barrier.reset)
        abort = _method(objects.Barrier.abort)
        parties = _method(objects.Barrier.parties)
        n_waiting = _method(objects.Barrier.n_waiting)
        broken = _method(objects.Barrier.broken)
        inspect = _method(objects.Barrier.inspect)

    class EventHandle(Handle[objects.Event]):
        """A handle of an ``Event``."""

        is_set = _method(objects.Event.is_set)
        set = _method(objects.Event.set)
        clear = _method(objects.Event.clear)
        wait = _method(objects.Event.wait)
        inspect = _method(objects.Event.inspect)

    class RWLockHandle(Handle[objects.RWLock]):
        """A handle of an ``RWLock``."""

        acquire_read = _method(objects.RWLock.acquire_read)
        release_read = _method(objects.RWLock.release_read)
        read = _method(objects.RWLock.read)
        write = _method(objects.RWLock.write)
        acquire_write = _method(objects.RWLock.acquire_write)
        release_write = _method(objects.RWLock.release_write)
        inspect = _method(objects.RWLock.inspect)

    class CountDownLatchHandle(Handle[objects.CountDownLatch]):
        """A handle of a ``CountDownLatch``."""

        count_down = _method(objects.CountDownLatch.count_down)
        try_set_count = _method(objects.CountDownLatch.try_set_count)
        wait = _method(objects.CountDownLatch.wait)
        count = _method(objects.CountDownLatch.count)
        inspect = _method(objects.CountDownLatch.inspect)

    class QueueHandle(Handle[objects.Queue]):
        """A handle of a ``Queue``, ``LifoQueue`` or ``PriorityQueue``."""

        put = _method(objects.Queue.put)
        put_many = _method(objects.Queue.put_many)
        get = _method(objects.Queue.get)
        get_many = _method(objects.Queue.get_many)
        put_nowait = _method(objects.Queue.put_nowait)
        get_nowait = _method(objects.Queue.get_nowait)
        task_done = _method(objects.Queue.task_done)
        join = _method(objects.Queue.join)
        shutdown = _method(objects.Queue.shutdown)
        qsize = _method(objects.Queue.qsize)
        empty = _method(objects.Queue.empty)
        full = _method(objects.Queue.full)
        inspect = _method(objects.Queue.inspect)

    class ElectionHandle(Handle[objects.Election]):
        """A handle of an ``Election``."""

        campaign = _method(objects.Election.campaign)
        leading = _method(objects.Election.leading)
        resign = _method(objects.Election.resign)
        lost = _method(objects.Election.lost)
        leader = _method(objects.Election.leader)
        candidates = _method(objects.Election.candidates)

    class AtomicReferenceHandle(Handle[objects.AtomicReference]):
        """A handle of an ``AtomicReference``."""

        get = _method(objects.AtomicReference.get)
        set = _method(objects.AtomicReference.set)
        get_and_set = _method(objects.AtomicReference.get_and_set)
        compare_and_set = _method(objects.AtomicReference.compare_and_set)
        alter_and_get = _method(objects.AtomicReference.alter_and_get)
        get_and_alter = _method(objects.AtomicReference.get_and_alter)
        apply = _method(objects.AtomicReference.apply)

    class AtomicLongHandle(AtomicReferenceHandle):
        """A handle of an ``AtomicLong``."""

        add_and_get = _method(objects.AtomicLong.add_and_get)
        get_and_add = _method(objects.AtomicLong.get_and_add)
        increment_and_get = _method(objects.AtomicLong.increment_and_get)
        decrement_and_get = _method(objects.AtomicLong.decrement_and_get)
        get_and_increment = _method(objects.AtomicLong.get_and_increment)
        get_and_decrement = _method(objects.AtomicLong.get_and_decrement)

    class MapHandle(Handle[objects.Map]):
        """A handle of a ``Map``."""

        get = _method(objects.Map.get)
        contains = _method(objects.Map.contains)
        size = _method(objects.Map.size)
        keys = _method(objects.Map.keys)
        values = _method(objects.Map.values)
        items = _method(objects.Map.items)
        set = _method(objects.Map.set)
        update = _method(objects.Map.update)
        put = _method(objects.Map.put)
        put_if_absent = _method(objects.Map.put_if_absent)
        setdefault = _method(objects.Map.setdefault)
        replace = _method(objects.Map.replace)
        replace_if_same = _method(objects.Map.replace_if_same)
        set_ttl = _method(objects.Map.set_ttl)
        pop = _method(objects.Map.pop)
        clear = _method(objects.Map.clear)
        contains_key = _method(objects.Map.contains_key)
        contains_value = _method(objects.Map.contains_value)
        is_empty = _method(objects.Map.is_empty)
        key_set = _method(objects.Map.key_set)
        entry_set = _method(objects.Map.entry_set)
        get_all = _method(objects.Map.get_all)
        put_all = _method(objects.Map.put_all)
        remove = _method(objects.Map.remove)
        remove_if_same = _method(objects.Map.remove_if_same)
        __contains__ = _method(objects.Map.__contains__)
        __delitem__ = _method(objects.Map.__delitem__)
        __getitem__ = _method(objects.Map.__getitem__)
        __iter__ = _method(objects.Map.__iter__)
        __len__ = _method(objects.Map.__len__)
        __setitem__ = _method(objects.Map.__setitem__)

    class BankHandle(Handle[objects.Bank]):
        """A handle of a ``Bank``."""

        open = _method(objects.Bank.open)
        close = _method(objects.Bank.close)
        deposit = _method(objects.Bank.deposit)
        debit = _method(objects.Bank.debit)
        balance = _method(objects.Bank.balance)

    class BinaryTreeHandle(Handle[objects.BinaryTree]):
        """A handle of a ``BinaryTree``."""

        insert = _method(objects.BinaryTree.insert)
        add_node = _method(objects.BinaryTree.add_node)
        find = _method(objects.BinaryTree.find)
        delete = _method(objects.BinaryTree.delete)
        get_min = _method(objects.BinaryTree.get_min)
        get_max = _method(objects.BinaryTree.get_max)
        get_depth = _method(objects.BinaryTree.get_depth)
        get_size = _method(objects.BinaryTree.get_size)

    class JobManagerHandle(Handle[objects.JobManager]):
        """A handle of a ``JobManager``."""

        schedule = _method(objects.JobManager.schedule)
        deschedule = _method(objects.JobManager.deschedule)
        update = _method(objects.JobManager.update)
        list_jobs = _method(objects.JobManager.list_jobs)

    class LogHandle(Handle[objects.Log]):
        """A handle of a ``Log``."""

        write = _method(objects.Log.write)
        append = _method(objects.Log.append)
        read = _method(objects.Log.read)
        get_entries = _method(objects.Log.get_entries)

    class MembershipHandle(Handle[objects.Membership]):
        """A handle of a ``Membership``."""

        add = _method(objects.Membership.add)
        remove = _method(objects.Membership.remove)
        get_members = _method(objects.Membership.get_members)

    class MeshMembershipHandle(Handle[objects.MeshMembership]):
        """A handle of a ``MeshMembership``."""

        add_group = _method(objects.MeshMembership.add_group)
        remove_group = _method(objects.MeshMembership.remove_group)
        get_group_members = _method(objects.MeshMembership.get_group_members)
        get_group_epoch = _method(objects.MeshMembership.get_group_epoch)
        get_group_state = _method(objects.MeshMembership.get_group_state)
        check_member = _method(objects.MeshMembership.check_member)
        approve_join = _method(objects.MeshMembership.approve_join)
        notify_failure = _method(objects.MeshMembership.notify_failure)
        wait = _method(objects.MeshMembership.wait)

    class NameserverCoordHandle(Handle[objects.NameserverCoord]):
        """A handle of a ``NameserverCoord``."""

        addnodetosubdomain = _method(objects.NameserverCoord.addnodetosubdomain)
        delnodefromsubdomain = _method(objects.NameserverCoord.delnodefromsubdomain)
        delsubdomain = _method(objects.NameserverCoord.delsubdomain)
        updatesubdomain = _method(objects.NameserverCoord.updatesubdomain)
        getnodes = _method(objects.NameserverCoord.getnodes)
        getsubdomains = _method(objects.NameserverCoord.getsubdomains)
        getdomains = _method(objects.NameserverCoord.getdomains)

    class PingerHandle(Handle[objects.Pinger]):
        """A handle of a ``Pinger``."""

        add = _method(objects.Pinger.add)
        remove = _method(objects.Pinger.remove)
        get_members = _method(objects.Pinger.get_members)
        wait = _method(objects.Pinger.wait)

    class StackHandle(Handle[objects.Stack]):
        """A handle of a ``Stack``."""

        append = _method(objects.Stack.append)
        pop = _method(objects.Stack.pop)
        get_size = _method(objects.Stack.get_size)
        get_stack = _method(objects.Stack.get_stack)

    class SetHandle(Handle[objects.Set]):
        """A handle of a ``Set``."""

        add = _method(objects.Set.add)
        update = _method(objects.Set.update)
        remove = _method(objects.Set.remove)
        discard = _method(objects.Set.discard)
        contains = _method(objects.Set.contains)
        members = _method(objects.Set.members)
        size = _method(objects.Set.size)
        clear = _method(objects.Set.clear)
        __contains__ = _method(objects.Set.__contains__)
        __iter__ = _method(objects.Set.__iter__)
        __len__ = _method(objects.Set.__len__)

else:
    globals().update({f"{name}Handle": Handle for name in objects.__all__})


def _replicate(cls: Callable[P, Any], handle: type[H]) -> ReplicatedClass[P, H]:
    """Return the replicated subclass of a class in ``objects``."""
    return cast("ReplicatedClass[P, H]", replicated(getattr(subclasses, cls.__name__)))


AtomicLong = _replicate(objects.AtomicLong, AtomicLongHandle)
AtomicReference = _replicate(objects.AtomicReference, AtomicReferenceHandle)
Bank = _replicate(objects.Bank, BankHandle)
Barrier = _replicate(objects.Barrier, BarrierHandle)
BinaryTree = _replicate(objects.BinaryTree, BinaryTreeHandle)
BoundedSemaphore = _replicate(objects.BoundedSemaphore, SemaphoreHandle)
Condition = _replicate(objects.Condition, ConditionHandle)
CountDownLatch = _replicate(objects.CountDownLatch, CountDownLatchHandle)
Counter = _replicate(objects.Counter, CounterHandle)
Election = _replicate(objects.Election, ElectionHandle)
Event = _replicate(objects.Event, EventHandle)
JobManager = _replicate(objects.JobManager, JobManagerHandle)
LifoQueue = _replicate(objects.LifoQueue, QueueHandle)
Lock = _replicate(objects.Lock, LockHandle)
Log = _replicate(objects.Log, LogHandle)
Map = Dict = _replicate(objects.Map, MapHandle)
Membership = _replicate(objects.Membership, MembershipHandle)
MeshMembership = _replicate(objects.MeshMembership, MeshMembershipHandle)
NameserverCoord = _replicate(objects.NameserverCoord, NameserverCoordHandle)
Pinger = _replicate(objects.Pinger, PingerHandle)
PriorityQueue = _replicate(objects.PriorityQueue, QueueHandle)
Queue = _replicate(objects.Queue, QueueHandle)
RLock = _replicate(objects.RLock, LockHandle)
RWLock = _replicate(objects.RWLock, RWLockHandle)
Semaphore = _replicate(objects.Semaphore, SemaphoreHandle)
Set = _replicate(objects.Set, SetHandle)
Stack = _replicate(objects.Stack, StackHandle)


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

    def __init__(self, locks: Iterable[Handle[Any] | str], *, ensemble: str = DEFAULT_ENSEMBLE) -> None:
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
