"""Read in bytecode whether a function returns, awaits or drops the result of one of its calls.

Replicas recompile async functions into resumable form (``coroutines.compiler``). Generated names begin with ``$``.
"""

from __future__ import annotations

import dis
import functools
from collections.abc import Iterator
from enum import Enum, auto
from itertools import dropwhile
from types import CodeType

#: The instructions that have no relevant effect on the stack.
_NO_OPS = frozenset({"NOP", "NOT_TAKEN", "EXTENDED_ARG", "POP_BLOCK"})
_JUMPS = frozenset({"JUMP_FORWARD", "JUMP_ABSOLUTE", "JUMP_BACKWARD_NO_INTERRUPT"})
#: The instructions that test whether the top of the stack is true.
_TESTS = ("POP_JUMP", "JUMP_IF", "TO_BOOL", "UNARY_NOT")
#: The instructions that push no result.
_WITHOUT_RESULT = ("POP_", "STORE_", "DELETE_", "JUMP_")
#: Python 3.10 has these in place of SWAP. Each moves the top of the stack down to this depth.
_ROTATIONS = {"ROT_TWO": 1, "ROT_THREE": 2, "ROT_FOUR": 3}


class ResultUse(Enum):
    """The ways in which a function can use the result of a call."""

    RETURNED = auto()
    AWAITED = auto()
    #: The function ignores the result, or only tests it.
    DROPPED = auto()
    OTHER = auto()


@functools.lru_cache(maxsize=1024)
def use_of_result(code: CodeType, offset: int, casts: tuple[str, ...] = ()) -> ResultUse:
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


def _use_after(instructions: list[dis.Instruction], index: int) -> ResultUse:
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
        return ResultUse.DROPPED if loaded_at is None else _use_after(instructions, loaded_at)
    first = following[0].opname if following else ""
    is_compiled_await = (receiver, method) == ("$frame", "begin") and first.startswith(("PRECALL", "CALL"))
    if first == "GET_AWAITABLE" or is_compiled_await:
        return ResultUse.AWAITED
    if first.startswith(("POP_TOP", *_TESTS)):
        return ResultUse.DROPPED
    return ResultUse.RETURNED if _returns_top_of_stack(following) else ResultUse.OTHER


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
