"""Sessions: execute each numbered call of a client exactly once, and keep its reply until the client has it.

A session is opened in the log, and gives each of its commands a sequence number (seq). For each seq the session
remembers one of three states: parked; answered, with the reply; or acknowledged, of which only the number is stored, as
part of a range. A command whose seq arrives again is answered from this record and is never executed again, whichever
leader it was sent to.

Each seq is acknowledged individually. A single low-water mark would not do, since one parked ``acquire`` could hold it
back for hours.

Sessions also keep unnamed objects alive while their processes have handles of them (``Keepers``).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any, NamedTuple

from concoord_ray.errors import ConcoordError, OutcomeUnknown, SessionExpired
from concoord_ray.protocol.callers import Scope
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import HandleRef, Outcome
from concoord_ray.protocol.intervals import Intervals, Ranges
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Primitive, Waiter
from concoord_ray.runtime.guards import has_run


def candidates(seqs: Collection[int], first: int, last: int) -> Iterable[int]:
    """Return the numbers to check in order to find all ``seqs`` between ``first`` and ``last``, inclusive.

    The result is either the whole range or a filtered copy of ``seqs``, whichever is quicker to go through.
    """
    if first == last:
        return (first,)
    span = range(first, last + 1)
    return span if last - first < len(seqs) else list(filter(span.__contains__, seqs))


@stored("RevocableGrant")
class RevocableGrant(NamedTuple):
    """The record of a grant. It is kept for as long as cancelling the call could still undo the grant."""

    primitive: Primitive
    detail: Any


#: The overhead that is counted for each kept answer, in addition to its payload. It is a constant, so that every
#: replica counts the same.
_ANSWER_BYTES = 200


class Answer(NamedTuple):
    """The outcome of a call."""

    outcome: Outcome
    payload: bytes
    #: In the order in which they were granted.
    grants: tuple[RevocableGrant, ...] = ()
    #: What the call has printed. It is not in snapshots.
    output: bytes = b""


#: Builds an ``Answer`` from a tuple of all its fields, in half the time that the constructor takes.
new_answer: Callable[[tuple[Outcome, bytes, tuple[RevocableGrant, ...], bytes]], Answer] = partial(
    tuple.__new__, Answer
)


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
        found = {session: self._calls[session] for session in sessions if session in self._calls}
        return {session: (each.executed.ranges(), each.waited.ranges()) for session, each in found.items()}

    def restore(self, calls: dict[int, tuple[Ranges, Ranges]], has_forgotten: bool = False) -> None:
        """Add what ``stored`` or ``calls_of`` has returned."""
        self._calls.update({session: _EndedCalls(*map(Intervals, both)) for session, both in calls.items()})
        self._has_forgotten |= has_forgotten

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
        size = _ANSWER_BYTES + len(answer.payload) + len(answer.output)
        more = size if before is None else size - _ANSWER_BYTES - len(before.payload) - len(before.output)
        self.kept_bytes += more
        return more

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
            for seq in candidates(answers, first, last):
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


#: A session, by its id, or a job, by its name.
Keeper = int | str


class Keepers:
    """Counts the references from sessions to unnamed objects, which are deleted when their last handle is gone.

    A session has one ``HandleRef`` for each handle that its process has received. Each reference has its own number, so
    it does no harm if the process reports the same handle twice. Objects that are not listed here are *permanent*: they
    live until somebody deletes them.

    A process is *giving* a handle while it sends the handle to other processes. Only the giver keeps the object alive
    until the receivers report their own references. If the giver dies before it reports that it has finished, nobody
    knows whether a receiver has the handle. The giver's job then gets a reference, until that job has ended too. If
    the job is unknown, the object becomes permanent.

    A session that expires keeps its references, since its process may only be paused. They go when its job has ended.
    """

    def __init__(self) -> None:
        #: The job of each session that has references, if it is known.
        self.jobs: dict[Any, str] = {}
        #: For each session or job: its references, and whether it is giving each handle to other processes.
        self._of_session: dict[Keeper, dict[HandleRef, bool]] = {}
        #: For each counted object: (session, number) of its references.
        self._on_object: dict[int, dict[tuple[Keeper, int], None]] = {}

    def __len__(self) -> int:
        return len(self._on_object)

    def stored(self) -> tuple[list[int], list[tuple[Keeper, HandleRef, bool]]]:
        """Return the ids of the counted objects, and all references as (session, reference, is being given)."""
        references = [
            (session, *each) for session, of_session in self._of_session.items() for each in of_session.items()
        ]
        return list(self._on_object), references

    def restore(
        self, objects: list[int], references: list[tuple[Keeper, HandleRef, bool]], jobs: dict[int, str]
    ) -> None:
        """Replace the contents by what ``stored`` has returned, and ``jobs``."""
        self._of_session = {}
        self._on_object = {object_id: {} for object_id in objects}
        self.jobs = jobs
        for session, reference, is_giving in references:
            self.add(session, (reference,), is_giving=is_giving)

    def is_kept(self, object_id: int) -> bool:
        """Return whether an object is permanent, or some session has a reference to it."""
        return bool(self._on_object.get(object_id, True))

    def kept_by(self, session: Keeper) -> tuple[HandleRef, ...]:
        """Return the references of a session."""
        return tuple(self._of_session.get(session, ()))

    def begin(self, session: int, object_id: int, job: str) -> None:
        """Start counting the references to a new object. The session that created it has the first reference."""
        self._on_object[object_id] = {}
        self.add(session, (HandleRef(object_id),), job)

    def begin_unkept(self, object_id: int) -> None:
        """Start counting the references to a new object of which no process has a handle."""
        self._on_object[object_id] = {}

    def add(
        self, session: Keeper, references: Collection[HandleRef], job: str = "", *, is_giving: bool = False
    ) -> None:
        """Add references of a session. References to deleted or permanent objects are ignored."""
        for reference in references:
            if reference.object_id in self._on_object:
                self._on_object[reference.object_id][session, reference.number] = None
                of_session = self._of_session.setdefault(session, {})
                of_session[reference] = is_giving or of_session.get(reference, False)
                if job:
                    self.jobs[session] = job

    def keep_for(self, job: str, objects: Collection[int]) -> None:
        """Keep objects until a job has ended. Without a job they become permanent."""
        if job:
            self.add(job, list(map(HandleRef, objects)))
        else:
            self.forget(objects)

    def move(self, session: int, successor: int) -> None:
        """Move the references of a session to the next session of the same process."""
        for reference in self.kept_by(session):
            self.add(
                successor, (reference,), self.jobs.get(session, ""), is_giving=self._of_session[session][reference]
            )
            self._remove(session, reference)

    def let_go(self, session: Keeper, references: Collection[HandleRef]) -> list[int]:
        """Remove references of a session. Return the ids of the objects that have lost their last reference."""
        gone = [reference for reference in references if reference in self._of_session.get(session, ())]
        for reference in gone:
            self._remove(session, reference)
        return [reference.object_id for reference in gone if not self.is_kept(reference.object_id)]

    def end(self, session: int) -> list[int]:
        """Remove all references of a session whose process has ended.

        Return the ids of the objects that have lost their last reference.
        """
        given = [reference.object_id for reference in self.kept_by(session) if self._of_session[session][reference]]
        self.keep_for(self.jobs.get(session, ""), given)
        return self.let_go(session, self.kept_by(session))

    def end_job(self, job: str) -> list[int]:
        """Remove all references of a job that has ended, and of its sessions. The result is as for ``end``."""
        keepers = [job, *(session for session, its_job in self.jobs.items() if its_job == job)]
        return [object_id for keeper in keepers for object_id in self.let_go(keeper, self.kept_by(keeper))]

    def keep_all(self) -> None:
        """Make every object permanent that has a reference, since others may have been lost with a part of the log."""
        self.forget([object_id for object_id, references in self._on_object.items() if references])

    def forget(self, objects: Collection[int]) -> None:
        """Stop counting the references to these objects, because they were deleted or have become permanent."""
        for object_id in objects:
            for session, number in tuple(self._on_object.get(object_id, ())):
                self._remove(session, HandleRef(object_id, number))
            self._on_object.pop(object_id, None)

    def _remove(self, session: Keeper, reference: HandleRef) -> None:
        del self._on_object[reference.object_id][session, reference.number]
        del self._of_session[session][reference]
        if not self._of_session[session]:
            del self._of_session[session]
            self.jobs.pop(session, None)
