"""Measure the memory of an executor (the child process that runs user code), and decide when it uses too much.

Ray's memory monitor kills workers when a node's memory use passes a threshold. It kills members first, and does not
count their executors, so a method that allocates without bound would cost every member on the node. The supervisor
stops such a method earlier. It watches the process from outside, and kills it. A limit inside the process would raise
a MemoryError instead, which user code could catch on one replica and never see on another.

Like Ray's monitor, this works only on Linux.
"""

from __future__ import annotations

import os
import re
from pathlib import Path, PurePosixPath
from typing import NamedTuple

#: User code that has allocated less memory than this is never stopped.
_HARMLESS_BYTES = 128 << 20
#: No user code is stopped while the node has this much memory left. Several executors together cannot allocate this
#: much between two measurements.
_PLENTY_BYTES = 2 << 30
#: User code is not blamed if the node has had less than this left at every measurement: it was nearly full already.
_SCARCE_BYTES = 512 << 20
#: A snapshot needs up to this multiple of the state's size: one copy where it is pickled, and one in the replica.
_SNAPSHOT_FACTOR = 2

_PROC = "/proc"
_CGROUP = "/sys/fs/cgroup"
_FILE_BYTES = 1 << 15


class _CgroupFiles(NamedTuple):
    """The files with a control group's memory limit, its usage and its statistics."""

    limit: str
    usage: str
    statistics: str
    #: A pattern for the names of the statistics that count cached files.
    cached: str


#: For cgroups v2 and v1.
_CGROUP_FILES = (
    _CgroupFiles(limit="memory.max", usage="memory.current", statistics="memory.stat", cached="(?:in)?active_file"),
    _CgroupFiles(
        limit="memory/memory.limit_in_bytes",
        usage="memory/memory.usage_in_bytes",
        statistics="memory/memory.stat",
        cached="total_(?:in)?active_file",
    ),
)


class MemoryUse(NamedTuple):
    """One measurement of an executor process and its node."""

    #: The process's memory, without mapped files. A fork includes the pages that it shares with its parent.
    used_bytes: int
    #: How much more the node's processes may allocate before Ray kills workers. Negative if it is killing them.
    left_bytes: int

    @property
    def warning(self) -> str:
        """A warning for the status if the state may soon be too large for its node; otherwise empty."""
        if self.left_bytes >= _SNAPSHOT_FACTOR * self.used_bytes:
            return ""
        return (
            f"its objects take {_megabytes(self.used_bytes)}, and only {_megabytes(self.left_bytes)} are left on its "
            f"node before Ray kills workers. A snapshot may not fit. Delete data, or give the node more free memory."
        )


class MemoryGrowth:
    """The memory that one execution of a method, or of other user code, has allocated so far.

    The code has used too much once it has allocated more than is still left on the node. This rule works for any
    number of replicas on the node, which all run the same method. A single replica is stopped at half of the memory
    that was left at first, and three are stopped at a quarter each. The remaining memory is the safety margin that lets
    the supervisor act before Ray does.
    """

    def __init__(self, first: MemoryUse, *, is_pickling: bool) -> None:
        self._first = first
        self._max_left_bytes = first.left_bytes
        #: Pickling a large state has to copy it, which is no fault of the code that does it.
        self._harmless_bytes = max(_HARMLESS_BYTES, _SNAPSHOT_FACTOR * first.used_bytes if is_pickling else 0)

    def add(self, use: MemoryUse) -> str:
        """Add a measurement of running user code. Return why it must be killed for its allocations, or else ""."""
        taken_bytes = use.used_bytes - self._first.used_bytes  # The growth since the code began.
        self._max_left_bytes = max(self._max_left_bytes, use.left_bytes)
        if taken_bytes < self._harmless_bytes or self._max_left_bytes < _SCARCE_BYTES:
            return ""  # It has allocated little, or the node was nearly full all along, which is not its fault.
        # Stop it once it has taken more than is left. That leaves a margin even if several replicas share the node.
        if use.left_bytes >= min(taken_bytes, _PLENTY_BYTES):
            return ""
        return (
            f"took too much memory: it was stopped at {_megabytes(taken_bytes)}, when its node had only "
            f"{_megabytes(use.left_bytes)} left"
        )


