"""A member's files on disk: durable writes, data directories that one process locks, and snapshot files.

A file's content is durable after its own fsync, and its name only after an fsync of its directory.

Ray may restart a member whose old process is still running and has its directory locked. That matters where nodes share
a file system, or one machine has several Ray nodes. The new process then starts empty, in a directory with the next
free suffix (``acceptor-0.2``, ``acceptor-0.3``, ...). It checks regularly whether a locked directory has become free.
So a member may have several directories. It uses the unlocked directory with the most recent data.

A replica starts from a **snapshot file**. A backup is a snapshot file too. Such a file is written atomically, and is
used only if every byte is as written. Its header has a checksum of its own. A damaged file is renamed to ``*.corrupt``,
and the previous snapshot is tried. That older snapshot is just as valid, and only leaves more of the log to execute.

A **seed** is the snapshot that an ensemble is to begin with, written before its first view is decided. That start may
fail, so a seed alone does not show that the ensemble ever ran. Once the view is decided, the replica renames the seed
to an ordinary snapshot. A disk scan counts a seed if any node has the ensemble's metadata.
"""

from __future__ import annotations

import fcntl
import io
import logging
import os
import re
import secrets
import struct
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from hashlib import blake2b
from pathlib import Path
from typing import BinaryIO, NamedTuple, Protocol, TypeVar

import msgspec

from concoord_ray.errors import ConfigurationError, StorageBusy, StorageCorrupt, StorageError, StorageFailed
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import RULES_VERSION

logger = logging.getLogger(__name__)

LOCK_NAME = "lock"
#: An empty file that a replica creates once the first view is decided.
HAS_BEGUN = "executing"
#: How long to wait if other processes have locked all of a member's directories. A process that was told to exit may
#: need a moment.
_PATIENCE_S = 2.0
_LOOK_AGAIN_S = 0.1


#: The first bytes of snapshot files and watermarks. Development versions wrote a different magic, so their format
#: numbers cannot be mistaken for those of releases.
MAGIC = b"CONCOORD"
#: The layout is that of format 1. Earlier releases must refuse these files: they would execute an acceptor's log
#: by their own rules.
FILE_FORMAT = RULES_VERSION
#: A snapshot file begins with the magic, the format, and the length of the header. Next come a checksum, which covers
#: this preamble and the header, and then the header.
_PREAMBLE = struct.Struct(">8sHH")
_CHECKSUM_BYTES = 8
_DIGEST_BYTES = 32
_BLOCK_BYTES = 1 << 20
_KINDS = "snapshot", "seed", "spare"
_NAME = re.compile(rf"(?:{'|'.join(_KINDS)})-\d{{20}}")
_SEED = "seed-"
#: The suffix that damaged or wrong snapshot files are renamed with, and how many such files are kept.
_ASIDE = ".corrupt"
_KEPT_ASIDE = 4
#: How many sound snapshot files are kept.
_KEPT = 2
#: The snapshot before the newest is not kept if it is larger by this many bytes, and by an eighth.
_WASTED_BYTES = 4 << 20


class OtherFormat(StorageError):
    """A file is undamaged, but this version of concoord_ray does not read its format. Nothing was changed."""


def check_format(path: Path | str, magic: bytes, version: int) -> None:
    """Raise ``OtherFormat`` unless this version reads the file. The caller has verified the checksum of both fields."""
    if magic != MAGIC:
        raise OtherFormat(f"{path} was written by a development version of concoord_ray, whose data no release reads.")
    if not 1 <= version <= FILE_FORMAT:
        raise OtherFormat(
            f"{path} is of format {version}, not 1 to {FILE_FORMAT}: read it with the version that wrote it."
        )


@contextmanager
def machine_faults(path: Path) -> Iterator[None]:
    """Turn an ``OSError`` into a ``StorageFailed`` that names the path."""
    try:
        yield
    except OSError as error:
        raise StorageFailed(f"{path}: {error}. Fix the disk or its permissions, then start again.") from error


