"""Pickle user-defined type aliases and the like by value. Pickle would write names that replicas cannot import."""

from __future__ import annotations

import operator
from functools import partial
from typing import Any, ParamSpec, TypeVar

from concoord_ray.protocol.tags import stored


def is_type_definition(kind: type) -> bool:
    """Return whether ``reduce_definition`` handles the instances of a class. cloudpickle handles a TypeVar."""
    names = "NewType", "ParamSpec", "TypeAliasType", "TypeVarTuple"
    return kind.__name__ in names and kind.__module__ in ("typing", "typing_extensions")


def reduce_definition(definition: Any) -> Any:
    """Reduce a type alias, a ``NewType``, a ``ParamSpec`` or a ``TypeVarTuple`` to a copy."""
    kind: Any = type(definition)
    name = definition.__name__
    if kind.__name__ == "NewType":
        return kind, (name, definition.__supertype__), vars(definition)
    if kind.__name__ != "TypeAliasType":
        return kind, (name,)
    if kind.__module__ == "typing_extensions":  # This backport can refer to itself only in quotes, so has no cycle.
        return partial(kind, type_params=definition.__type_params__), (name, definition.__value__)
    try:
        value = definition.__value__
    except NameError:  # It uses a name that only type checkers import.
        value = Any
    # An alias may refer to itself, so it gets its value in a second step: pickle runs ``values[alias] = (value,)``.
    values: dict[Any, Any] = {}
    arguments = definition.__module__, name, definition.__type_params__, values
    return _type_alias, arguments, (value,), None, None, partial(operator.setitem, values)


@stored("type_alias")
def _type_alias(module: str, name: str, parameters: tuple[Any, ...], values: dict[Any, Any]) -> Any:
    """Unpickle an alias that reads its value from ``values`` on first use, so that the alias may be recursive.

    Only a ``type`` statement evaluates lazily, hence the ``exec``.
    """

    def evaluate() -> Any:
        (value,) = values[alias]
        # The statement created new type parameters, so substitute them for the pickled parameters.
        new_parameters = dict(zip(parameters, alias.__type_params__, strict=True))
        used = getattr(value, "__parameters__", ())
        if used and all(type(parameter) is TypeVar and parameter in new_parameters for parameter in used):
            return value[tuple(map(new_parameters.get, used))]
        return value

    stars: dict[type, str] = {TypeVar: "", ParamSpec: "**"}
    declared = ", ".join(stars.get(type(parameter), "*") + parameter.__name__ for parameter in parameters)
    namespace: dict[str, Any] = {"__name__": module, "_evaluate": evaluate}
    exec(f"type {name}{declared and f'[{declared}]'} = _evaluate()", namespace)
    alias = namespace[name]
    return alias
