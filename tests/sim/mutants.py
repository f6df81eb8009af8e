"""Known mistakes, each made on purpose: the simulator is worth as much as the mistakes that it finds.

A mutant patches the code under test, and nothing in production knows of it. ``seeds`` is the stated bound: one of so
many seeds, from ``first_seed`` on, must break, by one of ``invariants``. The bounds are several times what each needed
when it was written; rare ones start close to a seed that showed them then.

Those in Paxos are here; the modules whose names end in ``_mutants`` have the others.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import msgspec

from concoord_ray.paxos import truncation
from concoord_ray.paxos.acceptor import Acceptor
from concoord_ray.paxos.epoch_sync import EpochSync
from concoord_ray.paxos.leader import Leader
from concoord_ray.paxos.log import NEVER, Learner
from concoord_ray.paxos.membership import ViewPlanner
from concoord_ray.paxos.messages import Accepted, Decided, P1b, P2a, P2b, Promised, PValue, View
from concoord_ray.paxos.progress import ProgressTracker
from concoord_ray.paxos.replica import Replica
from concoord_ray.paxos.truncation import Truncation
from concoord_ray.roles.messaging import peer_sender
from concoord_ray.roles.replication import snapshot_schedule
from concoord_ray.roles.replication.leadership_transfer import Stall
from concoord_ray.roles.replication.snapshot_schedule import SnapshotSchedule
from concoord_ray.storage.disk.decided_log_files import LogFiles
from concoord_ray.storage.disk.journal import Journal
from tests.sim import cluster
from tests.sim.cluster import Cluster
from tests.sim.disk import GroupCommit
from tests.sim.members import NodeDisk, WatchedJournal
from tests.sim.scenario import Kind

#: An attribute of a class or module, and the function that takes its place.
Replacement = tuple[Any, str, Callable[..., Any]]


@dataclass(frozen=True, slots=True)
class Mutant:
    """One mistake."""

    name: str
    kind: Kind
    replacements: tuple[Replacement, ...]
    invariants: list[str]
    seeds: range
    is_weekly: bool

    @contextmanager
    def patch(self) -> Iterator[None]:
        """Make the mistake for the length of a block."""
        with ExitStack() as patches:
            for owner, attribute, mistaken in self.replacements:
                original = inspect.getattr_static(owner, attribute)
                patches.enter_context(patch.object(owner, attribute, _in_place_of(original, mistaken)))
            yield


def _in_place_of(original: Any, mistaken: Callable[..., Any]) -> Any:
    """Give a function the form of what it replaces: a function, a static method, a property or a constant."""
    if "original" in inspect.signature(mistaken).parameters:
        return lambda *arguments, **named: mistaken(original, *arguments, **named)
    if isinstance(original, staticmethod | property):
        return type(original)(mistaken)
    return mistaken if callable(original) else mistaken()


def mutant(
    owner: Any,
    attribute: str,
    kind: Kind,
    invariants: str,
    *,
    seeds: int,
    first_seed: int = 0,
    also: Replacement | None = None,
    weekly: bool = True,
) -> Callable[[Callable[..., Any]], Mutant]:
    """Make a mutant of a function that takes the place of an attribute, and whose docstring names the mistake.

    If its first parameter is ``original``, it gets the function that it replaces. The mutants that are not ``weekly``
    show, for each change, that the simulator can fail.
    """

    def decorate(mistaken: Callable[..., Any]) -> Mutant:
        name, tried = str(mistaken.__doc__).rstrip("."), range(first_seed, first_seed + seeds)
        replacements = ((owner, attribute, mistaken), *([also] if also else []))
        return Mutant(name, kind, replacements, invariants.split(), tried, weekly)

    return decorate


# Paxos.


@mutant(Leader, "_gather", Kind.PROTOCOL, "ChosenByMajority", seeds=600, weekly=False)
def _takes_first(scout: Any, accepted: Any) -> None:
    """Phase 1 adopts the first value it gets, whatever its ballot."""
    # Ignore ballots, as ConCoord's ``pmax`` did.
    for pvalue in accepted:
        scout.reported.setdefault(pvalue.slot, pvalue)


@mutant(View, "quorum", Kind.PROTOCOL, "ChosenByMajority", seeds=5)
def _one_too_few(self: View) -> int:
    """A quorum is one acceptor too small."""
    return len(self.acceptors) // 2


@mutant(Leader, "receive_p2b", Kind.PROTOCOL, "ChosenByMajority", seeds=20)
def _counts_messages(self: Any, source: Any, message: P2b, _now_s: float) -> Decided | None:
    """A repeated acceptance counts twice."""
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


@mutant(Leader, "receive_p1b", Kind.PROTOCOL, "ChosenByMajority", seeds=1600, first_seed=850)
def _counts_stale_p1b(original: Any, self: Leader, source: Any, message: P1b, *more: Any) -> Any:
    """The refusal of an older p1a counts as a promise with nothing accepted."""
    return original(self, source, msgspec.structs.replace(message, ballot=self.ballot), *more)


@mutant(Leader, "receive_p2b", Kind.PROTOCOL, "ChosenByMajority", seeds=600, first_seed=1150)
def _counts_stale_p2b(original: Any, self: Leader, source: Any, message: P2b, *more: Any) -> Any:
    """The refusal of an older p2a counts as an acceptance."""
    return original(self, source, msgspec.structs.replace(message, ballot=self.ballot), *more)


@mutant(Leader, "receive_p1b", Kind.PROTOCOL, "ChosenByMajority Liveness", seeds=50)
def _first_page_only(original: Any, self: Leader, source: Any, message: P1b, *more: Any) -> Any:
    """Phase 1 reads only the first page of an acceptor's values."""
    return original(self, source, msgspec.structs.replace(message, next_slot=None), *more)


