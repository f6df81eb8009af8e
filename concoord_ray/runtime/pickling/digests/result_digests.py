"""Hash the result of a call, so that a replica can check that it computed the same result as the leader.

The hash goes into the log, and a replay may compare it years later, with other versions of libraries. If equal results
hashed differently, the object would be suspected of divergence. So the hash ignores the order of a dict, the module of
a class, and the private attributes of a library's object, which are often caches. *Plain* values are numbers, strings,
bytes and None. An object's *parts* are what its pickle would contain, except a container's items. A class's
``TypeInfo`` has the ``token`` that represents it in hashes, and its builtin ``container`` base, if any. ``_work``
counts the cost, in plain values. A result that exceeds ``_MAX_WORK`` (a few seconds) is not compared.

Large results are mostly **tables**: many rows of one shape. These are read by **columns**, so that Python code runs for
each column, and only C code for each row. ``[{"id": 7, "tags": ["a"]}, {"id": 8, "tags": ["b", "c"]}]`` becomes the
keys, the column ``[7, 8]``, the lengths ``[1, 2]``, and the column ``["a", "b", "c"]``.

To *split* a column is to turn it into such narrower columns. A shared part appears in a column once per path that leads
to it, and there may be exponentially many paths. So a table's columns have a bounded ``capacity``, in values. What does
not fit is hashed value by value, which reads a shared part only once. That choice depends on the values alone, and not
on which of them are shared.
"""

from __future__ import annotations

import contextlib
import functools
import re
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, compress
from operator import attrgetter, iconcat, itemgetter, length_hint
from typing import Any, NamedTuple

from concoord_ray.protocol.checksums import checksum_of, crc32
from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.runtime.pickling.class_versions.pydantic_models import pickles_as_model
from concoord_ray.runtime.pickling.digests.array_and_table_parts import Items, counts_as
from concoord_ray.runtime.pickling.digests.bulk_parts import columns_of_parts, reduce_each
from concoord_ray.runtime.pickling.digests.state_digests import describe_on_replica, encode_plain_tree
from concoord_ray.runtime.pickling.value_parts import (
    SHORT_ROW,
    SHORT_TEXT,
    LongTexts,
    TypeInfo,
    TypeInfos,
    parts_of,
    parts_of_reduction,
    without_caches,
)
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty

#: The maximum depth to which a result is hashed.
_RESULT_DEPTH = 24
#: Objects that must be read one by one are sampled down to this many, since each costs microseconds.
_RESULT_ITEMS = 10_000
#: A larger set or dict contributes only its length, unless its keys are strings or integers: it cannot be sampled.
_RESULT_ENTRIES = 100_000
#: A result that needs more work than this (a few seconds) is not compared. A value read in bulk costs one unit.
_MAX_WORK = 20_000_000
_WORK_PER_CALL = 20
_BYTES_PER_WORK = 128
#: The number of plain values that are encoded at once.
_PIECE_VALUES = 4096
_PRIVATE_NAME = re.compile(r"_[^_]")
#: A table has at least this many rows, of at most this many classes.
_MIN_ROWS = 4
_MAX_CLASSES = 8
#: Fewer values than this, some of them plain, are probably the fields of a single row rather than a table.
_MIN_MIXED_ROWS = 16
#: All columns of a table together have at most this many values for each of its rows.
_VALUES_PER_ROW = 128
_MODEL_PARTS = attrgetter("__pydantic_extra__"), attrgetter("__pydantic_private__")


class _Split(NamedTuple):
    """The result of splitting a column."""

    #: Plain values that describe how the new columns make up the original column.
    shape: Any
    columns: list[Sequence[Any]]


#: Splits a column of one kind of value. Returns None if it cannot, or if the parts exceed the given capacity.
_Splitter = Callable[[Sequence[Any], int], "_Split | None"]


