"""``CallTracker``, which joins the sending of calls (``call_lifecycle``) and their replies (``call_replies``).

It adds what no single call or reply causes: the periodic work, changes of the lease, and the end of the session or of
the ensemble. It relies on ``ended_tasks`` to detect finished Ray tasks. ``call_lifecycle`` has the terms.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from typing_extensions import override

from concoord_ray.client import caller_names
from concoord_ray.client.call_lifecycle import internal_call
from concoord_ray.client.call_replies import IS_LOST, ReplyHandler
from concoord_ray.client.pending_call import AWAITS_LOSS, DONE, NO_RESULT, RELEASES, PendingCall
from concoord_ray.errors import ConcoordError, OutcomeUnknown
from concoord_ray.protocol.commands import (
    OWN,
    CloseSession,
    EndTask,
    HandleRef,
    ReferenceChange,
    SetLease,
    UpdateReferences,
)
from concoord_ray.protocol.net.loop_logs import loop_safe_logger
from concoord_ray.roles.messaging.member_directory import Boot, Discovery

logger = loop_safe_logger(__name__)

#: Maximum number of unnamed objects that one command reports as no longer used.
_MAX_REFS_PER_COMMAND = 1000

_NOT_TERMINATED = (
    "%r is not deleted: this process ends while its __ray_terminate__ still waits for its earlier calls. Write "
    "ray.get(handle.__ray_terminate__.remote())."
)


class CallTracker(ReplyHandler):
    """The unfinished calls of this process to one ensemble."""

    def __init__(
        self,
        boot: Boot,
        discovery: Discovery,
        description: str,
        gateway: int | None = None,
        *,
        is_task_running: Callable[[str], bool] = caller_names.is_task_running,
        limits: Callable[[], dict[str, float]] = dict,
        on_stop: Callable[[], None] = lambda: None,
        on_tick: Callable[[], None] = lambda: None,
    ) -> None:
        """``boot`` has the ensemble's identity and settings, and ``discovery`` finds its members.

        ``description`` names this process in ``concoord ps``. ``gateway`` is the index of this node's gateway, if
        known. ``limits`` returns the usage of the in-flight limits, which keepalives report for the status. ``on_stop``
        is called when no more calls can be made. ``on_tick`` runs the finalizers of garbage-collected objects.
        """
        super().__init__(boot, discovery, description, gateway, is_task_running)
        #: Unnamed objects whose last handle in this process is gone. The next tick drops the references to them.
        self.unused: list[HandleRef] = []
        self._limits = limits
        self._on_stop = on_stop
        self._on_tick = on_tick
        #: When ``_retry_queued`` runs next.
        self._retry_at_s = 0.0

    # The periodic work.

    @override
    def tick(self, now_s: float) -> None:
        """Run the periodic work: acknowledgements, timeouts, ended tasks, retries, keepalives and gateway updates."""
        self.acknowledge_received(self._on_tick, now_s)
        self.timeouts.tick(now_s)
        self._end_tasks()  # Have the locks of finished Ray tasks released.
        self._drop_unused_refs()
        if now_s >= self._retry_at_s:
            self._retry_at_s = now_s + self._config.retransmit_interval_s
            self._retry_queued(now_s)
        if (session := self.sessions.current) is not None:
            session.tick(now_s, self._limits)
            if session.may_be_lost(now_s):  # The lease may have expired, so tell the callers that wait in ``lost()``.
                self._resolve_lost_calls()
        self.gateway.tick(now_s, is_busy=self.is_busy)  # Stay connected to it while this process may hold a grant.
        super().tick(now_s)

    @property
    def is_busy(self) -> bool:
        """Whether this process may hold a grant, such as a lock. If so, a gateway should watch for its death."""
        return caller_names.is_resident() or self.tasks.is_any_running

    def _end_tasks(self) -> None:
        """Report the Ray tasks that have ended, so that their locks are released. Their queued calls are sent first."""
        for task in self.tasks.find_ended():
            session_id = self.session_id
            if session_id is not None:
                self.tasks.forget(task)
                self._start(internal_call(EndTask(task), session_id))
            elif not self._has_queued:  # Otherwise a call of the task may yet acquire something in the next session.
                self.tasks.forget(task)

    def _drop_unused_refs(self) -> None:
        while self.unused:
            handle_refs = tuple(self.unused[:_MAX_REFS_PER_COMMAND])
            del self.unused[:_MAX_REFS_PER_COMMAND]
            self._start(PendingCall(UpdateReferences(OWN, ReferenceChange.REMOVE, handle_refs), flags=RELEASES))

    def _retry_queued(self, now_s: float) -> None:
        """Retry calls that were refused for overload, try to unblock the unsent calls, and fail overdue calls."""
        overloaded = self._overloaded
        self._overloaded = {}
        for call in overloaded:
            self._start(call)
        if not self._order.has_unsent:
            return
        self.open_session()
        self._send_barrier(is_late=True)  # Calls may wait for a parked write. A no-op's reply proves it was applied.
        # A queued call may be behind a release, which is retried forever, so it has to time out here once the leader
        # has been missing or busy for too long. Calls that wait for a session fail when the request for it does.
        error = None if self.sessions.is_opening else self.requests.error_for_unsent(now_s)
        if error is not None:
            cutoff_s = now_s - self._config.quorum_timeout_s
            self._fail_queued([call for call in self._order.unsent() if call.queued_at_s <= cutoff_s], error)

    def _resolve_lost_calls(self) -> None:
        """Make pending ``lost()`` calls return True: the lease may have expired while the ensemble is unreachable."""
        awaiting = [call for call in self._sent.values() if call.flags & AWAITS_LOSS]
        for call in awaiting:
            call.end(IS_LOST)
            self.cancel(call)

    # The session.

    def update_lease(self, call: PendingCall | None) -> None:
        """Set the session's lease to the longest that a ``with concoord.lease(...)`` block asks for, or to the default.

        The lease is how long the session, and so its grants, survive without a keepalive. This runs when such a block
        starts or ends. To wait until the log has confirmed the new lease, pass a ``call``, which ends at that point.
        """
        command = SetLease(int(self.sessions.wanted_lease_s() * 1e9))
        self.sessions.shorten_lease()  # To be safe, assume a shorter lease at once, but a longer only when confirmed.
        if call is not None:
            call.command = command
            self.begin(call)
        elif self.sessions.current is not None:
            call = PendingCall(command, flags=RELEASES)  # The flag has it retried until it is answered, like a release.
            call.outcome = NO_RESULT  # Nobody waits for it.
            self.begin(call)

    def close_session(self, done: Callable[[], None]) -> None:
        """Send the queued calls, close the session so that its grants are released at once, and then call ``done``.

        If no call is queued and there is no session or no leader, ``done`` is called immediately.
        """
        # Cancel each held ``__ray_terminate__``. Closing the session fails the calls that it waits for, but their
        # methods continue to run, and must not be cut short by the deletion.
        for terminate in [call for call in self._held_calls if call.is_terminate]:
            self.cancel(terminate, self.closed_error(may_have_run=False))
            if terminate.about is not None and terminate.about.name is not None:
                logger.warning(_NOT_TERMINATED, terminate.about.name)
        if self._has_queued or (self.session_id and self.requests.leader is not None):
            # Send any due keepalive: the leader may buffer this session's printed output until the next renewal.
            if self.sessions.current is not None:
                self.sessions.current.tick(time.monotonic(), self._limits)
            # An exiting process waits only briefly, so cancel the reads that could delay the queued writes.
            for read in self._order.reads_before_writes():
                self.cancel(read, self.closed_error(may_have_run=False))
            call = PendingCall(CloseSession())
            call.on_end = lambda _: done()
            self.begin(call)
        else:
            done()

    # The end of the client.

    @override
    def gone(self, following: str = "") -> None:
        """End all unfinished calls and stop, since the ensemble is gone. ``following`` is its successor's id."""
        super().gone(following)
        self._on_stop()
        self.abandon()

    @override
    def broken(self, error: BaseException) -> None:
        """Fail unfinished and later calls. The user's process continues."""
        logger.critical("the connection to ensemble %r failed", self.messenger.boot.name, exc_info=error)
        self._on_stop()
        self.abandon(OutcomeUnknown(f"This process's client of the ensemble had an internal error: {error!r}."))

    def abandon(self, error: ConcoordError | None = None) -> None:
        """Fail all unfinished calls because this client is closed. ``error`` replaces the default error."""
        queued = (*self._held_calls, *self._order.unsent(), *self._overloaded)
        for call in (*queued, *self._sent.values(), *self.gateway.calls.values()):
            if self.is_gone and call.flags & AWAITS_LOSS:
                call.end(IS_LOST)
            may_have_run = call.may_have_run(self.requests)
            call.fail(error or self.closed_error(may_have_run=may_have_run, is_release=bool(call.flags & RELEASES)))
            self._leave_state(call)
            self._order.remove(call)
            call.state = DONE
