"""Generate the programs of one caller, run them on an ensemble, and compare each answer with that of the plain class.

A program is written as Ray's users write theirs: it seldom waits for one call before it makes the next, and it does not
keep every ref in a variable. The plain objects are called in the program's order.
"""

from __future__ import annotations

import asyncio
import enum
import queue
import random
import zlib
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass
from typing import Any

import ray

import concoord_ray as concoord

_STEPS = 40
#: Ray can leave one caller's ``_same`` queued for as long as the other callers keep all CPUs taken.
_PATIENCE_S = 600.0
#: On both sides of the 100 kB above which Ray keeps a value in its object store.
_SIZES = (0, 10, 10, 1000, 90_000, 110_000, 300_000)


class Store:
    """Its answers show which calls came before."""

    def __init__(self) -> None:
        self.count = 0
        self.last: Any = None

    def swap(self, value: Any) -> Any:
        self.count += 1
        self.last, before = value, self.last
        return before

    def step(self) -> int:
        self.count += 1
        return self.count

    def make(self, size: int) -> bytes:
        return bytes(size)

    def pass_back(self, other: Store) -> Store:
        return other

    @concoord.readonly
    def get_count(self) -> int:
        return self.count

    @concoord.readonly
    def get_last(self) -> Any:
        return self.last


ReplicatedStore: Any = concoord.replicated(type("ReplicatedStore", (Store,), {}))

#: The methods that change nothing, so that it does not matter whether a cancellation comes in time.
_HARMLESS = ("make", "pass_back", "get_count", "get_last")


class Way(enum.Enum):
    DIRECT = enum.auto()
    REMOTE = enum.auto()
    #: The coroutine is gathered with those of the steps right after it that go the same way.
    AIO = enum.auto()


class Fate(enum.Enum):
    """The use that a program makes of the ref of a ``.remote()``."""

    READ_AT_ONCE = enum.auto()
    READ_LATER = enum.auto()
    DROPPED = enum.auto()
    CANCELLED = enum.auto()
    AWAITED = enum.auto()
    PASSED_TO_TASK = enum.auto()


class Form(enum.Enum):
    """How an argument is given."""

    VALUE = enum.auto()
    PUT = enum.auto()
    #: As the ref of a task that has only just been started.
    TASK = enum.auto()
    #: As the ref of a call of the other store, which has only just been made.
    CALL = enum.auto()
    HANDLE = enum.auto()


@dataclass(frozen=True)
class Step:
    """One call. ``argument`` is a value, or for a handle the name of its object."""

    target: str
    method: str
    way: Way
    fate: Fate
    form: Form | None = None
    argument: Any = None

    def __repr__(self) -> str:
        given = "" if self.form is None else f"{self.form.name} {_summary(self.argument)}"
        return f"{self.target}.{self.method}({given}) {self.way.name} {self.fate.name}"


def generate(seed: int) -> list[Step]:
    """Return a program for two stores and two queues."""
    rng = random.Random(seed)
    steps: list[Step] = []
    while len(steps) < _STEPS:
        if rng.random() < 0.15:
            steps += _queue_steps(rng)
        else:
            steps.append(_store_step(rng))
    return steps + [Step(name, "get_count", Way.DIRECT, Fate.READ_AT_ONCE) for name in "ab"]


def _store_step(rng: random.Random) -> Step:
    target, other = rng.sample("ab", 2)
    methods = {"swap": 4, "step": 4, "get_count": 4, "get_last": 2, "make": 2, "pass_back": 1}
    (method,) = rng.choices(list(methods), list(methods.values()))
    (way,) = rng.choices(list(Way), (1, 6, 2))
    fate = rng.choice([*Fate, Fate.READ_LATER, Fate.READ_LATER, Fate.DROPPED])
    if fate is Fate.CANCELLED and method not in _HARMLESS:
        fate = Fate.DROPPED
    if method == "swap":
        (form,) = rng.choices((Form.VALUE, Form.PUT, Form.TASK, Form.CALL), (6, 4, 1, 1))
        value = bytes(rng.choice(_SIZES)) if form is Form.CALL else rng.randbytes(rng.choice(_SIZES))
        return Step(target, method, way, fate, form, value)
    if method == "make":
        return Step(target, method, way, fate, rng.choice((Form.VALUE, Form.PUT)), rng.choice(_SIZES))
    if method == "pass_back":
        return Step(target, method, way, fate, Form.HANDLE, other)
    return Step(target, method, way, fate)


def _queue_steps(rng: random.Random) -> list[Step]:
    """Return a ``put`` and a ``get``. If the ``get`` comes first, it waits in the queue while the program goes on."""
    form, item = (Form.HANDLE, "a") if rng.random() < 0.3 else (Form.VALUE, rng.randbytes(rng.choice(_SIZES)))
    fate = rng.choice(list(Fate))
    if fate in (Fate.DROPPED, Fate.CANCELLED):  # It may take the item or not, so nothing about this queue is compared.
        return [Step("spare", "put", Way.REMOTE, Fate.DROPPED, form, item), Step("spare", "get", Way.REMOTE, fate)]
    put = Step("queue", "put", rng.choice(list(Way)), Fate.DROPPED, form, item)
    size = Step("queue", "qsize", rng.choice(list(Way)), Fate.READ_LATER)
    get = Step("queue", "get", Way.REMOTE, fate)
    return [get, size, put] if fate is Fate.READ_LATER else [put, size, get]


