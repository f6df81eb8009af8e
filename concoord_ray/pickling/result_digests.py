"""Hash the result of a call, so that a replica can find out whether it has answered as the leader did.

The hash goes into the log, and a replay may compare it years later, with other versions of libraries. An object is
suspect if equal results get different hashes. So neither the order of a dict counts, nor the module of a class, nor the
private attributes of a library's object, which are often caches.
"""

from __future__ import annotations

import functools
import re
import sys
import zlib
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from itertools import chain
from operator import length_hint
from typing import Any

from concoord_ray.pickling.array_and_table_parts import Items, counts_as
from concoord_ray.pickling.state_digests import describe_on_replica, encode_plain_tree
from concoord_ray.pickling.value_parts import (
    SHORT_ROW,
    SHORT_TEXT,
    LongTexts,
    TypeInfo,
    TypeInfos,
    parts_of,
    without_caches,
)
from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.stack_and_memory_limits import or_nothing

#: The parts of a result count down to this depth.
_RESULT_DEPTH = 24
#: Of more objects than this in one container of a result, only so many count, since each costs microseconds.
_RESULT_ITEMS = 10_000
#: A larger set or dict counts by its length, unless its keys are strings or integers: it has no order to sample by.
_RESULT_ENTRIES = 100_000
#: A result that takes more work than this, some seconds, is not compared. A value that is read in bulk costs one unit.
_MOST_WORK = 20_000_000
_WORK_PER_CALL = 20
_PRIVATE_NAME = re.compile(r"_[^_]")


class ResultHasher:
    """Hashes one result.

    A result is read as a tree that ends at ``_RESULT_DEPTH``, so cycles and shared parts make no difference. Each part
    is read once for each depth at which it occurs.
    """

    def __init__(self, seed: int, replicated: Iterable[Any]) -> None:
        """``replicated`` are the objects that reach the caller as handles, so that their state does not count."""
        #: The versions of the packages whose pickles were read. With other versions, equal values may look different.
        self.versions: dict[str, str] = {}
        self._seed = seed
        self._replicated = replicated
        self._types = TypeInfos(lambda cls: describe_on_replica(cls, counts_as(cls).__name__))
        #: The answers of ``_package_versions``, by the identity of the class.
        self._versions_by_class: dict[int, dict[str, str]] = {}
        #: By identity and depth: a part, which is kept so that its identity is not used again, and its hash.
        self._hashes: dict[tuple[int, int], tuple[Any, bytes]] = {}
        self._texts = LongTexts()
        self._work = 0

    def hashed(self, value: Any, depth: int = 0) -> bytes:
        """Return the hash of a value that is at this depth in the result."""
        self._work += _WORK_PER_CALL
        if self._work > _MOST_WORK:
            return b""
        if type(value) in PLAIN_TYPES:
            return encode_plain_tree(self._texts.shortened(value))
        if type(value) is Items:
            self._work += int(value.size / value.per_unit)
            return self.hashed([value.size, or_nothing(value.cut, 0, value.size)], depth)
        key = identity(value), depth
        if key not in self._hashes:
            info = self._types.of(type(value))
            contents = or_nothing(self._contents, value, info, depth + 1) if depth < _RESULT_DEPTH else []
            self._hashes[key] = value, b"%b%d" % (info.token, zlib.crc32(encode_plain_tree(contents)))
        _, value_hash = self._hashes[key]
        return value_hash if self._work <= _MOST_WORK else b""  # Where the work ends depends on the order of sets.

    def _contents(self, value: Any, info: TypeInfo, depth: int) -> Any:
        """Return the parts of an object, and then its items, as plain values and hashes."""
        cls = type(value)
        if cls is list or cls is tuple:
            return [self._in_order(value, depth)]
        if cls is dict:
            return [[], *self._unordered(value, depth)]
        if identity(value) in self._replicated_identities:
            return []
        parts = self._in_order(parts_of(value, info, self._select_attributes), depth)
        self._record_versions(cls, info)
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
        key_types = set(map(type, dict.keys(value) if is_dict else value))
        are_keys_sortable = key_types in ({str}, {int})
        if not are_keys_sortable:
            if len(entries) > _RESULT_ENTRIES:
                return [len(entries)]
            return [sorted(self.hashed(entry, depth) for entry in entries)]
        if not is_dict:
            return [self._in_order(sorted(entries), depth)]
        keys, values = zip(*sorted(entries), strict=True)
        return [self._in_order(keys, depth), self._in_order(values, depth)]

    def _in_order(self, items: Sequence[Any], depth: int) -> Any:
        """Return items as plain values and hashes. Plain values and rows of them cost no Python call each."""
        types = set(map(type, items))
        self._work += len(items)
        if types <= PLAIN_TYPES:
            return items if _are_short(items, types) else list(map(self._texts.shortened, items))
        if types <= {list, tuple} and self._are_plain_rows(items, items):
            return items
        are_records = types == {dict} and self._are_plain_rows(items, map(dict.values, items))
        if are_records and set(map(type, chain.from_iterable(items))) == {str}:
            return list(map(sorted, map(dict.items, items)))
        step = 1 + (len(items) - 1) // _RESULT_ITEMS
        sample = items[self._seed % step :: step]
        return [len(items), *[self.hashed(item, depth) for item in sample]]

    def _are_plain_rows(self, rows: Sequence[Any], fields_by_row: Iterable[Iterable[Any]]) -> bool:
        """Return whether each row has only a few short, plain values."""
        if max(map(len, rows)) > SHORT_ROW:
            return False
        fields = list(chain.from_iterable(fields_by_row))
        self._work += len(fields)
        types = set(map(type, fields))
        return types <= PLAIN_TYPES and _are_short(fields, types)

    def _select_attributes(self, value: Any, info: TypeInfo, attributes: dict[str, Any]) -> dict[str, Any]:
        """Leave out cached properties, and the private attributes of an object of a library that has a version."""
        attributes = without_caches(value, info, attributes)
        versions = self._versions_of(type(value))
        if any(version for package, version in versions.items() if package != "python"):
            return {name: attribute for name, attribute in attributes.items() if not _PRIVATE_NAME.match(name)}
        return attributes

    def _record_versions(self, cls: type, info: TypeInfo) -> None:
        versions = self._versions_of(cls)
        if info.read is None:
            self.versions.update(versions)
        elif "pandas" in versions:  # A reader hides the pickle, but major versions keep texts and times in other types.
            self.versions["pandas major"] = versions["pandas"].partition(".")[0]

    def _versions_of(self, cls: type) -> dict[str, str]:
        key = identity(cls)
        if key not in self._versions_by_class:
            self._versions_by_class[key] = _package_versions(cls)
        return self._versions_by_class[key]

    @functools.cached_property
    def _replicated_identities(self) -> set[int]:
        """Collected on first use, since most results have only builtin values, and a group may have many objects."""
        return set(map(identity, self._replicated))


def _are_short(plain: Iterable[Any], types: set[Any]) -> bool:
    return types.isdisjoint((str, bytes)) or max(map(length_hint, plain)) <= SHORT_TEXT


def _package_versions(cls: type) -> dict[str, str]:
    """Return the versions of the packages that define a class and its bases. The standard library is "python".

    A version is empty if the package has none, or is not imported here, as when its class has come by value.
    """
    versions = {}
    for package in {str(base.__module__).partition(".")[0] for base in cls.__mro__[:-1]}:
        if package in sys.stdlib_module_names:
            versions["python"] = str(sys.version_info.minor)
        else:
            version = getattr(sys.modules.get(package), "__version__", "")
            versions[package] = version if type(version) is str else ""
    return dict(sorted(versions.items()))
