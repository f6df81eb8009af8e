"""This process's session in one ensemble and its unfinished calls, across changes of leader.

Runs on the client's loop, except for the methods marked as callable from any thread.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import threading
import time
from collections.abc import Callable
from typing import Protocol

import msgspec

from concoord_ray.client.calls import TAKEN, Cancellation, Fate, Holding, PendingCall, is_refused_as, unpack
from concoord_ray.client.gateway import ORDER_WAIT_S, start_time
from concoord_ray.client.leader_client import LeaderClient, unconfirmed
from concoord_ray.client.session import ClientSession, Ending, Failed
from concoord_ray.errors import (
    CallCancelled,
    ConcoordError,
    ConfigurationError,
    FrameTooLarge,
    OutcomeUnknown,
    ProtocolViolation,
    SessionExpired,
)
from concoord_ray.net.handshake import Address
from concoord_ray.net.sockets import is_here
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.roles.directory import Boot, Directory, Discovery
from concoord_ray.roles.node import FailStop
from concoord_ray.roles.wire import LeaseOver, Watch
from concoord_ray.rsm.command import (
    OWN,
    REFUSED,
    Call,
    Cancel,
    CloseSession,
    Command,
    EndTask,
    Entry,
    Keep,
    Keeping,
    Kept,
    MethodFlag,
    Outcome,
    Read,
    Reply,
    Request,
    decode_command,
    encode_message,
    encode_plain,
)

Key = tuple[int, int]


class CancellationsOwner(Protocol):
    """``Caller``, as seen by ``Cancellations``."""

    def begin(self, call: PendingCall) -> None:
        """Send a call."""

    def is_of_session(self, entry: Entry) -> bool:
        """Return whether the entry belongs to the present session. Others ended with theirs."""

    def acknowledge(self, entries: list[Entry]) -> None:
        """Acknowledge entries whose replies nobody will ask for again."""

    def perform(self) -> None:
        """Send the calls that were begun."""


class Cancellations:
    """Cancellations under way, and the timeouts of calls that go through a gateway.

    A cancellation is retried until the ensemble has said what it found, however long that takes and whatever the caller
    was told meanwhile: a call that nobody waits for must not keep a grant.

    Invariant: an entry is not acknowledged while it is being cancelled, nor before its caller has the answer, since an
    acknowledged grant cannot be taken back. For calls through a gateway the end of the ObjectRef tells that. Here the
    caller may be cancelled after the answer has come, but before its thread or event loop has seen it.
    """

    def __init__(self, owner: CancellationsOwner, fail_stop: FailStop) -> None:
        self._owner = owner
        self._fail_stop = fail_stop
        #: Number of cancellations under way, by entry.
        self._under_way: dict[Key, int] = {}
        self._timers: dict[Key, asyncio.TimerHandle] = {}
        #: Cancelled at their timeout, before their callers are known to have seen the end of the ObjectRef.
        self._unseen: set[Key] = set()
        #: Calls that have ended, and whose callers had not taken the result at the last look.
        self._untaken: dict[Key, PendingCall] = {}

    def begin(self, entry: Entry, *, timed_out: bool) -> None:
        """Cancel an entry, and acknowledge it when that is done."""
        key = (entry.session, entry.seq)
        if not self._owner.is_of_session(entry):
            return

        def ended(ending: Ending) -> None:
            self._under_way[key] -= 1
            if self._under_way[key] == 0:
                del self._under_way[key]
            if isinstance(ending, Failed):  # No leader. Retry: it must not be granted later.
                self.begin(entry, timed_out=timed_out)
            elif key not in self._unseen:
                self._owner.acknowledge([entry])

        self._under_way[key] = self._under_way.get(key, 0) + 1
        self._owner.begin(Cancellation(Cancel(entry.seq, timed_out), ended))

    def await_taker(self, call: PendingCall) -> None:
        """Delay the acknowledgement of a call that has ended until its caller has the result. Any thread."""
        if call.entry is not None:
            self._untaken[call.entry.session, call.entry.seq] = call

    def is_taken(self, call: PendingCall) -> bool:
        """Return, once, whether a call that awaits its taker may be acknowledged now. Any thread."""
        entry = call.entry
        if entry is None or call.fate is not TAKEN:
            return False
        return self._untaken.pop((entry.session, entry.seq), None) is not None

    def begin_untaken(self, call: PendingCall) -> None:
        """Cancel a call that has ended and whose result nobody takes, if that may be a grant."""
        if call.entry is not None and self._untaken.pop((call.entry.session, call.entry.seq), None) is not None:
            self.begin(call.entry, timed_out=False)

    def taken(self) -> list[Entry]:
        """Return the entries whose results were taken since the last look. Polled, since it is not urgent."""
        taken = [self._untaken.pop(key, None) for key, call in self._untaken.copy().items() if call.is_settled]
        return [call.entry for call in taken if call is not None and call.entry is not None]

    def begin_after(self, entry: Entry, timeout_s: float) -> None:
        """Cancel an entry that goes through a gateway, unless its caller has seen its end within ``timeout_s``."""
        key = (entry.session, entry.seq)

        def due() -> None:
            self.begin_unseen(entry)
            self._owner.perform()

        self._timers[key] = asyncio.get_running_loop().call_later(timeout_s, self._fail_stop.step, due)

    def begin_unseen(self, entry: Entry) -> None:
        """Cancel an entry that goes through a gateway if its caller has not seen its end. An earlier grant stands."""
        key = (entry.session, entry.seq)
        timer = self._timers.pop(key, None)
        if timer is not None:
            timer.cancel()
        self._unseen.add(key)
        self.begin(entry, timed_out=True)

    def seen(self, entry: Entry) -> bool:
        """Note that the caller has seen the end of an entry. Returns False if it must not be acknowledged yet."""
        if not (self._timers or self._unseen or self._under_way or self._untaken):
            return True
        key = (entry.session, entry.seq)
        if self._timers and (timer := self._timers.pop(key, None)) is not None:
            timer.cancel()
        self._unseen.discard(key)
        return key not in self._under_way and key not in self._untaken


logger = logging.getLogger(__name__)

#: Successive checks that must find a process idle before the Ray tasks that it ran count as ended.
IDLE_LOOKS = 3
#: Pause before another session is requested after a refusal.
_OPEN_AGAIN_S = 0.5

_EXPIRED = (
    "This process was silent for longer than the session TTL, or an operator has ended its session, and what it held "
    "was released. This call was not sent; the next one opens another session. Acquire again what you need before you "
    "go on."
)

_LOST = (
    "This process was silent for longer than the session TTL while it was in the block, or an operator has ended its "
    "session, and what the block held was released then: others may have had it since."
)


class Caller(LeaderClient):
    """The session of this process in one ensemble, and its unfinished calls."""

    def __init__(
        self,
        boot: Boot,
        discovery: Discovery,
        description: str,
        gateway: int | None = None,
        is_task_running: Callable[[str], bool] = lambda _: True,
        ends: Callable[[], None] = lambda: None,
        looks: Callable[[], None] = lambda: None,
    ) -> None:
        """``gateway`` is the index of this node's gateway; None for one found on this machine, if any.

        ``is_task_running`` says whether a Ray task runs in this process. ``ends`` is called when the caller cannot go
        on, ``looks`` with every tick.
        """
        if boot.role is not Role.CLIENT:
            raise ValueError(f"a caller is a client, not a {boot.role}")
        super().__init__(boot, None, discovery)
        #: Set while there is a session.
        self.is_open = threading.Event()
        #: The error of the last attempt to open one.
        self.not_open_for: ConcoordError | None = None
        self._description = description
        self._session: ClientSession | None = None
        self._calls: dict[tuple[int, int], PendingCall] = {}
        self._unnumbered: dict[PendingCall, None] = {}
        #: Time of the next session request for these calls.
        self._open_again_at_s = 0.0
        self._cancellations = Cancellations(self, self.node.fail_stop)
        #: The last call over the fast path that may have been granted something, and its thread. That thread's next
        #: call acknowledges it, since the grant has certainly been returned by then; else the next tick does.
        self._last_grant: tuple[PendingCall, int] | None = None
        #: Calls whose own timeout is over, and until when their cancellation may end them, the earliest first.
        self._timed_out: dict[PendingCall, float] = {}
        #: Not empty if the session has expired and no call has failed for it yet. The next one does, and is not
        #: executed: it may rely on what the session held.
        self._untold: list[None] = []
        self._gateway = gateway
        #: This node's gateway, while it is connected.
        self._watcher: Member | None = None
        self._is_task_running = is_task_running
        self._ends = ends
        self._looks = looks
        #: Ray tasks that may hold something, and how many looks in a row found them not running.
        self._tasks: dict[str, int] = {}
        #: Their unacknowledged calls through the gateway, by number, with the task.
        self._travelling: dict[tuple[int, int], tuple[str, Entry]] = {}
        self._has_told_loss = False
        #: The latest session, which keeps the unnamed objects that this process has handles of.
        self._last_session = OWN
        #: What is to be kept by the first session, and what was done with it since.
        self._first_keeps: list[PendingCall] = []

    # Steps that the client hands over from other threads.

    def begin(self, call: PendingCall) -> None:
        """Send a call as soon as there is a session, or again if it went over the fast path and has not ended."""
        if call.entry is None and not self.number_call(call) and call.ending is not None:
            return
        entry = call.entry
        if entry is None and self.take_untold():
            call.end(Failed(0, 0, SessionExpired(_EXPIRED)))
            return
        if entry is None:
            self._unnumbered[call] = None
            self.open_session(None)
            return
        self._calls[entry.session, entry.seq] = call
        message = Read(entry) if call.readonly else Request(entry)
        self.requests.submit(message, time.monotonic(), was_sent=call.may_be_sent)

    def keep(self, call: PendingCall) -> None:
        """Send a ``Keep``: what this process does with objects that it holds. Only the first one needs a session."""
        command = call.command
        if isinstance(command, Keep) and command.session == OWN:
            if self._last_session == OWN and (self._first_keeps or command.what is Keeping.KEEPS):
                self._first_keeps.append(call)
                self.open_session(None)
                return
            command = msgspec.structs.replace(command, session=self._last_session)
        call.entry = entry = Entry(0, secrets.randbits(62) + 1, (), encode_message(command))
        self._calls[entry.session, entry.seq] = call
        self.requests.submit(Request(entry), time.monotonic())

    def cancel(self, call: PendingCall) -> None:
        """Cancel a call that nobody waits for any more.

        A release call is executed all the same, even if its caller was interrupted before it began.
        """
        call.fate = Fate.LEFT
        if call.gives_back:
            if call.ending is None and call not in self._unnumbered and not self._is_under_way(call):
                self.begin(call)
            return
        if call.ending is not None:
            self._cancellations.begin_untaken(call)
            return
        self._withdraw(call, CallCancelled("The call was cancelled before it was sent."), timed_out=False)

    def end_holding(self, ended: tuple[Holding, PendingCall | None]) -> None:
        """Release what a ``with`` block holds, unless that is done.

        ``ended`` has the release call that the end of the block waits for. It is None if the block was interrupted:
        then nobody waits, and nothing may have been acquired yet.
        """
        holding, call = ended
        if holding.release is not None and holding.release.entry is not None:
            self.cancel(holding.release)
            return
        taking = holding.taking
        if taking is None or holding.is_over:
            if call is not None:
                call.end(Reply(0, 0, Outcome.PLAIN, encode_plain(None)))
            return
        holding.is_over = True
        if taking.fate is Fate.OPEN:
            self.cancel(taking)
        elif taking.fate is Fate.TAKEN:
            call = call or PendingCall(holding.command(), readonly=False, flags=MethodFlag.GIVES_BACK)
            if taking.entry is not None and self.is_of_session(taking.entry):
                self.begin(call)
            else:
                self.take_untold()
                call.end(Failed(0, 0, SessionExpired(_LOST)))

    def time_out(self, call: PendingCall) -> None:
        """Cancel a call whose own timeout is over. It ends with CallTimeout, unless its result comes first.

        If neither comes within ``withdrawal_grace_s`` it ends with OutcomeUnknown. A release call does so at once,
        since it is not cancelled.
        """
        if call.gives_back:
            if call.ending is None:
                self._go_on_without_caller(call)
            return
        self._withdraw(call, self.timed_out(), timed_out=True)
        if call.ending is None:
            self._timed_out[call] = time.monotonic() + self.node.boot.config.withdrawal_grace_s

    def cancel_entry(self, entry: Entry) -> None:
        """Cancel an entry of this session that went through the gateway, and acknowledge it when that is done."""
        self._cancellations.seen(entry)
        self._cancellations.begin(entry, timed_out=False)

    def drop_entry(self, entry: Entry) -> None:
        """Cancel an entry that went through the gateway, unless it was granted already.

        Its caller may have known of the grant before it dropped the ref: nothing tells when it did.
        """
        self._cancellations.begin_unseen(entry)

    def time_out_entry(self, deadline: tuple[Entry, float]) -> None:
        """Cancel an entry that went through the gateway, unless it is acknowledged within so many seconds."""
        self._cancellations.begin_after(*deadline)

    def finish_entry(self, entry: Entry) -> None:
        """Send a release call that failed at the gateway.

        It waits a little, since earlier calls may still be on their way through the gateway, and must come first.
        """

        def due() -> None:
            key = (entry.session, entry.seq)
            if self.is_of_session(entry) and key not in self._calls:
                call = self._calls[key] = PendingCall(decode_command(entry.command), False, MethodFlag.GIVES_BACK)
                call.entry = entry
                self.requests.submit(Request(entry), time.monotonic(), was_sent=True)
                self.perform()

        asyncio.get_running_loop().call_later(ORDER_WAIT_S, self.node.fail_stop.step, due)

    def _is_under_way(self, call: PendingCall) -> bool:
        return call.entry is not None and self._calls.get((call.entry.session, call.entry.seq)) is call

    def _withdraw(self, call: PendingCall, unsent: ConcoordError, *, timed_out: bool) -> None:
        if call in self._unnumbered:
            del self._unnumbered[call]
            call.end(Failed(0, 0, unsent))
        elif call.entry is not None and call.ending is None:
            key = call.entry.session, call.entry.seq
            if call.readonly:  # Reads are not in the log.
                self.requests.forget(*key)
                self.ended(Failed(*key, unsent))
            elif self.requests.take_back(*key):
                self.ended(Failed(*key, unsent))
            else:
                if not self._is_under_way(call):  # It went over the fast path, perhaps not even that.
                    self.requests.drop(call.entry)
                self._cancellations.begin(call.entry, timed_out=timed_out)

    def _give_up_timed_out(self, now_s: float) -> None:
        for call, until_s in list(self._timed_out.items()):
            if until_s > now_s:
                return
            del self._timed_out[call]
            if call.entry is not None and call.ending is None:
                key = call.entry.session, call.entry.seq
                self.requests.forget(*key)  # Only its cancellation is retried.
                self.ended(Failed(*key, unconfirmed(self.node.boot.config)))

    def _go_on_without_caller(self, call: PendingCall) -> None:
        """Tell the caller of a release call that it is late, and replace the call by one that nobody waits for."""
        heir = PendingCall(call.command, readonly=False, flags=MethodFlag.GIVES_BACK)
        heir.entry = call.entry
        if call.entry is None:
            self._unnumbered.pop(call, None)
            self._unnumbered[heir] = None
        else:
            self._calls[call.entry.session, call.entry.seq] = heir
        call.end(Failed(0, 0, self.late()))

    def is_of_session(self, entry: Entry) -> bool:
        """See ``CancellationsOwner``."""
        return self._session is not None and self._session.id == entry.session

    def acknowledge(self, entries: list[Entry]) -> None:
        """Acknowledge entries whose replies the process has."""
        now_s = time.monotonic()
        for entry in entries:
            self._acknowledge(entry, now_s)

    def _acknowledge(self, entry: Entry, now_s: float) -> None:
        key = entry.session, entry.seq
        self._travelling.pop(key, None)
        may_acknowledge = self._cancellations.seen(entry) and key not in self._calls  # Else when it ends.
        if may_acknowledge and self._session is not None and self._session.id == entry.session:
            self._session.acknowledge(entry.seq, now_s)

    def is_led_by(self, replica: Member) -> bool:
        """Return whether this replica leads, as far as this process has heard. Callable from any thread."""
        return self.requests.leader == replica.index and self._replicas.get(replica.index) == replica

    def leader_address(self) -> tuple[Member, Address] | None:
        """Return the replica that leads and its address, None if none is known."""
        leader = None if self.requests.leader is None else self._replicas.get(self.requests.leader)
        address = None if leader is None else self.node.links.targets(Role.REPLICA).get(leader)
        return None if leader is None or address is None else (leader, address)

    def open_session(self, _: None) -> None:
        """Request a session, unless there is one or a request is under way."""
        if self._session is None:
            now_s = time.monotonic()
            self._session = ClientSession(
                self.requests,
                self.node.boot.config,
                nonce=secrets.randbits(62) + 1,
                description=self._description,
                now_s=now_s,
            )
            self._session.open(now_s)

    def close_session(self, done: Callable[[], None]) -> None:
        """End the session after the calls that wait for it, then call ``done``; at once without session or leader."""
        has_session = self._session is not None and self._session.id is not None and self.requests.leader is not None
        if not has_session and not self._unnumbered:
            done()
            return
        self.begin(Cancellation(CloseSession(), lambda _: done()))

    def abandon(self, not_made: ConcoordError, unknown: ConcoordError) -> None:
        """Fail all unfinished calls: with ``unknown`` if a leader may have executed them, else with ``not_made``."""
        for call in list(self._unnumbered):
            call.end(Failed(0, 0, not_made))
        for key, call in list(self._calls.items()):
            call.end(Failed(*key, unknown if self.requests.may_have_run(*key) else not_made))
        self._unnumbered.clear()
        self._calls.clear()

    def gone(self) -> None:
        """End all unfinished calls, since the ensemble does not exist any more."""
        self._session = None
        for key, call in list(self._calls.items()):
            if call.awaits_loss:  # The grant is certainly lost.
                del self._calls[key]
                call.end(Reply(*key, Outcome.PLAIN, encode_plain(True)))
        self.abandon(self.gone_error(may_have_run=False), self.gone_error(may_have_run=True))

    # Callable from any thread.

    @property
    def has_gateway(self) -> bool:
        """Whether this process is connected to the gateway of its node."""
        return self._watcher is not None

    def number(self, command: Command, readonly: bool, task: str = "") -> Entry | None:
        """Number a command that goes through the gateway, for a Ray task if given. Returns None without a session."""
        session = self._session
        if session is None or session.id is None:
            return None
        entry = session.entry(command, readonly=readonly, travels=True)
        if task and not readonly:
            self._travelling[entry.session, entry.seq] = (task, entry)
        return entry

    def number_call(self, call: PendingCall) -> bool:
        """Number a call if there is a session, and return whether it has a number. One that cannot be encoded ends."""
        session = self._session
        if session is None or session.id is None:
            return False
        if self._last_grant is not None:
            self._acknowledge_last_grant()
        try:
            call.entry = session.entry(call.command, readonly=call.readonly)
        except Exception as error:  # An error of encoding fails this call only.
            call.end(Failed(0, 0, ConfigurationError(f"The call cannot be sent, since it cannot be encoded: {error}.")))
        return call.entry is not None

    def number_release(self, call: PendingCall, holding: Holding) -> bool:
        """Number the release of what a block holds. Return False if it holds nothing, or its session has ended."""
        session, taking = self._session, holding.taking
        if taking is None or taking.fate is not TAKEN or holding.is_over:
            return False
        if session is None or taking.entry is None or session.id != taking.entry.session:
            return False
        self._acknowledge_last_grant()
        holding.release = call  # First: once it has a number, nobody may make another.
        call.entry = session.entry(call.command, readonly=False)
        return True

    def answered(self, call: PendingCall) -> None:
        """Acknowledge a command that went over the fast path; a grant only when its caller has seen it."""
        if call.may_park:
            self._cancellations.await_taker(call)
            self._last_grant = call, threading.get_ident()
        else:
            self._acknowledge_now(call)

    def will_cancel(self) -> None:
        """Leave all grants unacknowledged until the loop has seen which call is cancelled."""
        self._last_grant = None

    def _acknowledge_last_grant(self) -> None:
        last = self._last_grant
        if last is not None and last[1] == threading.get_ident():
            self._last_grant = None
            if self._cancellations.is_taken(last[0]):
                self._acknowledge_now(last[0])

    def _acknowledge_now(self, call: PendingCall) -> None:
        session, entry = self._session, call.entry
        if session is not None and entry is not None and session.id == entry.session:
            session.acknowledge(entry.seq, time.monotonic())

    def used_by_task(self, task: str) -> None:
        """Note that a Ray task of this process may come to hold something."""
        self._tasks[task] = 0

    def check_told(self) -> None:
        """Raise SessionExpired, once, if the last session expired and no call has failed for it."""
        if self.take_untold():
            raise SessionExpired(_EXPIRED)

    def take_untold(self) -> bool:
        """Return whether the last session expired and no call has failed for it. If so, the caller must fail one."""
        try:
            self._untold.pop()
        except IndexError:
            return False
        return True

    # LeaderClient and NodeOwner.

    def ended(self, ending: Ending) -> None:
        """See ``LeaderClient``."""
        session = self._session
        if session is not None and session.is_opening(ending):
            self._opened(session, ending)
            return
        call = self._calls.pop((ending.session, ending.seq), None)
        has_result = isinstance(ending, Reply) and ending.outcome is not REFUSED
        if not has_result and call is not None and call.entry is not None and call.gives_back and _is_given_up(ending):
            self._go_on_without_caller(call)
            self.requests.submit(Request(call.entry), time.monotonic(), was_sent=True)
            return
        if not has_result and call is not None and call.readonly and _needs_the_log(call, ending):
            call.readonly, call.entry = False, None
            self.begin(call)
            return
        if session is not None and session.id == ending.session:
            if not has_result and is_refused_as(ending, SessionExpired):
                self._lost(is_told=call is not None and not isinstance(call, Cancellation))
            elif call is not None and call.entry is not None and not call.readonly:
                if not has_result and _may_be_granted(ending) and not isinstance(call, Cancellation):
                    self._cancellations.begin(call.entry, timed_out=False)
                elif call.may_be_granted(ending):
                    self._cancellations.await_taker(call)
                else:
                    self._acknowledge(call.entry, time.monotonic())
        if call is not None:
            call.end(ending)

    def tick(self, now_s: float) -> None:
        """See ``NodeOwner``."""
        self._looks()
        self._last_grant = None
        self.acknowledge(self._cancellations.taken())
        if self._session is not None:
            self._session.tick(now_s)
            self._look_at_lease(self._session, now_s)
        if self._tasks:
            self._look_at_tasks()
        self._give_up_timed_out(now_s)
        if self._unnumbered and self._session is None and now_s >= self._open_again_at_s:
            self.open_session(None)
        super().tick(now_s)

    def connected(self, member: Member) -> None:
        """See ``NodeOwner``."""
        super().connected(member)
        if member.role is Role.GATEWAY:
            self._watcher = member
            self._tell_watcher()

    def disconnected(self, member: Member) -> None:
        """See ``NodeOwner``."""
        super().disconnected(member)
        if member == self._watcher:
            self._watcher = None

    def directory_changed(self, directory: Directory) -> None:
        """See ``NodeOwner``."""
        super().directory_changed(directory)
        if self._gateway is None:  # Without Ray: find it by its address.
            gateways = (report for report in directory.members if report.member.role is Role.GATEWAY)
            self._gateway = next((each.member.index for each in gateways if is_here(each.address.host)), None)
        found = None if self._gateway is None else self.node.directory.find(Role.GATEWAY, self._gateway)
        if found is not None:
            self.node.aim(Role.GATEWAY, [found.member])

    def kept(self, message: Kept) -> None:
        """See ``LeaderClient``."""
        if self._session is not None:
            self._session.kept(message)

    # Reports about this process to its gateway and the ensemble.

    def _tell_watcher(self) -> None:
        """Tell this node's gateway which session to end if this process dies."""
        started = start_time(os.getpid())
        if self._watcher is not None and started is not None and self._session is not None and self._session.id:
            self.node.send(self._watcher, Watch(self._session.id, os.getpid(), started))

    def _look_at_lease(self, session: ClientSession, now_s: float) -> None:
        """If the lease may be over, answer the calls that wait for the loss of a grant: the ensemble cannot."""
        if not session.may_be_lost(now_s):
            self._has_told_loss = False
            return
        for key, call in list(self._calls.items()):
            if call.awaits_loss:
                self.requests.forget(*key)
                self.ended(Reply(*key, Outcome.PLAIN, encode_plain(True)))
        if not self._has_told_loss and session.id is not None and self._watcher is not None:
            self._has_told_loss = True
            self.node.send(self._watcher, LeaseOver(session.id))

    def _look_at_tasks(self) -> None:
        """End the Ray tasks that several looks in a row found not running."""
        for task, looks in self._tasks.copy().items():  # Other threads add theirs.
            self._tasks[task] = 0 if self._is_task_running(task) else looks + 1
            if self._tasks[task] >= IDLE_LOOKS:
                del self._tasks[task]
                self._end_task(task)

    def _end_task(self, task: str) -> None:
        """Release what a Ray task held. Retried until the ensemble confirms it or has ended the session.

        The task's own calls must come first, also those still on their way through the gateway, since nobody would
        release what they are granted later. So they are sent from here too, on the same connection; the log executes
        each once, and the gateway is answered as well.
        """
        session = self._session
        travelling = {key: entry for key, (owner, entry) in self._travelling.copy().items() if owner == task}
        for key in travelling:
            self._travelling.pop(key, None)

        def ended(ending: Ending) -> None:
            if isinstance(ending, Failed) and self._session is session:
                self._end_task(task)

        if session is not None and session.id is not None:
            for entry in travelling.values():
                if entry.session == session.id:
                    self.requests.submit(Request(entry), time.monotonic())
            self.begin(Cancellation(EndTask(task), ended))

    def broken(self, error: BaseException) -> None:
        """See ``NodeOwner``. The user's process goes on: unfinished and later calls fail."""
        logger.critical("the connection to ensemble %r failed", self.node.boot.name, exc_info=error)
        failed = OutcomeUnknown(f"This process's connection to the ensemble failed by itself: {error!r}.")
        self.abandon(failed, failed)
        self._ends()

    def _opened(self, session: ClientSession, ending: Ending) -> None:
        waiting, self._unnumbered = list(self._unnumbered), {}
        try:
            number = unpack(ending)
        except ConcoordError as error:  # No leader, or too many sessions.
            self._session, self.not_open_for = None, error
            self._open_again_at_s = time.monotonic() + _OPEN_AGAIN_S
            for call in waiting:
                if call.gives_back:
                    self._go_on_without_caller(call)
                else:
                    call.end(Failed(0, 0, error))
            return
        self.not_open_for = None
        if self._last_session != OWN:
            going_on = Keep(number, Keeping.GOES_ON, last_session=self._last_session)
            self.keep(PendingCall(going_on, readonly=False, flags=MethodFlag.GIVES_BACK))
        self._last_session = number
        session.opened(number)
        self.is_open.set()
        self._tell_watcher()
        keeps, self._first_keeps = self._first_keeps, []
        for call in keeps:
            self.keep(call)
        for call in waiting:
            self.begin(call)

    def _lost(self, *, is_told: bool) -> None:
        """Forget the session, which has expired. The next call opens another, after one has failed for it."""
        self._session = None
        self._untold = [] if is_told else [None]
        self.is_open.clear()


def _may_be_granted(ending: Ending) -> bool:
    """Return whether a call without a result may have been executed, for example since the result is too large."""
    return isinstance(ending, Failed) or any(is_refused_as(ending, error) for error in (FrameTooLarge, OutcomeUnknown))


def _needs_the_log(read: PendingCall, ending: Ending) -> bool:
    """Return whether a read was refused because its method is not ``@readonly`` any more, after an upgrade."""
    return isinstance(read.command, Call) and is_refused_as(ending, ProtocolViolation)


def _is_given_up(ending: Ending) -> bool:
    """Return whether the request sender gave up a request that could be sent again."""
    return isinstance(ending, Failed) and not isinstance(ending.error, FrameTooLarge)
