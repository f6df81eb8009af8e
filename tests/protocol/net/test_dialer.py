"""A dialer keeps one connection to one target open, and reports when it cannot."""

from __future__ import annotations

import asyncio
import gc
import logging
import socket

import pytest

from concoord_ray.errors import ConfigurationError, Unauthorized
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.net import connection
from concoord_ray.protocol.net.dialer import Backoff
from concoord_ray.protocol.net.handshake import Address, PeerIdentity
from tests.protocol.net.ends import CLIENT, REPLICA, SECRET, Listener, Pair, Recorder, dialing, until

NEXT_LIFE = PeerIdentity("default", Member(Role.REPLICA, 0, 0xC0FFEE))


async def test_frames_go_both_ways_in_order() -> None:
    async with Pair(echo=True) as pair:
        connection = pair.dialer.connection
        assert connection is pair.client.connections[0]
        assert connection.dialed
        assert connection.peer == REPLICA
        sent = [b"%d" % number * (number % 50 + 1) for number in range(2000)]
        for payload in sent:
            connection.send(payload)
        await until(lambda: len(pair.client.payloads) == len(sent))
        assert pair.client.payloads == sent


async def test_a_paused_reader_holds_its_sender_back_and_loses_nothing() -> None:
    async with Pair() as pair:
        reader, sender = pair.server.connections[0], pair.client.connections[0]
        reader._transport.pause_reading()
        part = b"p" * (1 << 20)
        for _ in range(24):
            sender.send(part)
            await asyncio.sleep(0)
        assert sender.send_buffer_bytes > 0
        assert sum(map(len, pair.server.payloads)) < 24 << 20
        reader._transport.resume_reading()
        await until(lambda: len(pair.server.payloads) == 24)
        assert pair.server.payloads == [part] * 24
        assert sender.send_buffer_bytes == 0


async def test_a_reader_that_never_resumes_is_disconnected(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(connection, "_MAX_SEND_BUFFER_BYTES", 1 << 20)
    async with Pair() as pair:
        pair.server.connections[0]._transport.pause_reading()
        sender = pair.client.connections[0]
        await until(lambda: not sender.send(b"p" * (1 << 18)))
        await until(lambda: bool(pair.client.ended))
        assert "reads too slowly" in caplog.text


async def test_a_lost_connection_is_dialed_again() -> None:
    async with Pair() as pair:
        for lives in range(2, 5):
            # The dialer's end opens first, since the listener has yet to check its proof.
            await until(lambda: len(pair.server.connections) == len(pair.client.connections))
            pair.server.connections[-1].close()
            await until(lambda lives=lives: len(pair.client.connections) == lives)
        assert len(pair.client.ended) == 3
        assert pair.dialer.connection is pair.client.connections[-1]


async def test_a_connection_that_closes_at_once_is_dialed_again_after_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.protocol.net.dialer._RECONNECT_MIN_S", 1000.0)
    async with Pair() as pair:
        pair.server.connections[0].close()
        await until(lambda: len(pair.client.ended) == 1)
        await asyncio.sleep(0.1)
        assert len(pair.client.connections) == 1
        assert pair.dialer.connection is None


async def test_a_dialer_connects_to_a_listener_that_starts_later() -> None:
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        address = Address(*reserved.getsockname())
    async with Listener() as listener, dialing(address) as dialer:
        await until(lambda: (dialer.unreached_s or 0.0) > 0.05)
        assert dialer.connection is None
        await listener.start(*address)
        await until(lambda: dialer.connection is not None and dialer.unreached_s is None)


async def test_the_port_of_a_peer_that_hangs_does_not_count_as_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "HANDSHAKE_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with dialing(Address(*silent.getsockname())) as dialer:
            await until(lambda: dialer.unreached_s is None)


async def test_another_incarnation_than_expected_is_dialed_again_and_never_opened() -> None:
    server, client = Recorder(), Recorder()
    async with Listener(server, identity=NEXT_LIFE) as other, dialing(await other.listen(), client, REPLICA.member):
        await until(lambda: other.refused.total() >= 2)
        assert client.connections == server.connections == []


@pytest.mark.parametrize(
    ("identity", "secret", "error"),
    [
        (CLIENT, b"w" * 32, Unauthorized),
        (PeerIdentity("other", CLIENT.member), SECRET, ConfigurationError),
        (PeerIdentity("default", CLIENT.member, python="2.7"), SECRET, ConfigurationError),
        (PeerIdentity("default", CLIENT.member, protocol=0), SECRET, ConfigurationError),
    ],
)
async def test_a_refused_dialer_reports_the_error_and_waits(
    identity: PeerIdentity, secret: bytes, error: type[Exception]
) -> None:
    async with Listener() as listener, dialing(await listener.listen(), identity=identity, secret=secret) as dialer:
        await until(lambda: dialer.refusal is not None)
        assert isinstance(dialer.refusal, error)
        await until(lambda: listener.refused.total() >= 1)
        await asyncio.sleep(0.2)  # many times _RECONNECT_MAX_S
        assert listener.refused.total() == 1


async def test_a_refused_dialer_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.protocol.net.dialer._REFUSED_RETRY_S", 0.02)
    async with Listener() as listener, dialing(await listener.listen(), secret=b"w" * 32):
        await until(lambda: listener.refused.total() >= 3)


@pytest.mark.parametrize("address", [Address("127.0.0.1", 70000), Address("x" * 70 + ".example", 1)])
async def test_invalid_addresses_are_reported(address: Address) -> None:
    async with dialing(address) as dialer:
        await until(lambda: dialer.refusal is not None)
        assert isinstance(dialer.refusal, ConfigurationError)


async def test_a_listener_that_never_answers_is_dialed_again_after_a_timeout(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "HANDSHAKE_TIMEOUT_S", 0.02)
    caplog.set_level(logging.WARNING)
    greeted = 0

    async def mute(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal greeted
        greeted += 1
        await reader.read()
        writer.close()

    server = await asyncio.start_server(mute, "127.0.0.1", 0)
    async with dialing(Address(*server.sockets[0].getsockname())):
        await until(lambda: greeted >= 3)
    server.close()
    await server.wait_closed()
    # The same failure again and again is one warning.
    assert caplog.text.count("did not finish within 0.02 s") == 1


async def test_close_during_a_dial_leaves_no_connection() -> None:
    """Close after each number of turns of the loop that a dial may take."""
    for turns in range(40):
        server, client = Recorder(), Recorder()
        async with Listener(server) as listener:
            async with dialing(await listener.listen(), client) as dialer:
                for _ in range(turns):
                    await asyncio.sleep(0)
            assert dialer.connection is None
            assert len(client.ended) == len(client.connections)
        assert len(server.ended) == len(server.connections)
    gc.collect()  # Connections that are left open warn here, not in a later test.


def test_backoff_delays_grow_and_start_over_after_a_reset() -> None:
    backoff = Backoff(0.02, 1.0)
    delays = [backoff.next_s() for _ in range(200)]
    assert all(0.02 <= delay <= 1.0 for delay in delays)
    assert delays[0] <= 0.04
    assert max(delays) > 0.5
    assert len(set(delays)) > 100  # jitter
    backoff.reset()
    assert backoff.next_s() <= 0.04


def test_a_maximum_backoff_below_the_minimum_is_raised_to_it() -> None:
    assert Backoff(2.0, 1.0).next_s() == 2.0
