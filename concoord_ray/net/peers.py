"""All connections of one process: those that it dials and keeps open, and those that it has accepted.

The messenger says which members to stay connected to, and addresses its messages to members; ``Peers`` chooses the
connection. It prefers a connection that this process dialed to one that it accepted, so that each direction between two
members has its own connection.

Each member dials at most one connection to this process. If the member dials again, the earlier connection is closed:
the member has lost it, perhaps unnoticed by this process, and would not receive anything sent over it. If the two
connections arrive in the wrong order, the member finds its new connection closed and dials once more.
"""

from __future__ import annotations

import asyncio
import logging
import random
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, partial
from typing import Any, NamedTuple, Protocol

from typing_extensions import override

from concoord_ray.config import Config
from concoord_ray.errors import ConcoordError, ConfigurationError, Unauthorized
from concoord_ray.net import handshake
from concoord_ray.net.connection import (
    HANDSHAKE_TIMEOUT_S,
    Connection,
    Handler,
    HandshakeFailed,
    HandshakeOutcome,
    HandshakeTransport,
    SendPosition,
)
from concoord_ray.net.frames import Payload
from concoord_ray.net.handshake import (
    Address,
    ConnectorHandshake,
    ListenerHandshake,
    PeerIdentity,
    RefusalReason,
    checked_port,
    checked_secret,
)
from concoord_ray.net.sockets import CLOSE_TIMEOUT_S, bind_first
from concoord_ray.paxos.messages import Member, Role

logger = logging.getLogger(__name__)


class Backoff:
    """Delays between ``min_s`` and ``max_s``; each is drawn at random between ``min_s`` and a ceiling that doubles.

    The delays grow exponentially, with jitter so that many processes do not retry in step.
    """

    def __init__(self, min_s: float, max_s: float) -> None:
        self._min_s = min_s
        self._max_s = max(min_s, max_s)
        self._source = random.Random()
        self._ceiling_s = min_s

    def next_s(self) -> float:
        """Return the next delay."""
        self._ceiling_s = min(self._max_s, 2 * self._ceiling_s)
        return self._source.uniform(self._min_s, self._ceiling_s)

    def reset(self) -> None:
        """Start again with short delays, after a success."""
        self._ceiling_s = self._min_s


#: The bounds of the delay before the next attempt.
_RECONNECT_MIN_S = 0.02
_RECONNECT_MAX_S = 1.0
#: The delay after a refusal that a quick retry cannot fix: wrong secret, ensemble or version.
_REFUSED_RETRY_S = 10.0

#: Returns a socket that leads to an address, for a process that cannot connect there itself. It does not block.
Tunnel = Callable[[Address], socket.socket]