class ResultHasher:
    """Hashes one result.

    A result is read as a tree that ends at ``_RESULT_DEPTH``, so cycles and shared parts make no difference. Outside of
    columns, each part is read once for each depth at which it occurs.
    """

    def __init__(self, seed: int, replicated: Iterable[Any]) -> None:
        """Prepare to hash one result. ``replicated`` objects reach the caller as handles, so their state is skipped."""
        #: The versions of the packages whose pickles were read. With other versions, equal values may hash differently.
        self.versions: dict[str, str] = {}
        self._seed = seed  # Chooses the sample of a very long column. It is the log slot, so all replicas agree.
        self._replicated_identities = set(map(identity, replicated))
        self._types = TypeInfos(lambda cls: describe_on_replica(cls, counts_as(cls).__name__))
        #: A cache of ``_package_versions``, by the identity of the class.
        self._versions_by_class: dict[int, dict[str, str]] = {}
        #: (part, hash) by identity and depth. Holding the part prevents reuse of its identity.
        self._hashes: dict[tuple[int, int], tuple[Any, bytes]] = {}
        #: (object, its parts) by identity. The object is held for the same reason.
        self._parts: dict[int, tuple[Any, list[Any]]] = {}
        #: The identities of those objects, and of the objects in ``_read_in_bulk``, whose parts are not memoized.
        self._read: set[int] = set()
        self._read_in_bulk: list[Sequence[Any]] = []
        self._texts = LongTexts(checksum_of)  # Memoizes the hashes of long strings.
        self._work = 0

    def hashed(self, value: Any, depth: int = 0) -> bytes:
        """Return the memoized hash of a value at this depth in the result, or b"" once the work limit is exceeded."""
        self._work += _WORK_PER_CALL
        if self._work > _MAX_WORK:
            return b""
        if type(value) in PLAIN_TYPES:
            return encode_plain_tree(self._texts.shortened(value))
        if type(value) is Items:  # The lazy items of an array. ``cut`` reads them, and a failure counts as empty.
            self._work += int(value.size / value.per_unit)
            return self.hashed([value.size, call_or_empty(value.cut, 0, value.size, checksum_of)], depth)
        # The hash depends on the depth, as the walk stops at a fixed depth, even in a cycle.
        key = identity(value), depth
        if key not in self._hashes:
            info = self._types.of(type(value))
            contents = call_or_empty(self._contents, value, info, depth + 1) if depth < _RESULT_DEPTH else []
            self._hashes[key] = value, b"%b%d" % (info.token, crc32(encode_plain_tree(contents)))
        _, value_hash = self._hashes[key]
        return value_hash if self._work <= _MAX_WORK else b""  # A partial hash would depend on the order of sets.

    def _contents(self, value: Any, info: TypeInfo, depth: int) -> Any:
        """Return the parts of an object, and then its items, as plain values and hashes."""
        cls = type(value)
        if cls is list or cls is tuple:
            return [self._in_order(value, depth)]
        if cls is dict:
            return [[], *self._unordered(value, depth)]  # It has no parts.
        if identity(value) in self._replicated_identities:  # The caller gets only a handle, not the object's state.
            return []
        parts = self._in_order(self._parts_of(value), depth)
        self._record_versions(cls, info)  # The parts may depend on a library's version, which comparisons must know.
        if info.container is None:
            return parts
        if info.container is OrderedDict:
            return [parts, self._in_order(list(value.items()), depth)]
        if info.container in (list, tuple, deque):
            return [parts, self._in_order(list(value), depth)]
        return [parts, *self._unordered(value, depth)]

    def _unordered(self, value: Any, depth: int) -> list[Any]:
        """Return the entries of a dict or set as plain values and hashes, sorted."""
        is_dict = issubclass(type(value), dict)
        entries = dict.items(value) if is_dict else value
        self._work += len(entries)
        if not _are_sortable(dict.keys(value) if is_dict else value):  # Unless all are str or all int, sort the hashes.
            if len(entries) > _RESULT_ENTRIES:  # Too many to hash, and without an order they cannot be sampled.
                return [len(entries)]
            return [sorted(self.hashed(entry, depth) for entry in entries)]
        if not is_dict:
            return [self._in_order(sorted(entries), depth)]
        keys = sorted(dict.keys(value))
        values = list(map(dict.get.__get__(value), keys))  # This bypasses the overrides of a subclass.
        return [self._in_order(keys, depth), self._in_order(values, depth)]

    def _in_order(self, items: Sequence[Any], depth: int) -> list[Any]:
        """Return a sequence as plain values and hashes, splitting it into columns as far as possible."""
        if len(items) < _MIN_ROWS:
            return [self.hashed(item, depth) for item in items]
        contents: list[Any] = []
        capacity = _VALUES_PER_ROW * len(items)
        columns = deque([(items, depth)])
        while columns and self._work <= _MAX_WORK:
            column, depth = columns.popleft()
            self._work += _WORK_PER_CALL + len(column)
            types = set(map(type, column))
            # A few values, some of them plain, are probably the fields of a single row rather than a table.
            min_rows = _MIN_ROWS if types.isdisjoint(PLAIN_TYPES) else _MIN_MIXED_ROWS
            may_split = len(column) >= min_rows and depth < _RESULT_DEPTH
            if types <= PLAIN_TYPES:
                contents.append(self._checksum_of_plain(column, types))
            elif may_split and (split := self._split(column, types, min(capacity, _MAX_WORK))):
                contents.append([split.shape, len(split.columns)])
                capacity -= sum(map(len, split.columns))
                columns.extend((inner, depth + 1) for inner in split.columns)
            else:  # Hashing value by value is slow, so a very long column is sampled.
                contents.append([len(column), self._each_hashed(self._sample(column), depth)])
        return contents

    def _checksum_of_plain(self, column: Sequence[Any], types: set[type]) -> int:
        """Checksum plain values in chunks. If they share strings, encoding them all at once could exhaust memory."""
        checksum = 0
        for start in range(0, len(column), _PIECE_VALUES):
            piece = column[start : start + _PIECE_VALUES]
            encoded = encode_plain_tree(piece if _are_short(piece, types) else list(map(self._texts.shortened, piece)))
            checksum = crc32(encoded, checksum)
            self._work += len(encoded) // _BYTES_PER_WORK
            if self._work > _MAX_WORK:
                break
        return checksum

    def _each_hashed(self, values: Sequence[Any], depth: int) -> bytes:
        """Hash values one by one. A repeated value is hashed only once."""
        identities = list(map(identity, values))
        distinct = dict(zip(identities, values, strict=True))
        hashes = {key: self.hashed(value, depth) for key, value in distinct.items()}
        return checksum_of(encode_plain_tree(list(map(hashes.__getitem__, identities))))

    def _sample(self, column: Sequence[Any]) -> Sequence[Any]:
        step = 1 + (len(column) - 1) // _RESULT_ITEMS
        return column[self._seed % step :: step]

    # Splitting a column.

    def _split(self, column: Sequence[Any], types: set[type], capacity: int) -> _Split | None:
        """Split a column into the parts of its values, or by class if it is mixed. None if it cannot be split."""
        # Classes are compared by name, because one replica may have two copies of a class where another has one.
        kinds = {cls: self._kind_of(cls) for cls in types}
        if len(set(kinds.values())) > 1:
            return _split_by_kind(column, kinds) if len(column) <= capacity else None
        token, splitter = kinds[type(column[0])]
        split = splitter(column, capacity) if splitter else None
        return split and _Split([token, split.shape], split.columns)

    def _kind_of(self, cls: type) -> tuple[bytes, _Splitter | None]:
        """Return the hash token of a class, and the function that splits a column of its instances (or None)."""
        if cls in PLAIN_TYPES:
            return b"", None
        info = self._types.of(cls)
        if info.has_only_items:  # A builtin list, tuple, set or dict.
            return info.token, _BUILTIN_SPLITTERS[cls]
        if cls.__module__ == "numpy" and issubclass(cls, (sys.modules["numpy"].number, sys.modules["numpy"].bool_)):
            return info.token, _split_numpy_scalars
        if cls is Items or info.read is not None:  # Arrays and the like are already read in bulk, one at a time.
            return info.token, None
        self._record_versions(cls, info)  # Its pickle may depend on a library's version, which comparisons must know.
        if info.container is not None:
            is_named_tuple = info.container is tuple and hasattr(cls, "_fields")
            return info.token, _split_tuples if is_named_tuple else None
        if pickles_as_model(cls):  # A model of pydantic.
            return info.token, self._split_models
        return info.token, self._split_instances if info.has_only_dict else self._split_objects

    def _split_instances(self, column: Sequence[Any], capacity: int) -> _Split | None:
        """Split a column of ordinary objects into one column per attribute, ignoring caches.

        Return None if it contains a replicated object, whose state must not be hashed, or if a limit is exceeded.
        """
        if not self._replicated_identities.isdisjoint(map(identity, column)):
            return None
        rows: list[Any] = list(map(vars, column))
        self._work += sum(map(len, rows))
        if self._work > _MAX_WORK:
            return None
        names = dict.fromkeys(set().union(*rows))
        counted = self._select_attributes(column[0], self._types.of(type(column[0])), names)  # All rows have one class.
        if len(counted) < len(names):
            rows = [{name: row[name] for name in row if name in counted} for row in rows]
        return _split_dicts(rows, capacity)

    def _split_models(self, column: Sequence[Any], capacity: int) -> _Split | None:
        split = self._split_instances(column, capacity)
        if split is not None:
            split.columns.extend(list(map(part_of, column)) for part_of in _MODEL_PARTS)
        return split

    def _split_objects(self, column: Sequence[Any], capacity: int) -> _Split | None:
        """Split a sample of objects that customize their pickling, such as dates."""
        identities = set(map(identity, column))
        if not self._replicated_identities.isdisjoint(identities):
            return None
        sample = self._sample(column)
        if len(identities) == 1:  # As the time zone of many times, or their class.
            parts = self._parts_of(sample[0])
            if _fits_by_position(len(parts), len(sample), capacity):
                return _Split(len(sample), [[part] * len(sample) for part in parts])
        elif len(identities) == len(column) and identities.isdisjoint(self._read):
            info = self._types.of(type(sample[0]))
            if reductions := reduce_each(sample, info):
                self._work += _WORK_PER_CALL * len(sample)
                self._read.update(identities if len(sample) == len(column) else map(identity, sample))
                self._read_in_bulk.append(sample)
                return self._split_reductions(sample, info, reductions, capacity)
        return _split_tuples(list(map(self._parts_of, sample)), capacity)

    def _split_reductions(
        self, objects: Sequence[Any], info: TypeInfo, reductions: list[Any], capacity: int
    ) -> _Split | None:
        """Split objects as ``_split_tuples`` would split their parts."""
        select = self._select_attributes
        columns = call_or_empty(columns_of_parts, objects[0], info, reductions, select)
        if columns and _fits_by_position(len(columns), len(objects), capacity):
            return _Split(len(objects), columns)
        pairs = zip(objects, reductions, strict=True)
        rows = [call_or_empty(parts_of_reduction, value, info, reduced, select) for value, reduced in pairs]
        return _split_tuples(rows, capacity)

    # Decomposing one object.

    def _parts_of(self, value: Any) -> list[Any]:
        """Return the parts of an object. They are memoized, since its ``__getstate__`` may take long."""
        key = identity(value)
        if key not in self._parts:
            if key not in self._read:
                self._read.add(key)
                self._work += _WORK_PER_CALL
            self._parts[key] = (
                value,
                call_or_empty(parts_of, value, self._types.of(type(value)), self._select_attributes),
            )
        _, parts = self._parts[key]
        return parts

    def _select_attributes(self, value: Any, info: TypeInfo, attributes: dict[str, Any]) -> dict[str, Any]:
        """Omit cached properties and, for an instance of a versioned library's class, its private attributes."""
        attributes = without_caches(value, info, attributes)
        versions = self._versions_of(type(value))
        if any(version for package, version in versions.items() if package != "python"):
            return {name: attribute for name, attribute in attributes.items() if not _PRIVATE_NAME.match(name)}
        return attributes

    def _record_versions(self, cls: type, info: TypeInfo) -> None:
        versions = self._versions_of(cls)
        if info.read is None:
            self.versions.update(versions)
        elif "pandas" in versions:  # The pickle is not read, but major versions store strings and times differently.
            self.versions["pandas major"] = versions["pandas"].partition(".")[0]

    def _versions_of(self, cls: type) -> dict[str, str]:
        key = identity(cls)
        if key not in self._versions_by_class:
            self._versions_by_class[key] = _package_versions(cls)
        return self._versions_by_class[key]


