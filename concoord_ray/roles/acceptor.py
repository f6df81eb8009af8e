"""Run an acceptor as a process: step the core (``paxos.acceptor``), persist, then answer.

With ``storage=`` its records are synced to its log by group commit (``group_commit``). Otherwise they are appended to
an unsynced ``Journal``, which needs no system call on the event loop: the loop writes to a ring buffer in shared
memory, and a thread copies that to a file. While both are full, the acceptor answers nothing. If an old process still
locks the data directory, the new process starts in an empty directory beside it, so an acceptor may have several
directories. ``Boot`` holds the start parameters, and a *view* is the ensemble's membership in one epoch.

An acceptor connects only to the registries (discovery); replicas connect to it. Its **incarnation** is a random id kept
with its data, so an acceptor that has lost its data is a new member, and votes only once a view names it (Rule P3).
With ``storage=`` it also stores the ensemble's **metadata** (identity, settings, first view), for a **cold restart**: a
start from the disks alone, after the whole cluster was lost.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import sys
import threading
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import msgspec
from typing_extensions import override

from concoord_ray.errors import StorageCorrupt, StorageError
from concoord_ray.paxos.acceptor import Acceptor
from concoord_ray.paxos.messages import Accepted, Member, P1a, P2a, Ping, Record, Send, View
from concoord_ray.roles.messaging.member_directory import Boot, Discovery, MemberReport, ProcessInfo
from concoord_ray.roles.messaging.messenger import MessageHandler, Messenger
from concoord_ray.roles.messaging.peer_sender import PeerSender
from concoord_ray.roles.messaging.wire import WireMessage
from concoord_ray.roles.persistence.group_commit import GroupCommit
from concoord_ray.roles.process.busy_directories import restart_when_unlocked
from concoord_ray.roles.telemetry.metric_definitions import Meter
from concoord_ray.storage.disk.acceptor_state import EnsembleMetadata, Stored
from concoord_ray.storage.disk.acceptor_storage import DurableStorage, stash_directory
from concoord_ray.storage.disk.data_directories import open_most_recent
from concoord_ray.storage.disk.journal import Journal, Limits, ring_bytes_in

logger = logging.getLogger(__name__)

#: The journal begins a new segment after about this many truncations of the log.
_TRUNCATIONS_PER_SEGMENT = 4
#: With ``storage=``, how often an acceptor checks that its files are still there.
_CHECK_INTERVAL_S = 1.0
#: Without ``storage=``, how often the journal's newest records go to its file, or are retried after a full disk.
_JOURNAL_INTERVAL_S = 0.25


class AcceptorRole(MessageHandler):
    """One acceptor of one ensemble."""

    def __init__(self, boot: Boot, process: ProcessInfo, discovery: Discovery) -> None:
        """Open the acceptor's data first, since the member's identity includes the incarnation stored there."""
        self._data = _open_storage(boot) if boot.config.storage else _open_journal(boot, process)
        #: With ``storage=``, the acceptor answers nothing until it has stored metadata with the current settings.
        self._is_metadata_missing = isinstance(self._data, DurableStorage) and not _is_current(
            self._data.metadata, boot
        )
        # Each tick checks that the data files still exist or, with a journal, writes its newest records to its file.
        interval_s = _CHECK_INTERVAL_S if boot.config.storage else min(_JOURNAL_INTERVAL_S, boot.config.disk_retry_s)
        self.messenger = Messenger(
            boot, process, discovery, self, tick_interval_s=interval_s, incarnation=self._data.incarnation
        )
        self._peer_sender = PeerSender(self.messenger.peers, boot.config.retransmit_interval_s)
        self._discovery = discovery
        self._core = Acceptor(self.messenger.me, page_bytes=boot.config.catch_up_page_bytes)
        self._commits: GroupCommit | None = None  # Created by ``start``, and only with ``storage=``.
        self._joining: asyncio.Task[None] | None = None  # Waits for the first view, to join it and store the settings.
        #: With ``storage=``: the task that rewrites externally deleted files, and why its last attempt failed. That
        #: task and each commit hold ``_storage_lock``, so they never run at the same time.
        self._repairing: asyncio.Task[None] | None = None
        self._storage_fault = ""
        self._storage_lock = threading.Lock()
        #: Without ``storage=``: the replies that wait until the journal is safe. None while it is.
        self._withheld: list[Send] | None = None

    async def start(self) -> None:
        """Load the acceptor's data, start listening, and vote in the views that name this incarnation.

        If the start fails, the data directory is unlocked, so that another attempt can use it.
        """
        loop = asyncio.get_running_loop()
        try:
            self._core.restore(self._data.load())
            if isinstance(self._data, DurableStorage):
                self._commits = GroupCommit(self._append, loop, self.broken)
            await self.messenger.start()
        except BaseException:  # Otherwise the next attempt would find the directory locked, and start without data.
            await self._close_data()
            raise
        # ``_join`` fetches the first view and stores the metadata. ``watch`` ends the process if that task fails.
        if self._core.view is None or self._is_metadata_missing:
            self._joining = self.messenger.fail_stop.watch(loop.create_task(self._join()))

    async def stop(self) -> None:
        """Leave the ensemble, and close the data."""
        await self.messenger.stop()
        await self._close_data()

    def measure(self) -> Meter:
        """Return this member's metrics."""
        return Meter() if self._commits is None else self._commits.meter

    async def save(self, _slot: int) -> None:
        """At an orderly stop, check once more whether the files were removed, and if so write them again."""
        self._repair_if_removed()
        if self._repairing is not None:
            await asyncio.wait([self._repairing])

    def _append(self, records: Sequence[Stored]) -> None:
        """Commit records for ``GroupCommit``, to the storage that is current then: a repair replaces it."""
        with self._storage_lock:
            assert isinstance(self._data, DurableStorage)
            self._data.append(records)

    def _repair_if_removed(self) -> None:
        """With ``storage=``, begin to write the files again if any of them was removed."""
        is_repairing = self._repairing is not None and not self._repairing.done()
        if self._commits is None or is_repairing:
            return
        if isinstance(self._data, DurableStorage) and not self._data.is_intact:
            repair = asyncio.to_thread(self._repair, self._data)
            self._repairing = self.messenger.fail_stop.watch(asyncio.get_running_loop().create_task(repair))
        else:
            self._storage_fault = ""

    def _repair(self, storage: DurableStorage) -> None:
        """Rewrite data files that were deleted externally. On failure, keep voting and show the error in the status."""
        with self._storage_lock:  # This runs on a thread, and must exclude commits.
            if storage.is_intact:  # A false alarm: the unlocked check ran while a commit was replacing a log file.
                return
            try:
                copy = storage.write_copy()  # Write all records into a new directory, which then replaces the old one.
            except StorageError as error:
                if not self._storage_fault:  # Every tick retries, so log only the first failure.
                    logger.critical("%s has lost its files, and cannot write them now: %s", self.messenger.me, error)
                self._storage_fault = str(error).rstrip(".")
            else:
                self._data = storage.replaced_by(copy)
                self._storage_fault = ""
                logger.warning("files of %s were removed, and are written again", storage.directory)

    async def _close_data(self) -> None:
        if self._repairing is not None:
            await asyncio.wait([self._repairing])
        if self._commits is not None:
            await self._commits.close()
        self._data.close()

    async def _join(self) -> None:
        """Wait for the first view, store the ensemble's metadata, and join the view if it names this incarnation.

        Later views arrive with the phase 1 messages of their leaders.
        """
        view = await self._discovery.view()
        if self._commits is not None and self._is_metadata_missing:
            # A cold restart needs this metadata. Commits are ordered, so no later answer is sent before it is durable.
            self._commits.submit([metadata_of(self.messenger.boot, view)], lambda: None)
            self._is_metadata_missing = False
        if self._core.view is not None or self._core.join(view):  # A view restored from disk needs no join.
            self._process_outputs()
        else:
            logger.info("%s starts without data: it votes once a view change has added it", self.messenger.me)
        self.messenger.report_to_registries()
        # While in no view, restart if an old process unlocks a data directory: it may hold this acceptor's votes.
        await restart_when_unlocked(self.messenger.me, self._data.directory, lambda: self._core.view is not None)

    @override
    def receive(self, source: Member, messages: list[WireMessage]) -> None:
        if self._is_metadata_missing:
            # Without the metadata, a restart might not find a vote. The metadata is written soon, and senders retry.
            return
        if self._withheld is not None:  # The disk is full or stalled. Like a member that is down, take on nothing new.
            return
        for message in messages:
            if type(message) is P2a or type(message) is Ping or type(message) is P1a:
                self._core.receive(source, message)
            else:
                logger.warning("%s: %s is not a message for an acceptor", self.messenger.me, type(message).__name__)
        self._process_outputs()

    def _process_outputs(self) -> None:
        """Write the core's records, and then send its messages.

        In the other order, a crash in between would revoke a promise or a vote that a leader has counted (Rule P2).
        """
        outputs = self._core.outputs.take()
        if type(self._data) is Journal:
            if outputs.persist:
                self._data.append(outputs.persist, self._core.records)  # ``records`` yields all state, for compaction.
            if self._data.is_safe:  # The records are in shared memory now, and survive a crash of this process.
                self._send(outputs.send)
            else:
                self._withheld = [*(self._withheld or ()), *outputs.send]
        elif self._commits is not None and (outputs.persist or outputs.send):  # Any reply waits for earlier commits.
            self._commits.submit(outputs.persist, partial(self._send, outputs.send))
        if outputs.persist and logger.isEnabledFor(logging.DEBUG):
            logger.debug("%s: %s", self.messenger.me, "; ".join(map(_describe, outputs.persist)))

    def _send(self, sends: list[Send]) -> None:
        self._peer_sender.send(sends, time.monotonic())

    @override
    def disconnected(self, member: Member) -> None:
        self._peer_sender.disconnected(member)

    @override
    def tick(self, now_s: float) -> None:
        if isinstance(self._data, Journal):
            self._data.tick(self._core.records)
            if self._withheld is not None and self._data.is_safe:
                self._send(self._withheld)
                self._withheld = None
        else:
            self._repair_if_removed()

    @override
    def broken(self, error: BaseException) -> None:
        """End the role. This is also called when the disk has failed; nothing more is acknowledged then."""
        self.messenger.end(error)

    @override
    def report(self, report: MemberReport) -> MemberReport:
        core = self._core
        fault = self._data.fault if isinstance(self._data, Journal) else self._storage_fault
        return msgspec.structs.replace(report, view=core.view, dropped_below=core.truncated_below, data_fault=fault)


