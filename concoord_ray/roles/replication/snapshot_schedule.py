"""Decide when a replica takes a snapshot for its disk: mainly once the log has grown by the last snapshot's size.

Writing snapshots then costs no more than writing the log. Each slot counts with a fixed overhead, since even a small
slot costs a commit and a replay. Age also makes a snapshot due, the sooner the smaller the state is.
"""

from __future__ import annotations

from typing import NamedTuple

from concoord_ray.config import Config
from concoord_ray.paxos.log import COPIES, Learner
from concoord_ray.paxos.replica import Replica

#: This many slots make a snapshot due, however small they are.
_LOG_SLOTS = 16384
#: A snapshot is due when the log has grown by its limit divided by this number.
_PARTS_OF_FULL_LOG = 4
#: A snapshot is due by age after as many seconds as the last one's size divided by this rate. That writes up to
#: about 90 MB a day. A snapshot smaller than ``_MIN_AGEING_BYTES`` counts as having that size.
_AGEING_BYTES_PER_S = 1 << 10
_MIN_AGEING_BYTES = 8 << 10
#: A change in the executor's memory makes a snapshot due if it reaches this size, and the peak divided by this number.
_CHANGE_BYTES = 8 << 20
_CHANGE_PARTS = 8
#: A leader lets its log grow this many times as much as a follower does before a snapshot is due.
_LEADER_GROWTH = 4
#: Growth by this many bytes of values or more makes a snapshot due only once the last one has this age.
_BULK_BYTES = 1 << 20
_BULK_INTERVAL_S = 1.0


class _MemoryRange(NamedTuple):
    min_bytes: int
    max_bytes: int


