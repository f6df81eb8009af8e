"""The virtual clock of a test's in-process ensembles. It advances only through ``advance``, or when callers wait.

Once callers have waited, in real time, for as long as the next deadline is away, the clock jumps to that deadline. So a
wait takes about as long as on Ray, and other threads get as much time to end it. A shorter wait does not move the clock
at all, so a test that skips its long waits with ``advance`` sees exact times, however many threads it has.

A caller counts as waiting while it blocks in a call or awaits it, reads a ref that is not ready, or polls: that is,
keeps repeating calls that return the same replies. Otherwise a loop that polls for an expiry would never end.

A **deadline** is that of a timer or a timeout. A **write** is any call that is not read-only. An **outgoing call** is a
Ray task or actor call that a replicated method has started. A **hold** briefly ignores other threads' waits, so that a
test can check the outcome of ``advance``.
"""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable, Hashable
from time import monotonic_ns, sleep  # A test may put mocks into the module.

from concoord_ray.client.pending_call import PendingCall
from concoord_ray.errors import ConcoordError
from concoord_ray.testing.replica import InProcessReplica

logger = logging.getLogger(__name__)

#: How often the clock checks whether callers are still waiting.
_POLL_S = 0.005
#: The cap on the real time credited per check. A longer gap means the process was descheduled or at a breakpoint.
_MAX_POLL_NS = 2 * 10**7
#: After ``advance``, the test has this long to check its outcome before the waits of other threads count again.
_HOLD_NS = 2 * 10**9
#: Callers count as polling after this many consecutive repeated replies, with no new reply for this long.
_POLLS = 10
_POLLING_NS = 2 * 10**9
#: The maximum number of distinct replies that a polling loop is assumed to get.
_MAX_REPLIES = 1000
#: How long ``advance`` waits for running outgoing calls before it proceeds without them.
_TASK_TIMEOUT_NS = 2 * 10**9
#: The name prefix of the clock's thread and the clients' threads.
_OUR_THREADS = "concoord-"

#: A caller's wait, as a function that returns whether the wait is over.
Wait = Callable[[], bool]


class _Polling:
    """Detects a polling loop, such as ``while key in cache: time.sleep(0.1)``."""

    def __init__(self) -> None:
        self._answers: set[int] = set()
        self._n_repeats = 0
        #: The times of the latest new reply, and of the latest reply of any kind.
        self._last_new_reply_ns = 0
        self._latest_ns = 0
        #: If no call has arrived by this time, the loop has ended. It allows for twice the loop's last pause.
        self._overdue_ns = 0

    def record(self, answer: Hashable) -> None:
        """Record a (request, reply) pair, and count consecutive repeats in order to detect a polling loop."""
        now_ns = monotonic_ns()
        key = hash(answer)
        if key in self._answers:
            self._n_repeats += 1
        else:
            if len(self._answers) >= _MAX_REPLIES:
                self._answers.clear()
            self._answers.add(key)
            # A loop counts as polling only after a period without new replies. Restart that period, unless the loop is
            # polling already: then the clock is moving, which by itself may change the replies.
            if self.is_over():
                self._last_new_reply_ns = now_ns
            self._n_repeats = 0
        # Polling counts as over if no reply follows within twice the latest pause, plus a margin.
        self._overdue_ns = now_ns + 2 * (now_ns - self._latest_ns) + _MAX_POLL_NS
        self._latest_ns = now_ns

    def reset(self) -> None:
        """Discard the recorded replies, so that every later reply counts as new."""
        self._answers.clear()
        self._n_repeats = 0

    def is_over(self) -> bool:
        """Return whether no caller is currently polling."""
        is_polling = self._n_repeats >= _POLLS and self._latest_ns - self._last_new_reply_ns >= _POLLING_NS
        return not is_polling or monotonic_ns() > self._overdue_ns


