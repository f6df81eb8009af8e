"""Find out where a replica's objects differ from the leader's, and have the log report it (Rules R25 to R27).

1. The leader logs digests of its replies and states (``unlogged_digests``), and every executor checks its own
   against them (``tables.divergence_checks``).
2. A follower that differs goes on executing, and tells the leader, again and again until the log has dealt with it.
3. The leader has an object examined if only its answer has differed (``examinations``). If its state has, the leader
   reports the object in the log.
4. The follower then takes the leader's snapshot (``state_replacement``).

This module does no I/O.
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
from concoord_ray.protocol.applied import Applied, NotesChanged, ObjectDiffered, ReplyDiffered, RestDiffered
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.executor_results import Differences, Divergence
from concoord_ray.protocol.user_code_faults import BEFORE_ENTRIES, FaultKind, FaultRecord, may_follow_from_difference
from concoord_ray.roles.replication.examinations import Examinations
from concoord_ray.roles.replication.unlogged_digests import UnloggedDigests

logger = logging.getLogger(__name__)

#: A follower's message, or a batch, has at most this many differences. The message names as many other replies.
_MOST_REPORTED = 1000
_OTHER_VARIABLES = (
    "%s has differed between executions, or a @readonly method changes it. The leader's value counts, but each "
    "difference costs a snapshot of the whole ensemble, and a failover before that may change the value. Keep it in an "
    "attribute of self, and not in a class attribute, a global or a cache."
)


class AntiEntropy:
    """Owns all that one replica knows of digests and differences.

    The supervisor tells it what the executor has done, and the ``Batcher`` asks it what to propose.
    """

    def __init__(self, config: Config) -> None:
        self.digests = UnloggedDigests(config)
        #: The executor's ``Applied.differences``. It goes on with slots meanwhile, but not with reads.
        self.differences: tuple[FaultRecord, ...] = ()
        #: The warnings for the status.
        self.notes: tuple[Divergence, ...] = ()
        #: The last slot that this leadership has proposed for a comparison.
        self._comparing_slot = -1
        #: The differences that the log lacks, by object id and kind. A leader proposes them, and a follower sends them.
        self._unlogged: dict[tuple[int, FaultKind], FaultRecord] = {}
        self._examinations = Examinations()
        #: The objects that have answered otherwise here than on the leader, until the log has them examined.
        self._other_replies: dict[int, None] = {}
        self._report_interval_s = config.heartbeat_interval_s / 2
        self._report_at_s = 0.0
        #: The variables that the log of this process has warned of.
        self._warned_of: set[str] = set()

    @property
    def has_work(self) -> bool:
        """Whether there is something to report or to propose, now or later."""
        has_digests = bool(self.digests.unchecked) or self.digests.compare_at_ns is not None
        has_reports = bool(self.differences or self._other_replies or self._unlogged)
        return has_digests or has_reports or self._examinations.has_work

    def checked_slot(self, applied_slot: int) -> int:
        """Return the slot below which all are known to have left the leader's state."""
        return min([applied_slot, *self.digests.open_slots(), *(fault.slot for fault in self.differences)])

    # Events.

    def decided(self, batch: Batch) -> None:
        """Read the next decided batch, before it is executed."""
        if self._other_replies:  # The log has dealt with these objects, so they need no more reports.
            for object_id in (*batch.examines, *(fault.objects[0] for fault in batch.differences)):
                self._other_replies.pop(object_id, None)

    def restored(self) -> None:
        """Forget what is known of the executor's state, which a snapshot replaces."""
        self.digests.restored()
        self.differences = ()

    def rolled_back(self) -> None:
        """Record that the executor is back at an earlier state. It reports that state's differences anew."""
        self.differences = ()

    def note_differences(self, differences: tuple[FaultRecord, ...], rollback_slot: int) -> None:
        """Keep the executor's differences. One from before the rollback point is moved there, to be undone."""
        undoable = tuple(
            fault if fault.slot >= rollback_slot else replace(fault, slot=rollback_slot, entry=BEFORE_ENTRIES)
            for fault in differences
        )
        # Equal records keep their old instances, since ``QuarantineProposer`` takes another instance for a new fault.
        if undoable != self.differences:
            self.differences = undoable

    def executed(self, applied: Applied, replica: Replica, now_s: float) -> None:
        """Handle the executor's results, and report what has differed."""
        self.digests.executed(applied, now_s)
        has_other_reply = False
        for event in applied.events:
            match event:
                case ObjectDiffered(news=FaultRecord() as news):
                    self.log_differences([news])
                case NotesChanged(notes):
                    self._update_notes(notes, replica)
                case RestDiffered(variables=variables):
                    self._warn_of(variables)
                case ReplyDiffered(object_id):
                    self._other_replies[object_id] = None
                    has_other_reply = True
        # The next tick would report too. But the sooner the log has a difference, the fewer calls build on it.
        if (self.differences or has_other_reply) and now_s >= self._report_at_s:
            self._report(replica, None, now_s)

    def tick(self, replica: Replica, fault: FaultRecord | None, now_s: float) -> None:
        """Repeat the report, which may be lost. ``fault`` is the one at which the executor waits, if any."""
        if not replica.is_leader:  # Only a leader can have objects examined, and followers report to the next one.
            self._examinations.clear()
        self._examinations.note_executed(replica.progress.applied_slot, now_s)
        if (self.differences or self._other_replies or self._unlogged or fault) and now_s >= self._report_at_s:
            self._report(replica, fault, now_s)

    def begin_leading(self, now_s: float) -> None:
        """Have the digests proposed that the log may lack."""
        self.digests.begin_leading(now_s)
        self._comparing_slot = -1

    def receive(self, report: Differences, replica: Replica) -> None:
        """Handle a follower's report, if this replica leads and its own state is known to be good.

        After a restart all replicas may fail alike in the replay, as for a broken library. That is no difference.
        """
        adopted_below = replica.leader.adopted_below
        if not replica.is_leader or self.differences or replica.progress.applied_slot < adopted_below:
            return
        self._examinations.add(report.replies, report.slot)
        self.log_differences(report.faults)

    def log_differences(self, faults: Iterable[FaultRecord]) -> None:
        """Queue differences for the log. It does no harm if one gets there twice."""
        for fault in faults:
            self._unlogged.setdefault((fault.objects[0], fault.kind), fault)

    def _take_unlogged(self) -> tuple[FaultRecord, ...]:
        keys = list(islice(self._unlogged, _MOST_REPORTED))
        return tuple(map(self._unlogged.pop, keys))

    def take_work(self, replica: Replica, now_s: float, *, may_compare: bool) -> dict[str, Any]:
        """Return the fields of a batch that compares, examines or reports in the leader's next slot; or none.

        ``may_compare`` says that the time for a comparison has come.
        """
        slot = replica.leader.next_slot
        applied_slot = replica.progress.applied_slot
        if differences := self._take_unlogged():
            self._examinations.forget(fault.objects[0] for fault in differences)
            return {"differences": differences}
        fields: dict[str, Any] = {}
        if self.differences:  # This leader's own state is in doubt, so it is no measure for the others'.
            return fields
        if examines := self._examinations.take(slot, now_s):
            fields["examines"] = examines
        is_last_comparison_done = self._comparing_slot < applied_slot
        if may_compare and is_last_comparison_done:
            self._comparing_slot = slot
            fields["compares"] = True
        return fields

    def _report(self, replica: Replica, stopping_fault: FaultRecord | None, now_s: float) -> None:
        """Tell the leader which objects have other states here than the log says, and which have replied otherwise."""
        if replica.progress.contradicts_log:  # Then even a deterministic object differs here (Rule R23).
            return
        faults = list(self.differences[:_MOST_REPORTED])
        if stopping_fault is not None and may_follow_from_difference(stopping_fault):
            faults.append(stopping_fault)
        if not replica.is_leader:  # These are sent only once. If the message is lost, the next difference brings them.
            faults += self._take_unlogged()
        replies = tuple(islice(self._other_replies, _MOST_REPORTED))
        if not (faults or replies):
            return
        self._report_at_s = now_s + self._report_interval_s
        applied_slot = replica.progress.applied_slot
        if replica.is_leader:  # Its own states are for ``QuarantineProposer`` to judge.
            self._examinations.add(replies, applied_slot)
        elif replica.election.leader is not None:
            report = Differences(applied_slot, tuple(faults), replies)
            replica.outputs.send.append(Send((replica.election.leader,), cast("Any", report)))

    def _update_notes(self, notes: tuple[Divergence, ...], replica: Replica) -> None:
        """Keep the warnings for the status. The leader also logs those that are new."""
        known = {note.text for note in self.notes}
        for note in notes:
            if replica.is_leader and note.text not in known:
                logger.warning("%s", note.text)
        self.notes = notes

    def _warn_of(self, variables: Iterable[str]) -> None:
        for name in variables:
            if name not in self._warned_of:
                self._warned_of.add(name)
                logger.warning(_OTHER_VARIABLES, name)
