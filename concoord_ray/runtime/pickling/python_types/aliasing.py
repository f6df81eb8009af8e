"""Pickle objects that share memory or variables, so that they still share them after a restore.

Say that an object has ``self.row = self.table[0]``. Pickle would copy the row. On a restored replica a change of the
table would then not show in the row, and restored replicas could outvote the replicas that are right. So an array view
is written as a reference to its *base*, the array or buffer that owns the memory, and an offset into the base. Where
that is not possible, pickling the array view raises TypeError.

- **NumPy arrays.** The base array is written once, and is restored as an array that owns its memory and has the same
  strides, so that ``resize`` and ``reshape`` behave as before. An array on other memory, such as a mapped file, is
  written as a copy. It is refused if anything else in the state may change that memory.
- **PyTorch tensors** keep sharing their storage, and keep their ``grad`` and hooks, which pickle would drop. An
  optimizer keeps its hooks too. A tensor that shares its storage with a NumPy array is refused.
- **pandas tables** share memory only until they are written to, so they are written as copies.
- **Nested functions** keep sharing their variables. A ``MappingProxyType`` still reflects its mapping, and a
  ``weakref.proxy`` its object.
- A **memoryview**, a **view of a dict**, and an **iterator of a dict or set** are refused. Iterators of sequences are
  preserved: see ``corrections``.

This module imports none of those packages. A process that has such an object has already imported its package.

The identity of a NaN is lost, which matters because ``nan in values`` is true only for the very same NaN object.
"""

from __future__ import annotations

import array
import bisect
import ctypes
import gc
import pickle
import sys
import warnings
import weakref
from collections import OrderedDict
from collections.abc import Callable
from types import (
    BuiltinMethodType,
    CellType,
    MappingProxyType,
    MethodDescriptorType,
    MethodType,
    MethodWrapperType,
    WrapperDescriptorType,
)
from typing import Any, NoReturn

from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.packages.class_names import all_classes
from concoord_ray.runtime.pickling.python_types.dropped_attributes import (
    Reducer,
    lossless_reducer,
    set_attributes,
    with_attributes,
)
from concoord_ray.runtime.safe_repr import identity, type_name
from concoord_ray.runtime.started_iterators import REWINDING, reduce_wrapper

_BUFFERS = (bytearray, bytes, array.array)
_DICT_VIEWS = [getattr(base(), name)() for base in (dict, OrderedDict) for name in ("keys", "values", "items")]
#: Types whose instances give access to another object's contents, and that pickle or cloudpickle would silently replace
#: by a copy.
_REFUSED = frozenset(
    {memoryview, type(iter(set()))}
    | {type(viewer) for view in _DICT_VIEWS for viewer in (view, iter(view), reversed(view))}
)
#: The attributes that the pickle of a tensor leaves out.
_OF_TENSORS = ("grad", "_backward_hooks", "_post_accumulate_grad_hooks")
_attributes_of_class = vars(type)["__dict__"].__get__
_NO_GRAPH = (
    "This tensor was computed in an earlier call, and a snapshot does not keep the graph that computed it. Call "
    "backward() in the same call as the forward pass, or store tensor.detach()."
)


def reducers() -> dict[Any, Reducer]:
    """Return the reducers for builtin types that expose another object's contents, such as ``memoryview``, by type."""
    return {
        **dict.fromkeys(_REFUSED, _refuse),
        **dict.fromkeys(REWINDING, reduce_wrapper),
        MappingProxyType: _reduce_mapping_proxy,
        **dict.fromkeys(weakref.ProxyTypes, _reduce_weak_proxy),
        **dict.fromkeys((BuiltinMethodType, MethodWrapperType), _reduce_builtin_method),
        MethodType: _reduce_method,
    }


def _reduce_mapping_proxy(proxy: Any) -> Any:
    """Reduce a proxy to its mapping. For ``vars(cls)`` that would produce a copy, so reduce it to the class instead."""
    (mapping,) = gc.get_referents(proxy)
    if type(mapping) is dict and "__doc__" in mapping:  # Every class has this, and the search takes milliseconds.
        for cls in all_classes():
            if gc.get_referents(_attributes_of_class(cls))[0] is mapping:
                return vars, (cls,)
    return MappingProxyType, (mapping,)


