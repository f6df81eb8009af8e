"""The leader: a scout runs phase 1, and one commander per slot phase 2 (*Paxos Made Moderately Complex*, figures 6, 7).

A *view* is the membership of one *epoch*. A *stop-sign* is a log value that ends the epoch and names the next view.
Invariants:

- phase 2 starts only after a majority of **distinct** acceptors has promised this ballot, and has reported everything
  that it accepted from the scout's first slot on (which may take several p1b messages);
- the value proposed again for a slot is that of the **highest** ballot reported (Rule P4);
- in one ballot a slot gets one value: retransmission repeats it, and nothing replaces it;
- a slot is decided when a majority of distinct acceptors of the view has accepted it in this ballot. Repeated answers,
  and those to another ballot, do not count.

Deviations from the paper:

- gaps below the highest adopted slot are filled with empty batches at once, so that adopted values can execute;
- slots that the learner knows as decided are not proposed again;
- even after phase 1, the leader repeats p1a to acceptors that have not answered, since an acceptor joins a view only by
  a p1a;
- phase 2 uses a *thrifty quorum*: it first asks only the fastest majority, and the remaining acceptors (the *reserve*)
  only if a reply is late.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from concoord_ray.config import Config
from concoord_ray.paxos.messages import (
    BOTTOM,
    Ballot,
    Decided,
    Member,
    Outputs,
    P1a,
    P1b,
    P2a,
    P2b,
    PValue,
    Send,
    ThriftyQuorum,
    View,
    is_stop_sign,
)

#: If a majority has not answered within this time, the reserve acceptors are asked too.
LATE_S = 0.02
#: A value of this size or more is *bulk*. It takes long to send and to store.
_BULK_BYTES = 512 << 10
#: The answer to a bulk value may take this much longer for each ``_BULK_BYTES``.
_S_PER_BULK = 0.005
#: The acceptors count as *close* for ``_CLOSE_FOR_S`` after a majority has voted within this time. Only the minimum
#: latency reflects the network and the disks, since a busy leader often reads votes late.
_CLOSE_S = 0.0005
_CLOSE_FOR_S = 1.0


class _Commander(msgspec.Struct, gc=False):
    """Phase 2 of one slot."""

    value: bytes
    sent_at_s: float
    #: The acceptors that were not asked yet.
    reserve: tuple[Member, ...]
    accepted_by: set[Member] = set()


@dataclass(slots=True)
class _Scout:
    """The state of phase 1 for one ballot: the answers still missing, and each slot's highest-ballot value so far."""

    from_slot: int
    sent_at_s: float
    #: For each acceptor that has not reported everything yet: the slot at which its next p1b starts.
    awaited: dict[Member, int]
    reported: dict[int, PValue] = field(default_factory=dict)


