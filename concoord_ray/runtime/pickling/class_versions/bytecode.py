"""Bytecode analysis: which variables a function uses, which of them it mutates, and which modules it imports.

A mutated variable is a counter or a cache, so its value must be left out of the hash that identifies a class's code.
"""

from __future__ import annotations

import contextlib
import dis
import functools
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from concoord_ray.runtime.class_members import nested_code
from concoord_ray.runtime.pickling.cloudpickle_private import global_names

#: Methods that change a list, set, dict or deque.
_CHANGING = frozenset(
    {
        "add", "append", "appendleft", "clear", "discard", "extend", "insert", "pop", "popitem", "popleft", "remove",
        "setdefault", "sort", "update",
    }
)  # fmt: skip
_SWAPS = frozenset({"SWAP", "ROT_TWO", "ROT_THREE"})
#: The size of the caches, in functions. Encoding one class analyses each of its functions about twenty times.
_CACHED = 4096


class Variables(NamedTuple):
    """The globals, defaults and closure variables of a function, by name. They are pickled with the function."""

    #: The globals that the function uses, in alphabetical order.
    globals: dict[str, Any]
    #: The defaults of the function's parameters, and the values of its closure variables.
    bound: dict[str, Any]


def variables_of(function: FunctionType) -> Variables:
    """Return the globals, defaults and closure of a function."""
    code = function.__code__
    namespace = function.__globals__
    parameters = code.co_varnames[: code.co_argcount]
    bound = dict(zip(reversed(parameters), reversed(function.__defaults__ or ()), strict=False))
    bound.update(function.__kwdefaults__ or {})
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # The variable has no value yet.
            bound[name] = cell.cell_contents
    return Variables({name: namespace[name] for name in sorted(global_names(code)) if name in namespace}, bound)


def assigns_to_global(code: CodeType) -> bool:
    """Return whether a function, or a function nested in it, assigns to a global."""
    return any(step.opname == "STORE_GLOBAL" for inner in nested_code(code) for step in dis.get_instructions(inner))


@functools.lru_cache(_CACHED)
def imported_by(code: CodeType) -> tuple[str, ...]:
    """Return the name of each module that an ``import`` statement inside a function imports."""
    steps = (step for inner in nested_code(code) for step in dis.get_instructions(inner))
    return tuple(step.argval for step in steps if step.opname == "IMPORT_NAME")


@functools.lru_cache(_CACHED)
def changed_by(code: CodeType) -> tuple[str, ...]:
    """Return the names of the shared variables that a function assigns to, or whose contents it changes.

    For ``Stock.sold += 1`` that is "sold", and for ``CACHE[key] = value`` it is "CACHE". Such variables look like
    constants, but are counters, registries or caches, so their values must not be part of a class's version. Attributes
    that are set on ``self`` or on another local variable are left out. The search looks only at names in the bytecode,
    and does not know which objects they refer to.
    """
    return tuple(name for inner in nested_code(code) for name in _changed_in(list(dis.get_instructions(inner))))


def _changed_in(steps: list[dis.Instruction]) -> Iterator[str]:
    for index, step in enumerate(steps):
        if step.opname == "STORE_GLOBAL":
            yield step.argval
        elif step.opname == "STORE_ATTR":
            if not _loads_local_object(steps[_find_target(steps, index, skipped=0)]):
                yield step.argval
        elif step.opname in ("STORE_SUBSCR", "DELETE_SUBSCR"):
            yield from _loaded_shared_name(steps[_find_target(steps, index, skipped=1)])
        elif step.opname in ("LOAD_ATTR", "LOAD_METHOD") and step.argval in _CHANGING and index:
            yield from _loaded_shared_name(steps[index - 1])


def _loads_local_object(step: dis.Instruction) -> bool:
    """Return whether an instruction loads a local variable, other than the class that a class method receives."""
    name = step.argval[-1] if isinstance(step.argval, tuple) else step.argval  # Python 3.13 may load two at once.
    return step.opname.startswith("LOAD_FAST") and name not in ("cls", "klass")


def _loaded_shared_name(step: dis.Instruction) -> Iterator[str]:
    """Yield the name that an instruction loads, unless it is a local variable."""
    if step.opname in ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_ATTR", "LOAD_DEREF"):
        yield step.argval


def _find_target(steps: list[dis.Instruction], index: int, *, skipped: int) -> int:
    """Find the object that ``steps[index]`` changes, and return the index of the instruction that loads it.

    ``skipped`` is the number of operands above that object on the stack: 1 for the key in ``x[key] = value``.
    """
    if steps[index - 1].opname in _SWAPS:  # As in ``x.y += 1``: the new value lies above the object.
        while steps[index - 1].opname in _SWAPS:
            index -= 1
        skipped += 1
    for _ in range(skipped):
        height = 0  # Walk backwards until the instructions passed have pushed exactly one operand, net.
        while height != 1 and index:
            index -= 1
            height += dis.stack_effect(steps[index].opcode, steps[index].arg, jump=False)
    return max(0, index - 1)
