"""Coalescing, bounds, back-pressure and the order of a handler's calls, over a transport that only records."""

from __future__ import annotations

from typing import Any

import pytest

from concoord_ray.errors import FrameTooLarge
from concoord_ray.protocol.net import connection
from concoord_ray.protocol.net.connection import Connection
from concoord_ray.protocol.net.frames import frame
from tests.protocol.net.ends import Bench, Recorder, turn, until


async def test_frames_sent_in_one_turn_are_one_write() -> None:
    bench = Bench(Recorder())
    for number in range(100):
        assert bench.connection.send(b"%d" % number)
    assert bench.transport.writes == []
    await turn()
    assert bench.transport.writes == [b"".join(frame(b"%d" % number) for number in range(100))]
    bench.connection.send(b"next")
    await turn()
    assert bench.transport.writes[1:] == [frame(b"next")]


async def test_answers_to_one_read_are_one_write_when_the_handler_returns() -> None:
    recorder = Recorder(echo=True)
    bench = Bench(recorder)
    bench.connection.data_received(frame(b"one") + frame(b"two"))
    assert recorder.reads == [[b"one", b"two"]]
    assert bench.transport.writes == [frame(b"one") + frame(b"two")]
    await turn()
    assert len(bench.transport.writes) == 1


async def test_frames_that_a_handler_sends_to_another_connection_are_one_write() -> None:
    elsewhere = Bench(Recorder())

    class Forwarder(Recorder):
        def received(self, connection: Connection, payloads: list[Any]) -> None:
            for payload in payloads:
                elsewhere.connection.send(payload)

    Bench(Forwarder()).connection.data_received(frame(b"one") + frame(b"two"))
    assert elsewhere.transport.writes == [frame(b"one") + frame(b"two")]


async def test_frames_sent_before_a_read_are_written_with_its_answers() -> None:
    bench = Bench(Recorder(echo=True))
    bench.connection.send(b"before")
    bench.connection.data_received(frame(b"read"))
    bench.connection.send(b"after")
    assert bench.transport.writes == [frame(b"before") + frame(b"read")]
    await turn()
    assert bench.transport.writes[1:] == [frame(b"after")]


async def test_flush_writes_at_once() -> None:
    bench = Bench(Recorder())
    bench.connection.send(b"now")
    bench.connection.flush()
    assert bench.transport.writes == [frame(b"now")]
    await turn()
    assert len(bench.transport.writes) == 1


async def test_send_now_writes_past_an_empty_queue() -> None:
    bench = Bench(Recorder())
    assert bench.connection.send_now(b"alone")
    assert bench.transport.writes == [frame(b"alone")]
    assert bench.connection.send_position().position == len(frame(b"alone"))


@pytest.mark.parametrize("obstacle", ["queued", "paused", "closed", "large", "empty"])
async def test_send_now_leaves_to_send_what_cannot_go_at_once(obstacle: str) -> None:
    bench = Bench(Recorder())
    if obstacle == "queued":
        bench.connection.send(b"first")
    elif obstacle == "paused":
        bench.connection.pause_writing()
    elif obstacle == "closed":
        bench.connection.close()
    size_bytes = {"large": connection._PIECE_BYTES + 1, "empty": 0}.get(obstacle, 1)
    assert not bench.connection.send_now(bytes(size_bytes))
    assert bench.transport.writes == []


async def test_too_large_and_empty_frames_are_refused_and_the_connection_stays_open() -> None:
    bench = Bench(Recorder(), max_frame_bytes=10)
    with pytest.raises(FrameTooLarge, match=r"11 bytes.*max_frame_bytes=10; nothing was sent"):
        bench.connection.send(b"x" * 11)
    with pytest.raises(ValueError, match="empty payload"):
        bench.connection.send(b"")
    assert bench.connection.send(b"x" * 10)
    await turn()
    assert bench.transport.writes == [frame(b"x" * 10)]


async def test_frames_are_buffered_while_the_transport_is_paused() -> None:
    bench = Bench(Recorder())
    bench.connection.pause_writing()
    bench.connection.send(b"one")
    await turn()
    bench.connection.send(b"two")
    await turn()
    assert bench.transport.writes == []
    assert bench.connection.send_buffer_bytes == len(frame(b"one") + frame(b"two"))
    bench.connection.resume_writing()
    assert bench.transport.writes == [frame(b"one") + frame(b"two")]


