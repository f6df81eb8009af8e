"""Objects that were saved under an old version of a library go on under a new one, or give advice that works.

These tests download the old versions, which need Python 3.11. So pytest runs them only if it is given this file.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.environments.runs import ROOT, run

#: The versions in ``constraints.txt``.
PRESENT = ""


def installed(requirements: str) -> list[Path]:
    """Return the folders that have these versions."""
    if requirements == PRESENT:
        return []
    folder = ROOT / ".venv" / "old-libraries" / requirements.replace(" ", "+")
    if not folder.exists():
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--only-binary=:all:", "--no-compile"]
        subprocess.run([*pip, "--target", str(folder), *requirements.split()], check=True, timeout=240)
    return [folder]


@pytest.mark.parametrize(
    ("old", "new", "needs"),
    [
        ("pydantic==2.12.5", "pydantic==2.13.5", dict.fromkeys(["Orders", "Gifts", "Drafts", "Map"], "nothing")),
        ("pydantic==2.13.5", PRESENT, {"Orders": "nothing", "Drafts": "force", "Map": "nothing"}),
        ("pydantic==2.11.10", PRESENT, {"Orders": "nothing", "Gifts": "upgrade", "Drafts": "force", "Map": "nothing"}),
        ("pydantic==2.9.2", PRESENT, {"Orders": "upgrade", "Gifts": "upgrade", "Drafts": "upgrade", "Map": "upgrade"}),
        ("attrs==22.2.0", PRESENT, {"Parcels": "nothing"}),
        ("numpy==1.26.4 pandas==2.2.3", PRESENT, {"Vectors": "upgrade", "Frames": "nothing"}),
    ],
)
def test_an_object_goes_on_after_an_update(old: str, new: str, needs: dict[str, str], tmp_path: Path) -> None:
    assert run_shop(tmp_path, old, *needs) == {name: ["nothing", 1] for name in needs}
    assert run_shop(tmp_path, new, *needs) == {name: [needed, 2] for name, needed in needs.items()}
    assert run_shop(tmp_path, new, *needs) == {name: ["nothing", 3] for name in needs}


def test_data_that_the_new_version_cannot_load_are_kept_for_the_old_one(tmp_path: Path) -> None:
    old = "numpy==1.26.4 pandas==1.5.3"
    assert run_shop(tmp_path, old, "Frames") == {"Frames": ["nothing", 1]}
    assert run_shop(tmp_path, PRESENT, "Frames") == {"Frames": ["going back", 0]}
    assert run_shop(tmp_path, old, "Frames") == {"Frames": ["nothing", 2]}


def run_shop(folder: Path, requirements: str, *classes: str) -> Any:
    script = Path(shutil.copy(Path(__file__).with_name("shop.py"), folder))
    return json.loads(run(script, *classes, libraries=installed(requirements)))
