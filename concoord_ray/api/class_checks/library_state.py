"""Find the methods that keep an argument in a global or a class attribute of a library, where no snapshot finds it.

Libraries keep harmless things there too: caches, counters, and the warnings that they have shown. So only a line counts
that stores the call's own argument, or a part of it, as a value. The search follows the methods of the object and of
the instances in its attributes. The executor refuses a call of such a method (``methods.library_stores``).
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from concoord_ray.api.class_checks.mutations import changed_value
from concoord_ray.api.class_checks.references import (
    CONTAINERS,
    GIVEN,
    SOME_ITEM,
    AbstractFrame,
    OwnInstance,
    Resolver,
    SharedVariable,
    bind,
    frame_of,
)
from concoord_ray.interpreter.cpython.data_flow import Action, Operation
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.class_members import find_definition
from concoord_ray.runtime.packages.installed import package_of
from concoord_ray.runtime.pickling.interface.classes import register_if_by_value

logger = logging.getLogger(__name__)

#: The search enters at most this many frames for one class.
_MAX_FRAMES = 500
_STORING = frozenset({"append", "appendleft", "extend", "insert", "setdefault", "update"})
_REMOVING = frozenset({"pop", "remove", "discard"})


class Loss(NamedTuple):
    """Why a method loses state."""

    #: The ``MethodFlag`` bits to add to the method.
    flags: int
    #: The text of the error.
    reason: str


class _Store(NamedTuple):
    """A line that stores an argument."""

    variable: SharedVariable
    #: As "file:line".
    location: str


def methods_that_lose_state(cls: type, methods: Iterable[str]) -> dict[str, Loss]:
    """Return those of a class's methods that keep an argument in a library's variable."""
    search = _StoreSearch(cls)
    losses = {}
    for name in methods:
        try:
            store = search.store_of_method(name)
        except Exception:  # Skip unusual code, and the bytecode of future versions of Python.
            logger.debug("%s.%s could not be read", cls.__name__, name, exc_info=True)
            continue
        if store is not None:
            flags = MethodFlag.LOSES_STATE | (MethodFlag.IF_SHARED if store.variable.is_conditional else 0)
            losses[name] = Loss(
                int(flags),
                f"{cls.__name__}.{name} keeps its argument in {store.variable.description}, at {store.location}. No "
                f"snapshot has a library's variables, so a restart would lose it. Nothing has changed. Use the "
                f"library's option for private storage, or keep the data in an attribute of a subclass. If this is "
                f'harmless, decorate the class with @concoord.replicated(determinism="warn").',
            )
    return losses


def _package_of(code: Any) -> str:
    module = code.__name__ if issubclass(type(code), ModuleType) else code.__module__
    return package_of(str(code.__globals__.get("__name__") if type(code) is FunctionType else module))


def _is_of_library(code: Any) -> bool:
    """Return whether a function, a class or a module belongs to an installed package, which replicas import."""
    package = _package_of(code)
    is_known = package in sys.modules and package != PACKAGE and package not in sys.stdlib_module_names
    return is_known and not register_if_by_value(package)


class _StoreSearch:
    """Follows the arguments of one class's methods."""

    def __init__(self, cls: type) -> None:
        self._cls = cls
        self._resolver = Resolver(cls, _is_of_library, trusts_items=False)
        #: The result for each frame, by its key.
        self._stores: dict[object, _Store | None] = {}

    def store_of_method(self, name: str) -> _Store | None:
        """Return the first line at which a method keeps an argument in a library's variable."""
        cls = self._cls
        for callee in bind(find_definition(cls.__mro__, name)[1], OwnInstance(cls, cls.__mro__), cls)[:1]:
            code = callee.function.__code__
            parameters = code.co_varnames[len(callee.bound) : code.co_argcount + code.co_kwonlyargcount]
            arguments = {**frame_of(callee).arguments, **dict.fromkeys(parameters, GIVEN)}
            return self._store_in(AbstractFrame(callee.function, arguments))
        return None

    def _store_in(self, frame: AbstractFrame) -> _Store | None:
        package = _package_of(frame.function)
        is_skipped = package == PACKAGE or package in sys.stdlib_module_names or GIVEN not in frame.arguments.values()
        if not (is_skipped or frame.key in self._stores or len(self._stores) >= _MAX_FRAMES):
            self._stores[frame.key] = None  # This ends a recursion.
            stores = (self._store_by(operation, frame) for operation in frame.operations)
            self._stores[frame.key] = next(filter(None, stores), None)
        return self._stores.get(frame.key)

    def _store_by(self, operation: Operation, frame: AbstractFrame) -> _Store | None:
        if _is_of_library(frame.function) and (variable := self._variable_for(operation, frame)):
            return _Store(variable, f"{frame.function.__code__.co_filename}:{operation.line}")
        is_method_call = operation.action is Action.CALL and operation.target.steps and operation.arguments
        called = self._resolver.called_frame(operation, frame) if is_method_call else None
        has_instance = called is not None and any(type(each) is OwnInstance for each in called.arguments.values())
        return self._store_in(called) if called is not None and has_instance else None

    def _variable_for(self, operation: Operation, frame: AbstractFrame) -> SharedVariable | None:
        """Return the variable in which an operation stores an argument, if it does."""
        changed, arguments = changed_value(operation), operation.arguments
        name = operation.target.name if operation.action is Action.CALL else ""
        is_keyed = operation.action is Action.SET_ITEM or name == "setdefault"
        if changed is None or not (is_keyed or name in _STORING or name == "add") or len(arguments) <= is_keyed:
            return None
        is_interned = is_keyed and arguments[0] == arguments[-1]
        if is_interned or self._resolver.resolve(arguments[-1], frame) is not GIVEN:
            return None
        shared = self._resolver.resolve(changed, frame)
        if type(shared) is not SharedVariable:
            return None
        # A set at the top is usually of things to do only once. What the function removes again was on a stack.
        is_store = shared.value is SOME_ITEM or (issubclass(type(shared.value), CONTAINERS) and name != "add")
        removals = (each for each in frame.operations if each.action is Action.CALL and each.target.name in _REMOVING)
        return shared if is_store and all(each.target.parent != changed for each in removals) else None
