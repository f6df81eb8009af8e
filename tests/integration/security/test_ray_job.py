"""Ray's list of jobs shows no secret of a command, and a Ray that this package starts demands a token."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from concoord_ray.on_ray.ray_private import find
from tests.integration.drivers import ROOT
from tests.integration.tools.test_command import TIMEOUT_S

pytestmark = [pytest.mark.ray, pytest.mark.weekly]

#: Starts Ray, and prints the exit codes of two programs that join it: with its token, and without one.
STARTS_RAY = """
import os, subprocess, sys, ray
from concoord_ray.on_ray.caller.ray_start import start_or_join_ray

start_or_join_ray()
address = ray.get_runtime_context().gcs_address
join = f"from concoord_ray.on_ray.caller.ray_connection import connect; connect({address!r})"
for mode in ("token", "disabled"):
    print("exit", subprocess.run([sys.executable, "-c", join], env=os.environ | {"RAY_AUTH_MODE": mode}).returncode)
"""


@pytest.mark.usefixtures("ensemble")
def test_the_list_of_jobs_has_no_arguments_of_a_command(cluster: str) -> None:
    command = ["-m", "concoord_ray", "lock", "x", "--address", cluster, "--", "env", "PGPASSWORD=hunter2", "true"]
    subprocess.run([sys.executable, *command], cwd=ROOT, timeout=TIMEOUT_S, check=True)
    entrypoints = [job["Entrypoint"] for job in find("ray._private.state", "jobs")()]
    assert any(text.endswith(" lock") for text in entrypoints)
    assert "hunter2" not in str(entrypoints)


def test_a_ray_that_the_package_starts_demands_a_private_token(tmp_path: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_AUTH")}
    done = subprocess.run(
        [sys.executable, "-c", STARTS_RAY],
        cwd=ROOT,
        env=environment | {"HOME": str(tmp_path), "RAY_ADDRESS": "local"},
        capture_output=True,
        text=True,
        timeout=2 * TIMEOUT_S,
        check=True,
    )
    assert [line for line in done.stdout.splitlines() if line.startswith("exit")] == ["exit 0", "exit 1"], done.stderr
    assert (tmp_path / ".ray" / "auth_token").stat().st_mode & 0o077 == 0
