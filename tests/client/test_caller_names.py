"""Callers that share a thread do not share an ``RLock``."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading

import pytest

import concoord_ray as concoord
from concoord_ray.client.caller_names import current_owner

pytestmark = pytest.mark.usefixtures("concoord_local")


def test_requests_do_not_share_the_lock_of_a_plain_fastapi_dependency():
    """FastAPI runs each half of such a dependency as a job of anyio."""
    to_thread = pytest.importorskip("anyio.to_thread")
    lock = concoord.RLock.remote()

    def holding():
        with lock:
            yield

    def try_lock():
        is_acquired = lock.acquire(blocking=False)
        if is_acquired:
            lock.release()
        return is_acquired

    async def request():
        dependency = holding()
        await to_thread.run_sync(next, dependency)
        own = await to_thread.run_sync(try_lock)
        other = await asyncio.create_task(to_thread.run_sync(try_lock))
        await to_thread.run_sync(next, dependency, None)
        return own, other

    assert asyncio.run(request()) == (True, False)
    assert not lock.locked()


def test_tasks_that_are_written_in_python_are_told_apart():
    """nest_asyncio makes all tasks so."""

    async def name():
        return current_owner()

    async def names():
        return await asyncio.gather(*(asyncio.tasks._PyTask(name()) for _ in range(2)))

    assert len(set(asyncio.run(names()))) == 2


@pytest.mark.parametrize("is_in_block", [False, True])
def test_a_job_whose_task_has_stopped_waiting_keeps_its_lock_to_itself(is_in_block):
    to_thread = pytest.importorskip("anyio.to_thread")
    lock = concoord.RLock.remote()
    has_acquired, may_go_on, results = threading.Event(), threading.Event(), queue.SimpleQueue()

    def try_lock():
        is_acquired = lock.acquire(blocking=False)
        if is_acquired:
            lock.release()
        return is_acquired

    def slow_job():
        with contextlib.ExitStack() as stack:
            stack.callback(results.put, "ended")
            if is_in_block:
                stack.enter_context(lock)
            else:
                lock.acquire()
                stack.callback(lock.release)
            has_acquired.set()
            may_go_on.wait(20)
            results.put(try_lock())

    async def cancel_when_acquired(task):
        await asyncio.to_thread(has_acquired.wait, 20)
        task.cancel()

    async def request():
        timeout = asyncio.create_task(cancel_when_acquired(asyncio.current_task()))
        with pytest.raises(asyncio.CancelledError):
            await to_thread.run_sync(slow_job, abandon_on_cancel=True)
        await timeout
        retry = await to_thread.run_sync(try_lock)
        may_go_on.set()
        return retry, results.get(timeout=20), results.get(timeout=20)

    assert asyncio.run(request()) == (False, True, "ended")
    assert not lock.locked()


def test_a_cancelled_request_releases_the_lock_of_its_dependency():
    to_thread = pytest.importorskip("anyio.to_thread")
    lock = concoord.RLock.remote()
    may_go_on = threading.Event()

    def holding():
        with lock:
            yield

    def endpoint():
        with lock:
            pass
        may_go_on.wait(20)

    async def request():
        dependency = holding()
        await to_thread.run_sync(next, dependency)
        asyncio.get_running_loop().call_later(0.2, asyncio.current_task().cancel)
        with pytest.raises(asyncio.CancelledError):
            await to_thread.run_sync(endpoint, abandon_on_cancel=True)
        await to_thread.run_sync(next, dependency, None)
        may_go_on.set()

    asyncio.run(request())
    assert not lock.locked()
