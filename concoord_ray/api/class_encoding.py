"""Encode a class for an ensemble: its pickle, the flags of its methods, and its version and origin (``About``)."""

from __future__ import annotations

import hashlib
import inspect
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from concoord_ray.api.class_warnings import is_shipped, warn_of_settings
from concoord_ray.pickling.code_versions import (
    PYTHON,
    found_at,
    goes_by_value,
    pin,
    read_again,
    required_packages,
    version_of,
)
from concoord_ray.pickling.values import encode_class
from concoord_ray.protocol.commands import About, MethodFlag, encode_message
from concoord_ray.runtime.methods import functions, method_flags
from concoord_ray.runtime.signatures import method_help, with_declarations
from concoord_ray.runtime.typed import Typed


class EncodedClass(NamedTuple):
    """A class, encoded to be sent to an ensemble."""

    encoded: bytes
    methods: dict[str, int]
    about: About
    uses_asyncio: bool


_last_encoded: WeakKeyDictionary[type, EncodedClass] = WeakKeyDictionary()


def encode_for_ensemble(cls: type) -> EncodedClass:
    """Encode a class as it is now, so that a new object sees the latest values of the class's attributes."""
    pin(cls.__module__)
    encoded = encode_class(cls)
    last = _last_encoded.get(cls)
    if last is None or last.encoded != encoded:
        methods = method_flags(cls)
        if uses_asyncio := needs_asyncio(cls):  # It may have no async method, and yet start a task.
            methods = {name: flags | int(MethodFlag.ON_LOOP) for name, flags in methods.items()}
        if goes_by_value(cls):
            read_again(cls)
            encoded = encode_class(cls)
            class_id = version_of(cls).id
        else:
            class_id = hashlib.blake2b(encoded + encode_message(methods), digest_size=16).digest()
        if not is_shipped(cls):
            warn_of_settings(cls, _location_of(cls))
            about = About(
                class_id, _location_of(cls), method_help(cls, methods), cls.__module__, _source_digest(cls), PYTHON[1]
            )
        else:  # A handle looks up the docstrings of this package's own classes locally.
            about = About(class_id, help={} if issubclass(cls, Typed) else method_help(cls, methods))
        last = _last_encoded[cls] = EncodedClass(encoded, methods, with_declarations(about, cls, methods), uses_asyncio)
    return last


def needs_asyncio(cls: type) -> bool:
    """Return whether a user's class uses asyncio. It may have no async method, and yet start a task."""
    return not is_shipped(cls) and not {"asyncio", "_asyncio"}.isdisjoint(required_packages(cls))


def _source_digest(cls: type) -> bytes:
    """Return a hash of the source code of a class and the classes it uses, or ``b""`` if its source is unavailable."""
    uses = version_of(cls).uses if goes_by_value(cls) else ()
    texts = [_source_text(each) for each in (cls, *(found_at(*place.split(":")) for place, _ in uses))]
    return hashlib.blake2b("".join(texts).encode(errors="replace"), digest_size=16).digest() if texts[0] else b""


def _source_text(cls: Any) -> str:
    try:
        return inspect.getsource(cls)
    except (OSError, TypeError, SyntaxError):  # For example in a notebook, or after its file was edited.
        return ""


def _location_of(cls: type) -> str:
    """Return the "file:line" of a class, or of its first method if the source of the class is unavailable."""
    try:
        return f"{inspect.getsourcefile(cls)}:{inspect.findsource(cls)[1] + 1}"
    except (OSError, TypeError):  # For example in a notebook or a Ray worker.
        codes = [function.__code__ for member in vars(cls).values() for function in functions(member)]
        return f"{codes[0].co_filename}:{codes[0].co_firstlineno}" if codes else ""
