"""Values and collections that processes share: numbers, references, maps and sets.

Each call is atomic, and is applied once, however often it was retried. Results are copies: to change a value, set it.
An item of a map or set can have a ``ttl``, or be *ephemeral*: removed when its writer's scope (process or Ray task)
ends.
"""

from __future__ import annotations

import functools
import math
import operator
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Generic, cast

from typing_extensions import TypeVar, override

from concoord_ray.errors import IdempotencyError, ObjectHeld
from concoord_ray.inputs.durations import Duration
from concoord_ray.objects.arguments import as_integer, item_ttl_s
from concoord_ray.objects.bases import Builtin, BuiltinContainer
from concoord_ray.objects.equality import check_keys, comparable
from concoord_ray.objects.lent_values import ABSENT, LendsValues, altered, deferred_copy_of, is_guarded
from concoord_ray.protocol.callers import Scope
from concoord_ray.protocol.commands import Shape
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import current
from concoord_ray.runtime.given_values import shown
from concoord_ray.runtime.methods import audited, readonly, stores
from concoord_ray.runtime.pickling.interface.values import for_reader, opened
from concoord_ray.runtime.primitives import Primitive, StoresTimes
from concoord_ray.runtime.references import Reference
from concoord_ray.runtime.timer import MAX_DELAY_S, Timer, call_later
from concoord_ray.runtime.typed import method, method_with_default

K = TypeVar("K", default=Any)
V = TypeVar("V", default=Any)
_F = TypeVar("_F", bound=Callable[..., None])

#: Each write to a Map checks this many of the items that have a time to live, and drops the expired ones.
_SWEPT = 8
#: A timer also searches the whole Map for expired items. Between two searches it waits at least ``_SWEEP_INTERVAL_S``,
#: plus ``_SWEEP_S_PER_ENTRY`` for each item with a time to live.
_SWEEP_INTERVAL_S = 0.05
_SWEEP_S_PER_ENTRY = 2e-5
_MISSING: Any = object()


@stored("Counter")
class Counter(Builtin):
    """A distributed integer counter.

    Each call is atomic, and is applied exactly once, even across a failover. Passing a non-integer raises TypeError.

    Args:
        value: The initial value.

    Examples:
        ```python
        visits = concoord.Counter.remote()
        print(visits.increment(), visits.increment(10), visits.getvalue())  # 1 11 11
        ```
    """

    def __init__(self, value: int = 0) -> None:
        self._value = as_integer(value, "value")

    def __repr__(self) -> str:
        return f"<Counter value={self._value}>"

    @method
    def increment(self, by: int = 1) -> int:
        """Add ``by`` to the counter, and return the new value."""
        self._value += as_integer(by, "by")
        return self._value

    @method
    def decrement(self, by: int = 1) -> int:
        """Subtract ``by`` from the counter, and return the new value."""
        self._value -= as_integer(by, "by")
        return self._value

    @method
    @readonly
    def getvalue(self) -> int:
        """Return the current value."""
        return self._value


