"""Pickle a ``ContextVar``, which Python refuses to do.

That of a library goes by its place there (``library_sentinels``). Any other goes by value, and is one variable for as
long as it is in one pickle, or is a part of a class's code. ``coroutines.contexts`` has the values of the variables.
"""

from __future__ import annotations

import decimal
import logging
from contextvars import Context, ContextVar
from typing import Any

from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.coroutines.contexts import SentName, default_of, new_variable
from concoord_ray.runtime.pickling.python_types.library_sentinels import Path, search, value_at

logger = logging.getLogger(__name__)

#: OpenTelemetry has its variable in an attribute of a global, and structlog its own in a dict.
_SEARCHED_LEVELS = 2
#: The variables that were found in libraries.
_paths: dict[ContextVar[Any], Path] = {}


@stored("LoadedName")
class _LoadedName(str):
    """The name of a variable that was loaded by value. It only saves the search of the libraries."""

    __slots__ = ()


class VariableReducer:
    """Reduces the variables that one pickler meets. It searches the libraries at most once."""

    def __init__(self, *, is_state: bool) -> None:
        """Without ``is_state``, the variables are on their way to another process."""
        self._is_state = is_state
        self._has_searched = False

    def __call__(self, variable: ContextVar[Any]) -> Any:
        """Return the reduction of a variable."""
        if variable is _decimal_variable():
            return _decimal_variable, ()
        if not (self._has_searched or type(variable.name) is _LoadedName or belongs_to_code(variable)):
            self._has_searched = True
            search_libraries(_SEARCHED_LEVELS if self._is_state else 0)
        path = _paths.get(variable, ())
        # A caller's libraries may lead to its own variables, as IPython does to those of a notebook. So it names
        # only a global.
        if path and (self._is_state or len(path) == 2):
            return _library_variable, (path, variable.name, *default_of(variable))
        is_sent = not self._is_state or type(variable.name) is SentName
        name = SentName(variable.name) if is_sent else _LoadedName(variable.name)
        return new_variable, (name, *default_of(variable))


def belongs_to_code(variable: ContextVar[Any]) -> bool:
    """Return whether the code that uses a variable is sure to have the same one after a snapshot.

    If not, the answer may change by ``search_libraries``.
    """
    return type(variable.name) is SentName or variable in _paths or variable is _decimal_variable()


def search_libraries(levels: int = _SEARCHED_LEVELS) -> None:
    """Find the variables that libraries have made since the last search. That takes many milliseconds."""
    for value, path in search(lambda kind: kind is ContextVar, levels=levels):
        if type(value.name) is not SentName:
            _paths.setdefault(value, path)


@stored("library_variable")
def _library_variable(path: Path, name: str, *default: Any) -> ContextVar[Any]:
    """Return a library's variable. Give the library one if it makes them on demand, and has not yet done so."""
    variable = value_at(path)
    if type(variable) is not ContextVar:
        variable = new_variable(name, *default)
        holder = value_at(path[:-1])
        if type(holder) is dict:
            holder[path[-1]] = variable
        elif holder is not None:
            setattr(holder, path[-1], variable)
        else:
            logger.warning("Suspended tasks have lost the context variable %s, which is not there.", ".".join(path))
    _paths.setdefault(variable, path)
    return variable


@stored("decimal_variable")
def _decimal_variable() -> ContextVar[Any] | None:
    """Return the variable that has the context of ``decimal``, which no module shows."""
    context = Context()
    context.run(decimal.getcontext)
    return next(iter(context), None)
