"""Known mistakes, each made on purpose: the simulator is worth as much as the mistakes that it finds.

A mutant patches the code under test, and nothing in production knows of it. ``seeds`` is the stated bound: one of so
many seeds, from ``first_seed`` on, must break, by one of ``invariants``. The bounds are several times what each needed
when it was written; rare ones start close to a seed that showed them then.

Here are the mistakes in Paxos; ``state_machine_mutants`` and ``storage_mutants`` have the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any
from unittest.mock import PropertyMock, patch

import msgspec

from concoord_ray.disk.journal import Journal, _Tail
from concoord_ray.disk.log_files import LogFiles
from concoord_ray.paxos.acceptor import Acceptor
from concoord_ray.paxos.leader import Leader
from concoord_ray.paxos.log import NEVER, Learner, Truncation
from concoord_ray.paxos.membership import ViewPlanner, is_reached
from concoord_ray.paxos.messages import Accepted, Decided, P1b, P2a, P2b, Promised, PValue, View
from concoord_ray.paxos.replica import EpochSync, Replica
from concoord_ray.roles import messaging
from concoord_ray.serving.leadership_transfer import Stall
from concoord_ray.serving.snapshot_transfer import SnapshotSchedule
from tests.sim.cluster import Cluster
from tests.sim.disk import GroupCommit
from tests.sim.members import NodeDisk, WatchedJournal
from tests.sim.scenario import Kind

Patch = Callable[[], AbstractContextManager[Any]]


@dataclass(frozen=True, slots=True)
class Mutant:
    """One mistake."""

    name: str
    kind: Kind
    patch: Patch
    invariants: frozenset[str]
    seeds: int
    first_seed: int = 0


def replacing(cls: type, name: str, mistaken: Any) -> Patch:
    """Patch one attribute of a class."""
    return lambda: patch.object(cls, name, mistaken)


# Paxos.


def _takes_first(scout: Any, accepted: Any) -> None:
    """Ignore ballots, as ConCoord's ``pmax`` did."""
    for pvalue in accepted:
        scout.shown.setdefault(pvalue.slot, pvalue)


def _counts_messages(self: Any, source: Any, message: P2b) -> Decided | None:
    if not self.is_leading or not message.ballot == message.promised == self.ballot:
        return None
    commander = self._commanders.get(message.slot)
    if commander is None:
        return None
    commander.accepted_by.add((source, len(commander.accepted_by)))
    if len(commander.accepted_by) < self.view.quorum:
        return None
    del self._commanders[message.slot]
    return Decided(message.slot, commander.value)


def _counts_stale(original: Any) -> Any:
    """Ignore the ballot of the request, so that the refusal of an older one counts as an answer to this one."""

    def receive(self: Leader, source: Any, message: P1b | P2b, *more: Any) -> Any:
        return original(self, source, msgspec.structs.replace(message, ballot=self.ballot), *more)

    return receive


def _first_page_only(original: Any) -> Any:
    def receive(self: Leader, source: Any, message: P1b, *more: Any) -> Any:
        return original(self, source, msgspec.structs.replace(message, next_slot=None), *more)

    return receive


def _forgets_promises(original: Any) -> Any:
    return lambda self, records: original(self, [each for each in records if not isinstance(each, Promised)])


def _accepts_anything(self: Any, source: Any, message: P2a) -> None:
    state = self._epochs.get(message.epoch)
    if state is not None:
        pvalue = PValue(message.ballot, message.slot, message.value)
        self._accept(state, pvalue)
        self.outputs.persist.append(Accepted(message.epoch, pvalue))
        self._reply(source, P2b(message.epoch, message.ballot, message.ballot, message.slot))


def _answers_first(original: Any) -> Any:
    def submit(self: GroupCommit, records: Any, release: Callable[[], None]) -> None:
        release()
        original(self, records, lambda: None)

    return submit


