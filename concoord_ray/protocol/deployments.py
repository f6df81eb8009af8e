"""Descriptions of the code that an upgrade sends, and of the code that an object has.

A **part** is a piece of code that is versioned by itself: the object's class, a class of its stored values
("module:Class"), or the initial value of a variable that its code mutates ("module:NAME"). Two versions of a part are
the same if they share a **fingerprint** (``code_fingerprints``). A class's id counts as one of its fingerprints.
"""

from __future__ import annotations

import msgspec

Fingerprints = tuple[bytes, ...]
#: The name of the part that is the object's own class.
OWN_CLASS = ""
#: The key in ``ObjectInfo.given`` by which ``get_if_exists`` learns that an object has stored classes.
HAS_STORED_CLASSES = "has stored classes"
#: The length of the hash in a ``Version.id``. On a replica a suffix may follow it; see ``class_resolution``.
ID_BYTES = 16


class CodePart(msgspec.Struct, frozen=True, array_like=True):
    """The caller's version of one part. For a class, the first fingerprint is its id."""

    name: str
    fingerprints: Fingerprints
    #: The fingerprints of the other versions that the caller has found in the object.
    replaces: Fingerprints = ()
    #: The pickle of a stored class.
    cls: bytes = b""
    #: Whether this is a variable.
    is_variable: bool = False
    #: Fingerprints that are equal for the same source, whatever values each process has computed from it.
    source: Fingerprints = ()


class Deployment(msgspec.Struct, frozen=True, array_like=True):
    """All the code of an upgrade. ``parts`` begins with the object's class."""

    parts: tuple[CodePart, ...]
    migrate: Fingerprints = ()
    #: Whether the class counts as unchanged, although code that only its Ray tasks import may have been edited.
    may_hide_edit: bool = False
    #: The pickles of a release's classes that the object may receive later, by "module:Class". They are no parts.
    spares: dict[str, bytes] = {}


class HeldClass(msgspec.Struct, frozen=True):
    """One version of a class that an object has."""

    id: bytes
    #: Empty unless it was asked for, and the leader can supply it.
    pickled: bytes = b""


class ObjectVersions(msgspec.Struct, frozen=True):
    """The reply to ``ListVersions``."""

    #: The fingerprints that are recorded for the current version of each part.
    current: dict[str, Fingerprints]
    #: Those of all earlier versions.
    past: Fingerprints
    #: The versions of the object's class and of its stored classes, by the names of these parts.
    classes: dict[str, list[HeldClass]]
    #: The digest of each variable's initial value.
    variables: dict[str, bytes]
    #: The user's release; empty if none was ever given.
    release: str
    #: For a library's class, the hash of its package's files as the leader has imported them, by the package's name.
    imported_packages: dict[str, str]
    #: The object's ``max_concurrency``, and those that it had before; 0 for no limit.
    limits: tuple[int, ...] = ()

    def has_had(self, name: str, fingerprints: Fingerprints) -> bool:
        """Return whether a version of a part is recorded as the current one, or as an earlier one."""
        return not set(fingerprints).isdisjoint((*self.current.get(name, ()), *self.past))


def is_lower_release(release: str, other: str) -> bool:
    """Return whether one release of a user's program comes before another. Both must be valid versions."""
    from packaging.version import Version  # noqa: PLC0415  # Few processes need it.

    return Version(release) < Version(other)
