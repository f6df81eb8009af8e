"""Describe constructor arguments as *texts*, to warn a process that asks for an existing object with other arguments.

The text of a short plain value, or of a handle, is its repr. Any other repr may hide a difference, or differ between
equal values, so it is only displayed, and is followed by a hash that is compared. ``info_of`` identifies the replicated
object behind a handle, and returns None for other values.

The text of a large configuration is truncated, and may not show where it differs. So its first *fields* get texts too,
under names such as ``config.retries`` or ``options['rate']``. Only the warning uses these, once a hash has differed.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import re
from collections import deque
from collections.abc import Callable
from enum import Enum
from itertools import islice
from types import CodeType
from typing import Any

from typing_extensions import override

from concoord_ray.protocol.commands import PLAIN_TYPES, ObjectInfo
from concoord_ray.runtime.brief_repr import BriefRepr, has_repr, shown_attributes
from concoord_ray.runtime.class_members import cache_if_builtin
from concoord_ray.runtime.context import executing
from concoord_ray.runtime.coroutines.source import original_constants
from concoord_ray.runtime.pickling.interface.digests import ExactHasher, NoFingerprint, qualified_name
from concoord_ray.runtime.pickling.interface.values import is_actor_handle
from concoord_ray.runtime.ray_objects.ray_refs import ReplicatedRef, is_ref_of_ray
from concoord_ray.runtime.ray_objects.remote_code import is_task_of_ray, task_parts
from concoord_ray.runtime.safe_repr import ADDRESS, read_signature

_MAX_TEXT_CHARS = 80
#: Every handle of the object carries the texts, so only this many fields of an argument are looked at.
_MAX_FIELDS = 64
#: The name of an empty text that marks an argument's fields as truncated. An absent field may then still exist.
_INCOMPLETE = "{}..."
#: The packages whose values count as one field.
_OF_SIMPLE_VALUES = ("datetime", "decimal", "pathlib", "uuid")
#: Matches what a comparison ignores: everything before a hash, and the ".0" of an integral float.
_NOT_COMPARED = re.compile(r"^.* (?=\(hash \w+\)$)|\.0$", re.DOTALL)

#: Returns the description of a handle's object, or of a replicated object; None for any other value.
InfoOf = Callable[[Any], "ObjectInfo | None"]


def argument_texts(cls: type, args: tuple[Any, ...], kwargs: dict[str, Any], info_of: InfoOf) -> dict[str, str]:
    """Return the texts of the given arguments, by parameter name. An argument that cannot be hashed is omitted."""
    if not args and not kwargs:
        return {}
    return _texts_with_fields(arguments_by_name(cls, args, kwargs), info_of)


def arguments_by_name(cls: type, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of a constructor by parameter name."""
    try:
        return dict(read_signature(cls).bind(*args, **kwargs).arguments)
    except (TypeError, ValueError):  # The class has no signature, or its constructor will refuse the arguments.
        return {"args": args, "kwargs": kwargs}


def with_default_texts(cls: type, texts: dict[str, str]) -> dict[str, str]:
    """Return the texts of the given arguments, and of the defaults for the other parameters."""
    defaults = default_texts(cls)
    # A given argument need not have the fields of its default.
    return {name: text for name, text in defaults.items() if _parameter_of(name) not in texts or name in texts} | texts


@cache_if_builtin
def default_texts(cls: type) -> dict[str, str]:
    """Return the texts of the values that the constructor's parameters have if no argument is given."""
    try:
        bound = read_signature(cls).bind_partial()
    except (TypeError, ValueError):
        return {}
    bound.apply_defaults()
    return _texts_with_fields(bound.arguments, lambda _: None)


def texts_differ(stored: str, text: str) -> bool:
    """Return whether two texts describe different values."""
    return _NOT_COMPARED.sub("", stored) != _NOT_COMPARED.sub("", text)


def is_hashed(text: str) -> bool:
    """Return whether a text describes its value by a hash, rather than by its repr."""
    return re.search(r" \(hash \w+\)$", text) is not None


def is_field(name: str) -> bool:
    """Return whether this is the name of a field of an argument, rather than of an entire argument."""
    return name != _parameter_of(name)


def differing_fields(parameter: str, stored: dict[str, str], texts: dict[str, str]) -> list[str]:
    """Return the fields of an argument whose texts differ, or failing that, the fields that only one side has."""
    old_fields, new_fields = (
        [name for name in side if is_field(name) and _parameter_of(name) == parameter] for side in (stored, texts)
    )
    changed = [name for name in new_fields if name in stored and texts_differ(stored[name], texts[name])]
    if changed or not (old_fields and new_fields) or _INCOMPLETE.format(parameter) in (*old_fields, *new_fields):
        return changed
    return [name for name in (*old_fields, *new_fields) if (name in stored) != (name in texts)]


def _parameter_of(name: str) -> str:
    return re.split(r"[.\[]", name, maxsplit=1)[0]


