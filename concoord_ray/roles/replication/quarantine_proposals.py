"""Decide when a leader proposes a quarantine, and which skipped calls may have been answered (Rules R21, R22).

A crash or hang of user code (a **fault**) does not by itself settle a call's outcome, since it may happen on one node
only. The executor blocks at the fault. If a peer gets past that slot, the leader steps down in its favour. Otherwise
the leader logs a **fault record**, which makes every replica skip the call and quarantine its object. **Adopted** slots
are those that a new leader has inherited from earlier leaders, which may have answered their calls.
"""

from __future__ import annotations

import math

from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.paxos.log import NEVER
from concoord_ray.paxos.messages import Ballot
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.batches import Batch, has_raised
from concoord_ray.protocol.decoding import decode_outline
from concoord_ray.protocol.user_code_faults import BEFORE_ENTRIES, OUTSIDE_LOG, FaultKind, FaultRecord

#: A leader waits this many heartbeats for other replicas to report that they have executed a slot without its fault.
_GRACE_HEARTBEATS = 3


class QuarantineProposer:
    """Tracks the faults that one replica has found, until they are in the log as fault records."""

    def __init__(self, replica: Replica, config: Config) -> None:
        """Track the faults that this replica finds, until they are in the log as fault records."""
        #: The fault that blocks this replica's executor, and since when.
        self.fault: FaultRecord | None = None
        self.fault_at_s = 0.0
        #: The objects that diverge from the logged digests. If nothing blocks the executor, the first is ``fault``.
        self._differences: tuple[FaultRecord, ...] = ()
        self._replica = replica
        self._config = config
        #: This replica's last leadership, as epoch and ballot, and when it began.
        self._leadership: tuple[int, Ballot] | None = None
        self._leads_since_s = math.inf  # A new leader waits for its peers' progress before it proposes a record.
        #: Whether this leadership has proposed a record of ``fault``.
        self._is_proposed = False
        #: Faults that block no executor, such as an object that could not be pickled for a snapshot.
        self._reported: list[FaultRecord] = []

    def stopped_at(self, fault: FaultRecord | None, now_s: float, differences: tuple[FaultRecord, ...] = ()) -> None:
        """Record the fault that blocks the executor, or None if it is not blocked.

        The earliest of ``differences`` (divergences from the leader's digests) counts as such a fault, although the
        executor continues. So a divergent replica yields to a healthy one, and serves no snapshots (Rule R27).
        """
        self._differences = differences if fault is None else ()
        if self._differences:
            fault = self._differences[0]
        if fault is not self.fault:
            self.fault = fault
            self.fault_at_s = now_s
            self._is_proposed = False
            # Publish the blocked slot in this replica's progress. A fault in a read or a snapshot blocks no slot.
            self._replica.progress.stopped_slot = NEVER if fault is None or fault.slot == OUTSIDE_LOG else fault.slot

    def report(self, fault: FaultRecord) -> None:
        """Queue a fault that a snapshot has found, to be proposed as a fault record.

        A follower ignores the fault, which will be found again.
        """
        if self._replica.is_leader and fault not in self._reported:
            self._reported.append(fault)

    def has_peer_passed_fault(self) -> bool:
        """Return whether another replica has executed the slot at which this replica's executor has a fault."""
        fault = self.fault
        if fault is None or fault.slot == OUTSIDE_LOG or self._is_proposed:
            return False
        return bool(self._replica.progress.replicas_beyond(fault.slot, self._replica.view))

    def tick(self, now_s: float) -> None:
        """Check for a change of leadership. A new leader proposes its fault record again, in case that was lost."""
        replica = self._replica
        leadership = (replica.view.epoch, replica.leader.ballot) if replica.is_leader else None
        if leadership != self._leadership:
            self._leadership = leadership
            self._leads_since_s = now_s
            self._is_proposed = False
            self._reported.clear()

    def take_due(self, now_s: float) -> tuple[FaultRecord, ...]:
        """Return the fault records to propose in the leader's next slot. Each is returned only once.

        A leader may itself diverge from the digests in the log, such as an earlier leader's. Its divergences become due
        together, once it has executed all slots. Those that contradict a reply to a caller (kind ``REPLY``) lead to
        quarantines. If there are none, the records are of the kind ``STATE``, which only reports the divergence.
        """
        leader = self._replica.leader
        # An adopted slot that is not decided yet may carry an earlier leader's fault record.
        if self._replica.learner.next_slot < leader.adopted_below:
            return ()
        due = self._reported  # Faults that snapshots have found. They are due at once.
        self._reported = []
        if self.fault is not None and not self._is_proposed and self._has_waited(self.fault, now_s):
            if not self._differences:
                self._is_proposed = True
                due.append(self.fault)
            elif self._replica.progress.applied_slot >= leader.next_slot:  # Only then are all divergences known.
                self._is_proposed = True
                contradictions = [fault for fault in self._differences if fault.kind is FaultKind.REPLY]
                due += contradictions or self._differences
        return tuple(map(self._complete, due))

    def _answered_below(self) -> int:
        """Return the slot below which this leader, or an earlier one, may have answered calls."""
        return max(self._replica.leader.adopted_below, self._replica.progress.reached_slot)

    def _has_waited(self, fault: FaultRecord, now_s: float) -> bool:
        """Return whether the peers have had enough time to execute the slot of ``fault`` successfully.

        Waiting may avoid a quarantine. It would gain nothing if the fault is outside the log (in a read or snapshot).
        Nor would it if a call needs code that this replica lacks, such as a module, and no leader can have answered the
        call: the fault record then normally just refuses that call.
        """
        if fault.slot == OUTSIDE_LOG:
            return True
        if fault.slot >= self._answered_below():  # No leader has answered this slot, so peers may be executing it now.
            if fault.is_missing_code and fault.entry != BEFORE_ENTRIES:  # In a call, not in a timer or in unpickling.
                return True
            if now_s - self.fault_at_s < _GRACE_HEARTBEATS * self._config.heartbeat_interval_s:
                return False
        # A new leader has no reports of the other replicas yet.
        return now_s - self._leads_since_s >= self._config.election_timeout_s

    def _complete(self, fault: FaultRecord) -> FaultRecord:
        """Complete a fault for the log: set its slot, and say which of the skipped calls may have been answered.

        A caller may rely on a call that was answered. So if a leader has probably executed the calls, ``keeps_calls``
        has them retained, to run when the object is resumed (Rule R22).
        """
        answered_below = self._answered_below()  # Any leader may have answered the calls below this slot.
        if fault.slot == OUTSIDE_LOG:  # It skips nothing, and applies from the slot that carries it.
            return replace(fault, slot=self._replica.leader.next_slot, entry=BEFORE_ENTRIES)
        if fault.slot >= answered_below or fault.kind in (FaultKind.STATE, FaultKind.CHECK):
            return fault  # No skipped call was answered, or none is skipped: a state diverged, or digesting failed.
        if fault.kind is FaultKind.REPLY:  # It was found by a leader's digest of the reply, so that call has run.
            return replace(fault, answered_below=answered_below, keeps_calls=True)
        learner = self._replica.learner
        batches = [decode_outline(decided.value) for decided in learner.page(fault.slot, learner.log_bytes)]
        if fault.kind is FaultKind.CONSTRUCTOR and has_raised(fault, batches):
            return fault  # The constructor raised on the leader too, so no caller has received the object.
        was_executed = self._replica.progress.reached_slot > fault.slot or _shows_execution(batches, fault.slot)
        # Missing code may be missing only here, or only since a restart, so the calls have probably been executed.
        return replace(fault, answered_below=answered_below, keeps_calls=was_executed or fault.is_missing_code)


def _shows_execution(batches: list[Batch], slot: int) -> bool:
    """Return whether any of the batches shows that its leader had executed ``slot``."""
    for batch in batches:
        if batch.applied_below > slot:
            return True
        if any(digests.slot >= slot for digests in batch.digests):  # These show it even if no call has followed.
            return True
    return False
