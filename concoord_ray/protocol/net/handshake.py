"""Identities, addresses and the mutual handshake, by which the two ends of a connection prove who they are.

Both sides prove that they know the ensemble's secret, which is never sent. Like h11, this module does no I/O: each side
of a connection has one object, which takes payloads and returns a ``Step``. There are three messages::

    connector -> listener   Hello(identity, nonce)
    listener -> connector   Challenge(identity, nonce, proof)
    connector -> listener   Proof(proof)

The connector sends its first frames right after its proof, as in TLS 1.3. It has verified the listener by then, and the
listener reads no frame before it has verified the proof.

A proof is HMAC-SHA256 under the secret of (label, protocol version, connector's identity, listener's identity,
connector's nonce, listener's nonce, channel binding). The label differs by direction, so a proof cannot be reflected. A
nonce is 32 random bytes for one handshake, so a proof cannot be replayed. The identities keep a proof from being used
for another incarnation. The binding names the TLS connection, and prevents a relay between two TLS connections. Without
TLS the bytes *after* the handshake are neither secret nor authenticated.

Either side may answer ``Refused`` and close. A refusal says only what an unauthenticated peer may know: protocol
version, Python minor version, that the ensemble is another one, or "unauthorized". Error texts are made by the
receiver, never taken from the wire. Messages are MessagePack of fixed types; nothing is unpickled here.
"""

from __future__ import annotations

import hashlib
import hmac
import ipaddress
import re
import secrets
import sys
from enum import Enum
from typing import Annotated, NamedTuple, Protocol, Union

import msgspec

from concoord_ray.errors import ConcoordError, ConfigurationError, OtherVersion, ProtocolViolation, Unauthorized
from concoord_ray.inputs.quoting import quoted
from concoord_ray.paxos.messages import Member, Role

#: The protocol that callers and gateways speak. It does not change, since their messages are only ever extended
#: (``protocol.version_compatibility``).
PROTOCOL_VERSION = 4
#: The protocol between members. Each release has a new version, so members of two releases never mix.
MEMBER_PROTOCOL = 14
#: Part of every proof, so that no other use of the secret can yield one.
_PROOF_DOMAIN = "concoord_ray release"

#: For example "3.11": pickled code and values cannot be exchanged between Python minor versions.
PYTHON_MINOR = f"{sys.version_info.major}.{sys.version_info.minor}"

_MAX_ENSEMBLE_LENGTH = 255
_MAX_PYTHON_LENGTH = 16
_MAX_PORT = 65535


class PeerIdentity(msgspec.Struct, frozen=True):
    """The identity that a process claims. The handshake's proofs cover every field, so no field may be added."""

    ensemble: Annotated[str, msgspec.Meta(min_length=1, max_length=_MAX_ENSEMBLE_LENGTH)]
    member: Member
    python: Annotated[str, msgspec.Meta(max_length=_MAX_PYTHON_LENGTH)] = PYTHON_MINOR
    protocol: int = PROTOCOL_VERSION

    def __str__(self) -> str:
        return f"{self.member} of {self.ensemble!r}"

    def in_connection_from(self, connector: Member) -> PeerIdentity:
        """Return this identity with the protocol of a connection that ``connector`` dials.

        A caller's connections have ``PROTOCOL_VERSION``, and those that a member dials have ``MEMBER_PROTOCOL``.
        """
        is_caller = connector.role in (Role.CLIENT, Role.GATEWAY)
        if is_caller or self.protocol != PROTOCOL_VERSION:
            return self
        return msgspec.structs.replace(self, protocol=MEMBER_PROTOCOL)


def checked_port(port: int) -> int:
    """Return ``port``, or raise ValueError if it is out of range. uvloop would silently take it modulo 65536."""
    if not 0 <= port <= _MAX_PORT:
        raise ValueError(f"port {port} is not between 0 and {_MAX_PORT}")
    return port


