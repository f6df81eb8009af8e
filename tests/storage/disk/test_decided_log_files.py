"""A replica's directory gives a snapshot and the log after it, up to the first gap or damage."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

from concoord_ray.protocol.log_segments import Segment
from concoord_ray.protocol.snapshots import SnapshotHeader, encode_header
from concoord_ray.storage.disk.decided_log_files import LogFiles, read_saved
from concoord_ray.storage.disk.snapshot_files import SnapshotFiles, snapshot_path
from tests.storage.disk.pieces import flip


def append(files: LogFiles, first: int, end: int) -> None:
    files.append(Segment("e", first, tuple(b"%d" % slot for slot in range(first, end))))


def extent(directory: Path) -> tuple[int, int]:
    saved = read_saved(directory)
    assert saved is not None
    assert saved.values == tuple(b"%d" % slot for slot in range(saved.first_slot, saved.next_slot))
    return saved.first_slot, saved.next_slot


def test_the_log_goes_on_after_a_crash_has_cut_it_off(tmp_path: Path) -> None:
    assert read_saved(tmp_path) is None
    files = LogFiles(tmp_path)
    append(files, 0, 3)
    append(files, 3, 6)
    (path,) = tmp_path.iterdir()
    os.truncate(path, path.stat().st_size - 1)
    assert extent(tmp_path) == (0, 3)
    files = LogFiles(tmp_path)
    assert files.resume(0) == 3
    append(files, 3, 8)
    assert extent(tmp_path) == (0, 8)


def test_slots_after_a_gap_count_only_with_a_snapshot_that_closes_it(tmp_path: Path) -> None:
    files = LogFiles(tmp_path)
    append(files, 0, 3)
    append(files, 10, 15)
    assert extent(tmp_path) == (0, 3)
    with closing(SnapshotFiles(tmp_path, ensemble="e")) as snapshots:
        snapshots.write(12, encode_header(SnapshotHeader("e", 12)))
    assert extent(tmp_path) == (12, 15)


def test_old_files_go_but_the_snapshot_before_a_damaged_one_keeps_its_log(tmp_path: Path) -> None:
    files = LogFiles(tmp_path)
    with closing(SnapshotFiles(tmp_path, ensemble="e")) as snapshots:
        for first in range(0, 50, 10):
            append(files, first, first + 10)
            snapshots.write(first + 5, encode_header(SnapshotHeader("e", first + 5)))
            files.drop_below(snapshots.oldest_slot)
    assert sorted(path.name for path in tmp_path.glob("log-*")) == [f"log-{30:020}", f"log-{40:020}"]
    assert extent(tmp_path) == (45, 50)
    flip(snapshot_path(tmp_path, 45), -1, 1)
    assert extent(tmp_path) == (35, 50)
