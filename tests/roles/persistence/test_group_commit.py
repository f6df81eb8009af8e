"""Appends that wait for a commit share the next one, and are released once durable, but never after a failure."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest

from concoord_ray.errors import StorageFailed
from concoord_ray.paxos.messages import Record
from concoord_ray.roles.persistence import group_commit
from concoord_ray.roles.persistence.group_commit import GroupCommit
from concoord_ray.roles.telemetry.metric_definitions import SYNC_DURATION
from concoord_ray.storage.disk.acceptor_state import Stored
from tests.integration.waiting import until_async
from tests.storage.disk.pieces import START, accepted, accepted_slots, opened, records

PATIENCE_S = 20


class Disk:
    """A disk whose commits end only when the test allows it, and which records them."""

    def __init__(self) -> None:
        self.commits: list[list[Stored]] = []
        self.began = threading.Semaphore(0)
        self.may_end = threading.Semaphore(0)
        self.error: Exception | None = None

    def append(self, given: Sequence[Stored]) -> None:
        self.began.release()
        assert self.may_end.acquire(timeout=PATIENCE_S)
        if self.error is not None:
            raise self.error
        self.commits.append(list(given))

    async def has_begun(self) -> None:
        await asyncio.to_thread(self.began.acquire, timeout=PATIENCE_S)


class Scene:
    """A group commit with its disk, and the releases and failures so far."""

    group: GroupCommit

    def __init__(self) -> None:
        self.disk = Disk()
        self.released: list[str] = []
        self.failures: list[BaseException] = []

    def submit(self, name: str, *given: Record) -> None:
        """Submit records. Their release is recorded as ``name@commits``."""
        self.group.submit(given, lambda: self.released.append(f"{name}@{len(self.disk.commits)}"))

    async def until_released(self, count: int) -> None:
        await until_async(lambda: len(self.released) >= count)


@pytest.fixture
def scene() -> Scene:
    return Scene()


@pytest.fixture
def run_coroutine(scene: Scene) -> Callable[[Awaitable[None]], None]:
    """Runs a test while the scene's group commit is open."""

    async def main(test: Awaitable[None]) -> None:
        scene.group = GroupCommit(scene.disk.append, asyncio.get_running_loop(), scene.failures.append)
        await asyncio.wait_for(test, PATIENCE_S)
        scene.disk.may_end.release(100)
        await asyncio.wait_for(scene.group.close(), PATIENCE_S)

    return lambda test: asyncio.run(main(test))


async def test_submissions_during_a_commit_share_the_next_one(scene: Scene) -> None:
    scene.submit("a", accepted(0))
    await scene.disk.has_begun()
    scene.submit("b", accepted(1), accepted(2))
    scene.submit("c", accepted(3))
    scene.submit("d", accepted(4))
    assert scene.released == []
    scene.disk.may_end.release()
    await scene.until_released(1)
    assert scene.released == ["a@1"]
    scene.disk.may_end.release()
    await scene.until_released(4)
    assert scene.released == ["a@1", "b@2", "c@2", "d@2"]
    assert scene.disk.commits == [[accepted(0)], accepted_slots(range(1, 5))]


async def test_submissions_without_records_are_released_in_order(scene: Scene) -> None:
    scene.submit("before")
    assert scene.released == ["before@0"]
    scene.submit("a", accepted(0))
    await scene.disk.has_begun()
    scene.submit("between")
    scene.submit("b", accepted(1))
    scene.submit("behind")
    scene.disk.may_end.release()
    await scene.until_released(2)
    scene.disk.may_end.release()
    await scene.until_released(5)
    assert scene.released == ["before@0", "a@1", "between@2", "b@2", "behind@2"]
    assert scene.disk.commits == [[accepted(0)], [accepted(1)]]
    scene.submit("after")
    assert scene.released[-1] == "after@2"


async def test_submissions_without_records_need_no_commit(scene: Scene) -> None:
    scene.submit("a", accepted(0))
    await scene.disk.has_begun()
    scene.submit("b")
    scene.disk.may_end.release()
    await scene.until_released(2)
    assert scene.disk.commits == [[accepted(0)]]


async def test_a_submission_made_by_a_release_is_released_after_it(scene: Scene) -> None:
    def release() -> None:
        scene.submit("nested")
        scene.released.append("outer")

    scene.group.submit([accepted(0)], release)
    scene.disk.may_end.release()
    await scene.until_released(2)
    assert scene.released == ["outer", "nested@1"]


async def test_nothing_is_released_after_a_failed_commit(scene: Scene) -> None:
    scene.submit("a", accepted(0))
    await scene.disk.has_begun()
    scene.submit("b", accepted(1))
    scene.submit("c")
    error = scene.disk.error = OSError(5, "Input/output error")
    scene.disk.may_end.release()
    await until_async(lambda: bool(scene.failures))
    scene.disk.error = None
    scene.submit("d", accepted(2))
    scene.submit("e")
    await scene.group.close()
    assert scene.failures == [error]
    assert scene.released == []
    assert scene.disk.commits == []


