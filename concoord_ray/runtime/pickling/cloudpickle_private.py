"""Wrappers for all private names of cloudpickle and pickle that this package needs. No other module uses those names.

There are no fallbacks. Stored data depend on these names too: a pickle of a class names cloudpickle's functions, and
passes their arguments by position. So the requirement on cloudpickle has an upper bound. ``make versions`` checks that
the oldest and the newest allowed release work, and that each reads what the other wrote. Run it when you raise the
bound.

Elsewhere ruff refuses the private modules (``TID251``), and ``tests/package/test_house.py`` refuses private attributes.

A *reduction* is the tuple that ``__reduce__`` returns: (function, its arguments, state, ...).
"""

from __future__ import annotations

import copyreg
import pickle
import sys
from collections.abc import Callable, Collection, Mapping
from pickle import _Unpickler  # noqa: TID251
from types import CodeType, FunctionType, ModuleType
from typing import Any, ClassVar

from cloudpickle import cloudpickle  # noqa: TID251

from concoord_ray.protocol.tags import stored

# The functions that pickles call. An unpickler can replace them: see ``unpickling.Factories``.

#: (module name) -> module
import_module: Callable[[str], ModuleType] = cloudpickle.subimport
#: (metaclass, name, bases, namespace, class id, extra) -> class without attributes
make_empty_class: Callable[..., Any] = cloudpickle._make_skeleton_class
#: (bases, name, qualified name, values by member name, module, class id, extra) -> enum without methods
make_empty_enum: Callable[..., Any] = cloudpickle._make_skeleton_enum
#: (name, bound, constraints, covariant, contravariant, class id) -> TypeVar
make_typevar: Callable[..., Any] = cloudpickle._make_typevar
#: (bytecode, globals, name, defaults, closure) -> function without attributes
make_function: Callable[..., FunctionType] = cloudpickle._make_function
#: (empty class or enum, (attributes, slots)) -> the class, now with its attributes
fill_class: Callable[..., Any] = cloudpickle._class_setstate

#: The position of the class id among the arguments of each function that takes an id. cloudpickle normally generates a
#: random id. If the id is None, cloudpickle creates the class without adding it to its table of classes. Our picklers
#: replace the id with a ``Version``.
CLASS_ID_POSITION = {make_empty_class: 4, make_empty_enum: 5, make_typevar: 5}

#: cloudpickle's reducers, by type.
REDUCERS: Mapping[type, Callable[[Any], Any]] = cloudpickle.Pickler._dispatch_table
reduce_typevar: Callable[[Any], Any] = cloudpickle._typevar_reduce
#: Returns the names in a class's ``__slots__``, including inherited ones, as pickle sees them.
slot_names: Callable[[type], list[str]] = vars(copyreg)["_slotnames"]


def pickled_name(function: Callable[..., Any]) -> tuple[str, str]:
    """Return the module and name by which pickles refer to a function."""
    return function.__module__, function.__name__


def pickles_by_value(code: Any) -> bool:
    """Return whether cloudpickle pickles a class, function, module or other named object by value, not by name."""
    if issubclass(type(code), (type, FunctionType, ModuleType)):
        return not cloudpickle._should_pickle_by_reference(code)
    location = cloudpickle._lookup_module_and_qualname(code, name=getattr(code, "__qualname__", code.__name__))
    if location is None:  # It cannot be found under its name in any module.
        return True
    module, _ = location
    return bool(cloudpickle._is_registered_pickle_by_value(module))


def has_class_id(cls: type) -> bool:
    """Return whether cloudpickle has assigned an id to a class, which happens when it first copies the class."""
    return cls in cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS


def discarded_among(same_named: list[type]) -> list[type]:
    """Return which of these same-named classes may be garbage, or an empty list if Ray's internals have changed.

    Ray's cloudpickle creates an empty copy even of a class that it already tracks, and then discards the copy.
    """
    tracked = getattr(sys.modules.get("ray.cloudpickle.cloudpickle"), "_DYNAMIC_CLASS_TRACKER_BY_CLASS", ())
    others = [cls for cls in same_named if cls not in tracked]
    return [cls for cls in others if "<locals>" not in cls.__qualname__] if len(others) < len(same_named) else []


