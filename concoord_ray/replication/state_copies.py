"""A replica's part in replication by state: its copies that are not decided yet.

An executor that needs a copy which the log does not have makes its own (``state_machine.state_copies``). Its state is
then **unsettled**. A leader proposes that copy, goes on executing, and holds back the replies that depend on it. A
follower waits for the leader's copy, and takes that instead. If the leader dies, the next one has its own ready::

    leader      slot 7: a call ─▶ executes, makes a copy ─▶ slot 8: the copy ─▶ decided ─▶ replies
    follower    slot 7: a call ─▶ executes, makes a copy, waits ──────────────▶ slot 8 ─▶ takes the leader's
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from msgspec.structs import replace

from concoord_ray.protocol.commands import Reading, StateCopy
from concoord_ray.protocol.executor_results import Applied
from concoord_ray.protocol.messages import Reply
from concoord_ray.protocol.state_copies import CopyChain, CopyPlan


@dataclass(slots=True)
class _Own:
    """A copy of this replica's, and what waits until it is decided."""

    copy: StateCopy
    proposed_bytes: int = 0
    unsettled: set[int] = field(default_factory=set)
    replies: list[Reply] = field(default_factory=list)
    reads: list[tuple[Reply, Reading]] = field(default_factory=list)


class Copies:
    """The decided copies that one replica's executor may need, and its own undecided ones, in order."""

    def __init__(self) -> None:
        self.chain = CopyChain()
        #: The executor's next slot, and the checksum of the last copy that its state has.
        self.next_slot, self.last = 0, b""
        #: Replies that need wait no longer, and reads that have to run again. The role takes them.
        self.released: list[Reply | Reading] = []
        self._own: deque[_Own] = deque()

    @property
    def first_own(self) -> StateCopy | None:
        """The oldest copy that is not decided."""
        return self._own[0].copy if self._own else None

    @property
    def decided_below(self) -> int:
        """The ``Batch.copied_below`` of this replica's next batch."""
        return min(self._own[0].copy.slot, self.next_slot) if self._own else self.next_slot

    @property
    def has_unproposed(self) -> bool:
        """Whether ``take_pieces`` would return any."""
        return bool(self._own) and self._own[-1].proposed_bytes < self._own[-1].copy.size_bytes

    def plan(self, end_slot: int) -> CopyPlan:
        """Return the plan for a job that ends before ``end_slot``. After a rollback it may have own copies too."""
        if self.chain.is_empty and not self._own:  # As for every call, unless some class is replicated by state.
            return CopyPlan([], self.chain.complete_below)
        copies = list(self.chain.after(self.last, end_slot))
        for own in self._own:
            if own.copy.previous == (copies[-1].checksum if copies else self.last):
                copies.append(own.copy)
        complete_below = max(self.chain.complete_below, copies[-1].slot if copies else 0)
        unsettled = {object_id for own in self._own for object_id in own.unsettled}
        return CopyPlan([each for each in copies if each.slot < end_slot], complete_below, unsettled)

    def executed(self, applied: Applied) -> None:
        """Handle the executor's results. Call ``settle`` afterwards."""
        self.next_slot, self.last = applied.next_slot, applied.last_copy
        if applied.copy is not None:
            self._own.append(_Own(applied.copy))
        if self._own:
            self._own[-1].unsettled.update(applied.unsettled)
            self._own[-1].replies += applied.held
        elif applied.held:
            self.released += applied.held

    def hold(self, reply: Reply, reading: Reading) -> None:
        """Hold back the reply to a read until all copies so far are decided."""
        if self._own:
            self._own[-1].reads.append((reply, reading))
        else:
            self.released.append(reply)

    def settle(self) -> tuple[StateCopy, StateCopy | None] | None:
        """Release what has waited for copies that are decided now.

        If the oldest of the others can no longer be decided, drop them all. Then return that copy, and the one that the
        log has in its place, if any.
        """
        while (own := self.first_own) is not None:
            decided = next(self.chain.after(own.previous, 0), None)
            if decided is None and own.slot >= self.chain.complete_below:
                break
            if decided is None or decided.checksum != own.checksum:
                self.drop_from(0)
                return own, decided
            settled = self._own.popleft()
            self.released += (*settled.replies, *(reply for reply, _ in settled.reads))
        return None

    def drop_from(self, slot: int) -> None:
        """Drop the own copies from this slot on, with their replies. The reads that have seen them run again."""
        while self._own and self._own[-1].copy.slot >= slot:
            self.released += (reading for _, reading in self._own.pop().reads)

    def propose_anew(self) -> None:
        """Have all own copies proposed from their beginning, because a leadership begins."""
        for own in self._own:
            own.proposed_bytes = 0

    def take_pieces(self, piece_bytes: int) -> tuple[StateCopy, ...]:
        """Return the pieces for the next batch, which have ``piece_bytes`` of data at most."""
        pieces, room = [], piece_bytes
        for own in self._own:
            data = own.copy.data[own.proposed_bytes : own.proposed_bytes + piece_bytes]
            if (room := room - len(data)) < 0:
                break
            if data:
                pieces.append(replace(own.copy, data=data, offset=own.proposed_bytes))
                own.proposed_bytes += len(data)
            if own.proposed_bytes < own.copy.size_bytes:
                break
        return tuple(pieces)
