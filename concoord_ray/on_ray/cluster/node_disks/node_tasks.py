"""The functions that ``disk_scan`` runs as Ray tasks on the nodes.

Ray sends a task's function by its module and name, and during an update a node may run a different release from the
calling process. So neither this module nor its functions may be renamed.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from concoord_ray.errors import StorageCorrupt, StorageError
from concoord_ray.on_ray.cluster.node_disks.node_disk import (
    replica_directories,
    scan_disk,
)
from concoord_ray.paxos.messages import Accepted, Role
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.roles.messaging.member_directory import Boot
from concoord_ray.storage.disk.acceptor_state import Stored
from concoord_ray.storage.disk.acceptor_storage import read_accepted, read_votes
from concoord_ray.storage.disk.data_directories import directories_of
from concoord_ray.storage.disk.decided_log_files import read_saved
from concoord_ray.storage.disk.journal import read_all_votes
from concoord_ray.storage.disk.temp_storage import temp_dir_of


def _scanned(storage: str, name: str, patience_s: float) -> bytes:
    """Return the encoded result of ``scan_disk``."""
    return msgspec.msgpack.encode(scan_disk(storage, name, patience_s))


def _reaches(root: Path) -> list[tuple[int, Path]]:
    """Return (slot at which the saved state ends, directory) for each replica under ``root`` that has saved state."""
    reaches = []
    for directory in replica_directories(root):
        saved = read_saved(directory)
        if saved is not None:
            reaches.append((saved.next_slot, directory))
    return reaches


def _accepted_from(root: Path, index: int, commit: int, slot: int) -> list[Accepted]:
    """Return an acceptor's votes from ``slot`` on, from the copy of its data that a scan has found at ``commit``."""
    for _, directory in directories_of(root / f"{Role.ACCEPTOR}-{index}"):
        with suppress(StorageError):  # The scan has reported a damaged or stale copy, and has not counted it.
            if (votes := read_votes(directory)) is not None and votes.commit == commit:
                return read_accepted(directory, slot)
    raise StorageCorrupt(f"the data of acceptor {index} have just changed")


def _in_temp_dirs(boot: Boot, session: Path, node: str, slot: int) -> tuple[list[SavedState | None], list[set[Stored]]]:
    """Return the replicas' snapshots on this node that are later than ``slot``, and the acceptors' records."""
    run = boot.data_directory(str(temp_dir_of(session, node))).parent
    return [read_saved(path) for reach, path in _reaches(run) if reach > slot], read_all_votes(run)


def _answer() -> bytes:
    """Do nothing, to show that the node runs tasks."""
    return b""
