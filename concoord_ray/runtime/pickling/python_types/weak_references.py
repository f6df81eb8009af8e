"""Pickle the weak references in replicated state. Each comes back with the same object and the same callback.

The weak dictionaries and ``WeakSet`` are then ordinary objects. Their callbacks are nested functions of Python's, which
``coroutines.pickles`` stores by name. A value for another process has no weak references, since nothing there would
keep their objects alive.
"""

from __future__ import annotations

import copyreg
import weakref
from collections.abc import Callable
from typing import Any

from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.pickling.python_types.dropped_attributes import state_of


def reducer_of(kind: Any) -> Callable[[Any], Any] | None:
    """Return the reducer for a class of weak references, or for a ``WeakSet``. None for other classes."""
    if issubclass(kind, weakref.ref) and kind.__reduce__ is object.__reduce__:
        return _reduce_reference
    # Its own pickle has only the members, and would lose their order.
    return _reduce_set if kind.__reduce__ is weakref.WeakSet.__reduce__ else None


def object_of(reference: Any) -> Any:
    """Return the object of a weak reference, or None if it is gone. No method of a subclass runs."""
    return weakref.ref.__call__(reference)


def _reduce_reference(reference: Any) -> Any:
    callback = vars(weakref.ref)["__callback__"].__get__(reference)
    return _reference, (type(reference), object_of(reference), callback), state_of(reference)


def _reduce_set(members: Any) -> Any:
    return vars(copyreg)["__newobj__"], (type(members),), state_of(members)


@stored("weak_reference")
def _reference(kind: Any, obj: Any, callback: Any) -> Any:
    if obj is not None:
        return weakref.ref.__new__(kind, obj, callback)
    doomed = _Doomed()
    dead = weakref.ref.__new__(kind, doomed)
    weakref.ref.__hash__(dead)  # A dead reference can be a key only if it was hashed in time.
    return dead


class _Doomed:
    pass
