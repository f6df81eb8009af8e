"""Clients that also call objects which are replicated by state, and in which everything is really random.

A lottery keeps a journal of all that happens in it. Each answer names a line of the journal and a checksum of all lines
up to it, so the final journal shows whether every answer has stayed true (``final_checks.WhatWasToldStaysTrue``).
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from concoord_ray.pickling.arguments import encode_arguments
from concoord_ray.protocol.commands import About, Call, CallKey
from concoord_ray.runtime.context import current
from concoord_ray.runtime.methods import blocking, readonly
from concoord_ray.runtime.timer import call_later
from concoord_ray.threadingobject import DQueue
from tests.sim.bugs_workload import BugScripts
from tests.sim.fickle_workload import chance
from tests.sim.workload import Ask, Script, Sleep, creation

LOTTERIES = ("lottery", "raffle")


def receipt(journal: list[str]) -> str:
    """Return the length and the checksum of a journal."""
    return f"{len(journal)}:{zlib.crc32(' '.join(journal).encode())}"


class Lottery:
    """Chance decides what it answers and stores, which timers it sets, whom it wakes, and how many tokens it draws."""

    def __init__(self) -> None:
        self._journal = [f"began~{chance(100)}"]
        self._prizes: Any = DQueue()

    def draw(self, entry: str) -> str:
        told = self._note(entry)
        for _ in range(chance(3)):
            current().effects.next_token()
        if not chance(3):
            call_later(chance(4) * 0.02, self._note, f"{entry}-later")
        if not chance(4):
            raise KeyError(told)
        return told

    def _note(self, entry: str) -> str:
        self._journal.append(f"{entry}~{chance(100)}")
        if not chance(3):
            self._prizes.put(receipt(self._journal))
        return receipt(self._journal)

    def enter(self, entry: str) -> str:
        return self._note(entry)

    @blocking
    def collect(self, timeout: float) -> Any:
        return self._prizes.get(timeout=timeout)

    @readonly
    def look(self) -> str:
        return receipt(self._journal)

    @readonly
    def journal(self) -> list[str]:
        return self._journal


class StateScripts(BugScripts):
    """The ordinary workload and a few bugs, which roll executors back, beside the clients of two lotteries."""

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [(self._count, 2), (self._write, 2), (self._lock, 8), (self._use_buggy, 2), (self._play, 30)]

    def _open(self, name: str, what: str) -> Script:
        create = replace(creation(Lottery, what, True), about=About(b"Lottery"), by_state=True)
        while what not in self._ids:
            if isinstance(found := (yield Ask(name, f"name {what}", "create", (True,), create)), int):
                self._ids[what] = found
            else:
                yield Sleep(0.1)

    def _play(self, name: str) -> Script:
        yield from self._open(name, what := self._rng.choice(LOTTERIES))
        self._writes += 1
        entry, choice = f"{self._run_id}-{self._writes}", self._rng.random()
        limit = self._rng.choice(("timeout_s", "cancel_after_s"))
        patience: dict[str, Any] = {limit: self._rng.choice((0.005, 0.1, 0.4))}
        if choice < 0.4:
            yield self._call(name, what, "draw", entry)
        elif choice < 0.55:  # Other sessions repeat this call.
            entry = f"keyed-{int(4 * self._environment.scheduler.now_s) - self._rng.randrange(6)}"
            ask = self._call(name, what, "draw", entry)
            assert isinstance(ask.command, Call)
            yield Ask(name, what, "draw", (entry,), replace(ask.command, key=CallKey(entry, b"")))
        elif choice < 0.8:
            op, args = ("enter", (entry,)) if choice < 0.67 else ("collect", (0.2,))
            yield Ask(
                name, what, op, args, Call(self._ids[what], op, name, encode_arguments(args, {})), False, **patience
            )
        else:
            yield self._call(name, what, "look", readonly=True)

    def _final_state(self, name: str) -> Script:
        yield from super()._final_state(name)
        for what in LOTTERIES:
            yield from self._open(name, what)
            while not isinstance((yield self._call(name, what, "journal", readonly=True)), list):
                yield Sleep(0.1)
