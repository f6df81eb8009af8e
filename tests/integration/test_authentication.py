"""Connections without the ensemble's secret are refused and logged, and their data never unpickled."""

from __future__ import annotations

import asyncio
import os
import pickle
import secrets
import socket
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import MemberStatus
from concoord_ray.cluster import gcs
from concoord_ray.net.connection import Connection
from concoord_ray.net.handshake import PeerIdentity
from concoord_ray.net.peers import Dialer
from concoord_ray.paxos.messages import Member, Role
from tests.integration.members import await_all_alive
from tests.integration.samples import Tally
from tests.integration.waiting import until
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


def test_the_wrong_secret_is_refused() -> None:
    plan = gcs.find_plan("default")
    assert plan is not None
    for member in members():
        assert member.address is not None
        assert member.incarnation is not None
        assert "Unauthorized" in asyncio.run(refusal(plan.ensemble, secrets.token_bytes(32), member))
        until(lambda member=member: "unauthorized" in logged(member))  # type: ignore[misc]


def test_the_right_secret_is_accepted() -> None:
    """The control for the test above: only the secret differs."""
    plan = gcs.find_plan("default")
    assert plan is not None
    for member in members():
        assert asyncio.run(refusal(plan.ensemble, plan.secret, member)) == ""


def stranger_of(ensemble: str) -> PeerIdentity:
    """Return an invented client identity."""
    return PeerIdentity(ensemble, Member(Role.CLIENT, 0, secrets.randbits(63)))


class Silent:
    """A handler that does nothing."""

    def opened(self, connection: Connection) -> None:
        """See ``Handler``."""

    def received(self, connection: Connection, payloads: list[Any]) -> None:
        """See ``Handler``."""

    def closed(self, connection: Connection, error: Exception | None) -> None:
        """See ``Handler``."""


async def refusal(ensemble: str, secret: bytes, member: MemberStatus) -> str:
    """Connect to a member with a secret. Return the name of the error, empty if the member accepts."""
    plan = gcs.find_plan("default")
    assert plan is not None
    assert member.address is not None
    assert member.incarnation is not None
    expected = Member(Role(member.role), member.index, member.incarnation)
    dialer = Dialer(stranger_of(ensemble), secret, plan.config.max_frame_bytes, Silent(), expected)
    dialer.dial(member.address)
    try:
        await asyncio.to_thread(until, lambda: dialer.connection or dialer.refusal)
        return "" if dialer.connection else type(dialer.refusal).__name__
    finally:
        dialer.close()
        await dialer.wait_closed()
