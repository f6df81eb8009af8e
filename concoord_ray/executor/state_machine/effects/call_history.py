"""Count the calls of each object, and remember its last calls. This is not replicated state.

A call only appends a tuple to ``ended``. ``fold`` later sorts these by object, without running bytecode for each call.
The keys of a family share one entry.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from itertools import compress
from operator import attrgetter, itemgetter

from concoord_ray.executor.state_machine.core.sessions import Session
from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.paxos.log import NEVER
from concoord_ray.protocol.commands import REFUSED, ObjectInfo, Outcome
from concoord_ray.protocol.family_keys import shorten_name
from concoord_ray.protocol.monitoring import RecentCall
from concoord_ray.runtime.primitives import Waiter

#: A slot and its wall time. All calls of a slot share one such tuple.
Moment = tuple[int, int]
#: A call's object, method, session, moment and outcome.
EndedCall = tuple[ObjectInfo, str, int, Moment, Outcome]
_INFO, _MOMENT, _OUTCOME = map(itemgetter, (0, 3, 4))
_ERRORS = {Outcome.RAISED: "raised", Outcome.REFUSED: "refused"}

#: The number of calls that are remembered of an object, and of all keys of a family.
_LAST_CALLS = 10
_LAST_CALLS_OF_FAMILY = 200
#: Only this many objects have an entry, those that were called most recently.
_MAX_OBJECTS = 10_000
_MAX_ENDED_SESSIONS = 1_000
#: More calls than an executor answers between two folds.
_MAX_UNFOLDED = 500_000


@dataclass(slots=True)
class CallTotals:
    """The calls of one object or family that this process has executed."""

    n_calls: int = 0
    n_errors: int = 0
    last: list[EndedCall] = field(default_factory=list)


class CallHistory:
    """The calls that have ended in one state machine."""

    def __init__(self, state: ReplicatedState) -> None:
        self._state = state
        self.ended: deque[EndedCall] = deque(maxlen=_MAX_UNFOLDED)
        #: That of the slot which is being executed. The state machine sets it.
        self.moment: Moment = 0, 0
        #: The metrics count only calls from this slot on. Another replica, or an earlier executor, counts the rest.
        self.first_counted_slot = NEVER
        #: For the metrics, by object id: the numbers of calls and errors since ``take_counts``.
        self._counts: dict[int, tuple[int, int]] = {}
        self._totals: OrderedDict[int, CallTotals] = OrderedDict()
        #: The calls that have stopped waiting in this slot: object, method, session and seq.
        self.unparked: list[tuple[ObjectInfo, str, Session, int]] = []
        self._ended_processes: OrderedDict[int, str] = OrderedDict()

    def record_unparked(self, waiter: Waiter, session: Session) -> None:
        """Record the end of a wait. A call that was queued by ``max_concurrency`` is recorded when it executes."""
        if type(waiter) is not Waiter:  # A stub, which knows no method: its object is not loaded.
            return
        record = self._state.objects.by_id.get(waiter.object_id)
        if record is not None and (record.tasks is None or waiter.primitive is not record.tasks.call_queue):
            self.unparked.append((record.info, waiter.method, session, waiter.seq))

    def resolve_unparked(self) -> None:
        """Record the calls that have stopped waiting. Call it at the end of their slot, before any eviction."""
        for info, method, session, seq in self.unparked:
            answer = session.answers.get(seq)  # None if the caller has abandoned the call, or is gone.
            self.ended.append((info, method, session.id, self.moment, REFUSED if answer is None else answer.outcome))
        self.unparked.clear()

    def record_session_end(self, session: Session) -> None:
        """Remember the process of a session that ends, since its calls may still be shown."""
        if session.description:
            self._ended_processes[session.id] = session.description
            if len(self._ended_processes) > _MAX_ENDED_SESSIONS:
                self._ended_processes.popitem(last=False)

    def fold(self) -> None:
        """Move the calls in ``ended`` to the entries of their objects."""
        by_id = _group(self.ended, "family")
        self.ended.clear()
        by_id |= _group(by_id.pop(0, []), "object_id")
        for object_id, calls in by_id.items():
            if object_id not in self._totals:
                self._totals[object_id] = CallTotals()
            self._totals.move_to_end(object_id)
            totals = self._totals[object_id]
            n_errors = _count_errors(calls)
            totals.n_calls += len(calls)
            totals.n_errors += n_errors
            n_kept = _LAST_CALLS_OF_FAMILY if _INFO(calls[0]).family else _LAST_CALLS
            totals.last = (totals.last + calls[-n_kept:])[-n_kept:]
            if _INFO(calls[0]).name is not None and self.first_counted_slot != NEVER:
                self._count(object_id, calls, n_errors)
        while len(self._totals) > _MAX_OBJECTS:
            self._totals.popitem(last=False)

    def _count(self, object_id: int, calls: list[EndedCall], n_errors: int) -> None:
        first_moment = (self.first_counted_slot,)  # It sorts before any moment of that slot.
        if min(map(_MOMENT, calls)) < first_moment:
            calls = list(compress(calls, map(first_moment.__le__, map(_MOMENT, calls))))
            n_errors = _count_errors(calls)
        earlier_calls, earlier_errors = self._counts.get(object_id, (0, 0))
        self._counts[object_id] = earlier_calls + len(calls), earlier_errors + n_errors

    def take_counts(self) -> dict[int, tuple[int, int]]:
        """Return and reset the numbers of counted calls and errors, by the id of each named object or family."""
        self.fold()
        counts = self._counts
        self._counts = {}
        return counts

    def totals_of(self, object_id: int) -> CallTotals:
        """Return the totals of an object or a family, as of the last fold."""
        return self._totals.get(object_id) or CallTotals()

    def last_calls(self, info: ObjectInfo, limit: int) -> tuple[RecentCall, ...]:
        """Return the last calls of an object, a family or a key, the latest first."""
        self.fold()
        calls = self.totals_of(info.family or info.object_id).last
        if info.key_text:
            calls = [call for call in calls if _INFO(call).key_text == info.key_text]
        return tuple(map(self._report, sorted(calls, key=_wall_ns_of)[::-1][: min(limit, _LAST_CALLS)]))

    def _report(self, call: EndedCall) -> RecentCall:
        info, method, session, (_, wall_ns), outcome = call
        return RecentCall(
            method=method,
            key=shorten_name(info.key_text) or "",
            process=self._ended_processes.get(session) or self._state.objects.effects.describe(session),
            session=session,
            at_s=wall_ns / 1e9,
            outcome=_ERRORS.get(outcome, "returned"),
        )


def _group(calls: list[EndedCall] | deque[EndedCall], attribute: str) -> dict[int, list[EndedCall]]:
    """Group calls by an attribute of their objects' ``ObjectInfo``."""
    groups: dict[int, list[EndedCall]] = defaultdict(list)
    lists = map(groups.__getitem__, map(attrgetter(attribute), map(_INFO, calls)))
    deque(map(list.append, lists, calls), maxlen=0)  # The loop runs in C.
    return groups


def _wall_ns_of(call: EndedCall) -> int:
    _, wall_ns = call[3]
    return wall_ns


def _count_errors(calls: list[EndedCall]) -> int:
    return sum(map(_ERRORS.__contains__, map(_OUTCOME, calls)))
