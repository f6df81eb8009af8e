"""Execute decided slots and confirmed reads, in order, on the apply thread.

User code may be slow, and must not delay heartbeats, elections or agreement. So it runs on a thread of its own, and the
role's loop only hands jobs over and gets results back.

The hand-over costs as much as all else that a leader does for a small command. So quick calls run on the loop itself,
while the thread has no earlier job. A kind of call (class and method) is quick after ``_INLINE_AFTER_RUNS`` successive
runs within ``_QUICK_CALL_S`` each. If one then takes longer, the next run is on the thread, and tells whether the call
or a busy machine was to blame. One run beyond ``_SLOW_CALL_S`` makes it count as slow for much longer.

The price: when a quick call is slow for once, it blocks the loop, usually on all replicas at once. Beyond an election
timeout the leader may change. Nothing is lost, and the status, answered on another loop, names the call. A call's
duration is not known before, and a running call cannot move to a thread, so this cannot be avoided.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import gc
import logging
import mmap
import os
import queue
import select
import signal
import stat
import struct
import sys
import tempfile
import threading
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

from concoord_ray.paxos.messages import Decided
from concoord_ray.roles.node import FailStop, PoisonSlot
from concoord_ray.rsm.codec import ChunkedBytes
from concoord_ray.rsm.command import Batch, Entry, Reply, decode_batch
from concoord_ray.rsm.executor import Applied, Executor
from concoord_ray.rsm.objects import Kind
from concoord_ray.rsm.service import Reading
from concoord_ray.rsm.snapshot import SnapshotFailed
from concoord_ray.rsm.transfer import Snapshot

T = TypeVar("T")
logger = logging.getLogger(__name__)

#: After a slow run, a kind of call needs this many times more quick runs than at first.
_DISTRUST = 64
#: Longest block of a leader's calls by a snapshot; a child process makes longer ones.
_BRIEF_S = 0.01
#: Maximum number of kinds of call whose speed is remembered.
_KINDS = 10_000
_QUICK_CALL_S = 0.0002
_SLOW_CALL_S = 0.1
_INLINE_AFTER_RUNS = 16
#: Execution time of a call before the status names it.
_EXECUTING_REPORT_S = 1.0


class _Job(msgspec.Struct, gc=False):
    batches: list[tuple[int, Batch]]
    reads: list[Reading]
    kinds: set[Kind]
    calls: int
    began_s: float = 0.0


@dataclass(slots=True)
class _Aside(Generic[T]):
    """Other work that needs the executor, and so the thread; ``done`` gets its result on the loop."""

    work: Callable[[], T]
    done: Callable[[T], None]


class _PendingSnapshot(NamedTuple):
    slot: int
    child: Child


def _never() -> bool:
    return False


class Interrupted(Exception):
    """Stops a snapshot."""


def _patience(seconds: float, is_over: Callable[[], bool]) -> Callable[[], None]:
    """Return a function that raises Interrupted when ``is_over``, but not within the next ``seconds``."""
    until_s = time.monotonic() + seconds

    def go_on() -> None:
        if time.monotonic() > until_s and is_over():
            raise Interrupted

    return go_on


class ApplyThread:
    """An executor and its thread.

    ``done`` gets the results of a job's slots, None if it had none, and those of its reads. It runs as a step of the
    role, on the loop that created this object.
    """

    def __init__(
        self,
        executor: Executor,
        done: Callable[[Applied | None, list[Reply | Reading]], None],
        fail_stop: FailStop,
        crash_guard: CrashGuard | None = None,
    ) -> None:
        self._executor = executor
        self._crash_guard = crash_guard or CrashGuard()
        self._is_holding = False
        self._done = done
        self._fail_stop = fail_stop
        self._loop = asyncio.get_running_loop()
        self._jobs: queue.SimpleQueue[_Job | _Aside[Any] | None] = queue.SimpleQueue()
        #: The number of jobs on the thread, or on their way back from it.
        self._handed_over = 0
        #: The kinds of call that are executed on the loop.
        self._quick: set[Kind] = set()
        #: For each other kind, how many quick runs it has had; below 0 after a slow one.
        self._quick_runs: dict[Kind, int] = {}
        self._current: _Job | None = None
        self._collecting: asyncio.Task[None] | None = None
        self._thread = threading.Thread(target=self._run, name="concoord-executor", daemon=True)
        self._thread.start()

    def execute(self, decisions: Sequence[Decided], reads: list[Reading]) -> bool:
        """Execute decided slots, then reads. Return whether that was quick, so that ``done`` has run already.

        From a held slot on (see ``CrashGuard``), execute nothing.
        """
        guard = self._crash_guard
        if guard.held_slot is not None and self._holds(guard.held_slot, decisions):
            return False
        batches, entries = [], [reading.entry for reading in reads] if reads else []
        for decided in decisions:
            batch = decode_batch(decided.value)
            entries += batch.entries
            batches.append((decided.slot, guard.watched(decided.slot, batch) if guard.is_suspicious else batch))
        job = _Job(batches, reads, self._executor.kinds_of(entries), len(entries) or 1)
        if self._handed_over > 0 or not job.kinds <= self._quick:
            self._handed_over += 1
            self._jobs.put(job)
            return False
        applied, replies = self._perform(job)
        self._done(applied, replies)
        return True

    def _holds(self, held: int, decisions: Sequence[Decided]) -> bool:
        """Return whether the held slot is reached. Then the slots before it are executed, and nothing after it."""
        value = next((decided.value for decided in decisions if decided.slot == held), None)
        if value is None:
            return self._is_holding  # If not holding, the slot is still to come, or a snapshot includes it.
        self.execute([decided for decided in decisions if decided.slot < held], [])
        self._is_holding = True
        self._crash_guard.hold()
        self._run_aside(lambda: poison_slot(self._crash_guard, self._executor, value), self._fail_stop.fail)
        return True

    def restore(self, snapshot: ChunkedBytes) -> None:
        """Restore a snapshot, after the jobs that were handed over before."""

        def restore() -> Applied:
            has_state = self._executor.next_slot > 0
            gc.unfreeze()
            self._executor.restore(snapshot)
            if has_state:
                gc.collect()  # Collect cycles of the old state: once frozen, they would stay.
            # Otherwise the garbage collector scans a million new objects three times, blocking everything for some 0.2
            # s each time. The price: a cycle among these objects is never collected.
            gc.freeze()
            return self._executor.take_applied()

        self._run_aside(restore, lambda applied: self._done(applied, []))

    def take_snapshot(
        self, taken: Callable[[Snapshot | SnapshotFailed], None], has_to_be_brief: Callable[[], bool] = _never
    ) -> None:
        """Take a snapshot after the earlier jobs; ``taken`` gets an error if an object's state cannot be pickled.

        If it ``has_to_be_brief``, because calls wait, a child process makes a snapshot that is not done after a moment.
        The function is asked repeatedly, on the thread, since a follower may become leader meanwhile.
        """
        executor = self._executor

        def take() -> Snapshot | SnapshotFailed | _PendingSnapshot:
            slot, extra = executor.next_slot, executor.stop_sign
            try:
                if Child.is_possible():
                    try:
                        _patience(_BRIEF_S, has_to_be_brief)()
                        return Snapshot(slot, executor.snapshot(extra))
                    except Interrupted:
                        with contextlib.suppress(OSError):  # If there is no memory for a child, the calls have to wait.
                            return _PendingSnapshot(slot, Child(lambda: executor.snapshot(extra)))
                return Snapshot(slot, executor.snapshot(extra))
            except SnapshotFailed as error:  # An error in user code: the replica and its log go on.
                return error

        def done(result: Snapshot | SnapshotFailed | _PendingSnapshot) -> None:
            if isinstance(result, _PendingSnapshot):
                self._collecting = self._fail_stop.watch(self._loop.create_task(self._collect(result, taken)))
            else:
                taken(result)

        self._run_aside(take, done)

    async def _collect(self, pending: _PendingSnapshot, taken: Callable[[Snapshot | SnapshotFailed], None]) -> None:
        try:
            snapshot = Snapshot(pending.slot, await asyncio.to_thread(pending.child.collect))
        except (ChildFailed, OSError) as error:  # If user code is the cause, this attempt shows it.
            logger.warning("a snapshot is taken by this process after all: %s", error)
            self.take_snapshot(taken)
        else:
            self._fail_stop.step(taken, snapshot)

    def _run_aside(self, work: Callable[[], T], done: Callable[[T], None]) -> None:
        self._handed_over += 1
        self._jobs.put(_Aside(work, done))

    def executing(self) -> str:
        """Return the kinds of call ("Class.method") that have been running for more than a moment. Thread-safe."""
        job = self._current
        if job is None or time.monotonic() - job.began_s < _EXECUTING_REPORT_S:
            return ""
        return ", ".join(sorted(".".join(filter(None, kind)) for kind in job.kinds))  # A new object has no class yet.

    def close(self) -> None:
        """End the thread after the earlier jobs."""
        self._jobs.put(None)

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            try:
                if isinstance(job, _Aside):
                    self._loop.call_soon_threadsafe(self._fail_stop.step, self._back_from, job.done, job.work())
                    del job  # It may hold a snapshot while the thread waits for the next job.
                    continue
                applied, replies = self._perform(job)
            except BaseException as error:  # Diverged, out of memory: the role decides, on its loop.
                self._loop.call_soon_threadsafe(self._fail_stop.fail, error)
                return
            self._loop.call_soon_threadsafe(self._fail_stop.step, self._back, applied, replies)

    def _back_from(self, done: Callable[[T], None], result: T) -> None:
        self._handed_over -= 1
        done(result)

    def _back(self, applied: Applied | None, replies: list[Reply | Reading]) -> None:
        self._handed_over -= 1
        self._done(applied, replies)

    def _perform(self, job: _Job) -> tuple[Applied | None, list[Reply | Reading]]:
        """Execute a job. For a read that has to run again, return the read in place of its reply."""
        job.began_s = time.monotonic()
        self._current = job
        executor, applied = self._executor, None
        if job.batches:
            for slot, batch in job.batches:
                self._crash_guard.begin(slot)
                executor.apply_batch(slot, batch)
            self._crash_guard.end(executor.next_slot - 1)
            applied = executor.take_applied()
        replies: list[Reply | Reading] = []
        for reading in job.reads:
            reply = executor.read(reading.entry, reading.since_slot)
            replies.append(reading if reply is None else reply)
        self._current = None
        took_s = time.monotonic() - job.began_s
        if took_s > _QUICK_CALL_S * job.calls or not job.kinds <= self._quick:
            self._judge(job, took_s)
        return applied, replies

    # Tracking of quick kinds of call.

    def _judge(self, job: _Job, took_s: float) -> None:
        """Count a run as quick or slow for all kinds of call in the job, since only the whole job is timed."""
        runs, quick = self._quick_runs, self._quick
        for kind in job.kinds:
            if took_s >= _SLOW_CALL_S:
                runs[kind] = -_INLINE_AFTER_RUNS * _DISTRUST
                quick.discard(kind)
            elif took_s > _QUICK_CALL_S * job.calls:
                runs[kind] = _INLINE_AFTER_RUNS - 1 if kind in quick else min(0, runs.get(kind, 0))
                quick.discard(kind)
            elif kind not in quick:
                runs[kind] = runs.get(kind, 0) + 1
                if runs[kind] >= _INLINE_AFTER_RUNS:
                    quick.add(kind)
                    del runs[kind]
        if len(runs) + len(quick) > _KINDS:
            runs.clear()
            quick.clear()


# Finding the calls that kill replicas.

#: The file's name in a replica's own directory, and its prefix in a directory shared with others.
EXECUTING = "executing"
_PREFIX = "concoord-executing-"
_MAGIC = int.from_bytes(b"concoord", "little")
#: The words of the file. Slots and entries are stored plus 1, so that 0 means none.
_MAGIC_WORD, _EXECUTING, _AT_ENTRY, _SUSPECT, _DEATHS, _DIED_AT_ENTRY, _WAS_HELD = range(7)
_LAYOUT = struct.Struct("=7Q")
#: Above every slot.
_NEVER = 1 << 62
#: After this time the files of ensembles that are gone are removed.
_KEPT_S = 86400.0
_POISON_AFTER_DEATHS = 3


class _GuardedEntries(tuple[Entry, ...]):  # noqa: SLOT001  # Python has no slots for a tuple's subclass.
    """Entries that call ``reach`` with each index while they are iterated over."""

    _reach: Callable[[int], None]

    def __new__(cls, entries: tuple[Entry, ...], reach: Callable[[int], None]) -> _GuardedEntries:
        made = super().__new__(cls, entries)
        made._reach = reach
        return made

    def __iter__(self) -> Iterator[Entry]:
        for index, entry in enumerate(super().__iter__()):
            self._reach(index)
            yield entry


class CrashGuard:
    """Records which slot is executing, in a file that outlives the process, to find calls that kill replicas.

    A method may end its process (a native crash, ``os._exit``, out of memory), on every replica, and again after each
    restart. So each process writes its slot to a small memory-mapped file: a store costs no system call, and the kernel
    keeps it however the process ends. The file is not synced: after a crash of the machine it is useless.

    One death proves nothing: a busy process that somebody kills is always executing something. After
    ``_POISON_AFTER_DEATHS`` successive deaths in one slot, the next process does not execute it: it reports the slot's
    calls, and ends after ``POISON_RETRY_S``. The process after that tries once more, since the cause may be gone, and
    so on in turn. An executed slot is no longer suspected.

    A slot may have thousands of calls, so after the first death each call of that slot is recorded too.

    ``begin`` and ``end`` are for the thread that executes, one at a time.
    """

    def __init__(self, descriptor: int | None = None) -> None:
        """Use an open file of the right size, and own it. Without a file, nothing outlives the process."""
        self._descriptor = descriptor
        self._map = mmap.mmap(-1 if descriptor is None else descriptor, _LAYOUT.size)
        self._words = memoryview(self._map).cast("Q")
        self._judge_last_run()
        words = self._words
        self._suspect = words[_SUSPECT] - 1 if words[_SUSPECT] else _NEVER
        #: Whether a process has died in a slot that this one has not executed yet.
        self.is_suspicious = self._suspect != _NEVER
        #: Successive processes that have died in the suspected slot.
        self.deaths = words[_DEATHS]
        #: The entry of the suspected slot in which the last of them died, None if unknown.
        self.died_at = words[_DIED_AT_ENTRY] - 1 if words[_DIED_AT_ENTRY] else None
        is_held = self.deaths >= _POISON_AFTER_DEATHS and not words[_WAS_HELD]
        #: The slot that this process must not execute.
        self.held_slot = self._suspect if is_held and self._suspect != _NEVER else None

    @staticmethod
    def open(path: Path) -> CrashGuard:
        """Open the guard's file, or create it. Raises OSError if it belongs to another user, or is in use."""
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        try:
            _refuse_strangers(path, os.fstat(descriptor))
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            content = os.pread(descriptor, _LAYOUT.size, 0)
            if len(content) != _LAYOUT.size or _LAYOUT.unpack(content)[_MAGIC_WORD] != _MAGIC:
                content = _LAYOUT.pack(_MAGIC, *(0,) * 6)
            os.ftruncate(descriptor, _LAYOUT.size)
            os.pwrite(descriptor, content, 0)  # Otherwise a store would crash if the disk had no room for the page.
            return CrashGuard(descriptor)
        except BaseException:
            os.close(descriptor)
            raise

    def begin(self, slot: int) -> None:
        """Record that the slot is being executed."""
        self._words[_EXECUTING] = slot + 1

    def watched(self, slot: int, batch: Batch) -> Batch:
        """Return the batch to execute: the same one, but a suspected slot records each entry when it is reached."""
        if slot != self._suspect:
            return batch

        def reach(index: int) -> None:
            self._words[_AT_ENTRY] = index + 1

        return msgspec.structs.replace(batch, entries=_GuardedEntries(batch.entries, reach))

    def end(self, slot: int) -> None:
        """Record that the slot has been executed."""
        self._words[_EXECUTING] = 0
        if slot >= self._suspect:
            self._forget()

    def hold(self) -> None:
        """Record that this process skips the held slot, so that the next one tries it."""
        self._words[_WAS_HELD] = 1

    def close(self) -> None:
        """Release the file."""
        self._words.release()
        self._map.close()
        if self._descriptor is not None:
            os.close(self._descriptor)

    def _judge_last_run(self) -> None:
        words = self._words
        died_in = words[_EXECUTING]
        if died_in:
            words[_DEATHS] = words[_DEATHS] + 1 if died_in == words[_SUSPECT] else 1
            words[_SUSPECT], words[_DIED_AT_ENTRY] = died_in, words[_AT_ENTRY]
            words[_WAS_HELD] = words[_EXECUTING] = 0
        words[_AT_ENTRY] = 0

    def _forget(self) -> None:
        words = self._words
        words[_SUSPECT] = words[_DEATHS] = words[_WAS_HELD] = words[_AT_ENTRY] = words[_DIED_AT_ENTRY] = 0
        self._suspect, self.held_slot, self.is_suspicious = _NEVER, None, False


