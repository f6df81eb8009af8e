"""The branches of the coroutine compiler that ``scenes.constructs`` does not take. Change none of these."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import enum
from types import SimpleNamespace
from typing import Any

import concoord_ray as concoord
from tests.formats.scenes.constructs import FUNCTIONS, Run

LAST: Any = None


async def expressions(stop: Any, note: Any) -> None:
    a, items = 7, [1, 2, 3, 4]
    note(a, f"{a!r:>{await stop(4)}}|{await stop(2.5):.2f}|{a}", items[await stop(1) : a : await stop(2)])
    note(a and await stop(0) and await stop(1), 0 or a - 7 or await stop(2), await stop(1) < a < 9 > await stop(3))
    note(1 < await stop(0) < await stop(5), a if await stop(0) else -a, not await stop(0), await stop(await stop(a)))
    note({**await stop({"a": 1}), "b": a, **await stop({"c": 2})}, max(*await stop([1, 2]), a, key=await stop(abs)))
    note((await stop(divmod))(a, await stop(2)), items.pop(), await stop(items.pop()), list(items))


async def statements(stop: Any, note: Any) -> Any:
    global LAST  # noqa: PLW0603
    import math as maths

    declared: int
    box, items = SimpleNamespace(n=10), [1, 2, 3]
    (await stop(box)).m = items[await stop(0)] = declared = await stop(4)
    (await stop(box)).n *= 2
    items[1:] += await stop([5])
    first, *rest = await stop("abc")
    del first
    assert await stop(1), "never"
    LAST = await stop("global")
    match await stop({"kind": 1, "size": 2}):
        case {"kind": 2}:
            await stop("two")
        case {"kind": kind, **others} if kind:
            note(await stop(kind), others)
    match rest:
        case []:
            await stop("empty")
    note(maths.floor(2.5), declared, vars(box), items, rest, sorted(name for name in locals() if name < "e"))


async def branches(stop: Any, note: Any) -> None:
    for n in range(4):
        if n == 0:
            await stop("zero")
        elif await stop(n) == 1:
            continue
        elif n == 2:
            note("two")
        else:
            await stop("three")
        note("end of", n)
    else:  # noqa: PLW0120
        await stop("exhausted")
    while n:
        n -= 1
        if await stop(n) == 2:
            continue
        note(n)
    else:  # noqa: PLW0120
        await stop("zero again")
    while await stop(True):
        await stop("once")
        break
    else:
        note("never")


async def deep_loops(stop: Any, note: Any) -> None:
    """Has too many blocks for a ``finally`` around each loop."""
    for a in "ab":
        for b in "c":
            for c in "d":
                for d in "e":
                    for e in "f":
                        for f in "g":
                            for g in "h":
                                for h in "i":
                                    for i in "j":
                                        for j in "k":
                                            for k in "lm":
                                                note(a, b, c, d, e, f, g, h, i, j, await stop(k), k)


async def scopes(stop: Any, note: Any) -> None:
    global LAST
    n, factor = "outer", 10
    # Python 3.10 lets an inner comprehension await only if the outer one does too.
    note([[await stop((n, m)) for m in range(n)] for n in (1, 2) if await stop(n)], n)
    note([[await stop(n) for n in range(n)] + [await stop(n)] for n in (1, 2)], n)
    note([(last := await stop(n)) * factor for n in range(4) if n if await stop(n != 2)], last, n)
    note([n * factor for n in await stop((1, 2))], [(seen := n) for n in (3, 4)], await stop(n), seen)
    note([(LAST := n) for n in (5,)], [(lambda k=(kept := n): k)() for n in (6,)], await stop(n), kept)  # noqa: PLC3002
    note({key: [await stop(value), key] for key, value in {"a": 1, "b": 2}.items()}, [m for m in "xy"])  # noqa: C416
    note([[n + m for m in (1, 2)] for n in (10, 20) if await stop(n)], [[n for n in "z"] for n in "y" if await stop(n)])  # noqa: C416
    note(any((found := m) > 1 for m in (1, 2, 3)), await stop(found))
    note({n async for n in _letters(stop) if await stop(n) == "a"}, {n: m async for n in _letters(stop) for m in "1"})
    calls: list[Any] = [(lambda: n, await stop(n))[0] for n in (1, 2)]  # noqa: B023
    note([call() for call in calls], n)


class Season(enum.Enum):
    SPRING = 1
    AUTUMN = 2


async def iterators(stop: Any, note: Any) -> None:
    prices, ordered = {"tea": 2, "cake": 3}, collections.OrderedDict(b=1, a=2)
    makers: list[Any] = [prices.items, ordered.keys, ordered.values, ordered.items, lambda: reversed(prices.values())]
    makers += [lambda: reversed(ordered), lambda: map(str, prices), lambda: filter(None, prices.values())]
    makers += [lambda: Season, lambda: frozenset({1, 2}), lambda: collections.deque("ab"), lambda: range(9, 0, -5)]
    for make in makers:
        for item in make():
            note(await stop(item))
            prices["cake"] += 1
            ordered["a"] += 1
    try:
        for name in prices:
            await stop(name)
            prices["soup"] = 4
    except RuntimeError:
        note("changed")


async def exceptions(stop: Any, note: Any) -> Any:
    try:
        await stop("protected")
        raise KeyError("plain handler")  # noqa: TRY301
    except (ValueError, KeyError) as error:
        note(repr(error))
    try:
        try:
            raise KeyError("inner")
        except:
            await stop("bare")
            raise
    except KeyError as error:
        try:
            raise ValueError(await stop("outer")) from error  # noqa: TRY301
        except ValueError as second:
            note(await stop("nested"), repr(second), repr(second.__cause__), repr(error))
    with contextlib.nullcontext(), contextlib.suppress(IndexError):
        note([][await stop(0)])
    try:
        try:
            for n in range(3):
                if await stop(n):
                    break
            while n:
                n -= 1
                continue
            else:  # noqa: PLW0120

                def result() -> str:
                    return "returned"

                return result()
        finally:
            await stop("inner finally")
    finally:
        await stop("outer finally")


async def sync_generators(stop: Any, note: Any) -> None:
    outer = _delegating(note)
    for item in outer:
        note(await stop(item), outer.send("sent"))
        note(await stop("throwing"), outer.throw(KeyError("thrown")))
        break
    await stop("closing")
    outer.close()
    begun, unstarted = _counting(), _counting()
    note(next(begun))
    note(await stop("begun"), next(begun))
    for n in unstarted:
        await stop(n)
    for n in _begun_elsewhere():
        await stop(n)


async def async_generators(stop: Any, note: Any) -> None:
    letters = _letters(stop)
    note(await anext(letters), await stop("between"), await letters.athrow(KeyError()))
    note(await anext(letters, "default"))
    async with contextlib.aclosing(_letters(stop)) as closed:
        async for letter in closed:
            await stop(letter)
            break


class _Base:
    async def describe(self, stop: Any) -> Any:
        return await stop("base")


class _Derived(_Base):
    __secret = "private"

    async def describe(self, stop: Any, *more: Any, sign: str = "+", **named: Any) -> Any:
        __own = [(await stop(__n), __n) for __n in more]
        return await super().describe(stop), self.__secret, __own, await stop(sign), named

    def __await__(self) -> Any:
        return asyncio.sleep(0, "awaited").__await__()


async def methods(stop: Any, note: Any) -> None:
    note(await _Derived().describe(stop, 1, 2, unit="kg"), await _Derived())
    given = [[stop(1)]]
    note([await each for each in asyncio.as_completed(*given)])


def _counting() -> Any:
    yield 1
    yield 2
    yield 3


def _begun_elsewhere() -> Any:
    numbers = _counting()
    next(numbers)
    return numbers


def _echoing(note: Any) -> Any:
    try:
        note((yield "first"))
        yield "second"
    except KeyError as error:
        yield repr(error)
    finally:
        note("inner closed")


def _delegating(note: Any) -> Any:
    try:
        yield from _echoing(note)
    finally:
        note("outer closed")


async def _letters(stop: Any) -> Any:
    try:
        yield await stop("a")
        yield "b"
    except KeyError:
        yield await stop("caught")


GROUPS: dict[str, list[Any]] = {
    "common": FUNCTIONS,
    "rare": [expressions, statements, branches, deep_loops, scopes, iterators, exceptions, sync_generators],
}
GROUPS["rare"] += [async_generators, methods]


@concoord.replicated(determinism="ignore")
class Suspended:
    """Has one task for each await that the functions execute, which is suspended there."""

    def __init__(self, group: str) -> None:
        self.functions = GROUPS[group]
        self.gate = asyncio.Event()
        self.runs: list[tuple[str, Run, Any]] = []

    async def begin(self) -> int:
        for function in self.functions:
            for n in range(1, (await Run().of(function)).n_stops + 1):
                run = Run(n, self.gate)
                self.runs.append((function.__name__, run, asyncio.create_task(run.of(function))))
        return len(self.runs)

    def open(self) -> None:
        self.gate.set()

    def cancel(self) -> None:
        for _, run, task in self.runs:
            run.notes.clear()
            task.cancel()

    def count_ended(self) -> int:
        return sum(task.done() for _, _, task in self.runs)

    def outcomes(self) -> list[Any]:
        """Return each distinct outcome of each function, with the awaits from which its tasks have come to that."""
        found: dict[Any, list[int]] = {}
        for name, run, task in self.runs:
            state = "waits" if not task.done() else "cancelled" if task.cancelled() else repr(task.exception())
            found.setdefault((name, state, " ".join(run.notes)), []).append(run.waits_at)
        return [(*outcome, awaits) for outcome, awaits in found.items()]
