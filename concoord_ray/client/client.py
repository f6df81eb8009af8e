"""A process's own connection to one ensemble, for callers on any thread and any event loop. It needs no Ray.

One thread with one event loop per ensemble does all communication. Calls are handed to it, and wake their callers.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import secrets
import socket
import struct
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeout
from functools import partial
from types import FrameType
from typing import Any

from concoord_ray.client.caller import Caller
from concoord_ray.client.calls import (
    GIVES_BACK,
    PARKS,
    Admissions,
    AwaitedCall,
    BlockingCall,
    Fate,
    Holding,
    PendingCall,
    SubmittedCall,
    is_refused_as,
    settle,
)
from concoord_ray.client.leader_client import cut_off, unconfirmed
from concoord_ray.client.session import Failed
from concoord_ray.config import Config
from concoord_ray.errors import (
    CallTimeout,
    ConcoordError,
    ConfigurationError,
    NoSuchObject,
    Overloaded,
    QuorumLost,
    SessionExpired,
)
from concoord_ray.net.connection import HANDSHAKE_TIMEOUT_S, FrameParser, coalescer_of, frame, pack_length
from concoord_ray.net.handshake import Address, ConnectorHandshake, PeerIdentity
from concoord_ray.net.sockets import CLOSE_TIMEOUT_S, PEER_TIMEOUT_S, new_event_loop, notice_death
from concoord_ray.paxos.messages import Member, View
from concoord_ray.roles.directory import Boot, Directory, Discovery
from concoord_ray.roles.wire import decode, encode
from concoord_ray.rsm.command import (
    OWN,
    REFUSED,
    Burst,
    Busy,
    Call,
    Command,
    Entry,
    Hold,
    Keep,
    Keeping,
    NotLeader,
    Read,
    Reply,
    Request,
)

logger = logging.getLogger(__name__)

#: Interval of requests for a session while somebody waits for it.
_ASK_AGAIN_S = 0.5
#: Time without a leader before asking whether the ensemble still exists. A failover is quicker.
_LEADERLESS_S = 0.2
#: Interval of checks whether this client is still wanted.
_LOOK_INTERVAL_S = 0.5
#: Timeout for this client's own loop: the process may be busy.
_OWN_LOOP_S = 1.0
#: Duration of a blocking call on a running event loop before a warning.
_LOOP_HELD_UP_S = 0.5
#: Interval of checks whether another call may be submitted.
_LOOK_FOR_ROOM_S = 0.002
#: Maximum number of objects let go in one command.
_LET_GO_AT_ONCE = 1000
#: How many bytes of arguments the fast path takes at most: longer ones would hold up what is urgent.
_FAST_BYTES = 64 << 10
#: After how many calls without a fast path to open one, and after how long again if it has failed.
_FAST_AFTER_CALLS = 3
_FAST_AGAIN_S = 1.0
#: A burst of calls leaves in parts of this many, so that the leader works on one while the next is made.
_BURST_CALLS = 128
_SLOW = "Somebody leads it, and does not answer: concoord.status() says what the replicas execute. Retry later."


#: Places that were warned of, as (file, line).
_warned: set[tuple[str, int]] = set()


def _warn_of_loop() -> None:
    """Warn, once for each place in user code, of a call that blocks an event loop."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and str(frame.f_globals.get("__name__")).startswith("concoord_ray."):
        frame = frame.f_back
    place = ("", 0) if frame is None else (frame.f_code.co_filename, frame.f_lineno)
    if place not in _warned:
        _warned.add(place)
        logger.warning(
            "%s:%d: a blocking call waits on a running event loop, and holds up all that runs there. If what it waits "
            "for has to come from another coroutine, it waits for ever. Use 'await handle.method.aio(...)', and 'async "
            "with' instead of 'with'.",
            *place,
        )


#: How long a call may take here. The others are for the client's loop, which knows of timeouts and changes of leader.
PATIENCE_S = 0.1
#: After this time ``end_if_late`` closes the connection under a call.
_LATE_S = 2 * PATIENCE_S
_READ_BYTES = 64 << 10


