"""Find the attribute, item or global through which a value is reached, so that an error message can name it.

The *culprit* is the value that made pickling fail, in an object's state or in a class being sent to the replicas.
"""

from __future__ import annotations

import contextlib
import gc
import linecache
from collections import deque
from collections.abc import Iterator
from itertools import takewhile
from types import FunctionType, ModuleType
from typing import Any, NamedTuple
from weakref import ReferenceType, WeakKeyDictionary, WeakValueDictionary

from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.runtime.class_members import functions_in
from concoord_ray.runtime.packages.installed import is_installed
from concoord_ray.runtime.pickling.class_versions.bytecode import variables_of
from concoord_ray.runtime.pickling.class_versions.code_versions import (
    code_used_by,
    received_version,
    sent_functions,
    used_part,
)
from concoord_ray.runtime.pickling.class_versions.sent_by_value import goes_by_value
from concoord_ray.runtime.pickling.cloudpickle_private import has_class_id, slot_names
from concoord_ray.runtime.pickling.value_parts import is_long_text
from concoord_ray.runtime.safe_repr import identity, type_name

#: An error shows this many characters from each end of a long path.
_SHOWN_CHARACTERS = 100


class Variable(NamedTuple):
    """A global, a class attribute, a parameter default or a closure variable."""

    #: Its description in an error message, such as "the global 'LOCK' of the module shop".
    description: str
    #: The expression for it, such as "LOCK".
    name: str
    value: Any


def variables_used_by(cls: type) -> Iterator[Variable]:
    """Yield the variables that are sent with a class or with the code that it uses, to search them for a culprit."""
    modules: set[ModuleType] = set()  # The modules whose globals were already yielded.
    for code in code_used_by(cls):
        if type(code) is FunctionType:
            variables = variables_of(code)
            yield from _globals(str(code.__globals__.get("__name__")), variables.globals, code.__qualname__, modules)
            for name, value in variables.bound.items():  # Parameter defaults and closure variables.
                yield Variable(f"the variable {name!r} of {code.__module__}.{code.__qualname__}", name, value)
        elif issubclass(type(code), type):
            for name, value in vars(code).items():
                path = f"{code.__qualname__}.{name}"
                yield Variable(f"the attribute {path} of the module {code.__module__}", path, value)


def _globals(module: str, values: dict[str, Any], user: str, seen: set[ModuleType]) -> Iterator[Variable]:
    """Yield the globals that the function named ``user`` uses, including indirect ones such as ``settings.LOCK``."""
    for name, value in values.items():
        if type(value) is not ModuleType:
            yield Variable(f"the global {name!r} of the module {module}, which {user} uses,", name, value)
        elif goes_by_value(value) and value not in seen:
            seen.add(value)
            yield from _globals(value.__name__, used_part(value), user, seen)


def where_used(cls: type, culprit: Any) -> str:
    """Return a phrase for an error message that names the variable through which a class refers to ``culprit``."""
    if type(culprit) is ReferenceType and issubclass(type(culprit()), (WeakKeyDictionary, WeakValueDictionary)):
        culprit = culprit()  # A weak dictionary has a weak reference to itself in the defaults of a callback.
    kind = type_name(type(culprit))
    for variable, path in _search(list(variables_used_by(cls)), culprit):
        if path == variable.name:
            return f"{variable.description} is a {kind}"
        return f"{variable.description} has a {kind} at {path}"
    return f"it refers to a {kind}"


def decorator_error(cls: type, culprit: Any) -> TypeError | None:
    """Return an error that blames a library's decorator for holding ``culprit``, or None if no decorator holds it.

    The user never wrote the decorator's closure variables, so the error quotes the ``@`` lines of the method instead.
    """
    for wrapper in sent_functions(cls):
        function = next(functions_in(wrapper))  # The innermost wrapped function.
        if function is wrapper or not is_installed(wrapper.__code__.co_filename):
            continue
        captured = [value for value in variables_of(wrapper).bound.values() if value is not function]
        # Search their classes too: a class that the decorator defines is sent by value, with its methods' closures.
        variables = [Variable("", "", value) for value in (*captured, *map(type, captured))]
        if any(_search(variables, culprit, skipped=function)):
            code = function.__code__  # Its first line is that of its first decorator.
            lines = map(str.strip, linecache.getlines(code.co_filename)[code.co_firstlineno - 1 :])
            written = " or ".join(takewhile(lambda line: line.startswith("@"), lines))
            return TypeError(
                f"{function.__qualname__} cannot go to replicas: its decorator "
                f"{written or 'from ' + wrapper.__globals__['__name__']} keeps a {type_name(type(culprit))} that "
                f"pickle cannot copy. Move the decorator to the function that calls the object, or to a helper in an "
                f"installed package."
            )
    return None


