"""Upload a leader's log and snapshots to the archive in object storage, for disaster recovery and cluster hand-over.

The archive is a **chain** of numbered **manifests**, each with the next part of the log and a reference to the newest
snapshot. One **run** (the ensemble from one start to its stop) owns the chain, until it writes a **release** manifest.
A run that finds another run's manifest is **fenced**, and must stop serving. A released or fenced run is **over**.
Before its release, a run is **ending**: it has stopped serving, and uploads its final state.

``archive.upload_policy`` decides what to write, and this module makes the requests. They run in threads, and no step of
the replica waits for them. A manifest, a snapshot and a deletion may be in flight at once, so that a large snapshot
does not hold up the log. With synchronous archiving, the log's requests are reported to the core's **gate**
(``replication.archive_gate``), where calls wait for them.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import shutil
import time
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from concoord_ray.errors.advice import advise
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.log_segments import Segment
from concoord_ray.protocol.net.handshake import PROTOCOL_VERSION, PYTHON_MINOR, Address
from concoord_ray.protocol.version_compatibility import RELEASE
from concoord_ray.roles.messaging.member_directory import ArchiveReport, Boot, MemberReport, Moved, ProcessInfo
from concoord_ray.roles.messaging.messenger import Messenger
from concoord_ray.roles.replication.archive_gate import ArchiveGate
from concoord_ray.roles.replication.ensemble_clock import MIN_STOP_S
from concoord_ray.roles.replication.replica_core import ReplicaCore
from concoord_ray.roles.replication.snapshot_transfer import Snapshot
from concoord_ray.roles.telemetry.metric_definitions import ARCHIVE_FAILING, ARCHIVE_LAG, EventKind, Meter, log_event
from concoord_ray.storage.archive.chain import Chain, ChainEnd, fenced_name, time_text
from concoord_ray.storage.archive.manifest import Contact, Manifest, RunInfo, SnapshotRef, Successor, numeric_settings
from concoord_ray.storage.archive.upload_policy import ChainWriter
from concoord_ray.storage.disk.data_directories import directory_of
from concoord_ray.storage.disk.snapshot_format import write_file

#: The longest time between two prunings, which delete what is no longer needed for ``archive_retention_s``.
_PRUNE_INTERVAL_S = 3600.0
#: A fenced run makes this many attempts to save its state in the bucket, at this interval, before also trying its disk.
_FENCED_ATTEMPTS = 3
_FENCED_RETRY_S = 1.0
#: While calls wait for each manifest, only one in this time is followed by a request that looks for deletions.
_VERIFY_INTERVAL_S = 1.0
#: The next upload waits for the callers that the last has answered, for this share of its time, and up to this long.
_COMMIT_DELAY_SHARE = 0.25
_MAX_COMMIT_DELAY_S = 0.025
#: The activities, each of which has at most one request in flight. Log messages use these names.
_LOG = "log"
_SNAPSHOT = "snapshot"
_CHECK = "check"
_PRUNING = "pruning"
_CLEANUP = "tidying"
_SAVING = "saving of the last state"
#: The end of a message about something that was deleted from the archive.
_REPAIR = "a new snapshot is being uploaded. Earlier states may be lost."


def run_info(boot: Boot) -> RunInfo:
    """Return the description of this run that each of its manifests carries as ``owner``."""
    return RunInfo(
        run_id=boot.run_id,
        ensemble=boot.ensemble,
        generation=boot.generation,  # Where the run's fencing tokens begin.
        data_name=boot.data_name or boot.ensemble,  # The name of its data directories.
        protocol=PROTOCOL_VERSION,
        python=PYTHON_MINOR,
        settings=numeric_settings(boot.config),
        # A hash of the secret, by which another cluster can tell whether its own clients may call this run.
        secret_id=blake2b(b"secret id", key=boot.secret, digest_size=8).hexdigest(),
        url=boot.config.archive,
        release=RELEASE,
        archives_synchronously=boot.config.archives_synchronously,
    )


def contacts(reports: Iterable[MemberReport]) -> tuple[Contact, ...]:
    """Return the addresses of the replicas and registries among these members."""
    addresses = {
        report.member: report.address for report in reports if report.member.role in (Role.REPLICA, Role.REGISTRY)
    }
    return tuple(Contact(member, address.host, address.port) for member, address in addresses.items())


def send_to_successor(messenger: Messenger, successor: Successor | None, members: Iterable[Member]) -> None:
    """Redirect the clients and gateways among ``members`` to the registries of the cluster that takes over, if any."""
    if successor is None:
        return
    registries = tuple(
        (member, Address(host, port)) for member, host, port in successor.members if member.role is Role.REGISTRY
    )
    if not registries:
        return
    for member in list(members):
        if member.role in (Role.CLIENT, Role.GATEWAY):
            messenger.send(member, Moved(registries))


def _delete_released_data(boot: Boot) -> None:
    """Delete the data directories of earlier runs with the same ensemble id. The archive has all of their state."""
    for data_name in boot.replaced:
        if data_name.partition(".")[0] == boot.ensemble:  # Members that share a disk delete the same files at once.
            shutil.rmtree(directory_of(boot.config.storage, boot.name, data_name), ignore_errors=True)


class Archiver:
    """Makes one replica's requests to the archive while that replica leads, and reports on their outcome."""

    def __init__(
        self, messenger: Messenger, core: ReplicaCore, process: ProcessInfo, resume: Callable[[], None]
    ) -> None:
        """Set up archiving, and block log truncation until the first ``tick`` says which slots the archive needs.

        ``resume`` is called whenever the gate may let the core propose or execute more.
        """
        boot = messenger.boot
        #: None unless this replica leads, or knows that the run is over. Other threads may read it.
        self.report: ArchiveReport | None = None
        self.writer = ChainWriter(run_info(boot), boot.config)
        self._chain = Chain(boot.config.archive, boot.name)
        self._messenger = messenger
        self._core = core
        self._resume = resume
        #: By activity, such as ``_LOG``: the task in flight, and the error if the last request has failed.
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._errors: dict[str, str] = {}
        self._prune_at_s = 0.0  # When to next delete the archived data that are past their retention.
        #: Where a fenced run has saved its last state. If the bucket refuses that state, it goes to ``_fallback_dir``:
        #: ``storage=``, or else the folder of Ray's session, which outlives the members' temporary folder.
        self._saved_to = ""
        self._host = process.host
        self._fallback_dir = Path(boot.config.storage or Path(process.temp_dir).parent)
        #: The newest manifest that any leader has reported, encoded. The chain continues from it if all are deleted.
        self._reported_manifest = b""
        #: When the archive was last known to contain every executed slot.
        self._complete_at_s = time.monotonic()
        self._verified_at_s = -math.inf  # When a request last verified that an appended manifest ends an intact chain.
        self._commit_delay: asyncio.TimerHandle | None = None
        #: The ``stopped_s`` of the core's clock at the chain's last clock reading.
        self._stopped_s = 0.0
        core.replica.truncation.archive_slot = 0
        # A run that starts from the archive may get new data directories, and then deletes those of its predecessors.
        if boot.config.storage and boot.data_name:
            self._start_task(_CLEANUP, asyncio.to_thread(_delete_released_data, boot))

    def tick(self, now_s: float) -> None:
        """Start the archive requests that are due if this replica leads, and keep unarchived slots from truncation."""
        replica = self._core.replica
        writer = self.writer
        # A successor's manifests may hide this run's release. The writer infers a release only if the run had stopped.
        if replica.is_ending and not writer.is_over:
            writer.has_stopped = True
        if replica.is_leader or writer.is_over:  # Once it is over, any replica may have to save its state and report.
            self._continue_chain(now_s)
            writer.begin_snapshot(replica, now_s)
            if not replica.is_ending:
                self._check_and_prune(now_s)
            self._update_report(now_s)
        else:
            writer.follow(replica.progress.applied_slot)  # Forget the chain's end, which the leader is advancing.
            self._learn_from_leader(now_s)
            self.report = None
        replica.truncation.archive_slot = writer.needed_slot(replica.learner)
        self._inform_gate(writer.next_slot)

    def upload_if_awaited(self) -> None:
        """Start the next request for the log without waiting for a tick, if calls or a ``flush`` wait for it."""
        if self._core.replica.is_leader and (self._is_awaited or self.writer.is_flush_waiting):
            self._continue_chain(time.monotonic())

    def flush(self, slot: int) -> None:
        """Archive the slots below ``slot``, and check that nothing is missing, because a ``flush`` waits for that."""
        self.writer.flushed_slot = slot
        self.upload_if_awaited()
        if self._core.replica.is_leader and not self._core.replica.is_ending:
            self._check_and_prune(time.monotonic())

    @property
    def _is_awaited(self) -> bool:
        gate = self._core.gate
        return gate is not None and (gate.is_closed or gate.wants_upload)

    def _learn_from_leader(self, now_s: float) -> None:
        """On a follower, copy the archive's status from the leader's report, in case this replica leads next."""
        leader = self._core.replica.election.leader
        reports = self._messenger.directory.members
        leader_report = next((report for report in reports if report.member == leader), None)
        if leader_report is None:
            return
        archive = leader_report.archive
        if archive is None:  # The leader reports no lag yet, so assume that the archive is up to date.
            self._complete_at_s = now_s
            return
        self._complete_at_s = now_s - archive.lag_s
        if archive.is_working:  # The ensemble is up, so the archive must not record a leap of wall time as downtime.
            self.writer.may_have_stopped = False
            if not self._core.clock.is_stopped:
                self._stopped_s = self._core.clock.stopped_s(now_s)
        if archive.last_manifest:
            self._reported_manifest = archive.last_manifest

    def _continue_chain(self, now_s: float) -> None:
        """Read the end of the chain, or append the next manifest to it, if that is due."""
        replica = self._core.replica
        writer = self.writer
        if _LOG in self._tasks:
            return
        if writer.may_read_end(now_s):  # A new leader must first find the manifest after which it appends.
            self._start_log_request(self._read_end(), 0)
        elif writer.is_manifest_due(replica, now_s, is_awaited=self._is_awaited):
            members = contacts((*self._messenger.directory.members, self._messenger.local_report()))  # Their addresses.
            previous = writer.last
            wall_ns = time.time_ns()
            time_ns = self._core.clock.now_ns(time.monotonic())  # Ensemble time, for point-in-time recovery.
            stopped_s = self._core.clock.stopped_s(now_s)
            writer.has_waited = stopped_s - self._stopped_s >= MIN_STOP_S
            manifest, segment = writer.next_manifest(replica, members, now_s, wall_ns, time_ns)
            size_bytes = 0 if segment is None else sum(map(len, segment.values))
            self._start_log_request(self._append(previous, manifest, segment, stopped_s), size_bytes)

    def _start_log_request(self, request: Coroutine[Any, Any, None], size_bytes: int) -> None:
        self._start_task(_LOG, request)
        if self._core.gate is not None:
            self._core.gate.begin_request(size_bytes, time.monotonic())

    def _inform_gate(self, next_slot: int, upload_s: float = 0.0) -> None:
        """Report the archive's progress to the gate, if there is one. ``upload_s`` is the time that it has taken."""
        gate = self._core.gate
        if gate is None:
            return
        self._core.archived(next_slot, time.monotonic(), has_written=self.writer.has_written)
        if gate.expected_commands and self._commit_delay is None:
            delay_s = min(_COMMIT_DELAY_SHARE * upload_s, _MAX_COMMIT_DELAY_S)
            step = self._messenger.fail_stop.step
            self._commit_delay = asyncio.get_running_loop().call_later(delay_s, step, self._end_commit_delay, gate)
        self._resume()

    def _end_commit_delay(self, gate: ArchiveGate) -> None:
        self._commit_delay = None
        gate.expected_commands = 0
        self._resume()

    def _check_and_prune(self, now_s: float) -> None:
        """If due, verify that the archive contains all that a restore needs, and delete data past the retention."""
        writer = self.writer
        if _CHECK not in self._tasks and writer.last and writer.is_check_due(now_s):
            self._start_task(_CHECK, self._check(writer.last, writer.flushed_slot))
        if _PRUNING not in self._tasks and writer.has_written and now_s >= self._prune_at_s:
            self._prune(now_s)

    def wants_snapshot(self, applied_slot: int) -> bool:
        """Return whether the replica is to take a snapshot now, and pass it to ``on_snapshot``."""
        return self._wants_to_save(applied_slot) or self.writer.next_snapshot.is_wanted(applied_slot)

    def on_snapshot(self, snapshot: Snapshot) -> None:
        """Upload a snapshot that the replica has taken, if the archive is waiting for one."""
        if self._wants_to_save(snapshot.slot):
            self._start_task(_SAVING, self._save(snapshot))
        named = self.writer.next_snapshot.begin_upload(snapshot.slot, len(snapshot.data), time.time_ns())
        if named is not None:
            self._start_task(_SNAPSHOT, self._upload(named, snapshot))

    def redirect(self, members: Iterable[Member]) -> None:
        """Redirect the clients and gateways among ``members`` to the successor, if this run's release names one."""
        send_to_successor(self._messenger, None if self.writer.last is None else self.writer.last.successor, members)

    def measure(self, meter: Meter) -> None:
        """Set the archive's gauges. They are 0 on followers."""
        report = self.report
        meter.gauges[ARCHIVE_LAG, ""] = 0.0 if report is None else report.lag_s
        meter.gauges[ARCHIVE_FAILING, ""] = float(report is not None and (bool(report.error) or report.holds_up_calls))

    def close(self) -> None:
        """Stop waiting for the requests in flight."""
        for task in self._tasks.values():
            task.cancel()
        if self._commit_delay is not None:
            self._commit_delay.cancel()

    def _start_task(self, activity: str, work: Coroutine[Any, Any, None]) -> None:
        task = self._messenger.fail_stop.watch(asyncio.get_running_loop().create_task(work))
        self._tasks[activity] = task
        task.add_done_callback(partial(self._remove_task, activity))

    def _remove_task(self, activity: str, task: asyncio.Task[None]) -> None:
        if self._tasks.get(activity) is task:  # A new task may have started between this task's end and this callback.
            del self._tasks[activity]
            if activity == _LOG and not task.cancelled():
                self._messenger.fail_stop.step(self.upload_if_awaited)

    async def _request(self, activity: str, *call: Any) -> Any:
        """Run ``call``, a function and its arguments, in a thread. Return its result, or the exception that it raised.

        The exception is not raised, because no archive failure may end the replica. Only the start and the end of a
        series of failures are logged.
        """
        try:
            result = await asyncio.to_thread(*call)
        except Exception as error:
            if activity not in self._errors:
                calls = " Calls wait." if activity == _LOG and self._core.gate is not None else " Calls go on."
                calls = "" if self._core.replica.is_ending else calls
                self._log(f"{error} The {activity} is tried again.{calls}")
            self._errors[activity] = str(error)
            return error
        if self._errors.pop(activity, None) is not None and activity != _SAVING:  # ``_save`` logs its own success.
            self._log(f"the {activity} succeeds again in {self._chain}")
        return result

    async def _read_end(self) -> None:
        known = msgspec.msgpack.decode(self._reported_manifest, type=Manifest) if self._reported_manifest else None
        self._handle_chain_end(await self._request(_LOG, self._chain.end, known), None)
        self._publish_report(time.monotonic())

    async def _append(
        self, previous: Manifest | None, manifest: Manifest, segment: Segment | None, stopped_s: float
    ) -> None:
        """Put a manifest, and then verify that it ends the chain. ``stopped_s`` is the clock's, when it was made.

        Calls and flushes go on after the put if that is safe, so that they take one request. With a gate, most such
        puts are not verified or published, since the next call would wait for that.
        """
        began_s = time.monotonic()
        result = await self._request(_LOG, self._chain.put, manifest, segment)
        now_s = time.monotonic()
        is_routine = False
        may_answer = self._core.is_serving and not self.writer.is_asked_to_end
        if result is True and may_answer and self.writer.trusts_put(now_s, time.time_ns()):
            self.writer.put_slot = manifest.next_slot
            if self._core.gate is not None:
                self._inform_gate(manifest.next_slot, now_s - began_s)
                is_routine = segment is not None and now_s - self._verified_at_s < _VERIFY_INTERVAL_S
            elif self.writer.is_flush_waiting:
                self._publish_report(now_s)
        if is_routine:
            result = ChainEnd(manifest, is_intact=True)
        elif not isinstance(result, Exception):
            self._verified_at_s = now_s
            result = await self._request(_LOG, partial(self._chain.end_after, manifest, previous, is_put=result))
        self._handle_chain_end(result, manifest)
        if self.writer.last == manifest and manifest.as_of_ns == manifest.wall_ns:  # It has read the current time.
            self._stopped_s = stopped_s
        if not is_routine:
            self._publish_report(time.monotonic())

    def _handle_chain_end(self, result: Any, written: Manifest | None) -> None:
        """Handle the ``result`` of reading or appending to the chain: a ``ChainEnd``, or an exception.

        Stop serving if the run is ready for its release, has written the release, or turns out to be fenced.
        ``written`` is the manifest that the request tried to append, or None if the request only read.
        """
        writer = self.writer
        now_s = time.monotonic()
        if self._core.gate is not None:
            self._core.gate.end_request(has_failed=isinstance(result, Exception))
        if isinstance(result, Exception):
            writer.record_failure(now_s)
            self._inform_gate(writer.next_slot)
            return
        before = writer.last
        self._reported_manifest = msgspec.msgpack.encode(replace(result.manifest, members=()))  # For the next leader.
        writer.record_end(result.manifest, is_intact=result.is_intact, was_writing=written is not None)
        # Clients wait for a hand-over only while they are told of progress. Report none while snapshots of the state
        # fail (``dry_runs.failure``), since the release needs a snapshot.
        if not self._core.state.dry_runs.failure:
            self._core.announcer.progress_at_s = writer.progress_at_s
        # After a request to end the run, stop serving only once an append has shown that the bucket accepts writes.
        if written is not None and writer.may_end(self._core.replica, now_s):
            self._core.end(now_s)
        if writer.is_over:
            self._core.end(now_s)
            self.redirect(self._messenger.peers.members())  # Send clients to the successor, if there is one.
            if not writer.is_released:
                self._log(self._fenced_text())
        elif not result.is_intact:
            self._log(f"the newest snapshot or the log in {self._chain} has been deleted; {_REPAIR}")
        elif written is not None and written.follows_gap and before is not None and before.as_of_ns:
            # Part of the log is missing from the archive, so point-in-time recovery has a gap.
            span = f"{time_text(before.as_of_ns)} and {time_text(written.as_of_ns)}"
            self._log(f"{self._chain} goes on from a new snapshot; it cannot restore the times between {span}")
        self._inform_gate(writer.next_slot)

    def _publish_report(self, now_s: float) -> None:
        if self._core.replica.is_leader or self.writer.is_over:
            self._update_report(now_s)
            self._messenger.report_to_registries()

    async def _check(self, manifest: Manifest, flushed_slot: int) -> None:
        result = await self._request(_CHECK, self._chain.missing, manifest)
        was_intact = self.writer.is_intact
        now_s = time.monotonic()
        missing = None if isinstance(result, Exception) else result.values()
        self.writer.record_check(manifest, missing, now_s, flushed_slot)
        self._inform_gate(self.writer.next_slot)
        if was_intact and not self.writer.is_intact and not self.writer.is_over:
            first_missing = next(iter(result))
            self._log(f"{self._chain.bucket.url_of(first_missing)} has been deleted; {_REPAIR}")
        self._publish_report(now_s)

    async def _upload(self, named: SnapshotRef, snapshot: Snapshot) -> None:
        ensemble = self._messenger.boot.ensemble
        result = await self._request(_SNAPSHOT, self._chain.upload, named, snapshot.data, ensemble)
        self.writer.record_upload(time.monotonic(), has_failed=isinstance(result, Exception))

    def _wants_to_save(self, slot: int) -> bool:
        """Return whether this run is fenced, and has yet to save its last state, which a snapshot of ``slot`` is."""
        if self.writer.successor is None or self.writer.is_released or self._saved_to or _SAVING in self._tasks:
            return False
        view = self._core.replica.view
        return view.is_last and slot >= view.first_slot

    async def _save(self, snapshot: Snapshot) -> None:
        """Save the last state of a fenced run, which may have calls that the archive is missing (Rule A10).

        This retries for ever, in the bucket and then also on the local disk, because the members have the only copy.
        """
        boot = self._messenger.boot
        data = snapshot.data
        named = SnapshotRef(  # No manifest will refer to this snapshot, so ``first_manifest`` is unused.
            first_manifest=0, slot=snapshot.slot, run_id=boot.run_id, size_bytes=len(data), wall_ns=time.time_ns()
        )
        path = self._fallback_dir / f"fenced-{boot.name}-{fenced_name(named)}"

        def write() -> str:
            write_file(path, data, ensemble=boot.ensemble, slot=snapshot.slot)
            return f"{path} on {self._host}"

        upload = partial(self._chain.upload_fenced, named, data, boot.ensemble)
        for attempt in itertools.chain([upload] * _FENCED_ATTEMPTS, itertools.cycle((write, upload))):
            result = await self._request(_SAVING, attempt)
            if not isinstance(result, Exception):
                self._saved_to = result
                break
            await asyncio.sleep(_FENCED_RETRY_S)
        self._log(self._fenced_text())
        self._publish_report(time.monotonic())

    def _prune(self, now_s: float) -> None:
        retention_s = self._messenger.boot.config.archive_retention_s
        self._prune_at_s = now_s + min(_PRUNE_INTERVAL_S, retention_s / 4)
        self._start_task(_PRUNING, self._request(_PRUNING, self._chain.prune, self.writer.last, retention_s))

    def _update_report(self, now_s: float) -> None:
        """Rebuild ``report``, the archive's progress, lag and errors, which is published with the member's report."""
        replica = self._core.replica
        writer = self.writer
        if not writer.is_behind(replica):
            self._complete_at_s = now_s
        elif (since_ns := writer.missing_since_ns(replica.learner)) is not None:  # The oldest missing slot's time.
            self._complete_at_s = now_s - self._core.clock.age_s(since_ns, now_s)
        snapshot = None if writer.last is None else writer.last.snapshot
        activities = (_SAVING,) if writer.is_over else (_LOG, _SNAPSHOT, _CHECK)  # A failed pruning loses nothing.
        errors = [self._errors[activity] for activity in activities if self._errors.get(activity)]
        gate = self._core.gate
        if gate is not None and gate.outage_since_s is not None:
            errors.append(f"{self._chain} does not answer.")
        self.report = ArchiveReport(
            next_slot=writer.next_slot,
            snapshot_slot=0 if snapshot is None else snapshot.slot,
            snapshot_bytes=0 if snapshot is None else snapshot.size_bytes,
            lag_s=max(0.0, now_s - self._complete_at_s),
            has_written=writer.has_written,
            error=errors[0] if errors else "",
            is_ending=replica.is_ending,
            is_released=writer.is_released,
            fenced=self._fenced_text(),
            is_saved=bool(self._saved_to),
            checked_slot=writer.checked_slot,
            last_manifest=self._reported_manifest,
            holds_up_calls=gate is not None and gate.is_closed,
            code_slot=0 if writer.last is None else writer.last.code_slot,
        )

    def _fenced_text(self) -> str:
        """Return the message for users that another cluster has fenced this run; empty if none has."""
        other = self.writer.successor
        if other is None or self.writer.is_released:
            return ""
        loss = "may lack this one's last calls" if self._core.gate is None else "had all its acknowledged calls"
        text = (
            f"Another cluster has taken over {self._chain} (run {other.owner.run_id}), so this one has stopped serving "
            f"for good. The archive {loss}."
        )
        # "Its state" is this run's final state, which is saved separately since the archive may lack its last calls.
        # ``restore`` copies one object from that state, and ``recover`` replaces the whole ensemble with it.
        if not self._saved_to:
            return f"{text} Its state is being saved."
        name = self._messenger.boot.name
        recover = advise("recover", name, source=..., force=True)
        return (
            f"{text} Its state is in {self._saved_to}: give that as source= (--source) to concoord.restore(..., "
            f"ensemble={name!r}), to copy an object. In the other cluster, {recover} takes all of it, and loses the "
            f"calls since the takeover."
        )

    def _log(self, text: str) -> None:
        log_event(EventKind.ARCHIVE, self._messenger.boot.name, text)
