"""Detect objects that poll with short repeating timers, and warn about them in the status. This is not replicated.

A *repeated* alarm is a timer or sleep that was set by code which another timer woke, as in a loop with a sleep. Such
alarms are throttled, so they fire late under load. An object *polls* if it waits for them for half of a period.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from concoord_ray.protocol.applied import PollersSeen
from concoord_ray.runtime.primitives import RepeatedAlarm

#: An object polls if it has spent half of a period waiting for repeated timers that were this short, or were late.
_PERIOD_NS = 2_000_000_000
_SHORT_NS = 100_000_000
_LISTED = 5
_ADVICE = (
    "Every wake-up is work for all replicas, so repeated sleeps and timers get a bounded share of the time. To wait "
    "for a change, await an asyncio.Event, Condition or Queue instead of a loop with a sleep. For "
    "regular work, sleep longer."
)


class PollingWatch:
    """Adds up how long each object has waited for its short timers, period by period."""

    def __init__(self, name_of: Callable[[int], str]) -> None:
        """``name_of`` describes an object by its id, and returns "" for a deleted object."""
        self._name_of = name_of
        self._begin_period(0)

    def _begin_period(self, now_ns: int) -> None:
        self._began_ns = now_ns
        self._max_late_ns = 0
        #: By object id: how many timers fired, when the last one did, and how long at least one was pending.
        self._counts: Counter[int] = Counter()
        self._fired_ns: dict[int, int] = {}
        self._waited_ns: Counter[int] = Counter()

    def record_firing(self, object_id: int, alarm: RepeatedAlarm, now_ns: int) -> None:
        """Add a repeated alarm that is about to fire to its object's waiting time, if it is short or very late."""
        assert alarm.deadline_ns is not None
        delay_ns = alarm.delay_ns
        late_ns = now_ns - alarm.deadline_ns
        if delay_ns > _SHORT_NS and late_ns < delay_ns:
            return  # A long timer that is roughly on time is regular work, not polling.
        if not self._counts:
            self._began_ns = now_ns  # A period starts with its first alarm.
        self._counts[object_id] += 1
        # The timers of several tasks overlap, so count at most the time since the object's last timer.
        self._waited_ns[object_id] += min(delay_ns + late_ns, now_ns - self._fired_ns.get(object_id, 0))
        self._fired_ns[object_id] = now_ns
        self._max_late_ns = max(self._max_late_ns, late_ns)

    def end_period_if_due(self, now_ns: int) -> PollersSeen | None:
        """If the measuring period is over, start the next, and return a status notice if any objects polled."""
        length_ns = now_ns - self._began_ns
        if length_ns < _PERIOD_NS:
            return None
        busiest = (object_id for object_id, _ in self._counts.most_common())
        polling_ids = (object_id for object_id in busiest if 2 * self._waited_ns[object_id] >= length_ns)
        names = list(filter(None, map(self._name_of, polling_ids)))  # A deleted object has no name.
        late_ns = self._max_late_ns
        self._begin_period(now_ns)
        if not names:
            return None
        listed = "; ".join(names[:_LISTED])
        more = f"; and at least {len(names) - _LISTED:,} more" if len(names) > _LISTED else ""
        late = f" Their timers run up to {late_ns / 1e9:.1f} s late." if late_ns > _SHORT_NS else ""
        return PollersSeen(f"These objects poll: {listed}{more}.{late} {_ADVICE}", until_ns=now_ns + 2 * _PERIOD_NS)
