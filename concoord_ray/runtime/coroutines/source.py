"""The source text of async functions and generators, which replicas recompile into a picklable form (``compiler``).

A replica cannot read the user's files, so the text is attached to the function's bytecode as a constant, with the lines
that tracebacks show (``pickling.tracebacks``). Only installed modules, such as asyncio, are read on the replica.

A file may have been edited since it was imported. So a text is accepted only if it compiles to the function's bytecode.
"""

from __future__ import annotations
import __future__

import ast
import functools
import importlib
import inspect
import linecache
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator
from types import CodeType
from typing import Any, NamedTuple

from concoord_ray.interpreter.cpython.code_objects import RESUMABLE, comparison_key, nested_code
from concoord_ray.protocol.tags import stored

#: Identifies the last constant of bytecode that has its lines attached: ``(MARK, ((line number, text), ...))``.
MARK = "concoord source"
#: The line number under which the ``AsyncSource`` of an async function is attached.
FULL_SOURCE_LINE = 0
#: A key in the globals of functions that an upgrade has replaced, and that suspended calls or stored values still use.
#: Its value is the id of the current code with which those functions share their unchanged helpers.
OLDER = "__concoord_older__"

SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)
FunctionNode = ast.FunctionDef | ast.AsyncFunctionDef


@stored("AsyncSource")
class AsyncSource(NamedTuple):
    """All that is needed to compile an async function or a generator."""

    file: str
    #: The number of the line with ``def``, and the lines from there to the function's end.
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
        """The function's unqualified name."""
        return self.qualname.rpartition(".")[2]

    def parse(self) -> FunctionNode:
        """Return a new syntax tree, with the line numbers of the file."""
        # A string may have lines that are not indented, so the text cannot be dedented.
        is_indented = self.text[0].isspace()
        module = _parse("if True:\n" + self.text if is_indented else self.text)
        function = next(node for node in ast.walk(module) if isinstance(node, FunctionNode))
        return ast.increment_lineno(function, self.line - function.lineno)

    def as_constant(self) -> tuple[str, tuple[tuple[int, Any], ...]]:
        """Return the constant that attaches this source, and each of its lines, to bytecode."""
        lines = enumerate(map(str.strip, self.text.split("\n")), self.line)
        return MARK, ((FULL_SOURCE_LINE, tuple(self)), *lines)


def has_source(code: CodeType) -> bool:
    """Return whether source lines are attached to bytecode."""
    last = code.co_consts[-1] if code.co_consts else None
    return type(last) is tuple and len(last) == 2 and type(last[0]) is str and last[0] == MARK


def has_async_code(code: CodeType) -> bool:
    """Return whether a function is async, or defines one that is."""
    return any(part.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR) for part in nested_code(code))


def needs_source(code: CodeType) -> bool:
    """Return whether a function is async or a generator, or defines such a function."""
    return any(map(is_resumable, nested_code(code)))


def is_resumable(code: CodeType) -> bool:
    """Return whether bytecode is that of an ``async def``, or of a ``def`` with a ``yield``."""
    return bool(code.co_flags & RESUMABLE) and not code.co_name.startswith("<")


def is_imported(namespace: dict[str, Any]) -> bool:
    """Return whether these are the globals of an imported module, and not of code that was sent by value."""
    return getattr(sys.modules.get(str(namespace.get("__name__"))), "__dict__", None) is namespace


def attached_source(code: CodeType) -> AsyncSource | None:
    """Return the source that is attached to the bytecode of an async function, if any."""
    fields = dict(code.co_consts[-1][1]).get(FULL_SOURCE_LINE) if has_source(code) else None
    return None if fields is None else AsyncSource(*fields)


def lines_of_file(code: CodeType) -> list[str]:
    """Return the lines of a function's file or notebook cell, or an empty list if it has neither."""
    # From Python 3.13 on, the interpreter caches interactive input separately from files.
    return linecache.getlines(code.co_filename) or getattr(linecache, "_getlines_from_code", lambda _: [])(code)


def read_source(code: CodeType) -> AsyncSource | None:
    """Read an async function or a generator from its file. Return None if no text there gives the same bytecode."""
    return find_source(code) if is_resumable(code) else None


def find_source(code: CodeType) -> AsyncSource | None:
    """Read any function with a name from its file. Return None if no text there gives the same bytecode."""
    lines = lines_of_file(code)
    text = "".join(lines)
    # The function may have moved in its file, and ``%autoreload`` renumbers lines. So try the nearest candidates first.
    same_named = _functions(text).get(code.co_name, [])
    for function in sorted(same_named, key=lambda function: abs(function.line - code.co_firstlineno)):
        source = AsyncSource(
            file=code.co_filename,
            line=function.line,
            text="".join(lines[function.line - 1 : function.last_line]),
            qualname=function.qualname,
            class_name=function.class_name,
            free_variables=code.co_freevars,
            future_flags=code.co_flags & __future__.annotations.compiler_flag,
        )
        try:  # Compile it as an import, a notebook or pytest would, and compare without line numbers.
            compiled = _compilations(source, function, _rewriter_of(code, text))
            if comparison_key(code) in map(comparison_key, compiled):
                return source
        except SyntaxError:  # For example, the candidate has different nonlocal variables.
            continue
    return None


class _FoundFunction(NamedTuple):
    line: int
    last_line: int | None
    qualname: str
    class_name: str
    #: The names imported by each unit that may have been compiled as a module: the file, the outermost statement
    #: around the function, or that statement's body, as in a cell of marimo.
    imports: list[list[str]]