def _reduce_weak_proxy(proxy: Any) -> Any:
    return weakref.proxy, (proxy.__reduce_ex__.__self__,)  # Only a bound method exposes the referent.


def _reduce_method(method: Any) -> Any:
    """Reduce a bound method. ``ExitStack`` manually binds the ``__exit__`` of a lock, a class pickle cannot name."""
    function = method.__func__
    if type(function) is MethodDescriptorType and function.__objclass__ is type(method.__self__):
        return getattr, (method.__self__, function.__name__)
    return MethodType, (function, method.__self__)


def _reduce_builtin_method(method: Any) -> Any:
    """Reduce a method such as ``super().append``. Pickle would look it up by name, and find the subclass's override."""
    owner = method.__self__
    definitions = [vars(base)[method.__name__] for base in type(owner).__mro__ if method.__name__ in vars(base)]
    for hidden in definitions[1:]:
        if (
            type(hidden) in (MethodDescriptorType, WrapperDescriptorType)
            and hidden.__get__(owner, type(owner)) == method
        ):
            return hidden.__get__, (owner,)
    return method.__reduce__()


def _refuse(view: Any) -> NoReturn:
    name = type(view).__name__
    copy = "bytes" if type(view) is memoryview else "list"
    raise TypeError(
        f"a snapshot would turn this {name} into a copy, which no longer follows the object that it looks into. Store "
        f"that object, and make the {name} where it is used; or store {copy}(...) of it"
    )


# Variables of nested functions.


def reduce_cell(cell: CellType) -> Any:
    """Reduce a closure cell.

    Its value is set in a second step, since the value may be a function that uses the cell.
    """
    try:
        value = cell.cell_contents
    except ValueError:  # Unset.
        return CellType, ()
    return CellType, (), (value,), None, None, _fill_cell


@stored("fill_cell")
def _fill_cell(cell: CellType, state: tuple[Any]) -> None:
    (cell.cell_contents,) = state


