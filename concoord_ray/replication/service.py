"""The client-facing part of a replica: put requests into batches, answer clients, and judge leases.

The service drives the replica's consensus (``paxos.replica``), and does no I/O. ``roles.replica`` passes decided slots
and then reads to the executor, and hands the results back to ``executed`` and ``answer``. So user code never holds up
heartbeats, elections or the log.

Invariants:

- an entry may be proposed any number of times, by any leader; the executor executes it once;
- a reply goes to every client that asked for it under this leadership. The lists of those clients, called routes,
  are not replicated: at a change of leader clients are told, and send their unanswered calls again;
- accepted and unexecuted work is bounded (``Backlog``, ``Readings``); beyond that clients are told ``Busy``;
- the leader alone judges leases, on its own monotonic clock, from the moment it began to lead. An expiry takes
  effect only through the log, and is void if the session logged anything that the leader had not seen.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import accumulate
from math import floor
from typing import Any

import msgspec

from concoord_ray.config import Config
from concoord_ray.paxos.messages import (
    Heartbeat,
    Member,
    Message,
    P2b,
    Pong,
    Role,
    SnapshotChunk,
    SnapshotComing,
    SnapshotPull,
)
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.client_messages import (
    Busy,
    HandingOver,
    HeldUp,
    KeepAlive,
    Kept,
    Leading,
    NotLeader,
    Read,
    Reply,
    Request,
    ServiceMessage,
    ShowOutput,
)
from concoord_ray.protocol.commands import (
    ENTROPY_BYTES,
    Batch,
    Entry,
    ExpireSession,
    FaultKind,
    FaultRecord,
    Outcome,
    Quarantine,
    Reading,
    Refusal,
    encode_message,
)
from concoord_ray.protocol.executor_results import Applied, Differences, too_large
from concoord_ray.protocol.fencing_tokens import token_floor
from concoord_ray.protocol.version_compatibility import OLDEST_CALLER, RELEASE
from concoord_ray.replication.anti_entropy import AntiEntropy
from concoord_ray.replication.leadership_transfer import SlowLink, Stall
from concoord_ray.replication.printed_text_forwarding import OutputRelay
from concoord_ray.replication.snapshot_transfer import StateKeeping, StateMessage

#: The encoded size of an entry without its command and acks, and the size of each ack.
_ENTRY_BYTES = 32
_ACK_BYTES = 18
#: The size of each seq in ``Entry.after``.
_SEQ_BYTES = 9

_MAX_BATCH_COMMANDS = 4096
#: The most calls that a batch lists as having raised.
_MAX_RAISED = 32
_MAX_BATCH_BYTES = 4 << 20
_MAX_BYTES_IN_FLIGHT = 16 << 20


def size_of(entry: Entry) -> int:
    """Return an upper bound for an entry's encoded size in a batch, assuming realistic session ids and seqs."""
    return len(entry.command) + _ENTRY_BYTES + _ACK_BYTES * len(entry.acks) + _SEQ_BYTES * len(entry.after)


class Backlog:
    """The commands that the leader has accepted and not yet executed, and their size.

    A command counts until its slot is applied here: while it waits to be proposed, while acceptors vote, and while user
    code holds up the executor. So this limit bounds every queue behind the leader. Parked calls do not count, so the
    release of a lock is accepted however many calls wait for it.
    """

    def __init__(self, config: Config) -> None:
        self._max_taken = config.max_queued_commands
        self._max_taken_bytes = config.max_queued_bytes
        self._limit_bytes = min(_MAX_BATCH_BYTES, config.max_payload_bytes)
        #: The entries that wait to be proposed, and their size.
        self.waiting: list[Entry] = []
        self._waiting_bytes = 0
        self._taken = 0
        self._taken_bytes = 0
        #: Proposed and not applied, as (slot, number of entries, size).
        self._proposed: deque[tuple[int, int, int]] = deque()

    def __len__(self) -> int:
        return self._taken

    def is_full(self) -> bool:
        """Return whether clients' commands must be refused for now."""
        return self._taken >= self._max_taken or self._taken_bytes >= self._max_taken_bytes

    def take(self, entry: Entry, size_bytes: int) -> None:
        """Add an entry; ``size_bytes`` is its ``size_of``. The leader adds its own entries even to a full backlog."""
        self._taken += 1
        self._taken_bytes += size_bytes
        self.waiting.append(entry)
        self._waiting_bytes += size_bytes

    def next_batch(self, slot: int) -> tuple[Entry, ...]:
        """Remove and return the entries to propose in this slot: as many as the limits allow, and at least one."""
        entries = self.waiting
        size_bytes = self._waiting_bytes
        if len(entries) <= _MAX_BATCH_COMMANDS and size_bytes <= self._limit_bytes:
            self.waiting = []
        else:
            sizes = list(accumulate(map(size_of, entries[:_MAX_BATCH_COMMANDS])))
            count = max(1, bisect_right(sizes, self._limit_bytes))
            entries, self.waiting, size_bytes = entries[:count], entries[count:], sizes[count - 1]
        self._waiting_bytes -= size_bytes
        self._proposed.append((slot, len(entries), size_bytes))
        return tuple(entries)

    def has_window(self, decided_below: int) -> bool:
        """Return whether the undecided slots, from ``decided_below`` on, total less than ``_MAX_BYTES_IN_FLIGHT``."""
        if self._taken_bytes < _MAX_BYTES_IN_FLIGHT:
            return True
        size = 0
        for slot, _, size_bytes in reversed(self._proposed):
            if slot < decided_below:
                break
            size += size_bytes
        return size < _MAX_BYTES_IN_FLIGHT

    def applied(self, below: int) -> None:
        """Stop counting entries in slots below this one, which are applied."""
        while self._proposed and self._proposed[0][0] < below:
            _, entries, size = self._proposed.popleft()
            self._taken -= entries
            self._taken_bytes -= size

    def clear(self) -> None:
        """Forget everything, because another replica leads."""
        self.waiting.clear()
        self._proposed.clear()
        self._taken = self._taken_bytes = self._waiting_bytes = 0


