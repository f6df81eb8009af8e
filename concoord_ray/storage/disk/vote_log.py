"""The files in which an acceptor stores its records: a segmented write-ahead log, like etcd's WAL.

A **frame** holds the records of one append, so these are read all or none. A **position** counts the bytes of all
frames that an **incarnation** (the acceptor since it last started without data) has ever appended. A **segment** is a
file, named after the position at which it begins::

    votes-0000   [ head ][ frame ][ frame ][ frame ]
    votes-0700   [ head ][ frame ][ frame ][ zeros ...... ]

The **head** repeats what the acceptor has joined, promised and truncated, so an earlier segment is needed only for its
votes. That segment is deleted once its votes are truncated, and a large vote is never rewritten.

A log cannot distinguish a lost end from an append that never finished. So its user stores the end position elsewhere:
``acceptor_storage`` in a watermark, and ``journal`` in shared memory. These two modules also decide what errors mean.
"""

from __future__ import annotations

import contextlib
import os
import re
import struct
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from concoord_ray.paxos.messages import Accepted, Truncated
from concoord_ray.protocol.checksums import crc32
from concoord_ray.storage.disk.acceptor_state import AcceptorState, Stored
from concoord_ray.storage.disk.durable_writes import sync, sync_data, sync_directory

SEGMENT_PREFIX = "votes-"
_SEGMENT_NAME = re.compile(rf"{SEGMENT_PREFIX}\d{{20}}")
#: The header of a frame: the length of its content, the position of its end, and a CRC of the content. The position
#: distinguishes a frame from an older frame at the same offset.
_FRAME = struct.Struct(">QQI")
HEADER_BYTES = _FRAME.size
#: Matches wherever a frame may begin: a length below a terabyte, the rest of a header, and a list in MessagePack.
_LIKE_A_FRAME = re.compile(rb"\0(?=\0\0.{17}[\x90-\x9f\xdc\xdd])", re.DOTALL)
#: The number of records in one frame of a head.
_RECORDS_AT_ONCE = 256
#: An upper bound for the size of a vote without its value.
_VOTE_BYTES = 64
#: Votes up to this total size are copied into a new head. Otherwise the last few votes of an idle ensemble would pin a
#: large segment for ever.
_COPIED_BYTES = 1 << 20
#: A synced log writes this many zeros ahead. Most syncs then leave the file's size and blocks alone, and need no
#: commit of the file system's own journal.
_ZEROS_BYTES = 64 << 10
#: Smaller pieces are joined before they are written. Larger ones are written without a copy.
_BUFFER_BYTES = 64 << 10
#: MessagePack's header of a value with 64 KiB or more ("bin 32"): this marker, and the length.
_BIN_32 = b"\xc6"


class _Start(NamedTuple):
    """The first frame of a head. Frames with records and an empty frame follow."""

    incarnation: int
    position: int
    #: The highest slot of a vote that only earlier segments contain; -1 if there is none.
    earlier_slot: int


_encode = msgspec.msgpack.Encoder().encode
_decode_start = msgspec.msgpack.Decoder(_Start).decode
decode_records = msgspec.msgpack.Decoder(list[Stored]).decode


def frame_of(records: Sequence[Stored], position: int) -> tuple[bytes, bytes, int]:
    """Return the frame that begins at ``position`` in two parts, and the position of its end."""
    start, remainder = _encode_in_two(records)
    length = len(start) + len(remainder)
    end = position + HEADER_BYTES + length
    return _FRAME.pack(length, end, crc32(remainder, crc32(start))) + start, remainder, end


def _encode_in_two(records: Sequence[Stored]) -> tuple[bytes, bytes]:
    """Encode records. If the last is a large vote, the second part is the vote's value itself, which saves a copy."""
    last = records[-1] if records else None
    if type(last) is not Accepted or len(last.pvalue.value) < _BUFFER_BYTES:
        return b"", _encode(records)
    value = last.pvalue.value
    without_value = _encode([*records[:-1], replace(last, pvalue=replace(last.pvalue, value=b""))])
    return without_value.removesuffix(_encode(b"")) + _BIN_32 + len(value).to_bytes(4, "big"), value


