"""Client bootstrap: a *ticket* holds all that a process needs to connect to an ensemble, and an *endpoint* serves it.

An endpoint has a well-known address: the ``-a`` and ``-p`` of a ``concoord replica`` or ``concoord acceptor`` process.
It carries no calls: with a ticket, a client talks to the leader directly.

Both sides prove that they know the **security token**, by the handshake that members use (``net.handshake``); the
token is never sent. The ticket contains the ensemble's secret, so it is encrypted (XChaCha20-Poly1305) with a key
derived from the token. An eavesdropper can test guesses at the token offline, so the token must be long and random.
Anyone who has the token can run code in the members, since they unpickle arguments.

The token comes from the argument ``token``, or else from ``CONCOORD_TOKEN``, or else from ``~/.concoord/token``.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import hmac
import logging
import os
import random
import re
import secrets
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated, Any, NoReturn

import msgspec
from Cryptodome.Cipher import ChaCha20_Poly1305
from typing_extensions import override

from concoord_ray.cli.classic.addresses import resolve
from concoord_ray.cli.classic.private_files import token_file, users_token
from concoord_ray.errors import (
    CallTimeout,
    ConcoordError,
    ConfigurationError,
    ProtocolViolation,
    Unauthorized,
)
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.protocol.net.blocking_connection import BlockingConnection
from concoord_ray.protocol.net.connection import HANDSHAKE_TIMEOUT_S, Connection, Handler
from concoord_ray.protocol.net.frames import Payload
from concoord_ray.protocol.net.handshake import Address, ConnectorHandshake, PeerIdentity
from concoord_ray.protocol.net.listener import Listener
from concoord_ray.protocol.net.probe import check_tls
from concoord_ray.protocol.net.sockets import ServerThread, bind
from concoord_ray.protocol.net.tls import load_tls_contexts
from concoord_ray.roles.messaging.member_directory import Boot, Directory

logger = logging.getLogger(__name__)

#: Default time to wait for an ensemble that does not answer or is not ready.
DEFAULT_TIMEOUT_S = 60.0

TOKEN_VARIABLE = "CONCOORD_TOKEN"
#: Timeout for one address.
_ATTEMPT_S = 3.0
#: The bounds of the exponential backoff between rounds over all addresses.
_SHORTEST_PAUSE_S = 0.05
_LONGEST_PAUSE_S = 1.0
#: If ``fetch_ticket`` has no ticket after this long, it logs a warning with the reason.
_SILENT_S = 2.0
#: Rounds of key derivation, which make each guess at a token cost some 50 ms.
_KEY_ROUNDS = 100_000
_NONCE_BYTES = 24
_MAX_FRAME_BYTES = 16 << 20
#: Stands in for the ensemble's id in the handshake, since the client does not know that id yet.
_PURPOSE = "a ticket"

Nonce = Annotated[bytes, msgspec.Meta(min_length=_NONCE_BYTES, max_length=_NONCE_BYTES)]

_encode = msgspec.msgpack.Encoder().encode


class Ticket(msgspec.Struct, frozen=True):
    """Everything that a process needs to become a client of an ensemble, including the ensemble's secret."""

    #: The configuration of a client.
    boot: Boot
    #: The members that the endpoint knows of.
    directory: Directory
    #: The name of the object that proxies at this endpoint call by default, empty for none.
    object_name: str = ""
    #: The description of that object, None if it does not exist yet.
    object: ObjectInfo | None = None
    #: The address of the members' Ray cluster, in the form that ``ray.init`` accepts.
    ray_address: str = ""


class _Ask(msgspec.Struct, frozen=True, array_like=True):
    """A client's request for a ``Ticket``, sent to the endpoint after the handshake."""

    nonce: Nonce


class _Sealed(msgspec.Struct, frozen=True, array_like=True):
    """Endpoint to client: an encrypted ``_TicketReply``, and its authentication tag (``proof``)."""

    nonce: Nonce
    data: bytes
    proof: bytes


class _TicketReply(msgspec.Struct, frozen=True, array_like=True):
    ticket: Ticket | None
    #: Reason why there is no ticket yet.
    reason: str = ""


class _NotReady(ConcoordError):
    """The endpoint has no ticket yet."""


_decode_ask = msgspec.msgpack.Decoder(_Ask).decode
_decode_sealed = msgspec.msgpack.Decoder(_Sealed).decode
_decode_answer = msgspec.msgpack.Decoder(_TicketReply).decode


# The token.


