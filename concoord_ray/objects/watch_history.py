"""The recent changes of an object, and the calls that wait for the next change. It is modelled on etcd's watch.

Invariants: Versions count up without gaps, from 1 unless the object has an ``idle_ttl`` or was restored in place.
Applying all changes gives the object's contents. A reader gets either every change after its version, or
``HistoryLost``. The changes of the latest write are never dropped.

One slot can contain thousands of writes, and no reader can poll in between. So besides its last ``max_writes`` writes,
the history retains older writes that an *active* reader has not received yet. A reader is active if it is waiting for
changes, or has polled within ``_ACTIVE_NS``. Above ``_MAX_BYTES``, writes are dropped even if a reader needs them.

Each watched key or prefix has a separate ``History``, a **selection**, from which other keys cannot evict changes. Its
changes carry the object's versions, but it indexes them by consecutive *positions*, and its ``version`` field is the
latest position. It has all matching changes after the version ``_complete_after``. In the object's (root) history,
positions and versions coincide. A *write* is one call, and may make several changes. Waiting calls are woken in
rate-limited batches (``_Wakeups``), so that their next polls do not delay other calls.
"""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice
from typing import Any, Generic, NamedTuple, TypeVar, cast

from typing_extensions import override

from concoord_ray.errors import HistoryLost
from concoord_ray.inputs.durations import Duration
from concoord_ray.objects.arguments import as_integer, wait_timeout_s
from concoord_ray.objects.bases import BuiltinContainer
from concoord_ray.protocol.changes import Change, Watch
from concoord_ray.protocol.commands import WatchLoop
from concoord_ray.protocol.payloads import payload_of
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import current
from concoord_ray.runtime.given_values import shown
from concoord_ray.runtime.methods import OnlyByHandle, blocking, in_caller
from concoord_ray.runtime.primitives import Alarm, Primitive, Waiter
from concoord_ray.runtime.typed import method
from concoord_ray.runtime.waiting import Shared, WaitQueue

K = TypeVar("K")
V = TypeVar("V")

_DEFAULT_WRITES = 1000
#: The maximum size of a history. A write counts as the size of its arguments in the log, on which all replicas agree,
#: plus ``_CHANGE_BYTES`` for each change that it made.
_MAX_BYTES = 32 << 20
_CHANGE_BYTES = 200
#: A reader is active for this long after its last call was answered.
_ACTIVE_NS = 30 * 10**9
#: Beyond this many selections, those without an active reader are dropped. All selections share a second
#: ``_MAX_BYTES``.
_SELECTIONS = 1000
#: One write wakes at most this many calls at once. Another batch of this size follows after each interval.
_WAKEUPS = 500
_WAKEUP_INTERVAL_S = 0.01
#: The first ``RULES_VERSION`` in which ``restore`` can replace an object.
_RESTORE_IN_PLACE_RULES = 14

#: The keys that a selection follows: (None, a key), or (the length of a prefix, the prefix).
_Selector = tuple[int | None, Any]
_HAS_PREFIXES = (str, bytes, tuple)


@stored("WriteRecord")
@dataclass
class _WriteRecord:
    """The size of one write, and its number of changes. A write is one call, or one timer that drops expired items."""

    #: The call's session and seq, and its ensemble time.
    call: tuple[int, int, int]
    size_bytes: int
    changes: int = 0


@stored("ReaderPlace")
class _ReaderCursor(NamedTuple):
    """A reader's progress: it may still need the changes after ``version``, and is active until ``until_ns``."""

    version: int
    until_ns: int


