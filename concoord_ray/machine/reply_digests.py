"""Running digests of the replies since the last ``DigestReport``.

They are part of the replicated state: a replica that is restored between two reports must continue from the same
digests.
"""

from __future__ import annotations

import re
import zlib
from typing import Any

import msgspec

from concoord_ray.pickling.comparing import Sampler
from concoord_ray.protocol.commands import ObjectInfo, Outcome
from concoord_ray.protocol.results import ReplyDigest
from concoord_ray.runtime.introspection import type_name

#: The digest of a result, or of an exception's arguments, covers at most this many of the values in it.
REPLY_NODES = 64
#: Reads an exception's real ``args``, even if a user's class overrides that attribute.
_ARGS: Any = vars(BaseException)["args"]
_ADDRESS = re.compile(r"\b0x[0-9a-fA-F]{6,}")


class ReplyDigests(msgspec.Struct, array_like=True):
    """A running digest of replies for each (class, method, object). Those beyond ``limit`` share one digest."""

    limit: int = 4096
    #: By class, method and object.
    running: dict[tuple[str, str, int], int] = {}

    def add(self, class_name: str, method: str, reply: bytes, object_id: int) -> bool:
        """Add a reply, in the form that ``reply_digest`` returns. Return False if that method of the object had one."""
        running = self.running
        key = class_name, method, object_id
        is_first = key not in running
        if is_first and len(running) >= self.limit:
            key = "", "", 0
        running[key] = zlib.crc32(reply, running.get(key, 0))
        return is_first

    def pass_to_family(self, info: ObjectInfo) -> None:
        """Move the digests of a key's object to its family, so that a dropped object leaves nothing in the state."""
        for method in info.methods:
            if (digested := self.running.pop((info.class_name, method, info.object_id), None)) is not None:
                self.add(info.class_name, method, digested.to_bytes(4, "big"), info.family)

    def take(self) -> tuple[ReplyDigest, ...]:
        """Return the digests, sorted by class, method and object, and start anew."""
        running, self.running = self.running, {}
        return tuple(ReplyDigest(key[0], key[1], running[key], key[2]) for key in sorted(running))


def reply_digest(outcome: Outcome, payload: bytes, result: Any, *, seed: int) -> bytes:
    """Return the digest of a reply. It never depends on the bytes of a pickle, which differ between equal values.

    ``result`` is what a method returned (``Outcome.VALUE``) or raised (``Outcome.RAISED``); other outcomes ignore it.
    A large result is only sampled, and ``seed`` chooses the sample. Memory addresses in the text of an exception are
    ignored: they come from a default ``repr``, and say nothing about the state.
    """
    if outcome is Outcome.PLAIN or outcome is Outcome.REFUSED:
        return payload
    if outcome is Outcome.RAISED and issubclass(type(result), BaseException):
        args = [_ADDRESS.sub("0x", arg) if type(arg) is str else arg for arg in _ARGS.__get__(result)]
        result = [type_name(type(result)), args]
    return Sampler(seed).digest(result, REPLY_NODES)
