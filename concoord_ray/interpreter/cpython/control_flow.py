"""Read in a method's bytecode what it does to ``self`` on every path that returns."""

from __future__ import annotations

import dis
from itertools import pairwise
from types import FunctionType

_RETURNS = frozenset({"RETURN_VALUE", "RETURN_CONST"})
#: The instructions that never fall through to the next instruction.
_ENDS = _RETURNS | {"RAISE_VARARGS", "RERAISE", "JUMP_ABSOLUTE", "JUMP_FORWARD", "JUMP_BACKWARD"}


class ControlFlow:
    """The control-flow graph of a method's bytecode, and an index of the instructions that concern ``self``."""

    def __init__(self, function: FunctionType) -> None:
        """Build a method's control-flow graph, in which ``_next`` maps each bytecode offset to its successors."""
        bytecode = dis.Bytecode(function)
        steps = list(bytecode)
        self._returns = {step.offset for step in steps if step.opname in _RETURNS}
        self._next: dict[int, list[int]] = {step.offset: [] for step in steps}
        for step, following in zip(steps, [*steps[1:], None], strict=True):
            if following is not None and step.opname not in _ENDS:
                self._next[step.offset].append(following.offset)
            if step.opcode in dis.hasjrel or step.opcode in dis.hasjabs:
                self._next[step.offset].append(step.argval)
            # Python 3.10 has a jump to each handler instead of this table.
            handlers = getattr(bytecode, "exception_entries", ())
            self._next[step.offset] += (entry.target for entry in handlers if entry.start <= step.offset < entry.end)

        #: For each operation on ``self``, such as ("assigns", "total"): the offsets of the instructions that do it.
        self.by_name: dict[tuple[str, str], set[int]] = {}
        steps = [step for step in steps if step.opname != "EXTENDED_ARG"]  # It would separate a load from its use.
        for before, step in pairwise(steps):
            if (meaning := _classify_instruction(before, step, function)) is not None:
                self.by_name.setdefault(meaning, set()).add(step.offset)

    def always_runs_one_of(self, offsets: set[int]) -> bool:
        """Return whether the method cannot return without passing one of these instructions."""
        todo = [0]
        reached = {0}
        for offset in todo:  # The loop appends to it.
            new = set(self._next[offset]) - reached - offsets
            reached |= new
            todo += new
        return reached.isdisjoint(self._returns)


def _classify_instruction(
    before: dis.Instruction, step: dis.Instruction, function: FunctionType
) -> tuple[str, str] | None:
    """Classify an instruction as ("assigns", attribute), ("calls", method), ("super", ""), ("base", class) or None.

    The first two are operations on ``self``, which the previous instruction, ``before``, must have loaded. The next two
    look up ``super().__init__`` and ``Base.__init__``.
    """
    code = function.__code__
    if step.opname.startswith(("LOAD_METHOD", "LOAD_ATTR", "LOAD_SUPER_ATTR")) and step.argval == "__init__":
        if before.opname in ("LOAD_GLOBAL", "LOAD_ATTR"):
            return "base", before.argval
        return ("super", "") if "super" in code.co_names else None
    # Python 3.13 can load two variables in one instruction. The second is on top of the stack.
    loaded = before.argval[-1] if type(before.argval) is tuple and before.argval else before.argval
    if not ("LOAD_FAST" in before.opname or before.opname == "LOAD_DEREF") or loaded != code.co_varnames[0]:
        return None
    if step.opname == "STORE_ATTR":
        return "assigns", step.argval
    # From Python 3.12 on, ``dis`` shows the look-up for a call as "NULL|self".
    is_called = step.opname == "LOAD_METHOD" or (step.opname == "LOAD_ATTR" and "NULL|self" in step.argrepr)
    return ("calls", step.argval) if is_called else None