@stored("Wakeups")
class _Wakeups(Primitive):
    """Wakes one object's watchers in batches, to avoid a thundering herd of new polls that would delay other calls."""

    def __init__(self, object_id: int) -> None:
        self.object_id = object_id
        #: The queues whose calls are owed a change, each with its history and the preceding position in that history.
        #: While this is not empty, an alarm is set.
        self.due: OrderedDict[WaitQueue, tuple[History, int, Change[Any, Any]]] = OrderedDict()
        #: The ``_WriteRecord.call`` of the latest write.
        self._call = (0, 0, 0)
        #: The remaining budget of wake-ups in this batch.
        self._room = _WAKEUPS

    def add(self, queue: WaitQueue, history: History, change: Change[Any, Any], call: tuple[int, int, int]) -> None:
        """Reply to the calls in a queue with the latest change of ``history``, now or in a later batch."""
        if call != self._call:
            self._call = call
            self._room = _WAKEUPS
        self.due[queue] = history, history.version - 1, change
        if len(self.due) == 1:  # Otherwise an alarm is set, and earlier queues are served first.
            self._wake()
        if self.due:  # The calls that still wait will ask for the changes after this one.
            history.retain_for(f"those who wait for {change.version}", history.version - 1)

    @override
    def _on_alarm(self, alarm: Alarm) -> None:
        self._room = _WAKEUPS
        self._wake()

    def _wake(self) -> None:
        """Wake the due watchers in order until the batch's budget is spent, and set an alarm for the remainder."""
        effects = current().effects
        while self.due:
            queue, (history, position, change) = next(iter(self.due.items()))
            result = Shared([change])  # The reply is encoded only once for all these calls.
            while (waiter := queue.head()) is not None:
                if self._room <= 0:  # ``_room`` is the number of wake-ups left in this batch.
                    effects.alarm(self, _WAKEUP_INTERVAL_S)
                    return
                self._room -= 1
                queue.remove(waiter)
                history.retain_for(waiter.note, position)  # Mark the reader (``note``) as active.
                queue.wake(waiter, result)
            del self.due[queue]


