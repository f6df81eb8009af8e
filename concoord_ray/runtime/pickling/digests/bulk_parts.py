"""Decompose many objects of one class, such as dates or UUIDs, without running Python code of ours for each.

The reductions of such objects nearly always have one shape. They are then *transposed* into a single reduction that has
a ``_Column`` in place of each argument and attribute, and ``value_parts`` decomposes that once.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, repeat
from operator import is_, itemgetter
from types import NoneType
from typing import Any

from concoord_ray.runtime.pickling.value_parts import (
    SelectAttributes,
    TypeInfo,
    has_slot_values,
    is_read_by_reduction,
    parts_of_reduction,
)
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty


class _Column(list[Any]):
    """One part of each object."""


class _OtherShape(Exception):
    """The reductions cannot be transposed."""


def reduce_each(values: Sequence[Any], info: TypeInfo) -> list[Any]:
    """Return the reduction of each object, or an empty list unless all are read that way and have one class."""
    if not (_all_are(type(values[0]), map(type, values)) and is_read_by_reduction(values[0], info)):
        return []
    reductions = call_or_empty(list, map(info.reduce, values))
    return reductions if len(reductions) == len(values) else []  # A ``StopIteration`` would have ended the list early.


def columns_of_parts(first: Any, info: TypeInfo, reductions: list[Any], select: SelectAttributes) -> list[list[Any]]:
    """Return a column for each part of the objects whose reductions these are. Raises if they differ in shape.

    ``first`` is one of the objects. ``select`` must pick attributes by their names alone.
    """
    functions, arguments, *others = _positions(reductions)
    states, *items = others or [_Column([None])]
    if not (_all_are(functions[0], functions) and _all_are(None, chain(*items))):
        raise _OtherShape
    transposed = functions[0], tuple(_positions(arguments)), _transposed_state(states)
    parts = parts_of_reduction(first, info, transposed, select)
    return [part if type(part) is _Column else [part] * len(reductions) for part in parts]


def _positions(rows: list[Any]) -> list[_Column]:
    """Return a column for each position of tuples that are equally long."""
    if _type_of_all(rows) is not tuple or len(set(map(len, rows))) > 1:
        raise _OtherShape
    return [_Column(map(itemgetter(position), rows)) for position in range(len(rows[0]))]


def _transposed_state(states: list[Any]) -> Any:
    """Return one state with a column for each attribute. A custom state, such as a list, is a single column."""
    kind = _type_of_all(states)
    first = states[0]
    if kind is NoneType:
        return None
    if has_slot_values(first):
        return tuple(map(_transposed_state, _positions(states)))
    if kind is dict:
        has_same_names = set(map(len, states)) == {len(first)} and _all_are(str, map(type, chain.from_iterable(states)))
        if not has_same_names or "__dict__" in first:  # The type of the value under that name decides the parts.
            raise _OtherShape
        return {name: _Column(map(itemgetter(name), states)) for name in first}
    if kind is tuple and any(map(has_slot_values, states)):
        raise _OtherShape
    return _Column(states)


def _type_of_all(values: list[Any]) -> type:
    kind = type(values[0])
    if not _all_are(kind, map(type, values)):
        raise _OtherShape
    return kind


def _all_are(expected: Any, values: Iterable[Any]) -> bool:
    return all(map(is_, repeat(expected), values))
