"""A replica's part in replication by state: its copies that are not committed yet.

An executor that needs a copy which the log does not have makes its own (``state_machine.replication_by_state``). Its
state is then **uncommitted**. A leader proposes that copy, goes on executing, and holds back the replies that depend on
it. A follower waits for the leader's copy, and takes that instead. If the leader dies, the next one has its own ready::

    leader      slot 7: a call ─▶ executes, makes a copy ─▶ slot 8: the copy ─▶ decided ─▶ replies
    follower    slot 7: a call ─▶ executes, makes a copy, waits ──────────────▶ slot 8 ─▶ takes the leader's
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from concoord_ray.protocol.applied import Applied, CopyMade, RepliesHeld, Uncommitted
from concoord_ray.protocol.batches import StateCopy
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Reading
from concoord_ray.protocol.copy_chain import CopyChain, CopyPlan


class _HeldRead(NamedTuple):
    """The reply to a read that has seen an uncommitted state; and the read, in case it has to run again."""

    reply: Reply
    reading: Reading


@dataclass(slots=True)
class _OwnCopy:
    """A copy of this replica's, and all that waits until it is committed."""

    copy: StateCopy
    #: How much of its data this leadership has proposed.
    proposed_bytes: int = 0
    #: The ids of the objects whose states depend on it.
    uncommitted: set[int] = field(default_factory=set)
    replies: list[Reply] = field(default_factory=list)
    reads: list[_HeldRead] = field(default_factory=list)


class Overruled(NamedTuple):
    """An own copy that can no longer be committed, and the copy that the log has in its place, if any."""

    own: StateCopy
    decided: StateCopy | None


class Copies:
    """The decided copies that one replica's executor may need, and its own uncommitted ones, in order."""

    def __init__(self) -> None:
        self.chain = CopyChain()
        #: The executor's next slot, and the checksum of the last copy that its state has.
        self.next_slot = 0
        self.last = b""
        #: Replies that need wait no longer, and reads that have to run again. ``ReplicaCore`` takes them.
        self.released: list[Reply | Reading] = []
        #: The copies that are not committed, oldest first. Mostly there are none, so others test this before a call.
        self.own: deque[_OwnCopy] = deque()

    @property
    def first_own(self) -> StateCopy | None:
        """The oldest copy that is not committed."""
        return self.own[0].copy if self.own else None

    @property
    def committed_below(self) -> int:
        """All slots below this one are executed, and their copies committed. It goes into ``Batch.copied_below``."""
        return min(self.own[0].copy.slot, self.next_slot) if self.own else self.next_slot

    @property
    def has_unproposed(self) -> bool:
        """Whether ``take_pieces`` would return any."""
        return bool(self.own) and self.own[-1].proposed_bytes < self.own[-1].copy.size_bytes

    def has_only(self, slot: int | None) -> bool:
        """Return whether the copy of this slot is the only one that is not committed."""
        return len(self.own) == 1 and self.own[0].copy.slot == slot

    def restored(self) -> None:
        """Forget all copies, because a snapshot replaces the executor's state."""
        self.chain = CopyChain()
        self.next_slot = 0
        self.drop_from(0)

    def rolled_back(self, slot: int, last_copy: bytes) -> None:
        """Record that the executor is back at an earlier state. The own copies stay, and it takes them again."""
        self.next_slot = slot
        self.last = last_copy

    def give_way(self, overruled: StateCopy) -> None:
        """Have the next plan put the log's copy in place of an overruled one, which is the executor's last."""
        self.last = overruled.previous

    def plan(self, end_slot: int) -> CopyPlan:
        """Return the plan for a job that ends before ``end_slot``. After a rollback it may have own copies too."""
        if self.chain.is_empty and not self.own:  # As for every call, unless some object is replicated by state.
            return CopyPlan([], self.chain.complete_below)
        copies = list(self.chain.after(self.last, end_slot))
        last = copies[-1].checksum if copies else self.last
        for own in self.own:
            if own.copy.previous == last:
                copies.append(own.copy)
                last = own.copy.checksum
        return CopyPlan(
            copies=[copy for copy in copies if copy.slot < end_slot],
            complete_below=max(self.chain.complete_below, copies[-1].slot if copies else 0),
            uncommitted={object_id for own in self.own for object_id in own.uncommitted},
        )

    def executed(self, applied: Applied) -> None:
        """Handle the executor's results. Call ``commit`` afterwards."""
        self.next_slot = applied.next_slot
        self.last = applied.last_copy
        if not applied.events:
            return
        self.own += (_OwnCopy(made.copy) for made in applied.events_of(CopyMade))
        held = [reply for event in applied.events_of(RepliesHeld) for reply in event.replies]
        if not self.own:  # The copies for which they would wait are committed already.
            self.released += held
            return
        self.own[-1].replies += held
        for uncommitted in applied.events_of(Uncommitted):
            self.own[-1].uncommitted.update(uncommitted.objects)

    def hold(self, reply: Reply, reading: Reading) -> None:
        """Hold back the reply to a read until all copies so far are committed."""
        if self.own:
            self.own[-1].reads.append(_HeldRead(reply, reading))
        else:
            self.released.append(reply)

    def holds_later_read(self, reply: Reply) -> bool:
        """Return whether a later read of the same session has run first, as it may if this one has asked for the time.

        This reply must then be held too. The client repeats a read that is answered out of turn, but only if the
        replies show it the order in which the reads have run (Rule R8).
        """
        if not (self.own or self.released):
            return False
        held = [*self.released, *(read.reply for own in self.own for read in own.reads)]
        # Reads are numbered from -1 downwards.
        return any(type(other) is Reply and other.session == reply.session and other.seq < reply.seq for other in held)

    def commit(self) -> Overruled | None:
        """Release what has waited for copies that are committed now.

        If the oldest of the others can no longer be committed, drop them all, since each builds on the one before.
        """
        while (own := self.first_own) is not None:
            decided = self.chain.successor_of(own.previous)
            if decided is None and own.slot >= self.chain.complete_below:  # The log may yet get it.
                break
            if decided is None or decided.checksum != own.checksum:
                self.drop_from(0)
                return Overruled(own, decided)
            committed = self.own.popleft()
            self.released += committed.replies
            self.released += (read.reply for read in committed.reads)
        return None

    def take_released(self) -> list[Reply | Reading]:
        """Remove and return the replies that need wait no longer, and the reads that have to run again."""
        released = self.released
        self.released = []
        return released

    def drop_from(self, slot: int) -> None:
        """Drop the own copies from this slot on, with their replies. The reads that have seen them run again."""
        while self.own and self.own[-1].copy.slot >= slot:
            dropped = self.own.pop()
            self.released += (read.reading for read in dropped.reads)

    def propose_anew(self) -> None:
        """Have all own copies proposed from their beginning, because a leadership begins."""
        for own in self.own:
            own.proposed_bytes = 0

    def take_pieces(self, piece_bytes: int) -> tuple[StateCopy, ...]:
        """Return the pieces for the next batch, which have ``piece_bytes`` of data at most."""
        pieces = []
        room_bytes = piece_bytes
        for own in self.own:
            data = own.copy.data[own.proposed_bytes : own.proposed_bytes + piece_bytes]
            room_bytes -= len(data)
            if room_bytes < 0:
                break
            if data:
                pieces.append(replace(own.copy, data=data, offset=own.proposed_bytes))
                own.proposed_bytes += len(data)
            if own.proposed_bytes < own.copy.size_bytes:
                break
        return tuple(pieces)
