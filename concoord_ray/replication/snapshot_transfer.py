"""Snapshots between replicas and to disk.

A replica that needs slots which no other replica still has in its log pulls a snapshot, chunk by chunk. The receiver
picks any replica that answers, and requests one chunk at a time. So a large snapshot never fills a connection that
other messages need, and the sender need not track the receivers' progress. The sender takes a snapshot unless it has
one that is new enough, and drops it when nobody has pulled for a while. The leader is asked last: it has other work.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from typing import Any, NamedTuple, Union

from concoord_ray.config import Config
from concoord_ray.paxos.log import COPIES, NEVER, Learner
from concoord_ray.paxos.messages import Member, Send, SnapshotChunk, SnapshotComing, SnapshotPull, following_view
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import FaultKind, FaultRecord
from concoord_ray.protocol.snapshots import header as snapshot_header
from concoord_ray.replication.catching_up import Lag
from concoord_ray.replication.quarantine_proposals import QuarantineProposer

logger = logging.getLogger(__name__)

#: A replica that is out of step (see ``StateKeeping``) does not try to lead for this many election timeouts.
_OUT_OF_STEP_ELECTIONS = 3
#: Another replica is asked after this many retransmission intervals of silence.
_PATIENCE = 20
#: A replica that answers that it is taking a snapshot is waited for up to this many retransmission intervals.
_LONG_PATIENCE = 240
#: A request is repeated after this multiple of the time that the last answer took, not to flood a slow connection.
_SLOWER = 4
#: A repair by the leader's snapshot starts a new executor, so there is at most one in this time, on average.
_REPAIR_PAUSE_S = 5.0
#: A large snapshot adds to that pause.
_REPAIRED_BYTES_PER_S = 4 << 20
#: After a quiet time, repairs whose pauses would add up to this follow each other at once.
_REPAIR_BURST_S = 15.0
#: The snapshot number in a pull that accepts any snapshot which is new enough.
_ANY = -1
#: Size of the part of a snapshot in one message.
_CHUNK_BYTES = 1 << 20
#: Time before a snapshot that nobody fetches is dropped from memory.
KEEP_S = 10.0

_LOG_SLOTS = 16384
_PARTS_OF_FULL_LOG = 4
#: A snapshot is due by age after as many seconds as the last one's size divided by this rate. That writes up to
#: about 90 MB a day. A snapshot smaller than ``_LEAST_AGEING_BYTES`` counts as having that size.
_AGEING_BYTES_PER_S = 1 << 10
_LEAST_AGEING_BYTES = 8 << 10
#: A change of the executor's memory makes a snapshot due if it is this large, and at least one part in so many.
_CHANGE_BYTES, _CHANGE_PARTS = 8 << 20, 8
#: A leader lets its log grow this many times as much as a follower does before a snapshot is due.
_LEADER_GROWTH = 4

#: The minimum pause after a trial snapshot (see ``Trials``).
_TRIAL_INTERVAL_S = 1.0
#: The least pause after a failed snapshot, unless a fault record comes sooner.
SNAPSHOT_RETRY_S = 5.0
#: The pause after a trial is this long for each byte of the snapshot, 2 s for 1 MB.
_PAUSE_S_PER_BYTE = 2.0 / (1 << 20)
#: One failed snapshot leads to this many fault records at most. The next snapshot follows at once, and finds the rest.
_MOST_FAULT_RECORDS = 256

StateMessage = Union[SnapshotPull, SnapshotChunk, SnapshotComing, FaultRecord]


class Snapshot(NamedTuple):
    """The state with the effects of all slots below ``slot``, as bytes (``state_machine.snapshot``)."""

    slot: int
    data: ChunkedBytes
    #: One for each group that could not be pickled, and is not quarantined yet. A snapshot with faults is only good for
    #: a backup or a recovery: other replicas may be able to pickle those groups.
    faults: Sequence[FaultRecord] = ()
    #: False if the log may yet replace a part of this state (Rule R29). That too is only good for a recovery.
    is_committed: bool = True


def of_no_use(slot: int) -> SnapshotChunk:
    """Return the answer of a replica that has no state beyond this slot. The receiver then asks another replica."""
    return SnapshotChunk(slot, _ANY, 0, 0, b"")


class SnapshotSource:
    """The sending side: serves one replica's snapshots to others."""

    def __init__(self) -> None:
        self._held: Snapshot | None = None
        #: Number of the held snapshot, unique in this process.
        self._number = 0
        self._pulled_at_s = 0.0
        self._waiting: dict[Member, SnapshotPull] = {}

    @property
    def is_wanted(self) -> bool:
        """Whether a replica waits for a snapshot to be taken."""
        return bool(self._waiting)

    def pull(
        self, receiver: Member, pull: SnapshotPull, first_slot: int, next_slot: int, now_s: float
    ) -> SnapshotChunk | SnapshotComing:
        """Return the requested chunk, or the notice that a snapshot has to be taken first.

        This replica's log goes from ``first_slot`` to ``next_slot``. A replica that is not ahead of the receiver says
        so at once.
        """
        if next_slot <= pull.above:
            return of_no_use(next_slot)
        held = self._held
        if held is not None and held.slot >= max(first_slot, pull.above + 1) and pull.number in (_ANY, self._number):
            self._pulled_at_s = now_s
            return self._chunk(held, pull.offset)
        self._waiting[receiver] = pull
        return SnapshotComing(pull.above)

    def made(self, snapshot: Snapshot, now_s: float) -> list[tuple[Member, SnapshotChunk]]:
        """Store a new snapshot to serve, and return its first chunk for each waiting replica that can use it."""
        self._held = snapshot
        self._number += 1
        self._pulled_at_s = now_s
        waiting = self._waiting
        self._waiting = {}
        return [(to, self._chunk(snapshot, 0)) for to, pull in waiting.items() if snapshot.slot > pull.above]

    def none(self) -> list[tuple[Member, SnapshotChunk]]:
        """Return a refusal for each waiting replica, because this replica cannot take a snapshot.

        The waiting replicas then ask a different replica.
        """
        waiting = self._waiting
        self._waiting = {}
        return [(to, of_no_use(pull.above)) for to, pull in waiting.items()]

    def drop(self) -> None:
        """Drop the held snapshot, which must not be sent any more."""
        self._held = None

    def tick(self, now_s: float) -> None:
        """Drop the held snapshot if nobody pulls it."""
        if self._held is not None and now_s - self._pulled_at_s > KEEP_S:
            self._held = None

    def _chunk(self, held: Snapshot, offset: int) -> SnapshotChunk:
        data = held.data.cut(offset, _CHUNK_BYTES)
        return SnapshotChunk(held.slot, self._number, offset, len(held.data), data)


