"""Length-prefixed framing: how payloads are delimited in a stream of bytes.

A payload is sent as one frame or, if large, in *pieces*, between which other frames may pass. An ``Attached`` payload
is a *head* (an encoded message) followed by one large value in pieces. Flag bits in the length mark pieces and heads. A
*chunk* is the part of a frame, head or piece that one read from the socket has delivered.

Connections between processes use this format, and so does the socket between a replica and its executor. This module
does no I/O and imports neither ``asyncio`` nor ``ssl``, which an executor should not have to load.
"""

from __future__ import annotations

import io
import struct
import sys
from collections.abc import Callable, Iterator

import msgspec

from concoord_ray.config import LARGEST_FRAME_BYTES
from concoord_ray.errors import FrameTooLarge, ProtocolViolation

#: Size of the length in front of every payload or piece.
HEADER_BYTES = 4
#: The two highest bits of a length, see ``FrameParser``.
_PIECE = 1 << 31
_LAST = 1 << 30
_LENGTH_MASK = _LAST - 1
#: Without ``_PIECE``, the second bit marks the head of an ``Attached``.
_HEAD = _LAST
#: A part of a payload is copied if it is smaller than this, or than a quarter of the buffer that it was read in. A
#: memoryview of the part would keep that whole buffer in memory.
_MIN_UNCOPIED_BYTES = 16 << 10
pack_length = struct.Struct(">I").pack
_length_at = struct.Struct(">I").unpack_from


class Attached(msgspec.Struct, frozen=True):
    """A payload in two parts: an encoded message in which one large value was left empty, and that value.

    The value is sent from the bytes object that the sender already has, and arrives as a separate bytes object. So
    neither encoding nor decoding the message copies it.
    """

    head: bytes
    value: bytes

    def __len__(self) -> int:
        return len(self.head) + len(self.value)


Payload = bytes | Attached


def frame(payload: bytes) -> bytes:
    """Return ``payload`` as one frame. This checks ``LARGEST_FRAME_BYTES``, not a connection's lower limit."""
    if len(payload) > LARGEST_FRAME_BYTES:
        raise FrameTooLarge(f"{len(payload)} bytes do not fit into one frame (at most {LARGEST_FRAME_BYTES}).")
    if not payload:
        raise ValueError("an empty payload is not a frame: send at least one byte.")
    return pack_length(len(payload)) + payload


def frames(payload: bytes) -> bytes:
    """Return a payload of any size as bytes to send: one frame, or pieces if it is too large for one."""
    if len(payload) <= LARGEST_FRAME_BYTES:
        return pack_length(len(payload)) + payload
    return b"".join(cut(payload, LARGEST_FRAME_BYTES))


def cut(payload: Payload, piece_bytes: int) -> Iterator[bytes | memoryview]:
    """Cut ``payload`` into pieces of at most ``piece_bytes``. For each, yield its length header and then the piece.

    The head of an ``Attached`` comes first, and is not cut.
    """
    if isinstance(payload, Attached):
        yield pack_length(_HEAD | len(payload.head))
        yield payload.head
        payload = payload.value
    view = memoryview(payload)
    for start in range(0, len(payload), piece_bytes):
        piece = view[start : start + piece_bytes]
        is_last = start + piece_bytes >= len(payload)
        yield pack_length(_PIECE | (_LAST if is_last else 0) | len(piece))
        yield piece


#: The first bytes that a TLS client sends.
TLS_HELLO = b"\x16\x03"
#: The reply of a port without TLS to ``TLS_HELLO``, by which the client distinguishes it from a dead server.
NO_TLS = b"This port has no TLS.\n"


def bad_length(header: int, max_frame_bytes: int, before: int = 0) -> ProtocolViolation:
    """Return the error for a length that no correct peer sends, with a guess at the protocol that the peer speaks.

    ``before`` is the number of bytes already received of the same payload, if it comes in pieces.
    """
    length = before + (header & _LENGTH_MASK) if header & _PIECE else header
    start = pack_length(header)  # The four bytes as received, which may be the start of another protocol.
    if start.startswith(TLS_HELLO):
        hint = " It looks like TLS: set Ray's RAY_USE_TLS alike in every process of the ensemble."
    elif start in (b"GET ", b"POST", b"HEAD", b"PUT ", b"PRI ", b"HTTP", b"SSH-"):
        hint = f" It looks like {start.decode().strip(' -')}: this port speaks only the protocol of concoord_ray."
    else:
        hint = " If the peer is one of ours, give every process the same max_frame_bytes."
    return ProtocolViolation(
        f"frame of {length} bytes announced (first bytes {start.hex()}), allowed are 1 to {max_frame_bytes}.{hint}"
    )


