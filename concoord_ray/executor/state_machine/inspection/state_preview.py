"""Render a bounded preview of an object's state as text, for ``inspect``.

This runs on the leader while all other calls wait, so the work depends on how much is shown, and not on the size of the
state. An ``OpaqueValue``, which a container stores as bytes, is not unpickled here, since that could import a library.
If those bytes are small, they are sent to the caller, which renders them. ``Builtin`` marks our built-in classes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from types import FunctionType
from typing import Any

from typing_extensions import override

from concoord_ray.interpreter.cpython.variable_uses import attributes_read_from_self
from concoord_ray.objects.bases import Builtin
from concoord_ray.objects.values import AtomicReference, Map, Set
from concoord_ray.protocol.reports import StateEntry
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.brief_repr import StateRepr, attributes_of, has_repr, is_repr_affordable, shown_attributes
from concoord_ray.runtime.pickling.interface.state import size_of
from concoord_ray.runtime.pickling.interface.values import OpaqueValue, encode
from concoord_ray.runtime.primitives import Primitive
from concoord_ray.runtime.safe_repr import ADDRESS, text_of
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory

#: A report has at most this many entries, whatever limit its caller gives.
_MAX_ENTRIES = 200
#: The pickled values in one report have at most this many bytes together.
_MAX_PICKLED_BYTES = 128 << 10
#: Characters shown of an object's repr.
_REPR_CHARACTERS = 2_000
#: The repr of a large object is used if the attributes that it reads have at most this many bytes.
_MAX_SUMMARY_BYTES = 16 << 10


class _BuiltinRepr(StateRepr):
    """Also shows the contents of the built-in containers, whose own reprs show only counts."""

    @override
    def repr1(self, x: Any, level: int) -> str:
        """Render one value for ``reprlib``, showing the contents of a ``Map``, ``Set`` or ``AtomicReference``."""
        kind = type(x)
        if issubclass(kind, Map):
            return f"{kind.__name__}({super().repr1(x._items, level)})"
        if issubclass(kind, Set):
            return f"{kind.__name__}({self.enclosed('{}', x._members._items, self.repr1, level)})"
        if issubclass(kind, AtomicReference):
            return f"<{kind.__name__} value={self.repr1(x._value, level - 1)}>"
        if kind is OpaqueValue and x.data is None:  # It is unpickled already, and its only part is the value.
            return self.repr1(x.parts[0], level)
        if kind is OpaqueValue or _has_builtin_repr(kind):
            return repr(x)
        return super().repr1(x, level)


def _has_builtin_repr(kind: type) -> bool:
    """Return whether a class uses a built-in class's repr, which is a short summary except for ``AtomicReference``."""
    return issubclass(kind, Builtin) and getattr(kind.__repr__, "__module__", "").startswith(f"{PACKAGE}.")


def short_repr(instance: Any, *, is_large: bool = False) -> str:
    """Return an object's repr, shortened. If its class defines no repr, show the class name and the attributes.

    The same applies to a user's object that ``is_large``, unless its repr reads only small attributes, such as counts.
    """

    def make() -> str:
        kind = type(instance)
        if _has_builtin_repr(kind):
            return _BuiltinRepr().repr(instance) if issubclass(kind, AtomicReference) else repr(instance)
        # A user's repr cannot be cut short, so it is called only if it is expected to be cheap.
        if has_repr(instance) and (_has_summary(instance) if is_large else is_repr_affordable(instance)):
            return repr(instance)
        shown = _BuiltinRepr()
        return shown.with_attributes(instance, shown.maxlevel)

    text = _text_or_error(make)
    return text if len(text) <= _REPR_CHARACTERS else f"{text[:_REPR_CHARACTERS]}... ({len(text)} characters)"


def _has_summary(instance: Any) -> bool:
    """Return whether an object's ``__repr__`` uses ``self`` only to read small attributes, judging by its bytecode.

    Such a repr is fast however large the object is, so it can run without blocking calls.
    """
    method = type(instance).__repr__  # Below, a cell variable could hide a use of ``self`` in a nested function.
    if type(method) is not FunctionType or method.__code__.co_argcount != 1 or method.__code__.co_cellvars:
        return False
    code = method.__code__
    attributes = attributes_of(instance)
    names = attributes_read_from_self(code)
    if names is None or any(name not in attributes for name in names):
        return False
    read = [attributes[name] for name in names]
    is_small = size_of(read, {}, _MAX_SUMMARY_BYTES) is not None  # Below, ``super()`` could hide a use of ``self``.
    return bool(read) and "super" not in code.co_names and is_small and is_repr_affordable(read)


def preview(instance: Any, limit: int) -> tuple[tuple[StateEntry, ...], int]:
    """Return an object's first ``limit`` entries (its attributes, then a container's items), and their total number."""
    limit = min(limit, _MAX_ENTRIES)
    attributes = _visible_attributes(instance)
    items = _items_of(instance)
    named = list(islice(attributes.items(), limit))
    named += ((_shown(key), value) for key, value in islice(items.items(), limit - len(named)))
    if isinstance(instance, Set):  # Its members are the keys of a map, and have no values.
        n_attributes = min(len(attributes), limit)
        members = [StateEntry(name, "") for name, _ in named[n_attributes:]]
        return (*_entries(named[:n_attributes]), *members), len(attributes) + len(items)
    return tuple(_entries(named)), len(attributes) + len(items)


def _visible_attributes(instance: Any) -> dict[str, Any]:
    """Return the attributes that are meaningful to the user, omitting the private attributes of a built-in class."""
    attributes = shown_attributes(instance)
    if not isinstance(instance, Builtin):
        return attributes
    public = {name: value for name, value in attributes.items() if not name.startswith("_")}
    if isinstance(instance, Primitive):
        public.pop("object_id", None)
    return {"value": instance._value, **public} if isinstance(instance, AtomicReference) else public


def _items_of(instance: Any) -> dict[Any, Any]:
    """Return the items of a map or a set, including expired items that no timer has removed yet."""
    if isinstance(instance, Set):
        return instance._members._items
    if isinstance(instance, Map):
        return instance._items
    return instance if isinstance(instance, dict) else {}


def _entries(named: Iterable[tuple[str, Any]]) -> Iterable[StateEntry]:
    free_bytes = _MAX_PICKLED_BYTES
    for name, value in named:
        pickled = b""
        if type(value) is OpaqueValue and value.data is not None:
            pickled = _pickle_within(value, free_bytes)
            free_bytes -= len(pickled)
        yield StateEntry(_encodable(str(name)), _shown(value), pickled)


def _pickle_within(value: OpaqueValue, max_bytes: int) -> bytes:
    """Encode an opaque value for the caller. Return b"" if it is too large, or refers to objects or refs."""
    if len(value.data or b"") > max_bytes or not value.is_self_contained or size_of(value, {}, max_bytes) is None:
        return b""
    return encode(value)


def _shown(value: Any) -> str:
    return _text_or_error(lambda: _BuiltinRepr().line(value))


def _text_or_error(make: Callable[[], str]) -> str:
    """Return the text that ``make`` returns. That runs user code, whose error must not spoil the rest of the report."""
    try:
        text = make()
    except BaseException as error:
        if is_out_of_memory(error):
            raise
        text = f"<__repr__ raised {type(error).__name__}: {text_of(error)}>"
    return _encodable(ADDRESS.sub("", text))  # Addresses differ between replicas.


def _encodable(text: str) -> str:
    """Escape lone surrogates, which MessagePack cannot encode."""
    return text.encode(errors="backslashreplace").decode()
