"""The calls and sessions of the state machine: answers, cancellations, timers, and the end of sessions and tasks."""

from __future__ import annotations

import copy
import random
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import islice
from typing import Any

from concoord_ray.config import Config
from concoord_ray.errors import (
    CallCancelled,
    CallTimeout,
    OutcomeUnknown,
    Overloaded,
    ResultTooLarge,
)
from concoord_ray.paxos.membership import Size
from concoord_ray.protocol.commands import (
    NO_SLOT_AFTER,
    Cancel,
    CancelResult,
    Entry,
    ExpireSession,
    OpenSession,
)
from concoord_ray.protocol.marker import mark
from concoord_ray.protocol.messages import Reply
from concoord_ray.protocol.owners import Scope
from concoord_ray.protocol.results import Applied, Expiry
from concoord_ray.runtime.context import Alarm, CallContext, Primitive, Waiter, current, entered
from concoord_ray.runtime.guards import has_run
from concoord_ray.runtime.introspection import identity
from concoord_ray.runtime.timer import CallbackFailed, Timer
from concoord_ray.runtime.waiting import PARKED, Raised
from concoord_ray.store.deadlines import Deadlines
from concoord_ray.store.groups import Frozen, Group, InboundReferences, owner_of
from concoord_ray.store.sessions import Answer, EndedSessions, RevocableGrant, Session, candidates, new_answer
from concoord_ray.store.table import ObjectTable, raised, refuse, value

# Answers to withdrawn calls.