def sync(descriptor: int) -> None:
    """Flush an open file to disk, and wait until that is done."""
    if sys.platform == "darwin":
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)  # fsync leaves it in the drive's cache there.
    else:
        os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Like ``sync``, but the time of the last change may stay behind. That saves a write unless the file has grown."""
    if sys.platform == "darwin":
        sync(descriptor)
    else:
        os.fdatasync(descriptor)


def sync_directory(directory: Path) -> None:
    """Make the names in a directory durable."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_directory(directory: Path) -> None:
    """Create a directory and its parents, durably; no error if it exists.

    Another process may have just created a directory on the path, and not synced its name yet, or died before that. So
    the names of existing directories are synced too, up to the first directory that this user could not have created.
    """
    directory = directory.absolute()  # The parent of "." is "." again.
    if directory.is_dir() and not _could_be_new(directory):
        return
    make_directory(directory.parent)
    directory.mkdir(mode=0o700, exist_ok=True)  # It will have the ensemble's secret.
    sync_directory(directory.parent)


def _could_be_new(directory: Path) -> bool:
    """Return whether this user could have made the directory, which is never so for a mount point."""
    above = directory.parent
    return os.access(above, os.R_OK | os.W_OK) and not os.path.ismount(directory)


def open_privately(path: str | Path, flags: int) -> int:
    """Open a file, as an ``opener`` of ``open``. A new file is accessible only to this user."""
    return os.open(path, flags, 0o600)


def replace_file(path: Path, pieces: Iterable[bytes | memoryview], *, is_synced: bool = True) -> None:
    """Write a private file atomically, by renaming a temporary file. A crash may leave a partial ``path.*.tmp`` behind.

    Several processes and threads may do so at once: the last one wins. If ``is_synced`` is False, the file survives the
    death of the process, but not a power failure.
    """
    temporary = path.with_name(f"{path.name}.{os.getpid()}.{secrets.token_hex(4)}.tmp")
    try:
        with open(temporary, "wb", opener=open_privately) as file:
            for piece in pieces:
                file.write(piece)
            file.flush()
            if is_synced:
                sync(file.fileno())
        temporary.replace(path)
        if is_synced:
            sync_directory(path.parent)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


# Data directories.


def is_locked(directory: Path) -> bool:
    """Return whether a process has locked the directory; False if there is no such directory. Changes nothing.

    The test takes a shared lock for a moment. A process that tries to lock the directory just then will try again.
    """
    try:
        descriptor = os.open(directory / LOCK_NAME, os.O_RDONLY)
    except (FileNotFoundError, NotADirectoryError):
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False


class DirectoryLock:
    """An exclusive lock on a data directory. It lasts until ``release``, or until this process dies in any way."""

    def __init__(self, directory: Path) -> None:
        """Lock the directory. Raises ``StorageBusy`` if it is locked already, even by this process."""
        self._path = path = directory / LOCK_NAME
        self._descriptor = open_privately(path, os.O_RDWR | os.O_CREAT)
        try:
            self._acquire(path)
        except BaseException:
            self.release()
            raise

    def _acquire(self, path: Path) -> None:
        try:
            # flock, not lockf: a lockf lock belongs to the whole process, and ends when any descriptor of the file is
            # closed.
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            holder = os.pread(self._descriptor, 32, 0).decode("ascii", "replace").strip()
            raise StorageBusy(
                f"{path.parent} is in use by process {holder or 'unknown'}: a data directory belongs to one process. "
                "End that process, or give this one a directory of its own."
            ) from error
        if not self.is_in_place():
            raise StorageError(f"{path.parent} was set aside while it was being opened. Open it again.")
        with suppress(OSError):  # The pid is only for the message above, and the disk may be full.
            os.ftruncate(self._descriptor, 0)
            os.pwrite(self._descriptor, b"%d\n" % os.getpid(), 0)

    def is_in_place(self) -> bool:
        """Return whether the lock file is still at its path. If not, another process can lock the directory."""
        try:
            return os.path.samestat(os.fstat(self._descriptor), self._path.stat())
        except OSError:
            return False

    def is_removed(self) -> bool:
        """Return whether the lock file was deleted, and not only moved or hidden by another mount."""
        return os.fstat(self._descriptor).st_nlink == 0

    def release(self) -> None:
        """Unlock the directory."""
        os.close(self._descriptor)


