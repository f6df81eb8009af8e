"""Locks and semaphores over several processes, with the interface of ``threading``, and their ``with`` blocks."""

from __future__ import annotations

from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import Handle
from tests.integration.drivers import Drivers
from tests.integration.samples import Journal
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]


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


WAIT_S = 60.0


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
