"""Several Ray nodes on this host, each of which can fail as a machine does: all of its processes at once.

``run_apart`` runs a scenario in a process of its own, which becomes a driver of the cluster that it starts.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any

import ray

import concoord_ray as concoord
from concoord_ray import EnsembleStatus, MemberStatus
from tests.integration.drivers import Drivers
from tests.integration.load import Load
from tests.integration.members import await_full_strength, await_status
from tests.integration.waiting import until
from tests.sim.linearizability import assert_linearizable
from tests.sim.models import Counter
from tests.support.ray_private import QUICK_HEALTH_CHECKS, Cluster, keep_gcs_on_disk, raylet_of

#: Enough for a gateway, too little for a bundle of members.
_HEAD_MEMORY_BYTES = 2 << 20


_CALLS_A_PATH = 200


def run_apart(scenario: Callable[..., None], *arguments: str, timeout_s: float = 550.0) -> None:
    """Run a module's function in another process. If it fails, so does this call."""
    with Drivers("") as drivers:
        source = f"from {scenario.__module__} import {scenario.__name__}\n{scenario.__name__}(*{arguments!r})"
        drivers.run(source, connect=False, timeout_s=timeout_s)


class Machines:
    """A cluster whose nodes are killed and stopped one by one. The head, where the driver is, has no members."""

    def __init__(self, nodes: int, gcs_storage: str = "") -> None:
        """With a directory for the GCS, its data survive a restart."""
        if gcs_storage:
            keep_gcs_on_disk(gcs_storage)
        arguments = {
            "num_cpus": 1,
            "memory": _HEAD_MEMORY_BYTES,
            "include_dashboard": False,
            **QUICK_HEALTH_CHECKS,
        }
        self._cluster: Any = Cluster(initialize_head=True, head_node_args=arguments)
        self._address = str(self._cluster.address)
        self._stopped: set[int] = set()
        for _ in range(nodes - 1):
            self.add()
        ray.init(address=self._address, log_to_driver=False)

    def __enter__(self) -> Machines:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for pid in self._stopped:
            _signal(pid, signal.SIGCONT)
        ray.shutdown()
        self._cluster.shutdown()

    @property
    def address(self) -> str:
        """The address to which other drivers connect."""
        return self._address

    def add(self) -> str:
        """Add a machine, and return the id of its node."""
        node_id: str = self._cluster.add_node(num_cpus=1).node_id
        return node_id

    def kill(self, node_id: str) -> None:
        """Kill all processes of a node at once."""
        node = self._node(node_id)
        raylet = raylet_of(node)
        for pid in with_descendants(raylet.pid):
            _signal(pid, signal.SIGKILL)
        raylet.wait()  # Until it is waited for, the process counts as alive.

    def stop(self, node_id: str) -> None:
        """Pause all processes of a node. They keep their memory, files and connections."""
        for pid in with_descendants(raylet_of(self._node(node_id)).pid):
            _signal(pid, signal.SIGSTOP)
            self._stopped.add(pid)

    def resume(self) -> None:
        """Resume the stopped processes.

        Ray tells a node that it was declared dead, and the node ends; but its workers run until ``await_end``, as they
        would if they alone were still connected.
        """
        for pid in self._stopped:
            _signal(pid, signal.SIGCONT)
        self._stopped.clear()

    def await_end(self, node_id: str) -> None:
        """Wait for the end of a node's own process, after which its workers end too."""
        raylet_of(self._node(node_id)).wait()

    def await_death(self, node_id: str) -> None:
        """Wait until Ray believes that a node is dead."""
        until(lambda: node_id not in alive_nodes())

    def kill_gcs(self) -> None:
        """Kill Ray's GCS server."""
        self._cluster.head_node.kill_gcs_server()

    def start_gcs(self) -> None:
        """Start Ray's GCS server again, with its data on disk."""
        self._cluster.head_node.start_gcs_server()

    def _node(self, node_id: str) -> Any:
        return next(node for node in self._cluster.list_all_nodes() if node.node_id == node_id)


