"""Faults of the storage under test: damaged files, and statements and syncs that fail.

**Damage.** A disk writes sectors, each as a whole, in any order until the next sync. So of two states with no sync in
between, a power failure may leave any mixture of sectors; and in a sector that was being written, anything. One kind of
damage is left out, since nothing inside of a directory could show it: that **all** of it is as it was some time ago. An
old watermark is therefore put back by itself or not at all, since with an older database or a shorter log it says that
they are as they should be; and every old copy is of the present life of the data, except in ``from_another_life``.

**Errors.** Every statement of a database that is opened by ``opening_with`` passes through here, so that it can fail,
or be done and fail all the same, as a sync does whose data may or may not be on the medium.
"""

from __future__ import annotations

import errno
import os
import random
import re
import resource
import shutil
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from concoord_ray.disk import acceptor_storage, sqlite_table
from concoord_ray.disk.acceptor_storage import FILE_NAME, DurableStorage
from concoord_ray.disk.acceptor_storage import WATERMARK_FILE as WATERMARK
from concoord_ray.disk.files import LOCK_NAME
from concoord_ray.disk.sqlite_table import log_of

_connect = sqlite3.connect
_fsync = os.fsync
#: More statements than opening a storage takes.
OPENING_STEPS = 80
#: A commit adds about so many bytes to the log.
_ADDED_BYTES = 5 * 4120

LOG = log_of(Path(FILE_NAME)).name
#: The content of every file, by name.
Image = dict[str, bytes]

#: Page sizes of the databases: with small pages, little data has as much structure as much data in large ones.
PAGES_BYTES = (512, 4096)

_SECTOR_BYTES = 512
_DATABASE_HEADER_BYTES = 100
#: SQLite syncs the header of a log that begins anew before it writes anything behind it.
_LOG_HEADER_BYTES = 32


def read_image(directory: Path) -> Image:
    """Return the contents of a directory; empty if there is none."""
    return {file.name: file.read_bytes() for file in sorted(directory.iterdir())} if directory.exists() else {}


def write_image(directory: Path, image: Image) -> None:
    """Replace the contents of a directory."""
    shutil.rmtree(directory, ignore_errors=True)
    if image:
        directory.mkdir(parents=True)
    for name, content in image.items():
        (directory / name).write_bytes(content)


def torn_log(before: bytes, after: bytes, rng: random.Random) -> bytes:
    """Return a log after a power failure during the write that turns ``before`` into ``after``."""
    both = enumerate(zip(before, after, strict=False))
    first = next((at for at, (old, new) in both if old != new), min(len(before), len(after)))
    if first < _LOG_HEADER_BYTES:
        first, before = _LOG_HEADER_BYTES, after[:_LOG_HEADER_BYTES] + before[_LOG_HEADER_BYTES:]
    if before == after:
        return after
    end = rng.randint(first, len(after))
    how = rng.choice(("cut", "mixed", "flipped", "zeroed"))
    if how == "cut":
        return after[:end] + before[end:]
    if how == "mixed":
        return mixed(before, after, rng)
    if how == "flipped":
        return flipped(after, rng, first)
    return after[:end] + bytes(len(after) - end)


def mixed(before: bytes, after: bytes, rng: random.Random) -> bytes:
    """Mix the sectors of two versions of a file."""
    size = rng.choice((len(before), len(after)))
    share = rng.choice((0.1, 0.5, 0.9))
    before, after = before.ljust(size, b"\0"), after.ljust(size, b"\0")
    sectors = range(0, size, _SECTOR_BYTES)
    return b"".join((after if rng.random() < share else before)[at : at + _SECTOR_BYTES] for at in sectors)[:size]


def flipped(content: bytes, rng: random.Random, first: int = 0) -> bytes:
    """Flip a few bits, from byte ``first`` on."""
    spoilt = bytearray(content)
    for _ in range(rng.choice((1, 1, 1, 2, 8))):
        spoilt[first + int(rng.random() * (len(content) - first))] ^= 1 << rng.randrange(8)
    return bytes(spoilt)


