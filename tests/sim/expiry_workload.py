"""Clients that keep items with a ``ttl``, and look at the clock; and clients of a family with ``idle_ttl``."""

from __future__ import annotations

from collections.abc import Callable

from concoord_ray.objects import Map
from concoord_ray.protocol.commands import Call
from concoord_ray.runtime.context import current
from concoord_ray.runtime.methods import readonly
from tests.sim.workload import Ask, Script, Scripts, Sleep

IDLE_TTL_S = 0.2


class Expiring:
    """A ``Map``, and beside it the ensemble time at which each of its items has to expire."""

    def __init__(self) -> None:
        self._items: Map[int, None] = Map()
        self._until_ns: dict[int, int] = {}

    def put(self, ttl_ms: int) -> None:
        self._items.set(ttl_ms, None, ttl_ms / 1000)
        self._until_ns[ttl_ms] = current().effects.time_ns + ttl_ms * 10**6

    @readonly
    def compare(self) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return the keys that the map has, and those that it should have."""
        alive = [key for key, until_ns in self._until_ns.items() if until_ns > current().effects.time_ns]
        return tuple(sorted(self._items.keys())), tuple(sorted(alive))


class ExpiryScripts(Scripts):
    objects = (*Scripts.objects, ("expiring", Expiring, ()))

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [(self._keep, 4), (self._look_at_clock, 4), (self._count, 2), (self._lock, 1)]

    def _keep(self, name: str) -> Script:
        yield self._call(name, "expiring", "put", self._rng.choice((20, 100, 500, 300_000)))
        yield self._call(name, "expiring", "compare", readonly=True)


class Visitor:
    """Answers with its id, which tells it from the other objects of its key, and with the number of its visits."""

    def __init__(self) -> None:
        self._visits = 0

    def visit(self) -> tuple[int, int]:
        self._visits += 1
        return self.look()

    @readonly
    def look(self) -> tuple[int, int]:
        return current().object_id, self._visits


class IdleScripts(Scripts):
    objects = (("counter", *Scripts.objects[0][1:]), ("visitors", Visitor, ()))
    families, idle_ttl_s, readers = ("visitors",), IDLE_TTL_S, 0.0

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [(self._come_back, 3), (self._count, 1)]

    def _final_state(self, name: str) -> Script:
        yield self._call(name, "counter", "getvalue", readonly=True)

    def _come_back(self, name: str) -> Script:
        """Call a key a few times: at once, just before its object may end, and when it does."""
        key = self._rng.randrange(12)
        for op in self._rng.choices(("visit", "look", "look"), k=5):
            command = Call(self._ids["visitors"], op, name, b"", family_keys=((self._ids["visitors"], str(key)),))
            yield Ask(name, f"visitors[{key}]", op, (), command, readonly=op == "look")
            yield Sleep(IDLE_TTL_S * self._rng.choice((0.05, 0.6, 0.9, self._rng.uniform(0.9, 1.4))))
