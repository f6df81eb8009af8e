"""Unauthenticated peers at a listening port are limited in number and time, and never reach the handler."""

from __future__ import annotations

import asyncio
import errno
import socket

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.net import connection
from concoord_ray.protocol.net.frames import frame
from concoord_ray.protocol.net.handshake import Address, ConnectorHandshake, Hello, RefusalReason
from tests.protocol.net.ends import CLIENT, SECRET, Listener, Pair, Recorder, Stranger, run, until

HELLO = frame(msgspec.msgpack.encode(Hello(CLIENT, b"n" * 32)))


@pytest.mark.parametrize(
    ("says", "refusal"),
    [
        pytest.param(b"GET / HTTP/1.1\r\n\r\n", RefusalReason.MALFORMED, id="http"),
        pytest.param(b"\x00\x00\x00\x00", RefusalReason.MALFORMED, id="empty frame"),
        pytest.param((4097).to_bytes(4, "big"), RefusalReason.MALFORMED, id="a frame above the strangers' limit"),
        pytest.param(frame(b"\xff" * 100), RefusalReason.MALFORMED, id="garbage in a frame"),
        pytest.param(HELLO + frame(b"\xff" * 100), RefusalReason.MALFORMED, id="garbage after the hello"),
        pytest.param(HELLO + HELLO, RefusalReason.MALFORMED, id="a hello twice"),
        pytest.param(HELLO + frame(msgspec.msgpack.encode(["concoord.proof", b"p" * 32])), RefusalReason.UNAUTHORIZED),
    ],
)
async def test_connections_that_fail_the_handshake_are_closed_and_counted(says: bytes, refusal: RefusalReason) -> None:
    recorder = Recorder()
    async with Listener(recorder) as listener:
        stranger = await Stranger.to(await listener.listen())
        stranger.say(says)
        await stranger.hear_end()
        await until(lambda: len(listener._handshakes) == 0)
        assert listener.refused == {refusal: 1}
    assert recorder.connections == []
    assert recorder.ended == []


async def test_connections_that_end_during_the_handshake_are_counted() -> None:
    async with Listener() as listener:
        stranger = await Stranger.to(await listener.listen())
        stranger.say(HELLO[:20])
        await stranger.leave()
        await until(lambda: listener.refused.total() == 1)
        assert listener.refused == {RefusalReason.LEFT: 1}


@pytest.mark.parametrize("says", [b"", HELLO[:7], HELLO])
async def test_a_slow_handshake_times_out_in_any_state(monkeypatch: pytest.MonkeyPatch, says: bytes) -> None:
    monkeypatch.setattr(connection, "HANDSHAKE_TIMEOUT_S", 0.05)
    async with Listener() as listener:
        stranger = await Stranger.to(await listener.listen())
        stranger.say(says)
        await stranger.hear_end()
        assert listener.refused == {RefusalReason.TIMEOUT: 1}
        assert len(listener._handshakes) == 0


async def test_a_handshake_may_arrive_byte_by_byte() -> None:
    recorder = Recorder()
    async with Listener(recorder) as listener:
        stranger = await Stranger.to(await listener.listen())
        handshake = ConnectorHandshake(CLIENT, SECRET)
        for byte in frame(handshake.start()):
            stranger.say(bytes([byte]))
            await asyncio.sleep(0)
        proof = handshake.receive(await stranger.hear_frame()).reply
        assert proof is not None
        # The first frame of the upper layer may come in one read with the proof.
        stranger.say(frame(proof) + frame(b"early"))
        await until(lambda: recorder.payloads == [b"early"])
        assert recorder.connections[0].peer == CLIENT
        assert not recorder.connections[0].dialed
        await stranger.leave()


async def test_unauthenticated_connections_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.protocol.net.listener._MAX_HANDSHAKES", 2)
    monkeypatch.setattr("concoord_ray.protocol.net.listener._GRACE_PERIOD_S", 60.0)
    monkeypatch.setattr(connection, "HANDSHAKE_TIMEOUT_S", 600.0)
    async with Listener() as listener:
        address = await listener.listen()
        patient = [await Stranger.to(address), await Stranger.to(address)]
        await until(lambda: len(listener._handshakes) == 2)
        one_more = await Stranger.to(address)
        assert await one_more.hear_end() == b""
        assert listener.refused == {RefusalReason.CROWDED: 1}
        for stranger in patient:
            await stranger.leave()
        await until(lambda: len(listener._handshakes) == 0)
        welcome_again = await Stranger.to(address)
        welcome_again.say(HELLO)
        assert await welcome_again.hear_frame()
        await welcome_again.leave()


