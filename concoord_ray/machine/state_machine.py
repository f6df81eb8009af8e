"""The replicated state machine: execute decided batches in slot order, and produce the replies.

Deterministic: the same slots give the same state, replies and wake-ups on every replica. Nothing here may read a clock,
the address of an object, or the order of a set.

Ensemble time moves only with a batch's stamp. Then every deadline that it passed is handled, in order, before the
batch's own commands: so a timeout is a logged event with one outcome, and a permit that is free when a call arrives is
granted however short the call's timeout was.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from concoord_ray.config import Config
from concoord_ray.errors import (
    ConfigurationError,
    Diverged,
    NoSuchObject,
    ObjectExists,
    OutcomeUnknown,
    Overloaded,
    ProtocolViolation,
)
from concoord_ray.machine import snapshot
from concoord_ray.machine.quarantine import CannotExecute, Quarantines, unreadable_fault
from concoord_ray.machine.replies import GENERATION_SHIFT, Calls, as_reply
from concoord_ray.machine.reply_digests import ReplyDigests, reply_digest
from concoord_ray.paxos.membership import Size
from concoord_ray.pickling.digest import digest
from concoord_ray.pickling.exceptions import error_text
from concoord_ray.pickling.values import MissingCode
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import (
    AFTER_ENTRIES,
    BEFORE_ENTRIES,
    NO_SLOT_AFTER,
    PLAIN,
    Acknowledge,
    Batch,
    Call,
    Cancel,
    CloseSession,
    Command,
    Construct,
    Create,
    Delete,
    DescribeObject,
    DiscardCalls,
    EndSession,
    EndTask,
    Entry,
    ExpireSession,
    Keep,
    Keeping,
    ListObjects,
    ListUses,
    Lookup,
    OpenSession,
    Outcome,
    Quarantine,
    Resize,
    Resume,
    SetLease,
    Upgrade,
    Verdict,
    decode_batch,
    decode_command,
    encode_message,
)
from concoord_ray.protocol.marker import MARKER, Marker, mark
from concoord_ray.protocol.messages import Reply
from concoord_ray.protocol.owners import Owner
from concoord_ray.protocol.reports import SessionUses, Uses
from concoord_ray.protocol.results import DigestReport, ObjectDigest
from concoord_ray.protocol.snapshots import SnapshotHeader, header
from concoord_ray.runtime.context import CallContext, ReadOnlyEffects, Waiter
from concoord_ray.runtime.introspection import told
from concoord_ray.runtime.limits import even_stack
from concoord_ray.runtime.timer import CallbackFailed
from concoord_ray.runtime.waiting import PARKED
from concoord_ray.store.sessions import Answer, Keepers, Session
from concoord_ray.store.table import ObjectTable, no_such, no_such_id, raised, refuse, run, value
from concoord_ray.store.upgrade import is_known
from concoord_ray.store.uses import uses

#: The attributes that a snapshot holds; the others begin anew with each slot, or are for ``take_applied``.
STATE = (
    "_objects",
    "_keepers",
    "time_ns",
    "wall_ns",
    "next_slot",
    "_sessions",
    "_ended",
    "_nonces",
    "_next_session",
    "_tokens",
    "_timers",
    "_parked",
    "_kept_bytes",
    "_grants",
    "_replies",
    "_checkpoint_slot",
    "size",
    "resized_slot",
    "stop_sign",
    "quarantine_state",
)

#: Maximum number of objects that a divergence check compares, and of nodes in each.
_DIGEST_OBJECTS = 64
_DIGEST_NODES = 500
#: More fencing tokens than the calls in a full log can have drawn.
_TOKENS_IN_LOG = 1 << 24
_ERROR_CHARACTERS = 300
_OUTCOME_BYTES = {outcome: bytes((outcome,)) for outcome in Outcome}


class StateMachine(Calls):
    """The replicated state of one ensemble: its calls and sessions, and its objects."""

    def __init__(self, ensemble: str, config: Config | None = None, *, generation: int = 0) -> None:
        """``generation`` is the time of the last recovery in seconds, or 0. Later ones have higher fencing tokens."""
        super().__init__(ensemble, config or Config(), generation)
        self._objects = ObjectTable(ensemble, self)
        self._keepers = Keepers()
        self._replies = ReplyDigests()
        #: The slot of the last divergence check.
        self._checkpoint_slot = 0
        #: The last slot with a stamp that was executed here.
        self._stamped_slot = -1
        self._quarantines = Quarantines(self)
        self._marker = MARKER
        #: Why objects could not be loaded by ``restore``, until they are frozen. No entry may execute before that.
        self.unreadable: dict[int, str] = {}

    @property
    def objects(self) -> ObjectTable:
        """The replicated objects."""
        return self._objects

    # The log.

    def apply(self, slot: int, batch_value: bytes) -> None:
        """Execute one slot. ``take_applied`` returns the results."""
        self.apply_batch(slot, decode_batch(batch_value))

    def apply_batch(self, slot: int, batch: Batch, verdicts: Sequence[Verdict] = ()) -> None:
        """Execute one decoded slot. ``verdicts`` must have those on it that this or any later known slot carries.

        Raises CannotExecute. After any exception the state is undefined.
        """
        if slot != self.next_slot:
            raise Diverged(f"asked to execute slot {slot} when slot {self.next_slot} is next; this replica stops.")
        marker = self._marker
        marker.slot, marker.entry = slot, BEFORE_ENTRIES
        self._draws, self._is_legacy = {}, batch.applied_below < 0
        if batch.last_token > self._tokens:  # A verdict has skipped calls that drew some.
            self._tokens = batch.last_token
        self._refusing = batch.crowded
        if batch.wall_ns:  # No-ops and stop-signs have no stamp.
            self._stamped_slot = slot
        if batch.stamp_ns > self.time_ns:
            self.time_ns = batch.stamp_ns
        if batch.wall_ns > self.wall_ns:
            self.wall_ns = batch.wall_ns
        recursion_limit = even_stack()
        try:
            if verdicts or batch.verdicts or self._quarantines.pending or self.unreadable:
                self._apply_with_verdicts(batch, [each for each in verdicts if each.slot == slot])
            else:
                if self._may_have_timers and self._fire_timers():
                    self._run_ready(None)
                for marker.entry, entry in enumerate(batch.entries):
                    self._apply_entry(entry)
        except MissingCode as error:
            raise CannotExecute(MARKER.position().fault(f"failed: {error}", is_missing_code=True)) from error
        except CallbackFailed as error:
            raise CannotExecute(MARKER.position().fault(f"raised {told(error.__cause__ or error)}")) from error
        finally:
            sys.setrecursionlimit(recursion_limit)
        self.stop_sign = batch.stop_sign or self.stop_sign
        self.next_slot = slot + 1
        if self.next_slot - self._checkpoint_slot >= self._config.digest_interval_slots:
            self._digest_state()

    def _apply_with_verdicts(self, batch: Batch, verdicts: list[Verdict]) -> None:
        """Execute a slot between a fault and its verdict, both included."""
        quarantines, applied = self._quarantines, self._applied
        quarantines.begin_slot(batch, verdicts)
        if any(each.answered_below == self.next_slot > 0 for each in quarantines.pending):
            self._tokens += _TOKENS_IN_LOG  # Skipped calls may have drawn some, which must not repeat (Rule R19).
        quarantines.enforce([each for each in verdicts if each.entry == BEFORE_ENTRIES], None)
        if self.unreadable:
            raise unreadable_fault(self)
        if self._fire_timers():
            self._run_ready(None)
        for index, entry in enumerate(batch.entries):
            self._marker.entry = index
            quarantines.enforce([each for each in verdicts if each.entry == index], entry)
            self._apply_entry(entry)
        quarantines.enforce([each for each in verdicts if each.entry == AFTER_ENTRIES], None)
        if batch.verdicts:
            applied.is_late |= quarantines.end_slot(batch.verdicts)
            applied.verdicts += batch.verdicts
        if verdicts or batch.verdicts:
            applied.quarantined = self.quarantined

    def _digest_state(self) -> None:
        """Digest the state at this slot. Other replicas must reach the same digest at the same slot."""
        slot = self.next_slot
        self._marker.entry = AFTER_ENTRIES
        objects = []
        for info, instance in self._objects.instances(slot, _DIGEST_OBJECTS):
            mark(info.object_id, "__getstate__")
            found = digest(instance, budget=_DIGEST_NODES, seed=slot)
            objects.append(ObjectDigest(info.object_id, info.class_name, found))
        rest = (self.time_ns, self.wall_ns, self._tokens, self._next_session, self._parked, len(self._sessions))
        replies = self._replies.take()
        report = DigestReport(slot, self._checkpoint_slot, tuple(objects), replies, digest(rest, budget=100, seed=slot))
        self._applied.digests.append(report)
        self._checkpoint_slot = slot

    def _apply_entry(self, entry: Entry) -> None:
        session = self._sessions.get(entry.session)
        if session is not None:
            session.last_slot = self.next_slot
            if entry.acks and self._acknowledge(session, entry.acks):
                self._run_ready(None)
            if entry.seq in session.answers or entry.seq in session.parked:
                reply = session.reply(entry.seq)
                if reply is not None:
                    self._applied.replies.append(reply)
                return
        try:
            command = decode_command(entry.command)
        except (ValueError, RecursionError) as error:  # ValueError: also msgspec's errors and broken UTF-8.
            self._reply(entry, session, refuse(ProtocolViolation(f"The command cannot be decoded: {error}")))
            return
        if session is None:
            self._apply_outside(entry, command)
        elif entry.seq < 1:
            text = f"A session numbers its commands from 1; this one has the number {entry.seq}."
            self._applied.replies.append(as_reply(entry, refuse(ProtocolViolation(text))))
        elif type(command) is Acknowledge:
            # The reply is not kept, since nothing depends on it.
            self._kept_bytes -= session.acknowledge(((entry.seq, entry.seq),))
            self._applied.replies.append(as_reply(entry, value(None)))
        elif entry.seq in session.acknowledged:
            text = f"Call {entry.seq} was sent again after its reply had been acknowledged."
            self._applied.replies.append(as_reply(entry, refuse(OutcomeUnknown(text))))
        else:
            answer = self._execute(session, entry, command)
            if answer is not None:
                self._reply(entry, session, answer)
            if session.ended_tasks and isinstance(command, Call):
                task = Owner(session.id, command.owner).scope.task
                if task in session.ended_tasks:
                    self._end_task(session, task)
            if self._objects.has_waiting():
                self._run_ready(command.object_id if isinstance(command, Call) else None)

    def _apply_outside(self, entry: Entry, command: Command) -> None:
        """Execute a command that needs no session. Refuse any other: its session has ended."""
        if isinstance(command, OpenSession) and entry.session == 0:
            self._open(entry, command)
        elif isinstance(command, ExpireSession) and entry.session == 0:
            self._expire(entry, command)
            if command.seen_slot == NO_SLOT_AFTER:  # Else the process may be alive, and return for its objects.
                self._collect(self._keepers.end(command.session))
            self._run_ready(None)
        elif isinstance(command, Keep) and entry.session == 0:
            self._keep_objects(command)
            if entry.seq:
                self._reply(entry, None, value(None))
            self._run_ready(None)
        else:
            error = self._ended.error(entry.session, entry.seq)
            self._reply(entry, None, refuse(error, was_idle=entry.session in self._ended.idle))

    def _run_ready(self, object_id: int | None) -> None:
        """Run the guarded calls that a command has made ready, until no guard of a waiting call holds."""
        affected = dict.fromkeys(self._objects.may_be_ready(object_id))
        while affected:
            first = next(iter(affected))
            ran = self._objects.run_ready(first, self._resume)
            if ran is None:
                del affected[first]
                continue
            waiter, method, result = ran
            session = self._sessions[waiter.session]
            answer = self._finish(session, waiter.seq, waiter.object_id, method, result)
            if answer is not None:
                self._keep(session, waiter.seq, answer)
            affected.update(dict.fromkeys(self._objects.may_be_ready(first)))

    def _resume(self, waiter: Waiter) -> CallContext:
        self._unpark(self._sessions[waiter.session], waiter.seq)
        return CallContext(self, waiter.session, waiter.seq, waiter.owner.name, waiter.object_id)

    def _execute(self, session: Session, entry: Entry, command: Command) -> Answer | None:
        """Execute a command seen for the first time. Returns None if its call is parked."""
        if self._quarantines.pending and (answer := self._quarantines.intercept(command)) is not None:
            return answer
        if isinstance(command, Call):
            if session.id in self._refusing and not self._objects.gives_back(command):
                return self._refusal()
            context = CallContext(self, session.id, entry.seq, command.owner, command.object_id)
            result = self._objects.call(context, command)
            return self._finish(session, entry.seq, command.object_id, command.method, result)
        if isinstance(command, Create):
            object_id, method = self._objects.next_id, f"{command.class_name}.__init__"
            mark(object_id, method)
            answer = self._create(session, entry, command)
            if not self._is_legacy:  # Each takes an id, so that no outcome in a replay shifts those of later objects.
                self._objects.next_id = object_id + 1
            self._note_code()
            return self._note_error(object_id, method, answer)
        if isinstance(command, Delete):
            if self._delete((command.object_id,)):
                self._collect((command.object_id,))
                return value(None)
            text = f"The object with id {command.object_id} does not exist, or was deleted already."
            return refuse(NoSuchObject(text))
        if isinstance(command, Construct):
            return self._note_error(command.object_id, "__init__", self._construct(session, entry, command))
        if isinstance(command, Upgrade):
            return self._note_error(command.object_id, "the upgrade", self._upgrade(command))
        if isinstance(command, Resume):
            return self._resume_object(command)
        if isinstance(command, DiscardCalls):
            return value(self._quarantines.discard_calls(command.object_id))
        if isinstance(command, Cancel):
            return value(int(self._cancel(session, command)))
        if isinstance(command, CloseSession):
            self._end(session)
            self._collect(self._keepers.end(session.id))
            return value(None)
        if isinstance(command, SetLease):
            session.ttl_ns = command.ttl_ns
            self._applied.opened.append((session.id, session.ttl_ns))
            return value(None)
        if isinstance(command, EndTask):
            self._end_task(session, command.task)
            return value(None)
        if isinstance(command, Resize):
            return self._resize(command)
        if isinstance(command, EndSession):
            return self._end_other(command)
        return refuse(ProtocolViolation(f"{type(command).__name__} is not a command for the log."))

    def _finish(self, session: Session, seq: int, object_id: int, method: str, result: Any) -> Answer | None:
        """Return the answer to a call that has run, or None if it is parked or answered already."""
        waiter = session.parked.get(seq)
        if seq in session.answers:
            self._grants.pop((session.id, seq), None)
            return None  # It parked, and then woke itself, which answered it.
        if result is PARKED:
            if waiter is not None:
                return None
            return raised(RuntimeError(f"{method} returned PARKED, but nothing was parked by this call"))
        if waiter is not None:
            self._withdraw((waiter,))
            if type(result) is not Answer:
                text = f"{method} must return what the blocking operation returned, since its caller has to wait"
                return raised(RuntimeError(text))
        # Not isinstance: that would run code of the result's class, which may be a user's.
        answer = result if type(result) is Answer else self._objects.result(object_id, result)
        if answer.outcome is PLAIN:
            said = answer.payload
        elif answer is result:  # It was pickled already, and pickles of equal values differ: only the outcome counts.
            said = b""
            self._note_error(object_id, method, answer)
        else:
            said = reply_digest(answer.outcome, answer.payload, result, seed=self.next_slot)
        self._replies.add(self._objects.class_name(object_id), method, _OUTCOME_BYTES[answer.outcome] + said, object_id)
        return answer

    def _note_error(self, object_id: int, method: str, answer: Answer) -> Answer:
        """Report an answer that is an exception in ``Applied.raised``. Returns the answer."""
        if answer.outcome is Outcome.RAISED:
            error = error_text(answer.payload).rstrip().rpartition("\n")[2][:_ERROR_CHARACTERS]
            cause = f"returned when it was called, and raises when it is replayed: {error}"
            self._applied.raised.append(Verdict((object_id,), method, cause, self.next_slot, self._marker.entry, True))
        return answer

    def _create(self, session: Session, entry: Entry, command: Create) -> Answer:
        existing = None if command.name is None else self._objects.find(command.name)
        if existing is not None:
            other = self._objects.other_origin(existing.name or "", command.origin)
            if command.get_if_exists and other:
                text = f"The object called {command.name!r} is a {other}, not a {command.origin}. Use another name."
                return refuse(ObjectExists(text))
            if command.get_if_exists:
                return value(existing)
            text = f"An object called {command.name!r} exists. Use get_if_exists=True to share it, or another name."
            return refuse(ObjectExists(text))
        if len(self._objects) >= self._config.max_objects:
            text = (
                f"There are {len(self._objects)} objects in the ensemble, and max_objects is "
                f"{self._config.max_objects}. Delete some with concoord.delete(...)."
            )
            return refuse(Overloaded(text))
        context = CallContext(self, session.id, entry.seq, command.owner, 0)
        answer = self._objects.create(context, command)
        waiter = session.parked.get(entry.seq)
        if waiter is not None:
            self._withdraw((waiter,))
            self._objects.delete(context.object_id)
            self._cancel_timers_of(context.object_id)
            return raised(RuntimeError("a constructor cannot wait: the object that it waits in does not exist yet"))
        if command.name is None and answer.outcome is Outcome.VALUE:
            self._keepers.begin(session.id, context.object_id)
        elif answer.outcome is not Outcome.VALUE:
            self._cancel_timers_of(context.object_id)
            self._collect((context.object_id,))
        return answer

    def _note_code(self) -> None:
        self._has_user_code = any(code.stored.python for code in self._objects.library.codes.values())

    def _keep_objects(self, command: Keep) -> None:
        keepers, session, what = self._keepers, command.session, command.what
        holds = command.holds or keepers.kept_by(session)
        if what is Keeping.LETS_GO:
            self._collect(keepers.let_go(session, holds))
        elif what is Keeping.FOR_GOOD:
            keepers.forget([hold.object_id for hold in holds])
        elif what is Keeping.GOES_ON:
            keepers.move(command.last_session, session)
        else:
            keepers.add(session, holds, is_giving=what is Keeping.GIVES)

    def _collect(self, object_ids: Iterable[int]) -> None:
        """Delete what nothing keeps any more, now that these objects have lost their last handles or are deleted."""
        garbage: dict[int, None] = {}
        for object_id in object_ids:
            group = self._objects.group(object_id)
            if group is not None and object_id not in garbage and not self._quarantines.has_kept_calls(object_id):
                garbage.update(dict.fromkeys(self._objects.garbage(self._own_context(), group, self._keepers.is_kept)))
        self._delete(garbage)

    def _delete(self, object_ids: Collection[int]) -> bool:
        """Delete objects. Returns whether any of them existed."""
        deleted = set()
        for object_id in object_ids:
            mark(object_id, "__del__")
            if self._objects.delete(object_id):
                deleted.add(object_id)
        if deleted:
            self._tidy_quarantines()
            self._keepers.forget(deleted)
            self._turn_away(deleted, "The object was deleted while this call waited in it.")
            self._drop_alarms_of_deleted(len(deleted))
        return bool(deleted)

    def _construct(self, session: Session, entry: Entry, command: Construct) -> Answer:
        """Create a new object, and put it in the place of the existing one."""
        creation = self._objects.creation_again(command)
        if isinstance(creation, Answer):
            return creation
        mark(command.object_id, f"{creation.class_name}.__init__")
        answer = self._create(session, entry, creation)
        if answer.outcome is Outcome.VALUE:
            moved = self._objects.replace_by_last(command.object_id)
            self._keepers.forget((moved,))  # No object has this id now.
            self._turn_away((command.object_id,), "The object was constructed again while this call waited in it.")
            self._collect((moved,))
            return value(None)
        return answer

    def _upgrade(self, command: Upgrade) -> Answer:
        """Give an object another class, and thaw it. A repetition does nothing, but that the present class thaws."""
        self._quarantines.catch_up(command.object_id)
        record = self._objects.record(command.object_id)
        if record is None:
            return no_such_id(command.object_id)
        is_present = command.about.class_id == record.info.about.class_id
        if not is_known(record, command) or (is_present and record.group.frozen is not None):
            error = self._objects.upgrade(self._own_context(), record, command)
            if error is not None:
                return error
            self._attach(record.group)
            self._tidy_quarantines()
        return value(record.info)

    def _turn_away(self, object_ids: Collection[int], why: str) -> None:
        """Fail the calls that wait in these objects with ``NoSuchObject``."""
        if self._parked_in.keys().isdisjoint(object_ids):
            return
        gone, sessions = refuse(NoSuchObject(why)), self._sessions
        waiters = [w for session in sessions.values() for w in session.parked.values() if w.object_id in object_ids]
        self._withdraw(waiters)
        for waiter in waiters:
            self._keep(sessions[waiter.session], waiter.seq, gone)

    def _end_other(self, command: EndSession) -> Answer:
        found = run(self._own_context(), lambda: self._uses_of(command.session, command.limit))
        if type(found) is Answer:
            return found
        self._end(self._sessions[command.session])
        return value(found)

    def _resize(self, command: Resize) -> Answer:
        size = self.size or Size(self._config.acceptors, self._config.replicas)
        size = Size(
            size.acceptors if command.acceptors is None else command.acceptors,
            size.replicas if command.replicas is None else command.replicas,
        )
        if min(size) < 1:
            text = f"{size.acceptors} acceptors and {size.replicas} replicas: an ensemble needs one of each."
            return refuse(ConfigurationError(text))
        self.size, self.resized_slot = size, self.next_slot
        return value((self.resized_slot, *size))

    # Quarantines, and the frozen groups behind them.

    @property
    def quarantined(self) -> tuple[Quarantine, ...]:
        """The quarantined objects."""
        return self._quarantines.listed()

    @property
    def quarantine_state(self) -> bytes:
        """The quarantines, as a snapshot has them."""
        return self._quarantines.stored()

    def _resume_object(self, command: Resume) -> Answer:
        if self._objects.info(command.object_id) is None:
            return no_such_id(command.object_id)
        self._quarantines.resume(command.object_id)
        self._tidy_quarantines()
        return value(None)

    def _tidy_quarantines(self) -> None:
        if self._quarantines.tidy():
            self._applied.quarantined = self.quarantined

    def scratch(self, data: bytes, skip: Collection[int]) -> StateMachine:
        """Return another executor, restored from a snapshot. Its faults are those of this one's present entry."""
        other = StateMachine(header(data).ensemble, self._config)
        other._marker = Marker()
        other.restore(data, skip)
        return other

    def freeze(self, object_id: int, answer: Answer) -> None:
        """Detach an object's group, and run none of its code. Its parked calls, and every later use, get ``answer``.

        A group that is frozen already only gets the new answer. Does nothing if there is no such group.
        """
        group = self._objects.group(object_id)
        if group is None:
            return
        for member in group.members:
            self.unreadable.pop(member, None)
        if group.frozen is None:
            self._detach(group, answer)
        else:
            group.frozen.outcome, group.frozen.payload = answer.outcome, answer.payload

    def is_frozen(self, object_id: int) -> bool:
        """Return whether an object's group is frozen."""
        group = self._objects.group(object_id)
        return group is not None and group.frozen is not None

    def thaw(self, object_id: int) -> None:
        """Attach an object's group again, if it is frozen. Raises, and changes nothing, if it cannot be loaded."""
        group = self._objects.group(object_id)
        if group is not None and group.frozen is not None:
            mark(object_id, "__setstate__")
            self._objects.load(group)
            self._attach(group)

    def adopt(self, other: StateMachine, object_id: int) -> None:
        """Replace an object's frozen group by a copy of another executor's, which may have merged it with more.

        Raises SnapshotFailed if that cannot be pickled, and ValueError if it would replace a group that is not frozen,
        or a part of one. Nothing has changed then.
        """
        theirs = other._objects.group(object_id)
        if theirs is None or theirs.frozen is None or self._objects.record(object_id) is None:
            raise ValueError(f"object {object_id} is not frozen in both executors")
        for mine in {record.group for each in theirs.members if (record := self._objects.record(each))}:
            if mine.frozen is None or not mine.members.keys() <= theirs.members.keys():
                raise ValueError(f"the objects {list(theirs.members)} cannot replace {list(mine.members)}")
        group = snapshot.copy_of(theirs, other._objects, other)
        self._objects.replace_group(group)
        self._note_holders([group])

    # Snapshots.

    def snapshot(self, extra: bytes = b"", omit: Collection[int] = ()) -> ChunkedBytes:
        """Return a snapshot of the state, for ``restore``, with ``extra`` in its header. Call it between two slots.

        Loaded groups with a member in ``omit`` are written without their data. Raises SnapshotFailed, which names an
        object, if another group contains something that cannot be pickled.
        """
        head = SnapshotHeader(self._ensemble, self.next_slot, extra)
        try:
            return snapshot.write(head, {name: getattr(self, name) for name in STATE}, self, omit)
        finally:
            mark(0, "")

    def restore(self, data: bytes | ChunkedBytes, skip: Collection[int] = (), *, load: bool = True) -> None:
        """Replace the state by a snapshot of the same ensemble, as if every slot below it had been executed here.

        Groups that cannot be loaded, or have a member in ``skip``, keep their bytes and are listed in ``unreadable``.
        Without ``load`` all keep their bytes, and the executor is good only for another snapshot.

        ``take_applied`` then reports the snapshot's sessions as opened, and those that existed only here as ended.
        Raises SnapshotUnusable; the state is then unchanged.
        """
        try:
            state = snapshot.read(data, self._ensemble, self)
            self.unreadable = snapshot.load(state, self, skip) if load else {}
        finally:
            mark(0, "")
        before = self._sessions
        self._quarantines = Quarantines(self, state.pop("quarantine_state"))
        vars(self).update(state)
        self._applied.quarantined = self.quarantined
        self._parked_in = Counter(w.object_id for each in self._sessions.values() for w in each.parked.values())
        self._may_have_timers = True
        self._tokens = max(self._tokens, self._first_token)
        self._note_code()
        self._frozen_with_holders = []
        self._note_holders(self._objects.groups())
        self._applied.opened.extend((session.id, session.ttl_ns) for session in self._sessions.values())
        self._applied.ended.extend(session for session in before if session not in self._sessions)

    @property
    def generation(self) -> int:
        """The recovery that the highest fencing token so far belongs to."""
        return self._tokens >> GENERATION_SHIFT

    def moved_to(self, ensemble: str) -> bytes:
        """Return a snapshot from which another ensemble can start: this state, without view and size."""
        self._ensemble, self.stop_sign, self.size, self.resized_slot = ensemble, b"", None, -1
        return bytes(self.snapshot())

    # Reads.

    def read(self, entry: Entry, since_slot: int = -1) -> Reply | None:
        """Answer a read from the applied state, without changing it.

        Returns None if it asked for the time, which no slot from ``since_slot`` on has set yet: run it again later.
        So it does while objects are ``unreadable``: the next slot leads to a verdict on them.
        """
        if self.unreadable:
            return None
        try:
            command = decode_command(entry.command)
        except (ValueError, RecursionError) as error:  # ValueError: also msgspec's errors and broken UTF-8.
            return as_reply(entry, refuse(ProtocolViolation(f"The read cannot be decoded: {error}")))
        effects = ReadOnlyEffects(self)
        if type(command) is Call and self._objects.is_readonly(command.object_id, command.method):
            context = CallContext(effects, entry.session, entry.seq, command.owner, command.object_id)
            try:
                result = self._objects.call(context, command)
            except MissingCode as error:
                result = raised(ModuleNotFoundError(str(error)))
        else:
            context = CallContext(effects, entry.session, entry.seq, "", 0)
            result = run(context, self._look_up, (command,))
        if effects.saw_time and self._stamped_slot < since_slot:
            return None
        return as_reply(entry, result if type(result) is Answer else self._objects.result(context.object_id, result))

    def _look_up(self, command: Command) -> bytes | Answer:
        """Answer a read that is no call of a method."""
        if isinstance(command, Lookup) and command.stored_classes:
            return value(self._objects.stored_classes(command.object_id))
        if isinstance(command, Lookup) and command.object_id:
            info = self._objects.info(command.object_id)
            return no_such_id(command.object_id) if info is None else value(info)
        if isinstance(command, Lookup):
            info = self._objects.find(command.name)
            return no_such(command.name) if info is None else value(info)
        if isinstance(command, ListObjects):
            return value(self._objects.every() if command.unnamed else self._objects.named())
        if isinstance(command, ListUses):
            return self._uses(command)
        if isinstance(command, DescribeObject):
            return self._objects.describe(command, self._sessions.values())
        if isinstance(command, Call):
            text = (
                f"{command.method} is not @readonly, and was not executed. If the object was upgraded, get a new "
                f"handle with concoord.get."
            )
            return refuse(ProtocolViolation(text))
        return refuse(ProtocolViolation(f"{type(command).__name__} cannot be read outside the log."))

    def _uses(self, command: ListUses) -> bytes | Answer:
        if command.session:
            return self._uses_of(command.session, command.limit)
        sessions = self._sessions
        n_used, used = uses(sessions.values(), self._objects.info, command.limit)
        return encode_message(Uses(len(self._objects), len(sessions), self._parked, n_used, used))

    def _uses_of(self, session_id: int, limit: int) -> bytes | Answer:
        session = self._sessions.get(session_id)
        if session is None:
            text = f"There is no session {session_id}: it has ended, or never was. 'concoord ps' lists those in use."
            return refuse(ConfigurationError(text))
        n_used, used = uses((session,), self._objects.info, limit, session_id)
        return encode_message(SessionUses(session_id, session.description, len(session.parked), n_used, used))