class MemoryTracker:
    """Reduces NumPy arrays, PyTorch tensors and pandas tables, and tracks which memory one pickle contains."""

    def __init__(self) -> None:
        self._numpy: Any = sys.modules.get("numpy")
        #: Maps the identity of each ``bytes`` object that owns an array's memory to (that object, a bytearray copy).
        #: All arrays on that object are restored on the one copy, because an array that NumPy has unpickled may be
        #: writable although ``bytes`` own its memory.
        self._copies: dict[int, tuple[bytes, bytearray]] = {}
        #: (start address, end address, identity of the base object) of all memory that was written, sorted and without
        #: overlaps.
        self._written: list[tuple[int, int, int]] = []

    def clear(self) -> None:
        """Reset the tracked memory before starting another pickle."""
        self._copies.clear()
        self._written.clear()

    def reducer_of(self, kind: type) -> Reducer | None:
        """Return the reducer that preserves a type's shared memory or attributes, or None for default pickling.

        An array subclass with a user-defined ``__reduce__`` also gets None. Types are matched by name, to avoid
        imports.
        """
        base_names = {type_name(base) for base in kind.__mro__}
        if "torch.Tensor" in base_names:
            return _reduce_tensor
        reducer = lossless_reducer(kind)  # For other types whose default pickle loses attributes or the class.
        if reducer is not None:
            return reducer
        by_base: dict[str, Reducer] = {
            "torch.storage.TypedStorage": _reduce_typed_storage,
            "torch.storage.UntypedStorage": self._reduce_storage,
            "pandas._libs.internals.Block": _reduce_copy_on_write,
            "pandas.Index": _reduce_copy_on_write,
            "numpy.vectorize": _reduce_vectorized,  # It caches unpicklable ufuncs.
            "numpy.void": self._reduce_record,  # An item of a structured array shares the array's memory.
        }
        for base_name, reducer in by_base.items():
            if base_name in base_names:
                return reducer
        # ``numpy.ma.masked`` is a singleton that is compared by identity, so it must not be rebuilt.
        is_array = "numpy.ndarray" in base_names and "numpy.ma.core.MaskedConstant" not in base_names
        return self._reduce_array if is_array and not self._has_users_reduce(kind) else None

    def _has_users_reduce(self, array_type: type) -> bool:
        ndarray = self._numpy.ndarray
        methods = ("__reduce__", "__reduce_ex__")
        overrides = any(getattr(array_type, name) is not getattr(ndarray, name) for name in methods)
        return overrides and not _is_of_numpy(array_type)

    def _reduce_array(self, value: Any) -> Any:
        """Reduce a base array to its contents, and a view to its base and offset, so that sharing survives a restore.

        An array on foreign or non-contiguous memory is pickled as a copy.
        """
        numpy = self._numpy
        plain = numpy.ndarray.view(value, numpy.ndarray)
        owner = memory_owner(value)
        memory = None
        if isinstance(owner, numpy.ndarray):
            memory = _flat_memory(owner)
        elif type(owner) in _BUFFERS:
            memory = numpy.frombuffer(owner, "u1")
        if memory is None or not plain.itemsize:
            return self._reduce_as_copy(value, plain)
        attributes = getattr(value, "__dict__", None)
        may_write = plain.flags.writeable
        if owner is value or not plain.size:  # An empty view shares nothing, so it is restored as a base array too.
            self._record_memory(value, _start_address(plain), plain.nbytes)  # Raises if another base overlaps it.
            contents = memory.tolist() if plain.dtype.hasobject else pickle.PickleBuffer(memory.view("u1"))
            state = contents if plain.size else None, may_write, attributes
            return (
                _owning_array,
                (type(value), plain.dtype, plain.shape, _axis_order(plain)),
                state,
                None,
                None,
                _fill_array,
            )
        offset = _start_address(plain) - _start_address(memory)
        # An array that NumPy has unpickled may be writable although it lies on ``bytes``. So use one shared bytearray.
        if type(owner) is bytes:
            if identity(owner) not in self._copies:
                self._copies[identity(owner)] = owner, bytearray(owner)
            _, owner = self._copies[identity(owner)]
        made = type(value), owner, plain.dtype, offset, plain.shape, plain.strides, may_write
        return _array_view, made, attributes, None, None, set_attributes

    def _reduce_as_copy(self, value: Any, plain: Any) -> Any:
        """Reduce an array to a copy, as NumPy does. This is for arrays whose base cannot be pickled."""
        if plain.flags.writeable and plain.size:
            # The memory spans from the lowest item to the highest. A negative stride puts items before the first.
            reach = [(size - 1) * stride for size, stride in zip(plain.shape, plain.strides, strict=True)]
            first = _start_address(plain) + sum(min(0, distance) for distance in reach)
            self._record_memory(value, first, sum(map(abs, reach)) + plain.itemsize)
        return value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)

    def _reduce_record(self, record: Any) -> Any:
        """Reduce one item of a structured array. Unless it was copied, the item shares that array's memory."""
        if record.base is None:
            return record.__reduce__()
        return self._numpy.ndarray.__getitem__, (self._numpy.asarray(record), ())

    def _reduce_storage(self, storage: Any) -> Any:
        if storage.device.type != "cpu":
            raise TypeError(f"a tensor on the device {storage.device} cannot be in a snapshot: hold tensor.cpu()")
        self._record_memory(storage, storage.data_ptr(), storage.nbytes())
        return _storage, (type(storage), pickle.PickleBuffer(_octets(storage)), _hook_handles().next_id)

    def _record_memory(self, owner: Any, first: int, size: int) -> None:
        """Record a range of memory that is pickled as part of the array or tensor storage ``owner``.

        Raises TypeError if the range overlaps that of a different object, since a restore would separate the two.
        """
        written = self._written  # Sorted and disjoint, so only the two neighbours need checking.
        after = bisect.bisect(written, (first, 0, 0))
        for begin, end, other_owner in written[max(0, after - 1) : after + 1]:
            if begin < first + size and first < end and other_owner != identity(owner):
                raise TypeError(
                    "it shares memory with another array or tensor in a way that no snapshot keeps. Let the object own "
                    "what it holds, by array.copy() or tensor.clone(); views of that are kept"
                )
        written.insert(after, (first, first + size, identity(owner)))


