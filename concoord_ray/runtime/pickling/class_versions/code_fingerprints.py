"""Recognize code that its author has not changed, although its ``Version.id`` differs.

An id hashes bytecode, and what libraries derive from a class. So a docstring, a patch of Python or an update of a
library may change it. Ids are stored, so that rule is frozen. A **fingerprint** hashes the same graph of code, but only
what the user wrote. Each way to read a function gives one, because a process may lack the source, or have another
compiler. Equal fingerprints mean equal code, so **two classes are the same version if they share any fingerprint.**
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import linecache
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, lru_cache
from types import CodeType, FunctionType
from typing import Any

from typing_extensions import override

from concoord_ray.interpreter.cpython.code_objects import comparison_key, instructions_in_hex, nested_code
from concoord_ray.interpreter.cpython.variable_uses import changed_by
from concoord_ray.protocol.checksums import hash_text
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.class_members import functions_in
from concoord_ray.runtime.coroutines.source import attached_source, find_source, has_source
from concoord_ray.runtime.known_tools import is_beartype_wrapper
from concoord_ray.runtime.packages.class_names import name_of
from concoord_ray.runtime.pickling.class_versions.bytecode import variables_of
from concoord_ray.runtime.pickling.class_versions.code_versions import (
    CodeGraph,
    content_of,
    is_dispatcher,
    members_to_hash,
    sent_functions,
    used_globals,
)
from concoord_ray.runtime.pickling.class_versions.pydantic_models import has_schema
from concoord_ray.runtime.pickling.class_versions.sent_by_value import register_if_by_value
from concoord_ray.runtime.pickling.ray_types.ray_tasks import RemoteTask
from concoord_ray.runtime.safe_repr import type_name
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty

#: The attributes that some releases of pydantic give to every model. ``declarations_of`` covers what they say.
_OF_PYDANTIC = frozenset({"model_fields", "model_computed_fields"})
#: The methods that ``@dataclass`` generates, and the options of a class and of a field that decide what they do.
_OF_DATACLASS = frozenset(
    f"__{name}__" for name in ("init", "repr", "eq", "hash", "lt", "le", "gt", "ge", "setattr", "delattr")
)
_DATACLASS_OPTIONS = "init", "repr", "eq", "order", "unsafe_hash", "frozen"
_FIELD_OPTIONS = "name", "type", "default", "default_factory", "init", "repr", "hash", "compare", "metadata", "kw_only"
#: The options of a field of attrs, and the attributes that attrs derives from its fields.
_ATTRS_OPTIONS = (
    *("name", "alias", "type", "default", "converter", "validator", "on_setattr", "metadata"),
    *("init", "kw_only", "repr", "hash", "eq", "eq_key", "order", "order_key"),
)
_OF_ATTRS = frozenset({"__attrs_attrs__", "__attrs_own_setattr__", "__attrs_props__", "__match_args__"})

#: A way to read a function: returns the text to hash for its bytecode.
_Reader = Callable[[CodeType], str]
#: Returns the function and the options in the bytes of a ``RemoteTask``.
_TaskLoader = Callable[[bytes], tuple[Any, dict[str, Any]]]


def fingerprints_of(code: Any) -> tuple[bytes, ...]:
    """Return the fingerprints of a class or function, which cover all by-value code and constants that it uses."""
    return _fingerprints(code, (read_bytecode, _read_source))


def fingerprints_without(cls: type, omitted: Sequence[type]) -> tuple[bytes, ...]:
    """Return fingerprints of a class that cover only the names of the ``omitted`` classes."""
    return tuple(_WrittenGraph(cls, read, None, omitted=omitted).id_of(0) for read in (read_bytecode, _read_source))


def received_fingerprints(code: Any, load_task: _TaskLoader | None = None) -> tuple[bytes, ...]:
    """Return the fingerprints of an unpickled class or function, whose files may have been edited since it was sent.

    Without ``load_task``, which a replica lacks, Ray tasks count by their pickles, which have paths and line numbers.
    """
    return _fingerprints(code, (read_bytecode, _read_attached_lines), load_task)


def have_same_code(old: Any, new: Any) -> bool:
    """Return whether two unpickled classes or functions share a fingerprint."""
    return not set(received_fingerprints(old)).isdisjoint(received_fingerprints(new))


def exact_fingerprint(code: Any, load_task: _TaskLoader) -> bytes:
    """Return a fingerprint of an unpickled class that a docstring or another compiler changes if they change its id."""
    return _WrittenGraph(code, lambda part: instructions_in_hex(part) + read_bytecode(part), load_task).id_of(0)


def fingerprint_of_functions(cls: type) -> bytes:
    """Return a fingerprint of the functions that a class uses, without the values of their globals and defaults."""
    texts = {(function.__name__, read_bytecode(function.__code__)) for function in sent_functions(cls)}
    return hash_text(repr(sorted(texts)))


def _fingerprints(code: Any, readers: Iterable[_Reader], load_task: _TaskLoader | None = None) -> tuple[bytes, ...]:
    return tuple(dict.fromkeys(_WrittenGraph(code, read, load_task).id_of(0) for read in readers))


def is_library_function(function: FunctionType) -> bool:
    """Return whether a function is this package's, or a library's wrapper that carries the name of another function."""
    package = _package_of(function)
    is_wrapper = package != str(function.__module__).partition(".")[0]
    return package == PACKAGE or (is_wrapper and package in sys.modules and not register_if_by_value(package))


def _package_of(function: FunctionType) -> str:
    return str(function.__globals__.get("__name__")).partition(".")[0]


class _WrittenGraph(CodeGraph):
    """The graph of a version, in which each vertex is hashed as its author wrote it."""

    def __init__(
        self,
        root: Any,
        read: _Reader,
        load_task: _TaskLoader | None,
        *,
        is_task: bool = False,
        omitted: Sequence[type] = (),
    ) -> None:
        self._read = read
        self._omitted = omitted
        self._load_task = load_task
        super().__init__(root, is_task=is_task, follows_annotations=not is_task)

    @override
    def _graph_of_task(self, function: Any) -> CodeGraph:
        return _WrittenGraph(function, self._read, self._load_task, is_task=True, omitted=self._omitted)

    @override
    def _substitute(self, seen: dict[int, Any], value: Any) -> list[Any] | None:
        if any(value is cls for cls in self._omitted):
            return [name_of(value)]
        # These wrappers copy their function's docstring.
        if issubclass(type(value), cached_property):
            return [value.func]
        if type_name(type(value)) == f"{PACKAGE}.runtime.pickling.function_caches.CommandCache":
            return [value.__wrapped__, value.cache_parameters()]
        if issubclass(type(value), RemoteTask) and self._load_task is not None:
            # A task that cannot be loaded here, since it needs other modules, counts by its pickle.
            function, options = call_or_empty(self._load_task, value.code) or (None, None)
            if type(function) is FunctionType or isinstance(function, type):
                return [sorted(self._graph_of_task(function).reached_by(0)), options]
        return super()._substitute(seen, value)

    @override
    def _content_of(self, vertex: Any) -> list[Any]:
        if issubclass(type(vertex), type):
            return _class_content(vertex)
        if type(vertex) is not FunctionType or is_dispatcher(vertex) or is_beartype_wrapper(vertex):
            return content_of(vertex)
        variables = variables_of(vertex)
        attributes = sorted(vars(vertex).items())
        if is_library_function(vertex):  # Its closure has the user's function and the decorator's arguments.
            return [vertex.__code__.co_name, variables.bound, attributes]
        changed = changed_by(vertex.__code__)
        used = [
            (name, type(variables.globals[name]) if name in changed else value)
            for name, value in used_globals(vertex.__code__, vertex.__globals__).items()
        ]
        name = vertex.__qualname__.rpartition("<locals>.")[2]
        return [name, hash_text(self._read(vertex.__code__)), variables.bound, attributes, *used]


def _class_content(cls: type) -> list[Any]:
    """Return the values to hash for a class, without what ``@dataclass``, attrs and pydantic have derived from them."""
    members = members_to_hash(cls)
    if has_schema(cls):
        members = {name: member for name, member in members.items() if not _is_of_pydantic(name, member)}
    if "__dataclass_params__" in vars(cls):
        fields = vars(cls)["__dataclass_fields__"].values()
        # pydantic modifies the ``Field`` that is a default, and ``declarations_of`` covers it.
        options = [option for option in _FIELD_OPTIONS if option != "default" or not has_schema(cls)]
        members["__dataclass_fields__"] = [_options_of(field, options) for field in fields]
        members["__dataclass_params__"] = _options_of(vars(cls)["__dataclass_params__"], _DATACLASS_OPTIONS)
        members = {name: member for name, member in members.items() if not _is_generated(cls, name, member)}
    if "__attrs_attrs__" in vars(cls):
        generated = [name for name, member in members.items() if _is_of_attrs(name, member)]
        members = {name: member for name, member in members.items() if name not in generated}
        fields = vars(cls)["__attrs_attrs__"]
        members["__attrs_attrs__"] = [[getattr(field, name, None) for name in _ATTRS_OPTIONS] for field in fields]
        members["__attrs_props__"] = sorted(_OF_DATACLASS.intersection(generated))  # These show the class's options.
    names = sorted(members)
    return [name_of(cls), type(cls), cls.__bases__, names, *map(members.__getitem__, names)]


def _options_of(holder: Any, names: Iterable[str]) -> list[Any]:
    return [(name, option) for name in names if (option := getattr(holder, name)) is not dataclasses.MISSING]


def _is_of_pydantic(name: str, member: Any) -> bool:
    """Return whether pydantic has added a member to a class. A wrapper around the user's method is not such a one."""
    functions = list(functions_in(member))
    return all(_package_of(function) == "pydantic" for function in functions) if functions else name in _OF_PYDANTIC


