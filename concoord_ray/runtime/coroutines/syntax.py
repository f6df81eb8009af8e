"""Questions about the syntax tree of an async function, and the rewriting before and after the ``compiler``."""

from __future__ import annotations

import ast
import sys
import textwrap
from collections.abc import Iterator
from typing import Any

from typing_extensions import override

from concoord_ray.runtime.coroutines.source import SCOPES, FunctionNode

COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp)
_STOPS = (ast.Await, ast.AsyncFor, ast.AsyncWith, ast.Yield, ast.YieldFrom)
#: The nodes that may keep the value of an operand, or pass it on.
_KEEPING = (
    *(ast.AnnAssign, ast.Assign, ast.Attribute, ast.BoolOp, ast.Call, ast.Dict, ast.IfExp, ast.List, ast.NamedExpr),
    *(ast.Return, ast.Tuple, ast.Yield, ast.keyword, *COMPREHENSIONS),
)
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
    return any(isinstance(part, _STOPS) or getattr(part, "is_async", False) for part in parts)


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


def parameters(function: FunctionNode | ast.Lambda) -> list[str]:
    """Return the names of a function's parameters."""
    given = function.args
    return [
        part.arg for part in (*given.posonlyargs, *given.args, given.vararg, *given.kwonlyargs, given.kwarg) if part
    ]


def local_variables(function: FunctionNode) -> set[str]:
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


def mentions(function: FunctionNode) -> list[tuple[int, int, str, bool]]:
    """Return each use of a name, in the order of the text: its line, its column, the name, and whether it is read.

    What Python evaluates after the text to its right, such as the target of an assignment, counts as standing there.
    """
    places: dict[ast.AST, tuple[Any, Any]] = {}
    updated = set()
    for node in ast.walk(function):
        late = node.targets if isinstance(node, ast.Assign) else []
        if isinstance(node, (ast.ListComp, ast.SetComp, ast.GeneratorExp)):
            late = [node.elt]
        elif isinstance(node, ast.AugAssign):
            updated.add(node.target)
        if late and not awaits(*late):
            end = vars(node)["end_lineno"], vars(node)["end_col_offset"]
            own = _loop_variables(node)
            places |= {name: end for part in late for name in _names(part) if name.id not in own}
    return sorted(
        (*places.get(name, (name.lineno, name.col_offset)), name.id, type(name.ctx) is ast.Load or name in updated)
        for name in _names(function)
    )


def _names(node: ast.AST) -> Iterator[ast.Name]:
    return (part for part in ast.walk(node) if isinstance(part, ast.Name))


class ForClosure(ast.NodeTransformer):
    """Rewrites a function's body so that it means the same in a function whose variables are all nonlocal."""

    def __init__(self, function: FunctionNode) -> None:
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


# Generators.


def _looped_over(function: FunctionNode) -> list[ast.AST]:
    """Return all parts of the expressions over which a function iterates, or in which it is, while it is stopped."""
    heads: list[ast.AST] = []
    for node in (node for statement in function.body for node in own_nodes(statement)):
        if isinstance(node, ast.YieldFrom):
            heads.append(node.value)
        elif isinstance(node, (ast.For, ast.AsyncFor)) and awaits(node):
            heads.append(node.iter)
        elif isinstance(node, (ast.With, ast.AsyncWith)) and awaits(node):
            heads += node.items
        elif isinstance(node, COMPREHENSIONS) and awaits(node):
            heads += (loop.iter for loop in node.generators)
    return [part for head in heads for part in own_nodes(head)]


class ResumableResults(ast.NodeTransformer):
    """Passes the results of calls to ``frames.resumable``, where they may be generators that outlast an await.

    A plain generator is much faster than a frame, so it gets one only for a loop that may stop. The result of
    ``locals()`` loses our variables on this occasion.
    """

    def __init__(self, function: FunctionNode) -> None:
        """Choose the calls, before the function is compiled."""
        self._looped = set(_looped_over(function))
        #: The variables that the heads of those loops use.
        self.variables = {node.id for node in self._looped if isinstance(node, ast.Name)}
        self._kept = set(self._looped)
        for node in reversed([node for statement in function.body for node in own_nodes(statement)]):
            if isinstance(node, _KEEPING):
                self._kept.update(ast.iter_child_nodes(node))
            if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value is not None:
                targets = node.targets if isinstance(node, ast.Assign) else [node.target]
                if any(type(name.ctx) is ast.Store and name.id in self.variables for name in _names(targets[0])):
                    self._looped.update(own_nodes(node.value))
                    self.variables.update(name.id for name in _names(node.value))

    @override
    def visit(self, node: ast.AST) -> Any:
        if not isinstance(node, SCOPES):
            self.generic_visit(node)
        if not isinstance(node, ast.Call):
            return node
        if getattr(node.func, "id", "") in ("locals", "vars") and not node.args:
            return expression("our_support.without_ours(CALL)", node, CALL=node)
        if node not in self._kept:
            return node
        function = "resumable" if node in self._looped else "resumable_unless_plain"
        return expression(f"our_support.{function}([CALL])", node, CALL=node)


