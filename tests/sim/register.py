"""Users' own replicated classes, as the simulated clients create them."""

from __future__ import annotations

from typing import Any

from concoord_ray.runtime.context import current
from concoord_ray.runtime.methods import readonly


class Register:
    """One value."""

    def __init__(self) -> None:
        self._value: Any = None

    def write(self, value: Any) -> None:
        self._value = value

    def cas(self, expected: Any, new: Any) -> bool:
        if self._value != expected:
            return False
        self._value = new
        return True

    @readonly
    def read(self) -> Any:
        return self._value


class Clock:
    """Counts ticks, and returns the count with the wall time and the ensemble's own time."""

    def __init__(self) -> None:
        self._ticks = 0

    def tick(self) -> tuple[int, int, int]:
        self._ticks += 1
        return self.look()

    @readonly
    def look(self) -> tuple[int, int, int]:
        effects = current().effects
        return self._ticks, effects.wall_ns, effects.time_ns
