"""Deterministic identity hashes, so that a set of plain objects iterates in the same order on every replica.

By default, Python hashes an object by its address. Replicas instead inject ``hash_by_number`` into users' classes as
``__hash__``. As in Java, an object draws a **number** when it is first hashed, and keeps that number for life:

- The number comes from the log (``Effects.hash_number``). It need not be unique.
- It is stored in a side table, so it does not appear in ``vars``, in copies or in results.
- Unpickling replicated state restores the number before the object gets its attributes or is added to a set.
- A read that needs a new number is retried through the log, because it may store the hash, as in a ``defaultdict`` or a
  memo. Since Python 3.14, every tuple caches its hash.
- A read that appears to write a file or modify a value cannot be aborted half-way, so it hashes by address. If it has
  made the object a key in the state, the address becomes the object's number (``rehash_keys``). Such a read has made
  this replica diverge anyway.
- Other code that runs on only one replica, such as a digest comparison, draws no numbers. There, an unnumbered object
  hashes by address, and is not found in any set of the state. That is correct, since it was never added to one.
"""

from __future__ import annotations

import ctypes
import gc
import weakref
import zlib
from collections.abc import Callable, Iterator
from functools import cached_property
from itertools import count, repeat
from operator import and_
from types import FrameType, FunctionType, MethodType, ModuleType, resolve_bases
from typing import Any

from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.class_members import added_method, is_added_method
from concoord_ray.runtime.context import CallContext, executing
from concoord_ray.runtime.primitives import Primitive
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty

#: These types still hash by address, because they are keys in internal tables that are also used outside the log.
_NEVER_NUMBERED = (type, Primitive)
#: ``rehash_keys`` does not descend into these types, which reach the entire process, and stops after ``_MAX_SEARCHED``.
_NOT_SEARCHED = (type, ModuleType, FunctionType, FrameType, CallContext)
_MAX_SEARCHED = 2_000_000
_MRO_WITHOUT_BASES = 2


class _NumberEntry(weakref.ref[Any]):
    """An object's number. The entry is removed when the object dies, before its address can be reused."""

    __slots__ = ("number",)
    number: int


#: By the identity of the object.
_entries: dict[int, _NumberEntry] = {}
_remove_entry = _entries.pop
#: Each ``numbering`` that has been entered, the innermost last.
_numberings: list[numbering] = []


def number_of(obj: Any) -> int | None:
    """Return an object's number, or None if it has none."""
    entry = _entries.get(identity(obj))
    return None if entry is None else entry.number


def are_numbers_in_use() -> bool:
    """Return whether any object of this process has a number."""
    return bool(_entries)


def assign_number(obj: Any, number: int) -> None:
    """Number an object, unless it already has a number or its class inherits a hash, as it may after an upgrade."""
    if identity(obj) not in _entries and _hashes_by_number(type(obj)):
        _add_entry(obj, number)


def _add_entry(obj: Any, number: int) -> None:
    key = identity(obj)
    entry = _NumberEntry(obj, MethodType(_remove_entry, key))  # A ``partial`` would take three times the memory.
    entry.number = number
    _entries[key] = entry


def series(name: str) -> Iterator[int]:
    """Return an endless sequence of numbers, seeded by a name. Each has 30 bits, which keeps it small in a pickle."""
    checksum = zlib.crc32(name.encode(errors="replace"))
    return map(and_, map(hash, zip(repeat(checksum), count())), repeat(0x3FFFFFFF))


class numbering:  # noqa: N801  # Used as a function, like ``entered``.
    """Draw numbers from a named series instead of from the log, for the duration of a ``with`` block.

    This is for loading a class, whose globals arrive without numbers. Replicas load classes at different times, but all
    replicas that load the same bytes draw the same numbers.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    @cached_property
    def numbers(self) -> Iterator[int]:
        """The series, which most blocks never need."""
        return series(self._name)

    def __enter__(self) -> None:
        """Make this series the source of numbers."""
        _numberings.append(self)

    def __exit__(self, *_: object) -> None:
        """Restore the previous source of numbers."""
        _numberings.pop()


@stored("with_hash_number")
def with_number(number: int, make: Callable[..., Any], *args: Any) -> Any:
    """Create an object while it is unpickled, and give it its number."""
    obj = make(*args)
    assign_number(obj, number)
    return obj


# Hashing.


@added_method
def hash_by_number(obj: Any) -> int:
    """Serve as the ``__hash__`` of a class that has none."""
    entry = _entries.get(identity(obj))
    return first_hash(obj) if entry is None else entry.number


def first_hash(obj: Any, *, may_draw: bool = True) -> int:
    """Hash an object that has no number yet, and draw a number for it if possible.

    An inherited ``__hash__`` takes precedence. If no deterministic source of numbers is active, return the address.
    Callers pass ``may_draw=False`` for an object outside the state, which may already be in a set under its address.
    """
    kind = type(obj)
    is_plain = len(kind.__mro__) == _MRO_WITHOUT_BASES and kind.__weakrefoffset__  # The common case: no other base.
    if not (may_draw and (is_plain or _hashes_by_number(kind))):
        shadowed = _shadowed_hash(kind)
        if shadowed is None:
            raise TypeError(f"unhashable type: {kind.__name__!r}")
        return int(shadowed(obj))
    call = executing()
    number = None
    if _numberings:  # A class is being loaded, which replicas do at different times. So use a fixed series.
        number = next(_numberings[-1].numbers)
    elif call is not None:
        number = call.effects.hash_number(call, obj)
    if number is None:
        return identity(obj)
    _add_entry(obj, number)
    return number


def _hashes_by_number(kind: type) -> bool:
    return _shadowed_hash(kind) is object.__hash__ and _can_have_numbers(kind)


def _can_have_numbers(kind: type) -> bool:
    return bool(kind.__weakrefoffset__) and not issubclass(kind, _NEVER_NUMBERED)


def _shadowed_hash(kind: type) -> Any:
    """Return the ``__hash__`` that the injected method shadows in the MRO: ``str``'s for ``class A(Mixin, str)``."""
    if len(kind.__mro__) == _MRO_WITHOUT_BASES:  # The common case: the only base is ``object``.
        return object.__hash__
    is_past_injected = False
    for base in kind.__mro__[:-1]:
        member = vars(base).get("__hash__", NotImplemented)
        if is_added_method(member):
            is_past_injected = True
        elif is_past_injected and member is not NotImplemented:
            return member
    return object.__hash__


