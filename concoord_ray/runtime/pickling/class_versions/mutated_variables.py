"""Fingerprint the initial values of the globals and class attributes that a class's own code mutates.

A version covers only the type of such a variable, since it may be a counter or a cache that differs in each process.
But it may also be a table that the user has edited. It counts as unedited if either its present value or its
**definition** is the same. The definition is the statements of its module or class that mention it, and what they use.
"""

from __future__ import annotations

import ast
import builtins
import contextlib
import linecache
import sys
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from concoord_ray.interpreter.cpython.variable_uses import changed_by
from concoord_ray.protocol.checksums import hash_text
from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.runtime.coroutines.source import SCOPES, parse_file
from concoord_ray.runtime.pickling.class_versions.bytecode import variables_of
from concoord_ray.runtime.pickling.class_versions.code_digests import FULL_BUDGET, digest
from concoord_ray.runtime.pickling.class_versions.code_fingerprints import (
    fingerprints_of,
    is_library_function,
    syntax_text,
)
from concoord_ray.runtime.pickling.class_versions.code_versions import code_used_by, codes_in, mutated_members
from concoord_ray.runtime.pickling.class_versions.sent_by_value import goes_by_value

_CONTAINERS = (dict, list, set)


class MutatedVariable(NamedTuple):
    """A variable that the code mutates."""

    fingerprints: tuple[bytes, ...]
    #: Whether the unedited variable has the same value in every process. ``fingerprint_of_digest`` then matches.
    is_table: bool


def fingerprint_of_digest(full_name: str, of_value: bytes) -> bytes:
    """Return a variable's fingerprint from the digest of its initial value, which the replicas always store."""
    return hash_text(full_name + of_value.hex())


def mutated_variables(cls: type) -> dict[str, MutatedVariable]:
    """Return the variables whose values a class's version omits, by names such as "shop:PRICES" or "shop:Till.fees"."""
    found = {}
    covered = set()  # A function that only reads a global puts its value into the version.
    for code in code_used_by(cls):
        if type(code) is FunctionType and not is_library_function(code):
            for name, value in variables_of(code).globals.items():
                full_name = f"{code.__globals__.get('__name__')}:{name}"
                if name not in changed_by(code.__code__):
                    covered.add(full_name)
                elif full_name not in found:
                    found[full_name] = _describe(full_name, value, *_find_global(code, name, value))
        elif issubclass(type(code), type):
            for name in mutated_members(code):
                full_name = f"{code.__module__}:{code.__qualname__}.{name}"
                found[full_name] = _describe(full_name, vars(code)[name], *_find_attribute(code, name))
    return {name: found[name] for name in sorted(found.keys() - covered) if found[name].fingerprints}


def _describe(full_name: str, value: Any, statements: list[ast.stmt], namespace: dict[str, Any]) -> MutatedVariable:
    """Describe a variable from its value, and from the statements that define it among the globals ``namespace``."""
    nodes = [node for statement in statements for node in ast.walk(statement)]
    values = [value] if type(value) in PLAIN_TYPES or isinstance(value, _CONTAINERS) else []
    texts = [fingerprint.hex() for each in values for fingerprint in _fingerprints_of_value(each)]
    used = _used_by(nodes, namespace)
    if statements and used is not None:
        texts += (syntax_text(statements) + fingerprint.hex() for fingerprint in _fingerprints_of_value(used))
    if len(statements) == 1:
        with contextlib.suppress(ValueError, TypeError):  # It is no literal.
            values.append(ast.literal_eval(getattr(statements[0], "value", "?") or ast.Constant(None)))
    # The value of an empty cache says what its process has put into it, and that of a call may differ each time.
    is_table = all(values) and not any(isinstance(node, ast.Call) for node in nodes) and all(map(_is_plain, values))
    digests = [digest(each, budget=FULL_BUDGET, seed=0) for each in values] if is_table else []
    fingerprints = [hash_text(full_name + text) for text in texts]
    fingerprints += (fingerprint_of_digest(full_name, each) for each in digests)
    return MutatedVariable(tuple(dict.fromkeys(fingerprints)), bool(digests))


