"""Refuse a statement whose only effect is to change the copy that a call has returned, as ``tags[user].append(tag)``.

The caller's next instructions show that the copy gets no name, so nobody could ever see the change. A copy that gets a
name is the caller's own, to change and to write back. A value that may pass a change on, such as a handle or a
database's client, is never refused.
"""

from __future__ import annotations

import inspect
import sys
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Iterable, Mapping
from itertools import islice
from types import CodeType, MemberDescriptorType, SimpleNamespace
from typing import Any

from concoord_ray.interpreter.cpython.value_uses import CREATED_ITEM, ITEM, Mutation, dropped_change
from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.runtime.safe_repr import identity

_CONTAINERS = frozenset({list, dict, set, bytearray, deque, defaultdict, OrderedDict, Counter})
#: The packages and names of other classes whose items are all in the instance.
_ARRAYS = frozenset({("array", "array"), ("numpy", "ndarray"), ("pandas", "DataFrame"), ("pandas", "Series")})
#: The attributes through which pandas assigns items.
_INDEXERS = frozenset({"at", "iat", "iloc", "loc"})
#: The descriptors that only store a value: those of ``__slots__`` and of named tuples.
_FIELDS = MemberDescriptorType, type(vars(namedtuple("Row", "field"))["field"])
#: The flag of a class that was created at run time (``Py_TPFLAGS_HEAPTYPE``).
_HEAP_TYPE = 1 << 9
#: A read-only mapping computes its items, so a larger one is not searched.
_MAX_VIEW_ITEMS = 10_000
_MAX_SITES = 4096
_MISSING = object()

#: By the id of some code and an offset in it: that code, which keeps the id in use, and its ``dropped_change``.
_sites: dict[tuple[int, int], tuple[CodeType, tuple[str, Mutation] | None]] = {}


def refuse_lost_change(result: Any, origin: str, methods: Iterable[str] = ()) -> None:
    """Raise TypeError if the user's statement would change ``result`` and then drop it.

    Call this directly from the function that the user has called: it counts frames. ``origin`` is that function's name,
    as ``dropped_change`` gives it. It tells the user's own call from one that a builtin has made, as in
    ``min(rows, key=ranks.get).append(1)``. ``methods`` are those of the object, for the advice.
    """
    frame = sys._getframe(1).f_back
    if frame is None:
        return
    key = identity(frame.f_code), frame.f_lasti
    site = _sites.get(key)
    if site is None:
        if len(_sites) >= _MAX_SITES:
            _sites.clear()
        site = _sites[key] = frame.f_code, dropped_change(frame.f_code, frame.f_lasti)
    _, found = site
    if found is not None and found[0] == origin:
        refuse_change_of_copy(result, found[1], methods)


def refuse_change_of_copy(result: Any, change: Mutation, methods: Iterable[str] | None) -> None:
    """Raise TypeError if a change affects only ``result``. ``methods`` are those of the object, or None if unknown."""
    if _changes_only_copy(result, change):
        raise TypeError(_explanation(change, methods))


def _changes_only_copy(result: Any, change: Mutation) -> bool:
    """Return whether a change affects only data in ``result``. Its keys are unknown, so this holds for all items."""
    values = [result]
    for step in change.path:
        found = [_parts_at(value, step) for value in values if type(value) not in PLAIN_TYPES]
        if any(parts is None for parts in found):
            return False
        values = [part for parts in found for part in parts or ()]
    if change.is_augmented:  # ``+=`` on a proxy changes its object.
        parts = (part for value in values for part in _parts_at(value, change.attribute or ITEM) or ())
        if any(part.__class__ is not type(part) for part in parts):
            return False
    if change.attribute:
        targets = [value for value in values if _has(value, "__dict__") or _has(value, change.attribute)]
        return bool(targets) and all(_is_record(value, change.attribute) for value in targets)
    targets = [value for value in values if _has(value, change.method)]  # With any other, the statement raises anyway.
    return bool(targets) and all(_is_container(value, change.method) for value in targets)


