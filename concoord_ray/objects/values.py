"""Values and collections that processes share: numbers, references, maps, sets, and lists of members.

Each call is atomic, and is applied once, however often it was retried. Results are copies: to change a value, set it.
"""

from __future__ import annotations

import math
import operator
from bisect import bisect_left, insort_right
from collections import OrderedDict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from decimal import Decimal
from itertools import islice
from typing import Any, Generic, Literal, TypeAlias, TypeVar, cast

from concoord_ray.objects.arguments import whole_number
from concoord_ray.objects.history import Watchable
from concoord_ray.objects.locks import DEvent
from concoord_ray.protocol.owners import Scope
from concoord_ray.runtime.context import ReadOnlyEffects, current, now
from concoord_ray.runtime.methods import blocking, readonly
from concoord_ray.runtime.timer import LONGEST_DELAY_S, Timer, call_later

K = TypeVar("K")
V = TypeVar("V")

#: Entries with a time to live that each change of a Map checks, to drop those that have expired.
_SWEPT = 8
#: The least time between two searches of a Map for expired entries, and what each entry with a time to live adds to it.
_SWEEP_INTERVAL_S = 0.05
_SWEEP_S_PER_ENTRY = 2e-5
_MISSING: Any = object()
#: ints and Decimals stay exact.
Amount: TypeAlias = int | float | Decimal


class Counter:
    """An integer. Each call is applied exactly once, however often it was retried. TypeError for a fraction."""

    def __init__(self, value: int = 0) -> None:
        self._value = whole_number(value, "value")

    def __repr__(self) -> str:
        return f"<Counter value={self._value}>"

    def increment(self, by: int = 1) -> int:
        """Add ``by``, and return the new value."""
        self._value += whole_number(by, "by")
        return self._value

    def decrement(self, by: int = 1) -> int:
        """Subtract ``by``, and return the new value."""
        self._value -= whole_number(by, "by")
        return self._value

    @readonly
    def getvalue(self) -> int:
        """Return the value."""
        return self._value


class AtomicReference(Watchable[None, V]):
    """One value of any picklable type, None by default."""

    def __init__(self, value: V | None = None) -> None:
        self._value = self._checked(cast("V", value))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} value={self._value!r}>"

    @readonly
    def get(self) -> V:
        """Return the value."""
        return self._value

    def set(self, value: V) -> None:
        """Set the value."""
        self._swap(value)

    def get_and_set(self, value: V) -> V:
        """Set the value, and return the old one."""
        return self._swap(value)

    def compare_and_set(self, expect: V, update: V) -> bool:
        """Set the value to ``update`` if it equals ``expect``, by ``==``, and return whether it did."""
        if self._value != expect:
            return False
        self._swap(update)
        return True

    def alter_and_get(self, function: Callable[[V], V]) -> V:
        """Set the value to ``function(value)``, and return it.

        The function runs on every replica, and must be deterministic like a method.
        """
        self._swap(self._apply(function))
        return self._value

    def get_and_alter(self, function: Callable[[V], V]) -> V:
        """Set the value to ``function(value)``, and return the old one. The function must be deterministic."""
        return self._swap(self._apply(function))

    def apply(self, function: Callable[[V], Any]) -> Any:
        """Return ``function(value)``. The function must be deterministic.

        The value stays the same, unless the function changes it in place; watchers are not told of that.
        """
        return self._apply(function)

    def _apply(self, function: Callable[[V], Any]) -> Any:
        if self._history is not None:
            self._history.protect_latest()
        return function(self._value)

    def _swap(self, value: V) -> V:
        before, self._value = self._value, self._checked(value)
        if self._history is not None:
            self._history.add(None, self._value)
        return before

    def _contents(self) -> Iterable[tuple[None, V]]:
        return [(None, self._value)]

    def _checked(self, value: V) -> V:
        return value


