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
def test_a_stuck_leader_hands_over_and_the_call_is_answered(method: str, expected: int) -> None:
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
