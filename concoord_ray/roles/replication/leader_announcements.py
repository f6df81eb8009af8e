"""Tell clients who leads, and why their calls have to wait: for a quorum, a slow method, or another cluster."""

from __future__ import annotations

import msgspec

from concoord_ray.config import Config
from concoord_ray.paxos.messages import Member
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.client_messages import HandingOver, HeldUp, KeepAlive, Leading, NotLeader
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE
from concoord_ray.roles.replication.reply_routes import ClientOutbox


class LeaderNews(msgspec.Struct, frozen=True, gc=False):
    """All that one replica tells its clients about who leads."""

    #: Whether this replica leads and takes calls. The leader of a run that is ending takes none.
    is_serving: bool = False
    #: The index of the replica that takes calls, or None if this replica knows of none.
    leader_index: int | None = None
    #: False if this replica knows no leader, and reaches no majority of the acceptors either.
    has_quorum: bool = True

    @classmethod
    def seen_by(cls, replica: Replica, now_s: float) -> LeaderNews:
        """Return the leadership as a replica's consensus sees it now."""
        leader = replica.election.leader
        return cls(
            is_serving=replica.is_leader and not replica.is_ending,
            leader_index=None if leader is None or replica.is_ending else leader.index,
            has_quorum=leader is not None or replica.has_quorum(now_s),
        )


class Announcer:
    """Sends one replica's clients the messages ``Leading``, ``NotLeader``, ``HeldUp`` and ``HandingOver``."""

    def __init__(self, replica: Replica, outbox: ClientOutbox, config: Config, now_s: float) -> None:
        #: The leadership that the clients were last told of.
        self.leadership = LeaderNews()
        #: When this run was last known to be on its way to releasing the archive, or None. The role sets it.
        self.progress_at_s: float | None = None
        self._replica = replica
        self._outbox = outbox
        #: The slow method that the clients were last told of, and the earliest time to tell them of another.
        self._slow_method = ""
        self._tell_again_at_s = now_s
        self._tell_interval_s = config.retransmit_interval_s

    def announce(self, leadership: LeaderNews) -> None:
        """Tell all clients of a change of the leadership."""
        self.leadership = leadership
        for client in self._outbox.clients:
            self.tell_leadership(client)

    def tell_leadership(self, client: Member) -> None:
        """Tell one client who leads, because it is new or has called the wrong replica."""
        leadership = self.leadership
        if not leadership.is_serving:
            self._outbox.send(client, NotLeader(leadership.leader_index, leadership.has_quorum))
            return
        self._outbox.send(client, Leading(RELEASE, LAST_RELEASE))
        if self._slow_method:
            self._outbox.send(client, HeldUp(self._slow_method))

    def tell_hand_over(self, client: Member, probe: KeepAlive, now_s: float) -> None:
        """Ask a client for patience, if this run has ended and is passing its archive to another cluster."""
        if self.progress_at_s is not None and self._replica.view.is_last:
            self._outbox.send(client, HandingOver.answering(probe, age_s=now_s - self.progress_at_s))

    def tell_slow_method(self, method: str, now_s: float) -> None:
        """Tell the clients which slow method their calls wait behind, if that has changed. Empty means none."""
        # Every client gets a message, so methods that take turns at being slow must not cause one each.
        if method == self._slow_method or now_s < self._tell_again_at_s:
            return
        self._slow_method = method
        self._tell_again_at_s = now_s + self._tell_interval_s
        if self._replica.is_leader:
            for client in self._outbox.clients:
                self._outbox.send(client, HeldUp(method))
