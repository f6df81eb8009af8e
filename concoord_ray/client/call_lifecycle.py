"""The client-side state machine of a call: send it, retry or cancel it, and acknowledge its reply.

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

Only the tracker sends commands. It relies on ``call_timeouts`` to time calls out, on ``session`` for the current
session, on ``loss_errors`` (``_loss``) to fail one call as a report that a restart or recovery has lost grants, and on
``ended_tasks`` to detect finished Ray tasks. The *gateway* is a per-node actor that resolves ``ObjectRef``s and detects
the death of client processes. ``pending_call.CallState`` has the state diagram.

All of this runs on the client's event loop (the *loop*), except for the methods that the *fast path* uses, on which a
blocked thread sends its call and reads the reply itself.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections.abc import Callable
from functools import partial

import msgspec
from typing_extensions import override

from concoord_ray.client import caller_names
from concoord_ray.client.call_order import CallOrder
from concoord_ray.client.call_timeouts import CallTimeouts
from concoord_ray.client.calls import is_refused_as, unpack
from concoord_ray.client.calls_awaiting_refs import HeldCalls
from concoord_ray.client.ended_tasks import TasksWithGrants
from concoord_ray.client.large_results import ResultDownload
from concoord_ray.client.loss_errors import (
    NO_LOSS,
    expiry_error,
    unsent_expiry_error,
)
from concoord_ray.client.pacing import Mark
from concoord_ray.client.pending_call import (
    ACQUIRES,
    ANSWERED,
    AWAITS_LOSS,
    CANCELLING,
    DONE,
    MAY_SAVE,
    NEW,
    NO_RESULT,
    PARKS,
    QUEUED,
    RELEASES,
    SENT,
    PendingCall,
    local_reply,
)
from concoord_ray.client.request_retries import CallOutcome, Failed, Key
from concoord_ray.client.session_connection import SessionConnection
from concoord_ray.client.unreadable_items import READ_WITHIN_S
from concoord_ray.errors import (
    CallCancelled,
    ConcoordError,
    ConfigurationError,
    FrameTooLarge,
    NoSuchObject,
    OtherVersion,
    OutcomeUnknown,
    Overloaded,
    ProtocolViolation,
    ResultTooLarge,
    SessionExpired,
)
from concoord_ray.protocol.client_messages import Read, Reply, Request
from concoord_ray.protocol.commands import (
    OUT_OF_ORDER,
    OWN,
    REFUSED,
    Call,
    Cancel,
    CloseSession,
    Command,
    EndTask,
    EndWait,
    Entry,
    HandleRef,
    Outcome,
    ReadResult,
    ReferenceChange,
    SetLease,
    UpdateReferences,
    decode_refusal,
    encode_message,
)
from concoord_ray.protocol.net.loop_logs import loop_safe_logger
from concoord_ray.roles.messaging.member_directory import Boot, Discovery

logger = loop_safe_logger(__name__)

#: Maximum number of unnamed objects that one command reports as no longer used.
_MAX_REFS_PER_COMMAND = 1000

#: The result of ``lost()`` when this process detects the loss locally.
_IS_LOST = local_reply(result=True)

#: A ``__ray_terminate__`` that has waited this long for earlier calls logs a warning.
_EXPLAIN_AFTER_S = 10.0

_STILL_WAITING = (
    "__ray_terminate__ of %s %s has waited %g s for this process's earlier calls of %s, and goes on waiting. If such a "
    "call never ends, use concoord.delete(handle), which waits for no method."
)
_NOT_TERMINATED = (
    "%r is not deleted: this process ends while its __ray_terminate__ still waits for its earlier calls. Write "
    "ray.get(handle.__ray_terminate__.remote())."
)
_NOT_SENT = "The call was cancelled before it was sent."
_MAY_HAVE_RUN = "The call was cancelled. If its method had run by then, what it did remains in effect."


class CallTracker(SessionConnection):
    """The unfinished calls of this process to one ensemble."""

    def __init__(
        self,
        boot: Boot,
        discovery: Discovery,
        description: str,
        gateway: int | None = None,
        *,
        is_task_running: Callable[[str], bool] = caller_names.is_task_running,
        limits: Callable[[], dict[str, float]] = dict,
        on_stop: Callable[[], None] = lambda: None,
        on_tick: Callable[[], None] = lambda: None,
    ) -> None:
        """``boot`` has the ensemble's identity and settings, and ``discovery`` finds its members.

        ``description`` names this process in ``concoord ps``. ``gateway`` is the index of this node's gateway, if
        known. ``limits`` returns the usage of the in-flight limits, which keepalives report for the status. ``on_stop``
        is called when no more calls can be made. ``on_tick`` runs the finalizers of garbage-collected objects.
        """
        super().__init__(boot, discovery, description, gateway)
        self.timeouts = CallTimeouts(
            boot.config,
            self.requests,
            run_step=self._run_step,
            send_internal=self._send_internal,
            abandon=self._abandon_timed_out,
        )
        self.tasks = TasksWithGrants(is_task_running)  # The Ray tasks whose locks are released when they end.
        #: Unnamed objects whose last handle in this process is gone. The next tick drops the references to them.
        self.unused: list[HandleRef] = []
        #: How many calls of this process's callers have been answered.
        self.answer_count = 0
        self._config = boot.config
        self._limits = limits
        self._on_stop = on_stop
        self._on_tick = on_tick
        #: The ``QUEUED`` calls, waiting respectively for ObjectRefs, for earlier calls or a session, and for a retry.
        self._held_calls = HeldCalls()
        self._order = CallOrder()
        self._overloaded: dict[PendingCall, None] = {}
        #: The calls that await a reply, that await their caller's receipt of it, and that await their ``Cancel``.
        self._sent: dict[Key, PendingCall] = {}
        self._answered: dict[PendingCall, None] = {}
        self._cancelling: dict[Key, PendingCall] = {}
        #: When ``_retry_queued`` runs next.
        self._retry_at_s = 0.0
        #: When a call that was retried for overload has last been executed. The others may then keep trying.
        self._retry_succeeded_at_s = -math.inf
        self.requests.on_new_leader = self._renumber_reads  # So that a previous leader's late replies are ignored.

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

    def close_session(self, done: Callable[[], None]) -> None:
        """Send the queued calls, close the session so that its grants are released at once, and then call ``done``.

        If no call is queued and there is no session or no leader, ``done`` is called immediately.
        """
        # Cancel each held ``__ray_terminate__``. Closing the session fails the calls that it waits for, but their
        # methods continue to run, and must not be cut short by the deletion.
        for terminate in [call for call in self._held_calls if call.is_terminate]:
            self.cancel(terminate, self.closed_error(may_have_run=False))
            if terminate.about is not None and terminate.about.name is not None:
                logger.warning(_NOT_TERMINATED, terminate.about.name)
        if self._has_queued or (self.session_id and self.requests.leader is not None):
            # Send any due keepalive: the leader may buffer this session's printed output until the next renewal.
            if self.sessions.current is not None:
                self.sessions.current.tick(time.monotonic(), self._limits)
            # An exiting process waits only briefly, so cancel the reads that could delay the queued writes.
            for read in self._order.reads_before_writes():
                self.cancel(read, self.closed_error(may_have_run=False))
            call = PendingCall(CloseSession())
            call.on_end = lambda _: done()
            self.begin(call)
        else:
            done()

    # Callable from any thread. The fast path uses these methods to move a call from ``NEW`` to ``ANSWERED``
    # or ``DONE``.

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

    def answered(self, call: PendingCall, reply: Reply) -> None:
        """End an executed call with its reply.

        The reply is acknowledged now, unless it may carry a grant. A grant must stay revocable until the caller has
        received the result (``PendingCall.is_received``), so ``acknowledge_received`` handles that reply later.
        """
        if reply.output:  # What the method has printed on the leader.
            self.show_output(reply.output)
        if call.outcome is None:
            self.answer_count += 1
        if call.flags & PARKS and call.outcome is None:  # Only a call that may park can carry a grant.
            call.state = ANSWERED
            if call.is_pipelined and reply.outcome is Outcome.VALUE and call.flags & ACQUIRES:
                call.readable_until_s = time.monotonic() + READ_WITHIN_S
            self._answered[call] = None
        else:
            self._acknowledge(call)
        call.end(reply)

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
        call = _internal_call(command, session)
        self._order.admit_ahead(call)
        self._send(call)
        return call

    # Replies, refusals and failures.

    @override
    def ended(self, outcome: CallOutcome) -> None:
        """Dispatch a request's reply or failure to its call, or to the session if it was a session request.

        A read normally bypasses the log. It is requeued if it overtook an earlier call, or if the leader demands that
        it go through the log. The reply to a ``Cancel`` also finishes the call that was cancelled, unless it was sent
        for a timeout: that call gets a reply of its own, with its result or CallTimeout.
        """
        call = self._sent.pop((outcome.session, outcome.seq), None)
        if call is None:
            if self.sessions.current is not None and self.sessions.current.is_opened_by(outcome):
                self._opening_ended(outcome)
            elif isinstance(outcome, Reply) and is_refused_as(outcome, SessionExpired):
                self.sessions.expired(outcome, reaches_caller=False)  # A background ``Acknowledge`` has no caller.
        elif not isinstance(outcome, Reply):
            self._on_failed(call, outcome)
        elif call.readonly and outcome.outcome is REFUSED and self._needs_log(call, outcome):
            call.send_through_log()
            self._requeue(call)
        elif call.readonly and call.is_pipelined and (self._order.is_early(call) or _is_out_of_order(outcome)):
            call.was_early = True
            self._requeue(call)
        else:
            if outcome.outcome is REFUSED:
                self._on_refused(call, outcome)
            else:
                self._on_executed(call, outcome)
            # Only now may the cancelled call be acknowledged: the log has revoked its grant.
            if type(call.command) is Cancel and not call.command.timed_out:
                self._finish(self._cancelling.pop((outcome.session, call.command.seq)))

    def _needs_log(self, read: PendingCall, refusal: Reply) -> bool:
        """Return whether a refused read of a method should be retried through the log."""
        if type(read.command) is not Call:
            return False
        if is_refused_as(refusal, FrameTooLarge):  # Only a cached result can be read in pieces.
            return not read.flags & MAY_SAVE and self.requests.refusal_of(ReadResult(0, 0)) is None
        return is_refused_as(refusal, ProtocolViolation)  # It has to store something, or an upgrade has changed it.

    def _download_result(self, call: PendingCall, notice: Reply) -> None:
        """Read the result of an executed call in pieces. The call stays ``SENT``, but later calls need not wait."""
        key = notice.session, notice.seq
        self._sent[key] = call
        call.is_downloading = True
        self._order.remove(call)
        self.timeouts.stop_timers(call)
        done = partial(self._on_downloaded, call)
        ResultDownload(notice, send=self._send, is_wanted=lambda: key in self._sent, done=done).request_piece()

    def _on_downloaded(self, call: PendingCall, outcome: CallOutcome) -> None:
        del self._sent[outcome.session, outcome.seq]
        if isinstance(outcome, Reply):
            self.answered(call, outcome)
        elif call.flags & RELEASES:
            call.end(outcome)
            self._finish(call)
        else:
            self.cancel(call, outcome.error)

    def _on_executed(self, call: PendingCall, reply: Reply) -> None:
        """End an executed call with its result or exception, and unblock the calls that were ordered after it."""
        if not self._order.is_clear:  # Some calls are queued or pipelined, and may be waiting for this reply.
            # A read, a fast-path request and a sessionless ``UpdateReferences`` name no predecessor, so their replies
            # do not prove that earlier writes have been applied.
            if call.readonly or call.sent_by_fast_path or not reply.session:
                self._order.remove(call)
            else:
                self._order.executed(call)  # This also marks all earlier writes as applied.
        if call.retry_until_s is not None:
            self._retry_succeeded_at_s = time.monotonic()
        if type(call.command) is SetLease:  # A longer lease may be relied on only once the log has confirmed it.
            self.sessions.lease_confirmed(call.command.ttl_ns / 1e9)
        self.answered(call, reply)

    def _on_failed(self, call: PendingCall, failure: Failed) -> None:
        """Fail a call whose request got no reply, and cancel it if it may have been sent, so that it keeps no grant.

        A release stays in flight, or its lock would stay held: only its caller gets an error. It ends only if it can
        never be sent, because it is too large or the leader's package version does not accept it.
        """
        was_not_sent = isinstance(failure.error, (FrameTooLarge, OtherVersion))
        if not call.flags & RELEASES:
            if was_not_sent:
                self._end_unexecuted(call, failure.error)
            else:
                self.cancel(call, failure.error, is_abandoned=not self.timeouts.has_timed_out(call))
        elif was_not_sent or self.requests.refusal_of(call.command) is not None:
            call.end(failure)
            self._finish(call)
        else:
            self._sent[failure.session, failure.seq] = call  # The request sender keeps trying.
            call.fail(self.timeouts.late_release_error())

    def _on_refused(self, call: PendingCall, reply: Reply) -> None:
        """Handle the ensemble's refusal of a call: retry the call if that is safe and may succeed, or else end it.

        A blocking call is retried after a temporary overload. A call is also retried, in a new session, if its session
        expired without holding a grant, since its caller has then lost nothing. A call that has timed out is not
        retried, because a new seq would evade the ``Cancel`` that was sent for it.
        """
        if reply.output:
            self.show_output(reply.output)  # What the method has printed on the leader.
        if decode_refusal(reply.payload).has_pieces:
            self._download_result(call, reply)
            return
        if is_refused_as(reply, SessionExpired):
            held_nothing = self.sessions.expired(reply, reaches_caller=call.outcome is None)
            if held_nothing and not call.session and not self.timeouts.has_timed_out(call):
                self._requeue(call)
                return
            call.fail(expiry_error(call, decode_refusal(reply.payload).message))
        elif is_refused_as(reply, Overloaded) and self._may_retry_later(call):
            self._finish(call)  # Acknowledge the refused seq. The retry gets a new seq.
            call.state = QUEUED
            call.entry = None
            call.sent_by_fast_path = False
            self._overloaded[call] = None
            return
        elif call.flags & AWAITS_LOSS and is_refused_as(reply, NoSuchObject):  # ``lost()`` waits for a grant's loss.
            call.end(_IS_LOST)  # The object was deleted, and the grant with it, so ``lost()`` returns True.
        # These two refusals replace a result, so the method may have run, and ``cancel`` must revoke its grant. A call
        # that later requests name as predecessor is cancelled too: acknowledging it now would unblock them too early.
        may_be_granted = is_refused_as(reply, ResultTooLarge) or is_refused_as(reply, OutcomeUnknown)
        if (may_be_granted or self.requests.is_in_chain(reply.session, reply.seq)) and not call.flags & RELEASES:
            call.end(reply)  # Only the first outcome counts, so the caller gets this error, not CallCancelled.
            self.cancel(call)
        else:
            self._finish(call)
            call.end(reply)

    def _may_retry_later(self, call: PendingCall) -> bool:
        """Return whether to retry an overloaded call under a new seq, behind all the calls sent in the meantime."""
        if type(call.command) is not Call or self.timeouts.has_timed_out(call):
            return False
        # A pipelined call must keep its position, and was already retried there (``DEFERRED``).
        if call.is_pipelined:
            return False
        call.retry_until_s = call.retry_until_s or time.monotonic() + self._config.quorum_timeout_s
        return time.monotonic() < max(call.retry_until_s, self._retry_succeeded_at_s + self._config.quorum_timeout_s)

    def _requeue(self, call: PendingCall) -> None:
        """Requeue a call that has had no effect, ahead of the calls that were made after it. It will get a new seq."""
        call.state = QUEUED
        call.entry = None
        call.sent_by_fast_path = False
        call.queued_at_s = time.monotonic()
        self._order.requeue(call)

    def _renumber_reads(self) -> None:
        """Assign new seqs to the unanswered pipelined reads, so that late replies from a previous leader are ignored.

        Such a reply could reflect an older state than the new leader's reply to the preceding read.
        """
        for read in self._order.sent_reads():
            self._leave_state(read)
            self._requeue(read)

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

    def acknowledge_received(self, run_finalizers: Callable[[], None], now_s: float = math.inf) -> None:
        """Acknowledge the replies that their callers have received. With ``now_s``, allow for their refs' readers."""
        received = [
            call
            for call in self._answered.copy()
            if call.is_received and not call.is_gathered and call.readable_until_s <= now_s
        ]
        run_finalizers()  # Finalizers may cancel some of these calls.
        for call in received:
            if call.state is ANSWERED and self._take_answered(call):
                self._acknowledge(call)

    def take_unacknowledged(self, is_payload: Callable[[bytes], bool]) -> PendingCall | None:
        """Return an acquire with such a result, for the caller to cancel. It is no longer acknowledged. Thread-safe."""
        for call in self._answered.copy():
            reply = call.outcome
            is_match = call.flags & ACQUIRES and isinstance(reply, Reply) and is_payload(reply.payload)
            if is_match and self._take_answered(call):
                return call
        return None

    def _take_answered(self, call: PendingCall) -> bool:
        """Remove a call from ``_answered`` in one atomic step. Return False if another thread was faster."""
        return self._answered.pop(call, False) is None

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

    def abandon(self, error: ConcoordError | None = None) -> None:
        """Fail all unfinished calls because this client is closed. ``error`` replaces the default error."""
        queued = (*self._held_calls, *self._order.unsent(), *self._overloaded)
        for call in (*queued, *self._sent.values(), *self.gateway.calls.values()):
            if self.is_gone and call.flags & AWAITS_LOSS:
                call.end(_IS_LOST)
            may_have_run = call.may_have_run(self.requests)
            call.fail(error or self.closed_error(may_have_run=may_have_run, is_release=bool(call.flags & RELEASES)))
            self._leave_state(call)
            self._order.remove(call)
            call.state = DONE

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

    # The session.

    def open_session(self) -> None:
        """Request a session, unless there is one or a request is in flight."""
        # Writes of the previous session may still be refused and requeued, and must then precede newer calls.
        if self.sessions.current is None and not self._order.has_writes:
            self.sessions.open(_new_nonce(), time.monotonic())
            self._open_early(self.gateway.member)

    def update_lease(self, call: PendingCall | None) -> None:
        """Set the session's lease to the longest that a ``with concoord.lease(...)`` block asks for, or to the default.

        The lease is how long the session, and so its grants, survive without a keepalive. This runs when such a block
        starts or ends. To wait until the log has confirmed the new lease, pass a ``call``, which ends at that point.
        """
        command = SetLease(int(self.sessions.wanted_lease_s() * 1e9))
        self.sessions.shorten_lease()  # To be safe, assume a shorter lease at once, but a longer only when confirmed.
        if call is not None:
            call.command = command
            self.begin(call)
        elif self.sessions.current is not None:
            call = PendingCall(command, flags=RELEASES)  # The flag has it retried until it is answered, like a release.
            call.outcome = NO_RESULT  # Nobody waits for it.
            self.begin(call)

    def _opening_ended(self, outcome: CallOutcome) -> None:
        """Handle the outcome of ``OpenSession``: fail the queued calls on an error, or else set up the new session."""
        try:
            session_id = unpack(outcome)
        except ConcoordError as error:  # No leader, or too many sessions.
            self.sessions.refused(error)
            self._fail_queued([*self._order.unsent(), *self._overloaded], error)
            return
        last_id = self.sessions.last_id  # ``OWN`` if this is the first session.
        self.sessions.opened(session_id)
        if last_id != OWN:  # Transfer this process's references to unnamed objects to the new session.
            self._send_internal(UpdateReferences(OWN, ReferenceChange.TRANSFER, last_session=last_id), session_id)
        elif self._loss.is_possible:  # The ensemble has restarted: ask whether this process held a grant before.
            self._send(self._loss.query_previous_session(session_id))
        self.gateway.watch(session_id)  # The gateway will end the session if this process dies.

    def _fail_queued(self, queued: list[PendingCall], error: ConcoordError) -> None:
        """Fail calls that have not been sent. A release stays queued, and only its caller gets an error."""
        for call in queued:
            if call.flags & RELEASES:
                call.fail(self.timeouts.late_release_error())
            else:
                self.cancel(call, error)

    def _retry_queued(self, now_s: float) -> None:
        """Retry calls that were refused for overload, try to unblock the unsent calls, and fail overdue calls."""
        overloaded = self._overloaded
        self._overloaded = {}
        for call in overloaded:
            self._start(call)
        if not self._order.has_unsent:
            return
        self.open_session()
        self._send_barrier(is_late=True)  # Calls may wait for a parked write. A no-op's reply proves it was applied.
        # A queued call may be behind a release, which is retried forever, so it has to time out here once the leader
        # has been missing or busy for too long. Calls that wait for a session fail when the request for it does.
        error = None if self.sessions.is_opening else self.requests.error_for_unsent(now_s)
        if error is not None:
            cutoff_s = now_s - self._config.quorum_timeout_s
            self._fail_queued([call for call in self._order.unsent() if call.queued_at_s <= cutoff_s], error)

    # The end of the ensemble.

    @override
    def gone(self, following: str = "") -> None:
        """End all unfinished calls and stop, since the ensemble is gone. ``following`` is its successor's id."""
        super().gone(following)
        self._on_stop()
        self.abandon()

    # Events of the messenger.

    @override
    def tick(self, now_s: float) -> None:
        """Run the periodic work: acknowledgements, timeouts, ended tasks, retries, keepalives and gateway updates."""
        self.acknowledge_received(self._on_tick, now_s)
        self.timeouts.tick(now_s)
        self._end_tasks()  # Have the locks of finished Ray tasks released.
        self._drop_unused_refs()
        if now_s >= self._retry_at_s:
            self._retry_at_s = now_s + self._config.retransmit_interval_s
            self._retry_queued(now_s)
        if (session := self.sessions.current) is not None:
            session.tick(now_s, self._limits)
            if session.may_be_lost(now_s):  # The lease may have expired, so tell the callers that wait in ``lost()``.
                self._resolve_lost_calls()
        self.gateway.tick(now_s, is_busy=self.is_busy)  # Stay connected to it while this process may hold a grant.
        super().tick(now_s)

    @property
    def is_busy(self) -> bool:
        """Whether this process may hold a grant, such as a lock. If so, a gateway should watch for its death."""
        return caller_names.is_resident() or self.tasks.is_any_running

    def _end_tasks(self) -> None:
        """Report the Ray tasks that have ended, so that their locks are released. Their queued calls are sent first."""
        for task in self.tasks.find_ended():
            session_id = self.session_id
            if session_id is not None:
                self.tasks.forget(task)
                self._start(_internal_call(EndTask(task), session_id))
            elif not self._has_queued:  # Otherwise a call of the task may yet acquire something in the next session.
                self.tasks.forget(task)

    def _drop_unused_refs(self) -> None:
        while self.unused:
            handle_refs = tuple(self.unused[:_MAX_REFS_PER_COMMAND])
            del self.unused[:_MAX_REFS_PER_COMMAND]
            self._start(PendingCall(UpdateReferences(OWN, ReferenceChange.REMOVE, handle_refs), flags=RELEASES))

    def _resolve_lost_calls(self) -> None:
        """Make pending ``lost()`` calls return True: the lease may have expired while the ensemble is unreachable."""
        awaiting = [call for call in self._sent.values() if call.flags & AWAITS_LOSS]
        for call in awaiting:
            call.end(_IS_LOST)
            self.cancel(call)

    @override
    def broken(self, error: BaseException) -> None:
        """Fail unfinished and later calls. The user's process continues."""
        logger.critical("the connection to ensemble %r failed", self.messenger.boot.name, exc_info=error)
        self._on_stop()
        self.abandon(OutcomeUnknown(f"This process's client of the ensemble had an internal error: {error!r}."))


def _explain_terminate(terminate: PendingCall, earlier: set[PendingCall]) -> None:
    """Log the methods for which a ``__ray_terminate__`` is still waiting, if there are any."""
    methods = sorted({f"{call.command.method}()" for call in earlier if type(call.command) is Call})
    if methods and (info := terminate.about) is not None:
        name = f"#{info.object_id}" if info.name is None else repr(info.name)
        logger.warning(_STILL_WAITING, info.class_name, name, _EXPLAIN_AFTER_S, ", ".join(methods))


def _internal_call(command: Command, session: int) -> PendingCall:
    """Return a call that no caller waits for. It is retried until it is answered, but only in this session."""
    call = PendingCall(command, flags=RELEASES)
    call.session = session
    call.outcome = NO_RESULT
    return call


def _is_out_of_order(reply: Reply) -> bool:
    return reply.outcome is REFUSED and decode_refusal(reply.payload).error == OUT_OF_ORDER


def _new_nonce() -> int:
    """Return a seq for a sessionless entry. It is random, since all processes share that number space."""
    return secrets.randbits(62) + 1
