"""Client-side timeouts: cancel an overdue call through the log, and abandon it if the log does not answer either.

**The caller's timeout**, as in ``options(timeout=1)``, is a timer in this process. If the call may have been executed
by then, a ``Cancel`` lets the log decide between its result and CallTimeout (``state_machine.core.cancellation``). If
that is not answered within ``cancel_timeout_s``, the call is abandoned with OutcomeUnknown.

**A method's timeout argument**, as in ``acquire(timeout=1)``, fires by an event in the log, and so waits for the
executor like any call. If the call is still unanswered after that timeout, an ``EndWait`` asks the replicas to time it
out now. If that is not answered either, the call is abandoned.

While a hand-over of the ensemble to another cluster makes progress, no call that may have run is abandoned, and no
*release* (of a lock or permit) times out. An unsent call still ends at its caller's deadline: it has had no effect.

All of this runs on the client's event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from functools import partial

from concoord_ray.client.pending_call import DONE, NEW, RELEASES, PendingCall
from concoord_ray.client.request_retries import RequestSender
from concoord_ray.config import Config
from concoord_ray.errors import CallTimeout, ConcoordError, OutcomeUnknown
from concoord_ray.protocol.commands import Cancel, Command, EndWait

#: The fraction of ``cancel_timeout_s`` after which a timed-out call is abandoned. The remainder allows for late timers,
#: and for waking the caller.
_ABANDON_AT = 0.9
#: A call that is unanswered after its method's timeout is abandoned after this many checks, which are spread over that
#: fraction of ``cancel_timeout_s``. Counting checks instead of seconds excludes any time in which this process is
#: paused, or another thread holds the GIL.
_WAIT_CHECKS = 5
#: The limit on ``EndWait`` commands in flight. A burst of timeouts fires late by design, and must not flood the log.
_MAX_END_WAITS = 500

_UNCONFIRMED = (
    "The call timed out, and the ensemble did not confirm its cancellation within cancel_timeout_s: it may have been "
    "executed, or may yet be. The cancellation is still retried, and releases any grant. Check the object before a "
    "retry."
)
_NO_EFFECT = "The call timed out. It has no effect: a retry is safe."


class CallTimeouts:
    """The timers of one process's calls, and the calls that have timed out and wait for the log to confirm that."""

    def __init__(
        self,
        config: Config,
        requests: RequestSender,
        *,
        run_step: Callable[[Callable[[], None]], None],
        send_internal: Callable[[Command, int], PendingCall | None],
        abandon: Callable[[PendingCall], None],
    ) -> None:
        """The three functions are those of the ``CallTracker``.

        ``run_step`` runs a timer's callback, and then sends what that has queued. ``send_internal`` sends a command in
        a session, and returns its call, or None if that session has ended. ``abandon`` fails a call that has timed out.
        """
        self._config = config
        self._requests = requests
        self._run_step = run_step
        self._send_internal = send_internal
        self._abandon = abandon
        #: ``SENT`` calls that have timed out, the earliest first, each with the time at which it is abandoned if the
        #: log has not confirmed its cancellation.
        self._timed_out: dict[PendingCall, float] = {}
        #: No overdue call is abandoned before this time, so that the first leader after a hand-over can answer it.
        self._grace_until_s = 0.0
        self._check_interval_s = _ABANDON_AT * config.cancel_timeout_s / _WAIT_CHECKS  # For polling an overdue wait.
        #: The latest ``EndWait`` commands, the oldest first. They are throttled while all of these are unanswered.
        self._end_waits: deque[PendingCall] = deque(maxlen=_MAX_END_WAITS)

    # The caller's timeout.

    def watch_deadline(self, call: PendingCall) -> None:
        """Set the timer for a call's deadline, if it has one. Idempotent."""
        if call.deadline_s is not None and call.timer is None:
            left_s = max(0.0, call.deadline_s - time.monotonic())
            call.timer = self._call_later(left_s, partial(self.time_out, call))

    def time_out(self, call: PendingCall) -> None:
        """Handle a call whose deadline has passed while its caller still waits.

        If the call may have been executed, send a ``Cancel``: the log then decides whether the call ends with its
        result or with CallTimeout. Otherwise fail the call at once. A release is never cancelled: its caller gets
        OutcomeUnknown, and the release is still retried.
        """
        if call.outcome is not None:
            return
        entry = call.entry
        if call.state is NEW:  # The caller's thread may still be sending it. The loop times it out on taking it over.
            call.deadline_s = time.monotonic()
        elif call.flags & RELEASES and time.monotonic() < self._grace_until_s:  # A hand-over: postpone the deadline.
            call.deadline_s = self._grace_until_s
            call.timer = None
            self.watch_deadline(call)
        elif call.flags & RELEASES:
            call.fail(self.late_release_error())
        elif entry is not None and call.may_have_run(self._requests):
            self._timed_out[call] = time.monotonic() + _ABANDON_AT * self._config.cancel_timeout_s
            self._send_internal(Cancel(entry.seq, timed_out=True), entry.session)
        else:
            self._abandon(call)

    def has_timed_out(self, call: PendingCall) -> bool:
        """Return whether ``time_out`` has sent a ``Cancel`` for a call. A retry under a new seq would evade that."""
        return call in self._timed_out

    def stop_timers(self, call: PendingCall) -> None:
        """Exempt an executed call from its timeouts while its result is in transit, or that result would be lost."""
        self._timed_out.pop(call, None)
        for timer in filter(None, (call.timer, call.wait_timer)):
            timer.cancel()

    def tick(self, now_s: float) -> None:
        """Abandon the calls whose cancellation the log has not confirmed in time."""
        if self._requests.leadership.is_handing_over(now_s):
            self._grace_until_s = now_s + self._config.cancel_timeout_s
        for call, until_s in list(self._timed_out.items()):
            if max(until_s, self._grace_until_s) > now_s:
                return
            del self._timed_out[call]
            if call.outcome is None:
                self._abandon(call)

    # A method's timeout argument.

    def watch_wait(self, call: PendingCall, wait_s: float) -> None:
        """Schedule the first check of a call for shortly after its method's timeout, ``wait_s``."""
        self._check_later(call, wait_s + self._check_interval_s, checks=0, end_wait=None)

    def _check_later(self, call: PendingCall, after_s: float, checks: int, end_wait: PendingCall | None) -> None:
        if call.outcome is None:
            call.wait_timer = self._call_later(after_s, partial(self._check_wait, call, checks + 1, end_wait))

    def _check_wait(self, call: PendingCall, checks: int, end_wait: PendingCall | None) -> None:
        """Periodically check a call that is still unanswered although its method's timeout has elapsed.

        Send an ``EndWait`` for the call, and abandon the call when ``checks`` reaches ``_WAIT_CHECKS``. ``checks``
        includes this check, and ``end_wait`` is the ``EndWait`` if one was sent already. Counting checks instead of
        seconds excludes any time in which this process was paused.
        """
        if end_wait is not None and end_wait.state is DONE:
            return  # The timeout has fired. The call may still wait, as ``Condition.wait`` does for its lock.
        requests = self._requests
        entry = (end_wait or call).entry  # The request whose reply is due; None if the call is still unsent.
        since_s = time.monotonic() - self._check_interval_s
        is_throttled = end_wait is None and self._has_too_many_end_waits()  # A burst must not flood the log.
        # Reset the count while the ensemble is slow but not stuck. A call whose ``EndWait`` is throttled is part of a
        # burst of timeouts, and any reply shows that the leader is working through that burst.
        is_making_progress = (
            requests.leadership.is_handing_over(time.monotonic())
            or (is_throttled and requests.replied_at_s >= since_s)
            or (entry is not None and requests.is_catching_up(entry.seq, since_s))  # Earlier seqs are being answered.
        )
        if is_making_progress:
            checks = 1
        elif checks == _WAIT_CHECKS:
            self._abandon(call)
        elif end_wait is None and entry is not None and not is_throttled:
            end_wait = self._send_internal(EndWait(entry.seq), entry.session)
            if end_wait is not None:
                self._end_waits.append(end_wait)
        self._check_later(call, self._check_interval_s, checks, end_wait)  # This does nothing if the call has ended.

    def _has_too_many_end_waits(self) -> bool:
        latest = self._end_waits
        return len(latest) == latest.maxlen and latest[0].state is not DONE

    def _call_later(self, delay_s: float, step: Callable[[], None]) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(delay_s, self._run_step, step)

    # Errors.

    def timeout_error(self, *, may_have_run: bool, waits_for_refs: bool) -> ConcoordError:
        """Return the error for an abandoned call, which names the likely cause of the delay."""
        requests = self._requests
        if waits_for_refs:
            cause = "It waited for an ObjectRef among its arguments, or those of an earlier call to the same object."
        elif requests.leader is None:
            cause = str(requests.leadership.absence())  # Why there is no leader.
        elif requests.slow_method:  # The long-running method that the leader has reported, if any.
            cause = f"It waited behind {requests.slow_method}: an ensemble executes one call at a time."
        else:
            cause = "concoord.status() shows the leader and what it is executing."
        return OutcomeUnknown(f"{_UNCONFIRMED} {cause}") if may_have_run else CallTimeout(f"{_NO_EFFECT} {cause}")

    def late_release_error(self) -> OutcomeUnknown:
        """Return the error for a caller that stops waiting for a release, which is still retried in the background."""
        requests = self._requests
        cause = f" No leader was found: {requests.leadership.absence().reason}." if requests.leader is None else ""
        return OutcomeUnknown(
            f"The ensemble has not confirmed this release yet. Do not repeat it: a second one might free what another "
            f"caller holds by then. This process keeps retrying until it is executed, or until the process ends, which "
            f"releases all that it holds, except detached grants.{cause} concoord.status() shows the leader."
        )