Key = tuple[int, int]

#: While the estimated size of a result limits the number of running reads, each answer multiplies the estimate by this
#: factor. The estimate is never less than the size of the latest result.
_FORGETTING = 0.9
#: The maximum number of reads that run at once; the maximum until a result's size is known; and the size that the
#: results of the running reads should have in total.
_AT_ONCE = 32
_AT_ONCE_AT_FIRST = 8
_READ_RESULTS_BYTES = 32 << 20


class _Round(msgspec.Struct, frozen=True, gc=False):
    """Reads that share one round in which the acceptors confirm that this replica still leads.

    After the round, the reads wait until every slot below ``barrier`` is decided.
    """

    nonce: int
    barrier: int
    readings: list[Reading]


class Readings:
    """The reads that the leader has accepted and not yet answered.

    A read waits for three things: a confirmation round, in which a majority of the acceptors confirms the leader's
    ballot; the read barrier, a slot that the log must have reached; and its turn to run.

    A read is executed only after a confirmation round that began after its arrival, on a state that has every slot
    below the ``read_barrier`` at the start of that round. It may also run later, on a newer state. So reads can queue
    for their turn, and results are made only as fast as there is room for them:

    - the number of running reads is limited so that their results total about ``_READ_RESULTS_BYTES``, estimated from
      the largest recent result;
    - if a client's connection is full, its reads wait until there is room, and do not hold up other clients' reads.

    All unanswered reads are bounded in number and size.

    A read that asks for the time gets the timestamp of a slot. If no slot stamped after its arrival is applied yet,
    ``StateMachine.read`` leaves it unanswered; the leader proposes an empty batch with the present time, and runs the
    read again once that is applied. So the read sees the state and the time of one and the same slot. Hence, whoever
    leads, and whatever the replicas' clocks say:

    - a read sees the leader's time at some moment between its call and its answer. (While a new leader's clock is
      behind times already given out, time stands still.)
    - if one call ends before another begins, the second sees no earlier time, whether they are reads or commands;
    - a read that sees a later time than another sees no older state.

    A read that asks for the time therefore waits for the log as a command does, unless a slot has just been logged.
    Other reads never touch the log.
    """

    def __init__(self, replica: Replica, config: Config, may_answer: Callable[[Key], bool]) -> None:
        #: Reads to execute after every decision now in ``replica.outputs``.
        self.ready: list[Reading] = []
        self._replica = replica
        self._config = config
        self._may_answer = may_answer
        self._waiting: list[Reading] = []
        self._confirming: _Round | None = None
        self._confirmed: deque[_Round] = deque()
        #: Past the barrier, waiting for their turn.
        self._turn: deque[Reading] = deque()
        #: Reads that asked for a time that is not in the log yet.
        self.early: list[Reading] = []
        #: Given to the executor, and not answered.
        self._running: set[Key] = set()
        #: The size of every read that is not answered.
        self.unanswered: dict[Key, int] = {}
        self._bytes = 0
        #: The estimated size of a result, and how many reads may therefore run at once.
        self._result_bytes = _READ_RESULTS_BYTES / _AT_ONCE_AT_FIRST
        self._at_once = _AT_ONCE_AT_FIRST
        #: Whether every read in ``_turn`` is for a client whose connection is full.
        self._is_stuck = False

    def is_full(self) -> bool:
        """Return whether further reads must be refused for now."""
        config = self._config
        return len(self.unanswered) >= config.max_queued_commands or self._bytes >= config.max_queued_bytes

    def wants_flush(self) -> bool:
        """Return whether ``advance`` would make progress."""
        if self._turn and len(self._running) < self._at_once and not self._is_stuck:
            return True
        if self._confirmed and self._confirmed[0].barrier <= self._replica.learner.next_slot:
            return True
        if self._confirming is None:
            return bool(self._waiting) and self._replica.may_confirm
        return self._replica.confirmed_nonce >= self._confirming.nonce

    def flushes_at_once(self) -> bool:
        """Return whether ``advance`` is due now: a confirmation round has ended, or waiting reads can start one."""
        if self._confirming is not None:
            return self._replica.confirmed_nonce >= self._confirming.nonce
        return bool(self._waiting) and self._replica.may_confirm

    def take(self, entry: Entry, size_bytes: int) -> None:
        """Add a read."""
        self._waiting.append(Reading(entry, self._replica.leader.next_slot))
        self.unanswered[entry.session, entry.seq] = size_bytes
        self._bytes += size_bytes

    def answered(self, key: Key, result_bytes: int) -> None:
        """Record that a call was answered. Calls that are not reads are ignored."""
        size = self.unanswered.pop(key, None)
        if size is not None:
            self._bytes -= size
            self._running.discard(key)
            if self._at_once < _AT_ONCE or result_bytes > self._result_bytes:
                self._result_bytes = max(result_bytes, _FORGETTING * self._result_bytes, 1.0)
                self._at_once = max(1, min(_AT_ONCE, int(_READ_RESULTS_BYTES / self._result_bytes)))

    def too_early(self, reading: Reading) -> None:
        """Put aside a read that asked for the time. It runs again once a slot with a fresh timestamp is applied."""
        key = reading.entry.session, reading.entry.seq
        if key in self.unanswered:
            self._running.discard(key)
            self.early.append(reading)

    def applied(self, next_slot: int) -> None:
        """Requeue the reads that waited for a fresh timestamp and have got it from a slot below ``next_slot``."""
        self._turn.extend(reading for reading in self.early if reading.since_slot < next_slot)
        self.early = [reading for reading in self.early if reading.since_slot >= next_slot]
        self._is_stuck = False

    def room(self) -> None:
        """Record that some client has room for results again."""
        self._is_stuck = False

    def advance(self, now_s: float) -> None:
        """Move reads on to their next stage, and begin a confirmation round if one is needed."""
        confirming = self._confirming
        replica = self._replica
        if confirming is not None and replica.confirmed_nonce >= confirming.nonce:
            self._confirmed.append(confirming)
            self._confirming = None
        while self._confirmed and self._confirmed[0].barrier <= replica.learner.next_slot:
            self._turn.extend(self._confirmed.popleft().readings)
            self._is_stuck = False
        if self._turn and not self._is_stuck:
            self._release()
        if self._waiting and self._confirming is None and replica.may_confirm:
            barrier = replica.read_barrier
            self._confirming = _Round(replica.confirm(now_s), barrier, self._waiting)
            self._waiting = []

    def clear(self) -> None:
        """Forget everything, because another replica leads."""
        self._waiting.clear()
        self._confirming = None
        self._confirmed.clear()
        self._turn.clear()
        self.early.clear()
        self.unanswered.clear()
        self._running.clear()
        self._bytes = 0
        self.ready.clear()

    def _release(self) -> None:
        """Let as many reads run as the limit allows, except those whose clients have no room for the results."""
        turn = self._turn
        left = len(self._turn)
        while left > 0:
            if len(self._running) >= self._at_once:
                return
            left -= 1
            reading = turn.popleft()
            key = reading.entry.session, reading.entry.seq
            if key not in self.unanswered:  # It was started in an earlier leadership of this replica, and is answered.
                continue
            if self._may_answer(key):
                self._running.add(key)
                self.ready.append(reading)
            else:
                turn.append(reading)
        self._is_stuck = len(turn) > 0


