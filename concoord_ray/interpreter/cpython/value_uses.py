"""Read in CPython's bytecode what some code does with a value: whether it changes the value, or reads it to its end.

A value is followed from the instruction that pushes it, along one path through the code. A *depth* is the number of
values above it on the stack, so the value is consumed when the depth falls to zero or below. Positions in the code are
indexes into ``_Bytecode.steps``. ``test_value_uses.py`` has the statements to try on a new Python.
"""

from __future__ import annotations

import dis
import functools
import inspect
import sys
from bisect import bisect_right
from collections.abc import Iterator
from types import CodeType
from typing import NamedTuple

#: The steps of a ``Mutation.path`` that take an item; the second creates a missing one. Any other step is an attribute.
ITEM = "[]"
CREATED_ITEM = "setdefault"
#: The origin of a value that ``await`` has produced.
AWAITED = "await"

#: The methods that remove an item from a container and return it.
_TAKING = frozenset({"get_nowait", "pop", "popitem", "popleft"})
_CHANGING = _TAKING | {
    *("add", "append", "appendleft", "clear", "difference_update", "discard", "extend", "extendleft", "insert"),
    *("intersection_update", "move_to_end", "remove", "reverse", "rotate", "setdefault", "sort", "subtract"),
    *("symmetric_difference_update", "update"),
}
#: The functions that read an iterator to its end, and those that read it as far as their own result is read.
_EXHAUSTING = frozenset(
    {"Counter", "deque", "dict", "extend", "frozenset", "join", "list", "max", "min", "set", "sorted", "sum", "tuple"}
    | {"update", "writelines"}
)
_WRAPPING = frozenset({"chain", "enumerate", "filter", "iter", "map"})

