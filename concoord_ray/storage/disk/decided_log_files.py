"""The decided log in a replica's directory. This log and the snapshots beside it are enough to restore the ensemble.

A file ``log-SLOT`` is a sequence of **segments** (checksummed runs of consecutive slots) that begins at that slot. A
new file begins when the process starts, after each snapshot, after a gap, and when the last file is large. Consensus
does not depend on these files: they are read only when too few acceptors are left.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise, zip_longest
from pathlib import Path

from concoord_ray.errors import StorageCorrupt
from concoord_ray.protocol.log_segments import Segment, decode_segments, encode_segment
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.storage.disk.durable_writes import open_privately, sync, sync_directory, wrap_os_errors
from concoord_ray.storage.disk.snapshot_files import newest_first, slot_of
from concoord_ray.storage.disk.snapshot_format import read_file

logger = logging.getLogger(__name__)

_NAME = re.compile(r"log-\d{20}")
#: A file ends at this size, since it is deleted only as a whole.
_FILE_BYTES = 4 << 20


class LogFiles:
    """The log files in a directory that the caller has locked. Methods raise ``StorageFailed``. Not thread-safe."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        #: The file that is appended to, and the slot after the last slot in that file.
        self._path: Path | None = None
        self._next_slot = 0
        self._is_synced = True

    @property
    def is_intact(self) -> bool:
        """Whether the file that was last appended to is still there."""
        return self._path is None or os.path.exists(self._path)

    def resume(self, snapshot_slot: int) -> int:
        """At startup, return the first slot from ``snapshot_slot`` on that is missing from the log files.

        The caller continues writing there. Files that begin at that slot or later would overlap, and are deleted.
        """
        with wrap_os_errors(self._directory):
            segments = _segments(self._directory, snapshot_slot)
            end = max((segment.next_slot for segment in segments), default=snapshot_slot)
            for path in _oldest_first(self._directory):
                if slot_of(path) >= end:
                    path.unlink()
        return end

    def append(self, segment: Segment) -> None:
        """Write a segment. It survives the death of this process at once, and a power failure after ``sync``."""
        if self._path is None or segment.first_slot != self._next_slot:
            self.end_file()
            self._path = self._directory / f"log-{segment.first_slot:020}"
        with wrap_os_errors(self._path), open(self._path, "ab", opener=open_privately) as file:
            file.write(encode_segment(segment))
            is_full = file.tell() >= _FILE_BYTES
        self._next_slot = segment.next_slot
        self._is_synced = False
        if is_full:  # Old log is deleted only in whole files, so keep them small.
            self.end_file()

    def sync(self) -> None:
        """Make all appended segments durable."""
        if self._path is not None and not self._is_synced and self.is_intact:
            with wrap_os_errors(self._path), self._path.open("ab") as file:
                sync(file.fileno())
                sync_directory(self._directory)
        self._is_synced = True

    def end_file(self) -> None:
        """Sync the current file. The next segment starts a new file."""
        self.sync()
        self._path = None

    def drop_below(self, slot: int) -> None:
        """Delete the files with only slots below ``slot``. End the current file, so that a later call can delete it."""
        self.end_file()
        with wrap_os_errors(self._directory):
            for path, following in pairwise(_oldest_first(self._directory)):
                if slot_of(following) <= slot:
                    path.unlink()


def read_saved(directory: Path) -> SavedState | None:
    """Return the newest valid snapshot in a replica's directory, with the log after it up to the first gap or damage.

    Returns None if there is neither a snapshot nor a log from slot 0. The replica may be running. Raises
    ``StorageError`` if the files cannot be read, or are of another format.
    """
    with wrap_os_errors(directory):
        for path in newest_first(directory):
            try:
                _, snapshot = read_file(path)
                saved = SavedState.of(snapshot, str(path))
            except StorageCorrupt as error:
                logger.warning("%s", error)
            else:
                return saved.extended(_segments(directory, saved.first_slot), str(directory))
        segments = list(_segments(directory, 0))
    return SavedState(segments[0].ensemble).extended(segments, str(directory)) if segments else None


def _segments(directory: Path, slot: int) -> Iterator[Segment]:
    """Yield the segments that continue the log from ``slot`` on, up to a gap. A file is read up to its first damage."""
    paths = _oldest_first(directory)
    for path, following in zip_longest(paths, paths[1:]):
        if following is not None and slot_of(following) <= slot:  # This file has only earlier slots.
            continue
        with suppress(StorageCorrupt, FileNotFoundError):  # Cut short by a crash, or just deleted by its replica.
            for segment in decode_segments(path.read_bytes(), str(path)):
                if segment.first_slot > slot:
                    return
                if segment.next_slot > slot:
                    slot = segment.next_slot
                    yield segment


def _oldest_first(directory: Path) -> list[Path]:
    return sorted(path for path in directory.iterdir() if _NAME.fullmatch(path.name))
