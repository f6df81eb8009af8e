"""A log is opened only with the watermark that it was created with."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from concoord_ray.errors import StorageCorrupt, StorageError
from concoord_ray.paxos.messages import Promised, Record, Role
from concoord_ray.storage.disk.acceptor_state import DataIdentity
from concoord_ray.storage.disk.acceptor_storage import read_votes, stash_directory
from concoord_ray.storage.disk.watermark import WATERMARK_FILE as WATERMARK
from concoord_ray.storage.disk.watermark import Watermark
from tests.storage.disk.pieces import HIGH, START, accepted, accepted_slots, crashed, opened, records

LOG = f"votes-{1:020}"
TWO_LIVES = r"its log is of acceptor 0 of ensemble 'e' in incarnation 1, .* in incarnation 2: .*elsewhere"


def put(files: tuple[str, ...], source: Path, to: Path) -> None:
    """Copy files from one directory to another, as an operator might, in place of those that are there."""
    for name in files:
        (to / name).unlink(missing_ok=True)
        if (source / name).exists():
            shutil.copy(source / name, to / name)


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """An acceptor's data in its second incarnation. Those of the first, with more commits, were set aside."""
    data = tmp_path / "data"
    with opened(data, incarnation=1) as storage:
        storage.append(START)
        for slot in range(20):
            storage.append([accepted(slot)])
    stash_directory(data)
    with opened(data, incarnation=2) as storage:
        storage.append([*START, Promised(0, HIGH), accepted(0, b"newer", HIGH)])
    return data


def test_a_log_that_was_set_aside_is_refused_when_copied_back(data: Path) -> None:
    """The log is sound, belongs to this member, and has more commits than the watermark asks for."""
    put((LOG,), data.with_name("data.corrupt-1"), data)
    with pytest.raises(StorageCorrupt, match=TWO_LIVES), opened(data, incarnation=3):
        pass
    with pytest.raises(StorageCorrupt, match=TWO_LIVES):
        read_votes(data)
    assert stash_directory(data).name == "data.corrupt-2"
    with opened(data, incarnation=3) as storage:
        assert (storage.incarnation, storage.load()) == (3, [])


def test_a_crashed_log_that_was_set_aside_is_refused_when_copied_back(data: Path, tmp_path: Path) -> None:
    left = crashed(tmp_path / "data.corrupt-1", tmp_path / "left", [[accepted(20)]])
    assert (left / LOG).stat().st_size > 0
    put((LOG,), left, data)
    with pytest.raises(StorageCorrupt, match=TWO_LIVES), opened(data):
        pass


def test_a_log_with_the_watermark_of_another_incarnation_is_refused(data: Path) -> None:
    put((WATERMARK,), data.with_name("data.corrupt-1"), data)
    with pytest.raises(StorageCorrupt, match=r"in incarnation 2, .* in incarnation 1: .*elsewhere"), opened(data):
        pass


@pytest.mark.parametrize("files", [(LOG,), (WATERMARK,)])
@pytest.mark.parametrize(("ensemble", "index"), [("e", 1), ("other", 0)])
def test_files_of_another_member_are_refused_and_can_be_put_right(
    data: Path, files: tuple[str, ...], ensemble: str, index: int
) -> None:
    """Setting the data aside would make two members forget for one mistake."""
    other, aside = data.with_name("other"), data.with_name("aside")
    with opened(other, ensemble=ensemble, index=index) as storage:
        storage.append([*START, *accepted_slots(range(50))])
    kept: list[Record] = records(data)
    shutil.copytree(data, aside)
    put(files, other, data)
    named = rf"acceptor {index} of ensemble '{ensemble}', not of acceptor 0"
    with pytest.raises(StorageError, match=named) as refused, opened(data):
        pass
    assert not isinstance(refused.value, StorageCorrupt)
    put(files, aside, data)
    assert records(data) == kept


def test_a_log_copied_into_a_half_created_directory_is_not_deleted(data: Path, tmp_path: Path) -> None:
    """An interrupted creation removes its own files when it starts again, but not this log."""
    cut = tmp_path / "cut"
    cut.mkdir()
    Watermark.create(cut, DataIdentity("e", Role.ACCEPTOR, 0, 2))
    put((LOG,), data.with_name("data.corrupt-1"), cut)
    for _ in range(2):
        with pytest.raises(StorageCorrupt, match=TWO_LIVES), opened(cut):
            pass
    put((WATERMARK,), data.with_name("data.corrupt-1"), cut)
    assert accepted(19) in records(cut)
