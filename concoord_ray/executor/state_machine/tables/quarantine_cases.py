"""The records of the objects that are quarantined, or about to be. ``quarantine.quarantine`` has the logic.

A *fault record* in the log says that user code crashed or hung, and each affected object gets a *case*. If the fault
appears only in a replay, the skipped calls were already answered, and must not be lost. These *retained calls* are
stored in an *incident*: a snapshot plus the following log segment. A *component* is a set of objects resumed together.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from concoord_ray.executor.state_machine.tables.groups import Group
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.callers import Scope
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord

#: The ``QuarantineCase.incident`` of an object that has no calls to replay. No incident ends at this slot.
NO_INCIDENT = 0


class QuarantineCase(msgspec.Struct, array_like=True):
    """The record of one quarantined object: its fault record, and the calls that it has yet to replay."""

    #: The fault record, without its list of objects, which may be long.
    fault: FaultRecord
    #: The key of the incident that has calls to replay for this object.
    incident: int = NO_INCIDENT
    #: The number of calls to replay. A call that involves several objects is counted for only one of them.
    calls: int = 0
    #: Objects with the same component are resumed together. Objects have the same component if they are in one frozen
    #: group, or one retained call involves them both. The number is the id of the object at fault, unless retained
    #: calls have joined several groups.
    component: int = 0


class Incident(msgspec.Struct, array_like=True):
    """A segment of the log that could not be replayed for some objects, and a snapshot of the state before it."""

    snapshot: bytes
    batches: list[Batch] = []
    fault_records: list[FaultRecord] = []


class QuarantineState(msgspec.Struct, array_like=True):
    """The cases and the incidents. An incident stays for as long as it is recording, or a case needs it."""

    #: By the id of the quarantined object.
    cases: dict[int, QuarantineCase] = {}
    #: By the slot at which the incident's log segment ends, which is ``FaultRecord.answered_below``.
    incidents: dict[int, Incident] = {}
    #: Fault records that were applied at the slot of their fault. Each stays here until the later slot whose batch
    #: contains it is executed.
    pending: list[FaultRecord] = []

    def has_retained_calls(self, object_id: int) -> bool:
        """Return whether a quarantined object has retained calls, which were answered but are not yet replayed."""
        case = self.cases.get(object_id)
        return case is not None and case.incident != NO_INCIDENT

    def component_of(self, object_id: int) -> dict[int, QuarantineCase]:
        """Return the cases of all objects that are resumed together with this one, by id. Empty if it has no case."""
        if object_id not in self.cases:
            return {}
        component = self.cases[object_id].component
        return {member_id: case for member_id, case in self.cases.items() if case.component == component}

    def open_cases(
        self, object_ids: Iterable[int], fault: FaultRecord, *, component: int, incident: int = NO_INCIDENT
    ) -> None:
        """Give each of these objects a new case."""
        for object_id in object_ids:
            self.cases[object_id] = QuarantineCase(replace(fault, objects=()), incident, component=component)

    def copy_case(self, object_id: int, successor_id: int) -> QuarantineCase:
        """Copy the case of a key's previous object to its successor, and return the copy."""
        self.cases[successor_id] = replace(self.cases[object_id])
        return self.cases[successor_id]

    def join(self, object_ids: Iterable[int]) -> None:
        """Merge the components of these objects."""
        components = {self.cases[object_id].component for object_id in object_ids}
        if len(components) > 1:
            for case in self.cases.values():
                if case.component in components:
                    case.component = min(components)

    def count_call(self, object_id: int) -> None:
        """Count a call that is retained for a later replay."""
        self.cases[object_id].calls += 1

    def record_slot(
        self, slot: int, batch: Batch, fault_records: Sequence[FaultRecord], take_snapshot: Callable[[], bytes]
    ) -> None:
        """Append a slot's batch, and the records of faults in that slot, to each incident that covers the slot.

        A fault record with ``keeps_calls`` has calls to retain, and first opens an incident. That incident ends at
        ``answered_below``, the first slot whose calls cannot have been answered. The fault records stay pending until
        the later slot that logs them is executed.
        """
        for fault in fault_records:
            if fault.keeps_calls and fault.answered_below not in self.incidents:
                self.incidents[fault.answered_below] = Incident(take_snapshot())
        for end_slot, incident in self.incidents.items():
            if slot < end_slot:
                # An incident stores each fault record with the slot of its fault, not with the batch that logs it.
                incident.batches.append(replace(batch, fault_records=()))
                incident.fault_records += fault_records
        self.pending += fault_records

    def confirm(self, fault: FaultRecord) -> bool:
        """Record that the slot which carries a fault record is executed. Return whether the record was pending."""
        was_pending = fault in self.pending
        if was_pending:
            self.pending.remove(fault)
        return was_pending

    def close_incident(self, incident: int) -> None:
        """Detach an incident that has ended from the objects that have nothing to replay or to check."""
        cases = [case for case in self.cases.values() if case.incident == incident]
        to_replay = {case.component for case in cases if case.calls or case.fault.kind is FaultKind.REPLY}
        for case in cases:
            if case.component not in to_replay:
                case.incident = NO_INCIDENT

    def discard_calls(self, object_id: int) -> int:
        """Drop the calls that an object's component has yet to replay, and return their number."""
        count = 0
        for case in self.component_of(object_id).values():
            count += case.calls
            case.calls = 0
            case.incident = NO_INCIDENT
        return count

    def forget(self, ended_ids: Collection[int], slot: int) -> None:
        """Drop the cases of these objects, whose quarantine is over, and each finished incident that no case needs."""
        cases = self.cases
        to_replay = {
            case.component for object_id, case in cases.items() if case.incident and object_id not in ended_ids
        }
        for object_id in ended_ids:
            # The case stays while another object of the same component has retained calls to replay.
            if cases[object_id].component not in to_replay:
                del cases[object_id]
        needed = {case.incident for case in cases.values()}
        for key in list(self.incidents):  # Each key is an end slot; ``slot`` is the current slot.
            if key not in needed and key <= slot:
                del self.incidents[key]


class FrozenHolders:
    """The scopes that hold a grant in a frozen group. Their sessions do not list those grants until the thaw."""

    def __init__(self, groups: Iterable[Group]) -> None:
        self._groups: list[Group] = []
        self.review(groups)

    def __iter__(self) -> Iterator[Scope]:
        for group in self._groups:
            if group.objects and group.frozen is not None:
                yield from (scope for scope, _ in group.frozen.holdings if scope.session not in group.frozen.revoked)

    def review(self, candidates: Iterable[Group]) -> None:
        """Drop the groups that are thawed or gone, and add those of ``candidates`` that are frozen with holders."""
        self._groups = [
            group
            for group in (*self._groups, *candidates)
            if group.codes and group.frozen and group.frozen.holdings  # A dissolved group has no codes.
        ]


class UnreadableObjects(dict[int, str]):
    """Why this process could not load an object from a snapshot, by id. No entry may execute while any is listed.

    The objects of a group are added and removed together.
    """

    def record_failures(self, failures: dict[Group, str]) -> None:
        """List the objects of the groups that have failed to load, in the order of their ids."""
        self.update(sorted((object_id, reason) for group, reason in failures.items() for object_id in group.objects))

    def forget(self, group: Group) -> None:
        """Remove a group that a fault record has frozen, or an upgrade has loaded."""
        for object_id in group.objects:
            self.pop(object_id, None)