class Clock:
    """The time of all ensembles in one ``local()`` block.

    The ``on_`` methods acquire no lock, because a finalizer may make a call on any thread at any moment.
    """

    def __init__(self) -> None:
        #: The virtual time, which all ensembles on this clock share.
        self.time_ns = 0
        #: The Unix time at ensemble time 0. It is a whole second, so that differences of ``now()`` come out even.
        self.origin_ns = int(time.time()) * 10**9
        self._replicas: list[InProcessReplica] = []
        #: The calls with a client-side timeout, each with its deadline and its replica.
        self._timeouts: dict[PendingCall, tuple[int, InProcessReplica]] = {}
        self._waits: set[Wait] = set()  # For each waiting caller, a function that says whether its wait is over.
        self._polling = _Polling()
        #: Returns whether an outgoing call is running. ``LocalTasks`` replaces this default, which returns False.
        self.has_work: Callable[[], bool] = bool
        #: The real time that callers have waited for the next deadline, and how much of it was after the latest write.
        self._waited_ns = 0
        self._quiet_ns = 0
        #: The thread that called ``hold`` last.
        self._holder: threading.Thread | None = None
        #: Held by the thread that moves the clock.
        self._moving = threading.RLock()
        #: Wakes the clock's thread, which sleeps while no caller is waiting.
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._is_closed = False
        threading.Thread(target=self._run, name=f"{_OUR_THREADS}clock", daemon=True).start()

    def close(self) -> None:
        """Stop the clock's thread."""
        self._is_closed = True
        self._wakeups.put(None)

    @property
    def replicas(self) -> list[InProcessReplica]:
        """The replicas of the ensembles that are running."""
        return [replica for replica in self._replicas if not replica.client.is_closed]

    def add(self, replica: InProcessReplica) -> None:
        """Put a new ensemble's replica on this clock."""
        replica.origin_ns = self.origin_ns
        replica.time_ns = self.time_ns
        self._replicas.append(replica)

    def on_call(self, call: PendingCall, replica: InProcessReplica) -> None:
        """Move the timeouts of a call that is about to start from real time to this clock."""
        if call.timeout_s is not None:
            self._timeouts[call] = self.time_ns + round(call.timeout_s * 1e9), replica
            call.timeout_s = call.deadline_s = None
        call.wait_s = None  # The method's own timeout is a deadline in the replica.
        if not call.readonly:
            self._quiet_ns = 0

    def on_wait(self, is_over: Wait) -> None:
        """Register a waiting caller. The real time from now until ``is_over()`` counts towards advancing the clock."""
        if is_over():
            return
        if threading.current_thread() is self._holder:  # The holder has finished its checks, so end the hold.
            self._waited_ns = max(0, self._waited_ns)
        self._waits.add(is_over)
        if self._wakeups.empty():
            self._wakeups.put(None)

    def on_reply(self, answer: Hashable) -> None:
        """Record a request that got an immediate reply. A caller that keeps repeating it counts as waiting."""
        self._polling.record(answer)
        self.on_wait(self._polling.is_over)

    def hold(self) -> None:
        """Reset the accumulated wait. For ``_HOLD_NS``, only a new wait by this thread can move the clock."""
        with self._moving:
            self._waited_ns = -_HOLD_NS
            self._quiet_ns = 0
            self._holder = threading.current_thread()
            self._polling.reset()

    def advance(self, duration_ns: int) -> None:
        """Fast-forward the clock, stopping at each deadline to let timers fire and outgoing calls finish.

        Raises ConcoordError at the end if a timer's callback raised.
        """
        with self._moving:
            until_ns = self.time_ns + duration_ns
            self._settle()
            before = {replica: replica.timer_errors for replica in self._replicas}  # To report only new errors.
            are_tasks_quick = self._await_tasks()  # After one timeout, do not wait again at every deadline.
            while self.time_ns < until_ns:
                deadline_ns = self._next_deadline_ns()
                self._move_to(until_ns if deadline_ns is None else min(deadline_ns, until_ns))
                are_tasks_quick = are_tasks_quick and self._await_tasks()
            self.hold()
            if failures := _timer_failures(before):
                raise ConcoordError(failures)

    def _await_tasks(self) -> bool:
        """Wait briefly for outgoing Ray calls and object-to-object calls to finish. Return whether they all have."""
        until_ns = monotonic_ns() + _TASK_TIMEOUT_NS
        while all(replica.finish_object_calls() for replica in self.replicas):
            if not self._is_busy():
                return True
            if monotonic_ns() > until_ns:
                break
            sleep(_POLL_S / 10)
        return False

    def _is_busy(self) -> bool:
        return self.has_work() or any(replica.outbox_batch for replica in self.replicas)

    def check_snapshots(self) -> None:
        """Call ``InProcessReplica.check_snapshots`` for all ensembles, including stopped ones."""
        for replica in self._replicas:
            replica.check_snapshots()

    def is_deadlocked(self) -> bool:
        """Return whether nothing could end a wait of this thread: no deadline, outgoing call or other thread."""
        with self._moving:
            others = set(threading.enumerate()) - {threading.current_thread()}
            if self._is_busy():
                return False
            self._settle()  # After listing the threads: one may exit before the calls that it woke have their replies.
            return self._next_deadline_ns() is None and all(other.name.startswith(_OUR_THREADS) for other in others)

    def _run(self) -> None:
        """Run the clock's thread: while any caller waits, periodically credit the elapsed real time to the wait."""
        while not self._is_closed:
            self._wakeups.get()
            checked_ns = monotonic_ns()
            while self._waits and not self._is_closed:
                sleep(_POLL_S)
                before_ns = checked_ns
                checked_ns = monotonic_ns()
                try:
                    with self._moving:
                        self._count_wait(min(checked_ns - before_ns, _MAX_POLL_NS))  # Do not count a debugger's pause.
                except ConcoordError:  # That ensemble has stopped, and its calls fail. Other ensembles continue.
                    logger.exception("a local ensemble has stopped in a timer")

    def _count_wait(self, waited_ns: int) -> None:
        """Credit real time that callers have waited, and move the clock to each deadline that the total now covers.

        A write during the wait may have set or renewed a deadline, such as a lock's expiry, and a jump would cut that
        deadline short. So the clock moves by no more than the time since the latest write (``_quiet_ns``). While writes
        keep arriving, it therefore runs at the speed of real time instead of jumping.
        """
        before = {replica: replica.timer_errors for replica in self._replicas}
        # A caller may poll for something that has no deadline, such as the next permit of a rate limiter.
        poll_deadlines = [] if self._polling.is_over() else [self.time_ns + waited_ns]
        while self._is_waited_for() and (deadline_ns := self._next_deadline_ns(*poll_deadlines)) is not None:
            self._waited_ns += waited_ns
            self._quiet_ns += waited_ns
            # The elapsed time and the polling deadline apply only to the first iteration.
            waited_ns = 0
            poll_deadlines = []
            distance_ns = deadline_ns - self.time_ns
            if self._waited_ns < distance_ns:
                break
            step_ns = min(self._quiet_ns, distance_ns)
            self._quiet_ns -= step_ns
            self._move_to(self.time_ns + step_ns)
            if step_ns < distance_ns:
                break
            self._waited_ns -= distance_ns
        if failures := _timer_failures(before):  # No test would see an exception on the clock's thread.
            logger.error("%s", failures)

    def _is_waited_for(self) -> bool:
        self._waits.difference_update([is_over for is_over in self._waits.copy() if is_over()])
        return bool(self._waits) and not self._is_closed

    def _next_deadline_ns(self, *more: int) -> int | None:
        """Return the earliest replica deadline, client timeout or time in ``more``, clamped to now. None if none."""
        deadlines = [*more, *(replica.next_deadline_ns() for replica in self.replicas)]
        for call, (deadline_ns, _) in self._timeouts.copy().items():
            if call.outcome is None:
                deadlines.append(deadline_ns)
            else:
                del self._timeouts[call]
        earliest_ns = min((deadline_ns for deadline_ns in deadlines if deadline_ns is not None), default=None)
        return None if earliest_ns is None else max(earliest_ns, self.time_ns)

    def _move_to(self, time_ns: int) -> None:
        """Set the time, and handle the deadlines that are due. Return when the callers have their replies."""
        self.time_ns = time_ns
        for replica in self.replicas:
            replica.move_to(time_ns)
        for call, (deadline_ns, replica) in self._timeouts.copy().items():
            if deadline_ns <= time_ns:
                del self._timeouts[call]
                replica.client.on_loop(replica.client.tracker.timeouts.time_out, call)
        self._settle()

    def _settle(self) -> None:
        for replica in self.replicas:
            replica.settle()


def _timer_failures(before: dict[InProcessReplica, int]) -> str:
    """Describe the timer exceptions since each replica's count was as in ``before``. Return "" if there were none."""
    return "\n".join(
        f"Exceptions in the callbacks of timers: {replica.timer_errors - count}. The last:\n{replica.last_traceback}"
        for replica, count in before.items()
        if replica.timer_errors > count
    )
