"""A paused node is declared dead by Ray, and then resumes beside the members that replaced its own.

Only epochs and incarnations tell old and new members apart: no call may be lost or repeated, no stale value read, and
no old acceptor's vote may count. ``python -m tests.integration.failures.test_resumed_nodes`` prints how long each step
took.
"""

from __future__ import annotations

import asyncio
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray import Handle, MemberStatus
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import NotLeader, Read, Reply
from concoord_ray.protocol.commands import Call, Entry, Outcome, decode_plain, encode_message
from concoord_ray.protocol.net.handshake import PeerIdentity
from concoord_ray.protocol.net.peers import Peers, Target
from concoord_ray.roles.messaging.wire import decode, encode
from tests.integration.machines import Ensembles, Machines, is_running, node_of, run_apart
from tests.integration.members import await_full_strength, leader
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600)]

READS = 20
#: Time for which old and new members run side by side.
BESIDE_S = 3.0


def test_a_node_that_resumes_after_ray_has_replaced_it_does_no_harm(tmp_path: Path) -> None:
    run_apart(paused_node, str(tmp_path))


def paused_node(storage: str) -> None:
    """Pause the leader's node. The nodes share a file system, so new members find its directories locked."""
    with Machines(5) as machines:
        both = Ensembles(machines, storage)
        old_leader = leader(await_full_strength("memory"))
        lost = node_of(old_leader)
        old = [member for name in both.names for member in both.members_on(name, lost)]
        counter = concoord.get("c", ensemble="memory")
        with Reader(counter, old_leader) as reader:

            def fall_silent() -> None:
                machines.stop(lost)
                both.await_death(lost)

            both.call_while(fall_silent)
            both.await_strength(lost)
            epochs = {name: await_full_strength(name).epoch for name in both.names}
            assert epochs["memory"] == 1
            assert all(map(is_running, old))

            # When the old leader resumes, it finds reads of a state that has moved on without it.
            for _ in range(READS):
                reader.ask(at_least=counter.getvalue())
            both.call_while(machines.resume)
            reader.check()
        both.call_while(lambda: time.sleep(BESIDE_S))
        assert any(is_running(member) for member in old if member.role == "acceptor")
        assert {name: await_full_strength(name).epoch for name in both.names} == epochs
        both.check()

        machines.await_end(lost)
        until(lambda: not any(map(is_running, old)))
        both.call_while(lambda: None)
        both.await_strength(lost)
        both.check()


class Reader:
    """Reads a counter at one replica, which may not lead any more, over a connection of its own."""

    def __init__(self, counter: Handle[Any], replica: MemberStatus) -> None:
        assert replica.incarnation is not None
        assert replica.address is not None
        self._member = Member(Role.REPLICA, replica.index, replica.incarnation)
        plan = counter.concoord_connection().plan
        self._object_id = counter.concoord_info().object_id
        self._floors: dict[int, int] = {}
        self._refused = 0
        self._read: list[int] = []
        self._is_connected = threading.Event()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._peers = Peers(PeerIdentity(plan.ensemble, Member(Role.CLIENT, 0, 1)), plan.secret, plan.config, self)
        self._target = Target(self._member, replica.address)

    def __enter__(self) -> Reader:
        self._thread.start()
        self._loop.call_soon_threadsafe(self._peers.set_targets, Role.REPLICA, [self._target])
        assert self._is_connected.wait(30)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        asyncio.run_coroutine_threadsafe(self._peers.close(), self._loop).result(30)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(30)
        self._loop.close()

    def ask(self, at_least: int) -> None:
        """Send a read. The counter has this value, or a higher one, before it is sent."""
        seq = -1 - len(self._floors)
        self._floors[seq] = at_least
        read = Read(Entry(1, seq, (), encode_message(Call(self._object_id, "getvalue", "", b""))))
        self._loop.call_soon_threadsafe(self._peers.send, self._member, encode(read))

    def check(self) -> None:
        """Check that the old leader has refused a read, and answered none with an old value."""
        until(lambda: self._refused)
        assert not [value for value in self._read if value < max(self._floors.values())]

    # links.PeerHandler

    def peer_connected(self, member: Member) -> None:
        self._is_connected.set()

    def received_from_peer(self, member: Member, payloads: list[Any]) -> None:
        for message in map(decode, payloads):
            if isinstance(message, Reply) and message.outcome == Outcome.PLAIN:
                self._read.append(decode_plain(message.payload))
            self._refused += isinstance(message, NotLeader)

    def peer_drained(self, then: Callable[[], None]) -> None:
        """See ``PeerHandler``."""

    def peer_disconnected(self, member: Member) -> None:
        self._is_connected.clear()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        paused_node(directory)
