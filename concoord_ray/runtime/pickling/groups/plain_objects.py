"""Pickle many small objects of one class together, as a **pack**: one pickle for each instance, all with one memo.

An object is **plain** if it is a small tree of Python's containers and our own classes, and shares no branch with
another object or with its code. It has no set, whose layout must be saved, and no waiter, task or cached result. So no
user code runs for a pack, and its data can be read without the objects' class.
"""

from __future__ import annotations

import datetime as dt
import io
import pickle
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Sequence
from decimal import Decimal
from functools import partial
from itertools import compress
from operator import is_, is_not
from typing import Any, TypeVar

from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.tags import PACKAGE, reduce_tagged, tagged
from concoord_ray.protocol.user_code_faults import FaultKind
from concoord_ray.runtime.hash_numbers import number_of
from concoord_ray.runtime.pickling.cloudpickle_private import pickled_name
from concoord_ray.runtime.pickling.groups.group_picklers import CodeReferences, supplied
from concoord_ray.runtime.pickling.groups.records import RecordView
from concoord_ray.runtime.pickling.python_types.corrections import dict_getter, shared_dict
from concoord_ray.runtime.pickling.state.state import StatePickler
from concoord_ray.runtime.pickling.user_code.user_code import Code
from concoord_ray.runtime.pickling.value_parts import are_plain, consists_of_dict
from concoord_ray.runtime.pickling.values.unpickling import Unpickler
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.stack_and_memory_limits import deep_stack

_R = TypeVar("_R", bound=RecordView)
#: The objects in a pack, their pickles, and the size of each pickle.
WrittenPack = tuple[list[_R], ChunkedBytes, list[int]]

#: If none of this many objects is plain, the others are not tried.
_SAMPLE = 8
#: The maximum average size of an object in a pack. For a larger object, the setup costs less than its values.
_MAX_OBJECT_BYTES = 8 << 10
_IMMUTABLE = frozenset({*PLAIN_TYPES, dt.date, dt.datetime, dt.timedelta, dt.timezone, Decimal})
_CONTAINERS = frozenset({tuple, list, dict, deque, OrderedDict, defaultdict})
#: These types are not plain, but pickle writes them without calling ``reducer_override``.
_BYPASS_REDUCER = frozenset({set, frozenset, bytearray, pickle.PickleBuffer})
_OUR_MODULES = f"{PACKAGE}.objects.", f"{PACKAGE}.api.shipped", f"{PACKAGE}.runtime.waiting"


class _NotPlain(Exception):
    pass


class _Unopened:
    """A stand-in class that receives an instance's attributes when the real class is not loaded."""


def write_plain(records: list[_R], codes: tuple[Code, ...], references: CodeReferences) -> WrittenPack[_R] | None:
    """Pickle the plain ones among objects that have the same ``codes``. Try all at once before filtering."""
    first = records[0]
    mark(first.info.object_id, "__getstate__", FaultKind.PICKLING)
    if not (first.code.is_builtin or _pickles_as_attributes(first)):
        return None
    pickler = _PlainPickler(first.code.id, None if first.code.is_builtin else first.code.cls)
    write = partial(pickler.write_pack, references.of(codes))
    if not any(write([record]) for record in records[:_SAMPLE]):
        return None
    return write(records) or write([record for record in records if write([record])])


def load_plain(records: Sequence[RecordView], data: ChunkedBytes) -> dict[int, Any] | None:
    """Return the instances in a pack, by object id; or None if that would run the code of their loaded class."""
    code = records[0].code
    # Unless the class is built in, it may have gained a hook such as ``__setstate__`` since the snapshot.
    return _unpickle(records, data, code.cls) if code.is_builtin or _has_only_attributes(code.cls) else None


def split_plain(records: Sequence[RecordView], data: ChunkedBytes) -> list[ChunkedBytes]:
    """Return separate data for each object in a pack, in the format of ``group_data``. Their class is not needed."""
    pickler = _PlainPickler(records[0].code.id, _Unopened)
    with deep_stack():
        contents: list[Any] = [(dict([item]), [], {}, {}) for item in _unpickle(records, data, _Unopened).items()]
        return [ChunkedBytes.of(pickler.write([each, None], sys.maxsize)[0]) for each in contents]


def _unpickle(records: Sequence[RecordView], data: ChunkedBytes, cls: Any) -> dict[int, Any]:
    load = Unpickler(io.BytesIO(bytes(data)), {pickled_name(supplied): lambda *_: object.__new__(cls)}).load
    return {record.info.object_id: load() for record in records}


def _has_only_attributes(cls: Any) -> bool:
    """Return whether pickle restores an instance just by filling a new ``__dict__``, without running any code."""
    hooks = ("__setstate__", "__getattr__")
    is_blank = consists_of_dict(cls) and cls.__new__ is object.__new__ and dict_getter(cls) is not None
    return is_blank and not any(hasattr(cls, hook) for hook in hooks)


def _pickles_as_attributes(record: RecordView) -> bool:
    """Return whether the regular pickler would write only the attributes of this instance of a user's class."""
    cls = record.code.cls
    if not _has_only_attributes(cls):
        return False
    pickler = StatePickler(ChunkedBytes())
    return pickler.reducer_override(record.instance) is NotImplemented and cls not in pickler.dispatch_table


