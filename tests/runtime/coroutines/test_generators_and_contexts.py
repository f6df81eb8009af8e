"""Generators, the managers made of them, context variables and comprehensions do around an await what Python does."""

from __future__ import annotations

import asyncio
import decimal
import gc
import heapq
import inspect
import re
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, aclosing, asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar, copy_context
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.runtime.pickling.values.values import encode
from tests.executor.state_machine.log import calling, error, result
from tests.runtime.coroutines.restored import RebornLog
from tests.runtime.coroutines.test_differential import Step, on_asyncio, on_replicas

REQUEST: ContextVar[Any] = ContextVar("request", default="nobody")


async def echo(value: Any = None) -> Any:
    return await asyncio.sleep(1, value)


class Traced:
    def __init__(self) -> None:
        self.trace: list[Any] = []
        self.lock = asyncio.Lock()
        self.table = {"a": 1, "b": 2}

    def note(self, value: Any) -> None:
        self.trace.append(value)

    def seen(self) -> tuple[list[Any], bool]:
        return self.trace, self.lock.locked()

    @contextmanager
    def _timed(self) -> Iterator[int]:
        self.note(bool(left_over := re.match("a", "a")) and left_over is not None)
        try:
            yield 1
        except KeyError:
            self.note("swallowed")
        finally:
            self.note("timed")

    @asynccontextmanager
    async def _locked(self) -> AsyncIterator[int]:
        async with self.lock:
            with self._timed():
                try:
                    yield await echo(2)
                finally:
                    self.note(await echo("unlocking"))

    def _values(self) -> Any:
        try:
            yield from self.table.values()
            return (yield 3)
        finally:
            self.note("closed")

    async def _stream(self) -> Any:
        async with self.lock:
            try:
                for value in self._values():
                    self.note((yield await echo(value)))
            finally:
                self.note(await echo("stream closed"))


class Generators(Traced):
    async def case_managers(self) -> None:
        later = self._timed()
        async with self._locked() as value:
            self.table.pop(await echo(value))  # The manager swallows the KeyError.
        with later, suppress(StopIteration), self._timed():
            raise StopIteration(await echo())

    async def case_exit_stacks(self) -> None:
        with ExitStack() as plain:
            plain.enter_context(self._timed())
            async with AsyncExitStack() as stack:
                self.note(await stack.enter_async_context(self._locked()))
                raise KeyError(await echo())

    async def case_loops(self) -> None:
        for index, value in enumerate(self._values()):
            self.table["b"] += await echo(value)
            self.note((index, value))
        self.note([value async for value in self._stream()])
        self.note([await echo(value) for value in heapq.merge([1, 3], [2])])

    async def case_loops_that_are_left(self) -> None:
        with suppress(KeyError):
            for value in self._values():
                raise KeyError(await echo(value))
        self.note("after the error")
        async for _ in self._stream():
            break
        self.note("after the break")
        async with aclosing(self._stream()) as stream:
            async for _ in stream:
                return

    async def case_variables(self) -> None:
        values = alias = self._values()
        stream = self._stream()
        for value in values:
            self.note(await echo(value))
            break
        self.note((next(alias), inspect.isgenerator(alias), inspect.isasyncgen(stream)))
        del values, alias
        self.note(await asyncio.wait_for(anext(stream), 5))
        self.note(await anext(stream, "default"))
        self.note(await stream.asend("sent"))

    def __iter__(self) -> Iterator[int]:
        self.note((yield from self._values()))

    async def __aiter__(self) -> AsyncIterator[int]:
        for value in self:
            yield value

    async def _consume(self, stream: Any) -> None:
        self.note([await echo(value) async for value in stream])

    async def case_special_methods(self) -> None:
        await self._consume(self)

    def case_started_by_a_plain_method(self) -> None:
        self.task = asyncio.create_task(self._consume(self._stream()))

    def _stored(self) -> Any:
        self.stored = self._values()
        return self.stored

    async def case_a_shared_generator_stays_one(self) -> None:
        for value in self._stored():
            self.note((value, next(self.stored), await self.lock.acquire()))
            break
        del self.stored


class Contexts(Traced):
    def __init__(self) -> None:
        super().__init__()
        self.own: ContextVar[int] = ContextVar("own")

    async def case_rounding(self) -> None:
        decimal.setcontext(decimal.Context())
        decimal.getcontext().rounding = decimal.ROUND_HALF_UP
        with decimal.localcontext() as local:
            local.prec = await echo(3)
            self.note(await echo(decimal.Decimal(1)) / 3)
        await echo()
        self.note((round(decimal.Decimal("2.665"), 2), decimal.Decimal(1) / 3))

    async def case_tokens(self) -> None:
        tokens = [REQUEST.set("first"), REQUEST.set("second"), self.own.set(1)]
        for token in reversed(tokens):
            await echo()
            self.note((REQUEST.get(), self.own.get(None)))
            token.var.reset(token)
        await echo()
        self.note(REQUEST.get())
        try:
            REQUEST.reset(tokens[0])
        except RuntimeError:
            self.note("used")

    async def _child(self, name: str) -> Any:
        inherited = REQUEST.get()
        REQUEST.set(name)
        return await echo(inherited), REQUEST.get()

    async def case_tasks_inherit_a_copy(self) -> None:
        REQUEST.set("parent")
        copy = copy_context()
        self.note(await asyncio.gather(self._child("a"), self._child("b")))
        if sys.version_info >= (3, 11):
            await asyncio.create_task(self._child("c"), context=copy)
        self.note((REQUEST.get(), copy[REQUEST]))


# ruff: noqa: B023  # Late binding is the subject.
@contextmanager
def counted(name: str) -> Iterator[None]:
    token = REQUEST.set(name)
    yield
    REQUEST.reset(token)


