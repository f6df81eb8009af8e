"""Invariants of every step in every seed: one small checker each, and ``Watch``, to which the simulated roles report.

A breach raises ``Broken``, which ends the run at the very event that caused it.
"""

from __future__ import annotations

import io
import math
import pickle
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.paxos.membership import ViewPlanner
from concoord_ray.paxos.messages import (
    BOTTOM,
    Accepted,
    Ballot,
    Decisions,
    Heartbeat,
    Joined,
    Member,
    Message,
    P1b,
    P2a,
    P2b,
    Ping,
    Pong,
    Progress,
    Promised,
    Record,
    Send,
    Truncated,
    View,
    following_view,
    ordinal_of,
)
from concoord_ray.protocol.batches import Batch, SlotDigests
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Outcome, decode_refusal
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.protocol.sent_exceptions import error_summary
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord, may_follow_from_divergence
from concoord_ray.runtime.primitives import Primitive
from concoord_ray.storage.disk.decided_log_files import read_saved
from concoord_ray.threadingobject import (
    DBarrier,
    DBoundedSemaphore,
    DCountDownLatch,
    DEvent,
    DLock,
    DRWLock,
    DSemaphore,
    DWorkQueue,
)
from tests.objects.counted import CountedSemaphore

#: Election timeouts for which a replica may make no progress.
_STALLED_ELECTIONS = 10

CallKey = tuple[int, int]


def majority(view: View) -> int:
    """Return the size of a majority of the view's acceptors, without asking the code under test."""
    return len(view.acceptors) // 2 + 1


class Broken(AssertionError):
    """An invariant does not hold."""

    def __init__(self, checker: object, what: str) -> None:
        super().__init__(f"{type(checker).__name__}: {what}")
        self.invariant = type(checker).__name__


class OneViewPerEpoch:
    """An epoch has one view, and each but the first begins right after the stop-sign of the epoch before it."""

    def __init__(self, first: View) -> None:
        #: The views by epoch, up to the newest that any replica has entered.
        self.views = [first]
        self._named: dict[int, View] = {first.epoch: first}
        self._proposed: list[View] = []

    def proposed(self, view: View) -> None:
        """Record the view of a proposed stop-sign, which may be chosen now or later."""
        if view not in self._proposed:
            self._proposed.append(view)

    def has_proposed(self, view: View) -> bool:
        """Whether some leader has proposed it already."""
        return view in self._proposed

    def named(self, view: View) -> View:
        """Record a view in which a member takes part."""
        known = self._named.setdefault(view.epoch, view)
        if known != view:
            raise Broken(self, f"epoch {view.epoch} has two views, {known} and {view}")
        return known

    def view(self, epoch: int) -> View | None:
        return self._named.get(epoch)

    def known(self) -> list[View]:
        """Return every view that was or may yet be chosen."""
        return [*self.views, *(view for view in self._proposed if view.epoch >= len(self.views))]

    def passed(self, by: Member, slot: int, value: bytes) -> None:
        """Check a slot that a replica has passed to its executor, for a stop-sign."""
        view = following_view(value)
        if view is None:
            return
        self.named(view)
        if view.first_slot != slot + 1 or view.epoch > len(self.views):
            raise Broken(self, f"{by} passed to {view} in slot {slot}, after {self.views[-1]}")
        if view.epoch == len(self.views):
            self.views.append(view)

    def at(self, slot: int) -> View:
        """The view that a slot belongs to."""
        return next(view for view in reversed(self.views) if view.first_slot <= slot)


class OneValuePerSlot:
    """All replicas decide the same value for a slot (agreement)."""

    def __init__(self) -> None:
        self.decided: dict[int, bytes] = {}

    def check(self, slot: int, value: bytes, by: Member) -> None:
        known = self.decided.setdefault(slot, value)
        if known != value:
            raise Broken(self, f"{by} decided {_brief(value)} for slot {slot}, where {_brief(known)} was decided")


class OneValuePerBallot:
    """A leader proposes one value per slot and ballot, and only in its own ballot (P2b, P2c)."""

    def __init__(self) -> None:
        self._proposed: dict[tuple[int, Ballot, int], bytes] = {}

    def check(self, by: Member, message: P2a, epochs: OneViewPerEpoch) -> None:
        following = following_view(message.value)
        if following is not None:
            epochs.proposed(following)
        if (message.ballot.replica, message.ballot.incarnation) != (by.index, by.incarnation):
            raise Broken(self, f"{by} proposed in ballot {message.ballot}, which is another's")
        known = self._proposed.setdefault((message.epoch, message.ballot, message.slot), message.value)
        if known != message.value:
            raise Broken(self, f"{by} proposed two values for slot {message.slot} in ballot {message.ballot}")


