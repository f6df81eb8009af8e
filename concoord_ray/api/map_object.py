"""The replicated object behind ``durable_map``: an ordinary class, which uses only what any user's class can.

It knows an item only by a **key** of 16 bytes, and never unpickles an item or a result. It keeps them as **records** in
a few byte arrays, since an upgrade copies the state and replicas compare it, and a million values would make both slow.
A record has the keys of some items, and a pickle for them. The callers (``durable_maps``) work out what is left to do.

Each call of ``durable_map`` begins a **run**. That upgrades the object to a subclass with the run's settings, and
forgets the failures and the chunks that wait. Every caller that is still there then adds those of its items that have
no result and are not **claimed**. An item is claimed from ``add`` to the end of the run, and into the next if it is
running. ``add`` refuses a caller that has not read all claims, so no item is added twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
import time
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from ray import cancel, kill

import concoord_ray as concoord

KEY_BYTES = 16
#: One call brings or fetches about this many bytes of records.
PAGE_BYTES = 1 << 20
#: The start of a record: the sizes of its keys and of its data.
_HEADER = "<QQ"
_HEADER_BYTES = struct.calcsize(_HEADER)
#: The start of the data of a failure that Ray has reported. One text follows, and not a worker's tracebacks.
OF_RAY = b"Ray: "
_SHOWN_FAILURES = 3
#: The pause before an item's first retry. It doubles with each further one.
_BACKOFF_S = 1.0
_MOST_BACKOFF_S = 60.0

#: The keys of some items, the pickled list of those, the positions of the ones to run, and how often these have failed.
#: Without positions, all items are to run.
Chunk = tuple[bytes, bytes, "list[int] | None", int]


def make_record(keys: bytes, data: bytes) -> bytes:
    """Return the bytes of a record."""
    return b"".join((struct.pack(_HEADER, len(keys), len(data)), keys, data))


def take_record(records: bytearray) -> tuple[bytes, bytes] | None:
    """Remove the first record, and return its keys and its data. Return None if it is not complete."""
    if len(records) < _HEADER_BYTES:
        return None
    keys_bytes, data_bytes = struct.unpack_from(_HEADER, records)
    middle = _HEADER_BYTES + keys_bytes
    if len(records) < middle + data_bytes:
        return None
    record = bytes(records[_HEADER_BYTES:middle]), bytes(records[middle : middle + data_bytes])
    del records[: middle + data_bytes]
    return record


def _positions_of(chunk: Chunk) -> Sequence[int]:
    keys, _, positions, _ = chunk
    return range(len(keys) // KEY_BYTES) if positions is None else positions


def _keys_at(keys: bytes, positions: Sequence[int]) -> bytes:
    if len(positions) * KEY_BYTES == len(keys):
        return keys
    return b"".join([keys[position * KEY_BYTES : (position + 1) * KEY_BYTES] for position in positions])


class _Attempt(NamedTuple):
    """A chunk that is in flight, with the settings that it has got."""

    chunk: Chunk
    ref: Any
    #: None for a task.
    actor: Any
    run: int
    resources: str
    timeout_s: float | None


class _MapProgress:
    """The counts of items. Only ``n_done`` includes earlier runs."""

    def __init__(self, n_done: int, n_running: int) -> None:
        self.n_done = n_done
        self.n_running = n_running
        self.n_waiting = self.n_failed = self.n_ended = 0
        self.began_s = self.latest_s = time.time()
        self.first_failures: list[str] = []

    def note_end(self, n_done: int, n_failed: int, summaries: list[str]) -> None:
        self.n_done += n_done
        self.n_failed += n_failed
        self.n_ended += n_done + n_failed
        self.latest_s = time.time()
        self.first_failures += summaries[: _SHOWN_FAILURES - len(self.first_failures)]

    def __repr__(self) -> str:
        rate = self.n_ended / max(self.latest_s - self.began_s, 1e-3)
        counts = (
            f"{self.n_done:,} done, {self.n_failed:,} failed, {self.n_running:,} running, {self.n_waiting:,} waiting"
        )
        failures = f"; first failures: {'; '.join(self.first_failures)}" if self.first_failures else ""
        return f"{counts}, {rate:,.{0 if rate >= 100 else 2}f} items/s{failures}"


class MapOfChunks:
    """Runs chunks by a task or on a pool of actors, and keeps their outcomes."""

    # Each run sets these in its subclass, so that they change in one step with the environment.

    #: A task that runs a chunk, or the class of actors that do (``map_workers``).
    task: Any = None
    is_pool = False
    #: The resources that it asks Ray for, as text.
    resources = ""
    #: Whether Ray runs a call again if its process dies.
    is_retried_by_ray = False
    max_in_flight = 1
    retries = 0
    timeout_s: float | None = None

    def __init__(self) -> None:
        self.progress = _MapProgress(0, 0)
        self._run = 0
        #: The records that callers read: of results, of claims, which have no data, and of failures.
        self._results = bytearray()
        self._claims = bytearray()
        self._failures = bytearray()
        #: The chunks that wait: those that are to run again, and after them the records of those that were added.
        self._repeats: deque[Chunk] = deque()
        self._added = bytearray()
        self._n_added = 0
        #: The number of chunks that wait for a retry.
        self._n_delayed = 0
        self._running: dict[int, _Attempt] = {}
        self._n_attempts = 0
        #: The actors of this run that have no chunk. One that is starting has a call that tells when it runs.
        self._starting: dict[Any, tuple[Any, Any]] = {}
        self._idle: list[Any] = []
        self._is_over = asyncio.Event()

    def __repr__(self) -> str:
        return f"<DurableMap: {self.progress}>"

    # For callers.

    def begin(self) -> None:
        """Begin a run. Chunks in flight go on, unless the new settings suggest that they will never end."""
        self._run += 1
        self.progress = _MapProgress(self.progress.n_done, self.progress.n_running)
        for of_last_run in (self._claims, self._failures, self._repeats, self._added):
            of_last_run.clear()
        self._n_added = self._n_delayed = 0
        for number, attempt in self._running.items():
            positions = _positions_of(attempt.chunk)
            self._claims += make_record(_keys_at(attempt.chunk[0], positions), b"")
            if attempt.resources != self.resources:  # The cluster may never have had those.
                self._abort(number)
            elif self.timeout_s is not None:  # Its own does not count a constructor that hangs, or the wait for a node.
                concoord.call_later(min(self.timeout_s * len(positions), 1e9), self._abort, number)
        self._go_on()

    def add(self, run: int, claims_bytes: int, keys: bytes, chunks: bytes, n_chunks: int) -> bool:
        """Claim keys, and queue the records of their chunks.

        Returns False, and does nothing, if there is a run or a claim that the caller has not read.
        """
        if (run, claims_bytes) != (self._run, len(self._claims)):
            return False
        self._claims += make_record(keys, b"")
        self._added += chunks
        self._n_added += n_chunks
        self.progress.n_waiting += len(keys) // KEY_BYTES
        self._go_on()
        return True

    @concoord.readonly
    def read(self, run: int, starts: list[int]) -> tuple[int, list[bytes], int]:
        """Return the run, a page each of results, claims and failures, and how many older chunks are in flight."""
        if run != self._run:
            starts = [starts[0], 0, 0]
        pages = []
        for records, start in zip((self._results, self._claims, self._failures), starts, strict=True):
            if start > len(records):
                raise concoord.ConcoordError("The map has gone back to an earlier state. Call durable_map again.")
            pages.append(bytes(records[start : start + PAGE_BYTES]))
        return self._run, pages, sum(attempt.run != self._run for attempt in self._running.values())

    async def wait(self, timeout_s: float) -> None:
        """Return when no chunk is left, or after this time."""
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._is_over.wait(), timeout_s)

    # Running chunks.

    @property
    def _n_waiting(self) -> int:
        return len(self._repeats) + self._n_added

    def _take_chunk(self) -> Chunk:
        if self._repeats:
            return self._repeats.popleft()
        record = take_record(self._added)
        assert record is not None
        self._n_added -= 1
        return *record, None, 0

    def _go_on(self) -> None:
        """Start as many chunks and actors as are allowed, and kill the actors that are needed no more."""
        while self._n_waiting and len(self._running) < self.max_in_flight and (self._idle or not self.is_pool):
            self._start(self._take_chunk(), self._idle.pop() if self.is_pool else None)
        if self._n_waiting or self._n_delayed:
            n_wanted = min(self._n_waiting, self.max_in_flight - len(self._running)) if self.is_pool else 0
            while len(self._starting) + len(self._idle) < n_wanted:
                # An actor gets a chunk only when it runs. The cluster may have no room for all of them.
                actor = self.task.remote()
                ref = actor.ready.remote()
                readiness = ref.future()
                readiness.add_done_callback(partial(self._take_actor, actor))
                self._starting[actor] = ref, readiness
        else:
            self._kill_spare_actors()
        if self._n_waiting or self._n_delayed or self._running:
            self._is_over.clear()
        else:
            self._is_over.set()

    def _kill_spare_actors(self) -> None:
        for ref, readiness in self._starting.values():
            # To read the call's error, the replicas would import Ray, which holds up other objects for a moment.
            readiness.cancel()
            cancel(ref)
        for actor in (*self._starting, *self._idle):
            kill(actor)
        self._starting = {}
        self._idle = []

    def _take_actor(self, actor: Any, readiness: Any) -> None:
        if self._starting.pop(actor, None) is not None:
            readiness.exception()  # If the actor could not start, its first chunk fails with the reason.
            self._idle.append(actor)
            self._go_on()

    def _start(self, chunk: Chunk, actor: Any) -> None:
        keys, items, positions, _ = chunk
        n_items = len(_positions_of(chunk))
        callee = self.task if actor is None else actor.run
        if n_items > 1 and self.is_retried_by_ray:  # After two crashes it is split, to find the item at fault.
            callee = callee.options(**{"max_retries" if actor is None else "max_task_retries": 1})
        self.progress.n_waiting -= n_items
        try:
            ref = callee.remote(items, positions, len(keys) // KEY_BYTES)
        except concoord.FrameTooLarge:
            text = f"FrameTooLarge: The chunk has {len(items):,} bytes. Give a smaller chunksize, or pass paths."
            self._fail(chunk, self._run, text, [text])
            self._idle += [] if actor is None else [actor]
            return
        self._n_attempts += 1
        self._running[self._n_attempts] = _Attempt(chunk, ref, actor, self._run, self.resources, self.timeout_s)
        self.progress.n_running += n_items
        ref.future().add_done_callback(partial(self._finish, self._n_attempts))

    def _abort(self, number: int) -> None:
        attempt = self._running.get(number)
        if attempt is not None and attempt.actor is None:
            cancel(attempt.ref, force=True)
        elif attempt is not None:
            kill(attempt.actor)

    def _finish(self, number: int, outcome: Any) -> None:
        attempt = self._running.pop(number)
        keys, items, _, n_failures = attempt.chunk
        positions = _positions_of(attempt.chunk)
        self.progress.n_running -= len(positions)
        error = outcome.exception()
        if attempt.actor is not None and error is None and attempt.run == self._run:
            self._idle.append(attempt.actor)
        elif attempt.actor is not None:
            kill(attempt.actor)

        if error is None:
            results, failed, tracebacks, summaries = outcome.result()
            if len(failed) < len(positions):
                done = sorted(set(positions).difference(failed)) if failed else positions
                self._results += make_record(_keys_at(keys, done), results)
                self.progress.note_end(len(done), 0, [])
            if failed:
                self._fail((keys, items, failed, n_failures), attempt.run, tracebacks, summaries)
        elif len(positions) > 1 and attempt.run == self._run:
            self._repeats.extendleft([(keys, items, [position], n_failures) for position in reversed(positions)])
            self.progress.n_waiting += len(positions)
        else:
            text = f"{type(error).__name__}: {error}"
            if isinstance(error, concoord.ResultTooLarge):  # Its own advice is for the author of a method.
                text = "ResultTooLarge: It has over half of max_frame_bytes. Write it to storage, and return its path."
            elif attempt.timeout_s is not None:
                text += "\nAn item's process is also ended if the item does not stop at its timeout."
            self._fail(attempt.chunk, attempt.run, text, [text.partition("\n")[0][:200]])
        self._go_on()

    def _fail(self, chunk: Chunk, run: int, tracebacks: bytes | str, summaries: list[str]) -> None:
        """Give failed items another attempt, or record their failure."""
        keys, items, positions, n_failures = chunk
        n_items = len(_positions_of(chunk))
        if run != self._run:  # The present code may have the fix.
            self._repeats.appendleft((keys, items, positions, 0))
        elif n_failures < self.retries:
            self._n_delayed += 1
            backoff_s = min(_BACKOFF_S * 2 ** min(n_failures, 16), _MOST_BACKOFF_S)
            concoord.call_later(backoff_s, self._retry, run, (keys, items, positions, n_failures + 1))
        else:
            data = OF_RAY + tracebacks.encode(errors="replace") if isinstance(tracebacks, str) else tracebacks
            self._failures += make_record(_keys_at(keys, _positions_of(chunk)), data)
            self.progress.note_end(0, n_items, summaries)
            return
        self.progress.n_waiting += n_items

    def _retry(self, run: int, chunk: Chunk) -> None:
        if run == self._run:
            self._n_delayed -= 1
            self._repeats.appendleft(chunk)
            self._go_on()
