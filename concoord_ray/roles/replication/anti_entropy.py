"""Anti-entropy: detect objects that diverge between replicas, and report them in the log (Rules R25 to R27).

1. The leader logs digests of its replies, and of its objects' states at **comparison** slots (``unlogged_digests``).
   Every executor checks its local digests against them (``tables.divergence_checks``).
2. A divergent follower continues to execute, and notifies the leader repeatedly until the log has the outcome.
3. If only an object's reply has diverged, the leader has all replicas checksum the object's full state
   (``checksum_schedule``). If the state has diverged, the leader logs a **report** of the object.
4. The follower then restores the leader's snapshot (``state_replacement``).

A divergence (a "difference" in messages) is described by a ``FaultRecord``. This module does no I/O.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from itertools import islice
from typing import Any, cast

from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.paxos.messages import Send
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.applied import Applied, NoticesChanged, ObjectDiverged, ReplyDiverged, SystemStateDiverged
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.executor_results import Differences, Divergence
from concoord_ray.protocol.user_code_faults import BEFORE_ENTRIES, FaultKind, FaultRecord, may_follow_from_divergence
from concoord_ray.roles.replication.checksum_schedule import ChecksumSchedule
from concoord_ray.roles.replication.unlogged_digests import UnloggedDigests

logger = logging.getLogger(__name__)

#: The maximum number of divergent states in a batch or a follower's message, and of divergent replies in a message.
_MAX_REPORTED = 1000
_DIVERGENT_VARIABLE_WARNING = (
    "%s has differed between executions, or a @readonly method changes it. The leader's value counts, but each "
    "difference costs a snapshot of the whole ensemble, and a failover before that may change the value. Keep it in an "
    "attribute of self, and not in a class attribute, a global or a cache."
)


class AntiEntropy:
    """One replica's digests and known divergences.

    The supervisor feeds it the executor's results, and the ``Batcher`` asks it what to propose.
    """

    def __init__(self, config: Config) -> None:
        """Begin with no divergence known. Every replica has this state; only the leader proposes from it."""
        self.digests = UnloggedDigests(config)
        #: A record for each object whose state diverges and is not reported yet. Until then, no reads are executed.
        self.differences: tuple[FaultRecord, ...] = ()
        #: The warnings about divergent objects that users see in the ensemble's status.
        self.notices: tuple[Divergence, ...] = ()
        #: The last slot that this leadership has proposed for a comparison.
        self._comparing_slot = -1
        #: The divergences not yet logged, by object id and kind. A leader proposes them; a follower sends them to it.
        self._unlogged: dict[tuple[int, FaultKind], FaultRecord] = {}
        self._checksums = ChecksumSchedule()
        #: The objects whose local replies differed from the leader's, until the log schedules their full checksum.
        self._divergent_replies: dict[int, None] = {}
        self._report_interval_s = config.heartbeat_interval_s / 2
        self._report_at_s = 0.0  # The earliest time to notify the leader again.
        #: The variables (globals, class attributes, caches) that this process has already warned about.
        self._warned_of: set[str] = set()

    @property
    def has_work(self) -> bool:
        """Whether there is something to report or to propose, now or later."""
        has_digests = bool(self.digests.unchecked) or self.digests.compare_at_ns is not None
        has_reports = bool(self.differences or self._divergent_replies or self._unlogged)
        return has_digests or has_reports or self._checksums.has_work

    def checked_slot(self, applied_slot: int) -> int:
        """Return the first slot after which the local state is not yet known to match the leader's."""
        return min([applied_slot, *self.digests.unverified_slots(), *(fault.slot for fault in self.differences)])

    # Events.

    def decided(self, batch: Batch) -> None:
        """Inspect the next decided batch, before it is executed."""
        if (
            self._divergent_replies
        ):  # The batch checksums or reports these objects, so stop notifying the leader of them.
            for object_id in (*batch.checksums, *(fault.objects[0] for fault in batch.differences)):
                self._divergent_replies.pop(object_id, None)

    def restored(self) -> None:
        """Discard what is known about the executor's state, because a snapshot replaces that state."""
        self.digests.restored()
        self.differences = ()

    def rolled_back(self) -> None:
        """Record that the executor has rolled back. It will report the earlier state's divergences again."""
        self.differences = ()

    def record_divergences(self, differences: tuple[FaultRecord, ...], rollback_slot: int) -> None:
        """Store the executor's divergences. Move any from before ``rollback_slot`` to it, so they can be undone."""
        undoable = tuple(
            fault if fault.slot >= rollback_slot else replace(fault, slot=rollback_slot, entry=BEFORE_ENTRIES)
            for fault in differences
        )
        # Keep the old instances of equal records, since ``QuarantineProposer`` treats a new instance as a new fault.
        if undoable != self.differences:
            self.differences = undoable

    def executed(self, applied: Applied, replica: Replica, now_s: float) -> None:
        """Record the digests and divergences in the executor's results, and notify the leader of divergences."""
        self.digests.executed(applied, now_s)
        has_divergent_reply = False
        for event in applied.events:
            match event:
                case ObjectDiverged(new_details=FaultRecord() as fault):  # It names what the logged report did not.
                    self.queue_divergences([fault])
                case NoticesChanged(notices):  # The status warnings about divergent objects.
                    self._update_notices(notices, replica)
                case SystemStateDiverged(variables=variables):  # Globals, class attributes or caches differ.
                    self._warn_of(variables)
                case ReplyDiverged(object_id):
                    self._divergent_replies[object_id] = None
                    has_divergent_reply = True
        # The next tick would notify it too, but the sooner a divergence is logged, the fewer calls build on it.
        if (self.differences or has_divergent_reply) and now_s >= self._report_at_s:
            self._report(replica, None, now_s)

    def tick(self, replica: Replica, fault: FaultRecord | None, now_s: float) -> None:
        """Repeat the message to the leader, which may be lost. ``fault`` is the one blocking the executor, if any."""
        if not replica.is_leader:  # Only a leader schedules checksums, and followers will notify the next leader.
            self._checksums.clear()
        self._checksums.on_executed(replica.progress.applied_slot, now_s)
        if (self.differences or self._divergent_replies or self._unlogged or fault) and now_s >= self._report_at_s:
            self._report(replica, fault, now_s)

    def begin_leading(self, now_s: float) -> None:
        """Arrange to propose the digests that may be missing from the log."""
        self.digests.begin_leading(now_s)
        self._comparing_slot = -1

    def receive(self, report: Differences, replica: Replica) -> None:
        """Queue the checksums and log reports that a follower asks for, if this replica leads with a trusted state.

        A new leader first executes its adopted slots: after a restart, all replicas may fail identically in the replay
        (because of a broken library, say), which is not a divergence.
        """
        adopted_below = replica.leader.adopted_below
        if not replica.is_leader or self.differences or replica.progress.applied_slot < adopted_below:
            return
        self._checksums.add(report.replies, report.slot)
        self.queue_divergences(report.faults)

    def queue_divergences(self, faults: Iterable[FaultRecord]) -> None:
        """Queue divergences to be reported in the log. Duplicate reports are harmless."""
        for fault in faults:
            self._unlogged.setdefault((fault.objects[0], fault.kind), fault)

    def _take_unlogged(self) -> tuple[FaultRecord, ...]:
        keys = list(islice(self._unlogged, _MAX_REPORTED))
        return tuple(map(self._unlogged.pop, keys))

    def take_work(self, replica: Replica, now_s: float, *, may_compare: bool) -> dict[str, Any]:
        """Return the anti-entropy fields of a ``Batch`` for the leader's next slot, or an empty dict if none are due.

        Reports of divergences come first. Otherwise the batch may ask all replicas for one object's full checksum and,
        if ``may_compare`` says that it is time, for a comparison. One comparison is in flight at a time.
        """
        slot = replica.leader.next_slot
        applied_slot = replica.progress.applied_slot
        if differences := self._take_unlogged():
            self._checksums.discard(fault.objects[0] for fault in differences)  # A report makes a checksum needless.
            return {"differences": differences}
        fields: dict[str, Any] = {}
        if self.differences:  # This leader's state is in doubt, so followers must not be compared against it.
            return fields
        if checksum_ids := self._checksums.take(slot, now_s):
            fields["checksums"] = checksum_ids
        is_last_comparison_done = self._comparing_slot < applied_slot
        if may_compare and is_last_comparison_done:
            self._comparing_slot = slot
            fields["compares"] = True
        return fields

    def _report(self, replica: Replica, stopping_fault: FaultRecord | None, now_s: float) -> None:
        """Notify the leader of the objects whose local states or replies diverge, so that it reports or checksums them.

        ``stopping_fault`` is the failure of user code that blocks the executor, if any. It is included if it is an
        exception that only this replica has raised, since a divergent state may have caused that (Rule R24).
        """
        # A state with calls that the log has since skipped is wrong: even deterministic objects diverge (Rule R23).
        if replica.progress.contradicts_log:
            return
        faults = list(self.differences[:_MAX_REPORTED])
        if stopping_fault is not None and may_follow_from_divergence(stopping_fault):
            faults.append(stopping_fault)
        if not replica.is_leader:  # Sent only once. If the message is lost, the next divergence queues them again.
            faults += self._take_unlogged()
        replies = tuple(islice(self._divergent_replies, _MAX_REPORTED))
        if not (faults or replies):
            return
        self._report_at_s = now_s + self._report_interval_s
        applied_slot = replica.progress.applied_slot
        if replica.is_leader:  # The leader's own divergent states are handled in ``quarantine_proposals``.
            self._checksums.add(replies, applied_slot)
        elif replica.election.leader is not None:
            report = Differences(applied_slot, tuple(faults), replies)
            replica.outputs.send.append(Send((replica.election.leader,), cast("Any", report)))

    def _update_notices(self, notices: tuple[Divergence, ...], replica: Replica) -> None:
        """Store the warnings for the status. The leader also logs the new warnings."""
        known = {notice.text for notice in self.notices}
        for notice in notices:
            if replica.is_leader and notice.text not in known:
                logger.warning("%s", notice.text)
        self.notices = notices

    def _warn_of(self, variables: Iterable[str]) -> None:
        for name in variables:
            if name not in self._warned_of:
                self._warned_of.add(name)
                logger.warning(_DIVERGENT_VARIABLE_WARNING, name)
