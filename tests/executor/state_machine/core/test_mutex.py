"""The core alone, without the rest of the state machine, serves one mutex. Its host does nothing."""

from __future__ import annotations

import subprocess
import sys
from typing import Any, cast
from unittest import mock

from concoord_ray.config import Config
from concoord_ray.executor.state_machine.core.cancellation import Cancellation
from concoord_ray.executor.state_machine.core.deadlines import Deadlines
from concoord_ray.executor.state_machine.core.effects import CoreEffects
from concoord_ray.executor.state_machine.core.entries import EntryApplier
from concoord_ray.executor.state_machine.core.host import Host
from concoord_ray.executor.state_machine.core.log_clock import LogClock
from concoord_ray.executor.state_machine.core.pending_grants import PendingGrants
from concoord_ray.executor.state_machine.core.replies import Answer, plain_result
from concoord_ray.executor.state_machine.core.session_lifecycle import SessionLifecycle
from concoord_ray.executor.state_machine.core.sessions import EndedSessions, Session, SessionTable
from concoord_ray.executor.state_machine.core.state import CoreState
from concoord_ray.executor.state_machine.core.token_counter import TokenCounter
from concoord_ray.protocol import commands
from concoord_ray.protocol.commands import Call, Cancel, CancelResult, CloseSession, Command, Entry, OpenSession
from concoord_ray.protocol.execution_marker import Marker
from concoord_ray.runtime.context import CallContext, current
from concoord_ray.runtime.primitives import Primitive, Waiter
from concoord_ray.runtime.waiting import PARKED, WaitQueue

ACQUIRE = Call(1, "acquire", "", b"")
ADA, BOB, EVE = 1, 2, 3


class Mutex(Primitive):
    def __init__(self) -> None:
        self.holder: Any = None
        self.queue = WaitQueue()

    def acquire(self) -> Any:
        """Return a fencing token, or park the call."""
        return self.queue.park_unchecked(self) if self.holder else self._grant(current())

    def _grant(self, call: CallContext | Waiter) -> int:
        effects = current().effects
        self.holder = call.owner.scope
        effects.record_holder(self.holder, self)  # The end of the session will call ``_release_scope``.
        effects.record_grant(call.session, call.seq, self, None)  # A cancellation will call ``_undo_grant``.
        return effects.next_token()

    def _release(self, _: object) -> None:
        current().effects.remove_holder(self.holder, self)
        self.holder = None
        if waiter := self.queue.pop():
            self.queue.wake(waiter, self._grant(waiter))

    _undo_grant = _release_scope = cast("Any", _release)


class Machine(CoreEffects):
    """As much of ``Effects`` and ``Commands`` as the mutex needs, with a session for each of three clients."""

    def __init__(self) -> None:
        state = CoreState(
            next_slot=0,
            clock=LogClock(time_ns=0, wall_ns=0, lead_ns=0, own_leads_ns={}, horizon_ns=None),
            timers=Deadlines(),
            tokens=TokenCounter(0),
            sessions=SessionTable(),
            ended_sessions=EndedSessions(),
            grants=PendingGrants(),
        )
        host = mock.Mock(Host, hook_context=self.context, cancel_frozen_grants=lambda *_: False)
        super().__init__(state, host, Config(), Marker())
        self.cancellation = Cancellation(state, host, self.outbox, self.parked_calls)
        self.sessions = SessionLifecycle(state, host, self.outbox, self.parked_calls, self.cancellation, Config())
        self.entries = EntryApplier(state, cast("Any", self), self.outbox, self.cancellation, self.sessions, Marker())
        self.mutex = Mutex()
        for nonce in (ADA, BOB, EVE):
            state.sessions.open(nonce, OpenSession(10**9, ""), slot=0)

    def context(self, session: int = 0, seq: int = 0) -> CallContext:
        return CallContext(cast("Any", self), session, seq, caller="", object_id=1)

    def apply(self, session: int, seq: int, command: Command, acked: int = 0) -> dict[tuple[int, int], Any]:
        """Apply an entry, and return the result or the name of the error of each reply, by session and seq."""
        self.outbox.applied.replies.clear()
        self.entries.apply(Entry(session, seq, ((acked, acked),), commands.encode_message(command)))
        return {
            (reply.session, reply.seq): commands.decode_plain(reply.payload)
            if reply.outcome is commands.PLAIN
            else commands.decode_refusal(reply.payload).error
            for reply in self.outbox.applied.replies
        }

    def handle(self, session: Session, entry: Entry, command: Command) -> Answer | None:
        if type(command) is Cancel:
            return plain_result(self.cancellation.cancel(session, command))
        if type(command) is CloseSession:
            self.sessions.end_session(session)
            return plain_result(None)
        result = self.context(session.id, entry.seq).run(self.mutex.acquire, ())
        return None if result is PARKED else plain_result(result)

    def run_ready(self) -> None:
        """Do nothing: there are no async methods."""

    def answer(self, waiter: Waiter, result: int) -> None:
        session = self.state.sessions[waiter.session]
        self.parked_calls.unpark(session, waiter.seq)
        self.outbox.reply_and_cache(session, waiter.seq, plain_result(result))