def memory_owner(value: Any) -> Any:
    """Return the object that owns the memory of a NumPy array. Return any other value as it is."""
    ndarray = getattr(sys.modules.get("numpy"), "ndarray", ())
    owner = value
    base = value.base if issubclass(type(value), ndarray) else None
    while base is not None:
        owner = base
        if type(owner) is memoryview:
            base = owner.obj
        elif isinstance(owner, ndarray) or _is_of_numpy(type(owner)):
            base = owner.base
        else:
            base = None
    return owner


def _is_of_numpy(kind: type) -> bool:
    return kind.__module__.partition(".")[0] == "numpy"


def _reduce_vectorized(function: Any) -> Any:
    """Reduce a ``numpy.vectorize`` without the ufuncs that its calls have cached, which cannot be pickled."""
    make, args, state, *_ = function.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    return make, args, {**state, "_ufunc": {}}


def _reduce_tensor(tensor: Any) -> Any:
    """Reduce a tensor with its gradient and hooks, which one call may set and a later one may use."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "backward hook")  # It says that the hook is dropped.
        reduced = tensor.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    if not tensor.is_leaf:  # Its autograd graph cannot be pickled, so restore it such that ``backward`` raises.
        return (_without_graph, reduced[:2], *reduced[2:])
    preserved = {name: getattr(tensor, name) for name in _OF_TENSORS if getattr(tensor, name, None) is not None}
    # After an assignment to ``data`` the gradient may not fit any more. PyTorch would refuse it then.
    if "grad" in preserved and (tensor.grad.shape, tensor.grad.dtype) != (tensor.shape, tensor.dtype):
        del preserved["grad"]
    return with_attributes(reduced, preserved)


@stored("without_graph")
def _without_graph(make: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    """Restore a computed tensor so that ``backward`` fails there. As a leaf it would silently swallow the gradient."""
    torch = sys.modules["torch"]
    with torch.enable_grad():
        return torch._C._functions.DelayedError(_NO_GRAPH, 1)(make(*args))


def _reduce_typed_storage(storage: Any) -> Any:
    """Reduce a PyTorch ``TypedStorage`` to the ``UntypedStorage`` inside it.

    Each tensor creates a new typed storage when it is pickled. Only the untyped storage is shared between tensors.
    """
    return _typed_storage, (storage._untyped_storage, storage.dtype)


def _hook_handles() -> Any:
    return sys.modules["torch"].utils.hooks.RemovableHandle


def _octets(storage: Any) -> memoryview:
    return memoryview((ctypes.c_ubyte * storage.nbytes()).from_address(storage.data_ptr())).cast("B")


@stored("storage")
def _storage(kind: Any, contents: bytearray, next_hook: int = 0) -> Any:
    """Unpickle a tensor storage. Also advance PyTorch's hook counter, so that no new hook replaces a restored hook."""
    _hook_handles().next_id = max(_hook_handles().next_id, next_hook)
    storage = kind(len(contents))
    _octets(storage)[:] = contents
    contents.clear()  # Free the memory now: the unpickler keeps ``contents`` until it finishes.
    return storage


@stored("typed_storage")
def _typed_storage(storage: Any, dtype: Any) -> Any:
    return sys.modules["torch"].storage.TypedStorage(wrap_storage=storage, dtype=dtype, _internal=True)


def _reduce_copy_on_write(value: Any) -> Any:
    """Reduce a copy-on-write object of pandas to a copy.

    If it shared memory after a restore, pandas would not know that it must copy before writing.
    """
    make, args, *more = value.__reduce__()
    references = getattr(value, "refs", None) or getattr(value, "_references", None)
    pandas = sys.modules["pandas"]
    copies_on_write = int(pandas.__version__.partition(".")[0]) >= 3 or pandas.options.mode.copy_on_write is True
    if copies_on_write and references is not None and references.has_reference():  # It shares its memory right now.
        values, *others = args
        if isinstance(values, type):  # An index is reduced to its class and a dict that has its values.
            (named,) = others
            args = values, {name: field.copy() if name == "data" else field for name, field in named.items()}
        else:
            args = values.copy(), *others
    return make, args, *more


