"""Other releases of the package: the next one, and the real one that is too old."""

from __future__ import annotations

import io
import re
import shutil
import subprocess
import zipfile
from pathlib import Path

import pytest

from concoord_ray.protocol.batches import RULES_VERSION
from concoord_ray.protocol.net.handshake import MEMBER_PROTOCOL
from concoord_ray.protocol.version_compatibility import RELEASE

_MAJOR, _MINOR = map(int, RELEASE.split(".")[:2])
NEXT_RELEASE = f"{_MAJOR}.{_MINOR + 1}.0"
TOO_OLD_RELEASE = "0.7.0"
_TOO_OLD_COMMIT = "26d5dcf169e706da3dd4af93b03322adca7b8f4d"
_ROOT = Path(__file__).resolve().parents[2]
#: The file, the name and the next value of each constant that changes when work on a release begins.
_NEXT_NUMBERS = (
    ("protocol/version_compatibility.py", "RELEASE", NEXT_RELEASE),
    ("protocol/version_compatibility.py", "OLDEST_RELEASE", RELEASE),
    ("protocol/batches.py", "RULES_VERSION", RULES_VERSION + 1),
    ("protocol/snapshots.py", "OLDEST_FORMAT", RULES_VERSION),
    ("protocol/net/handshake.py", "MEMBER_PROTOCOL", MEMBER_PROTOCOL + 1),
)


def make_next_release(folder: Path) -> str:
    """Copy the package into ``folder`` with the next release's numbers, and return a value for ``PYTHONPATH``."""
    package = folder / "concoord_ray"
    shutil.copytree(_ROOT / package.name, package, ignore=shutil.ignore_patterns("__pycache__"))
    for file, name, value in _NEXT_NUMBERS:
        source = (package / file).read_text(encoding="utf-8")
        source, n_found = re.subn(f"(?m)^{name} = .*", f"{name} = {value!r}", source)
        assert n_found == 1, name
        (package / file).write_text(source, encoding="utf-8")
    return _as_installed(folder, NEXT_RELEASE)


def unpack_too_old_release(folder: Path) -> str:
    """Put the real ``TOO_OLD_RELEASE`` into ``folder``, and return a value for ``PYTHONPATH``.

    Skips the test in a checkout without history, such as a source distribution.
    """
    command = ["git", "archive", "--format=zip", _TOO_OLD_COMMIT, "concoord_ray"]
    packed = subprocess.run(command, cwd=_ROOT, capture_output=True, timeout=60, check=False)
    if packed.returncode:
        pytest.skip(f"release {TOO_OLD_RELEASE} is not in this checkout's history: {packed.stderr.decode().strip()}")
    zipfile.ZipFile(io.BytesIO(packed.stdout)).extractall(folder)
    return _as_installed(folder, TOO_OLD_RELEASE)


def _as_installed(folder: Path, release: str) -> str:
    about = folder / f"concoord_ray-{release}.dist-info"
    about.mkdir(exist_ok=True)
    (about / "METADATA").write_text(f"Metadata-Version: 2.1\nName: concoord_ray\nVersion: {release}\n")
    return str(folder)
