"""Check this replica's digests against the leader's in the log, and record where it differs (Rules R25 to R27).

``execution_notes`` digests replies, and ``comparison_digests`` states. What follows depends on what has differed:

- A reply alone is no fault, since it may have a memory address or the like. Its object is examined.
- The state of an object is kept here as a fault until the log reports that object (``tables.differing_objects``). Then,
  and after each further difference, the follower takes the leader's snapshot.
- Variables and counters belong to no object. The follower takes the leader's snapshot without a report.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from concoord_ray.executor.state_machine.tables.comparison_keys import is_of_object
from concoord_ray.executor.state_machine.tables.differing_objects import DifferingObjects
from concoord_ray.executor.state_machine.tables.given_up_checks import GivenUpChecks
from concoord_ray.executor.state_machine.tables.object_table import ObjectTable
from concoord_ray.executor.state_machine.tables.reply_digests import OwnDigests
from concoord_ray.protocol.applied import Applied, ObjectDiffered, ReplyDiffered, RestDiffered
from concoord_ray.protocol.batches import SlotDigests
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.runtime.pickling.digests.state_digests import find_other_attribute


class DivergenceChecks(msgspec.Struct, kw_only=True):
    """The record of one replica's execution. It differs between replicas, and goes wherever a snapshot goes."""

    objects: ObjectTable
    differing: DifferingObjects
    given_up_checks: GivenUpChecks
    #: The digests that the leader has yet to log, by slot, in order.
    unchecked: dict[int, OwnDigests]
    #: By the id of an object that the log has not reported: its first reply that has differed from the leader's since
    #: their states last agreed; and the first difference of its state.
    other_replies: dict[int, FaultRecord]
    other_states: dict[int, FaultRecord]
    #: By the id of an object or a family: the slot of the last upgrade that has ended its report.
    upgrade_slots: dict[int, int]
    #: The objects and families whose report an upgrade has ended. Until this replica has the leader's snapshot, their
    #: differences may be those of the old class, and must not be reported again. So no snapshot has this field.
    _upgraded: set[int] = set()

    def digests_of(self, slot: int, applied: Applied) -> OwnDigests:
        """Return this replica's digests of the slot that is being executed. New ones are also put into ``applied``."""
        own = self.unchecked.get(slot)
        if own is None:
            own = self.unchecked[slot] = OwnDigests(SlotDigests(slot, {}, {}), {})
            applied.digests.append(own.digests)
        return own

    def drop_below(self, slot: int) -> None:
        """Drop the digests of earlier slots, which will never be checked."""
        while self.unchecked and (oldest_slot := next(iter(self.unchecked))) < slot:
            del self.unchecked[oldest_slot]

    def check(self, logged: SlotDigests, applied: Applied) -> None:
        """Check this replica's digests of a slot against the leader's. What only one of them has is not compared."""
        own = self.unchecked.pop(logged.slot, None)
        # The leader logs its digests in the order of their slots, so it has none for the earlier ones that are left.
        if self.unchecked and next(iter(self.unchecked)) < logged.slot:
            self.drop_below(logged.slot)
        if own is None:
            return
        if own.digests.by_object != logged.by_object:
            self._note_other_replies(own, logged, applied)
        if own.digests.states:
            self._check_states(own, logged, applied)

    def _note_other_replies(self, own: OwnDigests, logged: SlotDigests, applied: Applied) -> None:
        """Record which objects have replied otherwise than on the leader, and ask for their examination."""
        for fault in own.other_replies(logged, self.objects):
            (object_id,) = fault.objects
            if self.given_up_checks.covers(object_id):  # The leader may still have digested the result.
                continue
            if self._is_tolerated(fault):
                self._ask_for_repair(fault, applied)
                continue
            self.other_replies.setdefault(object_id, fault)
            if object_id not in self.other_states:
                applied.events.append(ReplyDiffered(object_id))

    def _check_states(self, own: OwnDigests, logged: SlotDigests, applied: Applied) -> None:
        """Compare the digests of objects, variables and counters."""
        for key, (own_budget, own_digest) in own.digests.states.items():
            if key not in logged.states:
                continue
            leaders_budget, leaders_digest = logged.states[key]
            if leaders_budget != own_budget:  # The two have read different samples.
                continue
            names = own.names.get(key, ())
            if not is_of_object(key):
                if leaders_digest != own_digest:
                    applied.events.append(RestDiffered(logged.slot, tuple(names)))
            elif leaders_digest != own_digest:
                attribute = find_other_attribute(own_digest, leaders_digest, names)
                self._note_other_state(key, attribute, logged.slot, applied)
            elif key not in self.other_states:  # So another reply before this slot has left no trace.
                self.other_replies.pop(key, None)

    def _note_other_state(self, object_id: int, attribute: str, slot: int, applied: Applied) -> None:
        """Record that an object's state is not the leader's, since ``slot`` or earlier."""
        if self.objects.find_usable(object_id) is None or self.given_up_checks.covers(object_id):
            return
        fault = FaultRecord((object_id,), attribute, "differs from the leader's", slot=slot, kind=FaultKind.STATE)
        if self._is_tolerated(fault):
            self._ask_for_repair(fault, applied)
        else:
            self.other_states.setdefault(object_id, fault)

    def _is_tolerated(self, fault: FaultRecord) -> bool:
        """Return whether a difference of an object only needs the leader's snapshot, and no report."""
        (object_id,) = fault.objects
        awaits_last_repair = self.objects.family_or_own(object_id) in self._upgraded
        return self.differing.find(object_id) is not None or awaits_last_repair or self._is_before_upgrade(fault)

    def _is_before_upgrade(self, fault: FaultRecord) -> bool:
        """Return whether a difference is that of a class whose report an upgrade has ended since."""
        return fault.slot < self.upgrade_slots.get(self.objects.family_or_own(fault.objects[0]), 0)

    def _ask_for_repair(self, fault: FaultRecord, applied: Applied, *, is_first: bool = False) -> None:
        difference = self.differing.find(fault.objects[0])
        is_news = difference is not None and difference.is_news(fault)
        applied.events.append(ObjectDiffered(fault.slot, is_first=is_first, news=fault if is_news else None))

    def list_differences(self) -> tuple[FaultRecord, ...]:
        """Return a fault of the kind ``STATE`` for each object that differs and is not reported, the earliest first.

        An object that has also replied otherwise contradicts its callers, and has one of the kind ``REPLY`` too
        (Rule R27).
        """
        for object_id in list(self.other_states):
            if self.objects.find_usable(object_id) is None:  # It was deleted or quarantined since.
                self.forget(object_id)
        faults = list(self.other_states.values())
        faults += [self.other_replies[object_id] for object_id in self.other_states if object_id in self.other_replies]
        return tuple(sorted(faults, key=lambda fault: fault.slot))

    def apply_reports(self, reports: Iterable[FaultRecord], applied: Applied) -> None:
        """Apply ``Batch.differences``. This replica's faults of those objects end, and it asks for a repair instead."""
        # Each follower sends its own report, so that of one which lags may come after the upgrade.
        self.differing.report(report for report in reports if not self._is_before_upgrade(report))
        for faults in (self.other_states, self.other_replies):
            for fault in list(filter(self._is_tolerated, faults.values())):
                self._ask_for_repair(faults.pop(fault.objects[0]), applied, is_first=True)

    def note_upgrade(self, object_id: int, slot: int, applied: Applied) -> None:
        """End the report of an object or a family, whose new class may be deterministic, and ask for a last repair."""
        if self.differing.forget(object_id):
            self.upgrade_slots[object_id] = slot
            self._upgraded.add(object_id)
            applied.events.append(ObjectDiffered(slot, is_first=True))

    def forget(self, object_id: int) -> None:
        """Forget how an object has differed from the leader's, because it is quarantined or deleted."""
        self.other_replies.pop(object_id, None)
        self.other_states.pop(object_id, None)

    def forget_deleted(self) -> None:
        """Forget the replies and upgrades of objects that are gone."""
        self.other_replies = {
            object_id: fault for object_id, fault in self.other_replies.items() if self.objects.info(object_id)
        }
        self.upgrade_slots = {
            object_id: slot for object_id, slot in self.upgrade_slots.items() if self.objects.info(object_id)
        }
