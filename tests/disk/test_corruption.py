"""Damaged data are detected and reported: flipped bits, cut or missing files, and changed rows."""

from __future__ import annotations

import os
import random
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from concoord_ray.disk.acceptor_storage import FILE_NAME, DataIdentity, Watermark, read_watermark, set_aside
from concoord_ray.disk.acceptor_storage import WATERMARK_FILE as WATERMARK
from concoord_ray.disk.sqlite_table import log_of
from concoord_ray.errors import StorageCorrupt, StorageError
from concoord_ray.paxos.messages import Record, Role, Truncated
from tests.disk.pieces import HIGH, START, accepted, accepted_slots, crashed, flipped, opened, records

LOG = log_of(Path(FILE_NAME)).name
#: Tests flip half of the bits of the first ``HEADER_BYTES``, which are the headers of SQLite's files, and then one bit
#: in every ``STRIDE`` bytes.
HEADER_BYTES, STRIDE = 100, 61

LATER: list[list[Record]] = [
    [accepted(40, b"v" * 700)],
    [accepted(40, b"w" * 700, HIGH), accepted(41, b"x" * 5000, HIGH)],
    [Truncated(5, 0)],
    [accepted(42, b"y", HIGH)],
]


@pytest.fixture
def damaged(tmp_path: Path) -> Path:
    """Files of a crashed process: a database with overflow pages and free pages, and commits in the log."""
    data = tmp_path / "data"
    with opened(data) as storage:
        storage.append([*START, *(accepted(slot, b"%d" % slot * 90) for slot in range(40))])
        storage.append([accepted(39, b"z" * 9000), accepted(38, b"z" * 9000)])
        storage.append([accepted(39, b"short", HIGH)])
    shutil.copytree(data, tmp_path / "base")
    left = crashed(data, tmp_path / "damaged", LATER)
    shutil.copytree(data, tmp_path / "closed")
    return left


def served(directory: Path) -> list[Record] | None:
    """Return the records that a restarted acceptor would load, or None. Opens a copy, to change nothing."""
    shutil.rmtree(directory.with_name("copy"), ignore_errors=True)
    try:
        return records(shutil.copytree(directory, directory.with_name("copy")))
    except StorageCorrupt:
        return None


def flips(size: int) -> Iterator[tuple[int, int]]:
    """Yield the positions and masks of the bits to flip."""
    rng = random.Random(size)
    yield from ((at, 1 << bit) for at in range(min(HEADER_BYTES, size)) for bit in range(at % 2, 8, 2))
    yield from ((at, 1 << rng.randrange(8)) for at in range(HEADER_BYTES, size, STRIDE))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "name", "least_found"),
    [("closed", FILE_NAME, 0.3), ("damaged", FILE_NAME, 0.1), ("damaged", LOG, 1.0), ("damaged", WATERMARK, 1.0)],
)
def test_flipped_bits_are_detected_or_without_effect(damaged: Path, state: str, name: str, least_found: float) -> None:
    """They have no effect in unused space, and in pages of which the log has newer versions."""
    directory = damaged.with_name(state)
    intact, found, total = served(directory), 0, 0
    assert intact is not None
    for at, mask in flips((directory / name).stat().st_size):
        with flipped(directory / name, at, mask):
            outcome = served(directory)
        assert outcome in (None, intact), f"byte {at} of {name}, mask {mask:#x}"
        total += 1
        found += outcome is None
    assert served(directory) == intact
    assert total >= 64
    assert found >= least_found * total


FILES = pytest.mark.parametrize("name", [FILE_NAME, LOG, WATERMARK])


@FILES
def test_cut_files_are_detected(damaged: Path, name: str) -> None:
    """At any length, since every part of a file is needed."""
    content = (damaged / name).read_bytes()
    for length in {*range(min(40, len(content))), *range(0, len(content), 509), len(content) - 1}:
        (damaged / name).write_bytes(content[:length])
        assert served(damaged) is None, f"{length} of {len(content)} bytes of {name}"


