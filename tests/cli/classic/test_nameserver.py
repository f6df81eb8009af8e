"""``concoord nameserver``: its DNS answers for an ensemble, and its updates of other nameservers."""

from __future__ import annotations

import contextlib
import shutil
import socket
import socketserver
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import boto3
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.query
import dns.rcode
import dns.rdataclass
import dns.tsig
import dns.update
import dns.zone
import pytest
from dns.rdatatype import RdataType
from moto import mock_aws

from concoord_ray import objects
from concoord_ray.cli.classic import dns_server, nameserver, proxy_session
from concoord_ray.cli.classic.dns_records import Records, parse_domain, records_of
from concoord_ray.cli.classic.dns_server import NameServer
from concoord_ray.cli.classic.dns_updates import Master, Route53, read_key
from concoord_ray.cli.classic.endpoints import Listing, Served
from concoord_ray.cli.classic.join_ticket import Endpoint
from concoord_ray.cli.classic.nameserver import EnsembleWatch
from concoord_ray.cli.classic.proxy import Proxy
from concoord_ray.cli.main import main
from concoord_ray.errors import ConcoordError, ConfigurationError
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import Lookup
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.messaging.member_directory import Directory
from tests.integration.waiting import until
from tests.support.members import Members, members

PATIENCE_S = 20.0
DOMAIN = parse_domain("Locks.example")
SERVICE = "_concoord._tcp.locks.example"


def records(*hosts: str) -> Records:
    """Return the records of an ensemble with endpoints at these addresses."""
    return records_of(DOMAIN, Directory(()), [Served(host, 14000) for host in hosts], ["192.0.2.53"])


@pytest.fixture(scope="module")
def server() -> Iterator[NameServer]:
    made = NameServer(DOMAIN, "127.0.0.1", 0)
    made.publish(records("192.0.2.1", "2001:db8::1"))
    yield made
    made.close()


def ask(server: NameServer, name: str, kind: str, *, tcp: bool = False, **options: Any) -> dns.message.Message:
    query = dns.message.make_query(name, kind, **options)
    send = dns.query.tcp if tcp else dns.query.udp
    return send(query, server.address.host, port=server.address.port, timeout=PATIENCE_S)


def texts(response: dns.message.Message) -> list[str]:
    return sorted(rdata.to_text() for rrset in response.answer for rdata in rrset)


# Answers.


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize(
    ("name", "kind", "answers"),
    [
        ("locks.example", "A", ["192.0.2.1"]),
        ("LOCKS.example", "AAAA", ["2001:db8::1"]),
        ("locks.example", "TXT", ['"concoord view none"']),
        ("locks.example", "NS", ["ip-192-0-2-53.locks.example."]),
        (
            SERVICE,
            "SRV",
            [
                "0 100 14000 ip-192-0-2-1.locks.example.",
                "0 100 14000 ip-2001-0db8-0000-0000-0000-0000-0000-0001.locks.example.",
            ],
        ),
        ("ip-192-0-2-1.locks.example", "A", ["192.0.2.1"]),
    ],
)
def test_each_query_type_gets_its_records(
    server: NameServer, name: str, kind: str, answers: list[str], tcp: bool
) -> None:
    response = ask(server, name, kind, tcp=tcp)
    assert (response.rcode(), texts(response)) == (dns.rcode.NOERROR, answers)
    assert response.flags & dns.flags.AA


def test_srv_answers_include_the_addresses_of_their_hosts(server: NameServer) -> None:
    found = {rrset.name.to_text(): rrset[0].to_text() for rrset in ask(server, SERVICE, "SRV").additional}
    assert found["ip-192-0-2-1.locks.example."] == "192.0.2.1"
    assert len(found) == 2


@pytest.mark.parametrize(
    ("name", "kind", "rcode"),
    [
        ("locks.example", "MX", dns.rcode.NOERROR),
        ("_tcp.locks.example", "A", dns.rcode.NOERROR),
        ("nobody.locks.example", "A", dns.rcode.NXDOMAIN),
    ],
)
def test_negative_answers_have_a_short_ttl(server: NameServer, name: str, kind: str, rcode: int) -> None:
    response = ask(server, name, kind)
    assert (response.rcode(), response.answer) == (rcode, [])
    (soa,) = response.authority
    assert soa[0].minimum <= 5


@pytest.mark.parametrize("name", ["example", "xlocks.example", ".", "localhost"])
def test_queries_for_other_domains_are_refused(server: NameServer, name: str) -> None:
    assert ask(server, name, "A").rcode() == dns.rcode.REFUSED


