"""The pure core of a replica: pass each event to consensus (``paxos.replica``) and to the other parts of this folder.

The core does no I/O. ``roles.replica`` (the **role**) feeds it messages and ticks, passes decided slots and then reads
to the executor process, and hands the results back to ``executed`` and ``answer``. So user code never holds up
heartbeats, elections or the log. A call's **route** lists the clients that wait for its reply. A **gateway** is a
per-node actor that makes calls on behalf of clients. **Adopted** slots are those inherited from earlier leaders. A
**fault record** is a log entry that skips a call which crashed or hung, and quarantines its object.
"""

from __future__ import annotations

from collections.abc import Callable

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
from concoord_ray.protocol.applied import (
    Applied,
    FaultRecordsExecuted,
    LeaseGranted,
    ObjectDiverged,
    PollersSeen,
    QuarantinesChanged,
    Resized,
    SessionEnded,
    SliceExecuted,
    SnapshotLoaded,
    SystemStateDiverged,
)
from concoord_ray.protocol.client_messages import KeepAlive, LeaseRenewed, Read, Reply, Request, ServiceMessage
from concoord_ray.protocol.commands import NO_SESSION, Entry, ExpireSession, Quarantine, Reading, encode_message
from concoord_ray.protocol.executor_results import Differences
from concoord_ray.protocol.user_code_faults import FaultRecord
from concoord_ray.roles.replication.admission import Admission, SizeLimit
from concoord_ray.roles.replication.anti_entropy import AntiEntropy
from concoord_ray.roles.replication.archive_gate import ArchiveGate
from concoord_ray.roles.replication.backlog_and_batch_sizes import Backlog, size_of
from concoord_ray.roles.replication.ensemble_clock import EnsembleClock
from concoord_ray.roles.replication.leader_announcements import Announcer, LeaderAnnouncement
from concoord_ray.roles.replication.leadership_transfer import SlowLink, Stall
from concoord_ray.roles.replication.printed_text_forwarding import OutputRelay
from concoord_ray.roles.replication.proposing import Batcher
from concoord_ray.roles.replication.reads import Reads
from concoord_ray.roles.replication.reply_routes import ClientOutbox, ReplyRoutes
from concoord_ray.roles.replication.session_leases import CALLER_LIMITS, Leases
from concoord_ray.roles.replication.state_replacement import StateMessage, StateReplacement

#: A leader confirms leases only if a majority of the acceptors has answered within this many heartbeat intervals.
_HEARD_HEARTBEATS = 5
#: A shortcut for the path of every call, since up to Python 3.11 it is slow to look up an enum member.
_CLIENT = Role.CLIENT
_STATE_MESSAGES = (SnapshotPull, SnapshotChunk, SnapshotComing, FaultRecord)


