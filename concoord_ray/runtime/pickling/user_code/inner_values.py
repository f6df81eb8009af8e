"""Traverse the values inside a **variable** (a class attribute or a global): containers, closures and instances.

Snapshots use this to find the values that objects may share with a variable, and to name them by a path that is stable
across a restore. **Plain** values, such as numbers and strings, are skipped. ``locations_in`` yields paths, has a
limit, and starts with the newest item of each container. ``values_in`` yields only values, and has no limit.
"""

from __future__ import annotations

import gc
from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from enum import Enum
from functools import partial
from itertools import chain, count, islice
from types import BuiltinMethodType, CellType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple
from weakref import ReferenceType, WeakSet

from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.coroutines.contexts import default_of
from concoord_ray.runtime.pickling.class_versions.code_versions import received_version
from concoord_ray.runtime.pickling.paths import attributes_of
from concoord_ray.runtime.pickling.python_types.aliasing import memory_owner
from concoord_ray.runtime.pickling.python_types.context_variables import belongs_to_code, search_libraries
from concoord_ray.runtime.pickling.python_types.corrections import dict_getter, shared_dict
from concoord_ray.runtime.pickling.python_types.weak_references import object_of
from concoord_ray.runtime.pickling.value_parts import PLAIN, are_plain
from concoord_ray.runtime.safe_repr import identity

_MAX_DEPTH = 16
#: The members of a larger set count as unordered, since checking their types would take too long.
_MAX_ORDERED_SET = 2000
#: Skipping this many numbers or strings takes about as long as searching one value.
_PLAIN_PER_VALUE = 8
#: A path step that is not stable across a snapshot: to a member of a set whose order is not saved, or a weak referent.
UNORDERED = "{?}"
_BUILTIN = frozenset({dict, list, tuple, set, frozenset})
_PICKLING = "__reduce__", "__reduce_ex__", "__getstate__"
#: The search for a context variable visits about this many values of each attribute.
_SEARCHED_VALUES = 40


class Location(NamedTuple):
    """A value inside a variable, with its path."""

    value: Any
    #: The location of the value that contains this value. None for the variable's top-level value.
    parent: Location | None = None
    #: The steps from the variable, such as (".jobs", "[3]").
    steps: tuple[str, ...] = ()


def locations_in(root: Any, limit: int) -> Iterator[Location]:
    """Yield the location of ``root``, then depth first those of about ``limit`` non-plain values in it, each once."""
    todo = [Location(root)]
    seen = {identity(root)}
    while todo and limit > 0:
        location = todo.pop()
        yield location
        held = list(islice(_held_by(location.value), limit)) if len(location.steps) < _MAX_DEPTH else []
        limit -= 1 + len(held) // _PLAIN_PER_VALUE  # ``limit`` bounds the time, so skipped children count too.
        for form, key, value in reversed(held):  # Reversed, so that the stack pops the first child first.
            if identity(type(value)) not in PLAIN and identity(value) not in seen:
                seen.add(identity(value))
                todo.append(Location(value, location, (*location.steps, form.format(key))))


def values_in(roots: list[Any]) -> list[Any]:
    """Return ``roots`` and all non-plain values reachable from them, each once, compared by identity."""
    found = {identity(root): root for root in roots}
    todo = list(found.values())
    dict_getters: dict[type, Any] = {}  # By class, how to get an instance's ``__dict__``; None if it is not saved.
    for holder in todo:  # The loop appends to it.
        kind = type(holder)
        if kind in _BUILTIN:  # This runs no Python code for a table of numbers.
            held = gc.get_referents(holder)
        elif kind is ContextVar:
            held = default_of(holder)  # Only its default belongs to the variable; values belong to contexts.
        else:
            if kind not in dict_getters:
                dict_getters[kind] = dict_getter(kind) if _has_stored_attributes(kind) else None
            held = [value for _, _, value in _held_by(holder)]
            # Objects may also share a NumPy view's base array, or a ``__dict__`` that has other references.
            held += memory_owner(holder), shared_dict(holder, dict_getters[kind])
        for value in () if are_plain(held) else held:
            if identity(type(value)) not in PLAIN and identity(value) not in found:
                found[identity(value)] = value
                todo.append(value)
    return todo


def shared_attributes(holder: Any) -> Any:
    """Return an instance's ``__dict__`` if snapshots save it and something else refers to it; otherwise None."""
    kind = type(holder)
    return shared_dict(holder, dict_getter(kind)) if kind.__dictoffset__ and _has_stored_attributes(kind) else None


