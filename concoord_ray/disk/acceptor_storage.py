"""An acceptor's durable storage, from which it restarts with its votes and in the same incarnation.

Invariants:

- records are on disk when ``append`` returns, and either come back from ``load`` or are reported as lost;
- the records of one ``append`` are stored all or none;
- **damaged data are never used**: they raise ``StorageCorrupt``. A row's checksum detects a changed row. The ``Totals``
  that every commit writes detect a lost or outdated row. The ``Watermark`` file detects lost recent commits, and a
  database of another incarnation;
- after the first error nothing is written any more (Rule P2).

Instead of a log of records there is one row per slot and epoch, so that the newest acceptance replaces the one before,
and truncation deletes rows. An acceptance with a ballot above the promised one also writes a ``Promised`` row, because
the acceptance's own row may be truncated while the promise still holds.

Once a ``Truncated`` record is committed, the rows that it covers are ignored. They are deleted gradually, so that no
commit waits for a large deletion: each commit deletes a little more than twice as much as it adds.
"""

from __future__ import annotations

import os
import re
import shutil
import struct
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple, Union

import msgspec

from concoord_ray.disk.files import (
    FILE_FORMAT,
    MAGIC,
    DirectoryLock,
    OtherFormat,
    check_format,
    is_locked,
    machine_faults,
    make_directory,
    replace_file,
    sync,
    sync_directory,
)
from concoord_ray.disk.sqlite_table import Database, Key, Kind, Row, corrupt, explained, log_of, remove, sound_rows
from concoord_ray.errors import StorageCorrupt, StorageError, StorageFailed
from concoord_ray.paxos.messages import (
    BOTTOM,
    Accepted,
    Ballot,
    Joined,
    Promised,
    Record,
    Role,
    Truncated,
    View,
    following_view,
)
from concoord_ray.protocol.older_logs import OlderLog

_NEVER_TRUNCATED = Truncated(0, 0)
_PURGED_ROWS = 256
_PURGED_BYTES = 1 << 20
#: How many of the directories that ``set_aside`` has renamed are kept. Older ones are deleted.
_KEPT_ASIDE = 8

WATERMARK_FILE = "watermark"
#: The beginning of a watermark: magic, the format of the whole directory, and the number of the last commit.
_MARK = struct.Struct(">8sHQ")
_CHECKSUM_BYTES = 8
_64_BITS = (1 << 64) - 1
_EMPTY_HASH = blake2b(digest_size=_CHECKSUM_BYTES)
_SIGNED = struct.Struct(">q")

FILE_NAME = "acceptor.sqlite"


@dataclass(slots=True)
class _Account:
    """A running summary of the database's rows, kept in memory so that they need not be read again."""

    identity: DataIdentity | None = None
    stored: Totals | None = None
    commit: int = 0
    metadata: EnsembleMetadata | None = None
    #: The last epoch that the acceptor has joined, -1 if none.
    epoch: int = -1
    rows: int = 0
    checksums: int = 0
    highest_slot: int = -1
    promised: dict[int, Ballot] = field(default_factory=dict)
    truncated: Truncated = _NEVER_TRUNCATED

    def see(self, content: Content) -> None:
        """Update the summary with ``content``, the decoded record of a row. ``add`` counts the row itself."""
        if isinstance(content, Accepted):
            return
        if isinstance(content, Promised):
            self.promised[content.epoch] = content.ballot
        elif isinstance(content, Truncated):
            self.truncated = content
        elif isinstance(content, Joined):
            self.epoch = max(self.epoch, content.view.epoch)
        elif isinstance(content, DataIdentity):
            self.identity = content
        elif isinstance(content, EnsembleMetadata):
            self.metadata = content
        elif isinstance(content, Totals):
            self.stored, self.commit = content, content.commit

    def add(self, row: Row) -> None:
        """Add a row to the count of rows and to the sum of checksums."""
        if row.kind == _ACCEPTED and row.slot > self.highest_slot:
            self.highest_slot = row.slot
        self.rows += 1
        self.checksums = (self.checksums + row.checksum) & _64_BITS

    def subtract(self, checksum: int) -> None:
        """Remove a row from the count of rows and from the sum of checksums."""
        self.rows -= 1
        self.checksums = (self.checksums - checksum) & _64_BITS

    def totals(self) -> Totals:
        """Return the totals to write with the next commit."""
        return Totals(self.commit, self.rows, self.checksums)

    def is_dropped(self, kind: int, slot: int, epoch: int) -> bool:
        """Return whether the row with this key is truncated."""
        if kind == _ACCEPTED and slot < self.truncated.below:
            return True
        return epoch < self.truncated.first_epoch and kind in (Kind.JOINED, Kind.ACCEPTED, Kind.PROMISED)


