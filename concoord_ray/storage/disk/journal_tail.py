"""The newest records of an acceptor's ``journal``: a ring buffer in shared memory, which outlives the process.

This **tail** lets a restarted acceptor recover the frames (appends) that had not reached the disk. A position counts
the bytes of all frames. The header holds the end position and the acceptor's **incarnation** (its random identity).
"""

from __future__ import annotations

import mmap
import os
import struct
from pathlib import Path

from concoord_ray.storage.disk.vote_log import (
    is_at,
    replacing,
    write_at,
)

#: The header of a tail: the acceptor's incarnation, and the position of the end.
_HEADER = struct.Struct("QQ")
_INCARNATION = 0
_END = 1


class Tail:
    """The position of the journal's end, and a ring with the newest frames. Writing them needs no system call."""

    def __init__(self, path: Path, incarnation: int, size_bytes: int) -> None:
        """Create an empty tail in private memory. ``persist`` moves it to ``path``."""
        self.path = path
        self._use(memoryview(bytearray(_HEADER.pack(incarnation, 0) + bytes(size_bytes))), None)

    @classmethod
    def open(cls, path: Path) -> Tail:
        """Map the tail of the journal's previous process. Raises ValueError if it is absent or invalid, or OSError."""
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
        except FileNotFoundError:
            raise ValueError(f"its newest part, {path}, is gone") from None
        try:
            file = os.fstat(descriptor)
            if file.st_uid != os.geteuid() or file.st_size <= _HEADER.size:  # Anybody may write to /dev/shm.
                raise ValueError(f"{path} is not its newest part")
            tail = cls(path, 0, 0)  # An empty tail, whose memory is then replaced by the mapped file.
            tail._use(memoryview(mmap.mmap(descriptor, 0)), file)
            return tail
        finally:
            os.close(descriptor)

    def _use(self, memory: memoryview, file: os.stat_result | None) -> None:
        self._memory = memory
        self._file = file
        self._ring = memory[_HEADER.size :]
        #: The incarnation and the end. Each is stored by one instruction, which no kill can split.
        self._numbers = memory[: _HEADER.size].cast("Q")
        self.incarnation: int = self._numbers[_INCARNATION]
        self.end: int = self._numbers[_END]
        self.size_bytes = len(self._ring)

    def add(self, first: bytes, remainder: bytes, end: int) -> None:
        """Append the frame ``first + remainder``, which ends at ``end``. A frame larger than the ring is not stored."""
        length = end - self.end
        start = self.end % self.size_bytes
        until_wrap = self.size_bytes - start
        if length <= until_wrap:
            middle = start + len(first)
            self._ring[start:middle] = first
            self._ring[middle : start + length] = remainder
        elif length <= self.size_bytes:
            frame = memoryview(first + remainder)
            self._ring[start:] = frame[:until_wrap]
            self._ring[: length - until_wrap] = frame[until_wrap:]
        # Set the end last, in case of a kill. An unstored frame moves it too, so that a restart can detect its loss.
        self._numbers[_END] = self.end = end

    def move_to(self, end: int) -> None:
        """Set the end position, after frames that the file or the ring already contains."""
        self._numbers[_END] = self.end = end

    def read_from(self, position: int) -> bytes:
        """Return the whole ring, rotated to begin at ``position``."""
        start = position % self.size_bytes
        return b"".join((self._ring[start:], self._ring[:start]))

    def persist(self) -> None:
        """Write the tail to its path if it is missing there, or else touch it, so ``temp_storage.sweep`` spares it."""
        if self._file is not None and is_at(self._file, self.path):
            os.utime(self.path)
        else:
            self._replace_by(self._memory)

    def resize(self, size_bytes: int, position: int) -> None:
        """Move the frames from ``position`` on to a ring of another size. After an ``OSError`` the old ring stays."""
        other = Tail(self.path, self.incarnation, size_bytes)
        position = min(position, self.end)
        other.move_to(position)
        other.add(b"", self.read_from(position)[: self.end - position], self.end)
        self._replace_by(other._memory)

    def _replace_by(self, content: memoryview) -> None:
        with replacing(self.path) as descriptor:
            write_at(descriptor, 0, (content,))  # This allocates all pages, so that no later store can fail.
            memory = memoryview(mmap.mmap(descriptor, 0))
            file = os.fstat(descriptor)
        self._numbers[_INCARNATION] = 0  # The old file may only have been moved. No process must ever resume from it.
        self._use(memory, file)
