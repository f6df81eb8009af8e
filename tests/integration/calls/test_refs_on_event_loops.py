"""``.remote()`` in an async actor: the ref of a call that is answered at once, and a stress of every cancellation.

On a busy machine few replies would come within the wait, so the actors wait in every call, and vary for how long.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import random
import sys
import time
from collections import Counter
from typing import Any

import pytest
import ray
from ray.exceptions import TaskCancelledError

import concoord_ray as concoord
from concoord_ray.on_ray.caller import awaited_refs, object_refs
from concoord_ray.on_ray.caller.awaited_refs import AnsweredRef, GrantRef
from concoord_ray.on_ray.caller.loop_budget import LoopBudget
from tests.integration.waiting import until
from tests.support.ray_private import counts_of_refs

pytestmark = [
    pytest.mark.ray,
    pytest.mark.usefixtures("ensemble"),
    pytest.mark.timeout(600),
    pytest.mark.skipif(sys.version_info < (3, 11), reason="there, a call that takes something never waits on a loop"),
]

ROUNDS = 2000
WAIT_S = 60
#: How many items a worker gives back as it exits.
JOBS = 50
#: Waits that nearly every reply misses, that some miss, and that nearly none misses.
WAITS_S = (0.0001, 0.003, 0.02)


@ray.remote(num_cpus=0)
class Taker:
    """Runs this module's coroutines, which take items and list them in ``seen``."""

    def __init__(self) -> None:
        LoopBudget.may_wait = lambda *_: True
        self.seen: list[Any] = []
        self.kinds: Counter[str] = Counter()

    async def run(self, scenario: Any, *arguments: Any) -> Any:
        return await scenario(self, *arguments)

    async def report(self) -> tuple[list[Any], Counter[str]]:
        return self.seen, self.kinds

    def get(self, items: Any) -> Any:
        vars(object_refs)["_WAIT_FOR_REPLY_S"] = random.choice(WAITS_S)
        ref = items.get.remote()
        self.kinds[type(ref).__name__] += 1
        return ref

    async def take(self, items: Any) -> None:
        self.seen.append(await self.get(items))


@pytest.fixture
def taker() -> Any:
    return Taker.remote()


def open_fast_path(items: Any) -> None:
    """Make sure that the next ``.remote()`` of this process is answered before it returns."""
    vars(object_refs)["_WAIT_FOR_REPLY_S"] = WAIT_S

    def is_open() -> bool:
        items.put_many([])
        ref = items.qsize.remote()
        ref.future().result(WAIT_S)
        return isinstance(ref, AnsweredRef)

    until(is_open)


def granted(items: Any, item: Any) -> Any:
    """Put an item, and return the ``GrantRef`` of the call that gets it."""
    while True:
        open_fast_path(items)
        items.put(item)
        if isinstance(ref := items.get.remote(), GrantRef):
            return ref
        assert ref.future().result(WAIT_S) == item  # The client's thread was still busy with an earlier call.


@ray.remote(num_cpus=0)
def echo(value: Any) -> Any:
    return value


async def read_in_every_way(_: Any, items: Any, values: Any) -> list[Any]:
    assert ray.get(granted(items, "get"), timeout=WAIT_S) == "get"
    assert await asyncio.wrap_future(granted(items, {"future"}).future()) == {"future"}
    assert await echo.remote(granted(items, b"argument")) == b"argument"
    assert await (await echo.remote([granted(items, "nested")]))[0] == "nested"
    ref = granted(items, "twice")
    ray.cancel(ref)
    assert list(await asyncio.gather(ref, asyncio.ensure_future(ref))) == ["twice", "twice"]
    assert ray.wait([ref], timeout=WAIT_S) == ([ref], [])
    values["stored"] = [granted(items, "stored")]
    with pytest.raises(Exception, match="Empty"):
        await items.get.remote(block=False)
    items.put(bytes(200_000))
    assert await items.get.remote() == bytes(200_000)
    return [granted(items, "returned")]


