"""A process's connection to one ensemble, for callers on any thread and any event loop. It needs no Ray.

One thread with one event loop (the *loop*) runs the ``CallTracker``. Other threads pass it work through an inbox, as
``begin`` does with a call. ``call``, ``call_async`` and ``submit`` deliver a call's result by blocking, by ``await`` or
through a ``Future``. A blocking call first tries the *fast path*, on which the calling thread does the I/O itself. The
*gateway* is a per-node actor that resolves ``ObjectRef``s and detects the death of client processes.

A call's ``flags`` describe its method. ``PARKS``: it may wait in the ensemble, as for a lock. ``RELEASES``: it is a
*release* of a lock or permit, and is never cancelled. A *window* limits the calls in flight; calls that may park have a
separate window, so that they cannot lock out the calls that would wake them. A ``readonly`` call bypasses the log.

The loop never depends on another thread, and shares no lock with one. That could deadlock: the garbage collector can
run a finalizer on any thread at any moment, and that finalizer may make a call and wait for the loop. A log handler may
do the same, so no handler runs on the loop (``loop_logs``).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import queue
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from typing import Any, cast

from msgspec.structs import replace
from typing_extensions import override

from concoord_ray.client import unreadable_items
from concoord_ray.client.call_sites import SourceLine, calling_line
from concoord_ray.client.call_tracker import CallTracker
from concoord_ray.client.caller_names import is_resident
from concoord_ray.client.calls import is_result
from concoord_ray.client.fast_path import FastPath
from concoord_ray.client.gathered_calls import GatherQuota, find_gather
from concoord_ray.client.in_flight_limit import AdmissionQueue, RefLimit, Window
from concoord_ray.client.pacing import Mark, Pacer
from concoord_ray.client.pending_call import ACQUIRES, NO_RESULT, PARKS, REGAINS_LOCK, RELEASES, PendingCall
from concoord_ray.client.printed_text_display import Printer
from concoord_ray.client.request_retries import Failed
from concoord_ray.client.sleep_and_wake import HOLD_CPU_S, PausingTimeout, Sleeper
from concoord_ray.errors import ConfigurationError, OutcomeUnknown, Overloaded, QuorumLost
from concoord_ray.interpreter.background import in_background, mark_as_background
from concoord_ray.interpreter.thread_pool import LoopPool
from concoord_ray.paxos.messages import View
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Call, Command, ObjectInfo, SetLease
from concoord_ray.protocol.net.connection import coalescer_of
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.protocol.net.loop_logs import LoopLogs
from concoord_ray.protocol.net.sockets import CLOSE_TIMEOUT_S, new_event_loop
from concoord_ray.protocol.outgoing import MAP_MODULE
from concoord_ray.roles.messaging.member_directory import Boot, Directory, Discovery

logger = logging.getLogger(__name__)

#: Time without a leader before the client asks Ray whether the ensemble still exists. A failover is quicker.
_LEADERLESS_S = 0.2
#: Interval of checks whether this client is still wanted, and of retries after a request for a session has failed.
_SUPERVISE_INTERVAL_S = 0.5
#: Interval of checks whether the session is open, and whether the last refs have resolved.
_POLL_S = 0.005
#: A warning is logged if a blocking call stalls a running event loop for this long.
_LOOP_BLOCKED_S = 0.5
#: In a burst, the caller lets the client's thread send after this many calls. The leader can then work on these calls
#: while the caller makes more.
_BURST_CALLS = 128
_IN_FINALIZER = (
    "The garbage collector ran this call on the client's own thread, which cannot wait for the result. The call may "
    "have been executed. In a finalizer, only release, or use .remote()."
)

#: The lines of user code that have had a warning, as (file, line).
_warned: set[tuple[str, int]] = set()


def _warn_blocked_loop(called: ObjectInfo | None) -> None:
    """Warn, once for each line of user code, about a call that blocks an event loop."""
    if called is not None and called.about.module == MAP_MODULE:  # ``durable_map`` is meant to block, and has no aio.
        return
    file, line, _, _ = calling_line()  # The innermost frame outside this package.
    if (file, line) not in _warned:
        _warned.add((file, line))
        logger.warning(
            "%s:%d: a blocking call waits on a running event loop, and holds up all that runs there. If what it waits "
            "for has to come from another coroutine, it never returns. Use 'await handle.method.aio(...)', and 'async "
            "with' instead of 'with'.",
            file,
            line,
        )


class Hints(Discovery):
    """Discovery from the client's cached directory, for a process that cannot ask Ray for the registries."""

    def __init__(self, client: Client) -> None:
        self._client = client

    @override
    async def view(self) -> View:
        raise ConfigurationError("A client cannot ask for the view of an ensemble.")

    @override
    async def registries(self) -> dict[int, tuple[Address, int]]:
        return self._client.directory.registries()


