"""``concoord nameserver``: publish an ensemble's addresses by DNS, so that proxies need only a domain. Needs no Ray.

For the domain ``locks.example`` it publishes these records::

    _concoord._tcp.locks.example  SRV      the endpoints that serve tickets to proxies; see ``join_ticket``
    locks.example                 A, AAAA  the hosts of the endpoints
    locks.example                 TXT      the view, and each of its members
    locks.example                 NS, SOA  the nameservers, and a serial number that rises with every change
    ip-192-0-2-1.locks.example    A, AAAA  192.0.2.1; SRV and NS records refer to that host by this name

An ``EnsembleWatch`` queries the ensemble once a second, and passes changed records to a ``Publisher``. A ``NameServer``
answers DNS queries itself; a ``Master`` or a ``Route53`` writes the records to another nameserver.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib
import ipaddress
import logging
import re
import socket
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Protocol, cast

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.query
import dns.rcode
import dns.rdata
import dns.rdataset
import dns.rrset
import dns.tsig
import dns.update
from dns.rdataclass import ANY, IN
from dns.rdatatype import RdataType
from typing_extensions import override

from concoord_ray.classic.endpoints import Listing, Served, find_endpoints
from concoord_ray.classic.join_ticket import fetch_ticket
from concoord_ray.classic.proxy import connect
from concoord_ray.errors import ConcoordError, ConfigurationError
from concoord_ray.logs import ProcessLog
from concoord_ray.net.handshake import Address
from concoord_ray.net.sockets import ServerThread, bind, close_within
from concoord_ray.paxos.messages import Role
from concoord_ray.roles.member_directory import Directory

logger = logging.getLogger(__name__)

#: Timeouts for finding the ensemble at the address of ``-b``. The first applies while nothing answers there, the second
#: once an endpoint has answered that the ensemble is starting.
_FIND_TIMEOUT_S = 8.0
_START_TIMEOUT_S = 180.0
_MASTER = 1
_UPDATE = 2
_ROUTE53 = 3

DNS_PORT = 53
#: How long resolvers may cache an answer, including the answer that a record does not exist.
_TTL_S = 5
_LOOK_S = 1.0
#: Timeout for connecting again when the ensemble does not answer. A recovery may have replaced it.
_CONNECT_TIMEOUT_S = 5.0
#: How often the records on another nameserver are checked and corrected, even if the ensemble has not changed.
_COMPARE_EVERY_S = 300.0

#: The largest datagram that no network fragments (DNS flag day 2020).
_MAX_DATAGRAM_BYTES = 1232
#: Only this many bytes of a query are parsed, which limits the time spent on it. No valid query is longer.
_MAX_QUERY_BYTES = 512
_MAX_STREAM_BYTES = 65535
_MAX_CONNECTIONS = 200
#: Timeout of a connection that is idle, or whose peer does not read.
_IDLE_S = 10.0

#: Prefix of a TXT record that this command writes. It may overwrite a domain's records only if they include this one.
_TXT_PREFIX = "concoord view"
_TYPES = (RdataType.SOA, RdataType.NS, RdataType.A, RdataType.AAAA, RdataType.SRV, RdataType.TXT)

#: The record types that are written to other nameservers. NS and SOA are left out, since those zones have their own.
_WRITTEN_TYPES = (RdataType.A, RdataType.AAAA, RdataType.SRV, RdataType.TXT)

Records = Mapping[tuple[dns.name.Name, RdataType], dns.rdataset.Rdataset]

_KEY = re.compile(
    r"""key\s+"?(?P<name>[^\s"]+)"?\s*\{\s*"""
    r"""algorithm\s+"?(?P<algorithm>[\w.-]+)"?\s*;\s*secret\s+"?(?P<secret>[\w+/=]+)"?\s*;\s*\}"""
)


