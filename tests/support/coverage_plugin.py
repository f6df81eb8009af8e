"""A plugin of pytest for ``make coverage``, which keeps measurements from getting lost."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from typing import Any

import coverage
import pytest

from concoord_ray.roles.supervision import executor_process


@pytest.fixture(autouse=True)
def _keep_measuring() -> Iterator[None]:
    """Put the tracer back after a test that has replaced it, or no later test would count."""
    tracer = sys.gettrace()
    yield
    if sys.gettrace() is not tracer:
        sys.settrace(tracer)


def pytest_configure() -> None:
    """Have executors save their coverage as they go, because they end by SIGKILL."""
    vars(executor_process)["_PROGRAM"] = executor_process._PROGRAM.replace(
        "main(int", f"import {__name__} as plugin; plugin.save_before_each_request(); main(int"
    )


def save_before_each_request() -> None:
    from concoord_ray.executor.process import _ReplicaConnection

    receive: Callable[[Any], Any] = _ReplicaConnection.receive

    def save_and_receive(self: Any) -> Any:
        measuring = coverage.Coverage.current()
        assert measuring is not None
        measuring.save()
        return receive(self)

    _ReplicaConnection.receive = save_and_receive
