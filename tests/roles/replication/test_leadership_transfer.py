"""A leader whose executor is stuck or whose link is slow hands over, but only to a replica that would do better."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.objects import Counter
from concoord_ray.paxos.messages import Progress, TakeOver
from concoord_ray.roles.replication.leadership_transfer import SlowLink, Stall
from tests.executor.state_machine.log import calling
from tests.paxos import pieces, test_replica
from tests.support.cluster import Cluster, Node


def stick(node: Node) -> None:
    """Stop a replica's executor, and tell its core as the supervisor would after an election timeout."""
    node.is_stuck, node.core.stall.slot = True, node.core.applied_slot


@pytest.mark.parametrize(("method", "expected"), [("increment", 1), ("getvalue", 0)])
def test_a_stuck_leader_hands_over_and_the_call_is_answered(
    method: str, expected: int, caplog: pytest.LogCaptureFixture
) -> None:
    """A read is in no slot, so the leader has to give the followers one with which they can pass it."""
    cluster = Cluster()
    client, old = cluster.client(), cluster.leader
    counter = client.create(Counter)
    cluster.run(1.0)
    stick(old)
    seq = client.submit(calling(counter, method), readonly=method == "getvalue")
    cluster.run(1.0)
    assert cluster.leader is not old
    assert client.result(seq) == expected
    assert f"hands over to replica {cluster.leader.me.index}: its executor is stuck" in caplog.text


def test_a_stuck_leader_waits_a_third_of_a_timeout_and_hands_over_to_the_furthest_replica() -> None:
    one = test_replica.leader(config=replace(pieces.CONFIG, election_timeout_s=3.0))
    stall, handed = Stall(one), []
    stall.slot = one.leader.next_slot
    assert stall.needs_slot
    for now_s, slots in ((0, (2, 1)), (0.5, (0, 0)), (1, (2, 1)), (1.9, (2, 1)), (2, (2, 1))):
        for index, slot in enumerate(slots, 1):
            one.receive(pieces.replica(index), Progress(0, slot, 0), now_s)
        stall.tick(now_s)
        handed += [(now_s, to.index) for to, each in pieces.sent(one.outputs) if type(each) is TakeOver]
    assert handed == [(2, 1)]


def test_a_leader_stays_while_all_replicas_are_stuck() -> None:
    cluster = Cluster()
    client, old = cluster.client(), cluster.leader
    counter = client.create(Counter)
    cluster.run(1.0)
    for node in cluster.nodes.values():
        stick(node)
    client.submit(calling(counter, "increment"))
    for _ in range(10):
        cluster.run(0.5)
        assert cluster.leader is old


def test_clients_learn_which_method_is_in_the_way_until_another_replica_leads() -> None:
    cluster = Cluster()
    early = cluster.client()
    cluster.leader.core.announcer.notify_slow_method("Model.predict", cluster.now_s)
    late = cluster.client()
    assert early.requests.slow_method == late.requests.slow_method == "Model.predict"
    cluster.kill(cluster.leader.me.index)
    cluster.run(1.0)
    assert early.requests.slow_method == ""


def test_a_follower_lags_until_it_has_executed_what_the_leader_had_a_moment_ago() -> None:
    cluster = Cluster()
    client, leader = cluster.client(), cluster.leader.core.replica
    counter = client.create(Counter)
    for _ in range(20):  # Under load a follower is always a little behind.
        client.call(counter, "increment")
        cluster.run(0.04)
        assert not leader.lagging
    cluster.nodes[2].is_stuck = True
    client.call(counter, "increment")
    cluster.run(0.5)
    assert leader.lagging == (2,)
    cluster.run(1.0)
    assert cluster.nodes[2].core.replica.progress.is_lagging
    cluster.nodes[2].is_stuck = False
    cluster.run(0.2)
    assert not leader.lagging


