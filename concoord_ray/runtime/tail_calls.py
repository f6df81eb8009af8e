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

Replicas recompile async functions into resumable form (``coroutines.compiler``). Generated names begin with ``$``.
"""

from __future__ import annotations

import dis
import functools
import sys
import typing
from collections.abc import Iterator
from enum import Enum, auto
from itertools import dropwhile
from types import CodeType, FrameType

from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.context import CallContext

WHAT_TO_WRITE = (
    "A method cannot pause at a primitive in its own attributes. Only its caller can wait there, if the method ends by "
    "returning the operation, as in 'return self.lock.acquire()'. Methods run one at a time, so attributes need no "
    "lock. To make one object's async methods wait for each other, use an asyncio.Lock, Semaphore or Queue. To share a "
    "limit with others, give the object a handle, as of concoord.Semaphore.remote(4), and write 'async with limit:'. "
    "To try without waiting, write acquire(blocking=False)."
)

#: The instructions that have no relevant effect on the stack.
_NO_OPS = frozenset({"NOP", "NOT_TAKEN", "EXTENDED_ARG", "POP_BLOCK"})
_JUMPS = frozenset({"JUMP_FORWARD", "JUMP_ABSOLUTE", "JUMP_BACKWARD_NO_INTERRUPT"})
#: The instructions that test whether the top of the stack is true.
_TESTS = ("POP_JUMP", "JUMP_IF", "TO_BOOL", "UNARY_NOT")
#: The instructions that push no result.
_WITHOUT_RESULT = ("POP_", "STORE_", "DELETE_", "JUMP_")
#: Python 3.10 has these in place of SWAP. Each moves the top of the stack down to this depth.
_ROTATIONS = {"ROT_TWO": 1, "ROT_THREE": 2, "ROT_FOUR": 3}


class _Use(Enum):
    """The ways in which a function can use the result of a call."""

    RETURNED = auto()
    AWAITED = auto()
    #: The function ignores the result, or only tests it.
    DROPPED = auto()
    OTHER = auto()


def check_is_tail_call(call: CallContext, primitive: object) -> None:
    """Raise TypeError unless every user function on the stack returns the result of the primitive's operation."""
    if not call.stage:  # No user code has started.
        return
    for depth, frame in enumerate(_user_frames()):
        code = frame.f_code
        use = _use_of_result(code, frame.f_lasti)
        if use is _Use.OTHER:  # Neither returned, awaited nor dropped. Look again, seeing through ``typing.cast``.
            use = _use_of_result(code, frame.f_lasti, _names_of_cast(frame))
        # The function that calls the primitive directly (depth 0) is never exempt.
        is_exempt_wrapper = depth > 0 and use is _Use.OTHER and _may_be_wrapper(frame)
        if use is not _Use.RETURNED and not is_exempt_wrapper:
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
    if not _is_internal(caller) and _use_of_result(caller.f_code, caller.f_lasti) is _Use.AWAITED:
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


@functools.lru_cache(maxsize=1024)
def _use_of_result(code: CodeType, offset: int, casts: tuple[str, ...] = ()) -> _Use:
    """Return what some bytecode does with the result of the call that it makes at ``offset``."""
    instructions = list(dis.get_instructions(code))
    if casts:
        _blank_casts(instructions, casts)
    # The offset may point at an inline cache entry after the instruction. Python 3.11 also makes some calls in PRECALL.
    index = max(index for index, step in enumerate(instructions) if step.offset <= offset)
    if instructions[index].opname == "PRECALL":
        index += 1
    return _use_after(instructions, index)


def _blank_casts(instructions: list[dis.Instruction], casts: tuple[str, ...]) -> None:
    """Reduce each ``cast(kind, value)`` to ``value`` with NOPs, so that a cast does not hide a tail call.

    ``casts`` lists the names by which the code may refer to ``typing.cast``.
    """
    for index, call in enumerate(instructions):
        if call.opname not in ("CALL", "CALL_FUNCTION", "CALL_METHOD") or call.arg != 2:
            continue
        value_end = index - 1 if instructions[index - 1].opname == "PRECALL" else index  # Python 3.11 has a PRECALL.
        value_start = _start_of_expression(instructions, value_end)
        start = _start_of_expression(instructions, index + 1)  # From here: the callee, ``kind``, ``value``, the call.
        callee = instructions[start : _start_of_expression(instructions, value_start)]
        if ".".join(str(step.argval) for step in callee if step.opname.startswith("LOAD")) in casts:
            for position in (*range(start, value_start), *range(value_end, index + 1)):
                instructions[position] = instructions[position]._replace(opname="NOP")