def _refuse_strangers(path: Path, found: os.stat_result) -> None:
    if not stat.S_ISREG(found.st_mode) or found.st_uid != os.geteuid():
        raise PermissionError(f"{path} is no file of this user")


def find_crash_guard(ensemble: str, index: int, directory: Path | None) -> CrashGuard:
    """Return a replica's crash guard, with its file in the replica's ``directory``, or else in the temporary one.

    Without a usable file, only the detection of poison slots is lost.
    """
    if directory is None:
        directory = Path(tempfile.gettempdir())
        _sweep(directory)
        path = directory / f"{_PREFIX}{ensemble}-{index}"
    else:
        path = directory / EXECUTING
    try:
        guard = CrashGuard.open(path)
    except OSError as error:
        logger.warning("if a method ends this process, nobody will know which: %s: %s", path, error)
        return CrashGuard()
    if guard.deaths:
        logger.warning("the last %d processes of replica %d died in one slot (%s)", guard.deaths, index, path)
    return guard


def _sweep(directory: Path) -> None:
    """Remove the files of ensembles that are gone."""
    old_s = time.time() - _KEPT_S
    for path in directory.glob(f"{_PREFIX}*"):
        with contextlib.suppress(OSError):  # Another user's, in use, or gone.
            if path.lstat().st_mtime < old_s:
                CrashGuard.open(path).close()
                path.unlink()


