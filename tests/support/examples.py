"""Run an example as a user does."""

from __future__ import annotations

import contextlib
from pathlib import Path

from tests.integration.drivers import ROOT, Driver


def run_example(name: str, *arguments: str, cwd: Path, **environment: str) -> str:
    """Run an example on a Ray of its own, and return its output. The manual must link it, and it must not warn."""
    assert f"({name})" in (ROOT / "examples" / "README.md").read_text(encoding="utf-8")
    path = str(ROOT / "examples" / name)
    with contextlib.closing(Driver(path, *arguments, cwd=cwd, RAY_ADDRESS="local", **environment)) as driver:
        printed = "\n".join(driver.finish(280))
        assert "Warning: " not in printed + driver.stderr()
    return printed