_CANCELLED = CallCancelled(
    "The call was cancelled: it did not run, or is no longer waiting, or its grant was released. What its method did "
    "before waiting remains in effect."
)
_TASK_ENDED = CallCancelled("The Ray task that made this call has ended; the call was cancelled.")
_TIMED_OUT = CallTimeout("The call timed out; it was cancelled, and had no effect: a retry is safe.")
_WAITS_NO_MORE = CallTimeout(
    "The call timed out; it is no longer waiting. What its method did before waiting remains in effect: "
    "Condition.wait has released its lock. A retry is safe if the method only waits, as acquire does. To reacquire "
    "the lock after a timeout, pass the timeout to the method: wait(timeout=...)."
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
#: A fencing token is the generation (when the ensemble was last recovered, in seconds, or 0) and so many bits of a
#: counter: more than can be drawn in a second, and below 2**63 until the year 2106.
GENERATION_SHIFT = 31

#: Beyond this multiple of the bounds, results are dropped even of calls that were already in flight ...
_EXCESS = 2
#: ... unless they are smaller than this.
_SMALL_BYTES = 1 << 10

#: Timers that each set two more would stop the ensemble, and no single one would time out.
_MAX_TIMER_GROWTH = 50_000
#: How many timers a deletion looks at, on average.
_TIMERS_PER_DELETION = 32

#: Maximum length of ``Batch.crowded``.
_MOST_CROWDED = 1000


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
        self._ended = EndedSessions()
        self._nonces: dict[int, int] = {}
        self._next_session = 1
        self._tokens = self._first_token = generation << GENERATION_SHIFT
        #: The size that users asked for, None if they never did.
        self.size: Size | None = None
        #: The slot of their last ``Resize``, -1 if there was none.
        self.resized_slot = -1
        #: The stop-sign that ended the epoch before this one, empty in the first.
        self.stop_sign = b""
        self._timers = Deadlines()
        #: False while it is known that no timer is set, as for most slots.
        self._may_have_timers = False
        #: Objects deleted since the timers were last searched for theirs.
        self._deletions = 0
        self._parked = 0
        #: The same by object, so that a deletion seldom has to search all sessions.
        self._parked_in: Counter[int] = Counter()
        #: Size of the unacknowledged answers of all sessions.
        self._kept_bytes = 0
        #: Sessions whose calls are refused in this slot.
        self._refusing: tuple[int, ...] = ()
        #: Random generators given out in this slot, by object.
        self._draws: dict[int, int] = {}
        #: Whether this slot is from a release in which random numbers and ids depended on other objects' calls.
        self._is_legacy = False
        self._has_user_code = False
        #: Grants of calls that have no answer yet, in order.
        self._grants: dict[tuple[int, int], list[RevocableGrant]] = {}
        #: The frozen groups in which something is held.
        self._frozen_with_holders: list[Group] = []
        self._applied = Applied()

    @property
    def inbound(self) -> InboundReferences:
        """See ``groups.Host``."""
        return InboundReferences(self._sessions, self._timers, self._grants)

    def take_applied(self) -> Applied:
        """Return the results of the slots applied since the last call."""
        applied, self._applied = self._applied, Applied()
        applied.next_slot, applied.time_ns = self.next_slot, self.time_ns
        applied.waiters, applied.last_token, applied.has_user_code = self._parked, self._tokens, self._has_user_code
        if self._may_have_timers:
            applied.next_deadline_ns = self._timers.next_deadline_ns()
            applied.is_alarm_next = self._timers.is_alarm_next()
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
            f"Too many results are kept that their callers have not acknowledged: for this process "
            f"(max_unacknowledged_bytes is {config.max_unacknowledged_bytes}) or for all processes together (the "
            f"limit, which grows with that setting, is {config.max_kept_bytes}). Keep fewer calls in flight, or "
            f"return smaller results. This call was not executed."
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
            text = (
                f"Call {seq} was executed, and its changes stay, but its result is lost: it has {size} bytes, and at "
                f"most {self._max_payload_bytes} fit. Return less at a time, or start the ensemble with a larger "
                f"max_frame_bytes. Items that it took from a Queue go back there."
            )
            return refuse(ResultTooLarge(text))
        is_over = session.kept_bytes + size > _EXCESS * config.max_unacknowledged_bytes
        if is_over or self._kept_bytes + size > _EXCESS * config.max_kept_bytes:
            text = (
                f"Call {seq} was executed, but its result of {size} bytes is not kept: there are {self._kept_bytes} "
                f"bytes of results already that their callers have not acknowledged. Keep fewer calls in flight, and "
                f"check the object before a retry."
            )
            return refuse(OutcomeUnknown(text))
        return answer

    # Sessions.

    def _open(self, entry: Entry, command: OpenSession) -> None:
        session_id = self._nonces.get(entry.seq)
        if session_id is None and len(self._sessions) >= self._config.max_sessions:
            text = (
                f"{len(self._sessions)} processes have a session in the ensemble, and max_sessions is "
                f"{self._config.max_sessions}. Wait until one exits, or start another ensemble."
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
            if not (session.holdings or session.parked or self._holds_frozen(session)):
                self._ended.idle[session.id] = None
            has_died, holds = command.seen_slot == NO_SLOT_AFTER, sum(map(len, session.holdings.values()))
            self._applied.expired.append(Expiry(session.id, session.description, has_died, holds, len(session.parked)))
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
            frozen = (group.frozen for group in self._frozen_with_holders)
            needed = {scope for each in frozen if each is not None for scope, _ in each.holdings}  # By ``_attach``.
            oldest = next((each for each in session.ended_tasks if Scope(session.id, each) not in needed), None)
            if oldest is not None:
                del session.ended_tasks[oldest]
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
                    if self._may_run(primitive, "losing"):
                        primitive._losing(scope)

    def _release(self, session: Session, scopes: list[Scope]) -> None:
        with entered(self._own_context()):
            for scope in scopes:
                for primitive in session.holdings.pop(scope, ()):
                    if self._may_run(primitive, "release_scope"):
                        primitive._release_scope(scope)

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

    def _give_back(self, grants: Sequence[RevocableGrant]) -> None:
        """Undo the grants of a call, the last first."""
        with entered(self._own_context()):
            for grant in reversed(grants):
                if self._may_run(grant.primitive, "give_back"):
                    grant.primitive._give_back(grant.detail)

    def _withdraw(self, waiters: Collection[Waiter]) -> None:
        """Take waiters out of their queues for good. The caller answers their calls.

        All leave before the first primitive is told: none may be granted what another gave up.
        """
        for waiter in waiters:
            self._unpark(self._sessions[waiter.session], waiter.seq)
            waiter.queue.remove(waiter)
        with entered(self._own_context()):
            for waiter in waiters:
                if self._may_run(waiter.primitive, "gone"):
                    waiter.primitive._gone(waiter)

    def _may_run(self, primitive: Primitive, hook: str) -> bool:
        """Return whether an object still has a primitive, and blame it for a hook, which may reach user code."""
        mark(primitive.object_id, f"{type(primitive).__name__}.{hook}")
        return self._objects.group(primitive.object_id) is not None

    def _unpark(self, session: Session, seq: int) -> None:
        waiter = session.parked.pop(seq)
        waiter.deadline_ns = None
        if type(waiter) is Waiter:  # Else it is a stub of a group that is not loaded.
            self._applied.waited_s.append((self.time_ns - waiter.parked_at_ns) / 1e9)
        self._parked -= 1
        self._parked_in[waiter.object_id] -= 1
        if not self._parked_in[waiter.object_id]:
            self._parked_in.pop(waiter.object_id)

    def _own_context(self) -> CallContext:
        return CallContext(self, 0, 0, "", 0)

    # Frozen groups.

    def _detach(self, group: Group, answer: Answer) -> None:
        """Answer the parked calls of a group, and set its other targets aside. Runs none of its code."""
        frozen = group.frozen = Frozen(answer.outcome, answer.payload)
        for session in self._sessions.values():
            for seq, waiter in [each for each in session.parked.items() if group.has(each[1])]:
                frozen.waiters.append(waiter)
                frozen.void_grants += self._grants.pop((session.id, seq), ())
                self._unpark(session, seq)
                self._keep(session, seq, answer)
        self.inbound.set_aside(group.has, frozen)
        self._objects.stop_guards(group)
        self._note_holders([group])

    def _holds_frozen(self, session: Session) -> bool:
        frozen = (group.frozen for group in self._frozen_with_holders if group.members)
        return any(scope.session == session.id for each in frozen if each is not None for scope, _ in each.holdings)

    def _note_holders(self, groups: Iterable[Group]) -> None:
        groups = (*self._frozen_with_holders, *groups)
        self._frozen_with_holders = [each for each in groups if each.codes and each.frozen and each.frozen.holdings]

    def _attach(self, group: Group) -> None:
        """Undo ``_detach`` for a loaded group, and catch up on the calls and scopes that have ended meanwhile."""
        frozen, group.frozen = group.frozen, None
        if frozen is None:
            return
        self._note_holders(())
        ended = self.inbound.put_back(frozen)
        self._may_have_timers = True
        for waiter in frozen.waiters:
            waiter.deadline_ns = None
            waiter.queue.remove(waiter)
        with entered(self._own_context()):
            for waiter in frozen.waiters:
                waiter.primitive._gone(waiter)
            self._give_back(frozen.void_grants)
            for scope, primitive in ended:
                primitive._release_scope(scope)

    # Timers.

    def _fire_timers(self) -> bool:
        """Handle every deadline that ensemble time has passed. Returns whether there was one."""
        fired = False
        growth: dict[int, int] = {}
        while (due := self._timers.pop_due(self.time_ns)) is not None:
            if self._objects.group(owner_of(due)) is None:  # Of a deleted object; after a restore it is only a stub.
                continue
            fired = True
            with entered(self._own_context()):
                if isinstance(due, Alarm):
                    self._ring(due, growth)
                    continue
                mark(due.object_id, f"the timeout of {due.method}")
                due.queue.remove(due)
                result = due.primitive._timed_out(due)
                if result is not PARKED:
                    self.answer(due, result)
        return fired

    def _ring(self, alarm: Alarm, growth: dict[int, int]) -> None:
        """Ring an alarm. ``growth`` has how many more timers each object has set in this slot than have rung."""
        owner, before = owner_of(alarm), self._timers.n_set
        if self._may_run(alarm.primitive, "rings"):
            alarm.primitive._rings(alarm)
        growth[owner] = growth.get(owner, 0) + self._timers.n_set - before - 1
        if growth[owner] > _MAX_TIMER_GROWTH:
            raise CallbackFailed from Overloaded(f"its timers have grown in number by over {_MAX_TIMER_GROWTH} at once")

    def _cancel_timers_of(self, object_id: int) -> None:
        """Cancel the timers that a failed constructor has set, if objects among its arguments keep its group alive."""
        for each in self._timers.live() if self._objects.group(object_id) else ():
            if type(each.primitive) is Timer and owner_of(each) == object_id:
                each.deadline_ns = None

    def _drop_alarms_of_deleted(self, count: int) -> None:
        """Free deleted objects that only their alarms keep; with many timers, only now and then."""
        self._deletions += count
        if 0 < len(self._timers) <= _TIMERS_PER_DELETION * self._deletions:
            self._deletions = 0
            self._timers.reset([each for each in self._timers.live() if self._objects.group(owner_of(each))])

    # Implementation of ``wait_queue.Effects``, which primitives call.

    @property
    def may_tidy(self) -> bool:
        """See ``Effects``. An older release's slots must lead to the state that its snapshots have."""
        return not self._is_legacy

    def changing(self) -> None:
        """See ``Effects``. In the log every change is allowed."""

    def random(self) -> random.Random:
        """See ``Effects``. Seeded by the ensemble, the slot, the object and its earlier draws in this slot.

        Other objects' draws do not count, so that a verdict that skips them changes nothing here.
        """
        object_id = 0 if self._is_legacy else current().object_id
        draw = self._draws[object_id] = self._draws.get(object_id, 0) + 1
        return random.Random(f"{self._ensemble}/{self.next_slot}/{draw + (object_id << 32)}")

    def next_token(self) -> int:
        """See ``Effects``."""
        self._tokens += 1
        return self._tokens

    def parked(self, waiter: Waiter) -> None:
        """See ``Effects``."""
        if not waiter.session:
            raise RuntimeError("a timer's callback cannot wait, since it has no caller")
        session = self._sessions[waiter.session]
        if waiter.seq in session.parked:
            raise RuntimeError("this call is already waiting: a replicated method can block once, as its last act")
        if self._parked >= self._config.max_parked_calls:
            # Checked only here: a call that need not wait may be the one that the others wait for.
            raise Overloaded(
                f"{self._parked} calls wait in the ensemble already, and max_parked_calls is "
                f"{self._config.max_parked_calls}. This one cannot wait too; try again when some have ended."
            )
        session.parked[waiter.seq] = waiter
        self._parked += 1
        self._parked_in[waiter.object_id] += 1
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
        answer = raised(result.error) if type(result) is Raised else self._objects.result(waiter.object_id, result)
        self._keep(session, waiter.seq, answer)

    def granted(self, session: int, seq: int, primitive: Primitive, grant: Any) -> None:
        """See ``Effects``."""
        if session:  # Else it is a timer's callback, which nobody can cancel.
            self._grants.setdefault((session, seq), []).append(RevocableGrant(primitive, grant))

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

    def released(self, since_ns: int) -> None:
        """See ``Effects``."""
        self._applied.held_s.append((self.time_ns - since_ns) / 1e9)

    def describe(self, session: int) -> str:
        """See ``Effects``."""
        known = self._sessions.get(session)
        return "a process that has ended" if known is None else known.description

    def is_deleted(self, object_id: int, instance: Any) -> bool:
        """See ``Effects``."""
        group = self._objects.group(object_id) or Group()
        return any(each.instance() is instance for each in group.deleted.values())

    def copy(self, object_id: int, value: Any) -> Any:
        """See ``Effects``."""
        group = self._objects.group(object_id) or Group()
        kept = [each.instance for each in group.members.values()] + [each.instance() for each in group.deleted.values()]
        return copy.deepcopy(value, {identity(each): each for each in kept})


def as_reply(entry: Entry, answer: Answer) -> Reply:
    """Return an answer as the reply to an entry."""
    return Reply(entry.session, entry.seq, answer.outcome, answer.payload)
