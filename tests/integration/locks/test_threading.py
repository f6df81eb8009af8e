"""The threading family over real Ray, by ``.remote()`` and directly: as Python's ``threading`` documents it."""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.client.caller_names import current_owner
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]

#: Starts a call that may wait, and returns its future.
Begin = Callable[..., "Future[Any]"]
WAIT_S = 30.0


def of_caller(method: Any) -> Any:
    """Return a method whose calls count as those of the present thread, on whichever thread they are made."""
    caller, base = current_owner(), type(method)

    def command(self: Any, client: Any, args: Any, kwargs: Any, used: Any = None, _owner: Any = None) -> Any:
        return base._command(self, client, args, kwargs, used, owner=caller)

    return type("Mine", (base,), {"_command": command})(method._handle, method._name, method._flags, method._timeout_s)


@pytest.fixture(params=["remote", "direct", "aio"])
def begin(request: pytest.FixtureRequest) -> Iterator[Begin]:
    """Calls by one of the three paths, in the name of the caller."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    with ThreadPoolExecutor(16) as pool:

        def call(method: Any, *args: Any, **kwargs: Any) -> Future[Any]:
            mine = of_caller(method)
            if request.param == "remote":
                future: Future[Any] = mine.remote(*args, **kwargs).future()
                return future
            if request.param == "aio":
                return asyncio.run_coroutine_threadsafe(mine.aio(*args, **kwargs), loop)
            return pool.submit(contextvars.copy_context().run, mine, *args, **kwargs)

        yield call
        loop.call_soon_threadsafe(loop.stop)
    thread.join(WAIT_S)
    loop.close()


def waiters(handle: Any) -> int:
    return len(handle.inspect().waiting)


def test_a_timeout_bounds_the_waiting_not_the_round_trip(begin: Begin) -> None:
    semaphore = concoord.Semaphore.remote(1)
    assert begin(semaphore.acquire, timeout=0.005).result(WAIT_S) is True
    semaphore.release()
    assert begin(semaphore.acquire, timeout=1e-9).result(WAIT_S) is True


def test_notify_wakes_a_waiter_of_a_condition(begin: Begin) -> None:
    condition = concoord.Condition.remote()
    condition.acquire()
    woken = begin(condition.wait)
    until(lambda: waiters(condition) == 1)
    with ThreadPoolExecutor(1) as other:

        def notify() -> None:
            with condition:
                condition.notify()

        other.submit(notify).result(WAIT_S)
    assert woken.result(WAIT_S) is True
    condition.release()
    with pytest.raises(RuntimeError, match="un-acquired"):
        begin(condition.wait).result(WAIT_S)
    with pytest.raises(RuntimeError, match="un-acquired"):
        begin(condition.notify_all).result(WAIT_S)


async def test_wait_for_works_in_coroutines() -> None:
    condition, items = concoord.Condition.remote(), []

    async def produce() -> None:
        while not (await condition.inspect.aio()).waiting:  # noqa: ASYNC110 (no event tells)
            await asyncio.sleep(0.01)
        async with condition:
            items.append("a")
            await condition.notify_all.aio()

    producing = asyncio.create_task(produce())
    async with condition:
        assert await asyncio.wait_for(condition.wait_for.aio(lambda: items), WAIT_S) == ["a"]
        assert await asyncio.wait_for(condition.wait.aio(timeout=0.01), WAIT_S) is False
    await producing


def test_lost_returns_false_after_a_release_and_true_after_a_forced_one(begin: Begin) -> None:
    lock = concoord.Lock.remote()
    lock.acquire()
    news = begin(lock.lost)
    until(lambda: lock.inspect().awaiting_loss)
    lock.release()
    assert news.result(WAIT_S) is False
    token = lock.acquire_fenced()
    news = begin(lock.lost, token)
    until(lambda: lock.inspect().awaiting_loss)
    assert lock.force_release() is True
    assert news.result(WAIT_S) is True
    with pytest.raises(concoord.GrantLost, match="force_release"):
        ray.get(lock.release.remote(), timeout=WAIT_S)
    with pytest.raises(RuntimeError, match="not held"):
        begin(lock.lost).result(WAIT_S)


class Buffer:
    """A bounded buffer."""

    def __init__(self, capacity: int) -> None:
        self.items: list[Any] = []
        self.capacity = capacity
        self.changed = asyncio.Condition()

    async def put(self, item: Any) -> None:
        async with self.changed:
            await self.changed.wait_for(lambda: len(self.items) < self.capacity)
            self.items.append(item)
            self.changed.notify_all()

    @concoord.acquires
    async def take(self) -> Any:
        async with self.changed:
            await self.changed.wait_for(lambda: self.items)
            self.changed.notify_all()
            return self.items.pop(0)


Buffers = concoord.replicated(Buffer)


def test_an_async_method_waits_for_its_condition(begin: Begin) -> None:
    buffer = Buffers.remote(2)
    first = begin(buffer.take)
    puts = [begin(buffer.put, n) for n in range(4)]
    assert first.result(WAIT_S) in range(4)
    rest = [begin(buffer.take).result(WAIT_S) for _ in range(3)]
    assert sorted([first.result(), *rest]) == [0, 1, 2, 3]
    assert [each.result(WAIT_S) for each in puts] == [None] * 4
    with pytest.raises(concoord.CallTimeout):
        buffer.take.options(timeout=0.1)()
