"""Static checks of async methods, which run in the user's process so that ``@replicated`` can reject a class early.

Replicas recompile an async function from its source text to make it picklable while suspended (``compiler``). These
checks find the functions for which that would fail, and yield the sentences of the error message.
"""

from __future__ import annotations

import ast
import asyncio
import gc
import linecache
from collections.abc import Callable, Iterable, Iterator
from types import CodeType, FunctionType

from concoord_ray.errors import ConfigurationError
from concoord_ray.errors.advice import advice_on_patches
from concoord_ray.interpreter.cpython.code_objects import YIELDS, can_suspend, nested_code
from concoord_ray.interpreter.cpython.variable_uses import NameUses
from concoord_ray.runtime.class_members import functions_in, without_additions
from concoord_ray.runtime.coroutines.asyncio_private import failed_assumption
from concoord_ray.runtime.coroutines.compiler import compile_program
from concoord_ray.runtime.coroutines.frames import NO_SOURCE, NO_SOURCE_ADVICE
from concoord_ray.runtime.coroutines.source import (
    AsyncSource,
    attached_source,
    has_async_code,
    has_source,
    is_resumable,
    lines_of_file,
    read_source,
)
from concoord_ray.runtime.coroutines.syntax import Unsupported, nodes_in_scope
from concoord_ray.runtime.known_tools import is_async_cache, rewriter_of

_PRIMITIVES = asyncio.Event, asyncio.Lock, asyncio.Condition, asyncio.Semaphore, asyncio.Queue
_IN_A_TASK = "Do that in a function with @ray.remote, and write 'await task.remote(...)'"


def async_functions(cls: type, is_users: Callable[[FunctionType], bool]) -> list[FunctionType]:
    """Return the user-defined functions with async code among a class's methods and, transitively, their helpers.

    These are the functions to check. A helper is a function that a method names as a global or in its closure. Methods
    of other classes are left out: they might never run on a replica. ``is_users`` returns False for a library's code.
    """
    todo = [member for base in cls.__mro__ for member in without_additions(vars(base)).values()]
    reached: dict[FunctionType, None] = {}  # A set with a fixed order.
    for member in todo:  # The loop appends to it.
        if not (callable(member) or isinstance(member, (classmethod, property))):
            continue
        for function in functions_in(member):
            if function not in reached and is_users(function):
                reached[function] = None
                todo += (value for value in _named_by(function) if type(value) is FunctionType)
    return [function for function in reached if has_async_code(function.__code__)]


def _named_by(function: FunctionType) -> Iterator[object]:
    for code in nested_code(function.__code__):
        yield from map(function.__globals__.get, code.co_names)
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # The variable has no value yet.
            continue


def shared_primitives(cls: type, user_functions: Iterable[FunctionType]) -> Iterator[str]:
    """Yield a sentence for each asyncio primitive or ``alru_cache`` in a class attribute or a function's variable.

    Globals, closure variables and class attributes are stored with the code that all objects of the class share,
    whereas a task that waits in a lock, event or queue must belong to one object.
    """
    variables = {name: value for base in cls.__mro__ for name, value in vars(base).items()}
    for function in user_functions:
        names = NameUses(function.__code__).loaded_globals()
        variables |= {name: function.__globals__.get(name) for name in names}
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            # Record only primitives, or a decorator's variable of the same name could hide one. Unlike
            # ``cell_contents``, ``get_referents`` does not raise for an empty cell.
            if any(issubclass(type(value), _PRIMITIVES) for value in gc.get_referents(cell)):
                variables[name] = cell.cell_contents
    for name, value in variables.items():
        if is_async_cache(type(value)):
            yield (
                f"{name!r} has an alru_cache that all objects of {cls.__name__} would share, and the tasks in it "
                f"belong to one. Create it in __init__, as in: self.cached = alru_cache(function)."
            )
        elif issubclass(type(value), _PRIMITIVES):
            yield (
                f"{name!r} is an asyncio.{type(value).__name__} that all objects of {cls.__name__} would share, and a "
                f"call can wait only in its own object. Create it in __init__, as self.{name.lower()}."
            )


def check_asyncio(cls: type) -> None:
    """Raise ConfigurationError for a class that uses asyncio, if this process's asyncio has unexpected internals."""
    if failure := failed_assumption():
        advice = advice_on_patches(asyncio, asyncio.tasks) or "Update concoord_ray, or use an older Python."
        raise ConfigurationError(
            f"{cls.__name__} uses asyncio, whose internals in this process are not those that concoord_ray knows "
            f"({failure}). {advice} Classes without asyncio work."
        )


def with_its_file(function: FunctionType) -> CodeType:
    """Return a function's bytecode, with its module's filename restored if ``%autoreload`` has set "<string>"."""
    code = function.__code__
    file = function.__globals__.get("__file__")
    if code.co_filename != "<string>" or not isinstance(file, str):
        return code
    linecache.checkcache(file)
    moved = _with_filename(code, file)
    return moved if any(map(read_source, nested_code(moved))) else code


