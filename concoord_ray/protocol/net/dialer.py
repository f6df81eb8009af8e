"""Keep one connection to an address open, by reconnecting with exponential backoff whenever it is lost.

Each connection begins with a handshake, in which both sides prove that they know the ensemble's secret. A *refusal* is
a failure that a quick retry cannot fix: a wrong secret, ensemble, version or certificate.
"""

from __future__ import annotations

import asyncio
import logging
import random
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any

from concoord_ray.errors import ConcoordError, ConfigurationError, Unauthorized
from concoord_ray.paxos.messages import Member
from concoord_ray.protocol.net.connection import (
    HANDSHAKE_TIMEOUT_S,
    Connection,
    Handler,
    HandshakeFailed,
    HandshakeOutcome,
    HandshakeTransport,
)
from concoord_ray.protocol.net.handshake import (
    Address,
    ConnectorHandshake,
    PeerIdentity,
    RefusalReason,
    checked_port,
    checked_secret,
)
from concoord_ray.protocol.net.loop_logs import loop_safe_logger
from concoord_ray.protocol.net.sockets import CLOSE_TIMEOUT_S

logger = loop_safe_logger(__name__)


class Backoff:
    """Exponential backoff with jitter: each delay is random between ``min_s`` and a ceiling that doubles."""

    def __init__(self, min_s: float, max_s: float) -> None:
        self._min_s = min_s
        self._max_s = max(min_s, max_s)
        self._random = random.Random()
        self._ceiling_s = min_s

    def next_s(self) -> float:
        """Return the next delay."""
        self._ceiling_s = min(self._max_s, 2 * self._ceiling_s)
        return self._random.uniform(self._min_s, self._ceiling_s)

    def reset(self) -> None:
        """Return to short delays, after a success."""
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
        """``expected`` is the member that must answer (None: any peer with the secret). ``dial`` starts the dialer."""
        self.connection: Connection | None = None
        self.address: Address | None = None
        #: The error with which the peer refused the last attempt; None after any other outcome. After a refusal the
        #: dialer retries only every ``_REFUSED_RETRY_S``.
        self.refusal: ConcoordError | None = None
        #: Since when, by the loop's clock, no attempt has even established TCP; None if the last attempt did.
        self._unreached_since_s: float | None = None
        #: For how long the address had been unreachable when the last attempt ended; 0 during the first attempt, and
        #: None if the last attempt has reached it. The status uses this to warn of closed ports.
        self.unreached_s: float | None = 0.0
        self._identity = identity
        self._secret = checked_secret(secret)
        self._max_frame_bytes = max_frame_bytes
        self._handler = handler
        self._expected = expected
        self._tls = tls  # The dialing context of ``tls.load_tls_contexts``.
        self._tunnel = tunnel  # Returns a socket to an address, for a process that cannot connect there directly.
        self._task: asyncio.Task[None] | None = None  # Runs ``_reconnect_loop``.
        #: Set while no connection is open or closing.
        self._idle = asyncio.Event()
        self._idle.set()
        #: The text of the last failure. A repeat of the same failure is logged only at level DEBUG.
        self._last_failure = ""

    def dial(self, address: Address) -> None:
        """Start keeping a connection to ``address``. Call it only once: another address needs another dialer."""
        self.address = address
        self._task = asyncio.get_running_loop().create_task(self._reconnect_loop(address))
        self._task.add_done_callback(_log_crash)

    def close(self) -> None:
        """Close the connection and stop dialing permanently."""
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

    async def _reconnect_loop(self, address: Address) -> None:
        """Dial, wait until the connection is lost, back off, and repeat. A refusal is retried much more slowly."""
        loop = asyncio.get_running_loop()
        backoff = Backoff(_RECONNECT_MIN_S, _RECONNECT_MAX_S)
        while True:
            error = (await self._attempt(address)).error
            self.refusal = error if isinstance(error, (Unauthorized, ConfigurationError)) else None
            if error is None:
                opened_s = loop.time()
                self._last_failure = ""
                await self._idle.wait()  # This event is set when the connection has closed.
                # A short-lived connection counts as a failed attempt, and does not reset the backoff.
                if loop.time() - opened_s >= _RECONNECT_MAX_S:
                    backoff.reset()
            else:
                self._log_failure(error)
            await asyncio.sleep(backoff.next_s() if self.refusal is None else _REFUSED_RETRY_S)

    async def _attempt(self, address: Address) -> HandshakeOutcome:
        """Dial once, run the handshake, and return its outcome. Track how long the address has been unreachable."""
        loop = asyncio.get_running_loop()
        done: asyncio.Future[HandshakeOutcome] = loop.create_future()

        def settled(outcome: HandshakeOutcome) -> None:  # Called once, when the handshake succeeds or fails.
            self.connection = outcome.connection
            if self.connection is not None:
                self._idle.clear()  # ``_gone`` sets this event again when the connection has closed.
            if not done.cancelled():
                done.set_result(outcome)
            elif self.connection is not None:  # The dialer was closed in the same iteration of the loop.
                self.connection.close()

        make_handshake = partial(ConnectorHandshake, self._identity, self._secret, self._expected)
        handshaking = HandshakeTransport(make_handshake, self._max_frame_bytes, self._handler, settled, self._gone)
        connecting = loop.create_task(self._connect(address, handshaking))
        since_s = self._unreached_since_s or loop.time()
        try:
            # The handshake's timeout completes ``done`` even if TCP or TLS hang while connecting.
            outcome = await done
            is_reached = handshaking.is_connected or outcome.refusal is RefusalReason.TLS  # A TLS error implies TCP.
            if is_reached:
                self._unreached_since_s = None
                self.unreached_s = None
            else:
                self._unreached_since_s = since_s
                self.unreached_s = loop.time() - since_s  # The status uses this to warn of closed ports.
            if outcome.connection is not None:
                await connecting  # Cancelling this task now would close the transport.
            return outcome
        except asyncio.CancelledError:
            handshaking.abandon(RefusalReason.LEFT, HandshakeFailed("the dialer was closed."))
            raise
        finally:
            connecting.cancel()
            await asyncio.wait([connecting])  # The cancelled task needs further loop iterations to close its socket.

    def _gone(self, _: Connection) -> None:
        self.connection = None
        self._idle.set()

    async def _connect(self, address: Address, handshaking: HandshakeTransport) -> None:
        """Establish TCP, and TLS if configured, for ``handshaking``. Report a failure by abandoning that handshake."""
        timeout_s = HANDSHAKE_TIMEOUT_S if self._tls is not None else None
        try:
            checked_port(address.port)  # uvloop would silently take an invalid port modulo 65536.
            # A process that cannot connect directly gets its socket from a tunnel.
            where: dict[str, Any] = address._asdict() if self._tunnel is None else {"sock": self._tunnel(address)}
            await asyncio.get_running_loop().create_connection(
                lambda: handshaking, **where, ssl=self._tls, ssl_handshake_timeout=timeout_s,
                server_hostname="" if self._tls is not None else None,  # Members move, so host names are not checked.
            )  # fmt: skip
        except ssl.SSLCertVerificationError as error:
            handshaking.abandon(RefusalReason.TLS, ConfigurationError(
                f"the certificate of {address} is not signed by the CA in RAY_TLS_CA_CERT ({error}): "
                "use certificates of one CA in every process."
            ))  # fmt: skip
        except OSError as error:  # ``LEFT`` is the general reason for a peer that is absent or has closed.
            handshaking.abandon(RefusalReason.TLS if isinstance(error, ssl.SSLError) else RefusalReason.LEFT, error)
        except ValueError as error:
            handshaking.abandon(RefusalReason.LEFT, ConfigurationError(f"{address} is not an address: {error}."))

    def _log_failure(self, error: Exception) -> None:
        """Log a failed attempt, at a level that keeps routine and repeated failures from flooding the log."""
        text = str(error)
        # Members restart routinely, so an unreachable or dying member merits no warning. A refusal has to be fixed.
        is_away = isinstance(error, OSError) or isinstance(error.__cause__, ConnectionError)
        if text == self._last_failure:
            level = logging.DEBUG
        elif is_away:
            level = logging.INFO
        else:
            level = logging.WARNING
        self._last_failure = text
        whom = self._expected or "anyone"
        logger.log(level, "%s cannot connect to %s at %s: %s", self._identity, whom, self.address, text)


def _log_crash(task: asyncio.Task[None]) -> None:
    """Log the error of a dialer's task. It normally ends only by being cancelled."""
    if not task.cancelled() and (error := task.exception()) is not None:
        logger.error("a dialer stopped", exc_info=error)
