"""Pickle the layouts of sets, so that a restored set iterates and pops as the original does, now and later.

A set's order depends on its hash table: the size, the slot of each member, the deleted slots (tombstones), and the
*finger* (the slot where ``pop`` resumes). Pickle saves only the members. So a replica restored from a snapshot would
pop different members than a replica that executed the whole log, even with the same hash seed.

A pickle of replicated state is therefore followed by a second pickle, with the **layout** of each set and frozenset in
it. Python has no API for that, so this module reads and writes the table as ``setobject.h`` declares it.

**Applying a layout only moves a set's existing members.** No reference count changes, and the old table is restored
unless every member is found in the new table. Lookups fail under another hash seed or Python, and for members that hash
by address. The set then stays as pickle built it, which except for such members is the same on all replicas that load
these bytes. All sets stay that way if this Python fails the self-test.
"""

from __future__ import annotations

import ctypes
import logging
import sys
from array import array
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import compress, count, repeat
from types import CodeType
from typing import Any, NamedTuple

logger = logging.getLogger(__name__)

#: The state of a slot. A deleted slot is a tombstone: lookups probe past it, and it counts towards the next resize.
_EMPTY, _MEMBER, _DELETED = range(3)
#: A table of this many slots is stored inline in the set object.
_SMALL_SLOTS = 8
#: Plain pickle seldom reproduces a larger table, so its layout is saved without checking whether that is needed.
_TRIED_SLOTS = 512
#: A slot is two words: the address of its member, and that member's hash.
_WORD = "l"
_SLOT_BYTES = 2 * ctypes.sizeof(ctypes.c_ssize_t)
_HASH_OF_DELETED = -1

_allocate = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_size_t)(("PyMem_Malloc", ctypes.pythonapi))
_free = ctypes.PYFUNCTYPE(None, ctypes.c_void_p)(("PyMem_Free", ctypes.pythonapi))

#: The members in the order of their slots; ``_EMPTY``, ``_MEMBER`` or ``_DELETED`` for each slot; and the finger.
_Layout = tuple[list[Any], bytes, int]  # A plain tuple, since snapshots store it.


class SetRecorder:
    """Records the sets that a pickler visits, and then pickles their layouts."""

    def __init__(self) -> None:
        self._seen: list[Any] = []
        #: The pickler's ``persistent_id``, which is the only hook that sees a set. A function in Python would make all
        #: pickling three times as slow.
        self.record: Callable[[Any], None] = self._seen.append

    @property
    def seen(self) -> Sequence[Any]:
        """The values, of any type, that the pickler has visited, once per reference."""
        return self._seen

    @property
    def has_seen_sets(self) -> bool:
        """Whether any of these values is a set."""
        return any(map(issubclass, set(map(type, self._seen)), repeat((set, frozenset))))

    def dump_layouts(self, pickler: Any) -> None:
        """Write the pickle for ``load_layouts``. The pickler's memo must still contain all the recorded values."""
        sets = _sets_among(self._seen) if _can_read_tables() else []
        if any(map(_pickles_itself, sets)):
            # A custom ``__reduce__`` may omit members, perhaps unpicklable ones, which the layout would include.
            pickled = set(map(id, self._seen))
            sets = [a_set for a_set in sets if not _pickles_itself(a_set) or pickled.issuperset(_ids_in(a_set))]
        pickler.dump([(a_set, _layout_of(a_set)) for a_set in sets if _needs_layout(a_set)])

    def clear(self) -> None:
        """Discard the recorded values."""
        self._seen.clear()


def load_layouts(unpickler: Any) -> None:
    """Read what ``dump_layouts`` wrote, and apply the layouts to the sets that ``unpickler`` has created."""
    if not _can_read_tables():
        return
    for a_set, layout in unpickler.load():
        if issubclass(type(a_set), (set, frozenset)):  # A subclass may be pickled as something else.
            _apply_layout(a_set, layout)


def order_constants(code: CodeType) -> None:
    """Give the set literals in new bytecode, as in ``for name in {"a", "b"}``, a deterministic layout.

    Python rebuilds such a constant or not, depending on which strings the process happens to have interned.
    """
    for constant in code.co_consts:
        if type(constant) is CodeType:
            order_constants(constant)
        elif type(constant) is frozenset and _can_read_tables():
            _rebuild(constant)


