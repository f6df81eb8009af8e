"""Damaged data are detected and reported: flipped bits, and cut, missing, old or exchanged files."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from concoord_ray.errors import StorageCorrupt, StorageError
from concoord_ray.paxos.messages import Record, Role, Truncated
from concoord_ray.storage.disk.acceptor_state import DataIdentity
from concoord_ray.storage.disk.acceptor_storage import read_votes, stash_directory
from concoord_ray.storage.disk.vote_log import HEADER_BYTES, read_segment, segment_paths
from concoord_ray.storage.disk.watermark import WATERMARK_FILE as WATERMARK
from concoord_ray.storage.disk.watermark import Watermark, WatermarkRecord, read_watermark
from tests.storage.disk.pieces import HIGH, START, accepted, flipped, last_segment, opened, records, small_segments

LATER: list[list[Record]] = [
    [accepted(8, b"v" * 70)],
    [accepted(8, b"w" * 70, HIGH), accepted(9, b"x" * 200, HIGH)],
    [accepted(10, b"y", HIGH)],
]
#: The three segments of ``damaged``, and its watermark.
FILES = pytest.mark.parametrize("index", range(4))


def write_three_segments(data: Path, incarnation: int = 1) -> None:
    with small_segments(), opened(data, incarnation=incarnation) as storage:
        storage.append([*START, *map(accepted, range(4)), Truncated(1, 0)])
        storage.append([*map(accepted, range(4, 8)), Truncated(2, 0)])
        for append in LATER:
            storage.append(append)


@pytest.fixture
def damaged(tmp_path: Path) -> Path:
    """A directory with three segments, all of which are needed."""
    write_three_segments(tmp_path / "damaged")
    return tmp_path / "damaged"


def file_of(directory: Path, index: int) -> tuple[Path, int]:
    """Return one of ``FILES``, and how many of its bytes count."""
    path = [*segment_paths(directory), directory / WATERMARK][index]
    if path.name == WATERMARK:
        return path, path.stat().st_size
    segment, _, end = read_segment(path)
    return path, segment.offset_of(end)


def is_refused(directory: Path) -> bool:
    try:
        read_votes(directory)
    except StorageCorrupt:
        return True
    return False


def served(directory: Path) -> list[Record] | None:
    """Return the records that a restarted acceptor would load, or None. Opens a copy, to change nothing."""
    shutil.rmtree(directory.with_name("copy"), ignore_errors=True)
    try:
        return records(shutil.copytree(directory, directory.with_name("copy")))
    except StorageCorrupt:
        return None


@FILES
def test_every_flipped_byte_is_detected(damaged: Path, index: int) -> None:
    path, size_bytes = file_of(damaged, index)
    for at in range(size_bytes):
        with flipped(path, at, 1 << at % 8):
            assert is_refused(damaged), f"byte {at} of {path.name}"
    assert not is_refused(damaged)


@FILES
def test_every_cut_is_detected(damaged: Path, index: int) -> None:
    path, size_bytes = file_of(damaged, index)
    for length in reversed(range(size_bytes)):
        os.truncate(path, length)
        assert is_refused(damaged), f"{length} of {size_bytes} bytes of {path.name}"


@FILES
def test_missing_files_are_detected_and_the_others_left_alone(damaged: Path, index: int) -> None:
    file_of(damaged, index)[0].unlink()
    left = contents(damaged)
    for _ in range(2):
        with pytest.raises(StorageCorrupt, match="Set its directory aside"), opened(damaged):
            pass
        assert contents(damaged) == left
    stash_directory(damaged)
    assert records(damaged) == []


@FILES
def test_a_file_of_another_incarnation_is_detected(damaged: Path, index: int) -> None:
    """Both have written the same records, at the same positions."""
    write_three_segments(damaged.with_name("other"), incarnation=2)
    shutil.copy(file_of(damaged.with_name("other"), index)[0], damaged)
    with pytest.raises(StorageCorrupt, match="incarnation"), opened(damaged):
        pass


def test_after_a_power_failure_the_commits_up_to_some_point_are_loaded(damaged: Path) -> None:
    """The watermark may be old then, since it is not synced with every commit. The log is."""
    states: list[tuple[WatermarkRecord | None, list[Record]]] = []
    for append in LATER:
        with opened(damaged) as storage:
            storage.append([accepted(20 + len(states)), *append])
            states.append((read_watermark(damaged), storage.load()))
    old = states[0][0]
    assert old is not None
    with closing(Watermark(damaged, old.identity)) as mark:
        mark.raise_to(old.position)
    path, size_bytes = file_of(damaged, 2)
    outcomes = []
    for length in range(size_bytes, 0, -41):
        os.truncate(path, length)
        outcomes.append(served(damaged))
    loaded = [state for _, state in states]
    assert all(outcome is None or outcome in loaded for outcome in outcomes)
    assert all(state in outcomes for state in loaded)
    assert outcomes[-1] is None


def write_votes_behind_an_old_watermark(data: Path) -> list[int]:
    """Sync ten votes, and return the offsets of their frames and of the end. The last one's value is itself a log."""
    with opened(data) as storage:
        storage.append(START)
        old = (data / WATERMARK).read_bytes()
        offsets = [file_of(data, 0)[1]]
        for slot in range(10):
            storage.append([accepted(slot, last_segment(data).read_bytes()[: offsets[3]] if slot == 9 else b"")])
            offsets.append(file_of(data, 0)[1])
    (data / WATERMARK).write_bytes(old)
    return offsets


