"""One connection: its handshake, then frames in both directions, with coalesced writes and a bounded send queue.

Each read from the socket leads to one call of ``Handler.received``, with every payload that the read completed. All
frames that are sent in one iteration of the event loop go out in one ``transport.write``; a lone frame may skip the
queue (``send_now``). Large payloads are sent in pieces, so that small ``urgent`` frames can overtake them. Otherwise
heartbeats would wait behind 50 MB, the peer would presume the sender dead, and the next leader would resend the 50 MB.
The *coalescer* flushes all connections of a loop; it is *armed* while a flush is certain to come. A connection's
*owner* is the listener or dialer that made it. ``HandshakeTransport`` authenticates the peer before there is a
``Connection``.

Invariants:

- ``Handler.opened`` comes first, ``Handler.closed`` exactly once and last, ``Handler.received`` only in between and
  never after ``close()``.
- Frames arrive in the order in which they were sent, without gaps, until the connection ends; only urgent frames may
  overtake any other frame. Frames that are lost with a connection are resent by the layers above.
- If more than ``_MAX_SEND_BUFFER_BYTES`` wait to be sent, the transport's own buffer included, the connection is
  aborted.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol, cast
from weakref import WeakKeyDictionary

from concoord_ray.errors import ConcoordError, ConfigurationError, FrameTooLarge, ProtocolViolation
from concoord_ray.protocol.net.frames import (
    HEADER_BYTES,
    NO_TLS,
    TLS_HELLO,
    Attached,
    FrameParser,
    Payload,
    bad_length,
    cut,
    frame,
    pack_length,
)
from concoord_ray.protocol.net.handshake import Handshake, PeerIdentity, RefusalReason
from concoord_ray.protocol.net.loop_logs import loop_safe_logger
from concoord_ray.protocol.net.sockets import CLOSE_TIMEOUT_S, close_within, tune
from concoord_ray.protocol.net.tls import channel_binding

logger = loop_safe_logger(__name__)


class WriteCoalescer:
    """Delays the writes of an event loop's connections, so that the frames of one iteration are written together.

    Frames sent while a read is being handled are written when its handler returns, all others at the end of the
    iteration. Writing right after the handler saves a pass through the selector: a third of an echo's latency on
    uvloop.

    A coalescer must not reference its loop, since the loop is its key in a ``WeakKeyDictionary``.
    """

    __slots__ = ("armed", "waiting")

    def __init__(self) -> None:
        #: Whether ``flush`` will be called: by a callback of the loop, or after the read that is being handled.
        self.armed = False
        self.waiting: list[Connection] = []

    def arm(self, loop: asyncio.AbstractEventLoop) -> None:
        """Schedule a flush at the end of the loop's current iteration."""
        self.armed = True
        loop.call_soon(self._end)

    def flush(self) -> None:
        """Flush every waiting connection now."""
        if self.waiting:
            waiting = self.waiting
            self.waiting = []
            for connection in waiting:
                connection.flush()

    def run(self, step: Callable[..., object], *arguments: Any) -> None:
        """Call ``step``, and write the frames that it has sent as soon as it returns."""
        was_armed = self.armed
        self.armed = True
        try:
            step(*arguments)
        finally:
            self.armed = was_armed
        self.flush()

    def _end(self) -> None:
        self.armed = False
        self.flush()


_coalescers: WeakKeyDictionary[asyncio.AbstractEventLoop, WriteCoalescer] = WeakKeyDictionary()


def coalescer_of(loop: asyncio.AbstractEventLoop) -> WriteCoalescer:
    """Return the coalescer that all connections of ``loop`` share."""
    coalescer = _coalescers.get(loop)
    if coalescer is None:
        coalescer = _coalescers[loop] = WriteCoalescer()
    return coalescer


#: Size of one write while more data is queued. Smaller writes add overhead, and larger ones delay urgent frames.
_PIECE_BYTES = 128 << 10
#: Backpressure: ``has_capacity`` is False while more than this is queued. Senders that can delay data then wait.
_SEND_WINDOW_BYTES = 16 << 20
#: A connection with more than this in its send queue is aborted.
_MAX_SEND_BUFFER_BYTES = 256 << 20


class Handler(Protocol):
    """The callbacks that receive a connection's events. They run on the event loop, and must not block."""

    def opened(self, connection: Connection) -> None:
        """Handle a new connection; ``connection.peer`` is authenticated."""

    def received(self, connection: Connection, payloads: list[Payload]) -> None:
        """Handle the payloads that one read completed, in order."""

    def closed(self, connection: Connection) -> None:
        """Handle the end of a connection, whichever side has ended it, and for whatever reason."""