@asynccontextmanager
async def awaited(name: str) -> AsyncIterator[None]:
    with counted(await echo(name)):
        yield


def delays() -> Any:
    """Yield delays as ``backoff`` does."""
    yield
    for delay in range(3):
        yield delay + 1


def doubling(delay: int = 1) -> Iterator[int]:
    while True:
        yield delay
        delay *= 2


def primed(generator_function: Any) -> Any:
    generator = generator_function()
    next(generator)
    return generator


class Idioms(Traced):
    @counted("plain")
    def _request(self) -> Any:
        return REQUEST.get()

    @awaited("async")
    async def case_managers_as_decorators(self) -> None:
        self.note((await echo(self._request()), REQUEST.get()))

    async def case_subclass_of_a_manager(self) -> None:
        subclass = type("Span", (type(counted("")),), {})
        with subclass(inspect.unwrap(counted), ("span",), {}):
            self.note((await echo(), REQUEST.get()))

    async def case_generators_that_have_begun(self) -> None:
        wait = primed(delays)
        numbers = doubling()
        for _ in range(2):
            self.note(await echo((next(wait), next(numbers))))

    async def case_variables_that_are_no_globals(self) -> None:
        self.inner = [ContextVar[int]("inner")]
        local = ContextVar[int]("local")
        self.inner[0].set(1)
        local.set(2)
        await echo()
        self.note((self.inner[0].get(), local.get()))


class Comprehensions(Traced):
    async def case_each_run_has_its_own_cells(self) -> None:
        functions: list[Any] = []
        for row in [1], [2, 3]:
            functions += [lambda: x for x in await echo(row)]
            functions += [await echo(lambda: __x) for __x in row]
            functions += [await echo(lambda y=x: (x, y)) for x in row]
            functions += [f for x in row for f in await echo([lambda: (x, y) for y in row])]
        self.note([function() for function in functions])

    async def _at_once(self, value: Any) -> Any:
        return value

    async def case_generator_expressions(self) -> None:
        lazy: list[Any] = []
        for row in [1], [2]:
            lazy += [(x + y for y in [x]) for x in await self._at_once(row)]
        self.note([list(items) for items in lazy])

    async def case_inner_names_stay(self) -> None:
        functions: list[Any] = [lambda x=x: [x for x in [x]] for x in await echo([1])]  # noqa: C416
        self.note((functions[0](), functions[0](x=5)))


CASES = [(cls, name) for cls in (Generators, Contexts, Idioms, Comprehensions) for name in vars(cls) if "case_" in name]


@pytest.mark.parametrize(("cls", "method"), CASES)
def test_a_method_does_what_it_does_on_asyncio(cls: type, method: str) -> None:
    steps: list[Step] = [("call", (method,)), ("wait", 30)]
    expected = on_asyncio(cls, steps)
    assert expected[0] == {0: None}
    assert on_replicas(cls, steps) == expected


@pytest.mark.parametrize("seconds", [0.5, 1.5, 2.5])
def test_a_cancellation_passes_through_a_manager(seconds: float) -> None:
    steps: list[Step] = [("call", ("case_managers",)), ("wait", seconds), ("cancel", 0), ("wait", 30)]
    assert on_replicas(Generators, steps) == on_asyncio(Generators, steps)


class Holding(Traced):
    async def hold(self) -> str:
        REQUEST.set("holder")
        with self._timed():
            await echo()
        return str(REQUEST.get())

    async def stream(self) -> None:
        async for _ in self._stream():
            await echo()

    async def collect_garbage(self) -> int:
        gc.collect()
        await asyncio.sleep(0)
        return hash(asyncio.get_running_loop().create_future())

    async def leak(self) -> Any:
        await asyncio.sleep(0)
        return self._stream()


def test_the_decorator_accepts_them() -> None:
    concoord.replicated(type("Accepted", (Generators,), {"__iter__": None, "__aiter__": None}))


@pytest.mark.filterwarnings("error::concoord_ray.NondeterminismWarning")
def test_a_task_may_change_its_decimal_context_without_a_warning() -> None:
    class Rounding:
        async def round_up(self) -> None:
            decimal.getcontext().rounding = decimal.ROUND_HALF_UP

    concoord.replicated(Rounding)


def test_a_generator_in_a_discarded_copy_is_not_closed() -> None:
    client = RebornLog().open()
    holding = client.create(Holding)
    client.park(holding, "stream")
    client.log.pass_time(1)
    client.call(holding, "collect_garbage")  # The log compares the replicas, of which only one finds garbage.
    assert client.call(holding, "seen") == ([], True)


def test_a_context_variable_of_the_script_goes_by_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules["__main__"], "REQUEST", REQUEST, raising=False)
    assert b"nobody" in encode(REQUEST)


def test_a_generator_cannot_be_a_result() -> None:
    client = RebornLog().open()
    assert "cannot pickle 'async_generator'" in str(error(client.ask(calling(client.create(Holding), "leak"))))


def test_an_upgrade_keeps_a_call_in_a_manager_that_is_a_decorator() -> None:
    client = RebornLog().open()
    idioms = client.create(Idioms)
    client.park(idioms, "case_managers_as_decorators")
    client.upgrade(idioms, type("Later", (Idioms,), {"__module__": __name__}))
    client.log.pass_time(1)
    assert result(client.log.pass_time(1)[0]) is None


def test_an_upgrade_keeps_a_manager_and_the_context_variables() -> None:
    client = RebornLog().open()
    holding = client.create(Holding)
    client.park(holding, "hold")
    client.upgrade(holding, type("Later", (Holding,), {"__module__": __name__}))
    assert result(client.log.pass_time(1)[0]) == "holder"
    assert client.call(holding, "seen") == ([True, "timed"], False)
