"""Refuse a method's statement that changes another object's result and drops it (``runtime.lost_changes``).

In ``(await tags.get.remote(user)).append(tag)`` the compiled function has the result in a saved value, so its bytecode
does not show that the change is lost. The ``compiler`` therefore asks ``dropped_changes`` beforehand, and passes the
operand of such an await through ``guarded``. Only then is it known whether the result is a copy, or a live value.

Snapshots contain the suspended ``_result_unless_changed``, and so the fields of a ``Change``.
"""

from __future__ import annotations

import ast
from types import CoroutineType
from typing import Any

from concoord_ray.interpreter.cpython.code_objects import nested_code
from concoord_ray.interpreter.cpython.value_uses import Mutation, dropped_changes_of_attributes
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.context import current
from concoord_ray.runtime.coroutines.source import AsyncSource, compile_inside
from concoord_ray.runtime.lost_changes import refuse_change_of_copy

#: The first ``RULES_VERSION`` in which such a statement raises.
_REFUSES_SINCE = 14
#: The coroutines of this package, such as that of ``.aio()``, return the results of other objects.
_OUTGOING = f"{PACKAGE}.executor.outgoing."
_PREFIX = "$await"

#: A ``Mutation`` as a constant: its path, its method, its attribute, and whether it is augmented.
Change = tuple[tuple[str, ...], str, str, bool]


def name_of(node: ast.Await) -> str:
    """Return the key of an await in ``dropped_changes``."""
    return f"{_PREFIX} {node.lineno} {node.col_offset}"


def dropped_changes(source: AsyncSource) -> dict[str, Change]:
    """Return how a function changes each result of an await that it then drops."""
    function = source.parse()
    parts = (node for node in ast.walk(function) if isinstance(node, (ast.Attribute, ast.Subscript)))
    if not any(isinstance(part.value, ast.Await) for part in parts):
        return {}
    compiled = compile_inside(_AsAttributes().visit(function), source.free_variables, source)
    return {
        name: (change.path, change.method, change.attribute, change.is_augmented)
        for code in nested_code(compiled)
        for name, change in dropped_changes_of_attributes(code, _PREFIX)
    }


class _AsAttributes(ast.NodeTransformer):
    """Replaces each await by an attribute of its operand, whose name identifies it in the bytecode."""

    def visit_Await(self, node: ast.Await) -> ast.expr:
        return ast.copy_location(ast.Attribute(self.visit(node.value), name_of(node), ast.Load()), node)


def guarded(awaitable: Any, change: Change) -> Any:
    """Return an awaitable that raises TypeError instead of returning a copy that ``change`` would alter."""
    if type(awaitable) is CoroutineType:
        frame = awaitable.cr_frame
        returns_copy = frame is not None and str(frame.f_globals.get("__name__")).startswith(_OUTGOING)
    else:
        returns_copy = getattr(type(awaitable), "concoord_returns_copy", False) is True
    if returns_copy and current().effects.rules_version >= _REFUSES_SINCE:
        return _result_unless_changed(awaitable, change)
    return awaitable


async def _result_unless_changed(awaitable: Any, change: Change) -> Any:
    result = await awaitable
    path, method, attribute, is_augmented = change
    refuse_change_of_copy(result, Mutation(path, method, 0, attribute, is_augmented), methods=None)
    return result