class ChosenByMajority:
    """Every decided value was accepted, durably, by a majority of its slot's view in one ballot.

    No two values of an (epoch, slot) are.
    """

    def __init__(self, epochs: OneViewPerEpoch) -> None:
        self._epochs = epochs
        self._accepted: dict[tuple[int, Ballot, int], tuple[bytes, set[Member]]] = {}
        self.chosen: dict[tuple[int, int], bytes] = {}

    def accepted(self, by: Member, record: Accepted) -> None:
        pvalue = record.pvalue
        value, acceptors = self._accepted.setdefault((record.epoch, pvalue.ballot, pvalue.slot), (pvalue.value, set()))
        view = self._epochs.view(record.epoch)
        assert view is not None, "an acceptor joins before it accepts"
        acceptors.update({by} & set(view.acceptors))
        if len(acceptors) >= majority(view):
            known = self.chosen.setdefault((record.epoch, pvalue.slot), value)
            if known != value:
                both = f"{_brief(known)}, and {_brief(value)} in ballot {pvalue.ballot}"
                raise Broken(self, f"two values are chosen for slot {pvalue.slot}: {both}")

    def decided(self, slot: int, value: bytes, by: Member) -> None:
        epoch = self._epochs.at(slot).epoch
        if self.chosen.get((epoch, slot)) != value:
            what = f"slot {slot} of epoch {epoch}"
            raise Broken(self, f"{by} took {_brief(value)} for decided in {what}; no majority has accepted it")


class PromisesNeverFall:
    """Over all lives of an acceptor, the promised ballot in its answers never falls. Within a life, a p-value is
    replaced only by one of a higher ballot, and is accepted only in a ballot that is not below the promise.
    """

    def __init__(self) -> None:
        self._promised: dict[tuple[Member, int], Ballot] = {}
        self._accepted: dict[tuple[Member, int, int], tuple[Ballot, bytes]] = {}
        self._said: dict[tuple[Member, int], Ballot] = {}

    def stepped(self, by: Member, records: Iterable[Record]) -> None:
        for record in records:
            if isinstance(record, Promised):
                self._promise(by, record.epoch, record.ballot)
            elif isinstance(record, Accepted):
                pvalue = record.pvalue
                self._promise(by, record.epoch, pvalue.ballot)
                held = self._accepted.get((by, record.epoch, pvalue.slot))
                if held is not None and held != (pvalue.ballot, pvalue.value) and held[0] >= pvalue.ballot:
                    raise Broken(self, f"{by} replaced the value of {held[0]} by one of {pvalue.ballot}")
                self._accepted[by, record.epoch, pvalue.slot] = pvalue.ballot, pvalue.value

    def answered(self, by: Member, message: Message) -> None:
        if isinstance(message, (P1b, P2b, Pong)):
            said = self._said.get((by, message.epoch), BOTTOM)
            if message.promised < said:
                raise Broken(self, f"{by} says that it promised {message.promised}, and has said {said} before")
            self._said[by, message.epoch] = message.promised

    def restarted(self, by: Member) -> None:
        """Forget an acceptor's earlier life. Its durable records are reported again by ``stepped``."""
        for key in [key for key in self._promised if key[0] == by]:
            del self._promised[key]
        for slot in [slot for slot in self._accepted if slot[0] == by]:
            del self._accepted[slot]

    def _promise(self, by: Member, epoch: int, ballot: Ballot) -> None:
        if ballot < self._promised.get((by, epoch), BOTTOM):
            raise Broken(self, f"{by} went below its promise {self._promised[by, epoch]}, to {ballot}")
        self._promised[by, epoch] = ballot


