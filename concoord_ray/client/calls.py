"""The record of a call, its result, the limit on calls in flight, and the names of callers."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import pickle
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakKeyDictionary, WeakValueDictionary

from msgspec.structs import replace

from concoord_ray import errors
from concoord_ray.client.call_sites import SourceLine, call_site, calling_line
from concoord_ray.client.session import Ending, Failed
from concoord_ray.config import Config
from concoord_ray.errors import ConcoordError, Overloaded
from concoord_ray.pickling.exceptions import as_cause, decode_exception, error_text
from concoord_ray.pickling.opaque_values import decode_result, make_arguments_opaque
from concoord_ray.pickling.values import encode_arguments, mentions_objects
from concoord_ray.protocol.callers import IN_TASK
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    PLAIN,
    REFUSED,
    Call,
    Command,
    Create,
    Entry,
    MethodFlag,
    ObjectInfo,
    Outcome,
    Refusal,
    StoredParameter,
    decode_plain,
    decode_refusal,
    encode_message,
)
from concoord_ray.protocol.deliveries import receipt_of
from concoord_ray.roles.wire import Result

if TYPE_CHECKING:
    from concoord_ray.client.tracing import CallSpan

#: The flags as plain ints, because every call tests them and the & of an IntFlag is slow.
PARKS, AWAITS_LOSS, GIVES_BACK = map(int, (MethodFlag.PARKS, MethodFlag.AWAITS_LOSS, MethodFlag.GIVES_BACK))
TAKES, _BY_RECEIPT = map(int, (MethodFlag.TAKES, MethodFlag.BY_RECEIPT))
#: The calls that are sent with their ``CallSite``.
HAS_SITE = int(MethodFlag.PARKS | MethodFlag.AUDITED)
#: How often a waiting call checks whether a full ``Window`` has room again.
_POLL_S = 0.002
#: A Ray task gives its CPU back once it has waited this long. It keeps the CPU during shorter waits, because Ray may
#: start a whole worker process to use a CPU that is given back.
KEEP_CPU_S = 0.01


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


class Sleeper:
    """Blocks one thread while it waits for the ensemble.

    Every blocking wait for a call goes through this class, except the short one on the socket of the fast path.

    A Ray task that has waited for ``KEEP_CPU_S`` gives its CPU back, as it does in ``ray.get``. Otherwise two tasks
    that wait for an item could keep the task that puts it from ever starting.
    """

    __slots__ = ("_asleep", "_bell", "_keep_cpu_s")

    def __init__(self, *, has_waited: bool = False) -> None:
        """With ``has_waited``, a Ray task gives its CPU back at once: it has already waited on the fast path."""
        self._asleep = threading.Lock()  # The cheapest way to wait, and it can be interrupted.
        self._asleep.acquire()
        self._keep_cpu_s = 0.0 if has_waited else KEEP_CPU_S
        self._bell: Bell | None = None

    def wake(self, _: object = None) -> None:
        """End the current ``sleep``, or the next if the thread is not asleep. Call this only once, from any thread."""
        self._asleep.release()  # Before reading ``_bell``: ``sleep`` sets ``_bell``, then checks this lock.
        bell = self._bell
        if bell is not None:
            bell.ring()

    def sleep(self, timeout_s: float = -1) -> bool:
        """Block until ``wake`` is called, or return False after ``timeout_s``; -1 means no limit. Can be repeated."""
        if ray_tasks is None or ray_tasks.is_actor:
            return self._asleep.acquire(timeout=timeout_s)
        first_s = self._keep_cpu_s if timeout_s < 0 else min(self._keep_cpu_s, timeout_s)
        if self._asleep.acquire(timeout=first_s):
            return True
        self._keep_cpu_s -= first_s
        if first_s == timeout_s:
            return False
        rest_s = -1 if timeout_s < 0 else timeout_s - first_s
        bell = ray_tasks.new_bell()
        if bell is None:
            return self._asleep.acquire(timeout=rest_s)
        try:
            self._bell = bell
            if self._asleep.locked():
                bell.wait(None if rest_s < 0 else rest_s)
        finally:
            self._bell = None
        return self._asleep.acquire(blocking=False)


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
    #: Whether the caller has received an error. There is then nothing to cancel.
    has_raised = False
    #: The caller's timeout, the time at which it ends by ``time.monotonic``, and the timer that is set for that time.
    timeout_s: float | None = None
    deadline_s: float | None = None
    timer: asyncio.TimerHandle | None = None
    #: The method's own timeout, as in ``acquire(timeout=1)``, and the timer for the next check whether its reply is
    #: overdue.
    wait_s: float | None = None
    wait_timer: asyncio.TimerHandle | None = None
    #: The time until which the call is retried while the ensemble is overloaded. It is set at the first refusal.
    retry_until_s: float | None = None
    #: The call's rank in the order of its process (``call_order``), and since when it has waited for its turn there.
    place = 0
    queued_at_s = 0.0
    #: Whether it is a read that was answered before an earlier one, and so is sent again.
    was_early = False
    #: Whether ``ObjectRef``s among its arguments are not ready yet (``held_calls``).
    lacks_arguments = False
    #: The caller of a command that is for an object, and is no ``Call``.
    _caller = ""

    def __init__(
        self,
        command: Command,
        readonly: bool = False,
        flags: int = 0,
        timeout_s: float | None = None,
        wait_s: float | None = None,
        *,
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
            task, actor = ("", "") if ray_tasks is None else ray_tasks.names_of(command.owner)
            # The caller is free to go on if another task waits for it, as in ``asyncio.gather``.
            is_blocked = is_blocked and command.owner.partition(IN_TASK)[0] == current_owner(with_ray_task=False)
            site = call_site(line or calling_line(), task, actor, is_blocked, timeout_s is not None)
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
            self.has_raised = self.is_taken = True
            raise
        self.is_taken = True
        return result


def sent_arguments(
    flags: int,
    stored: tuple[StoredParameter, ...],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    used: list[Any] | None = None,
) -> bytes:
    """Encode the arguments for a method with these flags and stored parameters. Append any handles to ``used``."""
    if stored:
        args, kwargs = make_arguments_opaque(stored, args, kwargs)
    if flags & _BY_RECEIPT:
        args = tuple(map(receipt_of, args))
        kwargs = {name: receipt_of(each) for name, each in kwargs.items()}
    return encode_arguments(args, kwargs, used)


# Results: a ``Reply`` or a failure becomes a value or an exception.

#: A function that makes the handle for a replicated object in a result, from the ensemble's name and the object's
#: description.
MakeHandle = Callable[[str, ObjectInfo], Any]


def _description(_: str, info: ObjectInfo) -> ObjectInfo:
    return info


#: ``api.handle`` sets this. Without Ray there are no handles, and the caller gets the ``ObjectInfo`` instead.
make_handle: MakeHandle = _description


def unpack(ending: Ending) -> Any:
    """Return the call's result. Raises the method's exception, or the error that says why there is no result."""
    if not isinstance(ending, Reply):
        raise ending.error
    if ending.outcome is PLAIN:
        return decode_plain(ending.payload)
    if ending.outcome == Outcome.VALUE:
        return decode_result(ending.payload, make_handle)
    raise error_of(ending.outcome, ending.payload, make_handle)


def error_of(outcome: Outcome, payload: bytes, handles: MakeHandle) -> BaseException:
    """Return the exception that a reply carries."""
    if outcome == Outcome.RAISED:
        return decode_exception(payload, handles)
    refusal = decode_refusal(payload)
    kind = getattr(errors, refusal.error, None)
    if not (isinstance(kind, type) and issubclass(kind, errors.ConcoordError)):
        kind = errors.ConcoordError
    return kind(refusal.message)


def is_refused_as(ending: Ending, error: type[errors.ConcoordError]) -> bool:
    """Return whether the ensemble refused the call with exactly this error."""
    return (
        isinstance(ending, Reply)
        and ending.outcome is REFUSED
        and decode_refusal(ending.payload).error == error.__name__
    )


def portable(ending: Ending) -> Result:
    """Return how a call ended, in a form that any process can decode."""
    if not isinstance(ending, Reply):
        ending = Reply(0, 0, REFUSED, encode_message(Refusal(type(ending.error).__qualname__, str(ending.error))))
    return Result(ending.outcome, ending.payload, b"" if ending.outcome is PLAIN else pickle.dumps(make_handle))


def has_handles(ending: Ending) -> bool:
    """Return whether a result or an exception may contain replicated objects, without decoding it."""
    return isinstance(ending, Reply) and ending.outcome is not PLAIN and mentions_objects(ending.payload)


def handles_in(reply: Reply) -> list[Any]:
    """Return a new handle for each unnamed object in a result or an exception. This runs users' code."""
    found: list[Any] = []

    def make(ensemble: str, info: ObjectInfo) -> Any:
        handle = make_handle(ensemble, info)
        if info.name is None:
            found.append(handle)
        return handle

    if reply.outcome == Outcome.VALUE:
        with contextlib.suppress(ConcoordError):  # It cannot be decoded here, which ``ray.get`` reports.
            decode_result(reply.payload, make)
    else:
        error_of(reply.outcome, reply.payload, make)
    return found


