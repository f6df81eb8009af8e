"""The refs that a worker resolves itself after ``.remote()`` has returned: their readers, and the worker's exit."""

from __future__ import annotations

import asyncio
import atexit
import gc
import os
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.client.process_watching import start_time
from concoord_ray.on_ray.caller import object_refs
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.caller.loop_budget import LoopBudget
from concoord_ray.on_ray.caller.worker_refs import ExitGuard, PendingRef
from concoord_ray.on_ray.ray_private.refs_without_tasks import taskless_refs
from concoord_ray.protocol.commands import Acknowledge
from tests.integration.waiting import until
from tests.support.ray_private import counts_of_refs

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble"), pytest.mark.timeout(300)]

WAIT_S = 60
CALLS = 300


@concoord.replicated
class Tally:
    def __init__(self) -> None:
        self.count = 0

    def add(self, work: int = 0) -> int:
        self.count += 1 + 0 * sum(range(work))
        return self.count

    def echo(self, value: Any, work: int = 0) -> Any:
        sum(range(work))
        if isinstance(value, KeyError):
            raise value
        return value


@ray.remote(num_cpus=0)
class Runner:
    def __init__(self) -> None:
        LoopBudget.may_wait = lambda *_: False

    async def run(self, scenario: Any, *arguments: Any) -> Any:
        return await scenario(*arguments)


@ray.remote(num_cpus=0)
def echo(value: Any) -> Any:
    return value


def pending(tally: Any, value: Any, work: int = 0) -> Any:
    """Return the ``PendingRef`` of an echo, whatever earlier calls have returned."""
    connection_to(tally._ensemble_name).is_taskless["echo"] = True
    ref = tally.echo.remote(value, work)
    assert isinstance(ref, PendingRef)
    return ref


async def read_in_every_way(tally: Any, values: Any) -> list[Any]:
    assert await pending(tally, "await") == "await"
    assert ray.get(pending(tally, {"blocked loop"}), timeout=WAIT_S) == {"blocked loop"}
    assert await asyncio.wrap_future(pending(tally, range(3)).future()) == range(3)
    assert await echo.remote(pending(tally, b"argument")) == b"argument"
    assert await tally.echo.remote(pending(tally, "our argument")) == "our argument"
    nested = pending(tally, "nested")
    assert set(await echo.remote([nested])) == {nested}
    early = pending(tally, "early", 3_000_000)
    (forwarded,) = await echo.remote([early])
    assert {early: 1}[forwarded] == {forwarded: 1}[early] == 1
    assert await forwarded == await early == "early"
    ref = pending(tally, "twice")
    abandoned = asyncio.ensure_future(ref)
    await asyncio.sleep(0)
    abandoned.cancel()
    ray.cancel(ref)
    assert list(await asyncio.gather(ref, asyncio.ensure_future(ref))) == ["twice", "twice"]
    assert ray.wait([ref], timeout=0) == ([ref], [])
    with pytest.raises(KeyError, match="missing") as raised:
        await pending(tally, KeyError("missing"))
    assert isinstance(raised.value, ray.exceptions.RayTaskError)
    values["stored"] = [pending(tally, "stored", 3_000_000)]
    return [pending(tally, "returned"), pending(tally, KeyError("returned"))]


def test_a_pending_ref_serves_every_reader() -> None:
    runner, values = Runner.remote(), concoord.Map.remote()
    returned, failed = ray.get(runner.run.remote(read_in_every_way, Tally.remote(), values), timeout=2 * WAIT_S)
    assert ray.get([returned, *values["stored"]], timeout=WAIT_S) == ["returned", "stored"]
    with pytest.raises(KeyError, match="returned"):
        ray.get(failed, timeout=WAIT_S)


def test_a_ref_resolves_although_another_thread_has_replaced_its_factory(ensemble: concoord.Ensemble) -> None:
    tally = Tally.remote()
    ref = tally.add.remote(10_000_000)
    connection_to(ensemble.name).taskless_refs = taskless_refs()
    assert ray.get(ref, timeout=WAIT_S) == 1
    assert tally.add() == 2


async def learn(tally: Any) -> list[bool]:
    kinds = []
    for value in (1, 2, bytes(200_000), 3):
        ref = tally.echo.remote(value)
        assert await ref == await echo.remote(ref) == value
        assert await (await echo.remote([ref]))[0] == value
        kinds.append(isinstance(ref, PendingRef))
        connection = connection_to(tally._ensemble_name)
        until(lambda: "echo" in connection.is_taskless)  # noqa: B023
    return kinds


def test_a_method_gets_pending_refs_from_its_first_simple_result_until_a_large_one() -> None:
    runner = Runner.remote()
    assert ray.get(runner.run.remote(learn, Tally.remote()), timeout=2 * WAIT_S) == [False, True, True, False]


async def pass_on_a_handle(tally: Any) -> list[Any]:
    counter = concoord.Counter.remote(7)
    refs = [pending(tally, counter)]
    del counter
    gc.collect()
    return refs


def test_an_unread_ref_keeps_the_unnamed_object_in_its_value() -> None:
    runner, tally = Runner.remote(), Tally.remote()
    (ref,) = ray.get(runner.run.remote(pass_on_a_handle, tally), timeout=2 * WAIT_S)
    for _ in range(50):  # Time for the runner to drop its references, if it were to.
        ray.get(runner.run.remote(asyncio.sleep, 0.01), timeout=WAIT_S)
    assert ray.get(ref, timeout=WAIT_S).getvalue() == 7


