"""Decide when the leader proposes a batch (the value of one log slot), and fill in the batch's fields.

Most batches carry the commands that wait in the ``Backlog``. Replicated time advances only through the timestamps
(**stamps**) of batches. The leader also proposes:

- an empty batch to advance time, when a timeout or timer is due, or a read has asked for the time;
- a time slice, which is a slot in which repeated timers may fire (``timer_slices``);
- an outbox batch, with object-to-object calls and their replies (``outbox_schedule``);
- an empty batch when its executor is stuck, so that followers can show that they are ahead (``leadership_transfer``);
- an empty first batch, if a synchronous archive can continue only from a snapshot (``archive_gate``);
- fault records, which quarantine objects whose code has crashed or hung (``quarantine_proposals``);
- the digests, comparisons and reports by which ``anti_entropy`` detects divergent replicas.

**Adopted** slots are those that a new leader has inherited from earlier leaders in phase 1. A **horizon** defers later
deadlines to later slots, so that a burst of them does not delay calls. An entry may be proposed any number of times, by
any leader. The executor executes it once (Rule R2).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from concoord_ray.config import Config
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.applied import (
    Applied,
    CallRaised,
    DeadlineBurst,
    ObjectEntries,
    SessionsOverQuota,
    SliceWanted,
)
from concoord_ray.protocol.batches import ENTROPY_BYTES, Batch
from concoord_ray.protocol.commands import Entry, encode_message
from concoord_ray.protocol.user_code_faults import FaultKind
from concoord_ray.roles.replication.anti_entropy import AntiEntropy
from concoord_ray.roles.replication.archive_gate import ArchiveGate
from concoord_ray.roles.replication.backlog_and_batch_sizes import Backlog
from concoord_ray.roles.replication.ensemble_clock import EnsembleClock
from concoord_ray.roles.replication.leadership_transfer import Stall
from concoord_ray.roles.replication.outbox_schedule import OutboxSchedule
from concoord_ray.roles.replication.quarantine_proposals import QuarantineProposer
from concoord_ray.roles.replication.reads import Reads
from concoord_ray.roles.replication.timer_slices import TimerSlices

#: The maximum number of calls that a batch lists as having raised.
_MAX_RAISED = 32
#: The slot and the time of the last stamp, before a leadership has stamped anything.
_UNSTAMPED = -1


class Batcher:
    """Proposes the batches of one replica while it leads.

    The role calls ``flush`` at once if ``should_flush_at_once``, else at the end of the event loop iteration if
    ``wants_flush``. All commands that have arrived by then share one batch, and all reads one confirmation round.
    """

    def __init__(
        self,
        replica: Replica,
        config: Config,
        *,
        backlog: Backlog,
        reads: Reads,
        clock: EnsembleClock,
        anti_entropy: AntiEntropy,
        fault_records: QuarantineProposer,
        stall: Stall,
        gate: ArchiveGate | None,
        entropy: Callable[[int], bytes],
        generation: int,
    ) -> None:
        """Connect the sources of batches (listed in the module docstring) to the leader of ``replica``."""
        #: Set at an orderly stop. States are then compared at once, so that they are checked before they are saved.
        self.is_stopping = False
        self.timer_slices = TimerSlices()
        self.outbox_schedule = OutboxSchedule()
        self._replica = replica
        self._config = config
        self._backlog = backlog
        self._reads = reads
        self._clock = clock
        self._anti_entropy = anti_entropy
        self._fault_records = fault_records  # Says which fault records are due.
        self._stall = stall  # Says whether the executor is stuck.
        self._gate = gate  # With synchronous archiving, it says when a slot would join the next upload.
        self._entropy = entropy  # Returns random bytes, which seed user code's randomness in a slot.
        self._min_token = generation  # Fencing tokens begin here, above those from before a recovery.

        # The executor's last results, which go into the next batch.
        self.last_token = 0  # The last fencing token issued.
        self._over_quota_sessions: tuple[int, ...] = ()  # They have too many unacknowledged replies.
        self._horizon_ns: int | None = None
        #: The slot and the object of each call that has raised in the slots from ``_raised_from_slot`` on.
        self._raised: dict[tuple[int, int], None] = {}
        self._raised_from_slot = 0

        #: The ensemble time of the next timeout or timer that needs no time slice, or None.
        self._next_deadline_ns: int | None = None
        #: The last slot that this leadership has stamped, and the time up to which that slot fires deadlines.
        self._stamped_slot = _UNSTAMPED
        self._fired_until_ns = _UNSTAMPED

    # When to propose.

    @property
    def pending_deadline_ns(self) -> int | None:
        """The ensemble time of the next timeout or timer. None if there is none, or a slot for it is proposed."""
        deadline_ns = self._next_deadline_ns
        slice_ns = self.timer_slices.due_ns
        if deadline_ns is None or deadline_ns <= self._fired_until_ns:
            return slice_ns
        return deadline_ns if slice_ns is None else min(deadline_ns, slice_ns)

    def wants_flush(self) -> bool:
        """Return whether ``flush`` has work: entries to propose, or reads that can advance."""
        if self._backlog.waiting and self._may_propose_commands():
            return True
        if self.outbox_schedule.pending and self._may_propose_outbox():
            return True
        if not self._reads.unanswered:
            return False
        return self._reads.can_advance() or self._reads_need_stamp()

    def should_flush_at_once(self) -> bool:
        """Return whether to call ``flush`` now, because waiting for the end of the loop iteration would gain nothing.

        Waiting helps only while a slot or confirmation round is in flight: when that completes, clients are answered
        and send further calls, which can then share a batch.
        """
        if self._backlog.waiting:
            return self._replica.leader.has_window(1)
        return self._reads.can_end_or_begin_round() if self._reads.unanswered else False

    def _may_propose(self) -> bool:
        """Return whether this replica leads, may have another slot in flight, and is not measuring its link."""
        return self._replica.leader.has_window(self._config.max_slots_in_flight) and not self._replica.is_pausing

    def _may_stamp(self) -> bool:
        """Return whether an ordinary slot may be proposed, as opposed to a fault record or a divergence report.

        A leader whose state diverges from the digests in the log must resolve that first (Rule R27).
        """
        if self._gate is not None and not self._gate.admits_slot:
            return False
        return self._may_propose() and not self._anti_entropy.differences

    def _may_propose_commands(self) -> bool:
        """Return whether another slot of commands may be proposed now. Four rules can delay it:

        - The slots in flight are limited in bytes. A large slot uses all the bandwidth, so none follows until it is
          decided.
        - A slot costs the members much more than a small call in it, so a busy leader accumulates calls until its last
          batch is executed. It does not if the acceptors are far away, since that would add a round trip to those
          calls.
        - A new leader first executes its adopted slots. Otherwise new calls could follow an adopted slot with a fault,
          and the fault record would have to assume that those calls may have been answered.
        - With synchronous archiving, the commands of one upload are proposed together.
        """
        replica = self._replica
        if self._gate is not None and len(self._backlog.waiting) < self._gate.expected_commands:
            return False
        if replica.progress.applied_slot < replica.leader.adopted_below:
            return False
        if replica.leader.are_acceptors_close and self._backlog.should_linger():
            return False
        return self._may_stamp() and self._backlog.has_window(replica.learner.next_slot)

    def _may_propose_outbox(self) -> bool:
        """Return whether the outbox batch may be proposed. While the log is full it waits, as commands do."""
        replica = self._replica
        is_due = self.outbox_schedule.is_due(replica.progress.applied_slot, replica.leader.next_slot)
        has_log_capacity = replica.learner.log_bytes < self._config.max_log_bytes
        return is_due and has_log_capacity and not replica.is_ending and self._may_propose_commands()

    def _reads_need_stamp(self) -> bool:
        """Return whether to propose an empty batch, because reads wait for a fresh timestamp in the log.

        Returns False while the log is full, so those reads then wait as commands do.
        """
        if not self._reads.awaiting_time:
            return False
        needed_slot = max(reading.since_slot for reading in self._reads.awaiting_time)
        has_log_capacity = self._replica.learner.log_bytes < self._config.max_log_bytes
        return needed_slot > self._stamped_slot and has_log_capacity and self._may_stamp()

    # Events.

    def begin_leading(self) -> None:
        """Discard the proposals of an earlier leadership of this replica, which may have been lost."""
        self._stamped_slot = self._fired_until_ns = _UNSTAMPED
        self.timer_slices.begin_leading()
        self.outbox_schedule.begin_leading()
        self._raised_from_slot = self._replica.progress.applied_slot

    def executed(self, applied: Applied) -> None:
        """Store the executor's results that go into the next batch, or that determine when it is proposed."""
        self._next_deadline_ns = applied.next_deadline_ns
        self.last_token = applied.last_token
        # The events below restate the horizon, the quotas, the outbox batch and the timers, so drop the previous ones.
        self._horizon_ns = None
        self._over_quota_sessions = ()
        if self.outbox_schedule.pending:  # Besides dropping the batch, this decides when the next may be proposed.
            self.outbox_schedule.on_executed(applied.next_slot, self._replica.leader.next_slot)
        if self.timer_slices.candidates:
            self.timer_slices.set_candidates((), applied.next_slot)
        for event in applied.events:
            match event:
                case CallRaised(fault):
                    self._raised[fault.slot, fault.objects[0]] = None
                case DeadlineBurst(horizon_ns):
                    self._horizon_ns = horizon_ns
                case SliceWanted(candidates, next_prompt_ns):  # Repeated timers are waiting for a time slice.
                    self.timer_slices.set_candidates(candidates, applied.next_slot)
                    self._next_deadline_ns = next_prompt_ns  # The next deadline that needs no slice.
                case ObjectEntries(entries):  # An outbox batch.
                    self.outbox_schedule.pending = entries
                case SessionsOverQuota(sessions):  # Their calls are refused until they acknowledge replies.
                    self._over_quota_sessions = sessions
        # A batch lists the calls that have raised in a range of slots, so that other executions can detect a call that
        # raises only for them (Rule R24). Restart the range if the list is too long, or no batch has been stamped.
        if len(self._raised) > _MAX_RAISED or self._stamped_slot == _UNSTAMPED:
            self._raised = {}
            self._raised_from_slot = applied.next_slot

    # Proposing.

    def flush(self, now_s: float, wall_ns: int) -> None:
        """Propose all that is due, in as few slots as the limits allow, and advance the pending reads."""
        leader = self._replica.leader
        if not leader.is_leading or self._replica.is_ending:  # An ending replica has stopped serving for good.
            return
        if self.timer_slices.candidates:  # Before the commands, which might otherwise use every free slot.
            self._propose_slice_if_due(now_s, wall_ns)
        if self.outbox_schedule.pending and self._may_propose_outbox():
            self._propose_stamped(self.outbox_schedule.take(leader.next_slot), now_s, wall_ns)
        while self._backlog.waiting and self._may_propose_commands():
            self._propose_stamped(self._backlog.take_batch(leader.next_slot), now_s, wall_ns)
        if self._next_deadline_ns is not None:
            is_due = self._fired_until_ns < self._next_deadline_ns <= self._clock.now_ns(now_s)  # Due, but unfired.
            if is_due and self._may_stamp():
                self._propose_stamped((), now_s, wall_ns)
        if self._stall.slot is not None and self._stall.needs_slot and self._may_stamp():
            self._propose_stamped((), now_s, wall_ns)
        if self._reads.unanswered:
            if self._reads_need_stamp():
                self._propose_stamped((), now_s, wall_ns)
            self._reads.advance(now_s)

    def propose_maintenance(self, now_s: float, wall_ns: int) -> None:
        """Propose the fault records and anti-entropy work that are due, even if the backlog or the log is full.

        Call it after ``ReplicaCore.tick``. No limit may delay this work, because calls can depend on it: an executor is
        blocked at a crash until the fault record is logged, and a leader with a divergent object serves no calls until
        the log reports that divergence. A comparison makes all replicas digest their states. During an orderly stop
        (``is_stopping``) it is due at once, so that the state is checked before it is saved. Once the replica is to
        propose the ensemble's last view (``is_ending``), only fault records are still proposed here.
        """
        if self._may_propose():
            self._propose_fault_records(now_s, wall_ns)
        if self._gate is not None and self._gate.needs_slot and self._may_propose():
            self._propose_stamped((), now_s, wall_ns)
        if self._may_propose() and not self._replica.is_ending:
            compare_at_ns = self._anti_entropy.digests.compare_at_ns
            may_compare = compare_at_ns is not None and (self.is_stopping or compare_at_ns <= self._clock.now_ns(now_s))
            if fields := self._anti_entropy.take_work(self._replica, now_s, may_compare=may_compare):
                self._propose_stamped((), now_s, wall_ns, **fields)

    def propose_overdue_digests(self, now_s: float) -> None:
        """Propose digests in a dedicated batch, if no batch of calls has come along to piggyback them on."""
        if self._anti_entropy.digests.are_overdue(now_s) and self._may_stamp():
            self.propose_digests(now_s)

    def propose_digests(self, now_s: float) -> None:
        """If this replica leads, propose the digests that are in no batch yet, for followers to check (Rule R25)."""
        anti_entropy = self._anti_entropy
        leader = self._replica.leader
        if self._replica.progress.applied_slot < leader.adopted_below:  # An adopted slot may already carry them.
            return
        while leader.may_propose and (digests := anti_entropy.digests.take(is_alone=True)):
            batch = Batch(stamp_ns=0, wall_ns=0, entries=(), digests=digests)
            leader.propose(encode_message(batch), now_s)

    def _propose_slice_if_due(self, now_s: float, wall_ns: int) -> None:
        due_ns = self.timer_slices.due_ns
        now_ns = self._clock.now_ns(now_s)
        if due_ns is not None and due_ns <= now_ns and self._may_stamp():
            self._propose_stamped((), now_s, wall_ns, self.timer_slices.take(self._replica.leader.next_slot, now_ns))

    def _propose_fault_records(self, now_s: float, wall_ns: int) -> None:
        due = self._fault_records.take_due(now_s)
        # Mere divergence of a state is reported, not quarantined. This leader's state then becomes authoritative.
        self._anti_entropy.queue_divergences(fault for fault in due if fault.kind is FaultKind.STATE)
        if quarantines := tuple(fault for fault in due if fault.kind is not FaultKind.STATE):
            self._propose_stamped((), now_s, wall_ns, fault_records=quarantines)

    def _propose_stamped(
        self, entries: tuple[Entry, ...], now_s: float, wall_ns: int, time_slice: tuple[int, ...] = (), **fields: Any
    ) -> None:
        """Propose ``entries`` in a batch stamped with the current time. ``fields`` are further ``Batch`` fields.

        The leader's clocks and entropy make execution deterministic. The batch also piggybacks the leader's latest
        results (fencing token, calls that raised, digests), against which followers and replays are checked.
        """
        leader = self._replica.leader
        applied_slot = self._replica.progress.applied_slot
        stamp_ns = self._clock.now_ns(now_s)
        horizon_ns = self._horizon_ns
        digests = self._anti_entropy.digests
        # An adopted slot may already carry the buffered digests, so propose none until those slots are executed.
        has_digests = digests.unchecked and applied_slot >= leader.adopted_below
        batch = Batch(
            stamp_ns=stamp_ns,
            wall_ns=wall_ns,
            entries=entries,
            crowded=self._over_quota_sessions,  # The wire name for sessions whose calls all replicas must refuse.
            applied_below=applied_slot,
            last_token=max(self.last_token, self._min_token),
            checked_slots=applied_slot - self._raised_from_slot,  # The number of slots that ``raised`` covers.
            raised=tuple(self._raised),
            entropy=self._entropy(ENTROPY_BYTES),
            digests=digests.take() if has_digests else (),
            horizon_ns=horizon_ns,
            time_slice=time_slice,
            **fields,
        )
        self._raised_from_slot = applied_slot
        self._raised.clear()
        self._fired_until_ns = stamp_ns if horizon_ns is None else min(stamp_ns, horizon_ns)
        self._stamped_slot = leader.propose(encode_message(batch), now_s)