class AtomicLong(AtomicReference[int]):
    """An integer of any size. Setting anything else raises TypeError, and changes nothing."""

    def __init__(self, value: int = 0) -> None:
        super().__init__(value)

    def add_and_get(self, delta: int) -> int:
        """Add ``delta``, and return the new value."""
        self._swap(self._value + operator.index(delta))
        return self._value

    def get_and_add(self, delta: int) -> int:
        """Add ``delta``, and return the old value."""
        return self.add_and_get(delta) - delta

    def increment_and_get(self) -> int:
        """Add one, and return the new value."""
        return self.add_and_get(1)

    def decrement_and_get(self) -> int:
        """Subtract one, and return the new value."""
        return self.add_and_get(-1)

    def get_and_increment(self) -> int:
        """Add one, and return the old value."""
        return self.get_and_add(1)

    def get_and_decrement(self) -> int:
        """Subtract one, and return the old value."""
        return self.get_and_add(-1)

    def _checked(self, value: Any) -> int:
        return operator.index(value)


class Map(Watchable[K, V]):
    """A dict whose entries may expire, with the methods of Python's ``dict`` and of Hazelcast's map.

    ``ttl`` is an entry's time to live in seconds of ``concoord.now()``; None means forever. Each write of an entry sets
    it anew. An expired entry is gone for all calls. ``keys``, ``values`` and ``items`` return lists, in order of
    insertion. Keys must be hashable. ``Dict`` is another name for this class.

    The constructor's ``ttl`` applies only to ``items``: it is not a default for later writes.

    A timer frees expired entries and tells watchers: within 0.05 s, plus a second for each 50,000 that have a ``ttl``.
    """

    #: The next search for expired entries, and when it is due by ``now()``.
    _sweep_timer: Timer | None = None
    _sweep_at = math.inf

    def __init__(self, items: Mapping[K, V] | Iterable[tuple[K, V]] = (), ttl: float | None = None) -> None:
        self._items: dict[K, V] = {}
        #: Expiry times of entries that have one, the one checked longest ago first.
        self._expiry: OrderedDict[K, float] = OrderedDict()
        self.update(items, ttl)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} with {len(self._items)} entries>"

    @readonly
    def get(self, key: K, default: V | None = None) -> V | None:
        """Return the value of ``key``, or ``default`` if there is none."""
        return self._items[key] if self._has(key) else default

    @readonly
    def contains(self, key: K) -> bool:
        """Return whether there is an entry for ``key``."""
        return self._has(key)

    @readonly
    def contains_value(self, value: V) -> bool:
        """Return whether any entry has this value, by ``==``."""
        return any(each == value for _, each in self._live())

    @readonly
    def get_all(self, keys: Iterable[K]) -> dict[K, V]:
        """Return the entries that exist for these keys."""
        return {key: self._items[key] for key in keys if self._has(key)}

    @readonly
    def is_empty(self) -> bool:
        """Return whether the map is empty."""
        return not self._live()

    @readonly
    def size(self) -> int:
        """Return the number of entries. This takes longer the more of them have a time to live."""
        time = self._time()
        return len(self._items) - sum(until <= time for until in self._expiry.values())

    @readonly
    def keys(self) -> list[K]:
        """Return all keys."""
        return [key for key, _ in self._live()]

    @readonly
    def values(self) -> list[V]:
        """Return all values."""
        return [value for _, value in self._live()]

    @readonly
    def items(self) -> list[tuple[K, V]]:
        """Return all entries, as (key, value)."""
        return self._live()

    def set(self, key: K, value: V, ttl: float | None = None) -> None:
        """Write an entry."""
        self._write(key, value, _checked_ttl(ttl))

    def update(self, items: Mapping[K, V] | Iterable[tuple[K, V]], ttl: float | None = None) -> None:
        """Write several entries."""
        entries, ttl = dict(items), _checked_ttl(ttl)
        for key, value in entries.items():
            self._write(key, value, ttl)

    def put(self, key: K, value: V, ttl: float | None = None) -> V | None:
        """Write an entry, and return the old value, None if there was none."""
        return self._put(key, value, ttl)

    def put_if_absent(self, key: K, value: V, ttl: float | None = None) -> V | None:
        """Write an entry if there is none for ``key``, and return None. Else return the existing value."""
        return self._items[key] if self._has(key) else self._put(key, value, ttl)

    def setdefault(self, key: K, default: Any = None, ttl: float | None = None) -> V:
        """Return the value of ``key``, after setting it to ``default`` if there is none."""
        if not self._has(key):
            self._put(key, default, ttl)
        return self._items[key]

    def replace(self, key: K, value: V, ttl: float | None = None) -> V | None:
        """Write an entry if there is one for ``key``, and return the old value. Else return None."""
        return self._put(key, value, ttl) if self._has(key) else None

    def replace_if_same(self, key: K, old: V, new: V, ttl: float | None = None) -> bool:
        """Set the value of ``key`` to ``new`` if it equals ``old``, by ``==``, and return whether it did."""
        if not self._has(key) or self._items[key] != old:
            return False
        self._put(key, new, ttl)
        return True

    def set_ttl(self, key: K, ttl: float | None) -> bool:
        """Set an entry's time to live, counted from now. Return False if there is no entry for ``key``."""
        ttl = _checked_ttl(ttl)
        if not self._has(key):
            return False
        self._write(key, self._items[key], ttl)
        return True

    def pop(self, key: K, default: Any = _MISSING) -> V:
        """Remove an entry, and return its value; ``default`` if there is none. Without a default, raises KeyError."""
        if self._has(key):
            value = self._items[key]
            self._drop(key)
            return value
        if default is _MISSING:
            raise KeyError(key)
        return cast("V", default)

    def remove(self, key: K) -> V | None:
        """Remove an entry, and return its value, None if there was none."""
        return self.pop(key, None)

    def remove_if_same(self, key: K, value: V) -> bool:
        """Remove an entry if its value equals ``value``, by ``==``, and return whether it did."""
        if not self._has(key) or self._items[key] != value:
            return False
        self._drop(key)
        return True

    def clear(self) -> None:
        """Remove all entries."""
        if self._history is not None:
            for key in self._items:
                self._history.add(key, None, deleted=True)
        self._items.clear()
        self._expiry.clear()

    # Hazelcast's names.
    contains_key = contains
    entry_set = items
    key_set = keys
    put_all = update

    # Python's operators.
    __contains__ = contains
    __len__ = size

    @readonly
    def __getitem__(self, key: K) -> V:
        if not self._has(key):
            raise KeyError(key)
        return self._items[key]

    def __setitem__(self, key: K, value: V) -> None:
        self.set(key, value)

    def __delitem__(self, key: K) -> None:
        self.pop(key)

    @readonly
    def __iter__(self) -> Iterator[K]:
        return iter(self.keys())

    def _time(self) -> float:
        """Return the time, or 0 if nothing expires: a read that needs the time has to wait for the log."""
        return now() if self._expiry else 0.0

    def _has(self, key: K) -> bool:
        return key in self._items and not (key in self._expiry and self._expiry[key] <= now())

    def _live(self) -> list[tuple[K, V]]:
        time = self._time()
        return [(key, value) for key, value in self._items.items() if self._expiry.get(key, time + 1) > time]

    def _put(self, key: K, value: V, ttl: float | None) -> V | None:
        before = self._items[key] if self._has(key) else None
        self._write(key, value, _checked_ttl(ttl))
        return before

    def _write(self, key: K, value: V, ttl: float | None) -> None:
        if not self._has(key):
            self._drop(key)  # An expired entry loses its place in the order.
        self._items[key] = value
        if self._history is not None:
            self._history.add(key, value)
        self._expiry.pop(key, None)
        if ttl is not None:
            self._expiry[key] = now() + ttl
            self._sweep_after(ttl)
        for other in list(islice(self._expiry, _SWEPT)):
            if self._has(other):
                self._expiry.move_to_end(other)
            else:
                self._drop(other)

    def _drop(self, key: K) -> None:
        if key in self._items:
            del self._items[key]
            self._expiry.pop(key, None)
            if self._history is not None:
                self._history.add(key, None, deleted=True)

    def _sweep_after(self, seconds: float) -> None:
        """Set the timer, unless it is due sooner."""
        seconds = min(max(seconds, _SWEEP_INTERVAL_S + _SWEEP_S_PER_ENTRY * len(self._expiry)), LONGEST_DELAY_S)
        if self._sweep_at < now():  # The clock is ahead of the timer, as after a restart.
            seconds = 0.0
        elif self._sweep_at <= now() + seconds:
            return
        if not isinstance(current().effects, ReadOnlyEffects):  # A migration may write entries, but set no timer.
            if self._sweep_timer is not None:
                self._sweep_timer.cancel()
            self._sweep_timer, self._sweep_at = call_later(seconds, self._sweep), now() + seconds

    def _sweep(self) -> None:
        self._sweep_timer, self._sweep_at, time = None, math.inf, now()
        for key in [key for key, until in self._expiry.items() if until <= time]:
            self._drop(key)
        if self._expiry:
            self._sweep_after(min(self._expiry.values()) - time)

    def _contents(self) -> Iterable[tuple[K, V]]:
        return self._items.items()


