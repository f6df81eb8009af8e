"""Have a replica's executor take a snapshot when any consumer needs one, and share it among all consumers.

The consumers are the disk (``snapshot_store``), the archive (``archiver``), lagging peers (the core), a rollback
without a standby (``rollback_point``), and callers of ``ReplicaRole.snapshot``, such as a backup. In addition, a
periodic **dry run** checks that the state can still be pickled. It is not written to the disk.

A snapshot's ``faults`` name objects that could not be pickled; a **fault record** in the log then quarantines them. A
state is **in doubt** if it has diverged from the leader's and the log has not reported that yet. A **repair** replaces
a divergent state with the leader's.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from concoord_ray.errors import ConcoordError
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.roles.persistence.archiver import Archiver
from concoord_ray.roles.persistence.snapshot_store import SnapshotStore
from concoord_ray.roles.replication.dry_run_snapshots import SNAPSHOT_RETRY_S
from concoord_ray.roles.replication.replica_core import ReplicaCore
from concoord_ray.roles.replication.snapshot_transfer import Snapshot
from concoord_ray.roles.supervision.supervisor import Supervisor

logger = logging.getLogger(__name__)


class _SnapshotRequest(NamedTuple):
    """A caller that waits for a snapshot with the effects of every slot below ``slot``."""

    slot: int
    future: asyncio.Future[ChunkedBytes]


class _SnapshotAttempt(NamedTuple):
    """The snapshot that is being taken."""

    #: Whether it only checks that the state can be pickled, or serves as a rollback point.
    is_dry_run: bool
    #: The core's ``checked_slot`` at the time of the request. Later slots may have diverged from the leader's.
    checked_slot: int


class SnapshotRequests:
    """Requests one snapshot at a time, and distributes the result."""

    def __init__(self, store: SnapshotStore, process_outputs: Callable[[], None]) -> None:
        """``process_outputs`` is called whenever the core may have something new to send."""
        #: The size of the last good snapshot, for the metrics.
        self.last_size_bytes = 0
        self._store = store
        self._process_outputs = process_outputs
        self._requests: list[_SnapshotRequest] = []  # The callers that wait for a snapshot.
        self._attempt: _SnapshotAttempt | None = None  # The snapshot that is being taken, if any.
        #: The earliest time to retry a failed snapshot, which would probably fail again on the same state.
        self._not_before_s = 0.0
        #: All executed fault records are below this slot. An earlier snapshot's faults may be resolved already.
        self._fault_record_slot = 0

    def request(self, slot: int) -> asyncio.Future[ChunkedBytes]:
        """Return a future for a snapshot that has the effects of every slot below ``slot``."""
        future: asyncio.Future[ChunkedBytes] = asyncio.get_running_loop().create_future()
        self._requests.append(_SnapshotRequest(slot, future))
        return future

    def on_fault_record(self, next_slot: int) -> None:
        """Request a snapshot at once, since a fault record below this slot may have ended an earlier failure."""
        self._not_before_s = 0.0
        self._fault_record_slot = next_slot
        self._store.schedule.want(next_slot)

    def take_if_needed(self, core: ReplicaCore, supervisor: Supervisor, archiver: Archiver | None) -> None:
        """Take a snapshot if one is needed, or if it is time for a dry run."""
        if self._attempt is not None:
            return
        is_needed = self._is_needed(core, archiver)
        if is_needed or core.state.wants_dry_run or supervisor.rollback.wants_snapshot:
            self._attempt = _SnapshotAttempt(is_dry_run=not is_needed, checked_slot=core.checked_slot)
            has_stopped = core.batcher.is_stopping or core.replica.is_ending
            supervisor.take_snapshot(partial(self._taken, core, archiver), holds_up_calls=has_stopped)

    def _is_needed(self, core: ReplicaCore, archiver: Archiver | None) -> bool:
        if time.monotonic() < self._not_before_s or core.state.contradicts_log:
            return False
        if archiver is not None and archiver.wants_snapshot(core.applied_slot):
            return True
        is_requested = any(request.slot <= core.checked_slot for request in self._requests)
        is_due = self._store.is_due(core.replica)
        return core.state.wants_snapshot or is_requested or is_due

    def _taken(self, core: ReplicaCore, archiver: Archiver | None, result: Snapshot | SnapshotFailed) -> None:
        """Handle the result of a snapshot attempt: discard it, report its failure, or distribute the snapshot."""
        attempt = self._attempt
        assert attempt is not None
        self._attempt = None
        if _is_useless(result, core):  # The state is known to be wrong, or is in doubt while there is a leader.
            pass  # The requests keep waiting, for a snapshot of the correct state.
        elif isinstance(result, SnapshotFailed):
            self._record_failure(core, str(result), ())
            self._fail_requests(result)
        else:
            self._distribute(core, archiver, _with_faults_to_report(result, core), attempt)
        self._process_outputs()

    def _distribute(
        self, core: ReplicaCore, archiver: Archiver | None, snapshot: Snapshot, attempt: _SnapshotAttempt
    ) -> None:
        """Pass a snapshot to waiting callers and, if it is complete and trusted, to the archive, peers and disk."""
        # Report faults and back off, unless a fault record that came after this snapshot may have resolved them.
        if snapshot.faults and snapshot.slot >= self._fault_record_slot:
            self._record_failure(core, str(snapshot.faults[0]), snapshot.faults)
        if (
            core.state.differs_from_leader and core.replica.election.leader is not None
        ):  # This state is divergent, and its repair may be minutes away, so do not let callers wait for that.
            self._fail_requests(ConcoordError("an object differs between the replicas, and the leader's state counts"))
        # Answer a caller only if the slots that it asked for had been checked for divergence from the leader.
        self._answer_requests(snapshot.data, min(snapshot.slot, attempt.checked_slot))
        if snapshot.faults or snapshot.is_in_doubt:  # Such a snapshot is only good for a backup or a recovery.
            return
        if archiver is not None:
            archiver.on_snapshot(snapshot)
        self.last_size_bytes = len(snapshot.data)
        core.state.publish_snapshot(snapshot, time.monotonic())
        if not attempt.is_dry_run:
            self._store.write_in_background(snapshot, core.replica.learner, self._process_outputs)

    def _answer_requests(self, data: ChunkedBytes, good_below: int) -> None:
        """Answer the requests that need no slot from ``good_below`` on. Other requests wait for the next snapshot."""
        waiting = []
        for request in self._requests:
            if request.future.done():  # It was cancelled.
                continue
            if request.slot <= good_below:
                request.future.set_result(data)
            else:
                waiting.append(request)
        self._requests = waiting

    def _fail_requests(self, error: Exception) -> None:
        for request in self._requests:
            if not request.future.done():
                request.future.set_exception(error)
        self._requests = []

    def _record_failure(self, core: ReplicaCore, failure: str, faults: Sequence[FaultRecord]) -> None:
        """Report a failed snapshot to the core, and log a warning unless the previous one failed in the same way."""
        now_s = time.monotonic()
        if failure != core.state.dry_runs.failure:
            logger.warning("%s: %s", core.replica.me, failure)
        self._not_before_s = now_s + SNAPSHOT_RETRY_S
        core.state.snapshot_failed(failure, faults, now_s)
        if faults and faults[0].kind is not FaultKind.CACHE:  # An object is about to be quarantined.
            self._store.preserve()


def _is_useless(result: Snapshot | SnapshotFailed, core: ReplicaCore) -> bool:
    """Return whether the result comes from a wrong state, or from a state that a leader may still overrule."""
    if core.state.contradicts_log:
        return True
    is_in_doubt = isinstance(result, Snapshot) and result.is_in_doubt
    return is_in_doubt and core.replica.election.leader is not None


def _with_faults_to_report(snapshot: Snapshot, core: ReplicaCore) -> Snapshot:
    """If the last fault is a cache's, report only that fault: sweeping the caches may resolve the other faults too."""
    if not snapshot.faults or snapshot.faults[-1].kind is not FaultKind.CACHE:
        return snapshot
    if core.replica.view.is_last:  # No call follows the end of the log, so no sweep is needed.
        return snapshot._replace(faults=snapshot.faults[:-1])
    return snapshot._replace(faults=snapshot.faults[-1:])
