"""The snapshots in a replica's directory with ``storage=``: their names, their retention, and which one a start uses.

A damaged file is renamed to ``*.corrupt``, and the previous snapshot is tried. That older snapshot is just as valid,
and only leaves more of the log to execute.

A **bootstrap snapshot** (a file ``seed-SLOT``) is the state that a recovered ensemble is to start from, written before
its first view is decided. That start may fail, so the file alone does not show that the ensemble ever ran. Once the
view is decided, the replica renames it to an ordinary snapshot. A disk scan counts a bootstrap snapshot if any node has
the ensemble's metadata.
"""

from __future__ import annotations

import logging
import os
import re
import sys
from contextlib import ExitStack
from pathlib import Path

from concoord_ray.errors import StorageCorrupt, StorageError
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.storage.disk.data_directories import DirectoryLock
from concoord_ray.storage.disk.durable_writes import make_directory, replace_file, sync_directory, wrap_os_errors
from concoord_ray.storage.disk.snapshot_format import (
    BLOCK_BYTES,
    FileHeader,
    corrupt_file,
    read_file,
    verify_file,
    write_file,
)

logger = logging.getLogger(__name__)

#: An empty file that a replica creates once the first view is decided.
STARTED_MARKER = "executing"
_KINDS = "snapshot", "seed", "spare"
_NAME = re.compile(rf"(?:{'|'.join(_KINDS)})-\d{{20}}")
_BOOTSTRAP_PREFIX = "seed-"
#: The suffix that damaged or wrong snapshot files are renamed with, and how many such files are retained.
_CORRUPT_SUFFIX = ".corrupt"
_MAX_CORRUPT_FILES = 4
#: How many valid snapshot files are retained: the newest, and a fallback in case that gets damaged.
_N_RETAINED = 2
#: The snapshot before the newest is not retained if it is larger by this many bytes, and by an eighth.
_WASTED_BYTES = 4 << 20


def verify_snapshot(path: Path, until_s: float) -> None:
    """Check a snapshot file and its name, as ``snapshot_format.verify_file`` does."""
    _check_name(path, verify_file(path, until_s))


def newest_first(directory: Path) -> list[Path]:
    """Return the snapshot files in a replica's directory, bootstrap included, newest first, without checking them."""
    by_name = sorted(path for path in directory.iterdir() if _NAME.fullmatch(path.name))
    return sorted(by_name, key=slot_of, reverse=True)  # So a snapshot comes before its spare copy.


def snapshot_path(directory: Path, slot: int) -> Path:
    """Return the path of the snapshot at a slot."""
    return directory / f"snapshot-{slot:020}"


def slot_of(path: Path) -> int:
    """Return the slot in the name of a snapshot or of a log file."""
    return int(path.name.partition("-")[2])


def is_bootstrap(path: Path) -> bool:
    """Return whether the file is a bootstrap snapshot, which a recovered ensemble is to start from."""
    return path.name.startswith(_BOOTSTRAP_PREFIX)


