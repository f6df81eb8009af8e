"""The largest objects are known, and memory and disk space come back after a deletion."""

from __future__ import annotations

import os
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

from concoord_ray.cli.ls import sizes_as_text
from concoord_ray.config import Config
from concoord_ray.objects import Map
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import Delete
from concoord_ray.protocol.snapshots import header
from concoord_ray.roles.replication.snapshot_schedule import SnapshotSchedule
from concoord_ray.storage.disk.snapshot_files import SnapshotFiles, snapshot_path
from tests.executor.state_machine.families.test_families import ask, family
from tests.executor.state_machine.log import Log, calling
from tests.integration.waiting import until
from tests.support.members import members

MB = 1 << 20


def test_a_snapshot_lists_its_largest_objects_and_families() -> None:
    log = Log()
    client = log.open()
    large, maps = client.create(Map, name="large"), family(client, Map)
    client.call(large, "set", 1, bytes(900_000))
    for key in (1, 2):
        ask(client, maps, key, "set", 1, bytes(key * 200_000))
    for number in range(60):
        client.create(Map, name=f"small {number}")
    log.pass_time(1)
    sizes = header(log.machines[0].snapshot()).sizes
    rows = [(each.name, each.size_bytes // 100_000, each.n_objects) for each in sizes.largest if each.object_id]
    assert rows[:4] == [("large", 9, 1), ("all", 6, 2), ("all[2]", 4, 1), ("all[1]", 2, 1)]
    assert len(sizes.largest) == 50
    assert sizes_as_text(sizes).splitlines()[1].split()[1:] == ["kB", "large", "Map"]


@pytest.mark.parametrize(
    ("megabytes", "is_at_rest", "wanted_slot"),
    [
        ((30, 130, 32), False, 3),
        ((30, 130), False, 0),
        ((30, 130, 130), True, 2),
        ((30, 37, 30), True, 0),
        ((900, 800), False, 0),
        ((130, 0, 130), True, 0),
    ],
)
def test_a_large_change_of_memory_makes_a_snapshot_due(
    megabytes: tuple[int, ...], is_at_rest: bool, wanted_slot: int
) -> None:
    schedule = SnapshotSchedule(Config())
    for slot, each in enumerate(megabytes, 1):
        schedule.record_memory(each * MB, slot, is_quiescent=is_at_rest)
    assert schedule.wanted_slot == wanted_slot


def test_a_spare_copy_replaces_a_much_larger_snapshot_and_serves_if_the_newest_is_damaged(tmp_path: Path) -> None:
    with closing(SnapshotFiles(tmp_path, ensemble="e")) as files:
        files.write(1, bytes(5 * MB))
        files.write(2, b"small")
        assert files.oldest_slot == 2
        snapshot_path(tmp_path, 2).write_bytes(b"damaged")
        assert files.newest() == (2, b"small")
        for slot in (3, 4):
            files.write(slot, b"small")
        assert not list(tmp_path.glob("spare-*"))


@pytest.mark.skipif(sys.platform != "linux", reason="memory is measured only on Linux")
def test_memory_and_disk_come_back_at_rest_also_from_an_object_with_cycles(tmp_path: Path) -> None:
    def on_disk() -> int:
        total = 0
        for path in tmp_path.rglob("*"):
            with suppress(FileNotFoundError):
                total += path.stat().st_size
        return total

    with members(storage=str(tmp_path)) as here:
        supervisor, table = here.roles[Role.REPLICA, 0]._supervisor, here.create(Map, name="large").object_id
        before = until(lambda: supervisor.status.used_bytes)
        for key in range(600):
            here.client.call(calling(table, "set", key, os.urandom(100_000), ttl=3600))
        until(lambda: any(each.size_bytes > 40 * MB for each in supervisor.status.sizes.largest))
        here.create(Map, name="later")
        full = on_disk()
        here.client.call(Delete(table))
        until(lambda: supervisor.status.used_bytes < before + 20 * MB)
        until(lambda: on_disk() < min(full // 3, 30 * MB))
