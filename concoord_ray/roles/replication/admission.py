"""Admission control: decide whether the leader accepts a call, replies ``Busy``, or refuses the call as too large.

Accepted but unfinished work is bounded, by the ``Backlog`` for commands and by ``reads`` for reads. A client that gets
``Busy`` retries a little later. A call's **route** lists the clients that wait for its reply. A **parked** call has
been executed, but blocks, as for a lock.
"""

from __future__ import annotations

from concoord_ray.config import Config
from concoord_ray.paxos.log import Learner
from concoord_ray.paxos.messages import Member
from concoord_ray.protocol.client_messages import Busy, Read, Reply, Request
from concoord_ray.protocol.commands import Outcome, Refusal, encode_message
from concoord_ray.protocol.executor_results import too_large_error
from concoord_ray.roles.replication.backlog_and_batch_sizes import Backlog, size_of
from concoord_ray.roles.replication.reads import Reads
from concoord_ray.roles.replication.reply_routes import CallId, ClientOutbox, ReplyRoutes

#: How long the status shows the size of a call or result that came near the limit.
_PEAK_WINDOW_S = 900.0


class SizeLimit:
    """Checks that a large call or result fits into a frame, and tracks the peak size for the status."""

    def __init__(self, config: Config, now_s: float) -> None:
        #: Anything up to this size fits and is irrelevant to the status, so it needs no ``check``.
        self.small_bytes = config.max_payload_bytes // 2
        self._max_bytes = config.max_payload_bytes
        #: The largest recent size that has passed ``check``, and when it was seen.
        self._largest_bytes = 0
        self._largest_at_s = now_s
        self._now_s = now_s

    @property
    def utilization(self) -> float:
        """The fraction of the limit that the largest recent call or result has used; 0 if all were small."""
        is_recent = self._now_s - self._largest_at_s < _PEAK_WINDOW_S
        return self._largest_bytes / self._max_bytes if is_recent else 0.0

    def tick(self, now_s: float) -> None:
        """Update the current time, so that the peak size can expire."""
        self._now_s = now_s

    def check(self, size_bytes: int) -> bool:
        """Return whether a call or result of this size fits. If so, record the size for ``utilization``."""
        if size_bytes > self._max_bytes:
            return False
        is_stale = self._now_s - self._largest_at_s > _PEAK_WINDOW_S
        if is_stale or size_bytes >= self._largest_bytes:
            self._largest_bytes = size_bytes
            self._largest_at_s = self._now_s
        return True

    def make_refusal(self, call_id: CallId, subject: str, size_bytes: int) -> Reply:
        """Return the reply that raises ``FrameTooLarge`` in the caller. ``subject`` names what does not fit."""
        session, seq = call_id
        error = too_large_error(seq, subject, size_bytes, self._max_bytes)
        refusal = Refusal(type(error).__name__, str(error))
        return Reply(session, seq, Outcome.REFUSED, encode_message(refusal))


class Admission:
    """Adds each call that reaches the leader to the backlog or the read queue, or rejects it."""

    def __init__(
        self,
        config: Config,
        *,
        learner: Learner,
        backlog: Backlog,
        reads: Reads,
        routes: ReplyRoutes,
        outbox: ClientOutbox,
        size_limit: SizeLimit,
    ) -> None:
        """Store the queues that accepted calls join (``backlog``, ``reads``), and the limits that guard them."""
        self._max_log_bytes = config.max_log_bytes
        self._learner = learner  # It holds the decided log, whose size is limited too.
        self._backlog = backlog
        self._reads = reads
        self._routes = routes
        self._outbox = outbox  # The messages to clients.
        self._size_limit = size_limit

    def admit(self, client: Member, message: Request | Read) -> None:
        """Queue a call and record that ``client`` waits for its reply, or reject the call as busy or too large."""
        entry = message.entry
        call_id = (entry.session, entry.seq)
        routes = self._routes.by_call
        route = routes.get(call_id)
        if route is not None:
            # A retry of a call that is in flight or parked needs no second slot, but its sender must get the reply.
            if client not in route:
                route.append(client)
            return
        size_bytes = size_of(entry)
        if type(message) is Read:
            if self._reads.is_full():
                self._outbox.send(client, Busy(*call_id))
            else:
                routes[call_id] = [client]
                self._reads.add(entry, size_bytes)
        elif size_bytes > self._size_limit.small_bytes and not self._size_limit.check(size_bytes):
            # The call would not fit into one network frame, so a retry is useless. The error text calls it "it".
            self._outbox.send(client, self._size_limit.make_refusal(call_id, "it", size_bytes))
        elif self._backlog.is_full_for(size_bytes) or self._learner.log_bytes >= self._max_log_bytes:
            # The log fills up while it is retained for a lagging replica. Commands then wait until that replica has
            # caught up or left the view, which bounds memory without dropping slots that are still needed (Rule P14).
            self._outbox.send(client, Busy(*call_id))
        else:
            routes[call_id] = [client]
            self._backlog.add(entry, size_bytes)
