"""Time out the parked (blocked) calls whose deadlines have passed, and fire the due alarms (timers).

Such a timeout belongs to the method, as in ``acquire(timeout=5)``, and the primitive chooses the result. It is driven
by batch timestamps, so it has the same outcome on every replica. A client-side timeout is a ``cancellation`` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from concoord_ray.executor.state_machine.core.host import Host
from concoord_ray.executor.state_machine.core.replies import Answer, plain_result
from concoord_ray.executor.state_machine.core.sessions import Session
from concoord_ray.executor.state_machine.core.state import CoreState
from concoord_ray.runtime.context import entered
from concoord_ray.runtime.primitives import Alarm, Waiter


class Timeouts:
    """Fires the deadlines that are due."""

    def __init__(self, state: CoreState, host: Host) -> None:
        self._state = state
        self._host = host

    def fire_due(self, time_slice: Iterable[int] | None, fire: Callable[[Alarm], bool]) -> bool:
        """Time out the due waiters and pass the due alarms to ``fire``, in deadline order. Return whether any fired.

        Repeating timers could starve calls, so only the objects in ``time_slice`` may fire them; None means all.
        ``fire`` clears the alarm's deadline, and returns whether the alarm ran. To bound a slot's work, the leader may
        set a *horizon*: the deadlines after that time are left to later slots, although they are due.
        """
        clock = self._state.clock
        until_ns = clock.time_ns if clock.horizon_ns is None else min(clock.time_ns, clock.horizon_ns)
        has_fired = False
        for due in self._state.timers.pop_due(clock.time_ns, until_ns, time_slice):
            if isinstance(due, Alarm):
                has_fired |= fire(due)
            else:
                due.deadline_ns = None  # ``_time_out`` would not clear it if the waiter's object is deleted.
                has_fired |= self._time_out(due)
        return has_fired

    def time_out_early(self, session: Session, seq: int) -> Answer:
        """Make the parked call ``seq`` time out now, before its deadline. A call without a timeout keeps waiting."""
        waiter = session.parked.get(seq)
        if waiter is not None and waiter.deadline_ns is not None:
            self._time_out(waiter)
        return plain_result(None)

    def _time_out(self, waiter: Waiter) -> bool:
        """Dequeue a waiter, and reply with its primitive's result for a timeout. Return False if its object is gone."""
        if not self._host.begin_timeout(waiter):
            return False
        waiter.deadline_ns = None
        waiter.queue.remove(waiter)
        with entered(self._host.hook_context()):
            self._host.finish_timeout(waiter, waiter.primitive._timed_out(waiter))
        return True
