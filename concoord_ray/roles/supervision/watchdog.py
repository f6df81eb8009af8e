"""Detect user code that hangs or uses too much memory, and decide whether it is to blame for an executor's death.

The executor, a child process of the replica, publishes what it is running in a shared **marker** (a ``Position``).
Blamed code gets a **fault record** in the log, which skips the call and quarantines its object.
"""

from __future__ import annotations

import logging
import time

from concoord_ray.protocol.execution_marker import Position
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.roles.process.memory_monitor import MemoryGrowth
from concoord_ray.roles.supervision.executor_process import ExecutorProcess

logger = logging.getLogger(__name__)

#: The minimum timeout while the executor runs no user code. A thread that user code has started may block the process
#: even then.
_INTERNAL_TIMEOUT_S = 30.0
#: The replica exits if its executor dies this many times in a row without progress, and no user code is to blame.
_UNEXPLAINED_DEATHS = 8
#: The warning that the executor has ended is delayed by this long. When Ray stops a replica, it kills the executor
#: first, and that needs no warning.
_WARN_AFTER_S = 1.0


class Watchdog:
    """Watches the time and memory of the user code in one process, by reading its marker at every tick."""

    def __init__(self, timeout_s: float) -> None:
        #: The process's marker at the last tick, or None if it is idle; and for how long the marker has stood still.
        self.position: Position | None = None
        self.running_s = 0.0
        self._timeout_s = timeout_s
        #: The slot and object id at which the process has last died. Only a second death there is blamed on the code.
        self._last_death: tuple[int, int] | None = None
        self._is_hung = False
        #: Whether the garbage collector has been running since the first half of the timeout. If so, a hang is in the
        #: collector, and not in the method.
        self._was_collecting = False
        #: The memory that the code at ``position`` has allocated, and the cause for a fault record if that is too much.
        self._growth: MemoryGrowth | None = None
        self._memory_cause = ""

    def must_stop(self, process: ExecutorProcess, elapsed_s: float, *, limits_memory: bool = True) -> bool:
        """Sample a busy process. Return whether to kill it, as it has exceeded the timeout or uses too much memory."""
        position = process.position()
        has_moved = self.position is None or self.position.step != position.step  # Each new call increments ``step``.
        self.position = position
        self.running_s = 0.0 if has_moved else self.running_s + elapsed_s
        # For ``blame``: a hang is the garbage collector's only if that has run for the last half of the timeout.
        is_early = self.running_s < self._timeout_s / 2
        self._was_collecting = position.is_collecting and (self._was_collecting or is_early)
        is_user_code = bool(position.object_id)
        # Internal work gets a generous timeout too, since a thread that user code has started may block it.
        timeout_s = self._timeout_s if is_user_code else max(self._timeout_s, _INTERNAL_TIMEOUT_S)
        self._is_hung = self.running_s > timeout_s
        if limits_memory and is_user_code:  # ``limits_memory`` is False during a restore, which may need any amount.
            self._measure_memory(process, position, has_moved=has_moved)
        return self._is_hung or bool(self._memory_cause)

    def _measure_memory(self, process: ExecutorProcess, position: Position, *, has_moved: bool) -> None:
        use = process.memory_use()
        if use is None:
            return
        if has_moved or self._growth is None:
            self._growth = MemoryGrowth(use, is_pickling=position.kind in (FaultKind.PICKLING, FaultKind.CHECK))
        # If other code has started during the measurement, the memory may be that code's.
        is_still_running = process.position().step == position.step
        self._memory_cause = self._growth.add(use) if is_still_running else ""

    def reset(self) -> None:
        """Stop watching, since the process is idle or gone."""
        self.position = None
        self.running_s = 0.0
        self._is_hung = False
        self._memory_cause = ""

    def blame(self, process: ExecutorProcess, *, may_collect: bool = False) -> FaultRecord | None:
        """Return the fault of the user code in a process that has died or must stop, or None to retry its work.

        A hang is blamed at once, but a death only if it repeats in the same slot and object. A single death proves
        nothing, since a busy process that is killed externally is always running some method. Code that has used too
        much memory gets a second attempt too, since another process may have briefly used up the remaining memory.

        ``may_collect`` says that the garbage collector may start by itself. A death or hang in the collector is then
        not blamed on the running method, because the garbage may belong to any object.
        """
        is_hung = self._is_hung
        memory_cause = self._memory_cause
        if memory_cause and self.position is not None:
            position = self.position  # The process still runs, and may have left the code that was measured.
            is_in_collector = False
        else:
            position = process.position()
            is_in_collector = self._was_collecting if is_hung else position.is_collecting
        self.reset()
        if not position.object_id or (may_collect and is_in_collector):
            return None  # No user code was running, or only the collector.
        if is_hung:
            return position.fault(f"did not return within method_timeout_s={self._timeout_s:g}")
        death = (position.slot, position.object_id)
        if death != self._last_death:
            self._last_death = death
            return None
        return position.fault(memory_cause or process.cause_of_death())

    def clear_last_death(self) -> None:
        """Discard the last death, since the work that it interrupted has now succeeded."""
        self._last_death = None


class Deaths:
    """The deaths of a replica's executor since it has last made progress."""

    def __init__(self) -> None:
        self.count = 0
        #: Whether any death was in the garbage collector. If so, jobs have ``Execute.freezes_gc`` set.
        self.has_died_collecting = False
        #: When to warn that the executor has ended; None if there is nothing to warn of.
        self._warn_at_s: float | None = None

    def add_blamed(self) -> None:
        """Count a death for which user code is to blame. That explains the earlier deaths too."""
        self.count = 1
        self._warn_at_s = None

    def add_unexplained(self) -> None:
        """Count a death for which no user code is to blame so far. Raises RuntimeError if there are too many."""
        self.count += 1
        if self.count >= _UNEXPLAINED_DEATHS:
            raise RuntimeError(f"the executor process has died {self.count} times in a row, outside of user code")
        if self._warn_at_s is None:
            self._warn_at_s = time.monotonic() + _WARN_AFTER_S

    def clear(self) -> None:
        """Reset the count, since the executor has made progress."""
        self.count = 0
        self.has_died_collecting = False

    def warn_if_due(self, now_s: float) -> None:
        """Log the delayed warning about an unexplained death."""
        if self._warn_at_s is not None and now_s >= self._warn_at_s:
            self._warn_at_s = None
            logger.warning("the executor process has ended or hung, and was replaced; nothing is lost")
