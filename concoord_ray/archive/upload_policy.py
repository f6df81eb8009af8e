"""Decide what a leader writes to the archive, and when. This does no I/O: ``roles.archiver`` makes the requests.

The writer keeps no log of its own. It reads the replica's log, and tells the replica which slots not to drop yet
(``needed_slot``). So the writer adds no work to a call, and the next leader can continue from its own copy of the log.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection

from msgspec.structs import replace

from concoord_ray.archive.manifest import NO_STATE, Contact, Manifest, ManifestKind, RunInfo, SnapshotRef, Successor
from concoord_ray.archive.timeline import ClockReading, readings_in
from concoord_ray.config import Config
from concoord_ray.paxos.log import NEVER, Learner
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.decoding import decode_outline
from concoord_ray.protocol.log_segments import Segment

#: The time between manifests while the log grows, and before a request that has failed is repeated.
_INTERVAL_S = 1.0
_UPLOAD_RETRY_S = 3.0
#: The waits after consecutive failed uploads, as multiples of ``_UPLOAD_RETRY_S``. They grow because the leader takes a
#: new snapshot for each attempt.
_UPLOAD_BACKOFF = (1, 1, 1, 2, 4, 8, 20)
#: The minimum time between two snapshots, if the second is due only because the log has grown.
_SNAPSHOT_INTERVAL_S = 10.0
#: A manifest has about this much of the log at most. If more is waiting, the next manifest follows at once.
_MANIFEST_BYTES = 16 << 20
#: Replaces ``_MANIFEST_BYTES`` after a failure. Building a full manifest for each attempt would delay calls during an
#: outage.
_RETRY_BYTES = 64 << 10
#: For a small state, a snapshot is due after this many slots or this many manifests, even if they are nearly empty.
_SLOTS, _MANIFESTS = 16384, 512
#: The log that is kept for the archive is at most ``max_log_bytes`` divided by this number.
_PART_OF_FULL_LOG = 4
_SIGNS_OF_LIFE = 3
#: The time between two checks that all that a restore needs is there, if no ``flush`` asks for one.
_CHECK_INTERVAL_S = 30.0
#: Callers stop waiting for a hand-over once so many uploads in a row have failed.
_AWAITED_UPLOADS = 3


class _Stage(enum.Enum):
    """The progress of the next snapshot."""

    NONE = enum.auto()
    TAKING = enum.auto()
    UPLOADING = enum.auto()
    UPLOADED = enum.auto()


class ChainWriter:
    """Decides which manifests and snapshots one replica writes to the archive. Only the leader writes."""

    def __init__(self, run: RunInfo, config: Config) -> None:
        #: The last manifest that this leader knows of; None until it has read the end of the chain.
        self.last: Manifest | None = None
        #: A snapshot is due until the archive has one that has reached this slot.
        self.wanted_slot = 0
        #: Whether this leadership has written a manifest.
        self.has_written = False
        #: Whether the run had stopped serving before this writer found that it was over.
        self.has_stopped = False
        #: Whether the run is to end in order.
        self.is_asked_to_end = False
        #: When the last successful write began, of those that found no release and no other owner, and did not follow
        #: several failed uploads. None if there was no such write.
        self.progress_at_s: float | None = None
        #: The cluster that the release is to name.
        self.hands_over_to: Successor | None = None
        #: All that a restore of ``checked_slot`` needs was there, at a moment after the archive had got that slot.
        #: A check is due until this has reached ``flushed_slot``.
        self.checked_slot, self.flushed_slot = NO_STATE, 0
        self._run = run
        self._config = config
        #: The highest manifest that is known to be missing, or whose snapshot is. A restore has to begin after that
        #: manifest.
        self._missing_manifest = 0
        self._checked_at_s = -math.inf
        self._has_check_failed = False
        self._has_failed = False
        #: Whether the last manifest was too small for all that was waiting.
        self._has_more = False
        self._written_at_s = self._upload_failed_at_s = -math.inf
        self._failed_uploads = 0
        #: The next snapshot, until a manifest names it.
        self._coming: SnapshotRef | None = None
        self._stage = _Stage.NONE
        #: The size of the log between two slots, as (first slot, next slot, bytes).
        self._counted = (0, 0, 0)
        #: The moment of this process's monotonic clock at which the chain had the age 0. None until it is needed.
        self._born_at_s: float | None = None
        #: Whether all replicas may have been stopped since the chain's last reading of the clocks. It is True until
        #: this process has seen a leader write one.
        self.may_have_stopped = True

    # Ownership.

    @property
    def successor(self) -> Manifest | None:
        """A manifest of the run that has taken the archive over, if this writer has seen one (Rule A2)."""
        return self.last if self.last is not None and self.last.owner.run_id != self._run.run_id else None

    @property
    def is_released(self) -> bool:
        """Whether this run's release is in the archive.

        If another run has taken over, the release is inferred: a run with the same ensemble id but other disks can
        only have started from a release. If this run was still serving, that was the release of a run on a copy of its
        disks.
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
        return self.last.next_slot if self.last is not None and self.successor is None and self.is_whole else NO_STATE

    @property
    def is_whole(self) -> bool:
        """Whether nothing that a restore of the last manifest needs is known to be missing."""
        return self.last is None or self.last.first_manifest > self._missing_manifest

    def follow(self, applied_slot: int) -> None:
        """Forget the end of the chain, because another replica may lead and write."""
        self.flushed_slot = applied_slot  # A follower may have skipped a flush, by taking a snapshot from a peer.
        if not self.is_over:
            self.last = None
            self.has_written = False
            self._has_failed = False
            self._written_at_s = -math.inf
            self._born_at_s = None
        if self._stage is not _Stage.UPLOADING:
            self._coming = None
            self._stage = _Stage.NONE

    def may_end(self, replica: Replica, now_s: float) -> bool:
        """Return whether a leader that was asked to end the run stops serving after its next manifest.

        It goes on serving for as long as the last snapshot would have to wait: for another snapshot, for a change of
        view, or for a bucket that takes no manifest. Callers would only wait longer otherwise.
        """
        is_free = self._stage in (_Stage.NONE, _Stage.UPLOADED) and not replica.is_ending
        return self.is_asked_to_end and is_free and replica.may_change_view(now_s)

    # Manifests.

    def may_read_end(self, now_s: float) -> bool:
        """Return whether to read the end of the chain from the bucket now."""
        return self.last is None and now_s - self._written_at_s >= _INTERVAL_S

    def is_manifest_due(self, replica: Replica, now_s: float) -> bool:
        """Return whether to write a manifest now."""
        last = self.last
        since_s = now_s - self._written_at_s
        if last is None or self.is_over:
            return False
        if self._has_failed:
            return since_s >= _INTERVAL_S
        if not self.has_written or since_s >= self._config.archive_takeover_s / _SIGNS_OF_LIFE:
            return True
        if self.may_end(replica, now_s) or (replica.is_ending and since_s >= _INTERVAL_S):  # See ``progress_at_s``.
            return True
        applied_slot = replica.progress.applied_slot
        uploaded = self._uploaded(replica)
        if self._may_release(replica) or (uploaded is not None and (replica.is_ending or self.wanted_slot)):
            return True
        has_news = self._continues(replica.learner) and applied_slot > last.next_slot
        return (since_s >= _INTERVAL_S or self._has_more) and (has_news or uploaded is not None)

    def next_manifest(
        self, replica: Replica, members: tuple[Contact, ...], now_s: float, wall_ns: int, time_ns: int
    ) -> tuple[Manifest, Segment | None]:
        """Return the next manifest to write, and the segment of the log that goes into it, if any.

        The segment has only executed slots, since no client has had a reply from a later slot. ``time_ns`` is the
        ensemble time that goes with ``wall_ns``.
        """
        last = self.last
        log = replica.learner
        applied_slot = replica.progress.applied_slot
        assert last is not None
        manifest = last.following(ManifestKind.LOG, self._run, wall_ns)
        readings = []
        new = self._uploaded(replica)
        continues = self._continues(log)
        if new is not None and not continues and new.slot >= last.next_slot:
            manifest = replace(manifest, next_slot=new.slot, follows_gap=new.slot > last.next_slot)
            readings.append(ClockReading(new.slot, new.wall_ns))
            continues = new.slot >= log.first_slot
        page = log.page(manifest.next_slot, _RETRY_BYTES if self._has_failed else _MANIFEST_BYTES) if continues else []
        values = tuple([each.value for each in page if each.slot < applied_slot])
        segment = Segment(self._run.ensemble, manifest.next_slot, values)
        readings += readings_in(segment)
        if continues and segment.next_slot >= max(applied_slot, replica.leader.next_slot):  # No older stamp is to come.
            readings.append(ClockReading(segment.next_slot, wall_ns, time_ns))
        if self.has_written and (last.as_of_ns == last.wall_ns or last.next_slot > replica.leader.adopted_below):
            self.may_have_stopped = False  # The chain has a reading of this leader's clocks.
        manifest = manifest.with_readings(readings, may_have_stopped=self.may_have_stopped)
        least_bytes = self._config.snapshot_log_bytes
        effort_bytes = sum(map(len, segment.values)) + len(segment.values) * (least_bytes // _SLOTS)
        effort_bytes += last.effort_bytes + least_bytes // _MANIFESTS
        manifest = replace(manifest, next_slot=segment.next_slot, effort_bytes=effort_bytes, members=members)
        manifest = replace(manifest, age_s=self._age_s(last, now_s))
        if new is not None and new.slot <= manifest.next_slot:
            manifest = replace(manifest, snapshot=new)
        if _has_all(replica, manifest) and (self.is_whole or manifest.snapshot is new):
            manifest = replace(manifest, kind=ManifestKind.RELEASE, successor=self.hands_over_to)
        self._written_at_s, self._has_more = now_s, bool(segment.values) and manifest.next_slot < applied_slot
        return manifest, segment if segment.values else None

    def found(self, last: Manifest, *, is_whole: bool, was_writing: bool) -> None:
        """Record the end of the chain, as found by reading it or by an attempt to write a manifest."""
        self.last = last
        self._has_failed = False
        if not is_whole:
            self._missing_manifest = max(self._missing_manifest, last.first_manifest)
        self.has_written |= was_writing and self.successor is None
        if was_writing and not self.is_over and self._failed_uploads < _AWAITED_UPLOADS:
            self.progress_at_s = max(self._written_at_s, self.progress_at_s or 0.0)
        if last.snapshot is not None and last.snapshot.slot >= self.wanted_slot:
            self.wanted_slot = 0
        self._drop_if_superseded()

    def failed(self, now_s: float) -> None:
        """Record that a read of the chain's end or a write has failed. A failed write may have taken effect."""
        self._has_failed = True
        self._written_at_s = now_s

    def _age_s(self, last: Manifest, now_s: float) -> float:
        """Return the chain's age, not counting the time between the previous leader's last write and this leader."""
        if self._born_at_s is None or now_s - self._born_at_s < last.age_s:
            self._born_at_s = now_s - last.age_s
        return max(last.age_s, now_s - self._born_at_s)

    def _continues(self, log: Learner) -> bool:
        """Return whether the chain can go on with this replica's log, without a new snapshot."""
        return self.last is not None and self.is_whole and self.last.next_slot >= log.first_slot

    def _may_release(self, replica: Replica) -> bool:
        return self.last is not None and self.is_whole and _has_all(replica, self.last)

    # Checks (Rule A8).

    def is_check_due(self, now_s: float) -> bool:
        """Return whether to check now that all that a restore of the last manifest needs is there."""
        since_s = now_s - self._checked_at_s
        if self.next_slot == NO_STATE or not self.has_written:
            return False
        if self._has_check_failed:
            return since_s >= _INTERVAL_S
        return since_s >= _CHECK_INTERVAL_S or self.checked_slot < self.flushed_slot <= self.next_slot

    def checked(self, manifest: Manifest, missing: Collection[int] | None, now_s: float) -> None:
        """Record the check of ``manifest``: the numbers of the missing manifests, or None if the check has failed."""
        self._checked_at_s = now_s
        self._has_check_failed = missing is None
        if missing:
            self._missing_manifest = max(self._missing_manifest, *missing)
        elif missing is not None:
            self.checked_slot = manifest.next_slot

    # Snapshots.

    def begin_snapshot(self, replica: Replica, now_s: float) -> None:
        """Ask for a snapshot if one is due.

        One is due, among other cases, when the log since the last snapshot is as large as that snapshot, and at least
        ``snapshot_log_bytes``. So the time for a restore stays proportional to the size of the state.
        """
        last = self.last
        applied_slot = replica.progress.applied_slot
        if last is None or self.is_over or self._has_failed or self._stage is not _Stage.NONE:
            return
        if now_s < self._retry_at_s(replica) or applied_slot < max(last.next_slot, replica.learner.first_slot, 1):
            return
        old = last.snapshot
        is_due = True
        if replica.is_ending:
            is_due = replica.view.is_last and applied_slot >= replica.view.first_slot and not self._may_release(replica)
        elif old is not None and self._continues(replica.learner):
            has_grown = last.effort_bytes - old.effort_bytes >= max(old.size_bytes, self._config.snapshot_log_bytes)
            age_s = self._age_s(last, now_s) - old.age_s
            is_old = age_s >= self._config.archive_retention_s / 2  # Retention deletes only what is before a snapshot.
            is_wanted = old.slot < self.wanted_slot <= applied_slot
            is_due = (has_grown and age_s >= _SNAPSHOT_INTERVAL_S) or is_old or is_wanted
        if is_due:
            coming = SnapshotRef(last.number + 1, applied_slot, self._run.run_id, 0, 0, last.effort_bytes)
            self._coming = replace(coming, age_s=self._age_s(last, now_s))
            self._stage = _Stage.TAKING

    def wants_snapshot(self, applied_slot: int) -> bool:
        """Return whether the replica is to take a snapshot now."""
        return self._stage is _Stage.TAKING and self._coming is not None and applied_slot >= self._coming.slot

    def taken(self, slot: int, size_bytes: int, wall_ns: int) -> SnapshotRef | None:
        """Return the name under which to upload a snapshot of this slot, or None if it is not wanted."""
        if self._coming is None or not self.wants_snapshot(slot):
            return None
        self._coming = replace(self._coming, slot=slot, size_bytes=size_bytes, wall_ns=wall_ns)
        self._stage = _Stage.UPLOADING
        return self._coming

    def uploaded(self, now_s: float, *, has_failed: bool) -> None:
        """Record the end of an upload. If it has succeeded, a manifest may name the snapshot (Rule A5)."""
        self._stage = _Stage.UPLOADED
        self._failed_uploads = self._failed_uploads + 1 if has_failed else 0
        if has_failed:
            self._coming = None
            self._stage = _Stage.NONE
            self._upload_failed_at_s = now_s
        self._drop_if_superseded()

    def _retry_at_s(self, replica: Replica) -> float:
        """Return when a snapshot may follow the last failed upload. A run that is ending does not back off."""
        failures = 1 if replica.is_ending else max(1, self._failed_uploads)
        return self._upload_failed_at_s + _UPLOAD_RETRY_S * _UPLOAD_BACKOFF[:failures][-1]

    def _uploaded(self, replica: Replica) -> SnapshotRef | None:
        coming = self._coming if self._stage is _Stage.UPLOADED else None
        return coming if coming is not None and coming.slot <= replica.progress.applied_slot else None

    def _drop_if_superseded(self) -> None:
        """Forget the uploaded snapshot once the last manifest names it, or names a newer one from another leader."""
        coming = self._coming
        named = self.last and self.last.snapshot
        is_covered = coming and named and (coming.first_manifest <= named.first_manifest or coming.slot < named.slot)
        if self._stage is _Stage.UPLOADED and is_covered:
            self._coming = None
            self._stage = _Stage.NONE

    # The replica's log.

    def needed_slot(self, log: Learner) -> int:
        """Return the first slot that the replica must keep in its log for the archive.

        Returns ``NEVER`` if the archive needs no slots, or needs more than the limit of Rule A7.
        """
        slot = 0 if self.last is None else self.last.next_slot
        if self.is_over:
            return NEVER
        if self.last is not None and not self._continues(log):
            slot = NEVER if self._coming is None else self._coming.slot
        most_bytes = self._config.max_log_bytes // _PART_OF_FULL_LOG
        if log.log_bytes <= most_bytes:
            return slot
        first, counted, size_bytes = self._counted if self._counted[0] == slot else (slot, slot, 0)
        self._counted = first, log.next_slot, size_bytes + log.grown_since(counted)[1]
        return slot if self._counted[2] <= most_bytes else NEVER

    def is_behind(self, replica: Replica) -> bool:
        """Return whether the archive may lack a slot that the replica has executed."""
        return not self.is_released and self.next_slot < replica.progress.applied_slot

    def missing_since_ns(self, log: Learner) -> int | None:
        """Return the ensemble time of the oldest slot that the archive lacks; None if that is unknown."""
        value = log.value_of(self.last.next_slot) if self.last is not None and self._continues(log) else None
        return batch.stamp_ns if value and (batch := decode_outline(value)).wall_ns else None


def _has_all(replica: Replica, manifest: Manifest) -> bool:
    """Return whether the snapshot that ``manifest`` names holds the final state of the run (Rule A4)."""
    snapshot = manifest.snapshot
    view = replica.view
    return view.is_last and snapshot is not None and view.first_slot <= snapshot.slot == manifest.next_slot
