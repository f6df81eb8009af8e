"""Give an object a new version of its class: the caller's side of ``upgrade``."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import FunctionType
from typing import Any

import msgspec

from concoord_ray.api.actor_compatibility import with_call_order
from concoord_ray.api.class_encoding import encode_for_ensemble
from concoord_ray.api.class_warnings import EditedClassWarning, warn_caller
from concoord_ray.api.creation import ClassWithOptions, find_options
from concoord_ray.api.decorator import check_class
from concoord_ray.api.ensemble import advising_take_over
from concoord_ray.api.handle import Handle, SpreadHandle
from concoord_ray.api.lookup import handle_of
from concoord_ray.api.outgoing_calls import moving_calls
from concoord_ray.client.call_sites import own_site
from concoord_ray.client.client_thread import Client
from concoord_ray.errors import ConfigurationError, OutcomeUnknown, Overloaded, Quarantined, QuorumLost, SessionExpired
from concoord_ray.pickling.class_names import found_at
from concoord_ray.pickling.class_resolution import package_of
from concoord_ray.pickling.code_versions import OtherPython
from concoord_ray.pickling.pinned_packages import pin
from concoord_ray.pickling.state import named
from concoord_ray.pickling.values import encode
from concoord_ray.protocol.commands import EndWait, Lookup, ObjectInfo, Upgrade
from concoord_ray.protocol.lineage import lineage_of
from concoord_ray.runtime.typed import Family, Typed


def upgrade(
    name_or_handle: str | Handle[Any] | Typed | Family[Any],
    cls: Any,
    migrate: Callable[[Any], object] | None = None,
    *,
    classes: Iterable[type] = (),
    force: bool = False,
    ensemble: str | None = None,
) -> Handle[Any]:
    """Give an object a new class, as one command of the log, and return its handle.

    The object keeps its state, identity, holders and waiters, and all of its handles reach the new code.
    ``migrate(obj)`` adapts the object's attributes, and must be deterministic, like a method. If ``migrate`` raises,
    this call raises too, and nothing has changed. An upgrade to a new version ends a quarantine. If answered calls were
    kept for the quarantined object (see ``resume``), they are executed with the new class.

    A family is upgraded as a whole: ``migrate`` runs for the object of each key, and later keys get the new class.

    A suspended call or task goes on if its async functions are unchanged. The others get CancelledError at their await,
    and EditedClassWarning lists them. An upgrade to another version of Python cancels all of them.

    Values in the object's state are upgraded too, if their class is used by ``cls``, is listed in ``classes``, or is in
    the same package as ``cls`` and has been imported by this process.

    The Ray tasks that the object calls from now on run in this job, with its modules and variables, even if the class
    is unchanged. That needs ``force=True`` if this job has an earlier ``runtime_env`` of the object's, or lacks files.

    Safe to repeat: if the object has this version already, ``migrate`` does not run again. If the object had this
    version earlier and has been upgraded since, it keeps the later version, and EditedClassWarning is issued. That
    happens, for example, when a worker with old code restarts and repeats its upgrade. ``force=True`` upgrades and
    migrates in both cases, for example to roll back. It also lets the kept calls of a quarantined object return other
    results than their callers got. ``ensemble`` defaults to the ensemble named in the decorator of ``cls``.
    """
    decorated = find_options(cls)
    if decorated is None and isinstance(cls, type):  # The decorator has not checked this class.
        check_class(cls, "refuse")
    cls, options = decorated or ClassWithOptions(cls, {})
    classes = tuple(classes)
    _check_arguments(cls, classes, migrate)
    handle = handle_of(name_or_handle, ensemble or options.get("ensemble"), options.get("namespace"))
    if handle.concoord_info().key_text:
        raise ConfigurationError(f"{handle!r} is one key of a family, whose keys share a class: upgrade the family.")
    stored_classes = _encode_by_id(classes)
    new_class = encode_for_ensemble(cls)
    command = Upgrade(
        object_id=handle.concoord_info().object_id,
        class_name=cls.__name__,
        cls=new_class.encoded,
        methods=with_call_order(cls, new_class.methods, options),
        about=new_class.about,
        migrate=b"" if migrate is None else encode(migrate),
        classes=stored_classes,
        force=force,
        site=own_site(),
        uses_asyncio=new_class.uses_asyncio,
    )
    shards = list(handle.concoord_shards().values()) if isinstance(handle, SpreadHandle) else [handle]
    with moving_calls(shards, may_call_ray=new_class.may_call_ray, force=force) as claim:
        command = msgspec.structs.replace(command, claim=claim)
        if isinstance(handle, SpreadHandle):
            _upgrade_shards(handle, command)
        else:
            _upgrade_one(handle, command)
    return handle


def _check_arguments(cls: Any, classes: tuple[Any, ...], migrate: Any) -> None:
    """Raise ConfigurationError for wrong types, and NotDeterministic if ``migrate`` would make replicas differ."""
    are_classes = all(isinstance(given, type) for given in (cls, *classes))
    if not are_classes or (migrate is not None and not callable(migrate)):
        raise ConfigurationError("upgrade takes an object, its new class, and perhaps a function of the object.")
    if isinstance(migrate, FunctionType):
        pin(migrate.__module__ or "")
        # The check takes only classes, so the function becomes the one method of a class.
        check_class(type("upgrade", (), {"migrate": migrate, "__module__": migrate.__module__}), "refuse")


def _upgrade_one(handle: Handle[Any], command: Upgrade) -> None:
    """Upgrade one object or shard, and give its handle the new methods. Warn if it keeps a later version."""
    with advising_take_over(handle.concoord_connection()):
        info = _send_upgrade(handle, msgspec.structs.replace(command, object_id=handle.concoord_info().object_id))
    confirm_upgrade(handle.concoord_connection().client, info)
    handle.concoord_update(info)
    if info.about.class_id != command.about.class_id:
        text = (
            f"{handle!r} has had this version of {command.class_name} before, and keeps its later one (version "
            f"{info.version}). To go back, upgrade with force=True."
        )
        warn_caller(text, EditedClassWarning)


def _upgrade_shards(family: SpreadHandle, command: Upgrade) -> None:
    """Upgrade all shards. With ``force`` one of them goes last, so its version tells a repeat from a new upgrade."""
    last = ""
    if command.force:
        last = max(family.concoord_info().ensembles)
        last_shard = family.concoord_shards()[last]
        info = last_shard.concoord_look_up()
        ensemble_id, _ = last_shard.concoord_reference()
        upgrade_id = f"{lineage_of(ensemble_id)} {info.object_id} {info.version}"
        command = msgspec.structs.replace(command, upgrade_id=upgrade_id.encode())
    family.concoord_in_each("upgrade", lambda shard: _upgrade_one(shard, command), last)
    family.concoord_update(family.concoord_look_up())


def _send_upgrade(handle: Handle[Any], command: Upgrade) -> ObjectInfo:
    """Send an upgrade, together with this process's versions of other classes that the object's state contains.

    Classes of the new class's package are always sent. If the ensemble answers that another class was stored by a
    different version of Python, the upgrade is sent again with that class too.
    """
    client = handle.concoord_connection().client
    package = package_of(command.about.module)
    stored = client.call(
        Lookup("", command.object_id, stored_classes=True), readonly=True, about=handle.concoord_info()
    )
    spares = _encode_own_versions(place for place in stored if package_of(place) == package)
    while True:
        try:
            return _read_answer(client.call(msgspec.structs.replace(command, spares=spares, lists_cancelled=True)))
        except OtherPython as error:
            missing = _encode_own_versions([error.full_name])
            if missing.keys() <= spares.keys():  # This process has nothing new to send.
                raise
            spares.update(missing)


def _read_answer(answer: Any) -> ObjectInfo:
    """Return the ``ObjectInfo`` in the answer to an upgrade, and warn of the tasks that the upgrade has cancelled."""
    info: ObjectInfo
    info, cancelled = answer
    if cancelled:
        places = "; ".join(f"{count} in {place}" for place, count in cancelled.items())
        text = f"The upgrade of {named(info)} has cancelled the calls and tasks that were suspended in changed code"
        warn_caller(f"{text}: {places}. Start a task again in migrate, or in a method.", EditedClassWarning)
    return info


def _encode_by_id(classes: Iterable[type]) -> dict[bytes, bytes]:
    return {described.about.class_id: described.encoded for described in map(encode_for_ensemble, classes)}


def _encode_own_versions(places: Iterable[str]) -> dict[bytes, bytes]:
    """Encode this process's classes at these places, "module:Class". Skip those that it has not imported."""
    classes = []
    for place in places:
        module, _, qualified_name = place.partition(":")
        cls = found_at(module, qualified_name)
        if isinstance(cls, type):
            classes.append(cls)
    return _encode_by_id(classes)


def confirm_upgrade(client: Client, info: ObjectInfo) -> None:
    """Raise Quarantined if the upgrade whose reply was ``info`` has been rolled back since.

    An upgrade is undone if it crashes on all replicas but the leader, and that leader is lost before it proposes
    another slot. So this function sends a no-op command to force another slot. After that slot the upgrade is either
    safe, or known to be rolled back.
    """
    try:
        client.call(EndWait(0))  # No call has this number, so the command does nothing.
        version = client.call(Lookup("", info.object_id), readonly=True).version
    except (Overloaded, QuorumLost, SessionExpired) as error:  # These would imply that the upgrade has not run.
        raise OutcomeUnknown(f"The upgrade was executed, but it could not be confirmed: {error}") from error
    if version < info.version:
        raise Quarantined(
            f"The upgrade of {named(info)} has crashed on all replicas but the leader, which was lost just then. The "
            f"object has its old class, and may be quarantined. Fix the code, and upgrade again."
        )
