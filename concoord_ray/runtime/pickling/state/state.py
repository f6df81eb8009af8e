"""Pickle replicated state, for snapshots and copies. If that fails, ``probe_pickling`` finds the attribute at fault.

A restored replica must behave exactly like the original, so this pickler preserves more than plain pickle does, such as
shared memory and *hash numbers* (deterministic substitutes for address-based hashes). As with every pickle, a snapshot
loses the traceback of an exception. A user's ``__getstate__`` must have no side effects, since not every replica takes
snapshots.
"""

from __future__ import annotations

import copyreg
import pickle
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from types import FunctionType, MethodType
from typing import Any

from typing_extensions import override

from concoord_ray.runtime import coroutines
from concoord_ray.runtime.class_members import is_added_method
from concoord_ray.runtime.coroutines.source import OLDER, is_imported, needs_source
from concoord_ray.runtime.hash_numbers import are_numbers_in_use, number_of, with_number
from concoord_ray.runtime.packages.installed import is_trusted_module
from concoord_ray.runtime.pickling.class_versions.code_versions import Version, fields_of, received_version
from concoord_ray.runtime.pickling.cloudpickle_private import REDUCERS, add_global, copies_function, with_bytecode
from concoord_ray.runtime.pickling.paths import came_by_value
from concoord_ray.runtime.pickling.python_types import library_sentinels, thread_locks, weak_references
from concoord_ray.runtime.pickling.python_types.aliasing import MemoryTracker, reducers
from concoord_ray.runtime.pickling.tracebacks import with_source
from concoord_ray.runtime.pickling.values.values import CodePickler
from concoord_ray.runtime.safe_repr import summary_of

#: The methods that unpickling may call on any object.
_RESTORING = (
    "__getattr__",
    "__getattribute__",
    "__hash__",
    "__new__",
    "__reduce__",
    "__reduce_ex__",
    "__setattr__",
    "__setstate__",
)
#: The methods that unpickling calls to fill a container.
_FILLING = ("__setitem__", "append", "extend")
#: The methods that unpickling calls if it creates an object by calling its class.
_CALLED = ("__init__", "__call__", "__prepare__")
PYTHON_METHODS = (FunctionType, classmethod, staticmethod)

#: Returns the reduction of an object, given the pickler and the object.
Reduce = Callable[[Any, Any], Any]
#: The same, but it is first given the ``Reduce`` that it wraps. See ``StatePickler.add_layer``.
Layer = Callable[[Reduce, Any, Any], Any]


class StatePickler(CodePickler):
    """Pickles replicated state. It is fast enough for a million objects, and preserves the sharing of memory."""

    _is_state = True

    def __init__(self, file: Any) -> None:
        # A plain dict is searched by C code. cloudpickle's ChainMap would run Python code for every object.
        self.dispatch_table = {**copyreg.dispatch_table, **REDUCERS, **reducers(), **thread_locks.STATE_REDUCERS}
        del self.dispatch_table[weakref.WeakSet]  # ``weak_references`` has a better reducer.
        self._memories = MemoryTracker()
        #: The types whose reducer has already been looked up.
        self._looked_up: set[type] = set()
        #: ``reducer_override``, inside its layers.
        self._reduce: Reduce = type(self).reducer_override
        self._has_layers = False
        super().__init__(file)

    def add_layer(self, layer: Layer) -> None:
        """Wrap ``reducer_override`` and the earlier layers. A pickler without layers pays nothing for them."""
        self._reduce = partial(layer, self._reduce)
        self._has_layers = True

    def dump(self, obj: Any) -> None:
        """Pickle a value, including the hash numbers of its objects."""
        if are_numbers_in_use():
            # An instance attribute shadows the method, so the number is added to whatever a subclass returns.
            self.__dict__["reducer_override"] = self._reduce_with_number
        elif self._has_layers:
            self.__dict__["reducer_override"] = MethodType(self._reduce, self)
        try:
            super().dump(obj)
        finally:
            self.__dict__.pop("reducer_override", None)

    def _reduce_with_number(self, obj: Any) -> Any:
        """Wrap an object's reduction so that unpickling restores its hash number, if it has one."""
        reduced = self._reduce(self, obj)
        number = number_of(obj)
        if number is None:
            return reduced
        if reduced is NotImplemented:
            reduced = self.reduce_as_pickle_does(obj)
        if isinstance(reduced, str):  # The name of a global.
            return reduced
        make, args, *contents = reduced
        return with_number, (number, make, *args), *contents  # The number is set before a set or dict can hash it.

    def reduce_as_pickle_does(self, obj: Any) -> Any:
        """Return the reduction that pickle uses if ``reducer_override`` declines."""
        reducer = self.dispatch_table.get(type(obj))
        return obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL) if reducer is None else reducer(obj)

    @override
    def reducer_override(self, obj: Any) -> Any:
        """Reduce an object. For a new type, register any reducer for weak references, threads, arrays or coroutines."""
        kind = type(obj)
        if kind in self._ordinary:  # A cache of the types that need no override.
            return NotImplemented
        if kind is FunctionType and (by_name := coroutines.reducer_of(obj)) is not None:
            return by_name(obj)  # A library's nested function, such as an asyncio callback, is stored by name.
        reduced = super().reducer_override(obj)
        # If ``reduced`` is NotImplemented, pickle next consults ``dispatch_table``, as it does for later instances.
        if kind not in self._looked_up and kind not in self.dispatch_table:
            self._looked_up.add(kind)
            reducer = (
                weak_references.reducer_of(kind)
                or thread_locks.reducer_of(kind)
                or self._memories.reducer_of(kind)
                or coroutines.reducer_of(obj)
            )
            if reducer is not None:
                self.dispatch_table[kind] = reducer
        return reduced

    @override
    def _special_reducer(self, kind: type) -> Callable[[Any], Any] | None:
        special = super()._special_reducer(kind)
        if special is None and kind not in copyreg.dispatch_table and kind not in REDUCERS:
            return library_sentinels.reducer_of(kind)
        return special

    @override
    def _reduce_sentinel(self, sentinel: object) -> Any:
        reduced = super()._reduce_sentinel(sentinel)
        return library_sentinels.reduce_object(sentinel) if reduced is NotImplemented else reduced

    @override
    def _reduce_code(self, obj: Any) -> Any:
        reduced = super()._reduce_code(obj)
        if copies_function(reduced) and OLDER in obj.__globals__:
            add_global(reduced, OLDER, obj.__globals__[OLDER])
        # This process imported the function but stores it by value, so the restoring process has no source file.
        if copies_function(reduced) and is_imported(obj.__globals__) and needs_source(obj.__code__):
            return with_bytecode(reduced, with_source(obj.__code__))
        return reduced

    @override
    def _class_id(self, obj: Any, random_id: Any) -> Any:
        """Return the ``Version`` that a class arrived with, as a tuple.

        A class that a method created has no such version. It is unique, so cloudpickle's ``random_id`` serves as its
        id.
        """
        return tuple(received_version(obj) or Version(id=random_id, full_name="", fields=fields_of(obj)))


