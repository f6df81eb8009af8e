"""Calls in the process of their caller: results, limits, waiting threads and coroutines, and the names of callers."""

from __future__ import annotations

import asyncio
import itertools
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from enum import Enum
from importlib import import_module
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from concoord_ray import errors
from concoord_ray.client.session import Ending
from concoord_ray.errors import ConcoordError, Overloaded
from concoord_ray.rsm.codec import decode, decode_exception, error_text, said
from concoord_ray.rsm.command import (
    PLAIN,
    REFUSED,
    Command,
    Entry,
    MethodFlag,
    ObjectInfo,
    Outcome,
    Reply,
    decode_plain,
    decode_refusal,
)
from concoord_ray.rsm.context import IN_TASK

# Results: a ``Reply`` or a failure becomes a value or an exception.


def unpack(ending: Ending) -> Any:
    """Return the call's result. Raises what the method raised, or why there is no result."""
    if not isinstance(ending, Reply):
        raise ending.error
    if ending.outcome is PLAIN:
        return decode_plain(ending.payload)
    if ending.outcome == Outcome.VALUE:
        return value_of(ending.payload)
    raise error_of(ending.outcome, ending.payload)


def value_of(payload: bytes) -> Any:
    """Decode a result with this process's own classes."""
    try:
        return decode(payload, _handle_of)
    except (Exception, SystemExit, GeneratorExit) as error:  # Raised by a user's class; it must not end the process.
        raise ConcoordError(
            f"The call was executed, and what it did stays done, but its result cannot be unpickled in this process: "
            f"{type(error).__name__}: {said(error)}. Do not repeat the call for its result; let the method return what "
            f"can be unpickled here, or make its classes importable here."
        ) from error


def error_of(outcome: Outcome, payload: bytes) -> BaseException:
    """Return the exception that a reply carries."""
    if outcome == Outcome.RAISED:
        return decode_exception(payload, _handle_of)
    refusal = decode_refusal(payload)
    kind = getattr(errors, refusal.error, None)
    if not (isinstance(kind, type) and issubclass(kind, errors.ConcoordError)):
        kind = errors.ConcoordError
    return kind(refusal.message)


def text_of(outcome: Outcome, payload: bytes) -> str:
    """Return the text of an error, which needs none of its classes."""
    return error_text(payload) if outcome == Outcome.RAISED else decode_refusal(payload).message


def is_refused_as(ending: Ending, error: type[errors.ConcoordError]) -> bool:
    """Return whether the ensemble refused the call with exactly this error."""
    return (
        isinstance(ending, Reply)
        and ending.outcome is REFUSED
        and decode_refusal(ending.payload).error == error.__name__
    )


def for_reader(ending: Ending) -> Any:
    """Return a result as the value of an ``ObjectRef``, to be decoded where that is read.

    Raises errors in the same form; otherwise as ``unpack``.
    """
    if not isinstance(ending, Reply):
        raise ending.error
    if ending.outcome is PLAIN:
        return decode_plain(ending.payload)
    if ending.outcome == Outcome.VALUE:
        return Encoded(ending.payload)
    raise EncodedError(ending.outcome, ending.payload)


class Encoded:
    """A result that is decoded where its ``ObjectRef`` is read, since the gateway does not have its classes."""

    __slots__ = ("_payload",)

    def __init__(self, payload: bytes) -> None:
        self._payload = payload

    def __reduce__(self) -> tuple[Callable[[bytes], Any], tuple[bytes]]:
        return value_of, (self._payload,)


class EncodedError(Exception):
    """An exception that becomes the method's own exception where its ``ObjectRef`` is read."""

    def __init__(self, outcome: Outcome, payload: bytes) -> None:
        super().__init__(text_of(outcome, payload))
        self._outcome = outcome
        self._payload = payload

    def __reduce__(self) -> tuple[Callable[[int, bytes], BaseException], tuple[int, bytes]]:
        return _rebuild_error, (int(self._outcome), self._payload)


def _rebuild_error(outcome: int, payload: bytes) -> BaseException:
    return error_of(Outcome(outcome), payload)


def _handle_of(ensemble: str, info: ObjectInfo) -> Any:
    """Return the handle of a replicated object in a result. Without Ray there are none, only what is known of it."""
    if sys.modules.get("ray") is None:
        return info
    return import_module("concoord_ray.handle").received(ensemble, info)