@stored("AtomicReference")
@stores(value=Shape.WHOLE, update=Shape.WHOLE)
class AtomicReference(LendsValues[None, V]):
    """A single shared value with atomic updates, such as compare-and-set.

    Reads return a copy, so modifying a result does not change the stored value.

    Args:
        value: The initial value, of any picklable type.

    Examples:
        ```python
        model = concoord.AtomicReference.remote("v1")
        print(model.compare_and_set("v1", "v2"), model.get())  # True v2
        ```
    """

    def __init__(self, value: V | None = None) -> None:
        self._value = self._checked(cast("V", value))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} value={self._value!r}>"

    @method
    @readonly
    def get(self) -> V:
        """Return the value."""
        return self._for_reader(None, self._value)

    @method
    def set(self, value: V) -> None:
        """Set the value."""
        self._swap(value)

    @method
    def get_and_set(self, value: V) -> V:
        """Set the value, and return the previous value."""
        old = for_reader(self, self._value)
        self._swap(value)
        return old

    @method
    def compare_and_set(self, expect: V, update: V) -> bool:
        """Atomically set the value to ``update`` if it currently equals ``expect``.

        Args:
            expect: The expected value, which is compared with ``==``.
            update: The new value.

        Returns:
            True if the value was set, or False if it differed from ``expect``.

        Raises:
            TypeError: If ``expect`` does not equal a copy of itself, as with a NaN, an array, or an instance of a class
                without ``__eq__``.
        """
        value = opened(self._value)
        differs = value is not None if expect is None else value != comparable(self, expect)  # ``is``, for arrays.
        if differs:
            return False
        self._swap(update)
        return True

    @method
    def alter_and_get(self, function: Callable[[V], V]) -> V:
        """Atomically replace the value with ``function(value)``, and return the new value.

        Args:
            function: Computes the new value from the old value. It runs on every replica, so it must be deterministic.
                It gets a copy of the value, so nothing changes if it raises an exception.

        Returns:
            The new value.

        Raises:
            TypeError: If the function changes its argument in place, and returns None.
        """
        self._alter(function)
        return self._value

    @method
    def get_and_alter(self, function: Callable[[V], V]) -> V:
        """Atomically replace the value with ``function(value)``, and return the previous value.

        Args:
            function: Computes the new value from the old value, as for ``alter_and_get``.

        Returns:
            The previous value.
        """
        return opened(self._alter(function))

    @method
    def apply(self, function: Callable[[V], Any]) -> Any:
        """Call a function on the value inside the ensemble, and return the function's result.

        Args:
            function: Takes the value. It runs on every replica, so it must be deterministic. If it modifies the value
                in place, the change is kept, and watchers see it. Nothing changes if it raises an exception.

        Returns:
            The function's result.
        """
        if not is_guarded():
            return self._apply_unguarded(function)
        get_before = deferred_copy_of(opened(self._value))
        try:
            result = function(opened(self._value))
        except BaseException:
            before = get_before()
            if self._history is not None:
                self._history.replace_value(self._value, before)
            self._value = before
            raise
        if self._history is not None:
            self._record_if_changed(None, get_before())
        return result

    def _alter(self, function: Callable[[V], V]) -> V:
        """Set the value to the function's result, and return the old value."""
        return self._swap(altered(opened(self._value), function) if is_guarded() else self._apply_unguarded(function))

    def _apply_unguarded(self, function: Callable[[V], Any]) -> Any:
        if self._history is not None:
            self._history.protect_latest()
        return function(opened(self._value))

    def _swap(self, value: V) -> V:
        """Set the value, notify the watchers, and return the old value."""
        before = self._value
        self._value = self._checked(value)
        if self._history is not None:
            self._record_write(None, self._value)
        return before

    @override
    def _stored_value(self, key: None) -> V:
        return self._value

    @override
    def _contents(self) -> Iterable[tuple[None, V]]:
        return [(None, self._value)]

    def _checked(self, value: V) -> V:
        """Return the value to store. A subclass raises here for a value that it does not accept."""
        return value


@stored("AtomicLong")
@stores()
class AtomicLong(AtomicReference[int]):
    """A shared integer of any size with atomic updates.

    Setting it to a non-integer raises TypeError, and leaves it unchanged.

    Args:
        value: The initial value.

    Examples:
        ```python
        next_id = concoord.AtomicLong.remote(100)
        print(next_id.get_and_increment(), next_id.get())  # 100 101
        ```
    """

    def __init__(self, value: int = 0) -> None:
        super().__init__(value)

    @method
    def add_and_get(self, delta: int) -> int:
        """Add ``delta``, and return the new value."""
        self._swap(self._value + operator.index(delta))
        return self._value

    @method
    def get_and_add(self, delta: int) -> int:
        """Add ``delta``, and return the old value."""
        return self.add_and_get(delta) - delta

    @method
    def increment_and_get(self) -> int:
        """Add one, and return the new value."""
        return self.add_and_get(1)

    @method
    def decrement_and_get(self) -> int:
        """Subtract one, and return the new value."""
        return self.add_and_get(-1)

    @method
    def get_and_increment(self) -> int:
        """Add one, and return the old value."""
        return self.get_and_add(1)

    @method
    def get_and_decrement(self) -> int:
        """Subtract one, and return the old value."""
        return self.get_and_add(-1)

    @override
    def _checked(self, value: Any) -> int:
        return operator.index(value)