def _split_by_kind(column: Sequence[Any], kinds: dict[type, Any]) -> _Split | None:
    """Return a column for each kind of value, in the order in which they first occur."""
    types = list(map(type, column))
    numbers: dict[Any, int] = {}
    number_by_type = {cls: numbers.setdefault(kinds[cls], len(numbers)) for cls in dict.fromkeys(types)}
    if len(numbers) > _MAX_CLASSES:
        return None
    shape = list(map(number_by_type.__getitem__, types))
    return _Split(shape, [list(compress(column, map(number.__eq__, shape))) for number in numbers.values()])


def _split_lists(rows: Sequence[Any], capacity: int) -> _Split | None:
    """Return one column with the items of all rows."""
    lengths = list(map(len, rows))
    return _Split(lengths, [_joined(rows)]) if sum(lengths) <= capacity else None


def _split_tuples(rows: Sequence[Any], capacity: int) -> _Split | None:
    """Return a column for each position if the rows are short and equally long, and else one with all their items."""
    width = len(rows[0])
    if not _fits_by_position(width, len(rows), capacity) or set(map(len, rows)) != {width}:
        return _split_lists(rows, capacity)
    items = _joined(rows)
    return _Split(len(rows), [items[position::width] for position in range(width)])


def _fits_by_position(width: int, n_rows: int, capacity: int) -> bool:
    return width <= SHORT_ROW and width * n_rows <= capacity