class Admission:
    """Limits the number of calls under way and the bytes of their arguments. Thread-safe.

    Waiters enter in order of arrival. Each call that leaves or enters wakes the next one if there is room, so the end
    of one large call lets in all small ones that fit, and no more are woken than may enter.
    """

    def __init__(self, calls: int, size_bytes: int) -> None:
        # Reentrant: the garbage collector may destroy a waiting coroutine while the lock is held, and that leaves too.
        self._lock = threading.RLock()
        #: The number of calls under way.
        self.calls = 0
        self._bytes = 0
        self._max_calls = calls
        self._max_bytes = size_bytes
        self._turns: deque[tuple[Waker, asyncio.Future[None]]] = deque()
        #: Number of waiters that have a turn and do not know yet.
        self._coming = 0

    @property
    def is_full(self) -> bool:
        """Whether another call has to wait. One that is let in may exceed the bytes that are left."""
        return self.calls >= self._max_calls or self._bytes >= self._max_bytes

    def enter(self, size_bytes: int) -> None:
        """Count one more call."""
        with self._lock:
            self.calls += 1
            self._bytes += size_bytes
            if self._turns:
                self._wake_next()

    def leave(self, size_bytes: int) -> None:
        """Count a call that ended."""
        with self._lock:
            self.calls -= 1
            self._bytes -= size_bytes
            if self._turns:
                self._wake_next()

    async def turn(self) -> None:
        """Wait until another call may enter. A caller that then does not ``enter`` must call ``pass_turn``."""
        has_waited = False
        while (future := self._queue_up(has_waited=has_waited)) is not None:
            has_waited = True
            try:
                await future
            except BaseException:  # Cancelled, or destroyed.
                self._give_up(future)
                raise

    def pass_turn(self) -> None:
        """Pass an unused turn to the next waiter."""
        with self._lock:
            self._wake_next()

    def _wake_next(self) -> None:
        if self._turns and self.calls + self._coming < self._max_calls and self._bytes < self._max_bytes:
            self._coming += 1
            waker, future = self._turns.popleft()
            waker.wake(future)

    def _queue_up(self, *, has_waited: bool) -> asyncio.Future[None] | None:
        """Return None if a call may enter, else a future for its turn. One that has waited before goes to the front."""
        with self._lock:
            if has_waited:
                self._coming -= 1
            if not self.is_full:
                return None
            loop = asyncio.get_running_loop()
            future: asyncio.Future[None] = loop.create_future()
            enqueue = self._turns.appendleft if has_waited else self._turns.append
            enqueue((waker_of(loop), future))
            return future

    def _give_up(self, future: asyncio.Future[None]) -> None:
        """Leave the queue, or pass on a turn that was given already."""
        with self._lock:
            for turn in self._turns:
                if turn[1] is future:
                    self._turns.remove(turn)
                    return
            self._coming -= 1
            self._wake_next()


class Admissions:
    """Admission control of one process or one gateway, for two kinds of call.

    Calls that wait for each other must not share a limit: a thousand that wait for a lock
    would keep out its release. Calls that cannot park in the ensemble end by themselves, so further ones queue here.
    Calls that may park are refused when there are too many: a queued one might be what the others wait for.
    """

    def __init__(self, calls: int, size_bytes: int, whose: str) -> None:
        self.plain = Admission(calls, size_bytes)
        self.parking = Admission(calls, size_bytes)
        self._whose = whose

    def of(self, *, may_park: bool) -> Admission:
        """Return the admission for a call."""
        return self.parking if may_park else self.plain

    @property
    def is_empty(self) -> bool:
        """Whether no call is under way."""
        return self.plain.calls == 0 and self.parking.calls == 0

    def check(self, *, may_park: bool) -> None:
        """Raise Overloaded if a call cannot enter now."""
        if self.of(may_park=may_park).is_full:
            raise self.refusal(may_park=may_park)

    def refusal(self, *, may_park: bool) -> Overloaded:
        """Return the error for a call that cannot enter."""
        kind = "calls that may wait" if may_park else "calls"
        return Overloaded(
            f"Too many {kind} of {self._whose} are under way, or too large ones. This one was not sent: await some of "
            f"them first, or start the ensemble with larger bounds (max_calls_per_process, max_bytes_per_process, and "
            f"with them a gateway's)."
        )


class Fate(Enum):
    """Whether a caller has received how its call ended."""

    OPEN = 0
    #: The caller has the result.
    TAKEN = 1
    #: The caller has an error, or was cancelled and no longer wants the result.
    LEFT = 2


