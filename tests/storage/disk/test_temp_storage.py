"""Unsynced data in a node's Ray directory: a member finds all that it has answered for, or nothing."""

from __future__ import annotations

import errno
import os
import random
import resource
import shutil
import signal
import socket
import tempfile
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from concoord_ray.errors import StorageBusy
from concoord_ray.paxos.acceptor import Acceptor
from concoord_ray.paxos.messages import Promised, Record, Truncated
from concoord_ray.storage.disk import journal, vote_log
from concoord_ray.storage.disk.journal import Journal, Limits, read_all_votes, read_journal
from concoord_ray.storage.disk.temp_snapshots import TempSnapshots
from concoord_ray.storage.disk.temp_storage import sweep, tail_of, temp_dir_of
from tests.integration.waiting import until
from tests.storage.disk.pieces import HIGH, START, VIEW, accepted, flipped, last_segment

OLD, NEW = 7, 8
LIMITS = Limits(growth_bytes=1 << 20, check_interval_s=0.0, ring_bytes=1000, reserved_bytes=100)


class Voter:
    """An acceptor's core with its journal."""

    def __init__(self, directory: Path, shared_memory: str = "", limits: Limits = LIMITS) -> None:
        self.journal = Journal(directory, shared_memory, limits, incarnation=OLD)
        self.tail = tail_of(directory, shared_memory)
        self.core = Acceptor(VIEW.acceptors[0], page_bytes=1000)
        self.core.restore(found := self.journal.load())
        if not found:
            self.append(*START)

    @property
    def path(self) -> Path:
        return last_segment(self.journal.directory)

    def append(self, *records: Record) -> None:
        self.core.restore(records)
        self.journal.append(records, self.core.records)
        if self.journal.is_safe:
            self.answered = list(self.core.records())

    def catch_up(self) -> None:
        """Tick until the journal has done what it can."""
        for _ in range(3):
            self.journal.tick(self.core.records)
            self.journal._collect(20.0)

    def would_survive(self) -> bool:
        """Return whether the next process would be this acceptor. If so, check that it would have the same state."""
        try:
            found = read_journal(self.journal.directory, self.tail)
        except ValueError:
            return False
        if found is not None:
            again = Acceptor(VIEW.acceptors[0], page_bytes=1000)
            again.restore(found.records)
            assert (found.tail.incarnation, list(again.records())) == (OLD, list(self.core.records()))
        return found is not None

    def assert_survives(self) -> None:
        """End the process, and check that the next one has the same incarnation and state."""
        self.journal.close()
        assert self.would_survive()


def found_in(directory: Path) -> tuple[int, Sequence[Record]]:
    with closing(Journal(directory, "", LIMITS, incarnation=NEW)) as opened:
        return opened.incarnation, opened.load()


