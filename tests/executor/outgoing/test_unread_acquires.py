"""An object gives back the grants that it never reads, and keeps the others."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

import concoord_ray as concoord
from concoord_ray.testing import local


@concoord.replicated
class Worker:
    async def first(self, queues, works_s=0):
        done, _ = await asyncio.wait([queue.get.remote() for queue in queues], return_when=asyncio.FIRST_COMPLETED)
        if works_s:
            await asyncio.sleep(works_s)
        return await done.pop()

    async def first_future(self, queues, then):
        futures = [asyncio.ensure_future(queue.get.remote()) for queue in queues]
        await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.sleep(1)
        if then == "await":
            await futures[1]
        elif then == "gather":
            await asyncio.gather(*futures)
        else:
            getattr(futures[1], then)()
        return futures[0].result()

    async def each(self, queues):
        pending, items = {queue.get.remote() for queue in queues}, []
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            items += [ref.result() for ref in done]
            await asyncio.sleep(1)
        return sorted(items)

    async def poll(self, queue):
        await asyncio.wait([queue.get.remote()], timeout=1)

    async def gather(self, first, second, how):
        with contextlib.suppress(asyncio.TimeoutError):
            both = asyncio.gather(getattr(first.acquire, how)(), getattr(second.acquire, how)())
            return await asyncio.wait_for(both, 1)

    def prefetch(self, queue):
        self.next = queue.get.remote()

    def prefetch_future(self, queue):
        self.next = asyncio.ensure_future(queue.get.remote())

    @concoord.readonly
    def read_prefetched(self):
        return self.next.result()

    async def take_prefetched(self):
        return await vars(self).pop("next")

    def forget_prefetched(self):
        del self.next

    def discard(self, queue):
        queue.get_nowait.remote()
        queue.get.remote(block=False)

    def replace_oldest(self, queue, item):
        queue.get.remote()
        queue.put.remote(item)

    async def replace_oldest_later(self, queue, item):
        await asyncio.sleep(1)
        queue.get.options(timeout=60).remote(timeout=5)
        await queue.put.remote(item)

    def lock_unawaited(self, lock):
        lock.acquire.remote()

    async def why_unreadable(self, queue):
        try:
            return await queue.get.remote()
        except concoord.UnreadableValue as error:
            return str(error)


class Unreadable:
    def __reduce__(self):
        return int, ("no number",)


@pytest.fixture(params=[False, True], ids=["running", "restarted"])
def ensemble(request):
    with local(restart_every_call=request.param) as started:
        yield started


def queues_with(*contents):
    queues = [concoord.Queue.remote() for _ in contents]
    for queue, items in zip(queues, contents, strict=True):
        queue.put_many(items)
    return queues


def test_the_dropped_get_of_another_queue_stops_waiting(ensemble):
    urgent, routine = queues_with([], ["sweep"])
    worker = Worker.remote()
    assert worker.first([urgent, routine]) == "sweep"
    ensemble.advance(1)
    assert not urgent.inspect().waiting
    urgent.put("fire")
    ensemble.advance(1)
    assert (urgent.qsize(), routine.qsize()) == (1, 0)


@pytest.mark.parametrize("works_s", [0, 5])
def test_an_item_that_arrives_after_the_wait_goes_back_in_its_place(ensemble, works_s):
    first, second = queues_with(["a"], ["b", "c"])
    worker = Worker.remote()
    assert worker.first([first, second], works_s) == "a"
    ensemble.advance(1)
    assert (first.qsize(), second.get_many(5)) == (0, ["b", "c"])


@pytest.mark.parametrize("then", ["cancel", "await", "gather", "done", "result", "exception"])
def test_a_future_keeps_its_item_only_if_some_code_looks_at_it(ensemble, then):
    first, second = queues_with(["a"], ["b"])
    worker = Worker.remote()
    assert worker.first_future([first, second], then) == "a"
    ensemble.advance(1)
    assert (first.qsize(), second.qsize()) == (0, then == "cancel")


def test_refs_that_are_kept_and_read_later_keep_their_items(ensemble):
    queues = queues_with(["a"], ["b"], ["c"])
    worker = Worker.remote()
    assert worker.each(queues) == ["a", "b", "c"]
    concoord.delete(worker)
    ensemble.advance(1)
    assert [queue.qsize() for queue in queues] == [0, 0, 0]


def test_a_get_that_is_dropped_after_a_timeout_stops_waiting(ensemble):
    (queue,), worker = queues_with([]), Worker.remote()
    worker.poll(queue)
    ensemble.advance(1)
    assert not queue.inspect().waiting


@pytest.mark.parametrize("how", ["remote", "aio"])
@pytest.mark.parametrize("permits", [0, 1])
def test_a_gather_keeps_its_locks_only_if_it_returns(ensemble, how, permits):
    lock, semaphore, worker = concoord.Lock.remote(), concoord.Semaphore.remote(permits), Worker.remote()
    assert worker.gather(lock, semaphore, how) == ([True, True] if permits else None)
    ensemble.advance(1)
    assert lock.locked() == bool(permits)


@pytest.mark.parametrize("is_read", [False, True])
def test_a_stored_ref_holds_its_item_until_it_is_read_or_dropped(ensemble, is_read):
    (queue,), worker = queues_with(["a"]), Worker.remote()
    worker.prefetch(queue)
    ensemble.advance(60)
    assert queue.qsize() == 0
    assert worker.take_prefetched() == "a" if is_read else worker.forget_prefetched() is None
    ensemble.advance(1)
    assert queue.qsize() == (not is_read)


def test_a_stored_future_keeps_the_item_that_a_read_has_returned(ensemble):
    (queue,), worker = queues_with(["a"]), Worker.remote()
    worker.prefetch_future(queue)
    ensemble.advance(1)
    assert worker.read_prefetched() == "a"
    worker.forget_prefetched()
    ensemble.advance(1)
    assert queue.qsize() == 0


def test_calls_that_are_made_for_their_effect_keep_it(ensemble):
    (queue,), lock, worker = queues_with([1, 2, 3]), concoord.Lock.remote(), Worker.remote()
    worker.discard(queue)
    worker.lock_unawaited(lock)
    ensemble.advance(1)
    assert (queue.qsize(), lock.locked()) == (1, True)


@pytest.mark.parametrize("method", ["replace_oldest", "replace_oldest_later"])
def test_a_get_that_is_a_statement_of_its_own_discards_an_item(ensemble, method):
    (queue,), worker = queues_with([1, 2]), Worker.remote()
    getattr(worker, method)(queue, 3)
    ensemble.advance(1)
    assert queue.get_many(5) == [2, 3]


def test_an_unreadable_item_goes_back(ensemble):
    (queue,), worker = queues_with([Unreadable()]), Worker.remote()
    assert "go back there" in worker.why_unreadable(queue)
    ensemble.advance(1)
    assert queue.qsize() == 1