#: The name that Python users expect.
Dict = Map


class Set(Generic[K]):
    """A set whose members may expire, like the entries of a ``Map``. Members must be hashable."""

    def __init__(self, members: Iterable[K] = (), ttl: float | None = None) -> None:
        self._members = Map(((member, None) for member in members), ttl)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} in {self._members!r}>"

    def add(self, member: K, ttl: float | None = None) -> bool:
        """Add a member, with ``ttl`` seconds to live from now, and return whether it is new."""
        is_new = not self._members.contains(member)
        self._members.set(member, None, ttl)
        return is_new

    def update(self, members: Iterable[K], ttl: float | None = None) -> None:
        """Add several members."""
        self._members.update(((member, None) for member in members), ttl)

    def remove(self, member: K) -> None:
        """Remove a member. Raises KeyError if it is not one."""
        self._members.pop(member)

    def discard(self, member: K) -> bool:
        """Remove a member, and return whether it was one."""
        return self._members.pop(member, False) is None

    @readonly
    def contains(self, member: K) -> bool:
        """Return whether this is a member."""
        return self._members.contains(member)

    @readonly
    def members(self) -> set[K]:
        """Return all members."""
        return set(self._members.keys())

    @readonly
    def size(self) -> int:
        """Return the number of members. This takes longer the more of them have a time to live."""
        return self._members.size()

    def clear(self) -> None:
        """Remove all members."""
        self._members.clear()

    __contains__ = contains
    __len__ = size

    @readonly
    def __iter__(self) -> Iterator[K]:
        return iter(self._members.keys())


