"""References from an encoded value to things outside it: replicated objects, and the values of ObjectRefs.

A *family* is a set of replicated objects that are addressed by key, and created on first use.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from concoord_ray.protocol.commands import shares_locks
from concoord_ray.protocol.family_keys import FamilyKey
from concoord_ray.protocol.tags import stored

OF_ANOTHER_ENSEMBLE = (
    "An object cannot use a handle of another ensemble. Pass the other object's name, and call it in a Ray task."
)
_MARK = re.compile(rb"<concoord object (\d{1,19})>")
#: Replicated objects in a result, by identity: (ensemble id, ``ObjectInfo``).
Objects = Mapping[int, tuple[str, Any]]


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
    """Raise ValueError if a handle in a call's arguments belongs to an ensemble other than the one called ``name``.

    The replicas cannot detect this if the other ensemble is a copy that was recovered under another name.
    """
    if any(handle.concoord_ensemble_name() not in ("", name) for handle in handles):
        raise ValueError(OF_ANOTHER_ENSEMBLE)


def mark_of(target: int | FamilyKey) -> str:
    """Return the marker by which ``ids_of_handles`` finds a handle. A family key needs none: it is not refcounted."""
    return f"<concoord object {target}>" if isinstance(target, int) else ""


def ids_of_handles(data: bytes) -> list[int]:
    """Return the ids of the objects whose handles are in a pickle, at any depth, without unpickling it."""
    return list(map(int, _MARK.findall(data)))


def family_keys(
    handles: Iterable[Reference], methods: dict[str, int], known: tuple[FamilyKey, ...] = ()
) -> tuple[FamilyKey, ...]:
    """Return the family keys whose objects the replicas must find or create before they execute a command.

    These always include ``known``. ``methods`` has the flags of the called class. If that is a built-in lock or
    condition, such as ``MultiLock``, it operates directly on the locks that it is passed, so those must exist too. The
    keys of the ``handles`` in the arguments are then added. Any other class gets mere handles, which need no object.
    """
    if not shares_locks(methods):
        return known
    keys = dict.fromkeys(known)
    for handle in handles:
        _, target = handle.concoord_reference()
        if not isinstance(target, int):  # A family key, and not an object's id.
            keys[target] = None
    return tuple(keys)


@stored("Placeholder")
class Placeholder(NamedTuple):
    """A stand-in for an argument that was passed as an ObjectRef. Its value is at ``position`` in ``Call.values``."""

    position: int


def mentions_objects(data: bytes) -> bool:
    """Return whether an encoded result may contain replicated objects. False is certain; True is only likely."""
    return b"handle_of" in data  # The tag of ``values._handle_of``.


def mentions_tasks(data: bytes) -> bool:
    """Return whether a pickle may contain Ray remote functions or actor classes, even inside other functions."""
    return b"RemoteTask" in data or b"RemoteClass" in data  # The tags in ``ray_tasks``.


def mentions_refs(data: bytes) -> bool:
    """Return whether a pickle may contain ``ObjectRef``s."""
    return b"arriving_ref" in data  # The tag of ``ray_refs.arriving_ref``.


class DescribedObjects(dict[int, tuple[str, Any]]):
    """``Objects`` for a reader outside of the ensemble, whose handles need to know the methods of their objects."""

    #: Turns the result of ``concoord_reference`` into (ensemble id, ``ObjectInfo``).
    describe: Callable[[str, Any], tuple[str, Any]]
