"""Keep members from being the first victims when their node runs out of memory or CPUs.

Ray treats its workers as expendable. It gives them the highest ``oom_score_adj``, so that the kernel kills them before
any other process, and a niceness of 15, at which a thread gets a thirtieth of an ordinary thread's share of a CPU. A
member reverts both, as far as it is permitted to, and then ranks with the raylet that started it.

All of this works only on Linux, and does nothing elsewhere.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
from pathlib import Path
from typing import NamedTuple

from concoord_ray.roles.process.memory_monitor import limit_bytes

_PROC = Path("/proc")
#: The unit of ``oom_score_adj`` is a thousandth of the memory, and this is its highest value.
_THOUSAND = 1000
#: The OOM killer is to count an executor as this much larger than it is. That puts it before every member, but not
#: before a process that really fills the node: if an executor and its standby are both killed, their replica restarts.
_EXECUTOR_HANDICAP_BYTES = 512 << 20
#: A thread is starved if it has spent this share of its time waiting for a CPU, and this long per timeslice on average.
#: A thread that only shares its CPU with a few equals waits often too, but for milliseconds.
_STARVED_SHARE = 0.25
_STARVED_WAIT_S = 0.05


def raise_priority() -> None:
    """Give this process the ``oom_score_adj`` and the niceness of its parent, or as much of that as is permitted.

    Any process may lower its ``oom_score_adj`` to where its parent's is. In a Kubernetes pod it may go no lower.
    """
    with contextlib.suppress(OSError):  # The system is not Linux, or hides the parent.
        _set_oom_score_adj(os.getpid(), min(_oom_score_adj(os.getpid()), _oom_score_adj(os.getppid())))
    with contextlib.suppress(OSError):
        wanted = os.getpriority(os.PRIO_PROCESS, os.getppid())
        for _ in range(2):  # A thread may have started another thread before its niceness was lowered.
            for thread in (_PROC / "self/task").iterdir():
                _lower_niceness(int(thread.name), wanted)


def _lower_niceness(thread: int, wanted: int) -> None:
    """Lower a thread's niceness towards ``wanted``. Without ``CAP_SYS_NICE``, ``RLIMIT_NICE`` says how far it may."""
    with contextlib.suppress(PermissionError, ProcessLookupError):
        for niceness in reversed(range(wanted, os.getpriority(os.PRIO_PROCESS, thread))):
            os.setpriority(os.PRIO_PROCESS, thread, niceness)


def make_expendable(pid: int) -> None:
    """Have the kernel kill this child process, and its later forks, before any member."""
    with contextlib.suppress(OSError):  # The system is not Linux, or the child has died.
        handicap = math.ceil(_THOUSAND * _EXECUTOR_HANDICAP_BYTES / limit_bytes())
        _set_oom_score_adj(pid, min(_THOUSAND, _oom_score_adj(os.getpid()) + handicap))


def _oom_score_adj(pid: int) -> int:
    return int((_PROC / f"{pid}/oom_score_adj").read_bytes())


def _set_oom_score_adj(pid: int, adjustment: int) -> None:
    (_PROC / f"{pid}/oom_score_adj").write_bytes(b"%d" % adjustment)


class CpuWaits(NamedTuple):
    """The total time that one thread has waited for a CPU, by the kernel's count."""

    at_s: float
    waited_s: float
    timeslices: int

    @classmethod
    def measure(cls) -> CpuWaits:
        """Measure the calling thread. Return zero waits if the kernel provides no scheduler statistics."""
        try:
            _, waited_ns, timeslices = map(int, (_PROC / "thread-self/schedstat").read_bytes().split())
        except OSError:
            waited_ns = timeslices = 0
        return cls(time.monotonic(), waited_ns / 1e9, timeslices)

    def is_starved_since(self, before: CpuWaits) -> bool:
        """Return whether other processes have kept the thread from running between two measurements."""
        enough_s = max(
            _STARVED_SHARE * (self.at_s - before.at_s), _STARVED_WAIT_S * (self.timeslices - before.timeslices)
        )
        return self.waited_s - before.waited_s > enough_s
