"""Fixtures for roles without a network: the messages that they send are recorded."""

from __future__ import annotations

import atexit
import functools
import os
import tempfile
from collections.abc import Sequence
from typing import Any, NoReturn

import pytest

from concoord_ray.paxos.messages import Member, Role, View
from concoord_ray.protocol.client_messages import Burst
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.messaging import messenger
from concoord_ray.roles.messaging.member_directory import Boot, ProcessInfo
from concoord_ray.roles.messaging.messenger import Messenger
from concoord_ray.roles.messaging.wire import WireMessage
from concoord_ray.roles.process import busy_directories
from tests.support.tuning import TunedConfig

ENSEMBLE = "e" * 32
LEADER = Member(Role.REPLICA, 0, 17)
GATEWAY = Member(Role.GATEWAY, 5, 23)

Sent = list[tuple[Member, WireMessage]]


class NoDiscovery:
    """Implements ``messaging.member_directory.Discovery``: finds no members."""

    async def view(self) -> View:
        raise AssertionError("nobody asks")

    async def registries(self) -> dict[int, tuple[Address, int]]:
        return {}


def boot(role: Role, **settings: Any) -> Boot:
    return Boot("here", ENSEMBLE, b"s" * 32, TunedConfig(**settings), role, 0, "concoord")


def process_info() -> ProcessInfo:
    """Return a node on this machine, with an empty directory for its members' data."""
    return ProcessInfo("127.0.0.1", "a node", os.getpid(), temp_dir=tempfile.mkdtemp(dir=_nodes().name))


@functools.cache
def _nodes() -> tempfile.TemporaryDirectory[str]:
    """Return a directory that is removed when the tests end."""
    directory = tempfile.TemporaryDirectory(prefix="concoord-nodes-")
    atexit.register(directory.cleanup)
    return directory


@pytest.fixture(autouse=True)
def no_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise an error when a role breaks, instead of ending the process, which runs all tests."""

    def fail(member: Member, error: BaseException) -> NoReturn:
        raise AssertionError(f"{member} is broken: {error!r}") from error

    monkeypatch.setattr(messenger, "exit_broken", fail)
    monkeypatch.setattr(busy_directories, "exit_broken", fail)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> Sent:
    """Messages that the nodes of one ensemble have sent, in order. Clients left by other tests really send theirs."""
    caught: Sent = []
    really_send = Messenger.send

    def send(speaker: Messenger, to: Member, message: WireMessage) -> None:
        if speaker.boot.ensemble == ENSEMBLE:
            caught.extend((to, each) for each in one_by_one(message))
        else:
            really_send(speaker, to, message)

    monkeypatch.setattr(Messenger, "send", send)
    return caught


def one_by_one(message: WireMessage) -> Sequence[WireMessage]:
    """Return the messages of a burst, or the message itself."""
    return message.messages if isinstance(message, Burst) else [message]
