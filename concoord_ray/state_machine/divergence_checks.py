"""Check this replica's digests against the leader's in the log, and record where it differs (Rules R25 to R27).

``execution_notes`` digests replies, and ``comparison_digests`` states. What follows depends on what has differed:

- A reply alone is no fault, since it may have a memory address or the like. Its object is examined.
- The state of an object is reported to the leader, which repairs it by a copy.
- Variables and ``Counters`` belong to no group, so no copy has them. The follower takes the leader's snapshot.
"""

from __future__ import annotations

from collections.abc import Collection

from concoord_ray.protocol.applied import Applied, ReplyDiffered, RestDiffered
from concoord_ray.protocol.batches import SlotDigests
from concoord_ray.protocol.copy_chain import REPAIR_SLOT_BYTES, SMALL_COPY_BYTES
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.state_machine.comparison_keys import Counters, ObjectState, decode_digested
from concoord_ray.state_machine.state import ReplicatedState
from concoord_ray.state_machine.tables.group_data import rough_size
from concoord_ray.state_machine.tables.replication_modes import Mode
from concoord_ray.state_machine.tables.reply_digests import OwnDigests


def get_own_digests(state: ReplicatedState, slot: int, applied: Applied) -> OwnDigests:
    """Return this replica's digests of the slot that is being executed. New ones are also put into ``applied``."""
    if slot not in state.unchecked:
        state.unchecked[slot] = OwnDigests(SlotDigests(slot, {}, {}), {})
        applied.digests.append(state.unchecked[slot].digests)
    return state.unchecked[slot]


def drop_digests(own: OwnDigests, object_ids: Collection[int]) -> None:
    """Remove the digests of these objects, and that of the ``Counters``, which depend on them."""
    digests = own.digests
    for object_id in list(digests.by_object):
        if object_id in object_ids:
            del digests.by_object[object_id]
    for key in list(digests.states):
        subject = decode_digested(key)
        if isinstance(subject, Counters) or (isinstance(subject, ObjectState) and subject.object_id in object_ids):
            del digests.states[key]


def check_digests(state: ReplicatedState, logged: SlotDigests, applied: Applied) -> None:
    """Check this replica's digests of a slot against the leader's. What only one of the two has is not compared."""
    own = state.unchecked.pop(logged.slot, None)
    # The leader logs its digests in the order of their slots, so it has none for the earlier ones that are left.
    while state.unchecked and (oldest_slot := next(iter(state.unchecked))) < logged.slot:
        del state.unchecked[oldest_slot]
    if own is None:
        return
    if own.digests.by_object != logged.by_object:
        _note_other_replies(state, own, logged, applied)
    if own.digests.states:
        _check_states(state, own, logged, applied)


def _note_other_replies(state: ReplicatedState, own: OwnDigests, logged: SlotDigests, applied: Applied) -> None:
    """Record which objects have replied otherwise than on the leader, and ask for their examination."""
    for fault in own.other_replies(logged, state.objects):
        (object_id,) = fault.objects
        state.other_replies.setdefault(object_id, fault)
        if state.is_known_to_differ(object_id):  # An examination would take longer than the repair.
            note_difference(state, object_id, logged.slot)
        elif object_id not in state.other_states:
            applied.events.append(ReplyDiffered(object_id))


def _check_states(state: ReplicatedState, own: OwnDigests, logged: SlotDigests, applied: Applied) -> None:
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
            note_difference(state, subject.object_id, logged.slot)
        elif not _has_other_state(state, subject.object_id):  # So another reply before this slot has left no trace.
            state.other_replies.pop(subject.object_id, None)


def _has_other_state(state: ReplicatedState, object_id: int) -> bool:
    """Return whether an object's state was found to differ, here or by the log, and is not repaired yet."""
    return object_id in state.other_states or object_id in state.unrepaired


def note_difference(state: ReplicatedState, object_id: int, slot: int) -> None:
    """Record that an object's state is not the leader's, since ``slot`` or earlier, unless that is known."""
    record = state.objects.find_usable(object_id)
    if record is None or _has_other_state(state, object_id):
        return
    size_bytes = rough_size(record, state.objects.effects, REPAIR_SLOT_BYTES)
    if state.modes.get(object_id) is Mode.DRIFTING:  # Its last copy was large, perhaps by what waits in it.
        size_bytes = max(size_bytes, SMALL_COPY_BYTES + 1)
    state.other_states[object_id] = FaultRecord(
        objects=(object_id,),
        method="the state",
        cause="differs from the leader's",
        slot=slot,
        kind=FaultKind.STATE,
        size_bytes=size_bytes,
    )


def list_differences(state: ReplicatedState) -> tuple[FaultRecord, ...]:
    """Return a fault of the kind ``STATE`` for each object whose state differs, the earliest first.

    An object that has also replied otherwise contradicts its callers, and has one of the kind ``REPLY`` too (Rule R27).
    A large object that has differed before has none: it gets a warning instead of a quarantine.
    """
    for object_id, fault in list(state.other_states.items()):
        has_differed_before = state.modes.get(object_id) in (Mode.DIFFERED_ONCE, Mode.DRIFTING)
        if state.objects.find_usable(object_id) is None:  # It was deleted or quarantined since.
            state.forget_differences(object_id)
        elif fault.size_bytes > SMALL_COPY_BYTES and has_differed_before:
            state.other_replies.pop(object_id, None)
    faults = list(state.other_states.values())
    faults += [state.other_replies[object_id] for object_id in state.other_states if object_id in state.other_replies]
    return tuple(sorted(faults, key=lambda fault: fault.slot))