def _texts_with_fields(values: dict[str, Any], info_of: InfoOf) -> dict[str, str]:
    """Return the texts of arguments, plus the texts of the fields of each argument that is not shown in full."""
    texts = _texts(values, info_of)
    for name, text in list(texts.items()):
        is_shown_in_full = "..." not in text and "<" not in text and len(text) < _MAX_TEXT_CHARS
        if not is_shown_in_full and (fields := _fields_of(name, values[name], info_of)):
            texts |= _field_texts(name, fields, info_of)
    return texts


def _field_texts(parameter: str, fields: dict[str, Any], info_of: InfoOf) -> dict[str, str]:
    """Return the texts of an argument's simple fields, visiting at most ``_MAX_FIELDS`` nested fields breadth-first."""
    leaves = {}
    todo = deque(fields.items())
    for _ in range(_MAX_FIELDS):
        if not todo:
            break
        name, value = todo.popleft()
        if inner := _fields_of(name, value, info_of):
            todo += inner.items()
        elif _is_simple(value) or info_of(value) is not None:  # Hashing a compound field could repeat much work.
            leaves[name] = value
    # If fields remain, add a marker, so that the warning does not report an unvisited field as missing.
    return _texts(leaves, info_of) | ({_INCOMPLETE.format(parameter): ""} if todo else {})


def _fields_of(name: str, value: Any, info_of: InfoOf) -> dict[str, Any]:
    """Return the first items of a dict or list, or the public attributes of a record, keyed like ``name[0]``."""
    if _normalized(info_of, value) is not value:  # A handle or a Ray object is compared as a whole, without fields.
        return {}
    limit = _MAX_FIELDS + 1  # The extra item lets the caller notice that it has not visited all fields.
    if isinstance(value, dict):
        items = islice(value.items(), limit)
        return {f"{name}[{key!r}]": item for key, item in items if _is_short_key(key)}
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return {f"{name}.{key}": item for key, item in zip(value._fields, value, strict=False)}
    if isinstance(value, (list, tuple)):
        return {f"{name}[{index}]": item for index, item in enumerate(islice(value, limit))}
    kind = type(value)
    is_record = dataclasses.is_dataclass(kind) or hasattr(kind, "model_dump") or kind.__name__.endswith("Namespace")
    if is_record or not has_repr(value):
        attributes = islice(shown_attributes(value).items(), limit)
        return {f"{name}.{key}": item for key, item in attributes if not str(key).startswith("_")}
    return {}


def _is_simple(value: Any) -> bool:
    """Return whether a value has no parts. Hashing any other field could repeat the work for the whole argument."""
    is_empty = type(value) in (dict, list, tuple) and not value
    package = str(type(value).__module__).partition(".")[0]
    return is_empty or type(value) in PLAIN_TYPES or isinstance(value, Enum) or package in _OF_SIMPLE_VALUES


def _is_short_key(key: Any) -> bool:
    return len(key) <= _MAX_TEXT_CHARS if type(key) is str else type(key) is int and key.bit_length() <= 64


def _texts(values: dict[str, Any], info_of: InfoOf) -> dict[str, str]:
    """Return the text of each value, by name, omitting values that cannot be hashed."""
    texts = {}
    for name, value in values.items():
        if (info := info_of(value)) is not None:
            texts[name] = _handle_text(info)
        elif type(value) in PLAIN_TYPES and len(text := repr(value)) <= _MAX_TEXT_CHARS:
            texts[name] = text
        else:
            with contextlib.suppress(NoFingerprint):
                digest = _hash_of(value, info_of)
                texts[name] = f"{_ArgumentRepr().repr(value)[:_MAX_TEXT_CHARS]} (hash {digest})"
    return texts


def _handle_text(info: ObjectInfo) -> str:
    return f"<concoord handle {info.class_name} {f'#{info.object_id}' if info.name is None else repr(info.name)}>"


class _ArgumentRepr(BriefRepr):
    """On a replica, shows an object by its class name only, because its repr may differ between replicas."""

    @override
    def repr_instance(self, x: Any, level: int) -> str:
        is_shown = executing() is None or type(x) in PLAIN_TYPES
        return ADDRESS.sub("", super().repr_instance(x, level)) if is_shown else f"<{type(x).__name__}>"


def _hash_of(value: Any, info_of: InfoOf) -> str:
    hasher = ExactHasher(_bare_name, normalize=functools.partial(_normalized, info_of))
    return hasher.hashed([value])[-6:].hex()


def _bare_name(cls: type) -> str:
    """Return a class's name without its module, which is ``__main__`` in a script but differs in its tasks."""
    return qualified_name(cls).rpartition(".")[2]


def _normalized(info_of: InfoOf, value: Any) -> Any:
    """Return a process-independent value to hash for part of an argument: a text for a handle, 5 for 5.0, etc."""
    info = info_of(value)
    if info is not None:
        return _handle_text(info)
    if is_task_of_ray(type(value)):
        return task_parts(value)
    if is_actor_handle(type(value)) or is_ref_of_ray(type(value)) or issubclass(type(value), ReplicatedRef):
        return repr(value)
    if type(value) is CodeType:  # Strip the source lines that are attached to a function when it is sent to replicas.
        return value.replace(co_consts=original_constants(value))
    return int(value) if type(value) is float and value.is_integer() else value