class Leader:
    """Runs phases 1 and 2 for one replica in one view. It is idle until ``scout`` is called."""

    def __init__(self, view: View, outputs: Outputs, config: Config, *, noop: bytes) -> None:
        """Create an idle leader. ``noop`` is the value to propose for gaps in the log.

        Values adopted in phase 1 are proposed at most ``max_slots_in_flight`` at a time. ``propose`` has no such limit,
        so its user must check ``has_window``.
        """
        self.view = view
        self.ballot = BOTTOM  # ``BOTTOM`` is below every real ballot.
        #: True from the end of phase 1 until ``retire``.
        self.is_leading = False
        #: The first slot that this leadership has not proposed into.
        self.next_slot = 0
        #: Every slot below this one was adopted in phase 1 or before; reads wait until it is applied (Rule R11).
        self.adopted_below = 0
        #: The slot of this leadership's stop-sign, None if it has proposed none.
        self.stop_slot: int | None = None
        #: Whether new proposals wait until the other replicas have entered this epoch (``epoch_sync``, Rule P9).
        self.is_held = False
        #: The acceptors to ask first. All are asked until it is known which answer soonest.
        self.thrifty_quorum = ThriftyQuorum(view.acceptors)
        #: The acceptors to ask first for bulk (large) values. Sending those to all, to find the fastest, is too costly.
        self.bulk_quorum = self.thrifty_quorum
        #: If phase 1 asks for slots that an acceptor has truncated: that acceptor's first retained slot. Otherwise 0.
        self.dropped_below = 0
        #: Whether a majority has recently voted within ``_CLOSE_S``. Delaying a batch to fill it then costs little.
        self.are_acceptors_close = False
        self._close_until_s = -math.inf  # When ``are_acceptors_close`` expires, unless another quick vote renews it.
        self._outputs = outputs
        self.quorum = view.quorum
        self._noop = noop
        self._retransmit_interval_s = config.retransmit_interval_s
        self._scout: _Scout | None = None
        self._window = config.max_slots_in_flight
        self._commanders: dict[int, _Commander] = {}
        #: Slots adopted in phase 1, in order, that wait for capacity in the window.
        self._adopted: deque[Decided] = deque()

    @property
    def slots_in_flight(self) -> int:
        """The number of slots that are proposed or adopted, and not decided."""
        return len(self._commanders) + len(self._adopted)

    @property
    def may_propose(self) -> bool:
        """Whether this replica leads, is not held back, and has proposed no stop-sign."""
        return self.is_leading and self.stop_slot is None and not self.is_held

    @property
    def is_scouting(self) -> bool:
        """Whether phase 1 is running."""
        return self._scout is not None and not self.is_leading

    def has_window(self, slots: int) -> bool:
        """Return whether ``may_propose`` is true and the number of slots in flight is below ``slots``."""
        if self.is_held or self.stop_slot is not None:
            return False
        return self.is_leading and len(self._commanders) + len(self._adopted) < slots

    def scout(self, ballot: Ballot, from_slot: int, now_s: float) -> None:
        """Begin phase 1 of a new ballot. ``from_slot`` is the first slot whose decision this replica does not know."""
        self.retire()
        self.ballot = ballot
        self.dropped_below = 0
        self._scout = _Scout(from_slot, now_s, dict.fromkeys(self.view.acceptors, from_slot))
        for acceptor in self.view.acceptors:
            self._send_p1a(acceptor, from_slot)

    def retire(self) -> None:
        """Stop leading or scouting. Undecided proposals are left to the next leader's phase 1."""
        self.is_leading = self.is_held = False
        self.stop_slot = None
        self._scout = None
        self._commanders.clear()
        self._adopted.clear()

    def propose(self, value: bytes, now_s: float) -> int:
        """Begin phase 2 for the next slot, and return the slot. Only while ``may_propose``."""
        slot = self.next_slot
        self.next_slot += 1
        if is_stop_sign(value):
            self.stop_slot = slot
        self._command(slot, value, now_s)
        return slot

    def receive_p1b(self, source: Member, message: P1b, known: Callable[[int], bytes | None], now_s: float) -> bool:
        """Merge one page of a p1b, and request the next page if there is one. Return whether phase 1 is now complete.

        A long p1b is split into *pages*, each for a range of slots. ``known(slot)`` is a slot's decided value, or None.
        After phase 1, a late p1b only shows that its acceptor has joined the view, and needs no further p1a.
        """
        scout = self._scout
        if scout is None or not message.ballot == message.promised == self.ballot:
            return False  # The p1b answers another ballot's p1a, or is a refusal.
        if scout.awaited.get(source) != message.from_slot:  # A page that is repeated, or out of order.
            return False
        if message.truncated_below > scout.from_slot and not self.is_leading:
            # This acceptor has truncated values that may be chosen, and counting its promise could overwrite them.
            # ``dropped_below`` tells the replica that it must first learn those slots elsewhere.
            self.dropped_below = max(self.dropped_below, message.truncated_below)
            return False
        if not self.is_leading:
            self._gather(scout, message.accepted)
        if message.next_slot is not None and not self.is_leading:
            scout.awaited[source] = message.next_slot
            self._send_p1a(source, message.next_slot)
            return False
        del scout.awaited[source]
        if self.is_leading or len(self.view.acceptors) - len(scout.awaited) < self.quorum:
            return False
        self._adopt(scout, known, now_s)
        return True

    def receive_p2b(self, source: Member, message: P2b, now_s: float) -> Decided | None:
        """Handle a p2b. Return the decision if this vote completed a majority, and None otherwise."""
        if not self.is_leading or not message.ballot == message.promised == self.ballot:
            return None  # The p2b answers another ballot's p2a, or is a refusal.
        commander = self._commanders.get(message.slot)
        if commander is None or source not in self.view.acceptors:
            return None
        commander.accepted_by.add(source)
        if len(commander.accepted_by) < self.quorum:
            return None
        del self._commanders[message.slot]
        if now_s - commander.sent_at_s < _CLOSE_S:  # One quick majority suffices: a busy leader reads most votes late.
            self._close_until_s = now_s + _CLOSE_FOR_S
        self.are_acceptors_close = now_s < self._close_until_s  # If so, the replica may delay a batch to fill it.
        if not commander.reserve:  # All acceptors were asked, so the voters are the fastest majority.
            self.thrifty_quorum = self.bulk_quorum = ThriftyQuorum.of(self.view, commander.accepted_by)
        return Decided(message.slot, commander.value)

    def advance(self, now_s: float) -> None:
        """Propose more of the values adopted in phase 1, up to ``max_slots_in_flight``. Call after each decision."""
        while self._adopted and len(self._commanders) < self._window:
            adopted = self._adopted.popleft()
            self._command(adopted.slot, adopted.value, now_s)

    def resend_to(self, acceptor: Member) -> None:
        """Resend the p1a and p2a messages that an acceptor has not answered, after reconnecting to it."""
        if self._scout is not None and acceptor in self._scout.awaited:
            self._send_p1a(acceptor, self._scout.awaited[acceptor])
        for slot, commander in self._commanders.items():
            if acceptor not in commander.accepted_by:
                self._outputs.send.append(Send((acceptor,), P2a(self.view.epoch, self.ballot, slot, commander.value)))

    def ask_reserve(self, sent_before_s: float = math.inf) -> None:
        """Send p2a to the reserve acceptors, for the undecided slots that were proposed up to ``sent_before_s``.

        A bulk value gets extra time in proportion to its size.
        """
        for slot, commander in self._commanders.items():
            extra_s = len(commander.value) // _BULK_BYTES * _S_PER_BULK
            if commander.reserve and commander.sent_at_s + extra_s <= sent_before_s:
                reserve = commander.reserve
                commander.reserve = ()
                self._outputs.send.append(Send(reserve, P2a(self.view.epoch, self.ballot, slot, commander.value)))

    def tick(self, now_s: float) -> None:
        """Resend p1a and p2a messages that have gone unanswered for the retransmission interval."""
        self.ask_reserve(now_s - LATE_S)  # After the much shorter ``LATE_S``, send a slot's p2a to the reserve.
        overdue_before_s = now_s - self._retransmit_interval_s
        if self._scout is not None and self._scout.sent_at_s <= overdue_before_s:
            self._scout.sent_at_s = now_s
            for acceptor, from_slot in self._scout.awaited.items():
                self._send_p1a(acceptor, from_slot)
        for slot, commander in self._commanders.items():
            if commander.sent_at_s <= overdue_before_s:
                commander.sent_at_s = now_s
                commander.reserve = ()  # ``missing`` includes the reserve.
                missing = tuple(acceptor for acceptor in self.view.acceptors if acceptor not in commander.accepted_by)
                self._outputs.send.append(Send(missing, P2a(self.view.epoch, self.ballot, slot, commander.value)))

    @staticmethod
    def _gather(scout: _Scout, accepted: tuple[PValue, ...]) -> None:
        """Keep each slot's value with the highest ballot, because that value may be chosen already (Rule P4)."""
        for pvalue in accepted:
            best = scout.reported.get(pvalue.slot)
            if best is None or pvalue.ballot > best.ballot:
                scout.reported[pvalue.slot] = pvalue

    def _adopt(self, scout: _Scout, known: Callable[[int], bytes | None], now_s: float) -> None:
        """End phase 1. Repropose the reported values and fill gaps with empty batches, up to the first stop-sign."""
        self.is_leading = True
        self.dropped_below = 0
        self.next_slot = max(scout.reported, default=scout.from_slot - 1) + 1
        for slot in range(scout.from_slot, self.next_slot):
            value = known(slot)  # The decided value, if the learner has it. Such a slot is not proposed again.
            if value is None:
                best = scout.reported.get(slot)
                value = best.value if best is not None else self._noop
                self._adopted.append(Decided(slot, value))  # Not decided yet: this only queues it for phase 2.
            if is_stop_sign(value):  # Whatever was accepted above it is void (Rule P6).
                self.stop_slot = slot
                self.next_slot = slot + 1
                break
        self.adopted_below = self.next_slot  # Reads must wait until these slots are applied (Rule R11).
        scout.reported.clear()
        self.advance(now_s)  # Propose the first ``max_slots_in_flight`` of the queued values.

    def _command(self, slot: int, value: bytes, now_s: float) -> None:
        """Begin phase 2 for a slot: ask the quickest acceptors to accept the value."""
        quorum = self.thrifty_quorum
        if not quorum.reserve and len(value) >= _BULK_BYTES:
            quorum = self.bulk_quorum
        self._commanders[slot] = _Commander(value, now_s, quorum.reserve)
        self._outputs.send.append(Send(quorum.asked, P2a(self.view.epoch, self.ballot, slot, value)))

    def _send_p1a(self, acceptor: Member, from_slot: int) -> None:
        self._outputs.send.append(Send((acceptor,), P1a(self.view, self.ballot, from_slot)))
