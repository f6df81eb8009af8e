"""On Ray: one task acquires and another releases, and the status names what keeps others waiting or a key alive."""

from __future__ import annotations

import asyncio
import os
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.cli.ps import lock_table_as_text
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]

WAIT_S = 60.0


@pytest.mark.parametrize("detach", [False, True])
def test_a_submitter_that_ends_before_its_children_makes_no_permit(*, detach: bool) -> None:
    @ray.remote(num_cpus=0)
    def work(semaphore: Any, may_end: Any) -> None:
        may_end.wait(WAIT_S)
        semaphore.release()

    @ray.remote(num_cpus=0)
    def submit(semaphore: Any, may_end: Any) -> list[Any]:
        children = []
        for _ in range(2):
            ray.get(semaphore.acquire.remote(detach=detach))
            children.append(work.remote(semaphore, may_end))
        return children

    semaphore, may_end = concoord.Semaphore.remote(2), concoord.Event.remote()
    for _ in range(2):
        may_end.clear()
        children = ray.get(submit.remote(semaphore, may_end), timeout=WAIT_S)
        until(lambda: len(may_end.inspect().waiting) == 2)
        until(lambda: semaphore.value() == (0 if detach else 2))
        assert ("detached" in lock_table_as_text(concoord.ps())) == detach
        may_end.set()
        ray.get(children, timeout=WAIT_S)
        assert semaphore.value() == 2


def test_tasks_that_ray_retries_release_their_detached_grants_once() -> None:
    @ray.remote(num_cpus=0, max_retries=1, retry_exceptions=True)
    def work(grant: Any, tried: Any, shard: int) -> int:
        try:
            if shard not in tried:
                tried.add(shard)
                raise ConnectionError
            return shard
        finally:
            grant.release()

    slots = concoord.Semaphore.remote(2)
    tried: Any = concoord.Set.remote()
    refs = []
    for shard in range(6):
        grant = slots.holding(WAIT_S, detach=True, ttl=600)
        assert grant.acquire()
        refs.append(work.remote(grant, tried, shard))
    assert ray.get(refs, timeout=WAIT_S) == list(range(6))
    assert slots.value() == 2


def test_the_key_of_a_semaphore_goes_when_a_process_dies_in_its_block() -> None:
    @ray.remote(num_cpus=0, max_retries=0)
    def die(semaphores: Any) -> None:
        with semaphores["tenant"]:
            os._exit(1)

    semaphores = concoord.Semaphore.options(name="of tenants").keyed(2)
    with pytest.raises(ray.exceptions.WorkerCrashedError):
        ray.get(die.remote(semaphores), timeout=WAIT_S)
    until(lambda: "tenant" not in semaphores)
    concoord.delete(semaphores)


def test_the_ref_of_an_acquire_is_an_ordinary_ref_to_ray() -> None:
    semaphore = concoord.Semaphore.remote(0)
    ref = semaphore.acquire.remote()
    echo: Any = ray.remote(num_cpus=0)(lambda value: value)
    as_argument = echo.remote(ref)
    (returned,) = ray.get(echo.remote([ref]), timeout=WAIT_S)
    assert {returned: "found"}[ref] == "found"
    assert (returned == ref, returned != ref, repr(returned)) == (True, False, repr(ref))

    async def await_and_get() -> Any:
        waiting = asyncio.ensure_future(ref)
        await asyncio.sleep(0)
        semaphore.release()
        return await asyncio.to_thread(ray.get, [ref, as_argument], timeout=WAIT_S), await waiting

    assert asyncio.run(await_and_get()) == ([True, True], True)


class Order:
    def __init__(self) -> None:
        self.steps: list[str] = []
        self.approved = asyncio.Event()

    async def start(self) -> None:
        self.task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        self.steps.append("charged")
        await self.approved.wait()
        self.steps.append("shipped")

    async def approve(self) -> list[str]:
        self.approved.set()
        await self.task
        return self.steps


def test_the_status_names_a_request_that_blocks_the_others_and_counts_the_keys_that_tasks_keep() -> None:
    orders = concoord.replicated(Order).options(name="orders in progress", idle_ttl=0.2).keyed()
    semaphore = concoord.Semaphore.options(name="four permits").remote(4)
    orders[17].start()
    greedy = semaphore.acquire.remote(n=8)
    try:
        note = until(lambda: next((note for note in concoord.status().notes if "four permits" in note), None))
        assert "test_hand_offs.py" in note
        assert "asks for 8 permits" in note
        assert "asks for 8 permits" in lock_table_as_text(concoord.ps())
        assert any("keys with unfinished tasks: 1." in note for note in concoord.status().notes)
        assert orders[17].approve() == ["charged", "shipped"]
        until(lambda: 17 not in orders)
    finally:
        ray.cancel(greedy)
        concoord.delete(semaphore, force=True)
        concoord.delete(orders)
    until(lambda: not any("four permits" in note or "unfinished tasks" in note for note in concoord.status().notes))
