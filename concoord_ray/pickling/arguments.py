"""Encode the arguments of a call: plain ones as MessagePack, and all others as a pickle (see ``values``)."""

from __future__ import annotations

from typing import Any

import msgspec

from concoord_ray.pickling.references import Reference
from concoord_ray.protocol.commands import PLAIN_TYPES, encode_plain

#: The first byte of a pair in MessagePack. No pickle begins with it.
_PAIR = 0x92
_decode_plain_arguments = msgspec.msgpack.Decoder(tuple[tuple[Any, ...], dict[str, Any]]).decode


def encode_arguments(args: tuple[Any, ...], kwargs: dict[str, Any], referred: list[Reference] | None = None) -> bytes:
    """Encode a call's arguments, and append the handles in them to ``referred``.

    A call without arguments takes no bytes. If all arguments are of ``PLAIN_TYPES``, they are encoded as MessagePack.
    Otherwise they are pickled: as a tuple if they are all positional, and else as the list [args, kwargs].
    """
    if not args and not kwargs:
        return b""
    if PLAIN_TYPES.issuperset(map(type, (*args, *kwargs, *kwargs.values()) if kwargs else args)):
        try:
            return encode_plain((args, kwargs))
        except (OverflowError, UnicodeEncodeError):  # Only pickle can express these.
            pass
    from concoord_ray.pickling.values import encode  # noqa: PLC0415  # Plain calls need not load the picklers.

    return encode([args, kwargs] if kwargs else args, referred)


def plain_arguments(data: bytes) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """Decode the result of ``encode_arguments`` as (args, kwargs). Return None if it is a pickle."""
    if not data:
        return (), {}
    return _decode_plain_arguments(data) if data[0] == _PAIR else None
