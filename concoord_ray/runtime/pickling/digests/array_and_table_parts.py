"""Decompose the arrays, tables and tensors of NumPy, pandas, pyarrow, polars and PyTorch into parts for hashing.

Equal values must hash equally, or replicas would seem to diverge and a retry would seem to have other arguments. But
pickles expose memory layout: strides, blocks, chunks, padding, the bytes under a missing item, and caches. That can
differ between equal values, and can be changed by a snapshot or even a read. ``repr`` and ``tolist`` lose information.
So each *reader* here returns a list of parts: a value's item type, its shape or labels, and its items.

A reader's cost does not depend on the value's size, since it returns the items lazily, as
``Items(count, cut, items per unit of budget)``. A hasher calls ``cut`` for the slice that its work *budget* allows, and
decomposes the returned parts recursively. This module imports none of those packages: a process that has such a value
has imported its package.
"""

from __future__ import annotations

import ctypes
import math
import sys
from collections.abc import Callable
from typing import Any, NamedTuple, cast

from concoord_ray.protocol.checksums import checksum_of
from concoord_ray.runtime.pickling.class_versions.code_versions import LruCache
from concoord_ray.runtime.pickling.function_caches import CommandCache
from concoord_ray.runtime.pickling.value_parts import Hash, Reader
from concoord_ray.runtime.safe_repr import type_name

#: How many items cost one unit of a digest's budget: numbers that are hashed in bulk, and the columns of a table.
_NUMBERS = 64.0
_COLUMNS = 1 / 32
#: What ``read_small_array`` costs besides the numbers, in units of a digest's budget.
_SMALL_ARRAY_UNITS = 8
_PICKLING_METHODS = frozenset({"__reduce__", "__reduce_ex__", "__getstate__"})


class Items(NamedTuple):
    """A lazy sequence that may be too long to read in full."""

    size: int
    #: Returns a value that represents the items between two indexes. Numbers are represented by a hash of their memory.
    cut: Callable[[int, int, Hash], Any]
    #: How many items cost one unit of a digest's budget.
    per_unit: float = 1.0


def counts_as(cls: type) -> type:
    """Return the class that represents ``cls`` in hashes. It differs only if ``cls`` is just a storage variant."""
    name = type_name(cls)
    if name.startswith("pandas.") and name.endswith(".RangeIndex"):
        return cls.__mro__[1]
    if name.startswith("numpy.") and issubclass(cls, number := sys.modules["numpy"].number):
        return cast(type, number)  # The dtype identifies the type. Pickling turns a ``longlong`` into an ``int64``.
    return LruCache if cls is CommandCache else cls  # Pickling turns an ``lru_cache`` into a ``CommandCache``.


def reader_of(cls: type, readers: dict[str, Reader]) -> Reader | None:
    """Return the reader for a class or its nearest base. None if there is none, or a subclass overrides pickling."""
    pickling_packages: set[str] = set()
    for base in counts_as(cls).__mro__:
        package, _, in_package = type_name(base).partition(".")
        key = f"{package}.{in_package.rpartition('.')[2]}" if in_package else f"builtins.{package}"
        if key in readers:
            return readers[key] if pickling_packages <= {package} else None
        if not _PICKLING_METHODS.isdisjoint(vars(base)):
            pickling_packages.add(package)
    return None


def _buffer(value: Any) -> list[Any]:
    """Read a ``bytearray`` or an ``array.array`` lazily. Pickling would copy all of it."""

    def cut(start: int, stop: int, hash_of: Hash) -> bytes:
        with memoryview(value) as memory:
            return hash_of(memory[start:stop])

    return [getattr(value, "typecode", ""), Items(len(value), cut, _NUMBERS), getattr(value, "__dict__", None)]


# NumPy.


def _array(value: Any) -> list[Any]:
    """Read an array or a scalar, with the attributes of a user's subclass."""
    plain = sys.modules["numpy"].asarray(value)
    attributes = None if type(value).__module__.startswith("numpy") else getattr(value, "__dict__", None)
    items = plain.reshape(-1) if plain.flags.c_contiguous else plain.flat  # A slice of ``flat`` is slow.
    return [*_array_contents(plain.dtype, plain.shape, lambda start, stop: items[start:stop]), attributes or None]