def path_to(instance: Any, culprit: Any) -> str:
    """Return the shortest expression that leads from an object to ``culprit``, such as "self.jobs[3]"; else "self"."""
    roots = [Variable("", "self", instance), Variable("", "type(self)", type(instance))]
    return next((path for _, path in _search(roots, culprit)), "self")


def _search(roots: list[Variable], culprit: Any, skipped: Any = None) -> Iterator[tuple[Variable, str]]:
    """Search breadth-first, never entering ``skipped``, and yield (root, path) for each path found to ``culprit``."""
    seen = {identity(skipped), *(identity(root.value) for root in roots)}
    todo = deque((root, root.name, root.value) for root in roots)
    while todo:
        root, path, parent = todo.popleft()
        if parent is culprit:
            yield root, path
        for accessor, part in references_of(parent):
            if identity(part) not in seen:
                seen.add(identity(part))
                todo.append((root, _shortened(path + accessor), part))


def _shortened(path: str) -> str:
    is_short = len(path) <= 2 * _SHOWN_CHARACTERS
    return path if is_short else f"{path[:_SHOWN_CHARACTERS]} ... {path[-_SHOWN_CHARACTERS:]}"


def came_by_value(cls: type) -> bool:
    """Return whether this process has received or sent a class by value."""
    return received_version(cls) is not None or has_class_id(cls)


def references_of(parent: Any) -> Iterator[tuple[str, Any]]:
    """Yield (accessor, value) for everything that an object refers to, such as (".jobs", []). Runs no user code."""
    kind = type(parent)
    yield from _items_of(parent)
    if kind.__module__ in ("builtins", "itertools") and hasattr(kind, "__next__"):  # It may wrap another iterator.
        yield from (("", value) for value in gc.get_referents(parent) if hasattr(type(value), "__next__"))
    if kind is FunctionType:
        for name, cell in zip(parent.__code__.co_freevars, parent.__closure__ or (), strict=True):
            yield from ((f".<{name}>", value) for value in gc.get_referents(cell))  # An unset cell has no referent.
    yield from attributes_of(parent)


def _items_of(parent: Any) -> Iterator[tuple[str, Any]]:
    """Yield (accessor, value) for the keys and items of a builtin container, bypassing any overridden methods."""
    kind = type(parent)
    if issubclass(kind, dict):
        for key, value in dict.items(parent):
            shown_key = repr(key) if type(key) in PLAIN_TYPES and not is_long_text(key) else f"<{type_name(type(key))}>"
            yield f"[{shown_key}]", value
            yield ".keys()", key
    for sequence in (list, tuple, deque):
        if issubclass(kind, sequence):
            yield from ((f"[{index}]", item) for index, item in enumerate(sequence.__iter__(parent)))
    for set_type in (set, frozenset):
        if issubclass(kind, set_type):
            yield from (("{...}", member) for member in set_type.__iter__(parent))


def attributes_of(parent: Any) -> Iterator[tuple[str, Any]]:
    """Yield (accessor, value) for the attributes in an object's ``__dict__`` and slots."""
    kind = type(parent)
    # The attributes of a module or an installed class are never pickled, and would lead the search all over the heap.
    is_searched = came_by_value(parent) if issubclass(kind, type) else kind is not ModuleType
    if is_searched:
        with contextlib.suppress(AttributeError):  # It has no ``__dict__``.
            yield from ((f".{name}", value) for name, value in object.__getattribute__(parent, "__dict__").items())
    for name in slot_names(kind):
        with contextlib.suppress(AttributeError):  # Not set.
            yield f".{name}", object.__getattribute__(parent, name)