class Dialer:
    """One connection to one address, dialed again whenever it is lost. For the event loop's thread only."""

    def __init__(
        self,
        identity: PeerIdentity,
        secret: bytes,
        max_frame_bytes: int,
        handler: Handler,
        expected: Member | None = None,
        *,
        tls: ssl.SSLContext | None = None,
        tunnel: Tunnel | None = None,
    ) -> None:
        """``expected`` is the member that must answer (None: any peer with the secret).

        ``tls`` is the client context of ``handshake.from_environment()``.
        """
        self.connection: Connection | None = None
        self.address: Address | None = None
        #: The error with which the peer refused the last attempt; None after any other outcome. After a refusal the
        #: dialer retries only every ``_REFUSED_RETRY_S``.
        self.refusal: ConcoordError | None = None
        #: Since when, by the loop's clock, no attempt has even got a TCP connection; None if the last one has.
        self._unreached_since_s: float | None = None
        #: For how long that was so when the last attempt ended. It is 0 during the first, and None if it is not so.
        self.unreached_s: float | None = 0.0
        self._identity = identity
        self._secret = checked_secret(secret)
        self._max_frame_bytes = max_frame_bytes
        self._handler = handler
        self._expected = expected
        self._tls = tls
        self._tunnel = tunnel
        self._task: asyncio.Task[None] | None = None
        #: Set while no connection is open or closing.
        self._idle = asyncio.Event()
        self._idle.set()
        #: The text of the last failure. A repeat of the same failure is logged only at level DEBUG.
        self._last_failure = ""

    def dial(self, address: Address) -> None:
        """Start keeping a connection to ``address``. Call it only once: another address needs another dialer."""
        self.address = address
        self._task = asyncio.get_running_loop().create_task(self._keep_connected(address))
        self._task.add_done_callback(_log_crash)

    def close(self) -> None:
        """Close the connection and stop dialing, for good."""
        if self._task is not None:
            self._task.cancel()
        if self.connection is not None:
            self.connection.close()

    async def wait_closed(self) -> None:
        """After ``close``, wait until the connection has ended, for at most three times ``CLOSE_TIMEOUT_S``."""
        if self._task is not None:
            await asyncio.wait([self._task], timeout=CLOSE_TIMEOUT_S)
        try:
            await asyncio.wait_for(self._idle.wait(), 2 * CLOSE_TIMEOUT_S)
        except asyncio.TimeoutError:
            logger.warning("a connection of %s to %s did not close in time", self._identity, self.address)

    async def _keep_connected(self, address: Address) -> None:
        """Dial, wait until the connection is lost, pause, and dial again."""
        loop = asyncio.get_running_loop()
        backoff = Backoff(_RECONNECT_MIN_S, _RECONNECT_MAX_S)
        while True:
            error = (await self._attempt(address)).error
            self.refusal = error if isinstance(error, (Unauthorized, ConfigurationError)) else None
            if error is None:
                opened_s = loop.time()
                self._last_failure = ""
                await self._idle.wait()
                # A connection that is lost soon counts as a failed attempt.
                if loop.time() - opened_s >= _RECONNECT_MAX_S:
                    backoff.reset()
            else:
                self._log_failure(error)
            await asyncio.sleep(backoff.next_s() if self.refusal is None else _REFUSED_RETRY_S)

    async def _attempt(self, address: Address) -> HandshakeOutcome:
        """Dial once and run the handshake."""
        loop = asyncio.get_running_loop()
        done: asyncio.Future[HandshakeOutcome] = loop.create_future()

        def settled(outcome: HandshakeOutcome) -> None:
            self.connection = outcome.connection
            if self.connection is not None:
                self._idle.clear()
            if not done.cancelled():
                done.set_result(outcome)
            elif self.connection is not None:  # The dialer was closed in the same turn of the loop.
                self.connection.close()

        make_handshake = partial(ConnectorHandshake, self._identity, self._secret, self._expected)
        stranger = HandshakeTransport(make_handshake, self._max_frame_bytes, self._handler, settled, self._gone)
        connecting = loop.create_task(self._connect(address, stranger))
        since_s = self._unreached_since_s or loop.time()
        try:
            # The HandshakeTransport's timer settles `done` even while TCP or TLS are connecting.
            outcome = await done
            is_reached = stranger.is_connected or outcome.refusal is RefusalReason.TLS
            self._unreached_since_s, self.unreached_s = (None, None) if is_reached else (since_s, loop.time() - since_s)
            if outcome.connection is not None:
                await connecting  # cancelling it now would close the transport
            return outcome
        except asyncio.CancelledError:
            stranger.abandon(RefusalReason.LEFT, HandshakeFailed("the dialer was closed."))
            raise
        finally:
            connecting.cancel()
            await asyncio.wait([connecting])  # Its socket is closed in later turns of the loop.

    def _gone(self, _: Connection) -> None:
        self.connection = None
        self._idle.set()

    async def _connect(self, address: Address, stranger: HandshakeTransport) -> None:
        timeout_s = HANDSHAKE_TIMEOUT_S if self._tls is not None else None
        try:
            checked_port(address.port)
            where: dict[str, Any] = address._asdict() if self._tunnel is None else {"sock": self._tunnel(address)}
            await asyncio.get_running_loop().create_connection(
                lambda: stranger, **where, ssl=self._tls, ssl_handshake_timeout=timeout_s,
                server_hostname="" if self._tls is not None else None,
            )  # fmt: skip
        except ssl.SSLCertVerificationError as error:
            stranger.abandon(RefusalReason.TLS, ConfigurationError(
                f"the certificate of {address} is not signed by the CA in RAY_TLS_CA_CERT ({error}): "
                "use certificates of one CA in every process."
            ))  # fmt: skip
        except OSError as error:
            stranger.abandon(RefusalReason.TLS if isinstance(error, ssl.SSLError) else RefusalReason.LEFT, error)
        except ValueError as error:
            stranger.abandon(RefusalReason.LEFT, ConfigurationError(f"{address} is not an address: {error}."))

    def _log_failure(self, error: Exception) -> None:
        text = str(error)
        # Members restart all the time, so one that is unreachable or dying is no warning; a refusal has to be fixed.
        is_away = isinstance(error, OSError) or isinstance(error.__cause__, ConnectionError)
        level = logging.DEBUG if text == self._last_failure else logging.INFO if is_away else logging.WARNING
        self._last_failure = text
        whom = self._expected or "anyone"
        logger.log(level, "%s cannot connect to %s at %s: %s", self._identity, whom, self.address, text)


