"""Compute the repr of a user's value with a bounded amount of work, for error messages and for inspecting objects.

Python's ``repr`` prints a shared object once per path to it, so it can take exponential time, as for a hundred layered
dataclasses. A value's *parts* are the objects that are reachable from it, counted once per path. A value is *small* if
it has at most a few hundred parts.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import reprlib
from collections import deque
from collections.abc import Callable, Collection
from itertools import islice
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any

from typing_extensions import override

from concoord_ray.runtime.safe_repr import identity

#: ``is_repr_affordable`` visits about this many parts. Each ``_CHARACTERS_PER_PART`` of a string count as one part.
_MAX_PARTS = 20_000
_CHARACTERS_PER_PART = 64
#: A ``BriefRepr`` shows at most this many values.
_MAX_SHOWN = 200
#: The threshold of ``is_small``.
_MAX_SMALL_PARTS = 300
#: Python's container types, each with the brackets around its items.
_BRACKETS: dict[type, str] = {dict: "{}", set: "{}", frozenset: "{}", list: "[]", deque: "[]", tuple: "()"}
_CONTAINERS = tuple(_BRACKETS)
#: The limits of a ``StateRepr``: items per container, characters per string, and characters per line.
_SHOWN_ITEMS = 10
_TEXT_CHARACTERS = 100
_LINE_CHARACTERS = 200


def is_repr_affordable(value: Any) -> bool:
    """Return whether calling ``repr`` on a value is expected to be cheap.

    A large value qualifies only if it has a handwritten ``__repr__``, which is usually a summary, and most of its parts
    are not repeats of shared objects.
    """
    n_parts, n_repeats = _count_parts(value, _MAX_PARTS)
    if n_parts < _MAX_PARTS:
        return True
    method = type(value).__repr__
    # The repr that ``@dataclass`` generates is wrapped.
    is_handwritten = type(method) is FunctionType and not hasattr(method, "__wrapped__")
    return is_handwritten and 2 * n_repeats < n_parts


def has_repr(value: Any) -> bool:
    """Return whether a value's class overrides ``object.__repr__``, which shows only the class and the address."""
    kind: Any = type(value)
    return kind.__repr__ is not object.__repr__


def is_small(value: Any) -> bool:
    """Return whether a value has so few parts that even the reprs of many such values are cheap."""
    n_parts, _ = _count_parts(value, _MAX_SMALL_PARTS)
    return n_parts < _MAX_SMALL_PARTS


def _count_parts(value: Any, max_parts: int) -> tuple[int, int]:
    """Estimate a repr's cost as (parts shown, repeats among them), by a search that stops at about ``max_parts``."""
    n_parts = 0
    n_repeats = 0
    seen: set[int] = set()
    #: The identities of the enclosing values. ``repr`` prints a cyclic reference to one of them as "...".
    path: dict[int, None] = {}
    todo = [(value, 0)]
    while todo and n_parts < max_parts:
        part, depth = todo.pop()
        while len(path) > depth:  # The search is depth-first, and has left these values.
            path.popitem()
        kind: Any = type(part)
        key = identity(part)
        if key in path or kind.__repr__ is object.__repr__ or issubclass(kind, (type, FunctionType, ModuleType)):
            continue  # The repr of this part does not show what it refers to.
        base = _container_base(kind)
        if base is not None and base.__len__(part) >= max_parts:  # Even listing its parts would take long.
            inner, size = [], max_parts
        else:
            inner = gc.get_referents(part)[:max_parts]
            is_text = kind is str or kind is bytes or kind is bytearray
            size = len(part) // _CHARACTERS_PER_PART if is_text else len(inner)
        n_parts += size
        if key in seen:
            n_repeats += size
        seen.add(key)
        path[key] = None
        todo += ((child, depth + 1) for child in inner)
    return n_parts, n_repeats


def _container_base(kind: type) -> Any:
    """Return the Python container type that a class is or derives from, or None."""
    if not issubclass(kind, _CONTAINERS):
        return None
    return next(base for base in _CONTAINERS if issubclass(kind, base))


def attributes_of(value: Any) -> dict[str, Any]:
    """Return an object's attributes from its ``__dict__`` and slots, to display them without running the user's code.

    The result may be the ``__dict__`` itself: do not modify it.
    """
    attributes: dict[str, Any] = {}
    for base in reversed(type(value).__mro__):
        for name, member in vars(base).items():
            if type(member) is MemberDescriptorType and not name.startswith("__"):  # A slot, but not one of Python's.
                with contextlib.suppress(AttributeError):  # The slot is empty.
                    attributes[name] = member.__get__(value)
    with contextlib.suppress(AttributeError):  # The object has only slots.
        in_dict: dict[str, Any] = object.__getattribute__(value, "__dict__")  # Bypasses the user's attribute hooks.
        return attributes | in_dict if attributes else in_dict
    return attributes