class SnapshotSink:
    """The receiving side: pulls a snapshot for a replica that is behind."""

    def __init__(self, config: Config) -> None:
        self._interval_s = config.retransmit_interval_s
        self._source: Member | None = None
        self._number = _ANY
        self._received = ChunkedBytes()
        #: The times when this source was first asked, last answered, and was last asked.
        self._chosen_at_s = 0.0
        self._heard_at_s = 0.0
        self._asked_at_s = 0.0
        self._patience_s = self._interval_s

    def stop(self) -> None:
        """Stop pulling: nothing is missing any more."""
        if self._source is not None:
            self._source = None
            self._restart()

    def tick(self, above: int, sources: tuple[Member, ...], now_s: float) -> list[tuple[Member, SnapshotPull]]:
        """Return the ``SnapshotPull`` to send now, if any, for a snapshot beyond the slot ``above``.

        A replica that does not answer is asked again. If it stays silent, the next replica in ``sources`` is asked.
        """
        if self._source not in sources or now_s - self._heard_at_s > max(
            _PATIENCE * self._interval_s, self._patience_s
        ):
            if not sources:
                return []
            place = sources.index(self._source) + 1 if self._source in sources else 0
            self._source = sources[place % len(sources)]
            self._restart()
            self._patience_s = self._interval_s
            self._chosen_at_s = self._heard_at_s = now_s
            return self._ask(above, now_s)
        if now_s - self._asked_at_s < self._patience_s:
            return []
        self._patience_s *= 2
        return self._ask(above, now_s)

    def wait(self, source: Member, now_s: float) -> None:
        """Extend the timeout for the sending replica, which has said that it is still taking the snapshot."""
        if source == self._source and now_s - self._chosen_at_s < _LONG_PATIENCE * self._interval_s:
            self._heard_at_s = now_s
            self._patience_s = self._interval_s * _SLOWER

    def receive(
        self, source: Member, chunk: SnapshotChunk, above: int, now_s: float
    ) -> tuple[Snapshot | None, list[tuple[Member, SnapshotPull]]]:
        """Add a chunk; return the snapshot if it is complete, and the next requests."""
        if source != self._source:
            return None, []
        if chunk.slot <= above:  # Another replica may be further.
            self._heard_at_s = -math.inf
            return None, []
        if self._number == _ANY and chunk.offset == 0:
            self._number = chunk.number
        if chunk.number != self._number or chunk.offset != len(self._received):
            if chunk.offset == 0 and chunk.number != self._number:  # The source has a new snapshot: start anew.
                self._restart()
                return None, self._ask(above, now_s)
            return None, []
        if not chunk.data or len(self._received) + len(chunk.data) > chunk.size_bytes:
            return None, []  # More than was announced: ignore it.
        took_s = min(now_s - self._heard_at_s, _PATIENCE * self._interval_s)  # It was requested when the last one came.
        self._patience_s = max(self._interval_s, _SLOWER * took_s)
        self._heard_at_s = now_s
        self._received.write(chunk.data)
        if len(self._received) < chunk.size_bytes:
            return None, self._ask(above, now_s)
        whole = Snapshot(chunk.slot, self._received)
        self._restart()
        return whole, []

    def _ask(self, above: int, now_s: float) -> list[tuple[Member, SnapshotPull]]:
        self._asked_at_s = now_s
        return [] if self._source is None else [(self._source, SnapshotPull(above, self._number, len(self._received)))]

    def _restart(self) -> None:
        self._number = _ANY
        self._received = ChunkedBytes()


