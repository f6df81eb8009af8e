"""Generated controllers, and a checker for the records of their workers.

A controller is the text of an async method, drawn from a seed. Each call has a number of its own, and each execution
adds a line to one file. A call also brings the numbers of the calls whose outcomes its controller has seen.

A controller calls one actor that it is given, and creates others: one that restarts, and some for a single call.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import random
import runpy
import time
from collections import Counter
from pathlib import Path
from typing import Any

import ray

from tests.executor.outgoing.programs import remote
from tests.integration.waiting import until


def record(folder: Path, number: int, kind: str, seen: list[int], *inputs: int) -> Any:
    """Record an execution, wait until the test allows it to end, and return what its ``kind`` asks for."""
    with (folder / "executions").open("a") as file:
        file.write(json.dumps([number, kind, seen, os.getpid()]) + "\n")
    while not (folder / "open").exists() and folder.exists():
        time.sleep(0.02)
    time.sleep(0.05)
    if kind == "raises":
        raise KeyError(number)
    return bytes(150_000 + number) if kind == "large" else number + sum(inputs)


class _Recorder:
    def record(self, *args: Any) -> Any:
        return record(*args)


class _Created(_Recorder):
    def __init__(self, folder: Path, name: str) -> None:
        with (folder / "births").open("a") as file:
            file.write(json.dumps([name, os.getpid()]) + "\n")


task = remote(num_cpus=0.5, max_retries=-1)(record)
Recorder = remote(num_cpus=0)(_Recorder)
Created = remote(num_cpus=0)(_Created)
#: The kinds of calls that a loss does not repeat.
AT_MOST_ONCE = ("once", "actor", "dropped", "killed")


class Base:
    """The calls of which controllers are made."""

    def __init__(self, folder: Path, actor: Any) -> None:
        self.folder = folder
        self.actor = actor
        self.own = Created.options(max_restarts=-1, max_task_retries=-1).remote(folder, "own")
        self.killed: list[Any] = []
        self.seen: list[int] = []
        self.work: Any = None

    async def main(self) -> Any:
        raise NotImplementedError

    async def result(self) -> Any:
        self.work = self.work or asyncio.create_task(self.main())
        return await asyncio.shield(self.work)

    def ref(self, number: int, kind: str = "plain", *inputs: Any) -> Any:
        callees = {"actor": self.actor.record, "own": self.own.record, "once": task.options(max_retries=0)}
        if kind in ("dropped", "killed"):  # Only its call keeps the first alive.
            callees[kind] = (created := Created.remote(self.folder, f"{kind} {number}")).record
            self.killed += [created] * (kind == "killed")
        return callees.get(kind, task).remote(self.folder, number, kind, self.seen[-5:], *inputs)

    async def call(self, number: int, kind: str) -> Any:
        try:
            value = await self.ref(number, kind)
        except KeyError:
            value = "raised"
        except (ray.exceptions.WorkerCrashedError, ray.exceptions.RayActorError):
            if kind not in AT_MOST_ONCE:
                raise
            return number  # Its one execution may not even have begun.
        self.seen.append(number)
        return len(value) if kind == "large" else value

    async def call_and_kill(self, number: int) -> Any:
        value = await self.call(number, "killed")
        ray.kill(self.killed[-1])
        return value

    async def patiently(self, ref: Any) -> Any:
        while True:
            try:
                return await asyncio.wait_for(ref, 0.2)
            except asyncio.TimeoutError:
                continue


def generate(seed: int, n_statements: int, file: Path) -> Any:
    """Write a controller to a file, and return its class."""
    rng = random.Random(seed)
    numbers = itertools.count()

    def call() -> str:
        return (
            f"self.call({next(numbers)}, {rng.choice(('plain', 'once', 'actor', 'actor', 'own', 'raises', 'large'))!r})"
        )

    def ref() -> str:
        return f"self.ref({next(numbers)})"

    statements = (
        lambda: f"await {call()}",
        lambda: f"await asyncio.gather({call()}, {call()}, {call()})",
        lambda: f"sorted([await each for each in asyncio.as_completed([{ref()}, {ref()}])])",
        lambda: f"await self.ref({next(numbers)}, 'plain', {ref()}, {ref()})",
        lambda: f"await self.patiently({ref()})",
        lambda: f"stored.append({ref()})",
        lambda: f"(bool(self.ref({next(numbers)}, 'actor')), await self.call({next(numbers)}, 'actor'))",
    )
    lines = ["results, stored = [], []", *(f"results.append({rng.choice(statements)()})" for _ in range(n_statements))]
    # Few of these, since each starts a process.
    for statement in ("await self.call({}, 'dropped')", "await self.call_and_kill({})") * 2:
        lines.insert(rng.randrange(1, len(lines)), f"results.append({statement.format(next(numbers))})")
    lines.append("return results, await asyncio.gather(*stored)")
    head = f"import asyncio\nfrom {__name__} import Base\nclass Controller(Base):\n    async def main(self):\n"
    file.write_text(head + "".join(f"        {line}\n" for line in lines))
    return runpy.run_path(str(file), run_name="__main__")["Controller"]


def read_records(folder: Path) -> list[list[Any]]:
    """Return the number, the kind, the seen outcomes and the process of each execution so far."""
    file = folder / "executions"
    return list(map(json.loads, file.read_text().split("\n")[:-1])) if file.exists() else []


def check(records: list[list[Any]], of_actor: list[list[Any]], n_losses: int) -> None:
    """Hold a replicated controller's records against a plain actor's. So many faults may have cost running calls."""
    counts = Counter(number for number, *_ in records)
    kinds = {number: kind for number, kind, *_ in of_actor}
    assert counts.keys() <= kinds.keys()
    for number, kind in kinds.items():
        least, most = (0 if n_losses else 1, 1) if kind in AT_MOST_ONCE else (1, 1 + n_losses)
        assert least <= counts[number] <= most, f"call {number} ({kind}) has run {counts[number]} times"
    on_actor = [number for number, kind, *_ in records if kind == "actor"]
    assert on_actor == sorted(on_actor)
    for process in {pid for _, kind, _, pid in records if kind == "own"}:
        on_own = [number for number, _, _, pid in records if pid == process]
        assert on_own == sorted(set(on_own))
    finished: set[int] = set()
    for number, _, seen, _ in records:
        assert number not in finished, f"call {number} has run again after its outcome was in the log"
        finished.update(seen)


def read_births(folder: Path) -> list[list[Any]]:
    """Return the name and the process of each actor so far whose constructor has run."""
    return list(map(json.loads, (folder / "births").read_text().splitlines()))


def check_actors(folder: Path, n_losses: int) -> None:
    """Check that only losses have restarted an actor, and that only the one whose handle the state has is left."""
    births = read_births(folder)
    for name, count in Counter(name for name, _ in births).items():
        assert count <= (1 + n_losses if name == "own" else 1), f"the actor {name!r} has started {count} times"
    names = {pid: name for name, pid in births}
    for number, kind, _, pid in read_records(folder):
        if kind in ("own", "dropped", "killed"):
            assert names[pid] in ("own", f"{kind} {number}"), f"call {number} has reached the actor {names[pid]!r}"
    until(lambda: living_actors(folder) == ["own"], 120)


def living_actors(folder: Path) -> list[str]:
    """Return the names of the created actors that have a process."""
    living = []
    for name, pid in read_births(folder):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            living += [name] * bool(Path(f"/proc/{pid}/cmdline").read_bytes())  # That of a zombie is empty.
    return living
