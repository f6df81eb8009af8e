"""Methods that create actors. Each runs in a local ensemble, in a real one, and in a plain actor, with one result."""

from __future__ import annotations

import asyncio
import os
from typing import Any

import ray
from ray import kill

from tests.executor.outgoing.programs import Point, Refused, echo, remote


class _Tally:
    def __init__(self, *first: Any) -> None:
        if first == ("refuse",):
            raise Refused(3)
        self.values = list(first)

    def add(self, value: Any) -> list[Any]:
        self.values.append(value)
        return list(self.values)

    def ask(self, other: Any) -> Any:
        return ray.get(other.add.remote("asked"), timeout=60)

    def pid(self) -> int:
        return os.getpid()


class _Gate:
    def __init__(self) -> None:
        self.event = asyncio.Event()

    async def wait(self) -> str:
        await self.event.wait()
        return "opened"

    async def open(self) -> None:
        self.event.set()


Tally = remote(num_cpus=0)(_Tally)
Gate = remote(num_cpus=0)(_Gate)
RestartingTally = Tally.options(max_restarts=1, max_task_retries=-1)


@remote(num_cpus=0)
def add_by_task(tally: Any) -> Any:
    return isinstance(tally, ray.actor.ActorHandle), ray.get(tally.add.remote("by a task"), timeout=60)


async def _is_dead(actor: Any) -> bool:
    """Call an actor until that fails. As in Ray, a kill takes a moment."""
    for _ in range(600):
        try:
            await actor.add.remote(0)
        except ray.exceptions.RayActorError:
            return True
    return False


class Creating:
    def __init__(self) -> None:
        self.first = Tally.remote(Point(1))

    async def in_order(self) -> Any:
        return (await asyncio.gather(*[self.first.add.remote(number) for number in range(3)]))[-1]

    async def passed_on(self) -> Any:
        other = Tally.remote(echo.remote("from a ref"))
        by_task = await add_by_task.remote(other)
        (back,) = await echo.remote([other])
        return by_task, await self.first.ask.remote(other), back == other, back in {other}, back == self.first

    def recognized(self) -> Any:
        return isinstance(self.first, ray.actor.ActorHandle)

    async def asynchronous(self) -> Any:
        gate = Gate.remote()
        return await asyncio.gather(gate.wait.remote(), gate.open.remote())

    async def killed(self) -> Any:
        first, second = Tally.remote(), RestartingTally.remote()
        await first.add.remote(1)
        ray.kill(first)
        kill(second)
        return await _is_dead(first), await _is_dead(second)

    async def terminated(self) -> Any:
        tally = Tally.remote()
        earlier = tally.add.remote(1)
        tally.__ray_terminate__.remote()
        return await earlier, await _is_dead(tally)

    async def restarted(self) -> Any:
        tally = RestartingTally.remote("new")
        await tally.add.remote("old")
        ray.kill(tally, no_restart=False)
        while "old" in (values := await tally.add.remote(0)):
            pass
        return values[0]

    async def failed(self) -> Any:
        try:
            await Tally.remote("refuse").add.remote(1)
        except ray.exceptions.ActorDiedError as error:
            return "Refused" in str(error)


EXPECTED = {
    "in_order": [Point(1), 0, 1, 2],
    "passed_on": ((True, ["from a ref", "by a task"]), ["from a ref", "by a task", "asked"], True, True, False),
    "recognized": True,
    "asynchronous": ["opened", None],
    "killed": (True, True),
    "terminated": ([1], True),
    "restarted": "new",
    "failed": True,
}


class Keeper:
    """Keeps the actors that it is asked to create."""

    def __init__(self) -> None:
        self.actors: list[Any] = []

    def create(self, cls: Any, *args: Any, **options: Any) -> Any:
        self.actors.append(cls.options(**options).remote(*args))
        return self.actors[-1]

    def give(self, index: int = 0) -> Any:
        return self.actors[index]

    def drop(self, actor: Any) -> None:
        self.actors.remove(actor)

    def replace(self, actor: Any) -> None:
        self.actors[self.actors.index(actor)] = actor

    async def call(self, index: int, method: str, *args: Any) -> Any:
        return await getattr(self.actors[index], method).remote(*args)


class Writer:
    """Writes lines, and flushes them only when it is freed."""

    def __init__(self, path: Any) -> None:
        self.file = path.open("a")

    def __call__(self, line: Any) -> None:
        self.write(line)

    def write(self, line: Any) -> None:
        self.file.write(f"{line}\n")

    def __ray_shutdown__(self) -> None:
        self.write("end")

    def __del__(self) -> None:
        if hasattr(self, "file"):  # The result of ``ray.remote(Writer)`` is an instance too.
            self.file.close()
