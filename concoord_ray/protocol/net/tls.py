"""TLS with Ray's own certificates, where ``RAY_USE_TLS`` asks for it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
from typing import Any, NamedTuple

from concoord_ray.errors import ConfigurationError

_CERT = "RAY_TLS_SERVER_CERT"
_KEY = "RAY_TLS_SERVER_KEY"
_CA = "RAY_TLS_CA_CERT"


class TlsContexts(NamedTuple):
    """A process's TLS settings, for the two sides of a connection."""

    listening: ssl.SSLContext
    dialing: ssl.SSLContext


def load_tls_contexts() -> TlsContexts | None:
    """Return TLS contexts for listening and for dialing, from Ray's TLS variables. None unless ``RAY_USE_TLS`` is set.

    Raises ConfigurationError if TLS is asked for but a file is not named, missing or invalid.

    Each side presents Ray's own certificate (``RAY_TLS_SERVER_CERT``, ``RAY_TLS_SERVER_KEY``), and accepts any
    certificate that the CA in ``RAY_TLS_CA_CERT`` has signed.

    Deliberate deviation: host names are not checked. Members move between nodes, and certificates made for Ray often do
    not name the dialed address (Ray's own test certificates carry IP addresses as DNS names). Checking host names would
    stop a relay that has another certificate of the same CA. The handshake stops such a relay instead: its proofs cover
    the TLS connection (``channel_binding``), which differs on the two sides of a relay.
    """
    if os.environ.get("RAY_USE_TLS", "0").lower() not in ("1", "true"):
        return None
    for name in (_CERT, _KEY, _CA):
        path = os.environ.get(name, "")
        if not path:
            raise ConfigurationError(f"RAY_USE_TLS is set but {name} is not: set it to the path of a PEM file.")
        if not os.access(path, os.R_OK):
            raise ConfigurationError(
                f"RAY_USE_TLS is set but {name}={path!r} cannot be read: check the path and its permissions."
            )
    return TlsContexts(listening=_context(ssl.PROTOCOL_TLS_SERVER), dialing=_context(ssl.PROTOCOL_TLS_CLIENT))


def validities(listening: ssl.SSLContext, dialing: ssl.SSLContext) -> tuple[tuple[int, int], ...]:
    """Return the validity periods, in Unix time, of the contexts' certificate and of its CA's newest certificate.

    The status uses them to warn before expiry. ``ssl`` exposes only a peer's certificate, so the two contexts run a
    handshake in memory. The result is empty if that fails: real connections then fail too, and report the reason.
    """
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = dialing.wrap_bio(incoming=to_client, outgoing=to_server)
    server = listening.wrap_bio(incoming=to_server, outgoing=to_client, server_side=True)
    with contextlib.suppress(ssl.SSLError, ValueError):
        for side in (client, server) * 3:  # Three round trips are enough for TLS 1.2 and 1.3.
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
        certificate: Any = client.getpeercert()
        issuers = [_validity(ca) for ca in dialing.get_ca_certs() if ca["subject"] == certificate["issuer"]]
        issuers.sort(key=lambda validity: validity[1])  # By expiry: a renewed CA may be listed beside its old version.
        return _validity(certificate), *issuers[-1:]
    return ()


def _validity(certificate: Any) -> tuple[int, int]:
    return ssl.cert_time_to_seconds(certificate["notBefore"]), ssl.cert_time_to_seconds(certificate["notAfter"])


def channel_binding(transport: asyncio.BaseTransport) -> bytes:
    """Return bytes that only the two ends of one TLS connection share; empty without TLS.

    These bytes are the TLS client's Finished message (RFC 5929's tls-unique). RFC 8446 leaves that undefined for TLS
    1.3 because of resumed and re-authenticated connections; ours are neither.
    """
    tls = transport.get_extra_info("ssl_object")
    return b"" if tls is None else tls.get_channel_binding("tls-unique") or b""


def _context(purpose: int) -> ssl.SSLContext:
    """Return a mutual-TLS context for one side of a connection, from the files that Ray's TLS variables name."""
    context = ssl.SSLContext(purpose)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.check_hostname = False  # Members move between nodes, and Ray's certificates often omit their addresses.
    context.verify_mode = ssl.CERT_REQUIRED
    if purpose == ssl.PROTOCOL_TLS_SERVER:
        # No session tickets: no connection is resumed. Also, the handler that forwards log records (module ``logs``)
        # treats any incoming data, which would include a ticket, as a sign that its receiver has closed.
        context.num_tickets = 0
    try:
        context.load_cert_chain(os.environ[_CERT], os.environ[_KEY])
    except OSError as error:  # ssl.SSLError is one
        raise ConfigurationError(
            f"{_CERT}={os.environ[_CERT]!r} and {_KEY}={os.environ[_KEY]!r} are not a certificate and its key: {error}."
        ) from error
    try:
        context.load_verify_locations(os.environ[_CA])
    except OSError as error:
        raise ConfigurationError(f"{_CA}={os.environ[_CA]!r} holds no CA certificate: {error}.") from error
    return context