class AnswersAreDurable:
    """The records behind an acceptor's answer are on disk before it leaves, and are still there after a restart."""

    def __init__(self) -> None:
        self._promised: dict[tuple[Member, int], Ballot] = {}
        self._accepted: dict[tuple[Member, int, int], Ballot] = {}
        self._said_promised: dict[tuple[Member, int], Ballot] = {}
        self._said_accepted: dict[tuple[Member, int, int], Ballot] = {}
        self._truncated: dict[Member, Truncated] = {}

    def became_durable(self, by: Member, record: Record) -> None:
        if isinstance(record, Promised):
            self._promised[by, record.epoch] = record.ballot
        elif isinstance(record, Accepted):
            self._promised[by, record.epoch] = record.pvalue.ballot
            self._accepted[by, record.epoch, record.pvalue.slot] = record.pvalue.ballot
        elif isinstance(record, Truncated):
            self._truncated[by] = record

    def left(self, by: Member, message: Message) -> None:
        if isinstance(message, (P1b, P2b, Pong)) and message.promised != BOTTOM:
            if self._promised.get((by, message.epoch), BOTTOM) < message.promised:
                raise Broken(self, f"{by} said that it promised {message.promised} before that was durable")
            self._said_promised[by, message.epoch] = message.promised
        if isinstance(message, P2b) and message.ballot == message.promised:
            key = (by, message.epoch, message.slot)
            if self._accepted.get(key, BOTTOM) < message.ballot and not self._is_dropped(
                by, message.epoch, message.slot
            ):
                raise Broken(self, f"{by} said that it accepted slot {message.slot} before that was durable")
            self._said_accepted[key] = message.ballot

    def restarted(self, by: Member, records: Iterable[Record]) -> None:
        """Check the records with which an acceptor restarts as the same member."""
        for key in [key for key in self._promised if key[0] == by]:
            del self._promised[key]
        for place in [place for place in self._accepted if place[0] == by]:
            del self._accepted[place]
        for record in records:
            self.became_durable(by, record)
        for key, ballot in self._said_promised.items():
            if key[0] != by or self._is_dropped(by, key[1]):
                continue
            if self._promised.get(key, BOTTOM) < ballot:
                raise Broken(self, f"{by} came back without the promise {ballot} that it had given")
        for place, ballot in self._said_accepted.items():
            if place[0] != by or self._is_dropped(*place):
                continue
            if self._accepted.get(place, BOTTOM) < ballot:
                raise Broken(self, f"{by} came back without slot {place[2]}, which it had accepted in {ballot}")

    def _is_dropped(self, by: Member, epoch: int, slot: int | None = None) -> bool:
        truncated = self._truncated.get(by)
        if truncated is None:
            return False
        return epoch < truncated.first_epoch or (slot is not None and slot < truncated.below)


class NoVoteWithoutView:
    """An incarnation votes only in epochs whose view names it."""

    def __init__(self, epochs: OneViewPerEpoch) -> None:
        self._epochs = epochs

    def check(self, by: Member, message: Message) -> None:
        if isinstance(message, (P1b, P2b)):
            view = self._epochs.view(message.epoch)
            if view is None or by not in view.acceptors:
                raise Broken(self, f"{by} is not in view {message.epoch}, and answered {type(message).__name__}")


class TruncatedIsApplied:
    """A slot is dropped only after every replica index of a current view has executed it, in some life."""

    def __init__(self, epochs: OneViewPerEpoch) -> None:
        self._epochs = epochs
        #: Slots below this one were reported to be needed no more.
        self.below = 0

    def said(self, message: Message) -> None:
        """Record up to where a replica tells others to drop the log."""
        if isinstance(message, (Ping, Heartbeat)):
            self.below = max(self.below, message.truncate_below)

    def check(self, by: Member, truncated: Truncated, order: GapFree) -> None:
        reached: dict[int, int] = {}
        for replica, next_slot in order.next_slots.items():
            reached[replica.index] = max(next_slot, reached.get(replica.index, 0))
        views = [view for view in self._epochs.views if view.epoch >= self._epochs.at(truncated.below).epoch]
        if not any(all(reached.get(index, 0) >= truncated.below for index in view.replicas) for view in views):
            raise Broken(self, f"{by} dropped the slots below {truncated.below}, and the replicas are at {reached}")