def add_parser(subparsers: Any, _: argparse.ArgumentParser) -> None:
    """Add the subcommand."""
    parser = subparsers.add_parser(
        "nameserver",
        help="answer DNS queries for an ensemble",
        description="Answer for a domain with where an ensemble is: A, AAAA and SRV (_concoord._tcp.DOMAIN) name the "
        "terminals at which proxies get in, TXT all members. The answers follow the members by themselves. Proxies "
        "whose machine does not know the domain are told whom to ask by CONCOORD_NAMESERVER=HOST:PORT. With -t 2 or 3 "
        "others answer, and this command keeps their records up to date.",
    )
    parser.add_argument(
        "-n", "--domainname", metavar="DOMAIN", required=True, help="the domain, such as locks.example.com"
    )
    parser.add_argument(
        "-b",
        "--boot",
        metavar="HOST:PORT",
        required=True,
        help="a terminal of the ensemble; several with commas between them",
    )
    parser.add_argument(
        "-o", "--objectname", metavar="MODULE.CLASS", help="make sure that the ensemble has this object"
    )
    parser.add_argument(
        "-t",
        "--type",
        type=int,
        choices=(_MASTER, _UPDATE, _ROUTE53),
        default=_MASTER,
        help="1: answer queries; 2: send the records to the nameserver of -m by DNS UPDATE; 3: keep them in a zone of "
        "Amazon Route 53, with the credentials of the AWS command line; default: %(default)s",
    )
    parser.add_argument(
        "-a", "--addr", metavar="HOST", default="127.0.0.1", help="where to answer, with -t 1; default: %(default)s"
    )
    parser.add_argument(
        "-p", "--port", type=int, default=53, help="the same; default: %(default)s, for which it has to run as root"
    )
    parser.add_argument(
        "-m", "--master", metavar="HOST:PORT", help="the nameserver of -t 2; with -t 3 the id of the hosted zone, if "
        "there are several for the domain"
    )  # fmt: skip
    parser.add_argument(
        "--key", metavar="FILE", help="sign what -t 2 sends with the key in this file, as tsig-keygen writes it"
    )
    parser.add_argument("--token", help="that of the ensemble. Shells keep a history: better set CONCOORD_TOKEN")
    parser.add_argument(
        "-l", "--logger", metavar="HOST:PORT", default="", help="send the log to a 'concoord logdaemon', too"
    )
    parser.add_argument("-d", "--debug", action="store_true", help="log every query")
    parser.set_defaults(run=run)


def run(options: argparse.Namespace) -> int:
    """Publish the addresses until Ctrl-C."""
    if options.type == _UPDATE and not options.master:
        raise ConfigurationError("-t 2 sends the records to another nameserver: say to which, -m HOST:PORT")
    domain = parse_domain(options.domainname)
    address: Address | None = None
    publisher: Publisher
    if options.type == _MASTER:
        publisher = NameServer(domain, options.addr, options.port)
        address = publisher.address
    elif options.type == _UPDATE:
        publisher = Master(domain, options.master, options.key and read_key(options.key))
    else:
        publisher = Route53(domain, options.master)
    found = fetch_ticket(
        options.boot, token=options.token, timeout_s=_FIND_TIMEOUT_S, starting_timeout_s=_START_TIMEOUT_S
    )
    if options.objectname and found.object_name and options.objectname != found.object_name:
        raise ConfigurationError(f"The ensemble at {options.boot} has {found.object_name}, not {options.objectname}.")
    ProcessLog(f"nameserver of {domain}", level="DEBUG" if options.debug else "INFO", log_to=options.logger)
    watch = EnsembleWatch(domain, options.boot, options.token, publisher, address)
    place = address or options.master or "Route 53"
    print(f"{options.domainname} is served at {place}. Ctrl-C ends this.", flush=True)
    try:
        watch.follow(threading.Event())
    finally:
        watch.close()
    return 0


# Records.


def parse_domain(text: str) -> dns.name.Name:
    """Parse a domain. Raises ConfigurationError if it is invalid, or too long to be prefixed with a host's label."""
    try:
        domain = dns.name.from_text(text.strip()).canonicalize()
        _host_name("::", domain)
    except dns.exception.DNSException as error:
        raise ConfigurationError(f"domain {text!r}: {error}") from error
    if domain == dns.name.root:
        raise ConfigurationError(f"domain {text!r}: give a name, such as locks.example.com")
    return domain


