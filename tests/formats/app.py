"""The application whose objects are in the golden files. Do not change a class that any of those files has."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import decimal
import enum
import functools
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import ray

from concoord_ray import key, now
from concoord_ray.threadingobject import DLock

MISSING = object()


@dataclass(frozen=True)
class Key:
    n: int


class State(enum.Enum):
    RUN = 1
    DONE = 2


class Jobs:
    added = 0

    def __init__(self) -> None:
        self.states = {Key(0): State.RUN}
        self.tries: dict[int, Key] = collections.defaultdict(lambda: Key(7))
        self.note: Any = MISSING
        self.lock = DLock()
        self.buffer = bytearray(4)
        self.same_buffer = self.buffer

    def add(self, key: Key, state: State) -> None:
        Jobs.added += 1
        self.states[key], self.changed = state, now()

    def check(self) -> list[Any]:
        self.buffer[2] = 9
        done = [n for n in range(3) if self.states.get(Key(n)) is State.DONE]
        return [done, Jobs.added, self.note is MISSING, self.tries[1] == Key(7), self.same_buffer[2]]

    def acquire(self) -> bool:
        return self.lock.acquire()


class Boss:
    def __init__(self, jobs: Any) -> None:
        self.jobs = jobs

    async def count_added(self) -> Any:
        return (await self.jobs.check.remote())[1]


@functools.cache
def seen() -> list[Any]:
    return []


class Visit:
    def __init__(self, greeting: str) -> None:
        self.greeting = greeting

    def greet(self) -> tuple[str, int]:
        seen().append(now())
        return f"{self.greeting} {key()}", len(set(seen()))


class Kitchen:
    def __init__(self) -> None:
        self.dishes: asyncio.Queue[str] = asyncio.Queue()
        self.turn = asyncio.Lock()
        self.closing = asyncio.Event()
        self.guard = threading.Lock()
        self.minutes = 0
        self.cancelled: list[str] = []

    async def open(self) -> None:
        self.clock = asyncio.create_task(self._count_minutes())

    async def _count_minutes(self) -> None:
        while True:
            await asyncio.sleep(60)
            with self.guard:
                self.minutes += 1

    def cook(self, dish: str) -> None:
        self.dishes.put_nowait(dish)

    async def serve(self, *guests: str) -> dict[str, str]:
        served = {}
        try:
            async with self.turn:
                for guest in guests:
                    served[guest] = await self.dishes.get()
        except asyncio.CancelledError:
            self.cancelled += guests
            raise
        return served

    async def clean(self) -> list[Any]:
        both = asyncio.gather(self.closing.wait(), asyncio.sleep(30, "swept"))
        return list(await asyncio.wait_for(both, 3600))

    def close(self) -> None:
        self.closing.set()

    def check(self) -> list[Any]:
        return [self.minutes, self.turn.locked(), self.clock.cancelled(), sorted(self.cancelled)]


class Codes:
    """A set whose order follows from its history. Its members are numbers, whose hashes need no seed."""

    def __init__(self) -> None:
        self.free = set(range(0, 3700, 37))
        self.free.update([self.free.pop() for _ in range(40)][:10])

    def take(self, count: int) -> list[int]:
        return [self.free.pop() for _ in range(count)]


class Seat:
    def __init__(self, number: int) -> None:
        self.number = number


class Theatre:
    """A set of plain objects, and a call that waits inside a generator's context manager, with a context variable."""

    def __init__(self) -> None:
        self.free = {Seat(number) for number in range(20)}
        self.order = [seat.number for seat in self.free]
        self.prices: asyncio.Queue[str] = asyncio.Queue()
        self.n_waiting = 0

    @contextlib.contextmanager
    def _waiting(self) -> Iterator[None]:
        self.n_waiting += 1
        yield
        self.n_waiting -= 1

    async def pay(self) -> tuple[str, int]:
        with decimal.localcontext() as context, self._waiting():
            context.rounding = decimal.ROUND_HALF_UP
            price = round(decimal.Decimal(await self.prices.get()), 2)
        return str(price), self.n_waiting

    def charge(self, price: str) -> None:
        self.prices.put_nowait(price)

    def has_its_order(self) -> bool:
        return [seat.number for seat in self.free] == self.order and all(seat in self.free for seat in list(self.free))


@ray.remote
def double(number: int) -> int:
    return 2 * number


class Courier:
    async def deliver(self) -> list[int]:
        return list(await asyncio.gather(double.remote(1), double.remote(2)))


class Shop:
    def __init__(self) -> None:
        self.paid = asyncio.Event()

    def pay(self) -> None:
        self.paid.set()

    async def order(self) -> str:
        await self.paid.wait()
        return "by post"


class LaterShop(Shop):
    async def order(self) -> str:
        await self.paid.wait()
        return "by courier"


@ray.remote
class Clerk:
    def file(self, paper: str) -> str:
        return f"{paper} is filed"


class Office:
    def __init__(self) -> None:
        self.clerk: Any = Clerk.remote()

    async def file(self, paper: str) -> str:
        return str(await self.clerk.file.remote(paper))


class Garage:
    """Each repair waits for a part from a queue. One that is cancelled takes an hour to clean up."""

    def __init__(self, parts: Any) -> None:
        self.parts = parts

    async def repair(self, car: str) -> str:
        try:
            return f"{car} has a new {await self.parts.get.remote()}"
        except asyncio.CancelledError:
            await asyncio.sleep(3600)
            raise


class Ticket:
    def __init__(self) -> None:
        self.owners: list[str] = []

    def sell(self, owner: str) -> list[str]:
        self.owners.append(owner)
        return self.owners
