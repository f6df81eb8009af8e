"""``CallTracker`` moves each call through its states, and manages the session that all calls of this process use.

``calls.CallState`` draws the states. Invariants:

- Calls take effect in the order in which they start. ``held_calls`` and ``call_order`` say when each may be sent.
- A call that may have been granted something is acknowledged only after its caller has the result, or after the log
  has cancelled it: an acknowledged grant cannot be taken back.
- A release is retried until it is answered, even if its caller has been given an error. So are the commands that the
  tracker sends by itself, such as ``Cancel``.

A method's own timeout, as in ``acquire(timeout=1)``, is an event in the log, and so waits for the executor like any
call. If the call is still unanswered after that timeout, the tracker sends ``EndWait``. If ``EndWait`` is not answered
either, the tracker gives the call up.

While a hand-over to another cluster makes progress, no call is given up that may have run, and no release is late. Only
a call that was never sent still ends at its caller's deadline, since it is then certain to have no effect.

All of this runs on the client's loop, except for the methods marked as callable from any thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import logging
import secrets
import time
from collections import deque
from collections.abc import Callable
from datetime import datetime, timezone

import msgspec
from typing_extensions import override

from concoord_ray.client import caller_names
from concoord_ray.client.call_order import CallOrder
from concoord_ray.client.calls import is_refused_as, unpack
from concoord_ray.client.gateway_connection import GatewayConnection
from concoord_ray.client.held_calls import HeldCalls
from concoord_ray.client.leader_connection import LeaderConnection
from concoord_ray.client.pending_call import (
    ANSWERED,
    AWAITS_LOSS,
    CANCELLING,
    DONE,
    GIVES_BACK,
    NEW,
    NO_RESULT,
    PARKS,
    QUEUED,
    SENT,
    PendingCall,
)
from concoord_ray.client.request_retries import Ending, Failed, Key
from concoord_ray.client.session import ClientSession
from concoord_ray.errors import (
    LOST_BY,
    CallCancelled,
    CallTimeout,
    ConcoordError,
    ConfigurationError,
    FrameTooLarge,
    NoSuchObject,
    OtherVersion,
    OutcomeUnknown,
    Overloaded,
    ProtocolViolation,
    QuorumLost,
    ResultTooLarge,
    SessionExpired,
)
from concoord_ray.net.handshake import Address
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.callers import IN_TASK
from concoord_ray.protocol.client_messages import Kept, Read, Reply, Request
from concoord_ray.protocol.commands import (
    OWN,
    PLAIN,
    REFUSED,
    Call,
    Cancel,
    CloseSession,
    Command,
    EndTask,
    EndWait,
    Entry,
    HandleRef,
    HasGrants,
    Keep,
    Keeping,
    KeptUntil,
    SetLease,
    decode_refusal,
    encode_message,
    encode_plain,
)
from concoord_ray.protocol.lineage import is_recovery
from concoord_ray.protocol.version_compatibility import is_older
from concoord_ray.roles.member_directory import Boot, Directory, Discovery
from concoord_ray.roles.wire import Serving, ShuttingDown, WireMessage

logger = logging.getLogger(__name__)

#: A Ray task is taken to have ended when this many ticks in a row have found it not running.
IDLE_TICKS = 3
#: Maximum number of unnamed objects that one command reports as no longer used.
_LET_GO_AT_ONCE = 1000

#: The share of ``cancel_timeout_s`` after which a call that has timed out is given up. The remaining time allows for
#: late timers, and for waking the caller.
_GIVE_UP_AT = 0.9
#: A call that is unanswered after its method's own timeout is given up after this many checks, which are spread over
#: that share of ``cancel_timeout_s``. Counting checks instead of seconds leaves out any time in which this process does
#: not run, or another thread holds the GIL.
_WAIT_CHECKS = 5
#: The most ``EndWait`` commands in flight. A burst of timeouts is late by design, and must not cause one of commands.
_MOST_END_WAITS = 500
#: The first release whose ensembles know ``Entry.after`` and ``Entry.may_defer``.
_FIRST_TO_DEFER = "0.5.0"

#: The result of ``lost()``, for when this process knows of the loss by itself.
_TRUE = Reply(0, 0, PLAIN, encode_plain(True))
_EXPIRED = (
    "This process was silent for longer than its lease, or an operator ended its session, and what it held was "
    "released. This call was not sent; the next one opens a new session. Acquire again what you need. To hold the GIL "
    "for long, use 'with concoord.lease(seconds)'."
)
_LOST = (
    "This process was silent for longer than its lease while it was in the block, or an operator ended its session. "
    "What the block held was released then, and others may have held it since. To hold the GIL for long, use 'with "
    "concoord.lease(seconds)'."
)
_RESTARTED = (
    "The ensemble was stopped and started again, or got a new secret, while this process held something. That is "
    "released when its lease ends, and others may have held it since. This call was not executed. Acquire again what "
    "you need."
)
_UNCONFIRMED = (
    "The call timed out, and the ensemble did not confirm its cancellation within cancel_timeout_s: it may have been "
    "executed, or may yet be. The cancellation is still retried, and releases any grant. Check the object before a "
    "retry."
)
_NO_EFFECT = "The call timed out. It has no effect: a retry is safe."


class _Loss(enum.Enum):
    """The stages of telling a caller what a recovery or a restart of the ensemble has taken from it.

    Exactly one call gets a SessionExpired for that::

                 restart              it held something           a method is called
        NONE ───────────▶ POSSIBLE ─────────────────────▶ UNTOLD ───────────────────▶ TELLING ──▶ NONE
         │ ▲                 │                             ▲  ▲                          │
         │ └─────────────────┘ it held nothing             │  └──────────────────────────┘
         └─────────────────────────────────────────────────┘      that caller has stopped waiting
                              recovery
    """

    NONE = enum.auto()
    #: The ensemble is being asked whether the former session held anything. All calls wait for the answer.
    POSSIBLE = enum.auto()
    #: The next call of a method is not sent, and gets the error.
    UNTOLD = enum.auto()
    #: That call waits, while the ensemble is being asked up to when its state was kept. Other calls go on.
    TELLING = enum.auto()


_NO_LOSS = _Loss.NONE  # Every call checks for it, and a global is quicker than an enum's attribute.


class CallTracker(LeaderConnection):
    """The session of this process in one ensemble, and its unfinished calls."""

    def __init__(
        self,
        boot: Boot,
        discovery: Discovery,
        description: str,
        gateway: int | None = None,
        is_task_running: Callable[[str], bool] = caller_names.is_task_running,
        on_stop: Callable[[], None] = lambda: None,
        on_tick: Callable[[], None] = lambda: None,
    ) -> None:
        """``gateway`` is the index of this node's gateway, if known.

        ``on_stop`` is called when no more calls can be made.
        """
        super().__init__(boot, None, discovery)
        self.gateway = GatewayConnection(self.messenger, gateway)
        #: Whether the ensemble was shut down, or another ensemble has taken its name.
        self.is_gone = False
        #: Whether it is gone because its state goes on in a recovered ensemble.
        self.is_recovered = False
        self._loss = _Loss.NONE
        #: The id of the ensemble in which this process has had that loss; after a restart, also its session there.
        self._former_ensemble, self._former_session = "", OWN
        self._held_calls = HeldCalls()
        self._order = CallOrder()
        #: The Ray tasks that may hold a grant, such as a lock. The value is the number of ticks in a row that found the
        #: task not running. Any thread may add a task.
        self.tasks: dict[str, int] = {}
        #: Unnamed objects whose last handle is gone, to be reported at the next tick.
        self.unused: list[HandleRef] = []
        #: The leases that ``with concoord.lease(...)`` blocks ask for, in seconds. Any thread may change the list.
        self.leases: list[float] = []
        #: Why the last request for a session failed, if it did.
        self.refusal: ConcoordError | None = None
        #: Returns ``KeepAlive.limits``.
        self.limits: Callable[[], dict[str, float]] = dict
        self._config = boot.config
        self._check_interval_s = _GIVE_UP_AT * boot.config.cancel_timeout_s / _WAIT_CHECKS
        self._description = description
        self._is_task_running = is_task_running
        self._on_stop = on_stop
        self._on_tick = on_tick
        self._session: ClientSession | None = None
        #: The gateway's news of the leader, until this process is connected to that replica.
        self._gateways_news = Serving()
        #: The id of the latest session, even if that has ended. Under this id the ensemble records the unnamed objects
        #: for which this process has handles.
        self._last_session = OWN
        #: Whether a session has expired while it held a grant, and no caller has got an error for that yet. The next
        #: call then fails with SessionExpired.
        self._must_report_expiry = False
        #: The calls by state. ``QUEUED`` calls are in ``_held_calls`` or ``_order``, or here until their next retry.
        self._overloaded: dict[PendingCall, None] = {}
        self._sent: dict[Key, PendingCall] = {}
        self._answered: dict[PendingCall, None] = {}
        self._cancelling: dict[Key, PendingCall] = {}
        #: ``SENT`` calls that have timed out, the earliest first, each with the time at which it is given up if the log
        #: has not confirmed its cancellation.
        self._timed_out: dict[PendingCall, float] = {}
        #: Until then no call that is late is given up, so that the first leader after a hand-over can answer it.
        self._patient_until_s = 0.0
        self._retry_at_s = 0.0
        self._end_waits: deque[PendingCall] = deque(maxlen=_MOST_END_WAITS)

    # Steps that callers hand to the loop.

    def begin(self, call: PendingCall) -> None:
        """Start a ``NEW`` call. It may be a call that ``FastPath`` has already tried to send, and has not finished."""
        if call.state is not NEW:
            return
        if call.deadline_s is not None:
            self.set_timer(call)
        if call.lacks_arguments or (self._held_calls.queues and self._held_calls.holds_back(call)):
            call.state = QUEUED
            self._held_calls.add(call)
        else:
            self._start(call)

    def complete(self, call: PendingCall, outcome: Call | Reply) -> None:
        """Give a call that ``lacks_arguments`` its full command; or end it with the error of one of its arguments."""
        if isinstance(outcome, Reply):
            call.end(outcome)
            self._finish(call)
        else:
            call.command = outcome
            call.lacks_arguments = False
            self._held_calls.completed(call)

    def set_timer(self, call: PendingCall) -> None:
        """Have a call time out at its deadline, if it has one. Safe to repeat."""

        def expire() -> None:
            self.time_out(call)
            self.perform()

        if call.deadline_s is not None and call.timer is None:
            left_s = max(0.0, call.deadline_s - time.monotonic())
            call.timer = asyncio.get_running_loop().call_later(left_s, self.messenger.fail_stop.step, expire)

    def time_out(self, call: PendingCall) -> None:
        """Handle a call whose deadline has passed while its caller still waits.

        If the call may have been executed, send a ``Cancel``: the log then decides whether the call ends with its
        result or with CallTimeout. Otherwise fail the call at once. A release is never cancelled: its caller gets
        OutcomeUnknown, and the release is still retried.
        """
        if call.ending is not None:
            return
        entry = call.entry
        if call.flags & GIVES_BACK and time.monotonic() < self._patient_until_s:
            call.deadline_s = self._patient_until_s
            call.timer = None
            self.set_timer(call)
        elif call.flags & GIVES_BACK:
            call.fail(self._late())
        elif entry is not None and self.requests.may_have_run(entry.session, entry.seq):
            self._timed_out[call] = time.monotonic() + _GIVE_UP_AT * self._config.cancel_timeout_s
            self._send_own(Cancel(entry.seq, timed_out=True), entry.session)
        else:
            self._give_up(call)

    def cancel(self, call: PendingCall, error: ConcoordError | None = None) -> None:
        """Cancel a call whose result is no longer wanted. A parked call stops waiting, and a grant is given back.

        Its caller gets ``error``, or else CallCancelled. A release is never cancelled. It is executed, even if its
        caller was interrupted before starting the release.
        """
        entry = call.entry
        if call.flags & GIVES_BACK:
            self.begin(call)
        elif entry is None or call.readonly or entry.session != self.session_id:
            self._finish(call)
            call.fail(error or CallCancelled("The call was cancelled before it was sent, or left nothing to undo."))
        else:
            if call.state is not CANCELLING and call.state is not DONE:
                self._leave_state(call)
                call.state = CANCELLING
                self._cancelling[entry.session, entry.seq] = call
                self._send_own(Cancel(entry.seq), entry.session)
                self._order.remove(call)  # Only now: later calls wait for the ``Cancel`` in its place.
            # Only now, or the caller's next call could take effect before this one.
            call.fail(error or CallCancelled("The call was cancelled."))

    def drop(self, call: PendingCall) -> None:
        """Cancel a call whose ObjectRef is gone.

        A call that has already ended is not cancelled, since somebody may have read its result.
        """
        if call.ending is None:
            call.end(NO_RESULT)  # Ray would print an error that nobody reads.
            self.cancel(call)

    def close_session(self, done: Callable[[], None]) -> None:
        """End the session, after sending the queued calls, and then call ``done``.

        Without a session or a leader, ``done`` is called at once.
        """
        if self._has_queued or (self.session_id and self.requests.leader is not None):
            if self._session is not None:  # The leader holds back loose output until it has had a ``KeepAlive``.
                self._session.tick(time.monotonic(), self.limits)
            # The process waits only briefly for its end, and a slow read must not cost it the writes behind that.
            for read in self._order.reads_before_writes():
                self.cancel(read, self.closed_error(may_have_run=False))
            call = PendingCall(CloseSession())
            call.on_end = lambda _: done()
            self.begin(call)
        else:
            done()

    # Callable from any thread. The fast path uses these methods to move a call from ``NEW`` to ``ANSWERED``
    # or ``DONE``.

    @property
    def session_id(self) -> int | None:
        """The number of the session, None unless one is open."""
        session = self._session
        return None if session is None else session.id

    def is_held_back(self, call: PendingCall) -> bool:
        """Return whether a new call has to wait for ``ObjectRef``s: its own, or those of an earlier call."""
        return call.lacks_arguments or self._held_calls.holds_back(call)

    def may_pass(self, call: PendingCall) -> bool:
        """Return whether a new call may skip the loop, because it would overtake none that the loop has begun."""
        if self._held_calls.queues and self._held_calls.holds_back(call):  # First: calls move from there to the order.
            return False
        return self._order.is_clear

    def note_task(self, owner: str) -> None:
        """Watch for the end of a caller's Ray task, if it has one, since its next command may acquire something."""
        if IN_TASK in owner:
            self.tasks[owner.partition(IN_TASK)[2]] = 0

    def is_handing_over(self) -> bool:
        """Return whether calls wait for a hand-over to another cluster that is making progress."""
        return self.requests.leadership.is_handing_over(time.monotonic())

    def may_have_expired(self) -> bool:
        """Return whether the session has ended, or may have, since its lease was not renewed in time."""
        session = self._session
        return session is None or session.may_be_lost(time.monotonic())

    def number(self, call: PendingCall) -> Entry | None:
        """Give a call its seq, and return its entry.

        Return None if the call's session is not open, or if the call may have to report a loss. If the command
        cannot be encoded, fail the call and return None.
        """
        session = self._session
        if session is None or session.id is None or (call.session and call.session != session.id):
            return None
        if self._loss is not _NO_LOSS and (self._is_to_tell(call) or self._waits_for_answer(call)):
            return None
        try:
            call.entry = session.entry(call.command, readonly=call.readonly, is_pipelined=call.is_pipelined)
        except (TypeError, ValueError, OverflowError, RecursionError, msgspec.EncodeError) as error:
            call.state = DONE
            call.fail(ConfigurationError(f"The call was not sent, since it cannot be encoded: {error}."))
        return call.entry

    def _is_to_tell(self, call: PendingCall) -> bool:
        """Return whether this call gets the error for a loss. A proxy's ``repr`` would hide it from its caller."""
        is_method = type(call.command) is Call and call.command.method not in ("__repr__", "__str__")
        return self._loss is _Loss.UNTOLD and is_method

    def _waits_for_answer(self, call: PendingCall) -> bool:
        return self._loss is _Loss.POSSIBLE and not call.session  # The tracker's own commands name their session.

    def answered(self, call: PendingCall, reply: Reply) -> None:
        """End a call that was executed.

        The reply is acknowledged now, unless it may carry a grant: then it is acknowledged once the caller has
        received the result (``PendingCall.is_taken``).
        """
        if reply.output:
            self.show_output(reply.output)
        if call.flags & PARKS and call.ending is None:
            call.state = ANSWERED
            self._answered[call] = None
        else:
            self._acknowledge(call)
        call.end(reply)

    @property
    def last_used(self) -> str:
        """The id of the last ensemble whose state this process has seen; empty if it has seen none."""
        return self._former_ensemble or (self.messenger.boot.ensemble if self._last_session != OWN else "")

    @property
    def left_session(self) -> int:
        """The session whose grants this process would lose without notice, if its ensemble stopped now; or ``OWN``."""
        current = self._last_session if self._session is not None or self._must_report_expiry else OWN
        return current if self._former_session == OWN else self._former_session

    def succeed(self, former: str, left_session: int = OWN) -> None:
        """Have the next call of a method report what this process has lost since it used the ensemble ``former``.

        That is so after a recovery, and after a restart if the ``left_session`` of the earlier client held anything.
        """
        ensemble = self.messenger.boot.ensemble
        if self._loss is _Loss.NONE and is_recovery(former, ensemble):
            self._former_ensemble = former
            self._loss = _Loss.UNTOLD
        elif self._loss is _Loss.NONE and former == ensemble and left_session != OWN:
            self._former_ensemble = former
            self._former_session = left_session
            self._loss = _Loss.POSSIBLE

    def closed_error(self, *, may_have_run: bool, gives_back: bool = False) -> ConcoordError:
        """Return the error for a call that has not ended when this client is closed."""
        name = self.messenger.boot.name
        again = "Get the object again with concoord.get(...)"
        if self.is_recovered:
            return _replaced_error(name, may_have_run=may_have_run, gives_back=gives_back)
        what = f"This process's connection to ensemble {name!r} was closed"
        if self.is_gone:
            what = f"The ensemble {name!r} was shut down, recovered or given a new secret"
        if may_have_run:
            return OutcomeUnknown(
                f"{what} while this call waited: it may have been executed. {again}, and check it before a retry."
            )
        return (NoSuchObject if self.is_gone else SessionExpired)(f"{what}; the call was not executed. {again}.")

    # Transitions.

    @property
    def _has_queued(self) -> bool:
        """Whether a call waits for its turn, for a session, or for a retry."""
        return self._order.has_unsent or bool(self._overloaded)

    def _start(self, call: PendingCall) -> None:
        """Send a call that is not held back, or let it wait for its turn."""
        if call.wait_s is not None and call.wait_timer is None:
            self._watch_wait(call, call.wait_s + self._check_interval_s)
        if call.session and call.session != self.session_id:  # It fails, so it need not wait for a new session.
            self._send(call)
        elif not self._order.admit(call):
            call.state = QUEUED
            call.queued_at_s = time.monotonic()
        elif not self._send(call):
            call.queued_at_s = time.monotonic()
            self.open_session()

    def _send(self, call: PendingCall) -> bool:
        """Make a call ``SENT``, or fail it. Return False if it is ``QUEUED`` instead, until there is a session."""
        command = call.command
        if type(command) is Keep and self._last_session != OWN:  # Sent without a session: handles outlive sessions.
            command = msgspec.structs.replace(command, session=self._last_session)
            call.entry = Entry(0, secrets.randbits(62) + 1, (), encode_message(command))
        entry = call.entry or self.number(call)
        if entry is not None:
            call.state = SENT
            self._sent[entry.session, entry.seq] = call
            self._order.sent(call)
            message = Read(entry) if call.readonly else Request(entry)
            persists = call.flags & GIVES_BACK != 0
            self.requests.submit(
                message, time.monotonic(), was_sent=call.may_be_sent, command=command, persists=persists
            )
            return True
        if self._is_to_tell(call):
            self._tell_of_loss(call)
        elif call.session or self._must_report_expiry:
            call.state = DONE
            self._must_report_expiry = False
            call.fail(_expiry_for(call, _LOST if call.session else _EXPIRED))
        elif call.state is not DONE:
            call.state = QUEUED
            self._order.put_back(call)
            return False
        self._order.remove(call)
        return True

    @override
    def perform(self) -> None:
        """Send the calls whose turn has come, too."""
        super().perform()
        while (self._held_calls.changed or self._order.has_unsent) and self._send_ready():
            super().perform()

    def _send_ready(self) -> bool:
        """Send the calls that need not wait any longer. Return whether that has left work for ``perform``."""
        for call in self._held_calls.free():
            if IN_TASK in call.caller:  # The task may have ended while there was no session to report that to.
                self.tasks.setdefault(call.caller.partition(IN_TASK)[2], 0)
            self._start(call)
        while (ready := self._order.take_next()) is not None and self._send(ready):
            pass
        if ready is not None and self.refusal is None:  # After a refusal, ``tick`` asks again.
            self.open_session()
        self._send_barrier(is_late=False)
        return bool(self.requests.outbox or self.requests.endings)

    def _send_barrier(self, *, is_late: bool) -> None:
        if self._order.needs_barrier(is_late=is_late):
            self._send_own(EndWait(0), self.session_id)  # No call has this number, so the command does nothing.

    def _tell_of_loss(self, call: PendingCall) -> None:
        """Fail a call with the one SessionExpired of a loss, once the ensemble has said what was kept."""
        boot = self.messenger.boot
        former = self._former_ensemble

        def tell(question: PendingCall) -> None:
            assert question.ending is not None
            self._loss = _Loss.UNTOLD
            try:
                kept_until_ns = unpack(question.ending)
            except ConcoordError as error:
                call.fail(error)
                return
            if call.ending is None:
                text = _RESTARTED if former == boot.ensemble else _recovery_text(boot.name, kept_until_ns)
                logger.warning("%s", text)  # Nobody may read the call's ObjectRef.
                self._forget_loss()
                call.fail(_expiry_for(call, text))

        call.state = DONE
        self._loss = _Loss.TELLING
        question = PendingCall(KeptUntil(former), readonly=True)
        question.on_end = tell
        self._start(question)

    def _ask_about_former_session(self, session: int) -> None:
        def go_on(question: PendingCall) -> None:
            assert question.ending is not None
            self._loss = _Loss.UNTOLD
            with contextlib.suppress(ConcoordError):  # Without an answer, it may have held something.
                if not unpack(question.ending):
                    self._forget_loss()

        question = PendingCall(HasGrants(self._former_session), readonly=True)
        question.session = session
        question.on_end = go_on
        self._send(question)

    def _forget_loss(self) -> None:
        self._loss = _Loss.NONE
        self._former_ensemble = ""
        self._former_session = OWN

    def _send_own(self, command: Command, session: int | None) -> PendingCall | None:
        """Send a command that no caller waits for, such as ``Cancel``. Return None instead if ``session`` has ended."""
        if session is None or session != self.session_id:
            return None
        call = _own_call(command, session)
        self._order.admit_ahead(call)
        self._send(call)
        return call

    @override
    def ended(self, ending: Ending) -> None:
        call = self._sent.pop((ending.session, ending.seq), None)
        if call is None:
            if self._session is not None and self._session.is_opening(ending):
                self._opened(self._session, ending)
            elif isinstance(ending, Reply) and is_refused_as(ending, SessionExpired):
                self._expired(None, ending)
        elif not isinstance(ending, Reply):
            self._failed(call, ending)
        elif call.readonly and type(call.command) is Call and is_refused_as(ending, ProtocolViolation):
            call.send_through_log()  # It has to store something, or an upgrade has changed its method.
            self._send_again(call)
        elif call.readonly and call.is_pipelined and self._order.is_early(call):
            call.was_early = True
            self._send_again(call)
        else:
            if ending.outcome is REFUSED:
                self._was_refused(call, ending)
            else:
                self._was_executed(call, ending)
            if type(call.command) is Cancel and not call.command.timed_out:
                self._finish(self._cancelling.pop((ending.session, call.command.seq)))

    def _was_executed(self, call: PendingCall, reply: Reply) -> None:
        if not self._order.is_clear:
            # These follow no other request: a read, the copy that the fast path has sent, and a ``Keep``.
            if call.readonly or call.may_be_sent or not reply.session:
                self._order.remove(call)
            else:
                self._order.executed(call)
        if type(call.command) is SetLease and self._session is not None:
            self._session.lease_s = min(call.command.ttl_ns / 1e9, self._lease_s())
        self.answered(call, reply)

    def _failed(self, call: PendingCall, failure: Failed) -> None:
        """End a call for which the request sender has got no reply."""
        was_not_sent = isinstance(failure.error, (FrameTooLarge, OtherVersion))
        if not call.flags & GIVES_BACK:
            if was_not_sent:
                self._end_unexecuted(call, failure.error)
            else:
                self.cancel(call, failure.error)
        elif was_not_sent or self.requests.refusal_of(call.command) is not None:
            call.end(failure)
            self._finish(call)
        else:
            self._sent[failure.session, failure.seq] = call  # The request sender keeps trying.
            call.fail(self._late())

    def _was_refused(self, call: PendingCall, reply: Reply) -> None:
        """Retry a call that has had no effect and may succeed later. End any other refused call."""
        if reply.output:
            self.show_output(reply.output)
        if is_refused_as(reply, SessionExpired):
            if self._expired(call, reply) and not call.session and call not in self._timed_out:
                self._send_again(call)
                return
            call.fail(_expiry_for(call, decode_refusal(reply.payload).message))
        elif is_refused_as(reply, Overloaded) and self._may_retry_later(call):
            self._finish(call)
            call.state = QUEUED
            call.entry = None
            call.may_be_sent = False
            self._overloaded[call] = None
            return
        elif call.flags & AWAITS_LOSS and is_refused_as(reply, NoSuchObject):
            call.end(_TRUE)
        may_be_granted = is_refused_as(reply, ResultTooLarge) or is_refused_as(reply, OutcomeUnknown)
        if (may_be_granted or self.requests.is_in_chain(reply.session, reply.seq)) and not call.flags & GIVES_BACK:
            call.end(reply)
            self.cancel(call)
        else:
            self._finish(call)
            call.end(reply)

    def _may_retry_later(self, call: PendingCall) -> bool:
        """Return whether to make an overloaded call anew, behind all that this process has sent meanwhile."""
        if type(call.command) is not Call or call in self._timed_out:
            return False
        # A pipelined call has had its retries in its place (``DEFERRED``), unless the ensemble is too old for that.
        leading = self.requests.leading
        if call.is_pipelined and not (leading is not None and is_older(leading.release, _FIRST_TO_DEFER)):
            return False
        call.retry_until_s = call.retry_until_s or time.monotonic() + self._config.quorum_timeout_s
        return time.monotonic() < call.retry_until_s

    def _send_again(self, call: PendingCall) -> None:
        """Let a call that has had no effect wait for a new number, ahead of the calls that were made after it."""
        call.state = QUEUED
        call.entry = None
        call.may_be_sent = False
        call.queued_at_s = time.monotonic()
        self._order.put_back(call)

    def _end_unexecuted(self, call: PendingCall, error: ConcoordError) -> None:
        """Fail a call that no leader has executed."""
        if call.entry is not None and self.requests.is_in_chain(call.entry.session, call.entry.seq):
            self.cancel(call, error)
        else:
            self._finish(call)
            call.fail(error)

    def _finish(self, call: PendingCall) -> None:
        """Acknowledge a call and mark it ``DONE``. This is only for calls that hold no grant to give back."""
        self._leave_state(call)
        self._order.remove(call)
        self._acknowledge(call)

    def _leave_state(self, call: PendingCall) -> None:
        self._held_calls.remove(call)
        self._overloaded.pop(call, None)
        self._answered.pop(call, None)
        entry = call.entry
        if entry is not None:
            self._sent.pop((entry.session, entry.seq), None)
            self.requests.forget(entry.session, entry.seq)
            if call.state is NEW or call.state is QUEUED:  # The fast path has numbered it, and perhaps not sent it.
                self.requests.drop(entry)

    def acknowledge_taken(self, run_finalizers: Callable[[], None]) -> None:
        """Acknowledge the replies that their callers have received."""
        taken = [call for call in self._answered.copy() if call.is_taken]
        run_finalizers()  # They may cancel calls in ``taken``.
        for call in taken:
            if call.state is ANSWERED:
                del self._answered[call]
                self._acknowledge(call)

    def _acknowledge(self, call: PendingCall) -> None:
        session = self._session
        entry = call.entry
        if session is not None and entry is not None and session.id == entry.session and not call.readonly:
            session.acknowledge(entry.seq, time.monotonic())
        call.state = DONE

    def abandon(self, error: ConcoordError | None = None) -> None:
        """Fail all unfinished calls because this client is closed. ``error`` replaces the default error."""
        queued = (*self._held_calls, *self._order.unsent(), *self._overloaded)
        for call in (*queued, *self._sent.values(), *self.gateway.calls.values()):
            if self.is_gone and call.flags & AWAITS_LOSS:
                call.end(_TRUE)
            may_have_run = call.entry is not None and self.requests.may_have_run(call.entry.session, call.entry.seq)
            call.fail(error or self.closed_error(may_have_run=may_have_run, gives_back=bool(call.flags & GIVES_BACK)))
            self._leave_state(call)
            self._order.remove(call)
            call.state = DONE

    def _late(self) -> OutcomeUnknown:
        requests = self.requests
        why = f" No leader was found: {requests.leadership.absence().reason}." if requests.leader is None else ""
        return OutcomeUnknown(
            f"The ensemble has not confirmed this release yet. Do not repeat it: a second one might free what another "
            f"caller holds by then. This process keeps retrying until it is executed, or until the process ends, which "
            f"releases all that it holds.{why} concoord.status() shows the leader."
        )

    # Timeouts that the ensemble does not answer.

    def _watch_wait(
        self, call: PendingCall, after_s: float, checks: int = 0, end_wait: PendingCall | None = None
    ) -> None:
        """Run ``_check_wait`` after some time, unless the call has ended by then."""

        def check() -> None:
            self._check_wait(call, checks + 1, end_wait)
            self.perform()

        if call.ending is None:
            call.wait_timer = asyncio.get_running_loop().call_later(after_s, self.messenger.fail_stop.step, check)

    def _check_wait(self, call: PendingCall, checks: int, end_wait: PendingCall | None) -> None:
        """Check a call that is unanswered although its method's own timeout is over.

        Send an ``EndWait`` for the call, and give the call up when ``checks`` reaches ``_WAIT_CHECKS``. ``checks``
        counts the checks including this one, and ``end_wait`` is the ``EndWait`` if one was sent already.

        The checks stop once ``end_wait`` is executed, since the call may then wait for something else, as
        ``Condition.wait`` does for its lock. The count restarts as long as the leader is still answering earlier calls
        of this process, and reports no slow method (``RequestSender.is_catching_up``), and during a hand-over. While
        too many ``EndWait`` commands are in flight to send another, any reply restarts it.
        """
        if end_wait is not None and end_wait.state is DONE:
            return
        entry = (end_wait or call).entry
        since_s = time.monotonic() - self._check_interval_s
        sent = self._end_waits
        is_held = end_wait is None and len(sent) == sent.maxlen and sent[0].state is not DONE
        is_served = self.is_handing_over() or (is_held and self.requests.replied_at_s >= since_s)
        if is_served or (entry is not None and self.requests.is_catching_up(entry.seq, since_s)):
            checks = 1
        elif checks == _WAIT_CHECKS:
            self._give_up(call)
        elif end_wait is None and entry is not None and not is_held:
            end_wait = self._send_own(EndWait(entry.seq), entry.session)
            if end_wait is not None:
                sent.append(end_wait)
        self._watch_wait(call, self._check_interval_s, checks, end_wait)

    def _give_up(self, call: PendingCall) -> None:
        """Fail a call that has timed out, with an error that says what delayed it. Cancel it if it may have run."""
        requests = self.requests
        entry = call.entry
        why = "concoord.status() shows the leader and what it is executing."
        if call in self._held_calls:
            why = "It waited for an ObjectRef among its arguments, or those of an earlier call to the same object."
        elif requests.leader is None:
            why = str(requests.leadership.absence())
        elif requests.in_the_way:
            why = f"It waited behind {requests.in_the_way}: an ensemble executes one call at a time."
        if entry is not None and requests.may_have_run(entry.session, entry.seq):
            self.cancel(call, OutcomeUnknown(f"{_UNCONFIRMED} {why}"))
        else:
            self._end_unexecuted(call, CallTimeout(f"{_NO_EFFECT} {why}"))

    # The session.

    def open_session(self) -> None:
        """Request a session, unless there is one or a request is in flight."""
        # The writes of the last session may yet be refused and sent again, and then they must come first.
        if self._session is None and not self._order.has_writes:
            now_s = time.monotonic()
            nonce = secrets.randbits(62) + 1
            self._session = ClientSession(
                self.requests, self._config, nonce=nonce, description=self._description, now_s=now_s
            )
            self._session.lease_s = self._lease_s()
            self._session.open(now_s)
            self._open_early(self.gateway.member)

    def _open_early(self, peer: Member | None) -> None:
        """While no leader is known, ask a replica or the gateway for the session. A follower only says no."""
        opening = None if self._session is None else self._session.opening
        if opening is not None and peer is not None and self.requests.leader is None:
            self.messenger.send(peer, opening)

    def update_lease(self, call: PendingCall | None) -> None:
        """Set the session's lease to the longest of the ``leases``.

        To wait until the log has confirmed the new lease, pass a ``call``, which ends at that point.
        """
        command = SetLease(int(self._lease_s() * 1e9))
        if self._session is not None:  # Rely on a longer lease only once the log has confirmed it.
            self._session.lease_s = min(self._session.lease_s, self._lease_s())
        if call is not None:
            call.command = command
            self.begin(call)
        elif self._session is not None:
            call = PendingCall(command, flags=GIVES_BACK)
            call.ending = NO_RESULT  # Nobody waits for it.
            self.begin(call)

    @override
    def connected(self, member: Member) -> None:
        """Use a replica at once. Waiting until it says whether it leads would take a round trip."""
        super().connected(member)
        if member == self._gateways_news.leader and (leading := self._gateways_news.leading) is not None:
            self._gateways_news = Serving()
            self.receive(member, [leading] if self.leader is None else [])
        elif member.role is Role.REPLICA:
            self._open_early(member)

    def _lease_s(self) -> float:
        return max([self._config.session_ttl_s - self._config.heartbeat_interval_s, *self.leases])

    def _opened(self, session: ClientSession, ending: Ending) -> None:
        try:
            number = unpack(ending)
        except ConcoordError as error:  # No leader, or too many sessions.
            self._session = None
            self.refusal = error
            self._fail_queued([*self._order.unsent(), *self._overloaded], error)
            return
        self.refusal = None
        self._must_report_expiry = False
        session.opened(number)
        last = self._last_session
        self._last_session = number
        if last != OWN:
            self._send_own(Keep(OWN, Keeping.GOES_ON, last_session=last), number)
        elif self._loss is _Loss.POSSIBLE:
            self._ask_about_former_session(number)
        self.gateway.watch(number)

    def _fail_queued(self, queued: list[PendingCall], error: ConcoordError) -> None:
        """Fail calls that have not been sent. A release stays, and only its caller stops waiting."""
        for call in queued:
            if call.flags & GIVES_BACK:
                call.fail(self._late())
            else:
                self.cancel(call, error)

    def _retry_queued(self, now_s: float) -> None:
        overloaded = self._overloaded
        self._overloaded = {}
        for call in overloaded:
            self._start(call)
        if not self._order.has_unsent:
            return
        self.open_session()
        self._send_barrier(is_late=True)
        # These may wait for a release, which never fails. Those that wait for a session fail with its request.
        is_opening = self._session is not None and self._session.id is None
        if not is_opening and (error := self.requests.error_for_unsent(now_s)) is not None:
            cutoff_s = now_s - self._config.quorum_timeout_s
            self._fail_queued([call for call in self._order.unsent() if call.queued_at_s <= cutoff_s], error)

    def _expired(self, call: PendingCall | None, refusal: Reply) -> bool:
        """Forget a session that has ended. Return True if it held nothing, so that no caller needs an error."""
        is_harmless: bool = decode_refusal(refusal.payload).was_idle
        if refusal.session == self.session_id:
            self._session = None
            self._must_report_expiry = not is_harmless
        if call is not None and call.ending is None and refusal.session == self._last_session:
            self._must_report_expiry = False
        return is_harmless

    def replaced_by(self, following: str) -> None:
        """Note the id of the ensemble that takes this one's name. Any thread may call this."""
        self.is_recovered |= is_recovery(self.messenger.boot.ensemble, following)

    def gone(self, following: str = "") -> None:
        """End all unfinished calls and stop, since the ensemble no longer exists. ``following`` may take its name."""
        self.replaced_by(following)
        self._former_session = self.left_session
        self._session = None
        self.is_gone = True
        self._on_stop()
        self.abandon()

    def leader_address(self) -> tuple[Member, Address] | None:
        """Return the replica that leads and its address, None if none is known."""
        leader = self.leader
        address = None if leader is None else self.messenger.peers.targets(Role.REPLICA).get(leader)
        return None if leader is None or address is None else (leader, address)

    # Events of the messenger.

    @override
    def tick(self, now_s: float) -> None:
        self.acknowledge_taken(self._on_tick)
        if self.requests.leadership.is_handing_over(now_s):
            self._patient_until_s = now_s + self._config.cancel_timeout_s
        self._give_up_timed_out(now_s)
        self._end_tasks()
        while self.unused:
            holds = tuple(self.unused[:_LET_GO_AT_ONCE])
            self.unused[:_LET_GO_AT_ONCE] = []
            self._start(PendingCall(Keep(OWN, Keeping.LETS_GO, holds), flags=GIVES_BACK))
        if now_s >= self._retry_at_s:
            self._retry_at_s = now_s + self._config.retransmit_interval_s
            self._retry_queued(now_s)
        if self._session is not None:
            self._session.tick(now_s, self.limits)
            if self._session.may_be_lost(now_s):  # The ensemble may be out of reach, so report the loss from here.
                for call in [call for call in self._sent.values() if call.flags & AWAITS_LOSS]:
                    call.end(_TRUE)
                    self.cancel(call)
        self.gateway.tick(now_s, is_busy=self.is_busy)
        super().tick(now_s)

    @property
    def is_busy(self) -> bool:
        """Whether this process may hold a grant, such as a lock. If so, a gateway should watch for its death."""
        return caller_names.is_resident() or 0 in self.tasks.copy().values()

    def _give_up_timed_out(self, now_s: float) -> None:
        for call, until_s in list(self._timed_out.items()):
            if max(until_s, self._patient_until_s) > now_s:
                return
            del self._timed_out[call]
            if call.ending is None:
                self._give_up(call)

    def _end_tasks(self) -> None:
        """Report the Ray tasks that have ended, so that their locks are released. Their queued calls are sent first."""
        for task, idle_ticks in self.tasks.copy().items():
            self.tasks[task] = 0 if self._is_task_running(task) else idle_ticks + 1
            if self.tasks[task] >= IDLE_TICKS and (self.session_id or not self._has_queued):
                del self.tasks[task]
                if (session := self.session_id) is not None:
                    self._start(_own_call(EndTask(task), session))

    @override
    def receive(self, source: Member, messages: list[WireMessage]) -> None:
        if source.role is not Role.GATEWAY:
            super().receive(source, messages)
            return
        for message in messages:
            if type(message) is ShuttingDown:
                self.gateway.served_by(source)
                self.gone(message.following)
            elif type(message) is Serving:
                self.gateway.has_receipts = message.has_receipts
                self.gateway.served_by(source)
                self._gateways_news = Serving() if message.leader in self._replicas.values() else message
                self._open_early(source)
            elif type(message) is Reply:
                self.requests.answered(message, time.monotonic())
                self.perform()

    @override
    def disconnected(self, member: Member) -> None:
        super().disconnected(member)
        if member == self.gateway.member:
            self.gateway.member = None

    @override
    def directory_changed(self, directory: Directory) -> None:
        super().directory_changed(directory)
        self.gateway.dial()

    @override
    def kept(self, message: Kept) -> None:
        if self._session is not None:
            self._session.kept(message)

    @override
    def handing_over(self, as_of_s: float, now_s: float) -> None:
        super().handing_over(as_of_s, now_s)
        if self._session is not None:
            self._session.handing_over(as_of_s, now_s)

    @override
    def broken(self, error: BaseException) -> None:
        """Fail unfinished and later calls. The user's process continues."""
        logger.critical("the connection to ensemble %r failed", self.messenger.boot.name, exc_info=error)
        self._on_stop()
        self.abandon(OutcomeUnknown(f"This process's client of the ensemble had an internal error: {error!r}."))


