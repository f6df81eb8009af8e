"""The chain of the copies of states in a log (Rules R28 and R30), and what an executor is told of it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from concoord_ray.protocol.batches import Batch, StateCopy

#: A copy up to this size costs about as much as a call. Only so small an object is replicated by state unasked.
SMALL_COPY_BYTES = 32 << 10
#: The limit of ``replicate="state"``. All other calls wait while a copy is made, some 0.1 s for each megabyte.
MAX_COPY_BYTES = 4 << 20
#: One slot repairs objects of this size in total, or a single larger one.
REPAIR_SLOT_BYTES = 256 << 10


class CopyPlan(msgspec.Struct, array_like=True, gc=False):
    """Tells an executor which copies to take. It makes those itself that it needs besides."""

    #: In order. The executor removes each when it has passed its slot.
    copies: list[StateCopy] = []
    #: No other slot below this one has a copy.
    complete_below: int = 0
    #: The objects whose state depends on a copy that is not committed yet (Rule R29).
    uncommitted: set[int] = set()


class _Link(NamedTuple):
    """A whole copy, and the slot that had its last piece."""

    completed_slot: int
    copy: StateCopy


class _CopyId(NamedTuple):
    slot: int
    checksum: bytes


class CopyChain:
    """Joins the pieces of decided copies. Of several that build on the same copy, the first in the log counts."""

    def __init__(self) -> None:
        #: The chain has all copies of slots below this one.
        self.complete_below = 0
        #: The whole copies, by the checksum of the copy on which each builds.
        self._next: dict[bytes, _Link] = {}
        #: The data of each incomplete copy, by offset.
        self._pieces: dict[_CopyId, dict[int, bytes]] = {}
        #: By object id, the last slot that has logged a difference of it, and left its repair for later.
        self.promised: dict[int, int] = {}

    @property
    def is_empty(self) -> bool:
        """Whether the chain has no complete copy."""
        return not self._next

    def add(self, slot: int, batch: Batch) -> None:
        """Read the next decided batch."""
        self.complete_below = max(self.complete_below, batch.copied_below)
        for fault in batch.differences:
            if fault.objects[0] not in batch.repairs:
                self.promised[fault.objects[0]] = slot
        for piece in batch.copies:
            self._add_piece(slot, piece)

    def _add_piece(self, slot: int, piece: StateCopy) -> None:
        copy_id = _CopyId(piece.slot, piece.checksum)
        pieces = self._pieces.setdefault(copy_id, {})
        pieces[piece.offset] = piece.data
        if sum(map(len, pieces.values())) == piece.size_bytes:
            del self._pieces[copy_id]
            whole = replace(piece, offset=0, data=b"".join(pieces[offset] for offset in sorted(pieces)))
            # Two leaders may each have built on the same copy. The first in the log counts (Rule R30).
            self._next.setdefault(piece.previous, _Link(slot, whole))

    def successor_of(self, checksum: bytes) -> StateCopy | None:
        """Return the copy that builds on the one with this checksum, None if the log has none yet."""
        link = self._next.get(checksum)
        return None if link is None else link.copy

    def after(self, checksum: bytes, end_slot: int) -> Iterator[StateCopy]:
        """Yield the copies that follow the one with this checksum, up to the first that is not below ``end_slot``."""
        while (copy := self.successor_of(checksum)) is not None:
            yield copy
            if copy.slot >= end_slot:
                return
            checksum = copy.checksum

    def drop_below(self, slot: int) -> None:
        """Forget what a state that has all slots below this one needs no more."""
        self._next = {previous: link for previous, link in self._next.items() if link.completed_slot >= slot}
        self._pieces = {copy_id: pieces for copy_id, pieces in self._pieces.items() if copy_id.slot >= slot}
        self.promised = {object_id: since for object_id, since in self.promised.items() if since >= slot}
