"""Read the attributes of a user's instance that are the same on all replicas, without running user code."""

from __future__ import annotations

import contextlib
from types import MemberDescriptorType
from typing import Any, NamedTuple

from concoord_ray.runtime.class_members import cached_by_class
from concoord_ray.runtime.pickling.class_versions.code_versions import received_version
from concoord_ray.runtime.pickling.digests.state_digests import describe_on_replica
from concoord_ray.runtime.pickling.value_parts import consists_of_dict, is_attribute_dict, pickles_its_attributes
from concoord_ray.runtime.safe_repr import type_name


def replicated_attributes(value: Any) -> list[Any] | None:
    """Return the attributes of a user's plain instance in a fixed order. None for any other value."""
    kind = type(value)
    counted = _counted_attributes(kind) if type(kind) is type else None  # A metaclass could run code for the lookup.
    if counted is None or not is_attribute_dict(attributes := vars(value) if kind.__dictoffset__ else {}):
        return None
    items = [attributes[name] for name in sorted(attributes.keys() - counted.caches)]
    for slot in counted.slots:
        with contextlib.suppress(AttributeError):  # The slot is empty.
            items.append(slot.__get__(value))
    return items


class _CountedAttributes(NamedTuple):
    """Where the instances of a class have their data."""

    slots: list[MemberDescriptorType]
    #: The attributes that a read may have set on one replica only.
    caches: frozenset[str]


@cached_by_class
def _counted_attributes(kind: type) -> _CountedAttributes | None:
    """Return the attributes that count in an instance of a user's class. None if none do."""
    bases = kind.__mro__[:-1]
    is_plain = consists_of_dict(kind) or (all(map(_is_users, bases)) and pickles_its_attributes(kind))
    if not (is_plain and _is_users(kind)):
        return None
    slots = [vars(base)[name] for base in bases for name in sorted(vars(base))]
    slots = [member for member in slots if type(member) is MemberDescriptorType and member.__objclass__ in bases]
    return _CountedAttributes(slots, describe_on_replica(kind, type_name(kind)).cached)


def _is_users(kind: type) -> bool:
    """Return whether a class has come from a caller.

    A library may have caches under any name, and a class that a method has created has a version only once restored.
    """
    version = received_version(kind)
    return version is not None and type(version.id) is bytes