class DurableStorage:
    """One acceptor's records in one directory. One thread at a time may append.

    The database stores the acceptor's ``incarnation``, so a restarted acceptor that opens it is the same member.
    """

    def __init__(self, directory: Path, *, ensemble: str, role: Role, index: int, incarnation: int) -> None:
        """Open a member's database. If the directory has none, create it with the given new ``incarnation``.

        Raises ``StorageBusy`` if another process has locked the directory, ``StorageError`` if some of the data are
        another member's, and ``StorageFailed`` if the machine is at fault. Raises ``StorageCorrupt`` if the data are
        damaged or belong to two incarnations; the caller can then call ``set_aside`` and start without them.
        """
        asked = DataIdentity(ensemble, role, index, incarnation)
        self._path = path = directory / FILE_NAME
        with machine_faults(directory), ExitStack() as opened:
            make_directory(directory)
            self._lock = DirectoryLock(directory)
            opened.callback(self._lock.release)
            mark = _served_mark(path) or _create(path, asked)
            if mark.format != FILE_FORMAT:
                raise OtherFormat(f"{directory} has the votes of an earlier release, which only that one may open.")
            self._account = account = _verified(path)
            _refuse_strangers(directory, asked, account.identity, mark.identity)
            _check_mark(path, account.identity, account.commit, mark)
            self._database = opened.enter_context(closing(Database(path)))
            self._watermark = opened.enter_context(closing(Watermark(directory, mark.identity)))
            account.commit += 1
            with explained(path):  # Find out now whether the data can be written.
                self._database.write([to_row(account.totals())])
            self._watermark.raise_to(account.commit)
            self._watermark.sync()
            self._opened = opened.pop_all()
        self.incarnation = mark.identity.incarnation
        self._identity = mark.identity
        self._failure: Exception | None = None
        self._is_closed = False
        #: Whether a checkpoint has just run, so that the next commit begins a new write-ahead log.
        self._is_log_new = False
        #: Whether further commits would delete rows, or shrink the file. An earlier process may have left some.
        self.is_purging = True

    @property
    def directory(self) -> Path:
        """The directory of the data."""
        return self._path.parent

    @property
    def reach(self) -> int:
        """The last epoch that the acceptor has joined, -1 if it never took part."""
        return self._account.epoch

    @property
    def metadata(self) -> EnsembleMetadata | None:
        """The record by which a restart from disk finds the ensemble; None until it is written."""
        return self._account.metadata

    @property
    def is_intact(self) -> bool:
        """Whether all files are still at their paths. Writing to removed files succeeds, but saves nothing."""
        paths = (self._path, log_of(self._path), self.directory / WATERMARK_FILE)
        return self._is_closed or (self._lock.is_in_place() and all(map(os.path.exists, paths)))

    def write_copy(self) -> Path:
        """After files were removed, write all records into a new directory beside this one, and return its path.

        Raises ``StorageError`` on failure, and this storage then works as before. It also raises if the directory was
        moved and not deleted: there would be two copies, and the older one would lack later promises (Rule P2).
        """
        directory, metadata = self.directory, self._account.metadata
        if not self._lock.is_in_place() and (not self._lock.is_removed() or is_locked(directory)):
            raise StorageError(f"{directory} was moved, or other files have taken its place")
        copy = directory.with_name(f"{directory.name}.copy")
        shutil.rmtree(copy, ignore_errors=True)
        with closing(type(self)(copy, **msgspec.structs.asdict(self._identity))) as storage:
            # A restart takes the copy with the most commits for the newest. Counting from 0 again would let a stale
            # copy of the directory win, and the acceptor would forget promises.
            storage._account.commit = self._account.commit
            storage.append([*([] if metadata is None else [metadata]), *self.load()])
        return copy

    def replaced_by(self, copy: Path) -> DurableStorage:
        """Close this storage, put the result of ``write_copy`` in its place, and open that. Raises ``StorageError``.

        The copy gets the directory's name only when it is complete. If the process dies before that, the next process
        starts as a new acceptor.
        """
        self.close()
        with machine_faults(self.directory):
            if self.directory.exists():
                set_aside(self.directory, "incomplete")
            copy.rename(self.directory)
            sync_directory(self.directory.parent)
        return type(self)(self.directory, **msgspec.structs.asdict(self._identity))

    def load(self) -> list[Record]:
        """Return the records, in an order in which an acceptor can replay them. Raises ``StorageCorrupt``."""
        contents = (
            _content(self._path, row) for row in self._database.rows() if not self._account.is_dropped(*row.key())
        )
        return [content for content in contents if not isinstance(content, (DataIdentity, EnsembleMetadata, Totals))]

    def append(self, records: Sequence[Stored]) -> None:
        """Write ``records``, all or none. They are durable when this returns.

        If the disk fails, this and every later call raises ``StorageFailed``. It is then unknown whether the records
        are there, so the acceptor must stop. What was appended before is safe.
        """
        if self._failure is not None:
            raise StorageFailed(f"{self._path}: writing has failed before: {self._failure}. Restart the acceptor.")
        try:
            if records:
                self._append(records)
        except Exception as error:
            self._failure = error
            code = getattr(error, "sqlite_errorname", None) or type(error).__name__
            raise StorageFailed(
                f"{self._path}: commit {self._account.commit} failed: {error} ({code}). Nothing is written any more. "
                f"Make room on the disk or fix it, then restart the acceptor: it has all that it ever acknowledged."
            ) from error

    def _append(self, records: Sequence[Stored]) -> None:
        account = self._account
        account.commit += 1
        staged: dict[tuple[int, ...], Row] = {}
        for record in records:
            self._stage(record, staged)
        rows = list(staged.values())
        if self.is_purging:
            with self._database.transaction():
                self._count(rows)
                self._database.write(rows)
                self._purge(_PURGED_ROWS + 2 * len(rows), _PURGED_BYTES + 2 * sum(len(row.content) for row in rows))
                self._database.write([to_row(account.totals())])
        else:
            self._count(rows)
            self._database.write([*rows, to_row(account.totals())])
        self._watermark.raise_to(account.commit)
        if self._is_log_new:  # From now on the database file is out of date without its write-ahead log.
            self._watermark.sync()
        self._is_log_new = self._database.checkpoint_if_due()

    def _stage(self, record: Stored, staged: dict[tuple[int, ...], Row]) -> None:
        """Convert a record to rows, and add them to ``staged``. A row replaces a staged row with the same key."""
        account = self._account
        if isinstance(record, Accepted) and record.pvalue.ballot > account.promised.get(record.epoch, BOTTOM):
            self._stage(Promised(record.epoch, record.pvalue.ballot), staged)
        elif type(record) is Truncated:
            past = account.truncated
            record = Truncated(max(record.below, past.below), max(record.first_epoch, past.first_epoch))
            self.is_purging = True
        row = to_row(record)
        if not account.is_dropped(row.kind, row.slot, row.epoch):
            staged[row.key()] = row
            account.see(record)

    def _count(self, rows: Sequence[Row]) -> None:
        """Add rows that are about to be written to the totals, and subtract the rows that they replace."""
        account = self._account
        for row in rows:
            if row.kind != _ACCEPTED or row.slot <= account.highest_slot:  # A higher slot has no old row.
                replaced = self._database.checksum_of(row.key())
                if replaced is not None:
                    account.subtract(replaced)
            account.add(row)

    def _purge(self, rows_left: int, bytes_left: int) -> None:
        """Delete some of the truncated rows, the oldest first.

        Stops after ``rows_left`` rows or ``bytes_left`` bytes. An acceptance is deleted only once its slot is
        truncated, even if its epoch was dropped earlier.
        """
        truncated = self._account.truncated
        past_epochs = (0, truncated.first_epoch)
        limits = {Kind.ACCEPTED: (truncated.below, 0), Kind.PROMISED: past_epochs, Kind.JOINED: past_epochs}
        for kind, below in limits.items():
            through, count = (0, 0), 0
            for slot, epoch, checksum, size_bytes in self._database.oldest(kind, below, rows_left):
                through = (slot, epoch)
                count += 1
                bytes_left -= size_bytes
                self._account.subtract(checksum)
                if bytes_left <= 0:
                    break
            if count:
                self._database.delete(kind, through, count)
                rows_left -= count
            if rows_left <= 0 or bytes_left <= 0:
                return
        self.is_purging = self._database.give_back()

    def close(self) -> None:
        """Close the database, and unlock the directory. Appended records are durable even without this call."""
        if not self._is_closed:
            self._is_closed = True
            with machine_faults(self._path), self._opened:
                self._watermark.sync()


