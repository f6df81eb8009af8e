"""A process's session in an ensemble: its sequence numbers (seqs), its acknowledgements, and its lease.

This is the client side of exactly-once execution. The replicas cache each reply until the client acknowledges it, and
acknowledgements are piggybacked on later requests. Keepalives renew the lease; if it expires, the process loses its
grants (locks and permits). This module does no I/O: its messages go into a ``RequestSender``.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import deque
from collections.abc import Callable

from concoord_ray.client.request_retries import Acks, CallOutcome, RequestSender
from concoord_ray.config import Config
from concoord_ray.errors import ConcoordError
from concoord_ray.protocol.client_messages import (
    KeepAlive,
    LeaseRenewed,
    Reply,
    Request,
)
from concoord_ray.protocol.commands import (
    OWN,
    Acknowledge,
    Call,
    Command,
    Create,
    Delete,
    Entry,
    OpenSession,
    Upgrade,
    decode_refusal,
    encode_message,
)
from concoord_ray.protocol.intervals import Intervals
from concoord_ray.protocol.version_compatibility import RELEASE

#: The delay before an explicit ``Acknowledge`` is sent, if no later call has carried the acknowledgement.
ACKNOWLEDGE_INTERVAL_S = 0.5
#: The interval is longer with ``storage=``, where each such command costs every acceptor a synced write of several
#: pages.
_STORED_ACKNOWLEDGE_INTERVAL_S = 2.0
#: The commands by which a program changes objects. Others, such as acknowledgements, are also sent in the background.
_CHANGES = frozenset({Call, Create, Delete, Upgrade})


class ClientSession:
    """This process's session in one ensemble. ``id`` is None until the log has opened it.

    Any thread may call ``entry`` and ``acknowledge``. These are lock-free, and use only atomic steps: the garbage
    collector may run a user's finalizer between any two steps, and a finalizer that makes a call would deadlock on a
    lock.
    """

    def __init__(self, requests: RequestSender, config: Config, *, nonce: int, description: str, now_s: float) -> None:
        self.id: int | None = None  # Assigned by the log, when it opens the session.
        #: The request for the session, until it is open.
        self.opening: Request | None = None
        self._requests = requests
        self._nonce = nonce  # A random number that matches the request to open the session with its reply.
        self._description = description  # How ``concoord ps`` shows this process.
        self._seqs = itertools.count(1)
        self._reads = itertools.count(-1, -1)  # Reads bypass the log, so they have separate, negative seqs.
        #: The seqs whose acknowledgement is still to be sent, as ranges (first, last).
        self._unacknowledged: deque[tuple[int, int]] = deque()
        #: When to send acknowledgements that no request has carried. With storage that costs a sync, so wait longer.
        self._acknowledge_at_s: float | None = None
        self._acknowledge_after_s = _STORED_ACKNOWLEDGE_INTERVAL_S if config.storage else ACKNOWLEDGE_INTERVAL_S
        self._keep_alive_at_s = now_s
        self._keep_alive_interval_s = config.session_ttl_s / 10
        #: The lease is one heartbeat shorter than the TTL. The leader needs that time to notice the expiry and log it.
        self.lease_s = config.session_ttl_s - config.heartbeat_interval_s
        #: A lower bound for the time of the last lease renewal.
        self._renewed_at_s = now_s

    def open(self, now_s: float, log_level: int = 0) -> None:
        """Ask the leader to open the session. ``is_opened_by`` recognizes the reply; pass its session id to ``opened``.

        The locks of a killed process are free again within the TTL. The ensemble cannot distinguish a killed process
        from one that is only silent, for example while it holds the GIL. So a process can safely be silent only for
        ``lease_s`` minus one keepalive interval.
        """
        opening = OpenSession(int(self.lease_s * 1e9), self._description, shows_output=True, log_level=log_level)
        self._renewed_at_s = now_s
        self.opening = Request(Entry(0, self._nonce, (), encode_message(opening)))
        self._requests.submit(self.opening, now_s)

    def opened(self, session_id: int) -> None:
        """Record the number of the session, which the log has opened."""
        self.id = session_id
        self.opening = None

    def is_opened_by(self, outcome: CallOutcome) -> bool:
        """Return whether this is the reply to ``open``."""
        return outcome.session == 0 and outcome.seq == self._nonce

    def entry(self, command: Command, *, readonly: bool = False, is_pipelined: bool = False) -> Entry:
        """Assign the session's next seq to a command, and return an entry that also carries pending acknowledgements.

        The entry's reply must be acknowledged. Reads have separate, negative numbers: they never enter the log, and
        would leave gaps in the acknowledged ranges. ``is_pipelined`` means that the caller does not wait for the reply.
        """
        if self.id is None:
            raise RuntimeError("the session is not open yet")
        encoded = encode_message(command)  # First, so that a failure consumes no seq and loses no acknowledgements.
        if readonly:
            return Entry(self.id, next(self._reads), (), encoded)
        if type(command) in _CHANGES:
            self._requests.is_flushed = False  # The exit hook warns if a change may be missing from object storage.
        return Entry(self.id, next(self._seqs), self._drain_acks(), encoded, (), is_pipelined)

    def _drain_acks(self) -> Acks:
        """Remove the unsent acknowledgements, and return them merged into ranges. Lock-free, for use by any thread."""
        self._acknowledge_at_s = None  # Clear the send timer first, or this could erase one set for a later ack.
        if not self._unacknowledged:
            return ()
        taken = []
        try:
            taken.append(self._unacknowledged.popleft())
            if not self._unacknowledged:  # The usual case: each call acknowledges its predecessor.
                return (taken[0],)
            with contextlib.suppress(IndexError):
                while True:
                    taken.append(self._unacknowledged.popleft())
            ranges = Intervals()
            for first, last in taken:
                ranges.add(first, last)
            return ranges.ranges()
        except IndexError:  # Another thread has drained the queue.
            return ()
        except BaseException:  # An interrupt, such as Ctrl-C. Restore the acknowledgements, so that none is lost.
            self._unacknowledged.extend(taken)
            raise

    def acknowledge(self, seq: int, now_s: float) -> None:
        """Queue the acknowledgement of ``seq``: the process has received its reply, or has abandoned the call."""
        self._unacknowledged.append((seq, seq))
        if self._acknowledge_at_s is None:
            self._acknowledge_at_s = now_s + self._acknowledge_after_s

    def on_renewed(self, message: LeaseRenewed) -> None:
        """Record that the leader renewed the lease."""
        if message.session == self.id:
            self._renewed_at_s = max(self._renewed_at_s, message.sent_ns / 1e9)

    def handing_over(self, as_of_s: float, now_s: float) -> None:
        """Treat a hand-over's progress at ``as_of_s`` as a renewal, unless the lease may already have expired."""
        if not self.may_be_lost(now_s):
            self._renewed_at_s = max(self._renewed_at_s, as_of_s)

    def may_be_lost(self, now_s: float) -> bool:
        """Return whether the lease may have expired, counted from when it was last known to be renewed."""
        return self.id is not None and now_s - self._renewed_at_s > self.lease_s

    def tick(self, now_s: float, limits: Callable[[], dict[str, float]] = dict) -> None:
        """Send a keepalive if one is due, and an explicit ``Acknowledge`` if no call has carried the acks in time.

        ``limits`` returns the usage of this process's in-flight limits, which keepalives report for the status. While
        renewals are late, but the lease can still be saved, the request sender probes for a working leader.
        """
        is_late = self.id is not None and now_s - self._renewed_at_s > 2 * self._keep_alive_interval_s
        self._requests.is_renewal_late = is_late and not self.may_be_lost(now_s)
        if self.id is None or self._requests.leader is None:
            return
        for acks in self._requests.take_lost_acks(self.id):  # Their requests were abandoned or delayed.
            self._unacknowledged.extend(acks)
            if self._acknowledge_at_s is None:
                self._acknowledge_at_s = now_s + self._acknowledge_after_s
        if now_s >= self._keep_alive_at_s:
            self._keep_alive_at_s = now_s + self._keep_alive_interval_s
            keep_alive = KeepAlive(self.id, int(now_s * 1e9), RELEASE, limits())
            self._requests.outbox.append((self._requests.leader, keep_alive))
        if self._acknowledge_at_s is not None and (now_s >= self._acknowledge_at_s or self._requests.wants_acks):
            # ``wants_acks``: the leader has put off a call, perhaps because its reply cache is full. Acks free space.
            self._requests.submit_acks(self.entry(Acknowledge()), now_s)


