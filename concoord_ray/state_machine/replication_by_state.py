"""Replicate groups by state: decide which slots need a copy, and hold back the replies that depend on one.

Every replica executes every slot, whatever its classes do. If code has run that cannot be repeated, the leader logs a
**copy** of its result, which then replaces the others' (Rule R28). ``group_copies`` says what a copy has.

Until its copy is decided, an object is **uncommitted**. A caller must not be told anything that depends on it, since
the next leader would execute the slot again, with another result (Rule R29).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from concoord_ray.pickling.arguments import plain_arguments
from concoord_ray.protocol.applied import CallRaised, CopyMade, RepliesHeld, SlotEvent, Uncommitted
from concoord_ray.protocol.batches import Batch, StateCopy
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Call, Command
from concoord_ray.protocol.copy_chain import CopyPlan
from concoord_ray.protocol.decoding import command_of
from concoord_ray.state_machine.group_copies import GroupCopier, find_running_groups
from concoord_ray.state_machine.outbox import SlotOutbox
from concoord_ray.state_machine.state import ReplicatedState


class StateCopies:
    """Has the copies of one state machine made or taken, slot by slot."""

    def __init__(self, state: ReplicatedState, outbox: SlotOutbox, copier: GroupCopier) -> None:
        self._state = state
        self._outbox = outbox
        self._copier = copier

    def catch_up(self, plan: CopyPlan) -> None:
        """Take the copies of slots that are executed already.

        A copy of an older slot than the last would undo the later ones. Its objects count as differing instead.
        """
        state = self._state
        while plan.copies and plan.copies[0].slot < state.next_slot:
            copy = plan.copies.pop(0)
            state.copies.append(copy.checksum)
            if copy.slot == state.next_slot - 1:
                self._outbox.applied.replies += self._copier.take(copy)
            else:
                for object_id in copy.objects:
                    state.checks.note_difference(object_id, copy.slot)

    def begin_slot(self, batch: Batch, plan: CopyPlan | None) -> None:
        """Forget the notes for the last slot's copy, look up the tokens in this one's, and count differences."""
        state = self._state
        state.copies.begin_slot()
        logged = _find_copy(plan, state.next_slot)
        state.tokens.begin_slot({} if logged is None else logged.tokens)
        if batch.differences:
            queued_ids = state.modes.count_differences(batch)
            state.checks.note_queued(queued_ids)

    def end_slot(self, batch: Batch, plan: CopyPlan, first_reply: int) -> None:
        """Take or make the copy of the slot that was just executed, and hold back the replies that depend on one.

        The slot's replies are those in ``Applied.replies`` from ``first_reply`` on. Raises CannotExecute.
        """
        state = self._state
        applied = self._outbox.applied
        slot = state.next_slot - 1
        logged = _find_copy(plan, slot)
        if logged is None and slot >= plan.complete_below:  # The log has no word on this slot yet.
            copied_ids = self._add_group_members([*state.copies.copied, *batch.repairs])
            plan.uncommitted |= copied_ids
        else:
            copied_ids = self._check_copied_objects(slot, () if logged is None else logged.objects)
        if plan.uncommitted:  # Fencing tokens depend on how many an uncommitted object has drawn.
            plan.uncommitted = self._add_group_members([*plan.uncommitted, *state.tokens.draws])
            applied.replace_event(Uncommitted(tuple(plan.uncommitted)))
        dependent_ids = plan.uncommitted | copied_ids
        if not dependent_ids:
            return

        self._exempt_from_checks(slot, copied_ids, dependent_ids)
        replies = self._remove_dependent_replies(batch, dependent_ids, first_reply)
        if logged is not None:
            plan.copies.pop(0)
            replies = self._copier.take(logged)
            state.copies.append(logged.checksum)
        elif copied_ids:
            applied.events.append(CopyMade(self._copier.make(batch, tuple(sorted(copied_ids)), replies)))
            self._outbox.has_copy = True
        if not plan.uncommitted:
            applied.replies += replies
        elif replies:
            applied.events.append(RepliesHeld(tuple(replies)))

    def is_independent(self, command: Command | None, uncommitted: Collection[int]) -> bool:
        """Return whether the answer to a command is known not to depend on the ``uncommitted`` objects."""
        state = self._state
        if type(command) is not Call:
            return False
        record = state.objects.record(state.keyed_objects.target_of(command))
        if record is None or not record.group.objects.keys().isdisjoint(uncommitted):
            return False
        if command.args and state.objects.is_readonly(record.info.object_id, command.method):
            # The objects among the arguments of a read do not join its group. Plain arguments have none.
            return plain_arguments(command.args) is not None
        return True

    def _add_group_members(self, object_ids: Iterable[int]) -> set[int]:
        """Return these ids, and those of the other objects in their groups."""
        ids = set(object_ids)
        return ids.union(*(group.objects for group in find_running_groups(self._state, ids)))

    def _check_copied_objects(self, slot: int, leaders_ids: tuple[int, ...]) -> set[int]:
        """Return the objects that the leader has copied. Any other that needs a copy here has run other code."""
        for object_id in self._state.copies.copied.keys() - leaders_ids:
            self._state.checks.note_difference(object_id, slot)
        return set(leaders_ids)

    def _exempt_from_checks(self, slot: int, copied_ids: set[int], dependent_ids: set[int]) -> None:
        """Drop the exceptions and digests of a slot that may differ between replicas without doing harm."""
        applied = self._outbox.applied

        def is_exempt(event: SlotEvent) -> bool:
            return type(event) is CallRaised and event.fault.slot >= slot and event.fault.objects[0] in copied_ids

        if copied_ids:
            applied.events[:] = [event for event in applied.events if not is_exempt(event)]
        if copied_ids or slot in self._state.checks.unchecked:
            self._state.checks.digests_of(slot, applied).drop(dependent_ids)

    def _remove_dependent_replies(self, batch: Batch, dependent_ids: set[int], first_reply: int) -> list[Reply]:
        """Remove and return those of the slot's replies that may depend on these objects."""
        unparked = self._state.copies.unparked
        independent_calls = {call for call, object_id in unparked.items() if object_id not in dependent_ids}
        for entry in batch.entries:
            if self.is_independent(command_of(entry), dependent_ids):
                independent_calls.add((entry.session, entry.seq))
        replies = self._outbox.applied.replies
        of_slot = replies[first_reply:]
        replies[first_reply:] = [reply for reply in of_slot if (reply.session, reply.seq) in independent_calls]
        return [reply for reply in of_slot if (reply.session, reply.seq) not in independent_calls]


def _find_copy(plan: CopyPlan | None, slot: int) -> StateCopy | None:
    """Return the plan's next copy if it is that of a slot."""
    if plan is not None and plan.copies and plan.copies[0].slot == slot:
        return plan.copies[0]
    return None