def for_reader(result: Result, token: object = None) -> Any:
    """Return the value for an ``ObjectRef``, or raise its error.

    A pickled value or an error is wrapped in ``Encoded``, so that only the process that reads the ref decodes it.

    ``token`` keeps the unnamed objects in the result alive (see ``client_on_ray.reference_counting``).
    """
    if result.outcome is PLAIN:
        return decode_plain(result.payload)
    if result.outcome == Outcome.VALUE:
        return Encoded(result, token)
    raise EncodedError(result, token)


class Encoded:
    """A result that is decoded when it is unpickled, since the gateway does not have its classes."""

    def __init__(self, result: Result, token: object = None) -> None:
        self._result = result
        self._token = token

    def __reduce__(self) -> tuple[Any, ...]:
        return _decoded, (self._result, self._token)


class EncodedError(Encoded, Exception):
    """An exception that becomes the method's own exception when it is unpickled."""

    def __str__(self) -> str:
        payload = self._result.payload
        return error_text(payload) if self._result.outcome == Outcome.RAISED else decode_refusal(payload).message


#: Set in a process that only passes the values of refs on. Its result takes the place of a decoded value.
instead_of_decoding: Callable[[Result, object], Any] | None = None


def _decoded(result: Result, token: object) -> Any:
    handles = pickle.loads(result.make_handle)  # This imports the module that may set ``instead_of_decoding``.
    if instead_of_decoding is not None:
        return instead_of_decoding(result, token)
    if token is not None:
        handles = partial(handles, token=token)
    if result.outcome == Outcome.VALUE:
        return decode_result(result.payload, handles)
    return as_cause(error_of(result.outcome, result.payload, handles), (_decoded, (result, token)))


