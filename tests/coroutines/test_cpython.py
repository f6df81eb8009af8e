"""CPython's own tests of asyncio pass inside a replicated method, with a restart between any two rounds of the loop."""

from __future__ import annotations

import asyncio
import importlib
import inspect
import unittest
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.testing import local

#: The tests that need what a replicated method does not have, each with the reason.
EXCUSED = {"TestTaskGroup.test_taskgroup_task_context": "Its ContextVar is a local, so the await is refused."}


class Runner:
    async def run(self, module: str, class_name: str, name: str) -> None:
        cls = getattr(importlib.import_module(module), class_name)
        case = cls.__new__(cls)
        unittest.TestCase.__init__(case, name)  # Its own constructor prepares for a loop of its own.
        await case.asyncSetUp()
        await asyncio.create_task(getattr(case, name)())


def failure_of(*test: str) -> str:
    with local(restart_every_call=True) as ensemble:
        runner: Any = concoord.replicated(determinism="ignore")(Runner)
        ref = runner.remote().run.remote(*test)
        try:
            for seconds in (0.1, 1, 100):
                if not ray.wait([ref], timeout=0)[0]:
                    ensemble.advance(seconds)
            ray.get(ref, timeout=10)
        except unittest.SkipTest:
            return ""
        except Exception as error:
            return repr(error)
    return ""


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("subject", ["locks", "queues", "taskgroups", "timeouts", "waitfor"])
def test_cpythons_tests_pass(subject: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(unittest.IsolatedAsyncioTestCase, "__del__", raising=False)  # It closes its own loop.
    module = pytest.importorskip(f"test.test_asyncio.test_{subject}")
    failures = {
        f"{class_name}.{name}": failure_of(module.__name__, class_name, name)
        for class_name, cls in inspect.getmembers(module, inspect.isclass)
        if issubclass(cls, unittest.IsolatedAsyncioTestCase)
        for name, _ in inspect.getmembers(cls, inspect.iscoroutinefunction)
        if name.startswith("test")
    }
    assert failures
    unexcused = [f"{name}: {text}" for name, text in failures.items() if text and name not in EXCUSED]
    assert not unexcused, "\n".join([f"Of {len(failures)} tests, these have failed:", *unexcused])
