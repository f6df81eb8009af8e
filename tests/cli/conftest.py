"""Runs the ``concoord`` command in the test's own process, on a local ensemble."""

from __future__ import annotations

import signal
from collections.abc import Callable

import pytest

from concoord_ray.api.ensembles.ensemble import current_plan
from concoord_ray.cli.main import main

#: Takes a command's arguments, and returns its exit code, its standard output and its standard error.
Shell = Callable[..., tuple[int, str, str]]


@pytest.fixture
def shell(concoord_local: object, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Shell:
    for module in ("call", "inspect", "lock", "shutdown", "upgrade"):
        monkeypatch.setattr(f"concoord_ray.cli.{module}.connect", lambda _: None)
    for module in ("lock", "shutdown"):
        monkeypatch.setattr(f"concoord_ray.cli.{module}.existing_plan", current_plan)

    def run(*arguments: str) -> tuple[int, str, str]:
        handler = signal.getsignal(signal.SIGTERM)
        try:
            exit_code = main(arguments)
        finally:
            signal.signal(signal.SIGTERM, handler)  # 'concoord lock' sets its own.
        output, errors = capfd.readouterr()
        return exit_code, output, errors

    return run
