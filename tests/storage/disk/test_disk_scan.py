"""A scan reports the data on a disk, and neither changes nor locks them."""

from __future__ import annotations

from multiprocessing.connection import Connection
from pathlib import Path

import pytest

from concoord_ray.on_ray.cluster.node_disks import node_disk
from concoord_ray.on_ray.cluster.node_disks.node_disk import NO_SNAPSHOT, NodeData, scan_disk
from concoord_ray.paxos.messages import Role
from concoord_ray.storage.disk.acceptor_state import DataIdentity
from concoord_ray.storage.disk.acceptor_storage import Votes, stash_directory
from concoord_ray.storage.disk.data_directories import DataDirectory, DirectoryLock, directories_of, is_locked
from concoord_ray.storage.disk.watermark import Watermark
from tests.storage.disk.children import child
from tests.storage.disk.pieces import HIGH, accepted_slots, flip, last_segment, opened
from tests.storage.disk.remnants import ENSEMBLE, FIRST, NAME, Disk, acceptor, dropped, metadata, proposed, view


@pytest.fixture
def disk(tmp_path: Path) -> Disk:
    return Disk(tmp_path)


def scanned(disk: Disk, patience_s: float = 60.0) -> NodeData:
    (kept,) = scan_disk(str(disk.root), NAME, patience_s)
    return kept


def votes_of(kept: NodeData, index: int) -> Votes:
    votes = kept.acceptors[index]
    assert votes is not None
    return votes


