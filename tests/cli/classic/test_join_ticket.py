"""Endpoints give tickets to clients with the token, and list themselves in the ensemble."""

from __future__ import annotations

import contextlib
import os
import pickle
import socket
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import dns.resolver
import pytest

from concoord_ray.cli.classic import addresses, proxy
from concoord_ray.cli.classic.endpoints import Endpoints, Listing, Served, find_endpoints
from concoord_ray.cli.classic.join_ticket import Endpoint, Ticket, fetch_ticket, known_token
from concoord_ray.config import Config
from concoord_ray.errors import CallTimeout, ConcoordError, ConfigurationError, QuorumLost, SessionExpired, Unauthorized
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import CloseSession
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.messaging.member_directory import Boot, Directory
from tests.executor.state_machine.log import Log, result
from tests.integration.waiting import until
from tests.support.certificates import use
from tests.support.local import LocalEnsemble, local_ensemble

SECRET = b"the secret of the ensemble......"
TICKET = Ticket(Boot("here", "e" * 32, SECRET, Config(), Role.CLIENT, 0, "concoord"), Directory(()), "counter.Counter")
ROOT = str(Path(__file__).parents[3])
TOKEN = "correct horse battery staple"


@contextlib.contextmanager
def endpoint(token: str | None = None, make: Any = lambda: TICKET) -> Iterator[str]:
    """Serve tickets, and yield the endpoint's address."""
    served = Endpoint("127.0.0.1", 0, make, token=token)
    try:
        yield f"127.0.0.1:{served.address[1]}"
    finally:
        served.close()


@pytest.mark.parametrize("token", [None, TOKEN])
def test_fetch_ticket_returns_the_served_ticket(token: str | None) -> None:
    with endpoint(token) as where:
        assert fetch_ticket(where, token=token) == TICKET


def test_the_token_can_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONCOORD_TOKEN", TOKEN)
    with endpoint() as where:
        assert fetch_ticket(where) == TICKET
        assert fetch_ticket(where, token=TOKEN) == TICKET
        with pytest.raises(Unauthorized, match="a different token"):
            fetch_ticket(where, token="guess")


@pytest.mark.parametrize(("served", "given"), [(TOKEN, "guess"), (TOKEN, None), (None, TOKEN)])
def test_an_endpoint_refuses_a_wrong_token_at_once(served: str | None, given: str | None) -> None:
    made = []
    with endpoint(served, lambda: made.append(1)) as where, pytest.raises(Unauthorized, match="CONCOORD_TOKEN") as told:
        fetch_ticket(where, token=given, timeout_s=3600.0)
    assert TOKEN not in str(told.value)
    assert not made


def test_neither_the_token_nor_the_secret_is_sent_in_clear() -> None:
    heard: list[bytes] = []
    with endpoint(TOKEN) as where, socket.create_server(("127.0.0.1", 0)) as between:

        def relay() -> None:
            near = between.accept()[0]
            far = socket.create_connection(Address.parse(where, 0))
            copies = [threading.Thread(target=copy, args=ends) for ends in ((near, far), (far, near))]
            for each in copies:
                each.start()
            for each in copies:
                each.join()
            near.close()
            far.close()

        def copy(source: socket.socket, to: socket.socket) -> None:
            while data := source.recv(1 << 16):
                heard.append(data)
                to.sendall(data)
            to.shutdown(socket.SHUT_WR)

        relaying = threading.Thread(target=relay)
        relaying.start()
        assert fetch_ticket(f"127.0.0.1:{between.getsockname()[1]}", token=TOKEN) == TICKET
        relaying.join()
    said = b"".join(heard)
    assert len(said) > 1000
    assert not any(secret in said for secret in (SECRET, SECRET[:8], TOKEN.encode(), b"counter.Counter"))


def test_repr_traceback_and_pickle_do_not_reveal_the_token_or_secret() -> None:
    assert "secret" not in repr(TICKET)
    with pytest.raises(CallTimeout) as told:
        proxy.Proxy("127.0.0.1:1", token="-".join(["", TOKEN]), timeout=0.0)
    frames = traceback.TracebackException.from_exception(told.value, capture_locals=True).stack
    assert not [frame for frame in frames if TOKEN in str(frame.locals) and "concoord_ray" in frame.filename]
    with pytest.raises(TypeError, match="not pickled: set CONCOORD_TOKEN"):
        pickle.dumps(known_token(TOKEN))