@stored("EphemeralKeys")
class _EphemeralKeys(Primitive):
    """The keys of a map's ephemeral items. The scope that has written such an item holds it, like a lock."""

    def __init__(self, items: Map[Any, Any]) -> None:
        self._map = items
        #: The writer of each key, and the keys of each writer.
        self.writers: dict[Any, Scope] = {}
        self._keys: dict[Scope, dict[Any, None]] = {}

    def assign(self, key: Any, writer: Scope | None) -> None:
        """Make ``writer`` the scope whose end removes a key. With None, the key is no longer ephemeral."""
        if (before := self.writers.pop(key, None)) is not None:
            del self._keys[before][key]
            if not self._keys[before]:
                del self._keys[before]
                current().effects.remove_holder(before, self)
        if writer is not None:
            self.writers[key] = writer
            self._keys.setdefault(writer, {})[key] = None
            current().effects.record_holder(writer, self)

    @override
    def _release_scope(self, scope: Scope) -> None:
        for key in list(self._keys.get(scope, ())):
            self._map._drop(key)


def _refusing_keywords_as_items(function: _F) -> _F:
    """Reject dict-style ``update(b=2)`` with advice. A map cannot support that, since ``ttl=2`` would be ambiguous."""

    @functools.wraps(function)
    def checked(*args: Any, **kwargs: Any) -> None:
        for name in kwargs:
            if name not in ("items", "ttl", "ephemeral"):
                raise TypeError(f"A Map takes no keyword {name!r}. Give it the items in a dict: {{{name!r}: ...}}.")
        function(*args, **kwargs)

    return cast("_F", checked)


