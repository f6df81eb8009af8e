"""Accept and authenticate connections, and prevent unauthenticated peers from exhausting a member's sockets or log."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections import Counter
from functools import partial

from concoord_ray.errors import ConcoordError
from concoord_ray.protocol.net.connection import (
    HANDSHAKE_TIMEOUT_S,
    Connection,
    Handler,
    HandshakeOutcome,
    HandshakeTransport,
)
from concoord_ray.protocol.net.handshake import (
    Address,
    ListenerHandshake,
    PeerIdentity,
    RefusalReason,
    checked_secret,
)
from concoord_ray.protocol.net.sockets import CLOSE_TIMEOUT_S

logger = logging.getLogger(__name__)

_BACKLOG = 1024
_LOG_INTERVAL_S = 1.0
_MAX_HANDSHAKES = 128
#: A handshake that is younger than this is never evicted in favour of a new handshake.
_GRACE_PERIOD_S = 0.5
#: Pause after a failed accept, most often for want of file descriptors.
_ACCEPT_PAUSE_S = 0.5


class TLSFailed(ConcoordError):
    """The TLS handshake with an unauthenticated peer failed."""


class Listener:
    """Accepts connections on one socket, and authenticates their peers.

    At most ``_MAX_HANDSHAKES`` handshakes run at once, counted from the accept (TLS included), each for at most
    ``HANDSHAKE_TIMEOUT_S``. At the limit, the oldest handshake is evicted if it has run for ``_GRACE_PERIOD_S``;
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
        """Prepare to admit peers that know ``secret``. ``tls`` is a server context. ``accept_on`` starts listening."""
        self.address: Address | None = None
        self._identity = identity
        self.secret = checked_secret(secret)
        self.max_frame_bytes = max_frame_bytes
        self._handler = handler
        self._tls = tls
        self._socket: socket.socket | None = None
        self._pause: asyncio.TimerHandle | None = None  # Resumes accepting after an error, such as EMFILE.
        #: Handshakes in flight, with their start times, the oldest first.
        self._handshakes: dict[HandshakeTransport, float] = {}
        self._connecting: set[asyncio.Task[None]] = set()  # The tasks that set up transports and TLS on new sockets.
        self._connections: set[Connection] = set()  # The authenticated connections, which ``handler`` serves.
        self._log = _RefusalLog()  # A rate-limited log of failed handshakes.
        self._idle = asyncio.Event()  # Set while there is no connection or handshake. ``close`` waits for it.
        self._idle.set()

    def accept_on(self, listening: socket.socket) -> Address:
        """Accept connections on a socket that is bound already, and return its address. ``close`` closes it."""
        self._socket = listening
        self._socket.setblocking(False)  # noqa: FBT003
        self.address = Address(*self._socket.getsockname()[:2])
        self._start_accepting(self._socket)
        logger.info("%s listens on %s", self._identity, self.address)
        return self.address

    async def close(self) -> None:
        """Stop accepting and close every connection, within three times ``CLOSE_TIMEOUT_S``. Safe to call again."""
        if self._pause is not None:
            self._pause.cancel()  # This timer would resume accepting after an error.
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None
        for handshaking in list(self._handshakes):
            handshaking.abandon(RefusalReason.LEFT, ConcoordError("the listener closed."))
        for task in self._connecting:
            task.cancel()
        for connection in list(self._connections):
            connection.close()
        if self._connecting:  # The cancelled tasks need further loop iterations to close their sockets.
            await asyncio.wait(self._connecting, timeout=CLOSE_TIMEOUT_S)
        # ``_idle`` is set once all connections have closed. Each aborts after CLOSE_TIMEOUT_S, so allow twice that.
        try:
            await asyncio.wait_for(self._idle.wait(), 2 * CLOSE_TIMEOUT_S)
        except asyncio.TimeoutError:
            logger.warning("%d connections of %s did not close in time", len(self._connections), self._identity)
        self._log.flush()  # Write the refusals that the rate limit has held back.

    def _start_accepting(self, listening: socket.socket) -> None:
        # Avoid ``loop.sock_accept``, which leaks a socket if it is cancelled at the wrong moment.
        asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def _accept(self, listening: socket.socket) -> None:
        """Accept the pending connections, subject to the handshake limit. Pause after an error, such as EMFILE."""
        for _ in range(_BACKLOG):  # The bound keeps a flood of connections from starving the event loop.
            try:
                accepted, _ = listening.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as error:
                logger.warning("%s cannot accept on %s: %s; trying again", self._identity, self.address, error)
                loop = asyncio.get_running_loop()
                loop.remove_reader(listening)  # The socket stays readable, so the loop would otherwise spin.
                self._pause = loop.call_later(_ACCEPT_PAUSE_S, self._start_accepting, listening)
                return
            if not self._ensure_capacity():
                accepted.close()
                self._log.record(RefusalReason.CROWDED, None, ConcoordError("too many handshakes in flight."))
            else:
                self._admit(accepted)

    def _ensure_capacity(self) -> bool:
        """Return whether another handshake may start, after evicting the oldest handshake if necessary.

        Eviction keeps silent peers from locking out real peers. A handshake younger than ``_GRACE_PERIOD_S`` is spared,
        so that a flood of connections cannot evict a real peer's handshake before it completes.
        """
        if len(self._handshakes) < _MAX_HANDSHAKES:
            return True
        oldest, since_s = next(iter(self._handshakes.items()))
        if asyncio.get_running_loop().time() - since_s < _GRACE_PERIOD_S:
            return False
        oldest.abandon(RefusalReason.CROWDED, ConcoordError("the handshake was too slow while other peers waited."))
        return True

    def _admit(self, accepted: socket.socket) -> None:
        """Start the handshake on an accepted socket, and track it until it yields a connection or fails."""
        address = _peer_address(accepted)

        def settled(outcome: HandshakeOutcome) -> None:  # Called once, when the handshake succeeds or fails.
            del self._handshakes[handshaking]
            if outcome.connection is not None:
                self._connections.add(outcome.connection)  # ``_gone`` removes it when it has closed.
            else:
                self._log.record(outcome.refusal or RefusalReason.LEFT, address, outcome.error)
            self._update_idle()

        make_handshake = partial(ListenerHandshake, self._identity, self.secret)
        handshaking = HandshakeTransport(make_handshake, self.max_frame_bytes, self._handler, settled, self._gone)
        self._handshakes[handshaking] = asyncio.get_running_loop().time()
        self._idle.clear()  # ``close`` waits for this event, which is set when no handshake or connection remains.
        task = asyncio.get_running_loop().create_task(self._connect(accepted, handshaking))
        self._connecting.add(task)

        def done(_: object) -> None:
            self._connecting.discard(task)
            if task.cancelled():  # The task may never have run, and so may not have closed the socket.
                accepted.close()

        task.add_done_callback(done)

    async def _connect(self, accepted: socket.socket, handshaking: HandshakeTransport) -> None:
        """Wrap an accepted socket in a transport for ``handshaking``, with TLS if configured, or fail the handshake."""
        loop = asyncio.get_running_loop()
        timeout_s = HANDSHAKE_TIMEOUT_S if self._tls is not None else None
        try:
            accepted.setblocking(False)  # noqa: FBT003
            await loop.connect_accepted_socket(
                lambda: handshaking, accepted, ssl=self._tls, ssl_handshake_timeout=timeout_s
            )
        except OSError as error:  # This includes ssl.SSLError, timeouts and resets.
            accepted.close()
            handshaking.abandon(RefusalReason.TLS, TLSFailed(f"TLS: {error}"))

    def _gone(self, connection: Connection) -> None:
        self._connections.discard(connection)
        self._update_idle()

    def _update_idle(self) -> None:
        if not self._connections and not self._handshakes:
            self._idle.set()