class StateIsOnDisk:
    """All members may crash at once: no step destroys the last copy of the state.

    The log is dropped, the next view change begins and removed members are ended only once snapshots on disk cover what
    was before. A disk that has held a snapshot counts, even if it was lost since: that is a failure outside the
    protocol.
    """

    def __init__(self, epochs: OneViewPerEpoch) -> None:
        self._epochs = epochs
        #: The slot of the newest snapshot that each replica index ever had on disk.
        self._saved: dict[int, int] = {}

    def saved(self, by: Member, slot: int) -> None:
        """Record that a replica's disk holds the effects of every slot below this one."""
        self._saved[by.index] = max(slot, self._saved.get(by.index, 0))

    @property
    def twice_saved_below(self) -> int:
        """The slot below which two disks have had everything. A leader may drop that, even if one is lost since."""
        return sorted([0, 0, *self._saved.values()])[-2]

    def check_dropped(self, by: Member, truncated: Truncated) -> None:
        first = self._epochs.at(truncated.below).epoch
        views = [view for view in self._epochs.views if view.epoch >= first]
        if not any(self._holding(v, truncated.below) >= min(2, len(v.replicas)) for v in views):
            raise Broken(self, f"{by} dropped the slots below {truncated.below}, and disks are at {self._saved}")

    def check_proposed(self, by: Member, following: View) -> None:
        view = self._epochs.view(following.epoch - 1)
        if view is not None and view.epoch > 0 and not self._holding(view, view.first_slot):
            raise Broken(self, f"{by} proposed {following}, and no disk has a snapshot up to {view}: {self._saved}")

    def check_ended(self, view: View) -> None:
        """Check that members outside of this view may be ended."""
        if self._holding(view, view.first_slot) < min(2, len(view.replicas)):
            raise Broken(self, f"members are ended, and too few disks have a snapshot up to {view}: {self._saved}")

    def _holding(self, view: View, slot: int) -> int:
        return sum(self._saved.get(index, 0) >= slot for index in view.replicas)


class AnyDiskRestoresAPrefix:
    """With ``storage=``, one replica's directory restores a prefix of the decided log, at any moment.

    Soon after all is healed, that prefix has all that the replica has executed.
    """

    def check(self, directory: Path, decided: Mapping[int, bytes], least: int = 0) -> int:
        """Check the state in a directory, and return the slot at which it ends, which must be ``least`` or more."""
        saved = read_saved(directory) or SavedState("")
        if saved.next_slot < least:
            raise Broken(self, f"{directory.name} has had all below slot {least}, and now ends at {saved.next_slot}")
        if saved.first_slot and saved.first_slot - 1 not in decided:
            raise Broken(self, f"{directory.name} has a snapshot of slot {saved.first_slot}, beyond the decided log")
        for slot, value in enumerate(saved.values, saved.first_slot):
            if decided.get(slot) != value:
                raise Broken(self, f"{directory.name} has {_brief(value)} in slot {slot}, which was not decided")
        return saved.next_slot


class SameExecution:
    """Every replica, in every life, executes the same values in the same slots, and gets the same state."""

    def __init__(self) -> None:
        self.digests: dict[int, tuple[bytes, int]] = {}

    def check(self, by: Member, slot: int, value: bytes, digest: int) -> None:
        known = self.digests.setdefault(slot, (value, digest))
        if known[0] != value:
            raise Broken(self, f"{by} executed {_brief(value)} in slot {slot}, another {_brief(known[0])}")
        if known[1] != digest:
            raise Broken(self, f"{by} came to another state in slot {slot} than another replica did")


class GapFree:
    """A replica executes slots in order, without gaps, each once."""

    def __init__(self) -> None:
        self.next_slots: dict[Member, int] = {}

    def check(self, by: Member, slot: int) -> None:
        expected = self.next_slots.get(by, 0)
        if slot != expected:
            raise Broken(self, f"{by} handed on slot {slot} when slot {expected} was next")
        self.next_slots[by] = slot + 1

    def installed(self, by: Member, next_slot: int) -> None:
        """Record that a replica continues from a snapshot."""
        if next_slot < self.next_slots.get(by, 0):
            raise Broken(self, f"{by} went back to slot {next_slot} by a snapshot")
        self.next_slots[by] = next_slot


