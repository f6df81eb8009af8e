"""The results that an executor reports to its replica after executing slots.

``Applied`` has fields only for what a typical slot needs. Rare results go into ``Applied.events`` as **events**, so
that they cost other slots nothing. Most events are edge-triggered. A **standing** event is level-triggered: every
``Applied`` contains it for as long as its condition holds, and its absence means that the condition has ended.
"""

from __future__ import annotations

from typing import TypeVar, Union

import msgspec

from concoord_ray.paxos.membership import Size
from concoord_ray.protocol.batches import SlotDigests
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Entry, Quarantine
from concoord_ray.protocol.executor_results import Divergence
from concoord_ray.protocol.printed_text import UnattachedOutput
from concoord_ray.protocol.user_code_faults import FaultRecord

E = TypeVar("E", bound="_SlotEvent")


class _SlotEvent(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=True):
    """Base of the events."""


# Sessions.


class LeaseGranted(_SlotEvent, frozen=True):
    """A session was opened, or the length of its lease was changed."""

    session: int
    ttl_ns: int


class SessionEnded(_SlotEvent, frozen=True):
    """A session has ended, for whatever reason."""

    session: int


class Expiry(_SlotEvent, frozen=True):
    """A session has expired because its process died or was silent. It had ``holds`` grants and ``waiters`` waits."""

    session: int
    process: str
    has_died: bool
    holds: int
    waiters: int


class SessionsOverQuota(_SlotEvent, frozen=True):
    """Standing: these sessions are over their quota of unacknowledged replies."""

    sessions: tuple[int, ...]


class OutputLeft(_SlotEvent, frozen=True):
    """User code has printed text that no reply carries."""

    outputs: tuple[UnattachedOutput, ...]


# Timers.


class DeadlineBurst(_SlotEvent, frozen=True):
    """Standing: so many deadlines are near that the next slot must defer those after ``horizon_ns`` to later slots."""

    horizon_ns: int


class SliceWanted(_SlotEvent, frozen=True):
    """Standing: there are repeated timers, which fire only in a ``Batch.time_slice`` that the leader grants."""

    #: The deadline and object id of the timers that should fire next, the most urgent first.
    offers: tuple[tuple[int, int], ...]
    #: The next deadline that needs no time slice.
    next_prompt_ns: int | None


class SliceExecuted(_SlotEvent, frozen=True):
    """The executor has run a time slice of ``n_timers`` repeated timers, which took ``took_ns``."""

    n_timers: int
    took_ns: int
    #: The number of calls that were answered in that slot.
    n_answers: int


class PollersSeen(_SlotEvent, frozen=True):
    """Some objects are polling. The status shows the notice ``text`` until the ensemble time ``until_ns``."""

    text: str
    until_ns: int


class TimerRaised(_SlotEvent, frozen=True):
    """The callback of a timer, or a task, has raised."""

    timer: str
    #: Empty if the same error was reported a short while ago.
    traceback: str


# Outgoing calls.


class DispatchersMissing(_SlotEvent, frozen=True):
    """The complete current list of Ray jobs whose objects may call Ray, but that have no dispatcher with a session."""

    jobs: tuple[str, ...]


# Operators' commands.


class Resized(_SlotEvent, frozen=True):
    """The last ``Resize``, in ``slot``, has asked for these numbers of acceptors and replicas."""

    size: Size
    slot: int


class Flushed(_SlotEvent, frozen=True):
    """A ``Flush`` asks that all slots below ``slot`` are archived."""

    slot: int


class Audited(_SlotEvent, frozen=True):
    """A call has made a deletion, an upgrade or the like. ``text`` says who has done what, for the leader's log."""

    session: int
    seq: int
    text: str


class EndedUnfinished(_SlotEvent, frozen=True):
    """An object was deleted with its handles, job or creator, amid calls. ``text`` is for the log and the status."""

    text: str


class OutlivedJob(_SlotEvent, frozen=True):
    """An unnamed object is still working after its Ray job has ended. ``text`` is for the log."""

    text: str


# Faults of user code.


class CallRaised(_SlotEvent, frozen=True):
    """A command has raised. Its ``fault`` applies only if it did not raise on the leader (Rule R24)."""

    fault: FaultRecord


class FaultRecordsExecuted(_SlotEvent, frozen=True):
    """A slot has carried fault records."""

    records: tuple[FaultRecord, ...]
    #: Whether this replica had already executed calls that one of them skips.
    is_late: bool


