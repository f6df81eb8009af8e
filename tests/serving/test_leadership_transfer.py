"""A leader whose executor is stuck hands over, but only to a replica that has passed it."""

from __future__ import annotations

import pytest

from concoord_ray.objects import Counter
from tests.machine.log import calling
from tests.support.cluster import Cluster, Node


def stick(node: Node) -> None:
    """Stop a replica's executor, and tell its core as the supervisor would after an election timeout."""
    node.is_stuck, node.service.stall.slot = True, node.service.applied_slot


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
    cluster.leader.service.held_up("Model.predict", cluster.now_s)
    late = cluster.client()
    assert early.requests.in_the_way == late.requests.in_the_way == "Model.predict"
    cluster.kill(cluster.leader.me.index)
    cluster.run(1.0)
    assert early.requests.in_the_way == ""


def test_a_follower_lags_until_it_has_executed_what_the_leader_had_a_moment_ago() -> None:
    cluster = Cluster()
    client, leader = cluster.client(), cluster.leader.service.replica
    counter = client.create(Counter)
    for _ in range(20):  # Under load a follower is always a little behind.
        client.call(counter, "increment")
        cluster.run(0.04)
        assert not leader.lagging
    cluster.nodes[2].is_stuck = True
    client.call(counter, "increment")
    cluster.run(0.5)
    assert leader.lagging == (2,)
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
    assert leader.service.replica.lagging == (0, 1, 2)
    leader.is_stuck = False
    cluster.settle()
    assert set(leader.service.replica.lagging) == {0, 1, 2} - {leader.me.index}
