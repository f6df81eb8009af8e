"""The gateway as a mailbox: results meet their tasks, orphans are given up, and an unused gateway retires."""

from __future__ import annotations

import asyncio
import time
from typing import Any
from unittest.mock import Mock, patch

import msgspec
import pytest

from concoord_ray.client import gateway as gateway_module
from concoord_ray.client.call_tracker import CallTracker
from concoord_ray.client.gateway import GatewayRole
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.client.request_retries import Failed
from concoord_ray.errors import OutcomeUnknown
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import Leading, NotLeader, Reply, Request
from concoord_ray.protocol.commands import PLAIN, Entry, MethodFlag, Outcome, encode_plain
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.messaging.member_directory import Directory, MemberReport, ProcessInfo, gateway_index
from concoord_ray.roles.messaging.wire import Post, RefUpdate, Result, Serving, ShuttingDown
from tests.client.test_call_lifecycle import Process, acquire
from tests.support.roles import GATEWAY, LEADER, NoDiscovery, Sent, boot

pytestmark = pytest.mark.usefixtures("sent")

LONG_S = 1000.0
CLIENT, OTHER = Member(Role.CLIENT, 0, 1), Member(Role.CLIENT, 0, 2)
FIVE = Result(PLAIN, encode_plain(5))


def gateway(*clients: Member, meant_for: str = "here") -> GatewayRole:
    about = msgspec.structs.replace(boot(Role.GATEWAY), index=gateway_index(meant_for))
    made = GatewayRole(about, ProcessInfo("127.0.0.1", "here", 1), NoDiscovery())
    for client in clients:
        made.connected(client)
    return made


async def collecting(where: GatewayRole, key: str) -> asyncio.Task[Any]:
    task = asyncio.create_task(where.collect(key))
    await asyncio.sleep(0)
    return task


async def test_a_result_reaches_early_late_and_repeated_tasks_until_its_ref_has_resolved() -> None:
    one = gateway(CLIENT)
    early = await collecting(one, "a")
    one.receive(CLIENT, [Post("a", FIVE), Post("b", FIVE)])
    assert [await early, await one.collect("b"), await one.collect("a")] == [5, 5, 5]
    one.receive(CLIENT, [RefUpdate([], ["a", "b"])])
    assert not one._mailboxes


async def test_tasks_wait_for_a_silent_client_but_not_for_one_that_is_gone() -> None:
    one = gateway(CLIENT, OTHER)
    expected, unexpected, orphan = [await collecting(one, key) for key in "abc"]
    one.receive(CLIENT, [RefUpdate(["a"], [])])
    one.receive(OTHER, [RefUpdate(["c"], [])])
    one.disconnected(OTHER)
    one.tick(time.monotonic() + LONG_S)
    with pytest.raises(OutcomeUnknown):
        await orphan
    one.receive(CLIENT, [Post("a", FIVE), Post("b", FIVE)])
    assert [await expected, await unexpected] == [5, 5]


async def test_a_shutdown_tells_clients_and_fails_what_they_leave(sent: Sent, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gateway_module, "CLOSE_TIMEOUT_S", 0.01)
    one = gateway(CLIENT)
    waiting = await collecting(one, "a")
    one.receive(CLIENT, [Post("b", FIVE)])
    await one.leave()
    one.connected(OTHER)
    assert sent == [(CLIENT, Serving()), (CLIENT, ShuttingDown()), (OTHER, ShuttingDown())]
    assert await one.collect("b") == 5
    for early_or_late in (waiting, one.collect("c")):
        with pytest.raises(OutcomeUnknown):
            await early_or_late


@pytest.mark.parametrize(
    ("replica_on", "meant_for", "retires"), [("there", "here", True), ("here", "here", False), ("here", "there", True)]
)
def test_a_gateway_without_clients_retires_unless_its_own_node_has_members(
    sent: Sent, monkeypatch: pytest.MonkeyPatch, replica_on: str, meant_for: str, retires: bool
) -> None:
    one = gateway(CLIENT, meant_for=meant_for)
    monkeypatch.setattr(one.messenger, "set_targets", lambda *_: None)
    one.messenger.learn(LEADER, Directory((MemberReport(LEADER, Address("127.0.0.1", 1), replica_on, 1),)))
    one.tick(time.monotonic() + LONG_S)
    assert not one.has_retired.is_set()
    one.disconnected(CLIENT)
    one.tick(time.monotonic() + 2 * LONG_S)
    one.connected(OTHER)
    assert one.has_retired.is_set() is retires
    assert ((OTHER, Serving()) not in sent) is retires


