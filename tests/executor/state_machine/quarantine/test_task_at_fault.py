"""An upgrade deals with a background task whose step has hung. The fault is made up, so no code has to hang."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from concoord_ray.api.objects.upgrading import _warnings
from concoord_ray.objects import Lock, Queue
from concoord_ray.protocol.reports import UpgradeReport
from tests.executor.state_machine.log import Handle, calling, result, upgrading
from tests.executor.state_machine.quarantine.test_quarantine import JudgedLog
from tests.runtime.pickling.releases import Load

WORKER = """
import asyncio

class Worker:
    def __init__(self, lock, jobs):
        self.lock, self.jobs, self.done = lock, jobs, []
        self.task = asyncio.create_task(self._work())
    async def _work(self):
        async with self.lock:
            while True:
                self._do("old loop", await self.jobs.get.remote())
    def _do(self, loop, job):
        self.done.append((loop, "old step", job))
    def show(self):
        return self.done
"""


class Incident:
    """A worker that has hung on its first job, while it held a lock."""

    def __init__(self, load: Load, folder: Path) -> None:
        self._load, self._folder = load, folder
        self.log = log = JudgedLog()
        self.client = client = log.open()
        self.lock, jobs = client.create(Lock), client.create(Queue)
        self.worker = client.create(self.edited(""), Handle(self.lock), Handle(jobs))
        log.settle()
        client.call(jobs, "put", "job")
        (task,) = log.machines[0].objects[self.worker].ensure_tasks().pending
        log.blame(self.worker, *log.offered, task=task)

    def edited(self, word: str) -> Any:
        (folder := self._folder / f"with {word}").mkdir()
        source = WORKER.replace(f"old {word}", f"new {word}") if word else WORKER
        (folder / "workers.py").write_text(source)
        return self._load(source, "workers", str(folder)).Worker

    def upgrade(self, cls: type, migrate: Any = None, **options: bool) -> list[str]:
        """Upgrade the worker, and return the warnings on cancelled tasks."""
        info, cancelled, _ = result(self.client.ask(upgrading(self.worker, cls, migrate, **options)))
        self.log.settle()
        return list(_warnings(info, cancelled, UpgradeReport(1, 2)))

    def done(self) -> Any:
        return self.client.finish(calling(self.worker, "show"))


@pytest.fixture
def incident(load: Load, tmp_path: Path) -> Incident:
    return Incident(load, tmp_path)


def test_a_task_in_replaced_code_is_cancelled_and_the_advice_starts_it_again(incident: Incident) -> None:
    fixed = incident.edited("loop")
    (warning,) = incident.upgrade(fixed)
    assert incident.done() == []
    assert not incident.client.call(incident.lock, "locked")
    advice: dict[str, Any] = {"asyncio": asyncio}
    exec(warning.partition("\n")[2], advice)
    assert incident.upgrade(fixed, advice["migrate"], force=True) == []
    assert incident.done() == [("new loop", "old step", "job")]


def test_a_task_goes_on_after_the_fix_of_a_method_that_it_calls(incident: Incident) -> None:
    assert incident.upgrade(incident.edited("step")) == []
    assert incident.done() == [("old loop", "new step", "job")]


def test_there_is_no_warning_if_migrate_replaces_the_task(incident: Incident) -> None:
    def migrate(self: Any) -> None:
        self.task.cancel()
        self.task = asyncio.create_task(self._work())

    assert incident.upgrade(incident.edited("loop"), migrate) == []
    assert incident.done() == [("new loop", "old step", "job")]