class PausingTimeout:
    """A timeout for a thread that polls. It starts again as long as a hand-over to another cluster makes progress."""

    def __init__(self, timeout_s: float, is_handing_over: Callable[[], bool]) -> None:
        self._timeout_s = timeout_s
        self._is_handing_over = is_handing_over
        self._since_s = time.monotonic()

    def is_over(self) -> bool:
        """Return whether the time is up."""
        if self._is_handing_over():
            self._since_s = time.monotonic()
            return False
        return time.monotonic() - self._since_s >= self._timeout_s


class Window:
    """A limit on the number of non-blocking calls in flight, and on the bytes of their arguments.

    A client has one window for calls that may park and one for the others, because a thousand calls that wait for a
    lock must not keep out the call that releases it. Calls that cannot park end by themselves, so a further call waits
    until their window has room. When the window for parking calls is full, a further call is refused instead.

    A window is thread-safe but has no lock, so each thread may exceed the limit by one call. The docstring of the
    module ``client`` says why there is no lock.
    """

    def __init__(
        self, config: Config, is_handing_over: Callable[[], bool] = lambda: False, *, is_for_parking: bool
    ) -> None:
        self._config = config
        self._is_handing_over = is_handing_over
        self._is_for_parking = is_for_parking
        self._sizes: dict[PendingCall, int] = {}
        self._bytes = 0
        self._queues: WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Lock] = WeakValueDictionary()
        #: The coroutines that are in ``turn``. A new one must not pass them, even if there is room.
        self.waiting: set[object] = set()

    @property
    def is_empty(self) -> bool:
        """Whether no call is in flight. A ``.remote()`` call is in flight until its ObjectRef has resolved."""
        return not self._sizes

    @property
    def is_full(self) -> bool:
        """Whether another call has to wait. The last call that enters may exceed the limit on bytes."""
        config = self._config
        return len(self._sizes) >= config.max_calls_per_process or self._bytes >= config.max_bytes_per_process

    @property
    def shares(self) -> tuple[float, float]:
        """The shares that are in use of the limit on calls, and of that on bytes."""
        return len(self._sizes) / self._config.max_calls_per_process, self._bytes / self._config.max_bytes_per_process

    def enter(self, call: PendingCall) -> None:
        """Count a call, and the bytes of its arguments, as in flight."""
        size_bytes = self._sizes[call] = len(call.command.args) if type(call.command) is Call else 0
        self._bytes += size_bytes

    def leave(self, call: PendingCall) -> None:
        """Stop counting a call as in flight. Safe to repeat."""
        size_bytes = self._sizes.pop(call, 0)
        self._bytes -= size_bytes

    def wait(self, call: PendingCall) -> None:
        """Block until the limit allows another call. A release never waits.

        Raises Overloaded after ``quorum_timeout_s``, not counting a hand-over, or at the call's deadline if that is
        sooner. On an event loop, or for calls that may park, a full window raises Overloaded at once.
        """
        if not self.is_full or call.flags & GIVES_BACK:
            return
        patience = PausingTimeout(self._config.quorum_timeout_s, self._is_handing_over)
        sleeper = Sleeper()
        while self.is_full:
            is_late = patience.is_over() or time.monotonic() > (call.deadline_s or math.inf)
            if self._is_for_parking or asyncio._get_running_loop() is not None or is_late:
                raise self._refusal()
            sleeper.sleep(_POLL_S)

    async def turn(self) -> None:
        """Wait until the limit allows another call.

        The coroutines of one event loop proceed in order of arrival, and only the first of them polls.
        """
        waiter = object()
        try:
            self.waiting.add(waiter)
            async with self._queues.setdefault(asyncio.get_running_loop(), asyncio.Lock()):
                while self.is_full:
                    if self._is_for_parking:
                        raise self._refusal()
                    await asyncio.sleep(_POLL_S)
        finally:
            self.waiting.discard(waiter)

    def _refusal(self) -> Overloaded:
        kind = "calls that may wait" if self._is_for_parking else "calls"
        return Overloaded(
            f"Too many {kind} are in flight in this process, or too large ones. This one was not sent: await some of "
            f"them first, or start the ensemble with a larger max_calls_per_process or max_bytes_per_process."
        )


