"""Until a release has golden files, its format may change freely, and the tests read freshly written ones."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest


def _written_by(module: str, folder: Path) -> Path:
    environment = os.environ | {"CONCOORD_GOLDEN_FILES": str(folder)}
    command = [sys.executable, "-m", module]
    subprocess.run(command, cwd=Path(__file__).parents[2], env=environment, check=True, timeout=200)
    return folder


@pytest.fixture(scope="session")
def just_written(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the golden files that a release would get now."""
    return _written_by("tests.formats.write", tmp_path_factory.mktemp("golden"))


@pytest.fixture(scope="session")
def scenes_just_written(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the scenes that a release would get now."""
    return _written_by("tests.formats.scenes.write", tmp_path_factory.mktemp("scenes"))