@FILES
def test_missing_files_are_detected_and_the_others_left_alone(damaged: Path, name: str) -> None:
    (damaged / name).unlink()
    left = contents(damaged)
    for _ in range(2):
        with pytest.raises(StorageCorrupt, match="Set its directory aside"), opened(damaged):
            pass
        assert contents(damaged) == left
    set_aside(damaged)
    assert records(damaged) == []


def test_after_a_power_failure_the_commits_up_to_some_point_are_loaded(damaged: Path) -> None:
    """The watermark may be old then, since it is not synced with every commit. The log is."""
    states = [crashed_after(damaged, count) for count in range(len(LATER) + 1)]
    log = log_of(damaged / FILE_NAME)
    content = log.read_bytes()
    last = read_watermark(damaged)
    assert last is not None
    with closing(Watermark(damaged, last.identity)) as mark:
        mark.raise_to(last.commit - (len(LATER) - 2))
    outcomes = []
    for length in range(0, len(content) + 1, 173):
        log.write_bytes(content[:length])
        outcomes.append(served(damaged))
    assert all(outcome is None or outcome in states[2:] for outcome in outcomes)
    assert outcomes[0] is None
    log.write_bytes(content)
    assert served(damaged) == states[-1]
    assert all(state in outcomes for state in states[2:-1])


def test_a_log_that_is_lost_in_a_power_failure_is_detected(tmp_path: Path) -> None:
    """The watermark is synced now and then, and not only when the storage is opened."""
    data = tmp_path / "data"
    with opened(data) as storage, synced_watermarks(data) as synced:
        storage.append(START)
        for slot in range(400):
            storage.append([accepted(slot, b"v" * 10_000)])
        image = shutil.copytree(data, tmp_path / "image")
    assert len(synced) in range(2, 10)
    (image / WATERMARK).write_bytes(synced[-1])
    assert served(image) is not None
    log_of(image / FILE_NAME).unlink()
    assert served(image) is None


def contents(directory: Path) -> dict[str, bytes]:
    """Return the contents of the files that are not empty. SQLite adds an empty log when it only looks."""
    files = {file.name: file.read_bytes() for file in directory.iterdir() if file.name != "lock"}
    return {name: content for name, content in files.items() if content}


@contextmanager
def synced_watermarks(directory: Path) -> Iterator[list[bytes]]:
    """Record the watermark's contents at each sync."""
    synced: list[bytes] = []

    def sync(descriptor: int) -> None:
        os.fsync(descriptor)
        synced.append((directory / WATERMARK).read_bytes())

    with patch("concoord_ray.disk.acceptor_storage.sync", sync):
        yield synced


def crashed_after(damaged: Path, count: int) -> list[Record]:
    """Return the records after the first ``count`` of the later appends."""
    to = shutil.copytree(damaged.with_name("base"), damaged.with_name(f"after-{count}"))
    with opened(to) as storage:
        for append in LATER[:count]:
            storage.append(append)
        return storage.load()


def rows_changed(statement: str, *values: object) -> Callable[[Path], None]:
    def change(directory: Path) -> None:
        with closing(sqlite3.connect(directory / FILE_NAME)) as connection, connection:
            connection.execute(statement, values)

    return change


