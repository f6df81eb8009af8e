"""A durable acceptor answers only once its disk has the metadata, from which the ensemble can be restarted."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from concoord_ray.paxos.messages import Ballot, Joined, Member, P1a, P1b, Role, View
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.acceptor import AcceptorRole, metadata_of
from concoord_ray.roles.messaging.member_directory import Boot, ProcessInfo
from concoord_ray.roles.messaging.wire import decode
from concoord_ray.storage.disk.acceptor_storage import DurableStorage, read_votes
from tests.integration.waiting import until_async
from tests.support.roles import LEADER, boot

PLACE = ProcessInfo("127.0.0.1", "a node", 1)


class Undecided:
    """Implements ``messaging.member_directory.Discovery``: the test decides the first view."""

    def __init__(self) -> None:
        self.decided: asyncio.Future[View] = asyncio.get_running_loop().create_future()

    async def view(self) -> View:
        return await self.decided

    async def registries(self) -> dict[int, tuple[Address, int]]:
        return {}


def view_of(role: AcceptorRole) -> View:
    return View(0, (role.messenger.me,), (0,))


async def check_it_answers_after_the_metadata(it: Boot, monkeypatch: pytest.MonkeyPatch) -> None:
    discovery = Undecided()
    role = AcceptorRole(it, PLACE, discovery)
    view = view_of(role)
    sent: list[bytes] = []

    def send(to: Member, payload: bytes, **_: Any) -> None:
        if to == LEADER:
            votes = read_votes(it.data_directory())
            assert votes is not None
            assert votes.metadata == metadata_of(it, view)
            sent.append(payload)

    monkeypatch.setattr(role.messenger.peers, "send", send)
    await role.start()
    asking = P1a(view, Ballot(1, 0, 1), 0)
    role.receive(LEADER, [asking])
    await asyncio.sleep(0.1)
    assert sent == []
    discovery.decided.set_result(view)
    while not sent:
        role.receive(LEADER, [asking])
        await asyncio.sleep(0.01)
    assert isinstance(decode(sent[0]), P1b)
    await role.stop()


def test_an_acceptor_answers_no_p1a_before_it_has_metadata(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asyncio.run(check_it_answers_after_the_metadata(boot(Role.ACCEPTOR, storage=str(tmp_path)), monkeypatch))


def test_an_acceptor_with_a_view_first_writes_missing_metadata(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    it = boot(Role.ACCEPTOR, storage=str(tmp_path))
    before = DurableStorage(
        it.data_directory(), ensemble=it.ensemble, role=Role.ACCEPTOR, index=it.index, incarnation=7
    )
    before.append([Joined(View(0, (Member(Role.ACCEPTOR, it.index, 7),), (0,)))])
    before.close()
    asyncio.run(check_it_answers_after_the_metadata(it, monkeypatch))


def test_an_acceptor_first_writes_the_settings_that_a_restart_has_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for archive in ("", "s3://added"):
        it = boot(Role.ACCEPTOR, storage=str(tmp_path), archive=archive)
        asyncio.run(check_it_answers_after_the_metadata(it, monkeypatch))


async def check_it_answers_without_discovery(it: Boot, monkeypatch: pytest.MonkeyPatch) -> None:
    role = AcceptorRole(it, PLACE, Undecided())
    sent: list[Member] = []
    monkeypatch.setattr(role.messenger.peers, "send", lambda to, _, **__: sent.append(to))
    await role.start()
    role.receive(LEADER, [P1a(view_of(role), Ballot(1, 0, 1), 0)])
    await until_async(lambda: LEADER in sent)
    await role.stop()


def test_a_restarted_acceptor_with_metadata_answers_without_discovery(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    it = boot(Role.ACCEPTOR, storage=str(tmp_path))
    asyncio.run(check_it_answers_after_the_metadata(it, monkeypatch))
    asyncio.run(check_it_answers_without_discovery(it, monkeypatch))
