"""Unsynced data in a node's Ray directory: a member finds all that it wrote, or nothing, and is never stopped by it."""

from __future__ import annotations

import os
import resource
import shutil
import signal
import socket
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from concoord_ray.disk.scratch import JOURNAL_NAME, Journal, ScratchSnapshots, scratch_of, sweep
from concoord_ray.errors import StorageBusy, StorageFailed
from concoord_ray.paxos.acceptor import Acceptor
from concoord_ray.paxos.messages import Promised, Record, Truncated
from tests.disk.pieces import HIGH, START, VIEW, accepted, flip

OLD, NEW = 7, 8


class Voter:
    """An acceptor's core with its journal."""

    def __init__(self, directory: Path, least_bytes: int = 1 << 20) -> None:
        self.journal = Journal(directory, incarnation=OLD, least_bytes=least_bytes)
        self.core = Acceptor(VIEW.acceptors[0], page_bytes=1000)
        self.append(*START)

    def append(self, *records: Record) -> None:
        self.core.restore(records)
        self.journal.append(records, self.core.records)

    def repair(self) -> None:
        self.journal.repair(self.core.records)

    def assert_survives(self) -> None:
        """End the process, and check that the next one has the same incarnation and state."""
        self.journal.close()
        incarnation, records = found_in(self.journal.directory)
        again = Acceptor(VIEW.acceptors[0], page_bytes=1000)
        again.restore(records)
        assert (incarnation, list(again.records())) == (OLD, list(self.core.records()))


def found_in(directory: Path) -> tuple[int, Sequence[Record]]:
    with closing(Journal(directory, incarnation=NEW, least_bytes=1 << 20)) as journal:
        return journal.incarnation, journal.load()


@contextmanager
def full_at(size_bytes: int) -> Iterator[None]:
    """Let writes beyond this size of a file fail."""
    limits, handler = resource.getrlimit(resource.RLIMIT_FSIZE), signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)


@pytest.fixture
def directory(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> Path:
    caplog.set_level(100, "concoord_ray.disk.scratch")  # ``full_at`` also strikes the files of pytest.
    return tmp_path / "scratch" / "run" / "member-0"


def test_nothing_is_synced_and_all_is_private(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "fsync")
    Voter(directory).assert_survives()
    with closing(ScratchSnapshots(directory, ensemble="e")) as files:
        files.write(5, b"state")
    assert directory.parents[1].stat().st_mode & 0o777 == 0o700


def test_a_write_that_is_cut_short_anywhere_is_dropped_as_a_whole(directory: Path) -> None:
    voter, path = Voter(directory), directory / JOURNAL_NAME
    before = path.stat().st_size
    voter.append(accepted(0), accepted(1))
    voter.journal.close()
    whole = path.read_bytes()
    for size in range(before, len(whole)):
        path.write_bytes(whole[:size])
        with closing(Journal(directory, incarnation=NEW, least_bytes=1 << 20)) as journal:
            journal.append([accepted(2)], list)
        assert found_in(directory) == (OLD, [*START, accepted(2)])


def test_a_journal_with_any_damaged_byte_is_not_used(directory: Path) -> None:
    voter, path = Voter(directory), directory / JOURNAL_NAME
    voter.append(accepted(0))
    voter.journal.close()
    whole = path.read_bytes()
    for at in range(len(whole)):
        path.write_bytes(whole)
        flip(path, at, 0x10)
        assert found_in(directory) == (NEW, [])


def test_truncated_records_leave_the_file_and_promises_stay(directory: Path) -> None:
    voter = Voter(directory, least_bytes=2000)
    voter.append(Promised(0, HIGH))
    for slot in range(1000):
        voter.append(accepted(slot, ballot=HIGH), Truncated(slot + 1, 0))
        assert (directory / JOURNAL_NAME).stat().st_size < 2500
    voter.assert_survives()
    assert Promised(0, HIGH) in found_in(directory)[1]


@pytest.mark.parametrize("is_repaired", [False, True])
def test_a_journal_on_a_full_disk_is_emptied_and_written_again_later(directory: Path, is_repaired: bool) -> None:
    voter = Voter(directory)
    with full_at(1000):
        for slot in range(100):
            voter.append(accepted(slot))
        voter.repair()
    assert "File too large" in voter.journal.fault
    if is_repaired:
        voter.repair()
        voter.append(accepted(100))
        assert not voter.journal.fault
        voter.assert_survives()
    else:
        voter.journal.close()
        assert found_in(directory) == (NEW, [])


def test_a_journal_that_can_be_neither_written_nor_emptied_raises(directory: Path) -> None:
    voter = Voter(directory)
    with open(os.devnull, "rb") as unwritable:
        os.dup2(unwritable.fileno(), voter.journal._descriptor)
    with pytest.raises(StorageFailed):
        voter.append(accepted(0))
    voter.journal.close()
    assert found_in(directory) == (OLD, list(START))


def test_a_journal_that_was_moved_away_is_written_again_and_cannot_come_back(directory: Path, tmp_path: Path) -> None:
    voter = Voter(directory)
    directory.parents[1].rename(tmp_path / "moved")
    voter.repair()
    voter.append(accepted(0))
    with pytest.raises(StorageBusy):
        found_in(directory)
    voter.assert_survives()
    assert found_in(tmp_path / "moved" / "run" / "member-0") == (NEW, [])


def test_a_directory_that_others_can_write_to_is_not_used(directory: Path) -> None:
    directory.parents[1].mkdir()
    directory.parents[1].chmod(0o777)
    voter = Voter(directory)
    assert "not private" in voter.journal.fault
    assert not directory.exists()
    directory.parents[1].rmdir()
    voter.repair()
    voter.assert_survives()


def test_a_snapshot_that_is_missing_is_asked_for_again(directory: Path) -> None:
    with closing(ScratchSnapshots(directory, ensemble="e")) as files:
        files.write(5, b"small")
        assert not files.needs_repair()
        with full_at(1000):
            files.write(9, bytes(2000))
        assert "File too large" in files.fault
        assert files.needs_repair()
        files.write(9, bytes(2000))
        assert [path.name for path in directory.glob("snapshot-*")] == [f"snapshot-{9:020}"]
        shutil.rmtree(directory.parents[1])
        assert files.needs_repair()
        files.write(9, b"again")
        assert not files.fault
    with closing(ScratchSnapshots(directory, ensemble="e")) as files:
        assert files.begin() == (9, b"again")
        files.set_all_aside()
        assert files.begin() is None


def test_only_the_data_of_ended_nodes_are_swept() -> None:
    with tempfile.TemporaryDirectory() as short, socket.socket(socket.AF_UNIX) as raylet:  # A socket's path is short.
        own, ended = Path(short, "session_2"), Path(short, "session_20")
        for session in (own, ended):
            (session / "sockets").mkdir(parents=True)
        raylet.bind(str(own / "sockets/raylet.1"))
        raylet.listen()
        with socket.socket(socket.AF_UNIX) as former:
            former.bind(str(ended / "sockets/raylet"))
        nodes = {"alive": own, "dead": own, "before": ended, "lingering": ended}
        voters = {node: Voter(scratch_of(session, node) / "run/member-0") for node, session in nodes.items()}
        for node in ("alive", "dead", "before"):
            voters[node].journal.close()
        elsewhere = ended / scratch_of(ended, "2-abc").name  # Of the machine "HOST-2", which shares the directory.
        elsewhere.mkdir()
        sweep(own, {"dead"})
        assert elsewhere.exists()
        assert {node for node, voter in voters.items() if voter.journal.directory.exists()} == {"alive", "lingering"}
        voters["lingering"].journal.close()
