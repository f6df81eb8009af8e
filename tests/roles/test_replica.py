"""A replica's connections with clients, and its behaviour once another incarnation has its place."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from typing import Any

import pytest

from concoord_ray.config import Config
from concoord_ray.paxos.election import Candidacy
from concoord_ray.paxos.messages import BOTTOM, Member, P1b, Pong, Role, View
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.batches import NOOP
from concoord_ray.protocol.client_messages import NotLeader, Reply
from concoord_ray.protocol.commands import Outcome
from concoord_ray.protocol.net.handshake import PeerIdentity
from concoord_ray.roles.messaging.wire import decode
from concoord_ray.roles.replica import ReplicaRole
from concoord_ray.roles.replication.replica_core import ReplicaCore
from concoord_ray.roles.supervision.executor_pace import Pace
from concoord_ray.roles.supervision.rollback_point import RollbackPoint
from concoord_ray.roles.supervision.supervisor import ExecutorStatus
from tests.support.roles import ENSEMBLE, NoDiscovery, boot, process_info

CLIENT = Member(Role.CLIENT, 0, 5)
ACCEPTORS = tuple(Member(Role.ACCEPTOR, index, index + 10) for index in range(3))


class FakeConnection:
    """Stands for a connection that was accepted."""

    def __init__(self, member: Member) -> None:
        self.peer = PeerIdentity(ENSEMBLE, member)
        self.dialed = False
        self.has_capacity = True
        self.sent: list[Any] = []

    def send(self, payload: bytes, *, urgent: bool = False) -> bool:
        self.sent.append(decode(payload))
        return True

    def send_now(self, payload: bytes) -> bool:
        return self.has_capacity and self.send(payload)

    def when_drained(self, callback: Callable[[], None]) -> None:
        """Never call back."""

    def close(self) -> None:
        """Do nothing; the test ends the connection."""


class FakeSupervisor:
    """Stands for the supervisor, and executes nothing."""

    is_idle = True
    fault = None

    def __init__(self) -> None:
        self.status = ExecutorStatus(Config().slow_method_s)
        self.pace = Pace()
        self.rollback = RollbackPoint()

    def execute(self, *_: object) -> None: ...

    tick = drop_reads = execute


def replica() -> Any:
    """Return a replica with a view and without connections."""
    role: Any = ReplicaRole(boot(Role.REPLICA), process_info(), NoDiscovery())
    now_s = time.monotonic()
    view = View(0, ACCEPTORS, (0, 1, 2), 0)
    consensus = Replica(role.messenger.me, view, Config(), noop=NOOP, rng=random.Random(1), now_s=now_s)
    role._core, role._supervisor, role._view = (
        ReplicaCore(consensus, role._anti_entropy, Config(), now_s, bytes),
        FakeSupervisor(),
        view,
    )
    return role


def answer(seq: int) -> Reply:
    return Reply(7, seq, Outcome.PLAIN, b"")


async def test_a_replica_tells_each_new_connection_that_it_does_not_lead() -> None:
    role = replica()
    old, new = FakeConnection(CLIENT), FakeConnection(CLIENT)
    role.messenger.peers.opened(old)
    assert old.sent == [NotLeader(None, has_quorum=True)]
    role.messenger.peers.opened(new)
    assert new.sent == [NotLeader(None, has_quorum=True)]
    assert len(old.sent) == 1


async def test_a_full_old_connection_does_not_block_the_new_one() -> None:
    role = replica()
    peers, replies, core = role.messenger.peers, role._replies, role._core
    old, new = FakeConnection(CLIENT), FakeConnection(CLIENT)
    peers.opened(old)
    old.has_capacity = False
    replies.send([(CLIENT, answer(1))])
    assert CLIENT in core.outbox.congested
    peers.opened(new)
    peers.closed(old)
    replies.send([(CLIENT, answer(2))])
    assert new.sent[1:] == [answer(2)]
    assert not core.outbox.congested


@pytest.mark.parametrize("began", ["candidacy", "phase 1", "leadership"])
async def test_a_displaced_replica_does_not_lead_by_an_earlier_election(began: str) -> None:
    """It does not tick, and so would never notice that nobody follows it."""
    role = replica()
    consensus = role._core.replica
    consensus.tick(consensus.election.deadline_s)
    pong = Pong(0, BOTTOM, consensus.quorum_check.round.nonce, 0)

    def answer_pings() -> None:
        for acceptor in ACCEPTORS:
            role._core.receive_peer(acceptor, pong, time.monotonic())

    def promise() -> None:
        ballot = consensus.leader.ballot
        for acceptor in ACCEPTORS:
            role._core.receive_peer(acceptor, P1b(0, ballot, ballot, 0, (), None, 0), time.monotonic())

    steps = {"candidacy": [], "phase 1": [answer_pings], "leadership": [answer_pings, promise]}[began]
    for step in steps:
        step()
    assert consensus.is_leader is (began == "leadership")
    role._update_displaced(role._core, Member(Role.REPLICA, 0, 777))
    answer_pings()
    promise()
    role.tick(time.monotonic() + 1000.0)
    assert not consensus.is_leader
    role._update_displaced(role._core, role.messenger.me)
    consensus.tick(consensus.election.deadline_s)
    assert consensus.election.candidacy is Candidacy.CANDIDATE