def _fingerprints_of_value(value: Any) -> tuple[bytes, ...]:
    return fingerprints_of(lambda: value)


def _is_plain(value: Any, levels: int = 8) -> bool:
    """Return whether a value consists of builtin types only, so that a replica's copy has the same digest."""
    if type(value) not in (*_CONTAINERS, tuple):
        return type(value) in PLAIN_TYPES
    return levels > 0 and all(_is_plain(item, levels - 1) for item in (value.items() if type(value) is dict else value))


def _used_by(nodes: list[ast.AST], namespace: dict[str, Any]) -> list[Any] | None:
    """Return the values of the globals that a definition reads. None if it reads another variable, which is unknown."""
    names = [node for node in nodes if isinstance(node, ast.Name)]
    assigned = {name.id for name in names if not isinstance(name.ctx, ast.Load)}
    assigned.update(node.arg for node in nodes if isinstance(node, ast.arg))
    attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    used = []
    for name in sorted({name.id for name in names} - assigned):
        if name not in namespace and not hasattr(builtins, name):
            return None
        value = namespace.get(name)
        if type(value) is ModuleType and goes_by_value(value):
            value = [vars(value)[attribute] for attribute in sorted(attributes & vars(value).keys())]
        used.append(value)
    return used


def _find_global(function: FunctionType, name: str, value: Any) -> tuple[list[ast.stmt], dict[str, Any]]:
    """Return the definition of a function's global, and the globals of the module that has it."""
    for file, namespace in _modules_with(function, name, value):
        if statements := _definition(_parsed(file).body, name):
            return statements, namespace
    return [], {}


def _modules_with(function: FunctionType, name: str, value: Any) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the file and the globals of a function, and then of each module from which it may have imported a value."""
    yield function.__code__.co_filename, function.__globals__
    for module in list(sys.modules.values()) if isinstance(value, _CONTAINERS) else ():
        if type(module) is ModuleType and vars(module).get(name) is value and goes_by_value(module):
            yield str(vars(module).get("__file__")), vars(module)


def _find_attribute(cls: type, name: str) -> tuple[list[ast.stmt], dict[str, Any]]:
    """Return the definition of a class attribute, and the globals of the class's module."""
    method = next(code for member in vars(cls).values() for code in codes_in(member) if name in changed_by(code))
    for node in ast.walk(_parsed(method.co_filename)):
        if not isinstance(node, ast.ClassDef) or node.name != cls.__name__:
            continue
        if node.lineno <= method.co_firstlineno <= (node.end_lineno or 0):
            # The definition may read variables of an enclosing function, which could pass for globals.
            module = None if "<locals>" in cls.__qualname__ else sys.modules.get(cls.__module__)
            return _definition(node.body, name), getattr(module, "__dict__", {})
    return [], {}


def _definition(body: list[ast.stmt], name: str) -> list[ast.stmt]:
    """Return the statements that assign to a name or fill it in. Empty if none assigns to it."""
    statements = [statement for statement in body if not isinstance(statement, SCOPES) and _writes(statement, name)]
    nodes = (node for statement in statements for node in ast.walk(statement))
    is_assigned = any(isinstance(node, ast.Name) and node.id == name and type(node.ctx) is ast.Store for node in nodes)
    return statements if is_assigned else []


def _writes(statement: ast.stmt, name: str) -> bool:
    """Return whether a statement assigns to a name or to one of its items, or calls a method of it."""
    for node in ast.walk(statement):
        is_store = isinstance(node, (ast.Name, ast.Subscript)) and not isinstance(node.ctx, ast.Load)
        is_method_call = isinstance(node, ast.Expr) and isinstance(node.value, ast.Call)
        target: Any = node.value.func if is_method_call else node if is_store else None  # type: ignore[attr-defined]
        while isinstance(target, (ast.Subscript, ast.Attribute)):
            target = target.value
        if isinstance(target, ast.Name) and target.id == name:
            return True
    return False


def _parsed(file: str) -> ast.Module:
    linecache.checkcache(file)
    return parse_file("".join(linecache.getlines(file)))