def test_other_classes_and_zone_transfers_are_refused(server: NameServer) -> None:
    assert ask(server, "locks.example", "TXT", rdclass="CH").rcode() == dns.rcode.REFUSED
    for kind in ("AXFR", "IXFR"):
        assert ask(server, "locks.example", kind, tcp=True).rcode() == dns.rcode.REFUSED


def test_long_answers_are_truncated_over_udp_and_complete_over_tcp() -> None:
    many = NameServer(DOMAIN, "127.0.0.1", 0)
    assert ask(many, "locks.example", "A").rcode() == dns.rcode.SERVFAIL, "nothing is known yet"
    many.publish(records(*(f"192.0.2.{number}" for number in range(200))))
    for payload, size in ((None, 512), (1000, 1000), (65000, 1232)):
        response = ask(many, "locks.example", "A", payload=payload)
        assert response.flags & dns.flags.TC
        assert len(response.wire or b"") <= size
        assert (response.edns, response.rcode()) == (0 if payload else -1, dns.rcode.NOERROR)
    assert len(texts(ask(many, "locks.example", "A", tcp=True))) == 200
    assert ask(many, "locks.example", "ANY").flags & dns.flags.TC
    assert len(texts(ask(many, "locks.example", "ANY", tcp=True))) == 203
    many.close()


def test_the_serial_number_rises_with_every_change() -> None:
    changing = NameServer(DOMAIN, "127.0.0.1", 0)
    serials = []
    for hosts in (["192.0.2.1"], ["192.0.2.2"], ["192.0.2.2"], ["192.0.2.1"]):
        changing.publish(records(*hosts))
        serials.append(ask(changing, "locks.example", "SOA").answer[0][0].serial)
    assert serials == [serials[0], serials[0] + 1, serials[0] + 1, serials[0] + 2]
    assert abs(serials[0] - time.time()) < 60
    changing.close()


# Invalid queries and idle connections.


def test_invalid_queries_get_the_matching_error_code(server: NameServer) -> None:
    def rcode(query: dns.message.Message) -> int:
        return dns.query.udp(query, "127.0.0.1", port=server.address.port, timeout=PATIENCE_S).rcode()

    assert rcode(dns.update.UpdateMessage("locks.example")) == dns.rcode.NOTIMP
    assert rcode(dns.message.make_query("locks.example", "A", use_edns=1)) == dns.rcode.BADVERS
    assert rcode(dns.message.make_query("locks.example", "A").__class__()) == dns.rcode.FORMERR


@pytest.mark.parametrize(
    "junk",
    [
        b"",
        b"\0",
        b"GET / HTTP/1.1\r\n\r\n",
        b"\xff" * 60_000,
        dns.message.make_query("locks.example", "A", id=1).to_wire()[:-3],
        dns.message.make_response(dns.message.make_query("locks.example", "A", id=1)).to_wire(),
        b"\0\1\0\0\xff\xff\0\0\0\0\0\0" + b"\1a" * 127 + b"\0\0\1\0\1" + b"\xc0\x0c\0\1\0\1" * 1000,
    ],
)
def test_junk_does_not_disturb_other_queries(server: NameServer, junk: bytes) -> None:
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as datagrams,
        socket.create_connection(server.address) as framed,
        socket.create_connection(server.address) as raw,
    ):
        datagrams.sendto(junk, server.address)
        with contextlib.suppress(OSError):  # It may be closed by then.
            framed.sendall(len(junk).to_bytes(2, "big") + junk)
            raw.sendall(junk)
        assert texts(ask(server, "locks.example", "A")) == ["192.0.2.1"]
        assert texts(ask(server, "locks.example", "A", tcp=True)) == ["192.0.2.1"]


@pytest.mark.parametrize(
    "said", [b"", dns.message.make_query("locks.example", "A", id=1).to_wire(prepend_length=True) * 5]
)
def test_open_connections_do_not_keep_others_out(
    server: NameServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, said: bytes
) -> None:
    monkeypatch.setattr(dns_server, "_MAX_CONNECTIONS", 5)
    with contextlib.ExitStack() as strangers:
        for _ in range(100):
            stranger = strangers.enter_context(socket.create_connection(server.address))
            with contextlib.suppress(OSError):  # It may be closed by then.
                stranger.sendall(said)
        assert texts(ask(server, "locks.example", "A", tcp=True)) == ["192.0.2.1"]
        until(lambda: len(server._connections) <= 5)
    assert not caplog.records


