"""Gather the facts that ``archive.ownership`` decides on, from the bucket, the network, the disks and Ray.

An archive is a **chain** of manifests in object storage. The cluster that **owns** it runs the ensemble, and writes
manifests as heartbeats. An owner whose last manifest is stale is **silent**, and may be replaced. An owner that stops
gracefully writes a release, which may name a **successor**: a guest (standby) cluster that is to take over. A cluster
is **drained** if Ray's node drains are about to end it.
"""

from __future__ import annotations

import math
import time
from functools import cached_property, partial
from typing import TYPE_CHECKING

from typing_extensions import override

from concoord_ray.client.pagination import read_lock_table
from concoord_ray.config import Config
from concoord_ray.errors import ConcoordError, ConfigurationError
from concoord_ray.errors.advice import advise, advise_take_over
from concoord_ray.interpreter.thread_pool import ThreadPool
from concoord_ray.on_ray.caller.ensemble_connection import cluster_label, connection_to
from concoord_ray.on_ray.cluster import archive_requests
from concoord_ray.on_ray.cluster.members import await_nodes, is_cluster_shutting_down, missing_nodes
from concoord_ray.on_ray.cluster.node_disks.start_from_disks import find_data
from concoord_ray.on_ray.cluster.records import gcs_entries
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.handover import claiming
from concoord_ray.on_ray.handover.guests import Inbox, Outbox, find_ready_guest
from concoord_ray.on_ray.ray_private.cluster import draining_nodes
from concoord_ray.paxos.membership import Size
from concoord_ray.protocol.commands import ListLockTable
from concoord_ray.protocol.net.handshake import PROTOCOL_VERSION, PYTHON_MINOR, Address
from concoord_ray.protocol.net.probe import check_tls
from concoord_ray.protocol.reports import Uses, decode_lock_table
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE, is_older
from concoord_ray.roles.messaging.member_directory import ArchiveReport
from concoord_ray.storage.archive.chain import Chain, time_text
from concoord_ray.storage.archive.manifest import Manifest, Successor
from concoord_ray.storage.archive.ownership import DesiredState, Facts, Reason, Writing

if TYPE_CHECKING:
    from concoord_ray.on_ray.cluster.directory_watch import DirectoryWatch

#: How many objects, and holders of each, are listed.
_LISTED = 10_000
#: How many holders a message names.
_NAMED = 10
#: The empty label, which matches the description of every process.
_ANY_CLUSTER = ""
#: A responsive successor has this many times ``archive_takeover_s`` to claim. Then it counts as stuck.
_SUCCESSOR_TIMEOUTS = 20


def find_stopped(name: str, config: Config, until_s: float, last: Manifest | None = None) -> Run | None:
    """Return the run that the nodes' disks can restart. If there is none, wait for enough nodes and return None."""
    size = Size(config.acceptors, config.replicas)
    while True:
        lacks_nodes = missing_nodes(config, size)
        # With an archive, a start need not have the disks. And while nodes are lacking, they must be asked for first.
        awaits_marked = last is None and not lacks_nodes
        run = find_data(config.storage, name, until_s, last, awaits_marked=awaits_marked) if config.storage else None
        if run is not None or not lacks_nodes:
            return run
        await_nodes(name, config, size, until_s)  # The nodes that are still to come may have data.


class Observer:
    """Holds what outlasts one observation: the last manifest and its age, the start of a drain, and connections."""

    def __init__(self, name: str, config: Config) -> None:
        self.name = name
        self.config = config
        self.chain = Chain(config.archive, name)
        self.inbox = Inbox(self.chain)
        self.outbox = Outbox(self.chain)
        #: The directory of this cluster's run, while that owns the archive. It avoids polling the replicas.
        self._watch: DirectoryWatch | None = None
        self._drained_since_s: float | None = None
        self._last: Manifest | None = None
        self._last_since_s = 0.0

    @property
    def is_silent(self) -> bool:
        """Whether the manifest from ``read_last`` is too old to show that its owner is alive."""
        return self._last is not None and self._last.is_stale(time.monotonic() - self._last_since_s)

    @property
    def is_overdue(self) -> bool:
        """Whether the last manifest has been silent for longer than any successor may take."""
        watched_s = time.monotonic() - self._last_since_s
        return self._last is not None and self._last.is_stale(watched_s / _SUCCESSOR_TIMEOUTS)

    def read_last(self) -> Manifest | None:
        """Return the last manifest, and track how long it has been the last. Raises ArchiveUnavailable, StorageCorrupt.

        A failure restarts the silence timer, because the owner may not have reached the bucket either. A silent chain
        is listed afresh, not read onwards from the known manifest, since it may have been deleted and restarted.
        """
        known = self._last
        is_silent = self.is_silent
        self._last = None  # It stays None if the next line raises.
        self._last = last = self.chain.last() if known is None or is_silent else self.chain.after(known)
        if known is None or last is None or (last.number, last.owner) != (known.number, known.owner):
            self._last_since_s = time.monotonic()
        self._last_since_s = max(self._last_since_s, self.chain.bucket.failed_at_s)  # Also one that a retry has hidden.
        return last

    @property
    def drained_for_s(self) -> float:
        """How long ago ``look_for_drain`` first detected the current drain. Infinite if it has detected none."""
        return math.inf if self._drained_since_s is None else time.monotonic() - self._drained_since_s

    def look_for_drain(self) -> bool:
        """Return whether node drains are about to end this cluster, and record since when."""
        if not is_cluster_shutting_down(self.config):
            self._drained_since_s = None
            return False
        if self._drained_since_s is None:
            self._drained_since_s = time.monotonic()
        return True

    def watch_directory(self, run: Run) -> None:
        """Subscribe to this run's member directory if the run owns the archive, and drop any other subscription."""
        # Imported lazily, to keep starts fast.
        from concoord_ray.on_ray.cluster.directory_watch import DirectoryWatch  # noqa: PLC0415

        if self._watch is not None and not self._is_watching(run):
            self._watch.close()
            self._watch = None
        if self._watch is None and run.is_owner:
            self._watch = DirectoryWatch(run.plan)

    def find_report(self, run: Run) -> ArchiveReport | None:
        """Return the leader's archive report: from the directory if that shows it healthy, and otherwise by polling."""
        if self._watch is not None and run.layout is not None and self._is_watching(run):
            listed = archive_requests.best_report(self._watch.reports(run.layout).values())
            if listed is not None and listed.is_working and not listed.is_ending:
                return listed
        return archive_requests.find_report(run.plan)

    def _is_watching(self, run: Run) -> bool:
        return self._watch is not None and run.is_owner and self._watch.plan.run_id == run.plan.run_id