async def test_senders_can_wait_for_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "_SEND_WINDOW_BYTES", 20)
    bench = Bench(Recorder())
    told: list[str] = []
    bench.connection.pause_writing()
    bench.connection.send(b"x" * 10)
    room = [bench.connection.has_capacity]
    bench.connection.send(b"x" * 10)
    room.append(bench.connection.has_capacity)
    bench.connection.when_drained(lambda: told.append("replaced"))
    bench.connection.when_drained(lambda: told.append("now"))
    await turn()
    assert told == []
    bench.connection.resume_writing()
    assert told == []  # Not in the middle of the transport's own work.
    await turn()
    assert told == ["now"]
    assert [*room, bench.connection.has_capacity] == [True, False, True]
    bench.connection.resume_writing()
    await turn()
    assert told == ["now"]


async def test_senders_have_room_again_once_the_buffer_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "_SEND_WINDOW_BYTES", 20)
    bench = Bench(Recorder())
    told: list[bool] = []
    bench.connection.send(b"x" * 30)
    assert not bench.connection.has_capacity
    bench.connection.when_drained(lambda: told.append(bench.connection.has_capacity))
    await turn()
    await turn()
    assert told == [True]


@pytest.mark.parametrize("transport_bytes", [0, 60])
async def test_a_peer_that_reads_too_slowly_is_disconnected(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, transport_bytes: int
) -> None:
    monkeypatch.setattr(connection, "_MAX_SEND_BUFFER_BYTES", 100)
    recorder = Recorder()
    bench = Bench(recorder)
    bench.transport.buffered_bytes = transport_bytes
    bench.connection.pause_writing()
    sent = 0
    while bench.connection.send(b"x" * 16):
        sent += 1
        await turn()
    assert sent == (100 - transport_bytes) // 20 + 1
    assert bench.transport.calls == ["abort"]
    assert not bench.connection.send(b"more")
    bench.connection.connection_lost(None)
    assert recorder.ended == [bench.connection]
    assert "reads too slowly" in caplog.text
    assert bench.transport.writes == []


async def test_close_sends_queued_frames_and_refuses_new_ones() -> None:
    recorder = Recorder(echo=True)
    bench = Bench(recorder)
    bench.connection.send(b"last")
    bench.connection.close()
    bench.connection.close()
    assert bench.transport.writes == [frame(b"last")]
    assert bench.transport.calls == ["close"]
    assert not bench.connection.is_open
    assert not bench.connection.send(b"too late")
    bench.connection.data_received(frame(b"too late"))
    assert recorder.reads == []
    bench.connection.connection_lost(None)
    assert recorder.ended == [bench.connection]
    assert bench.gone == [bench.connection]


async def test_a_close_that_takes_too_long_aborts_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "CLOSE_TIMEOUT_S", 0.01)
    bench = Bench(Recorder())
    bench.connection.close()
    await until(lambda: "abort" in bench.transport.calls)
    assert bench.transport.calls == ["close", "abort"]


async def test_garbage_after_the_handshake_aborts_the_connection(caplog: pytest.LogCaptureFixture) -> None:
    recorder = Recorder()
    bench = Bench(recorder)
    bench.connection.data_received(b"\xff" * 8)
    assert bench.transport.calls == ["abort"]
    bench.connection.data_received(frame(b"ignored"))
    bench.connection.connection_lost(None)
    assert recorder.reads == []
    assert "first bytes ffffffff" in caplog.text


class Faulty(Recorder):
    """A handler that fails in one of its methods."""

    def __init__(self, where: str) -> None:
        super().__init__()
        self._where = where

    def opened(self, connection: Connection) -> None:
        super().opened(connection)
        self._fail("opened")

    def received(self, connection: Connection, payloads: list[Any]) -> None:
        super().received(connection, payloads)
        self._fail("received")

    def closed(self, connection: Connection) -> None:
        super().closed(connection)
        self._fail("closed")

    def _fail(self, where: str) -> None:
        if where == self._where:
            raise LookupError(where)


@pytest.mark.parametrize("where", ["opened", "received", "closed"])
async def test_a_failing_handler_is_logged_and_closed_once(where: str, caplog: pytest.LogCaptureFixture) -> None:
    handler = Faulty(where)
    bench = Bench(handler)
    bench.connection.data_received(frame(b"payload"))
    bench.connection.connection_lost(None)
    assert len(handler.ended) == 1
    assert bench.gone == [bench.connection]
    assert f"LookupError: {where}" in caplog.text
    assert f"the handler failed in {where}()" in caplog.text


async def test_a_failing_handler_does_not_stop_other_connections() -> None:
    Bench(Faulty("received")).connection.data_received(frame(b"payload"))
    other = Bench(Recorder())
    other.connection.send(b"fine")
    await turn()
    assert other.transport.writes == [frame(b"fine")]