class QuarantinesChanged(_SlotEvent, frozen=True):
    """The complete current list of quarantined objects."""

    quarantined: tuple[Quarantine, ...]


# Divergence between replicas.


class ReplyDiverged(_SlotEvent, frozen=True):
    """An object's reply has just been found to diverge from the leader's."""

    object_id: int


class SystemStateDiverged(_SlotEvent, frozen=True):
    """The system state (sessions, tokens, time or variables) has diverged from the leader's after ``slot``."""

    slot: int
    #: The names of the divergent variables.
    variables: tuple[str, ...]


class ObjectDiverged(_SlotEvent, frozen=True):
    """An object that the log has reported diverges from the leader after ``slot``, and needs the leader's snapshot."""

    slot: int
    #: Whether the object has just been reported or upgraded, so that one repair may end its divergence.
    is_first: bool = False
    #: The divergence, if it adds information to the report in the log.
    new_details: FaultRecord | None = None


class StatesDiverge(_SlotEvent, frozen=True):
    """Standing: divergences from the leader that the log has not reported (``divergence_checks.list_differences``)."""

    faults: tuple[FaultRecord, ...]


class NoticesChanged(_SlotEvent, frozen=True):
    """The complete current list of status warnings about objects that diverge, or are no longer compared."""

    notes: tuple[Divergence, ...]


class SnapshotLoaded(_SlotEvent, frozen=True):
    """A snapshot has replaced the state."""


class ObjectEntries(_SlotEvent, frozen=True):
    """Standing: the outbox batch, the next entries that the leader should propose for object-to-object calls."""

    entries: list[Entry]


SlotEvent = Union[
    LeaseGranted,
    SessionEnded,
    Expiry,
    SessionsOverQuota,
    OutputLeft,
    DeadlineBurst,
    SliceWanted,
    SliceExecuted,
    PollersSeen,
    TimerRaised,
    DispatchersMissing,
    Resized,
    Flushed,
    Audited,
    EndedUnfinished,
    OutlivedJob,
    CallRaised,
    FaultRecordsExecuted,
    QuarantinesChanged,
    ReplyDiverged,
    SystemStateDiverged,
    StatesDiverge,
    ObjectDiverged,
    NoticesChanged,
    SnapshotLoaded,
    ObjectEntries,
]


class Applied(msgspec.Struct, array_like=True, gc=False):
    """The results of applying slots."""

    #: Every slot below this one is applied.
    next_slot: int = 0
    replies: list[Reply] = []
    #: The events in chronological order, followed by the standing events.
    events: list[SlotEvent] = []
    #: The ensemble time of the state, and the corresponding wall time; 0 before the first timestamp.
    time_ns: int = 0
    wall_ns: int = 0
    #: The ensemble time of the next deadline; None if there is none.
    next_deadline_ns: int | None = None
    #: Whether that deadline is an alarm's. An alarm must fire on time, while a timeout may wait for the next tick.
    is_alarm_next: bool = False
    #: The last fencing token that the state has issued.
    last_token: int = 0
    #: For monitoring: the number of parked calls, and the durations of the waits and holds that have ended.
    waiters: int = 0
    waited_s: list[float] = []
    held_s: list[float] = []
    #: This replica's digests of these slots, and the first slot whose digests are not in the log yet.
    digests: list[SlotDigests] = []
    unchecked_slot: int = 0
    #: The ensemble time at which the replicas should compare their states; None if no user's object needs comparing.
    compare_at_ns: int | None = None
    #: The first slot whose states wait for that comparison.
    uncompared_slot: int = 0

    def events_of(self, kind: type[E]) -> list[E]:
        """Return the events of one kind, in order."""
        return [event for event in self.events if isinstance(event, kind)]

    def replace_event(self, event: QuarantinesChanged | NoticesChanged | DispatchersMissing) -> None:
        """Add an event, and remove the earlier events of its type, which it supersedes."""
        self.events[:] = [earlier for earlier in self.events if type(earlier) is not type(event)]
        self.events.append(event)

    @property
    def differences(self) -> tuple[FaultRecord, ...]:
        """The faults of ``StatesDiverge``; empty if the state is not known to diverge from the leader's."""
        return next((event.faults for event in self.events_of(StatesDiverge)), ())
