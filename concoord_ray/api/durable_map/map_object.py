"""The replicated object behind ``durable_map``, a resumable batch job. It uses only the public API.

It schedules *chunks* of items, one Ray call each, as tasks or on a pool of actors. An *attempt* is a chunk in flight,
and is *void* if the user has asked to redo its items. A pool's actor is *unplaced* until Ray has started its process.

The object knows an item only by a 16-byte **key**, and never unpickles items or results. It stores **records** (keys
plus one pickle) in a few byte arrays, since upgrades copy the state and replicas compare it, and a million values would
make both slow. The clients (``durable_maps``) work out what is left to do. Clients of the previous release upgrade the
object to their own class, so each class must work with the other's state. The state machine reads
``progress.n_waiting`` to tell whether a map still needs its dispatcher, the actor that submits its Ray calls.

Each call of ``durable_map`` starts a **run**, which upgrades the object to a subclass with the run's settings, and
discards failures and queued chunks. Every remaining client then rereads all records, and adds its items that have no
result and are not **claimed**. An item is claimed from ``add`` to the end of the run, and into the next run if it is
still running. ``add`` rejects a client that has not read all claims, so no item is added twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from ray import cancel, kill

import concoord_ray as concoord

KEY_BYTES = 16
#: In a record of results, this tombstone replaces the key of a discarded result.
_NO_KEY = bytes(KEY_BYTES)
#: The start of a record: the sizes of its keys and of its data.
_HEADER = "<QQ"
_HEADER_BYTES = struct.calcsize(_HEADER)
#: The prefix of a failure record's data if Ray reported the error. One message follows, not a worker's tracebacks.
OF_RAY = b"Ray: "
_SHOWN_FAILURES = 3
#: The backoff after the first failure of an item or a constructor. It doubles with each further failure.
_BACKOFF_S = 1.0
_MAX_BACKOFF_S = 60.0
#: An empty pool fails the run after this many consecutive actors have failed to start.
_MAX_FAILED_STARTS = 3
#: The grace period for an actor's shutdown, after which it is killed. Ray uses the same period.
ENDING_S = 30.0
#: The interval at which the cluster's CPUs are counted.
_RECOUNT_S = 2.0
#: To show demand to an autoscaler, keep one extra request queued in Ray per this many CPUs, with this minimum.
_CPUS_PER_SPARE = 4
_FEWEST_SPARES = 4
#: An object's pending calls are limited, and a pool needs two for each chunk in flight.
_MAX_IN_FLIGHT = 50_000

#: The name of a function, and a hash of each of its plain bound arguments, by the parameter's name.
Signature = tuple[str, dict[str, bytes]]
#: The hashes of a function's code, by their kind, and of the variables that it reads, by their names (``map_source``).
Source = tuple[dict[str, bytes], dict[str, bytes]]


def describe_change(old: Signature, new: Signature) -> str:
    """Say how two signatures differ, without the values of arguments, which may be secrets."""
    old_name, old_hashes = old
    new_name, new_hashes = new
    if old_name != new_name:
        return f"the function {old_name}, and not {new_name}"
    changed = [name for name in old_hashes | new_hashes if old_hashes.get(name) != new_hashes.get(name)]
    return f"{old_name} with another value for {', '.join(changed)}"


def has_other_code(old: Source | None, new: Source) -> bool:
    """Return whether a function's code was edited. It was not if any kind of hash is equal, or none is comparable."""
    matches = [old[0][kind] == hashed for kind, hashed in new[0].items() if old is not None and kind in old[0]]
    return bool(matches) and not any(matches)


def describe_edit(name: str, old: Source | None, new: Source, *, may_be_fix: bool = False) -> str:
    """Say how the sources of the function ``name`` differ, or return "". With ``may_be_fix``, its code may differ."""
    old_variables = {} if old is None else old[1]
    if changed := [variable for variable, hashed in new[1].items() if old_variables.get(variable, hashed) != hashed]:
        return f"{name} with another value for {', '.join(changed)}"
    return f"{name} with other code" if has_other_code(old, new) and not may_be_fix else ""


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


