"""Generated async methods do the same on our loop as on asyncio's, though ours is restored at every suspension."""

from __future__ import annotations

import asyncio
import gc
import importlib.util
import os
import random
import selectors
import sys
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from concoord_ray.executor.state_machine.effects import bursts
from concoord_ray.executor.state_machine.effects.execution_recorder import ExecutionRecorder
from concoord_ray.interpreter.garbage_collector import gc_disabled
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Cancel, Outcome
from concoord_ray.runtime.pickling.user_code.shared_values import SharedValues
from tests.executor.state_machine.log import calling, error, result
from tests.runtime.coroutines.data_programs import data_program
from tests.runtime.coroutines.programs import N_METHODS, program
from tests.runtime.coroutines.restored import RebornLog

SEEDS = range(int(os.environ.get("CONCOORD_ASYNC_SEEDS", "12")))
#: What to do, and with which method or call or for how many seconds.
Step = tuple[str, Any]
#: The outcome of each call that has ended, by its step; and what the object has seen.
History = tuple[dict[int, Any], Any]


def script(seed: int) -> list[Step]:
    draw = random.Random(seed)
    steps: list[Step] = []
    calls: list[int] = []
    for index in range(16):
        kind = draw.choice(["call", "call", "call", "poke", "notify", "wait", "wait", "cancel"])
        if kind == "cancel" and calls:
            steps.append(("cancel", draw.choice(calls)))
        elif kind == "wait":
            steps.append(("wait", draw.randrange(1, 2000) / 1e3 + 5e-6))
        elif kind == "poke":
            steps.append(("call", ("poke",)))
        else:
            calls.append(index)
            steps.append(("call", (kind if kind == "notify" else f"method{draw.randrange(N_METHODS)}", index % 4)))
    return steps


class VirtualLoop(asyncio.SelectorEventLoop):
    """asyncio's loop, with a clock that jumps to the next timer when nothing else is ready."""

    def __init__(self) -> None:
        self.now_s = 0.0
        selector: Any = selectors.SelectSelector()
        selector.select = self._skip
        super().__init__(selector)
        self.set_exception_handler(lambda *_: None)

    def _skip(self, timeout_s: float) -> list[Any]:
        self.now_s += timeout_s
        return []

    def time(self) -> float:
        return self.now_s


def on_asyncio(cls: type, steps: list[Step]) -> History:
    async def call(instance: Any, method: str, *args: Any) -> Any:
        value = getattr(instance, method)(*args)
        return await value if asyncio.iscoroutine(value) else value

    async def main() -> History:
        instance = cls()
        tasks: dict[int, asyncio.Task[Any]] = {}
        outcomes: dict[int, Any] = {}
        for index, (kind, what) in enumerate(steps):
            if kind == "call":
                tasks[index] = asyncio.ensure_future(call(instance, *what))
            elif kind == "cancel" and what not in outcomes and tasks[what].cancel():
                outcomes[what] = "CallCancelled"
            await asyncio.sleep(what if kind == "wait" else 1e-8)
        for index, task in tasks.items():
            if task.done() and index not in outcomes:
                failure = "CallCancelled" if task.cancelled() else task.exception() and type(task.exception()).__name__
                outcomes[index] = failure or task.result()
        trace, *rest = instance.seen()
        return outcomes, (list(trace), *rest)

    loop = VirtualLoop()
    try:
        return loop.run_until_complete(main())
    finally:
        for _ in range(100):  # The tasks that are left must not be collected in the middle of another test.
            for task in asyncio.all_tasks(loop):
                task.cancel()
            loop.run_until_complete(asyncio.sleep(1))
        loop.close()


def on_replicas(cls: type, steps: list[Step]) -> History:
    log = RebornLog()
    client = log.open()
    object_id = client.create(cls)
    replies: list[Reply] = []
    seqs = {}
    for index, (kind, what) in enumerate(steps):
        if kind == "call":
            replies += client.send(calling(object_id, *what))
            seqs[index] = client.seq
        elif kind == "cancel":
            replies += client.send(Cancel(seqs[what]))
        until_ns = log.time_ns + round(what * 1e9 if kind == "wait" else 0)
        while (due_ns := log.applied.next_deadline_ns) is not None and due_ns <= max(until_ns, log.time_ns + 1):
            log.time_ns = due_ns
            replies += log.decide()
        log.time_ns = max(log.time_ns, until_ns)
    by_seq = {reply.seq: reply for reply in replies}
    outcomes = {index: outcome_of(by_seq[seq]) for index, seq in seqs.items() if seq in by_seq}
    return outcomes, client.call(object_id, "seen")


def outcome_of(reply: Reply) -> Any:
    if reply.outcome is Outcome.REFUSED:
        return "CallCancelled"
    return type(error(reply)).__name__ if reply.outcome is Outcome.RAISED else result(reply)


# A coroutine that a restored copy has, and that is dropped with that copy, was never awaited.
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("write", [program, data_program])
def test_our_loop_does_what_asyncio_does(
    write: Callable[[int], str], seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bursts, "STEPS_PER_BURST", 1)  # Each round of the loop is a slot of its own.
    monkeypatch.setattr(bursts, "_PAUSE_NS", 1)
    # The texts differ, since snapshots keep no tracebacks.
    monkeypatch.setattr(ExecutionRecorder, "report_background_error", lambda *_: None)
    monkeypatch.setattr(SharedValues, "check", lambda *_: None)  # Each process warns for itself.
    path = tmp_path / f"generated_{write.__name__}{seed}.py"
    path.write_text(write(seed))
    spec: Any = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, path.stem, module)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", SyntaxWarning)  # Python 3.14 warns of a ``return`` in a ``finally``.
        spec.loader.exec_module(module)
    steps = script(seed)
    with gc_disabled():  # That warning must come while it is ignored, and not in the midst of other code.
        outcomes, seen = on_replicas(module.Generated, steps)  # First, since it leaves the module's variables alone.
        gc.collect()
    assert (outcomes, seen) == on_asyncio(module.Generated, steps)
    assert seen[0]
