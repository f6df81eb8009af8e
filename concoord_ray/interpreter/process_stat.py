"""Read Linux's /proc/PID/stat. The fields are numbered as in proc(5)."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple


class ProcessStat(NamedTuple):
    """The kernel's status of a process."""

    #: A letter, such as "R" for runnable, "S" for sleeping or "T" for stopped.
    state: str
    #: The parent's pid.
    parent: int
    #: The CPU time used so far, in user mode and in the kernel.
    cpu_s: float
    #: The start time, in clock ticks since boot.
    start_ticks: int


def read_stat(pid: int) -> ProcessStat:
    """Return the status of a process. Raises OSError if there is no such process, or no /proc."""
    # Field 2 is the name in brackets. It may contain any bytes, even spaces and brackets, so count from field 3.
    _, _, after_name = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")
    fields = dict(enumerate(after_name.decode().split(), start=3))
    return ProcessStat(
        state=fields[3],
        parent=int(fields[4]),
        cpu_s=(int(fields[14]) + int(fields[15])) / os.sysconf("SC_CLK_TCK"),
        start_ticks=int(fields[22]),
    )
