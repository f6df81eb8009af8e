"""Code objects and their frames: whether they can suspend, and what to compare or hash of them.

Hashes of these parts are stored, so the parts must stay the same within a version of Python.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Iterator
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any

#: The code flags of generators, and of all functions whose source is needed.
YIELDS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
RESUMABLE = inspect.CO_COROUTINE | YIELDS
#: The flag that a function has from Python 3.14 on if its first constant is a docstring.
_HAS_DOCSTRING = 1 << 26
_AWAITING = frozenset({dis.opmap["GET_AWAITABLE"], dis.opmap["GET_ANEXT"]})
#: The instruction with which ``await`` begins.
_GET_AWAITABLE = bytes([dis.opmap["GET_AWAITABLE"]])
#: From Python 3.11 on, a call instruction is followed by an inline cache of zeros, shorter than this.
_CACHE_BYTES = 32
#: Bytecode runs only in the version of Python that has compiled it.
PYTHON = sys.version_info[:2]


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a function's bytecode, and that of all functions, lambdas and classes that are defined inside it."""
    yield code
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from nested_code(constant)


def can_suspend(code: CodeType) -> bool:
    """Return whether bytecode has an ``await``, an ``async with`` or an ``async for``."""
    return not _AWAITING.isdisjoint(code.co_code[::2])  # An instruction is two bytes, and its opcode is the first.


def awaits_next(frame: FrameType) -> bool:
    """Return whether a frame awaits the result of the call that it is making."""
    start = frame.f_lasti + 2  # The bytecode after the call instruction, which has two bytes.
    following = frame.f_code.co_code[start : start + _CACHE_BYTES].lstrip(b"\0")  # Skip the call's inline cache.
    return following.startswith(_GET_AWAITABLE)


def returns_a_call(code: CodeType) -> bool:
    """Return whether a function has a statement such as ``return f()``."""
    steps = pairwise(step.opname for step in dis.get_instructions(code))
    return any(first.startswith("CALL") and second == "RETURN_VALUE" for first, second in steps)


def comparison_key(value: Any) -> Any:
    """Return a comparison key for bytecode or a constant that ignores where it was defined, such as line numbers."""
    kind = type(value)
    if kind is CodeType:
        steps: list[tuple[int, Any]] = []
        for step in dis.get_instructions(value):
            is_constant = step.opcode in dis.hasconst
            if step.opname == "STORE_NAME" and step.argval == "__firstlineno__":
                steps.pop()  # The previous instruction loads the line number of a nested class.
            steps.append((step.opcode, comparison_key(value.co_consts[step.arg]) if is_constant else step.argval))
        return steps, inspect.getargs(value), value.co_flags & RESUMABLE, getattr(value, "co_exceptiontable", b"")
    if kind in (tuple, frozenset):
        return kind(map(comparison_key, value))
    if kind is str:  # The qualified name of a nested class is a constant, and includes the enclosing functions.
        return value.rpartition(".<locals>.")[2]
    return hex(value) if kind is int else repr(value), kind  # ``==`` would equate 1 with 1.0, and 0.0 with -0.0.


def parts_for_version(code: CodeType, consts: tuple[Any, ...]) -> list[Any]:
    """Return the values to hash for a code object: everything except its file, line numbers and docstring.

    ``consts`` are the constants that it was compiled with.
    """
    steps = code.co_code
    if sys.version_info >= (
        3,
        14,
    ):  # A docstring shifts the numbers of the other constants, so these count in the order of use.
        used = list(dis.get_instructions(code))
        steps = repr([(step.opcode, 0 if step.opcode in dis.hasconst else step.arg) for step in used]).encode()
        consts = tuple(step.argval for step in used if step.opcode in dis.hasconst)
    elif consts and type(consts[0]) is str and not code.co_name.startswith("<"):  # A comprehension has no docstring.
        consts = (None, *consts[1:])  # A function without a docstring has None there.
    return [
        code.co_name,
        code.co_argcount,
        code.co_posonlyargcount,
        code.co_kwonlyargcount,
        code.co_flags & ~_HAS_DOCSTRING,
        steps,
        consts,
        code.co_names,
        code.co_varnames,
        code.co_freevars,
        code.co_cellvars,
        getattr(code, "co_exceptiontable", b""),
    ]


def parts_for_fingerprint(code: CodeType) -> list[Any]:
    """Return the values to hash for the code of an anonymous function in a call's arguments."""
    parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    return [code.co_code, code.co_consts, code.co_names, code.co_argcount, parameters]


def without_docstring(code: CodeType) -> CodeType:
    """Return the bytecode that a function's source would have without its docstring."""
    constants = code.co_consts
    of_none = next((index for index, constant in enumerate(constants) if constant is None), 0)
    loads = [(step.offset, step.arg or 0) for step in dis.get_instructions(code) if step.opcode in dis.hasconst]
    has_docstring = of_none and type(constants[0]) is str and all(index for _, index in loads)
    # An index above 255 takes two instructions.
    if not has_docstring or len(constants) > 256 or sys.version_info >= (3, 14):
        return code
    steps = bytearray(code.co_code)
    for offset, index in loads:
        steps[offset + 1] = 0 if index == of_none else index - (index > of_none)
    return code.replace(co_code=bytes(steps), co_consts=(None, *constants[1:of_none], *constants[of_none + 1 :]))


def instructions_in_hex(code: CodeType) -> str:
    """Return the exact instructions, which a docstring or another compiler may change."""
    return code.co_code.hex()