class Address(NamedTuple):
    """The host and port at which a listener can be dialed."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @classmethod
    def parse(cls, text: str, default_port: int) -> Address:
        """Parse "host:port", "host", "[::1]:port" or "::1". Raises ConfigurationError for anything else."""
        match = re.fullmatch(_ADDRESS, text.strip())
        if match is not None:
            port = default_port if match["port"] is None else int(match["port"])
            ipv6_host = match["v6"] or match["bare"]
            is_host_valid = not ipv6_host or ip_version(ipv6_host) == 6
            if is_host_valid and port <= _MAX_PORT:
                return cls(ipv6_host or match["host"], port)
        raise ConfigurationError(f"address {quoted(text)}: give host:port, with a port up to {_MAX_PORT}.")


def ip_version(host: str) -> int | None:
    """Return 4 or 6 if ``host`` is an IP address, and None if it is anything else, such as a name."""
    try:
        return ipaddress.ip_address(host).version
    except ValueError:
        return None


#: Compiled at its first use: that takes milliseconds, and most processes never parse an address.
_ADDRESS = (
    r"(?P<bare>[0-9A-Fa-f]*:[0-9A-Fa-f.]*:[0-9A-Fa-f:.]*)"
    r"|(?:\[(?P<v6>[0-9A-Fa-f:.]+)\]|(?P<host>[\w-]{1,63}(?:\.[\w-]{1,63})*\.?))(?::(?P<port>[0-9]{1,5}))?"
)


_NONCE_BYTES = 32
_PROOF_BYTES = hashlib.sha256().digest_size
_LISTENER_LABEL = "concoord_ray listener proof"
_CONNECTOR_LABEL = "concoord_ray connector proof"

Nonce = Annotated[bytes, msgspec.Meta(min_length=_NONCE_BYTES, max_length=_NONCE_BYTES)]
Digest = Annotated[bytes, msgspec.Meta(min_length=_PROOF_BYTES, max_length=_PROOF_BYTES)]


class RefusalReason(str, Enum):
    """The reason why a handshake failed. Only the first four are ever sent to the peer."""

    PROTOCOL = "protocol version"
    PYTHON = "python version"
    ENSEMBLE = "ensemble"
    UNAUTHORIZED = "unauthorized"
    MALFORMED = "malformed"
    OTHER_MEMBER = "other member"
    TIMEOUT = "timeout"
    CROWDED = "too many strangers"
    TLS = "tls"
    LEFT = "left"

    def __str__(self) -> str:
        return self.value


_SENT_REFUSALS = frozenset(
    {RefusalReason.PROTOCOL, RefusalReason.PYTHON, RefusalReason.ENSEMBLE, RefusalReason.UNAUTHORIZED}
)


class WrongMember(ConcoordError):
    """A different member answered at the dialed address. Look up the wanted member's current address."""


class _HandshakeMessage(msgspec.Struct, frozen=True, array_like=True, tag_field="type"):
    """Base of the handshake's messages."""


class Hello(_HandshakeMessage, frozen=True, tag="concoord.hello"):
    """Connector to listener: the connector's identity and nonce."""

    identity: PeerIdentity
    nonce: Nonce


class Challenge(_HandshakeMessage, frozen=True, tag="concoord.challenge"):
    """Listener to connector: the listener's identity and proof, and its nonce."""

    identity: PeerIdentity
    nonce: Nonce
    proof: Digest


class Proof(_HandshakeMessage, frozen=True, tag="concoord.proof"):
    """Connector to listener: the connector's proof."""

    proof: Digest


class Refused(_HandshakeMessage, frozen=True, tag="concoord.refused"):
    """Sent by either side: the handshake is refused, and the connection closes. It carries the sender's versions."""

    reason: RefusalReason
    protocol: int = PROTOCOL_VERSION
    python: str = PYTHON_MINOR


class Step(msgspec.Struct, frozen=True):
    """The result of one received payload. At most one of ``peer`` and ``error`` is set; then the handshake is over."""

    reply: bytes | None = None  # payload to send, also before closing on an error
    peer: PeerIdentity | None = None  # the other side, authenticated
    error: ConcoordError | None = None  # close the connection
    refusal: RefusalReason | None = None  # the kind of the error, for counting


class Handshake(Protocol):
    """Interface of both sides of a handshake."""

    dialed: bool

    def start(self) -> bytes | None:
        """Return the payload to send first, None on the side that waits."""

    def receive(self, payload: bytes) -> Step:
        """Handle one payload from the peer. Invalid input never raises; it is reported in ``Step.error``."""


