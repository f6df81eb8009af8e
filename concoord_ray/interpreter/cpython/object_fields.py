"""Read and write the C fields of objects, where Python has no API for that.

The fields of iterators are those that ``listobject.c``, ``enumobject.c`` and ``_collectionsmodule.c`` declare. No write
to an iterator changes a reference count.
"""

from __future__ import annotations

import array
import ctypes
from collections import deque
from functools import cache
from types import SimpleNamespace
from typing import Any

#: The size of an instance that has no state in C.
_ORDINARY_BYTES = type("Ordinary", (), {}).__basicsize__
_set_dict = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.py_object, ctypes.py_object, ctypes.c_void_p)(
    ("PyObject_GenericSetDict", ctypes.pythonapi)
)


def has_no_c_fields(cls: type) -> bool:
    """Return whether an instance is no larger than one of an empty class that is written in Python."""
    return cls.__basicsize__ == _ORDINARY_BYTES and not cls.__itemsize__


def replace_dict(obj: Any, attributes: dict[str, Any]) -> None:
    """Set the ``__dict__`` of an object that refuses the assignment, as a ``SimpleNamespace`` does.

    Do not use it for others: from Python 3.13 on, an ordinary object would keep its inline attributes.
    """
    check_writes()
    _set_dict(ctypes.py_object(obj), ctypes.py_object(attributes), None)


# Iterators.


def force_index(iterator: Any, index: int) -> None:
    """Set the index of a sequence's iterator, even beyond the sequence's end."""
    check_writes()
    _index_of(iterator).value = index


def exchange_iterators(first: Any, second: Any) -> None:
    """Give each of two iterators of one type the sequence and the position of the other."""
    check_writes()
    _swap_fields(first, second)


def position_in_deque(iterator: Any, items: deque[Any]) -> tuple[int, int]:
    """Return how many of ``items`` an iterator has left, and how many changes of that deque it has missed."""
    check_writes()
    fresh = type(iterator)(items)
    fields = _DequeIterator.of(iterator)
    return fields.n_left, _DequeIterator.of(fresh).n_changes - fields.n_changes


def move_in_deque(iterator: Any, items: deque[Any], n_left: int, n_missed: int) -> None:
    """Put an iterator at a ``position_in_deque``."""
    check_writes()
    _swap_fields(iterator, type(iterator)(items, deque.__len__(items) - n_left))
    if n_missed:
        fields = _DequeIterator.of(iterator)
        fields.n_changes -= n_missed
        fields.n_left = n_left


class _DequeIterator(ctypes.Structure):
    """A ``dequeiterobject`` after its header. The iterator raises if its ``n_changes`` differs from the deque's."""

    _fields_ = (
        ("block", ctypes.c_void_p),
        ("index", ctypes.c_ssize_t),
        ("deque", ctypes.c_void_p),
        ("n_changes", ctypes.c_ssize_t),
        ("n_left", ctypes.c_ssize_t),
    )

    @classmethod
    def of(cls, iterator: Any) -> _DequeIterator:
        """Return a view of an iterator's fields, valid only while the iterator exists."""
        return cls.from_buffer(_fields_of(iterator))


def _fields_of(iterator: Any) -> Any:
    size = type(iterator).__basicsize__ - object.__basicsize__
    return (ctypes.c_char * size).from_address(id(iterator) + object.__basicsize__)


def _swap_fields(first: Any, second: Any) -> None:
    """Swap all C fields of two iterators of the same type."""
    ours = _fields_of(first)
    theirs = _fields_of(second)
    ours.raw, theirs.raw = theirs.raw, ours.raw  # No function is called, so the GC never sees a partial swap.


def _index_of(iterator: Any) -> ctypes.c_ssize_t:
    return ctypes.c_ssize_t.from_buffer(_fields_of(iterator))


@cache
def check_writes() -> None:
    """Raise TypeError unless this module's raw memory writes have the intended effect in this Python."""
    if not (_can_move_indexes() and _can_move_in_deques() and _can_replace_dicts()):
        raise TypeError("a snapshot cannot hold this iterator or shared __dict__ in this Python. Iterate over a tuple")


def _can_move_indexes() -> bool:
    items = [0, 1, 2, 3]
    forward: list[Any] = [iter(items), iter(bytearray(items)), iter(array.array("b", items))]
    for iterator in *forward, reversed(items), reversed(tuple(items)):
        next(iterator)
        if (_index_of(iterator).value,) != iterator.__reduce__()[2:]:  # Never write to an unidentified field.
            return False
        _index_of(iterator).value = 0
        if next(iterator) != 0:
            return False
    return True


def _can_move_in_deques() -> bool:
    """Return whether this Python's deque iterator has the expected C layout, by patching a throwaway iterator."""
    items = deque("ab")
    iterator: Any = iter(deque())
    if len(_fields_of(iterator)) != ctypes.sizeof(_DequeIterator):
        return False
    _swap_fields(iterator, iter(items))  # Test 1: swapping the fields makes it an iterator over ``items``.
    items.append("c")  # Normally the iterator would now raise "deque mutated during iteration".
    fields = _DequeIterator.of(iterator)
    if (fields.deque, fields.n_left) != (id(items), 2):
        return False
    fields.n_changes += 1  # Test 2: patching its mutation count and its remaining count hides the append.
    fields.n_left += 1
    return list(iterator) == list(items)


def _can_replace_dicts() -> bool:
    probe = SimpleNamespace(n=0)
    shared = {"n": 0}
    _set_dict(ctypes.py_object(probe), ctypes.py_object(shared), None)
    for _ in range(100):  # Enough iterations for the interpreter to specialize the line.
        probe.n += 1
    return bool(probe.n == shared["n"] == 100)
