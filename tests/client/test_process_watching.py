"""Gateways watch client processes on their machine, and expire the sessions of dead ones."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from concoord_ray.client.gateway import GatewayRole
from concoord_ray.client.process_watching import Watches, start_time
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import KeepAlive, Leading, NotLeader, Reply, Request
from concoord_ray.protocol.commands import ExpireSession, Outcome, encode_plain
from concoord_ray.protocol.decoding import decode_command
from concoord_ray.roles.messaging.member_directory import ProcessInfo
from concoord_ray.roles.messaging.wire import WatchProcess
from tests.support.roles import LEADER, NoDiscovery, Sent, boot

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells of the end of any process")

PATIENCE_S = 30.0


@pytest.fixture(autouse=True, params=["this Python", "a Python of conda"])
def python(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run each test also without ``os.pidfd_open``, which conda's builds lack."""
    if request.param == "a Python of conda":
        monkeypatch.delattr(os, "pidfd_open", raising=False)


@pytest.fixture
def child() -> Iterator[subprocess.Popen[bytes]]:
    """A process that waits to be killed."""
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        yield process
        process.kill()


def watch_of(process: subprocess.Popen[bytes], session: int) -> WatchProcess:
    started = start_time(process.pid)
    assert started is not None
    return WatchProcess(session, process.pid, started)


async def test_the_death_of_a_process_is_reported_with_its_last_session(child: subprocess.Popen[bytes]) -> None:
    died: asyncio.Queue[int] = asyncio.Queue()
    watches = Watches(10, died.put_nowait)
    for session in (1, 2, 2):
        watches.watch(watch_of(child, session))
    assert len(watches._watched) == 1
    child.kill()
    assert await asyncio.wait_for(died.get(), PATIENCE_S) == 2
    assert died.empty()
    assert len(watches._watched) == 0


async def test_a_process_with_another_start_time_or_a_dead_one_is_not_watched(child: subprocess.Popen[bytes]) -> None:
    """A pid alone may be of another process, or of another container."""
    watches = Watches(10, lambda _: pytest.fail("nobody is known to have died"))
    watch = watch_of(child, 1)
    watches.watch(WatchProcess(1, watch.pid, watch.started + 1))
    child.kill()
    child.wait(PATIENCE_S)
    watches.watch(watch)
    assert len(watches._watched) == 0


async def test_the_number_of_watched_processes_is_limited(child: subprocess.Popen[bytes]) -> None:
    watches = Watches(1, lambda _: None)
    watches.watch(watch_of(child, 1))
    own = start_time(os.getpid())
    assert own is not None
    watches.watch(WatchProcess(2, os.getpid(), own))
    assert len(watches._watched) == 1
    watches.close()
    assert len(watches._watched) == 0


async def test_a_gateway_expires_the_session_of_a_dead_process_and_retries(
    child: subprocess.Popen[bytes], sent: Sent, monkeypatch: pytest.MonkeyPatch
) -> None:
    gateway = GatewayRole(boot(Role.GATEWAY), ProcessInfo("127.0.0.1", "node", 1), NoDiscovery())
    gateway.connected(LEADER)
    gateway.receive(LEADER, [Leading()])
    gateway.connected(Member(Role.CLIENT, 0, 99))
    sent.clear()
    gateway.receive(Member(Role.CLIENT, 0, 99), [watch_of(child, 7)])
    child.kill()
    give_up_s = time.monotonic() + PATIENCE_S
    while not sent:
        assert time.monotonic() < give_up_s
        await asyncio.sleep(0.01)
    first = expired(sent)
    gateway.receive(LEADER, [NotLeader(None, True)])
    late_s = time.monotonic() + 2 * gateway.messenger.boot.config.quorum_timeout_s
    monkeypatch.setattr(time, "monotonic", lambda: late_s)
    gateway.tick(late_s)
    gateway.receive(LEADER, [Leading()])
    again = expired(sent)
    assert again != first
    gateway.receive(LEADER, [Reply(0, again, Outcome.PLAIN, encode_plain(None))])
    gateway.receive(LEADER, [NotLeader(None, True), Leading()])
    assert sent == []


def expired(sent: Sent) -> int:
    """Check that the one entry sent expires session 7 unconditionally, and return its number."""
    ((to, request),) = [each for each in sent if not isinstance(each[1], KeepAlive)]
    sent.clear()
    assert to == LEADER
    assert isinstance(request, Request)
    command = decode_command(request.entry.command)
    assert isinstance(command, ExpireSession)
    assert (request.entry.session, command.session) == (0, 7)
    assert command.seen_slot > 1 << 60
    return request.entry.seq