def _plain(domain: dns.name.Name) -> str:
    return domain.to_text(omit_final_dot=True)


def _host_name(address: str, domain: dns.name.Name) -> dns.name.Name:
    label = re.sub("[.:]", "-", ipaddress.ip_address(address).exploded)
    return dns.name.from_text(f"ip-{label}", domain)


def _service(domain: dns.name.Name) -> dns.name.Name:
    return dns.name.from_text("_concoord._tcp", domain)


def records_of(
    domain: dns.name.Name, directory: Directory, served: Iterable[Served], nameservers: Iterable[str] = ()
) -> Records:
    """Return the domain's DNS records, except the SOA. ``nameservers`` are the IP addresses for the NS records."""
    records: dict[tuple[dns.name.Name, RdataType], dns.rdataset.Rdataset] = {}

    def add(name: dns.name.Name, kind: RdataType, text: str) -> None:
        rdataset = records.setdefault((name, kind), dns.rdataset.Rdataset(IN, kind, ttl=_TTL_S))
        rdataset.add(dns.rdata.from_text(IN, kind, text))

    def add_address(name: dns.name.Name, address: str) -> None:
        add(name, RdataType.AAAA if ":" in address else RdataType.A, address)

    for host in nameservers:
        add(domain, RdataType.NS, f"{_host_name(host, domain)}")
        add_address(_host_name(host, domain), host)
    for each in served:
        add(_service(domain), RdataType.SRV, f"0 100 {each.port} {_host_name(each.host, domain)}")
        add_address(_host_name(each.host, domain), each.host)
        add_address(domain, each.host)
    view = directory.newest_view()
    add(domain, RdataType.TXT, f'"{_TXT_PREFIX} {"none" if view is None else view.epoch}"')
    for report in directory.members:
        if report.member.role is Role.REGISTRY or (view is not None and view.has(report.member)):
            add(domain, RdataType.TXT, f'"{report.member.role} {report.member.index} {report.address}"')
    return records


# Watching the ensemble.


class Publisher(Protocol):
    """A destination for DNS records: this process's own nameserver, or an external nameserver."""

    def publish(self, records: Records) -> None:
        """Replace the records of the domain. Raises ConcoordError if that fails; the caller may try again."""


