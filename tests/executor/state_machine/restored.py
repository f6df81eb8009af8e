"""A log whose second state machine is restored from snapshots of the first."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.applied import Applied, CallRaised, DeadlineBurst, ObjectEntries, PollersSeen, SliceWanted
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Entry, encode_message
from tests.executor.state_machine.log import Log, describe


def _following_from_state(applied: Applied) -> Applied:
    """Return the results without the replies, and without what each process works out for itself."""
    own = DeadlineBurst, ObjectEntries, PollersSeen, SliceWanted
    events = [event for event in applied.events if type(event) not in own]
    return replace(applied, replies=[], waited_s=[], held_s=[], events=events)


class RestoredLog(Log):
    """``restore`` gives the second state machine a snapshot of the first. Both must go on alike."""

    def __init__(self) -> None:
        super().__init__()
        self.batches: list[bytes] = []

    def decide(self, *entries: Entry, **fields: Any) -> list[Reply]:
        raised = tuple((event.fault.slot, event.fault.objects[0]) for event in self.applied.events_of(CallRaised))
        stamped = Batch(self.time_ns, self.time_ns, entries, checked_slots=1, raised=raised, **fields)
        batch = encode_message(replace(stamped, applied_below=len(self.batches), digests=tuple(self.applied.digests)))
        outcomes = []
        for machine in self.machines:
            machine.apply(len(self.batches), batch)
            outcomes.append(machine.take_applied())
        self.batches.append(batch)
        self.applied, other = outcomes
        assert comparable(self.applied.replies) == comparable(other.replies)
        assert _following_from_state(self.applied) == _following_from_state(other)
        return self.applied.replies

    def restore(self) -> Applied:
        self.machines[1] = StateMachine("here")
        self.machines[1].restore(self.machines[0].snapshot())
        assert self.machines[1].state.unreadable == {}
        return self.machines[1].take_applied()


class AlwaysRestoredLog(RestoredLog):
    """Restores the second state machine before every slot."""

    def decide(self, *entries: Entry, **fields: Any) -> list[Reply]:
        self.restore()
        return super().decide(*entries, **fields)


def comparable(replies: list[Reply]) -> list[tuple[int, int, str]]:
    """Return replies in a form that can be compared: their bytes differ, since tracebacks are not kept in snapshots,
    and shared values are pickled differently.
    """
    return [(reply.session, reply.seq, describe(reply)) for reply in replies]
