"""Consensus alone: the cores of acceptors and replicas on simulated hosts, under every fault.

The leader proposes unique values, faster than they can be decided. What is checked at every step is in ``invariants``.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import get_args

from concoord_ray.config import Config
from concoord_ray.paxos.acceptor import Acceptor
from concoord_ray.paxos.messages import Member, Outputs, P1a, P2a, Ping, ReplicaMessage, Role, View
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.batches import NOOP
from concoord_ray.protocol.net.frames import Payload
from concoord_ray.roles.messaging.messenger import PAUSED_TICKS
from concoord_ray.roles.messaging.peer_sender import PeerSender
from concoord_ray.roles.messaging.replica_timers import TICK_INTERVAL_S
from concoord_ray.roles.messaging.wire import decode
from concoord_ray.roles.replication.snapshot_schedule import SnapshotSchedule
from concoord_ray.roles.replication.state_replacement import StateMessage
from tests.sim.cluster import Cluster
from tests.sim.disk import AcceptorDisk, Journal, ModelledDisk, Saved, SnapshotDisk, UnsyncedDisk
from tests.sim.host import Host, HostState
from tests.sim.invariants import OnlySilentReplicasAreRemoved, Watch
from tests.sim.network import Flavour, Network, Position
from tests.sim.real_disk import RealDisk
from tests.sim.scenario import Scenario
from tests.support.payloads import joined

#: Small, so that large values fill it.
_WINDOW_BYTES = 1 << 20


class SimulatedPeers:
    """Implements ``peer_sender.PeerConnections``. ``find`` returns the member that a message really reaches."""

    def __init__(self, me: Member, network: Network, find: Callable[[Member], Member] = lambda member: member) -> None:
        self._me = me
        self._network = network
        self._find = find

    def has_capacity(self, to: Member, /) -> bool:
        return self._network.waiting_bytes(self._me, to) <= _WINDOW_BYTES

    def send_position(self, to: Member, /) -> Position | None:
        return self._network.send_position(self._me, to)

    def send(self, to: Member, payload: Payload, /, *, urgent: bool = False) -> bool:
        self._network.send(self._me, self._find(to), joined(payload), urgent=urgent)
        return True

    def send_now(self, to: Member, payload: bytes, /) -> bool:
        return False


def _sender_of(
    me: Member, network: Network, config: Config, find: Callable[[Member], Member] = lambda member: member
) -> PeerSender:
    """Return the sender of a simulated member's messages to its peers."""
    return PeerSender(SimulatedPeers(me, network, find), config.retransmit_interval_s)


class SimulatedAcceptor:
    """One life of one acceptor: the core. What a step persists is durable before its messages leave."""

    def __init__(self, journal: Journal, host: Host, network: Network, watch: Watch, config: Config) -> None:
        self.me = journal.me
        self._watch = watch
        self._core = Acceptor(self.me, page_bytes=config.catch_up_page_bytes)
        watch.acceptor_restarted(self.me, list(journal.records))  # Also without any: unanswered records may be lost.
        self._core.restore(journal.records)
        self._journal = journal
        self._clock = host.clock
        self._sender = _sender_of(self.me, network, config)
        network.attach(self.me, host, self)

    def join(self, view: View) -> None:
        """Take part, if the view names this incarnation."""
        if self._core.view is None:
            self._core.join(view)
            self._perform()

    # network.Endpoint

    def received(self, sender: Member, data: bytes) -> None:
        message = decode(data)
        assert isinstance(message, (P1a, P2a, Ping))
        self._core.receive(sender, message)
        self._perform()

    def opened(self, peer: Member) -> None:
        """Do nothing: an acceptor only answers."""

    def closed(self, peer: Member) -> None:
        self._sender.disconnected(peer)

    def _perform(self) -> None:
        outputs = self._core.outputs.take()
        self._watch.acceptor_stepped(self.me, outputs.persist)
        self._journal.submit(outputs.persist, lambda: self._send(outputs))

    def _send(self, outputs: Outputs) -> None:
        for send in outputs.send:
            self._watch.acceptor_sends(self.me, send)
        self._sender.send(outputs.send, self._clock.now())


_UP = HostState.UP
_PEER_MESSAGES = (*get_args(ReplicaMessage), *get_args(StateMessage))

#: Sizes of values.
SMALL_BYTES = (20, 60)
LARGE_BYTES = (100 << 10, 400 << 10)


