"""Decide when a replica replaces its state with a peer's snapshot, and whether it may serve its own state to peers.

A **fault record** is a log entry that makes all replicas skip a call that crashed or hung, and quarantine its object. A
replica requests a snapshot (``snapshot_transfer``) for one of five reasons:

- It **is behind**: it needs slots that all logs have dropped. Its log then continues from the snapshot. In the other
  cases it keeps its log, and re-executes the slots after the snapshot.
- It **contradicts the log** (Rule R23): it has executed calls that a fault record skips, or a fault record has chosen
  another replica's state. Its state is wrong then, so it does not lead, and does not send or save its state.
- It **is stopped**: its executor is blocked at a fault, which a peer may not have hit.
- It **diverges from the leader**, in an object that the log has reported, or in its variables, sessions, tokens or time
  (Rule R26). Neither state is wrong, and the leader's is authoritative only because it leads. So only the leader's
  snapshot repairs the divergence, and ``repair_backoff`` limits how often.
- It **lags** so far that a snapshot is faster than the log (``catching_up``).
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any, Union

from concoord_ray.config import Config
from concoord_ray.paxos.log import NEVER
from concoord_ray.paxos.messages import Member, Send, SnapshotChunk, SnapshotComing, SnapshotPull, following_view
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.snapshots import header as snapshot_header
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.roles.replication.catching_up import Lag
from concoord_ray.roles.replication.dry_run_snapshots import DryRunSchedule
from concoord_ray.roles.replication.quarantine_proposals import QuarantineProposer
from concoord_ray.roles.replication.repair_backoff import RepairBackoff
from concoord_ray.roles.replication.snapshot_transfer import Snapshot, SnapshotSink, SnapshotSource, make_refusal

logger = logging.getLogger(__name__)

#: A replica that contradicts the log tries to lead only when there has been no leader for this many election timeouts.
_LEADERLESS_ELECTIONS = 3
#: The maximum number of fault records from one failed snapshot. The next snapshot follows at once, and finds the rest.
_MAX_FAULT_RECORDS = 256

StateMessage = Union[SnapshotPull, SnapshotChunk, SnapshotComing, FaultRecord]


class StateReplacement:
    """Fetches a peer's snapshot when this replica needs one, and serves this replica's snapshots to peers.

    It does no I/O: its messages go to the replica's outputs, and the role takes and restores the snapshots.
    """

    def __init__(self, replica: Replica, config: Config) -> None:
        """Create the parts that detect the five reasons for a snapshot, and the two ends of its transfer."""
        #: A snapshot that the executor has to restore before any further slot. ``roles.replica`` takes it from here.
        self.to_restore: ChunkedBytes | None = None
        self.fault_records = QuarantineProposer(replica, config)  # Knows the fault that blocks the executor.
        self.lag = Lag(replica, config)
        #: Schedules dry-run snapshots, which test that the state can be pickled, and records the last failure.
        self.dry_runs = DryRunSchedule()
        self._replica = replica
        self._config = config
        self._source = SnapshotSource()  # Serves this replica's snapshots to peers.
        self._sink = SnapshotSink(config)  # Pulls a peer's snapshot.
        #: While this replica contradicts the log: the lowest ``Snapshot.slot`` that repairs its state (else 0), and the
        #: time since which it has known no leader.
        self._consistent_from = 0
        self._leaderless_since_s = 0.0
        #: While this follower diverges from the leader: the lowest ``Snapshot.slot`` that repairs its state; else 0.
        self.leaders_state_from = 0
        self.repairs = RepairBackoff()

    @property
    def contradicts_log(self) -> bool:
        """Whether this replica's state is wrong, because it contradicts a fault record in the log."""
        return self._consistent_from > 0

    @property
    def differs_from_leader(self) -> bool:
        """Whether this follower has to restore the leader's state."""
        return self.leaders_state_from > 0 and not self._replica.is_leader

    @property
    def has_work(self) -> bool:
        """Whether this replica has to take a snapshot for a peer, or to fetch one because its state is wrong."""
        return self._source.is_wanted or self.contradicts_log

    @property
    def wants_snapshot(self) -> bool:
        """Whether a peer waits for a snapshot of this replica's state."""
        return self._source.is_wanted and not self.contradicts_log

    @property
    def wants_dry_run(self) -> bool:
        """Whether to take a snapshot only to check that the state can be pickled."""
        return self.dry_runs.is_wanted and not self.contradicts_log

    # Events.

    def receive(self, source: Member, message: StateMessage, now_s: float) -> None:
        """Handle a peer's snapshot transfer message, or a follower's report of a fault in taking a snapshot."""
        if isinstance(message, SnapshotPull):
            self._send_all([(source, self._answer_pull(source, message, now_s))])
        elif isinstance(message, SnapshotComing):  # The peer is still taking the snapshot.
            self._sink.extend_timeout(source, now_s)
        elif isinstance(message, SnapshotChunk):
            snapshot, pulls = self._sink.receive(source, message, self._useful_above(), now_s)
            self._send_all(pulls)
            if snapshot is not None:
                self.restore_if_useful(snapshot.data, now_s)
        elif message.kind is FaultKind.CACHE:  # A ``functools`` cache on the follower holds an unpicklable result.
            self.fault_records.report(message)  # The record only evicts that result, so it needs no confirmation.
        else:  # A follower's snapshot has failed, maybe only on its node. Try to reproduce the failure here.
            self.dry_runs.request()

    def on_fault_records(
        self, fault_records: Sequence[FaultRecord], next_slot: int, *, is_late: bool, now_s: float
    ) -> None:
        """Handle executed fault records. If they invalidate the local state, step down until a snapshot repairs it.

        ``is_late`` says that this replica had already executed calls that one of the records skips.
        """
        replica = self._replica
        self.dry_runs.retry()  # The object that made snapshots fail may be quarantined now.
        chooses_other_state = any(record.source not in (None, replica.me) for record in fault_records)
        if is_late or chooses_other_state:
            self._consistent_from = next_slot  # This sets ``contradicts_log``, until a snapshot from this slot on.
            self._leaderless_since_s = now_s
            self._source.drop()  # The snapshot that it is sending may have the wrong state too.
            # Set these now, not at the next ``tick``, or the wrong state would be reported as a divergence meanwhile.
            replica.progress.contradicts_log = True
            replica.election.is_barred = True
            if replica.is_leader or replica.leader.is_scouting:  # Its answers may be wrong, so stop any campaign too.
                replica.abdicate(now_s)

    def on_divergence(self, slot: int, *, is_first: bool = False) -> None:
        """Record a divergence from the leader after ``slot``. ``is_first`` is as in ``ObjectDiverged``."""
        if is_first:
            self.repairs.reset()
        if not self.leaders_state_from:  # A later slot would restart the transfer in progress.
            self.leaders_state_from = slot + 1

    def tick(self, now_s: float) -> None:
        """Request missing chunks, drop a snapshot that nobody pulls, and decide whether this replica may lead."""
        replica = self._replica
        # Consensus knows nothing of states. It needs these flags to prefer a healthy replica as the next leader.
        replica.progress.contradicts_log = self.contradicts_log
        replica.progress.has_diverged = self.differs_from_leader
        self._source.tick(now_s)
        self.dry_runs.tick(replica, now_s)
        self.fault_records.tick(now_s)
        if replica.is_leader:
            self.leaders_state_from = 0  # The leader's state is authoritative, so cancel any repair.
            self.repairs.end(now_s)
            # A peer has executed the slot that blocks this leader, so let it lead and avoid a quarantine (Rule R21).
            if self.fault_records.has_peer_passed_fault():
                replica.abdicate(now_s)
        if self.contradicts_log:
            self._lead_if_alone(now_s)
        self._pull_if_needed(now_s)

    def _lead_if_alone(self, now_s: float) -> None:
        """Let this replica lead although its state contradicts a fault record, if there has been no leader for a while.

        Its state then becomes the ensemble's, through a fault record that makes all other replicas restore it. All
        replicas with a correct state may be lost, and waiting for them would stop every other object too.
        """
        replica = self._replica
        if replica.is_leader:  # The ``elif`` at the end has let it campaign at an earlier tick, and it has won.
            logger.critical("%s leads with its own state of quarantined objects: no other replica has led", replica.me)
            self._consistent_from = 0  # This clears ``contradicts_log``.
            self.fault_records.report(FaultRecord(objects=(), method="", cause="", source=replica.me))
        elif replica.election.leader is not None:  # That leader's snapshot will repair this replica.
            self._leaderless_since_s = now_s
            replica.election.is_barred = True
        elif now_s - self._leaderless_since_s >= _LEADERLESS_ELECTIONS * self._config.election_timeout_s:
            # A replica with a good state would have won an election by now.
            replica.election.is_barred = False

    # This replica's snapshots.

    def publish_snapshot(self, snapshot: Snapshot, now_s: float) -> None:
        """Serve a new snapshot of this replica's state to all peers that wait for one."""
        if not self.contradicts_log:  # The contradiction may have been found while the snapshot was being taken.
            self._send_all(self._source.publish(snapshot, now_s))
            self.dry_runs.succeeded(snapshot, now_s)
            self.lag.state_bytes = len(snapshot.data)

    def snapshot_failed(self, failure: str, faults: Sequence[FaultRecord], now_s: float) -> None:
        """Record that a snapshot has failed, and arrange to quarantine the unpicklable objects that ``faults`` name.

        A follower only reports a fault to the leader, which then tries to take a snapshot itself, because the cause may
        be local to the follower's node.
        """
        replica = self._replica
        self.dry_runs.failed(failure, replica.progress.applied_slot, now_s)
        self._send_all(self._source.refuse_waiting())  # Peers that wait for the snapshot can then ask another replica.
        if replica.is_leader:
            for fault in faults[:_MAX_FAULT_RECORDS]:  # The next snapshot finds the remainder.
                self.fault_records.report(fault)
        elif faults and replica.election.leader is not None:
            self._send_all([(replica.election.leader, faults[0])])  # One suffices to make the leader try.

    def _answer_pull(self, receiver: Member, pull: SnapshotPull, now_s: float) -> SnapshotChunk | SnapshotComing:
        """Answer a peer's request for a snapshot chunk. Refuse unless this replica has, or soon will, that state."""
        if self.contradicts_log:  # The receiver would inherit the wrong state.
            return make_refusal(pull.above)
        replica = self._replica
        # A replica that lags, or is stopped at a fault, will not reach the end of its log soon. The receiver should try
        # another peer instead of waiting.
        is_lagging = replica.progress.is_lagging and not replica.is_leader
        reachable_slot = replica.progress.applied_slot if is_lagging else replica.learner.next_slot
        next_slot = min(reachable_slot, replica.progress.stopped_slot)
        return self._source.answer(receiver, pull, replica.learner.first_slot, next_slot, now_s)

    # Other replicas' snapshots.

    def restore_if_useful(self, snapshot: bytes | ChunkedBytes, now_s: float) -> None:
        """Align the log with a snapshot and queue the snapshot for the executor, unless the local state is better.

        A snapshot within the local log is accepted only if the local state is wrong, blocked, divergent or lagging.
        """
        replica = self._replica
        header = snapshot_header(snapshot)
        view = following_view(header.extra) or replica.view  # The snapshot's last slot may have changed the view.
        only_lags = self._only_lags()
        may_go_back = self.contradicts_log or self._stopped_slot() is not None or self.differs_from_leader or only_lags
        self.lag.record_snapshot()  # Stop asking to skip ahead, even if this snapshot is rejected below.
        if only_lags and header.gaps:  # It omits unpicklable data, which replaying the log would still produce.
            return
        # If the snapshot is beyond the log, the log continues from it. Otherwise the slots after it are executed again.
        is_accepted = replica.install(view, header.next_slot, now_s)
        if not is_accepted and may_go_back:
            is_accepted = replica.redeliver_from(header.next_slot)
        if not is_accepted:
            return
        if only_lags:
            # A replica does not campaign while its log begins after its applied slot. So this keeps it from leading
            # before it has restored the snapshot.
            replica.learner.truncate(header.next_slot)
        self._begin_restore(Snapshot(header.next_slot, ChunkedBytes.of(snapshot)), now_s)

    def _begin_restore(self, snapshot: Snapshot, now_s: float) -> None:
        """Queue a snapshot for the executor, and clear the faults and divergences of the state that it replaces."""
        self.to_restore = snapshot.data
        self.dry_runs.succeeded(snapshot, now_s)
        self.leaders_state_from = self._consistent_from = 0
        self.fault_records.stopped_at(None, now_s)
        self._replica.election.is_barred = False

    def _pull_if_needed(self, now_s: float) -> None:
        """If this replica needs a snapshot, choose the peers to fetch it from and drive the transfer; else stop it."""
        replica = self._replica
        leader = replica.election.leader
        # A fault record or divergence report normally arrives within an election timeout, so wait that long for it.
        has_waited = now_s - self.fault_records.fault_at_s >= self._config.election_timeout_s
        is_stopped = self._stopped_slot() is not None and has_waited
        if replica.is_behind or self.contradicts_log or is_stopped or self._only_lags():
            sources = sorted(replica.peers, key=lambda peer: (peer == leader, peer.index))  # The leader has other work.
        elif self.differs_from_leader and leader is not None and self.repairs.begin_if_due(now_s):
            sources = [peer for peer in replica.peers if peer == leader]  # Another follower may have diverged too.
        else:
            self._sink.stop()
            return
        self._send_all(self._sink.tick(self._useful_above(), tuple(sources), now_s))

    def _useful_above(self) -> int:
        """Return the slot that a snapshot must be beyond to be useful to this replica.

        If this replica's state is wrong, the snapshot may be older than that state. But it must cover the slots that
        went wrong, which would otherwise go wrong here again.
        """
        if self.contradicts_log:
            return self._consistent_from - 1
        if (stopped_slot := self._stopped_slot()) is not None:
            return stopped_slot
        if not self._replica.is_behind:
            if self.lag.skip_above is not None:  # It lags, and wants to skip ahead.
                return self.lag.skip_above
            if self.leaders_state_from:  # It diverges: the snapshot must be from after the divergence.
                return self.leaders_state_from - 1
        return self._replica.learner.next_slot  # It is behind: any snapshot beyond its log helps.

    def _stopped_slot(self) -> int | None:
        """Return the slot that this follower cannot execute, if any."""
        slot = self._replica.progress.stopped_slot
        return None if slot == NEVER or self._replica.is_leader else slot

    def _only_lags(self) -> bool:
        """Return whether this replica wants a snapshot only because that is faster than executing the log."""
        needs_snapshot = self._replica.is_behind or self.contradicts_log or self._stopped_slot() is not None
        return self.lag.skip_above is not None and not needs_snapshot

    def _send_all(self, messages: Sequence[tuple[Member, Any]]) -> None:
        self._replica.outputs.send.extend(Send((to,), message) for to, message in messages)
