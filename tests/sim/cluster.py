"""One simulated ensemble: its hosts, the members that run on them now, and the failures that it must survive.

It is the directory too: an oracle that tells every process, a little later, which incarnations live where. And it is
the operator, who resizes it, and ends the processes of removed members.
"""

from __future__ import annotations

import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Generic, Protocol, TypeVar

from concoord_ray.paxos.membership import Size, is_reached
from concoord_ray.paxos.messages import Member, Role, View
from concoord_ray.paxos.replica import Replica
from concoord_ray.roles.messaging.wire import decode
from tests.sim.disk import AcceptorDisk, Saved
from tests.sim.faults import AnyNetwork
from tests.sim.host import Host, HostState
from tests.sim.invariants import Watch, majority
from tests.sim.real_disk import new_directory
from tests.sim.scenario import LEADER, Scenario
from tests.sim.world import World

#: Interval of the operator's checks whether a resize is done.
_OPERATE_S = 0.2
#: Least size of a proposed value.
_LEAST_VALUE_BYTES = 4

#: Time for which a lost acceptor may still pass for alive.
_STALE_S = 2.0


class FaultTolerance:
    """The failures that one cluster must survive now, judged with knowledge that no member has."""

    def __init__(self, cluster: Cluster[Any]) -> None:
        self._cluster = cluster

    def may_wipe(self, host: Host) -> bool:
        """Whether the memory and the disk of a host may be lost."""
        cluster = self._cluster
        if host in cluster.acceptor_hosts:
            index = cluster.acceptor_hosts.index(host)
            shell = cluster.acceptors.get(index)
            if shell is None or not self.may_become(cluster.size, {index}):
                return False
            return any(self._can_go_on(i, (shell.me,)) for i in cluster.replicas)
        # A replica that is not in the view yet may be dropped again, with its disk, if its resize is undone.
        in_view = cluster.watch.epochs.views[-1].replicas
        return host in cluster.replica_hosts and any(
            self._can_go_on(i, ()) for i, shell in cluster.replicas.items() if shell.host is not host and i in in_view
        )

    def may_become(self, size: Size, lost: set[int]) -> bool:
        """Whether a view of this size has a live majority, and the change to it can be decided.

        A leader believes for a while that a dead member is alive, and may not know a new member yet.
        """
        cluster = self._cluster
        lately_s = cluster.scheduler.now_s - _STALE_S
        indices = range(size.acceptors)
        lost_lately = lost | {index for index in indices if cluster.lost_at_s.get(index, -1.0) > lately_s}
        present = {index for index in indices if self._is_kept(index)} - lost_lately
        voting = cluster.watch.epochs.views[-1].acceptors
        staying = {index for index in present if cluster.acceptors[index].me in voting}
        return 2 * len(present) > size.acceptors and len(staying) > len(lost_lately)

    def _can_go_on(self, index: int, lost: Iterable[Member]) -> bool:
        """Whether a replica could learn every decided slot without the other replicas.

        That must hold even if all members crash now, and even if a leader first drops all the slots that it may.
        """
        cluster = self._cluster
        saved = cluster.snapshot_disks[index].newest
        next_slot, view = (0, cluster.view) if saved is None else (saved.slot, saved.view)
        if next_slot < max(cluster.watch.truncation.below, cluster.watch.disks.twice_saved_below):
            return False
        present = {acceptor.me for i, acceptor in cluster.acceptors.items() if self._is_kept(i)}.difference(lost)
        views = [each for each in cluster.watch.epochs.known() if each.epoch >= view.epoch]
        return all(len(present & set(each.acceptors)) >= majority(each) for each in views)

    def _is_kept(self, index: int) -> bool:
        cluster = self._cluster
        if index not in cluster.acceptors:
            return False
        is_running = cluster.acceptor_hosts[index].state is not HostState.DOWN
        return (is_running and cluster.scenario.is_synced) or cluster.acceptor_disks[index].remembers


class AnyMember(Protocol):
    """One life of one member."""

    @property
    def me(self) -> Member: ...


class AnySnapshotDisk(Protocol):
    """The disk of a replica's host."""

    @property
    def newest(self) -> Saved | None:
        """The snapshot from which a life that begins now starts."""

    def wipe(self) -> None:
        """Lose everything."""

    def damage(self) -> None:
        """Damage the newest snapshot."""


class AnyReplica(AnyMember, Protocol):
    """One life of one replica."""

    @property
    def host(self) -> Host: ...

    @property
    def replica(self) -> Replica:
        """The replica's core, if it is present."""

    @property
    def durable_slot(self) -> int:
        """Every slot below this one has its effects on its disk."""


R = TypeVar("R", bound=AnyReplica)


def describe(data: bytes) -> str:
    """A message in a line of the trace."""
    text = repr(decode(data))
    return text if len(text) <= 300 else f"{text[:300]}... ({len(data)} B)"


