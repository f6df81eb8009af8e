"""Encode a call's arguments: as MessagePack if all are plain (numbers, strings, bytes, None), otherwise as a pickle."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from typing import Any, TypeVar

import msgspec

from concoord_ray.errors import ConcoordError
from concoord_ray.protocol.commands import PLAIN_TYPES, encode_plain
from concoord_ray.runtime.pickling.references import Reference

#: The first byte of a pair in MessagePack. No pickle begins with it.
_PAIR = 0x92
_decode_plain_arguments = msgspec.msgpack.Decoder(tuple[tuple[Any, ...], dict[str, Any]]).decode
#: Ray has no public API to read its registered serializers, and the replicas would not have them for snapshots.
_NO_RAY_SERIALIZERS = (
    "The arguments of a replicated object are pickled without ray.util.register_serializer. If you rely on that, call "
    "copyreg.pickle instead; or, if the object stores or returns the value, give its class a __reduce__."
)

_T = TypeVar("_T")


def encode_arguments(
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    referred: list[Reference] | None = None,
    objects: Callable[[], Any] = dict,
) -> bytes:
    """Encode a call's arguments. Append their handles and refs to ``referred``, for the sender to check and retain.

    A call without arguments takes no bytes. Pickled arguments are a tuple if they are all positional, and else the list
    [args, kwargs]. ``objects`` returns the replicated objects that they may contain, which are sent as handles.
    """
    if not args and not kwargs:
        return b""
    if PLAIN_TYPES.issuperset(map(type, (*args, *kwargs, *kwargs.values()) if kwargs else args)):
        try:
            return encode_plain((args, kwargs))
        except (OverflowError, UnicodeEncodeError):  # Only pickle can express a huge int or a lone surrogate.
            pass
    # Plain calls need not load the picklers.
    from concoord_ray.runtime.pickling.values.values import encode  # noqa: PLC0415

    return with_advice(encode, [args, kwargs] if kwargs else args, referred, objects)  # It adds a hint to errors.


def with_advice(pickle_arguments: Callable[..., _T], *given: Any) -> _T:
    """Call a function that pickles arguments. If pickling fails, append advice for Ray users to the error message."""
    try:
        return pickle_arguments(*given)
    except Exception as error:  # A ``__reduce__`` may raise anything.
        has_plain_message = len(error.args) == 1 and type(error.args[0]) is str
        if has_plain_message and not _is_internal_error(error):
            error.args = (f"{error.args[0]}\n{_NO_RAY_SERIALIZERS}",)
        raise


def _is_internal_error(error: Exception) -> bool:
    """Return whether this package raised the error, as ``ray_private`` does for a stale actor handle."""
    frame, _ = list(traceback.walk_tb(error.__traceback__))[-1]
    return isinstance(error, ConcoordError) or frame.f_globals.get("__package__") == "concoord_ray.on_ray.ray_private"


def plain_arguments(data: bytes) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """Decode the result of ``encode_arguments`` as (args, kwargs). Return None if it is a pickle."""
    if not data:
        return (), {}
    return _decode_plain_arguments(data) if data[0] == _PAIR else None
