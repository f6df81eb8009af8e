"""The record that a process has of one of its calls, and the states that the call goes through."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from concoord_ray.client import caller_names
from concoord_ray.client.call_sites import SourceLine, call_site, calling_line
from concoord_ray.client.caller_names import current_owner
from concoord_ray.client.calls import unpack
from concoord_ray.client.request_retries import Ending, Failed, RequestSender
from concoord_ray.client.sleep_and_wake import Sleeper, waker_of
from concoord_ray.errors import ConcoordError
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
    encode_plain,
)

if TYPE_CHECKING:
    from concoord_ray.client.tracing import CallSpan


#: The flags as plain ints, because every call tests them and the & of an IntFlag is slow.
PARKS = int(MethodFlag.PARKS)
AWAITS_LOSS = int(MethodFlag.AWAITS_LOSS)
GIVES_BACK = int(MethodFlag.GIVES_BACK)
TAKES = int(MethodFlag.TAKES)
MAY_SAVE = int(MethodFlag.MAY_SAVE)
#: A further flag, which only this process has: the call is a condition's wait, whose caller expects to hold the lock
#: again even if it is cancelled.
REGAINS_LOCK = 1 << 28
#: The calls that are sent with their ``CallSite``.
HAS_SITE = int(MethodFlag.PARKS | MethodFlag.AUDITED)


def own_reply(result: object) -> Reply:
    """Return a reply by which this process ends a call itself. The result must be a plain value."""
    return Reply(0, 0, PLAIN, encode_plain(result))


#: The ending of a call whose result nobody reads.
NO_RESULT = own_reply(result=None)


class CallState(Enum):
    """The state of a call. ``call_lifecycle.CallTracker`` makes the transitions::

        cannot be sent yet      refused without effect: overload, or an idle session has expired
          ┌──────▶ QUEUED ◀──────┐
          │           └───────┐  │
          │                   ▼  │      reply that may grant              caller has the result
         NEW ───────────────▶ SENT ─────────────────────────▶ ANSWERED ─────────────────────────▶ DONE
                              │  │                               │ cancel                         ▲  ▲
                              │  │ cancel, or no leader          ▼            Cancel is executed  │  │
                              │  └─────────────────────────▶ CANCELLING ──────────────────────────┘  │
                              └────────────────────────────── any other reply ───────────────────────┘

    A call that is cancelled before it has a number is ``DONE`` at once. One that times out stays ``SENT`` while the log
    decides between its result and CallTimeout. A release is never cancelled.
    """

    #: The call has not been handed to the client's loop yet.
    NEW = auto()
    #: The call waits for its arguments, its turn, a session, or a retry after a refusal. It has had no effect.
    QUEUED = auto()
    #: The call has its number, and is sent to each new leader until it is answered.
    SENT = auto()
    #: The reply has arrived and may carry a grant. The grant can be taken back until the caller has the result.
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
    #: The command with its number, once the call has a number.
    entry: Entry | None = None
    #: Whether a replica may have received the entry over the fast path.
    may_be_sent = False
    #: The reply, or the reason why there is none. If the caller of a release has stopped waiting, this is set while
    #: the release is still ``SENT``.
    ending: Ending | None = None
    #: This function wakes the caller. It is called once, on the client's loop, so it must not block or take a lock.
    on_end: Callable[[PendingCall], object] | None = None
    #: Whether the caller has the result, and with it any grant.
    is_taken = False
    #: Whether a ``Cancel`` would be useless, since the caller has got an error; or wrong, since the grant has to stay
    #: as it is.
    needs_no_cancel = False
    #: The caller's timeout, the time at which it ends by ``time.monotonic``, and the timer that is set for that time.
    timeout_s: float | None = None
    deadline_s: float | None = None
    timer: asyncio.TimerHandle | None = None
    #: The method's own timeout, as in ``acquire(timeout=1)``, and the timer for the next check whether its reply is
    #: overdue. A ``__ray_terminate__`` has that timer too.
    wait_s: float | None = None
    wait_timer: asyncio.TimerHandle | None = None
    #: The time until which the call is retried while the ensemble is overloaded. It is set at the first refusal.
    retry_until_s: float | None = None
    #: The call's rank in the order of its process (``call_order``), and since when it has waited for its turn there.
    place = 0
    queued_at_s = 0.0
    #: Whether it is a read that the leader came to before an earlier call, and so is sent again.
    was_early = False
    #: Whether ``ObjectRef``s among its arguments are not ready yet (``calls_awaiting_refs``).
    lacks_arguments = False
    #: Whether it is a ``__ray_terminate__`` that has to wait until its caller's earlier calls have ended.
    is_last = False
    #: The functions by which such calls learn that this one has ended.
    followers: tuple[Callable[[PendingCall], None], ...] = ()
    #: The caller of a command that is for an object, and is no ``Call``.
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
        """``flags`` are those of ``MethodFlag``. A call with ``GIVES_BACK`` is never cancelled or given up.

        A call with ``HAS_SITE`` gets its site here. ``is_blocked`` is False if this thread or task may do other
        things meanwhile. ``line`` is needed only if the user's line is no longer on the stack. ``about`` is the
        called object.
        """
        #: Whether later calls have to be kept behind this one. A release goes on after its caller has stopped waiting.
        self.is_pipelined = not is_blocked or flags & GIVES_BACK != 0
        if about is not None and type(command) is not Call:
            self._caller = current_owner()
        if flags & HAS_SITE and type(command) is Call:
            ray_tasks = caller_names.ray_tasks
            task, actor = ("", "") if ray_tasks is None else ray_tasks.names_of(command.owner)
            # The caller is free to go on if another task waits for it, as in ``asyncio.gather``.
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

    def may_have_run(self, requests: RequestSender) -> bool:
        """Return whether a leader may have executed the call: the copy of the fast path, or one from ``requests``."""
        entry = self.entry
        return self.may_be_sent or (entry is not None and requests.may_have_run(entry.session, entry.seq))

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

    def end(self, ending: Ending) -> None:
        """Record how the call ended, and wake its caller. Only the first ending counts."""
        if self.ending is None:
            self.ending = ending
            if self.timer is not None:
                self.timer.cancel()
            if self.wait_timer is not None:
                self.wait_timer.cancel()
            on_end = self.on_end
            self.on_end = None
            if on_end is not None:
                on_end(self)
            for notify in self.followers:
                notify(self)

    def fail(self, error: ConcoordError) -> None:
        """End the call without a reply."""
        self.end(Failed(0, 0, error))

    def wait(self, timeout_s: float = -1) -> bool:
        """Block until the call has ended, or return False on timeout. Only one thread may wait at a time."""
        sleeper = Sleeper(has_waited=self.may_be_sent)
        self.on_end = sleeper.wake  # Before reading ``ending``: ``end`` sets ``ending``, then reads ``on_end``.
        return self.ending is not None or sleeper.sleep(timeout_s)

    def awaitable(self) -> asyncio.Future[None]:
        """Return a future of the running loop that is done when the call has ended. Call it before the call starts."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        self.on_end = partial(waker_of(loop).wake, future)
        if (span := self.start_span()) is not None:
            future.add_done_callback(lambda _: span.end(self.ending))
        return future

    def result(self) -> Any:
        """Return the result of a call that has ended, or raise its error.

        This sets ``is_taken``: the caller now holds any grant in the reply, so the client may acknowledge the reply.
        """
        if self.ending is None:
            raise RuntimeError("the call has not ended")
        try:
            result = unpack(self.ending)
        except Exception:
            self.needs_no_cancel = self.is_taken = True
            raise
        self.is_taken = True
        return result
