"""The application of the stories. Golden files have its classes, and their calls use its names, so change none."""

from __future__ import annotations

import argparse
import asyncio
import collections
import contextvars
import dataclasses
import datetime as dt
import enum
import functools
import inspect
import operator
import os
import sys
import time
import uuid
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePosixPath
from random import Random
from types import MappingProxyType, SimpleNamespace
from typing import Any, Generic, NamedTuple, TypeVar

import numpy as np
import ray
from ray import cancel as cancel_task
from ray import kill as kill_actor

import concoord_ray as concoord
from concoord_ray import CallTimeout, call_later, objects
from concoord_ray import key as own_key
from concoord_ray import now as wall_time
from concoord_ray.api.objects import lookup
from concoord_ray.cli.classic import samples
from concoord_ray.cli.classic.endpoints import Endpoints
from concoord_ray.protocol import family_keys
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.threadingobject import DCondition, DLock, DMultiLock, DQueue, DSemaphore
from tests.formats.transcripts import constructs

__all__ = ["Endpoints", "constructs", "operator", "samples"]
globals().update({name: getattr(samples, name) for name in samples.__all__})
replicated: Any = concoord.replicated(determinism="ignore")


def create(name: str, cls: Any, *args: Any, **kwargs: Any) -> Any:
    return decorated(cls, name=name).remote(*args, **kwargs)


def decorated(cls: Any, **options: Any) -> Any:
    return cls.options(**options) if hasattr(cls, "options") else concoord.ReplicatedClass(cls, **options)


def once(method: Any, key: object) -> Any:
    return method.options(idempotency_key=str(key))


def through(block: Any, error: BaseException | None = None) -> Any:
    """Enter a ``with`` block and leave it, perhaps by an error."""
    with block as value:
        if error is not None:
            raise error
        return value


def acquired(grant: Any) -> Any:
    assert grant.acquire()
    return grant


def text_of_error(function: Any, *words: str) -> list[Any]:
    """Return the class of a function's error, and which of the words its text has."""
    try:
        return [function()]
    except Exception as error:
        return [type(error).__name__, *(word for word in words if word in str(error))]


def shard_of(key: Any) -> str:
    return family_keys.shard_of(family_keys.text_of_key(key), ("east", "north", "west"))


def report(name: str) -> dict[str, Any]:
    """Return the stored facts that ``inspect`` reports."""
    found: Any = concoord.inspect(name)
    failure = found.timer_failure
    facts = {
        "version": found.version,
        "timer failures": failure and (failure.count, round(failure.at_s, 2), failure.traceback.split()[-1]),
        "outgoing": [(call.target, round(call.age_s, 2), call.attempt) for call in found.outgoing],
        "older": [(tasks.method, tasks.is_call, tasks.count) for tasks in found.older],
        "waiting": [(each.process, each.method, each.line) for each in found.use.waiting],
    }
    return {name: fact for name, fact in facts.items() if fact}


def declarations(handle: Any) -> dict[str, Any]:
    """Return the stored flags and the signature of each method of a user's class."""
    methods = handle.concoord_info().methods
    renamed = {"ACQUIRES": "TAKES", "RELEASES": "GIVES_BACK"}  # The golden transcripts have the earlier names.
    names = {flag: renamed.get(name, name) for name, flag in MethodFlag.__members__.items()}
    named = {name: sorted(names[flag] for flag in MethodFlag if flags & flag) for name, flags in methods.items()}
    return {name: (flags, str(inspect.signature(getattr(handle, name)))) for name, flags in named.items()}


def origins() -> list[Any]:
    return [(each.name, each.class_name, round(each.created_s, 3), each.line) for each in lookup.list_details()]


# Values.


class Declined(Exception):
    pass


class Color(enum.Enum):
    RED = 1
    BLUE = "blue"


class Level(enum.IntEnum):
    HIGH = 30


class Region(str, enum.Enum):
    EAST = "east"


@dataclasses.dataclass(frozen=True)
class Point:
    x: int
    y: float = 0.5


class Pair(NamedTuple):
    left: Any
    right: Any


@dataclasses.dataclass(frozen=True)
class Row:
    """The player makes this a class of the script."""

    number: int


Row.__module__ = "__main__"


class Plain:
    def __init__(self, value: Any) -> None:
        self.value = value

    def __repr__(self) -> str:
        return f"Plain({self.value!r})"


