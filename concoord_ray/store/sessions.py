"""Sessions: execute each numbered call of a client exactly once, and keep its reply until the client has it.

A session is opened in the log and numbers its commands. For each seq it remembers one state: parked, answered (with the
reply), or acknowledged (the number only, as part of a range). A seq that arrives again is answered from here, and never
executed again, whichever leader it was sent to.

Acknowledgements are per seq, not a low-water mark: one parked acquire would hold it back for hours.

Sessions also keep the objects without a name that their processes have handles of (``Keepers``).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any, NamedTuple

from concoord_ray.errors import ConcoordError, OutcomeUnknown, SessionExpired
from concoord_ray.protocol.commands import HandleRef, Outcome
from concoord_ray.protocol.intervals import Intervals, Ranges
from concoord_ray.protocol.messages import Reply
from concoord_ray.protocol.owners import Scope
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Primitive, Waiter
from concoord_ray.runtime.guards import has_run


def candidates(seqs: Collection[int], first: int, last: int) -> Iterable[int]:
    """Return numbers from ``first`` to ``last``, with all that are in ``seqs``, in the time that the shorter takes."""
    if first == last:
        return (first,)
    span = range(first, last + 1)
    return span if last - first < len(seqs) else list(filter(span.__contains__, seqs))


@stored("RevocableGrant")
class RevocableGrant(NamedTuple):
    """Something that a call was granted, kept as long as cancelling the call could still take it back."""

    primitive: Primitive
    detail: Any


#: Bytes counted for a kept answer besides its payload: a constant, so that every replica counts the same.
_ANSWER_BYTES = 200


class Answer(NamedTuple):
    """The outcome of a call."""

    outcome: Outcome
    payload: bytes
    #: In the order in which they were granted.
    grants: tuple[RevocableGrant, ...] = ()


#: Makes an ``Answer`` of a tuple of all its fields, in half the time that its constructor takes.
new_answer: Callable[[tuple[Outcome, bytes, tuple[RevocableGrant, ...]]], Answer] = partial(tuple.__new__, Answer)


class _EndedCalls(NamedTuple):
    """Calls of a session that has ended."""

    executed: Intervals
    #: Calls whose methods had run until they waited, and were then withdrawn.
    waited: Intervals


class EndedSessions:
    """The calls executed by recently ended sessions, so that no late retry is told that it had no effect."""

    def __init__(self, limit: int = 10_000) -> None:
        self._limit = limit
        self._calls: dict[int, _EndedCalls] = {}
        self._has_forgotten = False
        #: Those that expired while they held nothing and waited for nothing.
        self.idle: dict[int, None] = {}

    def add(self, session: Session) -> None:
        """Remember a session that is ending, while its calls still wait. Beyond the limit the oldest is forgotten."""
        executed, waited = session.acknowledged, Intervals()
        for seq in session.answers:
            executed.add(seq, seq)
        for waiter in session.parked.values():
            if has_run(waiter):
                waited.add(waiter.seq, waiter.seq)
        self._calls[session.id] = _EndedCalls(executed, waited)
        if len(self._calls) > self._limit:
            oldest = next(iter(self._calls))
            del self._calls[oldest]
            self.idle.pop(oldest, None)
            self._has_forgotten = True

    def stored(self) -> tuple[dict[int, tuple[Ranges, Ranges]], bool]:
        """Return the executed and the withdrawn calls of each session, and whether sessions were forgotten."""
        calls = {session: (each.executed.ranges(), each.waited.ranges()) for session, each in self._calls.items()}
        return calls, self._has_forgotten

    def restore(self, calls: dict[int, tuple[Ranges, Ranges]], has_forgotten: bool) -> None:
        """Replace the contents by what ``stored`` has returned."""
        self._calls = {session: _EndedCalls(*map(Intervals, both)) for session, both in calls.items()}
        self._has_forgotten = has_forgotten

    def error(self, session: int, seq: int) -> ConcoordError:
        """Return the error for call ``seq`` of a session that does not exist."""
        ended = (
            f"Session {session} has ended: its process was silent for longer than session_ttl_s, or it was closed, or "
            f"an operator ended it. "
        )
        calls = self._calls.get(session)
        if self._has_forgotten if calls is None else seq in calls.executed:
            return OutcomeUnknown(
                f"{ended}Call {seq} was, or may have been, executed before that, and its result is gone. Check the "
                f"object before a retry."
            )
        if calls is not None and seq in calls.waited:
            return SessionExpired(
                f"{ended}What it held was released, and this call is no longer waiting. What its method did before "
                f"waiting remains in effect: a retry is safe if the method only waits, as acquire does. The next call "
                f"opens a new session."
            )
        return SessionExpired(
            f"{ended}What it held was released, and this call was not executed. The next call opens a new session."
        )


class Session:
    """The replicated state of one client process."""

    __slots__ = (
        "acknowledged",
        "answers",
        "description",
        "ended_tasks",
        "holdings",
        "id",
        "kept_bytes",
        "last_slot",
        "nonce",
        "parked",
        "ttl_ns",
    )

    def __init__(self, session_id: int, nonce: int, ttl_ns: int, description: str) -> None:
        self.id = session_id
        self.nonce = nonce
        #: The slot of the session's last entry.
        self.last_slot = 0
        self.ttl_ns = ttl_ns
        self.description = description
        self.answers: dict[int, Answer] = {}
        #: Size of ``answers``.
        self.kept_bytes = 0
        self.acknowledged = Intervals()
        self.parked: dict[int, Waiter] = {}
        #: The Ray tasks that ended last: a call of theirs that arrives late holds nothing.
        self.ended_tasks: dict[str, None] = {}
        #: Primitives held by each scope of this session, in the order of acquisition. Primitives of deleted objects
        #: stay listed: another object may have them too.
        self.holdings: dict[Scope, dict[Primitive, None]] = {}

    def keep(self, seq: int, answer: Answer) -> int:
        """Keep the answer to a call until it is acknowledged. Returns by how many bytes the kept answers grew."""
        before = self.answers.get(seq)
        self.answers[seq] = answer
        size = _ANSWER_BYTES + len(answer.payload)
        more = size if before is None else size - _ANSWER_BYTES - len(before.payload)
        self.kept_bytes += more
        return more

    def acknowledge(self, acks: tuple[tuple[int, int], ...]) -> int:
        """Drop answers that the client has, since it will not ask again. Returns by how many bytes they shrank."""
        dropped_bytes, answers = 0, self.answers
        for first, last in acks:
            for seq in candidates(answers, first, last):
                answer = answers.pop(seq, None)
                if answer is not None:
                    dropped_bytes += _ANSWER_BYTES + len(answer.payload)
            self.acknowledged.add(first, last)
        self.kept_bytes -= dropped_bytes
        return dropped_bytes

    def reply(self, seq: int) -> Reply | None:
        """Return the kept reply to ``seq``, None if there is none."""
        answer = self.answers.get(seq)
        return None if answer is None else Reply(self.id, seq, answer.outcome, answer.payload)


class Keepers:
    """The holds of each session, and those on each object. Other objects live until they are deleted.

    A process holds an object once for each handle that came to it, and each of these **holds** has a number of its own.
    So a report that arrives again later does no harm.

    An object that a process is giving to others is kept by that process alone, until they keep it too. If the process
    dies before it has reported that, they may or may not have the object: then it is kept until somebody deletes it.
    """

    def __init__(self) -> None:
        #: By session, and whether it is giving the object to others.
        self._of_session: dict[int, dict[HandleRef, bool]] = {}
        #: By object, session and number.
        self._on_object: dict[int, dict[tuple[int, int], None]] = {}

    def __len__(self) -> int:
        return len(self._on_object)

    def stored(self) -> tuple[list[int], list[tuple[int, HandleRef, bool]]]:
        """Return the objects that end with their last hold, and all holds as (session, hold, whether it is giving)."""
        holds = [(session, *each) for session, of_session in self._of_session.items() for each in of_session.items()]
        return list(self._on_object), holds

    def restore(self, objects: list[int], holds: list[tuple[int, HandleRef, bool]]) -> None:
        """Replace the contents by what ``stored`` has returned."""
        self._of_session, self._on_object = {}, {object_id: {} for object_id in objects}
        for session, hold, is_giving in holds:
            self.add(session, (hold,), is_giving=is_giving)

    def is_kept(self, object_id: int) -> bool:
        """Return whether a session holds an object, or it lives until it is deleted."""
        return bool(self._on_object.get(object_id, True))

    def kept_by(self, session: int) -> tuple[HandleRef, ...]:
        """Return the holds of a session."""
        return tuple(self._of_session.get(session, ()))

    def begin(self, session: int, object_id: int) -> None:
        """Keep an object for the session that has created it."""
        self._on_object[object_id] = {}
        self.add(session, (HandleRef(object_id),))

    def add(self, session: int, holds: Collection[HandleRef], *, is_giving: bool = False) -> None:
        """Add holds of a session, except on objects that are deleted or live until they are."""
        for hold in holds:
            if hold.object_id in self._on_object:
                self._on_object[hold.object_id][session, hold.number] = None
                of_session = self._of_session.setdefault(session, {})
                of_session[hold] = is_giving or of_session.get(hold, False)

    def move(self, session: int, successor: int) -> None:
        """Move the holds of a session to the next session of the same process."""
        for hold in self.kept_by(session):
            self.add(successor, (hold,), is_giving=self._of_session[session][hold])
            self._remove(session, hold)

    def let_go(self, session: int, holds: Collection[HandleRef]) -> list[int]:
        """Remove holds of a session. Return the objects that no session keeps now."""
        gone = [hold for hold in holds if hold in self._of_session.get(session, ())]
        for hold in gone:
            self._remove(session, hold)
        return [hold.object_id for hold in gone if not self.is_kept(hold.object_id)]

    def end(self, session: int) -> list[int]:
        """Remove the holds of a session whose process has ended. Return the objects that no session keeps now."""
        self.forget([hold.object_id for hold in self.kept_by(session) if self._of_session[session][hold]])
        return self.let_go(session, self.kept_by(session))

    def forget(self, objects: Collection[int]) -> None:
        """Drop all holds on objects that are deleted, or live until they are."""
        for object_id in objects:
            for session, number in tuple(self._on_object.get(object_id, ())):
                self._remove(session, HandleRef(object_id, number))
            self._on_object.pop(object_id, None)

    def _remove(self, session: int, hold: HandleRef) -> None:
        del self._on_object[hold.object_id][session, hold.number]
        del self._of_session[session][hold]
        if not self._of_session[session]:
            del self._of_session[session]
