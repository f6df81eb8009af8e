"""Hash the code of functions, so that a ``durable_map`` notices an edit, and nothing else.

Code has up to two hashes: of its syntax, which is the same under every Python, and of its bytecode, for code whose text
is unavailable or out of date. Comments, docstrings, type hints and line numbers count for neither.
"""

from __future__ import annotations

import ast
import dis
import linecache
import sys
import warnings
from collections.abc import Iterator
from types import CodeType
from typing import Any

from concoord_ray.runtime.class_members import nested_code
from concoord_ray.runtime.pickling.sampled_walk import hash_tokens

_IGNORED_FIELDS = frozenset({"annotation", "returns", "kind", "type_comment"})
_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


def hashes_of_code(parts: list[CodeType | str]) -> dict[str, bytes]:
    """Return the hashes of a sequence of functions and names, by kind. The code is the same if any hash is."""
    files = {name: _SourceFile(name) for name in {part.co_filename for part in parts if not isinstance(part, str)}}
    forms = {
        f"bytecode {sys.version_info.minor}": [part if isinstance(part, str) else _steps(part) for part in parts],
        "syntax": [part if isinstance(part, str) else files[part.co_filename].syntax_of(part) for part in parts],
    }
    return {kind: hash_tokens([ascii(form).encode()]) for kind, form in forms.items() if all(form)}


def _steps(code: CodeType) -> list[Any]:
    """Return a function's parameters and instructions, with constants by value, since a docstring renumbers them."""
    steps: list[Any] = [code.co_argcount, code.co_kwonlyargcount, getattr(code, "co_exceptiontable", b"")]
    for step in dis.get_instructions(code):
        operand = code.co_consts[step.arg or 0] if step.opcode in dis.hasconst else step.argval
        if type(operand) is CodeType:
            operand = _steps(operand)
        steps.append((step.opname, sorted(map(ascii, operand)) if type(operand) is frozenset else operand))
    return steps


class _SourceFile:
    """The functions in the current text of a file, or of a notebook's cell."""

    def __init__(self, name: str) -> None:
        linecache.checkcache(name)
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # The import has reported them.
                tree = ast.parse("".join(linecache.getlines(name)))
                self._compiled = set(nested_code(compile(tree, name, "exec", dont_inherit=True)))
        except (SyntaxError, ValueError):  # The file is being edited.
            tree, self._compiled = ast.parse(""), set()
        self._definitions: dict[int, list[_Definition]] = {}  # By their first line.
        for node in ast.walk(tree):
            if isinstance(node, _Definition):
                first = getattr(node, "decorator_list", None) or [node]
                self._definitions.setdefault(first[0].lineno, []).append(node)

    def syntax_of(self, code: CodeType) -> list[Any]:
        """Return a function's syntax. It is empty if the file has been edited since, or the line has two functions."""
        found = self._definitions.get(code.co_firstlineno, [])
        return list(_tokens(found[0])) if len(found) == 1 and code in self._compiled else []


def _tokens(node: Any) -> Iterator[Any]:
    """Yield a syntax tree in prefix order. Empty fields are left out, since later versions of Python add some."""
    if isinstance(node, list):
        children = [child for child in node if not _is_docstring(child)]
        yield len(children)
        for child in children:
            yield from _tokens(child)
    elif isinstance(node, ast.AST):
        yield type(node).__name__
        for name, value in ast.iter_fields(node):
            if name not in _IGNORED_FIELDS and value not in (None, []):
                yield name
                yield from _tokens(value)
    else:
        yield node


def _is_docstring(node: Any) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
