"""Run a replica as a process: step ``replication.replica_core`` (consensus and clients), and execute what is decided.

The path of a command: ``receive`` gets a client's frame, and the service queues its entry. If no slot is in flight it
is proposed at once; otherwise ``_flush``, at the end of the loop's turn, proposes all queued entries in batches, one
slot each. The acceptors' answers come to ``receive``, the decision goes to the supervisor, and ``_executed`` sends
the replies over the connections that the service remembers.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import random
import time
from collections.abc import Sequence
from functools import cached_property
from typing import Any, get_args

import msgspec
from typing_extensions import override

from concoord_ray.archive.bucket import Bucket
from concoord_ray.archive.chain import Chain, key_of
from concoord_ray.archive.manifest import Successor
from concoord_ray.errors import ArchiveUnavailable, ConfigurationError
from concoord_ray.net.connection import coalescer_of
from concoord_ray.paxos.messages import Decided, Member, ReplicaMessage, Role, View
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.client_messages import HandingOver, KeepAlive, Read, Reply, Request
from concoord_ray.protocol.commands import NOOP, FaultKind, FaultRecord, Reading
from concoord_ray.protocol.executor_results import Applied, Differences, Sizes, Usage
from concoord_ray.protocol.snapshots import SnapshotFailed, header
from concoord_ray.replication.anti_entropy import AntiEntropy
from concoord_ray.replication.replica_core import ReplicaCore
from concoord_ray.replication.snapshot_transfer import Snapshot
from concoord_ray.replication.state_replacement import StateMessage
from concoord_ray.replication.trial_snapshots import SNAPSHOT_RETRY_S
from concoord_ray.roles.archiver import Archiver, send_to_successor
from concoord_ray.roles.busy_directories import restart_when_unlocked
from concoord_ray.roles.member_directory import Boot, Directory, Discovery, MemberReport, ProcessInfo
from concoord_ray.roles.memory_monitor import MemoryUse
from concoord_ray.roles.messenger import MessageHandler, Messenger
from concoord_ray.roles.metric_definitions import Meter
from concoord_ray.roles.peer_sender import PeerSender
from concoord_ray.roles.replica_telemetry import ReplicaMonitor
from concoord_ray.roles.reply_queues import Replies
from concoord_ray.roles.snapshot_store import SnapshotStore
from concoord_ray.roles.stream_writer import write_output
from concoord_ray.roles.supervisor import Supervisor
from concoord_ray.roles.wire import WireMessage, in_bursts

logger = logging.getLogger(__name__)

TICK_INTERVAL_S = 0.02
#: A replica that has had work ticks at that interval for at least this long. At rest it ticks only when something is
#: due, but at least once in ``_LONGEST_REST_S``.
_AWAKE_S = 1.0
_LONGEST_REST_S = 0.5
#: The resolution of the event loop's timers.
_LEAST_WAIT_S = 0.001
#: At an orderly stop, how long a replica waits until it has executed the last acknowledged slot.
_CATCH_UP_S = 5.0
_FROM_PEERS = frozenset((*get_args(ReplicaMessage), *get_args(StateMessage), Differences))
_FROM_CLIENTS = frozenset((Request, Read, KeepAlive))


class ReplicaRole(MessageHandler):
    """One replica of one ensemble."""

    def __init__(self, boot: Boot, process: ProcessInfo, discovery: Discovery) -> None:
        self.messenger = Messenger(boot, process, discovery, self, tick_interval_s=TICK_INTERVAL_S)
        self._config = boot.config
        self._process = process
        self._discovery = discovery
        self._monitor = ReplicaMonitor(boot, is_restarted=process.is_restarted)
        self._peer_sender = PeerSender(self.messenger.peers, boot.config.retransmit_interval_s)
        self._replies = Replies(self.messenger.peers, boot.config.max_queued_commands, self._crowded, self._has_room)
        self._anti_entropy = AntiEntropy(boot.config)
        self._service: ReplicaCore | None = None
        self._supervisor: Supervisor | None = None
        self._archiver: Archiver | None = None
        self._starting: asyncio.Task[None] | None = None
        self._coalescer = coalescer_of(asyncio.get_running_loop())
        self._flush_is_due = False
        self._is_alarm_next = False
        self._alarm: asyncio.TimerHandle | None = None
        self._held: list[Decided] = []
        self._is_resting = False
        self._awake_until_s = 0.0
        self._is_taking_snapshot = False
        #: Whether the ensemble is being stopped, so that clients' messages are ignored and no replies are sent.
        self._is_ending = False
        #: Whether the snapshot in progress is only a trial, which checks that the state can be pickled.
        self._is_trial = False
        #: The service's ``checked_slot`` when that snapshot was asked for.
        self._checked_slot = 0
        #: The earliest time to retry a failed snapshot. It would fail again until the state changes, as by a fault
        #: record.
        self._snapshot_not_before_s = 0.0
        #: All fault records that were executed are below this slot.
        self._fault_record_slot = 0
        self._was_leader = False
        #: Whether the directory lists another process with this replica's index. Peers then do not connect to this
        #: process, so it stays passive.
        self._is_displaced = False
        self._view: View | None = None
        self._seed: bytes | None = None
        #: The executor's report on having loaded ``_seed``, and an event that is set once there is that report.
        self._loaded: Applied | None = None
        self._has_loaded = asyncio.Event()
        #: For ``HandingOver`` before the first view: see ``expect_seed``.
        self._progress_at_s: float | None = None
        #: Set when a client or a gateway connects before the first view. The owner sends them here after its release.
        self.is_called = asyncio.Event()
        self._has_view = False
        #: Pending calls of ``snapshot``: the slot that the snapshot must have reached, and the future for the result.
        self._snapshot_requests: list[tuple[int, asyncio.Future[ChunkedBytes]]] = []
        self._snapshot_store = SnapshotStore(boot, process, self.messenger.fail_stop)

    async def start(self) -> None:
        """Start the executor and start listening. The replica joins consensus once the first view is known.

        If the start fails, the data directory is unlocked, so that another attempt can use it.
        """
        try:
            self._supervisor = Supervisor(
                self.messenger.boot, self._anti_entropy, self._executed, self.messenger.fail_stop
            )
            await self.messenger.start()
        except BaseException:  # Otherwise the next attempt, in this process too, would find its data in use.
            if self._supervisor is not None:
                self._supervisor.close()
            await self._snapshot_store.close()
            raise
        self._starting = self.messenger.fail_stop.watch(asyncio.get_running_loop().create_task(self._begin()))

    async def stop(self) -> None:
        """Leave the ensemble, and close the data."""
        if self._supervisor is not None:
            self._supervisor.close()
            self._supervisor = None
        if self._archiver is not None:
            self._archiver.close()
        await self._snapshot_store.close()
        await self.messenger.stop()

    async def snapshot(self, applied_slot: int) -> bytes:
        """Return a snapshot that has the effects of every slot below ``applied_slot``; wait until there is one."""
        asked: asyncio.Future[ChunkedBytes] = asyncio.get_running_loop().create_future()
        self._snapshot_requests.append((applied_slot, asked))
        self.messenger.fail_stop.step(self._wake)
        self.messenger.fail_stop.step(self._take_snapshot)
        return await asyncio.to_thread(bytes, await asked)

    async def seed(self, snapshot: bytes) -> None:
        """Give the replica the snapshot from which its run starts, and wait until that is on disk and loaded.

        So the replica can serve as soon as the first view is decided.

        Raises ConfigurationError if the replica has already started without that snapshot.
        """
        if self._has_view:
            raise ConfigurationError(
                f"{self.messenger.me} of the ensemble {self.messenger.boot.name!r} has already started, without "
                f"the recovered state. Call concoord.recover({self.messenger.boot.name!r}) again."
            )
        assert self._supervisor is not None
        self._seed = snapshot
        self._loaded = None
        self._has_loaded.clear()
        self._supervisor.restore(ChunkedBytes.of(snapshot))
        await self._snapshot_store.begin_with(snapshot)
        await self._has_loaded.wait()

    async def expect_seed(self, after_manifest: int) -> None:
        """Have clients wait, because this run is getting its state, and is to claim the archive after this manifest.

        Call this again and again while that makes progress. It has no effect once any run has claimed the archive,
        because leases may run out from then on. Without an archive, no other run can serve meanwhile.
        """
        began_s = time.monotonic()
        with contextlib.suppress(ArchiveUnavailable):  # Then the claim cannot be written either.
            if not self._config.archive or not await asyncio.to_thread(self._bucket.exists, key_of(after_manifest + 1)):
                self._progress_at_s = max(began_s, self._progress_at_s or 0.0)

    @cached_property
    def _bucket(self) -> Bucket:
        return Chain(self._config.archive, self.messenger.boot.name).bucket

    def stop_serving(self) -> int:
        """Stop serving clients for good, and return the slot below which this replica may have answered calls."""
        self._is_ending = True
        if self._service is None:
            return 0
        self._service.batcher.is_stopping = True
        return self._service.applied_slot

    async def save(self, slot: int) -> None:
        """At an orderly stop, write every slot below ``slot`` to disk: to the log files, and if possible a snapshot.

        The replica first waits until these slots are compared with the leader's, and repaired if they differ.
        """
        service = self._service
        store = self._snapshot_store
        if service is None or self._supervisor is None:
            return
        until_s = time.monotonic() + _CATCH_UP_S
        while (service.checked_slot < slot or service.state.fault_records.fault) and time.monotonic() < until_s:  # noqa: ASYNC110
            await asyncio.sleep(TICK_INTERVAL_S)
        await store.sync_log()
        store.schedule.want(slot := service.applied_slot)
        self.messenger.fail_stop.step(self._wake)
        while not store.has(slot):
            is_stuck = service.state.is_wrong or service.state.fault_records.fault
            if store.fault or service.state.trials.failure or is_stuck or self.messenger.fault:
                return
            await asyncio.sleep(TICK_INTERVAL_S)

    def hand_over(self, index: int) -> bool:
        """Hand the leadership to the replica with this index. Return whether that was possible now."""
        self.messenger.fail_stop.step(self._wake)
        if self._service is not None:
            self._service.batcher.propose_digests(time.monotonic())
        is_done = self._service is not None and self._service.replica.hand_over(index, time.monotonic())
        self.messenger.fail_stop.step(self.tick, time.monotonic())  # This tells the clients.
        return is_done

    def end_run(self, successor: Successor | None = None) -> None:
        """If this replica leads, now or later, have it stop serving for good and release the archive (Rule A4).

        Without an archive this only sends the clients to ``successor``, so call ``stop_serving`` first.
        """
        if self._archiver is not None:
            self._archiver.writer.is_asked_to_end = True
            self._archiver.writer.hands_over_to = successor
            self.messenger.fail_stop.step(self._wake)
        elif self._is_ending:
            send_to_successor(self.messenger, successor, self.messenger.peers.members())

    def archive_snapshot(self, slot: int) -> None:
        """Ask for a snapshot that covers every slot below ``slot`` to be uploaded, if this replica leads."""
        if self._archiver is not None:
            self._archiver.writer.wanted_slot = max(slot, self._archiver.writer.wanted_slot)

    async def _begin(self) -> None:
        config = self._config
        view = await self._discovery.view()
        self._has_view = True
        saved = await asyncio.to_thread(self._snapshot_store.newest, self._seed)
        now_s = time.monotonic()
        rng = random.Random(self.messenger.me.incarnation)
        replica = Replica(self.messenger.me, view, config, noop=NOOP, rng=rng, now_s=now_s)
        self._service = ReplicaCore(
            replica, self._anti_entropy, config, now_s, os.urandom, self.messenger.boot.generation
        )
        if config.archive:
            self._archiver = Archiver(self.messenger, self._service, self._process)
        start = saved if saved is not None else self._seed
        if start is not None:
            self._service.state.go_on_from(start, now_s)
        if start is self._seed and self._loaded is not None:
            self._service.state.install = None  # The executor has that state already.
            self._executed(self._loaded, [])
        self._seed = self._loaded = None
        self._has_loaded.set()
        self._aim(replica.view)
        for member in self.messenger.peers.members():
            self._service.connected(member, now_s)
        self._perform()
        service = self._service
        await restart_when_unlocked(self.messenger.me, self._snapshot_store.directory, lambda: service.applied_slot > 0)

    @override
    def receive(self, source: Member, messages: list[WireMessage]) -> None:
        service = self._service
        if service is None:  # Not started yet: peers and clients send again.
            self._ask_for_patience(source, messages)
            return
        now_s = time.monotonic()
        message: Any
        for message in messages:
            if type(message) in _FROM_PEERS:
                service.receive_peer(source, message, now_s)
            elif type(message) in _FROM_CLIENTS:
                if not self._is_ending:
                    service.receive_client(source, message, now_s)
            else:
                logger.warning("%s: %s is not a message for a replica", self.messenger.me, type(message).__name__)
        if service.batcher.should_flush_at_once():
            service.batcher.flush(time.monotonic(), time.time_ns())
        self._perform()

    def _ask_for_patience(self, client: Member, messages: list[WireMessage]) -> None:
        for message in messages:
            if type(message) is KeepAlive and self._progress_at_s is not None:
                self.messenger.send(client, HandingOver.answering(message, time.monotonic() - self._progress_at_s))

    @override
    def connected(self, member: Member) -> None:
        if self._service is not None:
            self._service.connected(member, time.monotonic())
            self._perform()
        elif member.role in (Role.CLIENT, Role.GATEWAY):
            self.is_called.set()
        if self._archiver is not None:
            self._archiver.redirect([member])

    @override
    def disconnected(self, member: Member) -> None:
        """Check the timeouts at once, because a closed connection makes the peer suspect.

        If this process has just been paused, the next tick does the check, after the pending messages are received.
        """
        self._peer_sender.disconnected(member)
        if self._service is not None and not self.messenger.peers.is_connected(member):
            now_s = time.monotonic()
            self._replies.disconnected(member)
            self._service.disconnected(member, now_s)
            if not self._is_displaced and not self.messenger.was_away(now_s):
                self._service.tick(now_s)
            self._perform()

    @override
    def directory_changed(self, directory: Directory) -> None:
        if self._service is not None:
            self._aim(self._service.replica.view)
            self._perform()

    @override
    def tick(self, now_s: float) -> None:
        self._watch()
        was_resting = self._is_resting
        self._is_resting = False
        service = self._service
        supervisor = self._supervisor
        if service is None or supervisor is None:
            if supervisor is not None and self._seed is not None:
                supervisor.tick(now_s)  # Loading the seed may hang.
            return
        if not service.replica.is_leader:
            supervisor.drop_reads()
        supervisor.pace = service.replica.pace
        self._tell_supervisor(service.replica, supervisor)
        supervisor.tick(now_s)
        self._monitor.sampled(supervisor.slow_log)
        if not self._is_displaced:
            service.stopped_at(supervisor.fault, now_s)
            service.stall.slot = supervisor.stuck_slot
            service.announcer.tell_slow_method(supervisor.slow_log.in_the_way, now_s)
            service.tick(now_s)
            # Both clocks are read at one moment, or a slow tick would look like a jump of the wall clock.
            service.batcher.propose_upkeep(time.monotonic(), time.time_ns())
            service.batcher.flush(time.monotonic(), time.time_ns())
            self._monitor.check_clock(service, time.monotonic(), time.time_ns())
            self._perform()
            self._wake_for_alarm(service)
        if self._archiver is not None:
            self._archiver.tick(now_s)
        self._snapshot_store.tick(now_s)
        self._snapshot_store.schedule.record_memory(supervisor.used_bytes, service.applied_slot, is_at_rest=was_resting)
        self._take_snapshot()
        self._rest(service, supervisor, now_s)

    def _tell_supervisor(self, replica: Replica, supervisor: Supervisor) -> None:
        supervisor.leads = replica.is_leader and replica.learner.next_slot >= replica.leader.adopted_below
        supervisor.is_at_end = replica.view.is_last and not (self._held or replica.outputs.decisions)

    def _rest(self, service: ReplicaCore, supervisor: Supervisor, now_s: float) -> None:
        """Skip the ticks at which nothing would be due. Waking up is most of what an idle replica costs."""
        may_rest = now_s >= self._awake_until_s and supervisor.is_idle and service.is_at_rest(now_s)
        self._is_resting = may_rest and not self._is_displaced
        if self._is_resting:
            rest_s = min(service.rest_s(now_s) + 2 * _LEAST_WAIT_S, _LONGEST_REST_S)  # Timers may be a little early.
            self.messenger.tick_in(max(rest_s, TICK_INTERVAL_S))

    def _wake(self) -> None:
        """Tick at the usual interval again, if this replica is resting."""
        if self._is_resting and self._supervisor is not None:
            now_s = time.monotonic()
            self._is_resting = False
            self._awake_until_s = now_s + _AWAKE_S
            self._supervisor.tick(now_s)  # Or the next tick would count the rest as time of the method that runs then.
            self.messenger.tick_in(TICK_INTERVAL_S / 2)

    @override
    def broken(self, error: BaseException) -> None:
        """End the role. This is also called when the executor or the disk has failed. The other replicas go on."""
        self.messenger.end(error)

    @override
    def report(self, report: MemberReport) -> MemberReport:
        service = self._service
        if service is None:
            return report
        usage = Usage() if self._supervisor is None else self._supervisor.usage
        return msgspec.structs.replace(
            report,
            view=service.replica.view,
            is_leader=service.replica.is_leader,
            applied_slot=service.applied_slot,
            pickling_warnings=() if self._supervisor is None else self._supervisor.pickling_warnings(),
            executing="" if self._supervisor is None else self._supervisor.executing,
            stuck_slot=None if self._supervisor is None or self._supervisor.is_starting else service.stall.slot,
            load=None if self._supervisor is None else self._supervisor.slow_log.load(),
            durable_slot=service.replica.truncation.durable_slot,
            stopped="" if self._supervisor is None else str(self._supervisor.fault or ""),
            quarantined=service.quarantined,
            unsaved=service.state.trials.failure,
            tried_slot=service.state.trials.seen_slot,
            memory_warning="" if (memory := self._memory_use()) is None else memory.warning,
            data_fault=self._snapshot_store.fault,
            archive=None if self._archiver is None else self._archiver.report,
            divergences=self._anti_entropy.notes,
            clock_jumps=self._monitor.clock_jumps,
            lagging=service.replica.lagging,
            decided_slot=service.replica.read_barrier,
            last_token=service.batcher.last_token,
            slow_link=service.replica.slow_link,
            sizes=Sizes() if self._supervisor is None else self._supervisor.sizes,
            limits=report.limits | service.limits | usage.at(service.clock.now_ns(time.monotonic())),
            callers=service.callers,
        )

    def _aim(self, view: View) -> None:
        """Connect to the acceptors of the view, and to every other listed acceptor and replica.

        There may be two processes at one index: Ray may have restarted a member while the old process, cut off from
        Ray, still votes, or is paused with open connections. Connecting to both processes shows which of them takes
        part in consensus.
        """
        messenger = self.messenger
        acceptors = messenger.directory.members_of(Role.ACCEPTOR)
        replicas = messenger.directory.members_of(Role.REPLICA)
        listed = replicas.pop(messenger.me.index, messenger.me)
        messenger.aim(Role.ACCEPTOR, (*view.acceptors, *acceptors.values()))
        messenger.aim(Role.REPLICA, replicas.values())
        if self._service is not None:
            self._service.replica.set_members(tuple(acceptors.values()), tuple(replicas.values()))
            self._displace(self._service, listed)

    def _displace(self, service: ReplicaCore, listed: Member) -> None:
        """Become passive while the directory names another process at this index; become active again when it does not.

        ``listed`` is the replica that the directory names. A passive replica gives up leadership and does not tick.
        It must not become leader again, because without ticks it could not step down. Nor can it become leader, because
        only ticks start and advance an election.
        """
        was_displaced = self._is_displaced
        self._is_displaced = listed != self.messenger.me
        if self._is_displaced and not was_displaced:
            logger.warning("%s stands aside: %s has replaced it", self.messenger.me, listed)
            now_s = time.monotonic()
            service.replica.abdicate(now_s)
            service.tick(now_s)  # This tells the clients.

    def _perform(self) -> None:
        """Carry out what the core has asked for since the last time, in order. This runs for every message."""
        service = self._service
        supervisor = self._supervisor
        if service is None or supervisor is None:
            return
        if self._is_resting and not service.is_at_rest(time.monotonic()):
            self._wake()
        replica = service.replica
        decisions: Sequence[Decided] = ()
        if replica.outputs.send or replica.outputs.decisions:
            outputs = replica.outputs.take()
            decisions = outputs.decisions
            if outputs.send:
                self._peer_sender.send(outputs.send, time.monotonic())
                self._coalescer.flush()  # The acceptors can begin while this step ends.
        if service.state.install is not None:
            self._replace_state(service, supervisor, service.state.install)
        if self._held or replica.learner.next_slot < replica.leader.adopted_below:
            decisions = self._hold(decisions, replica)
        if decisions or service.reads.ready:
            reads = service.reads.ready
            service.reads.ready = []
            supervisor.execute(decisions, reads)
            self._snapshot_store.logged(decisions)
        if self._anti_entropy.copies.released:
            service.answer_released()
        if service.outbox.messages and not self._is_ending:
            messages = service.outbox.messages
            service.outbox.messages = []
            self._monitor.sent(messages)
            self._replies.send(messages if len(messages) == 1 else in_bursts(messages, self._config))
            self._coalescer.flush()
        if not self._flush_is_due and service.batcher.wants_flush():
            self._flush_is_due = True
            asyncio.get_running_loop().call_soon(self._coalescer.run, self.messenger.fail_stop.step, self._flush)
        if replica.view is not self._view or replica.leader.is_leading is not self._was_leader:
            self._announce_changes(replica)

    def _hold(self, decisions: Sequence[Decided], replica: Replica) -> Sequence[Decided]:
        """Return the decisions that may be executed now, and queue the rest in ``_held``.

        A new leader executes nothing until it has learned all slots of earlier leaders, which may contain fault
        records.
        """
        self._held += decisions
        if replica.is_leader and replica.learner.next_slot < replica.leader.adopted_below:
            return ()
        held = self._held
        self._held = []
        return held

    def _replace_state(self, service: ReplicaCore, supervisor: Supervisor, snapshot: ChunkedBytes) -> None:
        """Restore a snapshot. If it is another replica's, write one soon, since the disk may have a wrong state."""
        supervisor.restore(snapshot)
        service.state.install = None
        self._held = []
        self._snapshot_store.schedule.want(header(snapshot).next_slot)

    def _announce_changes(self, replica: Replica) -> None:
        """Tell the registries of a new view, and of the beginning or end of a leadership."""
        if replica.view is not self._view:
            self._view = replica.view
            logger.info("%s is in %s", self.messenger.me, self._view)
            self._aim(self._view)
        if replica.is_leader != self._was_leader:
            self._was_leader = replica.is_leader
            logger.info("%s %s", self.messenger.me, "leads" if self._was_leader else "follows")
        if self._supervisor is not None:
            self._tell_supervisor(replica, self._supervisor)
        self.messenger.tell_registries()
        self._watch()

    def _watch(self) -> None:
        if self._service is not None:
            self._monitor.watch(self._service.replica, self._service.quarantined)

    def measure(self) -> Meter:
        """Return this member's metrics. The gauges are no longer updated once a disk fault has ended the role."""
        meter = self._monitor.measure(self._service if self.messenger.fault is None else None, self._memory_use())
        if self._archiver is not None:
            self._archiver.measure(meter)
        return meter

    def _memory_use(self) -> MemoryUse | None:
        return None if self._supervisor is None else self._supervisor.memory_use()

    def _flush(self) -> None:
        """Propose the queued commands, at the end of the loop's turn."""
        self._flush_is_due = False
        if self._service is None:
            return
        self._service.batcher.flush(time.monotonic(), time.time_ns())
        self._perform()

    def _wake_for_alarm(self, service: ReplicaCore) -> None:
        """Set a timer for an alarm that is due before the next tick. Late alarms lower a rate limiter's rate."""
        if self._is_alarm_next and self._alarm is None:
            in_s = service.next_deadline_in_s(time.monotonic())
            if in_s is not None and in_s < 2 * TICK_INTERVAL_S:
                step = self.messenger.fail_stop.step
                self._alarm = asyncio.get_running_loop().call_later(max(in_s, _LEAST_WAIT_S), step, self._ring, service)

    def _ring(self, service: ReplicaCore) -> None:
        self._alarm = None
        if self._supervisor is not None:
            self._flush()
            self._wake_for_alarm(service)  # The loop's timers may be a little early.

    def _take_snapshot(self) -> None:
        """Take a snapshot if one is needed, or if it is time to test that one can be taken."""
        service = self._service
        supervisor = self._supervisor
        if service is None or supervisor is None:
            return
        service.replica.truncation.durable_slot = self._snapshot_store.durable_slot(service.replica)
        if self._is_taking_snapshot:
            return
        if (is_needed := self._needs_snapshot(service)) or service.state.wants_trial or supervisor.wants_snapshot:
            self._is_taking_snapshot = True
            self._is_trial = not is_needed
            self._checked_slot = service.checked_slot
            supervisor.take_snapshot(self._snapshot_taken)

    def _crowded(self, client: Member) -> None:
        if self._service is not None:
            self._service.pause_reads(client)

    def _has_room(self, client: Member) -> None:
        if self._service is not None:
            self._service.resume_reads(client)
            self._perform()

    def _needs_snapshot(self, service: ReplicaCore) -> bool:
        if time.monotonic() < self._snapshot_not_before_s or service.state.is_wrong:
            return False
        if self._archiver is not None and self._archiver.wants_snapshot(service.applied_slot):
            return True
        is_asked = any(slot <= service.checked_slot for slot, _ in self._snapshot_requests)
        is_due = self._snapshot_store.is_due(service.replica)
        return service.state.wants_snapshot or is_asked or is_due

    def _snapshot_taken(self, taken: Snapshot | SnapshotFailed) -> None:
        self._is_taking_snapshot = False
        is_uncommitted = isinstance(taken, Snapshot) and not taken.is_committed
        service = self._service
        if service is not None and (service.state.is_wrong or (is_uncommitted and service.replica.election.leader)):
            # Drop this snapshot. Calls of ``snapshot`` keep waiting, for one of the right state.
            self._perform()
            return
        if isinstance(taken, Snapshot) and taken.faults and taken.faults[-1].kind is FaultKind.CACHE:
            # A sweep may end the other faults too. At the end of the log none is needed, since no call follows.
            is_last = self._service is not None and self._service.replica.view.is_last
            taken = taken._replace(faults=taken.faults[:-1] if is_last else taken.faults[-1:])
        if isinstance(taken, SnapshotFailed):
            self._snapshot_failed(str(taken), ())
        elif taken.faults and taken.slot >= self._fault_record_slot:  # Otherwise the next attempt may succeed at once.
            self._snapshot_failed(str(taken.faults[0]), taken.faults)
        waiting = self._snapshot_requests
        self._snapshot_requests = []
        for slot, asked in waiting:
            if asked.done():
                continue
            if isinstance(taken, SnapshotFailed):
                asked.set_exception(taken)
            elif slot <= min(taken.slot, self._checked_slot):
                asked.set_result(taken.data)
            else:
                self._snapshot_requests.append((slot, asked))
        if self._service is not None and isinstance(taken, Snapshot) and not (taken.faults or is_uncommitted):
            if self._archiver is not None:
                self._archiver.offer(taken)
            self._monitor.snapshot_bytes = len(taken.data)
            self._service.state.offer_snapshot(taken, time.monotonic())
            if not self._is_trial:
                self._snapshot_store.keep(taken, self._service.replica.learner, self._perform)
        self._perform()

    def _snapshot_failed(self, failure: str, faults: Sequence[FaultRecord]) -> None:
        """Handle a failed snapshot, and write a warning unless the last snapshot failed in the same way."""
        service = self._service
        now_s = time.monotonic()
        if service is None:
            return
        if failure != service.state.trials.failure:
            logger.warning("%s: %s", self.messenger.me, failure)
        self._snapshot_not_before_s = now_s + SNAPSHOT_RETRY_S
        service.state.snapshot_failed(failure, faults, now_s)
        if faults and faults[0].kind is not FaultKind.CACHE:
            self._snapshot_store.preserve()

    def _executed(self, applied: Applied | None, reads: list[Reply | Reading]) -> None:
        service = self._service
        if service is None:
            self._loaded = applied
            self._has_loaded.set()
            return
        if applied is not None:
            self._monitor.executed(service, applied, time.monotonic())
            service.executed(applied, time.monotonic())
            while service.output.for_console:
                write_output(service.output.for_console.popleft())
            self._is_alarm_next = applied.is_alarm_next
            self._wake_for_alarm(service)
            if applied.flushed_slot and self._archiver is not None:
                self._archiver.writer.flushed_slot = applied.flushed_slot
            if applied.fault_records:
                self.archive_snapshot(applied.next_slot)
                self._snapshot_not_before_s = 0.0
                self._fault_record_slot = applied.next_slot
                self._snapshot_store.schedule.want(applied.next_slot)
        for reply in reads:
            service.answer(reply)
        self._perform()
