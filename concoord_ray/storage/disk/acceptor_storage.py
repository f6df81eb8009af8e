"""An acceptor's data directory with ``storage=``: a synced ``vote_log``, and a watermark that says where it ends.

The log is a write-ahead log of **frames** (one per append) in segment files, each of which starts with a **head** that
repeats the promises. The **watermark** is a separate file with the acknowledged end position and the member's identity,
which includes its **incarnation**: a random id that changes whenever the acceptor starts without data.

Invariants:

- records are on disk when ``append`` returns, and either come back from ``load`` or are reported as lost;
- the records of one ``append`` are stored all or none;
- **damaged data are never used**: they raise ``StorageCorrupt``. The log detects damage in a head, and a damaged or
  missing earlier segment. The ``watermark`` detects a damaged or lost frame in the last segment, and the log of another
  incarnation. After a power failure the watermark may be old, and a damaged frame beyond it is detected by the frames
  that follow. Only damage to the very last frame then looks like a torn append;
- after the first error nothing is written any more, since a later sync may succeed without the data (Rule P2).
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from concoord_ray.errors import StorageCorrupt, StorageError, StorageFailed
from concoord_ray.paxos.messages import Accepted, Ballot, Record, Role, Truncated, View, following_view
from concoord_ray.storage.disk.acceptor_state import AcceptorState, DataIdentity, EnsembleMetadata, Reach, Stored
from concoord_ray.storage.disk.data_directories import DirectoryLock, is_locked, refuse_stale_copy
from concoord_ray.storage.disk.durable_writes import make_directory, sync_directory, wrap_os_errors
from concoord_ray.storage.disk.snapshot_format import FILE_FORMAT, OtherFormat
from concoord_ray.storage.disk.vote_log import (
    LogContents,
    VoteLog,
    end_of_later_frames,
    frame_of,
    read_log,
    segment_paths,
)
from concoord_ray.storage.disk.watermark import (
    WATERMARK_FILE,
    Watermark,
    WatermarkRecord,
    read_watermark,
)

#: A truncation begins a new segment, and so deletes old ones, if the log is larger than this.
_GROWTH_BYTES = 1 << 20
#: The number of directories renamed by ``stash_directory`` that are retained. Older ones are deleted.
_MAX_STASHED = 8


class DurableStorage:
    """One acceptor's records in one directory. One thread at a time may append.

    The directory stores the acceptor's ``incarnation``, so a restarted acceptor that opens it is the same member.
    """

    def __init__(self, directory: Path, *, ensemble: str, role: Role, index: int, incarnation: int) -> None:
        """Open a member's data. If the directory has none, create them with the given new ``incarnation``.

        Raises ``StorageBusy`` if another process has locked the directory, ``StorageError`` if some of the data are
        another member's, and ``StorageFailed`` if the machine is at fault. Raises ``StorageCorrupt`` if the data are
        damaged or belong to two incarnations; the caller can then call ``stash_directory`` and start without them.
        Raises ``StaleCopy`` if another directory of the same incarnation is in use or has later promises.
        """
        asked = DataIdentity(ensemble, role, index, incarnation)
        self.directory = directory
        self._failure: Exception | None = None  # The first write error, after which nothing is written.
        self._is_closed = False
        with wrap_os_errors(directory), ExitStack() as opened:  # An error closes all that was opened so far.
            make_directory(directory)
            self._lock = DirectoryLock(directory)
            opened.callback(self._lock.release)
            mark = _read_active_watermark(directory) or _create(directory, asked)
            if mark.format != FILE_FORMAT:  # That release must still be able to open them, for a rollback.
                raise OtherFormat(f"{directory} has the votes of an earlier release, which only that one may open.")
            contents = _read_valid_log(directory)
            _check_owner(directory, asked, contents.state.identity, mark.identity)
            _check_mark(directory, contents.state.identity, contents.end, mark)
            self.incarnation = mark.identity.incarnation
            refuse_stale_copy(directory, contents.end, partial(_known_end, self.incarnation))
            self._identity = mark.identity
            self._state = contents.state
            self._end = contents.end
            self._watermark = opened.enter_context(closing(Watermark(directory, mark.identity)))
            self._log = opened.enter_context(closing(VoteLog(directory, is_synced=True)))
            self._log.resume(contents)
            sync_directory(directory)  # An earlier process may have died before the name of a segment was durable.
            # The frames beyond the watermark may never have been synced, and replies will rely on them from now on.
            self._log.write_again(mark.position, contents.end)  # A failed sync may have left them in the page cache.
            #: Whether the next append also syncs the watermark, which is done once per segment. Otherwise a power
            #: failure could leave it in the previous segment, and the loss of the last segment would go unnoticed.
            self._is_segment_new = True
            self._append([])  # Find out now whether the data can be written.
            self._opened = opened.pop_all()

    @property
    def reach(self) -> Reach:
        """How recent the data are."""
        return Reach.of(self._state.epoch, self._end)

    @property
    def metadata(self) -> EnsembleMetadata | None:
        """The record by which a restart from disk finds the ensemble; None until it is written."""
        return self._state.metadata

    @property
    def is_intact(self) -> bool:
        """Whether all files are still at their paths. Writing to removed files succeeds, but saves nothing.

        Thread-safe, but the result may be wrong while another thread starts a segment.
        """
        if self._is_closed:
            return True
        return self._lock.is_at_path() and self._log.is_intact and os.path.exists(self.directory / WATERMARK_FILE)

    def write_copy(self) -> Path:
        """Repair externally deleted files: write all records from memory into a sibling directory. Return its path.

        Raises ``StorageError`` on failure, and this storage then works as before. It also raises if the directory was
        moved and not deleted: there would be two copies, and the older would miss later promises (Rule P2).
        """
        directory = self.directory
        # A missing lock file is acceptable only if it was deleted, and no other process has locked the path since.
        if not self._lock.is_at_path() and (not self._lock.is_removed() or is_locked(directory)):
            raise StorageError(f"{directory} was moved, or other files have taken its place")
        copy = directory.with_name(f"{directory.name}.copy")
        shutil.rmtree(copy, ignore_errors=True)
        with wrap_os_errors(copy):
            make_directory(copy)
            # A restart picks the copy with the highest end position. Starting at 0 again would let a stale copy of the
            # directory win, and the acceptor would forget promises.
            _write_directory(copy, self._identity, self._state, self._end)
        return copy

    def replaced_by(self, copy: Path) -> DurableStorage:
        """Finish repairing deleted files: close this storage, move the directory ``copy`` into its place, and open it.

        The copy gets the directory's name only when it is complete. If the process dies before that, the next process
        starts as a new acceptor. Raises ``StorageError``.
        """
        self.close()
        with wrap_os_errors(self.directory):
            if self.directory.exists():
                stash_directory(self.directory, "incomplete")  # Set aside what the deletion has left.
            copy.rename(self.directory)
            sync_directory(self.directory.parent)
        return type(self)(self.directory, **msgspec.structs.asdict(self._identity))

    def load(self) -> list[Record]:
        """Return the records, in an order in which an acceptor can replay them."""
        return self._state.records()

    def append(self, records: Sequence[Stored]) -> None:
        """Write ``records``, all or none. They are durable when this returns.

        If the disk fails, this and every later call raises ``StorageFailed``. It is then unknown whether the records
        are there, so the acceptor must stop. What was appended before is safe.
        """
        if self._failure is not None:
            raise StorageFailed(f"{self.directory}: writing has failed before: {self._failure}. Restart the acceptor.")
        try:
            if records:
                self._append(records)
        except Exception as error:
            self._failure = error
            raise StorageFailed(
                f"{self.directory}: a commit failed: {error}. Nothing is written any more. Make room on the disk or "
                f"fix it, then restart the acceptor: it has all that it ever acknowledged."
            ) from error

    def _append(self, records: Sequence[Stored]) -> None:
        """Sync one frame, raise the watermark, and begin a new segment if a truncation makes that worthwhile."""
        start, remainder, end = frame_of(records, self._end)  # In two parts, to avoid copying a large vote.
        self._log.append(self._end, (start, remainder))
        self._end = end
        self._watermark.raise_to(end)
        if self._is_segment_new:  # Sync only once per segment: enough to detect the loss of a whole segment.
            self._watermark.sync()
            self._is_segment_new = False
        for record in records:
            self._state.add(record)
        is_truncated = any(type(record) is Truncated for record in records)
        # If the directory was removed or replaced, a new file would fail or not be ours. ``write_copy`` repairs that.
        if is_truncated and self._log.size_bytes > _GROWTH_BYTES and self.is_intact:
            self._log.begin_segment(end, self._state.stored())
            self._is_segment_new = True

    def close(self) -> None:
        """Close the files, and unlock the directory. Appended records are durable even without this call."""
        if not self._is_closed:
            self._is_closed = True
            with wrap_os_errors(self.directory), self._opened:
                if self._failure is None:
                    self._watermark.sync()


class Proposal(NamedTuple):
    """A possible next view: the acceptor has accepted a stop-sign with ``view`` in ``ballot``."""

    ballot: Ballot
    view: View


class Votes(msgspec.Struct, frozen=True):
    """The summary of an acceptor's data from which a restart is planned."""

    incarnation: int
    #: Increases with each commit. Of two copies of the data, the copy with the lower number is stale.
    commit: int
    metadata: EnsembleMetadata | None
    #: The views that the acceptor has joined. Empty if no view ever included it.
    joined: tuple[View, ...]
    proposed: tuple[Proposal, ...]
    #: The acceptor has dropped what it accepted for slots below this one.
    dropped_below: int
    #: The acceptor has never accepted a value for this slot, or for a later one.
    next_slot: int = 0
    #: The format of the data, which says which release has last opened them.
    format: int = 0
    #: The format of the release that has read the data.
    reader_format: int = 0

    @property
    def epoch(self) -> int:
        """The last epoch that the acceptor has joined, -1 if none."""
        return max((view.epoch for view in self.joined), default=-1)


