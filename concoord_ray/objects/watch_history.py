"""The recent changes of an object, and the calls that wait for the next change. It is modelled on etcd's watch.

Invariants: Versions count up without gaps, from 1 unless the object has an ``idle_ttl``. Applying all changes gives the
object's contents. A reader gets either every change after its version, or ``HistoryLost``. The changes of the latest
write are never dropped.

One slot can have thousands of writes, and no reader can ask in between. So besides its last ``max_writes`` writes, the
history keeps older writes that an *active* reader has not received yet. A reader is active if it waits for changes, or
has asked for them within ``_ACTIVE_NS``. Above ``_MAX_BYTES``, writes are dropped even if an active reader needs them.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import OrderedDict, deque
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Generic, NamedTuple, TypeVar

from typing_extensions import override

from concoord_ray.errors import HistoryLost
from concoord_ray.objects.arguments import wait_timeout_s, whole_number
from concoord_ray.objects.bases import ShippedContainer
from concoord_ray.protocol.changes import Change, Watch
from concoord_ray.protocol.commands import WatchLoop
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Primitive, Waiter, current
from concoord_ray.runtime.methods import OnlyByHandle, blocking, in_caller
from concoord_ray.runtime.typed import method
from concoord_ray.runtime.waiting import WaitQueue

K = TypeVar("K")
V = TypeVar("V")

_DEFAULT_WRITES = 1000
#: The maximum size of a history. A write counts as the size of its arguments in the log, on which all replicas agree,
#: plus ``_CHANGE_BYTES`` for each change that it made.
_MAX_BYTES = 32 << 20
_CHANGE_BYTES = 200
#: A reader is active for this long after its last call was answered.
_ACTIVE_NS = 30 * 10**9


@stored("WriteRecord")
@dataclass
class _WriteRecord:
    """The size of one write, and its number of changes. A write is one call, or one timer that drops expired items."""

    #: The call's session and seq, and its ensemble time.
    call: tuple[int, int, int]
    size_bytes: int
    changes: int = 0


@stored("ReaderPlace")
class _ReaderPlace(NamedTuple):
    """The progress of a reader: it may still need the changes after ``version``, and is active until ``until_ns``."""

    version: int
    until_ns: int


@stored("History", version=2)
class History(Primitive):
    """The changes of the last ``max_writes`` writes of one object, and those that active readers need."""

    #: The version before the first change.
    _origin = 0

    def __init__(self) -> None:
        effects = current().effects
        if effects.has_idle_ttl(self.object_id):  # No version of the key's earlier objects may be used again.
            self._origin = effects.time_ns // 1000
        self.version = self._origin
        self.max_writes = _DEFAULT_WRITES
        self._changes: dict[int, Change[Any, Any]] = {}
        self._writes: deque[_WriteRecord] = deque()
        self._size_bytes = 0
        #: Waiting calls, each with the name of its reader.
        self._queue = WaitQueue()
        #: The active readers by name. The one that has asked longest ago comes first.
        self._readers: OrderedDict[str, _ReaderPlace] = OrderedDict()
        #: No active reader needs the changes up to this version. It is computed anew at most once in a slot.
        self._read_version = self._read_version_ns = 0

    def add(self, key: Any, value: Any, *, deleted: bool = False) -> None:
        """Record a change, and answer the waiting calls with it."""
        context = current()
        call = context.session, context.seq, context.effects.time_ns
        if not self._writes or self._writes[-1].call != call:
            self._writes.append(_WriteRecord(call, context.argument_bytes))
            self._size_bytes += context.argument_bytes
        self._writes[-1].changes += 1
        self.version += 1
        change = self._changes[self.version] = Change(self.version, key, value, deleted)
        while (waiter := self._queue.pop()) is not None:
            self.keep_for(waiter.note, self.version - 1)
            self._queue.wake(waiter, [change])
        self.trim()

    def trim(self) -> None:
        """Drop the oldest writes until the history is within ``max_writes`` and ``_MAX_BYTES``.

        The latest write is always kept. A write that an active reader needs is dropped only to meet ``_MAX_BYTES``.
        """
        while len(self._writes) > 1 and (
            self._size_bytes + _CHANGE_BYTES * len(self._changes) > _MAX_BYTES
            or (len(self._writes) > self.max_writes and not self._is_oldest_needed())
        ):
            oldest = self._writes.popleft()
            self._size_bytes -= oldest.size_bytes
            for _ in range(oldest.changes):
                del self._changes[self.version - len(self._changes) + 1]

    def keep_for(self, reader: str | None, version: int) -> None:
        """Make ``reader`` active, so that the changes after ``version`` stay. None stands for the caller."""
        reader = _name_of(reader)
        current().effects.changing()
        self._forget_idle_readers()
        self._readers.pop(reader, None)
        self._readers[reader] = _ReaderPlace(version, current().effects.time_ns + _ACTIVE_NS)
        self._read_version = min(self._read_version, version)

    def _forget_idle_readers(self) -> None:
        readers, now_ns = self._readers, current().effects.time_ns
        while readers and next(iter(readers.values())).until_ns <= now_ns:
            readers.popitem(last=False)

    def _is_oldest_needed(self) -> bool:
        """Return whether an active reader may still need a change of the oldest write."""
        last = self.version - len(self._changes) + self._writes[0].changes
        now_ns = current().effects.time_ns
        if last > self._read_version and (now_ns != self._read_version_ns or not self._readers):
            self._forget_idle_readers()
            self._read_version = min((each.version for each in self._readers.values()), default=self.version)
            self._read_version_ns = now_ns
        return last > self._read_version

    def protect_latest(self) -> None:
        """Replace the value in the latest change by a copy, because the object is about to modify it in place."""
        latest = self._changes[self.version]
        self._changes[self.version] = replace(latest, value=current().effects.copy(self.object_id, latest.value))

    def after(self, version: int, timeout_s: float | None, limit: int, reader: str | None) -> list[Change[Any, Any]]:
        """Return the next changes after a version. If there are none yet, park the call and return PARKED."""
        earliest, version = self.version - len(self._changes), version or self._origin
        if not earliest <= version <= self.version:
            why = "This reader has fallen behind; keep_history() keeps more"
            if version > self.version:
                why = "That version is of another object, or from before a recovery"
            raise HistoryLost(
                f"The changes after version {version} are not available: a watch can start after any version from "
                f"{earliest} to {self.version}. {why}. Call watch() without a version, then read the object's contents "
                f"again."
            )
        self.keep_for(reader, version)
        if version == self.version and timeout_s != 0:
            parked: list[Change[Any, Any]] = self._queue.park(self, timeout_s=timeout_s, note=_name_of(reader))
            return parked
        return [self._changes[each] for each in range(version + 1, self.version + 1)[:limit]]

    @override
    def _wait_queues(self) -> Iterable[WaitQueue]:
        return (self._queue,)

    @override
    def _timed_out(self, waiter: Waiter) -> list[Change[Any, Any]]:
        self.keep_for(waiter.note, self.version)
        return []


def _name_of(reader: str | None) -> str:
    owner = current().owner
    return f"{owner.session}/{owner.name}" if reader is None else str(reader)


class Watchable(ShippedContainer, Generic[K, V]):
    """Base of objects that can be watched.

    The object starts to record its changes when one of the public methods below is first called.
    """

    _history: History | None = None

    @method
    @in_caller(WatchLoop())
    def watch(self, after: int | None = None, *, timeout: float | None = None) -> Watch[K, V]:
        """Return an iterator over the object's changes, starting now or after the version ``after``.

        The iterator works with ``for`` and ``async for``. It yields each ``Change`` once and in order, even if the
        leader changes. It raises HistoryLost if the next change is no longer kept, and CallTimeout after ``timeout``
        seconds without a change. An error does not advance the iterator, so a retry is safe. An object's history begins
        when it is first watched, with one change for each value that the object has then.
        """
        raise OnlyByHandle

    @method
    @blocking
    def changes(
        self, after: int, timeout: float | None = None, *, limit: int = 100, reader: str | None = None
    ) -> list[Change[K, V]]:
        """Wait for changes after the version ``after``, and return up to ``limit`` of them.

        Return an empty list if there is no change within ``timeout`` seconds. For the next 30 seconds, the object keeps
        the changes after the version ``after``, so that this reader can ask for them. ``reader`` is any name that is
        unique to the reader; by default the calling thread is the reader.
        """
        after, timeout_s = whole_number(after, "after"), wait_timeout_s(timeout)
        if whole_number(limit, "limit") < 1:
            raise ValueError(f"limit={limit!r}: give one or more")
        return self._watched().after(after, timeout_s, limit, reader)

    @method
    def version(self, *, reader: str | None = None) -> int:
        """Return the version of the latest change, for ``watch(after=...)``.

        If ``reader`` is given, the object keeps the changes after this version for that reader, as in ``changes``.
        """
        history = self._watched()
        if reader is not None:
            history.keep_for(reader, history.version)
        return history.version

    @method
    def keep_history(self, writes: int = _DEFAULT_WRITES) -> None:
        """Keep the changes of the last ``writes`` calls, for watchers that pause or resume later.

        Older changes also stay while a watcher that is still reading needs them. Fewer changes stay if together they
        exceed 32 MB.
        """
        if whole_number(writes, "writes") < 1:
            raise ValueError(f"writes={writes!r}: give one or more")
        self._watched().max_writes = writes
        self._watched().trim()

    @abstractmethod
    def _contents(self) -> Iterable[tuple[K, V]]:
        """Return the keys and values with which the history begins."""

    def _watched(self) -> History:
        if self._history is None:
            current().effects.changing()
            self._history = History()
            for key, value in self._contents():
                self._history.add(key, value)
        return self._history
