"""A constructor's arguments as texts, by which a later process can tell whether it asks for the same object.

A short plain value, or a handle, is its repr. The repr of anything else may hide a difference, or differ between equal
values, so it is only shown, and followed by a hash that is compared.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Callable
from types import CodeType
from typing import Any

from typing_extensions import override

from concoord_ray.pickling.actor_handles import is_actor_handle
from concoord_ray.pickling.fingerprints import ExactHasher, NoFingerprint, qualified_name
from concoord_ray.pickling.ray_refs import ReplicatedRef, is_ref_of_ray
from concoord_ray.pickling.ray_tasks import is_task_of_ray, task_parts
from concoord_ray.pickling.tracebacks import own_constants
from concoord_ray.protocol.commands import PLAIN_TYPES, ObjectInfo
from concoord_ray.runtime.brief_repr import BriefRepr
from concoord_ray.runtime.context import executing
from concoord_ray.runtime.safe_repr import ADDRESS, read_signature

_LONGEST_TEXT = 80
#: A comparison leaves out all before a hash, the end of a whole float, and the ensemble in an old handle.
_NOT_COMPARED = re.compile(r"^.* (?=\(hash \w+\)$)|\.0$| in '[^']*'(?=>$)", re.DOTALL)

#: Returns the description of a handle's object, or of a replicated object; None for any other value.
InfoOf = Callable[[Any], "ObjectInfo | None"]


def argument_texts(cls: type, args: tuple[Any, ...], kwargs: dict[str, Any], info_of: InfoOf) -> dict[str, str]:
    """Return the texts of the arguments that are given, by parameter name. One that cannot be read is left out."""
    try:
        given = dict(read_signature(cls).bind(*args, **kwargs).arguments)
    except (TypeError, ValueError):  # The class has no signature, or its constructor will refuse the arguments.
        given = {"args": args, "kwargs": kwargs}
    return _texts(given, info_of)


def default_texts(cls: type) -> dict[str, str]:
    """Return the texts of the values that the constructor's parameters have if no argument is given."""
    try:
        bound = read_signature(cls).bind_partial()
    except (TypeError, ValueError):
        return {}
    bound.apply_defaults()
    return _texts(bound.arguments, lambda _: None)


def texts_differ(stored: str, text: str) -> bool:
    """Return whether two texts are of different values. Release 0.2.0 hashed long strings otherwise: those pass."""
    if "... (SHA-256 " in stored:
        return False
    return _NOT_COMPARED.sub("", stored) != _NOT_COMPARED.sub("", text)


def _texts(values: dict[str, Any], info_of: InfoOf) -> dict[str, str]:
    texts = {}
    for name, value in values.items():
        if (info := info_of(value)) is not None:
            texts[name] = _handle_text(info)
        elif type(value) in PLAIN_TYPES and len(text := repr(value)) <= _LONGEST_TEXT:
            texts[name] = text
        else:
            with contextlib.suppress(NoFingerprint):
                digest = _hash_of(value, info_of)
                texts[name] = f"{_ArgumentRepr().repr(value)[:_LONGEST_TEXT]} (hash {digest})"
    return texts


def _handle_text(info: ObjectInfo) -> str:
    return f"<concoord handle {info.class_name} {f'#{info.object_id}' if info.name is None else repr(info.name)}>"


class _ArgumentRepr(BriefRepr):
    """On a replica, shows an object by its class: its repr may be another on the other replicas."""

    @override
    def repr_instance(self, x: Any, level: int) -> str:
        is_shown = executing() is None or type(x) in PLAIN_TYPES
        return ADDRESS.sub("", super().repr_instance(x, level)) if is_shown else f"<{type(x).__name__}>"


def _hash_of(value: Any, info_of: InfoOf) -> str:
    hasher = ExactHasher(_bare_name, normalize=functools.partial(_normalized, info_of))
    return hasher.hashed([value])[-6:].hex()


def _bare_name(cls: type) -> str:
    """Return a class's name without its module, which is ``__main__`` in a script and another in its tasks."""
    return qualified_name(cls).rpartition(".")[2]


def _normalized(info_of: InfoOf, value: Any) -> Any:
    """Return the value to hash for a part of an argument: a text for a handle, and 5 for 5.0."""
    info = info_of(value)
    if info is not None:
        return _handle_text(info)
    if is_task_of_ray(type(value)):
        return task_parts(value)
    if is_actor_handle(type(value)) or is_ref_of_ray(type(value)) or issubclass(type(value), ReplicatedRef):
        return repr(value)
    if type(value) is CodeType:  # A function that was sent to the replicas carries its source lines.
        return value.replace(co_consts=own_constants(value))
    return int(value) if type(value) is float and value.is_integer() else value