def _with_filename(code: CodeType, file: str) -> CodeType:
    constants = (_with_filename(part, file) if type(part) is CodeType else part for part in code.co_consts)
    return code.replace(co_filename=file, co_consts=tuple(constants))


def _has_source_file(code: CodeType) -> bool:
    linecache.checkcache(code.co_filename)
    return code.co_filename != "<string>" and bool(lines_of_file(code))


def source_mismatches(code: CodeType) -> Iterator[str]:
    """Yield a sentence for each function in ``code`` that must be recompiled, but no longer matches its source file."""
    if not _has_source_file(code):
        return  # Missing source is reported by other checks.
    for part in nested_code(code):
        # Replicas recompile the functions that await or yield. ``read_source`` is None if no text gives this bytecode.
        if is_resumable(part) and (can_suspend(part) or part.co_flags & YIELDS) and read_source(part) is None:
            yield _rewritten(part) or (  # Prefer to name a tool, such as beartype, that has rewritten the bytecode.
                f"The source text of {part.co_name} does not match the code that this process has: {part.co_filename}:"
                f"{part.co_firstlineno}. The file was edited after it was imported, or an import hook has changed the "
                f"code. Replicas compile the text, so reload the module or restart the program. If Python was "
                f"updated, first delete the folder __pycache__ beside that file, which has its old bytecode."
            )


def refusals(user_functions: Iterable[FunctionType], *, uses_asyncio: bool) -> Iterator[str]:
    """Yield a sentence for each await in these functions that cannot work.

    Without asyncio nothing can suspend a function, so it needs no source and may use any construct.
    """
    for function in user_functions:
        for code in nested_code(function.__code__):
            # The await in a comprehension is checked with the function around it.
            if can_suspend(code) and code.co_name not in ("<listcomp>", "<setcomp>", "<dictcomp>"):
                yield from _refusals_of(code, uses_asyncio=uses_asyncio)


def _refusals_of(code: CodeType, *, uses_asyncio: bool) -> Iterator[str]:
    """Yield the reasons why one function cannot be suspended: a thread, missing source, or unsupported syntax."""
    linecache.checkcache(code.co_filename)  # The file may have been edited since it was cached.
    source = attached_source(code) or read_source(code)  # Code that was sent by value carries its source.
    if source is not None:
        yield from _awaits_of_threads(source)  # ``run_in_executor``, which replicas never support.
    if not uses_asyncio:  # The function's class does not use asyncio, so its awaits have no future to wait for.
        return  # The function never suspends, so it needs no source and may use any syntax.
    where = f"{code.co_filename}:{code.co_firstlineno}"
    if code.co_name == "<genexpr>":
        yield f"A generator expression with an await cannot be suspended: {where}. Write a list comprehension."
    elif source is None:
        yield _no_source(code)
    else:
        yield from _unsupported(source)


def without_source(functions: Iterable[FunctionType]) -> Iterator[str]:
    """Yield a sentence for each of these functions that awaits, but has neither a file nor source already attached."""
    for function in functions:
        code = with_its_file(function)
        if can_suspend(code) and not (has_source(code) or _has_source_file(code) or read_source(code)):
            yield _no_source(code)


def _no_source(code: CodeType) -> str:
    where = f"{code.co_filename}:{code.co_firstlineno}"
    reason = f"{code.co_name} cannot be suspended, because it {NO_SOURCE}: {where}. {NO_SOURCE_ADVICE}."
    return _rewritten(code) or reason


def _rewritten(code: CodeType) -> str:
    """Return a sentence that names the tool that has rewritten this bytecode, or "" if no known tool has."""
    if (rewriter := rewriter_of(code)) is None:
        return ""
    tool, advice = rewriter
    return (
        f"{code.co_name} cannot be suspended, because {tool} has changed its code, and replicas compile its "
        f"source text: {code.co_filename}:{code.co_firstlineno}. {advice}."
    )


def _awaits_of_threads(source: AsyncSource) -> Iterator[str]:
    for statement in source.parse().body:
        for node in nodes_in_scope(statement):
            if isinstance(node, ast.Await) and isinstance(call := node.value, ast.Call):
                name = call.func.attr if isinstance(call.func, ast.Attribute) else ""
                if name == "run_in_executor":
                    where = f"{source.file}:{node.lineno}"
                    yield f"{source.qualname} awaits a thread: .{name}() at {where}. {_IN_A_TASK}."


def _unsupported(source: AsyncSource) -> Iterator[str]:
    try:
        compile_program(source)
    except Unsupported as error:
        yield (
            f"{source.qualname} cannot be suspended, because it has {error.construct}: {source.file}:{error.line}. "
            f"{error.advice}."
        )
