"""The acceptor, which stores promises and accepted values (*Paxos Made Moderately Complex*, section 2.2, figure 2).

Invariants:

- ``promised`` only grows within an epoch (Rule P2);
- a value is accepted only in the promised ballot or a higher one, and replaced only by that of a higher ballot;
- an answer is sent only after the promise or vote in it is durable (``outputs.persist`` before ``outputs.send``);
- an epoch that was dropped is never joined again, and every p1b states the slot below which accepted values were
  dropped.

Deviations from the paper:

- state is stored **per epoch** (one membership, or *view*), and only if the view names this incarnation (Rule P3). An
  epoch that has ended is still served until it is dropped, so that a lagging replica can find the stop-sign that ended
  it (Rule P7);
- a long answer to p1a is split into several p1b messages, called pages, so that none exceeds the frame limit. The pages
  are consistent with each other, since nothing can be accepted below the promised ballot in the meantime;
- for each slot, p1b reports only the value with the highest ballot, since a leader would never adopt a lower one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from concoord_ray.paxos.messages import (
    BOTTOM,
    Accepted,
    AcceptorRequest,
    Ballot,
    Joined,
    Member,
    Message,
    NewerView,
    Outputs,
    P1a,
    P1b,
    P2a,
    P2b,
    Ping,
    Pong,
    Promised,
    PValue,
    Record,
    Send,
    Truncated,
    View,
)


class _P1bPage(NamedTuple):
    """The accepted values for one p1b, and the slot at which the next page starts; None in the last page."""

    accepted: tuple[PValue, ...]
    next_slot: int | None


@dataclass(slots=True)
class _EpochState:
    """An acceptor's promise and accepted values in one epoch."""

    view: View
    promised: Ballot = BOTTOM
    #: By slot, the value that was accepted last. All slots are from ``lowest_slot`` to ``highest_slot``.
    accepted: dict[int, PValue] = field(default_factory=dict)
    lowest_slot: int = 0
    highest_slot: int = -1

    def drop_below(self, below: int) -> None:
        """Discard the accepted values of all slots before ``below``."""
        for slot in range(self.lowest_slot, min(below, self.highest_slot + 1)):
            self.accepted.pop(slot, None)
        self.lowest_slot = max(self.lowest_slot, below)

    def read_page(self, from_slot: int, page_bytes: int) -> _P1bPage:
        """Return the values from ``from_slot`` on that fit into ``page_bytes``. The first may exceed that size."""
        page: list[PValue] = []
        size_bytes = 0
        for slot in range(max(from_slot, self.lowest_slot), self.highest_slot + 1):
            pvalue = self.accepted.get(slot)
            if pvalue is None:
                continue
            if page and size_bytes + len(pvalue.value) > page_bytes:  # An empty page would make no progress.
                return _P1bPage(tuple(page), next_slot=slot)
            page.append(pvalue)
            size_bytes += len(pvalue.value)
        return _P1bPage(tuple(page), next_slot=None)


