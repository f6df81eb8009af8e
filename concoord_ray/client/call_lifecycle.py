"""The client-side state machine of a call: queue it, send it, cancel it, and finish it.

A *grant* is a lock, permit or item that a call acquires, and a *release* is a call that releases a grant. A call is
*parked* while it waits in the ensemble (``PARKS`` if it may), and *pipelined* if its caller continues without the
reply. Its ``entry`` is its command with a sequence number (seq). Its ``outcome`` is None while its caller still waits.
A nonzero ``call.session`` binds it to that session. Acknowledging a reply lets the replicas evict it from the session's
reply cache. Unnamed objects are reference-counted, by ``UpdateReferences`` commands. A ``__ray_terminate__`` call
deletes its object. Invariants:

- Calls take effect in the order in which they start. ``calls_awaiting_refs`` holds back the calls whose ``ObjectRef``
  arguments are not ready, and ``call_order`` then decides when each call may be sent. A write names the pipelined write
  before it as its *predecessor*, and the replicas execute the predecessor first.
- A call that may have a grant is acknowledged only after its caller has received the result, or after the log has
  cancelled the call: an acknowledged grant cannot be revoked.
- A release is retried until it is answered, even if its caller has been given an error. So are the tracker's internal
  commands, such as ``Cancel``.

``call_replies`` adds the handling of replies, and ``call_tracker`` the periodic work. Together they are the *tracker*.
Only the tracker sends commands. It relies on ``call_timeouts`` to time calls out, on ``session`` for the current
session, and on ``loss_errors`` (``_loss``) to fail one call as a report that a restart or recovery has lost grants. The
*gateway* is a per-node actor that resolves ``ObjectRef``s and detects the death of client processes.
``pending_call.CallState`` has the state diagram.

All of this runs on the client's event loop (the *loop*), except for the methods that the *fast path* uses, on which a
blocked thread sends its call and reads the reply itself.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable

import msgspec
from typing_extensions import override

from concoord_ray.client.call_order import CallOrder
from concoord_ray.client.call_timeouts import CallTimeouts
from concoord_ray.client.calls_awaiting_refs import HeldCalls
from concoord_ray.client.ended_tasks import TasksWithGrants
from concoord_ray.client.loss_errors import NO_LOSS, unsent_expiry_error
from concoord_ray.client.pacing import Mark
from concoord_ray.client.pending_call import CANCELLING, DONE, NEW, NO_RESULT, QUEUED, RELEASES, SENT, PendingCall
from concoord_ray.client.request_retries import Key
from concoord_ray.client.session_connection import SessionConnection
from concoord_ray.errors import CallCancelled, ConcoordError, ConfigurationError
from concoord_ray.protocol.client_messages import Read, Reply, Request
from concoord_ray.protocol.commands import OWN, Call, Cancel, Command, EndWait, Entry, UpdateReferences, encode_message
from concoord_ray.protocol.net.loop_logs import loop_safe_logger
from concoord_ray.roles.messaging.member_directory import Boot, Discovery

logger = loop_safe_logger(__name__)

#: A ``__ray_terminate__`` that has waited this long for earlier calls logs a warning.
_EXPLAIN_AFTER_S = 10.0

_STILL_WAITING = (
    "__ray_terminate__ of %s %s has waited %g s for this process's earlier calls of %s, and goes on waiting. If such a "
    "call never ends, use concoord.delete(handle), which waits for no method."
)
_NOT_SENT = "The call was cancelled before it was sent."
_MAY_HAVE_RUN = "The call was cancelled. If its method had run by then, what it did remains in effect."


class CallLifecycle(SessionConnection):
    """Orders, sends, cancels and finishes calls. Each unfinished call is in the collection for its state."""

    def __init__(
        self,
        boot: Boot,
        discovery: Discovery,
        description: str,
        gateway: int | None,
        is_task_running: Callable[[str], bool],
    ) -> None:
        super().__init__(boot, discovery, description, gateway)
        self.timeouts = CallTimeouts(
            boot.config,
            self.requests,
            run_step=self._run_step,
            send_internal=self._send_internal,
            abandon=self._abandon_timed_out,
        )
        self.tasks = TasksWithGrants(is_task_running)  # The Ray tasks whose locks are released when they end.
        self._config = boot.config
        #: The ``QUEUED`` calls, waiting respectively for ObjectRefs, for earlier calls or a session, and for a retry.
        self._held_calls = HeldCalls()
        self._order = CallOrder()
        self._overloaded: dict[PendingCall, None] = {}
        #: The calls that await a reply, that await their caller's receipt of it, and that await their ``Cancel``.
        self._sent: dict[Key, PendingCall] = {}
        self._answered: dict[PendingCall, None] = {}
        self._cancelling: dict[Key, PendingCall] = {}

    # Steps that callers hand to the loop.

    def begin(self, call: PendingCall) -> None:
        """Start a ``NEW`` call, or hold it until its dependencies are ready. The fast path may have sent it already."""
        # ``cancel`` may have run first: it finishes an unsent call, but starts a release, which must always execute.
        if call.state is not NEW:
            return
        if call.deadline_s is not None:
            self.timeouts.watch_deadline(call)
        held = self._held_calls
        if call.is_terminate:  # A ``__ray_terminate__`` awaits its caller's earlier calls, and warns if that is slow.
            earlier = held.wait_for_earlier(call, self._unfinished_calls(), self.cancel)
            call.wait_timer = asyncio.get_running_loop().call_later(_EXPLAIN_AFTER_S, _explain_terminate, call, earlier)
        # A call that the fast path has sent precedes the calls that were held since then, so it must not wait for them.
        if call.awaits_dependencies or (held.queues and not call.sent_by_fast_path and held.holds_back(call)):
            call.state = QUEUED
            held.add(call)
        else:
            self._start(call)

    def enqueue_mark(self, mark: Mark) -> None:
        """Queue a pacing mark, which ends once all the calls that started before it have been applied."""
        mark.queued_at_s = time.monotonic()
        if self._order.admit(mark):
            mark.end(NO_RESULT)

    def complete(self, call: PendingCall, outcome: Call | Reply) -> None:
        """Supply the command of a call that awaited ``ObjectRef`` arguments, or end it with an argument's error."""
        if isinstance(outcome, Reply):
            call.end(outcome)
            self._finish(call)
        else:
            call.command = outcome
            call.awaits_dependencies = False
            self._held_calls.completed(call)

    def cancel(self, call: PendingCall, error: ConcoordError | None = None, *, is_abandoned: bool = False) -> None:
        """Cancel a call whose result is no longer wanted. A parked call stops waiting, and its grant is revoked.

        The caller gets ``error``, or else CallCancelled. A release is never cancelled: it is executed even if its
        caller was interrupted before starting it. ``is_abandoned`` means that the client has lost contact with the
        leader, not that the user has cancelled, so the replicas let an async method run to its end.
        """
        entry = call.entry
        if call.flags & RELEASES:
            self.begin(call)
            return
        # No ``Cancel`` is needed for an unsent call, for a read, or if the end of its session has revoked its grant.
        if entry is None or call.readonly or entry.session != self.session_id:
            self._finish(call)
        elif call.state is not CANCELLING and call.state is not DONE:
            self._leave_state(call)
            call.state = CANCELLING
            self._cancelling[entry.session, entry.seq] = call
            self._send_internal(Cancel(entry.seq, is_abandoned=is_abandoned), entry.session)
            self._order.remove(call)  # Only after sending the ``Cancel``, so that later calls wait for that instead.
        # Wake the caller last, or its next call could take effect before the cancellation.
        call.fail(error or CallCancelled(_NOT_SENT if entry is None else _MAY_HAVE_RUN))

    def interrupt(self, call: PendingCall) -> None:
        """End a condition's wait early. Its caller continues to wait until it has reacquired the lock."""
        if call.outcome is not None:
            return
        if call.entry is None:  # The lock was not released yet.
            self.cancel(call)
        else:
            self._send_internal(Cancel(call.entry.seq, timed_out=True, regains_lock=True), call.entry.session)

    def drop(self, call: PendingCall) -> None:
        """Cancel a call whose ObjectRef was dropped, unless the call has ended: its result may have been read."""
        if call.outcome is None:
            call.end(NO_RESULT)  # Ray would print an error that nobody reads.
            self.cancel(call)

    # Callable from any thread. The fast path uses these methods to send a ``NEW`` call itself.

    def await_arguments(self, call: PendingCall) -> None:
        """Mark a call that is about to begin as waiting for ``ObjectRef`` arguments, which ``complete`` supplies."""
        call.awaits_dependencies = True
        self._held_calls.expect(call)

    def is_held_back(self, call: PendingCall) -> bool:
        """Return whether a new call has to wait for ``ObjectRef``s: its own, or those of an earlier call."""
        return call.awaits_dependencies or call.is_terminate or self._held_calls.will_hold_back(call)

    def may_bypass_loop(self, call: PendingCall) -> bool:
        """Return whether a new call may use the fast path, because it would overtake no call on the loop."""
        if self._held_calls.queues and self._held_calls.holds_back(call):  # Check first: held calls move to ``_order``.
            return False
        return self._order.is_clear and not call.is_terminate

    def assign_seq(self, call: PendingCall) -> Entry | None:
        """Assign the session's next seq to a call, and return its entry.

        Return None if the call's session is not open, or if the call must stay unsent because it may get the error that
        reports lost grants. If the command cannot be encoded, fail the call and return None.
        """
        session = self.sessions.current
        if session is None or session.id is None or (call.session and call.session != session.id):
            return None
        if self._loss.stage is not NO_LOSS and self._loss.holds_back(call):
            return None
        try:
            call.entry = session.entry(call.command, readonly=call.readonly, is_pipelined=call.is_pipelined)
        except (TypeError, ValueError, OverflowError, RecursionError, msgspec.EncodeError) as error:
            call.state = DONE
            call.fail(ConfigurationError(f"The call was not sent, since it cannot be encoded: {error}."))
        return call.entry

    # Sending.

    @property
    def _has_queued(self) -> bool:
        """Whether a call waits for earlier calls, for a session, or for a retry."""
        return self._order.has_unsent or bool(self._overloaded)

    def _start(self, call: PendingCall) -> None:
        """Send a call whose dependencies are ready, or queue it behind earlier calls or until a session is open."""
        if call.wait_s is not None and call.wait_timer is None:  # ``wait_s`` is as in ``acquire(timeout=1)``.
            self.timeouts.watch_wait(call, call.wait_s)
        if call.session and call.session != self.session_id:
            self._send(call)  # Its session has ended, so this fails the call without waiting for a new session.
        elif not self._order.admit(call):
            call.state = QUEUED
            call.queued_at_s = time.monotonic()
        elif not self._send(call):  # ``_send`` has queued the call, because no session is open.
            call.queued_at_s = time.monotonic()
            self.open_session()

    def _send(self, call: PendingCall) -> bool:
        """Submit a call to the request sender. Fail it instead if it is unencodable, or to report an expiry or a loss.

        Return False if the call was requeued instead, because there is no usable session yet.
        """
        command = call.command
        # An ``UpdateReferences`` must work even if the session has expired, since handles outlive sessions. So it is
        # sent outside any session, and only names the latest as the owner of the references (``OWN``: there was none
        # yet).
        if type(command) is UpdateReferences and self.sessions.last_id != OWN:
            command = msgspec.structs.replace(command, session=self.sessions.last_id)
            call.entry = Entry(0, _new_nonce(), (), encode_message(command))  # Session 0; a random seq identifies it.
        entry = call.entry or self.assign_seq(call)  # The fast path may have assigned the seq already.
        if entry is not None:
            call.state = SENT
            self._sent[entry.session, entry.seq] = call
            self._order.sent(call)
            message = Read(entry) if call.readonly else Request(entry)
            persists = call.flags & RELEASES != 0  # If so, it is retried even after a timeout.
            follows = call.readonly and call.is_pipelined and self._order.has_writes  # It must run after those writes.
            self.requests.submit(
                message,
                time.monotonic(),
                was_sent=call.sent_by_fast_path,
                command=command,
                persists=persists,
                follows=follows,
            )
            return True
        if self._loss.is_for(call):  # Fail this call to report a loss, after querying the details for the error.
            boot = self.messenger.boot
            self._start(self._loss.query_and_report(call, name=boot.name, ensemble=boot.ensemble))
        elif call.session or self.sessions.must_report_expiry:  # A session has expired: tell this caller.
            call.state = DONE
            self.sessions.expiry_reported()
            call.fail(unsent_expiry_error(call))
        elif call.state is not DONE:  # It is ``DONE`` if ``assign_seq`` could not encode it.
            call.state = QUEUED
            self._order.requeue(call)
            return False
        self._order.remove(call)  # The call will not be sent, so later calls need not wait for it.
        return True

    @override
    def flush(self) -> None:
        """Send queued messages and process outcomes, and then send the calls that those outcomes have unblocked."""
        super().flush()
        while (self._held_calls.changed or self._order.has_unsent) and self._send_ready():
            super().flush()

    def _send_ready(self) -> bool:
        """Send held and queued calls that are no longer blocked. Return whether messages or outcomes are pending."""
        for call in self._held_calls.pop_ready():
            self.tasks.watch_again(call.caller)  # The Ray task may have ended while there was no session to notify.
            self._start(call)
        while (ready := self._order.pop_ready()) is not None:
            if type(ready) is Mark:  # Never sent: it tells a throttled caller that the calls before it were applied.
                self._finish(ready)
                ready.end(NO_RESULT)
            elif not self._send(ready):
                if self.sessions.refusal is None:  # After a refusal of a session, ``tick`` asks again, at intervals.
                    self.open_session()
                break
        self._send_barrier(is_late=False)  # A parked write has no reply yet. A no-op's reply proves it was applied.
        return bool(self.requests.outbox or self.requests.outcomes)

    def _send_barrier(self, *, is_late: bool) -> None:
        """If a read waits for a possibly parked write, send a no-op whose reply proves that the write was applied."""
        if self._order.needs_barrier(is_late=is_late):
            self._send_internal(EndWait(0), self.session_id)  # No call has seq 0, so this is a no-op.

    def _send_internal(self, command: Command, session: int | None) -> PendingCall | None:
        """Send a command that no caller waits for, such as ``Cancel``. Return None instead if ``session`` has ended."""
        if session is None or session != self.session_id:
            return None
        call = internal_call(command, session)
        self._order.admit_ahead(call)
        self._send(call)
        return call

    def open_session(self) -> None:
        """Request a session, unless there is one or a request is in flight."""
        # Writes of the previous session may still be refused and requeued, and must then precede newer calls.
        if self.sessions.current is None and not self._order.has_writes:
            self.sessions.open(_new_nonce(), time.monotonic())
            self._open_early(self.gateway.member)

    # The end of a call.

    def _end_unexecuted(self, call: PendingCall, error: ConcoordError) -> None:
        """Fail a call that no leader has executed. If later requests name it as predecessor, send a ``Cancel`` too."""
        if call.entry is not None and self.requests.is_in_chain(call.entry.session, call.entry.seq):
            self.cancel(call, error)
        else:
            self._finish(call)
            call.fail(error)

    def _finish(self, call: PendingCall) -> None:
        """Acknowledge a call and mark it ``DONE``. This is only for calls that hold no grant to revoke."""
        self._leave_state(call)
        self._order.remove(call)
        self._acknowledge(call)

    def _leave_state(self, call: PendingCall) -> None:
        """Remove a call from the collection for its state, and stop retrying it. It stays in ``_order``."""
        self._held_calls.remove(call)
        self._overloaded.pop(call, None)
        self._answered.pop(call, None)
        entry = call.entry
        if entry is not None:
            self._sent.pop((entry.session, entry.seq), None)
            self.requests.forget(entry.session, entry.seq)
            if call.state is NEW or call.state is QUEUED:  # The fast path built the entry, but may not have sent it.
                self.requests.save_acks(entry)

    def _acknowledge(self, call: PendingCall) -> None:
        """Mark a call ``DONE``, and let the ensemble evict its cached reply."""
        session = self.sessions.current
        entry = call.entry
        if session is not None and entry is not None and session.id == entry.session and not call.readonly:
            session.acknowledge(entry.seq, time.monotonic())
        call.state = DONE

    def unfinished_commands(self) -> list[Command]:
        """Return the commands of the calls that have not ended."""
        return [call.command for call in self._unfinished_calls()]

    def _unfinished_calls(self) -> list[PendingCall]:
        return [*self._held_calls, *self._order.unsent(), *self._overloaded, *self._sent.values()]

    def _abandon_timed_out(self, call: PendingCall) -> None:
        """Fail a call that has timed out. Cancel it if it may have run."""
        may_have_run = call.may_have_run(self.requests)
        error = self.timeouts.timeout_error(may_have_run=may_have_run, waits_for_refs=call in self._held_calls)
        if may_have_run:
            self.cancel(call, error)
        else:
            self._end_unexecuted(call, error)

    def _run_step(self, step: Callable[[], None]) -> None:
        """Run a timer's callback, and send what it has queued. If the callback raises, ``broken`` stops the client."""

        def step_and_flush() -> None:
            step()
            self.flush()

        self.messenger.fail_stop.step(step_and_flush)


def _explain_terminate(terminate: PendingCall, earlier: set[PendingCall]) -> None:
    """Log the methods for which a ``__ray_terminate__`` is still waiting, if there are any."""
    methods = sorted({f"{call.command.method}()" for call in earlier if type(call.command) is Call})
    if methods and (info := terminate.about) is not None:
        name = f"#{info.object_id}" if info.name is None else repr(info.name)
        logger.warning(_STILL_WAITING, info.class_name, name, _EXPLAIN_AFTER_S, ", ".join(methods))


def internal_call(command: Command, session: int) -> PendingCall:
    """Return a call that no caller waits for. It is retried until it is answered, but only in this session."""
    call = PendingCall(command, flags=RELEASES)
    call.session = session
    call.outcome = NO_RESULT
    return call


def _new_nonce() -> int:
    """Return a seq for a sessionless entry. It is random, since all processes share that number space."""
    return secrets.randbits(62) + 1
