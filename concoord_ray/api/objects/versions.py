"""Compare this process's code with the code that an object has and had.

Two classes are the same version if they share a fingerprint (``code_fingerprints``). An object has no fingerprints for
a class that an earlier release gave it, or that arrived in an argument. Its pickle is then fetched, and compared here.
A **part** is the object's class, a stored class, or a variable that the code mutates (``protocol.deployments``).
"""

from __future__ import annotations

import importlib
import io
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from types import FunctionType
from typing import Any

import msgspec

from concoord_ray.api.class_checks.library_classes import LIBRARY, class_to_send
from concoord_ray.api.objects.class_encoding import encode_for_ensemble, fingerprints_for, imports_unchanged
from concoord_ray.errors import OtherVersion, UpgradeRefused
from concoord_ray.on_ray.caller.handle import Handle, SpreadHandle
from concoord_ray.on_ray.ray_private.remote_functions import pickle_of_parts
from concoord_ray.protocol.commands import ListVersions, Upgrade
from concoord_ray.protocol.deployments import OWN_CLASS, CodePart, Deployment, Fingerprints, HeldClass, ObjectVersions
from concoord_ray.protocol.reports import decode_upgrade_report
from concoord_ray.runtime.class_members import is_builtin
from concoord_ray.runtime.pickling.class_versions.class_names import found_at
from concoord_ray.runtime.pickling.class_versions.code_fingerprints import fingerprints_of, received_fingerprints
from concoord_ray.runtime.pickling.class_versions.code_versions import PYTHON, function_version, version_of
from concoord_ray.runtime.pickling.class_versions.mutated_variables import fingerprint_of_digest, mutated_variables
from concoord_ray.runtime.pickling.class_versions.sent_by_value import goes_by_value
from concoord_ray.runtime.pickling.cloudpickle_private import CopyingUnpickler
from concoord_ray.runtime.pickling.values.class_resolution import ClassTable

logger = logging.getLogger(__name__)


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
    if not set(versions.past).isdisjoint((local.about.class_id, *fingerprints_for(cls)[OWN_CLASS])):
        return True
    return not set(versions.current[OWN_CLASS]).isdisjoint(_own_class(handle, versions, cls).fingerprints)


def read_versions(
    handle: Handle[Any], *, with_stored: bool = False, pickles: tuple[str, ...] = ()
) -> ObjectVersions | None:
    """Ask which code an object or a family has had. Return None if its ensemble's release is too old to tell."""
    info = handle.concoord_info()
    question = ListVersions(info.family or info.object_id, with_stored, pickles)
    try:
        answer = handle.concoord_connection().client.call(question, readonly=True, about=info)
    except OtherVersion:
        return None
    return msgspec.msgpack.decode(answer, type=ObjectVersions)


def describe_deployment(
    handle: Handle[Any], versions: ObjectVersions, cls: type, classes: Sequence[type], migrate: Any
) -> Deployment:
    """Describe the code of an upgrade. ``classes`` are the stored classes that the user has named."""
    stored = {f"{each.__module__}:{each.__qualname__}": each for each in classes}
    in_own_class = {name for name, _ in version_of(cls).uses} if goes_by_value(cls) else set()
    for name in versions.classes.keys() - stored.keys() - in_own_class - {OWN_CLASS}:
        if (local := _find_class(name)) is not None:
            stored[name] = local
    parts = (
        _own_class(handle, versions, cls),
        *(_stored_class(handle, versions, name, stored[name]) for name in sorted(stored)),
        *_variables(versions, cls),
    )
    return Deployment(parts, () if migrate is None else migrate_fingerprints(migrate))


def migrate_fingerprints(migrate: Callable[[Any], object]) -> Fingerprints:
    """Return the version of a ``migrate`` function, followed by its fingerprints."""
    # Only functions have versions. A version covers the closure, so wrap a partial or a method in a lambda.
    function: Any = migrate if isinstance(migrate, FunctionType) else lambda: migrate
    return function_version(function), *fingerprints_of(function)


def _own_class(handle: Handle[Any], versions: ObjectVersions, cls: type) -> CodePart:
    """Return the part for an object's class. If only this process can tell that it is current, add the object's id."""
    fingerprints = encode_for_ensemble(cls).about.class_id, *fingerprints_for(cls)[OWN_CLASS]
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
    return CodePart(OWN_CLASS, fingerprints)


def _stored_class(handle: Handle[Any], versions: ObjectVersions, name: str, cls: type) -> CodePart:
    local = encode_for_ensemble(cls)
    # What the object has recorded for the class decides, so its values then need no comparison.
    held = [] if name in versions.current else versions.classes.get(name, [])
    others = _other_versions(handle, name, cls, held)
    same = (each.id for each in held if each.id not in others)
    fingerprints = tuple(dict.fromkeys((local.about.class_id, *fingerprints_for(cls)[OWN_CLASS], *same)))
    return CodePart(name, fingerprints, others, local.encoded)


def _other_versions(handle: Handle[Any], name: str, cls: type, held: Sequence[HeldClass]) -> Fingerprints:
    """Return the ids of those ``held`` versions of a class whose code is not that of ``cls``."""
    local = encode_for_ensemble(cls)
    ids = [each.id for each in held if each.id != local.about.class_id]
    versions = read_versions(handle, with_stored=name != OWN_CLASS, pickles=(name,)) if ids else None
    if versions is None:
        return tuple(ids)
    ours = _fingerprints_of_pickle(local.encoded)  # Unpickled too, since that changes caches and Ray tasks.
    pickles = {each.id: each.pickled for each in versions.classes.get(name, [])}
    return tuple(class_id for class_id in ids if ours.isdisjoint(_fingerprints_of_pickle(pickles.get(class_id, b""))))


def _fingerprints_of_pickle(pickled: bytes) -> set[bytes]:
    try:
        return set(received_fingerprints(ClassTable({}).load(pickled), _copy_of_task)) if pickled else set()
    except Exception:  # Whatever unpickling raises. A class that needs other libraries than ours is another version.
        logger.debug("A version of a class cannot be loaded here.", exc_info=True)
        return set()


def _copy_of_task(data: bytes) -> Any:
    return CopyingUnpickler(io.BytesIO(pickle_of_parts(data))).load()


def _find_class(full_name: str) -> type | None:
    """Return this program's class "module:Class", which may need an import. None if it has none to send by value."""
    module, _, qualname = full_name.partition(":")
    with suppress(ModuleNotFoundError):  # Another program has stored the values.
        importlib.import_module(module)
    cls = found_at(module, qualname)
    return cls if isinstance(cls, type) and goes_by_value(cls) else None


def _variables(versions: ObjectVersions, cls: type) -> Iterator[CodePart]:
    """Yield the parts for the variables that a class's code mutates."""
    fingerprints = fingerprints_for(cls)
    names = sorted(fingerprints.keys() - {OWN_CLASS})
    # An object that has recorded no fingerprints of a variable still has the digest of its initial value.
    initial = {name: versions.variables[name] for name in names if versions.variables.get(name)}
    unrecorded = initial.keys() - versions.current.keys()
    variables = mutated_variables(cls) if unrecorded else {}
    for name in names:
        held = [fingerprint_of_digest(name, initial[name])] if name in unrecorded and variables[name].is_table else []
        others = tuple(each for each in held if each not in fingerprints[name])
        yield CodePart(name, fingerprints[name], others, is_variable=True)