class Acceptor:
    """One acceptor, stepped by ``receive``. The role persists and sends what is appended to ``outputs``."""

    def __init__(self, me: Member, *, page_bytes: int) -> None:
        self.me = me
        self.outputs = Outputs()
        self._page_bytes = page_bytes
        self._epochs: dict[int, _EpochState] = {}
        #: The newest view that names this acceptor, None before it has joined one.
        self.view: View | None = None
        #: The epochs before this one are dropped.
        self._first_epoch = 0
        #: Accepted values of slots below this one are dropped.
        self.truncated_below = 0

    def join(self, view: View) -> bool:
        """Join ``view`` if possible, and return whether this acceptor is now part of it.

        The acceptor refuses a view that does not name its incarnation, a random id that changes when it loses its data:
        it must not vote in place of a predecessor whose promises it has forgotten. It also refuses a view that differs
        from the view it already knows for the same epoch.
        """
        state = self._epochs.get(view.epoch)
        if state is not None:
            return state.view == view
        if self.me not in view.acceptors or view.epoch < self._first_epoch:  # Or the epoch is dropped.
            return False
        self.outputs.persist.append(Joined(view))
        self._adopt(view)
        return True

    def restore(self, records: Iterable[Record]) -> None:
        """Replay durable records, in the order in which they were written."""
        for record in records:
            if isinstance(record, Joined):
                self._adopt(record.view)
            elif isinstance(record, Promised):
                self._epochs[record.epoch].promised = record.ballot
            elif isinstance(record, Accepted):
                self._accept(self._epochs[record.epoch], record.pvalue)
            else:
                self._truncate(record)

    def records(self) -> Iterator[Record]:
        """Yield a minimal sequence of records from which ``restore`` rebuilds the current state."""
        yield Truncated(self.truncated_below, self._first_epoch)
        for epoch, state in self._epochs.items():
            yield Joined(state.view)
            for pvalue in state.accepted.values():
                yield Accepted(epoch, pvalue)
            yield Promised(epoch, state.promised)  # Last, because replaying an acceptance sets the promise too.

    def receive(self, source: Member, message: AcceptorRequest) -> None:
        """Handle one message from a replica."""
        if type(message) is P2a:
            self._receive_p2a(source, message)
        elif type(message) is Ping:
            self._receive_ping(source, message)
        elif type(message) is P1a:
            self._receive_p1a(source, message)

    def _receive_p1a(self, source: Member, message: P1a) -> None:
        """Phase 1: join the view if needed, promise the ballot unless it is stale, and reply with a page of values."""
        epoch = message.view.epoch
        ballot = message.ballot
        if self._refuse_if_dropped(source, epoch) or not self.join(message.view):
            return
        state = self._epochs[epoch]
        if ballot > state.promised:
            state.promised = ballot
            self.outputs.persist.append(Promised(epoch, ballot))
        if ballot < state.promised:  # The sender is preempted, and has no use for the values.
            page = _P1bPage((), next_slot=None)
        else:
            page = state.read_page(message.from_slot, self._page_bytes)
        answer = P1b(
            epoch=epoch,
            ballot=ballot,
            promised=state.promised,
            from_slot=message.from_slot,
            accepted=page.accepted,
            next_slot=page.next_slot,
            truncated_below=self.truncated_below,
        )
        self._reply(source, answer)

    def _receive_p2a(self, source: Member, message: P2a) -> None:
        """Phase 2: accept the value unless a higher ballot was promised, and reply with the current promise."""
        epoch = message.epoch
        ballot = message.ballot
        slot = message.slot
        state = self._epochs.get(epoch)
        if state is None:  # The epoch is dropped or not joined yet. The leader repeats its p1a, which lets us join.
            self._refuse_if_dropped(source, epoch)  # This sends a lagging leader the newest view.
            return
        # A p2a for a truncated slot is not stored, since every replica has applied that slot. A repeated p2a is stored
        # once, and answered each time.
        if ballot >= state.promised and slot >= self.truncated_below:
            held = state.accepted.get(slot)
            if held is None or held.ballot != ballot:  # One ballot has only one value for a slot.
                pvalue = PValue(ballot, slot, message.value)
                self._accept(state, pvalue)  # This also raises the promise to ``ballot``.
                self.outputs.persist.append(Accepted(epoch, pvalue))
        self._reply(source, P2b(epoch, ballot, state.promised, slot))

    def _receive_ping(self, source: Member, message: Ping) -> None:
        """Drop the slots that all replicas have applied. Reply with the promise, which confirms or deposes a leader."""
        state = self._epochs.get(message.epoch)
        if state is None and self._refuse_if_dropped(source, message.epoch):
            return
        if state is not None and message.truncate_below > self.truncated_below:
            truncated = Truncated(message.truncate_below, self._first_needed_epoch(message.truncate_below))
            self._truncate(truncated)
            self.outputs.persist.append(truncated)
        # Answer even without having joined the epoch, since a leader pings the acceptors that it may want to add.
        promised = state.promised if state else BOTTOM
        self._reply(source, Pong(message.epoch, promised, message.nonce, self.truncated_below))

    def _first_needed_epoch(self, truncate_below: int) -> int:
        """Return the new ``_first_epoch`` for a log that begins at the slot ``truncate_below``.

        That slot is in the newest known epoch that starts at or before it, or in a later epoch. So no replica needs any
        older epoch.
        """
        started = [epoch for epoch, state in self._epochs.items() if state.view.first_slot <= truncate_below]
        newest_started = max(started, default=0)
        ended = [epoch for epoch in self._epochs if epoch < newest_started]
        return max(ended) + 1 if ended else self._first_epoch

    def _truncate(self, truncated: Truncated) -> None:
        self.truncated_below = truncated.below
        self._first_epoch = truncated.first_epoch
        self._epochs = {epoch: state for epoch, state in self._epochs.items() if epoch >= truncated.first_epoch}
        for state in self._epochs.values():
            state.drop_below(truncated.below)

    def _refuse_if_dropped(self, source: Member, epoch: int) -> bool:
        """Return whether the epoch is dropped, and if so send the lagging ``source`` the newest view (Rule P7)."""
        if epoch >= self._first_epoch or self.view is None:
            return False
        self._reply(source, NewerView(self.view))
        return True

    def _adopt(self, view: View) -> None:
        self._epochs[view.epoch] = _EpochState(view, lowest_slot=max(view.first_slot, self.truncated_below))
        if self.view is None or view.epoch > self.view.epoch:
            self.view = view

    @staticmethod
    def _accept(state: _EpochState, pvalue: PValue) -> None:
        state.promised = pvalue.ballot
        state.accepted[pvalue.slot] = pvalue
        if pvalue.slot > state.highest_slot:
            state.highest_slot = pvalue.slot

    def _reply(self, to: Member, message: Message) -> None:
        self.outputs.send.append(Send((to,), message))
