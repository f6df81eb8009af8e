"""A blocking connection, authenticated by a shared secret, for a command that has no event loop (``join_ticket``)."""

from __future__ import annotations

import socket
import ssl
import time

from concoord_ray.protocol.net.frames import FrameParser, frame
from concoord_ray.protocol.net.handshake import Address, ConnectorHandshake
from concoord_ray.protocol.net.sockets import PEER_TIMEOUT_S, enable_keepalive

_READ_BYTES = 64 << 10


class BlockingConnection:
    """An authenticated connection whose methods block. One thread uses it at a time.

    After an error or an interrupt it must be closed, since a frame may have been sent or read in part.
    """

    def __init__(
        self,
        address: Address,
        handshake: ConnectorHandshake,
        max_frame_bytes: int,
        timeout_s: float,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        """Connect and run the handshake. ``timeout_s`` from now is the deadline for this and every later ``receive``.

        Raises OSError if the peer cannot be reached in time, and the handshake's ConcoordError if that fails.
        ``tls`` is the dialing context of ``tls.load_tls_contexts``.
        """
        self._until_s = time.monotonic() + timeout_s
        self._parser = FrameParser(max_frame_bytes)
        self._sock = socket.create_connection(address, timeout_s)
        try:
            enable_keepalive(self._sock, PEER_TIMEOUT_S)
            self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if tls is not None:
                self._sock = secured = tls.wrap_socket(self._sock)
                # The handshake's proofs cover this value, so that they cannot be relayed to another TLS connection.
                handshake.binding = secured.get_channel_binding("tls-unique") or b""
            self._shake_hands(handshake)
        except BaseException:
            self._sock.close()
            raise

    def __del__(self) -> None:
        """Close the socket. Ctrl-C can make a thread drop the connection before any ``finally`` protects it."""
        if hasattr(self, "_sock"):
            self._sock.close()

    def _shake_hands(self, handshake: ConnectorHandshake) -> None:
        """Run the authentication handshake to completion, or raise its error."""
        if self._sock.getsockname() == self._sock.getpeername():
            # TCP self-connect: nothing listens on this local port, and the kernel chose it as the source port too.
            raise ConnectionRefusedError("nobody listens there")
        self.send(handshake.start())
        while True:
            for payload in self.receive():
                step = handshake.receive(payload)
                if step.reply is not None:  # Send it even before an error, since it may be a refusal.
                    self.send(step.reply)
                if step.error is not None:
                    raise step.error
                if step.peer is not None:  # The peer is authenticated.
                    return

    def send(self, payload: bytes) -> None:
        """Send one frame."""
        self._sock.sendall(frame(payload))

    def receive(self) -> list[bytes]:
        """Wait for at least one payload. Raises OSError if the connection ends, or its ``timeout_s`` is over."""
        while (left_s := self._until_s - time.monotonic()) > 0:
            self._sock.settimeout(left_s)
            if payloads := self._read():
                return payloads
        raise TimeoutError("the peer does not answer")

    def _read(self) -> list[bytes]:
        """Read from the socket once, and return the payloads that are now complete, if any."""
        data = self._sock.recv(_READ_BYTES)
        if not data:
            raise ConnectionResetError("the peer has closed the connection")
        return self._parser.feed(data)  # type: ignore[return-value]  # Only members are sent an ``Attached``.

    def descriptor(self) -> int:
        """Return the file descriptor of the socket, -1 once it is closed."""
        return self._sock.fileno()

    def close(self) -> None:
        """Close the connection."""
        self._sock.close()