class Observation(Facts):
    """The ``Facts`` for one step. Each fact is determined lazily, when it is first read."""

    def __init__(self, observer: Observer, run: Run | None, until_s: float) -> None:
        self._observer = observer
        self._run = run
        self._until_s = until_s

    @property
    def _plan(self) -> Plan:
        assert self._run is not None
        return self._run.plan

    @cached_property
    @override
    def last(self) -> Manifest | None:
        return self._observer.read_last()

    @property
    def owner_run_id(self) -> str:
        """The id of the run that has written the last manifest. The archive must not be empty."""
        assert self.last is not None
        return self.last.owner.run_id

    @cached_property
    @override
    def is_silent(self) -> bool:
        return self.last is not None and self._observer.is_silent

    @cached_property
    @override
    def owner_answers(self) -> bool:
        return self.last is not None and claiming.members_answer(self.last.members, self.last.owner.ensemble)

    @property
    @override
    def successor_is_busy(self) -> bool:
        last = self.last
        if last is None or last.successor is None or self._observer.is_overdue:
            return False
        return claiming.members_answer(last.successor.members, last.owner.ensemble)

    @property
    def other_version(self) -> str:
        """The way in which the last owner's versions differ from this process's; empty if they do not."""
        assert self.last is not None
        owner = self.last.owner
        if owner.protocol != PROTOCOL_VERSION:
            return f"protocol version {owner.protocol} of concoord_ray, and this one has {PROTOCOL_VERSION}"
        return "" if owner.python == PYTHON_MINOR else f"Python {owner.python}, and this one has {PYTHON_MINOR}"

    @property
    @override
    def can_call_owner(self) -> bool:
        return self.last is not None and self.last.owner.can_hand_over and not self.other_version

    @cached_property
    def on_disks(self) -> Run | None:
        """The run of the last manifest, if the nodes' disks can restart it."""
        return find_stopped(self._observer.name, self._observer.config, self._until_s, self.last)

    @property
    @override
    def has_disks(self) -> bool:
        return self.on_disks is not None

    @cached_property
    @override
    def is_drained(self) -> bool:
        return self._observer.look_for_drain()

    @cached_property
    def report(self) -> ArchiveReport | None:
        """The report of this cluster's leader on the archive."""
        assert self._run is not None
        return self._observer.find_report(self._run)

    @property
    @override
    def writing(self) -> Writing:
        report = self.report
        if report is None:
            return Writing.BLOCKED
        if report.is_over:
            return Writing.OVER
        return Writing.WORKING if report.is_working and not report.is_ending else Writing.BLOCKED

    @property
    @override
    def has_asked(self) -> bool:
        return self._observer.outbox.has_asked

    @cached_property
    @override
    def asked_by(self) -> Successor | None:
        asking = self._observer.inbox.asked_by
        if asking is not None and asking.members and not claiming.members_answer(asking.members, self._plan.ensemble):
            return None
        return asking

    @cached_property
    @override
    def ready_guest(self) -> Successor | None:
        return find_ready_guest(self._plan)

    @cached_property
    def _lock_table(self) -> Uses | None:
        """The ensemble's lock table, which lists its holders, or None if the ensemble does not reply."""
        try:
            client = connection_to(self._plan.name, self._plan.ensemble, self._plan.clients_id).client
            return read_lock_table(partial(client.call, readonly=True), ListLockTable(_LISTED), decode_lock_table)
        except ConcoordError:
            return None

    def _holders(self, label: str) -> set[str]:
        """Return a text for each listed grant that is held by a process whose description ends with ``label``."""
        if self._lock_table is None:
            return set()
        return {
            f"{use.name or f'a {use.class_name}'} by {holder.process}"
            for use in self._lock_table.used
            for holder in use.holders
            if holder.process.endswith(label)
        }

    def _may_hold(self, label: str) -> bool:
        """Return False only if a complete lock table shows that no process with this ``label`` holds a grant."""
        if (table := self._lock_table) is None or len(table.used) < table.n_used:
            return True
        return any(len(use.holders) < use.n_holders for use in table.used) or bool(self._holders(label))

    @property
    @override
    def delays_drain(self) -> bool:
        """Only ``concoord drain`` sets a timeout, so a drain by Ray itself is never delayed."""
        nodes = draining_nodes() | gcs_entries.drained_nodes()
        timeout_s = min(map(gcs_entries.drain_timeout_s, nodes), default=0.0)
        return self._observer.drained_for_s < timeout_s and self._may_hold(_ANY_CLUSTER)

    @property
    @override
    def holds_here(self) -> bool:
        return self._may_hold(cluster_label(self._plan))

    def explain(self, reason: Reason, desired: DesiredState) -> str:
        """Describe for operators what the cluster is waiting for, in a sentence or two. Empty if there is nothing."""
        chain = self._observer.chain
        # Lock holders delay a shutdown, for which only this cluster's holders count, or a drain, for which all count.
        if reason is Reason.HOLDERS:
            return self._about_holders(cluster_label(self._plan) if desired is DesiredState.LEAVE else _ANY_CLUSTER)
        if reason is Reason.WRITER:  # This cluster's leader must first bring the archive up to date.
            return "There is no leader." if self.report is None else self.report.error or "The archive is behind."
        if reason is Reason.VACANCY:  # No cluster owns the archive.
            only_calls = desired is DesiredState.CALL
            cause = "it was started with takeover=False or CONCOORD_TAKEOVER=0" if only_calls else "it is drained"
            return f"No cluster runs the ensemble of {chain}, and this one may not, because {cause}."
        if reason is Reason.SUCCESSOR:
            return f"{chain} is being handed over to another cluster."
        # In the steady state there is only one thing to explain: that this cluster is too old ever to take over.
        if reason is Reason.SETTLED and self._run and self._run.is_guest and self.last is not None:
            later = f"The owner of {chain} has release {self.last.owner.release}, so {RELEASE} can only call it."
            return later if is_older(RELEASE, self.last.owner.release) else ""
        return self._about_silence() if reason is Reason.SILENCE else ""

    def explain_other_owner(self) -> str:
        """Return the error text that says why this cluster can neither call the archive's owner nor replace it."""
        assert self.last is not None
        name = self._observer.name
        hosts = ", ".join(self.last.hosts)
        text = f"{self._observer.chain} belongs to an ensemble that runs in another cluster, on {hosts}"
        if self.can_call_owner:  # Only ``recover`` fails on a compatible owner: it may neither join nor depose it.
            return (
                f"{text}. Call {advise('shutdown', name)} there first. Another archive= (--archive) would start an "
                f"ensemble without its objects."
            )
        if not self.last.owner.can_hand_over:  # The owner's version of this package is too old.
            return (
                f"{text}, with a release of concoord_ray before {LAST_RELEASE}, which this cluster can neither call "
                f"nor follow. Nothing was changed. First update that ensemble to {LAST_RELEASE}."
            )
        archive = self._observer.config.archive
        return (
            f"{text}, with {self.other_version}. So this cluster cannot call it. To take over now, call "
            f"{advise_take_over(name, archive)} here. Or call {advise('shutdown', name)} there, and then "
            f"{advise('init', name, archive=archive)} here again."
        )

    def _about_holders(self, label: str) -> str:
        held = sorted(self._holders(label))
        if not held:
            cause = "does not answer" if self._lock_table is None else "has too many holders to list them all"
            return f"Something may still be held: the ensemble {cause}."
        return f"Still held: {'; '.join(held[:_NAMED])}{'; and more' if len(held) > _NAMED else ''}."

    def _about_silence(self) -> str:
        """Describe the wait for an unreachable owner to time out, with a hint if mismatched TLS may be the cause."""
        if self.last is None:
            return f"{self._observer.chain} has been deleted, and its owner has not written it again."
        try:  # A mismatch is only a hint, because another program may have the port of a member that has died.
            with ThreadPool() as threads:
                list(threads.map(check_tls, (Address(host, port) for _, host, port in self.last.members)))
            mismatch = ""
        except ConfigurationError as error:
            mismatch = f" ({str(error).rstrip('.')})"
        return (
            f"{self._observer.chain} was not released. Its owner's last heartbeat was at "
            f"{time_text(self.last.wall_ns)}, and none of its members answers here{mismatch}. It is replaced after "
            f"{self.last.owner.config.archive_takeover_s:.0f} s of silence. If it still runs, let this cluster reach "
            f"it, or shut it down there: a takeover loses the calls that the archive lacks."
        )
