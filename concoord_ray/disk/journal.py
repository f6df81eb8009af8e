"""An acceptor's records without ``storage=``: the newest in shared memory, and the older ones in an unsynced file.

The event loop never touches the disk, which may stall. It copies each frame into the **tail**, a ring in shared memory
that outlives the process, and a thread copies the frames to the file before the ring overwrites them::

    position   0                        written           end
    file       [ state ][ frames .............][ reserved space ...... ]
    tail                            [ frames ..............]

**An acceptor never comes back as itself with fewer promises** (Rules P2 and P3). Before an answer leaves, the tail has
the position at which that answer's records end. The next process goes on as the same acceptor only if the file and the
tail together have every frame up to that position. If the disk has fallen behind by more than the ring holds, there is
a gap, and that process starts as a new acceptor. So nothing has to be written to a bad disk to say that it is bad.

When the ring is full, the loop waits for the disk for about half a second. Then it goes on with a ``fault``, and with a
much larger ring if shared memory has room. The frames also stay in this process until the disk takes them, which closes
any gap.

A file with a gap is set aside, and never deleted to make room. If all members die during a fault, its votes may be all
that is left of the calls before the fault, and a recovery reads them (``read_all_votes``).
"""

from __future__ import annotations

import contextlib
import logging
import mmap
import os
import shutil
import struct
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent import futures
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

import msgspec

from concoord_ray.disk.files import machine_faults
from concoord_ray.disk.temp_storage import TempDirectory, tail_of
from concoord_ray.errors import StorageError
from concoord_ray.paxos.messages import Accepted, Joined, Record, Truncated
from concoord_ray.thread_pool import ThreadPool

logger = logging.getLogger(__name__)

JOURNAL_NAME = "journal"
#: The longest wait for the disk, well below an election timeout; and the speed by which large values prolong it.
_PATIENCE_S = 0.5
_SLOW_BYTES_PER_S = 128 << 20
#: The longest pause before a failed rewrite is repeated, and the longest wait for the files to be closed.
_RETRY_S = 1.0
_CLOSE_S = 5.0
#: The header of a frame: the length of its content, the position of its end, and a CRC of the content. The position
#: tells a frame from an older one at the same place in the ring.
_FRAME = struct.Struct(">QQI")
_HEADER_BYTES = _FRAME.size
#: The header of a tail: the acceptor's incarnation, and the position of the end.
_TAIL = struct.Struct("QQ")
#: The number of records in one frame of the state.
_RECORDS_AT_ONCE = 256
#: An upper bound for the size of an acceptance without its value.
_RECORD_BYTES = 64
_BUFFER_BYTES = 1 << 20

_encode = msgspec.msgpack.Encoder().encode
_decode_records = msgspec.msgpack.Decoder(list[Record]).decode
_decode_start = msgspec.msgpack.Decoder(tuple[int, int]).decode


class Limits(NamedTuple):
    """The sizes and intervals of a journal."""

    #: Truncated records stay in the file until it has grown by this much more than the size of its state.
    growth_bytes: int
    #: How often to check that the files are still there.
    check_interval_s: float
    #: The size of the ring, which holds thousands of small calls.
    ring_bytes: int = 1 << 20
    #: The space that the file reserves beyond its end, for a moment in which the disk is full.
    reserved_bytes: int = 8 << 20
    #: The size of the ring during a fault, though never more than an eighth of the free shared memory.
    large_ring_bytes: int = 32 << 20


class _FileJob(NamedTuple):
    """The thread's work in progress, which brings the file up to the position ``end``."""

    future: futures.Future[None]
    #: The frames that the job has taken from the backlog.
    pieces: list[bytes]
    end: int
    is_rewrite: bool


