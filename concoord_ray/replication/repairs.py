"""Decide when a leader has objects examined and repaired, so that neither takes much of the calls' time (Rule R31).

The executor does one thing at a time, so all calls wait while it reads a large object. The leader therefore measures
how long such a slot has taken, and pauses for many times as long before the next. Calls are never held back.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from concoord_ray.protocol.copy_chain import REPAIR_SLOT_BYTES, SMALL_COPY_BYTES
from concoord_ray.protocol.user_code_faults import FaultRecord

#: Repairs of large objects take at most this share of the time, and so do repeated examinations.
SHARE = 0.05
#: A leader remembers its last repair or examination of this many objects, and queues this many examinations.
_MOST_OBJECTS = 10_000


class _TimeShare:
    """Lets one slot at a time do a kind of work, for ``SHARE`` of the time."""

    def __init__(self) -> None:
        #: The slot that is under way, or None.
        self.slot: int | None = None
        self._began_s = 0.0
        self._paused_until_s = -inf

    def is_free(self, now_s: float) -> bool:
        """Return whether no slot is under way, and the pause after the last one is over."""
        return self.slot is None and now_s >= self._paused_until_s

    def begin(self, slot: int, now_s: float) -> None:
        self.slot = slot
        self._began_s = now_s

    def note_done(self, done_below: int, now_s: float) -> None:
        """Begin the pause if the slot is done. If the slot has not waited for the last pause, the two add up."""
        if self.slot is not None and self.slot < done_below:
            self.slot = None
            took_s = now_s - self._began_s
            self._paused_until_s = max(self._paused_until_s, self._began_s) + took_s / SHARE


def _remember(slots: dict[int, int], object_id: int, slot: int) -> None:
    """Record an object's slot, and forget the object that was recorded longest ago if there are too many."""
    slots.pop(object_id, None)
    slots[object_id] = slot
    if len(slots) > _MOST_OBJECTS:
        del slots[next(iter(slots))]


class Repairs:
    """The differences of states that a leader has yet to log, and the turn of the large objects that wait for a copy.

    A small object is repaired in the slot that logs its difference. That happens twice at most, since it is then
    replicated by state. A large one joins a queue in the replicated state, which outlives this leader.
    """

    def __init__(self) -> None:
        #: The head of that queue: the executor's ``Unrepaired``.
        self.unrepaired: tuple[tuple[int, int], ...] = ()
        #: By object id, the differences that replicas have reported, and that are not proposed yet.
        self._reported: dict[int, FaultRecord] = {}
        #: By object id, the last slot that this leadership has proposed to log its difference or to repair it.
        self._handled_slots: dict[int, int] = {}
        #: The last of those slots.
        self._last_slot = -1
        self._share = _TimeShare()

    @property
    def has_work(self) -> bool:
        """Whether there is something to propose, now or later."""
        return bool(self._reported or self.unrepaired) or self._share.slot is not None

    @property
    def large_slot(self) -> int | None:
        """The slot that repairs large objects, until its copy is committed."""
        return self._share.slot

    def note_unrepaired(self, objects: tuple[tuple[int, int], ...]) -> None:
        """Take the executor's list of the large objects that are next, in place of its last one."""
        self.unrepaired = objects

    def add(self, fault: FaultRecord, seen_slot: int) -> None:
        """Queue the difference of a replica that has the repairs up to ``seen_slot``, unless a later one covers it.

        Otherwise one difference would count twice.
        """
        object_id = fault.objects[0]
        if self._handled_slots.get(object_id, -inf) <= seen_slot:
            self._reported.setdefault(object_id, fault)

    def note_committed(self, committed_below: int, now_s: float) -> None:
        """Record that the slots below this one are executed, and their copies committed."""
        self._share.note_done(committed_below, now_s)

    def take(self, slot: int, applied_slot: int, now_s: float) -> tuple[tuple[FaultRecord, ...], tuple[int, ...]]:
        """Return the ``Batch.differences`` and ``Batch.repairs`` of the leader's next slot."""
        if applied_slot <= self._last_slot:  # Calls get their turn between two such slots.
            return (), ()
        faults = self._reported.values()
        large = [fault for fault in faults if fault.size_bytes > SMALL_COPY_BYTES]
        small = [fault for fault in faults if fault.size_bytes <= SMALL_COPY_BYTES]
        repairs = _choose_for_slot((fault.objects[0], fault.size_bytes) for fault in small)
        differences = (*large, *small[: len(repairs)])
        if not differences and self.unrepaired and self._share.is_free(now_s):
            repairs = _choose_for_slot(self.unrepaired)
            self._share.begin(slot, now_s)
        for object_id in (*repairs, *(fault.objects[0] for fault in differences)):
            self._reported.pop(object_id, None)
            _remember(self._handled_slots, object_id, slot)
            self._last_slot = slot
        return differences, repairs

    def clear(self) -> None:
        """Forget the reports and proposals, because another replica leads."""
        self._reported.clear()
        self._handled_slots.clear()
        self._last_slot = -1
        self._share.slot = None


def _choose_for_slot(sizes: Iterable[tuple[int, int]]) -> tuple[int, ...]:
    """Given the ids and sizes of objects, return the first ids, as many as one slot repairs. That is at least one."""
    object_ids: list[int] = []
    room = REPAIR_SLOT_BYTES
    for object_id, size_bytes in sizes:
        room -= size_bytes
        if room < 0 and object_ids:
            break
        object_ids.append(object_id)
    return tuple(object_ids)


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
        self._share = _TimeShare()

    @property
    def has_work(self) -> bool:
        """Whether there is something to propose, now or later."""
        return bool(self._first or self._repeated) or self._share.slot is not None

    def add(self, object_ids: Iterable[int], applied_slot: int) -> None:
        """Queue the objects of a replica that is at ``applied_slot``, unless an examination lies ahead of it."""
        for object_id in object_ids:
            examined_slot = self._examined_slots.get(object_id)
            if examined_slot is not None and examined_slot >= applied_slot:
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
        """Record that the slots below this one are executed."""
        self._share.note_done(applied_slot, now_s)

    def take(self, slot: int, now_s: float) -> tuple[int, ...]:
        """Return the ``Batch.examines`` of the leader's next slot."""
        if self._first and self._share.slot is None:
            queue = self._first
        elif self._repeated and self._share.is_free(now_s):
            queue = self._repeated
        else:
            return ()
        object_id = next(iter(queue))
        del queue[object_id]
        _remember(self._examined_slots, object_id, slot)
        self._share.begin(slot, now_s)
        return (object_id,)

    def clear(self) -> None:
        """Forget everything, because another replica leads."""
        self._first.clear()
        self._repeated.clear()
        self._examined_slots.clear()
        self._share.slot = None