class ExactlyOnce:
    """A (session, seq) is executed at most once, in the same slot everywhere; a reply is the same whenever given.

    Cancelling a granted call releases the grant, and replaces its reply once.
    """

    def __init__(self) -> None:
        self.executed: dict[CallKey, int] = {}
        self.replies: dict[CallKey, list[bytes]] = {}
        #: The ``CloseSession`` commands, whose repetitions are rightly told SessionExpired.
        self.closings: set[CallKey] = set()
        #: The other replies that a replay has rightly given to a command (``WatchedMachine._note_other_reply``).
        self.replayed: dict[CallKey, set[bytes]] = {}

    def check_executed(self, by: Member, key: CallKey, slot: int, before: set[CallKey]) -> None:
        """``before`` are the calls that this executor has executed; a rollback begins another one."""
        if key in before:
            raise Broken(self, f"{by} executed call {key} again in slot {slot}")
        before.add(key)
        known = self.executed.setdefault(key, slot)
        if known != slot:
            raise Broken(self, f"call {key} was executed in slot {known} and, by {by}, in slot {slot}")

    def check_refusal(self, by: Member, reply: Reply) -> None:
        """``SessionExpired`` says that a retry is safe, so a call that was executed and answered must never get it."""
        key = reply.session, reply.seq
        is_answered = reply.outcome is Outcome.REFUSED and key in self.executed and key in self.replies
        if is_answered and key not in self.closings and decode_refusal(reply.payload).error == "SessionExpired":
            raise Broken(self, f"{by} said that call {key} was not executed, but it was, in slot {self.executed[key]}")

    def replied(self, by: Member, reply: Reply) -> None:
        if reply.outcome is Outcome.REFUSED or reply.session == 0:
            return
        if reply.payload in self.replayed.get((reply.session, reply.seq), ()):
            return
        known = self.replies.setdefault((reply.session, reply.seq), [_comparable(reply.payload)])
        if known != [_comparable(reply.payload)]:
            raise Broken(self, f"{by} gave another reply to call {(reply.session, reply.seq)} than was given before")

    def received(self, key: CallKey, payload: bytes) -> None:
        """Check that a client's result is that of an execution. Entries of session 0 may be executed again."""
        if payload in self.replayed.get(key, ()):
            return
        if key[0] != 0 and self.replies.get(key) != [_comparable(payload)]:
            raise Broken(self, f"a client received a result for call {key} that no replica has produced")


def _comparable(payload: bytes) -> bytes:
    """Return a reply as it can be compared. After a snapshot, records share other strings than before."""
    if payload[:1] != b"\x80" and b"Traceback (most recent call last)" in payload:
        return error_summary(payload).encode()  # A snapshot drops an exception's frames, and may rename their files.
    records = (b"ObjectInfo", b"concoord_ray.protocol.tags", b"Books")
    if payload[:1] != b"\x80" or not any(name in payload for name in records):
        return payload
    pickler = pickle.Pickler(unshared := io.BytesIO())
    pickler.fast = True  # It shares nothing.
    pickler.dump(pickle.loads(payload))
    return unshared.getvalue()


class GrantsOnlyToWaiters:
    """No grant goes to a session that has ended, nor to a call that was answered (timed out, cancelled)."""

    def check(self, by: Member, key: CallKey, session_lives: bool, is_answered: bool) -> None:
        if not session_lives:
            raise Broken(self, f"{by} granted something to call {key}, whose session has ended")
        if is_answered:
            raise Broken(self, f"{by} granted something to call {key}, which had been answered")


class ComparedInTime:
    """After a call to an object of a user's class, the replicas compare that object (Rule R25).

    Without faults every replica has checked the leader's digest within ``LIMIT_S``. With faults, one does in the end.
    """

    LIMIT_S = 0.4

    def __init__(self) -> None:
        #: In a run without faults, the number of replicas. Otherwise 0.
        self.replicas = 0
        #: When each (object, slot) was first executed, and those that still wait for their comparison.
        self._called_at_s: dict[tuple[int, int], float] = {}
        self.waiting: set[tuple[int, int]] = set()
        self._checkers: dict[int, set[Member]] = {}

    def called(self, object_id: int, slot: int, now_s: float) -> None:
        if (object_id, slot) not in self._called_at_s:
            self._called_at_s[object_id, slot] = now_s
            self.waiting.add((object_id, slot))

    def checked(self, by: Member, logged: SlotDigests, now_s: float) -> None:
        """Record that an executor has come to the leader's digests of a slot."""
        self.check(now_s)
        checkers = self._checkers.setdefault(logged.slot, set())
        checkers.add(by)
        if len(checkers) >= self.replicas:
            self.waiting = {call for call in self.waiting if call[0] not in logged.states or call[1] > logged.slot}

    def check(self, now_s: float, *, is_over: bool = False) -> None:
        for call in sorted(self.waiting) if self.replicas or is_over else ():
            if is_over or now_s - self._called_at_s[call] > self.LIMIT_S:
                raise Broken(self, f"object {call[0]} was called in slot {call[1]}, and is not compared in time")