_SKIPPED = frozenset({"EXTENDED_ARG", "KW_NAMES", "NOP", "NOT_TAKEN", "PRECALL", "RESUME"})
_CALLS = frozenset({"CALL", "CALL_FUNCTION", "CALL_FUNCTION_EX", "CALL_FUNCTION_KW", "CALL_KW", "CALL_METHOD"})
_ALWAYS_JUMPING = frozenset({"JUMP_ABSOLUTE", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT", "JUMP_FORWARD"})
_JUMPS = frozenset((*dis.hasjrel, *dis.hasjabs))
_LEAVING = frozenset({"RAISE_VARARGS", "RERAISE", "RETURN_CONST", "RETURN_VALUE"})
_UNPACKING = frozenset({"CALL_FUNCTION_EX", "LIST_EXTEND", "SET_UPDATE", "UNPACK_EX", "UNPACK_SEQUENCE"})
_ATTRIBUTE_LOADS = frozenset({"LOAD_ATTR", "LOAD_METHOD"})
_NAME_LOADS = _ATTRIBUTE_LOADS | {"LOAD_GLOBAL", "LOAD_NAME"}
#: The beginnings of the names of the instructions that take nothing from the stack.
_PUSHING = (
    "LOAD_COMMON",
    "LOAD_CONST",
    "LOAD_DEREF",
    "LOAD_FAST",
    "LOAD_GLOBAL",
    "LOAD_NAME",
    "LOAD_SMALL",
    "PUSH_NULL",
)
#: How many values Python 3.10's instructions rearrange or copy. ``SWAP`` and ``COPY`` have that as their argument.
_REACH = {"DUP_TOP": 1, "DUP_TOP_TWO": 2, "ROT_TWO": 2, "ROT_THREE": 3, "ROT_FOUR": 4}
#: These versions push a call's NULL below its function. Later ones push it above, and 3.10 has none.
_NULL_IS_BELOW = (3, 11) <= sys.version_info < (3, 13)
#: The search for a call's function goes back over at most this many instructions.
_MAX_CALL_LENGTH = 200


class Mutation(NamedTuple):
    """A change in place that a statement makes to a value or to a part of it."""

    #: The way from the value to the part.
    path: tuple[str, ...]
    #: The part's method that is called, such as "append", "__setitem__" or "__setattr__".
    method: str
    #: The position of the instruction that makes the change.
    end: int
    #: The attribute that is assigned or deleted.
    attribute: str = ""
    #: Whether the assignment is augmented, as with ``+=``.
    is_augmented: bool = False


def dropped_change(code: CodeType, offset: int) -> tuple[str, Mutation] | None:
    """Return how a statement changes the value that the instruction at ``offset`` produces, if it then drops it.

    The first item is the value's origin: the name of the function or attribute, "__getitem__", or ``AWAITED``.
    """
    read = _read(code)
    position = read.position_of(offset)
    step = read.steps[position]
    origin = read.origin_of(position)
    if step.opname == "SEND":  # The result of an ``await`` appears at the target of this jump.
        position = read.position_of(step.argval)
        position -= read.steps[position].opname != "END_SEND"
    change = read.change_after(position) if origin else None
    if change is None or (change.method in (*_TAKING, "setdefault") and read.is_used(change.end)):
        return None  # ``last = rows[key].pop()`` may mean only to read.
    return origin, change


def dropped_changes_of_attributes(code: CodeType, prefix: str) -> Iterator[tuple[str, Mutation]]:
    """Yield the ``dropped_change`` of each read of an attribute whose name begins with ``prefix``."""
    for step in _read(code).steps:
        is_wanted = step.opname == "LOAD_ATTR" and step.argval.startswith(prefix)
        if is_wanted and (found := dropped_change(code, step.offset)) is not None:
            yield found


def is_statement(code: CodeType, offset: int, function: str) -> bool:
    """Return whether the instruction at ``offset`` calls ``function`` as a statement, which ignores the result."""
    read = _read(code)
    position = read.position_of(offset)
    return not read.is_used(position) and read.origin_of(position) == function


def is_read_to_end(code: CodeType, offset: int, *, is_operator: bool) -> bool:
    """Return whether the iterator that the instruction at ``offset`` gets is certainly read to its end.

    ``is_operator`` says that the instruction has called ``__iter__`` implicitly, and so is itself the reader.
    """
    read = _read(code)
    return read.exhausts(read.position_of(offset) - is_operator)


def only_changes_argument(code: CodeType) -> bool:
    """Return whether a function may change its first argument in place, and never returns a new value."""
    read = _read(code)
    ends = {change.end for change in read.changes_of(set(code.co_varnames[: min(1, code.co_argcount)]))}
    for position, step in enumerate(read.steps):
        before = read.steps[position - 1]
        if step.opname == "RETURN_CONST" and step.argval is not None:
            return False
        is_none = position - 1 in ends or (before.opname == "LOAD_CONST" and before.argval is None)
        if step.opname == "RETURN_VALUE" and (step.is_jump_target or not is_none):
            return False
    return bool(ends)


@functools.lru_cache(maxsize=256)
def takes_items_from_self(code: CodeType) -> bool:
    """Return whether a method uses items that it removes from its object, as ``yield self.items.pop()`` does."""
    if not code.co_argcount:
        return False
    read = _read(code)
    names = {code.co_varnames[0]}
    for position, _ in read.loads_of(names.copy()):
        rest = enumerate(read.steps[position + 1 :], position + 1)
        end, step = next((at, step) for at, step in rest if step.opname != "LOAD_ATTR")
        if step.opname.startswith("STORE_FAST") and end > position + 1:  # ``items = self.items``.
            names.add(step.argval if type(step.argval) is str else step.argval[0])
        elif step.opname in _CALLS and read.origin_of(end) == "heappop" and read.is_used(end):
            return True
    return any(change.method in _TAKING and read.is_used(change.end) for change in read.changes_of(names))


class _Bytecode:
    """The instructions of a code object, without those that do nothing to the stack."""

    def __init__(self, code: CodeType) -> None:
        self._is_generator = bool(code.co_flags & inspect.CO_GENERATOR)
        self.steps: list[dis.Instruction] = []
        #: The offset of each step, or of the skipped instructions before it.
        self._starts: list[int] = []
        for step in dis.get_instructions(code):
            if len(self._starts) == len(self.steps):
                self._starts.append(step.offset)
            if step.opname not in _SKIPPED:
                self.steps.append(step)

    def position_of(self, offset: int) -> int:
        return bisect_right(self._starts, offset) - 1

    def is_used(self, position: int) -> bool:
        return self.steps[position + 1].opname != "POP_TOP"

    def origin_of(self, position: int) -> str:
        """Return the name of what an instruction calls or reads. Empty if the code does not show it."""
        step = self.steps[position]
        if step.opname in ("SEND", "YIELD_FROM"):
            return AWAITED
        if _is_subscript(step):
            return "__getitem__"
        if step.opname == "LOAD_ATTR" and not _pushes_two(step):
            return str(step.argval)
        if step.opname in _CALLS:
            for earlier in reversed(range(max(0, position - _MAX_CALL_LENGTH), position)):
                if self.steps[earlier].opname in _NAME_LOADS and self._call_of(earlier) == position:
                    return str(self.steps[earlier].argval)
        return ""

    def loads_of(self, names: set[str]) -> Iterator[tuple[int, int]]:
        """Yield the position of each load of these local variables, and the value's depth after it."""
        for position, step in enumerate(self.steps):
            if "LOAD_FAST" in step.opname or step.opname == "LOAD_DEREF":
                loaded = [step.argval] if type(step.argval) is str else step.argval[step.opname.startswith("STORE") :]
                yield from ((position, depth) for depth, name in enumerate(reversed(loaded)) if name in names)

    def changes_of(self, names: set[str]) -> Iterator[Mutation]:
        return filter(None, (self.change_after(*load) for load in self.loads_of(names)))

    def change_after(self, position: int, depth: int = 0, path: tuple[str, ...] = ()) -> Mutation | None:
        """Follow a value for as long as only its parts are taken, and return the change that this ends in, if any."""
        for at, after in self._walk(position, depth):
            step = self.steps[at]
            if depth == 0 and step.opname in _ATTRIBUTE_LOADS:
                return self._change_through_attribute(at, path)
            if depth == 1 and _is_subscript(step):
                return self.change_after(at, 0, (*path, ITEM))
            if (change := self._assignment(at, depth, path)) is not None:
                return change
            if _takes_value(step, depth, after):
                return None
            depth = after
        return None

    def _change_through_attribute(self, position: int, path: tuple[str, ...]) -> Mutation | None:
        name = self.steps[position].argval
        call = self._call_of(position)
        if call is None:
            return None if _pushes_two(self.steps[position]) else self.change_after(position, 0, (*path, name))
        if name == "get":
            return self.change_after(call, 0, (*path, ITEM))
        if name == "setdefault" and (change := self.change_after(call, 0, (*path, CREATED_ITEM))) is not None:
            return change
        return Mutation(path, name, call) if name in _CHANGING else None

    def _assignment(self, position: int, depth: int, path: tuple[str, ...]) -> Mutation | None:
        """Return the change if an instruction assigns or deletes an item or attribute of the value at ``depth``."""
        step, following = self.steps[position : position + 2]
        if (step.opname, depth) in (("STORE_SUBSCR", 1), ("STORE_SLICE", 2)):
            return Mutation(path, "__setitem__", position)
        if (step.opname, depth) == ("DELETE_SUBSCR", 1):
            return Mutation(path, "__delitem__", position)
        if step.opname in ("STORE_ATTR", "DELETE_ATTR") and depth == 0:
            return Mutation(path, "__setattr__", position, step.argval)
        # An augmented assignment copies its target. ``:=`` and a chain of comparisons copy too, but go on otherwise.
        if depth == 0 and _copies(step, 1) and following.opname == "LOAD_ATTR":
            return Mutation(path, "__setattr__", position, following.argval, is_augmented=True)
        if depth == 1 and _copies(step, 2) and (_copies(following, 2) or _is_subscript(following)):
            return Mutation(path, "__setitem__", position, is_augmented=True)
        return None

    def _call_of(self, position: int) -> int | None:
        """Return the position of the call of what an instruction has loaded. None if it is not called."""
        has_two = _pushes_two(self.steps[position])
        depth = int(has_two)
        depth_of_result = -1 if _NULL_IS_BELOW and not has_two else 0
        for at, after in self._walk(position, depth):
            if self.steps[at].opname in _CALLS and after == depth_of_result:
                return at
            if _takes_value(self.steps[at], depth, after):
                return None
            depth = after
        return None

    def exhausts(self, position: int) -> bool:
        """Return whether the iterable that an instruction has pushed is certainly read to its end."""
        while self.steps[position + 1].opname == "GET_ITER":
            position += 1
        if [step.opname for step in self.steps[position + 1 : position + 3]] == ["PUSH_NULL", "CALL_FUNCTION_EX"]:
            return True  # Python 3.14 pushes a NULL for missing keywords.
        reader = self.steps[position + 1]
        if reader.opname == "FOR_ITER":
            return not self._can_leave_loop(position + 1)
        if reader.opname in _UNPACKING or reader.opname == "LOAD_FAST_AND_CLEAR":  # The latter begins a comprehension.
            return True
        if reader.opname.startswith(("STORE_FAST", "STORE_NAME")):
            return self._is_exhausted_by_name(position + 1)
        depth = 0
        for at, after in self._walk(position, depth):
            if _takes_value(self.steps[at], depth, after):
                name = self.steps[at].opname in _CALLS and (self.origin_of(at) or self._comprehension_before(at))
                if name in _WRAPPING or name == "<genexpr>":
                    return self.exhausts(at)
                return name in _EXHAUSTING or name in ("<dictcomp>", "<listcomp>", "<setcomp>")
            depth = after
        return False

    def _is_exhausted_by_name(self, store: int) -> bool:
        """Return whether the code after an assignment, before any branch, reads the variable's iterable to its end."""
        name = _names_in(self.steps[store])[0]
        for position, step in enumerate(self.steps[store:], store):
            names = _names_in(step)[position == store :]
            if name in names:
                is_on_top = "LOAD" in step.opname and names.index(name) == len(names) - 1
                return is_on_top and self.exhausts(position)
            if step.opcode in _JUMPS or step.opname in _LEAVING or step.opname.startswith("YIELD"):
                break
        return False

    def _comprehension_before(self, call: int) -> str:
        """Return the name of the comprehension whose function an instruction calls; or empty."""
        for position in reversed(range(max(0, call - _MAX_CALL_LENGTH), call)):
            if type(code := self.steps[position].argval) is CodeType and code.co_name != "<lambda>":
                return code.co_name
        return ""

    def _can_leave_loop(self, head: int) -> bool:
        """Return whether the body of a ``for`` loop has a ``break``, ``return``, ``raise`` or ``yield``."""
        seen = {head}
        pending = [head + 1]
        while pending:
            position = pending.pop()
            step = self.steps[position]
            if position < head or step.opname in _LEAVING or (self._is_generator and step.opname == "YIELD_VALUE"):
                return True
            if position not in seen:
                seen.add(position)
                if step.opcode in _JUMPS:
                    pending.append(self.position_of(step.argval))
                if step.opname not in _ALWAYS_JUMPING:
                    pending.append(position + 1)
        return False

    def _walk(self, position: int, depth: int) -> Iterator[tuple[int, int]]:
        """Yield the positions after one, each with the depth after it. Inner loops and awaits are skipped."""
        position += 1
        while (step := self.steps[position]).opname not in _LEAVING:
            jumps = step.opname in _ALWAYS_JUMPING or step.opname in ("FOR_ITER", "SEND")
            target = self.position_of(step.argval) if jumps else position + 1
            if target <= position:
                return
            # Python 3.11 splits the effect of a call with its PRECALL.
            depth += -step.argval - 1 if step.opname == "CALL" else dis.stack_effect(step.opcode, step.arg, jump=jumps)
            yield position, depth
            position = target


_read = functools.lru_cache(maxsize=16)(_Bytecode)


def _takes_value(step: dis.Instruction, depth: int, after: int) -> bool:
    """Return whether an instruction consumes, moves or copies the value at ``depth``, which is ``after`` afterwards."""
    if step.opname in _ALWAYS_JUMPING:
        return False
    if depth == 0:
        return not (step.opname.startswith(_PUSHING) or (step.opname.startswith("BUILD_") and step.arg == 0))
    reach = step.argval if step.opname in ("COPY", "SWAP", "ROT_N") else _REACH.get(step.opname, 0)
    pushes_nothing = step.opname.startswith(("POP_", "JUMP_IF_"))
    return reach > depth or after < (0 if pushes_nothing else 1)


def _names_in(step: dis.Instruction) -> tuple[str, ...]:
    """Return the variables that an instruction loads, assigns or deletes, in that instruction's order."""
    if "_FAST" not in step.opname and not step.opname.endswith("_NAME"):
        return ()
    return (step.argval,) if type(step.argval) is str else step.argval


def _pushes_two(load: dis.Instruction) -> bool:
    """Return whether a load of a function also pushes its ``self``, or a NULL in place of that."""
    since = {"LOAD_GLOBAL": (3, 11), "LOAD_ATTR": (3, 12)}.get(load.opname)
    return load.opname == "LOAD_METHOD" or (
        since is not None and sys.version_info >= since and (load.arg or 0) % 2 == 1
    )


def _copies(step: dis.Instruction, count: int) -> bool:
    return (step.opname, step.arg) == ("COPY", count) or step.opname == ("DUP_TOP", "DUP_TOP_TWO")[count - 1]


def _is_subscript(step: dis.Instruction) -> bool:
    return step.opname == "BINARY_SUBSCR" or (step.opname, step.argrepr) == ("BINARY_OP", "[]")
