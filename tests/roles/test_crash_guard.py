"""The crash guard: a file that tells a restarted replica in which slot its predecessors died."""

from __future__ import annotations

import asyncio
import os
import signal
import stat
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from concoord_ray.paxos.messages import Decided
from concoord_ray.roles import apply
from concoord_ray.roles.apply import ApplyThread, CrashGuard, find_crash_guard, poison_slot
from concoord_ray.roles.node import FailStop, PoisonSlot
from concoord_ray.rsm.command import NOOP, Batch, Call, Entry, encode_message
from concoord_ray.rsm.executor import Executor

DEATHS = 3


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "executing"


def run_replica(path: Path, *slots: int, dies_in: int | None = None) -> tuple[int, int | None]:
    """Execute slots, perhaps die in another, and return the deaths and the held slot that were known before."""
    guard = CrashGuard.open(path)
    known = guard.deaths, guard.held_slot
    for slot in slots:
        guard.begin(slot)
        guard.end(slot)
    if dies_in is not None:
        guard.begin(dies_in)
    guard.close()
    return known


def test_a_new_guard_has_no_deaths(path: Path) -> None:
    assert run_replica(path) == (0, None)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_slot_is_held_after_three_deaths_in_it(path: Path) -> None:
    for death in range(DEATHS):
        assert run_replica(path, 0, 1, dies_in=2) == (death, None)
    assert run_replica(path, 0, 1) == (DEATHS, 2)


def test_slot_0_can_be_held(path: Path) -> None:
    for _ in range(DEATHS):
        run_replica(path, dies_in=0)
    assert run_replica(path) == (DEATHS, 0)


def test_only_consecutive_deaths_in_one_slot_count(path: Path) -> None:
    for slot in (7, 7, 8, 7, 7):
        run_replica(path, dies_in=slot)
    assert run_replica(path) == (2, None)


def test_executing_the_slot_resets_its_deaths(path: Path) -> None:
    for _ in range(DEATHS - 1):
        run_replica(path, dies_in=7)
    assert run_replica(path, 7) == (DEATHS - 1, None)
    assert run_replica(path, dies_in=7) == (0, None)
    assert run_replica(path, dies_in=7) == (1, None)


def test_executing_a_later_slot_resets_the_deaths(path: Path) -> None:
    for _ in range(DEATHS):
        run_replica(path, dies_in=7)
    run_replica(path, 9)
    assert run_replica(path) == (0, None)


def test_an_end_before_the_slot_keeps_its_deaths(path: Path) -> None:
    for _ in range(DEATHS):
        run_replica(path, dies_in=7)
        run_replica(path, 5, 6)
    assert run_replica(path) == (DEATHS, 7)


def test_a_held_slot_is_tried_again_after_a_restart(path: Path) -> None:
    for _ in range(DEATHS):
        run_replica(path, dies_in=7)
    guard = CrashGuard.open(path)
    guard.hold()
    guard.close()
    assert run_replica(path) == (DEATHS, None), "it did not get as far"
    assert run_replica(path, dies_in=7) == (DEATHS, None)
    assert run_replica(path) == (DEATHS + 1, 7)


@pytest.mark.parametrize("end", ["os._exit(1)", "os.abort()", "os.kill(os.getpid(), 9)"])
def test_the_guard_outlives_its_process(path: Path, end: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(apply, "_POISON_AFTER_DEATHS", 1)
    code = f"""
import os
from pathlib import Path
from concoord_ray.roles.apply import CrashGuard
guard = CrashGuard.open(Path({str(path)!r}))
guard.begin(41)
guard.end(41)
guard.begin(42)
{end}
"""
    ended = subprocess.run([sys.executable, "-c", code], check=False, timeout=60, stderr=subprocess.DEVNULL)
    assert ended.returncode in (1, -signal.SIGABRT, -signal.SIGKILL)
    guard = CrashGuard.open(path)
    assert (guard.deaths, guard.held_slot) == (1, 42)
    guard.close()


@pytest.mark.parametrize("content", [b"", b"short", b"x" * 56, b"x" * 4000])
def test_an_invalid_file_is_overwritten(path: Path, content: bytes) -> None:
    path.write_bytes(content)
    assert run_replica(path, dies_in=3) == (0, None)
    assert run_replica(path) == (1, None)
    assert path.stat().st_size == 56


def test_find_crash_guard_works_without_a_usable_file(tmp_path: Path) -> None:
    first = find_crash_guard("e", 0, tmp_path)
    second = find_crash_guard("e", 0, tmp_path)
    second.begin(3)
    first.close()
    second.close()
    assert run_replica(tmp_path / "executing") == (0, None)
    find_crash_guard("e", 0, tmp_path / "nowhere").close()
    (tmp_path / "executing").unlink()
    (tmp_path / "executing").symlink_to(tmp_path / "elsewhere")
    find_crash_guard("e", 0, tmp_path).close()
    assert not (tmp_path / "elsewhere").exists()


def test_without_storage_the_guard_is_in_the_temporary_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "gettempdir", lambda: str(tmp_path))
    guard = find_crash_guard("e1", 0, None)
    other = find_crash_guard("e1", 1, None)
    names = {"concoord-executing-e1-0", "concoord-executing-e1-1"}
    assert {path.name for path in tmp_path.iterdir()} == names
    old_s = time.time() - 100_000
    for path in tmp_path.iterdir():
        os.utime(path, (old_s, old_s))
    other.close()
    another = find_crash_guard("e2", 0, None)
    assert {path.name for path in tmp_path.iterdir()} == {"concoord-executing-e1-0", "concoord-executing-e2-0"}
    guard.close()
    another.close()


