"""RWLock, CountDownLatch, Queue, Semaphore, Election, Dict and AtomicReference over real Ray."""

from __future__ import annotations

import asyncio
import itertools
import queue

import pytest
import ray

import concoord_ray as concoord
from tests.integration.drivers import Drivers
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]
WAIT_S = 60.0


def test_a_writer_waits_for_a_reader() -> None:
    @ray.remote
    def write(lock: concoord.RWLock) -> bool:
        taken: bool = lock.acquire_write()
        lock.release_write()
        return taken

    lock = concoord.RWLock.remote()
    assert lock.acquire_read()
    writer = write.remote(lock)
    until(lambda: len(lock.inspect().waiting) == 1)
    with pytest.raises(RuntimeError, match="release_read comes before acquire_write"):
        lock.acquire_write()
    lock.release_read()
    assert ray.get(writer, timeout=WAIT_S) is True
    with pytest.raises(RuntimeError, match="does not hold"):
        lock.release_write()


def test_a_latch_waits_for_tasks_of_other_processes() -> None:
    @ray.remote
    def work(latch: concoord.CountDownLatch) -> None:
        latch.count_down()

    latch = concoord.CountDownLatch.remote(3)
    opened = latch.wait.remote()
    ray.get([work.remote(latch) for _ in range(3)], timeout=WAIT_S)
    assert ray.get(opened, timeout=WAIT_S) is True
    assert latch.count() == 0


def test_a_queue_gives_each_item_to_one_consumer() -> None:
    @ray.remote
    def consume(jobs: concoord.Queue, count: int) -> list[int]:
        return [jobs.get(timeout=WAIT_S) for _ in range(count)]

    jobs = concoord.Queue.remote(5)
    taken = [consume.remote(jobs, 20) for _ in range(3)]
    for item in range(60):
        jobs.put(item, timeout=WAIT_S)
    assert sorted(itertools.chain(*ray.get(taken, timeout=WAIT_S))) == list(range(60))
    with pytest.raises(queue.Empty):
        jobs.get_nowait()
    with pytest.raises(queue.Empty):
        ray.get(jobs.get.remote(timeout=0.05), timeout=WAIT_S)
    for item in range(5):
        jobs.put_nowait(item)
    with pytest.raises(queue.Full):
        jobs.put(6, timeout=0.05)
    assert (jobs.qsize(), jobs.full(), jobs.empty()) == (5, True, False)


def test_a_holders_only_semaphore_refuses_releases_by_others() -> None:
    @ray.remote
    def release(permits: concoord.Semaphore) -> None:
        permits.release()

    permits = concoord.Semaphore.remote(2, holders_only=True)
    assert permits.acquire(n=2)
    assert permits.locked()
    with pytest.raises(RuntimeError, match="does not hold"):
        ray.get(release.remote(permits), timeout=WAIT_S)
    waiting = permits.acquire.remote(n=3)
    permits.resize(3)
    permits.release(2)
    assert ray.get(waiting, timeout=WAIT_S) is True
    assert permits.value() == 0


def test_an_election_passes_to_the_next_candidate_when_its_leader_dies(drivers: Drivers) -> None:
    election = concoord.Election.options(name="scheduler", get_if_exists=True).remote()
    first = drivers.start(
        """
        import time
        print(concoord.get("scheduler").campaign(), flush=True)
        time.sleep(600)
        """
    )
    earlier = int(first.line())
    mine = election.campaign.remote()
    until(lambda: len(election.candidates()) == 1)
    first.kill()
    token = ray.get(mine, timeout=WAIT_S)
    assert token > earlier
    leader = election.leader()
    assert leader is not None
    assert leader.token == token
    election.resign(token)
    assert election.leader() is None


def test_barrier_broken_is_a_method_without_a_truth_value() -> None:
    barrier = concoord.Barrier.remote(2)
    with pytest.raises(TypeError, match="is a method: call it"):
        bool(barrier.broken)
    assert barrier.broken() is False


def test_a_dict_entry_expires_without_further_writes() -> None:
    owners = concoord.Dict.remote({"b": 2})
    assert owners.put_if_absent("a", 1, ttl=0.5) is None
    until(lambda: owners.get("a") is None)
    assert owners.items() == [("b", 2)]


def test_a_waiting_watcher_gets_every_change_of_a_burst() -> None:
    async def follow(changes: concoord.Watch[int, int]) -> list[int]:
        return [(await anext(changes)).key for _ in range(5000)]

    async def burst() -> list[int]:
        table = await concoord.Map.aio()
        reader = asyncio.create_task(follow(await table.watch.aio()))
        await asyncio.gather(*(table.set.aio(n, n) for n in range(5000)))
        return await reader

    assert asyncio.run(asyncio.wait_for(burst(), WAIT_S)) == list(range(5000))


def test_a_hung_task_loses_its_permit_and_a_paused_limiter_resumes() -> None:
    @ray.remote
    def hang(permits: concoord.Semaphore, limiter: concoord.RateLimiter) -> None:
        with permits.holding(ttl=0.5):
            limiter.acquire()
            assert permits.lost()

    permits, limiter = concoord.Semaphore.remote(), concoord.RateLimiter.remote(rate=1)
    limiter.set_rate(0)
    hung = hang.remote(permits, limiter)
    until(lambda: limiter.inspect().waiting)
    assert permits.acquire(timeout=WAIT_S)
    limiter.set_rate(1)
    with pytest.raises(RuntimeError, match="too late"):
        ray.get(hung, timeout=WAIT_S)
    assert permits.value() == 0


def test_compare_and_set_succeeds_for_one_caller() -> None:
    @ray.remote
    def claim(leader: concoord.AtomicReference, who: int) -> bool:
        won: bool = leader.compare_and_set(None, who)
        return won

    leader = concoord.AtomicReference.remote()
    won = ray.get([claim.remote(leader, who) for who in range(4)], timeout=WAIT_S)
    assert won.count(True) == 1
    assert leader.get() == won.index(True)
