"""While the log is long, replicas that do not answer or make no progress are left out of the view."""

from __future__ import annotations

import math
import random

import pytest
from msgspec.structs import replace

from concoord_ray.paxos.messages import P2a, Pong, Progress, following_view
from concoord_ray.paxos.progress import ProgressTracker
from concoord_ray.paxos.replica import Replica
from tests.paxos.pieces import CONFIG, NOOP, acceptor, promise, replica, sent, view

TIMEOUT_S, HEARTBEAT_S = CONFIG.election_timeout_s, CONFIG.heartbeat_interval_s
SHORT = replace(CONFIG, max_log_bytes=100)
#: Heartbeats in an election timeout.
PATIENCE = math.ceil(TIMEOUT_S / HEARTBEAT_S)


def leading(connected: tuple[int, ...] = (1, 2)) -> Replica:
    """Return a replica that has just become leader, with a long log, at time 0."""
    one = Replica(replica(0), view(), SHORT, noop=NOOP, rng=random.Random(0), now_s=0.0)
    one.set_members(tuple(map(acceptor, range(3))), tuple(map(replica, range(3))))
    for index in connected:
        one.connected(replica(index), 0.0)
    one.learner.learn(0, b"x" * 60, is_final=True)
    one.progress.applied_slot = 1
    one._scout(0.0)
    for index in (0, 1):
        one.receive(acceptor(index), promise(one.leader.ballot, from_slot=1), 0.0)
    assert one.is_leader
    return one


def replicas_proposed(one: Replica) -> list[tuple[int, ...]]:
    """Return the replicas of the views that were proposed since the last call."""
    values = {message.value for _, message in sent(one.outputs) if isinstance(message, P2a)}
    return [following.replicas for value in values if (following := following_view(value)) is not None]


def lead(
    one: Replica, now_s: float, heartbeats: int, answering: tuple[int, ...], moving: tuple[int, ...] = ()
) -> float:
    """Let the leader send heartbeats, and return the time afterwards.

    The replicas in ``answering`` answer each, and those in ``moving`` have executed more each time.
    """
    for _ in range(heartbeats):
        now_s += 1.01 * HEARTBEAT_S
        for index in range(3):
            one.receive(acceptor(index), Pong(0, one.leader.ballot, 0, 0), now_s)
        one.tick(now_s)
        for index in answering:
            slot = one.progress.applied_slot - 1 if index in moving else 0
            one.receive(replica(index), Progress(0, slot, 0), now_s)
        one.progress.applied_slot += bool(moving)
    return now_s


@pytest.mark.parametrize(("connected", "silent_beats"), [((1, 2), 0), ((), PATIENCE // 2)])
def test_a_new_leader_leaves_no_replica_out_that_answers_soon(connected: tuple[int, ...], silent_beats: int) -> None:
    one = leading(connected)
    lead(one, lead(one, 0.0, silent_beats, answering=()), 5 * PATIENCE, answering=(1, 2))
    assert (replicas_proposed(one), one.truncation.below) == ([], 0)


def test_a_replica_silent_for_an_election_timeout_is_left_out() -> None:
    one = leading()
    now_s = lead(one, 0.0, PATIENCE - 1, answering=(1,))
    assert replicas_proposed(one) == []
    lead(one, now_s, 2, answering=(1,))
    assert replicas_proposed(one) == [(0, 1)]


def test_a_replica_missing_from_the_directory_is_left_out_much_later() -> None:
    one = leading(connected=(1,))
    one.set_members(tuple(map(acceptor, range(3))), tuple(map(replica, range(2))))
    now_s = lead(one, 0.0, 5 * PATIENCE, answering=(1,))
    assert replicas_proposed(one) == []
    lead(one, now_s, 6 * PATIENCE, answering=(1,))
    assert replicas_proposed(one) == [(0, 1)]


def test_a_pause_of_the_leader_leaves_no_replica_out() -> None:
    one = leading()
    now_s = lead(one, 0.0, 3, answering=(1, 2))
    lead(one, now_s + 2 * TIMEOUT_S, 1, answering=())
    assert replicas_proposed(one) == []
    assert one.progress.count_reporting(view()) == 2


def test_a_reconnected_replica_stays_in_the_view() -> None:
    one = leading()
    now_s = lead(one, 0.0, 3, answering=(1, 2))
    one.disconnected(replica(2), now_s)
    now_s = lead(one, now_s, 2, answering=(1,))
    one.connected(replica(2), now_s)
    lead(one, now_s, PATIENCE, answering=(1, 2))
    assert replicas_proposed(one) == []


def test_a_reelected_leader_restarts_the_timeouts_of_silent_replicas() -> None:
    one = leading()
    now_s = lead(one, 0.0, PATIENCE - 1, answering=(1,))
    one.abdicate(now_s)
    one._scout(now_s)
    for index in (0, 1):
        one.receive(acceptor(index), promise(one.leader.ballot, from_slot=1), now_s)
    assert one.is_leader
    lead(one, now_s, PATIENCE - 1, answering=(1,))
    assert replicas_proposed(one) == []


def test_a_replica_without_progress_is_left_out_until_it_makes_some() -> None:
    one = leading()
    now_s = lead(one, 0.0, 10 * PATIENCE, answering=(1, 2), moving=(1,))
    assert replicas_proposed(one) == []
    now_s = lead(one, now_s, 3, answering=(1, 2), moving=(1,))
    assert replicas_proposed(one) == [(0, 1)]
    left = view(epoch=1, replicas=2)
    assert one.membership.choose_replicas(left, log_bytes=60) == (0, 1)
    one.receive(replica(2), Progress(0, one.progress.applied_slot, 0), now_s)
    one.progress.count_heartbeat(left)
    assert one.membership.choose_replicas(left, log_bytes=60) == (0, 1, 2)


def test_no_replica_is_left_out_while_the_log_is_short() -> None:
    one = leading()
    one.learner.truncate(1)
    lead(one, 0.0, 12 * PATIENCE, answering=(1, 2), moving=(1,))
    assert replicas_proposed(one) == []


def test_no_replica_is_left_out_if_the_leader_would_be_alone() -> None:
    """Slots that the others have not executed would be on the leader only."""
    one = leading()
    lead(one, 0.0, 12 * PATIENCE, answering=(1, 2))
    assert replicas_proposed(one) == []


def test_a_replica_is_stalled_after_ten_election_timeouts_behind_without_progress() -> None:
    progress = ProgressTracker(0, CONFIG)
    progress.applied_slot, stalled = 10, []
    heartbeats = round(10 * CONFIG.election_timeout_s / CONFIG.heartbeat_interval_s)
    for applied_slot in [5] * (heartbeats + 2) + [6]:
        progress.record_report(replica(1), Progress(0, applied_slot, 0), 0.0)
        progress.count_heartbeat(view())
        stalled.append(progress.is_stalled(1))
    assert stalled == [False] * (heartbeats + 1) + [True, False]
