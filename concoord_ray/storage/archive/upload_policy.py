"""Decide what a leader writes to the archive, and when. This does no I/O: ``persistence.archiver`` makes the requests.

The archive is a **chain** of numbered **manifests** in object storage, each with the next part of the log and the name
of a snapshot. One **run** (the ensemble from one start to its stop) owns it. An ending run enters its **last view**,
uploads its final state, and writes a **release** manifest, after which another cluster may take over. A writer is
**over** once its run has released the archive, or another run (the **successor**) has claimed it.

Manifests are also heartbeats, without which another cluster takes over. Each records the chain's **age** (the total
time that it has been owned) and **effort** (the estimated bytes that replaying it costs), which make snapshots due. So
does a slot with compiled code, which no other version of Python could replay. A driver that exits **requests** that
snapshot at once.

The writer has no separate log. It reads the replica's log, and tells the replica which slots not to drop yet
(``needed_slot``). So the next leader can continue from its own copy of the log. With synchronous archiving the writer
uploads slots before they execute, and ``replication.archive_gate`` says when.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection

from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.paxos.log import NEVER, Learner
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.decoding import decode_outline
from concoord_ray.protocol.log_segments import Segment
from concoord_ray.protocol.saved_state import has_compiled_code
from concoord_ray.storage.archive.manifest import (
    NO_STATE,
    Contact,
    Manifest,
    ManifestKind,
    RunInfo,
    SnapshotRef,
    Successor,
)
from concoord_ray.storage.archive.timeline import ClockReading, readings_in

#: The time between manifests while the log grows, and before a failed request is retried.
_INTERVAL_S = 1.0
_UPLOAD_RETRY_S = 3.0
#: The waits after consecutive failed uploads, as multiples of ``_UPLOAD_RETRY_S``. They grow because the leader takes a
#: new snapshot for each attempt.
_UPLOAD_BACKOFF = (1, 1, 1, 2, 4, 8, 20)
#: The minimum time between two snapshots, if the second is due only because the log has grown.
_SNAPSHOT_INTERVAL_S = 10.0
#: The snapshots that are due because of code upload at most this much. Every call with a lambda carries code.
_CODE_SNAPSHOT_BYTES_PER_S = 16 << 10
#: A manifest holds about this much of the log at most. If more is waiting, the next manifest follows at once.
_MANIFEST_BYTES = 16 << 20
#: Replaces ``_MANIFEST_BYTES`` after a failure, since building a full manifest for each retry would delay calls.
_RETRY_BYTES = 64 << 10
#: For a small state, a snapshot is due after this many slots or this many manifests, even if they are nearly empty.
_SLOTS = 16384
_MANIFESTS = 512
#: The log that is retained for the archive is at most ``max_log_bytes`` divided by this number.
_PART_OF_FULL_LOG = 4
#: The owner writes at least this many manifests within ``archive_takeover_s``, so that it never counts as silent.
_HEARTBEATS = 3
#: The time between two checks that everything that a restore needs exists, if no ``flush`` asks for a check.
_CHECK_INTERVAL_S = 30.0
#: Callers stop waiting for a hand-over once this many uploads in a row have failed.
_AWAITED_UPLOADS = 3


class _Stage(enum.Enum):
    """The progress of the next snapshot."""

    NONE = enum.auto()
    TAKING = enum.auto()
    UPLOADING = enum.auto()
    UPLOADED = enum.auto()


class NextSnapshot:
    """The next snapshot for the archive, from the moment at which it is due until a manifest names it."""

    def __init__(self) -> None:
        #: None unless a snapshot is in progress. Until it is taken, its slot is the minimum that it must reach.
        self.ref: SnapshotRef | None = None
        #: How many uploads in a row have failed.
        self.failed_uploads = 0
        self._stage = _Stage.NONE
        self._failed_at_s = -math.inf

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot is being taken or uploaded."""
        return self._stage in (_Stage.TAKING, _Stage.UPLOADING)

    def may_begin(self, now_s: float, *, is_ending: bool) -> bool:
        """Return whether no snapshot is in progress, and the backoff is over. An ending run's backoff does not grow."""
        failures = 1 if is_ending else max(1, self.failed_uploads)
        factor = _UPLOAD_BACKOFF[min(failures, len(_UPLOAD_BACKOFF)) - 1]
        return self._stage is _Stage.NONE and now_s >= self._failed_at_s + _UPLOAD_RETRY_S * factor

    def begin(self, ref: SnapshotRef) -> None:
        """Ask the replica for a snapshot that has at least the slots below ``ref.slot``."""
        self.ref = ref
        self._stage = _Stage.TAKING

    def is_wanted(self, applied_slot: int) -> bool:
        """Return whether the replica is to take a snapshot now."""
        return self._stage is _Stage.TAKING and self.ref is not None and applied_slot >= self.ref.slot

    def begin_upload(self, slot: int, size_bytes: int, wall_ns: int) -> SnapshotRef | None:
        """Return the name under which to upload a snapshot that was taken at this slot; None if it is not wanted."""
        if self.ref is None or not self.is_wanted(slot):
            return None
        self.ref = replace(self.ref, slot=slot, size_bytes=size_bytes, wall_ns=wall_ns)
        self._stage = _Stage.UPLOADING
        return self.ref

    def end_upload(self, now_s: float, *, has_failed: bool) -> None:
        """Record the end of an upload. After a failure the snapshot is abandoned, and another is taken later."""
        if has_failed:
            self.failed_uploads += 1
            self._failed_at_s = now_s
            self._reset()
        else:
            self.failed_uploads = 0
            self._stage = _Stage.UPLOADED

    def to_name(self, applied_slot: int) -> SnapshotRef | None:
        """Return the snapshot if a manifest may name it. It must be uploaded, or a restore would fail (Rule A5)."""
        is_ready = self._stage is _Stage.UPLOADED and self.ref is not None and self.ref.slot <= applied_slot
        return self.ref if is_ready else None

    def drop_if_superseded(self, last: Manifest | None) -> None:
        """Discard the uploaded snapshot once the last manifest names it, or a newer snapshot from another leader."""
        named = None if last is None else last.snapshot
        if self._stage is not _Stage.UPLOADED or self.ref is None or named is None:
            return
        if self.ref.first_manifest <= named.first_manifest or self.ref.slot < named.slot:
            self._reset()

    def abandon(self) -> None:
        """Discard the snapshot, unless it is being uploaded: the end of that upload is still to be recorded."""
        if self._stage is not _Stage.UPLOADING:
            self._reset()

    def _reset(self) -> None:
        self.ref = None
        self._stage = _Stage.NONE


