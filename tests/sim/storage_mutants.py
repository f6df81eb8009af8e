"""Mistakes in the storage, and in its use by an acceptor, each made on purpose; see ``mutants``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

from concoord_ray.errors import StorageCorrupt, StorageFailed
from concoord_ray.paxos.messages import Accepted, Record
from concoord_ray.storage.disk import acceptor_storage, vote_log
from concoord_ray.storage.disk.acceptor_state import AcceptorState, Stored
from concoord_ray.storage.disk.acceptor_storage import DurableStorage
from concoord_ray.storage.disk.vote_log import SegmentFile, VoteLog
from concoord_ray.storage.disk.watermark import WatermarkRecord, read_watermark
from tests.sim.mutants import mutant
from tests.sim.real_disk import RealDisk, RealJournal
from tests.sim.scenario import Kind


@mutant(vote_log, "crc32", Kind.STORAGE, "ServedAsWritten ChosenByMajority OneValuePerSlot", seeds=300)
def _unchecked(*_: Any) -> int:
    """Frames have no checksums."""
    return 0


@mutant(acceptor_storage, "read_watermark", Kind.STORAGE, "ServedAsWritten", seeds=100)
def _no_watermark(directory: Path) -> WatermarkRecord | None:
    """The watermark is not checked."""
    mark = read_watermark(directory)
    return mark and mark._replace(position=min(mark.position, 1))


@mutant(acceptor_storage, "_check_mark", Kind.STORAGE, "ServedAsWritten", seeds=300)
def _whosever(original: Any, path: Any, identity: Any, end: Any, mark: Any) -> Any:
    """The watermark's identity is not checked."""
    return original(path, identity and mark.identity, end, mark)


@mutant(DurableStorage, "append", Kind.STORAGE, "ServedAsWritten", seeds=1000)
def _says_nothing(original: Any, self: DurableStorage, records: Sequence[Record]) -> None:
    """The watermark is synced only when the storage is opened."""
    original(self, records)
    self._is_segment_new = False


@mutant(VoteLog, "append", Kind.STORAGE, "UndamagedDiskIsAccepted", seeds=100, weekly=False)
def _does_not_sync(original: Any, self: VoteLog, *arguments: Any) -> None:
    """A commit is not synced."""
    with patch.object(vote_log, "sync_data", lambda _: None):
        original(self, *arguments)


@mutant(vote_log, "sync_directory", Kind.STORAGE, "UndamagedDiskIsAccepted", seeds=1000)
def _deletes_too_soon(_: Path) -> None:
    """Old segments are deleted before the name of the new one is durable."""


@mutant(RealJournal, "submit", Kind.STORAGE, "AnswersAreDurable", seeds=5)
def _answers_first(original: Any, self: RealJournal, records: Any, release: Callable[[], None]) -> None:
    """An answer leaves before its records are appended."""
    release()
    original(self, records, lambda: None)


@mutant(RealDisk, "_open_as_role", Kind.STORAGE, "ServedAsWritten", seeds=50)
def _stays_who_it_was(original: Any, self: RealDisk, fresh: Any) -> Any:
    """An acceptor with corrupt data keeps its identity."""
    try:
        return self._opened(fresh), ""
    except StorageCorrupt:
        return original(self, self._member or fresh)


@mutant(DurableStorage, "append", Kind.STORAGE, "ServedAsWritten UndamagedDiskIsAccepted", seeds=100)
def _goes_on(original: Any, self: DurableStorage, records: Sequence[Record]) -> None:
    """A failed commit is acknowledged."""
    try:
        original(self, records)
    except StorageFailed:
        self._failure = None


@mutant(DurableStorage, "append", Kind.STORAGE, "UndamagedDiskIsAccepted", seeds=50)
def _says_so_first(original: Any, self: DurableStorage, records: Sequence[Record]) -> None:
    """The watermark is raised before the commit."""
    self._watermark.raise_to(self._end + 1)
    original(self, records)


@mutant(acceptor_storage, "_read_active_watermark", Kind.STORAGE, "UndamagedDiskIsAccepted", seeds=100)
def _serves_an_unfinished_creation(directory: Path) -> Any:
    """An unfinished creation counts as data."""
    return read_watermark(directory)


@mutant(AcceptorState, "add", Kind.STORAGE, "ServedAsWritten", seeds=300)
def _without_promise(original: Any, self: AcceptorState, record: Stored) -> None:
    """A vote does not count as a promise."""
    promised = dict(self.promised)
    original(self, record)
    if isinstance(record, Accepted):
        self.promised = promised


@mutant(SegmentFile, "needs_earlier", Kind.STORAGE, "ServedAsWritten", seeds=200, weekly=False)
def _one_more(self: SegmentFile, truncated_below: int) -> bool:
    """A segment is deleted while its last vote is not truncated yet."""
    return self.start.earlier_slot > truncated_below