class Opened(Protocol):
    """A member's data in one directory, which this process has locked."""

    @property
    def reach(self) -> int:
        """How recent the data are: an acceptor's last epoch, or the slot of a replica's snapshot; else -1."""

    def close(self) -> None:
        """Close the data, and unlock their directory."""


T = TypeVar("T", bound=Opened)


class DataDirectory(NamedTuple):
    """One of a member's data directories, with its number. The first directory has the number 1."""

    number: int
    directory: Path


def directory_of(storage: str, name: str, ensemble: str) -> Path:
    """Return the directory that contains the data directories of all of an ensemble's members on a node."""
    return Path(storage, name, ensemble)


def directories_of(directory: Path) -> list[DataDirectory]:
    """Return all directories of a member. The first is ``directory``, even if that does not exist yet."""
    prefix = f"{directory.name}."
    beside = directory.parent.glob(f"{prefix}*") if directory.parent.is_dir() else ()
    numbers = [(path.name.removeprefix(prefix), path) for path in beside]
    more = [DataDirectory(int(number), path) for number, path in numbers if number.isdigit()]
    return [DataDirectory(1, directory), *sorted(more)]


def locked_by_others(mine: Path) -> list[Path]:
    """Return the member's directories that other processes have locked. This process has locked ``mine``."""
    return [path for _, path in directories_of(mine.with_suffix("")) if path != mine and is_locked(path)]


def open_furthest(directory: Path, opener: Callable[[Path], T], patience_s: float = _PATIENCE_S) -> T:
    """Call ``opener`` on a member's unlocked data directories, and return the result with the highest ``reach``.

    If other processes keep all the directories locked for ``patience_s``, create and open a new directory.

    If ``opener`` raises ``StorageBusy`` for an existing directory, that directory is skipped. Other errors propagate.
    """
    until_s = time.monotonic() + patience_s
    while (found := _open_free(directories_of(directory), opener)) is None:
        if time.monotonic() >= until_s:
            fresh = directory.with_name(f"{directory.name}.{directories_of(directory)[-1].number + 1}")
            logger.warning("other processes have every directory of this member; it starts with %s", fresh)
            return opener(fresh)
        time.sleep(_LOOK_AGAIN_S)
    return found


def _open_free(candidates: list[DataDirectory], opener: Callable[[Path], T]) -> T | None:
    """Open the unlocked candidate with the highest ``reach``. Returns None if all candidates are locked."""
    best: T | None = None
    with ExitStack() as opened:
        for _, directory in reversed(candidates):  # With equal ``reach``, the later directory wins.
            try:
                found = opener(directory)
            except StorageBusy:
                continue
            if best is None or found.reach > best.reach:
                opened.close()
                best = found
                opened.callback(best.close)
            else:
                found.close()
        opened.pop_all()
    return best


# Snapshot files.


class FileHeader(msgspec.Struct, frozen=True, array_like=True):
    """The header of a snapshot file. ``python`` is the minor version (11 of 3.11) that wrote it."""

    ensemble: str
    slot: int
    python: int
    length_bytes: int
    digest: bytes


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(FileHeader).decode


def write_file(path: Path, data: bytes | ChunkedBytes, *, ensemble: str, slot: int, version: int = 0) -> None:
    """Write ``data``, the snapshot of ``ensemble`` at ``slot``, as a snapshot file. It replaces any file at ``path``.

    ``version`` chooses an earlier format. Raises ``StorageFailed``. Another attempt writes a new file, so it may work.
    """
    with machine_faults(path):
        replace_file(path, blocks_of(file_pieces(data, ensemble=ensemble, slot=slot, version=version)))