FAMILY_KEYS: list[Any] = ["ann", "Ann", "", " a b ", "it's", '"quoted"', "back\\slash", "two\nlines", "a[1]", "a/b.c"]
FAMILY_KEYS += [
    "Zoë",
    "Zoe\u0308",
    "東京🙂",
    "17",
    "-3",
    "x" * 300,
    17,
    0,
    -3,
    1 << 70,
    Level.HIGH,
    Region.EAST,
    np.int64(99),
]
KEYS: list[Any] = [None, False, 7, -1, 1 << 70, 2.5, 3.0, "", "7", "Zoë", b"7", "long" * 300, (), (1, "a", (2.5, None))]
KEYS += [frozenset({1, "a"}), Color.RED, Color.BLUE, Level.HIGH, Region.EAST, Point(1), Pair(1, 2), Fraction(1, 3), 2j]
KEYS += [Decimal("1.10"), uuid.UUID(int=5), PurePosixPath("a/b"), range(3), dt.date(2027, 1, 4), dt.timedelta(1, 2)]
KEYS += [dt.datetime(2027, 1, 4, 5, 6, 7, 8, dt.timezone.utc), dt.time(5, 6), np.int64(99), np.float64(0.25)]
VALUES: list[Any] = [
    *KEYS,
    True,
    float("inf"),
    [],
    [1, [2, (3,)]],
    {"b": 1, "a": {2: None}},
    {3, 1, 2},
    bytearray(b"ab"),
]
VALUES += [list(range(300)), collections.OrderedDict(b=1, a=2), collections.deque([1], 3), collections.Counter("aab")]
VALUES += [SimpleNamespace(a=1), argparse.Namespace(rate=0.1), Plain([1]), np.arange(6.0).reshape(2, 3), len, Point]
VALUES += [{1: 1, "a": 2.0}, [float("nan")], {"plain": 1, "other": Plain(2)}]


@replicated
class Journal:
    def __init__(self, title: Any = "", *more: Any, pages: int = 100, **options: Any) -> None:
        self.entries = [title, pages, *more, *options.items()]

    def add(self, entry: Any = None, *more: Any, urgent: bool = False, **tags: Any) -> int:
        self.entries.append((entry, *more, urgent, *tags.items()))
        return len(self.entries)

    def echo(self, value: Any) -> Any:
        return value

    def decline(self, why: str) -> None:
        self.entries.append(why)
        raise Declined(why, len(self.entries))

    @concoord.readonly
    def read(self) -> list[Any]:
        return self.entries

    def key(self) -> Any:
        return own_key()


#: Before Python 3.12, ``None`` has a constant hash only in a real executor.
_NONE = None if sys.version_info >= (3, 12) else 0
SERIAL = [0]


@functools.lru_cache(maxsize=2)
def serial_of(name: str) -> tuple[str, int]:
    SERIAL[0] += 1
    return name, SERIAL[0]


@replicated
class Memory:
    """Has the state that is outside of plain attributes, or that depends on the sandbox."""

    n_calls = 0

    def __init__(self) -> None:
        self.seeded, self.drawn, self.of_numpy = Random(5), concoord.random(), np.random.default_rng(5)
        self.plain = {Plain(number) for number in range(12)}
        self.by_plain = {each: each.value for each in self.plain}
        self.numbers = set(range(0, 1480, 37))
        self.numbers.update([self.numbers.pop() for _ in range(20)][:5])
        self.nones = {(_NONE, number) for number in range(8)}

    def draw(self) -> list[Any]:
        return [self.seeded.random(), self.drawn.random(), float(self.of_numpy.random())]

    def orders(self) -> list[Any]:
        found = [self.by_plain[each] for each in self.plain if each in self.plain]
        return [found, [self.numbers.pop() for _ in range(5)], list(self.numbers), [number for _, number in self.nones]]

    def serial(self, name: str) -> list[Any]:
        Memory.n_calls += 1
        return [serial_of(name), Memory.n_calls]


@replicated
class Promises:
    """Has futures that have ended in each way."""

    async def make(self) -> None:
        self.futures = [asyncio.get_running_loop().create_future() for _ in range(3)]
        self.futures[0].set_result(Point(1))
        self.futures[1].set_exception(Declined("broken"))
        self.futures[1].exception()
        self.futures[2].cancel()

    def outcomes(self) -> list[Any]:
        kept, broken, cancelled = self.futures
        return [kept.result(), broken.exception(), cancelled.cancelled()]


