"""Retry each request until the leader answers it: immediately after a failover, and with backoff while it is busy.

This module does no I/O: ``call_lifecycle`` and ``gateway`` feed it events and send its messages. A request is retried
here until it is answered or fails. After a failure, those two modules decide whether to resubmit it.

Acknowledgements of replies are piggybacked on later requests, and retried with them. If a request is abandoned, its
acknowledgements move to another request, so none is lost.

When the leader is lost there is no retry delay: all unanswered requests go to the next replica that announces itself as
leader (``RequestSender._follow_leader``). How soon that happens depends on ``election_timeout_s``, and on the reconnect
backoff of ``net.dialer``.

After ``quorum_timeout_s`` without a leader a request fails: with ``QuorumLost`` if it was never sent to a leader (a
retry is safe), else with ``OutcomeUnknown``. In a hand-over to another cluster, that time counts from the last sign of
progress (``HandingOver``), which replicas send in reply to probes.

Requests are executed in submission order. Each names its predecessor in ``Entry.after``: the last *pipelined* request,
whose caller did not wait for the reply (``call_order``). These links form the *chain*, which is never broken: an
abandoned request is replaced by a no-op with the same seq. That also stops a delayed copy from running out of order.

A request that the leader's release (its package version) would not understand is not sent, and fails with
``OtherVersion``. That is checked again for each leader, since a restart or a hand-over may change the release.

An overloaded leader replies ``Busy``. The refused requests, and all later requests, then wait in a retry queue in
submission order. One is sent for each reply that arrives, and a *round* of several every ``retransmit_interval_s``. The
round size doubles if the leader has refused nothing since the last round, and halves otherwise. While there is a
leader, waiting requests fail only if it replies nothing but ``Busy`` for ``quorum_timeout_s``: with ``Overloaded``, or
with ``OutcomeUnknown`` if an earlier leader may have executed them.

A pipelined call that hits a limit of the state machine is ``DEFERRED``, and waits in the same queue. After
``quorum_timeout_s`` it is sent once more, to get a final refusal.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from typing import NamedTuple, Union

import msgspec
from msgspec.structs import replace

from concoord_ray.client.leader_tracking import Absence, Leadership
from concoord_ray.config import Config
from concoord_ray.errors import ConcoordError, FrameTooLarge, OtherVersion, OutcomeUnknown, Overloaded, QuorumLost
from concoord_ray.protocol.client_messages import (
    Busy,
    HeldUp,
    KeepAlive,
    Leading,
    LeaseRenewed,
    NotLeader,
    Read,
    Reply,
    Request,
    ServiceMessage,
)
from concoord_ray.protocol.commands import (
    DEFERRED,
    OUT_OF_ORDER,
    REFUSED,
    Acknowledge,
    Command,
    Entry,
    ReadResult,
    decode_refusal,
    encode_message,
)
from concoord_ray.protocol.version_compatibility import RELEASE, is_older, refusal_of

#: A request's session and seq.
Key = tuple[int, int]
#: Ranges (first, last) of acknowledged seqs.
Acks = tuple[tuple[int, int], ...]

#: The index of a replica, and a message for that replica.
ToReplica = tuple[int, ServiceMessage]


class Failed(NamedTuple):
    """A call that was abandoned without a reply."""

    session: int
    seq: int
    error: ConcoordError


#: How a request has ended.
CallOutcome = Union[Reply, Failed]


class _Pending(msgspec.Struct, gc=False):
    """A request that is not answered yet."""

    message: Request | Read
    #: When it was submitted; or, if it ``persists``, when it was last reported as ``Failed``.
    since_s: float
    #: The request's rank in the order of submission.
    order: int
    #: How often the request was sent, not counting the times that the leader answered ``Busy``.
    sent: int = 0
    #: Whether it is in the retry queue for a busy leader.
    is_waiting: bool = False
    #: The entry's command, unless every release knows it.
    command: Command | None = None
    #: Whether it is still retried after it has failed for a missing or busy leader, as a lock's release is.
    persists: bool = False
    #: Whether ``Entry.after`` is final. It is set when the request is first sent.
    has_predecessors_set: bool = False
    #: Whether it joins the chain when it is first sent.
    is_pipelined: bool = False
    #: Whether it has joined the chain, so that later requests may name it in ``Entry.after``.
    is_in_chain: bool = False
    #: Whether it was abandoned, and remains only as the no-op that keeps the chain intact.
    is_no_op: bool = False
    #: When it was first ``DEFERRED``.
    deferred_at_s: float = math.inf

    @property
    def may_have_run(self) -> bool:
        return self.sent > 0 and isinstance(self.message, Request)


#: The number of refused requests that the first round sends.
_INITIAL_ROUND_SIZE = 16
_NO_OP = encode_message(Acknowledge())


class RequestSender:
    """Sends requests to the leader until they are answered.

    This class does no I/O. After calling any method, send the messages in ``outbox``, and handle the replies and
    failures in ``outcomes``.
    """

    def __init__(
        self, config: Config, now_s: float, unreachable: Callable[[], Absence], *, name: str = "default"
    ) -> None:
        """``unreachable`` returns the explanation to use when no replica is connected."""
        self.outbox: list[ToReplica] = []  # The messages that this object's owner must send.
        self.outcomes: list[CallOutcome] = []  # The replies and failures that the owner must handle.
        #: The replica that requests are sent to, None without a leader.
        self.leader: int | None = None
        #: Called before the unanswered requests go to a new leader. It may ``forget`` some of them.
        self.on_new_leader: Callable[[], None] = lambda: None
        #: The last announcement of a leader, which names its release; None before the first.
        self.leading: Leading | None = None
        #: Whether that leader runs a different release from this process.
        self.is_other_release = False
        #: Set by the session while keepalives go unanswered. The leader is then probed as if a call waited.
        self.is_renewal_late = False
        #: Whether all changes by this process are known to be in the archive (object storage). Checked at its exit.
        self.is_flushed = False
        #: The time of the last reply to a command, and that command's seq. They show that the leader makes progress.
        self.replied_at_s = -math.inf
        self._replied_seq = 0
        #: By replica index, the slow method that blocks other calls there, for the text of timeout errors.
        self._slow_methods: dict[int | None, str] = {}
        self._config = config
        self.max_payload_bytes = config.max_payload_bytes
        self.leadership = Leadership(config, now_s, unreachable, name)
        self._pending: dict[Key, _Pending] = {}  # The unanswered requests, by session and seq.
        #: The latest request's position in submission order.
        self._last_order = 0
        #: By session, the seqs that the next request must follow. They imply all earlier requests in the chain.
        self._chain_tails: dict[int, tuple[int, ...]] = {}
        #: Whether to acknowledge replies at once: a call was ``DEFERRED``, perhaps because too many are cached.
        self.wants_acks = False
        #: Requests that a busy leader refused, and later ones, as a heap of (order, key).
        self._waiting: list[tuple[int, Key]] = []
        #: The size of the last retry round, when the next round is due, and whether a request was refused since.
        self._round_size = _INITIAL_ROUND_SIZE
        self._next_round_at_s = now_s
        self._was_refused = False
        #: Acknowledgements that were piggybacked on abandoned or delayed entries, with their sessions.
        self._lost_acks: list[tuple[int, Acks]] = []
        #: The time since which the leader has answered nothing but ``Busy``; None if it has sent a reply since.
        self._busy_since_s: float | None = None

    @property
    def slow_method(self) -> str:
        """The slow method that blocks other calls, as last reported by the leader; empty if there is none."""
        return self._slow_methods.get(self.leader, "")

    def refusal_of(self, command: Command | None) -> OtherVersion | None:
        """Return the error for a command that is incompatible with the leader's release, or None. Thread-safe.

        ``command=None`` stands for a command that every release knows. Even that is refused if this process is too old.
        """
        leading = self.leading
        if leading is None or not self.is_other_release:
            return None
        if is_older(RELEASE, leading.oldest_caller):
            return OtherVersion(
                f"The ensemble has concoord_ray {leading.release}, which serves callers from {leading.oldest_caller} "
                f"on, and this process has {RELEASE}. Nothing was sent. Update the package here."
            )
        if command is None or is_older(RELEASE, leading.release):  # A newer leader knows all commands of this release.
            return None
        return refusal_of(command, leading.release)

    def submit(
        self,
        message: Request | Read,
        now_s: float,
        *,
        was_sent: bool = False,
        command: Command | None = None,
        persists: bool = False,
        follows: bool = False,
    ) -> None:
        """Send a request, and retry it until it is answered. Fail it at once if it is too large.

        ``was_sent`` means that the calling thread may have sent it already, on its own socket (the fast path).
        ``command`` is the entry's decoded command, for the version check. A request that ``persists``, such as a lock's
        release, is still retried after it was reported as ``Failed`` for a missing or busy leader. ``follows`` marks a
        read that must run after writes that are still unanswered. Other reads name no predecessor in the chain.
        """
        size_bytes = len(message.entry.command)
        if size_bytes > self.max_payload_bytes:
            text = (
                f"The arguments have {size_bytes} bytes, at most {self.max_payload_bytes} fit; nothing was "
                f"sent. Pass large data by reference, as a path or a key, or raise max_frame_bytes with "
                f"concoord.restart(ENSEMBLE, ...)."
            )
            self.save_acks(message.entry)
            self.outcomes.append(Failed(message.entry.session, message.entry.seq, FrameTooLarge(text)))
            return
        self._last_order += 1
        key = message.entry.session, message.entry.seq
        pending = self._pending[key] = _Pending(
            message,
            since_s=now_s,
            order=self._last_order,
            sent=1 if was_sent else 0,
            command=command,
            persists=persists,
            has_predecessors_set=type(message) is Read and not follows,
            is_pipelined=message.entry.may_defer,  # Exactly the pipelined entries allow deferral.
        )
        if self._waiting and type(command) is not ReadResult:  # The queue may wait for that result's acknowledgement.
            self.save_acks(message.entry)  # Send them separately: earlier requests may need the cache space they free.
            self._queue_for_retry(key, pending)
        else:
            self._send(pending)

    def submit_acks(self, entry: Entry, now_s: float) -> None:
        """Send an ``Acknowledge`` outside the chain and the retry queue, since earlier requests may depend on it."""
        self._last_order += 1
        pending = self._pending[entry.session, entry.seq] = _Pending(
            Request(entry), since_s=now_s, order=self._last_order, has_predecessors_set=True
        )
        self.wants_acks = False
        self._send(pending)

    def may_have_run(self, session: int, seq: int) -> bool:
        """Return whether a leader may have executed this request."""
        pending = self._pending.get((session, seq))
        return pending is not None and pending.may_have_run

    def is_in_chain(self, session: int, seq: int) -> bool:
        """Return whether later requests may wait for this request. Acknowledging it would unblock them too early."""
        pending = self._pending.get((session, seq))
        return pending is not None and pending.is_in_chain

    def is_catching_up(self, seq: int, since_s: float) -> bool:
        """Return whether the leader is still working through this process's commands that precede ``seq``.

        That is so if the last reply arrived at ``since_s`` or later and was for a lower seq, and the leader reports no
        slow method.
        """
        return self.replied_at_s >= since_s and self._replied_seq < seq and not self.slow_method

    def forget(self, session: int, seq: int) -> None:
        """Abandon a request. If it is in the chain, replace it with a no-op, so that its successors can execute."""
        pending = self._pending.get((session, seq))
        if pending is None or pending.is_no_op:
            return
        entry = pending.message.entry
        self.save_acks(entry)
        if pending.is_in_chain:
            pending.message = Request(Entry(session, seq, (), _NO_OP, entry.after))
            pending.command = None
            pending.is_no_op = True
        else:
            del self._pending[session, seq]

    def take_lost_acks(self, session: int) -> list[Acks]:
        """Remove and return the acknowledgements that ``save_acks`` has saved for ``session``, to be resent."""
        lost = self._lost_acks
        self._lost_acks = []
        return [acks for lost_by, acks in lost if lost_by == session]

    def save_acks(self, entry: Entry) -> None:
        """Save the acknowledgements of an entry that may never reach the log, so that a later entry carries them."""
        if entry.acks:
            self._lost_acks.append((entry.session, entry.acks))

    def answered(self, reply: Reply, now_s: float) -> None:
        """Complete the request that a reply is for, or retry it if it got a transient refusal.

        A reply frees capacity at the leader, so one request from the retry queue is sent as well.
        """
        key = reply.session, reply.seq
        pending = self._pending.get(key)
        if pending is None:
            return  # A duplicate, or the request was abandoned.
        if reply.outcome is REFUSED and self._retry_if_unrecorded(pending, reply, now_s):
            return
        del self._pending[key]
        if pending.is_in_chain:  # The request has been executed, so the next request need not name it.
            tails = self._chain_tails.get(reply.session, ())
            if tails == (reply.seq,):
                del self._chain_tails[reply.session]
            elif reply.seq in tails:
                self._chain_tails[reply.session] = tuple(seq for seq in tails if seq != reply.seq)
        if not pending.is_no_op:
            self.outcomes.append(reply)
        self._busy_since_s = None
        if reply.seq > 0 and reply.session:  # Record the leader's progress. Only a session's writes have ordered seqs.
            self.replied_at_s = now_s
            self._replied_seq = reply.seq
        if self._waiting:
            self._send_waiting(1)

    def _retry_if_unrecorded(self, pending: _Pending, refusal: Reply, now_s: float) -> bool:
        """Retry a request whose refusal the replicas did not record under its seq. Return whether it is retried.

        These refusals are ``DEFERRED``, FrameTooLarge, and ``OUT_OF_ORDER`` (a predecessor has not been executed yet).
        They leave the seq unused, so its successors in the chain cannot execute until it is sent again.
        """
        key = refusal.session, refusal.seq
        error = decode_refusal(refusal.payload).error
        if error == DEFERRED:
            self._handle_deferred(key, pending, now_s)
            return True
        if error == FrameTooLarge.__name__ and pending.is_in_chain:  # The leader did not propose the entry.
            if not pending.is_no_op:
                self.outcomes.append(refusal)
            self.forget(*key)  # This replaces the request with a no-op, which is sent below.
        elif error != OUT_OF_ORDER or type(pending.message) is Read:  # ``call_order`` says when to repeat a read.
            return False
        if self._waiting:
            self._queue_for_retry(key, pending)
        else:  # All its predecessors have been sent to this leader.
            self._send(pending)
        return True

    def receive(self, index: int, message: ServiceMessage, now_s: float) -> None:
        """Handle a message from the replica at ``index``, and switch leaders if the message reveals a change."""
        if isinstance(message, Reply):
            self.answered(message, now_s)
            if index == self.leader:  # Nothing changes about who leads.
                self.leadership.on_message(index, now_s)
                return
        elif isinstance(message, Leading):
            self._slow_methods.pop(index, None)
            self.leading = message
            self.is_other_release = message.release != RELEASE
            self.leadership.on_leader(index, now_s)
        elif isinstance(message, HeldUp):  # A slow method blocks other calls. Timeout errors will name it.
            self._slow_methods[index] = message.method
        elif isinstance(message, NotLeader):
            self.leadership.on_follower(index, message, now_s)
        elif isinstance(message, Busy):
            self._handle_busy((message.session, message.seq), now_s)
        if isinstance(message, LeaseRenewed):  # A lease renewal, which only a leader sends.
            self.leadership.on_renewal(index, now_s)
        else:
            self.leadership.on_message(index, now_s)  # Any message shows that the replica is alive.
        self._follow_leader()

    def connected(self, index: int, now_s: float) -> None:
        """Record a new connection to the replica at ``index``, whose first message will say whether it leads."""
        self.leadership.on_connection(index, now_s)
        self._follow_leader()

    def disconnected(self, index: int, now_s: float) -> None:
        """Record that the connection to the replica at ``index`` was closed."""
        self.leadership.forget(index, now_s)
        self._follow_leader()

    def tick(self, now_s: float) -> None:
        """Probe quiet replicas if a reply or renewal is awaited, retry refused requests, and fail overdue requests."""
        for probed in self.leadership.tick(now_s, is_awaited=bool(self._pending) or self.is_renewal_late):
            self.outbox.append((probed, KeepAlive(0, int(now_s * 1e9))))  # A probe is a keepalive without a session.
        self._follow_leader()
        if self.leader is not None:
            self._send_retry_round(now_s)
        elif self.leadership.is_handing_over(now_s):
            return  # No leader is expected during a hand-over, so nothing times out while that makes progress.
        elif self._pending and self.leadership.leaderless_s(now_s) > self._config.quorum_timeout_s:
            cutoff_s = now_s - self._config.quorum_timeout_s
            for key, pending in list(self._pending.items()):
                if pending.since_s <= cutoff_s:
                    self._time_out(key, pending, self._no_leader_error(may_have_run=pending.may_have_run), now_s)

    def error_for_unsent(self, now_s: float) -> ConcoordError | None:
        """Return the error for a call that has been queued for ``quorum_timeout_s``; None if it may keep waiting."""
        timeout_s = self._config.quorum_timeout_s
        if self.leadership.leaderless_s(now_s) > timeout_s and not self.leadership.is_handing_over(now_s):
            return self._no_leader_error(may_have_run=False)
        if self._busy_since_s is not None and now_s - self._busy_since_s >= timeout_s:
            return self._too_busy_error(may_have_run=False)
        return None

    def fail_unsent(self, error: ConcoordError) -> None:
        """Fail the requests that no leader can have executed."""
        for key, pending in list(self._pending.items()):
            if not (pending.may_have_run or pending.is_no_op):
                self.forget(*key)
                self.outcomes.append(Failed(*key, error))

    def _time_out(self, key: Key, pending: _Pending, error: ConcoordError, now_s: float) -> None:
        """Report a request as ``Failed``, and abandon it unless it ``persists``."""
        if pending.is_no_op:
            return
        self.outcomes.append(Failed(*key, error))
        if pending.persists:
            pending.since_s = now_s
        else:
            self.forget(*key)

    # Retries while the leader is busy.

    def _handle_busy(self, key: Key, now_s: float) -> None:
        pending = self._pending.get(key)
        if pending is None:
            return
        pending.sent = max(0, pending.sent - 1)  # This copy will not be executed.
        if self._busy_since_s is None:
            self._busy_since_s = now_s
        self.save_acks(pending.message.entry)  # The requests ahead of it may be waiting for its acknowledgements.
        self._back_off(key, pending, now_s)

    def _handle_deferred(self, key: Key, pending: _Pending, now_s: float) -> None:
        self.wants_acks = True
        pending.deferred_at_s = min(pending.deferred_at_s, now_s)
        if now_s - pending.deferred_at_s >= self._config.quorum_timeout_s:
            # Stop deferring all pipelined requests: if each waited a full timeout, a burst could take hours to fail.
            for other in self._pending.values():
                if other.is_pipelined:
                    other.message = Request(replace(other.message.entry, may_defer=False))
        self._back_off(key, pending, now_s)

    def _back_off(self, key: Key, pending: _Pending, now_s: float) -> None:
        if not self._waiting:
            self._next_round_at_s = now_s + self._config.retransmit_interval_s
        self._was_refused = True
        self._queue_for_retry(key, pending)

    def _queue_for_retry(self, key: Key, pending: _Pending) -> None:
        if not pending.is_waiting:
            pending.is_waiting = True
            heapq.heappush(self._waiting, (pending.order, key))

    def _send_retry_round(self, now_s: float) -> None:
        """Send the next round of retries to a busy leader if it is due, and fail requests that have waited too long."""
        if not self._waiting:
            return
        cutoff_s = now_s - self._config.quorum_timeout_s
        if self._busy_since_s is not None and self._busy_since_s <= cutoff_s:
            self._fail_overdue(now_s)
        if now_s >= self._next_round_at_s:
            self._next_round_at_s = now_s + self._config.retransmit_interval_s
            self._round_size = max(1, self._round_size // 2) if self._was_refused else self._round_size * 2
            self._was_refused = False
            self._send_waiting(self._round_size)

    def _send_waiting(self, count: int) -> None:
        while self._waiting and count > 0:
            _, key = heapq.heappop(self._waiting)
            pending = self._pending.get(key)
            if pending is not None and pending.is_waiting:
                pending.is_waiting = False
                self._send(pending)
                count -= 1
        if not self._waiting:
            self._round_size = _INITIAL_ROUND_SIZE

    def _fail_overdue(self, now_s: float) -> None:
        """Fail the requests that have waited for ``quorum_timeout_s``, because the leader keeps answering ``Busy``.

        A slow replica or slow user code may be the cause. No-ops never fail, since the chain needs them.
        """
        cutoff_s = now_s - self._config.quorum_timeout_s
        for _, key in sorted(self._waiting):
            pending = self._pending.get(key)
            if pending is not None and pending.since_s <= cutoff_s and not pending.is_no_op:
                self._time_out(key, pending, self._too_busy_error(may_have_run=pending.may_have_run), now_s)
        self._waiting = [(order, key) for order, key in self._waiting if key in self._pending]
        heapq.heapify(self._waiting)

    def _too_busy_error(self, *, may_have_run: bool) -> ConcoordError:
        text = (
            f"The leader has been too busy to take this call for {self._config.quorum_timeout_s:.0f} s. "
            f"concoord.status() says what it executes, and which replica is behind."
        )
        if may_have_run:
            return OutcomeUnknown(f"{text} An earlier leader may have executed it: check the object before a retry.")
        return Overloaded(f"{text} It was not executed; retry later.")

    # Sending to the leader.

    def _send(self, pending: _Pending) -> None:
        """Put a request into the outbox, or fail it if the leader's release is incompatible.

        Without a leader the request stays pending, and ``_follow_leader`` sends it later.
        """
        if self.leader is None:
            return
        if self.is_other_release and (refusal := self.refusal_of(pending.command)) is not None:
            self._fail_incompatible(pending, refusal)
            # A request in the chain is now a no-op. Send that, unless the leader refuses this process altogether.
            if not pending.is_no_op or self.refusal_of(None) is not None:
                return
        if not pending.has_predecessors_set:
            self._link_to_chain(pending)
        pending.sent += 1
        self.outbox.append((self.leader, pending.message))

    def _fail_incompatible(self, pending: _Pending, refusal: OtherVersion) -> None:
        """Fail a request that the leader's release would not understand."""
        if pending.is_no_op:
            return
        entry = pending.message.entry
        unknown = OutcomeUnknown(f"An earlier leader may have executed this call. It cannot be repeated: {refusal}")
        self.outcomes.append(Failed(entry.session, entry.seq, unknown if pending.may_have_run else refusal))
        self.forget(entry.session, entry.seq)

    def _link_to_chain(self, pending: _Pending) -> None:
        """Set a request's predecessors to the chain's tail, and make the request the new tail if it is pipelined.

        This is delayed until the first send, so that requests which fail while there is no leader leave no no-ops.
        """
        pending.has_predecessors_set = True
        entry = pending.message.entry
        tails = self._chain_tails.get(entry.session, ())
        if tails:
            pending.message = type(pending.message)(replace(entry, after=tails))
        if pending.is_pipelined:
            pending.is_in_chain = True
            # If the calling thread has sent a copy already (the fast path), that copy has no predecessors and may
            # execute first. This seq then does not imply the old tail, so keep both.
            self._chain_tails[entry.session] = (*tails, entry.seq) if pending.sent else (entry.seq,)

    def _follow_leader(self) -> None:
        """If the leader has changed, reset the backoff and resend all unanswered requests to the new leader."""
        if self.leadership.leader == self.leader:
            return
        self.leader = self.leadership.leader
        if self.leader is not None:
            self.on_new_leader()
        self._waiting.clear()
        self._busy_since_s = None
        for pending in list(self._pending.values()):
            pending.is_waiting = False
            self._send(pending)

    def _no_leader_error(self, *, may_have_run: bool) -> ConcoordError:
        reason, advice = self.leadership.absence()
        waited = f"No leader was found for {self._config.quorum_timeout_s:.0f} s: {reason}."
        if may_have_run:
            return OutcomeUnknown(
                f"{waited} The last leader may or may not have executed this call, or may yet. Check "
                f"concoord.status() and the object before a retry."
            )
        return QuorumLost(f"{waited} The call was not proposed. {advice}")
