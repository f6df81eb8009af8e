"""Async methods work in a process in which a library has rebound asyncio's classes, as nest_asyncio does."""

from __future__ import annotations

import asyncio
import functools
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.runtime.coroutines import asyncio_private, checks

LIBRARY = """
import asyncio
assert asyncio._get_running_loop() is None, "nest_asyncio cannot patch another kind of loop"
asyncio.Task = asyncio.tasks._CTask = asyncio.tasks.Task = asyncio.tasks._PyTask
asyncio.Future = asyncio.futures._CFuture = asyncio.futures.Future = asyncio.futures._PyFuture
"""

PROGRAM = """
import asyncio
if {moment!r} == "first":
    import nesting
import ray, concoord_ray as concoord, concoord_ray.testing

@concoord.replicated
class Gate:
    def __init__(self):
        self.futures = [asyncio.Future(), asyncio.get_running_loop().create_future()]

    async def wait(self):
        task = asyncio.create_task(asyncio.sleep(0, "task"))
        assert isinstance(task, asyncio.Task)
        results = await asyncio.gather(task, *self.futures)
        assert all(isinstance(future, asyncio.Future) for future in (task, *self.futures))
        return results

    def open(self):
        for future in self.futures:
            future.set_result("open")

    async def load(self):
        import nesting

if {moment!r} == "later":
    import nesting
with concoord.testing.local(restart_every_call=True):
    gate = Gate.remote()
    waiting = gate.wait.remote()
    Gate.remote().load()
    gate.open()
    assert ray.get(waiting, timeout=60) == ["task", "open", "open"]
"""

EXECUTOR = """
import sys
from concoord_ray.executor.sandbox.sandbox import SANDBOX
with SANDBOX:
    assert "asyncio" not in sys.modules
    import nesting, asyncio, _asyncio
    assert (asyncio.Future, asyncio.tasks.Task) == (_asyncio.Future, _asyncio.Task)
"""


def run(script: str, folder: Path) -> None:
    (folder / "nesting.py").write_text(LIBRARY)
    (folder / "program.py").write_text(script)
    subprocess.run([sys.executable, "program.py"], cwd=folder, check=True, timeout=120)


@pytest.mark.parametrize("moment", ["first", "later", "in a method"])
def test_futures_and_tasks_work_across_snapshots(moment: str, tmp_path: Path) -> None:
    run(PROGRAM.format(moment=moment), tmp_path)


def test_an_executor_keeps_its_classes_though_the_library_is_the_first_to_import_asyncio(tmp_path: Path) -> None:
    run(EXECUTOR, tmp_path)


def test_a_failed_probe_names_the_library_that_has_patched_asyncio(monkeypatch: pytest.MonkeyPatch) -> None:
    class Sleeps:
        async def sleep(self) -> None:
            await asyncio.sleep(0)

    tracer: dict[str, Any] = {"__name__": "tracer.hooks", "real": asyncio.gather}
    gather = eval("lambda *futures: real()", tracer)
    monkeypatch.setattr(asyncio, "gather", functools.wraps(asyncio.gather)(gather))
    monkeypatch.setattr(checks, "failed_assumption", asyncio_private.failed_assumption.__wrapped__)
    with (
        concoord.testing.local(),
        pytest.raises(concoord.ConfigurationError, match=r"tracer has replaced asyncio\.gather"),
    ):
        concoord.replicated(Sleeps).remote()