class Proposal(NamedTuple):
    """A possible next view: the acceptor has accepted a stop-sign with ``view`` in ``ballot``."""

    ballot: Ballot
    view: View


class Votes(msgspec.Struct, frozen=True):
    """The summary of an acceptor's data from which a restart is planned."""

    incarnation: int
    #: The number of commits. If there are two copies of the data, the one with fewer commits is out of date.
    commit: int
    metadata: EnsembleMetadata | None
    #: The views that the acceptor has joined. Empty if no view ever included it.
    joined: tuple[View, ...]
    proposed: tuple[Proposal, ...]
    #: The acceptor has dropped what it accepted for slots below this one.
    dropped_below: int
    #: The acceptor has never accepted a value for this slot, or for a later one.
    next_slot: int = 0
    #: The format of the data, which says which release has last opened them. 0 if a node with 0.4.0 has read them.
    format: int = 0
    #: If that was an earlier release: ``OlderLog.needed_below`` of its votes.
    needed_below: int = 0

    @property
    def epoch(self) -> int:
        """The last epoch that the acceptor has joined, -1 if none."""
        return max((view.epoch for view in self.joined), default=-1)


def read_votes(directory: Path) -> Votes | None:
    """Read a summary of the acceptor's database in a directory. Returns None if nothing was ever stored there.

    Changes nothing and takes no lock. Damaged data raise the same errors as in ``DurableStorage``. These errors
    may also be raised if an acceptor is writing at the same time.
    """
    path = directory / FILE_NAME
    joined: list[View] = []
    proposed: list[tuple[Accepted, View]] = []
    older_log = OlderLog()
    with machine_faults(directory):
        mark = _served_mark(path)
    if mark is None:
        return None
    is_older = mark.format != FILE_FORMAT

    def see(content: Content) -> None:
        if isinstance(content, Joined):
            joined.append(content.view)
        elif isinstance(content, Accepted) and (view := following_view(content.pvalue.value)) is not None:
            proposed.append((content, view))
        elif isinstance(content, Accepted) and is_older:
            older_log.add(content.pvalue.slot, content.pvalue.value)

    with machine_faults(directory):
        account = _verified(path, see)
    _check_mark(path, account.identity, account.commit, mark)
    return Votes(
        mark.identity.incarnation,
        account.commit,
        account.metadata,
        tuple(view for view in joined if not account.is_dropped(Kind.JOINED, 0, view.epoch)),
        tuple(
            Proposal(record.pvalue.ballot, view)
            for record, view in proposed
            if not account.is_dropped(Kind.ACCEPTED, record.pvalue.slot, record.epoch)
        ),
        account.truncated.below,
        max(account.highest_slot + 1, account.truncated.below),
        format=mark.format,
        needed_below=older_log.needed_below,
    )