def _is_plain_class(cls: Any) -> bool:
    """Return whether a plain object may contain instances of a class: a simple Python type, or ours without hooks."""
    if type(cls) is not type:
        return False
    if cls in _IMMUTABLE or cls in _CONTAINERS:
        return True
    is_ours = str(cls.__module__).startswith(_OUR_MODULES) and reduce_tagged(cls) is not None
    hooks = "__reduce__", "__reduce_ex__", "__getstate__", "__setstate__"
    has_hooks = any(hook in vars(base) for base in cls.__mro__[:-1] for hook in hooks)
    return is_ours and not has_hooks and not issubclass(cls, (*_CONTAINERS, set))


def _reduce_ordered(ordered: OrderedDict[Any, Any]) -> Any:
    """Reduce the ``OrderedDict`` that every queue of waiters has. The default reducer takes three times as long."""
    if shared_dict(ordered, vars) is not None or vars(ordered):
        raise _NotPlain
    return (OrderedDict, (), None, None, iter(ordered.items())) if ordered else (OrderedDict, ())


class _PlainPickler(pickle.Pickler):
    """Pickles plain objects. It raises ``_NotPlain`` before it would run any user code."""

    def __init__(self, code_id: bytes, users_class: type | None) -> None:
        #: The values that were written, once for each reference.
        self._written: list[Any] = []
        self.persistent_id = self._written.append  # type: ignore[method-assign]
        self._file = _LimitedFile()
        self.dispatch_table = {OrderedDict: _reduce_ordered}
        super().__init__(self._file, pickle.HIGHEST_PROTOCOL)
        self._users_class = users_class
        self._new = "new", code_id
        #: The plain classes seen so far, by their identities.
        self._classes: dict[int, type] = {}

    def reducer_override(self, obj: Any) -> Any:
        """Reduce a plain value as the pickler of a single group does. Raise ``_NotPlain`` for any other value."""
        kind = type(obj)
        if identity(kind) in self._classes:  # This class is already known to be plain.
            return NotImplemented
        if kind is self._users_class and number_of(obj) is None:  # A pack cannot save an object's identity hash.
            return supplied, self._new, vars(obj) or None  # A placeholder that the loader turns into an instance.
        if obj is supplied or obj is tagged or _is_plain_class(obj):
            return reduce_tagged(obj) or NotImplemented  # Our classes are saved by a stable tag, not by their name.
        if not _is_plain_class(kind):
            raise _NotPlain
        self._classes[identity(kind)] = kind
        return NotImplemented

    def write(self, values: Iterable[Any], max_bytes: int) -> tuple[bytes, list[int]]:
        """Return pickles of these values that share a new memo, and the size of each. Raises ``_NotPlain``."""
        self.memo = {}
        self._written.clear()  # ``persistent_id`` appends each pickled value to this list.
        file = self._file
        file.data = bytearray()
        file.max_bytes = max_bytes  # The file raises ``_NotPlain`` beyond this size.
        sizes = []
        for value in values:
            before = len(file.data)
            self.dump(value)
            sizes.append(len(file.data) - before)
        return bytes(file.data), sizes

    def write_pack(self, exports: dict[int, Any], records: list[_R]) -> WrittenPack[_R] | None:
        """Return a pack of all these objects, or None unless all are plain, and refer to none of the ``exports``."""
        instances = [record.instance for record in records]
        try:
            pickled, sizes = self.write(instances, _MAX_OBJECT_BYTES * len(records))
        except (_NotPlain, RecursionError, pickle.PicklingError):
            return None
        refers_to_code = exports and not exports.keys().isdisjoint(map(identity, self._written))
        if not records or refers_to_code or not self._has_written_trees(instances):
            return None
        return records, ChunkedBytes.of(pickled), sizes

    def _has_written_trees(self, instances: list[Any]) -> bool:
        """Return whether the pickled objects are plain, disjoint trees, with no mutable value referenced twice.

        Otherwise objects could share a value after loading, unlike objects that were pickled individually.
        """
        mutable = {*_CONTAINERS, *_BYPASS_REDUCER, *self._classes.values(), self._users_class} - _IMMUTABLE
        values = list(compress(self._written, map(mutable.__contains__, map(type, self._written))))
        n_by_kind = Counter[Any](map(type, values))
        # Sets and buffers are not plain. Nor is an extra instance of the user's class, nested inside an object.
        if not _BYPASS_REDUCER.isdisjoint(n_by_kind) or n_by_kind[self._users_class] > len(instances):
            return False
        values.sort(key=identity)  # Repeated references become neighbours. The shared empty tuple is harmless.
        repeated = filter(partial(is_not, ()), compress(values, map(is_, values, values[1:])))
        # Only constant tuples and the roots (the instances) may repeat: a built-in such as a semaphore contains a
        # reference to itself. No other object can refer to that root, since user code never sees the instance.
        root_ids = set(map(identity, instances))
        return all(identity(value) in root_ids or (type(value) is tuple and are_plain(value)) for value in repeated)


class _LimitedFile:
    """Aborts the pickling of objects that are too large for a pack."""

    def __init__(self) -> None:
        self.data = bytearray()
        self.max_bytes = 0

    def write(self, chunk: bytes) -> None:
        if len(self.data) + len(chunk) > self.max_bytes:
            raise _NotPlain
        self.data += chunk
