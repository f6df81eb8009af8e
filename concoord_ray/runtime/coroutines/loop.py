"""The deterministic asyncio event loop on which replicated code runs.

The loop is stateless, and shared by all objects. It passes a ready callback to the state machine, which runs it before
the next command. A delayed callback becomes an alarm in ensemble time. Futures and tasks belong to an object's
``Tasks``.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any, NoReturn

from typing_extensions import override

from concoord_ray.protocol.clocks import UPTIME_NS
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import current
from concoord_ray.runtime.coroutines.asyncio_private import TASKS, get_running_loop, set_running_loop
from concoord_ray.runtime.coroutines.contexts import context_to_retain
from concoord_ray.runtime.primitives import Alarm, Primitive
from concoord_ray.runtime.timer import MAX_DELAY_S, refuse_if_remote


@stored("Callback", version=2)
class Callback(Primitive):
    """A function that the loop will call. Users get it as the handle from ``call_soon`` and ``call_later``."""

    _alarm: Alarm | None = None
    _when_s = 0.0
    #: The ``Effects.clock_ahead_ns`` of the code that has set the alarm.
    lead_ns = 0
    #: The context variables that the function will see, if there are any.
    context: Context | None = None
    #: If this is the first of the callbacks that a burst has left over: the state machine's ``bursts.Streak``.
    streak: tuple[Any, ...] | None = None

    def __init__(
        self, owner: Any, function: Callable[..., object], args: tuple[Any, ...], context: Context | None
    ) -> None:
        """``owner`` is the ``Tasks`` of the object that the function belongs to."""
        self.owner = owner
        self.object_id = owner.object_id
        #: None once the callback is cancelled.
        self.function: Callable[..., object] | None = function
        self.args = args
        if inherited := copy_context() if context is None else context:
            self.context = context_to_retain(function, inherited)

    def set_alarm(self, delay_s: float, when_s: float) -> None:
        """Schedule the callback after a delay."""
        effects = current().effects
        self._when_s = when_s
        self.lead_ns = effects.clock_ahead_ns(self.object_id)
        if delay_s <= MAX_DELAY_S:  # Programs use ``sleep(math.inf)`` to wait forever.
            # Round to the nanosecond, so that floating-point error cannot reorder two timers for the same instant.
            self._alarm = effects.alarm(self, (round(max(0.0, delay_s) * 1e9) + 0.5) / 1e9)

    def cancel(self) -> None:
        """Prevent the call."""
        effects = current().effects
        effects.check_tasks_writable()
        if self._alarm is not None:
            effects.cancel_alarm(self._alarm)
        self.function = None
        self.args = ()
        if self.context is not None:
            del self.context

    def cancelled(self) -> bool:
        """Return whether ``cancel`` was called."""
        return self.function is None

    def when(self) -> float:
        """Return the loop's time at which the callback is due."""
        return self._when_s

    @override
    def _may_poll(self) -> bool:
        return True

    @override
    def _on_alarm(self, alarm: Alarm) -> None:
        current().effects.schedule(self)


def _refusal(facility: str) -> Callable[..., NoReturn]:
    def refuse(*_: object, **__: object) -> NoReturn:
        raise TypeError(
            f"A replicated method cannot use {facility}: it runs on every replica, and again in a replay. Do that in "
            f"a function with @ray.remote, and write 'await task.remote(...)'. If a library's async method does it, "
            f"call the method's plain counterpart instead, or override the method in a subclass."
        )

    return refuse


#: Untyped, because the type stubs promise asyncio's handle classes, which cannot be pickled and so are not used here.
_AbstractLoop: Any = asyncio.AbstractEventLoop


class _Loop(_AbstractLoop):  # type: ignore[misc]
    """The class of ``LOOP``. Its methods are those of asyncio's loops."""

    def __reduce__(self) -> Any:
        return _the_loop, ()

    def __repr__(self) -> str:
        return "<the event loop of replicated objects>"

    def time(self) -> float:
        return (current().monotonic_ns + UPTIME_NS) / 1e9

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> Any:
        handle = Callback(_owner_of(callback), callback, args, context)
        current().effects.schedule(handle)
        return handle

    def call_later(self, delay: float, callback: Any, *args: Any, context: Context | None = None) -> Any:
        if math.isnan(delay):
            raise ValueError("Invalid delay: NaN (not a number)")
        refuse_if_remote(callback, "loop.call_later", delay)
        handle = Callback(_owner_of(callback), callback, args, context)
        handle.set_alarm(delay, self.time() + delay)
        return handle

    def call_at(self, when: float, callback: Any, *args: Any, context: Context | None = None) -> Any:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def create_future(self) -> Any:
        return _owner_of(None).create_future()

    def create_task(self, coro: Any, *, name: object = None, context: Any = None, **_: object) -> Any:
        return _owner_of(None).create_task(coro, name, context)

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def get_debug(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Do nothing. Garbage collection of a future calls this, at a nondeterministic time. See ``Tasks.ended``."""

    call_soon_threadsafe = call_soon
    run_in_executor = set_default_executor = _refusal("a thread")
    run_until_complete = run_forever = stop = close = _refusal("a loop of its own")
    subprocess_exec = subprocess_shell = add_signal_handler = _refusal("another process")
    create_connection = create_server = create_unix_connection = create_unix_server = _refusal("the network")
    create_datagram_endpoint = getaddrinfo = sock_connect = add_reader = add_writer = _refusal("the network")


LOOP: Any = _Loop()


@stored("loop")
def _the_loop() -> Any:
    return LOOP


def _owner_of(callback: Any) -> Any:
    """Return the ``Tasks`` that a callback belongs to: the owner of its receiver, or else the running object's."""
    receiver = getattr(callback, "__self__", None)
    if isinstance(receiver, Owned):
        return receiver.owner
    refuse_foreign_task(receiver)
    call = current()
    return call.effects.tasks_of(call.object_id)


def refuse_foreign_task(task: Any) -> None:
    """Raise TypeError for a native asyncio task, whose coroutine no snapshot could store."""
    if issubclass(type(task), TASKS):
        if not getattr(task.get_coro(), "cr_running", True):
            task.get_coro().close()  # Else Python warns, at some later moment, that it was never awaited.
        raise TypeError(
            "A replicated method cannot use asyncio.Task(coroutine), since such a task cannot be in a snapshot. Write "
            "asyncio.create_task(coroutine)."
        )


class Owned:
    """Base of tasks and call queues, whose callbacks belong to their ``owner``, whichever object schedules them."""

    __slots__ = ()
    owner: Any


class running:  # noqa: N801  # Used as a function, like contextlib's own.
    """Make ``LOOP`` the running loop for a ``with`` block. In a local ensemble, the thread may have a real one."""

    __slots__ = ("_outer",)

    def __enter__(self) -> None:
        """Replace the running loop."""
        self._outer = get_running_loop()
        set_running_loop(LOOP)

    def __exit__(self, *_: object) -> None:
        """Restore the previous running loop."""
        set_running_loop(self._outer)