@mutant(Leader, "_adopt", Kind.PROTOCOL, "ChosenByMajority", seeds=20)
def _fills_with_noops(original: Any, self: Any, scout: Any, *more: Any) -> None:
    """A new leader replaces accepted values by no-ops."""
    for slot, pvalue in scout.reported.items():
        scout.reported[slot] = msgspec.structs.replace(pvalue, value=self._noop)
    original(self, scout, *more)


@mutant(Acceptor, "restore", Kind.PROTOCOL, "PromisesNeverFall ChosenByMajority", seeds=600)
def _forgets_promises(original: Any, self: Acceptor, records: Any) -> Any:
    """An acceptor forgets its promises when it restarts."""
    return original(self, [each for each in records if not isinstance(each, Promised)])


@mutant(Acceptor, "_receive_p2a", Kind.PROTOCOL, "PromisesNeverFall", seeds=50)
def _accepts_anything(self: Any, source: Any, message: P2a) -> None:
    """An acceptor accepts below its promise."""
    state = self._epochs.get(message.epoch)
    if state is not None:
        pvalue = PValue(message.ballot, message.slot, message.value)
        self._accept(state, pvalue)
        self.outputs.persist.append(Accepted(message.epoch, pvalue))
        self._reply(source, P2b(message.epoch, message.ballot, message.ballot, message.slot))


@mutant(GroupCommit, "submit", Kind.PROTOCOL, "AnswersAreDurable", seeds=5)
def _answers_first(original: Any, self: GroupCommit, records: Any, release: Callable[[], None]) -> None:
    """An acceptor answers before its records are durable."""
    release()
    original(self, records, lambda: None)


@mutant(
    Cluster,
    "without_memory",
    Kind.PROTOCOL,
    "AnswersAreDurable PromisesNeverFall ChosenByMajority",
    seeds=50,
    weekly=False,
)
def _keeps_its_incarnation(self: Any, former: Any) -> Any:
    """An acceptor that lost its disk keeps its incarnation."""
    return former


@mutant(Learner, "learn", Kind.PROTOCOL, "GapFree", seeds=10)
def _skips_gaps(self: Any, slot: int, value: bytes, *, is_final: bool) -> list[Decided]:
    """A learner skips gaps."""
    if slot < self.next_slot:
        return []
    self._log.extend([value] * (slot + 1 - self.next_slot))
    self.next_slot = slot + 1
    return [Decided(slot, value)]


@mutant(Replica, "_receive_heartbeat", Kind.PROTOCOL, "Liveness", seeds=100)
def _never_catches_up(original: Any, self: Replica, source: Any, message: Any, now_s: float) -> None:
    """A lagging replica never asks for missing slots."""
    original(self, source, msgspec.structs.replace(message, decided=0), now_s)


@mutant(Replica, "_step_down", Kind.FULL, "Liveness", seeds=50)
def _leads_on(original: Any, self: Replica, *more: Any) -> None:
    """A preempted leader, or one without a majority, does not step down."""
    if not self.is_leader:
        original(self, *more)


