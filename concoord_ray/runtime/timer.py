"""``call_later``: let a replicated object act later, without a caller, like Cloudflare's Durable Object alarms."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

from typing_extensions import override

from concoord_ray.inputs.durations import Duration
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.tags import PACKAGE, stored
from concoord_ray.runtime.context import CallContext, current
from concoord_ray.runtime.given_values import seconds_in, shown
from concoord_ray.runtime.methods import run_to_completion
from concoord_ray.runtime.primitives import Alarm, Primitive

#: About 30 years. Deadlines have to fit into 64 bits of nanoseconds.
MAX_DELAY_S = 1e9


@stored("Timer")
class Timer(Primitive):
    """A callback that was scheduled with ``concoord.call_later``.

    Store the timer in an attribute if you may need to cancel it.

    Examples:
        ```python
        @concoord.replicated
        class Reservation:
            def __init__(self):
                self.state = "reserved"
                self.timer = concoord.call_later(600, self._lapse)

            def _lapse(self):
                self.state = "lapsed"

            def pay(self):
                if self.state == "reserved":
                    self.timer.cancel()
                    self.state = "paid"
                return self.state

        print(Reservation.remote().pay())  # paid
        ```
    """

    #: The ``Effects.clock_ahead_ns`` of the call that has set the timer.
    _lead_ns = 0

    def __init__(self, seconds: float, callback: Callable[..., object], args: tuple[Any, ...]) -> None:  # noqa: DOC101, DOC103
        effects = current().effects
        self._lead_ns = effects.clock_ahead_ns(self.object_id)
        self._callback = callback
        self._args = args
        self._alarm = effects.alarm(self, seconds)

    @property
    def is_pending(self) -> bool:
        """Whether the callback has yet to run."""
        return self._alarm.deadline_ns is not None

    def cancel(self) -> None:
        """Prevent the callback from running. This has no effect if the callback has already run."""
        current().effects.cancel_alarm(self._alarm)

    @property
    def _name(self) -> str:
        """The callback's name, for reports."""
        return f"the timer {getattr(self._callback, '__qualname__', 'of the object')}"

    @override
    def _may_poll(self) -> bool:
        # A ``Map``'s timer for the ``ttl`` of its items has to fire on time, so it is exempt from throttling.
        return getattr(self._callback, "__module__", "") != f"{PACKAGE}.objects.values"

    @override
    def _on_alarm(self, alarm: Alarm) -> None:
        mark(self.object_id, self._name)
        context = CallContext(current().effects, session=0, seq=0, caller="", object_id=self.object_id)
        context.begin_user_code()
        result = context.run(self._callback, self._args)
        # ``call_later`` refuses an async function, but a lambda may still return a coroutine.
        context.run(run_to_completion, (result,))


def refuse_if_remote(callback: object, function: str, when: float) -> None:
    """Raise TypeError if a timer's callback is ``handle.method`` or a Ray task, where the user has omitted ``.remote``.

    Such a callback would fail only when the timer fires. ``function`` is the name of the scheduling function that the
    user called, and ``when`` its time argument. Both are only for the error message.
    """
    target = callback.func if isinstance(callback, partial) else callback
    if getattr(target, "__name__", "") == "aio":  # ``handle.method.aio``, the awaitable form, is refused too.
        target = getattr(target, "__self__", None)
    if hasattr(type(target), "remote") and type(target).__module__.startswith(f"{PACKAGE}."):
        name = getattr(target, "name", "method")
        remote = f"handle.{name}.remote" if type(target).__name__.endswith("Method") else f"{name}.remote"
        raise TypeError(
            f"{function} cannot call {name} directly, since it runs elsewhere. Write "
            f"'{function}({when!r}, {remote}, ...)', with the call's arguments in place of the dots."
        )


@stored("call_later")
def call_later(seconds: Duration, callback: Callable[..., object], *args: Any) -> Timer:
    """Schedule a durable timer that runs a callback once, from inside a replicated method.

    The timer is part of the replicated state, so it survives failovers and restarts. It never fires early, and time in
    which the whole ensemble was stopped does not count. Deleting the object cancels it.

    The callback has no caller, so it cannot wait. If it raises an exception, its changes remain and the object stays
    usable. The traceback is logged and shown by ``concoord.inspect``, and ``concoord.status`` warns about the object.

    After ``concoord.upgrade``, a callback that is a method runs the new code, while a lambda keeps its old code. An
    upgrade is refused if the new class lacks the method of a pending timer, or if that method does not accept ``args``.

    Args:
        seconds: The delay, in seconds or as a ``timedelta``. A negative delay means now.
        callback: A function that is not async, usually a method of ``self``. To call another object later, pass
            ``other.method.remote``.
        *args: The arguments for the callback.

    Returns:
        The timer, which you can cancel.

    Raises:
        TypeError: If ``callback`` is async, or is a Ray task or a handle's method without ``.remote``.

    Examples:
        ```python
        @concoord.replicated
        class Alarm:
            def __init__(self, seconds):
                self.rung = asyncio.Event()
                concoord.call_later(seconds, self._ring)

            def _ring(self):
                self.rung.set()

            async def wait(self):
                return await self.rung.wait()

        print(Alarm.remote(0.01).wait())  # True
        ```
    """
    if inspect.iscoroutinefunction(callback) or not callable(callback):
        raise TypeError(f"call_later takes a function that is not async, such as self.expire; not {shown(callback)}")
    delay_s = seconds_in(seconds)
    refuse_if_remote(callback, "concoord.call_later", delay_s)
    if not delay_s <= MAX_DELAY_S:
        raise ValueError(f"call_later({seconds!r}, ...): give a number of seconds, at most {MAX_DELAY_S:.0e}")
    return Timer(max(0.0, float(delay_s)), callback, args)
