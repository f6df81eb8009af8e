"""Long byte strings that are stored in pieces, so that snapshots are written, sent and read without being copied."""

from __future__ import annotations

import io
from bisect import bisect_right
from collections.abc import Iterable, Iterator

#: The maximum size of one copy, which takes a tenth of a millisecond.
_BLOCK_BYTES = 1 << 20


class ChunkedBytes:
    """A long byte string, stored in pieces. It acts as an append-only file; ``reader`` returns a readable file.

    Large values are not copied: a pickler passes ``bytes`` of 64 KiB or more through unchanged. So the snapshot of a
    hundred values of a megabyte refers to those same values, and needs no additional memory.

    A piece never changes once it was added. Buffers other than ``bytes`` could be changed later, so they are copied.
    """

    __slots__ = ("_offsets", "_size", "pieces")

    def __init__(self, pieces: Iterable[bytes] = ()) -> None:
        #: The contents in order. No piece is empty.
        self.pieces: list[bytes] = []
        #: The offset of each piece.
        self._offsets: list[int] = []
        self._size = 0
        for piece in pieces:
            self._append(piece)

    @classmethod
    def of(cls, data: bytes | ChunkedBytes) -> ChunkedBytes:
        """Wrap ``bytes`` in a ``ChunkedBytes`` without copying. A ``ChunkedBytes`` is returned as it is."""
        return data if isinstance(data, ChunkedBytes) else cls((data,))

    def __len__(self) -> int:
        return self._size

    def __bytes__(self) -> bytes:
        return b"".join(self.pieces)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ChunkedBytes) and bytes(self) == bytes(other)

    __hash__ = None  # type: ignore[assignment]  # Mutable.

    def write(self, data: bytes | bytearray | memoryview) -> int:
        """Append bytes, and return their number, as ``pickle.Pickler`` expects of a file."""
        if type(data) is bytes:
            self._append(data)
            return len(data)
        with memoryview(data) as view, view.cast("B") as octets:
            for begin in range(0, len(octets), _BLOCK_BYTES):
                self._append(bytes(octets[begin : begin + _BLOCK_BYTES]))
            return len(octets)

    def cut(self, begin: int, size: int) -> bytes:
        """Return the ``size`` bytes that start at the offset ``begin``, or fewer if the data end earlier."""
        return b"".join(self._parts(begin, size))

    def section(self, begin: int, size: int) -> ChunkedBytes:
        """Return the same bytes as ``cut``, without joining the pieces."""
        return ChunkedBytes(self._parts(begin, size))

    def reader(self, begin: int = 0) -> ChunkedReader:
        """Return a file that reads from the offset ``begin``. Nothing may be appended while it is in use."""
        return ChunkedReader(self, begin)

    def _append(self, piece: bytes) -> None:
        if piece:
            self.pieces.append(piece)
            self._offsets.append(self._size)
            self._size += len(piece)

    def _parts(self, begin: int, size: int) -> Iterator[bytes]:
        """Yield the ``size`` bytes from offset ``begin`` on, piece by piece. Whole pieces are not copied."""
        index = bisect_right(self._offsets, begin) - 1
        while size > 0 and begin < self._size:
            piece = self.pieces[index]
            first = begin - self._offsets[index]
            part = piece[first : first + size]
            yield part
            begin += len(part)
            size -= len(part)
            index += 1


class ChunkedReader(io.IOBase):
    """A read-only file over a ``ChunkedBytes``, for ``pickle.Unpickler``."""

    __slots__ = ("_chunks", "_offset")

    def __init__(self, chunks: ChunkedBytes, begin: int) -> None:
        self._chunks = chunks
        self._offset = begin

    def read(self, size: int, /) -> bytes:  # type: ignore[override]  # The base has no ``read`` at run time.
        """Return the next ``size`` bytes, or as many as are left."""
        data = self._chunks.cut(self._offset, size)
        self._offset += len(data)
        return data

    def tell(self) -> int:
        """Return the offset of the next byte, which ``pickletools`` asks for."""
        return self._offset

    def readinto(self, buffer: memoryview, /) -> int:
        """Fill the buffer with the next bytes, or as many as remain, and return their number."""
        filled = 0
        while filled < len(buffer):
            data = self.read(min(_BLOCK_BYTES, len(buffer) - filled))
            if not data:
                break
            buffer[filled : filled + len(data)] = data
            filled += len(data)
        return filled