class SnapshotSchedule:
    """Decides when a replica writes a snapshot to its disk; the replica's role takes and writes it.

    A snapshot is due:

    - When the log has grown by the size of the last snapshot, and by ``snapshot_log_bytes`` at least, so that writing
      snapshots never costs more than writing the log. Each slot counts with a fixed overhead, so that ``_LOG_SLOTS``
      slots make a snapshot due however small they are. The reason is that even a small slot costs a commit on the
      disks, and is proposed and executed again after a restart.
    - When the log has grown by a quarter of its limit. A snapshot of a larger state would otherwise come late, or
      never: a full log takes no more commands, and is kept until snapshots cover it.
    - When the last snapshot is old for its size: after 8 s for a small state, after 33 minutes for 2 MB. This keeps the
      replay after a crash short (Rule R24), even if the log grows slowly.
    - When the executor's memory has fallen, since the disk gets back what was deleted only by a snapshot. If it has
      grown, one is due at rest, so that the sizes in the status catch up.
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
        #: The effects of every slot below this one are on disk.
        self.durable_slot = 0
        #: A snapshot is due until ``durable_slot`` has reached this one.
        self.wanted_slot = 0
        #: Whether the last snapshot was removed or could not be written, and there is room now (``disk.temp_storage``).
        self.is_missing = False
        self._least_bytes = config.snapshot_log_bytes
        self._most_bytes = config.max_log_bytes // _PARTS_OF_FULL_LOG
        self._slot_bytes = config.snapshot_log_bytes // _LOG_SLOTS
        self._last_bytes = 0
        self._log_bytes = 0
        self._value_bytes = 0
        self._is_writing = False
        self._has_log_files = bool(config.storage)
        self._age_s = 0.0
        #: The least and the most memory of the executor since a change of it has last made a snapshot due.
        self._memory_range: tuple[int, int] | None = None

    def measured(self, used_bytes: int, slot: int, *, is_at_rest: bool) -> None:
        """Record the executor's memory, 0 if it is unknown, and make a snapshot due if that has changed much."""
        least, most = self._memory_range or (used_bytes, used_bytes)
        self._memory_range = (min(least, used_bytes), max(most, used_bytes)) if used_bytes else None
        change_bytes = max(most - used_bytes, used_bytes - least if is_at_rest else 0)
        if used_bytes and change_bytes >= max(_CHANGE_BYTES, most // _CHANGE_PARTS):
            self._memory_range = None
            self.want(slot)

    def want(self, slot: int) -> None:
        """Make snapshots due until the disk has a snapshot that covers every slot below ``slot``."""
        self.wanted_slot = max(self.wanted_slot, slot)

    def aged(self, passed_s: float) -> None:
        """Add ``passed_s`` to the age of the last snapshot."""
        self._age_s += passed_s

    def found(self, slot: int, size_bytes: int) -> None:
        """Record that the disk holds a snapshot of this slot."""
        self.durable_slot = slot
        self._last_bytes = size_bytes

    def logged(self, slots: int, size_bytes: int) -> None:
        """Record that the log has grown by this many slots, with values of ``size_bytes`` in total."""
        self._log_bytes += slots * self._slot_bytes + size_bytes
        self._value_bytes += size_bytes

    def is_due(self, replica: Replica) -> bool:
        """Return whether this replica should take a snapshot now."""
        truncation = replica.truncation
        view = replica.view
        if self.is_missing and not self._is_writing:
            return truncation.applied_slot >= self.durable_slot
        if self._is_writing or truncation.applied_slot <= self.durable_slot:
            return False
        if view.is_last:  # The log grows no more, and callers wait for the leader's snapshot for the archive.
            return self.durable_slot < self.wanted_slot
        is_old = self._age_s * _AGEING_BYTES_PER_S >= max(self._last_bytes, _LEAST_AGEING_BYTES)
        growth = self._log_bytes / max(self._last_bytes, self._least_bytes)
        if replica.is_leader and truncation.present(view) >= COPIES:
            return self._has_log_files and (is_old or growth >= _LEADER_GROWTH or self.durable_slot < self.wanted_slot)
        fills_up = self._value_bytes >= self._most_bytes  # Without overhead per slot, like ``max_log_bytes``.
        needed_slot = max(view.first_slot, replica.learner.first_slot, self.wanted_slot)
        return growth >= 1 or is_old or fills_up or self.durable_slot < needed_slot

    def begin(self, slot: int, learner: Learner) -> bool:
        """Return whether a snapshot of this slot should be written. If so, record that the write has begun.

        Slots that were decided after the snapshot was taken count towards the next snapshot.
        """
        is_newer = slot > self.durable_slot or (self.is_missing and slot == self.durable_slot)
        if self._is_writing or not is_newer:
            return False
        self._is_writing = True
        self.is_missing = False
        self._log_bytes = 0
        self._value_bytes = 0
        self._age_s = 0.0
        self.logged(*learner.grown_since(slot))
        return True

    def written(self, slot: int, size_bytes: int) -> None:
        """Record that the snapshot which ``begin`` accepted is on disk."""
        self._is_writing = False
        self.found(slot, size_bytes)

    def failed(self) -> None:
        """Record that the snapshot which ``begin`` accepted could not be written. The disk still has the one before."""
        self._is_writing = False


class Trials:
    """Schedules a follower's trial snapshots, which check regularly that the state can still be pickled.

    A method may put an unpicklable value into its object. Any snapshot that meets the value gets the object's group
    quarantined, and later snapshots succeed although they lack part of that group. Trials find the value soon after the
    call that stored it.
    """

    def __init__(self) -> None:
        #: Known reason why the state cannot be in a snapshot, or empty.
        self.failure = ""
        #: The slot of the last trial. A leader takes no trial snapshots, and relies on the followers' later results.
        self.seen_slot = 0
        self._pause_s = _TRIAL_INTERVAL_S
        self._not_before_s = 0.0

    def is_due(self, replica: Replica, now_s: float) -> bool:
        """Return whether a follower should take a trial snapshot now.

        It should if the pause after the last trial is over, and either that trial failed or new slots were applied.
        """
        is_worth_it = bool(self.failure) or replica.truncation.applied_slot > self.seen_slot
        return is_worth_it and not (replica.is_leader or replica.is_ending) and now_s >= self._not_before_s

    def made(self, snapshot: Snapshot, now_s: float) -> None:
        """Record a snapshot that was taken or restored successfully."""
        self.failure = ""
        self.seen_slot = snapshot.slot
        self._pause_s = max(_TRIAL_INTERVAL_S, _PAUSE_S_PER_BYTE * len(snapshot.data))
        self._not_before_s = now_s + self._pause_s

    def retry(self) -> None:
        """End the pause after a failure, since a fault record may have removed its cause."""
        if self.failure:
            self._not_before_s = 0.0

    def failed(self, failure: str, slot: int, now_s: float) -> None:
        """Record that no snapshot of the state up to this slot could be taken."""
        self.failure = failure
        self.seen_slot = slot
        self._not_before_s = now_s + max(SNAPSHOT_RETRY_S, self._pause_s)


class StateKeeping:
    """Gets one replica another's snapshot when it needs one, and sends its own to others.

    If a replica needs slots that no log has any more, its log continues from the snapshot. Otherwise it keeps its log,
    and executes the slots after the snapshot again. It does so with the leader's snapshot if its sessions, tokens,
    time or variables differ from the leader's, which no copy of a group repairs.

    A replica also asks for a snapshot while its executor waits at a fault, since another replica may not have that
    fault. And it asks when it is **out of step** (Rule R23). That means that it has executed calls that a fault record
    skips, or that a fault record has chosen another replica's state. Its state is wrong then, so it does not lead, and
    does not send or save its state. And a follower that lags far behind asks for one to skip ahead (``catching_up``).

    It does no I/O: its messages go to the replica's outputs.
    """

    def __init__(self, replica: Replica, config: Config) -> None:
        #: A snapshot that the executor has to restore before it executes any further slot.
        self.install: ChunkedBytes | None = None
        self.fault_records = QuarantineProposer(replica, config)
        self.lag = Lag(replica, config)
        self._config = config
        #: While this replica is out of step: the lowest ``Snapshot.slot`` that repairs its state (else 0), and the time
        #: since which it has been out of step without a leader.
        self._in_step_from = 0
        self._out_of_step_at_s = 0.0
        self._replica = replica
        #: Schedules trial snapshots, and records why the last snapshot has failed, if it has.
        self.trials = Trials()
        self._trial_is_due = self._is_asked_to_try = False
        self._source = SnapshotSource()
        self._sink = SnapshotSink(config)
        #: The slot at which this follower has differed from the leader in something that no copy has; else 0.
        self.differs_at = 0
        #: The earliest time of the next such repair. Every call may make another one necessary.
        self._repair_at_s = -math.inf

    @property
    def is_wrong(self) -> bool:
        """Whether this replica's state contradicts a fault record."""
        return self._in_step_from > 0

    @property
    def has_work(self) -> bool:
        """Whether this replica has to take a snapshot for another, or to get one because its state is wrong."""
        return self._source.is_wanted or self.is_wrong

    @property
    def wants_snapshot(self) -> bool:
        """Whether another replica waits for a snapshot of this one's state."""
        return self._source.is_wanted and not self.is_wrong

    @property
    def wants_trial(self) -> bool:
        """Whether to take a snapshot as a trial."""
        return (self._trial_is_due or self._is_asked_to_try) and not self.is_wrong

    def made(self, snapshot: Snapshot, now_s: float) -> None:
        """Send a new snapshot of this replica's state to all that wait for one."""
        if not self.is_wrong:
            self._send_all(self._source.made(snapshot, now_s))
            self.trials.made(snapshot, now_s)
            self.lag.state_bytes = len(snapshot.data)
            self._tried()

    def failed(self, failure: str, faults: Sequence[FaultRecord], now_s: float) -> None:
        """Record that no snapshot can be taken, and have the groups that ``faults`` blame quarantined.

        A follower only reports a fault to the leader, which then tries to take a snapshot itself, because the cause may
        be local to the follower's node.
        """
        self.trials.failed(failure, self._replica.truncation.applied_slot, now_s)
        self._tried()
        self._send_all(self._source.none())
        for fault in faults[: _MOST_FAULT_RECORDS if self._replica.is_leader else 1]:
            self._tell_leader(fault, now_s)

    def _tried(self) -> None:
        self._trial_is_due = self._is_asked_to_try = False

    def _tell_leader(self, message: FaultRecord, now_s: float) -> None:
        """Send a fault to the leader, if there is one."""
        replica = self._replica
        if replica.is_leader:
            self.receive(replica.me, message, now_s)
        elif replica.election.leader is not None:
            self._send_all([(replica.election.leader, message)])

    def obeyed(self, fault_records: Sequence[FaultRecord], next_slot: int, *, is_late: bool, now_s: float) -> None:
        """Handle executed fault records. ``is_late`` says that this replica had executed calls that one skips."""
        self.trials.retry()
        if is_late or any(each.source not in (None, self._replica.me) for each in fault_records):
            self._in_step_from = next_slot
            self._out_of_step_at_s = now_s
            self._source.drop()
            self._replica.election.is_barred = True
            if self._replica.is_leader or self._replica.leader.is_scouting:  # Its answers may be wrong.
                self._replica.abdicate(now_s)

    def receive(self, source: Member, message: StateMessage, now_s: float) -> None:
        """Handle a message of another replica."""
        if isinstance(message, SnapshotPull):
            self._send_all([(source, self._answer(source, message, now_s))])
        elif isinstance(message, SnapshotComing):
            self._sink.wait(source, now_s)
        elif isinstance(message, SnapshotChunk):
            snapshot, asking = self._sink.receive(source, message, self._above(), now_s)
            self._send_all(asking)
            if snapshot is not None:
                self.go_on_from(snapshot.data, now_s)
        elif source == self._replica.me or message.kind is FaultKind.CACHE:
            self.fault_records.report(message)
        else:  # A follower's snapshot has failed, maybe only on its node. Try one here.
            self._is_asked_to_try = True

    def go_on_from(self, snapshot: bytes | ChunkedBytes, now_s: float) -> None:
        """Restore a snapshot, unless this replica's own state is correct and more recent."""
        replica = self._replica
        header = snapshot_header(snapshot)
        view = following_view(header.extra) or replica.view
        is_optional = self._only_lags()
        may_replace = self.is_wrong or self._stopped_slot() is not None or is_optional or self._needs_repair()
        self.lag.got_snapshot()
        if is_optional and header.gaps:  # The log still has what this snapshot lacks.
            return
        if replica.install(view, header.next_slot, now_s) or (may_replace and replica.again_from(header.next_slot)):
            if is_optional:  # A replica does not campaign while its log begins after its applied slot.
                replica.learner.truncate(header.next_slot)
            self.install = ChunkedBytes.of(snapshot)
            self.trials.made(Snapshot(header.next_slot, self.install), now_s)
            self._tried()
            if self.differs_at:
                pause_s = _REPAIR_PAUSE_S + len(self.install) / _REPAIRED_BYTES_PER_S
                self._repair_at_s = max(self._repair_at_s, now_s - _REPAIR_BURST_S) + pause_s
            self.differs_at = self._in_step_from = 0
            self.fault_records.stopped_at(None, now_s)
            replica.election.is_barred = False

    def tick(self, now_s: float) -> None:
        """Request missing chunks, and drop a snapshot that nobody pulls."""
        replica = self._replica
        replica.truncation.is_wrong = self.is_wrong
        self._source.tick(now_s)
        self._trial_is_due = self.trials.is_due(replica, now_s)
        self.fault_records.tick(now_s)
        if replica.is_leader:
            self.differs_at = 0
        if replica.is_leader and self.fault_records.is_survived():
            replica.abdicate(now_s)
        if self._in_step_from:
            self._lead_if_alone(now_s)
        # The record of a fault, or the copy that repairs a difference, normally arrives within an election timeout.
        has_waited = now_s - self.fault_records.fault_at_s >= self._config.election_timeout_s
        is_stopped = self._stopped_slot() is not None and has_waited
        leader = replica.election.leader
        sources = replica.peers
        if not (replica.is_behind or self.is_wrong or is_stopped or self._only_lags()):
            if not self._needs_repair() or now_s < self._repair_at_s:
                self._sink.stop()
                return
            sources = tuple(peer for peer in sources if peer == leader)
        sources = tuple(sorted(sources, key=lambda peer: (peer == leader, peer.index)))
        self._send_all(self._sink.tick(self._above(), sources, now_s))

    def _needs_repair(self) -> bool:
        """Return whether this follower is to take the leader's state."""
        return self.differs_at > 0 and not self._replica.is_leader

    def _lead_if_alone(self, now_s: float) -> None:
        """Let this replica lead although its state contradicts a fault record, if there has been no leader for a while.

        Its state then becomes the state of the ensemble.
        """
        replica = self._replica
        if replica.is_leader:
            logger.critical("%s leads with its own state of quarantined objects: no other replica has led", replica.me)
            self._in_step_from = 0
            self.fault_records.report(FaultRecord((), "", "", source=replica.me))
        elif replica.election.leader is not None:
            self._out_of_step_at_s = now_s
            replica.election.is_barred = True
        elif now_s - self._out_of_step_at_s >= _OUT_OF_STEP_ELECTIONS * self._config.election_timeout_s:
            replica.election.is_barred = False

    def _stopped_slot(self) -> int | None:
        """Return the slot that this follower cannot execute, if any."""
        slot = self._replica.truncation.stopped_slot
        return None if slot == NEVER or self._replica.is_leader else slot

    def _only_lags(self) -> bool:
        """Return whether this replica wants a snapshot only because that is quicker than the log."""
        needs_one = self._replica.is_behind or self.is_wrong or self._stopped_slot() is not None
        return self.lag.skip_above is not None and not needs_one

    def _answer(self, source: Member, pull: SnapshotPull, now_s: float) -> SnapshotChunk | SnapshotComing:
        if self.is_wrong:
            return of_no_use(pull.above)
        log = self._replica.learner
        truncation = self._replica.truncation
        lags = self._replica.is_lagging and not self._replica.is_leader
        next_slot = min(truncation.applied_slot if lags else log.next_slot, truncation.stopped_slot)
        return self._source.pull(source, pull, log.first_slot, next_slot, now_s)

    def _above(self) -> int:
        """Return the slot that a snapshot must be beyond to be useful to this replica.

        If this replica's state is wrong, the snapshot may be older than that state. But it must cover the slots that
        went wrong, which would else go wrong here again.
        """
        if self.is_wrong:
            return self._in_step_from - 1
        above = self.lag.skip_above if self._only_lags() else self._stopped_slot()
        if above is None and self.differs_at and not self._replica.is_behind:
            return self.differs_at - 1
        return self._replica.learner.next_slot if above is None else above

    def _send_all(self, messages: Sequence[tuple[Member, Any]]) -> None:
        self._replica.outputs.send.extend(Send((to,), message) for to, message in messages)
