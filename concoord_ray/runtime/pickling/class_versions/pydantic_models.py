"""Read the models and dataclasses of pydantic 2, without importing pydantic.

pydantic removes fields, private attributes and decorators from a class's attributes, and compiles them into a *schema*.
A class's version (the hash of its code) must cover them as the user wrote them, because what pydantic and ``typing``
derive from them differs between processes, and between releases of pydantic.
"""

from __future__ import annotations

import contextlib
import copyreg
import dataclasses
import types
import typing
from collections.abc import Iterable
from typing import Any

from concoord_ray.runtime.packages.class_names import found_at
from concoord_ray.runtime.safe_repr import identity

#: The options of a field that change what a model does. ``metadata`` has the constraints and the validators.
_FIELD_OPTIONS = (
    "annotation",
    "default_factory",
    "discriminator",
    "exclude",
    "exclude_if",
    "frozen",
    "init",
    "kw_only",
    "metadata",
    "repr",
    "serialization_alias",
    "validate_default",
    "validation_alias",
)
#: The kinds of decorated methods, and the options of their decorators.
_DECORATORS = (
    "computed_fields",
    "field_serializers",
    "field_validators",
    "model_serializers",
    "model_validators",
    "root_validators",
    "validators",
)
_DECORATOR_OPTIONS = ("alias", "always", "each_item", "exclude_if", "fields", "mode", "when_used")
#: The attributes of a class that hold its schema.
_COMPILED = ("__pydantic_core_schema__", "__pydantic_serializer__", "__pydantic_validator__")


def is_model(cls: type) -> bool:
    """Return whether a class is a model of pydantic 2. Its fields are in its ``__dict__``, though it has slots."""
    return any("__pydantic_fields_set__" in vars(base) for base in cls.__mro__)


def pickles_as_model(cls: type) -> bool:
    """Return whether a class is a model of pydantic 2 that leaves its pickling to pydantic."""
    if not is_model(cls) or cls in copyreg.dispatch_table:
        return False
    hooks = "__reduce__", "__reduce_ex__", "__getstate__"
    return all(base.__module__ == "pydantic.main" or vars(base).keys().isdisjoint(hooks) for base in cls.__mro__[:-1])


def has_schema(code: Any) -> bool:
    """Return whether a class is a model or a dataclass of pydantic 2."""
    return "__pydantic_validator__" in getattr(code, "__dict__", ())


def is_adapter(kind: type) -> bool:
    """Return whether a class is pydantic's ``TypeAdapter``."""
    return kind is found_at("pydantic.type_adapter", "TypeAdapter")


def declarations_of(cls: Any) -> list[Any]:
    """Return the values to hash for a model or dataclass: its fields, decorators, config and the classes it uses.

    These are not among the class's ordinary attributes. pydantic must have finished building the class.
    """
    members = vars(cls)
    fields = cls.model_fields if is_model(cls) else members.get("__pydantic_fields__", {})
    private = sorted(members.get("__private_attributes__", {}).items())
    decorated = [
        [kind, name, _options_of(decorator.info, _DECORATOR_OPTIONS)]
        for kind in _DECORATORS
        for name, decorator in getattr(members.get("__pydantic_decorators__"), kind, {}).items()
    ]
    # A model's config is the ordinary attribute ``model_config``, which is hashed anyway.
    config = None if is_model(cls) else getattr(cls, "__pydantic_config__", None)
    return [
        *([name, _field_parts(field)] for name, field in (*fields.items(), *private)),
        *decorated,
        config or None,
        set(_classes_in_schema(cls)),
    ]


def default_factories(cls: type) -> dict[str, Any]:
    """Return the ``default_factory`` of each field and private attribute, or None for one that has none."""
    fields = {**vars(cls).get("__pydantic_fields__", {}), **vars(cls).get("__private_attributes__", {})}
    return {name: getattr(field, "default_factory", None) for name, field in fields.items()}


