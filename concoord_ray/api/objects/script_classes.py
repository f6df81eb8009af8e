"""Tell an edit of a script's class from an unrelated class of the same name.

Every script is the module ``__main__``, so the name "__main__:Config" does not identify a class. The evidence is the
file that has defined each class, and the names of its fields and methods.
"""

from __future__ import annotations

import enum
import sys
from pathlib import PurePath

from concoord_ray.interpreter.cpython.variable_uses import directly_assigned_attributes
from concoord_ray.runtime.class_members import functions_in
from concoord_ray.runtime.pickling.interface.classes import constructor_fields, goes_by_value

#: The start of the full name of a script's class.
OF_SCRIPT = "__main__:"


class Relation(enum.Enum):
    """The relation of this script's class to a stored class with other code."""

    EDIT = enum.auto()
    UNRELATED = enum.auto()
    UNCLEAR = enum.auto()


def relation_of(local: type, held: type, *, defines_object: bool) -> Relation:
    """Compare this script's class with a stored one. ``defines_object`` says that the script has the object's class."""
    ours = _as_path(getattr(sys.modules["__main__"], "__file__", None))
    theirs = _script_of(held)
    if theirs is not None and theirs == ours:
        return Relation.EDIT
    old_names, new_names = _member_names(held), _member_names(local)
    if old_names and old_names.isdisjoint(new_names):
        return Relation.UNRELATED
    # Each release, and each Ray job, may have the script in another folder.
    may_be_same_script = theirs is None or (ours is not None and theirs.name == ours.name)
    return Relation.EDIT if defines_object or (may_be_same_script and old_names <= new_names) else Relation.UNCLEAR


def _script_of(held: type) -> PurePath | None:
    """Return the file that has defined an unpickled class. None for a notebook's class, or one without methods."""
    namespaces = (function.__globals__ for member in vars(held).values() for function in functions_in(member))
    return _as_path(next((each.get("__file__") for each in namespaces if each.get("__name__") == "__main__"), None))


def _as_path(file: object) -> PurePath | None:
    return PurePath(file) if isinstance(file, str) and not file.startswith("<") else None  # Such as "<stdin>".


def _member_names(cls: type) -> set[str]:
    """Return the names of the public fields and methods that the user has given a class."""
    names = set(constructor_fields(cls))
    of_libraries: set[str] = set()
    for base in cls.__mro__:
        (names if goes_by_value(base) else of_libraries).update(vars(base))
    for function in functions_in(vars(cls).get("__init__")):
        names |= directly_assigned_attributes(function.__code__)
    names.update(cls.__members__ if issubclass(cls, enum.Enum) else ())
    return {name for name in names - of_libraries if not name.startswith("_")}
