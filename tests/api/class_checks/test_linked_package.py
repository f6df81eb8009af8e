"""The determinism check skips the package's own code, also if the package is imported through a symbolic link."""

import subprocess
import sys
from pathlib import Path

import concoord_ray

_PROGRAM = """
import concoord_ray as concoord
assert concoord.__file__.startswith({folder!r})
@concoord.replicated
class Finder:
    async def find(self):
        return await concoord.get("counter").increment.remote()
"""


def test_a_method_may_call_a_package_behind_a_symbolic_link(tmp_path: Path) -> None:
    (tmp_path / "concoord_ray").symlink_to(Path(concoord_ray.__file__).parent)
    (tmp_path / "program.py").write_text(_PROGRAM.format(folder=str(tmp_path)))
    subprocess.run([sys.executable, str(tmp_path / "program.py")], timeout=120, check=True)