class _LogSize:
    """Measures the log from one slot on. It is called after every step, so it counts each slot only once."""

    def __init__(self) -> None:
        self._first_slot = 0
        self._next_slot = 0
        self._size_bytes = 0

    def measure(self, log: Learner, first_slot: int) -> int:
        """Return the size in bytes of the log from ``first_slot`` on."""
        if first_slot != self._first_slot:
            self._first_slot = self._next_slot = first_slot
            self._size_bytes = 0
        _, new_bytes = log.grown_since(self._next_slot)
        self._next_slot = log.next_slot
        self._size_bytes += new_bytes
        return self._size_bytes


class ChainWriter:
    """Decides which manifests and snapshots one replica writes to the archive. Only the leader writes."""

    def __init__(self, run: RunInfo, config: Config) -> None:
        #: The last manifest that this leader knows of; None until it has read the end of the chain.
        self.last: Manifest | None = None
        #: The slot that a requested snapshot must reach; 0 if no request is pending.
        self.wanted_slot = 0
        #: Whether this replica has written a manifest since it last became the leader.
        self.has_written = False
        #: Whether the run had stopped serving before this writer found that it was over.
        self.has_stopped = False
        #: Whether the run is to shut down cleanly.
        self.is_asked_to_end = False
        #: When the last successful write began, unless the run was over or uploads kept failing. During a hand-over,
        #: clients keep waiting only while this advances.
        self.progress_at_s: float | None = None
        #: The cluster that the release is to name.
        self.hands_over_to: Successor | None = None
        #: A user's ``flush`` waits until ``checked_slot`` has reached this slot, so a manifest and a check are due.
        self.flushed_slot = 0
        #: The ``next_slot`` of the last manifest whose put was trusted. That manifest may not be ``last`` yet.
        self.put_slot = NO_STATE
        self.next_snapshot = NextSnapshot()  # The snapshot that is being taken or uploaded.
        self._run = run
        self._config = config
        #: The highest manifest that is known to be missing, or whose snapshot is. A restore must begin after it.
        self._missing_manifest = 0
        self._checked_at_s = -math.inf  # When the archive was last checked for externally deleted objects.
        self._has_check_failed = False
        self._checked_slot = NO_STATE  # What ``checked_slot`` will be once the archive has reached it.
        #: The chain had no later manifest than ``last`` at this time, by the monotonic clock and the wall clock.
        self._was_end_at_s = -math.inf
        self._was_end_at_ns = 0
        #: Whether the last attempt to write a manifest, or to read the end of the chain, has failed.
        self._has_failed = False
        #: Whether slots were left over because the last manifest was full.
        self._has_more = False
        self._written_at_s = -math.inf  # When the last write began, or a request last failed.
        self._unarchived_log = _LogSize()  # Measures the log that is retained for the archive.
        #: The moment of this process's monotonic clock at which the chain had the age 0. None until it is needed.
        self._born_at_s: float | None = None
        #: Whether all replicas may have been stopped since the chain's last clock reading, so that a leap of wall time
        #: is downtime and not a clock jump. True until this process has seen a leader write a reading.
        self.may_have_stopped = True
        #: Whether ensemble time has waited for the archive since the chain's last clock reading. That is a stop too.
        self.has_waited = False

    # Ownership.

    @property
    def successor(self) -> Manifest | None:
        """A manifest of the run that has taken the archive over, if seen. This run is fenced then (Rule A2)."""
        return self.last if self.last is not None and self.last.owner.run_id != self._run.run_id else None

    @property
    def is_released(self) -> bool:
        """Whether this run's release is in the archive: it has handed over all its calls, and was not deposed.

        If another run has taken over, its manifests hide the release, which is inferred: a run with the same ensemble
        id but other disks (``data_name``) can only have started from a release. But unless this run ``has_stopped``
        serving, that release was written by a third run, which had started from a copy of this run's disks.
        """
        if (other := self.successor) is not None:
            return (
                self.has_stopped
                and other.owner.ensemble == self._run.ensemble
                and other.owner.data_name != self._run.data_name
            )
        return self.last is not None and self.last.kind is ManifestKind.RELEASE

    @property
    def is_over(self) -> bool:
        """Whether this run writes nothing more."""
        return self.successor is not None or self.is_released

    @property
    def next_slot(self) -> int:
        """The archive can restore every slot below this one."""
        return self.last.next_slot if self.last is not None and self.successor is None and self.is_intact else NO_STATE

    @property
    def is_intact(self) -> bool:
        """Whether nothing that a restore of the last manifest needs is known to be missing."""
        return self.last is None or self.last.first_manifest > self._missing_manifest

    @property
    def checked_slot(self) -> int:
        """The archive has the slots below this one, and nothing that they need was deleted before their ``flush``."""
        return NO_STATE if self.next_slot == NO_STATE else min(self._checked_slot, max(self.next_slot, self.put_slot))

    @property
    def is_flush_waiting(self) -> bool:
        """Whether a ``flush`` waits for slots that the archive lacks."""
        return self.next_slot < self.flushed_slot

    def follow(self, applied_slot: int) -> None:
        """Discard the known end of the chain, because another replica may lead and write."""
        self.flushed_slot = applied_slot  # A follower may have skipped a flush, by taking a snapshot from a peer.
        if not self.is_over:
            self.last = None
            self.has_written = False
            self._has_failed = False
            self._written_at_s = -math.inf
            self._born_at_s = None
        self.next_snapshot.abandon()

    def may_end(self, replica: Replica, now_s: float) -> bool:
        """Return whether a leader that was asked to end the run stops serving after its next manifest.

        The leader continues to serve for as long as the final snapshot would have to wait: for another snapshot, for a
        view change, or for a bucket that accepts no manifest. Stopping earlier would only make callers wait longer.
        """
        is_free = not self.next_snapshot.is_busy and not replica.is_ending
        return self.is_asked_to_end and is_free and replica.may_change_view(now_s)

    # Manifests.

    def may_read_end(self, now_s: float) -> bool:
        """Return whether to read the end of the chain from the bucket now."""
        return self.last is None and now_s - self._written_at_s >= _INTERVAL_S

    def is_manifest_due(self, replica: Replica, now_s: float, *, is_awaited: bool = False) -> bool:
        """Return whether a manifest is due: as a retry, a heartbeat or a release, or for new slots or a snapshot.

        ``is_awaited`` says that calls wait for the archive.
        """
        since_s = now_s - self._written_at_s
        if self.last is None or self.is_over:  # ``last`` is None until a new leader has read the chain's end.
            return False
        if self._has_failed:
            return since_s >= _INTERVAL_S
        needs_heartbeat = not self.has_written or since_s >= self._config.archive_takeover_s / _HEARTBEATS
        if needs_heartbeat or self._is_due_for_end(replica, now_s):  # An ending run must show progress, or release.
            return True
        applied_slot = replica.progress.applied_slot
        has_snapshot = self.next_snapshot.to_name(applied_slot) is not None  # Uploaded, but in no manifest yet.
        if has_snapshot and (replica.is_ending or self.wanted_slot):  # A release or a request waits for the snapshot.
            return True
        # New slots count only if the replica's log continues the chain. Otherwise a snapshot has to come first.
        has_slots = self._continues(replica.learner) and self._ready_slot(replica) > self.last.next_slot
        is_urgent = is_awaited or self.is_flush_waiting or self._has_more
        return (has_slots or has_snapshot) and (is_urgent or since_s >= _INTERVAL_S)  # Else batch for an interval.

    def _ready_slot(self, replica: Replica) -> int:
        """Return the slot up to which the log is to be archived: as far as it is decided, or else executed."""
        return replica.learner.next_slot if self._config.archives_synchronously else replica.progress.applied_slot

    def _is_due_for_end(self, replica: Replica, now_s: float) -> bool:
        """Return whether a manifest is due because the run is about to stop serving, has stopped, or can be released.

        Callers wait for a hand-over only as long as manifests are written (``progress_at_s``).
        """
        shows_progress = replica.is_ending and now_s - self._written_at_s >= _INTERVAL_S
        return self.may_end(replica, now_s) or shows_progress or self._may_release(replica)

    def next_manifest(
        self, replica: Replica, members: tuple[Contact, ...], now_s: float, wall_ns: int, time_ns: int
    ) -> tuple[Manifest, Segment | None]:
        """Return the next manifest to write, and the segment of the log that goes into it, if any.

        The manifest also gets clock readings, for point-in-time recovery: ``time_ns`` is the replicated (ensemble) time
        at ``wall_ns``. It becomes the release if it names a snapshot of the run's final state.
        """
        last = self.last
        assert last is not None
        ready_slot = self._ready_slot(replica)
        manifest = last.following(ManifestKind.LOG, self._run, wall_ns)
        snapshot = self.next_snapshot.to_name(replica.progress.applied_slot)  # Uploaded, but in no manifest yet.

        readings = []
        can_read_log = self._continues(replica.learner)  # Whether the replica's log reaches back to an intact chain.
        if not can_read_log and snapshot is not None and snapshot.slot >= last.next_slot:
            # The log is gone, here or in the bucket. Continue from the snapshot, perhaps with a gap (Rule A7).
            manifest = replace(manifest, next_slot=snapshot.slot, follows_gap=snapshot.slot > last.next_slot)
            readings.append(ClockReading(snapshot.slot, snapshot.wall_ns))
            can_read_log = snapshot.slot >= replica.learner.first_slot
        values = self._ready_values(replica, manifest.next_slot) if can_read_log else ()
        segment = Segment(self._run.ensemble, manifest.next_slot, values)

        readings += readings_in(segment)
        # The current time is a reading only if no slot with an older stamp is still to come.
        if can_read_log and segment.next_slot >= max(ready_slot, replica.leader.next_slot):
            readings.append(ClockReading(segment.next_slot, wall_ns, time_ns))
        # Once the chain has this leader's current time, or a slot that this leader has proposed, a later leap of wall
        # time can only be a clock jump, and not downtime.
        if self.has_written and (last.as_of_ns == last.wall_ns or last.next_slot > replica.leader.adopted_below):
            self.may_have_stopped = False
        manifest = replace(
            manifest.with_readings(readings, may_have_stopped=self.may_have_stopped or self.has_waited),
            next_slot=segment.next_slot,
            members=members,
            code_slot=segment.next_slot if any(map(has_compiled_code, values)) else last.code_slot,
            effort_bytes=last.effort_bytes + self._effort_bytes(values),
            age_s=self._age_s(last, now_s),
        )

        if snapshot is not None and snapshot.slot <= manifest.next_slot:  # The chain must reach the snapshot's slot.
            manifest = replace(manifest, snapshot=snapshot)
        # A chain with missing objects is released only with a new snapshot, which makes them unnecessary.
        if _has_final_state(replica, manifest) and (self.is_intact or manifest.snapshot is snapshot):
            manifest = replace(manifest, kind=ManifestKind.RELEASE, successor=self.hands_over_to)
        self._written_at_s = now_s
        self._has_more = bool(values) and manifest.next_slot < ready_slot
        return manifest, segment if values else None

    def _ready_values(self, replica: Replica, first_slot: int) -> tuple[bytes, ...]:
        """Return the values to archive from ``first_slot`` on, as many as fit into one manifest."""
        ready_slot = self._ready_slot(replica)
        page = replica.learner.page(first_slot, _RETRY_BYTES if self._has_failed else _MANIFEST_BYTES)
        return tuple(decided.value for decided in page if decided.slot < ready_slot)

    def _effort_bytes(self, values: tuple[bytes, ...]) -> int:
        """Return what a manifest with these values adds to the cost of a restore. Even an empty one adds something."""
        min_bytes = self._config.snapshot_log_bytes
        return sum(map(len, values)) + len(values) * (min_bytes // _SLOTS) + min_bytes // _MANIFESTS

    def trusts_put(self, now_s: float, wall_ns: int) -> bool:
        """Return whether a put that has just succeeded must have extended the chain (Rule A6).

        It has if there was no time for another writer to use its number, and for retention to free that again. Both
        clocks have to say so, since the monotonic clock stops while a machine is suspended.
        """
        limit_s = min(self._config.archive_takeover_s, self._config.archive_retention_s) / 2
        is_recent = now_s - self._was_end_at_s < limit_s and wall_ns - self._was_end_at_ns < limit_s * 1e9
        return is_recent and self.has_written and self.is_intact

    def record_end(self, last: Manifest, *, is_intact: bool, was_writing: bool) -> None:
        """Record the chain's last manifest, as found by a read or an attempted write, and update the progress.

        ``is_intact`` says that its snapshot still exists. If not, the chain has to continue from a new snapshot.
        ``was_writing`` says that the request was a write, which finds another run's manifest if this run was deposed.
        """
        self.last = last
        self._has_failed = False
        if not is_intact:
            self._missing_manifest = max(self._missing_manifest, last.first_manifest)
        self._was_end_at_s = self._written_at_s if was_writing else -math.inf
        self._was_end_at_ns = last.wall_ns
        self.has_written |= was_writing and self.successor is None
        # During a hand-over, clients keep waiting only while there is progress. Repeated failed uploads end that wait.
        if was_writing and not self.is_over and self.next_snapshot.failed_uploads < _AWAITED_UPLOADS:
            self.progress_at_s = max(self._written_at_s, self.progress_at_s or 0.0)
        if last.snapshot is not None and last.snapshot.slot >= self.wanted_slot:
            self.wanted_slot = 0  # The requested snapshot is in the archive.
        self.next_snapshot.drop_if_superseded(last)  # Discard an uploaded snapshot once it or a newer one is named.

    def record_failure(self, now_s: float) -> None:
        """Record that a read of the chain's end or a write has failed. A failed write may have taken effect."""
        self._has_failed = True
        self._written_at_s = now_s

    def _age_s(self, last: Manifest, now_s: float) -> float:
        """Return the chain's age, not counting the time between the previous leader's last write and this leader."""
        if self._born_at_s is None or now_s - self._born_at_s < last.age_s:
            self._born_at_s = now_s - last.age_s
        return max(last.age_s, now_s - self._born_at_s)

    def _continues(self, log: Learner) -> bool:
        """Return whether the chain can continue with this replica's log, without a new snapshot."""
        return self.last is not None and self.is_intact and self.last.next_slot >= log.first_slot

    def _may_release(self, replica: Replica) -> bool:
        return self.last is not None and self.is_intact and _has_final_state(replica, self.last)

    # Checks. A part of the archive may be deleted externally, and the owner then rewrites it (Rule A8).

    def is_check_due(self, now_s: float) -> bool:
        """Return whether to check now that everything that a restore of the last manifest needs exists."""
        since_s = now_s - self._checked_at_s
        if self.next_slot == NO_STATE or not self.has_written:
            return False
        if self._has_check_failed:
            return since_s >= _INTERVAL_S
        return since_s >= _CHECK_INTERVAL_S or self._checked_slot < self.flushed_slot

    def record_check(
        self, manifest: Manifest, missing: Collection[int] | None, now_s: float, flushed_slot: int = 0
    ) -> None:
        """Record the check of ``manifest``: the numbers of the missing manifests, or None if the check has failed.

        ``flushed_slot`` is as of the check's start. The check runs beside the upload of those slots, whose own put
        shows that they exist.
        """
        self._checked_at_s = now_s
        self._has_check_failed = missing is None
        if missing:
            self._missing_manifest = max(self._missing_manifest, *missing)
        elif missing is not None:
            self._checked_slot = max(manifest.next_slot, flushed_slot)

    # Snapshots.

    def begin_snapshot(self, replica: Replica, now_s: float) -> None:
        """Request a snapshot for the archive, if one is due and this replica has caught up with the archive."""
        last = self.last
        if last is None or self.is_over or self._has_failed:  # The chain's end is unknown, or writes would fail.
            return
        if not self.next_snapshot.may_begin(now_s, is_ending=replica.is_ending):  # One is in progress, or backing off.
            return
        applied_slot = replica.progress.applied_slot
        if self._ready_slot(replica) < last.next_slot or applied_slot < max(replica.learner.first_slot, 1):
            return  # This replica has to catch up first.
        if self._is_snapshot_due(replica, last, now_s):
            ref = SnapshotRef(
                first_manifest=last.number + 1,
                slot=max(applied_slot, last.next_slot),  # A restore reads no log from ``last`` or earlier manifests.
                run_id=self._run.run_id,
                size_bytes=0,  # This and ``wall_ns`` are filled in once the snapshot is taken.
                wall_ns=0,
                effort_bytes=last.effort_bytes,
                age_s=self._age_s(last, now_s),
            )
            self.next_snapshot.begin(ref)

    def _is_snapshot_due(self, replica: Replica, last: Manifest, now_s: float) -> bool:
        """Return whether the archive needs a snapshot: to release, for a gap, for a long log or code, or on request."""
        applied_slot = replica.progress.applied_slot
        if replica.is_ending:  # Only a snapshot of the final state is of use now.
            return replica.view.is_last and applied_slot >= replica.view.first_slot and not self._may_release(replica)
        old = last.snapshot
        if old is None or not self._continues(replica.learner):  # The chain can only continue from a new snapshot.
            return True
        # The log may grow as large as the last snapshot, so that a restore takes a time proportional to the state.
        has_grown = last.effort_bytes - old.effort_bytes >= max(old.size_bytes, self._config.snapshot_log_bytes)
        age_s = self._age_s(last, now_s) - old.age_s
        is_old = age_s >= self._config.archive_retention_s / 2  # Retention deletes only what is before a snapshot.
        has_code = old.slot < last.code_slot and age_s * _CODE_SNAPSHOT_BYTES_PER_S >= old.size_bytes
        is_wanted = old.slot < self.wanted_slot <= applied_slot
        return ((has_grown or has_code) and age_s >= _SNAPSHOT_INTERVAL_S) or is_old or is_wanted

    def record_upload(self, now_s: float, *, has_failed: bool) -> None:
        """Record the end of a snapshot's upload. Another leader may have named a newer snapshot meanwhile."""
        self.next_snapshot.end_upload(now_s, has_failed=has_failed)
        self.next_snapshot.drop_if_superseded(self.last)

    # The replica's log.

    def needed_slot(self, log: Learner) -> int:
        """Return the first slot that the replica must retain in its log, because it is not archived yet.

        Returns ``NEVER`` if the archive needs no slots, or too many: a full log would stop the calls, which must not
        wait for an asynchronous archive (Rule A7).
        """
        if self.is_over:
            return NEVER
        if self.last is None:  # The end of the chain is not known yet, so retain everything.
            slot = 0
        elif self._continues(log):  # The log reaches back to the end of an intact chain.
            slot = self.last.next_slot
        else:
            # The chain can only continue from the next snapshot, so retain the log after that, if one has begun.
            slot = NEVER if self.next_snapshot.ref is None else self.next_snapshot.ref.slot
        max_bytes = self._config.max_log_bytes // _PART_OF_FULL_LOG
        # Test the whole log's size first, which is cheaper than measuring its unarchived part.
        is_affordable = log.log_bytes <= max_bytes or self._unarchived_log.measure(log, slot) <= max_bytes
        return slot if is_affordable else NEVER

    def is_behind(self, replica: Replica) -> bool:
        """Return whether a slot that the replica has executed may be missing from the archive."""
        return not self.is_released and self.next_slot < replica.progress.reached_slot

    def missing_since_ns(self, log: Learner) -> int | None:
        """Return the ensemble time of the oldest slot that is missing from the archive; None if that is unknown."""
        if self.last is None or not self._continues(log):
            return None
        value = log.value_of(self.last.next_slot)
        if not value:
            return None
        batch = decode_outline(value)
        return batch.stamp_ns if batch.wall_ns else None


def _has_final_state(replica: Replica, manifest: Manifest) -> bool:
    """Return whether the snapshot that ``manifest`` names holds the run's final state, as a release must (Rule A4)."""
    snapshot = manifest.snapshot
    view = replica.view
    return view.is_last and snapshot is not None and view.first_slot <= snapshot.slot == manifest.next_slot
