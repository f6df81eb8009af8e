"""Measure one object: the figures that its operators watch, such as a queue's depth or a lock's longest hold.

Measuring changes nothing, and takes microseconds however large the object is. It must run in a ``CallContext``, whose
effects supply the time. The built-in classes are recognized by name, since importing them all would delay calls.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from itertools import islice
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.executor.state_machine.tables.groups import Record
from concoord_ray.protocol.outgoing import MAP_MODULE
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.primitives import Primitive

if TYPE_CHECKING:
    from concoord_ray.objects.locks import Election
    from concoord_ray.objects.queues import PriorityQueue, Queue
    from concoord_ray.objects.rate_limiter import RateLimiter
    from concoord_ray.objects.semaphores import Semaphore
    from concoord_ray.objects.values import Map, Set
    from concoord_ray.objects.work_queue import WorkQueue

#: By name, the most important first.
Figures = dict[str, float]

#: The search for a queue's oldest item looks at no more than this many items, or priorities of a work queue.
_MAX_SEARCHED = 1_000
#: The age of an item is accurate to the time between two measurements, or else to this fraction of the oldest's age.
_AGE_PRECISION = 1 / 32
_MAX_TRACKED_QUEUES = 10_000


def add_figures(total: Figures, figures: Figures) -> None:
    """Add an object's figures to those of several objects. Of durations, the longest counts."""
    for name, value in figures.items():
        earlier = total.get(name, 0)
        total[name] = max(earlier, value) if name.endswith("_seconds") else earlier + value


