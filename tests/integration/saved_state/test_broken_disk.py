"""Disks that are full, missing, locked or failing: their members stop, report it, and restart after the repair."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import resource
import shutil
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray import EnsembleStatus, MemberStatus, OutcomeUnknown, QuorumLost
from concoord_ray.protocol.execution_marker import SIZE_BYTES
from tests.integration.conftest import INIT_TIMEOUT_S
from tests.integration.members import a_follower, await_full_strength, kill, paused
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly]

#: The ensemble of all tests, and the index of the members whose disks fail.
NAME = "disks"
MEMBER = 1


@pytest.fixture(scope="module")
def storage(cluster: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The directory of an ensemble that is at full strength before and after every test."""
    path = tmp_path_factory.mktemp("disks")
    settings: dict[str, Any] = {"disk_retry_s": 2.5, "quorum_timeout_s": 6.0, "snapshot_log_bytes": 4 << 10}
    concoord.init(NAME, storage=str(path), timeout_s=INIT_TIMEOUT_S, **settings)
    yield path
    concoord.shutdown(NAME)


def test_members_restart_when_their_missing_directories_are_back(storage: Path) -> None:
    """A member must wait for its disk, since Ray never restarts an actor whose constructor has raised."""
    counter = concoord.Counter.options(ensemble=NAME).remote()
    before = await_full_strength(NAME)
    directories = [_directory(storage, role) for role in ("acceptor", "replica")]
    for directory in directories:  # A file in its place stops root, too.
        directory.rename(directory.with_name(f"away-{directory.name}"))
        directory.touch()
    for member in (before.acceptors[MEMBER], before.replicas[MEMBER]):
        kill(member)
        _await_fault(member, storage)
    assert [counter.increment() for _ in range(20)] == list(range(1, 21))
    for directory in directories:
        directory.unlink()
        directory.with_name(f"away-{directory.name}").rename(directory)
    _assert_same_identities(before)
    assert counter.increment() == 21


def test_a_member_that_cannot_write_stops_and_the_others_continue(storage: Path) -> None:
    """The running processes can write nothing; the ones that Ray starts next can."""
    counter = Counted()
    before = await_full_strength(NAME)
    follower = a_follower(before)
    acceptor = next(each for each in before.acceptors if each.index != follower.index)
    for member in (acceptor, follower):
        assert member.pid is not None
        resource.prlimit(member.pid, resource.RLIMIT_FSIZE, (SIZE_BYTES, SIZE_BYTES))  # A marker is a file in memory.
        _await_fault(member, storage, counter)
    _assert_same_identities(before)
    counter.check()


def test_an_acceptor_stops_after_a_failed_sync_and_restarts_with_its_identity(storage: Path, tmp_path: Path) -> None:
    """The next sync would succeed without the data that the kernel dropped: a retry would acknowledge lost records."""
    counter = Counted()
    before = await_full_strength(NAME)
    old = before.acceptors[MEMBER]
    assert old.pid is not None
    with one_failing_sync(old.pid, (), tmp_path / "calls") as seen:
        fault = _await_fault(old, storage, counter)
        counter.increment(50)
        until(lambda: _now(old).pid not in (None, old.pid))
        calls = seen.calls()
    assert "[Errno 5] Input/output error" in fault
    assert "it has all that it ever acknowledged" in fault
    assert [each.has_failed for each in calls[:-1]] == [False] * (len(calls) - 1)
    assert calls[-1].has_failed, "something was written after a sync had failed"
    _assert_same_identities(before)
    counter.check()


def test_a_replica_stops_after_a_failed_sync_and_restarts(storage: Path, tmp_path: Path) -> None:
    """The replica stops, since without snapshots the log would only grow, and restarts by itself."""
    counter = Counted()
    before = await_full_strength(NAME)
    follower = a_follower(before)
    assert follower.pid is not None
    with one_failing_sync(follower.pid, (), tmp_path / "calls") as seen:
        fault = _await_fault(follower, storage, counter)
        calls = [each.call for each in seen.calls() if each.call != "pwrite64"]
    assert "[Errno 5] Input/output error" in fault
    if "/snapshot-" in fault:  # Otherwise the sync was that of a log file.
        assert "unlink" in calls
        assert not any(call.startswith("rename") for call in calls)
    _assert_same_identities(before)
    counter.check()


def test_acceptors_return_to_their_locked_directories_when_these_are_free(storage: Path) -> None:
    """A majority finds its directories locked by other processes. It must not give up the data in them."""
    counter = concoord.Counter.options(ensemble=NAME).remote()
    assert counter.increment() == 1
    before = await_full_strength(NAME)
    locked = []
    for index in (0, 1):
        directory = _directory(storage, "acceptor", index)
        aside = directory.with_name(f"aside-{index}")
        directory.rename(aside)  # The acceptor holds the lock of this one; the copy can be locked here.
        shutil.copytree(aside, directory)
        locked.append((directory / "lock").open())
        fcntl.flock(locked[-1], fcntl.LOCK_EX)
        kill(before.acceptors[index])
    until(lambda: all(_is_another(before.acceptors[index]) for index in (0, 1)))
    with pytest.raises((QuorumLost, OutcomeUnknown)):
        counter.increment()
    with paused(before.acceptors[2:]):  # Otherwise the first to return makes a majority, which replaces the second.
        for file in locked:
            file.close()
        until(lambda: all(_is_back(each) for each in before.acceptors[:2]))
    _assert_same_identities(before)
    assert counter.increment() in (2, 3)