def read_small_array(value: Any, budget: int) -> tuple[bytes, int] | None:
    """Return (bytes to hash, cost) for a plain numeric ``ndarray``. None for other values, or if over ``budget``.

    This is a fast path: a model has hundreds of small arrays, and decomposing each costs more than hashing its numbers.
    """
    if type(value) is not getattr(sys.modules.get("numpy"), "ndarray", None):
        return None
    dtype = value.dtype
    cost = _SMALL_ARRAY_UNITS + int(value.size / _NUMBERS)
    if cost > budget or dtype.kind not in "biuf" or dtype.char == "g":  # Bools, ints and floats, but no long double.
        return None
    about = f"array{value.shape}{dtype.kind}{dtype.itemsize}"
    return about.encode() + _numpy_items(value.ravel(), checksum_of), cost


def _masked_array(value: Any) -> list[Any]:
    """Read a masked array, with zeros in place of whatever lies under the mask."""
    numpy = sys.modules["numpy"]
    data = numpy.asarray(value.data)
    mask = numpy.broadcast_to(numpy.ma.getmask(value), value.shape)

    def cut_visible(start: int, stop: int) -> Any:
        return numpy.ma.array(data.flat[start:stop], mask=mask.flat[start:stop]).filled(numpy.zeros((), data.dtype))

    is_constant = value is numpy.ma.masked  # This singleton has no fill value.
    fill = None if is_constant else numpy.asarray(value.fill_value).astype(data.dtype)
    return [*_array_contents(data.dtype, data.shape, cut_visible), fill, mask]


def _array_contents(dtype: Any, shape: tuple[int, ...], cut: Callable[[int, int], Any]) -> list[Any]:
    """Return the contents of an array. ``cut`` returns the items between two indexes, in C order."""
    is_read_one_by_one = dtype.hasobject or dtype.char in "gG"  # The latter are long doubles.
    per_unit = 1.0 if is_read_one_by_one else _NUMBERS * 8 / max(8, dtype.itemsize)
    items = Items(math.prod(shape), lambda start, stop, hash_of: _numpy_items(cut(start, stop), hash_of), per_unit)
    return [repr(shape), _numpy_type(dtype), items]


def _numpy_type(dtype: Any) -> Any:
    """Describe a dtype without its byte order and its padding."""
    if dtype.names is not None:
        return [[name, repr(dtype[name].shape), _numpy_type(dtype[name].base)] for name in dtype.names]
    return dtype.str[1:] if dtype.kind in "biufcmMSUVO" else dtype


def _numpy_items(items: Any, hash_of: Hash) -> Any:
    """Return a value to hash for a flat array, independent of byte order, padding and the bit patterns of NaNs."""
    numpy = sys.modules["numpy"]
    dtype = items.dtype
    if dtype.names is not None:  # A structured array may have padding between its fields.
        return [_numpy_items(items[name].flatten(), hash_of) for name in dtype.names]
    if dtype.hasobject:
        return items.tolist()
    if dtype.char in "gG":  # A long double has padding.
        return [numpy.format_float_scientific(number) for number in (*items.real, *items.imag)]
    items = numpy.ascontiguousarray(items, dtype.newbyteorder("="))
    if dtype.kind == "f" and (is_nan := numpy.isnan(items)).any():
        items = items.copy()
        items[is_nan] = numpy.nan  # A NaN produced by division has a different sign bit.
    return hash_of(items.view("u1") if dtype.itemsize else b"")


# PyTorch.