@replicated
class Shop:
    def __init__(self) -> None:
        self.paid = asyncio.Event()
        self.n_migrations = 0

    def pay(self) -> int:
        self.paid.set()
        return self.n_migrations

    async def order(self) -> str:
        await self.paid.wait()
        return "by post"


@replicated
class LaterShop(Shop):
    async def order(self) -> str:
        await self.paid.wait()
        return "by courier"


@replicated
class LatestShop(Shop):
    async def order(self) -> str:
        return "by drone"


def migrate(shop: Any) -> None:
    shop.n_migrations += 1


@replicated
class Workshop:
    """Has primitives as attributes."""

    def __init__(self) -> None:
        self.door, self.till, self.benches, self.orders = DLock(), DLock(), DSemaphore(2), DQueue[Any](1)
        self.both = DMultiLock([self.door, self.till])
        self.ready = DCondition(self.till)

    @concoord.blocking
    def call(self, attribute: str, method: str, *args: Any, **kwargs: Any) -> Any:
        return getattr(getattr(self, attribute), method)(*args, **kwargs)

    @concoord.readonly
    def state(self) -> list[Any]:
        return [self.door.locked(), self.till.locked(), self.benches.value(), self.orders.qsize()]


@replicated
class Gate:
    """Has a method of each kind."""

    def __init__(self) -> None:
        self.lock = DLock()
        self.pages: list[Any] = [bytes(range(256)) * 2000, np.arange(100_000) % 7]
        self.times_ns: list[int] = []

    @concoord.acquires
    def enter(self, blocking: bool = True, timeout: float = 30) -> bool:
        return self.lock.acquire(blocking, timeout)

    @concoord.releases
    def leave(self) -> None:
        self.lock.release()

    @concoord.readonly
    def sums(self, /, *, scale: int = 1) -> list[int]:
        return [scale * int(sum(page[-1000:])) for page in self.pages]

    @property
    def is_shut(self) -> bool:
        return self.lock.locked()

    def tick(self, *_: Any, **__: Any) -> bool:
        """Return whether each call has seen a later time than the last, though the ensemble's clock stands still."""
        self.times_ns.append(time.time_ns())
        return all(
            0 < later - earlier < 10**6 for earlier, later in zip(self.times_ns, self.times_ns[1:], strict=False)
        )

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


@replicated
class Inbox(objects.PriorityQueue[Any]):
    def drain(self) -> list[Any]:
        return self.get_many(100)


@replicated
class Door(objects.Lock):
    def is_free(self) -> bool:
        return not self.locked()


@replicated
class Cache(objects.Map[Any, Any]):
    def remember(self, key: Any) -> None:
        self.set(key, "remembered", 45)


# Suspended work.

USER = contextvars.ContextVar("user", default="nobody")


class WithTasks:
    def __init__(self, **handles: Any) -> None:
        self.of = SimpleNamespace(**handles)
        self.notes: list[Any] = []
        self.tasks: dict[str, Any] = {}

    async def start(self, method: str, *args: Any) -> None:
        name = " ".join(map(str, (method, *args)))
        self.tasks[name] = asyncio.create_task(getattr(self, f"_{method}")(*args), name=name)
        self.tasks[name].add_done_callback(self._note_end)

    def _note_end(self, task: Any) -> None:
        outcome = "cancelled" if task.cancelled() else task.exception() or task.result()
        self.notes.append((task.get_name(), outcome))

    def cancel(self, *names: str) -> list[bool]:
        return [self.tasks[name].cancel("by request") for name in names or self.tasks]

    def news(self) -> list[Any]:
        notes, self.notes = self.notes, []
        return notes


