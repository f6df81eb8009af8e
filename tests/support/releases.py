"""Earlier releases of the package, from the repository's history."""

from __future__ import annotations

import io
import os
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

import pytest

COMMITS = {
    "0.9.0": "a646a63a40f1d83b53f10df2586e81faddfe6219",
    "1.0.0rc1": "eec229d6bd58f1cc2f96fde80bdb77e099786f6e",
    "1.0.0rc2": "d621a8e215a768f2f78bded930d280f9838a3148",
    "1.0.0rc3": "49e846b152b956a167395fcea7e9adbd52213977",
    "1.0.0rc4": "5c9ce0b51a0fc5430135627d5515a6f704a9a84d",
}
ROOT = Path(__file__).resolve().parents[2]


def unpack_release(release: str, folder: Path, *paths: str) -> str:
    """Put a release's package, and these other paths of its commit, into ``folder``. Return a value for ``PYTHONPATH``.

    Skips the test in a checkout without history, such as a source distribution.
    """
    commit = COMMITS[release]
    if subprocess.run(["git", "cat-file", "-e", commit], cwd=ROOT, timeout=60, check=False).returncode:
        pytest.skip(f"release {release} is not in this checkout's history")
    command = ["git", "archive", "--format=zip", commit, "concoord_ray", *paths]
    packed = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, timeout=60, check=True)
    zipfile.ZipFile(io.BytesIO(packed.stdout)).extractall(folder)
    about = folder / f"concoord_ray-{release}.dist-info"
    about.mkdir(exist_ok=True)
    (about / "METADATA").write_text(f"Metadata-Version: 2.1\nName: concoord_ray\nVersion: {release}\n")
    return str(folder)


def run_in_release(release: str, module: str, **variables: str) -> None:
    """Run a module of the present tests as a program, with the package of an earlier release.

    The module may use only private names that both releases have.
    """
    with tempfile.TemporaryDirectory() as folder:
        unpack_release(release, Path(folder))
        Path(folder, "tests").symlink_to(ROOT / "tests")
        subprocess.run([sys.executable, "-m", module], cwd=folder, env=os.environ | variables, timeout=900, check=True)