def _split_sets(rows: Sequence[Any], capacity: int) -> _Split | None:
    if sum(map(len, rows)) > capacity or not _are_sortable(_joined(rows)):
        return None
    return _split_lists(list(map(sorted, rows)), capacity)


def _split_dicts(rows: Sequence[Any], capacity: int) -> _Split | None:
    """Split dicts into a column per key if all have the same keys, or else into a key column and a value column.

    The ``_Split`` starts with the number of rows, or with their lengths. None means that the dicts cannot be split.
    """
    lengths = list(map(len, rows))
    if sum(lengths) > capacity:
        return None
    if lengths.count(lengths[0]) == len(rows) and _are_sortable(rows[0]):
        keys = sorted(rows[0])
        with contextlib.suppress(KeyError):  # Some row has other keys after all.
            return _Split(len(rows), [keys, *(list(map(itemgetter(key), rows)) for key in keys)])
    if not _are_sortable(_joined(rows)):  # Only sorting the keys makes the hash independent of their order.
        return None
    entries = _joined(chain.from_iterable(map(sorted, map(dict.items, rows))))
    return _Split(lengths, [entries[::2], entries[1::2]])


def _split_numpy_scalars(column: Sequence[Any], _capacity: int) -> _Split | None:
    """Pack NumPy scalars of one type into an array, since hashing each scalar would cost as much as a whole array."""
    if len({dtype.str for dtype in set(map(attrgetter("dtype"), column))}) > 1:
        return None
    return _Split(len(column), [[sys.modules["numpy"].array(column)]])


