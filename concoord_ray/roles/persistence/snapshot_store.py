"""Write a replica's snapshots to its disk in the background, and find the snapshot to start from.

With the setting ``storage=`` the files are synced to the user's directory, along with the decided log, and a write
error ends the replica. Without it they are unsynced in Ray's temporary directory, and disk faults are tolerated. A
recovered ensemble starts from a **bootstrap** snapshot, which is provisional until the first view (membership) is
decided.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

from concoord_ray.errors import StorageFailed
from concoord_ray.paxos.log import Learner
from concoord_ray.paxos.messages import Decided
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.snapshots import header
from concoord_ray.roles.messaging.member_directory import Boot, ProcessInfo
from concoord_ray.roles.persistence.log_writer import StoredLog
from concoord_ray.roles.process.fail_stop import FailStop
from concoord_ray.roles.replication.snapshot_schedule import SnapshotSchedule
from concoord_ray.roles.replication.snapshot_transfer import Snapshot
from concoord_ray.storage.disk.data_directories import open_most_recent
from concoord_ray.storage.disk.snapshot_files import SnapshotFiles
from concoord_ray.storage.disk.temp_snapshots import TempSnapshots

logger = logging.getLogger(__name__)


class SnapshotStore:
    """The snapshots of one replica, and with ``storage=`` its log files.

    The methods run on the loop, which never waits for the disk.

    A restarted replica starts from the newest snapshot, and the log below it may be dropped.
    ``replication.snapshot_schedule.SnapshotSchedule`` decides when a snapshot is due; this class writes it.

    Without snapshots the log is retained, and would fill the disks of the whole ensemble. So with ``storage=`` the role
    ends if a write fails. Without ``storage=`` a full or stalled disk shows as a warning, and a snapshot is written
    when that is possible again. The log is retained meanwhile, and the leader refuses writes once that is full.
    """

    def __init__(self, boot: Boot, process: ProcessInfo, fail_stop: FailStop) -> None:
        """Open and lock the replica's data directory. If it has several, use the one with the newest snapshot."""

        def open_files(directory: Path) -> SnapshotFiles | TempSnapshots:
            if boot.config.storage:
                return SnapshotFiles(directory, ensemble=boot.ensemble)
            return TempSnapshots(directory, ensemble=boot.ensemble)

        # There are several if Ray once restarted this replica while its old process still had a directory locked.
        self._files = open_most_recent(boot.data_directory(process.temp_dir), open_files)
        self._check_interval_s = boot.config.disk_retry_s
        self._ticked_at_s = time.monotonic()
        #: Without ``storage=``: when the snapshot file was last checked.
        self._checked_at_s = self._ticked_at_s
        self.schedule = SnapshotSchedule(boot.config)
        self._boot = boot
        #: With ``storage=``, the log files, once the first view is decided.
        self._log: StoredLog | None = None
        self._fail_stop = fail_stop  # Ends the replica if a disk task raises.
        #: The tasks that use the disk. ``_disk_lock`` serializes the snapshot tasks, in order.
        self._tasks: set[asyncio.Task[None]] = set()
        self._disk_lock = asyncio.Lock()

    @property
    def directory(self) -> Path:
        """The directory of the snapshot files."""
        return self._files.directory

    @property
    def fault(self) -> str:
        """The reason why the state is not on disk, after an error that does not end the replica. Otherwise empty."""
        if isinstance(self._files, TempSnapshots):
            return self._files.temp_dir.fault
        return "" if self._log is None else self._log.fault

    def logged(self, decisions: Sequence[Decided]) -> None:
        """Count decided slots towards the next snapshot, and queue them for the log files. Pass them in order."""
        for decided in decisions:
            self.schedule.record_growth(1, len(decided.value))
        if self._log is not None:
            self._log.add(decisions)

    def is_due(self, replica: Replica) -> bool:
        """Return whether to take a snapshot for the disk."""
        return self._can_write() and self.schedule.is_due(replica)

    def has(self, slot: int) -> bool:
        """Return whether the disk has a snapshot that covers every slot below ``slot``."""
        return self.schedule.durable_slot >= slot and not self.schedule.is_missing and not self._disk_lock.locked()

    def _can_write(self) -> bool:
        """Return whether to try a write. After a fault in Ray's directory, ``_check`` must first find free space."""
        if not self.fault:
            return True
        return self._log is None and self.schedule.is_missing

    async def sync_log(self) -> None:
        """With ``storage=``, make all logged slots durable. If the disk fails, the role ends."""
        if self._log is not None:
            await asyncio.wait([self._start_task(self._log.write(time.monotonic(), must_sync=True))])

    def tick(self, now_s: float) -> None:
        """Write the log files when due. Without ``storage=``, watch for a stalled disk or a lost snapshot file."""
        self.schedule.add_age(now_s - self._ticked_at_s)
        self._ticked_at_s = now_s
        if self._log is not None and self._log.is_due(now_s):
            self._start_task(self._log.write(now_s))
        if isinstance(self._files, TempSnapshots):
            if self._tasks:  # A disk operation is in progress, and may hang.
                self._files.temp_dir.check_stall()
            elif now_s - self._checked_at_s >= self._check_interval_s:
                self._checked_at_s = now_s
                self._start_task(self._check(self._files))

    async def _check(self, files: TempSnapshots) -> None:
        async with self._disk_lock:
            self.schedule.is_missing = await asyncio.to_thread(files.needs_repair)

    def newest(self, bootstrap: bytes | None = None) -> bytes | None:
        """Open the files at startup, and return the snapshot to start from, if any.

        This blocks. Call it only after the first view is decided. ``bootstrap`` is the snapshot that was last given to
        ``write_bootstrap``, which need not be read back from its file.
        """
        files = self._files
        known = None
        if bootstrap is not None and header(bootstrap).next_slot == files.reach:  # No file is newer than it.
            known = (files.reach, bootstrap)  # The slot and the content, as ``begin`` returns them.
        if isinstance(files, SnapshotFiles):
            newest = files.begin(known)  # This makes a provisional bootstrap snapshot final.
            log = StoredLog(self._boot, files, self.schedule)
            log.resume(0 if newest is None else newest[0])
            self._log = log  # Only after ``resume``: this runs on a thread, and the event loop uses it at once.
        else:
            newest = known or files.begin()
        if newest is None:
            return None
        slot, data = newest
        self.schedule.record_durable(slot, len(data))
        return data

    async def write_bootstrap(self, snapshot: bytes) -> None:
        """Write the run's bootstrap snapshot. It must be on disk before the first view is decided."""
        await asyncio.to_thread(self._files.write_bootstrap, header(snapshot).next_slot, snapshot)

    def write_in_background(self, snapshot: Snapshot, learner: Learner, on_done: Callable[[], None]) -> None:
        """Write a snapshot in the background, and then call ``on_done``.

        Does nothing if the disk already has this snapshot or a newer one, or if another write is in progress.
        """
        if self._can_write() and self.schedule.begin_write(snapshot.slot, learner):
            self._start_task(self._write(snapshot, on_done))

    def preserve(self) -> None:
        """With ``storage=``, copy the newest snapshot to the file ``before-quarantine-SLOT``.

        Later snapshots may omit the data of the object that is about to be quarantined.
        """
        if isinstance(self._files, SnapshotFiles):
            self._start_task(self._preserve(self._files))

    async def _preserve(self, files: SnapshotFiles) -> None:
        async with self._disk_lock:
            await asyncio.to_thread(files.preserve_newest, "before-quarantine")

    async def close(self) -> None:
        """Wait for pending disk operations, and unlock the data directory."""
        await self.sync_log()
        self._log = None
        if self._tasks:
            await asyncio.wait(self._tasks)  # Their errors go to the role.
        self._files.close()

    def _start_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._fail_stop.watch(asyncio.get_running_loop().create_task(work))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _write(self, snapshot: Snapshot, on_done: Callable[[], None]) -> None:
        async with self._disk_lock:
            is_written = await asyncio.to_thread(self._write_file, snapshot)
        if is_written:
            self.schedule.finish_write(snapshot.slot, len(snapshot.data))
        else:
            self.schedule.abandon_write()
        self._fail_stop.step(on_done)

    def _write_file(self, snapshot: Snapshot) -> bool:
        """Write a snapshot, on a thread. Return False after a disk fault; with ``storage=``, raise instead."""
        if isinstance(self._files, TempSnapshots):
            return self._files.write(snapshot.slot, snapshot.data)
        was_removed = self._is_removed()  # The directory may be back by the time that the write has failed.
        try:
            self._files.write(snapshot.slot, snapshot.data)
        except StorageFailed:
            if not (was_removed or self._is_removed()):
                raise
            logger.warning("%s was removed while a snapshot was written", self.directory)  # ``StoredLog`` repairs it.
        return True  # Also after a removal: the log writer will notice that, and request another snapshot.

    def _is_removed(self) -> bool:
        return isinstance(self._files, SnapshotFiles) and not self._files.is_intact