def _sets_among(objects: list[Any]) -> list[Any]:
    """Return the sets and frozensets, each once. No Python code runs for the other objects, which may be millions."""
    set_types = {kind for kind in set(map(type, objects)) if issubclass(kind, (set, frozenset))}
    if not set_types:
        return []
    sets = compress(objects, map(set_types.__contains__, map(type, objects)))
    return list({id(a_set): a_set for a_set in sets}.values())


def _base_of(a_set: Any) -> Any:
    """Return the builtin class whose methods to call, so that those of a subclass do not run."""
    return set if issubclass(type(a_set), set) else frozenset


def _pickles_itself(a_set: Any) -> bool:
    kind: Any = type(a_set)
    return kind.__reduce__ is not _base_of(a_set).__reduce__ or kind.__reduce_ex__ is not object.__reduce_ex__


def _ids_in(a_set: Any) -> Iterator[int]:
    return map(id, _base_of(a_set).__iter__(a_set))


# Layouts.


def _needs_layout(a_set: Any) -> bool:
    """Return whether plain pickle might change a set's layout. It preserves most small sets that have only grown."""
    fields = _fields_of(a_set)
    has_only_grown = fields.fill == fields.used and not fields.finger
    # A subclass may pickle its members in another order.
    if type(a_set) not in (set, frozenset) or not has_only_grown or fields.mask >= _TRIED_SLOTS:
        return True
    as_unpickled = set(iter(a_set))
    return _memory_of(_fields_of(as_unpickled)) != _memory_of(fields)


def _layout_of(a_set: Any) -> _Layout:
    table = _read_table(a_set)
    states = {0: _EMPTY, _deleted_marker(): _DELETED}
    slots = bytes(map(states.get, table.words[::2], repeat(_MEMBER)))
    return list(_base_of(a_set).__iter__(a_set)), slots, table.finger


def _rebuild(a_set: Any) -> None:
    """Give a set the layout that it would have if its members had been added in the order of their ``repr``."""
    members = sorted(_base_of(a_set).__iter__(a_set), key=repr)
    _apply_layout(a_set, _layout_of(set(members)))


def _apply_layout(a_set: Any, layout: _Layout) -> None:
    """Rewrite a set's hash table to match a saved layout.

    The set is left unchanged if the layout has different members, or if a lookup fails in the rewritten table.
    """
    listed, slots, finger = layout  # The members in slot order, each slot's state, and the finger.
    members = _matching_members(a_set, listed)
    if members is None or not _is_table(slots, len(members)):
        return
    words = array(_WORD, bytes(len(slots) * _SLOT_BYTES))  # A slot is two words: the member's address and its hash.
    for slot, member in zip(_slots_with(_MEMBER, slots), members, strict=True):
        words[2 * slot] = id(member)
        words[2 * slot + 1] = hash(member)
    for slot in _slots_with(_DELETED, slots):
        words[2 * slot] = _deleted_marker()
        words[2 * slot + 1] = _HASH_OF_DELETED
    before = _read_table(a_set)
    _write_table(a_set, _Table(words, len(slots) - slots.count(_EMPTY), finger))
    is_valid = False
    try:
        is_valid = _base_of(a_set).issuperset(a_set, members)  # Look each member up in the new table.
    finally:
        if not is_valid:
            _write_table(a_set, before)


def _slots_with(state: int, slots: bytes) -> Iterator[int]:
    """Return the indexes of the slots in this state, without running Python code for the others."""
    is_wanted = bytearray(256)
    is_wanted[state] = True
    return compress(count(), slots.translate(is_wanted))


def _matching_members(a_set: Any, listed: list[Any]) -> list[Any] | None:
    """Return the set's member objects in the order of their equals in ``listed``, or None if the members differ.

    Pickle creates a new object each time it reads a number, so ``listed`` may hold equal but not identical objects. The
    rewritten table must point to the objects to which the set already owns references.
    """
    base = _base_of(a_set)
    if len(listed) != base.__len__(a_set):
        return None
    actual = {member: member for member in base.__iter__(a_set)}
    try:
        return list(map(actual.pop, listed))
    except KeyError:
        return None


def _is_table(slots: bytes, n_members: int) -> bool:
    """Return whether these slots form a valid hash table. Without an empty slot, a lookup would never end."""
    has_valid_size = len(slots) >= _SMALL_SLOTS and len(slots).bit_count() == 1
    return has_valid_size and _EMPTY in slots and slots.count(_MEMBER) == n_members


