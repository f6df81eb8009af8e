"""Records for the tests of ``storage``, and functions that open, read and damage data directories."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

from concoord_ray.paxos.messages import Accepted, Ballot, Joined, Member, Promised, PValue, Record, Role, View
from concoord_ray.storage.disk import acceptor_storage, vote_log
from concoord_ray.storage.disk.acceptor_storage import DurableStorage
from concoord_ray.storage.disk.vote_log import segment_paths

INCARNATION = 0xFEDC_BA98_7654_3210  # Uses all 64 bits.
LOW, HIGH = Ballot(1, 0, 7), Ballot(2, 1, 8)
VIEW = View(0, (Member(Role.ACCEPTOR, 0, INCARNATION),), (0,))
START: tuple[Record, ...] = (Joined(VIEW), Promised(0, LOW))


def accepted(slot: int, value: bytes = b"", ballot: Ballot = LOW, epoch: int = 0) -> Accepted:
    return Accepted(epoch, PValue(ballot, slot, value or b"value of %d" % slot))


def accepted_slots(slots: range) -> list[Record]:
    return [accepted(slot) for slot in slots]


def opened(
    directory: Path, *, ensemble: str = "e", role: Role = Role.ACCEPTOR, index: int = 0, incarnation: int = INCARNATION
) -> closing[DurableStorage]:
    """Open the storage of a member, by default acceptor 0 of ensemble "e", and close it at the end."""
    return closing(DurableStorage(directory, ensemble=ensemble, role=role, index=index, incarnation=incarnation))


@contextmanager
def flipped(path: Path, at: int, mask: int) -> Iterator[None]:
    """Flip bits of one byte of a file, and flip them back at the end."""
    flip(path, at, mask)
    yield
    flip(path, at, mask)


def flip(path: Path, at: int, mask: int) -> None:
    """Flip bits in place: to write a small file anew takes a disk much longer. Negative offsets are from the end."""
    with path.open("r+b", buffering=0) as file:
        at = file.seek(at, 2 if at < 0 else 0)
        (byte,) = file.read(1)
        file.seek(at)
        file.write(bytes([byte ^ mask]))


def records(directory: Path) -> list[Record]:
    """Return the records that a restarted acceptor would load."""
    with opened(directory) as storage:
        return storage.load()


def last_segment(directory: Path) -> Path:
    return segment_paths(directory)[-1]


@contextmanager
def small_segments() -> Iterator[None]:
    """Let every truncation begin a segment, and copy no vote into it."""
    with patch.object(acceptor_storage, "_GROWTH_BYTES", 0), patch.multiple(vote_log, _COPIED_BYTES=0, _ZEROS_BYTES=50):
        yield


def crashed(directory: Path, to: Path, appends: Sequence[Sequence[Record]]) -> Path:
    """Copy ``directory`` to ``to`` as a process leaves it that dies after these appends."""
    with opened(directory) as storage:
        for append in appends:
            storage.append(append)
        return shutil.copytree(directory, to)
