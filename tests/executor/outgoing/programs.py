"""Methods that call Ray. Each runs in a local ensemble, in a real one, and in a plain actor, with the same result."""

from __future__ import annotations

import asyncio
import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import ray
from ray import cancel

remote: Any = ray.remote


@dataclass(frozen=True)
class Point:
    x: int


class Refused(Exception):
    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


@remote
def echo(value: Any) -> Any:
    assert os.getpid()  # A task is not checked for determinism.
    return value


@remote
def refuse(code: int) -> None:
    raise Refused(code)


@remote(num_returns=2)
def halves(text: str) -> tuple[str, str]:
    return text[:2], text[2:]


@remote
def zeros(count: int) -> bytes:
    return bytes(count)


@remote
def length(data: Any) -> int:
    return sum(map(len, ray.get(data))) if type(data) is list else len(data)


@remote(num_cpus=0)
def await_file(path: str) -> str:
    for _ in range(2400):
        if Path(path).exists():
            return "opened"
        time.sleep(0.05)
    raise TimeoutError(path)


@remote(num_cpus=0)
def touch(path: str) -> None:
    Path(path).touch()


light_echo = echo.options(num_cpus=0)
submitters = echo.remote, light_echo.remote


class Programs:
    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.first = echo.remote("from the constructor")

    async def stored(self) -> Any:
        return await self.first, await self.first, isinstance(self.first, ray.ObjectRef), self.first in {self.first}

    async def gathered(self) -> Any:
        return await asyncio.gather(echo.remote(1), light_echo.remote(2), echo.options(name="x").remote(value=3))

    async def bound(self) -> Any:
        return [await submit(1) for submit in submitters]

    async def completed(self) -> Any:
        return sorted([await ref for ref in asyncio.as_completed([echo.remote(n) for n in range(3)])])

    async def as_futures(self) -> Any:
        futures = [asyncio.wrap_future(echo.remote(1).future()), asyncio.ensure_future(echo.remote(2))]
        done, _ = await asyncio.wait(futures)
        return sorted(future.result() for future in done)

    async def copied(self) -> Any:
        points = [Point(1)]
        ref = echo.remote(points)
        points.clear()
        (await ref).clear()
        return await ref == [Point(1)]

    async def raising(self) -> Any:
        try:
            await echo.remote(refuse.remote(7))
        except Refused as error:
            await echo.remote(0)
            return type(error).__name__, isinstance(error, ray.exceptions.RayTaskError), error.code

    async def several_results(self) -> Any:
        head, tail = halves.remote("abcd")
        return await echo.remote(tail), await head

    async def large(self) -> Any:
        ref = zeros.remote(500_000)
        passed_on = await length.remote(ref), await length.remote([ref, ref])
        return *passed_on, len(await ref), len(await zeros.remote(300_000))

    async def passed_through(self) -> Any:
        refs = [echo.remote(1), zeros.remote(200_000), await_file.remote(f"{self.folder}/through")]
        await refs[0]
        await length.remote(refs[1])
        back = await echo.remote(await echo.remote(refs))
        touch.remote(f"{self.folder}/through")
        return back == refs, set(back) == set(refs), back[0].hex() == refs[0].hex(), await back[0], await back[2]

    async def timed_out(self) -> Any:
        ref = await_file.remote(f"{self.folder}/gate")
        try:
            await asyncio.wait_for(ref, 0.05)
        except asyncio.TimeoutError:
            touch.remote(f"{self.folder}/gate")
            return await ref

    async def cancelled(self) -> Any:
        running = await_file.remote(f"{self.folder}/late")
        waiting = echo.remote(running)
        # Ray 2.61 can abort a plain actor that cancels a task with a pending argument right after submitting it.
        await light_echo.remote(0)
        cancel(waiting)
        ray.cancel(running, force=True)
        errors = await asyncio.gather(running, waiting, return_exceptions=True)
        await touch.remote(f"{self.folder}/late")
        return [isinstance(error, ray.exceptions.RayError) for error in errors]


EXPECTED = {
    "stored": ("from the constructor", "from the constructor", True, True),
    "gathered": [1, 2, 3],
    "bound": [1, 1],
    "completed": [0, 1, 2],
    "as_futures": [1, 2],
    "copied": True,
    "raising": ("RayTaskError(Refused)", True, 7),
    "several_results": ("cd", "ab"),
    "large": (500_000, 1_000_000, 500_000, 300_000),
    "passed_through": (True, True, True, 1, "opened"),
    "timed_out": "opened",
    "cancelled": [True, True],
}


class Runner:
    """Runs the functions that it is given."""

    def __init__(self) -> None:
        self.kept: Any = None

    def start(self, callee: Any, *args: Any) -> Any:
        self.kept = callee.remote(*args)
        return self.kept

    def drop(self, callee: Any, *args: Any) -> None:
        callee.remote(*args)

    async def call(self, callee: Any, *args: Any) -> Any:
        return await callee.remote(*args)

    async def call_with_self(self, callee: Any) -> Any:
        return await callee.remote(self)

    async def wait_for_all(self, count: int) -> Any:
        done, _ = await asyncio.wait([echo.remote(n) for n in range(count)])
        return sorted([await ref for ref in done])

    def keep(self, values: list[Any]) -> bool:
        is_same = bool(self.kept == values[0])
        (self.kept,) = values
        return is_same

    def give(self) -> Any:
        return self.kept

    async def finish(self) -> Any:
        return await self.kept
