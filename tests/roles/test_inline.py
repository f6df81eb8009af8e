"""Quick calls are executed on the role's event loop, until one of them is slow there."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable

import pytest

from concoord_ray.paxos.messages import Decided
from concoord_ray.roles import apply
from concoord_ray.roles.apply import ApplyThread
from concoord_ray.roles.node import FailStop
from concoord_ray.rsm.command import Batch, Command, Entry, OpenSession, Reply, encode_message
from concoord_ray.rsm.executor import Applied, Executor
from concoord_ray.rsm.service import Reading
from tests.rsm.log import calling, creation, result

QUICK_RUNS = 3
SLOW_S = 0.5


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the limits for quick calls, which take longer on a busy machine."""
    monkeypatch.setattr(apply, "_INLINE_AFTER_RUNS", QUICK_RUNS)
    monkeypatch.setattr(apply, "_QUICK_CALL_S", 0.1)
    monkeypatch.setattr(apply, "_SLOW_CALL_S", 0.2)
    monkeypatch.setattr(apply, "_EXECUTING_REPORT_S", 0.05)


class Work:
    def work(self, duration_s: float) -> int:
        time.sleep(duration_s)
        return threading.get_ident()


def with_apply_thread(test: Callable[[ApplyThread, Callable[[float], Awaitable[int]]], Awaitable[None]]) -> None:
    """Run a test with an apply thread, and a function that calls ``work`` and returns the thread that executed it."""

    async def main() -> None:
        replies: asyncio.Queue[Reply] = asyncio.Queue()
        broken: list[BaseException] = []
        slot = 0

        def executed(applied: Applied | None, _: list[Reply | Reading]) -> None:
            assert applied is not None
            for reply in applied.replies:
                replies.put_nowait(reply)

        async def ask(command: Command, session: int = 1) -> Reply:
            nonlocal slot
            batch = Batch(1, 1, (Entry(session, slot + 1, (), encode_message(command)),))
            apply_thread.execute([Decided(slot, encode_message(batch))], [])
            slot += 1
            return await replies.get()

        async def work(duration_s: float) -> int:
            thread = result(await ask(calling(1, "work", duration_s)))
            assert isinstance(thread, int)
            return thread

        apply_thread = ApplyThread(Executor("here"), executed, FailStop(broken.append))
        await ask(OpenSession(10**10, "test"), session=0)
        await ask(creation(Work))
        await test(apply_thread, work)
        assert broken == []
        apply_thread.close()

    asyncio.run(main())


def test_quick_calls_move_to_the_event_loop() -> None:
    async def test(apply_thread: ApplyThread, work: Callable[[float], Awaitable[int]]) -> None:
        threads = [await work(0.0) for _ in range(QUICK_RUNS + 2)]
        assert threads == [apply_thread._thread.ident] * QUICK_RUNS + [threading.get_ident()] * 2

    with_apply_thread(test)


def test_a_slow_call_on_the_event_loop_is_reported_and_leaves_it() -> None:
    async def test(apply_thread: ApplyThread, work: Callable[[float], Awaitable[int]]) -> None:
        for _ in range(QUICK_RUNS):
            await work(0.0)
        named: list[str] = []
        watcher = threading.Timer(SLOW_S / 2, lambda: named.append(apply_thread.executing()))  # As the status does.
        watcher.start()
        assert await work(SLOW_S) == threading.get_ident()
        watcher.join()
        assert named == ["Work.work"]
        assert apply_thread.executing() == ""
        assert {await work(0.0) for _ in range(10 * QUICK_RUNS)} == {apply_thread._thread.ident}

    with_apply_thread(test)


def test_a_long_batch_of_quick_calls_leaves_them_on_the_event_loop() -> None:
    async def test(apply_thread: ApplyThread, work: Callable[[float], Awaitable[int]]) -> None:
        for _ in range(QUICK_RUNS):
            await work(0.0)
        entries = tuple(Entry(1, seq, (), encode_message(calling(1, "work", 0.005))) for seq in range(100, 160))
        batch = encode_message(Batch(1, 1, entries))
        for _ in range(2):
            assert apply_thread.execute([Decided(apply_thread._executor.next_slot, batch)], [])

    with_apply_thread(test)