def poison_slot(guard: CrashGuard, executor: Executor, value: bytes) -> PoisonSlot:
    """Return the error for the held slot. It names the calls by the state in which they would be executed."""
    slot = -1 if guard.held_slot is None else guard.held_slot
    entries = decode_batch(value).entries
    suspects = entries if guard.died_at is None else entries[guard.died_at :][:1]
    return PoisonSlot(slot, guard.deaths, executor.calls_in(suspects))


# Snapshots by a child process.

#: Longest time before a child's first byte, or between two.
SILENCE_S = 60.0
_BLOCK_BYTES = 1 << 20
#: A lower priority than this process's.
_NICENESS = 5
#: Above every descriptor that a process has.
_DESCRIPTORS = 1 << 20

# Python warns of forks in a process with threads; see ``Child``.
warnings.filterwarnings("ignore", category=DeprecationWarning, module=__name__.replace(".", r"\."))


class ChildFailed(Exception):
    """The child process did not return a snapshot."""


class Child:
    """A forked process that works on a copy of this one's memory; see ``collect``.

    This is for a leader that must make a snapshot itself, because it is the only replica left, or became leader while
    it made one. Pickling a million small objects takes a second, in which they must not change; with a child, calls go
    on, at the price of a fork (some milliseconds). Redis saves its data in the same way.

    A fork copies only the forking thread, so a lock that another thread held stays locked in the child for ever. Hence
    the child runs only the pickler: no loop, no logging, nothing of Ray. First it closes every descriptor but the
    pipe's, or connections would outlive this process; it ends without cleanup. User code that it runs
    (``__getstate__``, ``__reduce__``) may still wait for such a lock. So ``collect`` gives up on a child that writes
    nothing for ``SILENCE_S``.
    """

    def __init__(self, work: Callable[[], ChunkedBytes]) -> None:
        """Fork, and have the child run ``work``. Raises OSError if the fork fails."""
        self._descriptor, into = os.pipe()
        try:
            self._pid = os.fork()
        except OSError:
            os.close(self._descriptor)
            os.close(into)
            raise
        if self._pid == 0:
            _run_child(work, into)
        os.close(into)

    @staticmethod
    def is_possible() -> bool:
        """Forking is not safe on macOS, whose own libraries do not survive it."""
        return sys.platform == "linux"

    def collect(self, silence_s: float = SILENCE_S) -> ChunkedBytes:
        """Wait for the child's result, and return it. Raises ChildFailed; the child has ended in any case."""
        try:
            made = self._read(silence_s)
        except BaseException:
            os.kill(self._pid, signal.SIGKILL)  # Its pid cannot be reused before ``waitpid``.
            raise
        finally:
            os.close(self._descriptor)
            status = _status_of(self._pid)
        if status != 0:
            raise ChildFailed(f"the child ended with status {status}")
        return made

    def _read(self, silence_s: float) -> ChunkedBytes:
        with contextlib.suppress(OSError, AttributeError):  # Only for speed, and not possible everywhere.
            fcntl.fcntl(self._descriptor, fcntl.F_SETPIPE_SZ, _BLOCK_BYTES)
        poll = select.poll()
        poll.register(self._descriptor, select.POLLIN | select.POLLHUP)
        read = ChunkedBytes()
        while True:
            if not poll.poll(silence_s * 1000):
                raise ChildFailed(f"the child has said nothing for {silence_s} s")
            if not (data := os.read(self._descriptor, _BLOCK_BYTES)):
                return read
            read.write(data)


def _status_of(pid: int) -> int:
    """Return a child's exit status; -1 if other code in this process has already collected it."""
    try:
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    except ChildProcessError:
        return -1


def _run_child(work: Callable[[], ChunkedBytes], into: int) -> None:
    """Run the child process. Never returns."""
    status = 1
    try:
        os.closerange(3, into)
        os.closerange(into + 1, _DESCRIPTORS)
        os.nice(_NICENESS)
        for piece in work().pieces:
            left = memoryview(piece)
            while left:
                left = left[os.write(into, left) :]
        status = 0
    finally:
        os._exit(status)