def _axis_order(plain: Any) -> tuple[int, ...]:
    """Return the axes of an array, from the longest strides to the shortest."""
    return tuple(sorted(range(plain.ndim), key=lambda axis: -abs(plain.strides[axis])))


def _flat_memory(owner: Any) -> Any:
    """Return a flat view of all items of the base array ``owner``, in memory order; None if it is not contiguous."""
    plain = sys.modules["numpy"].ndarray.view(owner, sys.modules["numpy"].ndarray)
    in_order = plain.transpose(_axis_order(plain))
    return in_order.reshape(-1) if in_order.flags.c_contiguous else None


def _start_address(plain: Any) -> int:
    """Return the address of an array's first item."""
    address: int = plain.__array_interface__["data"][0]
    return address


@stored("owning_array")
def _owning_array(kind: Any, dtype: Any, shape: tuple[int, ...], order: tuple[int, ...]) -> Any:
    """Create an array that owns its memory, and whose axes lie in memory in this ``order``."""
    new = sys.modules["numpy"].ndarray.__new__
    if order == tuple(range(len(shape))):
        return new(kind, shape, dtype)
    if order == tuple(reversed(range(len(shape)))):
        return new(kind, shape, dtype, order="F")
    turned = new(kind, [shape[axis] for axis in order], dtype)
    return turned.transpose([order.index(axis) for axis in range(len(shape))]).copy(order="K")


@stored("fill_array")
def _fill_array(made: Any, state: tuple[Any, bool, dict[str, Any] | None]) -> None:
    """Unpickle a base array's contents. The array was created empty, since an array of objects may contain itself."""
    contents, may_write, attributes = state
    if isinstance(contents, list):
        memory = _flat_memory(made)
        for index, item in enumerate(contents):
            memory[index] = item
    elif contents is not None:
        _flat_memory(made).view("u1")[:] = sys.modules["numpy"].frombuffer(contents, "u1")
        if type(contents) is bytearray:
            contents.clear()  # Free the memory now: the unpickler keeps ``contents`` until it finishes.
    made.flags.writeable = may_write
    set_attributes(made, attributes)


@stored("array_view")
def _array_view(
    kind: Any,
    owner: Any,
    dtype: Any,
    offset: int,
    shape: tuple[int, ...],
    strides: tuple[int, ...],
    may_write: bool,  # noqa: FBT001
) -> Any:
    """Unpickle an array view: create it on the memory of its base ``owner``, beginning ``offset`` bytes into it."""
    numpy = sys.modules["numpy"]
    if not isinstance(owner, numpy.ndarray):
        view = numpy.ndarray.__new__(kind, shape, dtype, owner, offset, strides)
    else:
        is_owner_writable = owner.flags.writeable
        owner.flags.writeable = True  # An array view can be writable although its base is not.
        memory = _flat_memory(owner)
        if dtype.hasobject:
            view = _view_of_objects(memory, dtype, offset, shape, strides).view(kind)
        else:
            view = numpy.ndarray.__new__(kind, shape, dtype, memory.view("u1"), offset, strides)
        owner.flags.writeable = is_owner_writable
    if view.flags.writeable != may_write:
        view.flags.writeable = may_write
    return view


def _view_of_objects(memory: Any, dtype: Any, offset: int, shape: tuple[int, ...], strides: tuple[int, ...]) -> Any:
    """Return an array view of ``memory``, which holds Python objects, starting at the item or field at ``offset``.

    This needs its own function because NumPy cannot create an array of objects from a buffer.
    """
    item, within = divmod(offset, memory.dtype.itemsize)
    # The view may be of one field of a structured array.
    for name, (of_field, begin, *_) in (memory.dtype.fields or {}).items():
        if memory.dtype != dtype and (of_field, begin) == (dtype, within):
            memory = memory[name]
    return sys.modules["numpy"].lib.stride_tricks.as_strided(memory[item:], shape, strides)
