"""The start of an epoch: the leader and the next view wait for the other replicas, but not forever."""

from __future__ import annotations

import math
import random

import pytest
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.paxos.messages import Decisions, Heartbeat, P2a, Progress, View, stop_sign
from concoord_ray.paxos.replica import Replica
from tests.paxos.pieces import CONFIG, NOOP, acceptor, ballot, promise, replica, sent, view

#: The second epoch begins at slot 5.
SECOND = view(epoch=1, first_slot=5)
TIMEOUT_S = CONFIG.election_timeout_s


def entered(config: Config = CONFIG, connected: tuple[int, ...] = (1, 2), durable_slot: int = 5) -> Replica:
    """Return a leader that has just ended phase 1 of the second epoch, at time 0."""
    one = Replica(replica(0), SECOND, config, noop=NOOP, rng=random.Random(0), now_s=0.0)
    one.set_members(tuple(map(acceptor, range(3))), tuple(map(replica, range(3))))
    for index in connected:
        one.connected(replica(index), 0.0)
    one.learner.jump(SECOND.first_slot)
    one.progress.applied_slot = SECOND.first_slot
    one.progress.durable_slot = durable_slot
    one._scout(0.0)
    for index in (0, 1):
        shown = replace(promise(one.leader.ballot, from_slot=SECOND.first_slot), epoch=1)
        one.receive(acceptor(index), shown, 0.0)
    assert one.is_leader
    return one


def tell(one: Replica, index: int, epoch: int = 1, now_s: float = 0.01, durable_slot: int = 5) -> None:
    one.receive(replica(index), Progress(epoch, 5, durable_slot), now_s)


def test_a_leader_proposes_nothing_before_the_others_have_entered_the_epoch() -> None:
    one = entered()
    assert any(isinstance(message, Heartbeat) for _, message in sent(one.outputs)), "they hear of it at once"
    assert not one.leader.may_propose
    tell(one, 1)
    assert not one.leader.may_propose
    tell(one, 2, epoch=0)
    assert not one.leader.may_propose
    tell(one, 2)
    assert one.leader.may_propose


def test_a_leader_does_not_wait_for_absent_replicas() -> None:
    one = entered(connected=(1,))
    tell(one, 1)
    assert one.leader.may_propose
    assert entered(connected=()).progress.reports == {}
    one = entered()
    tell(one, 1)
    one.disconnected(replica(2), 0.02)
    one.tick(0.02)
    assert one.leader.may_propose


@pytest.mark.parametrize("back", ["never", "before the epoch", "in phase 1"])
def test_a_leader_waits_for_a_silent_replica_again_only_if_it_reconnects(back: str) -> None:
    """Its process may be stopped with its connections open."""
    one = entered()
    heartbeats = math.ceil(TIMEOUT_S / CONFIG.heartbeat_interval_s) + 1
    for now_s in (1.01 * CONFIG.heartbeat_interval_s * number for number in range(heartbeats)):
        tell(one, 1, now_s=now_s)
        one.majority_heard_at_s = now_s
        one.tick(now_s)
    if back == "before the epoch":
        one.disconnected(replica(2), now_s)
        one.connected(replica(2), now_s)
    third = View(2, SECOND.acceptors, SECOND.replicas, 6)
    one.receive(replica(1), Decisions(1, 5, (stop_sign(third),), 6), now_s)
    if back == "in phase 1":
        one.connected(replica(2), now_s)
    for index in (0, 1):
        one.receive(acceptor(index), replace(promise(one.leader.ballot, from_slot=6), epoch=2), now_s)
    assert one.is_leader
    assert not one.leader.may_propose
    tell(one, 1, epoch=2, now_s=now_s)
    assert one.leader.may_propose is (back == "never")


def test_a_leader_waits_at_most_an_election_timeout() -> None:
    one = entered()
    for now_s, may in ((0.5 * TIMEOUT_S, False), (TIMEOUT_S, True)):
        one.majority_heard_at_s = now_s
        one.tick(now_s)
        assert one.leader.may_propose is may