class ClientSessions:
    """The successive sessions of a process in one ensemble: a new session is opened after an expiry."""

    def __init__(self, requests: RequestSender, config: Config, description: str) -> None:
        """``description`` is how ``concoord ps`` shows this process."""
        #: The session that is open or being opened, None if there is neither. Any thread may read this.
        self.current: ClientSession | None = None
        #: The id of the latest session, even if that has ended; ``OWN`` (0) before the first. Under this id the
        #: ensemble counts this process's handles of unnamed objects, which keep those objects alive.
        self.last_id = OWN
        #: Why the last request for a session failed, if it did.
        self.refusal: ConcoordError | None = None
        #: Whether a session has expired while it held a grant, and no caller has got an error for that yet. The next
        #: call then fails with SessionExpired.
        self.must_report_expiry = False
        #: The leases that ``with concoord.lease(...)`` blocks ask for, in seconds. Any thread may change the list.
        self.leases: list[float] = []
        self._requests = requests
        self._config = config
        self._description = description
        #: The log level of this process's Ray job, or 0. It is sent with each request to open a session.
        self.log_level = 0

    @property
    def is_opening(self) -> bool:
        """Whether a session was asked for, and the answer has not come yet."""
        return self.current is not None and self.current.id is None

    @property
    def id_with_grants(self) -> int:
        """The session in which this process's callers may believe that they hold a grant; ``OWN`` if none."""
        return self.last_id if self.current is not None or self.must_report_expiry else OWN

    def open(self, nonce: int, now_s: float) -> None:
        """Ask for a new session. ``nonce`` is a random number that identifies the request."""
        self.current = ClientSession(
            self._requests, self._config, nonce=nonce, description=self._description, now_s=now_s
        )
        self.current.lease_s = self.wanted_lease_s()
        self.current.open(now_s, self.log_level)

    def opened(self, session_id: int) -> None:
        """Record that the log has opened the session that was asked for."""
        assert self.current is not None
        self.refusal = None
        self.must_report_expiry = False
        self.current.opened(session_id)
        self.last_id = session_id

    def refused(self, error: ConcoordError) -> None:
        """Record that the request for a session has failed."""
        self.current = None
        self.refusal = error

    def expired(self, refusal: Reply, *, reaches_caller: bool) -> bool:
        """Discard the session that a refusal reports as expired. Return True if it held no grant, so no error is due.

        ``reaches_caller`` means that a caller waits for the refused call, and so learns of the expiry from its error.
        """
        was_idle: bool = decode_refusal(refusal.payload).was_idle
        if self.current is not None and refusal.session == self.current.id:
            self.current = None
            self.must_report_expiry = not was_idle  # If grants were lost, the next call must fail with SessionExpired.
        if reaches_caller and refusal.session == self.last_id:  # An older session's error does not report this loss.
            self.must_report_expiry = False
        return was_idle

    def expiry_reported(self) -> None:
        """Record that a caller has got the error for an expired session."""
        self.must_report_expiry = False

    def forget(self) -> None:
        """Discard the session, since its ensemble no longer exists."""
        self.current = None

    def wanted_lease_s(self) -> float:
        """Return the longest of the requested ``leases`` and the default lease."""
        return max([self._config.session_ttl_s - self._config.heartbeat_interval_s, *self.leases])

    def shorten_lease(self) -> None:
        """Assume a shorter lease at once, if one is wanted. A longer lease applies only after ``lease_confirmed``."""
        if self.current is not None:
            self.current.lease_s = min(self.current.lease_s, self.wanted_lease_s())

    def lease_confirmed(self, lease_s: float) -> None:
        """Adopt a lease that the log has confirmed, unless a shorter lease is wanted by now."""
        if self.current is not None:
            self.current.lease_s = min(lease_s, self.wanted_lease_s())