@stored("Map")
@stores(value=Shape.WHOLE, new=Shape.WHOLE, default=Shape.WHOLE, items=Shape.VALUES)
class Map(LendsValues[K, V], StoresTimes):
    """A distributed key-value store, with most methods of Python's ``dict`` and of Hazelcast's map.

    Each call is atomic, and reads return copies. ``keys``, ``values`` and ``items`` return lists in insertion order.
    There is no ``popitem`` or ``copy``: to copy the contents, use ``dict(stock.items())``. ``copy.deepcopy`` only
    copies the handle.

    **Keys** must be hashable. A key, or a value that is used in a comparison, must equal a copy of itself, or the call
    raises TypeError. That excludes NaN, arrays, and instances of classes without ``__eq__``.

    **Expiry.** An item that is written with a ``ttl`` expires after that many seconds, and no call sees it afterwards.
    The countdown is not affected by changes to the system clock, and pauses while the whole ensemble is stopped.
    Watchers see the expiry as a deletion within 0.05 s, plus 1 s for every 50,000 items that have a ``ttl``.

    **Ephemeral items.** An item that is written with ``ephemeral=True`` is removed when its writer's Ray task, process
    or session ends. Such a write cannot have an idempotency key, and cannot be made by a timer.

    Every write except ``alter_and_get`` replaces both settings. So a write without ``ttl`` and ``ephemeral`` makes the
    item permanent, and an ephemeral item belongs to its last writer.

    Args:
        items: The initial items, as a mapping or as ``(key, value)`` pairs.
        ttl: The time to live of the initial items, in seconds. It is not a default for later writes.
        ephemeral: Whether the initial items are ephemeral. It is not a default for later writes.

    Examples:
        ```python
        stock = concoord.Map.remote({"tea": 3})
        stock.set("milk", 1, ttl=3600)
        stock.alter_and_get("tea", lambda count: count - 1)  # One atomic call, unlike stock["tea"] -= 1.
        print(stock.items())  # [('tea', 2), ('milk', 1)]
        ```
    """

    #: The timer of the next search for expired items, and the value of ``_now()`` at which it is due.
    _sweep_timer: Timer | None = None
    _sweep_at = math.inf
    _ephemeral: _EphemeralKeys | None = None
    _HAS_KEYS = True

    @_refusing_keywords_as_items
    def __init__(
        self, items: Mapping[K, V] | Iterable[tuple[K, V]] = (), ttl: Duration | None = None, *, ephemeral: bool = False
    ) -> None:
        self._items: dict[K, V] = {}
        #: The expiry time of each item that has a time to live. The item that was checked longest ago comes first.
        self._expiry: OrderedDict[K, float] = OrderedDict()
        if ephemeral:
            self.update(items, ttl, ephemeral=True)
        else:  # The ``update`` of a subclass may lack that keyword.
            self.update(items, ttl)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} with {len(self._items)} entries>"

    @method_with_default
    @readonly
    def get(self, key: K, default: V | None = None) -> V | None:
        """Return the value of ``key``, or ``default`` if the key is missing."""
        return self._for_reader(key, self._items[key]) if self._is_live(key) else for_reader(self, default)

    @method
    @readonly
    def contains(self, key: K) -> bool:
        """Return whether the map has an item for ``key``."""
        return self._is_live(key)

    @method
    @readonly
    def contains_value(self, value: V) -> bool:
        """Return whether any item's value equals ``value``."""
        wanted = comparable(self, value)
        return any(opened(stored_value) == wanted for _, stored_value in self._live_items())

    @method
    @readonly
    def get_all(self, keys: Iterable[K]) -> dict[K, V]:
        """Return a dict with the items for ``keys``, omitting keys that are missing."""
        return {key: self._for_reader(key, self._items[key]) for key in keys if self._is_live(key)}

    @method
    @readonly
    def is_empty(self) -> bool:
        """Return whether the map is empty."""
        return not any(map(self._is_live, self._items))

    @method
    @readonly
    def size(self) -> int:
        """Return the number of items. The cost grows with the number of items that have a time to live."""
        time = self._now_if_needed()
        return len(self._items) - sum(until <= time for until in self._expiry.values())

    @method
    @readonly
    def keys(self) -> list[K]:
        """Return all keys."""
        return [key for key, _ in self._live_items()]

    @method
    @readonly
    def values(self) -> list[V]:
        """Return all values."""
        return [self._for_reader(key, value) for key, value in self._live_items()]

    @method
    @readonly
    def items(self) -> list[tuple[K, V]]:
        """Return all items, as (key, value) pairs."""
        return [(key, self._for_reader(key, value)) for key, value in self._live_items()]

    @method
    def set(self, key: K, value: V, ttl: Duration | None = None, *, ephemeral: bool = False) -> None:
        """Set the value of a key.

        Args:
            key: The item's key.
            value: Any picklable value.
            ttl: The item's time to live, in seconds, or None for no expiry.
            ephemeral: Whether to remove the item when the caller's process or Ray task ends.
        """
        self._check_key(key)
        self._write(key, value, item_ttl_s(ttl), self._writer(ephemeral=ephemeral))

    @method
    @_refusing_keywords_as_items
    def update(
        self, items: Mapping[K, V] | Iterable[tuple[K, V]], ttl: Duration | None = None, *, ephemeral: bool = False
    ) -> None:
        """Set several items atomically.

        Args:
            items: A mapping, or ``(key, value)`` pairs. Unlike ``dict.update``, items cannot be given as keywords. To
                copy from another Map, pass ``other.items()``.
            ttl: The time to live of each item, in seconds, or None for no expiry.
            ephemeral: Whether to remove the items when the caller's process or Ray task ends.
        """
        _refuse_handle(items, "other.items()")
        entries = dict(items)
        check_keys(self, entries)
        ttl = item_ttl_s(ttl)
        writer = self._writer(ephemeral=ephemeral)
        if ttl is None and not self._expiry and self._ephemeral is None and self._history is None:
            self._items.update(entries)  # Nothing else of ``_write`` applies.
            return
        for key, value in entries.items():
            self._write(key, value, ttl, writer)

    @method
    def put(self, key: K, value: V, ttl: Duration | None = None, *, ephemeral: bool = False) -> V | None:
        """Set the value of a key, and return the previous value.

        Args:
            key: The item's key.
            value: Any picklable value.
            ttl: The item's time to live, in seconds, or None for no expiry.
            ephemeral: Whether to remove the item when the caller's process or Ray task ends.

        Returns:
            The previous value, or None if the key was missing.
        """
        return self._put(key, value, ttl, ephemeral=ephemeral)

    @method
    def put_if_absent(self, key: K, value: V, ttl: Duration | None = None, *, ephemeral: bool = False) -> V | None:
        """Add an item only if its key is missing.

        Args:
            key: The item's key.
            value: Any picklable value except None.
            ttl: The item's time to live, in seconds, or None for no expiry.
            ephemeral: Whether to remove the item when the caller's process or Ray task ends.

        Returns:
            None if the item was added. Otherwise the existing value, which is left unchanged.

        Raises:
            ValueError: If ``value`` or the existing value is None, which would tell every caller that it was first.
        """
        is_live = self._is_live(key)
        if (value is None or (is_live and self._items[key] is None)) and is_guarded():
            raise ValueError(
                f"put_if_absent returns None for a key that it has added, so the value of {shown(key)} cannot be None. "
                f"Nothing has changed. Store True instead; or call setdefault if it does not matter who was first."
            )
        if is_live:
            return self._for_reader(key, self._items[key])
        return self._put(key, value, ttl, ephemeral=ephemeral)

    @method
    def setdefault(self, key: K, default: Any = None, ttl: Duration | None = None, *, ephemeral: bool = False) -> V:
        """Return the value of a key, first adding it if it is missing.

        An existing item is left unchanged, including its time to live.

        Args:
            key: The item's key.
            default: The value to store if the key is missing.
            ttl: The item's time to live, in seconds, or None for no expiry.
            ephemeral: Whether to remove the item when the caller's process or Ray task ends.

        Returns:
            The existing value, or ``default`` if the item was added.
        """
        if not self._is_live(key):
            self._put(key, default, ttl, ephemeral=ephemeral)
        return self._for_reader(key, self._items[key])

    @method
    def replace(self, key: K, value: V, ttl: Duration | None = None, *, ephemeral: bool = False) -> V | None:
        """Set the value of a key only if the key exists.

        Args:
            key: The item's key.
            value: The new value.
            ttl: The item's time to live, in seconds, or None for no expiry.
            ephemeral: Whether to remove the item when the caller's process or Ray task ends.

        Returns:
            The previous value, or None if the key was missing and nothing was written.
        """
        return self._put(key, value, ttl, ephemeral=ephemeral) if self._is_live(key) else None

    @method
    def replace_if_same(self, key: K, old: V, new: V, ttl: Duration | None = None, *, ephemeral: bool = False) -> bool:
        """Set the value of a key only if it currently equals ``old`` (compare-and-set).

        Args:
            key: The item's key.
            old: The expected value, which is compared with ``==``.
            new: The new value.
            ttl: The item's time to live, in seconds, or None for no expiry.
            ephemeral: Whether to remove the item when the caller's process or Ray task ends.

        Returns:
            True if the value was set, or False if the key was missing or had a different value.
        """
        if not self._is_live(key) or opened(self._items[key]) != comparable(self, old):
            return False
        self._put(key, new, ttl, ephemeral=ephemeral)
        return True

    @method
    def alter_and_get(
        self,
        key: K,
        function: Callable[[V], V],
        default: V | None = None,
        *,
        ttl: Duration | None = None,
        ephemeral: bool = False,
    ) -> V:
        """Atomically replace the value of a key with ``function(value)``.

        Unlike other writes, this keeps an existing item's time to live, and an ephemeral item still belongs to its
        previous writer. So ``alter_and_get(user, lambda n: n + 1, 0, ttl=60)`` counts within a window of a minute.

        Args:
            key: The item's key.
            function: Computes the new value from the old value. It runs on every replica, so it must be deterministic.
                It gets a copy of the value, so nothing changes if it raises an exception.
            default: The value to pass to ``function`` if the key is missing.
            ttl: If the key is missing: the new item's time to live, in seconds, or None for no expiry.
            ephemeral: If the key is missing: whether to remove the new item when the caller's process or Ray task ends.

        Returns:
            The new value.

        Raises:
            TypeError: If the function changes its argument in place, and returns None.
        """
        if not callable(function):
            raise TypeError(f"function={shown(function)}: give a function of the old value, such as lambda n: n + 1")
        self._check_key(key)
        ttl = item_ttl_s(ttl)
        writer = self._writer(ephemeral=ephemeral)
        new = altered(opened(self._items[key] if self._is_live(key) else default), function)
        until = None
        if self._is_live(key):
            ttl = None
            until = self._expiry.get(key)
            writer = self._writer_of(key)
        self._write(key, new, ttl, writer)
        if until is not None:
            self._expiry[key] = until
        return cast("V", new)

    @method
    def set_ttl(self, key: K, ttl: Duration | None, *, ephemeral: bool = False) -> bool:
        """Reset an item's time to live without changing its value.

        Args:
            key: The item's key.
            ttl: The new time to live, in seconds from now, or None for no expiry.
            ephemeral: Whether to remove the item when the caller's process or Ray task ends. False makes an ephemeral
                item an ordinary item.

        Returns:
            True, or False if the key is missing.
        """
        ttl = item_ttl_s(ttl)
        if not self._is_live(key):
            return False
        self._write(key, self._items[key], ttl, self._writer(ephemeral=ephemeral))
        return True

    @method
    def pop(self, key: K, default: Any = _MISSING) -> V:
        """Remove a key, and return its value.

        Args:
            key: The item's key.
            default: The value to return if the key is missing.

        Returns:
            The removed value, or ``default``.

        Raises:
            KeyError: If the key is missing and no ``default`` is given.
        """
        if self._is_live(key):
            value = for_reader(self, self._items[key])
            self._drop(key)
            return value
        if default is _MISSING:
            raise KeyError(key)
        return cast("V", for_reader(self, default))

    @method
    def remove(self, key: K) -> V | None:
        """Remove ``key`` and return its value, or None if the key was missing."""
        return self.pop(key, None)

    @method
    def remove_if_same(self, key: K, value: V) -> bool:
        """Remove ``key`` only if its value equals ``value``, and return whether it was removed."""
        if not self._is_live(key) or opened(self._items[key]) != comparable(self, value):
            return False
        self._drop(key)
        return True

    @method
    @audited
    def clear(self) -> None:
        """Remove all items."""
        if self._history is not None:
            for key in self._items:
                self._history.add(key, None, deleted=True)
        if self._ephemeral is not None:
            for key in list(self._ephemeral.writers):
                self._ephemeral.assign(key, None)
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
        if not self._is_live(key):
            raise KeyError(key)
        return self._for_reader(key, self._items[key])

    def __setitem__(self, key: K, value: V) -> None:
        self.set(key, value)

    def __delitem__(self, key: K) -> None:
        self.pop(key)

    @readonly
    def __iter__(self) -> Iterator[K]:
        return iter(self.keys())

    def _now_if_needed(self) -> float:
        """Return ``_now()``, or 0 if no item can expire.

        Avoiding ``_now()`` keeps reads fast, because a read that calls it has to wait for the log.
        """
        return _now() if self._expiry else 0.0

    def _is_live(self, key: K) -> bool:
        return key in self._items and not (key in self._expiry and self._expiry[key] <= _now())

    def _check_key(self, key: K) -> None:
        if key not in self._items:
            check_keys(self, [key])

    def _live_items(self) -> list[tuple[K, V]]:
        time = self._now_if_needed()
        return [(key, value) for key, value in self._items.items() if self._expiry.get(key, math.inf) > time]

    def _put(self, key: K, value: V, ttl: Duration | None, *, ephemeral: bool) -> V | None:
        self._check_key(key)
        before = for_reader(self, self._items[key]) if self._is_live(key) else None
        self._write(key, value, item_ttl_s(ttl), self._writer(ephemeral=ephemeral))
        return before

    def _writer(self, *, ephemeral: bool) -> Scope | None:
        """Return the scope whose end removes the items being written, or None if they are not ephemeral."""
        if not ephemeral:
            return None
        call = current()
        call.effects.check_writable()
        if not call.session:
            raise RuntimeError("an ephemeral item ends with its writer, and a timer or a migration has none: use ttl=")
        if call.effects.is_idempotent:
            raise IdempotencyError(
                "An ephemeral item cannot be written with an idempotency key: it ends with its writer, and a later "
                "caller with the same key would not write it again. Call without a key."
            )
        self._ephemeral = self._ephemeral or _EphemeralKeys(self)  # Tracks each ephemeral item's writer.
        return call.owner.scope

    def _writer_of(self, key: K) -> Scope | None:
        return None if self._ephemeral is None else self._ephemeral.writers.get(key)

    def _write(self, key: K, value: V, ttl: float | None, writer: Scope | None) -> None:
        """Store an item with its ``ttl`` and ephemeral ``writer``, notify watchers, and evict a few expired items."""
        if not self._is_live(key):
            self._drop(key)  # An expired item loses its position in the insertion order.
        self._items[key] = value
        if self._ephemeral is not None:
            self._ephemeral.assign(key, writer)
        if self._history is not None:
            self._record_write(key, value)
        self._expiry.pop(key, None)
        if ttl is not None:
            self._expiry[key] = round(_now() + ttl, 9)  # To whole nanoseconds, like the clock.
            self._sweep_after(ttl)
        # Amortized expiry, in addition to the timer: each write checks the next few items, round-robin.
        for other in list(islice(self._expiry, _SWEPT)):
            if self._is_live(other):
                self._expiry.move_to_end(other)
            else:
                self._drop(other)

    def _drop(self, key: K) -> None:
        if key in self._items:
            del self._items[key]
            self._expiry.pop(key, None)
            if self._ephemeral is not None:
                self._ephemeral.assign(key, None)
            if self._history is not None:
                self._history.add(key, None, deleted=True)

    def _sweep_after(self, seconds: float) -> None:
        """Schedule the sweep for expired items, unless it is due sooner. A minimum delay amortizes its cost.

        The sweep scans all items with a ``ttl``, so the minimum delay grows with their number.
        """
        min_s = _SWEEP_INTERVAL_S + _SWEEP_S_PER_ENTRY * len(self._expiry)
        seconds = min(max(seconds, min_s), MAX_DELAY_S)
        if self._sweep_at < _now():  # The sweep is overdue, as behind many other timers, so do not postpone it.
            seconds = 0.0
        elif self._sweep_at <= _now() + seconds:
            return
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        self._sweep_timer = call_later(seconds, self._sweep)
        self._sweep_at = _now() + seconds

    def _sweep(self) -> None:
        """Drop all expired items. Pending timers in snapshots refer to this method by name."""
        self._sweep_timer = None
        self._sweep_at = math.inf
        time = _now()
        for key in [key for key, until in self._expiry.items() if until <= time]:
            self._drop(key)
        if self._expiry:
            self._sweep_after(min(self._expiry.values()) - time)

    def _is_as_new(self, new: Any) -> bool:
        """Return whether the map may be dropped as unused. A watched map may not, as watchers rely on its versions."""
        if self._items or new._items or self._history is not None:
            return False
        if self._sweep_timer is not None:  # The timer would keep the map in memory.
            self._sweep_timer.cancel()
            self._sweep_timer = None
            self._sweep_at = math.inf
        return True

    @override
    def _contents(self) -> Iterable[tuple[K, V]]:
        return self._items.items()

    @override
    def _stored_value(self, key: K) -> V:
        return cast("V", self._items.get(key, ABSENT))

    @override
    def _shift_times(self, by_ns: int) -> None:
        by_s = by_ns / 1e9
        self._expiry = OrderedDict((key, until + by_s) for key, until in self._expiry.items())
        self._sweep_at += by_s


