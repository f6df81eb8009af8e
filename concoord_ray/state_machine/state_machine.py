"""The replicated state machine: execute decided batches in slot order, and produce the replies.

It is deterministic: the same slots give the same state, replies and wake-ups on every replica. Nothing here may read a
clock, the address of an object, or the order of a set.

Ensemble time moves only with a batch's stamp. Every deadline that the stamp has passed is handled, in order, before the
batch's own commands. So a timeout is an event in the log, with the same outcome everywhere; and a call that finds a
free permit is granted it, however short its timeout was. Only if thousands of deadlines are due at once, the later ones
are left to the next slots (``Batch.horizon_ns``).
"""

from __future__ import annotations

import sys
import zlib
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import islice
from typing import Any, get_args

from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.errors import (
    ConfigurationError,
    Diverged,
    OutcomeUnknown,
    Overloaded,
    ProtocolViolation,
)
from concoord_ray.paxos.log import NEVER
from concoord_ray.paxos.membership import Size
from concoord_ray.pickling.values import MissingCode
from concoord_ray.protocol.callers import Owner
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.clocks import TICK_NS, Clocks
from concoord_ray.protocol.commands import (
    AFTER_ENTRIES,
    BEFORE_ENTRIES,
    DEFERRED,
    LARGE_BYTES,
    NO_SLOT_AFTER,
    OUT_OF_ORDER,
    REFUSED,
    RULES_VERSION,
    Acknowledge,
    Batch,
    Call,
    Cancel,
    CloseSession,
    Command,
    Construct,
    Create,
    Delete,
    DiscardCalls,
    Ended,
    EndSession,
    EndTask,
    EndWait,
    Entry,
    ExpireSession,
    FaultKind,
    FaultRecord,
    Flush,
    Keep,
    LinkShards,
    ObjectInfo,
    OpenSession,
    Quarantine,
    Refusal,
    Reinstate,
    Resize,
    Resume,
    SetLease,
    Upgrade,
    decode_refusal,
    encode_message,
)
from concoord_ray.protocol.copy_chain import REPAIR_SLOT_BYTES, SMALL_COPY_BYTES, CopyPlan
from concoord_ray.protocol.decoding import decode_batch, decode_command, decode_large_command
from concoord_ray.protocol.execution_marker import MARKER, Marker
from concoord_ray.protocol.executor_results import Applied, Usage
from concoord_ray.protocol.fencing_tokens import LOST_TOKENS, token_floor
from concoord_ray.protocol.snapshots import SnapshotFailed, header
from concoord_ray.runtime.context import CallContext, ReadEffects, ReadOnlyEffects, Waiter
from concoord_ray.runtime.stack_and_memory_limits import even_stack
from concoord_ray.runtime.waiting import PARKED
from concoord_ray.state_machine import divergence_checks, snapshot
from concoord_ray.state_machine.async_calls import run_callbacks
from concoord_ray.state_machine.audit import AUDITED_COMMANDS, execute_audited
from concoord_ray.state_machine.calls import Calls, as_reply
from concoord_ray.state_machine.families import Families
from concoord_ray.state_machine.idempotent_calls import IdempotentCalls
from concoord_ray.state_machine.idle_keys import IdleKeys
from concoord_ray.state_machine.lifecycle import Lifecycle
from concoord_ray.state_machine.quarantine import CannotExecute, Quarantines, unreadable_fault
from concoord_ray.state_machine.quarantine_modes import freeze, keep_release
from concoord_ray.state_machine.reads import answer_read, uses_of_session
from concoord_ray.state_machine.replication_by_state import StateCopies
from concoord_ray.state_machine.state import ReplicatedState
from concoord_ray.state_machine.tables.answers import Answer, raised, refuse, run, value
from concoord_ray.state_machine.tables.group_data import saving
from concoord_ray.state_machine.tables.object_table import ObjectTable
from concoord_ray.state_machine.tables.sessions import Session

