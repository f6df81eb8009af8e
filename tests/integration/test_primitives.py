"""RWLock, CountDownLatch, Queue, Semaphore, Election, Dict and AtomicReference over real Ray."""

from __future__ import annotations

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


def test_compare_and_set_succeeds_for_one_caller() -> None:
    @ray.remote
    def claim(leader: concoord.AtomicReference, who: int) -> bool:
        won: bool = leader.compare_and_set(None, who)
        return won

    leader = concoord.AtomicReference.remote()
    won = ray.get([claim.remote(leader, who) for who in range(4)], timeout=WAIT_S)
    assert won.count(True) == 1
    assert leader.get() == won.index(True)
