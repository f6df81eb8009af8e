"""Data of an ensemble on the disks of several nodes, for tests of scans and restarts."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec

from concoord_ray.config import Config
from concoord_ray.paxos.messages import Accepted, Joined, Member, Record, Role, Truncated, View, stop_sign
from concoord_ray.storage.disk.acceptor_state import EnsembleMetadata
from concoord_ray.storage.disk.data_directories import directory_of
from concoord_ray.storage.disk.snapshot_files import SnapshotFiles
from tests.storage.disk.pieces import HIGH, accepted, opened

NAME, ENSEMBLE = "default", "e" * 32


def acceptor(index: int, run_id: int = 1) -> Member:
    return Member(Role.ACCEPTOR, index, 100 * index + run_id)


def view(epoch: int, acceptors: Sequence[int | Member], replicas: int = 3, first_slot: int = 0) -> View:
    """Return a view. Acceptors that are given by index are in their first incarnation."""
    members = tuple(each if isinstance(each, Member) else acceptor(each) for each in acceptors)
    return View(epoch, members, tuple(range(replicas)), first_slot)


FIRST = view(0, (0, 1, 2))


def metadata(storage: Path, ensemble: str = ENSEMBLE, generation: int = 0, first: View = FIRST) -> EnsembleMetadata:
    config = msgspec.msgpack.encode(Config(storage=str(storage)))
    return EnsembleMetadata(NAME, ensemble, b"s" * 32, config, generation, first, (), sys.version_info.minor)


def proposed(following: View) -> Accepted:
    """Return the record of an acceptor that has accepted a stop-sign."""
    return accepted(following.first_slot - 1, stop_sign(following), HIGH, following.epoch - 1)


def dropped(below: int, first_epoch: int = 0) -> Truncated:
    return Truncated(below, first_epoch)


class Disk:
    """One node's data of an ensemble."""

    def __init__(self, root: Path, ensemble: str = ENSEMBLE, generation: int = 0, first: View = FIRST) -> None:
        self.root = root
        self.metadata = metadata(root, ensemble, generation, first)

    def directory(self, role: Role, index: int) -> Path:
        return directory_of(str(self.root), NAME, self.metadata.ensemble) / f"{role}-{index}"

    def vote(self, index: int, *records: Record | View, run_id: int = 1) -> Path:
        """Write an acceptor's data: the views that it has joined, and other records."""
        directory = self.directory(Role.ACCEPTOR, index)
        told: list[Record] = [Joined(each) if isinstance(each, View) else each for each in records]
        incarnation = acceptor(index, run_id).incarnation
        with opened(directory, ensemble=self.metadata.ensemble, index=index, incarnation=incarnation) as data:
            data.append([self.metadata, *told])
        return directory

    def vote_all(self, *records: Record | View) -> list[Path]:
        """Write the same data for the acceptors 0, 1 and 2."""
        return [self.vote(index, *records) for index in range(3)]

    def save(self, index: int, *slots: int) -> Path:
        """Write a replica's snapshots of these slots."""
        directory = self.directory(Role.REPLICA, index)
        files = SnapshotFiles(directory, ensemble=self.metadata.ensemble)
        for slot in slots:
            files.write(slot, b"a state")
        files.close()
        return directory

    def save_seed(self, index: int, slot: int) -> Path:
        """Write a replica's seed: the initial state of a recovered ensemble."""
        directory = self.directory(Role.REPLICA, index)
        files = SnapshotFiles(directory, ensemble=self.metadata.ensemble)
        files.write_bootstrap(slot, b"a seed")
        files.close()
        return directory
