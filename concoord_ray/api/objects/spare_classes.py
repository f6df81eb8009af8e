"""Find the classes that an object's code may call by duck typing, and that no hint names.

A release sends them as **spares**. An object loads a spare only when the first value of that class arrives, which may
come from an old worker. Until then a spare is no part of the object's code, so a wrong guess costs only its bytes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence

from concoord_ray.interpreter.cpython.variable_uses import NameUses
from concoord_ray.runtime.class_members import OnClass, functions_in
from concoord_ray.runtime.packages.class_names import all_classes, found_at, full_name_of
from concoord_ray.runtime.pickling.interface.classes import (
    encode_class,
    goes_by_value,
    is_complete,
    sent_functions,
    version_of,
)
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty

#: The methods that sorting, heaps, sets and dicts call.
_IMPLICIT = frozenset({"__lt__", "__le__", "__gt__", "__ge__", "__eq__", "__hash__"})
#: Nearly all code calls these, so they would select unrelated classes, whose globals may be large or secret.
_OF_BUILTINS = frozenset(name for kind in (dict, list, set, str, deque) for name in dir(kind))
#: The limit for all spares of an upgrade.
_MAX_BYTES = 256 << 10


def spare_classes(cls: type, stored: Sequence[type]) -> dict[str, bytes]:
    """Return the pickles of the spares for an object's class and its ``stored`` classes, by "module:Class"."""
    if not goes_by_value(cls):
        return {}
    functions = (function for each in (cls, *stored) if goes_by_value(each) for function in sent_functions(each))
    called = {name for function in functions for name in NameUses(function.__code__).attributes_of_values()}
    known = {*map(full_name_of, stored), *(name for name, _ in version_of(cls).uses)}
    pickles = {}
    for each in _classes_with(called - _OF_BUILTINS | _IMPLICIT):
        # Another script may have stored an unrelated class of the same name.
        is_ours = each.__module__ != "__main__" or cls.__module__ == "__main__"
        if is_ours and full_name_of(each) not in known and (pickled := call_or_empty(encode_class, each)):
            pickles[full_name_of(each)] = pickled
    spares = {}
    n_bytes = 0
    for name in sorted(pickles, key=lambda name: (len(pickles[name]), name)):
        n_bytes += len(pickles[name])
        if n_bytes <= _MAX_BYTES:
            spares[name] = pickles[name]
    return spares


def _classes_with(methods: set[str]) -> Iterator[type]:
    """Yield this program's plain classes in which the user has written one of these methods or properties."""
    read_members = vars(type)["__dict__"].__get__  # The metaclass of any class in the process may raise in ``vars``.
    for cls in all_classes():
        members = read_members(cls)
        if not methods.isdisjoint(members) and call_or_empty(_has_written, cls, methods.intersection(members)):
            yield cls


def _has_written(cls: type, methods: set[str]) -> bool:
    if not goes_by_value(cls) or found_at(cls.__module__, cls.__qualname__) is not cls:
        return False
    functions = (function for name in methods for function in functions_in(vars(cls)[name]))
    # ``@dataclass`` and attrs generate theirs from files such as "<string>".
    is_written = any(goes_by_value(each) and not each.__code__.co_filename.startswith("<") for each in functions)
    return is_written and not isinstance(vars(cls).get("options"), OnClass) and is_complete(cls)