#: By the name of each class whose state may differ, the attributes in which it may.
_DIFFERING_ATTRIBUTES = {
    "Fickle": ["self._drawn"],
    "Secretive": ["self._drawn"],
    "Fitted": ["self._weight"],
    "Gambler": ["self._made", "self._outcomes", "self._chains"],
}


class ReportsFollowTheRules:
    """Only an object whose state differs is reported, by the right attribute. It is then quarantined no more."""

    def __init__(self) -> None:
        #: By the name of its class, the first slot after which a replica has had the report of an object.
        self.slots: dict[str, int] = {}

    def check(self, slot: int, batch: Batch, state: ReplicatedState) -> None:
        """Check a state after a slot (Rules R26, R27)."""
        for object_id, difference in state.differing.items():
            name = state.objects.class_name(object_id)
            attributes = _DIFFERING_ATTRIBUTES.get(name)
            if attributes is None or not any(difference.attribute in ("", each) for each in attributes):
                raise Broken(self, f"{name} is reported after slot {slot}: {difference}")
            self.slots.setdefault(name, slot)
        for fault in batch.fault_records:
            name = state.objects.class_name(fault.objects[0]) if fault.objects else ""
            is_for_difference = fault.kind is FaultKind.REPLY or may_follow_from_divergence(fault)
            if is_for_difference and self.slots.get(name, slot) < slot:
                raise Broken(self, f"an object that was reported is quarantined for a difference: {fault}")


class Watch:
    """All checkers of one run. The roles report their steps here."""

    def __init__(self, view: View) -> None:
        self.epochs = OneViewPerEpoch(view)
        self.slots = OneValuePerSlot()
        self.ballots = OneValuePerBallot()
        self.chosen = ChosenByMajority(self.epochs)
        self.promises = PromisesNeverFall()
        self.durable = AnswersAreDurable()
        self.votes = NoVoteWithoutView(self.epochs)
        self.execution = SameExecution()
        self.order = GapFree()
        self.truncation = TruncatedIsApplied(self.epochs)
        self.disks = StateIsOnDisk(self.epochs)
        self.once = ExactlyOnce()
        self.grants = GrantsOnlyToWaiters()
        self.compared = ComparedInTime()
        self.reports = ReportsFollowTheRules()
        self.counts: Counter[str] = Counter()
        #: The fault records in the log, each with the slot that carries it.
        self.fault_records: dict[FaultRecord, int] = {}
        #: Whether user code fails by chance, so that replicas differ between a fault and its fault record.
        self.is_flaky = False
        #: Whether methods are random, so that executions differ in their replies.
        self.is_random = False
        #: The answers that must stay true, by the name of their object.
        self.promised: dict[str, list[str]] = defaultdict(list)
        #: The time when the end of each session was first seen.
        self.ended_sessions_ns: dict[int, int] = {}

    # Acceptors.

    def acceptor_stepped(self, by: Member, records: Iterable[Record]) -> None:
        """Record that an acceptor asks for these to be made durable."""
        for record in records:
            if isinstance(record, Joined):
                self.epochs.named(record.view)
            elif isinstance(record, Truncated):
                self.truncation.check(by, record, self.order)
                self.disks.check_dropped(by, record)
                self.counts["truncations"] += 1
        self.promises.stepped(by, records)

    def became_durable(self, by: Member, record: Record) -> None:
        """Record that an acceptor's disk has a record."""
        self.durable.became_durable(by, record)
        if isinstance(record, Accepted):
            self.chosen.accepted(by, record)

    def acceptor_restarted(self, by: Member, records: list[Record]) -> None:
        """Record that an acceptor is back as the same member, with these records."""
        self.promises.restarted(by)
        # A disk may return them in an order in which a promise falls; the highest counts.
        votes = [record for record in records if isinstance(record, (Promised, Accepted))]
        in_order = sorted(votes, key=_ballot_of)
        self.promises.stepped(by, in_order)
        self.durable.restarted(by, records)
        for record in records:
            if isinstance(record, Accepted):
                self.chosen.accepted(by, record)
            elif isinstance(record, Joined):
                self.counts["acceptors back"] += 1

    def acceptor_sends(self, by: Member, send: Send) -> None:
        """Check an acceptor's answer."""
        message = send.message
        self.votes.check(by, message)
        self.promises.answered(by, message)
        self.durable.left(by, message)

    # Replicas.

    def replica_sends(self, by: Member, send: Send) -> None:
        """Check a replica's message to acceptors or other replicas."""
        message = send.message
        self.truncation.said(message)
        if isinstance(message, P2a):
            self.ballots.check(by, message, self.epochs)
            following = following_view(message.value)
            if following is not None:
                self.disks.check_proposed(by, following)
        elif isinstance(message, Decisions):
            for slot, value in enumerate(message.values, message.first_slot):
                self.decided(by, slot, value)

    def decided(self, by: Member, slot: int, value: bytes) -> None:
        """Check a value that a member believes to be decided."""
        self.slots.check(slot, value, by)
        self.chosen.decided(slot, value, by)

    def handed_on(self, by: Member, slot: int, value: bytes) -> None:
        """Check a slot that a replica passes to its executor."""
        self.order.check(by, slot)
        self.decided(by, slot, value)
        self.epochs.passed(by, slot, value)

    def installed(self, by: Member, next_slot: int) -> None:
        """Record that a replica continues from a snapshot of everything below this slot."""
        self.order.installed(by, next_slot)
        self.counts["snapshots"] += 1

    def executed(self, by: Member, slot: int, value: bytes, replies: list[Reply], state: tuple[int, ...]) -> None:
        """Check a slot that an executor has applied, with these replies and this state."""
        digest = 0
        for reply in () if self.is_random else replies:
            self.once.replied(by, reply)
            if not self.fault_records:  # A fault record may undo a call that one replica has answered.
                self.once.check_refusal(by, reply)
            digest = zlib.crc32(
                _comparable(reply.payload), zlib.crc32(repr((reply.session, reply.seq)).encode(), digest)
            )
        self.execution.check(
            by, slot, value, 0 if self.is_flaky or self.is_random else zlib.crc32(repr(state).encode(), digest)
        )


