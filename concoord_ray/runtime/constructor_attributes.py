"""Find the attributes that a constructor always assigns, so that an upgrade can detect those missing in an old object.

This is a control-flow analysis of the bytecode, since a class may have no source in this process.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from types import FunctionType
from typing import Any

from concoord_ray.interpreter.cpython.code_objects import can_suspend
from concoord_ray.interpreter.cpython.control_flow import ControlFlow
from concoord_ray.interpreter.cpython.variable_uses import NameUses
from concoord_ray.runtime.class_members import find_definition, functions_in


def constructed_attributes(cls: type) -> tuple[str, ...]:
    """Return the attributes that each new instance has, in the order of assignment.

    This includes assignments in a base's ``__init__``, and in methods and setters that the constructor always calls. It
    excludes attributes that any method deletes, since an instance may legitimately be without them.
    """
    functions = [
        function for base in cls.__mro__ for member in vars(base).values() for function in _method_functions(member)
    ]
    deleted = {name for function in functions for name in NameUses(function.__code__).deleted_attributes()}
    assigned = _assigned_by(cls, cls.__mro__, "__init__", set())
    return tuple(name for name in dict.fromkeys(assigned) if name not in deleted)


def _method_functions(member: Any) -> list[FunctionType]:
    """Return the function of an ordinary method, and those that it wraps, the innermost first."""
    return list(functions_in(member)) if type(member) is FunctionType else []


def _assigned_by(cls: type, bases: tuple[type, ...], method: str, seen: set[Any]) -> Iterator[str]:
    """Yield the attributes that a method, looked up in ``bases``, assigns on every path, following its calls.

    It recurses into property setters, methods of ``self`` and base constructors that the method always calls. ``seen``
    holds the methods that were already visited.
    """
    owner, member = find_definition(bases, method)
    if isinstance(member, property):
        member = member.fset
    if owner is None or not _method_functions(member) or member in seen:
        return
    seen.add(member)
    function = _method_functions(member)[0]  # The innermost function, below any decorators.
    code = function.__code__
    if not code.co_argcount or can_suspend(code) or inspect.isgeneratorfunction(function):
        return  # It has no ``self``, or calling it only creates a coroutine or generator.
    flow = ControlFlow(function)
    for name, offsets in flow.by_name.items():  # Each operation on ``self``, with the instructions that perform it.
        if not flow.always_runs_one_of(offsets):
            continue
        kind, attribute = name
        is_property = isinstance(find_definition(cls.__mro__, attribute)[1], property)
        if kind == "assigns" and not is_property:
            yield attribute
        elif kind == ("assigns" if is_property else "calls"):  # It runs a property's setter, or a method.
            yield from _assigned_by(cls, cls.__mro__, attribute, seen)
        elif kind == "super":  # ``super().__init__``.
            yield from _assigned_by(cls, cls.__mro__[cls.__mro__.index(owner) + 1 :], "__init__", seen)
        elif kind == "base":  # ``Base.__init__``, where ``attribute`` is the name of the base.
            named = tuple(base for base in cls.__mro__ if base.__name__ == attribute)
            yield from _assigned_by(cls, named[0].__mro__ if named else (), "__init__", seen)
