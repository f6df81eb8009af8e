"""A replica at rest skips the ticks at which nothing is due, and no others."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

from concoord_ray.config import Config
from concoord_ray.paxos.messages import BOTTOM, Ballot, Decisions, Heartbeat, Member, P1b, Pong, Role, TakeOver
from concoord_ray.protocol.applied import Applied, LeaseGranted
from concoord_ray.protocol.batches import NOOP
from concoord_ray.protocol.client_messages import KeepAlive, Read, Request
from concoord_ray.protocol.commands import Entry
from concoord_ray.roles.messaging.replica_timers import TICK_INTERVAL_S
from tests.roles.test_replica import ACCEPTORS, CLIENT, replica

LEADER, BALLOT = Member(Role.REPLICA, 1, 7), Ballot(1, 1, 7)
HEARTBEAT = Heartbeat(0, BALLOT, 0, 0, 0)
ENTRY = Entry(5, 1, (), b"command")
#: The role adds this much to a rest, since timers may be early.
SLACK_S = 0.0021


def follower(now_s: float) -> Any:
    role = replica()
    role._core.receive_peer(LEADER, HEARTBEAT, now_s)
    return role


def leader(now_s: float) -> Any:
    role = replica()
    core, consensus = role._core, role._core.replica
    consensus.tick(now_s + Config().election_timeout_s * 2)
    consensus.election.scout_at_s, nonce = now_s, consensus.quorum_check.round.nonce
    for acceptor in ACCEPTORS[:2]:
        core.receive_peer(acceptor, Pong(0, BOTTOM, nonce, 0), now_s)
    for acceptor in ACCEPTORS:
        core.receive_peer(acceptor, P1b(0, consensus.leader.ballot, consensus.leader.ballot, 0, (), None, 0), now_s)
    assert consensus.is_leader
    return role


def next_tick_s(make: Callable[[float], Any], event: Callable[[Any], object] = lambda _: None) -> float:
    """Tick a replica, let something happen, and return the delay to which it has last moved its next tick."""

    async def main() -> float:
        role = make(now_s)
        role.messenger.tick_in = tick_in = Mock()
        role.messenger.report_to_registries = Mock()
        role.tick(now_s)
        event(role)
        return float(tick_in.call_args.args[0]) if tick_in.called else TICK_INTERVAL_S

    now_s = time.monotonic()
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(time, "monotonic", lambda: now_s)
        return asyncio.run(main())


def test_heartbeats_and_renewals_do_not_end_a_rest() -> None:
    heartbeat_s = Config().heartbeat_interval_s
    assert next_tick_s(follower, lambda role: role.receive(LEADER, [HEARTBEAT])) > heartbeat_s
    assert (
        heartbeat_s < next_tick_s(leader, lambda role: role.receive(CLIENT, [KeepAlive(5, 0)])) < heartbeat_s + SLACK_S
    )


@pytest.mark.parametrize(
    ("make", "event"),
    [
        (follower, lambda role: role.disconnected(LEADER)),
        (follower, lambda role: role.receive(LEADER, [TakeOver(0, BALLOT)])),
        (follower, lambda role: role.receive(LEADER, [Decisions(0, 0, (NOOP,), 1)])),
        (leader, lambda role: role.receive(CLIENT, [Request(ENTRY)])),
        (leader, lambda role: role.receive(CLIENT, [Read(ENTRY)])),
    ],
    ids=["lost leader", "hand-over", "decision", "call", "read"],
)
def test_work_ends_a_rest(make: Callable[[float], Any], event: Callable[[Any], object]) -> None:
    assert next_tick_s(make, event) <= TICK_INTERVAL_S


def test_a_follower_does_not_rest_while_its_leader_is_silent() -> None:
    assert next_tick_s(lambda now_s: follower(now_s - 1.0)) == TICK_INTERVAL_S


@pytest.mark.parametrize("due", ["lease", "timeout"])
def test_a_rest_ends_when_something_is_due(due: str) -> None:
    def make(now_s: float) -> Any:
        role, in_ns = leader(now_s), 50_000_000
        if due == "lease":
            role._core.executed(Applied(0, events=[LeaseGranted(5, in_ns)]), now_s)
        else:
            role._core.executed(Applied(0, next_deadline_ns=in_ns), now_s)
        return role

    assert next_tick_s(make) == pytest.approx(0.05, abs=SLACK_S)


@pytest.mark.parametrize("is_serving", [True, False])
def test_grown_memory_makes_no_snapshot_due_in_the_pause_of_a_restart(is_serving: bool) -> None:
    record_memory = Mock()

    def make(now_s: float) -> Any:
        role = follower(now_s)
        role._snapshot_store.schedule.record_memory = record_memory
        if not is_serving:
            role.stop_serving()
        return role

    next_tick_s(make)
    assert record_memory.called == is_serving