#: For the path of every call, as ``rsm.command.PLAIN``. The & of an IntFlag is slower still.
OPEN, TAKEN = Fate.OPEN, Fate.TAKEN
PARKS, _AWAITS_LOSS, GIVES_BACK = map(int, (MethodFlag.PARKS, MethodFlag.AWAITS_LOSS, MethodFlag.GIVES_BACK))


class PendingCall:
    """A call, from the time it is made until its caller has the result.

    ``end`` is called once, on the client's loop. What the call was granted does not yet belong to the caller then,
    which may be cancelled before it sees the result.
    """

    __slots__ = ("command", "ending", "entry", "fate", "flags", "may_be_sent", "may_park", "readonly")

    def __init__(self, command: Command, readonly: bool, flags: int = 0) -> None:
        self.command = command
        self.readonly = readonly
        #: Those of ``MethodFlag``.
        self.flags = flags
        self.may_park = flags & PARKS != 0
        #: Set once it is numbered.
        self.entry: Entry | None = None
        #: Whether a replica may have the entry already.
        self.may_be_sent = False
        self.ending: Ending | None = None
        #: Changed by single writes, so that no interrupt leaves it half changed.
        self.fate = OPEN

    @property
    def awaits_loss(self) -> bool:
        """Whether it waits for the loss of a grant. If the lease cannot be kept, the client answers it."""
        return self.flags & _AWAITS_LOSS != 0

    @property
    def gives_back(self) -> bool:
        """Whether it releases something. Then it is executed even if its caller is cancelled."""
        return self.flags & GIVES_BACK != 0

    def end(self, ending: Ending) -> None:
        """Record how the call ended. Subclasses wake the caller."""
        self.ending = ending

    @property
    def is_settled(self) -> bool:
        """Whether the caller has the result, or no longer wants it."""
        return self.fate is not OPEN

    def may_be_granted(self, ending: Ending) -> bool:
        """Return whether this reply may carry a grant that has to be released if the caller does not take it."""
        return self.may_park and isinstance(ending, Reply) and ending.outcome is not REFUSED and self.fate is OPEN

    def result(self) -> Any:
        """Return the result of a call that has ended, or raise its error. From now on a grant belongs to the caller."""
        if self.ending is None:
            raise RuntimeError("the call has not ended")
        try:
            result = unpack(self.ending)
        except Exception:
            self.fate = Fate.LEFT
            raise
        self.fate = TAKEN
        return result


class Holding:
    """The holding of one ``with`` block. It is released once, however many ask for that."""

    __slots__ = ("giving_back", "is_over", "release", "taking")

    def __init__(self) -> None:
        #: The last call that tried to acquire it.
        self.taking: PendingCall | None = None
        #: Makes the command that releases it, from the result of ``taking``.
        self.giving_back: Callable[[Any], Command] | None = None
        #: The release call, if the thread that leaves the block makes it.
        self.release: PendingCall | None = None
        self.is_over = False

    def command(self) -> Command:
        """Return the command that releases it."""
        if self.taking is None or self.taking.ending is None or self.giving_back is None:
            raise RuntimeError("nothing was taken")
        return self.giving_back(unpack(self.taking.ending))


class Cancellation(PendingCall):
    """A command of the session itself. It calls ``then`` however it ends."""

    __slots__ = ("_then",)

    def __init__(self, command: Command, then: Callable[[Ending], None]) -> None:
        super().__init__(command, readonly=False)
        self._then = then

    def end(self, ending: Ending) -> None:
        """Call ``then``."""
        self.ending = ending
        self._then(ending)


class BlockingCall(PendingCall):
    """A call that a thread waits for."""

    #: Held until the call ends, once a thread waits. A bare lock is the cheapest way to wait, and can be interrupted.
    _pending: threading.Lock | None = None

    def end(self, ending: Ending) -> None:
        """Wake the thread."""
        self.ending = ending
        if self._pending is not None:
            self._pending.release()

    def wait(self, timeout_s: float | None) -> bool:
        """Wait until the call has ended; one thread at a time. Returns False on timeout."""
        pending = threading.Lock()
        pending.acquire()
        self._pending = pending  # Before ``ending`` is read; ``end`` takes the other order, so one sees the other.
        return self.ending is not None or pending.acquire(timeout=-1 if timeout_s is None else max(0.0, timeout_s))