def _log_crash(task: asyncio.Task[None]) -> None:
    """Log the error of a dialer's task. It normally ends only by being cancelled."""
    if not task.cancelled() and (error := task.exception()) is not None:
        logger.error("a dialer stopped", exc_info=error)


_CLIENTS = (Role.CLIENT, Role.GATEWAY)


class Target(NamedTuple):
    """A member to keep a connection to, and its last known address."""

    member: Member
    address: Address


class PeerHandler(Protocol):
    """Callbacks of ``Peers`` to its messenger, on the event loop."""

    def peer_connected(self, member: Member) -> None:
        """Handle a new connection with ``member``. A member may have more than one connection."""

    def received_from_peer(self, member: Member, payloads: list[Payload]) -> None:
        """Handle payloads received from ``member``."""

    def peer_has_room(self, then: Callable[[], None]) -> None:
        """Run ``then``, the callback given to ``Peers.when_room``, now that the member's send queue has drained."""

    def peer_disconnected(self, member: Member) -> None:
        """Handle the end of a connection with ``member``. Another connection with that member may still be open."""


class Peers(Handler):
    """All connections of the process, by member."""

    def __init__(self, identity: PeerIdentity, secret: bytes, config: Config, handler: PeerHandler) -> None:
        self.identity = identity
        #: If this is set, all connections are dialed through it.
        self.tunnel: Tunnel | None = None
        self._secret = secret
        self._max_frame_bytes = config.max_frame_bytes
        self._max_clients = config.max_client_connections
        self._handler = handler
        self._tls = handshake.from_environment()
        self._dialers: dict[Member, Dialer] = {}
        self._open: dict[Member, list[Connection]] = {}
        self._listener: Listener | None = None
        #: Number of clients and gateways that are connected to this process.
        self._clients = 0
        #: Connections that are closing because they were replaced, or were over the limit. Their end is not reported.
        self._dismissed: set[Connection] = set()
        self._is_closing = False

    @property
    def is_plain_tcp(self) -> bool:
        """Whether the connections use neither TLS nor a tunnel."""
        return self._tls is None and self.tunnel is None

    async def listen(self, host: str, ports: Sequence[int] = ()) -> Address:
        """Accept connections at the first free one of ``ports``, by default at any port, and return the address."""
        tls = self._tls[0] if self._tls else None
        self._listener = Listener(self.identity, self._secret, self._max_frame_bytes, self, tls=tls)
        return self._listener.accept_on(bind_first(host, ports))

    def renew(self, secret: bytes, max_frame_bytes: int) -> None:
        """Use another secret and limit for the members that are dialed or accepted from now on."""
        self._secret = secret
        self._max_frame_bytes = max_frame_bytes
        if self._listener is not None:
            self._listener.secret = secret
            self._listener.max_frame_bytes = max_frame_bytes

    def aim(self, role: Role, targets: Iterable[Target]) -> None:
        """Stay connected to ``targets``, and stop dialing all other members of ``role``. No effect after ``close``.

        ``targets`` may include two incarnations with the same index.
        """
        if self._is_closing:
            return
        addresses = dict(targets)
        tls = self._tls[1] if self._tls else None
        for member, address in self.targets(role).items():
            if addresses.get(member) != address:
                self._dialers.pop(member).close()
        for member, address in addresses.items():
            if member not in self._dialers:
                dialer = Dialer(
                    self.identity, self._secret, self._max_frame_bytes, self, member, tls=tls, tunnel=self.tunnel
                )
                self._dialers[member] = dialer
                dialer.dial(address)

    def targets(self, role: Role) -> dict[Member, Address]:
        """Return the members of ``role`` that this process dials, with their addresses."""
        found = {member: dialer.address for member, dialer in self._dialers.items() if member.role is role}
        return {member: address for member, address in found.items() if address is not None}

    def refusals(self) -> list[ConcoordError]:
        """Return the error from each dialed member that refuses this process, as for a wrong secret or version."""
        return [dialer.refusal for dialer in self._dialers.values() if dialer.refusal is not None]

    def unreached(self) -> tuple[tuple[Member, Address, float], ...]:
        """Return each dialed member whose port has not answered, with ``Dialer.unreached_s``. Any thread may ask."""
        found = ((member, dialer.address, dialer.unreached_s) for member, dialer in self._dialers.copy().items())
        return tuple((member, address, for_s) for member, address, for_s in found if address and for_s is not None)

    def send(self, to: Member, payload: Payload, *, urgent: bool = False) -> bool:
        """Send a frame to a member. Returns False, with nothing sent, if it is not connected or too slow.

        An ``urgent`` frame may overtake others, see ``Connection.send``.
        """
        connections = self._open.get(to)
        return connections is not None and connections[0].send(payload, urgent=urgent)

    def send_now(self, to: Member, payload: bytes) -> bool:
        """Write a frame to a member at once. Returns False, and does nothing, if it must be queued by ``send``."""
        connections = self._open.get(to)
        return connections is not None and connections[0].send_now(payload)

    def send_position(self, to: Member) -> SendPosition | None:
        """Return the offset after the last byte queued for a member so far, or None if the member is not connected."""
        connections = self._open.get(to)
        return None if connections is None else connections[0].send_position()

    def has_room(self, to: Member) -> bool:
        """Return whether a member's send queue is short. True if it is not connected, since nothing is queued then."""
        connections = self._open.get(to)
        return connections is None or connections[0].has_room

    def when_room(self, to: Member, callback: Callable[[], None]) -> None:
        """Call ``callback`` once when the member's send queue has drained, unless the connection ends before."""
        connections = self._open.get(to)
        if connections is not None:
            connections[0].when_room(partial(self._handler.peer_has_room, callback))

    def disconnect(self, member: Member) -> None:
        """Close the connections with a member; ``peer_disconnected`` follows."""
        for connection in list(self._open.get(member, ())):
            connection.close()

    def is_connected(self, member: Member) -> bool:
        """Return whether a connection with the member is open."""
        return member in self._open

    def members(self) -> list[Member]:
        """Return every connected member."""
        return list(self._open)

    def broadcast(self, payload: bytes) -> None:
        """Send a frame to every connected member."""
        for connections in self._open.values():
            connections[0].send(payload)

    def descriptors(self) -> list[int]:
        """Return the file descriptors of the open connections."""
        return [connection.descriptor() for connections in self._open.values() for connection in connections]

    async def close(self) -> None:
        """Close every connection and the listener, for good."""
        self._is_closing = True
        for dialer in self._dialers.values():
            dialer.close()
        for dialer in self._dialers.values():
            await dialer.wait_closed()
        if self._listener is not None:
            await self._listener.close()

    @property
    def limits(self) -> dict[str, float]:
        """The share of ``max_client_connections`` that is in use."""
        return {"max_client_connections": self._clients / self._max_clients}

    @cached_property
    def certificates(self) -> tuple[tuple[int, int], ...]:
        """The ``handshake.validities`` of the certificate that this process has loaded, whatever its file has now."""
        return handshake.validities(*self._tls) if self._tls else ()

    @override
    def opened(self, connection: Connection) -> None:
        """Add the connection. A client above ``max_client_connections`` is disconnected; it retries by itself."""
        member = connection.peer.member
        if not connection.dialed:
            self._replace_accepted(member)
            if member.role in _CLIENTS:
                if self._clients >= self._max_clients:
                    logger.warning("%s is turned away: max_client_connections is %d", member, self._clients)
                    self._dismiss(connection)
                    return
                self._clients += 1
        connections = self._open.setdefault(member, [])
        connections.insert(0 if connection.dialed else len(connections), connection)
        self._handler.peer_connected(member)

    @override
    def received(self, connection: Connection, payloads: list[Payload]) -> None:
        self._handler.received_from_peer(connection.peer.member, payloads)

    @override
    def closed(self, connection: Connection) -> None:
        if connection in self._dismissed:
            self._dismissed.discard(connection)
        else:
            self._remove(connection)

    def _replace_accepted(self, member: Member) -> None:
        """Close any earlier connections that ``member`` had dialed, after reporting them to ``peer_disconnected``."""
        for connection in [each for each in self._open.get(member, ()) if not each.dialed]:
            self._remove(connection)
            self._dismiss(connection)

    def _dismiss(self, connection: Connection) -> None:
        self._dismissed.add(connection)
        connection.close()

    def _remove(self, connection: Connection) -> None:
        member = connection.peer.member
        self._clients -= member.role in _CLIENTS and not connection.dialed
        connections = self._open[member]
        connections.remove(connection)
        if not connections:
            del self._open[member]
        self._handler.peer_disconnected(member)