def frames_in(data: memoryview, position: int) -> Iterator[memoryview]:
    """Yield each frame's content, up to the first incomplete or damaged frame. ``data`` begin at ``position``."""
    offset = 0
    while offset + HEADER_BYTES <= len(data):
        length, end, checksum = _FRAME.unpack_from(data, offset)
        content_offset = offset + HEADER_BYTES
        offset = content_offset + length
        content = data[content_offset:offset]
        is_at_position = end == position + offset  # Rejects zeros, and an older frame that was left at this offset.
        is_cut = offset > len(data)
        if not is_at_position or is_cut or crc32(content) != checksum:
            return
        yield content


def length_of(frames: Sequence[memoryview]) -> int:
    """Return the size of frames with these contents."""
    return sum(HEADER_BYTES + len(frame) for frame in frames)


# Reading.


class SegmentFile(NamedTuple):
    """One file of a log."""

    path: Path
    start: _Start
    head_bytes: int

    def offset_of(self, position: int) -> int:
        """Return where a position is in the file."""
        return self.head_bytes + position - self.start.position

    def needs_earlier(self, truncated_below: int) -> bool:
        """Return whether the segment before this one has a vote that is not truncated."""
        return self.start.earlier_slot >= truncated_below


class LogContents(NamedTuple):
    """The result of reading a log."""

    #: The segments that are needed, the oldest first.
    segments: list[SegmentFile]
    state: AcceptorState
    #: The position at which the last complete frame ends.
    end: int

    @property
    def incarnation(self) -> int:
        """The incarnation that has written the log."""
        return self.segments[-1].start.incarnation


def segment_paths(directory: Path) -> list[Path]:
    """Return the segments in a directory, the oldest first."""
    return sorted(path for path in directory.glob(f"{SEGMENT_PREFIX}*") if _SEGMENT_NAME.fullmatch(path.name))


def read_segment(path: Path) -> tuple[SegmentFile, list[Stored], int]:
    """Return a segment, its records, and the end position of its complete frames. Raises ValueError or OSError."""
    data = memoryview(path.read_bytes())
    head = []
    for frame in frames_in(data, 0):  # In a head, positions count from the start of the file.
        if not frame:  # An empty frame ends the head.
            break
        head.append(frame)
    else:
        raise ValueError(f"the head of {path.name} is damaged")
    start_frame, *record_frames = head  # The first frame has the segment's incarnation and position.
    segment = SegmentFile(path, _decode_start(start_frame), head_bytes=length_of(head) + HEADER_BYTES)
    later = list(frames_in(data[segment.head_bytes :], segment.start.position))
    records = [record for frame in (*record_frames, *later) for record in decode_records(frame)]
    return segment, records, segment.start.position + length_of(later)


def read_log(directory: Path) -> LogContents | None:
    """Read a log without changing it, from the newest segment back to the oldest one needed. Return None if absent.

    The log ends before the first frame of its last segment that is cut short or damaged. Raises ValueError if a head is
    damaged, or an earlier segment with a live vote is damaged or missing. Raises ``OSError``.
    """
    paths = segment_paths(directory)
    if not paths:
        return None
    oldest, records, end = read_segment(paths.pop())
    segments = [oldest]
    truncated_below = _truncated_below(records)
    while oldest.needs_earlier(truncated_below):  # Its head names the highest slot voted on in earlier segments.
        if not paths:
            raise ValueError(f"the segment before {oldest.path.name} is gone")
        earlier, earlier_records, earlier_end = read_segment(paths.pop())
        if earlier.start.incarnation != oldest.start.incarnation:
            raise ValueError(f"{earlier.path.name} and {oldest.path.name} belong to different incarnations")
        if earlier_end != oldest.start.position:
            raise ValueError(f"{earlier.path.name} ends at position {earlier_end}, and not at {oldest.path.name}")
        oldest = earlier
        segments.insert(0, earlier)
        records = earlier_records + records
    return LogContents(segments, AcceptorState(records), end)


