"""The real last release of the package, from the repository's history."""

from __future__ import annotations

import io
import subprocess
import zipfile
from pathlib import Path

import pytest

LAST_RELEASE, _COMMIT = "0.6.0", "5e1640ab7d3baad24e83db1c69d2cd88ec808886"
_ROOT = Path(__file__).resolve().parents[2]


def unpack_last_release(folder: Path) -> str:
    """Put the last release into ``folder``, and return it as a value for ``PYTHONPATH``.

    Skips the test in a checkout without history, such as a source distribution.
    """
    command = ["git", "archive", "--format=zip", _COMMIT, "concoord_ray"]
    packed = subprocess.run(command, cwd=_ROOT, capture_output=True, timeout=60, check=False)
    if packed.returncode:
        pytest.skip(f"release {LAST_RELEASE} is not in this checkout's history: {packed.stderr.decode().strip()}")
    zipfile.ZipFile(io.BytesIO(packed.stdout)).extractall(folder)
    about = folder / f"concoord_ray-{LAST_RELEASE}.dist-info"
    about.mkdir(exist_ok=True)
    (about / "METADATA").write_text(f"Metadata-Version: 2.1\nName: concoord_ray\nVersion: {LAST_RELEASE}\n")
    return str(folder)
