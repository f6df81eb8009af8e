"""Simulated processes and TCP: what production relies on, and what faults do to it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from concoord_ray.paxos.messages import Member, Role, View
from tests.sim.invariants import Watch
from tests.sim.network import NetworkProfile, size_and_checksum
from tests.sim.process import Process, SimpleQueue, Thread
from tests.sim.tcp import End, Tcp
from tests.sim.world import World

WINDOW_BYTES = 1000


class Peer(asyncio.Protocol):
    """Remembers what happened to its end of a connection."""

    def __init__(self) -> None:
        self.events: list[Any] = []
        self.transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.events.append(data)

    def pause_writing(self) -> None:
        self.events.append("pause")

    def resume_writing(self) -> None:
        self.events.append("resume")

    def connection_lost(self, exc: Exception | None) -> None:
        self.events.append(type(exc))


class Pair:
    """Two processes with a connection between them."""

    def __init__(self) -> None:
        self.world = World(1)
        profile = NetworkProfile(detect_min_s=0.5, detect_max_s=1.0, vanish_probability=0.0)
        self.tcp = Tcp(self.world.scheduler, self.world.trace, profile, WINDOW_BYTES, size_and_checksum)
        self.here, self.there = self._begin("here"), self._begin("there")
        self.client, self.server = Peer(), Peer()
        self.here.spawn(self._connect())
        self.world.run(0.1)
        assert self.server.transport is not None

    def _begin(self, name: str) -> Process:
        host = self.world.host(name)
        host.on_crash(lambda: self.tcp.process_died(host))
        return Process(host, self.tcp, Watch(View(0, (), ())), Member(Role.CLIENT, 0, 1), lambda _: 0.01)

    async def _connect(self) -> None:
        listening = self.tcp.bind(self.there)

        def accept() -> None:
            end: End = listening.accept()[0]
            end.open(self.server)

        self.there.add_reader(listening, accept)
        await self.here.create_connection(lambda: self.client, *listening.getsockname())

    def write(self, data: bytes) -> None:
        """Send from one end to the other."""
        self.here.call_soon(self.client.transport.write, data)


def test_tcp_data_arrive_in_order_and_in_one_read_after_a_pause() -> None:
    pair = Pair()
    pair.write(b"one")
    pair.world.run(0.1)
    pair.there.host.pause()
    for data in (b"two", b"three"):
        pair.write(data)
        pair.world.run(0.1)
    assert pair.server.events == [b"one"]
    pair.there.host.resume()
    assert pair.server.events == [b"one", b"twothree"]


def test_after_a_pause_sockets_are_read_before_timers_fire() -> None:
    pair = Pair()
    pair.there.call_later(0.1, pair.server.events.append, "timer")
    pair.world.run(0.05)
    pair.there.host.pause()
    pair.world.run(0.1)
    pair.write(b"late")
    pair.world.run(0.1)
    pair.there.host.resume()
    assert pair.server.events == [b"late", "timer"]


def test_a_sender_is_told_to_pause_while_its_peer_does_not_read() -> None:
    pair = Pair()
    pair.there.host.pause()
    for _ in range(100):
        pair.write(b"x" * WINDOW_BYTES)
    pair.world.run(0.1)
    assert pair.client.events == ["pause"]
    pair.there.host.resume()
    pair.world.run(2.0)
    assert pair.client.events == ["pause", "resume"]
    assert sum(map(len, pair.server.events)) == 100 * WINDOW_BYTES


def cut(pair: Pair) -> None:
    pair.tcp.routes.partition(["here"], ["there"])


def crash(pair: Pair) -> None:
    pair.here.host.crash()


def close(pair: Pair) -> None:
    pair.here.call_soon(pair.client.transport.close)


@pytest.mark.parametrize(("fault", "error"), [(cut, TimeoutError), (crash, ConnectionResetError), (close, type(None))])
def test_a_cut_crash_or_close_ends_the_connection_at_the_peer(fault: Callable[[Pair], None], error: type) -> None:
    pair = Pair()
    pair.write(b"last")
    pair.world.run(0.1)
    fault(pair)
    pair.world.run(2.0)
    assert pair.server.events == [b"last", error]


def test_a_short_cut_delays_tcp_data_and_loses_none() -> None:
    pair = Pair()
    cut(pair)
    pair.write(b"late")
    pair.world.run(0.3)
    assert pair.server.events == []
    pair.tcp.routes.repair_all()
    pair.world.run(2.0)
    assert pair.server.events == [b"late"]


def test_a_simulated_thread_handles_one_item_at_a_time_and_dies_with_its_process() -> None:
    pair = Pair()
    done: list[tuple[int, int]] = []

    def begin() -> None:
        queue = SimpleQueue()

        def work() -> None:
            while True:
                done.append((queue.get(), round(100 * pair.world.scheduler.now_s)))

        Thread(target=work).start()
        for number in range(5):
            queue.put(number)

    began = round(100 * pair.world.scheduler.now_s)
    pair.here.call_soon(begin)
    pair.world.run(0.035)
    assert done == [(0, began + 1), (1, began + 2), (2, began + 3)]
    pair.here.host.crash()
    pair.world.run(1.0)
    assert len(done) == 3
