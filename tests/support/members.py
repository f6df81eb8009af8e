"""An ensemble in this process, without Ray: the shipped roles, over real connections on the loopback interface.

For tests of connections, clients and endpoints. It starts in a few hundredths of a second.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import tempfile
import threading
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from concoord_ray.cli.classic.join_ticket import Ticket
from concoord_ray.client.client_thread import Client
from concoord_ray.client.gateway import GatewayRole
from concoord_ray.config import Config
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.paxos.messages import Role, View
from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.protocol.lineage import recovered_id
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.acceptor import AcceptorRole
from concoord_ray.roles.messaging.member_directory import Boot, Directory, ProcessInfo
from concoord_ray.roles.persistence.archiver import run_info
from concoord_ray.roles.registry import RegistryRole
from concoord_ray.roles.replica import ReplicaRole
from concoord_ray.storage.archive.chain import Chain
from tests.executor.state_machine.log import creation

T = TypeVar("T")
PATIENCE_S = 20.0
#: Settings with which no stall of a busy machine causes an election. A restart of all replicas then takes longer.
NO_ELECTION: dict[str, Any] = {"election_timeout_s": 5.0}
_ROLES: dict[Role, Any] = {
    Role.ACCEPTOR: AcceptorRole,
    Role.GATEWAY: GatewayRole,
    Role.REGISTRY: RegistryRole,
    Role.REPLICA: ReplicaRole,
}


class Members:
    """The members and a client of an ensemble. Implements ``messaging.member_directory.Discovery`` for them."""

    def __init__(
        self,
        name: str = "here",
        *,
        acceptors: int = 1,
        replicas: int = 1,
        after: Members | None = None,
        is_recovery: bool = False,
        is_guest: bool = False,
        **settings: Any,
    ) -> None:
        """Start empty, or with the state of ``after``: as after a hand-over, or with ``is_recovery`` a sudden loss.

        With ``is_guest``, the members get no state, and wait for ``begin``.
        """
        self.config = Config(acceptors=acceptors, replicas=replicas, **settings)
        self.name = name
        self.ensemble = os.urandom(16).hex()
        self.temp_dir = tempfile.TemporaryDirectory(prefix="concoord-members-")
        self._secret = os.urandom(32)
        if after is not None:
            self.ensemble = recovered_id(after.ensemble, self.ensemble) if is_recovery else after.ensemble
            self._secret = self._secret if is_recovery else after._secret
        self._loop = asyncio.new_event_loop()
        self._threads = ThreadPoolExecutor()
        self._loop.set_default_executor(self._threads)
        self._thread = threading.Thread(target=self._loop.run_forever, name="members", daemon=True)
        self._thread.start()
        self._view: asyncio.Future[View] = self._loop.create_future()
        self.roles: dict[tuple[Role, int], Any] = {}
        for role, count in ((Role.REGISTRY, 1), (Role.ACCEPTOR, acceptors), (Role.REPLICA, replicas)):
            for index in range(count):
                self.start(role, index)
        if self.config.archive and not is_guest:
            assert Chain(self.config.archive, name).claim(run_info(self.boot(Role.REPLICA, 0)), None)
        first_slot = 0
        if after is not None and not is_guest:
            state = after.state()
            first_slot, seed = state.next_slot, state.moved_to(self.ensemble, 1)
            for index in range(replicas):
                self._run(self.roles[Role.REPLICA, index].load_bootstrap_snapshot(seed))
        if not is_guest:
            self.begin(first_slot)
        self.client = Client(self.boot(Role.CLIENT, 0), None, "a test")
        self.client.learn(self.directory())
        self.client.start()

    def begin(self, first_slot: int) -> None:
        """Decide the first view."""
        voters = tuple(role.messenger.me for (kind, _), role in self.roles.items() if kind is Role.ACCEPTOR)
        replicas = tuple(index for kind, index in self.roles if kind is Role.REPLICA)
        self._loop.call_soon_threadsafe(self._view.set_result, View(0, voters, replicas, first_slot))

    def boot(self, role: Role, index: int) -> Boot:
        """Return the start parameters of a member or client."""
        return Boot(
            self.name, self.ensemble, self._secret, self.config, role, index, "concoord", run_id=self.temp_dir.name[-8:]
        )

    def start(self, role: Role, index: int) -> None:
        """Start a member, also in the place of one that was stopped."""

        async def begin() -> None:
            place = ProcessInfo("127.0.0.1", "a node", os.getpid(), temp_dir=self.temp_dir.name)
            made = self.roles[role, index] = _ROLES[role](self.boot(role, index), place, self)
            await made.start()

        self._run(begin())

    def stop(self, role: Role, index: int) -> None:
        """Stop a member."""
        self._run(self.roles.pop((role, index)).stop())

    def restart(self, *roles: Role) -> None:
        """Stop all members of these roles, and then start them again."""
        everybody = [key for key in self.roles if key[0] in roles]
        for step in (self.stop, self.start):
            for member in everybody:
                step(*member)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Let no member take a step during a block. The work that their threads have begun ends first."""
        is_paused, may_go_on = threading.Event(), threading.Event()

        async def pause() -> None:
            threads = ThreadPoolExecutor()
            before, self._threads = self._threads, threads
            self._loop.set_default_executor(threads)
            before.shutdown()
            is_paused.set()
            may_go_on.wait(PATIENCE_S)

        asyncio.run_coroutine_threadsafe(pause(), self._loop)
        try:
            assert is_paused.wait(PATIENCE_S)
            yield
        finally:
            may_go_on.set()

    def close(self) -> None:
        """Stop the client and all members."""
        self.client.close()
        self._loop.call_soon_threadsafe(self._view.cancel)  # The members of a guest may still wait for it.
        for role, index in list(self.roles):
            self.stop(role, index)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
        self.temp_dir.cleanup()

    def directory(self) -> Directory:
        """Return the directory of all members."""

        async def reports() -> Directory:
            return Directory(tuple(role.messenger.local_report() for role in self.roles.values()))

        return self._run(reports())

    def applied_slots(self) -> list[int]:
        """Return each replica's applied slot."""
        return [each.applied_slot for each in self.directory().members if each.member.role is Role.REPLICA]

    def state(self, index: int = 0, *, load: bool = False) -> StateMachine:
        """Return a copy of a replica's state."""
        executor = StateMachine(self.ensemble)
        executor.restore(self._run(self.roles[Role.REPLICA, index].snapshot(max(self.applied_slots()))), load=load)
        return executor

    def another_client(self) -> Client:
        """Return a new client, as of another process."""
        client = Client(self.boot(Role.CLIENT, 0), None, "another test")
        client.learn(self.directory())
        client.start()
        return client

    def create(self, cls: type, *args: Any, name: str | None = None) -> ObjectInfo:
        """Create an object of a class."""
        info: ObjectInfo = self.client.call(creation(cls, *args, name=name))
        return info

    def ticket(self, info: ObjectInfo | None = None) -> Ticket:
        """Return a ticket for an object, or for none."""
        name = "" if info is None or info.name is None else info.name
        return Ticket(self.boot(Role.CLIENT, 0), self.directory(), name, info)

    def _run(self, steps: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(steps, self._loop).result(PATIENCE_S)

    # roles.directory.Discovery

    async def view(self) -> View:
        return await asyncio.shield(self._view)

    async def registries(self) -> dict[int, tuple[Address, int]]:
        return Directory(
            tuple(
                role.messenger.local_report()
                for (kind, _), role in self.roles.items()
                if kind is Role.REGISTRY and role.messenger._address is not None
            )
        ).registries()


@contextlib.contextmanager
def members(**settings: Any) -> Iterator[Members]:
    """Run an ensemble for the length of a block."""
    made = Members(**settings)
    try:
        yield made
    finally:
        made.close()