def bytes_in(root: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


def test_a_scan_reports_all_data_and_changes_nothing(disk: Disk) -> None:
    later = view(1, (0, 1, acceptor(2, run_id=2)), first_slot=11)
    disk.vote(0, FIRST, dropped(5), proposed(later))
    disk.vote(1)
    disk.save(0, 5, 9)
    disk.save(3)
    before = bytes_in(disk.root)
    kept = scanned(disk)
    assert bytes_in(disk.root) == before
    assert kept.metadata == metadata(disk.root)
    votes = votes_of(kept, 0)
    assert (votes.incarnation, votes.joined, votes.dropped_below) == (acceptor(0).incarnation, (FIRST,), 5)
    assert votes.proposed == ((HIGH, later),)
    assert votes_of(kept, 1).joined == ()
    assert kept.replicas == {0: 9, 3: NO_SNAPSHOT}
    assert (kept.in_use, kept.faults) == ({}, {})
    assert kept.may_have_begun


def test_truncated_stop_signs_are_not_reported(disk: Disk) -> None:
    later = view(1, (0, 1), first_slot=11)
    disk.vote(0, FIRST, proposed(later), later, dropped(11, first_epoch=1))
    votes = votes_of(scanned(disk), 0)
    assert (votes.joined, votes.proposed) == ((later,), ())


def test_truncated_stop_signs_are_not_reported_before_they_are_deleted(disk: Disk) -> None:
    later = view(1, (0, 1), first_slot=2001)
    disk.vote(0, FIRST, *accepted_slots(range(2000)), proposed(later))
    assert votes_of(scanned(disk), 0).proposed
    disk.vote(0, dropped(2001))
    assert votes_of(scanned(disk), 0).proposed == ()


def test_the_commit_number_grows_with_each_write(disk: Disk, tmp_path: Path) -> None:
    disk.vote(0, FIRST)
    commit = votes_of(scanned(disk), 0).commit
    disk.vote(0, dropped(5))
    assert votes_of(scanned(disk), 0).commit > commit


def test_half_created_data_of_an_acceptor_are_not_reported(disk: Disk) -> None:
    disk.save(0)
    directory = disk.directory(Role.ACCEPTOR, 0)
    directory.mkdir()
    Watermark.create(directory, DataIdentity(ENSEMBLE, Role.ACCEPTOR, 0, 1))
    (directory / f"votes-{1:020}").write_bytes(b"half of a segment")
    before = bytes_in(disk.root)
    kept = scanned(disk)
    assert (kept.acceptors, kept.may_have_begun) == ({}, False)
    assert bytes_in(disk.root) == before


def test_other_members_are_reported_if_one_is_set_aside_during_the_scan(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk.vote(0, FIRST)
    gone = disk.save(1, 5)
    disk.save(2, 7)

    def looked_at(directory: Path) -> bool:
        is_it = is_locked(directory)
        if directory == gone:
            stash_directory(directory)
        return is_it

    monkeypatch.setattr(node_disk, "is_locked", looked_at)
    kept = scanned(disk)
    assert kept.replicas == {1: NO_SNAPSHOT, 2: 7}
    assert votes_of(kept, 0).joined


def test_a_replica_whose_only_directory_is_set_aside_during_the_scan_has_no_snapshot(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk.vote(0, FIRST)
    gone = disk.save(1, 5)

    def set_aside_first(directory: Path) -> list[DataDirectory]:
        if directory == gone and gone.exists():
            stash_directory(gone)
        return directories_of(directory)

    monkeypatch.setattr(node_disk, "directories_of", set_aside_first)
    kept = scanned(disk)
    assert kept.replicas == {1: NO_SNAPSHOT}
    assert votes_of(kept, 0).joined


def test_damaged_data_are_reported_with_their_path(disk: Disk) -> None:
    segment = last_segment(disk.vote(0, FIRST))
    flip(segment, 20, 0xFF)
    kept = scanned(disk)
    assert kept.acceptors == {0: None}
    assert f"{segment.parent}: the head of {segment.name}" in kept.faults[str(segment.parent)]
    assert kept.may_have_begun


def hold_both(root: Path, ready: Connection) -> None:
    """Lock the directories of an acceptor and a replica until the other side answers."""
    disk = Disk(root)
    with opened(disk.directory(Role.ACCEPTOR, 0), ensemble=ENSEMBLE) as storage:
        lock = DirectoryLock(disk.directory(Role.REPLICA, 0))
        ready.send(True)
        ready.poll(60)
        storage.append([dropped(5)])  # The scan does not block this.
        lock.release()
    ready.send(True)


def test_data_of_a_running_process_are_reported_as_in_use(disk: Disk) -> None:
    directories = [disk.vote(0, FIRST), disk.save(0, 5)]
    with child(hold_both, disk.root) as (process, holder):
        assert holder.recv()
        kept = scanned(disk)
        holder.send(True)
        assert holder.recv()
    assert kept.in_use == dict.fromkeys(map(str, directories), f"process {process.pid}")
    assert (kept.acceptors, kept.replicas, kept.faults) == ({0: None}, {0: NO_SNAPSHOT}, {})
    kept = scanned(disk)
    assert (votes_of(kept, 0).dropped_below, kept.replicas, kept.in_use) == (5, {0: 5}, {})


@pytest.mark.parametrize("joined", [True, False])
def test_a_scan_reports_the_directory_that_an_acceptor_will_open(disk: Disk, joined: bool) -> None:
    directory = disk.vote(0, *([FIRST] if joined else []))
    directory.rename(directory.with_name(f"{directory.name}.2"))
    disk.vote(0, *([] if joined else [FIRST]), run_id=2)
    assert votes_of(scanned(disk), 0).incarnation == acceptor(0, 1 if joined else 2).incarnation


def test_data_that_were_set_aside_are_not_reported(disk: Disk) -> None:
    stash_directory(disk.vote(0, FIRST))
    stash_directory(disk.vote(1, FIRST), "retired")
    stash_directory(disk.save(1, 5), "retired")
    kept = scanned(disk)
    assert (kept.metadata, kept.acceptors, kept.replicas) == (None, {}, {})
    assert kept.may_have_begun, "there was something"


def test_a_disk_with_only_replicas_is_reported_without_metadata(disk: Disk) -> None:
    disk.save(4, 5)
    kept = scanned(disk)
    assert (kept.ensemble, kept.metadata, kept.replicas) == (ENSEMBLE, None, {4: 5})


def test_empty_and_missing_directories_have_no_data(disk: Disk) -> None:
    assert scan_disk(str(disk.root), NAME) == []
    assert scan_disk(str(disk.root / "nowhere"), NAME) == []


def test_the_metadata_is_read_from_any_undamaged_acceptor(disk: Disk) -> None:
    directories = disk.vote_all(FIRST)
    for directory in directories[:2]:
        flip(last_segment(directory), 20, 0xFF)
    assert scanned(disk).metadata == metadata(disk.root)
    flip(last_segment(directories[2]), 20, 0xFF)
    kept = scanned(disk)
    assert (kept.metadata, kept.may_have_begun, list(kept.faults)) == (None, True, list(map(str, directories)))


def snapshot(directory: Path, slot: int) -> Path:
    return directory / f"snapshot-{slot:020}"


def test_damaged_snapshots_are_reported_and_older_ones_count(disk: Disk) -> None:
    whole, torn, none = disk.save(0, 5, 9), disk.save(1, 6, 9), disk.save(2, 7, 8)
    disk.save(3)
    broken = [snapshot(torn, 9), snapshot(none, 8), snapshot(none, 7)]
    flip(broken[0], 60, 1)
    broken[1].write_bytes(broken[1].read_bytes()[:20])
    broken[2].write_bytes(snapshot(whole, 5).read_bytes())
    before = bytes_in(disk.root)
    kept = scanned(disk)
    assert bytes_in(disk.root) == before
    assert kept.replicas == {0: 9, 1: 6, 2: NO_SNAPSHOT, 3: NO_SNAPSHOT}
    assert list(kept.faults) == list(map(str, broken))
    assert all(path in fault for path, fault in kept.faults.items())


def test_snapshots_older_than_an_intact_one_are_not_read(disk: Disk) -> None:
    flip(snapshot(disk.save(0, 5, 9), 5), 60, 1)
    kept = scanned(disk)
    assert (kept.replicas, kept.faults) == ({0: 9}, {})


def test_snapshots_count_by_their_names_if_there_is_no_time_to_read_them(disk: Disk) -> None:
    flip(snapshot(disk.save(0, 5, 9), 9), -1, 1)
    assert scanned(disk, patience_s=-1.0).replicas == {0: 9}
    assert scanned(disk).replicas == {0: 5}


def test_the_newest_intact_snapshot_in_all_directories_of_a_replica_counts(disk: Disk) -> None:
    directory = disk.save(0, 5)
    directory.rename(directory.with_name(f"{directory.name}.2"))
    flip(snapshot(disk.save(0, 9), 9), 60, 1)
    assert scanned(disk).replicas == {0: 5}


def test_no_snapshot_counts_if_the_newest_has_another_format(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as later:
        later.setattr("concoord_ray.storage.disk.snapshot_format.FILE_FORMAT", 99)
        disk.save(0, 9)
    disk.save(0, 5)
    kept = scanned(disk)
    assert not kept.replicas
    assert "is of format 99" in kept.other_format
