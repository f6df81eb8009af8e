"""Open sessions, and end sessions and Ray tasks: cancel their waiting calls, and release what they hold.

Both kinds of end take three steps in this order (Rule R4):

1. The releases that ``max_concurrency`` has queued are executed. Any later, they could free the next holder's grant.
   Then calls such as ``Lock.lost`` are answered, while they still wait.
2. The other waiting calls are withdrawn.
3. The grants are released. Any earlier, a released lock could go to a waiting call of the scope that is ending.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from concoord_ray.config import Config
from concoord_ray.errors import CallCancelled, Overloaded
from concoord_ray.executor.state_machine.cancellation import Cancellation, Departure
from concoord_ray.executor.state_machine.effects.effects import LogEffects, begin_hook
from concoord_ray.executor.state_machine.effects.outbox import SlotOutbox
from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.executor.state_machine.tables.answers import Answer, refuse, value
from concoord_ray.executor.state_machine.tables.sessions import Session
from concoord_ray.protocol.applied import Expiry, LeaseGranted, SessionEnded
from concoord_ray.protocol.callers import Scope
from concoord_ray.protocol.commands import NO_SLOT_AFTER, Entry, ExpireSession, OpenSession, SetLease
from concoord_ray.runtime import coroutines
from concoord_ray.runtime.context import Waiter, entered

_TASK_ENDED = CallCancelled(
    "The call was cancelled, because the Ray task that made it has ended, and a task that has ended can hold no lock, "
    "permit or delivery. Make the call in the task or actor that is to hold it."
)


class SessionLifecycle:
    """Opens and ends sessions, and ends their Ray tasks."""

    def __init__(
        self,
        state: ReplicatedState,
        effects: LogEffects,
        outbox: SlotOutbox,
        cancellation: Cancellation,
        config: Config,
    ) -> None:
        self._state = state
        self._effects = effects
        self._outbox = outbox
        self._cancellation = cancellation
        self._max_sessions = config.max_sessions

    # Sessions.

    def open_session(self, entry: Entry, command: OpenSession) -> Answer:
        """Open a session, and answer with its id. The entry's seq is a nonce: a retry gets the same session."""
        state = self._state
        nonce = entry.seq
        if nonce in state.sessions.id_of_nonce:
            return value(state.sessions.id_of_nonce[nonce])
        if state.sessions.n_processes >= self._max_sessions:
            text = (
                f"{state.sessions.n_processes} processes have a session in the ensemble, and max_sessions is "
                f"{self._max_sessions}. Wait until one exits, or start another ensemble."
            )
            return refuse(Overloaded(text))
        session = state.sessions.open(nonce, command, state.next_slot)
        self._outbox.applied.events.append(LeaseGranted(session.id, session.ttl_ns))
        return value(session.id)

    def set_lease(self, session: Session, command: SetLease) -> Answer:
        """Change the length of a session's lease. The replica learns of that as it does of a new session."""
        session.set_lease(command.ttl_ns)
        self._outbox.applied.events.append(LeaseGranted(session.id, session.ttl_ns))
        return value(None)

    def expire_session(self, command: ExpireSession) -> None:
        """End a session that has been silent, or whose process has died.

        Nothing happens if the session has an entry after ``command.seen_slot``. The proposer had not seen that entry,
        and so was wrong about the silence (Rule R3).
        """
        state = self._state
        session = state.sessions.get(command.session)
        if session is None or session.last_slot > command.seen_slot:
            return
        expiry = Expiry(
            session=session.id,
            process=session.description,
            has_died=command.seen_slot == NO_SLOT_AFTER,
            holds=sum(map(len, session.holdings.values())),
            waiters=len(session.parked),
        )
        self._outbox.applied.events.append(expiry)
        self.end_session(session, was_idle=not session.parked and not state.has_grants(session))

    def end_session(self, session: Session, *, was_idle: bool = False) -> None:
        """End a session: withdraw its parked calls, and then release its locks and other grants."""
        state = self._state
        self._effects.outgoing.end_session(session)
        scopes = list(session.holdings)
        self._announce_loss(session, scopes)
        state.ended_sessions.add(session, was_idle=was_idle)
        waiters = list(session.parked.values())
        self._cancellation.withdraw(waiters, Departure.ABANDONED)
        for waiter in waiters:
            expired = refuse(state.ended_sessions.error(session.id, waiter.seq))
            self._outbox.reply_to_abandoned(session, waiter.seq, expired)
            state.grants.make_final(session.id, waiter.seq)
        self._release_holdings(session, scopes)
        state.sessions.remove(session)
        self._outbox.applied.events.append(SessionEnded(session.id))

    def end_stand_in(self, session: Session) -> None:
        """End a session that has only stood in for a caller that is gone, so that nobody has to be told."""
        self._cancellation.withdraw(list(session.parked.values()), Departure.ABANDONED)
        self._release_holdings(session, list(session.holdings))
        self._state.sessions.remove(session)

    def revoke_grants(self, session: Session, find_waiters: Callable[[], list[Waiter]], refusal: Answer) -> None:
        """Release all that an object holds, and refuse some of its parked calls. Its session goes on."""
        state = self._state
        self._announce_loss(session, list(session.holdings))
        self._cancellation.fail(find_waiters(), refusal, Departure.ABANDONED)
        self._release_holdings(session, list(session.holdings))
        for frozen in state.frozen_records():
            frozen.revoke(session.id, state.next_slot)

    # Ray tasks.

    def end_task(self, session: Session, task: str) -> None:
        """End one Ray task of a live session: release what the task holds, and cancel its calls that wait to acquire.

        Ray reuses processes, and the next task must not inherit this one's locks. The task's other calls go on waiting,
        just as calls of a Ray actor outlive the task that made them (Rule R5).
        """
        session.note_ended_task(task, self._state.frozen_holders)
        self._end_scope(session, Scope(session.id, task), session.parked.values())

    def release_if_task_ended(self, session: Session, seq: int, scope: Scope) -> None:
        """Clean up after the method of call ``seq``, if it has run for a Ray task which has ended already.

        Whatever the call has acquired is released. If the call waits to acquire something, it is cancelled.
        """
        if scope.task in session.ended_tasks:
            waiters = [session.parked[seq]] if seq in session.parked else []
            self._end_scope(session, scope, waiters)

    def _end_scope(self, session: Session, scope: Scope, parked: Iterable[Waiter]) -> None:
        """Release what an ended task holds, and cancel its calls in ``parked`` that wait to acquire, say, a lock."""
        of_scope = [waiter for waiter in parked if waiter.owner.scope == scope]
        self._announce_loss(session, [scope])
        # That may have answered some of the waiters.
        still_parked = filter(self._effects.waits, of_scope)
        acquiring = [waiter for waiter in still_parked if waiter.primitive._would_hold(waiter)]
        self._cancellation.fail(acquiring, refuse(_TASK_ENDED))
        self._release_holdings(session, [scope])

    # The first and the last step of both.

    def _announce_loss(self, session: Session, scopes: list[Scope]) -> None:
        """Execute these scopes' queued releases. Then let each held primitive answer the calls that await its loss."""
        for waiter in list(session.parked.values()) if session.holdings else ():
            if self._is_queued_release(session, waiter) and waiter.owner.scope in scopes:
                self._effects.begin_queued(waiter.primitive, waiter.note)
        with entered(self._effects.own_context()):
            for scope in scopes:
                for primitive in list(session.holdings.get(scope, ())):
                    if begin_hook(self._state, primitive, "losing"):
                        primitive._losing(scope)

    def _is_queued_release(self, session: Session, waiter: Waiter) -> bool:
        """Return whether a call waits to release. Without a grant it is only a signal, and keeps its place."""
        if not self._state.objects.gives_back(waiter) or type(waiter.primitive) is not coroutines.CallQueue:
            return False
        held = session.holdings.get(waiter.owner.scope, ())
        return self._effects.waits(waiter) and any(primitive.object_id == waiter.object_id for primitive in held)

    def _release_holdings(self, session: Session, scopes: list[Scope]) -> None:
        with entered(self._effects.own_context()):
            for scope in scopes:
                for primitive in session.take_holdings(scope):
                    if begin_hook(self._state, primitive, "release_scope"):
                        primitive._release_scope(scope)
