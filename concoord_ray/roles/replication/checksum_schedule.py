"""Rate-limit the full checksums that the leader requests for objects whose replies diverged (Rule R28).

A full checksum makes every replica digest an object's entire state, to find out whether the state has diverged too. The
executor is single-threaded, so all calls wait while it reads a large object. The leader therefore measures how long
such a slot took, and waits many times as long before it repeats a checksum. Calls are never held back.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from concoord_ray.roles.replication.repair_backoff import MAX_TIME_SHARE

#: The maximum number of objects in each queue, and of objects whose last checksum is remembered.
_MAX_OBJECTS = 10_000


class ChecksumSchedule:
    """The objects whose replies have diverged, and whose full checksums the leader has yet to request.

    An object's first checksum is immediate. But replies may diverge harmlessly in every call, as ``list(a_set)`` may.
    So further checksums of an object are rate-limited, until its state is found to diverge.
    """

    def __init__(self) -> None:
        #: The ids of the objects that wait for their first checksum, and for a repeated checksum, in order.
        self._first: dict[int, None] = {}
        self._repeated: dict[int, None] = {}
        #: By object id, the last slot in which this leadership has proposed the object's checksum.
        self._checksum_slots: dict[int, int] = {}
        #: The slot of the checksum in flight, or None; and when it was proposed.
        self._slot: int | None = None
        self._began_s = 0.0
        self._paused_until_s = -inf

    @property
    def has_work(self) -> bool:
        """Whether there is something to propose, now or later."""
        return bool(self._first or self._repeated) or self._slot is not None

    def add(self, object_ids: Iterable[int], applied_slot: int) -> None:
        """Queue objects reported by a replica at ``applied_slot``, unless it has yet to execute their checksum."""
        for object_id in object_ids:
            checksum_slot = self._checksum_slots.get(object_id)
            if checksum_slot is not None and checksum_slot >= applied_slot:  # That checksum will reveal any divergence.
                continue
            queue = self._first if checksum_slot is None else self._repeated
            if len(queue) < _MAX_OBJECTS:
                queue[object_id] = None

    def discard(self, object_ids: Iterable[int]) -> None:
        """Stop tracking these objects, because their states are known to diverge."""
        for object_id in object_ids:
            self._first.pop(object_id, None)
            self._repeated.pop(object_id, None)
            self._checksum_slots.pop(object_id, None)

    def on_executed(self, applied_slot: int, now_s: float) -> None:
        """Start the pause if the checksum in flight is done. Any unexpired pause is added to the new one."""
        if self._slot is not None and self._slot < applied_slot:
            self._slot = None
            took_s = now_s - self._began_s
            self._paused_until_s = max(self._paused_until_s, self._began_s) + took_s / MAX_TIME_SHARE

    def take(self, slot: int, now_s: float) -> tuple[int, ...]:
        """Return ``Batch.checksums`` for the leader's next slot: the id of one object to checksum, or an empty tuple.

        An object's first checksum takes priority, and does not wait for the pause. Only repeats are rate-limited, since
        replies may diverge harmlessly in every call, as ``list(a_set)`` may.
        """
        if self._slot is not None:  # One at a time, since each pause is computed from its checksum's duration.
            return ()
        if self._first:
            queue = self._first
        elif self._repeated and now_s >= self._paused_until_s:
            queue = self._repeated
        else:
            return ()
        object_id = next(iter(queue))
        del queue[object_id]
        self._record(object_id, slot)  # Remember it, so that the object's next checksum counts as repeated.
        self._slot = slot
        self._began_s = now_s
        return (object_id,)

    def _record(self, object_id: int, slot: int) -> None:
        """Record a checksum, and evict the oldest record if there are too many."""
        slots = self._checksum_slots
        slots.pop(object_id, None)
        slots[object_id] = slot
        if len(slots) > _MAX_OBJECTS:
            del slots[next(iter(slots))]

    def clear(self) -> None:
        """Discard all records, because this replica does not lead."""
        self._first.clear()
        self._repeated.clear()
        self._checksum_slots.clear()
        self._slot = None