class _Transcript(msgspec.Struct, frozen=True, array_like=True):
    """The data that a proof covers."""

    connector: PeerIdentity
    listener: PeerIdentity
    connector_nonce: bytes
    listener_nonce: bytes
    binding: bytes


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Union[Hello, Challenge, Proof, Refused]).decode


class ConnectorHandshake:
    """The handshake on the side that dialed."""

    dialed = True

    def __init__(
        self, identity: PeerIdentity, secret: bytes, expected: Member | None = None, binding: bytes = b""
    ) -> None:
        self._identity = identity.in_connection_from(identity.member)
        #: The ``channel_binding`` of the connection. It may be set until the first payload is received.
        self.binding = binding
        self._secret = checked_secret(secret)
        self._expected = expected
        self._nonce = secrets.token_bytes(_NONCE_BYTES)
        self._awaits: type[Challenge] | None = Challenge

    def start(self) -> bytes:
        """Return the Hello."""
        return _encode(Hello(self._identity, self._nonce))

    def receive(self, payload: bytes) -> Step:
        """Verify the listener's ``Challenge`` (versions, identity and proof), and reply with this side's ``Proof``."""
        message = _read(payload, self._awaits)
        self._awaits = None  # A connector receives only one message, so any further payload is an error.
        if isinstance(message, Step):  # The payload was a refusal, or was malformed.
            return message
        assert isinstance(message, Challenge)
        listener = message.identity
        mismatch = _mismatch(self._identity, listener)
        if mismatch is not None:
            return _refuse(mismatch, self._identity, listener.protocol, listener.python)
        transcript = _Transcript(
            connector=self._identity,
            listener=listener,
            connector_nonce=self._nonce,
            listener_nonce=message.nonce,
            binding=self.binding,
        )
        # Check the member before the proof, so that a liveness probe, which has no secret, can tell who listens.
        if self._expected is not None and listener.member != self._expected:
            text = f"dialed {self._expected}, but {listener.member} answered: ask the directory where it is now."
            return Step(error=WrongMember(text), refusal=RefusalReason.OTHER_MEMBER)
        expected_proof = _proof(self._secret, _LISTENER_LABEL, transcript)
        if not hmac.compare_digest(expected_proof, message.proof):
            return _refuse(RefusalReason.UNAUTHORIZED, self._identity, listener.protocol, listener.python)
        return Step(reply=_encode(Proof(_proof(self._secret, _CONNECTOR_LABEL, transcript))), peer=listener)


class ListenerHandshake:
    """The handshake on the side that was dialed."""

    dialed = False

    def __init__(self, identity: PeerIdentity, secret: bytes, binding: bytes = b"") -> None:
        self._identity = identity
        self._binding = binding
        self._secret = checked_secret(secret)
        self._nonce = secrets.token_bytes(_NONCE_BYTES)
        self._awaits: type[Hello] | type[Proof] | None = Hello
        self._transcript: _Transcript | None = None

    def start(self) -> None:
        """Return None: the listener waits for the Hello."""

    def receive(self, payload: bytes) -> Step:
        """Handle a payload from the connector, which must send a ``Hello`` and then a ``Proof``."""
        message = _read(payload, self._awaits)
        self._awaits = None
        if isinstance(message, Step):
            return message
        if isinstance(message, Hello):
            return self._challenge(message)
        assert isinstance(message, Proof)
        assert self._transcript is not None  # a Proof is awaited only after a Hello
        return self._admit(self._transcript, message)

    def _challenge(self, hello: Hello) -> Step:
        """Answer a ``Hello`` with this listener's nonce and proof, or refuse it if versions or ensembles differ."""
        connector = hello.identity
        # Use the protocol version for this kind of peer: it is fixed for clients, and new in each release for members.
        self._identity = self._identity.in_connection_from(connector.member)
        mismatch = _mismatch(self._identity, connector)
        if mismatch is not None:
            return _refuse(mismatch, self._identity, connector.protocol, connector.python)
        self._transcript = _Transcript(
            connector=connector,
            listener=self._identity,
            connector_nonce=hello.nonce,
            listener_nonce=self._nonce,
            binding=self._binding,
        )
        proof = _proof(self._secret, _LISTENER_LABEL, self._transcript)
        self._awaits = Proof
        return Step(reply=_encode(Challenge(self._identity, self._nonce, proof)))

    def _admit(self, transcript: _Transcript, proof: Proof) -> Step:
        connector = transcript.connector
        expected_proof = _proof(self._secret, _CONNECTOR_LABEL, transcript)
        if not hmac.compare_digest(expected_proof, proof.proof):
            return _refuse(RefusalReason.UNAUTHORIZED, self._identity, connector.protocol, connector.python)
        return Step(peer=connector)


