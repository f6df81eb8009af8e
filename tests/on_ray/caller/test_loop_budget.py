"""``.remote()`` blocks an event loop only while that takes less time than an unresolved ref."""

from __future__ import annotations

import asyncio

import pytest

from concoord_ray.on_ray.caller.loop_budget import LoopBudget

#: The time in which a call with the gateway's ref starts.
START_S = 0.0003
CALLS = 2000


@pytest.fixture
def run_coroutine() -> object:
    """Before Python 3.12, ``wait_for`` adds a task, and no test's task would be alone."""
    return asyncio.run


async def waits_s(budget: LoopBudget, reply_s: float, *, has_result: bool = True) -> list[float]:
    """Make calls beside another task, and return their waits."""
    return await asyncio.ensure_future(lone_waits_s(budget, reply_s, has_result=has_result))


async def lone_waits_s(budget: LoopBudget, reply_s: float, *, has_result: bool = True) -> list[float]:
    """Make calls, one in each iteration of the loop, and return their waits."""
    waits = []
    for _ in range(CALLS):
        is_waiting = budget.may_wait("method")
        if is_waiting:
            waits.append(reply_s)
            budget.waited("method", reply_s, has_result=has_result)
        if not (is_waiting and has_result):
            budget.used_unresolved_ref("method", START_S)
        await asyncio.sleep(0)
    return waits


async def test_quick_replies_are_soon_always_waited_for() -> None:
    budget = LoopBudget()
    assert len(await waits_s(budget, START_S)) > 0.95 * CALLS
    assert len(await waits_s(budget, START_S)) == CALLS


@pytest.mark.parametrize("has_result", [True, False])
async def test_late_replies_soon_end_the_waiting_until_replies_are_quick_again(*, has_result: bool) -> None:
    budget = LoopBudget()
    await waits_s(budget, START_S)
    assert sum(await waits_s(budget, 0.003, has_result=has_result)) < 0.2 * CALLS * START_S
    assert len(await waits_s(budget, START_S)) > 0.8 * CALLS


async def test_a_lone_task_waits_for_slow_replies_but_not_for_replies_that_do_not_come() -> None:
    assert len(await lone_waits_s(LoopBudget(), 0.0025)) > 0.95 * CALLS
    assert len(await lone_waits_s(LoopBudget(), 0.003, has_result=False)) < 0.02 * CALLS


async def test_a_long_stall_during_a_wait_is_soon_forgotten() -> None:
    budget = LoopBudget()
    budget.waited("method", 60, has_result=False)
    assert len(await waits_s(budget, START_S)) > CALLS / 2


async def test_one_call_waits_in_each_iteration_and_methods_do_not_share_their_credit() -> None:
    budget = LoopBudget()
    await waits_s(budget, START_S)
    assert not budget.may_wait("another")
    budget.waited("method", START_S, has_result=True)
    assert not budget.may_wait("method")
    await asyncio.sleep(0)
    assert budget.may_wait("method")


async def test_one_very_quick_start_does_not_end_the_waiting() -> None:
    budget = LoopBudget()
    budget.used_unresolved_ref("method", START_S / 5)
    assert len(await waits_s(budget, START_S)) > 0.95 * CALLS


async def test_a_slow_first_wait_does_not_end_the_trial() -> None:
    budget = LoopBudget()
    for _ in range(CALLS):
        if not budget.may_wait("method"):
            budget.used_unresolved_ref("method", START_S)
    budget.waited("method", 5 * START_S, has_result=True)
    await asyncio.sleep(0)
    assert len(await waits_s(budget, START_S)) == CALLS