def test_a_duplicate_command_is_not_executed_again() -> None:
    apply = Machine().apply
    assert apply(ADA, 1, ACQUIRE) == apply(ADA, 1, ACQUIRE) == {(ADA, 1): 1}  # The copy gets the cached token.
    assert apply(BOB, 1, ACQUIRE) == apply(BOB, 1, ACQUIRE) == {}  # The call is parked, and only once.
    assert apply(ADA, 1, ACQUIRE, acked=1) == {(ADA, 1): "OutcomeUnknown"}  # The reply is evicted; the seq stays.


def test_a_cancellation_before_the_grant_withdraws_the_call() -> None:
    apply = Machine().apply
    apply(ADA, 1, ACQUIRE)
    apply(BOB, 1, ACQUIRE)
    assert apply(BOB, 2, Cancel(1)) == {(BOB, 1): "CallCancelled", (BOB, 2): CancelResult.WITHDRAWN}
    assert apply(ADA, 2, CloseSession()) == {(ADA, 2): None}  # Nobody is woken.
    assert apply(EVE, 2, Cancel(1))[EVE, 2] == CancelResult.WITHDRAWN  # This cancellation has overtaken its call.
    assert apply(EVE, 1, ACQUIRE) == {(EVE, 1): "CallCancelled"}


def test_a_cancellation_after_the_grant_passes_the_mutex_on_unless_the_caller_gets_the_reply() -> None:
    apply = Machine().apply
    assert [apply(session, 1, ACQUIRE) for session in (ADA, BOB)] == [{(ADA, 1): 1}, {}]
    assert apply(ADA, 2, Cancel(1)) == {(BOB, 1): 2, (ADA, 1): "CallCancelled", (ADA, 2): CancelResult.RELEASED}
    assert apply(ADA, 1, ACQUIRE) == {(ADA, 1): "CallCancelled"}  # The refusal has replaced the cached token.
    assert apply(BOB, 2, Cancel(1, timed_out=True)) == {(BOB, 2): CancelResult.APPLIED}
    assert apply(BOB, 3, Cancel(1), acked=1) == {(BOB, 3): CancelResult.APPLIED}
    assert apply(EVE, 1, ACQUIRE) == {}  # Bob still holds the mutex.


def test_the_end_of_a_session_withdraws_its_waiters_and_then_releases_its_grants() -> None:
    apply = Machine().apply
    assert [apply(*call, ACQUIRE) for call in ((ADA, 1), (ADA, 2), (BOB, 1))] == [{(ADA, 1): 1}, {}, {}]
    assert apply(ADA, 3, CloseSession()) == {(ADA, 2): "SessionExpired", (BOB, 1): 2, (ADA, 3): None}
    assert apply(ADA, 1, ACQUIRE) == {(ADA, 1): "OutcomeUnknown"}  # The reply cache is gone, so no retry executes.


def test_the_core_loads_neither_cloudpickle_nor_ray() -> None:
    program = f"import sys, {__name__}; sys.exit('cloudpickle' in sys.modules or 'ray' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