_BACKLOG = 1024
_LOG_INTERVAL_S = 1.0
_MAX_HANDSHAKES = 128
#: A handshake that is younger than this is never closed to make room for another.
_PATIENCE_S = 0.5
#: Pause after a failed accept, most often for want of file descriptors.
_ACCEPT_PAUSE_S = 0.5


class TLSFailed(ConcoordError):
    """The TLS handshake with an unauthenticated peer failed."""


class Listener:
    """Accepts connections on one socket, and authenticates their peers.

    At most ``_MAX_HANDSHAKES`` handshakes run at once, counted from the accept (TLS included), each for at most
    ``HANDSHAKE_TIMEOUT_S``. When one more peer comes, the oldest handshake is closed if it has run for ``_PATIENCE_S``;
    otherwise the new connection is closed. So even thousands of silent connections cannot block real peers. Refusals
    are logged at most once a second, with counts, so that unauthenticated peers cannot fill the disk.
    """

    def __init__(
        self,
        identity: PeerIdentity,
        secret: bytes,
        max_frame_bytes: int,
        handler: Handler,
        *,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        """``tls`` is the server context of ``handshake.from_environment()``."""
        self.address: Address | None = None
        self._identity = identity
        self.secret = checked_secret(secret)
        self.max_frame_bytes = max_frame_bytes
        self._handler = handler
        self._tls = tls
        self._socket: socket.socket | None = None
        self._pause: asyncio.TimerHandle | None = None  # until accepting resumes
        #: Handshakes in flight, with their start times, the oldest first.
        self._handshakes: dict[HandshakeTransport, float] = {}
        self._connecting: set[asyncio.Task[None]] = set()
        self._connections: set[Connection] = set()
        self._log = _RefusalLog()
        self._idle = asyncio.Event()
        self._idle.set()

    def accept_on(self, listening: socket.socket) -> Address:
        """Accept connections on a socket that is bound already, and return its address. ``close`` closes it."""
        self._socket = listening
        self._socket.setblocking(False)
        self.address = Address(*self._socket.getsockname()[:2])
        self._open(self._socket)
        logger.info("%s listens on %s", self._identity, self.address)
        return self.address

    async def close(self) -> None:
        """Stop accepting and close every connection, within three times ``CLOSE_TIMEOUT_S``. Safe to call again."""
        if self._pause is not None:
            self._pause.cancel()
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None
        for stranger in list(self._handshakes):
            stranger.abandon(RefusalReason.LEFT, ConcoordError("the listener closed."))
        for task in self._connecting:
            task.cancel()
        for connection in list(self._connections):
            connection.close()
        if self._connecting:  # Their sockets are closed in later turns of the loop.
            await asyncio.wait(self._connecting, timeout=CLOSE_TIMEOUT_S)
        # Connections abort themselves after CLOSE_TIMEOUT_S. Wait twice as long, so that the loop can report that.
        try:
            await asyncio.wait_for(self._idle.wait(), 2 * CLOSE_TIMEOUT_S)
        except asyncio.TimeoutError:
            logger.warning("%d connections of %s did not close in time", len(self._connections), self._identity)
        self._log.flush()

    def _open(self, listening: socket.socket) -> None:
        # Not a task in loop.sock_accept, which loses a socket if it is cancelled at the wrong moment.
        asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def _accept(self, listening: socket.socket) -> None:
        """Accept every connection that waits."""
        for _ in range(_BACKLOG):
            try:
                accepted, _ = listening.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as error:
                logger.warning("%s cannot accept on %s: %s; trying again", self._identity, self.address, error)
                loop = asyncio.get_running_loop()
                loop.remove_reader(listening)
                self._pause = loop.call_later(_ACCEPT_PAUSE_S, self._open, listening)
                return
            if not self._has_room():
                accepted.close()
                self._log.note(RefusalReason.CROWDED, None, ConcoordError("too many handshakes in flight."))
            else:
                self._admit(accepted)

    def _has_room(self) -> bool:
        """Return whether another handshake may begin.

        At ``_MAX_HANDSHAKES``, make room by closing the oldest handshake, if it has run for at least ``_PATIENCE_S``.
        """
        if len(self._handshakes) < _MAX_HANDSHAKES:
            return True
        first, since_s = next(iter(self._handshakes.items()))
        if asyncio.get_running_loop().time() - since_s < _PATIENCE_S:
            return False
        first.abandon(RefusalReason.CROWDED, ConcoordError("the handshake was too slow while other peers waited."))
        return True

    def _admit(self, accepted: socket.socket) -> None:
        name = _name(accepted)

        def settled(outcome: HandshakeOutcome) -> None:
            del self._handshakes[stranger]
            if outcome.connection is not None:
                self._connections.add(outcome.connection)
            else:
                self._log.note(outcome.refusal or RefusalReason.LEFT, name, outcome.error)
            self._note_idle()

        make_handshake = partial(ListenerHandshake, self._identity, self.secret)
        stranger = HandshakeTransport(make_handshake, self.max_frame_bytes, self._handler, settled, self._gone)
        self._handshakes[stranger] = asyncio.get_running_loop().time()
        self._idle.clear()
        task = asyncio.get_running_loop().create_task(self._connect(accepted, stranger))
        self._connecting.add(task)

        def done(_: object) -> None:
            self._connecting.discard(task)
            if task.cancelled():  # possibly before it ran at all
                accepted.close()

        task.add_done_callback(done)

    async def _connect(self, accepted: socket.socket, stranger: HandshakeTransport) -> None:
        """Put a transport, with TLS if configured, on an accepted socket."""
        loop = asyncio.get_running_loop()
        timeout_s = HANDSHAKE_TIMEOUT_S if self._tls is not None else None
        try:
            accepted.setblocking(False)
            await loop.connect_accepted_socket(
                lambda: stranger, accepted, ssl=self._tls, ssl_handshake_timeout=timeout_s
            )
        except OSError as error:  # ssl.SSLError is one, as are timeouts and resets
            accepted.close()
            stranger.abandon(RefusalReason.TLS, TLSFailed(f"TLS: {error}"))

    def _gone(self, connection: Connection) -> None:
        self._connections.discard(connection)
        self._note_idle()

    def _note_idle(self) -> None:
        if not self._connections and not self._handshakes:
            self._idle.set()


class _RefusalLog:
    """Logs refused handshakes: the first at once, and later ones as a summary at most once a second."""

    def __init__(self) -> None:
        self._pending: Counter[RefusalReason] = Counter()
        self._latest: tuple[Address | None, Exception | None] = (None, None)
        self._timer: asyncio.TimerHandle | None = None

    def note(self, reason: RefusalReason, stranger: Address | None, error: Exception | None) -> None:
        """Count one refusal."""
        self._pending[reason] += 1
        self._latest = (stranger, error)
        if self._timer is None:
            self._log()

    def flush(self) -> None:
        """Log what is pending and stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._pending:
            self._write()

    def _log(self) -> None:
        self._timer = None
        if self._pending:
            self._write()
            self._timer = asyncio.get_running_loop().call_later(_LOG_INTERVAL_S, self._log)

    def _write(self) -> None:
        counts = ", ".join(f"{count} x {reason}" for reason, count in self._pending.items())
        # Health checks and impatient clients close by themselves: no reason for a warning.
        level = logging.INFO if set(self._pending) == {RefusalReason.LEFT} else logging.WARNING
        logger.log(level, "refused %s; the latest from %s: %s", counts, *self._latest)
        self._pending.clear()


def _name(accepted: socket.socket) -> Address | None:
    try:
        return Address(*accepted.getpeername()[:2])
    except OSError:  # it has closed already
        return None
