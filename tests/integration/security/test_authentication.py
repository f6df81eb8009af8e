"""Connections without the secret are refused and logged, and no invalid data are unpickled or end a member."""

from __future__ import annotations

import asyncio
import os
import pickle
import secrets
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import MemberStatus
from concoord_ray.errors import Unauthorized
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import KeepAlive, Read, Request
from concoord_ray.protocol.commands import Entry
from concoord_ray.protocol.net.dialer import Dialer
from concoord_ray.protocol.net.handshake import PeerIdentity
from concoord_ray.roles.messaging.wire import encode
from tests.integration.members import await_all_alive
from tests.integration.samples import Tally
from tests.integration.waiting import until, until_async
from tests.protocol.net.ends import MAX_FRAME_BYTES, Recorder
from tests.support.ray_private import session_directory, worker_logs

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]


class Bomb:
    """Unpickling it leaves a file behind."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (str(self.path),)


def members() -> list[MemberStatus]:
    """Return a member of each role."""
    Tally.remote().increment.remote()
    until(lambda: concoord.status().gateways)
    found = await_all_alive("default")
    return [found.replicas[0], found.acceptors[0], found.registries[0], found.gateways[0]]


def logged(member: MemberStatus) -> str:
    """Return the log of the member's process."""
    return "".join(worker_logs(session_directory(), f"worker-*-{member.pid}.*"))


@pytest.mark.parametrize("index", range(4), ids=["replica", "acceptor", "registry", "gateway"])
def test_data_without_a_handshake_are_refused_and_never_unpickled(index: int, tmp_path: Path) -> None:
    member = members()[index]
    assert member.address is not None
    bomb = pickle.dumps(Bomb(tmp_path / "exploded"))
    for said in (b"GET / HTTP/1.1\r\n\r\n", len(bomb).to_bytes(4, "big") + bomb, bomb, b"\xff" * 64, b"\0" * 64):
        with socket.create_connection((member.address.host, member.address.port), timeout=30) as stranger:
            stranger.sendall(said)
            stranger.shutdown(socket.SHUT_WR)
            assert stranger.recv(1 << 16) == b""
    assert not (tmp_path / "exploded").exists()
    until(lambda: "malformed" in logged(member))
    assert concoord.status().replicas  # The ensemble still answers.
    assert [m.incarnation for m in members()][index] == member.incarnation
    tally = Tally.remote()
    assert (tally.increment(), ray.get(tally.increment.remote())) == (1, 2)


async def dial(member: MemberStatus, secret: bytes | None = None, payloads: Sequence[bytes] = ()) -> Exception | None:
    """Connect to a member, by default with the ensemble's secret, and send payloads. Return its refusal."""
    plan = gcs.find_plan("default")
    assert plan is not None
    assert member.address is not None
    assert member.incarnation is not None
    handler, stranger = Recorder(), PeerIdentity(plan.ensemble, Member(Role.CLIENT, 0, secrets.randbits(63)))
    expected = Member(Role(member.role), member.index, member.incarnation)
    dialer = Dialer(stranger, secret or plan.secret, MAX_FRAME_BYTES, handler, expected)
    dialer.dial(member.address)
    try:
        await until_async(lambda: dialer.refusal or handler.connections)
        for payload in payloads:
            handler.connections[0].send(payload)
        await asyncio.sleep(0.1)
        return dialer.refusal
    finally:
        dialer.close()
        await dialer.wait_closed()


def test_only_the_right_secret_is_accepted() -> None:
    for member in members():
        assert asyncio.run(dial(member)) is None
        assert isinstance(asyncio.run(dial(member, secrets.token_bytes(32))), Unauthorized)
        until(lambda member=member: "unauthorized" in logged(member))


def test_members_survive_invalid_messages_after_a_valid_handshake() -> None:
    nonsense = [
        b"\xff" * 100,
        b"\xc1",
        b"\x93\x14\x00",
        b"\x80\x05K\x01.",
        secrets.token_bytes(4096),
        encode(Request(Entry(12345, 1, (), b"\xff\xff"))),
        encode(Request(Entry(0, 77, (), b""))),
        encode(Request(Entry(0, 0, ((5, 3), (1, 1 << 62)), secrets.token_bytes(64)))),
        encode(Read(Entry(0, -1, (), b"\xc1"))),
        encode(Read(Entry(1, -1, (), secrets.token_bytes(10)))),
        encode(KeepAlive(99, 0)),
    ]
    before = await_all_alive("default")
    for member in (*before.replicas, *before.acceptors):
        assert asyncio.run(dial(member, payloads=nonsense)) is None
    assert Tally.remote().increment() == 1
    after = await_all_alive("default")
    assert {each.pid for each in (*after.replicas, *after.acceptors)} == {
        each.pid for each in (*before.replicas, *before.acceptors)
    }
