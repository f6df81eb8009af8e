"""Run our own checks of an object, and remember those that were given up because they hung or crashed (Rule R25).

A **check** reads a user's values only to compare the replicas: it digests a result or a state. No call
depends on it. So its fault record quarantines nothing, but ends all checks of that object until it is upgraded. The
keys of a family are given up together, or each new one could make all calls wait for ``method_timeout_s`` again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, TypeVar

from concoord_ray.executor.state_machine.tables.object_table import ObjectTable
from concoord_ray.protocol.execution_marker import MARKER
from concoord_ray.protocol.executor_results import Divergence
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.runtime.pickling.state.state import named

#: The status names at most this many objects.
_MOST_WARNINGS = 10
_WARNING = (
    "{name} is no longer compared between the replicas: that check {cause}, and was given up. The object goes on, but "
    "a difference would not be repaired. Look at __getstate__ and __reduce__ of its values, which snapshots call too. "
    "An upgrade starts the checks again."
)
_T = TypeVar("_T")


class GivenUpChecks(dict[int, FaultRecord]):
    """The fault of each object or family that is no longer checked, by its id."""

    __slots__ = ("objects",)

    def __init__(self, objects: ObjectTable, faults: dict[int, FaultRecord]) -> None:
        super().__init__(faults)
        self.objects = objects

    def covers(self, object_id: int) -> bool:
        """Return whether the checks of an object were given up."""
        # While an object is resumed, it gets the blame for the checks of all others.
        return bool(self) and (self.objects.family_or_own(object_id) in self or MARKER.blamed_id in self)

    def run(self, object_id: int, check: Callable[..., _T], *arguments: Any) -> _T | None:
        """Return the result of a check of an object; None if its checks were given up."""
        if self.covers(object_id):
            return None
        interrupted = MARKER.save()  # A method may be running, and have woken the call whose result is checked.
        MARKER.mark(self.objects.family_or_own(object_id), "__getstate__", FaultKind.CHECK)
        result = check(*arguments)
        MARKER.restore(interrupted)  # Not after an exception, for which the check is to blame.
        return result

    def give_up(self, faults: Iterable[FaultRecord]) -> None:
        """Apply fault records of the kind ``CHECK``."""
        self.update((fault.objects[0], fault) for fault in faults)
        self.objects.effects.report_differences()

    def forget(self, object_ids: Iterable[int], slot: int) -> None:
        """Start over with objects that a slot upgrades or deletes, unless their check has failed in that very slot."""
        for object_id in self.keys() & object_ids:
            if self[object_id].slot < slot:
                del self[object_id]
                self.objects.effects.report_differences()

    def describe(self, slot: int) -> tuple[Divergence, ...]:
        """Return the warnings for the status, the latest first."""
        warnings = []
        for info in islice(filter(None, map(self.objects.info, reversed(self))), _MOST_WARNINGS):
            text = _WARNING.format(name=named(info), cause=self[info.object_id].cause)
            warnings.append(Divergence(slot, named(info), text))
        return tuple(warnings)
