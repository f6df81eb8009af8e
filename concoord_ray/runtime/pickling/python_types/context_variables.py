"""Pickle a ``ContextVar``, which Python refuses to do.

A library's variable is pickled as its *path*: the module, global and attributes that lead to it
(``library_sentinels``). Any other variable is pickled by value, and keeps its identity only within one pickle, or as
part of a class's code. The variables' values are handled by ``coroutines.contexts``. A variable cannot have attributes,
so the type of its name records its origin: a ``SentName`` marks a user's variable that was sent with code or a value,
and a ``_LoadedName`` any other variable that was restored from a snapshot by value.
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

#: OpenTelemetry stores its variable in an attribute of a global, and structlog stores its variables in a dict.
_SEARCHED_LEVELS = 2
#: The variables that were found in libraries.
_paths: dict[ContextVar[Any], Path] = {}


@stored("LoadedName")
class _LoadedName(str):
    """Marks the name of a variable that was loaded by value, only so that the search of the libraries is skipped."""

    __slots__ = ()


class VariableReducer:
    """Reduces the context variables of one pickler. It searches the libraries at most once."""

    def __init__(self, *, is_state: bool) -> None:
        """``is_state`` is true for replicated state, and false for a value that is sent to another process."""
        self._is_state = is_state
        self._has_searched = False

    def __call__(self, variable: ContextVar[Any]) -> Any:
        """Reduce a variable to its path if a library holds it, and otherwise to a new variable with the same name."""
        if variable is _decimal_variable():  # No module exposes the variable of ``decimal``, so it has no path.
            return _decimal_variable, ()
        if not (self._has_searched or type(variable.name) is _LoadedName or belongs_to_code(variable)):
            self._has_searched = True  # The search is slow, so it runs at most once, and only for an unknown origin.
            search_libraries(_SEARCHED_LEVELS if self._is_state else 0)  # It fills ``_paths``.
        path = _paths.get(variable, ())
        # A snapshot (``_is_state``) uses any path. Sent code and values use only a path of the form (module, global),
        # because in a caller a longer path may reach the user's variables, as through IPython in a notebook.
        if path and (self._is_state or len(path) == 2):
            return _library_variable, (path, variable.name, *default_of(variable))
        is_sent = not self._is_state or type(variable.name) is SentName
        name = SentName(variable.name) if is_sent else _LoadedName(variable.name)
        return new_variable, (name, *default_of(variable))


def belongs_to_code(variable: ContextVar[Any]) -> bool:
    """Return whether the code that uses a variable is guaranteed to see the same variable after a restore.

    A false result may become true after ``search_libraries``.
    """
    return type(variable.name) is SentName or variable in _paths or variable is _decimal_variable()


def search_libraries(levels: int = _SEARCHED_LEVELS) -> None:
    """Find the variables that libraries have created since the last search. This takes many milliseconds."""
    for value, path in search(lambda kind: kind is ContextVar, levels=levels):
        if type(value.name) is not SentName:
            _paths.setdefault(value, path)


@stored("library_variable")
def _library_variable(path: Path, name: str, *default: Any) -> ContextVar[Any]:
    """Unpickle a library's variable. If the library creates it lazily and has not yet done so, create it there."""
    variable = value_at(path)
    if type(variable) is not ContextVar:
        variable = new_variable(name, *default)  # ``default`` holds the variable's default value, if it has one.
        holder = value_at(path[:-1])
        if type(holder) is dict:
            holder[path[-1]] = variable
        elif holder is not None:
            setattr(holder, path[-1], variable)
        else:
            logger.warning("Suspended tasks have lost the context variable %s, which is not there.", ".".join(path))
    _paths.setdefault(variable, path)  # So the next snapshot pickles it by path again.
    return variable


@stored("decimal_variable")
def _decimal_variable() -> ContextVar[Any] | None:
    """Return the variable that holds the context of ``decimal``, which no module exposes."""
    context = Context()
    context.run(decimal.getcontext)
    return next(iter(context), None)
