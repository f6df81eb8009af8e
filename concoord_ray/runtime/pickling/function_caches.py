"""Replacements for ``lru_cache``, ``cached_property`` and ``singledispatch`` of ``functools`` in replicated code.

The originals cannot be pickled, and would make replicas diverge: a freshly restored replica has an empty cache, and a
replica that has served a read has extra entries. Nor can snapshots omit the results, since a cached function may
generate a key, or return a dict that later calls fill. So cached results are replicated state, and a read that needs to
store a result is re-executed as a *command* (a call that goes through the log).

Results for *plain* arguments (numbers, strings, bytes, None) are shared by all objects. Other results are stored in the
called object, under the cache's ``version``: a hash of the cached function, or ``_UNVERSIONED`` for another callable. A
cache that a method created is itself part of one object's state, so it has version None and stores all its results.
"""

from __future__ import annotations

import functools
import gc
import warnings
from collections import OrderedDict
from collections.abc import Callable, Iterator
from itertools import chain, islice
from types import (
    FunctionType,
    MethodType,
)
from typing import Any

from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import CallContext, current, executing
from concoord_ray.runtime.pickling.class_versions.code_versions import LruCache, codes_in, function_version
from concoord_ray.runtime.read_only_effects import ReadOnlyEffects

_MISSING = object()
#: Stored in place of a result that cannot be pickled into a snapshot.
_UNSTORABLE = NotImplemented
#: The ``CommandCache.version`` of a cache that wraps a callable other than a plain function.
_UNVERSIONED = b""
#: The ``RULES_VERSION`` before which ``cache_info`` gives counts that lack the stored results.
_OMITS_COUNTS_SINCE = 14


