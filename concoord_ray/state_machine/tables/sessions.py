"""Sessions: execute each numbered call of a client exactly once, and keep its reply until the client has it.

A session is opened in the log, and gives each of its commands a sequence number (seq). For each seq the session
remembers one of three states: parked; answered, with the reply; or acknowledged, of which only the number is stored, as
part of a range. A command whose seq arrives again is answered from this record and is never executed again, whichever
leader it was sent to.

Each seq is acknowledged individually. A single low-water mark would not do, since one parked ``acquire`` could hold it
back for hours.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from concoord_ray.errors import ConcoordError, OutcomeUnknown, SessionExpired
from concoord_ray.protocol.callers import Scope
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.intervals import Intervals, Ranges
from concoord_ray.runtime.context import Primitive, Waiter
from concoord_ray.runtime.guards import has_run
from concoord_ray.state_machine.tables.answers import Answer


def seqs_to_check(seqs: Collection[int], first: int, last: int) -> Iterable[int]:
    """Return the numbers to check in order to find all ``seqs`` between ``first`` and ``last``, inclusive.

    The result is either the whole range or a filtered copy of ``seqs``, whichever is quicker to go through.
    """
    if first == last:
        return (first,)
    span = range(first, last + 1)
    return span if last - first < len(seqs) else list(filter(span.__contains__, seqs))


#: The overhead that is counted for each kept answer, in addition to its payload. It is a constant, so that every
#: replica counts the same.
_ANSWER_BYTES = 200


class _EndedCalls(NamedTuple):
    """The seqs of the calls that had an effect in a session that has ended."""

    executed: Intervals
    #: Calls whose method had started to run and was parked when the session ended.
    waited: Intervals


class EndedSessions:
    """Remembers the calls of recently ended sessions.

    Without this record, a late retry of a call that was executed would be told that the call had no effect.
    """

    def __init__(self, limit: int = 10_000) -> None:
        self._limit = limit
        self._calls: dict[int, _EndedCalls] = {}
        self._has_forgotten = False
        #: The sessions that expired while they held nothing and waited for nothing.
        self.idle: dict[int, None] = {}

    def add(self, session: Session) -> None:
        """Record the calls of a session that is ending. Call this before its parked calls are withdrawn.

        If more than ``limit`` sessions are then recorded, forget the oldest.
        """
        executed = session.acknowledged
        waited = Intervals()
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
        """Return the contents for a snapshot.

        These are the seqs of each session's executed calls and parked calls, and whether any session was forgotten.
        """
        return self.calls_of(self._calls), self._has_forgotten

    def calls_of(self, sessions: Iterable[int]) -> dict[int, tuple[Ranges, Ranges]]:
        """Return the seqs of the executed and of the parked calls, for those of these sessions that have ended."""
        ended = {session: self._calls[session] for session in sessions if session in self._calls}
        return {session: (calls.executed.ranges(), calls.waited.ranges()) for session, calls in ended.items()}

    def restore(self, calls: dict[int, tuple[Ranges, Ranges]], *, has_forgotten: bool = False) -> None:
        """Add what ``stored`` or ``calls_of`` has returned."""
        for session, (executed, waited) in calls.items():
            self._calls[session] = _EndedCalls(Intervals(executed), Intervals(waited))
        self._has_forgotten |= has_forgotten

    def error(self, session: int, seq: int) -> ConcoordError:
        """Return the error for call ``seq`` of a session that does not exist."""
        ended = (
            f"Session {session} has ended: its process was silent for longer than session_ttl_s, or it was closed, or "
            f"an operator ended it. "
        )
        calls = self._calls.get(session)
        # A session that is not recorded never existed, unless some were forgotten.
        may_be_executed = self._has_forgotten if calls is None else seq in calls.executed
        if may_be_executed:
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
        "shows_output",
        "ttl_ns",
    )

    def __init__(self, session_id: int, nonce: int, ttl_ns: int, description: str) -> None:
        self.id = session_id
        self.nonce = nonce
        #: The slot of the session's last entry.
        self.last_slot = 0
        self.ttl_ns = ttl_ns
        self.description = description
        self.shows_output = False
        self.answers: dict[int, Answer] = {}
        #: The size of ``answers`` in bytes.
        self.kept_bytes = 0
        self.acknowledged = Intervals()
        self.parked: dict[int, Waiter] = {}
        #: The Ray tasks that ended most recently. A late call from such a task must not acquire anything.
        self.ended_tasks: dict[str, None] = {}
        #: Primitives held by each scope of this session, in the order of acquisition. Primitives of deleted objects
        #: stay listed: another object may still refer to them.
        self.holdings: dict[Scope, dict[Primitive, None]] = {}

    def keep(self, seq: int, answer: Answer) -> int:
        """Keep the answer to a call until it is acknowledged. Returns by how many bytes the kept answers grew."""
        before = self.answers.get(seq)
        self.answers[seq] = answer
        added_bytes = _ANSWER_BYTES + len(answer.payload) + len(answer.output)
        if before is not None:
            added_bytes -= _ANSWER_BYTES + len(before.payload) + len(before.output)
        self.kept_bytes += added_bytes
        return added_bytes

    def forget(self, seq: int) -> int:
        """Drop the answer to a call, as if it had none yet. Returns by how many bytes the kept answers shrank."""
        answer = self.answers.pop(seq, None)
        size = 0 if answer is None else _ANSWER_BYTES + len(answer.payload) + len(answer.output)
        self.kept_bytes -= size
        return size

    def acknowledge(self, acks: tuple[tuple[int, int], ...]) -> int:
        """Drop the answers that the client has received. Returns by how many bytes the kept answers shrank."""
        dropped_bytes = 0
        answers = self.answers
        for first, last in acks:
            for seq in seqs_to_check(answers, first, last):
                answer = answers.pop(seq, None)
                if answer is not None:
                    dropped_bytes += _ANSWER_BYTES + len(answer.payload) + len(answer.output)
            self.acknowledged.add(first, last)
        self.kept_bytes -= dropped_bytes
        return dropped_bytes

    def has_executed(self, seqs: Iterable[int]) -> bool:
        """Return whether all these commands have had their turn: each is answered, parked or acknowledged."""
        return all(seq in self.answers or seq in self.parked or seq in self.acknowledged for seq in seqs)

    def reply(self, seq: int) -> Reply | None:
        """Return the kept reply to ``seq``, None if there is none."""
        answer = self.answers.get(seq)
        return None if answer is None else Reply(self.id, seq, answer.outcome, answer.payload, answer.output)