class Cluster(ABC, Generic[R]):
    """Acceptors and replicas on hosts of their own. Implements ``faults.Cluster``."""

    def __init__(self, scenario: Scenario, *, full_trace: bool = False) -> None:
        self.scenario = scenario
        self.world = World(
            scenario.seed,
            scenario.network,
            scenario.store,
            describe if full_trace else None,
            full_trace,
        )
        self.scheduler = self.world.scheduler
        self.network: AnyNetwork = self.world.network
        self.rng = self.scheduler.stream("cluster")
        config = scenario.config
        spare = scenario.spares
        self.acceptor_hosts = [self.world.host(f"acceptor{index}") for index in range(config.acceptors + spare)]
        self.replica_hosts = [self.world.host(f"replica{index}") for index in range(config.replicas + spare)]
        self.view = View(
            0,
            tuple(self._new_member(Role.ACCEPTOR, index) for index in range(config.acceptors)),
            tuple(range(config.replicas)),
        )
        self.watch = Watch(self.view)
        #: The size last requested.
        self.size = Size(config.acceptors, config.replicas)
        #: The slot of the command that requested it.
        self.resized_slot = -1
        #: The present members by index, without those beyond the size.
        self.acceptors: dict[int, AnyMember] = {}
        self.replicas: dict[int, R] = {}
        #: The directory of all disks' files, if there are any.
        self.root = new_directory() if scenario.has_files else None
        self.acceptor_disks: list[AcceptorDisk] = [self.disk_of(host) for host in self.acceptor_hosts]
        self.snapshot_disks = [self.snapshot_disk_of(host) for host in self.replica_hosts]
        #: The time when each acceptor last came back without its memory.
        self.lost_at_s: dict[int, float] = {}
        self._tolerance = FaultTolerance(self)

    @abstractmethod
    def disk_of(self, host: Host) -> AcceptorDisk:
        """The disk of an acceptor's host."""

    @abstractmethod
    def snapshot_disk_of(self, host: Host) -> AnySnapshotDisk:
        """The disk of a replica's host."""

    @abstractmethod
    def start_acceptor(self, index: int, former: Member) -> None:
        """Start an acceptor: ``former`` at its first start, later the member that its disk belongs to, or a new one."""

    @abstractmethod
    def make_replica(self, index: int, me: Member) -> R:
        """Start one life of one replica."""

    @abstractmethod
    def is_present(self, shell: R) -> bool:
        """Whether this life of a replica takes part."""

    def directory_changed(self) -> None:
        """Announce a change of the directory."""

    def start(self) -> None:
        """Start every role in its first life."""
        for index in range(self.size.acceptors):
            self.start_acceptor(index, self.view.acceptors[index])
        for index in range(self.size.replicas):
            self._start_replica(index)
        for host in (*self.acceptor_hosts[self.size.acceptors :], *self.replica_hosts[self.size.replicas :]):
            host.crash()
        self.directory_changed()
        self._operate_later()

    def close(self) -> None:
        """Remove all files."""
        if self.root is not None:
            shutil.rmtree(self.root)

    @property
    def leaders(self) -> list[R]:
        """The replicas that run and believe that they lead."""
        return [
            shell
            for shell in self.replicas.values()
            if shell.host.state is HostState.UP and self.is_present(shell) and shell.replica.is_leader
        ]

    # faults.Cluster

    def hosts(self) -> Sequence[Host]:
        return (*self.acceptor_hosts, *self.replica_hosts)

    def members(self) -> Sequence[Host]:
        acceptors = [self.acceptor_hosts[index] for index in self.acceptors]
        return (*acceptors, *(self.replica_hosts[index] for index in self.replicas))

    def victim(self, name: str) -> str:
        """``LEADER`` is the replica that leads, with the highest ballot if several do; the first if none does."""
        if name != LEADER:
            return name
        leader = max(self.leaders, key=lambda shell: shell.replica.leader.ballot, default=None)
        return self.replica_hosts[0].name if leader is None else leader.host.name

    def stall(self, host: Host) -> Callable[[], None] | None:
        """Refuse: only the whole system has executors."""
        return None

    def delay_replies(self, host: Host) -> Callable[[], None] | None:
        """Refuse: only the whole system has clients."""
        return None

    def may_crash(self, host: Host) -> bool:
        """Any process may die at any time, since its data stay."""
        return True

    def may_wipe(self, host: Host) -> bool:
        return self._tolerance.may_wipe(host)

    def wipe(self, host: Host) -> None:
        if host in self.acceptor_hosts:
            self.acceptor_disks[self.acceptor_hosts.index(host)].wipe()
        else:
            self.snapshot_disks[self.replica_hosts.index(host)].wipe()

    def damage(self, host: Host) -> None:
        if host in self.acceptor_hosts:
            self.acceptor_disks[self.acceptor_hosts.index(host)].damage()
        else:
            self.snapshot_disks[self.replica_hosts.index(host)].damage()

    def move(self, host: Host) -> Callable[[], None] | None:
        """Do nothing: only Ray moves members to other nodes."""
        return None

    def restart(self, host: Host) -> None:
        """Restart a host, unless its member has been removed."""
        if host not in self.members():
            return
        host.restart()
        if host in self.acceptor_hosts:
            self.start_acceptor(index := self.acceptor_hosts.index(host), self.acceptors[index].me)
        else:
            self._start_replica(self.replica_hosts.index(host))
        self.directory_changed()

    def without_memory(self, former: Member) -> Member:
        """Return a new identity for an acceptor that has lost its memory."""
        return self._new_member(former.role, former.index)

    def resize(self) -> None:
        """Request another size, after starting the missing members."""
        config = self.scenario.config
        size = Size(
            self.rng.randint(max(1, config.acceptors - 2), config.acceptors + self.scenario.spares),
            self.rng.randint(max(1, config.replicas - 1), config.replicas + self.scenario.spares),
        )
        for index in set(range(size.acceptors)) - self.acceptors.keys():
            self.acceptor_hosts[index].restart()
            self.start_acceptor(index, self._new_member(Role.ACCEPTOR, index))
        for index in set(range(size.replicas)) - self.replicas.keys():
            self.replica_hosts[index].restart()
            self._start_replica(index)
        self.directory_changed()
        if self._tolerance.may_become(size, set()):
            self._set_size(size)
            self.world.trace.log("nemesis", f"resize to {size}")

    def is_at_full_strength(self) -> bool:
        """Whether the view has its full size, with only live members, and the log is truncated as it should be."""
        return not self.weakness()

    def weakness(self) -> str:
        """Return why the ensemble is not at full strength; empty if it is."""
        if not self.leaders:
            return "no replica leads"
        view = self.watch.epochs.views[-1]
        living = tuple(self.acceptors[index].me for index in range(self.size.acceptors))
        if (view.acceptors, view.replicas) != (living, tuple(range(self.size.replicas))):
            return f"the view is {view}, but {', '.join(map(str, living))} and {self.size.replicas} replicas are wanted"
        for shell in self.replicas.values():
            learner, config = shell.replica.learner, self.scenario.config
            not_yet_saved = config.snapshot_log_bytes // _LEAST_VALUE_BYTES
            if learner.next_slot - learner.first_slot > config.truncate_slots + not_yet_saved:
                return f"{shell.me} keeps slots {learner.first_slot} to {learner.next_slot}"
        return ""

    # The operator.

    def _set_size(self, size: Size) -> None:
        self.size = size
        self.resized_slot = max(self.watch.slots.decided, default=-1) + 1

    def _operate_later(self) -> None:
        self.scheduler.after(_OPERATE_S, self._operate)

    def _operate(self) -> None:
        """End the processes of removed members once the resize is done, as ``ensemble.resize`` does."""
        self._operate_later()
        size = self.size
        needed = [self.replicas[index] for index in range(size.replicas)]
        if any(shell.host.state is not HostState.UP or not self.is_present(shell) for shell in needed):
            return
        standings = [(shell.replica.view, shell.durable_slot) for shell in needed]
        if not is_reached(size, self.resized_slot, standings):
            return
        self.watch.disks.check_ended(needed[0].replica.view)
        former = [self.acceptor_hosts[index] for index in self.acceptors if index >= size.acceptors]
        self.lost_at_s.update({index: self.scheduler.now_s for index in self.acceptors if index >= size.acceptors})
        former += [self.replica_hosts[index] for index in self.replicas if index >= size.replicas]
        for host in former:
            self.world.trace.log("operator", f"{host.name} is no member any more")
            host.crash()
            if self.rng.random() < 0.5:
                self.wipe(host)
        self.acceptors = {index: shell for index, shell in self.acceptors.items() if index < size.acceptors}
        self.replicas = {index: shell for index, shell in self.replicas.items() if index < size.replicas}

    # Starts and stops of members.

    def _start_replica(self, index: int) -> None:
        self.replicas[index] = self.make_replica(index, self._new_member(Role.REPLICA, index))

    def _stop(self, host: Host) -> None:
        """End a member's process at its own request. Its supervisor starts it again."""
        host.crash()
        run_id = host.run_id

        def start_again() -> None:
            if host.state is HostState.DOWN and host.run_id == run_id:
                self.restart(host)

        self.scheduler.after(0.2, start_again)

    def _new_member(self, role: Role, index: int) -> Member:
        return Member(role, index, self.rng.getrandbits(62) + 1)
