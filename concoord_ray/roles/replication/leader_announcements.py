"""Notify clients of the leader, and of why their calls wait: for a quorum, the archive, a method or a hand-over."""

from __future__ import annotations

import msgspec

from concoord_ray.config import Config
from concoord_ray.paxos.messages import Member
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.client_messages import HandingOver, HeldUp, KeepAlive, Leading, NotLeader
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE
from concoord_ray.roles.replication.reply_routes import ClientOutbox


class LeaderAnnouncement(msgspec.Struct, frozen=True, gc=False):
    """The leadership status that one replica sends to its clients."""

    #: Whether this replica leads and accepts calls. The leader of a run that is shutting down accepts none.
    is_serving: bool = False
    #: The index of the replica that accepts calls, or None if this replica knows of none.
    leader_index: int | None = None
    #: False if this replica knows no leader, and reaches no majority of the acceptors either.
    has_quorum: bool = True
    #: Whether the leader waits for the archive.
    awaits_archive: bool = False

    @classmethod
    def seen_by(cls, replica: Replica, now_s: float, *, awaits_archive: bool) -> LeaderAnnouncement:
        """Return the leadership as a replica's consensus sees it now."""
        leader = replica.election.leader
        may_serve = not (replica.is_ending or awaits_archive)
        return cls(
            is_serving=replica.is_leader and may_serve,
            leader_index=leader.index if leader is not None and may_serve else None,
            has_quorum=leader is not None or replica.has_quorum(now_s),
            awaits_archive=awaits_archive,
        )


class Announcer:
    """Sends one replica's clients the messages ``Leading``, ``NotLeader``, ``HeldUp`` and ``HandingOver``."""

    def __init__(self, replica: Replica, outbox: ClientOutbox, config: Config, now_s: float) -> None:
        #: The last announcement to the clients.
        self.leadership = LeaderAnnouncement()
        #: When this run last made progress towards releasing the archive, or None. The role sets it.
        self.progress_at_s: float | None = None
        self._replica = replica
        self._outbox = outbox
        self._leading = Leading(RELEASE, LAST_RELEASE, config.archives_synchronously)
        #: The slow method last reported to the clients, and the earliest time to report another.
        self._slow_method = ""
        self._next_notice_at_s = now_s
        self._notice_interval_s = config.retransmit_interval_s

    def announce(self, leadership: LeaderAnnouncement) -> None:
        """Notify all clients of a leadership change."""
        self.leadership = leadership
        for client in self._outbox.clients:
            self.notify_leadership(client)

    def notify_leadership(self, client: Member) -> None:
        """Notify one client of the leader, because the client is new or has called the wrong replica."""
        leadership = self.leadership
        if not leadership.is_serving:
            message = NotLeader(leadership.leader_index, leadership.has_quorum, leadership.awaits_archive)
            self._outbox.send(client, message)
            return
        self._outbox.send(client, self._leading)
        if self._slow_method:
            self._outbox.send(client, HeldUp(self._slow_method))

    def notify_hand_over(self, client: Member, probe: KeepAlive, now_s: float) -> None:
        """Ask a client to keep waiting, if this run has ended and is passing its archive to another cluster."""
        if self.progress_at_s is not None and self._replica.view.is_last:
            self._outbox.send(client, HandingOver.answering(probe, age_s=now_s - self.progress_at_s))

    def notify_slow_method(self, method: str, now_s: float) -> None:
        """Notify the clients of the slow method that blocks their calls, if it has changed. Empty means none."""
        # Rate-limited, since this is a broadcast and several slow methods may alternate.
        if method == self._slow_method or now_s < self._next_notice_at_s:
            return
        self._slow_method = method
        self._next_notice_at_s = now_s + self._notice_interval_s
        if self._replica.is_leader:
            for client in self._outbox.clients:
                self._outbox.send(client, HeldUp(method))