def alive_nodes() -> list[str]:
    """The ids of the nodes that Ray believes to be alive."""
    nodes: Any = ray.nodes  # It has no types.
    return [node["NodeID"] for node in nodes() if node["Alive"]]


def is_running(member: MemberStatus) -> bool:
    """Whether the process of a member runs. A zombie process does not."""
    try:
        status = Path(f"/proc/{member.pid}/stat").read_text()
    except FileNotFoundError:
        return False
    return status.rpartition(")")[2].split()[0] != "Z"


def node_of(member: MemberStatus) -> str:
    """Return the node of a member, which must be known."""
    assert member.node_id is not None
    return member.node_id


class Ensembles:
    """One ensemble in memory and one on disk, which are called over all paths while their machines fail."""

    def __init__(
        self, machines: Machines, storage: str, names: tuple[str, ...] = ("memory", "durable"), counter: str = "c"
    ) -> None:
        """Start or attach to the ensembles, each with a new counter."""
        self.names = names
        self._counters = {}
        self._machines = machines
        self._began_s = time.monotonic()
        self._loads = {}
        for name in names:
            concoord.init(name, placement="STRICT_SPREAD", storage=storage if name == "durable" else None)
            self._counters[name] = concoord.Counter.options(name=counter, ensemble=name).remote()
            self._loads[name] = Load(self._counters[name], counter)
        self._say("started")

    def call_while(self, disturb: Callable[[], None]) -> None:
        """Call on every path while something happens."""
        step = disturb
        for load in self._loads.values():
            step = functools.partial(load.run, _CALLS_A_PATH, step)
        step()

    def begin(self, what: str) -> None:
        """Begin a step of the scenario, and measure times from now on."""
        self._began_s = time.monotonic()
        self._say(what)

    def lose(self, node_id: str) -> None:
        """Kill a machine, and wait until Ray knows that it is dead."""
        self._machines.kill(node_id)
        self.await_death(node_id)

    def await_death(self, node_id: str) -> None:
        """Wait until the ensembles answer without a machine, and Ray believes that it is dead."""
        self.begin("the machine is lost")
        for counter in self._counters.values():
            counter.getvalue()
        self._say("answer again")
        self._machines.await_death(node_id)
        self._say("Ray knows")

    def await_strength(self, lost: str = "") -> None:
        """Wait until all members are alive and in the view, and none is on the lost machine."""
        until(lambda: all(self._is_restarted(name, lost) for name in self.names), interval_s=0.2)
        self._say("every member is started")
        for name in self.names:
            await_full_strength(name)
        self._say("full strength")

    def members_on(self, name: str, node_id: str) -> list[MemberStatus]:
        """The members of an ensemble that are on a machine."""
        return [member for member in _members(await_members(name)) if member.node_id == node_id]

    def check(self) -> None:
        """Check that every call was answered and counted once, and that the history is linearizable."""
        for name, load in self._loads.items():
            operations = load.operations()
            assert all(operation.returned_ns is not None for operation in operations)
            assert_linearizable(operations, Counter())
            assert self._counters[name].getvalue() == load.increments
            self._say(f"{name}: {len(operations)} calls, all answered and counted once")

    def _is_restarted(self, name: str, lost: str) -> bool:
        return all(member.alive and member.node_id != lost for member in _members(concoord.status(name)))

    def _say(self, what: str) -> None:
        print(f"{time.monotonic() - self._began_s:6.2f} s: {what}", flush=True)


def await_members(name: str) -> EnsembleStatus:
    """Wait for a status that has the node and the process of every member. A lost machine's gateway may be missing."""
    return await_status(name, lambda status: all(member.alive for member in _members(status)))


def _members(status: EnsembleStatus) -> tuple[MemberStatus, ...]:
    return (*status.acceptors, *status.replicas, *status.registries)


def with_descendants(pid: int) -> list[int]:
    """Return a process and all of its descendants."""
    found = [pid]
    for parent in found:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # The process has just ended.
            for thread in Path(f"/proc/{parent}/task").iterdir():
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # Or only this thread.
                    found += map(int, (thread / "children").read_text().split())
    return found


def _signal(pid: int, number: signal.Signals) -> None:
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return  # It has just ended by itself.