def end_of_later_frames(contents: LogContents) -> int | None:
    """Look for frames beyond the bad frame at a log's end. Return their end position, or None if there are none.

    This distinguishes corruption from a torn append. A synced log starts a frame only when the previous frame is
    durable, so no frame can follow a torn one. Raises ``OSError``.
    """
    last = contents.segments[-1]
    with last.path.open("rb") as file:
        file.seek(last.offset_of(contents.end))
        remainder = file.read()
    # If the bad frame's header is valid, its content is not searched: a vote's value may look like anything.
    offset = _end_by_header(remainder, 0, contents.end) or 0
    for candidate in _LIKE_A_FRAME.finditer(remainder, offset, len(remainder.rstrip(b"\0"))):
        position = contents.end + candidate.start()
        if frames := list(frames_in(memoryview(remainder)[candidate.start() :], position)):
            return position + length_of(frames)
    # Even an incomplete next frame shows that the bad frame had been synced, if that next frame's header is valid.
    is_next_started = offset > 0 and _end_by_header(remainder, offset, contents.end) is not None
    return contents.end + offset if is_next_started else None


def _end_by_header(data: bytes, offset: int, position: int) -> int | None:
    """Return the offset at which a frame ends, if its header is at ``offset``. ``data`` begin at ``position``."""
    if offset + HEADER_BYTES > len(data):
        return None
    length, end, _ = _FRAME.unpack_from(data, offset)
    end_offset: int = offset + HEADER_BYTES + length
    return end_offset if end == position + end_offset else None


def _truncated_below(records: Iterable[Stored]) -> int:
    return max((record.below for record in records if type(record) is Truncated), default=0)


# Writing.


class VoteLog:
    """Writes the log in one directory, which its user has locked. One thread at a time may use it.

    Its methods raise ``OSError``. With ``is_synced``, what they have written survives a power failure.
    """

    def __init__(self, directory: Path, *, is_synced: bool) -> None:
        """Call ``resume`` or ``rewrite`` before anything else."""
        #: The size of all segments, without the space beyond the end.
        self.size_bytes = 0
        self._directory = directory
        self._is_synced = is_synced
        self._segments: list[SegmentFile] = []
        self._descriptor = -1
        #: The offsets in the last segment at which its frames end, and at which the zeros after them end.
        self._frames_end = 0
        self._zeros_end = 0

    @property
    def is_open(self) -> bool:
        """Whether there is a segment that ``append`` can continue."""
        return self._descriptor >= 0

    @property
    def is_intact(self) -> bool:
        """Whether all segments are still at their paths. Writing to a removed file succeeds, but saves nothing."""
        *earlier, last = self._segments
        return is_at(self._file, last.path) and all(os.path.exists(segment.path) for segment in earlier)

    def resume(self, contents: LogContents) -> None:
        """Continue after the last complete frame that an earlier process has written."""
        self._open(contents.segments, contents.end)
        if self._is_synced:
            # Part of a torn frame could otherwise be completed by part of the next torn frame.
            os.ftruncate(self._descriptor, self._frames_end)

    def write_again(self, position: int, end: int) -> None:
        """Rewrite the frames between two positions, as far as they are in the last segment.

        After a failed sync the kernel still returns them from its page cache, but will never write them to the disk.
        """
        last = self._segments[-1]
        position = max(position, last.start.position)
        with last.path.open("rb") as file:
            file.seek(last.offset_of(position))
            self.append(position, [file.read(end - position)])

    def append(self, position: int, pieces: Sequence[bytes]) -> None:
        """Write frames that begin at ``position``. This is safe to retry, unless a sync has failed."""
        frames_end = write_at(self._descriptor, self._segments[-1].offset_of(position), pieces)
        self.size_bytes += frames_end - self._frames_end
        self._frames_end = frames_end
        if self._is_synced:
            if frames_end > self._zeros_end:
                self._zeros_end = write_at(self._descriptor, frames_end, [bytes(_ZEROS_BYTES)])
            sync_data(self._descriptor)

    def reserve(self, size_bytes: int) -> None:
        """Preallocate space after the end, in case the disk fills up briefly. Does nothing on macOS."""
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(self._descriptor, self._frames_end, size_bytes)

    def begin_segment(self, position: int, state: Sequence[Stored]) -> None:
        """Compact the log: start a new segment at ``position``, and delete the segments whose votes are all truncated.

        ``state`` holds the live records at that position. Their votes are copied into the new head only if they are
        small, so that a few votes do not pin a large segment. If the new file cannot be written, the old stays open.
        """
        start = self._segments[-1].start._replace(position=position)
        if size_of_votes(state) <= _COPIED_BYTES:
            self.rewrite(start.incarnation, position, state)
            return
        # The votes stay in the earlier segments, which are needed until this slot is truncated.
        earlier_slot = max(record.pvalue.slot for record in state if type(record) is Accepted)
        summary = [record for record in state if type(record) is not Accepted]
        needed = [self._write_head(start._replace(earlier_slot=earlier_slot), summary)]
        truncated_below = _truncated_below(summary)
        for segment in reversed(self._segments):
            if not needed[0].needs_earlier(truncated_below):
                break
            needed.insert(0, segment)
        with contextlib.suppress(OSError):  # This only releases the preallocated space after the end.
            os.ftruncate(self._descriptor, self._frames_end)
        self._open(needed, position)
        self._delete_others()

    def rewrite(self, incarnation: int, position: int, state: Sequence[Stored]) -> None:
        """Replace the log by one segment with the full state. The old segments stay until the new one is complete."""
        self._open([self._write_head(_Start(incarnation, position, earlier_slot=-1), state)], position)
        self._delete_others()

    def close(self) -> None:
        """Close the last segment."""
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            os.close(descriptor)

    def _write_head(self, start: _Start, records: Sequence[Stored]) -> SegmentFile:
        path = self._directory / f"{SEGMENT_PREFIX}{start.position:020}"
        with replacing(path) as descriptor:
            head_bytes = write_at(descriptor, 0, _head_pieces(start, records))
            if self._is_synced:
                sync(descriptor)
        if self._is_synced:
            sync_directory(self._directory)  # Before an earlier segment is deleted.
        return SegmentFile(path, start, head_bytes)

    def _open(self, segments: list[SegmentFile], end: int) -> None:
        """Make these the log's segments, and open the last one for frames from the position ``end`` on."""
        self.close()
        self._segments = segments
        self._descriptor = os.open(segments[-1].path, os.O_WRONLY)
        self._file = os.fstat(self._descriptor)
        self._frames_end = self._zeros_end = segments[-1].offset_of(end)
        self.size_bytes = end - segments[0].start.position + sum(segment.head_bytes for segment in segments)

    def _delete_others(self) -> None:
        """Delete the segments that are not needed, and the temporary files that a crash has left."""
        needed = {segment.path for segment in self._segments}
        for path in (*segment_paths(self._directory), *self._directory.glob(f"{SEGMENT_PREFIX}*.tmp")):
            if path not in needed:
                with contextlib.suppress(OSError):  # The new segment is valid already. The next compaction retries.
                    path.unlink()


