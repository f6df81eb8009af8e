"""Clients are told who leads, and which slow method their calls wait behind."""

from __future__ import annotations

from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import HeldUp, Leading, NotLeader
from concoord_ray.roles.replication.leader_announcements import Announcer, LeaderAnnouncement
from concoord_ray.roles.replication.reply_routes import ClientOutbox
from tests.paxos.pieces import CONFIG, follower

CLIENT = Member(Role.CLIENT, 0, 1)


def test_a_slow_method_is_named_only_by_a_leader_and_changes_only_after_a_pause() -> None:
    outbox = ClientOutbox()
    outbox.clients[CLIENT] = None
    announcer = Announcer(follower(), outbox, CONFIG, 0.0)
    announcer.notify_slow_method("Model.fit", 0.0)
    announcer.notify_slow_method("Model.predict", CONFIG.retransmit_interval_s / 2)
    announcer.announce(LeaderAnnouncement(leader_index=2))
    assert outbox.messages == [(CLIENT, NotLeader(2, has_quorum=True))]
    announcer.announce(LeaderAnnouncement(is_serving=True, leader_index=0))
    _, leading, held_up = (message for _, message in outbox.messages)
    assert (type(leading), held_up) == (Leading, HeldUp("Model.fit"))