#: A leader confirms leases only if a majority of the acceptors has answered within this many heartbeat intervals.
_HEARD_HEARTBEATS = 5
#: Disconnected clients are removed from the routes in bulk, once there are at most this many routes per such client.
_ROUTES_PER_DISCONNECT = 100
#: The status shows the size of a call or a result that came near the limit for this long.
_LARGEST_KEPT_S = 900.0
_OF_CALLERS = ("max_calls_per_process", "max_bytes_per_process")
_CLIENT = Role.CLIENT
_ABOUT_STATE = (SnapshotPull, SnapshotChunk, SnapshotComing, FaultRecord)


#: A client or gateway, and a message for it.
ToClient = tuple[Member, ServiceMessage]


@dataclass(slots=True)
class _Lease:
    ttl_s: float
    until_s: float
    #: The release of the session's process; empty until it has renewed the lease with this replica.
    release: str = ""
    limits: dict[str, float] = field(default_factory=dict)


class Service:
    """The client-facing part of one replica.

    Its role calls ``flush`` at once if ``flushes_at_once``, else at the end of the loop's turn if ``wants_flush``. All
    commands that have arrived by then form one batch.
    """

    def __init__(
        self,
        replica: Replica,
        anti_entropy: AntiEntropy,
        config: Config,
        now_s: float,
        entropy: Callable[[int], bytes],
        generation: int = 0,
    ) -> None:
        """``entropy`` returns the given number of random bytes, which nobody can guess.

        The slots that this replica proposes raise the fencing tokens to its run's ``generation``.
        """
        self.replica = replica
        self._entropy = entropy
        #: Messages for the role to send, in order.
        self.to_clients: list[ToClient] = []
        #: These keep this replica's state equal to the others'.
        self.state = StateKeeping(replica, config)
        self.anti_entropy = anti_entropy
        self.output = OutputRelay(replica, self._try_send)
        self.stall = Stall(replica)
        self._slow_link = SlowLink(replica)
        #: The slow method that clients were last told of, and the earliest time to tell them of another.
        self._in_the_way, self._tell_again_at_s = "", now_s
        self._config = config
        self._max_payload_bytes = config.max_payload_bytes
        self._large_bytes = config.max_payload_bytes // 2
        #: The size of the largest recent call or result above ``_large_bytes``, and when it came.
        self._largest_bytes, self._largest_at_s = 0, now_s
        self._clients: dict[Member, None] = {}
        self._routes: dict[tuple[int, int], list[Member]] = {}
        #: Disconnected clients that routes still name. They are removed in bulk, since that means reading every
        #: route.
        self._left: set[Member] = set()
        self._backlog = Backlog(config)
        self._leases: dict[int, _Lease] = {}
        #: No lease ends before this time.
        self._leases_hold_until_s = now_s
        #: The role takes the reads that are ``ready`` from here.
        self.readings = Readings(replica, config, self._may_answer)
        #: Clients whose connections have no room for more messages.
        self._crowded: set[Member] = set()
        #: Sessions with too many unacknowledged results.
        self._overfull: tuple[int, ...] = ()
        #: The last news for clients: whether this replica leads, the leader's index, and whether there is a quorum.
        self._leadership: tuple[bool, int | None, bool] = (False, None, True)
        self._time_ns = 0
        self._time_at_s = now_s
        self._next_deadline_ns: int | None = None
        self._horizon_ns: int | None = None
        #: The latest slot that this leadership has stamped, and the time up to which it handles deadlines.
        self._stamped_slot = self._handled_ns = -1
        #: Whether the run is being stopped, so that comparisons make no pauses. The role sets it.
        self.is_stopping = False
        self._ticked_at_s = now_s
        #: Every slot below this one is applied here.
        self.applied_slot = 0
        #: For the next batch: the last fencing token, and the calls that have raised from ``_checked_slot`` on.
        self.last_token = self._checked_slot = 0
        self._least_token = token_floor(generation)
        self._raised: dict[tuple[int, int], None] = {}
        self.quarantined: tuple[Quarantine, ...] = ()
        #: For ``HandingOver``: when this run was last known to be on its way to a release. The role sets it.
        self.progress_at_s: float | None = None

    def wants_flush(self) -> bool:
        """Return whether ``flush`` has work to do: commands to propose, or reads that can go to their next stage."""
        if self._backlog.waiting and self._has_window():
            return True
        if self.anti_entropy.copies.has_unproposed and self._may_log_copy():
            return True
        if not self.readings.unanswered:
            return False
        return self.readings.wants_flush() or self._reads_need_time()

    def flushes_at_once(self) -> bool:
        """Return whether to call ``flush`` now, because waiting for the end of the loop's turn would gain nothing.

        Waiting helps only while a slot or confirmation round is in flight: when that completes, clients are answered
        and send further calls, which can then share a batch.
        """
        if self._backlog.waiting:
            return self.replica.leader.has_window(1)
        return self.readings.flushes_at_once() if self.readings.unanswered else False

    def _has_window(self) -> bool:
        """Return whether another slot may be proposed. The slots in flight are limited in number and in bytes.

        No slot follows a large one until that is decided, since a large slot takes all the bandwidth.

        A new leader proposes no calls until it has executed the slots adopted from earlier leaders. Otherwise new calls
        could follow an adopted slot with a fault, and a fault record would have to assume that they may have been
        answered.
        """
        if self.applied_slot < self.replica.leader.adopted_below:
            return False
        return self._may_stamp() and self._backlog.has_window(self.replica.learner.next_slot)

    def _reads_need_time(self) -> bool:
        """Return whether to propose an empty batch, because reads wait for a fresh timestamp in the log.

        Returns False while the log is full, so those reads then wait as commands do.
        """
        if not self.readings.early:
            return False
        needed_slot = max(reading.since_slot for reading in self.readings.early)
        return needed_slot > self._stamped_slot and self._may_stamp() and not self._log_is_full()

    def _may_stamp(self) -> bool:
        """Return whether a slot may be proposed. With differences of its own, a leader first has to deal with those."""
        return self._may_propose() and not self.anti_entropy.differences

    def _may_propose(self) -> bool:
        return self.replica.leader.has_window(self._config.max_slots_in_flight) and not self.replica.is_pausing

    def _may_log_copy(self) -> bool:
        """Return whether to propose the next pieces of copies. Large ones leave most of the window to calls."""
        leader = self.replica.leader
        first = self.anti_entropy.copies.first_own
        has_room = first is not None and (first.size_bytes <= self._config.copy_piece_bytes or leader.has_window(2))
        return has_room and self._may_stamp() and self.replica.learner.next_slot >= leader.adopted_below

    @property
    def n_sessions(self) -> int:
        """The number of open sessions."""
        return len(self._leases)

    @property
    def callers(self) -> dict[str, int]:
        """The number of sessions by the release of their processes, if this replica leads. Any thread may ask."""
        leases = list(self._leases.values()) if self._leadership[0] else []
        return dict(Counter(lease.release for lease in leases if lease.release))

    @property
    def limits(self) -> dict[str, float]:
        """The shares that are in use of the limits that this replica and its callers watch. Any thread may ask."""
        queued = max(len(self._backlog), len(self.readings.unanswered))
        callers = [lease.limits for lease in list(self._leases.values()) if lease.limits and self._leadership[0]]
        is_recent = self._ticked_at_s - self._largest_at_s < _LARGEST_KEPT_S
        return {
            **{name: max((each.get(name, 0) for each in callers), default=0) for name in _OF_CALLERS},
            "max_frame_bytes": is_recent * self._largest_bytes / self._max_payload_bytes,
            "max_queued_commands": queued / self._config.max_queued_commands,
            "max_log_bytes": self.replica.learner.log_bytes / self._config.max_log_bytes,
        }

    @property
    def checked_slot(self) -> int:
        """All slots below this one are known to have left the leader's state, or there is no leader to wait for."""
        if self._leadership[1] is None:
            return self.applied_slot
        return self.anti_entropy.checked_slot(self.applied_slot)

    def age_s(self, stamp_ns: int, now_s: float) -> float:
        """Return the seconds that have passed since the leader gave a batch the timestamp ``stamp_ns``."""
        return (self._time_ns - stamp_ns) / 1e9 + now_s - self._time_at_s

    def next_deadline_in_s(self, now_s: float) -> float | None:
        """Return the seconds until ``flush`` must propose a slot that fires the next timeout or alarm.

        Returns None if there is no deadline, if that slot is proposed already, or if this replica does not lead.
        """
        deadline_ns = self._next_deadline_ns
        if deadline_ns is None or deadline_ns <= self._handled_ns or not self._leadership[0]:
            return None
        return (deadline_ns - self.now_ns(now_s)) / 1e9

    def is_at_rest(self, now_s: float) -> bool:
        """Return whether this replica has nothing to do but to send or answer heartbeats, and to renew leases."""
        has_work = self._backlog.waiting or self.readings.unanswered or self.state.has_work
        has_work = has_work or self.anti_entropy.has_work
        return not has_work and self.applied_slot == self.replica.learner.next_slot and self.replica.is_at_rest(now_s)

    def rest_s(self, now_s: float) -> float:
        """Return the seconds for which a replica that is at rest, and stays so, needs no ``tick``."""
        rest_s = self.replica.due_at_s - now_s
        if self._leadership[0] and self._leases:
            rest_s = min(rest_s, self._leases_hold_until_s - now_s)
        deadline_in_s = self.next_deadline_in_s(now_s)
        return rest_s if deadline_in_s is None else min(rest_s, deadline_in_s)

    def end(self, now_s: float) -> None:
        """Stop serving for good. If this replica leads, it proposes the last view, which stops all replicas."""
        self.log_digests(now_s)
        self.replica.end(now_s)
        self._notice_leadership(now_s)

    def crowded(self, client: Member) -> None:
        """Stop running the client's reads, because its connection is full."""
        self._crowded.add(client)

    def has_room(self, client: Member) -> None:
        """Resume running a client's reads, because its connection has room again."""
        self._crowded.discard(client)
        self.readings.room()

    def held_up(self, method: str, now_s: float) -> None:
        """Tell the clients which slow method their calls wait behind, if that has changed. Empty means none."""
        if method != self._in_the_way and now_s >= self._tell_again_at_s:
            self._in_the_way = method
            self._tell_again_at_s = now_s + self._config.retransmit_interval_s
            if self.replica.is_leader:
                self.to_clients += [(client, HeldUp(method)) for client in self._clients]

    # Events.

    def receive_peer(self, source: Member, message: Message | StateMessage | Differences, now_s: float) -> None:
        """Handle a message from an acceptor or another replica."""
        if type(message) is P2b or type(message) is Pong:
            self.replica.receive(source, message, now_s)
            # A P2b or Pong never begins a leadership. So if this replica leads, it led before, and nothing has changed.
            if self.replica.leader.is_leading:
                return
        elif isinstance(message, _ABOUT_STATE):
            self.state.receive(source, message, now_s)
        elif isinstance(message, Differences):
            self.anti_entropy.receive(message, self.replica)
        else:
            self.replica.receive(source, message, now_s)
            if isinstance(message, Heartbeat) and source == self.replica.election.leader:
                self._time_ns = message.time_ns
                self._time_at_s = now_s
                self.state.lag.heard(message.applied_slot, now_s)
        self._notice_leadership(now_s)

    def connected(self, peer: Member, now_s: float) -> None:
        """Handle a new connection: send peers what they missed, and tell clients who leads."""
        if peer.role in (Role.ACCEPTOR, Role.REPLICA):
            self.replica.connected(peer, now_s)
        elif peer.role in (Role.CLIENT, Role.GATEWAY):
            if peer in self._left:
                self._prune_routes()
            self._clients[peer] = None
            self._tell_leadership(peer)

    def disconnected(self, peer: Member, now_s: float) -> None:
        """Handle a closed connection."""
        if peer.role in (Role.CLIENT, Role.GATEWAY):
            self._clients.pop(peer, None)
            self.has_room(peer)
            self._left.add(peer)
            if len(self._routes) <= _ROUTES_PER_DISCONNECT * len(self._left):
                self._prune_routes()
        else:
            self.replica.disconnected(peer, now_s)

    def receive_client(self, client: Member, message: ServiceMessage, now_s: float) -> None:
        """Handle a message from a client or gateway."""
        if self.replica.is_ending:  # Do not answer calls: clients will send them to the next run.
            self._tell_leadership(client)
            if type(message) is KeepAlive and self.progress_at_s is not None and self.replica.view.is_last:
                self.to_clients.append((client, HandingOver.answering(message, now_s - self.progress_at_s)))
        elif not self.replica.leader.is_leading:
            self._tell_leadership(client)
            if type(message) is KeepAlive and message.session == 0:
                self.replica.probed(now_s)
        elif type(message) is Request or type(message) is Read:
            self._receive_call(client, message, now_s)
        elif isinstance(message, KeepAlive) and self._keeps(message, now_s):
            self.to_clients.append((client, Kept(message.session, message.sent_ns)))
            if message.session:
                self.output.renewed(message.session, client)

    def executed(self, applied: Applied, now_s: float) -> None:
        """Handle the executor's results for some slots."""
        self.applied_slot = self.replica.truncation.applied_slot = applied.next_slot
        if applied.time_ns > self.now_ns(now_s):
            self._time_ns = applied.time_ns
            self._time_at_s = now_s
        if self.readings.early:
            self.readings.applied(applied.next_slot)
        self._next_deadline_ns = applied.next_deadline_ns
        self._horizon_ns = applied.horizon_ns
        self._backlog.applied(applied.next_slot)
        self._overfull = applied.crowded
        self.last_token = applied.last_token
        if applied.raised:
            self._raised.update(((each.slot, each.objects[0]), None) for each in applied.raised)
        if len(self._raised) > _MAX_RAISED or self._stamped_slot < 0 or applied.held:
            self._raised = {}
            self._checked_slot = applied.next_slot
        if applied.size is not None:
            self.replica.membership.resize(applied.size, applied.resized_slot)
        if applied.quarantined is not None:
            self.quarantined = applied.quarantined
        if applied.fault_records:
            self.state.obeyed(applied.fault_records, applied.next_slot, is_late=applied.is_late, now_s=now_s)
        if applied.opened or applied.ended:
            for session, ttl_ns in applied.opened:
                self._leases[session] = _Lease(ttl_ns / 1e9, now_s + ttl_ns / 1e9)
                self._leases_hold_until_s = min(self._leases_hold_until_s, now_s + ttl_ns / 1e9)
            for session in applied.ended:
                self._leases.pop(session, None)
        if applied.output or applied.ended:
            self.output.executed(applied)
        self.anti_entropy.executed(applied, self.replica, now_s)
        if applied.rest_differs_at and not self.state.differs_at:  # A later slot would restart the transfer.
            self.state.differs_at = applied.rest_differs_at
        if not self.replica.leader.is_leading:  # Before the replies: a leader that is out of step must send none.
            self._notice_leadership(now_s)
        # Calls in adopted slots are proposed again, and so answered once the differences are dealt with.
        is_doubtful = applied.differences and applied.next_slot <= self.replica.leader.adopted_below
        for reply in () if is_doubtful else applied.replies:
            self.answer(reply)

    def answer(self, reply: Reply | Reading) -> None:
        """Send a reply to every client that asked for it.

        The executor passes a ``Reading`` instead of a reply if that read has to run again later.
        """
        if not isinstance(reply, Reply):
            self.readings.too_early(reply)
            return
        key = reply.session, reply.seq
        route = self._routes.pop(key, None)
        if route is not None:
            if self.readings.unanswered:
                self.readings.answered(key, len(reply.payload))
            if len(reply.payload) > self._large_bytes and not self._fits(len(reply.payload)):
                reply = self._too_large(reply.session, reply.seq, "the result of this read", len(reply.payload))
            for client in route:
                if not self._left or client not in self._left:
                    self.to_clients.append((client, reply))

    def answer_released(self) -> None:
        """Send the replies that have waited for copies which are committed now."""
        copies = self.anti_entropy.copies
        released = copies.released
        copies.released = []
        for reply in released:
            self.answer(reply)

    def stopped_at(self, fault: FaultRecord | None, now_s: float) -> None:
        """Record the fault at which the executor waits, None if it does not. Call it before each ``tick``."""
        self.state.fault_records.stopped_at(fault, now_s, self.anti_entropy.differences)

    def tick(self, now_s: float) -> None:
        """Check the timeouts and leases. Call this after all messages that have arrived were received."""
        if now_s - self._ticked_at_s > self._config.election_timeout_s:
            self._restart_leases(now_s)  # This process paused; the clients were not silent.
        self._ticked_at_s = now_s
        self.replica.time_ns = self.now_ns(now_s)
        self.replica.tick(now_s)
        self.state.tick(now_s)
        self.anti_entropy.tick(self.replica, self.state.fault_records.fault, now_s)
        self.stall.tick(now_s)
        self._slow_link.tick(now_s)
        self._notice_leadership(now_s)
        if self.anti_entropy.digests.have_waited(now_s) and self._may_stamp():
            self.log_digests(now_s)
        if self._leadership[0] and now_s >= self._leases_hold_until_s:
            self._expire_leases(now_s)

    def flush(self, now_s: float, wall_ns: int) -> None:
        """End a loop turn: propose the waiting entries, in as few slots as limits allow, and move reads on."""
        leader = self.replica.leader
        copies = self.anti_entropy.copies
        while copies.has_unproposed and self._may_log_copy():
            # The batch has no time. Otherwise timers would fire in it, and their copies would need ever more slots.
            pieces = copies.take_pieces(self._config.copy_piece_bytes)
            batch = Batch(0, 0, (), copies=pieces, copied_below=copies.committed_below)
            self.replica.propose(encode_message(batch), now_s)
        if not leader.is_leading or self.replica.is_ending:
            return
        while self._backlog.waiting and self._has_window():
            self._propose(self._backlog.next_batch(leader.next_slot), now_s, wall_ns)
        deadline_ns = self._next_deadline_ns
        if deadline_ns is not None and self._handled_ns < deadline_ns <= self.now_ns(now_s) and self._may_stamp():
            self._propose((), now_s, wall_ns)
        if self.stall.slot is not None and self.stall.needs_slot and self._may_stamp():
            self._propose((), now_s, wall_ns)
        if self.readings.unanswered:
            if self._reads_need_time():
                self._propose((), now_s, wall_ns)
            self.readings.advance(now_s)

    def propose_upkeep(self, now_s: float, wall_ns: int) -> None:
        """Propose the fault records, comparisons and repairs that are due, even if the backlog or the log is full.

        Call it after ``tick``.
        """
        due = self.state.fault_records.take_due(now_s) if self._may_propose() else ()
        self.anti_entropy.repair_own((fault for fault in due if fault.kind is FaultKind.STATE), self.replica)
        if fault_records := tuple(fault for fault in due if fault.kind is not FaultKind.STATE):
            self._propose((), now_s, wall_ns, fault_records=fault_records)
        if self._may_propose() and not self.replica.is_ending:
            compare_at_ns = self.anti_entropy.digests.compare_at_ns
            may_compare = compare_at_ns is not None and (self.is_stopping or compare_at_ns <= self.now_ns(now_s))
            if work := self.anti_entropy.take_work(self.replica, now_s, may_compare=may_compare):
                self._propose((), now_s, wall_ns, **work)

    def log_digests(self, now_s: float) -> None:
        """If this replica leads, propose its digests that no batch has taken yet (Rule R25)."""
        anti_entropy = self.anti_entropy
        leader = self.replica.leader
        if self.applied_slot < leader.adopted_below:  # An adopted slot may have the last leader's.
            return
        while leader.may_propose and (digests := anti_entropy.digests.take(is_alone=True)):
            batch = Batch(0, 0, (), digests=digests, copied_below=anti_entropy.copies.committed_below)
            self.replica.propose(encode_message(batch), now_s)

    def _is_connected(self, now_s: float) -> bool:
        """Return whether a majority of the acceptors answered recently.

        A leader that is cut off from the acceptors must not confirm leases. Another replica may lead by now, and may
        expire those sessions.
        """
        return now_s - self.replica.majority_heard_at_s <= _HEARD_HEARTBEATS * self._config.heartbeat_interval_s

    # Requests.

    def _receive_call(self, client: Member, message: Request | Read, now_s: float) -> None:
        entry = message.entry
        if client.role is _CLIENT:
            self._renew(entry.session, now_s)
        key = (entry.session, entry.seq)
        size_bytes = size_of(entry)
        route = self._routes.get(key)
        if route is not None:  # Under way, or parked: a client that asks again is answered too.
            if client not in route:
                route.append(client)
        elif type(message) is Read:
            if self.readings.is_full():
                self.to_clients.append((client, Busy(*key)))
            else:
                self._routes[key] = [client]
                self.readings.take(entry, size_bytes)
        elif size_bytes > self._large_bytes and not self._fits(size_bytes):
            self.to_clients.append((client, self._too_large(*key, "it", size_bytes)))
        elif self._backlog.is_full() or self._log_is_full():
            self.to_clients.append((client, Busy(*key)))
        else:
            self._routes[key] = [client]
            self._backlog.take(entry, size_bytes)

    def _prune_routes(self) -> None:
        for route in self._routes.values():
            route[:] = [client for client in route if client not in self._left]
        self._left.clear()

    def _may_answer(self, key: tuple[int, int]) -> bool:
        """Return whether a read may run: one of its clients has room for the answer, or all have disconnected."""
        route = self._routes.get(key) if self._crowded else None
        return not route or not self._crowded.issuperset(route)

    def _try_send(self, client: Member, message: ShowOutput) -> bool:
        """Send output to a client, or return False if its connection is closed or full."""
        if client not in self._clients or client in self._crowded:
            return False
        self.to_clients.append((client, message))
        return True

    def _log_is_full(self) -> bool:
        """Return whether the log is full because a replica lags. Commands wait until it catches up or leaves."""
        return self.replica.learner.log_bytes >= self._config.max_log_bytes

    def _fits(self, size_bytes: int) -> bool:
        """Return whether a large call or result fits into a frame. If so, note its size for the status."""
        fits = size_bytes <= self._max_payload_bytes
        is_stale = self._ticked_at_s - self._largest_at_s > _LARGEST_KEPT_S
        if fits and (is_stale or size_bytes >= self._largest_bytes):
            self._largest_bytes = size_bytes
            self._largest_at_s = self._ticked_at_s
        return fits

    def _too_large(self, session: int, seq: int, what: str, size_bytes: int) -> Reply:
        error = too_large(seq, what, size_bytes, self._max_payload_bytes)
        refusal = Refusal(type(error).__name__, str(error))
        return Reply(session, seq, Outcome.REFUSED, encode_message(refusal))

    def _propose(self, entries: tuple[Entry, ...], now_s: float, wall_ns: int, **more: Any) -> None:
        """Propose a stamped batch. ``more`` are further fields of it."""
        stamp_ns = self.now_ns(now_s)
        horizon_ns = self._horizon_ns
        self._handled_ns = stamp_ns if horizon_ns is None else min(stamp_ns, horizon_ns)
        applied = self.applied_slot
        raised = tuple(self._raised)
        digests = self.anti_entropy.digests
        has_digests = digests.unchecked and applied >= self.replica.leader.adopted_below
        batch = Batch(
            stamp_ns,
            wall_ns,
            entries,
            crowded=self._overfull,
            applied_below=applied,
            last_token=max(self.last_token, self._least_token),
            checked_slots=applied - self._checked_slot,
            raised=raised,
            entropy=self._entropy(ENTROPY_BYTES),
            digests=digests.take() if has_digests else (),
            horizon_ns=horizon_ns,
            copied_below=self.anti_entropy.copies.committed_below,
            **more,
        )
        self._checked_slot = applied
        self._raised.clear()
        self._stamped_slot = self.replica.propose(encode_message(batch), now_s)

    def now_ns(self, now_s: float) -> int:
        """Return ensemble time: the last known value, advanced at this process's monotonic rate."""
        since_s = now_s - self._time_at_s
        return self._time_ns + floor(since_s * 1e9) if since_s > 0.0 else self._time_ns

    # Leases.

    def _keeps(self, message: KeepAlive, now_s: float) -> bool:
        """Return whether to answer a ``KeepAlive``. Session 0 only asks whether the leader is alive."""
        if (lease := self._leases.get(message.session)) is not None:
            lease.release = message.release
            lease.limits = message.limits
        return message.session == 0 or (self._renew(message.session, now_s) and self._is_connected(now_s))

    def _renew(self, session: int, now_s: float) -> bool:
        lease = self._leases.get(session)
        if lease is not None:
            lease.until_s = now_s + lease.ttl_s
        return lease is not None

    def _restart_leases(self, now_s: float) -> None:
        for lease in self._leases.values():
            lease.until_s = now_s + lease.ttl_s

    def _expire_leases(self, now_s: float) -> None:
        seen_slot = self.replica.learner.next_slot - 1
        for session, lease in self._leases.items():
            if lease.until_s <= now_s:
                lease.until_s = now_s + lease.ttl_s  # If the command has no effect, try again after another lease.
                entry = Entry(0, 0, (), encode_message(ExpireSession(session, seen_slot)))
                self._backlog.take(entry, size_of(entry))
        self._leases_hold_until_s = min((lease.until_s for lease in self._leases.values()), default=now_s)

    # Tell clients who leads.

    def _notice_leadership(self, now_s: float) -> None:
        replica = self.replica
        leader = replica.election.leader
        has_quorum = leader is not None or replica.has_quorum(now_s)
        serves = replica.is_leader and not replica.is_ending
        leadership = (serves, None if leader is None or replica.is_ending else leader.index, has_quorum)
        if leadership == self._leadership:
            return
        was_leader = self._leadership[0]
        self._leadership = leadership
        if serves and not was_leader:
            self._handled_ns = self._stamped_slot = -1
            self._checked_slot = self.applied_slot
            self._restart_leases(now_s)
            # The leases in a recovered state have length 0, so their sessions end before the first call.
            self._expire_leases(now_s)
            self.anti_entropy.begin_leading(now_s)
        elif was_leader and not serves:
            self._routes.clear()
            self._backlog.clear()
            self.readings.clear()
        for client in self._clients:
            self._tell_leadership(client)

    def _tell_leadership(self, client: Member) -> None:
        is_leader, leader, has_quorum = self._leadership
        message: ServiceMessage = Leading(RELEASE, OLDEST_CALLER) if is_leader else NotLeader(leader, has_quorum)
        self.to_clients.append((client, message))
        if is_leader and self._in_the_way:
            self.to_clients.append((client, HeldUp(self._in_the_way)))