def test_the_ref_of_a_grant_that_comes_at_once_serves_every_reader(taker: Any) -> None:
    items, values = concoord.Queue.remote(), concoord.Map.remote()
    (returned,) = ray.get(taker.run.remote(read_in_every_way, items, values), timeout=2 * WAIT_S)
    ray.kill(taker)
    assert ray.get([returned, *values["stored"]], timeout=WAIT_S) == ["returned", "stored"]
    assert items.empty()


async def answered(values: Any, key: str) -> Any:
    """Return the ``AnsweredRef`` of a lookup."""
    while not isinstance(ref := values.__getitem__.remote(key), AnsweredRef):
        with contextlib.suppress(KeyError, ray.exceptions.GetTimeoutError):
            await ref
    return ref


async def read_answers(_: Any, values: Any) -> list[Any]:
    vars(object_refs)["_WAIT_FOR_REPLY_S"] = WAIT_S
    ref = await answered(values, "key")
    others_ran: list[bool] = []
    asyncio.get_running_loop().call_soon(others_ran.append, True)
    assert await ref == ["value"]
    assert others_ran
    assert list(await asyncio.gather(ref, echo.remote(ref))) == [["value"], ["value"]]
    values["stored"] = [ref]
    with pytest.raises(KeyError, match="missing") as raised:
        await (await answered(values, "missing"))
    assert isinstance(raised.value, ray.exceptions.RayTaskError)
    values["error"] = ray.exceptions.GetTimeoutError("stored")
    with pytest.raises(ray.exceptions.GetTimeoutError, match="stored"):  # As with the gateway's ref, and an actor's.
        await (await answered(values, "error"))
    return [ref]


def test_the_ref_of_a_result_that_comes_at_once_serves_every_reader_and_lets_other_tasks_run(taker: Any) -> None:
    values = concoord.Map.remote()
    values["key"] = ["value"]
    (returned,) = ray.get(taker.run.remote(read_answers, values), timeout=2 * WAIT_S)
    ray.kill(taker)
    assert ray.get([returned, *values["stored"]], timeout=WAIT_S) == [["value"], ["value"]]


async def cancel_before_first_step(_: Any, items: Any) -> list[Any]:
    vars(awaited_refs)["_NEW_FOR_S"] = WAIT_S  # A stall of this process would otherwise publish the grant.
    ref = granted(items, "job")
    reader = echo.remote(ref)
    asyncio.ensure_future(ref).cancel()
    await asyncio.sleep(0)
    with pytest.raises(TaskCancelledError, match="shield"):
        await ref
    return [ref, reader]


def test_a_cancelled_await_gives_back_a_grant_that_came_at_once_and_every_reader_hears_of_it(taker: Any) -> None:
    items = concoord.Queue.remote()
    for ref in ray.get(taker.run.remote(cancel_before_first_step, items), timeout=2 * WAIT_S):
        with pytest.raises(TaskCancelledError):
            ray.get(ref, timeout=WAIT_S)
    assert items.get(timeout=WAIT_S) == "job"


async def drop_before_and_after_a_later_call(_: Any, unseen: Any, seen: Any) -> None:
    vars(awaited_refs)["_NEW_FOR_S"] = 2.0
    ref = granted(seen, "job")
    assert seen.empty()
    del ref
    ref = granted(unseen, "job")
    await asyncio.sleep(0)
    del ref
    await asyncio.sleep(3)


def test_a_dropped_ref_gives_its_grant_back_unless_a_later_call_may_have_shown_it(taker: Any) -> None:
    unseen, seen = concoord.Queue.remote(), concoord.Queue.remote()
    ray.get(taker.run.remote(drop_before_and_after_a_later_call, unseen, seen), timeout=2 * WAIT_S)
    assert unseen.get(timeout=WAIT_S) == "job"
    assert seen.empty()


def check_no_item_is_lost(taker: Any, items: Any) -> None:
    """Check that each item was either seen or is in the queue, and that both kinds of ref were stressed."""
    left: list[int] = []

    def accounted() -> list[int]:
        while not items.empty():
            left.extend(items.get_many(ROUNDS, timeout=0))
        return sorted(ray.get(taker.report.remote(), timeout=WAIT_S)[0] + left)

    until(lambda: len(accounted()) >= ROUNDS)
    assert accounted() == list(range(ROUNDS))
    _, kinds = ray.get(taker.report.remote(), timeout=WAIT_S)
    print(f"{len(left)} items were not taken; the refs were {dict(kinds)}")  # noqa: T201
    assert left
    assert kinds.keys() == {"GrantRef", "AwaitedRef"}


