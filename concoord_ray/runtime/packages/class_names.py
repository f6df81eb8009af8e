"""Name a class by its module and qualified name, so that the original and Ray's copies of it have the same name.

Ray copies a class when it sends it to a worker. The name goes into hashes, which must be equal in all processes.
"""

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
    value: Any = sys.modules.get(module) if isinstance(module, str) else None
    for name in qualname.split("."):
        value = getattr(value, name, None)
    return value


def full_name_of(code: Any) -> str:
    """Return "module:Outer.Inner" for a class or Ray's copy of it, or "" if that name does not identify the class."""
    module = code.__module__
    name = getattr(code, "__qualname__", code.__name__)
    in_module = found_at(module, name)
    # A worker has another script as ``__main__``, and may lack the module of a class that it has received.
    may_be_copy = "<locals>" not in name and (module == "__main__" or module not in sys.modules)
    if in_module is None and may_be_copy:
        return "" if issubclass(type(code), TypeVar) else name_of(code)
    return f"{module}:{name}" if in_module is code else ""


def name_of(code: Any) -> str:
    """Return "module:Outer.Inner" for a class or function. The name of an enclosing function is left out."""
    if issubclass(type(code), TypeVar):
        return str(code.__name__)  # Its copies have another module.
    name = code.__qualname__
    if "." not in name and issubclass(type(code), type) and found_at(code.__module__, name) is None:
        if code not in _copies:
            _name_copies(code.__module__)
        # The search misses compiled classes and takes milliseconds, so cache the failure too.
        name = _copies.setdefault(code, name)
    return f"{code.__module__}:{name.rpartition('<locals>.')[2]}"


def _name_copies(module: str) -> None:
    """Reconstruct the qualified names of Ray's copies of a module's classes.

    Ray's copy of ``Outer.Inner`` is just called ``Inner``, so this looks for the class that has it as an attribute. The
    names are cached in ``_copies``.
    """
    # Read ``__module__`` without ``getattr``, since the metaclass of any class in the process may raise there.
    read_members = vars(type)["__dict__"].__get__
    classes = [cls for cls in all_classes() if read_members(cls).get("__module__") == module]
    outer_classes: dict[int, type] = {}
    for cls in classes:
        for name, inner in vars(cls).items():
            if issubclass(type(inner), type) and name == inner.__name__ and inner is not cls:
                outer_classes[identity(inner)] = cls
    for cls in classes:
        names = [cls.__qualname__]
        outer = outer_classes.get(identity(cls))
        while outer is not None and outer.__qualname__ not in names:  # Two classes may have each other as attributes.
            names.append(outer.__qualname__)
            outer = outer_classes.get(identity(outer))
        _copies[cls] = ".".join(reversed(names))


def all_classes() -> list[type]:
    """Return all classes of this process."""
    classes: list[type] = [object]
    seen = {identity(object)}
    for base in classes:  # The loop appends to it.
        subclasses: list[type] = type.__subclasses__(base)
        subclasses = [cls for cls in subclasses if identity(cls) not in seen]
        seen.update(map(identity, subclasses))
        classes.extend(subclasses)
    return classes
