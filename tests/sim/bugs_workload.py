"""Clients that also call an object whose methods crash and hang, and resume it."""

from __future__ import annotations

from collections.abc import Callable

from concoord_ray.protocol.commands import Resume
from concoord_ray.runtime.methods import readonly
from tests.sim.history import Raised
from tests.sim.workload import OBJECTS, Ask, Script, Scripts


class Buggy:
    """A list of unique entries. Its methods can crash or hang half-way, always or by chance."""

    def __init__(self) -> None:
        self._entries: list[str] = []

    def add(self, entry: str, bug: str = "", chance: float = 1.0) -> None:
        self._entries.append(entry)
        self.entries(bug, chance)

    @readonly
    def entries(self, bug: str = "", chance: float = 1.0) -> str:
        from tests.sim.executors import strike  # As a global it would be in snapshots, with the whole simulator.

        strike(bug, chance)
        return " ".join(self._entries)


class BugScripts(Scripts):
    """The ordinary workload, beside bugs that strike on every replica."""

    objects = (*OBJECTS, ("buggy", Buggy, ()))
    chance = 1.0

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [*super()._uses(), (self._use_buggy, 12)]

    def _use_buggy(self, name: str) -> Script:
        bug = self._rng.choices(("", "crash", "hang"), (12, 2, 1))[0]
        if self._rng.random() < 0.2:
            result = yield self._call(name, "buggy", "entries", bug, self.chance, readonly=True)
        else:
            self._writes += 1
            result = yield self._call(name, "buggy", "add", f"{self._run_id}-{self._writes}", bug, self.chance)
        if result == Raised("Quarantined") and self._rng.random() < 0.5:
            yield self._resume(name)

    def _resume(self, name: str) -> Ask:
        return Ask(name, "buggy", "resume", (), Resume(self._ids["buggy"]))

    def _final_state(self, name: str) -> Script:
        yield from super()._final_state(name)
        while not isinstance((yield self._call(name, "buggy state", "entries", of="buggy", readonly=True)), str):
            yield self._resume(name)


class FlakyScripts(BugScripts):
    """Bugs that strike some runs only, so that one replica survives a call that stops another, or its own replay."""

    chance = 0.6