def memory_use(pid: int) -> MemoryUse | None:
    """Measure a process and this node. Returns None if the process has ended, or the system is not Linux."""
    try:
        return MemoryUse(_process_bytes(pid), left_bytes())
    except (FileNotFoundError, ProcessLookupError):
        return None


def _process_bytes(pid: int) -> int:
    """Return the memory of a process, without mapped files, which the kernel can drop."""
    return _sum_of("RssAnon:|RssShmem:", _read(f"{_PROC}/{pid}/status")) << 10


def left_bytes() -> int:
    """Return how much memory is left below the threshold of Ray's monitor, computed as Ray does.

    Ray measures the container if that has a memory limit, and otherwise the machine. The monitor's settings are read
    from environment variables, which Ray's workers inherit.
    """
    machine = _read(f"{_PROC}/meminfo")
    total_bytes = _sum_of("MemTotal:", machine) << 10
    used_bytes = total_bytes - (_sum_of("MemAvailable:", machine) << 10)
    for files in _CGROUP_FILES:
        limit = _read_limit(f"{_CGROUP}/{files.limit}")
        if limit is not None and limit < total_bytes:
            total_bytes = limit
            cached_bytes = _sum_of(files.cached, _read(f"{_CGROUP}/{files.statistics}"))
            used_bytes = int(_read(f"{_CGROUP}/{files.usage}")) - cached_bytes
    threshold_bytes = int(total_bytes * float(os.environ.get("RAY_memory_usage_threshold", "0.95")))  # noqa: SIM112
    free_bytes = int(os.environ.get("RAY_min_memory_free_bytes", "-1"))  # noqa: SIM112
    if free_bytes >= 0:
        threshold_bytes = max(threshold_bytes, total_bytes - free_bytes)
    return threshold_bytes - used_bytes


def limit_bytes() -> int:
    """Return the memory usage at which the kernel's OOM killer acts: the machine's total, or a lower cgroup limit.

    ``oom_score_adj`` counts in thousandths of this limit, which is thus needed to rank an executor as the first victim.
    """
    limits = [_sum_of("MemTotal:", _read(f"{_PROC}/meminfo")) << 10]
    # Each line of this file is "id:controllers:/path". The controllers are "memory" in cgroups v1, and empty in v2.
    local_groups = re.findall(r"(?m)^\d+:(?:memory)?:/(.*)", _read(f"{_PROC}/self/cgroup"))
    for leaf in map(PurePosixPath, local_groups):
        for group in (leaf, *leaf.parents):  # The limit of any ancestor applies too.
            for files in _CGROUP_FILES:
                in_root = Path(_CGROUP, files.limit)  # The limit file of the root group, whose name each group repeats.
                limit = _read_limit(str(in_root.parent / group / in_root.name))
                if limit is not None:
                    limits.append(limit)
    return min(limits)


def _read_limit(path: str) -> int | None:
    """Return the bytes in a control group's limit file. None if there is no such file, or no limit."""
    if not os.access(path, os.R_OK):
        return None
    text = _read(path).strip()
    return None if text == "max" else int(text)


def _read(path: str) -> str:
    """Read a small file in /proc or /sys. This runs at each tick, so it uses ``os.read``: ``open`` costs more."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.read(descriptor, _FILE_BYTES).decode(errors="replace")
    finally:
        os.close(descriptor)


def _sum_of(names: str, text: str) -> int:
    """Add up the numbers in the "name number" lines of ``text`` whose name matches the regex ``names``."""
    return sum(map(int, re.findall(rf"\n(?:{names})\s+(\d+)", f"\n{text}")))


def _megabytes(size_bytes: int) -> str:
    return f"{max(0, size_bytes) >> 20:,} MB"