def _checked_ttl(ttl: float | None) -> float | None:
    if ttl is not None and not ttl > 0:
        raise ValueError(f"ttl={ttl!r}: an entry's time to live is a positive number of seconds, or None for no limit")
    return None if ttl is None else float(ttl)


class Stack(Generic[V]):
    """A last-in, first-out stack. Deviation from ConCoord: ``pop`` returns the item."""

    def __init__(self) -> None:
        self._items: list[V] = []

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._items!r}>"

    def append(self, item: V) -> None:
        """Push an item."""
        self._items.append(item)

    def pop(self) -> V:
        """Remove the last item, and return it. Raises IndexError if there is none."""
        return self._items.pop()

    @readonly
    def get_size(self) -> int:
        """Return the number of items."""
        return len(self._items)

    @readonly
    def get_stack(self) -> list[V]:
        """Return all items, the last pushed at the end."""
        return list(self._items)


class Log(Generic[V]):
    """A list of entries in the order in which they were added. It keeps all of them until ``write``."""

    def __init__(self) -> None:
        self._entries: list[V] = []

    def __repr__(self) -> str:
        return f"<{type(self).__name__} with {len(self._entries)} entries>"

    def __str__(self) -> str:
        return " ".join(map(str, self._entries))

    def write(self, entry: V) -> None:
        """Replace all entries by this one."""
        self._entries = [entry]

    def append(self, entry: V) -> None:
        """Add an entry."""
        self._entries.append(entry)

    @readonly
    def read(self) -> str:
        """Return all entries as one string, separated by spaces."""
        return str(self)

    @readonly
    def get_entries(self) -> list[V]:
        """Return all entries."""
        return list(self._entries)


