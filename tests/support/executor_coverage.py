"""A plugin of pytest for ``make coverage``: executors end by SIGKILL, so they must save their coverage as they go."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import coverage

from concoord_ray.roles import executor_process


def pytest_configure() -> None:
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

    _ReplicaConnection.receive = save_and_receive  # type: ignore[method-assign]