def shown_attributes(value: Any) -> dict[str, Any]:
    """Return an object's attributes, without the fields that a dataclass keeps out of its repr, such as a password."""
    attributes = attributes_of(value)
    if not dataclasses.is_dataclass(type(value)):
        return attributes
    hidden = {field.name for field in dataclasses.fields(value) if not field.repr}
    return {name: attribute for name, attribute in attributes.items() if name not in hidden}


class BriefRepr(reprlib.Repr):
    """Abbreviates as ``reprlib`` does, and also bounds the work. Use a new instance for each text."""

    _n_shown = 0

    @override
    def repr1(self, x: Any, level: int) -> str:
        self._n_shown += 1
        return super().repr1(x, level) if self._n_shown <= _MAX_SHOWN else "..."

    @override
    def repr_instance(self, x: Any, level: int) -> str:
        return super().repr_instance(x, level) if is_repr_affordable(x) else f"<{type(x).__name__}>"


class StateRepr(BriefRepr):
    """Shows the beginning of a value and how much is omitted, in time that is independent of the value's size.

    ``reprlib`` would sort an entire dict or set, and would not show the attributes of an object without a repr.
    """

    def __init__(self) -> None:
        super().__init__()
        self.maxlevel = 4
        self.maxstring = self.maxother = self.maxlong = _TEXT_CHARACTERS

    def line(self, value: Any) -> str:
        """Return the text of a value, cut to about a line."""
        text = self.repr(value)
        return text if len(text) <= _LINE_CHARACTERS else f"{text[:_LINE_CHARACTERS]}..."

    @override
    def repr1(self, x: Any, level: int) -> str:
        """Format one value for ``reprlib``, with ``level`` more levels of nesting. Only small values get ``repr``."""
        self._n_shown += 1
        kind = type(x)
        if self._n_shown > _MAX_SHOWN:
            return "..."
        if kind in (str, bytes, bytearray) and len(x) > _TEXT_CHARACTERS:
            return f"{x[:_TEXT_CHARACTERS]!r}... ({len(x):,} in all)"
        base = _container_base(kind)  # ``list``, ``dict`` and so on, or None.
        if base is not None and (kind is base or not is_small(x)):  # A small subclass may use its own repr.
            return self._container(x, base, level)
        if not has_repr(x) or (dataclasses.is_dataclass(kind) and not is_small(x)):
            return self.with_attributes(x, level)  # Its repr would show only an address, or every field in full.
        return repr(x)[:_LINE_CHARACTERS] if is_small(x) else f"<{kind.__name__}>"

    def with_attributes(self, x: Any, level: int) -> str:
        """Return an object's class and its first attributes."""
        attributes = shown_attributes(x)

        def show(name: str, level: int) -> str:
            return f"{name}={self.repr1(attributes[name], level)}"

        return type(x).__name__ + self.enclosed("()", attributes, show, level)

    def enclosed(self, brackets: str, items: Collection[Any], show: Callable[[Any, int], str], level: int) -> str:
        """Return the first ``items`` in brackets, each formatted by ``show``, followed by the number omitted."""
        texts = [show(item, level - 1) for item in islice(items, _SHOWN_ITEMS if level > 0 else 0)]
        if len(items) > len(texts):
            texts.append(f"... {len(items) - len(texts):,} more")
        return f"{brackets[0]}{', '.join(texts)}{brackets[1]}"

    def _container(self, x: Any, base: type, level: int) -> str:
        """Format the first items of a container of type ``base``, in Python's style: ``[1, 2]``, but ``deque([1])``."""

        def show_pair(pair: tuple[Any, Any], level: int) -> str:
            return f"{self.repr1(pair[0], level)}: {self.repr1(pair[1], level)}"

        if base is dict:
            text = self.enclosed("{}", x.items(), show_pair, level)
        else:
            text = self.enclosed(_BRACKETS[base], x, self.repr1, level)
        if type(x) is tuple and len(x) == 1:
            return f"{text[:-1]},)"
        if type(x) in (dict, list, tuple) or (type(x) is set and x):
            return text
        return f"{type(x).__name__}({text if x else ''})"
