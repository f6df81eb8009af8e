"""Delete an object or a family: ``delete``."""

from __future__ import annotations

import contextlib
import functools
from typing import Any

from concoord_ray.api.handle import Handle
from concoord_ray.api.lookup import handle_of, present_id
from concoord_ray.client.call_sites import own_site
from concoord_ray.client.sharded_families import in_each
from concoord_ray.client_on_ray.ensemble_connection import ask
from concoord_ray.errors import NoSuchObject
from concoord_ray.protocol.commands import Delete, Lookup, ObjectInfo
from concoord_ray.runtime.typed import Family, Typed


def delete(
    target: str | int | Handle[Any] | Typed | Family[Any],
    *,
    force: bool = False,
    namespace: str | None = None,
    ensemble: str | None = None,
) -> None:
    """Delete an object, given by name, id or handle. Waiting and later calls to it fail with NoSuchObject.

    Raises ObjectHeld while somebody holds a lock, a permit or a delivery of the object, because a new object of the
    same name could then have a second holder. ``force=True`` deletes it anyway, and the holders' blocks end with
    GrantLost. Raises NoSuchObject if there is no such object.

    A family is deleted with the objects of all its keys. After ``delete(family[key])`` the key's next call creates a
    new object, and it is no error if the key had none. A key that is held cannot be deleted even with ``force``, since
    its holder's release would reach the new object.
    """
    handle = handle_of(target, ensemble, namespace)
    if handle.concoord_info().is_family and handle.concoord_ensemble_name() in handle.concoord_info().ensembles:
        _delete_shards(handle.concoord_look_up(), handle.concoord_ensemble_name(), force=bool(force))
        return
    if (object_id := present_id(handle)) is None:
        return
    try:
        deletion = Delete(object_id, bool(force), site=own_site())
        handle.concoord_connection().client.call(deletion, about=handle.concoord_info())
    except NoSuchObject:
        if not handle.concoord_info().key_text:  # Otherwise the key's object has gone meanwhile.
            raise


def _delete_shards(family: ObjectInfo, own: str, *, force: bool) -> None:
    """Close all shards of a family, and only then free its name. That in ``own`` goes last, for a repeat to find."""

    def send(name: str, *, is_trial: bool = False, keeps_name: bool = False) -> None:
        with contextlib.suppress(NoSuchObject):  # It was never created there, or an earlier attempt has deleted it.
            connection, info = ask(name, Lookup(family.name or ""))
            if info.ensembles == family.ensembles and (is_trial or keeps_name or info.is_closed):
                connection.client.call(Delete(info.object_id, force, is_trial, keeps_name, own_site()))

    what = f"delete() of {family.name!r}"
    in_each(f"{what} has changed nothing: its check", family.ensembles, functools.partial(send, is_trial=True))
    in_each(what, family.ensembles, functools.partial(send, keeps_name=True))
    in_each(what, family.ensembles, send, last=own)
