"""The values that a function refers to: its globals, defaults and closure."""

from __future__ import annotations

import contextlib
from types import FunctionType
from typing import Any, NamedTuple

from concoord_ray.runtime.pickling.cloudpickle_private import global_names


class Variables(NamedTuple):
    """The globals, defaults and closure variables of a function, by name. They are pickled with the function."""

    #: The globals that the function uses, in alphabetical order.
    globals: dict[str, Any]
    #: The defaults of the function's parameters, and the values of its closure variables.
    bound: dict[str, Any]


def variables_of(function: FunctionType) -> Variables:
    """Return the globals, defaults and closure of a function."""
    code = function.__code__
    namespace = function.__globals__
    parameters = code.co_varnames[: code.co_argcount]
    bound = dict(zip(reversed(parameters), reversed(function.__defaults__ or ()), strict=False))
    bound.update(function.__kwdefaults__ or {})
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # The variable has no value yet.
            bound[name] = cell.cell_contents
    return Variables({name: namespace[name] for name in sorted(global_names(code)) if name in namespace}, bound)