class Waker:
    """Resolves futures of one event loop from other threads, and wakes the loop once for a burst of them."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = weakref.ref(loop)
        self._futures: deque[asyncio.Future[None]] = deque()
        self._is_awake = False

    def wake(self, future: asyncio.Future[None], _: PendingCall) -> None:
        """Resolve a future in a later turn of its loop."""
        self._futures.append(future)
        if not self._is_awake and (loop := self.loop()) is not None:
            self._is_awake = True
            try:
                loop.call_soon_threadsafe(self._resolve)
            except RuntimeError:  # The loop is closed: nobody waits.
                self._futures.clear()

    def _resolve(self) -> None:
        self._is_awake = False
        futures = self._futures
        while futures:
            future = futures.popleft()
            if not future.done():
                future.set_result(None)


class _ThreadOwner(threading.local):
    name = ""
    #: The last results of ``waker_of`` and ``_name_of``, which the next call most often asks for again.
    waker: Waker | None = None
    named_task: tuple[weakref.ref[asyncio.Task[object]], str] | None = None


_thread = _ThreadOwner()
_wakers: WeakKeyDictionary[asyncio.AbstractEventLoop, Waker] = WeakKeyDictionary()


def waker_of(loop: asyncio.AbstractEventLoop) -> Waker:
    """Return the waker that all futures of an event loop share."""
    waker = _thread.waker
    if waker is None or waker.loop() is not loop:
        waker = _thread.waker = _wakers.get(loop) or _wakers.setdefault(loop, Waker(loop))
    return waker


_serials = itertools.count(1)
_tasks: WeakKeyDictionary[asyncio.Task[object], int] = WeakKeyDictionary()


class Bell(Protocol):
    """A signal for which a Ray task can wait without occupying its CPU."""

    def wait(self, timeout_s: float | None) -> None:
        """Block until ``ring`` is called, or until ``timeout_s`` has passed."""

    def ring(self) -> None:
        """End the wait. Any thread may call this, and it does not block."""


class RayTasks(Protocol):
    """The Ray tasks that this process runs, not counting the methods of an actor."""

    #: Whether this process has made a call as an actor.
    is_actor: bool

    def of_caller(self) -> str:
        """Return the name of the Ray task that the calling thread belongs to, or "" if it belongs to no task."""

    def names_of(self, owner: str) -> tuple[str, str]:
        """Return the names that people know a caller's Ray task and its actor by. Either may be empty."""

    def is_running(self, name: str) -> bool:
        """Return whether the Ray task called ``name`` is running. Any thread may call this."""

    def new_bell(self) -> Bell | None:
        """Return a ``Bell`` for the calling thread to wait on, or None if that thread cannot free its task's CPU."""