def test_a_connection_carries_many_queries_and_ends_when_it_is_idle(
    server: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dns_server, "_IDLE_S", 0.2)
    with socket.create_connection(server.address, PATIENCE_S) as connection:
        for _ in range(3):
            dns.query.send_tcp(connection, dns.message.make_query("locks.example", "A"))
        for _ in range(3):
            assert texts(dns.query.receive_tcp(connection, time.time() + PATIENCE_S)[0]) == ["192.0.2.1"]
        assert connection.recv(1) == b""


# An ensemble.


class Terminal:
    """An endpoint that its ensemble lists, like that of ``concoord replica``."""

    def __init__(self, ensemble: Members, port: int = 0) -> None:
        ticket = ensemble.ticket(ensemble.client.call(Lookup("counter.Counter"), readonly=True))
        self.endpoint = Endpoint("127.0.0.1", port, lambda: ticket)
        self.where = f"127.0.0.1:{self.endpoint.address[1]}"
        self._listing = Listing(lambda: ensemble.client, *self.endpoint.address, "counter.Counter")

    def close(self) -> None:
        self._listing.close()
        self.endpoint.close()


@pytest.fixture
def ensemble() -> Iterator[Members]:
    with members(replicas=2, acceptors=3) as made:
        made.create(objects.Counter, name="counter.Counter")
        yield made
        proxy_session._close_all()


def test_answers_follow_the_endpoints_and_members_of_an_ensemble(
    ensemble: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nameserver, "_POLL_INTERVAL_S", 0.02)
    first = Terminal(ensemble)
    server, other = NameServer(DOMAIN, "127.0.0.1", 0), NameServer(DOMAIN, "127.0.0.2", 0)
    followers = [EnsembleWatch(DOMAIN, first.where, None, dns_host, dns_host.address) for dns_host in (server, other)]
    is_ended = threading.Event()
    threads = [threading.Thread(target=watch.follow, args=(is_ended,), daemon=True) for watch in followers]
    for thread in threads:
        thread.start()

    def ports() -> set[int]:
        return {rdata.port for rrset in ask(server, SERVICE, "SRV").answer for rdata in rrset}

    until(lambda: ports() == {first.endpoint.address[1]})
    until(lambda: len(texts(ask(server, "locks.example", "NS"))) == 2)
    second = Terminal(ensemble)
    first.close()
    until(lambda: ports() == {second.endpoint.address[1]})

    monkeypatch.setenv("CONCOORD_NAMESERVER", str(server.address))
    assert Proxy("locks.example")._concoord_call("increment", (), {}) == 1

    ensemble.stop(Role.ACCEPTOR, 1)
    shutil.rmtree(ensemble.boot(Role.ACCEPTOR, 1).data_directory(ensemble.temp_dir.name))  # So the view changes.
    ensemble.start(Role.ACCEPTOR, 1)
    (moved,) = (
        f"{report.address}" for report in ensemble.directory().members if report.member[:2] == (Role.ACCEPTOR, 1)
    )
    news = {'"concoord view 1"', f'"acceptor 1 {moved}"'}
    until(lambda: news <= {*texts(ask(server, "locks.example", "TXT", tcp=True))})

    followers[1].close()
    until(lambda: texts(ask(server, "locks.example", "NS")) == ["ip-127-0-0-1.locks.example."])
    is_ended.set()
    for thread in threads:
        thread.join()
    followers[0].close()
    for each in (server, other, second):
        each.close()


def test_answers_switch_to_the_ensemble_that_replaces_the_first(
    ensemble: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nameserver, "_POLL_INTERVAL_S", 0.02)
    begun, other = Terminal(ensemble), Terminal(ensemble)
    server = NameServer(DOMAIN, "127.0.0.1", 0)
    watch, is_ended = EnsembleWatch(DOMAIN, begun.where, None, server, server.address), threading.Event()
    thread = threading.Thread(target=watch.follow, args=(is_ended,), daemon=True)
    thread.start()
    until(lambda: len(watch._served) == 2)
    begun.close()
    monkeypatch.setattr("concoord_ray.cli.classic.endpoints._CALL_TIMEOUT_S", 0.5)
    other.endpoint.close()
    with socket.socket() as reserved, members() as successor:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(other.endpoint.address)  # Otherwise a connection might get the port, before the next terminal.
        for index in range(2):
            ensemble.stop(Role.REPLICA, index)
        successor.create(objects.Counter, name="counter.Counter")
        terminal = Terminal(successor, other.endpoint.address[1])
        (replica,) = (report.address for report in successor.directory().members if report.member.role is Role.REPLICA)
        until(lambda: f'"replica 0 {replica}"' in texts(ask(server, "locks.example", "TXT", tcp=True)))
        is_ended.set()
        thread.join()
        watch.close()
        terminal.close()
    server.close()