class EnsembleWatch:
    """Keeps the DNS records of an ensemble up to date, even after a recovery has replaced the ensemble."""

    def __init__(
        self,
        domain: dns.name.Name,
        where: str,
        token: str | None,
        publisher: Publisher,
        nameserver: Address | None = None,
    ) -> None:
        """Publish the records for the first time. Raises ConcoordError if that fails.

        ``where`` and ``token`` are as for ``proxy.connect``. ``nameserver`` is the address of this process's own
        nameserver, if it has one. That address is added to the NS records. It is also listed in ``Endpoints``, so that
        the domain's other nameservers add it to their NS records.
        """
        self._domain = domain
        self._where = where
        self._token = token
        self._publisher = publisher
        self._connection = connect(where, token=token)
        self._served: list[Served] = []
        self._published: Records = {}
        self._published_at_s = 0.0
        self._own = None if nameserver is None else self._dialable(nameserver.host)
        self._publish()
        self._listing: Listing | None = None
        if nameserver is not None and self._own is not None:
            self._listing = Listing(lambda: self._connection.client, self._own, nameserver.port, domain=str(domain))

    def follow(self, is_ended: threading.Event) -> None:
        """Publish the records whenever they change, until ``is_ended`` is set."""
        fault = ""
        while not is_ended.wait(_LOOK_S):
            try:
                self._publish()
                fault = ""
            except ConcoordError as error:
                if str(error) != fault:
                    logger.warning("the records of %s stay as they are for now: %s", _plain(self._domain), error)
                fault = str(error)

    def close(self) -> None:
        """Remove this process's nameserver from the NS records that the domain's other nameservers publish."""
        if self._listing is not None:
            self._listing.close()

    def _publish(self) -> None:
        records = self._look()
        now_s = time.monotonic()
        if records != self._published or now_s - self._published_at_s > _COMPARE_EVERY_S:
            self._publisher.publish(records)
            self._published = records
            self._published_at_s = now_s

    def _look(self) -> Records:
        """Query the ensemble, and return its current DNS records. Raises ConcoordError if it does not answer."""
        try:
            found = find_endpoints(self._connection.client)
        except ConcoordError:  # Another ensemble may have replaced it.
            places = [self._where, *(str(Address(each.host, each.port)) for each in self._served)]
            self._connection = connect(",".join(places), token=self._token, timeout_s=_CONNECT_TIMEOUT_S)
            found = find_endpoints(self._connection.client)
        # A link-local address, "fe80::1%eth0", is valid on one machine only.
        self._served = [each for each in found if not each.domain and "%" not in each.host]
        nameservers: set[str] = set()
        if self._own is not None:
            nameservers = {self._own, *(each.host for each in found if each.domain == str(self._domain))}
        return records_of(self._domain, self._connection.client.directory, self._served, sorted(nameservers))

    def _dialable(self, host: str) -> str:
        """Return ``host``, or for a wildcard such as 0.0.0.0, the local address that is used to reach the ensemble."""
        if not ipaddress.ip_address(host).is_unspecified:
            return host
        peer = self._connection.client.directory.members[0].address
        with socket.socket(socket.AF_INET6 if ":" in peer.host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect(peer)
            return str(probe.getsockname()[0])


# Answering queries.


class NameServer(Publisher):
    """Answers queries for a domain over UDP and TCP, on a thread of its own."""

    def __init__(self, domain: dns.name.Name, host: str, port: int) -> None:
        """Start listening. Port 0 chooses a free port. Raises ConfigurationError if the address is not available."""
        self._domain = domain
        self._published: Records = {}
        self._records: Records = {}
        self._serial = 0
        self._stream = bind(host, port)
        #: The address that it listens on.
        self.address = Address(*self._stream.getsockname()[:2])
        try:
            self._datagrams = bind(*self.address, socket.SOCK_DGRAM)
        except ConfigurationError:
            self._stream.close()
            raise
        #: Connections, the oldest first.
        self._connections: dict[asyncio.Task[Any], asyncio.Transport] = {}
        self._thread = ServerThread(f"concoord-dns-{self.address.port}", self._serve)

    @override
    def publish(self, records: Records) -> None:
        if records == self._published:
            return
        self._published = records
        self._serial = max(self._serial + 1, int(time.time()))  # The clock makes it rise across restarts too.
        nameserver = records[self._domain, RdataType.NS][0]
        text = f"{nameserver} hostmaster.{self._domain} {self._serial} {_TTL_S} {_TTL_S} 3600 {_TTL_S}"
        soa = dns.rdataset.from_text(IN, RdataType.SOA, _TTL_S, text)
        self._records = {**records, (self._domain, RdataType.SOA): soa}
        endpoints = records.get((_service(self._domain), RdataType.SRV), ())
        logger.info("serial %d of %s: %d endpoints", self._serial, _plain(self._domain), len(endpoints))

    def close(self) -> None:
        """Stop answering, and release the port."""
        self._thread.close()

    def answer(self, request: bytes, peer: object, *, is_datagram: bool) -> bytes:
        """Return the answer to a DNS message, or ``b""`` to send nothing. An answer over TCP begins with its length."""
        try:
            query = dns.message.from_wire(request[:_MAX_QUERY_BYTES], keyring=False, continue_on_error=True)
            response = dns.message.make_response(query, our_payload=_MAX_DATAGRAM_BYTES)
        except dns.exception.DNSException:  # The message has no header, or is itself an answer.
            return b""
        response.set_rcode(self._fill(response, query, is_datagram=is_datagram))
        logger.debug("%s gets\n%s", peer, response)
        if not is_datagram:
            return response.to_wire(max_size=_MAX_STREAM_BYTES, prepend_length=True, prefer_truncation=True)
        return response.to_wire(max_size=max(512, min(query.payload, _MAX_DATAGRAM_BYTES)), prefer_truncation=True)

    def _fill(self, response: dns.message.Message, query: dns.message.Message, *, is_datagram: bool) -> dns.rcode.Rcode:
        """Put the records for a query into a response, and return the response code."""
        if not self._records:
            return dns.rcode.SERVFAIL
        if query.opcode() != dns.opcode.QUERY:
            return dns.rcode.NOTIMP
        if query.edns > 0:
            return dns.rcode.BADVERS
        if query.errors or len(query.question) != 1:
            return dns.rcode.FORMERR
        (question,) = query.question
        name = question.name
        kind = question.rdtype
        is_transfer = kind in (RdataType.AXFR, RdataType.IXFR)
        if is_transfer or question.rdclass not in (IN, ANY) or not name.is_subdomain(self._domain):
            return dns.rcode.REFUSED
        response.flags |= dns.flags.AA
        if kind == RdataType.ANY and is_datagram:  # A large answer would help attacks with forged senders.
            response.flags |= dns.flags.TC
            return dns.rcode.NOERROR
        response.answer = self._rrsets(name, _TYPES if kind == RdataType.ANY else [kind])
        if not response.answer:
            response.authority = self._rrsets(self._domain, [RdataType.SOA])
            is_known = any(each.is_subdomain(name) for each, _ in self._records)
            return dns.rcode.NOERROR if is_known else dns.rcode.NXDOMAIN
        for target in {each.target: None for rrset in response.answer for each in rrset if hasattr(each, "target")}:
            response.additional += self._rrsets(target, [RdataType.A, RdataType.AAAA])
        return dns.rcode.NOERROR

    def _rrsets(self, name: dns.name.Name, kinds: Iterable[RdataType]) -> list[dns.rrset.RRset]:
        found = [self._records.get((name, kind)) for kind in kinds]
        return [dns.rrset.from_rdata_list(name, _TTL_S, list(rdataset)) for rdataset in found if rdataset is not None]

    async def _serve(self, is_closed: asyncio.Event) -> None:
        loop = asyncio.get_running_loop()
        datagrams, _ = await loop.create_datagram_endpoint(lambda: _Datagrams(self), sock=self._datagrams)
        server = await asyncio.start_server(self._converse, sock=self._stream)
        await is_closed.wait()
        server.close()
        datagrams.close()
        for connection in self._connections.values():
            connection.abort()
        await asyncio.gather(*self._connections)

    async def _converse(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the queries of one connection."""
        task = asyncio.current_task()
        assert task is not None
        transport = self._connections[task] = cast(asyncio.Transport, writer.transport)
        for oldest in list(self._connections.values())[:-_MAX_CONNECTIONS]:
            oldest.abort()
        try:
            while request := await asyncio.wait_for(_receive(reader), _IDLE_S):
                if transport.is_closing():  # Aborted, since there were too many.
                    break
                writer.write(self.answer(request, writer.get_extra_info("peername"), is_datagram=False))
                await asyncio.wait_for(writer.drain(), _IDLE_S)
        except (asyncio.IncompleteReadError, asyncio.TimeoutError, OSError) as error:
            logger.debug("a connection ends: %r", error)
        finally:
            del self._connections[task]
            close_within(transport, _IDLE_S)


async def _receive(reader: asyncio.StreamReader) -> bytes:
    """Read one length-prefixed DNS message from a TCP connection."""
    return await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))


class _Datagrams(asyncio.DatagramProtocol):
    def __init__(self, server: NameServer) -> None:
        self._server = server

    @override
    def connection_made(self, transport: Any) -> None:
        self._transport: asyncio.DatagramTransport = transport

    @override
    def datagram_received(self, data: bytes, peer: Any) -> None:
        if response := self._server.answer(data, peer, is_datagram=True):
            self._transport.sendto(response, peer)


# Writing to other nameservers.


class _RemoteZone(Publisher, ABC):
    """Publishes DNS records to an external nameserver. It changes only records that this command manages."""

    def __init__(self, domain: dns.name.Name, place: str) -> None:
        self._domain = domain
        self._place = place

    @override
    def publish(self, records: Records) -> None:
        """Write the ``records`` that the nameserver lacks or has with other values, and delete the obsolete ones.

        Raises ConfigurationError if the domain has A, AAAA or TXT records there, but no TXT with ``_TXT_PREFIX``.
        """
        there = self._read()
        texts = there.get((self._domain, RdataType.TXT), ())
        is_ours = any(text.startswith(_TXT_PREFIX.encode()) for rdata in texts for text in rdata.strings)
        if not is_ours and any(name == self._domain for name, _ in there):
            raise ConfigurationError(
                f"{_plain(self._domain)} has records of somebody else at {self._place}, which would be lost: give -n a "
                f"name of its own, such as locks.{_plain(self._domain)}, or delete its A, AAAA and TXT records."
            )
        changed = {key: rdataset for key, rdataset in records.items() if there.get(key) != rdataset}
        gone = {key: rdataset for key, rdataset in there.items() if key not in records}
        if changed or gone:
            self._write(changed, gone)
            logger.info("%s: %d records written, %d deleted", self._place, len(changed), len(gone))

    def _is_host(self, name: dns.name.Name) -> bool:
        """Return whether this is a name that we give to a host, such as ``ip-192-0-2-1.locks.example``."""
        return name.parent() == self._domain and name.labels[0].startswith(b"ip-")

    @abstractmethod
    def _read(self) -> Records:
        """Fetch the nameserver's current records, but only those with the names and types that this command writes."""

    @abstractmethod
    def _write(self, changed: Records, gone: Records) -> None:
        """Write the ``changed`` records and delete the ``gone`` records. Raises ConcoordError if that fails."""


class Master(_RemoteZone):
    """Publishes DNS records by DNS UPDATE (RFC 2136) to another nameserver, whose zone is or contains the domain."""

    def __init__(self, domain: dns.name.Name, where: str, key: dns.tsig.Key | None = None) -> None:
        """``where`` is the nameserver's "host:port" or host. ``key``, if given, signs all messages to it."""
        super().__init__(domain, where)
        self._address = Address.parse(where, DNS_PORT)
        self._key = key

    def _read(self) -> Records:
        found: dict[tuple[dns.name.Name, RdataType], dns.rdataset.Rdataset] = {}

        def look(name: dns.name.Name, *kinds: RdataType) -> None:
            for kind in kinds:
                answer = self._ask(dns.message.make_query(name, kind))
                rrset = answer.get_rrset(answer.answer, name, IN, kind)
                if rrset is not None:
                    found[name, kind] = rrset.to_rdataset()

        look(self._domain, RdataType.A, RdataType.AAAA, RdataType.TXT)
        look(_service(self._domain), RdataType.SRV)
        for each in found.get((_service(self._domain), RdataType.SRV), ()):
            if self._is_host(each.target):
                look(each.target, RdataType.A, RdataType.AAAA)
        return found

    def _write(self, changed: Records, gone: Records) -> None:
        told = self._ask(dns.message.make_query(self._domain, RdataType.SOA))
        zone = next((rrset.name for rrset in told.answer + told.authority if rrset.rdtype == RdataType.SOA), None)
        if zone is None:
            raise ConfigurationError(f"{self._place} has no zone for {_plain(self._domain)}.")
        update = dns.update.UpdateMessage(zone)
        for name, kind in gone:
            update.delete(name, kind)
        for (name, _), rdataset in changed.items():
            update.replace(name, rdataset)
        self._ask(update)

    def _ask(self, message: dns.message.Message) -> dns.message.Message:
        if self._key is not None:
            message.use_tsig(self._key)
        try:
            host = socket.getaddrinfo(*self._address, type=socket.SOCK_STREAM)[0][4][0]
            response = dns.query.tcp(message, str(host), port=self._address.port, timeout=_IDLE_S)
        except (OSError, dns.exception.DNSException) as error:
            raise ConcoordError(f"{self._place} gives no answer: {str(error) or type(error).__name__}.") from error
        if response.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            raise ConcoordError(
                f"{self._place} answers {dns.rcode.to_text(response.rcode())}: check that it has the zone of "
                f"{_plain(self._domain)}, and lets this machine, or the key, update it."
            )
        return response


def read_key(path: str) -> dns.tsig.Key:
    """Read a TSIG key from a file in the format of ``tsig-keygen``. Raises ConfigurationError if it has no key."""
    try:
        found = _KEY.search(Path(path).read_text(encoding="utf-8"))
        if found is not None:
            return dns.tsig.Key(found["name"], found["secret"], found["algorithm"])
    except (OSError, ValueError, dns.exception.DNSException) as error:
        raise ConfigurationError(f"--key {path}: {error}.") from error
    raise ConfigurationError(f"--key {path}: it has no key as tsig-keygen writes it.")


class Route53(_RemoteZone):
    """A zone at Amazon Route 53, accessed with the credentials that AWS's own tools use."""

    def __init__(self, domain: dns.name.Name, zone: str | None = None) -> None:
        """``zone`` is the hosted zone's id, needed only if several zones fit the domain."""
        super().__init__(domain, "Route 53")
        try:
            boto3 = importlib.import_module("boto3")
        except ImportError as error:
            raise ConfigurationError("Route 53 requires boto3: pip install 'concoord_ray[route53]'") from error
        errors = importlib.import_module("botocore.exceptions")
        self._errors: tuple[type[Exception], ...] = errors.BotoCoreError, errors.ClientError
        self._client = boto3.client("route53")
        self._zone = zone

    @override
    def publish(self, records: Records) -> None:
        try:
            super().publish(records)
        except self._errors as error:
            raise ConcoordError(f"Route 53: {error}") from error

    def _read(self) -> Records:
        if self._zone is None:
            self._zone = self._find_zone()
        found: dict[tuple[dns.name.Name, RdataType], dns.rdataset.Rdataset] = {}
        pages = self._client.get_paginator("list_resource_record_sets")
        # Route 53 lists a domain's subdomains directly after the domain, so the first other name ends the search.
        for page in pages.paginate(HostedZoneId=self._zone, StartRecordName=str(self._domain)):
            for each in page["ResourceRecordSets"]:
                name = dns.name.from_text(each["Name"])
                kind = dns.rdatatype.from_text(each["Type"])
                if not name.is_subdomain(self._domain):
                    return found
                if (name in (self._domain, _service(self._domain)) or self._is_host(name)) and kind in _WRITTEN_TYPES:
                    found[name, kind] = dns.rdataset.Rdataset(IN, kind, ttl=each.get("TTL", 0))
                    for value in each.get("ResourceRecords", ()):  # Aliases have none.
                        found[name, kind].add(dns.rdata.from_text(IN, kind, value["Value"]))
        return found

    def _find_zone(self) -> str:
        pages = self._client.get_paginator("list_hosted_zones").paginate()
        zones = [(dns.name.from_text(zone["Name"]), str(zone["Id"])) for page in pages for zone in page["HostedZones"]]
        fitting = [(name, zone) for name, zone in zones if self._domain.is_subdomain(name)]
        nearest = max((len(name) for name, _ in fitting), default=0)
        found = [zone for name, zone in fitting if len(name) == nearest]
        if len(found) != 1:
            raise ConfigurationError(
                f"Route 53 has {len(found) or 'no'} hosted zones for {_plain(self._domain)}"
                + (f": give the id of one with -m, {' or '.join(found)}" if found else ": create one first.")
            )
        return found[0]

    def _write(self, changed: Records, gone: Records) -> None:
        changes = [("DELETE", *each) for each in gone.items()] + [("UPSERT", *each) for each in changed.items()]
        batch = [
            {
                "Action": action,
                "ResourceRecordSet": {
                    "Name": str(name),
                    "Type": dns.rdatatype.to_text(kind),
                    "TTL": rdataset.ttl,
                    "ResourceRecords": [{"Value": rdata.to_text()} for rdata in rdataset],
                },
            }
            for action, (name, kind), rdataset in changes
        ]
        self._client.change_resource_record_sets(HostedZoneId=self._zone, ChangeBatch={"Changes": batch})
