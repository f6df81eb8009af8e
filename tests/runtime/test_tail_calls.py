"""A method never goes on past an operation of a primitive that has to wait."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import typing
from collections.abc import Callable, Iterator
from typing import Any, cast

import pytest

from concoord_ray.objects import Election, RateLimiter, RWLock, WorkQueue
from concoord_ray.runtime.timer import call_later
from concoord_ray.threadingobject import (
    DBarrier,
    DCondition,
    DCountDownLatch,
    DEvent,
    DLock,
    DMultiLock,
    DQueue,
    DRLock,
    DSemaphore,
)
from tests.objects.calls import Story


def counted(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def wrapper(self: Any) -> Any:
        result = method(self)
        self.n_calls += 1
        return result

    return wrapper


def counted_async(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    async def wrapper(self: Any, *args: Any) -> Any:
        result = await method(self, *args)
        self.n_calls += 1
        return result

    return wrapper


def released_afterwards(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def wrapper(self: Any, *args: Any) -> Any:
        result = method(self, *args)
        self.lock.release()
        return result

    return wrapper


@contextlib.contextmanager
def span() -> Iterator[None]:
    yield


def take_and_book(ledger: Ledger) -> Any:
    ok = ledger._take()
    ledger.total += 1
    return ok


class Ledger:
    """The "good" methods return an acquire, and the "bad" ones would go on past one."""

    def __init__(self) -> None:
        self.lock: Any = DLock()
        self.total = self.n_calls = 0

    def state(self) -> tuple[int, bool]:
        return self.total, self.lock.locked()

    def leave(self) -> None:
        self.lock.release()

    def _take(self) -> Any:
        return self.lock.acquire()

    def good_at_once(self) -> Any:
        return self.lock.acquire()

    def good_by_a_variable(self) -> Any:
        ok = self.lock.acquire()
        return ok  # noqa: RET504

    def good_in_one_line(self) -> Any:
        ok = self.lock.acquire(); return ok  # noqa: E702, RET504  # fmt: skip

    def good_as_in_concoord(self, _concoord_command: Any) -> Any:
        try:
            return self.lock.acquire(_concoord_command)
        except Exception as e:  # noqa: TRY203
            raise e  # noqa: TRY201

    def good_by_a_variable_in_a_branch(self) -> Any:
        try:
            ok = self.lock.acquire() if not self.total else self.lock.acquire(timeout=1)
        except ValueError:
            ok = False
        return ok

    def good_in_a_cast(self) -> bool:
        return cast("bool", self.lock.acquire())

    def good_in_a_cast_of_the_module(self) -> bool | None:
        return typing.cast(bool | None, self.lock.acquire(timeout=100))

    def good_by_a_variable_in_a_cast(self) -> bool:
        ok = self.lock.acquire()
        return cast("bool", ok)

    async def good_in_a_cast_in_an_async_method(self) -> bool:
        return cast("bool", self.lock.acquire())

    def good_by_a_helper(self) -> Any:
        return self._take()

    def good_by_a_partial(self) -> Any:
        return functools.partial(self.lock.acquire, timeout=100)()

    def good_in_a_block_and_a_loop(self) -> Any:
        with span():
            for lock in [self.lock]:
                return lock.acquire()
        return None

    def good_in_a_handler(self) -> Any:
        try:
            raise KeyError  # noqa: TRY301
        except KeyError as error:  # noqa: F841
            return self.lock.acquire()
        finally:
            self.n_calls += 1

    @counted
    def good_behind_a_decorator(self) -> Any:
        return self.lock.acquire()

    async def good_in_an_async_method(self) -> Any:
        return self.lock.acquire()

    async def good_before_any_suspension(self) -> Any:
        if self.total:
            await asyncio.sleep(1)
        ok = self.lock.acquire()
        return ok  # noqa: RET504

    async def _take_async(self) -> Any:
        return self.lock.acquire()

    async def good_by_an_async_helper(self) -> Any:
        return await self._take_async()

    async def good_by_an_async_helper_and_a_variable(self) -> Any:
        ok = await self._take_async()
        return ok  # noqa: RET504

    @counted_async
    async def good_behind_an_async_decorator(self) -> Any:
        return self.lock.acquire()

    async def bad_by_an_async_helper(self) -> None:
        await self._take_async()
        self.total += 1

    async def bad_by_an_async_helper_before_the_return(self) -> Any:
        ok = await self._take_async()
        self.total += 1
        return ok

    def bad_with_any_arguments(self, *amounts: int) -> Any:
        ok = self._take()
        if ok:
            self.total += 1 + sum(amounts)
        return ok

    def bad_by_a_plain_function(self) -> Any:
        return take_and_book(self)

    def bad_statement(self) -> int:
        self.lock.acquire()
        self.total += 1
        self.lock.release()
        return self.total

    def bad_condition(self) -> None:
        if self.lock.acquire(timeout=5):
            self.total += 1

    def bad_before_the_return(self) -> Any:
        ok = self.lock.acquire()
        self.total += 1
        return ok

    def bad_in_a_tuple(self) -> Any:
        return self.lock.acquire(), self.total

    def bad_as_an_operand(self) -> Any:
        return self.lock.acquire() and self.total

    def bad_as_an_argument(self) -> Any:
        return bool(self.lock.acquire())

    def bad_after_a_cast(self) -> bool:
        ok = cast("bool", self.lock.acquire())
        self.total += 1
        return ok

    def cast(self, votes: int, ok: Any) -> Any:
        self.total += votes
        return ok

    def bad_in_a_namesake_of_cast(self) -> Any:
        return self.cast(1, self.lock.acquire())

    def bad_in_a_generator(self) -> Any:
        return all(lock.acquire() for lock in [self.lock])

    def bad_by_a_helper(self) -> None:
        self._take()
        self.total += 1

    def bad_by_a_helper_before_the_return(self) -> Any:
        ok = self._take()
        self.total += 1
        return ok

    def bad_block(self) -> None:
        with self.lock:
            self.total += 1

    def bad_holding(self) -> None:
        with self.lock.holding():
            self.total += 1

    def bad_remote(self) -> None:
        try:
            self.lock.acquire.remote()
        finally:
            self.n_calls += 1

    async def bad_in_an_async_method(self) -> None:
        self.lock.acquire()
        await asyncio.sleep(1)
        self.total += 1
        self.lock.release()

    async def bad_await(self) -> None:
        await self.lock.acquire()
        self.total += 1

    async def bad_await_without_blocking(self) -> None:
        await self.lock.acquire(blocking=False)

    async def bad_async_block(self) -> None:
        async with self.lock:
            self.total += 1

    async def bad_after_a_suspension(self) -> Any:
        await asyncio.sleep(0)
        return self.lock.acquire()

    @released_afterwards
    def undecidable(self) -> Any:
        return self.lock.acquire()

    def try_only(self) -> list[bool]:
        return [self.lock.acquire(blocking=False), self.lock.acquire(timeout=0)]


@pytest.mark.parametrize("method", [name for name in vars(Ledger) if name.startswith("good")])
def test_a_method_that_returns_the_operation_waits(method: str) -> None:
    story = Story(Ledger)
    for _ in range(12):  # Python specializes the bytecode of a function that has run a few times.
        assert story.does("a", method) == {"a": True}
        assert story.does("b", method) == {}
        assert story.does("a", "leave") == {"a": None, "b": True}
        story.does("b", "leave")


@pytest.mark.parametrize("is_held", [False, True], ids=["free", "held"])
@pytest.mark.parametrize("method", [name for name in vars(Ledger) if name.startswith("bad")])
def test_a_method_that_would_go_on_raises_with_advice_and_has_no_effect(method: str, *, is_held: bool) -> None:
    story = Story(Ledger)
    if is_held:
        story.call("holder", "good_at_once")
    failure = story.fails("a", method)
    assert isinstance(
        failure, {"bad_remote": AttributeError, "bad_after_a_suspension": RuntimeError}.get(method, TypeError)
    )
    assert "asyncio.Lock" in str(failure)
    assert "'async with limit:'" in str(failure)
    assert story.call("a", "state") == (0, is_held)


def test_behind_a_decorator_a_call_that_waits_cannot_release_the_holders_lock() -> None:
    story = Story(Ledger)
    story.call("holder", "good_at_once")
    assert "already waiting" in str(story.fails("a", "undecidable"))
    assert story.does("holder", "leave") == {"holder": None}
    assert story.call("a", "state") == (0, False)


def test_an_acquire_that_cannot_wait_may_be_anywhere() -> None:
    assert Story(Ledger).call("a", "try_only") == [True, False]


class Everything:
    """Calls a function with itself, and drops the result."""

    def __init__(self) -> None:
        self.rlock, self.semaphore, self.rwlock = DRLock(), DSemaphore(), RWLock()
        self.both, self.condition, self.election = DMultiLock([DLock(), DLock()]), DCondition(), Election()
        self.limiter, self.event, self.latch, self.barrier = RateLimiter(1), DEvent(), DCountDownLatch(1), DBarrier(2)
        self.queue: Any = DQueue(1)
        self.work: Any = WorkQueue()

    def drop(self, function: Callable[[Any], Any]) -> None:
        function(self)

    def describe(self) -> str:
        return repr(
            [self.rlock, self.semaphore, self.rwlock, self.both, self.queue, self.barrier, self.election.leader()]
        )

    async def await_item(self) -> Any:
        await asyncio.sleep(0)
        return await self.queue.get()

    async def print_item(self) -> Any:
        await asyncio.sleep(0)
        return await asyncio.sleep(0, str(self.queue.get()))

    def acquire_later(self) -> None:
        call_later(1, self.semaphore.acquire)


OPERATIONS: dict[str, Callable[[Any], Any]] = {
    "RLock": lambda it: it.rlock.acquire(),
    "fenced": lambda it: it.rlock.acquire_fenced(),
    "Semaphore": lambda it: it.semaphore.acquire(timeout=1),
    "read": lambda it: it.rwlock.acquire_read(),
    "write": lambda it: it.rwlock.acquire_write(),
    "MultiLock": lambda it: it.both.acquire(),
    "Condition": lambda it: it.condition.acquire(),
    "Condition.wait": lambda it: it.condition.acquire(False) and it.condition.wait(),
    "Election": lambda it: it.election.campaign(),
    "RateLimiter": lambda it: it.limiter.acquire(),
    "Event": lambda it: it.event.wait(),
    "CountDownLatch": lambda it: it.latch.wait(),
    "Barrier": lambda it: it.barrier.wait(),
    "get": lambda it: it.queue.get(),
    "receive": lambda it: it.work.receive(),
}


@pytest.mark.parametrize("name", OPERATIONS)
def test_every_primitive_is_checked(name: str) -> None:
    story = Story(Everything)
    before = story.call("a", "describe")
    assert "would go on past" in str(story.fails("a", "drop", OPERATIONS[name]))
    assert story.call("a", "describe") == before


def test_a_put_with_room_and_a_get_of_an_item_that_is_there_may_be_anywhere() -> None:
    story = Story(Everything)
    assert story.does("a", "drop", lambda it: it.queue.put("job")) == {"a": None}
    assert story.does("a", "drop", lambda it: it.queue.put("no room")) == {"a": TypeError}
    assert story.does("a", "drop", lambda it: it.queue.get()) == {"a": None}


def test_an_awaited_get_loses_no_item() -> None:
    story = Story(Everything)
    story.call("a", "drop", lambda it: it.queue.put("job"))
    assert "cannot be awaited" in str(story.fails("a", "await_item"))
    assert story.call("a", "print_item") == "job"


def test_a_timer_does_not_acquire_for_nobody() -> None:
    story = Story(Everything)
    before = story.call("a", "describe")
    story.call("a", "acquire_later")
    story.passes(2)
    assert story.call("a", "describe") == before