def test_the_command_answers_until_it_is_interrupted(ensemble: Members) -> None:
    terminal = Terminal(ensemble)
    command = ["nameserver", "-n", "locks.example", "-o", "counter.Counter", "-b", terminal.where, "-t", "1", "-p", "0"]
    script = (
        "import sys; sys.modules['ray'] = None; from concoord_ray.cli.main import main; sys.exit(main(sys.argv[1:]))"
    )
    with subprocess.Popen(
        [sys.executable, "-c", script, *command], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as running:
        assert running.stdout is not None
        port = Address.parse(running.stdout.readline().split()[4].rstrip("."), 0).port
        query = dns.message.make_query(SERVICE, "SRV")
        until(lambda: texts(dns.query.udp(query, "127.0.0.1", port=port, timeout=PATIENCE_S)))
        running.send_signal(2)
        assert running.wait(PATIENCE_S) == 130
    terminal.close()


def test_invalid_arguments_are_refused_in_one_line(capsys: pytest.CaptureFixture[str], ensemble: Members) -> None:
    terminal = Terminal(ensemble)

    def refusal(*arguments: str) -> str:
        assert main(["nameserver", "-p", "0", "-b", terminal.where, *arguments]) in (1, 2)
        (line,) = capsys.readouterr().err.splitlines()
        return line

    assert "has counter.Counter, not lock.Lock" in refusal("-n", "locks.example", "-o", "lock.Lock")
    assert "cannot listen on 192.0.2.7" in refusal("-n", "locks.example", "-a", "192.0.2.7")
    for domain in ("", ".", "a..b", "x" * 64, ".".join("x" * 60 for _ in range(4))):
        assert ("domain" if domain else "-n is empty") in refusal("-n", domain)
    assert "-m HOST:PORT" in refusal("-n", "locks.example", "-t", "2")
    assert "no such key" in refusal("-n", "locks.example", "-t", "2", "-m", "127.0.0.1", "--key", "no such key")
    terminal.close()


# Other nameservers.

KEY = 'key "of.concoord" {\n\talgorithm hmac-sha256;\n\tsecret "c2VjcmV0IG9mIGNvbmNvb3JkIQ==";\n};\n'


class Zone(socketserver.ThreadingTCPServer):
    """A nameserver that accepts signed updates (RFC 2136)."""

    def __init__(self, text: str, key: dns.tsig.Key) -> None:
        super().__init__(("127.0.0.1", 0), _Updates)
        self.zone = dns.zone.from_text(text, "example", relativize=False)
        self.key = key
        self.updates = 0

    def handle_update(self, update: dns.update.UpdateMessage) -> None:
        self.updates += 1
        for rrset in update.update:
            if rrset.deleting == dns.rdataclass.ANY:
                self.zone.delete_rdataset(rrset.name, rrset.rdtype)
            else:
                self.zone.find_rdataset(rrset.name, rrset.rdtype, create=True).update(rrset)


class _Updates(socketserver.BaseRequestHandler):
    server: Zone

    def handle(self) -> None:
        data = self.request.recv(65537)
        query = dns.message.from_wire(data[2:], keyring=self.server.key)
        response = dns.message.make_response(query)
        if not query.had_tsig:
            response.set_rcode(dns.rcode.REFUSED)
        elif isinstance(query, dns.update.UpdateMessage):
            self.server.handle_update(query)
        else:
            (question,) = query.question
            found = self.server.zone.get_rrset(question.name, question.rdtype)
            soa = self.server.zone.get_rrset("example.", "SOA")
            response.answer, response.authority = ([found], []) if found else ([], [soa])
        self.request.sendall(response.to_wire(prepend_length=True))


def test_master_writes_the_records_by_dns_update(tmp_path: Path) -> None:
    (tmp_path / "key").write_text(KEY)
    key = read_key(str(tmp_path / "key"))
    with Zone("@ 60 SOA ns hostmaster 1 2 3 4 5\n@ 60 NS ns\nns 60 A 192.0.2.53\n@ 60 TXT other", key) as zone:
        threading.Thread(target=zone.serve_forever, daemon=True).start()
        where = f"127.0.0.1:{zone.server_address[1]}"
        master = Master(DOMAIN, where, key)

        def addresses(name: str) -> list[str]:
            found = zone.zone.get_rdataset(dns.name.from_text(name), "A")
            return sorted(rdata.to_text() for rdata in found or ())

        master.publish(WRITTEN[0])
        assert addresses("locks.example") == ["192.0.2.1", "192.0.2.2"]
        master.publish(WRITTEN[0])
        assert zone.updates == 1
        Master(DOMAIN, where, key).publish(WRITTEN[1])  # As another process, which first has to read the zone.
        assert (addresses("locks.example"), addresses("ip-192-0-2-2.locks.example")) == (["192.0.2.1"], [])
        assert addresses("ns.example") == ["192.0.2.53"]
        with pytest.raises(ConfigurationError, match="somebody else"):
            Master(dns.name.from_text("example"), where, key).publish(WRITTEN[0])
        with pytest.raises(ConcoordError, match="REFUSED"):
            Master(DOMAIN, where).publish(WRITTEN[0])
        zone.shutdown()
    with pytest.raises(ConcoordError, match=r"127\.0\.0\.1:1 gives no answer: .*refused"):
        Master(DOMAIN, "127.0.0.1:1").publish(WRITTEN[0])


WRITTEN = [
    records_of(DOMAIN, Directory(()), [Served(host, 14000) for host in hosts])
    for hosts in (["192.0.2.1", "192.0.2.2"], ["192.0.2.1"])
]


@pytest.fixture
def aws(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "testing")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "testing")
    with mock_aws():
        yield boto3.client("route53")


