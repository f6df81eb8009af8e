"""Run a replica's executor in a child process, and roll it back when user code crashes or hangs (Rules R20 to R23).

Once a second the executor forks a **standby**: a sleeping copy of itself, which shares its memory copy-on-write.
The supervisor keeps the log from the standby's slot on. When the executor is lost, the standby takes its place and
replays that log, up to the slot at fault. There it waits for a fault record in the log, or for another replica's
snapshot. So the rollback itself needs no snapshot, no disk and no other replica. Code that takes too much memory
(``roles.memory_monitor``) is killed, and then treated like code that has crashed.

Snapshots are taken by another fork, as in Redis: calls go on meanwhile, and a ``__getstate__`` cannot harm the state.

A fork has none of a library's threads, and polars waits for them for ever. So a fork that lacks threads never becomes
the standby. The last one from before the threads stays until the next snapshot, and from then on a rollback starts from
the last snapshot. Once a fork has got stuck in a snapshot, the executor takes the snapshots itself.

Standbys and snapshots are made only of a state that the log cannot overrule (Rule R29): one that has no uncommitted
copy, and no difference from the leader's.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice

from msgspec.structs import replace

from concoord_ray.paxos.log import NEVER
from concoord_ray.paxos.messages import Decided
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    BEFORE_ENTRIES,
    OUTSIDE_LOG,
    FaultKind,
    FaultRecord,
    Reading,
    StateCopy,
    has_raised,
    is_repaired,
    may_be_repaired,
)
from concoord_ray.protocol.decoding import decode_outline
from concoord_ray.protocol.execution_marker import Position
from concoord_ray.protocol.executor_messages import (
    PIECE_BYTES,
    Execute,
    Executed,
    ExecutorRequest,
    ExecutorResponse,
    Forked,
    Piece,
    RequestFailed,
    Restore,
    Save,
    Saved,
)
from concoord_ray.protocol.executor_results import Applied, Sizes, Usage
from concoord_ray.protocol.snapshots import SnapshotFailed, SnapshotUnusable, header
from concoord_ray.replication.anti_entropy import AntiEntropy
from concoord_ray.replication.snapshot_transfer import Snapshot
from concoord_ray.roles.executor_process import ExecutorProcess
from concoord_ray.roles.fail_stop import FailStop
from concoord_ray.roles.member_directory import Boot
from concoord_ray.roles.memory_monitor import MemoryGrowth, MemoryUse
from concoord_ray.roles.slow_log import SlowLog

logger = logging.getLogger(__name__)

#: The standby is replaced at this age, which bounds the time of a replay, or when the log since its fork has this size.
_STANDBY_AGE_S = 1.0
_STANDBY_LOG_BYTES = 32 << 20
#: If no fork can replace it, a snapshot does once the log has that size and the last snapshot's. A slot adds this much.
_SLOT_BYTES = 8 << 10
#: A fork that lacks threads is stuck if it sleeps, and has made no progress in pickling for this long.
_STUCK_S = 0.3
#: The limits of one job, which is one ``Execute`` request to the executor.
_JOB_SLOTS = 512
_JOB_BYTES = 4 << 20
#: The status shows a method once it has been running for this long.
_EXECUTING_REPORT_S = 1.0
#: At most this much time is added to a method's running time for one tick. If the whole node paused, so did the method.
_LONGEST_TICK_S = 0.5
#: The minimum timeout while the executor runs no user code. A thread that user code has started may block the process
#: even then.
_OWN_TIMEOUT_S = 30.0
#: The replica gives up if its executor dies this many times in a row without progress, and no user code is to blame.
_UNEXPLAINED_DEATHS = 8
#: The warning that the executor has ended is delayed by this long. When Ray stops a replica, it kills the executor
#: first, and that needs no warning.
_WARN_AFTER_S = 1.0
#: At a pace below 1, the executor gets no job while it has worked this much more than its share. At most the second
#: amount counts, which bounds the pause after a long job.
_EXCESS_S, _MOST_EXCESS_S = 0.05, 0.5

#: After this long a state that the log may overrule gets a snapshot all the same, since there may be no leader left.
_COMMIT_WAIT_S = 1.0

#: A function that is called with a snapshot, or with an error that no object is to blame for.
Taken = Callable[["Snapshot | SnapshotFailed"], None]


class _Watchdog:
    """Watches the time and memory of the user code in one process, and decides whether it is to blame for a death."""

    def __init__(self, timeout_s: float) -> None:
        self.position: Position | None = None
        self.running_s = 0.0
        self._timeout_s = timeout_s
        self._last_death: tuple[int, int] | None = None
        self._is_hung = False
        #: Whether the garbage collector has been running since the first half of the timeout. If so, a hang is in the
        #: collector, and not in the method.
        self._was_collecting = False
        #: The memory that the code at ``position`` has taken, and the cause for a fault record if that is too much.
        self._growth: MemoryGrowth | None = None
        self._excess = ""

    def must_stop(self, process: ExecutorProcess, passed_s: float, *, limits_memory: bool = True) -> bool:
        """Return whether a busy process has made no progress within the timeout, or takes too much memory."""
        before = self.position
        at = process.position()
        is_same = before is not None and before.step == at.step
        self.position = at
        self.running_s = self.running_s + passed_s if is_same else 0.0
        self._was_collecting = at.is_collecting and (self._was_collecting or self.running_s < self._timeout_s / 2)
        self._is_hung = self.running_s > (self._timeout_s if at.object_id else max(self._timeout_s, _OWN_TIMEOUT_S))
        if limits_memory and at.object_id and (use := process.memory_use()) is not None:
            if not is_same or self._growth is None:
                self._growth = MemoryGrowth(use, is_pickling=at.kind is FaultKind.PICKLING)
            # The measurement counts only if the same code is still running.
            self._excess = self._growth.add(use) if process.position().step == at.step else ""
        return self._is_hung or bool(self._excess)

    def reset(self) -> None:
        """Stop watching, since the process is idle or gone."""
        self.position = None
        self.running_s = 0.0
        self._is_hung = False
        self._excess = ""

    def blame(self, process: ExecutorProcess, *, may_collect: bool = False) -> FaultRecord | None:
        """Return the fault of the user code in a process that has died or must stop, or None to retry its work.

        A hang is blamed at once, but a death only if it repeats in the same slot and object. A single death proves
        nothing, since a busy process that somebody kills is always running some method. Code that has taken too much
        memory gets a second attempt too, since another process may have taken the rest of the memory for a moment.

        ``may_collect`` says that the garbage collector may start by itself. A death or hang in the collector is then
        not blamed on the running method, because the garbage may belong to any object.
        """
        is_hung = self._is_hung
        excess = self._excess
        at = self.position if excess and self.position else process.position()
        self.reset()
        is_collecting = not excess and (self._was_collecting if is_hung else at.is_collecting)
        if not at.object_id or (may_collect and is_collecting):
            return None
        if is_hung:
            return at.fault(f"did not return within method_timeout_s={self._timeout_s:g}")
        is_repeated = self._last_death == (at.slot, at.object_id)
        self._last_death = (at.slot, at.object_id)
        return at.fault(excess or process.cause_of_death()) if is_repeated else None

    def forgive(self) -> None:
        """Forget the last death, since the work that it interrupted has now succeeded."""
        self._last_death = None


class _Snapshots:
    """Takes one snapshot at a time, in the executor or in a fork of it, which is killed afterwards."""

    def __init__(self, timeout_s: float) -> None:
        #: The function that gets the snapshot. None while no snapshot is wanted.
        self.taken: Taken | None = None
        self.process: ExecutorProcess | None = None
        self.watchdog = _Watchdog(timeout_s)
        #: The warnings of libraries while the last snapshot was pickled.
        self.warnings: list[str] = []
        self._is_fork = self._is_committed = True
        self._data = ChunkedBytes()
        #: The crashes and hangs in earlier attempts at this snapshot, and in earlier snapshots. Both go into ``Save``.
        self._faults: list[FaultRecord] = []
        self._earlier: list[FaultRecord] = []

    def begin(self, process: ExecutorProcess, last_copy: bytes | None, *, is_fork: bool = True) -> None:
        """Ask ``process`` to take the snapshot. ``last_copy`` is None if its state is committed."""
        self.process = process
        self._is_fork = is_fork
        self._is_committed = last_copy is None
        self.watchdog.reset()
        process.send(Save(self._faults, self._earlier, is_fork, last_copy))

    @property
    def is_stuck(self) -> bool:
        """Whether a fork waits for something in the middle of pickling."""
        at = self.watchdog.position
        is_still = self._is_fork and self.watchdog.running_s > _STUCK_S
        return bool(is_still and at and at.object_id and self.process and self.process.is_asleep())

    def receive(self, process: ExecutorProcess, response: ExecutorResponse | None) -> Snapshot | None:
        """Handle a response of the process, or None if it has died or hangs. Return the snapshot if it is complete."""
        if type(response) is Piece:
            self._data.write(response.data)
        elif type(response) is Saved:
            for text in response.warnings:
                if text not in self.warnings:
                    logger.warning(text)
            self._earlier = response.omitted
            self.warnings = response.warnings
            self.watchdog.forgive()
            self.end(snapshot := Snapshot(response.slot, self._data, response.faults, self._is_committed))
            return snapshot
        elif (fault := response.fault if type(response) is RequestFailed else self.watchdog.blame(process)) is None:
            self.abandon()
        elif not fault.objects or any(each.objects == fault.objects for each in self._faults):
            self.end(SnapshotFailed(f"No snapshot could be taken: {fault.cause}"))
        else:  # The next attempt leaves this group out.
            self._faults.append(replace(fault, kind=FaultKind.PICKLING))
            self.abandon()
        return None

    def end(self, result: Snapshot | SnapshotFailed) -> None:
        """End the forked process, and pass the snapshot or the error to the ``taken`` callback."""
        taken = self.taken
        self.taken = None
        self._faults = []
        self.abandon()
        if taken is not None:
            taken(result)

    def abandon(self) -> None:
        """Kill the forked process. If the snapshot is still wanted, a new fork will take it."""
        if self.process is not None and self._is_fork:
            self.process.kill()
        self.process, self._data = None, ChunkedBytes()


class Supervisor:
    """Runs one replica's executor and its standby, and keeps the slots that the standby would have to replay.

    A job is one ``Execute`` request to the executor. ``done`` is called after each job, with the results of its slots
    (None if it had none) and the replies to its reads. A read that has to run again is passed back in place of its
    reply. The results of a slot are reported once, unless a fault record changes them.
    """

    def __init__(
        self,
        boot: Boot,
        anti_entropy: AntiEntropy,
        done: Callable[[Applied | None, list[Reply | Reading]], None],
        fail_stop: FailStop,
    ) -> None:
        #: The fault that waits for a fault record. Until then neither the fault's slot nor any read is executed.
        self.fault: FaultRecord | None = None
        self._anti_entropy = anti_entropy
        self._copies = anti_entropy.copies
        #: Whether this replica's copies are the next in the log, so that the executor need not wait after making one;
        #: and whether the log has ended, so that they count without being decided.
        self.leads = self.is_at_end = False
        #: The "Class.method" that has been running for more than a moment, else empty.
        self.executing = ""
        #: The slot that the executor has not got past for an election timeout, else None.
        self.stuck_slot: int | None = None
        #: Whether a rollback needs a snapshot, since it would have too much to replay, or nothing to start from.
        self.wants_snapshot = False
        #: At the last fork: how near the state was to its limits, and the executor's memory, or 0 if that is unknown.
        self.usage, self.used_bytes = Usage(), 0
        #: The sizes in the last snapshot that was taken or restored.
        self.sizes = Sizes()
        self.slow_log = SlowLog(boot.config.slow_method_s)
        #: The share of the time for which the executor may work (``replication.catching_up``), and its work beyond
        #: that.
        self.pace, self._excess_s = 1.0, 0.0
        self._boot = boot
        self._done = done
        self._receiver = partial(fail_stop.step, self._receive)
        self._watchdog = _Watchdog(boot.config.method_timeout_s)
        self._snapshots = _Snapshots(boot.config.method_timeout_s)
        self._ticked_at_s = time.monotonic()
        self._reads: list[Reading] = []
        #: The first ``_n_oldest_reads`` of them need no slot from this one on.
        self._reads_slot = self._n_oldest_reads = 0
        #: The decided values from ``_standby_slot`` on, and the fault records that apply to those slots.
        self._log: list[bytes] = []
        self._fault_records: list[FaultRecord] = []
        self._standby_slot = 0
        #: The checksum of the standby's last copy, and for how long the executor's state has not been committed.
        self._standby_copy, self._uncommitted_s = b"", 0.0
        #: Whether the executor has yet to take the leader's copy of its last slot in place of its own.
        self._is_overruled = False
        #: The executor's next slot, and the first slot whose results have not been passed to ``done``. During a replay
        #: ``_next_slot`` is the lower one.
        self._next_slot = self._reported_slot = 0
        #: The snapshot that is being restored, and the objects that have made earlier attempts crash or hang.
        self._restoring: ChunkedBytes | None = None
        self._skip: list[int] = []
        self._deaths = 0
        #: When to warn that the executor has ended; None if it has not.
        self._warn_at_s: float | None = None
        self._keeps_garbage = False
        #: Whether the last fork has lacked a library's threads, and whether any has got stuck for lack of them.
        self._lacks_threads = self._needs_threads = False
        #: The snapshot of ``_standby_slot``, for as long as it has to stand in for a standby.
        self._base: ChunkedBytes | None = None
        #: Whether the snapshot that is being taken is to become the base. It must not if its slots are rolled back.
        self._wants_base = False
        self._spawn()

    def _spawn(self) -> None:
        self._first = self._executor = ExecutorProcess(self._receiver)
        self._executor.spawn(self._boot)
        #: Whether the executor is still importing its modules or loading a snapshot. Its first fork comes after both.
        self.is_starting = True
        self._standby: ExecutorProcess | None = None
        self._needs_standby = self._is_forking_standby = True
        #: How far the executor is ahead of the standby, in time and in bytes of log.
        self._ahead_s, self._ahead_bytes = 0.0, 0
        #: The executor's current work: a job, a fork (the new process), or a snapshot to restore or to take.
        self._pending: Execute | ExecutorProcess | ChunkedBytes | _Snapshots | None = None

    # Called by the role.

    @property
    def is_idle(self) -> bool:
        """Whether no process runs anything that ``tick`` has to watch."""
        return self._pending is None and self._snapshots.taken is None and self._is_committed()

    def pickling_warnings(self) -> tuple[str, ...]:
        """Return what libraries have warned of while the last snapshot was pickled."""
        return tuple(self._snapshots.warnings)

    def execute(self, decisions: Sequence[Decided], reads: list[Reading]) -> None:
        """Execute the next decided slots, then reads."""
        for decided in decisions:
            self._log.append(decided.value)
            batch = decode_outline(decided.value)
            self._anti_entropy.decided(decided.slot, batch)
            for fault in batch.fault_records:
                self._obey(fault)
            if (batch.copies or batch.differences) and self.fault is not None and self._is_repaired(self.fault):
                self.fault = None
        self._reads += reads
        if self._reads and not self._n_oldest_reads:
            self._reads_slot = self._standby_slot + len(self._log)
            self._n_oldest_reads = len(self._reads)
        self._commit_copies()
        if self._pending is None:
            self._advance()

    def restore(self, snapshot: ChunkedBytes) -> None:
        """Replace the state by a snapshot. The next decision passed to ``execute`` must be for the snapshot's slot."""
        is_used = self._pending is not None or self._standby is not None or self._next_slot > 0
        self._standby_slot = self._next_slot = self._reported_slot = header(snapshot).next_slot
        self._log = []
        self._fault_records = []
        self.fault = None
        self._is_overruled = False
        self._anti_entropy.restored()
        self._restoring, self._skip, self._base, self.sizes = snapshot, [], snapshot, header(snapshot).sizes
        if is_used:
            self.close()
            self._spawn()
        self._advance()

    def take_snapshot(self, taken: Taken) -> None:
        """Take a snapshot that covers at least the slots passed to ``done`` so far, and call ``taken`` with it."""
        self._snapshots.taken = taken
        self.wants_snapshot = False
        self._advance()

    def drop_reads(self) -> None:
        """Forget the reads that have not started, since this replica does not lead any more."""
        del self._reads[len(self._pending.reads) if type(self._pending) is Execute else 0 :]
        self._n_oldest_reads = 0
        if self.fault is not None and self.fault.slot == OUTSIDE_LOG:
            self.fault = None

    def tick(self, now_s: float) -> None:
        """Stop user code that has run for too long or taken too much memory, renew the standby, and keep the pace.

        Restoring a snapshot may take any amount of memory: the size of the state is no method's fault.
        """
        passed_s = min(now_s - self._ticked_at_s, _LONGEST_TICK_S)
        self._ticked_at_s = now_s
        watchdog = self._watchdog
        if self._pending is None or self._pending is self._snapshots:
            watchdog.reset()
        elif watchdog.must_stop(self._executor, passed_s, limits_memory=self._restoring is None):
            self._receive(self._executor, None)
        snapshots = self._snapshots
        if snapshots.process and snapshots.watchdog.must_stop(snapshots.process, passed_s):
            self._receive(snapshots.process, None)
        if self._lacks_threads and snapshots.is_stuck:
            logger.info("a library needs its threads to pickle, so from now on calls wait while a snapshot is taken")
            self._needs_threads = True
            snapshots.abandon()
            self._advance()
        at = watchdog.position
        self.executing = at.activity if at is not None and watchdog.running_s >= _EXECUTING_REPORT_S else ""
        is_stuck = at is not None and watchdog.running_s >= self._boot.config.election_timeout_s
        self.stuck_slot = self._slot_of(at) if at is not None and is_stuck else None
        self.slow_log.sample(at if self._restoring is None else None, watchdog.running_s, passed_s)
        if self._warn_at_s is not None and now_s >= self._warn_at_s:
            self._warn_at_s = None
            logger.warning("the executor process has ended or hung, and was replaced; nothing is lost")
        if self._is_committed():
            self._uncommitted_s = 0.0
        else:
            self._uncommitted_s += passed_s
            self._commit_copies()
            self._advance()
        if self._ahead_bytes:
            self._ahead_s += passed_s
            if self._ahead_s >= _STANDBY_AGE_S or self._ahead_bytes >= _STANDBY_LOG_BYTES:
                self._needs_standby = True
                self._advance()
        if self.pace < 1 or self._excess_s:
            excess_s = self._excess_s + passed_s * ((type(self._pending) is Execute) - self.pace)
            self._excess_s = min(max(excess_s, 0.0), _MOST_EXCESS_S) if self.pace < 1 else 0.0
            self._advance()

    def _slot_of(self, at: Position) -> int | None:
        """Return the slot that another replica must have executed to be past the executor's position.

        Returns None for a read that is still running, because a change of leader would not help: no other replica runs
        that read now, and it would hold up the next leader too.
        """
        if at.object_id and at.slot != OUTSIDE_LOG:
            return max(at.slot, self._reported_slot)
        if at.method and not self._executor.is_stopped():
            return None
        sent = len(self._pending.values) if type(self._pending) is Execute else 0
        return max(self._next_slot + sent, self._reported_slot)

    def memory_use(self) -> MemoryUse | None:
        """Measure the memory of the executor and of its node. Returns None if that is not possible."""
        return self._executor.memory_use()

    def close(self) -> None:
        """End all processes."""
        self._kill_executor()
        if self._standby is not None:
            self._standby.kill()
        self._snapshots.abandon()
        self._first.kill_all()

    # Requests and responses.

    def _advance(self) -> None:
        """Send the executor its next request, if it is idle."""
        if self._pending is not None:
            return
        if self._restoring is not None:
            self._pending = self._restoring
            self._executor.stream(_restoration(self._restoring, self._skip))
        elif self._may_fork_standby() or (self._may_save() and not self._needs_threads):
            self._fork()
        elif self._may_save():
            self._pending, self._wants_base = self._snapshots, self._is_committed()
            self._snapshots.begin(self._executor, self._last_committed_copy(), is_fork=False)
        elif self._excess_s < _EXCESS_S and (job := self._next_job()) is not None:
            self._pending = job
            self._executor.send(job)

    def _fork(self) -> None:
        self._is_forking_standby = self._may_fork_standby()
        try:
            self._pending = self._executor.fork()
        except OSError as error:
            self._fork_failed(str(error))
            self._advance()

    def _fork_failed(self, reason: str) -> None:
        """Handle a failed fork: keep the old standby, and fail any pending snapshot. Both are tried again later."""
        text = f"The executor cannot fork: {reason}."
        logger.warning(text)
        self._needs_standby = False
        self._ahead_s = 0.0
        self._snapshots.end(SnapshotFailed(text))

    def _may_save(self) -> bool:
        if self._snapshots.taken is None:
            return False
        return self._wants_to_save() and (self._is_committed() or self._uncommitted_s >= _COMMIT_WAIT_S)

    def _wants_to_save(self) -> bool:
        snapshots = self._snapshots
        return snapshots.taken is not None and snapshots.process is None and self._next_slot >= self._reported_slot

    def _may_fork_standby(self) -> bool:
        """Return whether to fork a standby. A restored state with differences gets one, since none is better."""
        has_better = self._anti_entropy.differences and self._standby
        return self._needs_standby and not self._has_own_copy() and not has_better

    def _has_to_fork(self) -> bool:
        """Return whether a standby or a snapshot waits only for the state's copies to be committed."""
        return (self._needs_standby or self._wants_to_save()) and not self._anti_entropy.differences

    # Copies of states.

    def _has_own_copy(self) -> bool:
        """Return whether the executor's state has a copy that is not committed."""
        return self._is_overruled or ((own := self._copies.first_own) is not None and own.slot < self._next_slot)

    def _is_committed(self) -> bool:
        return not (self._anti_entropy.differences or self._has_own_copy())

    def _last_committed_copy(self) -> bytes | None:
        """Return ``Save.last_copy`` for a snapshot that begins now."""
        own = self._copies.first_own
        self._uncommitted_s = 0.0
        return None if self._is_committed() else self._copies.last if own is None else own.previous

    def _commit_copies(self) -> None:
        """Compare the executor's own copies with the log. Undo one that the log has overruled (Rule R30)."""
        if self._copies.first_own is None:
            return
        if (lost := self._copies.commit()) is None:
            if self.is_at_end and self._has_own_copy():
                self._copies.drop_from(0)
            return
        own, decided = lost
        is_last = own.slot + 1 == self._next_slot and type(self._pending) is not Execute
        if is_last and decided and _outline(decided) == _outline(own):
            self._copies.last = own.previous
            self._is_overruled = True
        else:
            self._snapshots.abandon()
            self._roll_back()
            self._reported_slot = min(self._reported_slot, own.slot)

    # Jobs.

    def _next_job(self) -> Execute | None:
        first = self._next_slot - self._standby_slot
        end = len(self._log)
        if self._next_slot < self._reported_slot:
            end = self._reported_slot - self._standby_slot
        if self.fault is not None and self.fault.slot != OUTSIDE_LOG:
            end = min(end, self.fault.slot - self._standby_slot)
        may_read = self.fault is None and not self._anti_entropy.differences
        reads = []
        if (own := self._copies.first_own) is not None:
            if may_read and self._n_oldest_reads and self._reads_slot <= self._next_slot:
                # A job ends at its first copy. So with many of those it would never get to the reads at its end.
                reads = self._reads[: self._n_oldest_reads]
                end = first
            # A follower waits for the leader's copy. A leader waits for its own only when it has to fork, and could
            # otherwise keep making new ones. Large repairs are rare, so there the fork waits, and not the calls.
            if not self.leads or (self._has_to_fork() and not self._anti_entropy.waits_only_for_large_repair):
                end = min(end, own.slot + 1 - self._standby_slot)
        elif self._is_overruled and self._has_to_fork():
            end = first  # The job only takes the leader's copy, since the next slot may make another copy.
        values = []
        size_bytes = 0
        for value in self._log[first : min(end, first + _JOB_SLOTS)]:
            values.append(value)
            size_bytes += len(value)
            if size_bytes >= _JOB_BYTES:
                break
        self._ahead_bytes += size_bytes
        if may_read and first + len(values) == len(self._log):
            reads = self._reads.copy()
        if not (values or reads or self._is_overruled):
            return None
        plan = self._copies.plan(self._next_slot + len(values))
        return Execute(values, self._fault_records, reads, self._keeps_garbage, self.slow_log.take_sampled(), plan)

    def _receive(self, process: ExecutorProcess, response: ExecutorResponse | None) -> None:
        """Handle a response of ``process``. ``response`` is None if that process has died or hangs."""
        if type(response) is Executed:
            self._executed(response)
        elif process is self._snapshots.process:
            if snapshot := self._snapshots.receive(process, response):
                self.sizes = header(snapshot.data).sizes
            if snapshot and self._wants_base and not snapshot.faults and snapshot.slot >= self._standby_slot:
                self._rely_on(snapshot.slot, None, snapshot.data)
            if process is self._executor and type(response) is not Piece:
                self._pending = None
                if snapshot is None:
                    self._roll_back()
        elif process is self._standby:
            self._standby = None
            self._needs_standby = True
        elif type(response) is Forked:
            self._forked(response)
        elif type(response) is RequestFailed:
            self._failed(response.fault)
        elif process is self._executor:
            self._died()
        self._advance()

    def _executed(self, response: Executed) -> None:
        applied = response.applied
        is_replay = self._next_slot < self._reported_slot
        if applied is not None and applied.raised and (fault := self._unexpected(applied)):
            self._failed(fault)
            return
        self._pending = self._restoring = None
        if response.names is not None:
            self.slow_log.learn_names(*response.names)
        if applied is not None:
            self._next_slot = applied.next_slot
            self._is_overruled = False
            self._copies.executed(applied)
            if applied.differences or self._anti_entropy.differences:
                self._note_differences(applied.differences)
            if not is_replay:
                self._reported_slot = applied.next_slot
        if self._deaths and (response.replies or not is_replay):
            self._deaths = 0
            self._needs_standby = True
            self._keeps_garbage = False
            self._watchdog.forgive()
        replies: list[Reply | Reading] = []
        if response.replies:
            for index, (reply, read) in enumerate(zip(response.replies, self._reads, strict=False)):
                if reply is not None and (index in response.held_reads or self._copies.holds_later_read(reply)):
                    self._copies.hold(reply, read)
                else:
                    replies.append(reply or read)
            del self._reads[: len(response.replies)]
            self._n_oldest_reads = 0
        self._done(None if is_replay else applied, replies)
        self._commit_copies()

    def _note_differences(self, differences: tuple[FaultRecord, ...]) -> None:
        """Keep the executor's differences. One from before the standby is put at the first slot that can be undone."""
        first = self._standby_slot
        found = tuple(it if it.slot >= first else replace(it, slot=first, entry=BEFORE_ENTRIES) for it in differences)
        if found != self._anti_entropy.differences:  # ``QuarantineProposer`` takes another instance for a new fault.
            self._anti_entropy.differences = found

    def _forked(self, response: Forked) -> None:
        copy = self._pending
        self._pending = None
        self.is_starting = False
        assert isinstance(copy, ExecutorProcess)
        self.usage, self.used_bytes = response.usage, use.used_bytes if (use := self.memory_use()) else 0
        if not response.pid or not copy.is_open:
            copy.kill()
            self._fork_failed("its node is short of memory or of processes")
            return
        copy.pid = response.pid
        self._lacks_threads = response.has_threads
        if not self._is_forking_standby:
            self._wants_base = self._lacks_threads and self._is_committed()
            self._snapshots.begin(copy, self._last_committed_copy())
            return
        self._needs_standby, self._ahead_s, self._ahead_bytes = False, 0.0, int(not response.is_trimmed)
        if self._lacks_threads:
            copy.kill()
            log_bytes = sum(map(len, self._log)) + _SLOT_BYTES * len(self._log)
            is_far_back = log_bytes >= max(_STANDBY_LOG_BYTES, len(self._base or b""))
            self.wants_snapshot = is_far_back or not (self._standby or self._base)
        else:
            self._rely_on(self._next_slot, copy, None)

    def _rely_on(self, slot: int, standby: ExecutorProcess | None, base: ChunkedBytes | None) -> None:
        """Let rollbacks start from a standby or a snapshot that has the state at ``slot``, and drop the log below."""
        if self._standby is not None:
            self._standby.kill()
        del self._log[: slot - self._standby_slot]
        self._fault_records = [each for each in self._fault_records if each.slot >= slot]
        self._copies.chain.drop_below(slot)
        self._standby_copy = self._copies.last
        self.wants_snapshot = False
        self._standby_slot = slot
        self._standby = standby
        self._base = base
        self._skip = []

    # Faults.

    def _unexpected(self, applied: Applied) -> FaultRecord | None:
        """Find the first call that has raised here but not on the leader, and that no copy follows (Rule R24)."""
        for fault in applied.raised if self._standby or self._base else ():
            later = map(decode_outline, islice(self._log, fault.slot - self._standby_slot + 1, None))
            if has_raised(fault, later) is False and not self._is_repaired(fault):
                return fault
        return None

    def _is_repaired(self, fault: FaultRecord) -> bool:
        """Return whether the log has, or promises, a copy that replaces what a call has left that has raised here."""
        chain = self._copies.chain
        is_promised = may_be_repaired(fault) and chain.promised.get(fault.objects[0], -1) > fault.slot
        return is_promised or is_repaired(fault, chain.after(self._copies.last, NEVER))

    def _died(self) -> None:
        self._deaths += 1
        fault = self._watchdog.blame(self._executor, may_collect=not self._keeps_garbage)
        self._keeps_garbage |= self._executor.position().is_collecting
        if fault is not None:
            self._deaths = 1
            self._warn_at_s = None
            self._failed(fault)
        elif self._deaths >= _UNEXPLAINED_DEATHS:
            raise RuntimeError(f"the executor process has died {self._deaths} times in a row, outside of user code")
        else:
            self._warn_at_s = self._warn_at_s or time.monotonic() + _WARN_AFTER_S
            self._roll_back()

    def _failed(self, fault: FaultRecord) -> None:
        if not fault.objects:
            raise (RuntimeError if self._restoring is None else SnapshotUnusable)(fault.cause)
        logger.warning("the executor has stopped: %s", fault)
        if self._restoring is not None:
            if fault.objects[0] in self._skip:
                raise SnapshotUnusable(f"The snapshot cannot be restored: {fault}")
            self._skip += fault.objects
        else:
            self.fault = fault
        self._roll_back()

    def _obey(self, record: FaultRecord) -> None:
        """Make the executor apply ``record`` at ``record.slot``. Roll back if it has already begun that slot.

        If even the standby is past that slot, no rollback is possible, and the executor will report the record as late
        (Rule R23).
        """
        fault = self.fault
        if record.slot < self._standby_slot:
            return
        self._fault_records = [*self._fault_records, record]
        if fault is not None and (record.slot <= fault.slot or record.objects == fault.objects):
            self.fault = None
        started_below = self._next_slot + (len(self._pending.values) if type(self._pending) is Execute else 0)
        if record.slot < started_below:
            if self._standby is None and self._base is None:
                return
            self._snapshots.abandon()
            self._roll_back()
        self._copies.drop_from(record.slot)
        self._reported_slot = min(self._reported_slot, record.slot)

    def _roll_back(self) -> None:
        """Replace the executor by its standby. If there is none, start a new process from the base, or from slot 0."""
        if self._standby is not None:
            self._kill_executor()
            self._executor = self._standby
            self._standby = None
            self._needs_standby = True
            self._pending = None
        elif self._base is not None or self._standby_slot == 0:
            self._restoring = self._base
            self.close()
            self._spawn()
        else:
            raise RuntimeError("the executor process and its standby have both died")
        self._next_slot = self._standby_slot
        self._wants_base = False
        self._copies.next_slot = self._standby_slot
        self._copies.last = self._standby_copy
        self._is_overruled = False
        self._anti_entropy.differences = ()

    def _kill_executor(self) -> None:
        self._executor.kill()
        self._watchdog.reset()
        if isinstance(self._pending, ExecutorProcess):
            self._pending.kill()


def _outline(copy: StateCopy) -> object:
    """Return what two copies must share if one is to replace the other without a rollback."""
    return copy.slot, copy.objects, copy.tokens


def _restoration(snapshot: ChunkedBytes, skip: list[int]) -> Iterator[ExecutorRequest]:
    for begin in range(0, len(snapshot), PIECE_BYTES):
        yield Piece(snapshot.cut(begin, PIECE_BYTES))
    yield Restore(skip)