class ReplicaCore:
    """All of one replica's decision logic, without its sockets, timers, disk and executor."""

    def __init__(
        self,
        replica: Replica,
        anti_entropy: AntiEntropy,
        config: Config,
        now_s: float,
        entropy: Callable[[int], bytes],
        generation: int = 0,
    ) -> None:
        """Create and connect the parts of a replica. ``entropy`` returns the given number of unpredictable bytes.

        Fencing tokens begin at ``generation``, so that they exceed the tokens that were issued before a recovery.
        """
        self.replica = replica
        self.clock = EnsembleClock(now_s)  # Replicated time, which stamps the batches.
        self.quarantined: tuple[Quarantine, ...] = ()  # The quarantined objects, for the status.
        self._config = config
        self._ticked_at_s = now_s
        #: With synchronous archiving, it keeps the leader from executing a slot that the archive lacks.
        self.gate = ArchiveGate(replica, self.clock, config) if config.archives_synchronously else None
        self._leads = False  # Whether this replica led, and was not ending, at the last check.

        # Keeping this replica's state equal to its peers'.
        self.state = StateReplacement(replica, config)
        self.anti_entropy = anti_entropy

        # Leadership transfer.
        self.stall = Stall(replica)  # Hands over if the executor is stuck.
        self._slow_link = SlowLink(replica)

        # Clients.
        self.outbox = ClientOutbox()
        self.leases = Leases(now_s)
        self.announcer = Announcer(replica, self.outbox, config, now_s)  # Tells clients who leads.
        self.output = OutputRelay(replica, self.outbox)  # Forwards the text that user code prints.
        self._routes = ReplyRoutes(self.outbox)

        # The path of a call from its arrival to the log or the executor.
        self._size_limit = SizeLimit(config, now_s)
        self._backlog = Backlog(config)  # The commands that are accepted, and not yet executed.
        self.reads = Reads(replica, config, self.gate, self._routes.has_capacity_for)
        self._admission = Admission(
            config,
            learner=replica.learner,
            backlog=self._backlog,
            reads=self.reads,
            routes=self._routes,
            outbox=self.outbox,
            size_limit=self._size_limit,
        )
        self.batcher = Batcher(
            replica,
            config,
            backlog=self._backlog,
            reads=self.reads,
            clock=self.clock,
            anti_entropy=anti_entropy,
            fault_records=self.state.fault_records,
            stall=self.stall,
            gate=self.gate,
            entropy=entropy,
            generation=generation,
        )

    # Queries for the role.

    @property
    def is_serving(self) -> bool:
        """Whether this replica has announced to its clients that it leads."""
        return self.announcer.leadership.is_serving

    @property
    def applied_slot(self) -> int:
        """Every slot below this one is applied here."""
        return self.replica.progress.applied_slot

    @property
    def checked_slot(self) -> int:
        """The first slot not yet known to match the leader's state; ``applied_slot`` if there is no leader."""
        if self.announcer.leadership.leader_index is None:
            return self.applied_slot
        return self.anti_entropy.checked_slot(self.applied_slot)

    @property
    def callers(self) -> dict[str, int]:
        """The number of sessions by the library release of their processes, if this replica leads. Thread-safe."""
        return self.leases.count_by_release() if self.is_serving else {}

    @property
    def limits(self) -> dict[str, float]:
        """The utilization (0 to 1) of each limit that this replica and its callers watch. Thread-safe."""
        of_callers = self.leases.highest_shares() if self.is_serving else dict.fromkeys(CALLER_LIMITS, 0)
        n_queued = max(len(self._backlog), len(self.reads.unanswered))
        return {
            **of_callers,
            "max_frame_bytes": self._size_limit.utilization,
            "max_queued_commands": n_queued / self._config.max_queued_commands,
            "max_log_bytes": self.replica.learner.log_bytes / self._config.max_log_bytes,
        }

    def next_deadline_in_s(self, now_s: float) -> float | None:
        """Return the seconds until ``Batcher.flush`` must propose a slot that fires the next timeout or alarm.

        Returns None if there is no deadline, if that slot is proposed already, or if this replica does not lead.
        """
        deadline_ns = self.batcher.pending_deadline_ns
        if deadline_ns is None or not self.is_serving:
            return None
        return (deadline_ns - self.clock.now_ns(now_s)) / 1e9

    def is_quiescent(self, now_s: float) -> bool:
        """Return whether this replica has nothing to do but to send or answer heartbeats, and to renew leases."""
        if self._backlog.waiting or self.reads.unanswered or self.state.has_work or self.anti_entropy.has_work:
            return False
        if self.batcher.outbox_schedule.pending:
            return False
        return self.applied_slot == self.replica.learner.next_slot and self.replica.is_quiescent(now_s)

    def quiescent_for_s(self, now_s: float) -> float:
        """Return the seconds for which a replica that stays quiescent needs no ``tick``."""
        quiescent_s = self.replica.due_at_s - now_s
        if self.is_serving and len(self.leases) > 0:
            quiescent_s = min(quiescent_s, self.leases.next_expiry_s - now_s)
        deadline_in_s = self.next_deadline_in_s(now_s)
        return quiescent_s if deadline_in_s is None else min(quiescent_s, deadline_in_s)

    # Connections.

    def connected(self, peer: Member, now_s: float) -> None:
        """Handle a new connection: send peers what they missed, and notify clients of the leader."""
        if peer.role in (Role.ACCEPTOR, Role.REPLICA):
            self.replica.connected(peer, now_s)
        elif peer.role in (Role.CLIENT, Role.GATEWAY):
            self._routes.connected(peer)
            self.outbox.clients[peer] = None
            self.announcer.notify_leadership(peer)

    def disconnected(self, peer: Member, now_s: float) -> None:
        """Handle a closed connection."""
        if peer.role in (Role.CLIENT, Role.GATEWAY):
            self.outbox.clients.pop(peer, None)
            self.resume_reads(peer)  # Its reads would otherwise stay in the queue for ever. The results are dropped.
            self._routes.disconnected(peer)
        else:
            self.replica.disconnected(peer, now_s)

    def pause_reads(self, client: Member) -> None:
        """Stop running a client's reads, because its connection is full."""
        self.outbox.congested.add(client)

    def resume_reads(self, client: Member) -> None:
        """Run a client's reads again, because its connection has drained."""
        self.outbox.congested.discard(client)
        self.reads.on_capacity_available()

    # Messages.

    def receive_peer(self, source: Member, message: Message | StateMessage | Differences, now_s: float) -> None:
        """Dispatch a message from an acceptor or another replica, and then check for a leadership change."""
        if type(message) is P2b or type(message) is Pong:  # The hot path: an acceptor's vote, or a ping's reply.
            self.replica.receive(source, message, now_s)
            # A P2b or Pong never begins a leadership. So if this replica leads, it led before, and nothing has changed.
            if self.replica.leader.is_leading:
                return
        elif isinstance(message, _STATE_MESSAGES):  # A snapshot transfer, or a follower's failed snapshot.
            self.state.receive(source, message, now_s)
        elif isinstance(message, Differences):  # A follower reports divergent objects.
            self.anti_entropy.receive(message, self.replica)
        else:
            self.replica.receive(source, message, now_s)
            if isinstance(message, Heartbeat) and source == self.replica.election.leader:
                self.clock.set(message.time_ns, now_s)  # Follow the leader's clock, to continue it after a failover.
                self.clock.set_stopped(now_s, is_stopped=message.is_time_stopped)
                self.state.lag.record_heartbeat(message.applied_slot, now_s)
        self._check_leadership(now_s)

    def receive_client(self, client: Member, message: ServiceMessage, now_s: float) -> None:
        """Handle a call or keep-alive from a client or gateway, or redirect the sender unless this replica serves."""
        if self.replica.is_ending:  # These members are shutting down. Clients will retry with any that take over.
            self.announcer.notify_leadership(client)
            if type(message) is KeepAlive:
                self.announcer.notify_hand_over(client, message, now_s)  # Ask the client to wait out a hand-over.
        elif not self.replica.leader.is_leading or (self.gate is not None and self.gate.is_closed):
            self.announcer.notify_leadership(client)
            is_probe = type(message) is KeepAlive and message.session == NO_SESSION  # It looks for a live leader.
            if is_probe and not self.clock.is_stopped:  # A leader that waits for the archive hands over by itself.
                self.replica.receive_probe(now_s)  # The client hears no leader. If that goes on, start an election.
        elif type(message) is Request or type(message) is Read:
            if client.role is _CLIENT:  # A call that a gateway sends does not show that the session's process lives.
                self.leases.renew(message.entry.session, now_s)
            self._admission.admit(client, message)
        elif type(message) is KeepAlive:
            self._receive_keep_alive(client, message, now_s)

    def _receive_keep_alive(self, client: Member, message: KeepAlive, now_s: float) -> None:
        """On the leader, renew a session's lease, and confirm the renewal to the client if that is safe."""
        if message.session == NO_SESSION:  # The sender only asks whether the leader is alive.
            self.outbox.send(client, LeaseRenewed(NO_SESSION, message.sent_ns))
            return
        self.leases.record_caller(message)  # For the status: the client's version, and how near it is to its limits.
        is_open = self.leases.renew(message.session, now_s)
        # A leader that is cut off from the acceptors must not confirm a lease. Another replica may lead by now, and may
        # expire the session while its client still relies on its locks.
        silence_s = now_s - self.replica.majority_heard_at_s
        if is_open and silence_s <= _HEARD_HEARTBEATS * self._config.heartbeat_interval_s:
            self.outbox.send(client, LeaseRenewed(message.session, message.sent_ns))
            self.output.record_renewal(message.session, client)  # Printed text of the session now goes here.

    # The executor's results.

    def executed(self, applied: Applied, now_s: float) -> None:
        """Handle the executor's results for some slots, and send their replies."""
        replica = self.replica
        progress = replica.progress
        progress.applied_slot = applied.next_slot
        progress.reached_slot = max(progress.reached_slot, applied.next_slot)  # It survives rollbacks.
        if applied.time_ns > self.clock.now_ns(now_s):  # A new leader must not stamp times before those in the log.
            self.clock.set(applied.time_ns, now_s)
        if self.reads.awaiting_time:  # Reads that ask for the time wait for a slot with a fresh timestamp.
            self.reads.requeue_postponed(applied.next_slot)
        self._backlog.discard_applied(applied.next_slot)
        self.batcher.executed(applied)
        if applied.events:
            self._handle_events(applied, now_s)
        self.anti_entropy.executed(applied, replica, now_s)
        # A fault record may just have made this leader step down, because its state is wrong. Its replies may be wrong
        # too, so its routes are dropped first.
        if not replica.leader.is_leading:
            self._check_leadership(now_s)
        # A new leader that has diverged from the previous one may have different replies for the adopted slots, so it
        # withholds them. Clients retry these calls, which are answered once the divergence is resolved.
        if applied.next_slot <= replica.leader.adopted_below and applied.differences:
            return
        for reply in applied.replies:
            self.answer(reply)

    def _handle_events(self, applied: Applied, now_s: float) -> None:
        """Dispatch each event in the executor's results (leases, faults, divergences, ...) to its component."""
        for event in applied.events:
            match event:
                case LeaseGranted(session, ttl_ns):
                    self.leases.grant(session, ttl_ns / 1e9, now_s)
                case SessionEnded(session):
                    self.leases.remove(session)
                case SliceExecuted(n_timers, took_ns, n_answers):  # A slot of repeated timers: pace the next one.
                    self.batcher.timer_slices.on_slice_executed(n_timers, took_ns, n_answers, self.clock.now_ns(now_s))
                case PollersSeen():  # Some objects poll with timers, which the status mentions.
                    self.batcher.timer_slices.record_polling(event)
                case Resized(size, slot):  # The log asks for other numbers of acceptors and replicas.
                    self.replica.membership.resize(size, slot)
                case QuarantinesChanged(quarantined):
                    self.quarantined = quarantined
                case FaultRecordsExecuted(records, is_late):  # ``is_late``: skipped calls had already run here.
                    self.state.on_fault_records(records, applied.next_slot, is_late=is_late, now_s=now_s)
                case SystemStateDiverged(slot):  # Sessions, tokens, time or variables differ from the leader's.
                    self.state.on_divergence(slot)
                case ObjectDiverged(slot, is_first):  # ``is_first``: it is newly reported, so repair without backoff.
                    self.state.on_divergence(slot, is_first=is_first)
                case SnapshotLoaded():  # If this was the repair of a divergence, start the backoff before the next.
                    self.state.repairs.end(now_s)
        self.output.executed(applied)  # Forward the text that timers and blocked calls have printed.

    def answer(self, reply: Reply | Reading) -> None:
        """Send a reply to every client that asked for it.

        The executor passes a ``Reading`` instead of a reply if a read has asked for the time. That read runs again once
        a slot with a fresh timestamp is applied.
        """
        if not isinstance(reply, Reply):
            self.reads.postpone(reply)
            return
        call_id = (reply.session, reply.seq)
        route = self._routes.by_call.pop(call_id, None)
        if route is None:  # No client has asked this replica under its current leadership.
            return
        size_bytes = len(reply.payload)
        if self.reads.unanswered:
            self.reads.mark_answered(call_id, size_bytes)
        # Only a read's result can exceed a network frame here: the executor has already limited commands' replies.
        if size_bytes > self._size_limit.small_bytes and not self._size_limit.check(size_bytes):
            reply = self._size_limit.make_refusal(call_id, "the result of this read", size_bytes)
        departed = self._routes.departed  # Disconnected clients, which are removed from the routes lazily.
        for client in route:
            if not departed or client not in departed:
                self.outbox.messages.append((client, reply))

    def stopped_at(self, fault: FaultRecord | None, now_s: float) -> None:
        """Record the fault that blocks the executor, or None if it is not blocked. Call it before each ``tick``."""
        self.state.fault_records.stopped_at(fault, now_s, self.anti_entropy.differences)

    # The archive.

    def archived(self, next_slot: int, now_s: float, *, has_written: bool) -> None:
        """With synchronous archiving, let the slots below ``next_slot`` execute, and begin or stop serving."""
        if self.gate is not None:
            self.gate.record_progress(next_slot, has_written=has_written, n_commands=len(self._backlog))
            self._check_leadership(now_s)

    # Time and leadership.

    def tick(self, now_s: float) -> None:
        """Run every component's periodic checks, and expire leases. Call this after receiving all pending messages."""
        if now_s - self._ticked_at_s > self._config.election_timeout_s:
            self.leases.renew_all(now_s)  # This process was paused, so it could not have heard the clients' renewals.
        self._ticked_at_s = now_s
        self._size_limit.tick(now_s)  # Lets the peak call size in the status expire.
        self.replica.time_ns = self.clock.now_ns(now_s)  # Heartbeats carry this time to the followers.
        self.replica.is_time_stopped = self.clock.is_stopped
        self.replica.tick(now_s)
        self.state.tick(now_s)  # Fetch or serve snapshots; step down if a peer got past a crash that blocks this one.
        self.anti_entropy.tick(self.replica, self.state.fault_records.fault, now_s)
        self.stall.tick(now_s)  # This and the next may hand the leadership to a faster replica.
        self._slow_link.tick(now_s)
        if self.gate is not None:
            self.gate.hand_over_if_due(now_s)
        self._check_leadership(now_s)
        self.batcher.propose_overdue_digests(now_s)  # Followers need this leader's digests to detect divergence.
        if self.is_serving and now_s >= self.leases.next_expiry_s:
            self._expire_sessions(now_s)

    def end(self, now_s: float) -> None:
        """Stop serving permanently. If this replica leads, it proposes the last view, which stops all replicas."""
        self.batcher.propose_digests(now_s)  # Nothing can be proposed after the stop-sign.
        self.replica.end(now_s)
        self._check_leadership(now_s)

    def _expire_sessions(self, now_s: float) -> None:
        """Queue a command that ends each session whose lease has run out, even if the backlog is full."""
        seen_slot = self.replica.learner.next_slot - 1
        for session in self.leases.take_expired(now_s):
            command = encode_message(ExpireSession(session, seen_slot))
            entry = Entry(session=NO_SESSION, seq=0, acks=(), command=command)
            self._backlog.add(entry, size_of(entry))

    def _check_leadership(self, now_s: float) -> None:
        """If the leadership has changed, begin or stop serving, and notify the clients."""
        replica = self.replica
        awaits_archive = False
        if self.gate is not None:
            if self.gate.update(now_s):
                self._stop_serving()
            awaits_archive = self.gate.is_closed if replica.is_leader else self.clock.is_stopped
        leads = replica.is_leader and not replica.is_ending
        if leads and not self._leads:
            self.batcher.begin_leading()
            self.anti_entropy.begin_leading(now_s)
        elif self._leads and not leads:
            self._stop_serving()
        self._leads = leads

        leadership = LeaderAnnouncement.seen_by(replica, now_s, awaits_archive=awaits_archive)
        if leadership == self.announcer.leadership:
            return
        if leadership.is_serving and not self.is_serving:
            self.leases.renew_all(now_s)  # The clients' renewals went to the previous leader, or were refused.
            # The leases in a recovered state have length 0, so their sessions end before the first call.
            self._expire_sessions(now_s)
        self.announcer.announce(leadership)

    def _stop_serving(self) -> None:
        """Discard all unanswered calls. Their clients retry them with the next leader."""
        self._routes.clear()
        self._backlog.clear()
        self.reads.clear()