def _fills_with_noops(original: Any) -> Any:
    def adopt(self: Any, scout: Any, *more: Any) -> None:
        for slot, pvalue in scout.shown.items():
            scout.shown[slot] = msgspec.structs.replace(pvalue, value=self._noop)
        original(self, scout, *more)

    return adopt


def _skips_gaps(self: Any, slot: int, value: bytes, *, is_final: bool) -> list[Decided]:
    if slot < self.next_slot:
        return []
    self._log.extend([value] * (slot + 1 - self.next_slot))
    self.next_slot = slot + 1
    return [Decided(slot, value)]


def _never_catches_up(original: Any) -> Any:
    def receive(self: Replica, source: Any, message: Any, now_s: float) -> None:
        original(self, source, msgspec.structs.replace(message, decided=0), now_s)

    return receive


def _reads_unconfirmed(original: Any) -> Any:
    def confirm(self: Replica, now_s: float) -> int:
        self.confirmed_nonce = original(self, now_s)
        return self.confirmed_nonce

    return confirm


def _leads_on(original: Any) -> Any:
    def step_down(self: Replica, *more: Any) -> None:
        if not self.is_leader:
            original(self, *more)

    return step_down


PAXOS = (
    Mutant(
        "phase 1 adopts the first value it gets, whatever its ballot",
        Kind.PROTOCOL,
        replacing(Leader, "_gather", staticmethod(_takes_first)),
        frozenset({"ChosenByMajority"}),
        600,
    ),
    Mutant(
        "a quorum is one acceptor too small",
        Kind.PROTOCOL,
        lambda: patch.object(View, "quorum", property(lambda view: len(view.acceptors) // 2)),
        frozenset({"ChosenByMajority"}),
        5,
    ),
    Mutant(
        "a repeated acceptance counts twice",
        Kind.PROTOCOL,
        replacing(Leader, "receive_p2b", _counts_messages),
        frozenset({"ChosenByMajority"}),
        20,
    ),
    Mutant(
        "the refusal of an older p1a counts as a promise with nothing accepted",
        Kind.PROTOCOL,
        lambda: patch.object(Leader, "receive_p1b", _counts_stale(Leader.receive_p1b)),
        frozenset({"ChosenByMajority"}),
        1600,
        first_seed=850,
    ),
    Mutant(
        "the refusal of an older p2a counts as an acceptance",
        Kind.PROTOCOL,
        lambda: patch.object(Leader, "receive_p2b", _counts_stale(Leader.receive_p2b)),
        frozenset({"ChosenByMajority"}),
        600,
        first_seed=1150,
    ),
    Mutant(
        "phase 1 reads only the first page of an acceptor's values",
        Kind.PROTOCOL,
        lambda: patch.object(Leader, "receive_p1b", _first_page_only(Leader.receive_p1b)),
        frozenset({"ChosenByMajority", "Liveness"}),
        50,
    ),
    Mutant(
        "a new leader replaces accepted values by no-ops",
        Kind.PROTOCOL,
        lambda: patch.object(Leader, "_adopt", _fills_with_noops(Leader._adopt)),
        frozenset({"ChosenByMajority"}),
        20,
    ),
    Mutant(
        "an acceptor forgets its promises when it restarts",
        Kind.PROTOCOL,
        lambda: patch.object(Acceptor, "restore", _forgets_promises(Acceptor.restore)),
        frozenset({"PromisesNeverFall", "ChosenByMajority"}),
        600,
    ),
    Mutant(
        "an acceptor accepts below its promise",
        Kind.PROTOCOL,
        replacing(Acceptor, "_receive_p2a", _accepts_anything),
        frozenset({"PromisesNeverFall"}),
        50,
    ),
    Mutant(
        "an acceptor answers before its records are durable",
        Kind.PROTOCOL,
        lambda: patch.object(GroupCommit, "submit", _answers_first(GroupCommit.submit)),
        frozenset({"AnswersAreDurable"}),
        5,
    ),
    Mutant(
        "an acceptor that lost its disk keeps its incarnation",
        Kind.PROTOCOL,
        replacing(Cluster, "without_memory", lambda self, former: former),
        frozenset({"AnswersAreDurable", "PromisesNeverFall", "ChosenByMajority"}),
        50,
    ),
    Mutant(
        "a learner skips gaps",
        Kind.PROTOCOL,
        replacing(Learner, "learn", _skips_gaps),
        frozenset({"GapFree"}),
        10,
    ),
    Mutant(
        "a lagging replica never asks for missing slots",
        Kind.PROTOCOL,
        lambda: patch.object(Replica, "_receive_heartbeat", _never_catches_up(Replica._receive_heartbeat)),
        frozenset({"Liveness"}),
        100,
    ),
    Mutant(
        "a preempted leader, or one without a majority, does not step down",
        Kind.FULL,
        lambda: patch.object(Replica, "_step_down", _leads_on(Replica._step_down)),
        frozenset({"Liveness"}),
        50,
    ),
    Mutant(
        "a read is served without a confirmation round",
        Kind.FULL,
        lambda: patch.object(Replica, "confirm", _reads_unconfirmed(Replica.confirm)),
        frozenset({"Linearizable"}),
        400,
    ),
    Mutant(
        "a read does not wait for its barrier slot",
        Kind.FULL,
        lambda: patch.object(Replica, "read_barrier", PropertyMock(return_value=0)),
        frozenset({"Linearizable"}),
        100,
    ),
)


_SAFETY = frozenset({"ChosenByMajority", "OneValuePerSlot", "OneViewPerEpoch", "Diverged", "PromisesNeverFall"})


def _sees_no_truncation(original: Any) -> Any:
    def receive(self: Any, source: Any, message: Any, *more: Any) -> Any:
        return original(self, source, msgspec.structs.replace(message, truncated_below=0), *more)

    return receive


def _joins_dropped(original: Any) -> Any:
    def join(self: Acceptor, view: View) -> bool:
        self._first_epoch = 0
        return bool(original(self, view))

    return join


def _joins_any(self: Acceptor, view: View) -> bool:
    if view.epoch not in self._epochs:
        self._adopt(view)
    return True


def _keeps_quorum(original: Any) -> Any:
    def leader_of(self: Replica, view: View) -> Leader:
        first = getattr(self, "first_view", view)
        self.first_view = first  # type: ignore[attr-defined]
        leader: Leader = original(self, view)
        leader.view = msgspec.structs.replace(view, acceptors=view.acceptors[: len(first.acceptors)])
        leader.quorum = leader.view.quorum
        return leader

    return leader_of


def _enters_when_proposed(original: Any) -> Any:
    def reconfigure(self: Replica, now_s: float) -> None:
        original(self, now_s)
        stop_slot = self.leader.stop_slot
        commander = None if stop_slot is None else self.leader._commanders.get(stop_slot)
        if commander is not None and stop_slot is not None:
            self._hand_on(self.learner.learn(stop_slot, commander.value, is_final=True), now_s)

    return reconfigure


def _no_change(self: ViewPlanner, view: View, *_: Any) -> Any:
    return view.acceptors, view.replicas


def _is_unheard(self: Truncation, index: int) -> bool:
    return self.progress_of(index) is None


def _counts_at_once(original: Any) -> Any:
    def begin(self: SnapshotSchedule, slot: int, learner: Learner) -> bool:
        is_begun = bool(original(self, slot, learner))
        if is_begun:
            self.durable_slot = slot
        return is_begun

    return begin


def _keeps_one_segment(original: Any) -> Any:
    def append(self: LogFiles, segment: Any) -> None:
        self.drop_below(NEVER)
        original(self, segment)

    return append


def _only_when_grown(original: Any) -> Any:
    def is_due(self: SnapshotSchedule, replica: Replica) -> bool:
        return self._log_bytes >= max(self._last_bytes, self._least_bytes) and bool(original(self, replica))

    return is_due


def _whatever_the_disks_hold(original: Any) -> Any:
    return lambda size, slot, standings: original(size, slot, [(view, NEVER) for view, _ in standings])


VIEWS = (
    Mutant(
        "phase 1 counts acceptors that have truncated the slots it needs",
        Kind.PROTOCOL,
        lambda: _both(
            patch.object(Leader, "receive_p1b", _sees_no_truncation(Leader.receive_p1b)),
            patch.object(Replica, "_receive_pong", _sees_no_truncation(Replica._receive_pong)),
        ),
        _SAFETY | {"AssertionError"},
        500,
    ),
    Mutant(
        "the log is truncated when only the leader has executed it",
        Kind.PROTOCOL,
        replacing(Truncation, "_safe_below", lambda self, view, log_bytes: self.applied_slot),
        frozenset({"TruncatedIsApplied"}),
        20,
    ),
    Mutant(
        "the log is never truncated",
        Kind.PROTOCOL,
        replacing(Truncation, "_safe_below", lambda self, view, log_bytes: 0),
        frozenset({"Liveness"}),
        100,
    ),
    Mutant(
        "an acceptor votes in views that do not name it",
        Kind.PROTOCOL,
        replacing(Acceptor, "join", _joins_any),
        frozenset({"NoVoteWithoutView"}),
        20,
    ),
    Mutant(
        "dead acceptors are never replaced",
        Kind.PROTOCOL,
        replacing(ViewPlanner, "wanted", _no_change),
        frozenset({"Liveness"}),
        20,
    ),
    Mutant(
        "a larger view keeps the majority of the first",
        Kind.PROTOCOL,
        lambda: patch.object(Replica, "_leader_of", _keeps_quorum(Replica._leader_of)),
        _SAFETY,
        200,
    ),
    Mutant(
        "a view is entered when it is proposed",
        Kind.PROTOCOL,
        lambda: patch.object(Replica, "_reconfigure", _enters_when_proposed(Replica._reconfigure)),
        _SAFETY,
        20,
    ),
    Mutant(
        "a new leader removes replicas that it has not heard from yet",
        Kind.PROTOCOL,
        lambda: _both(
            patch.object(Truncation, "is_away", _is_unheard),
            patch.object(EpochSync, "_awaits_word", lambda self, view: False),
        ),
        frozenset({"OnlySilentReplicasAreRemoved"}),
        200,
    ),
    Mutant(
        "an acceptor rejoins an epoch that it has truncated",
        Kind.PROTOCOL,
        lambda: patch.object(Acceptor, "join", _joins_dropped(Acceptor.join)),
        _SAFETY | {"AnswersAreDurable"},
        2000,
    ),
)

DISKS = (
    Mutant(
        "a replica deletes log files that no snapshot covers",
        Kind.FULL,
        lambda: patch.object(LogFiles, "append", _keeps_one_segment(LogFiles.append)),
        frozenset({"AnyDiskRestoresAPrefix"}),
        20,
    ),
    Mutant(
        "the log is truncated before any snapshot is on disk",
        Kind.PROTOCOL,
        replacing(Truncation, "durable_below", lambda self, view: self.applied_slot),
        frozenset({"StateIsOnDisk"}),
        20,
    ),
    Mutant(
        "the log is truncated when only one disk has a snapshot",
        Kind.PROTOCOL,
        lambda: patch("concoord_ray.paxos.log.COPIES", 1),
        frozenset({"StateIsOnDisk"}),
        100,
    ),
    Mutant(
        "a view change starts before any disk has a snapshot of the last one",
        Kind.PROTOCOL,
        replacing(EpochSync, "is_complete", lambda self, view, now_s: True),
        frozenset({"StateIsOnDisk"}),
        300,
    ),
    Mutant(
        "a snapshot counts as durable when its write begins",
        Kind.PROTOCOL,
        lambda: patch.object(SnapshotSchedule, "begin", _counts_at_once(SnapshotSchedule.begin)),
        frozenset({"StateIsOnDisk", "Liveness"}),
        300,
    ),
    Mutant(
        "no snapshot is written when an epoch begins",
        Kind.PROTOCOL,
        lambda: patch.object(SnapshotSchedule, "is_due", _only_when_grown(SnapshotSchedule.is_due)),
        frozenset({"Liveness"}),
        100,
    ),
    Mutant(
        "a full log does not bring the next snapshot forward",
        Kind.FULL,
        lambda: patch("concoord_ray.serving.snapshot_transfer._PARTS_OF_FULL_LOG", 1e-9),
        frozenset({"Liveness"}),
        100,
    ),
    Mutant(
        "removed members are ended before any disk has a snapshot of the new view",
        Kind.PROTOCOL,
        lambda: patch("tests.sim.cluster.is_reached", _whatever_the_disks_hold(is_reached)),
        frozenset({"StateIsOnDisk"}),
        100,
    ),
)


def _appends_later(original: Any) -> Any:
    def append(self: Journal, *arguments: Any) -> None:
        asyncio.get_running_loop().call_later(0.05, original, self, *arguments)

    return append


def _forgets_the_end(original: Any) -> Any:
    def add(self: _Tail, *arguments: Any) -> None:
        original(self, *arguments)
        self._numbers[1] = 0

    return add


TEMP_DIR = (
    Mutant(
        "an acceptor answers before it has written to its journal",
        Kind.FULL,
        lambda: patch.object(WatchedJournal, "append", _appends_later(WatchedJournal.append)),
        frozenset({"AnswersAreDurable"}),
        10,
    ),
    Mutant(
        "unsynced data are trusted after their node was started again",
        Kind.FULL,
        replacing(NodeDisk, "temp_dir", property(lambda self: self.root / "temp_dir")),
        frozenset({"AnswersAreDurable"}),
        50,
    ),
    Mutant(
        "the tail of a journal does not say where the answered records end",
        Kind.FULL,
        lambda: patch.object(_Tail, "add", _forgets_the_end(_Tail.add)),
        frozenset({"AnswersAreDurable"}),
        100,
    ),
)


class _both:  # noqa: N801  # Used as a function: a context manager of two.
    def __init__(self, one: Any, other: Any) -> None:
        self._patches = (one, other)

    def __enter__(self) -> None:
        for each in self._patches:
            each.start()

    def __exit__(self, *_: object) -> None:
        for each in self._patches:
            each.stop()


def _only_as_leader(original: Any) -> Any:
    def send(self: Replica, to: Any) -> None:
        if self.is_leader:
            original(self, to)

    return send


def _gives_up(original: Any) -> Any:
    """Give a scout only one election timeout, whatever acceptors answer."""

    def receive(self: Replica, *arguments: Any) -> None:
        was_scouting, deadline_s = self.leader.is_scouting, self.election.deadline_s
        original(self, *arguments)
        if was_scouting and self.leader.is_scouting:
            self.election.deadline_s = deadline_s

    return receive


STALLS = (
    Mutant(
        "a leader whose executor is stuck goes on leading",
        Kind.STALLS,
        replacing(Stall, "tick", lambda *_: None),
        frozenset({"StuckLeaderHandsOver"}),
        seeds=60,
    ),
)

LARGE_VALUES = (
    Mutant(
        "heartbeats queue behind large values",
        Kind.THIN,
        lambda: patch.object(messaging, "URGENT", frozenset()),
        frozenset({"Liveness"}),
        seeds=20,
    ),
    Mutant(
        "a message in flight is sent again",
        Kind.THIN,
        replacing(messaging.PeerSender, "_may_send", lambda *_: True),
        frozenset({"Liveness"}),
        seeds=100,
    ),
    Mutant(
        "a candidate sends no heartbeats during phase 1",
        Kind.THIN,
        replacing(Replica, "_send_heartbeat", _only_as_leader(Replica._send_heartbeat)),
        frozenset({"Liveness"}),
        seeds=50,
    ),
    Mutant(
        "a candidate gives up while phase 1 still makes progress",
        Kind.THIN,
        replacing(Replica, "_receive_pong", _gives_up(Replica._receive_pong)),
        frozenset({"Liveness"}),
        seeds=50,
    ),
)