def _check_name(path: Path, header: FileHeader) -> None:
    if slot_of(path) != header.slot:
        raise corrupt_file(path, f"it holds the snapshot of slot {header.slot}")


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
        #: The snapshot file that was last written or read, which ``is_intact`` watches for external deletion.
        self._last: Path | None = None
        with wrap_os_errors(directory), ExitStack() as opened:
            make_directory(directory)
            self._lock = DirectoryLock(directory)
            opened.callback(self._lock.release)
            for kind in _KINDS:
                for partial in list(directory.glob(f"{kind}-*.tmp")):
                    partial.unlink()
            sync_directory(directory)  # An earlier process may have died before syncing the directory.
            opened.pop_all()

    @property
    def reach(self) -> int:
        """The slot of the newest snapshot file, even if that file is damaged. -1 if there is none."""
        return max(map(slot_of, newest_first(self.directory)), default=-1)

    @property
    def oldest_slot(self) -> int:
        """The slot of the oldest snapshot, or 0 while there are fewer than ``_N_RETAINED`` snapshots.

        The log below this slot is no longer needed.
        """
        with wrap_os_errors(self.directory):
            paths = newest_first(self.directory)
        return slot_of(paths[-1]) if len(paths) >= _N_RETAINED else 0

    @property
    def is_intact(self) -> bool:
        """Whether the directory and the last snapshot are still there."""
        last = self._last
        if not self._lock.is_at_path():
            return False
        # The other thread may have written a newer snapshot meanwhile, and deleted this one.
        return last is None or os.path.exists(last) or last is not self._last

    def lock_again(self) -> None:
        """Recreate and lock the directory after files were removed. Raises ``StorageFailed`` or ``StorageBusy``."""
        self._last = None  # That file may be among those removed, and ``is_intact`` must not report its loss again.
        with wrap_os_errors(self.directory):
            if not self._lock.is_at_path():
                make_directory(self.directory)
                lost = self._lock
                self._lock = DirectoryLock(self.directory)
                lost.release()  # Only now, so that ``close`` has a lock to release if the line above raises.
            (self.directory / STARTED_MARKER).touch()

    def write(self, slot: int, data: bytes | ChunkedBytes) -> Path:
        """Write the snapshot at ``slot`` durably, and delete all but the newest two. Raises ``StorageFailed``.

        If the state has shrunk, a spare copy of this snapshot replaces the previous snapshot as the fallback. An idle
        ensemble takes no further snapshot, so the large file would otherwise occupy its space for ever.
        """
        path = snapshot_path(self.directory, slot)
        write_file(path, data, ensemble=self._ensemble, slot=slot)
        self._last = path
        with wrap_os_errors(self.directory):
            enough_bytes = len(data) + max(_WASTED_BYTES, len(data) // 8)  # An older file above this size is wasteful.
            retained_older = newest_first(self.directory)[1:_N_RETAINED]
            if any(older.stat().st_size > enough_bytes for older in retained_older):
                write_file(self.directory / f"spare-{slot:020}", data, ensemble=self._ensemble, slot=slot)
            for old in newest_first(self.directory)[_N_RETAINED:]:
                old.unlink()
        return path

    def write_bootstrap(self, slot: int, data: bytes) -> None:
        """Durably write the snapshot that the ensemble is to start from. Raises ``StorageFailed``."""
        write_file(self.directory / f"{_BOOTSTRAP_PREFIX}{slot:020}", data, ensemble=self._ensemble, slot=slot)

    def adopt_bootstrap(self) -> None:
        """Rename the file from ``write_bootstrap`` to an ordinary snapshot file. Raises ``StorageFailed``.

        Call this once the ensemble's first view is decided.
        """
        with wrap_os_errors(self.directory):
            for path in filter(is_bootstrap, newest_first(self.directory)):
                path.rename(snapshot_path(self.directory, slot_of(path)))
                sync_directory(self.directory)

    def begin(self, known: tuple[int, bytes] | None = None) -> tuple[int, bytes] | None:
        """Record that the first view is decided, and return the slot and content of the snapshot to start from.

        ``known`` is the bootstrap snapshot, if the caller has just written it and still has it in memory.
        """
        self.adopt_bootstrap()  # Rename the bootstrap snapshot, if any, to an ordinary snapshot.
        # If all acceptors lose their data, this marker file prevents the next start from creating an empty ensemble.
        with wrap_os_errors(self.directory):
            (self.directory / STARTED_MARKER).touch()
        if known is None:
            return self.newest()
        # Reading the file again would only lengthen a restart. Record its path, so that its deletion is detected.
        slot, _ = known
        self._last = snapshot_path(self.directory, slot)
        return known

    def newest(self) -> tuple[int, bytes] | None:
        """Return the slot and content of the newest undamaged snapshot, or None if there is none.

        Raises ``StorageError`` if that snapshot is another ensemble's, or was written by another Python version.
        """
        for path in newest_first(self.directory):
            try:
                header, data = read_file(path)
                _check_name(path, header)
            except StorageCorrupt as error:
                stashed = self._stash_corrupt(path)
                logger.warning("%s It is now %s; the snapshot before it is tried.", error, stashed.name)
            else:
                self._check_compatible(path, header)
                self._last = path
                return header.slot, data
        return None

    def preserve_newest(self, prefix: str) -> None:
        """Copy the newest snapshot to ``PREFIX-SLOT``, which is never deleted. Called before a quarantine begins."""
        with wrap_os_errors(self.directory):
            paths = newest_first(self.directory)
            if not paths:
                return
            newest = paths[0]
            copy = self.directory / f"{prefix}-{slot_of(newest)}"
            if not copy.exists():
                with newest.open("rb") as file:
                    replace_file(copy, iter(lambda: file.read(BLOCK_BYTES), b""))

    def close(self) -> None:
        """Unlock the directory."""
        self._lock.release()

    def _stash_corrupt(self, path: Path) -> Path:
        """Rename a damaged file, so that an operator can inspect it. Only a few stay, or they could fill the disk."""
        stashed = path.with_name(path.name + _CORRUPT_SUFFIX)
        with wrap_os_errors(path):
            path.rename(stashed)
            for old in sorted(self.directory.glob(f"*{_CORRUPT_SUFFIX}"), key=_renamed_at)[:-_MAX_CORRUPT_FILES]:
                old.unlink()
            sync_directory(self.directory)
        return stashed

    def _check_compatible(self, path: Path, header: FileHeader) -> None:
        """Raise StorageError for a valid file of another ensemble or Python. Skipping it would hide the mistake."""
        if header.ensemble != self._ensemble:
            raise StorageError(
                f"{path} is of ensemble {header.ensemble!r}, not of {self._ensemble!r}. "
                "Give each ensemble a directory of its own."
            )
        if header.python != sys.version_info.minor:
            raise StorageError(
                f"{path} was written by Python 3.{header.python}; the log may hold code for that version alone, and "
                f"this is 3.{sys.version_info.minor}. Start the ensemble with the Python that it had. To change it, "
                f"stop the programs that write, take a backup there, and recover from the backup here, with the same "
                f"storage=."
            )


def _renamed_at(path: Path) -> tuple[int, str]:
    return path.stat().st_ctime_ns, path.name
