"""Pickle the arguments of a method's call of a Ray task or actor. Only a dispatcher unpickles them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from typing_extensions import override

from concoord_ray.protocol.outgoing import ACTOR_ARGUMENT
from concoord_ray.protocol.tags import tagged
from concoord_ray.runtime.pickling.ray_types.actor_handles import OwnedHandle
from concoord_ray.runtime.pickling.values.values import ValuePickler, encode
from concoord_ray.runtime.ray_objects.ray_refs import ReplicatedRef
from concoord_ray.runtime.references import Objects, Reference


def encode_for_task(value: Any, refs: list[Any], objects: Callable[[], Objects]) -> bytes:
    """Pickle a value like ``encode``. Append its refs and created actors to ``refs``, and write only their indices."""
    return encode(value, refs, objects, _ArgumentPickler)


class _ArgumentPickler(ValuePickler):
    """Pickles refs as indices into a side list, since their calls may finish before the bytes are sent."""

    @override
    def persistent_id(self, obj: Any) -> Any:
        is_ref = issubclass(type(obj), ReplicatedRef) and type(obj) is tagged("Ref", 1)  # Not a ``CallRef``.
        if not is_ref and not issubclass(type(obj), OwnedHandle):
            return super().persistent_id(obj)
        refs: Any = self.referred
        refs.append(obj)
        return None if is_ref else ACTOR_ARGUMENT, len(refs) - 1

    @override
    def _record_handle(self, handle: Reference) -> None:
        """Do not list handles of replicated objects among the refs: the pickle contains all that the task needs."""
