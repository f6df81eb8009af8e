"""A cancellation, and the end of an owner, travel along a chain of calls. Each test also runs with snapshots."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import ray

import concoord_ray
from concoord_ray.testing import LocalEnsemble, local
from tests.executor.outgoing.test_handles import Runner, Store, count_objects
from tests.integration.waiting import until

concoord: Any = concoord_ray


@pytest.fixture(autouse=True, params=[False, True], ids=["plain", "restarted"])
def ensemble(request: pytest.FixtureRequest) -> Iterator[LocalEnsemble]:
    with local(restart_every_call=request.param) as started:
        yield started


class _Desk:
    def __init__(self) -> None:
        self.events: list[str] = []

    async def book(self) -> str:
        try:
            await asyncio.sleep(5)
        except asyncio.CancelledError:
            self.events.append("cancelled")
            raise
        self.events.append("booked")
        return "seat"

    def undo(self) -> None:
        self.events.append("undone")

    def seen(self) -> list[str]:
        return self.events


Desk = concoord.replicated(_Desk)
STOPPED = ["cancelled", "undone"]
FINISHED = ["undone", "booked"]


async def trip(self: Any, desk: Any, wait: Any) -> None:
    try:
        await wait(desk.book.remote())
    except BaseException:
        await desk.undo.remote()
        raise


# Cancellations.


async def plainly(ref: Any) -> Any:
    return await ref


async def deeply(ref: Any, depth: int) -> Any:
    return await asyncio.wait_for(asyncio.gather(deeply(ref, depth - 1)) if depth else ref, 9)


async def in_group(ref: Any) -> None:
    async with vars(asyncio)["TaskGroup"]() as group:
        group.create_task(plainly(ref))


async def in_group_that_is_slow_to_end(ref: Any) -> None:
    async with vars(asyncio)["TaskGroup"]() as group:
        group.create_task(plainly(ref))
        try:
            await asyncio.sleep(10)
        finally:
            await asyncio.sleep(0.5)


async def after_wait(ref: Any) -> None:
    await asyncio.wait([ref], timeout=0.25)
    await ref


async def after_shield(ref: Any) -> None:
    with contextlib.suppress(asyncio.TimeoutError):
        await asyncio.wait_for(asyncio.shield(ref), 0.25)
    await ref


async def beside_another_task(ref: Any) -> None:
    other = asyncio.create_task(plainly(ref))
    await ref
    await other


async def with_grace(ref: Any) -> None:
    try:
        await asyncio.shield(ref)
    finally:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(ref, 0.5)


HAS_GROUPS = pytest.mark.skipif(sys.version_info < (3, 11), reason="Python 3.10 has no TaskGroup")
WAITS = {
    "await": (plainly, STOPPED),
    "gather": (lambda ref: asyncio.gather(ref, asyncio.sleep(9)), STOPPED),
    "two tasks": (lambda ref: asyncio.gather(plainly(ref), plainly(ref)), STOPPED),
    "task": (lambda ref: asyncio.create_task(plainly(ref)), STOPPED),
    "wait_for": (lambda ref: asyncio.wait_for(ref, 9), STOPPED),
    "wait_for of a coroutine": (lambda ref: asyncio.wait_for(plainly(ref), 9), STOPPED),
    "deep branch": (lambda ref: asyncio.gather(asyncio.Event().wait(), deeply(ref, 3)), STOPPED),
    "group": pytest.param(in_group, STOPPED, marks=HAS_GROUPS),
    "slow group": pytest.param(in_group_that_is_slow_to_end, STOPPED, marks=HAS_GROUPS),
    "after wait": (after_wait, STOPPED),
    "after shield": (after_shield, STOPPED),
    "shield": (asyncio.shield, FINISHED),
    "shielded task": (lambda ref: asyncio.shield(plainly(ref)), FINISHED),
    "wait": (lambda ref: asyncio.wait([ref]), FINISHED),
    "another task": (beside_another_task, FINISHED),
    "timeout in the cleanup": (with_grace, FINISHED),
    "own timeout": (lambda ref: asyncio.wait_for(ref, 0.5), FINISHED),
}


@pytest.mark.parametrize(("wait", "expected"), WAITS.values(), ids=WAITS)
def test_a_cancellation_goes_where_that_of_asyncio_would(ensemble: LocalEnsemble, wait: Any, expected: Any) -> None:
    desk, runner = Desk.remote(), Runner.remote()
    ref = runner.run.remote(trip, desk, wait)
    ensemble.advance(1)
    ray.cancel(ref)
    ensemble.advance(10)
    assert desk.seen() == expected


def by_timeout(ensemble: LocalEnsemble, runner: Any, desk: Any) -> None:
    ref = runner.run.options(timeout=1).remote(trip, desk, plainly)
    ensemble.advance(2)
    with pytest.raises(concoord.CallTimeout):
        ray.get(ref, timeout=5)


def by_aio(_ensemble: LocalEnsemble, runner: Any, desk: Any) -> None:
    async def give_up() -> None:
        call = asyncio.create_task(runner.run.aio(trip, desk, plainly))
        await asyncio.to_thread(until, lambda: concoord.ps().n_waiting)
        call.cancel()
        await asyncio.wait([call])

    asyncio.run(asyncio.wait_for(give_up(), 30))


def by_an_object(ensemble: LocalEnsemble, runner: Any, desk: Any) -> None:
    first = Runner.remote()
    ref = first.run.remote(lambda _, runner, desk: runner.run.remote(trip, desk, plainly), runner, desk)
    ensemble.advance(1)
    ray.cancel(ref)


def by_the_end_of_a_taker(ensemble: LocalEnsemble, _runner: Any, desk: Any) -> None:
    class Agency:
        @concoord_ray.acquires
        async def take(self, desk: Any) -> None:
            await trip(self, desk, plainly)

    agency, taker = concoord.replicated(Agency).options(name="agency").remote(), Runner.remote()
    taker.do(lambda _, *handles: handles[0].take.remote(handles[1]) and None, agency, desk)
    ensemble.advance(1)
    concoord.delete(taker)


@pytest.mark.parametrize("cancel", [by_timeout, by_aio, by_an_object, by_the_end_of_a_taker])
def test_each_kind_of_cancellation_goes_down_the_chain(ensemble: LocalEnsemble, cancel: Any) -> None:
    desk, runner = Desk.remote(), Runner.remote()
    cancel(ensemble, runner, desk)
    ensemble.advance(10)
    assert desk.seen() == STOPPED


def test_a_call_with_a_key_and_the_ref_of_another_call_are_left_alone(ensemble: LocalEnsemble) -> None:
    async def keep(self: Any, desk: Any) -> None:
        self.ref = desk.book.remote()

    async def wait(self: Any, desk: Any) -> None:
        await asyncio.gather(self.ref, desk.book.options(idempotency_key="a").remote())

    desk, runner = Desk.remote(), Runner.remote()
    runner.run(keep, desk)
    ray.cancel(runner.run.remote(wait, desk))
    ensemble.advance(10)
    assert desk.seen() == ["booked", "booked"]
    assert runner.run(lambda self: self.ref) == "seat"


def test_the_error_of_a_kept_ref_that_a_timeout_has_cancelled_shows_shield() -> None:
    async def cached(self: Any, desk: Any) -> Any:
        self.kept = getattr(self, "kept", None) or desk.book.remote()
        try:
            return await self.kept
        except ray.exceptions.TaskCancelledError as error:
            return str(error)

    cache, desk = Runner.remote(), Desk.remote()
    with pytest.raises(concoord.CallTimeout):
        cache.run.options(timeout=0.05)(cached, desk)
    assert [cache.run(cached, desk).count("asyncio.shield(ref)") for _ in range(2)] == [1, 1]


def test_a_repeat_that_times_out_too_does_not_cancel_the_cleanup(ensemble: LocalEnsemble) -> None:
    async def clean_up(self: Any, desk: Any) -> None:
        try:
            await asyncio.sleep(9)
        finally:
            await desk.book.remote()

    desk, runner = Desk.remote(), Runner.remote()
    for _ in range(2):
        ref = runner.run.options(timeout=1, idempotency_key="trip").remote(clean_up, desk)
        ensemble.advance(1.5)
        with pytest.raises(concoord.CallTimeout):
            ray.get(ref, timeout=5)
    ensemble.advance(10)
    assert desk.seen() == ["booked"]


def test_a_release_is_left_alone_and_an_item_goes_back(ensemble: LocalEnsemble) -> None:
    async def work(self: Any, lock: Any, items: Any) -> None:
        async with lock:
            await after_wait(items.get.remote())

    runner, lock, items = Runner.remote(), concoord.Lock.remote(), concoord.Queue.remote()
    ref = runner.run.remote(work, lock, items)
    ensemble.advance(1)
    ray.cancel(ref)
    items.put(1)
    assert (lock.locked(), items.get_nowait()) == (False, 1)


def test_a_cancelled_wait_of_a_condition_ends_its_block_with_the_lock(ensemble: LocalEnsemble) -> None:
    async def wait(self: Any, changed: Any) -> None:
        async with changed:
            try:
                await changed.wait.aio()
            finally:
                self.has_notified = await changed.notify.remote() is None

    runner, changed = Runner.remote(), concoord.Condition.remote()
    ray.cancel(runner.run.remote(wait, changed))
    ensemble.advance(1)
    assert runner.do(lambda self: self.has_notified)


@ray.remote
class Clerk:
    def __init__(self) -> None:
        self.events: list[str] = []

    async def book(self) -> None:
        self.events.append("begun")
        try:
            await asyncio.sleep(600)
        finally:
            self.events.append("cancelled")

    async def seen(self) -> list[str]:
        return self.events


def test_a_cancellation_reaches_an_actor() -> None:
    class Office:
        def __init__(self) -> None:
            self.clerk: Any = Clerk.remote()

        async def book(self) -> None:
            await self.clerk.book.remote()

        async def seen(self) -> Any:
            return await self.clerk.seen.remote()

    office = concoord.replicated(Office).remote()
    ref = office.book.remote()
    until(lambda: office.seen() == ["begun"])
    ray.cancel(ref)
    until(lambda: office.seen() == ["begun", "cancelled"])


# Lifetimes.


async def work(jobs: Any, done: Any) -> None:
    while True:
        await done.save.remote(await jobs.get.remote())


def start_worker(jobs: Any, done: Any, loop: Any = work) -> Any:
    worker = Runner.remote()
    worker.do(lambda self, *args: setattr(self, "task", asyncio.create_task(loop(*args))), jobs, done)
    return worker


async def process(jobs: Any, done: Any) -> None:
    while True:
        async with jobs.processing() as delivery:
            await done.save.remote(delivery.item)


@pytest.mark.parametrize(("kind", "loop"), [("Queue", work), ("WorkQueue", process)])
def test_a_worker_ends_with_its_last_handle(kind: str, loop: Any, caplog: pytest.LogCaptureFixture) -> None:
    jobs, done = getattr(concoord, kind).remote(), Store.remote()
    worker = start_worker(jobs, done, loop)
    jobs.put(1)
    del worker
    assert count_objects(2) == 2
    jobs.put(2)
    assert (done.all(), jobs.qsize()) == ([1], 1)
    assert f"has ended with unfinished calls: its method {loop.__name__}, its call of {kind}." in caplog.text


class _Buffer:
    def __init__(self, *items: int) -> None:
        self.items = list(items)

    @concoord_ray.acquires
    async def get(self) -> int:
        return self.items.pop(0)

    def qsize(self) -> int:
        return len(self.items)


@pytest.mark.parametrize("is_shipped", [True, False])
@pytest.mark.parametrize("awaits_save", [True, False])
def test_a_busy_worker_finishes_its_item_and_takes_no_other(is_shipped: bool, awaits_save: bool) -> None:
    async def work_slowly(jobs: Any, handles: Any) -> None:
        while True:
            item = await jobs.get.remote()
            await handles[0].wait.remote()
            saved = handles[1].save.remote(item)
            if awaits_save:
                await saved

    jobs = concoord.Queue.remote() if is_shipped else concoord.replicated(_Buffer).remote(1, 2, 3)
    if is_shipped:
        jobs.put_many([1, 2, 3])
    gate, done = concoord.Event.remote(), Store.remote()
    start_worker(jobs, (gate, done), work_slowly)
    Store.remote()  # This one is dropped later, so its end shows that the ensemble knows of both.
    assert count_objects(4) == 4
    gate.set()
    assert count_objects(3) == 3
    assert (done.all(), jobs.qsize()) == ([1], 2)


def test_the_log_names_the_shielded_rest_of_a_call(ensemble: LocalEnsemble, caplog: pytest.LogCaptureFixture) -> None:
    async def pay() -> None:
        await asyncio.sleep(9)

    async def begin(self: Any) -> None:
        await asyncio.shield(pay())

    ray.cancel(Runner.remote().run.remote(begin))
    assert count_objects(0) == 0
    assert "has ended with unfinished calls: its method pay. No handle" in caplog.text


def test_a_cancelled_call_gets_the_lock_for_its_undo() -> None:
    async def undo_in_lock(self: Any, lock: Any, done: Any) -> None:
        try:
            await asyncio.sleep(9)
        finally:
            async with lock:
                await done.save.remote("undone")

    lock, done = concoord.Lock.remote(), Store.remote()
    with lock:
        ray.cancel(Runner.remote().run.remote(undo_in_lock, lock, done))
        Store.remote()  # This one is dropped later, so its end shows that the ensemble knows of both.
        assert count_objects(3) == 3
    assert done.all() == ["undone"]
    assert count_objects(2) == 2


def test_a_caller_that_waits_keeps_the_object_alive() -> None:
    async def take(self: Any, jobs: Any, done: Any) -> None:
        await done.save.remote(await jobs.get.remote())

    jobs, done = concoord.Queue.remote(), Store.remote()
    Runner.remote().run.remote(take, jobs, done)  # As with an actor, neither the handle nor the ref is needed.
    Runner.remote()
    assert count_objects(3) == 3
    jobs.put(1)
    assert done.all() == [1]
    assert count_objects(2) == 2