class Journal:
    """An acceptor's records. Use it from one thread; it has another of its own for the disk."""

    def __init__(self, directory: Path, shared_memory: str, limits: Limits, *, incarnation: int) -> None:
        """Open the journal, or begin one with the fresh ``incarnation``. This blocks.

        Raises ``StorageBusy`` if another process has locked the directory, ``StorageFailed`` if it has data that cannot
        be read.
        """
        self.directory = directory
        self._limits = limits
        self._temp_dir = TempDirectory(directory)
        self._file = _JournalFile(self._temp_dir, limits.reserved_bytes)
        self._thread: futures.Executor = ThreadPool(1, "concoord-journal")
        self._job: _FileJob | None = None
        place = "" if os.path.lexists(tail_of(directory, "")) else shared_memory
        self._tail = _Tail(tail_of(directory, place), incarnation, limits.ring_bytes)
        #: The file has all frames before ``_written``. The job and then the backlog have the others, up to ``_end``.
        self._written = self._end = 0
        self._backlog: list[bytes] = []
        #: A rewrite is needed if the backlog cannot continue the file, and wanted if it would make the file smaller.
        self._needs_rewrite = self._wants_rewrite = False
        self._compact_at = limits.growth_bytes
        self._check_at_s = self._rewrite_at_s = 0.0
        self._found: list[Record] = []
        self._is_closed = False
        try:
            if self._temp_dir.fault or not self._resume():
                self._begin()
        except BaseException:
            self._file.close()
            raise
        self.incarnation = self._tail.incarnation
        #: The last epoch that the acceptor had joined when the journal was opened, -1 if none.
        self.reach = max((record.view.epoch for record in self._found if type(record) is Joined), default=-1)

    @property
    def fault(self) -> str:
        """The reason why the records do not reach the disk at the moment; empty if they do."""
        return self._temp_dir.fault

    def load(self) -> list[Record]:
        """Return the records that the journal had when it was opened, in the order of writing. Call this only once."""
        found, self._found = self._found, []
        return found

    def append(self, records: Sequence[Record], everything: Callable[[], Iterable[Record]]) -> None:
        """Write records, all or none. ``everything`` returns the acceptor's whole state, these records included."""
        content = _encode(records)
        length = len(content)
        self._end = end = self._end + _HEADER_BYTES + length
        header = _FRAME.pack(length, end, crc32(content))
        self._backlog += header, content
        if end > self._compact_at and any(type(record) is Truncated for record in records):
            self._wants_rewrite = True
            if self._has_gap() and self._end - self._written > self._limits.growth_bytes:  # This bounds the backlog.
                self._backlog, self._needs_rewrite = [], True
        if 4 * (end - self._written) > self._tail.size_bytes:
            self._make_room(everything)
        self._tail.add(header, content, end)

    def tick(self, everything: Callable[[], Iterable[Record]]) -> None:
        """Write the backlog, check the files, and repeat what has failed. Call it a few times a second."""
        self._collect(0.0)
        self._temp_dir.notice_stall()
        if self._backlog or self._needs_rewrite or time.monotonic() >= self._check_at_s:
            self._start(everything)

    def close(self) -> None:
        """Close the files, and unlock the directory. If the disk is stalled, the thread does that later."""
        if not self._is_closed:
            self._is_closed = True
            closing = self._thread.submit(self._file.close)
            self._thread.shutdown(wait=False)
            with contextlib.suppress(futures.TimeoutError):
                closing.result(_CLOSE_S)

    def _begin(self) -> None:
        try:
            self._file.rewrite(self._tail.incarnation, 0, ())
            self._begin_tail()
        except (OSError, StorageError) as error:
            self._temp_dir.failed(error)
            self._needs_rewrite = True

    def _begin_tail(self) -> None:
        """Write the first tail. If shared memory has no room for it, it stays beside the journal for good."""
        try:
            self._tail.keep()
        except OSError as error:
            if self._tail.path == (path := tail_of(self.directory, "")):
                raise
            logger.warning(
                "%s cannot be written (%s), so a stall of the disk will hold up calls", self._tail.path, error
            )
            self._tail = _Tail(path, self._tail.incarnation, self._limits.ring_bytes)
            self._tail.keep()

    def _resume(self) -> bool:
        """Go on from the files. Return False if there are none, or if they lack anything."""
        path = self.directory / JOURNAL_NAME
        with machine_faults(path):
            try:
                found = read_journal(path, self._tail.path)
            except ValueError as error:
                logger.critical("%s is incomplete: %s. This acceptor comes back as a new one.", path, error)
                path.rename(path.with_suffix(f".before-{self._tail.incarnation}"))
                return False
            if found is None:
                return False
            self._file.open(found.offset - found.written)
        self._tail, self._found, self._written = found.tail, found.records, found.written
        self._backlog, self._end = [found.unwritten], found.written + len(found.unwritten)
        self._compact_at += found.written - found.offset
        self._tail.move_to(self._end)  # Records that were never answered may be answered from now on.
        return True

    def _has_gap(self) -> bool:
        """Return whether the ring has overwritten frames that the file may lack."""
        return self._tail.end - self._written > self._tail.size_bytes

    def _make_room(self, everything: Callable[[], Iterable[Record]]) -> None:
        """Keep the thread busy. If the newest frame would open a gap, wait for the thread."""
        if self._collect(0.0) or not self._temp_dir.fault:  # After an error, the next attempt waits for a tick.
            self._start(everything)
        if self._has_gap():
            return
        until_s = time.monotonic() + _PATIENCE_S + (self._end - self._written) / _SLOW_BYTES_PER_S
        while self._end - self._written > self._tail.size_bytes:
            self._start(everything)
            if not self._collect(max(0.0, until_s - time.monotonic())):
                if not self._temp_dir.fault:
                    self._temp_dir.failed(TimeoutError("the disk does not keep up"))
                self._enlarge_ring()
                return

    def _enlarge_ring(self) -> None:
        """Put off the gap that the newest frame would open. Without room in shared memory, it opens now."""
        tail, usual_bytes = self._tail, self._limits.ring_bytes
        if tail.size_bytes <= usual_bytes and tail.path.parent != self.directory:
            with contextlib.suppress(OSError):
                size_bytes = min(self._limits.large_ring_bytes, shutil.disk_usage(tail.path.parent).free // 8)
                if self._end - self._written <= size_bytes:
                    tail.resize(size_bytes, self._written)

    def _start(self, everything: Callable[[], Iterable[Record]]) -> None:
        """Give the thread its next job, unless it has one."""
        now_s = time.monotonic()
        if self._job is not None or (self._needs_rewrite and now_s < self._rewrite_at_s):
            return
        pieces, self._backlog = self._backlog, []
        if is_rewrite := self._needs_rewrite or self._wants_rewrite:
            write = self._file.replace if self._needs_rewrite else self._file.compact
            future = self._thread.submit(write, self._tail.incarnation, self._end, list(everything()))
            self._needs_rewrite = self._wants_rewrite = False
        else:
            future = self._thread.submit(self._file.append, self._written, pieces)
        self._job = _FileJob(future, pieces, self._end, is_rewrite)
        self._check_at_s = now_s + self._limits.check_interval_s

    def _collect(self, timeout_s: float) -> bool:
        """Take the result of the job, if it ends in time. Return whether it is worth starting another at once."""
        job = self._job
        if job is None:
            return False
        try:
            error = job.future.exception(timeout_s)
        except futures.TimeoutError:
            return False
        self._job = None
        if error is None:
            self._succeeded(job)
            return True
        if not isinstance(error, (OSError, StorageError)):
            raise error
        self._backlog = job.pieces + self._backlog
        if self._file.is_open and job.is_rewrite:  # The old file goes on, and may have space reserved.
            return True
        self._temp_dir.failed(error)
        self._needs_rewrite |= not self._file.is_open
        if job.is_rewrite:
            self._rewrite_at_s = min(self._check_at_s, time.monotonic() + _RETRY_S)
        return self._needs_rewrite and not job.is_rewrite

    def _succeeded(self, job: _FileJob) -> None:
        self._written = job.end
        if job.is_rewrite:
            self._compact_at = job.end + self._limits.growth_bytes + self._file.state_bytes
        try:
            self._tail.keep()  # Only now: the job has shown that the directory is this process's.
            if self._tail.size_bytes > self._limits.ring_bytes >= 2 * (self._end - self._written):
                self._tail.resize(self._limits.ring_bytes, self._written)
        except OSError as error:
            self._temp_dir.failed(error, self._tail.path)
        else:
            if not self._has_gap():
                self._temp_dir.fault = ""


class _JournalFile:
    """The journal's file. Only the journal's thread writes it. Its methods raise ``OSError`` or ``StorageError``.

    The file begins with the acceptor's state at some position: a frame with the incarnation and that position, frames
    with records, and an empty frame. The journal's frames from that position on follow.
    """

    def __init__(self, temp_dir: TempDirectory, reserved_bytes: int) -> None:
        #: The size of the state in the last rewrite.
        self.state_bytes = 0
        self._temp_dir = temp_dir
        self._path = temp_dir.path / JOURNAL_NAME
        self._reserved_bytes = reserved_bytes
        self._descriptor = -1
        #: A frame's offset in the file, less its position.
        self._shift = 0

    @property
    def is_open(self) -> bool:
        """Whether there is a file that ``append`` can continue."""
        return self._descriptor >= 0

    def open(self, shift: int) -> None:
        """Open the file for ``append``."""
        self._descriptor, self._shift = os.open(self._path, os.O_WRONLY), shift

    def append(self, position: int, pieces: Sequence[bytes]) -> None:
        """Write frames. If the file was removed, close it and raise; after other errors, a retry is safe."""
        with self._temp_dir.timed():
            if not self._is_in_place():
                self._let_go()
                raise FileNotFoundError("it was removed")
            self._reserve(_write(self._descriptor, position + self._shift, pieces))

    def compact(self, incarnation: int, position: int, state: Sequence[Record]) -> None:
        """Rewrite the file, unless the new one could not reserve its space. After an error the old one goes on."""
        with self._temp_dir.timed():
            for aside in self._temp_dir.path.glob(f"{JOURNAL_NAME}.before-*"):  # The log has gone on without it.
                aside.unlink()
            self._temp_dir.require_room(_size_of(state) + self._reserved_bytes)
            self.rewrite(incarnation, position, state)

    def replace(self, incarnation: int, position: int, state: Sequence[Record]) -> None:
        """Rewrite a file that cannot be continued."""
        with self._temp_dir.timed():
            self._let_go()
            self._temp_dir.lock()
            self._temp_dir.require_room(_size_of(state))
            self.rewrite(incarnation, position, state)

    def rewrite(self, incarnation: int, position: int, state: Sequence[Record]) -> None:
        """Replace the file by one with the state at ``position``. The old one stays until the new one is complete."""
        self._temp_dir.lock()
        with _replacing(self._path) as descriptor:
            self.state_bytes = _write(descriptor, 0, _state_pieces(incarnation, position, state))
        self._let_go()
        self.open(self.state_bytes - position)
        self._reserve(self.state_bytes)

    def close(self) -> None:
        """Close the file, and unlock the directory."""
        self._let_go()
        self._temp_dir.close()

    def _let_go(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def _is_in_place(self) -> bool:
        return _is_at(os.fstat(self._descriptor), self._path) and self._temp_dir.is_locked_here

    def _reserve(self, offset: int) -> None:
        """Reserve space after ``offset``, but never the last of the disk. Without it, writes may still succeed."""
        if sys.platform != "darwin":  # It has no such call.
            with contextlib.suppress(OSError):
                self._temp_dir.require_room(self._reserved_bytes)
                os.posix_fallocate(self._descriptor, offset, self._reserved_bytes)


class _Tail:
    """The position of the journal's end, and a ring with the newest frames. Writing them takes no system call."""

    def __init__(self, path: Path, incarnation: int, size_bytes: int) -> None:
        """Begin an empty tail in private memory. ``keep`` moves it to ``path``."""
        self.path = path
        self._use(memoryview(bytearray(_TAIL.pack(incarnation, 0) + bytes(size_bytes))), None)

    @classmethod
    def open(cls, path: Path) -> _Tail:
        """Map the tail of an earlier process. Raises ValueError if there is none, or ``OSError``."""
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
        except FileNotFoundError:
            raise ValueError(f"its newest part, {path}, is gone") from None
        try:
            found = os.fstat(descriptor)
            if found.st_uid != os.geteuid() or found.st_size <= _TAIL.size:  # Anybody may write to /dev/shm.
                raise ValueError(f"{path} is not its newest part")
            tail = cls(path, 0, 0)
            tail._use(memoryview(mmap.mmap(descriptor, 0)), found)
            return tail
        finally:
            os.close(descriptor)

    def _use(self, memory: memoryview, file: os.stat_result | None) -> None:
        self._memory, self._file = memory, file
        self._ring = memory[_TAIL.size :]
        self._numbers = memory[: _TAIL.size].cast("Q")  # Each is stored by one instruction, which no kill can split.
        self.incarnation: int = self._numbers[0]
        self.end: int = self._numbers[1]
        self.size_bytes = len(self._ring)

    def add(self, header: bytes, content: bytes, end: int) -> None:
        """Append the frame that ends at ``end``. One that is larger than the ring only moves the end."""
        length, start = end - self.end, self.end % self.size_bytes
        room = self.size_bytes - start
        if length <= room:
            self._ring[start : start + length] = header + content
        elif length <= self.size_bytes:
            frame = memoryview(header + content)
            self._ring[start:] = frame[:room]
            self._ring[: length - room] = frame[room:]
        self._numbers[1] = self.end = end

    def move_to(self, end: int) -> None:
        """Set the end, after frames that the file or the ring has already."""
        self._numbers[1] = self.end = end

    def read_from(self, position: int) -> bytes:
        """Return the whole ring, beginning at the place of ``position``."""
        start = position % self.size_bytes
        return b"".join((self._ring[start:], self._ring[:start]))

    def keep(self) -> None:
        """Write the tail to its path unless it is there, and show ``temp_storage.sweep`` that it is in use."""
        if self._file is not None and _is_at(self._file, self.path):
            os.utime(self.path)
        else:
            self._replace_by(self._memory)

    def resize(self, size_bytes: int, position: int) -> None:
        """Move the frames from ``position`` on to a ring of another size. After an ``OSError`` the old ring goes on."""
        other, position = _Tail(self.path, self.incarnation, size_bytes), min(position, self.end)
        other.move_to(position)
        other.add(b"", self.read_from(position)[: self.end - position], self.end)
        self._replace_by(other._memory)

    def _replace_by(self, content: memoryview) -> None:
        with _replacing(self.path) as descriptor:
            _write(descriptor, 0, (content,))  # This allocates all pages, so that no later store can fail.
            memory, file = memoryview(mmap.mmap(descriptor, 0)), os.fstat(descriptor)
        self._numbers[0] = 0  # The old tail may only have been moved. No process must ever go on from it.
        self._use(memory, file)


class Found(NamedTuple):
    """A complete journal that an earlier process has left."""

    tail: _Tail
    records: list[Record]
    #: The position up to which the file has all frames, and the offset in the file at which they end.
    written: int
    offset: int
    #: The later frames, which only the tail has.
    unwritten: bytes


def read_journal(path: Path, tail_path: Path) -> Found | None:
    """Read a journal, and change nothing. Returns None if there is none. Raises ValueError if it lacks anything."""
    data = memoryview(path.read_bytes() if path.exists() else b"")
    if not data:
        return None
    tail, (incarnation, records, written, offset) = _Tail.open(tail_path), _read_file(data)
    if incarnation != tail.incarnation:
        raise ValueError(f"{tail_path} belongs to another incarnation")
    ring = tail.read_from(written)
    in_ring = list(_frames(memoryview(ring), written))
    unwritten = ring[: _length_of(in_ring)]
    if (missing := tail.end - written - len(unwritten)) > 0:
        raise ValueError(f"the last {missing} bytes have not reached the disk, or are damaged")
    records += [record for frame in in_ring for record in _decode_records(frame)]
    return Found(tail, records, written, offset, unwritten)


def read_all_votes(run: Path) -> list[set[Record]]:
    """Return the records that each acceptor of a run has in its files on this node, even if later ones are missing."""
    found: dict[int, set[Record]] = {}
    for path in run.glob(f"*/{JOURNAL_NAME}*"):
        with machine_faults(path), contextlib.suppress(FileNotFoundError, ValueError):  # Just replaced, or just begun.
            incarnation, records, _, _ = _read_file(memoryview(path.read_bytes()))
            found.setdefault(incarnation, set()).update(records)
    return list(found.values())


def _read_file(data: memoryview) -> tuple[int, list[Record], int, int]:
    """Return a file's incarnation and records, and the position and offset of their end. Raises ValueError."""
    state = []
    for frame in _frames(data, 0):
        if not frame:
            break
        state.append(frame)
    else:
        raise ValueError("its beginning is damaged")
    incarnation, position = _decode_start(state[0])
    offset = _length_of(state) + _HEADER_BYTES
    later = list(_frames(data[offset:], position))
    records = [record for frame in (*state[1:], *later) for record in _decode_records(frame)]
    return incarnation, records, position + _length_of(later), offset + _length_of(later)


def _frames(data: memoryview, position: int) -> Iterator[memoryview]:
    """Yield the content of each frame, up to the first that is cut or damaged. ``data`` begin at ``position``."""
    offset = 0
    while offset + _HEADER_BYTES <= len(data):
        length, end, checksum = _FRAME.unpack_from(data, offset)
        offset += _HEADER_BYTES + length
        content = data[offset - length : offset]
        if end != position + offset or offset > len(data) or crc32(content) != checksum:
            return
        yield content


def _length_of(frames: Sequence[memoryview]) -> int:
    return sum(_HEADER_BYTES + len(frame) for frame in frames)


def _state_pieces(incarnation: int, position: int, state: Sequence[Record]) -> Iterator[bytes]:
    def contents() -> Iterator[bytes]:
        yield _encode((incarnation, position))
        for first in range(0, len(state), _RECORDS_AT_ONCE):
            yield _encode(state[first : first + _RECORDS_AT_ONCE])
        yield b""

    offset = 0
    for content in contents():
        offset += _HEADER_BYTES + len(content)
        yield from (_FRAME.pack(len(content), offset, crc32(content)), content)


def _size_of(state: Sequence[Record]) -> int:
    return sum(_RECORD_BYTES + len(each.pvalue.value) for each in state if type(each) is Accepted)


def _write(descriptor: int, offset: int, pieces: Iterable[bytes | memoryview]) -> int:
    """Write pieces into a file, and return the offset of their end."""
    with open(descriptor, "wb", _BUFFER_BYTES, closefd=False) as file:
        file.seek(offset)
        file.writelines(pieces)
        return file.tell()


@contextlib.contextmanager
def _replacing(path: Path) -> Iterator[int]:
    """Open a new private file, which takes the place of ``path`` if the block succeeds."""
    temporary = path.with_suffix(".tmp")
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        yield descriptor
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    finally:
        os.close(descriptor)


def _is_at(file: os.stat_result, path: Path) -> bool:
    try:
        return os.path.samestat(file, path.stat())
    except OSError:
        return False