def file_pieces(data: bytes | ChunkedBytes, *, ensemble: str, slot: int, version: int = 0) -> list[bytes]:
    """Return the content of a snapshot file, in pieces."""
    pieces = [data] if isinstance(data, bytes) else data.pieces
    encoded = _encode(FileHeader(ensemble, slot, sys.version_info.minor, len(data), _digest(pieces, _DIGEST_BYTES)))
    preamble = _PREAMBLE.pack(MAGIC, version or FILE_FORMAT, len(encoded))
    return [preamble, _digest((preamble, encoded), _CHECKSUM_BYTES), encoded, *pieces]


def parse_file(content: bytes, origin: str) -> tuple[FileHeader, bytes]:
    """Return the header and the snapshot from the bytes of a snapshot file, like ``read_file``.

    ``origin`` stands for the file's path in error messages.
    """
    return _read(origin, io.BytesIO(content))


def checked_target(path: str | Path) -> Path:
    """Return the path of a backup to be written. Raise ConfigurationError now if no file can be written there."""
    if not isinstance(path, (str, Path)):
        raise ConfigurationError(f"path={path!r}: give the path of the file to write.")
    target = Path(path)
    if target.exists() and not target.is_file():
        what = "a directory" if target.is_dir() else "no ordinary file"
        raise ConfigurationError(f"path={str(path)!r}: this is {what}. Give the path of the file to write.")
    if not target.parent.is_dir():
        raise ConfigurationError(
            f"path={str(path)!r}: there is no directory {target.parent} on this machine. Create it."
        )
    if not os.access(target.parent, os.W_OK | os.X_OK):
        raise ConfigurationError(f"path={str(path)!r}: this process may not write to the directory {target.parent}.")
    return target


def read_file(path: Path) -> tuple[FileHeader, bytes]:
    """Read a snapshot.

    Raises ``StorageCorrupt`` unless every byte is as written, ``StorageError`` if another version of concoord_ray wrote
    it, ``StorageFailed`` if it cannot be read.
    """
    with machine_faults(path), path.open("rb") as file:
        return _read(path, file)


def _read(path: Path | str, file: BinaryIO) -> tuple[FileHeader, bytes]:
    header = _read_header(path, file)
    data = file.read(header.length_bytes)
    _check_content(path, header, _digest((data,), _DIGEST_BYTES))
    return header, data


def verify_snapshot(path: Path, until_s: float) -> None:
    """Check a snapshot file, without keeping it in memory. Raises the same errors for damage as ``read_file``.

    The check stops when the monotonic clock reaches ``until_s``. The rest of the file is then assumed to be intact.
    """
    state = blake2b(digest_size=_DIGEST_BYTES)
    with machine_faults(path), path.open("rb") as file:
        header = _read_header(path, file)
        _check_name(path, header)
        while block := file.read(_BLOCK_BYTES):
            state.update(block)
            if time.monotonic() > until_s:
                return
    _check_content(path, header, state.digest())


def newest_first(directory: Path) -> list[Path]:
    """Return the snapshot files and seed files in a replica's directory, newest first, without checking them."""
    found = (path for path in directory.iterdir() if _NAME.fullmatch(path.name))
    return sorted(sorted(found), key=slot_of, reverse=True)  # A snapshot comes before its spare copy.


def snapshot_path(directory: Path, slot: int) -> Path:
    """Return the path of the snapshot at a slot."""
    return directory / f"snapshot-{slot:020}"


def slot_of(path: Path) -> int:
    """Return the slot in the name of a snapshot or of a log file."""
    return int(path.name.partition("-")[2])


def is_seed(path: Path) -> bool:
    """Return whether the file is a seed: the snapshot that a recovered ensemble is to start from."""
    return path.name.startswith(_SEED)


