"""Any failure in a role ends it."""

from __future__ import annotations

import asyncio
import logging
from typing import Any, NoReturn

import pytest

from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.errors import OutcomeUnknown, StorageFailed
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import Leading
from concoord_ray.protocol.commands import Cancel
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.messaging import messenger
from concoord_ray.roles.messaging.member_directory import Directory, MemberReport, ProcessInfo, Report
from concoord_ray.roles.messaging.messenger import MessageHandler, Messenger
from concoord_ray.roles.messaging.wire import WireMessage, encode
from concoord_ray.roles.process.fail_stop import FailStop
from concoord_ray.roles.replica import ReplicaRole
from tests.integration.waiting import until_async
from tests.support.roles import LEADER, NoDiscovery, Sent, boot, process_info

pytestmark = pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")

HERE = ProcessInfo("127.0.0.1", "a node", 1)
PEER = Member(Role.ACCEPTOR, 0, 7)
PATIENCE_S = 10.0


class Bug(Exception):
    """An unexpected error."""


class Fragile(MessageHandler):
    """Fails in one of its steps."""

    def __init__(self, where: str) -> None:
        self._where = where
        self.steps: list[str] = []
        self.faults: list[BaseException] = []

    def receive(self, source: Member, messages: list[WireMessage]) -> None:
        self._step("receive")

    def connected(self, member: Member) -> None:
        self._step("connected")

    def disconnected(self, member: Member) -> None:
        self._step("disconnected")

    def directory_changed(self, directory: Directory) -> None:
        self._step("directory_changed")

    def tick(self, now_s: float) -> None:
        self._step("tick")

    def report(self, report: MemberReport) -> MemberReport:
        return report

    def broken(self, error: BaseException) -> None:
        self.faults.append(error)

    def _step(self, name: str) -> None:
        self.steps.append(name)
        if name == self._where:
            raise Bug(name)


@pytest.mark.parametrize("where", ["connected", "receive", "directory_changed", "disconnected", "tick"])
async def test_a_role_takes_no_step_after_a_failed_one(where: str) -> None:
    handler = Fragile(where)
    messenger = Messenger(boot(Role.REPLICA), HERE, NoDiscovery(), handler, tick_interval_s=0.01)
    if where == "tick":
        await messenger.start()
        await until_async(lambda: bool(handler.faults))
    for _ in range(2):
        messenger.peer_connected(PEER)
        messenger.received_from_peer(PEER, [encode(Leading())])
        messenger.received_from_peer(PEER, [encode(Directory(()))])
        messenger.peer_drained(lambda: handler.tick(0.0))
        messenger.peer_disconnected(PEER)
    await messenger.stop()
    assert [str(fault) for fault in handler.faults] == [where]
    assert handler.steps.count(where) == 1
    assert handler.steps[-1] == where


async def test_undecodable_messages_are_dropped_and_the_role_goes_on() -> None:
    report = encode(Report(MemberReport(PEER, Address("a host", 1), "a node", 1)))
    nonsense = [b"", b"\xc1", b"\x91" * 200_000, report.replace(b"a host", b"a\xffhost")]
    handler = Fragile("nowhere")
    messenger = Messenger(boot(Role.REPLICA), HERE, NoDiscovery(), handler)
    for payload in nonsense:
        messenger.received_from_peer(PEER, [payload, encode(Leading())])
    await messenger.stop()
    assert not handler.faults
    assert handler.steps == ["receive"] * len(nonsense)


async def test_a_failed_background_task_ends_the_role_but_a_cancelled_one_does_not() -> None:
    async def fail() -> None:
        raise Bug("work")

    told: list[BaseException] = []
    fail_stop = FailStop(told.append)
    loop = asyncio.get_running_loop()
    never = fail_stop.watch(loop.create_task(asyncio.sleep(PATIENCE_S)))
    fails = fail_stop.watch(loop.create_task(fail()))
    await asyncio.wait([fails])
    never.cancel()
    await asyncio.wait([never])
    await asyncio.sleep(0)
    fail_stop.step(told.append, Bug("the state is whole"))
    assert list(map(str, told)) == ["work", "the state is whole"]


# A client.


def test_a_failed_step_of_a_client_ends_its_pending_calls(sent: Sent) -> None:
    def fail(_: object) -> None:
        raise Bug("in a step")

    client = Client(boot(Role.CLIENT), NoDiscovery(), "a test")
    tracker: Any = client.tracker
    tracker.connected(LEADER)
    tracker.receive(LEADER, [Leading()])
    call = PendingCall(Cancel(1), readonly=False)
    client._inbox.extend([(tracker.begin, (call,)), (fail, (None,))])
    client._drain()
    with pytest.raises(OutcomeUnknown, match="internal error"):
        call.result()
    client._loop.close()


# The end of the process.


@pytest.fixture
def ends(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the reasons for which processes would have ended, and keep them running."""
    reasons: list[str] = []

    def end(member: Member, error: BaseException) -> NoReturn:
        reasons.append(str(error))
        raise asyncio.CancelledError

    monkeypatch.setattr(messenger, "exit_broken", end)
    return reasons


def test_a_broken_replica_ends_its_process_though_closing_its_connections_fails(
    ends: list[str], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        role = ReplicaRole(boot(Role.REPLICA, disk_retry_s=0.05), process_info(), NoDiscovery())
        monkeypatch.setattr(role.messenger.peers, "close", fail)
        role.broken(StorageFailed("no space"))
        assert ends == []
        leaving = role.messenger._leaving
        assert leaving is not None
        await asyncio.wait([leaving], timeout=10)

    async def fail() -> None:
        raise RuntimeError("changed size during iteration")

    with caplog.at_level(logging.ERROR):
        asyncio.run(scenario())
    assert ends == ["no space"]
    assert "changed size" in caplog.text
