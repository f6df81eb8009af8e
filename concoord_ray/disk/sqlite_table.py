"""The SQLite table in which an acceptor with ``storage=`` keeps its rows. ``acceptor_storage`` explains them."""

from __future__ import annotations

import functools
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from enum import IntEnum
from itertools import starmap
from pathlib import Path
from typing import NamedTuple

import msgspec

from concoord_ray.disk.files import sync_directory
from concoord_ray.errors import StorageCorrupt, StorageFailed

_PAGE_BYTES = 4096
_SCHEMA = (
    "CREATE TABLE records (kind INTEGER NOT NULL, slot INTEGER NOT NULL, epoch INTEGER NOT NULL, "
    "checksum INTEGER NOT NULL, content BLOB NOT NULL, PRIMARY KEY (kind, slot, epoch)) WITHOUT ROWID"
)
#: Settings that are fixed when the file is made: name, value, and SQLite's answer when asked for it.
_FIXED_SETTINGS = (("page_size", _PAGE_BYTES, _PAGE_BYTES), ("auto_vacuum", "INCREMENTAL", 2))
#: Settings of every connection that writes, in the same form.
_SETTINGS = (
    ("locking_mode", "EXCLUSIVE", "exclusive"),
    ("journal_mode", "WAL", "wal"),
    ("synchronous", "FULL", 2),
    ("fullfsync", "ON", 1),
    ("checkpoint_fullfsync", "ON", 1),
    ("wal_autocheckpoint", 0, 0),
    ("journal_size_limit", 16 << 20, 16 << 20),
    ("secure_delete", "OFF", 0),
)
#: Makes SQLite open a file without writing to it or locking it.
_READ_ONLY = "mode=ro&vfs=unix-none"
#: SQLite's errors when the machine is at fault, not the data.
_MACHINE = ("disk I/O error", "database or disk is full", "database is locked", "unable to open database file")
#: The most rows that one statement writes. A single statement needs no explicit transaction, and waits for the GIL only
#: once.
_ROWS_AT_ONCE = 64
_COLUMNS = 5
#: A checkpoint is due when SQLite's write-ahead log has about this many pages. It delays one commit.
_CHECKPOINT_PAGES = 512
#: Rows per database page, for estimating the size of the write-ahead log. A page really has more if rows are small.
_ROWS_A_PAGE = 4
_SPARE_PAGES = 1024
_PAGES_GIVEN_BACK = 64


class Kind(IntEnum):
    """The kind of a row, numbered in the order in which an acceptor can replay rows.

    An epoch is joined before anything is accepted in it. Promises come last, because replaying an acceptance sets the
    promise to *its* ballot. The totals lie beside the newest accepted rows, so that a commit changes few pages.
    """

    IDENTITY = 0
    JOINED = 1
    TRUNCATED = 2
    ACCEPTED = 3
    TOTALS = 4
    PROMISED = 5
    METADATA = 6


class Key(NamedTuple):
    """The key of a row. Rows are sorted by slot before epoch, so that truncation deletes rows from one end."""

    kind: int
    slot: int = 0
    epoch: int = 0

    def __str__(self) -> str:
        name = Kind(self.kind).name.lower() if self.kind in tuple(Kind) else f"kind {self.kind}"
        return f"{name} (slot {self.slot}, epoch {self.epoch})"


class Row(msgspec.Struct, frozen=True, gc=False):
    """One row, as stored.

    ``content`` is the record as MessagePack, and ``checksum`` covers only ``content``. The key (``kind``, ``slot``,
    ``epoch``) can be derived from the record, so a row that was moved to another key is detected too.
    """

    kind: int
    slot: int
    epoch: int
    checksum: int
    content: bytes

    def key(self) -> tuple[int, int, int]:
        """Return the fields of the row's ``Key``."""
        return self.kind, self.slot, self.epoch


def log_of(path: Path) -> Path:
    """Return the path of SQLite's write-ahead log, which holds the newest commits."""
    return path.with_name(path.name + "-wal")


def corrupt(path: Path, reason: str) -> StorageCorrupt:
    """Return the error that names the file, what is wrong with it, and what to do."""
    return StorageCorrupt(
        f"{path}: {reason}. Nothing of it is served. Set its directory aside and start the acceptor as a new one: a "
        "view change lets it in, and the other acceptors have what was decided."
    )


