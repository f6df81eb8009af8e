"""A replica's snapshot without ``storage=``: one unsynced file in its ``temp_storage`` directory.

If Ray restarts the replica's process, it resumes from that file. A disk error only sets the directory's ``fault``. The
replica continues from memory, and rewrites the snapshot later.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING

from concoord_ray.errors import StorageCorrupt, StorageError
from concoord_ray.storage.disk.durable_writes import replace_file, wrap_os_errors
from concoord_ray.storage.disk.snapshot_files import newest_first, slot_of, snapshot_path
from concoord_ray.storage.disk.snapshot_format import blocks_of, file_pieces, read_file
from concoord_ray.storage.disk.temp_storage import TempDirectory

if TYPE_CHECKING:
    from concoord_ray.protocol.chunks import ChunkedBytes

logger = logging.getLogger(__name__)


class TempSnapshots:
    """A replica's newest snapshot, with the methods of ``SnapshotFiles``. One thread at a time may use it."""

    def __init__(self, directory: Path, *, ensemble: str) -> None:
        self.directory = directory
        self.temp_dir = TempDirectory(directory)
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

    def write(self, slot: int, data: bytes | ChunkedBytes) -> bool:
        """Write the snapshot at ``slot``, and delete all others. Return whether that succeeded; if not, set a fault."""
        path = snapshot_path(self.directory, slot)
        temp_dir = self.temp_dir
        self._last = path, len(data)  # Even if the write fails, so that ``needs_repair`` knows the space needed.
        blocks = blocks_of(file_pieces(data, ensemble=self._ensemble, slot=slot))
        try:
            with temp_dir.timed(), wrap_os_errors(path):  # ``timed`` lets another thread detect a stall.
                temp_dir.lock()  # Recreates the directory if it was removed.
                replace_file(path, temp_dir.with_progress(blocks), is_synced=False)
                self._delete_all_but(path)
        except StorageError as error:
            temp_dir.failed(error)
            return False
        temp_dir.fault = ""
        return True

    write_bootstrap = write

    def needs_repair(self) -> bool:
        """Return whether the snapshot is unwritten or was deleted, and there is space to retry. Call it regularly."""
        temp_dir = self.temp_dir
        with temp_dir.timed():  # Lets another thread detect a stalled disk.
            if self._last is None:  # No snapshot exists yet, so a fault ends as soon as the directory is usable.
                if temp_dir.fault and self._has_capacity(0):
                    temp_dir.fault = ""
                return False
            path, size_bytes = self._last
            if not temp_dir.fault and not os.path.exists(path):
                temp_dir.failed(FileNotFoundError("it was removed"))
            return bool(temp_dir.fault) and self._has_capacity(size_bytes)

    def close(self) -> None:
        """Unlock the directory."""
        self.temp_dir.close()

    def _has_capacity(self, size_bytes: int) -> bool:
        """Return whether the directory can be used again, and its disk has ``size_bytes`` free."""
        try:
            self.temp_dir.lock()
            self.temp_dir.require_capacity(size_bytes)
        except (StorageError, OSError) as error:
            self.temp_dir.failed(error)
            return False
        return True

    def _newest_first(self) -> list[Path]:
        with wrap_os_errors(self.directory):
            return newest_first(self.directory) if self.temp_dir.is_locked_here else []

    def _delete_all_but(self, retained: Path) -> None:
        """Delete snapshots, and the partial files of a process that died while it wrote one."""
        with wrap_os_errors(self.directory):
            for path in self.directory.glob("snapshot-*"):
                if path != retained:
                    path.unlink(missing_ok=True)
