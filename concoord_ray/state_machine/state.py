"""The replicated state: everything that the state machine carries from one slot to the next.

To add a field that MessagePack can store, declare it in ``_PlainState``; snapshots then contain it. Any other field
goes into ``ReplicatedState``. If it outlasts a slot it gets no default, so that ``from_stored`` has to say where it
comes from.

Sessions and timers refer to things inside objects, such as waiters and held locks. ``tables.groups`` calls these things
*targets*. The stored state has a ``TargetKey`` in place of each.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, NamedTuple

import msgspec

from concoord_ray.paxos.membership import Size
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.callers import Scope
from concoord_ray.protocol.clocks import SKEW_NS, TICK_NS
from concoord_ray.protocol.commands import HandleRef, Outcome
from concoord_ray.protocol.intervals import Intervals, Ranges
from concoord_ray.protocol.user_code_faults import FaultRecord
from concoord_ray.runtime.context import Alarm, Primitive, Waiter
from concoord_ray.state_machine.tables.answers import Answer, RevocableGrant
from concoord_ray.state_machine.tables.argument_decoding import ArgumentDecoder
from concoord_ray.state_machine.tables.constructors import Constructors
from concoord_ray.state_machine.tables.deadlines import Deadlines
from concoord_ray.state_machine.tables.family_records import Rounds
from concoord_ray.state_machine.tables.groups import Group, Stub
from concoord_ray.state_machine.tables.guard_evaluation import GuardEvaluator
from concoord_ray.state_machine.tables.handle_references import Keeper, Keepers
from concoord_ray.state_machine.tables.idempotency_keys import KeyTable, UsedKey, WaitingKey, WaitingKeys
from concoord_ray.state_machine.tables.inbound_references import InboundReferences
from concoord_ray.state_machine.tables.keyed_objects import KeyedObjects
from concoord_ray.state_machine.tables.method_calls import MethodCaller
from concoord_ray.state_machine.tables.object_table import ObjectTable
from concoord_ray.state_machine.tables.replication_modes import Mode
from concoord_ray.state_machine.tables.reply_digests import OwnDigests
from concoord_ray.state_machine.tables.sessions import EndedSessions, Session

#: The id of an object, and the index of a target in the data of that object's group.
TargetKey = tuple[int, int]
#: The ``QuarantineCase.incident`` of an object that has no calls to replay. No incident ends at this slot.
NO_INCIDENT = 0


class FirstRun(NamedTuple):
    """The first code of an object that has run in a slot."""

    #: The index of the entry, or ``BEFORE_ENTRIES`` for a timer.
    entry: int
    method: str


class QuarantineCase(msgspec.Struct, array_like=True):
    """The record of one quarantined object: its fault record, and the calls that it has yet to replay."""

    #: The fault record, without its list of objects, which may be long.
    fault: FaultRecord
    #: The key of the incident that has calls to replay for this object.
    incident: int = NO_INCIDENT
    #: The number of calls to replay. A call that involves several objects is counted for only one of them.
    calls: int = 0
    #: Objects with the same component are resumed together. Objects have the same component if they are in one frozen
    #: group, or one kept call involves them both. The number is the id of the object at fault, unless kept calls have
    #: joined several groups.
    component: int = 0


class Incident(msgspec.Struct, array_like=True):
    """A stretch of the log that could not be replayed for some objects, and a snapshot of the state before it."""

    snapshot: bytes
    batches: list[Batch] = []
    fault_records: list[FaultRecord] = []


class QuarantineState(msgspec.Struct, array_like=True):
    """The state that ``state_machine.quarantine`` works on."""

    #: By the id of the quarantined object.
    cases: dict[int, QuarantineCase] = {}
    #: By the slot at which the incident's stretch of the log ends, which is ``FaultRecord.answered_below``.
    incidents: dict[int, Incident] = {}
    #: Fault records that were applied at the slot of their fault. Each stays here until the later slot whose batch
    #: contains it is executed.
    pending: list[FaultRecord] = []


class _PlainState(msgspec.Struct, kw_only=True):
    """The fields that snapshots store as they are."""

    ensemble: str
    #: Every slot below this one is executed.
    next_slot: int = 0
    #: Ensemble time, and the wall time of ``concoord.now()``. Only the stamps of batches move them (Rule R13).
    time_ns: int = 0
    wall_ns: int = 0
    next_session: int = 1
    #: The highest fencing token so far.
    last_token: int = 0
    #: The numbers of acceptors and replicas that the last ``Resize`` asked for, and its slot. None and -1 if there was
    #: no ``Resize``.
    size: Size | None = None
    resized_slot: int = -1
    #: The stop-sign that ended the epoch before this one. Empty in the first epoch.
    stop_sign: bytes = b""
    quarantines: QuarantineState = msgspec.field(default_factory=QuarantineState)
    #: ``Effects.expiry_time_ns`` minus ensemble time. It is 0 unless the state dates from release 0.1.0.
    expiry_offset_ns: int = 0
    #: The last ``Batch.entropy``. A no-op has none of its own, and yet timers may fire in it.
    entropy: bytes = b""
    #: The objects in which user code has run since they were last compared, each by the key of a
    #: ``comparison_keys.Due``; and when to compare them.
    uncompared: dict[int, None] = {}
    compare_at_ns: int | None = None
    #: The ensembles from which this state was recovered, the oldest first, each with the wall time of its last slot.
    kept_until_ns: dict[str, int] = {}
    #: For each family with ``idle_ttl`` that has objects, by its id.
    rounds: dict[int, Rounds] = {}
    #: The lead of the clocks that users' code reads (``protocol.clocks``). Timers and guarded calls have no entry. They
    #: add to a further lead of their own group, so that no call's time depends on whether other groups are quarantined.
    lead_ns: int = 0
    group_leads_ns: dict[int, int] = {}
    #: The ``Batch.horizon_ns`` that came with the last stamp.
    horizon_ns: int | None = None
    #: For each named object that ends with its creator: the latest session of that process, and ``Create.ends_with``.
    non_detached: dict[int, tuple[int, str]] = {}
    #: The first slot that waits for the comparison of ``uncompared``, and the end of the pause after the last one.
    uncompared_slot: int = 0
    paused_until_ns: int = 0
    #: The objects that are replicated by state, or have differed between replicas.
    modes: dict[int, Mode] = {}
    #: The objects that the log knows to differ, and that wait for a repair; the oldest first, each with its size.
    unrepaired: dict[int, int] = {}
    #: The ensemble time until which timers that have caused large copies are postponed (Rule R31).
    timers_paused_until_ns: int = 0
    #: The checksum of the last copy.
    last_copy: bytes = b""

    # These are about one replica's execution, and go wherever a snapshot of it goes
    # (``state_machine.divergence_checks``).
    #: By slot, the digests that the leader has yet to log.
    unchecked: dict[int, OwnDigests] = {}
    #: By object id: its first reply that has differed from the leader's since their states last agreed; and the first
    #: difference of its state that the log does not know of.
    other_replies: dict[int, FaultRecord] = {}
    other_states: dict[int, FaultRecord] = {}


class _StoredSession(msgspec.Struct, array_like=True):
    id: int
    nonce: int
    ttl_ns: int
    description: str
    last_slot: int
    #: Outcome, payload and grants of each answer, by seq.
    answers: dict[int, tuple[Outcome, bytes, list[TargetKey]]]
    acknowledged: Ranges
    parked: dict[int, TargetKey]
    ended_tasks: list[str]
    #: The held primitives, by Ray task.
    holdings: dict[str, list[TargetKey]]
    shows_output: bool = False


class StoredState(_PlainState, kw_only=True):
    """The state without its objects, as a snapshot stores it. The defaults are the state of a new ensemble."""

    sessions: list[_StoredSession] = []
    ended_sessions: tuple[dict[int, tuple[Ranges, Ranges]], bool] = msgspec.field(default_factory=lambda: ({}, False))
    #: The ended sessions that held nothing and waited for nothing.
    idle_sessions: list[int] = []
    keepers: tuple[list[int], list[tuple[Keeper, HandleRef, bool]]] = msgspec.field(default_factory=lambda: ([], []))
    keepers_jobs: dict[int, str] = {}
    #: Each timer with its deadline, in the order in which they come due.
    timers: list[tuple[int, TargetKey]] = []
    #: The grants of parked calls, each list with the session and seq of its call.
    grants: list[tuple[int, int, list[TargetKey]]] = []
    #: The idempotency keys, the oldest first.
    keys: list[UsedKey] = []
    waiting_keys: list[WaitingKey] = []


class ReplicatedState(_PlainState, kw_only=True):
    """The state of one ensemble at one slot. A state machine has one instance for its whole life."""

    #: ``state_machine.snapshot`` stores the objects, group by group.
    objects: ObjectTable
    guards: GuardEvaluator
    sessions: dict[int, Session]
    ended_sessions: EndedSessions
    keepers: Keepers
    timers: Deadlines
    #: The grants of calls that have no answer yet, by session and seq.
    grants: dict[tuple[int, int], list[RevocableGrant]]
    keys: KeyTable
    waiting_keys: WaitingKeys

    # The parts that work on ``objects``. Nothing of theirs is stored.
    keyed_objects: KeyedObjects
    arguments: ArgumentDecoder
    constructors: Constructors
    methods: MethodCaller

    # Indexes and totals, which follow from the fields above and are not stored.
    #: The id of each session, by the nonce with which its client opened it.
    session_of_nonce: dict[int, int]
    #: The number of parked calls: in all, and by object, so that a deletion seldom has to search all sessions.
    n_parked: int
    n_parked_in: Counter[int]
    #: The size of the unacknowledged answers of all sessions.
    kept_bytes: int
    #: The frozen groups in which a session holds something. ``note_holders`` updates the list.
    frozen_with_holders: list[Group]
    #: For each object id, why this process could not load that object from a snapshot. An object stays listed until a
    #: fault record has frozen it, and no entry may execute while any is listed.
    unreadable: dict[int, str]
    #: If False, no timer is set, so a slot can skip the check for due timers. That is so in most slots.
    may_have_timers: bool

    # For the present slot.
    #: The objects that need a copy, by id.
    copied: dict[int, FirstRun] = {}
    #: The objects to look at after the slot, since they may have become as new or idle: keys that were called, and
    #: objects whose hooks or timers have run.
    touched: dict[int, None] = {}

    @property
    def inbound(self) -> InboundReferences:
        """The references from sessions and timers into groups."""
        return InboundReferences(self.sessions, self.timers, self.grants)

    def overwrite_with(self, other: ReplicatedState) -> None:
        """Take over all fields of another state. The parts of the state machine go on referring to this instance."""
        for name in self.__struct_fields__:
            setattr(self, name, getattr(other, name))

    def delete_object(self, object_id: int) -> bool:
        """Delete an object. Return False if there is no such object."""
        self.keyed_objects.forget_blueprint(object_id)
        self.guards.forget(object_id)
        return self.objects.remove(object_id)

    # Clocks and alarms.

    def set_clocks(self, batch: Batch) -> None:
        """Move the clocks to the stamps of a batch, and take the time that has passed off the leads."""
        passed_ns = batch.stamp_ns - self.time_ns
        wall_passed_ns = batch.wall_ns - self.wall_ns
        self.horizon_ns = batch.horizon_ns
        if passed_ns > 0:
            self.time_ns = batch.stamp_ns
        # After a small step back, as between two leaders' clocks, wall time waits for the clock to catch up.
        if wall_passed_ns > 0 or wall_passed_ns < -SKEW_NS:
            self.wall_ns = batch.wall_ns
        if passed_ns > 0 and wall_passed_ns > 0:
            left_ns = self.lead_ns - (passed_ns if passed_ns < wall_passed_ns else wall_passed_ns)
            self.lead_ns = left_ns if left_ns > 0 else 0  # Faster than min and max.
            if self.group_leads_ns and left_ns < 0:
                # The time that the common lead has not used up comes off the groups' own.
                leads_ns = self.group_leads_ns.items()
                self.group_leads_ns = {key: lead_ns + left_ns for key, lead_ns in leads_ns if lead_ns > -left_ns}

    def lead_ns_of(self, object_id: int) -> int:
        """Return how far the clocks of an object's code are ahead of ``time_ns`` and ``wall_ns``."""
        if not self.group_leads_ns:
            return self.lead_ns
        return self.lead_ns + self.group_leads_ns.get(self._first_of_group(object_id), 0)

    def tick(self, object_id: int, by_ns: int = TICK_NS) -> None:
        """Move on the clocks that the code of an object's group reads, around code that has no entry of its own."""
        first_id = self._first_of_group(object_id)
        self.group_leads_ns[first_id] = self.group_leads_ns.get(first_id, 0) + by_ns

    def tick_until(self, object_id: int, lead_ns: int) -> None:
        """Move on the clocks of an object's group until their lead is at least ``lead_ns``."""
        self.tick(object_id, max(0, lead_ns - self.lead_ns_of(object_id)))

    def _first_of_group(self, object_id: int) -> int:
        """Return the key of an object's group in ``group_leads_ns``."""
        group = self.objects.group(object_id)
        return object_id if group is None else next(iter(group.objects))

    def set_alarm(self, alarm: Alarm) -> None:
        """Add an alarm to the timers."""
        self.timers.set(alarm)
        self.objects.note_target(alarm.primitive.object_id)
        self.may_have_timers = True

    def touch_later(self, object_id: int, delay_ns: int) -> None:
        """Set an alarm that does nothing but add an object to ``touched``."""
        reminder = Primitive()
        reminder.object_id = object_id
        self.set_alarm(Alarm(reminder, self.time_ns + max(1, delay_ns)))

    # Parked calls and grants.

    def add_parked(self, waiter: Waiter) -> None:
        """List a waiter among the parked calls."""
        self.sessions[waiter.session].parked[waiter.seq] = waiter
        self.n_parked += 1
        self.n_parked_in[waiter.object_id] += 1

    def remove_parked(self, session: Session, seq: int) -> Waiter:
        """Undo ``add_parked``, and return the waiter."""
        waiter = session.parked.pop(seq)
        self.n_parked -= 1
        self.n_parked_in[waiter.object_id] -= 1
        if not self.n_parked_in[waiter.object_id]:
            self.n_parked_in.pop(waiter.object_id)
        return waiter

    def parked_in(self, object_ids: Collection[int]) -> list[Waiter]:
        """Return the waiters of the parked calls of these objects, session by session."""
        if not any(object_id in self.n_parked_in for object_id in object_ids):
            return []
        parked = (waiter for session in self.sessions.values() for waiter in session.parked.values())
        return [waiter for waiter in parked if waiter.object_id in object_ids]

    def has_grants(self, session: Session) -> bool:
        """Return whether a session holds anything, also in a frozen group."""
        if session.holdings:
            return True
        for group in self.frozen_with_holders:
            if group.objects and group.frozen is not None:
                holders = (scope.session for scope, _ in group.frozen.holdings)
                if session.id in holders:
                    return True
        return False

    def revocable_grants(self) -> Iterator[RevocableGrant]:
        """Yield the grants that a cancellation could still undo."""
        for session in self.sessions.values():
            for answer in session.answers.values():
                yield from answer.grants
        for grants in self.grants.values():
            yield from grants

    # Quarantines.

    def is_frozen(self, object_id: int) -> bool:
        """Return whether an object's group is frozen."""
        group = self.objects.group(object_id)
        return group is not None and group.frozen is not None

    def is_suspended(self, object_id: int) -> bool:
        """Return whether an object exists and is suspended."""
        record = self.objects.record(object_id)
        return record is not None and record.suspension is not None

    def note_holders(self, candidates: Iterable[Group]) -> None:
        """Update ``frozen_with_holders``: check its groups again, and add those of ``candidates`` that belong in it."""
        self.frozen_with_holders = [
            group
            for group in (*self.frozen_with_holders, *candidates)
            if group.codes and group.frozen and group.frozen.holdings  # A dissolved group has no codes.
        ]

    def frozen_holders(self) -> set[Scope]:
        """Return the scopes that hold something in a frozen group."""
        holders: set[Scope] = set()
        for group in self.frozen_with_holders:
            if group.frozen is not None:
                holders.update(scope for scope, _ in group.frozen.holdings)
        return holders

    # Differences between replicas.

    def modes_in(self, group: Group) -> set[Mode]:
        """Return the modes of a group's objects. Any method in the group may call any of them."""
        return {self.modes[object_id] for object_id in self.modes.keys() & group.objects.keys()}

    def is_known_to_differ(self, object_id: int) -> bool:
        """Return whether the status warns of an object, so that its differences are no faults."""
        return object_id in self.unrepaired or self.modes.get(object_id) is Mode.DRIFTING

    def forget_differences(self, object_id: int) -> None:
        """Forget how an object has differed from the leader's, because it is repaired, quarantined or deleted."""
        self.other_replies.pop(object_id, None)
        self.other_states.pop(object_id, None)

    # Snapshots.

    def to_stored(self, key_of: Callable[[Any], TargetKey]) -> StoredState:
        """Return the state, without its objects, in the form that a snapshot stores.

        Each reference to something inside an object, such as a waiter or a held lock, is replaced by its ``key_of``.
        """
        return StoredState(
            **_plain_fields(self),
            sessions=[_store_session(session, key_of) for session in self.sessions.values()],
            ended_sessions=self.ended_sessions.stored(),
            idle_sessions=list(self.ended_sessions.idle),
            keepers=self.keepers.stored(),
            keepers_jobs=self.keepers.jobs,
            timers=[(timer.deadline_ns or 0, key_of(timer)) for timer in self.timers.live()],
            grants=[(*call, list(map(key_of, grants))) for call, grants in self.grants.items()],
            keys=list(self.keys),
            waiting_keys=list(self.waiting_keys),
        )

    @classmethod
    def from_stored(cls, stored: StoredState, objects: ObjectTable) -> ReplicatedState:
        """Rebuild the state from the result of ``to_stored``.

        Each reference to something inside an object is a ``Stub`` until that object's group is loaded.
        """
        stubs: dict[TargetKey, Any] = {}

        def stub_of(key: TargetKey) -> Any:
            # A waiter is both in its session and among the timers, and must be one stub in both.
            if key not in stubs:
                stubs[key] = Stub(*key)
            return stubs[key]

        sessions = {session.id: _restore_session(session, stub_of) for session in stored.sessions}
        timers = Deadlines()
        for deadline_ns, key in stored.timers:
            timer = stub_of(key)
            timer.deadline_ns = deadline_ns
            timers.set(timer)
        ended = EndedSessions()
        ended_calls, has_forgotten = stored.ended_sessions
        ended.restore(ended_calls, has_forgotten=has_forgotten)
        ended.idle = dict.fromkeys(stored.idle_sessions)
        keepers = Keepers()
        keepers.restore(*stored.keepers, stored.keepers_jobs)
        n_parked_in = Counter(object_id for session in stored.sessions for object_id, _ in session.parked.values())
        keyed_objects = KeyedObjects(objects)
        arguments = ArgumentDecoder(objects, keyed_objects)
        guards = GuardEvaluator(objects, keyed_objects, arguments)
        state = cls(
            **_plain_fields(stored),
            objects=objects,
            guards=guards,
            keyed_objects=keyed_objects,
            arguments=arguments,
            constructors=Constructors(objects, keyed_objects, arguments),
            methods=MethodCaller(objects, keyed_objects, arguments, guards),
            sessions=sessions,
            ended_sessions=ended,
            keepers=keepers,
            timers=timers,
            grants={(session, seq): list(map(stub_of, keys)) for session, seq, keys in stored.grants},
            keys=KeyTable(stored.keys),
            waiting_keys=WaitingKeys(stored.waiting_keys),
            session_of_nonce={session.nonce: session.id for session in sessions.values()},
            n_parked=n_parked_in.total(),
            n_parked_in=n_parked_in,
            kept_bytes=sum(session.kept_bytes for session in sessions.values()),
            frozen_with_holders=[],
            unreadable={},
            may_have_timers=True,
        )
        state.note_holders(objects.groups())
        return state