@replicated
class Clockwork(WithTasks):
    """Waits for each kind of timer."""

    async def wind(self) -> None:
        loop = asyncio.get_running_loop()
        self.began = self._clocks()
        self.timers = [call_later(seconds, self._ring, "timer", seconds) for seconds in (1, 50.5, 70, 86400)]
        self.timers[2].cancel()
        for order in ("first", "second", "third"):
            call_later(60, self._ring, order)
        call_later(25, self._repeat, 3)
        for seconds in (2, 80):
            call_later(seconds, self._fail)
        USER.set("Ann")
        self.handles = [loop.call_later(90, self._ring, "call_later"), loop.call_at(loop.time() + 95, self._ring, "at")]
        self.handles.append(loop.call_later(float("inf"), self._ring, "never"))
        self.promise = loop.create_future()
        loop.call_later(100, self.promise.set_result, "kept")

    def _clocks(self) -> list[float]:
        of_datetime = dt.datetime.now(dt.timezone.utc).timestamp()
        return [wall_time(), time.time(), of_datetime, time.monotonic(), time.perf_counter_ns() / 1e9]

    def ages(self) -> list[float]:
        return [round(now - then, 2) for now, then in zip(self._clocks(), self.began, strict=True)]

    def _ring(self, *words: Any) -> None:
        self.notes.append((*words, USER.get(), self.ages()))

    def _repeat(self, count: int) -> None:
        self.notes.append(("repeat", count))
        if count:
            call_later(20.25, self._repeat, count - 1)

    def _fail(self) -> None:
        raise Declined("late")

    async def pending(self) -> list[Any]:
        left = [round(handle.when() - asyncio.get_running_loop().time(), 2) for handle in self.handles]
        return [[timer.is_pending for timer in self.timers], left, [handle.cancelled() for handle in self.handles]]

    def unwind(self) -> None:
        self.timers[1].cancel()
        self.handles[0].cancel()

    async def _sleep(self, seconds: float) -> Any:
        USER.set(f"sleeper {seconds}")
        await asyncio.sleep(seconds)
        return USER.get()

    async def _promised(self) -> Any:
        return await self.promise

    async def _wait_for(self, seconds: float) -> Any:
        try:
            return await asyncio.wait_for(asyncio.Event().wait(), seconds)
        except asyncio.TimeoutError:
            return "timed out"

    async def _wait(self, seconds: float) -> Any:
        sleepers = [asyncio.create_task(asyncio.sleep(each)) for each in (seconds - 1, seconds + 1)]
        return [len(part) for part in await asyncio.wait(sleepers, timeout=seconds)]

    async def _gather(self, seconds: float) -> Any:
        return await asyncio.gather(asyncio.sleep(1, "early"), asyncio.shield(asyncio.sleep(seconds, "late")))

    async def _as_completed(self, seconds: float) -> Any:
        return [await each for each in asyncio.as_completed([asyncio.sleep(n, n) for n in (seconds, 1, seconds - 2)])]

    async def _clean_up(self, seconds: float) -> Any:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError as error:
            await asyncio.sleep(seconds)
            return error.args


