"""The registry and its members: a silent incarnation of either is replaced by the next one."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

import pytest

from concoord_ray.client.gateway import GatewayRole
from concoord_ray.paxos.messages import Member, Role, View
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles import registry as registry_module
from concoord_ray.roles.acceptor import AcceptorRole
from concoord_ray.roles.messaging import messenger
from concoord_ray.roles.messaging.member_directory import ProcessInfo
from concoord_ray.roles.messaging.messenger import MessageHandler, Messenger
from concoord_ray.roles.registry import RegistryRole
from tests.integration.waiting import until_async
from tests.support.roles import boot, process_info

PLACE = ProcessInfo("127.0.0.1", "a node", 1)
SILENT_AFTER_S = 0.3
FORGET_AFTER_S = 1.0


class RunningTime:
    """Stands for the module ``time``. Its clock skips the stalls of a busy machine, in which all members are silent."""

    def __init__(self) -> None:
        self._now_s = self._read_at_s = time.monotonic()

    def monotonic(self) -> float:
        read_before_s, self._read_at_s = self._read_at_s, time.monotonic()
        self._now_s += min(self._read_at_s - read_before_s, SILENT_AFTER_S / 10)
        return self._now_s


@pytest.fixture(autouse=True)
def impatient() -> Iterator[None]:
    """Shorten the intervals and timeouts."""
    clock = RunningTime()
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(messenger, "time", clock)
        patched.setattr(registry_module, "time", clock)
        patched.setattr(messenger, "_REPORT_INTERVAL_S", 0.02)
        patched.setattr(messenger, "SILENT_AFTER_S", SILENT_AFTER_S)
        patched.setattr(messenger, "_EVICT_AFTER_S", FORGET_AFTER_S)
        patched.setattr(registry_module, "SILENT_AFTER_S", SILENT_AFTER_S)
        patched.setattr(registry_module, "_PUSH_INTERVAL_S", 0.04)
        patched.setattr(registry_module, "_ASK_INTERVAL_S", 0.2)
        yield


class Ray:
    """Implements ``messaging.member_directory.Discovery``: finds the latest registry, as Ray would."""

    def __init__(self) -> None:
        self.registry: RegistryRole | None = None

    async def view(self) -> View:
        return View(0, (), (0,))

    async def registries(self) -> dict[int, tuple[Address, int]]:
        if self.registry is None:
            return {}
        report = self.registry.messenger.local_report()
        return {0: (report.address, report.member.incarnation)}


async def a_registry(ray: Ray) -> RegistryRole:
    started = RegistryRole(boot(Role.REGISTRY), PLACE, ray)
    await started.start()
    ray.registry = started
    return started


async def an_acceptor(ray: Ray) -> AcceptorRole:
    started = AcceptorRole(boot(Role.ACCEPTOR), process_info(), ray)
    await started.start()
    return started


def silence(role: AcceptorRole | RegistryRole, monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop a role from sending anything; its connections stay open."""
    monkeypatch.setattr(role.messenger.peers, "send", lambda *_: False)
    monkeypatch.setattr(role.messenger.peers, "broadcast", lambda *_: None)


def listed(registry: RegistryRole, watcher: AcceptorRole) -> Member | None:
    """Return the acceptor that the registry lists, as another member knows it."""
    assert registry.messenger.me in watcher.messenger.peers.members()
    found = watcher.messenger.directory.find(Role.ACCEPTOR, 0)
    return None if found is None else found.member


@pytest.fixture
def ray() -> Ray:
    return Ray()


async def test_the_registry_lists_the_incarnation_that_reports(ray: Ray, monkeypatch: pytest.MonkeyPatch) -> None:
    registry = await a_registry(ray)
    first = await an_acceptor(ray)
    await until_async(lambda: first.messenger.directory.find(Role.ACCEPTOR, 0) is not None)
    second = await an_acceptor(ray)
    await until_async(lambda: registry.messenger.me in second.messenger.peers.members())
    await asyncio.sleep(2 * SILENT_AFTER_S)
    assert listed(registry, second) == first.messenger.me
    silence(first, monkeypatch)
    await until_async(lambda: listed(registry, second) == second.messenger.me)
    monkeypatch.undo()  # The first reports again, but is not listed.
    await asyncio.sleep(2 * SILENT_AFTER_S)
    assert listed(registry, first) == second.messenger.me
    await second.stop()
    await until_async(lambda: listed(registry, first) == first.messenger.me)
    await first.stop()
    await registry.stop()


async def test_the_directory_names_a_silent_member_as_late(ray: Ray, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry_module, "_LATE_AFTER_S", 0.1)
    registry, acceptor = await a_registry(ray), await an_acceptor(ray)
    member = acceptor.messenger
    await until_async(lambda: member.listed.find(Role.ACCEPTOR, 0) is not None)
    with monkeypatch.context() as patched:
        silence(acceptor, patched)
        await until_async(lambda: member.listed.late == (member.me,))
    await until_async(lambda: bool(member.listed.members) and not member.listed.late)
    await acceptor.stop()
    await registry.stop()


async def test_a_member_leaves_a_silent_registry_for_its_successor(ray: Ray, monkeypatch: pytest.MonkeyPatch) -> None:
    first = await a_registry(ray)
    acceptor = await an_acceptor(ray)
    await until_async(lambda: first.messenger.me in acceptor.messenger.peers.members())
    second = await a_registry(ray)
    monkeypatch.setattr(registry_module, "exit_broken", lambda *_: None)
    await asyncio.sleep(2 * SILENT_AFTER_S)
    assert acceptor.messenger.peers.members() == [first.messenger.me]
    silence(first, monkeypatch)
    await until_async(lambda: acceptor.messenger.peers.members() == [second.messenger.me])
    for role in (acceptor, first, second):
        await role.stop()


async def test_a_registry_ends_when_ray_has_started_another(ray: Ray, monkeypatch: pytest.MonkeyPatch) -> None:
    ended: list[Member] = []
    monkeypatch.setattr(registry_module, "exit_broken", lambda member, _: ended.append(member))
    first = await a_registry(ray)
    await asyncio.sleep(0.5)
    assert not ended
    second = await a_registry(ray)
    await until_async(lambda: first.messenger.me in ended)
    assert second.messenger.me not in ended
    for role in (first, second):
        await role.stop()


async def test_a_gateway_stops_dialling_a_stopped_replica(ray: Ray) -> None:
    """But not at once if the registry is new, and may not know the replica yet."""
    registry = await a_registry(ray)
    replica = Messenger(boot(Role.REPLICA), PLACE, ray, MessageHandler())
    await replica.start()
    gateway = GatewayRole(boot(Role.GATEWAY), PLACE, ray)
    await gateway.start()
    await until_async(lambda: gateway.messenger.peers.is_connected(replica.me))
    await replica.stop()
    await registry.stop()
    await asyncio.sleep(2 * FORGET_AFTER_S)
    registry = await a_registry(ray)
    await until_async(lambda: registry.messenger.me in gateway.messenger.peers.members())
    assert list(gateway.messenger.peers.targets(Role.REPLICA)) == [replica.me]
    await until_async(lambda: not gateway.messenger.peers.targets(Role.REPLICA))
    assert gateway.messenger.directory.find(Role.REPLICA, 0) is None
    await gateway.stop()
    await registry.stop()