class FastPath:
    """The fast path: one connection to the leader, for calls that a thread waits for.

    The thread writes its request and reads the reply itself, so that no other thread has to be woken for either. One
    call uses the connection at a time. All others go by the client's loop, and so does a call that is not answered
    soon: the loop sends the same entry again, which the log executes once (Rule R2). So nothing depends on this
    connection, and it is closed whenever something unexpected happens.
    """

    def __init__(self, identity: PeerIdentity, secret: bytes, leader: Member, address: Address, config: Config) -> None:
        """Connect. Raises OSError, or ConcoordError if the handshake fails."""
        self.leader = leader
        self._late_at_s = math.inf
        self._parser = FrameParser(config.max_frame_bytes)
        self._sock = socket.create_connection(address, timeout=HANDSHAKE_TIMEOUT_S)
        try:
            notice_death(self._sock, PEER_TIMEOUT_S)
            self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._shake_hands(ConnectorHandshake(identity, secret, leader))
        except BaseException:
            self._sock.close()
            raise
        self._sock.settimeout(None)
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", 0, int(PATIENCE_S * 1e6)))

    def __del__(self) -> None:
        """Close the connection, which an interrupted call may have dropped."""
        if hasattr(self, "_sock"):
            self._sock.close()

    def _shake_hands(self, handshake: ConnectorHandshake) -> None:
        self._sock.sendall(frame(handshake.start()))
        while True:
            for payload in self._read():
                step = handshake.receive(payload)
                if step.reply is not None:
                    self._sock.sendall(frame(step.reply))
                if step.error is not None:
                    raise step.error
                if step.peer is not None:
                    return  # What follows in the same read says that the replica leads.

    def exchange(self, entry: Entry, *, readonly: bool) -> Reply | Busy | None:
        """Send an entry and return its reply; ``Busy`` if the replica did not take it, None if the reply is late.

        Raises OSError if the connection fails, or the replica does not lead: it may have taken the entry before it lost
        its leadership.
        """
        self._late_at_s = time.monotonic() + _LATE_S
        request = encode(Read(entry) if readonly else Request(entry))
        self._sock.sendall(pack_length(len(request)) + request)
        while True:
            try:
                payloads = self._read()
            except BlockingIOError:  # The kernel's timeout: Python's own would cost another system call each time.
                return None
            for payload in payloads:
                message = decode(payload)
                if type(message) is Burst:
                    message = next((each for each in message.messages if _answers(each, entry)), message)
                if type(message) is Reply or type(message) is Busy:
                    # Others are late answers to calls that went on by the loop.
                    if message.seq == entry.seq and message.session == entry.session:
                        return message
                elif isinstance(message, NotLeader):
                    raise ConnectionAbortedError("the replica does not lead")

    def end_if_late(self) -> None:
        """End an exchange that the kernel's timeout does not end, since each signal to the process starts it anew."""
        if time.monotonic() > self._late_at_s:
            with contextlib.suppress(OSError):  # It is closed.
                self._sock.shutdown(socket.SHUT_RDWR)

    def _read(self) -> list[bytes]:
        data = self._sock.recv(_READ_BYTES)
        if not data:
            raise ConnectionResetError("the replica has closed the connection")
        return self._parser.feed(data)

    def descriptor(self) -> int:
        """Return the file descriptor of the socket, -1 once it is closed."""
        return self._sock.fileno()

    def close(self) -> None:
        """Close the connection."""
        self._sock.close()


class BlockWatch(weakref.ref[Any]):
    """Weak reference that queues itself when a ``with`` block is over, however it ended.

    All of that happens in C, so no signal handler, which may raise an exception, can run in between.
    """

    __slots__ = ("holding",)

    holding: Holding


