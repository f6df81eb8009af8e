"""``.remote()`` returns a real ObjectRef: wait, await, cancel and timeouts."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.on_ray.cluster.actors import start_ray_tasks_eagerly
from concoord_ray.on_ray.ray_private.worker import ReadyRef
from tests.integration.drivers import Drivers
from tests.integration.samples import Call, every_path
from tests.integration.waiting import until, until_async

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]


def taken_semaphore() -> concoord.Semaphore:
    """A semaphore whose one permit this test holds."""
    semaphore = concoord.Semaphore.remote(1)
    assert semaphore.acquire()
    return semaphore


def test_the_ref_of_a_call_that_is_answered_at_once_needs_no_process_to_keep_it() -> None:
    """A worker with ``max_calls`` exits only when it has no refs left."""

    @ray.remote(max_calls=1)
    def call(values: Any) -> tuple[int, dict[ray.ObjectRef[Any], str]]:
        def ready(key: str) -> ray.ObjectRef[Any]:
            return until(lambda: [ref for ref in [values.__getitem__.remote(key)] if type(ref) is ReadyRef])[0]

        with patch("concoord_ray.on_ray.caller.object_refs._WAIT_FOR_REPLY_S", 30):
            return os.getpid(), {ref: ref.hex() for ref in map(ready, ("bytes", "set", "missing"))}

    @ray.remote
    def pass_on(value: Any, refs: list[ray.ObjectRef[Any]]) -> Any:
        return value, refs[0], ray.get(refs[0])

    values: Any = concoord.Map.remote()
    values["bytes"], values["set"] = b"x", {1}
    pid, refs = ray.get(call.remote(values), timeout=60)
    until(lambda: not Path(f"/proc/{pid}").exists())
    plain, pickled, failed = refs
    assert all(ref.hex() == name for ref, name in refs.items())
    ray.cancel(plain)
    assert ray.wait([plain, failed], num_returns=2, timeout=60) == ([plain, failed], [])
    assert ray.get(pass_on.remote(plain, [pickled]), timeout=60) == (b"x", pickled, {1})
    with pytest.raises(KeyError, match="missing"):
        ray.get(failed, timeout=60)
    values["ref"] = [plain]
    assert ray.get(values["ref"], timeout=60) == [b"x"]


def test_every_permit_is_accounted_for_when_releases_race_cancels() -> None:
    """Each release adds a permit, and only a call that was granted one has taken it."""
    semaphore = concoord.Semaphore.remote(0)
    refs, releases = [], []
    with ThreadPoolExecutor(1) as other_thread:
        for round_ in range(150):
            refs.append(semaphore.acquire.remote())
            releases.append(other_thread.submit(semaphore.release))
            time.sleep(0.001 * (round_ % 5))
            ray.cancel(refs[-1])
    assert [release.result() for release in releases] == [None] * 150
    kept = 0
    for ref in refs:
        with contextlib.suppress(ray.exceptions.TaskCancelledError):
            kept += ray.get(ref, timeout=30)
    until(lambda: semaphore.value() == 150 - kept)


def test_a_ref_resolves_if_it_is_cancelled_before_its_task_has_begun() -> None:
    """The gateway's loop is kept busy, so that Ray cancels the task first."""

    @ray.remote(num_cpus=0)
    class LikeGateway:
        async def __init__(self) -> None:
            start_ray_tasks_eagerly()

        async def stall(self) -> None:
            asyncio.get_running_loop().call_later(0.1, time.sleep, 2)

        async def collect(self) -> None:
            await asyncio.sleep(5)

    gateway: Any = LikeGateway.remote()
    ray.get(gateway.stall.remote(), timeout=120)
    time.sleep(0.3)
    ref = gateway.collect.remote()
    time.sleep(0.5)
    ray.cancel(ref)
    with pytest.raises(ray.exceptions.TaskCancelledError):
        ray.get(ref, timeout=30)


def test_a_cancelled_release_still_releases(ensemble: concoord.Ensemble) -> None:
    """Even if ``ray.cancel`` is quicker than the call."""
    lock = concoord.Lock.remote()
    for round_ in range(6):
        token = lock.acquire_fenced.remote()
        ref = lock.release.remote() if round_ % 2 else lock.release.remote(token=token)
        ray.cancel(ref)
        assert ray.get(token, timeout=60)  # Else the lock might be free because it has not been acquired yet.
        until(lambda: not lock.locked())


def test_a_waiting_call_whose_ref_was_dropped_leaves_the_queue() -> None:
    """The ref is dropped at once, or with the error of ``ray.get``."""
    lock, queue = concoord.Lock.remote(), concoord.Queue.remote()
    lock.acquire()
    lock.acquire.remote()
    with pytest.raises(ray.exceptions.GetTimeoutError):
        ray.get([lock.acquire.remote(), queue.get.remote()], timeout=0.3)
    gc.collect()
    until(lambda: not lock.inspect().waiting and not queue.inspect().waiting)
    lock.release()
    assert not lock.locked()
    queue.put("an item")
    assert queue.get(timeout=30) == "an item"