class Finalizer(weakref.ref[Any]):
    """A weak reference whose ``step`` is queued for the loop when the referent is freed.

    The queueing happens in C, so no signal handler can interrupt it.
    """

    __slots__ = ("step",)

    step: Callable[[], object]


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
        is_current: Callable[[], bool] = lambda: True,
        start_gateway: Callable[[], object] | None = None,
    ) -> None:
        """Create a client. Its thread calls ``is_wanted`` periodically, and closes the client if the result is False.

        Without a ``discovery``, pass the members' addresses to ``learn``. ``gateway`` is the index of this node's
        gateway, if known. ``is_current`` is called while there is no leader, and returns whether the ensemble's name
        still refers to this ensemble. ``start_gateway`` is called while no gateway watches this process. ``is_current``
        and ``start_gateway`` may block.
        """
        self.boot = boot
        self.is_closed = False
        self._is_wanted = is_wanted
        self._is_current = is_current
        self._start_gateway = start_gateway
        #: Whether the loop has been told to stop, or has stopped.
        self._is_ending = False
        #: Whether a thread is in ``_ask_ray``.
        self._is_asking = False
        self._loop = new_event_loop()
        self._pool = LoopPool(mark_as_background)
        self._loop.set_default_executor(self._pool)
        self._coalescer = coalescer_of(self._loop)
        #: Other threads call the methods of this object through ``on_loop``.
        self.tracker = CallTracker(
            boot,
            discovery or Hints(self),
            description,
            gateway,
            limits=self._limits,
            on_stop=self._stop,
            on_tick=self._tick,
        )
        admission_queue = AdmissionQueue()
        #: The limits on calls in flight, by ``flags & PARKS``.
        self.windows = {
            flag: Window(boot.config, admission_queue, self.tracker.is_handing_over, is_for_parking=bool(flag))
            for flag in (0, PARKS)
        }
        self.ref_limit = RefLimit(boot.config, self.tracker.gateway.calls, self.tracker.is_handing_over)
        self.gather_quota = GatherQuota(boot.config)
        self.pacer = Pacer(self._enqueue_mark)
        self.tracker.show_output = self._show_output
        self._printer = Printer()
        self._fast_path = FastPath(self.tracker, self.on_loop)
        #: The functions that ``on_loop`` has queued, with their arguments. Each is removed only after it has run.
        self._inbox: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        #: Whether the loop has been woken for ``_inbox`` already.
        self._is_drain_scheduled = False
        #: Whether any call has begun. Until then, the steps in ``_inbox`` only set the client up.
        self._has_called = False
        #: The finalizers that may still run, and those that are due. The set keeps each ``Finalizer`` alive, because a
        #: weak reference that has been freed itself never calls its callback.
        self.finalizers: set[Finalizer] = set()
        self._due: deque[Finalizer] = deque()
        #: Work that may block or run user code, for a dedicated second thread; None ends that thread.
        self._callbacks: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        #: Log records get a third thread, since a log handler may wait for a call that needs the second thread.
        self._logs = LoopLogs()
        self.pid = os.getpid()
        self._thread = threading.Thread(target=self._run, name=f"concoord-{boot.name}", daemon=True)
        unreadable_items.clients.add(self)

    def send_output_to(self, write: Callable[[bytes], None], log_level: int) -> None:
        """Before ``start``, set the sink for methods' printed output, and the minimum level of their log records."""
        self._printer = Printer(write)
        self.tracker.sessions.log_level = log_level

    def start(self) -> None:
        """Start to connect."""
        self._thread.start()

    def close(self, timeout_s: float = 1.0) -> None:
        """End the session, so that its locks and permits are released at once, and stop."""
        if self.is_closed:
            return
        self.is_closed = True
        self.on_loop(self.tracker.close_session, self._stop)  # ``_stop`` runs once the session is closed.
        if not self.is_on_loop:  # A finalizer on the loop's thread must not wait for that thread.
            self._thread.join(timeout_s)
            self.on_loop(self._stop)  # In case the leader has not answered. The session then ends with its lease.
            self._thread.join(timeout_s)
            self._logs.has_ended.wait(timeout_s)  # Let the remaining log records be handled.
            self._printer.flush()  # Print what remote methods have printed.

    @property
    def is_gone(self) -> bool:
        """Whether the client is closed because the ensemble was shut down, or another ensemble has taken its name."""
        return self.tracker.is_gone

    @property
    def is_on_loop(self) -> bool:
        """Whether this is the loop's thread. User code runs there only as a finalizer, and must not block."""
        return threading.get_ident() == self._thread.ident and not self._loop.is_closed()

    @property
    def directory(self) -> Directory:
        """The members and their addresses, as far as this process knows."""
        return self.tracker.messenger.directory

    def learn(self, directory: Directory) -> None:
        """Add addresses of members to the client's directory, for example from a ticket or the parent process."""
        self.on_loop(self.tracker.messenger.learn, self.tracker.messenger.me, directory)

    def _limits(self) -> dict[str, float]:
        """Return the fraction in use of each in-flight limit, by setting name; empty if no call is in flight."""
        of_calls = max(window.share_of_calls for window in self.windows.values())
        of_bytes = max(window.share_of_bytes for window in self.windows.values())
        return {"max_calls_per_process": of_calls, "max_bytes_per_process": of_bytes} if of_calls else {}

    def descriptors(self) -> list[int]:
        """Return the file descriptors of the client's connections, for a forked child to close."""
        descriptors = list(self.tracker.messenger.peers.descriptors())
        if (fast := self._fast_path.connection()) is not None:
            descriptors.append(fast.descriptor())
        return descriptors

    # Calls. Their ``flags`` are those of ``MethodFlag``.

    def begin(self, call: PendingCall) -> None:
        """Start a call, without waiting. It always ends, at the latest when the client is closed."""
        self._has_called = True
        if len(self._inbox) % _BURST_CALLS == _BURST_CALLS - 1:
            time.sleep(0)  # Yield the GIL, for which the loop's thread would otherwise wait 5 ms.
        if self.is_closed:
            self._fail_closed(call)
        else:
            self.on_loop(self.tracker.begin, call)

    def cancel(self, call: PendingCall) -> None:
        """Cancel a call whose caller was cancelled or interrupted. A release is not cancelled, but still executed."""
        if not call.needs_no_cancel:
            self.on_loop(self.tracker.cancel, call)

    def revoke(self, is_payload: Callable[[bytes], bool]) -> bool:
        """Cancel an unacknowledged acquire whose result matches. Return False if there is none."""
        call = None if self.is_closed else self.tracker.take_unacknowledged(is_payload)
        if call is not None:
            self.on_loop(self.tracker.cancel, call)
        return call is not None

    def run(self, call: PendingCall) -> None:
        """Start a call, and block until it has ended. A caller that is interrupted has to ``cancel`` it."""
        span = call.start_span()
        try:
            self._run_call(call)
        finally:
            if span is not None:
                span.end(call.outcome)

    def try_fast_path(self, call: PendingCall, wait_s: float) -> bool:
        """Try a new call on the fast path, and return whether it has ended. If not, it still has to ``begin``."""
        if not self._inbox and self.tracker.may_bypass_loop(call):  # Else it could overtake an earlier call.
            self._fast_path.attempt(call, wait_s)
        return call.outcome is not None

    def _run_call(self, call: PendingCall) -> None:
        """Block until a call has ended: try the fast path, then hand the call to the loop and wait."""
        # This is ``try_fast_path``, inlined for speed. The call must not overtake a call that the loop already has.
        if not self._inbox and self.tracker.may_bypass_loop(call):
            self._fast_path.attempt(call)
            if call.outcome is not None:
                return
        self.begin(call)
        if self.is_on_loop:  # A finalizer has made this call. If it waited, the loop could never send it.
            is_release = call.flags & RELEASES
            call.end(NO_RESULT if is_release else Failed(0, 0, OutcomeUnknown(_IN_FINALIZER)))  # A release still runs.
            self.cancel(call)  # Its caller can never receive a lock that it acquires, so revoke that.
        elif call.flags & PARKS and asyncio._get_running_loop() is not None:  # It could stall the caller's event loop.
            has_ended = call.wait(_LOOP_BLOCKED_S)
            if not has_ended:
                _warn_blocked_loop(call.about)
        call.wait()
        if type(call.outcome) is Reply and call.outcome.output and not self.is_on_loop:
            self._printer.flush()  # Print the method's output before anything that the caller prints next.

    def run_briefly(self, call: PendingCall, wait_s: float) -> bool:
        """Start a call, and return whether it has ended within ``wait_s``.

        If it has, ``.remote()`` can return a ref that has its value already, which is cheaper than using the gateway.
        This never blocks a running event loop. Nor does it wait while an earlier non-blocking call is outstanding, so
        only the first call of a burst waits.
        """
        # Before the client's first call, the inbox holds only start-up work, such as members' addresses, and no call.
        would_overtake = (self._inbox and self._has_called) or not self.tracker.may_bypass_loop(call)
        if would_overtake or asyncio._get_running_loop():
            self.begin(call)
            return False
        until_s = time.monotonic() + wait_s
        # A Ray task (unlike a "resident" driver or actor) should free its CPU, but cannot while on the fast path.
        self._fast_path.attempt(call, wait_s if is_resident() else min(wait_s, HOLD_CPU_S))
        if call.outcome is not None:
            return True
        self.begin(call)  # If the fast path has sent the call, the loop reuses its seq, and the replicas deduplicate.
        return call.wait(max(0.0, until_s - time.monotonic()))

    def call(
        self,
        command: Command,
        *,
        readonly: bool = False,
        timeout_s: float | None = None,
        flags: int = 0,
        wait_s: float | None = None,
        about: ObjectInfo | None = None,
    ) -> Any:
        """Make a call and wait for its result. A timeout or an interrupt (Ctrl-C) cancels the call.

        Raises CallTimeout if the cancellation is confirmed, and OutcomeUnknown if it is not within
        ``cancel_timeout_s``. A call that is refused because the ensemble is overloaded is retried for a while.

        ``timeout_s`` is the caller's timeout. ``wait_s`` is the method's timeout argument, as in ``acquire(timeout=1)``
        (see ``runtime.wait_limits``). ``about`` is the called object, for a trace and for ``calls_awaiting_refs``.
        """
        call = PendingCall(command, readonly=readonly, flags=flags, timeout_s=timeout_s, wait_s=wait_s, about=about)
        try:
            self.run(call)
            return call.result()
        except BaseException:
            self.cancel(call)  # Even after a reply: a lock that the caller never received must be released.
            raise

    async def call_async(
        self,
        command: Command,
        *,
        readonly: bool = False,
        timeout_s: float | None = None,
        flags: int = 0,
        wait_s: float | None = None,  # The method's own timeout argument, whereas ``timeout_s`` is the caller's.
        line: SourceLine | None = None,  # The user's source line, if it is no longer on the stack.
        about: ObjectInfo | None = None,  # The called object.
    ) -> Any:
        """Make a call and await its result, on any event loop. Cancelling the await cancels the call."""
        call = PendingCall(
            command, readonly=readonly, flags=flags, timeout_s=timeout_s, wait_s=wait_s, line=line, about=about
        )
        return await self.run_async(call)

    async def run_async(self, call: PendingCall, begin: Callable[[PendingCall], None] | None = None) -> Any:
        """Start a call and await its result; cancellation propagates to it.

        ``begin`` overrides ``self.begin``, for a call that must first resolve its ``ObjectRef`` arguments. A call with
        ``REGAINS_LOCK`` is a ``Condition.wait``, whose caller must hold the lock again even if it is cancelled.
        """
        window = self.windows[call.flags & PARKS]
        try:
            window.enter(call)  # This only counts the call. Any wait for capacity comes before this method.
            ended = call.awaitable()
            (begin or self.begin)(call)
            await (self._await_with_lock(call, ended) if call.flags & REGAINS_LOCK else ended)
            gather = find_gather() if call.flags & ACQUIRES and is_result(call.outcome) else None
            if gather is not None and self.gather_quota.reserve(gather, call):
                call.is_gathered = True
                gather.on_end(partial(self._on_gather_end, call))
            return call.result()
        except BaseException:
            self.cancel(call)
            raise
        finally:
            window.leave(call)

    def _on_gather_end(self, call: PendingCall, is_returned: bool) -> None:  # noqa: FBT001
        if is_returned or call.flags & REGAINS_LOCK:  # The caller of a condition's wait holds the lock in any case.
            call.is_gathered = False
        else:
            self.cancel(call)

    async def _await_with_lock(self, wait_call: PendingCall, ended: asyncio.Future[None]) -> None:
        """Await a ``Condition.wait`` call. If cancelled, reacquire the lock before raising, as asyncio does."""
        try:
            await asyncio.shield(ended)
        except asyncio.CancelledError:
            self.on_loop(self.tracker.interrupt, wait_call)  # End the wait early. Its reply comes once it has the lock.
            while not ended.done():  # Further cancellations must wait for the lock too.
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.shield(ended)
            wait_call.needs_no_cancel = wait_call.is_received = (
                True  # The caller keeps the lock: a ``Cancel`` would revoke it.
            )
            was_notified = is_result(wait_call.outcome) and wait_call.result()
            if was_notified:  # This caller will not act on the notification, so pass it to the next waiter.
                notify = replace(cast("Call", wait_call.command), method="notify", args=b"")
                self.begin(PendingCall(notify, is_blocked=False, about=wait_call.about))
            raise

    def submit(
        self, command: Command, *, readonly: bool = False, flags: int = 0, wait_s: float | None = None
    ) -> Future[Any]:
        """Make a call without waiting. Any thread may use the future; ``future.cancel()`` cancels the call."""
        call = PendingCall(command, readonly=readonly, flags=flags, wait_s=wait_s, is_blocked=False)
        window = self.windows[flags & PARKS]
        future: Future[Any] = Future()

        def ended(call: PendingCall) -> None:
            window.leave(call)
            self.off_loop(partial(_resolve_future, future, call))  # The future's callbacks are user code.

        self.check_open()
        window.wait(call, self.may_block)  # Backpressure: this does block while too many calls are in flight.
        self.pacer.pace(call)  # Throttle a loop of calls, so that other threads' calls do not queue behind it.
        window.enter(call)
        call.on_end = ended
        future.add_done_callback(lambda done: self.cancel(call) if done.cancelled() else None)
        self.begin(call)
        return future

    def may_block(self) -> bool:
        """Return whether calls can end while this thread waits for them."""
        return not self.is_on_loop

    def _enqueue_mark(self) -> Mark | None:
        """Queue a pacing mark behind the calls that have begun. Return None instead if there is nothing to wait for."""
        mark = Mark()
        if self.is_on_loop or (not self._inbox and self.tracker.may_bypass_loop(mark)):
            return None
        self.on_loop(self.tracker.enqueue_mark, mark)
        return mark

    # The session.

    def check_open(self) -> None:
        """Raise NoSuchObject or SessionExpired if the client is closed."""
        if self.is_closed:
            raise self.tracker.closed_error(may_have_run=False)

    def wait_until_open(self, timeout_s: float) -> None:
        """Wait until the ensemble has opened a session for this process, which also proves that the ensemble serves.

        Raises QuorumLost or Overloaded if no session is open after ``timeout_s``, not counting the time in which the
        ensemble moves to another cluster (a hand-over). Raises ConfigurationError at once, since retrying would not
        help, if the ensemble has another version of the protocol or of Python.
        """
        tracker = self.tracker
        sessions = tracker.sessions
        sleeper = Sleeper()  # Unlike ``time.sleep``, it lets a Ray task release its CPU.
        timeout = PausingTimeout(timeout_s, self.tracker.is_handing_over)
        while tracker.session_id is None:
            self.check_open()
            if isinstance(sessions.refusal, ConfigurationError):  # ``refusal`` is why the last request failed.
                refusal = sessions.refusal
                sessions.refusal = None  # Raise it only once: a later call of this method asks the ensemble again.
                raise refusal
            if timeout.is_over():
                if isinstance(sessions.refusal, Overloaded):
                    raise sessions.refusal
                slow = "Its leader does not answer: concoord.status() shows what it is executing. Retry later."
                cause = tracker.requests.leadership.absence() if tracker.requests.leader is None else slow
                raise QuorumLost(
                    f"Ensemble {self.boot.name!r} did not open a session for this process within {timeout_s:.1f} s; "
                    f"nothing was sent. {cause}"
                )
            self.on_loop(tracker.open_session)  # This does nothing while a request is in flight.
            sleeper.sleep(_POLL_S if sessions.refusal is None else _SUPERVISE_INTERVAL_S)

    @contextlib.contextmanager
    def lease(self, seconds: float) -> Iterator[None]:
        """Extend the session's lease in the block, so that its locks survive ``seconds`` without a keepalive.

        This is for code that holds the GIL for long, which stops the loop from sending keepalives.
        """
        self.tracker.sessions.leases.append(seconds)  # Blocks may overlap; the longest of these leases applies.
        try:
            call = PendingCall(SetLease(0))  # A placeholder: ``update_lease`` fills in the duration.
            self.on_loop(self.tracker.update_lease, call)
            call.wait()  # The longer lease is safe to rely on only once the log has confirmed it.
            call.result()
            yield
        finally:
            self.tracker.sessions.leases.remove(seconds)
            self.on_loop(self.tracker.update_lease, None)  # Shorten the lease again, without waiting.

    # The threads.

    def on_loop(self, step: Callable[..., object], *arguments: Any) -> None:
        """Queue ``step(*arguments)`` for the client's event loop. Steps run in order; a burst wakes the loop once."""
        self._inbox.append((step, arguments))
        if not self._is_drain_scheduled:
            self._is_drain_scheduled = True
            try:
                self._loop.call_soon_threadsafe(self._coalescer.run, self._drain)
            except RuntimeError:  # The loop has ended.
                self._fail_inbox()

    def on_loop_unordered(self, step: Callable[[], object]) -> None:
        """Queue a step that later calls may overtake. Unlike ``on_loop``, this does not disable the fast path."""
        with contextlib.suppress(RuntimeError):  # The loop has ended.
            self._loop.call_soon_threadsafe(self.tracker.messenger.fail_stop.step, step)

    def on_loop_later(self, delay_s: float, step: Callable[[], object]) -> asyncio.TimerHandle:
        """Schedule a step after a delay. Only the loop's thread may call this, or cancel the returned timer."""
        return self._loop.call_later(delay_s, self.tracker.messenger.fail_stop.step, step)

    def off_loop(self, callback: Callable[[], object]) -> None:
        """Run a callback on the client's second thread. This is for work that may block, or that runs user code."""
        if self.is_closed and not self.is_on_loop:  # The second thread may have ended.
            callback()
        else:
            self._callbacks.put(callback)

    def _show_output(self, output: bytes) -> None:
        if self.is_on_loop:
            self._printer.queue(output)
            self.off_loop(self._printer.flush)
        else:
            self._printer.write(output)

    def finalize(self, watched: object, step: Callable[[], object]) -> Finalizer:
        """Run ``step`` on the client's event loop after ``watched`` has been garbage-collected.

        To cancel the step, remove the returned ``Finalizer`` from ``finalizers``, and drop all other references to it.
        """
        finalizer = Finalizer(watched, self._due.append)
        finalizer.step = step
        self.finalizers.add(finalizer)
        return finalizer

    def _drain(self) -> None:
        self.tracker.messenger.fail_stop.step(self._run_inbox)  # If a step raises, all waiting calls fail.

    def _run_inbox(self) -> None:
        """Run the steps in ``_inbox``, then send what they have queued and report the calls that have ended."""
        # Clear the flag first, so that a step that is queued from now on wakes the loop again.
        self._is_drain_scheduled = False
        inbox = self._inbox
        while inbox:
            # Pop only after the step has run, or another thread could find the inbox empty and overtake its call.
            step, arguments = inbox[0]
            step(*arguments)
            inbox.popleft()
        self.tracker.flush()

    def _tick(self) -> None:
        """Periodically run the clean-up steps that were registered for objects that have now been garbage-collected.

        The steps in ``_inbox`` run first, so that no finalizer overtakes an earlier call. A call can still be there if
        its thread was interrupted before it woke the loop.
        """
        self._fast_path.tick()  # Wake a thread whose reply on the fast path is overdue.
        due = [self._due.popleft() for _ in range(len(self._due))]  # Calls that precede these are in the inbox by now.
        self._run_inbox()
        for finalizer in due:
            self.finalizers.discard(finalizer)  # The set only kept the weak reference alive.
            finalizer.step()

    def _fail_closed(self, call: PendingCall) -> None:
        call.fail(
            self.tracker.closed_error(may_have_run=call.sent_by_fast_path, is_release=bool(call.flags & RELEASES))
        )

    def _fail_inbox(self) -> None:
        """Fail the calls that are still queued for the client's event loop after that loop has ended."""
        self._is_drain_scheduled = False
        with contextlib.suppress(IndexError):  # The inbox is empty. Other threads may be draining it too.
            while True:
                _, arguments = self._inbox.popleft()
                for argument in arguments:
                    if isinstance(argument, PendingCall):
                        self._fail_closed(argument)

    def _run(self) -> None:
        """Run the loop on the client's thread until it is stopped. Then end every call, so that no caller hangs."""
        mark_as_background()
        asyncio.set_event_loop(self._loop)
        in_background(self._run_callbacks)  # A thread for work that may block, or that runs user code.
        in_background(self._pool.serve_at_exit)  # Closing the loop ends this thread.
        in_background(self._logs.handle_all)
        self._logs.begin()  # Divert this thread's log records to the thread of ``handle_all``.
        watch = self.tracker.messenger.fail_stop.watch  # If a watched task raises, all calls fail, and the loop stops.
        tasks = [watch(self._loop.create_task(work)) for work in (self.tracker.start(), self._supervise())]
        try:
            self._loop.run_forever()
        finally:
            self.is_closed = self._is_ending = True
            self._fast_path.close()
            for task in tasks:
                task.cancel()
            self._loop.run_until_complete(self._shut_down())
            self.tracker.abandon()  # Fail the calls that started during the shutdown.
            self._loop.close()
            self._fail_inbox()  # Only now, since until the loop is closed other threads can still queue calls.
            self._callbacks.put(None)  # These two lines end the two helper threads.
            self._logs.end()

    async def _shut_down(self) -> None:
        """Fail all calls, and disconnect.

        If the ensemble was shut down, stay connected until this process's ``ObjectRef``s have resolved, for at most
        ``CLOSE_TIMEOUT_S``. The open connection keeps the gateway, which resolves them, from being killed meanwhile.
        """
        until_s = time.monotonic() + CLOSE_TIMEOUT_S
        while True:
            self._drain()  # Run the inbox, so that ``abandon`` also fails the calls that are queued there.
            self.tracker.abandon()
            may_linger = self.is_gone and self.tracker.gateway.member is not None and time.monotonic() < until_s
            if not may_linger or all(window.is_empty for window in self.windows.values()):  # Empty: no ref is pending.
                break
            await asyncio.sleep(_POLL_S)
        await self.tracker.stop()

    def _run_callbacks(self) -> None:
        while (callback := self._callbacks.get()) is not None:
            try:
                callback()
            except BaseException:  # User code may raise anything, and other calls still need this thread.
                logger.exception("a callback of a call failed")
            del callback  # Otherwise objects that it refers to, such as a handle, would live until the next callback.

    def _stop(self) -> None:
        """Stop the client's event loop, but only once: a second stop would interrupt the client's shutdown."""
        if not self._is_ending:
            self.is_closed = self._is_ending = True
            self._loop.stop()

    async def _supervise(self) -> None:
        """Poll for what Ray does not report: its own shutdown, the end of the ensemble, and a missing gateway.

        While there is no leader, ask Ray whether the ensemble still exists. Otherwise start a gateway if this process
        has none and stays *busy* (may hold a lock), so that its death would release its locks at once. When
        ``_is_wanted`` turns False, because this process has disconnected from Ray, close the client.
        """
        tracker = self.tracker
        while self._is_wanted():
            was_busy = tracker.is_busy
            await asyncio.sleep(_SUPERVISE_INTERVAL_S)
            stays_busy = was_busy and tracker.is_busy  # A short task would be over before a gateway has started.
            needs_gateway = self._start_gateway is not None and stays_busy and tracker.gateway.member is None
            is_leaderless = tracker.requests.leadership.leaderless_s(time.monotonic()) > _LEADERLESS_S
            if (is_leaderless or needs_gateway) and not self._is_asking:  # One query to Ray at a time.
                self._is_asking = True
                in_background(self._ask_ray, None if is_leaderless else self._start_gateway)
        self.on_loop(tracker.close_session, self._stop)
        await asyncio.sleep(CLOSE_TIMEOUT_S)  # A clean close stops the loop sooner. This is for a silent leader.
        self._stop()

    def _ask_ray(self, start_gateway: Callable[[], object] | None) -> None:
        """Ask Ray whether the ensemble still exists, and stop the client if not. Otherwise call any ``start_gateway``.

        This runs on a dedicated thread, since Ray's GCS may not answer for a long time.
        """
        try:
            if not self._is_current():  # Does the ensemble's name still refer to this ensemble?
                self.on_loop(self.tracker.gone)  # Before logging: a log handler may be waiting for one of the calls.
                logger.info("ensemble %r (%s) no longer exists", self.boot.name, self.boot.ensemble)
            elif start_gateway is not None:
                start_gateway()
        except Exception as error:  # Any error from Ray. ``_supervise`` retries.
            logger.info("cannot ask Ray about ensemble %r: %s", self.boot.name, error)
        self._is_asking = False


def _resolve_future(future: Future[Any], call: PendingCall) -> None:
    """Set the result or exception of a future from a call that has ended, unless the future is cancelled."""
    if not future.set_running_or_notify_cancel():
        return
    try:
        result = call.result()
    except BaseException as error:  # Whatever the method raised goes to the waiter.
        future.set_exception(error)
    else:
        future.set_result(result)
