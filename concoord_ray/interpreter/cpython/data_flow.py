"""Read from CPython's bytecode what a function does to which values, as in "calls ``self.items.append``".

This is an abstract interpreter that runs nothing. A ``Value`` is the expression that produced it, followed through the
stack and the local variables: after ``rows = self.rows``, ``rows[0]`` is ``self.rows[]``. Where branches join with
different expressions, the value is unknown. A loop is read once. An unfamiliar instruction has only its net effect on
the stack, and yields an unknown value.
"""

from __future__ import annotations

import dis
import functools
import inspect
import sys
from enum import Enum, auto
from itertools import permutations
from types import CodeType
from typing import Any, NamedTuple

#: The steps of a ``Value`` other than attribute names: an item, also in a loop; and a call without or with arguments.
ITEM = "[]"
BARE_CALL = "()"
CALL = "(...)"
CALLS = BARE_CALL, CALL

#: These instructions never continue with the next one.
_ENDS = ("RETURN_VALUE", "RETURN_CONST", "RAISE", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_ABSOLUTE")
_JUMPS = ("JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_ABSOLUTE")
_PADDING = ("NOP", "NOT_TAKEN", "EXTENDED_ARG")
#: These leave no result on the stack.
_WITHOUT_RESULT = (
    *("POP_", "JUMP", "STORE_", "DELETE_", "END_FOR", "SETUP_FINALLY", "NOP", "NOT_TAKEN", "RESUME", "EXTENDED_ARG"),
    *("GET_ITER", "TO_BOOL"),  # The result stands for the operand.
)
#: These add to the container that a display or a comprehension is building.
_FILLING = ("LIST_APPEND", "LIST_EXTEND", "SET_ADD", "SET_UPDATE", "MAP_ADD", "DICT_UPDATE", "DICT_MERGE")
_DISPLAYS = ("BUILD_LIST", "BUILD_SET", "BUILD_MAP", "BUILD_CONST_KEY_MAP", "BUILD_TUPLE")
_COMPREHENSIONS = ("<listcomp>", "<setcomp>", "<dictcomp>", "<genexpr>")
#: Python 3.10's instructions that move the top of the stack down, with the depth.
_ROTATIONS = {"ROT_TWO": 2, "ROT_THREE": 3, "ROT_FOUR": 4}


class Root(Enum):
    """Where an expression begins."""

    ARGUMENT = auto()
    GLOBAL = auto()
    CLOSURE = auto()
    CONSTANT = auto()
    #: A display such as ``[]``.
    EMPTY = auto()
    #: Any other display, or a comprehension.
    CONTAINER = auto()
    #: The result of an operator.
    COMPUTED = auto()
    UNKNOWN = auto()


class Value(NamedTuple):
    """An expression, such as ``self.rows[i].pop``."""

    root: Root
    #: The variable's name, the constant, or the operands of a ``COMPUTED`` value or of a tuple.
    origin: Any = None
    #: Attribute names, ``ITEM`` and ``CALLS``.
    steps: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        """The last step, or else the variable's name."""
        return self.steps[-1] if self.steps else self.origin if type(self.origin) is str else ""

    @property
    def operands(self) -> tuple[Value, ...]:
        """The values from which an operator or a tuple display has made the beginning of the expression."""
        return self.origin if self.root in (Root.COMPUTED, Root.CONTAINER) and type(self.origin) is tuple else ()

    @property
    def parent(self) -> Value:
        """The expression without its last step."""
        return self._replace(steps=self.steps[:-1])

    def then(self, step: str) -> Value:
        """Return the expression with another step."""
        return self._replace(steps=(*self.steps, step))


UNKNOWN = Value(Root.UNKNOWN)
_CONTAINER = Value(Root.CONTAINER)
COMPREHENSION = Value(Root.CONTAINER, ...)
#: The empty slot for ``self`` beside a callable on the stack.
_NULL = Value(Root.UNKNOWN, "NULL")


class Action(Enum):
    """The effect of an ``Operation`` on its target. An assignment's last argument is its value; a deletion has none."""

    #: The target is a global, or a variable of the closure.
    SET_VARIABLE = auto()
    #: The target ends with the attribute.
    SET_ATTRIBUTE = auto()
    #: The first argument is the key.
    SET_ITEM = auto()
    GET_ITEM = auto()
    #: An operator such as ``+=``. Its result counts as the target itself.
    IN_PLACE = auto()
    CALL = auto()
    #: A test of the target's truth, of whether it is None, or of whether it contains the argument.
    TEST = auto()
    RETURN = auto()


class Operation(NamedTuple):
    """One thing that a function does."""

    action: Action
    target: Value
    line: int
    arguments: tuple[Value, ...] = ()
    #: For a call: the names of the last arguments. None if it unpacks ``*args`` or ``**kwargs``.
    keywords: tuple[str, ...] | None = ()
    #: If it is in the body of an ``if`` that has no ``else``, no branches and no result: that body's offset. Else 0.
    detour: int = 0
    #: Whether it happens in every call that returns: no branch, loop or earlier ``return`` skips it.
    is_certain: bool = False


@functools.lru_cache(maxsize=4096)
def operations_of(code: CodeType) -> tuple[Operation, ...]:
    """Return the operations of a function, and of the functions and comprehensions that are nested in it."""
    n_parameters = code.co_argcount + code.co_kwonlyargcount
    n_parameters += bool(code.co_flags & inspect.CO_VARARGS) + bool(code.co_flags & inspect.CO_VARKEYWORDS)
    variables = {name: Value(Root.ARGUMENT, name) for name in code.co_varnames[:n_parameters]}
    variables |= {name: Value(Root.CLOSURE, name) for name in code.co_freevars}
    return tuple(_Interpreter(code, variables, frozenset(code.co_freevars)).run())


class _State(NamedTuple):
    stack: list[Value]
    variables: dict[str, Value]


def _join(first: Value, second: Value) -> Value:
    if first == second:
        return first
    are_displays = all(value.root in (Root.EMPTY, Root.CONTAINER) and not value.steps for value in (first, second))
    return _CONTAINER if are_displays else UNKNOWN


def _join_states(first: _State, second: _State) -> _State:
    # A stack lacks its bottom after an exception handler, so align the tops.
    stack = list(map(_join, reversed(first.stack), reversed(second.stack)))[::-1]
    both = {name: _join(value, second.variables.get(name, value)) for name, value in first.variables.items()}
    return _State(stack, second.variables | both)


def _find_detours(steps: list[dis.Instruction]) -> dict[int, int]:
    """Return ``Operation.detour`` by offset: the straight code that leads to where a condition would have jumped."""
    index_of = {step.offset: index for index, step in enumerate(steps)}

    def destination(index: int) -> int:
        """Skip jumps and padding. Every ``return None`` counts as the end of the code."""
        step = steps[index]
        for _ in steps:  # An empty loop may jump to itself.
            if step.opname in _PADDING:
                index += 1
            elif step.opname in _JUMPS:
                index = index_of[step.argval]
            else:
                break
            step = steps[index]
        is_returned = step.opname == "LOAD_CONST" and steps[index + 1].opname == "RETURN_VALUE"
        return len(steps) if (is_returned or step.opname == "RETURN_CONST") and step.argval is None else index

    detours: dict[int, int] = {}
    for index, step in enumerate(steps):
        if step.opname.startswith("POP_JUMP"):
            for start, other in permutations((destination(index + 1), destination(index_of[step.argval]))):
                end = start
                while end < len(steps) and destination(end) != other and not _may_leave(steps[end]):
                    end += 1
                if end < len(steps) and destination(end) == other:
                    detours |= {each.offset: steps[start].offset for each in steps[start:end]}
    return detours


def _may_leave(step: dis.Instruction) -> bool:
    return step.opcode in dis.hasjrel or step.opcode in dis.hasjabs or step.opname.startswith(_ENDS)


class _Interpreter:
    """Reads the instructions of one code object in order."""

    def __init__(self, code: CodeType, variables: dict[str, Value], closure: frozenset[str]) -> None:
        """``closure`` names the variables that outlive a call of the outermost function."""
        self._code = code
        self._closure = closure
        self._stack: list[Value] = []
        self._variables = variables
        #: The join of all values of each variable, for exception handlers and nested functions.
        self._any_time = dict(variables)
        self._line = code.co_firstlineno
        self._detour = 0
        self._is_certain = True
        #: The keywords of the next call, in Python 3.11 and 3.12.
        self._keywords: tuple[str, ...] = ()
        self._operations: list[Operation] = []

    def run(self) -> list[Operation]:
        """Return the operations."""
        lines = dict(dis.findlinestarts(self._code))
        jumps: dict[int, _State] = {}  # By offset, the state in which earlier instructions jump there.
        has_ended = False
        may_have_left = False
        steps = list(dis.get_instructions(self._code))
        detours = _find_detours(steps)
        for step in steps:
            self._detour = detours.get(step.offset, 0)
            self._line = lines.get(step.offset) or self._line
            jumped = jumps.pop(step.offset, None)
            may_have_left |= has_ended and jumped is None  # An exception handler begins.
            self._is_certain = not may_have_left and all(target < step.offset for target in jumps)
            if has_ended:
                self._stack, self._variables = jumped or _State([], dict(self._any_time))
            elif jumped is not None:
                self._stack, self._variables = _join_states(_State(self._stack, self._variables), jumped)
            if step.opcode in dis.hasjrel or step.opcode in dis.hasjabs:
                state = self._state_after_jump(step)
                jumps[step.argval] = _join_states(jumps.get(step.argval, state), state)
            self._execute(step)
            has_ended = step.opname.startswith(_ENDS)
            may_have_left |= step.opname.startswith("RETURN_") and has_ended
        for inner in self._code.co_consts:
            if type(inner) is CodeType:
                variables = {name: self._any_time.get(name, UNKNOWN) for name in inner.co_freevars}
                nested = _Interpreter(inner, variables, self._closure.intersection(inner.co_freevars)).run()
                nested = [operation for operation in nested if operation.action is not Action.RETURN]
                self._operations += (operation._replace(is_certain=False) for operation in nested)
        return self._operations

    def _state_after_jump(self, step: dis.Instruction) -> _State:
        if "_IF_" in step.opname:
            self._record(Action.TEST, self._peek())
        effect = dis.stack_effect(step.opcode, step.arg, jump=True)
        stack = self._stack[: max(0, len(self._stack) + effect)] + [UNKNOWN] * effect
        if step.opname == "FOR_ITER":  # A display below the iterator is that of a comprehension, and is now filled.
            stack = [COMPREHENSION if value == Value(Root.EMPTY) else value for value in stack]
        return _State(stack, dict(self._variables))

    def _execute(self, step: dis.Instruction) -> None:
        op = step.opname
        if op == "PRECALL":  # Python 3.11 splits a call's effect on the stack between this and ``CALL``.
            return
        effect = dis.stack_effect(step.opcode, step.arg, jump=False)
        if op.startswith("CALL") and "INTRINSIC" not in op:
            self._call(op, step.argval + 2 if op == "CALL" else 1 - effect)
        elif not (self._load(step, effect) or self._store(step) or self._operate(step, effect) or self._move(step)):
            self._pop(-effect)
            self._stack += [UNKNOWN] * effect
            if not op.startswith(_WITHOUT_RESULT):
                self._stack[-1:] = [UNKNOWN]

    def _call(self, op: str, n_popped: int) -> None:
        callee, *arguments = [value for value in self._pop(n_popped) if value != _NULL] or [UNKNOWN]
        keywords = arguments.pop().origin if op.endswith("_KW") else self._keywords
        self._keywords = ()
        is_unpacking = op.endswith("_EX")
        operation = Operation(
            Action.CALL, callee, self._line, tuple(arguments), keywords, self._detour, self._is_certain
        )
        self._operations.append(operation._replace(arguments=(), keywords=None) if is_unpacking else operation)
        is_comprehension = type(callee.origin) is CodeType and callee.origin.co_name in _COMPREHENSIONS
        self._stack.append(COMPREHENSION if is_comprehension else callee.then(CALL if arguments else BARE_CALL))

    # Each of the next four methods executes one family of instructions, and returns False for any other.

    def _load(self, step: dis.Instruction, effect: int) -> bool:
        op, name = step.opname, step.argval
        if "FAST" in op and not op.startswith("DELETE"):  # There may be two in one, such as STORE_FAST_LOAD_FAST.
            self._use_locals(op, name if type(name) is tuple else (name,))
        elif op == "LOAD_DEREF":
            self._stack.append(self._variables.get(name, UNKNOWN))
        elif op in ("LOAD_CONST", "LOAD_SMALL_INT"):
            self._stack.append(Value(Root.CONSTANT, name))
        elif op == "LOAD_GLOBAL":
            loaded = [Value(Root.GLOBAL, name), _NULL][:effect]
            self._stack += loaded if sys.version_info >= (3, 13) else loaded[::-1]
        elif op in ("LOAD_ATTR", "LOAD_METHOD"):
            self._stack += [self._pop(1)[0].then(name), _NULL][: effect + 1]
        elif op == "LOAD_SUPER_ATTR":
            self._stack += [self._pop(3)[0].then(BARE_CALL).then(name), _NULL][: effect + 3]
        elif op == "IMPORT_FROM":
            self._stack.append(UNKNOWN.then(name))
        elif op == "PUSH_NULL":
            self._stack.append(_NULL)
        elif op == "KW_NAMES":
            self._keywords = self._code.co_consts[step.arg or 0]
        else:
            return False
        return True

    def _store(self, step: dis.Instruction) -> bool:
        op, name = step.opname, step.argval
        n_values = int(op.startswith("STORE"))  # A deletion has no value.
        if op == "STORE_DEREF":
            if name in self._closure:
                self._record(Action.SET_VARIABLE, Value(Root.CLOSURE, name), self._peek())
            self._assign(name)
        elif op in ("STORE_GLOBAL", "DELETE_GLOBAL"):
            self._record(Action.SET_VARIABLE, Value(Root.GLOBAL, name), *self._pop(n_values))
        elif op in ("STORE_ATTR", "DELETE_ATTR"):
            *values, owner = self._pop(1 + n_values)
            self._record(Action.SET_ATTRIBUTE, owner.then(name), *values)
        elif op in ("STORE_SUBSCR", "DELETE_SUBSCR"):
            *values, container, key = self._pop(2 + n_values)
            self._record(Action.SET_ITEM, container, key, *values)
        elif op == "STORE_SLICE":
            value, container, _, _ = self._pop(4)
            self._record(Action.SET_ITEM, container, UNKNOWN, value)
        elif op == "RETURN_VALUE":
            self._record(Action.RETURN, *self._pop(1))
        else:
            return False
        return True

    def _operate(self, step: dis.Instruction, effect: int) -> bool:
        op = step.opname
        if op.startswith(("BINARY_", "INPLACE_")):
            self._stack.append(self._binary(step, *self._pop(1 - effect)))
        elif op in ("IS_OP", "CONTAINS_OP"):
            left, right = self._pop(2)
            self._record(Action.TEST, *((left,) if op == "IS_OP" else (right, left)))
            self._stack.append(UNKNOWN)
        elif op == "BUILD_TUPLE" and step.arg:
            self._stack.append(Value(Root.CONTAINER, tuple(self._pop(step.arg))))
        elif op in _DISPLAYS:
            self._stack.append(_CONTAINER if self._pop(1 - effect) else Value(Root.EMPTY))
        elif op in _FILLING:
            self._pop(-effect)
            if step.argval <= len(self._stack):
                self._stack[-step.argval] = _CONTAINER
        elif op == "BUILD_SLICE":
            self._pop(1 - effect)
            self._stack.append(Value(Root.CONSTANT, slice(None)))
        elif op == "FOR_ITER":
            self._stack.append(self._peek().then(ITEM))
        elif op == "UNPACK_SEQUENCE":
            self._stack += [self._pop(1)[0].then(ITEM)] * step.argval
        elif op in ("MAKE_FUNCTION", "SET_FUNCTION_ATTRIBUTE"):  # The code stands for its function.
            codes = (value for value in self._pop(1 - effect) if type(value.origin) is CodeType)
            self._stack.append(next(codes, UNKNOWN))
        else:
            return False
        return True

    def _binary(self, step: dis.Instruction, left: Value, *others: Value) -> Value:
        is_subscript = step.opname == "BINARY_SUBSCR" or step.argrepr == "[]"
        if is_subscript and type(others[0].origin) is not slice:
            self._record(Action.GET_ITEM, left, *others)
            return left.then(ITEM)
        if step.opname.startswith("INPLACE_") or step.argrepr.endswith("="):
            self._record(Action.IN_PLACE, left, *others)
            return left
        return Value(Root.COMPUTED, (left, *others))

    def _move(self, step: dis.Instruction) -> bool:
        op = step.opname
        if op in ("COPY", "DUP_TOP"):
            values = self._pop(step.arg or 1)
            self._stack += [*values, values[0]]
        elif op == "DUP_TOP_TWO":
            self._stack += self._pop(2) * 2
        elif op == "SWAP":
            first, *between, last = self._pop(step.argval)
            self._stack += [last, *between, first]
        elif op.startswith("ROT_"):
            *others, top = self._pop(_ROTATIONS.get(op, step.argval))
            self._stack += [top, *others]
        else:
            return False
        return True

    def _use_locals(self, op: str, names: tuple[str, ...]) -> None:
        for half, name in zip(op.split("FAST"), names, strict=False):
            if "STORE" in half:
                self._assign(name)
            else:
                self._stack.append(self._variables.get(name, UNKNOWN))

    def _assign(self, name: str) -> None:
        (value,) = self._pop(1)
        self._variables[name] = value
        self._any_time[name] = _join(self._any_time.get(name, value), value)

    def _peek(self) -> Value:
        return self._stack[-1] if self._stack else UNKNOWN

    def _pop(self, count: int) -> list[Value]:
        """Remove and return the top ``count`` values, the lowest first. Those below the known stack are unknown."""
        return [self._stack.pop() if self._stack else UNKNOWN for _ in range(count)][::-1]

    def _record(self, action: Action, target: Value, *arguments: Value) -> None:
        self._operations.append(Operation(action, target, self._line, arguments, (), self._detour, self._is_certain))