def split_keys(keys: bytes) -> list[bytes]:
    """Split a record's concatenated keys."""
    return [keys[start : start + KEY_BYTES] for start in range(0, len(keys), KEY_BYTES)]


def _backoff_s(n_earlier_failures: int) -> float:
    return min(_BACKOFF_S * (1 << min(n_earlier_failures, 16)), _MAX_BACKOFF_S)


class _Chunk(NamedTuple):
    """The items for one Ray call."""

    keys: bytes
    #: The pickled list of the items.
    items: bytes
    #: The positions of the items that are to run, or None for all.
    chosen: list[int] | None = None
    #: How often these items have failed, and how many actors have died running them since the last failure.
    n_failures: int = 0
    n_deaths: int = 0

    @property
    def positions(self) -> Sequence[int]:
        return range(len(self.keys) // KEY_BYTES) if self.chosen is None else self.chosen

    @property
    def chosen_keys(self) -> bytes:
        if self.chosen is None:
            return self.keys
        return b"".join([self.keys[position * KEY_BYTES : (position + 1) * KEY_BYTES] for position in self.chosen])

    def only(self, positions: list[int]) -> _Chunk:
        return _Chunk(self.keys, self.items, positions, self.n_failures)


class _Attempt(NamedTuple):
    """A chunk in flight, with the settings that it was started with."""

    chunk: _Chunk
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

    def record_end(self, n_done: int, n_failed: int, summaries: list[str]) -> None:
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


class _ActorPool:
    """The actors that are not running a chunk. Each is unplaced, then loads the user's instance, idles, and exits."""

    #: By actor, the keys of the items that it has finished. Their output may be buffered until the actor has ended.
    finished_by: dict[Any, bytearray] | None = None
    #: The keys of the items whose actors have failed to end cleanly, and the last such error.
    unflushed = b""
    flush_error = ""

    def __init__(self, on_change: Callable[[], None]) -> None:
        """Track the actors that run no chunk. ``on_change`` reruns the scheduler when an actor's state changes."""
        self._on_change = on_change
        #: Actors without a process yet, each with the ref and the future of its ``ready`` call.
        self._unplaced: dict[Any, tuple[Any, Any]] = {}
        self._loading: dict[Any, None] = {}  # An ordered set of the actors that are constructing the user's instance.
        self.idle: list[Any] = []
        #: Actors that are shutting down, each with the timer that kills it.
        self.ending: dict[Any, Any] = {}
        self.n_bad_ends = 0  # The number of constructed actors that failed to shut down cleanly.
        #: The number of consecutive start failures, and the last failure's traceback and pickled exception.
        self._n_failures = 0
        self.last_failure = "", b""
        #: The backoff timer. No actor is created while it is set.
        self._pause: Any = None

    def __len__(self) -> int:
        return len(self._unplaced) + len(self._loading) + len(self.idle)

    @property
    def is_hopeless(self) -> bool:
        """Whether actors keep failing to start, and no remaining actor could still succeed."""
        # Ray may be starting an unplaced actor, or may never find capacity for it. So wait only during the backoff.
        awaits_process = bool(self._unplaced) and self._pause is not None
        has_actors = bool(self._loading or self.idle or self.ending)
        return self._n_failures >= _MAX_FAILED_STARTS and not has_actors and not awaits_process

    def grow(self, size: int, cls: Any, *, has_busy_actors: bool) -> None:
        """Create actors up to this size, unless too many have just failed to start."""
        if self._pause is not None or (self._n_failures >= _MAX_FAILED_STARTS and not has_busy_actors):
            return
        while len(self) < size:
            actor = cls.remote()
            ref = actor.ready.remote()
            outcome = ref.future()
            outcome.add_done_callback(partial(self._note_placed, actor, self._n_failures))
            self._unplaced[actor] = ref, outcome

    def shrink(self, size: int) -> None:
        """Stop the actors beyond ``size``, starting with those that are furthest from being able to run a chunk."""
        while len(self) > size:
            if self._unplaced:  # It has run none of the user's code, so it needs no clean shutdown.
                actor, (ref, outcome) = self._unplaced.popitem()
                # Cancel the future first: unpickling the kill's error would import Ray, and stall other objects.
                outcome.cancel()
                cancel(ref)
                kill(actor)
            elif self._loading:  # It is constructing the user's instance. ``end`` lets it exit cleanly.
                actor, _ = self._loading.popitem()
                self.end(actor, is_constructed=False)
            else:
                self.end(self.idle.pop())

    def _note_placed(self, actor: Any, n_failures_before: int, outcome: Any) -> None:
        if self._unplaced.pop(actor, None) is None:
            return
        if outcome.exception() is None:
            self._load(actor)
        else:
            self._record_early_death(actor, n_failures_before, outcome.exception())
            self._on_change()

    def _load(self, actor: Any) -> None:
        """Have an actor construct the user's instance, unless it has one."""
        self._loading[actor] = None
        actor.load.remote().future().add_done_callback(partial(self._note_loaded, actor, self._n_failures))

    def _note_loaded(self, actor: Any, n_failures_before: int, outcome: Any) -> None:
        """Handle the outcome of ``load``, which constructs the user's instance: mark the actor idle, or back off."""
        error = outcome.exception()
        if actor not in self._loading:  # ``shrink`` has stopped it meanwhile.
            return
        del self._loading[actor]
        if error is not None:  # The actor died. ``n_failures_before`` makes actors that die together count once.
            self._record_early_death(actor, n_failures_before, error)
        elif outcome.result() is not None:  # The constructor raised: this is its traceback and pickled error.
            self.end(actor, is_constructed=False)
            self._record_failure(*outcome.result())
        else:
            self.idle.append(actor)
            self.forget_failures()
        self._on_change()  # Reruns the scheduler.

    def _record_early_death(self, actor: Any, n_failures_before: int, error: BaseException) -> None:
        kill(actor)
        self._take_finished(actor)
        if self._n_failures == n_failures_before:  # Actors that die together, as in a node failure, count once.
            self._record_failure(f"{type(error).__name__}: {error}", b"")

    def _record_failure(self, traceback: str, pickled_error: bytes) -> None:
        self._cancel_pause()
        self._pause = concoord.call_later(_backoff_s(self._n_failures), self._end_pause)
        self._n_failures += 1
        self.last_failure = traceback, pickled_error

    def forget_failures(self) -> None:
        """Reset the failure count and the backoff, since the next actor has a better chance to start."""
        self._n_failures = 0
        self._cancel_pause()

    def _cancel_pause(self) -> None:
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None

    def _end_pause(self) -> None:
        self._pause = None
        self._on_change()

    def record_death(self, actor: Any) -> None:
        """Discard an actor that died while running a chunk."""
        kill(actor)  # Ray may take a minute to detect a lost node, and may then lack the capacity to restart it.
        self._take_finished(actor)
        self.forget_failures()  # The dead actor may have held the memory that other actors needed to start.
        while self.idle:  # Idle actors may have died too, so check each before giving it the chunk.
            self._load(self.idle.pop())

    def record_finished(self, actor: Any, keys: bytes) -> None:
        """Record that an actor has finished these items."""
        self.finished_by = self.finished_by or {}
        self.finished_by.setdefault(actor, bytearray()).extend(keys)

    def _take_finished(self, actor: Any) -> bytes:
        return bytes((self.finished_by or {}).pop(actor, b""))

    def end(self, actor: Any, *, is_constructed: bool = True) -> None:
        """Let an actor finish its call, dispose of its instance, and exit. Kill it if that takes too long."""
        if actor not in self.ending:
            self.ending[actor] = concoord.call_later(ENDING_S, kill, actor)
            closed = partial(self._note_closed, actor, is_constructed=is_constructed)
            actor.close.remote().future().add_done_callback(closed)

    def _note_closed(self, actor: Any, outcome: Any, *, is_constructed: bool) -> None:
        self.ending.pop(actor).cancel()
        actor.__ray_terminate__.remote()
        error = outcome.exception()
        keys = self._take_finished(actor)
        if error is not None and keys:
            self.unflushed += keys
            self.flush_error = f"{type(error).__name__}: {error}"
        if is_constructed:
            self.n_bad_ends += error is not None
            self.forget_failures()
        self._on_change()


class MapOfChunks:
    """Runs chunks as tasks or on a pool of actors, and stores their outcomes."""

    # Each run sets these attributes in its subclass, so that they change atomically with the job's environment.

    #: The Ray task or actor class that runs a chunk (``map_workers``).
    task: Any = None
    is_pool = False
    signature: Signature = "", {}
    #: The signature of bound arrays, models and mappings. A saved map may lack it.
    data_signature: Signature = "", {}
    source: Source = {}, {}
    #: The handles of unnamed objects that ``task`` uses, which keep those alive.
    handles: tuple[Any, ...] = ()
    #: The resources that ``task`` requests, as text; and whether it holds any, so that Ray limits its concurrency.
    resources = ""
    holds_resources = False
    #: How often a chunk is retried if its process dies, or -1 for always. Ray retries tasks, and we retry for a pool.
    crash_retries = 0
    #: None follows the cluster's CPU count: ``first_n_cpus`` at the start of the run, then the task ``count_cpus``.
    max_in_flight: int | None = None
    first_n_cpus = 0
    count_cpus: Any = None
    retries = 0
    timeout_s: float | None = None
    #: One call fetches at most this many bytes of records.
    page_bytes = 0

    #: A run, and its ``data_signature``. It is stale if the last run's saved class lacked this attribute.
    _data_of_run: tuple[int, Signature | None] = 0, None
    #: Likewise a run, and its ``source``.
    _source_of_run: tuple[int, Source | None] = 0, None
    #: Whether this run has discarded the failures or the queue of an unfinished run, and has added no item yet.
    _was_stopped = False
    #: The ranges of ``_results`` that earlier code has computed, and the last run that had such code.
    _earlier: tuple[tuple[int, int], ...] = ()
    _last_earlier_run = -1
    #: The handles of unnamed objects in the items.
    _held: tuple[Any, ...] = ()

    def __init__(self) -> None:
        self.progress = _MapProgress(0, 0)
        self._run = 0  # The number of the current run.
        #: The function (name and argument hashes) that the results belong to. ``begin`` compares it with the next
        #: run's.
        self._signature = self.signature
        self._data_of_run = self._run, self.data_signature  # Likewise, the hashes of its bound arrays and models.
        self._source_of_run = self._run, self.source
        #: The records that callers read: of results, of claims, which have no data, and of failures.
        self._results = bytearray()
        self._claims = bytearray()
        self._failures = bytearray()
        #: The queue: first the chunks to retry, then the records of newly added chunks.
        self._repeats: deque[_Chunk] = deque()
        self._added = bytearray()
        self._n_added = 0  # The number of chunks in ``_added``.
        #: The number of chunks that are backing off before a retry.
        self._n_delayed = 0
        self._running: dict[int, _Attempt] = {}  # By attempt number.
        self._n_attempts = 0  # The last attempt number.
        #: The numbers of the running attempts whose items must be redone, so that their outcomes are ignored.
        self._void: set[int] = set()
        self._pool = _ActorPool(self._go_on)
        self._pool_failure: tuple[str, bytes] | None = None  # The traceback and error, if no actor could start.
        self._n_cpus = self.first_n_cpus  # The cluster's CPU count, which sets the default concurrency.
        self._is_recounting = False  # Whether a refresh of that count is pending.
        self._is_over = asyncio.Event()  # Set while no work remains. Clients long-poll it in ``wait``.

    def __repr__(self) -> str:
        return f"<DurableMap: {self.progress}>"

    # For callers.

    def begin(self, *, redo: bytes | bool) -> None:
        """Start a run. ``redo`` holds the keys of results to discard. True discards all; False accepts a new function.

        Raises ObjectExists if results or attempts of another function remain. Only its code may differ, as a fix, while
        items are unfinished. This runs as the upgrade's ``migrate``, so ``self.signature`` is already the new
        function's, and an error undoes the upgrade.
        """
        self._pool.__class__ = _ActorPool  # An upgrade misses it if its saved class has no importable name.
        has_failed = self._failures or self._pool_failure or self._pool.unflushed
        drops_items = bool(has_failed or self.progress.n_waiting or self._was_stopped or redo)
        if self.known_source() is None:  # An earlier release has begun the last run, and has not kept these up to date.
            self._earlier = ()
            self._pool.finished_by = None
        if redo is not False and (redo or self._pool.unflushed):
            self._forget(None if redo is True else set(split_keys((redo or b"") + self._pool.unflushed)))
        valid = [attempt for number, attempt in self._running.items() if number not in self._void]
        if redo is not False and (self._results or valid):
            self._refuse_other_function(may_be_fix=drops_items or bool(valid))
        if redo is False or has_other_code(self.known_source(), self.source):
            self._earlier = () if redo is False else ((0, len(self._results)),)
            self._last_earlier_run = -1 if redo is False else self._run
        self._was_stopped = drops_items
        self._pool.unflushed = b""
        self._signature = self.signature
        self._run += 1
        self._source_of_run = self._run, self.source
        self._data_of_run = self._run, self.data_signature
        self._drop_waiting_chunks()  # Clients add them again, if they still want them.
        self.progress = _MapProgress(self.progress.n_done, self.progress.n_running)
        # Items that are still running stay claimed, so that no client adds them again.
        self._claims = bytearray(make_record(b"".join([attempt.chunk.chosen_keys for attempt in valid]), b""))
        self._failures.clear()
        self._pool_failure = None
        self._n_cpus = self.first_n_cpus
        asyncio.get_running_loop().call_soon(self._wind_up_last_run)  # A ``migrate`` cannot call Ray itself.

    def _refuse_other_function(self, *, may_be_fix: bool) -> None:
        for old, new in (self._signature, self.signature), (self.known_data(), self.data_signature):
            if old is not None and old != new:
                raise concoord.ObjectExists(describe_change(old, new))
        if edit := describe_edit(self._signature[0], self.known_source(), self.source, may_be_fix=may_be_fix):
            raise concoord.ObjectExists(edit)

    def hold(self, handles: tuple[Any, ...]) -> None:
        """Keep the unnamed objects of these handles alive, for as long as the map exists."""
        self._held = tuple(dict.fromkeys((*self._held, *handles)))

    def add(self, run: int, claims_bytes: int, keys: bytes, chunks: bytes, n_chunks: int) -> bool:
        """Claim ``keys``, and queue the records of their ``chunks``.

        This is a compare-and-swap: it returns False, and does nothing, unless the client has read this ``run``, and all
        ``claims_bytes`` of its claims.
        """
        if (run, claims_bytes) != (self._run, len(self._claims)):
            return False
        self._claims += make_record(keys, b"")
        self._was_stopped = False
        self._added += chunks
        self._n_added += n_chunks
        self.progress.n_waiting += len(keys) // KEY_BYTES
        self._go_on()
        return True

    @concoord.readonly
    def read(self, run: int, starts: list[int]) -> tuple[list[bytes], dict[str, Any]]:
        """Return one page of results, claims and failures from the offsets ``starts``, and the run's status fields.

        The three streams fill ``page_bytes`` in that order, so a client that has read all claims has missed no earlier
        result. A client with a larger page size may mistake a full page for the last. That is safe: ``add`` rejects it
        while it has unread claims.
        """
        if run != self._run:  # The client's offsets belong to an earlier run.
            starts = [0, 0, 0]
        pages = []
        room_bytes = self.page_bytes
        for records, start in zip((self._results, self._claims, self._failures), starts, strict=True):
            if start > len(records):  # The ensemble was restored from an older state.
                raise concoord.ConcoordError("The map has gone back to an earlier state. Call durable_map again.")
            pages.append(bytes(records[start : start + room_bytes]))
            room_bytes -= len(pages[-1])
        return pages, {
            "run": self._run,
            "signature": self._signature,
            "n_older_chunks": sum(attempt.run != self._run for attempt in self._running.values()),
            "has_ending_actors": bool(self._pool.ending),
            "n_bad_ends": self._pool.n_bad_ends,
            "pool_failure": self._pool_failure,
        }

    @concoord.readonly
    def known_data(self) -> Signature | None:
        """Return the ``data_signature`` that the results are attributed to, or None if it is unknown."""
        run, signature = self._data_of_run
        return signature if run == self._run else None

    @concoord.readonly
    def known_source(self) -> Source | None:
        """Return the ``source`` that the results are attributed to, or None if it is unknown."""
        run, source = self._source_of_run
        return source if run == self._run else None

    @concoord.readonly
    def earlier_results(self, run: int) -> tuple[tuple[int, int], ...]:
        """Return the ranges of offsets of the results that were computed before a fix of the code."""
        return self._earlier if run == self._run else ()

    @concoord.readonly
    def unflushed(self, start: int) -> tuple[bytes, str]:
        """Return a page of the keys whose output an actor may have lost as it ended, and the error."""
        end = start + self.page_bytes - self.page_bytes % KEY_BYTES
        return self._pool.unflushed[start:end], self._pool.flush_error

    def accept(self, run: int, digests: dict[int, bytes]) -> None:
        """Overwrite the digests of changed items at these offsets in the results, which are valid for one run."""
        if run == self._run and max(digests) < len(self._results):  # A restore may have rolled back some results.
            for offset, digest in digests.items():
                self._results[offset : offset + len(digest)] = digest

    async def wait(self, timeout_s: float) -> None:
        """Wait until no chunks and no exiting actors remain, or until the timeout."""
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._is_over.wait(), timeout_s)

    # From one run to the next.

    def _forget(self, keys: set[bytes] | None) -> None:
        """Discard the results with these keys, or all results if None, and void the attempts that compute them.

        This implements ``redo``. A record's results share one pickle, so a discarded key is replaced by a tombstone.
        """
        for number, attempt in self._running.items():
            if keys is None or not keys.isdisjoint(split_keys(attempt.chunk.chosen_keys)):
                self._void.add(number)
        records = self._results  # Rebuild the results, and recount them, from the keys that remain.
        self._results = bytearray()
        self.progress.n_done = 0
        earlier = deque(self._earlier)
        self._earlier = ()
        if keys is None:
            return
        size_bytes = len(records)
        for of_record, data in iter(partial(take_record, records), None):
            end = size_bytes - len(records)
            while earlier and earlier[0][1] < end:
                earlier.popleft()
            kept = [_NO_KEY if key in keys else key for key in split_keys(of_record)]
            if n_kept := len(kept) - kept.count(_NO_KEY):
                self._store(b"".join(kept), data, is_earlier=bool(earlier) and earlier[0][0] < end)
                self.progress.n_done += n_kept

    def _store(self, keys: bytes, results: bytes, *, is_earlier: bool) -> None:
        """Append a record of results. ``is_earlier`` says that the code has been fixed since it computed them."""
        start = len(self._results)
        self._results += make_record(keys, results)
        if is_earlier:
            is_adjacent = self._earlier and self._earlier[-1][1] == start
            *others, (first, _) = self._earlier if is_adjacent else (*self._earlier, (start, start))
            self._earlier = (*others, (first, len(self._results)))

    def _drop_waiting_chunks(self) -> None:
        self._repeats.clear()
        self._added.clear()
        self._n_added = self._n_delayed = self.progress.n_waiting = 0

    def _wind_up_last_run(self) -> None:
        """Stop the previous run's spare actors, which have its code. Abort attempts that are void or may be stuck."""
        self._pool.shrink(0)
        self._pool.forget_failures()
        self._pool.n_bad_ends = 0  # Count unclean actor exits per run.
        for number, attempt in self._running.items():
            # If the resources have changed, the attempt may be stuck on a request that the cluster cannot satisfy.
            is_unwanted = number in self._void or attempt.resources != self.resources
            if is_unwanted and attempt.actor is not None:
                self._pool.end(attempt.actor)  # Lets it finish within a grace period, and then kills it.
            elif is_unwanted:
                self._abort(number)
            # The attempt may have started without a timeout, or be waiting for a node, so enforce the new timeout here.
            elif self.timeout_s is not None:
                concoord.call_later(min(self.timeout_s * len(attempt.chunk.positions), 1e9), self._abort, number)
        self._go_on()

    def _abort(self, number: int) -> None:
        attempt = self._running.get(number)
        if attempt is not None and attempt.actor is None:
            cancel(attempt.ref, force=True)
        elif attempt is not None:
            kill(attempt.actor)

    # How many chunks run at once.

    @property
    def _room(self) -> int:
        """The remaining capacity: how many more chunks may be in flight."""
        if self.max_in_flight is not None:
            limit = self.max_in_flight
        elif self.holds_resources:
            limit = self._n_cpus + max(_FEWEST_SPARES, self._n_cpus // _CPUS_PER_SPARE)
        else:  # Ray never queues a request that holds no resources, so extra requests would all run.
            limit = max(1, self._n_cpus)
        return max(0, min(limit, _MAX_IN_FLIGHT) - len(self._running))

    def _recount(self) -> None:
        if self._n_waiting:
            self.count_cpus.remote().future().add_done_callback(self._note_count)
        else:
            self._is_recounting = False

    def _note_count(self, outcome: Any) -> None:
        self._is_recounting = False
        if outcome.exception() is None:  # On an error, keep the previous count.
            self._n_cpus = outcome.result()
        self._go_on()

    # Running chunks.

    @property
    def _n_waiting(self) -> int:
        return len(self._repeats) + self._n_added

    def _take_chunk(self) -> _Chunk:
        if self._repeats:
            return self._repeats.popleft()
        record = take_record(self._added)
        assert record is not None
        self._n_added -= 1
        return _Chunk(*record)

    def _go_on(self) -> None:
        """Run the scheduler: start as many chunks and actors as allowed, stop unneeded actors, and wake ``wait``."""
        # A void attempt must finish first, or it might overwrite files of its replacement. ``_room`` counts free slots.
        while self._n_waiting and self._room and not self._void and (self._pool.idle or not self.is_pool):
            self._start(self._take_chunk(), self._pool.idle.pop() if self.is_pool else None)
        if self.is_pool:
            self._resize_pool()
        if self.max_in_flight is None and self._n_waiting and not self._is_recounting:
            self._is_recounting = True  # The default limit follows the cluster's CPU count, so refresh that.
            concoord.call_later(_RECOUNT_S, self._recount)
        if self._n_waiting or self._n_delayed or self._running or self._pool.ending:
            self._is_over.clear()
        else:
            self._is_over.set()  # Wakes the clients that long-poll in ``wait``.

    def _resize_pool(self) -> None:
        if self._n_waiting and not self._running and self._pool.is_hopeless:
            self._pool_failure = self._pool.last_failure
            self._drop_waiting_chunks()
            traceback, _ = self._pool_failure
            self.progress.record_end(0, 0, [f"no actor could start: {traceback.strip().splitlines()[-1][:200]}"])
        self._pool.shrink(min(self._n_waiting + self._n_delayed, self._room))
        self._pool.grow(min(self._n_waiting, self._room), self.task, has_busy_actors=bool(self._running))

    def _crash_retries_of(self, chunk: _Chunk) -> int:
        # After two crashes a chunk is split, to find the item at fault.
        return 1 if self.crash_retries and len(chunk.positions) > 1 else self.crash_retries

    def _start(self, chunk: _Chunk, actor: Any) -> None:
        """Submit a chunk to ``actor``, or as a task if that is None, and register ``_finish`` for its outcome."""
        n_items = len(chunk.positions)
        callee = self.task if actor is None else actor.run
        if actor is None and n_items > 1:  # Ray retries a crash at most once. Then the items are retried singly.
            callee = callee.options(max_retries=self._crash_retries_of(chunk))
        self.progress.n_waiting -= n_items
        try:
            ref = callee.remote(chunk.items, chunk.chosen, len(chunk.keys) // KEY_BYTES)
        except concoord.FrameTooLarge:  # The arguments exceed the ensemble's message size limit.
            text = f"FrameTooLarge: The chunk has {len(chunk.items):,} bytes. Give a smaller chunksize, or pass paths."
            self._fail(chunk, self._run, text, [text])
            if actor is not None:
                self._pool.idle.append(actor)
            return
        self._n_attempts += 1
        self._running[self._n_attempts] = _Attempt(chunk, ref, actor, self._run, self.resources, self.timeout_s)
        self.progress.n_running += n_items
        ref.future().add_done_callback(partial(self._finish, self._n_attempts))

    def _finish(self, number: int, outcome: Any) -> None:
        """Handle a finished attempt: recycle its actor, store its results or retry it, and schedule more chunks."""
        attempt = self._running.pop(number)
        chunk = attempt.chunk
        self.progress.n_running -= len(chunk.positions)
        error = outcome.exception()  # Never an item's own exception: workers return those as results.
        has_crashed = error is not None and not isinstance(error, concoord.ResultTooLarge)
        has_lost_actor = has_crashed and attempt.actor is not None
        if has_lost_actor:
            self._pool.record_death(attempt.actor)
        elif attempt.actor is not None and attempt.run == self._run:
            self._pool.idle.append(attempt.actor)
        elif attempt.actor is not None:  # It has an earlier run's code.
            self._pool.end(attempt.actor)

        if number in self._void:
            self._void.remove(number)
        elif error is None:
            self._take_results(attempt, *outcome.result())
        elif has_lost_actor and attempt.run == self._run and chunk.n_deaths != self._crash_retries_of(chunk):
            # Ray retries crashed tasks, but a pool's chunks are retried here. A limit of -1 is never reached.
            self._repeat(chunk._replace(n_deaths=chunk.n_deaths + 1))
        else:
            self._take_error(attempt, error)
        self._go_on()

    def _take_results(
        self, attempt: _Attempt, results: bytes, failed: list[int], tracebacks: bytes, summaries: list[str]
    ) -> None:
        done = attempt.chunk
        if failed:
            self._fail(attempt.chunk.only(failed), attempt.run, tracebacks, summaries)
            done = done.only(sorted(set(done.positions).difference(failed)))
        if n_done := len(done.positions):
            self._store(done.chosen_keys, results, is_earlier=attempt.run <= self._last_earlier_run)
            if attempt.actor is not None:
                self._pool.record_finished(attempt.actor, done.chosen_keys)
            self.progress.record_end(n_done, 0, [])

    def _take_error(self, attempt: _Attempt, error: BaseException) -> None:
        """Handle a Ray error, which does not identify the faulty item: retry each item alone, or fail the chunk."""
        chunk = attempt.chunk
        if len(chunk.positions) > 1 and attempt.run == self._run:  # ``_fail`` requeues an earlier run's chunk whole.
            for position in reversed(chunk.positions):  # ``_repeat`` prepends to the queue.
                self._repeat(chunk.only([position]))
            return
        text = f"{type(error).__name__}: {error}"
        if isinstance(error, concoord.ResultTooLarge):  # Replace its message, which addresses a method's author.
            text = "ResultTooLarge: It has over half of max_frame_bytes. Write it to storage, and return its path."
        elif attempt.timeout_s is not None:
            text += "\nAn item's process is also ended if the item does not stop at its timeout."
        self._fail(chunk, attempt.run, text, [text.partition("\n")[0][:200]])

    def _repeat(self, chunk: _Chunk) -> None:
        self._repeats.appendleft(chunk)
        self.progress.n_waiting += len(chunk.positions)

    def _fail(self, chunk: _Chunk, run: int, tracebacks: bytes | str, summaries: list[str]) -> None:
        """Retry failed items with exponential backoff, or record their failure once the retries are used up."""
        if run != self._run:  # They failed in an earlier run, and the current code may have the fix.
            self._repeat(chunk._replace(n_failures=0, n_deaths=0))
        elif chunk.n_failures < self.retries:
            self._n_delayed += 1  # The number of chunks that are backing off.
            self.progress.n_waiting += len(chunk.positions)
            again = chunk._replace(n_failures=chunk.n_failures + 1, n_deaths=0)
            concoord.call_later(_backoff_s(chunk.n_failures), self._retry, run, again)
        else:  # A str is one error from Ray, and gets a prefix. Bytes are a worker's per-item tracebacks.
            data = OF_RAY + tracebacks.encode(errors="replace") if isinstance(tracebacks, str) else tracebacks
            self._failures += make_record(chunk.chosen_keys, data)
            self.progress.record_end(0, len(chunk.positions), summaries)

    def _retry(self, run: int, chunk: _Chunk) -> None:
        if run == self._run and self._pool_failure is None:
            self._n_delayed -= 1
            self._repeats.appendleft(chunk)
            self._go_on()
