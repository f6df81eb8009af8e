"""The leases of sessions: renew them, and find the sessions whose clients have fallen silent (Rule R3).

Every replica knows the open sessions from the log, but only the leader hears renewals. So only the leader expires
leases, on its own monotonic clock, and from the moment at which it began to lead. An expiry takes effect only through
the log, and is void if the session has logged anything that the leader had not seen.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from concoord_ray.protocol.client_messages import KeepAlive

#: The settings that limit a calling process. Its ``KeepAlive`` reports how much of each is in use.
CALLER_LIMITS = ("max_calls_per_process", "max_bytes_per_process")


@dataclass(slots=True)
class _Lease:
    ttl_s: float
    until_s: float
    #: The release of the session's process; empty until it has renewed the lease with this replica.
    release: str = ""
    #: ``KeepAlive.limits`` of the last renewal.
    limits: dict[str, float] = field(default_factory=dict)


class Leases:
    """The lease of each open session, as one replica sees it."""

    def __init__(self, now_s: float) -> None:
        #: A lower bound on the next expiry, so that the leases need not be scanned before then.
        self.next_expiry_s = now_s
        self._by_session: dict[int, _Lease] = {}

    def __len__(self) -> int:
        return len(self._by_session)

    def grant(self, session: int, ttl_s: float, now_s: float) -> None:
        """Start the lease of a session that the log has opened, or whose lease length it has changed."""
        self._by_session[session] = _Lease(ttl_s, until_s=now_s + ttl_s)
        self.next_expiry_s = min(self.next_expiry_s, now_s + ttl_s)

    def remove(self, session: int) -> None:
        """Drop the lease of a session that the log has ended."""
        self._by_session.pop(session, None)

    def renew(self, session: int, now_s: float) -> bool:
        """Renew a session's lease. Return False if there is no such session."""
        lease = self._by_session.get(session)
        if lease is None:
            return False
        lease.until_s = now_s + lease.ttl_s
        return True

    def renew_all(self, now_s: float) -> None:
        """Renew every lease, because this replica could not have heard the clients: it did not lead, or was paused."""
        for lease in self._by_session.values():
            lease.until_s = now_s + lease.ttl_s

    def take_expired(self, now_s: float) -> list[int]:
        """Return the sessions whose leases have run out. The leader then proposes to end them."""
        expired = []
        for session, lease in self._by_session.items():
            if lease.until_s <= now_s:
                expired.append(session)
                # The proposal may turn out void. The session is then returned again after another lease period.
                lease.until_s = now_s + lease.ttl_s
        self.next_expiry_s = min((lease.until_s for lease in self._by_session.values()), default=now_s)
        return expired

    # For the status. Other threads read it too, so they iterate over a copy of the leases.

    def record_caller(self, message: KeepAlive) -> None:
        """Record the library release and the limit utilization that a session's process reports."""
        lease = self._by_session.get(message.session)
        if lease is not None:
            lease.release = message.release
            lease.limits = message.limits

    def count_by_release(self) -> dict[str, int]:
        """Return the number of sessions by the release of their processes."""
        leases = list(self._by_session.values())
        return dict(Counter(lease.release for lease in leases if lease.release))

    def highest_shares(self) -> dict[str, float]:
        """Return, for each of ``CALLER_LIMITS``, the highest utilization of any process."""
        leases = list(self._by_session.values())
        return {name: max((lease.limits.get(name, 0) for lease in leases), default=0) for name in CALLER_LIMITS}