async def test_silent_connections_make_room_for_new_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.protocol.net.listener._MAX_HANDSHAKES", 2)
    monkeypatch.setattr("concoord_ray.protocol.net.listener._GRACE_PERIOD_S", 0.1)
    async with Listener() as listener:
        address = await listener.listen()
        silent = [await Stranger.to(address), await Stranger.to(address)]
        await until(lambda: len(listener._handshakes) == 2)
        await asyncio.sleep(0.2)  # The time that each has in any case.
        one_more = await Stranger.to(address)
        one_more.say(HELLO)
        assert await one_more.hear_frame()
        assert await silent[0].hear_end() == b""
        assert listener.refused == {RefusalReason.CROWDED: 1}
        for stranger in (silent[1], one_more):
            await stranger.leave()


async def test_authenticated_connections_do_not_count_for_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.protocol.net.listener._MAX_HANDSHAKES", 1)
    async with Pair() as pair:
        assert len(pair.listener._handshakes) == 0


async def test_refusals_are_logged_at_most_once_a_second_with_counts(caplog: pytest.LogCaptureFixture) -> None:
    async with Listener() as listener:
        address = await listener.listen()
        for number in range(20):
            stranger = await Stranger.to(address)
            stranger.say(b"\xff" * 4)
            await stranger.hear_end()
            await until(lambda number=number: listener.refused.total() == number + 1)
    lines = [record.getMessage() for record in caplog.records if "refused" in record.getMessage()]
    assert sum(int(line.split()[1]) for line in lines) == 20
    assert "1 x malformed; the latest from 127.0.0.1:" in lines[0]
    # One at once, one at the close, and one for each second in between: far fewer than the refusals.
    assert len(lines) < 20


async def test_an_address_in_use_is_a_configuration_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        listener = Listener()
        with pytest.raises(ConfigurationError, match=f"cannot listen on 127.0.0.1:{port}.*free port"):
            await listener.start("127.0.0.1", port)
        await listener.close()


async def test_a_port_out_of_range_is_a_configuration_error() -> None:
    with pytest.raises(ConfigurationError, match="port 70000 is not between"):
        await Listener().start("127.0.0.1", 70000)


async def test_a_port_can_be_reused_as_soon_as_its_listener_has_closed() -> None:
    async with Pair() as pair:
        address = pair.listener.address
    assert address is not None
    async with Listener() as listener:
        assert await listener.start(*address) == address


async def test_accepting_is_retried_after_running_out_of_file_descriptors(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    accept, failures = socket.socket.accept, 0

    def failing_accept(listening: socket.socket) -> tuple[socket.socket, object]:
        nonlocal failures
        if failures < 2:
            failures += 1
            raise OSError(errno.EMFILE, "Too many open files")
        return accept(listening)

    monkeypatch.setattr(socket.socket, "accept", failing_accept)
    monkeypatch.setattr("concoord_ray.protocol.net.listener._ACCEPT_PAUSE_S", 0.01)
    async with Pair() as pair:
        assert len(pair.server.connections) == 1
    assert caplog.text.count("Too many open files; trying again") == 2


async def test_close_ends_all_connections() -> None:
    pair = Pair()
    async with pair:
        assert pair.listener.address is not None
        stranger = await Stranger.to(pair.listener.address)
        await until(lambda: len(pair.listener._handshakes) == 1)
        await pair.listener.close()
        await stranger.hear_end()
        assert len(pair.server.ended) == 1
        await until(lambda: len(pair.client.ended) == 1)


@given(st.lists(st.binary(min_size=1, max_size=200), min_size=1, max_size=4))
@settings(max_examples=25, deadline=None)
def test_random_bytes_never_open_a_connection(parts: list[bytes]) -> None:
    async def main() -> None:
        recorder = Recorder()
        async with Listener(recorder) as listener:
            stranger = await Stranger.to(await listener.listen())
            for part in parts:
                stranger.say(part)
                await asyncio.sleep(0)
            await stranger.leave()
            await until(lambda: listener.refused.total() == 1)
        assert recorder.connections == []

    run(asyncio.new_event_loop, main())


def test_ipv6_addresses_are_printed_in_brackets() -> None:
    assert str(Address("10.0.0.1", 6379)) == "10.0.0.1:6379"
    assert str(Address("::1", 6379)) == "[::1]:6379"
