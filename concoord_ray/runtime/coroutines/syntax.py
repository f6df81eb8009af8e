"""Syntax tree queries, code templates and auxiliary passes for the ``compiler`` of async functions.

That compiler generates a resumable *step function*, whose variables are nonlocal cells in a picklable frame. It returns
to suspend, and ``$at`` says at which await to resume (0 while running, -1 while suspending). ``$support`` has run-time
helpers. In templates, ``our_x`` stands for the internal ``$x``, and upper-case names are placeholders.

A native generator cannot be pickled, so one that may live across an await is converted to a frame at run time, by
``$support.resumable``. Frames are slower, so ``resumable_unless_plain`` leaves an unstarted, non-async generator alone.
"""

from __future__ import annotations

import ast
import sys
import textwrap
from collections.abc import Iterable, Iterator
from typing import Any

from typing_extensions import override

from concoord_ray.runtime.coroutines.source import SCOPES, FunctionNode

COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp)
#: Whether a comprehension runs in the frame of the function around it (PEP 709).
_INLINES_COMPREHENSIONS = sys.version_info >= (3, 12)
_STOPS = (ast.Await, ast.AsyncFor, ast.AsyncWith, ast.Yield, ast.YieldFrom)
#: The nodes that may store the value of an operand, or pass it on.
_RETAINING_NODES = (
    *(ast.AnnAssign, ast.Assign, ast.Attribute, ast.BoolOp, ast.Call, ast.Dict, ast.IfExp, ast.List, ast.NamedExpr),
    *(ast.Return, ast.Tuple, ast.Yield, ast.keyword, *COMPREHENSIONS),
)
#: In a template, this prefix stands for ``$``, which marks internal variables. No user's name can begin with ``$``.
_INTERNAL_PREFIX = "our_"


class Unsupported(Exception):
    """A function has a construct in which it cannot be suspended."""

    def __init__(self, construct: str, line: int, advice: str = "Give the await a statement of its own") -> None:
        super().__init__(construct, line, advice)
        self.construct = construct
        self.line = line
        self.advice = advice