@contextmanager
def explained(path: Path) -> Iterator[None]:
    """Turn SQLite's errors into ``StorageFailed`` if the machine is at fault, else into ``StorageCorrupt``."""
    try:
        yield
    except (sqlite3.Error, UnicodeError) as error:  # Some of SQLite's messages quote bytes that are no text.
        if isinstance(error, sqlite3.OperationalError) and str(error).startswith(_MACHINE):
            raise StorageFailed(f"{path}: {error}. Fix the disk or its permissions, then start again.") from error
        raise corrupt(path, f"SQLite cannot read it: {error}") from error


def remove(path: Path) -> None:
    """Remove a database that never held anything."""
    for suffix in ("", "-wal", "-shm", "-journal"):
        path.with_name(path.name + suffix).unlink(missing_ok=True)


def sound_rows(path: Path) -> Iterator[Row]:
    """Run SQLite's integrity check on the database, and then yield every row in the order of keys.

    It changes nothing and takes no SQLite lock, so that broken data stay as they were found, and an acceptor that is
    just starting can open the database.

    Raises ``StorageCorrupt`` if the file is damaged, or is not a database of this version.
    """
    size_bytes = path.stat().st_size if path.exists() else 0
    if size_bytes < _PAGE_BYTES:  # SQLite would create a new one, and drop the log.
        raise corrupt(path, f"it is gone, or cut to {size_bytes} bytes, though commits were acknowledged")
    with explained(path):
        connection = sqlite3.connect(f"{path.absolute().as_uri()}?{_READ_ONLY}", uri=True, isolation_level=None)
        try:
            connection.execute("PRAGMA locking_mode=EXCLUSIVE")  # Keeps the index of the log in memory.
            _check(path, connection)
            yield from _rows(connection)
        except sqlite3.OperationalError as error:
            if size_bytes % _PAGE_BYTES and str(error) == "disk I/O error":  # So newer SQLites call a short read.
                raise corrupt(path, f"it is cut to {size_bytes} bytes, in the middle of a page") from error
            raise
        finally:
            connection.close()


