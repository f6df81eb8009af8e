"""How many callbacks of an object run in one slot, under today's rules and under those of 1.0.0rc4."""

from __future__ import annotations

import asyncio
import random
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

from concoord_ray.executor.sandbox.sandbox import SANDBOX
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.batches import OLDEST_RULES_VERSION, RULES_VERSION, Batch
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Entry
from concoord_ray.runtime import coroutines
from tests.executor.state_machine.log import Log, calling, result
from tests.runtime.coroutines.restored import RebornLog


class Busy:
    def __init__(self) -> None:
        self.n_steps = 0

    async def _count(self) -> None:
        self.n_steps += 1
        await self._end()  # With an await, a task that never starts causes no warning.

    async def _end(self) -> None:
        pass

    async def gather(self, count: int) -> None:
        await asyncio.gather(*(self._count() for _ in range(count)))

    async def gather_for_ever(self) -> None:
        while True:
            await self.gather(100)

    async def spin(self, count: int) -> None:
        for _ in range(count):
            await asyncio.sleep(0)
            self.n_steps += 1

    async def sleep_and_spin(self, count: int) -> None:
        await asyncio.sleep(0.001)
        await self.spin(count)

    async def _draw(self) -> tuple[float, float]:
        return random.random(), np.random.random()

    async def draws(self) -> list[tuple[float, float]]:
        return [*await asyncio.gather(self._draw(), self._draw()), await self._draw()]


class LeadersLog(Log):
    """A log whose slots have a time slice only on request."""

    def __init__(self, rules_version: int = RULES_VERSION) -> None:
        super().__init__()
        self.machine = StateMachine("here", on_user_code=SANDBOX.seed_generators)
        self.rules_version = rules_version
        self.time_slice: tuple[int, ...] = ()
        #: How many slots the leader has yet to execute when it proposes one.
        self.lag = 0

    def decide(self, *entries: Entry) -> list[Reply]:
        slot = self.machine.next_slot
        batch = Batch(
            self.time_ns,
            self.time_ns,
            entries,
            applied_below=slot - self.lag,
            rules_version=self.rules_version,
            entropy=bytes(32),
            time_slice=self.time_slice,
        )
        self.machine.apply_batch(slot, batch)
        return self.machine.take_applied().replies


def steps_by_slot(log: LeadersLog, method: str, *args: Any, every_s: float, most_slots: int = 20) -> list[int]:
    """Return the steps that each time slice adds, until the call is answered."""
    client = log.open(ttl_s=1000)
    busy = client.create(Busy)
    replies = client.send(calling(busy, method, *args))
    totals = [0, log.machine.objects[busy].instance.n_steps]
    log.time_slice = (busy,)
    while not replies and len(totals) <= most_slots:
        replies = log.pass_time(every_s)
        totals.append(log.machine.objects[busy].instance.n_steps)
    return [after - before for before, after in pairwise(totals)]


def test_a_large_gather_lets_other_calls_in_but_hardly_pauses() -> None:
    assert steps_by_slot(LeadersLog(), "gather", 1000, every_s=0.01) == [1000, 0, 0]
    assert len(steps_by_slot(LeadersLog(OLDEST_RULES_VERSION), "gather", 1000, every_s=0.01)) == 11


def test_endless_gathers_pause_after_some_bursts() -> None:
    steps = steps_by_slot(LeadersLog(), "gather_for_ever", every_s=0.001)
    assert list(map(bool, steps)) == [True] * 11 + [False] * 9


def test_a_loop_with_sleep_0_gets_more_steps_if_they_are_short() -> None:
    assert steps_by_slot(LeadersLog(), "spin", 200, every_s=0.002) == [27, 167, 6]
    assert steps_by_slot(LeadersLog(), "spin", 39, every_s=0.2) == [27, 4, 4, 4]
    assert steps_by_slot(LeadersLog(OLDEST_RULES_VERSION), "spin", 39, every_s=0.003) == [27, 4, 4, 4]


def test_a_loop_that_goes_on_for_long_gets_few_steps() -> None:
    steps = steps_by_slot(LeadersLog(), "spin", 10**6, every_s=0.002)
    assert max(steps) == 167
    assert max(steps[11:]) == 4


def test_a_slot_that_was_stamped_during_a_burst_does_not_make_its_steps_look_short() -> None:
    log = LeadersLog()
    log.lag = 1
    assert steps_by_slot(log, "spin", 39, every_s=0.001) == [27, 4, 4, 4]


@pytest.mark.parametrize(("method", "n_steps"), [("spin", 27 + 10 * 167), ("sleep_and_spin", 27)])
def test_only_the_first_bursts_of_a_command_need_no_time_slice(method: str, n_steps: int) -> None:
    log = LeadersLog()
    client = log.open()
    busy = client.create(Busy)
    client.park(busy, method, 10**6)
    for _ in range(20):
        log.pass_time(0.002)
    assert log.machine.objects[busy].instance.n_steps == n_steps


def test_a_snapshot_keeps_the_streak() -> None:
    log = RebornLog()
    client = log.open()
    busy = client.create(Busy)
    client.park(busy, "spin", 200)
    log.pass_time(0.002)
    assert [machine.objects[busy].instance.n_steps for machine in log.machines] == [194, 194]


def test_skipping_the_seeding_for_gather_s_callbacks_changes_no_random_number(monkeypatch: pytest.MonkeyPatch) -> None:
    def draws() -> Any:
        with SANDBOX:
            client = LeadersLog().open()
            return result(client.ask(calling(client.create(Busy), "draws")))

    skipping = draws()
    monkeypatch.setattr(coroutines, "is_gather_callback", lambda _: False)
    assert draws() == skipping
    assert len({number for pair in skipping for number in pair}) == 6