def read_votes(directory: Path) -> Votes | None:
    """Summarize an acceptor's data, for planning a restart from disk. Returns None if nothing was ever stored there.

    Changes nothing and takes no lock. Raises ``StorageCorrupt`` for damaged data and ``StaleCopy`` for a stale copy of
    a directory. Both may also be raised if an acceptor is writing at the same time.
    """
    with wrap_os_errors(directory):
        mark = _read_active_watermark(directory)
        if mark is None:
            return None
        _, state, end = _read_valid_log(directory)
        _check_mark(directory, state.identity, end, mark)
        refuse_stale_copy(directory, end, partial(_known_end, mark.identity.incarnation))
    # A view change may have been decided, so a restart needs its members too.
    views = ((vote.pvalue.ballot, following_view(vote.pvalue.value)) for vote in state.votes.values())
    return Votes(
        incarnation=mark.identity.incarnation,
        commit=end,  # Of two copies of the data, the one with the lower end is stale.
        metadata=state.metadata,
        joined=tuple(state.joined[epoch] for epoch in sorted(state.joined)),
        proposed=tuple(Proposal(ballot, view) for ballot, view in views if view is not None),
        dropped_below=state.truncated.below,
        next_slot=max((slot + 1 for slot, _ in state.votes), default=state.truncated.below),
        format=mark.format,
        reader_format=FILE_FORMAT,
    )


