"""Tasks that the real last release has suspended go on."""

from __future__ import annotations

import keyword
import os
import subprocess
import sys
from pathlib import Path

from concoord_ray.protocol.snapshots import header
from concoord_ray.state_machine.state_machine import StateMachine
from tests.state_machine.log import Log
from tests.support.last_release import unpack_last_release

_WRITER = """
import asyncio, collections, pathlib
import concoord_ray as concoord

@concoord.replicated
class Topic:
    def __init__(self, kind, direction, size):
        self.queues = kind(asyncio.Queue(1) for _ in range(size))
        self.queues[-2].put_nowait("earlier")
        self.task = asyncio.create_task(self._publish(direction))
    async def _publish(self, direction):
        for queue in direction(self.queues):
            await queue.put("news")
    def drain(self):
        return [queue.get_nowait() for queue in self.queues if queue.full()].count("news")

with concoord.testing.local() as ensemble:
    for index, arguments in enumerate(
        [(list, iter, 3), (list, reversed, 3), (collections.deque, iter, 3), (list, iter, 1200)]
    ):
        Topic.options(name=str(index)).remote(*arguments)
    pathlib.Path("snapshot").write_bytes(bytes(ensemble._clock.replicas[0].machine.snapshot()))
"""
#: The last release has stored a library's list by its place, and anyio's record with the task.
_WITH_LIBRARIES = """
import anyio, asyncio, keyword, pathlib
import concoord_ray as concoord

@concoord.replicated
class Words:
    def __init__(self):
        self.words = keyword.kwlist
        self.task = asyncio.create_task(self._wait())
    async def _wait(self):
        with anyio.CancelScope():
            await asyncio.sleep(1000)
    def get(self):
        return self.words, self.task.done()

with concoord.testing.local() as ensemble:
    Words.options(name="words").remote()
    pathlib.Path("snapshot").write_bytes(bytes(ensemble._clock.replicas[0].machine.snapshot()))
"""


def log_after(writer: str, folder: Path) -> Log:
    """Run a program with the last release, and go on from its snapshot."""
    (folder / "writer.py").write_text(writer)
    environment = os.environ | {"PYTHONPATH": unpack_last_release(folder)}
    subprocess.run([sys.executable, "writer.py"], cwd=folder, env=environment, check=True, timeout=100)
    data = (folder / "snapshot").read_bytes()
    log = Log()
    log.machines = [StateMachine(header(data).ensemble) for _ in log.machines]
    log._slot = header(data).next_slot
    for machine in log.machines:
        machine.restore(data)
    return log


def test_each_subscriber_gets_the_message_once(tmp_path: Path) -> None:
    log = log_after(_WRITER, tmp_path)
    client = log.open()
    received = [sum(client.call(topic, "drain") for _ in range(4)) for topic in log.machines[0].objects.by_id]
    assert received == [3, 3, 3, 1200]


def test_an_object_loads_with_what_the_last_release_has_kept_for_libraries(tmp_path: Path) -> None:
    log = log_after(_WITH_LIBRARIES, tmp_path)
    (words,) = log.machines[0].objects.by_id
    assert log.open().call(words, "get") == (keyword.kwlist, False)
