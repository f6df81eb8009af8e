"""Record which calls wait. A waiting call is **parked**: its session lists its waiter, in place of an answer.

A waiter is also in a queue of its primitive. Whoever takes it out of there must answer or withdraw the call in the same
step, or something could be granted to a call that is gone (Rule R17).
"""

from __future__ import annotations

from typing import NoReturn

from concoord_ray.config import Config
from concoord_ray.errors import Overloaded, inner
from concoord_ray.executor.state_machine.effects.outbox import SlotOutbox
from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.executor.state_machine.tables.idempotency_keys import WaitingKey
from concoord_ray.executor.state_machine.tables.sessions import Session
from concoord_ray.protocol.object_sessions import OBJECT_SESSIONS
from concoord_ray.runtime import coroutines
from concoord_ray.runtime.context import Waiter


def most_parked_of_objects(config: Config) -> int:
    """Return how many of objects' own calls may wait. The last quarter of ``max_parked_calls`` is for processes."""
    return max(1, config.max_parked_calls * 3 // 4)


class ParkedCalls:
    """Parks and unparks calls. It runs no hooks, and answers nothing."""

    def __init__(self, state: ReplicatedState, outbox: SlotOutbox, config: Config) -> None:
        self._state = state
        self._outbox = outbox
        self._max_parked_calls = config.max_parked_calls
        self._most_of_objects = most_parked_of_objects(config)

    def park(self, waiter: Waiter) -> None:
        """Record that the current call waits, and set its timeout. An exception here goes to the user's method."""
        state = self._state
        session = state.sessions[waiter.session]
        if waiter.seq in session.parked:
            raise RuntimeError("this call is already waiting: a replicated method can block once, as its last act")
        # Only calls that have to wait are refused: any other call may be the release that the waiters need.
        if state.sessions.n_parked >= self._max_parked_calls:
            self._refuse(f"{state.sessions.n_parked} calls wait in the ensemble already, and max_parked_calls is")
        n_of_objects = state.sessions.n_parked_of_objects
        is_over = n_of_objects >= self._most_of_objects and waiter.session > OBJECT_SESSIONS
        if is_over and not state.objects.gives_back(waiter):
            self._refuse(f"{n_of_objects} calls of objects wait already, three quarters of max_parked_calls, which is")
        state.sessions.add_parked(session, waiter.seq, waiter)
        state.timers.set(waiter)

    def _refuse(self, reason: str) -> NoReturn:
        text = f"{reason} {self._max_parked_calls}. This one cannot wait too; try again when some have ended."
        raise Overloaded(text) if coroutines.Tasks.running() is None else inner(Overloaded(text))

    def is_parked(self, waiter: Waiter) -> bool:
        """Return whether a call still waits as this very waiter, and not as one of which ``waiter`` is a copy."""
        session = self._state.sessions.get(waiter.session)
        return session is not None and session.parked.get(waiter.seq) is waiter

    def unpark(self, session: Session, seq: int) -> WaitingKey | None:
        """Record that a call does not wait any more, and return its idempotency key, if it has one.

        This does not take its waiter out of its queue.
        """
        state = self._state
        waiter = state.sessions.remove_parked(session, seq)
        waiter.deadline_ns = None
        if type(waiter) is Waiter:  # Else it is a stub of a group that is not loaded.
            self._outbox.applied.waited_s.append((state.clock.time_ns - waiter.parked_at_ns) / 1e9)
        if state.rounds:  # For ``idle_ttl``, the object has been in use until now.
            state.touched.note(waiter.object_id)
        return state.waiting_keys.pop(session.id, seq)
