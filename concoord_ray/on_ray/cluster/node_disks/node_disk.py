"""Read an ensemble's data from one node's disk: the acceptors' votes and the replicas' snapshots.

This runs in a Ray task on that node. ``disk_scan`` sends such a task to every node, and collects the results.

Data are marked ``may_have_begun`` unless it is certain that their ensemble never served a call. Such data prevent the
start of an empty ensemble in its place, which would silently lose the state.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec

from concoord_ray.errors import OtherVersion, StorageCorrupt, StorageError
from concoord_ray.on_ray.cluster.head_marker import read_marker
from concoord_ray.paxos.messages import Role
from concoord_ray.storage.disk.acceptor_state import EnsembleMetadata, Reach
from concoord_ray.storage.disk.acceptor_storage import Votes, read_votes
from concoord_ray.storage.disk.data_directories import StaleCopy, describe_holder, directories_of, is_locked
from concoord_ray.storage.disk.durable_writes import wrap_os_errors
from concoord_ray.storage.disk.snapshot_files import (
    STARTED_MARKER,
    is_bootstrap,
    newest_first,
    slot_of,
    verify_snapshot,
)
from concoord_ray.storage.disk.snapshot_format import OtherFormat, read_file

#: The name of a member's directory. Its groups are the role and the index.
_MEMBER = re.compile(rf"({Role.ACCEPTOR}|{Role.REPLICA})-(\d+)(?:\.\d+)?")
#: The snapshot slot of a replica that has no snapshot.
NO_SNAPSHOT = -1


class NodeData(msgspec.Struct, frozen=True):
    """The data of one ensemble on one node."""

    #: The name of the ensemble's directory: the ensemble's id, or its ``Plan.data_name``.
    ensemble: str
    #: The votes of each acceptor, by index; None for an acceptor whose data are damaged, or open in another process.
    acceptors: dict[int, Votes | None]
    #: By index, the slot of the newest usable snapshot.
    replicas: dict[int, int]
    #: Whether the ensemble may have served: there are votes, a snapshot after the bootstrap, or unreadable data.
    may_have_begun: bool
    #: Directories that other processes have open, each with a description of its process.
    in_use: dict[str, str] = {}
    #: The error text for each damaged or unreadable file or directory, by path. The restart does not use these data.
    faults: dict[str, str] = {}
    #: Why this version of concoord_ray does not read the data; empty if it does.
    other_format: str = ""
    #: The generation in the ``head_marker``, or None if this node has none.
    marked_generation: int | None = None

    @property
    def metadata(self) -> EnsembleMetadata | None:
        """The ensemble's metadata, None if no acceptor here has it."""
        return latest_metadata([self])


def all_votes(disks: Iterable[NodeData]) -> list[Votes]:
    """Return the votes of all acceptors whose data could be read."""
    return [votes for data in disks for votes in data.acceptors.values() if votes is not None]


def latest_metadata(disks: Iterable[NodeData]) -> EnsembleMetadata | None:
    """Return the metadata of the acceptor that has voted for the highest slot, or None if no acceptor has metadata.

    The other acceptors may have missed a restart that changed the settings.
    """
    with_metadata = [votes for votes in all_votes(disks) if votes.metadata is not None]
    return max(with_metadata, key=lambda votes: votes.next_slot).metadata if with_metadata else None


def scan_disk(storage: str, name: str, verify_timeout_s: float = 0.0) -> list[NodeData]:
    """Return this node's data of every ensemble called ``name``. Raises ``StorageFailed`` if the disk is unreadable.

    It changes nothing and takes no exclusive lock, so it may run while another process starts the same ensemble, or
    while the last one is still ending. Data that another process has open are reported as ``in_use``, not as damaged,
    so that the scan can be repeated later.

    Snapshots are verified for at most ``verify_timeout_s``. Whatever is unverified by then counts as intact.
    """
    root = Path(storage, name)
    until_s = time.monotonic() + verify_timeout_s
    with wrap_os_errors(root):
        directories = sorted(path for path in root.iterdir() if path.is_dir()) if root.is_dir() else []
        ensembles = [_DataReader(directory, until_s).read() for directory in directories]
    return [
        data
        for data in ensembles
        if data.acceptors or data.replicas or data.may_have_begun or data.marked_generation is not None
    ]


