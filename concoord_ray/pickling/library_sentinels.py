"""Pickle a library's sentinel by its name, so that ``value is MISSING`` holds after a snapshot as it did before.

A sentinel is a value without any state: an ``object()``, or an empty instance such as ``dataclasses.MISSING``. Those of
code that is sent by value get their names in ``values``.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import pickle
import sys
from collections.abc import Callable, Iterator
from types import FunctionType, ModuleType
from typing import Any

from concoord_ray.pickling.sent_by_value import goes_by_value
from concoord_ray.protocol.tags import PACKAGE, stored


def reduce_object(sentinel: object) -> Any:
    """Return the reduction of an ``object()``, or NotImplemented if no library has it."""
    place = _places(len(sys.modules)).get(sentinel)
    return NotImplemented if place is None else (_library_sentinel, (*place, object))


def reducer_of(kind: Any) -> Callable[[Any], Any] | None:
    """Return the reducer for a library's class whose module has an instance of it. None for other classes."""
    module = sys.modules.get(str(kind.__module__))
    if type(module) is not ModuleType or kind.__init__ is not object.__init__ or kind.__new__ is not object.__new__:
        return None
    has_instance = any(type(value) is kind for value in list(vars(module).values()))
    return functools.partial(_reduce_instance, module) if has_instance and _is_library(module) else None


def _reduce_instance(module: ModuleType, instance: Any) -> Any:
    reduced = instance.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    if len(reduced) > 2 and all(contents is None for contents in reduced[2:]):
        for name, value in _named_values(module):
            if value is instance:
                return _library_sentinel, (module.__name__, name, type(instance))
    return reduced


@functools.lru_cache(maxsize=1)
def _places(_n_modules: int) -> dict[object, tuple[str, str]]:
    """Return the module and the name of each library's ``object()``. An import makes the result stale."""
    places: dict[object, tuple[str, str]] = {}
    for module_name, module in list(sys.modules.items()):  # A module comes before those that import from it.
        if type(module) is ModuleType:  # A lazy module would begin to import.
            for name, value in _named_values(module):
                if type(value) is object and _is_library(module):
                    places.setdefault(value, (module_name, name))
    return places


def _named_values(module: ModuleType) -> Iterator[tuple[str, Any]]:
    """Yield the globals of a module, and the mark that ``functools`` puts into the keys of caches."""
    yield from list(vars(module).items())
    if module is functools and type(make_key := vars(module).get("_make_key")) is FunctionType:
        yield from (("<keywords>", marks[0]) for marks in make_key.__defaults__ or () if type(marks) is tuple)


def _is_library(module: ModuleType) -> bool:
    return module.__name__.partition(".")[0] not in (PACKAGE, "__main__") and not goes_by_value(module)


@stored("library_sentinel")
def _library_sentinel(module: str, name: str, kind: type) -> Any:
    """Return the sentinel; or a new one if another version of the library lacks it, and so cannot ask for it."""
    with contextlib.suppress(ImportError, KeyError):
        return dict(_named_values(importlib.import_module(module)))[name]
    return kind()
