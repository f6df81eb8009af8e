"""A replica that misses decisions requests them, one page at a time."""

from __future__ import annotations

from itertools import pairwise

from concoord_ray.paxos.election import Candidacy
from concoord_ray.paxos.messages import CatchUp, Decisions, Following, Heartbeat, Ping, Pong
from concoord_ray.paxos.replica import Replica
from tests.paxos.pieces import CONFIG, acceptor, ballot, follower, replica, sent

BEAT_S = CONFIG.heartbeat_interval_s


def asked(one: Replica) -> list[int]:
    """Return the first slot of each new request for decisions."""
    return [send.message.from_slot for send in one.outputs.take().send if isinstance(send.message, CatchUp)]


def beat(one: Replica, now_s: float, decided: int = 100) -> list[int]:
    one.receive(replica(1), Heartbeat(0, ballot(1, 1), decided, 0), now_s)
    return asked(one)


def test_a_page_of_decisions_is_not_requested_again_too_soon() -> None:
    """Otherwise copies fill a connection on which a page takes longer than the time between heartbeats."""
    one = follower()
    assert beat(one, 1.0) == [0]
    times = [1.0 + count * BEAT_S for count in range(1, 40)]
    again = [now_s for now_s in times if beat(one, now_s)]
    gaps = [later - earlier for earlier, later in pairwise([1.0, *again])]
    assert gaps[0] >= CONFIG.retransmit_interval_s
    assert all(later > 1.5 * earlier for earlier, later in pairwise(gaps))
    assert len(again) >= 2, "a question may be lost"


def test_the_next_page_is_requested_as_soon_as_one_arrives() -> None:
    one = follower()
    assert beat(one, 1.0) == [0]
    one.receive(replica(1), Decisions(0, 0, (b"0", b"1"), 100), 1.001)
    assert asked(one) == [2]
    assert beat(one, 1.002) == []


def test_another_replica_is_asked_if_the_first_disconnects() -> None:
    one = follower()
    assert beat(one, 1.0) == [0]
    one.disconnected(replica(1), 1.01)
    one.receive(replica(2), Heartbeat(0, ballot(2, 2), 100, 0), 1.02)
    assert asked(one) == [0]


def heartbeat_of_leader(one: Replica, now_s: float) -> None:
    one.receive(replica(1), Heartbeat(0, ballot(3, 1), 0, 0), now_s)


def test_followers_name_their_leader_to_replicas_that_ask() -> None:
    one = follower(0)
    heartbeat_of_leader(one, 1.0)
    one.outputs.take()
    one.receive(replica(2), CatchUp(0, 0), 1.1)
    assert sent(one.outputs) == [(replica(2), Following(0, ballot(3, 1)))]
    one.receive(replica(1), CatchUp(0, 0), 1.1)
    assert sent(one.outputs) == [], "the leader knows"
    one.receive(replica(2), CatchUp(0, 0), 1.0 + 5 * BEAT_S)
    assert sent(one.outputs) == [], "the leader has fallen silent"


def silent() -> tuple[Replica, float, int]:
    """Return a candidate whose leader has fallen silent, and whom a majority of acceptors has answered."""
    one = follower(0)
    heartbeat_of_leader(one, 0.0)
    now_s = 2 * CONFIG.election_timeout_s
    one.outputs.take()
    one.tick(now_s)
    nonce = next(m.nonce for _, m in sent(one.outputs) if isinstance(m, Ping))
    for index in (0, 1):
        one.receive(acceptor(index), Pong(0, ballot(3, 1), nonce, 0), now_s)
    return one, now_s, nonce


def test_a_leader_that_another_follower_hears_is_not_deposed() -> None:
    one, now_s, _ = silent()
    assert not one.leader.is_scouting
    one.receive(replica(2), Following(0, ballot(3, 1)), now_s + 0.01)
    one.tick(now_s + BEAT_S)
    assert not one.leader.is_scouting
    assert one.election.candidacy is Candidacy.FOLLOWER
    assert one.election.deadline_s >= now_s + CONFIG.election_timeout_s


def test_a_leader_that_no_follower_hears_is_deposed() -> None:
    one, now_s, _ = silent()
    one.receive(replica(2), Following(0, ballot(2, 2)), now_s + 0.01)  # This follower still follows an earlier leader.
    one.tick(now_s + BEAT_S)
    assert one.leader.is_scouting


def test_a_leader_whose_connection_was_closed_is_replaced_at_once() -> None:
    """It is gone, even if another follower has not noticed yet."""
    one = follower(2)
    heartbeat_of_leader(one, 0.0)
    one.disconnected(replica(1), 1.0)
    one.outputs.take()
    one.tick(1.0)
    nonce = next(m.nonce for _, m in sent(one.outputs) if isinstance(m, Ping))
    one.receive(replica(0), Following(0, ballot(3, 1)), 1.0005)
    for index in (0, 1):
        one.receive(acceptor(index), Pong(0, ballot(3, 1), nonce, 0), 1.001)
    assert one.leader.is_scouting
