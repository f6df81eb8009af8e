"""Recognize unchanged source, although a stored class uses a value that differs between processes.

A class with the default ``os.getpid()`` has other fingerprints in each worker. Its **source fingerprint** covers no
values. It hashes the text of the class's module, and of the user's modules that this imports.

An object's own class is not treated so, since a value that its methods read may be a price from the environment. Its
source fingerprint omits only the values of the classes in its type hints.
"""

from __future__ import annotations

import ast
import importlib.util
import linecache
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from weakref import WeakKeyDictionary

from concoord_ray.api.objects.stored_classes import hinted_classes
from concoord_ray.protocol.checksums import hash_text
from concoord_ray.protocol.deployments import Fingerprints
from concoord_ray.runtime.coroutines.source import parse_file
from concoord_ray.runtime.packages.class_names import found_at
from concoord_ray.runtime.pickling.interface.classes import (
    code_used_by,
    fingerprint_of_functions,
    fingerprints_without,
    goes_by_value,
    version_of,
)

#: The results of ``source_of_own``, each with the id of the version for which it holds.
_of_own: WeakKeyDictionary[type, tuple[bytes, Fingerprints]] = WeakKeyDictionary()


def source_of_stored(cls: type) -> Fingerprints:
    """Return the source fingerprint of a stored class; none if it is not in a module whose files can be read."""
    if found_at(cls.__module__, cls.__qualname__) is not cls or not goes_by_value(cls):
        return ()
    texts = _texts_reached_from(cls.__module__)
    if texts is None:
        return ()
    # The files may have been edited since their import, so the bytecode counts too.
    return (hash_text("\0".join([cls.__qualname__, fingerprint_of_functions(cls).hex(), *sorted(texts)])),)


def source_of_own(cls: type) -> Fingerprints:
    """Return the source fingerprints of an object's class; none if its version includes no hinted class."""
    version = version_of(cls) if goes_by_value(cls) else None
    if version is None or all(name == version.full_name for name, _ in version.uses):
        return ()
    if cls not in _of_own or _of_own[cls][0] != version.id:
        sources = {each: source for each in _hinted_in_version(cls) if (source := source_of_stored(each))}
        rest = fingerprints_without(cls, list(sources)) if sources else ()
        _of_own[cls] = version.id, tuple(hash_text(repr((each, sorted(sources.values())))) for each in rest)
    return _of_own[cls][1]


def _hinted_in_version(cls: type) -> list[type]:
    """Return the classes in a class's version that are hints of its parameters, or that only hints refer to."""
    of_parameters = hinted_classes(cls).values()
    used = code_used_by(cls)
    vertices = code_used_by(cls, follows_annotations=True)
    classes = (each for each in vertices if isinstance(each, type) and each not in cls.__mro__)
    return [each for each in classes if each in of_parameters or each not in used]


def _texts_reached_from(name: str) -> list[str] | None:
    """Return the texts of a module and of the user's modules that it imports, at any depth. None if one has no text."""
    texts = []
    names = [name]
    for module in map(sys.modules.get, names):  # The loop appends to the list.
        file = getattr(module, "__file__", None)
        if file is None and hasattr(module, "__path__"):  # A namespace package.
            continue
        linecache.checkcache(str(file))
        text = "".join(linecache.getlines(str(file)))
        if not text and not str(file).endswith("__init__.py"):
            return None
        texts.append(text)
        for imported in _imports_in(text, getattr(module, "__package__", None)):
            if imported not in names and imported in sys.modules and goes_by_value(sys.modules[imported]):
                names.append(imported)
    return texts


@lru_cache(maxsize=1024)
def _imports_in(text: str, package: str | None) -> tuple[str, ...]:
    """Return the names that may be modules which a file imports when it is run."""
    names = []
    for node in _executed_imports(parse_file(text)):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        else:
            with suppress(ImportError):  # A relative import outside of a package.
                module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
                names += [module, *(f"{module}.{alias.name}" for alias in node.names)]
    return tuple(names)


def _executed_imports(node: ast.AST) -> Iterator[ast.Import | ast.ImportFrom]:
    """Yield the imports outside of functions and ``if TYPE_CHECKING``. Only some processes have the other modules."""
    if isinstance(node, (ast.Import, ast.ImportFrom)):
        yield node
    elif not isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.expr)):
        is_for_hints = isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING")
        for child in getattr(node, "orelse", ()) if is_for_hints else ast.iter_child_nodes(node):
            yield from _executed_imports(child)
