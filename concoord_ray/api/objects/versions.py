"""Compare this process's code with the code that an object has and had.

Two classes are the same version if they share a fingerprint (``code_fingerprints``). An object has no fingerprints for
a class that an earlier release gave it, or that arrived in an argument. Its pickle is then fetched, and compared here.
A **part** is the object's class, a stored class, or a variable that the code mutates (``protocol.deployments``).
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from concoord_ray.api.class_checks.library_classes import LIBRARY, class_to_send
from concoord_ray.api.objects.class_description import encode_for_ensemble, fingerprints_for, imports_unchanged
from concoord_ray.api.objects.script_classes import OF_SCRIPT, Relation, relation_of
from concoord_ray.api.objects.spare_classes import spare_classes
from concoord_ray.api.objects.stored_classes import find_class, hinted_classes, imported_class
from concoord_ray.api.objects.unchanged_source import source_of_own, source_of_stored
from concoord_ray.errors import NoSuchObject, OtherVersion, UpgradeRefused
from concoord_ray.interpreter.cpython.code_objects import PYTHON
from concoord_ray.on_ray.caller.handle import Handle, SpreadHandle
from concoord_ray.on_ray.ray_private.remote_functions import pickle_of_parts
from concoord_ray.protocol.commands import ListVersions, Upgrade
from concoord_ray.protocol.deployments import OWN_CLASS, CodePart, Deployment, Fingerprints, HeldClass, ObjectVersions
from concoord_ray.protocol.reports import decode_upgrade_report
from concoord_ray.runtime.class_members import is_builtin
from concoord_ray.runtime.pickling.interface.classes import (
    PickledClasses,
    fingerprints_of_tables,
    goes_by_value,
    is_complete,
    migrate_fingerprints,
    version_of,
)
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty

logger = logging.getLogger(__name__)

_PICKLES = PickledClasses(pickle_of_parts)


def has_had_class(handle: Handle[Any], cls: type) -> bool:
    """Return whether an object or a family has this version of a class, or had it before an upgrade.

    This blocks for a read, unless the handle already shows the class's id.
    """
    if isinstance(handle, SpreadHandle):
        return all(has_had_class(shard, cls) for shard in handle.concoord_shards().values())
    info = handle.concoord_info()
    cls = class_to_send(cls, info.about.module)
    local = encode_for_ensemble(cls)
    # Neither a built-in class nor a library's class has code of the user's.
    is_imported = is_builtin(cls) or local.about.module == info.about.module == LIBRARY
    if info.about.class_id == local.about.class_id or (is_imported and info.class_name == cls.__name__):
        return True
    versions = read_versions(handle)
    if versions is None:  # Such an ensemble compares only ids, and tells the result only in a dry run.
        trial = Upgrade(info.family or info.object_id, cls.__name__, local.encoded, local.methods, local.about)
        with suppress(UpgradeRefused):
            answer = handle.concoord_connection().client.call(msgspec.structs.replace(trial, is_dry_run=True))
            report = decode_upgrade_report(answer[2])
            return report.new_version == report.old_version or imports_unchanged(info.about, cls)
        return False
    if versions.has_had(OWN_CLASS, lookup_fingerprints(cls)):
        return True
    return not set(versions.current[OWN_CLASS]).isdisjoint(_own_class(handle, versions, cls).fingerprints)


def edited_stored_classes(handle: Handle[Any], cls: type) -> dict[str, Fingerprints]:
    """Return the fingerprints of those stored classes whose code in this process an object of ``cls`` has never had.

    Only functions count: the value of a global or a default may differ between processes that have the same source.
    This blocks for a read, which does not search the object's state. Of a family's shards it asks only the handle's
    own, since the others may be down.
    """
    try:
        versions = read_versions(handle, with_stored=True, is_quick=True)
    except NoSuchObject:  # It has just been deleted, which the handle's first call reports.
        return {}
    # A release may have brought the object's first version of a class, and then an old worker's would look edited.
    if versions is None or versions.release:
        return {}
    own = lookup_fingerprints(class_to_send(cls, handle.concoord_info().about.module))
    if set(own).isdisjoint(versions.current[OWN_CLASS]) and versions.has_had(OWN_CLASS, own):
        return {}  # An old worker, whose stored classes the object need not have seen.
    names = versions.classes.keys() - {OWN_CLASS}
    if cls.__module__ != "__main__":  # Other scripts use the object too, and may have unrelated classes of those names.
        names = {name for name in names if not name.startswith(OF_SCRIPT)}
    if names and isinstance(handle, SpreadHandle):  # An upgrade gives only these classes to every shard.
        names &= hinted_classes(cls).keys()
    edited = {}
    for name in sorted(names):
        local = imported_class(name)
        if local is None or not is_complete(local) or not _can_send(local):
            continue
        fingerprints = _fingerprints_with_id(local)
        held = versions.classes[name]
        if versions.has_had(name, fingerprints):
            continue
        is_other = len(_other_versions(handle, name, local, held, is_lookup=True)) == len(held)
        if is_other and _relations(handle, versions, name, local, cls, is_lookup=True) <= {Relation.EDIT}:
            edited[name] = fingerprints
    return edited


def lookup_fingerprints(cls: type) -> Fingerprints:
    """Return the fingerprints of which an object must have had one, to be what ``get_if_exists`` has asked for."""
    return *_fingerprints_with_id(cls), *source_of_own(cls)


def creation_fingerprints(cls: type) -> dict[str, Fingerprints]:
    """Return what a new object records of a class that was just encoded, by the names of the parts."""
    fingerprints = fingerprints_for(cls)
    return fingerprints | {OWN_CLASS: fingerprints[OWN_CLASS] + source_of_own(cls)}


def _fingerprints_with_id(cls: type) -> Fingerprints:
    return encode_for_ensemble(cls).about.class_id, *fingerprints_for(cls)[OWN_CLASS]


def _can_send(cls: type) -> bool:
    """Return whether a class can be pickled. If not, no call of this process can pass a value of it."""
    try:
        encode_for_ensemble(cls)
    except Exception:  # Whatever pickling raises.
        logger.debug("%r cannot be sent.", cls, exc_info=True)
        return False
    return True


def read_versions(
    handle: Handle[Any], *, with_stored: bool = False, pickles: tuple[str, ...] = (), is_quick: bool = False
) -> ObjectVersions | None:
    """Ask which code an object or a family has had. Return None if its ensemble's release is too old to tell."""
    info = handle.concoord_info()
    question = ListVersions(info.family or info.object_id, with_stored, pickles, is_quick)
    try:
        answer = handle.concoord_connection().client.call(question, readonly=True, about=info)
    except OtherVersion:
        return None
    return msgspec.msgpack.decode(answer, type=ObjectVersions)


