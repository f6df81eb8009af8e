"""Clients that keep items with a ``ttl``, and look at the clock."""

from __future__ import annotations

from collections.abc import Callable

from concoord_ray.objects import Map
from concoord_ray.runtime.context import current
from concoord_ray.runtime.methods import readonly
from tests.sim.workload import Script, Scripts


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
