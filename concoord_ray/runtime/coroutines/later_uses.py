"""Static analysis of which methods and attributes an async function may still use after one of its awaits.

A suspended frame continues with its old code after an upgrade. So the upgrade runs this analysis on each frame, and
refuses a new class that lacks a method that the frame will call. Methods that it has already called do not count, so
they may be renamed while calls are suspended in them. A *stop* is the syntax node at which a frame is suspended.
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator
from typing import Any, NamedTuple

from concoord_ray.runtime.coroutines.source import AsyncSource, FunctionNode
from concoord_ray.runtime.coroutines.syntax import mangled

_COMPREHENSIONS = ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp
#: The functions of asyncio that await the coroutines that they are given.
_AWAITING = frozenset({"create_task", "ensure_future", "gather", "shield", "wait_for"})


class Arguments(NamedTuple):
    """The shape of a call's arguments in the source."""

    n_positional: int
    keywords: tuple[str, ...]


class LaterUse(NamedTuple):
    """A use such as ``self.total``, ``self._ship(order)`` or ``Receipt(order)``."""

    variable: str
    #: Empty if the variable itself is called.
    attribute: str
    #: None unless it is a call without ``*`` and ``**``.
    arguments: Arguments | None
    #: Whether it is a call whose result is awaited, at once or by a function of asyncio.
    is_awaited: bool = False


@functools.lru_cache(maxsize=256)
def uses_after(source: AsyncSource, line: int | None) -> tuple[LaterUse, ...]:
    """Return the calls and attribute accesses that may follow the await on ``line``, or all of them if that is None."""
    function = source.parse()
    stop = None if line is None else _find_stop(function, line)
    later = function.body if stop is None else list(_parts_after(function, stop))
    nodes = [node for part in later for node in ast.walk(part)]
    # The await itself may call a function repeatedly, as ``wait_for(lambda: self._is_ready())`` does.
    awaited = [] if stop is None else list(ast.walk(stop))
    nodes += (node for part in awaited if isinstance(part, ast.Lambda) for node in ast.walk(part))
    # A nested function may be defined before the await, and called during or after it.
    # A nested function that the await calls directly is skipped, because its own frame is analysed more precisely.
    running = {node.func for node in awaited if isinstance(node, ast.Call)}
    names = {node.id for node in (*awaited, *nodes) if isinstance(node, ast.Name) and node not in running}
    for nested in ast.walk(function):
        if isinstance(nested, FunctionNode) and nested is not function and nested.name in names:
            nodes += ast.walk(nested)
    return tuple(dict.fromkeys(_accesses_in(nodes, source.class_name)))


def _accesses_in(nodes: list[ast.AST], class_name: str) -> Iterator[LaterUse]:
    """Yield a ``LaterUse`` for each called name in ``nodes``, and each required attribute of a name or ``super()``."""
    calls = {node.func: node for node in nodes if isinstance(node, ast.Call)}
    awaited = {operand for node in nodes for operand in _awaited_by(node)}
    updated = {node.target for node in nodes if isinstance(node, ast.AugAssign)}  # ``x.a += 1`` also reads ``a``.
    attributes = [node for node in nodes if isinstance(node, ast.Attribute)]
    # The function does not rely on an attribute that it assigns, or tests for as in ``hasattr(self, "total")``.
    optional = {node.attr for node in attributes if isinstance(node.ctx, ast.Store) and node not in updated}
    for call in calls.values():
        if isinstance(call.func, ast.Name):
            yield LaterUse(call.func.id, "", _arguments_of(call))  # Variable, attribute, and shape of the arguments.
            if call.func.id == "hasattr":
                optional.update(str(name.value) for name in call.args if isinstance(name, ast.Constant))
    for node in (node for node in attributes if node.attr not in optional):
        if isinstance(node.value, ast.Call) and ast.unparse(node.value) == "super()":
            yield LaterUse("super", mangled(node.attr, class_name), None)
        elif isinstance(node.value, ast.Name):
            arguments = _arguments_of(calls[node]) if node in calls else None
            # An upgrade checks that a method still accepts these arguments, and becomes async only if it is awaited.
            yield LaterUse(node.value.id, mangled(node.attr, class_name), arguments, calls.get(node) in awaited)