def expected(program: list[Step]) -> list[Any]:
    """Return the ``_summary`` of each step's result with the plain classes."""
    objects: dict[str, Any] = {"a": Store(), "b": Store(), "queue": queue.Queue(), "spare": queue.Queue()}
    names = {id(value): name for name, value in objects.items()}
    results: list[Any] = []
    waiting_get: int | None = None
    for step in program:
        target = objects[step.target]
        if step.method == "get" and target.empty():
            waiting_get = len(results)
            results.append(None)
            continue
        arguments = [] if step.form is None else [objects[step.argument] if step.form is Form.HANDLE else step.argument]
        results.append(getattr(target, step.method)(*arguments))
        if step.method == "put" and waiting_get is not None:
            results[waiting_get] = target.get()
            waiting_get = None
    return [names.get(id(result)) or _summary(result) for result in results]


def _summary(value: Any) -> Any:
    return f"{len(value)} bytes {zlib.crc32(value):08x}" if isinstance(value, bytes) else value


@ray.remote(num_cpus=2, max_retries=0)  # So that Ray starts few workers for it.
def _same(value: Any) -> Any:
    return value


class Run:
    """One run of a program on an ensemble.

    ``wait`` takes a function that makes an awaitable, and runs that to its end. Unless the caller is on an event loop,
    it never suspends, and so all else in a run is what a caller without an event loop does.
    """

    def __init__(self, ensemble: str, wait: Callable[[Callable[[], Awaitable[Any]]], Awaitable[Any]]) -> None:
        self._wait = wait
        self._objects = {name: ReplicatedStore.options(ensemble=ensemble).remote() for name in "ab"}
        self._objects |= {name: concoord.Queue.options(ensemble=ensemble).remote() for name in ("queue", "spare")}
        self._results: dict[int, Any] = {}
        self._to_read: dict[int, Any] = {}
        self._to_gather: list[tuple[int, Step]] = []

    async def differences(self, program: list[Step]) -> list[str]:
        """Run the program, and describe the answers that are not those of the plain classes."""
        for number, step in enumerate(program):
            if step.way is Way.AIO:
                self._to_gather.append((number, step))
                continue
            await self._gather()
            if step.way is Way.DIRECT:
                self._results[number] = self._method(step)(*self._arguments(step))
            else:
                await self._remote(number, step)
        for number, ref in self._to_read.items():
            self._results[number] = await self._read(ref)
        names = {handle: name for name, handle in self._objects.items()}
        wanted = expected(program)
        found = {
            number: names[result] if isinstance(result, concoord.Handle) else _summary(result)
            for number, result in sorted(self._results.items())
        }
        return [
            f"step {number}, {program[number]}, gave {result} for {wanted[number]}, after {program[:number][-4:]}"
            for number, result in found.items()
            if result != wanted[number]
        ]

    async def _remote(self, number: int, step: Step) -> None:
        def call() -> Any:
            return self._method(step).remote(*self._arguments(step))

        if step.fate is Fate.READ_AT_ONCE:
            self._results[number] = await self._read(call())
        elif step.fate is Fate.READ_LATER:
            self._to_read[number] = call()
        elif step.fate is Fate.DROPPED:
            call()
        elif step.fate is Fate.CANCELLED:
            ray.cancel(call())
        elif step.fate is Fate.AWAITED:
            self._results[number] = await self._wait(call)
        else:
            self._to_read[number] = _same.remote(call())

    async def _gather(self) -> None:
        steps, self._to_gather = self._to_gather, []

        def gather() -> Awaitable[list[Any]]:
            return asyncio.gather(*(self._method(step).aio(*self._arguments(step)) for _, step in steps))

        if steps:
            self._results.update(zip((number for number, _ in steps), await self._wait(gather), strict=True))

    async def _read(self, ref: Any) -> Any:
        if asyncio._get_running_loop() is None:
            return ray.get(ref, timeout=_PATIENCE_S)
        return await self._wait(lambda: ref)

    def _method(self, step: Step) -> Any:
        return getattr(self._objects[step.target], step.method)

    def _arguments(self, step: Step) -> list[Any]:
        if step.form is Form.PUT:
            return [ray.put(step.argument)]
        if step.form is Form.TASK:
            return [_same.remote(step.argument)]
        if step.form is Form.CALL:
            return [self._objects["b" if step.target == "a" else "a"].make.remote(len(step.argument))]
        if step.form is Form.HANDLE:
            return [self._objects[step.argument]]
        return [] if step.form is None else [step.argument]


async def _on_this_loop(make: Callable[[], Awaitable[Any]]) -> Any:
    return await asyncio.wait_for(make(), _PATIENCE_S)


async def _on_new_loop(make: Callable[[], Awaitable[Any]]) -> Any:
    return asyncio.run(_on_this_loop(make))


async def _run_all(ensemble: str, seeds: Iterable[int], times: int, wait: Any) -> list[str]:
    found: list[str] = []
    for seed in seeds:
        program = generate(seed)
        for _ in range(times):
            found += [f"program {seed}: {text}" for text in await Run(ensemble, wait).differences(program)]
    return found


def run_here(ensemble: str, seeds: Iterable[int], times: int) -> list[str]:
    """Run each program so many times without an event loop, and return all differences."""
    running: Coroutine[None, None, list[str]] = _run_all(ensemble, seeds, times, _on_new_loop)
    try:
        running.send(None)
    except StopIteration as end:
        return list(end.value)
    raise AssertionError("a run without an event loop was suspended")


in_task: Any = ray.remote(max_retries=0)(run_here)


@ray.remote
class InActor:
    def run(self, ensemble: str, seeds: Iterable[int], times: int) -> list[str]:
        return run_here(ensemble, seeds, times)


@ray.remote
class InAsyncActor:
    async def run(self, ensemble: str, seeds: Iterable[int], times: int) -> list[str]:
        return await _run_all(ensemble, seeds, times, _on_this_loop)
