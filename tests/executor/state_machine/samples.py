"""Replicated classes for the tests of the state machine."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from concoord_ray.runtime.context import current, now, random
from concoord_ray.runtime.methods import blocking, readonly
from concoord_ray.runtime.waiting import Parked
from concoord_ray.threadingobject import DLock, DSemaphore


class Unprintable(Exception):
    def __str__(self) -> str:
        raise ValueError("this exception cannot even be printed")


class Unpicklable:
    def __reduce__(self) -> str:
        raise SystemExit("pickling me ends the process")

    def __repr__(self) -> str:
        raise ValueError("nor can I be shown")


class Huge:
    def __reduce__(self) -> str:
        raise MemoryError


class Register:
    """A list whose methods succeed, or fail in every possible way."""

    def __init__(self, *items: Any) -> None:
        if "fail" in items:
            raise ValueError("no such register")
        self.items = list(items)

    def append(self, item: Any) -> int:
        self.items.append(item)
        return len(self.items)

    @readonly
    def get(self) -> list[Any]:
        return self.items

    def append_and_raise(self, item: Any) -> None:
        self.items.append(item)
        raise KeyError(item)

    def exit(self) -> None:
        raise SystemExit(3)

    def run_out_of_memory(self) -> None:
        raise MemoryError("this process, not this command")

    def raise_unprintable(self) -> None:
        raise Unprintable("never seen")

    def raise_with_unpicklable(self) -> None:
        raise ValueError("one", Unpicklable())

    def raise_surrogate(self) -> None:
        raise ValueError("no file \udcff")

    def echo(self, item: Any) -> Any:
        return item

    def give_function(self) -> Any:
        return [(item for item in self.items)]

    def give_unpicklable(self) -> Any:
        return Unpicklable()

    def draw(self) -> tuple[float, float, float]:
        return now(), random().random(), random().random()

    def who(self) -> tuple[int, str]:
        owner = current().owner
        return owner.session, owner.name

    def _hidden(self) -> str:
        return "secret"


def wait_and_then(operation: Callable[..., Any], then: Callable[[Any], Any], *args: Any) -> Any:
    """Go on past an operation as a decorator may, where ``runtime.tail_calls`` cannot tell."""
    result = operation(*args)
    return then(result)


def _have_second_thoughts(_: object) -> None:
    raise ValueError("I had second thoughts")


class Blocker:
    """Methods that block in every way, right and wrong."""

    def __init__(self, *, wait: bool = False) -> None:
        self.lock = DLock()
        self.semaphore = DSemaphore(0)
        if wait:
            self.semaphore.acquire()

    def acquire(self, _concoord_command: Any, timeout: float = -1) -> bool | Parked:
        return self.lock.acquire(_concoord_command, timeout=timeout)

    def release(self) -> None:
        self.lock.release()

    def take_permit(self, _concoord_command: Any) -> bool | Parked:
        return self.semaphore.acquire(_concoord_command)

    def _take(self) -> Any:
        return self.semaphore.acquire()

    def put_permit(self) -> None:
        self.semaphore.release()

    @blocking
    def forget_to_return(self) -> str:
        self.semaphore.acquire()
        return "done"

    @blocking
    def return_something_else(self) -> Any:
        return wait_and_then(self._take, lambda _: "done")

    @blocking
    def block_twice(self) -> Any:
        return wait_and_then(self._take, lambda _: self.semaphore.acquire())

    @blocking
    def pretend(self) -> Parked:
        return Parked.PARKED

    @blocking
    def raise_after_parking(self) -> Any:
        return wait_and_then(self._take, _have_second_thoughts)

    @readonly
    def acquire_in_read(self) -> Any:
        return self.lock.acquire()

    @readonly
    def release_in_read(self) -> None:
        self.lock.release()

    @readonly
    def take_permit_in_read(self) -> Any:
        return self.semaphore.acquire()

    @readonly
    def put_permit_in_read(self) -> None:
        self.semaphore.release()

    @readonly
    def describe(self) -> str:
        return f"{self.lock!r} {self.semaphore!r}"
