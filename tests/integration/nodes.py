"""A Ray cluster whose nodes are ``ray start --block`` processes on this host, as they are in the pods of Kubernetes.

SIGTERM is a pod's deletion: Ray drains the node for up to 30 s. Each node's processes are known by a variable that they
inherit, so no other Ray on this host is touched. Use it in a process of its own (``machines.run_apart``).
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import ray

from concoord_ray.on_ray.cluster.placement.ray_nodes import alive_nodes
from tests.integration.machines import with_descendants
from tests.integration.waiting import until
from tests.support.ray_private import worker_logs

_BIN = Path(sys.executable).parent
_MARK = "TEST_RAY_NODE"
_OPTIONS = (
    "--block", "--num-cpus=0", "--object-store-memory=80000000", "--disable-usage-stats", "--min-worker-port=0",
    "--max-worker-port=0", "--dashboard-agent-listen-port=0", "--include-log-monitor=false",
)  # fmt: skip
#: Ray takes a killed node for dead after some 3 s instead of 15; a slow one still has its time.
_HEALTH_CHECKS = {"RAY_health_check_period_ms": "500", "RAY_health_check_initial_delay_ms": "500"}
#: For a head with room for gateways, but not for members.
SMALL_HEAD = (f"--memory={(3 << 20) - 1}",)
_PRIVATE_MOUNTS = ("unshare", "--mount")


def can_mount() -> bool:
    """Return whether nodes can have volumes of their own here."""
    command = [*_PRIVATE_MOUNTS, "mount", "--bind", tempfile.gettempdir(), tempfile.gettempdir()]
    return bool(shutil.which("unshare")) and subprocess.run(command, capture_output=True, check=False).returncode == 0


@dataclass
class Node:
    """One ``ray start --block``."""

    id: str
    process: subprocess.Popen[bytes]
    mark: str
    volume: str


class Nodes:
    """A cluster that begins with its head. This process is its driver."""

    def __init__(self, head: Sequence[str] = (), env: Mapping[str, str] | None = None) -> None:
        """``head`` are options of the head's ``ray start``; ``env`` are variables of all nodes and commands."""
        self.root = Path(tempfile.mkdtemp(prefix="nodes"))  # Short, for the paths of Ray's sockets.
        #: Where each node sees its own volume. If ``can_mount`` is False, all nodes share this directory.
        self.storage = self.root / "data"
        self.storage.mkdir()
        self.env = {**os.environ, **_HEALTH_CHECKS, **(env or {})}
        self.nodes: dict[str, Node] = {}
        self._started: list[Node] = []
        self._can_mount = can_mount()
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        self.address = f"127.0.0.1:{port}"
        self._head_options = (
            "--head",
            f"--port={port}",
            f"--temp-dir={self.root}",
            "--include-dashboard=false",
            *head,
        )

    def __enter__(self) -> Nodes:
        try:
            self.head = self._start(self._head_options, "", {})
            ray.init(self.address, log_to_driver=False)
            self._identify(self.head)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        ray.shutdown()
        for node in self._started:
            _end(node)
        sys.stderr.writelines(f"{line}\n" for line in self.reconciler_log())
        shutil.rmtree(self.root)

    def add(self, *options: str, volume: str = "", env: Mapping[str, str] | None = None) -> Node:
        """Start a worker with these options of ``ray start``, on a new volume or on that of an earlier node."""
        return self._identify(self._start((f"--address={self.address}", *options), volume, env or {}))

    def delete(self, *nodes: Node) -> None:
        """End nodes with notice, as Kubernetes deletes pods."""
        for node in nodes:
            node.process.terminate()
        for node in nodes:
            node.process.wait(90)
        self.kill(*nodes)

    def kill(self, *nodes: Node) -> None:
        """End all processes of nodes without notice, and wait until Ray knows."""
        for node in nodes:
            _end(self.nodes.pop(node.id))
        until(lambda: alive_nodes().keys().isdisjoint(node.id for node in nodes))

    def command(self, *arguments: str, env: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[str]:
        """Run ``concoord`` on this cluster."""
        variables = {**self.env, "RAY_ADDRESS": self.address, **(env or {})}
        return subprocess.run(
            [_BIN / "concoord", *arguments], env=variables, capture_output=True, text=True, timeout=180, check=False
        )

    def reconciler_log(self) -> list[str]:
        """Return the lines that reconcilers have logged."""
        texts = worker_logs(self.root / "session_latest")
        return [line for text in texts if ":actor_name:ReconcilerActor" in text for line in text.splitlines()]

    def _start(self, options: Sequence[str], volume: str, env: Mapping[str, str], attempts: int = 3) -> Node:
        mark = f"{self.root.name}-{len(self._started)}"
        volume = volume or str(self.root / f"volume-{len(self._started)}")
        Path(volume).mkdir(exist_ok=True)
        command = [str(_BIN / "ray"), "start", *_OPTIONS, f"--node-name={mark}", *options]
        if self._can_mount:
            script = 'mount --bind "$1" "$2" && shift 2 && exec "$@"'
            command = [*_PRIVATE_MOUNTS, "sh", "-c", script, "sh", volume, str(self.storage), *command]
        log = self.root / f"{mark}.log"
        with log.open("wb") as output:
            variables = {**self.env, **env, _MARK: mark, "PYTHONUNBUFFERED": "1"}
            process = subprocess.Popen(
                command, env=variables, cwd=self.root, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        self._started.append(Node("", process, mark, volume))
        until(lambda: process.poll() is not None or "block forever" in log.read_text(), 120)
        if process.poll() is not None and attempts > 1:  # Nodes of one host may draw the same port.
            _end(self._started[-1])
            return self._start(options, volume, env, attempts - 1)
        assert process.poll() is None, log.read_text()
        return self._started[-1]

    def _identify(self, node: Node) -> Node:
        (node.id,) = until(lambda: [each for each, found in alive_nodes().items() if found["NodeName"] == node.mark])
        self.nodes[node.id] = node
        return node


def _end(node: Node) -> None:
    """Kill the processes of a node, also those whose parents have ended."""

    def kill_all() -> bool:
        found = []
        for path in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # It has ended, or is another user's.
                if f"{_MARK}={node.mark}\0".encode() in (path / "environ").read_bytes():
                    found += with_descendants(int(path.name))  # The titles of workers overwrite their variables.
        for pid in found:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return bool(found)

    until(lambda: not kill_all())
    node.process.wait(30)
