"""Give a replica's executor its work, and roll it back when user code crashes or hangs (Rules R20 to R23).

The executor is a child process that runs all user code, one request at a time (``Activity``). A **job** is a request to
execute some slots and then some reads. When the executor is lost, its **standby** (a sleeping fork with an earlier
state, see ``rollback_point``) replaces it and replays the log up to the slot at fault. There it waits for a **fault
record** (a log entry that skips the call and quarantines its object), or for a peer's snapshot. Code that hangs or uses
too much memory is killed (``watchdog``), and then treated like code that has crashed. Reads are not in the log, so
their faults have the slot ``OUTSIDE_LOG``. The **rollback point** is the standby's state, or else a snapshot.

A state is **in doubt** while it diverges from the leader's (``_anti_entropy.differences``) and the log has not reported
that. It does not replace the standby, and its snapshot is delayed (``snapshot_fork``), since a fault record may yet
undo the calls that have diverged (Rule R27). The **slow log** is a sampling profiler of user code, for the status.
"""

from __future__ import annotations

import enum
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from concoord_ray.paxos.messages import Decided
from concoord_ray.protocol.applied import Applied, CallRaised
from concoord_ray.protocol.batches import Batch, has_raised, is_reported
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Reading
from concoord_ray.protocol.decoding import decode_outline
from concoord_ray.protocol.execution_marker import Position
from concoord_ray.protocol.executor_messages import (
    Execute,
    Executed,
    ExecutorResponse,
    Forked,
    Piece,
    RequestFailed,
    Surveyed,
)
from concoord_ray.protocol.executor_results import Sizes, Usage
from concoord_ray.protocol.snapshots import SnapshotFailed, SnapshotUnusable, header
from concoord_ray.protocol.user_code_faults import OUTSIDE_LOG, FaultRecord
from concoord_ray.roles.messaging.member_directory import Boot
from concoord_ray.roles.process.fail_stop import FailStop
from concoord_ray.roles.process.memory_monitor import MemoryUse
from concoord_ray.roles.replication.anti_entropy import AntiEntropy
from concoord_ray.roles.supervision.executor_pace import Pace
from concoord_ray.roles.supervision.executor_process import ExecutorProcess
from concoord_ray.roles.supervision.rollback_point import RollbackPoint
from concoord_ray.roles.supervision.snapshot_fork import OnTaken, SnapshotTaker
from concoord_ray.roles.supervision.surveys import Surveys
from concoord_ray.roles.supervision.watchdog import Deaths, Watchdog
from concoord_ray.roles.telemetry.slow_log import SlowLog

logger = logging.getLogger(__name__)

#: The status shows a method once it has been running for this long.
_EXECUTING_REPORT_S = 1.0
#: At most this much time is added to a method's running time for one tick. If the whole node paused, so did the method.
_MAX_TICK_S = 0.5
#: After this long, a state that is in doubt gets a snapshot anyway, since there may be no leader left.
_IN_DOUBT_TIMEOUT_S = 1.0


class Activity(enum.Enum):
    """The request that the executor is working on. Its response makes the executor idle again, as does a rollback."""

    IDLE = enum.auto()
    #: It executes a job: some slots, and then some reads.
    EXECUTING = enum.auto()
    #: It is a new process, and loads the snapshot of the rollback point.
    RESTORING = enum.auto()
    FORKING_STANDBY = enum.auto()
    FORKING_FOR_SNAPSHOT = enum.auto()
    #: It takes a snapshot itself, because a fork would be missing a library's threads.
    SAVING = enum.auto()
    #: It measures its objects, for the metrics.
    SURVEYING = enum.auto()


# These two are on the path of every call, and a global is looked up faster than an enum member.
_IDLE = Activity.IDLE
_EXECUTING = Activity.EXECUTING


class ExecutorStatus:
    """The supervisor's observations of its executor, for the member's report and for the replica's core."""

    def __init__(self, slow_method_s: float) -> None:
        """Hold the supervisor's observations of its executor, for the status and for the replica's own decisions."""
        #: Whether the executor is still importing its modules or loading a snapshot. Its first fork comes after both.
        self.is_starting = True
        #: The "Class.method" that has been running for more than a moment, else empty.
        self.executing = ""
        #: The slot at which the executor has been stuck for an election timeout, else None. If a peer has executed that
        #: slot, a stuck leader hands over to it.
        self.stuck_slot: int | None = None
        #: At the last fork: how near the state was to limits such as ``max_objects``, and the executor's memory or 0.
        self.usage = Usage()
        self.used_bytes = 0
        #: The largest objects, with their sizes, in the last snapshot that was taken or restored.
        self.sizes = Sizes()
        self.slow_log = SlowLog(slow_method_s)  # A sampling profiler. A call is slow from ``slow_method_s`` on.


