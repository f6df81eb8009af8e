"""Run divergence checks of an object, and track the checks that were abandoned after a hang or crash (Rule R25).

A **check** digests a result or a state, only to compare replicas, and may run user code such as ``__getstate__``. No
call depends on it. Its fault record therefore quarantines nothing, but disables all checks of that object until it is
upgraded. This applies to all keys of a family, or each new key could stall all calls for ``method_timeout_s`` again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, TypeVar

from concoord_ray.executor.state_machine.tables.object_table import ObjectTable
from concoord_ray.protocol.commands import named
from concoord_ray.protocol.execution_marker import MARKER
from concoord_ray.protocol.executor_results import Divergence
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord

#: The status names at most this many objects.
_MAX_WARNINGS = 10
_WARNING = (
    "{name} is no longer compared between the replicas: that check {cause}, and was given up. The object goes on, but "
    "a difference would not be repaired. Look at __getstate__ and __reduce__ of its values, which snapshots call too. "
    "An upgrade starts the checks again."
)
_T = TypeVar("_T")


class AbandonedChecks(dict[int, FaultRecord]):
    """The fault of each object or family that is no longer checked, by its id."""

    __slots__ = ("objects",)

    def __init__(self, objects: ObjectTable, faults: dict[int, FaultRecord]) -> None:
        super().__init__(faults)
        self.objects = objects

    def covers(self, object_id: int) -> bool:
        """Return whether the checks of an object were abandoned."""
        # While an object is being resumed, it is blamed for the checks of all other objects.
        return bool(self) and (self.objects.family_or_self(object_id) in self or MARKER.blamed_id in self)

    def run(self, object_id: int, check: Callable[..., _T], *arguments: Any) -> _T | None:
        """Run a check of an object and return its result, or return None if the object's checks were abandoned."""
        if self.covers(object_id):
            return None
        interrupted = MARKER.save()  # A method may be running, and have woken the call whose result is checked.
        MARKER.mark(self.objects.family_or_self(object_id), "__getstate__", FaultKind.CHECK)
        result = check(*arguments)
        MARKER.restore(interrupted)  # Skipped after an exception, so that the check stays blamed.
        return result

    def abandon(self, faults: Iterable[FaultRecord]) -> None:
        """Apply fault records of the kind ``CHECK``."""
        self.update((fault.objects[0], fault) for fault in faults)
        self.objects.effects.report_divergence()

    def forget(self, object_ids: Iterable[int], slot: int) -> None:
        """Re-enable the checks of objects that a slot upgrades or deletes, unless they failed in that same slot."""
        for object_id in self.keys() & object_ids:
            if self[object_id].slot < slot:
                del self[object_id]
                self.objects.effects.report_divergence()

    def describe(self, slot: int) -> tuple[Divergence, ...]:
        """Return the warnings for the status, the latest first."""
        warnings = []
        for info in islice(filter(None, map(self.objects.info, reversed(self))), _MAX_WARNINGS):
            text = _WARNING.format(name=named(info), cause=self[info.object_id].cause)
            warnings.append(Divergence(slot, named(info), text))
        return tuple(warnings)
