"""The demo, and its checks of increments and holders."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from concoord_ray.demo import WorkerLog, check_holders, check_increments

ROOT = Path(__file__).resolve().parents[2]


def counted(*values: int) -> WorkerLog:
    return WorkerLog(increments=[(at, at + 0.5, value) for at, value in enumerate(values)])


@pytest.mark.parametrize(
    ("records", "value", "is_right"),
    [
        ([counted(1, 3), counted(2, 4)], 4, True),
        ([counted(1, 2, 3)], 2, False),  # One was lost.
        ([counted(1, 2)], 3, False),  # One was applied that nobody made, or one was applied twice.
        ([counted(1, 2), counted(2)], 3, False),  # Two were given the same answer.
    ],
)
def test_check_increments_finds_lost_and_repeated_ones(records: list[WorkerLog], value: int, is_right: bool) -> None:
    assert check_increments(records, value)[0] == is_right


def test_check_holders_finds_one_too_many() -> None:
    assert check_holders([WorkerLog(holds=[(0, 2), (2, 4)]), WorkerLog(holds=[(1, 3), (3, 5)])], 2)[0]
    assert not check_holders([WorkerLog(holds=[(0, 2)]), WorkerLog(holds=[(1, 3)]), WorkerLog(holds=[(1.5, 1.6)])], 2)[
        0
    ]
    assert not check_holders([], 2)[0]  # Without holders, nothing was tested.


@pytest.mark.ray
@pytest.mark.timeout(600)
def test_the_demo_loses_nothing_when_it_kills_the_leader() -> None:
    check_demo()


@pytest.mark.ray
@pytest.mark.weekly
@pytest.mark.timeout(600)
def test_the_demo_needs_none_of_the_facilities_of_linux(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests" / "support" / "without_linux"), prepend=os.pathsep)
    monkeypatch.setenv("REFUSED_MODULES", str(tmp_path))
    check_demo()
    # The imitation has reached the watching of processes, a member and an executor.
    refused = {path.name.removeprefix("concoord_ray.") for path in tmp_path.iterdir()}
    assert refused >= {"interpreter.process_stat", "storage.disk.temp_storage", "executor.process"}


def check_demo() -> None:
    command = [sys.executable, "-m", "concoord_ray.demo"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    events = re.findall(r"^ *[\d.]+ s  (KILLED|ANSWERED|LEADS|BACK|right|WRONG)\b", done.stdout, re.MULTILINE)
    assert events == ["KILLED", "ANSWERED", "LEADS", "BACK", "right", "right", "right"], done.stdout
    assert done.stdout.endswith("The leader was killed, and nothing was lost.\n")