def test_an_acceptor_with_a_full_disk_restarts_when_there_is_space(storage: Path) -> None:
    """One acceptor has a small disk of its own, which is also full for the processes that Ray starts next."""
    counter = Counted()
    before = await_full_strength(NAME)
    old = before.acceptors[MEMBER]
    directory = _directory(storage, "acceptor")
    with _small_disk(directory):
        kill(old)  # The next process opens the copy on the small disk.
        until(lambda: concoord.status(NAME).acceptors[MEMBER].pid not in (None, old.pid))
        await_full_strength(NAME)
        filler = directory / "filler"
        with contextlib.suppress(OSError), filler.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(1 << 12))
        for _ in range(3):  # In several of its processes.
            _await_fault(old, storage, counter)
        filler.unlink()
        _assert_same_identities(before)
        counter.check()


class Counted:
    """A counter that checks the result of each of its increments."""

    def __init__(self) -> None:
        self._counter = concoord.Counter.options(ensemble=NAME).remote()
        self.made = 0

    def increment(self, times: int) -> None:
        for _ in range(times):
            self.made += 1
            assert self._counter.increment() == self.made

    def check(self) -> None:
        assert self._counter.getvalue() == self.made


def _directory(storage: Path, role: str, index: int = MEMBER) -> Path:
    (directory,) = storage.glob(f"*/*/{role}-{index}")
    return directory


def _now(member: MemberStatus) -> MemberStatus:
    """The member at the same index."""
    status = concoord.status(NAME)
    return (status.acceptors if member.role == "acceptor" else status.replicas)[member.index]


def _await_fault(member: MemberStatus, storage: Path, counter: Counted | None = None) -> str:
    """Wait until a member reports a fault of its disk, and return it. Meanwhile all calls must succeed."""

    def look() -> str | None:
        if counter is not None:
            counter.increment(5)  # Few, since a fault shows only for disk_retry_s.
        now = _now(member)
        assert not (now.alive and now.fault)
        return now.fault

    fault = until(look)
    assert str(storage) in fault
    assert "disk" in fault
    return fault


def _is_another(member: MemberStatus) -> bool:
    now = _now(member)
    return now.alive and now.incarnation != member.incarnation


def _is_back(member: MemberStatus) -> bool:
    now = _now(member)
    return now.alive and now.incarnation == member.incarnation


def _assert_same_identities(before: EnsembleStatus) -> None:
    after = await_full_strength(NAME)
    assert after.epoch == before.epoch
    assert [each.incarnation for each in after.acceptors] == [each.incarnation for each in before.acceptors]


@contextlib.contextmanager
def _small_disk(directory: Path) -> Iterator[None]:
    """Move a directory to a disk of two megabytes that is mounted in its place."""
    away = directory.with_name(f"away-{directory.name}")
    directory.rename(away)
    directory.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", str(directory)]
    if os.geteuid() != 0 or subprocess.run(mount, check=False).returncode != 0:
        directory.rmdir()
        away.rename(directory)
        pytest.skip("only root may mount a small disk")
    try:
        shutil.copytree(away, directory, dirs_exist_ok=True)
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(directory)], check=True)


#: System calls that write to a medium, or remove or move a file.
_WRITES = "pwrite64,fsync,fdatasync,ftruncate,unlink,unlinkat,rename,renameat,renameat2"
_ATTACH_TIMEOUT_S = 30.0
_RESULT = re.compile(r"^\d+ +(\w+)\(.*\) += (-?\d+)( EIO .*INJECTED)?")


@dataclass(frozen=True, slots=True)
class Written:
    """A system call that ``strace`` has logged."""

    call: str
    has_failed: bool


class Seen:
    """The calls by which a process wrote to some files, in order."""

    def __init__(self, log: Path) -> None:
        self._log = log

    def calls(self) -> list[Written]:
        """Return the calls that have returned by now."""
        found = map(_RESULT.match, self._log.read_text().splitlines())
        return [Written(each[1], each[3] is not None) for each in found if each is not None]


@contextlib.contextmanager
def one_failing_sync(pid: int, files: tuple[Path, ...], log: Path) -> Iterator[Seen]:
    """Let the next sync of these files, or of any file, fail with EIO and without effect. Later ones succeed.

    A kernel does the same when a write-back fails: it reports the error once, and drops the data.
    """
    if shutil.which("strace") is None:
        pytest.skip("needs strace")
    paths = [word for file in files for word in ("-P", str(file))]
    inject = "inject=fsync,fdatasync:error=EIO:when=1"
    command = ["strace", "-f", "-p", str(pid), "-o", str(log), "-e", f"trace={_WRITES}", "-e", inject, *paths]
    said = log.with_suffix(".said")
    with said.open("wb") as stderr, subprocess.Popen(command, stderr=stderr) as tracer:
        try:
            until(lambda: "attached" in said.read_text() or tracer.poll() is not None, _ATTACH_TIMEOUT_S)
            if tracer.poll() is not None:
                pytest.skip(f"strace may not attach here: {said.read_text()}")
            yield Seen(log)
        finally:
            tracer.send_signal(signal.SIGINT)  # It detaches from the process.
            tracer.wait(_ATTACH_TIMEOUT_S)
