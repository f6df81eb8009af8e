"""Spellings that people know from similar classes either work, or are refused with advice."""

from __future__ import annotations

import asyncio
import operator
import pickle
from multiprocessing.pool import ThreadPool
from typing import Any
from unittest.mock import ANY

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import objects
from concoord_ray.testing import LocalEnsemble

pytestmark = pytest.mark.usefixtures("concoord_local")


@concoord.replicated
class Evaluator(concoord.Typed):
    def apply(self, function: Any, *args: Any) -> Any:
        return function(*args)

    async def length_of(self, pending: Any) -> Any:
        return await pending.__len__.remote()

    @property
    def is_closed(self) -> bool:
        return False


@pytest.mark.parametrize("cls", [concoord.Map, concoord.Set])
def test_a_map_or_a_set_is_neither_true_nor_false(cls: Any) -> None:
    pending = cls.options(name="pending").remote()
    family = cls.options(name="family").keyed()
    for handle in pending, pickle.loads(pickle.dumps(pending)), concoord.get("pending"), family["key"]:
        with pytest.raises(TypeError, match=r"'len\(pending\)'.*'pending is not None'"):
            bool(handle)
        with pytest.raises(TypeError, match=r"'await pending.__len__.remote\(\)'.*'pending is not None'"):
            Evaluator.remote().apply(bool, handle)
        evaluator: Any = Evaluator.remote()
        assert len(handle) == evaluator.length_of(handle) == 0
    assert family
    assert Evaluator.remote().apply(bool, family)


def test_a_method_is_true_and_so_can_be_the_callback_of_a_pool() -> None:
    results: Any = concoord.Queue.remote()
    assert results.put
    assert Evaluator.remote().apply(bool, results.put)
    with ThreadPool(1) as pool:
        pool.apply_async(abs, [-1], callback=results.put).get(30)
    assert results.get_nowait() == 1


def test_a_property_is_neither_true_nor_false() -> None:
    broken = concoord.Barrier.remote(2).broken
    for getter in broken, broken.options(timeout=1), Evaluator.remote().is_closed:
        with pytest.raises(TypeError, match="is a method: call it"):
            bool(getter)
        with pytest.raises(TypeError, match="is a method: write 'await"):
            Evaluator.remote().apply(bool, getter)


@pytest.mark.parametrize(
    ("cls", "first", "second"),
    [
        (concoord.RLock, "acquire", "release"),
        (concoord.Condition, "acquire", "notify"),
        (concoord.RWLock, "acquire_read", "release_read"),
    ],
)
def test_a_notebook_learns_that_each_cell_is_a_holder_of_its_own(cls: Any, first: str, second: str) -> None:
    lock = cls.remote()

    async def cell(method: str) -> None:
        getattr(lock, method)()

    asyncio.run(cell(first))
    with pytest.raises(RuntimeError, match="each cell is a task of its own"):
        asyncio.run(cell(second))
    with ThreadPool(1) as pool, pytest.raises(RuntimeError, match=r"^cannot [^:]*$"):
        pool.apply_async(asyncio.run, [cell(second)]).get(30)


def test_a_map_in_place_of_a_name_is_refused_for_that_reason() -> None:
    pending: Any = concoord.Map.remote()
    with pytest.raises(concoord.ConfigurationError, match="name is a string"):
        concoord.inspect(pending)


def test_the_handle_of_a_users_class_is_true_whatever_its_name_and_base() -> None:
    @concoord.replicated
    class Map(objects.Map[str, int]):
        pass

    assert Map.remote()
    assert Evaluator.remote().apply(bool, Map.remote())


@pytest.mark.parametrize("compare", [operator.eq, operator.ne])
def test_a_method_is_not_compared_with_a_number(compare: Any) -> None:
    for method in concoord.Barrier.remote(2).n_waiting, concoord.CountDownLatch.remote(1).count:
        for sides in (method, 0), (0.5, method), (method, True):
            with pytest.raises(TypeError, match="is a method: call it"):
                compare(*sides)
            with pytest.raises(TypeError, match="is a method: write 'await"):
                Evaluator.remote().apply(compare, *sides)


def test_a_method_is_hashed_and_compared_with_all_else() -> None:
    def matches(latch: Any) -> list[bool]:
        others = latch.count, ANY, latch.wait, latch.count.options(timeout=1), None, "count"
        return [latch.count in {0: 0, latch.count: 1}, *(latch.count == other for other in others)]

    latch = concoord.CountDownLatch.remote(1)
    assert matches(latch) == Evaluator.remote().apply(matches, latch) == [True] * 3 + [False] * 4


def test_a_rate_limiter_refuses_the_arguments_of_a_semaphore() -> None:
    limiter: Any = concoord.RateLimiter.remote(0.001)
    for args in (True, 0.01), (False,):
        with pytest.raises(TypeError, match="first argument is the number of permits"):
            limiter.acquire(*args)
    assert limiter.acquire(timeout=5)
    assert not limiter.acquire(blocking=False)


def test_a_work_queue_takes_its_arguments_by_keyword() -> None:
    named = concoord.WorkQueue.options(name="jobs")
    family = named.keyed(max_attempts=2)
    ways: list[Any] = [concoord.WorkQueue.remote, named.keyed, lambda n: asyncio.run(named.aio(n)), family.configure]
    for create in ways:
        with pytest.raises(TypeError, match=r"max_attempts=2 .* maxsize=2 "):
            create(2)


def test_a_subclass_of_work_queue_takes_positional_arguments() -> None:
    @concoord.replicated
    class WorkQueue(objects.WorkQueue[str]):
        pass

    jobs = WorkQueue.remote(5, None, 1)
    jobs.put("only")
    assert jobs.full()


def test_a_timeout_of_none_waits(concoord_local: LocalEnsemble) -> None:
    lock = concoord.Lock.remote()
    assert lock.acquire(timeout=None)
    waiting = lock.acquire.remote(timeout=None)
    concoord_local.wait_for_waiters()
    concoord_local.advance(3600)
    lock.release()
    assert ray.get(waiting, timeout=60)


def test_every_kind_of_lock_takes_a_timeout_of_none() -> None:
    assert concoord.RLock.remote().acquire(blocking=False, timeout=None)
    assert concoord.Condition.remote().acquire(timeout=None)
    assert concoord.RWLock.remote().acquire_write(timeout=None)
    assert concoord.MultiLock(["a", "b"]).acquire(timeout=None)
    assert concoord.Election.remote().campaign(timeout=None)
