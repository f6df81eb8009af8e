"""The client-side record of one call, and the states that the call goes through.

A call is *pipelined* if its caller continues without the reply. A *grant* is a lock, permit or item that a call
acquires, and a *release* is a call that releases a grant. A call's *site* is the user's source line, for
``concoord ps``.
"""

from __future__ import annotations

import asyncio
import operator
import sys
import time
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from msgspec.structs import replace

from concoord_ray.client import caller_names
from concoord_ray.client.call_sites import SourceLine, call_site, calling_line
from concoord_ray.client.caller_names import current_owner
from concoord_ray.client.calls import unpack
from concoord_ray.client.request_retries import CallOutcome, Failed, RequestSender
from concoord_ray.client.sleep_and_wake import Sleeper, waker_of
from concoord_ray.client.unreadable_items import give_back
from concoord_ray.errors import ConcoordError, UnreadableValue
from concoord_ray.protocol.callers import IN_TASK
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    PLAIN,
    Call,
    Command,
    Create,
    Entry,
    MethodFlag,
    ObjectInfo,
    Outcome,
    encode_plain,
)

if TYPE_CHECKING:
    from concoord_ray.client.tracing import CallSpan


#: The flags as plain ints, because every call tests them and the & of an IntFlag is slow.
PARKS = int(MethodFlag.PARKS)
AWAITS_LOSS = int(MethodFlag.AWAITS_LOSS)
RELEASES = int(MethodFlag.RELEASES)
ACQUIRES = int(MethodFlag.ACQUIRES)
MAY_SAVE = int(MethodFlag.MAY_SAVE)
#: A client-only flag: the call is a condition's wait, whose caller expects to hold the lock again even if cancelled.
REGAINS_LOCK = 1 << 28
#: The calls that are sent with their ``CallSite``.
HAS_SITE = int(MethodFlag.PARKS | MethodFlag.AUDITED)


def local_reply(result: object) -> Reply:
    """Return a synthetic reply, with which this process ends a call locally. The result must be a plain value."""
    return Reply(0, 0, PLAIN, encode_plain(result))


#: The outcome of a call whose result is never read.
NO_RESULT = local_reply(result=None)


class CallState(Enum):
    """The state of a call. ``call_tracker.CallTracker`` makes the transitions::

        cannot be sent yet      refused without effect: overload, or an idle session has expired
          ┌──────▶ QUEUED ◀──────┐
          │           └───────┐  │
          │                   ▼  │      reply that may grant              caller has the result
         NEW ───────────────▶ SENT ─────────────────────────▶ ANSWERED ─────────────────────────▶ DONE
                              │  │                               │ cancel                         ▲  ▲
                              │  │ cancel, or no leader          ▼            Cancel is executed  │  │
                              │  └─────────────────────────▶ CANCELLING ──────────────────────────┘  │
                              └────────────────────────────── any other reply ───────────────────────┘

    A call that is cancelled before it has a seq is ``DONE`` at once. A call that times out stays ``SENT`` while the log
    decides between its result and CallTimeout. A release is never cancelled.
    """

    #: The call has not been handed to the client's loop yet.
    NEW = auto()
    #: The call waits for its arguments, earlier calls, a session, or a retry after a refusal. It has had no effect.
    QUEUED = auto()
    #: The call has its seq, and is sent to each new leader until it is answered.
    SENT = auto()
    #: The reply has arrived and may carry a grant. The grant can be revoked until the caller has received the result.
    ANSWERED = auto()
    #: The result is no longer wanted, and a ``Cancel`` is in flight.
    CANCELLING = auto()
    #: The reply is acknowledged, or there is no reply to acknowledge.
    DONE = auto()


#: The states as globals, because every call reads them and an attribute of an enum is slow to look up.
NEW, QUEUED, SENT, ANSWERED, CANCELLING, DONE = CallState