class Database:
    """The rows of one acceptor in SQLite, for reading and writing, by one thread at a time.

    A commit that has returned is on disk:

    - SQLite runs with a write-ahead log and one fsync a commit. Every setting is read back, because SQLite silently
      ignores what it cannot do.
    - **This class runs the checkpoints itself**, and their first error is final. SQLite's own checkpoints swallow
      errors and try again, but the next fsync may succeed without the data (Rule P2).
    - Opening moves the whole write-ahead log into the database before anything is served, because what an earlier
      process wrote may be only in the kernel's cache.
    """

    def __init__(self, path: Path) -> None:
        """Open the database, or create it with no rows."""
        self._path = path
        self._log_pages = 0
        is_new = not path.exists()
        self._connection = sqlite3.connect(
            str(path), isolation_level=None, check_same_thread=False, cached_statements=2 * _ROWS_AT_ONCE
        )
        try:
            if is_new:
                path.chmod(0o600)  # It will have the ensemble's secret. SQLite gives its log the same mode.
            with explained(path):
                self._set((*_FIXED_SETTINGS, *_SETTINGS) if is_new else _SETTINGS)
                if is_new:
                    self._connection.execute(_SCHEMA)
                self._checkpoint("TRUNCATE")
            sync_directory(path.parent)  # The log's name must be durable as well.
        except BaseException:
            self._connection.close()
            raise

    def _set(self, settings: Sequence[tuple[str, str | int, str | int]]) -> None:
        for name, value, expected in settings:
            self._connection.execute(f"PRAGMA {name}={value}").fetchall()
            taken = _ask(self._connection, name)
            if taken != expected:
                raise StorageFailed(
                    f"{self._path}: SQLite {sqlite3.sqlite_version} answers {taken!r} to {name}={value}, not "
                    f"{expected!r}. Use a local file system, or another SQLite."
                )

    def rows(self) -> Iterator[Row]:
        """Return every row, in the order of keys."""
        with explained(self._path):
            yield from _rows(self._connection)

    def checksum_of(self, key: tuple[int, int, int]) -> int | None:
        """Return the checksum of a row, None if there is no such row."""
        query = "SELECT checksum FROM records WHERE kind=? AND slot=? AND epoch=?"
        found: tuple[int] | None = self._connection.execute(query, key).fetchone()
        return None if found is None else found[0]

    def write(self, rows: Sequence[Row]) -> None:
        """Insert or replace rows, all or none; durable on return unless inside of ``with transaction()``."""
        columns: list[int | bytes] = []
        size_bytes = 0
        for row in rows:
            columns += row.kind, row.slot, row.epoch, row.checksum, row.content
            size_bytes += len(row.content)
        self._log_pages += 2 + len(rows) // _ROWS_A_PAGE + size_bytes // _PAGE_BYTES
        if 0 < len(rows) <= _ROWS_AT_ONCE:
            self._connection.execute(_upsert_statement(len(rows)), columns)
            return
        with self.transaction():
            for first in range(0, len(columns), _COLUMNS * _ROWS_AT_ONCE):
                some = columns[first : first + _COLUMNS * _ROWS_AT_ONCE]
                self._connection.execute(_upsert_statement(len(some) // _COLUMNS), some)

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Run the block as one transaction, which is durable when the block ends. Nested blocks join the outer one."""
        if self._connection.in_transaction:
            yield
            return
        self._connection.execute("BEGIN IMMEDIATE")
        yield  # After an error the storage can only be closed, which rolls back.
        self._connection.execute("COMMIT")

    def oldest(self, kind: Kind, below: tuple[int, int], limit: int) -> list[tuple[int, int, int, int]]:
        """Return the first ``limit`` rows of a kind whose (slot, epoch) is less than ``below``.

        Each row is returned as (slot, epoch, checksum, size in bytes).
        """
        query = (
            "SELECT slot, epoch, checksum, length(content) FROM records "
            "WHERE kind=? AND (slot, epoch) < (?, ?) ORDER BY slot, epoch LIMIT ?"
        )
        return self._connection.execute(query, (kind, *below, limit)).fetchall()

    def delete(self, kind: Kind, through: tuple[int, int], rows: int) -> None:
        """Delete the rows of a kind whose (slot, epoch) is at most ``through``; ``rows`` is how many there are."""
        self._log_pages += rows // _ROWS_A_PAGE
        self._connection.execute("DELETE FROM records WHERE kind=? AND (slot, epoch) <= (?, ?)", (kind, *through))

    def give_back(self) -> bool:
        """Shrink the file a little if most of its pages are unused. Return whether to call this again later."""
        unused, pages = (int(_ask(self._connection, name)) for name in ("freelist_count", "page_count"))
        if unused < _SPARE_PAGES or 2 * unused < pages:
            return False
        self._log_pages += _PAGES_GIVEN_BACK
        # One by one: the statement gives no rows, so execute() would stop after the first page.
        for _ in range(_PAGES_GIVEN_BACK):
            self._connection.execute("PRAGMA incremental_vacuum(1)")
        return True

    def checkpoint_if_due(self) -> bool:
        """Run a checkpoint if the write-ahead log has become long. Return whether a checkpoint ran."""
        if self._log_pages < _CHECKPOINT_PAGES:
            return False
        self._checkpoint("PASSIVE")
        return True

    def _checkpoint(self, mode: str) -> None:
        is_busy, pages, moved = self._connection.execute(f"PRAGMA wal_checkpoint({mode})").fetchone()
        if is_busy or pages != moved:
            raise StorageFailed(f"{self._path}: only {moved} of {pages} pages of the log reached the database.")
        self._log_pages = 0

    def close(self) -> None:
        """Close the database. What was committed is durable with or without this."""
        self._connection.close()


def _check(path: Path, connection: sqlite3.Connection) -> None:
    finding = _ask(connection, "quick_check(1)")
    if finding != "ok":
        raise corrupt(path, f"SQLite finds it malformed: {' '.join(str(finding).split())}")
    for name, _, expected in _FIXED_SETTINGS:
        if _ask(connection, name) != expected:
            raise corrupt(path, f"its {name} is {_ask(connection, name)!r}, not {expected!r}")
    schema = connection.execute("SELECT type, name, sql FROM sqlite_master").fetchall()
    if schema != [("table", "records", _SCHEMA)]:
        raise corrupt(path, f"its tables are not those of this version: {schema!r:.300}")


def _rows(connection: sqlite3.Connection) -> Iterator[Row]:
    query = "SELECT kind, slot, epoch, checksum, content FROM records ORDER BY kind, slot, epoch"
    return starmap(Row, connection.execute(query))


def _ask(connection: sqlite3.Connection, name: str) -> str | int:
    value: str | int = connection.execute(f"PRAGMA {name}").fetchone()[0]
    return value


@functools.cache
def _upsert_statement(rows: int) -> str:
    return "INSERT OR REPLACE INTO records VALUES " + ", ".join(["(?, ?, ?, ?, ?)"] * rows)
