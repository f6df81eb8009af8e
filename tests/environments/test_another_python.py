"""The manual's way to another version of Python works, from 3.11 to the Python of the tests."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from tests.environments.runs import ROOT, run

OLD_PYTHON = ROOT / ".venv" / "3.11" / "bin" / "python"


@pytest.mark.ray
@pytest.mark.timeout(600)
@pytest.mark.skipif(sys.version_info[:2] == (3, 11), reason="It moves away from Python 3.11.")
@pytest.mark.skipif(not OLD_PYTHON.exists(), reason="It needs 'make setup PYTHON=python3.11 VENV=.venv/3.11'.")
def test_objects_tasks_and_a_map_move_to_another_python(tmp_path: Path) -> None:
    script = Path(shutil.copy(Path(__file__).with_name("moving.py"), tmp_path))
    run(script, "old", python=str(OLD_PYTHON))
    assert f"scores {{0: 11, 1: {sys.version_info.minor}}}" in run(script, "new")
