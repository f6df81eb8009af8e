"""Collect all that executed slots have to tell the replica: the replies, the printed text, and the reports."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.executor.state_machine.effects.answer_limits import AnswerLimits
from concoord_ray.executor.state_machine.effects.printed_text_buffer import OutputBuffer
from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.executor.state_machine.tables.answers import Answer, new_answer
from concoord_ray.executor.state_machine.tables.sessions import Session
from concoord_ray.protocol.applied import Applied
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import REFUSED, Entry
from concoord_ray.protocol.object_sessions import OBJECT_SESSIONS


class SlotOutbox:
    """The results of the slots that were executed since the replica last took them."""

    def __init__(self, state: ReplicatedState, config: Config) -> None:
        self._state = state
        #: ``StateMachine.take_applied`` replaces this by an empty one.
        self.applied = Applied()
        self.output = OutputBuffer(config)
        self.limits = AnswerLimits(state, config)
        #: Takes the place of the reply to an object's session.
        self.answer_object: Callable[[int, Answer], None]

    def reply_once(self, entry: Entry, answer: Answer) -> None:
        """Reply to an entry without keeping the answer for a retry."""
        self.applied.replies.append(as_reply(entry, answer))

    def reply_to_abandoned(self, session: Session, seq: int, answer: Answer) -> None:
        """Reply to a parked call that will not be sent again, because it was given up or its session has ended."""
        self.applied.replies.append(Reply(session.id, seq, answer.outcome, answer.payload))

    def reply_and_keep(self, session: Session, seq: int, answer: Answer) -> None:
        """Reply to a call, and store the answer until the client acknowledges the reply.

        A retry of the call gets the stored answer, and does not execute again (Rule R2). The call's grants are stored
        with the answer, since a cancellation that crosses the reply must still give them back (Rule R7).
        """
        state = self._state
        if len(answer.payload) >= self.limits.small_bytes:
            answer = self.limits.refuse_if_too_large(session, seq, answer)
        if state.grants and (grants := state.grants.take(session.id, seq)):
            answer = new_answer((answer.outcome, answer.payload, tuple(grants), answer.output))
        if self.output.is_used:
            answer = answer._replace(output=answer.output or self.output.take(session.id, seq))
        state.sessions.keep(session, seq, answer)
        if session.id > OBJECT_SESSIONS:
            self.answer_object(session.id, answer)
        else:
            self.applied.replies.append(Reply(session.id, seq, answer.outcome, answer.payload, answer.output))

    def reply_again(self, session: Session, seq: int) -> None:
        """Repeat the stored answer to a call. A call that still waits gets no reply."""
        reply = session.reply(seq)
        if reply is not None:
            self.applied.replies.append(reply)

    def add_output_of_read(self, reply: Reply | None) -> Reply | None:
        """Add a read's output to its reply. A read that is put off or refused runs again, so its output is dropped."""
        if reply is not None and reply.outcome is not REFUSED:
            reply = replace(reply, output=self.output.take(reply.session, reply.seq))
        self.output.end_job()
        return reply


def as_reply(entry: Entry, answer: Answer) -> Reply:
    """Return an answer as the reply to an entry."""
    return Reply(entry.session, entry.seq, answer.outcome, answer.payload)