def read_accepted(directory: Path, slot: int) -> list[Accepted]:
    """Return the votes from ``slot`` on, in a directory that ``read_votes`` has accepted. Changes nothing."""
    with wrap_os_errors(directory):
        _, state, _ = _read_valid_log(directory)
    return [vote for vote in state.votes.values() if vote.pvalue.slot >= slot]


def stash_directory(directory: Path, label: str = "corrupt") -> Path:
    """Rename a directory whose data must not be used any more to ``NAME.LABEL-N``, and return its new path.

    The last few renamed directories are retained for the operator, but no more, so that repeated damage does not fill
    the disk. Raises ``StorageError`` if a process has locked the directory, ``StorageFailed`` if the rename fails.
    """
    prefix = f"{directory.name}.{label}-"
    with wrap_os_errors(directory):
        lock = DirectoryLock(directory)  # Only to make sure that no process uses the directory.
        try:
            names = (path.name.removeprefix(prefix) for path in directory.parent.glob(f"{prefix}*"))
            numbers = sorted(int(name) for name in names if name.isdecimal())
            stashed = directory.with_name(f"{prefix}{max(numbers, default=0) + 1}")
            directory.rename(stashed)
            sync_directory(directory.parent)
            for number in numbers[: 1 - _MAX_STASHED]:  # The directory just renamed counts too.
                shutil.rmtree(directory.with_name(f"{prefix}{number}"), ignore_errors=True)
        finally:
            lock.release()
    return stashed


def retire_data(root: Path, role: Role, indices: Collection[int]) -> None:
    """Rename the unlocked data directories of members that have left, so that a restart from disk ignores them.

    ``role`` and ``indices`` select the members, and ``root`` contains their directories. Every replacement of a member
    leaves a renamed directory, so only the last few are retained. Raises ``StorageError``.
    """
    with wrap_os_errors(root):
        for directory in sorted(root.glob(f"{role}-*")):
            match = re.fullmatch(rf"{role}-(?P<index>\d+)(\.\d+)?", directory.name)
            if match is not None and int(match["index"]) in indices and not is_locked(directory):
                stash_directory(directory, "retired")
        retired = sorted(root.glob(f"{role}-*.retired-*"), key=lambda path: path.stat().st_ctime_ns)
        for directory in retired[:-_MAX_STASHED]:
            shutil.rmtree(directory)


def _read_active_watermark(directory: Path) -> WatermarkRecord | None:
    """Return a directory's watermark. Returns None if it has no data, or if their creation was never finished."""
    mark = read_watermark(directory)
    if mark is None and segment_paths(directory):
        raise _corrupt(directory, "its watermark, which is created first, is gone")
    return mark if mark is not None and mark.position > 0 else None


