"""With this folder on PYTHONPATH, the package and its tests see a system like macOS, in every process.

They find no /proc, /dev/shm, pidfd, memfd, ``fdatasync`` or ``posix_fallocate``. Ray was built for Linux, so it keeps
the two directories. If $REFUSED_MODULES names a directory, each module that has missed a path leaves its name there.
"""

from __future__ import annotations

import fcntl
import os
import sys
from types import FrameType
from typing import Any

_OURS = ("concoord_ray.", "tests.")
_REFUSED = os.environ.get("REFUSED_MODULES")
_real_access = os.access
_real_platform = sys.platform


def _calling_module() -> str:
    """Return the name of the innermost module on the stack that does not just pass a path on."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        name = str(frame.f_globals.get("__name__"))
        if name.partition(".")[0] not in (__name__, "pathlib", "glob", "os"):
            return name
        frame = frame.f_back
    return ""


def _is_hidden(path: object) -> bool:
    if not str(path).startswith(("/proc", "/dev/shm")) or not (module := _calling_module()).startswith(_OURS):
        return False
    if _REFUSED:
        os.makedirs(os.path.join(_REFUSED, module), exist_ok=True)
    return True


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir") and _is_hidden(arguments[0]):
        raise FileNotFoundError(arguments[0])


def _access(path: Any, *arguments: Any, **options: Any) -> bool:
    return not _is_hidden(path) and _real_access(path, *arguments, **options)


def _missing_in_sys(name: str) -> str:
    if name != "platform":
        raise AttributeError(f"module 'sys' has no attribute {name!r}")
    return "darwin" if _calling_module().startswith(_OURS) else _real_platform


sys.addaudithook(_audit)
vars(sys)["__getattr__"] = _missing_in_sys
del sys.platform
vars(os)["access"] = _access
vars(fcntl).setdefault("F_FULLFSYNC", fcntl.F_GETFD)  # It syncs nothing, which only a power failure would show.
for _name in ("pidfd_open", "memfd_create", "fdatasync", "posix_fallocate"):
    vars(os).pop(_name, None)
