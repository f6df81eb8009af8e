"""Convert values between two versions of a class that have different fields (see ``code_versions.fields_of``).

This lets a caller and a replicated object exchange arguments and results while they run different releases.

Say that release 2 of a program adds ``region: str = "eu"`` to ``Key``. The new ``Key("tea")`` then converts to the old
class, and back. The new ``Key("tea", "us")`` does not convert, because the result would equal ``Key("tea")``.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from typing import Any
from weakref import WeakKeyDictionary

from concoord_ray.runtime.pickling.class_versions.code_versions import fields_of, received_version
from concoord_ray.runtime.pickling.class_versions.pydantic_models import is_model

#: The factories that may be called for a default. Others may be random.
_CONTAINERS = (list, dict, set, tuple, frozenset)

_known: WeakKeyDictionary[type, tuple[str, ...]] = WeakKeyDictionary()


def has_fixed_layout(cls: type) -> bool:
    """Return whether instances of a class store their fields in a tuple or ``__slots__``, not in a ``__dict__``."""
    return issubclass(cls, tuple) or (any(vars(base).get("__slots__") for base in cls.__mro__) and not is_model(cls))


def known_fields(cls: type) -> tuple[str, ...]:
    """Return ``fields_of(cls)``, cached. This also works for a class that is still being unpickled."""
    version = received_version(cls)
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
    old_fields = known_fields(type(value))
    new_fields = known_fields(cls)
    given = dict(getattr(value, "__dict__", {}))
    given.update((name, getattr(value, name)) for name in old_fields if hasattr(value, name))
    dropped = [name for name in old_fields if name not in new_fields]
    # A class without fields compares by identity, so no two values can become equal by losing a field.
    if new_fields and not _are_at_defaults(dropped, given, defaults_of(type(value))):
        return None
    attributes = {**defaults_of(cls), **given}
    added = [name for name in new_fields if name not in old_fields]
    if not all(name in attributes for name in added):
        return None

    if issubclass(cls, tuple):
        return tuple.__new__(cls, (attributes[name] for name in new_fields))
    if has_fixed_layout(cls):  # A class with ``__slots__`` cannot store the dropped fields. Others keep them.
        attributes = {name: attribute for name, attribute in attributes.items() if name not in dropped}
    return _recast(value, cls, attributes)


def _are_at_defaults(names: list[str], given: dict[str, Any], defaults: dict[str, Any]) -> bool:
    """Return whether each of these fields has its default, or no value at all."""
    return all(name in defaults and is_same(given[name], defaults[name]) for name in names if name in given)


def _recast(value: Any, cls: type, attributes: dict[str, Any]) -> Any:
    """Return an instance of ``cls`` with these attributes. It is ``value`` itself if Python can change its class."""
    if has_fixed_layout(cls) or has_fixed_layout(type(value)):
        value = object.__new__(cls)
    else:
        object.__setattr__(value, "__class__", cls)
    for name, attribute in attributes.items():
        object.__setattr__(value, name, attribute)
    return value


def is_same(given: Any, default: Any) -> bool:
    """Return whether a value equals a default, and has its type."""
    # The comparison of two arrays gives an array, and not True.
    return type(given) is type(default) and (given is default or (given == default) is True)


def defaults_of(cls: Any, names: Iterable[str] | None = None) -> dict[str, Any]:
    """Return the defaults of a class's fields, or of the attributes with these ``names``.

    A ``default_factory`` is called only if it is a builtin container type, because other factories may be random.
    """
    if issubclass(cls, tuple):
        return dict(getattr(cls, "_field_defaults", {}))
    defaults = {}
    for name in known_fields(cls) if names is None else names:
        default, factory = _declared_default(cls, name)
        if factory in _CONTAINERS:
            defaults[name] = factory()
        # The class attribute for a slot is its descriptor, not a default.
        elif type(default) is not type(dataclasses.MISSING) and not hasattr(type(default), "__set__"):
            defaults[name] = default
    return defaults


def _declared_default(cls: Any, name: str) -> tuple[Any, Any]:
    """Return (default or ``MISSING``, factory) for a field of a pydantic model, dataclass, attrs or plain class."""
    if is_model(cls) and name in cls.model_fields:
        field = cls.model_fields[name]
        has_constant = not field.is_required() and field.default_factory is None
        return field.get_default() if has_constant else dataclasses.MISSING, field.default_factory
    if field := getattr(cls, "__dataclass_fields__", {}).get(name):
        return field.default, field.default_factory
    if field := getattr(getattr(cls, "__attrs_attrs__", None), name, None):
        # ``attrs.NOTHING`` (no default) and ``attrs.Factory`` are recognized by module, to avoid importing attrs.
        has_constant = type(field.default).__module__ != "attr._make"
        return field.default if has_constant else dataclasses.MISSING, getattr(field.default, "factory", None)
    return getattr(cls, name, dataclasses.MISSING), None


def private_defaults_of(cls: type) -> dict[str, Any]:
    """Return the defaults of a pydantic model's private attributes, by the rule of ``defaults_of``."""
    defaults = {}
    for name, private in vars(cls).get("__private_attributes__", {}).items():
        if private.default_factory in _CONTAINERS:
            defaults[name] = private.default_factory()
        elif type(private.default).__name__ != "PydanticUndefinedType":
            defaults[name] = private.get_default()
    return defaults


def declares_fields(cls: type) -> bool:
    """Return whether a class is a dataclass, a class of attrs, or a model of pydantic."""
    return hasattr(cls, "__dataclass_fields__") or hasattr(cls, "__attrs_attrs__") or is_model(cls)


def constructor_fields(cls: Any) -> tuple[str, ...]:
    """Return the fields that the constructor takes, if the class ``declares_fields`` or is a named tuple."""
    if not issubclass(type(cls), type):
        return ()
    if issubclass(cls, tuple):
        return tuple(getattr(cls, "_fields", ()))
    if is_model(cls):
        return tuple(cls.model_fields)
    fields = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else getattr(cls, "__attrs_attrs__", ())
    return tuple(field.name for field in fields if field.init)


def with_defaults(value: Any) -> Any:
    """Give an instance the default of each declared field that it lacks, and return the instance."""
    if declares_fields(type(value)):
        for name, default in defaults_of(type(value)).items():
            if not hasattr(value, name):
                object.__setattr__(value, name, default)
        if private := private_defaults_of(type(value)):
            object.__setattr__(value, "__pydantic_private__", private | (value.__pydantic_private__ or {}))
    return value
