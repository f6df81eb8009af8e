"""The source text of async functions, from which replicas compile them again.

A replica cannot read the user's files, so the text travels inside the function's bytecode, with the lines that
tracebacks show (``pickling.tracebacks``). Only an installed module, such as asyncio, is read on the replica.
"""

from __future__ import annotations
import __future__

import ast
import functools
import inspect
import linecache
import sys
import warnings
from types import CodeType
from typing import Any, NamedTuple

from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.class_members import nested_code

#: Identifies the last constant of bytecode that has its lines attached: ``(MARK, ((line number, text), ...))``.
MARK = "concoord source"
#: The line number under which the ``AsyncSource`` of an async function is attached.
WHOLE = 0

SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)


@stored("AsyncSource")
class AsyncSource(NamedTuple):
    """All that is needed to compile an async function."""

    file: str
    #: The number of the line with ``async def``, and the lines from there to the function's end.
    line: int
    text: str
    qualname: str
    #: The class by which private names such as ``__count`` are mangled; empty if there is none.
    class_name: str
    #: The variables of enclosing functions that the function uses.
    free_variables: tuple[str, ...]
    #: The flag of ``from __future__ import annotations``, or 0.
    future_flags: int

    @property
    def name(self) -> str:
        """The function's own name."""
        return self.qualname.rpartition(".")[2]

    def parse(self) -> ast.AsyncFunctionDef:
        """Return a new syntax tree, with the line numbers of the file."""
        # A string may have lines that are not indented, so the text cannot be dedented.
        is_indented = self.text[0].isspace()
        module = _parse("if True:\n" + self.text if is_indented else self.text)
        function = next(node for node in ast.walk(module) if isinstance(node, ast.AsyncFunctionDef))
        return ast.increment_lineno(function, self.line - function.lineno)

    def as_constant(self) -> tuple[str, tuple[tuple[int, Any], ...]]:
        """Return the constant that attaches this source, and each of its lines, to bytecode."""
        lines = enumerate(map(str.strip, self.text.split("\n")), self.line)
        return MARK, ((WHOLE, tuple(self)), *lines)


def has_source(code: CodeType) -> bool:
    """Return whether source lines are attached to bytecode."""
    last = code.co_consts[-1] if code.co_consts else None
    return type(last) is tuple and len(last) == 2 and type(last[0]) is str and last[0] == MARK


def has_async_code(code: CodeType) -> bool:
    """Return whether a function is async, or defines one that is."""
    return any(part.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR) for part in nested_code(code))


def is_imported(namespace: dict[str, Any]) -> bool:
    """Return whether these are the globals of an imported module, and not those of code that was sent."""
    return getattr(sys.modules.get(str(namespace.get("__name__"))), "__dict__", None) is namespace


def attached_source(code: CodeType) -> AsyncSource | None:
    """Return the source that is attached to the bytecode of an async function, if any."""
    fields = dict(code.co_consts[-1][1]).get(WHOLE) if has_source(code) else None
    return None if fields is None else AsyncSource(*fields)


def read_source(code: CodeType) -> AsyncSource | None:
    """Read an async function from its file. Return None if there is no file, or if it has another function there."""
    if not code.co_flags & inspect.CO_COROUTINE:
        return None
    # From Python 3.13 on, the interpreter keeps what was typed into it, apart from the files.
    lines = linecache.getlines(code.co_filename) or getattr(linecache, "_getlines_from_code", lambda _: [])(code)
    function = _async_functions("".join(lines)).get((code.co_name, code.co_firstlineno))
    if function is None or not _fits(function.node, code):
        return None
    return AsyncSource(
        file=code.co_filename,
        line=function.node.lineno,
        text="".join(lines[function.node.lineno - 1 : function.node.end_lineno]),
        qualname=function.qualname,
        class_name=function.class_name,
        free_variables=code.co_freevars,
        future_flags=code.co_flags & __future__.annotations.compiler_flag,
    )


class _FoundFunction(NamedTuple):
    node: ast.AsyncFunctionDef
    qualname: str
    class_name: str


def _parse(text: str) -> ast.Module:
    with warnings.catch_warnings():  # Python has given its SyntaxWarnings when it imported the file.
        warnings.simplefilter("ignore")
        return ast.parse(text)


@functools.lru_cache(maxsize=8)
def _async_functions(text: str) -> dict[tuple[str, int], _FoundFunction]:
    """Return the async functions of a file, by their ``co_name`` and ``co_firstlineno``."""
    try:
        todo: list[tuple[ast.AST, str, str]] = [(_parse(text), "", "")]
    except (SyntaxError, ValueError):  # The file is being edited.
        return {}
    by_place = {}
    while todo:
        node, prefix, class_name = todo.pop()
        if isinstance(node, ast.AsyncFunctionDef):
            first_line = node.decorator_list[0].lineno if node.decorator_list else node.lineno
            by_place[node.name, first_line] = _FoundFunction(node, prefix + node.name, class_name)
        if isinstance(node, ast.ClassDef):
            prefix += f"{node.name}."
            class_name = node.name
        elif isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            prefix += f"{node.name}.<locals>."
        todo += ((child, prefix, class_name) for child in ast.iter_child_nodes(node))
    return by_place


def _fits(function: ast.AsyncFunctionDef, code: CodeType) -> bool:
    """Return whether bytecode can have come from this text, or else the file was edited after it was imported.

    Compiling the text would not tell, since pytest and notebooks compile differently.
    """
    last_line = max(line or 0 for _, _, line in code.co_lines())
    awaited = [node for node in ast.walk(function) if isinstance(node, ast.Await)]
    called = {node.value.func for node in awaited if isinstance(node.value, ast.Call)}
    methods = {node.attr for node in called if isinstance(node, ast.Attribute) and not node.attr.startswith("__")}
    names = {name for part in nested_code(code) for name in part.co_names}
    return last_line <= (function.end_lineno or 0) and methods <= names