class BinaryTree:
    """Items sorted by ``<``, found by binary search. Equal items may be in it several times.

    Raises TypeError for an item that cannot be compared with the others. Deviation from ConCoord, where callers had to
    pass the root, and the tree itself stayed empty: here the tree holds the items. It is always balanced, since they
    are in one sorted list: many nested nodes could neither be pickled nor searched.
    """

    def __init__(self) -> None:
        self._items: list[Any] = []

    def __repr__(self) -> str:
        return f"<{type(self).__name__} with {len(self._items)} items>"

    def insert(self, data: Any) -> None:
        """Add an item."""
        insort_right(self._items, data)

    def add_node(self, data: Any) -> None:
        """Add an item, like ``insert``."""
        self.insert(data)

    @readonly
    def find(self, target: Any) -> bool:
        """Return whether an item is there."""
        return self._place(target) is not None

    def delete(self, target: Any) -> bool:
        """Remove one such item. Return False if there is none."""
        place = self._place(target)
        if place is None:
            return False
        del self._items[place]
        return True

    @readonly
    def get_min(self) -> Any:
        """Return the smallest item. Raises IndexError if there is none."""
        return self._items[0]

    @readonly
    def get_max(self) -> Any:
        """Return the largest item. Raises IndexError if there is none."""
        return self._items[-1]

    @readonly
    def get_depth(self) -> int:
        """Return how many items a search compares at most."""
        return len(self._items).bit_length()

    @readonly
    def get_size(self) -> int:
        """Return the number of items."""
        return len(self._items)

    def _place(self, target: Any) -> int | None:
        place = bisect_left(self._items, target)
        return place if place < len(self._items) and self._items[place] == target else None


@dataclass
class Job:
    """A job for a ``JobManager``. Jobs with the same id are equal."""

    name: str = field(compare=False)
    id: Any
    time: Any = field(default=None, compare=False)

    def __str__(self) -> str:
        return f"Job {self.id}: {self.name} @ {self.time}"


class JobManager:
    """Jobs in the order in which they were scheduled: each a ``Job``, a dict, or any value that ``==`` can compare.

    It does not run them. Methods raise ValueError for a job that is not scheduled. Deviation from ConCoord, whose
    ``update`` always failed.
    """

    def __init__(self) -> None:
        self._jobs: list[Any] = []

    def __repr__(self) -> str:
        return f"<{type(self).__name__} with {len(self._jobs)} jobs>"

    def __str__(self) -> str:
        return " ".join(map(str, self._jobs))

    def schedule(self, job: Any) -> None:
        """Add a job."""
        self._jobs.append(job)

    def deschedule(self, job: Any) -> None:
        """Remove a job."""
        self._jobs.remove(job)

    def update(self, job: Any, key: str, value: Any) -> None:
        """Set a field of a scheduled job. Raises TypeError if it is neither a dict nor a dataclass with that field."""
        place = self._jobs.index(job)
        found = self._jobs[place]
        self._jobs[place] = {**found, key: value} if isinstance(found, dict) else replace(found, **{key: value})

    @readonly
    def list_jobs(self) -> list[Any]:
        """Return all jobs."""
        return list(self._jobs)