async def cancel_awaits(self: Any, items: Any) -> None:
    for item in range(ROUNDS):
        items.put(item)
        way = item % 3
        if way == 0:
            with contextlib.suppress(asyncio.TimeoutError):
                self.seen.append(await asyncio.wait_for(self.get(items), random.choice([1e-6, 0.001, 0.003])))
            continue
        ref = self.get(items) if way == 1 else None
        task = asyncio.ensure_future(self.take(items) if ref is None else ref)
        for _ in range(random.randrange(4)):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        if ref is not None:  # If this process has stalled before it made the task, the ref has the item.
            with contextlib.suppress(TaskCancelledError):
                self.seen.append(await ref)


@pytest.mark.weekly
def test_no_item_is_lost_to_cancelled_awaits(taker: Any) -> None:
    items = concoord.Queue.remote()
    ray.get(taker.run.remote(cancel_awaits, items))
    check_no_item_is_lost(taker, items)


async def cancel_refs(self: Any, items: Any) -> None:
    refs = []
    for item in range(ROUNDS):
        if item % 2:
            items.put(item)
        refs.append(self.get(items))
        ray.cancel(refs[-1])
        await asyncio.sleep(random.choice([0, 0.001, 0.003]))
        if not item % 2:
            items.put(item)
    for number, ref in enumerate(refs):
        with contextlib.suppress(TaskCancelledError):
            self.seen.append(await (ref if number % 3 else asyncio.wrap_future(ref.future())))


@pytest.mark.weekly
def test_no_item_is_lost_to_ray_cancel(taker: Any) -> None:
    items = concoord.Queue.remote()
    ray.get(taker.run.remote(cancel_refs, items))
    check_no_item_is_lost(taker, items)


async def keep_handles(self: Any, *handles: Any) -> None:
    """Keep handles for later methods. The first call of a handle that has just arrived is not on the fast path."""
    self.handles = handles


async def announce_and_take(self: Any, is_filled: bool) -> None:
    items, never_filled, started = self.handles
    started.release()
    time.sleep(random.random() * 0.002)  # noqa: ASYNC251  # The cancellation is to come at any point of the call.
    await self.take(items if is_filled else never_filled)


@pytest.mark.weekly
def test_no_item_is_lost_to_recursive_cancels(taker: Any) -> None:
    items, started = concoord.Queue.remote(), concoord.Semaphore.remote(0)
    never_filled = concoord.Queue.remote()
    ray.get(taker.run.remote(keep_handles, items, never_filled, started), timeout=WAIT_S)
    for item in range(ROUNDS):
        items.put(item)
        ref = taker.run.remote(announce_and_take, item % 4 != 0)
        assert started.acquire(timeout=WAIT_S)
        ray.cancel(ref, recursive=True)
        ref.future()  # Ray would print an error that nobody reads.
    check_no_item_is_lost(taker, items)
    until(lambda: not never_filled.inspect().waiting)


async def announce_and_read_indirectly(self: Any, wrap: Any) -> None:
    items, started = self.handles
    open_fast_path(items)
    vars(object_refs)["_WAIT_FOR_REPLY_S"] = 1.0  # The cancellation is to come while ``.remote()`` waits.
    started.release()
    await wrap(items.get.remote())


@pytest.mark.parametrize("wrap", [asyncio.shield, lambda ref: asyncio.wrap_future(ref.future())])
def test_a_recursive_cancel_reaches_a_call_whose_ref_did_not_exist_yet(taker: Any, wrap: Any) -> None:
    items, started = concoord.Queue.remote(), concoord.Semaphore.remote(0)
    ray.get(taker.run.remote(keep_handles, items, started), timeout=WAIT_S)
    ref = taker.run.remote(announce_and_read_indirectly, wrap)
    assert started.acquire(timeout=WAIT_S)
    until(lambda: items.inspect().waiting)
    ray.cancel(ref, recursive=True)
    with pytest.raises(TaskCancelledError):
        ray.get(ref, timeout=WAIT_S)
    until(lambda: not items.inspect().waiting)


