"""Implement ``delete``, for an object or a *family* (one object per key, possibly sharded across ensembles)."""

from __future__ import annotations

import contextlib
import shlex
from functools import partial
from typing import Any

from concoord_ray.api.names import or_default
from concoord_ray.api.objects.lookup import current_object_id, handle_of
from concoord_ray.client.call_sites import current_site
from concoord_ray.client.sharded_families import in_each
from concoord_ray.errors import ConfigurationError, NoSuchObject, ObjectHeld
from concoord_ray.on_ray.caller.ensemble_connection import ask
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.protocol.commands import Delete, Lookup, ObjectInfo, queues_in_order
from concoord_ray.runtime.typed import Family, Typed


def delete(
    target: str | int | Handle[Any] | Typed | Family[Any],
    *,
    force: bool = False,
    namespace: str | None = None,
    ensemble: str | None = None,
    no_restart: bool | None = None,
) -> None:
    """Delete a replicated object and its state.

    Waiting and later calls to the object raise NoSuchObject. Deleting a family deletes the objects of all its keys.
    ``delete(family[key])`` deletes only that key's object, if it has one, and the next call to the key creates a new
    object.

    Args:
        target: The object's name, id or handle, or a family.
        force: Whether to delete the object even while it is held. The holders' ``with`` blocks then raise GrantLost. A
            single key of a family cannot be deleted while it is held, even with ``force``.
        namespace: The namespace in which to look up a name.
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".
        no_restart: For compatibility with ``ray.kill``. With True, it is not an error if the handle's object is already
            deleted. False raises ConfigurationError, since an object has no process to restart.

    Raises:
        ObjectHeld: If a caller holds a lock, a permit or a delivery of the object. A new object with the same name
            could otherwise have a second holder.
        NoSuchObject: If there is no such object.

    Examples:
        ```python
        concoord.Counter.options(name="visits").remote()
        concoord.delete("visits")
        print(concoord.list_objects())  # []
        ```
    """
    if no_restart is not None and not no_restart:
        raise ConfigurationError(
            "no_restart=False: a replicated object has no process to restart. To begin anew without its data, delete "
            "it and create it again. To test a failure, call kill_leader() of concoord.testing.Faults."
        )
    handle = handle_of(target, ensemble, namespace)
    try:
        _delete(handle, force=bool(force), may_be_gone=no_restart is not None)
    except ObjectHeld as error:
        if handle.concoord_info().key_text:  # Force would not help.
            raise
        raise ObjectHeld(f"{str(error).removesuffix('.')}, as in {_force_delete_advice(handle)}.") from None


def _force_delete_advice(handle: Handle[Any]) -> str:
    """Return advice on how to force the deletion. The replicas cannot write it: they lack the ensemble's name."""
    info = handle.concoord_info()
    ensemble = handle.concoord_ensemble_name()
    target = info.name or info.object_id
    keyword, flag = ("", "") if ensemble == or_default() else (f", ensemble={ensemble!r}", f" --ensemble {ensemble}")
    command = f"concoord delete {shlex.quote(str(target))} --force{flag}"
    return f"concoord.delete({target!r}, force=True{keyword}) (or: {command})"


def _delete(handle: Handle[Any], *, force: bool, may_be_gone: bool) -> None:
    """Delete an object, or all shards of a family. With ``may_be_gone``, a missing object is not an error."""
    info = handle.concoord_info()
    # Only a sharded family lists its ensembles. A copy that was recovered under another name is not among them.
    if info.is_family and handle.concoord_ensemble_name() in info.ensembles:
        _delete_shards(handle.concoord_look_up(), handle.concoord_ensemble_name(), force=force)
        return
    if (object_id := current_object_id(handle)) is None:  # A family's key that has no object.
        return
    try:
        deletion = Delete(object_id, force, site=current_site())
        # Given ``about``, the client sends the deletion only after earlier calls that still wait for ObjectRef
        # arguments. Omit it if calls queue in order under ``max_concurrency``: a deletion overtakes queued calls
        # anyway.
        about = None if queues_in_order(info.methods) else info
        handle.concoord_connection().client.call(deletion, about=about)
    except NoSuchObject:
        if not (info.key_text or may_be_gone):  # ``key_text`` marks a family's key, whose object may go at any time.
            raise


def _delete_shards(family: ObjectInfo, handle_ensemble: str, *, force: bool) -> None:
    """Delete a sharded family in three phases (check, close, free the name), so that a retry is always safe."""

    def delete_shard(ensemble: str, *, is_dry_run: bool = False, keeps_name: bool = False) -> None:
        """Run one phase on one shard: check it (dry run), close it (``keeps_name``), or else free its name."""
        with contextlib.suppress(NoSuchObject):  # It was never created there, or an earlier attempt has deleted it.
            connection, shard = ask(ensemble, Lookup(family.name or ""))
            is_same_family = shard.ensembles == family.ensembles  # Otherwise another family has the name there.
            # In the last phase, skip a shard that is not closed: it has been created since.
            if is_same_family and (is_dry_run or keeps_name or shard.is_closed):
                deletion = Delete(
                    shard.object_id, force, is_dry_run=is_dry_run, keeps_name=keeps_name, site=current_site()
                )
                connection.client.call(deletion)

    action = f"delete() of {family.name!r}"
    # Check whether any shard would refuse, before changing anything.
    in_each(f"{action} has changed nothing: its check", family.ensembles, partial(delete_shard, is_dry_run=True))
    # Close every shard, which deletes the objects of its keys. The name stays taken.
    in_each(action, family.ensembles, partial(delete_shard, keeps_name=True))
    # Free the name. The handle's own ensemble goes last, so that a retry still finds the family there.
    in_each(action, family.ensembles, delete_shard, last=handle_ensemble)
