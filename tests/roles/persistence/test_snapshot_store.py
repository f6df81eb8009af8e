"""A replica's snapshots on its disk, which may be slow."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

from concoord_ray.paxos.log import Learner
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.roles.persistence.snapshot_store import SnapshotStore
from concoord_ray.roles.process.fail_stop import FailStop
from concoord_ray.roles.replication.snapshot_transfer import Snapshot
from concoord_ray.storage.disk.snapshot_files import SnapshotFiles
from tests.support.roles import boot, process_info

PATIENCE_S = 10.0


class Disk:
    """A snapshot store on a disk that works only while ``works`` is set."""

    def __init__(self, directory: Path) -> None:
        self.faults: list[BaseException] = []
        self.kept: list[int] = []
        self.store = SnapshotStore(
            boot(Role.REPLICA, storage=str(directory)), process_info(), FailStop(self.faults.append)
        )
        self.works = threading.Event()
        self.works.set()
        files = self.store._files
        assert isinstance(files, SnapshotFiles)
        self._write = files.write
        files.write = self.write

    def write(self, slot: int, data: bytes | ChunkedBytes) -> Path:
        assert threading.current_thread() is not threading.main_thread(), "the loop waits for the disk"
        assert self.works.wait(PATIENCE_S)
        return self._write(slot, data)

    def keep(self, slot: int) -> None:
        self.store.write_in_background(
            Snapshot(slot, ChunkedBytes((b"at %d" % slot,))), Learner(), lambda: self.kept.append(slot)
        )


async def test_close_waits_for_the_disk(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    disk.works.clear()
    disk.keep(10)
    closing = asyncio.ensure_future(disk.store.close())
    await asyncio.sleep(0.01)
    assert not closing.done()
    disk.works.set()
    await closing
    assert [path.name for path in disk.store.directory.glob("snapshot-*")] == [f"snapshot-{10:020}"]
