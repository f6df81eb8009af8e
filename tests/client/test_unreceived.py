"""A lock or an item that no code of the process has received goes back, and one that it may have received stays."""

from __future__ import annotations

import asyncio
import contextlib
import queue

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.on_ray.caller import awaited_refs
from concoord_ray.testing import local
from tests.integration.waiting import until

pytestmark = pytest.mark.usefixtures("concoord_local")
both_ways = pytest.mark.parametrize("how", ["aio", "remote"])
#: Longer than a tick of the client, which acknowledges what was received.
TICK_S = 0.25


class Unreadable:
    def __reduce__(self):
        return int, ("no number",)


@pytest.fixture
def long_grace(monkeypatch):
    """Keep a slow machine from publishing a new ref before its ``gather`` has started."""
    monkeypatch.setattr(awaited_refs, "_NEW_FOR_S", 60.0)
    monkeypatch.setattr(awaited_refs, "_RETURNED_WITHIN_S", 60.0)


@both_ways
@pytest.mark.usefixtures("long_grace")
def test_a_gather_that_times_out_releases_what_it_has_acquired(how):
    lock, closed, clock = concoord.Lock.remote(), concoord.Semaphore.remote(0), concoord.Counter.remote()

    async def request():
        both = asyncio.gather(getattr(lock.acquire, how)(), getattr(closed.acquire, how)())
        await asyncio.sleep(TICK_S)
        await clock.increment.aio()  # This would carry an acknowledgement.
        assert await lock.locked.aio()
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(both, 0.01)

    asyncio.run(request())
    until(lambda: not lock.locked())


@both_ways
@pytest.mark.usefixtures("long_grace")
def test_a_gather_that_fails_returns_its_items_even_those_that_arrive_later(how):
    full, empty, late = (concoord.Queue.remote() for _ in range(3))
    full.put("early")

    async def request():
        with pytest.raises(queue.Empty):
            await asyncio.gather(*(getattr(get, how)() for get in (full.get, empty.get_nowait, late.get)))
        await late.put.aio("late")
        await asyncio.sleep(TICK_S)

    asyncio.run(request())
    assert (full.get_nowait(), late.get_nowait()) == ("early", "late")


@both_ways
def test_a_gather_that_returns_keeps_its_locks(how):
    locks = [concoord.Lock.remote() for _ in range(3)]

    async def request():
        calls = [getattr(lock.acquire, how)() for lock in locks]
        assert await asyncio.gather(*calls) == [True] * 3
        assert how == "aio" or ray.get(calls, timeout=20) == [True] * 3
        await asyncio.sleep(TICK_S)

    asyncio.run(request())
    assert all(lock.locked() for lock in locks)


def test_a_cancellation_between_the_end_of_a_gather_and_its_return_releases_the_lock():
    lock = concoord.Lock.remote()

    async def request():
        both = asyncio.gather(lock.acquire.aio())
        task = asyncio.current_task()
        both._children[0].add_done_callback(lambda _: task.cancel())
        with pytest.raises(asyncio.CancelledError):
            await both
        assert both.result() == [True]

    asyncio.run(request())
    assert not lock.locked()


def test_results_that_the_program_can_read_stay_after_a_cancelled_gather():
    first, second, closed = concoord.Lock.remote(), concoord.Lock.remote(), concoord.Semaphore.remote(0)
    received = []

    async def note(acquiring):
        received.append(await acquiring)

    async def request():
        task = asyncio.create_task(first.acquire.aio())
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(asyncio.gather(task, note(second.acquire.aio()), closed.acquire.aio()), TICK_S)
        received.append(task.result())

    asyncio.run(request())
    assert (received, first.locked(), second.locked()) == ([True, True], True, True)


def test_a_gather_may_contain_a_call_that_needs_another_of_its_refs():
    source, target = concoord.Queue.remote(), concoord.Queue.remote()

    async def request():
        item = source.get.remote()
        both = asyncio.gather(item, target.put.remote(item))
        await source.put.aio("job")
        return await asyncio.wait_for(both, 20)

    assert asyncio.run(request()) == ["job", None]


async def awaited(method):
    return await method.remote()


@pytest.mark.parametrize(
    "call",
    [lambda m: m(), lambda m: asyncio.run(m.aio()), lambda m: ray.get(m.remote()), lambda m: asyncio.run(awaited(m))],
)
def test_an_unreadable_item_goes_back_until_it_is_discarded(call):
    jobs = concoord.Queue.remote()
    jobs.put_many([Unreadable(), "next"])
    for _ in range(2):
        with pytest.raises(concoord.UnreadableValue, match=r"no number.*goes back"):
            call(jobs.get)
        assert jobs.qsize() == 2
    ray.wait([jobs.get_nowait.remote()])
    assert jobs.get() == "next"


@both_ways
def test_a_gather_may_take_more_than_the_reply_cache_holds(how):
    with local(max_unacknowledged_bytes=100_000, quorum_timeout_s=2):
        jobs = concoord.Queue.remote()

        async def produce():
            for _ in range(8):
                await jobs.put.aio(bytes(20_000))
                await asyncio.sleep(TICK_S / 2)

        async def consume():
            items = asyncio.gather(*(getattr(jobs.get, how)() for _ in range(8)))
            await produce()
            return await items

        assert asyncio.run(consume()) == [bytes(20_000)] * 8
