"""Probe a server without the ensemble's secret: is it a member, and do its TLS settings match this process's?

A connection with wrong TLS settings usually just closes, as if the server had died, and Ray retries it for minutes. So
``check_tls`` is used for Ray's GCS too.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
import ssl
from typing import Any

from concoord_ray.errors import ConfigurationError
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.net.frames import HEADER_BYTES, frame
from concoord_ray.protocol.net.handshake import Address, ConnectorHandshake, PeerIdentity, RefusalReason, ip_version
from concoord_ray.protocol.net.tls import load_tls_contexts

_TIMEOUT_S = 2.0
#: The first byte of a TLS alert, and of a TLS handshake.
_TLS_RECORDS = (b"\x15", b"\x16")
_MAX_BYTES = 4096
#: A probe's handshake uses a wrong secret, so it always fails. These reasons show that a member has answered, and that
#: it may belong to the ensemble.
_REFUSALS_OF_MEMBER = (RefusalReason.UNAUTHORIZED, RefusalReason.PROTOCOL, RefusalReason.PYTHON)


def is_member(address: Address, member: Member, ensemble: str, timeout_s: float) -> bool:
    """Return whether a member answers at ``address`` in time, and does not identify itself as other than ``member``.

    This is a liveness check that needs neither Ray nor the secret, as when a cluster wants to take over from another.
    An open port proves nothing, since a dead member's port may have been reused. So this begins a handshake with a
    random secret, which must fail. A failure over the secret or a version shows that a member is there, while a
    different member or ensemble fails for another reason.
    """
    contexts = load_tls_contexts()
    handshake = ConnectorHandshake(PeerIdentity(ensemble, Member(Role.CLIENT, 0, 0)), secrets.token_bytes(32), member)
    try:
        with (
            socket.create_connection(address, timeout_s) as plain,
            contexts.dialing.wrap_socket(plain) if contexts else plain as connection,
            connection.makefile("rb") as stream,
        ):
            connection.sendall(frame(handshake.start()))
            size_bytes = int.from_bytes(stream.read(HEADER_BYTES), "big")
            if not 0 < size_bytes <= _MAX_BYTES:
                return False
            step = handshake.receive(stream.read(size_bytes))
            return step.refusal in _REFUSALS_OF_MEMBER
    except OSError:
        return False


def check_tls(address: Address, *, is_name_checked: bool = False) -> None:
    """Raise ConfigurationError if the TLS settings of the server and of this process do not match.

    Nothing is raised if the server does not answer. With ``is_name_checked``, the server's certificate must name the
    IPv4 address that is dialed, as Ray demands.
    """
    contexts = load_tls_contexts()
    first = _first_byte(address)  # The first byte of the server's reply to a TLS hello shows whether it speaks TLS.
    if not first:
        return
    if contexts is None:
        if first in _TLS_RECORDS:
            raise ConfigurationError(
                f"{address} uses TLS, and this process does not: set RAY_USE_TLS=1, RAY_TLS_CA_CERT, "
                f"RAY_TLS_SERVER_CERT and RAY_TLS_SERVER_KEY as on the nodes of the cluster."
            )
        return
    if first not in _TLS_RECORDS:
        raise ConfigurationError(f"This process uses TLS, and {address} does not: set RAY_USE_TLS alike on both sides.")
    names = _certified_names(address, contexts.dialing)  # This raises if either side refuses the other's certificate.
    if is_name_checked and names is not None and ip_version(address.host) == 4 and address.host not in names:
        raise ConfigurationError(
            f"The TLS certificate of {address} does not name {address.host}, so Ray refuses it: add that address to "
            f"its subjectAltName."
        )


def _first_byte(address: Address) -> bytes:
    """Send a TLS hello. Return the reply's first byte (empty if none), which shows whether the server uses TLS."""
    hello = ssl.MemoryBIO()
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), hello, server_hostname="probe")
    with contextlib.suppress(ssl.SSLWantReadError):  # Only generate the hello, in memory. No handshake is completed.
        client.do_handshake()
    try:
        with socket.create_connection(address, _TIMEOUT_S) as connection:
            connection.sendall(hello.read())
            return connection.recv(1)
    except OSError:
        return b""


def _certified_names(address: Address, context: ssl.SSLContext) -> set[str] | None:
    """Return the names in the server's certificate, None if the server does not answer.

    Raises ConfigurationError if either side refuses the other's certificate.
    """
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # With 1.3, a client hears of a refusal only after the handshake.
    try:
        with socket.create_connection(address, _TIMEOUT_S) as plain, context.wrap_socket(plain) as connection:
            certificate: Any = connection.getpeercert()
    except ssl.SSLCertVerificationError as error:
        raise ConfigurationError(
            f"The TLS certificate of {address} is refused ({error.verify_message}): it must be valid today, and signed "
            f"by the CA in RAY_TLS_CA_CERT."
        ) from error
    except (ssl.SSLError, ConnectionResetError, BrokenPipeError) as error:
        raise ConfigurationError(
            f"{address} refuses the TLS certificate of this process: RAY_TLS_SERVER_CERT must be valid today, and "
            f"signed by the CA of the cluster."
        ) from error
    except OSError:
        return None
    return {name for _, name in certificate.get("subjectAltName", ())}