# CPython's tables.


class _Fields(ctypes.Structure):
    """A ``PySetObject`` after its header."""

    _fields_ = (
        ("fill", ctypes.c_ssize_t),
        ("used", ctypes.c_ssize_t),
        ("mask", ctypes.c_ssize_t),
        ("table", ctypes.c_void_p),
        ("hash", ctypes.c_ssize_t),
        ("finger", ctypes.c_ssize_t),
        ("smalltable", ctypes.c_char * (_SMALL_SLOTS * _SLOT_BYTES)),
        ("weakreflist", ctypes.c_void_p),
    )


class _Table(NamedTuple):
    """A copy of a set's table. It has the addresses of the members, and does not keep them alive."""

    words: array[int]
    #: The number of slots that are not empty.
    fill: int
    #: The slot at which ``pop`` begins to search.
    finger: int


def _fields_of(a_set: Any) -> _Fields:
    return _Fields.from_address(id(a_set) + object.__basicsize__)


def _small_table_of(fields: _Fields) -> int:
    return ctypes.addressof(fields) + _Fields.smalltable.offset


def _memory_of(fields: _Fields) -> bytes:
    return ctypes.string_at(fields.table, (fields.mask + 1) * _SLOT_BYTES)


def _read_table(a_set: Any) -> _Table:
    fields = _fields_of(a_set)
    return _Table(array(_WORD, _memory_of(fields)), fields.fill, fields.finger)


def _write_table(a_set: Any, table: _Table) -> None:
    """Overwrite a set's C hash table with ``table``, which must contain the identical member objects."""
    fields = _fields_of(a_set)
    n_slots = len(table.words) // 2
    small_table = _small_table_of(fields)  # The 8 slots inside the set object, which are never allocated or freed.
    old_table = fields.table
    new_table = small_table if n_slots == _SMALL_SLOTS else _allocate(n_slots * _SLOT_BYTES)
    if not new_table:
        raise MemoryError
    memory = (ctypes.c_char * (n_slots * _SLOT_BYTES)).from_address(new_table)
    # These statements call no function, so neither the garbage collector nor a thread sees half of the change.
    memory.raw = table.words  # type: ignore[assignment]  # It takes any buffer.
    fields.table = new_table
    fields.mask = n_slots - 1
    fields.fill = table.fill
    fields.finger = table.finger
    if old_table != small_table:
        _free(old_table)


@cache
def _deleted_marker() -> int:
    """Return the address that Python writes into a deleted slot."""
    probe = {0}
    probe.remove(0)
    return _read_table(probe).words[0]


@cache
def _can_read_tables() -> bool:
    """Return whether this Python's sets pass the self-test. It writes to a set only after all reads have succeeded."""
    if _has_known_fields() and _can_copy_layouts():
        return True
    logger.warning("snapshots cannot keep the order of sets in this Python, so sort a set where its order matters")
    return False


def _has_known_fields() -> bool:
    """Return whether this Python's ``PySetObject`` matches ``_Fields``, by reading a probe set with known contents."""
    is_usual_build = sys.implementation.name == "cpython" and "t" not in sys.abiflags  # Not free-threaded.
    has_known_size = set.__basicsize__ == object.__basicsize__ + ctypes.sizeof(_Fields)
    if not (is_usual_build and has_known_size and 2 * array(_WORD).itemsize == _SLOT_BYTES):
        return False
    probe = {1, 2, 5}
    probe.pop()  # Of the 8 slots, 1 is now a tombstone, 2 and 5 are used, and the finger is at 2.
    fields = _fields_of(probe)
    if (fields.fill, fields.used, fields.mask, fields.finger, fields.table) != (3, 2, 7, 2, _small_table_of(fields)):
        return False
    return _read_table(probe).words[3:6].tolist() == [_HASH_OF_DELETED, id(2), 2]  # Slot 1's hash, then slot 2.


def _can_copy_layouts() -> bool:
    """Return whether a copy of a set, given the original's layout, behaves identically under further pops and adds."""
    original = set(range(0, 4000, 40))
    for _ in range(50):
        original.add(original.pop() + 7)
    copy = set(list(original))  # noqa: C414  # As pickle builds it.
    _apply_layout(copy, _layout_of(original))
    for a_set in (original, copy):
        for number in range(200):
            a_set.update((a_set.pop() + 64, -number))
    return list(copy) == list(original)
