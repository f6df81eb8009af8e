"""An await in each construct that the compiler knows. Golden files have these functions, so change none.

``await stop(value)`` returns the value. For each such await that a function executes, one task is saved that is
suspended there. It must go on to ``note`` what plain Python does.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any


async def operands(stop: Any, note: Any) -> None:
    a, items = 7, [1, 2, 3]
    note(a - await stop(1), -await stop(2), (await stop(3j)).imag, items[a - 7 : await stop(2)])
    note([a, *items, *await stop("xy")], (a, await stop(4)), {a, await stop(7)})
    note({a: items, **{"k": a}, await stop(5): await stop(6)}, dict(b=a, **{"c": a}, d=await stop(8)))  # noqa: PIE800, PIE804
    note(f"{a:03} {await stop('text')!r}", (b := await stop(9)) + await stop(b), await stop(a) == 7)


async def conditions(stop: Any, note: Any) -> None:
    a = 1
    note(await stop(1) and await stop(2), await stop(0) or await stop(3), a < await stop(2) < await stop(3))
    for flag in (True, False):
        note(await stop("yes") if await stop(flag) else await stop("no"))
        if await stop(flag):
            note(await stop("if"))
        else:
            note(await stop("else"))
    for subject in ([4, 5], "other"):
        match await stop(subject):
            case [x, y]:
                note(await stop(x), y)
            case _:
                note(await stop("default"))


async def assignments(stop: Any, note: Any) -> Any:
    box, items = SimpleNamespace(n=10), [1, 2]
    a, b = await stop((3, 4))
    c: int = await stop(5)
    items[await stop(0)] = box.m = a + b
    a -= await stop(6)
    box.n -= await stop(7)
    items[await stop(1)] -= await stop(8)
    note(a, b, c, vars(box), items)
    return await stop("result")


async def comprehensions(stop: Any, note: Any) -> None:
    n = "outer"
    note([(n, await stop(m)) for n in (1, 2) if await stop(n) for m in range(n)], n)
    note({await stop(n) for n in (1, 2)}, {n: await stop(-n) for n in (1, 2)}, sum(n for n in await stop([1, 2])))
    note([call() for call, _ in [(lambda: k, await stop(k)) for k in (1, 2)]])  # noqa: B023
    calls = [lambda: j for j in (3, 4)]  # noqa: B023
    note([n async for n in _async_numbers(stop)], [call() for call in calls])


async def loops(stop: Any, note: Any) -> None:
    n = 0
    while n < 2:
        n += 1
        await stop(n)
    while await stop(n):
        n -= await stop(1)
    else:  # noqa: PLW0120
        await stop("else")
    prices = {"tea": 2, "cake": 3}
    for items in (prices, {1, 2}, "ab"):
        for item in items:
            await stop(item)
    for parts in zip(prices.values(), enumerate(prices.items()), strict=True):
        await stop(parts)
    for n in _numbers():
        await stop(n)
    for n in await stop(range(3)):
        if await stop(n):
            break
    async for n in _async_numbers(stop):
        await stop(n)
    else:  # noqa: PLW0120
        note(await stop("over"))


async def handlers(stop: Any, note: Any) -> None:
    for kind in (KeyError, ValueError, None):
        try:
            if kind:
                raise kind(await stop("text")) from await stop(None)
        except KeyError as error:
            note(await stop("first"), repr(error))
        except ValueError:
            note(await stop("second"), repr(sys.exc_info()[1]))
        else:
            await stop("else")
        finally:
            note("finally")
    try:
        assert await stop(0), await stop("why")
    except AssertionError as error:
        note(error.args)


async def cleanups(stop: Any, note: Any) -> Any:
    for way in ("end", "continue", "break", "raise", "return"):
        with contextlib.suppress(KeyError):
            for turn in range(2):
                try:
                    if way == "continue":
                        continue
                    if way == "break":
                        break
                    if way == "raise":
                        raise KeyError(way)
                    if way == "return":
                        return await stop("result")
                finally:
                    await stop(way)
                note(turn)
            note("after the loop")
    return None


async def managers(stop: Any, note: Any) -> None:
    for fails in (False, True):
        async with _async_manager(stop) as a, contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(stop, "callback")
            with _manager(note, await stop("argument")) as b:
                note(a, b, await stop("inside"))
                if fails:
                    raise KeyError


async def generators(stop: Any, note: Any) -> None:
    numbers = _async_numbers(stop)
    note(await anext(numbers, None), await numbers.asend("sent"))
    await numbers.aclose()


async def closures(stop: Any, note: Any) -> None:
    total = 1

    async def add(n: int) -> None:
        nonlocal total
        total += await stop(n)

    later = add(2)
    await add(3)
    await later
    note(await stop(total), later.__class__.__name__)


async def of_asyncio(stop: Any, note: Any) -> None:
    note(await asyncio.gather(stop(1)), await asyncio.shield(stop(2)), await asyncio.wait_for(stop(3), 3600))
    done, _ = await asyncio.wait([asyncio.create_task(stop(4))])
    note(done.pop().result())
    note(sorted([await each for each in asyncio.as_completed([stop(5), stop(5), stop(5)])]))


def _numbers() -> Any:
    yield 1
    yield from (2, 3)


async def _async_numbers(stop: Any) -> Any:
    try:
        yield await stop((yield await stop(1)))
    finally:
        await stop("closing")


@contextlib.contextmanager
def _manager(note: Any, value: str) -> Any:
    try:
        yield value
    finally:
        note("left")


@contextlib.asynccontextmanager
async def _async_manager(stop: Any) -> Any:
    try:
        yield await stop("entering")
    except KeyError:
        await stop("failed")
    else:
        await stop("leaving")


FUNCTIONS = [operands, conditions, assignments, comprehensions, loops, handlers, cleanups, managers, generators]
FUNCTIONS += [closures, of_asyncio]
if sys.version_info >= (3, 11):
    _newer = ModuleType(f"{__package__}.since_python311")
    _newer.__file__ = str(Path(__file__).with_name("since_python311.txt"))
    SourceFileLoader(_newer.__name__, _newer.__file__).exec_module(_newer)
    FUNCTIONS += [_newer.exception_groups, _newer.task_groups]


class Run:
    """One execution of a function, which waits for the gate at one of its stops."""

    def __init__(self, waits_at: int = -1, gate: Any = None) -> None:
        self.waits_at, self.gate = waits_at, gate
        self.n_stops = 0
        self.notes: list[str] = []

    def note(self, *values: Any) -> None:
        self.notes.append(repr(values))

    async def stop(self, value: Any) -> Any:
        self.note(value)
        self.n_stops += 1
        if self.n_stops == self.waits_at:
            await self.gate.wait()
        return value

    async def of(self, function: Any) -> Run:
        self.note(await function(self.stop, self.note))
        return self