class Hints:
    """Implements ``roles.directory.Discovery`` from the client's directory, for a process that cannot ask Ray."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def view(self) -> View:
        """See ``Discovery``. Clients do not need it."""
        raise ConfigurationError("A client cannot ask for the view of an ensemble.")

    async def registries(self) -> dict[int, tuple[Address, int]]:
        """See ``Discovery``."""
        return self._client.directory.registries()


class ObjectWatch(weakref.ref[Any]):
    """Weak reference that queues itself when the last handle of an object is gone."""

    __slots__ = ("hold",)

    hold: Hold


class Client:
    """A thread-safe client of one ensemble. ``start`` it once; after ``close`` every call fails with SessionExpired."""

    def __init__(
        self,
        boot: Boot,
        discovery: Discovery | None,
        description: str,
        is_wanted: Callable[[], bool] = lambda: True,
        *,
        gateway: int | None = None,
        is_task_running: Callable[[str], bool] = lambda _: True,
        is_current: Callable[[], bool] = lambda: True,
    ) -> None:
        """The client closes itself when ``is_wanted``, called on its own thread now and then, returns False.

        Without a ``discovery`` it has to ``learn`` the members' addresses. ``gateway`` is the index of this node's, if
        known. ``is_task_running`` says whether a Ray task still runs in this process. ``is_current`` says whether the
        ensemble still holds its name; it is called while there is no leader, on a thread that may block.
        """
        self.boot = boot
        self._is_wanted = is_wanted
        self._is_current = is_current
        self.is_closed = False
        self._is_ending = False
        #: Closed because the ensemble was shut down, or another one has its name.
        self.is_gone = False
        self._is_asking = False
        #: Limits for calls that are awaited, and for those that go through the gateway.
        self.admissions = self._new_admissions()
        self.travelling = self._new_admissions()
        self._loop = new_event_loop()
        self._coalescer = coalescer_of(self._loop)
        self._caller = Caller(
            boot, discovery or Hints(self), description, gateway, is_task_running, self._stop, self._look_around
        )
        self._inbox: deque[tuple[Callable[[Any], None], Any]] = deque()
        self._is_awake = False
        #: ``with`` blocks that are over, see ``watch``.
        self._gone: deque[BlockWatch] = deque()
        #: All watches that may still report: a weak reference that is garbage itself reports nothing.
        self._watches: set[BlockWatch] = set()
        #: The same for handles of objects.
        self._let_go: deque[ObjectWatch] = deque()
        self._kept: set[ObjectWatch] = set()
        #: The fast path, while no call uses it.
        self._fast_paths: deque[FastPath] = deque()
        self._latest_fast_path: Callable[[], FastPath | None] = lambda: None
        self._fast_path_not_before_s = 0.0
        self._calls_without = 0
        self._pid = os.getpid()
        self._thread = threading.Thread(target=self._run, name=f"concoord-{boot.name}", daemon=True)

    def start(self) -> None:
        """Begin to connect."""
        self._thread.start()

    def close(self, timeout_s: float = 1.0) -> None:
        """End the session, which releases at once what it holds, and stop."""
        if self.is_closed:
            return
        self.is_closed = True
        done = threading.Event()
        self._hand_over(self._caller.close_session, done.set)
        done.wait(timeout_s)
        with contextlib.suppress(RuntimeError):  # The loop is closed already when the interpreter ends.
            self._loop.call_soon_threadsafe(self._stop)
        self._thread.join(timeout_s)

    def declare_gone(self) -> None:
        """Close because the ensemble no longer holds its name."""
        self._hand_over(self._asked, False)

    @property
    def directory(self) -> Directory:
        """The members and their addresses, as far as this process knows."""
        return self._caller.node.directory

    def learn(self, directory: Directory) -> None:
        """Merge a directory that was found by other means."""
        self._hand_over(lambda _: self._caller.node.learn(self._caller.node.me, directory), None)

    def descriptors(self) -> list[int]:
        """Return the file descriptors of its connections, for a forked child to close."""
        path = self._latest_fast_path()
        return [*self._caller.node.links.descriptors(), *([path.descriptor()] if path is not None else [])]

    # Calls. Their ``flags`` are those of ``MethodFlag``.

    def submit(self, command: Command, *, readonly: bool = False, flags: int = 0) -> Future[Any]:
        """Make a call without waiting. Any thread may use the future; ``future.cancel()`` cancels the call."""
        future: Future[Any] = Future()
        call = self.submit_for(partial(settle, future), command, readonly=readonly, flags=flags)
        future.add_done_callback(lambda _: self._leave(call) if future.cancelled() else None)
        return future

    def submit_for(
        self,
        done: Callable[[SubmittedCall], None],
        command: Command,
        *,
        readonly: bool = False,
        timeout_s: float | None = None,
        flags: int = 0,
    ) -> SubmittedCall:
        """Make a call without waiting: ``done`` gets the call when it has ended, on the client's loop.

        Calls submitted together are sent together. Blocks while too many calls of this process are under way. Raises
        Overloaded if that takes too long, and at once on an event loop, or for a call that may park.
        """
        size_bytes = len(command.args) if isinstance(command, Call) else 0
        may_park = bool(flags & PARKS)
        admission, began_s = self.admissions.of(may_park=may_park), time.monotonic()
        while admission.is_full:
            if may_park or asyncio._get_running_loop() is not None or not self._may_retry(began_s, timeout_s):
                raise self.admissions.refusal(may_park=may_park)
            time.sleep(_LOOK_FOR_ROOM_S)

        def ended(call: SubmittedCall) -> None:
            admission.leave(size_bytes)
            done(call)

        call = SubmittedCall(command, readonly, flags, ended)
        self._begin(call)
        admission.enter(size_bytes)
        if timeout_s is not None:
            self._hand_over(self._time_out_later, (timeout_s, call))
        return call

    @property
    def has_gateway(self) -> bool:
        """Whether this process is connected to the gateway of its node."""
        return self._caller.has_gateway

    def _time_out_later(self, deadline: tuple[float, SubmittedCall]) -> None:
        timeout_s, call = deadline
        if call.ending is None:
            call.timer = self._loop.call_later(timeout_s, self._hand_over, self._time_out, call)

    def _time_out(self, call: SubmittedCall) -> None:
        if call.ending is None:
            self._caller.time_out(call)

    def call(
        self,
        command: Command,
        *,
        readonly: bool = False,
        timeout_s: float | None = None,
        flags: int = 0,
        holding: Holding | None = None,
    ) -> Any:
        """Make a call and wait for its result. A timeout or an interrupt (Ctrl-C) cancels the call.

        Raises CallTimeout if the cancellation is confirmed, and OutcomeUnknown if it is not within
        ``withdrawal_grace_s``. A call that is refused because the ensemble is overloaded is retried for a while.
        ``holding`` records the call before it begins; if it fails, its caller has to ``lose_holding``.
        """
        began_s = time.monotonic()
        while True:
            call = BlockingCall(command, readonly, flags)
            try:
                if holding is not None:
                    holding.taking = call
                self._make(call, _left_s(began_s, timeout_s))
                if not (_is_overloaded(call) and self._may_retry(began_s, timeout_s)):
                    return self.result(call)
            except BaseException:
                if holding is None:  # Else its block knows better whether the result was taken.
                    self._leave(call)
                raise
            time.sleep(self.boot.config.retransmit_interval_s)

    async def call_async(
        self,
        command: Command,
        *,
        readonly: bool = False,
        timeout_s: float | None = None,
        flags: int = 0,
        holding: Holding | None = None,
    ) -> Any:
        """Make a call and await its result, on any event loop. Cancelling the await cancels the call."""
        began_s = time.monotonic()
        size_bytes = len(command.args) if isinstance(command, Call) else 0
        admission = self.admissions.parking if flags & PARKS else self.admissions.plain
        admission.enter(size_bytes)
        try:
            while True:
                call = AwaitedCall(command, readonly, flags)
                try:
                    if holding is not None:
                        holding.taking = call
                    self._begin(call)
                    if timeout_s is None:
                        await call.future
                    else:
                        await self.wait_async(call, _left_s(began_s, timeout_s))
                    if not (_is_overloaded(call) and self._may_retry(began_s, timeout_s)):
                        return self.result(call)
                except BaseException:
                    if holding is None:
                        self._leave(call)
                    raise
                await asyncio.sleep(self.boot.config.retransmit_interval_s)
        finally:
            admission.leave(size_bytes)

    def wait(self, call: BlockingCall, timeout_s: float | None) -> None:
        """Wait until a call has ended. On timeout cancel it, and wait for that."""
        if threading.get_ident() == self._thread.ident:  # The garbage collector has run code of users here.
            return
        if call.may_park and asyncio._get_running_loop() is not None:
            patience_s = _LOOP_HELD_UP_S if timeout_s is None else min(timeout_s, _LOOP_HELD_UP_S)
            if call.wait(patience_s):
                return
            _warn_of_loop()
            timeout_s = None if timeout_s is None else timeout_s - patience_s
        if not call.wait(timeout_s):
            self._hand_over(self._caller.time_out, call)
            call.wait(self.boot.config.withdrawal_grace_s + _OWN_LOOP_S)

    async def wait_async(self, call: AwaitedCall, timeout_s: float | None) -> None:
        """``wait`` for asyncio."""
        if not await call.wait(timeout_s):
            self._hand_over(self._caller.time_out, call)
            await call.wait(self.boot.config.withdrawal_grace_s + _OWN_LOOP_S)

    def give_back(self, call: BlockingCall, timeout_s: float | None) -> Any:
        """Make a release call and wait for its result. Raises OutcomeUnknown if it is not confirmed in time."""
        self._make(call, timeout_s)
        return self.result(call)

    def _make(self, call: BlockingCall, timeout_s: float | None) -> None:
        """Make a call and wait until it has ended, or its timeout is over."""
        until_s = None if timeout_s is None else time.monotonic() + timeout_s
        if not self._is_answered_fast(call, timeout_s):
            self._begin(call)
            self.wait(call, None if until_s is None else until_s - time.monotonic())

    def _is_answered_fast(self, call: BlockingCall, timeout_s: float | None) -> bool:
        """Make a call over the fast path. Return False if it has not ended, so that the loop has to make it.

        Not while the loop makes calls that nobody waits for: this one could overtake those that its thread has made.
        """
        if not self.admissions.is_empty or (timeout_s is not None and timeout_s < PATIENCE_S):
            return False
        try:
            path = self._fast_paths.pop()  # If an interrupt comes in between, it is closed with its last reference.
        except IndexError:
            self._want_fast_path()
            return False
        if not self._caller.is_led_by(path.leader):
            self._drop_fast_path(path)
            return False
        if call.entry is None and not self._caller.number_call(call):
            self._fast_paths.append(path)
            return call.ending is not None
        assert call.entry is not None
        if len(call.entry.command) > _FAST_BYTES:
            self._fast_paths.append(path)
            return False
        call.may_be_sent = not call.readonly
        try:
            reply = path.exchange(call.entry, readonly=call.readonly)
        except (OSError, ConcoordError, ValueError):  # Closed, or not understood: the loop finds out more.
            self._drop_fast_path(path)
            return False
        except BaseException:  # An interrupt.
            path.close()
            raise
        if type(reply) is Busy or (reply is None and not call.may_park):
            call.may_be_sent = reply is None and not call.readonly
            self._drop_fast_path(path)
            return False
        self._fast_paths.append(path)
        if not isinstance(reply, Reply) or reply.outcome is REFUSED:
            return False  # The loop gets the same answer, and knows what to do.
        if not call.readonly:
            self._caller.answered(call)
        call.ending = reply
        return True

    def _drop_fast_path(self, path: FastPath) -> None:
        """Close the fast path, and let calls do without one for a while."""
        path.close()
        self._fast_path_not_before_s = time.monotonic() + _FAST_AGAIN_S

    def _want_fast_path(self) -> None:
        """Open the fast path after some calls, unless there is one, which another thread uses."""
        self._calls_without += 1
        if self._calls_without < _FAST_AFTER_CALLS or self._latest_fast_path() is not None:
            return
        if time.monotonic() >= self._fast_path_not_before_s:
            self._calls_without = 0
            self._hand_over(self._open_fast_path, None)

    def _open_fast_path(self, _: None) -> None:
        """Connect to the leader, on a thread of its own."""
        found, links = self._caller.leader_address(), self._caller.node.links
        if found is None or links.has_tls or self._latest_fast_path() is not None:
            return
        if time.monotonic() < self._fast_path_not_before_s:
            return
        self._fast_path_not_before_s = math.inf  # One attempt at a time.
        me = self._caller.node.me
        identity = PeerIdentity(self.boot.ensemble, Member(me.role, me.index, secrets.randbits(63)))

        def connect() -> None:
            try:
                path = FastPath(identity, self.boot.secret, *found, self.boot.config)
            except (OSError, ConcoordError) as error:
                logger.info("no fast path to %s: %s", found[0], error)
                self._fast_path_not_before_s = time.monotonic() + _FAST_AGAIN_S
                return
            self._latest_fast_path = weakref.ref(path)
            self._fast_path_not_before_s = 0.0
            self._fast_paths.append(path)
            if self.is_closed:
                self._close_fast_paths()

        threading.Thread(target=connect, name=f"concoord-{self.boot.name}-connect", daemon=True).start()

    def _close_fast_paths(self) -> None:
        while self._fast_paths:
            self._fast_paths.pop().close()

    def make_surely(self, call: PendingCall) -> None:
        """Execute a release call whose caller was interrupted, unless that was begun already."""
        self._hand_over(self._caller.cancel, call)

    def watch(self, leave: Any, holding: Holding) -> None:
        """Release what a ``with`` block holds when ``leave``, which only the block references, is gone.

        To be called before anything is acquired.
        """
        watch = BlockWatch(leave, self._gone.append)
        watch.holding = holding
        self._watches.add(watch)

    def end_holding(self, holding: Holding, call: PendingCall) -> None:
        """Release what a ``with`` block holds by ``call``, which somebody may wait for."""
        self._check_leaves()
        self._hand_over(self._caller.end_holding, (holding, call))

    def end_block(self, holding: Holding, call: BlockingCall, timeout_s: float) -> None:
        """Release what a ``with`` block holds by ``call``, and wait for that. An interrupt does not prevent it."""
        self._check_leaves()
        try:
            if self._caller.number_release(call, holding):
                self._make(call, timeout_s)
            else:
                self._hand_over(self._caller.end_holding, (holding, call))
                self.wait(call, timeout_s)
        except BaseException:
            self.lose_holding(holding)
            raise

    def _check_leaves(self) -> None:
        if self._pid != os.getpid():
            raise SessionExpired("This process was forked within the block: what the block holds, its parent holds.")
        self._check_open()

    def lose_holding(self, holding: Holding) -> None:
        """Release what a ``with`` block holds or may still acquire, since entering it has failed."""
        self._hand_over(self._caller.end_holding, (holding, None))

    def watch_object(self, lifeline: Any, hold: Hold) -> ObjectWatch:
        """Let go of an object when ``lifeline`` is gone."""
        watch = ObjectWatch(lifeline, self._let_go.append)
        watch.hold = hold
        self._kept.add(watch)
        return watch

    def unwatch_object(self, watch: ObjectWatch | None) -> None:
        """Keep the object even when its lifeline is gone."""
        self._kept.discard(watch)

    @property
    def is_open(self) -> bool:
        """Whether this process has a session."""
        return self._caller.is_open.is_set()

    def keep(self, command: Keep) -> BlockingCall:
        """Tell the ensemble what this process does with objects that it holds. The call ends when that is confirmed."""
        call = BlockingCall(command, readonly=False, flags=GIVES_BACK)
        self._hand_over(self._caller.keep, call)
        return call

    def has_room(self, flags: int) -> bool:
        """Return whether a call may be awaited without a ``turn``."""
        return not flags & PARKS and not self.admissions.plain.is_full

    async def turn(self, flags: int) -> None:
        """Wait until another call may be awaited. For a call that may park, raise Overloaded instead of waiting.

        A caller that then makes no call must ``pass_turn``. Release calls need no turn.
        """
        if flags & GIVES_BACK:
            return
        if flags & PARKS:
            self.admissions.check(may_park=True)
        else:
            await self.admissions.plain.turn()

    def pass_turn(self, flags: int) -> None:
        """Pass an unused turn to the next waiter."""
        self.admissions.of(may_park=bool(flags & PARKS)).pass_turn()

    def number(self, command: Command, readonly: bool, task: str = "", timeout_s: float | None = None) -> Entry:
        """Number a command that goes through a gateway, after waiting for the session to be open.

        ``task`` is the Ray task that makes the call; empty if the gateway has to complete the entry. ``timeout_s`` is
        its own timeout.
        """
        patience_s = self.boot.config.quorum_timeout_s
        while True:
            entry = self._caller.number(command, readonly, task)
            if entry is not None:
                return entry
            self._caller.check_told()
            try:
                self.wait_until_open(patience_s if timeout_s is None else min(timeout_s, patience_s))
            except QuorumLost as error:
                if timeout_s is None or timeout_s >= patience_s:
                    raise
                raise CallTimeout(f"The call's own timeout was over before it was sent. {error}") from error

    def wait_until_open(self, timeout_s: float) -> None:
        """Wait until the ensemble has opened a session for this process.

        The request is repeated: one that finds no leader ends after ``quorum_timeout_s``, and an ensemble that has just
        started, or was recovered, may take longer than that.
        """
        until_s = time.monotonic() + timeout_s
        is_open = False
        while not is_open and time.monotonic() < until_s:
            self._check_open()
            self._hand_over(self._caller.open_session, None)
            is_open = self._caller.is_open.wait(min(_ASK_AGAIN_S, timeout_s))
        refusal = self._caller.not_open_for
        if not is_open and isinstance(refusal, Overloaded):
            raise refusal
        if not is_open:
            raise QuorumLost(
                f"Ensemble {self.boot.name!r} did not open a session for this process within {timeout_s:.1f} s; "
                f"nothing was sent. {self._why_not_open()}"
            )

    def _why_not_open(self) -> str:
        """Return what is known of the leader, and what to do."""
        known: Future[str] = Future()

        def look(_: None) -> None:
            requests = self._caller.requests
            known.set_result(str(requests.absence()) if requests.leader is None else _SLOW)

        self._hand_over(look, None)
        try:
            return known.result(_OWN_LOOP_S)
        except FutureTimeout:
            return _SLOW

    def acknowledge(self, entries: list[Entry]) -> None:
        """Acknowledge entries that went through the gateway, and whose replies the process has."""
        self._hand_over(self._caller.acknowledge, entries)

    def cancel(self, entry: Entry) -> None:
        """Cancel an entry that went through the gateway: it leaves its queue, or its grant is released."""
        self._hand_over(self._caller.cancel_entry, entry)

    def drop(self, entry: Entry) -> None:
        """Cancel an entry that went through the gateway if it still waits: nobody can have its result any more."""
        self._hand_over(self._caller.drop_entry, entry)

    def finish(self, entry: Entry) -> None:
        """Execute an entry that failed at the gateway, if it is a release call."""
        self._hand_over(self._caller.finish_entry, entry)

    def time_out(self, entry: Entry, timeout_s: float) -> None:
        """Cancel an entry that went through the gateway if it is not acknowledged in time."""
        self._hand_over(self._caller.time_out_entry, (entry, timeout_s))

    def used_by_task(self, task: str) -> None:
        """Note that a Ray task of this process may come to hold something, to be released when the task ends."""
        self._caller.used_by_task(task)

    # Internal.

    def _new_admissions(self) -> Admissions:
        config = self.boot.config
        return Admissions(config.max_calls_per_process, config.max_bytes_per_process, "this process")

    def _may_retry(self, began_s: float, timeout_s: float | None) -> bool:
        """Return whether a call that began then still waits for an overloaded ensemble."""
        waited_s = time.monotonic() - began_s
        return waited_s < self.boot.config.quorum_timeout_s and (timeout_s is None or waited_s < timeout_s)

    def _begin(self, call: PendingCall) -> None:
        if len(self._inbox) % _BURST_CALLS == _BURST_CALLS - 1:
            time.sleep(0)  # Else the loop's thread waits for the interpreter lock for 5 ms.
        if self.is_closed:
            if not call.may_be_sent:
                raise self._closed()
            raise self._caller.gone_error(may_have_run=True) if self.is_gone else cut_off(self.boot.name)
        self._hand_over(self._caller.begin, call)

    def _check_open(self) -> None:
        if self.is_closed:
            raise self._closed()

    def _closed(self) -> ConcoordError:
        if self.is_gone:
            return NoSuchObject(
                f"The ensemble {self.boot.name!r} that this object is of was shut down or recovered; the call was not "
                f"made. Get the object again with concoord.get(...)."
            )
        return SessionExpired(
            f"The connection to ensemble {self.boot.name!r} was closed in this process. Get the handle again, by "
            f"concoord.get(...), to open another."
        )

    def _hand_over(self, step: Callable[[Any], None], argument: Any) -> None:
        """Run a step on the loop. Steps that come together wake it once."""
        self._inbox.append((step, argument))
        if not self._is_awake:
            self._is_awake = True
            try:
                self._loop.call_soon_threadsafe(self._coalescer.run, self._drain)
            except RuntimeError:  # The loop has ended.
                self._end_unheard()

    def _drain(self) -> None:
        self._is_awake = False
        self._caller.node.fail_stop.step(self._take_steps)  # If one fails, all waiting calls fail.

    def _take_steps(self) -> None:
        inbox = self._inbox
        while inbox:
            step, argument = inbox.popleft()
            step(argument)
        self._caller.perform()

    def _look_around(self) -> None:
        """Do what interrupted threads left undone: steps that did not wake the loop, late calls, and lost blocks."""
        self._is_awake = False
        path = self._latest_fast_path()
        if path is not None and not self._fast_paths:
            path.end_if_late()
        let_go = [self._let_go.popleft() for _ in range(min(len(self._let_go), _LET_GO_AT_ONCE))]
        self._take_steps()
        while self._gone:
            watch = self._gone.popleft()
            self._watches.discard(watch)
            self._caller.end_holding((watch.holding, None))
        if let_go:  # After all calls that were made with them.
            self._kept.difference_update(let_go)
            holds = tuple(watch.hold for watch in let_go)
            self._caller.keep(PendingCall(Keep(OWN, Keeping.LETS_GO, holds), readonly=False, flags=GIVES_BACK))

    def _end_unheard(self) -> None:
        """Fail calls that were handed over after the loop had ended.

        A step that the loop accepted just before it closed has not run: reset the flag, so that later ones try again.
        """
        self._is_awake = False
        while True:
            try:
                _, argument = self._inbox.popleft()
            except IndexError:  # Other threads may have taken the rest.
                return
            for call in argument if isinstance(argument, tuple) else (argument,):
                if isinstance(call, PendingCall) and call.ending is None:
                    call.end(Failed(0, 0, cut_off(self.boot.name) if call.may_be_sent else self._closed()))

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        watch = self._caller.node.fail_stop.watch
        starting = watch(self._loop.create_task(self._caller.start()))
        leaving = watch(self._loop.create_task(self._leave_when_unwanted()))
        try:
            self._loop.run_forever()
        finally:
            self.is_closed = self._is_ending = True
            self._close_fast_paths()
            starting.cancel()
            leaving.cancel()
            self._abandon()
            self._loop.run_until_complete(self._caller.stop())
            self._abandon()  # What was handed over meanwhile.
            self._loop.close()
            self._end_unheard()

    def _stop(self) -> None:
        """Stop the loop, once: there may be more reasons in its last turn, or while its last steps run."""
        if not self._is_ending:
            self._is_ending = True
            self._loop.stop()

    def _abandon(self) -> None:
        self._drain()
        self._caller.abandon(self._closed(), cut_off(self.boot.name))

    async def _leave_when_unwanted(self) -> None:
        while self._is_wanted():  # Ray reports neither its shutdown nor the end of an ensemble.
            await asyncio.sleep(_LOOK_INTERVAL_S)
            if self._caller.requests.leaderless_s(time.monotonic()) > _LEADERLESS_S and not self._is_asking:
                self._is_asking = True
                threading.Thread(target=self._ask, name=f"concoord-{self.boot.name}-ask", daemon=True).start()
        self._caller.close_session(self._stop)
        self._caller.perform()
        await asyncio.sleep(CLOSE_TIMEOUT_S)
        self._stop()

    def _ask(self) -> None:
        """Ask whether the ensemble is current, on a thread of its own, since Ray's GCS may not answer for long."""
        try:
            is_current = self._is_current()
        except Exception as error:  # Any error of Ray. It is asked again.
            logger.info("cannot ask Ray whether ensemble %r is still there: %s", self.boot.name, error)
            is_current = True
        with contextlib.suppress(RuntimeError):  # The loop has ended meanwhile.
            self._loop.call_soon_threadsafe(self._caller.node.fail_stop.step, self._asked, is_current)

    def _asked(self, is_current: bool) -> None:
        self._is_asking = False
        if not is_current:
            logger.info("ensemble %r (%s) is no more", self.boot.name, self.boot.ensemble)
            self.is_gone = self.is_closed = True
            self._caller.gone()
            self._stop()

    def result(self, call: PendingCall) -> Any:
        """Return the result of a call that was waited for, or raise its error."""
        if call.ending is None and call.gives_back:
            raise self._caller.late()
        if call.ending is None:  # The loop is too busy to end it.
            raise unconfirmed(self.boot.config)
        return call.result()

    def _leave(self, call: PendingCall) -> None:
        """Cancel a call whose caller was cancelled, interrupted or destroyed."""
        if call.fate is not Fate.LEFT:
            self._caller.will_cancel()
            self._hand_over(self._caller.cancel, call)


def _left_s(began_s: float, timeout_s: float | None) -> float | None:
    """Return the rest of a timeout, None if there is none."""
    return None if timeout_s is None else began_s + timeout_s - time.monotonic()


def _answers(message: Request | Read | Reply, entry: Entry) -> bool:
    return isinstance(message, Reply) and message.seq == entry.seq and message.session == entry.session


def _is_overloaded(call: PendingCall) -> bool:
    """Return whether the log refused a call with Overloaded, so that it has and will have no effect."""
    return call.ending is not None and is_refused_as(call.ending, Overloaded) and isinstance(call.command, Call)