def _tensor(value: Any) -> list[Any]:
    """Return a PyTorch tensor's metadata and items, ignoring strides. ``grad`` is omitted, as pickle omits it too."""
    about = [str(value.dtype), str(value.layout), str(value.device), value.requires_grad, vars(value) or None]
    torch = sys.modules["torch"]
    tensor = value.detach()
    if tensor.is_nested:
        return [*about, *tensor.unbind()]
    about.append(repr(tuple(tensor.shape)))
    if tensor.is_meta:  # It has a shape, but no data.
        return about
    if tensor.is_quantized:
        return [*about, tensor.int_repr(), tensor.dequantize()]
    if tensor.layout != torch.strided:  # Bring a sparse tensor into a canonical form: sorted, without duplicates.
        entries = tensor.to_sparse().coalesce()
        return [*about, entries.indices(), entries.values()]

    def cut(start: int, stop: int, hash_of: Hash) -> bytes:
        if tensor.is_contiguous() or stop - start == tensor.numel():
            part = tensor.reshape(-1)[start:stop]
        else:  # Flattening would copy the entire tensor.
            part = tensor[_unravelled(torch.arange(start, stop), tensor.shape)]
        copy = torch.empty(stop - start, dtype=tensor.dtype, device="cpu").copy_(part)  # Contiguous, readable memory.
        return hash_of((ctypes.c_ubyte * copy.nbytes).from_address(copy.data_ptr()))

    return [*about, Items(tensor.numel(), cut, _NUMBERS)]


def _optimizer(value: Any) -> list[Any]:
    """Read an optimizer, with the default that its ``__setstate__`` adds if it is missing."""
    return [{"differentiable": False, **value.defaults}, value.state, value.param_groups]


