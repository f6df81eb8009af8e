"""A follower takes over from a leader that members reach but clients do not."""

from __future__ import annotations

from concoord_ray.objects import Counter, Lock
from concoord_ray.protocol.client_messages import KeepAlive
from tests.executor.state_machine.log import calling
from tests.support.cluster import Cluster


def test_a_call_is_answered_by_the_only_replica_that_its_client_reaches() -> None:
    cluster = Cluster()
    client = cluster.client()
    counter = client.create(Counter)
    cluster.cut |= {frozenset((client.me, cluster.nodes[index].me)) for index in (0, 1)}
    seq = client.submit(calling(counter, "increment"))
    cluster.run(6.0)
    assert client.result(seq) == 1
    ballot = cluster.leader.core.replica.leader.ballot
    cluster.run(20.0)
    assert cluster.leader.core.replica.leader.ballot == ballot


def test_a_holder_that_makes_no_calls_keeps_its_lock() -> None:
    cluster = Cluster()
    client = cluster.client()
    lock = client.create(Lock)
    client.call(lock, "acquire")
    cluster.run(3.0)
    cluster.cut.add(frozenset((client.me, cluster.leader.me)))
    for _ in range(15):
        cluster.run(1.0)
        assert not client.session.may_be_lost(cluster.now_s)
    assert client.call(lock, "release") is None


def test_a_follower_that_reaches_no_majority_does_not_disturb_the_leader() -> None:
    cluster = Cluster()
    client, ballot = cluster.client(), cluster.leader.core.replica.leader.ballot
    cluster.cut |= {frozenset((client.me, cluster.nodes[index].me)) for index in (0, 1)}
    cluster.cut |= {frozenset((cluster.nodes[2].me, acceptor)) for acceptor in cluster.view.acceptors[:2]}
    cluster.run(15.0)
    assert cluster.leader.core.replica.leader.ballot == ballot


def test_a_follower_that_executes_nothing_does_not_take_over() -> None:
    cluster = Cluster()
    cluster.nodes[1].is_stuck = cluster.nodes[2].is_stuck = True
    cluster.cut.add(frozenset((cluster.client().me, cluster.leader.me)))
    cluster.run(15.0)
    assert cluster.leader.me.index == 0


def test_single_probes_and_slow_calls_change_no_leader() -> None:
    cluster = Cluster()
    client = cluster.client()
    counter = client.create(Counter)
    cluster.leader.is_stuck = True
    client.submit(calling(counter, "increment"))
    for _ in range(3):
        cluster.nodes[1].core.receive_client(client.me, KeepAlive(0, 0), cluster.now_s)
        cluster.run(6.0)
    assert cluster.leader.me.index == 0