class PendingCall:
    """The one record of a call. Threads, coroutines, futures and ObjectRefs differ only in their ``on_end``."""

    state = NEW
    #: The only session in which the call may execute. 0 means any session of this process.
    session = 0
    #: The command with its seq, once one is assigned.
    entry: Entry | None = None
    #: Whether a replica may have received the entry over the fast path.
    sent_by_fast_path = False
    #: Whether the ensemble has executed the call, and its large result is still in transit.
    is_downloading = False
    #: The reply, or the reason why there is none. If the caller of a release has stopped waiting, this is set while
    #: the release is still ``SENT``.
    outcome: CallOutcome | None = None
    #: This function wakes the caller. It is called once, on the client's loop, so it must not block or take a lock.
    on_end: Callable[[PendingCall], object] | None = None
    #: Whether the caller has received the result, and with it any grant.
    is_received = False
    #: Whether the result lies in an unfinished ``asyncio.gather``, which may yet discard it (``gathered_calls``).
    is_gathered = False
    #: Until this time, a reader of the call's ref may yet find its item unreadable (``unreadable_items``).
    readable_until_s = 0.0
    #: Whether to skip the ``Cancel``, because the caller got an error or because the grant must not be revoked.
    needs_no_cancel = False
    #: The caller's timeout, the time at which it ends by ``time.monotonic``, and the timer that is set for that time.
    timeout_s: float | None = None
    deadline_s: float | None = None
    timer: asyncio.TimerHandle | None = None
    #: The method's timeout argument, as in ``acquire(timeout=1)``, and the timer for the next check whether the reply
    #: is overdue. A ``__ray_terminate__`` uses that timer for its warning.
    wait_s: float | None = None
    wait_timer: asyncio.TimerHandle | None = None
    #: The time until which the call is retried while the ensemble is overloaded. It is set at the first refusal.
    retry_until_s: float | None = None
    #: The call's position in its process's FIFO order (``call_order``), and when it was queued there.
    position = 0
    queued_at_s = 0.0
    #: Whether this is a read that was handled before an earlier call, and so has to be retried.
    was_early = False
    #: Whether the call waits for ``ObjectRef`` arguments, or for earlier calls if it ``is_terminate``.
    awaits_dependencies = False
    #: Whether it is a ``__ray_terminate__`` that has to wait until its caller's earlier calls have ended.
    is_terminate = False
    #: Callbacks that notify a waiting ``__ray_terminate__`` when this call ends.
    end_listeners: tuple[Callable[[PendingCall], None], ...] = ()
    #: The caller of a command that targets an object but is not a ``Call``, and so has no ``owner`` field.
    _caller = ""

    def __init__(
        self,
        command: Command,
        *,
        readonly: bool = False,
        flags: int = 0,
        timeout_s: float | None = None,
        wait_s: float | None = None,
        is_blocked: bool = True,
        line: SourceLine | None = None,
        about: ObjectInfo | None = None,
    ) -> None:
        """Create the record. ``flags`` are those of ``MethodFlag``; a call with ``RELEASES`` is never cancelled.

        ``timeout_s`` is the caller's deadline, and ``wait_s`` the method's own timeout, as in ``acquire(timeout=1)``.
        ``is_blocked`` is False if the caller continues without the reply. ``about`` describes the called object. A call
        that may wait, or that the leader logs for auditing, is flagged ``HAS_SITE``. Its site is determined here, in
        the caller's thread: from ``line``, or else from the stack.
        """
        #: Whether later calls must be ordered after this one. A release continues after its caller has stopped waiting.
        self.is_pipelined = not is_blocked or flags & RELEASES != 0
        if about is not None and type(command) is not Call:
            self._caller = current_owner()  # The calling thread or task, for a command that has no ``owner`` field.
        if flags & HAS_SITE and type(command) is Call:
            ray_tasks = caller_names.ray_tasks
            task, actor = ("", "") if ray_tasks is None else ray_tasks.names_of(command.owner)
            # The caller is not blocked if another asyncio task awaits the call for it, as in ``asyncio.gather``.
            is_blocked = is_blocked and command.owner.partition(IN_TASK)[0] == current_owner(with_ray_task=False)
            site = call_site(
                line or calling_line(), task, actor, is_blocked=is_blocked, has_timeout=timeout_s is not None
            )
            command = replace(command, site=site)
        self.command = command
        self.readonly = readonly
        self.flags = flags
        self.about = about
        if timeout_s is not None:
            self.timeout_s = timeout_s
            self.deadline_s = time.monotonic() + timeout_s
        if wait_s is not None:
            self.wait_s = wait_s

    @property
    def caller(self) -> str:
        """The thread or task that has made the call, as ``current_owner`` names it. Only set with ``about``."""
        return self.command.owner if type(self.command) is Call else self._caller

    @property
    def discards_item(self) -> bool:
        """Whether this is like ``get_nowait``, whose item stays removed even if nobody reads the call's ref."""
        if self.wait_s != 0 or self.about is None:
            return False
        about = self.about.about  # A container with ``with`` blocks, like a ``WorkQueue``, only lends its items.
        return bool(about.stores) and not about.in_caller

    def decide_item(self, *, goes_back: bool) -> bool:
        """Decide whether an acquired item goes back or stays in the call's ref. Return the first thread's decision."""
        decision: bool = vars(self).setdefault("_item_goes_back", goes_back)
        return decision

    def may_have_run(self, requests: RequestSender) -> bool:
        """Return whether a leader may have executed the call, as sent by the fast path or by ``requests``."""
        entry = self.entry
        if self.sent_by_fast_path or self.is_downloading:
            return True
        return entry is not None and requests.may_have_run(entry.session, entry.seq)

    def send_through_log(self) -> None:
        """Turn the call of a ``@readonly`` method into a command for the log."""
        assert type(self.command) is Call
        self.command = replace(self.command, was_read=True)
        self.readonly = False
        self.entry = None

    def start_span(self) -> CallSpan | None:
        """Start the span of a method's or a constructor's call, if an OpenTelemetry span is recording here."""
        current_span = getattr(sys.modules.get("opentelemetry.trace"), "get_current_span", None)
        if current_span is None or not current_span().is_recording():
            return None
        from concoord_ray.client.tracing import CallSpan  # noqa: PLC0415  # It needs OpenTelemetry.

        command = self.command
        if type(command) is Call and self.about is not None:
            return CallSpan(command, self.about)
        return CallSpan(command, command) if type(command) is Create else None

    def end(self, outcome: CallOutcome) -> None:
        """Record the call's outcome, cancel its timers, and wake its caller. Only the first outcome counts."""
        if self.outcome is None:
            self.outcome = outcome
            if self.timer is not None:
                self.timer.cancel()
            if self.wait_timer is not None:
                self.wait_timer.cancel()
            on_end = self.on_end  # Wakes the caller.
            self.on_end = None
            if on_end is not None:
                on_end(self)
            for notify in self.end_listeners:  # A ``__ray_terminate__`` waits here for its caller's earlier calls.
                notify(self)

    def fail(self, error: ConcoordError) -> None:
        """End the call without a reply."""
        self.end(Failed(0, 0, error))

    def wait(self, timeout_s: float = -1) -> bool:
        """Block until the call has ended, or return False on timeout. Only one thread may wait at a time."""
        sleeper = Sleeper(has_waited=self.sent_by_fast_path)
        self.on_end = sleeper.wake  # Before reading ``outcome``: ``end`` sets ``outcome``, then reads ``on_end``.
        return self.outcome is not None or sleeper.sleep(timeout_s)

    def awaitable(self) -> asyncio.Future[None]:
        """Return a future of the running loop that is done when the call has ended. Call it before the call starts."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        self.on_end = partial(waker_of(loop).wake, future)
        if (span := self.start_span()) is not None:
            future.add_done_callback(lambda _: span.end(self.outcome))
        return future

    def result(self) -> Any:
        """Return the result of a call that has ended, or raise its error.

        This sets ``is_received``: the caller now holds any grant in the reply, so the client may acknowledge the reply.
        A caller that is interrupted before that has its call cancelled, which revokes the grant.
        """
        if self.outcome is None:
            raise RuntimeError("the call has not ended")
        try:
            result = unpack(self.outcome)
        except Exception as error:
            if getattr(self.outcome, "outcome", None) is Outcome.VALUE and isinstance(error, UnreadableValue):
                give_back(error, partial(operator.is_, cast("Reply", self.outcome).payload))
            self.needs_no_cancel = self.is_received = True  # This is the call's outcome, not an interruption.
            raise
        self.is_received = True
        return result