def _ballot_of(vote: Promised | Accepted) -> Ballot:
    return vote.ballot if isinstance(vote, Promised) else vote.pvalue.ballot


def _brief(value: bytes) -> str:
    return f"{len(value)} B {zlib.crc32(value):08x}"


class OnlySilentReplicasAreRemoved:
    """A view leaves out a replica only if it was silent for an election timeout, or made no progress for ten of them,
    or if no replica was known at its index for as long.

    Without a live replica in its view, a leader drops the log that this replica needs, and may keep the only copy.
    """

    def __init__(self, me: Member, heartbeat_interval_s: float, election_timeout_s: float) -> None:
        self._me = me
        self._least = math.ceil(election_timeout_s / heartbeat_interval_s)
        self._unanswered: Counter[int] = Counter()
        #: Heartbeats to each replica since its last progress, and the slot that it had then.
        self._stalled: Counter[int] = Counter()
        self._reached: dict[int, int] = {}
        #: Heartbeats that skipped each index, since no replica was known there.
        self._unknown: Counter[int] = Counter()

    def received(self, peer: Member, message: object) -> None:
        """Record a message from a replica."""
        if isinstance(message, Progress):
            self._unanswered[peer.index] = 0
            if self._reached.get(peer.index) != message.applied_slot:
                self._reached[peer.index] = message.applied_slot
                self._stalled[peer.index] = 0

    def sent(self, send: Send, membership: ViewPlanner, watch: Watch) -> None:
        """Record sent heartbeats, and check proposed views."""
        message = send.message
        if isinstance(message, Heartbeat):
            self._unanswered.update(replica.index for replica in send.to)
            self._stalled.update(replica.index for replica in send.to)
            self._unknown.update(set(range(membership.size.replicas)) - {replica.index for replica in send.to})
        following = following_view(message.value) if isinstance(message, P2a) else None
        if following is not None and not watch.epochs.has_proposed(
            following
        ):  # Else another leader may have chosen it.
            self._check(following, membership, watch)

    def _check(self, following: View, membership: ViewPlanner, watch: Watch) -> None:
        view = watch.epochs.view(following.epoch - 1)
        assert view is not None, "it is in that epoch"
        for index in set(view.replicas) - {*following.replicas, *map(ordinal_of, following.replicas)}:
            unanswered = self._unanswered[index]
            is_stalled = max(self._stalled[index], self._unknown[index]) >= _STALLED_ELECTIONS * self._least
            if index < membership.size.replicas and unanswered < self._least and not is_stalled:
                raise Broken(self, f"{self._me} leaves out replica {index}, which it has asked {unanswered} times")
            watch.counts["left out"] += index < membership.size.replicas


