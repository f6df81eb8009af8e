"""Pickle a library's singletons by *path*, so that ``value is MISSING`` still holds after a snapshot is restored.

A path is a module name, followed by the names of a global and of any attributes or dict keys that lead to the value.

- **An ``object()``** is pickled as its path alone.
- **An instance of one of the library's classes** is pickled with its attributes too. It is restored as the library's
  instance if the two are equal, and otherwise as a copy. So a method's changes to it stay reachable through ``self``.
- **A ``ContextVar``** is also searched for inside the library's instances and dicts (``context_variables``).

Sentinels in code that is sent by value are handled by ``values``.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import pickle
import sys
from collections import deque
from collections.abc import Callable, Iterator
from types import BuiltinFunctionType, FunctionType, MethodDescriptorType, ModuleType
from typing import Any

from concoord_ray.protocol.tags import PACKAGE, stored
from concoord_ray.runtime.pickling.class_versions.sent_by_value import goes_by_value
from concoord_ray.runtime.pickling.digests.fingerprints import NoFingerprint, fingerprint
from concoord_ray.runtime.pickling.python_types.corrections import dict_getter
from concoord_ray.runtime.pickling.python_types.dropped_attributes import fill
from concoord_ray.runtime.pickling.value_parts import PLAIN
from concoord_ray.runtime.safe_repr import identity

#: A module name, then a global's name, then any attribute names or dict keys.
Path = tuple[str, ...]
#: The values that a search has found, each with its path, by identity.
_Found = dict[int, tuple[Any, Path]]
#: The search skips larger dicts, which are presumably data.
_MAX_KEYS = 1000
_CODE = FunctionType, BuiltinFunctionType, MethodDescriptorType, ModuleType, classmethod, staticmethod, property
_SKIPPED = PLAIN | set(map(identity, (*_CODE, tuple)))


def reduce_object(sentinel: object) -> Any:
    """Return the reduction of an ``object()``, or NotImplemented if no library has it."""
    return _reduce(_sentinels(len(sys.modules)), sentinel)


def reducer_of(kind: Any) -> Callable[[Any], Any] | None:
    """Return a reducer for a class if its library holds an instance in a global or class attribute, else None.

    The reducer returns NotImplemented for the other instances.
    """
    is_ordinary = kind.__reduce__ is object.__reduce__ and kind.__reduce_ex__ is object.__reduce_ex__
    package = str(kind.__module__).partition(".")[0]
    if not is_ordinary or package in ("builtins", PACKAGE) or issubclass(kind, (list, dict, deque)):
        return None
    found = _instances(package, len(sys.modules)).get(identity(kind))
    return None if found is None else functools.partial(_reduce, found)


def _reduce(found: _Found, value: Any) -> Any:
    _, path = found.get(identity(value), (None, ()))
    if not path or value_at(path) is not value or (digest := _digest(value)) is None:
        return NotImplemented
    make, args, state, *_ = value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    return _library_value, (path, digest, make, args), (path, state), None, None, _fill_copy


def _digest(value: Any) -> bytes | None:
    try:
        return fingerprint(value, lambda _: None)
    except NoFingerprint:
        return None


@stored("library_value")
def _library_value(path: Path, digest: bytes, make: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    """Return the library's value, or an empty copy if that value has changed or is missing from this version."""
    value = value_at(path)
    return value if value is not None and _digest(value) == digest else make(*args)


@stored("fill_library_copy")
def _fill_copy(value: Any, saved: tuple[Path, Any]) -> None:
    path, state = saved
    if state is not None and value_at(path) is not value:
        getattr(type(value), "__setstate__", fill)(value, state)


# Searching. The caches are keyed by the number of loaded modules, because an import makes them stale.


@functools.lru_cache(maxsize=1)
def _sentinels(_n_modules: int) -> _Found:
    found: _Found = {}
    for value, path in search(lambda kind: kind is object):
        found.setdefault(identity(value), (value, path))
    return found


@functools.lru_cache(maxsize=64)
def _instances(package: str, _n_modules: int) -> dict[int, _Found]:
    """Return the instances that a package holds of its own classes, by the identity of their class."""
    by_class: dict[int, _Found] = {}
    for value, path in search(lambda kind: str(kind.__module__).partition(".")[0] == package, package=package):
        by_class.setdefault(identity(type(value)), {}).setdefault(identity(value), (value, path))
    return by_class


def search(is_wanted: Callable[[type], bool], *, package: str = "", levels: int = 0) -> Iterator[tuple[Any, Path]]:
    """Yield (value, path) for each global and class attribute of a wanted type, in ``package`` or in all libraries.

    Then yield the wanted values nested in their attributes and dicts, down to a depth of ``levels``. Callers keep a
    value's first path, so the order favours short paths, and the defining module over those that import from it.
    """
    modules: list[tuple[Any, Path]] = [
        (module, (name,))
        for name, module in list(sys.modules.items())
        if package in ("", name.partition(".")[0]) and type(module) is ModuleType  # A lazy module would import.
    ]
    level = _inside(modules)  # The globals. Next, add the attributes of each class, under its defining module only.
    level += _inside([(cls, path) for cls, path in level if issubclass(type(cls), type) and cls.__module__ == path[0]])
    found = level.copy()
    for _ in range(levels):
        level = _inside([(value, path) for value, path in level if not issubclass(type(value), type)], _MAX_KEYS)
        found += level
    return ((value, path) for value, path in found if is_wanted(type(value)) and _is_library(sys.modules.get(path[0])))


def _inside(holders: list[tuple[Any, Path]], max_keys: int = sys.maxsize) -> list[tuple[Any, Path]]:
    """Return (value, path) for the members of each holder, except functions, modules, tuples and plain values."""
    inside: list[tuple[Any, Path]] = []
    seen = set()
    for holder, path in holders:
        if identity(holder) not in seen and len(members := _members_of(holder)) <= max_keys:
            seen.add(identity(holder))
            for key, value in members.copy().items():
                if identity(type(value)) not in _SKIPPED and type(key) is str and not key.endswith("__"):
                    inside.append((value, (*path, key)))
    return inside


def _is_library(module: ModuleType | None) -> bool:
    if module is None or module is sys.modules.get("__main__"):  # The script may have other names too.
        return False
    return module.__name__.partition(".")[0] != PACKAGE and not goes_by_value(module)


def _members_of(holder: Any) -> Any:
    """Return the attributes of a module, class or instance, or the items of a dict, without running their code."""
    kind: Any = type(holder)
    if holder is functools and type(make_key := vars(holder).get("_make_key")) is FunctionType:
        # Also expose the sentinel that functools puts before the keyword arguments in cache keys.
        marks: list[Any] = [("<keywords>", *mark) for mark in make_key.__defaults__ or () if type(mark) is tuple]
        return vars(holder) | dict(marks)
    if kind is dict or kind is ModuleType or issubclass(kind, type):
        return holder if kind is dict else vars(holder)
    dict_of = dict_getter(kind) if kind.__dictoffset__ else None
    return {} if dict_of is None else dict_of(holder)


def value_at(path: Path) -> Any:
    """Return the value at a path, or None if there is none."""
    with contextlib.suppress(ImportError):
        value: Any = importlib.import_module(path[0])
        for key in path[1:]:
            value = _members_of(value).get(key)
        return value
    return None