def size_of_votes(state: Iterable[Stored]) -> int:
    """Return an upper bound for the size of the votes among some records."""
    return sum(_VOTE_BYTES + len(record.pvalue.value) for record in state if type(record) is Accepted)


def _head_pieces(start: _Start, records: Sequence[Stored]) -> Iterator[bytes]:
    """Yield the header and the content of each frame of a head. Their positions count from the start of the file."""

    def contents() -> Iterator[bytes]:
        yield _encode(start)  # The segment's incarnation and position.
        for first in range(0, len(records), _RECORDS_AT_ONCE):
            yield _encode(records[first : first + _RECORDS_AT_ONCE])
        yield b""  # An empty frame ends the head.

    offset = 0
    for content in contents():
        offset += HEADER_BYTES + len(content)
        yield from (_FRAME.pack(len(content), offset, crc32(content)), content)


def write_at(descriptor: int, offset: int, pieces: Iterable[bytes | memoryview]) -> int:
    """Write pieces into a file, and return the offset of their end."""
    with open(descriptor, "wb", _BUFFER_BYTES, closefd=False) as file:
        file.seek(offset)
        file.writelines(pieces)
        return file.tell()


@contextlib.contextmanager
def replacing(path: Path) -> Iterator[int]:
    """Yield the descriptor of a new private file, which atomically replaces ``path`` if the block succeeds."""
    temporary = path.with_suffix(".tmp")
    temporary.unlink(missing_ok=True)  # A crash may have left one.
    descriptor = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        yield descriptor
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    finally:
        os.close(descriptor)


def is_at(file: os.stat_result, path: Path) -> bool:
    """Return whether a path still leads to this file."""
    try:
        return os.path.samestat(file, path.stat())
    except OSError:
        return False
