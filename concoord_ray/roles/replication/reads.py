"""Linearizable reads that bypass the log, as with Raft's ReadIndex (Rules R11 and R12).

A read waits for three things, one after another:

1. **A confirmation round** that began after the read had arrived, in which a majority of the acceptors confirms the
   leader's ballot. Otherwise a leader that does not know that it is deposed would answer from an old state.
2. **The barrier** (the read index): the log must contain every slot that the leader had adopted or learned when the
   round began. For a read pipelined behind writes, it must also contain the slots that the leader had proposed. With
   synchronous archiving, a slot that is not archived yet has answered no call, so no read waits for it.
3. **Capacity.** A read may run later, on a newer state, so results are produced only as fast as they can be sent
   (backpressure). The number of running reads is limited so that their results total about ``_READ_RESULTS_BYTES``. If
   a client's connection is full, its reads wait until it drains, and do not hold up other clients' reads.

A read that asks for the time gets the timestamp of a slot. If no slot stamped after its arrival is applied yet,
``StateMachine.read`` leaves it unanswered; the leader proposes an empty batch with the current time, and runs the
read again once that batch is applied. So the read sees the state and the time of the same slot. Hence, whichever
replica leads, and whatever the replicas' clocks say:

- a read sees the leader's time at some moment between its call and its answer. (While a new leader's clock is
  behind times already given out, time stands still.)
- if one call ends before another begins, the second sees no earlier time, whether they are reads or commands;
- a read that sees a later time than another sees no older state.

A read that asks for the time therefore waits for the log as a command does, unless a slot has just been logged. A read
that is known to ask, or that may write a file, waits before it runs at all. Other reads never touch the log.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import msgspec

from concoord_ray.config import Config
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.commands import Entry, Reading
from concoord_ray.roles.replication.archive_gate import ArchiveGate
from concoord_ray.roles.replication.reply_routes import CallId

#: The size that the results of the running reads should have in total.
_READ_RESULTS_BYTES = 32 << 20
#: The maximum number of concurrent reads, and the maximum until the size of a result is known.
_MAX_RUNNING = 32
_MAX_RUNNING_AT_FIRST = 8
#: While the estimated size of a result limits the number of running reads, each answer multiplies the estimate by this
#: factor. The estimate is never less than the size of the latest result.
_ESTIMATE_DECAY = 0.9


class _Round(msgspec.Struct, frozen=True, gc=False):
    """Reads that share one round in which the acceptors confirm that this replica still leads.

    After the round, the reads wait until every slot below ``barrier`` is decided.
    """

    nonce: int
    barrier: int
    readings: list[Reading]


class Reads:
    """The reads that the leader has accepted and not yet answered. They are bounded in number and size."""

    def __init__(
        self, replica: Replica, config: Config, gate: ArchiveGate | None, has_capacity_for: Callable[[CallId], bool]
    ) -> None:
        """``has_capacity_for`` returns whether the result of a read could be sent now."""
        self._replica = replica
        self._config = config
        self._gate = gate
        self._has_capacity_for = has_capacity_for
        #: The size of each read that is not answered, and the sum of these.
        self.unanswered: dict[CallId, int] = {}
        self._unanswered_bytes = 0

        # The stages of a read, in order.
        self._awaiting_round: list[Reading] = []
        #: Whether a read in ``_awaiting_round`` was pipelined behind writes.
        self._follows_writes = False
        self._round: _Round | None = None  # The confirmation round in flight, if any.
        self._awaiting_barrier: deque[_Round] = deque()
        self._awaiting_capacity: deque[Reading] = deque()
        #: ``roles.replica`` passes these reads to the executor, after every decision now in ``replica.outputs``.
        self.ready: list[Reading] = []
        #: The reads that are ready or with the executor.
        self._running: set[CallId] = set()
        #: Reads that have asked for a time that is not in the log yet. They return to ``_awaiting_capacity``.
        self.awaiting_time: list[Reading] = []

        #: The estimated size of a result, and how many reads may therefore run at once.
        self._result_bytes = _READ_RESULTS_BYTES / _MAX_RUNNING_AT_FIRST
        self._max_running = _MAX_RUNNING_AT_FIRST
        #: Whether every read in ``_awaiting_capacity`` is for a client whose connection is full. Until that changes,
        #: scanning the queue again is useless.
        self._is_backpressured = False

    def is_full(self) -> bool:
        """Return whether further reads must be refused for now."""
        config = self._config
        return len(self.unanswered) >= config.max_queued_commands or self._unanswered_bytes >= config.max_queued_bytes

    def can_advance(self) -> bool:
        """Return whether ``advance`` would move any read to its next stage."""
        if self._awaiting_capacity and len(self._running) < self._max_running and not self._is_backpressured:
            return True
        if self._awaiting_barrier and self._awaiting_barrier[0].barrier <= self._replica.learner.next_slot:
            return True
        # This is ``can_end_or_begin_round``, without the cost of a call.
        if self._round is not None:
            return self._replica.quorum_check.confirmed_nonce >= self._round.nonce
        return bool(self._awaiting_round) and self._replica.may_confirm

    def can_end_or_begin_round(self) -> bool:
        """Return whether a majority has confirmed the current round, or waiting reads can begin the next."""
        if self._round is not None:
            return self._replica.quorum_check.confirmed_nonce >= self._round.nonce
        return bool(self._awaiting_round) and self._replica.may_confirm

    def add(self, entry: Entry, size_bytes: int) -> None:
        """Add a read that has just arrived."""
        self._awaiting_round.append(Reading(entry, self._replica.leader.next_slot))
        if entry.after:
            self._follows_writes = True
        self.unanswered[entry.session, entry.seq] = size_bytes
        self._unanswered_bytes += size_bytes

    def advance(self, now_s: float) -> None:
        """Advance reads to their next stage, and begin a confirmation round if one is needed."""
        replica = self._replica
        if self._round is not None and replica.quorum_check.confirmed_nonce >= self._round.nonce:
            self._awaiting_barrier.append(self._round)  # A majority has confirmed the leadership for these reads.
            self._round = None
        while self._awaiting_barrier and self._awaiting_barrier[0].barrier <= replica.learner.next_slot:
            self._awaiting_capacity.extend(self._awaiting_barrier.popleft().readings)
            self._is_backpressured = False  # The new reads may be for clients whose connections are not full.
        if self._awaiting_capacity and not self._is_backpressured:
            self._dispatch_reads()
        if self._awaiting_round and self._round is None and replica.may_confirm:
            barrier = replica.read_barrier
            if self._gate is not None:
                # Waiting for a pipelined read's writes would delay all reads. Its client repeats it after them.
                barrier = min(barrier, self._gate.executable_below)
            elif self._follows_writes:  # The writes are proposed by now. A read that overtook them would be refused.
                barrier = max(barrier, replica.leader.next_slot)
                self._follows_writes = False
            self._round = _Round(replica.confirm(now_s), barrier, self._awaiting_round)
            self._awaiting_round = []

    def mark_answered(self, call_id: CallId, result_bytes: int) -> None:
        """Remove an answered read, and adapt the concurrency limit to its result's size. Other calls are ignored."""
        size_bytes = self.unanswered.pop(call_id, None)
        if size_bytes is None:
            return
        self._unanswered_bytes -= size_bytes
        self._running.discard(call_id)
        if self._max_running < _MAX_RUNNING or result_bytes > self._result_bytes:
            # Running reads hold their results in memory. So the estimate rises at once, and falls only slowly.
            self._result_bytes = max(result_bytes, _ESTIMATE_DECAY * self._result_bytes, 1.0)
            self._max_running = max(1, min(_MAX_RUNNING, int(_READ_RESULTS_BYTES / self._result_bytes)))

    def postpone(self, reading: Reading) -> None:
        """Defer a read that has to run again, once a slot that was stamped after its arrival is applied."""
        call_id = (reading.entry.session, reading.entry.seq)
        if call_id in self.unanswered:
            self._running.discard(call_id)
            self.awaiting_time.append(reading)

    def requeue_postponed(self, applied_slot: int) -> None:
        """Requeue the reads that have waited for a fresh timestamp, and have got it from the applied slots."""
        self._awaiting_capacity.extend(reading for reading in self.awaiting_time if reading.since_slot < applied_slot)
        self.awaiting_time = [reading for reading in self.awaiting_time if reading.since_slot >= applied_slot]
        self._is_backpressured = False

    def on_capacity_available(self) -> None:
        """Let ``advance`` retry the reads that wait for capacity, because a client's connection has drained."""
        self._is_backpressured = False

    def clear(self) -> None:
        """Discard all reads, because this replica has stopped leading."""
        self.unanswered.clear()
        self._unanswered_bytes = 0
        self._awaiting_round.clear()
        self._round = None
        self._awaiting_barrier.clear()
        self._awaiting_capacity.clear()
        self.ready.clear()
        self._running.clear()
        self.awaiting_time.clear()

    def _dispatch_reads(self) -> None:
        """Mark confirmed reads as ready to run, up to the concurrency limit. Skip clients with full connections."""
        queue = self._awaiting_capacity
        n_untried = len(queue)
        while n_untried > 0:
            if len(self._running) >= self._max_running:
                return
            n_untried -= 1
            reading = queue.popleft()
            call_id = (reading.entry.session, reading.entry.seq)
            if call_id not in self.unanswered:  # A duplicate from an earlier leadership has been answered meanwhile.
                continue
            if self._has_capacity_for(call_id):
                self._running.add(call_id)
                self.ready.append(reading)
            else:
                queue.append(reading)
        self._is_backpressured = len(queue) > 0  # Only reads for full connections remain, so do not rescan yet.
