"""Name a class by its module and qualified name, so that the original and Ray's copies of it have the same name."""

from __future__ import annotations

import sys
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from concoord_ray.runtime.safe_repr import identity

#: The reconstructed qualified names of classes that cannot be found in their module. They are needed because Ray's copy
#: of ``Outer.Inner`` is just called ``Inner``.
_copies: WeakKeyDictionary[type, str] = WeakKeyDictionary()


def found_at(module: object, qualname: str) -> Any:
    """Look up ``qualname`` in a module that is already imported. Return None if either does not exist."""
    found: Any = sys.modules.get(module) if isinstance(module, str) else None
    for name in qualname.split("."):
        found = getattr(found, name, None)
    return found


def full_name_of(code: Any) -> str:
    """Return the ``Version.full_name`` of a class. Ray's copy of a class gets the name of the original."""
    module = code.__module__
    name = getattr(code, "__qualname__", code.__name__)
    found = found_at(module, name)
    if found is None and "<locals>" not in name and (module == "__main__" or module not in sys.modules):
        return "" if issubclass(type(code), TypeVar) else name_of(code)
    return f"{module}:{name}" if found is code else ""


def name_of(code: Any) -> str:
    """Return "module:Outer.Inner" for a class or function. The name of an enclosing function is left out."""
    if issubclass(type(code), TypeVar):
        return str(code.__name__)  # Its copies have another module.
    name = code.__qualname__
    if "." not in name and issubclass(type(code), type) and found_at(code.__module__, name) is None:
        if code not in _copies:
            _name_copies(code.__module__)
        name = _copies.get(code, name)
    return f"{code.__module__}:{name.rpartition('<locals>.')[2]}"


def _name_copies(module: str) -> None:
    """Reconstruct the qualified names of Ray's copies of a module's classes.

    Ray's copy of ``Outer.Inner`` is just called ``Inner``, so this looks for the class that has it as an attribute.
    """
    todo = [object]
    seen = {identity(object)}
    for base in todo:  # The loop appends to it.
        new = [each for each in type.__subclasses__(base) if identity(each) not in seen]
        seen.update(map(identity, new))
        todo.extend(new)
    # These are all classes of the process, and a metaclass may raise when it is asked for an attribute.
    classes = [each for each in todo if vars(type)["__dict__"].__get__(each).get("__module__") == module]
    outer: dict[int, type] = {}
    for each in classes:
        for name, inner in vars(each).items():
            if issubclass(type(inner), type) and name == inner.__name__ and inner is not each:
                outer[identity(inner)] = each
    for each in classes:
        names = [each.__qualname__]
        at = outer.get(identity(each))
        while at is not None and at.__qualname__ not in names:
            names.append(at.__qualname__)
            at = outer.get(identity(at))
        _copies[each] = ".".join(reversed(names))
