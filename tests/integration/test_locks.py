"""Locks and semaphores over several processes, with the interface of ``threading``, and their ``with`` blocks."""

from __future__ import annotations

import asyncio
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import Handle
from tests.integration.drivers import Drivers
from tests.integration.samples import Journal
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]


def test_with_a_lock_gives_a_fencing_token_that_grows() -> None:
    tokens = []
    for _ in range(3):
        with concoord.Lock.options(name="ledger", get_if_exists=True).remote() as token:
            assert concoord.get("ledger").locked()
            tokens.append(token)
    assert not concoord.get("ledger").locked()
    assert all(type(token) is int and token > 0 for token in tokens)
    assert tokens == sorted(set(tokens))


def test_async_with_acquires_and_releases_a_lock() -> None:
    async def main() -> None:
        lock = concoord.Lock.remote()
        async with lock as token:
            assert isinstance(token, int)
            assert await lock.locked.aio()
        assert not await lock.locked.aio()

    asyncio.run(main())


def test_a_with_block_that_raises_releases_the_lock() -> None:
    lock = concoord.Lock.remote()
    with pytest.raises(ZeroDivisionError), lock:
        raise ZeroDivisionError
    assert not lock.locked()


def test_tokens_grow_over_all_locks_of_an_ensemble() -> None:
    first, second = concoord.Lock.remote(), concoord.Lock.remote()
    with first as earlier, second as later:
        assert earlier < later
    concoord.delete(first)
    with concoord.Lock.remote() as latest:
        assert later < latest


def test_an_object_without_acquire_is_no_context_manager() -> None:
    with pytest.raises(TypeError, match="context manager"), Journal.remote():
        pass


@pytest.mark.promise
def test_a_lock_excludes_tasks_of_other_processes() -> None:
    @ray.remote
    def critical(lock: concoord.Lock, journal: Handle[Any], worker: int) -> None:
        for _ in range(5):
            with lock:
                journal.add(("enter", worker))
                journal.add(("leave", worker))

    lock, journal = concoord.Lock.remote(), Journal.remote()
    ray.get([critical.remote(lock, journal, worker) for worker in range(4)], timeout=90)
    entries = journal.all()
    assert len(entries) == 40
    for enter, leave in zip(entries[::2], entries[1::2], strict=True):
        assert (enter[0], leave[0]) == ("enter", "leave")
        assert enter[1] == leave[1]


def test_threads_of_one_process_exclude_each_other() -> None:
    lock = concoord.Lock.remote()
    inside, most = 0, 0
    guard = threading.Lock()

    def work(_: int) -> None:
        nonlocal inside, most
        with lock:
            with guard:
                inside += 1
                most = max(most, inside)
            with guard:
                inside -= 1

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(40)))
    assert most == 1


def test_a_semaphore_grants_permits_in_order_of_arrival() -> None:
    semaphore, journal = concoord.Semaphore.remote(0), Journal.remote()
    refs = [semaphore.acquire.remote() for _ in range(10)]
    assert ray.wait(refs, timeout=0.3)[0] == []
    for n in range(10):
        semaphore.release()
        assert ray.get(refs[n], timeout=30) is True
        assert n == 9 or ray.wait(refs[n + 1 :], timeout=0)[0] == []
        journal.add(n)
    assert journal.all() == list(range(10))


def test_invalid_lock_and_semaphore_calls_raise_as_in_threading() -> None:
    with pytest.raises(RuntimeError, match="release unlocked lock"):
        concoord.Lock.remote().release()
    with pytest.raises(ValueError, match="one or more"):
        concoord.Semaphore.remote(1).release(0)
    with pytest.raises(ValueError, match=">= 0"):
        concoord.Semaphore.remote(-1)


def test_a_stale_token_releases_nothing() -> None:
    lock = concoord.Lock.remote()
    old = lock.acquire_fenced()
    lock.release(token=old)
    new = lock.acquire_fenced()
    with pytest.raises(RuntimeError, match="stale"):
        lock.release(token=old)
    assert lock.locked()
    lock.release(token=new)


def test_an_acquire_interrupted_by_ctrl_c_leaves_the_queue() -> None:
    """A permit that is released later goes to the next caller."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A shell's background jobs ignore it.
    semaphore = concoord.Semaphore.remote(0)
    main = threading.main_thread().ident
    assert main is not None
    timer = threading.Timer(0.5, signal.pthread_kill, (main, signal.SIGINT))
    timer.start()
    with pytest.raises(KeyboardInterrupt):
        semaphore.acquire()
    timer.join(30)
    semaphore.release()
    assert semaphore.acquire(timeout=30) is True


def test_a_with_block_can_be_left_by_another_thread() -> None:
    lock = concoord.Lock.remote()
    lock.__enter__()
    leaving = threading.Thread(target=lock.__exit__, args=(None, None, None))
    leaving.start()
    leaving.join(30)
    assert not lock.locked()
    with pytest.raises(RuntimeError, match="not entered"):
        lock.__exit__(None, None, None)


WAIT_S = 60.0


def test_a_write_block_waits_for_a_read_block() -> None:
    @ray.remote
    def write(lock: concoord.RWLock, log: concoord.Queue) -> None:
        with lock.write(name="a writer"):
            log.put("written")

    lock, log = concoord.RWLock.remote(), concoord.Queue.remote()
    with lock.read():
        writer = write.remote(lock, log)
        until(lambda: [each.name for each in lock.inspect().waiting] == ["a writer"])
        assert log.qsize() == 0
    ray.get(writer, timeout=WAIT_S)
    assert lock.inspect().holders == ()


def test_several_locks_are_taken_in_any_order_without_a_deadlock() -> None:
    @ray.remote
    def move(names: list[str], rounds: int) -> list[int]:
        tokens = []
        for _ in range(rounds):
            with concoord.MultiLock(names) as token:
                tokens.append(token)
        return tokens

    @ray.remote
    def nest(first: concoord.Lock, second: concoord.Lock, rounds: int) -> None:
        for _ in range(rounds):
            with first, second:
                pass

    one, two = (concoord.Lock.options(name=name, get_if_exists=True).remote() for name in ("one", "two"))
    work = [move.remote(names, 50) for names in (["one", "two"], ["two", "one"])]
    nest_work = nest.remote(two, one, 50)
    tokens = ray.get(work, timeout=WAIT_S)
    ray.get(nest_work, timeout=WAIT_S)
    assert len({*tokens[0], *tokens[1]}) == 100
    both = concoord.MultiLock([one, two])
    assert both.acquire() is True
    assert ray.get(one.acquire.remote(blocking=False), timeout=WAIT_S) is False
    both.release()
    assert not one.locked()
    assert not two.locked()
    with two:
        assert ray.get(both.acquire_fenced.remote(timeout=0.05), timeout=WAIT_S) == 0
        assert not one.locked()


def test_a_lock_lingers_after_its_process_for_a_successor(drivers: Drivers) -> None:
    script = """
        import time
        with concoord.get("nightly").holding(name="build", linger=600) as token:
            print(token, flush=True)
            time.sleep(600)
        """
    lock = concoord.Lock.options(name="nightly").remote()
    first = drivers.start(script)
    token = int(first.line())
    first.kill()
    until(lambda: lock.inspect().holders[0].process == "a process that has ended")
    with pytest.raises(concoord.CallTimeout), lock.holding(timeout=0.2, name="another"):
        raise AssertionError("the lock lingers, so it cannot be acquired")
    assert int(drivers.start(script).line()) > token
    lock.force_release()
