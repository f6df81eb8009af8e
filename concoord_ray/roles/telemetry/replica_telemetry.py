"""Observe a replica: measure its metrics, and log its events and slots. Nothing here changes what the replica does.

Every replica executes every slot, so only the leader counts and logs what happens in a slot, to avoid duplicates.
**Ensemble time** is the replicated monotonic clock, which stands still while no replica runs. An **audit line** records
who has made a deletion, an upgrade or the like. ``leader.adopted_below`` ends the slots that a leader has inherited
from its predecessors. A **view** is the ensemble's membership, and *scouting* is phase 1 of Paxos.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Sequence
from typing import NamedTuple

from concoord_ray.paxos.messages import Member, View, ordinal_of
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.applied import Applied, Audited, EndedUnfinished, Expiry, OutlivedJob, TimerRaised
from concoord_ray.protocol.client_messages import Busy, Reply
from concoord_ray.protocol.clocks import SKEW_NS, jump_text
from concoord_ray.protocol.commands import REFUSED, Call, Entry, Outcome, Quarantine, decode_refusal
from concoord_ray.protocol.decoding import decode_batch, decode_command
from concoord_ray.roles.messaging.member_directory import Boot
from concoord_ray.roles.process.memory_monitor import MemoryUse
from concoord_ray.roles.replication.ensemble_clock import MIN_STOP_S
from concoord_ray.roles.replication.replica_core import ReplicaCore
from concoord_ray.roles.replication.reply_routes import ToClient
from concoord_ray.roles.telemetry import metric_definitions as metrics
from concoord_ray.roles.telemetry.metric_definitions import EventKind, Meter, log_event
from concoord_ray.roles.telemetry.slow_log import SlowLog
from concoord_ray.storage.archive.chain import time_text

logger = logging.getLogger(__name__)

#: The maximum number of commands that are listed in the debug message about one slot.
_NAMED_COMMANDS = 8
#: The status lists at most this many jumps of the clock, each for this long.
_MAX_JUMP_NOTICES = 4
_JUMP_NOTICE_S = 24 * 3600.0
#: The status lists this many of the latest objects that have ended with unfinished calls, each for this long.
_MAX_END_NOTICES = 10
_END_NOTICE_NS = 24 * 3600 * 10**9
#: A follower retains this many of the latest ``Audited`` lines.
_MAX_DEFERRED_LINES = 1000
#: Only this many audit lines in an hour are warnings, for one action from one source line of one process. Ray prints
#: warnings in a driver, and a program may well clear a map or delete an object in a loop.
_AUDIT_WARNINGS = 10
_HOUR_NS = 3600 * 10**9
_OUTCOMES = {Outcome.RAISED: "raised", Outcome.REFUSED: "refused"}


class _Jump(NamedTuple):
    """A jump of wall time, and when it was noticed by the monotonic clock."""

    noticed_at_s: float
    text: str


class ReplicaMonitor:
    """The metrics and events of one replica. ``sent`` and ``executed`` are on the path of every call."""

    def __init__(self, boot: Boot, *, is_restarted: bool) -> None:
        #: The size of the last snapshot. The replica sets it.
        self.snapshot_bytes = 0
        self._boot = boot
        self._is_restarted = is_restarted  # Whether Ray has restarted this actor. Its first election is then a warning.
        self._meter = Meter(
            metrics.ELECTIONS,
            metrics.CALLS,
            metrics.REFUSALS,
            metrics.EXPIRIES,
            metrics.TIMER_ERRORS,
            metrics.BUSY,
        )
        #: Replies since the last measurement, by outcome.
        self._replies = [0] * (max(Outcome) + 1)
        self._time_ns = 0  # The ensemble time of the last executed slot.
        self._waiters = 0  # The number of calls that wait in objects.
        self._busy_s = 0.0  # The executor's total busy time that the meter has already counted.
        self._quarantined: Sequence[Quarantine] = ()  # This and the next two: the last values seen, to log changes.
        self._view: View | None = None
        self._last_leader: Member | None = None
        #: Whether this replica leads. Unlike ``Replica.is_leader``, it stays True during phase 1 after a view change.
        self._leads = False
        #: To detect clock jumps: the last wall time minus ensemble time, and whether any leader has been seen running.
        self._offset_ns: int | None = None
        self._has_seen_leader = False
        self._stopped_s = 0.0  # The clock's ``stopped_s`` at the last check.
        self._jumps: tuple[_Jump, ...] = ()  # The recent clock jumps, for the status.
        #: Status notices, with their ensemble times, about objects that ended with unfinished calls. Followers record
        #: them too, as they may lead later. The one extra entry reveals that the list has overflowed.
        self._ends: deque[tuple[int, str]] = deque(maxlen=_MAX_END_NOTICES + 1)
        #: The audit lines of calls that another leader proposed, by session and seq. If this replica has to answer such
        #: a call, that leader may have died before logging the line, so this replica logs it then.
        self._unlogged: dict[tuple[int, int], str] = {}
        #: To rate-limit audit warnings: the current hour of ensemble time, and its line counts by action and caller.
        self._audit_hour = 0
        self._audits: Counter[tuple[str, str]] = Counter()

    @property
    def clock_jumps(self) -> tuple[str, ...]:
        """The descriptions of the recent jumps of wall time that this replica has seen as the leader."""
        return tuple(jump.text for jump in self._jumps)

    def describe_ends(self, time_ns: int) -> tuple[str, ...]:
        """Return the status notices about the objects that have recently ended with unfinished calls."""
        notices = [text for ended_ns, text in self._ends if time_ns - ended_ns < _END_NOTICE_NS]
        if len(notices) > _MAX_END_NOTICES:
            notices[0] = "More objects have ended with unfinished calls than these. The log has each as 'object ended'."
        return tuple(notices)

    def sent(self, messages: list[ToClient]) -> None:
        """Count the replies, by outcome, and the ``Busy`` refusals in messages that are going to clients.

        A follower retains audit lines in ``_unlogged``. If it later answers such a call as the leader, the previous
        leader may have died before logging the line, so the line is logged here.
        """
        for _, message in messages:
            if type(message) is Reply:
                self._replies[message.outcome] += 1
                if self._unlogged and (line := self._unlogged.pop((message.session, message.seq), None)):
                    self._log_audit(line)
                if message.outcome is REFUSED:
                    self._meter.counts[metrics.REFUSALS, decode_refusal(message.payload).error] += 1
            elif type(message) is Busy:
                self._meter.counts[metrics.REFUSALS, "Busy"] += 1

    def executed(self, core: ReplicaCore, applied: Applied, now_s: float) -> None:
        """Record the metrics and events of executed slots. Call this before ``core`` advances its ``applied_slot``."""
        if logger.isEnabledFor(logging.DEBUG):
            _log_slots(core.replica, core.applied_slot, applied.next_slot)
        self._waiters = applied.waiters
        # Only a batch with a new timestamp shows the commit latency, or the offset of wall time.
        is_stamped = applied.time_ns > self._time_ns
        self._time_ns = applied.time_ns
        # Skip the slots that earlier leaders have proposed: they may be old slots that are replayed after a restart.
        is_local_proposal = self._leads and applied.next_slot > core.replica.leader.adopted_below
        for event in applied.events:
            match event:
                case Audited():  # A follower retains the line, in case the leader dies before logging it.
                    self._log_or_defer_audit(event, applied.wall_ns, is_local_proposal=is_local_proposal)
                case Expiry() if is_local_proposal:  # A client's session has expired.
                    self._log_expiry(event)
                case EndedUnfinished():  # An object ended with unfinished calls. Every replica lists it in its status.
                    self._record_object_end(event, applied, is_local_proposal=is_local_proposal)
                case OutlivedJob() if is_local_proposal:  # An unnamed object still works after its Ray job ended.
                    log_event(EventKind.OBJECT_STAYS, self._boot.name, event.text)
                case TimerRaised() if is_local_proposal:
                    self._log_timer_error(event)
        if not is_local_proposal:
            if is_stamped:  # Track the leader's offset, so that ``check_clock`` can compare with it after an election.
                self._offset_ns = applied.wall_ns - applied.time_ns
            return
        observed = self._meter.observed
        if is_stamped:
            observed[metrics.COMMIT_DURATION].append(core.clock.age_s(applied.time_ns, now_s))
        if applied.waited_s:
            # How long calls waited in locks, queues and so on.
            observed[metrics.WAIT_DURATION].extend(applied.waited_s)
        if applied.held_s:
            observed[metrics.HOLD_DURATION].extend(applied.held_s)  # How long locks and permits were held.

    def check_clock(self, core: ReplicaCore, now_s: float, wall_ns: int) -> None:
        """Report if the leader's wall clock has jumped since the last call, or differs from the previous leader's.

        Operators need to know, since user code sees this clock, and a restore to a given time relies on it. A jump is a
        change in the offset of wall time from ensemble time. A period in which all replicas were stopped increases the
        offset too. So a forward jump counts only if this process has seen a leader running before, and if
        ensemble time has not waited for the archive.
        """
        replica = core.replica
        if self._jumps and now_s - self._jumps[0].noticed_at_s > _JUMP_NOTICE_S:
            self._jumps = self._jumps[1:]  # The status has shown the oldest jump for long enough.
        if not replica.is_leader or core.applied_slot < replica.leader.adopted_below:  # Its clock may be behind.
            if replica.election.leader not in (None, replica.me):
                self._has_seen_leader = True
            return
        offset_ns = wall_ns - core.clock.now_ns(now_s)
        jump_ns = 0 if self._offset_ns is None else offset_ns - self._offset_ns
        stopped_s = core.clock.stopped_s(now_s)
        has_run = self._has_seen_leader and stopped_s - self._stopped_s < MIN_STOP_S
        if jump_ns < -SKEW_NS or (jump_ns > SKEW_NS and has_run):
            text = f"{jump_text(jump_ns)} to {time_text(wall_ns)}, on the node of replica {replica.me.index}"
            self._jumps = (*self._jumps, _Jump(now_s, text))[-_MAX_JUMP_NOTICES:]
            log_event(EventKind.CLOCK_JUMP, self._boot.name, text)
        self._offset_ns = offset_ns
        self._stopped_s = stopped_s
        self._has_seen_leader = True

    def read_slow_log(self, slow_log: SlowLog) -> None:
        """Count the executor's busy time since the last call, and log the methods that were found to be slow."""
        self._meter.counts[metrics.BUSY, ""] += slow_log.busy_s - self._busy_s
        self._busy_s = slow_log.busy_s
        for line in slow_log.take_lines():
            if self._leads:
                log_event(EventKind.SLOW_METHOD, self._boot.name, line)

    def watch(self, replica: Replica, quarantined: Sequence[Quarantine]) -> None:
        """Log elections, view changes and quarantines since the last call."""
        if replica.view is not self._view:
            # A view that ``is_last`` only marks that the ensemble stops, and is no change of members.
            if self._leads and self._view is not None and not replica.view.is_last:
                log_event(EventKind.VIEW_CHANGE, self._boot.name, _describe_view_change(self._view, replica.view))
            self._view = replica.view
        if replica.is_leader and not self._leads:
            self._log_election(replica)
        # A leader repeats phase 1 after each view change. That must not be logged as another election.
        self._leads = replica.is_leader or (self._leads and replica.leader.is_scouting)
        self._last_leader = replica.election.leader or self._last_leader
        if self._leads and quarantined is not self._quarantined:
            known = set(self._quarantined)
            for quarantine in quarantined:
                if quarantine not in known:
                    log_event(EventKind.QUARANTINE, self._boot.name, str(quarantine))
        self._quarantined = quarantined

    def measure(self, core: ReplicaCore | None, memory: MemoryUse | None) -> Meter:
        """Update and return the metrics for the next export to Ray. ``core`` is None until the first view is known."""
        meter = self._meter
        if core is None:
            return meter
        for outcome in Outcome:
            meter.counts[metrics.CALLS, _OUTCOMES.get(outcome, "returned")] += self._replies[outcome]
            self._replies[outcome] = 0
        replica = core.replica
        gauges = {
            metrics.HAS_LEADER: self._leads or replica.election.leader is not None,
            metrics.IS_LEADER: self._leads,
            metrics.EPOCH: replica.view.epoch,
            metrics.LOG_SIZE: replica.learner.log_bytes,
            metrics.LOG_LIMIT: self._boot.config.max_log_bytes,
            metrics.SNAPSHOT_SIZE: self.snapshot_bytes,
            metrics.SESSIONS: len(core.leases),
            metrics.WAITERS: self._waiters,
            metrics.QUARANTINED: len(self._quarantined),
            metrics.DIFFERING: sum(notice.answers_differ for notice in core.anti_entropy.notices),
        }
        if memory is not None:
            gauges |= {
                metrics.MEMORY_USED: memory.used_bytes,
                metrics.MEMORY_LEFT: memory.left_bytes,
            }
        meter.gauges = {(metric, ""): float(value) for metric, value in gauges.items()}
        if replica.is_leader:  # Only the leader knows its peers' progress.
            applied_slots = {peer.index: progress.applied_slot for peer, progress in replica.progress.reports.items()}
            applied_slots[replica.me.index] = core.applied_slot
            # Label by ordinal, which a replacement shares with its predecessor. The newer member's value wins.
            for index, slot in sorted(applied_slots.items()):
                meter.gauges[metrics.LAG, str(ordinal_of(index))] = max(0, replica.learner.next_slot - slot)
        return meter

    def _log_election(self, replica: Replica) -> None:
        last = self._last_leader
        text = f"replica {replica.me.index} leads from slot {replica.learner.next_slot}"
        if last is not None:
            text += ", again" if last == replica.me else f", after replica {last.index}"
        self._meter.counts[metrics.ELECTIONS, ""] += 1
        log_event(EventKind.ELECTION, self._boot.name, text, is_routine=last is None and not self._is_restarted)

    def _log_or_defer_audit(self, audited: Audited, wall_ns: int, *, is_local_proposal: bool) -> None:
        line = f"{audited.text}, on {time_text(wall_ns)}"
        if is_local_proposal:
            self._log_audit(line)
            return
        self._unlogged[audited.session, audited.seq] = line
        if len(self._unlogged) > _MAX_DEFERRED_LINES:
            del self._unlogged[next(iter(self._unlogged))]

    def _log_audit(self, line: str) -> None:
        """Log an audit line as a warning, or at INFO level once its caller has repeated the action often this hour.

        Ray prints warnings in the driver, which a program that deletes objects in a loop would otherwise flood.
        """
        hour = self._time_ns // _HOUR_NS
        if hour != self._audit_hour:
            self._audit_hour = hour
            self._audits = Counter()
        # A line is "ACTION ..., by CALLER, on TIME".
        action, _, _ = line.partition(" ")
        _, _, caller_and_time = line.rpartition(", by ")
        caller, _, _ = caller_and_time.rpartition(", on ")
        source = (action, caller)
        self._audits[source] += 1
        if self._audits[source] == _AUDIT_WARNINGS:
            line += ". For up to an hour, further such calls from there are logged only at the level INFO"
        log_event(EventKind.AUDIT, self._boot.name, line, is_routine=self._audits[source] > _AUDIT_WARNINGS)

    def _log_timer_error(self, error: TimerRaised) -> None:
        self._meter.counts[metrics.TIMER_ERRORS, ""] += 1
        if error.traceback:
            log_event(EventKind.TIMER_ERROR, self._boot.name, f"{error.timer} has raised", traceback=error.traceback)

    def _record_object_end(self, event: EndedUnfinished, applied: Applied, *, is_local_proposal: bool) -> None:
        self._ends.append((applied.time_ns, f"At {time_text(applied.wall_ns)}, {event.text}"))
        if is_local_proposal:
            log_event(EventKind.OBJECT_ENDED, self._boot.name, event.text)

    def _log_expiry(self, expiry: Expiry) -> None:
        self._meter.counts[metrics.EXPIRIES, "died" if expiry.has_died else "silent"] += 1
        cause = "has died" if expiry.has_died else f"was silent for {self._boot.config.session_ttl_s:g} s"
        text = f"session {expiry.session} ({expiry.process}) {cause}; holds: {expiry.holds}, waiters: {expiry.waiters}"
        # Ray kills its idle workers, and each start from saved state finds the sessions of the last run silent.
        is_routine = not expiry.holds and not expiry.waiters
        log_event(EventKind.SESSION_EXPIRED, self._boot.name, text, is_routine=is_routine)