def nodes_in_scope(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and its descendants, except those inside a nested function, class or generator expression."""
    yield node
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, SCOPES):
        body = node.body if isinstance(node.body, list) else [node.body]
        children = [child for child in children if child not in body]
    elif isinstance(node, ast.GeneratorExp):
        children = [node.generators[0].iter]
    for child in children:
        yield from nodes_in_scope(child)


def awaits(*nodes: ast.AST | None) -> bool:
    """Return whether the function may be suspended in one of these nodes."""
    parts = (part for node in nodes if node is not None for part in nodes_in_scope(node))
    # ``is_async`` marks the ``async for`` of a comprehension.
    return any(isinstance(part, _STOPS) or getattr(part, "is_async", False) for part in parts)


def statements(template: str, at: Any, **parts: Any) -> list[Any]:
    """Parse a code template into statements, located at the node ``at``. Each keyword replaces a placeholder name.

    A replacement is a node, a list of statements, or a constant.
    """
    module = ast.parse(textwrap.dedent(template))
    for node in ast.walk(module):
        vars(node).update(
            lineno=at.lineno, end_lineno=at.lineno, col_offset=at.col_offset, end_col_offset=at.col_offset
        )
    filled: list[Any] = _Filler(parts).visit(module).body
    return filled


def expression(template: str, at: Any, **parts: Any) -> ast.expr:
    """Like ``statements``, but for a template that is an expression."""
    value: ast.expr = statements(f"({template}),", at, **parts)[0].value.elts[0]
    return value


def step_function(name: str, body: list[Any], variables: set[str], global_names: Iterable[str], at: ast.AST) -> Any:
    """Wrap compiled statements in a function. Its variables are cells, and so survive a suspension's ``return``."""
    step = statements("def step(our_frame, our_saved, our_support, our_at): pass", at)[0]
    step.name = name
    declarations = ast.Global(sorted(global_names)), ast.Nonlocal(sorted(variables))
    step.body = [*(declaration for declaration in declarations if declaration.names), *body]
    return step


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
        node.name = node.name and node.name.replace(_INTERNAL_PREFIX, "$")
        return self.generic_visit(node)

    @override
    def visit_arg(self, node: ast.arg) -> Any:
        node.arg = node.arg.replace(_INTERNAL_PREFIX, "$")
        return node

    @override
    def visit_Name(self, node: ast.Name) -> Any:
        if node.id not in self._parts:
            node.id = node.id.replace(_INTERNAL_PREFIX, "$")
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
    """Return a function's local variables, which become its frame's cells. Comprehension variables are excluded."""
    nodes = [node for statement in function.body for node in nodes_in_scope(statement)]
    loops = [node for node in nodes if isinstance(node, ast.comprehension)]
    of_comprehensions = {part for loop in loops for part in ast.walk(loop.target)}
    names = set(parameters(function))
    for node in nodes:
        if isinstance(node, ast.Name):
            if not isinstance(node.ctx, ast.Load) and node not in of_comprehensions:
                names.add(node.id)
        elif isinstance(node, ast.alias):
            names.add(node.asname or node.name.partition(".")[0])
        elif isinstance(node, ast.GeneratorExp):  # A ``:=`` inside it binds in the enclosing function.
            names.update(part.target.id for part in ast.walk(node) if isinstance(part, ast.NamedExpr))
        else:  # A definition, an ``except ... as``, or a pattern.
            bound = getattr(node, "name", None), getattr(node, "rest", None)
            names.update(name for name in bound if isinstance(name, str))
    return names.difference(*(node.names for node in nodes if isinstance(node, ast.Global)))


def mentions(function: FunctionNode) -> list[tuple[int, int, str, bool]]:
    """Return (line, column, name, is_read) for each use of a name, in source order, for liveness analysis at awaits.

    A name that Python evaluates after the text to its right, such as an assignment's target, is placed after that text.
    """
    positions: dict[ast.AST, tuple[Any, Any]] = {}
    updated = set()  # The targets of ``+=`` and the like, which are read as well as assigned.
    for node in ast.walk(function):
        late = node.targets if isinstance(node, ast.Assign) else []
        if isinstance(node, (ast.ListComp, ast.SetComp, ast.GeneratorExp)):
            late = [node.elt]  # It is evaluated after the ``for`` clauses.
        elif isinstance(node, ast.AugAssign):
            updated.add(node.target)
        if late and not awaits(*late):
            end = vars(node)["end_lineno"], vars(node)["end_col_offset"]
            loop_names = loop_variables(node)
            positions |= {name: end for part in late for name in _names(part) if name.id not in loop_names}
    return sorted(
        (*positions.get(name, (name.lineno, name.col_offset)), name.id, type(name.ctx) is ast.Load or name in updated)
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
        """Make a bare ``super()`` explicit, and make ``as_completed`` start its coroutines in a deterministic order."""
        self.generic_visit(node)
        name = getattr(node.func, "id", None) or getattr(node.func, "attr", None)
        if isinstance(node.func, ast.Name) and name == "super" and not node.args and self._first_parameter:
            # A bare ``super()`` takes the function's first argument, which in the compiled function is the frame.
            node.args = [
                expression("__class__", node),
                ast.copy_location(ast.Name(self._first_parameter, ast.Load()), node),
            ]
        elif name == "as_completed" and node.args and not isinstance(node.args[0], ast.Starred):
            # ``as_completed`` would put the coroutines into a set, and so start them in address order.
            node.args[0] = expression("our_support.started(GIVEN)", node, GIVEN=node.args[0])
        return node


# Generators.


def _looped_over(function: FunctionNode) -> list[ast.AST]:
    """Return the subexpressions of iterables and context managers that may hold a generator across a suspension."""
    heads: list[ast.AST] = []
    for node in (node for statement in function.body for node in nodes_in_scope(statement)):
        if isinstance(node, ast.YieldFrom):
            heads.append(node.value)
        elif isinstance(node, (ast.For, ast.AsyncFor)) and awaits(node):
            heads.append(node.iter)
        elif isinstance(node, (ast.With, ast.AsyncWith)) and awaits(node):
            heads += node.items
        elif isinstance(node, COMPREHENSIONS) and awaits(node):
            heads += (loop.iter for loop in node.generators)
    return [part for head in heads for part in nodes_in_scope(head)]


class ResumableResults(ast.NodeTransformer):
    """Wraps calls in ``frames.resumable`` where their results may be generators that have to survive an await.

    A native generator is much faster than a frame, so a plain generator is converted only for a loop that may suspend.
    This pass also removes the internal variables from the result of ``locals()``.
    """

    def __init__(self, function: FunctionNode) -> None:
        """Select the calls to wrap in ``resumable``: those whose results are stored, or feed a loop that may suspend.

        This must run before the function is compiled. It walks the assignments backwards, so that it also finds the
        calls that reach such a loop through variables, as in ``items = produce()`` followed by ``for x in items``.
        """
        self._looped = set(_looped_over(function))  # The expressions that feed such a loop, or a ``with`` block.
        #: The variables that the heads of those loops use.
        self.variables = {node.id for node in self._looped if isinstance(node, ast.Name)}
        self._retained = set(self._looped)  # Those, and all expressions whose values may be stored or passed on.
        for node in reversed([node for statement in function.body for node in nodes_in_scope(statement)]):
            if isinstance(node, _RETAINING_NODES):
                self._retained.update(ast.iter_child_nodes(node))
            if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value is not None:
                targets = node.targets if isinstance(node, ast.Assign) else [node.target]
                if any(type(name.ctx) is ast.Store and name.id in self.variables for name in _names(targets[0])):
                    self._looped.update(nodes_in_scope(node.value))
                    self.variables.update(name.id for name in _names(node.value))

    @override
    def visit(self, node: ast.AST) -> Any:
        """Wrap calls so that any generator they return can be pickled, and hide ``$`` variables from ``locals()``."""
        if not isinstance(node, SCOPES):
            self.generic_visit(node)
        if not isinstance(node, ast.Call):
            return node
        if getattr(node.func, "id", "") in ("locals", "vars") and not node.args:
            return expression("our_support.without_ours(CALL)", node, CALL=node)
        if node not in self._retained:  # Its result is neither stored nor passed on.
            return node
        # A generator that feeds a suspending loop is always converted. The result is passed in a list, so that its
        # reference count reveals whether it is shared. A shared generator must not be copied.
        function = "resumable" if node in self._looped else "resumable_unless_plain"
        return expression(f"our_support.{function}([CALL])", node, CALL=node)


# The variables of comprehensions.


def loop_variables(node: ast.AST) -> set[str]:
    """Return the variables of a comprehension. Any other node has none."""
    loops = getattr(node, "generators", ())
    return {name.id for loop in loops for name in _names(loop.target) if isinstance(name.ctx, ast.Store)}


def mangled(name: str, class_name: str) -> str:
    """Return the name under which Python stores an attribute or a variable that a method of a class calls ``name``."""
    is_private = name.startswith("__") and not name.endswith("__")
    return f"_{class_name.lstrip('_')}{name}" if is_private and class_name.lstrip("_") else name


class ComprehensionScopes(ast.NodeTransformer):
    """Moves comprehensions into nested functions, where their variables shadow those of the compiled function.

    Renaming the variables would not work: ``eval``, ``locals()`` and pandas's ``query`` look them up by name. For such
    lookups, each nested function also captures all the variables that it does not shadow.
    """

    def __init__(
        self, step: ast.FunctionDef, loops: dict[ast.AST, dict[str, str]], variables: set[str], class_name: str
    ) -> None:
        """``loops`` maps each compiled comprehension with an await to its variables' keys in ``Frame.cells``."""
        self._in_scope = {node for statement in step.body for node in nodes_in_scope(statement)}
        self._globals = {name for node in step.body if isinstance(node, ast.Global) for name in node.names}
        self._loops = loops
        self._visible = variables
        self._class_name = class_name

    @override
    def visit(self, node: Any) -> Any:
        """Give a comprehension a separate scope if it awaits, or if it is inlined and shadows a frame variable.

        Python 3.12 inlines comprehensions, which may then overwrite a same-named nonlocal or show it in ``locals()``. A
        lambda prevents that. Its dead branch captures the other variables, so that ``eval`` still finds them.
        """
        if node in self._loops:  # A comprehension with an await, which the compiler has turned into a loop.
            self._visit_inside(node, set(self._loops[node]))
            node.body = self._call_of_loop(node)
            return node
        if not _INLINES_COMPREHENSIONS or not isinstance(node, COMPREHENSIONS) or node not in self._in_scope:
            return self.generic_visit(node)
        first = node.generators[0]
        items = self.visit(first.iter)  # The first iterable is evaluated outside, and passed to the lambda in a list.
        first.iter = expression("our_items.pop()", node)  # Pop it, or a traceback would keep a generator alive.
        variables = loop_variables(node)
        self._visit_inside(node, variables)
        if variables.isdisjoint(self._visible):  # It shadows nothing, so it needs no lambda.
            first.iter = items
            return node
        others = ast.Tuple([ast.Name(name, ast.Load()) for name in sorted(self._visible - variables)], ast.Load())
        _OuterAssignments().visit(node)  # A ``:=`` must still assign outside the lambda.
        template = "(lambda our_items: VALUE if True else OTHERS)([ITEMS])"
        return expression(template, node, VALUE=node, OTHERS=others, ITEMS=items)

    def _visit_inside(self, node: ast.AST, variables: set[str]) -> None:
        outer = self._visible
        self._visible = outer | variables
        self.generic_visit(node)
        self._visible = outer

    def _call_of_loop(self, loop: ast.If) -> list[Any]:
        """Return statements that run a comprehension's loop in a nested step function, and propagate its suspension.

        The nesting lets its variables shadow the outer function's. ``$scope`` only declares them, and returns the
        nested function. ``with_cells`` then rebinds them to cells of the frame, so that they survive a suspension.
        """
        cells = self._loops[loop]  # Maps each variable of the comprehension to the key of its cell in the frame.
        visible = self._visible.union(cells)
        inner = step_function("<comprehension>", loop.body, visible, self._globals - visible, loop)
        template = """
            def scope(): pass
            our_resumed, our_at = our_at, 0
            our_frame.with_cells(our_scope(), KEYS, our_resumed)(our_frame, our_saved, our_support, our_resumed)
            if our_frame.awaited is not None:
                our_at = -1
                return
            """
        keys = tuple((mangled(name, self._class_name), mangled(key, self._class_name)) for name, key in cells.items())
        call = statements(template, loop, KEYS=keys)
        call[0].name = "$scope"
        bindings = ast.Assign([ast.Name(name, ast.Store()) for name in cells], ast.Constant(None))
        call[0].body = [bindings, inner, ast.Return(ast.Name(inner.name, ast.Load()))]
        return call


class _OuterAssignments(ast.NodeTransformer):
    """Rewrites each ``:=`` in a comprehension that was wrapped in a lambda, so that it still assigns outside."""

    @override
    def visit_Lambda(self, node: ast.Lambda) -> Any:
        self.visit(node.args)
        return node

    @override
    def visit_NamedExpr(self, node: ast.NamedExpr) -> Any:
        return expression(
            "our_support.assign(lambda *our_none: NAME, VALUE)", node, NAME=node.target, VALUE=self.visit(node.value)
        )
