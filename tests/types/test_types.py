"""mypy and pyright check users' code as the documentation says."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.package.test_documents import README, ROOT, TEXTS, blocks


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "checker", [("mypy", "--strict"), ("pyright", "--pythonpath", sys.executable)], ids=["mypy", "pyright"]
)
def test_the_readme_and_typed_uses_pass(checker: tuple[str, ...], tmp_path: Path) -> None:
    of_readme = [block for block in blocks("python", README) if "class " not in block]  # Its classes are not ``Typed``.
    (typed,) = blocks("python", TEXTS[ROOT / "docs" / "your-tests.md"])
    (tmp_path / "pages.py").write_text("\n".join([typed, *of_readme]))
    (tmp_path / "guide.py").write_text("\n".join(blocks("python", TEXTS[ROOT / "docs" / "calling-ray.md"])))
    for source in (
        "tests/types/uses.py",
        "examples/transfer.py",
        "examples/test_transfer.py",
        "examples/work_queue.py",
    ):
        shutil.copy(ROOT / source, tmp_path)
    command = [sys.executable, "-m", *checker, "."]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
