"""Mistakes in the storage, and in its use by an acceptor, each made on purpose; see ``mutants``.

A missing sync by SQLite cannot be found here, since all that it writes counts as durable: ``tests/disk`` checks its
settings.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from concoord_ray.disk import acceptor_storage, sqlite_table
from concoord_ray.disk.acceptor_storage import DurableStorage, Totals, WatermarkRecord, read_watermark
from concoord_ray.disk.sqlite_table import Database, Row
from concoord_ray.errors import StorageCorrupt, StorageFailed
from concoord_ray.paxos.messages import Accepted, Record
from tests.sim.mutants import mutant
from tests.sim.real_disk import RealDisk, RealJournal
from tests.sim.scenario import Kind


@mutant(acceptor_storage, "from_row", Kind.STORAGE, "ServedAsWritten ChosenByMajority OneValuePerSlot", seeds=300)
def _unchecked(original: Any, row: Row) -> Any:
    """Row checksums are not checked."""
    is_content = isinstance(row.content, bytes)
    return original(replace(row, checksum=acceptor_storage._checksum(row.content)) if is_content else row)


@mutant(Totals, "__ne__", Kind.STORAGE, "ServedAsWritten", seeds=800, first_seed=540)
def _ignores_the_totals(self: Totals, other: Any) -> bool:
    """The totals of the rows are not checked."""
    return False


@mutant(acceptor_storage, "read_watermark", Kind.STORAGE, "ServedAsWritten", seeds=100)
def _no_watermark(directory: Path) -> WatermarkRecord | None:
    """The watermark is not checked."""
    mark = read_watermark(directory)
    return mark and mark._replace(commit=1)


@mutant(acceptor_storage, "_check_mark", Kind.STORAGE, "ServedAsWritten", seeds=100)
def _whosever(original: Any, path: Any, identity: Any, commit: Any, mark: Any) -> Any:
    """The watermark's identity is not checked."""
    return original(path, identity and mark.identity, commit, mark)


@mutant(Database, "checkpoint_if_due", Kind.STORAGE, "ServedAsWritten", seeds=1000, weekly=False)
def _says_nothing(original: Any, self: Database) -> Any:
    """The watermark is synced only when the storage is opened."""
    return bool(original(self)) and False


@mutant(sqlite_table, "_check", Kind.STORAGE, "ServedAsWritten StorageFailed DatabaseError", seeds=600, first_seed=100)
def _skips_the_check(path: Any, connection: Any) -> None:
    """SQLite's integrity check is skipped."""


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
def _tries_again(original: Any, self: DurableStorage, records: Sequence[Record]) -> None:
    """A failed commit is retried."""
    account = copy.deepcopy(self._account)
    try:
        original(self, records)
    except StorageFailed:
        self._failure, self._account = None, account
        self._database._connection.rollback()
        original(self, records)


@mutant(DurableStorage, "append", Kind.STORAGE, "ServedAsWritten UndamagedDiskIsAccepted", seeds=100)
def _goes_on(original: Any, self: DurableStorage, records: Sequence[Record]) -> None:
    """A failed commit is acknowledged."""
    # Acknowledge records that were not written, as if the error had passed.
    try:
        original(self, records)
    except StorageFailed:
        self._failure = None
        self._database._connection.rollback()


@mutant(Database, "write", Kind.STORAGE, "UndamagedDiskIsAccepted", seeds=50)
def _totals_later(original: Any, self: Database, several: Sequence[Row]) -> None:
    """The totals are committed after their rows."""
    if len(several) > 1:
        original(self, several[:-1])
    original(self, several[-1:])


@mutant(DurableStorage, "_append", Kind.STORAGE, "UndamagedDiskIsAccepted", seeds=50)
def _says_so_first(original: Any, self: DurableStorage, records: Sequence[Record]) -> None:
    """The watermark is raised before the commit."""
    self._watermark.raise_to(self._account.commit + 1)
    original(self, records)


@mutant(acceptor_storage, "_served_mark", Kind.STORAGE, "UndamagedDiskIsAccepted", seeds=50)
def _serves_an_unfinished_creation(path: Any) -> Any:
    """An unfinished creation counts as data."""
    return read_watermark(path.parent)


@mutant(DurableStorage, "_stage", Kind.STORAGE, "ServedAsWritten", seeds=300)
def _without_promise(original: Any, self: DurableStorage, record: Record, staged: Any) -> None:
    """An acceptance does not persist its promise."""
    promised = self._account.promised
    if isinstance(record, Accepted):
        self._account.promised = {record.epoch: record.pvalue.ballot}
    original(self, record, staged)
    if isinstance(record, Accepted):
        self._account.promised = promised


@mutant(acceptor_storage._Account, "is_dropped", Kind.STORAGE, "ServedAsWritten", seeds=200, weekly=False)
def _serves_truncated_rows(*_: Any) -> bool:
    """Truncated rows are served until they are deleted."""
    return False


@mutant(Database, "delete", Kind.STORAGE, "ServedAsWritten UndamagedDiskIsAccepted", seeds=200)
def _one_more(original: Any, self: Database, kind: Any, through: Any, count: Any) -> Any:
    """Truncation deletes one row too many."""
    return original(self, kind, (through[0] + 1, through[1]), count)
