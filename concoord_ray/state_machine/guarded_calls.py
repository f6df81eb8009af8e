"""Run the calls that wait for a ``@when`` guard, once a command or a timer has made the guard true.

They run before the next command, which could otherwise make the guard false again (Rule R18).
"""

from __future__ import annotations

from concoord_ray.runtime.context import CallContext, Effects, Waiter
from concoord_ray.state_machine.method_results import MethodResults
from concoord_ray.state_machine.outbox import SlotOutbox
from concoord_ray.state_machine.parked_calls import ParkedCalls
from concoord_ray.state_machine.session_lifecycle import SessionLifecycle
from concoord_ray.state_machine.state import ReplicatedState


class GuardedCalls:
    """Wakes, runs and answers guarded calls."""

    def __init__(
        self,
        state: ReplicatedState,
        effects: Effects,
        outbox: SlotOutbox,
        parked_calls: ParkedCalls,
        results: MethodResults,
        sessions: SessionLifecycle,
    ) -> None:
        self._state = state
        self._effects = effects
        self._outbox = outbox
        self._parked_calls = parked_calls
        self._results = results
        self._sessions = sessions

    def run_ready(self, changed_id: int | None) -> None:
        """Run waiting calls until none has a guard that holds.

        ``changed_id`` is the object that has changed, or None if any may have.
        """
        state = self._state
        candidates = dict.fromkeys(state.guards.may_be_ready(changed_id))
        while candidates:
            object_id = next(iter(candidates))
            executed = state.methods.run_ready(object_id, self._wake)
            if executed is None:
                del candidates[object_id]
                continue
            waiter, method, result = executed
            state.clock.tick(waiter.object_id)
            session = state.sessions[waiter.session]
            answer = self._results.answer_for(session, waiter.seq, waiter.object_id, method, result)
            if answer is not None:
                self._outbox.reply_and_keep(session, waiter.seq, answer)
            if session.ended_tasks:
                self._sessions.release_if_task_ended(session, waiter.seq, waiter.owner.scope)
            # The method may have made guards true in any object of its group.
            candidates.update(dict.fromkeys(state.guards.may_be_ready(object_id)))

    def _wake(self, waiter: Waiter) -> CallContext:
        """Unpark a call whose guard holds, and return the context in which its method runs."""
        self._parked_calls.unpark(self._state.sessions[waiter.session], waiter.seq)
        self._state.clock.tick(waiter.object_id)
        return CallContext(self._effects, waiter.session, waiter.seq, waiter.owner.name, waiter.object_id, waiter.owner)