@mutant(Replica, "confirm", Kind.FULL, "Linearizable", seeds=1500)  # About one seed in 500 finds it.
def _reads_unconfirmed(original: Any, self: Replica, now_s: float) -> int:
    """A read is served without a confirmation round."""
    self.quorum_check.confirmed_nonce = original(self, now_s)
    return self.quorum_check.confirmed_nonce


@mutant(Replica, "read_barrier", Kind.FULL, "Linearizable", seeds=100)
def _has_no_barrier(self: Replica) -> int:
    """A read does not wait for its barrier slot."""
    return 0


# Views and truncation.


_SAFETY = "ChosenByMajority OneValuePerSlot OneViewPerEpoch Diverged PromisesNeverFall"


def _sees_no_truncation(original: Any, self: Any, source: Any, message: Any, *more: Any) -> Any:
    return original(self, source, msgspec.structs.replace(message, truncated_below=0), *more)


@mutant(
    Leader,
    "receive_p1b",
    Kind.PROTOCOL,
    f"{_SAFETY} AssertionError",
    seeds=500,
    also=(Replica, "_receive_pong", _sees_no_truncation),
)
def _counts_the_truncated(original: Any, *arguments: Any) -> Any:
    """Phase 1 counts acceptors that have truncated the slots it needs."""
    return _sees_no_truncation(original, *arguments)


@mutant(Truncation, "_safe_below", Kind.PROTOCOL, "TruncatedIsApplied", seeds=20, weekly=False)
def _truncates_early(self: Truncation, view: Any, log_bytes: Any) -> Any:
    """The log is truncated when only the leader has executed it."""
    return self._progress.applied_slot


@mutant(Truncation, "_safe_below", Kind.PROTOCOL, "Liveness", seeds=100)
def _never_truncates(self: Truncation, view: Any, log_bytes: Any) -> int:
    """The log is never truncated."""
    return 0


@mutant(Acceptor, "join", Kind.PROTOCOL, "NoVoteWithoutView", seeds=20)
def _joins_any(self: Acceptor, view: View) -> bool:
    """An acceptor votes in views that do not name it."""
    if view.epoch not in self._epochs:
        self._adopt(view)
    return True


@mutant(ViewPlanner, "choose_acceptors", Kind.PROTOCOL, "Liveness", seeds=20)
def _no_change(self: ViewPlanner, view: View, *_: Any) -> Any:
    """Dead acceptors are never replaced."""
    return view.acceptors


@mutant(Replica, "_make_leader", Kind.PROTOCOL, _SAFETY, seeds=200)
def _keeps_quorum(original: Any, self: Replica, view: View) -> Leader:
    """A larger view keeps the majority of the first."""
    first = getattr(self, "first_view", view)
    self.first_view = first
    leader: Leader = original(self, view)
    leader.view = msgspec.structs.replace(view, acceptors=view.acceptors[: len(first.acceptors)])
    leader.quorum = leader.view.quorum
    return leader


@mutant(Replica, "_reconfigure", Kind.PROTOCOL, _SAFETY, seeds=20)
def _enters_when_proposed(original: Any, self: Replica, now_s: float) -> None:
    """A view is entered when it is proposed."""
    original(self, now_s)
    stop_slot = self.leader.stop_slot
    commander = None if stop_slot is None else self.leader._commanders.get(stop_slot)
    if commander is not None and stop_slot is not None:
        self._deliver(self.learner.learn(stop_slot, commander.value, is_final=True), now_s)


@mutant(
    ProgressTracker,
    "is_away",
    Kind.PROTOCOL,
    "OnlySilentReplicasAreRemoved",
    seeds=200,
    also=(EpochSync, "_awaits_report", lambda self, view: False),
)
def _is_unheard(self: ProgressTracker, index: int) -> bool:
    """A new leader removes replicas that it has not heard from yet."""
    return self.report_of(index) is None


@mutant(Acceptor, "join", Kind.PROTOCOL, f"{_SAFETY} AnswersAreDurable", seeds=2000)
def _joins_dropped(original: Any, self: Acceptor, view: View) -> bool:
    """An acceptor rejoins an epoch that it has truncated."""
    self._first_epoch = 0
    return bool(original(self, view))


# Snapshots and logs on disk.


@mutant(LogFiles, "append", Kind.FULL, "AnyDiskRestoresAPrefix", seeds=20)
def _keeps_one_segment(original: Any, self: LogFiles, segment: Any) -> None:
    """A replica deletes log files that no snapshot covers."""
    self.drop_below(NEVER)
    original(self, segment)


