"""Fix-ups for iterators and shared ``__dict__``s that pickle restores wrongly, applied once a snapshot is loaded.

- **An iterator may be rebuilt from a half-loaded sequence.** In ``for queue in self.queues: await queue.put(item)``, an
  item of the list leads through the waiting task to the list's iterator. So pickle makes that iterator while the list
  is still empty, and Python clamps its index to 0. It also clamps if the list has really shrunk, and may grow again.
- **A ``__dict__`` becomes two dicts after loading** if anything else refers to it, as
  ``vars(self).update(x=await f())`` does while suspended: pickle copies the attributes into a new dict.

So the pickle of a state is followed by **corrections**: calls that the reader makes when every value is complete.

Python has no API to move an iterator to every position that it can reach. ``cpython.object_fields`` then writes the
iterator's C fields.
"""

from __future__ import annotations

import array
import sys
from collections import Counter, deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from itertools import chain, compress
from types import GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any

from concoord_ray.interpreter.cpython.object_fields import (
    check_writes,
    exchange_iterators,
    force_index,
    move_in_deque,
    position_in_deque,
    replace_dict,
)
from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.class_members import find_definition
from concoord_ray.runtime.safe_repr import identity

#: A function, and then its arguments.
Correction = tuple[Any, ...]

#: The iterators whose first field is an index, which they bounds-check at each step. Each maps to the method that
#: creates it, because plain ``iter`` would rerun the ``__iter__`` of a subclass.
_INDEXED: dict[type, Any] = {
    type(iter([])): list.__iter__,
    type(reversed([])): list.__reversed__,
    type(iter(bytearray())): bytearray.__iter__,
    type(iter(array.array("b"))): array.array.__iter__,
}
_OF_DEQUES: dict[type, Any] = {type(iter(deque())): deque.__iter__, type(reversed(deque())): deque.__reversed__}
#: The reference count of an unshared ``__dict__``: one for its object, one for the argument of ``sys.getrefcount``.
_UNSHARED = 2


class Corrections:
    """Collects the corrections for the values that a pickler visits."""

    def __init__(self) -> None:
        self._of_iterators: list[Correction] = []
        #: Each object whose ``__dict__`` has further references, with that dict.
        self._with_held_dicts: list[tuple[Any, Any]] = []
        self._dict_getters: dict[type, Callable[[Any], Any] | None] = {}

    def reducers(self) -> dict[type, Callable[[Any], Any]]:
        """Return the reducers of the iterators that need a correction, for the pickler's ``dispatch_table``."""
        return {
            **dict.fromkeys(_INDEXED, self._reduce_indexed),
            **dict.fromkeys(_OF_DEQUES, self._reduce_of_deque),
            reversed: self._reduce_reversed,
        }

    def record(self, obj: Any, kind: type) -> None:
        """Record whether an object's ``__dict__`` is shared. Call this before pickling, which adds a reference."""
        if kind not in self._dict_getters:
            self._dict_getters[kind] = dict_getter(kind)
        if (attributes := shared_dict(obj, self._dict_getters[kind])) is not None:
            self._with_held_dicts.append((obj, attributes))

    def for_pickle(self, seen: Iterable[Any], elsewhere: Container[int]) -> list[Correction]:
        """Return the corrections for a finished pickle. They refer only to values that the pickle contains or names.

        ``seen`` lists the pickle's values, once per reference. ``elsewhere`` has the identities of values that the
        pickle only names, such as globals, since a snapshot saves them separately with the user's class.
        ``_with_held_dicts`` lists the objects whose ``__dict__`` had other references. Such a dict is made the object's
        ``__dict__`` again only if the pickle contains the dict, or the dict is saved ``elsewhere``.
        """
        corrections = self._of_iterators.copy()
        if self._with_held_dicts:
            held = {identity(attributes) for _, attributes in self._with_held_dicts}
            n_references = Counter(filter(held.__contains__, map(identity, seen)))
            for obj, attributes in self._with_held_dicts:
                if n_references[identity(attributes)] > 1 or identity(attributes) in elsewhere:
                    # Loading may reach the dict before the object, which may then copy it half-filled. So merge them. A
                    # dict from ``elsewhere`` is loaded separately, and also keeps its entries.
                    corrections.append((_join_attributes, obj, attributes))
                elif n_references[identity(attributes)]:  # The object loads completely: its attributes take precedence.
                    corrections.append((_move_attributes, obj, attributes))  # ``__setstate__`` may have dropped some.
        return corrections

    def clear(self) -> None:
        """Reset the recorded corrections before starting another pickle."""
        self._of_iterators.clear()
        self._with_held_dicts.clear()

    def _reduce_indexed(self, iterator: Any) -> Any:
        make, arguments, *index = iterator.__reduce__()
        if not index:  # It is exhausted.
            return make, arguments
        check_writes()
        self._of_iterators.append((_set_index, iterator, *index))
        return _INDEXED[type(iterator)], arguments, *index

    def _reduce_reversed(self, iterator: Any) -> Any:
        """Reduce ``reversed`` of any other sequence, whose ``__len__`` may fail while it is half-loaded."""
        make, arguments, *index = iterator.__reduce__()
        if not index:
            return make, arguments
        check_writes()
        self._of_iterators.append((_aim_reversed, iterator, *arguments, *index))
        return _empty_reversed, arguments

    def _reduce_of_deque(self, iterator: Any) -> Any:
        kind, (items, _) = iterator.__reduce__()
        self._of_iterators.append((_aim_at_deque, iterator, items, *position_in_deque(iterator, items)))
        return _OF_DEQUES[kind], (items,)


