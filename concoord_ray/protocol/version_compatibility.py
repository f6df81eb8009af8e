"""Releases, and what each has added to the commands of callers.

Callers and ensembles of neighbouring releases work together, so what callers send, receive and unpickle only grows. A
new field goes at the end of its record, and has a default that means what the last release did. An older ensemble
drops the fields that it does not know, and would so do something else than it was asked. Therefore every addition is
listed in ``ADDITIONS``, and a caller holds back a command that needs a later release than the leader's.

``tests/formats/callers.json`` records what the last release's callers know, and a test fails if that changes, or if an
addition is not listed here. A pickle has no room for more: the records in handles and results, such as ``ObjectInfo``,
cannot get another field.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from concoord_ray.errors import OtherVersion
from concoord_ray.protocol.commands import Create, ObjectInfo, Upgrade

#: The release of this package.
RELEASE = "0.7.0"
#: The release before it. This one reads its snapshots, and serves its callers, but none of any earlier release.
LAST_RELEASE = "0.6.0"
OLDEST_CALLER = LAST_RELEASE
#: The release of a peer or a record that names none. All later ones name theirs.
UNNAMED = "0.3.0"
#: The length of a class's id, unless the class uses something that release 0.6.0 left out of its version.
_SHORT_ID_BYTES = 16


class Addition(NamedTuple):
    """Something that callers can send only since a release."""

    release: str
    #: The feature, as an error names it to users. Empty if an older ensemble may drop the field without harm.
    feature: str


#: A key is a command (``"Flush"``), a field of a command or of a record in it (``"Delete.is_trial"``), a method of a
#: shipped class (``"Map.watch"``), or a keyword of such a method (``"Map.set(ttl)"``). A field counts only if it has
#: another value than its default, and a keyword only if it is neither None nor False.
ADDITIONS: dict[str, Addition] = {
    **dict.fromkeys(
        (
            *(f"{cls}.acquire(detach)" for cls in ("BoundedSemaphore", "Lock", "RLock", "Semaphore")),
            *(f"{cls}.acquire_fenced(detach)" for cls in ("Lock", "RLock")),
        ),
        Addition("0.7.0", "acquire(detach=True)"),
    ),
    "Attach.environment": Addition("0.7.0", ""),
    "ClaimCalls": Addition("0.7.0", "Moving an object's calls to another job"),
    "Creator.environment": Addition("0.7.0", ""),
    "Reinstate.served_as": Addition("0.7.0", ""),
    "Upgrade.claim": Addition("0.7.0", ""),
    "Cancel.regains_lock": Addition("0.7.0", ""),
    "DescribeObject.only_size": Addition("0.7.0", ""),
    "ListObjects.containing": Addition("0.7.0", ""),
    **dict.fromkeys(
        (f"Upgrade.{field}" for field in ("wants_report", "constructed", "skips_checks", "migration_id")),
        Addition("0.7.0", ""),
    ),
    "Upgrade.is_trial": Addition("0.7.0", "upgrade(dry_run=True)"),
}


@functools.cache
def is_older(release: str, other: str) -> bool:
    """Return whether ``release`` came before ``other``. Only the first two numbers count: a patch adds nothing."""
    return _major_and_minor(release) < _major_and_minor(other)


def _major_and_minor(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", release)[:2]]


def is_same_version(class_id: bytes, other: bytes) -> bool:
    """Return whether two ids stand for one version of a class. For some, release 0.6.0 gave only a prefix."""
    if min(len(class_id), len(other)) > _SHORT_ID_BYTES:  # The prefixes may differ between processes.
        return class_id[_SHORT_ID_BYTES:] == other[_SHORT_ID_BYTES:]
    return class_id[:_SHORT_ID_BYTES] == other[:_SHORT_ID_BYTES]


def addition_in(info: ObjectInfo | Create, method: str, keywords: Mapping[str, Any]) -> str:
    """Return the key in ``ADDITIONS`` of a shipped class's method, or of a keyword that its call gives; or empty."""
    given = [f"({name})" for name, value in keywords.items() if value is not None and value is not False]
    for suffix in ("", *given):
        key = f"{info.class_name}.{method}{suffix}"
        if key in ADDITIONS:
            # A user's class may have the name of a shipped one. Only a user's own method has a help text.
            return "" if method in info.about.help else key
    return ""


def refusal_of(command: msgspec.Struct, release: str) -> OtherVersion | None:
    """Return the error for a command that an ensemble of ``release`` would not understand; None if it would."""
    for key in _keys_used_in(command):
        if (error := _refusal_of_addition(ADDITIONS.get(key), release)) is not None:
            return error
    if isinstance(command, Upgrade) and command.migrate and not command.force:
        # An ensemble of 0.6.0 would take a long id for a new version of an unedited class, and would migrate again.
        has_long_id = any(len(each) > _SHORT_ID_BYTES for each in (command.about.class_id, *command.classes))
        added = Addition(
            "0.7.0", "upgrade(migrate=...) of a class that uses pydantic, or has a class of yours as a type,"
        )
        return _refusal_of_addition(added, release) if has_long_id else None
    return None


def _refusal_of_addition(added: Addition | None, release: str) -> OtherVersion | None:
    """Return the error for the use of an addition with an ensemble of ``release``; None if that has it."""
    if added is None or not added.feature or not is_older(release, added.release):
        return None
    return OtherVersion(
        f"{added.feature} needs an ensemble of concoord_ray {added.release} or later. The ensemble has {release}, and "
        f"this process {RELEASE}. Nothing was sent. To update the ensemble, call concoord.restart()."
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