def set_aside(directory: Path, why: str = "corrupt") -> Path:
    """Rename a directory whose data must not be used any more, and return its new path.

    Only the last few renamed directories are kept, so that repeated damage does not fill the disk. Raises
    ``StorageError`` if a process has locked the directory, ``StorageFailed`` if the directory cannot be renamed.
    """
    prefix = f"{directory.name}.{why}-"
    with machine_faults(directory):
        lock = DirectoryLock(directory)
        try:
            names = (path.name.removeprefix(prefix) for path in directory.parent.glob(f"{prefix}*"))
            numbers = sorted(int(name) for name in names if name.isdecimal())
            aside = directory.with_name(f"{prefix}{max(numbers, default=0) + 1}")
            directory.rename(aside)
            sync_directory(directory.parent)
            for number in numbers[: 1 - _KEPT_ASIDE]:
                shutil.rmtree(directory.with_name(f"{prefix}{number}"), ignore_errors=True)
        finally:
            lock.release()
    return aside


def retire_data(root: Path, role: Role, indices: Collection[int]) -> None:
    """Rename the data directories of members that have left, as ``set_aside`` does. Skip locked directories.

    ``role`` and ``indices`` select the members, and ``root`` contains their directories.

    Every move of a member leaves such a directory, so only the last few are kept. Raises ``StorageError``.
    """
    with machine_faults(root):
        for directory in sorted(root.glob(f"{role}-*")):
            found = re.fullmatch(rf"{role}-(\d+)(\.\d+)?", directory.name)
            if found is not None and int(found[1]) in indices and not is_locked(directory):
                set_aside(directory, "retired")
        retired = sorted(root.glob(f"{role}-*.retired-*"), key=lambda path: path.stat().st_ctime_ns)
        for directory in retired[:-_KEPT_ASIDE]:
            shutil.rmtree(directory)