def damaged(image: Image, old: Sequence[Image], rng: random.Random) -> tuple[Image, str]:
    """Damage a directory. Return its contents, and a description of the damage."""
    image, stories = dict(image), []
    if old and rng.random() < 0.03:
        image[WATERMARK] = rng.choice(old)[WATERMARK]
        return image, "an old watermark"
    for _ in range(rng.choice((1, 1, 1, 2, 3))):
        # The lock file's content has no effect. Its size depends on the process id, and must not change the trace.
        name = rng.choice([each for each in image if each in (FILE_NAME, LOG)] * 3 + [WATERMARK, LOCK_NAME])
        how = rng.choice(_WAYS)
        content = how(image.get(name, b""), name, old, rng)
        if content is None:
            image.pop(name, None)
        else:
            image[name] = content
        stories.append(f"{name} {how.__name__.strip('_')}")
        if not image:
            break
    return image, ", ".join(stories)


def from_another_life(image: Image, past: Image) -> Image:
    """Return a directory whose database and log were replaced by copies from an earlier life of the data."""
    kept = {name: content for name, content in image.items() if name not in (FILE_NAME, LOG)}
    return {**kept, **{name: past[name] for name in (FILE_NAME, LOG) if name in past}}


def _flipped(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    return flipped(content, rng) if content else b"\0"


def _header_flipped(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    return flipped(content[:_DATABASE_HEADER_BYTES], rng) + content[_DATABASE_HEADER_BYTES:] if content else b"\0"


def _cut(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    return content[: int(rng.random() * len(content))]


def _gone(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> None:
    return None


def _grown(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    return content + rng.randbytes(rng.choice((1, 100, *PAGES_BYTES, 10_000)))


def _page_zeroed(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    page = _some_page(content, rng)
    return content[: page.start] + bytes(len(content[page])) + content[page.stop :]


def _write_lost(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    """Undo the change of one page, if any has changed. In a log, these pages do not match the frames."""
    size, before = rng.choice(PAGES_BYTES), _before(content, name, old, rng)
    pages = [slice(at, at + size) for at in range(0, min(len(before), len(content)), size)]
    changed = [page for page in pages if before[page] != content[page]]
    if not changed:
        return content
    page = rng.choice(changed)
    return content[: page.start] + before[page] + content[page.stop :]


def _value_flipped(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    """Change an accepted value, and nothing around it."""
    places = [match.start() for match in re.finditer(rb"replica\d#", content)]
    if not places:
        return content
    at = rng.choice(places)
    return content[:at] + flipped(content[at : at + 20], rng) + content[at + 20 :]


def _free_pages_flipped(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    """Damage a database's list of free pages, which is not read before the next write."""
    if name != FILE_NAME or len(content) < _DATABASE_HEADER_BYTES:
        return content
    page_bytes, page = int.from_bytes(content[16:18], "big"), int.from_bytes(content[32:36], "big")
    at = (page - 1) * page_bytes
    part = (
        slice(at, at + 16) if 0 < at < len(content) - 16 else slice(32, 40)
    )  # Without free pages: the header's field for them.
    return content[: part.start] + flipped(content[part], rng) + content[part.stop :]


def _some_page(content: bytes, rng: random.Random) -> slice:
    size = rng.choice(PAGES_BYTES)
    at = int(rng.random() * len(content)) // size * size
    return slice(at, at + size)


def _old(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    return _before(content, name, old, rng)


def _before(content: bytes, name: str, old: Sequence[Image], rng: random.Random) -> bytes:
    """Return an earlier, different version of the file, if one is known."""
    others = [image[name] for image in old if name != WATERMARK and image.get(name, content) != content]
    return rng.choice(others) if others else content


_WAYS: tuple[Callable[[bytes, str, Sequence[Image], random.Random], bytes | None], ...] = (
    _flipped, _header_flipped, _value_flipped, _free_pages_flipped, _cut, _gone, _grown, _page_zeroed, _write_lost,
    _write_lost, _old,
)  # fmt: skip


class StorageFault:
    """No fault; the base class of all faults."""

    #: Whether the fault has struck.
    struck = False

    def before(self, statement: str) -> None:
        """Called before each statement, and before each sync of the package's own files."""

    def after(self, statement: str, is_committed: bool) -> None:
        """Called after each successful statement. ``is_committed`` says whether it committed writes."""


class ProcessDeath(StorageFault):
    """The process dies before a step, and leaves the files in ``image``."""

    def __init__(self, directory: Path, step: int) -> None:
        self._directory = directory
        self._steps_left = step
        self.image: Image | None = None

    def before(self, statement: str) -> None:
        self._steps_left -= 1
        if self._steps_left == 0:
            self.image = read_image(self._directory)


class FailingStatement(StorageFault):
    """A step fails without any effect."""

    def __init__(self, step: int, reason: str, statement: str = "") -> None:
        self._steps_left = step
        self._reason = reason
        self._statement = statement

    def before(self, statement: str) -> None:
        if statement.startswith(self._statement):
            self._steps_left -= 1
            if self._steps_left == 0:
                self.struck = True
                raise sqlite3.OperationalError(self._reason)


class FailedSync(StorageFault):
    """A commit is written, but its sync fails. The next sync has nothing to write, and succeeds."""

    def after(self, statement: str, is_committed: bool) -> None:
        if is_committed and not self.struck:
            self.struck = True
            raise sqlite3.OperationalError("disk I/O error")


class Recorder(StorageFault):
    """No fault: keeps a copy of the files after every commit."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.images = [read_image(directory)]

    def after(self, statement: str, is_committed: bool) -> None:
        if is_committed:
            self.images.append(read_image(self._directory))


class _Connection(sqlite3.Connection):
    fault = StorageFault()

    def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
        self.fault.before(sql)
        cursor = super().execute(sql, parameters)
        writes = sql.startswith(("INSERT", "COMMIT"))
        self.fault.after(sql, writes and not self.in_transaction)
        return cursor


class Scale(NamedTuple):
    """Sizes of a storage's units: with small ones, a short run covers as much as a long one."""

    page_bytes: int
    #: Least number of dropped rows that a commit frees.
    purged_rows: int

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Apply the sizes to all storage within the block."""
        form = (("page_size", self.page_bytes, self.page_bytes), *sqlite_table._FIXED_SETTINGS[1:])
        with (
            patch.multiple(sqlite_table, _PAGE_BYTES=self.page_bytes, _FIXED_SETTINGS=form),
            patch.object(acceptor_storage, "_PURGED_ROWS", self.purged_rows),
        ):
            yield


@contextmanager
def opening_with(fault: StorageFault) -> Iterator[None]:
    """Apply a fault to every storage that is opened within the block."""

    def connect(*arguments: Any, **more: Any) -> sqlite3.Connection:
        connection: _Connection = _connect(*arguments, factory=_Connection, **more)
        connection.fault = fault
        return connection

    def fsync(descriptor: int) -> None:
        try:
            fault.before("fsync")
        except sqlite3.OperationalError as error:
            raise OSError(errno.EIO, os.strerror(errno.EIO)) from error
        _fsync(descriptor)

    with patch.object(sqlite3, "connect", connect), patch.object(os, "fsync", fsync):
        yield


@contextmanager
def recording_commits(storage: DurableStorage, directory: Path) -> Iterator[Recorder]:
    """Record the files after each commit of an open storage."""
    connection = storage._database._connection
    assert isinstance(connection, _Connection)
    recorder = connection.fault = Recorder(directory)
    try:
        yield recorder
    finally:
        connection.fault = StorageFault()


class CommitFailure(Enum):
    """The causes of a failed commit. The values are in the trace."""

    FULL = "the disk is full"
    #: By the kernel's own limit, in the middle of a write.
    TOO_LARGE = "the file may not grow"
    SYNC = "the sync fails"
    CHECKPOINT = "the log cannot be moved into the database"


@contextmanager
def appending_with(
    storage: DurableStorage, failure: CommitFailure, directory: Path, rng: random.Random
) -> Iterator[StorageFault]:
    """Apply a fault to the appends of an open storage. It does not strike every time."""
    rows = storage._database
    connection = rows._connection
    assert isinstance(connection, _Connection)
    fault = StorageFault()
    rows._log_pages = -1_000_000  # No checkpoint, unless the checkpoint is what fails.
    if failure is CommitFailure.FULL:
        fault = FailingStatement(
            rng.choice((1, 1, 2, 3, 4, 6)), rng.choice(("database or disk is full", "disk I/O error"))
        )
    elif failure is CommitFailure.SYNC:
        fault = FailedSync()
    elif failure is CommitFailure.CHECKPOINT:
        rows._log_pages = 1_000_000
        fault = FailingStatement(1, "disk I/O error", "PRAGMA wal_checkpoint")
    connection.fault = fault
    limit_bytes = (directory / LOG).stat().st_size + rng.randrange(_ADDED_BYTES)
    try:
        if failure is CommitFailure.TOO_LARGE:
            with _files_of_at_most(limit_bytes):
                yield fault
        else:
            yield fault
    finally:
        connection.fault = StorageFault()


@contextmanager
def _files_of_at_most(size_bytes: int) -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
