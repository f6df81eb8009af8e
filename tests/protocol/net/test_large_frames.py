"""Large frames are sent in pieces, and urgent frames overtake them."""

from __future__ import annotations

from typing import Any

from concoord_ray.protocol.net.connection import Connection
from concoord_ray.protocol.net.frames import Attached, FrameParser, Payload, frame
from tests.protocol.net.ends import Bench, FakeTransport, Pair, Recorder, turn, until

LARGE = bytes(range(256)) * 4096


class Thin(FakeTransport):
    """A transport that accepts one write at a time."""

    connection: Connection

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        super().write(data)
        self.buffered_bytes = len(data)
        self.connection.pause_writing()

    def take(self) -> None:
        """Drain the buffer."""
        self.buffered_bytes = 0
        self.connection.resume_writing()


def over_thin_transport() -> tuple[Connection, Thin]:
    transport = Thin()
    transport.connection = Bench(Recorder(), transport=transport).connection
    return transport.connection, transport


async def test_large_frames_are_sent_in_pieces_that_urgent_frames_overtake() -> None:
    connection, transport = over_thin_transport()
    connection.send(LARGE)
    connection.send(b"in its turn")
    await turn()
    assert len(transport.writes) == 1
    assert len(transport.writes[0]) < len(LARGE) / 4
    connection.send(b"urgent", urgent=True)
    connection.send(b"urgent too", urgent=True)
    await turn()
    for _ in range(20):
        transport.take()
    parser = FrameParser(1 << 20)
    arrived = [parser.feed(data) for data in transport.writes]
    assert arrived[1] == [b"urgent", b"urgent too"]
    assert [payload for read in arrived[2:] for payload in read] == [LARGE, b"in its turn"]
    assert connection.send_buffer_bytes == 0


async def test_an_urgent_frame_overtakes_an_attached_value() -> None:
    connection, transport = over_thin_transport()
    connection.send(Attached(b"head", LARGE))
    end = connection.send_position()
    await turn()
    connection.send(b"urgent", urgent=True)
    assert connection.sent_bytes < end.position
    for _ in range(20):
        transport.take()
    assert FrameParser().feed(b"".join(transport.writes)) == [b"urgent", Attached(b"head", LARGE)]
    assert end.has_passed
    assert connection.send_buffer_bytes == 0


async def test_urgent_frames_do_not_overtake_small_ones() -> None:
    bench = Bench(Recorder())
    bench.connection.send(b"first")
    bench.connection.send(b"urgent", urgent=True)
    await turn()
    assert bench.transport.writes == [frame(b"first") + frame(b"urgent")]


async def test_a_send_position_has_passed_once_everything_before_it_is_written() -> None:
    connection, transport = over_thin_transport()
    passed = [connection.send_position().has_passed]
    connection.send(LARGE)
    position = connection.send_position()
    connection.send(LARGE)
    passed.append(position.has_passed)
    await turn()
    writes = 0
    while not position.has_passed:
        transport.take()
        writes += 1
    passed.append(connection.send_position().has_passed)
    assert passed == [True, False, False]
    assert len(LARGE) <= sum(map(len, transport.writes[:writes])) < len(LARGE) * 5 / 4
    last = connection.send_position()
    connection.connection_lost(None)
    assert last.has_passed  # Nobody should wait for a lost connection.


async def test_urgent_frames_do_not_make_a_send_position_pass() -> None:
    connection, transport = over_thin_transport()
    connection.send(LARGE)
    await turn()
    connection.send(b"u" * 1000, urgent=True)
    position = connection.send_position()
    parser, arrived = FrameParser(1 << 20), list[Payload]()
    for _ in range(20):
        assert position.has_passed is (LARGE in arrived)
        if connection._outgoing:
            for _ in range(200):
                connection.send(b"u" * 1000, urgent=True)
        arrived += parser.feed(transport.writes.pop(0)) if transport.writes else []
        transport.take()
    assert LARGE in arrived


async def test_close_sends_all_pieces() -> None:
    connection, transport = over_thin_transport()
    connection.send(LARGE)
    await turn()
    connection.send(b"urgent", urgent=True)
    connection.close()
    assert sorted(FrameParser(1 << 20).feed(b"".join(transport.writes)), key=len) == [b"urgent", LARGE]
    assert transport.calls == ["close"]


async def test_large_frames_and_urgent_ones_arrive_over_a_real_connection() -> None:
    async with Pair() as pair:
        sender = pair.client.connections[0]
        for number in range(20):
            sender.send(LARGE + b"%d" % number)
            sender.send(b"urgent %d" % number, urgent=True)
            sender.send(b"small %d" % number)
        await until(lambda: len(pair.server.payloads) == 60)
        arrived = pair.server.payloads
        assert [each for each in arrived if len(each) > 100] == [LARGE + b"%d" % n for n in range(20)]
        for kind in (b"urgent", b"small"):
            assert [each for each in arrived if each.startswith(kind)] == [kind + b" %d" % n for n in range(20)]
        assert arrived.index(b"urgent 19") < arrived.index(LARGE + b"19")
