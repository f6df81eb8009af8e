"""Replace the iterator of a suspended ``for`` loop with an equivalent one that survives pickling into a snapshot.

Python pickles the iterator of a dict or set as a list of the remaining items. A restored replica would then miss the
changes that other calls make while the loop waits, and diverge from the other replicas. So all replicas replace such an
iterator at the loop's first suspension.
"""

from __future__ import annotations

import gc
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from enum import EnumMeta
from types import GeneratorType
from typing import Any, Literal

from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.coroutines import asyncio_private
from concoord_ray.runtime.coroutines.frames import function_of
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.started_iterators import without_rewinding

#: The part of a dict's entries that an iterator yields. The items of a set count as keys.
_View = Literal["keys", "values", "items"]
_VIEWS: tuple[_View, ...] = "keys", "values", "items"
_VIEW_OF_FORWARD = {type(iter(getattr({}, view)())): view for view in _VIEWS}
_VIEW_OF_BACKWARD = {type(reversed(getattr({}, view)())): view for view in _VIEWS}
#: All iterators of an OrderedDict have this one type, whatever their view and their direction.
_ORDERED: type = type(iter(OrderedDict()))
_OF_SETS: type = type(iter(set()))
#: The native iterators that observe changes to their container.
_FOLLOWING = frozenset({*_VIEW_OF_FORWARD, *_VIEW_OF_BACKWARD, _ORDERED, _OF_SETS})
#: Among these is the bytecode of the generator expressions that give the members of an enum.
_OF_ENUMS = EnumMeta.__iter__.__code__.co_consts + EnumMeta.__reversed__.__code__.co_consts

#: The iterators that wrap other iterators, and expose them through ``__reduce__``.
WRAPPERS = frozenset({enumerate, zip, map, filter})

#: Maps an iterator's identity to (iterator, replacement). Retaining the iterator prevents reuse of its address.
Replacements = dict[int, tuple[Any, Any]]


def picklable(value: Any, replacements: Replacements) -> Any:
    """Return a picklable iterator that continues as ``value`` would. Return any other value unchanged.

    This exhausts the old iterator. So all references to it, as in ``zip(keys, keys)``, must get the same replacement,
    which is memoized in ``replacements``.
    """
    if replacements and identity(value) in replacements:
        _, replacement = replacements[identity(value)]
        return replacement
    kind = type(value)
    if kind in _FOLLOWING:  # An iterator over a dict or set.
        replacement = _following(value)
    elif kind in WRAPPERS:  # ``enumerate``, ``zip``, ``map`` or ``filter``, which may wrap such an iterator.
        replacement = _rewrapped(value, replacements)
    elif asyncio_private.is_as_completed(value):  # A native generator, which cannot be pickled at all.
        replacement = _completions(value)
    elif kind is GeneratorType and value.gi_code in _OF_ENUMS:  # Iterating an enum also uses a native generator.
        replacement = iter(list(value))
    else:
        return value
    if replacement is not value:
        replacements[identity(value)] = value, replacement
    return replacement


def _rewrapped(wrapper: Any, replacements: Replacements) -> Any:
    """Return an ``enumerate``, ``zip``, ``map`` or ``filter`` around picklable iterators."""
    make, old_parts, *state = wrapper.__reduce__()
    new_parts = [picklable(part, replacements) for part in old_parts]
    if all(new is old for new, old in zip(new_parts, old_parts, strict=True)):
        return wrapper
    wrapper = make(*without_rewinding(new_parts))
    if state:  # ``strict=True``.
        wrapper.__setstate__(*state)
    return wrapper


def _completions(generator: Any) -> Iterator[Any]:
    """Replace the generator of ``as_completed``, which yields coroutines of one function without parameters."""
    coroutines = list(generator)
    functions = [function_of(coroutine) for coroutine in coroutines]
    for coroutine in coroutines:
        coroutine.close()
    return map(_called, functions)