def _read_header(path: Path | str, file: BinaryIO) -> FileHeader:
    preamble = file.read(_PREAMBLE.size)
    if len(preamble) < _PREAMBLE.size or not preamble.upper().startswith(MAGIC):
        raise _corrupt(path, "it does not start with a snapshot header")
    magic, version, header_bytes = _PREAMBLE.unpack(preamble)
    checksum = file.read(_CHECKSUM_BYTES)
    encoded = file.read(header_bytes)
    if _digest((preamble, encoded), _CHECKSUM_BYTES) != checksum:
        raise _corrupt(path, "its header does not match the header's checksum")
    check_format(path, magic, version)
    header = _decode(encoded)
    begin = file.tell()
    length_bytes = file.seek(0, os.SEEK_END) - begin
    file.seek(begin)
    if length_bytes != header.length_bytes:
        raise _corrupt(path, f"it holds {length_bytes} bytes of {header.length_bytes}")
    return header


def _check_content(path: Path | str, header: FileHeader, digest: bytes) -> None:
    if digest != header.digest:
        raise _corrupt(path, "its content does not match the checksum")


def _check_name(path: Path, header: FileHeader) -> None:
    if slot_of(path) != header.slot:
        raise _corrupt(path, f"it holds the snapshot of slot {header.slot}")


