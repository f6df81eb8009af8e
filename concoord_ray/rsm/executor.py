"""The replicated state machine: execute decided batches in slot order, and produce the replies.

Deterministic: the same slots give the same state, replies and wake-ups on every replica. Nothing here may read a clock,
the address of an object, or the order of a set.

Ensemble time moves only with a batch's stamp. Then every deadline that it passed is handled, in order, before the
batch's own commands: so a timeout is a logged event with one outcome, and a permit that is free when a call arrives is
granted however short the call's timeout was.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import islice
from typing import Any

import msgspec

from concoord_ray.config import Config
from concoord_ray.errors import (
    CallCancelled,
    CallTimeout,
    ConfigurationError,
    Diverged,
    FrameTooLarge,
    NoSuchObject,
    ObjectExists,
    OutcomeUnknown,
    Overloaded,
    ProtocolViolation,
)
from concoord_ray.paxos.membership import Size
from concoord_ray.rsm import snapshot
from concoord_ray.rsm.codec import ChunkedBytes
from concoord_ray.rsm.command import (
    NO_SLOT_AFTER,
    PLAIN,
    Acknowledge,
    Batch,
    Call,
    Cancel,
    CancelResult,
    CloseSession,
    Command,
    Construct,
    Create,
    Delete,
    DescribeObject,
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
    Reply,
    Resize,
    SetLease,
    decode_batch,
    decode_command,
    encode_message,
)
from concoord_ray.rsm.context import CallContext, Owner, Scope, entered, even_stack
from concoord_ray.rsm.digest import DigestReport, ObjectDigest, ReplyDigests, digest, in_turn, reply_digest
from concoord_ray.rsm.inspection import SessionUses, Uses, uses
from concoord_ray.rsm.objects import Kind, ObjectTable, no_such, raised, refuse, run, value
from concoord_ray.rsm.sessions import Answer, EndedSessions, Grant, Keepers, Session, candidates, new_answer
from concoord_ray.rsm.wait_queue import PARKED, Alarm, Primitive, ReadOnlyEffects, Timers, Waiter, has_run

# Answers to withdrawn calls.


_CANCELLED = CallCancelled(
    "The call was cancelled: it did not run, or waits no more, or what it was granted was given back. What its method "
    "did before it began to wait is done."
)
_TASK_ENDED = CallCancelled("The Ray task that made this call has ended; the call was withdrawn.")
_TIMED_OUT = CallTimeout("The call's own timeout was over; it was withdrawn, and had no effect: a retry is safe.")
_WAITS_NO_MORE = CallTimeout(
    "The call's own timeout was over; it waits no more. What its method did before it began to wait is done: "
    "Condition.wait has given its lock up. A retry is safe if the method only waits, as acquire does. To have the lock "
    "again when the time is over, give the time to the method: wait(timeout=...)."
)


def cancelled() -> Answer:
    """Return the answer to a call whose caller cancelled it or gave it up."""
    return refuse(_CANCELLED)


def task_ended() -> Answer:
    """Return the answer to a call whose Ray task has ended."""
    return refuse(_TASK_ENDED)


def timed_out(waiter: Waiter | None) -> Answer:
    """Return the answer to a call whose own timeout expired. ``waiter`` is None if the call was not parked."""
    return refuse(_WAITS_NO_MORE if waiter is not None and has_run(waiter) else _TIMED_OUT)


#: Maximum number of a session's ended Ray tasks that are remembered.
_ENDED_TASKS = 1000
#: Maximum number of ended sessions of which the executed calls are remembered.
_ENDED_SESSIONS = 10_000
#: A fencing token is the generation (when the ensemble was last recovered, in seconds, or 0) and so many bits of a
#: counter: more than can be drawn in a second, and below 2**63 until the year 2106.
GENERATION_SHIFT = 31

#: Beyond this multiple of the bounds, results are dropped even of calls that were already under way ...
_EXCESS = 2
#: ... unless they are smaller than this.
_SMALL_BYTES = 1 << 10

#: Maximum length of ``Batch.crowded``.
_MOST_CROWDED = 1000


class Applied(msgspec.Struct, gc=False):
    """The results of applying slots."""

    #: Every slot below this one is applied.
    next_slot: int = 0
    time_ns: int = 0
    #: The ensemble time of the next deadline; None if there is none.
    next_deadline_ns: int | None = None
    replies: list[Reply] = []
    #: The size that users asked for, None if they never did.
    size: Size | None = None
    #: The slot of their last ``Resize``, -1 if there was none.
    resized_slot: int = -1
    #: This replica's digests for the divergence checks among these slots.
    digests: list[DigestReport] = []
    #: Sessions opened or given a new lease, as (id, lease in ns), and sessions ended.
    opened: list[tuple[int, int]] = []
    ended: list[int] = []
    #: Sessions with too many unacknowledged results.
    crowded: tuple[int, ...] = ()


class Calls:
    """The calls and sessions of one ensemble: keeps answers until they are acknowledged, and ends sessions.

    Implements ``wait_queue.Effects``.

    Invariants: a call is in at most one of a session's ``parked`` and ``answers``; a waiter that is taken out of its
    queue is answered or withdrawn in the same step; what a scope holds is released before the scope is forgotten.
    """

    _objects: ObjectTable

    def __init__(self, ensemble: str, config: Config, generation: int) -> None:
        self._config = config
        self._max_payload_bytes = config.max_payload_bytes
        #: While the kept answers have less than this, no session has too many.
        self._few_bytes = min(config.max_unacknowledged_bytes, config.max_kept_bytes)
        self.time_ns = 0
        self.wall_ns = 0
        self.next_slot = 0
        self._ensemble = ensemble
        self._sessions: dict[int, Session] = {}
        self._ended = EndedSessions(_ENDED_SESSIONS)
        #: Sessions that expired while they held nothing and waited for nothing. A hint, and not in snapshots: a replica
        #: that lacks it only lets the process see a SessionExpired.
        self._expired_idle: dict[int, None] = {}
        self._nonces: dict[int, int] = {}
        self._next_session = 1
        self._tokens = self._first_token = generation << GENERATION_SHIFT
        #: The size that users asked for, None if they never did.
        self.size: Size | None = None
        #: The slot of their last ``Resize``, -1 if there was none.
        self.resized_slot = -1
        #: The stop-sign that ended the epoch before this one, empty in the first.
        self.stop_sign = b""
        self._timers = Timers()
        #: False while it is known that no timer is set, as for most slots.
        self._may_have_timers = False
        self._parked = 0
        #: Size of the unacknowledged answers of all sessions.
        self._kept_bytes = 0
        #: Sessions whose calls are refused in this slot.
        self._refusing: tuple[int, ...] = ()
        self._draws = 0
        #: Grants of calls that have no answer yet, in order.
        self._grants: dict[tuple[int, int], list[Grant]] = {}
        self._applied = Applied()

    def take_applied(self) -> Applied:
        """Return the results of the slots applied since the last call."""
        applied, self._applied = self._applied, Applied()
        applied.next_slot, applied.time_ns = self.next_slot, self.time_ns
        if self._may_have_timers:
            applied.next_deadline_ns = self._timers.next_deadline_ns()
            self._may_have_timers = applied.next_deadline_ns is not None
        if self.size is not None:
            applied.size, applied.resized_slot = self.size, self.resized_slot
        if self._kept_bytes >= self._few_bytes:
            applied.crowded = self._crowded()
        return applied

    # Answers.

    def _reply(self, entry: Entry, session: Session | None, answer: Answer) -> None:
        if session is not None and session.id in self._sessions and entry.seq:
            self._keep(session, entry.seq, answer)
        else:
            self._applied.replies.append(as_reply(entry, answer))

    def _keep(self, session: Session, seq: int, answer: Answer) -> None:
        size = len(answer.payload)
        if size >= _SMALL_BYTES or size > self._max_payload_bytes:
            answer = self._bounded(session, seq, answer)
        if self._grants and (grants := self._grants.pop((session.id, seq), ())):
            answer = new_answer((answer.outcome, answer.payload, tuple(grants)))
        self._kept_bytes += session.keep(seq, answer)
        self._applied.replies.append(Reply(session.id, seq, answer.outcome, answer.payload))

    def _acknowledge(self, session: Session, acks: tuple[tuple[int, int], ...]) -> bool:
        """Drop replies that the client has, and withdraw parked calls that it gave up: their grants would go to nobody.

        Returns whether a call was withdrawn.
        """
        self._kept_bytes -= session.acknowledge(acks)
        parked = session.parked
        if not parked:
            return False
        given_up: dict[int, Waiter] = {}
        for first, last in acks:
            for seq in candidates(parked, first, last):
                if seq in parked:
                    given_up[seq] = parked[seq]
        if not given_up:
            return False
        self._withdraw(given_up.values())
        for seq in given_up:
            self._give_back(self._grants.pop((session.id, seq), ()))
            told = cancelled()
            self._applied.replies.append(Reply(session.id, seq, told.outcome, told.payload))
        return True

    # Bounds. Replicated state and the log alone decide which calls are refused, so every replica refuses the same.

    def _refusal(self) -> Answer:
        """Return the answer to the calls of a session that is refused in this slot."""
        config = self._config
        text = (
            f"Too many results are kept because their callers have not said that they have them: for this process "
            f"(max_unacknowledged_bytes is {config.max_unacknowledged_bytes}) or for all (max_kept_bytes is "
            f"{config.max_kept_bytes}). Take those of fewer calls at a time, or make them smaller. This call was not "
            f"executed."
        )
        return refuse(Overloaded(text))

    def _crowded(self) -> tuple[int, ...]:
        """Return the sessions whose next calls should be refused.

        Result sizes differ between replicas, so this takes effect only once the leader has put it into a batch.
        """
        config, sessions = self._config, self._sessions
        limit = config.max_unacknowledged_bytes
        if self._kept_bytes >= config.max_kept_bytes:  # Those that use more than half of their share.
            limit = min(limit, config.max_kept_bytes // (2 * len(sessions)))
        crowded = (session.id for session in sessions.values() if session.kept_bytes > limit)
        return tuple(islice(crowded, _MOST_CROWDED))

    def _bounded(self, session: Session, seq: int, answer: Answer) -> Answer:
        """Return the answer, or a refusal if the result is too large to be sent or kept.

        Replicas may differ here, since their pickles have other sizes. That does no harm: all of them have executed the
        call, and the state does not depend on answers.
        """
        config, size = self._config, len(answer.payload)
        if size > self._max_payload_bytes:
            return refuse(too_large(seq, "its result", size, self._max_payload_bytes))
        is_over = session.kept_bytes + size > _EXCESS * config.max_unacknowledged_bytes
        if is_over or self._kept_bytes + size > _EXCESS * config.max_kept_bytes:
            text = (
                f"Call {seq} was executed, but its result of {size} bytes is not kept: there are {self._kept_bytes} "
                f"bytes of results already that their callers have not said to have. Take those of fewer calls at a "
                f"time, and look at the object before a retry."
            )
            return refuse(OutcomeUnknown(text))
        return answer

    # Sessions.

    def _open(self, entry: Entry, command: OpenSession) -> None:
        session_id = self._nonces.get(entry.seq)
        if session_id is None and len(self._sessions) >= self._config.max_sessions:
            text = (
                f"{len(self._sessions)} processes have a session in the ensemble, and max_sessions is "
                f"{self._config.max_sessions}. One that ends makes room; or start another ensemble."
            )
            self._applied.replies.append(as_reply(entry, refuse(Overloaded(text))))
            return
        if session_id is None:
            session_id = self._next_session
            self._next_session += 1
            session = Session(session_id, entry.seq, command.ttl_ns, command.description)
            session.last_slot = self.next_slot
            self._sessions[session_id] = session
            self._nonces[entry.seq] = session_id
            self._applied.opened.append((session_id, command.ttl_ns))
        self._applied.replies.append(as_reply(entry, value(session_id)))

    def _expire(self, entry: Entry, command: ExpireSession) -> None:
        session = self._sessions.get(command.session)
        if session is not None and session.last_slot <= command.seen_slot:
            if not session.holdings and not session.parked:
                self._expired_idle[session.id] = None
                if len(self._expired_idle) > _ENDED_SESSIONS:
                    del self._expired_idle[next(iter(self._expired_idle))]
            self._end(session)
        if entry.seq:
            self._applied.replies.append(as_reply(entry, value(None)))

    def _end(self, session: Session) -> None:
        """End a session. Its calls are withdrawn first, so that none of them is granted what is then released."""
        scopes = list(session.holdings)
        self._tell_losing(session, scopes)
        self._ended.add(session)
        waiters = list(session.parked.values())
        self._withdraw(waiters)
        for waiter in waiters:
            expired = refuse(self._ended.error(session.id, waiter.seq))
            self._applied.replies.append(Reply(session.id, waiter.seq, expired.outcome, expired.payload))
            self._grants.pop((session.id, waiter.seq), None)
        self._release(session, scopes)
        self._kept_bytes -= session.kept_bytes
        del self._sessions[session.id]
        del self._nonces[session.nonce]
        self._applied.ended.append(session.id)

    def _end_task(self, session: Session, task: str) -> None:
        """End one Ray task of a live session, in the same order as ``_end``."""
        session.ended_tasks[task] = None
        if len(session.ended_tasks) > _ENDED_TASKS:
            del session.ended_tasks[next(iter(session.ended_tasks))]
        scope = Scope(session.id, task)
        self._tell_losing(session, [scope])
        waiters = [waiter for waiter in session.parked.values() if waiter.owner.scope == scope]
        self._withdraw(waiters)
        for waiter in waiters:
            self._keep(session, waiter.seq, task_ended())
        self._release(session, [scope])

    def _tell_losing(self, session: Session, scopes: list[Scope]) -> None:
        with entered(self._own_context()):
            for scope in scopes:
                for primitive in list(session.holdings.get(scope, ())):
                    primitive.losing(scope)

    def _release(self, session: Session, scopes: list[Scope]) -> None:
        with entered(self._own_context()):
            for scope in scopes:
                for primitive in session.holdings.pop(scope, ()):
                    primitive.release_scope(scope)

    def _cancel(self, session: Session, command: Cancel) -> CancelResult:
        seq = command.seq
        waiter = session.parked.get(seq)
        told = timed_out(waiter) if command.timed_out else cancelled()
        if waiter is not None:
            self._withdraw((waiter,))
            if not command.timed_out:
                self._give_back(self._grants.pop((session.id, seq), ()))
            self._keep(session, seq, told)
            return CancelResult.WITHDRAWN
        answer = session.answers.get(seq)
        if answer is not None and answer.grants and not command.timed_out:
            self._give_back(answer.grants)
            self._keep(session, seq, told)
            return CancelResult.GIVEN_BACK
        if answer is None and seq not in session.acknowledged:
            self._keep(session, seq, told)  # A tombstone: if the call arrives later, it does not run.
            return CancelResult.WITHDRAWN
        return CancelResult.APPLIED

    def _give_back(self, grants: Sequence[Grant]) -> None:
        """Undo the grants of a call, the last first."""
        with entered(self._own_context()):
            for grant in reversed(grants):
                grant.primitive.give_back(grant.detail)

    def _withdraw(self, waiters: Collection[Waiter]) -> None:
        """Take waiters out of their queues for good. The caller answers their calls.

        All leave before the first primitive is told: none may be granted what another gave up.
        """
        for waiter in waiters:
            self._unpark(self._sessions[waiter.session], waiter.seq)
            waiter.queue.remove(waiter)
        with entered(self._own_context()):
            for waiter in waiters:
                waiter.primitive.gone(waiter)

    def _unpark(self, session: Session, seq: int) -> None:
        session.parked.pop(seq).deadline_ns = None
        self._parked -= 1

    def _own_context(self) -> CallContext:
        return CallContext(self, 0, 0, "", 0)

    # Timers.

    def _fire_timers(self) -> bool:
        """Handle every deadline that ensemble time has passed. Returns whether there was one."""
        fired = False
        while (due := self._timers.pop_due(self.time_ns)) is not None:
            fired = True
            with entered(self._own_context()):
                if isinstance(due, Alarm):
                    due.primitive.rings(due)
                    continue
                due.queue.remove(due)
                result = due.primitive.timed_out(due)
                if result is not PARKED:
                    self.answer(due, result)
        return fired

    # Implementation of ``wait_queue.Effects``, which primitives call.

    def changing(self) -> None:
        """See ``Effects``. In the log every change is allowed."""

    def random(self) -> random.Random:
        """See ``Effects``. Seeded by the ensemble, the slot, and the number of earlier draws in this slot."""
        self._draws += 1
        return random.Random(f"{self._ensemble}/{self.next_slot}/{self._draws}")

    def next_token(self) -> int:
        """See ``Effects``."""
        self._tokens += 1
        return self._tokens

    def parked(self, waiter: Waiter) -> None:
        """See ``Effects``."""
        session = self._sessions[waiter.session]
        if waiter.seq in session.parked:
            raise RuntimeError("this call waits already: a replicated method can block once, as its last act")
        if self._parked >= self._config.max_parked_calls:
            # Checked only here: a call that need not wait may be the one that the others wait for.
            raise Overloaded(
                f"{self._parked} calls wait in the ensemble already, and max_parked_calls is "
                f"{self._config.max_parked_calls}. This one cannot wait too; try again when some have ended."
            )
        session.parked[waiter.seq] = waiter
        self._parked += 1
        self._timers.set(waiter)
        self._may_have_timers = True

    def alarm(self, primitive: Primitive, seconds: float) -> Alarm:
        """See ``Effects``."""
        alarm = Alarm(primitive, self.time_ns + max(1, int(seconds * 1e9)))
        self._timers.set(alarm)
        self._may_have_timers = True
        return alarm

    def waits(self, waiter: Waiter) -> bool:
        """See ``Effects``."""
        session = self._sessions.get(waiter.session)
        return session is not None and session.parked.get(waiter.seq) is waiter

    def answer(self, waiter: Waiter, result: Any) -> None:
        """See ``Effects``."""
        session = self._sessions[waiter.session]
        self._unpark(session, waiter.seq)
        answer = result if type(result) is Answer else self._objects.result(waiter.object_id, result)
        self._keep(session, waiter.seq, answer)

    def granted(self, session: int, seq: int, primitive: Primitive, grant: Any) -> None:
        """See ``Effects``."""
        self._grants.setdefault((session, seq), []).append(Grant(primitive, grant))

    def holds(self, scope: Scope, primitive: Primitive) -> None:
        """See ``Effects``."""
        session = self._sessions.get(scope.session)
        if session is not None:
            session.holdings.setdefault(scope, {})[primitive] = None

    def holds_no_more(self, scope: Scope, primitive: Primitive) -> None:
        """See ``Effects``."""
        session = self._sessions.get(scope.session)
        held = None if session is None else session.holdings.get(scope)
        if session is not None and held is not None:
            held.pop(primitive, None)
            if not held:
                del session.holdings[scope]

    def describe(self, session: int) -> str:
        """See ``Effects``."""
        known = self._sessions.get(session)
        return "a process that has ended" if known is None else known.description


def too_large(seq: int, what: str, size_bytes: int, limit_bytes: int) -> FrameTooLarge:
    """Return the error for a call, or a result, that is too large to be sent."""
    return FrameTooLarge(
        f"Call {seq}: {what} has {size_bytes} bytes, at most {limit_bytes} fit. Pass large data by reference, as a "
        f"path or a key, or start the ensemble with a larger max_frame_bytes."
    )


def as_reply(entry: Entry, answer: Answer) -> Reply:
    """Return an answer as the reply to an entry."""
    return Reply(entry.session, entry.seq, answer.outcome, answer.payload)


#: The attributes that a snapshot holds; the others begin anew with each slot, or are for ``take_applied``. Objects come
#: first, so that a failed restore can name the object that caused it.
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
)

#: Maximum number of objects that a divergence check compares, and of nodes in each.
_DIGEST_OBJECTS = 64
_DIGEST_NODES = 500
_OUTCOME_BYTES = {outcome: bytes((outcome,)) for outcome in Outcome}


class Executor(Calls):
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

    # The log.

    def apply(self, slot: int, batch_value: bytes) -> None:
        """Execute one slot. ``take_applied`` returns the results."""
        self.apply_batch(slot, decode_batch(batch_value))

    def apply_batch(self, slot: int, batch: Batch) -> None:
        """Execute one slot whose value is already decoded."""
        if slot != self.next_slot:
            raise Diverged(f"asked to execute slot {slot} when slot {self.next_slot} is next; this replica stops.")
        self._draws = 0
        self._refusing = batch.crowded
        if batch.wall_ns:  # No-ops and stop-signs have no stamp.
            self._stamped_slot = slot
        if batch.stamp_ns > self.time_ns:
            self.time_ns = batch.stamp_ns
        if batch.wall_ns > self.wall_ns:
            self.wall_ns = batch.wall_ns
        recursion_limit = even_stack()
        try:
            if self._may_have_timers and self._fire_timers():
                self._run_ready(None)
            for entry in batch.entries:
                self._apply_entry(entry)
        finally:
            sys.setrecursionlimit(recursion_limit)
        self.stop_sign = batch.stop_sign or self.stop_sign
        self.next_slot = slot + 1
        if self.next_slot - self._checkpoint_slot >= self._config.checkpoint_interval_slots:
            self._digest_state()

    def _digest_state(self) -> None:
        """Digest the state at this slot. Other replicas must reach the same digest at the same slot."""
        slot = self.next_slot
        objects = tuple(
            ObjectDigest(
                info.object_id,
                info.class_name,
                digest(instance, budget=_DIGEST_NODES, seed=slot),
            )
            for info, instance in in_turn(self._objects.instances(), slot, _DIGEST_OBJECTS)
        )
        rest = (self.time_ns, self.wall_ns, self._tokens, self._next_session, self._parked, len(self._sessions))
        replies = self._replies.take()
        report = DigestReport(slot, self._checkpoint_slot, objects, replies, digest(rest, budget=100, seed=slot))
        self._applied.digests.append(report)
        self._checkpoint_slot = slot

    def kinds_of(self, entries: Iterable[Entry]) -> set[Kind]:
        """Return which user code these entries would run."""
        return self._objects.kinds_of(entries)

    def calls_in(self, entries: Iterable[Entry]) -> list[str]:
        """Return the calls among these entries as text, each with its object."""
        return self._objects.calls_in(entries)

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
                self._delete(self._keepers.end(command.session))
            self._run_ready(None)
        elif isinstance(command, Keep) and entry.session == 0:
            self._keep_objects(command)
            if entry.seq:
                self._reply(entry, None, value(None))
            self._run_ready(None)
        else:
            error = self._ended.error(entry.session, entry.seq)
            self._reply(entry, None, refuse(error, was_idle=entry.session in self._expired_idle))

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
        if isinstance(command, Call):
            if session.id in self._refusing and not self._objects.gives_back(command):
                return self._refusal()
            context = CallContext(self, session.id, entry.seq, command.owner, command.object_id)
            result = self._objects.call(context, command)
            return self._finish(session, entry.seq, command.object_id, command.method, result)
        if isinstance(command, Create):
            return self._create(session, entry, command)
        if isinstance(command, Delete):
            if self._delete((command.object_id,)):
                return value(None)
            text = f"The object with id {command.object_id} does not exist, or was deleted already."
            return refuse(NoSuchObject(text))
        if isinstance(command, Construct):
            return self._construct(session, entry, command)
        if isinstance(command, Cancel):
            return value(int(self._cancel(session, command)))
        if isinstance(command, CloseSession):
            self._end(session)
            self._delete(self._keepers.end(session.id))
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
        else:
            said = reply_digest(answer.outcome, answer.payload, result, seed=self.next_slot)
        self._replies.add(self._objects.class_name(object_id), method, _OUTCOME_BYTES[answer.outcome] + said)
        return answer

    def _create(self, session: Session, entry: Entry, command: Create) -> Answer:
        existing = None if command.name is None else self._objects.find(command.name)
        if existing is not None:
            other = self._objects.other_origin(existing.name or "", command.origin)
            if command.get_if_exists and other:
                text = f"What is called {command.name!r} is a {other}, not a {command.origin}. Use another name."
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
            return raised(RuntimeError("a constructor cannot wait: the object that it waits in does not exist yet"))
        if command.name is None and answer.outcome is Outcome.VALUE:
            self._keepers.begin(session.id, context.object_id)
        return answer

    def _keep_objects(self, command: Keep) -> None:
        keepers, session, what = self._keepers, command.session, command.what
        holds = command.holds or keepers.kept_by(session)
        if what is Keeping.LETS_GO:
            self._delete(keepers.let_go(session, holds))
        elif what is Keeping.FOR_GOOD:
            keepers.forget([hold.object_id for hold in holds])
        elif what is Keeping.GOES_ON:
            keepers.move(command.last_session, session)
        else:
            keepers.add(session, holds, is_giving=what is Keeping.GIVES)

    def _delete(self, object_ids: Collection[int]) -> bool:
        """Delete objects. Returns whether any of them existed."""
        deleted = {object_id for object_id in object_ids if self._objects.delete(object_id)}
        if deleted:
            self._keepers.forget(deleted)
            self._turn_away(deleted, "The object was deleted while this call waited in it.")
        return bool(deleted)

    def _construct(self, session: Session, entry: Entry, command: Construct) -> Answer:
        """Create a new object, and put it in the place of the existing one."""
        creation = self._objects.creation_again(command)
        if creation is None:
            return refuse(NoSuchObject(f"The object with id {command.object_id} does not exist, or was deleted."))
        answer = self._create(session, entry, creation)
        if answer.outcome is Outcome.VALUE:
            moved = self._objects.replace_by_last(command.object_id)
            self._keepers.forget((moved,))  # No object has this id now.
            self._turn_away((command.object_id,), "The object was constructed again while this call waited in it.")
            return value(None)
        return answer

    def _turn_away(self, object_ids: Collection[int], why: str) -> None:
        """Fail the calls that wait in these objects with ``NoSuchObject``."""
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

    # Snapshots.

    def snapshot(self, extra: bytes = b"", go_on: Callable[[], None] = lambda: None) -> ChunkedBytes:
        """Return a snapshot of the state, for ``restore``, with ``extra`` in its header. Call it between two slots.

        ``go_on`` is called again and again, and may raise ``snapshot.Interrupted``. Raises SnapshotFailed if an object
        contains something that cannot be pickled.
        """
        header = snapshot.SnapshotHeader(self._ensemble, self.next_slot, extra)
        state = {name: getattr(self, name) for name in STATE}
        return snapshot.write(header, state, self, self._objects.instances(), go_on)

    def restore(self, data: bytes | ChunkedBytes) -> None:
        """Replace the state by a snapshot of the same ensemble, as if every slot below it had been executed here.

        ``take_applied`` then reports the snapshot's sessions as opened, and those that existed only here as ended.
        Raises SnapshotUnusable, naming the object that could not be restored; the state is then unchanged.
        """
        state, types = snapshot.read(data, self._ensemble, self)
        before = self._sessions
        vars(self).update(state)
        self._may_have_timers = True
        self._tokens = max(self._tokens, self._first_token)
        self._objects.types = types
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
        """
        try:
            command = decode_command(entry.command)
        except (ValueError, RecursionError) as error:  # ValueError: also msgspec's errors and broken UTF-8.
            return as_reply(entry, refuse(ProtocolViolation(f"The read cannot be decoded: {error}")))
        effects = ReadOnlyEffects(self)
        if type(command) is Call and self._objects.is_readonly(command.object_id, command.method):
            context = CallContext(effects, entry.session, entry.seq, command.owner, command.object_id)
            result = self._objects.call(context, command)
        else:
            context = CallContext(effects, entry.session, entry.seq, "", 0)
            result = run(context, self._look_up, (command,))
        if effects.saw_time and self._stamped_slot < since_slot:
            return None
        return as_reply(entry, result if type(result) is Answer else self._objects.result(context.object_id, result))

    def _look_up(self, command: Command) -> bytes | Answer:
        """Answer a read that is no call of a method."""
        if isinstance(command, Lookup):
            info = self._objects.find(command.name)
            return no_such(command.name) if info is None else value(info)
        if isinstance(command, ListObjects):
            return value(self._objects.named())
        if isinstance(command, ListUses):
            return self._uses(command)
        if isinstance(command, DescribeObject):
            return self._objects.describe(command, self._sessions.values())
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
