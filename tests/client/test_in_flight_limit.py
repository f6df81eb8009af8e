"""Limits of a process's pending calls: callers that can block wait their turn in order, others are refused."""

from __future__ import annotations

import asyncio

import pytest

from concoord_ray.client.in_flight_limit import Window
from concoord_ray.client.pending_call import GIVES_BACK, PendingCall
from concoord_ray.config import Config
from concoord_ray.errors import Overloaded
from concoord_ray.protocol.commands import Call

PATIENCE_S = 20.0


def call_of(size_bytes: int = 1, flags: int = 0) -> PendingCall:
    return PendingCall(Call(1, "method", "1", bytes(size_bytes)), flags=flags)


def full_window(*, is_for_parking: bool = False) -> tuple[Window, PendingCall]:
    """Return a window for three calls, and the one large call that fills it."""
    config = Config(max_calls_per_process=3, max_bytes_per_process=100, quorum_timeout_s=0.01)
    window, large = Window(config, is_for_parking=is_for_parking), call_of(1000)
    window.wait(large)
    window.enter(large)
    return window, large


def test_coroutines_enter_in_order_as_far_as_they_fit_and_pass_on_unused_turns() -> None:
    window, large = full_window()
    entered: dict[int, PendingCall] = {}

    async def enter(number: int) -> None:
        await window.turn()
        if number != 2:  # As if its arguments could not be pickled.
            window.enter(entered.setdefault(number, call_of()))

    async def main() -> None:
        tasks = [asyncio.create_task(enter(number)) for number in range(6)]
        await asyncio.sleep(0.01)
        assert not entered
        window.leave(large)
        tasks[0].cancel()
        await tasks[4]
        await asyncio.sleep(0.01)
        assert list(entered) == [1, 3, 4]
        await asyncio.to_thread(window.leave, entered[1])
        await tasks[5]

    asyncio.run(asyncio.wait_for(main(), PATIENCE_S))


def test_a_window_that_stays_full_refuses_a_thread_but_never_a_release() -> None:
    window, _ = full_window()
    with pytest.raises(Overloaded, match="max_bytes_per_process"):
        window.wait(call_of())
    window.wait(call_of(flags=GIVES_BACK))


def test_calls_that_may_wait_are_refused_instead_of_queued() -> None:
    window, _ = full_window(is_for_parking=True)
    with pytest.raises(Overloaded, match=r"may wait.*max_calls_per_process"):
        asyncio.run(asyncio.wait_for(window.turn(), PATIENCE_S))