def _is_of_attrs(name: str, member: Any) -> bool:
    """Return whether attrs has generated or added a member of a class."""
    if type(member) is not FunctionType:
        return name in _OF_ATTRS
    return member.__code__.co_filename.startswith("<attrs generated") or _package_of(member) == "attr"


def _is_generated(cls: type, name: str, member: Any) -> bool:
    """Return whether ``@dataclass`` has generated a member of a class."""
    if name == "__replace__":  # From Python 3.13 on.
        return getattr(member, "__module__", None) == "dataclasses"
    function = next(functions_in(member), None) if name in _OF_DATACLASS else None
    if function is None:
        return False
    if sys.version_info >= (3, 11):
        return function.__code__.co_qualname.startswith("__create_fn__.")
    return function.__code__.co_filename == "<string>" and hasattr(sys.modules.get(cls.__module__), "__file__")


# The ways to read a function.


def read_bytecode(code: CodeType) -> str:
    """Return a function's instructions, with each constant in place of its number, which a docstring may shift."""
    return _ordered_text((comparison_key(code), _signature(code)))


def _signature(code: CodeType) -> tuple[Any, ...]:
    return inspect.getargs(code), code.co_argcount, code.co_posonlyargcount


def _ordered_text(value: Any) -> str:
    """Return a repr in which sets are sorted."""
    if isinstance(value, frozenset):
        return f"{{{', '.join(sorted(map(_ordered_text, value)))}}}"
    return f"({', '.join(map(_ordered_text, value))})" if isinstance(value, (tuple, list)) else repr(value)