class _DataReader:
    """Reads the data that one ensemble has stored on this node's disk."""

    def __init__(self, directory: Path, until_s: float) -> None:
        self._directory = directory
        self._until_s = until_s
        self._in_use: dict[str, str] = {}
        self._faults: dict[str, str] = {}
        self._acceptors: dict[int, Votes | None] = {}
        self._replicas: dict[int, int] = {}
        self._may_have_begun = False

    def read(self) -> NodeData:
        """Return the ensemble's data on this node."""
        try:
            self._read_members()
        except (OtherFormat, OtherVersion) as error:  # Another release wrote the data. The scan's caller reports that.
            return NodeData(self._directory.name, {}, {}, may_have_begun=True, other_format=str(error))
        return NodeData(
            ensemble=self._directory.name,
            acceptors=self._acceptors,
            replicas=self._replicas,
            may_have_begun=self._may_have_begun or bool(self._in_use or self._faults),  # Unread data may hold anything.
            in_use=self._in_use,
            faults=self._faults,
            marked_generation=read_marker(self._directory),
        )

    def _read_members(self) -> None:
        """Read the directories of every acceptor and replica of this ensemble, and accumulate the results."""
        members = set()
        for path in self._directory.iterdir():
            if match := _MEMBER.fullmatch(path.name):  # "acceptor-0", or "acceptor-0.2" if the first was once locked.
                members.add((match[1], int(match[2])))
            elif path.name.startswith(Role.ACCEPTOR):
                # A directory that was set aside as corrupt or retired is not read, but the ensemble may have served.
                self._may_have_begun = True
        for role, index in sorted(members):  # Acceptors first: ``_read_replica`` checks whether any has data here.
            directories = [path for _, path in directories_of(self._directory / f"{role}-{index}") if path.is_dir()]
            if role == Role.ACCEPTOR:
                self._read_acceptor(index, directories)
            else:
                self._read_replica(index, directories)

    def _read_acceptor(self, index: int, directories: list[Path]) -> None:
        copies = [votes for directory in directories for votes in self._votes_in(directory)]
        if not copies:
            return
        # Choose the copy as the acceptor will: the highest epoch and commit, and then the latest directory.
        readable = [votes for votes in reversed(copies) if votes is not None]
        self._acceptors[index] = max(readable, key=lambda votes: Reach.of(votes.epoch, votes.commit), default=None)
        if any(votes.joined for votes in readable):
            self._may_have_begun = True

    def _read_replica(self, index: int, directories: list[Path]) -> None:
        snapshots = [path for directory in directories for path in self._newest_in(directory)]
        self._replicas[index] = max(map(slot_of, snapshots), default=NO_SNAPSHOT)
        if not all(map(is_bootstrap, snapshots)):
            self._may_have_begun = True
        # A replica creates its marker once the first view is decided. If that file exists but no acceptor has data
        # here, an acceptor's directory was deleted.
        if not self._acceptors and any((directory / STARTED_MARKER).exists() for directory in directories):
            self._may_have_begun = True

    def _votes_in(self, directory: Path) -> list[Votes | None]:
        """Read an acceptor's directory: ``[votes]``, ``[None]`` if data exist but are unusable, or ``[]`` if empty."""
        if self._record_if_in_use(directory):  # Another process has it locked, and may be writing.
            return [None]
        try:
            votes = read_votes(directory)
        except OtherFormat:  # Not damage: another release wrote the data. This ends the scan of the whole ensemble.
            raise
        # An operator has copied this acceptor's directory, and the original is in use or has later votes. The acceptor
        # will use the original, so ignore this copy, and do not report it as damage in ``_faults``.
        except StaleCopy:
            return [None]
        except StorageError as error:
            if not self._record_if_in_use(directory):  # If a process has just opened it, the error proves no damage.
                self._faults[str(directory)] = str(error)
            return [None]
        return [] if votes is None else [votes]

    def _newest_in(self, directory: Path) -> list[Path]:
        """Return ``[path]`` of the newest intact snapshot that a replica could start from, or ``[]``. Record faults."""
        if self._record_if_in_use(directory):  # Another process has it locked, and may be writing.
            return []
        with contextlib.suppress(FileNotFoundError):  # The directory was renamed just now.
            for path in newest_first(directory):
                try:
                    verify_snapshot(path, self._until_s)
                except OtherFormat:  # Not damage: another release wrote it. This ends the scan of the whole ensemble.
                    raise
                except StorageError as error:
                    self._faults[str(path)] = str(error)
                    if not isinstance(error, StorageCorrupt):  # A replica tries older snapshots only after corruption.
                        break
                else:
                    return [path]
        return []

    def _record_if_in_use(self, directory: Path) -> bool:
        """Return whether another process has the directory open, and list it as ``in_use`` if so."""
        is_in_use = is_locked(directory)
        if is_in_use:
            self._in_use[str(directory)] = describe_holder(directory)
        return is_in_use


def replica_directories(root: Path) -> list[Path]:
    """Return the directories of the replicas under an ensemble's directory, without those that were retired."""
    return [path for path in root.glob(f"{Role.REPLICA}-*") if _MEMBER.fullmatch(path.name) and path.is_dir()]


def read_snapshot_at(root: Path, slot: int) -> tuple[Path, bytes]:
    """Return the path and content of an intact snapshot of this slot under ``root``. Sent by name as a Ray task."""
    for directory in replica_directories(root):
        for path in newest_first(directory):
            if slot_of(path) == slot:
                with contextlib.suppress(StorageCorrupt):
                    _, snapshot = read_file(path)
                    return path, snapshot
    raise StorageCorrupt(f"no replica has a sound snapshot of slot {slot}")
