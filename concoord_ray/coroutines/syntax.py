"""Questions about the syntax tree of an async function, and the rewriting that comes before the ``compiler``."""

from __future__ import annotations

import ast
import textwrap
from collections.abc import Iterator
from typing import Any

from typing_extensions import override

from concoord_ray.coroutines.source import SCOPES

COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp)
#: In a template, a name with this prefix stands for a variable of ours. No name of a user's begins with ``$``.
_OURS = "our_"


class Unsupported(Exception):
    """A function has a construct in which it cannot be suspended."""

    def __init__(self, construct: str, line: int) -> None:
        super().__init__(construct, line)
        self.construct = construct
        self.line = line


def own_nodes(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and all below it, except those that belong to a nested function, class or generator expression."""
    yield node
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, SCOPES):
        body = node.body if isinstance(node.body, list) else [node.body]
        children = [child for child in children if child not in body]
    elif isinstance(node, ast.GeneratorExp):
        children = [node.generators[0].iter]
    for child in children:
        yield from own_nodes(child)


def awaits(*nodes: ast.AST | None) -> bool:
    """Return whether the function may be suspended in one of these nodes."""
    parts = (part for node in nodes if node is not None for part in own_nodes(node))
    # ``is_async`` marks the ``async for`` of a comprehension.
    return any(
        isinstance(part, (ast.Await, ast.AsyncFor, ast.AsyncWith)) or getattr(part, "is_async", False) for part in parts
    )


def statements(template: str, at: Any, **parts: Any) -> list[Any]:
    """Parse a template, on the line of the node ``at``. Each keyword replaces a name in it.

    A part is a node, a list of statements, or a constant.
    """
    module = ast.parse(textwrap.dedent(template))
    for node in ast.walk(module):
        vars(node).update(
            lineno=at.lineno, end_lineno=at.lineno, col_offset=at.col_offset, end_col_offset=at.col_offset
        )
    filled: list[Any] = _Filler(parts).visit(module).body
    return filled


def expression(template: str, at: Any, **parts: Any) -> ast.expr:
    """Do the same as ``statements``, for an expression."""
    value: ast.expr = statements(f"({template}),", at, **parts)[0].value.elts[0]
    return value


class _Filler(ast.NodeTransformer):
    """Puts the parts into a parsed template, and gives the variables with the prefix ``our_`` their real names."""

    def __init__(self, parts: dict[str, Any]) -> None:
        self._parts = parts

    @override
    def visit_Expr(self, node: ast.Expr) -> Any:
        part = self._parts.get(node.value.id) if isinstance(node.value, ast.Name) else None
        if isinstance(part, list):
            return part or ast.copy_location(ast.Pass(), node)
        return self.generic_visit(node)

    @override
    def visit_ExceptHandler(self, node: ast.ExceptHandler) -> Any:
        node.name = node.name and node.name.replace(_OURS, "$")
        return self.generic_visit(node)

    @override
    def visit_Name(self, node: ast.Name) -> Any:
        if node.id not in self._parts:
            node.id = node.id.replace(_OURS, "$")
            return node
        part = self._parts[node.id]
        if isinstance(part, (ast.Name, ast.Attribute, ast.Subscript)):  # It may be both read and assigned.
            return ast.copy_location(type(part)(**{**dict(ast.iter_fields(part)), "ctx": node.ctx}), part)
        return part if isinstance(part, ast.AST) else ast.copy_location(ast.Constant(part), node)


def parameters(function: ast.AsyncFunctionDef) -> list[str]:
    """Return the names of a function's parameters."""
    given = function.args
    return [
        part.arg for part in (*given.posonlyargs, *given.args, given.vararg, *given.kwonlyargs, given.kwarg) if part
    ]


def local_variables(function: ast.AsyncFunctionDef) -> set[str]:
    """Return the names that a function binds, except for its globals and the variables of its comprehensions."""
    nodes = [node for statement in function.body for node in own_nodes(statement)]
    loops = [node for node in nodes if isinstance(node, ast.comprehension)]
    of_comprehensions = {part for loop in loops for part in ast.walk(loop.target)}
    names = set(parameters(function))
    for node in nodes:
        if isinstance(node, ast.Name):
            if not isinstance(node.ctx, ast.Load) and node not in of_comprehensions:
                names.add(node.id)
        elif isinstance(node, ast.alias):
            names.add(node.asname or node.name.partition(".")[0])
        elif isinstance(node, ast.GeneratorExp):
            names.update(part.target.id for part in ast.walk(node) if isinstance(part, ast.NamedExpr))
        else:  # A definition, an ``except ... as``, or a pattern.
            bound = getattr(node, "name", None), getattr(node, "rest", None)
            names.update(name for name in bound if isinstance(name, str))
    return names.difference(*(node.names for node in nodes if isinstance(node, ast.Global)))


class ForClosure(ast.NodeTransformer):
    """Rewrites a function's body so that it means the same in a function whose variables are all nonlocal."""

    def __init__(self, function: ast.AsyncFunctionDef) -> None:
        self._first_parameter = next(iter(parameters(function)), None)
        #: The names in the ``global`` statements, which are removed.
        self.globals: list[str] = []

    @override
    def visit(self, node: ast.AST) -> Any:
        return node if isinstance(node, SCOPES) else super().visit(node)

    @override
    def visit_Global(self, node: ast.Global) -> Any:
        self.globals += node.names
        return statements("pass", node)

    @override
    def visit_Nonlocal(self, node: ast.Nonlocal) -> Any:
        return statements("pass", node)

    @override
    def visit_AnnAssign(self, node: ast.AnnAssign) -> Any:
        """Remove an annotation, which a nonlocal variable cannot have."""
        self.generic_visit(node)
        return statements("TARGET = VALUE" if node.value else "pass", node, TARGET=node.target, VALUE=node.value)

    @override
    def visit_Call(self, node: ast.Call) -> Any:
        self.generic_visit(node)
        name = getattr(node.func, "id", None) or getattr(node.func, "attr", None)
        if isinstance(node.func, ast.Name) and name == "super" and not node.args and self._first_parameter:
            # A bare ``super()`` takes the function's first argument, which in the compiled function is the frame.
            node.args = [
                expression("__class__", node),
                ast.copy_location(ast.Name(self._first_parameter, ast.Load()), node),
            ]
        elif name == "as_completed" and node.args and not isinstance(node.args[0], ast.Starred):
            # It would put coroutines into a set, and so start them in the order of their addresses.
            node.args[0] = expression("our_support.started(GIVEN)", node, GIVEN=node.args[0])
        return node


def rename_variables(comprehension: Any, suffix: str) -> set[str]:
    """Give the variables of a comprehension names that the function does not use, and return those."""
    targets = (part for loop in comprehension.generators for part in ast.walk(loop.target))
    names = {part.id for part in targets if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Store)}
    outside = set(ast.walk(comprehension.generators[0].iter))
    for node in ast.walk(comprehension):
        if isinstance(node, ast.Name) and node.id in names and node not in outside:
            node.id += suffix
        elif isinstance(node, ast.arg) and node.arg in names and node not in outside:
            node.arg += suffix
    return {name + suffix for name in names}
