"""The calls and sessions of the state machine: answers, cancellations, timers, and the end of sessions and tasks.

Invariants:

- a call is in at most one of its session's ``parked`` and ``answers``;
- a waiter that is taken out of its queue is answered or withdrawn in the same step;
- what a scope holds is released before the scope is forgotten.
"""

from __future__ import annotations

import copy
import functools
import hashlib
import random
import zlib
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import islice
from typing import Any

from typing_extensions import override

from concoord_ray import coroutines
from concoord_ray.config import Config
from concoord_ray.errors import (
    CallCancelled,
    CallTimeout,
    OutcomeUnknown,
    Overloaded,
    ResultTooLarge,
)
from concoord_ray.pickling.exceptions import error_summary, error_text
from concoord_ray.pickling.state import by_identity, is_too_deep, named, size_of
from concoord_ray.protocol.callers import Scope
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.clocks import TICK_NS
from concoord_ray.protocol.commands import (
    NO_SLOT_AFTER,
    PLAIN,
    RAISES_IN_REPLAY,
    REFUSED,
    CallKey,
    Cancel,
    CancelResult,
    Entry,
    ExpireSession,
    FaultKind,
    FaultRecord,
    OpenSession,
    Outcome,
)
from concoord_ray.protocol.execution_marker import MARKER, mark
from concoord_ray.protocol.executor_results import Applied, Expiry
from concoord_ray.protocol.family_keys import IDLE_TTL
from concoord_ray.protocol.printed_text import Printed
from concoord_ray.protocol.reports import TimerFailure
from concoord_ray.runtime.context import Alarm, CallContext, Primitive, Waiter, current, entered
from concoord_ray.runtime.guards import has_run
from concoord_ray.runtime.safe_repr import memo_keeping
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory
from concoord_ray.runtime.timer import Timer
from concoord_ray.runtime.waiting import PARKED, Raised, Shared
from concoord_ray.state_machine.divergence_checks import may_differ, note_run, own_digests
from concoord_ray.state_machine.printed_text_buffer import OutputBuffer
from concoord_ray.state_machine.state import ReplicatedState, StoredState
from concoord_ray.state_machine.tables.answers import Answer, RevocableGrant, new_answer, raised, refuse, run, value
from concoord_ray.state_machine.tables.deadlines import ON_HOLD_NS
from concoord_ray.state_machine.tables.groups import Group, object_id_of
from concoord_ray.state_machine.tables.idempotency_keys import UsedKey, WaitingKey
from concoord_ray.state_machine.tables.inbound_references import InboundReferences
from concoord_ray.state_machine.tables.method_calls import loop_for
from concoord_ray.state_machine.tables.object_table import ObjectTable, TableEffects
from concoord_ray.state_machine.tables.sessions import Session, candidates

_CANCELLED = CallCancelled(
    "The call was cancelled: it did not run, or is no longer waiting, or its grant was released. What its method did "
    "before waiting remains in effect."
)
_TASK_ENDED = CallCancelled(
    "The call was cancelled, because the Ray task that made it has ended, and a task that has ended can hold no lock, "
    "permit or delivery. Make the call in the task or actor that is to hold it."
)
_TIMED_OUT = CallTimeout("The call timed out; it was cancelled, and had no effect: a retry is safe.")
_WAITS_NO_MORE = (
    "The call timed out; it is no longer waiting. A retry is safe if the method only waits, as acquire does: what it "
    "did before it began to wait remains in effect."
)


#: A session remembers this many of its Ray tasks that have ended.
_ENDED_TASKS = 1000

#: New calls are refused when too many results are unacknowledged, but calls that were already in flight are executed.
#: The result of such a call is dropped only if its session would exceed ``max_kept_bytes``, or all sessions together
#: would exceed this multiple of ``max_kept_bytes``.
_EXCESS = 2
#: A result below this size is never dropped because of ``max_kept_bytes``.
_SMALL_BYTES = 1 << 10

#: The maximum increase in the number of one object's timers within one slot. Timers that each set two more would
#: otherwise stop the ensemble, although no single callback exceeds ``method_timeout_s``.
_MAX_TIMER_GROWTH = 50_000
#: The timers of deleted objects are removed in bulk, when the number of all timers is at most this multiple of the
#: number of deletions since the last removal.
_TIMERS_PER_DELETION = 32

#: Maximum length of ``Batch.crowded``.
_MOST_CROWDED = 1000

#: The numbers from which ``new_ids`` draws. They have 16 digits, so a float or a JSON reader keeps them exactly.
_IDS = range(10**15, 9 * 10**15)
_IDS_PER_TOKEN = 1000

#: How much of a cached result is pickled, to find out whether a snapshot can hold it.
_TRIED_BYTES = 1 << 16

_ERROR_CHARACTERS = 300
#: A longer traceback of a timer's callback is cut to its last characters, this many of them.
_TRACEBACK_CHARACTERS = 4000
#: A timer's traceback is not logged if its object has had the same one within this time.
_LOG_AGAIN_S = 60.0


