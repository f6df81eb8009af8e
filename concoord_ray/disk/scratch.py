"""Members' data without ``storage=``: unsynced files in the node's Ray directory, which outlive the members' processes.

Ray's memory monitor kills all members of a node at once. Whatever a process has written is in the kernel by then, so
the next process finds it without any fsync. The data must not outlive the kernel, though: after a power failure any
part of them may be missing. Therefore the path contains Ray's id of the node. A node that is started again has a new
id, and its members begin without data (Rule P3).

**A full or removed directory never stops a member.** The member goes on with what it has in memory, reports a
``fault``, and writes everything again when it can. If its process dies before that, the member has lost its data.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import socket
import struct
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING
from zlib import crc32

import msgspec

from concoord_ray.disk.files import (
    LOCK_NAME,
    DirectoryLock,
    is_locked,
    machine_faults,
    newest_first,
    read_file,
    slot_of,
    snapshot_path,
    write_file,
)
from concoord_ray.errors import StorageBusy, StorageCorrupt, StorageError, StorageFailed
from concoord_ray.paxos.messages import Accepted, Joined, Record, Truncated

if TYPE_CHECKING:
    from concoord_ray.protocol.chunks import ChunkedBytes

logger = logging.getLogger(__name__)

JOURNAL_NAME = "journal"
#: The header of a frame of the journal: the length of its content, the offset of its end, and a CRC of the content. The
#: offset makes it possible to distinguish a damaged length from a frame that is incomplete because the process died.
_FRAME = struct.Struct(">QQI")
#: The number of records in one frame, when the journal is written anew.
_RECORDS_AT_ONCE = 256
#: An upper bound for the size of an acceptance without its value.
_RECORD_BYTES = 64
#: After a fault, files are rewritten only if this much disk space would remain. Otherwise the attempts would keep the
#: disk full.
_SPARE_BYTES = 1 << 20

_encode = msgspec.msgpack.Encoder().encode
_decode_records = msgspec.msgpack.Decoder(list[Record]).decode
_decode_incarnation = msgspec.msgpack.Decoder(int).decode


def scratch_of(session: Path, node_id: str) -> Path:
    """Return the directory for the data of all ensembles on a node, given the directory of its Ray session."""
    return session / f"concoord-{socket.gethostname()}-{node_id}"


def sweep(session: Path, dead_nodes: Collection[str]) -> None:
    """Delete the data that ended nodes have left on this machine. No member will ever read them.

    A node has ended if it is in ``dead_nodes``, or if its Ray session has no running raylet. All Ray sessions in the
    parent directory of ``session`` are searched.
    """
    for scratch in session.parent.glob("session_2*/concoord-*"):  # Not the link ``session_latest``.
        node_id = scratch.name.rpartition("-")[2]
        if scratch != scratch_of(scratch.parent, node_id):  # It is another machine's, whose raylet cannot be probed.
            continue
        with contextlib.suppress(OSError):  # It is another user's, or another member has just deleted it.
            has_ended = node_id in dead_nodes or not _has_raylet(scratch.parent)
            if has_ended and not any(is_locked(lock.parent) for lock in scratch.glob(f"*/*/{LOCK_NAME}")):
                shutil.rmtree(scratch)


def _has_raylet(session: Path) -> bool:
    for path in session.glob("sockets/raylet*"):
        with socket.socket(socket.AF_UNIX) as probe, contextlib.suppress(ConnectionRefusedError):
            probe.setblocking(False)
            probe.connect(str(path))
            return True
    return False


class _ScratchData:
    """One member's directory, ``SCRATCH/RUN/MEMBER``, which this process has locked unless there is a ``fault``."""

    def __init__(self, directory: Path) -> None:
        """Create and lock the directory. If that fails and the directory has no data, only set ``fault``.

        Raises ``StorageBusy`` if another process has locked it, ``StorageFailed`` if its data cannot be read.
        """
        self.directory = directory
        #: Why the files do not have the member's data at the moment; empty if they do.
        self.fault = ""
        self._lock: DirectoryLock | None = None
        try:
            self._claim()
        except StorageFailed as error:
            if self._has_data():  # The error may pass, and the ensemble may need these data.
                raise
            self._failed(error)

    def close(self) -> None:
        """Unlock the directory."""
        self._unlock()

    def _unlock(self) -> None:
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    def _claim(self) -> None:
        """Create and lock the directory, unless this process already holds its lock."""
        with machine_faults(self.directory):
            if self._lock is not None and self._lock.is_in_place():
                return
            self._unlock()
            scratch = self.directory.parents[1]
            scratch.mkdir(mode=0o700, parents=True, exist_ok=True)
            found = scratch.lstat()
            if found.st_uid != os.geteuid() or found.st_mode & 0o077:  # Anybody may write to Ray's directories.
                raise StorageFailed(f"{scratch} is not private to this user. Remove it.")
            self.directory.mkdir(parents=True, exist_ok=True)
            self._lock = DirectoryLock(self.directory)

    def _has_data(self) -> bool:
        with machine_faults(self.directory):
            paths = self.directory.iterdir() if os.path.isdir(self.directory) else ()
            return any(path.name != LOCK_NAME and path.stat().st_size > 0 for path in paths)

    def _has_room(self, size_bytes: int) -> bool:
        """Return whether the directory can be used again, and its disk has room for so many bytes."""
        try:
            self._claim()
            return shutil.disk_usage(self.directory).free > size_bytes + _SPARE_BYTES
        except (StorageError, OSError) as error:
            self._failed(error)
            return False

    def _failed(self, error: Exception) -> None:
        if not self.fault:
            logger.warning("%s has its data only in memory, until it can write them: %s", self.directory.name, error)
        self.fault = f"{self.directory}: {getattr(error.__cause__ or error, 'strerror', None) or error}"


