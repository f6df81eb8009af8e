"""Signal all processes of a POSIX session. A process group is not enough, since ``timeout(1)`` creates a new group.

Run as a script, this file is the watcher of ``cli.program``, so it imports only the standard library.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

_PS_TIMEOUT_S = 30.0


def groups_in(session: int) -> set[int]:
    """Return the process groups with a live process in a session. Zombies do not count: they may never be reaped."""
    groups = set()
    for pid in _all_pids():
        with contextlib.suppress(OSError):  # The process has ended.
            if os.getsid(pid) == session and not _is_zombie(pid):
                groups.add(os.getpgid(pid))
    return groups


def send(session: int, number: int) -> None:
    """Send a signal to each process of a session, once."""
    for group in groups_in(session):
        _send_to_group(group, number)


def kill(session: int) -> None:
    """Send SIGKILL to each process of a session, including process groups that are created meanwhile."""
    killed: set[int] = set()
    while groups := groups_in(session) - killed:
        for group in groups:
            _send_to_group(group, signal.SIGKILL)
        killed |= groups


def _send_to_group(group: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):  # It has ended, or belongs to another user.
        os.killpg(group, number)


def _all_pids() -> Iterator[int]:
    if sys.platform == "linux":  # Many containers have no ``ps``.
        pids = [process.name for process in Path("/proc").glob("[0-9]*")]
    else:
        pids = subprocess.check_output(["ps", "-A", "-o", "pid="], timeout=_PS_TIMEOUT_S, text=True).split()
    return map(int, pids)


def _is_zombie(pid: int) -> bool:
    # On macOS, ``getsid`` does not find a zombie. On Linux the state follows the name, which is in brackets.
    return sys.platform == "linux" and Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].startswith(b"Z")


if __name__ == "__main__" and not sys.stdin.readline():  # EOF means that the parent died, and a line that it finished.
    kill(int(sys.argv[1]))