def _use_after(instructions: list[dis.Instruction], index: int) -> _Use:
    """Classify how the result of the call at ``index`` is used: returned, awaited, dropped, or otherwise.

    A result that is discarded, or consumed by a truth test (``_TESTS``), is ``DROPPED``: it cannot reach the caller.
    With ``OTHER`` it still may, so only ``OTHER`` is tolerated in a decorator's wrapper.
    """
    following = list(_path_after(instructions, index))
    # ``coroutines.compiler`` rewrites an await to ``$frame.begin(call)``. It wraps a call that may return a generator,
    # which has to become picklable, as in ``$support.resumable([call])``.
    receiver, method = _names_before_call(instructions, index)
    if receiver == "$support" and following[0].opname == "BUILD_LIST":  # Skip the generated call around the result.
        following = list(dropwhile(lambda step: not step.opname.startswith("CALL"), following))[1:]
    # The compiler stores the result of an await in ``$saved[key]``, so follow the value to where it is loaded again.
    if len(following) > 2 and (following[0].argval, following[2].opname) == ("$saved", "STORE_SUBSCR"):
        loaded_at = _find_load_of_saved(instructions, index, key=following[1].argval)
        return _Use.DROPPED if loaded_at is None else _use_after(instructions, loaded_at)
    first = following[0].opname if following else ""
    is_compiled_await = (receiver, method) == ("$frame", "begin") and first.startswith(("PRECALL", "CALL"))
    if first == "GET_AWAITABLE" or is_compiled_await:
        return _Use.AWAITED
    if first.startswith(("POP_TOP", *_TESTS)):
        return _Use.DROPPED
    return _Use.RETURNED if _returns_top_of_stack(following) else _Use.OTHER


def _path_after(instructions: list[dis.Instruction], index: int) -> Iterator[dis.Instruction]:
    """Yield the instructions that run after the one at ``index``, if no conditional jump is taken."""
    index_at = {step.offset: index for index, step in enumerate(instructions)}
    index += 1
    for _ in instructions:  # The bound guards against a cycle of jumps.
        if index == len(instructions):
            return
        step = instructions[index]
        index = index_at[step.argval] if step.opname in _JUMPS else index + 1
        if step.opname not in _JUMPS and step.opname not in _NO_OPS:
            yield step


def _find_load_of_saved(instructions: list[dis.Instruction], after: int, key: object) -> int | None:
    """Return the index of the next instruction that loads ``$saved[key]``; None if there is none."""
    for index in range(after + 2, len(instructions)):
        table, item, step = instructions[index - 2 : index + 1]
        if (table.argval, item.argval) == ("$saved", key) and step.opname.startswith("BINARY"):
            return index
    return None


def _names_before_call(instructions: list[dis.Instruction], index: int) -> tuple[object, object]:
    """Return the two names that are loaded just before the expression of the call at ``index``, as in ``a.b(call)``."""
    steps = [
        step for step in instructions[: _start_of_expression(instructions, index + 1)] if step.opname not in _NO_OPS
    ]
    return (steps[-2].argval, steps[-1].argval) if len(steps) >= 2 else (None, None)


def _start_of_expression(instructions: list[dis.Instruction], end: int) -> int:
    """Return the index at which the expression begins that ends just before ``end``."""
    n_pushed = 0
    while n_pushed < 1 and end:  # An expression is the shortest suffix whose net stack effect is one value.
        end -= 1
        if (step := instructions[end]).opname not in _NO_OPS:
            n_pushed += dis.stack_effect(step.opcode, step.arg, jump=False)
    return end


def _returns_top_of_stack(path: list[dis.Instruction]) -> bool:
    """Return whether these instructions return the value that is on top of the stack before them.

    A ``return`` inside a ``with`` or ``try`` leaves its value on the stack while the cleanup runs. So this simulates
    the stack, and tracks in ``n_above`` how many values lie above the value of interest.
    """
    n_above = 0
    for step in _without_round_trip(path):
        op = step.opname
        if op == "RETURN_VALUE":
            return n_above == 0
        if op == "SWAP":  # It exchanges the top of the stack with the value that is ``argval - 1`` below.
            n_above = {0: step.argval - 1, step.argval - 1: 0}.get(n_above, n_above)
        elif op in _ROTATIONS:  # Python 3.10 instead moves the top down to this depth, which lifts the values between.
            n_above = _ROTATIONS[op] if n_above == 0 else n_above - (n_above <= _ROTATIONS[op])
        else:
            n_above += dis.stack_effect(step.opcode, step.arg, jump=False)
            n_results = 0 if op.startswith(_WITHOUT_RESULT) else 1
            if n_above < n_results or op == "RETURN_CONST":  # The instruction has consumed the value.
                return False
    return False


def _without_round_trip(path: list[dis.Instruction]) -> list[dis.Instruction]:
    """Strip a leading store and reload of one variable, so that ``ok = ...; return ok`` counts as a tail call."""
    if path and path[0].opname == "STORE_FAST_LOAD_FAST":  # Python 3.13 joins the two if they are in one line.
        stored, loaded = path[0].argval
        return path[1:] if stored == loaded else path
    if not path or path[0].opname not in ("STORE_FAST", "STORE_DEREF"):
        return path
    # A recompiled async function has ``if not $at:`` before each statement, to find where to resume. Skip that test.
    remainder = list(dropwhile(lambda step: step.argval == "$at" or step.opname.startswith(_TESTS), path[1:]))
    is_loaded = (
        bool(remainder)
        and remainder[0].opname.startswith(("LOAD_FAST", "LOAD_DEREF"))
        and remainder[0].argval == path[0].argval
    )
    return remainder[1:] if is_loaded else path