#: More fencing tokens than the calls in a full log can have drawn.
_TOKENS_IN_LOG = 1 << 24
#: How many recoveries the state remembers.
_RECOVERIES_KEPT = 100
#: How many of the large objects that wait for a repair are reported to the replica. No more fit into one slot.
_NEXT_REPAIRS = REPAIR_SLOT_BYTES // SMALL_COPY_BYTES

_OUT_OF_ORDER = Answer(REFUSED, encode_message(Refusal(OUT_OF_ORDER, "")))
_DEFERRED = Answer(REFUSED, encode_message(Refusal(DEFERRED, "")))

#: Executes a command, given its session and seq. Returns the answer, or None if the call is parked or answered already.
_CommandHandler = Callable[[Session, int, Any], "Answer | None"]


class StateMachine:
    """Executes the slots and reads of one ensemble, and takes and restores snapshots of its state."""

    def __init__(
        self,
        ensemble: str,
        config: Config | None = None,
        *,
        on_user_code: Callable[[CallContext], None] = lambda _: None,
    ) -> None:
        """Create a state machine with an empty state.

        ``on_user_code`` is called before each method, constructor, guard, timer and migration of a user's.
        """
        self._config = config = config or Config()
        self.calls = calls = Calls(ensemble, config, on_user_code)
        calls.callback_runner = run_callbacks
        self._quarantines = quarantines = Quarantines(calls, self._temporary)
        self._lifecycle = lifecycle = Lifecycle(calls, quarantines, config)
        self._families = Families(calls, quarantines, lifecycle)
        self._idle_keys = IdleKeys(calls, lifecycle, config)
        self._idempotent_calls = IdempotentCalls(calls, config, self._finish)
        self.copies = StateCopies(calls)
        #: While the unacknowledged answers of all sessions have fewer bytes than this, no session is over its limit.
        self._few_bytes = min(config.max_unacknowledged_bytes, config.max_kept_bytes)
        #: The sessions whose calls are refused in this slot.
        self._crowded: tuple[int, ...] = ()
        #: The last slot that this process has executed whose batch had the leader's time.
        self._stamped_slot = -1
        self._handlers: dict[type, _CommandHandler] = {
            **dict.fromkeys(get_args(Command), _refuse_other),
            Call: self._call,
            Cancel: lambda session, _seq, command: value(int(calls.cancel(session, command))),
            EndWait: lambda session, _seq, command: calls.end_wait(session, command.seq),
            Create: lifecycle.create,
            Construct: lifecycle.construct,
            LinkShards: lambda _session, _seq, command: lifecycle.link_shards(command),
            Upgrade: lambda _session, _seq, command: lifecycle.upgrade(command),
            Delete: lambda _session, _seq, command: lifecycle.delete(command),
            Ended: lambda _session, _seq, command: lifecycle.ended(command),
            Reinstate: lambda _session, _seq, command: lifecycle.reinstate(command),
            Resume: lambda _session, _seq, command: quarantines.resume(command.object_id),
            DiscardCalls: lambda _session, _seq, command: value(quarantines.discard_calls(command.object_id)),
            SetLease: self._set_lease,
            EndTask: self._end_task,
            CloseSession: self._close_session,
            EndSession: self._end_other_session,
            Resize: self._resize,
            Flush: self._flush,
        }
        self._handlers |= {kind: partial(execute_audited, calls, self._handlers[kind]) for kind in AUDITED_COMMANDS}

    @property
    def state(self) -> ReplicatedState:
        """The replicated state. ``restore`` replaces it by another."""
        return self.calls.state

    @property
    def next_slot(self) -> int:
        """The slot to execute next."""
        return self.calls.state.next_slot

    @property
    def objects(self) -> ObjectTable:
        """The replicated objects."""
        return self.calls.state.objects

    @property
    def quarantined(self) -> tuple[Quarantine, ...]:
        """The quarantined objects."""
        return self._quarantines.listed()

    def usage(self) -> Usage:
        """Return how near the state is to its limits. This looks at every session."""
        state = self.state
        config = self._config
        sessions = self.state.sessions.values()
        kept_bytes = state.kept_bytes * config.max_unacknowledged_bytes / config.max_kept_bytes  # It has its own limit.
        used = {
            "max_objects": len(state.objects),
            "max_idempotency_keys": len(state.keys) + len(state.waiting_keys),
            "max_parked_calls": state.n_parked,
            "max_guard_conditions": state.guards.most_conditions(),
            "max_unacknowledged_bytes": max([kept_bytes, *(each.kept_bytes for each in sessions)]),
            "max_sessions": len(sessions),
        }
        keys_until_ns = NEVER if state.waiting_keys else state.keys.last_used_ns + int(config.idempotency_ttl_s * 1e9)
        return Usage({name: count / getattr(config, name) for name, count in used.items()}, min(keys_until_ns, NEVER))

    # Slots.

    def apply(self, slot: int, batch_value: bytes) -> None:
        """Execute one slot. ``take_applied`` returns the results."""
        self.apply_batch(slot, decode_batch(batch_value))

    def apply_batch(
        self, slot: int, batch: Batch, fault_records: Sequence[FaultRecord] = (), plan: CopyPlan | None = None
    ) -> None:
        """Execute one decoded slot.

        ``fault_records`` must include every known record of a fault in this slot, whether that fault record is logged
        in this slot or in a later one. Without a ``plan`` no copy of a state is taken or made.

        Raises CannotExecute. After any exception the state is undefined.
        """
        calls = self.calls
        state = calls.state
        marker = calls.marker
        if slot != state.next_slot:
            raise Diverged(f"asked to execute slot {slot} when slot {state.next_slot} is next; this replica stops.")
        if batch.rules_version != RULES_VERSION:
            raise Diverged(f"slot {slot} was written by another release of concoord_ray, which alone can execute it.")
        marker.slot = slot
        marker.entry = BEFORE_ENTRIES
        marker.session = 0
        calls.draws = {}
        self._crowded = batch.crowded
        first_reply = len(calls.applied.replies)
        if state.modes or state.copied or batch.differences or (plan is not None and plan.copies):
            self.copies.begin_slot(batch, plan)
        self._read_header(slot, batch)
        recursion_limit = even_stack()
        try:
            if fault_records or batch.fault_records or state.quarantines.pending or state.unreadable:
                self._apply_with_fault_records(batch, [each for each in fault_records if each.slot == slot])
            else:
                if calls.may_have_timers and calls.fire_timers():
                    self._run_ready(None)
                for marker.entry, entry in enumerate(batch.entries):
                    self._apply_entry(entry)
                    state.lead_ns += TICK_NS
            if touched := calls.touched:
                marker.entry = AFTER_ENTRIES
                calls.touched = {}
                self._lifecycle.drop_as_new(touched)
                self._idle_keys.end_slot(touched, batch.applied_below)
                if calls.ready:  # The tasks of a deleted object clean up.
                    self._run_ready(None)
                calls.touched.clear()
        except MissingCode as error:
            raise CannotExecute(MARKER.position().fault(f"failed: {error}", is_missing_code=True)) from error
        finally:
            sys.setrecursionlimit(recursion_limit)
        if batch.stop_sign:
            state.stop_sign = batch.stop_sign
        state.next_slot = slot + 1
        for logged in batch.digests:
            divergence_checks.check(state, logged, calls.applied)
        samples_all = not state.next_slot % self._config.digest_interval_slots
        if samples_all or batch.compares or batch.examines:
            self._digest_states(batch, samples_all=samples_all)
        if plan is not None and (state.copied or plan.copies or plan.uncommitted or batch.repairs):
            marker.entry = AFTER_ENTRIES
            self.copies.end_slot(batch, plan, first_reply)

    def _read_header(self, slot: int, batch: Batch) -> None:
        """Take over the leader's fencing token, entropy and clocks."""
        state = self.calls.state
        if batch.last_token > state.last_token:
            # A new generation, or a fault record has skipped calls that drew tokens.
            state.last_token = batch.last_token
        if batch.entropy:
            state.entropy = batch.entropy
        if batch.wall_ns:  # No-ops and stop-signs have no stamp.
            self._stamped_slot = slot
            state.set_clocks(batch)

    def take_applied(self) -> Applied:
        """Return the results of the slots applied since the last call."""
        calls = self.calls
        state = calls.state
        applied = calls.applied
        calls.applied = Applied()
        applied.next_slot = state.next_slot
        applied.time_ns = state.time_ns
        applied.waiters = state.n_parked
        applied.last_token = state.last_token
        applied.wall_ns = state.wall_ns
        applied.compare_at_ns = state.compare_at_ns
        applied.uncompared_slot = state.uncompared_slot
        applied.last_copy = state.last_copy
        if calls.output.is_used:
            applied.output = calls.output.end_job()
        if state.other_states:
            applied.differences = divergence_checks.differences(state)
        if state.unrepaired:
            applied.unrepaired = tuple(islice(state.unrepaired.items(), _NEXT_REPAIRS))
        applied.unchecked_slot = next(iter(state.unchecked)) if state.unchecked else state.next_slot
        if calls.may_have_timers:
            applied.next_deadline_ns = state.timers.next_deadline_ns()
            applied.is_alarm_next, applied.horizon_ns = state.timers.is_alarm_next(), state.timers.horizon_ns()
            calls.may_have_timers = applied.next_deadline_ns is not None
        if state.size is not None:
            applied.size = state.size
            applied.resized_slot = state.resized_slot
        if state.kept_bytes >= self._few_bytes:
            applied.crowded = calls.crowded()
        return applied

    def _apply_with_fault_records(self, batch: Batch, fault_records: list[FaultRecord]) -> None:
        """Execute the slot of a fault, the slot that carries its fault record, or a slot between the two."""
        state = self.state
        quarantines = self._quarantines
        applied = self.calls.applied
        quarantines.begin_slot(batch, fault_records)
        if any(each.answered_below == state.next_slot > 0 for each in state.quarantines.pending):
            # Skipped calls may have drawn fencing tokens, which must not be issued again (Rule R19).
            state.last_token += _TOKENS_IN_LOG
        quarantines.enforce([each for each in fault_records if each.entry == BEFORE_ENTRIES], None)
        if state.unreadable:
            raise unreadable_fault(state)
        if self.calls.fire_timers() or fault_records:  # A suspension withdraws calls, which may make guards true.
            self._run_ready(None)
        for index, entry in enumerate(batch.entries):
            self.calls.marker.entry = index
            if at_entry := [each for each in fault_records if each.entry == index]:
                quarantines.enforce(at_entry, entry)
                self._run_ready(None)
            self._apply_entry(entry)
            state.lead_ns += TICK_NS
            quarantines.end_entry()
        self.calls.marker.entry = AFTER_ENTRIES
        quarantines.enforce([each for each in fault_records if each.entry == AFTER_ENTRIES], None)
        if batch.fault_records:
            applied.is_late |= quarantines.end_slot(batch.fault_records)
            applied.fault_records += batch.fault_records
        if fault_records or batch.fault_records:
            self._run_ready(None)
            applied.quarantined = self.quarantined

    def _digest_states(self, batch: Batch, *, samples_all: bool) -> None:
        """Digest states after a slot. Now and then, also forget what was noted of objects that are gone."""
        state = self.state
        self.calls.marker.entry = AFTER_ENTRIES
        state.keys.expire(state.time_ns, self._config.idempotency_ttl_s)  # Even if no more calls with keys come.
        with saving(self.calls):
            divergence_checks.digest_states(state, batch, self.calls.applied, samples_all=samples_all)
        if samples_all:
            state.other_replies = {each: it for each, it in state.other_replies.items() if state.objects.info(each)}

    def _apply_entry(self, entry: Entry) -> None:
        """Execute the command of an entry, unless its session shows that it was executed before (Rule R2)."""
        calls = self.calls
        state = calls.state
        session = state.sessions.get(entry.session)
        calls.marker.session = entry.session
        if session is not None:
            session.last_slot = state.next_slot
            if entry.acks and calls.acknowledge(session, entry.acks):
                self._run_ready(None)
            if entry.seq in session.answers or entry.seq in session.parked:
                reply = session.reply(entry.seq)
                if reply is not None:
                    calls.applied.replies.append(reply)
                return
            # An earlier call was refused as ``Busy``, or lost with its slot at a change of leader (Rule R8).
            if entry.after and not session.has_executed(entry.after):
                calls.reply_once(entry, _OUT_OF_ORDER)
                return
        try:
            command = (decode_command if len(entry.command) <= LARGE_BYTES else decode_large_command)(entry.command)
        except (ValueError, RecursionError) as error:  # ValueError: also msgspec's errors and broken UTF-8.
            refusal = refuse(ProtocolViolation(f"The command cannot be decoded: {error}"))
            if session is not None and entry.seq:
                calls.keep(session, entry.seq, refusal)
            else:
                calls.reply_once(entry, refusal)
            return
        if session is None:
            self._apply_without_session(entry, command)
        elif entry.seq < 1:
            text = f"A session numbers its commands from 1; this one has the number {entry.seq}."
            calls.reply_once(entry, refuse(ProtocolViolation(text)))
        # Nothing depends on the reply to an ``Acknowledge``, so that reply counts as acknowledged at once.
        elif type(command) is Acknowledge:
            state.kept_bytes -= session.acknowledge(((entry.seq, entry.seq),))
            calls.reply_once(entry, value(None))
        elif entry.seq in session.acknowledged:
            text = f"Call {entry.seq} was sent again after its reply had been acknowledged."
            calls.reply_once(entry, refuse(OutcomeUnknown(text)))
        else:
            self._execute(session, entry, command)

    def _apply_without_session(self, entry: Entry, command: Command) -> None:
        """Execute a command that needs no session. Refuse any other, since its session has ended (Rule R1)."""
        calls = self.calls
        if type(command) is OpenSession and entry.session == 0:
            calls.open_session(entry, command)
        elif type(command) is ExpireSession and entry.session == 0:
            calls.expire_session(entry, command)
            if command.seen_slot == NO_SLOT_AFTER:  # Otherwise the process may be alive, and use its objects again.
                self._lifecycle.process_ended(command.session)
            self._run_ready(None)
        elif type(command) is Keep and entry.session == 0:
            self._lifecycle.keep(command)
            if entry.seq:
                calls.reply_once(entry, value(None))
            self._run_ready(None)
        else:
            ended = self.state.ended_sessions
            calls.reply_once(entry, refuse(ended.error(entry.session, entry.seq), was_idle=entry.session in ended.idle))

    def _execute(self, session: Session, entry: Entry, command: Command) -> None:
        """Execute a command that is seen for the first time, and then the guarded calls that it has made ready."""
        calls = self.calls
        state = calls.state
        answer = None
        if getattr(command, "family_keys", None):
            command, answer = self._families.provide(session, entry.seq, command)
            if calls.ready:  # A constructor has started a task.
                self._run_ready(None)
        if answer is None and state.quarantines.pending:
            answer = self._quarantines.intercept(entry, command)
        if answer is None:
            answer = self._handlers[type(command)](session, entry.seq, command)
        if answer is not None:
            if entry.may_defer and type(command) is Call and _is_overloaded(answer):
                calls.reply_once(entry, _DEFERRED)  # A retry under a new seq would come after its caller's later calls.
            elif session.id in state.sessions:
                calls.keep(session, entry.seq, answer)
            else:  # The command has ended its own session.
                calls.reply_once(entry, answer)
        if session.ended_tasks and type(command) is Call:
            calls.after_method(session, entry.seq, Owner(session.id, command.owner).scope)
        if calls.ready or state.guards.has_waiting():
            self._run_ready(command.object_id if type(command) is Call else None)

    # Calls of methods.

    def _call(self, session: Session, seq: int, command: Call) -> Answer | None:
        calls = self.calls
        if session.id in self._crowded and not calls.state.objects.gives_back(command):
            return calls.refusal()
        if command.key is not None:
            return self._idempotent_calls.call(session, seq, command, command.key)
        may_be_read = command.family_keys or command.was_read
        if may_be_read and calls.state.objects.is_readonly(command.object_id, command.method):
            # It creates or keeps an object, or fills a cache.
            return self._idempotent_calls.read(session, seq, command)
        if calls.state.quarantines.cases and keep_release(calls, session.id, seq, command):
            return value(None)
        context = CallContext(calls, session.id, seq, command.owner, command.object_id, command)
        return self._finish(session, seq, command.object_id, command.method, calls.state.methods.call(context, command))

    def _run_ready(self, object_id: int | None) -> None:
        """Run the event loop's callbacks, and the waiting ``@when`` calls, until nothing is ready.

        ``object_id`` is the object that has changed, or None if any may have.
        """
        while True:
            if self.calls.ready:
                run_callbacks(self.calls)
            self._run_guarded(object_id)
            if not self.calls.ready:
                return

    def _run_guarded(self, object_id: int | None) -> None:
        """Run waiting ``@when`` calls until none has a guard that holds (Rule R18)."""
        state = self.calls.state
        affected = dict.fromkeys(state.guards.may_be_ready(object_id))
        while affected:
            first = next(iter(affected))
            ran = state.methods.run_ready(first, self._wake)
            if ran is None:
                del affected[first]
                continue
            waiter, method, result = ran
            self.calls.tick(waiter.object_id)
            session = state.sessions[waiter.session]
            answer = self._finish(session, waiter.seq, waiter.object_id, method, result)
            if answer is not None:
                self.calls.keep(session, waiter.seq, answer)
            if session.ended_tasks:
                self.calls.after_method(session, waiter.seq, waiter.owner.scope)
            affected.update(dict.fromkeys(state.guards.may_be_ready(first)))

    def _wake(self, waiter: Waiter) -> CallContext:
        calls = self.calls
        calls.unpark(calls.state.sessions[waiter.session], waiter.seq)
        calls.tick(waiter.object_id)
        return CallContext(calls, waiter.session, waiter.seq, waiter.owner.name, waiter.object_id, waiter.owner)

    def _finish(self, session: Session, seq: int, object_id: int, method: str, result: Any) -> Answer | None:
        """Return the answer to a call whose method has run, or None if the call is parked or answered already."""
        state = self.calls.state
        if seq in session.answers:
            state.grants.pop((session.id, seq), None)
            return None  # The call parked, and its own method then woke it, which stored the answer.
        if result is PARKED:
            self.calls.note_reply(object_id, method, None)
            if seq in session.parked:
                return None
            return raised(RuntimeError(f"{method} returned PARKED, but nothing was parked by this call"))
        if seq in session.parked:
            self.calls.note_reply(object_id, method, None)
            self.calls.withdraw((session.parked[seq],))
            if type(result) is not Answer:
                text = f"{method} must return what the blocking operation returned, since its caller has to wait"
                return raised(RuntimeError(text))
        # Not isinstance: that would run code of the result's class, which may be a user's.
        answer = result if type(result) is Answer else state.methods.encode_result(object_id, result)
        if answer is result:
            self.calls.note_error(object_id, method, answer)
        self.calls.note_reply(object_id, method, answer, result)
        return answer

    # Commands about sessions and about the ensemble.

    def _set_lease(self, session: Session, _seq: int, command: SetLease) -> Answer:
        session.ttl_ns = command.ttl_ns
        self.calls.applied.opened.append((session.id, session.ttl_ns))
        return value(None)

    def _end_task(self, session: Session, _seq: int, command: EndTask) -> Answer:
        self.calls.end_task(session, command.task)
        return value(None)

    def _close_session(self, session: Session, _seq: int, _command: CloseSession) -> Answer:
        self.calls.end_session(session)
        self._lifecycle.process_ended(session.id)
        return value(None)

    def _end_other_session(self, _session: Session, _seq: int, command: EndSession) -> Answer:
        found = run(self.calls.own_context(), uses_of_session, (self.state, command.session, command.limit))
        if type(found) is Answer:
            return found
        self.calls.end_session(self.state.sessions[command.session])
        return value(found)

    def _flush(self, _session: Session, _seq: int, _command: Flush) -> Answer:
        slot = self.calls.applied.flushed_slot = self.next_slot + 1
        return value(slot)

    def _resize(self, _session: Session, _seq: int, command: Resize) -> Answer:
        state = self.state
        size = state.size or Size(self._config.acceptors, self._config.replicas)
        size = Size(
            size.acceptors if command.acceptors is None else command.acceptors,
            size.replicas if command.replicas is None else command.replicas,
        )
        if min(size) < 1:
            text = f"{size.acceptors} acceptors and {size.replicas} replicas: an ensemble needs one of each."
            return refuse(ConfigurationError(text))
        state.size = size
        state.resized_slot = state.next_slot
        return value((state.resized_slot, *size))

    # Reads.

    def read(self, entry: Entry, since_slot: int = -1) -> Reply | None:
        """Answer a read from the applied state, without changing it. Returns None if the read has to run again later.

        That happens if the read asks for the time, and no slot from ``since_slot`` on has set the time yet. It also
        happens while objects are ``unreadable``: the next slot leads to a fault record about them.
        """
        state = self.calls.state
        if state.unreadable:
            return None
        try:
            command = (decode_command if len(entry.command) <= LARGE_BYTES else decode_large_command)(entry.command)
        except (ValueError, RecursionError) as error:  # ValueError: also msgspec's errors and broken UTF-8.
            return as_reply(entry, refuse(ProtocolViolation(f"The read cannot be decoded: {error}")))
        if type(command) is Call and command.family_keys:
            if not all(map(self._idle_keys.may_read, command.family_keys)):  # The client then sends it through the log.
                return as_reply(entry, refuse(ProtocolViolation("Only the log creates a key's object, or keeps it.")))
            command = replace(command, object_id=state.keyed_objects.target_of(command))
        effects: ReadOnlyEffects
        if type(command) is Call and state.objects.is_readonly(command.object_id, command.method):
            effects = ReadEffects(self.calls, is_in_log=False)
            context = CallContext(effects, entry.session, entry.seq, command.owner, command.object_id)
            try:
                result = state.methods.call(context, command)
            except MissingCode as error:
                result = raised(ModuleNotFoundError(str(error)))
            if effects.needs_log:  # The client then sends it through the log.
                result = refuse(ProtocolViolation(f"{command.method} fills a cache, which a read cannot do."))
        else:
            effects = ReadOnlyEffects(self.calls, is_in_log=False)
            context = CallContext(effects, entry.session, entry.seq, "", 0)
            result = run(context, answer_read, (state, command))
        reply = None
        if not effects.saw_time or self._stamped_slot >= since_slot:
            answer = result if type(result) is Answer else state.methods.encode_result(context.object_id, result)
            reply = as_reply(entry, answer)
        return self._with_output(reply) if self.calls.output.is_used else reply

    def _with_output(self, reply: Reply | None) -> Reply | None:
        """Add a read's output to its reply. A read that is put off or refused runs again, so its output is dropped."""
        if reply is not None and reply.outcome is not REFUSED:
            reply = replace(reply, output=self.calls.output.take(reply.session, reply.seq))
        self.calls.output.end_job()
        return reply

    # Snapshots.

    def save(self, extra: bytes = b"", omit: Sequence[FaultRecord] = ()) -> snapshot.Written:
        """Return a snapshot of the state, for ``restore``, with ``extra`` in its header. Call it between two slots.

        A group that cannot be pickled, or that a fault in ``omit`` blames, has a gap in the snapshot.
        """
        return snapshot.write(self.state, self.calls, extra, omit)

    def snapshot(self, extra: bytes = b"") -> ChunkedBytes:
        """Return the bytes of a snapshot. Raises SnapshotFailed if a group that is not frozen cannot be pickled."""
        data, faults = self.save(extra)
        if faults and faults[0].kind is not FaultKind.CACHE:
            raise SnapshotFailed(str(faults[0]), faults[0].objects[0])
        return data

    def restore(self, data: bytes | ChunkedBytes, skip: Collection[int] = (), *, load: bool = True) -> None:
        """Replace the state by a snapshot of the same ensemble, as if every slot below it had been executed here.

        A group that cannot be loaded, or has an object in ``skip``, stays pickled and is listed in
        ``state.unreadable``. Without ``load`` all groups stay pickled, and the state machine is good only for taking
        another snapshot.

        ``take_applied`` then reports the snapshot's sessions as opened, and those that existed only here as ended.
        Raises SnapshotUnusable; the state is then unchanged.
        """
        calls = self.calls
        before = self.state
        state = snapshot.read(data, before.ensemble, calls)
        calls.state = state
        calls.may_have_timers = True
        calls.touched = {}
        calls.ready = []
        if load:  # Only now, so that a user's ``__setstate__`` sees the snapshot's time.
            snapshot.load(state, calls, skip)
        calls.applied.quarantined = self.quarantined
        calls.applied.digests = [each.digests for each in state.unchecked.values()]
        calls.applied.notes = divergence_checks.notes(state)
        calls.applied.opened.extend((session.id, session.ttl_ns) for session in state.sessions.values())
        calls.applied.ended.extend(session for session in before.sessions if session not in state.sessions)

    def moved_to(self, ensemble: str, generation: int = 0) -> bytes:
        """Rewrite this state for a start of ``ensemble``, without stop-sign and size, and return a snapshot of it.

        If ``ensemble`` is a different ensemble, no process can renew the sessions there, so their leases are set to 0.
        Handles of objects that were created after this state may still exist. So new objects get ids that begin at the
        new ``generation``, as fencing tokens do. A random gap sets them apart even if a wrong clock repeats it.
        """
        state = self.state
        if ensemble != state.ensemble:
            for session in state.sessions.values():
                session.ttl_ns = 0
            state.keepers.keep_all()
            gap = zlib.crc32(ensemble.encode()) % (LOST_TOKENS // 2)
            state.objects.next_id = max(state.objects.next_id, token_floor(generation)) + gap
            state.last_token += LOST_TOKENS
            state.kept_until_ns = dict(
                [*state.kept_until_ns.items(), (state.ensemble, state.wall_ns)][-_RECOVERIES_KEPT:]
            )
        state.keys.move(state.ensemble, ensemble)
        state.ensemble = ensemble
        state.stop_sign = b""
        state.size = None
        state.resized_slot = -1
        return bytes(self.snapshot())

    def reinstatement(self, info: ObjectInfo, name: str, ensemble: str) -> Reinstate:
        """Return the command that adds a copy of an object, and of its group, to the state of ``ensemble``.

        The object's copy is called ``name``. The object must not be quarantined. Its group is frozen here afterwards.
        A family is copied with the objects for its keys.
        """
        groups = {
            record.group: record.info.object_id for record in self.state.keyed_objects.with_members(info.object_id)
        }
        for object_id in groups.values():
            freeze(self.calls, object_id, value(None))
        calls = self.calls
        clocks = None if ensemble == self.state.ensemble else Clocks(calls.time_ns, calls.expiry_time_ns)
        exported = snapshot.exported(list(groups), self.objects, calls)
        members = {object_id for group in groups for object_id in group.objects}
        modes = {object_id: int(mode) for object_id, mode in self.state.modes.items() if object_id in members}
        return Reinstate(name, info.object_id, exported, clocks, modes=modes)

    def _temporary(self, data: bytes, skip: Collection[int]) -> StateMachine:
        """Return a second state machine, restored from a snapshot, in which ``Quarantines`` replays an incident."""
        temporary = StateMachine(header(data).ensemble, self._config, on_user_code=self.calls.on_user_code)
        # The temporary machine replays old slots. It gets a marker of its own, so that a fault in the replay is blamed
        # on the entry that the real state machine is executing.
        temporary.calls.marker = Marker()
        temporary.restore(data, skip)
        return temporary


def _is_overloaded(answer: Answer) -> bool:
    return answer.outcome is REFUSED and decode_refusal(answer.payload).error == Overloaded.__name__


def _refuse_other(_session: Session, _seq: int, command: Command) -> Answer:
    return refuse(ProtocolViolation(f"{type(command).__name__} is not a command for the log."))
