"""Detect that a Ray task has ended, so that the ensemble can release its locks before its worker process exits."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from concoord_ray.protocol.callers import IN_TASK

#: A Ray task is considered ended when this many consecutive ticks have found it not running.
IDLE_TICKS = 3


class TasksWithGrants:
    """The Ray tasks of this process that may hold a grant, such as a lock. Ray reports no task's end, so this polls."""

    def __init__(self, is_running: Callable[[str], bool]) -> None:
        self._is_running = is_running
        #: For each task, the number of ticks in a row that have found it not running. Other threads add tasks, so the
        #: loop iterates over a copy.
        self.idle_ticks: dict[str, int] = {}

    def watch_caller(self, owner: str) -> None:
        """Watch a caller's Ray task, if any, since its next command may acquire a grant. Any thread may call this."""
        if IN_TASK in owner:
            self.idle_ticks[owner.partition(IN_TASK)[2]] = 0

    def watch_again(self, owner: str) -> None:
        """Watch the Ray task of a call that is sent late. Unlike ``watch_caller``, this does not mark it as running."""
        if IN_TASK in owner:
            self.idle_ticks.setdefault(owner.partition(IN_TASK)[2], 0)

    @property
    def is_any_running(self) -> bool:
        """Whether any of the tasks was running at the last poll."""
        return 0 in self.idle_ticks.copy().values()

    def find_ended(self) -> Iterator[str]:
        """Poll each task once, and yield the ended tasks. They are yielded at every tick until ``forget``."""
        for task, idle_ticks in self.idle_ticks.copy().items():
            self.idle_ticks[task] = 0 if self._is_running(task) else idle_ticks + 1
            if self.idle_ticks[task] >= IDLE_TICKS:
                yield task

    def forget(self, task: str) -> None:
        """Stop watching a task that has ended."""
        del self.idle_ticks[task]
