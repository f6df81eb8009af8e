"""Clients that make bursts of writes, reads and waits, without waiting for one call before they make the next."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from dataclasses import replace

from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.objects import Event
from concoord_ray.protocol.commands import Call
from concoord_ray.runtime.context import now
from concoord_ray.runtime.methods import readonly
from tests.sim.workload import OBJECTS, Ask, Burst, Script, Scripts


class Turns:
    """Counts calls, and notes those that come after a later call of the same thread. Each thread numbers its calls."""

    def __init__(self) -> None:
        self._count = 0
        self._last: dict[str, int] = {}
        self._overtaken: list[tuple[str, int]] = []

    def take(self, thread: str, number: int) -> tuple[int, int]:
        """Return the count before this call, and the number of the thread's last ``take``."""
        seen = self.look(thread, number)
        if number <= self._last.get(thread, 0):
            self._overtaken.append((thread, number))
        self._last[thread] = number
        self._count += 1
        return seen

    @readonly
    def look(self, thread: str, _number: int) -> tuple[int, int]:
        return self._count, self._last.get(thread, 0)

    @readonly
    def look_late(self, thread: str, number: int) -> tuple[int, int]:
        """A read that asks for the time waits for a slot, so later reads are answered before it."""
        now()
        return self.look(thread, number)

    @readonly
    def overtaken(self) -> list[tuple[str, int]]:
        return self._overtaken


class OrderScripts(Scripts):
    """Bursts beside the usual calls, which end sessions now and then."""

    objects = (*OBJECTS, ("turns", Turns, ()), ("never set", Event, ()))
    readers = 0.0
    _numbers: Iterator[int]

    def thread(self, name: str) -> Script:
        self._numbers = itertools.count(1)  # All threads are made before any has a burst.
        return super().thread(name)

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [(self._burst, 8), (self._count, 1), (self._lock, 1)]

    def _burst(self, name: str) -> Script:
        asks = [self._any_call(name) for _ in range(self._rng.randint(2, 8))]
        *first, last = asks
        pipelined = [replace(ask, is_pipelined=True) for ask in first]
        last = replace(last, is_pipelined=self._rng.random() < 0.5)
        yield Burst((*pipelined, last), self._rng.choice((1e-6, 0.001, 0.01)))

    def _weights(self, name: str) -> tuple[int, ...]:
        """Return the weights of ``take``, ``look``, ``look_late`` and ``wait`` in a thread's bursts."""
        return 8, 5, 1, 1

    def _any_call(self, name: str) -> Ask:
        op = self._rng.choices(("take", "look", "look_late", "wait"), self._weights(name))[0]
        if op == "wait":
            command = Call(self._ids["never set"], "wait", name, encode_arguments((0.3,), {}))
            return Ask(name, "never set", "wait", (), command)
        ask = self._call(name, "turns", op, name, next(self._numbers), readonly=op != "take")
        return replace(ask, **self._patience()) if self._rng.random() < 0.3 else ask

    def _final_state(self, name: str) -> Script:
        yield from super()._final_state(name)
        yield self._call(name, "turns", "overtaken", readonly=True)


class ReadingScripts(OrderScripts):
    """The client whose replies come late only reads in its bursts, so that several reads are under way together."""

    def _weights(self, name: str) -> tuple[int, ...]:
        return (0, 1, 1, 0) if name.startswith("client0.") else super()._weights(name)