class FrameParser:
    """Cuts a stream of bytes into payloads. No I/O.

    A frame is a 4-byte big-endian length, then that many bytes of payload. A large payload may be sent in pieces, each
    with its own length. The highest bit of a length marks a piece, and the second-highest bit marks the last piece.
    Whole frames may come between the pieces of a payload, but pieces of another payload may not. The second-highest bit
    without the highest marks the head of an ``Attached``. The pieces that follow the head are its value.

    - A payload has between one byte and the limit. Any other length is rejected as soon as its four bytes are there,
      before anything is buffered for it. After a violation neither parser nor connection is used again.
    - Every byte is copied at most twice, so a large frame costs time linear in its size, however many reads it took.
    - An unfinished payload takes no more than a few times its size of memory, however small its pieces are.
    """

    __slots__ = (
        "_attached_to",
        "_chunks",
        "_flags",
        "_max_frame_bytes",
        "_max_payload_bytes",
        "_missing_bytes",
        "_partial_length",
        "_pieces",
        "_unfinished_bytes",
    )

    def __init__(self, max_payload_bytes: int = sys.maxsize) -> None:
        self._max_payload_bytes = max_payload_bytes
        self._max_frame_bytes = min(max_payload_bytes, LARGEST_FRAME_BYTES)  # A larger payload must come in pieces.
        #: ``_partial_length`` holds the first bytes of an incomplete length, and ``_chunks`` the first bytes of an
        #: incomplete frame or piece. At most one of the two is non-empty.
        self._partial_length = b""
        self._chunks: list[bytes | memoryview] = []
        self._missing_bytes = 0  # The bytes that the incomplete frame or piece still needs.
        #: The flag bits in the length of the frame, head or piece being read: 0 for an ordinary frame.
        self._flags = 0
        #: The pieces received of an unfinished payload, and their size including the incomplete one.
        self._pieces: list[bytes | bytearray | memoryview] = []
        self._unfinished_bytes = 0
        #: The head of the unfinished payload, if that is an ``Attached``.
        self._attached_to = b""

    def feed(self, data: bytes) -> list[Payload]:
        """Parse the next bytes of the stream, and return every payload that they complete.

        Raises ProtocolViolation on a length that is zero or above the limit. Payloads completed earlier in the same
        ``data`` are then dropped, as is the connection.
        """
        length = len(data) - HEADER_BYTES
        if self._missing_bytes == 0 and not self._partial_length and 0 < length <= self._max_frame_bytes:
            payload = data.removeprefix(pack_length(length))  # This strips the header only if it has that length.
            if len(payload) == length:  # The most common read is one whole frame.
                return [payload]
        payloads: list[Payload] = []
        position = self._missing_bytes
        if position:  # The data continue an incomplete frame or piece.
            if len(data) < position:
                self._chunks.append(data)
                self._missing_bytes -= len(data)
                return payloads
            self._chunks.append(memoryview(data)[:position])
            self._missing_bytes = 0
            self._complete(payloads)  # Consume ``_chunks``. If they finish a payload, append it.
        elif self._partial_length:
            data = self._partial_length + data
            self._partial_length = b""
        end = len(data)
        while (start := position + 4) <= end:
            (length,) = _length_at(data, position)
            if 0 < length <= self._max_frame_bytes:
                self._flags = 0
                position = start + length
                if position <= end:
                    payloads.append(data[start:position])
                    continue
            else:  # A flag bit makes the length exceed any limit. ``_begin_piece`` raises unless it is a head or piece.
                position = start + self._begin_piece(length)
            if position > end:
                self._chunks.append(memoryview(data)[start:])
                self._missing_bytes = position - end
                return payloads
            self._chunks.append(memoryview(data)[start:position])
            self._complete(payloads)
        if position < end:
            self._partial_length = data[position:]
        return payloads

    def read_remainder(self, read_into: Callable[[memoryview], int]) -> list[Payload]:
        """Read the remainder of an incomplete frame or piece into its final buffer, and return any completed payload.

        This saves a copy, and half of the page faults. It is for a reader that may block, and that trusts its peer
        enough to allocate the announced length up front. ``read_into`` is like ``socket.recv_into``.

        Raises EOFError if the stream ends first.
        """
        payloads: list[Payload] = []
        if not self._missing_bytes:
            return payloads
        position = sum(map(len, self._chunks))
        # ``BytesIO`` is the only writable buffer that can become a bytes object without a copy.
        buffer = io.BytesIO(bytes(position + self._missing_bytes))
        buffer.writelines(self._chunks)
        with buffer.getbuffer() as memory:
            while position < len(memory):
                n_read = read_into(memory[position:])
                if not n_read:
                    raise EOFError
                position += n_read
        self._chunks = [buffer.getvalue()]
        self._missing_bytes = 0
        self._complete(payloads)
        return payloads

    def _begin_piece(self, header: int) -> int:
        """Check the header of a piece or of a head, and return its length."""
        length = header & _LENGTH_MASK
        self._flags = header - length
        is_in_order = self._flags & _PIECE or (self._flags == _HEAD and not self._unfinished_bytes)
        if not is_in_order or not length or self._unfinished_bytes + length > self._max_payload_bytes:
            raise bad_length(header, self._max_payload_bytes, self._unfinished_bytes)
        self._unfinished_bytes += length
        return length

    def _complete(self, payloads: list[Payload]) -> None:
        """Process ``_chunks``, which now form a whole frame, head or piece. Add a finished payload to ``payloads``."""
        if not self._flags:  # An ordinary frame.
            payloads.append(b"".join(self._chunks))
        elif self._flags == _HEAD:
            self._attached_to = b"".join(self._chunks)  # Hold the head until its value's last piece arrives.
        else:
            for chunk in self._chunks:
                self._store_chunk(chunk)  # Add it to ``_pieces``.
            if self._flags & _LAST:
                joined = b"".join(self._pieces)
                payloads.append(Attached(self._attached_to, joined) if self._attached_to else joined)
                self._pieces.clear()
                self._unfinished_bytes = 0
                self._attached_to = b""
        self._chunks.clear()

    def _store_chunk(self, chunk: bytes | memoryview) -> None:
        """Add a chunk of an unfinished payload to ``_pieces``, without letting it pin a much larger read buffer.

        A chunk is copied if it is small, or is a view of less than a quarter of its underlying buffer.
        """
        pieces = self._pieces
        size = len(chunk)
        if size >= _MIN_UNCOPIED_BYTES and (isinstance(chunk, bytes) or 4 * size >= memoryview(chunk.obj).nbytes):
            pieces.append(chunk)
        elif pieces and isinstance(pieces[-1], bytearray):  # Merge copies, to avoid an object for each tiny chunk.
            pieces[-1] += chunk
        else:
            pieces.append(bytearray(chunk))
