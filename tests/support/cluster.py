"""An ensemble in memory: acceptors, replicas with their cores and executors, and clients.

The network is perfect and instant except where a test cuts it (``cut``); time passes only in ``run``. For tests of all
the cores together; the simulator in ``tests.sim`` is for faults and schedules.
"""

from __future__ import annotations

import random
from typing import Any

from concoord_ray.client.leader_tracking import Absence
from concoord_ray.client.request_retries import CallOutcome, Failed, RequestSender
from concoord_ray.client.session import ClientSession
from concoord_ray.config import Config
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.paxos.acceptor import Acceptor
from concoord_ray.paxos.messages import Member, P1a, P2a, Ping, Role, View
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.applied import SliceExecuted
from concoord_ray.protocol.batches import NOOP
from concoord_ray.protocol.client_messages import KeepAlive, LeaseRenewed, Read, Reply, Request
from concoord_ray.protocol.commands import Command, Entry
from concoord_ray.protocol.decoding import decode_outline
from concoord_ray.roles.replication.anti_entropy import AntiEntropy
from concoord_ray.roles.replication.replica_core import ReplicaCore
from concoord_ray.roles.replication.snapshot_schedule import SnapshotSchedule
from concoord_ray.roles.replication.snapshot_transfer import Snapshot
from tests.executor.state_machine.log import calling, creation, result

TICK_S = 0.02


class Node:
    """One replica's process."""

    def __init__(self, me: Member, view: View, config: Config, now_s: float) -> None:
        self.me = me
        rng = random.Random(me.incarnation)
        replica = Replica(me, view, config, noop=NOOP, rng=rng, now_s=now_s)
        self.core = ReplicaCore(replica, AntiEntropy(config), config, now_s, bytes)
        self.executor = StateMachine("here", config)
        #: Seconds by which its wall clock is ahead of the others'.
        self.wall_ahead_s = 0.0
        #: While True, slots are decided but not executed, as if user code took long.
        self.is_stuck = False
        #: The time that each timer of a turn is said to have taken.
        self.timer_ns = 100_000
        self._schedule = SnapshotSchedule(config)
        self._undone: list[tuple[int, bytes]] = []

    def execute(self, now_s: float) -> None:
        replica, core = self.core.replica, self.core
        self._undone += [(decided.slot, decided.value) for decided in replica.outputs.decisions]
        replica.outputs.decisions = []
        if self.is_stuck:
            return
        if core.state.to_restore is not None:
            self.executor.restore(core.state.to_restore)
            core.state.to_restore = None
        reads, core.reads.ready = core.reads.ready, []
        for slot, value in self._undone:
            core.anti_entropy.decided(decode_outline(value))
            so_far = self.executor.outbox.applied
            n_earlier_replies = len(so_far.replies)
            self.executor.apply(slot, value)
            if turn := decode_outline(value).time_slice:
                n_answers = len(so_far.replies) - n_earlier_replies
                so_far.events.append(SliceExecuted(len(turn), len(turn) * self.timer_ns, n_answers))
        self._undone = []
        applied = self.executor.take_applied()
        core.anti_entropy.record_divergences(applied.differences, rollback_slot=0)
        core.executed(applied, now_s)
        is_due = self._schedule.is_due(replica) and not core.state.contradicts_log and not core.state.dry_runs.failure
        if core.state.wants_snapshot or core.state.wants_dry_run or is_due:
            self._take_snapshot(now_s)
        for reading in reads:
            core.answer(self.executor.read(reading.entry, reading.since_slot) or reading)

    def _take_snapshot(self, now_s: float) -> None:
        executor, state = self.executor, self.core.state
        snapshot, faults = executor.save(executor.state.stop_sign)
        if faults:
            # Nothing is quarantined here: fault records need a supervisor.
            state.snapshot_failed(str(faults[0]), (), now_s)
        else:
            state.publish_snapshot(Snapshot(executor.next_slot, snapshot), now_s)
            self._schedule.record_durable(executor.next_slot, len(snapshot))  # As if it were on a disk at once.
            self.core.replica.progress.durable_slot = executor.next_slot


