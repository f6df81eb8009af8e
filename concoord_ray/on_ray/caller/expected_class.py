"""Refuse calls through a handle whose object does not run the class that ``get_if_exists`` asked for.

Such a handle has an ``Expectation`` in its ``ObjectInfo.given``. So its copies, its pickles and the handles of a
family's keys have it too. Each call checks it first, until this process has seen that the object was upgraded.
"""

from __future__ import annotations

from typing import Any

import msgspec

from concoord_ray.errors import ObjectExists, OtherVersion
from concoord_ray.protocol.commands import ListVersions
from concoord_ray.protocol.deployments import OWN_CLASS, Fingerprints, ObjectVersions

#: The key of the encoded ``Expectation`` in a handle's ``ObjectInfo.given``. No parameter has this name.
EXPECTED_CLASS = "expected class"


class Expectation(msgspec.Struct, frozen=True):
    """The version of a class that an object must have, or have had."""

    #: The message of the error for any other version.
    refusal: str
    fingerprints: Fingerprints
    #: The ``max_concurrency`` of the class's decorator; 0 if any will do.
    limit: int = 0
    #: Whether the object is known to have had the class, so that only the limit and ``stored`` are in question.
    has_class: bool = False
    #: The fingerprints of the stored classes that an upgrade must deploy too, by their names.
    stored: dict[str, Fingerprints] = {}

    def encode(self) -> str:
        """Return the text for ``ObjectInfo.given``."""
        return msgspec.json.encode(self).decode()


#: (ensemble, object or family, expectation) for the expectations that were met. An object never loses its history.
_met: set[tuple[str, int, str]] = set()


def check_expected_class(handle: Any) -> None:
    """Raise ObjectExists unless a handle's object has had the class that the handle expects. This may block."""
    info = handle.concoord_info()
    encoded = info.given.get(EXPECTED_CLASS)
    object_id = info.family or info.object_id
    key = handle.concoord_reference()[0], object_id, encoded
    if encoded is None or key in _met:
        return
    expected = msgspec.json.decode(encoded, type=Expectation)
    if not _is_met(expected, handle, object_id):
        raise ObjectExists(expected.refusal)
    _met.add(key)


def _is_met(expected: Expectation, handle: Any, object_id: int) -> bool:
    try:
        answer = handle.concoord_connection().client.call(ListVersions(object_id), readonly=True)
    except OtherVersion:  # An earlier release's ensemble reports only the current class, and not its limit.
        return expected.has_class or handle.concoord_look_up().about.class_id in expected.fingerprints
    versions = msgspec.msgpack.decode(answer, type=ObjectVersions)
    if set(versions.current[OWN_CLASS]).isdisjoint(expected.fingerprints):
        return not set(versions.past).isdisjoint(expected.fingerprints)
    has_stored = all(versions.has_had(name, fingerprints) for name, fingerprints in expected.stored.items())
    return has_stored and expected.limit in (0, *versions.limits)
