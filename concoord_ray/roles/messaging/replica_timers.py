"""When a replica ticks: at a fixed interval while busy, less often while quiescent, and in between for an alarm."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from concoord_ray.roles.messaging.messenger import Messenger
from concoord_ray.roles.process.fail_stop import FailStop
from concoord_ray.roles.replication.replica_core import ReplicaCore

TICK_INTERVAL_S = 0.02
#: A replica that has had work ticks at that interval for at least this long. While quiescent it ticks only when
#: something is due, but at least once in ``_MAX_SLEEP_S``.
_AWAKE_S = 1.0
_MAX_SLEEP_S = 0.5
#: The resolution of the event loop's timers. They may be early by as much.
_MIN_WAIT_S = 0.001


class Quiescence:
    """Skips the ticks at which nothing would be due. Waking up is most of what an idle replica costs."""

    def __init__(self, messenger: Messenger) -> None:
        #: Whether the next tick has been deferred. The tick itself clears this.
        self.is_quiescent = False
        self._messenger = messenger
        self._awake_until_s = 0.0

    def begin_if_quiet(self, core: ReplicaCore, now_s: float) -> None:
        """Defer the next tick until the core has something due, unless it has work, or has had work recently."""
        self.is_quiescent = now_s >= self._awake_until_s and core.is_quiescent(now_s)
        if self.is_quiescent:
            sleep_s = min(core.quiescent_for_s(now_s) + 2 * _MIN_WAIT_S, _MAX_SLEEP_S)
            self._messenger.tick_in(max(sleep_s, TICK_INTERVAL_S))

    def end(self, now_s: float) -> None:
        """Tick soon, and at the usual interval from then on."""
        self.is_quiescent = False
        self._awake_until_s = now_s + _AWAKE_S
        self._messenger.tick_in(TICK_INTERVAL_S / 2)


class AlarmTimer:
    """A timer for an object's alarm that is due before the next tick. Late alarms lower a rate limiter's rate."""

    def __init__(self, fail_stop: FailStop, fire: Callable[[], None]) -> None:
        #: Whether the state's next deadline is an alarm. Other deadlines can wait for a tick.
        self.is_next = False
        self._fail_stop = fail_stop
        self._fire = fire
        self._timer: asyncio.TimerHandle | None = None

    def set_if_near(self, core: ReplicaCore) -> None:
        """Schedule ``fire`` for the core's next deadline, if that is an alarm and is near."""
        if not self.is_next or self._timer is not None:
            return
        due_in_s = core.next_deadline_in_s(time.monotonic())
        if due_in_s is not None and due_in_s < 2 * TICK_INTERVAL_S:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(max(due_in_s, _MIN_WAIT_S), self._fail_stop.step, self._expire, core)

    def cancel(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _expire(self, core: ReplicaCore) -> None:
        self._timer = None
        self._fire()
        self.set_if_near(core)  # The timer may have been a little early.
