"""Callers that share a thread do not share an ``RLock``."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

import concoord_ray as concoord
from concoord_ray.client.caller_names import current_owner

pytestmark = pytest.mark.usefixtures("concoord_local")


def test_requests_do_not_share_the_lock_of_a_plain_fastapi_dependency():
    concurrency = pytest.importorskip("fastapi.concurrency")
    lock = concoord.RLock.remote()
    dependency = contextlib.contextmanager(lambda: (yield from holding()))

    def holding():
        with lock:
            yield

    def try_lock():
        is_acquired = lock.acquire(blocking=False)
        if is_acquired:
            lock.release()
        return is_acquired

    async def request():
        async with concurrency.contextmanager_in_threadpool(dependency()):
            own = await concurrency.run_in_threadpool(try_lock)
            return own, await asyncio.create_task(concurrency.run_in_threadpool(try_lock))

    assert asyncio.run(request()) == (True, False)
    assert not lock.locked()


def test_tasks_that_are_written_in_python_are_told_apart():
    """nest_asyncio makes all tasks so."""

    async def name():
        return current_owner()

    async def names():
        return await asyncio.gather(*(asyncio.tasks._PyTask(name()) for _ in range(2)))

    assert len(set(asyncio.run(names()))) == 2