class SendPosition(NamedTuple):
    """An offset in the stream of bytes that a connection sends."""

    connection: Connection
    position: int

    @property
    def has_passed(self) -> bool:
        """Whether all bytes before this offset have certainly left this process, or never will."""
        return not self.connection.is_open or self.connection.sent_bytes >= self.position


class Connection(asyncio.Protocol):
    """A connection to an authenticated peer. Made by listeners and dialers, used by handlers."""

    __slots__ = (
        "_close_timer", "_closing", "_coalescer", "_gone", "_handler", "_loop", "_max_frame_bytes",
        "_max_unsplit_bytes", "_on_drained", "_outgoing", "_parser", "_queue_limit_bytes", "_queued_bytes",
        "_transport", "_urgent", "_urgent_bytes", "_waiting", "_writing_paused", "_written_bytes", "dialed", "peer",
    )  # fmt: skip

    def __init__(
        self,
        transport: asyncio.Transport,
        peer: PeerIdentity,
        *,
        dialed: bool,
        max_frame_bytes: int,
        handler: Handler,
        gone: Callable[[Connection], None],
    ) -> None:
        """``dialed`` says that this side opened the connection. ``gone`` notifies the owner once it has closed."""
        self.peer = peer
        self.dialed = dialed
        self._transport = transport
        self._handler = handler
        self._gone = gone
        self._loop = asyncio.get_running_loop()
        self._parser = FrameParser(max_frame_bytes)
        self._max_frame_bytes = max_frame_bytes
        self._max_unsplit_bytes = min(max_frame_bytes, _PIECE_BYTES)  # The longest payload that is sent in one piece.
        # The send queue. In both lists, length headers alternate with payloads or pieces. ``_urgent`` is written first.
        # ``_queued_bytes`` is the size of both lists together.
        self._outgoing: deque[bytes | memoryview] = deque()
        self._urgent: list[bytes] = []
        self._queued_bytes = 0
        self._urgent_bytes = 0
        # Bytes given to the transport, so that a sender can tell when its frame has left (``SendPosition``). Urgent
        # frames that overtook are not counted, or the frames behind them would seem to have left too early.
        self._written_bytes = 0
        self._queue_limit_bytes = _MAX_SEND_BUFFER_BYTES  # Lowered by the size of the transport's buffer, if full.
        self._coalescer = coalescer_of(self._loop)
        self._waiting = False  # Whether the coalescer has a flush pending for this connection.
        self._writing_paused = False  # Whether the transport's buffer is full.
        self._closing = False
        self._close_timer: asyncio.TimerHandle | None = None  # Aborts a close that takes too long.
        self._on_drained: Callable[[], None] | None = None  # Called once, when the send queue has been written.

    def __repr__(self) -> str:
        return f"<Connection {'to' if self.dialed else 'from'} {self.peer}{' closing' if self._closing else ''}>"

    @property
    def is_open(self) -> bool:
        """Whether ``send`` accepts frames."""
        return not self._closing

    def descriptor(self) -> int:
        """Return the file descriptor of the socket, -1 once it is closed."""
        sock = self._transport.get_extra_info("socket")
        return -1 if sock is None else int(sock.fileno())

    @property
    def send_buffer_bytes(self) -> int:
        """Number of bytes in the send queue and the transport's buffer, which have not reached the kernel yet."""
        return self._queued_bytes + self._transport.get_write_buffer_size()

    @property
    def sent_bytes(self) -> int:
        """Number of bytes that have certainly reached the kernel, without urgent frames that overtook others."""
        return self._written_bytes - self._transport.get_write_buffer_size()

    def send_position(self) -> SendPosition:
        """Return the offset after the last byte that was queued so far."""
        return SendPosition(self, self._written_bytes + self._queued_bytes - self._urgent_bytes)

    @property
    def has_capacity(self) -> bool:
        """Whether at most ``_SEND_WINDOW_BYTES`` are queued. Senders that can delay data do so while this is False."""
        waiting = self._queued_bytes
        if self._writing_paused:
            waiting += self._transport.get_write_buffer_size()
        return waiting <= _SEND_WINDOW_BYTES

    def when_drained(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, in a later iteration of the loop, when the send queue has been written.

        This replaces any earlier callback that has not been called yet.
        """
        self._on_drained = callback

    def begin(self, data: bytes) -> None:
        """Call ``Handler.opened``. Then handle ``data``, the bytes that followed the handshake in its last read."""
        try:
            self._handler.opened(self)
        except Exception:
            self._abort("the handler failed in opened()", is_bug=True)
        if data:
            self.data_received(data)

    def send(self, payload: Payload, *, urgent: bool = False) -> bool:
        """Queue one frame. It is written when the running handler returns, or at the end of the loop's iteration.

        An ``urgent`` frame overtakes the ordinary queue if more than ``_PIECE_BYTES`` are queued, and joins the end of
        that queue otherwise. So it may also overtake an earlier urgent frame that has joined the ordinary queue.

        Returns False, and drops the frame, if the connection is closing or its send buffer is full (which closes it).
        True does not promise delivery. Raises FrameTooLarge, with nothing sent, if ``payload`` is above the limit.
        """
        length = len(payload)
        if not 0 < length <= self._max_frame_bytes:
            raise self._unsendable(length)
        if self._closing:
            return False
        if self._queued_bytes > self._queue_limit_bytes:
            self._abort(f"the peer reads too slowly, and {self.send_buffer_bytes} bytes wait")
            return False
        if length > _PIECE_BYTES or isinstance(payload, Attached):  # That is a message with a separate large value.
            parts = list(cut(payload, _PIECE_BYTES))
            self._outgoing += parts
            # ``parts`` alternates headers and pieces. Count all headers but one, which is counted below.
            self._queued_bytes += (len(parts) // 2 - 1) * HEADER_BYTES
        elif urgent and self._queued_bytes > _PIECE_BYTES:
            self._urgent += (pack_length(length), payload)
            self._urgent_bytes += length + HEADER_BYTES
        else:
            self._outgoing.append(pack_length(length))
            self._outgoing.append(payload)
        self._queued_bytes += length + HEADER_BYTES
        if not self._waiting:  # Register with the coalescer, once for each flush.
            self._waiting = True
            coalescer = self._coalescer
            coalescer.waiting.append(self)
            if not coalescer.armed:
                coalescer.arm(self._loop)
        return True

    def send_now(self, payload: bytes) -> bool:
        """Write one frame at once, bypassing the queue. This is for a sender that has no other frames to send with it.

        Returns False, and does nothing, if the frame is large or would have to wait: then ``send`` it.
        """
        length = len(payload)
        if self._queued_bytes > 0 or self._writing_paused or self._closing or not 0 < length <= self._max_unsplit_bytes:
            return False
        self._written_bytes += length + HEADER_BYTES
        self._transport.write(pack_length(length) + payload)
        return True

    def flush(self) -> None:
        """Write the queued frames now. This is optional after the last ``send``, and saves a loop iteration."""
        self._waiting = False
        self._write()
        self._notify_drained()

    def close(self) -> None:
        """Send what is queued, then close; ``Handler.closed`` follows. Nothing more is received."""
        if self._closing:
            return
        while self._queued_bytes:
            self._writing_paused = False  # The transport accepts data beyond its limit.
            self._write()
        self._closing = True
        self._close_timer = close_within(self._transport, CLOSE_TIMEOUT_S)

    # Called by the transport.

    def data_received(self, data: bytes) -> None:
        """Parse one read, pass its payloads to the handler, and then write the frames that the handler has sent."""
        if self._closing:
            return
        try:
            payloads = self._parser.feed(data)
        except ProtocolViolation as error:
            self._abort(str(error))
            return
        if not payloads:
            return
        coalescer = self._coalescer  # This is ``WriteCoalescer.run`` inlined, since it runs for every read.
        was_armed = coalescer.armed
        coalescer.armed = True  # The handler's sends need not schedule a flush, since one follows below.
        try:
            self._handler.received(self, payloads)
        except Exception:
            self._abort("the handler failed in received()", is_bug=True)
        finally:
            coalescer.armed = was_armed
        if coalescer.waiting:
            coalescer.flush()

    def pause_writing(self) -> None:
        """Hold further frames in the send queue, since the transport's buffer is full."""
        self._writing_paused = True
        self._queue_limit_bytes = _MAX_SEND_BUFFER_BYTES - self._transport.get_write_buffer_size()

    def resume_writing(self) -> None:
        """Write again: the transport's buffer has drained."""
        self._writing_paused = False
        self._queue_limit_bytes = _MAX_SEND_BUFFER_BYTES
        self._write()
        self._notify_drained()

    def connection_lost(self, exc: Exception | None) -> None:
        """Clean up and notify the handler, whichever side ended the connection."""
        self._closing = True
        if self._close_timer is not None:
            self._close_timer.cancel()
        self._transport.abort()  # Otherwise Python 3.10 treats a TLS transport that the peer closed as open.
        self._drop_queue()
        try:
            self._handler.closed(self)
        except Exception:
            logger.exception("%r: the handler failed in closed()", self)
        self._gone(self)  # Let the owner forget this connection. A dialer then reconnects.

    # Internal.

    def _write(self) -> None:
        """Write queued frames, urgent frames first, until the transport's buffer is full."""
        # Do not use ``transport.writelines``: in Python 3.12, where it would save the copy, it ignores the high-water
        # mark (CVE-2024-12254), which bounds the send buffer.
        while self._queued_bytes and not self._writing_paused:
            if self._urgent or self._queued_bytes > _PIECE_BYTES:
                data = self._pop_piece()  # All urgent frames, and about ``_PIECE_BYTES`` of the ordinary queue.
                self._queued_bytes -= len(data)
            else:
                data = b"".join(self._outgoing)
                self._outgoing.clear()
                self._queued_bytes = 0
            self._written_bytes += len(data)
            self._transport.write(data)  # If this fills the buffer, the transport calls ``pause_writing`` at once.

    def _pop_piece(self) -> bytes:
        """Remove and return all urgent frames, followed by about ``_PIECE_BYTES`` of the ordinary queue."""
        parts: list[bytes | memoryview] = [*self._urgent]
        self._urgent.clear()
        self._written_bytes -= self._urgent_bytes  # ``_write`` adds all of the result, but urgent bytes do not count.
        self._urgent_bytes = 0
        size = 0
        while self._outgoing and size < _PIECE_BYTES:
            parts += (self._outgoing.popleft(), self._outgoing.popleft())
            size += len(parts[-1])
        return b"".join(parts)

    def _notify_drained(self) -> None:
        callback = self._on_drained
        if callback is not None and not self._writing_paused:
            self._on_drained = None
            self._loop.call_soon(callback)

    def _unsendable(self, length: int) -> Exception:
        if length == 0:
            return ValueError("an empty payload is not a frame: send at least one byte.")
        return FrameTooLarge(
            f"a message of {length} bytes to {self.peer} is above max_frame_bytes={self._max_frame_bytes}; nothing was "
            "sent. Pass less data in one call, or raise max_frame_bytes with concoord.restart(ENSEMBLE, ...)."
        )

    def _abort(self, reason: str, *, is_bug: bool = False) -> None:
        """Log ``reason``, with the traceback if it is a bug. Then close at once, without sending what is queued."""
        logger.log(logging.ERROR if is_bug else logging.WARNING, "%r is cut: %s", self, reason, exc_info=is_bug)
        self._closing = True
        self._drop_queue()
        self._transport.abort()

    def _drop_queue(self) -> None:
        self._outgoing.clear()
        self._urgent.clear()
        self._queued_bytes = self._urgent_bytes = 0


#: Timeout for TCP connect, TLS and handshake together.
HANDSHAKE_TIMEOUT_S = 5.0
_MAX_HANDSHAKE_FRAME_BYTES = 4 << 10


class HandshakeFailed(ConcoordError):
    """The peer closed the connection or fell silent during the handshake. Dialing again is safe."""


class HandshakeOutcome(NamedTuple):
    """The result of a handshake: either ``connection``, or ``error`` with the ``refusal`` reason that classifies it."""

    connection: Connection | None
    error: Exception | None = None
    refusal: RefusalReason | None = None


class HandshakeTransport(asyncio.Protocol):
    """Runs one handshake over one transport. Calls ``settled`` exactly once, before ``Handler.opened``.

    It is the transport's protocol until both sides are authenticated, then hands the transport to a new ``Connection``.
    So ``Connection`` needs no code for handshakes on its hot path. Until then, no frame above
    ``_MAX_HANDSHAKE_FRAME_BYTES`` is buffered.
    """

    def __init__(
        self,
        make_handshake: Callable[[bytes], Handshake],
        max_frame_bytes: int,
        handler: Handler,
        settled: Callable[[HandshakeOutcome], None],
        gone: Callable[[Connection], None],
    ) -> None:
        """Prepare to authenticate a peer, and then to create a ``Connection`` for ``handler``."""
        self._make_handshake = make_handshake  # Its argument is the TLS channel binding, known only once connected.
        self._max_frame_bytes = max_frame_bytes
        self._handler = handler
        self._settled = settled  # Called exactly once, with the new connection or the error.
        self._gone = gone  # Called when that connection has closed, so that its owner can forget it.
        self._is_over = False  # Whether the handshake has succeeded or failed.
        self._buffer = b""  # The received bytes of an incomplete handshake frame.
        self._transport: asyncio.Transport | None = None
        # Start the timeout now, since with TLS ``connection_made`` is called only after the first round trips.
        loop = asyncio.get_running_loop()
        late = HandshakeFailed(f"the handshake did not finish within {HANDSHAKE_TIMEOUT_S} s.")
        self._timer = loop.call_later(HANDSHAKE_TIMEOUT_S, self._fail, RefusalReason.TIMEOUT, late)

    @property
    def is_connected(self) -> bool:
        """Whether TCP, and TLS if configured, were established."""
        return self._transport is not None

    def abandon(self, refusal: RefusalReason, error: Exception) -> None:
        """End the handshake with this error, unless it has ended already."""
        if not self._is_over:
            self._fail(refusal, error)

    # Called by the transport.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake. TCP, and TLS if configured, are established."""
        self._transport = cast(asyncio.Transport, transport)
        if self._is_over:
            self._transport.abort()
            return
        tune(transport)
        self._handshake = self._make_handshake(channel_binding(transport))
        first = self._handshake.start()
        if first is not None:
            self._transport.write(frame(first))

    def data_received(self, data: bytes) -> None:
        """Split a read into handshake frames, and process them. Any bytes after the last go to the new connection."""
        data = self._buffer + data
        while len(data) >= HEADER_BYTES and not self._is_over:
            length = int.from_bytes(data[:HEADER_BYTES], "big")
            if not 0 < length <= _MAX_HANDSHAKE_FRAME_BYTES:  # An unauthenticated peer must not make us buffer much.
                is_tls = data.startswith(TLS_HELLO)  # The peer speaks TLS, and this port does not.
                if is_tls and self._transport is not None:
                    self._transport.write(NO_TLS)  # Say so, or the peer could not tell this port from a dead server.
                self._fail(
                    RefusalReason.MALFORMED, bad_length(length, _MAX_HANDSHAKE_FRAME_BYTES), has_told_peer=is_tls
                )
                return
            stop = HEADER_BYTES + length
            if len(data) < stop:
                break
            payload = data[HEADER_BYTES:stop]
            data = data[stop:]
            self._step(payload, data)  # If this completes the handshake, the new connection gets ``data``.
        self._buffer = data

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail the handshake, unless it has ended already."""
        if self._transport is not None:
            self._transport.abort()  # Otherwise Python 3.10 treats a TLS transport that the peer closed as open.
        if self._is_over:
            return
        if isinstance(exc, ssl.SSLError):
            hint = "use certificates of one CA, valid today, in every process."
            self._fail(RefusalReason.TLS, ConfigurationError(f"TLS failed: {exc}; {hint}"))
        else:
            reason = f" ({exc})" if exc else ""
            error = HandshakeFailed(f"the peer closed during the handshake{reason}.")
            error.__cause__ = exc  # The dialer inspects the cause to choose a log level.
            self._fail(RefusalReason.LEFT, error)

    # Internal.

    def _step(self, payload: bytes, remainder: bytes) -> None:
        """Process one handshake message. On success, hand the transport and the unread bytes to a ``Connection``."""
        assert self._transport is not None  # The payload arrived over it.
        step = self._handshake.receive(payload)
        if step.reply is not None:  # Send it even before an error, since it may be a refusal.
            self._transport.write(frame(step.reply))
        if step.error is not None:
            self._fail(step.refusal or RefusalReason.MALFORMED, step.error, has_told_peer=step.reply is not None)
        elif step.peer is not None:  # The peer is authenticated.
            self._end()  # Cancel the handshake's timeout.
            connection = Connection(
                self._transport,
                step.peer,
                dialed=self._handshake.dialed,
                max_frame_bytes=self._max_frame_bytes,
                handler=self._handler,
                gone=self._gone,
            )
            self._transport.set_protocol(connection)
            self._settled(HandshakeOutcome(connection))  # Notify the owner first, since ``begin`` runs the handler.
            connection.begin(remainder)

    def _fail(self, refusal: RefusalReason, error: Exception, *, has_told_peer: bool = False) -> None:
        """End the handshake with an error, and close the transport.

        ``has_told_peer`` means that a refusal for the peer has been written to the transport. The transport then gets
        time to send it; otherwise the transport is aborted.
        """
        self._end()  # Mark the handshake as over, and cancel its timeout.
        if self._transport is not None:
            if has_told_peer:
                close_within(self._transport, CLOSE_TIMEOUT_S)
            else:
                self._transport.abort()
        self._settled(HandshakeOutcome(None, error, refusal))  # Notify the owner. ``refusal`` classifies the error.

    def _end(self) -> None:
        self._is_over = True
        self._timer.cancel()
