"""Pickle the weak references in replicated state. Each is restored with the same referent and the same callback.

The weak dictionaries and ``WeakSet`` can then be pickled as ordinary objects. Their callbacks are nested functions in
the standard library, which ``coroutines.pickles`` stores by name. Weak references cannot be sent to another process,
since nothing there would keep their referents alive.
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
    # A ``WeakSet``'s default pickle contains only the members, and would lose their order.
    return _reduce_set if kind.__reduce__ is weakref.WeakSet.__reduce__ else None


def object_of(reference: Any) -> Any:
    """Return the referent of a weak reference, or None if it is dead. No method of a subclass runs."""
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
    weakref.ref.__hash__(dead)  # A dead reference can be a key only if it was hashed while alive.
    return dead


class _Doomed:
    pass
