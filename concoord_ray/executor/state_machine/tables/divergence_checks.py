"""Detect divergence: compare this replica's digests with the leader's digests in the log (Rules R25 to R27).

``execution_recorder`` digests replies, and ``comparison_digests`` digests states. A *repair* replaces a follower's
state by the leader's snapshot. The reaction depends on what has diverged:

- A divergent reply alone is not a fault, since it may contain a memory address or the like. It triggers a full checksum
  of its object.
- A divergent object state is stored here as a fault until a *report* in the log names that object
  (``tables.divergent_objects``). The follower is repaired then, and after each further divergence of the object.
- Variables (class attributes and globals) and counters (the time, the last fencing token and so on) belong to no
  object, and are repaired without a report.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from concoord_ray.executor.state_machine.tables.abandoned_checks import AbandonedChecks
from concoord_ray.executor.state_machine.tables.comparison_keys import is_of_object
from concoord_ray.executor.state_machine.tables.divergent_objects import DivergentObjects
from concoord_ray.executor.state_machine.tables.object_table import ObjectTable
from concoord_ray.executor.state_machine.tables.reply_digests import LocalDigests
from concoord_ray.protocol.applied import Applied, ObjectDiverged, ReplyDiverged, SystemStateDiverged
from concoord_ray.protocol.batches import SlotDigests
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.runtime.pickling.interface.digests import find_divergent_attribute


class DivergenceChecks(msgspec.Struct, kw_only=True):
    """The record of one replica's execution. It differs between replicas, but is included in snapshots."""

    objects: ObjectTable
    differing: DivergentObjects
    given_up_checks: AbandonedChecks
    #: The local digests of the slots for which the leader has not yet logged its digests, in slot order.
    unchecked: dict[int, LocalDigests]
    #: For each object that the log has not reported: its first divergent reply since its state last matched the
    #: leader's; and the first divergence of its state. These names are saved in snapshots.
    other_replies: dict[int, FaultRecord]
    other_states: dict[int, FaultRecord]
    #: By the id of an object or a family: the slot of the last upgrade that has ended its report.
    upgrade_slots: dict[int, int]
    #: The objects and families whose report an upgrade has ended. Until this replica is repaired, a divergence may stem
    #: from the old class, and must not be reported again. This is not in snapshots, so a repair clears it.
    _upgraded: set[int] = set()

    def digests_of(self, slot: int, applied: Applied) -> LocalDigests:
        """Return the local digests of the slot being executed. If they are new, also add them to ``applied``."""
        local = self.unchecked.get(slot)
        if local is None:
            local = self.unchecked[slot] = LocalDigests(SlotDigests(slot, {}, {}), {})
            applied.digests.append(local.digests)
        return local

    def drop_below(self, slot: int) -> None:
        """Drop the digests of earlier slots, which will never be checked."""
        while self.unchecked and (oldest_slot := next(iter(self.unchecked))) < slot:
            del self.unchecked[oldest_slot]

    def check(self, logged: SlotDigests, applied: Applied) -> None:
        """Compare a slot's local digests with the leader's, and add any events to ``applied``, for the replica."""
        local = self.unchecked.pop(logged.slot, None)
        # The leader logs its digests in slot order, so it will never log any for the earlier slots that are left.
        if self.unchecked and next(iter(self.unchecked)) < logged.slot:
            self.drop_below(logged.slot)
        if local is None:  # This replica has digested nothing in that slot, so there is nothing to compare.
            return
        if local.digests.by_object != logged.by_object:  # The digests of the replies.
            self._record_divergent_replies(local, logged, applied)
        if local.digests.states:
            self._check_states(local, logged, applied)

    def _record_divergent_replies(self, local: LocalDigests, logged: SlotDigests, applied: Applied) -> None:
        """Record the objects whose replies differ from the leader's, and request a full checksum or repair of each."""
        for fault in local.divergent_replies(logged, self.objects):
            (object_id,) = fault.objects
            if self.given_up_checks.covers(object_id):  # Digesting it has hung or crashed, so it is no longer compared.
                continue
            if self._is_tolerated(fault):  # The log has already reported the object, or it was upgraded since.
                self._request_repair(fault, applied)
                continue
            self.other_replies.setdefault(object_id, fault)  # Remember the first divergent reply.
            if object_id not in self.other_states:  # Unless its state is known to diverge, request the checksum.
                applied.events.append(ReplyDiverged(object_id))

    def _check_states(self, local: LocalDigests, logged: SlotDigests, applied: Applied) -> None:
        """Compare the state digests of objects, variables and counters with the leader's, and record any divergence."""
        for key, (local_budget, local_digest) in local.digests.states.items():
            if key not in logged.states:  # A digest that only one side has is ignored.
                continue
            leaders_budget, leaders_digest = logged.states[key]
            if leaders_budget != local_budget:  # A budget is the number of values sampled: these are not comparable.
                continue
            names = local.names.get(key, ())  # The variable's name, or the object's attributes, for messages.
            if not is_of_object(key):
                if leaders_digest != local_digest:
                    applied.events.append(SystemStateDiverged(logged.slot, tuple(names)))
            elif leaders_digest != local_digest:
                attribute = find_divergent_attribute(local_digest, leaders_digest, names)
                self._record_divergent_state(key, attribute, logged.slot, applied)
            elif key not in self.other_states:  # No divergence is pending, so any divergent reply was harmless.
                self.other_replies.pop(key, None)

    def _record_divergent_state(self, object_id: int, attribute: str, slot: int, applied: Applied) -> None:
        """Record that an object's state has diverged from the leader's, at ``slot`` or earlier."""
        if self.objects.find_usable(object_id) is None or self.given_up_checks.covers(object_id):
            return
        fault = FaultRecord((object_id,), attribute, "differs from the leader's", slot=slot, kind=FaultKind.STATE)
        if self._is_tolerated(fault):
            self._request_repair(fault, applied)
        else:
            self.other_states.setdefault(object_id, fault)

    def _is_tolerated(self, fault: FaultRecord) -> bool:
        """Return whether an object's divergence only needs a repair, and no new report."""
        (object_id,) = fault.objects
        awaits_last_repair = self.objects.family_or_self(object_id) in self._upgraded
        return self.differing.find(object_id) is not None or awaits_last_repair or self._is_before_upgrade(fault)

    def _is_before_upgrade(self, fault: FaultRecord) -> bool:
        """Return whether a divergence occurred before an upgrade that has since ended the object's report."""
        return fault.slot < self.upgrade_slots.get(self.objects.family_or_self(fault.objects[0]), 0)

    def _request_repair(self, fault: FaultRecord, applied: Applied, *, is_first: bool = False) -> None:
        difference = self.differing.find(fault.objects[0])
        adds_detail = difference is not None and difference.adds_detail(fault)
        applied.events.append(ObjectDiverged(fault.slot, is_first=is_first, new_details=fault if adds_detail else None))

    def list_differences(self) -> tuple[FaultRecord, ...]:
        """Return a ``STATE`` fault for each divergent object that the log has yet to report, the earliest first.

        An object whose replies also diverged contradicts what its callers were told, and has a ``REPLY`` fault too
        (Rule R27).
        """
        for object_id in list(self.other_states):  # The first divergence of each object's state, by object id.
            if self.objects.find_usable(object_id) is None:  # It was deleted or quarantined since.
                self.forget(object_id)
        faults = list(self.other_states.values())
        faults += [self.other_replies[object_id] for object_id in self.other_states if object_id in self.other_replies]
        return tuple(sorted(faults, key=lambda fault: fault.slot))

    def apply_reports(self, reports: Iterable[FaultRecord], applied: Applied) -> None:
        """Apply the reports in ``Batch.differences``: clear the local faults of those objects, and request a repair."""
        # Each follower sends its own report, so a lagging follower's report may arrive after the upgrade.
        self.differing.report(report for report in reports if not self._is_before_upgrade(report))
        for faults in (self.other_states, self.other_replies):
            for fault in list(filter(self._is_tolerated, faults.values())):
                self._request_repair(faults.pop(fault.objects[0]), applied, is_first=True)

    def on_upgrade(self, object_id: int, slot: int, applied: Applied) -> None:
        """End the report of an object or a family, whose new class may be deterministic, and ask for a last repair."""
        if self.differing.forget(object_id):
            self.upgrade_slots[object_id] = slot
            self._upgraded.add(object_id)
            applied.events.append(ObjectDiverged(slot, is_first=True))

    def forget(self, object_id: int) -> None:
        """Discard the recorded divergence of an object that is quarantined or deleted."""
        self.other_replies.pop(object_id, None)
        self.other_states.pop(object_id, None)

    def forget_deleted(self) -> None:
        """Discard the divergent replies and upgrade slots of deleted objects."""
        self.other_replies = {
            object_id: fault for object_id, fault in self.other_replies.items() if self.objects.info(object_id)
        }
        self.upgrade_slots = {
            object_id: slot for object_id, slot in self.upgrade_slots.items() if self.objects.info(object_id)
        }
