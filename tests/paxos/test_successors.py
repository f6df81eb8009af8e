"""Successors replace members by view changes, and a leader hands over, with all cores on virtual time."""

from __future__ import annotations

import random

import pytest

from concoord_ray.config import Config
from concoord_ray.objects import Counter
from concoord_ray.paxos.acceptor import Acceptor
from concoord_ray.paxos.messages import Member, Role
from tests.executor.state_machine.log import calling
from tests.support.cluster import TICK_S, Cluster, Node


def start(cluster: Cluster, index: int) -> Node:
    """Start an acceptor and a replica at an index."""
    member = Member(Role.ACCEPTOR, index, 5000 + index)
    cluster.acceptors[member] = Acceptor(member, page_bytes=1 << 20)
    return cluster.restart(index)


def indices(cluster: Cluster) -> tuple[list[int], list[int]]:
    view = cluster.leader.core.replica.view
    return [each.index for each in view.acceptors], list(view.replicas)


def test_a_replica_is_replaced_only_by_one_that_has_caught_up_and_never_returns() -> None:
    cluster = Cluster()
    cluster.client().create(Counter)
    cluster.run(0.5)
    successor = start(cluster, 101)
    successor.is_stuck = True
    cluster.run(1.0)
    assert indices(cluster) == ([0, 101, 2], [0, 1, 2])
    successor.is_stuck = False
    cluster.run(1.0)
    assert indices(cluster) == ([0, 101, 2], [0, 101, 2])
    cluster.cut |= {successor.me, Member(Role.ACCEPTOR, 101, 5101)}
    cluster.run(5.0)
    assert indices(cluster) == ([0, 101, 2], [0, 101, 2])


@pytest.mark.parametrize("is_silent", [False, True])
def test_calls_do_not_wait_for_a_move_of_the_leader(is_silent: bool) -> None:
    cluster = Cluster()
    client = cluster.client()
    counter = client.create(Counter)
    successor = start(cluster, 100)
    cluster.cut |= {successor.me} if is_silent else set()
    for count in range(1, 10):
        seq = client.submit(calling(counter, "increment"))
        cluster.run(0.2)
        assert client.result(seq) == count
    assert indices(cluster) == ([100, 1, 2], [0 if is_silent else 100, 1, 2])


def test_a_leader_hands_over_at_once_but_not_to_a_replica_that_is_behind() -> None:
    cluster = Cluster()
    cluster.nodes[1].is_stuck = True
    cluster.client().create(Counter)
    cluster.run(1.0)
    assert not cluster.leader.core.replica.hand_over(1, cluster.now_s)
    assert cluster.leader.core.replica.hand_over(2, cluster.now_s)
    cluster.run(2 * TICK_S)
    assert cluster.leader.me.index == 2


@pytest.mark.parametrize("seed", range(10))
def test_moves_and_hand_overs_amid_cuts_count_each_call_once(seed: int) -> None:
    rng, cluster, newest, calls = random.Random(seed), Cluster(), [0, 1, 2], []
    client = cluster.client()
    counter = client.create(Counter)
    for turn in range(40):
        calls.append(client.submit(calling(counter, "increment")))
        if turn % 8 == 0:
            newest[ordinal := rng.randrange(3)] += 100
            start(cluster, newest[ordinal])
        members = [*cluster.acceptors, *(node.me for node in cluster.nodes.values())]
        cluster.cut = {frozenset(rng.sample(members, 2)) for _ in range(rng.randrange(12))}
        rng.choice(list(cluster.nodes.values())).core.replica.hand_over(rng.choice(newest), cluster.now_s)
        cluster.run(rng.choice([TICK_S, 0.1, 0.4]))
    cluster.heal()
    cluster.run(8.0)
    assert indices(cluster) == (newest, newest)
    assert sorted(map(client.result, calls)) == list(range(1, 41))


@pytest.mark.parametrize("size", [1, 3])
def test_all_members_move_at_once(size: int) -> None:
    cluster, successors = Cluster(Config(acceptors=size, replicas=size)), list(range(100, 100 + size))
    client = cluster.client()
    counter = client.create(Counter)
    for index in successors:
        start(cluster, index)
    for count in range(1, 10):
        seq = client.submit(calling(counter, "increment"))
        cluster.run(0.2)
        assert client.result(seq) == count
    assert indices(cluster) == (successors, successors)
