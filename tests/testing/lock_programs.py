"""Everyday programs in which a lock has to stay a lock. They are among the ``PROGRAMS`` of ``programs.py``."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import random
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import ray

import concoord_ray as concoord
from tests.testing.programs import LONG_S, PROGRAMS, SHORT_S, gives, outcome

__all__ = ["PROGRAMS"]


class Ledger:
    def __init__(self, lock: Any) -> None:
        self.lock = lock
        self.total = 0

    def add(self, n: int) -> int:
        self.lock.acquire()
        self.total += n
        self.lock.release()
        return self.total

    async def add_later(self) -> None:
        await self.lock.acquire()

    def read(self) -> int:
        return self.total


@gives(["TypeError", "TypeError", 0, False, "TypeError", 0, True])
def a_method_cannot_block_on_a_handle() -> list[Any]:
    lock = concoord.Lock.remote()
    ledger = concoord.replicated(Ledger).remote(lock)
    seen = [outcome(ledger.add, 1), outcome(ledger.add_later), ledger.read(), lock.locked()]
    with lock:
        return [*seen, outcome(ledger.add, 1), ledger.read(), lock.locked()]


async def until_waiting(primitive: Any, count: int) -> None:
    until_s = time.monotonic() + LONG_S
    while len((await primitive.inspect.aio()).waiting) != count:
        assert time.monotonic() < until_s
        await asyncio.sleep(0.001)


async def error_of(awaitable: Any) -> str:
    """Return "cancelled" for Ray's error, or else the result."""
    try:
        return repr(await awaitable)
    except ray.exceptions.TaskCancelledError:
        return "cancelled"


@gives((2, 0))
def clients_that_hang_up_lose_no_permit() -> tuple[int, int]:
    semaphore = concoord.Semaphore.remote(2)

    async def request() -> None:
        await semaphore.acquire.remote()
        try:
            await asyncio.sleep(0.001)
        finally:
            await semaphore.release.remote()

    async def client(patience_s: float) -> None:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(request(), patience_s)

    async def main() -> None:
        draw = random.Random(0)
        for _ in range(15):
            await asyncio.gather(*(client(draw.uniform(0, SHORT_S)) for _ in range(8)))

    asyncio.run(main())
    return semaphore.value(), len(semaphore.inspect().waiting)


@gives(["cancelled", "cancelled", True, 0])
def a_cancelled_await_cancels_the_call_for_every_reader() -> list[Any]:
    lock = concoord.Lock.remote()
    items: Any = concoord.Queue.remote()
    lock.acquire()

    async def main() -> list[Any]:
        ref = lock.acquire.remote()
        other_task = asyncio.ensure_future(error_of(ref))
        given_the_ref = items.put.remote(ref)
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(ref, SHORT_S)
        await lock.release.aio()
        errors = [await other_task, await error_of(given_the_ref)]
        return [*errors, await asyncio.to_thread(is_cancelled, ref)]

    def is_cancelled(ref: Any) -> bool:
        try:
            return not ray.get(ref, timeout=LONG_S)
        except ray.exceptions.TaskCancelledError:
            return not lock.locked()

    return [*asyncio.run(main()), items.qsize()]


@gives([True, "job"])
def a_grant_that_has_arrived_is_undone_if_its_task_has_not_woken_up() -> list[Any]:
    items: Any = concoord.Queue.remote()

    async def main() -> bool:
        taking = asyncio.ensure_future(items.get.remote())
        await until_waiting(items, 1)
        items.put("job")  # This blocks the loop until the item is taken.
        items.qsize()
        taking.cancel()
        await asyncio.wait([taking])
        return bool(taking.cancelled())

    return [asyncio.run(main()), items.get(timeout=LONG_S)]


@gives("job")
def a_task_that_is_cancelled_before_it_has_begun_to_await_takes_nothing() -> Any:
    items: Any = concoord.Queue.remote()

    async def main() -> None:
        gathering = asyncio.gather(items.get.remote())
        items.put("job")  # The loop is busy, and the item arrives meanwhile.
        time.sleep(SHORT_S)  # noqa: ASYNC251
        gathering.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await gathering

    asyncio.run(main())
    return items.get(timeout=LONG_S)


@gives([True, True, True])
def a_grant_that_one_task_has_seen_stays_if_another_is_cancelled() -> list[Any]:
    lock = concoord.Lock.remote()
    lock.acquire()

    async def main() -> list[Any]:
        ref = lock.acquire.remote()

        async def first() -> Any:
            granted = await ref
            second.cancel()
            return granted

        taking = asyncio.ensure_future(first())
        await asyncio.sleep(0)
        second = asyncio.ensure_future(ref)
        await until_waiting(lock, 1)
        await lock.release.aio()
        return [await taking, await asyncio.to_thread(ray.get, ref)]

    return [*asyncio.run(main()), lock.locked()]


@gives(True)
def a_shielded_ref_can_be_polled() -> Any:
    semaphore = concoord.Semaphore.remote(0)

    async def main() -> Any:
        ref = semaphore.acquire.remote()
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(asyncio.shield(ref), SHORT_S)
        await semaphore.release.aio()
        return await ref

    return asyncio.run(main())


@gives([True, True, False])
def a_condition_has_its_lock_again_after_a_cancelled_wait() -> list[bool]:
    condition = concoord.Condition.remote()

    async def main() -> list[bool]:
        seen = []
        async with condition, condition:
            for wait in (condition.wait.aio, lambda: condition.wait_for.aio(lambda: False)):
                with contextlib.suppress(asyncio.TimeoutError):
                    await asyncio.wait_for(wait(), SHORT_S)
                seen.append([holder.depth for holder in (await condition.inspect.aio()).holders] == [2])
        return seen

    return [*asyncio.run(main()), condition.locked()]


@gives([False, True, True])
def a_cancelled_wait_waits_for_its_lock_and_passes_its_notification_on() -> list[bool]:
    condition = concoord.Condition.remote()

    async def wait() -> bool:
        async with condition:
            return await condition.wait.aio()

    @contextlib.asynccontextmanager
    async def two_waiters() -> AsyncIterator[list[asyncio.Task[bool]]]:
        tasks = []
        for count in (1, 2):
            tasks.append(asyncio.ensure_future(wait()))
            await until_waiting(condition, count)
        yield tasks

    async def main() -> list[bool]:
        async with two_waiters() as (first, second), condition:
            await condition.notify.aio()
            for _ in range(2):
                first.cancel()
                await asyncio.sleep(SHORT_S)
            has_ended_early = first.done()
        is_notified = await asyncio.wait_for(second, LONG_S)
        await asyncio.wait([first])
        return [has_ended_early, first.cancelled(), is_notified]

    return asyncio.run(main())


@gives([3, "RuntimeError", 0])
def one_thread_of_a_pool_reads_for_several_requests() -> list[Any]:
    """FastAPI runs each half of a dependency in any thread of its pool, with a copy of the request's context."""
    rw = concoord.RWLock.remote()

    @contextlib.contextmanager
    def dependency() -> Iterator[None]:
        with rw.read():
            yield

    def nested() -> None:
        with rw.read(), rw.read():
            pass

    with ThreadPoolExecutor(1) as pool:
        requests = [dependency() for _ in range(3)]
        for request in requests:
            pool.submit(contextvars.copy_context().run, request.__enter__).result(LONG_S)
        seen = [len(rw.inspect().holders), pool.submit(outcome, nested).result(LONG_S)]
        requests[1].__exit__(None, None, None)
        for request in requests[::2]:
            pool.submit(request.__exit__, None, None, None).result(LONG_S)
    return [*seen, len(rw.inspect().holders)]