class AwaitedCall(PendingCall):
    """A call that a coroutine waits for, on any event loop."""

    __slots__ = ("_waker", "future")

    def __init__(self, command: Command, readonly: bool, flags: int = 0) -> None:
        PendingCall.__init__(self, command, readonly, flags)
        loop = asyncio.get_running_loop()
        #: Done when the call has ended.
        self.future: asyncio.Future[None] = loop.create_future()
        self._waker = waker_of(loop)

    def end(self, ending: Ending) -> None:
        """Wake the coroutine."""
        self.ending = ending
        self._waker.wake(self.future)

    async def wait(self, timeout_s: float | None) -> bool:
        """Wait until the call has ended. Returns False on timeout."""
        if timeout_s is None:
            await self.future
        else:
            await asyncio.wait((self.future,), timeout=timeout_s)
        return self.future.done()


class SubmittedCall(PendingCall):
    """A call that nobody waits for: ``done`` gets it when it has ended, on the client's loop."""

    __slots__ = ("_done", "timer")

    def __init__(self, command: Command, readonly: bool, flags: int, done: Callable[[SubmittedCall], None]) -> None:
        super().__init__(command, readonly, flags)
        self._done = done
        #: Ends the call when its own timeout is over, if it has one.
        self.timer: asyncio.TimerHandle | None = None

    def end(self, ending: Ending) -> None:
        """Pass the call to ``done``."""
        self.ending = ending
        if self.timer is not None:
            self.timer.cancel()
        self._done(self)


def settle(future: Future[Any], call: PendingCall) -> None:
    """Set the result or exception of a future from a call that ended, unless the future is cancelled."""
    if not future.set_running_or_notify_cancel():
        return
    try:
        result = call.result()
    except BaseException as error:  # Whatever the method raised goes to the waiter.
        future.set_exception(error)
    else:
        future.set_result(result)


class Waker:
    """Resolves futures of one event loop from other threads, with one wake-up for all that come together."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = weakref.ref(loop)
        self._futures: deque[asyncio.Future[None]] = deque()
        self._is_awake = False

    def wake(self, future: asyncio.Future[None]) -> None:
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


class _Thread(threading.local):
    name = ""
    #: The last results of ``waker_of`` and ``_name_of``, which the next call most often asks for again.
    waker: Waker | None = None
    named_task: tuple[weakref.ref[asyncio.Task[object]], str] | None = None


_thread = _Thread()
_wakers: WeakKeyDictionary[asyncio.AbstractEventLoop, Waker] = WeakKeyDictionary()


def waker_of(loop: asyncio.AbstractEventLoop) -> Waker:
    """Return the waker that all futures of an event loop share."""
    waker = _thread.waker
    if waker is None or waker.loop() is not loop:
        waker = _thread.waker = _wakers.get(loop) or _wakers.setdefault(loop, Waker(loop))
    return waker


_serials = itertools.count(1)
_tasks: WeakKeyDictionary[asyncio.Task[object], int] = WeakKeyDictionary()


class RayTasks(Protocol):
    """The plain Ray tasks of this process."""

    def of_caller(self) -> str:
        """Return the name of the task that the calling thread works for, empty for none."""

    def is_running(self, name: str) -> bool:
        """Return whether this task runs. Any thread may call it."""


#: Set by ``cluster.attachment`` in processes that run tasks.
ray_tasks: RayTasks | None = None


def is_task_running(name: str) -> bool:
    """Return whether a Ray task of this process runs; True without Ray."""
    return ray_tasks is None or ray_tasks.is_running(name)


def _name_of(task: asyncio.Task[object], thread: str) -> str:
    named = _thread.named_task
    if named is None or named[0]() is not task:
        number = _tasks.get(task)
        if number is None:
            number = _tasks[task] = next(_serials)
        named = _thread.named_task = weakref.ref(task), f"{thread}/{number}"
    return named[1]


def current_owner() -> str:
    """Return the name of the calling thread or task, unique within the process.

    An owner is to a replicated lock what a thread is to one of ``threading``: a session (added by the ensemble) plus
    this name. It is made of the thread, by a number that is never used again; the asyncio task, if there is one; and
    the plain Ray task, if there is one (see ``cluster.ray_private``).
    """
    name = _thread.name
    if not name:
        name = _thread.name = str(next(_serials))
    loop = asyncio._get_running_loop()
    if loop is not None and (task := asyncio.current_task(loop)) is not None:
        name = _name_of(task, name)
    ray_task = "" if ray_tasks is None else ray_tasks.of_caller()
    return f"{name}{IN_TASK}{ray_task}" if ray_task else name