class FigureReader:
    """Measures the objects of one state."""

    def __init__(self, state: ReplicatedState) -> None:
        self._state = state
        #: The ensemble time of the measurements.
        self.now_ns = 0
        self._readers: WeakKeyDictionary[type, Callable[[FigureReader, Any], Figures] | None] = WeakKeyDictionary()
        #: Items do not store when they were put. So for each queue that has items, by object id, this lists pairs of a
        #: number and the time at which all items with lower numbers had been put.
        self._arrivals: dict[int, list[tuple[int, int]]] = {}

    def measure(self, record: Record) -> Figures:
        """Return an object's figures. They are empty for a family's own record, and for an object in quarantine."""
        if not record.is_usable:
            return {}
        cls = type(record.instance)
        try:
            read = self._readers[cls]
        except KeyError:
            read = self._readers[cls] = _find_reader(record)
        if read is None:
            return {} if record.tasks is None else self._waiters(record)
        try:  # A message cannot carry an integer above 64 bits, such as a sum of "unlimited" permits.
            return {name: float(value) for name, value in read(self, record.instance).items()}
        except (AttributeError, LookupError, OverflowError, TypeError, ValueError):
            return {}  # No float is that large, or a user's subclass lacks the attributes, or has reused them.

    def forget_deleted(self) -> None:
        """Drop what is known of the queues that no longer exist."""
        for object_id in [each for each in self._arrivals if each not in self._state.objects.by_id]:
            del self._arrivals[object_id]

    def _waiters(self, record: Record) -> Figures:
        return {"waiters": self._state.sessions.n_parked_in.get(record.info.object_id, 0)}

    def _primitive(self, primitive: Primitive) -> Figures:
        return {"waiters": sum(map(len, primitive._wait_queues()))}

    def _lock(self, lock: Primitive) -> Figures:
        n_holders, grants = lock._held()
        longest_s = (self.now_ns - next(iter(grants)).since_ns) / 1e9 if n_holders else 0
        return self._primitive(lock) | {"holders": n_holders, "longest_hold_seconds": longest_s}

    def _election(self, election: Election) -> Figures:
        """Omit the longest hold, since a leader is meant to stay."""
        n_holders, _ = election._lock._held()
        return self._primitive(election._lock) | {"holders": n_holders}

    def _semaphore(self, semaphore: Semaphore) -> Figures:
        return self._lock(semaphore) | {"permits": semaphore._value}

    def _limiter(self, limiter: RateLimiter) -> Figures:
        is_blocked = limiter._queue or not limiter._rate or limiter._pause_left_s()
        return {"permits": 0 if is_blocked else max(0, int(limiter._permits()))} | self._primitive(limiter)

    def _map(self, container: Map[Any, Any]) -> Figures:
        return {"entries": len(container._items)}

    def _set(self, container: Set[Any]) -> Figures:
        return self._map(container._members)

    def _queue(self, queue: Queue[Any]) -> Figures:
        return self._queue_from(queue, queue._items[0].number if queue._items else None)

    def _priority_queue(self, queue: PriorityQueue[Any]) -> Figures:
        numbers = map(attrgetter("number"), islice(queue._items, _MAX_SEARCHED))
        return self._queue_from(queue, min(numbers, default=None))

    def _queue_from(self, queue: Queue[Any], oldest: int | None) -> Figures:
        age_s = self._age_s(queue.object_id, oldest, queue._puts + 1)
        return {"depth": len(queue._items), "oldest_item_seconds": age_s} | self._primitive(queue)

    def _work_queue(self, queue: WorkQueue[Any]) -> Figures:
        first_ids = map(next, map(iter, islice(queue._ready._lines.values(), _MAX_SEARCHED)))
        next_id = self._state.tokens.next_id(self._state.ensemble)
        return {
            "depth": len(queue._ready),
            "oldest_item_seconds": self._age_s(queue.object_id, min(first_ids, default=None), next_id),
            "in_flight": len(queue._in_flight),
            "delayed": len(queue._delayed),
            "dead_letters": len(queue._dead),
        } | self._primitive(queue)

    def _durable_map(self, job: Any) -> Figures:
        progress = job.progress
        figures: Figures = {
            "items_done": progress.n_done,
            "items_failed": progress.n_failed,
            "items_running": progress.n_running,
            "items_waiting": progress.n_waiting,
        }
        if progress.n_ended:  # Otherwise this run has no rate yet.
            clock = self._state.clock
            elapsed_s = max(0, (clock.wall_ns + self.now_ns - clock.time_ns) / 1e9 - progress.began_s)
            figures["remaining_seconds"] = (progress.n_running + progress.n_waiting) * elapsed_s / progress.n_ended
        return figures

    def _age_s(self, object_id: int, oldest: int | None, next_number: int) -> float:
        """Return for how long the item with the number ``oldest`` is known to have been in a queue."""
        if oldest is None:
            self._arrivals.pop(object_id, None)
            return 0
        arrivals = self._arrivals.get(object_id, [])
        del arrivals[: bisect_right(arrivals, oldest, key=itemgetter(0))]
        if not arrivals:
            if len(self._arrivals) < _MAX_TRACKED_QUEUES:
                self._arrivals[object_id] = [(next_number, self.now_ns)]
            return 0
        age_ns = self.now_ns - arrivals[0][1]
        last_number, last_ns = arrivals[-1]
        if next_number > last_number and self.now_ns - last_ns >= age_ns * _AGE_PRECISION:
            arrivals.append((next_number, self.now_ns))
        return age_ns / 1e9


#: By the name of a built-in class. They apply to its subclasses too.
_READERS: dict[str, Callable[[FigureReader, Any], Figures]] = {
    "Lock": FigureReader._lock,
    "RWLock": FigureReader._lock,
    "Election": FigureReader._election,
    "Semaphore": FigureReader._semaphore,
    "RateLimiter": FigureReader._limiter,
    "Map": FigureReader._map,
    "Set": FigureReader._set,
    "Queue": FigureReader._queue,
    "PriorityQueue": FigureReader._priority_queue,
    "WorkQueue": FigureReader._work_queue,
    "BuiltinPrimitive": FigureReader._primitive,
}


def _find_reader(record: Record) -> Callable[[FigureReader, Any], Figures] | None:
    if record.info.about.module == MAP_MODULE:
        return FigureReader._durable_map
    for cls in type(record.instance).__mro__:
        if cls.__name__ in _READERS and cls.__module__.startswith(f"{PACKAGE}.objects."):
            return _READERS[cls.__name__]
    return None
