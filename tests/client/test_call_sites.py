"""Every way to acquire or to wait reports the caller's own line."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.protocol.reports import Holder, Waiting
from concoord_ray.testing import LocalEnsemble, local
from concoord_ray.threadingobject import DLock


@pytest.fixture(autouse=True)
def here() -> Iterator[LocalEnsemble]:
    with local() as ensemble:
        yield ensemble


def line_above() -> tuple[str, int, str]:
    frame = sys._getframe(1)
    return __file__, frame.f_lineno - 1, frame.f_code.co_name


def place(who: Holder | Waiting) -> tuple[str, int, str]:
    return who.file, who.line, who.function


def holder() -> Holder:
    return concoord.ps().used[0].holders[0]


def waiter() -> Waiting:
    return concoord.ps().used[0].waiting[0]


def delivery() -> Any:
    queue: Any = concoord.WorkQueue.remote()
    queue.put(1)
    return queue.processing()


@pytest.mark.parametrize(
    "make",
    [
        lambda: concoord.Lock.remote(),  # noqa: PLW0108  # The class is looked up inside the local ensemble.
        lambda: concoord.RLock.remote().holding(name="named"),
        lambda: concoord.Semaphore.remote(2).holding(n=2),
        lambda: concoord.RWLock.remote().read(),
        lambda: concoord.Election.remote().leading(),
        lambda: concoord.Condition.remote(concoord.Lock.remote()),
        lambda: concoord.MultiLock(["a", "b"]),
        delivery,
    ],
)
def test_a_block_reports_its_line(make: Callable[[], Any]) -> None:
    with make():
        assert place(holder()) == line_above()
        assert holder().in_block
    with contextlib.ExitStack() as stack:
        stack.enter_context(make())
        assert place(holder()) == line_above()
        assert holder().in_block

    async def enter(first: Any, second: Any) -> None:
        async with first:
            assert place(holder()) == line_above()
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(second)
            assert place(holder()) == line_above()

    asyncio.run(enter(make(), make()))


def test_a_call_reports_its_line_also_after_a_restart(here: LocalEnsemble) -> None:
    lock = concoord.Lock.remote()
    lock.acquire()
    held_at = line_above()
    ref = lock.acquire.remote()
    waits_at = line_above()
    here.restart()
    seen = lock.inspect()
    assert (place(seen.holders[0]), seen.holders[0].in_block) == (held_at, False)
    assert (place(seen.waiting[0]), seen.waiting[0].is_blocked) == (waits_at, False)
    lock.release()
    assert ray.get(ref)
    assert place(holder()) == waits_at


def test_an_awaited_call_blocks_its_owner_only_if_no_other_task_runs_it() -> None:
    event, condition = concoord.Event.remote(), concoord.Condition.remote()

    async def directly() -> None:
        await event.wait.aio()

    async def look(task: asyncio.Task[Any]) -> Waiting:
        await asyncio.sleep(0)
        seen = waiter()
        task.cancel()
        await asyncio.wait([task])
        return seen

    async def both() -> None:
        task = asyncio.create_task(event.wait.options(timeout=60).aio())
        started_at = line_above()
        seen = await look(task)
        assert (place(seen), seen.is_blocked, seen.has_timeout) == (started_at, False, True)
        seen = await look(asyncio.create_task(directly()))
        assert (seen.function, seen.is_blocked, seen.has_timeout) == ("directly", True, False)
        await condition.acquire.aio()
        task = asyncio.create_task(condition.wait_for.aio(bool))
        started_at = line_above()
        seen = await look(task)
        assert (place(seen), seen.is_blocked) == (started_at, False)

    asyncio.run(both())


@concoord.replicated
class Gate:
    def __init__(self) -> None:
        self.lock = DLock()
        self.lock.acquire(blocking=False)

    def open(self) -> None:
        self.lock.force_release()

    @concoord.acquires
    def enter(self) -> Any:
        return self.lock.acquire()


def test_a_waiting_method_of_a_users_class_keeps_its_line() -> None:
    gate: Any = Gate.remote()
    ref = gate.enter.remote()
    called_at = line_above()
    assert place(waiter()) == called_at
    gate.open()
    assert ray.get(ref)
    assert place(holder()) == called_at


def test_a_waiting_call_with_an_idempotency_key_reports_its_line() -> None:
    queue: Any = concoord.WorkQueue.remote(maxsize=1)
    queue.put(1)
    queue.put.options(idempotency_key="second").remote(2)
    assert place(waiter()) == line_above()


def test_a_file_name_that_is_not_utf_8_does_not_keep_a_call_from_being_sent() -> None:
    lock = concoord.Lock.remote()
    exec(compile("lock.acquire()", "x" * 500 + "caf\udce9.py", "exec"), {"lock": lock})
    assert holder().file.endswith("xcaf\\udce9.py")
    assert len(holder().file) < 300


def test_ps_and_inspect_show_a_deadlock_whatever_the_limit(here: LocalEnsemble) -> None:
    a, b, other = (concoord.Lock.options(name=name).remote() for name in ("a", "b", "other"))
    both_hold = threading.Barrier(2, timeout=60)

    def cross(first: Any, second: Any) -> None:
        with contextlib.suppress(concoord.SessionExpired), first:
            both_hold.wait()
            second.acquire()

    threads = [threading.Thread(target=cross, args=pair, daemon=True) for pair in ((a, b), (b, a))]
    for thread in threads:
        thread.start()
    refs = [other.acquire.remote() for _ in range(4)]
    here.wait_for_waiters(5)
    uses = concoord.ps(limit=1)
    (deadlock,) = uses.deadlocks
    assert [use.name for use in uses.used] == ["other"]
    assert ({use.name for use in deadlock.objects}, deadlock.doubt) == ({"a", "b"}, "")
    assert (concoord.inspect("a").deadlocks, concoord.inspect("other").deadlocks) == ((deadlock,), ())
    here.expire_session()
    for thread in threads:
        thread.join(60)
    del refs