async def test_nothing_is_released_after_a_release_that_raises(scene: Scene) -> None:
    error = RuntimeError("half sent")

    def release() -> None:
        raise error

    scene.submit("a", accepted(0))
    await scene.disk.has_begun()
    scene.group.submit([], release)
    scene.submit("b", accepted(1))
    scene.disk.may_end.release()
    await scene.until_released(1)
    scene.disk.may_end.release()
    await until_async(lambda: bool(scene.failures))
    scene.submit("c")
    await scene.group.close()
    assert scene.failures == [error]
    assert scene.released == ["a@1"]


async def test_only_the_first_failure_is_reported(scene: Scene) -> None:
    error = RuntimeError("half sent")

    def release() -> None:
        scene.submit("b", accepted(1))
        raise error

    scene.group.submit([accepted(0)], release)
    await scene.disk.has_begun()
    scene.disk.may_end.release()
    await scene.disk.has_begun()
    scene.disk.error = OSError(5, "Input/output error")
    scene.disk.may_end.release()
    await scene.group.close()
    assert scene.failures == [error]


async def test_submissions_without_records_are_not_released_after_a_failure(scene: Scene) -> None:
    def release() -> None:
        raise RuntimeError("half sent")

    scene.group.submit([accepted(0)], release)
    scene.disk.may_end.release()
    await until_async(lambda: bool(scene.failures))
    scene.submit("late")
    assert scene.released == []


async def test_commits_run_on_the_event_loop_while_the_disk_is_quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_commit, "_INLINE_AFTER_COMMITS", 2)
    durations_s: list[float] = []
    monkeypatch.setattr(group_commit, "time", SimpleNamespace(monotonic=lambda: sum(durations_s)))
    threads: list[int] = []
    released: list[int] = []
    failures: list[BaseException] = []
    error = OSError(5, "Input/output error")

    def append(given: Sequence[Stored]) -> None:
        threads.append(threading.get_ident())
        durations_s.append(group_commit._QUICK_COMMIT_S * (1.5 if given == [accepted(4)] else 0.5))
        if given == [accepted(9)]:
            raise error

    group = GroupCommit(append, asyncio.get_running_loop(), failures.append)
    for slot in range(10):
        group.submit([accepted(slot)], lambda slot=slot: released.append(slot))
        group.submit([], lambda slot=slot: released.append(-slot))
        await until_async(lambda slot=slot: -slot in released[1:] or bool(failures))
    await asyncio.wait_for(group.close(), PATIENCE_S)
    here = threading.get_ident()
    assert [thread == here for thread in threads] == [False] * 2 + [True] * 3 + [False] * 2 + [True] * 3
    assert released == [number for slot in range(9) for number in (slot, -slot)]
    assert failures == [error]


async def test_submissions_without_records_do_not_make_a_disk_look_quick(scene: Scene) -> None:
    scene.submit("a", accepted(0))
    await scene.disk.has_begun()
    scene.submit("b")
    await asyncio.sleep(5 * group_commit._QUICK_COMMIT_S)
    scene.disk.may_end.release()
    await scene.until_released(2)
    assert scene.group._quick_commits == 0


async def test_close_waits_for_all_submissions(scene: Scene) -> None:
    for slot in range(5):
        scene.submit(f"{slot}", accepted(slot))
    scene.disk.may_end.release(5)
    await asyncio.gather(scene.group.close(), scene.group.close())
    assert [name.partition("@")[0] for name in scene.released] == ["0", "1", "2", "3", "4"]
    assert [record for commit in scene.disk.commits for record in commit] == accepted_slots(range(5))
    with pytest.raises(RuntimeError, match="after close"):
        scene.submit("late", accepted(9))


async def test_released_records_are_in_durable_storage(tmp_path: Path) -> None:
    released: list[int] = []
    failures: list[BaseException] = []
    with opened(tmp_path / "data") as storage:
        group = GroupCommit(storage.append, asyncio.get_running_loop(), failures.append)
        group.submit(START, lambda: None)
        for slot in range(500):
            group.submit([accepted(slot)], lambda slot=slot: released.append(slot))
            if slot % 7 == 0:
                await asyncio.sleep(0)
        await asyncio.wait_for(group.close(), PATIENCE_S)
        assert len(group.meter.observed[SYNC_DURATION]) < 400  # Grouped.
        storage._log.close()
        broken = GroupCommit(storage.append, asyncio.get_running_loop(), failures.append)
        broken.submit([accepted(1000)], lambda: released.append(1000))
        await asyncio.wait_for(broken.close(), PATIENCE_S)
    assert released == list(range(500))
    assert [type(failure) for failure in failures] == [StorageFailed]
    assert records(tmp_path / "data")[1:-1] == accepted_slots(range(500))