@stored("History")
class History(Primitive):
    """The changes of the last ``max_writes`` writes of one object, and those that active readers need."""

    #: The version before the first change.
    _origin = 0
    #: The selections, the lengths of their prefixes, and the wake-ups that they share with the object's history.
    _selections: OrderedDict[_Selector, History] | None = None
    _lengths: tuple[int, ...] = ()
    _wakeups: _Wakeups | None = None
    #: A selection contains all matching changes after this version of the object.
    _complete_after = 0

    def __init__(self) -> None:
        """Start an empty history, which serves either as an object's root history or as a selection."""
        effects = current().effects
        if effects.has_idle_ttl(self.object_id):  # An idle object is deleted, and may be recreated under the same key.
            self._origin = effects.time_ns // 1000  # So start above all versions of its predecessors.
        self.version = self._origin
        self.max_writes = _DEFAULT_WRITES
        self._changes: dict[int, Change[Any, Any]] = {}  # By position.
        self._writes: deque[_WriteRecord] = deque()  # The size and the number of changes of each retained write.
        self._size_bytes = 0
        #: Waiting calls, each with the name of its reader.
        self._queue = WaitQueue()
        #: The active readers by name, least recently seen first.
        self._readers: OrderedDict[str, _ReaderCursor] = OrderedDict()
        #: A low watermark, and when it was computed: no active reader needs the changes up to this version.
        self._read_version = self._read_version_ns = 0

    def add(self, key: Any, value: Any, *, deleted: bool = False) -> None:
        """Record a change in the root history and in all matching selections, and wake their waiting calls."""
        change = Change(self.version + 1, key, value, deleted)
        self._append(change, self, _MAX_BYTES)
        if self._selections:
            for selector in self._selectors_of(key):
                selection = self._selections.get(selector)
                if selection is not None:
                    selection.max_writes = self.max_writes
                    selection._append(change, self, _MAX_BYTES // len(self._selections))

    def _append(self, change: Change[Any, Any], root: History, max_bytes: int) -> None:
        """Append a change to this history or selection, wake its waiters, and trim it. ``root`` has the wake-ups."""
        context = current()
        call = context.session, context.seq, context.effects.time_ns  # This identifies the write.
        if not self._writes or self._writes[-1].call != call:
            self._writes.append(_WriteRecord(call, context.argument_bytes))
            self._size_bytes += context.argument_bytes
        self._writes[-1].changes += 1
        self.version += 1
        self._changes[self.version] = change
        if self._queue:
            queue = self._queue  # These calls are owed this change. Later calls wait in a new queue.
            self._queue = WaitQueue()
            root._wakeups = root._wakeups or _Wakeups(self.object_id)
            self._wakeups = root._wakeups
            self._wakeups.add(queue, self, change, call)
        self.trim(max_bytes)

    def trim(self, max_bytes: int) -> None:
        """Drop the oldest writes until the history is within ``max_writes`` and ``max_bytes``.

        The latest write is always kept. A write that an active reader needs is dropped only to meet ``max_bytes``.
        """
        while len(self._writes) > 1:
            is_too_large = self._size_bytes + _CHANGE_BYTES * len(self._changes) > max_bytes
            if not is_too_large and (len(self._writes) <= self.max_writes or self._is_oldest_needed()):
                return
            oldest = self._writes.popleft()
            self._size_bytes -= oldest.size_bytes
            for _ in range(oldest.changes):
                first_position = self.version - len(self._changes) + 1
                self._complete_after = self._changes.pop(first_position).version

    def retain_for(self, reader: str | None, version: int) -> None:
        """Mark ``reader`` as active, so that the changes after ``version`` are retained. None stands for the caller."""
        reader = _name_of(reader)
        current().effects.check_writable()
        self._evict_idle_readers()
        self._readers.pop(reader, None)
        self._readers[reader] = _ReaderCursor(version, current().effects.time_ns + _ACTIVE_NS)
        self._read_version = min(self._read_version, version)

    def _evict_idle_readers(self) -> None:
        readers = self._readers
        now_ns = current().effects.time_ns
        while readers and next(iter(readers.values())).until_ns <= now_ns:
            readers.popitem(last=False)

    def _is_oldest_needed(self) -> bool:
        """Return whether an active reader may still need a change of the oldest write."""
        last = self.version - len(self._changes) + self._writes[0].changes
        now_ns = current().effects.time_ns
        if last > self._read_version and (now_ns != self._read_version_ns or not self._readers):
            self._evict_idle_readers()
            self._read_version = min((cursor.version for cursor in self._readers.values()), default=self.version)
            self._read_version_ns = now_ns
        return last > self._read_version

    def protect_latest(self) -> None:
        """Replace the value in the latest change by a copy, because the object is about to modify it in place."""
        latest = self._changes[self.version]  # Modify the record in place, since ``_Wakeups`` may refer to it too.
        object.__setattr__(latest, "value", current().effects.copy(self.object_id, latest.value))

    def replace_value(self, stored: Any, earlier: Any) -> None:
        """Give the changes that recorded a stored value its ``earlier`` copy, since it has been modified in place."""
        for history in (self, *(self._selections or {}).values()):
            for change in history._changes.values():
                if payload_of(change) is stored:
                    object.__setattr__(change, "value", earlier)

    def select(self, selector: _Selector | None) -> History:
        """Return the selection for a key or prefix, creating it if necessary. For None, return this root history."""
        if selector is None:
            return self
        current().effects.check_writable()
        selections = self._selections = self._selections or OrderedDict()
        if selector not in selections:
            if len(selections) >= _SELECTIONS:
                _drop_idle_selections(selections)
            new = selections[selector] = History()
            new.object_id = self.object_id
            new._complete_after = self.version
            prefix_length, _ = selector  # None for a single key.
            # A write finds its selections by looking up its key's prefix of each length in ``_lengths``.
            if prefix_length is not None and prefix_length not in self._lengths:
                self._lengths += (prefix_length,)
        return selections[selector]

    def _selectors_of(self, key: Any) -> list[_Selector]:
        """Return the selectors that cover a key: the key itself, and its prefix of each length that is watched."""
        selectors: list[_Selector] = [(None, key)]
        if isinstance(key, _HAS_PREFIXES):
            selectors += ((length, key[:length]) for length in self._lengths)
        return selectors

    def after(
        self, version: int, timeout_s: float | None, limit: int, reader: str | None, selector: _Selector | None
    ) -> list[Change[Any, Any]]:
        """Return the next changes after a version. If there are none yet, park the call and return PARKED.

        With a ``selector``, serve from that key's or prefix's selection. If the selection does not reach back to
        ``version``, as when it was just created, scan the root history instead. Raises HistoryLost if neither does.
        """
        version = version or self._origin  # 0 means the start of the history.
        selection = self.select(selector)
        if selection is self:
            self._check_available(version)
            return self._after_position(version, timeout_s, limit, reader)
        if not selection._complete_after <= version <= self.version:  # The root history may reach further back.
            self._check_available(version)
            later = (self._changes[position] for position in range(version + 1, self.version + 1))
            selected = list(islice((change for change in later if selector in self._selectors_of(change.key)), limit))
            if len(selected) < limit:  # The scan was exhaustive, so the selection is complete after these changes.
                last_version = selected[-1].version if selected else version
                selection._complete_after = min(selection._complete_after, last_version)
            if selected:
                self.retain_for(reader, version)
                return selected
        return selection._after_position(selection._position_of(version), timeout_s, limit, reader)

    def _position_of(self, version: int) -> int:
        """Convert a version of the object to the position in this selection after which all changes are newer."""
        positions = range(self.version - len(self._changes), self.version)
        return positions.start + bisect_right(
            positions, version, key=lambda position: self._changes[position + 1].version
        )

    def _check_available(self, version: int) -> None:
        """Raise HistoryLost unless this history contains all changes after a version."""
        earliest = self.version - len(self._changes)
        if earliest <= version <= self.version:
            return
        if version > self.version:
            reason = "That version is of another object, or from before a recovery"
        else:
            reason = "This reader has fallen behind; keep_history() keeps more"
            if current().effects.rules_version >= _RESTORE_IN_PLACE_RULES:
                reason += ". Or restore() has replaced the object by an earlier state"
        raise HistoryLost(
            f"The changes after version {version} are not available: a watch can start after any version from "
            f"{earliest} to {self.version}. {reason}. Call watch() without a version, then read the object's contents "
            f"again."
        )

    def _after_position(self, position: int, timeout_s: float | None, limit: int, reader: str | None) -> list[Any]:
        """Return up to ``limit`` changes after a position, or park the call if there are none yet."""
        self.retain_for(reader, position)
        if position == self.version and timeout_s != 0:
            parked: list[Change[Any, Any]] = self._queue.park(self, timeout_s=timeout_s, payload=_name_of(reader))
            return parked
        return [self._changes[later] for later in range(position + 1, self.version + 1)[:limit]]

    @override
    def _wait_queues(self) -> Iterable[WaitQueue]:
        return (self._queue,)

    @override
    def _timed_out(self, waiter: Waiter) -> list[Change[Any, Any]]:
        """Return no changes, unless the call is owed a change and was only waiting for its batch of wake-ups."""
        due = None if self._wakeups is None else self._wakeups.due.get(cast("WaitQueue", waiter.queue))
        if due is None:
            self.retain_for(waiter.note, self.version)
            return []
        _, position, change = due
        self.retain_for(waiter.note, position)
        return [change]


def _drop_idle_selections(selections: OrderedDict[_Selector, History]) -> None:
    """Drop the two least recently checked selections if idle. Checking two per new selection lets the total shrink."""
    for selector, selection in list(islice(selections.items(), 2)):
        selection._evict_idle_readers()
        if selection._readers or selection._queue:
            selections.move_to_end(selector)
        else:
            del selections[selector]


def _name_of(reader: str | None) -> str:
    owner = current().owner
    return f"{owner.session}/{owner.name}" if reader is None else str(reader)


class Watchable(BuiltinContainer, Generic[K, V]):
    """Base of objects that can be watched.

    The object starts to record its changes when one of the public methods below is first called.
    """

    _history: History | None = None
    _HAS_KEYS = False

    @method
    @in_caller(WatchLoop())
    def watch(
        self, after: int | None = None, *, timeout: Duration | None = None, key: K | None = None, prefix: Any = None
    ) -> Watch[K, V]:
        """Return an iterator over the object's changes.

        It yields each change exactly once and in order, even across a failover. An error does not advance the iterator,
        so it is safe to retry. An object's history starts when it is first watched, with one change for each value that
        it has at that time.

        With ``key`` or ``prefix``, changes to other keys neither wake the watch nor push its changes out of the
        history.

        Args:
            after: Start with the first change after this version. None starts with the next change from now.
            timeout: The maximum time to wait for each change, in seconds. None waits forever.
            key: On a ``Map``, follow only this key.
            prefix: On a ``Map``, follow only the keys that start with this string, bytes or tuple.

        Returns:
            An iterator for use with ``for`` or ``async for``.

        Raises:
            HistoryLost: During iteration, if the next change is no longer in the history. See ``keep_history``.
            CallTimeout: During iteration, if there is no change within ``timeout``.
        """
        raise OnlyByHandle

    @method
    @blocking
    def changes(
        self,
        after: int,
        timeout: Duration | None = None,
        *,
        limit: int = 100,
        reader: str | None = None,
        key: K | None = None,
        prefix: Any = None,
    ) -> list[Change[K, V]]:
        """Return the changes after a version, waiting until there is at least one.

        This is the long-polling call behind ``watch``. The object retains these changes for the reader for another 30
        seconds.

        Args:
            after: The version of the last change that the reader has seen.
            timeout: The maximum time to wait, in seconds. None waits forever.
            limit: The maximum number of changes to return.
            reader: A name that is unique to this reader. By default, the calling thread is the reader.
            key: On a ``Map``, follow only this key.
            prefix: On a ``Map``, follow only the keys that start with this string, bytes or tuple.

        Returns:
            The changes in order, or an empty list on timeout.

        Raises:
            HistoryLost: If the changes after this version are no longer in the history.
        """
        after = as_integer(after, "after")
        timeout_s = wait_timeout_s(timeout)
        if as_integer(limit, "limit") < 1:
            raise ValueError(f"limit={limit!r}: give one or more")
        selector = self._selector(key, prefix)
        return self._ensure_history().after(after, timeout_s, limit, reader, selector)

    @method
    def version(self, *, reader: str | None = None, key: K | None = None, prefix: Any = None) -> int:
        """Return the version of the latest change, for use with ``watch(after=...)``.

        Args:
            reader: A consumer's name. The object then retains the later changes for ``changes(reader=...)``.
            key: Only for a ``Map``: start a separate history for this key, so that other keys cannot evict its changes.
            prefix: Only for a ``Map``: start such a history for the keys with this prefix.

        Returns:
            The version of the whole object, even with ``key`` or ``prefix``.
        """
        selector = self._selector(key, prefix)
        history = self._ensure_history().select(selector)
        if reader is not None:
            history.retain_for(reader, history.version)
        return self._ensure_history().version

    @method
    def keep_history(self, writes: int = _DEFAULT_WRITES) -> None:
        """Set how much history the object retains for watchers that pause or resume later.

        Older changes are also retained while an active watcher still needs them. The history never exceeds about 32 MB,
        so it may hold fewer writes.

        Each watched key or prefix has a history of its own, and together these may take another 32 MB. Beyond 1,000 of
        them, those that nobody has read for 30 seconds are dropped. The results of ``alter_and_get`` do not count
        towards these limits, so keep them small.

        Args:
            writes: The number of most recent writing calls whose changes are retained.
        """
        if as_integer(writes, "writes") < 1:
            raise ValueError(f"writes={writes!r}: give one or more")
        self._ensure_history().max_writes = writes
        self._ensure_history().trim(_MAX_BYTES)

    @abstractmethod
    def _contents(self) -> Iterable[tuple[K, V]]:
        """Return the keys and values with which the history begins."""

    def _selector(self, key: Any, prefix: Any) -> _Selector | None:
        if key is None and prefix is None:
            return None
        if not self._HAS_KEYS:
            raise TypeError(f"{type(self).__name__} has no keys: watch it without key= and prefix=")
        if prefix is not None and (key is not None or not isinstance(prefix, _HAS_PREFIXES)):
            raise TypeError(
                f"key={shown(key)}, prefix={shown(prefix)}: give either a key, or a str, bytes or tuple as prefix"
            )
        return (None, key) if prefix is None else (len(prefix), prefix)

    def _restart_history(self) -> None:
        """Continue the versions after a gap, so that every earlier watch gets HistoryLost, as after a restore."""
        history = History()
        history.version = current().effects.time_ns // 1000 + 1  # Versions grow more slowly than microseconds.
        if self._history is not None:
            history.max_writes = self._history.max_writes
        self._history = history

    def _ensure_history(self) -> History:
        """Return the object's history, which starts with the current contents if the object was never watched."""
        if self._history is None:
            current().effects.check_writable()
            self._history = History()
            for key, value in self._contents():
                self._history.add(key, value)
        return self._history
