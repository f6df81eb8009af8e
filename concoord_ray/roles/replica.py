"""Run a replica as a process: step ``replication.replica_core`` (consensus and clients), and execute what is decided.

The path of a command: ``receive`` gets a client's frame, and the core queues its entry. If no slot is in flight the
entry is proposed at once; otherwise ``_flush``, at the end of the event loop iteration, proposes all queued entries in
batches, one slot each. The acceptors' votes come to ``receive``, the decision goes to the ``supervisor`` of the
executor (the child process that runs user code), and ``_executed`` gives the results to the core. Each of these steps
ends with ``_process_outputs``, which performs the I/O that the pure core has requested.

A **run** is the ensemble from one start to its stop. The **directory** lists the members' addresses. A **fault record**
is a log entry that skips a call which crashed or hung. A **view** is a membership; the core exists only once the first
view is decided. A replica is **displaced** while the directory lists another process at its index. Other modules handle
the start of a recovered run from a **bootstrap snapshot** (``bootstrap``), taking snapshots (``snapshot_requests``),
the disk (``snapshot_store``), the archive in object storage (``archiver``), and ticks, which an idle or **quiescent**
replica skips (``replica_timers``).
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import time
from bisect import bisect_left
from collections.abc import Sequence
from operator import attrgetter
from typing import Any, get_args

from msgspec.structs import replace
from typing_extensions import override

from concoord_ray.paxos.log import NEVER
from concoord_ray.paxos.messages import Decided, Member, ReplicaMessage, Role, View
from concoord_ray.paxos.replica import Replica
from concoord_ray.protocol.applied import Applied, DispatchersMissing, FaultRecordsExecuted, Flushed
from concoord_ray.protocol.batches import NOOP
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.client_messages import KeepAlive, Read, Reply, Request
from concoord_ray.protocol.commands import Reading
from concoord_ray.protocol.executor_results import Differences, Usage
from concoord_ray.protocol.net.connection import coalescer_of
from concoord_ray.protocol.snapshots import header
from concoord_ray.roles.messaging.member_directory import Boot, Directory, Discovery, MemberReport, ProcessInfo
from concoord_ray.roles.messaging.messenger import MessageHandler, Messenger
from concoord_ray.roles.messaging.peer_sender import PeerSender
from concoord_ray.roles.messaging.replica_timers import TICK_INTERVAL_S, AlarmTimer, Quiescence
from concoord_ray.roles.messaging.reply_queues import Replies
from concoord_ray.roles.messaging.wire import WireMessage, in_bursts
from concoord_ray.roles.persistence.archiver import Archiver, send_to_successor
from concoord_ray.roles.persistence.bootstrap import ReplicaBootstrap
from concoord_ray.roles.persistence.snapshot_requests import SnapshotRequests
from concoord_ray.roles.persistence.snapshot_store import SnapshotStore
from concoord_ray.roles.process.busy_directories import restart_when_unlocked
from concoord_ray.roles.process.stream_writer import write_output
from concoord_ray.roles.replication.anti_entropy import AntiEntropy
from concoord_ray.roles.replication.replica_core import ReplicaCore
from concoord_ray.roles.replication.state_replacement import StateMessage
from concoord_ray.roles.supervision.supervisor import Supervisor
from concoord_ray.roles.telemetry.metric_definitions import Meter
from concoord_ray.roles.telemetry.object_telemetry import ObjectTelemetry
from concoord_ray.roles.telemetry.replica_telemetry import ReplicaMonitor
from concoord_ray.storage.archive.manifest import Successor

logger = logging.getLogger(__name__)

#: At an orderly stop, how long a replica waits until it has executed the last acknowledged slot.
_CATCH_UP_S = 5.0
_FROM_PEERS = frozenset((*get_args(ReplicaMessage), *get_args(StateMessage), Differences))
_FROM_CLIENTS = frozenset((Request, Read, KeepAlive))
_SLOT = attrgetter("slot")


class ReplicaRole(MessageHandler):
    """One replica of one ensemble."""

    def __init__(self, boot: Boot, process: ProcessInfo, discovery: Discovery) -> None:
        """Create the parts that exist before the first view: connections, send queues, the disk and timers."""
        self.messenger = Messenger(boot, process, discovery, self, tick_interval_s=TICK_INTERVAL_S)
        self.bootstrap = ReplicaBootstrap(self.messenger)
        self._config = boot.config
        self._process = process
        self._discovery = discovery
        self._monitor = ReplicaMonitor(boot, is_restarted=process.is_restarted)  # Records metrics and events.
        self._objects: ObjectTelemetry | None = None  # It exists once the metrics are exported.
        self._peer_sender = PeerSender(self.messenger.peers, boot.config.retransmit_interval_s)
        self._replies = Replies(
            self.messenger.peers, boot.config.max_queued_commands, self._pause_reads, self._resume_reads
        )
        self._coalescer = coalescer_of(asyncio.get_running_loop())  # Batches the loop's socket writes.
        self._anti_entropy = AntiEntropy(boot.config)  # Compares digests, to detect divergence from the leader.
        self._snapshot_store = SnapshotStore(boot, process, self.messenger.fail_stop)
        self._snapshot_requests = SnapshotRequests(self._snapshot_store, self._process_outputs)
        self._quiescence = Quiescence(self.messenger)
        self._alarm = AlarmTimer(self.messenger.fail_stop, self._flush)  # For an object's alarm between two ticks.
        #: There is a supervisor from ``start`` to ``stop``, and a core and perhaps an archiver from the first view on.
        self._supervisor: Supervisor | None = None
        self._core: ReplicaCore | None = None
        self._archiver: Archiver | None = None
        self._starting: asyncio.Task[None] | None = None  # The task that runs ``_join``.
        self._is_flush_scheduled = False
        #: The Ray jobs that lack a dispatcher (the actor that makes objects' Ray calls). Reported, so that one starts.
        self._unserved_jobs: tuple[str, ...] = ()
        #: The decisions that a leader does not execute yet, see ``_hold``.
        self._held: list[Decided] = []
        #: The view and the leadership that were last reported to the registries.
        self._view: View | None = None
        self._was_leader = False
        #: Whether the ensemble is being stopped, so that clients' messages are ignored and no replies are sent.
        self._is_stopping = False
        #: Whether the directory lists another process with this replica's index. Peers then do not connect to this
        #: process, so it stays passive.
        self._is_displaced = False

    # Starting and stopping.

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
        self._starting = self.messenger.fail_stop.watch(asyncio.get_running_loop().create_task(self._join()))

    async def _join(self) -> None:
        """Wait for the first view, and join consensus with the newest local state: from disk, or the bootstrap one."""
        me = self.messenger.me
        config = self._config
        view = await self._discovery.view()
        self.bootstrap.is_too_late = True  # From now on, ``load_bootstrap_snapshot`` is refused.
        saved = await asyncio.to_thread(self._snapshot_store.newest, self.bootstrap.snapshot)
        now_s = time.monotonic()
        replica = Replica(me, view, config, noop=NOOP, rng=random.Random(me.incarnation), now_s=now_s)
        core = ReplicaCore(replica, self._anti_entropy, config, now_s, os.urandom, self.messenger.boot.generation)
        self._core = core
        if config.archive:
            self._archiver = Archiver(self.messenger, core, self._process, self._flush)
        first_state = self.bootstrap.snapshot if saved is None else saved
        if first_state is not None:
            core.state.restore_if_useful(first_state, now_s)
        if first_state is self.bootstrap.snapshot and self.bootstrap.loaded is not None:
            core.state.to_restore = None  # The executor has that state already.
            self._executed(self.bootstrap.loaded, [])
        self.bootstrap.finish()
        self._connect_to_members(replica.view)
        for member in self.messenger.peers.members():  # These connections were opened before the core existed.
            core.connected(member, now_s)
        self._process_outputs()
        # If an old process has locked this replica's data, restart when it exits, unless a slot is applied by then.
        await restart_when_unlocked(me, self._snapshot_store.directory, lambda: core.applied_slot > 0)

    async def stop(self) -> None:
        """Leave the ensemble, and close the data."""
        self._alarm.cancel()
        if self._supervisor is not None:
            self._supervisor.close()
            self._supervisor = None
        if self._archiver is not None:
            self._archiver.close()
        await self._snapshot_store.close()
        await self.messenger.stop()

    # Called by the actor.

    async def snapshot(self, applied_slot: int) -> bytes:
        """Return a snapshot that has the effects of every slot below ``applied_slot``; wait until there is one."""
        requested = self._snapshot_requests.request(applied_slot)
        self.messenger.fail_stop.step(self._wake)
        self.messenger.fail_stop.step(self._take_snapshot_if_needed)
        return await asyncio.to_thread(bytes, await requested)

    async def load_bootstrap_snapshot(self, snapshot: bytes) -> None:
        """Give the replica the bootstrap snapshot of its run, and wait until that is on disk and loaded.

        The replica can then serve as soon as the first view is decided.

        Raises ConfigurationError if the replica has already started without that snapshot.
        """
        self.bootstrap.accept(snapshot)
        assert self._supervisor is not None
        self._supervisor.restore(ChunkedBytes.of(snapshot))
        await self._snapshot_store.write_bootstrap(snapshot)
        await self.bootstrap.is_done.wait()

    def stop_serving(self) -> int:
        """Stop serving clients permanently, and return the slot below which this replica may have answered calls."""
        self._is_stopping = True
        if self._core is None:
            return 0
        self._core.batcher.is_stopping = True
        return self._core.replica.progress.reached_slot

    async def save(self, slot: int) -> None:
        """At an orderly stop, write every slot below ``slot`` to disk: to the log files, and if possible a snapshot.

        A later release can start only from a snapshot. The replica first waits, up to a timeout, until these slots are
        checked against the leader's digests and any divergence is repaired, so that it does not save a divergent state.
        The snapshot covers all slots that are applied by then. It is abandoned if the state is wrong or unpicklable, a
        crashed or hung call blocks the executor, or the disk fails.
        """
        core = self._core
        store = self._snapshot_store
        if core is None or self._supervisor is None:
            return
        until_s = time.monotonic() + _CATCH_UP_S
        while time.monotonic() < until_s:
            # Any divergence counts, even one found after ``slot``, since it may have begun earlier.
            has_difference = core.anti_entropy.differences or core.state.differs_from_leader
            if core.checked_slot >= slot and not (has_difference or core.state.fault_records.fault):
                break
            core.state.repairs.skip()  # Skip the backoff before a repair, since there are no calls to disturb.
            await asyncio.sleep(TICK_INTERVAL_S)
        await store.sync_log()
        slot = core.applied_slot
        store.schedule.want(slot)
        self.messenger.fail_stop.step(self._wake)
        while not store.has(slot):
            cannot_take = core.state.contradicts_log or core.state.fault_records.fault or core.state.dry_runs.failure
            cannot_write = store.fault or self.messenger.fault
            if cannot_take or cannot_write:
                return
            await asyncio.sleep(TICK_INTERVAL_S)

    def hand_over(self, index: int) -> bool:
        """Hand the leadership to the replica with this index. Return whether that was possible now."""
        self.messenger.fail_stop.step(self._wake)
        is_done = False
        if self._core is not None:
            self._core.batcher.propose_digests(time.monotonic())
            is_done = self._core.replica.hand_over(index, time.monotonic())
        self.messenger.fail_stop.step(self.tick, time.monotonic())  # This notifies the clients.
        return is_done

    def end_run(self, successor: Successor | None = None) -> None:
        """If this replica leads, now or later, have it stop serving permanently and release the archive (Rule A4).

        Without an archive this only redirects the clients to ``successor``, so call ``stop_serving`` first.
        """
        if self._archiver is not None:
            self._archiver.writer.is_asked_to_end = True
            self._archiver.writer.hands_over_to = successor
            self.messenger.fail_stop.step(self._wake)
        elif self._is_stopping:
            send_to_successor(self.messenger, successor, self.messenger.peers.members())

    def archive_snapshot(self, slot: int) -> None:
        """Ask for a snapshot that covers every slot below ``slot`` to be uploaded, if this replica leads."""
        if self._archiver is not None:
            self._archiver.writer.wanted_slot = max(slot, self._archiver.writer.wanted_slot)

    def measure(self) -> Meter:
        """Return this member's metrics. The gauges are no longer updated once a disk fault has ended the role."""
        core = self._core if self.messenger.fault is None else None
        memory = None if self._supervisor is None else self._supervisor.memory_use()
        self._monitor.snapshot_bytes = self._snapshot_requests.last_size_bytes
        meter = self._monitor.measure(core, memory)
        if self._archiver is not None:
            self._archiver.measure(meter)
        self._objects = self._objects or ObjectTelemetry()
        if core is not None:
            self._objects.measure(meter, is_leader=core.replica.is_leader)
            self.messenger.fail_stop.step(self._survey, core)
        return meter

    def _survey(self, core: ReplicaCore) -> None:
        """Have the executor measure its objects for the next export, and tell it which slots' calls count."""
        if self._objects is not None and self._supervisor is not None:
            first_own_slot = core.replica.leader.adopted_below if core.replica.is_leader else NEVER
            now_ns = core.clock.now_ns(time.monotonic())
            self._supervisor.surveys.request(self._objects.add, now_ns, first_own_slot, core.applied_slot)
            self._supervisor.survey_if_due()

    # Events of the messenger.

    @override
    def receive(self, source: Member, messages: list[WireMessage]) -> None:
        """Feed messages from a peer or client to the core, propose at once if possible, and perform the I/O."""
        core = self._core
        if core is None:  # Not started yet: peers and clients will retry.
            self.bootstrap.ask_to_wait(source, messages)  # If a bootstrap is under way, ask clients not to time out.
            return
        now_s = time.monotonic()
        message: Any
        for message in messages:
            if type(message) in _FROM_PEERS:
                core.receive_peer(source, message, now_s)
            elif type(message) in _FROM_CLIENTS:
                if not self._is_stopping:
                    core.receive_client(source, message, now_s)
            else:
                logger.warning("%s: %s is not a message for a replica", self.messenger.me, type(message).__name__)
        if core.batcher.should_flush_at_once():  # Waiting for more calls would not enlarge the batch.
            core.batcher.flush(time.monotonic(), time.time_ns())
        self._process_outputs()

    @override
    def connected(self, member: Member) -> None:
        if self._core is not None:
            self._core.connected(member, time.monotonic())
            self._process_outputs()
        elif member.role in (Role.CLIENT, Role.GATEWAY):
            self.bootstrap.is_called.set()
        if self._archiver is not None:
            self._archiver.redirect([member])

    @override
    def disconnected(self, member: Member) -> None:
        """Check the timeouts at once, because a closed connection makes the peer suspect.

        If this process has just been paused, the next tick does the check, after the pending messages are received.
        """
        self._peer_sender.disconnected(member)
        if self._core is not None and not self.messenger.peers.is_connected(member):  # It may have a second connection.
            now_s = time.monotonic()
            self._replies.disconnected(member)
            self._core.disconnected(member, now_s)
            if not self._is_displaced and not self.messenger.was_paused(now_s):
                self._core.tick(now_s)
            self._process_outputs()

    @override
    def directory_changed(self, directory: Directory) -> None:
        if self._core is not None:
            self._connect_to_members(self._core.replica.view)
            self._process_outputs()

    @override
    def tick(self, now_s: float) -> None:
        """Do the periodic work of the executor, core, archiver and disk, and become quiescent if all are idle."""
        was_quiescent = self._quiescence.is_quiescent
        self._quiescence.is_quiescent = False  # The end of this tick decides anew.
        core = self._core
        supervisor = self._supervisor
        if core is None:
            if supervisor is not None and self.bootstrap.snapshot is not None:
                supervisor.tick(now_s)  # Loading the bootstrap snapshot may hang.
            return
        self._monitor.watch(core.replica, core.quarantined)  # Log new elections, views and quarantines.
        if supervisor is None:
            return
        self._tick_supervisor(core.replica, supervisor, now_s)
        if not self._is_displaced:
            self._tick_core(core, supervisor, now_s)
        if self._archiver is not None:
            self._archiver.tick(now_s)
        store = self._snapshot_store
        store.tick(now_s)
        if not self._is_stopping:  # A big change in memory use triggers a snapshot, which would delay the shutdown's.
            store.schedule.record_memory(supervisor.status.used_bytes, core.applied_slot, is_quiescent=was_quiescent)
        self._take_snapshot_if_needed()
        if supervisor.is_idle and not self._is_displaced:
            self._quiescence.begin_if_quiet(core, now_s)

    @override
    def broken(self, error: BaseException) -> None:
        """End the role. This is also called when the executor or the disk has failed. The other replicas continue."""
        self.messenger.end(error)

    @override
    def report(self, report: MemberReport) -> MemberReport:
        """Add this replica's progress and health to the report that the registries get, for the ensemble's status."""
        core = self._core
        supervisor = self._supervisor
        if core is None:
            return report
        replica = core.replica
        usage = Usage() if supervisor is None else supervisor.status.usage
        now_ns = core.clock.now_ns(time.monotonic())
        report = replace(
            report,
            view=replica.view,
            is_leader=replica.is_leader,
            applied_slot=replica.progress.reached_slot,  # Its high-water mark, so a rollback does not lower it.
            decided_slot=replica.read_barrier,
            durable_slot=replica.progress.durable_slot,
            lagging=replica.lagging,
            slow_link=replica.slow_link,
            quarantined=core.quarantined,
            unsaved=core.state.dry_runs.failure,  # Why the last snapshot failed, if it did.
            tried_slot=core.state.dry_runs.seen_slot,  # The slot of that last attempt.
            last_token=core.batcher.last_token,  # The highest fencing token issued.
            callers=core.callers,  # The number of sessions, by library release.
            limits=report.limits | core.limits | usage.at(now_ns),  # The utilization of each limit.
            data_fault=self._snapshot_store.fault,
            archive=None if self._archiver is None else self._archiver.report,
            divergences=self._anti_entropy.notices,
            polling=core.batcher.timer_slices.describe_polling(now_ns),  # A notice about objects that poll.
            state_notes=usage.notices_at(now_ns) + self._monitor.describe_ends(now_ns),
            state_warnings=usage.warnings,
            clock_jumps=self._monitor.clock_jumps,
            unserved_jobs=self._unserved_jobs,  # The Ray jobs that need an actor to make their objects' Ray calls.
        )
        if supervisor is None:
            return report
        status = supervisor.status
        memory = supervisor.memory_use()
        return replace(
            report,
            executing=status.executing,
            stuck_slot=None if status.is_starting else core.stall.slot,  # Starting up does not count as stuck.
            load=status.slow_log.load(),
            sizes=status.sizes,
            stopped=str(supervisor.fault or ""),  # The crash or hang that blocks the executor.
            pickling_warnings=supervisor.pickling_warnings(),
            memory_warning="" if memory is None else memory.warning,
        )

    # The other members.

    def _connect_to_members(self, view: View) -> None:
        """Connect to the acceptors of the view, and to every other listed acceptor and replica.

        There may be two processes at one index: Ray may have restarted a member while the old process, cut off from
        Ray, still votes, or is paused with open connections. Connecting to both processes shows which of them takes
        part in consensus.
        """
        messenger = self.messenger
        acceptors = messenger.directory.members_of(Role.ACCEPTOR)
        replicas = messenger.directory.members_of(Role.REPLICA)
        listed = replicas.pop(messenger.me.index, messenger.me)  # The process listed at this index: normally this one.
        messenger.set_targets(Role.ACCEPTOR, (*view.acceptors, *acceptors.values()))
        messenger.set_targets(Role.REPLICA, replicas.values())
        if self._core is not None:
            self._core.replica.set_members(tuple(acceptors.values()), tuple(replicas.values()))
            self._update_displaced(self._core, listed)

    def _update_displaced(self, core: ReplicaCore, listed: Member) -> None:
        """Become passive while the directory names another process at this index; become active again when it does not.

        Ray may restart a replica elsewhere while the old process still runs. ``listed`` is the process that the
        directory names. A passive replica steps down, and then does not tick. Stepping down once is enough: only ticks
        start and advance an election, so the replica cannot become leader again.
        """
        was_displaced = self._is_displaced
        self._is_displaced = listed != self.messenger.me
        if self._is_displaced and not was_displaced:
            logger.warning("%s stands aside: %s has replaced it", self.messenger.me, listed)
            now_s = time.monotonic()
            core.replica.abdicate(now_s)
            core.tick(now_s)  # This notifies the clients.

    # The outputs of the core and of the executor.

    def _process_outputs(self) -> None:
        """Perform the core's pending I/O in order: send to peers, restore a snapshot, execute, and reply to clients.

        This runs for every message, so each step is inlined, behind a cheap test that is usually false.
        """
        core = self._core
        supervisor = self._supervisor
        if core is None or supervisor is None:
            return
        if self._quiescence.is_quiescent and not core.is_quiescent(time.monotonic()):
            self._wake()
        replica = core.replica
        decisions: Sequence[Decided] = ()
        if replica.outputs.send or replica.outputs.decisions:
            outputs = replica.outputs.take()
            decisions = outputs.decisions
            if outputs.send:
                self._peer_sender.send(outputs.send, time.monotonic())
                self._coalescer.flush()  # Write now, so that the acceptors vote while this step continues.
        if core.state.to_restore is not None:
            self._replace_state(core, supervisor, core.state.to_restore)
        if self._held or core.gate is not None or replica.learner.next_slot < replica.leader.adopted_below:
            decisions = self._hold(decisions, core)
        if decisions or core.reads.ready:
            reads = core.reads.ready
            core.reads.ready = []
            supervisor.execute(decisions, reads)
            self._snapshot_store.logged(decisions)  # For the log files, and towards the next snapshot.
        if core.outbox.messages and not self._is_stopping:
            messages = core.outbox.messages
            core.outbox.messages = []
            self._monitor.sent(messages)
            self._replies.send(messages if len(messages) == 1 else in_bursts(messages, self._config))
            self._coalescer.flush()
        if not self._is_flush_scheduled and core.batcher.wants_flush():
            self._is_flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._coalescer.run, self.messenger.fail_stop.step, self._flush)
        if replica.view is not self._view or replica.leader.is_leading is not self._was_leader:
            supervisor.wants_replies = replica.leader.is_leading  # Only a leader answers clients.
            self._announce_changes(core)

    def _hold(self, decisions: Sequence[Decided], core: ReplicaCore) -> Sequence[Decided]:
        """Return the decisions that may be executed now, and queue the rest in ``_held``.

        A new leader executes nothing until it has learned all slots of earlier leaders, which may contain fault
        records. Otherwise it might answer a call that such a record skips (Rule R21). With synchronous archiving, a
        decision also waits for its upload, which starts here.
        """
        replica = core.replica
        self._held += decisions
        if self._archiver is not None:
            self._archiver.upload_if_awaited()
        if replica.is_leader and replica.learner.next_slot < replica.leader.adopted_below:  # Slots adopted in phase 1.
            return ()
        held = self._held
        n_ready = len(held) if core.gate is None else bisect_left(held, core.gate.executable_below, key=_SLOT)
        self._held = held[n_ready:]
        return held[:n_ready]

    def _replace_state(self, core: ReplicaCore, supervisor: Supervisor, snapshot: ChunkedBytes) -> None:
        """Restore a snapshot. If it is a peer's, write a local snapshot soon, since the disk may hold a wrong state."""
        supervisor.restore(snapshot)
        core.state.to_restore = None
        self._held = []
        self._snapshot_store.schedule.want(header(snapshot).next_slot)

    def _announce_changes(self, core: ReplicaCore) -> None:
        """React to a change of view or leadership: connect to a new view's members, and publish the change.

        The caller has already detected a change. The registries get a report at once, and the monitor logs the event.
        """
        replica = core.replica
        if replica.view is not self._view:
            self._view = replica.view
            logger.info("%s is in %s", self.messenger.me, self._view)
            self._connect_to_members(self._view)
        if replica.is_leader != self._was_leader:
            self._was_leader = replica.is_leader
            logger.info("%s %s", self.messenger.me, "leads" if self._was_leader else "follows")
            self._survey(core)
        self.messenger.report_to_registries()
        self._monitor.watch(replica, core.quarantined)

    def _executed(self, applied: Applied | None, reads: list[Reply | Reading]) -> None:
        """Pass the executor's results for slots (``applied``, if any) and reads to the core, and act on its events."""
        core = self._core
        if core is None:  # Before the first view, the only result is that of loading the bootstrap snapshot.
            self.bootstrap.on_loaded(applied)
            return
        if applied is not None:
            self._monitor.executed(core, applied, time.monotonic())
            core.executed(applied, time.monotonic())
            while core.output.for_console:  # Text that user code has printed, and that no client will show.
                write_output(core.output.for_console.popleft())
            self._alarm.is_next = applied.is_alarm_next
            if applied.is_alarm_next:  # An object's alarm must fire on time, so it cannot wait for the next tick.
                self._alarm.set_if_near(core)
            for event in applied.events:
                match event:
                    case Flushed(slot) if self._archiver is not None:  # A caller wants the earlier slots archived.
                        self._archiver.flush(slot)
                    case DispatchersMissing(jobs):  # Ray jobs that need an actor to make their objects' Ray calls.
                        self._unserved_jobs = jobs
                    case FaultRecordsExecuted():  # Take a snapshot, so that no restart runs into the fault again.
                        self.archive_snapshot(applied.next_slot)
                        self._snapshot_requests.on_fault_record(applied.next_slot)
        for reply in reads:
            core.answer(reply)
        self._process_outputs()

    def _flush(self) -> None:
        """Propose the queued commands, at the end of the event loop iteration, for an alarm or after an upload."""
        self._is_flush_scheduled = False
        if self._core is None:
            return
        self._core.batcher.flush(time.monotonic(), time.time_ns())
        self._process_outputs()

    def _pause_reads(self, client: Member) -> None:
        if self._core is not None:
            self._core.pause_reads(client)

    def _resume_reads(self, client: Member) -> None:
        if self._core is not None:
            self._core.resume_reads(client)
            self._process_outputs()

    # The steps of a tick.

    def _tick_supervisor(self, replica: Replica, supervisor: Supervisor, now_s: float) -> None:
        if not replica.is_leader:
            supervisor.drop_reads()
        supervisor.pace.share = replica.pace
        supervisor.tick(now_s)
        self._monitor.read_slow_log(supervisor.status.slow_log)

    def _tick_core(self, core: ReplicaCore, supervisor: Supervisor, now_s: float) -> None:
        core.stopped_at(supervisor.fault, now_s)
        core.stall.slot = supervisor.status.stuck_slot
        core.announcer.notify_slow_method(supervisor.status.slow_log.blocker, now_s)
        core.tick(now_s)
        # Both clocks are read at one moment, or a slow tick would look like a jump of the wall clock.
        core.batcher.propose_maintenance(time.monotonic(), time.time_ns())
        core.batcher.flush(time.monotonic(), time.time_ns())
        self._monitor.check_clock(core, time.monotonic(), time.time_ns())
        self._process_outputs()
        self._alarm.set_if_near(core)

    def _take_snapshot_if_needed(self) -> None:
        core = self._core
        if core is not None and self._supervisor is not None:
            core.replica.progress.durable_slot = self._snapshot_store.schedule.durable_slot
            self._snapshot_requests.take_if_needed(core, self._supervisor, self._archiver)

    def _wake(self) -> None:
        """Resume ticking at the usual interval, if this replica is quiescent."""
        if self._quiescence.is_quiescent and self._supervisor is not None:
            now_s = time.monotonic()
            self._quiescence.end(now_s)
            self._supervisor.tick(now_s)  # Or the next tick would charge the idle time to the method that runs then.