async def drop_refs(self: Any, items: Any, never_filled: Any) -> list[int]:
    """Return how many more refs and values Ray has afterwards."""
    vars(awaited_refs)["_NEW_FOR_S"] = 2.0  # A stall of this process would otherwise publish the grant.
    before = counts_of_refs()
    for item in range(ROUNDS):
        items.put(item)
        ref = self.get(items if item % 4 else never_filled)
        if item % 4 == 1 or (item % 4 and not isinstance(ref, GrantRef)):  # The gateway's ref keeps a quick grant.
            self.seen.append(await ref)
        del ref
    await asyncio.sleep(3)
    gc.collect()
    return [after - at_first for after, at_first in zip(counts_of_refs(), before, strict=True)]


@pytest.mark.weekly
def test_no_item_is_lost_to_dropped_refs_and_ray_forgets_them(taker: Any) -> None:
    items, never_filled = concoord.Queue.remote(), concoord.Queue.remote()
    kept = ray.get(taker.run.remote(drop_refs, items, never_filled))
    check_no_item_is_lost(taker, items)
    until(lambda: not never_filled.inspect().waiting)
    assert max(kept) < ROUNDS / 10


def cancel_grants(jobs: Any) -> None:
    """Get ``JOBS`` items at once, and cancel their awaits together."""
    usual_s = awaited_refs._NEW_FOR_S
    vars(awaited_refs)["_NEW_FOR_S"] = 1.0  # A stall of this process would otherwise publish a grant.
    tasks = [asyncio.ensure_future(granted(jobs, job)) for job in range(JOBS)]
    vars(awaited_refs)["_NEW_FOR_S"] = usual_s
    for task in tasks:
        task.cancel()


async def acquire_and_exit(self: Any, permits: Any, items: Any, jobs: Any, count: int, is_abrupt: bool) -> None:
    """Exit while the client's thread publishes grants that nobody has awaited, or while it gives items back."""
    open_fast_path(items)
    self.refs = []
    for _ in range(count):
        self.refs.append(permits.acquire.remote())
        if not isinstance(self.refs[-1], GrantRef):  # An unanswered call keeps later ones off the fast path.
            await self.refs[-1]
    items.put(sum(isinstance(ref, GrantRef) for ref in self.refs))
    if is_abrupt:  # After ``exit_actor``, Ray would wait for the gateway's task of a waiting call.
        vars(object_refs)["_WAIT_FOR_REPLY_S"] = 0.003
        self.refs += [jobs.get.remote(), permits.acquire.remote()]
        os._exit(0)
    if jobs is not None:
        cancel_grants(jobs)
        await asyncio.sleep(0)
    ray.actor.exit_actor()


@pytest.mark.weekly
def test_no_permit_or_item_is_lost_to_a_workers_exit() -> None:
    """A worker takes seconds to start, so each exits with many grants. An item that it has received stays with it."""
    count, quick_grants = 200, 0
    permits, items, jobs = concoord.Semaphore.remote(count), concoord.Queue.remote(), concoord.Queue.remote()
    for number in range(ROUNDS // count):
        is_abrupt, has_jobs = number % 2 == 1, number % 4 != 0
        taker = Taker.remote()
        ref = taker.run.remote(acquire_and_exit, permits, items, jobs if has_jobs else None, count, is_abrupt)
        with pytest.raises(ray.exceptions.RayActorError):
            ray.get(ref, timeout=2 * WAIT_S)
        quick_grants += items.get(timeout=0)
        until(lambda: permits.value() == count and not permits.inspect().waiting and not jobs.inspect().waiting)
        if is_abrupt or not has_jobs:  # A call that the worker has left behind would take one of these.
            jobs.put_many(list(range(JOBS)))
        assert sorted(jobs.get_many(2 * JOBS, timeout=0)) == list(range(JOBS))
    print(f"{quick_grants} grants came at once")  # noqa: T201
    assert quick_grants