class SnapshotFiles:
    """The snapshot files of one replica, in a directory that this object locks.

    One thread at a time may write snapshots. Another thread may check the files, and call ``lock_again``.
    """

    def __init__(self, directory: Path, *, ensemble: str) -> None:
        """Create or open the directory, and remove partial files that a crash has left.

        Raises ``StorageBusy`` if another process has locked it, ``StorageFailed`` if the machine is at fault.
        """
        self.directory = directory
        self._ensemble = ensemble
        #: The snapshot file that was last written or read.
        self._last: Path | None = None
        with machine_faults(directory), ExitStack() as opened:
            make_directory(directory)
            self._lock = DirectoryLock(directory)
            opened.callback(self._lock.release)
            for partial in [each for kind in _KINDS for each in directory.glob(f"{kind}-*.tmp")]:
                partial.unlink()
            sync_directory(directory)  # An earlier process may have died before it did.
            opened.pop_all()

    @property
    def reach(self) -> int:
        """The slot of the newest snapshot file, even if that file is damaged. -1 if there is none."""
        return max(map(slot_of, newest_first(self.directory)[:1]), default=-1)

    @property
    def oldest_slot(self) -> int:
        """The slot of the oldest snapshot, or 0 while there are fewer than ``_KEPT`` snapshots.

        The log below this slot is no longer needed.
        """
        with machine_faults(self.directory):
            found = newest_first(self.directory)
        return slot_of(found[-1]) if len(found) >= _KEPT else 0

    @property
    def is_intact(self) -> bool:
        """Whether the directory and the last snapshot are still there."""
        last = self._last
        return self._lock.is_in_place() and (last is None or os.path.exists(last) or last is not self._last)

    def lock_again(self) -> None:
        """Make and lock the directory again after files were removed. Raises ``StorageFailed`` or ``StorageBusy``."""
        self._last = None
        with machine_faults(self.directory):
            if not self._lock.is_in_place():
                make_directory(self.directory)
                lost = self._lock
                self._lock = DirectoryLock(self.directory)
                lost.release()
            (self.directory / HAS_BEGUN).touch()

    def write(self, slot: int, data: bytes | ChunkedBytes) -> Path:
        """Write the snapshot at ``slot`` durably, and delete all but the newest ``_KEPT``. Raises ``StorageFailed``.

        If the state has shrunk, a spare copy of this snapshot replaces the one before, since no other may follow.
        """
        path = snapshot_path(self.directory, slot)
        write_file(path, data, ensemble=self._ensemble, slot=slot)
        self._last = path
        with machine_faults(self.directory):
            enough_bytes = len(data) + max(_WASTED_BYTES, len(data) // 8)
            if any(each.stat().st_size > enough_bytes for each in newest_first(self.directory)[1:_KEPT]):
                write_file(self.directory / f"spare-{slot:020}", data, ensemble=self._ensemble, slot=slot)
            for old in newest_first(self.directory)[_KEPT:]:
                old.unlink()
        return path

    def write_seed(self, slot: int, data: bytes) -> None:
        """Write the snapshot that the ensemble is to begin with, durably. Raises ``StorageFailed``."""
        write_file(self.directory / f"{_SEED}{slot:020}", data, ensemble=self._ensemble, slot=slot)

    def adopt_seed(self) -> None:
        """Rename the file from ``write_seed`` to an ordinary snapshot file. Raises ``StorageFailed``.

        Call this once the ensemble's first view is decided.
        """
        with machine_faults(self.directory):
            for path in filter(is_seed, newest_first(self.directory)):
                path.rename(snapshot_path(self.directory, slot_of(path)))
                sync_directory(self.directory)

    def begin(self, known: tuple[int, bytes] | None = None) -> tuple[int, bytes] | None:
        """Record that the first view is decided, and return the ``newest`` snapshot, unless that is ``known``."""
        self.adopt_seed()
        with machine_faults(self.directory):
            (self.directory / HAS_BEGUN).touch()
        if known is not None:
            self._last = snapshot_path(self.directory, known[0])
        return known or self.newest()

    def newest(self) -> tuple[int, bytes] | None:
        """Return the slot and content of the newest undamaged snapshot, or None if there is none.

        Raises ``StorageError`` if that snapshot is another ensemble's, or was written by another Python version.
        """
        for path in newest_first(self.directory):
            try:
                header, data = read_file(path)
                _check_name(path, header)
            except StorageCorrupt as error:
                aside = self._set_aside(path)
                logger.warning("%s It is now %s; the snapshot before it is tried.", error, aside.name)
            else:
                self._refuse_strangers(path, header)
                self._last = path
                return header.slot, data
        return None

    def preserve_newest(self, prefix: str) -> None:
        """Copy the newest snapshot, if there is one, to a file that is never removed."""
        with machine_faults(self.directory):
            for path in newest_first(self.directory)[:1]:
                if not (kept := self.directory / f"{prefix}-{slot_of(path)}").exists():
                    with path.open("rb") as file:
                        replace_file(kept, iter(lambda: file.read(_BLOCK_BYTES), b""))

    def close(self) -> None:
        """Unlock the directory."""
        self._lock.release()

    def _set_aside(self, path: Path) -> Path:
        aside = path.with_name(path.name + _ASIDE)
        with machine_faults(path):
            path.rename(aside)
            for old in sorted(self.directory.glob(f"*{_ASIDE}"), key=_renamed_at)[:-_KEPT_ASIDE]:
                old.unlink()
            sync_directory(self.directory)
        return aside

    def _refuse_strangers(self, path: Path, header: FileHeader) -> None:
        if header.ensemble != self._ensemble:
            raise StorageError(
                f"{path} is of ensemble {header.ensemble!r}, not of {self._ensemble!r}. "
                "Give each ensemble a directory of its own."
            )
        if header.python != sys.version_info.minor:
            raise StorageError(
                f"{path} was written by Python 3.{header.python}; the log may hold code for that version alone, and "
                f"this is 3.{sys.version_info.minor}. Start the ensemble with the Python that it had. To change it, "
                f"take a backup there, and recover from the backup here."
            )


def _renamed_at(path: Path) -> tuple[int, str]:
    return path.stat().st_ctime_ns, path.name


def blocks_of(pieces: Iterable[bytes]) -> Iterator[memoryview]:
    """Cut pieces into blocks for writing."""
    for piece in pieces:
        with memoryview(piece) as view:
            for begin in range(0, len(view), _BLOCK_BYTES):
                yield view[begin : begin + _BLOCK_BYTES]


def _digest(pieces: Iterable[bytes], size_bytes: int) -> bytes:
    state = blake2b(digest_size=size_bytes)
    for piece in pieces:
        state.update(piece)
    return state.digest()


def _corrupt(path: Path | str, reason: str) -> StorageCorrupt:
    return StorageCorrupt(f"{path}: {reason}. It is not used; take an older one, or a peer's.")