def _create(directory: Path, identity: DataIdentity) -> WatermarkRecord:
    """Create a log and its watermark for ``identity``. First remove what a crashed earlier attempt has left."""
    _refuse_other_data(directory)
    for path in segment_paths(directory):
        path.unlink()
    sync_directory(directory)  # Or a new watermark might be found beside old files.
    # The log begins at 1, because a watermark of 0 says that the creation was never finished.
    _write_directory(directory, identity, AcceptorState([identity]), position=1)
    return WatermarkRecord(1, identity, FILE_FORMAT)


def _write_directory(directory: Path, identity: DataIdentity, state: AcceptorState, position: int) -> None:
    """Write a log with this state, and its watermark. They are valid only once the last step raises the watermark."""
    Watermark.create(directory, identity)
    with closing(VoteLog(directory, is_synced=True)) as log:
        log.rewrite(identity.incarnation, position, state.stored())
    with closing(Watermark(directory, identity)) as mark:
        mark.raise_to(position)
        mark.sync()


def _refuse_other_data(directory: Path) -> None:
    """Before creating a new log, raise ``StorageCorrupt`` if there is an intact log that does not match its watermark.

    A crash during creation leaves either a matching log or a broken log. Nothing was acknowledged then, so both may be
    removed. Any other log contains data that some member may need.
    """
    mark = read_watermark(directory)
    if mark is not None:
        try:
            contents = _read_valid_log(directory)
        except StorageCorrupt:
            return
        _check_mark(directory, contents.state.identity, contents.end, mark)


def _read_valid_log(directory: Path) -> LogContents:
    """Read the log of a directory that must have one. Raises ``StorageCorrupt`` if it is damaged or gone."""
    with _as_corruption(directory):
        contents = read_log(directory)
    if contents is None:
        raise _corrupt(directory, "its log is gone, though commits were acknowledged")
    if (later := end_of_later_frames(contents)) is not None:
        raise _corrupt(directory, f"its log is damaged at {contents.end}, and was synced up to {later}")
    return contents


def _known_end(incarnation: int, directory: Path) -> int | None:
    """Return a position that an incarnation's log in a directory has reached; None if it has no data there.

    This serves to detect stale copies of a directory. The data may be damaged or in use, so the result is the higher of
    the watermark and the log's end, as far as each can be read.
    """
    ends = []
    with suppress(StorageCorrupt, OtherFormat):
        if mark := read_watermark(directory):
            if mark.identity.incarnation != incarnation:
                return None
            ends.append(mark.position)
    with suppress(ValueError, FileNotFoundError):
        contents = read_log(directory)
        if contents is not None and contents.incarnation == incarnation:
            ends.append(end_of_later_frames(contents) or contents.end)  # Frames after a damaged frame count too.
    return max(ends, default=None)


@contextmanager
def _as_corruption(directory: Path) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise _corrupt(directory, str(error)) from error


def _corrupt(directory: Path, reason: str) -> StorageCorrupt:
    return StorageCorrupt(
        f"{directory}: {reason}. Nothing of it is served. Set its directory aside and start the acceptor as a new one: "
        "a view change lets it in, and the other acceptors have what was decided."
    )


def _check_owner(directory: Path, asked: DataIdentity, *stored: DataIdentity | None) -> None:
    """Raise ``StorageError`` if any of the stored identities is another member's.

    The files are left in place, because that other member may need them, and the mistake can then be corrected.
    """
    for identity in stored:
        if identity is not None and _member_of(identity) != _member_of(asked):
            raise StorageError(
                f"{directory} holds the data of {_member_of(identity)}, not of {_member_of(asked)}. Give each member "
                "a directory of its own."
            )


def _check_mark(directory: Path, identity: DataIdentity | None, end: int, mark: WatermarkRecord) -> None:
    """Raise ``StorageCorrupt`` unless a log matches the identity in its watermark, and reaches its position.

    ``identity`` and ``end`` are read from the log. If the log and the watermark belong to different incarnations of one
    member, some acknowledged data are lost.
    """
    if identity is None:
        raise _corrupt(directory, "the record that identifies the member is missing")
    if identity != mark.identity:
        raise _corrupt(
            directory,
            f"its log is of {_member_of(identity)} in incarnation {identity.incarnation:x}, and its watermark is of "
            f"{_member_of(mark.identity)} in incarnation {mark.identity.incarnation:x}: one of the two is from "
            "elsewhere",
        )
    if end < mark.position:
        raise _corrupt(
            directory, f"its log ends at {end}, but {mark.position} was acknowledged: the rest is damaged or lost"
        )


def _member_of(identity: DataIdentity) -> str:
    return f"{identity.role} {identity.index} of ensemble {identity.ensemble!r}"