def global_names(code: CodeType) -> Collection[str]:
    """Return the names of the globals that bytecode uses, also in nested functions.

    These globals are pickled with the function.
    """
    names: Collection[str] = cloudpickle._extract_code_globals(code)
    return names


def copies_function(reduction: Any) -> bool:
    """Return whether the result of ``reducer_override`` is cloudpickle's reduction of a function by value."""
    return reduction is not NotImplemented and reduction[0] is make_function


def with_globals(reduction: Any, namespace: Any) -> Any:
    """Return the reduction of a function, changed so that the function is restored with ``namespace`` as globals."""
    make, (code, _, *arguments), *more, _fill = reduction
    return make, (code, namespace, *arguments), *more, _fill_function


def add_global(reduction: Any, name: str, value: Any) -> None:
    """Add to a function's reduction a global that the function does not use, which cloudpickle would omit."""
    _, (_, namespace, *_), *_ = reduction
    namespace[name] = value


@stored("fill_function")
def _fill_function(function: FunctionType, state: Any) -> None:
    """Set a function's state, but keep existing globals: other objects may have changed them since it was pickled."""
    _, slots = state
    for name in slots["__globals__"].keys() & function.__globals__.keys():
        del slots["__globals__"][name]
    cloudpickle._function_setstate(function, state)


def with_bytecode(reduction: Any, code: CodeType) -> Any:
    """Return the reduction of a function, changed so that the function is restored with other bytecode."""
    make, (_, *arguments), *more = reduction
    return make, (code, *arguments), *more


def reduce_with_file_name(code: CodeType) -> Any:
    """Reduce a code object as cloudpickle does, but keep ``co_filename``, which newer cloudpickle releases drop."""
    make, arguments = REDUCERS[CodeType](code)
    return make, tuple(
        code.co_filename if type(argument) is str and argument == "<dynamic-code>" else argument
        for argument in arguments
    )


def with_shared_cells(reduction: Any, function: FunctionType) -> Any:
    """Return the reduction of a function, changed to pickle the closure's cells instead of their values.

    Two nested functions that share a variable then still share it when they are restored.
    """
    make, (code, namespace, name, defaults, _), (attributes, slots), *more = reduction
    slots["__closure__"] = None
    return make, (code, namespace, name, defaults, function.__closure__), (attributes, slots), *more


class CopyingUnpickler(pickle.Unpickler):
    """Makes new classes. cloudpickle, or Ray's copy of it, would find the originals and overwrite their attributes."""

    def find_class(self, module: str, name: str) -> Any:
        """Return a global of the pickle. A function that makes a class ignores the class id."""
        found = super().find_class(module, name)
        position = next((at for make, at in CLASS_ID_POSITION.items() if make.__name__ == name), None)
        if position is None:
            return found
        return lambda *arguments: found(*arguments[:position], None, *arguments[position + 1 :])


class ConvertingUnpickler(_Unpickler):
    """The pure-Python unpickler, extended so that ``convert`` can replace each instance before anything hashes it."""

    def __init__(self, file: Any, finder: Any, convert: Callable[[Any], Any]) -> None:
        """``finder`` is the ``unpickling.Finder`` that looks up the classes and handles in the pickle."""
        super().__init__(file)
        vars(self).update(find_class=finder.find_class, persistent_load=finder.persistent_load)
        self._convert = convert

    def _new(self: Any) -> None:
        """Handle ``NEWOBJ``. A named tuple is converted here, because no ``BUILD`` follows to set its state."""
        self.load_newobj()
        if issubclass(type(self.stack[-1]), tuple):
            self.stack[-1] = self._convert(self.stack[-1])

    def _build(self: Any) -> None:
        """Handle ``BUILD``, convert the instance, and update the memo so that later references get the result."""
        self.load_build()
        built = self.stack[-1]
        converted = self.stack[-1] = self._convert(built)
        if converted is not built:
            self.memo[next(key for key in reversed(self.memo) if self.memo[key] is built)] = converted

    dispatch: ClassVar[dict[int, Any]] = {**_Unpickler.dispatch, pickle.NEWOBJ[0]: _new, pickle.BUILD[0]: _build}