class Disk:
    """The disk under the journals. A test can stall it, or make it full."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.answers, self.is_full = threading.Event(), False
        self.answers.set()
        self._write, self._patch = vote_log.write_at, monkeypatch
        monkeypatch.setattr(vote_log, "write_at", self.write)

    def write(self, descriptor: int, offset: int, pieces: Iterable[bytes]) -> int:
        if threading.current_thread() is threading.main_thread():  # The event loop writes only to shared memory.
            return self._write(descriptor, offset, pieces)
        assert self.answers.wait(20)
        if self.is_full:
            self._write(descriptor, offset, [b"".join(pieces)[:25]])
            raise OSError(errno.ENOSPC, "No space left on device")
        return self._write(descriptor, offset, pieces)

    @contextmanager
    def failing(self, fault: str) -> Iterator[None]:
        with self._patch.context() as patched:
            if fault == "stalled":
                patched.setattr(journal, "_DISK_TIMEOUT_S", 0.001)
                self.answers.clear()
            self.is_full = fault == "full"
            try:
                yield
            finally:
                self.is_full = False
                self.answers.set()


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    monkeypatch.setattr(journal, "_DISK_TIMEOUT_S", 20.0)
    return Disk(monkeypatch)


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
    caplog.set_level(100, "concoord_ray.storage.disk.temp_storage")  # ``full_at`` also strikes the files of pytest.
    return tmp_path / "temp_dir" / "run" / "member-0"


def test_nothing_is_synced_and_all_is_private(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "fsync")
    Voter(directory).assert_survives()
    with closing(TempSnapshots(directory, ensemble="e")) as files:
        files.write(5, b"state")
    assert directory.parents[1].stat().st_mode & 0o777 == 0o700


@pytest.mark.usefixtures("disk")
@pytest.mark.parametrize("copied_bytes", [0, 1500])
def test_on_a_sound_disk_an_acceptor_survives_at_any_moment(
    directory: Path, monkeypatch: pytest.MonkeyPatch, copied_bytes: int
) -> None:
    monkeypatch.setattr(vote_log, "_COPIED_BYTES", copied_bytes)
    rng, limits = random.Random(1), LIMITS._replace(growth_bytes=5000)
    voter = Voter(directory, limits=limits)
    for slot in range(200):
        voter.append(accepted(slot, bytes([slot]) * rng.choice((1, 1, 100, 900, 3000))))
        if rng.random() < 0.2:
            voter.append(Truncated(slot - 2, 0))
        if rng.random() < 0.3:
            voter.assert_survives()
            voter = Voter(directory, limits=limits)
    assert not voter.journal.fault
    voter.assert_survives()


def vote_until_unsafe(voter: Voter, slots: range) -> int:
    """Vote as an acceptor does, and return for how many slots it could reply. Each reply must survive the process."""
    for n_answered, slot in enumerate(slots):
        voter.append(accepted(slot), Truncated(max(0, slot - 5), 0))
        if not voter.journal.is_safe:
            return n_answered
        assert voter.would_survive()
    raise AssertionError("the journal never became unsafe")


@pytest.mark.parametrize("fault", ["stalled", "full"])
@pytest.mark.parametrize("growth_bytes", [500, 1 << 20], ids=["compacted", "continued"])
def test_on_a_bad_disk_an_acceptor_replies_only_while_the_ring_has_space(
    directory: Path, disk: Disk, fault: str, growth_bytes: int
) -> None:
    voter = Voter(directory, limits=LIMITS._replace(growth_bytes=growth_bytes))
    with disk.failing(fault):
        assert vote_until_unsafe(voter, range(100)) >= 8
        assert voter.journal.fault
        voter.append(Promised(0, HIGH))
        assert not voter.journal.is_safe
    voter.catch_up()
    assert (voter.journal.is_safe, voter.journal.fault) == (True, "")
    assert voter.would_survive()
    voter.append(accepted(100, ballot=HIGH))
    voter.assert_survives()


@pytest.mark.parametrize("fault", ["stalled", "full"])
def test_a_larger_ring_bridges_a_long_fault_and_is_given_back(
    directory: Path, tmp_path: Path, disk: Disk, fault: str
) -> None:
    voter = Voter(directory, str(tmp_path), LIMITS._replace(large_ring_bytes=10_000))
    for first in (0, 300):
        with disk.failing(fault):
            assert vote_until_unsafe(voter, range(first, first + 300)) >= 80
            assert voter.journal.fault
        voter.catch_up()
        assert voter.would_survive()
        assert voter.tail.stat().st_size < 2 * LIMITS.ring_bytes
    voter.assert_survives()


def test_an_acceptor_that_dies_on_a_full_disk_comes_back_with_all_that_it_has_answered(
    directory: Path, disk: Disk
) -> None:
    voter = Voter(directory)
    with disk.failing("full"):
        vote_until_unsafe(voter, range(100))
        voter.journal.close()
    again = Voter(directory)
    assert list(again.core.records()) == voter.answered
    again.assert_survives()


def test_an_acceptor_that_has_lost_its_tail_comes_back_as_a_new_one_and_leaves_its_votes_for_a_recovery(
    directory: Path,
) -> None:
    voter = Voter(directory)
    voter.append(accepted(0))
    voter.catch_up()
    voter.journal.close()
    voter.tail.unlink()
    assert found_in(directory) == found_in(directory) == (NEW, [])
    assert {*START, accepted(0)} in read_all_votes(directory.parent)


def test_a_stalled_disk_is_reported_before_the_ring_is_full(
    directory: Path, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("concoord_ray.storage.disk.temp_storage._STALLED_S", 0.0)
    voter = Voter(directory)

    def is_reported() -> bool:
        voter.journal.tick(voter.core.records)
        return "does not answer" in voter.journal.fault

    with disk.failing("stalled"):
        until(is_reported)
    voter.catch_up()
    assert not voter.journal.fault
    voter.assert_survives()


@pytest.mark.skipif(not hasattr(os, "posix_fallocate"), reason="macOS cannot reserve space")
def test_space_is_reserved_ahead_of_the_end(directory: Path) -> None:
    voter = Voter(directory, limits=LIMITS._replace(reserved_bytes=100_000))
    assert 512 * voter.path.stat().st_blocks >= 100_000
    voter.append(accepted(0, bytes(50_000)))
    voter.catch_up()
    assert 512 * voter.path.stat().st_blocks >= 150_000
    voter.assert_survives()


def test_without_room_for_a_smaller_file_the_old_one_goes_on(directory: Path) -> None:
    voter = Voter(directory, limits=LIMITS._replace(growth_bytes=100, reserved_bytes=1 << 60))
    before = voter.path.stat()
    for slot in range(50):
        voter.append(accepted(slot), Truncated(slot, 0))
    voter.catch_up()
    assert os.path.samestat(before, voter.path.stat())
    assert not voter.journal.fault
    voter.assert_survives()


@pytest.mark.usefixtures("disk")
def test_no_damaged_byte_and_no_cut_makes_an_acceptor_forget(directory: Path) -> None:
    voter = Voter(directory, limits=LIMITS._replace(ring_bytes=200))
    for slot in range(6):
        voter.append(accepted(slot))
    voter.journal.close()
    for path in (voter.path, voter.tail):
        outcomes = set()
        for at in range(path.stat().st_size):
            with flipped(path, at, 0x10):
                outcomes.add(voter.would_survive())
        assert outcomes == {False, True}, "some bytes are needed, and some are not"
    for size in reversed(range(voter.path.stat().st_size)):
        os.truncate(voter.path, size)
        voter.would_survive()


def test_records_that_were_never_answered_count_once_a_later_process_has_loaded_them(directory: Path) -> None:
    voter = Voter(directory)
    voter.catch_up()
    files = {path: path.read_bytes() for path in (voter.path, voter.tail)}
    voter.append(accepted(0, bytes(2000)))
    voter.journal.close()
    voter.tail.write_bytes(files[voter.tail])  # The process has died when only the file had the record.
    assert found_in(directory) == (OLD, [START[0], accepted(0, bytes(2000)), START[1]])
    voter.path.write_bytes(files[voter.path])
    assert found_in(directory) == (NEW, [])


@pytest.mark.usefixtures("disk")
def test_truncated_records_leave_the_file_and_promises_stay(directory: Path) -> None:
    voter = Voter(directory, limits=LIMITS._replace(growth_bytes=2000))
    voter.append(Promised(0, HIGH))
    for slot in range(500):
        voter.append(accepted(slot, ballot=HIGH), Truncated(slot + 1, 0))
        voter.journal._collect(20.0)
        assert sum(path.stat().st_size for path in directory.glob("votes-*")) < 4000
    voter.assert_survives()
    assert Promised(0, HIGH) in found_in(directory)[1]


@pytest.mark.usefixtures("disk")
def test_a_large_vote_is_written_once_and_again_only_if_its_file_is_removed(directory: Path) -> None:
    voter = Voter(directory)
    voter.append(accepted(10, bytes(2_000_000)))
    first = voter.path
    for below in range(1, 4):
        voter.append(Truncated(below, 0))
        voter.catch_up()
        assert first.exists()
        assert voter.path.stat().st_size < 1000
        assert voter.would_survive()
    first.unlink()
    assert not voter.would_survive()
    voter.catch_up()
    assert voter.would_survive()
    voter.append(Truncated(11, 0))
    voter.catch_up()
    assert sum(path.stat().st_size for path in directory.iterdir()) < 3000
    voter.assert_survives()


def test_a_journal_that_was_moved_away_is_written_again_and_cannot_come_back(directory: Path, tmp_path: Path) -> None:
    voter = Voter(directory)
    directory.parents[1].rename(tmp_path / "moved")
    voter.catch_up()
    voter.append(accepted(0))
    with pytest.raises(StorageBusy):
        found_in(directory)
    voter.assert_survives()
    assert found_in(tmp_path / "moved" / "run" / "member-0") == (NEW, [])


def test_a_tail_that_was_removed_is_written_again(directory: Path, tmp_path: Path) -> None:
    voter = Voter(directory, str(tmp_path))
    assert voter.tail.stat().st_mode & 0o777 == 0o600
    voter.tail.unlink()
    voter.append(accepted(0))
    assert not voter.would_survive()
    voter.catch_up()
    voter.append(accepted(1))
    voter.assert_survives()


def test_a_directory_that_others_can_write_to_is_not_used(directory: Path) -> None:
    directory.parents[1].mkdir()
    directory.parents[1].chmod(0o777)
    voter = Voter(directory)
    assert "not private" in voter.journal.fault
    assert not voter.journal.is_safe
    assert not directory.exists()
    directory.parents[1].rmdir()
    voter.catch_up()
    voter.assert_survives()


def test_a_snapshot_that_is_missing_is_asked_for_again(directory: Path) -> None:
    with closing(TempSnapshots(directory, ensemble="e")) as files:
        files.write(5, b"small")
        assert not files.needs_repair()
        with full_at(1000):
            assert not files.write(9, bytes(2000))
        assert files.begin() == (5, b"small")
        assert "File too large" in files.temp_dir.fault
        assert files.needs_repair()
        files.write(9, bytes(2000))
        assert [path.name for path in directory.glob("snapshot-*")] == [f"snapshot-{9:020}"]
        shutil.rmtree(directory.parents[1])
        assert files.needs_repair()
        files.write(9, b"again")
        assert not files.temp_dir.fault
    with closing(TempSnapshots(directory, ensemble="e")) as files:
        assert files.begin() == (9, b"again")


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
        voters = {node: Voter(temp_dir_of(session, node) / "run/member-0", short) for node, session in nodes.items()}
        for node in ("alive", "dead", "before"):
            voters[node].journal.close()
        elsewhere = ended / temp_dir_of(ended, "2-abc").name  # Of the machine "HOST-2", which shares the directory.
        elsewhere.mkdir()
        abandoned = tail_of(Path("deleted"), short)
        abandoned.touch()
        os.utime(abandoned, (0, 0))
        sweep(own, {"dead"}, short)
        assert set(Path(short).glob("concoord-tail-*")) == {voters["alive"].tail, voters["lingering"].tail}
        assert elsewhere.exists()
        assert {node for node, voter in voters.items() if voter.journal.directory.exists()} == {"alive", "lingering"}
        voters["lingering"].journal.close()


def test_an_acceptor_without_room_in_shared_memory_still_comes_back_as_itself(tmp_path: Path) -> None:
    unusable, directory = tmp_path / "shm", tmp_path / "acceptor-0"
    unusable.touch()
    voter = Voter(directory, str(unusable))
    voter.catch_up()
    assert not voter.journal.fault
    voter.journal.close()
    with closing(Journal(directory, str(tmp_path), LIMITS, incarnation=NEW)) as again:  # Now there is room.
        assert (again.incarnation, again.load()) == (OLD, list(START))


@pytest.mark.parametrize(("total_mb", "ring_mb"), [(16, 1), (64, 1), (256, 4), (1 << 20, 8)])
def test_a_ring_is_small_where_shared_memory_is(monkeypatch: pytest.MonkeyPatch, total_mb: int, ring_mb: int) -> None:
    assert journal.ring_bytes_in("") == 1 << 20
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=total_mb << 20))
    assert journal.ring_bytes_in("/dev/shm") == ring_mb << 20