@stored("called")
def _called(function: Callable[[], Any]) -> Any:
    return function()


@stored("FollowingIterator")
class FollowingIterator:
    """The remainder of a loop over a live dict or set. Like a native iterator, it raises if the size has changed."""

    #: The text of the TypeError that ``__next__`` raises, if the container was dropped as unpicklable.
    _loss = ""

    def __init__(self, container: Any, keys: list[Any], view: _View, size: int) -> None:
        """``keys`` are the keys that remain to be visited. ``size`` is the length that the container must keep."""
        self._container = container
        self._size = size
        self._keys = deque(keys)
        self._view = view

    def __iter__(self) -> FollowingIterator:
        return self

    def __next__(self) -> Any:
        """Return the next key, value or item, reading the live container so that changes by other calls are seen."""
        if self._loss:  # A snapshot found the container unpicklable, so it was dropped. This is the error text.
            raise TypeError(self._loss)
        container = self._container
        # If a key was swapped for another, the size is unchanged, but the next key may have no value any more.
        is_value_gone = self._view != "keys" and self._keys and self._keys[0] not in container
        if len(container) != self._size or is_value_gone:
            name = "dictionary" if isinstance(container, dict) else type(container).__name__
            raise RuntimeError(f"{name} changed size during iteration")
        if not self._keys:
            raise StopIteration
        key = self._keys.popleft()
        if self._view == "keys":
            return key
        return container[key] if self._view == "values" else (key, container[key])

    @property
    def contents(self) -> object:
        """The user's values that this iterator holds."""
        return self._container, self._keys

    def drop_contents(self, text: str) -> None:
        """Drop the user's values, and make ``__next__`` raise a TypeError with this text."""
        self._container = ()
        self._keys.clear()
        self._loss = text


def _following(iterator: Any) -> Iterator[Any]:
    """Return a picklable iterator with the same container and position as a native iterator over a dict or set."""
    # Only the garbage collector exposes an iterator's container.
    containers = [part for part in gc.get_referents(iterator) if isinstance(part, (dict, set, frozenset))]
    if not containers:  # It is exhausted.
        return iter(())
    container = containers[0]
    try:
        keys, view = _remaining_keys(iterator, container)
    except RuntimeError:  # The loop has already changed the container's size, so its next iteration has to raise.
        return FollowingIterator(container, [], "keys", size=-1)  # No length matches -1.
    return FollowingIterator(container, keys, view, size=len(container))


def _remaining_keys(iterator: Any, container: Any) -> tuple[list[Any], _View]:
    """Exhaust a dict's or set's iterator. Return its remaining keys, and whether it yields keys, values or items."""
    kind = type(iterator)
    if kind is _ORDERED:
        return _remaining_ordered_keys(iterator)
    remaining = list(iterator)
    if kind is _OF_SETS:
        return remaining, "keys"
    n_visited = len(container) - len(remaining)  # The iterator may yield values, so find the keys by position.
    if kind in _VIEW_OF_FORWARD:
        return list(dict.keys(container))[n_visited:], _VIEW_OF_FORWARD[kind]
    return list(reversed(dict.keys(container)))[n_visited:], _VIEW_OF_BACKWARD[kind]


def _remaining_ordered_keys(iterator: Any) -> tuple[list[Any], _View]:
    """Exhaust an OrderedDict's iterator. Return its remaining keys, and whether it yields keys, values or items.

    All such iterators have one type, whatever their view and direction, and values may be equal. So this reads the
    iterator's referents: the dict, the next key if there is one, and finally a tuple if the iterator yields items.
    """
    keys: list[Any] = []
    view: _View = "keys"
    while True:
        referents = gc.get_referents(iterator)
        try:
            yielded = next(iterator)
        except StopIteration:
            return keys, view
        _, key, *item_tuple = referents
        keys.append(key)
        if yielded is not key:
            view = "items" if item_tuple else "values"