class SimulatedReplica:
    """One life of one replica: the core with its messages, ticks and disk. While it leads, it proposes values."""

    def __init__(
        self,
        me: Member,
        host: Host,
        network: Network,
        watch: Watch,
        view: View,
        scenario: Scenario,
        disk: SnapshotDisk,
        cluster: ProtocolOnly,
    ) -> None:
        self.me = me
        self.host = host
        self._network = network
        self._watch = watch
        self._config = config = scenario.config
        now_s = host.clock.now()
        self.replica = Replica(me, view, config, noop=NOOP, rng=random.Random(me.incarnation), now_s=now_s)
        self._ticked_at_s = now_s
        self._was_leader = False
        self._view = view
        #: The living acceptor at each index.
        self._acceptors: dict[int, Member] = {}
        self._replicas: dict[int, Member] = {}
        self._removals = OnlySilentReplicasAreRemoved(me, config.heartbeat_interval_s, config.election_timeout_s)
        self._disk = disk
        self._schedule = SnapshotSchedule(config)
        self._sender = _sender_of(me, network, config, self._find)
        network.attach(me, host, self)
        host.after(TICK_INTERVAL_S, self._tick)
        self._cluster = cluster
        self._rng = random.Random(f"{scenario.seed}/values/{me}")
        self._think_max_s = scenario.think_max_s
        self._large_probability = scenario.large_probability
        self._values = 0
        self._is_installing = False
        self._propose_soon()
        self._restore()

    def look_up(self, acceptors: dict[int, Member], replicas: dict[int, Member]) -> None:
        """Connect to the members that the directory has now."""
        self._acceptors, self._replicas = acceptors, replicas
        peers = tuple(member for index, member in replicas.items() if index != self.me.index)
        for member in (*self.replica.view.acceptors, *acceptors.values(), *peers):
            self._network.connect(self.me, member)
        self.replica.set_members(tuple(acceptors.values()), peers)

    @property
    def durable_slot(self) -> int:
        """Every slot below this one has its effects on its disk."""
        return self._schedule.durable_slot

    # network.Endpoint

    def received(self, sender: Member, data: bytes) -> None:
        message = decode(data)
        assert isinstance(message, _PEER_MESSAGES)
        if sender in self.replica.peers:
            self._removals.received(sender, message)
        self.replica.receive(sender, message, self.host.clock.now())
        self._take_outputs()

    def opened(self, peer: Member) -> None:
        self.replica.connected(peer, self.host.clock.now())
        self._take_outputs()

    def closed(self, peer: Member) -> None:
        now_s = self.host.clock.now()
        self._sender.disconnected(peer)
        self.replica.disconnected(peer, now_s)
        self._step(now_s)

    def _tick(self) -> None:
        now_s = self.host.clock.now()
        if now_s - self._ticked_at_s > PAUSED_TICKS * TICK_INTERVAL_S:
            # After a pause, first read the messages that arrived meanwhile.
            self._ticked_at_s = now_s
            self.host.after(TICK_INTERVAL_S / 4, self._tick)
            return
        self._ticked_at_s = now_s
        self.host.after(TICK_INTERVAL_S, self._tick)
        self._step(now_s)

    def _step(self, now_s: float) -> None:
        self.replica.membership.resize(self._cluster.size, self._cluster.resized_slot)
        self.replica.tick(now_s)
        self._take_outputs()
        if self.replica.is_behind and not self._is_installing:
            self._is_installing = True
            self.host.after(self._rng.uniform(0.001, 0.2), self._install)

    def _take_outputs(self) -> None:
        """Send what the core asks for, and count decided slots as executed at once."""
        outputs = self.replica.outputs.take()
        self._schedule.record_growth(len(outputs.decisions), sum(len(decided.value) for decided in outputs.decisions))
        self.replica.progress.durable_slot = self._schedule.durable_slot
        for send in outputs.send:
            self._removals.sent(send, self.replica.membership, self._watch)
            self._watch.replica_sends(self.me, send)
        self._sender.send(outputs.send, self.host.clock.now())
        for decided in outputs.decisions:
            self._watch.handed_on(self.me, decided.slot, decided.value)
        if self.replica.view is not self._view:
            self._view = self.replica.view
            self._network.trace.log(str(self.me), f"enters {self._view}")
            self.look_up(self._acceptors, self._replicas)
        if self.replica.is_leader != self._was_leader:
            self._was_leader = self.replica.is_leader
            self._watch.counts["elections"] += self._was_leader
            what = f"leads with {self.replica.leader.ballot}" if self._was_leader else "leads no more"
            self._network.trace.log(str(self.me), what)
        slot = self.replica.progress.applied_slot = self.replica.learner.next_slot
        if self._schedule.is_due(self.replica):
            self._save(Saved(slot, self.replica.view, b"as if a snapshot"), self._disk)

    def _restore(self) -> None:
        """Begin with the newest snapshot on the disk, if there is one."""
        saved = self._disk.newest
        if saved is None:
            return
        self._watch.disks.saved(self.me, saved.slot)
        self._schedule.record_durable(saved.slot, len(saved.data))
        self._watch.counts["restarts from disk"] += 1
        if self.replica.install(saved.view, saved.slot, self.host.clock.now()):
            self._watch.installed(self.me, saved.slot)
            self.replica.progress.applied_slot = saved.slot

    def _save(self, saved: Saved, disk: SnapshotDisk) -> None:
        """Write a snapshot, unless the disk has as much."""
        if not self._schedule.begin_write(saved.slot, self.replica.learner):
            return

        def written() -> None:
            self._watch.disks.saved(self.me, saved.slot)
            self._schedule.finish_write(saved.slot, len(saved.data))

        disk.write(saved, written)

    def _find(self, member: Member) -> Member:
        """Return the living acceptor at a member's index: datagrams have no handshake that would refuse it."""
        if member.role is Role.ACCEPTOR and self._network.profile.flavour is Flavour.DATAGRAM:
            return self._acceptors.get(member.index, member)
        return member

    def _install(self) -> None:
        """Install another replica's snapshot. It has no state, only the slot at which the log goes on."""
        self._is_installing = False
        source = self._cluster.source_for(self.replica.learner.next_slot)
        if source is not None:
            there = source.replica
            if self.replica.install(there.view, there.learner.next_slot, self.host.clock.now()):
                self._watch.installed(self.me, there.learner.next_slot)
            self._take_outputs()

    def _propose_soon(self) -> None:
        self.host.after(self._rng.uniform(0, self._think_max_s), self._propose)

    def _propose(self) -> None:
        self._propose_soon()
        has_room = self.replica.leader.slots_in_flight < self._config.max_slots_in_flight
        has_room = has_room and self.replica.learner.log_bytes < self._config.max_log_bytes
        if self.replica.leader.may_propose and has_room and not self._cluster.is_winding_down:
            self._values += 1
            is_large = self._large_probability and self._rng.random() < self._large_probability
            size = self._rng.randrange(*(LARGE_BYTES if is_large else SMALL_BYTES))
            value = f"{self.me}/{self._values}".encode().ljust(size, b".")
            self.replica.leader.propose(value, self.host.clock.now())
            self._take_outputs()