def _awaited_by(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the operand of an await, or the coroutines in a call such as ``gather(a(), *[b(x) for x in xs])``."""
    if isinstance(node, ast.Await):
        yield node.value
    elif isinstance(node, ast.Call) and getattr(node.func, "attr", getattr(node.func, "id", "")) in _AWAITING:
        for argument in node.args:
            yield getattr(argument.value, "elt", argument) if isinstance(argument, ast.Starred) else argument


def _arguments_of(call: ast.Call) -> Arguments | None:
    keywords = tuple(keyword.arg or "" for keyword in call.keywords)
    if "" in keywords or any(isinstance(argument, ast.Starred) for argument in call.args):
        return None
    return Arguments(len(call.args), keywords)


def _find_stop(function: FunctionNode, line: int) -> ast.AST | None:
    """Return the last await or yield that starts on a line, or else the head of its ``async with`` or ``async for``."""
    stops = [node for node in ast.walk(function) if isinstance(node, (ast.Await, ast.Yield, ast.YieldFrom))]
    if in_line := [node for node in stops if node.lineno == line]:
        return max(in_line, key=lambda node: (node.end_lineno, node.end_col_offset))
    for node in ast.walk(function):
        if isinstance(node, (ast.AsyncWith, ast.AsyncFor)):
            head = node.iter if isinstance(node, ast.AsyncFor) else node.items[0].context_expr
            if node.lineno <= line <= (head.end_lineno or 0):
                return head
    return None


def _parts_after(function: FunctionNode, stop: ast.AST) -> Iterator[ast.AST]:
    """Yield the parts of a function that may run after ``stop``, from the innermost block outwards.

    Once a ``return`` is unavoidable, only the enclosing ``except`` and ``finally`` clauses are still reachable.
    """
    parents = {child: parent for parent in ast.walk(function) for child in ast.iter_child_nodes(parent)}
    child = stop
    has_returned = False
    while child is not function:
        parent: Any = parents[child]
        if has_returned:
            parts = [*getattr(parent, "handlers", ()), *getattr(parent, "finalbody", ())]
        else:
            parts = _next_in(parent, child)
        yield from parts
        following = _following_siblings(parent, child)
        # A ``break`` or ``continue`` may skip the ``return``, and a handler may continue after an exception.
        may_jump = any(isinstance(node, (ast.Break, ast.Continue)) for part in following for node in ast.walk(part))
        if getattr(parent, "handlers", None) and child in parent.body:
            has_returned = False
        elif not may_jump and any(isinstance(part, ast.Return) for part in (child, *following)):
            has_returned = True
        child = parent


def _following_siblings(parent: ast.AST, child: ast.AST) -> list[Any]:
    """Return the nodes that follow ``child`` in its list, such as the statements of its block."""
    block = next((field for _, field in ast.iter_fields(parent) if type(field) is list and child in field), [child])
    return block[block.index(child) + 1 :]


def _next_in(parent: Any, child: ast.AST) -> list[Any]:
    """Return the children of ``parent`` that may run after ``child``, allowing for loops and exclusive branches."""
    children = list(ast.iter_child_nodes(parent))
    if isinstance(parent, (ast.For, ast.AsyncFor, ast.While)) and child not in parent.orelse:
        return [part for part in children if part is not getattr(parent, "iter", None)]  # The iterable runs only once.
    if isinstance(parent, _COMPREHENSIONS):
        first = parent.generators[0]
        return [*first.ifs, *(part for part in children if part is not first)]  # Likewise, the first iterable.
    if isinstance(parent, ast.If) and child is not parent.test:
        return _following_siblings(parent, child)
    if isinstance(child, (ast.ExceptHandler, ast.match_case)):
        return list(getattr(parent, "finalbody", ()))  # The other clauses are alternatives. Only ``finally`` follows.
    return children[children.index(child) + 1 :]