class Bank:
    """Accounts by number, each with a balance. Methods raise KeyError for an account that is not open.

    Deviation from ConCoord: its ``debit`` allowed exactly what an account did not have.
    """

    def __init__(self) -> None:
        self._balances: dict[Hashable, Amount] = {}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} with {len(self._balances)} accounts>"

    def __str__(self) -> str:
        return "\n".join(f"Account {number}: balance = ${balance:.2f}" for number, balance in self._balances.items())

    def open(self, accntno: Hashable) -> bool:
        """Open an account with balance zero. Return False, and change nothing, if it is open already."""
        if accntno in self._balances:
            return False
        self._balances[accntno] = 0
        return True

    def close(self, accntno: Hashable) -> bool:
        """Close an account, whatever its balance, and return True."""
        del self._balances[accntno]
        return True

    def deposit(self, accntno: Hashable, amount: Amount) -> Amount:
        """Add an amount to the balance, and return the new balance."""
        balance = self._balances[accntno] + _checked_amount(amount)  # type: ignore[operator]  # Python refuses a wrong mixture.
        self._balances[accntno] = balance
        return balance

    def debit(self, accntno: Hashable, amount: Amount) -> Amount | Literal[False]:
        """Subtract an amount, and return the new balance. Return False, and change nothing, if the balance is too low.

        The new balance may be zero, which equals False: check with ``is False``.
        """
        balance = self._balances[accntno] - _checked_amount(amount)  # type: ignore[operator]
        if balance < 0:
            return False
        self._balances[accntno] = balance
        return balance

    @readonly
    def balance(self, accntno: Hashable) -> Amount:
        """Return the balance of an account."""
        return self._balances[accntno]


def _checked_amount(amount: Amount) -> Amount:
    if not isinstance(amount, (int, float, Decimal)):
        raise TypeError(f"an amount is a number, not {amount!r}")
    if not math.isfinite(amount) or amount < 0:
        raise ValueError(f"an amount must be at least 0, not {amount!r}")
    return amount


# ConCoord's membership objects.


class Membership:
    """Members that stay until they are removed. For members that leave when their process ends, use ``Pinger``."""

    def __init__(self) -> None:
        self._members: dict[Hashable, None] = {}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {len(self._members)}>"

    def __str__(self) -> str:
        return " ".join(map(str, self._members))

    def add(self, member: Hashable) -> None:
        """Add a member, unless it is one already."""
        self._members[member] = None

    def remove(self, member: Hashable) -> None:
        """Remove a member. Raises KeyError if it is not one."""
        del self._members[member]

    @readonly
    def get_members(self) -> set[Hashable]:
        """Return all members."""
        return set(self._members)


class _Presence(DEvent):
    """Members that last as long as the process or Ray task that added them. The event is set at each change."""

    def __init__(self) -> None:
        super().__init__()
        self.members: dict[Hashable, Scope] = {}

    def changed(self) -> None:
        """Wake all waiting calls. Later ones wait for the next change."""
        self.set()
        self.clear()

    def add(self, member: Hashable) -> None:
        """Tie a member to the caller's process or Ray task, also if it was tied to another."""
        call, before = current(), self.members.get(member)
        self.members[member] = call.owner.scope
        call.effects.holds(call.owner.scope, self)
        self._leave(before)
        if before is None:
            self.changed()

    def remove(self, member: Hashable) -> None:
        """Remove a member."""
        self._leave(self.members.pop(member))
        self.changed()

    def _leave(self, scope: Scope | None) -> None:
        if scope is not None and scope not in self.members.values():
            current().effects.holds_no_more(scope, self)

    def _release_scope(self, scope: Scope) -> None:
        """See ``Primitive``. Removes the members of the scope."""
        self.members = {member: each for member, each in self.members.items() if each != scope}
        self.changed()


