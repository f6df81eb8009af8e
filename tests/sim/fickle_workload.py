"""Clients that also call objects whose methods are really random, although their classes do not say so."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from concoord_ray.protocol.commands import Resume
from concoord_ray.runtime.methods import readonly
from tests.sim.call_history import Raised
from tests.sim.workload import OBJECTS, Ask, Script, Scripts, Sleep


def chance(choices: int) -> int:
    """Return ``executors.chance``. As a global, that module would be in snapshots, with the whole simulator."""
    from tests.sim import executors

    return executors.chance(choices)


class Shuffler:
    """Its answers are random, and its state is not."""

    def __init__(self) -> None:
        self._calls = 0

    def shuffle(self) -> int:
        self._calls += 1
        return chance(100)


class Fickle:
    """Draws a number for each entry, keeps it, and tells it. One in ten is not 0."""

    def __init__(self) -> None:
        self._drawn: dict[str, str] = {}

    def draw(self, entry: str) -> str | None:
        return self._drawn.setdefault(entry, f"{entry}~{int(not chance(10))}")

    def confirm(self, drawn: str) -> None:
        """Raise where another number was drawn."""
        list(self._drawn.values()).index(drawn)

    @readonly
    def look_up(self, entry: str) -> str | None:
        return self._drawn.get(entry)

    @readonly
    def lacks(self, drawn: str) -> str:
        return " ".join(each for each in drawn.split() if each not in self._drawn.values())


class Secretive(Fickle):
    """Tells its numbers only to reads, so that only its state differs."""

    def draw(self, entry: str) -> None:
        super().draw(entry)


class Fitted:
    """Differs once, in its constructor."""

    def __init__(self) -> None:
        self._weight = chance(100)

    def use(self) -> None:
        """Have the object compared."""


class FickleScripts(Scripts):
    """The ordinary workload, beside clients that draw numbers and ask later whether those still hold."""

    objects = (*OBJECTS, *((cls.__name__.lower(), cls, ()) for cls in (Shuffler, Fickle, Secretive, Fitted)))

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [*super()._uses(), (self._shuffle, 4), (self._draw, 16), (self._ask, 8), (self._use_fitted, 2)]

    def _shuffle(self, name: str) -> Script:
        yield self._call(name, "shuffler", "shuffle")

    def _use_fitted(self, name: str) -> Script:
        yield self._call(name, "fitted", "use")

    def _draw(self, name: str) -> Script:
        """Draw a number. What "fickle" has answered is promised, once that leader has had the time to log its state."""
        watch, what = cast("Any", self._environment).watch, self._rng.choice(("fickle", "secretive"))
        elections = watch.counts["elections"]
        self._writes += 1
        drawn = yield self._call(name, what, "draw", entry := f"{self._run_id}-{self._writes}")
        if drawn is None:
            drawn = yield self._call(name, what, "look_up", entry, readonly=True)
        if isinstance(drawn, str) and what == "fickle" and self._rng.random() < 0.5:
            yield self._call(name, what, "confirm", drawn)
        if drawn == Raised("Quarantined"):
            yield Ask(name, what, "resume", (), Resume(self._ids[what]))
        elif isinstance(drawn, str) and what == "fickle":
            for _ in range(3):
                yield Sleep(0.1)
                if not isinstance((yield self._call(name, "shuffler", "shuffle")), int):
                    return
            if elections == watch.counts["elections"]:
                watch.promised[what].append(drawn)

    def _ask(self, name: str, last: int = 20) -> Script:
        for what, promised in list(cast("Any", self._environment).watch.promised.items()):
            yield self._call(name, what, "lacks", " ".join(promised[-last:]), readonly=True)

    def _final_state(self, name: str) -> Script:
        yield from super()._final_state(name)
        yield from self._ask(name, 10_000)