def test_after_a_restart_of_all_replicas_each_lags_until_it_has_replayed_the_log() -> None:
    cluster = Cluster()
    cluster.client().create(Counter)
    for index in range(3):
        cluster.kill(index)
    for index in range(3):
        cluster.restart(index).is_stuck = True
    cluster.run(5.0)
    leader = cluster.leader
    assert leader.core.replica.lagging == (0, 1, 2)
    leader.is_stuck = False
    cluster.settle()
    assert set(leader.core.replica.lagging) == {0, 1, 2} - {leader.me.index}


class FarLeader:
    """A leader whose pings take a quarter of a second. Replica 2 is nearer than replica 1."""

    def __init__(self, **reported: Any) -> None:
        self.replica, self.now_s = test_replica.leader(config=replace(pieces.CONFIG, election_timeout_s=3.0)), 0.0
        self.link = SlowLink(self.replica)
        for index, majority_s in ((1, 0.11), (2, 0.1)):
            progress = replace(Progress(0, 0, 0, majority_s=majority_s), **reported)
            self.replica.receive(pieces.replica(index), progress, 0.0)

    def run(self, seconds: float, own_s: float = 0.25) -> list[tuple[float, int | bool]]:
        """Return when it has begun to pause (True), has ended that (False), or has handed over (to that index)."""
        one, events = self.replica, []
        for _ in range(int(8 * seconds)):
            self.now_s += 1 / 8
            was_pausing = one.is_pausing
            one.quorum_check.times.add(own_s, self.now_s)
            self.link.tick(self.now_s)
            happened = [to.index for to, each in pieces.sent(one.outputs) if type(each) is TakeOver]
            events += [(self.now_s, each) for each in happened + [one.is_pausing] * (one.is_pausing != was_pausing)]
        return events


def test_a_far_leader_pauses_and_hands_over_to_the_nearest_replica_that_it_has_not_just_tried(
    caplog: pytest.LogCaptureFixture,
) -> None:
    far = FarLeader()
    assert far.run(10) == [(6, True), (7.5, 2), (7.625, False)]
    assert "to replica 2: a majority answers it in 0.250 s, and replica 2 in 0.100 s" in caplog.text
    for seconds, expected in ((10, [1]), (280, []), (10, [2])):
        far.replica.leader.is_leading = True
        assert [each for _, each in far.run(seconds) if type(each) is int] == expected
    far.run(1, own_s=0.125)
    assert far.replica.slow_link
    far.run(1, own_s=0.12)
    assert not far.replica.slow_link
    far.replica.leader.is_leading = True
    assert [each for _, each in far.run(10) if type(each) is int] == [2]


@pytest.mark.parametrize("reported", [{"majority_s": 0.12}, {"contradicts_log": True}])
def test_a_far_leader_stays_unless_a_sound_replica_is_much_nearer(reported: dict[str, Any]) -> None:
    assert FarLeader(**reported).run(10) == []


@pytest.mark.parametrize("obstacle", ["a slot in flight", "a follower that is behind", "a quick ping"])
def test_a_pause_ends_if_the_leader_cannot_hand_over_or_need_not(obstacle: str) -> None:
    far = FarLeader()
    if obstacle == "a slot in flight":
        far.replica.leader.propose(b"", 0.0)
    far.replica.truncation.below = obstacle == "a follower that is behind"
    assert far.run(6) == [(6, True)]
    assert not far.replica.may_confirm
    own_s, ends_at_s = (0.2, 6.125) if obstacle == "a quick ping" else (0.25, 15.125)
    assert far.run(ends_at_s - 4, own_s) == [(ends_at_s, False)]


def test_calls_wait_for_the_end_of_a_pause() -> None:
    cluster = Cluster()
    client = cluster.client()
    seq, cluster.leader.core.replica.is_pausing = client.submit(calling(client.create(Counter), "increment")), True
    cluster.settle()
    assert seq not in client.ended
    cluster.run(0.1)
    assert client.result(seq) == 1