@pytest.mark.parametrize(
    ("name", "flags"), [("acceptor", "-d --token"), ("acceptor", "-dt"), ("nameserver -n domain -t 1", "-d --token")]
)
def test_the_list_of_processes_does_not_show_the_token(name: str, flags: str) -> None:
    """Ray's list of drivers shows the same command line."""
    asked = threading.Event()

    def make() -> Ticket:
        asked.set()
        raise QuorumLost("not yet")

    with endpoint(TOKEN, make) as where:
        command = [sys.executable, "-m", "concoord_ray", *f"{name} -b {where} {flags}".split(), TOKEN, "-p", "0"]
        process = subprocess.Popen(command, env={**os.environ, "PYTHONPATH": ROOT}, stdout=subprocess.DEVNULL)
        try:
            assert asked.wait(60), "the token has to reach the endpoint all the same"
            shown = subprocess.check_output(["ps", "-ww", "-o", "args=", str(process.pid)], text=True)
            assert shown.strip().endswith(f"{name} -b {where} -p 0 -d")
        finally:
            process.kill()
            process.wait()


def test_without_a_token_another_user_is_refused(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    with endpoint() as where:
        monkeypatch.setenv("HOME", str(tmp_path))
        with pytest.raises(Unauthorized, match=r"\.concoord/token, which differs for each user"):
            fetch_ticket(where)


def test_an_endpoint_uses_tls_and_names_each_wrong_setting_at_once(
    monkeypatch: pytest.MonkeyPatch, certificates: Path, foreign_certificates: Path
) -> None:
    def check_refused(where: str, said: str) -> None:
        with pytest.raises(ConfigurationError, match=said):
            proxy.Proxy(where, timeout=3600.0)

    with endpoint() as where:
        use(monkeypatch, certificates)
        check_refused(where, "This process uses TLS, and .* does not")
    with endpoint() as where:
        assert fetch_ticket(where) == TICKET
        use(monkeypatch, foreign_certificates)
        check_refused(where, "The TLS certificate of .* is refused")
        monkeypatch.setenv("RAY_TLS_CA_CERT", str(certificates / "ca.pem"))
        check_refused(where, "refuses the TLS certificate of this process")
        monkeypatch.delenv("RAY_USE_TLS")
        check_refused(where, "uses TLS, and this process does not")


def test_a_port_in_use_raises_configuration_error() -> None:
    with endpoint() as where, pytest.raises(ConfigurationError, match=r"cannot listen on 127\.0\.0\.1"):
        Endpoint("127.0.0.1", Address.parse(where, 0).port, lambda: TICKET)


def test_closing_an_endpoint_frees_its_port() -> None:
    first = Endpoint("127.0.0.1", 0, lambda: TICKET)
    first.close()
    first.close()
    Endpoint("127.0.0.1", first.address[1], lambda: TICKET).close()


def test_fetch_ticket_waits_until_the_ensemble_is_ready() -> None:
    states: list[Ticket | ConcoordError] = [QuorumLost("no replica yet"), QuorumLost("still none"), TICKET]

    def make() -> Ticket:
        state = states.pop(0)
        if isinstance(state, ConcoordError):
            raise state
        return state

    with endpoint(make=make) as where:
        assert fetch_ticket(where) == TICKET


def test_fetch_ticket_times_out_with_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    def make() -> Ticket:
        raise QuorumLost("no replica yet")

    for pause in ("_SHORTEST_PAUSE_S", "_LONGEST_PAUSE_S"):  # The last attempt has as much time as a pause.
        monkeypatch.setattr(f"concoord_ray.cli.classic.join_ticket.{pause}", 60.0)
    with endpoint(make=make) as where, pytest.raises(CallTimeout, match=r"within 0\.1 s .*no replica yet"):
        fetch_ticket(where, timeout_s=0.1)
    with pytest.raises(CallTimeout, match="refused"):
        fetch_ticket(where, timeout_s=0.1)


def test_fetch_ticket_skips_an_address_that_does_not_answer() -> None:
    with endpoint() as gone:
        pass
    with endpoint() as where:
        assert fetch_ticket(f"{gone}, {where}") == TICKET


@pytest.mark.parametrize("junk", [b"", b"\0", b"GET / HTTP/1.1\r\n\r\n", b"\0\0\0\x05hello", b"\xff" * 70_000])
def test_connections_with_junk_do_not_block_an_endpoint(junk: bytes) -> None:
    with endpoint(TOKEN) as where, contextlib.ExitStack() as strangers:
        for _ in range(300):
            stranger = strangers.enter_context(socket.create_connection(Address.parse(where, 0)))
            with contextlib.suppress(OSError):  # It may be closed by then.
                stranger.sendall(junk)
        assert fetch_ticket(where, token=TOKEN) == TICKET


def test_fetch_ticket_recognises_a_web_server() -> None:
    with socket.create_server(("127.0.0.1", 0)) as web:

        def answer() -> None:
            visitor = web.accept()[0]
            visitor.recv(1 << 16)
            visitor.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            visitor.close()

        answering = threading.Thread(target=answer)
        answering.start()
        with pytest.raises(ConfigurationError, match=r"not an endpoint of an ensemble: .* looks like HTTP"):
            fetch_ticket(f"127.0.0.1:{web.getsockname()[1]}")
        answering.join()


@pytest.mark.parametrize(
    "where",
    ["", ",", ":", "127.0.0.1:", ":14000", "a b:1", "127.0.0.1:65536", "127.0.0.1:x", "http://127.0.0.1:1", "[::1"],
)
def test_fetch_ticket_refuses_invalid_addresses(where: str) -> None:
    with pytest.raises(ConfigurationError, match="give host:port"):
        fetch_ticket(where)


# Domains.


class Nameserver:
    """Stands in for the resolver."""

    def __init__(self, records: dict[tuple[str, str], list[Any]]) -> None:
        self._records = records

    def resolve(self, name: str, kind: str) -> list[Any]:
        if (name, kind) not in self._records:
            raise dns.resolver.NXDOMAIN
        return self._records[name, kind]


def service(host: str, port: int, priority: int = 0) -> Any:
    return SimpleNamespace(priority=priority, weight=0, port=port, target=SimpleNamespace(to_text=lambda **_: host))


def address(host: str) -> Any:
    return SimpleNamespace(address=host)


def test_fetch_ticket_finds_the_endpoints_of_a_domain(monkeypatch: pytest.MonkeyPatch) -> None:
    with endpoint() as where:
        port = Address.parse(where, 0).port
        records = {
            ("_concoord._tcp.locks.example", "SRV"): [service("b.example", port, 1), service("a.example", 1, 0)],
            ("a.example", "A"): [address("127.0.0.1")],
            ("b.example", "A"): [address("127.0.0.1")],
        }
        monkeypatch.setattr(dns.resolver, "resolve", Nameserver(records).resolve)
        assert fetch_ticket("locks.example") == TICKET


def test_a_domain_without_srv_records_is_a_host_with_the_default_port(monkeypatch: pytest.MonkeyPatch) -> None:
    records = {("locks.example", "A"): [address("127.0.0.9")]}
    monkeypatch.setattr(dns.resolver, "resolve", Nameserver(records).resolve)
    assert addresses.resolve("locks.example") == [Address("127.0.0.9", 14000)]


def test_fetching_by_a_domain_requires_dnspython(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "dns.resolver", None)
    with pytest.raises(ConfigurationError, match="pip install"):
        fetch_ticket("locks.example")


# The ensemble's list of endpoints.


@pytest.fixture
def ensemble(monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalEnsemble]:
    with local_ensemble(monkeypatch) as made:
        yield made


def test_a_listed_address_is_removed_with_its_session() -> None:
    log = Log()
    first, second = log.open(), log.open()
    listed = first.create(Endpoints)
    first.call(listed, "add", "192.0.2.1", 14000, "semaphore.Semaphore")
    first.call(listed, "add", "192.0.2.1", 14001, "")
    second.call(listed, "add", "192.0.2.2", 14000, "")
    assert result(second.read(listed, "listed")) == [
        Served("192.0.2.1", 14000, "semaphore.Semaphore"),
        Served("192.0.2.1", 14001),
        Served("192.0.2.2", 14000),
    ]
    first.send(CloseSession())
    assert result(second.read(listed, "listed")) == [Served("192.0.2.2", 14000)]


def test_an_address_stays_listed_if_a_later_session_listed_it_too() -> None:
    log = Log()
    dead, alive = log.open(), log.open()
    listed = dead.create(Endpoints)
    for terminal in (dead, alive):
        terminal.call(listed, "add", "192.0.2.1", 14000, "")
    dead.send(CloseSession())
    assert result(alive.read(listed, "listed")) == [Served("192.0.2.1", 14000)]


def test_a_listing_lasts_until_it_is_closed(ensemble: LocalEnsemble) -> None:
    assert find_endpoints(ensemble.client) == []
    listing = Listing(lambda: ensemble.client, "192.0.2.1", 14000, "semaphore.Semaphore")
    until(lambda: find_endpoints(ensemble.client) == [Served("192.0.2.1", 14000, "semaphore.Semaphore")])
    listing.close()
    assert find_endpoints(ensemble.client) == []


def test_a_listing_is_renewed_after_the_session_was_lost(
    ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("concoord_ray.cli.classic.endpoints._POLL_INTERVAL_S", 0.05)
    listing = Listing(lambda: ensemble.client, "192.0.2.1", 14000)
    until(lambda: find_endpoints(ensemble.client))
    ensemble.expire()

    def is_listed() -> bool:
        try:
            return bool(find_endpoints(ensemble.client))
        except SessionExpired:  # The first call in the new session raises it.
            return False

    until(is_listed)
    listing.close()