def test_finalizers_may_release_during_remote_calls_and_dropped_refs_print_nothing(drivers: Drivers) -> None:
    driver = drivers.start(
        """
        import gc
        permits, counter = concoord.Semaphore.remote(0), concoord.Counter.remote()
        ray.wait([permits.acquire.remote()], timeout=0.15)
        while permits.inspect().waiting:
            pass

        class Resource:
            def __init__(self):
                self.itself = self
            def __del__(self):
                permits.release()

        gc.freeze()
        for n in range(300):
            gc.set_threshold(1 + n % 40, 1, 1)
            Resource()
            last = counter.increment.remote()
        gc.collect()
        print(ray.get(last), permits.acquire(n=300), permits.value())
        """
    )
    assert driver.line() == "300 True 0"
    driver.finish()
    assert "Unhandled error" not in driver.stderr()
    assert "Exception ignored" not in driver.stderr()


def test_a_grant_that_was_ready_before_its_ref_was_dropped_is_kept() -> None:
    for _ in range(30):
        lock = concoord.Lock.remote()
        assert ray.wait([lock.acquire.remote()], timeout=30)[0]
        assert lock.locked()
        lock.release()


def test_remote_waits_for_no_held_permit_on_an_event_loop_or_behind_an_unanswered_call() -> None:
    semaphore = taken_semaphore()

    async def on_loop() -> ray.ObjectRef[Any]:
        return semaphore.acquire.remote()

    with patch("concoord_ray.on_ray.caller.object_refs._WAIT_FOR_GRANT_S", 600):  # Longer than the test may take.
        refs = [asyncio.run(on_loop()), semaphore.acquire.remote()]
    semaphore.release(2)
    assert ray.get(refs, timeout=30) == [True, True]


def test_a_waiting_call_whose_ref_a_task_holds_is_granted() -> None:
    @ray.remote
    def take(refs: list[ray.ObjectRef[bool]]) -> bool:
        return ray.get(refs[0], timeout=60)

    lock = concoord.Lock.remote()
    lock.acquire()
    taking = take.remote([lock.acquire.remote()])
    time.sleep(1.0)
    lock.release()
    assert ray.get(taking, timeout=60) is True
    assert lock.locked()


async def test_an_await_cancelled_after_its_grant_releases_the_permit() -> None:
    """The event loop is busy while the grant arrives and the call is cancelled."""
    semaphore = concoord.Semaphore.remote(1)
    for _ in range(3):
        waiting = asyncio.create_task(semaphore.acquire.aio())
        await asyncio.sleep(0)
        until(lambda: "count=0" in semaphore.describe())
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        await asyncio.sleep(1.0)  # Time for the acknowledgement.
        await until_async(lambda: "count=1" in semaphore.describe())


@every_path
def test_a_call_leaves_the_queue_at_its_timeout(call: Call) -> None:
    semaphore = taken_semaphore()
    with pytest.raises(concoord.CallTimeout) as raised:
        call(semaphore.acquire.options(timeout=0.3))
    assert isinstance(raised.value, TimeoutError)
    semaphore.release()
    assert semaphore.acquire(blocking=False) is True


@pytest.mark.parametrize("wait_s", [0, 30], ids=["gateway", "taskless"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_an_unreadable_item_is_either_in_its_queue_or_with_a_task(wait_s: float, is_nested: bool) -> None:
    def load(pid: int) -> str:
        if pid == os.getpid():
            raise ImportError("The driver lacks the library.")
        return "job"

    class Job:
        def __reduce__(self) -> Any:
            return load, (os.getpid(),)

    read = ray.remote(lambda item: ray.get(item[0]) if is_nested else item)
    jobs: Any = concoord.Queue.remote()
    jobs.put(Job())
    with (
        patch("concoord_ray.on_ray.caller.object_refs._WAIT_FOR_GRANT_S", wait_s),
        patch("concoord_ray.client.call_replies.READ_WITHIN_S", 600),
    ):
        returned = jobs.get.remote()
        with pytest.raises(ray.exceptions.RaySystemError, match="goes back"):
            ray.get(returned, timeout=60)
        with pytest.raises(concoord.UnreadableValue, match="has gone back"):
            read.remote([returned] if is_nested else returned)
        passed = jobs.get.remote()
        assert ray.get(read.remote([passed] if is_nested else passed), timeout=60) == "job"
        with pytest.raises(ray.exceptions.RaySystemError, match="Do not repeat"):
            ray.get(passed, timeout=60)
    assert jobs.qsize() == 0
