"""A method's exception in a reply. Its text can be read without its class, and without any pickler."""

from __future__ import annotations

import re

import msgspec

#: The lines of one frame in the text of a traceback.
_FRAME = re.compile(r"^  File .*\n(?:    .*\n)*", re.MULTILINE)


class SentException(msgspec.Struct, array_like=True):
    """An exception in a reply. Snapshots contain cached replies, so this is a stored format."""

    parts: bytes
    traceback: str
    #: The class's custom pickle of the exception, with its ``__notes__``. Empty if there is none, or pickling failed.
    own_pickle: bytes = b""
    #: The members of an exception group. Each is encoded separately, so that an unpicklable member affects no other.
    members: tuple[SentException, ...] = ()
    #: The error that caused an OutcomeUnknown. Other causes are sent only as text.
    cause: SentException | None = None


def error_text(data: bytes) -> str:
    """Return the traceback text of an encoded exception, for readers that do not have its class."""
    return msgspec.msgpack.decode(data, type=SentException).traceback


def error_summary(data: bytes) -> str:
    """Return the type and the message of an encoded exception, in one line."""
    return " ".join(_FRAME.split(error_text(data))[-1].split())