def _unravelled(indexes: Any, shape: tuple[int, ...]) -> tuple[Any, ...]:
    """Return the coordinates of items, given their indexes in C order."""
    return tuple(indexes // math.prod(shape[axis + 1 :]) % size for axis, size in enumerate(shape))


# pandas.


def _frame(value: Any) -> list[Any]:
    def columns(start: int, stop: int, _: Hash) -> list[Any]:
        return [value.iloc[:, position].array for position in range(start, stop)]

    return [*_about_table(value), value.columns, value.index, Items(value.shape[1], columns, _COLUMNS)]


def _series(value: Any) -> list[Any]:
    return [*_about_table(value), value.name, value.index, value.array]


def _about_table(value: Any) -> list[Any]:
    """Return what a table has besides labels and items. ``_metadata`` is how a subclass declares its attributes."""
    attributes = [getattr(value, name, None) for name in value._metadata]
    return [value.attrs or None, value.flags.allows_duplicate_labels, *attributes]


def _index(value: Any) -> list[Any]:
    def labels(start: int, stop: int, _: Hash) -> list[Any]:
        part = value[start:stop]  # Slice first: a range or a MultiIndex would otherwise materialize all its labels.
        return [part.get_level_values(level).array for level in range(part.nlevels)]

    return [list(value.names), getattr(value, "freq", None), Items(len(value), labels, _NUMBERS)]


def _column(value: Any) -> list[Any]:
    """Read a pandas ``ExtensionArray`` (a table's column), ignoring the bytes under missing items."""
    pandas = sys.modules["pandas"]
    numpy = sys.modules["numpy"]
    dtype = value.dtype
    if type(value) is pandas.arrays.NumpyExtensionArray:
        return [numpy.asarray(value)]
    if isinstance(value, pandas.Categorical):
        return [dtype, value.codes]
    if isinstance(dtype, pandas.ArrowDtype):
        return [value.__arrow_array__()]
    if hasattr(type(value), "asi8"):  # Times, durations and periods.
        return [dtype, value.asi8]
    numbers = getattr(dtype, "numpy_dtype", None)  # Set for nullable numbers, which can be hashed in bulk.

    def cut(start: int, stop: int, _: Hash) -> list[Any]:
        part = value[start:stop]
        is_missing = numpy.asarray(part.isna())
        present = part[~is_missing]
        return [is_missing, present.to_numpy(object if numbers is None else numbers)]

    return [dtype, Items(len(value), cut, 1.0 if numbers is None else _NUMBERS)]


def _column_type(dtype: Any) -> list[Any]:
    """Read an ``ExtensionDtype``, whose ``_metadata`` names the attributes that define it."""
    return [getattr(dtype, name) for name in dtype._metadata]


# pyarrow.


def _arrow_table(value: Any) -> list[Any]:
    def columns(start: int, stop: int, _: Hash) -> list[Any]:
        return [value.column(position) for position in range(start, stop)]

    return [value.schema, value.num_rows, Items(value.num_columns, columns, _COLUMNS)]


def _arrow_array(value: Any) -> list[Any]:
    per_unit = _NUMBERS if sys.modules["pyarrow"].types.is_primitive(value.type) else 1.0
    items = Items(len(value), lambda start, stop, hash_of: _arrow_items(value[start:stop], hash_of), per_unit)
    return [value.type, items]


def _arrow_items(part: Any, hash_of: Hash) -> list[Any]:
    """Return the values to hash for a slice of a pyarrow column, independent of how it is divided into chunks."""
    arrow = sys.modules["pyarrow"]
    kind = part.type
    types = arrow.types
    if isinstance(part, arrow.ChunkedArray):
        part = part.chunk(0) if part.num_chunks == 1 else part.combine_chunks()
    if isinstance(kind, arrow.BaseExtensionType):
        return [part.storage]
    if types.is_dictionary(kind):
        return [part.dictionary, part.indices]
    if types.is_union(kind) or types.is_run_end_encoded(kind):  # Read these item by item, whatever their layout.
        return [[getattr(scalar, "type_code", None), scalar.value] for scalar in part]
    if types.is_map(kind):
        return [scalar.values for scalar in part]
    if not (types.is_nested(kind) or types.is_primitive(kind)) or types.is_null(kind):
        return list(part.to_pylist())  # Strings, bytes and decimals, for which Python has exact types.
    # The memory under a missing item may hold anything, so only the items that are present count.
    is_valid = part.is_valid().to_numpy(zero_copy_only=False)
    present = part.drop_null() if part.null_count else part
    return [is_valid, *_arrow_present_items(present, kind, hash_of)]


def _arrow_present_items(present: Any, kind: Any, hash_of: Hash) -> list[Any]:
    """Return the values to hash for a pyarrow column of structs, lists or numbers that contains no nulls."""
    types = sys.modules["pyarrow"].types
    if types.is_struct(kind):
        return list(present.flatten())
    if types.is_nested(kind):
        return [present.value_lengths(), present.flatten()]
    if types.is_boolean(kind):
        return [present.to_numpy(zero_copy_only=False)]
    if not len(present):
        return [0]
    width_bytes = kind.bit_width // 8
    _validity, numbers = present.buffers()
    return [hash_of(numbers.slice(present.offset * width_bytes, len(present) * width_bytes))]


# polars.


def _polars_frame(value: Any) -> list[Any]:
    return [Items(value.width, lambda start, stop, _: value.get_columns()[start:stop], _COLUMNS)]


def _polars_series(value: Any) -> list[Any]:
    def cut(start: int, stop: int, _: Hash) -> Any:
        part = value.slice(start, stop - start)
        return (part.to_physical() if part.dtype.is_temporal() else part).to_list()  # Numbers are quicker to read.

    return [value.name, Items(len(value), cut)]


#: The reader for each class and its subclasses, by the package and the name of the class. Versions of a package
#: keep their classes in different modules.
READERS: dict[str, Reader] = {
    "functools._lru_cache_wrapper": lambda cached: [cached.__wrapped__],
    "builtins.bytearray": _buffer,
    "array.array": _buffer,
    "numpy.ndarray": _array,
    "numpy.generic": _array,
    "numpy.MaskedArray": _masked_array,
    "torch.Tensor": _tensor,
    "torch.Optimizer": _optimizer,
    "pandas.DataFrame": _frame,
    "pandas.Series": _series,
    "pandas.Index": _index,
    "pandas.ExtensionArray": _column,
    "pandas.ExtensionDtype": _column_type,
    "pyarrow.Table": _arrow_table,
    "pyarrow.RecordBatch": _arrow_table,
    "pyarrow.Array": _arrow_array,
    "pyarrow.ChunkedArray": _arrow_array,
    "pyarrow.Scalar": lambda value: [sys.modules["pyarrow"].array([value], value.type)],
}
#: The readers for states and results. Fingerprints are stored, so they must continue to hash polars via its pickles.
REPLICA_READERS = {**READERS, "polars.DataFrame": _polars_frame, "polars.Series": _polars_series}


def is_array_or_table(cls: type) -> bool:
    """Return whether instances of a class are hashed by their items and labels, and not by their pickles."""
    return reader_of(cls, READERS) is not None
