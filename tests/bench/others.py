"""Three-node clusters of etcd and ZooKeeper, and one Redis server, for comparison. By default they listen on loopback.

They need the Debian packages ``etcd-server``, ``zookeeper`` and ``redis-server``, and this package's extra ``bench``.
"""

from __future__ import annotations

import asyncio
import importlib.util
import logging
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tests.deploy.hosts import Host

_NODES = 3
_START_S = 60.0
#: A lock in Redis does not notice its holder's death, and so needs a timeout. It has to outlast the holder's pauses.
_REDIS_LOCK_S = 10
_ZOOKEEPER = Path("/usr/share/java/zookeeper.jar")


class Other:
    """Another system, as far as it is compared: a durable write, and a lock that is taken and given back."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._processes: list[subprocess.Popen[bytes]] = []

    def write(self) -> None:
        """Write a small value."""

    def lock(self) -> None:
        """Acquire a free lock, and release it."""

    def close(self) -> None:
        """End the processes."""
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.wait()

    def _start(self, command: list[str], log: Path) -> None:
        with log.open("wb") as into:
            self._processes.append(subprocess.Popen(command, stdout=into, stderr=into))


class Etcd(Other):
    """etcd, by aetcd and its own recipe for locks, connected to the member that leads."""

    def __init__(self, directory: Path, *, is_durable: bool, hosts: Sequence[Host] = ()) -> None:
        super().__init__("etcd")
        ports, ips = _free_ports(2 * _NODES), [host.address for host in hosts] or ["127.0.0.1"] * _NODES
        peers = [f"http://{ip}:{port}" for ip, port in zip(ips, ports[:_NODES], strict=True)]
        clients = [f"http://{ip}:{port}" for ip, port in zip(ips, ports[_NODES:], strict=True)]
        cluster = ",".join(f"n{index}={peer}" for index, peer in enumerate(peers))
        for index in range(_NODES):
            command = ["nsenter", "--target", str(hosts[index].pid), "--net"] if hosts else []
            command += ["etcd", "--name", f"n{index}", "--data-dir", str(directory / f"etcd{index}")]
            command += ["--listen-peer-urls", peers[index], "--initial-advertise-peer-urls", peers[index]]
            command += ["--listen-client-urls", clients[index], "--advertise-client-urls", clients[index]]
            command += ["--initial-cluster", cluster, "--log-level", "error"]
            self._start(command if is_durable else [*command, "--unsafe-no-fsync"], directory / f"etcd{index}.log")
        import aetcd

        self._loop = asyncio.new_event_loop()

        async def connect() -> Any:
            async with aetcd.Client(ips[0], ports[_NODES]) as first:
                leader = peers.index((await first.status()).leader.peer_urls[0])
            client = aetcd.Client(ips[leader], ports[_NODES + leader])
            await client.put(b"value", b"0")
            return client

        self._client = _when_it_works(lambda: self._loop.run_until_complete(connect()))
        self._lease = self._loop.run_until_complete(self._client.lease(600))
        self._recipe = self._client.lock(b"recipe", ttl=600)

    def write(self) -> None:
        """See ``Other``."""
        self._loop.run_until_complete(self._client.put(b"value", b"1"))

    def lock(self) -> None:
        """See ``Other``."""
        self._loop.run_until_complete(self._lock())

    async def _lock(self) -> None:
        if not (await self._recipe.acquire() and await self._recipe.release()):
            raise RuntimeError("somebody else has the lock")

    def bare_lock(self) -> None:
        """Do the least that a lock can: write a key if it is absent, with a lease made beforehand, and delete it."""
        self._loop.run_until_complete(self._bare_lock())

    async def _bare_lock(self) -> None:
        client, transactions = self._client, self._client.transactions
        taken, _ = await client.transaction(
            compare=[transactions.create(b"lock") == 0],
            success=[transactions.put(b"lock", b"me", lease=self._lease)],
            failure=[],
        )
        if not taken:
            raise RuntimeError("somebody else has the lock")
        await client.delete(b"lock")

    def close(self) -> None:
        """See ``Other``."""
        self._loop.run_until_complete(self._client.close())
        self._loop.close()
        super().close()


class ZooKeeper(Other):
    """ZooKeeper, by kazoo and its own recipe for locks."""

    def __init__(self, directory: Path, *, is_durable: bool) -> None:
        super().__init__("ZooKeeper")
        ports = _free_ports(3 * _NODES)
        servers = "".join(
            f"server.{index + 1}=127.0.0.1:{ports[_NODES + index]}:{ports[2 * _NODES + index]}\n"
            for index in range(_NODES)
        )
        for index in range(_NODES):
            home = directory / f"zookeeper{index}"
            home.mkdir()
            (home / "myid").write_text(f"{index + 1}\n")
            settings = f"tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={home}\nclientPort={ports[index]}\n"
            settings += f"admin.enableServer=false\nforceSync={'yes' if is_durable else 'no'}\n"
            (home / "zoo.cfg").write_text(settings + servers)
            main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
            command = ["java", "-Xmx256m", "-cp", str(_ZOOKEEPER), main, str(home / "zoo.cfg")]
            self._start(command, directory / f"zookeeper{index}.log")
        logging.getLogger("kazoo").setLevel(logging.ERROR)  # It warns until the servers have started.
        from kazoo.client import KazooClient

        self._client: Any = KazooClient(",".join(f"127.0.0.1:{port}" for port in ports[:_NODES]))
        self._client.start(timeout=_START_S)
        self._client.create("/value", b"0")
        self._lock = self._client.Lock("/lock", "me")

    def write(self) -> None:
        """See ``Other``."""
        self._client.set("/value", b"1")

    def lock(self) -> None:
        """See ``Other``."""
        self._lock.acquire()
        self._lock.release()

    def close(self) -> None:
        """See ``Other``."""
        self._client.stop()
        self._client.close()
        super().close()


class Redis(Other):
    """One Redis server, which replicates nothing, by redis-py and its own lock."""

    def __init__(self, directory: Path, *, is_durable: bool) -> None:
        super().__init__("Redis")
        (port,) = _free_ports(1)
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory), "--save", ""]
        if is_durable:
            command += ["--appendonly", "yes", "--appendfsync", "always"]
        self._start(command, directory / "redis.log")
        import redis

        self._client: Any = redis.Redis("127.0.0.1", port)
        _when_it_works(self._client.ping)
        self._lock = self._client.lock("lock", timeout=_REDIS_LOCK_S)

    def write(self) -> None:
        """See ``Other``."""
        self._client.incr("value")

    def lock(self) -> None:
        """See ``Other``."""
        self._lock.acquire()
        self._lock.release()

    def wait_for_dead_holder_s(self) -> float:
        """Return how long the next caller waits for a lock whose holder has died right after taking it."""
        self._client.lock("lock", timeout=_REDIS_LOCK_S).acquire()  # The server cannot tell this from a death.
        began_s = time.perf_counter()
        self.lock()
        return time.perf_counter() - began_s

    def close(self) -> None:
        """See ``Other``."""
        self._client.close()
        super().close()


def has_etcd() -> bool:
    """Return whether etcd and its client are installed."""
    return bool(shutil.which("etcd") and importlib.util.find_spec("aetcd"))


def others(directory: Path, *, is_durable: bool) -> list[Other]:
    """Start the other systems that are installed, with their data in a directory."""
    started: list[Other] = []
    if has_etcd():
        started.append(Etcd(directory, is_durable=is_durable))
    if _ZOOKEEPER.exists() and shutil.which("java") and importlib.util.find_spec("kazoo"):
        started.append(ZooKeeper(directory, is_durable=is_durable))
    if shutil.which("redis-server") and importlib.util.find_spec("redis"):
        started.append(Redis(directory, is_durable=is_durable))
    return started


def _when_it_works(attempt: Callable[[], Any]) -> Any:
    until_s = time.monotonic() + _START_S
    while True:
        try:
            return attempt()
        except Exception:  # Whatever a client raises while its servers start.
            if time.monotonic() > until_s:
                raise
            time.sleep(0.5)


def _free_ports(count: int) -> list[int]:
    bound = [socket.socket() for _ in range(count)]
    for each in bound:
        each.bind(("127.0.0.1", 0))
    ports = [each.getsockname()[1] for each in bound]
    for each in bound:
        each.close()
    return ports
