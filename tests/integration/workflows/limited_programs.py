"""Programs of objects with ``max_concurrency``, drawn from a seed. They run as actors or as replicated objects.

In each round, the driver fills one ``Counter`` with calls that wait at a gate, makes more calls of it, and opens the
gate. A call may go on to later counters, but never back, since a cycle would deadlock.

Nothing that a program returns depends on timing, as long as each limit holds.
"""

from __future__ import annotations

import asyncio
import random
from typing import Any, NamedTuple

import ray

_PATIENCE_S = 150

#: The calls that a call makes at once, each as a counter and its plan. A plan of None is a call of the plain method.
Plan = list[tuple[int, "Plan | None"]]


class Program(NamedTuple):
    limits: list[int]
    #: The counter that is filled, and the plans of the calls that have to wait.
    rounds: list[tuple[int, list[Plan | None]]]


def generate(seed: int) -> Program:
    """Return the program of a seed."""
    rng = random.Random(seed)
    limits = [rng.choice((1, 1, 2, 3)) for _ in range(rng.randint(2, 3))]

    def draw_plan(index: int) -> Plan | None:
        if rng.random() < 0.3:
            return None
        later = range(index + 1, len(limits))
        return [(target, draw_plan(target)) for target in later for _ in range(rng.randint(0, 2))]

    filled = [0, rng.randrange(len(limits))]
    return Program(limits, [(index, [draw_plan(index) for _ in range(rng.randint(2, 5))]) for index in filled])


def execute(program: Program, gate: Any, counters: list[Any]) -> list[Any]:
    """Run a program, and return the results of each round's calls, and the counters after it."""
    seen = []
    for number, (index, plans) in enumerate(program.rounds):
        refs = [counters[index].hold.remote(gate, number) for _ in range(program.limits[index])]
        ray.get(gate.wait_for_arrivals.remote(number, len(refs)), timeout=_PATIENCE_S)
        refs += [_call(counters, index, plan) for plan in plans]
        gate.open.remote(number)
        seen.append(ray.get(refs, timeout=_PATIENCE_S))
        seen.append(ray.get([counter.totals.remote() for counter in counters], timeout=_PATIENCE_S))
    return seen


def _call(counters: list[Any], index: int, plan: Plan | None) -> Any:
    return counters[index].add.remote() if plan is None else counters[index].add_slowly.remote(counters, plan)


class Gate:
    """Holds the calls of each round until it is opened. It has no limit."""

    def __init__(self) -> None:
        self.changed = asyncio.Condition()
        self.arrivals: list[int] = []
        self.opened: list[int] = []

    async def arrive(self, number: int) -> None:
        async with self.changed:
            self.arrivals.append(number)
            self.changed.notify_all()
            await self.changed.wait_for(lambda: number in self.opened)

    async def wait_for_arrivals(self, number: int, count: int) -> None:
        async with self.changed:
            await self.changed.wait_for(lambda: self.arrivals.count(number) == count)

    async def open(self, number: int) -> None:
        async with self.changed:
            self.opened.append(number)
            self.changed.notify_all()


class Counter:
    """Each call returns whether it has found room, and whether the calls that it has made did."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.n_under_way = 0
        self.n_calls = 0
        #: It is read before an await and written after it, so only a limit of 1 keeps it right.
        self.careless = 0

    async def hold(self, gate: Any, number: int) -> None:
        self.n_under_way += 1
        await gate.arrive.remote(number)
        self.n_under_way -= 1

    def add(self) -> bool:
        self.n_calls += 1
        self.careless += 1
        return self.n_under_way < self.limit

    async def add_slowly(self, counters: list[Any], plan: Plan) -> list[Any]:
        before = self.careless
        had_room = self.add()
        self.n_under_way += 1
        results = await asyncio.gather(asyncio.sleep(0), *[_call(counters, *step) for step in plan])
        self.n_under_way -= 1
        self.careless = before + 1
        return [had_room, *results[1:]]

    def totals(self) -> tuple[int, int | None]:
        return self.n_calls, self.careless if self.limit == 1 else None
