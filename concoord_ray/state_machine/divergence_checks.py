"""Check this replica's digests against the leader's in the log, and record where it differs (Rules R25 to R27).

``execution_notes`` digests replies, and ``comparison_digests`` states. What follows depends on what has differed:

- A reply alone is no fault, since it may have a memory address or the like. Its object is examined.
- The state of an object is reported to the leader, which repairs it by a copy.
- Variables and ``Counters`` belong to no group, so no copy has them. The follower takes the leader's snapshot.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

import msgspec

from concoord_ray.protocol.applied import Applied, ReplyDiffered, RestDiffered
from concoord_ray.protocol.batches import SlotDigests
from concoord_ray.protocol.copy_chain import REPAIR_SLOT_BYTES, SMALL_COPY_BYTES
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.state_machine.comparison_keys import ObjectState, decode_digested
from concoord_ray.state_machine.tables.given_up_checks import GivenUpChecks
from concoord_ray.state_machine.tables.group_data import rough_size
from concoord_ray.state_machine.tables.object_table import ObjectTable
from concoord_ray.state_machine.tables.replication_modes import Mode, ReplicationModes
from concoord_ray.state_machine.tables.reply_digests import OwnDigests


class DivergenceChecks(msgspec.Struct, kw_only=True):
    """The record of one replica's execution. It differs between replicas, and goes wherever a snapshot goes."""

    objects: ObjectTable
    modes: ReplicationModes
    given_up_checks: GivenUpChecks
    #: The digests that the leader has yet to log, by slot, in order.
    unchecked: dict[int, OwnDigests]
    #: By object id: its first reply that has differed from the leader's since their states last agreed; and the first
    #: difference of its state that the log does not know of.
    other_replies: dict[int, FaultRecord]
    other_states: dict[int, FaultRecord]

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
            self.other_replies.setdefault(object_id, fault)
            if self.modes.is_known_to_differ(object_id):  # An examination would take longer than the repair.
                self.note_difference(object_id, logged.slot)
            elif object_id not in self.other_states:
                applied.events.append(ReplyDiffered(object_id))

    def _check_states(self, own: OwnDigests, logged: SlotDigests, applied: Applied) -> None:
        """Compare the digests of objects, variables and counters."""
        for key, (own_budget, own_digest) in own.digests.states.items():
            if key not in logged.states:
                continue
            leaders_budget, leaders_digest = logged.states[key]
            if leaders_budget != own_budget:  # The two have read different samples.
                continue
            subject = decode_digested(key)
            if not isinstance(subject, ObjectState):
                if leaders_digest != own_digest:
                    applied.events.append(RestDiffered(logged.slot + 1, tuple(own.names.get(key, ()))))
            elif leaders_digest != own_digest:
                self.note_difference(subject.object_id, logged.slot)
            elif not self._has_other_state(subject.object_id):  # So another reply before this slot has left no trace.
                self.other_replies.pop(subject.object_id, None)

    def _has_other_state(self, object_id: int) -> bool:
        """Return whether an object's state was found to differ, here or by the log, and is not repaired yet."""
        return object_id in self.other_states or object_id in self.modes.unrepaired

    def note_difference(self, object_id: int, slot: int) -> None:
        """Record that an object's state is not the leader's, since ``slot`` or earlier, unless that is known."""
        record = self.objects.find_usable(object_id)
        if record is None or self._has_other_state(object_id):
            return
        size_bytes = self.given_up_checks.run(object_id, rough_size, record, self.objects.effects, REPAIR_SLOT_BYTES)
        if size_bytes is None:
            return
        if self.modes.get(object_id) is Mode.DRIFTING:  # Its last copy was large, perhaps by what waits in it.
            size_bytes = max(size_bytes, SMALL_COPY_BYTES + 1)
        self.other_states[object_id] = FaultRecord(
            objects=(object_id,),
            method="the state",
            cause="differs from the leader's",
            slot=slot,
            kind=FaultKind.STATE,
            size_bytes=size_bytes,
        )

    def list_differences(self) -> tuple[FaultRecord, ...]:
        """Return a fault of the kind ``STATE`` for each object whose state differs, the earliest first.

        An object that has also replied otherwise contradicts its callers, and has one of the kind ``REPLY`` too
        (Rule R27). A large object that has differed before has none: it gets a warning instead of a quarantine.
        """
        for object_id, fault in list(self.other_states.items()):
            has_differed_before = self.modes.get(object_id) in (Mode.DIFFERED_ONCE, Mode.DRIFTING)
            if self.objects.find_usable(object_id) is None:  # It was deleted or quarantined since.
                self.forget(object_id)
            elif fault.size_bytes > SMALL_COPY_BYTES and has_differed_before:
                self.other_replies.pop(object_id, None)
        faults = list(self.other_states.values())
        faults += [self.other_replies[object_id] for object_id in self.other_states if object_id in self.other_replies]
        return tuple(sorted(faults, key=lambda fault: fault.slot))

    def note_queued(self, object_ids: Iterable[int]) -> None:
        """Stop reporting objects whose repair the log has queued. Snapshots and failovers cannot wait for that."""
        for object_id in object_ids:
            self.other_states.pop(object_id, None)

    def note_copied(self, object_ids: Collection[int]) -> None:
        """End all checks of these objects, whose state is now that of a copy."""
        for object_id in object_ids:
            self.forget(object_id)
        for own in self.unchecked.values():
            own.drop(object_ids)

    def forget(self, object_id: int) -> None:
        """Forget how an object has differed from the leader's, because it is repaired, quarantined or deleted."""
        self.other_replies.pop(object_id, None)
        self.other_states.pop(object_id, None)

    def forget_deleted(self) -> None:
        """Forget the replies of objects that are gone."""
        self.other_replies = {
            object_id: fault for object_id, fault in self.other_replies.items() if self.objects.info(object_id)
        }
