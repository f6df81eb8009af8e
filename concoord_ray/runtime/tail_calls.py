"""Enforce that a method calls a blocking operation of a primitive, such as a lock, only as a tail call.

A primitive cannot suspend the method that calls it. It parks the call in a wait queue and returns ``PARKED``. So in::

    self.lock.acquire()
    self.total += n
    self.lock.release()

the second line would run without the lock, and the third would release another caller's grant. Every function between
the state machine and the primitive must therefore return the operation's result.

Before an operation has any effect, this module checks that by analysing the bytecode after each call on the stack. All
replicas run the same Python version, so they agree. A decorator's wrapper may do anything before it returns the result,
and is exempt. As a backstop, a parked call cannot perform further operations on a primitive.
"""

from __future__ import annotations

import sys
import typing
from collections.abc import Iterator
from types import FrameType

from concoord_ray.interpreter.cpython.result_uses import ResultUse, use_of_result
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.context import CallContext

WHAT_TO_WRITE = (
    "A method cannot pause at a primitive in its own attributes. Only its caller can wait there, if the method ends by "
    "returning the operation, as in 'return self.lock.acquire()'. Methods run one at a time, so attributes need no "
    "lock. To make one object's async methods wait for each other, use an asyncio.Lock, Semaphore or Queue. To share a "
    "limit with others, give the object a handle, as of concoord.Semaphore.remote(4), and write 'async with limit:'. "
    "To try without waiting, write acquire(blocking=False)."
)


def check_is_tail_call(call: CallContext, primitive: object) -> None:
    """Raise TypeError unless every user function on the stack returns the result of the primitive's operation."""
    if not call.stage:  # No user code has started.
        return
    for depth, frame in enumerate(_user_frames()):
        code = frame.f_code
        use = use_of_result(code, frame.f_lasti)
        if use is ResultUse.OTHER:  # Neither returned, awaited nor dropped. Look again, seeing through ``typing.cast``.
            use = use_of_result(code, frame.f_lasti, _names_of_cast(frame))
        # The function that calls the primitive directly (depth 0) is never exempt.
        is_exempt_wrapper = depth > 0 and use is ResultUse.OTHER and _may_be_wrapper(frame)
        if use is not ResultUse.RETURNED and not is_exempt_wrapper:
            raise TypeError(
                f"In line {frame.f_lineno}, {code.co_name} would go on past an operation of a "
                f"{type(primitive).__name__} that may have to wait, so the operation was not done. {WHAT_TO_WRITE}"
            )


def check_may_acquire(call: CallContext, primitive: object, timeout_s: float | None) -> None:
    """Check an acquire even if it need not wait this time, so that a faulty method fails without contention too."""
    if call.stage and timeout_s != 0:
        call.effects.check_writable()  # In a read, raise the more specific error first.
        check_is_tail_call(call, primitive)
        check_has_caller(call)


def check_has_caller(call: CallContext) -> None:
    """Raise RuntimeError if the running code has no caller that could wait."""
    if not call.session:
        raise RuntimeError(
            f"This code has no caller, so it cannot wait in a primitive: it is a timer's callback, a background task, "
            f"or an async method that has been suspended. {WHAT_TO_WRITE}"
        )


def check_may_change(call: CallContext, primitive: object, caller: FrameType) -> None:
    """Raise TypeError if the call is already parked, or if the frame ``caller`` awaits the primitive's operation."""
    name = type(primitive).__name__
    if call.is_parked:
        raise TypeError(f"This call is already waiting, so it can do nothing more to a {name}. {WHAT_TO_WRITE}")
    if not _is_internal(caller) and use_of_result(caller.f_code, caller.f_lasti) is ResultUse.AWAITED:
        raise TypeError(f"The operations of a {name} cannot be awaited, so this one was not done. {WHAT_TO_WRITE}")


def _user_frames() -> Iterator[FrameType]:
    """Yield the executing call's stack frames, innermost first, omitting the frames of this package."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code is not CallContext.run.__code__:
        if not _is_internal(frame):
            yield frame
        frame = frame.f_back


def _is_internal(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith(f"{PACKAGE}.")


def _may_be_wrapper(frame: FrameType) -> bool:
    """Guess whether a frame is a decorator's wrapper: a ``__call__``, or a non-method with a closure or a callable."""
    code, variables = frame.f_code, frame.f_locals
    if code.co_name == "__call__":
        return True
    is_method = "self" in variables and hasattr(type(variables["self"]), code.co_name)
    return not is_method and (bool(code.co_freevars) or any(map(callable, variables.values())))


def _names_of_cast(frame: FrameType) -> tuple[str, ...]:
    """Return the names by which a frame may call ``typing.cast``, such as "cast" and "typing.cast"."""
    used = {name: frame.f_globals.get(name) for name in frame.f_code.co_names}
    modules = [f"{name}.cast" for name, value in used.items() if value is typing]
    return (*modules, *(name for name, value in used.items() if value is typing.cast))
