"""Compatibility between releases: what each release has added to the commands of callers.

Callers and ensembles of neighbouring releases work together, so what callers send, receive and unpickle only grows. A
new field goes at the end of its record, with a default that means the previous release's behaviour. An older ensemble
ignores unknown fields, and would therefore do something other than what was asked. So every addition is listed in
``ADDITIONS``, and a caller refuses to send a command that needs a later release than the leader's.

``tests/formats/callers.json`` records what the callers of the previous release know. A test fails if that changes, or
if an addition is not listed here. Pickled records are not extensible: the records in handles and results, such as
``ObjectInfo``, cannot get another field.
"""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from concoord_ray.errors import OtherVersion
from concoord_ray.protocol.commands import Create, ObjectInfo

#: The release of this package.
RELEASE = "1.0.0rc5"
#: The previous release. This release serves its callers, calls its ensembles, and updates them while they run.
LAST_RELEASE = "1.0.0rc4"
#: The oldest release whose backups and final snapshots this one reads. It stays the same in every 1.x.
OLDEST_RELEASE = "0.9.0"
#: The release that writes each format that this one reads. Only that release can replay a log of its format.
RELEASE_OF_FORMAT = {9: "0.9.0", 10: "1.0.0rc1", 11: "1.0.0rc2", 12: "1.0.0rc3", 13: "1.0.0rc4", 14: RELEASE}


class Addition(NamedTuple):
    """Something that callers can send only since a release."""

    release: str
    #: The feature, as an error names it to users. Empty if an older ensemble may drop the field without harm.
    feature: str


#: A key is a command (``"Flush"``), a field of a command or of a record in it (``"Delete.is_dry_run"``), a method of a
#: built-in class (``"Map.watch"``), or a keyword of such a method (``"Map.set(ttl)"``). A field counts only if its
#: value is not the default, and a keyword only if it is neither None nor False.
ADDITIONS: dict[str, Addition] = {
    "Create.fingerprints": Addition("1.0.0rc5", ""),
    "ListVersions": Addition("1.0.0rc5", "Comparing the versions of a class"),
    "Upgrade.deployment": Addition("1.0.0rc5", "Comparing the versions of a class"),
    "Upgrade.release": Addition("1.0.0rc5", "upgrade(release=)"),
    "RestoreObject.replaces": Addition("1.0.0rc5", "restore(replace=True)"),
    "RestoreObject.saved_ns": Addition("1.0.0rc5", ""),
    "RestoreObject.used_keys": Addition("1.0.0rc5", ""),
    "ReadResult": Addition("1.0.0rc5", "A result above max_frame_bytes"),
    "Deliver.piece": Addition("1.0.0rc5", ""),  # Only the leader proposes this, and the next.
    "CancelCall": Addition("1.0.0rc5", "cancel_call"),
    "ListFigures": Addition("1.0.0rc5", "The figures of objects"),
    "DropCall": Addition("1.0.0rc5", ""),
    "Call.returns_arguments": Addition("1.0.0rc5", ""),  # An older ensemble returns only the result.
    "Map.alter_and_get(ephemeral)": Addition("1.0.0rc5", "alter_and_get(ephemeral=True)"),
    "Map.alter_and_get(ttl)": Addition("1.0.0rc5", "alter_and_get(ttl=...)"),
    "Set.add_if_absent": Addition("1.0.0rc5", "Set.add_if_absent"),
    "Create.settings": Addition("1.0.0rc5", ""),  # The caller then gets the warning ``ArgumentsIgnored``.
    "Creator.namespace": Addition("1.0.0rc5", ""),
    "Create.sandboxing": Addition("1.0.0rc5", ""),
    "Upgrade.time_zone": Addition("1.0.0rc5", "upgrade(local_time_zone=True)"),
    "Upgrade.is_lenient": Addition("1.0.0rc5", ""),
    "ListObjects.counts": Addition("1.0.0rc5", ""),
}


@functools.cache
def is_older(release: str, other: str) -> bool:
    """Return whether ``release`` came before ``other``.

    A patch changes no rule, so 1.0.0 is not older than 1.0.1. A release candidate counts as a separate release, so that
    the next can still change a rule: 1.0.0rc1 is older than 1.0.0rc2, which is older than 1.0.0.
    """
    return _rank_of(release) < _rank_of(other)


def _rank_of(release: str) -> tuple[float, ...]:
    found = re.match(r"(\d+)\.(\d+)(?:\.0rc(\d+))?", release)
    if found is None:  # The earliest releases did not record their number.
        return ()
    major, minor, candidate = found.groups()
    return int(major), int(minor), math.inf if candidate is None else int(candidate)


def too_old_error(origin: object) -> OtherVersion:
    """Return the error for saved state of a release before ``OLDEST_RELEASE``."""
    return OtherVersion(
        f"{origin} was written by a release before {OLDEST_RELEASE}, whose state concoord_ray {RELEASE} does not read. "
        f"Nothing was changed. First take the state over with {OLDEST_RELEASE}: "
        "see the page 'Compatibility and updates'."
    )


def addition_in(info: ObjectInfo | Create, method: str, keywords: Mapping[str, Any]) -> str:
    """Return the key in ``ADDITIONS`` of a built-in class's method, or of a keyword that its call passes; or empty."""
    given = [f"({name})" for name, value in keywords.items() if value is not None and value is not False]
    for suffix in ("", *given):
        key = f"{info.class_name}.{method}{suffix}"
        if key in ADDITIONS:
            # A user's class may have the name of a built-in class. Only a user-defined method has a help text.
            return "" if method in info.about.help else key
    return ""


def refusal_of(command: msgspec.Struct, release: str) -> OtherVersion | None:
    """Return the error for a command that an ensemble of ``release`` would not understand; None if it would."""
    for key in _keys_used_in(command):
        if (error := _refusal_of_addition(ADDITIONS.get(key), release)) is not None:
            return error
    return None


def _refusal_of_addition(added: Addition | None, release: str) -> OtherVersion | None:
    """Return the error for using an addition with an ensemble of ``release``; None if that release supports it."""
    if added is None or not added.feature or not is_older(release, added.release):
        return None
    return OtherVersion(
        f"{added.feature} needs an ensemble of concoord_ray {added.release} or later. The ensemble has {release}, and "
        f"this process {RELEASE}. Nothing was sent. To update the ensemble, call concoord.restart(ENSEMBLE)."
    )


def _keys_used_in(record: msgspec.Struct) -> Iterator[str]:
    """Yield the keys under which a command, and the fields that are set in it, would be in ``ADDITIONS``."""
    name = type(record).__name__
    yield name
    yield getattr(record, "addition", "")  # The result of ``addition_in``, in a ``Call`` or a ``Create``.
    for field, default in _defaults_of(type(record)):
        if (value := getattr(record, field)) != default:
            yield f"{name}.{field}"
            if isinstance(value, msgspec.Struct):
                yield from _keys_used_in(value)


@functools.cache
def _defaults_of(kind: type[msgspec.Struct]) -> list[tuple[str, Any]]:
    """Return the name and the default of each field of a record."""
    return [
        (field.name, field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory())
        for field in msgspec.structs.fields(kind)
    ]