class ProtocolOnly(Cluster[SimulatedReplica]):
    """A cluster without clients and executors."""

    is_winding_down = False

    def make_replica(self, index: int, me: Member) -> SimulatedReplica:
        host, disk = self.replica_hosts[index], self.snapshot_disks[index]
        assert isinstance(disk, SnapshotDisk)
        return SimulatedReplica(me, host, self.world.network, self.watch, self.view, self.scenario, disk, self)

    def is_present(self, shell: SimulatedReplica) -> bool:
        """Whether this life of a replica is attached to the network."""
        where = self.world.network.at(shell.me)
        return where is not None and where.endpoint is shell

    def disk_of(self, host: Host) -> AcceptorDisk:
        if not self.scenario.is_synced:
            return UnsyncedDisk(self.watch)
        if self.root is not None:
            return RealDisk(host, self.watch, self.scenario.store, self.root)
        return ModelledDisk(self.world.stores[host.name], self.watch)

    def snapshot_disk_of(self, host: Host) -> SnapshotDisk:
        return SnapshotDisk(host, self.scheduler.stream(host.name))

    def start_acceptor(self, index: int, former: Member) -> None:
        host, disk = self.acceptor_hosts[index], self.acceptor_disks[index]
        is_first = index not in self.acceptors
        fresh = former if is_first else self.without_memory(former)
        journal = disk.open(fresh, lambda: self._stop(host))
        if not is_first and journal.me != former:
            self.lost_at_s[index] = self.scheduler.now_s
        shell = SimulatedAcceptor(journal, host, self.world.network, self.watch, self.scenario.config)
        self.acceptors[index] = shell
        host.dispatch(lambda: shell.join(self.view))

    def directory_changed(self) -> None:
        """Tell every replica, a little later, which members there are now."""
        for shell in self.replicas.values():
            self.tell(shell.host, shell)

    def tell(self, host: Host, reader: SimulatedReplica) -> None:
        """Let one process read the directory, a little later."""
        run_id = host.run_id

        def look_up() -> None:
            acceptors = {index: shell.me for index, shell in self.acceptors.items()}
            replicas = {index: shell.me for index, shell in self.replicas.items()}
            reader.look_up(acceptors, replicas)

        if host.state is not HostState.DOWN:
            delay_s = self.rng.uniform(0.001, 0.05)
            self.scheduler.after(delay_s, lambda: host.dispatch(look_up) if host.run_id == run_id else None)

    def close(self) -> None:
        for disk in self.acceptor_disks:
            if isinstance(disk, RealDisk):
                disk.close()
        super().close()

    def is_settled(self) -> bool:
        """Whether all replicas know all decisions, one leads, and the ensemble is at full strength."""
        last = max(self.watch.slots.decided, default=-1)
        return self.is_at_full_strength() and all(
            shell.replica.learner.next_slot > last and shell.replica.leader.slots_in_flight == 0
            for shell in self.replicas.values()
        )

    def source_for(self, next_slot: int) -> SimulatedReplica | None:
        """Return a live replica that has learned more slots, as the source of a snapshot."""
        sources = [s for s in self.replicas.values() if s.replica.learner.next_slot > next_slot and s.host.state is _UP]
        return self.rng.choice(sources) if sources else None

    def progress(self) -> str:
        """Return each replica's progress, for reports."""
        last = max(self.watch.slots.decided, default=-1)
        return f"decided up to {last}, {self.weakness()}; " + ", ".join(
            f"{shell.me} next {shell.replica.learner.next_slot}, {shell.replica.leader.slots_in_flight} in flight"
            for shell in self.replicas.values()
        )
