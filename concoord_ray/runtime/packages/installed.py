"""Tell the user's own files and modules from those of libraries, and of Python."""

from __future__ import annotations

import functools
import sys
import sysconfig
import traceback
from pathlib import Path

from concoord_ray.protocol.tags import PACKAGE

_INSTALLED = tuple({sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")})
#: Folders of installed packages, in every Python installation and every home directory.
_SITES = frozenset({"site-packages", "dist-packages"})
_KNOWN_PACKAGES = frozenset({*sys.stdlib_module_names, "cloudpickle", "msgspec", PACKAGE})


def is_installed(file: str) -> bool:
    """Return whether a file belongs to Python or to an installed package, in whichever folder it was installed."""
    path = Path(file)
    if not _SITES.isdisjoint(path.parts) or any(path.is_relative_to(folder) for folder in _INSTALLED):
        return True
    return any(part.name in _installed_in(part.parent) for part in (path, *path.parents))


@functools.cache
def _installed_in(folder: Path) -> frozenset[str]:
    """Return the files and folders that installers have put into a folder, as ``pip install --target`` does."""
    records = (record.read_text("utf-8", "replace") for record in folder.glob("*.dist-info/RECORD"))
    return frozenset(line.partition(",")[0].partition("/")[0] for record in records for line in record.splitlines())


def package_of(name: str) -> str:
    """Return the top-level package of a module, or of "module:Class"."""
    return name.partition(":")[0].partition(".")[0]


def is_of_library(module: str) -> bool:
    """Return whether a module belongs to neither Python, this package nor cloudpickle."""
    package = package_of(module)
    return package not in (PACKAGE, "cloudpickle") and package not in sys.stdlib_module_names


def is_trusted_module(module: object) -> bool:
    """Return whether a module belongs to Python, to this package, or to a package that we pickle with."""
    return not isinstance(module, str) or (module.partition(".")[0] in _KNOWN_PACKAGES and module != "__main__")


def raised_in(error: BaseException) -> str:
    """Return " (raised in function of file)" if user code raised an error, and "" if Python's code or ours did."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not frames or is_trusted_module(frames[-1].f_globals.get("__name__")):
        return ""
    code = frames[-1].f_code
    return f" (raised in {getattr(code, 'co_qualname', code.co_name)} of {code.co_filename})"