def _served_mark(path: Path) -> WatermarkRecord | None:
    """Return a database's watermark. Returns None if the database does not exist or has no completed commit."""
    mark = read_watermark(path.parent)
    if mark is None and (path.exists() or log_of(path).exists()):
        raise corrupt(path, "its watermark, which is created first, is gone")
    return mark if mark is not None and mark.commit > 0 else None


def _create(path: Path, identity: DataIdentity) -> WatermarkRecord:
    """Create a database and its watermark for ``identity``. First remove what a crashed earlier attempt has left."""
    _refuse_other_data(path)
    remove(path)
    sync_directory(path.parent)  # Or a new watermark might be found beside old files.
    Watermark.create(path.parent, identity)
    row = to_row(identity)
    account = _Account(commit=1)
    account.add(row)
    with closing(Database(path)) as database, explained(path):
        database.write([row, to_row(account.totals())])
    sync_directory(path.parent)
    with closing(Watermark(path.parent, identity)) as mark:
        mark.raise_to(account.commit)
        mark.sync()
    return WatermarkRecord(account.commit, identity, FILE_FORMAT)


def _refuse_other_data(path: Path) -> None:
    """Raise ``StorageCorrupt`` if ``path`` is an intact database that does not match the watermark beside it.

    A crash during creation leaves either a matching database or a broken one, and both may be removed. Any other
    database has data that some member may need.
    """
    mark = read_watermark(path.parent)
    if mark is not None:
        try:
            found = _verified(path)
        except StorageCorrupt:
            return
        _check_mark(path, found.identity, found.commit, mark)


def _verified(path: Path, found: Callable[[Content], None] = lambda _: None) -> _Account:
    """Check that no row is damaged or missing, and return their summary. ``found`` is called with each row's record."""
    account = _Account()
    for row in sound_rows(path):
        content = _content(path, row)
        account.see(content)
        found(content)
        if row.key() != TOTALS:
            account.add(row)
    stored = account.stored
    if stored is None:
        raise corrupt(path, f"table records: row {TOTALS} is gone")
    if stored != account.totals():
        raise corrupt(
            path,
            f"table records: there are {account.rows} rows with checksums of sum {account.checksums:x}, but commit "
            f"{stored.commit} left {stored.rows} of sum {stored.checksums:x}: rows are lost, or old ones came back",
        )
    return account


def _content(path: Path, row: Row) -> Content:
    try:
        return from_row(row)
    except ValueError as error:
        raise corrupt(path, f"table records: row {Key(*row.key())}: {error}") from error


def _refuse_strangers(directory: Path, asked: DataIdentity, *found: DataIdentity | None) -> None:
    """Raise ``StorageError`` if any of the identities found is another member's.

    The files are left in place, because that other member may need them, and the mistake can then be corrected.
    """
    for identity in found:
        if identity is not None and _member_of(identity) != _member_of(asked):
            raise StorageError(
                f"{directory} holds the data of {_member_of(identity)}, not of {_member_of(asked)}. Give each member "
                "a directory of its own."
            )


