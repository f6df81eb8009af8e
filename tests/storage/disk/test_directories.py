"""The choice of a member's data directory while other processes have locked some."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import pytest

from concoord_ray.errors import StorageBusy, StorageFailed
from concoord_ray.paxos.messages import Promised, Role
from concoord_ray.storage.disk.acceptor_storage import DurableStorage, retire_data, stash_directory
from concoord_ray.storage.disk.data_directories import DirectoryLock, directories_of, locked_by_others, open_most_recent
from concoord_ray.storage.disk.journal import Journal, Limits
from tests.storage.disk import pieces


class Kept:
    """A locked directory. Its file ``reach`` tells how far its data go."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        self.directory = directory
        self._lock = DirectoryLock(directory)
        self.reach = int((directory / "reach").read_text()) if (directory / "reach").exists() else -1

    def come_to(self, reach: int) -> None:
        (self.directory / "reach").write_text(str(reach))

    def close(self) -> None:
        self._lock.release()


@pytest.fixture
def own(tmp_path: Path) -> Path:
    return tmp_path / "acceptor-1"


def opened(own: Path, *, come_to: int | None = None) -> Kept:
    found = open_most_recent(own, Kept, timeout_s=0.0)
    if come_to is not None:
        found.come_to(come_to)
    return found


def test_the_first_directory_has_the_members_name(own: Path) -> None:
    assert opened(own).directory == own


def test_locked_directories_are_skipped(own: Path) -> None:
    first = opened(own, come_to=4)
    second = opened(own)
    assert second.directory == own.with_name("acceptor-1.2")
    assert second.reach == -1
    assert locked_by_others(second.directory) == [own]
    assert opened(own).directory == own.with_name("acceptor-1.3")
    first.close()
    assert locked_by_others(second.directory) == [own.with_name("acceptor-1.3")]


@pytest.mark.parametrize(("first", "second", "chosen"), [(4, -1, 1), (4, 5, 2), (5, 4, 1), (4, 4, 2)])
def test_the_unlocked_directory_with_the_newest_data_is_opened(own: Path, first: int, second: int, chosen: int) -> None:
    both = [opened(own, come_to=first), opened(own, come_to=second)]
    for each in both:
        each.close()
    assert opened(own).directory == directories_of(own)[chosen - 1].directory
    assert not locked_by_others(directories_of(own)[chosen - 1].directory)  # The others are unlocked again.


def open_storage(directory: Path) -> DurableStorage:
    return DurableStorage(directory, ensemble="e", role=Role.ACCEPTOR, index=0, incarnation=1)


@pytest.mark.parametrize(("live", "copy"), [("", ".7"), (".2", "")])
def test_an_acceptor_whose_directory_is_locked_does_not_open_a_copy_of_it(own: Path, live: str, copy: str) -> None:
    later_promise = Promised(0, pieces.HIGH)
    with pieces.opened(own.with_suffix(live)) as storage:
        storage.append(pieces.START)
        shutil.copytree(storage.directory, own.with_suffix(copy))
        for _ in range(5):  # No attempt may make the copy look newer.
            with pytest.raises(StorageBusy, match=r"is a copy of .* another process has open"):
                open_most_recent(own, open_storage, timeout_s=0.0)
        storage.append([later_promise])
    with closing(open_most_recent(own, open_storage)) as storage:
        assert later_promise in storage.load()


def test_the_copy_of_a_locked_journal_is_not_opened(own: Path) -> None:
    def open_journal(directory: Path) -> Journal:
        return Journal(directory, "", Limits(1 << 20, 1.0, reserved_bytes=4096), incarnation=1)

    with closing(open_journal(own)) as journal:
        journal.append(pieces.START, lambda: pieces.START)
    shutil.copytree(own, own.with_suffix(".7"))
    with closing(open_journal(own)), pytest.raises(StorageBusy, match="is a copy of"):
        open_most_recent(own, open_journal, timeout_s=0.0)


def test_a_stale_copy_does_not_take_the_place_of_a_damaged_directory(own: Path) -> None:
    with pieces.opened(own) as storage:
        storage.append(pieces.START)
        shutil.copytree(own, own.with_suffix(".7"))
        storage.append([Promised(0, pieces.HIGH)])
    pieces.flip(pieces.last_segment(own), 0, 1)
    stash_directory(own)
    with closing(open_most_recent(own, open_storage)) as storage:
        assert storage.incarnation != pieces.INCARNATION


def test_the_directory_of_another_incarnation_is_opened_beside_a_locked_one(own: Path) -> None:
    with pieces.opened(own.with_suffix(".2"), incarnation=2) as storage:
        storage.append(pieces.START)
    with pieces.opened(own), closing(open_most_recent(own, open_storage)) as storage:
        assert storage.incarnation == 2


def test_a_stale_copy_beside_an_acceptors_directory_is_not_opened(own: Path) -> None:
    """It has the same incarnation and epoch, and a higher number. The acceptor would take back a promise."""
    later_promise = Promised(0, pieces.HIGH)
    with pieces.opened(own) as storage:
        storage.append(pieces.START)
        shutil.copytree(own, own.with_name("acceptor-1.20250101"))
        storage.append([later_promise])

    for _ in range(2):  # Opening the copy must not make it look newer.
        with closing(open_most_recent(own, open_storage)) as storage:
            assert storage.directory == own
            assert later_promise in storage.load()


def test_no_new_directory_is_made_if_one_cannot_be_opened(own: Path) -> None:
    def fail(_: Path) -> Kept:
        raise StorageFailed("broken")

    with pytest.raises(StorageFailed):
        open_most_recent(own, fail)
    assert [place.number for place in directories_of(own)] == [1]


def test_directories_of_other_members_and_set_aside_ones_are_ignored(own: Path) -> None:
    for name in ("acceptor-1.corrupt-1", "acceptor-10", "acceptor-1.2"):
        own.with_name(name).mkdir()
    assert [place.directory.name for place in directories_of(own)] == ["acceptor-1", "acceptor-1.2"]


def test_data_of_former_members_are_set_aside_and_do_not_pile_up(tmp_path: Path) -> None:
    for index in range(0, 3000, 100):
        (tmp_path / f"acceptor-{index}").mkdir()
    (tmp_path / "replica-100").mkdir()
    in_use = DirectoryLock(tmp_path / "acceptor-0")
    retire_data(tmp_path, Role.ACCEPTOR, range(2900))
    in_use.release()
    assert {path.name for path in tmp_path.iterdir() if not path.suffix} == {
        "acceptor-0",
        "acceptor-2900",
        "replica-100",
    }
    assert 0 < len(list(tmp_path.glob("*.retired-1"))) < 20