class NoLostWakeups:
    """No call waits for something that is available, and permits are conserved."""

    def check(self, by: Member, executor: StateMachine) -> None:
        for record in executor.objects.by_id.values():
            if record.group.frozen is not None:
                continue
            for primitive in (record.instance, *vars(record.instance).values()):
                if isinstance(primitive, Primitive):
                    fault = self._fault(primitive)
                    if fault:
                        raise Broken(self, f"{by}, slot {executor.next_slot - 1}: {primitive!r}: {fault}")

    def _fault(self, primitive: Primitive) -> str:
        for kind, judge in _JUDGES:
            fault = judge(primitive) if isinstance(primitive, kind) else ""
            if fault:
                return fault
        return ""


def _lock(lock: Any) -> str:
    if lock.locked():
        return ""
    could_have_it = any(not any(other.locked() for other in waiter.note.locks) for waiter in lock._queue)
    return "it is free, and a call waits" if could_have_it or len(lock._watchers) else ""


def _rwlock(lock: Any) -> str:
    first = lock._queue.first()
    return "a call waits that could hold it" if first is not None and lock._admits(lock._waiting[first.owner]) else ""


def _latch(latch: Any) -> str:
    return "it is open, and a call waits" if latch.count == 0 and len(latch._queue) else ""


def _semaphore(semaphore: Any) -> str:
    first = semaphore._queue.first()
    if first is not None and first.note.n <= semaphore._value:
        return "enough permits are free, and a call waits"
    return _holdings(semaphore._holdings)


def _holdings(holdings: Any) -> str:
    is_known = sum(hold.left for hold in holdings) == holdings.total
    return "" if is_known else "the sum of its grants is not their total"


def _counted(semaphore: Any) -> str:
    return "" if semaphore.is_exact else "its permits do not match the acquires and releases"


def _work_queue(queue: Any) -> str:
    first = queue._putters.first()
    if (queue._ready and len(queue._receivers)) or (first is not None and queue._has_capacity(len(first.note[0]))):
        return "a call waits, though there is an item or room"
    in_flight = list(queue._in_flight.values())
    ready = [item_id for line in queue._ready._lines.values() for item_id in line]
    priorities = [priority for block in queue._ready._priorities._blocks for priority in block]
    if len(ready) != len(queue._ready) or sorted(queue._ready._lines) != priorities:
        return "the indexes of the ready items are wrong"
    if queue._receipts != {item.id: item.receipt for item in in_flight}:
        return "the index of the items in flight is wrong"
    ids = [*ready, *queue._delayed, *queue._dead, *(item.id for item in in_flight)]
    if len(ids) != len(set(ids)):
        return "an item is in two places"
    if any(item.attempts > (queue._max_attempts or item.attempts) for item in in_flight):
        return "an item has had too many attempts"
    timed = [*queue._delayed.values(), *(in_flight if queue._visibility_timeout_s else ())]
    return "an item has no alarm" if any(not (item.alarm and item.alarm.deadline_ns) for item in timed) else ""


def _bounded(semaphore: Any) -> str:
    free, out = semaphore._value, semaphore._holdings.total
    return "" if free + out == semaphore._bound else f"{free} permits are free and {out} are out"


def _event(event: Any) -> str:
    return "it is set, and a call waits" if event._is_set and len(event._queue) else ""


def _barrier(barrier: Any) -> str:
    is_open = len(barrier._queue) < barrier._parties and not (barrier._broken and len(barrier._queue))
    return "" if is_open else "it is full or broken, and a call waits"


_JUDGES: tuple[tuple[type, Callable[[Any], str]], ...] = (
    (DLock, _lock),
    (DRWLock, _rwlock),
    (DCountDownLatch, _latch),
    (DSemaphore, _semaphore),
    (CountedSemaphore, _counted),
    (DWorkQueue, _work_queue),
    (DBoundedSemaphore, _bounded),
    (DEvent, _event),
    (DBarrier, _barrier),
)