def test_a_flipped_bit_beyond_an_old_watermark_is_known_by_the_later_frames(tmp_path: Path) -> None:
    data = tmp_path / "data"
    offsets = write_votes_behind_an_old_watermark(data)
    path = last_segment(data)
    for at in range(offsets[0], offsets[9]):
        with flipped(path, at, 1 << at % 8):
            assert is_refused(data), f"byte {at}"
    os.truncate(path, offsets[9] + HEADER_BYTES)  # Even a torn frame shows that the one before it was synced.
    assert served(data) is not None
    with flipped(path, offsets[9] - 1, 1):
        assert served(data) is None


def test_a_torn_end_opens_whichever_part_of_it_has_reached_the_disk(tmp_path: Path) -> None:
    data = tmp_path / "data"
    *_, begin, end = write_votes_behind_an_old_watermark(data)
    path = last_segment(data)
    whole = path.read_bytes()
    for cut in range(begin + 10, end - 1, 45):
        for lost_from, lost_to in ((begin, cut), (cut, end)):
            path.write_bytes(whole[:lost_from] + bytes(lost_to - lost_from) + whole[lost_to:])
            assert set(served(data) or ()) == {*START, *map(accepted, range(9))}


def test_a_segment_that_is_lost_in_a_power_failure_is_detected(tmp_path: Path) -> None:
    """The watermark is synced for each segment, and not only when the storage is opened."""
    data = tmp_path / "data"
    with small_segments(), opened(data) as storage, synced_watermarks(data) as synced:
        storage.append([*START, accepted(1), Truncated(1, 0)])
        for slot in range(2, 10):
            storage.append([accepted(slot)])
        image = shutil.copytree(data, tmp_path / "image")
        (watermark,) = synced
    (image / WATERMARK).write_bytes(watermark)
    assert served(image) is not None
    last_segment(image).unlink()
    assert served(image) is None


def contents(directory: Path) -> dict[str, bytes]:
    """Return the contents of all files but the lock."""
    return {file.name: file.read_bytes() for file in directory.iterdir() if file.name != "lock"}


@contextmanager
def synced_watermarks(directory: Path) -> Iterator[list[bytes]]:
    """Record the watermark's contents at each sync."""
    synced: list[bytes] = []

    def sync(descriptor: int) -> None:
        os.fsync(descriptor)
        synced.append((directory / WATERMARK).read_bytes())

    with patch("concoord_ray.storage.disk.watermark.sync", sync):
        yield synced


def test_an_older_copy_of_a_segment_is_detected(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with opened(data) as storage:
        storage.append(START)
        old = last_segment(data).read_bytes()
        storage.append([accepted(0)])
    last_segment(data).write_bytes(old)
    with pytest.raises(StorageCorrupt, match=r"its log ends at \d+, but \d+ was acknowledged"), opened(data):
        pass


def test_an_interrupted_creation_is_started_again(tmp_path: Path) -> None:
    """Nothing was acknowledged before ``open`` returned for the first time."""
    data = tmp_path / "data"
    with opened(data, incarnation=1):
        pass
    Watermark.create(data, DataIdentity("e", Role.ACCEPTOR, 0, 1))
    last_segment(data).write_bytes(b"half")
    with opened(data, incarnation=2) as storage:
        assert storage.incarnation == 2
        assert storage.load() == []


def test_the_error_names_a_directory_that_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(StorageError, match=r"file/data: .*Fix"), opened(tmp_path / "file" / "data"):
        pass
