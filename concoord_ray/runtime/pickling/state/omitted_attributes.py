"""Keep in snapshots the attributes that a library's own pickle omits, as that of a MuJoCo environment does.

A library writes its pickle to send a copy, and may reset what it takes for transient. But a restored object must equal
the original. So after the library's ``__setstate__`` has run, the omitted attributes are put back. This applies to a
replicated object itself, and to any value in it that is restored by running its constructor again.

It is all or nothing. If one omitted attribute cannot be saved, such as a connection, the others may describe it, and
only the library can make them agree again. The same goes for a class with a ``__del__``, which may own native memory.
"""

from __future__ import annotations

from collections.abc import Sized
from types import FunctionType
from typing import Any

from concoord_ray.runtime.class_members import cached_by_class, find_definition
from concoord_ray.runtime.packages.installed import is_of_library
from concoord_ray.runtime.pickling.paths import came_by_value
from concoord_ray.runtime.pickling.python_types.dropped_attributes import pickling_base, with_attributes
from concoord_ray.runtime.pickling.state.probe_pickling import by_identity, fault_of, size_of
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty

#: Larger attributes stay omitted. They are most likely a model or an index that the library loads again.
_MAX_BYTES = 64 << 20


@cached_by_class
def _has_library_pickle(kind: type) -> bool:
    """Return whether only a library decides how a class with ordinary attributes is saved and restored."""
    owners = {pickling_base(kind), find_definition(kind.__mro__, "__setstate__")[0]} - {None, object}
    are_libraries = all(
        each is not None and is_of_library(each.__module__) and not came_by_value(each) for each in owners
    )
    return bool(owners) and are_libraries and bool(kind.__dictoffset__) and not hasattr(kind, "__del__")


@cached_by_class
def is_rebuilt_by_constructor(kind: type) -> bool:
    """Return whether a library's ``__setstate__`` runs the constructor, as ``self.__init__`` or as ``type(self)``."""
    restore = find_definition(kind.__mro__, "__setstate__")[1]
    names = set(restore.__code__.co_names) if type(restore) is FunctionType else set()
    return ("__init__" in names or {"type", "__dict__", "update"} <= names) and _has_library_pickle(kind)


def with_omitted_attributes(value: Any, reduced: Any, replicated: list[Any]) -> Any:
    """Return ``reduced``, the result of a value's ``__reduce__``, with the attributes that a library has omitted.

    ``replicated`` are the replicated objects that are saved with the value.
    """
    if not _has_library_pickle(type(value)) or type(reduced) is not tuple or len(reduced) > 5:
        return reduced
    make, args, state, *contents = (*reduced, None, None, None)[:5]
    can_restore = hasattr(type(value), "__setstate__")
    # A container saves its items in a form of its own. Without ``__setstate__``, any other state has slots.
    if type(state) is not dict and (isinstance(value, Sized) or (state is not None and not can_restore)):
        return reduced
    saved = state if type(state) is dict else {}
    omitted = {name: each for name, each in vars(value).items() if saved.get(name) is None and each is not None}
    others = by_identity([value, *replicated])
    if not omitted or not call_or_empty(size_of, omitted, others, _MAX_BYTES) or fault_of(omitted, others) is not None:
        return reduced
    return with_attributes(reduced, omitted) if can_restore else (make, args, saved | omitted, *contents)