class Supervisor:
    """Chooses the requests for one replica's executor, and handles its responses and its death.

    A job is one ``Execute`` request to the executor. ``done`` is called after each job, with the results of its slots
    (None if it had none) and the replies to its reads. A read that has to run again is passed back instead of its
    reply. The results of a slot are reported once, unless a fault record changes them.
    """

    def __init__(
        self,
        boot: Boot,
        anti_entropy: AntiEntropy,
        done: Callable[[Applied | None, list[Reply | Reading]], None],
        fail_stop: FailStop,
    ) -> None:
        """Spawn an executor. ``done`` is called after each job, with the results of its slots and of its reads."""
        #: The fault that waits for a fault record. Until then neither the fault's slot nor any read is executed.
        self.fault: FaultRecord | None = None
        self.status = ExecutorStatus(boot.config.slow_method_s)
        self.pace = Pace()  # Throttles a leader's executor, so that a slower replica can catch up.
        #: Whether jobs return the replies of their slots. Only a leader needs them, for its clients. A job that is
        #: already running at an election has no call that the new leader must answer, since it proposes those later.
        self.wants_replies = False
        self.rollback = RollbackPoint()
        self.surveys = Surveys()
        self._anti_entropy = anti_entropy  # Tracks where this replica's state diverges from the leader's.
        self._boot = boot
        self._done = done
        self._receiver = partial(fail_stop.step, self._receive)  # An exception in ``_receive`` stops the replica.
        self._watchdog = Watchdog(boot.config.method_timeout_s)
        self._deaths = Deaths()  # The executor's deaths since it last made progress.
        self._snapshots = SnapshotTaker(boot.config.method_timeout_s)
        #: The reads that the executor has not answered, in order. The running job's reads come first.
        self._reads: list[Reading] = []
        self._ticked_at_s = time.monotonic()
        #: The executor's next slot, and the first slot whose results have not been passed to ``done``. During a replay
        #: ``_next_slot`` is the lower one.
        self._next_slot = 0
        self._reported_slot = 0
        #: Whether the executor has yet to load the snapshot of the rollback point, or to finish loading it.
        self._needs_restore = False
        self._spawn()

    def _spawn(self) -> None:
        """Start a new executor process with an empty state."""
        self._executor = ExecutorProcess(self._receiver)
        self._executor.spawn(self._boot)
        #: The process from which all forks descend. It leads their process group, by which ``close`` ends them.
        self._spawned = self._executor
        self._activity = _IDLE
        #: The job while ``EXECUTING``, and the new process while forking. At other times both are None.
        self._job: Execute | None = None
        self._child: ExecutorProcess | None = None
        self.status.is_starting = True
        self.rollback.on_new_executor()
        self.surveys.on_new_state()

    # Called by the role.

    @property
    def is_idle(self) -> bool:
        """Whether no process runs anything that ``tick`` has to watch."""
        return self._activity is _IDLE and self._snapshots.on_taken is None and not self._is_in_doubt

    @property
    def _is_in_doubt(self) -> bool:
        return bool(self._anti_entropy.differences)

    def pickling_warnings(self) -> tuple[str, ...]:
        """Return what libraries have warned of while the last snapshot was pickled."""
        return tuple(self._snapshots.warnings)

    def memory_use(self) -> MemoryUse | None:
        """Measure the memory of the executor and of its node. Returns None if that is not possible."""
        return self._executor.memory_use()

    def execute(self, decisions: Sequence[Decided], reads: list[Reading]) -> None:
        """Queue newly decided slots and then reads for the executor, and apply any fault records in those slots."""
        rollback = self.rollback
        for decided in decisions:
            rollback.log.append(decided.value)
            batch = decode_outline(decided.value)  # Only the metadata: the executor decodes the commands.
            self._anti_entropy.decided(batch)
            for record in batch.fault_records:
                self._apply_fault_record(record)
            # A call that raised here but not on the leader is no fault once the log reports its object as divergent.
            if self.fault is not None and is_reported(self.fault, [batch]):
                self.fault = None
        self._reads += reads
        if self._activity is _IDLE:
            self._advance()

    def restore(self, snapshot: ChunkedBytes) -> None:
        """Replace the state by a snapshot, in a new process unless the executor is still unused.

        A used executor may be busy or hung, and its standby has the old state, so both are killed. The next decision
        passed to ``execute`` must be for the snapshot's slot.
        """
        is_fresh = self._activity is _IDLE and self.rollback.standby is None and self._next_slot == 0
        described = header(snapshot)
        self.rollback.reset(described.next_slot, snapshot)
        self.status.sizes = described.sizes
        self.fault = None
        self._next_slot = described.next_slot
        self._reported_slot = described.next_slot
        self._needs_restore = True
        self._anti_entropy.restored()
        if not is_fresh:
            self.close()
            self._spawn()
        self._advance()

    def take_snapshot(self, on_taken: OnTaken, *, holds_up_calls: bool) -> None:
        """Take a snapshot that covers at least the slots passed to ``done`` so far, and call ``on_taken`` with it."""
        self._snapshots.on_taken = on_taken
        self._snapshots.holds_up_calls = holds_up_calls
        self.rollback.wants_snapshot = False
        self._advance()

    def survey_if_due(self) -> None:
        """Begin the survey that ``surveys`` asks for, now or after the executor's current request."""
        if self.surveys.is_due and not self.status.is_starting:  # Otherwise it precedes the first job.
            self._advance()

    def drop_reads(self) -> None:
        """Discard the reads that have not started, since this replica does not lead any more."""
        n_started = 0 if self._job is None else len(self._job.reads)
        del self._reads[n_started:]
        if self.fault is not None and self.fault.slot == OUTSIDE_LOG:  # It was the fault of a read.
            self.fault = None

    def tick(self, now_s: float) -> None:
        """Stop user code that runs too long or uses too much memory, refresh the standby, and apply throttling."""
        elapsed_s = min(now_s - self._ticked_at_s, _MAX_TICK_S)  # A pause of the whole node must not look like a hang.
        self._ticked_at_s = now_s
        self._watch_executor(elapsed_s)
        self._watch_snapshot(elapsed_s)
        self._update_status(elapsed_s)
        self._deaths.warn_if_due(now_s)
        if self._is_in_doubt:  # A snapshot waits only briefly for the doubt to end, since no leader may be left.
            self._snapshots.in_doubt_s += elapsed_s
            self._advance()
        else:
            self._snapshots.in_doubt_s = 0.0
        if self.rollback.age(elapsed_s):  # True if the standby is now so far behind that a new one is due.
            self._advance()
        if self.pace.is_in_effect:  # The leader is throttled, so that a slower replica can catch up.
            self.pace.count(elapsed_s, is_working=self._activity is _EXECUTING)
            self._advance()

    def close(self) -> None:
        """End all processes."""
        self._kill_executor()
        if self.rollback.standby is not None:
            self.rollback.standby.kill()
        self._snapshots.abandon()
        self._spawned.kill_all()

    # Watching the processes.

    def _watch_executor(self, elapsed_s: float) -> None:
        if self._activity in (Activity.IDLE, Activity.SAVING):  # A snapshot has a dedicated watchdog.
            self._watchdog.reset()
            return
        # Restoring a snapshot may use any amount of memory: the size of the state is no method's fault.
        if self._watchdog.must_stop(self._executor, elapsed_s, limits_memory=not self._needs_restore):
            self._receive(self._executor, None)

    def _watch_snapshot(self, elapsed_s: float) -> None:
        snapshots = self._snapshots
        if snapshots.process is not None and snapshots.watchdog.must_stop(snapshots.process, elapsed_s):
            self._receive(snapshots.process, None)
        if snapshots.is_waiting_for_threads:
            snapshots.disable_forks()
            self._advance()

    def _update_status(self, elapsed_s: float) -> None:
        """Sample which user code is running, for the status, the slow log and the detection of a stuck leader."""
        status = self.status
        position = self._watchdog.position  # What the executor was running at this tick; None if it is idle.
        running_s = self._watchdog.running_s
        if position is None:
            status.executing = ""
            status.stuck_slot = None
        else:
            # A leader that is stuck hands over to a peer that has already executed ``stuck_slot``.
            is_stuck = running_s >= self._boot.config.election_timeout_s
            status.executing = position.activity if running_s >= _EXECUTING_REPORT_S else ""
            status.stuck_slot = self._slot_to_overtake(position) if is_stuck else None
        # A wait for a CPU (``starved_s``) does not make a method slow, and a restore is no call, so neither counts.
        starved_s = 0.0 if position is None else self._executor.measure_starved_s(elapsed_s)
        status.slow_log.sample(None if self._needs_restore else position, running_s, elapsed_s, starved_s)

    def _slot_to_overtake(self, position: Position) -> int | None:
        """Return the slot that a peer must have executed to be past this stuck executor, and so worth handing over to.

        Returns None for a read that is still running, because a change of leader would not help: no other replica runs
        that read now, and it would hold up the next leader too.
        """
        if position.object_id and position.slot != OUTSIDE_LOG:
            return max(position.slot, self._reported_slot)
        if position.method and not self._executor.is_stopped():
            return None
        return max(self._sent_below(), self._reported_slot)

    def _sent_below(self) -> int:
        """Return the first slot that the executor has not been given."""
        return self._next_slot + (0 if self._job is None else len(self._job.values))

    # Requests.

    def _advance(self) -> None:
        """If the executor is idle, send its next request: a restore, a standby fork, a snapshot, a survey, or a job."""
        if self._activity is not _IDLE:
            return
        if self._needs_restore:
            self._activity = Activity.RESTORING
            self._executor.stream(self.rollback.restore_requests())
        elif self.rollback.needs_standby and self._may_fork_standby():  # Before a job, which may need the rollback.
            self._fork(Activity.FORKING_STANDBY)
        elif self._snapshots.on_taken is not None and self._may_begin_snapshot():  # ``on_taken`` means one is wanted.
            self._begin_snapshot()
        elif self.surveys.is_due:
            self._activity = Activity.SURVEYING
            self._executor.send(self.surveys.begin())
        elif not self.pace.is_paused and (job := self._next_job()) is not None:  # Throttling delays only jobs.
            self._activity = _EXECUTING
            self._job = job
            self._executor.send(job)

    def _may_fork_standby(self) -> bool:
        """Return whether the executor's state is fit for a standby."""
        # A state in doubt is worse than the old standby's, but better than none, as after a restore.
        return not self._is_in_doubt or self.rollback.standby is None

    def _is_snapshot_due(self) -> bool:
        """Return whether a snapshot is wanted and not being taken, and would cover all slots passed to ``done``."""
        snapshots = self._snapshots
        return snapshots.on_taken is not None and snapshots.process is None and self._next_slot >= self._reported_slot

    def _may_begin_snapshot(self) -> bool:
        has_waited_enough = self._snapshots.in_doubt_s >= _IN_DOUBT_TIMEOUT_S
        return self._is_snapshot_due() and (has_waited_enough or not self._is_in_doubt)

    def _begin_snapshot(self) -> None:
        if self._snapshots.needs_threads:
            self._activity = Activity.SAVING
            self.rollback.awaits_snapshot = not self._is_in_doubt
            self._snapshots.begin(self._executor, is_fork=False, is_in_doubt=self._is_in_doubt)
        else:
            self._fork(Activity.FORKING_FOR_SNAPSHOT)

    def _fork(self, activity: Activity) -> None:
        try:
            self._child = self._executor.fork()
        except OSError as error:
            self._fork_failed(str(error))
            self._advance()
        else:
            self._activity = activity

    def _fork_failed(self, reason: str) -> None:
        """Handle a failed fork: keep the old standby, and fail any pending snapshot. Both are retried later."""
        text = f"The executor cannot fork: {reason}."
        logger.warning(text)
        self.rollback.postpone_fork()
        self._snapshots.end(SnapshotFailed(text))

    def _next_job(self) -> Execute | None:
        """Return a job with the slots and reads that may run now, or None if there are none.

        Slots run only up to a pending fault. Reads run only on an up-to-date state without a fault or divergence.
        """
        rollback = self.rollback
        first_slot = self._next_slot
        log_end = rollback.slot + len(rollback.log)
        if first_slot == log_end and not self._reads:
            return None
        # A replay after a rollback is a separate job, since its results must not be reported again.
        end_slot = self._reported_slot if first_slot < self._reported_slot else log_end
        if self.fault is not None and self.fault.slot != OUTSIDE_LOG:
            end_slot = min(end_slot, self.fault.slot)
        values = rollback.take_job_values(first_slot, end_slot)  # As many slots as fit into one request.
        reaches_log_end = first_slot + len(values) == log_end
        may_read = reaches_log_end and self.fault is None and not self._anti_entropy.differences
        reads = self._reads.copy() if may_read else []
        if not (values or reads):
            return None
        return Execute(
            values=values,
            fault_records=rollback.fault_records,
            reads=reads,
            freezes_gc=self._deaths.has_died_collecting,  # After a crash in the collector, leave old garbage alone.
            sampled=self.status.slow_log.take_sampled(),  # The objects and sessions whose names the slow log needs.
            wants_replies=self.wants_replies,
        )

    # Responses.

    def _receive(self, process: ExecutorProcess, response: ExecutorResponse | None) -> None:
        """Dispatch a response of the executor or one of its forks. ``response`` is None if it has died or hangs."""
        if type(response) is Executed:
            self._executed(response)
        elif process is self._snapshots.process:
            self._receive_snapshot(process, response)
        elif process is self.rollback.standby:  # It sleeps, so it can only have died.
            self.rollback.lose_standby()
        elif type(response) is Forked:
            self._forked(response)
        elif type(response) is Surveyed:
            self._activity = _IDLE
            self.surveys.end(response.findings)
        elif type(response) is RequestFailed:  # The request raised, and left the executor's state undefined.
            self._stop_at(response.fault)
        elif process is self._executor:
            self._died()
        self._advance()

    def _executed(self, response: Executed) -> None:
        """Handle the end of a job or of a restore: pass the results to ``done``, unless they are only a replay's.

        If a call has raised here but not on the leader, roll back and treat that as a fault instead.
        """
        applied = response.applied
        is_replay = self._next_slot < self._reported_slot
        if applied is not None and applied.events and (fault := self._find_unexpected_error(applied)):
            self._stop_at(fault)
            return
        self._activity = _IDLE
        self._job = None
        self._needs_restore = False
        if response.names is not None:  # The names of the objects and sessions that the slow log has sampled.
            self.status.slow_log.learn_names(*response.names)
        if applied is not None:
            self._next_slot = applied.next_slot
            if applied.events or self._anti_entropy.differences:  # A divergence may have begun or ended.
                self._anti_entropy.record_divergences(applied.differences, self.rollback.slot)
            if not is_replay:
                self._reported_slot = applied.next_slot
        if self._deaths.count and (response.replies or not is_replay):  # New work succeeded, so forget past crashes.
            self._deaths.clear()
            self._watchdog.clear_last_death()
            self.rollback.needs_standby = True  # Move the standby past the work in which the executor has died.
        self._done(None if is_replay else applied, self._finish_reads(response.replies) if response.replies else [])

    def _finish_reads(self, replies: list[Reply | None]) -> list[Reply | Reading]:
        """Remove the reads that have run. Return the reply to each, or the read itself if it has to run again."""
        finished = [reply or read for reply, read in zip(replies, self._reads, strict=False)]
        del self._reads[: len(replies)]
        return finished

    def _forked(self, response: Forked) -> None:
        """Handle the executor's reply to a fork request: the child takes a snapshot, or becomes the new standby."""
        child = self._child
        assert child is not None
        is_for_snapshot = self._activity is Activity.FORKING_FOR_SNAPSHOT
        self._activity = _IDLE
        self._child = None
        memory = self.memory_use()
        self.status.is_starting = False
        self.status.usage = response.usage
        # Measure memory only if the executor has just returned its freed memory to the OS (``is_trimmed``), which it
        # does at a limited rate. Otherwise the later release would look like deleted data, and trigger a needless
        # snapshot. The measurement is then left to another fork (``needs_another``).
        if response.is_trimmed:
            self.status.used_bytes = 0 if memory is None else memory.used_bytes
        if not response.pid:
            child.kill()
            self._fork_failed("its node is short of memory or of processes")
            return
        child.on_forked(response.pid)
        misses_threads = response.has_threads  # A fork does not inherit a library's threads, and may hang without them.
        self._snapshots.fork_misses_threads = misses_threads
        if is_for_snapshot:  # If no fork can be the standby, this snapshot becomes the rollback point instead.
            self.rollback.awaits_snapshot = misses_threads and not self._is_in_doubt
            self._snapshots.begin(child, is_fork=True, is_in_doubt=self._is_in_doubt)
            return
        self.rollback.on_fork(needs_another=not response.is_trimmed)
        if misses_threads:
            child.kill()
            self.rollback.on_unusable_fork()
        else:
            self.rollback.move_to(self._next_slot, standby=child)

    def _receive_snapshot(self, process: ExecutorProcess, response: ExecutorResponse | None) -> None:
        """Handle a response of the process that takes a snapshot, or None if it has died or hangs.

        A complete snapshot becomes the rollback point if no fork can serve as the standby (``awaits_snapshot``), unless
        it omits objects that could not be pickled (``faults``), or the rollback point has already passed it.
        """
        snapshot = self._snapshots.receive(process, response)
        if snapshot is not None:
            self.status.sizes = header(snapshot.data).sizes
            if self.rollback.awaits_snapshot and not snapshot.faults and snapshot.slot >= self.rollback.slot:
                self.rollback.move_to(snapshot.slot, snapshot=snapshot.data)
        if process is self._executor and type(response) is not Piece:  # It was pickling without a fork, and is done.
            self._activity = _IDLE
            if snapshot is None:  # The executor has died or hangs, or an error has left its state undefined.
                self._roll_back()

    # Faults.

    def _find_unexpected_error(self, applied: Applied) -> FaultRecord | None:
        """Find the first call that raised here but not on the leader, unless the log reports its object as divergent.

        That is a fault, because the caller was told that the call succeeded. It may raise here because a library has
        changed (Rule R24). If the object is known to have diverged, that explains the error, so it is no new fault.
        """
        if not self.rollback.has_state:  # Without a standby or a snapshot, the call could not be undone.
            return None
        for raised in applied.events_of(CallRaised):
            fault = raised.fault
            had_returned = has_raised(fault, self._batches_after(fault.slot)) is False  # None: the log does not say.
            if had_returned and not is_reported(fault, self._batches_after(fault.slot)):
                return fault
        return None

    def _batches_after(self, slot: int) -> Iterator[Batch]:
        return map(decode_outline, self.rollback.values_from(slot + 1))

    def _died(self) -> None:
        """Roll back an executor that has died, hangs, or uses too much memory. Retry, unless user code is to blame."""
        fault = self._watchdog.blame(self._executor, may_collect=not self._deaths.has_died_collecting)
        if self._executor.position().is_collecting:
            self._deaths.has_died_collecting = True
        if fault is None:
            self._deaths.add_unexplained()
            self._roll_back()
        else:
            self._deaths.add_blamed()
            self._stop_at(fault)

    def _stop_at(self, fault: FaultRecord) -> None:
        """Roll back, and replay only up to the fault. If it was in a restore, restore without the objects at fault."""
        if not fault.objects:  # No user code is to blame, so no fault record could help.
            raise SnapshotUnusable(fault.cause) if self._needs_restore else RuntimeError(fault.cause)
        logger.warning("the executor has stopped: %s", fault)
        if self._needs_restore:
            self.rollback.leave_out(fault)
        else:
            self.fault = fault
        self._roll_back()

    def _apply_fault_record(self, record: FaultRecord) -> None:
        """Make the executor apply a fault record at the earlier slot that it blames, rolling back if that slot has run.

        If no rollback reaches that slot, the executor will report the record as late, and the replica then needs a
        peer's snapshot (Rule R23).
        """
        rollback = self.rollback
        if record.slot < rollback.slot:
            return
        rollback.fault_records = [*rollback.fault_records, record]
        fault = self.fault
        if fault is not None and (record.slot <= fault.slot or record.objects == fault.objects):
            self.fault = None  # The record covers the pending fault, or changes the history that led to it.
        if record.slot < self._sent_below():  # The executor has already been given that slot.
            if not rollback.has_state:
                return
            self._snapshots.abandon()  # A snapshot in progress may include the effects that are now undone.
            self._roll_back()
        self._reported_slot = min(self._reported_slot, record.slot)  # The results change, so report them again.

    def _roll_back(self) -> None:
        """Replace the executor by its standby. Without one, start a new process from the snapshot, or from slot 0."""
        rollback = self.rollback
        if rollback.standby is not None:
            self._kill_executor()
            self._executor = rollback.standby
            rollback.lose_standby()  # It is the executor now, and has to fork a new standby.
            self._activity = _IDLE
            self._job = None
            self._child = None
        elif rollback.snapshot is not None or rollback.slot == 0:
            self._needs_restore = rollback.snapshot is not None
            self.close()
            self._spawn()
        else:
            raise RuntimeError("the executor process and its standby have both died")
        rollback.awaits_snapshot = False  # A snapshot in progress may be ahead of the state, so is no rollback point.
        self._next_slot = rollback.slot
        self._anti_entropy.rolled_back()
        self.surveys.on_new_state()

    def _kill_executor(self) -> None:
        self._executor.kill()
        self._watchdog.reset()
        if self._child is not None:
            self._child.kill()