def test_a_gateway_opens_a_session_and_the_first_call_follows_the_handshake(sent: Sent) -> None:
    one, tracker = gateway(), CallTracker(boot(Role.CLIENT), NoDiscovery(), "a test")
    one.connected(LEADER)
    one.receive(LEADER, [Leading()])
    tracker.begin(call := PendingCall(acquire("1")))
    tracker.connected(Member(Role.REPLICA, LEADER.index + 1, 1))  # A follower on the same node.
    one.connected(CLIENT)
    tracker.receive(GATEWAY, [sent[-1][1]])
    one.receive(CLIENT, [sent[-1][1]])
    to, opening = sent[-1]
    assert to == LEADER
    assert isinstance(opening, Request)
    one.receive(LEADER, [Reply(0, opening.entry.seq, PLAIN, encode_plain(7))])
    assert (sent[-1][0], one._opening) == (CLIENT, {})
    tracker.receive(GATEWAY, [sent[-1][1]])
    tracker.connected(LEADER)
    assert call.entry is not None
    assert (sent[-1], call.entry.session) == ((LEADER, Request(call.entry)), 7)
    tracker.receive(LEADER, [NotLeader(None, True)])
    tracker.connected(LEADER)
    assert tracker.leader is None, "the gateway is believed only once"


def test_without_a_leader_a_gateway_repeats_an_expiry_but_leaves_an_opening_to_its_client(sent: Sent) -> None:
    def is_idle() -> bool:
        with patch.object(one.messenger, "tick_in") as tick_in:
            one.tick(time.monotonic())
        return bool(tick_in.called)

    one = gateway(CLIENT)
    one.connected(LEADER)
    one.receive(LEADER, [Leading()])
    one.receive(CLIENT, [Request(Entry(0, 1, (), b""))])
    sent.clear()
    assert not is_idle()
    one.ended(Failed(0, 1, OutcomeUnknown()))
    one._client_died(7)
    assert not is_idle()
    one.ended(Failed(0, min(one._dying), OutcomeUnknown()))
    one.ended(Reply(0, min(one._dying), PLAIN, b""))
    assert ([to for to, _ in sent], is_idle()) == ([LEADER, LEADER], True)


def test_a_client_posts_a_result_to_each_new_gateway_until_its_ref_has_resolved(sent: Sent) -> None:
    def posts_to_new_gateway() -> list[Post]:
        process.tracker.disconnected(GATEWAY)
        process.tracker.receive(GATEWAY, [Serving()])
        return [message for _, message in process.taken() if isinstance(message, Post)]

    process, call = Process(sent), PendingCall(acquire("1"), flags=MethodFlag.PARKS)
    process.tracker.gateway.add("a", call)
    process.tracker.begin(call)
    process.answer(1, 5)
    assert posts_to_new_gateway() == posts_to_new_gateway() == [Post("a", FIVE)]
    process.tracker.gateway.resolved.append("a")
    process.look()
    assert (GATEWAY, RefUpdate([], ["a"])) in process.taken()
    assert posts_to_new_gateway() == []


def test_a_result_with_handles_is_sent_once_by_ray_and_never_over_the_connection(sent: Sent) -> None:
    """Over the connection it would lack its token, and might reach a new gateway first."""
    process, call, by_ray = Process(sent), PendingCall(acquire("1"), flags=MethodFlag.PARKS), Mock()
    process.tracker.gateway.add("a", call, by_ray)
    call.end(Reply(1, 1, Outcome.VALUE, b"handle_of"))
    process.tracker.disconnected(GATEWAY)
    process.tracker.receive(GATEWAY, [Serving()])
    assert not any(isinstance(message, Post) for _, message in process.taken())
    by_ray.assert_called_once()


async def test_a_post_by_ray_lasts_until_its_ref_has_resolved() -> None:
    one = gateway(CLIENT)
    posting = asyncio.create_task(one.post("a", FIVE, "token"))
    assert await one.collect("a") == 5
    assert not posting.done()
    one.receive(CLIENT, [RefUpdate([], ["a"])])
    await posting