@stored("Set")
class Set(BuiltinContainer, Generic[K]):
    """A distributed set whose elements can expire or be ephemeral, like the items of a ``Map``.

    Elements must be hashable, and must equal a copy of themselves.

    Args:
        members: The initial elements.
        ttl: The time to live of the initial elements, in seconds. It is not a default for later writes.
        ephemeral: Whether to remove the initial elements when the creator's process or Ray task ends.

    Examples:
        ```python
        seen = concoord.Set.remote()
        print(seen.add("/home"), seen.add("/home"), "/home" in seen)  # True False True
        ```
    """

    def __init__(self, members: Iterable[K] = (), ttl: Duration | None = None, *, ephemeral: bool = False) -> None:
        self._members = Map(self._as_items(members), ttl, ephemeral=ephemeral)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} in {self._members!r}>"

    @method
    def add(self, member: K, ttl: Duration | None = None, *, ephemeral: bool = False) -> bool:
        """Add an element.

        If the element is already present, its ``ttl`` and ``ephemeral`` settings are replaced, as a heartbeat needs. To
        claim an element, or to do something once per ``ttl``, use ``add_if_absent``.

        Args:
            member: The element.
            ttl: The element's time to live, in seconds, or None for no expiry.
            ephemeral: Whether to remove the element when the caller's process or Ray task ends.

        Returns:
            True if the element is new, or False if it was already present.

        Raises:
            ObjectHeld: If the element is an ephemeral one of another process, or is not ephemeral and would become so.
                ``update`` takes such an element over.
        """
        is_new = not self._members.contains(member)
        if is_new:
            check_keys(self, [member])
        ttl = item_ttl_s(ttl)
        writer = self._members._writer(ephemeral=ephemeral)
        if not is_new:
            self._refuse_takeover(member, ephemeral=ephemeral)
        self._members._write(member, None, ttl, writer)
        return is_new

    @method
    def add_if_absent(self, member: K, ttl: Duration | None = None, *, ephemeral: bool = False) -> bool:
        """Add an element only if it is missing. An existing element keeps its time to live and its owner.

        Args:
            member: The element.
            ttl: The element's time to live, in seconds, or None for no expiry.
            ephemeral: Whether to remove the element when the caller's process or Ray task ends.

        Returns:
            True if the element was added, or False if it was already present and nothing has changed.
        """
        ttl = item_ttl_s(ttl)
        if self._members.contains(member):
            return False
        check_keys(self, [member])
        self._members._write(member, None, ttl, self._members._writer(ephemeral=ephemeral))
        return True

    @method
    def update(self, members: Iterable[K], ttl: Duration | None = None, *, ephemeral: bool = False) -> None:
        """Add several elements atomically. Existing elements get the new settings, whoever has added them.

        Args:
            members: The elements. To copy from another Set, pass ``other.members()``.
            ttl: The time to live of each element, in seconds, or None for no expiry.
            ephemeral: Whether to remove the elements when the caller's process or Ray task ends.
        """
        self._members.update(self._as_items(members), ttl, ephemeral=ephemeral)

    @method
    def remove(self, member: K) -> None:
        """Remove ``member``, or raise KeyError if it is not in the set."""
        self._members.pop(member)

    @method
    def discard(self, member: K) -> bool:
        """Remove ``member`` if it is present, and return whether it was."""
        return self._members.pop(member, default=False) is None  # Each element has the value None.

    @method
    @readonly
    def contains(self, member: K) -> bool:
        """Return whether the set contains ``member``."""
        return self._members.contains(member)

    @method
    @readonly
    def members(self) -> set[K]:
        """Return all elements."""
        return set(self._members.keys())

    @method
    @readonly
    def size(self) -> int:
        """Return the number of elements. The cost grows with the number of elements that have a time to live."""
        return self._members.size()

    @method
    @audited
    def clear(self) -> None:
        """Remove all elements."""
        self._members.clear()

    __contains__ = contains
    __len__ = size

    @readonly
    def __iter__(self) -> Iterator[K]:
        return iter(self._members.keys())

    def _refuse_takeover(self, member: K, *, ephemeral: bool) -> None:
        """Raise ObjectHeld if an ``add`` of an existing element would end it with the wrong process, or with none."""
        owner = self._members._writer_of(member)
        # An earlier Ray task of the same worker has ended, although the worker may not have reported that yet.
        is_takeover = ephemeral if owner is None else owner.session != current().session
        if is_takeover and is_guarded():
            kind = "is not ephemeral" if owner is None else "belongs to another process"
            raise ObjectHeld(
                f"The set has the element {shown(member)}, and it {kind}. Nothing has changed. To claim an element "
                f"only if it is free, call add_if_absent. To take it over, call update([element], ...)."
            )

    def _as_items(self, members: Iterable[K]) -> dict[K, None]:
        _refuse_handle(members, "list(other)")
        items = dict.fromkeys(members)
        check_keys(self, items)
        return items

    def _is_as_new(self, new: Any) -> bool:
        return self._members._is_as_new(new._members)


def _refuse_handle(contents: object, instead: str) -> None:
    if isinstance(contents, Reference):
        raise TypeError(
            f"One call cannot read another object. In place of {shown(contents)}, pass its contents: {instead}."
        )


def _now() -> float:
    """Return the time in seconds on the clock by which items expire."""
    return current().effects.time_ns / 1e9
