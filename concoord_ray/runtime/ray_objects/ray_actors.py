"""The handles of Ray's actors."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

#: Prefixes of the attribute names that libraries probe to identify a value, and of Ray's internal attributes.
_NOT_METHODS = ("__", "_ray_", "_ipython_", "_repr_", "_asyncio_")
#: Python looks these methods up on the class, so looking one up on a handle must be meant as a call to the actor.
_SPECIAL_METHODS = frozenset(
    f"__{name}__"
    for name in (
        *("ray_ready", "ray_call", "ray_terminate", "call"),
        *("len", "contains", "getitem", "setitem", "delitem", "next"),
    )
)


class RayFunctions(NamedTuple):
    """The functions of ``ray_private.actor_handles``, which this module must not import."""

    fields_of: Callable[[Any], tuple[bytes, str, str, bytes]]
    handle_of: Callable[[str, bytes], Any]
    failed_call: Callable[[str], Any]


#: Injected by ``caller.handle``. None in a process that is not connected to Ray.
of_ray: RayFunctions | None = None


def is_method_name(name: str) -> bool:
    """Return whether looking up this attribute on a handle should yield a method of the actor."""
    return not name.startswith(_NOT_METHODS) or name in _SPECIAL_METHODS
