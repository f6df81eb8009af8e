"""The state to which a replica's executor can be rolled back, and the log that follows that state.

The executor is the child process that runs user code. Once a second it forks a **standby**: a sleeping copy of itself,
which shares its memory copy-on-write. When the executor is lost, the standby replaces it and replays the log since the
fork. So a rollback needs no snapshot, no disk and no other replica.

A fork does not inherit a library's threads, and polars waits for them for ever. So a fork that is missing threads never
becomes the standby. The last standby from before the threads stays until the next snapshot, and from then on a rollback
starts a new process from the last snapshot.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.executor_messages import PIECE_BYTES, ExecutorRequest, Piece, Restore
from concoord_ray.protocol.snapshots import SnapshotUnusable
from concoord_ray.protocol.user_code_faults import FaultRecord
from concoord_ray.roles.supervision.executor_process import ExecutorProcess

#: The standby is replaced at this age, which bounds the time of a replay, or when the log since its fork has this size.
_STANDBY_AGE_S = 1.0
_STANDBY_LOG_BYTES = 32 << 20
#: Without usable forks, a snapshot is due once the log reaches that size and the last snapshot's. Each slot adds this.
_SLOT_BYTES = 8 << 10
#: The limits of one job, which is one ``Execute`` request to the executor.
_JOB_SLOTS = 512
_JOB_BYTES = 4 << 20


class RollbackPoint:
    """A standby or a snapshot with the state at ``slot``, and all that is needed to replay the log from there.

    There is neither from the death of a standby until the next fork. At slot 0 a new process suffices even then.
    """

    def __init__(self) -> None:
        self.slot = 0  # The standby or the snapshot has the effects of all slots below this one.
        self.standby: ExecutorProcess | None = None
        self.snapshot: ChunkedBytes | None = None
        #: The decided values from ``slot`` on, and the fault records that apply to those slots.
        self.log: list[bytes] = []
        self.fault_records: list[FaultRecord] = []
        #: Whether the executor is to fork a new standby.
        self.needs_standby = True
        #: Whether a snapshot is needed, since no fork can be the standby and the rollback point is too old or gone.
        self.wants_snapshot = False
        #: Whether the snapshot in progress may become the rollback point. A rollback, which undoes slots, clears this.
        self.awaits_snapshot = False
        #: The ids of the objects in ``snapshot`` whose unpickling has crashed or hung. The next restore skips them.
        self._unloadable: list[int] = []
        #: The time since the executor ran its first slot after its last fork, and the bytes of log that it ran since.
        self._ahead_s = 0.0
        self._ahead_bytes = 0

    @property
    def has_state(self) -> bool:
        """Whether there is a standby or a snapshot."""
        return self.standby is not None or self.snapshot is not None

    def values_from(self, slot: int) -> Iterator[bytes]:
        """Return the decided values from a slot on."""
        return islice(self.log, slot - self.slot, None)

    def take_job_values(self, first_slot: int, end_slot: int) -> list[bytes]:
        """Return the values between two slots that fit into one executor request, and add them to the standby's lag."""
        values = []
        size_bytes = 0
        for value in self.log[first_slot - self.slot : min(end_slot, first_slot + _JOB_SLOTS) - self.slot]:
            values.append(value)
            size_bytes += len(value)
            if size_bytes >= _JOB_BYTES:
                break
        self._ahead_bytes += size_bytes
        return values

    def age(self, elapsed_s: float) -> bool:
        """Add a tick's elapsed time. If the standby is now too far behind, set ``needs_standby`` and return True."""
        if not self._ahead_bytes:
            return False
        self._ahead_s += elapsed_s
        is_too_old = self._ahead_s >= _STANDBY_AGE_S or self._ahead_bytes >= _STANDBY_LOG_BYTES
        if is_too_old:
            self.needs_standby = True
        return is_too_old

    # Forks.

    def on_fork(self, *, needs_another: bool) -> None:
        """Record that the executor has forked for a standby. With ``needs_another`` it forks again even if idle."""
        self.needs_standby = False
        self._ahead_s = 0.0
        self._ahead_bytes = 1 if needs_another else 0

    def postpone_fork(self) -> None:
        """Keep the old standby for another ``_STANDBY_AGE_S``, since the executor cannot fork now."""
        self.needs_standby = False
        self._ahead_s = 0.0

    def on_unusable_fork(self) -> None:
        """Keep the old rollback point, as a fork is missing threads. Request a snapshot if it is too old or gone."""
        log_bytes = sum(map(len, self.log)) + _SLOT_BYTES * len(self.log)
        is_far_back = log_bytes >= max(_STANDBY_LOG_BYTES, len(self.snapshot or b""))
        self.wants_snapshot = is_far_back or not self.has_state

    def lose_standby(self) -> None:
        """Drop the standby, which has died or has become the executor, and request another."""
        self.standby = None
        self.needs_standby = True

    def on_new_executor(self) -> None:
        """Record that the executor and its standby are gone, and a new process is starting."""
        self.lose_standby()
        self._ahead_s = 0.0
        self._ahead_bytes = 0

    # Moving the point.

    def move_to(
        self, slot: int, *, standby: ExecutorProcess | None = None, snapshot: ChunkedBytes | None = None
    ) -> None:
        """Advance the rollback point to a standby or a snapshot at a later slot, and drop the log below that slot."""
        if self.standby is not None:
            self.standby.kill()
        del self.log[: slot - self.slot]
        self.fault_records = [record for record in self.fault_records if record.slot >= slot]
        self.slot = slot
        self.standby = standby
        self.snapshot = snapshot
        self.wants_snapshot = False
        self._unloadable = []  # These were the objects to skip when restoring the previous snapshot.

    def reset(self, slot: int, snapshot: ChunkedBytes) -> None:
        """Reset the rollback point to a snapshot that replaces the executor's state, and drop the whole log."""
        self.slot = slot
        self.snapshot = snapshot
        self.log = []
        self.fault_records = []
        self._unloadable = []

    # Restoring the snapshot.

    def restore_requests(self) -> Iterator[ExecutorRequest]:
        """Return the requests that make a new executor restore ``snapshot``. Each piece is cut when it is needed."""
        assert self.snapshot is not None
        return _restore_requests(self.snapshot, self._unloadable)

    def leave_out(self, fault: FaultRecord) -> None:
        """Restore ``snapshot`` without the objects of this fault. Raises SnapshotUnusable if that was tried."""
        if fault.objects[0] in self._unloadable:
            raise SnapshotUnusable(f"The snapshot cannot be restored: {fault}")
        self._unloadable += fault.objects


def _restore_requests(snapshot: ChunkedBytes, skip: list[int]) -> Iterator[ExecutorRequest]:
    for begin in range(0, len(snapshot), PIECE_BYTES):
        yield Piece(snapshot.cut(begin, PIECE_BYTES))
    yield Restore(skip)