@stored("correct")
def correct(corrections: Iterable[Correction]) -> None:
    """Make the corrections, once the state is loaded."""
    for function, *arguments in corrections:
        function(*arguments)


# Attributes.


def dict_getter(kind: type) -> Callable[[Any], Any] | None:
    """Return a function that gives the ``__dict__`` of an instance and runs no user code; None if there is none."""
    _, descriptor = find_definition(kind.__mro__, "__dict__")
    has_dict = kind.__dictoffset__ and type(descriptor) in (GetSetDescriptorType, MemberDescriptorType)
    return descriptor.__get__ if has_dict and not issubclass(kind, (type, ModuleType)) else None


def shared_dict(obj: Any, dict_of: Callable[[Any], Any] | None) -> Any:
    """Return an object's ``__dict__`` if anything else refers to that dict, else None. See ``dict_getter``."""
    return dict_of(obj) if dict_of is not None and sys.getrefcount(dict_of(obj)) > _UNSHARED else None


@stored("join_attributes")
def _join_attributes(obj: Any, shared: dict[str, Any]) -> None:
    """Make ``shared`` the object's ``__dict__``, merging the two. The object may have copied it while half-loaded."""
    dict_of: Any = dict_getter(type(obj))
    if dict_of is None:  # The object was pickled as another type, or an upgrade has given its class slots.
        return
    dict.update(shared, dict_of(obj))
    try:
        dict_of.__self__.__set__(obj, shared)  # An assignment, without the class's ``__setattr__``.
    except AttributeError:  # ``SimpleNamespace`` refuses it.
        replace_dict(obj, shared)


@stored("move_attributes")
def _move_attributes(obj: Any, shared: dict[str, Any]) -> None:
    """Make ``shared`` the ``__dict__`` of a complete object, without reviving what its ``__setstate__`` dropped."""
    dict_of = dict_getter(type(obj))
    if dict_of is not None and dict_of(obj) is not shared:
        dict.clear(shared)
        _join_attributes(obj, shared)


# Iterators.


@stored("set_index")
def _set_index(iterator: Any, index: int) -> None:
    iterator.__setstate__(index)
    if iterator.__reduce__()[2:] != (index,):  # The sequence has shrunk, and Python has clamped the index.
        force_index(iterator, index)


@stored("empty_reversed")
def _empty_reversed(_sequence: Any) -> Any:
    return reversed(())


@stored("aim_reversed")
def _aim_reversed(iterator: Any, sequence: Any, index: int) -> None:
    aimed = reversed(sequence)
    if type(aimed) is not reversed:
        raise TypeError(f"a loop over reversed(...) cannot go on, since {type(sequence).__name__} now has __reversed__")
    exchange_iterators(iterator, aimed)
    _set_index(iterator, index)


@stored("aim_at_deque")
def _aim_at_deque(iterator: Any, items: deque[Any], n_left: int, n_missed: int) -> None:
    """Restore an iterator's position. If its deque had been mutated, the next step raises, as in the original."""
    move_in_deque(iterator, items, n_left, n_missed)


# Keys. A key that is hashed while half-loaded cannot be corrected, so the state must be written in another order.


def count_keys(values: Collection[Any]) -> int:
    """Return how many keys the dicts and sets among these values have, not counting numbers and strings."""
    n_keys = 0
    for base, tables in _tables_among(values):
        by_type = Counter(map(type, chain.from_iterable(map(base.__iter__, tables))))
        n_keys += sum(number for kind, number in by_type.items() if kind not in PLAIN_TYPES)
    return n_keys


def check_keys(loaded: Collection[Any], n_written: int) -> None:
    """Raise KeyError if a loaded dict or set cannot find one of its keys, or has merged two distinct keys.

    Both happen if a key in a reference cycle was hashed while half-loaded. Such a hash usually raises, but not if the
    class has defaults. ``loaded`` are all unpickled values; ``n_written`` is ``count_keys`` of them at pickling time.
    This checks the test load of a new snapshot. After an error, the writer pickles the data again in another order.
    """
    are_found = all(
        all(map(base.__contains__.__get__(table), base.__iter__(table)))
        for base, tables in _tables_among(loaded)  # The builtin base's methods bypass a subclass's overrides.
        for table in tables
    )
    if not are_found or count_keys(loaded) < n_written:
        raise KeyError("a key was hashed before it had its attributes")


def _tables_among(values: Collection[Any]) -> Iterator[tuple[Any, Iterable[Any]]]:
    """Yield dict, set and frozenset, each with its instances. No Python code runs for a value."""
    kinds = list(map(type, values))
    for base in (dict, set, frozenset):
        derived = {kind for kind in set(kinds) if issubclass(kind, base)}
        tables = list(compress(values, map(derived.__contains__, kinds))) if derived else []
        yield base, dict(zip(map(id, tables), tables, strict=True)).values()