class Calls(TableEffects):
    """The calls and sessions of one ensemble. It implements ``Effects``, the interface that primitives use."""

    def __init__(self, ensemble: str, config: Config, on_user_code: Callable[[CallContext], None]) -> None:
        self.on_user_code = on_user_code
        #: Replaced when a snapshot is restored.
        self.state = ReplicatedState.from_stored(StoredState(ensemble=ensemble), ObjectTable(ensemble, self))
        #: The results of the slots that were executed since the replica last took them.
        self.applied = Applied()
        self.output = OutputBuffer(config)
        #: While an async method goes on after an ``await``: its parked call, which gets what it prints.
        self.resumed: Waiter | None = None
        #: The slot and entry that are being executed.
        self.marker = MARKER
        #: If False, no timer is set, so a slot can skip the check for due timers. That is so in most slots.
        self.may_have_timers = False
        #: Called in place of ``keep`` when a parked call that has an idempotency key is woken. ``IdempotentCalls`` sets
        #: it.
        self.keep_keyed: Callable[[WaitingKey, Answer], None]
        #: Stores the answer to a call that has used up an idempotency key. ``IdempotentCalls`` sets it too.
        self.store_keyed: Callable[[WaitingKey, CallKey, Answer], None]
        #: The callbacks of the event loop that ``async_calls`` has to run before the next command.
        self.ready: list[coroutines.Callback] = []
        #: The function of ``async_calls`` that does so. ``StateMachine`` sets it.
        self.callback_runner: Callable[[Calls], None]
        #: For this slot: how many random generators each object has asked for, by its id, and how many seeds were taken
        #: without a session, by entry and object.
        self.draws: dict[int | tuple[int, int], int] = {}
        #: The objects that may have become as new in this slot: keys that were called, and those whose hooks have run.
        self.touched: dict[int, None] = {}
        #: Whether a ``Delete`` has run since the executor has last collected its garbage.
        self.has_deleted = False
        #: For this slot, if any object may be copied: the object of each call that has stopped waiting; and by
        #: object id, the counter of fencing tokens before each draw, both here and in the leader's copy.
        self.woken: dict[tuple[int, int], int] = {}
        self.tokens: dict[int, list[int]] = {}
        self.logged_tokens: dict[int, list[int]] = {}
        self._config = config
        #: An answer below this size skips the size checks of ``_bounded``.
        self._small_bytes = min(_SMALL_BYTES, config.max_payload_bytes + 1)
        #: The number of objects deleted since their timers were last removed.
        self._deletions = 0

    # Answers.

    def reply_once(self, entry: Entry, answer: Answer) -> None:
        """Reply to an entry without keeping the answer for a retry."""
        self.applied.replies.append(as_reply(entry, answer))

    def keep(self, session: Session, seq: int, answer: Answer) -> None:
        """Reply to a call, and store the answer and the call's grants until the client acknowledges the reply."""
        state = self.state
        if len(answer.payload) >= self._small_bytes:
            answer = self._bounded(session, seq, answer)
        if state.grants and (grants := state.grants.pop((session.id, seq), ())):
            answer = new_answer((answer.outcome, answer.payload, tuple(grants), answer.output))
        if self.output.is_used:
            answer = answer._replace(output=answer.output or self.output.take(session.id, seq))
        state.kept_bytes += session.keep(seq, answer)
        self.applied.replies.append(Reply(session.id, seq, answer.outcome, answer.payload, answer.output))

    def acknowledge(self, session: Session, acks: tuple[tuple[int, int], ...]) -> bool:
        """Drop the answers that the client has received, and withdraw the parked calls that it has given up.

        A client acknowledges a parked call when nobody waits for it any more, so a grant to it would be lost. Returns
        whether a call was withdrawn.
        """
        self.state.kept_bytes -= session.acknowledge(acks)
        if not session.parked:
            return False
        parked = session.parked
        given_up: dict[int, Waiter] = {}
        for first, last in acks:
            for seq in candidates(parked, first, last):
                if seq in parked:
                    given_up[seq] = parked[seq]
        if not given_up:
            return False
        self.withdraw(given_up.values())
        for seq in given_up:
            self.give_back(self.state.grants.pop((session.id, seq), ()))
            told = refuse(_CANCELLED)
            self.applied.replies.append(Reply(session.id, seq, told.outcome, told.payload))
        return True

    def use_key(self, used: UsedKey) -> None:
        """Store an idempotency key. It keeps its object from being dropped, so look at that again when it expires."""
        self.state.keys.add(used)
        if self.state.keyed_objects.unused_instance(used.object_id) is not None:
            self.touch_later(used.object_id, int(self._config.idempotency_ttl_s * 1e9))

    def touch_later(self, object_id: int, delay_ns: int) -> None:
        """Set an alarm that does nothing but add an object to ``touched``."""
        reminder = Primitive()
        reminder.object_id = object_id
        self.state.timers.set(Alarm(reminder, self.state.time_ns + max(1, delay_ns)))
        self.state.objects.note_target(object_id)
        self.may_have_timers = True

    def note_error(self, object_id: int, method: str, answer: Answer, kind: FaultKind = FaultKind.OTHER) -> Answer:
        """Return the answer. If it is an exception, also report it in ``Applied.raised``, for the check of Rule R24."""
        if answer.outcome is Outcome.RAISED and not self.state.is_known_to_differ(object_id):
            error = error_summary(answer.payload)[:_ERROR_CHARACTERS]
            cause = f"{RAISES_IN_REPLAY}: {error}"
            slot = self.state.next_slot
            entry = self.marker.entry
            self.applied.raised.append(
                FaultRecord((object_id,), method, cause, slot, entry, kind, is_missing_code=True)
            )
        return answer

    def note_reply(self, object_id: int, method: str, answer: Answer | None, result: Any = None) -> None:
        """Digest the answer that a method has made from ``result``, or None if its call waits (Rule R25)."""
        state = self.state
        replies = state.unchecked.get(state.next_slot)
        if answer is not None and answer.outcome is REFUSED:
            return
        if replies is None or (object_id, method) not in replies.entries:
            record = state.objects.record(object_id)
            if record is None or not may_differ(record, method):
                return
            note_run(state, object_id, method, self.marker.entry)
            replies = own_digests(state, state.next_slot, self.applied)
            replies.entries[object_id, method] = self.marker.entry
        if answer is not None and answer.outcome is PLAIN:
            summary = answer.payload
        else:
            summary = replies.summary(state.objects, object_id, answer, result)
        digests = replies.digests.by_object
        digests[object_id] = zlib.crc32(summary, digests.get(object_id, 0))

    # Limits on unacknowledged answers. ``Batch.crowded`` names the sessions to refuse, so all replicas agree on them.

    def refusal(self) -> Answer:
        """Return the ``Overloaded`` refusal for a call whose session has too many unacknowledged results."""
        config = self._config
        text = (
            f"Too many results are kept that their callers have not acknowledged: for this process "
            f"(max_unacknowledged_bytes is {config.max_unacknowledged_bytes}) or for all processes together (the "
            f"limit, which grows with that setting, is {config.max_kept_bytes}). Keep fewer calls in flight, or "
            f"return smaller results. This call was not executed."
        )
        return refuse(Overloaded(text))

    def crowded(self) -> tuple[int, ...]:
        """Return the sessions whose next calls should be refused, because their unacknowledged answers are too large.

        Result sizes differ between replicas, so calls are refused only once the leader has put this list into
        ``Batch.crowded``.
        """
        config = self._config
        sessions = self.state.sessions
        limit = config.max_unacknowledged_bytes
        if self.state.kept_bytes >= config.max_kept_bytes:  # Refuse sessions that use over half of an equal share.
            limit = min(limit, config.max_kept_bytes // (2 * len(sessions)))
        crowded = (session.id for session in sessions.values() if session.kept_bytes > limit)
        return tuple(islice(crowded, _MOST_CROWDED))

    def _bounded(self, session: Session, seq: int, answer: Answer) -> Answer:
        """Return the answer, or a refusal if the result is too large to be sent or kept.

        Replicas may decide differently, since their pickles of one result can differ in size. That does no harm: every
        replica has executed the call, and the state does not depend on answers.
        """
        config = self._config
        size = len(answer.payload)
        kept_bytes = self.state.kept_bytes
        if size > config.max_payload_bytes:
            text = (
                f"Call {seq} was executed, and its changes stay, but its result is lost: it has {size} bytes, and at "
                f"most {config.max_payload_bytes} fit. Return less at a time, or raise max_frame_bytes with "
                f"concoord.restart(). Items that it took from a queue go back there."
            )
            return refuse(ResultTooLarge(text))
        if session.kept_bytes + size > config.max_kept_bytes or kept_bytes + size > _EXCESS * config.max_kept_bytes:
            text = (
                f"Call {seq} was executed, but its result of {size} bytes is not kept: there are {kept_bytes} "
                f"bytes of results already that their callers have not acknowledged. Keep fewer calls in flight, or "
                f"raise max_unacknowledged_bytes. Check the object before a retry."
            )
            return refuse(OutcomeUnknown(text))
        return answer

    # Sessions.

    def open_session(self, entry: Entry, command: OpenSession) -> None:
        """Open a session. The entry's seq is a nonce: a retry with the same nonce gets the same session's id."""
        state = self.state
        session_id = state.session_of_nonce.get(entry.seq)
        if session_id is None and len(state.sessions) >= self._config.max_sessions:
            text = (
                f"{len(state.sessions)} processes have a session in the ensemble, and max_sessions is "
                f"{self._config.max_sessions}. Wait until one exits, or start another ensemble."
            )
            self.reply_once(entry, refuse(Overloaded(text)))
            return
        if session_id is None:
            session_id = state.next_session
            state.next_session += 1
            session = Session(session_id, entry.seq, command.ttl_ns, command.description)
            session.last_slot = state.next_slot
            session.shows_output = command.shows_output
            state.sessions[session_id] = session
            state.session_of_nonce[entry.seq] = session_id
            self.applied.opened.append((session_id, command.ttl_ns))
        self.reply_once(entry, value(session_id))

    def expire_session(self, entry: Entry, command: ExpireSession) -> None:
        """End a session, unless it has an entry in a slot after ``command.seen_slot`` (Rule R3).

        The proposer of the command had not seen such an entry.
        """
        session = self.state.sessions.get(command.session)
        if session is not None and session.last_slot <= command.seen_slot:
            if not (session.parked or self.state.has_grants(session)):
                self.state.ended_sessions.idle[session.id] = None
            has_died = command.seen_slot == NO_SLOT_AFTER
            holds = sum(map(len, session.holdings.values()))
            self.applied.expired.append(Expiry(session.id, session.description, has_died, holds, len(session.parked)))
            self.end_session(session)
        if entry.seq:
            self.reply_once(entry, value(None))

    def end_session(self, session: Session) -> None:
        """End a session: withdraw its parked calls, and then release its locks and other grants.

        In the opposite order, a released lock could be granted to one of the session's own parked calls.
        """
        state = self.state
        scopes = list(session.holdings)
        self._tell_losing(session, scopes)
        state.ended_sessions.add(session)
        waiters = list(session.parked.values())
        self.withdraw(waiters, is_abandoned=True)
        for waiter in waiters:
            expired = refuse(state.ended_sessions.error(session.id, waiter.seq))
            self.applied.replies.append(Reply(session.id, waiter.seq, expired.outcome, expired.payload))
            state.grants.pop((session.id, waiter.seq), None)
        self._release(session, scopes)
        state.kept_bytes -= session.kept_bytes
        del state.sessions[session.id]
        del state.session_of_nonce[session.nonce]
        self.applied.ended.append(session.id)

    def end_task(self, session: Session, task: str) -> None:
        """End one Ray task of a live session: release what the task holds, and cancel its calls that wait to acquire.

        The task's other calls go on waiting, just as calls of a Ray actor outlive the task that made them (Rule R5).
        """
        session.ended_tasks[task] = None
        if len(session.ended_tasks) > _ENDED_TASKS:
            frozen = (group.frozen for group in self.state.frozen_with_holders)
            # Thawing a group releases what ended tasks held in it, so those tasks must be remembered until then.
            needed = {scope for each in frozen if each is not None for scope, _ in each.holdings}
            # An ended task must also be remembered while one of its calls waits for a ``@when`` guard.
            needed.update(waiter.owner.scope for waiter in session.parked.values() if not has_run(waiter))
            oldest = next((each for each in session.ended_tasks if Scope(session.id, each) not in needed), None)
            if oldest is not None:
                del session.ended_tasks[oldest]
        self._strip(session, Scope(session.id, task), session.parked.values())

    def after_method(self, session: Session, seq: int, scope: Scope) -> None:
        """Clean up after a method that has run for a Ray task which has already ended.

        Whatever the call has acquired is released. If the call waits to acquire something, it is cancelled.
        """
        if scope.task in session.ended_tasks:
            self._strip(session, scope, [session.parked[seq]] if seq in session.parked else [])

    def _strip(self, session: Session, scope: Scope, parked: Iterable[Waiter]) -> None:
        """Release what an ended task holds, and cancel its calls in ``parked`` that wait to acquire, say, a lock.

        The steps are in the same order as in ``end_session``.
        """
        own = [waiter for waiter in parked if waiter.owner.scope == scope]
        self._tell_losing(session, [scope])
        waiters = [waiter for waiter in own if self.waits(waiter) and waiter.primitive._would_hold(waiter)]
        self.withdraw(waiters)
        for waiter in waiters:
            self.keep(session, waiter.seq, refuse(_TASK_ENDED))
        self._release(session, [scope])

    def _tell_losing(self, session: Session, scopes: list[Scope]) -> None:
        with entered(self.own_context()):
            for scope in scopes:
                for primitive in list(session.holdings.get(scope, ())):
                    if self._may_run(primitive, "losing"):
                        primitive._losing(scope)

    def _release(self, session: Session, scopes: list[Scope]) -> None:
        with entered(self.own_context()):
            for scope in scopes:
                for primitive in session.holdings.pop(scope, ()):
                    if self._may_run(primitive, "release_scope"):
                        primitive._release_scope(scope)

    def cancel(self, session: Session, command: Cancel) -> CancelResult:
        """Cancel a call of a session, as far as that is still possible (Rule R7)."""
        seq = command.seq
        waiter = session.parked.get(seq)
        timeout = _TIMED_OUT
        if command.timed_out and waiter is not None and has_run(waiter):
            timeout = CallTimeout(f"{_WAITS_NO_MORE} {waiter.primitive._AFTER_CANCELLATION}".rstrip())
        told = refuse(timeout if command.timed_out else _CANCELLED)
        if waiter is not None:
            self.withdraw((waiter,))
            if not command.timed_out:
                self.give_back(self.state.grants.pop((session.id, seq), ()))
            self.keep(session, seq, told)
            return CancelResult.WITHDRAWN
        answer = session.answers.get(seq)
        if answer is not None and not command.timed_out and (answer.grants or self._void_frozen(session, seq)):
            self.give_back(answer.grants)
            self.keep(session, seq, told)
            return CancelResult.GIVEN_BACK
        if answer is None and seq not in session.acknowledged:
            self.keep(session, seq, told)  # A tombstone: if the call arrives later, it does not run.
            return CancelResult.WITHDRAWN
        return CancelResult.APPLIED

    def end_wait(self, session: Session, seq: int) -> Answer:
        """Make the parked call ``seq`` time out now, before its deadline. A call without a timeout goes on waiting."""
        waiter = session.parked.get(seq)
        if waiter is not None and waiter.deadline_ns is not None and self.state.objects.group(object_id_of(waiter)):
            waiter.deadline_ns = None
            with entered(self.own_context()):
                self._time_out(waiter)
        return value(None)

    def _void_frozen(self, session: Session, seq: int) -> bool:
        """Move a call's grants in a frozen group to ``Frozen.void_grants``, which are given back at the thaw.

        Returns whether the call had any such grants.
        """
        for group in dict.fromkeys(map(self.state.objects.group, self.state.quarantines.cases)):
            frozen = None if group is None else group.frozen
            if frozen is not None and (own := [each for each in frozen.grants if each[:2] == (session.id, seq)]):
                frozen.grants = [each for each in frozen.grants if each[:2] != (session.id, seq)]
                frozen.void_grants += (grant for _, _, grant in own)
                return True
        return False

    def give_back(self, grants: Sequence[RevocableGrant]) -> None:
        """Undo the grants of a call, the last first."""
        with entered(self.own_context()):
            for grant in reversed(grants):
                if self._may_run(grant.primitive, "give_back"):
                    grant.primitive._give_back(grant.detail)

    def withdraw(self, waiters: Collection[Waiter], *, is_abandoned: bool = False) -> None:
        """Unpark waiters and remove them from their queues. This does not answer their calls.

        All waiters are removed before any primitive's ``_gone`` hook is called. Otherwise that primitive might grant
        something to one of the waiters that are about to leave. ``is_abandoned`` means that their session has ended.
        """
        for waiter in waiters:
            self.unpark(self.state.sessions[waiter.session], waiter.seq)
            waiter.queue.remove(waiter)
        with entered(self.own_context()):
            for waiter in waiters:
                if self._may_run(waiter.primitive, "gone"):
                    hook = waiter.primitive._abandoned if is_abandoned else waiter.primitive._gone
                    hook(waiter)

    def _may_run(self, primitive: Primitive, hook: str) -> bool:
        """Return whether the group of a primitive still exists, so that one of its hooks may run.

        A hook may run user code, so this also sets the executor's marker to blame the primitive's object for any fault.
        """
        mark(primitive.object_id, f"{type(primitive).__name__}.{hook}", FaultKind.HOOK)
        self.touched[primitive.object_id] = None
        return self.state.objects.group(primitive.object_id) is not None

    def unpark(self, session: Session, seq: int) -> WaitingKey | None:
        """Record that a call does not wait any more, and return its idempotency key, if it has one.

        This does not take its waiter out of its queue.
        """
        state = self.state
        waiter = state.remove_parked(session, seq)
        waiter.deadline_ns = None
        if type(waiter) is Waiter:  # Else it is a stub of a group that is not loaded.
            self.applied.waited_s.append((state.time_ns - waiter.parked_at_ns) / 1e9)
        if state.rounds:  # The object has had this call until now.
            self.touched[waiter.object_id] = None
        if state.modes:
            self.woken[session.id, seq] = waiter.object_id
        return state.waiting_keys.pop(session.id, seq)

    def own_context(self) -> CallContext:
        """Return a context for code that the ensemble runs on its own behalf, such as a timer."""
        return CallContext(self, 0, 0, "", 0)

    # Timers.

    def fire_timers(self) -> bool:
        """Handle every alarm and call timeout that is due, up to the horizon. Returns whether there was one."""
        state = self.state
        fired = False
        growth: dict[int, int] = {}
        until_ns = state.time_ns if state.horizon_ns is None else min(state.time_ns, state.horizon_ns)
        while (due := state.timers.pop_due(until_ns)) is not None:
            # Skip the timer of a deleted object whose group is gone. After a restore such a timer is only a ``Stub``.
            if state.objects.group(object_id_of(due)) is None:
                continue
            fired = True
            with entered(self.own_context()):
                if isinstance(due, Alarm):
                    self._ring(due, growth)
                else:
                    self._time_out(due)
        return fired

    def _time_out(self, waiter: Waiter) -> None:
        mark(waiter.object_id, f"the timeout of {waiter.method}")
        self.touched[waiter.object_id] = None
        waiter.queue.remove(waiter)
        self.state.waiting_keys.pop(waiter.session, waiter.seq)  # The hook may wake another call with the same key.
        result = waiter.primitive._timed_out(waiter)
        if result is not PARKED:
            self.answer(waiter, result)

    def _ring(self, alarm: Alarm, growth: dict[int, int]) -> None:
        """Ring an alarm. Raises Overloaded if its object's timers have grown by over ``_MAX_TIMER_GROWTH``.

        ``growth`` has, by object id, the number of timers that alarms have set in this slot, minus the number of alarms
        that have rung.
        """
        object_id = object_id_of(alarm)
        before = self.state.timers.n_set
        if type(alarm.primitive) is Timer:
            record = self.state.objects.record(object_id)
            if record is not None and record.suspension is not None:
                alarm.deadline_ns = ON_HOLD_NS
                self.state.timers.set(alarm)
            else:
                self.touched[object_id] = None
                note_run(self.state, object_id, alarm.primitive._name.rpartition(".")[2], self.marker.entry)
                # The callback must not seem early to the call that has set the timer.
                self.tick(object_id, max(0, alarm.primitive._lead_ns - self.lead_ns(object_id)))
                with loop_for(record):
                    error = run(self.own_context(), alarm.primitive._rings, (alarm,))
                if error is not None:
                    self.report_error(object_id, alarm.primitive._name, error)
                self.tick(object_id)
        elif self._may_run(alarm.primitive, "rings"):
            alarm.primitive._rings(alarm)
        growth[object_id] = growth.get(object_id, 0) + self.state.timers.n_set - before - 1
        if growth[object_id] > _MAX_TIMER_GROWTH:
            raise Overloaded(f"its timers have grown in number by over {_MAX_TIMER_GROWTH} at once")

    def tick(self, object_id: int, by_ns: int = TICK_NS) -> None:
        """Move on the clocks that the code of an object's group reads, around code that has no entry of its own."""
        leads = self.state.group_leads_ns
        first = self._first_of_group(object_id)
        leads[first] = leads.get(first, 0) + by_ns

    def _first_of_group(self, object_id: int) -> int:
        group = self.state.objects.group(object_id)
        return object_id if group is None else next(iter(group.objects))

    def report_error(self, object_id: int, name: str, error: Answer) -> None:
        """Record the exception of a timer or a task for ``inspect``, logging and the metrics. No caller gets it."""
        self.note_error(object_id, name, error)
        self.applied.timer_errors += 1
        text = error_text(error.payload)[-_TRACEBACK_CHARACTERS:]
        now_s = self.state.wall_ns / 1e9
        record = self.state.objects.record(object_id)
        last = None if record is None else record.timer_failure
        if last is None or last.traceback != text or abs(now_s - last.at_s) >= _LOG_AGAIN_S:
            whose = f"the deleted object {object_id}" if record is None else named(record.info)
            self.applied.tracebacks.append((f"{name} of {whose}", text))
        if record is not None:
            record.timer_failure = TimerFailure(1 if last is None else last.count + 1, now_s, text)

    def cancel_timers_of(self, object_id: int) -> None:
        """Cancel the timers of an object that is gone, such as those that a failed constructor has set.

        The timers would otherwise fire if the object's group survives.
        """
        for each in self.state.timers.live() if self.state.objects.group(object_id) else ():
            if type(each.primitive) is Timer and object_id_of(each) == object_id:
                each.deadline_ns = None

    def drop_alarms_of_deleted(self, count: int) -> None:
        """Record that ``count`` objects were deleted, and from time to time drop the alarms of deleted objects.

        Those alarms would keep the deleted objects in memory. Finding them scans all timers, so with many timers the
        scan runs only after many deletions.
        """
        state = self.state
        self._deletions += count
        if 0 < len(state.timers) <= _TIMERS_PER_DELETION * self._deletions:
            self._deletions = 0
            state.timers.reset([each for each in state.timers.live() if state.objects.group(object_id_of(each))])

    # The interface for primitives and for the object table.

    @property
    @override
    def time_ns(self) -> int:
        return self.state.time_ns

    @property
    @override
    def wall_ns(self) -> int:
        return self.state.wall_ns

    @override
    def lead_ns(self, object_id: int) -> int:
        state = self.state
        of_group = state.group_leads_ns.get(self._first_of_group(object_id), 0) if state.group_leads_ns else 0
        return state.lead_ns + of_group

    @property
    @override
    def expiry_time_ns(self) -> int:
        return self.state.time_ns + self.state.expiry_offset_ns

    @property
    @override
    def inbound(self) -> InboundReferences:
        return self.state.inbound

    @override
    def note_given(self, object_ids: Iterable[int], method: str) -> None:
        for object_id in object_ids:
            note_run(self.state, object_id, method, self.marker.entry)

    @override
    def may_store(self) -> bool:
        return True

    @override
    def caches(self, object_id: int) -> dict[Any, Any]:
        if (record := self.state.objects.record(object_id)) is None:
            return {}
        record.caches = record.caches or {}
        return record.caches

    @override
    def can_snapshot(self, value: Any) -> bool:
        called = self.state.objects.record(current().object_id)
        try:
            size_of(value, by_identity([called and called.instance]), _TRIED_BYTES)
        except Exception as error:  # User code may raise anything.
            if is_out_of_memory(error):
                raise
            return is_too_deep(error)
        return True

    @override
    def changing(self) -> None:
        """Do nothing: a command from the log may change the state, unlike a read."""

    @override
    def random(self) -> random.Random:
        """Return a new random generator that is seeded alike on every replica.

        The seed consists of the leader's entropy, the ensemble, the slot, the object, and the number of generators that
        the object has asked for in this slot. It does not depend on other objects, so a fault record that skips their
        calls does not change this object's random numbers.
        """
        object_id = current().object_id
        draw = self.draws[object_id] = self.draws.get(object_id, 0) + 1
        name = f"{self.state.ensemble}/{self.state.next_slot}/{draw + (object_id << 32)}"
        # The numbers of a ``Random`` give its seed away, so the seed is a hash that does not give the entropy away.
        return random.Random(hashlib.blake2b(name.encode(), key=self.state.entropy).digest())

    @override
    def seed(self, call: CallContext) -> bytes:
        """Return the leader's entropy, with the name of the call and its stage.

        The name does not depend on other calls, so a fault record that skips those does not change this call's values.
        Code without a session, such as a timer, is numbered within its entry and object instead.
        """
        if call.session:  # One command may both construct the objects for its keys and call a method.
            name = f"{call.session}/{call.seq}/{call.method}/{call.stage}"
        else:
            place = self.marker.entry, call.object_id
            number = self.draws[place] = self.draws.get(place, 0) + 1
            name = f"0/{self.marker.entry}/{number}"
        return self.state.entropy + f"{self.state.next_slot}/{call.object_id}/{name}".encode()

    @override
    def next_token(self) -> int:
        if self.state.modes:
            self._note_draw()
        self.state.last_token += 1
        return self.state.last_token

    def _note_draw(self) -> None:
        """Give an object the tokens that it got on the leader, however many a copied group has drawn before it."""
        drawn = self.tokens.setdefault(object_id := MARKER.position().object_id, [])
        if len(drawn) < len(logged := self.logged_tokens.get(object_id, ())):
            self.state.last_token = logged[len(drawn)]
        drawn.append(self.state.last_token)

    @override
    def new_ids(self, count: int) -> range:
        """Return ids that are made of fencing tokens, and so do not repeat even after a restore (Rule R19).

        Each ensemble starts at a random place in ``_IDS``. Two ensembles that have each drawn a million tokens overlap
        with a chance of one in four million. So do two runs of one ensemble that begin three months or more apart.
        """
        state = self.state
        if state.modes:
            self._note_draw()
        first = _IDS[(_place_of_ids(state.ensemble) + state.last_token * _IDS_PER_TOKEN) % len(_IDS)]
        state.last_token += count // _IDS_PER_TOKEN + 1
        return range(first, first + count)

    @override
    def parked(self, waiter: Waiter) -> None:
        state = self.state
        if not waiter.session:
            raise RuntimeError("a timer's callback cannot wait, since it has no caller")
        session = state.sessions[waiter.session]
        if waiter.seq in session.parked:
            raise RuntimeError("this call is already waiting: a replicated method can block once, as its last act")
        if state.n_parked >= self._config.max_parked_calls:
            # Only calls that have to wait are refused: any other call may be the release that the waiters need.
            raise Overloaded(
                f"{state.n_parked} calls wait in the ensemble already, and max_parked_calls is "
                f"{self._config.max_parked_calls}. This one cannot wait too; try again when some have ended."
            )
        state.add_parked(waiter)
        state.objects.note_target(waiter.object_id)
        state.timers.set(waiter)
        self.may_have_timers = True

    @override
    def alarm(self, primitive: Primitive, seconds: float) -> Alarm:
        alarm = Alarm(primitive, self.state.time_ns + max(1, int(seconds * 1e9)))
        self.state.timers.set(alarm)
        self.state.objects.note_target(primitive.object_id)
        self.may_have_timers = True
        return alarm

    @override
    def turn_off(self, alarm: Alarm) -> None:
        alarm.deadline_ns = None

    @override
    def waits(self, waiter: Waiter) -> bool:
        session = self.state.sessions.get(waiter.session)
        return session is not None and session.parked.get(waiter.seq) is waiter

    @override
    def answer(self, waiter: Waiter, result: Any) -> None:
        session = self.state.sessions[waiter.session]
        key = self.unpark(session, waiter.seq)
        encode = self.state.methods.encode_result
        if type(result) is Shared:
            result.answer = result.answer or encode(waiter.object_id, result.result)
            answer = result.answer
            result = result.result
        else:
            answer = raised(result.error) if type(result) is Raised else encode(waiter.object_id, result)
        self.note_reply(waiter.object_id, waiter.method, answer, result)
        if key is None:
            self.keep(session, waiter.seq, answer)
        else:
            self.keep_keyed(key, answer)

    @override
    def tasks_of(self, object_id: int) -> coroutines.Tasks:
        record = self.state.objects.record(object_id)
        if record is None:
            ended = coroutines.Tasks(object_id)
            ended.has_ended = True
            return ended
        if record.tasks is None:
            record.tasks = coroutines.Tasks(object_id)
        return record.tasks

    @override
    def schedule(self, callback: coroutines.Callback) -> None:
        self.ready.append(callback)

    @override
    def run_callbacks(self) -> None:
        self.callback_runner(self)

    @override
    def store_result(self, object_id: int, method: str, key: CallKey, result: Any) -> None:
        answer = raised(result.error) if type(result) is Raised else self.state.methods.encode_result(object_id, result)
        self.store_keyed(WaitingKey(0, 0, object_id, method, key), key, answer)

    @override
    def granted(self, session: int, seq: int, primitive: Primitive, grant: Any) -> None:
        if session:  # Else it is a timer's callback, which nobody can cancel.
            self.state.grants.setdefault((session, seq), []).append(RevocableGrant(primitive, grant))
            self.state.objects.note_target(primitive.object_id)

    @override
    def holds(self, scope: Scope, primitive: Primitive) -> None:
        session = self.state.sessions.get(scope.session)
        if session is not None:
            session.holdings.setdefault(scope, {})[primitive] = None
            self.state.objects.note_target(primitive.object_id)

    @override
    def holds_no_more(self, scope: Scope, primitive: Primitive) -> None:
        session = self.state.sessions.get(scope.session)
        held = None if session is None else session.holdings.get(scope)
        if session is not None and held is not None:
            held.pop(primitive, None)
            if not held:
                del session.holdings[scope]

    @override
    def released(self, since_ns: int) -> None:
        self.applied.held_s.append((self.state.time_ns - since_ns) / 1e9)

    @override
    def audit(self, call: CallContext, action: str) -> None:
        if call.session:  # Else it is a timer's callback.
            self.applied.audited.append((call.session, call.seq, f"{action}, by {call.describe_caller()}"))

    @override
    def take_output(self, call: CallContext, data: bytes, *, is_stderr: bool) -> bool:
        record = self.state.objects.record(call.object_id)
        printed = Printed("" if record is None else record.info.class_name, is_stderr, data)
        last_caller = 0 if record is None else record.last_caller
        caller = self.resumed or call
        # A guard or a migration prints for the entry that has set it off. A timer has no entry.
        session = self.state.sessions.get(caller.session or self.marker.session or last_caller)
        if session is not None and session.shows_output:
            self.output.write(self.state.next_slot, session.id, caller.seq, printed)
        elif call.effects.is_in_log:
            self.output.write(self.state.next_slot, 0, 0, printed)
        else:
            return False  # Only the leader executes a read.
        return True

    @override
    def named(self, object_id: int) -> str:
        info = self.state.objects.info(object_id)
        return "" if info is None else named(info)

    @override
    def describe(self, session: int) -> str:
        known = self.state.sessions.get(session)
        return "a process that has ended" if known is None else known.description

    @override
    def is_deleted(self, object_id: int, instance: Any) -> bool:
        group = self.state.objects.group(object_id) or Group()
        return any(each.instance() is instance for each in group.deleted.values())

    @override
    def id_of(self, object_id: int, instance: Any) -> int:
        records = (self.state.objects.group(object_id) or Group()).objects
        if object_id in records and records[object_id].instance is instance:
            return object_id
        return next((other for other, record in records.items() if record.instance is instance), object_id)

    @override
    def copy(self, object_id: int, value: Any) -> Any:
        group = self.state.objects.group(object_id) or Group()
        kept = [each.instance for each in group.objects.values()] + [each.instance() for each in group.deleted.values()]
        return copy.deepcopy(value, memo_keeping(kept))

    @override
    def is_object(self, object_id: int, instance: Any) -> bool:
        record = self.state.objects.record(object_id)
        return record is not None and record.instance is instance

    @override
    def key_text(self, object_id: int, receivers: Iterable[Any]) -> str:
        return self.state.keyed_objects.key_text(object_id, receivers, self.state.arguments.last_given)

    @override
    def has_idle_ttl(self, object_id: int) -> bool:
        info = self.state.objects.info(object_id)
        return info is not None and IDLE_TTL in info.given

    @override
    def settings_changed(self, object_id: int) -> None:
        self.state.keyed_objects.forget_blueprint(object_id)

    @override
    def open_opaque(self, object_id: int, opaque: Any, *, for_good: bool = True) -> Any:
        return self.state.arguments.open_opaque(object_id, opaque, for_good=for_good)


@functools.lru_cache(maxsize=16)
def _place_of_ids(ensemble: str) -> int:
    return int.from_bytes(hashlib.sha256(ensemble.encode()).digest()[:8], "big")


def as_reply(entry: Entry, answer: Answer) -> Reply:
    """Return an answer as the reply to an entry."""
    return Reply(entry.session, entry.seq, answer.outcome, answer.payload)
