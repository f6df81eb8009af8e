"""Yesterday's job leaves workers without a name, and the examples half-way. Today's job looks at what is left."""

from __future__ import annotations

import asyncio
import runpy
import threading
from pathlib import Path
from typing import Any

import ray

import concoord_ray

concoord: Any = concoord_ray
LOOPS = ("loop", "poll", "loop_in_task")


class Store:
    def __init__(self) -> None:
        self.items: asyncio.Queue[int] = asyncio.Queue()

    def fill(self) -> None:
        for item in range(20):
            self.items.put_nowait(item)

    async def get(self) -> int:
        return await self.items.get()

    async def next(self) -> int | None:
        await asyncio.sleep(0.1)
        return None if self.items.empty() else self.items.get_nowait()

    async def size_later(self) -> int:
        await asyncio.sleep(1)
        return self.items.qsize()


class Worker:
    async def loop(self, store: Any, _: Any) -> None:
        while True:
            await store.get.remote()

    async def poll(self, store: Any, other: Any) -> None:
        while True:
            await store.next.remote()
            await other.is_set.remote()

    async def loop_in_task(self, store: Any, stop: Any) -> None:
        self.task = asyncio.create_task(self.loop(store, stop))
        await stop.wait.remote()


class Obstacle:
    """Holds up the examples until the gate opens."""

    async def add(self, _: int) -> None:
        await concoord.get("gate").wait.remote()
        raise ValueError("refused")

    async def hold(self, checks: Any) -> None:
        async with checks.holding(n=2):
            await concoord.get("gate").wait.remote()


def start_tasks(gate: Any) -> None:
    """Start a map and a named object's task, which use objects without a name once the gate opens."""
    of_map, of_task, argument = (concoord.Counter.remote() for _ in range(3))
    begun = concoord.CountDownLatch.remote(2)

    def count(*counters: Any) -> None:
        begun.count_down()
        gate.wait()
        concoord.get("counted").increment(sum(counter.increment() for counter in counters))

    task: Any = ray.remote(num_cpus=0)(lambda counter: count(counter, of_task))

    class Counting:
        def __init__(self, counter: Any) -> None:
            task.remote(counter)

    concoord.replicated(Counting).options(name="counting").remote(argument)
    arguments: Any = ray.remote(num_cpus=0)(lambda _: count(of_map)), [0]
    threading.Thread(target=concoord.durable_map, args=arguments, kwargs={"name": "map"}, daemon=True).start()
    assert begun.wait(timeout=120)


def yesterday(*, has_tasks: bool) -> None:
    gate = concoord.Event.options(name="gate").remote()
    concoord.Counter.options(name="counted").remote()
    for loop in LOOPS:
        store = concoord.replicated(Store).options(name=loop).remote()
        getattr(concoord.replicated(Worker).remote(), loop).remote(store, concoord.Event.remote())
    if has_tasks:
        start_tasks(gate)
    obstacle = concoord.replicated(Obstacle).options(name="obstacle").remote()
    manual = runpy.run_path(str(Path("manual.py").resolve()), run_name="__main__")
    manual["mine"].pay.remote(obstacle, 10)
    assert manual["mine"].add(0) == 20
    _, transfers = runpy.run_path(str(Path("transfer.py").resolve()))["open_bank"]()
    obstacle.hold.remote(concoord.get("checks"))
    transfers["rent"].run.remote("alice", "bob", 300)
    manual["orders"].place.remote("ada")
    runpy.run_path("work_queue.py")


def today(until: Any, *, has_tasks: bool) -> None:
    for store in map(concoord.get, LOOPS):
        store.fill()
        assert store.size_later() >= 19
    notes = until(lambda: (status := concoord.status()).is_ready and status.notes)
    assert sum("Worker" in note and "Give it a name" in note for note in notes) == len(LOOPS), notes

    accounts, purse = concoord.get("accounts"), concoord.get("my-purse")
    assert (purse.add(0), accounts["bob"].balance()) == (20, 1000)
    concoord.get("gate").set()
    until(lambda: (purse.add(0), accounts["alice"].balance(), accounts["bob"].balance()) == (30, 700, 1300))
    assert concoord.get("orders").place("ada") == "a parcel for ada"
    assert concoord.get("order-quotas")["ada"].take(0) == 0
    assert concoord.get("wallet").buy() == 40
    until(lambda: concoord.get("counted").getvalue() == 3 * has_tasks)
    assert concoord.get("numbers").stats().done < 20
    runpy.run_path("work_queue.py")
