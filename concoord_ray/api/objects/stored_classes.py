"""Find this program's versions of the classes that an object stores, or that its methods declare as parameters.

A hint that Python has evaluated is a part of its class's version (``code_versions``). This module reads the others:
those in quotes, and those of a module with ``from __future__ import annotations``.
"""

from __future__ import annotations

import ast
import builtins
import importlib
import importlib.util
import typing
from collections.abc import Iterator
from contextlib import suppress
from types import FunctionType
from typing import Any

from concoord_ray.runtime.class_members import OnClass, functions_in
from concoord_ray.runtime.coroutines.source import lines_of_file, parse_file
from concoord_ray.runtime.packages.class_names import found_at, full_name_of
from concoord_ray.runtime.pickling.interface.classes import goes_by_value, is_complete
from concoord_ray.runtime.safe_repr import annotations_of


def imported_class(full_name: str) -> type | None:
    """Return the class "module:Class" if this process has imported it, and sends it by value."""
    cls = found_at(*full_name.split(":", 1))
    return cls if isinstance(cls, type) and goes_by_value(cls) else None


def find_class(full_name: str) -> type | None:
    """Return this program's class "module:Class", which may need an import. None if it has none to send by value."""
    with suppress(ModuleNotFoundError):  # Another program has stored the values.
        importlib.import_module(full_name.partition(":")[0])
    return imported_class(full_name)


def hinted_classes(cls: type) -> dict[str, type]:
    """Return the user's classes in the hints of the parameters of a class's public methods, by "module:Class"."""
    members = (item for base in cls.__mro__ if goes_by_value(base) for item in vars(base).items())
    methods = (member for name, member in members if not name.startswith("_") or name.endswith("__"))
    hinted = (each for method in methods for function in functions_in(method) for each in _hinted_by(function))
    # The value of a parameter with a replicated class is a handle.
    plain = (each for each in hinted if not isinstance(vars(each).get("options"), OnClass))
    return {name: each for each in plain if (name := full_name_of(each)) and goes_by_value(each) and is_complete(each)}


def _hinted_by(function: FunctionType) -> Iterator[type]:
    hints: list[Any] = [hint for name, hint in annotations_of(function).items() if name != "return"]
    texts = set()  # An alias may refer to itself.
    for hint in hints:  # The loop appends to it.
        text = getattr(hint, "__forward_arg__", hint)
        if type(text) is str:
            hints += () if text in texts else _values_named_in(text, function)
            texts.add(text)
        elif (origin := typing.get_origin(hint)) is not None:
            hints += () if origin is typing.Literal else (origin, *typing.get_args(hint))
        elif isinstance(hint, type):
            yield hint


def _values_named_in(text: str, function: FunctionType) -> Iterator[Any]:
    """Yield the values of the names in a function's hint, and the hint's quoted parts. This evaluates nothing."""
    nodes = list(ast.walk(parse_file(text)))
    prefixes = [node.value for node in nodes if isinstance(node, ast.Attribute)]
    for node in nodes:
        if isinstance(node, ast.Constant):
            yield node.value
        elif isinstance(node, (ast.Name, ast.Attribute)) and node not in prefixes:
            name = ast.unparse(node)
            value = found_at(function.__module__, name)
            yield value if value is not None or name in vars(builtins) else _imported_for_hints(name, function)


def _imported_for_hints(name: str, function: FunctionType) -> Any:
    """Return what a function's file imports under a name, as after ``if TYPE_CHECKING``, if this process has it."""
    for node in ast.walk(parse_file("".join(lines_of_file(function.__code__)))):
        if isinstance(node, ast.ImportFrom):
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    package = function.__globals__.get("__package__")
                    with suppress(ImportError):  # A relative import outside of a package.
                        module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
                        return found_at(module, alias.name)
    return None
