"""Back-pressure of slow peers: messages to them wait or are left out, and other peers do not wait."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from concoord_ray.client.leader_connection import LeaderConnection
from concoord_ray.paxos.messages import Ballot, Decisions, Heartbeat, Member, P1b, P2a, Ping, PValue, Role, Send
from concoord_ray.protocol.client_messages import Leading, LeaseRenewed, Reply, Request, ServiceMessage
from concoord_ray.protocol.commands import Entry, Outcome
from concoord_ray.protocol.net.frames import Payload
from concoord_ray.roles.messaging.peer_sender import PeerSender
from concoord_ray.roles.messaging.reply_queues import Replies
from concoord_ray.roles.messaging.wire import decode
from tests.support.payloads import joined
from tests.support.roles import LEADER, NoDiscovery, Sent, boot

SLOW, QUICK = Member(Role.CLIENT, 0, 1), Member(Role.CLIENT, 0, 2)
LARGE = b"x" * (1 << 20)
BALLOT = Ballot(1, 0, 7)


class FakePeers:
    """Stands for ``Peers``: the test sets which connections are full; sent messages are recorded."""

    def __init__(self) -> None:
        self.crowded: set[Member] = set()
        self.sent: list[tuple[Member, Any]] = []
        self.wanted: dict[Member, Callable[[], None]] = {}
        self.closed: list[Member] = []
        self.urgent: list[bool] = []
        #: Whether everything sent has left, and how often this was asked.
        self.has_left = False
        self.looks = 0

    @property
    def has_passed(self) -> bool:
        self.looks += 1
        return self.has_left

    def has_capacity(self, to: Member) -> bool:
        return to not in self.crowded

    def when_drained(self, to: Member, callback: Callable[[], None]) -> None:
        self.wanted[to] = callback

    def send(self, to: Member, payload: Payload, *, urgent: bool = False) -> bool:
        self.sent.append((to, decode(joined(payload))))
        self.urgent.append(urgent)
        return True

    def send_now(self, to: Member, payload: bytes) -> bool:
        return False

    def send_position(self, to: Member) -> FakePeers:
        return self

    def disconnect(self, member: Member) -> None:
        self.closed.append(member)


@pytest.fixture
def peers() -> FakePeers:
    return FakePeers()


# Replies to clients.


def replies(peers: Any, told: list[tuple[str, Member]], limit: int = 100) -> Replies:
    return Replies(peers, limit, lambda who: told.append(("crowded", who)), lambda who: told.append(("room", who)))


def answer(seq: int) -> ServiceMessage:
    return Reply(5, seq, Outcome.PLAIN, b"")


def test_only_replies_to_slow_clients_wait() -> None:
    peers, told = FakePeers(), list[tuple[str, Member]]()
    one = replies(peers, told)
    peers.crowded.add(SLOW)
    for seq in (1, 2, 3):
        one.send([(SLOW, answer(seq))])
        one.send([(QUICK, answer(seq))])
    assert peers.sent == [(QUICK, answer(seq)) for seq in (1, 2, 3)]
    assert told == [("crowded", SLOW)]
    peers.crowded.clear()
    one.send([(SLOW, answer(4))])  # Behind the others.
    peers.wanted[SLOW]()
    assert peers.sent[3:] == [(SLOW, answer(seq)) for seq in (1, 2, 3, 4)]
    assert told == [("crowded", SLOW), ("room", SLOW)]


def test_replies_to_a_disconnected_client_are_dropped() -> None:
    peers, told = FakePeers(), list[tuple[str, Member]]()
    one = replies(peers, told)
    peers.crowded.add(SLOW)
    one.send([(SLOW, answer(1))])
    one.disconnected(SLOW)
    peers.crowded.clear()
    peers.wanted[SLOW]()
    assert peers.sent == []


def test_the_renewal_of_a_lease_overtakes_waiting_replies() -> None:
    peers, told = FakePeers(), list[tuple[str, Member]]()
    one = replies(peers, told)
    peers.crowded.add(SLOW)
    one.send([(SLOW, answer(1))])
    one.send([(SLOW, LeaseRenewed(5, 77))])
    assert peers.sent == [(SLOW, LeaseRenewed(5, 77))]
    assert peers.urgent == [True]


def test_a_client_with_too_many_unread_replies_is_disconnected() -> None:
    peers, told = FakePeers(), list[tuple[str, Member]]()
    one = replies(peers, told, limit=10)
    peers.crowded.add(SLOW)
    for seq in range(11):
        one.send([(SLOW, answer(seq))])
    assert peers.closed == [SLOW]


# Large values to peers.


@pytest.fixture
def sender(peers: FakePeers) -> PeerSender:
    return PeerSender(peers, 0.25)


def sent_to(
    peers: FakePeers, sender: PeerSender, message: Any, now_s: float, to: tuple[Member, ...] = (QUICK,)
) -> list[Member]:
    """Send a message, and return the members that it went to."""
    peers.sent.clear()
    sender.send([Send(to, message)], now_s)
    assert all(sent == message for _, sent in peers.sent)
    return [member for member, _ in peers.sent]


@pytest.mark.parametrize(
    "message",
    [
        P2a(0, BALLOT, 5, LARGE),
        Decisions(0, 5, (LARGE,), 6),
        P1b(0, BALLOT, BALLOT, 5, (PValue(BALLOT, 5, LARGE),), None, 0),
    ],
)
def test_a_large_value_is_not_sent_over_a_full_connection(peers: FakePeers, sender: PeerSender, message: Any) -> None:
    peers.crowded.add(SLOW)
    assert sent_to(peers, sender, message, 0.0, (SLOW, QUICK)) == [QUICK]
    peers.crowded.clear()
    assert sent_to(peers, sender, message, 0.25, (SLOW, QUICK)) == [SLOW]


def test_a_small_value_is_always_sent(peers: FakePeers, sender: PeerSender) -> None:
    peers.crowded.add(SLOW)
    message = P2a(0, BALLOT, 5, b"small")
    assert [sent_to(peers, sender, message, now_s, (SLOW,)) for now_s in (0.0, 0.1)] == [[SLOW], [SLOW]]


def test_a_large_value_is_repeated_after_a_while_or_a_lost_connection(peers: FakePeers, sender: PeerSender) -> None:
    one, other = P2a(0, BALLOT, 5, LARGE), P2a(0, BALLOT, 6, LARGE)
    assert sent_to(peers, sender, one, 0.0) == sent_to(peers, sender, other, 0.0) == [QUICK]
    assert sent_to(peers, sender, one, 100.0) == sent_to(peers, sender, other, 100.0) == []
    peers.has_left = True
    assert sent_to(peers, sender, one, 101.0) == sent_to(peers, sender, one, 102.9) == []
    peers.has_left = False
    assert sent_to(peers, sender, one, 103.1) == [QUICK]
    assert sent_to(peers, sender, one, 106.0) == []
    sender.disconnected(QUICK)
    assert sent_to(peers, sender, one, 106.0) == [QUICK]


def test_decisions_are_not_repeated_while_their_first_slot_is_on_its_way(peers: FakePeers, sender: PeerSender) -> None:
    """A heartbeat overtakes the decisions that it counts, so a follower asks for decisions that are on their way."""
    assert sent_to(peers, sender, Decisions(0, 5, (LARGE, LARGE), 7), 0.0) == [QUICK]
    assert sent_to(peers, sender, Decisions(0, 6, (LARGE, LARGE), 8), 0.1) == []
    assert sent_to(peers, sender, Decisions(0, 7, (LARGE,), 8), 0.1) == [QUICK]
    assert sent_to(peers, sender, P2a(0, BALLOT, 5, LARGE), 0.1) == [QUICK]


def test_the_cost_of_a_value_does_not_grow_with_those_on_their_way(peers: FakePeers, sender: PeerSender) -> None:
    values = [P2a(0, BALLOT, slot, LARGE[: 70 << 10]) for slot in range(300)]
    for value in values:
        assert sent_to(peers, sender, value, 0.0) == [QUICK]
    assert all(sent_to(peers, sender, value, 0.1) == [] for value in values)
    assert peers.looks <= 2 * len(values)
    peers.has_left = True
    assert sent_to(peers, sender, values[0], 0.2) == []
    assert peers.looks <= 3 * len(values) + 1
    assert all(sent_to(peers, sender, value, 2.3) == [QUICK] for value in values)


def test_decisions_that_left_later_are_remembered_longer(peers: FakePeers, sender: PeerSender) -> None:
    assert sent_to(peers, sender, Decisions(0, 5, (LARGE, LARGE), 7), 0.0) == [QUICK]
    peers.has_left = True
    assert sent_to(peers, sender, Decisions(0, 4, (LARGE, LARGE, LARGE), 7), 1.0) == [QUICK]
    assert sent_to(peers, sender, Decisions(0, 6, (LARGE,), 7), 2.5) == []
    assert sent_to(peers, sender, Decisions(0, 6, (LARGE,), 7), 5.0) == [QUICK]


def test_heartbeats_and_pings_are_urgent_and_values_are_not(peers: FakePeers, sender: PeerSender) -> None:
    for message in (P2a(0, BALLOT, 5, b"v"), Heartbeat(0, BALLOT, 5, 0), Ping(0, 1, 0), Decisions(0, 5, (b"v",), 6)):
        sent_to(peers, sender, message, 0.0)
    assert peers.urgent == [False, True, True, False]


# Requests to the leader.


async def test_requests_wait_until_the_connection_has_room(
    peers: FakePeers, sent: Sent, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = LeaderConnection(boot(Role.CLIENT), None, NoDiscovery())

    def submit(*seqs: int) -> None:
        for seq in seqs:
            client.requests.submit(Request(Entry(7, seq, (), b"")), 0.0)
        client.flush()

    monkeypatch.setattr(client.messenger.peers, "has_capacity", peers.has_capacity)
    monkeypatch.setattr(client.messenger.peers, "when_drained", peers.when_drained)
    client.connected(LEADER)
    client.receive(LEADER, [Leading()])
    peers.crowded.add(LEADER)
    submit(0, 1, 2)
    assert sent == []
    peers.crowded.clear()
    peers.wanted[LEADER]()
    assert [message.entry.seq for _, message in sent if isinstance(message, Request)] == [0, 1, 2]
    # Messages held for a former leader go to the next one.
    peers.crowded.add(LEADER)
    submit(3)
    other = Member(Role.REPLICA, 1, 18)
    sent.clear()
    client.connected(other)
    client.receive(other, [Leading()])
    assert [(to, message.entry.seq) for to, message in sent if isinstance(message, Request)] == [
        (other, seq) for seq in range(4)
    ]