@dataclass(frozen=True)
class Dropping:
    """A ``Layer`` that writes None in place of each value that has no data to pickle, such as a generator or a file.

    This is the last resort for a replicated object whose state has failed to pickle, so that a snapshot can still be
    written. Losing values is acceptable because only an upgrade, which can repair the state, loads such data.
    """

    #: The types of the dropped values are appended to this.
    dropped: list[type]
    #: Selects further values to drop, although they can be pickled.
    must_drop: Callable[[Any], bool] = lambda _: False
    #: Selects the values whose errors are raised as usual.
    must_keep: Callable[[Any], bool] = lambda _: False

    def __call__(self, reduce: Reduce, pickler: StatePickler, obj: Any) -> Any:
        """Reduce an object, but to None if its type is inherently unpicklable. Any other error is raised."""
        kind = type(obj)
        if self.must_drop(obj):
            return self._drop(kind)
        try:
            reduced = reduce(pickler, obj)
            if reduced is not NotImplemented or issubclass(kind, (type, FunctionType)):
                return reduced
            return pickler.reduce_as_pickle_does(obj)  # Do pickle's default step here, so that its error is caught.
        except TypeError as error:
            # If the error names another type, only a part of the value is at fault, and the remainder must be kept.
            text = summary_of(error)
            is_refused = "cannot pickle" in text and f"{kind.__name__}' " in text
            if (is_refused or kind.__module__ in ("builtins", "_io")) and not self.must_keep(obj):
                return self._drop(kind)
            raise

    def _drop(self, kind: type) -> Any:
        self.dropped.append(kind)
        return type(None), ()


def runs_to_restore(obj: Any) -> bool:
    """Return whether unpickling this object, or any other of its type, runs user code.

    If the state has such an object, each new snapshot is unpickled once as a test: the log is truncated after a
    snapshot, so the snapshot must be loadable. Loading may still fail on another node that lacks a file or a module.
    The error then names the object and the code that raised.

    User code is all code that is neither Python's nor ours, whether it was sent or installed. Installed C code is
    trusted, because arrays are common and large, and can be unpickled. User code can run even for a class that does not
    define how it is pickled:

    - A subclass of ``dict``, ``list`` or ``deque`` gets its items through its own methods, before it has its
      attributes.
    - A subclass of ``set`` or ``Counter`` is created by calling the class.
    - A class is created by its metaclass.
    """
    kind: Any = type(obj)
    names = set(_RESTORING)  # The methods that unpickling may call on any object, such as ``__setstate__``.
    is_class = issubclass(kind, type)
    if is_class or (kind.__reduce__, kind.__reduce_ex__) != (object.__reduce__, object.__reduce_ex__):
        names.update(_CALLED)  # Unpickling may call the class or metaclass, and so run ``__init__``.
    if issubclass(kind, (list, dict, deque)):
        names.update(_FILLING)
    if is_class and any(_defines_user_method(base, "__init_subclass__") for base in type.mro(obj)[1:]):
        return True
    return any(_defines_user_method(base, name) for base in kind.__mro__[:-1] for name in names & vars(base).keys())


def _defines_user_method(base: type, name: str) -> bool:
    """Return whether a class defines a method itself, rather than inheriting it, and the method is user code."""
    method = vars(base).get(name)
    if method is None or is_added_method(method):
        return False
    return came_by_value(base) or (
        isinstance(method, PYTHON_METHODS) and not is_trusted_module(vars(base).get("__module__"))
    )