def _read_source(code: CodeType) -> str:
    """Return a function's syntax tree, which no compiler affects. Without the source, return its bytecode."""
    return source_in(code, code.co_filename) or read_bytecode(code)


@lru_cache(maxsize=4096)
def source_in(code: CodeType, file: str) -> str:
    """Return the syntax tree of a function in ``file``; empty if no text there compiles to its bytecode."""
    linecache.checkcache(file)
    source = attached_source(code) or find_source(code)
    if source is None:
        return ""
    function = source.parse()
    # Decorators and defaults count by their values. Type hints do not count.
    for argument in ast.walk(function.args):
        if isinstance(argument, ast.arg):
            argument.annotation = None
    function.args.defaults = []
    function.args.kw_defaults = []
    function.decorator_list = []
    function.returns = None
    return syntax_text(function)


def syntax_text(node: Any) -> str:
    """Return a syntax tree without its docstrings, as a text that is the same under every version of Python."""
    if isinstance(node, list):
        return f"[{', '.join(map(syntax_text, node))}]"
    if isinstance(node, ast.Constant):
        return hex(node.value) if type(node.value) is int else repr(node.value)
    if not isinstance(node, ast.AST):
        return repr(node)
    fields = dict(ast.iter_fields(node))
    if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
        body = node.body if ast.get_docstring(node) is None else node.body[1:]
        fields["body"] = [statement for statement in body if not isinstance(statement, ast.Pass)]
    # Later versions of Python add fields, which are empty for the same source.
    texts = (f"{name}={syntax_text(value)}" for name, value in fields.items() if value not in (None, []))
    return f"{type(node).__name__}({', '.join(texts)})"


def _read_attached_lines(code: CodeType) -> str:
    """Return the lines that were attached for tracebacks, with their positions, and the names and constants in use.

    No more of its source remains of a class that was stored without fingerprints. The lines are stripped, so this needs
    the columns that bytecode has from Python 3.11 on.
    """
    positions = getattr(CodeType, "co_positions", None)
    if positions is None or not has_source(code):
        return read_bytecode(code)
    parts = []
    for inner in nested_code(code):
        texts = dict(inner.co_consts[-1][1]) if has_source(inner) else {}
        columns: dict[int, int] = {}
        for line, _, column, end_column in positions(inner):
            if line and column is not None and end_column:
                columns[line] = min(column, columns.get(line, column))
        if not columns or not all(texts.get(line) for line in columns):
            return read_bytecode(code)
        lines = sorted((line - code.co_firstlineno, column, texts[line]) for line, column in columns.items())
        # The text may be of a file that was edited after its import, so the bytecode must agree with it.
        constants = frozenset(comparison_key(each) for each in inner.co_consts[:-1] if type(each) is not CodeType)
        parts.append((lines, constants, sorted(inner.co_names), _signature(inner)))
    return _ordered_text(parts)


def hashes_of_code(parts: list[CodeType | str]) -> dict[str, bytes]:
    """Hash a sequence of functions and names: by bytecode, and if possible by syntax, which no Python affects."""
    bytecode = [part if isinstance(part, str) else read_bytecode(part) for part in parts]
    syntax = [part if isinstance(part, str) else source_in(part, part.co_filename) for part in parts]
    forms = {f"bytecode {sys.version_info.minor}": bytecode, "syntax": syntax}
    return {kind: hash_text(repr(texts)) for kind, texts in forms.items() if all(texts)}
