"""Find the attributes that a constructor always assigns, so that an upgrade can detect those missing in an old object.

This is a control-flow analysis of the bytecode, since a class may have no source in this process.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterator
from itertools import pairwise
from types import FunctionType
from typing import Any

from concoord_ray.runtime.class_members import find_definition, functions_in, nested_code
from concoord_ray.runtime.methods import can_suspend

_RETURNS = frozenset({"RETURN_VALUE", "RETURN_CONST"})
#: The instructions that never fall through to the next instruction.
_ENDS = _RETURNS | {"RAISE_VARARGS", "RERAISE", "JUMP_ABSOLUTE", "JUMP_FORWARD", "JUMP_BACKWARD"}


def constructed_attributes(cls: type) -> tuple[str, ...]:
    """Return the attributes that each new instance has, in the order of assignment.

    This includes assignments in a base's ``__init__``, and in methods and setters that the constructor always calls. It
    excludes attributes that any method deletes, since an instance may legitimately be without them.
    """
    functions = [
        function for base in cls.__mro__ for member in vars(base).values() for function in _method_functions(member)
    ]
    steps = (step for each in functions for code in nested_code(each.__code__) for step in dis.get_instructions(code))
    deleted = {step.argval for step in steps if step.opname == "DELETE_ATTR"}
    assigned = _assigned_by(cls, cls.__mro__, "__init__", set())
    return tuple(name for name in dict.fromkeys(assigned) if name not in deleted)


def _method_functions(member: Any) -> list[FunctionType]:
    """Return the function of an ordinary method, and those that it wraps, the innermost first."""
    return list(functions_in(member)) if type(member) is FunctionType else []


def _assigned_by(cls: type, bases: tuple[type, ...], method: str, seen: set[Any]) -> Iterator[str]:
    """Yield the attributes that a method, looked up in ``bases``, assigns on every path, following its calls.

    It recurses into property setters, methods of ``self`` and base constructors that the method always calls. ``seen``
    holds the methods that were already visited.
    """
    owner, member = find_definition(bases, method)
    if isinstance(member, property):
        member = member.fset
    if owner is None or not _method_functions(member) or member in seen:
        return
    seen.add(member)
    function = _method_functions(member)[0]  # The innermost function, below any decorators.
    code = function.__code__
    if not code.co_argcount or can_suspend(code) or inspect.isgeneratorfunction(function):
        return  # It has no ``self``, or calling it only creates a coroutine or generator.
    flow = _ControlFlow(function)
    for name, offsets in flow.by_name.items():  # Each operation on ``self``, with the instructions that perform it.
        if not flow.always_runs_one_of(offsets):
            continue
        kind, attribute = name
        is_property = isinstance(find_definition(cls.__mro__, attribute)[1], property)
        if kind == "assigns" and not is_property:
            yield attribute
        elif kind == ("assigns" if is_property else "calls"):  # It runs a property's setter, or a method.
            yield from _assigned_by(cls, cls.__mro__, attribute, seen)
        elif kind == "super":  # ``super().__init__``.
            yield from _assigned_by(cls, cls.__mro__[cls.__mro__.index(owner) + 1 :], "__init__", seen)
        elif kind == "base":  # ``Base.__init__``, where ``attribute`` is the name of the base.
            named = tuple(base for base in cls.__mro__ if base.__name__ == attribute)
            yield from _assigned_by(cls, named[0].__mro__ if named else (), "__init__", seen)


class _ControlFlow:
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
