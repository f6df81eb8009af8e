"""Resolve the address of an ensemble, "host:port" or a domain, to the endpoints where clients can join it."""

from __future__ import annotations

import importlib
import os
from typing import Any

from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.net.handshake import Address, ip_version

DEFAULT_PORT = 14000
_DNS_PORT = 53
#: The variable that names a nameserver, as "host:port", to use instead of this machine's nameservers.
_NAMESERVER_VARIABLE = "CONCOORD_NAMESERVER"


def resolve(part: str) -> list[Address]:
    """Return the endpoint addresses for one "host:port" or domain. Raises OSError if a DNS lookup fails temporarily."""
    address = Address.parse(part, DEFAULT_PORT)
    if part.endswith(f":{address.port}") or part == "localhost" or ip_version(address.host):  # These need no DNS.
        return [address]
    resolver = _resolver(part)
    services = _look_up(resolver, f"_concoord._tcp.{part}", "SRV")
    services.sort(key=lambda service: (service.priority, -service.weight))
    targets = [(service.target.to_text(omit_final_dot=True), service.port) for service in services]
    endpoints = []
    for name, port in targets or [(part, DEFAULT_PORT)]:  # Without SRV records, use the domain's own addresses.
        hosts = [record.address for kind in ("A", "AAAA") for record in _look_up(resolver, name, kind)]
        endpoints += [Address(host, port) for host in hosts or [name]]  # Names without records may be in /etc/hosts.
    return endpoints


def _resolver(domain: str) -> Any:
    """Return a DNS resolver that asks the server in ``CONCOORD_NAMESERVER``, or else this machine's nameservers."""
    try:
        resolver = importlib.import_module("dns.resolver")
    except ImportError as error:
        raise ConfigurationError(
            f"{domain!r} has no port, and looking it up in DNS requires dnspython: pip install 'concoord_ray[dns]', "
            f"or give host:port."
        ) from error
    where = os.environ.get(_NAMESERVER_VARIABLE)
    if not where:
        return resolver  # The module has the same ``resolve`` as a ``Resolver``.
    address = Address.parse(where, _DNS_PORT)
    if not ip_version(address.host):
        raise ConfigurationError(f"{_NAMESERVER_VARIABLE}={where}: give the IP address of a nameserver, and its port.")
    custom = resolver.Resolver(configure=False)
    custom.nameservers = [address.host]
    custom.port = address.port
    return custom


def _look_up(resolver: Any, name: str, kind: str) -> list[Any]:
    """Return the DNS records of type ``kind`` for a name, possibly none. Raises OSError if no nameserver answers."""
    module = importlib.import_module("dns.resolver")
    try:
        return list(resolver.resolve(name, kind))
    except (module.NXDOMAIN, module.NoAnswer):
        return []
    except importlib.import_module("dns.exception").DNSException as error:
        reason = str(error).partition(";")[0]  # Only the first server's reason, since the list may be long.
        raise OSError(f"no nameserver resolves {name}: {reason}") from error
