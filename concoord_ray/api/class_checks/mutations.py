"""Tell from its names whether an operation of a function changes a value in place, and which value."""

from __future__ import annotations

import re

from concoord_ray.interpreter.cpython.data_flow import Action, Operation, Value

#: The methods that change a container.
_CHANGING_METHODS = re.compile(
    r"(append|extend|pop)(left)?|(\w+_)?update|add|clear|discard|insert|popitem|remove|setdefault|sort|reverse|rotate"
    r"|move_to_end|subtract|(put|get)_nowait|__(next|setitem|delitem)__"
)
#: The functions that change their first argument.
_CHANGING_FUNCTIONS = re.compile(r"next|(set|del)attr|heap(ify|push|pop|pushpop|replace)|insort(_left|_right)?|shuffle")


def changed_value(operation: Operation) -> Value | None:
    """Return the value that an operation seems to change. An operator such as ``+=`` depends on the type, so not it."""
    target = operation.target
    if operation.action is Action.SET_ITEM:
        return target
    if operation.action is Action.SET_ATTRIBUTE:
        return target.parent
    if operation.action is not Action.CALL:
        return None
    if operation.arguments and _CHANGING_FUNCTIONS.fullmatch(target.name):
        return operation.arguments[0]
    return target.parent if target.steps and _CHANGING_METHODS.fullmatch(target.name) else None
