"""Clients that also call objects with bugs.

The methods of "buggy" crash and hang, and the clients resume it. It is called by "neighbour", whose timers raise.
"spoilt" comes to store a generator. The clients also take and release a lock in "buggy" and one in "spoilt".
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from concoord_ray.executor.outgoing.call_arguments import encode_arguments
from concoord_ray.objects.locks import Lock
from concoord_ray.protocol.commands import Call, Resume
from concoord_ray.runtime.methods import readonly
from concoord_ray.runtime.timer import call_later
from tests.executor.state_machine.log import Handle
from tests.sim.call_history import Raised
from tests.sim.members import ENSEMBLE
from tests.sim.workload import OBJECTS, Ask, Script, Scripts, Sleep


class Buggy(Lock):
    """A lock with a list of unique entries. Its methods can crash or hang half-way, always or by chance."""

    def __init__(self) -> None:
        super().__init__()
        self._entries: list[str] = []

    def add(self, entry: str, bug: str = "", chance: float = 1.0) -> None:
        self._entries.append(entry)
        self.entries(bug, chance)

    @readonly
    def entries(self, bug: str = "", chance: float = 1.0) -> str:
        from tests.sim.executors import strike  # As a global it would be in snapshots, with the whole simulator.

        strike(bug, chance)
        return " ".join(self._entries)


class Neighbour:
    """A list of unique entries, which timers add before they raise."""

    def __init__(self) -> None:
        self._entries: list[str] = []
        self._pending = 0

    def meet(self, other: Any) -> None:
        self._other = other
        other.entries.remote()

    def add(self, entry: str) -> None:
        self._pending += 1
        call_later(0.05, self._add_and_raise, entry)

    def _add_and_raise(self, entry: str) -> None:
        self._pending -= 1
        self._entries.append(entry)
        raise KeyError(entry)

    @readonly
    def entries(self) -> str | None:
        return None if self._pending else " ".join(self._entries)


class Spoilt(Lock):
    """A lock that can be made unpicklable."""

    def spoil(self) -> None:
        self._numbers = (number for number in range(3))


class BugScripts(Scripts):
    """The ordinary workload, beside bugs that strike on every replica."""

    objects = (*OBJECTS, ("buggy", Buggy, ()), ("neighbour", Neighbour, ()), ("spoilt", Spoilt, ()))
    chance = 1.0

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [*super()._uses(), (self._use_buggy, 12), (self._use_neighbour, 4), (self._hold, 4)]

    def _use_buggy(self, name: str) -> Script:
        bug = self._rng.choices(("", "crash", "hang"), (12, 2, 1))[0]
        if self._rng.random() < 0.2:
            result = yield self._call(name, "buggy", "entries", bug, self.chance, readonly=True)
        else:
            self._writes += 1
            result = yield self._call(name, "buggy", "add", f"{self._run_id}-{self._writes}", bug, self.chance)
        if result == Raised("Quarantined") and self._rng.random() < 0.5:
            yield self._resume(name)

    def _use_neighbour(self, name: str) -> Script:
        if self._rng.random() < 0.4:
            args = encode_arguments((Handle(self._ids["buggy"], ENSEMBLE),), {})
            yield Ask(name, "neighbour", "meet", (), Call(self._ids["neighbour"], "meet", name, args))
        else:
            self._writes += 1
            yield self._call(name, "neighbour", "add", f"{self._run_id}-{self._writes}")

    def _hold(self, name: str) -> Script:
        what = self._rng.choice(("buggy", "spoilt"))
        token = yield self._call(name, what, "acquire_fenced", False)
        if isinstance(token, int) and token:
            if what == "spoilt" and self._rng.random() < 0.3:
                yield self._call(name, what, "spoil")
            yield Sleep(self._rng.uniform(0, 0.4))
            yield self._call(name, what, "release", token)

    def _resume(self, name: str, what: str = "buggy") -> Ask:
        return Ask(name, what, "resume", (), Resume(self._ids[what]))

    def _final_state(self, name: str) -> Script:
        yield from super()._final_state(name)
        for what in ("buggy", "neighbour"):
            while not isinstance((yield self._call(name, f"{what} state", "entries", of=what, readonly=True)), str):
                yield self._resume(name, what)
        for _ in range(20):  # A snapshot has this long to find the generator.
            if (yield self._call(name, "spoilt state", "force_release", of="spoilt")) == Raised("Quarantined"):
                return
            yield Sleep(0.1)


class FlakyScripts(BugScripts):
    """Bugs that strike some runs only, so that one replica survives a call that stops another, or its own replay."""

    chance = 0.6