async def use_and_drop(tally: Any) -> None:
    await pending(tally, 0)
    await asyncio.sleep(1)
    before = counts_of_refs()
    for number in range(CALLS):
        ref = pending(tally, number)
        if number % 2:
            assert await ref == number
    del ref
    await pending(tally, 0)
    until(lambda: max(now - then for now, then in zip(counts_of_refs(), before, strict=True)) < CALLS / 10)


def test_ray_forgets_pending_refs_whether_or_not_they_are_read() -> None:
    runner = Runner.remote()
    ray.get(runner.run.remote(use_and_drop, Tally.remote()), timeout=2 * WAIT_S)


async def call_and_forget(tally: Any, work: int) -> list[Any]:
    connection_to(tally._ensemble_name).is_taskless["add"] = True
    refs = [tally.add.remote(work) for _ in range(CALLS)]
    assert any(isinstance(ref, PendingRef) for ref in refs)
    return refs


@ray.remote(num_cpus=0, max_calls=1, max_retries=0)
def in_a_task(tally: Any, *, returns_refs: bool) -> tuple[int, list[Any]]:
    refs = asyncio.run(call_and_forget(tally, 100_000))
    return os.getpid(), refs if returns_refs else []


@pytest.mark.parametrize("returns_refs", [False, True])
def test_the_calls_of_a_task_outlive_it_and_its_worker_exits(*, returns_refs: bool) -> None:
    tally = Tally.remote()
    pid, refs = ray.get(in_a_task.remote(tally, returns_refs=returns_refs), timeout=2 * WAIT_S)
    assert ray.get(refs, timeout=WAIT_S) == list(range(1, CALLS + 1))[: len(refs)]
    del refs
    until(lambda: start_time(pid) is None)
    assert tally.add() == CALLS + 1


async def return_large_values(tally: Any) -> list[Any]:
    early, late = pending(tally, bytes(200_000), 3_000_000), pending(tally, bytes(300_000))
    await late
    return [early, late]


@ray.remote(num_cpus=0, max_calls=1, max_retries=0)
def large_values_of_a_task(tally: Any) -> tuple[int, list[Any]]:
    return os.getpid(), asyncio.run(return_large_values(tally))


def test_a_worker_exits_once_the_large_values_that_it_has_returned_are_dropped() -> None:
    pid, refs = ray.get(large_values_of_a_task.remote(Tally.remote()), timeout=2 * WAIT_S)
    assert list(map(len, ray.get(refs, timeout=WAIT_S))) == [200_000, 300_000]
    del refs
    until(lambda: start_time(pid) is None)


async def call_and_sleep(tally: Any, started: Any) -> None:
    """Hold a guard open, as a call does that has not ended."""
    await pending(tally, 0)
    connection = connection_to(tally._ensemble_name)
    connection.unended = PendingCall(Acknowledge())
    start_task = partial(object_refs._start_gateway_task, connection)
    connection.held_guard = ExitGuard(connection.client, connection.unended, start_task)
    await started.release.aio()
    await asyncio.sleep(WAIT_S)


async def is_guard_pending(tally: Any) -> bool:
    await asyncio.sleep(3)  # Ray may take two seconds to deliver a cancellation.
    connection = connection_to(tally._ensemble_name)
    is_pending = connection.held_guard._placeholder.outcome is None
    del connection.unended
    return is_pending


def test_cancelling_a_method_does_not_end_the_guard_of_other_calls() -> None:
    runner, tally, started = Runner.remote(), Tally.remote(), concoord.Semaphore.remote(0)
    sleeping = runner.run.remote(call_and_sleep, tally, started)
    assert started.acquire(timeout=WAIT_S)
    ray.cancel(sleeping, recursive=True)
    with pytest.raises(ray.exceptions.TaskCancelledError):
        ray.get(sleeping, timeout=WAIT_S)
    assert ray.get(runner.run.remote(is_guard_pending, tally), timeout=2 * WAIT_S)


async def call_and_exit(tally: Any, marker: Path) -> None:
    """Exit with calls in flight. A thread that used Ray's stopped core would end the process during its exit hook."""
    atexit.register(lambda: time.sleep(1) or marker.touch())
    await call_and_forget(tally, 500_000)
    ray.actor.exit_actor()


def test_an_actor_exits_only_after_its_calls_and_runs_its_exit_hooks(tmp_path: Path) -> None:
    runner, tally = Runner.remote(), Tally.remote()
    with pytest.raises(ray.exceptions.RayActorError):
        ray.get(runner.run.remote(call_and_exit, tally, tmp_path / "exited"), timeout=2 * WAIT_S)
    until((tmp_path / "exited").exists, WAIT_S)
    assert tally.add() == CALLS + 1


@ray.remote(num_cpus=0, max_calls=1, max_retries=0)
def use_with_a_slow_exit_hook(lock: Any, marker: Path) -> None:
    atexit.register(lambda: time.sleep(1) or marker.touch())
    lock.acquire()


def test_a_worker_that_has_made_a_direct_call_runs_its_exit_hooks(tmp_path: Path) -> None:
    lock = concoord.Lock.remote()
    ray.get(use_with_a_slow_exit_hook.remote(lock, tmp_path / "exited"), timeout=2 * WAIT_S)
    until((tmp_path / "exited").exists, WAIT_S)
    assert lock.acquire(timeout=WAIT_S)
