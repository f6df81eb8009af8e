"""The TCP server of ``concoord logdaemon``, which receives log messages from each member's ``NetworkLogger``."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable
from itertools import islice

from typing_extensions import override

from concoord_ray.logs import PEER_TIMEOUT_S, decode_line, local_record, record_of
from concoord_ray.protocol.net.connection import HANDSHAKE_TIMEOUT_S
from concoord_ray.protocol.net.frames import NO_TLS, TLS_HELLO
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.protocol.net.sockets import ServerThread, bind, enable_keepalive
from concoord_ray.protocol.net.tls import load_tls_contexts

_MAX_LINE_BYTES = 64 << 10
_MAX_SENDERS = 1000
_CLOSE_TIMEOUT_S = 1.0
_REPORT_INVALID_EVERY_S = 10.0
_SAME_TLS = "Set RAY_USE_TLS alike on both sides, with certificates of one CA."


class LogReceiver:
    """Receives log lines from many senders in its own thread, and calls ``handle`` in that thread for each record.

    A record is an ordinary ``logging.LogRecord`` with one more attribute, ``source``, which describes its process.
    While ``handle`` blocks, the receiver reads nothing, and lines queue up in the senders.

    With ``RAY_USE_TLS``, only senders with a certificate of the cluster's CA are accepted. Otherwise any sender is.
    """

    def __init__(self, host: str, port: int, handle: Callable[[logging.LogRecord], None]) -> None:
        """Start a server thread, which passes each received log record to ``handle``. Port 0 chooses a free port.

        Raises ConfigurationError if the address is not available.
        """
        self._handle = handle
        contexts = load_tls_contexts()
        self.tls = contexts.listening if contexts else None
        self._socket = bind(host, port)
        #: The listening address.
        self.address = Address(*self._socket.getsockname()[:2])
        self._senders: dict[_LogSource, None] = {}  # The open connections, oldest first, for eviction.
        self._n_invalid = 0  # The number of inputs that were not log lines, since the last warning about such input.
        self._is_report_recent = False  # While True, the next such warning is deferred, as a rate limit.
        self._loop = asyncio.new_event_loop()
        self._thread = ServerThread(f"concoord-logs-{self.address.port}", self._serve, self._loop)

    def close(self) -> None:
        """Stop listening, and close all connections."""
        self._thread.close(_CLOSE_TIMEOUT_S)

    async def _serve(self, is_closed: asyncio.Event) -> None:
        server = await self._loop.create_server(lambda: _LogSource(self), sock=self._socket)
        await is_closed.wait()
        server.close()
        for sender in list(self._senders):
            sender.abort()
        await asyncio.sleep(0)  # Transports close in the loop's next iteration.
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)

    def opened(self, sender: _LogSource) -> None:
        """Add a connection. Over the limit, evict an old connection, preferably one that has sent no valid line.

        An evicted sender reconnects for its next line. The newer half is exempt: their first lines may be in flight.
        """
        self._senders[sender] = None
        if len(self._senders) > _MAX_SENDERS:
            min(islice(self._senders, _MAX_SENDERS // 2), key=lambda older: older.has_sent_line).abort()

    def closed(self, sender: _LogSource) -> None:
        """Remove a connection."""
        self._senders.pop(sender, None)

    def handle_line(self, data: bytes, peer: str) -> bool:
        """Handle one line; return False if it is not a log line."""
        try:
            line = decode_line(data)
        except (ValueError, RecursionError) as error:  # msgspec's errors and broken UTF-8 are ValueErrors.
            self.record_invalid(f"{peer} sent {data[:80]!r}: {error}")
            return False
        self._handle(record_of(line))
        return True

    def record_invalid(self, description: str) -> None:
        """Count an invalid input, and report its ``description``, subject to a rate limit."""
        self._n_invalid += 1
        if not self._is_report_recent:
            self._report_invalid(description)

    def _report_invalid(self, last: str) -> None:
        """Report the invalid lines received so far. Later invalid lines are reported after an interval."""
        junk = self._n_invalid
        self._n_invalid = 0
        self._is_report_recent = True
        self._loop.call_later(_REPORT_INVALID_EVERY_S, self._report_more_invalid)
        self._handle(local_record(f"received {junk} that {'is' if junk == 1 else 'are'} no log line: {last}"))

    def _report_more_invalid(self) -> None:
        self._is_report_recent = False
        if self._n_invalid:
            self._report_invalid("further invalid lines")


class _LogSource(asyncio.Protocol):
    """One connection to a ``LogReceiver``. It splits the stream into lines."""

    def __init__(self, receiver: LogReceiver) -> None:
        self._receiver = receiver
        self._buffer = b""
        #: Whether the rest of a line that is too long is being dropped.
        self._is_skipping = False
        self._securing: asyncio.Task[None] | None = None
        self.has_sent_line = False

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        enable_keepalive(transport.get_extra_info("socket"), PEER_TIMEOUT_S)
        host, port, *_ = transport.get_extra_info("peername") or ("somebody", 0)
        self._peer = str(Address(host, port))
        if self._receiver.tls is not None:
            transport.pause_reading()
            self._securing = asyncio.get_running_loop().create_task(self._secure(self._receiver.tls))
        self._receiver.opened(self)

    async def _secure(self, tls: ssl.SSLContext) -> None:
        """Run the TLS handshake. ``create_server(ssl=...)`` could run it too, but would hide every failure."""
        # Python 3.10 keeps reading despite a pause in ``connection_made``. Resume, so that ``start_tls`` pauses again.
        self._transport.resume_reading()
        try:
            self._secured = await asyncio.get_running_loop().start_tls(
                self._transport, self, tls, server_side=True, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S
            )
        except OSError as error:
            self._receiver.record_invalid(f"TLS with {self._peer} failed ({error!r}). {_SAME_TLS}")
            self.abort()

    @override
    def connection_lost(self, _: Exception | None) -> None:
        self._receiver.closed(self)

    @override
    def data_received(self, data: bytes) -> None:
        """Split the stream into lines for the receiver. Reject an unexpected TLS handshake, and drop overlong lines."""
        if not self.has_sent_line and data.startswith(TLS_HELLO):
            self._receiver.record_invalid(f"{self._peer} uses TLS, and this process does not. {_SAME_TLS}")
            self._transport.write(NO_TLS)  # Lets the client tell a port without TLS from a dead server.
            self._transport.close()
            return
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        if lines and self._is_skipping:
            lines[0] = b""  # The tail of an overlong line, which was reported already.
            self._is_skipping = False
        for line in lines:
            if line.strip():
                self.has_sent_line |= self._receiver.handle_line(line, self._peer)  # True for a valid log line.
        if len(self._buffer) > _MAX_LINE_BYTES:
            if not self._is_skipping:
                self._receiver.handle_line(self._buffer[:_MAX_LINE_BYTES] + b"...", self._peer)  # Reported as invalid.
            self._buffer = b""
            self._is_skipping = True

    def abort(self) -> None:
        """Close the connection at once."""
        self._transport.abort()
        self._receiver.closed(self)
        if self._securing is not None:
            self._securing.cancel()
