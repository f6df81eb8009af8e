"""Keep an ensemble's records up to date on an external nameserver, by DNS UPDATE (``-t 2``) or Route 53 (``-t 3``).

Publishing is a reconciliation: ``_read`` fetches the current records, and ``_write`` applies the differences. The
records are the domain's A, AAAA and TXT, its SRV, and the addresses of the SRV targets, which we name like
``ip-192-0-2-1.<domain>`` (``_is_host``). ``_read`` must return no others, since unwanted records are deleted.
"""

from __future__ import annotations

import importlib
import logging
import re
import socket
from abc import ABC, abstractmethod

import dns.exception
import dns.message
import dns.name
import dns.query
import dns.rcode
import dns.rdata
import dns.rdataset
import dns.rdatatype
import dns.tsig
import dns.update
from dns.rdataclass import IN
from dns.rdatatype import RdataType
from typing_extensions import override

from concoord_ray.cli.classic.dns_records import TXT_PREFIX, Publisher, Records, domain_text, service_name
from concoord_ray.errors import ConcoordError, ConfigurationError
from concoord_ray.inputs.paths import local_path
from concoord_ray.protocol.net.handshake import Address

logger = logging.getLogger(__name__)

DNS_PORT = 53
_ANSWER_TIMEOUT_S = 10.0
#: The record types that are written to other nameservers. NS and SOA are left out, since those zones have their own.
_WRITTEN_TYPES = (RdataType.A, RdataType.AAAA, RdataType.SRV, RdataType.TXT)
_KEY = re.compile(
    r"""key\s+"?(?P<name>[^\s"]+)"?\s*\{\s*"""
    r"""algorithm\s+"?(?P<algorithm>[\w.-]+)"?\s*;\s*secret\s+"?(?P<secret>[\w+/=]+)"?\s*;\s*\}"""
)


class _RemoteZone(Publisher, ABC):
    """Publishes DNS records to an external nameserver. It changes only records that this command manages."""

    def __init__(self, domain: dns.name.Name, server_name: str) -> None:
        self._domain = domain
        self._server_name = server_name

    @override
    def publish(self, records: Records) -> None:
        """Write the ``records`` that are missing or different on the nameserver, and delete obsolete records.

        Raises ConfigurationError if the domain has records, but not our marker, a TXT that starts with ``TXT_PREFIX``.
        """
        current = self._read()
        texts = current.get((self._domain, RdataType.TXT), ())
        is_ours = any(text.startswith(TXT_PREFIX.encode()) for rdata in texts for text in rdata.strings)
        if not is_ours and any(name == self._domain for name, _ in current):
            raise ConfigurationError(
                f"{domain_text(self._domain)} has records of somebody else at {self._server_name}, which would be "
                f"lost: give -n a name of its own, such as locks.{domain_text(self._domain)}, or delete its A, AAAA "
                f"and TXT records."
            )
        changed = {key: rdataset for key, rdataset in records.items() if current.get(key) != rdataset}
        gone = {key: rdataset for key, rdataset in current.items() if key not in records}
        if changed or gone:
            self._write(changed, gone)
            logger.info("%s: %d records written, %d deleted", self._server_name, len(changed), len(gone))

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
        """Query the nameserver for the domain's records, its SRV records, and the addresses of our SRV targets."""
        records: dict[tuple[dns.name.Name, RdataType], dns.rdataset.Rdataset] = {}

        def look(name: dns.name.Name, *kinds: RdataType) -> None:
            for kind in kinds:
                answer = self._ask(dns.message.make_query(name, kind))
                rrset = answer.get_rrset(answer.answer, name, IN, kind)
                if rrset is not None:
                    records[name, kind] = rrset.to_rdataset()

        look(self._domain, RdataType.A, RdataType.AAAA, RdataType.TXT)
        look(service_name(self._domain), RdataType.SRV)
        for service in records.get((service_name(self._domain), RdataType.SRV), ()):
            if self._is_host(service.target):  # Only our own "ip-..." names: other targets must not be deleted.
                look(service.target, RdataType.A, RdataType.AAAA)
        return records

    def _write(self, changed: Records, gone: Records) -> None:
        """Find the domain's zone, and apply all changes to it in one DNS UPDATE."""
        soa_answer = self._ask(dns.message.make_query(self._domain, RdataType.SOA))
        zone = next(
            (rrset.name for rrset in soa_answer.answer + soa_answer.authority if rrset.rdtype == RdataType.SOA), None
        )
        if zone is None:
            raise ConfigurationError(f"{self._server_name} has no zone for {domain_text(self._domain)}.")
        update = dns.update.UpdateMessage(zone)
        for name, kind in gone:
            update.delete(name, kind)
        for (name, _), rdataset in changed.items():
            update.replace(name, rdataset)
        self._ask(update)

    def _ask(self, message: dns.message.Message) -> dns.message.Message:
        """Send a message over TCP, signed if there is a key, and return the response. Raises ConcoordError."""
        if self._key is not None:
            message.use_tsig(self._key)
        try:
            host = socket.getaddrinfo(*self._address, type=socket.SOCK_STREAM)[0][4][0]
            response = dns.query.tcp(message, str(host), port=self._address.port, timeout=_ANSWER_TIMEOUT_S)
        except (OSError, EOFError, dns.exception.DNSException) as error:  # EOFError: it has closed the connection.
            raise ConcoordError(
                f"{self._server_name} gives no answer: {str(error) or type(error).__name__}."
            ) from error
        if response.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            raise ConcoordError(
                f"{self._server_name} answers {dns.rcode.to_text(response.rcode())}: check that it has the zone of "
                f"{domain_text(self._domain)}, and lets this machine, or the key, update it."
            )
        return response


