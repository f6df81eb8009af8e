"""The things that an encoded value refers to, and does not contain: replicated objects, and values of ObjectRefs."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from concoord_ray.protocol.family_keys import FamilyKey
from concoord_ray.protocol.tags import stored

OF_ANOTHER_ENSEMBLE = "A handle of another ensemble was given as an argument; objects share only within one."


class Reference:
    """Base of all handles of replicated objects; a handle is encoded as the id of its object."""

    __slots__ = ()

    def concoord_reference(self) -> tuple[str, int | FamilyKey]:
        """Return (ensemble id, object id). The handle for a key of a family has that key in place of an id."""
        raise TypeError(f"{type(self).__name__} does not say which object it stands for")

    def concoord_ensemble_name(self) -> str:
        """Return the name of the object's ensemble; empty if that is unknown."""
        return ""


def check_ensemble(handles: Iterable[Reference], name: str) -> None:
    """Raise ValueError if one of the ``handles`` in a call's arguments is not of the ensemble called ``name``.

    The replicas cannot tell if that ensemble is a copy, which was recovered under another name.
    """
    if any(handle.concoord_ensemble_name() not in ("", name) for handle in handles):
        raise ValueError(OF_ANOTHER_ENSEMBLE)


def family_keys(handles: Iterable[Reference], known: tuple[FamilyKey, ...] = ()) -> tuple[FamilyKey, ...]:
    """Return ``known``, followed by the other keys of families that are among ``handles``."""
    keys = dict.fromkeys(known)
    for handle in handles:
        _, target = handle.concoord_reference()
        if not isinstance(target, int):
            keys[target] = None
    return tuple(keys)


@stored("Placeholder")
class Placeholder(NamedTuple):
    """Stands for an argument that the caller gave as an ObjectRef. Its value is at ``position`` in ``Call.values``."""

    position: int


def mentions_objects(data: bytes) -> bool:
    """Return whether an encoded result may contain replicated objects. False is certain; True is only likely."""
    return b"handle_of" in data  # The tag of ``values._handle_of``.


def mentions_tasks(data: bytes) -> bool:
    """Return the same for Ray's tasks and the classes of its actors, also inside of functions."""
    return b"RemoteTask" in data or b"RemoteClass" in data  # The tags in ``ray_tasks``.


def mentions_refs(data: bytes) -> bool:
    """Return the same for ``ObjectRef``s."""
    return b"arriving_ref" in data  # The tag of ``ray_refs.arriving_ref``.
