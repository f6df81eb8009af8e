"""The objects that the log has reported as divergent between replicas, and the warnings about them (Rule R26).

A report lasts until its object is upgraded or deleted. Meanwhile the leader's state is authoritative, and further
divergence of that object is not a fault. The objects of a *family* (one per key) share their code, and so one report.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from itertools import islice

import msgspec

from concoord_ray.executor.state_machine.tables.object_table import ObjectTable
from concoord_ray.protocol.commands import named
from concoord_ray.protocol.executor_results import Divergence
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord

#: The status names at most this many objects.
_MAX_WARNINGS = 10
_CONSEQUENCE = "The leader's state counts, so its values may change in a failover or a restart."
_REMEDY = (
    "The usual causes are id(), a set of a library's objects, a clock in native code, and a @readonly method that "
    "changes the object. Remove the cause, and upgrade the object: that ends this warning."
)


class Difference(msgspec.Struct, array_like=True):
    """How one object, or the keys of one family, have diverged."""

    #: The attribute that diverged, as in "self.model". Empty if no comparison has identified it.
    attribute: str = ""
    #: The method that replied differently, as in "Ports.take". Empty if all replies have agreed.
    method: str = ""
    #: The sessions that were warned.
    warned: set[int] = set()

    def adds_detail(self, fault: FaultRecord) -> bool:
        """Return whether a fault names an attribute or method that this record is still missing."""
        if fault.kind is not FaultKind.STATE:
            return not self.method
        return bool(fault.method) and not self.attribute

    def describe(self, name: str) -> str:
        """Return the warning about the object of this name."""
        where = f" in {self.attribute}" if self.attribute else ""
        answers = f", and so do the answers of {self.method}" if self.method else ""
        return f"{name} differs between the replicas{where}{answers}. {_CONSEQUENCE} {_REMEDY}"


class DivergentObjects(dict[int, Difference]):
    """The divergence of each reported object or family, by id."""

    __slots__ = ("_objects",)

    def __init__(self, objects: ObjectTable, differences: dict[int, Difference]) -> None:
        super().__init__(differences)
        self._objects = objects

    def find(self, object_id: int) -> Difference | None:
        """Return the difference of an object or of its family. None if neither is reported."""
        return self.get(self._objects.family_or_self(object_id)) if self else None

    def explain(self, object_id: int) -> str:
        """Return the warning about an object or its family. It is empty if neither is reported."""
        difference = self.find(object_id)
        if difference is None:
            return ""
        return difference.describe(self._objects.effects.named(self._objects.family_or_self(object_id)))

    def report(self, faults: Iterable[FaultRecord]) -> None:
        """Apply logged divergence reports. A warning names one example, so only the first attribute and method stay."""
        for fault in faults:
            (object_id,) = fault.objects
            if self._objects.info(object_id) is None:  # It was deleted since.
                continue
            difference = self.setdefault(self._objects.family_or_self(object_id), Difference())
            if fault.kind is FaultKind.STATE:
                difference.attribute = difference.attribute or fault.method  # Here ``method`` names an attribute.
            else:
                difference.method = difference.method or fault.method
        self._objects.effects.report_divergence()

    # Here ``method`` names an attribute.

    def owes_warning(self, object_id: int, session: int) -> bool:
        """Return whether an object is reported, and a session has not been warned of that."""
        difference = self.find(object_id)  # Refresh the warnings in the status.
        return difference is not None and session not in difference.warned

    def take_warning(self, object_id: int, session: int) -> str:
        """Return the warning for a caller of an object, once per session. Otherwise return ""."""
        if not self.owes_warning(object_id, session):
            return ""
        self[self._objects.family_or_self(object_id)].warned.add(session)
        return self.explain(object_id)

    def forget_ended(self, open_sessions: Container[int]) -> None:
        """Remove the sessions that have ended from the sets of warned sessions."""
        for difference in self.values():
            difference.warned = {session for session in difference.warned if session in open_sessions}

    def forget(self, object_id: int) -> bool:
        """End the report of an object or a family that is upgraded or deleted. Return whether it had one."""
        was_reported = self.pop(object_id, None) is not None
        if was_reported:
            self._objects.effects.report_divergence()
        return was_reported

    def describe(self, slot: int) -> tuple[Divergence, ...]:
        """Return the warnings for the status. Objects with divergent replies come first, since alerts count them."""
        in_order = sorted(self, key=lambda object_id: not self[object_id].method)
        warnings = []
        for info in islice(filter(None, map(self._objects.info, in_order)), _MAX_WARNINGS):
            difference = self[info.object_id]
            name = named(info)
            warnings.append(Divergence(slot, name, difference.describe(name), answers_differ=bool(difference.method)))
        return tuple(warnings)