def read_key(path: str) -> dns.tsig.Key:
    """Read a TSIG key from a file in the format of ``tsig-keygen``. Raises ConfigurationError if it has no key."""
    try:
        match = _KEY.search(local_path(path, "--key").read_text(encoding="utf-8"))
        if match is not None:
            return dns.tsig.Key(match["name"], match["secret"], match["algorithm"])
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
        """List the hosted zone's current records, keeping only the names and types that this command manages."""
        if self._zone is None:
            self._zone = self._find_zone()
        records: dict[tuple[dns.name.Name, RdataType], dns.rdataset.Rdataset] = {}
        pages = self._client.get_paginator("list_resource_record_sets")
        # Route 53 lists a domain's subdomains directly after the domain, so the first other name ends the search.
        for page in pages.paginate(HostedZoneId=self._zone, StartRecordName=str(self._domain)):
            for record_set in page["ResourceRecordSets"]:
                name = dns.name.from_text(record_set["Name"])
                kind = dns.rdatatype.from_text(record_set["Type"])
                if not name.is_subdomain(self._domain):
                    return records
                is_our_name = name in (self._domain, service_name(self._domain)) or self._is_host(name)
                if is_our_name and kind in _WRITTEN_TYPES:
                    records[name, kind] = dns.rdataset.Rdataset(IN, kind, ttl=record_set.get("TTL", 0))
                    for value in record_set.get("ResourceRecords", ()):  # Alias records have no values.
                        records[name, kind].add(dns.rdata.from_text(IN, kind, value["Value"]))
        return records

    def _find_zone(self) -> str:
        """Return the id of the most specific hosted zone that contains the domain. It must be unique."""
        pages = self._client.get_paginator("list_hosted_zones").paginate()
        zones = [(dns.name.from_text(zone["Name"]), str(zone["Id"])) for page in pages for zone in page["HostedZones"]]
        fitting = [(name, zone) for name, zone in zones if self._domain.is_subdomain(name)]
        nearest = max((len(name) for name, _ in fitting), default=0)
        candidates = [zone for name, zone in fitting if len(name) == nearest]
        if len(candidates) != 1:
            raise ConfigurationError(
                f"Route 53 has {len(candidates) or 'no'} hosted zones for {domain_text(self._domain)}"
                + (f": give the id of one with -m, {' or '.join(candidates)}" if candidates else ": create one first.")
            )
        return candidates[0]

    def _write(self, changed: Records, gone: Records) -> None:
        """Apply all deletions and upserts in one Route 53 change batch."""
        changes = [("DELETE", key, rdataset) for key, rdataset in gone.items()]
        changes += [("UPSERT", key, rdataset) for key, rdataset in changed.items()]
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
