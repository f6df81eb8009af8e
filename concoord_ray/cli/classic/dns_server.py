"""An authoritative DNS server for an ensemble's domain, over UDP and TCP: ``concoord nameserver -t 1``."""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections.abc import Iterable
from functools import partial
from typing import Any, cast

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdataset
import dns.rrset
from dns.rdataclass import ANY, IN
from dns.rdatatype import RdataType
from typing_extensions import override

from concoord_ray.cli.classic.datagrams import answer_next, record_destinations
from concoord_ray.cli.classic.dns_records import TTL_S, Publisher, Records, domain_text, service_name
from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.protocol.net.sockets import ServerThread, bind, close_within

logger = logging.getLogger(__name__)

#: The largest datagram that no network fragments (DNS flag day 2020).
_MAX_DATAGRAM_BYTES = 1232
#: Only this many bytes of a query are parsed, which limits the time spent on it. No valid query is longer.
_MAX_QUERY_BYTES = 512
_MAX_STREAM_BYTES = 65535
_MAX_CONNECTIONS = 200
#: Timeout of a connection that is idle, or whose peer does not read.
_IDLE_S = 10.0
_TYPES = (RdataType.SOA, RdataType.NS, RdataType.A, RdataType.AAAA, RdataType.SRV, RdataType.TXT)


class NameServer(Publisher):
    """Answers queries for a domain over UDP and TCP, on a dedicated thread."""

    def __init__(self, domain: dns.name.Name, host: str, port: int) -> None:
        """Start listening. Port 0 chooses a free port. Raises ConfigurationError if the address is not available."""
        self._domain = domain
        self._published: Records = {}  # The records that ``publish`` was last given.
        self._records: Records = {}  # The same with the SOA record. Queries are answered from these.
        self._serial = 0  # The SOA's serial number.
        self._stream = bind(host, port)  # TCP. UDP must then get the same port.
        #: The listening address.
        self.address = Address(*self._stream.getsockname()[:2])
        try:
            self._datagrams = bind(*self.address, socket.SOCK_DGRAM)
        except ConfigurationError:
            self._stream.close()
            raise
        record_destinations(self._datagrams)
        #: The TCP connections by their handler tasks, the oldest first, which is the order of eviction.
        self._connections: dict[asyncio.Task[Any], asyncio.Transport] = {}
        self._thread = ServerThread(f"concoord-dns-{self.address.port}", self._serve)

    @override
    def publish(self, records: Records) -> None:
        if records == self._published:
            return
        self._published = records
        self._serial = max(self._serial + 1, int(time.time()))  # The clock makes it increase across restarts too.
        nameserver = records[self._domain, RdataType.NS][0]
        text = f"{nameserver} hostmaster.{self._domain} {self._serial} {TTL_S} {TTL_S} 3600 {TTL_S}"
        soa = dns.rdataset.from_text(IN, RdataType.SOA, TTL_S, text)
        self._records = {**records, (self._domain, RdataType.SOA): soa}
        endpoints = records.get((service_name(self._domain), RdataType.SRV), ())
        logger.info("serial %d of %s: %d endpoints", self._serial, domain_text(self._domain), len(endpoints))

    def close(self) -> None:
        """Stop answering, and release the port."""
        self._thread.close()

    def answer(self, request: bytes, peer: object, *, is_datagram: bool) -> bytes:
        """Return the answer to a DNS message, or ``b""`` to send nothing. An answer over TCP begins with its length."""
        try:
            # TSIG signatures are ignored. A malformed query is parsed as far as possible, so that it can get a FORMERR.
            query = dns.message.from_wire(request[:_MAX_QUERY_BYTES], keyring=False, continue_on_error=True)
            response = dns.message.make_response(query, our_payload=_MAX_DATAGRAM_BYTES)
        except dns.exception.DNSException:  # The message has no header, or is itself an answer.
            return b""
        response.set_rcode(self._fill(response, query, is_datagram=is_datagram))
        logger.debug("%s gets\n%s", peer, response)
        if not is_datagram:
            return response.to_wire(max_size=_MAX_STREAM_BYTES, prepend_length=True, prefer_truncation=True)
        # A UDP answer must fit the size that the client advertises by EDNS, or else the classic limit of 512 bytes.
        return response.to_wire(max_size=max(512, min(query.payload, _MAX_DATAGRAM_BYTES)), prefer_truncation=True)

    def _fill(self, response: dns.message.Message, query: dns.message.Message, *, is_datagram: bool) -> dns.rcode.Rcode:
        """Put the records for a query into a response, and return the response code."""
        if not self._records:  # Nothing has been published yet.
            return dns.rcode.SERVFAIL
        if query.opcode() != dns.opcode.QUERY:
            return dns.rcode.NOTIMP
        if query.edns > 0:  # Only EDNS version 0 is supported.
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
        if kind == RdataType.ANY and is_datagram:  # A large UDP answer would enable amplification attacks.
            response.flags |= dns.flags.TC  # "Truncated": the client retries over TCP.
            return dns.rcode.NOERROR
        return self._add_records(response, name, _TYPES if kind == RdataType.ANY else [kind])

    def _add_records(
        self, response: dns.message.Message, name: dns.name.Name, kinds: Iterable[RdataType]
    ) -> dns.rcode.Rcode:
        """Put a name's records of these kinds into a response, with the addresses of the hosts that they refer to."""
        response.answer = self._rrsets(name, kinds)
        if not response.answer:
            response.authority = self._rrsets(self._domain, [RdataType.SOA])  # For negative caching.
            # NXDOMAIN would also deny all names below this one, and ``_tcp`` has the SRV records below it (RFC 8020).
            is_known = any(known.is_subdomain(name) for known, _ in self._records)
            return dns.rcode.NOERROR if is_known else dns.rcode.NXDOMAIN
        targets = [rdata.target for rrset in response.answer for rdata in rrset if hasattr(rdata, "target")]
        for target in dict.fromkeys(targets):
            response.additional += self._rrsets(target, [RdataType.A, RdataType.AAAA])
        return dns.rcode.NOERROR

    def _rrsets(self, name: dns.name.Name, kinds: Iterable[RdataType]) -> list[dns.rrset.RRset]:
        rdatasets = [self._records.get((name, kind)) for kind in kinds]
        return [
            dns.rrset.from_rdata_list(name, TTL_S, list(rdataset)) for rdataset in rdatasets if rdataset is not None
        ]

    async def _serve(self, is_closed: asyncio.Event) -> None:
        loop = asyncio.get_running_loop()
        loop.add_reader(self._datagrams, answer_next, self._datagrams, partial(self.answer, is_datagram=True))
        server = await asyncio.start_server(self._serve_connection, sock=self._stream)
        await is_closed.wait()
        server.close()
        loop.remove_reader(self._datagrams)
        self._datagrams.close()
        for connection in self._connections.values():
            connection.abort()
        await asyncio.gather(*self._connections)

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the queries of one TCP connection until it is idle. Evict the oldest connections over the limit."""
        task = asyncio.current_task()
        assert task is not None
        transport = self._connections[task] = cast(asyncio.Transport, writer.transport)
        for oldest in list(self._connections.values())[:-_MAX_CONNECTIONS]:
            oldest.abort()
        try:
            while request := await asyncio.wait_for(_receive(reader), _IDLE_S):
                if transport.is_closing():  # It was evicted because there were too many connections.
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