def _check_mark(path: Path, identity: DataIdentity | None, commit: int, mark: WatermarkRecord) -> None:
    """Raise ``StorageCorrupt`` unless a database has the identity in its watermark ``mark``, and no fewer commits.

    ``identity`` and ``commit`` are read from the database. If the database and the watermark belong to different
    incarnations of one member, some acknowledged data are lost.
    """
    if identity is None:
        raise corrupt(path, "table records: the row that identifies the member is missing")
    if identity != mark.identity:
        raise corrupt(
            path,
            f"it is of {_member_of(identity)} in incarnation {identity.incarnation:x}, and its watermark is of "
            f"{_member_of(mark.identity)} in incarnation {mark.identity.incarnation:x}: one of the two is from "
            "elsewhere",
        )
    if commit < mark.commit:
        raise corrupt(
            path,
            f"table records: row {TOTALS} is of commit {commit}, but commit {mark.commit} was acknowledged: "
            f"the end of {log_of(path).name} is lost",
        )


def _member_of(identity: DataIdentity) -> str:
    return f"{identity.role} {identity.index} of ensemble {identity.ensemble!r}"


class DataIdentity(msgspec.Struct, frozen=True, array_like=True, tag_field="type", tag=100):
    """Identifies the member, and its incarnation, to which a database belongs."""

    ensemble: str
    role: Role
    index: int
    incarnation: int


class EnsembleMetadata(msgspec.Struct, frozen=True, array_like=True, tag_field="type", tag=102):
    """Everything that is needed to restart the ensemble from disk, after Ray's records of it are gone.

    An acceptor writes it before it answers anybody, so a majority of the acceptors has it if anything was acknowledged.
    It writes it again if a restart has changed the settings.
    """

    name: str
    ensemble: str
    secret: bytes
    #: The ``Config``, encoded separately, so that the row stays readable if a later version refuses a setting.
    config: bytes
    #: ``Plan.generation``. If several ensembles have one name, a restart uses the one with the highest.
    generation: int
    #: The view of epoch 0.
    view: View
    #: The ensembles that the recovery has replaced. A restart ignores their data, whether they are readable or not.
    replaced: tuple[str, ...]
    #: The minor version of the Python (11 of 3.11) whose compiled code is in the log.
    python: int
    #: ``Plan.is_first``. Such an ensemble replaces no other, whatever its generation. Earlier releases gave it 0.
    is_first: bool = False

    def __repr__(self) -> str:
        return f"<metadata of {self.name!r} ({self.ensemble}), generation {self.generation}>"  # Without the secret.


class Totals(msgspec.Struct, frozen=True, array_like=True, tag_field="type", tag=101):
    """A row that summarizes the database. Every commit rewrites it.

    It has the number of commits, the number of all other rows, and the sum of their checksums modulo 2**64.

    These totals reveal a row that is lost, or that has reverted to an older version.
    """

    commit: int
    rows: int
    checksums: int


#: The records that an acceptor gives to its storage.
Stored = Union[Record, EnsembleMetadata]
Content = Union[Stored, DataIdentity, Totals]


#: The kinds of rows that every commit writes, as plain numbers, which are quicker to look up and to give to SQLite.
_ACCEPTED = int(Kind.ACCEPTED)
TOTALS = Key(int(Kind.TOTALS))
_KEYS: dict[type[Content], Callable[[Any], tuple[int, int, int]]] = {
    Accepted: lambda record: (_ACCEPTED, record.pvalue.slot, record.epoch),
    Promised: lambda record: Key(Kind.PROMISED, 0, record.epoch),
    Joined: lambda record: Key(Kind.JOINED, 0, record.view.epoch),
    Truncated: lambda _: Key(Kind.TRUNCATED),
    DataIdentity: lambda _: Key(Kind.IDENTITY),
    EnsembleMetadata: lambda _: Key(Kind.METADATA),
    Totals: lambda _: TOTALS,
}

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Content).decode


def to_row(content: Content) -> Row:
    """Return the row of a record."""
    data = _encode(content)
    kind, slot, epoch = _key_of(content)
    return Row(kind, slot, epoch, _checksum(data), data)


