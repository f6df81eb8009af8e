"""The leader: one scout per leadership, one commander per slot (*Paxos Made Moderately Complex*, figures 6 and 7).

Invariants:

- phase 2 starts only after a majority of **distinct** acceptors has promised this ballot, and has shown everything that
  it accepted from the scout's first slot on (all pages);
- the value proposed again for a slot is that of the **highest** ballot shown (Rule P4);
- in one ballot a slot gets one value: retransmission repeats it, and nothing replaces it;
- a slot is decided when a majority of distinct acceptors of the view has accepted it in this ballot. Repeated answers,
  and those to another ballot, do not count.

Deviations from the paper:

- gaps below the highest adopted slot are filled with empty batches at once, so that adopted values can execute;
- slots that the learner knows as decided are not proposed again;
- phase 1 keeps asking acceptors that have not answered, as long as the ballot leads, since only a p1a lets them join;
- phase 2 first asks a bare majority, those acceptors that answer soonest, and the others only if one of these is late.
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
    Thrift,
    View,
    is_stop_sign,
)

#: An acceptor that has not answered for this long is late.
LATE_S = 0.02


class _Commander(msgspec.Struct, gc=False):
    """Phase 2 of one slot."""

    value: bytes
    sent_at_s: float
    #: The acceptors that were not asked yet.
    spared: tuple[Member, ...]
    accepted_by: set[Member] = set()


@dataclass(slots=True)
class _Scout:
    """Phase 1 of one ballot: what each acceptor still has to show, and the highest-ballot value of each slot so far."""

    from_slot: int
    sent_at_s: float
    #: The first slot of the next page of each acceptor; absent once it has shown everything.
    owed: dict[Member, int]
    shown: dict[int, PValue] = field(default_factory=dict)


class Leader:
    """The scout and commanders of one replica in one view. Idle until ``scout``; leading once ``is_leading``."""

    def __init__(self, view: View, outputs: Outputs, config: Config, *, noop: bytes) -> None:
        """``noop`` fills gaps. Adopted slots are proposed within ``max_slots_in_flight``; callers bound new ones."""
        self.view = view
        self.ballot = BOTTOM
        #: True from the end of phase 1 until ``retire``.
        self.is_leading = False
        #: The first slot that this leadership has not proposed into.
        self.next_slot = 0
        #: Every slot below this one was adopted in phase 1 or before; reads wait until it is applied (Rule R11).
        self.adopted_below = 0
        #: The slot of this leadership's stop-sign, None if it has proposed none.
        self.stop_slot: int | None = None
        #: Whether ``Replica`` holds back new proposals (Rule P9).
        self.is_held = False
        #: The acceptors to ask first. All are asked until it is known which answer soonest.
        self.thrift = Thrift(view.acceptors)
        #: An acceptor has dropped the slots below this one, some of which phase 1 asks for; 0 if none has.
        self.dropped_below = 0
        self._outputs = outputs
        self.quorum = view.quorum
        self._noop = noop
        self._retransmit_interval_s = config.retransmit_interval_s
        self._scout: _Scout | None = None
        self._window = config.max_slots_in_flight
        self._commanders: dict[int, _Commander] = {}
        #: Slots adopted in phase 1, in order, that wait for room in the window.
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
        """Return whether it ``may_propose``, and fewer than so many slots are in flight."""
        if self.is_held or self.stop_slot is not None:
            return False
        return self.is_leading and len(self._commanders) + len(self._adopted) < slots

    def scout(self, ballot: Ballot, from_slot: int, now_s: float) -> None:
        """Begin phase 1 of a fresh ballot, from the learner's first unknown slot on."""
        self.retire()
        self.ballot = ballot
        self.dropped_below = 0
        self._scout = _Scout(from_slot, now_s, dict.fromkeys(self.view.acceptors, from_slot))
        for acceptor in self.view.acceptors:
            self._ask(acceptor, from_slot)

    def retire(self) -> None:
        """Stop leading or scouting. The next leader's phase 1 finds what was proposed and not decided."""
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
        """Take in a page of promises, and return whether it ended phase 1. ``known`` looks up decided values."""
        scout = self._scout
        if scout is None or not message.ballot == message.promised == self.ballot:
            return False
        if scout.owed.get(source) != message.from_slot:
            return False
        if message.truncated_below > scout.from_slot and not self.is_leading:
            self.dropped_below = max(self.dropped_below, message.truncated_below)
            return False
        if not self.is_leading:
            self._gather(scout, message.accepted)
        if message.next_slot is not None and not self.is_leading:
            scout.owed[source] = message.next_slot
            self._ask(source, message.next_slot)
            return False
        del scout.owed[source]
        if self.is_leading or len(self.view.acceptors) - len(scout.owed) < self.quorum:
            return False
        self._adopt(scout, known, now_s)
        return True

    def receive_p2b(self, source: Member, message: P2b) -> Decided | None:
        """Take in one acceptance, and return the decision if it completed a majority."""
        if not self.is_leading or not message.ballot == message.promised == self.ballot:
            return None
        commander = self._commanders.get(message.slot)
        if commander is None or source not in self.view.acceptors:
            return None
        commander.accepted_by.add(source)
        if len(commander.accepted_by) < self.quorum:
            return None
        del self._commanders[message.slot]
        if not commander.spared:  # All were asked, so these were the quickest.
            self.thrift = Thrift.of(self.view, commander.accepted_by)
        return Decided(message.slot, commander.value)

    def advance(self, now_s: float) -> None:
        """Propose adopted slots as far as the window allows; to be called whenever a slot was decided."""
        while self._adopted and len(self._commanders) < self._window:
            adopted = self._adopted.popleft()
            self._command(adopted.slot, adopted.value, now_s)

    def resend_to(self, acceptor: Member) -> None:
        """Repeat what an acceptor may have missed, after its connection was made again."""
        if self._scout is not None and acceptor in self._scout.owed:
            self._ask(acceptor, self._scout.owed[acceptor])
        for slot, commander in self._commanders.items():
            if acceptor not in commander.accepted_by:
                self._outputs.send.append(Send((acceptor,), P2a(self.view.epoch, self.ballot, slot, commander.value)))

    def ask_spared(self, sent_before_s: float = math.inf) -> None:
        """Ask the spared acceptors too, for the slots that were proposed before this moment."""
        for slot, commander in self._commanders.items():
            if commander.spared and commander.sent_at_s <= sent_before_s:
                spared, commander.spared = commander.spared, ()
                self._outputs.send.append(Send(spared, P2a(self.view.epoch, self.ballot, slot, commander.value)))

    def tick(self, now_s: float) -> None:
        """Repeat what has not been answered for the retransmission interval."""
        self.ask_spared(now_s - LATE_S)
        patience = now_s - self._retransmit_interval_s
        if self._scout is not None and self._scout.sent_at_s <= patience:
            self._scout.sent_at_s = now_s
            for acceptor, from_slot in self._scout.owed.items():
                self._ask(acceptor, from_slot)
        for slot, commander in self._commanders.items():
            if commander.sent_at_s <= patience:
                commander.sent_at_s = now_s
                commander.spared = ()
                missing = tuple(a for a in self.view.acceptors if a not in commander.accepted_by)
                self._outputs.send.append(Send(missing, P2a(self.view.epoch, self.ballot, slot, commander.value)))

    @staticmethod
    def _gather(scout: _Scout, accepted: tuple[PValue, ...]) -> None:
        for pvalue in accepted:
            best = scout.shown.get(pvalue.slot)
            if best is None or pvalue.ballot > best.ballot:
                scout.shown[pvalue.slot] = pvalue

    def _adopt(self, scout: _Scout, known: Callable[[int], bytes | None], now_s: float) -> None:
        """End phase 1: propose again what may be chosen, and empty batches in the gaps, up to the first stop-sign."""
        self.is_leading = True
        self.dropped_below = 0
        self.next_slot = max(scout.shown, default=scout.from_slot - 1) + 1
        for slot in range(scout.from_slot, self.next_slot):
            value = known(slot)
            if value is None:
                best = scout.shown.get(slot)
                value = best.value if best is not None else self._noop
                self._adopted.append(Decided(slot, value))
            if is_stop_sign(value):
                self.stop_slot = slot
                self.next_slot = slot + 1
                break
        self.adopted_below = self.next_slot
        scout.shown.clear()
        self.advance(now_s)

    def _command(self, slot: int, value: bytes, now_s: float) -> None:
        self._commanders[slot] = _Commander(value, now_s, self.thrift.spared)
        self._outputs.send.append(Send(self.thrift.asked, P2a(self.view.epoch, self.ballot, slot, value)))

    def _ask(self, acceptor: Member, from_slot: int) -> None:
        self._outputs.send.append(Send((acceptor,), P1a(self.view, self.ballot, from_slot)))
