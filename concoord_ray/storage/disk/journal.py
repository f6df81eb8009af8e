"""An acceptor's records without ``storage=``: the newest in shared memory, and the older ones in an unsynced log.

The event loop never touches the disk, which may stall. It copies each **frame** (the records of one append) into the
**tail**, a ring buffer in shared memory that outlives the process. A thread copies the frames to the ``vote_log``, one
**job** at a time, before the ring overwrites them::

    position   0                        written           end
    file       [ head  ][ frames .............][ reserved space ...... ]
    tail                            [ frames ..............]

**An acceptor never resumes its identity (incarnation) with fewer promises** (Rules P2 and P3). Before a reply is sent,
the tail records the position at which that reply's records end. The next process resumes as the same acceptor only if
the file and the tail together contain every frame up to that position. Otherwise they have been damaged, and that
process starts as a new acceptor. It renames the files, since a recovery may need their votes (``read_all_votes``).

When the ring is full, the loop waits for the disk for about half a second. Then it continues with a ``fault``, and with
a much larger ring if shared memory has space. **The ring never overwrites a frame that the file lacks.** A frame that
does not fit stays only in this process's **backlog**. Until the disk has accepted it, the journal is not ``is_safe``,
and the acceptor must not reply.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent import futures
from functools import partial
from pathlib import Path
from typing import NamedTuple

from concoord_ray.errors import StorageError
from concoord_ray.interpreter.thread_pool import ThreadPool
from concoord_ray.paxos.messages import Joined, Record, Truncated
from concoord_ray.storage.disk.acceptor_state import AcceptorState, Reach, Stored
from concoord_ray.storage.disk.data_directories import refuse_stale_copy
from concoord_ray.storage.disk.durable_writes import wrap_os_errors
from concoord_ray.storage.disk.journal_tail import Tail
from concoord_ray.storage.disk.temp_storage import TempDirectory, tail_of
from concoord_ray.storage.disk.vote_log import (
    SEGMENT_PREFIX,
    LogContents,
    VoteLog,
    decode_records,
    frame_of,
    frames_in,
    length_of,
    read_log,
    read_segment,
    segment_paths,
    size_of_votes,
)

logger = logging.getLogger(__name__)

#: A stashed segment of an incomplete log gets this suffix, followed by the next incarnation.
_STASH_SUFFIX = ".before-"
#: The longest wait for the disk, well below an election timeout; and the write speed that extends it for large values.
_DISK_TIMEOUT_S = 0.5
_SLOW_BYTES_PER_S = 128 << 20
#: The longest pause before a failed rewrite is retried, and the longest wait for the files to be closed.
_RETRY_S = 1.0
_CLOSE_S = 5.0
_MIN_RING_BYTES = 1 << 20
_MAX_RING_BYTES = 8 << 20


class Limits(NamedTuple):
    """The sizes and intervals of a journal."""

    #: A truncation begins a new segment, and so deletes old ones, if the log is larger than this.
    growth_bytes: int
    #: How often to check that the files are still there.
    check_interval_s: float
    #: The size of the ring, which holds thousands of small calls.
    ring_bytes: int = _MIN_RING_BYTES
    #: The space that the file reserves beyond its end, for a moment in which the disk is full.
    reserved_bytes: int = 8 << 20
    #: The size of the ring during a fault, though never more than an eighth of the free shared memory.
    large_ring_bytes: int = 32 << 20


def ring_bytes_in(shared_memory: str) -> int:
    """Return the size for a ring: 1 MB in a container's default 64 MB of shared memory, and up to 8 MB if it is larger.

    Each quarter of the ring needs a job on the thread, which costs about as much as a call.
    """
    try:
        total_bytes = shutil.disk_usage(shared_memory).total
    except OSError:  # This system has no shared memory.
        return _MIN_RING_BYTES
    return min(max(_MIN_RING_BYTES, total_bytes // 64), _MAX_RING_BYTES)


class _FileJob(NamedTuple):
    """The thread's work in progress, which brings the file up to the position ``end``."""

    future: futures.Future[None]
    #: The frames that the job has taken from the backlog.
    pieces: list[bytes]
    end: int
    begins_segment: bool