_BUILTIN_SPLITTERS: dict[type, _Splitter] = {
    list: _split_lists,
    tuple: _split_tuples,
    set: _split_sets,
    frozenset: _split_sets,
    dict: _split_dicts,
}


def _joined(rows: Iterable[Iterable[Any]]) -> list[Any]:
    """Return the items of all rows. ``chain`` would take twice as long, since it makes an iterator for each."""
    return functools.reduce(iconcat, rows, [])


def _are_sortable(keys: Iterable[Any]) -> bool:
    return set(map(type, keys)) in (set(), {str}, {int})


def _are_short(plain: Sequence[Any], types: set[Any]) -> bool:
    """Return whether the strings and bytes among plain values are short on average."""
    if types.isdisjoint((str, bytes)):
        return True
    return sum(map(len if len(types) == 1 else length_hint, plain)) <= SHORT_TEXT * len(plain)


def _package_versions(cls: type) -> dict[str, str]:
    """Return the versions of the packages that define a class and its bases. The standard library is "python".

    Hashes are comparable only between equal versions. A version is empty if the package has none, or is not imported
    here, as when its class was sent by value.
    """
    versions = {}
    for package in {str(base.__module__).partition(".")[0] for base in cls.__mro__[:-1]}:
        if package in sys.stdlib_module_names:
            versions["python"] = str(sys.version_info.minor)
        else:
            version = getattr(sys.modules.get(package), "__version__", "")
            versions[package] = version if type(version) is str else ""
    return dict(sorted(versions.items()))