@replicated
class Kitchen:
    """Its calls wait in the primitives of asyncio."""

    def __init__(self) -> None:
        self.stove, self.pans, self.open = asyncio.Lock(), asyncio.Semaphore(2), asyncio.Event()
        self.dishes: asyncio.Queue[str] = asyncio.Queue(1)
        self.urgent: asyncio.PriorityQueue[int] = asyncio.PriorityQueue()
        self.changed = asyncio.Condition()
        self.log: list[str] = []

    async def use(self, tool: str, who: str, seconds: float) -> str:
        try:
            async with getattr(self, tool):
                self.log.append(f"{who} has the {tool}")
                await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            await asyncio.sleep(7)
            self.log.append(f"{who} has cleaned up")
            raise
        return who

    async def call(self, attribute: str, method: str, *args: Any) -> Any:
        result = getattr(getattr(self, attribute), method)(*args)
        return await result if asyncio.iscoroutine(result) else result

    async def await_change(self) -> int:
        async with self.changed:
            await self.changed.wait()
            return len(self.log)

    async def change(self) -> None:
        async with self.changed:
            self.changed.notify()

    async def fail(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        raise Declined(seconds)

    def note(self, text: str) -> int:
        self.log.append(text)
        return len(self.log)

    @concoord.readonly
    def read(self) -> list[str]:
        return self.log


@replicated
class Caller(WithTasks):
    """Calls other objects."""

    async def _time_out(self, seconds: float) -> Any:
        try:
            return await self.of.queue.get.options(timeout=seconds).remote()
        except CallTimeout:
            return "timed out"

    async def _call(self, name: str, method: str, *args: Any) -> Any:
        return await getattr(getattr(self.of, name), method).remote(*args)

    async def _hold(self, name: str, ttl: float) -> Any:
        async with getattr(self.of, name).holding(ttl=ttl, timeout=500) as token:
            await self.of.gate.wait.aio()
            return token, await self.of.counter.increment.remote()

    async def _hold_both(self) -> Any:
        async with concoord.MultiLock([self.of.left, self.of.right]) as token:
            await self.of.gate.wait.aio()
            return token

    async def _await_notice(self) -> Any:
        async with self.of.condition:
            return await self.of.condition.wait.aio(300)

    async def _work(self) -> Any:
        async with self.of.work.processing() as delivery:
            await self.of.gate.wait.aio()
        return delivery

    async def _count_keys(self) -> Any:
        keys = [self.of.family[key] for key in ("ann", 17)]
        await self.of.gate.wait.aio()
        return [await each.increment.remote() for each in (*keys, self.of.family["ann"], self.of.one_key)]

    async def _keep_ref(self) -> Any:
        ref = self.of.journal.add.options(idempotency_key="of an object").remote("entry")
        await self.of.gate.wait.aio()
        return await ref, await self.of.journal.add.options(idempotency_key="of an object").remote("entry")

    def send(self, *entries: str) -> None:
        for entry in entries:
            self.of.journal.add.remote(entry)


def half() -> str:
    return "before" if "CONCOORD_WRITES_SCENES" in os.environ else "after"


def slowly(n: int, scale: int = 1, **_: Any) -> tuple[int, str]:
    """Return a product, and when it was computed. Before the backup, the numbers from 4 on never end."""
    if n >= 4 and half() == "before":
        time.sleep(3600)
    return n * scale, half()


def quickly(item: Any, *_: Any, **__: Any) -> str:
    return half()


def with_half(item: Any) -> tuple[Any, str]:
    return item, half()


def unless_odd(n: int) -> tuple[int, str]:
    if n % 2 and (half() == "before" or n == 5):
        raise Declined(n, half())
    return n, half()


class Model:
    def __init__(self, scale: int = 1) -> None:
        self.scale = scale

    def __call__(self, n: int) -> tuple[int, str]:
        return slowly(n, self.scale)

    class Nested:
        def __call__(self, n: int) -> tuple[int, str]:
            return slowly(n)

    def predict(self, n: int) -> tuple[int, str]:
        return slowly(n, self.scale)

    @classmethod
    def of_class(cls, n: int) -> tuple[int, str]:
        return slowly(n)

    @staticmethod
    def static(n: int) -> tuple[int, str]:
        return slowly(n)


class BrokenModel(Model):
    def __init__(self) -> None:
        if half() == "before":
            raise Declined("weights")
        super().__init__()


def closure(scale: int) -> Any:
    def scaled(n: int) -> tuple[int, str]:
        return slowly(n, scale)

    return scaled


@functools.wraps(slowly)
def wrapped(n: int) -> tuple[int, str]:
    return slowly(n)


@functools.lru_cache
def cached(n: int) -> int:
    return n * n


remote: Any = ray.remote
slow_task, failing_task, ModelActor = remote(slowly), remote(unless_odd), remote(max_restarts=-1)(Model)
pair_task = remote(num_returns=2)(slowly)
first_task = remote(lambda pair: pair[0])
partial = functools.partial
#: Each way to give a function to ``durable_map``.
FUNCTIONS: dict[str, Any] = {
    "function": slowly,
    "lambda": lambda n: slowly(n),  # noqa: PLW0108
    "closure": closure(2),
    "decorated": wrapped,
    "partial by keyword": partial(slowly, scale=3),
    "partial by position": partial(lambda scale, n: slowly(n, scale), 3),
    "partial of a partial": partial(partial(slowly, scale=3), unit="kg"),
    "instance": Model(4),
    "bound method": Model(5).predict,
    "class method": Model.of_class,
    "static method": Model.static,
    "class": Model,
    "partial of a class": partial(Model, 6),
    "remote function": slow_task,
    "remote function with options": slow_task.options(num_cpus=0, max_retries=1),
    "partial of a remote function": partial(slow_task, scale=7),
    "actor class": ModelActor,
    "actor class with options": ModelActor.options(num_cpus=0),
    "partial of an actor class": partial(ModelActor, scale=8),
    "builtin function": abs,
    "builtin class": str,
    "builtin method": "{} items".format,
    "method of a builtin class": int.bit_length,
    "operator": operator.methodcaller("conjugate"),
    "ufunc": np.negative,
    "partial without a signature": partial(max, 4),
    "nested class": Model.Nested,
    "cached": cached,
}
BOUND = {f"value{place}": value for place, value in enumerate([*VALUES, MappingProxyType({"a": 1}), np.dtype("f4")])}


def rows(text: str = "a") -> list[Any]:
    """Return items that have a plain ``text`` beside parts that are not plain."""
    import pandas as pd  # Few stories need it, and the import is slow.

    cyclic: list[Any] = [text]
    cyclic.append(cyclic)
    mixed = {"text": text, "flag": np.True_, "vector": np.arange(2), Plain(1): 2, "set": {1, Plain(2)}, 5: [Plain(3)]}
    return [mixed, pd.Series({"text": text, 7: 2.0, "none": pd.NA}), [np.str_(text), np.timedelta64(1, "D")], cyclic]


def library_data(number: int = 1) -> dict[str, Any]:
    """Return arguments that a map compares by their data. A Series is left out: its hash differs in pandas 2 and 3."""
    import pandas as pd
    import pydantic

    table = pd.DataFrame({0: [number, 2], 1: [0.5, None]}, index=[10, 20])
    arrays = [np.array([1, "a"], dtype=object), np.zeros(2, "i2,f4"), np.array(["ab"]), np.arange(6).reshape(2, 3).T]
    model = pydantic.create_model("Settings", rate=(float, 0.5))()
    cycle: list[Any] = [1]
    cycle.append({"self": cycle})
    others = {"model": model, "mapping": collections.UserDict(a=1), "cycle": cycle, "shared": [arrays[0], arrays[0]]}
    return {"table": table, "arrays": arrays, **others}


def progress_of(name: str) -> str:
    """Return the counts of a map, without its speed."""
    return concoord.inspect(name).text.removeprefix("<DurableMap: ").rpartition(" waiting")[0]


@replicated
class Foreman(WithTasks):
    """Calls Ray."""

    async def hire(self) -> None:
        self.actor = ModelActor.remote(10)
        self.finished, self.unwanted = slow_task.remote(1), slow_task.options(num_cpus=0).remote(9)
        await self.finished
        await self.actor.predict.remote(1)
        try:
            await failing_task.remote(1)
        except Declined as error:
            self.error = error

    def is_hired(self) -> bool:
        return hasattr(self, "error")

    async def _task(self) -> Any:
        return await slow_task.remote(4, scale=2)

    async def _several(self) -> Any:
        return await asyncio.gather(*pair_task.remote(5), slow_task.remote(2))

    async def _chain(self) -> Any:
        return await slow_task.remote(first_task.remote(slow_task.remote(6)), first_task.remote(self.finished))

    async def _not_retried(self) -> Any:
        return await slow_task.options(max_retries=0).remote(8)

    async def _actor(self) -> Any:
        return await self.actor.predict.remote(7)

    async def dismiss(self) -> list[Any]:
        results = [await self.finished, await self.actor.predict.remote(2), self.error.cause]
        cancel_task(self.unwanted)
        kill_actor(self.actor)
        return results


# The version of a class.

Ware = TypeVar("Ware", bound=Point, covariant=True)  # noqa: PLC0105


@functools.singledispatch
def label_of(_: Any) -> str:
    return "other"


label_of.register(int, lambda _: "number")


class Shelf(Generic[Ware]):
    __slots__ = ("ware",)


@replicated
class Emporium(Shop):
    """Has each kind of member that counts for a version."""

    motto = "open"
    n_visits = 0
    constants = None, 1 << 70, 2.5, "Zoë", b"7", [1, (2,)], {"b": 1, "a": {3, 2}}, Point(1), collections.deque([1], 3)
    kinds = Color, Level, Point, Pair, Declined, Shelf
    helpers = closure(2), wrapped, cached, label_of, partial(slowly, scale=3), slow_task, ModelActor
    settings = MappingProxyType({"a": 1})

    @property
    def sign(self) -> str:
        return self.motto

    @sign.setter
    def sign(self, text: str) -> None:
        self.motto = text

    @functools.cached_property
    def area(self) -> int:
        return 40

    @classmethod
    def of_class(cls) -> str:
        return cls.motto

    @staticmethod
    def static(price: float = 1.5, /, *more: Pair, tax: int = 7, **_: Any) -> float:
        return price * tax + sum(len(each) for each in more)

    def visit(self) -> list[Any]:
        """Change a class attribute and a global, and use a context variable and a module."""
        Emporium.n_visits += 1
        SERIAL[0] += 1
        try:
            return [USER.get(), operator.neg(1), *map(lambda n: n + self.n_visits, (1, 2))]  # noqa: C417
        except Declined:
            return []