@mutant(Truncation, "durable_below", Kind.PROTOCOL, "StateIsOnDisk", seeds=20)
def _ignores_the_disks(self: Truncation, view: Any) -> Any:
    """The log is truncated before any snapshot is on disk."""
    return self._progress.applied_slot


@mutant(truncation, "COPIES", Kind.PROTOCOL, "StateIsOnDisk", seeds=100, weekly=False)
def _one_copy() -> int:
    """The log is truncated when only one disk has a snapshot."""
    return 1


@mutant(EpochSync, "is_complete", Kind.PROTOCOL, "StateIsOnDisk", seeds=300)
def _is_complete_at_once(self: EpochSync, view: Any, now_s: Any) -> bool:
    """A view change starts before any disk has a snapshot of the last one."""
    return True


@mutant(SnapshotSchedule, "begin_write", Kind.PROTOCOL, "StateIsOnDisk Liveness", seeds=300)
def _counts_at_once(original: Any, self: SnapshotSchedule, slot: int, learner: Learner) -> bool:
    """A snapshot counts as durable when its write begins."""
    is_begun = bool(original(self, slot, learner))
    if is_begun:
        self.durable_slot = slot
    return is_begun


@mutant(SnapshotSchedule, "is_due", Kind.PROTOCOL, "Liveness", seeds=100)
def _only_when_grown(original: Any, self: SnapshotSchedule, replica: Replica) -> bool:
    """No snapshot is written when an epoch begins."""
    return self._log_bytes >= max(self._last_bytes, self._min_growth_bytes) and bool(original(self, replica))


@mutant(snapshot_schedule, "_PARTS_OF_FULL_LOG", Kind.FULL, "Liveness", seeds=100)
def _ignores_a_full_log() -> float:
    """A full log does not bring the next snapshot forward."""
    return 1e-9


@mutant(cluster, "is_reached", Kind.PROTOCOL, "StateIsOnDisk", seeds=100)
def _whatever_the_disks_hold(original: Any, size: Any, slot: Any, standings: Any) -> Any:
    """Removed members are ended before any disk has a snapshot of the new view."""
    return original(size, slot, [(view, NEVER) for view, _ in standings])


# Unsynced data in a node's Ray directory.


@mutant(WatchedJournal, "append", Kind.FULL, "AnswersAreDurable", seeds=10)
def _appends_later(original: Any, self: Journal, *arguments: Any) -> None:
    """An acceptor answers before it has written to its journal."""
    asyncio.get_running_loop().call_later(0.05, original, self, *arguments)


@mutant(Journal, "_update_safety", Kind.FULL, "AnswersAreDurable", seeds=50)
def _is_always_safe(self: Journal, *, has_files: bool) -> None:
    """An acceptor with a full disk answers from its memory."""
    self._has_files = has_files


@mutant(NodeDisk, "temp_dir", Kind.FULL, "AnswersAreDurable", seeds=50)
def _outlives_its_node(self: NodeDisk) -> Any:
    """Unsynced data are trusted after their node was started again."""
    return self.root / "temp_dir"


# Stuck executors.


@mutant(Stall, "tick", Kind.STALLS, "StuckLeaderHandsOver", seeds=60)
def _ignores_a_stall(*_: Any) -> None:
    """A leader whose executor is stuck goes on leading."""


# Large values.


@mutant(peer_sender, "URGENT", Kind.THIN, "Liveness", seeds=20)
def _nothing_is_urgent() -> frozenset[type]:
    """Heartbeats queue behind large values."""
    return frozenset()


@mutant(peer_sender.PeerSender, "_may_send", Kind.THIN, "Liveness", seeds=100)
def _always_sends(*_: Any) -> bool:
    """A message in flight is sent again."""
    return True


@mutant(Replica, "_send_heartbeat", Kind.THIN, "Liveness", seeds=50)
def _only_as_leader(original: Any, self: Replica, to: Any) -> None:
    """A candidate sends no heartbeats during phase 1."""
    if self.is_leader:
        original(self, to)


@mutant(Replica, "_receive_pong", Kind.THIN, "Liveness", seeds=50)
def _gives_up(original: Any, self: Replica, *arguments: Any) -> None:
    """A candidate gives up while phase 1 still makes progress."""
    # Give a scout only one election timeout, whatever acceptors answer.
    was_scouting, deadline_s = self.leader.is_scouting, self.election.deadline_s
    original(self, *arguments)
    if was_scouting and self.leader.is_scouting:
        self.election.deadline_s = deadline_s