def is_plain_table(root: Any, max_items: int) -> bool:
    """Return whether a value consists only of builtin containers and leaf values, with at most ``max_items`` items.

    Most variables are such tables, and unlike ``locations_in`` this runs no Python code per item. It skips what the
    garbage collector does not track, which differs between replicas. So the result may only be used to skip a search.
    """
    containers = [root]
    while _BUILTIN.issuperset(map(type, containers)):
        max_items -= sum(map(len, containers))
        if not containers or max_items < 0:
            return not containers
        containers = list(filter(gc.is_tracked, gc.get_referents(*containers)))
    return False


def _held_by(holder: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yield (format, key, child) for each direct child of ``holder``. ``format.format(key)`` is its path step."""
    kind = type(holder)
    if issubclass(kind, (type, Enum)):  # Classes and enum members count as code, not as data.
        return
    if kind not in _BUILTIN and _has_stored_attributes(kind):
        for step, value in attributes_of(holder):
            yield "{}", step, value
    if issubclass(kind, dict):
        yield from _entries_of(holder)
    elif issubclass(kind, (list, deque)):
        base: Any = list if issubclass(kind, list) else deque  # This bypasses a subclass's overrides.
        for index, item in zip(count(base.__len__(holder) - 1, -1), base.__reversed__(holder)):
            yield "[{}]", index, item
    elif kind in (set, frozenset, WeakSet):
        yield from _members_of(holder)
    elif issubclass(kind, ReferenceType):
        yield "{}", UNORDERED, object_of(holder)
    else:
        for index, item in enumerate(_fixed_parts_of(holder)):  # The items of a tuple, a closure's cells, and the like.
            yield "[{}]", index, item


def _has_stored_attributes(kind: type) -> bool:
    """Return whether snapshots save an instance's attributes. A logger's, for example, lead all over the process."""
    if kind is SimpleNamespace:
        return True
    if str(kind.__module__).partition(".")[0] in ("builtins", PACKAGE) or issubclass(kind, ModuleType):
        return False
    is_ordinary = all(getattr(kind, name, None) is getattr(object, name, None) for name in _PICKLING)
    return is_ordinary or received_version(kind) is not None


def _entries_of(table: Any) -> Iterator[tuple[str, Any, Any]]:
    # A snapshot preserves an OrderedDict's visible order, which may differ from that of the underlying dict.
    base: Any = OrderedDict if issubclass(type(table), OrderedDict) else dict
    for index, (key, value) in zip(count(dict.__len__(table) - 1, -1), reversed(base.items(table))):
        if identity(type(key)) in PLAIN:
            yield "[{!r}]", key, value
        else:
            yield ".keys()[{}]", index, key
            yield ".values()[{}]", index, value


def _members_of(members: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yield (format, key, member) for a set. The key is an index, a unique function name, or UNORDERED (unstable)."""
    kinds: set[Any] = (
        set(map(type, members)) if type(members) is not WeakSet and len(members) <= _MAX_ORDERED_SET else set()
    )
    # Replicas give users' classes a deterministic identity hash, so a set of their instances has a stable order.
    hash_by_number = all(kind.__eq__ is object.__eq__ and kind.__hash__ is not object.__hash__ for kind in kinds)
    # Bare ``object()``s change their order, but are indistinguishable.
    is_ordered = bool(kinds) and (hash_by_number or kinds == {object})
    functions = [member for member in members if type(member) is FunctionType] if FunctionType in kinds else []
    n_by_name = Counter(function.__qualname__ for function in functions)
    for index, member in enumerate(members):
        if is_ordered:
            yield "{{{}}}", index, member
        elif type(member) is FunctionType and n_by_name[member.__qualname__] == 1:
            yield "{{{}}}", member.__qualname__, member
        else:
            yield "{}", UNORDERED, member


def _fixed_parts_of(holder: Any) -> Iterable[Any]:
    kind = type(holder)
    if issubclass(kind, tuple):
        return tuple.__iter__(holder)
    if kind is FunctionType:
        return holder.__closure__ or ()
    if kind is CellType:
        return gc.get_referents(holder)  # An empty cell has none.
    if kind is partial:
        return holder.func, holder.args, holder.keywords
    return (holder.__self__,) if kind in (MethodType, BuiltinMethodType) else ()


def keeps_identity(variable: ContextVar[Any], attributes: dict[str, Any]) -> bool:
    """Return whether a context variable keeps its identity across a snapshot: it is in the code or the attributes."""
    inside = (location.value for value in attributes.values() for location in locations_in(value, _SEARCHED_VALUES))
    if belongs_to_code(variable) or any(value is variable for value in chain(attributes.values(), inside)):
        return True
    search_libraries()
    return belongs_to_code(variable)