class CommandCache:
    """A ``functools.lru_cache`` whose results are replicated state, and are stored only by commands.

    Results for plain arguments are in ``entries``, which all objects of a class share like a global. Other arguments,
    such as ``self``, may be part of an object's state, so their results are in the called object's ``Record.caches``.
    An unpicklable result is cached only until its command ends. If a result becomes unpicklable later,
    ``groups.cache_sweep`` evicts it. The attribute names of this class are pickled, and are hashed into class
    versions.
    """

    #: A hash of the function and of all code that it uses, so that an upgrade keeps the results unless that code was
    #: edited. None for a cache that a method created.
    version: bytes | None = _UNVERSIONED
    #: The number of ``cache_clear`` calls. Each object lazily discards its results when it sees that this has changed.
    clears = 0
    #: Whether a sweep has evicted a result. The cache then stores nothing new, or it might make every snapshot fail.
    was_swept = False
    __wrapped__: Callable[..., Any]

    def __init__(self, function: Callable[..., Any], maxsize: int | None = 128, *, typed: bool = False) -> None:
        functools.update_wrapper(self, function)
        self._parameters = maxsize, typed
        self.entries: OrderedDict[Any, Any] = OrderedDict()
        self._cached: Any = None
        self._command: CallContext | None = None

    def __reduce__(self) -> Any:
        """Omit the attributes that ``reduce_cache`` adds, because they must not affect the version of a class."""
        state = {name: value for name, value in vars(self).items() if name not in ("entries", "version", "clears")}
        return _new_cache, (), {**state, "_cached": None, "_command": None}

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Return the cached result, or call the function and store its result in the replicated state.

        If the result cannot be stored there, fall back to a temporary cache that lasts for the executing call only.
        """
        call = executing()  # None outside a replicated call.
        is_shared = _is_plain((*args, *kwargs.values()))
        # Per-object results are keyed by the cache's version, so an unversioned cache can store only shared results.
        if call is None or (self.version == _UNVERSIONED and not is_shared):
            return self._temporary_cache()(*args, **kwargs)
        maxsize, typed = self._parameters
        key = _make_key(args, kwargs, typed=typed)
        entries = self.entries if is_shared or self.version is None else self._entries_of_object(call)
        result = entries.get(key, _MISSING)
        if result is _UNSTORABLE:  # An earlier call found the result unpicklable.
            return self._temporary_cache()(*args, **kwargs)
        if result is not _MISSING:
            if call.effects.is_in_log:  # A read runs on one replica, and must not change which entry is evicted next.
                entries.move_to_end(key)
            return result
        # A cache that has once made a snapshot fail (``was_swept``) stores nothing new. In a read, ``may_store`` may
        # raise, so that the read is re-executed as a command.
        if self.was_swept or not call.effects.may_store():
            return self._temporary_cache()(*args, **kwargs)

        result = self.__wrapped__(*args, **kwargs)
        if is_shared and type(result) in PLAIN_TYPES:
            entries[key] = result
        else:
            self._store_if_picklable(call, entries, key, result)
        _evict_oldest(entries, maxsize)
        return result

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else MethodType(self, instance)

    def _entries_of_object(self, call: CallContext) -> OrderedDict[Any, Any]:
        """Return the called object's cached results, first discarding them if ``cache_clear`` has been called since."""
        caches = call.effects.caches(call.object_id)
        if caches.get((self.version, "clears"), 0) != self.clears:
            if not call.effects.may_store():
                return OrderedDict()
            caches[self.version] = OrderedDict()
            caches[self.version, "clears"] = self.clears
        entries: OrderedDict[Any, Any] = caches.setdefault(self.version, OrderedDict())
        return entries

    def _temporary_cache(self) -> Any:
        """Return an ``lru_cache`` of the function that lasts for the executing call, and is not replicated."""
        command = executing()
        if self._cached is None or command is not self._command:
            self._cached = functools.lru_cache(*self._parameters)(self.__wrapped__)
            self._command = command
        return self._cached

    def _store_if_picklable(self, call: CallContext, entries: OrderedDict[Any, Any], key: Any, result: Any) -> None:
        """Cache a result if it is picklable. Otherwise warn, and store ``_UNSTORABLE`` to skip the check next time.

        An unpicklable entry would make snapshots fail. If the key itself is unpicklable, nothing is stored.
        """
        if not call.effects.can_snapshot(key):
            return
        if call.effects.can_snapshot(result):
            entries[key] = result
            return
        text = (
            f"This function has a cache, but runs again in every call, since its {type(result).__name__} cannot be "
            f"pickled. If the result has to stay the same, cache picklable values from which to make it."
        )
        code = next(codes_in(self.__wrapped__), None)
        if code is not None:
            warnings.warn_explicit(text, RuntimeWarning, code.co_filename, code.co_firstlineno)
        entries[key] = _UNSTORABLE

    def cache_info(self) -> Any:
        """Return the size of the cache. Its hits and misses are None, since most reads run on one replica only."""
        info = self._temporary_cache().cache_info()
        call = executing()
        if call is not None and call.effects.rules_version >= _OMITS_COUNTS_SINCE:
            info = info._replace(hits=None, misses=None)
        n_of_object = 0 if call is None else len(self._entries_of_object(call))
        return info._replace(currsize=info.currsize + len(self.entries) + n_of_object)

    def cache_parameters(self) -> dict[str, Any]:
        """Return the arguments that were given to ``lru_cache``."""
        maxsize, typed = self._parameters
        return {"maxsize": maxsize, "typed": typed}

    def cache_clear(self) -> None:
        """Discard the shared results, and the results of every object."""
        self._cached = None
        if (call := executing()) is not None and call.effects.may_store():
            self.entries.clear()
            if self.version is not None:  # Otherwise there are no per-object results.
                self.clears += 1
            self._entries_of_object(call).clear()


def _make_key(args: tuple[Any, ...], kwargs: dict[str, Any], *, typed: bool) -> Any:
    """Return the same cache key as functools does, so that the entries of an ``lru_cache`` can be copied over."""
    key = (*args, ..., *chain.from_iterable(kwargs.items())) if kwargs else args
    if typed:
        return key + tuple(map(type, (*args, *kwargs.values())))
    return key[0] if len(key) == 1 and type(key[0]) in (int, str) else key


