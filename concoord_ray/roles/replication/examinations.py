"""Decide when a leader has an object examined, so that this takes little of the calls' time (Rule R28).

The executor does one thing at a time, so all calls wait while it reads a large object. The leader therefore measures
how long such a slot has taken, and pauses for many times as long before the next. Calls are never held back.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from concoord_ray.roles.replication.repair_pauses import SHARE

#: A leader remembers its last examination of this many objects, and queues as many.
_MOST_OBJECTS = 10_000


class Examinations:
    """The objects whose answers have differed, and whose whole states a leader has yet to have compared.

    An object is examined at once. But answers may differ in every call and do no harm, as ``list(a_set)`` may. So
    further examinations of an object wait for their share of the time, until its state has been found to differ.
    """

    def __init__(self) -> None:
        #: The ids of the objects that wait for their first examination, and for a further one, in order.
        self._first: dict[int, None] = {}
        self._repeated: dict[int, None] = {}
        #: By object id, the last slot that this leadership has proposed to examine it.
        self._examined_slots: dict[int, int] = {}
        #: The slot of the examination that is under way, or None; and when it was proposed.
        self._slot: int | None = None
        self._began_s = 0.0
        self._paused_until_s = -inf

    @property
    def has_work(self) -> bool:
        """Whether there is something to propose, now or later."""
        return bool(self._first or self._repeated) or self._slot is not None

    def add(self, object_ids: Iterable[int], applied_slot: int) -> None:
        """Queue the objects of a replica that is at ``applied_slot``, unless an examination lies ahead of it."""
        for object_id in object_ids:
            examined_slot = self._examined_slots.get(object_id)
            if examined_slot is not None and examined_slot >= applied_slot:  # That one will show the same difference.
                continue
            queue = self._first if examined_slot is None else self._repeated
            if len(queue) < _MOST_OBJECTS:
                queue[object_id] = None

    def forget(self, object_ids: Iterable[int]) -> None:
        """Drop all that is known of these objects, because their states are known to differ."""
        for object_id in object_ids:
            self._first.pop(object_id, None)
            self._repeated.pop(object_id, None)
            self._examined_slots.pop(object_id, None)

    def note_executed(self, applied_slot: int, now_s: float) -> None:
        """Begin the pause if the examination is done. If it has not waited for the last pause, the two add up."""
        if self._slot is not None and self._slot < applied_slot:
            self._slot = None
            took_s = now_s - self._began_s
            self._paused_until_s = max(self._paused_until_s, self._began_s) + took_s / SHARE

    def take(self, slot: int, now_s: float) -> tuple[int, ...]:
        """Return the ``Batch.examines`` of the leader's next slot."""
        if self._slot is not None:  # One at a time, since the pause follows from how long each has taken.
            return ()
        if self._first:
            queue = self._first
        elif self._repeated and now_s >= self._paused_until_s:
            queue = self._repeated
        else:
            return ()
        object_id = next(iter(queue))
        del queue[object_id]
        self._remember(object_id, slot)
        self._slot = slot
        self._began_s = now_s
        return (object_id,)

    def _remember(self, object_id: int, slot: int) -> None:
        """Record an examination, and forget the one that was recorded longest ago if there are too many."""
        slots = self._examined_slots
        slots.pop(object_id, None)
        slots[object_id] = slot
        if len(slots) > _MOST_OBJECTS:
            del slots[next(iter(slots))]

    def clear(self) -> None:
        """Forget everything, because another replica leads."""
        self._first.clear()
        self._repeated.clear()
        self._examined_slots.clear()
        self._slot = None
