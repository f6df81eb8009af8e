"""The order in which objects get turns, when more of their repeated timers are due than can run.

This is self-clocked fair queueing (Golestani, 1994). Each timer that runs moves its object back by the timer's
frequency. So objects that poll alike take turns, however many tasks each has, and a timer that rings twice a second
goes ahead of thousands that would ring a hundred times. No object waits for ever.

The order is only advice to the leader. No snapshot has it, and replicas may differ in it.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable

#: A frequency counts as between these two. Their ratio bounds how often one object can pass another.
_LOWEST_HZ = 2.0
_HIGHEST_HZ = 100.0
#: An object that has had no turn lately begins this far ahead of the others, so that a few short sleeps are on time.
_HEAD_START = 3 * _HIGHEST_HZ


class FairOrder:
    """A queue of object ids, each with a *place*. The lowest place goes first."""

    def __init__(self) -> None:
        #: The objects in the queue, and a heap of their places and ids. The heap may still have earlier places.
        self._queued: set[int] = set()
        self._heap: list[tuple[float, int]] = []
        #: The last place of each object since the queue was empty, and the highest place that has been at the front.
        self._places: dict[int, float] = {}
        self._front = 0.0

    def add(self, object_id: int, delay_ns: int) -> None:
        """Queue an object for a timer with this delay, unless it is queued."""
        if object_id in self._queued:
            return
        frequency_hz = min(max(1e9 / delay_ns, _LOWEST_HZ), _HIGHEST_HZ)
        foremost = self._front - _HEAD_START
        place = max(self._places.get(object_id, foremost), foremost) + frequency_hz
        self._places[object_id] = place
        self._queued.add(object_id)
        heapq.heappush(self._heap, (place, object_id))

    def remove(self, object_id: int) -> None:
        """Take an object out of the queue, because it has had its turn."""
        self._queued.discard(object_id)

    def first(self, count: int, is_waiting: Callable[[int], bool]) -> list[int]:
        """Return the objects at the front. Drop those among them that wait no more."""
        found: list[tuple[float, int]] = []
        while self._heap and len(found) < count:
            place, object_id = heapq.heappop(self._heap)
            if object_id not in self._queued or place != self._places[object_id]:
                continue
            if is_waiting(object_id):
                found.append((place, object_id))
            else:
                self.remove(object_id)
        for entry in found:
            heapq.heappush(self._heap, entry)
        if found:
            self._front = max(self._front, found[0][0])
        else:  # An object owes nothing for the turns that nobody else has wanted.
            self._places.clear()
        return [object_id for _, object_id in found]

    def keep_only(self, object_ids: Iterable[int]) -> None:
        """Forget all other objects."""
        self._places = {object_id: self._places[object_id] for object_id in self._places.keys() & object_ids}
        self._queued &= self._places.keys()
        self._heap = sorted((self._places[object_id], object_id) for object_id in self._queued)