def _evict_oldest(entries: OrderedDict[Any, Any], maxsize: int | None) -> None:
    while maxsize is not None and len(entries) > maxsize:
        entries.popitem(last=False)


def _is_plain(key: Any) -> bool:
    return all(map(_is_plain, key)) if type(key) is tuple else type(key) in PLAIN_TYPES or key is ...


@stored("new_cache")
def _new_cache() -> CommandCache:
    cache = CommandCache.__new__(CommandCache)
    cache.entries = OrderedDict()
    return cache


@stored("StateProperty")
class StateProperty(functools.cached_property[Any]):
    """A ``functools.cached_property`` whose value is part of the state, so that only commands store it."""

    def __reduce__(self) -> Any:
        return StateProperty, (self.func,), {"attrname": self.attrname}

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        call = executing()
        is_read = instance is not None and call is not None and isinstance(call.effects, ReadOnlyEffects)
        if is_read and not current().effects.may_store():
            return self.func(instance)
        return super().__get__(instance, owner)


def make_replicable(member: Any) -> Any:
    """Return our replacement for an ``lru_cache`` or a ``cached_property``. Return any other value unchanged."""
    kind = type(member)
    if kind is LruCache:
        return CommandCache(member.__wrapped__, **member.cache_parameters())
    if kind is functools.cached_property:
        replacement = StateProperty(member.func)
        replacement.attrname = member.attrname
        return replacement
    return member


def reduce_cache(given: Any, *, is_state: bool) -> Any:
    """Pickle a cache as a ``CommandCache``. Its results go into a snapshot (``is_state``), but not into sent code."""
    cache = make_replicable(given)  # Converts an ``lru_cache``, and returns a ``CommandCache`` as it is.
    make, args, state = cache.__reduce__()
    if is_state:
        # A standard ``lru_cache`` is in the state only if a method created it.
        state["version"] = cache.version if cache is given else None
        state["clears"] = cache.clears  # Counts ``cache_clear`` calls, so that objects can discard results lazily.
        state["entries"] = cache.entries if cache is given else OrderedDict(_entries_of(given))
    elif type(cache.__wrapped__) is FunctionType:
        state["version"] = function_version(cache.__wrapped__)
    return make, args, state


def _entries_of(cache: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the keys and results of a standard ``lru_cache``, so that they can be copied into a ``CommandCache``.

    Only ``gc.get_referents`` exposes them. A bounded cache refers to each key and then its result, oldest first. An
    unbounded cache stores them in a dict.
    """
    referents = gc.get_referents(cache)
    entries = next(part for part in reversed(referents) if type(part) is dict and part is not vars(cache))
    if cache.cache_parameters()["maxsize"] is not None:  # The dict then holds list nodes, and gives only the count.
        # The cache also refers to its class, and to the class of its linked list's nodes.
        referents = [part for part in referents if not (type(part) is type and part.__name__.startswith("_lru_"))]
        pairs = zip(referents[::2], referents[1::2], strict=False)
        entries = dict(islice(pairs, len(entries)))
    for key, result in entries.items():
        if type(key) is tuple:  # Keyword arguments follow a marker: ``object()`` in functools, ``...`` here.
            yield tuple(... if type(part) is object else part for part in key), result
        else:
            yield key, result


def reduce_dispatcher(function: Any) -> tuple[Any, ...]:
    """Return the ``__reduce__`` tuple for a function made by ``functools.singledispatch``, without its cache."""
    return _new_dispatcher, (), dict(function.registry), None, None, _fill_dispatcher


@stored("new_dispatcher")
def _new_dispatcher() -> Any:
    return functools.singledispatch(len)  # Replaced by ``_fill_dispatcher``.


@stored("fill_dispatcher")
def _fill_dispatcher(dispatcher: Any, registry: dict[type, Callable[..., Any]]) -> None:
    for cls, function in registry.items():
        dispatcher.register(cls, function)
    functools.update_wrapper(dispatcher, registry[object])
