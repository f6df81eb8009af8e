"""Python environments with few packages: none, or Ray alone."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
from pathlib import Path

from concoord_ray.cli.classic.bundle import needed_by


def bare_python(folder: Path, *installed: str) -> str:
    """Make an environment of these distributions and what they require, without ``pip``. Return its interpreter."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(folder)], check=True, timeout=60)
    site = Path(sysconfig.get_path("purelib", "posix_prefix", {"base": str(folder)}))
    for distribution in needed_by(*installed).values():
        for top in {file.parts[0] for file in distribution.files or ()} - {"..", "__pycache__"}:
            if not (site / top).exists():  # Some share a namespace.
                (site / top).symlink_to(Path(str(distribution.locate_file(top))).resolve())
    return str(folder / "bin" / "python")