@dataclass(frozen=True, slots=True)
class Token:
    """The key derived from a security token. Its repr hides the key, so that no traceback can show it."""

    key: bytes = field(repr=False)

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"A security token is not pickled: set {TOKEN_VARIABLE} where it is needed.")


def known_token(token: str | Token | None) -> Token:
    """Return the ``Token`` for ``token``, or else for ``CONCOORD_TOKEN``, or else for the user's token file.

    Raises ConfigurationError if ``token`` is not a string or ``Token``, or if the file is needed and unusable.
    """
    if isinstance(token, Token):
        return token
    text = token or os.environ.get(TOKEN_VARIABLE) or users_token()
    return Token(_derive_key(_checked_string("security token", text)))


def _checked_string(name: str, value: Any) -> str:
    if not isinstance(value, str):
        raise ConfigurationError(f"The {name} must be a string, not {type(value).__name__}.")
    return value


@functools.lru_cache(maxsize=16)
def _derive_key(token: str) -> bytes:
    """Derive the handshake's secret from a security token. This is slow on purpose, to make guessing expensive."""
    return hashlib.pbkdf2_hmac("sha256", token.encode(errors="surrogatepass"), b"concoord_ray ticket", _KEY_ROUNDS)


def _cipher(key: bytes, client_nonce: bytes, nonce: bytes) -> ChaCha20_Poly1305.ChaCha20Poly1305Cipher:
    """Return the cipher for one reply. It authenticates ``client_nonce``, which prevents replay attacks."""
    cipher = ChaCha20_Poly1305.new(key=hmac.digest(key, b"ticket encryption", "sha256"), nonce=nonce)
    cipher.update(client_nonce)
    return cipher


def _identity() -> PeerIdentity:
    return PeerIdentity(_PURPOSE, Member(Role.CLIENT, 0, secrets.randbits(63)))


# The endpoint.


class Endpoint(Handler):
    """Serves ``Ticket``s at an address. It has its own thread, so clients cannot hold up the rest of the process."""

    def __init__(
        self, host: str, port: int, make_ticket: Callable[[], Ticket], *, token: str | Token | None = None
    ) -> None:
        """Start listening. Port 0 chooses a free port.

        ``make_ticket`` is called on the endpoint's thread for each client, so it must be quick. While it raises a
        ConcoordError, clients retry, and report that error if they time out. ``token`` is the security token.

        Raises ConfigurationError if the address is not available, or if the token or the TLS settings are unusable.
        """
        self._make_ticket = make_ticket
        self._key = known_token(token).key
        tls = load_tls_contexts()
        # The listener runs the handshake, and then passes each authenticated request to ``self.received``.
        self._listener = Listener(_identity(), self._key, _MAX_FRAME_BYTES, self, tls=tls.listening if tls else None)
        self._socket = bind(host, port)
        self.address: tuple[str, int] = Address(*self._socket.getsockname()[:2])
        self._thread = ServerThread(f"concoord-endpoint-{port}", self._serve)

    def close(self) -> None:
        """Stop serving. The port is free when this returns. Safe to call again."""
        self._thread.close()

    async def _serve(self, is_closed: asyncio.Event) -> None:
        self._listener.accept_on(self._socket)
        await is_closed.wait()
        await self._listener.close()

    @override
    def opened(self, connection: Connection) -> None:
        """Close the connection unless the client sends its request within ``HANDSHAKE_TIMEOUT_S``."""
        asyncio.get_running_loop().call_later(HANDSHAKE_TIMEOUT_S, connection.close)

    @override
    def received(self, connection: Connection, payloads: list[Payload]) -> None:
        """Reply with the encrypted ticket, or why there is none, and close. The client's nonce prevents replays."""
        try:
            client_nonce = _decode_ask(payloads[0] if isinstance(payloads[0], bytes) else b"").nonce
        except ValueError as error:  # msgspec's errors are ValueErrors.
            logger.warning("an endpoint received an invalid request: %s", error)
            connection.close()
            return
        nonce = secrets.token_bytes(_NONCE_BYTES)
        data, proof = _cipher(self._key, client_nonce, nonce).encrypt_and_digest(_encode(self._answer()))
        connection.send(_encode(_Sealed(nonce, data, proof)))
        connection.close()

    @override
    def closed(self, connection: Connection) -> None:
        pass

    def _answer(self) -> _TicketReply:
        try:
            return _TicketReply(self._make_ticket())
        except ConcoordError as error:
            return _TicketReply(None, str(error))
        except Exception as error:  # Ray may raise anything while its GCS is unavailable.
            logger.warning("there is no ticket: %r", error)
            return _TicketReply(None, f"{type(error).__name__}: {error}")