def _parse(text: str) -> ast.Module:
    with warnings.catch_warnings():  # Python has given its SyntaxWarnings when it imported the file.
        warnings.simplefilter("ignore")
        return ast.parse(text)


def parse_file(text: str) -> ast.Module:
    """Return the syntax tree of a file's text. It is empty if the file is being edited, and has an error."""
    try:
        return _parse(text)
    except (SyntaxError, ValueError):
        return ast.Module([], [])


@functools.lru_cache(maxsize=8)
def _functions(text: str) -> dict[str, list[_FoundFunction]]:
    """Index all functions in a file's text by name, as candidates to compile and compare with a function's bytecode.

    Python compiles ``a.b()`` differently if ``a`` was imported in the same compilation. That may have covered the whole
    file, one top-level statement, or that statement's body (a marimo cell), so all three import lists are recorded.
    """
    module = parse_file(text)
    file_imports = list(_imports(module))
    todo: list[tuple[ast.AST, str, str, list[list[str]]]] = []
    for statement in module.body:
        body_imports = [name for part in ast.iter_child_nodes(statement) for name in _imports(part)]
        todo.append((statement, "", "", [file_imports, list(_imports(statement)), body_imports]))
    by_name: dict[str, list[_FoundFunction]] = {}
    for node, outer_prefix, outer_class, imports in todo:  # The loop appends to it.
        prefix = outer_prefix
        class_name = outer_class
        if isinstance(node, ast.ClassDef):
            prefix += f"{node.name}."
            class_name = node.name
        elif isinstance(node, FunctionNode):
            found = _FoundFunction(node.lineno, node.end_lineno, prefix + node.name, class_name, imports)
            by_name.setdefault(node.name, []).append(found)
            prefix += f"{node.name}.<locals>."
        children = (child for child in ast.iter_child_nodes(node) if not isinstance(child, ast.expr))
        todo += ((child, prefix, class_name, imports) for child in children)
    return by_name


def _imports(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.alias):
        yield node.asname or node.name.partition(".")[0]
    elif not isinstance(node, (*SCOPES, ast.expr)):
        for child in ast.iter_child_nodes(node):
            yield from _imports(child)


# Compiling a text, and comparing bytecode.

_Rewriter = Callable[[ast.Module], None] | None


def _compilations(source: AsyncSource, found: _FoundFunction, rewrite: _Rewriter) -> Iterator[CodeType]:
    """Yield a function's bytecode as an import would compile it, as a notebook would, and as ``%autoreload`` would.

    These differ, since Python compiles ``a.b()`` differently if ``a`` was imported, and marks some line breaks.
    """
    variables = source.free_variables
    for imports in found.imports:
        yield compile_inside(source.parse(), variables, source, imports, rewrite)
    yield compile_inside(_parse(ast.unparse(source.parse())).body[0], variables, source)


def _rewriter_of(code: CodeType, text: str) -> _Rewriter:
    """Return a function that rewrites ``assert`` as pytest does, if pytest has done that to this bytecode."""
    if not any("@pytest_ar" in part.co_names for part in nested_code(code)):
        return None
    rewriting = importlib.import_module("_pytest.assertion.rewrite")
    config = next((hook.config for hook in sys.meta_path if isinstance(hook, rewriting.AssertionRewritingHook)), None)
    return functools.partial(rewriting.rewrite_asserts, source=text.encode(), config=config)


def compile_inside(
    function: Any, variables: Iterable[str], source: AsyncSource, imports: Iterable[str] = (), rewrite: _Rewriter = None
) -> CodeType:
    """Compile a function's syntax tree in a synthetic copy of its original scope, and return its bytecode.

    An outer function makes ``variables`` free variables, and an outer class reproduces the mangling of private names.
    ``imports`` are the names that the original module imported, since Python compiles ``a.b()`` differently for them.
    ``rewrite`` applies pytest's rewriting of ``assert``, if the original had it.
    """
    function.name = "$inner"  # No user's name can collide with this. The real name is restored below.
    module: Any = ast.parse("class Outer:\n async def outer(): pass")
    (cls,) = module.body
    (outer,) = cls.body
    outer.args.args = [ast.arg(name) for name in sorted(variables)]
    outer.body = [function]
    prefix = "outer.<locals>.$inner"
    if source.class_name:
        cls.name = source.class_name
        prefix = f"{cls.name}.{prefix}"
    else:
        module.body = [outer]
    module.body += (ast.Import([ast.alias(name)]) for name in imports)
    ast.fix_missing_locations(module)
    with warnings.catch_warnings():  # Python 3.14 warns of a ``return`` in a ``finally``.
        warnings.simplefilter("ignore")
        if rewrite is not None:
            rewrite(module)
        module_code = compile(module, source.file, "exec", source.future_flags, dont_inherit=True)
    code = next(part for part in nested_code(module_code) if part.co_name == "$inner")
    renamed: CodeType = _renamed(code, prefix, source.qualname)
    return renamed.replace(co_name=source.name)


def _renamed(constant: Any, old: str, new: str) -> Any:
    """Replace the beginning of the qualified names in bytecode. Python 3.10 has them among the constants."""
    if type(constant) is str and constant.startswith(old):
        return new + constant.removeprefix(old)
    if type(constant) is not CodeType:
        return constant
    code = constant.replace(co_consts=tuple(_renamed(part, old, new) for part in constant.co_consts))
    if sys.version_info >= (3, 11):
        code = code.replace(co_qualname=_renamed(code.co_qualname, old, new))
    return code


def original_constants(code: CodeType) -> tuple[Any, ...]:
    """Return the constants of bytecode, without attached source lines."""
    return code.co_consts[:-1] if has_source(code) else code.co_consts
