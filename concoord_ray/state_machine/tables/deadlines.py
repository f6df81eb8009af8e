"""The deadlines of waiting calls and of alarms, in the order in which they come due."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from concoord_ray.runtime.context import Alarm, Waiter
from concoord_ray.runtime.timer import Timer
from concoord_ray.state_machine.tables.groups import object_id_of

#: The heap is not cleaned while it has fewer deadlines than this.
_SLACK = 64
#: About this many deadlines come before the horizon. Handling them takes some 10 ms.
_PER_SLOT = 1000
#: The timers of deleted objects are removed in bulk, when the number of all timers is at most this multiple of the
#: number of deletions since the last removal.
_TIMERS_PER_DELETION = 32
#: The deadline of a timer that has come due while its object is suspended. Ensemble time never reaches it.
ON_HOLD_NS = 1 << 62


class _Deadline(NamedTuple):
    deadline_ns: int
    order: int
    target: Waiter | Alarm

    @property
    def is_live(self) -> bool:
        return self.target.deadline_ns == self.deadline_ns


class Deadlines:
    """The deadlines of parked calls and alarms, in ensemble time.

    Deadlines come due in order of time, and equal ones in the order in which they were set. A deadline in the heap is
    *live* until the ``deadline_ns`` of its waiter or alarm changes. A dead deadline is removed when it reaches the top
    of the heap, and all dead deadlines are removed whenever the heap has doubled in size. So memory is proportional to
    the number of live deadlines.
    """

    def __init__(self) -> None:
        self._heap: list[_Deadline] = []
        #: How many deadlines were ever set. It also orders those that are due at the same time.
        self.n_set = 0
        #: Size of the heap at which dead deadlines are removed.
        self._limit = _SLACK
        #: The last result of ``horizon_ns``, and the number of additions and removals at which it is computed again.
        self._horizon_ns = self._stale_at = 0
        #: The number of objects deleted since their timers were last removed.
        self._n_deletions = 0
        #: If False, there is no deadline, so a slot can skip the check for due ones. That is so in most slots.
        self.may_be_due = False

    def __len__(self) -> int:
        return len(self._heap)

    def live(self) -> list[Waiter | Alarm]:
        """Return the waiters and alarms that have a deadline, in the order in which they come due."""
        return [timer.target for timer in sorted(self._heap) if timer.is_live]

    def reset(self, live: Iterable[Waiter | Alarm]) -> None:
        """Replace all deadlines by those of these waiters and alarms."""
        self._heap = []
        for target in live:
            self.set(target)

    def remove(self, belongs: Callable[[Waiter | Alarm], bool]) -> list[Waiter | Alarm]:
        """Remove and return some waiters and alarms, in the order in which they come due. They keep their deadlines."""
        removed = sorted(timer for timer in self._heap if belongs(timer.target))
        if orders := {timer.order for timer in removed}:
            self._heap = [timer for timer in self._heap if timer.order not in orders]
            heapq.heapify(self._heap)
        return [timer.target for timer in removed if timer.is_live]

    def set(self, target: Waiter | Alarm) -> None:
        """Add the deadline of a waiter or alarm, if it has one."""
        if target.deadline_ns is None:
            return
        self.n_set += 1
        self.may_be_due = True
        heapq.heappush(self._heap, _Deadline(target.deadline_ns, self.n_set, target))
        if len(self._heap) > self._limit:
            self._heap = [timer for timer in self._heap if timer.is_live]
            heapq.heapify(self._heap)
            self._limit = _SLACK + 2 * len(self._heap)

    def end_hold(self, object_ids: Collection[int], deadline_ns: int) -> None:
        """Give a deadline to the alarms of these objects that are on hold."""
        alarms = self.live()
        for alarm in alarms:
            if alarm.deadline_ns == ON_HOLD_NS and object_id_of(alarm) in object_ids:
                alarm.deadline_ns = deadline_ns
        # Rebuild the heap. Its old ``ON_HOLD_NS`` entries would become live again in another suspension.
        self.reset(alarms)

    def cancel_timers_of(self, object_id: int) -> None:
        """Cancel the timers that an object has set with ``call_later``."""
        for alarm in self.live():
            if type(alarm.primitive) is Timer and object_id_of(alarm) == object_id:
                alarm.deadline_ns = None

    def note_deletions(self, count: int, group_of: Callable[[int], object]) -> None:
        """Record that ``count`` objects were deleted, and from time to time drop the alarms of deleted objects.

        Those alarms would keep the deleted objects in memory. Finding them scans all timers, so with many timers the
        scan runs only after many deletions.
        """
        self._n_deletions += count
        if 0 < len(self) <= _TIMERS_PER_DELETION * self._n_deletions:
            self._n_deletions = 0
            self.reset([timer for timer in self.live() if group_of(object_id_of(timer))])

    def next_deadline_ns(self) -> int | None:
        """Return the earliest live deadline, None if there is none. ``ON_HOLD_NS`` does not count as a deadline."""
        while self._heap and not self._heap[0].is_live:
            heapq.heappop(self._heap)
        if not self._heap or self._heap[0].deadline_ns == ON_HOLD_NS:
            self.may_be_due = False
            return None
        return self._heap[0].deadline_ns

    def is_alarm_next(self) -> bool:
        """Return whether the earliest deadline is an alarm's."""
        return self.next_deadline_ns() is not None and type(self._heap[0].target) is Alarm

    def horizon_ns(self) -> int | None:
        """Return the time by which about ``_PER_SLOT`` deadlines are due, or None if there are no more than that.

        It is not before the next deadline. Replicas may get different results, so only ``Batch.horizon_ns`` counts.
        """
        if self.next_deadline_ns() is None or len(self._heap) <= _PER_SLOT:
            return None
        n_removed = self.n_set - len(self._heap)
        n_changes = self.n_set + n_removed
        if n_changes >= self._stale_at:
            earliest = [heapq.heappop(self._heap) for _ in range(_PER_SLOT)]
            for deadline in earliest:
                heapq.heappush(self._heap, deadline)
            self._horizon_ns = earliest[-1].deadline_ns
            self._stale_at = n_changes + _PER_SLOT // 2
        return self._horizon_ns

    def pop_due(self, now_ns: int) -> Waiter | Alarm | None:
        """Remove and return the waiter or alarm that is due first, and clear its deadline.

        Return None if nothing is due.
        """
        deadline_ns = self.next_deadline_ns()
        if deadline_ns is None or deadline_ns > now_ns:
            return None
        due = heapq.heappop(self._heap).target
        due.deadline_ns = None
        return due