def _own_call(command: Command, session: int) -> PendingCall:
    """Return a call that no caller waits for. It is retried until it is answered, but only in this session."""
    call = PendingCall(command, flags=GIVES_BACK)
    call.session = session
    call.ending = NO_RESULT
    return call


def _recovery_text(name: str, kept_until_ns: int) -> str:
    moment = datetime.fromtimestamp(kept_until_ns / 1e9, timezone.utc).isoformat(timespec="milliseconds")
    kept = f"Its state was kept up to {moment}, and later calls are lost" if kept_until_ns else "All its calls are lost"
    return (
        f"The ensemble {name!r} has started again after a sudden loss or a recovery. {kept}. What this process held "
        f"was released. This call was not executed. Handles work again from now on: acquire again what you need."
    )


def _replaced_error(name: str, *, may_have_run: bool, gives_back: bool) -> ConcoordError:
    """Return the error for a call that was meant for an ensemble which a recovered one has replaced."""
    what = f"The ensemble {name!r} was replaced after a sudden loss or by a recovery"
    if gives_back:
        return LOST_BY[SessionExpired](f"{what}, which has released all that this process held.")
    if may_have_run:
        return OutcomeUnknown(
            f"{what} while this call waited: it may have been executed. Check the object before a retry."
        )
    return QuorumLost(f"{what}. This call was not executed: a retry is safe, with the same handle.")


def _expiry_for(call: PendingCall, text: str) -> ConcoordError:
    """Return the error for a call whose session has expired. For a release it is also a GrantLost."""
    return (LOST_BY[SessionExpired] if call.flags & GIVES_BACK else SessionExpired)(text)