def put_back_an_old_row(directory: Path) -> None:
    """Put back an old row, as after a lost write of its page: each row by itself is valid."""
    with closing(sqlite3.connect(directory.with_name("old") / FILE_NAME)) as connection:
        (old,) = connection.execute("SELECT * FROM records WHERE kind=3 AND slot=39")
    rows_changed("INSERT OR REPLACE INTO records VALUES (?, ?, ?, ?, ?)", *old)(directory)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (rows_changed("DELETE FROM records WHERE kind=3 AND slot=20"), "rows are lost"),
        (rows_changed("DELETE FROM records WHERE kind=0"), "rows are lost"),
        (rows_changed("DELETE FROM records WHERE kind=4"), "row totals .* is gone"),
        (rows_changed("DELETE FROM records"), "row totals .* is gone"),
        (rows_changed("UPDATE records SET slot=99 WHERE slot=20"), r"accepted \(slot 99.* where accepted \(slot 20"),
        (rows_changed("UPDATE records SET kind=9 WHERE slot=20"), r"kind 9 \(slot 20.* where accepted"),
        (rows_changed("UPDATE records SET checksum=1 WHERE slot=20"), r"accepted \(slot 20, epoch 0\): its checksum"),
        (rows_changed("UPDATE records SET content=x'00' WHERE slot=20"), "its checksum does not match its content"),
        (rows_changed("UPDATE records SET content='text' WHERE slot=20"), "its content is not bytes"),
        (
            rows_changed(
                "UPDATE records SET (checksum, content) = "
                "(SELECT checksum, content FROM records AS other WHERE kind=3 AND other.slot = 41 - records.slot) "
                "WHERE kind=3 AND slot IN (20, 21)"
            ),
            r"accepted \(slot 20, epoch 0\): it is where accepted \(slot 21, epoch 0\) was written",
        ),
        (put_back_an_old_row, "old ones came back"),
        (rows_changed("CREATE TABLE more (a)"), "its tables are not those of this version"),
        (rows_changed("CREATE INDEX more ON records (slot)"), "its tables are not those of this version"),
    ],
)  # fmt: skip
def test_changed_rows_are_detected_and_named(tmp_path: Path, change: Callable[[Path], None], reason: str) -> None:
    data = tmp_path / "data"
    with opened(data) as storage:
        storage.append([*START, *accepted_slots(range(40))])
    shutil.copytree(data, tmp_path / "old")
    with opened(data) as storage:
        storage.append([accepted(39, b"new", HIGH)])
    change(data)
    with pytest.raises(StorageCorrupt, match=rf"acceptor\.sqlite: .*{reason}"), opened(data):
        pass


def test_an_older_copy_of_the_database_is_detected(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with opened(data) as storage:
        storage.append(START)
    shutil.copytree(data, tmp_path / "old")
    with opened(data) as storage:
        storage.append([accepted(0)])
    shutil.copy(tmp_path / "old" / FILE_NAME, data / FILE_NAME)
    with pytest.raises(StorageCorrupt, match=r"is of commit 3, but commit 5 was acknowledged"), opened(data):
        pass


def test_a_file_that_is_no_database_is_detected(damaged: Path) -> None:
    (damaged / FILE_NAME).write_bytes(b"something else " * 1000)
    with pytest.raises(StorageCorrupt, match="SQLite"), opened(damaged):
        pass


def test_damage_to_the_list_of_free_pages_is_detected(damaged: Path) -> None:
    """No row is read from free pages, but later commits would write to the wrong ones."""
    path = damaged.with_name("closed") / FILE_NAME
    for byte_of_the_count in (36, 37, 38, 39):
        with flipped(path, byte_of_the_count, 1):
            assert served(path.parent) is None


def test_an_undecodable_schema_is_detected(damaged: Path) -> None:
    """SQLite quotes it in an error message that Python cannot decode."""
    path = damaged.with_name("closed") / FILE_NAME
    with flipped(path, path.read_bytes().index(b"CREATE TABLE") + 5, 0x80):
        assert served(path.parent) is None


def test_an_interrupted_creation_is_started_again(tmp_path: Path) -> None:
    """Nothing was acknowledged before ``open`` returned for the first time."""
    data = tmp_path / "data"
    with opened(data, incarnation=1):
        pass
    Watermark.create(data, DataIdentity("e", Role.ACCEPTOR, 0, 1))
    for name in (FILE_NAME, LOG, f"{FILE_NAME}-journal"):
        (data / name).write_bytes(b"half")
    with opened(data, incarnation=2) as storage:
        assert storage.incarnation == 2
        assert storage.load() == []


def test_the_error_names_a_directory_that_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(StorageError, match=r"file/data: .*Fix"), opened(tmp_path / "file" / "data"):
        pass
