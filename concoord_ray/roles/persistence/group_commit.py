"""Group commit for an acceptor: sync many records with one fsync, and only then send the replies that depend on them.

A **submission** is some records and a callback. To **release** it is to run the callback, which sends those replies.
Releases happen in order of submission. After a streak of quick commits, a lone submission is synced on the event loop,
which saves two thread switches. After any error the committer is **broken**, and releases nothing more.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Sequence
from queue import Empty, SimpleQueue

import msgspec

from concoord_ray.roles.telemetry.metric_definitions import SYNC_DURATION, Meter
from concoord_ray.storage.disk.acceptor_state import Stored


class _Submission(msgspec.Struct, frozen=True):
    records: Sequence[Stored]
    release: Callable[[], None]


#: A commit counts as quick if it takes less than this.
_QUICK_COMMIT_S = 0.002
#: After this many quick commits in a row, the next ones run on the event loop.
_INLINE_AFTER_COMMITS = 16


class GroupCommit:
    """Writes records to disk on its own thread. All records that arrive during one commit go into the next.

    While the disk is quick, commits run on the event loop instead, because two switches between threads take half as
    long as an fsync. Each submission has a ``release`` callback, which sends the messages that depend on its records.
    It is called on the loop **in the order of submission, after all records up to its own are durable** (Rule P2).
    After the first error ``failed`` is called once, and nothing is released any more.

    Callers must bound what they submit: an acceptor gets no more than the slots that a leader may have in flight.
    """

    def __init__(
        self,
        append: Callable[[Sequence[Stored]], None],
        loop: asyncio.AbstractEventLoop,
        failed: Callable[[BaseException], None],
    ) -> None:
        """Start the commit thread. ``append`` makes records durable, and ``failed`` is called at the first error."""
        self.meter = Meter()  # Collects the durations of the syncs, for the metrics.
        self._append = append
        self._loop = loop
        self._failed = failed
        #: Submissions, and None after the last.
        self._queue: SimpleQueue[_Submission | None] = SimpleQueue()
        #: The number of submissions that are not released yet, and the number of consecutive quick commits.
        self._unreleased = 0
        self._quick_commits = 0
        self._is_broken = False
        self._is_closed = False
        self._ended = asyncio.Event()  # Set when the commit thread has exited.
        threading.Thread(target=self._run, name="group-commit", daemon=True).start()

    def submit(self, records: Sequence[Stored], release: Callable[[], None]) -> None:
        """Make records durable, then call ``release`` on the loop.

        If nothing is in flight, ``release`` is called before this returns, provided that there are no records, or that
        the disk is quick.
        """
        if self._is_closed:
            raise RuntimeError("submit() after close(): these records would never become durable.")
        if self._is_broken:
            return  # The acceptor is stopping, and must not send replies that are not durable.
        if not records and not self._unreleased:
            release()
            return
        self._unreleased += 1
        submission = _Submission(records, release)
        if self._unreleased > 1 or self._quick_commits < _INLINE_AFTER_COMMITS:
            self._queue.put(submission)
            return
        try:
            took_s = self._commit(records)
        except BaseException as error:
            self._break(error)
            return
        self._release([submission], took_s)

    async def close(self) -> None:
        """Wait until everything submitted is durable and released, or has failed, and end the thread."""
        if not self._is_closed:
            self._is_closed = True
            self._queue.put(None)
        await self._ended.wait()

    def _run(self) -> None:
        """On the commit thread, sync all queued submissions together and have the loop release them, until closed."""
        is_last = False
        while not is_last:
            group, is_last = self._next_group()
            try:
                took_s = self._commit([record for submission in group for record in submission.records])
            except BaseException as error:
                self._loop.call_soon_threadsafe(self._break, error)
                break
            self._loop.call_soon_threadsafe(self._release, group, took_s)
        self._loop.call_soon_threadsafe(self._ended.set)

    def _commit(self, records: Sequence[Stored]) -> float:
        """Make records durable, and return how long that took; 0 if there are none."""
        if not records:
            return 0.0
        began_s = time.monotonic()
        self._append(records)
        return time.monotonic() - began_s

    def _next_group(self) -> tuple[list[_Submission], bool]:
        """Wait for submissions. Return all that are queued, and whether ``close`` has ended the queue."""
        group = []
        submission = self._queue.get()
        while submission is not None:
            group.append(submission)
            try:
                submission = self._queue.get_nowait()
            except Empty:
                return group, False
        return group, True

    def _release(self, group: Sequence[_Submission], took_s: float) -> None:
        """On the loop, record a commit's duration, and run the callbacks of its now durable submissions in order."""
        if took_s > 0:  # It is 0 if the group had no records, which says nothing about the disk.
            self.meter.observed[SYNC_DURATION].append(took_s)
            if took_s < _QUICK_COMMIT_S:
                self._quick_commits += 1
            else:
                self._quick_commits = 0
        for submission in group:
            if self._is_broken:
                return
            try:
                submission.release()
            except Exception as error:  # The messages of this step are half sent, so no other step may follow.
                self._break(error)
            self._unreleased -= 1

    def _break(self, error: BaseException) -> None:
        if not self._is_broken:
            self._is_broken = True
            self._failed(error)