def as_written(value: Any) -> list[Any] | None:
    """Return the values to hash in place of a part of a model or of an adapter, or None to hash the value itself."""
    kind = type(value)
    if is_adapter(kind):  # A ``TypeAdapter`` counts by its arguments, since its schema contains addresses of classes.
        return [getattr(value, "_type", None), getattr(value, "_config", None)]
    if kind is typing.ForwardRef:  # It caches its latest value, and is shared by all modules that use the same text.
        return [value.__forward_arg__]
    if kind.__module__ in ("typing", "typing_extensions", "types"):
        return _type_parts(value)  # This ignores the order within a union, which depends on the order of imports.
    if str(kind.__module__).partition(".")[0] in ("pydantic", "annotated_types"):
        if kind.__name__ == "FieldInfo":
            return _field_parts(value)
        if dataclasses.is_dataclass(kind):  # A constraint or a validator.
            return _options_of(value, sorted(field.name for field in dataclasses.fields(kind)))
    return None


def _type_parts(annotation: Any) -> list[Any] | None:
    """Return the parts of a union, a ``Literal`` or a ``type`` statement. Return None for other annotations."""
    # ``typing`` reuses an equal annotation of another module, so the order of the choices depends on the imports.
    if typing.get_origin(annotation) in (typing.Union, types.UnionType, typing.Literal):
        with contextlib.suppress(TypeError):  # An annotation with an unhashable choice is never reused.
            return [set(annotation.__args__)]
    if type(annotation).__name__ == "TypeAliasType":
        return [annotation.__name__, annotation.__value__]
    return None


def _field_parts(field: Any) -> list[Any]:
    default = type(field.default) if _is_generated(field.default) else field.default
    return [default, *_options_of(field, _FIELD_OPTIONS)]


def _is_generated(default: Any) -> bool:
    """Return whether a default looks like ``datetime.now()`` or ``uuid4()``, which differ in each process."""
    if type(default) is found_at("datetime", "datetime"):
        return bool(default.microsecond)
    return type(default) is found_at("uuid", "UUID") and default.version is not None


def _options_of(holder: Any, names: Iterable[str]) -> list[Any]:
    """Return the options that are set. The unset options are omitted, since they vary between releases of pydantic."""
    return [(name, option) for name in names if (option := getattr(holder, name, None)) is not None]


def _classes_in_schema(cls: type) -> list[type]:
    """Return the classes in a model's schema. Annotations would miss those that a nested class names only in quotes."""
    classes: list[type] = []
    parts: list[Any] = [vars(cls).get("__pydantic_core_schema__")]
    seen: set[int] = set()
    for part in parts:  # The loop appends to it.
        if type(part) not in (dict, list, tuple) or identity(part) in seen:
            continue
        seen.add(identity(part))
        if type(part) is not dict:
            parts += part
            continue
        if part.get("type") in ("dataclass", "enum", "model", "typed-dict") and "cls" in part:
            classes.append(part["cls"])
        # In a schema node (a dict with "type"), "default" and "metadata" hold no schemas. Elsewhere they name fields.
        parts += (inner for key, inner in part.items() if key not in ("default", "metadata") or "type" not in part)
    return classes


def with_schema_last(members: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes of a class in the order in which to pickle them.

    A model's schema shares parts with the schemas of its fields' models. If pickle first reached such a model inside a
    shared part, unpickling would build its validator from that part while the part is still empty.
    """
    return dict(sorted(members.items(), key=lambda member: member[0] in _COMPILED))


def mark_incomplete(empty: Any) -> None:
    """Tell pydantic that a class which is being unpickled has no fields yet.

    pydantic has given the empty class a validator, and would use it instead of the pickled validator, so models would
    have no fields. The pickled attributes restore ``__pydantic_complete__``, unless the class inherits it.
    """
    if "__pydantic_complete__" in getattr(empty, "__dict__", ()):
        del empty.__pydantic_complete__