def checked_secret(secret: bytes) -> bytes:
    """Return ``secret``, or raise ConfigurationError if it is empty."""
    if not secret:
        raise ConfigurationError("the ensemble's secret is empty: anybody could join. Use secrets.token_bytes(32).")
    return secret


def _proof(secret: bytes, label: str, transcript: _Transcript) -> bytes:
    # MessagePack writes each part with its length, so different tuples never give the same bytes.
    return hmac.digest(secret, _encode((_PROOF_DOMAIN, label, PROTOCOL_VERSION, transcript)), "sha256")


def _mismatch(local: PeerIdentity, peer: PeerIdentity) -> RefusalReason | None:
    """Return which of protocol version, Python version and ensemble differs between two peers, or None if all match."""
    if peer.protocol != local.protocol:
        return RefusalReason.PROTOCOL
    if peer.python != local.python:
        return RefusalReason.PYTHON
    if peer.ensemble != local.ensemble:
        return RefusalReason.ENSEMBLE
    return None


def _read(
    payload: bytes, awaited: type[Hello] | type[Challenge] | type[Proof] | None
) -> Hello | Challenge | Proof | Step:
    """Decode a message of the ``awaited`` type. For any other payload, return a ``Step`` with the error."""
    if awaited is None:
        return _malformed("a payload after the end of the handshake")
    try:
        message = _decode(payload)
    except (ValueError, RecursionError) as cause:  # msgspec's own errors are ValueErrors, as is broken UTF-8
        return _malformed(f"{len(payload)} bytes that are not a handshake message ({cause})")
    if isinstance(message, Refused) and message.reason in _SENT_REFUSALS:  # No correct peer sends the other reasons.
        error = _refusal_error(message.reason, message.protocol, message.python)
        return Step(error=error, refusal=message.reason)
    if not isinstance(message, awaited):
        return _malformed(f"{type(message).__name__} where {awaited.__name__} was expected")
    return message


def _malformed(description: str) -> Step:
    return Step(error=ProtocolViolation(f"handshake: the peer sent {description}."), refusal=RefusalReason.MALFORMED)


def _refuse(reason: RefusalReason, local: PeerIdentity, protocol: int, python: str) -> Step:
    """End the handshake and tell the peer why."""
    refused = _encode(Refused(reason, local.protocol, local.python))
    return Step(reply=refused, error=_refusal_error(reason, protocol, python), refusal=reason)


def _refusal_error(reason: RefusalReason, protocol: int, python: str) -> ConcoordError:
    """Return the error for ``reason``, the same on both sides; ``protocol`` and ``python`` are the peer's."""
    if reason is RefusalReason.PROTOCOL:  # Clients use one protocol version, and members another among themselves.
        return OtherVersion(
            f"the peer speaks protocol version {protocol}, and this process {PROTOCOL_VERSION} as a caller and "
            f"{MEMBER_PROTOCOL} as a member: install the same version of concoord_ray everywhere."
        )
    if reason is RefusalReason.PYTHON:
        return OtherVersion(
            f"the peer runs Python {python[:16]!r}, this process {PYTHON_MINOR}: "  # Truncate the untrusted text.
            "run the same minor version of Python in every process of the ensemble."
        )
    if reason is RefusalReason.ENSEMBLE:
        return ConfigurationError(
            "the peer belongs to another ensemble: the address is out of date or was given for another name."
        )
    return Unauthorized(
        "the two sides do not have the same secret: give this process the secret with which the ensemble was started."
    )