class Pinger:
    """Live members: each is removed when the process or Ray task that added it ends.

    This happens at once if the end is noticed, else within ``session_ttl_s``. Deviation from ConCoord, which sent
    messages to the members: here the ensemble notices, as for locks.
    """

    def __init__(self) -> None:
        self._presence = _Presence()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {len(self._presence.members)}>"

    def __str__(self) -> str:
        return " ".join(map(str, self._presence.members))

    def add(self, member: Hashable) -> None:
        """Add a member for as long as the caller lives. Another process can take it over by adding it too."""
        self._presence.add(member)

    def remove(self, member: Hashable) -> None:
        """Remove a member. Raises KeyError if it is not one."""
        self._presence.remove(member)

    @readonly
    def get_members(self) -> set[Hashable]:
        """Return all members."""
        return set(self._presence.members)

    @blocking
    def wait(self, known: Collection[Hashable] | None = None, timeout: float | None = None) -> bool:
        """Wait until a member joins or leaves, or the members differ from ``known``. Return True.

        Return False after ``timeout`` seconds. To miss no change, pass the last result of ``get_members`` as ``known``.
        """
        if known is not None and set(known) != self._presence.members.keys():
            return True
        return self._presence.wait(timeout=timeout)


class _MeshGroup(_Presence):
    """One group of a ``MeshMembership``."""

    def __init__(self, minsize: int) -> None:
        super().__init__()
        self.minsize = whole_number(minsize, "minsize")
        self.epoch = 1
        #: The sessions that have reported a member as dead, by member.
        self.suspecting: dict[Hashable, dict[int, None]] = {}

    def __str__(self) -> str:
        return f"Epoch: {self.epoch} Minimum Size: {self.minsize} Members: {' '.join(map(str, self.members))}"

    def changed(self) -> None:
        """Begin the next epoch, without reports."""
        self.epoch += 1
        self.suspecting = {}
        super().changed()


class MeshMembership:
    """Groups whose members watch each other. Each change of a group begins its next epoch.

    A member is removed when the process or Ray task that added it ends, as with ``Pinger``; or earlier, when processes
    numbering at least half of the group's members have reported it as dead. Methods raise KeyError for an unknown
    group. Deviation from ConCoord: there one process could report twice, and the removal failed.
    """

    def __init__(self) -> None:
        self._groups: dict[Hashable, _MeshGroup] = {}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {len(self._groups)} groups>"

    def __str__(self) -> str:
        return "\n".join(f"{name}: {group}" for name, group in self._groups.items())

    def add_group(self, gname: Hashable, minsize: int) -> None:
        """Create a group, unless it exists. ``minsize`` is only information for readers: nothing depends on it."""
        if gname not in self._groups:
            self._groups[gname] = _MeshGroup(minsize)

    def remove_group(self, gname: Hashable) -> None:
        """Remove a group, and wake the calls that wait for a change of it."""
        group = self._groups.pop(gname)
        for member in list(group.members):
            group.remove(member)
        group.changed()

    @readonly
    def get_group_members(self, gname: Hashable) -> list[Hashable]:
        """Return the members of a group."""
        return list(self._groups[gname].members)

    @readonly
    def get_group_epoch(self, gname: Hashable) -> int:
        """Return the epoch of a group, which starts at 1."""
        return self._groups[gname].epoch

    @readonly
    def get_group_state(self, gname: Hashable) -> tuple[list[Hashable], int]:
        """Return the members of a group, and its epoch."""
        return self._state(gname)

    @readonly
    def check_member(self, gname: Hashable, node: Hashable) -> tuple[bool, int]:
        """Return whether a node is a member of a group, and the group's epoch."""
        group = self._groups[gname]
        return node in group.members, group.epoch

    def approve_join(self, gname: Hashable, node: Hashable, epochno: int) -> tuple[bool, int]:
        """Add a member if the group is in epoch ``epochno``. Return whether it was, and the new epoch.

        The member stays for as long as the caller lives. Another process can take it over by adding it too.
        """
        group = self._groups[gname]
        if group.epoch != epochno:
            return False, group.epoch
        group.add(node)
        return True, group.epoch

    def notify_failure(self, gname: Hashable, epoch: int, failednode: Hashable) -> tuple[list[Hashable], int]:
        """Report that a member seemed dead in ``epoch``. Return the present members and epoch.

        Each process's report counts once. Reports of another epoch are ignored. Raises KeyError if the group is in that
        epoch and has no such member.
        """
        group = self._groups[gname]
        if group.epoch == epoch:
            if failednode not in group.members:
                raise KeyError(failednode)
            suspecting = group.suspecting.setdefault(failednode, {})
            suspecting[current().session] = None
            if 2 * len(suspecting) >= len(group.members):
                group.remove(failednode)
        return self._state(gname)

    @blocking
    def wait(self, gname: Hashable, epoch: int | None = None, timeout: float | None = None) -> bool:
        """Wait until a group changes, or is not in ``epoch``. Return True, or False after ``timeout`` seconds."""
        group = self._groups[gname]
        return True if epoch not in (None, group.epoch) else group.wait(timeout=timeout)

    def _state(self, gname: Hashable) -> tuple[list[Hashable], int]:
        group = self._groups[gname]
        return list(group.members), group.epoch