def test_route53_writes_the_records_into_its_hosted_zone(aws: Any) -> None:
    with pytest.raises(ConfigurationError, match=r"no hosted zones for locks\.example"):
        Route53(DOMAIN).publish(WRITTEN[0])
    ours, _ = (
        aws.create_hosted_zone(Name=name, CallerReference=name)["HostedZone"]["Id"]
        for name in ("example", "other.example")
    )

    def kept() -> dict[tuple[str, str], list[str]]:
        sets = aws.list_resource_record_sets(HostedZoneId=ours)["ResourceRecordSets"]
        return {
            (each["Name"], each["Type"]): sorted(value["Value"] for value in each["ResourceRecords"])
            for each in sets
            if each["Type"] not in ("NS", "SOA")
        }

    for written in (*WRITTEN, WRITTEN[0]):
        Route53(DOMAIN).publish(written)
        assert kept() == {
            (str(name), RdataType.to_text(kind)): sorted(rdata.to_text() for rdata in rdataset)
            for (name, kind), rdataset in written.items()
        }
    theirs = {"Name": "example.", "Type": "A", "TTL": 60, "ResourceRecords": [{"Value": "192.0.2.80"}]}
    changes = [{"Action": "CREATE", "ResourceRecordSet": theirs}]
    aws.change_resource_record_sets(HostedZoneId=ours, ChangeBatch={"Changes": changes})
    with pytest.raises(ConfigurationError, match="somebody else"):
        Route53(dns.name.from_text("example")).publish(WRITTEN[0])
    aws.create_hosted_zone(Name="example", CallerReference="again")
    with pytest.raises(ConfigurationError, match=r"2 hosted zones .* -m"):
        Route53(DOMAIN).publish(WRITTEN[0])


@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has a second loopback address.")
@pytest.mark.parametrize("host", ["0.0.0.0", "::"])
def test_an_answer_comes_from_the_address_that_was_asked(host: str) -> None:
    try:
        everywhere = NameServer(DOMAIN, host, 0)
    except ConfigurationError:
        pytest.skip("This machine has no IPv6.")
    with contextlib.closing(everywhere):
        everywhere.publish(records("192.0.2.1"))
        query = dns.message.make_query(DOMAIN, "A")
        # Like a resolver, dnspython refuses an answer from another address.
        answer = dns.query.udp(query, "127.0.0.2", PATIENCE_S, everywhere.address.port, source="127.0.0.1")
    assert texts(answer) == ["192.0.2.1"]


def test_a_primary_that_closes_its_connection_gives_an_error_that_is_retried() -> None:
    class HangUp(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            self.request.recv(2000)

    with socketserver.TCPServer(("127.0.0.1", 0), HangUp) as primary:
        threading.Thread(target=primary.handle_request, daemon=True).start()
        with pytest.raises(ConcoordError, match="gives no answer"):
            Master(DOMAIN, f"127.0.0.1:{primary.server_address[1]}").publish(records("192.0.2.1"))
