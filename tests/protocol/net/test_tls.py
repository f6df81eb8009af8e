"""TLS with Ray's variables, end to end, with a CA and certificates made for the test by the openssl command."""

from __future__ import annotations

import asyncio
import socket
import ssl
from pathlib import Path

import pytest

from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.net import connection, probe
from concoord_ray.protocol.net.dialer import Dialer
from concoord_ray.protocol.net.handshake import Address, RefusalReason
from concoord_ray.protocol.net.tls import channel_binding, load_tls_contexts
from tests.protocol.net.ends import (
    CLIENT,
    MAX_FRAME_BYTES,
    REPLICA,
    SECRET,
    Listener,
    Recorder,
    Stranger,
    dialing,
    until,
)
from tests.support.certificates import use

Contexts = tuple[ssl.SSLContext, ssl.SSLContext]


@pytest.fixture
def contexts(monkeypatch: pytest.MonkeyPatch, certificates: Path) -> Contexts | None:
    """The listener's context and the dialer's."""
    use(monkeypatch, certificates)
    return load_tls_contexts()


def test_without_rays_variable_there_is_no_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAY_USE_TLS", raising=False)
    assert load_tls_contexts() is None
    monkeypatch.setenv("RAY_USE_TLS", "0")
    assert load_tls_contexts() is None


@pytest.mark.parametrize("name", ["RAY_TLS_SERVER_CERT", "RAY_TLS_SERVER_KEY", "RAY_TLS_CA_CERT"])
def test_errors_name_missing_and_invalid_certificate_files(
    monkeypatch: pytest.MonkeyPatch, certificates: Path, tmp_path: Path, name: str
) -> None:
    use(monkeypatch, certificates)
    monkeypatch.delenv(name)
    with pytest.raises(ConfigurationError, match=f"{name} is not: set it"):
        load_tls_contexts()
    monkeypatch.setenv(name, str(tmp_path / "absent.pem"))
    with pytest.raises(ConfigurationError, match=f"{name}=.*absent.pem.*cannot be read"):
        load_tls_contexts()
    (tmp_path / "garbage.pem").write_text("garbage")
    monkeypatch.setenv(name, str(tmp_path / "garbage.pem"))
    with pytest.raises(ConfigurationError, match=f"{name}=.*garbage.pem"):
        load_tls_contexts()


async def test_frames_go_both_ways_over_tls(contexts: Contexts) -> None:
    client = Recorder()
    listener = Listener(Recorder(echo=True), tls=contexts[0])
    async with listener, dialing(await listener.listen(), client, REPLICA.member, tls=contexts[1]) as dialer:
        await until(lambda: dialer.connection is not None)
        (connection,) = client.connections
        sent = [b"small", b"L" * (2 << 20), b"small again"]
        for payload in sent:
            connection.send(payload)
        await until(lambda: len(client.payloads) == len(sent))
        assert client.payloads == sent
        assert channel_binding(connection._transport)
    assert client.ended == [connection]


async def test_every_tls_connection_has_its_own_binding(contexts: Contexts) -> None:
    server, client = Recorder(), Recorder()
    async with Listener(server, tls=contexts[0]) as listener:
        address = await listener.listen()
        dialers = [Dialer(CLIENT, SECRET, MAX_FRAME_BYTES, client, tls=contexts[1]) for _ in range(3)]
        for dialer in dialers:
            dialer.dial(address)
        await until(lambda: len(client.connections) == len(server.connections) == 3)
        ours = {channel_binding(connection._transport) for connection in client.connections}
        theirs = {channel_binding(connection._transport) for connection in server.connections}
        assert ours == theirs
        assert len(ours) == 3
        for dialer in dialers:
            dialer.close()
            await dialer.wait_closed()


async def test_a_certificate_of_another_ca_is_refused(
    monkeypatch: pytest.MonkeyPatch, certificates: Path, foreign_certificates: Path
) -> None:
    use(monkeypatch, certificates)
    ours = load_tls_contexts()
    use(monkeypatch, foreign_certificates)
    theirs = load_tls_contexts()
    assert ours is not None
    assert theirs is not None
    async with Listener(tls=ours[0]) as listener, dialing(await listener.listen(), tls=theirs[1]) as dialer:
        await until(lambda: dialer.refusal is not None)
        assert isinstance(dialer.refusal, ConfigurationError)
        assert "use certificates of one CA" in str(dialer.refusal)
        await until(lambda: listener.refused.total() == 1)
        assert listener.refused == {RefusalReason.TLS: 1}


async def test_a_dialer_without_a_certificate_is_refused(contexts: Contexts, certificates: Path) -> None:
    bare = type(contexts[1])(contexts[1].protocol)
    bare.check_hostname = False
    bare.load_verify_locations(certificates / "ca.pem")
    server = Recorder()
    async with Listener(server, tls=contexts[0]) as listener, dialing(await listener.listen(), tls=bare):
        await until(lambda: listener.refused.total() >= 1)
        assert listener.refused[RefusalReason.TLS] >= 1
        assert server.connections == []


async def test_connections_without_tls_are_refused_by_a_tls_port(
    contexts: Contexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "HANDSHAKE_TIMEOUT_S", 2.0)  # All three have to connect within this time.
    monkeypatch.setattr("concoord_ray.protocol.net.listener.HANDSHAKE_TIMEOUT_S", 2.0)
    monkeypatch.setattr("concoord_ray.protocol.net.listener._GRACE_PERIOD_S", 0.01)
    monkeypatch.setattr("concoord_ray.protocol.net.listener._MAX_HANDSHAKES", 2)
    async with Listener(tls=contexts[0]) as listener:
        address = await listener.listen()
        garbage, mute, one_more = [await Stranger.to(address) for _ in range(3)]
        garbage.say(b"\x00" * 64)
        for stranger in (garbage, mute, one_more):
            await stranger.hear_end()
        await until(lambda: listener.refused.total() == 3)
        assert len(listener._handshakes) == 0
        # Connections count from the accept on, before TLS.
        assert listener.refused[RefusalReason.CROWDED] == 1


async def test_tls_connections_to_a_plain_port_are_logged_with_a_hint(
    contexts: Contexts, caplog: pytest.LogCaptureFixture
) -> None:
    async with Listener() as listener, dialing(await listener.listen(), tls=contexts[1]):
        await until(lambda: listener.refused.total() >= 1)
    assert "It looks like TLS: set Ray's RAY_USE_TLS alike" in caplog.text


async def test_a_member_answers_a_probe_over_tls(contexts: Contexts) -> None:
    async with Listener(tls=contexts[0]) as listener:
        address = await listener.listen()
        assert await asyncio.to_thread(probe.is_member, address, REPLICA.member, REPLICA.ensemble, 20.0)
        assert not await asyncio.to_thread(probe.is_member, address, REPLICA.member, "another", 20.0)
        assert not await asyncio.to_thread(probe.is_member, address, CLIENT.member, REPLICA.ensemble, 20.0)


async def test_tls_reaches_from_end_to_end_through_a_tunnel(contexts: Contexts) -> None:
    async with Listener(tls=contexts[0]) as listener:
        near = socket.create_connection(await listener.listen())
        dialer = Dialer(CLIENT, SECRET, MAX_FRAME_BYTES, Recorder(), tls=contexts[1], tunnel=lambda _: near)
        dialer.dial(Address("192.0.2.1", 1))
        await until(lambda: dialer.connection is not None)
        dialer.close()
        await dialer.wait_closed()
