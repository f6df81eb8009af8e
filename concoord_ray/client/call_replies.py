"""Handle a call's reply, its refusal, and the failure of its request.

``call_lifecycle`` has the terms and the invariants, and sends the calls.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import partial

from typing_extensions import override

from concoord_ray.client.call_lifecycle import CallLifecycle
from concoord_ray.client.calls import is_refused_as, unpack
from concoord_ray.client.large_results import ResultDownload
from concoord_ray.client.loss_errors import expiry_error
from concoord_ray.client.pending_call import (
    ACQUIRES,
    ANSWERED,
    AWAITS_LOSS,
    MAY_SAVE,
    PARKS,
    QUEUED,
    RELEASES,
    PendingCall,
    local_reply,
)
from concoord_ray.client.request_retries import CallOutcome, Failed
from concoord_ray.client.unreadable_items import READ_WITHIN_S
from concoord_ray.errors import (
    ConcoordError,
    FrameTooLarge,
    NoSuchObject,
    OtherVersion,
    OutcomeUnknown,
    Overloaded,
    ProtocolViolation,
    ResultTooLarge,
    SessionExpired,
)
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    OUT_OF_ORDER,
    OWN,
    REFUSED,
    Call,
    Cancel,
    Outcome,
    ReadResult,
    ReferenceChange,
    SetLease,
    UpdateReferences,
    decode_refusal,
)
from concoord_ray.roles.messaging.member_directory import Boot, Discovery

#: The result of ``lost()`` when this process detects the loss locally.
IS_LOST = local_reply(result=True)


class ReplyHandler(CallLifecycle):
    """Ends, retries or cancels each call according to its reply, and acknowledges that reply."""

    def __init__(
        self,
        boot: Boot,
        discovery: Discovery,
        description: str,
        gateway: int | None,
        is_task_running: Callable[[str], bool],
    ) -> None:
        super().__init__(boot, discovery, description, gateway, is_task_running)
        #: How many calls of this process's callers have been answered.
        self.answer_count = 0
        #: When a call that was retried for overload has last been executed. The others may then keep trying.
        self._retry_succeeded_at_s = -math.inf
        self.requests.on_new_leader = self._renumber_reads  # So that a previous leader's late replies are ignored.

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

    def answered(self, call: PendingCall, reply: Reply) -> None:
        """End an executed call with its reply. The fast path calls this too, on its own thread.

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
            call.end(IS_LOST)  # The object was deleted, and the grant with it, so ``lost()`` returns True.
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
                if call.decide_item(goes_back=True):
                    return call
                self._answered[call] = None  # Another process has the call's ref, and may be able to read the item.
        return None

    def _take_answered(self, call: PendingCall) -> bool:
        """Remove a call from ``_answered`` in one atomic step. Return False if another thread was faster."""
        return self._answered.pop(call, False) is None


def _is_out_of_order(reply: Reply) -> bool:
    return reply.outcome is REFUSED and decode_refusal(reply.payload).error == OUT_OF_ORDER
