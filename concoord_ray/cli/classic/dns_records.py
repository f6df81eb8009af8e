"""The DNS records that publish an ensemble's addresses. For the domain ``locks.example`` they are::

    _concoord._tcp.locks.example  SRV      the endpoints that serve tickets to proxies; see ``join_ticket``
    locks.example                 A, AAAA  the hosts of the endpoints
    locks.example                 TXT      the view, and each of its members
    locks.example                 NS, SOA  the nameservers, and a serial number that increases with every change
    ip-192-0-2-1.locks.example    A, AAAA  192.0.2.1; SRV and NS records refer to that host by this name

An *endpoint* is a fixed address at which a client fetches its connection details (a *ticket*), and the *view* is the
ensemble's membership, numbered by an *epoch*. Only this package's own nameserver publishes NS and SOA.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Mapping
from typing import Protocol

import dns.exception
import dns.name
import dns.rdata
import dns.rdataset
from dns.rdataclass import IN
from dns.rdatatype import RdataType

from concoord_ray.cli.classic.endpoints import Served
from concoord_ray.errors import ConfigurationError
from concoord_ray.paxos.messages import Role
from concoord_ray.roles.messaging.member_directory import Directory

#: How long resolvers may cache an answer, including the answer that a record does not exist.
TTL_S = 5
#: Prefix of a TXT record that this command writes. It may overwrite a domain's records only if they include this one.
TXT_PREFIX = "concoord view"
Records = Mapping[tuple[dns.name.Name, RdataType], dns.rdataset.Rdataset]


class Publisher(Protocol):
    """A destination for DNS records: this process's own nameserver, or an external nameserver."""

    def publish(self, records: Records) -> None:
        """Replace the records of the domain. Raises ConcoordError if that fails; the caller may retry."""


def parse_domain(text: str) -> dns.name.Name:
    """Parse a domain. Raises ConfigurationError if it is invalid, or too long to be prefixed with a host's label."""
    try:
        domain = dns.name.from_text(text.strip()).canonicalize()
        host_name("::", domain)
    except dns.exception.DNSException as error:
        raise ConfigurationError(f"domain {text!r}: {error}") from error
    if domain == dns.name.root:
        raise ConfigurationError(f"domain {text!r}: give a name, such as locks.example.com")
    return domain


def domain_text(domain: dns.name.Name) -> str:
    """Return a domain as people write it, without the final dot."""
    return domain.to_text(omit_final_dot=True)


def host_name(address: str, domain: dns.name.Name) -> dns.name.Name:
    """Return the name by which SRV and NS records refer to an IP address, such as ``ip-192-0-2-1.locks.example``."""
    label = re.sub("[.:]", "-", ipaddress.ip_address(address).exploded)
    return dns.name.from_text(f"ip-{label}", domain)


def service_name(domain: dns.name.Name) -> dns.name.Name:
    """Return the name of a domain's SRV records."""
    return dns.name.from_text("_concoord._tcp", domain)


def records_of(
    domain: dns.name.Name, directory: Directory, served: Iterable[Served], nameservers: Iterable[str] = ()
) -> Records:
    """Return the domain's DNS records, except the SOA.

    ``directory`` describes the members, ``served`` lists the endpoints, and ``nameservers`` the IP addresses for NS.
    """
    records: dict[tuple[dns.name.Name, RdataType], dns.rdataset.Rdataset] = {}

    def add(name: dns.name.Name, kind: RdataType, text: str) -> None:
        rdataset = records.setdefault((name, kind), dns.rdataset.Rdataset(IN, kind, ttl=TTL_S))
        rdataset.add(dns.rdata.from_text(IN, kind, text))

    def add_address(name: dns.name.Name, address: str) -> None:
        add(name, RdataType.AAAA if ":" in address else RdataType.A, address)

    for host in nameservers:
        add(domain, RdataType.NS, f"{host_name(host, domain)}")
        add_address(host_name(host, domain), host)
    for endpoint in served:
        add(service_name(domain), RdataType.SRV, f"0 100 {endpoint.port} {host_name(endpoint.host, domain)}")
        add_address(host_name(endpoint.host, domain), endpoint.host)
        add_address(domain, endpoint.host)
    view = directory.newest_view()
    add(domain, RdataType.TXT, f'"{TXT_PREFIX} {"none" if view is None else view.epoch}"')
    for report in directory.members:
        # Registries, the members that provide discovery, are never in a view. List other members only from the view.
        if report.member.role is Role.REGISTRY or (view is not None and view.has(report.member)):
            add(domain, RdataType.TXT, f'"{report.member.role} {report.member.index} {report.address}"')
    return records
