"""Running digests of the replies since the last ``DigestReport``.

They are part of the replicated state: a replica that is restored between two reports must continue from the same
digests.
"""

from __future__ import annotations

import re
import zlib
from typing import Any

from concoord_ray.pickling.digest import digest
from concoord_ray.protocol.commands import Outcome
from concoord_ray.protocol.results import ReplyDigest
from concoord_ray.runtime.introspection import type_name

#: Budget, in nodes, of the digest of a result that is not a plain value, or of an exception's arguments.
REPLY_NODES = 64
#: Reads the attribute itself, past whatever a user's class puts in its place.
_ARGS: Any = vars(BaseException)["args"]
_ADDRESS = re.compile(r"\b0x[0-9a-fA-F]{6,}")


class ReplyDigests:
    """Running digests of the replies of up to ``limit`` methods; all other methods share one."""

    def __init__(self, limit: int = 4096) -> None:
        self._limit = limit
        #: By class, method and object. Keys from snapshots of format 6 have no object.
        self._running: dict[tuple[Any, ...], int] = {}

    def add(self, class_name: str, method: str, reply: bytes, object_id: int = 0) -> None:
        """Add a reply: what ``reply_digest`` returned."""
        running = self._running
        kind = class_name, method, object_id
        if len(running) >= self._limit and kind not in running:
            kind = "", "", 0
        running[kind] = zlib.crc32(reply, running.get(kind, 0))

    def take(self) -> tuple[ReplyDigest, ...]:
        """Return the digests in the order of names, and start anew."""
        running, self._running = self._running, {}
        return tuple(ReplyDigest(kind[0], kind[1], running[kind], *kind[2:]) for kind in sorted(running))


def reply_digest(outcome: Outcome, payload: bytes, result: Any, *, seed: int) -> bytes:
    """Return the digest of a reply. It never depends on the bytes of a pickle, which differ between equal values.

    ``result`` is what a method returned (``Outcome.VALUE``) or raised (``Outcome.RAISED``); other outcomes ignore it.
    ``seed`` chooses the sample of a large one. Memory addresses in the text of an exception do not count: they come
    from a default ``repr``, and say nothing about the state.
    """
    if outcome is Outcome.PLAIN or outcome is Outcome.REFUSED:
        return payload
    if outcome is Outcome.RAISED and issubclass(type(result), BaseException):
        args = [_ADDRESS.sub("0x", arg) if type(arg) is str else arg for arg in _ARGS.__get__(result)]
        result = [type_name(type(result)), args]
    return digest(result, budget=REPLY_NODES, seed=seed)
