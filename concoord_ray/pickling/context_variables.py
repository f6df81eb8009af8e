"""Pickle a ``ContextVar``, which Python refuses to do.

That of a library goes by the name of its global. Any other goes by value, and is one variable for as long as it is in
one pickle, or is a part of a class's code. ``coroutines.contexts`` has the values of the variables.
"""

from __future__ import annotations

import decimal
import functools
import sys
from contextvars import Context, ContextVar
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

from concoord_ray.pickling.sent_by_value import goes_by_value
from concoord_ray.protocol.tags import stored


@stored("SentName")
class _SentName(str):
    """The name of a variable that a caller has sent. A variable can have no other mark, nor a weak reference."""

    __slots__ = ()


def reduce_variable(variable: ContextVar[Any], *, is_state: bool) -> Any:
    """Return the reduction of a variable. Without ``is_state`` it is on its way to another process."""
    name = variable.name if is_state else _SentName(variable.name)
    return _by_name(variable) or (_new_variable, (name, *default_of(variable)))


def belongs_to_code(variable: ContextVar[Any]) -> bool:
    """Return whether the code that uses a variable is sure to have the same one after a snapshot."""
    return type(variable.name) is _SentName or _by_name(variable) is not None


def default_of(variable: ContextVar[Any]) -> list[Any]:
    """Return a list with the default of a variable, if it has one."""
    try:
        return [Context().run(variable.get)]
    except LookupError:
        return []


def _by_name(variable: ContextVar[Any]) -> Any:
    if type(variable.name) is _SentName:
        return None
    if variable is _decimal_variable():
        return _decimal_variable, ()
    place = _library_variables(len(sys.modules)).get(variable)
    return None if place is None else (resolve_name, (place,))


@functools.lru_cache(maxsize=1)
def _library_variables(_n_modules: int) -> dict[ContextVar[Any], str]:
    """Return "module:name" for the variables among the globals of libraries. An import makes the result stale."""
    places = {}
    for module_name, module in list(sys.modules.items()):
        # A lazy module would begin to import. The script is no library, under any of its names.
        if type(module) is ModuleType and module is not sys.modules.get("__main__"):
            for name, value in list(vars(module).items()):
                if type(value) is ContextVar and not goes_by_value(module):
                    places[value] = f"{module_name}:{name}"
    return places


@stored("context_variable")
def _new_variable(name: str, *default: Any) -> ContextVar[Any]:
    return ContextVar(name, default=default[0]) if default else ContextVar(name)


@stored("decimal_variable")
def _decimal_variable() -> ContextVar[Any] | None:
    """Return the variable that has the context of ``decimal``, which no module shows."""
    context = Context()
    context.run(decimal.getcontext)
    return next(iter(context), None)
