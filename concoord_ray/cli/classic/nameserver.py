"""``concoord nameserver``: publish an ensemble's addresses by DNS, so that proxies need only a domain. Needs no Ray.

An ``EnsembleWatch`` polls the ensemble once a second, and passes changed records (``dns_records``) to a ``Publisher``,
which either answers DNS queries itself (``dns_server``) or updates an external nameserver (``dns_updates``). A *proxy*
is a client without Ray. It joins the ensemble through an *endpoint*, a fixed address in the ``Endpoints`` list.
"""

from __future__ import annotations

import argparse
import ipaddress
import logging
import socket
import threading
import time
from typing import Any

import dns.name

from concoord_ray.cli.classic.dns_records import Publisher, Records, domain_text, parse_domain, records_of
from concoord_ray.cli.classic.dns_server import NameServer
from concoord_ray.cli.classic.dns_updates import Master, Route53, read_key
from concoord_ray.cli.classic.endpoints import Listing, Served, find_endpoints
from concoord_ray.cli.classic.join_ticket import fetch_ticket
from concoord_ray.cli.classic.proxy_session import connect
from concoord_ray.errors import ConcoordError, ConfigurationError
from concoord_ray.logs import ProcessLog
from concoord_ray.protocol.net.handshake import Address

logger = logging.getLogger(__name__)

#: Timeouts for finding the ensemble at the address of ``-b``. The first applies while nothing answers there, the second
#: once an endpoint has answered that the ensemble is starting.
_FIND_TIMEOUT_S = 8.0
_START_TIMEOUT_S = 180.0
# The values of ``-t``.
_ANSWER_QUERIES = 1
_DNS_UPDATE = 2
_ROUTE53 = 3

_POLL_INTERVAL_S = 1.0
#: Timeout for reconnecting when the ensemble does not reply. A recovery may have replaced it.
_CONNECT_TIMEOUT_S = 5.0
#: How often the records on another nameserver are checked and corrected, even if the ensemble has not changed.
_COMPARE_EVERY_S = 300.0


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
        choices=(_ANSWER_QUERIES, _DNS_UPDATE, _ROUTE53),
        default=_ANSWER_QUERIES,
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
    """Set up the publisher that ``-t`` selects, find the ensemble, and publish its addresses until Ctrl-C."""
    if options.type == _DNS_UPDATE and not options.master:
        raise ConfigurationError("-t 2 sends the records to another nameserver: say to which, -m HOST:PORT")
    domain = parse_domain(options.domainname)
    address: Address | None = None
    publisher: Publisher
    if options.type == _ANSWER_QUERIES:
        publisher = NameServer(domain, options.addr, options.port)
        address = publisher.address
    elif options.type == _DNS_UPDATE:
        publisher = Master(domain, options.master, options.key and read_key(options.key))
    else:
        publisher = Route53(domain, options.master)
    # A ticket holds a client's connection details. Here it only shows that the ensemble is up, and names its object.
    ticket = fetch_ticket(
        options.boot, token=options.token, timeout_s=_FIND_TIMEOUT_S, starting_timeout_s=_START_TIMEOUT_S
    )
    if options.objectname and ticket.object_name and options.objectname != ticket.object_name:
        raise ConfigurationError(f"The ensemble at {options.boot} has {ticket.object_name}, not {options.objectname}.")
    # This sets up the process's logging.
    ProcessLog(f"nameserver of {domain}", level="DEBUG" if options.debug else "INFO", log_to=options.logger)
    watch = EnsembleWatch(domain, options.boot, options.token, publisher, address)
    location = address or options.master or "Route 53"
    print(f"{options.domainname} is served at {location}. Ctrl-C ends this.", flush=True)
    try:
        watch.follow(threading.Event())  # The event is never set, so this polls until Ctrl-C.
    finally:
        watch.close()
    return 0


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

        ``where`` is an endpoint's address, and ``token`` the security token. ``nameserver`` is the address of this
        process's own nameserver, if it has one. That address is added to the NS records. It is also listed in
        ``Endpoints``, so that the domain's other nameservers add it to their NS records.
        """
        self._domain = domain
        self._where = where
        self._token = token
        self._publisher = publisher
        self._connection = connect(where, token=token)
        self._served: list[Served] = []  # The endpoints last seen, which are fallbacks for reconnecting.
        self._published: Records = {}
        self._published_at_s = 0.0  # Unchanged records are republished now and then, to undo external edits.
        # The IP address for our NS record. A wildcard such as 0.0.0.0 is replaced by an address that clients can dial.
        self._local_host = None if nameserver is None else self._dialable(nameserver.host)
        self._publish()
        self._listing: Listing | None = None
        if nameserver is not None and self._local_host is not None:
            self._listing = Listing(
                lambda: self._connection.client, self._local_host, nameserver.port, domain=str(domain)
            )

    def follow(self, is_ended: threading.Event) -> None:
        """Publish the records whenever they change, until ``is_ended`` is set."""
        fault = ""
        while not is_ended.wait(_POLL_INTERVAL_S):
            try:
                self._publish()
                fault = ""
            except ConcoordError as error:
                if str(error) != fault:
                    logger.warning("the records of %s stay as they are for now: %s", domain_text(self._domain), error)
                fault = str(error)

    def close(self) -> None:
        """Remove this process's nameserver from the NS records that the domain's other nameservers publish."""
        if self._listing is not None:
            self._listing.close()

    def _publish(self) -> None:
        records = self._query_records()
        now_s = time.monotonic()
        if records != self._published or now_s - self._published_at_s > _COMPARE_EVERY_S:
            self._publisher.publish(records)
            self._published = records
            self._published_at_s = now_s

    def _query_records(self) -> Records:
        """Query the ensemble, reconnecting if needed, and return its current DNS records. Raises ConcoordError."""
        try:
            listed = find_endpoints(self._connection.client)
        except ConcoordError:  # A recovery may have replaced the ensemble. Try all known endpoints.
            addresses = [self._where, *(str(Address(entry.host, entry.port)) for entry in self._served)]
            self._connection = connect(",".join(addresses), token=self._token, timeout_s=_CONNECT_TIMEOUT_S)
            listed = find_endpoints(self._connection.client)
        # Entries with a domain are nameservers. A link-local address, "fe80::1%eth0", is valid on one machine only.
        self._served = [entry for entry in listed if not entry.domain and "%" not in entry.host]
        nameservers: set[str] = set()
        if self._local_host is not None:  # Only our own nameserver publishes NS records.
            nameservers = {self._local_host, *(entry.host for entry in listed if entry.domain == str(self._domain))}
        return records_of(self._domain, self._connection.client.directory, self._served, sorted(nameservers))

    def _dialable(self, host: str) -> str:
        """Return ``host``, or for a wildcard such as 0.0.0.0, the local address that is used to reach the ensemble."""
        if not ipaddress.ip_address(host).is_unspecified:
            return host
        peer = self._connection.client.directory.members[0].address
        with socket.socket(socket.AF_INET6 if ":" in peer.host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect(peer)
            return str(probe.getsockname()[0])