def test_a_leader_does_not_wait_in_an_epoch_with_accepted_values() -> None:
    one = Replica(replica(0), SECOND, CONFIG, noop=NOOP, rng=random.Random(0), now_s=0.0)
    one.connected(replica(1), 0.0)
    one.learner.jump(SECOND.first_slot)
    one._scout(0.0)
    number = one.leader.ballot
    shown = replace(promise(number, (ballot(0, 1), 5, b"v"), from_slot=5), epoch=1)
    one.receive(acceptor(0), shown, 0.0)
    one.receive(acceptor(1), replace(promise(number, from_slot=5), epoch=1), 0.0)
    assert one.leader.may_propose
    assert any(isinstance(message, P2a) and message.value == b"v" for _, message in sent(one.outputs))


def next_view_is_proposed(one: Replica, now_s: float) -> bool:
    """Replace acceptor 2 by a new incarnation, which answers, and return whether the leader proposes it."""
    one.majority_heard_at_s = now_s
    other = acceptor(2, incarnation=1)
    one.set_members((acceptor(0), acceptor(1), other), tuple(map(replica, range(3))))
    for member in (acceptor(0), acceptor(1), other):
        one.membership.record_answer(member, now_s)
    sent(one.outputs)
    one.tick(now_s)
    return any(isinstance(m, P2a) and m.value == stop_sign(following(other)) for _, m in sent(one.outputs))


def following(other: object) -> View:
    return View(2, (acceptor(0), acceptor(1), other), SECOND.replicas, 6)


def test_the_next_view_waits_for_replicas_in_the_previous_epoch() -> None:
    one = entered()
    tell(one, 1)
    tell(one, 2, epoch=0)
    one.leader.is_held = False
    assert not next_view_is_proposed(one, 1.0)
    tell(one, 2, now_s=1.0)
    assert next_view_is_proposed(one, 1.2)


def test_the_next_view_waits_for_replicas_that_have_not_reported() -> None:
    """They may be in the previous epoch, and need its acceptors."""
    one = entered()
    one.leader.is_held = False
    tell(one, 1)
    assert not next_view_is_proposed(one, 0.5 * TIMEOUT_S)
    assert next_view_is_proposed(one, TIMEOUT_S)


def test_the_next_view_waits_until_the_leader_has_executed_the_previous_epoch() -> None:
    """The last slot of that epoch may have changed the ensemble's size."""
    one = entered()
    tell(one, 1)
    tell(one, 2)
    one.progress.applied_slot = 4
    assert not next_view_is_proposed(one, 0.5)
    one.progress.applied_slot = 5
    assert next_view_is_proposed(one, 0.7)


def test_the_next_view_does_not_wait_forever() -> None:
    """Otherwise a replica that cannot follow would keep dead acceptors from being replaced."""
    one = entered()
    tell(one, 1)
    one.leader.is_held = False
    tell(one, 2, epoch=0, now_s=9.5 * TIMEOUT_S)
    assert not next_view_is_proposed(one, 9.6 * TIMEOUT_S)
    tell(one, 2, epoch=0, now_s=10.1 * TIMEOUT_S)
    assert next_view_is_proposed(one, 10.2 * TIMEOUT_S)


def test_the_next_view_waits_for_snapshots_on_two_disks() -> None:
    one = entered(durable_slot=0)
    tell(one, 1, durable_slot=5)
    tell(one, 2, durable_slot=4)
    assert not next_view_is_proposed(one, 1.0)
    for index in (1, 2):
        tell(one, index, durable_slot=5, now_s=1.1)
    assert next_view_is_proposed(one, 1.2)


def test_without_other_replicas_the_next_view_waits_only_for_the_leaders_disk() -> None:
    """Its acceptors must be replaced even if the other replicas are lost for good."""
    one = entered(connected=(), durable_slot=0)
    one.leader.is_held = False
    assert not next_view_is_proposed(one, 1.0)
    one.progress.durable_slot = 5
    assert next_view_is_proposed(one, 1.2)
