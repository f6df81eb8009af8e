"""With ``storage=``, write a replica's decided slots to its disk, and recreate its files if they are removed.

No call waits for these writes: the acceptors have every acknowledged slot already. Together with a snapshot, the files
restore the ensemble if too few acceptors are left. A *gap* is a range of slots that the files will never get, as when
the replica catches up from a peer's snapshot. A snapshot on disk must then cover those slots.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from concoord_ray.errors import StorageError
from concoord_ray.paxos.messages import Decided
from concoord_ray.protocol.log_segments import Segment
from concoord_ray.roles.messaging.member_directory import Boot
from concoord_ray.roles.replication.snapshot_schedule import SnapshotSchedule
from concoord_ray.storage.disk.decided_log_files import LogFiles
from concoord_ray.storage.disk.snapshot_files import SnapshotFiles

logger = logging.getLogger(__name__)

#: How often the decided slots are written, and how often they are synced. Each sync costs the disk a few pages.
WRITE_INTERVAL_S = 1.0
_SYNC_INTERVAL_S = 5.0
#: A segment ends when its values reach this size, which bounds the memory for encoding it.
_SEGMENT_BYTES = 4 << 20


class StoredLog:
    """The log files of one replica. Its methods run on the loop, which never waits for the disk.

    If the logged slots would have a gap, a snapshot is requested that covers the gap. The log continues from there.
    """

    def __init__(self, boot: Boot, snapshots: SnapshotFiles, schedule: SnapshotSchedule) -> None:
        """Open the log files in the directory of ``snapshots``. After a gap, ``schedule`` provides a snapshot."""
        #: The error if the directory was removed and cannot be created again. Otherwise empty.
        self.fault = ""
        self._ensemble = boot.ensemble
        self._max_bytes = boot.config.max_log_bytes  # The limit on ``_waiting_bytes``.
        self._snapshots = snapshots
        self._schedule = schedule
        self._files = LogFiles(snapshots.directory)
        self._lock = asyncio.Lock()  # Serializes the calls of ``write``.
        #: The slots that wait to be written, their size, and the slot after the last slot added.
        self._waiting: list[Decided] = []
        self._waiting_bytes = 0
        self._next_slot = 0
        self._written_at_s = 0.0  # When the last write began.
        self._synced_at_s = 0.0  # When the last fsync began. Most writes skip it, to spare the disk.
        #: The slot of the durable snapshot for which old log files were last deleted.
        self._dropped_at_slot = 0

    def resume(self, snapshot_slot: int) -> None:
        """Find the slot at which the log files end. This blocks; call it once, on a thread, before any other method."""
        self._next_slot = self._files.resume(snapshot_slot)

    def add(self, decisions: Sequence[Decided]) -> None:
        """Queue decided slots for writing, except those already in the files, as after a restart.

        After a gap, or if the disk is too far behind, drop the queue and request a snapshot that covers it instead.
        """
        for decided in decisions:
            if decided.slot < self._next_slot:
                continue
            if decided.slot > self._next_slot or self._waiting_bytes > self._max_bytes:  # A gap, or a slow disk.
                self._waiting = []
                self._waiting_bytes = 0
                self._schedule.want(decided.slot)
            self._waiting.append(decided)
            self._waiting_bytes += len(decided.value)
            self._next_slot = decided.slot + 1

    def is_due(self, now_s: float) -> bool:
        """Return whether to call ``write`` now."""
        return now_s - self._written_at_s >= WRITE_INTERVAL_S and not self._lock.locked()

    async def write(self, now_s: float, *, must_sync: bool = False) -> None:
        """Write the queued slots on a thread. Recreate the directory if it was removed. Raises ``StorageFailed``."""
        self._written_at_s = now_s
        async with self._lock:
            waiting = self._waiting
            self._waiting = []
            self._waiting_bytes = 0
            first_slot = self._next_slot - len(waiting)
            syncs = must_sync or now_s - self._synced_at_s >= _SYNC_INTERVAL_S
            if syncs:
                self._synced_at_s = now_s
            needs_snapshot = await asyncio.to_thread(self._write, waiting, self._schedule.durable_slot, must_sync=syncs)
            if needs_snapshot:  # The earlier files are gone, so only a snapshot can cover the slots before these.
                self._schedule.is_missing = True
                self._schedule.want(first_slot)

    def _write(self, waiting: list[Decided], durable_slot: int, *, must_sync: bool) -> bool:
        """Append slots to the log files, and delete the files that snapshots have made obsolete. Runs on a thread.

        Returns whether a snapshot is needed, because files had been removed externally.
        """
        was_removed = bool(self.fault) or not (self._snapshots.is_intact and self._files.is_intact)
        if was_removed and not self._recreate_directory():
            return False  # The slots are dropped. A later call that recreates the directory asks for a snapshot.
        values: list[bytes] = []
        size_bytes = 0
        for decided in waiting:
            values.append(decided.value)
            size_bytes += len(decided.value)
            if size_bytes >= _SEGMENT_BYTES or decided is waiting[-1]:
                self._files.append(Segment(self._ensemble, decided.slot + 1 - len(values), tuple(values)))
                values = []
                size_bytes = 0
        if durable_slot != self._dropped_at_slot:  # There is a new snapshot on disk.
            self._dropped_at_slot = durable_slot
            self._files.drop_below(self._snapshots.oldest_slot)  # Keep the log of the previous snapshot, a fallback.
        if must_sync:
            self._files.sync()
        return was_removed

    def _recreate_directory(self) -> bool:
        """Create the removed directory again, and return whether that succeeded.

        A failure does not end the replica, because its memory may have the last copy of the state.
        """
        directory = self._snapshots.directory
        try:
            self._snapshots.lock_again()
        except StorageError as error:
            if not self.fault:
                logger.critical("%s was removed, and cannot be made again: %s", directory, error)
            self.fault = f"{directory} was removed, and cannot be made again: {error}".rstrip(".")
            return False
        logger.warning("files of %s were removed; they are written again", directory)
        self._files = LogFiles(directory)
        self.fault = ""
        return True