def _has(value: Any, name: str) -> bool:
    """Return whether a value may have an attribute, without running its code."""
    kind = type(value)
    if kind in PLAIN_TYPES:
        return False
    return hasattr(kind, "__getattr__") or inspect.getattr_static(value, name, _MISSING) is not _MISSING


def _parts_at(value: Any, step: str) -> Iterable[Any] | None:
    """Return the values to which one step of a path may lead. None if the step may leave the copy."""
    if step in (ITEM, CREATED_ITEM):
        return _items_of(value, creates=step == CREATED_ITEM or type(value) is defaultdict)
    if step in _INDEXERS and _is_array(value):
        return [value]
    member = inspect.getattr_static(type(value), step, _MISSING)
    if type(member) in _FIELDS or (member is _MISSING and not _has(value, step)):
        return [getattr(value, step, None)]
    is_own = _is_record(value, step) and step in getattr(value, "__dict__", ())
    return [vars(value)[step]] if is_own else None


def _items_of(value: Any, *, creates: bool) -> Iterable[Any] | None:
    kind = type(value)
    if _is_container(value, "__getitem__") and not _is_array(value):
        items = dict.values(value) if issubclass(kind, dict) else value
        return [*items, [], {}, set()] if creates else items  # The new item is a container like one of these.
    if _is_array(value):
        return None if getattr(getattr(value, "dtype", None), "hasobject", False) else [value]
    if issubclass(kind, Mapping) and not hasattr(kind, "__setitem__"):  # A view, as of a graph's edges.
        items = list(islice(value.values(), _MAX_VIEW_ITEMS))
        return items if len(items) < _MAX_VIEW_ITEMS else None
    return None if _has(value, "__getitem__") or _has(value, "get") else ()


def _is_array(value: Any) -> bool:
    return (str(type(value).__module__).partition(".")[0], type(value).__name__) in _ARRAYS


def _is_container(value: Any, method: str) -> bool:
    """Return whether a method of a value is that of a standard container, and so touches only the value."""
    owner = next((base for base in type(value).__mro__ if method in vars(base)), None)
    return owner in _CONTAINERS or owner is tuple or (method.startswith("__") and _is_array(value))


def _is_record(value: Any, attribute: str) -> bool:
    """Return whether a value arrives as a new instance, and runs no code of its own when an attribute is assigned."""
    kind: Any = type(value)
    # A logger, an enum's member or a function is pickled by its name, and so arrives as this process's own.
    is_copy = kind.__reduce__ is object.__reduce__ and kind.__reduce_ex__ is object.__reduce_ex__
    is_copy = kind is SimpleNamespace or (is_copy and kind.__flags__ & _HEAP_TYPE and not isinstance(value, type))
    is_plain = not inspect.isfunction(kind.__setattr__) or kind.__setattr__.__module__.startswith("pydantic.")
    member = type(inspect.getattr_static(kind, attribute, None))
    return bool(is_copy and is_plain and (member in _FIELDS or not hasattr(member, "__set__")))


def _explanation(change: Mutation, methods: Iterable[str] | None) -> str:
    shown = {ITEM: "[...]", CREATED_ITEM: ".setdefault(...)"}
    part = "value" + "".join(shown.get(step, f".{step}") for step in change.path)
    statement = {
        "__setitem__": f"{part}[...] = ...",
        "__delitem__": f"del {part}[...]",
        "__setattr__": f"{part}.{change.attribute} = ...",
    }.get(change.method, f"{part}.{change.method}(...)")
    function = f"'def change(value): {statement}; return value'"
    advice = f"Write '{statement}' in a method of the replicated class, or of a subclass."
    if methods is None:
        advice += f" For a Map or an AtomicReference, pass {function} to alter_and_get."
    elif "alter_and_get" in methods:
        key = "key, " if "put_if_absent" in methods else ""
        advice = f"Write {function}, and call alter_and_get({key}change)."
    return (
        f"This line changes a copy of a replicated object's value and drops it, so the change would be lost. {advice} "
        f"If no other process writes the value, you can also read it, change it, and assign it back."
    )