# In an apply thread.


def called(object_id: int, method: str, seq: int = 1) -> bytes:
    return encode_message(Batch(0, 0, (Entry(5, seq, (), encode_message(Call(object_id, method, "", b""))),)))


async def run(guard: CrashGuard, values: list[bytes]) -> tuple[list[BaseException], int]:
    """Execute values on an apply thread, then one more slot, and return its errors and its next slot."""
    failed: list[BaseException] = []
    executor = Executor("here")
    apply_thread = ApplyThread(executor, lambda *_: None, FailStop(failed.append), guard)
    apply_thread.execute([Decided(slot, value) for slot, value in enumerate(values)], [])
    apply_thread.execute([Decided(len(values), NOOP)], [])
    apply_thread.close()
    await asyncio.to_thread(apply_thread._thread.join)
    await asyncio.sleep(0)
    return failed, executor.next_slot


def test_the_apply_thread_stops_at_a_held_slot_and_names_its_call(path: Path) -> None:
    for _ in range(DEATHS):
        run_replica(path, dies_in=2)
    guard = CrashGuard.open(path)
    (error,), reached = asyncio.run(run(guard, [NOOP, NOOP, called(3, "explode"), NOOP]))
    assert reached == 2
    assert isinstance(error, PoisonSlot)
    assert "slot 2 of the log is not executed, for 3 lives" in str(error)
    assert "explode of object 3" in str(error)
    guard.close()
    guard = CrashGuard.open(path)
    assert asyncio.run(run(guard, [NOOP, NOOP, called(3, "explode"), NOOP])) == ([], 5)
    guard.close()
    assert run_replica(path) == (0, None)


def test_the_error_names_the_call_of_a_batch_that_was_deadly(path: Path) -> None:
    """The first death only tells the slot."""
    entries = tuple(Entry(5, n, (), encode_message(Call(n, "m", "", b""))) for n in range(20))
    for death in range(DEATHS):
        guard = CrashGuard.open(path)
        assert guard.died_at == (None if death <= 1 else 12)
        guard.begin(3)
        for index, entry in enumerate(guard.watched(3, Batch(0, 0, entries)).entries):
            assert entry is entries[index]
            if index == 12:
                break
        guard.close()
    guard = CrashGuard.open(path)
    executor = Executor("here")
    assert str(poison_slot(guard, executor, encode_message(Batch(0, 0, entries)))).count("m of object 12.") == 1
    guard.close()


def test_a_slot_is_executed_again_after_one_death(path: Path) -> None:
    run_replica(path, dies_in=2)
    guard = CrashGuard.open(path)
    assert asyncio.run(run(guard, [NOOP, NOOP, NOOP])) == ([], 4)
    guard.close()
    assert run_replica(path) == (0, None)


def test_an_exception_in_a_slot_counts_as_a_death(path: Path) -> None:
    class Ends(Executor):
        def apply_batch(self, slot: int, batch: Batch) -> None:
            if slot == 1:
                raise MemoryError
            super().apply_batch(slot, batch)

    async def execute(guard: CrashGuard) -> None:
        apply_thread = ApplyThread(Ends("here"), lambda *_: None, FailStop(lambda _: None), guard)
        try:
            apply_thread.execute([Decided(0, NOOP), Decided(1, NOOP)], [])
        finally:
            apply_thread.close()

    guard = CrashGuard.open(path)
    with pytest.raises(MemoryError):
        asyncio.run(execute(guard))
    guard.close()
    assert run_replica(path) == (1, None)


def test_poison_slot_names_only_the_first_calls() -> None:
    error = PoisonSlot(5, 3, [f"A.m{each} of object 1" for each in range(20)])
    error.snapshot = (Path("/data/snapshot-4"), 4)
    assert "A.m7 of object 1, and 12 more; or it is a call that waited, and goes on there. " in str(error)
    assert "source='/data/snapshot-4'" in str(error)
    assert "what was executed from slot 4 on is lost" in str(error)
    assert "no call; or it is a call that waited" in str(PoisonSlot(5, 3, []))
