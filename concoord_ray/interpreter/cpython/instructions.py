"""A function's loads, stores and calls, in a form that is the same for all supported versions of Python."""

from __future__ import annotations

import dis
import functools
import sys
from collections.abc import Iterator
from enum import Enum, auto
from itertools import pairwise
from types import CodeType
from typing import Any, NamedTuple


class Op(Enum):
    """The kinds of instructions that are told apart."""

    LOAD_GLOBAL = auto()
    #: A name in the body of a class.
    LOAD_NAME = auto()
    LOAD_LOCAL = auto()
    #: A variable that nested functions share.
    LOAD_CELL = auto()
    LOAD_CONSTANT = auto()
    LOAD_ATTRIBUTE = auto()
    #: An attribute that is about to be called.
    LOAD_METHOD = auto()
    #: An attribute of ``super()``. Before Python 3.12 that is a ``CALL`` and then a load of the attribute.
    LOAD_FROM_SUPER = auto()
    LOAD_OTHER = auto()
    #: A local variable or a cell.
    STORE_VARIABLE = auto()
    STORE_GLOBAL = auto()
    STORE_ATTRIBUTE = auto()
    IMPORT_MODULE = auto()
    IMPORT_FROM = auto()
    CALL = auto()
    #: The operator ``is`` or ``is not``.
    IS = auto()
    #: It duplicates a value on the stack, as ``x.y += 1`` does with ``x``.
    COPY = auto()
    OTHER = auto()


LOADS = frozenset(op for op in Op if op.name.startswith("LOAD_"))
ATTRIBUTE_LOADS = Op.LOAD_ATTRIBUTE, Op.LOAD_METHOD

_BY_NAME = {
    "LOAD_GLOBAL": Op.LOAD_GLOBAL,
    "LOAD_NAME": Op.LOAD_NAME,
    "LOAD_DEREF": Op.LOAD_CELL,
    "LOAD_CONST": Op.LOAD_CONSTANT,
    "LOAD_ATTR": Op.LOAD_ATTRIBUTE,
    "LOAD_METHOD": Op.LOAD_METHOD,
    "LOAD_SUPER_ATTR": Op.LOAD_FROM_SUPER,
    "STORE_FAST": Op.STORE_VARIABLE,
    "STORE_DEREF": Op.STORE_VARIABLE,
    "STORE_GLOBAL": Op.STORE_GLOBAL,
    "STORE_ATTR": Op.STORE_ATTRIBUTE,
    "IMPORT_NAME": Op.IMPORT_MODULE,
    "IMPORT_FROM": Op.IMPORT_FROM,
    "IS_OP": Op.IS,
    "COPY": Op.COPY,
    "DUP_TOP": Op.COPY,
}
#: For all other names. The first match counts.
_BY_PREFIX = {"LOAD_FAST": Op.LOAD_LOCAL, "LOAD": Op.LOAD_OTHER, "CALL": Op.CALL}


class Instruction(NamedTuple):
    """One instruction of bytecode."""

    op: Op
    argument: Any
    line: int
    offset: int


class Instructions:
    """The instructions of one code object, without those of the functions that are nested in it."""

    def __init__(self, code: CodeType) -> None:
        self._raw = list(dis.get_instructions(code))
        self.steps = list(_simplified(code, self._raw))

    def find_call(self, step: Instruction, following: Instruction) -> int | None:
        """Return the offset of the instruction that calls what ``step`` has loaded, or None if nothing does."""
        if following.op in ATTRIBUTE_LOADS:  # The name continues, as in ``Path.home``.
            return None
        if following.offset == step.offset:  # Python joins two loads only if the first value is not called.
            return None
        return _offset_of_call(self._raw, step.offset)

    def drops_result(self, call_offset: int) -> bool:
        """Return whether the call at this offset is a statement by itself."""
        return next(later for later in self._raw if later.offset > call_offset).opname == "POP_TOP"


def called_names(code: CodeType) -> Iterator[str]:
    """Yield the last part of each name that some bytecode calls, such as "save" for ``np.save(...)``."""
    instructions = Instructions(code)
    for step, following in pairwise(instructions.steps):
        is_name = step.op in (Op.LOAD_GLOBAL, Op.LOAD_LOCAL, Op.LOAD_CELL, *ATTRIBUTE_LOADS)
        if is_name and instructions.find_call(step, following) is not None:
            yield step.argument


def _simplified(code: CodeType, instructions: list[dis.Instruction]) -> Iterator[Instruction]:
    lines = dict(dis.findlinestarts(code))
    line = code.co_firstlineno
    for instruction in instructions:
        line = lines.get(instruction.offset) or line
        opname = instruction.opname.replace("_BORROW", "")  # Python 3.14's variant of LOAD_FAST.
        if "FAST" in opname and isinstance(instruction.argval, tuple):  # Two in one, such as STORE_FAST_LOAD_FAST.
            for half, name in zip(opname.split("FAST")[:2], instruction.argval, strict=True):
                yield Instruction(_op_of(f"{half.lstrip('_')}FAST"), name, line, instruction.offset)
        elif opname == "LOAD_ATTR" and "NULL|self" in instruction.argrepr:  # How Python 3.12 and later load a method.
            yield Instruction(Op.LOAD_METHOD, instruction.argval, line, instruction.offset)
        elif opname not in ("EXTENDED_ARG", "PRECALL", "PUSH_NULL"):
            yield Instruction(_op_of(opname), instruction.argval, line, instruction.offset)


@functools.cache
def _op_of(opname: str) -> Op:
    return _BY_NAME.get(opname) or next((op for start, op in _BY_PREFIX.items() if opname.startswith(start)), Op.OTHER)


def _offset_of_call(instructions: list[dis.Instruction], loaded_at: int) -> int | None:
    """Return the offset of the instruction that calls the value loaded at ``loaded_at``, or None if it is not called.

    This counts the values above it on the stack, until an instruction pops it as the callee, or as something else.
    """
    n_above = 0
    next_offset = loaded_at + 1
    for instruction in instructions:
        op = instruction.opname
        if instruction.offset < next_offset or op == "PRECALL":
            continue
        # Every jump is taken, so that only one branch of a conditional expression counts.
        is_jump = instruction.opcode in dis.hasjrel or instruction.opcode in dis.hasjabs
        if is_jump:
            next_offset = instruction.argval
        if op == "CALL":  # Python 3.11 splits a call's stack effect with PRECALL, so compute all of it here.
            n_above -= instruction.argval + 1
        else:
            n_above += dis.stack_effect(instruction.opcode, instruction.arg, jump=is_jump)
        # This call has consumed the value. The value was the callee, unless the call popped further, as for an
        # argument.
        if op.startswith("CALL") and "INTRINSIC" not in op and n_above <= 0:
            # A call also pops a stack slot for ``self``, except for a plain function call in Python 3.10.
            has_self = sys.version_info >= (3, 11) or op == "CALL_METHOD"
            return instruction.offset if n_above >= (-1 if has_self else 0) else None
        if n_above < 0:  # Something other than a call has consumed the value.
            break
    return None
