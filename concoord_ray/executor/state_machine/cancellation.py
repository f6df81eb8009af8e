"""Cancel calls: take them out of their queues, and give back the grants that their callers will never see (Rule R7)."""

from __future__ import annotations

import enum
from collections.abc import Collection, Sequence

from concoord_ray.errors import CallCancelled, CallTimeout
from concoord_ray.executor.state_machine.effects.effects import LogEffects, begin_hook
from concoord_ray.executor.state_machine.effects.outbox import SlotOutbox
from concoord_ray.executor.state_machine.effects.parked_calls import ParkedCalls
from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.executor.state_machine.tables.answers import Answer, RevocableGrant, refuse
from concoord_ray.executor.state_machine.tables.sessions import Session, seqs_to_check
from concoord_ray.protocol.commands import Cancel, CancelResult
from concoord_ray.runtime.context import Waiter, entered

_CANCELLED = CallCancelled(
    "The call was cancelled: it did not run, or is no longer waiting, or its grant was released. What its method did "
    "before waiting remains in effect."
)
_TIMED_OUT = CallTimeout("The call timed out; it was cancelled, and had no effect: a retry is safe.")
_WAITS_NO_MORE = (
    "The call timed out; it is no longer waiting. A retry is safe if the method only waits, as acquire does: what it "
    "did before it began to wait remains in effect."
)


class Departure(enum.Enum):
    """Why a waiter leaves its queue. The value is the name of the primitive's hook for it."""

    CANCELLED = "_gone"
    ABANDONED = "_abandoned"
    QUARANTINED = "_quarantined"


class Cancellation:
    """Withdraws waiting calls and undoes grants, with the hooks of their primitives."""

    def __init__(
        self, state: ReplicatedState, effects: LogEffects, outbox: SlotOutbox, parked_calls: ParkedCalls
    ) -> None:
        self._state = state
        self._effects = effects
        self._outbox = outbox
        self._parked_calls = parked_calls

    def cancel(self, session: Session, command: Cancel) -> CancelResult:
        """Cancel a call of a session, as far as that is still possible.

        A timeout takes no grant back. Its caller is still there, and takes the answer if the call has one by now.
        """
        seq = command.seq
        waiter = session.parked.get(seq)
        if waiter is not None and command.regains_lock and self._cut_short(waiter):
            return CancelResult.APPLIED
        refusal = refuse(_timeout_error(waiter) if command.timed_out else _CANCELLED)
        if waiter is not None:
            self.withdraw((waiter,), Departure.ABANDONED if command.is_abandoned else Departure.CANCELLED)
            if not command.timed_out:
                self.give_back(self._state.grants.take(session.id, seq))
            self._outbox.reply_and_keep(session, seq, refusal)
            return CancelResult.WITHDRAWN
        answer = session.answers.get(seq)
        if answer is None:
            if seq in session.acknowledged:
                return CancelResult.APPLIED
            self._outbox.reply_and_keep(session, seq, refusal)  # If the call arrives later, it gets this answer.
            return CancelResult.WITHDRAWN
        if command.timed_out:
            return CancelResult.APPLIED
        if answer.grants or self._void_frozen_grants(session, seq):
            self.give_back(answer.grants)
            self._outbox.reply_and_keep(session, seq, refusal)
            return CancelResult.GIVEN_BACK
        return CancelResult.APPLIED

    def _cut_short(self, waiter: Waiter) -> bool:
        """Return whether a waiter's primitive has ended the wait in its own way, so that the call must stay."""
        with entered(self._effects.own_context()):
            return begin_hook(self._state, waiter.primitive, "cut_short") and waiter.primitive._cut_short(waiter)

    def withdraw_given_up(self, session: Session, acks: tuple[tuple[int, int], ...]) -> bool:
        """Withdraw the parked calls among the acknowledged seqs, and return whether there was one.

        A client acknowledges a parked call when nobody waits for it any more, so a grant to it would be lost.
        """
        parked = session.parked
        given_up: dict[int, Waiter] = {}
        for first, last in acks:
            for seq in seqs_to_check(parked, first, last):
                if seq in parked:
                    given_up[seq] = parked[seq]
        if not given_up:
            return False
        self.withdraw(given_up.values())
        for seq in given_up:
            self.give_back(self._state.grants.take(session.id, seq))
            self._outbox.reply_to_abandoned(session, seq, refuse(_CANCELLED))
        return True

    def withdraw(self, waiters: Collection[Waiter], why: Departure = Departure.CANCELLED) -> None:
        """Unpark waiters and remove them from their queues. This does not answer their calls.

        All waiters are removed before any primitive's ``_gone`` hook is called. Otherwise that primitive might grant
        something to one of the waiters that are about to leave.
        """
        for waiter in waiters:
            self._parked_calls.unpark(self._state.sessions[waiter.session], waiter.seq)
            waiter.queue.remove(waiter)
        with entered(self._effects.own_context()):
            for waiter in waiters:
                if begin_hook(self._state, waiter.primitive, "gone"):
                    getattr(waiter.primitive, why.value)(waiter)

    def fail(self, waiters: Collection[Waiter], refusal: Answer, why: Departure = Departure.CANCELLED) -> None:
        """Withdraw waiting calls, and answer them with a refusal."""
        self.withdraw(waiters, why)
        for waiter in waiters:
            self._outbox.reply_and_keep(self._state.sessions[waiter.session], waiter.seq, refusal)

    def fail_without_hooks(self, waiters: Collection[Waiter], refusal: Answer) -> None:
        """Do ``fail`` for calls that wait in discarded data, whose code must not run any more."""
        for waiter in waiters:
            session = self._state.sessions[waiter.session]
            self._parked_calls.unpark(session, waiter.seq)
            waiter.queue.remove(waiter)
            self._outbox.reply_and_keep(session, waiter.seq, refusal)

    def give_back(self, grants: Sequence[RevocableGrant]) -> None:
        """Undo the grants of a call, the last first."""
        with entered(self._effects.own_context()):
            for grant in reversed(grants):
                if begin_hook(self._state, grant.primitive, "give_back"):
                    grant.primitive._give_back(grant.detail)

    def _void_frozen_grants(self, session: Session, seq: int) -> bool:
        """Move a call's grants in a frozen group to ``Frozen.void_grants``, and return whether it had any.

        No hook of a frozen group may run, so the grants are given back only at the thaw.
        """
        return any(frozen.void_grants_of(session.id, seq) for frozen in self._state.frozen_records())


def _timeout_error(waiter: Waiter | None) -> CallTimeout:
    """Return the error for a call that has timed out. ``waiter`` is None if the call is not parked."""
    if waiter is None:
        return _TIMED_OUT
    return CallTimeout(f"{_WAITS_NO_MORE} {waiter.primitive._AFTER_CANCELLATION}".rstrip())
