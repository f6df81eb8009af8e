"""Count the calls and tasks that run an older version of their class, for ``upgrade``, ``inspect`` and ``ps``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from concoord_ray.executor.state_machine.inspection.holders_and_waiters import names_of
from concoord_ray.executor.state_machine.tables.groups import Record
from concoord_ray.executor.state_machine.tables.object_table import ObjectTable
from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.protocol.reports import OlderTasks
from concoord_ray.runtime import coroutines


class OlderCounts:
    """Counts such tasks by object or family, method, and the location of their await."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[int, str, bool, str]] = Counter()

    def add(self, info: ObjectInfo, task: Any) -> None:
        """Count a task of an object if it runs older code."""
        if coroutines.runs_older_code(task):
            is_call = isinstance(task, coroutines.CallTask)
            self._counts[info.family or info.object_id, task.method, is_call, task.location] += 1

    def report(self, objects: ObjectTable) -> tuple[OlderTasks, ...]:
        """Return the counts. Background tasks come first, since they may never end by themselves."""
        rows = [
            OlderTasks(object_id, *names_of(objects.info(object_id)), method, is_call, location, count)
            for (object_id, method, is_call, location), count in self._counts.items()
        ]
        return tuple(sorted(rows, key=lambda row: row.is_call))


def find_older_tasks(objects: ObjectTable, records: Iterable[Record], limit: int) -> tuple[OlderTasks, ...]:
    """Return the counts of these objects' tasks that run older code, in at most ``limit`` rows."""
    counts = OlderCounts()
    for record in records:
        if record.tasks is not None and record.tasks.may_run_older_code:
            for task in record.tasks.pending.values():
                counts.add(record.info, task)
    return counts.report(objects)[:limit]
