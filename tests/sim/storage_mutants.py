"""Mistakes in the storage, and in its use by an acceptor, each made on purpose; see ``mutants``.

A missing sync by SQLite cannot be found here, since all that it writes counts as durable: ``tests/disk`` checks its
settings.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from concoord_ray.disk import acceptor_storage, sqlite_table
from concoord_ray.disk.acceptor_storage import DurableStorage, Totals, WatermarkRecord, read_watermark
from concoord_ray.disk.sqlite_table import Database, Row
from concoord_ray.errors import StorageCorrupt, StorageFailed
from concoord_ray.paxos.messages import Accepted, Record
from tests.sim.mutants import Mutant, replacing
from tests.sim.real_disk import RealDisk, RealJournal
from tests.sim.scenario import Kind

_SERVED = frozenset({"ServedAsWritten"})
_REFUSED = frozenset({"UndamagedDiskIsAccepted"})


def _unchecked(original: Any) -> Any:
    def from_row(row: Row) -> Any:
        is_content = isinstance(row.content, bytes)
        return original(replace(row, checksum=acceptor_storage._checksum(row.content)) if is_content else row)

    return from_row


def _no_watermark(directory: Path) -> WatermarkRecord | None:
    mark = read_watermark(directory)
    return mark and mark._replace(commit=1)


def _whosever(original: Any) -> Any:
    return lambda path, identity, commit, mark: original(path, identity and mark.identity, commit, mark)


def _answers_first(original: Any) -> Any:
    def submit(self: RealJournal, records: Any, release: Callable[[], None]) -> None:
        release()
        original(self, records, lambda: None)

    return submit


def _stays_who_it_was(original: Any) -> Any:
    def open_as_role(self: RealDisk, fresh: Any) -> Any:
        try:
            return self._opened(fresh), ""
        except StorageCorrupt:
            return original(self, self._member or fresh)

    return open_as_role


def _tries_again(original: Any) -> Any:
    def append(self: DurableStorage, records: Sequence[Record]) -> None:
        account = copy.deepcopy(self._account)
        try:
            original(self, records)
        except StorageFailed:
            self._failure, self._account = None, account
            self._database._connection.rollback()
            original(self, records)

    return append


def _goes_on(original: Any) -> Any:
    """Acknowledge records that were not written, as if the error had passed."""

    def append(self: DurableStorage, records: Sequence[Record]) -> None:
        try:
            original(self, records)
        except StorageFailed:
            self._failure = None
            self._database._connection.rollback()

    return append


def _totals_later(original: Any) -> Any:
    def write(self: Database, several: Sequence[Row]) -> None:
        original(self, several[:-1])
        original(self, several[-1:])

    return lambda self, several: (write if len(several) > 1 else original)(self, several)


def _says_so_first(original: Any) -> Any:
    def append(self: DurableStorage, records: Sequence[Record]) -> None:
        self._watermark.raise_to(self._account.commit + 1)
        original(self, records)

    return append


def _without_promise(original: Any) -> Any:
    def stage(self: DurableStorage, record: Record, staged: Any) -> None:
        promised = self._account.promised
        if isinstance(record, Accepted):
            self._account.promised = {record.epoch: record.pvalue.ballot}
        original(self, record, staged)
        if isinstance(record, Accepted):
            self._account.promised = promised

    return stage


def _says_nothing(original: Any) -> Any:
    return lambda self: bool(original(self)) and False


def _one_more(original: Any) -> Any:
    return lambda self, kind, through, count: original(self, kind, (through[0] + 1, through[1]), count)


STORAGE = (
    Mutant(
        "row checksums are not checked",
        Kind.STORAGE,
        lambda: patch.object(acceptor_storage, "from_row", _unchecked(acceptor_storage.from_row)),
        _SERVED | {"ChosenByMajority", "OneValuePerSlot"},
        300,
    ),
    Mutant(
        "the totals of the rows are not checked",
        Kind.STORAGE,
        replacing(Totals, "__ne__", lambda self, other: False),
        _SERVED,
        800,
        first_seed=540,
    ),
    Mutant(
        "the watermark is not checked",
        Kind.STORAGE,
        lambda: patch.object(acceptor_storage, "read_watermark", _no_watermark),
        _SERVED,
        100,
    ),
    Mutant(
        "the watermark's identity is not checked",
        Kind.STORAGE,
        lambda: patch.object(acceptor_storage, "_check_mark", _whosever(acceptor_storage._check_mark)),
        _SERVED,
        100,
    ),
    Mutant(
        "the watermark is synced only when the storage is opened",
        Kind.STORAGE,
        lambda: patch.object(Database, "checkpoint_if_due", _says_nothing(Database.checkpoint_if_due)),
        _SERVED,
        1000,
    ),
    Mutant(
        "SQLite's integrity check is skipped",
        Kind.STORAGE,
        lambda: patch.object(sqlite_table, "_check", lambda path, connection: None),
        _SERVED | {"StorageFailed", "DatabaseError"},
        600,
        first_seed=100,
    ),
    Mutant(
        "an answer leaves before its records are appended",
        Kind.STORAGE,
        lambda: patch.object(RealJournal, "submit", _answers_first(RealJournal.submit)),
        frozenset({"AnswersAreDurable"}),
        5,
    ),
    Mutant(
        "an acceptor with corrupt data keeps its identity",
        Kind.STORAGE,
        lambda: patch.object(RealDisk, "_open_as_role", _stays_who_it_was(RealDisk._open_as_role)),
        _SERVED,
        50,
    ),
    Mutant(
        "a failed commit is retried",
        Kind.STORAGE,
        lambda: patch.object(DurableStorage, "append", _tries_again(DurableStorage.append)),
        _SERVED | _REFUSED,
        100,
    ),
    Mutant(
        "a failed commit is acknowledged",
        Kind.STORAGE,
        lambda: patch.object(DurableStorage, "append", _goes_on(DurableStorage.append)),
        _SERVED | _REFUSED,
        100,
    ),
    Mutant(
        "the totals are committed after their rows",
        Kind.STORAGE,
        lambda: patch.object(Database, "write", _totals_later(Database.write)),
        _REFUSED,
        50,
    ),
    Mutant(
        "the watermark is raised before the commit",
        Kind.STORAGE,
        lambda: patch.object(DurableStorage, "_append", _says_so_first(DurableStorage._append)),
        _REFUSED,
        50,
    ),
    Mutant(
        "an unfinished creation counts as data",
        Kind.STORAGE,
        lambda: patch.object(acceptor_storage, "_served_mark", lambda path: read_watermark(path.parent)),
        _REFUSED,
        50,
    ),
    Mutant(
        "an acceptance does not persist its promise",
        Kind.STORAGE,
        lambda: patch.object(DurableStorage, "_stage", _without_promise(DurableStorage._stage)),
        _SERVED,
        300,
    ),
    Mutant(
        "truncated rows are served until they are deleted",
        Kind.STORAGE,
        lambda: patch.object(acceptor_storage._Account, "is_dropped", lambda *_: False),
        _SERVED,
        200,
    ),
    Mutant(
        "truncation deletes one row too many",
        Kind.STORAGE,
        lambda: patch.object(Database, "delete", _one_more(Database.delete)),
        _SERVED | _REFUSED,
        200,
    ),
)