class SnapshotSchedule:
    """Decides when a replica writes a snapshot to its disk; the replica's role takes and writes it.

    A snapshot is due:

    - When the log has grown by the size of the last snapshot, and by ``snapshot_log_bytes`` at least, so that writing
      snapshots never costs more than writing the log. Each slot counts with a fixed overhead, so that ``_LOG_SLOTS``
      slots make a snapshot due however small they are. The reason is that even a small slot costs a commit on the
      disks, and is proposed and executed again after a restart. Bulk data cause such a snapshot at most once a second:
      a few large calls fill ``snapshot_log_bytes``, and a fork costs more than they do, however small the state is.
    - When the log has grown by a quarter of its limit. A snapshot of a larger state would otherwise come late, or
      never: a full log accepts no more commands, and is retained until snapshots cover it.
    - When the last snapshot is old for its size: after 8 s for a small state, after 33 minutes for 2 MB. This keeps the
      replay after a crash short (Rule R24), even if the log grows slowly.
    - When the executor's memory has fallen, since only a snapshot reclaims the disk space of deleted data. If the
      memory has grown, a snapshot is due once the replica is quiescent, so that the sizes in the status catch up.
    - When an epoch has begun. The next view change has to wait until the earlier epochs are on the replicas' disks.
    - When the log begins after ``durable_slot``, as it does after restoring another replica's snapshot. This replica
      could then not restart from its own disk alone.
    - Until ``wanted_slot`` is reached: after a fault record, so that a restart does not run into its fault again; after
      a gap in the log files; and at an orderly stop.
    - When the last snapshot was removed or could not be written (``is_missing``).

    The leader takes these snapshots only if fewer than two other replicas can, because pickling delays everything else.
    With ``storage=`` the leader always takes a few, since each replica's disk must be able to restore the ensemble
    (Rule R15).
    """

    def __init__(self, config: Config) -> None:
        """Derive the thresholds from ``config``, and start counting growth and age from zero."""
        #: The effects of every slot below this one are on disk.
        self.durable_slot = 0
        #: A snapshot is due until ``durable_slot`` has reached this one.
        self.wanted_slot = 0
        #: Whether a disk fault has lost the last snapshot or the log files, so that a snapshot has to be written again.
        self.is_missing = False
        self._is_writing = False
        self._has_log_files = bool(config.storage)  # With ``storage=``, the leader's disk needs snapshots too.
        self._min_growth_bytes = config.snapshot_log_bytes  # The growth that makes a snapshot of a small state due.
        self._max_growth_bytes = config.max_log_bytes // _PARTS_OF_FULL_LOG  # The same for a state of any size.
        self._slot_overhead_bytes = config.snapshot_log_bytes // _LOG_SLOTS
        #: The size and the age of the last snapshot.
        self._last_bytes = 0
        self._age_s = 0.0
        #: The growth of the log since the last snapshot, with and without the overhead of its slots.
        self._log_bytes = 0
        self._value_bytes = 0
        #: The range of the executor's memory since a change in it last made a snapshot due.
        self._memory: _MemoryRange | None = None

    def record_memory(self, used_bytes: int, slot: int, *, is_quiescent: bool) -> None:
        """Record the executor's memory (0 if unknown), and make a snapshot of ``slot`` due if it has changed much."""
        if not used_bytes:
            self._memory = None
            return
        min_bytes, max_bytes = self._memory or (used_bytes, used_bytes)
        # Only a snapshot reclaims the disk space of deleted data. Growth merely outdates the sizes in the status, which
        # can wait until the replica is quiescent (idle).
        fallen_bytes = max_bytes - used_bytes
        grown_bytes = used_bytes - min_bytes if is_quiescent else 0
        if max(fallen_bytes, grown_bytes) >= max(_CHANGE_BYTES, max_bytes // _CHANGE_PARTS):
            self._memory = None
            self.want(slot)
        else:
            self._memory = _MemoryRange(min(min_bytes, used_bytes), max(max_bytes, used_bytes))

    def want(self, slot: int) -> None:
        """Make snapshots due until the disk has a snapshot that covers every slot below ``slot``."""
        self.wanted_slot = max(self.wanted_slot, slot)

    def add_age(self, elapsed_s: float) -> None:
        """Add ``elapsed_s`` to the age of the last snapshot."""
        self._age_s += elapsed_s

    def record_durable(self, slot: int, size_bytes: int) -> None:
        """Record that the disk holds a snapshot of this slot."""
        self.durable_slot = slot
        self._last_bytes = size_bytes

    def record_growth(self, slots: int, size_bytes: int) -> None:
        """Record that the log has grown by this many slots, with values of ``size_bytes`` in total."""
        self._log_bytes += slots * self._slot_overhead_bytes + size_bytes
        self._value_bytes += size_bytes

    def is_due(self, replica: Replica) -> bool:
        """Return whether this replica should write a snapshot now, to bound the log and the replay after a restart.

        Pickling delays calls, so a leader with enough followers takes only the few snapshots that its own log files
        (``storage=``) need (Rule R15).
        """
        applied_slot = replica.progress.applied_slot
        view = replica.view
        if self._is_writing:
            return False
        if self.is_missing:  # The file was lost, so write it again even if no slot is new.
            return applied_slot >= self.durable_slot
        if applied_slot <= self.durable_slot:
            return False
        is_wanted = self.durable_slot < self.wanted_slot  # Requested, as after a fault record or at a stop.
        if view.is_last:  # The ensemble is ending. An optional snapshot would delay the final one, for the archive.
            return is_wanted
        is_old = self._age_s * _AGEING_BYTES_PER_S >= max(self._last_bytes, _MIN_AGEING_BYTES)
        is_too_soon = self._value_bytes >= _BULK_BYTES and self._age_s < _BULK_INTERVAL_S  # Bulk data: rate-limit.
        growth = 0.0 if is_too_soon else self._log_bytes / max(self._last_bytes, self._min_growth_bytes)
        if replica.is_leader and replica.progress.count_reporting(view) >= COPIES:
            return self._has_log_files and (is_wanted or is_old or growth >= _LEADER_GROWTH)
        is_filling_up = self._value_bytes >= self._max_growth_bytes  # A full log would stop all commands.
        # A view change waits until earlier views are on disk, and a restart needs the log to continue the snapshot.
        is_needed_for_restart = self.durable_slot < max(view.first_slot, replica.learner.first_slot)
        return is_wanted or is_old or growth >= 1 or is_filling_up or is_needed_for_restart

    def begin_write(self, slot: int, learner: Learner) -> bool:
        """Return whether a snapshot of this slot should be written. If so, record that the write has begun.

        Slots that were decided after the snapshot was taken count towards the next snapshot.
        """
        is_newer = slot > self.durable_slot or (self.is_missing and slot == self.durable_slot)  # Or a lost file.
        if self._is_writing or not is_newer:
            return False
        self._is_writing = True
        self.is_missing = False
        self._log_bytes = 0
        self._value_bytes = 0
        self._age_s = 0.0
        self.record_growth(*learner.grown_since(slot))
        return True

    def finish_write(self, slot: int, size_bytes: int) -> None:
        """Record that the snapshot of ``begin_write`` is on disk."""
        self._is_writing = False
        self.record_durable(slot, size_bytes)

    def abandon_write(self) -> None:
        """Record that the snapshot of ``begin_write`` could not be written. The disk still has the previous one."""
        self._is_writing = False
