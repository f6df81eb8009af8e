"""One seed of the whole system as it ships, in a storm.

Clients with threads, a gateway, registries, replicas and acceptors, each in a process of its own.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NoReturn

import msgspec

from concoord_ray.client.calls import is_refused_as, unpack
from concoord_ray.client.request_retries import CallOutcome, Failed
from concoord_ray.errors import SessionExpired, StorageError
from concoord_ray.paxos.membership import Size
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.commands import Resize
from concoord_ray.protocol.object_sessions import object_of
from concoord_ray.roles.process import fail_stop
from tests.sim.async_workload import AsyncScripts, QueuedScripts
from tests.sim.bugs_workload import BugScripts, FlakyScripts
from tests.sim.clients import ClientProcess, RemoteCalls
from tests.sim.cluster import Cluster, describe
from tests.sim.errors_workload import ErrandScripts
from tests.sim.expiry_workload import ExpiryScripts, IdleScripts
from tests.sim.fickle_workload import FickleScripts
from tests.sim.host import Crashed, Host, HostState
from tests.sim.keys_workload import KeyScripts
from tests.sim.locks_workload import LockScripts
from tests.sim.members import WATCHED, AcceptorFiles, Discovery, Life, NodeDisk, ReplicaFiles
from tests.sim.network import size_and_checksum
from tests.sim.order_workload import OrderScripts, ReadingScripts
from tests.sim.outbox_workload import OutboxScripts
from tests.sim.process import Process, simulated
from tests.sim.restore_workload import RestoreScripts
from tests.sim.scenario import Kind, Scenario
from tests.sim.stalls import stall
from tests.sim.tcp import Tcp
from tests.sim.threading_workload import GrantScripts, ThreadingScripts
from tests.sim.transfers_workload import FlakyTransferScripts, TransferScripts
from tests.sim.work_queue_workload import WorkScripts
from tests.sim.workload import Record, Scripts, Thread, Walls

#: The share of the writes to a journal that fail during the storm, and the share that stall.
_DISK_FAULT_PROBABILITY = 0.01


class FullStack(Cluster[Life]):
    """A cluster with clients. Implements ``workload.Environment`` and ``members.Ray``."""

    def __init__(self, scenario: Scenario, *, full_trace: bool = False) -> None:
        self._disks: dict[str, NodeDisk] = {}
        super().__init__(scenario, full_trace=full_trace)
        self._tcp = Tcp(
            self.scheduler, self.world.trace, scenario.network, scenario.window_bytes,
            describe if full_trace else size_and_checksum,
        )  # fmt: skip
        self.network = self._tcp
        self.record = Record()
        self.watch.is_flaky = scenario.kind in (Kind.FLAKY, Kind.FLAKY_TRANSFERS, Kind.FICKLE, Kind.OUTBOX)
        self.watch.is_random = scenario.kind in (Kind.FICKLE, Kind.OUTBOX)
        self.watch.compared.replicas = scenario.config.replicas if scenario.is_calm else 0
        self.is_winding_down = False
        self._registry_hosts = [self.world.host(f"registry{index}") for index in range(scenario.config.registries)]
        self._client_hosts = [self.world.host(f"client{index}") for index in range(scenario.clients)]
        self._gateway_hosts = [self.world.host("gateway0")] if scenario.has_gateway else []
        #: The host that reads the final state and changes the size; no fault strikes it.
        self._auditor_host = self.world.host("auditor")
        #: A spare machine, for members of machines that Ray believes to be dead.
        self._elsewhere = self.world.host("elsewhere")
        for host in self.world.hosts.values():
            host.on_crash(partial(self._tcp.process_died, host))
        self._disk_rng = self.scheduler.stream("full disks")
        self._ray_rng = self.scheduler.stream("ray")
        self._remote = RemoteCalls(self._ray_rng)
        self._registries: dict[int, Life] = {}
        self._gateways: dict[str, Life] = {}
        self.clients: dict[str, ClientProcess] = {}
        self.threads: dict[str, list[Thread]] = {}
        self._client_lives = 0
        self._processes: list[Process] = []
        self._simulated = simulated(self.replacements())

    def replacements(self) -> dict[Any, Any]:
        """Return the names of production that the simulator replaces."""
        return {**WATCHED, fail_stop.exit_broken: self._process_ends}

    # Starts of processes.

    def make_replica(self, index: int, me: Member) -> Life:
        return self._start_member(self.replica_hosts[index], me)

    def start(self) -> None:
        self._simulated.__enter__()
        for index, host in enumerate(self._registry_hosts):
            self._start_registry(index, host)
        super().start()
        self._elsewhere.crash()
        for host in self._gateway_hosts:
            self._start_gateway(host)
        for host in self._client_hosts:
            self._start_client(host)
        self._operator = self._new_client(self._auditor_host, len(self._client_hosts))

    def close(self) -> None:
        for process in self._processes:
            process.bury()
        self._simulated.__exit__(None, None, None)
        super().close()

    def hosts(self) -> Sequence[Host]:
        others = (*self._registry_hosts, *self._client_hosts, *self._gateway_hosts, self._elsewhere)
        return (*super().hosts(), *others)

    def restart(self, host: Host) -> None:
        if host in self.acceptor_hosts or host in self.replica_hosts:
            super().restart(host)
            return
        if host is self._elsewhere:
            return
        host.restart()
        if host in self._registry_hosts:
            self._start_registry(self._registry_hosts.index(host), host)
        elif host in self._gateway_hosts:
            self._start_gateway(host)
        else:
            self._start_client(host)

    def move(self, host: Host) -> Callable[[], None] | None:
        places = (self.acceptor_hosts, self.replica_hosts, self._registry_hosts)
        hosts = next((some for some in places if host in some), None)
        is_member = hosts is not self._registry_hosts
        if hosts is None or host.state is HostState.DOWN or self._elsewhere.state is not HostState.DOWN:
            return None
        if is_member and (host not in self.members() or not self.may_wipe(host)):
            return None
        index, there = hosts.index(host), self._elsewhere
        hosts[index], self._elsewhere = there, host
        there.restart()
        self._node_disk(there).lose()
        if hosts is self.acceptor_hosts:
            self.acceptor_disks[index] = self.disk_of(there)
            self.start_acceptor(index, self.acceptors[index].me)
        elif hosts is self.replica_hosts:
            self.snapshot_disks[index] = self.snapshot_disk_of(there)
            self._start_replica(index)
        else:
            self._start_registry(index, there)
        run_id = host.run_id
        return lambda: host.crash() if host.run_id == run_id else None

    def stall(self, host: Host) -> Callable[[], None] | None:
        life = next((each for each in self.replicas.values() if each.host is host and each.has_begun), None)
        return None if life is None or life.process.stalled is not None else stall(life, self.scenario.config)

    def delay_replies(self, host: Host) -> Callable[[], None]:
        """One client gets its replies just after another leader has answered a read. The others write meanwhile."""
        routes = self._tcp.routes
        client = self.clients[self._client_hosts[0].name]
        faults = [routes.clog([(host.name, client.host.name)])]
        if client.tracker is not None:
            client.tracker.after_next_read.append(partial(routes.repair, faults[0]))

        def depose() -> None:
            if faults:
                faults.append(routes.clog((host.name, member.name) for member in self.members()))

        def undo() -> None:
            while faults:
                routes.repair(faults.pop())

        self.scheduler.after(self.scenario.think_max_s, depose)  # Until then it answers the client's next calls.
        return undo

    def is_present(self, shell: Life) -> bool:
        return shell.has_begun

    def disk_of(self, host: Host) -> Any:
        return AcceptorFiles(self._node_disk(host))

    def snapshot_disk_of(self, host: Host) -> Any:
        return ReplicaFiles(self._node_disk(host), self.view)

    def start_acceptor(self, index: int, former: Member) -> None:
        is_first, host = index not in self.acceptors, self.acceptor_hosts[index]
        if not is_first and not self.acceptor_disks[index].remembers:
            self.lost_at_s[index] = self.scheduler.now_s
        fresh = former if is_first else self.without_memory(former)
        self.acceptors[index] = self._start_member(host, fresh)

    def _start_registry(self, index: int, host: Host) -> None:
        self._registries[index] = self._start_member(host, self._new_member(Role.REGISTRY, index))

    def _start_gateway(self, host: Host) -> None:
        gateway = self._gateways[host.name] = self._start_member(host, self._new_member(Role.GATEWAY, 0))
        self._remote.use(gateway)

    def _start_member(self, host: Host, member: Member) -> Life:
        process, disk = self._new_process(host, member), self._node_disk(host)
        process.fills_disk = lambda: not disk.storage and self._disk_fault_s(host, "full", 0.1) > 0
        process.stalls_disk_s = partial(self._disk_fault_s, host, "stalled", 1.0)
        config = msgspec.structs.replace(self.scenario.config, storage=disk.storage)
        return Life(process, config, self, is_restarted=host.run_id > 0, temp_dir=disk.temp_dir)

    def _disk_fault_s(self, host: Host, kind: str, longest_s: float) -> float:
        """Decide whether an acceptor's disk fails now, and return for how long. Meanwhile its data count as lost."""
        is_storm = not self.scenario.is_calm and self.scheduler.now_s < self.scenario.faults.storm_s
        if not is_storm or self._disk_rng.random() >= _DISK_FAULT_PROBABILITY or not self.may_wipe(host):
            return 0.0
        lasts_s = self._disk_rng.uniform(longest_s / 2, longest_s)
        self.world.trace.log(host.name, f"the disk is {kind}")
        self.watch.counts[f"{kind} disks"] += 1
        self.lost_at_s[self.acceptor_hosts.index(host)] = self.scheduler.now_s + lasts_s
        if self._disk_rng.random() < 0.5:  # The process dies before the journal has caught up.
            run_id = host.run_id
            self.scheduler.after(0.9 * lasts_s, lambda: self._kill(host, run_id))
        return lasts_s

    def _kill(self, host: Host, run_id: int) -> None:
        if host.state is HostState.UP and host.run_id == run_id:
            self._stop(host)

    def _new_process(self, host: Host, member: Member) -> Process:
        process = Process(host, self._tcp, self.watch, member, self.scenario.lag_s)
        process.unsaved_s = self.scenario.unsaved_s
        self._processes.append(process)
        return process

    def _node_disk(self, host: Host) -> NodeDisk:
        if host.name not in self._disks:
            assert self.root is not None
            rng = self.scheduler.stream(f"power/{host.name}")
            self._disks[host.name] = NodeDisk(self.root / host.name, rng, is_synced=self.scenario.is_synced)
        return self._disks[host.name]

    def _process_ends(self, member: Member, error: BaseException) -> NoReturn:
        """End a process that must not go on; in place of ``process.fail_stop.exit_broken``."""
        process = Process.current
        if isinstance(error, StorageError) or "Ray has started another" in str(error):
            self.world.trace.log(process.host.name, f"{member} stops: {type(error).__name__}")
            self._stop(process.host)
        else:
            process.failed(error)
            process.host.crash()
        raise Crashed

    # members.Ray

    def registries(self) -> dict[int, Life]:
        return {index: run_id for index, run_id in self._registries.items() if run_id.host.state is HostState.UP}

    def lag_s(self) -> float:
        return self._ray_rng.uniform(0.001, 0.02)

    # The operator.

    def _set_size(self, size: Size) -> None:
        """Request a size, as ``resizing`` does, again until the log has it."""
        self.size, self.resized_slot = size, sys.maxsize

        def told(ending: CallOutcome) -> None:
            if isinstance(ending, Failed) or is_refused_as(ending, SessionExpired):
                self._operator.ask(command, told)
            elif self.size == size:
                self.resized_slot = unpack(ending)[0]

        command = Resize(*size)
        self._operator.ask(command, told)

    # Clients.

    def walls(self) -> Walls:
        """Read the replicas' wall clocks, also that of one that Ray believes to be dead: it may still lead."""
        shown_ns = [int(host.clock.wall() * 1e9) for host in (*self.replica_hosts, self._elsewhere)]
        return Walls(min(shown_ns), max(shown_ns), sum(host.clock.wall_steps for host in self.hosts()))

    def audit(self) -> None:
        """Start a thread that reads the final state."""
        self._start_threads(self._operator, "auditor", 1)

    def unfinished(self) -> list[Thread]:
        """The threads of live clients that have not ended."""
        return [thread for threads in self.threads.values() for thread in threads if not thread.is_done]

    def unanswered(self) -> int:
        """Return how many calls of live clients have not ended, including abandoned ones."""
        return sum(client.unanswered for client in self.clients.values())

    def ghosts(self) -> list[int]:
        """Sessions of dead clients, or that their clients have left, which the ensemble still keeps."""
        live = {client.session_id for client in self.clients.values()}
        begun = [replica for replica in self.replicas.values() if replica.process.executor is not None]
        kept = {session for replica in begun for session in replica.executor.live_sessions}
        if "auditor" not in self.threads:  # Until it has resumed them, objects may have answers and grants.
            kept = {session for session in kept if not object_of(session)}
        return sorted(kept - live)

    def _start_client(self, host: Host) -> None:
        client = self._new_client(host, self._client_hosts.index(host))
        self._start_threads(client, host.name, self.scenario.threads)

    def _new_client(self, host: Host, index: int) -> ClientProcess:
        process = self._new_process(host, self._new_member(Role.CLIENT, index))
        remote = self._remote if self._gateway_hosts else None
        client = self.clients[host.name] = ClientProcess(process, self.scenario.config, Discovery(self), remote)
        return client

    def _start_threads(self, client: ClientProcess, host_name: str, count: int) -> None:
        self._client_lives += 1
        run_id = f"{host_name}.{self._client_lives}"
        rng = self.scheduler.stream(f"workload/{run_id}")
        kinds: dict[Kind, type[Scripts]] = {
            Kind.THREADING: ThreadingScripts,
            Kind.LOCKS: LockScripts,
            Kind.GRANTS: GrantScripts,
            Kind.WORK: WorkScripts,
            Kind.BUGS: BugScripts,
            Kind.FLAKY: FlakyScripts,
            Kind.FICKLE: FickleScripts,
            Kind.KEYS: KeyScripts,
            Kind.STALLS: BugScripts,
            Kind.CLOCKS: ExpiryScripts,
            Kind.IDLE: IdleScripts,
            Kind.RESTORES: RestoreScripts,
            Kind.ORDER: OrderScripts,
            Kind.DEPOSED: ReadingScripts,
            Kind.ASYNC: AsyncScripts,
            Kind.QUEUED: QueuedScripts,
            Kind.OUTBOX: OutboxScripts,
            Kind.ERRORS: ErrandScripts,
            Kind.TRANSFERS: TransferScripts,
            Kind.FLAKY_TRANSFERS: FlakyTransferScripts,
        }
        kind = kinds.get(self.scenario.kind, Scripts)
        scripts = kind(run_id, client, self, self.record, rng, self.scenario.think_max_s)
        self.threads[host_name] = []
        for number in range(count):
            name = f"{run_id}.{number}"
            thread = Thread(name, client, self, self.record)
            self.threads[host_name].append(thread)
            thread.start(scripts.audit(name) if client.host is self._auditor_host else scripts.thread(name))
