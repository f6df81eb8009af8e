"""Find the Ray nodes that this user runs on this machine, in the list of processes.

Ray's own record of the current cluster is a file that every user may replace. This module does not import Ray, since
Ray reads ``RAY_AUTH_MODE`` when it is imported.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

_GCS = "--gcs-address="
_PS_TIMEOUT_S = 30.0


def own_clusters() -> dict[str, bool]:
    """Find the clusters in which this user has a node on this machine.

    The result maps each cluster's GCS address to whether that node was started with RAY_AUTH_MODE=token.
    """
    return {
        word.removeprefix(_GCS): "RAY_AUTH_MODE=token" in words
        for words in (_read_proc() if sys.platform == "linux" else _ask_ps())
        if words and words[0].endswith("/raylet")
        for word in words
        if word.startswith(_GCS)
    }


def _read_proc() -> Iterator[list[str]]:
    """Yield the arguments and then the environment of each raylet of this user. Many containers have no ``ps``."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has ended.
            if process.stat().st_uid == os.geteuid() and (process / "comm").read_bytes() == b"raylet\n":
                yield os.fsdecode((process / "cmdline").read_bytes() + (process / "environ").read_bytes()).split("\0")


def _ask_ps() -> Iterator[list[str]]:
    """Yield the arguments and then the environment of each process of this user."""
    listed = subprocess.check_output(["ps", "xeww", "-o", "command="], timeout=_PS_TIMEOUT_S)
    return (line.split() for line in os.fsdecode(listed).splitlines())
