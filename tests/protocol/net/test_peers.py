"""The connections of a process: which one carries the frames to a member, and how many clients are accepted."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from concoord_ray.config import Config
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.net.handshake import Address, PeerIdentity
from concoord_ray.protocol.net.peers import Peers, Target
from tests.protocol.net import ends
from tests.protocol.net.ends import REPLICA, SECRET


class Line:
    """A fake connection."""

    def __init__(self, role: Role, number: int, *, dialed: bool = False) -> None:
        self.peer = PeerIdentity("default", Member(role, number, number))
        self.dialed = dialed
        self.is_closed = False
        self.sent: list[bytes] = []

    def close(self) -> None:
        self.is_closed = True

    def send(self, payload: bytes, *, urgent: bool = False) -> bool:
        self.sent.append(payload)
        return not self.is_closed


class Recorder:
    def __init__(self) -> None:
        self.linked: list[Member] = []
        self.told: list[tuple[str, Member]] = []

    def peer_connected(self, member: Member) -> None:
        self.linked.append(member)
        self.told.append(("opened", member))

    def received_from_peer(self, member: Member, payloads: list[Any]) -> None:
        """See ``PeerHandler``."""

    def peer_drained(self, then: Callable[[], None]) -> None:
        """See ``PeerHandler``."""

    def peer_disconnected(self, member: Member) -> None:
        self.linked.remove(member)
        self.told.append(("closed", member))


def test_connections_of_clients_are_limited_and_those_of_members_are_not() -> None:
    handler = Recorder()
    peers: Any = Peers(REPLICA, SECRET, Config(max_client_connections=2), handler)
    lines = [Line(Role.CLIENT, 1), Line(Role.GATEWAY, 2), Line(Role.CLIENT, 3)]
    for line in lines:
        peers.opened(line)
    assert [line.is_closed for line in lines] == [False, False, True]
    peers.opened(Line(Role.REPLICA, 4))
    assert [member.incarnation for member in handler.linked] == [1, 2, 4]
    peers.closed(lines[2])
    assert len(handler.linked) == 3
    peers.closed(lines[0])
    again = Line(Role.CLIENT, 5)
    peers.opened(again)
    assert not again.is_closed
    assert again.peer.member in handler.linked


def test_dialed_peers_are_never_refused() -> None:
    handler = Recorder()
    peers: Any = Peers(REPLICA, SECRET, Config(max_client_connections=1), handler)
    lines = [Line(Role.GATEWAY, n, dialed=True) for n in range(3)]
    for line in lines:
        peers.opened(line)
    assert len(handler.linked) == 3
    for line in lines:
        peers.closed(line)
    assert peers._clients == 0


async def test_closing_links_accept_no_new_targets() -> None:
    """A member that is leaving may still hear of new members."""
    peers = Peers(REPLICA, SECRET, Config(), Recorder())
    first = [Target(Member(Role.ACCEPTOR, 0, 1), Address("127.0.0.1", 1))]
    peers.set_targets(Role.ACCEPTOR, first)
    await asyncio.sleep(0)
    closing = asyncio.ensure_future(peers.close())
    await asyncio.sleep(0)
    peers.set_targets(Role.ACCEPTOR, [*first, Target(Member(Role.ACCEPTOR, 1, 1), Address("127.0.0.1", 1))])
    assert not closing.done()
    await closing
    assert [member.index for member in peers.targets(Role.ACCEPTOR)] == [0]


async def test_a_member_that_has_moved_is_dialed_at_its_new_address() -> None:
    peers, servers = Peers(ends.CLIENT, SECRET, Config(), Recorder()), [ends.Recorder(), ends.Recorder()]
    async with ends.Listener(servers[0]) as old, ends.Listener(servers[1]) as new:
        peers.set_targets(Role.REPLICA, [Target(REPLICA.member, await old.listen())])
        await ends.until(lambda: bool(servers[0].connections))
        moved = Target(REPLICA.member, await new.listen())
        peers.set_targets(Role.REPLICA, [moved])
        await ends.until(lambda: bool(servers[0].ended and servers[1].connections))
        peers.set_targets(Role.REPLICA, [moved])  # A repetition changes nothing.
        assert peers.send(REPLICA.member, b"word")
        await peers.close()


def test_a_peer_that_dials_again_replaces_its_earlier_connection() -> None:
    handler = Recorder()
    peers: Any = Peers(REPLICA, SECRET, Config(max_client_connections=1), handler)
    old, new = Line(Role.CLIENT, 1), Line(Role.CLIENT, 1)
    member = old.peer.member
    peers.opened(old)
    peers.opened(new)
    assert (old.is_closed, new.is_closed) == (True, False)
    assert handler.told == [("opened", member), ("closed", member), ("opened", member)]
    peers.send(member, b"word")
    assert (old.sent, new.sent) == ([], [b"word"])
    peers.closed(old)
    assert peers.is_connected(member)
    assert len(handler.told) == 3
    peers.closed(new)
    assert not peers.is_connected(member)
    assert handler.told[3:] == [("closed", member)]
    peers.opened(Line(Role.CLIENT, 2))
    assert len(handler.linked) == 1


def test_a_late_connection_of_a_peer_is_replaced_by_its_next_one() -> None:
    """The peer finds that the connection it uses is closed, and dials again."""
    peers: Any = Peers(REPLICA, SECRET, Config(), Recorder())
    current, late, again = (Line(Role.CLIENT, 1) for _ in range(3))
    for line in (current, late):
        peers.opened(line)
    assert current.is_closed
    peers.opened(again)
    peers.closed(current)
    peers.closed(late)
    peers.send(again.peer.member, b"word")
    assert again.sent == [b"word"]


def test_two_members_that_dial_each_other_keep_both_connections() -> None:
    handler = Recorder()
    peers: Any = Peers(REPLICA, SECRET, Config(), handler)
    theirs, ours, again = Line(Role.REPLICA, 1), Line(Role.REPLICA, 1, dialed=True), Line(Role.REPLICA, 1)
    for line in (theirs, ours, again):
        peers.opened(line)
    assert [line.is_closed for line in (theirs, ours, again)] == [True, False, False]
    peers.send(ours.peer.member, b"word")
    assert ours.sent == [b"word"]
    peers.closed(ours)
    peers.send(ours.peer.member, b"other")
    assert again.sent == [b"other"]