ray_tasks: RayTasks | None = None


def name_callers_by(tasks: RayTasks) -> None:
    """Include the Ray task in the name of each caller. This is for a process that is a worker of Ray."""
    global ray_tasks  # noqa: PLW0603
    ray_tasks = tasks


def is_task_running(name: str) -> bool:
    """Return whether a Ray task of this process runs; True without Ray."""
    return ray_tasks is None or ray_tasks.is_running(name)


def is_resident() -> bool:
    """Return whether this process stays on its node between calls. Drivers and actors do; workers for tasks do not."""
    return ray_tasks is None or ray_tasks.is_actor


def _name_of(task: asyncio.Task[object], thread: str) -> str:
    named = _thread.named_task
    if named is None or named[0]() is not task:
        number = _tasks.get(task)
        if number is None:
            number = _tasks[task] = next(_serials)
        named = _thread.named_task = weakref.ref(task), f"{thread}/{number}"
    return named[1]


def current_owner(with_ray_task: bool = True) -> str:
    """Return the name of the calling thread or task, unique within the process.

    A ``threading.RLock`` is held by a thread; a replicated lock is held by a caller. A caller consists of this name and
    the session, which the ensemble adds. The name has up to three parts: a number for the thread, which is never used
    again; a number for the asyncio task, if there is one; and the name of the Ray task, if there is one (see
    ``ray_private``).
    """
    name = _thread.name
    if not name:
        name = _thread.name = str(next(_serials))
    loop = asyncio._get_running_loop()
    if loop is not None and (task := asyncio.current_task(loop)) is not None:
        name = _name_of(task, name)
    ray_task = ray_tasks.of_caller() if ray_tasks is not None and with_ray_task else ""
    return f"{name}{IN_TASK}{ray_task}" if ray_task else name
