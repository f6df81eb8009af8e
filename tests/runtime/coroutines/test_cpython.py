"""CPython's own tests of asyncio pass inside a replicated method, with a restart between any two rounds of the loop."""

from __future__ import annotations

import inspect
from asyncio import create_task
from importlib import import_module
from typing import Any
from unittest import IsolatedAsyncioTestCase, SkipTest, TestCase

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.testing import LocalEnsemble, local


class Runner:
    """It names no package, for each of which cloudpickle would search all imported modules at every restart."""

    async def run(self, module: str, class_name: str, name: str) -> None:
        cls = getattr(import_module(module), class_name)
        case = cls.__new__(cls)
        TestCase.__init__(case, name)  # Its own constructor prepares for a loop of its own.
        await case.asyncSetUp()
        await create_task(getattr(case, name)())


def failure_of(ensemble: LocalEnsemble, runner_class: Any, *test: str) -> str:
    runner = runner_class.remote()
    ref = runner.run.remote(*test)
    try:
        for seconds in (0.1, 1, 100):
            if not ray.wait([ref], timeout=0)[0]:
                ensemble.advance(seconds)
        ray.get(ref, timeout=10)
    except SkipTest:
        return ""
    except Exception as error:
        return repr(error)
    finally:
        concoord.delete(runner)  # With the tasks that the test has left.
    return ""


@pytest.mark.timeout(1800)
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("subject", ["locks", "queues", "taskgroups", "timeouts", "waitfor"])
def test_cpythons_tests_pass(subject: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(IsolatedAsyncioTestCase, "__del__", raising=False)  # It closes its own loop.
    module = pytest.importorskip(f"test.test_asyncio.test_{subject}")
    runner_class = concoord.replicated(determinism="ignore")(Runner)
    with local(restart_every_call=True) as ensemble:
        failures = {
            f"{class_name}.{name}": failure_of(ensemble, runner_class, module.__name__, class_name, name)
            for class_name, cls in inspect.getmembers(module, inspect.isclass)
            if issubclass(cls, IsolatedAsyncioTestCase)
            for name, _ in inspect.getmembers(cls, inspect.iscoroutinefunction)
            if name.startswith("test")
        }
    assert failures
    failed = [f"{name}: {text}" for name, text in failures.items() if text]
    assert not failed, "\n".join([f"Of {len(failures)} tests, these have failed:", *failed])
