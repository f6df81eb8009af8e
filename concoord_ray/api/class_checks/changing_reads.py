"""Find, by static analysis, the ``@readonly`` methods that may change their object, and so go through the log.

The types of values are unknown, so this goes by names. A false positive makes a read as slow as a write. A false
negative, such as a library's ``get`` that reorders a cache, raises in a local ensemble (``testing.changing_reads``).
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable
from types import FunctionType, ModuleType

from concoord_ray.api.class_checks.mutations import changed_value
from concoord_ray.interpreter.cpython.code_objects import nested_code
from concoord_ray.interpreter.cpython.data_flow import BARE_CALL, CALLS, Action, Operation, Root, Value, operations_of
from concoord_ray.runtime.class_members import find_definition, functions_in
from concoord_ray.runtime.pickling.interface.classes import variables_of

#: The methods that advance a random generator, or train a model.
_ADVANCING = re.compile(
    r"rand(om|int|range|bytes|n)?|getrandbits|choices?|sample|uniform|gauss|\w+variate|integers|(standard_)?normal"
    r"|permutation|poisson|binomial|exponential|beta|seed|(partial_)?fit|fit_transform|learn_one|fill"
)
#: The callables that return a new value: the classes, and these functions. The value may contain parts of the state.
_MAKES_NEW = re.compile(
    r"_?[A-Z]\w*|dict|list|set|deque|sorted|copy|split|tolist|iter|reversed|filter|map|zip|enumerate"
)
#: The callables whose result shares nothing with the state.
_MAKES_UNSHARED = re.compile(r"deepcopy|defaultdict|Counter|bytearray|loads|asdict|model_dump|zeros|ones|empty|array")


def has_growing_lookups(cls: type, functions: Iterable[FunctionType]) -> bool:
    """Return whether a class, whose code is in ``functions``, may have a container that a lookup changes."""
    if issubclass(cls, defaultdict):
        return True
    for function in functions:
        names = {name for code in nested_code(function.__code__) for name in code.co_names}
        is_factory = any(value is defaultdict for value in variables_of(function).bound.values())  # In a dataclass.
        if is_factory or "defaultdict" in names or function.__name__ == "__missing__":
            return True
        if function.__name__ == "__getitem__" and may_change(function, lookups_grow=False):  # As in an LRU cache.
            return True
    return False


def may_change(function: FunctionType, *, lookups_grow: bool) -> bool:
    """Return whether a function may change a value that it has not created."""
    for operation in operations_of(function.__code__):
        if operation.action is Action.SET_VARIABLE:
            return True
        value = changed_value(operation) or _doubtful_value(operation, lookups_grow=lookups_grow)
        if value is not None and not _is_new(value) and not _is_module_call(operation, value, function):
            return True
    return False


def changes_self(cls: type, method: str, own_names: Collection[str]) -> bool:
    """Return whether a method, or a method that it calls on ``self``, plainly changes an attribute of ``self``.

    ``own_names`` are the names of the user's functions: a ``self.journal.append`` of the user's may only write a file.
    """
    names = [method]
    for name in names:  # The loop appends to it.
        function = next(functions_in(find_definition(cls.__mro__, name)[1]), None)
        if function is None or not function.__code__.co_argcount:
            continue
        instance = Value(Root.ARGUMENT, function.__code__.co_varnames[0])
        for operation in operations_of(function.__code__):
            callee = operation.target.name if operation.action is Action.CALL else ""
            if callee and operation.target == instance.then(callee) and callee not in names:
                names.append(callee)
            value = None if callee in own_names else changed_value(operation)
            if value is not None and value._replace(steps=()) == instance and set(CALLS).isdisjoint(value.steps):
                return True
    return False


def _doubtful_value(operation: Operation, *, lookups_grow: bool) -> Value | None:
    """Return the value that an operation changes if that value has the type that the operation suggests."""
    action, target = operation.action, operation.target
    if action is Action.CALL and target.steps and _ADVANCING.fullmatch(target.name):
        return target.parent
    is_extended = action is Action.IN_PLACE and operation.arguments[0].root is Root.CONTAINER
    return target if is_extended or (action is Action.GET_ITEM and lookups_grow) else None


def _is_new(value: Value) -> bool:
    """Return whether a value was created by the function itself."""
    if value.root is Root.EMPTY or (value.root in (Root.CONTAINER, Root.COMPUTED) and not value.steps):
        return True
    is_whole = True  # Otherwise the value is a part of what the call has returned.
    while value.steps:
        call, value = value.name, value.parent
        if call in CALLS:
            is_empty = call == BARE_CALL and not value.steps and value.name != "super"  # As in ``dict()``.
            if _MAKES_UNSHARED.fullmatch(value.name) or ((is_whole or is_empty) and _MAKES_NEW.fullmatch(value.name)):
                return True
        is_whole = False
    return False


def _is_module_call(operation: Operation, value: Value, function: FunctionType) -> bool:
    """Return whether the supposed method of ``value`` is a module's function, such as ``np.append``."""
    if operation.action is not Action.CALL or value.root is not Root.GLOBAL:
        return False
    found = function.__globals__.get(value.origin)
    for step in value.steps:
        if isinstance(found, ModuleType) and step not in vars(found) and "__getattr__" in vars(found):
            return True  # A submodule that is not loaded yet, such as ``np.random``.
        found = vars(found).get(step) if isinstance(found, ModuleType) else None
    return isinstance(found, ModuleType)