# Hashes that a read has left in the state.


def rehash_keys(roots: list[Any]) -> None:
    """Rehash the keys of all dicts and sets that are reachable from ``roots``, after clearing cached tuple hashes.

    This runs after a read that has hashed objects by address. Hashing the keys again assigns those addresses as
    permanent numbers (``ReadEffects.hash_number``), so that lookups still find the keys.
    """
    found: dict[int, Any] = {}
    level = roots
    while level and len(found) < _MAX_SEARCHED:
        new = {id(value): value for value in filter(gc.is_tracked, level) if id(value) not in found}  # Skips scalars.
        found |= new
        level = gc.get_referents(*(value for value in new.values() if not issubclass(type(value), _NOT_SEARCHED)))
    if _TUPLES_CACHE_HASHES:
        for value in found.values():
            if issubclass(type(value), tuple):
                _cached_hash(value).value = -1  # "Not computed", so that hashing the tuple hashes its items again.
    for value in found.values():
        if issubclass(type(value), (dict, set, frozenset)):
            base: Any = next(base for base in (dict, set, frozenset) if issubclass(type(value), base))
            call_or_empty(list, map(hash, filter(gc.is_tracked, base.__iter__(value))))  # Ignores results and errors.


def _cached_hash(a_tuple: tuple[Any, ...]) -> ctypes.c_ssize_t:
    """Return the last word before a tuple's items. Since Python 3.14 that is its hash, or -1."""
    return ctypes.c_ssize_t.from_address(id(a_tuple) + tuple.__basicsize__ - ctypes.sizeof(ctypes.c_ssize_t))


def _can_clear_hashes() -> bool:
    """Probe whether tuples cache their hashes, and recompute them once ``_cached_hash`` is cleared."""
    probe = (type("Changing", (), {"__hash__": count().__next__})(),)
    first = hash(probe)
    if _cached_hash(probe).value != first:
        return False
    _cached_hash(probe).value = -1
    return hash(probe) != first


_TUPLES_CACHE_HASHES = _can_clear_hashes()


# Classes.


def make_numbered_class(
    make: Callable[..., Any], metaclass: Any, name: str, bases: tuple[type, ...], namespace: dict[str, Any], *more: Any
) -> Any:
    """Create a user's class with cloudpickle's ``make``, and inject ``hash_by_number`` unless it inherits a hash.

    This must precede setting the class's attributes, which may include sets of its instances. A user-defined
    ``__hash__`` is among those attributes, and then replaces the injected one.
    """
    if namespace.get("__slots__"):  # The side table of numbers needs weak references to the instances.
        namespace = namespace | {"__slots__": _with_weakref(namespace["__slots__"], resolve_bases(bases))}
    cls = make(metaclass, name, bases, namespace, *more)
    is_protocol = vars(cls).get("_is_protocol")  # ``__hash__`` would become a required member of the protocol.
    if cls.__hash__ is object.__hash__ and _can_have_numbers(cls) and not is_protocol:
        cls.__hash__ = hash_by_number
    elif cls.__hash__ is hash_by_number and _shadowed_hash(cls) is None:  # As in ``class Settings(Mixin, dict)``.
        cls.__hash__ = None  # The hash injected into ``Mixin`` must not make a ``dict`` hashable.
    return cls


def _with_weakref(slots: Any, bases: tuple[Any, ...]) -> tuple[str, ...]:
    """Return ``__slots__`` that let a plain class's instances be weakly referenced, as ``_NumberEntry`` requires."""
    names = (slots,) if isinstance(slots, str) else tuple(slots)
    others = tuple(name for name in names if name != "__weakref__")
    if any(base.__weakrefoffset__ for base in bases):  # Python rejects a second ``__weakref__`` slot.
        return others
    is_plain = all(base.__hash__ is object.__hash__ for base in bases)
    return (*others, "__weakref__") if is_plain else names