# The variables of comprehensions.


def rename_variables(comprehension: Any, suffix: str) -> set[str]:
    """Give the variables of a comprehension names that the function does not use, and return those."""
    names = _loop_variables(comprehension)
    for part in _inside(comprehension):
        _rename(part, names, suffix)
    return {name + suffix for name in names}


def unshadow_comprehensions(function: FunctionNode, nonlocals: set[str]) -> None:
    """Rename the variables of each comprehension that hides one of a function's nonlocal variables.

    From Python 3.12 on, a comprehension has no scope of its own (PEP 709). If a lambda in it captures its variable, it
    then assigns to the nonlocal one of that name.
    """
    if sys.version_info >= (3, 12):
        nodes = [node for statement in function.body for node in own_nodes(statement)]
        for number, node in enumerate(nodes):
            if isinstance(node, COMPREHENSIONS) and _loop_variables(node) & nonlocals:
                rename_variables(node, f"$own{number}")


def _rename(node: ast.AST, names: set[str], suffix: str) -> None:
    if isinstance(node, ast.Name) and node.id in names:
        node.id += suffix
    elif isinstance(node, ast.Lambda):
        _rename(node.args, names, suffix)
        _rename(node.body, names.difference(parameters(node)), suffix)
    elif isinstance(node, ast.GeneratorExp) or (isinstance(node, COMPREHENSIONS) and not awaits(node)):
        _rename(node.generators[0].iter, names, suffix)
        for part in _inside(node):
            _rename(part, names - _loop_variables(node), suffix)
    else:
        for child in ast.iter_child_nodes(node):
            _rename(child, names, suffix)


def _loop_variables(node: ast.AST) -> set[str]:
    """Return the variables of a comprehension. Any other node has none."""
    loops = getattr(node, "generators", ())
    return {name.id for loop in loops for name in _names(loop.target) if isinstance(name.ctx, ast.Store)}


def _inside(comprehension: Any) -> list[ast.AST]:
    """Return the parts of a comprehension that see its variables: all but its first iterable."""
    first = comprehension.generators[0]
    return [first.target, *first.ifs, *(part for part in ast.iter_child_nodes(comprehension) if part is not first)]


def captured_variables(node: ast.AST) -> set[str]:
    """Return the names that the lambdas and generator expressions in a node use."""
    return {name.id for name in set(_names(node)).difference(own_nodes(node))}


class FreshCells(ast.NodeTransformer):
    """Gives some variables a new cell at each ``del``, as each run of a comprehension has for its lambdas.

    A running function cannot change its closure. So it finds these cells in its frame, and hands them to each lambda.
    """

    def __init__(self, variables: set[str], class_name: str) -> None:
        self._variables = variables
        self._class_name = class_name.lstrip("_")

    def _cell(self, name: str, at: ast.AST) -> ast.expr:
        is_mangled = name.startswith("__") and self._class_name
        return expression("our_frame.cells[NAME]", at, NAME=f"_{self._class_name}{name}" if is_mangled else name)

    @override
    def visit_Delete(self, node: ast.Delete) -> Any:
        name = getattr(node.targets[0], "id", "")
        if name not in self._variables:
            return node
        return statements("CELL = our_support.new_cell()", node, CELL=self._cell(name, node))

    @override
    def visit_Name(self, node: ast.Name) -> Any:
        if node.id not in self._variables:
            return node
        return ast.copy_location(ast.Attribute(self._cell(node.id, node), "cell_contents", node.ctx), node)

    @override
    def visit_Lambda(self, node: ast.Lambda | ast.GeneratorExp) -> Any:
        if self._variables.isdisjoint(name.id for name in _names(node)):
            return node
        return expression("our_frame.with_present_cells(lambda: VALUE)", node, VALUE=node)

    @override
    def visit_GeneratorExp(self, node: ast.GeneratorExp) -> Any:
        if any(isinstance(part, ast.NamedExpr) for part in ast.walk(node)):  # In a lambda it would assign there.
            return self.generic_visit(node)
        return self.visit_Lambda(node)
