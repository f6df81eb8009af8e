"""Frames that the real last release has suspended go on at the right place with today's compiler."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from concoord_ray.protocol.snapshots import header
from concoord_ray.state_machine.state_machine import StateMachine
from tests.coroutines.programs import program
from tests.state_machine.log import Log
from tests.support.last_release import unpack_last_release

N_AWAITS = 19
#: It leaves one object at each await, and the last one at the end.
_WRITER = f"""
import asyncio, contextlib, pathlib
import concoord_ray as concoord

class Twice:
    def __init__(self, get):
        self.get, self.left = get, 2
    def __aiter__(self):
        return self
    async def __anext__(self):
        self.left -= 1
        if self.left < 0:
            raise StopAsyncIteration
        return await self.get()
    async def __aenter__(self):
        return await self.get()
    async def __aexit__(self, *error):
        await self.get()

@concoord.replicated
class Walk:
    def __init__(self):
        self.queue, self.trace, self.n = asyncio.Queue(), [], 0
        self.task = asyncio.create_task(self._walk(self.queue.get, self.trace.append))
    async def _walk(self, get, note):
        note(divmod(abs(await get()), await asyncio.wait_for(get(), 1e6)))
        for key in dict(a=await get(), b=0):
            with contextlib.nullcontext(key) as same:
                note((same, await get()))
        async with Twice(get) as first:
            async for item in Twice(get):
                note((first, item, await get()))
        note([(f(), n) for f, n in [(lambda: x, await get()) for x in [await get(), 7]]])
        note([[x + await get() for x in [x]] for x in [100] if await asyncio.sleep(0, x)])
        try:
            raise KeyError(await get())
        except KeyError as error:
            note((await get(), error.args))
        finally:
            note(await asyncio.gather(get(), get()))
    def step(self):
        self.n += 1
        self.queue.put_nowait(self.n)
    def seen(self):
        return self.task.done() and self.trace

with concoord.testing.local() as ensemble:
    for n_steps in range({N_AWAITS} + 1):
        walk = Walk.options(name=str(n_steps)).remote()
        for _ in range(n_steps):
            walk.step()
    print(walk.seen())
    pathlib.Path("snapshot").write_bytes(bytes(ensemble._clock.replicas[0].machine.snapshot()))
"""

_NUMBERING = """
import asyncio, inspect, pathlib
from concoord_ray.coroutines.compiler import compile_program
from concoord_ray.coroutines.source import read_source
from concoord_ray.runtime.class_members import nested_code

for file in asyncio.locks.__file__, asyncio.tasks.__file__, *sorted(pathlib.Path().glob("generated*.py")):
    for code in nested_code(compile(pathlib.Path(file).read_text(), file, "exec")):
        if code.co_flags & inspect.CO_COROUTINE and code.co_name.isidentifier():
            step, sites, *_ = compile_program(read_source(code))
            print(code.co_name, step.co_freevars, [(site.line, sorted(site.saved)) for site in sites.values()])
"""


def output_of(script: str, release: str, folder: Path) -> list[str]:
    (folder / "script.py").write_text(script)
    command = [sys.executable, "script.py"]
    environment = os.environ | {"PYTHONPATH": release}
    return subprocess.check_output(command, cwd=folder, env=environment, text=True, timeout=200).splitlines()


def test_a_task_goes_on_from_each_of_its_awaits(tmp_path: Path) -> None:
    (expected,) = output_of(_WRITER, unpack_last_release(tmp_path / "last"), tmp_path)
    assert expected.endswith(f"{N_AWAITS}]]")
    data = (tmp_path / "snapshot").read_bytes()
    log = Log()
    log.machines = [StateMachine(header(data).ensemble) for _ in log.machines]
    log._slot = header(data).next_slot
    for machine in log.machines:
        machine.restore(data)
    client = log.open()
    for n_left, walk in zip(range(N_AWAITS, -1, -1), sorted(log.machines[0].objects.by_id), strict=True):
        for _ in range(n_left):
            client.call(walk, "step")
        assert str(client.call(walk, "seen")) == expected


def test_awaits_saved_values_and_variables_have_the_same_numbers_and_names(tmp_path: Path) -> None:
    for seed in range(4):
        (tmp_path / f"generated{seed}.py").write_text(program(seed))
    former = output_of(_NUMBERING, unpack_last_release(tmp_path / "last"), tmp_path)
    assert len(former) > 50
    assert output_of(_NUMBERING, str(Path(__file__).parents[2]), tmp_path) == former
