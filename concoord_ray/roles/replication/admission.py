"""Decide whether the leader accepts a call, tells its client ``Busy``, or refuses the call as too large.

The work that is accepted and not yet done is bounded, in the ``Backlog`` for commands and in ``reads`` for reads. A
client that is told ``Busy`` sends its call again a little later.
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

#: The status shows the size of a call or a result that came near the limit for this long.
_LARGEST_KEPT_S = 900.0


class SizeLimit:
    """Checks that a large call or result fits into a frame, and remembers for the status how near one has come."""

    def __init__(self, config: Config, now_s: float) -> None:
        #: Anything up to this size fits, and is of no interest to the status. So it needs no ``check``.
        self.small_bytes = config.max_payload_bytes // 2
        self._max_bytes = config.max_payload_bytes
        #: The largest recent size that has passed ``check``, and when it came.
        self._largest_bytes = 0
        self._largest_at_s = now_s
        self._now_s = now_s

    @property
    def share(self) -> float:
        """The share of the limit that the largest recent call or result has used; 0 if all were small."""
        is_recent = self._now_s - self._largest_at_s < _LARGEST_KEPT_S
        return self._largest_bytes / self._max_bytes if is_recent else 0.0

    def tick(self, now_s: float) -> None:
        """Let the largest size age."""
        self._now_s = now_s

    def check(self, size_bytes: int) -> bool:
        """Return whether a call or result of this size fits. If so, note the size for ``share``."""
        if size_bytes > self._max_bytes:
            return False
        is_stale = self._now_s - self._largest_at_s > _LARGEST_KEPT_S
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
    """Puts each call that reaches the leader into the backlog or the queue of reads, or turns it away."""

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
        self._max_log_bytes = config.max_log_bytes
        self._learner = learner
        self._backlog = backlog
        self._reads = reads
        self._routes = routes
        self._outbox = outbox
        self._size_limit = size_limit

    def admit(self, client: Member, message: Request | Read) -> None:
        """Queue a call and remember that this client waits for its reply, or tell the client why not."""
        entry = message.entry
        call_id = (entry.session, entry.seq)
        routes = self._routes.by_call
        route = routes.get(call_id)
        if route is not None:
            # The call is under way, or parked. It needs no second slot, but a client that asks again is answered too.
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
            self._outbox.send(client, self._size_limit.make_refusal(call_id, "it", size_bytes))
        elif self._backlog.is_full_for(size_bytes) or self._learner.log_bytes >= self._max_log_bytes:
            # The log is full if it is kept for a replica that lags. Commands then wait until that replica has caught up
            # or left the view, which bounds memory without dropping slots that somebody needs (Rule P14).
            self._outbox.send(client, Busy(*call_id))
        else:
            routes[call_id] = [client]
            self._backlog.add(entry, size_bytes)