class _RefusalLog:
    """Logs refused handshakes: the first at once, and later ones as a summary at most once a second."""

    def __init__(self) -> None:
        self._pending: Counter[RefusalReason] = Counter()
        self._latest: tuple[Address | None, Exception | None] = (None, None)
        self._timer: asyncio.TimerHandle | None = None

    def record(self, reason: RefusalReason, address: Address | None, error: Exception | None) -> None:
        """Count one refusal."""
        self._pending[reason] += 1
        self._latest = (address, error)
        if self._timer is None:
            self._write_and_pause()

    def flush(self) -> None:
        """Log what is pending and stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._pending:
            self._write()

    def _write_and_pause(self) -> None:
        self._timer = None
        if self._pending:
            self._write()
            self._timer = asyncio.get_running_loop().call_later(_LOG_INTERVAL_S, self._write_and_pause)

    def _write(self) -> None:
        counts = ", ".join(f"{count} x {reason}" for reason, count in self._pending.items())
        # Health checks and impatient clients close by themselves: no reason for a warning.
        level = logging.INFO if set(self._pending) == {RefusalReason.LEFT} else logging.WARNING
        logger.log(level, "refused %s; the latest from %s: %s", counts, *self._latest)
        self._pending.clear()


def _peer_address(accepted: socket.socket) -> Address | None:
    try:
        return Address(*accepted.getpeername()[:2])
    except OSError:  # The peer has already closed the connection.
        return None