class Journal:
    """An acceptor's records. Use it from one thread; it has a dedicated thread for the disk."""

    def __init__(self, directory: Path, shared_memory: str, limits: Limits, *, incarnation: int) -> None:
        """Open the journal, or begin one with the fresh ``incarnation``. This blocks.

        ``shared_memory`` is the directory for the tail, or "" if there is none. Raises ``StorageBusy`` if another
        process has locked ``directory``, ``StorageFailed`` if it has data that cannot be read.
        """
        self.directory = directory
        self._limits = limits
        self._temp_dir = TempDirectory(directory)  # Locks the directory, and records a disk error as ``fault``.
        self._file = _JournalFile(self._temp_dir, limits.reserved_bytes)
        self._thread: futures.Executor = ThreadPool(1, "concoord-journal")
        self._job: _FileJob | None = None
        self._tail = Tail(_find_tail(directory, shared_memory), incarnation, limits.ring_bytes)
        #: The file contains all frames before ``_written``. The job and then the backlog hold the rest, up to ``_end``.
        self._written = 0
        self._end = 0
        self._backlog: list[bytes] = []
        #: Whether the log cannot be continued, so that it has to be rewritten from the acceptor's whole state.
        self._needs_rewrite = False
        #: Whether the log and the tail are both at their paths, as far as is known.
        self._has_files = True
        #: Whether all records would survive this process. Only then may replies rely on them.
        self.is_safe = True
        #: Whether the next job is to compact the log into a new file. A truncation beyond ``_compact_at`` sets this.
        self._wants_segment = False
        self._compact_at = limits.growth_bytes
        #: When the files are next checked, and the earliest time for another attempt at a rewrite.
        self._check_at_s = 0.0
        self._rewrite_at_s = 0.0
        #: The records of an earlier process, until ``load`` takes them.
        self._loaded: list[Record] = []
        self._is_closed = False
        try:
            if self._temp_dir.fault or not self._resume(shared_memory):  # With data, a disk error has raised above.
                self._begin()
        except BaseException:
            self._file.close()
            raise
        self.incarnation = self._tail.incarnation
        epoch = max((record.view.epoch for record in self._loaded if type(record) is Joined), default=-1)
        #: How recent the data were when opened. Of a member's directories, the one with the highest reach is used.
        self.reach = Reach.of(epoch, self._end)

    @property
    def fault(self) -> str:
        """The reason why the records do not reach the disk at the moment; empty if they do."""
        return self._temp_dir.fault

    def load(self) -> list[Record]:
        """Return the records that the journal had when it was opened, in the order of writing. Call this only once."""
        records = self._loaded
        self._loaded = []
        return records

    def append(self, records: Sequence[Record], all_records: Callable[[], Iterable[Record]]) -> None:
        """Write records atomically to the tail if they fit, and queue them for the disk. Check ``is_safe`` afterwards.

        ``all_records`` returns the acceptor's full state, these records included. It is needed to compact the log after
        a truncation, or to rewrite a log that was removed.
        """
        start, remainder, end = frame_of(records, self._end)  # In two parts, to avoid copying a large vote.
        self._end = end
        self._backlog += start, remainder
        if end > self._compact_at and any(type(record) is Truncated for record in records):
            self._wants_segment = True  # The next job compacts the log into a new segment file.
        if self.is_safe and 4 * (end - self._written) <= self._tail.size_bytes:  # At most a quarter is unwritten.
            self._tail.add(start, remainder, end)
        else:
            self._drain_and_add(start, remainder, all_records)

    def tick(self, all_records: Callable[[], Iterable[Record]]) -> None:
        """Write the backlog, check the files, and retry failed jobs. Call it a few times a second."""
        self._collect(0.0)
        self._temp_dir.check_stall()
        if self._backlog or self._needs_rewrite or time.monotonic() >= self._check_at_s:
            self._start_job(all_records)

    def close(self) -> None:
        """Close the files, and unlock the directory. If the disk is stalled, the thread does that later."""
        if not self._is_closed:
            self._is_closed = True
            closing = self._thread.submit(self._file.close)
            self._thread.shutdown(wait=False)
            with contextlib.suppress(futures.TimeoutError):
                closing.result(_CLOSE_S)

    def _begin(self) -> None:
        """Write the empty log and the tail of a new incarnation. If the disk fails, ``tick`` retries."""
        try:
            self._file.rewrite(self._tail.incarnation, 0, ())
            self._begin_tail()
        except (OSError, StorageError) as error:
            self._temp_dir.failed(error)
            self._needs_rewrite = True
            self._update_safety(has_files=False)

    def _begin_tail(self) -> None:
        """Create the tail's file. If shared memory has no space, fall back permanently to the journal's directory."""
        try:
            self._tail.persist()
        except OSError as error:
            path = tail_of(self.directory, "")  # Without shared memory, the path is inside the journal's directory.
            if self._tail.path == path:
                raise
            logger.warning(
                "%s cannot be written (%s), so a stall of the disk will hold up calls", self._tail.path, error
            )
            self._tail = Tail(path, self._tail.incarnation, self._limits.ring_bytes)
            self._tail.persist()

    def _resume(self, shared_memory: str) -> bool:
        """Resume a previous process's incarnation from its log and tail. Return False if absent or incomplete."""
        with wrap_os_errors(self.directory):
            try:
                contents = read_journal(self.directory, self._tail.path)
            except ValueError as error:
                logger.critical("%s is incomplete: %s. This acceptor comes back as a new one.", self.directory, error)
                for path in segment_paths(self.directory):  # Set the files aside: a recovery may need their votes.
                    path.rename(path.with_suffix(f"{_STASH_SUFFIX}{self._tail.incarnation}"))
                return False
            if contents is None:
                return False
            end_in = partial(_known_end, contents.tail.incarnation, shared_memory)
            refuse_stale_copy(self.directory, contents.tail.end, end_in)  # Raises if a copy of it is newer or in use.
            self._file.log.resume(contents.log)
        self._tail = contents.tail
        self._loaded = contents.records
        self._written = contents.log.end
        self._backlog = [contents.unwritten]  # The frames that only the tail has.
        self._end = self._written + len(contents.unwritten)
        self._plan_segment()  # Compute the position at which to compact next.
        self._tail.move_to(self._end)  # Replies may rely on these records from now on, even if none did before.
        return True

    def _drain_and_add(self, start: bytes, remainder: bytes, all_records: Callable[[], Iterable[Record]]) -> None:
        """Add the newest frame to the tail, if the tail has all earlier frames and the disk makes room for it."""
        tail = self._tail
        if tail.end + len(start) + len(remainder) == self._end:
            self._drain_ring(all_records)
            if tail.end < self._end <= self._written + tail.size_bytes:  # The file lacks the frame, and it fits.
                tail.add(start, remainder, self._end)
        self._update_safety(has_files=self._has_files)

    def _update_safety(self, *, has_files: bool) -> None:
        self._has_files = has_files
        self.is_safe = has_files and self._tail.end == self._end

    def _drain_ring(self, all_records: Callable[[], Iterable[Record]]) -> None:
        """Keep the thread draining the ring. If the newest frame would overwrite unwritten frames, wait for the thread.

        If the wait times out, set ``fault`` and enlarge the ring: the event loop must not stall for long.
        """
        if self._collect(0.0) or not self._temp_dir.fault:  # During a fault, leave retries to ``tick``.
            self._start_job(all_records)
        # Allow extra time for a large backlog.
        until_s = time.monotonic() + _DISK_TIMEOUT_S + (self._end - self._written) / _SLOW_BYTES_PER_S
        while self._end - self._written > self._tail.size_bytes:
            self._start_job(all_records)
            if not self._collect(max(0.0, until_s - time.monotonic())):  # The job has timed out or failed.
                if not self._temp_dir.fault:
                    self._temp_dir.failed(TimeoutError("the disk does not keep up"))
                self._enlarge_ring()
                return

    def _enlarge_ring(self) -> None:
        """Make room for the newest frame and many more, if shared memory has the space."""
        tail = self._tail
        is_in_shared_memory = tail.path.parent != self.directory
        if is_in_shared_memory and tail.size_bytes <= self._limits.ring_bytes:
            with contextlib.suppress(OSError):
                size_bytes = min(self._limits.large_ring_bytes, shutil.disk_usage(tail.path.parent).free // 8)
                if self._end - self._written <= size_bytes:
                    tail.resize(size_bytes, self._written)

    def _start_job(self, all_records: Callable[[], Iterable[Record]]) -> None:
        """Start the thread's next job, unless one is running: rewrite the log, compact it, or append the backlog."""
        now_s = time.monotonic()
        if self._job is not None or (self._needs_rewrite and now_s < self._rewrite_at_s):  # Back off after a failure.
            return
        pieces = self._backlog
        self._backlog = []
        if self._needs_rewrite:
            future = self._thread.submit(self._file.replace, self._tail.incarnation, self._end, list(all_records()))
        elif self._wants_segment:
            future = self._thread.submit(self._file.compact, self._written, pieces, self._end, list(all_records()))
        else:
            future = self._thread.submit(self._file.append, self._written, pieces)
        begins_segment = self._needs_rewrite or self._wants_segment
        self._job = _FileJob(future=future, pieces=pieces, end=self._end, begins_segment=begins_segment)
        self._needs_rewrite = False
        self._wants_segment = False
        self._check_at_s = now_s + self._limits.check_interval_s  # Even an empty job detects deleted files.

    def _collect(self, timeout_s: float) -> bool:
        """Handle the job's result, if it ends within the timeout. Return whether to start another job at once."""
        job = self._job
        if job is None:
            return False
        try:
            error = job.future.exception(timeout_s)
        except futures.TimeoutError:
            return False
        self._job = None
        if error is None:
            self._succeeded(job)
            return True
        if not isinstance(error, (OSError, StorageError)):  # A bug, and not a disk fault.
            raise error
        return self._failed(job, error)  # Requeues the frames. True if a different kind of job may succeed.

    def _failed(self, job: _FileJob, error: Exception) -> bool:
        """Arrange to retry a failed job. Return whether the next job is of another kind, and so may succeed at once."""
        self._backlog = job.pieces + self._backlog
        if self._file.log.is_open and job.begins_segment:  # The old file stays usable, and may have space reserved.
            return True
        self._temp_dir.failed(error)
        if not self._file.log.is_open:  # Its files were removed, or a rewrite has failed.
            self._needs_rewrite = True
            self._update_safety(has_files=False)
        if job.begins_segment:
            self._rewrite_at_s = min(self._check_at_s, time.monotonic() + _RETRY_S)
        return self._needs_rewrite and not job.begins_segment

    def _plan_segment(self) -> None:
        """Compute the position at which the log will need compaction. Call it only while the thread has no job."""
        self._compact_at = self._written + self._limits.growth_bytes - self._file.log.size_bytes

    def _succeeded(self, job: _FileJob) -> None:
        """Record what a job has written, shrink an enlarged ring, and clear the fault if the journal is safe."""
        self._written = job.end
        if self._tail.end < job.end == self._end:  # The file has the frames that did not fit into the ring.
            self._tail.move_to(job.end)
        if job.begins_segment:
            self._plan_segment()  # Compute the position at which to compact next.
        try:
            # Recreate the tail's file if it is missing. That is safe only now that a job has found the directory locked
            # by this process, since the tail's path is derived from the directory's.
            self._update_safety(has_files=False)
            self._tail.persist()
            self._update_safety(has_files=True)
            is_enlarged = self._tail.size_bytes > self._limits.ring_bytes
            has_caught_up = 2 * (self._end - self._written) <= self._limits.ring_bytes
            if is_enlarged and has_caught_up:
                self._tail.resize(self._limits.ring_bytes, self._written)
        except OSError as error:
            self._temp_dir.failed(error, self._tail.path)
        else:
            if self.is_safe:
                self._temp_dir.fault = ""


class _JournalFile:
    """The journal's log, on a disk that may be full, stalled or wiped.

    Only the journal's thread writes it. Its methods raise ``OSError`` or ``StorageError``.
    """

    def __init__(self, temp_dir: TempDirectory, reserved_bytes: int) -> None:
        self.log = VoteLog(temp_dir.path, is_synced=False)
        self._temp_dir = temp_dir
        self._reserved_bytes = reserved_bytes

    def append(self, position: int, pieces: Sequence[bytes]) -> None:
        """Write frames. If a file was removed, close the log and raise; after other errors, a retry is safe."""
        with self._temp_dir.timed():
            if not (self.log.is_intact and self._temp_dir.is_locked_here):
                self.log.close()
                raise FileNotFoundError("it was removed")
            self.log.append(position, pieces)
            self._reserve()

    def compact(self, position: int, pieces: Sequence[bytes], end: int, state: Sequence[Record]) -> None:
        """Write frames, then start a segment with ``state``, the state at ``end``, if its space can be reserved."""
        self.append(position, pieces)
        with self._temp_dir.timed():
            # The ensemble has continued without these stashed votes.
            for stashed in self._temp_dir.path.glob(f"{SEGMENT_PREFIX}*{_STASH_SUFFIX}*"):
                stashed.unlink()
            self._temp_dir.require_capacity(self._reserved_bytes)
            self.log.begin_segment(end, state)
            self._reserve()

    def replace(self, incarnation: int, position: int, state: Sequence[Record]) -> None:
        """Rewrite a log that cannot be continued."""
        with self._temp_dir.timed():
            self.log.close()
            self._temp_dir.lock()
            self._temp_dir.require_capacity(size_of_votes(state))
            self.rewrite(incarnation, position, state)

    def rewrite(self, incarnation: int, position: int, state: Sequence[Record]) -> None:
        """Replace the log by one with the state at ``position``."""
        self._temp_dir.lock()
        self.log.rewrite(incarnation, position, state)
        self._reserve()

    def close(self) -> None:
        """Close the log, and unlock the directory."""
        self.log.close()
        self._temp_dir.close()

    def _reserve(self) -> None:
        """Preallocate space after the end, unless that would fill the disk. Without it, writes may still succeed."""
        with contextlib.suppress(OSError):
            self._temp_dir.require_capacity(self._reserved_bytes)
            self.log.reserve(self._reserved_bytes)


class JournalContents(NamedTuple):
    """A complete journal that an earlier process has left."""

    tail: Tail
    log: LogContents
    #: The frames after the end of the log, which only the tail contains.
    unwritten: bytes
    #: The records of the log and the tail together.
    records: list[Record]


def _find_tail(directory: Path, shared_memory: str) -> Path:
    """Return the path of a journal's tail. It is in the directory if a process found no space in shared memory."""
    inside = tail_of(directory, "")
    return inside if os.path.lexists(inside) else tail_of(directory, shared_memory)


def _known_end(incarnation: int, shared_memory: str, directory: Path) -> int | None:
    """Return where an incarnation's journal in a directory ends; None if it has none there."""
    try:
        tail = Tail.open(_find_tail(directory, shared_memory))
    except ValueError:
        return None
    return tail.end if tail.incarnation == incarnation else None


def read_journal(directory: Path, tail_path: Path) -> JournalContents | None:
    """Read a journal's log and tail without changing them. Returns None if absent; raises ValueError if incomplete."""
    log = read_log(directory)
    if log is None:
        return None
    tail = Tail.open(tail_path)
    if log.incarnation != tail.incarnation:
        raise ValueError(f"{tail_path} belongs to another incarnation")
    ring = tail.read_from(log.end)  # If the ring has overwritten that position, no valid frame begins there.
    in_ring = list(frames_in(memoryview(ring), log.end))
    unwritten = ring[: length_of(in_ring)]
    missing = tail.end - log.end - len(unwritten)  # Bytes that replies may rely on, but neither file nor ring holds.
    if missing > 0:
        raise ValueError(f"the last {missing} bytes have not reached the disk, or are damaged")
    later = (record for frame in in_ring for record in decode_records(frame))
    state = AcceptorState([*log.state.records(), *later])  # Drops superseded and truncated records.
    return JournalContents(tail=tail, log=log, unwritten=unwritten, records=state.records())


def read_all_votes(run: Path) -> list[set[Stored]]:
    """Return the records that each acceptor of a run has in its files on this node, even if later ones are missing."""
    by_incarnation: dict[int, set[Stored]] = {}
    for path in run.glob(f"*/{SEGMENT_PREFIX}*"):
        with wrap_os_errors(path), contextlib.suppress(FileNotFoundError, ValueError):  # Just deleted, or just begun.
            segment, records, _ = read_segment(path)
            by_incarnation.setdefault(segment.start.incarnation, set()).update(records)
    return list(by_incarnation.values())