class Client:
    """A client process with a session, and the endings of its calls."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        self.me = Member(Role.CLIENT, 0, 900 + number)
        self.cluster = cluster
        self.requests = RequestSender(
            cluster.config,
            cluster.now_s,
            lambda: Absence("this process is connected to none of its replicas", "See concoord.status(), and retry."),
        )
        self.session = ClientSession(
            self.requests, cluster.config, nonce=self.me.incarnation, description="a test", now_s=cluster.now_s
        )
        self.ended: dict[int, CallOutcome] = {}

    def submit(self, command: Command, *, readonly: bool = False) -> int:
        entry = self.session.entry(command, readonly=readonly)
        self.requests.submit(Read(entry) if readonly else Request(entry), self.cluster.now_s)
        return entry.seq

    def result(self, seq: int) -> Any:
        ending = self.ended[seq]
        assert isinstance(ending, Reply), ending
        return result(ending)

    def create(self, cls: type, *args: Any) -> int:
        seq = self.submit(creation(cls, *args))
        self.cluster.settle()
        object_id = self.result(seq).object_id
        assert isinstance(object_id, int)
        return object_id

    def call(self, object_id: int, method: str, *args: Any, **kwargs: Any) -> Any:
        seq = self.submit(calling(object_id, method, *args, **kwargs))
        self.cluster.settle()
        return self.result(seq)

    def read(self, object_id: int, method: str) -> Any:
        seq = self.submit(calling(object_id, method), readonly=True)
        self.cluster.settle()
        return self.result(seq)

    def take_endings(self) -> None:
        endings, self.requests.outcomes = self.requests.outcomes, []
        for ending in endings:
            if self.session.is_opened_by(ending):
                assert isinstance(ending, Reply), ending
                self.session.opened(result(ending))
                continue
            assert ending.seq not in self.ended, "a call ended twice"
            self.ended[ending.seq] = ending
            if ending.seq > 0 and not isinstance(ending, Failed):
                self.session.acknowledge(ending.seq, self.cluster.now_s)


class Cluster:
    """Three acceptors and three replicas with an elected leader."""

    def __init__(self, config: Config | None = None) -> None:
        self.config = config or Config()
        self.now_s = 100.0
        acceptors = tuple(Member(Role.ACCEPTOR, index, 100 + index) for index in range(self.config.acceptors))
        replicas = tuple(Member(Role.REPLICA, index, 200 + index) for index in range(self.config.replicas))
        self.view = View(0, acceptors, tuple(range(self.config.replicas)))
        self.acceptors = {member: Acceptor(member, page_bytes=1 << 20) for member in acceptors}
        for acceptor in self.acceptors.values():
            acceptor.join(self.view)
        self.nodes = {member.index: Node(member, self.view, self.config, self.now_s) for member in replicas}
        for node in self.nodes.values():
            node.core.replica.set_members(acceptors, replicas)
        self.clients: list[Client] = []
        #: Isolated members, and pairs of members that cannot reach each other.
        self.cut: set[Member | frozenset[Member]] = set()
        self.run(1.0)

    @property
    def leader(self) -> Node:
        (leader,) = [node for node in self.nodes.values() if node.core.replica.is_leader and node.me not in self.cut]
        return leader

    def client(self, *, is_open: bool = True) -> Client:
        client = Client(self, len(self.clients))
        self.clients.append(client)
        for node in self.nodes.values():
            node.core.connected(client.me, self.now_s)
        client.session.open(self.now_s)
        if is_open:
            self.settle()
            assert client.session.id is not None
        return client

    def kill(self, index: int) -> None:
        """End a replica's process and close its connections."""
        dead = self.nodes.pop(index)
        for node in self.nodes.values():
            node.core.disconnected(dead.me, self.now_s)
        for client in self.clients:
            client.requests.disconnected(index, self.now_s)

    def restart(self, index: int) -> Node:
        """Replace a replica by an empty one with another incarnation."""
        node = Node(Member(Role.REPLICA, index, 2000 + index), self.view, self.config, self.now_s)
        self.nodes[index] = node
        members = tuple(other.me for other in self.nodes.values())
        for other in self.nodes.values():
            other.core.replica.set_members(tuple(self.acceptors), members)
            if other is not node:
                other.core.connected(node.me, self.now_s)
                node.core.connected(other.me, self.now_s)
        for client in self.clients:
            node.core.connected(client.me, self.now_s)
        return node

    def heal(self) -> None:
        """Undo all cuts, and connect the clients again."""
        self.cut.clear()
        for node in self.nodes.values():
            for client in self.clients:
                node.core.connected(client.me, self.now_s)

    def run(self, seconds: float) -> None:
        """Advance the time, tick by tick."""
        for _ in range(round(seconds / TICK_S)):
            self.now_s += TICK_S
            for node in self.nodes.values():
                node.core.tick(self.now_s)
                node.core.batcher.propose_maintenance(self.now_s, round((self.now_s + node.wall_ahead_s) * 1e9))
            for client in self.clients:
                client.requests.tick(self.now_s)
                client.session.tick(self.now_s)
            self.settle()

    def settle(self) -> None:
        """Deliver all messages, and those sent in response."""
        for _ in range(1000):
            if not self._turn():
                return
        raise AssertionError("the cluster does not come to rest")

    def _turn(self) -> bool:
        moved = False
        for node in list(self.nodes.values()):
            core = node.core
            core.batcher.flush(self.now_s, round((self.now_s + node.wall_ahead_s) * 1e9))
            node.execute(self.now_s)
            moved |= core.batcher.wants_flush()
            taken = core.replica.outputs.take()
            assert not taken.decisions
            for send in taken.send:
                for to in send.to:
                    moved |= self._to_member(node.me, to, send.message)
            to_clients, core.outbox.messages = core.outbox.messages, []
            for to, message in to_clients:
                for client in self.clients:
                    if client.me == to and self._reach(node.me, to):
                        if isinstance(message, LeaseRenewed):
                            client.session.on_renewed(message)
                        client.requests.receive(node.me.index, message, self.now_s)
                        moved = True
        for member, acceptor in self.acceptors.items():
            for send in acceptor.outputs.take().send:
                for to in send.to:
                    moved |= self._to_member(member, to, send.message)
        for client in self.clients:
            client.take_endings()
            outbox, client.requests.outbox = client.requests.outbox, []
            for index, message in outbox:
                receiver = self.nodes.get(index)
                if receiver is not None and self._reach(client.me, receiver.me):
                    assert isinstance(message, (Request, Read, KeepAlive))
                    receiver.core.receive_client(client.me, message, self.now_s)
                    moved = True
        return moved

    def _to_member(self, source: Member, to: Member, message: Any) -> bool:
        if not self._reach(source, to):
            return False
        if to in self.acceptors:
            assert isinstance(message, (P1a, P2a, Ping))
            self.acceptors[to].receive(source, message)
            return True
        node = self.nodes.get(to.index)
        if node is None or node.me != to:
            return False
        node.core.receive_peer(source, message, self.now_s)
        return True

    def _reach(self, one: Member, other: Member) -> bool:
        return self.cut.isdisjoint((one, other, frozenset((one, other))))


def entry_of(client: Client, seq: int, command: bytes = b"") -> Entry:
    """Return an entry of the client's session without sending it."""
    assert client.session.id is not None
    return Entry(client.session.id, seq, (), command)
