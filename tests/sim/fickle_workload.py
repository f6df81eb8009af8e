"""Clients that also call an object whose answers now and then depend on the process that executes them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from concoord_ray.protocol.commands import Resume
from concoord_ray.runtime.methods import readonly
from tests.sim.call_history import Raised
from tests.sim.workload import OBJECTS, Ask, Script, Scripts


class Fickle:
    """Draws a number for each entry, and keeps it."""

    def __init__(self) -> None:
        self._drawn: list[str] = []

    def draw(self, entry: str) -> str:
        from tests.sim.executors import quirk  # As a global it would be in snapshots, with the whole simulator.

        self._drawn.append(f"{entry}~{quirk(entry)}")
        return self._drawn[-1]

    @readonly
    def lacks(self, drawn: str) -> str:
        return " ".join(each for each in drawn.split() if each not in self._drawn)


class FickleScripts(Scripts):
    """The ordinary workload, beside clients that draw numbers and ask later whether those still hold."""

    objects = (*OBJECTS, ("fickle", Fickle, ()))

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [*super()._uses(), (self._draw, 16), (self._ask, 8)]

    def _draw(self, name: str) -> Script:
        """Draw a number. It counts as promised once the same leader has answered the next command too."""
        watch = cast("Any", self._environment).watch
        elections = watch.counts["elections"]
        self._writes += 1
        drawn = yield self._call(name, "fickle", "draw", f"{self._run_id}-{self._writes}")
        if drawn == Raised("Quarantined"):
            yield Ask(name, "fickle", "resume", (), Resume(self._ids["fickle"]))
        elif isinstance(drawn, str):
            following = yield self._call(name, "fickle", "draw", f"{drawn}+")
            if isinstance(following, str) and elections == watch.counts["elections"]:
                watch.promised.append(drawn)

    def _ask(self, name: str) -> Script:
        promised = cast("Any", self._environment).watch.promised
        yield self._call(name, "fickle", "lacks", " ".join(promised[-20:]), readonly=True)

    def _final_state(self, name: str) -> Script:
        yield from super()._final_state(name)
        yield from self._ask(name)