def _describe_view_change(old: View, new: View) -> str:
    """Describe the new view, and list its new acceptors. Their indexes alone do not show that they are new."""
    added = [f"acceptor {acceptor.index} is new" for acceptor in new.acceptors if acceptor not in old.acceptors]
    return "; ".join([str(new), *added])


def _log_slots(replica: Replica, first_slot: int, next_slot: int) -> None:
    """Log a line for each slot from ``first_slot`` to before ``next_slot``, unless a snapshot has replaced it."""
    for slot in range(max(first_slot, replica.learner.first_slot), next_slot):
        if (value := replica.learner.value_of(slot)) is not None:
            entries = decode_batch(value).entries
            named = [_describe(entry) for entry in entries[:_NAMED_COMMANDS]]
            if len(entries) > len(named):
                named.append(f"and {len(entries) - len(named)} more")
            logger.debug("%s executed slot %d: %s", replica.me, slot, ", ".join(named) or "no command")


def _describe(entry: Entry) -> str:
    """Name a command, without its arguments, which may be long or secret."""
    try:
        command = decode_command(entry.command)
    except (ValueError, RecursionError):  # The executor has refused it.
        return "a command that cannot be decoded"
    if isinstance(command, Call):
        return f"{command.method}() of object {command.object_id} for session {entry.session}"
    return type(command).__name__