# The client.


def fetch_ticket(
    where: str,
    *,
    token: str | Token | None = None,
    timeout_s: float = DEFAULT_TIMEOUT_S,
    starting_timeout_s: float = 0.0,
) -> Ticket:
    """Fetch a ``Ticket``, which a client needs to connect, from the first address in ``where`` that serves one.

    ``where`` is "host:port", or several of them separated by commas, or a domain. The SRV records of
    ``_concoord._tcp.<domain>`` name its endpoints; without any, its address (A, AAAA) is used with port 14000.
    To query another nameserver than this machine's, set ``CONCOORD_NAMESERVER`` ("address:port").

    Retries for ``timeout_s`` while no ensemble answers or is ready, then raises CallTimeout with the reason. If an
    endpoint answers that it is not ready, the limit becomes the longer of ``timeout_s`` and ``starting_timeout_s``.

    Raises Unauthorized at once for a wrong token (``known_token`` has the default), and ConfigurationError for an
    invalid address, for wrong TLS settings, or if something other than an endpoint answers there.
    """
    token = known_token(token)
    started_s = time.monotonic()
    where = re.sub(r"\s*,\s*", ",", _checked_string("address", where).strip())
    until_s = started_s + timeout_s
    backoff_s = _SHORTEST_PAUSE_S
    is_logged = False
    while True:
        reason = ""
        for part in where.split(","):
            try:
                addresses = resolve(part)
            except OSError as error:
                reason = f"{part}: {error}"
                continue
            for address in addresses:
                left_s = max(until_s - time.monotonic(), backoff_s)  # Even after the deadline, try each address.
                try:
                    return _fetch(address, token, min(left_s, _ATTEMPT_S))
                except (OSError, _NotReady) as error:
                    reason = f"{address}: {str(error) or type(error).__name__}"
                    if isinstance(error, _NotReady):
                        until_s = max(until_s, started_s + starting_timeout_s)
        now_s = time.monotonic()
        if now_s >= until_s:
            raise CallTimeout(
                f"No ensemble was found at {where} within {round(until_s - started_s, 2):g} s ({reason}). Check that "
                f"it runs: 'concoord replica' with this address and port shows its log."
            )
        if now_s - started_s > _SILENT_S and not is_logged:
            is_logged = True
            logger.warning("waiting for an ensemble at %s (%s)", where, reason)
        time.sleep(min(backoff_s * random.uniform(0.5, 1.0), until_s - now_s))
        backoff_s = min(2 * backoff_s, _LONGEST_PAUSE_S)


def _fetch(address: Address, token: Token, timeout_s: float) -> Ticket:
    """Make one attempt to fetch and decrypt a ``Ticket`` from ``address``. Raises ``_NotReady`` if it has none yet."""
    key = token.key
    client_nonce = secrets.token_bytes(_NONCE_BYTES)  # The reply authenticates it, which prevents replays.
    contexts = load_tls_contexts()
    handshake = ConnectorHandshake(_identity(), key)
    tls = contexts.dialing if contexts else None
    try:
        with contextlib.closing(BlockingConnection(address, handshake, _MAX_FRAME_BYTES, timeout_s, tls)) as connection:
            connection.send(_encode(_Ask(client_nonce)))
            sealed = _decode_sealed(connection.receive()[0])
    except (ssl.SSLError, ConnectionResetError, BrokenPipeError):
        check_tls(address)  # These errors may mean that the TLS settings differ. If so, raise a clearer error.
        raise
    except Unauthorized:
        raise Unauthorized(
            f"{address} has a different token from this process: set {TOKEN_VARIABLE} to the same string on both "
            f"sides. Without it, the token is in {token_file()}, which differs for each user and machine."
        ) from None
    except ProtocolViolation as error:
        raise ConfigurationError(f"{address} is not an endpoint of an ensemble: {error}") from error
    except ConfigurationError as error:
        raise ConfigurationError(f"{address} is not an endpoint that this process can use: {error}") from error
    try:
        data = _cipher(key, client_nonce, sealed.nonce).decrypt_and_verify(sealed.data, sealed.proof)
    except ValueError as error:
        raise Unauthorized(f"Somebody between this process and {address} has changed the ticket.") from error
    answer = _decode_answer(data)
    if answer.ticket is None:
        raise _NotReady(answer.reason)
    return answer.ticket