def describe_deployment(
    handle: Handle[Any],
    versions: ObjectVersions,
    cls: type,
    classes: Sequence[type],
    migrate: Any,
    *,
    with_spares: bool,
) -> tuple[Deployment, list[type]]:
    """Describe the code of an upgrade. ``classes`` are the stored classes that the user has named.

    Also return the classes of this script that are left out, since they may or may not be edits of stored classes.
    """
    unclear = []
    stored = {f"{each.__module__}:{each.__qualname__}": each for each in classes}
    in_own_class = {name for name, _ in version_of(cls).uses} if goes_by_value(cls) else set()
    for name in versions.classes.keys() - stored.keys() - in_own_class - {OWN_CLASS}:
        if (local := find_class(name)) is not None:
            relations = _relations(handle, versions, name, local, cls)
            if relations <= {Relation.EDIT}:
                stored[name] = local
            elif relations != {Relation.UNRELATED}:
                unclear.append(local)
    for name, hinted in hinted_classes(cls).items():
        if name not in stored and name not in in_own_class and _can_send(hinted):
            stored[name] = hinted
    parts = (
        _own_class(handle, versions, cls),
        *(_stored_class(handle, versions, name, stored[name]) for name in sorted(stored)),
        *_variables(versions, cls),
    )
    spares = spare_classes(cls, list(stored.values())) if with_spares else {}
    if migrate is None:
        return Deployment(parts, spares=spares), unclear
    return Deployment(parts, migrate_fingerprints(migrate), _may_hide_edit(handle, versions, cls), spares), unclear


def _own_class(handle: Handle[Any], versions: ObjectVersions, cls: type) -> CodePart:
    """Return the part for an object's class. If only this process can tell that it is current, add the object's id."""
    fingerprints = _fingerprints_with_id(cls)
    recorded = versions.current[OWN_CLASS]
    if set(recorded).isdisjoint(fingerprints):
        info = handle.concoord_look_up()
        (held,) = versions.classes[OWN_CLASS]
        # The id of a built-in class changes when a release adds a method.
        is_same_builtin = is_builtin(cls) and not info.about.module and info.class_name == cls.__name__
        is_imported = info.about.class_id == held.id and (is_same_builtin or imports_unchanged(info.about, cls))
        is_unrecorded = len(recorded) == 1 and info.about.python == PYTHON[1]
        if is_imported or (is_unrecorded and not _other_versions(handle, OWN_CLASS, cls, [held])):
            fingerprints += (held.id,)
    return CodePart(OWN_CLASS, fingerprints, source=source_of_own(cls))