class NameserverCoord:
    """The nodes of subdomains, by type.

    ``domain`` is appended to subdomains that do not end in it; in ConCoord it was fixed. Names are compared as in DNS:
    in lower case, with or without a dot at the end.
    """

    def __init__(self, domain: str = "") -> None:
        self._domain = _normal(domain)
        self._nodes: dict[str, dict[Any, set[Hashable]]] = {}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {len(self._nodes)} subdomains>"

    def __str__(self) -> str:
        return "\n".join(
            f"{domain}: {kind} {' '.join(sorted(map(str, nodes)))}"
            for domain, kinds in self._nodes.items()
            for kind, nodes in kinds.items()
        )

    def addnodetosubdomain(self, subdomain: str, nodetype: Hashable, node: Hashable) -> None:
        """Add a node, and the subdomain if it is new."""
        self._nodes.setdefault(self._full(subdomain), {}).setdefault(nodetype, set()).add(node)

    def delnodefromsubdomain(self, subdomain: str, nodetype: Hashable, node: Hashable) -> bool:
        """Remove a node, and return whether it was there."""
        kinds = self._nodes.get(self._full(subdomain), {})
        nodes = kinds.get(nodetype, set())
        if node not in nodes:
            return False
        nodes.remove(node)
        if not nodes:
            del kinds[nodetype]
        return True

    def delsubdomain(self, subdomain: str) -> bool:
        """Remove a subdomain with its nodes, and return whether it was there."""
        return self._nodes.pop(self._full(subdomain), None) is not None

    def updatesubdomain(self, subdomain: str, nodes: dict[Any, Collection[Hashable]]) -> None:
        """Replace all nodes of a subdomain. ``nodes`` maps each type to a collection of nodes."""
        self._nodes[self._full(subdomain)] = {kind: set(each) for kind, each in nodes.items() if each}

    @readonly
    def getnodes(self, subdomain: str) -> dict[Any, set[Hashable]]:
        """Return the nodes of a subdomain, by type. Raises KeyError if there is no such subdomain."""
        return self._nodes[self._full(subdomain)]

    @readonly
    def getsubdomains(self) -> list[str]:
        """Return the first part of each subdomain's name."""
        return [domain.partition(".")[0] for domain in self._nodes]

    @readonly
    def getdomains(self) -> list[str]:
        """Return the full name of each subdomain."""
        return list(self._nodes)

    def _full(self, subdomain: str) -> str:
        name = _normal(subdomain)
        is_full = not self._domain or name == self._domain or name.endswith(f".{self._domain}")
        return name if is_full else f"{name}.{self._domain}"


def _normal(name: str) -> str:
    return name.lower().rstrip(".")