class Journal(_ScratchData):
    """An acceptor's records in one file: a frame with its incarnation, and then a frame for each ``append``.

    **The file has every record that was appended, or it is empty.** So an acceptor that finds its incarnation there has
    forgotten no promise and no vote. An incomplete last frame is dropped: the acceptor never sent the answers that
    depend on it. A file with any other damage counts as empty.
    """

    def __init__(self, directory: Path, *, incarnation: int, least_bytes: int) -> None:
        """Open the journal, or begin one with the fresh ``incarnation``.

        Truncated records stay in the file until it is rewritten. A rewrite is due when the file is larger than
        ``least_bytes`` plus twice the size that it had after the last rewrite.
        """
        super().__init__(directory)
        self.incarnation = incarnation
        self._path = directory / JOURNAL_NAME
        self._descriptor = -1
        self._size_bytes = 0
        self._least_bytes = self._rewrite_at_bytes = least_bytes
        self._found: list[Record] = []
        try:
            if not self.fault and not self._read():
                self._rewrite(())
        except BaseException:
            self.close()
            raise
        #: The last epoch that the acceptor had joined when the journal was opened, -1 if none.
        self.reach = max((record.view.epoch for record in self._found if type(record) is Joined), default=-1)

    def load(self) -> list[Record]:
        """Return the records that the file had when it was opened, in the order of writing. Call this only once."""
        found, self._found = self._found, []
        return found

    def append(self, records: Sequence[Record], everything: Callable[[], Iterable[Record]]) -> None:
        """Write records, all or none. ``everything`` returns the acceptor's whole state, these records included.

        Raises ``StorageFailed`` if the file can be neither written nor emptied. The acceptor must not answer then.
        """
        if self._size_bytes > self._rewrite_at_bytes and any(type(record) is Truncated for record in records):
            self._rewrite(everything())
        elif self._descriptor >= 0:
            try:
                self._size_bytes = _write_frame(self._descriptor, self._size_bytes, _encode(records))
            except OSError as error:
                self._abandon()
                self._failed(error)

    def repair(self, everything: Callable[[], Iterable[Record]]) -> None:
        """Write the file again if it was removed or had to be emptied, and if there is room. Call it regularly."""
        if self._is_in_place():
            return
        if not self.fault:
            self._failed(FileNotFoundError("it was removed"))
        if self._has_room(
            sum(_RECORD_BYTES + len(each.pvalue.value) for each in everything() if type(each) is Accepted)
        ):
            self._rewrite(everything())

    def close(self) -> None:
        """Close the file, and unlock the directory."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
        super().close()

    def _is_in_place(self) -> bool:
        try:
            is_same = os.path.samestat(os.fstat(self._descriptor), self._path.stat())
        except OSError:
            return False
        return is_same and self._lock is not None and self._lock.is_in_place()

    def _read(self) -> bool:
        """Load the incarnation and the records from the file. Return False if it is missing, empty or damaged."""
        with machine_faults(self._path):
            data = memoryview(self._path.read_bytes() if self._path.exists() else b"")
            try:
                frames = list(_frames(data))
            except ValueError as error:
                logger.critical("%s is damaged: %s. This acceptor comes back as a new one.", self._path, error)
                return False
            if not frames:
                return False
            self.incarnation = _decode_incarnation(frames[0])
            self._found = [record for frame in frames[1:] for record in _decode_records(frame)]
            self._size_bytes = sum(_FRAME.size + len(frame) for frame in frames)
            self._descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND)
            os.ftruncate(self._descriptor, self._size_bytes)
        return True

    def _rewrite(self, records: Iterable[Record]) -> None:
        """Replace the file by one with these records. The old one stays until the new one is complete."""
        temporary, descriptor, rest = self._path.with_suffix(".tmp"), -1, iter(records)
        try:
            self._claim()
            descriptor = os.open(temporary, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_TRUNC, 0o600)
            size_bytes = _write_frame(descriptor, 0, _encode(self.incarnation))
            while some := list(islice(rest, _RECORDS_AT_ONCE)):
                size_bytes = _write_frame(descriptor, size_bytes, _encode(some))
            temporary.replace(self._path)
        except (OSError, StorageError) as error:
            self._abandon()
            self._descriptor = descriptor
            self._abandon()
            self._failed(error)
        else:
            self._abandon()
            self._descriptor, self._size_bytes, self.fault = descriptor, size_bytes, ""
            self._rewrite_at_bytes = self._least_bytes + 2 * size_bytes

    def _abandon(self) -> None:
        """Truncate the open file to zero bytes and close it.

        The file gets no more records, so no later process may start from it, even if it was moved elsewhere.
        """
        if self._descriptor >= 0:
            with machine_faults(self._path):
                os.ftruncate(self._descriptor, 0)
            os.close(self._descriptor)
        self._descriptor, self._size_bytes = -1, 0


def _write_frame(descriptor: int, offset: int, content: bytes) -> int:
    """Append a frame to a file of ``offset`` bytes, and return the new size."""
    end = offset + _FRAME.size + len(content)
    header = _FRAME.pack(len(content), end, crc32(content))
    written = os.writev(descriptor, (header, content))
    while offset + written < end:  # If the disk is full, the next attempt raises the error.
        written += os.write(descriptor, memoryview(header + content)[written:])
    return end


def _frames(data: memoryview) -> Iterator[memoryview]:
    """Yield the content of each complete frame. Raises ValueError if one is damaged."""
    offset = 0
    while offset + _FRAME.size <= len(data):
        length, end, checksum = _FRAME.unpack_from(data, offset)
        if end != offset + _FRAME.size + length:
            raise ValueError(f"the header at byte {offset} contradicts itself")
        if end > len(data):
            return
        content = data[end - length : end]
        if crc32(content) != checksum:
            raise ValueError(f"the frame at byte {offset} does not match its checksum")
        yield content
        offset = end


class ScratchSnapshots(_ScratchData):
    """A replica's newest snapshot, with the methods of ``SnapshotFiles``. One thread at a time may use it."""

    def __init__(self, directory: Path, *, ensemble: str) -> None:
        super().__init__(directory)
        self._ensemble = ensemble
        #: The path and size of the last snapshot. After a fault, there may be no file at that path.
        self._last: tuple[Path, int] | None = None

    @property
    def reach(self) -> int:
        """The slot of the newest snapshot, -1 if there is none."""
        return max(map(slot_of, self._newest_first()), default=-1)

    def begin(self) -> tuple[int, bytes] | None:
        """Return slot and content of the snapshot to start from, None if there is none. Raises ``StorageFailed``."""
        for path in self._newest_first():
            try:
                header, data = read_file(path)
            except StorageCorrupt as error:
                logger.warning("%s", error)
            else:
                self._last = path, len(data)
                return header.slot, data
        return None

    def write(self, slot: int, data: bytes | ChunkedBytes) -> None:
        """Write the snapshot at ``slot``, and delete all other snapshots. A failure only sets ``fault``."""
        path = snapshot_path(self.directory, slot)
        self._last = path, len(data)
        try:
            self._claim()
            write_file(path, data, ensemble=self._ensemble, slot=slot, is_synced=False)
            self._delete_all_but(path)
        except (StorageFailed, StorageBusy) as error:
            self._failed(error)
        else:
            self.fault = ""

    write_seed = write

    def needs_repair(self) -> bool:
        """Return whether the last snapshot is missing, and there is room to write it again. Call it regularly."""
        if self._last is None:
            if self.fault and self._has_room(0):
                self.fault = ""
            return False
        path, size_bytes = self._last
        if not self.fault and not os.path.exists(path):
            self._failed(FileNotFoundError("it was removed"))
        return bool(self.fault) and self._has_room(size_bytes)

    def set_all_aside(self) -> None:
        """Delete all snapshots, because their state may be wrong. Raises ``StorageFailed``."""
        self._last = None
        self._delete_all_but(None)

    def _newest_first(self) -> list[Path]:
        with machine_faults(self.directory):
            return newest_first(self.directory) if self._lock is not None and self.directory.is_dir() else []

    def _delete_all_but(self, kept: Path | None) -> None:
        """Delete snapshots, and the partial files of a process that died while it wrote one."""
        with machine_faults(self.directory):
            for path in self.directory.glob("snapshot-*"):
                if path != kept:
                    path.unlink(missing_ok=True)
