"""Estimate the size of a large result so that all replicas agree, which they need not for the size of its pickle.

The estimate depends only on values, and not on which of them are shared. It runs no user code, and samples long
containers. Only long strings, long containers and large arrays count. So a result whose pickle is shorter than
``MIN_BYTES`` on any replica has the estimate 0 on all of them, and needs no walk.
"""

from __future__ import annotations

import math
from collections import OrderedDict, defaultdict, deque
from collections.abc import Collection
from itertools import islice
from typing import Any

from concoord_ray.runtime.pickling.interface.digests import replicated_attributes
from concoord_ray.runtime.pickling.interface.values import OpaqueValue
from concoord_ray.runtime.safe_repr import identity, type_name

MIN_BYTES = 1 << 10
#: The number of values that an estimate may visit, and the maximum depth of those values.
_BUDGET = 64
_DEPTH = 8
#: The assumed size of a container's item, and of a table's cell.
_ITEM_BYTES = 4
_TEXTS = frozenset(map(identity, (str, bytes, bytearray)))
_SEQUENCES = frozenset(map(identity, (list, deque)))
_MAPPINGS = frozenset(map(identity, (dict, defaultdict, OrderedDict)))
_SETS = frozenset(map(identity, (set, frozenset)))
_TABLE_PACKAGES = ("pandas.", "polars.", "pyarrow.", "torch.")
_TABLES = ("DataFrame", "Series", "Table", "RecordBatch", "Tensor")


def estimate_bytes(value: Any, sender: Any = None, budget: int = _BUDGET, depth: int = _DEPTH) -> int:
    """Return the approximate size of a result's bulk data. ``sender`` is the replicated object, sent as a handle.

    It is 0 for the instances of most libraries, and of classes that customize their pickles.
    """
    if value is sender:
        return 0
    kind = type(value)
    if identity(kind) in _TEXTS:
        return _if_large(len(value))
    if identity(kind) in _SETS:  # Their order may differ between replicas, so they cannot be sampled.
        return _ITEM_BYTES * _if_large(len(value))
    if (items := _items_of(value)) is not None:
        sample = list(islice(items, math.isqrt(budget) + 1)) if depth else []
        sampled_bytes = sum(estimate_bytes(item, sender, budget // len(sample), depth - 1) for item in sample if budget)
        return _ITEM_BYTES * _if_large(len(items)) + sampled_bytes * len(items) // max(1, len(sample))
    name = type_name(kind)
    if name == "numpy.ndarray":
        return value.itemsize * _if_large(value.size)  # type: ignore[no-any-return]
    if name.startswith(_TABLE_PACKAGES) and name.rpartition(".")[2] in _TABLES and not _is_unshaped(value):
        return _ITEM_BYTES * _if_large(math.prod(value.shape))
    return 0


def _items_of(value: Any) -> Collection[Any] | None:
    """Return the items of a sequence, the values of a mapping, or what an instance holds. Otherwise return None."""
    kind = type(value)
    if identity(kind) in _SEQUENCES or kind is tuple:
        return value  # type: ignore[no-any-return]
    if identity(kind) in _MAPPINGS:
        return value.values()  # type: ignore[no-any-return]
    if issubclass(kind, tuple):
        return tuple(tuple.__iter__(value))
    if kind is OpaqueValue:  # Its bytes have come through the log, so they are the same on all replicas.
        return value.data, *value.parts
    return replicated_attributes(value)


def _is_unshaped(table: Any) -> bool:
    """Return whether this is a nested tensor, whose ``shape`` raises."""
    return type_name(type(table)).startswith("torch.") and table.is_nested


def _if_large(length: int) -> int:
    return length if length >= MIN_BYTES else 0