def _stored_class(handle: Handle[Any], versions: ObjectVersions, name: str, cls: type) -> CodePart:
    local = encode_for_ensemble(cls)
    # What the object has recorded for the class decides, so its values then need no comparison.
    held = [] if name in versions.current else versions.classes.get(name, [])
    others = _other_versions(handle, name, cls, held)
    same = (each.id for each in held if each.id not in others)
    fingerprints = tuple(dict.fromkeys((*_fingerprints_with_id(cls), *same)))
    return CodePart(name, fingerprints, others, local.encoded, source=source_of_stored(cls))


def _other_versions(
    handle: Handle[Any], name: str, cls: type, held: Sequence[HeldClass], *, is_lookup: bool = False
) -> Fingerprints:
    """Return the ids of those ``held`` versions of a class whose code is not that of ``cls``.

    A lookup does not search the object's state, and takes versions with the same functions for the same.
    """
    local = encode_for_ensemble(cls)
    ids = [each.id for each in held if each.id != local.about.class_id]
    if not ids:
        return ()
    versions = read_versions(handle, with_stored=name != OWN_CLASS, pickles=(name,), is_quick=is_lookup)
    if versions is None:
        return tuple(ids)
    fingerprints_in = partial(_PICKLES.fingerprints, with_functions=is_lookup)
    ours = fingerprints_in(local.encoded)  # Unpickled too, since that changes caches and Ray tasks.
    pickles = {each.id: each.pickled for each in versions.classes.get(name, [])}
    return tuple(class_id for class_id in ids if ours.isdisjoint(fingerprints_in(pickles.get(class_id, b""))))


def _relations(
    handle: Handle[Any], versions: ObjectVersions, name: str, local: type, cls: type, *, is_lookup: bool = False
) -> set[Relation]:
    """Return what a script's class is to the other stored classes of its name. Empty if the name leaves no doubt."""
    if not name.startswith(OF_SCRIPT) or name in hinted_classes(cls):
        return set()
    if not _can_send(local):  # Then it has no fingerprints, but may be unrelated.
        others = tuple(each.id for each in versions.classes[name])
    elif versions.has_had(name, (*_fingerprints_with_id(local), *source_of_stored(local))):
        return set()
    else:
        others = _other_versions(handle, name, local, versions.classes[name], is_lookup=is_lookup)
    with_pickles = read_versions(handle, with_stored=True, pickles=(name,), is_quick=is_lookup) if others else None
    relations = set()
    for each in (with_pickles or versions).classes.get(name, []):
        # There is no pickle after a change of Python, which the upgrade has to repair.
        if each.id in others and each.pickled:
            held = call_or_empty(_PICKLES.load, each.pickled)
            defines_object = cls.__module__ == "__main__"
            if isinstance(held, type):
                relations.add(relation_of(local, held, defines_object=defines_object))
            else:  # It needs libraries that this process lacks, or other versions of them.
                relations.add(Relation.EDIT if defines_object else Relation.UNCLEAR)
    return relations


def _may_hide_edit(handle: Handle[Any], versions: ObjectVersions, cls: type) -> bool:
    """Return whether only the user's code that Ray tasks import can explain why a class has another id than the object.

    A task's pickle has just the names of such code. So without fingerprints, an edit there looks like a docstring.
    """
    local = encode_for_ensemble(cls)
    if not local.may_call_ray or versions.current[OWN_CLASS][1:] or local.about.class_id in versions.current[OWN_CLASS]:
        return False
    (held,) = (read_versions(handle, pickles=(OWN_CLASS,)) or versions).classes[OWN_CLASS]
    return _PICKLES.differ_only_in_imports(held.pickled, local.encoded)


def _variables(versions: ObjectVersions, cls: type) -> Iterator[CodePart]:
    """Yield the parts for the variables that a class's code mutates."""
    fingerprints = fingerprints_for(cls)
    names = sorted(fingerprints.keys() - {OWN_CLASS})
    # An object that has recorded no fingerprints of a variable still has the digest of its initial value.
    initial = {name: versions.variables[name] for name in names if versions.variables.get(name)}
    tables = fingerprints_of_tables(cls, {name: initial[name] for name in initial.keys() - versions.current.keys()})
    for name in names:
        held = [tables[name]] if name in tables else []
        others = tuple(each for each in held if each not in fingerprints[name])
        yield CodePart(name, fingerprints[name], others, is_variable=True)