def from_row(row: Row) -> Content:
    """Return the record in a row. If the row is damaged, raise a ``ValueError`` that says what is wrong."""
    try:
        checksum = _checksum(row.content)
    except TypeError as error:
        raise ValueError("its content is not bytes") from error
    if checksum != row.checksum:
        raise ValueError("its checksum does not match its content")
    try:
        content: Content = _decode(row.content)
    except msgspec.MsgspecError as error:
        raise ValueError(f"its content is not a record of this version: {error}") from error
    if _key_of(content) != row.key():
        raise ValueError(f"it is where {Key(*_key_of(content))} was written")
    return content


def _key_of(content: Content) -> tuple[int, int, int]:
    return _KEYS[type(content)](content)


def _checksum(data: bytes) -> int:
    checksum: int = _SIGNED.unpack(_hash(data))[0]
    return checksum


def _hash(data: bytes) -> bytes:
    """Return 8 bytes of BLAKE2b, which take a microsecond for a small row.

    It is not linear, unlike a CRC. So related errors in a row, its checksum and the sum of all checksums do not cancel
    out.
    """
    state = _EMPTY_HASH.copy()
    state.update(data)
    return state.digest()


_decode_identity = msgspec.msgpack.Decoder(DataIdentity).decode


class WatermarkRecord(NamedTuple):
    """The content of a ``Watermark`` file: the number of the database's last commit, and the member's identity."""

    commit: int
    identity: DataIdentity
    format: int


def read_watermark(directory: Path) -> WatermarkRecord | None:
    """Read the directory's watermark file; None if there is none. Raises ``StorageCorrupt`` or ``OtherFormat``."""
    path = directory / WATERMARK_FILE
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    content, checksum = data[:-_CHECKSUM_BYTES], data[-_CHECKSUM_BYTES:]
    if len(content) <= _MARK.size or _hash(content) != checksum:
        raise StorageCorrupt(
            f"{path}: its {len(data)} bytes are not a valid watermark (commit number, member, checksum)."
        )
    magic, version, commit = _MARK.unpack_from(content)
    check_format(path, magic, version)
    try:
        return WatermarkRecord(commit, _decode_identity(content[_MARK.size :]), version)
    except msgspec.MsgspecError as error:
        raise StorageCorrupt(f"{path}: its member record cannot be decoded: {error}") from error


class Watermark:
    """A small file beside the database, with the number of the last commit and the member's identity.

    If SQLite's write-ahead log is lost or cut short, the database looks intact but is out of date. Only a separate file
    can reveal that. The watermark is overwritten after each commit, so its number is never ahead of what is durable. It
    is mostly written **without an fsync**, which would double the cost of a commit. So it is exact after the death of
    the process, and some seconds old after a power failure. Even then the loss of a whole write-ahead log is detected,
    because the first commit of each new log syncs the watermark. The number 0 means that nothing was acknowledged yet.

    The number alone would not reveal an intact database of another member or incarnation, which may have more commits.
    So the watermark also has its database's identity. The watermark is created before the database, so that the two
    agree no matter when a process dies.
    """

    def __init__(self, directory: Path, identity: DataIdentity) -> None:
        self._identity = _encode(identity)
        self._descriptor = os.open(directory / WATERMARK_FILE, os.O_WRONLY)

    @staticmethod
    def create(directory: Path, identity: DataIdentity) -> None:
        """Make the file, durably, with nothing acknowledged yet."""
        path = directory / WATERMARK_FILE
        replace_file(path, [_encode_watermark(0, _encode(identity))])

    def raise_to(self, commit: int) -> None:
        """Record ``commit`` as the last commit. The caller must have made that commit durable already."""
        # Always the same number of bytes, within one disk sector: it is never half written.
        os.pwrite(self._descriptor, _encode_watermark(commit, self._identity), 0)

    def sync(self) -> None:
        """Sync the watermark file to disk."""
        sync(self._descriptor)

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)


def _encode_watermark(commit: int, identity: bytes) -> bytes:
    content = _MARK.pack(MAGIC, FILE_FORMAT, commit) + identity
    return content + _hash(content)
