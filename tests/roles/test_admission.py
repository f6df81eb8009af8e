"""Limits of a process's pending calls: callers that can block wait their turn in order, others are refused."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

from concoord_ray.client.calls import Admission, Admissions, Waker
from concoord_ray.client.client import Client
from concoord_ray.errors import Overloaded
from concoord_ray.handle import Handle
from concoord_ray.rsm.command import ObjectInfo

PATIENCE_S = 20.0


async def turns(admission: Admission, order: list[int], number: int) -> None:
    await admission.turn()
    admission.enter(1)
    order.append(number)


def test_callers_enter_a_window_in_order_of_arrival() -> None:
    async def main() -> None:
        admission = Admission(2, 100)
        order: list[int] = []
        tasks = [asyncio.create_task(turns(admission, order, n)) for n in range(6)]
        await asyncio.sleep(0)
        assert order == [0, 1]
        for ended in range(4):
            admission.leave(1)
            await settle()
            assert order == list(range(3 + ended))
        await asyncio.gather(*tasks)

    asyncio.run(main())


async def settle() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


def test_a_window_limits_bytes_but_admits_one_larger_call() -> None:
    async def main() -> None:
        admission = Admission(100, 10)
        await admission.turn()
        admission.enter(1000)
        assert admission.is_full
        waiting = asyncio.create_task(admission.turn())
        await settle()
        assert not waiting.done()
        admission.leave(1000)
        await asyncio.wait_for(waiting, PATIENCE_S)

    asyncio.run(main())


def test_the_turn_of_a_cancelled_caller_goes_to_the_next() -> None:
    async def main() -> None:
        admission = Admission(1, 100)
        admission.enter(1)
        first, second, third = (asyncio.create_task(admission.turn()) for _ in range(3))
        await settle()
        second.cancel()
        admission.leave(1)  # This wakes the first task, which is cancelled before it runs.
        first.cancel()
        await asyncio.wait_for(third, PATIENCE_S)

    asyncio.run(main())


def test_all_callers_that_fit_enter_after_a_large_call() -> None:
    async def main() -> None:
        admission = Admission(5, 100)
        admission.enter(100)
        order: list[int] = []
        tasks = [asyncio.create_task(turns(admission, order, n)) for n in range(10)]
        await settle()
        admission.leave(100)
        await asyncio.wait_for(asyncio.gather(*tasks[:5]), PATIENCE_S)
        await settle()
        assert order == list(range(5))
        for task in tasks:
            task.cancel()

    asyncio.run(main())


def test_only_callers_that_can_enter_are_woken(monkeypatch: pytest.MonkeyPatch) -> None:
    woken: list[object] = []
    really_wake = Waker.wake

    def wake(waker: Waker, future: asyncio.Future[None]) -> None:
        woken.append(future)
        really_wake(waker, future)

    monkeypatch.setattr(Waker, "wake", wake)

    async def main() -> None:
        admission = Admission(10, 100)
        order: list[int] = []
        tasks = [asyncio.create_task(turns(admission, order, n)) for n in range(30)]
        await settle()
        for _ in range(5):
            admission.leave(1)
        await settle()
        assert order == list(range(15))
        assert len(woken) == 5
        for task in tasks:
            task.cancel()

    asyncio.run(main())


def test_the_turn_of_a_call_that_cannot_be_pickled_goes_to_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such a call neither enters nor leaves the admission."""
    admissions = Admissions(100, 1000, "this process")

    class Attached:
        """A client that sends nothing."""

        has_room, turn, pass_turn = Client.has_room, Client.turn, Client.pass_turn

        def __init__(self) -> None:
            self.client = self
            self.admissions = admissions

        async def call_async(self, *_: Any, **__: Any) -> str:
            return "called"

    attached = Attached()
    monkeypatch.setattr(Handle, "concoord_attachment", lambda _: attached)
    method = Handle[Any]("here", "e", ObjectInfo(1, None, "Sample", {"method": 0})).method

    async def main() -> None:
        admissions.plain.enter(1000)
        bad, good = asyncio.create_task(method.aio(threading.Lock())), asyncio.create_task(method.aio(1))
        await settle()
        admissions.plain.leave(1000)
        with pytest.raises(TypeError, match="pickle"):
            await bad
        assert await asyncio.wait_for(good, PATIENCE_S) == "called"

    asyncio.run(main())


def test_event_loops_share_one_admission() -> None:
    admission = Admission(1, 100)
    admission.enter(1)
    entered = threading.Event()

    async def other() -> None:
        asyncio.get_running_loop().call_soon(entered.set)
        await asyncio.wait_for(admission.turn(), PATIENCE_S)

    thread = threading.Thread(target=lambda: asyncio.run(other()))
    thread.start()
    assert entered.wait(PATIENCE_S)
    admission.leave(1)
    thread.join(PATIENCE_S)
    assert not thread.is_alive()


def test_calls_that_may_wait_have_an_admission_of_their_own() -> None:
    admissions = Admissions(1, 100, "this process")
    admissions.of(may_park=True).enter(1)
    with pytest.raises(Overloaded, match=r"may wait.*max_calls_per_process"):
        admissions.check(may_park=True)
    admissions.check(may_park=False)
