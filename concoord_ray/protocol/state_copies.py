"""The chain of the copies of states in a log (Rules R28 and R30), and what an executor is told of it."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from concoord_ray.protocol.commands import Batch, StateCopy

#: A larger copy holds up other calls, so the calls of its object are paced (Rule R31).
LARGE_COPY_BYTES = 64 << 10
_PACED_BYTES_PER_S = 4 << 20


def pause_after_s(size_bytes: int) -> float:
    """Return how long the next copy of a large state has to wait after one of this size."""
    return size_bytes / _PACED_BYTES_PER_S


class CopyPlan(msgspec.Struct, array_like=True, gc=False):
    """Tells an executor which copies to take. It makes those itself that it needs besides."""

    #: In order. The executor removes each when it has passed its slot.
    copies: list[StateCopy] = []
    #: No other slot below this one has a copy.
    complete_below: int = 0
    #: The objects whose state depends on a copy that is not decided yet (Rule R29).
    unsettled: set[int] = set()


class CopyChain:
    """Joins the pieces of decided copies. Of several that build on the same copy, the first in the log counts."""

    def __init__(self) -> None:
        #: The chain has all copies of slots below this one.
        self.complete_below = 0
        #: By ``StateCopy.previous``: the slot that has completed a copy, and that copy.
        self._next: dict[bytes, tuple[int, StateCopy]] = {}
        #: The data of incomplete copies, by slot and checksum, and then by offset.
        self._pieces: dict[tuple[int, bytes], dict[int, bytes]] = {}

    @property
    def is_empty(self) -> bool:
        """Whether the chain has no complete copy."""
        return not self._next

    def add(self, slot: int, batch: Batch) -> None:
        """Read the next decided batch."""
        self.complete_below = max(self.complete_below, batch.copied_below)
        for piece in batch.copies:
            pieces = self._pieces.setdefault((piece.slot, piece.checksum), {})
            pieces[piece.offset] = piece.data
            if sum(map(len, pieces.values())) == piece.size_bytes:
                del self._pieces[piece.slot, piece.checksum]
                whole = replace(piece, offset=0, data=b"".join(pieces[offset] for offset in sorted(pieces)))
                self._next.setdefault(piece.previous, (slot, whole))

    def after(self, checksum: bytes, end_slot: int) -> Iterator[StateCopy]:
        """Yield the copies that follow the one with this checksum, up to the first that is not below ``end_slot``."""
        while (found := self._next.get(checksum)) is not None:
            yield (copy := found[1])
            if copy.slot >= end_slot:
                return
            checksum = copy.checksum

    def drop_below(self, slot: int) -> None:
        """Forget what a state that has all slots below this one needs no more."""
        self._next = {previous: found for previous, found in self._next.items() if found[0] >= slot}
        self._pieces = {key: pieces for key, pieces in self._pieces.items() if key[0] >= slot}
