"""Replacements for the caches and dispatchers of ``functools`` in replicated code.

Python's own cannot be pickled, and would make replicas differ: one that was just restored has an empty cache, and one
that has answered a read has a fuller one. Nor can the results be left out, since a cached function may make a key, or a
dict that calls fill. So they are replicated state, and a read that has to store one is executed again as a command.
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

from concoord_ray.pickling.code_versions import LruCache, codes_in, function_version
from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import CallContext, executing
from concoord_ray.runtime.read_only_effects import ReadOnlyEffects

_MISSING = object()


class CommandCache:
    """``functools.lru_cache`` with results that commands store in the replicated state.

    Results for plain arguments are in ``entries``, and all objects of a class share them, as they share a global. Other
    arguments, such as ``self``, may be the state of an object. Their results are in the ``Record.caches`` of the object
    that was called. A result that no snapshot could hold is remembered only until the end of its command. If that
    shows only later, ``tables.cache_sweep`` drops it.
    """

    #: A hash of the function and of all that it uses, so that an upgrade keeps the results unless that was edited. It
    #: is None for a cache that a method has made, and empty for one that was sent by release 0.2.0 or earlier.
    version: bytes | None = b""
    #: How often ``cache_clear`` was called. Each object forgets its results when it next finds another number here.
    clears = 0
    #: Whether a sweep has dropped a result. The cache then stores no new ones, or it might fail every snapshot.
    was_swept = False
    __wrapped__: Callable[..., Any]

    def __init__(self, function: Callable[..., Any], maxsize: int | None = 128, typed: bool = False) -> None:
        functools.update_wrapper(self, function)
        self._parameters = maxsize, typed
        self.entries: OrderedDict[Any, Any] = OrderedDict()
        self._cached: Any = None
        self._command: CallContext | None = None

    def __reduce__(self) -> Any:
        """Leave out what ``reduce_cache`` adds: it is no part of the version of a class."""
        state = {name: value for name, value in vars(self).items() if name not in ("entries", "version", "clears")}
        return _new_cache, (), {**state, "_cached": None, "_command": None}

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Return the function's result, from the cache if it is there."""
        call = executing()
        (maxsize, typed) = self._parameters
        key: Any = (*args, ..., *chain.from_iterable(kwargs.items())) if kwargs else args  # As functools makes it.
        is_shared = _is_plain(key)
        if call is None or (self.version == b"" and not is_shared):
            return self._of_command()(*args, **kwargs)
        if typed:
            key += tuple(map(type, (*args, *kwargs.values())))
        elif len(key) == 1 and type(key[0]) in (int, str):
            key = key[0]
        entries = self.entries if is_shared or self.version is None else self._of_object(call)
        result = entries.get(key, _MISSING)
        if result is NotImplemented or (result is _MISSING and (self.was_swept or not call.effects.may_store())):
            return self._of_command()(*args, **kwargs)
        if result is _MISSING:
            result = self.__wrapped__(*args, **kwargs)
            is_plain = is_shared and type(result) in PLAIN_TYPES
            if is_plain or call.effects.can_snapshot(key):
                entries[key] = result if is_plain or call.effects.can_snapshot(result) else self._unstorable(result)
            while maxsize is not None and len(entries) > maxsize:  # A copy of a state may have added some.
                entries.popitem(last=False)
        elif call.effects.is_in_log:
            entries.move_to_end(key)
        return result

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else MethodType(self, instance)

    def _of_object(self, call: CallContext) -> OrderedDict[Any, Any]:
        caches = call.effects.caches(call.object_id)
        if caches.get((self.version, "clears"), 0) != self.clears:
            if not call.effects.may_store():
                return OrderedDict()
            caches[self.version] = OrderedDict()
            caches[self.version, "clears"] = self.clears
        entries: OrderedDict[Any, Any] = caches.setdefault(self.version, OrderedDict())
        return entries

    def _of_command(self) -> Any:
        command = executing()
        if self._cached is None or command is not self._command:
            self._cached = functools.lru_cache(*self._parameters)(self.__wrapped__)
            self._command = command
        return self._cached

    def _unstorable(self, result: Any) -> Any:
        """Warn that a result is not kept, and return the entry that says so."""
        text = (
            f"This function has a cache, but runs again in every call, since its {type(result).__name__} cannot be "
            f"pickled. If the result has to stay the same, cache picklable values from which to make it."
        )
        for code in islice(codes_in(self.__wrapped__), 1):
            warnings.warn_explicit(text, RuntimeWarning, code.co_filename, code.co_firstlineno)
        return NotImplemented

    def cache_info(self) -> Any:
        """Return the size of the cache. Hits and misses are not counted, since most reads run on one replica only."""
        text = "cache_info() counts no hits or misses of earlier calls on a replica. Count them in an attribute."
        warnings.warn(text, RuntimeWarning, stacklevel=2)
        info = self._of_command().cache_info()
        call = executing()
        return info._replace(currsize=info.currsize + len(self.entries) + len(self._of_object(call) if call else ()))

    def cache_parameters(self) -> dict[str, Any]:
        """Return the arguments that were given to ``lru_cache``."""
        return {"maxsize": self._parameters[0], "typed": self._parameters[1]}

    def cache_clear(self) -> None:
        """Forget the shared results, and those of all objects."""
        self._cached = None
        if (call := executing()) is not None and call.effects.may_store():
            self.entries.clear()
            self.clears += self.version is not None
            self._of_object(call).clear()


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
        effects = None if instance is None or (call := executing()) is None else call.effects
        if isinstance(effects, ReadOnlyEffects) and not effects.may_store():
            return self.func(instance)
        return super().__get__(instance, owner)


def make_replicable(member: Any) -> Any:
    """Return our replacement for an ``lru_cache`` or a ``cached_property``. Return any other value unchanged."""
    kind = type(member)
    if kind is LruCache:
        return CommandCache(member.__wrapped__, **member.cache_parameters())
    if kind is functools.cached_property:
        made = StateProperty(member.func)
        made.attrname = member.attrname
        return made
    return member


def reduce_cache(given: Any, *, is_state: bool) -> Any:
    """Return the ``__reduce__`` tuple for an ``lru_cache`` or a ``CommandCache``. Only state keeps its results."""
    cache = make_replicable(given)
    make, args, state = cache.__reduce__()
    if is_state:
        state["version"] = cache.version if cache is given else None
        state["clears"] = cache.clears
        state["entries"] = cache.entries if cache is given else OrderedDict(_entries_of(given))
    elif type(cache.__wrapped__) is FunctionType:
        state["version"] = function_version(cache.__wrapped__)
    return make, args, state


def _entries_of(cache: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the keys and results of Python's own ``lru_cache``, which shows them only to the garbage collector.

    If it has a ``maxsize``, it refers to each key and then its result, the oldest first. Else they are in its dict.
    """
    parts = gc.get_referents(cache)
    entries = next(each for each in reversed(parts) if type(each) is dict and each is not vars(cache))
    if cache.cache_parameters()["maxsize"] is not None:
        parts = [each for each in parts if type(each) is not type or not each.__name__.startswith("_lru_")]
        entries = dict(islice(zip(parts[::2], parts[1::2], strict=False), len(entries)))
    for key, result in entries.items():
        yield tuple(... if type(each) is object else each for each in key) if type(key) is tuple else key, result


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
