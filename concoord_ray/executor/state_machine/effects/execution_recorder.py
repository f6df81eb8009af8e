"""Record which user code has run in a slot and its outcome: a reply, an exception, or an exception without a caller.

User code may be nondeterministic. These records let a replica check its execution against the leader's, which the
leader puts into the log as digests of replies and of object states (``divergence_checks``).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from concoord_ray.executor.state_machine.core.outbox import SlotOutbox
from concoord_ray.executor.state_machine.core.replies import Answer
from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.executor.state_machine.tables.comparison_schedule import may_diverge
from concoord_ray.protocol.applied import CallRaised, TimerRaised
from concoord_ray.protocol.commands import REFUSED, Outcome, named
from concoord_ray.protocol.execution_marker import Marker
from concoord_ray.protocol.sent_exceptions import error_summary, error_text
from concoord_ray.protocol.user_code_faults import RAISES_IN_REPLAY, FaultKind, FaultRecord

_ERROR_CHARACTERS = 300
#: A longer traceback of a timer's callback is cut to its last characters, this many of them.
_TRACEBACK_CHARACTERS = 4000
#: A timer's traceback is not logged again if its object had the same traceback within this time.
_LOG_AGAIN_S = 60.0


class ExecutionRecorder:
    """Records the code that runs in the current entry."""

    def __init__(self, state: ReplicatedState, outbox: SlotOutbox, marker: Marker) -> None:
        self._state = state
        self._outbox = outbox
        self._marker = marker
        #: Called with the id of an object that may have dropped the ref of a failed or acquiring call, unread.
        self.on_unread_errors: Callable[[int], None]

    def record_run(self, object_id: int, method: str) -> bool:
        """Schedule a state comparison for an object whose code has run. Return False if that code cannot diverge."""
        state = self._state
        record = state.objects.by_id.get(object_id)
        if record is None or not may_diverge(record, method):
            return False
        if record.tasks is not None and (mailbox := record.tasks.mailbox) and (mailbox.unread or mailbox.undoable):
            self.on_unread_errors(object_id)
        if object_id not in state.comparisons.uncompared:
            state.comparisons.make_due(object_id, state.next_slot, self._marker.entry)
        return True

    def record_reply(self, object_id: int, method: str, answer: Answer | None, result: Any = None) -> None:
        """Add a method's reply, built from ``result``, to this slot's digest of its object's replies.

        ``answer`` is None if the call blocks. The leader logs its digests, so a replica can detect that it would have
        replied differently (Rule R25).
        """
        state = self._state
        local = state.checks.unchecked.get(state.next_slot)  # This replica's digests of the current slot, if any.
        if answer is not None and answer.outcome is REFUSED:  # The ensemble replied, not the method.
            return
        if local is None or (object_id, method) not in local.entries:  # This is the method's first reply in the slot.
            if not self.record_run(object_id, method):  # The code cannot diverge, so it needs no digest.
                return
            local = state.checks.digests_of(state.next_slot, self._outbox.applied)
            local.add_method(object_id, method, self._marker.entry)
        local.add_reply(state.given_up_checks, object_id, answer, result)

    def record_if_raised(self, object_id: int, method: str, answer: Answer, kind: FaultKind = FaultKind.OTHER) -> None:
        """If a reply is an exception, report it to the replica as ``CallRaised``, with a tentative fault record.

        The log says which calls raised on the leader. A call that raises only in a replay, as after a library update,
        would silently lose an effect that its caller was told about, so the replica treats it as a fault (Rule R24),
        and quarantines the object. An object that is already known to diverge (``differing``) is exempt.
        """
        if answer.outcome is not Outcome.RAISED or self._state.differing.find(object_id) is not None:
            return
        error = error_summary(answer.payload)[:_ERROR_CHARACTERS]
        fault = FaultRecord(
            objects=(object_id,),
            method=method,
            cause=f"{RAISES_IN_REPLAY}: {error}",
            slot=self._state.next_slot,
            entry=self._marker.entry,
            kind=kind,
            is_missing_code=True,  # Like a missing library, the cause is this replica's environment.
        )
        self._outbox.applied.events.append(CallRaised(fault))

    def report_background_error(self, object_id: int, name: str, error: Answer) -> None:
        """Record an exception of a timer or task, which has no caller, for ``inspect``, the status and the log."""
        self.record_if_raised(object_id, name, error)  # For divergence checks.
        events = self._outbox.applied.events
        traceback = error_text(error.payload)[-_TRACEBACK_CHARACTERS:]
        now_s = self._state.clock.wall_ns / 1e9
        record = self._state.objects.record(object_id)
        if record is None:
            events.append(TimerRaised(f"{name} of the deleted object {object_id}", traceback))
            return
        last = record.timer_failure
        # A periodic timer may fail on every run, so a recent identical traceback is not logged again.
        is_repeat = last is not None and last.traceback == traceback and abs(now_s - last.at_s) < _LOG_AGAIN_S
        events.append(TimerRaised(f"{name} of {named(record.info)}", "" if is_repeat else traceback))
        self._state.objects.record_failure(record, now_s, traceback)