def _describe(record: Record) -> str:
    """Describe a record for a log message. The value is left out, because it may be long."""
    if isinstance(record, Accepted):
        return f"accepted slot {record.pvalue.slot} in ballot {record.pvalue.ballot}"
    return str(record)


def metadata_of(boot: Boot, view: View) -> EnsembleMetadata:
    """Return what is needed to restart the ensemble from disk alone. ``view`` must be the first view (epoch 0)."""
    return EnsembleMetadata(
        name=boot.name,
        ensemble=boot.ensemble,  # The ensemble's id.
        secret=boot.secret,
        config=msgspec.msgpack.encode(boot.config),  # Nested, so the rest stays readable if a setting is later refused.
        generation=boot.generation,  # Among saved ensembles with one name, a restart picks the highest generation.
        view=view,
        replaced=boot.replaced,  # The ids of ensembles that a recovery has superseded. A restart ignores their data.
        python=sys.version_info.minor,  # The log may contain code compiled for this version.
        is_first=boot.is_first,  # Whether the ensemble started without saved state, and so supersedes no other.
    )


def _is_current(metadata: EnsembleMetadata | None, boot: Boot) -> bool:
    """Return whether there is metadata with this run's settings. A restart may have added an archive, for example."""
    return metadata is not None and metadata == metadata_of(boot, metadata.view)


