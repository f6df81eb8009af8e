"""Convert values between two versions of a class that have different fields (see ``code_versions.fields_of``).

Say that release 2 of a program adds ``region: str = "eu"`` to ``Key``. The new ``Key("tea")`` then converts to the old
class, and back. The new ``Key("tea", "us")`` does not convert, because the result would equal ``Key("tea")``.
"""

from __future__ import annotations

import dataclasses
from typing import Any
from weakref import WeakKeyDictionary

from concoord_ray.pickling.code_versions import fields_of, sent_version

_known: WeakKeyDictionary[type, tuple[str, ...]] = WeakKeyDictionary()


def has_fixed_layout(cls: type) -> bool:
    """Return whether instances of a class store their fields in a tuple or ``__slots__``, not in a ``__dict__``."""
    return issubclass(cls, tuple) or any(vars(base).get("__slots__") for base in cls.__mro__)


def known_fields(cls: type) -> tuple[str, ...]:
    """Return ``fields_of(cls)``, cached. This also works for a class that is still being unpickled."""
    version = sent_version(cls)
    if version is not None:
        return version.fields
    if cls not in _known:
        _known[cls] = fields_of(cls)
    return _known[cls]


def as_instance_of(cls: Any, value: Any) -> Any:
    """Convert ``value`` to ``cls``, another version of its class. The conversion may change ``value`` in place.

    Return None if the value cannot be converted. That is the case if the value has a field that ``cls`` lacks and that
    is not at its default, or if ``cls`` has an additional field without a default.
    """
    theirs = known_fields(type(value))
    ours = known_fields(cls)
    defaults = defaults_of(type(value))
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
    if has_fixed_layout(cls) or has_fixed_layout(type(value)):
        value = object.__new__(cls)
    else:
        object.__setattr__(value, "__class__", cls)
    for name, attribute in attributes.items():
        if name in ours or name not in theirs or not has_fixed_layout(cls):
            object.__setattr__(value, name, attribute)
    return value


def _is_same(given: Any, default: Any) -> bool:
    return type(given) is type(default) and (given is default or (given == default) is True)


def defaults_of(cls: Any) -> dict[str, Any]:
    """Return the defaults of a class's fields.

    A ``default_factory`` is called only if it is a builtin container type, because other factories may be random.
    """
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
    """Give an instance of a dataclass the default of each field that the instance lacks, and return the instance."""
    if hasattr(type(value), "__dataclass_fields__"):
        for name, default in defaults_of(type(value)).items():
            if not hasattr(value, name):
                object.__setattr__(value, name, default)
    return value
