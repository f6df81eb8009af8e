"""A replica's snapshots on its disk: discarded ones are not used, however slow the disk is."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from concoord_ray.disk.files import SnapshotFiles
from concoord_ray.errors import StorageFailed
from concoord_ray.paxos.log import Learner
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.roles.participant import FailStop
from concoord_ray.roles.replica import SnapshotStore
from concoord_ray.serving.transfer import Snapshot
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
        self._write, self._set_all_aside = files.write, files.set_all_aside
        files.write = self.write  # type: ignore[method-assign]
        files.set_all_aside = self.set_all_aside  # type: ignore[method-assign]

    def write(self, slot: int, data: bytes | ChunkedBytes) -> Path:
        self._wait()
        return self._write(slot, data)

    def set_all_aside(self) -> None:
        self._wait()
        self._set_all_aside()

    def keep(self, slot: int) -> None:
        self.store.keep(Snapshot(slot, ChunkedBytes((b"at %d" % slot,))), Learner(), lambda: self.kept.append(slot))

    async def until(self, condition: Callable[[], bool]) -> None:
        async def look() -> None:
            while not condition():  # noqa: ASYNC110
                await asyncio.sleep(0.002)

        await asyncio.wait_for(look(), PATIENCE_S)

    def _wait(self) -> None:
        assert threading.current_thread() is not threading.main_thread(), "the loop waits for the disk"
        assert self.works.wait(PATIENCE_S)


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_snapshot_that_is_discarded_during_its_write_is_not_used(tmp_path: Path, has_begun: bool) -> None:
    async def scenario() -> None:
        disk = Disk(tmp_path)
        store = disk.store
        disk.keep(5)
        await disk.until(lambda: disk.kept == [5])
        assert store.schedule.durable_slot == 5
        disk.works.clear()
        disk.keep(10)
        if has_begun:
            await asyncio.sleep(0.01)
        store.discard()
        assert store.schedule.durable_slot == 0
        disk.works.set()
        await disk.until(lambda: disk.kept == [5, 10])
        assert store.schedule.durable_slot == 0
        disk.keep(11)
        await disk.until(lambda: disk.kept == [5, 10, 11])
        assert store.schedule.durable_slot == 11
        assert store.newest() == b"at 11"
        assert len(list(store.directory.glob("*.corrupt"))) == 2
        await store.close()
        assert disk.faults == []

    asyncio.run(scenario())


def test_a_replica_ends_if_it_cannot_set_aside_discarded_snapshots(tmp_path: Path) -> None:
    """Otherwise it would begin with them after a restart."""

    async def scenario() -> None:
        disk = Disk(tmp_path)
        disk.keep(10)
        disk.store.discard()
        disk._set_all_aside = fail
        await disk.until(lambda: bool(disk.faults))
        assert disk.store.schedule.durable_slot == 0
        await disk.store.close()
        assert list(map(str, disk.faults)) == ["no input, no output"]

    def fail() -> None:
        raise StorageFailed("no input, no output")

    asyncio.run(scenario())


def test_close_waits_for_the_disk(tmp_path: Path) -> None:
    async def scenario() -> None:
        disk = Disk(tmp_path)
        disk.works.clear()
        disk.keep(10)
        disk.store.discard()
        closing = asyncio.ensure_future(disk.store.close())
        await asyncio.sleep(0.01)
        assert not closing.done()
        disk.works.set()
        await closing
        assert [path.name for path in disk.store.directory.glob("snapshot-*")] == [f"snapshot-{10:020}.corrupt"]

    asyncio.run(scenario())