def _open_journal(boot: Boot, process: ProcessInfo) -> Journal:
    """Open the unsynced journal of an acceptor without ``storage=``, in the directory with the most recent data."""
    limits = Limits(
        growth_bytes=_TRUNCATIONS_PER_SEGMENT * boot.config.snapshot_log_bytes,  # Compact the file beyond this size.
        check_interval_s=boot.config.disk_retry_s,  # How often to check that the files still exist.
        ring_bytes=ring_bytes_in(process.shared_memory),  # The ring's size depends on the node's shared memory.
    )

    def open_data(directory: Path) -> Journal:
        # Only an empty directory uses the new incarnation. Each directory draws its own, or an empty directory could
        # pass for the directory that holds the votes (Rule P3).
        return Journal(directory, process.shared_memory, limits, incarnation=secrets.randbits(63))

    return open_most_recent(boot.data_directory(process.temp_dir), open_data)


def _open_storage(boot: Boot) -> DurableStorage:
    """Open the acceptor's directory. If it is corrupt, rename it, and start as a new acceptor with no votes."""

    def open_data(directory: Path) -> DurableStorage:  # The random incarnation is used only if the directory is empty.
        return DurableStorage(
            directory, ensemble=boot.ensemble, role=boot.role, index=boot.index, incarnation=secrets.randbits(63)
        )

    def open_or_reset(directory: Path) -> DurableStorage:
        try:
            return open_data(directory)
        except StorageCorrupt as error:
            stashed = stash_directory(directory)
            logger.critical("%s The data are kept in %s; this acceptor comes back as a new one.", error, stashed)
            return open_data(directory)

    return open_most_recent(boot.data_directory(), open_or_reset)  # Picks the unlocked directory with the newest data.