def _plain_fields(state: _PlainState) -> dict[str, Any]:
    return {name: getattr(state, name) for name in _PlainState.__struct_fields__}


def _store_session(session: Session, key_of: Callable[[Any], TargetKey]) -> _StoredSession:
    return _StoredSession(
        id=session.id,
        nonce=session.nonce,
        ttl_ns=session.ttl_ns,
        description=session.description,
        last_slot=session.last_slot,
        answers={
            seq: (answer.outcome, answer.payload, list(map(key_of, answer.grants)))
            for seq, answer in session.answers.items()
        },
        acknowledged=session.acknowledged.ranges(),
        parked={seq: key_of(waiter) for seq, waiter in session.parked.items()},
        ended_tasks=list(session.ended_tasks),
        holdings={scope.task: list(map(key_of, held)) for scope, held in session.holdings.items()},
        shows_output=session.shows_output,
    )


def _restore_session(stored: _StoredSession, stub_of: Callable[[TargetKey], Any]) -> Session:
    session = Session(stored.id, stored.nonce, stored.ttl_ns, stored.description)
    session.last_slot = stored.last_slot
    session.acknowledged = Intervals(stored.acknowledged)
    for seq, (outcome, payload, grants) in stored.answers.items():
        session.keep(seq, Answer(outcome, payload, tuple(map(stub_of, grants))))
    session.parked = {seq: stub_of(key) for seq, key in stored.parked.items()}
    session.shows_output = stored.shows_output
    session.ended_tasks = dict.fromkeys(stored.ended_tasks)
    for task, held in stored.holdings.items():
        session.holdings[Scope(stored.id, task)] = dict.fromkeys(map(stub_of, held))
    return session
