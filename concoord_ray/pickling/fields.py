"""Conversion of values between versions of a class that have different fields (``classes.fields_of``)."""

from __future__ import annotations

import dataclasses
from typing import Any
from weakref import WeakKeyDictionary

from concoord_ray.pickling.versions import fields_of, sent_version

_known: WeakKeyDictionary[type, tuple[str, ...]] = WeakKeyDictionary()


def has_fixed_places(cls: type) -> bool:
    """Return whether a class keeps its fields in a tuple or in slots."""
    return issubclass(cls, tuple) or any(vars(base).get("__slots__") for base in cls.__mro__)


def known_fields(cls: type) -> tuple[str, ...]:
    """Return ``fields_of`` a class, computed once; also of one that was received and has no attributes yet."""
    version = sent_version(cls)
    if version is not None:
        return version.fields
    if cls not in _known:
        _known[cls] = fields_of(cls)
    return _known[cls]


def as_instance_of(cls: Any, value: Any) -> Any:
    """Return a value with another class; None if a field that only one of the classes has is not at its default."""
    theirs, ours, defaults = known_fields(type(value)), known_fields(cls), defaults_of(type(value))
    given = {
        **getattr(value, "__dict__", {}),
        **{name: getattr(value, name) for name in theirs if hasattr(value, name)},
    }
    for name in theirs if ours else ():  # A class without fields compares by identity.
        if name not in ours and name in given and not (name in defaults and _is_same(given[name], defaults[name])):
            return None
    attributes = {**defaults_of(cls), **given}
    if any(name not in attributes and name not in theirs for name in ours):
        return None
    if issubclass(cls, tuple):
        return tuple.__new__(cls, (attributes[name] for name in ours))
    if has_fixed_places(cls) or has_fixed_places(type(value)):
        value = object.__new__(cls)
    else:
        object.__setattr__(value, "__class__", cls)
    for name, attribute in attributes.items():
        if name in ours or name not in theirs or not has_fixed_places(cls):
            object.__setattr__(value, name, attribute)
    return value


def _is_same(given: Any, default: Any) -> bool:
    return type(given) is type(default) and (given is default or (given == default) is True)


def defaults_of(cls: Any) -> dict[str, Any]:
    """Return the defaults of a class's fields. Of factories only those count that are certainly deterministic."""
    if issubclass(cls, tuple):
        return dict(getattr(cls, "_field_defaults", {}))
    defaults = {}
    for name in known_fields(cls):
        field = getattr(cls, "__dataclass_fields__", {}).get(name)
        default = getattr(cls, name, dataclasses.MISSING) if field is None else field.default
        if field is not None and field.default_factory in (list, dict, set, tuple, frozenset):
            defaults[name] = field.default_factory()
        elif type(default) is not type(dataclasses.MISSING) and not hasattr(type(default), "__set__"):
            defaults[name] = default
    return defaults


def with_defaults(value: Any) -> Any:
    """Set the fields of a dataclass's instance that its earlier version lacked to their defaults."""
    if hasattr(type(value), "__dataclass_fields__"):
        for name, default in defaults_of(type(value)).items():
            if not hasattr(value, name):
                object.__setattr__(value, name, default)
    return value
