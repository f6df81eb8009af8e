"""Find the ``@readonly`` methods that must not run twice, or be stopped half-way.

A read that asks for the time usually finds an old one in the log, and then runs again (``replication.reads``). Nobody
notices that, unless the read saves a checkpoint. Nor can it be stopped half-way, since it may hold a lock by then. So a
read waits first if it calls a clock, or if it saves something: a library may ask for the time, as gzip does.

The search goes by names alone, and so follows ``self.store.save()`` without knowing the class of ``store``. A wrong
guess makes a read as slow as a command. A miss runs it twice, after which that executor lets the method wait too.

A read that saves, or that changes a value all the same, as by filling a memo, is not stopped by a first hash either
(``runtime.hash_numbers``). There a wrong guess costs a search of the object's state.
"""

from __future__ import annotations

import dis
import re
from collections.abc import Iterator, Mapping
from types import BuiltinFunctionType, CodeType, FunctionType

from concoord_ray.api.class_checks.determinism_scan import called_names
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.runtime.class_members import find_definition, functions_in, is_shipped, nested_code, without_additions
from concoord_ray.runtime.pickling.class_versions.code_versions import sent_functions
from concoord_ray.runtime.pickling.class_versions.sent_by_value import goes_by_value

_CLOCKS = re.compile(r"(time|monotonic|perf_counter)(_ns)?|now|utcnow|today")
_SAVING = re.compile(
    r"open|dump|(save|write|upload)\w*|put_object|tofile|to_(csv|excel|feather|hdf|parquet|pickle|sql)"
)
_CHANGING = re.compile(
    r"(append|extend|pop)(left)?|add|clear|discard|insert|popitem|remove|setdefault|update|heap(push|pop)|setattr"
)
#: The names and the instructions that make a container.
_CONTAINERS = frozenset({"dict", "list", "set", "Counter", "OrderedDict", "defaultdict", "deque"})
_DISPLAYS = frozenset({"BUILD_CONST_KEY_MAP", "BUILD_LIST", "BUILD_MAP", "BUILD_SET"})


def timed_reads(cls: type, methods: Mapping[str, int]) -> dict[str, int]:
    """Return the flags of a user's reads, with ``NEEDS_TIME``, ``MAY_SAVE`` and ``MAY_CHANGE`` where they apply."""
    reads = [name for name, flags in methods.items() if flags & MethodFlag.READONLY]
    if not reads or is_shipped(cls):
        return {}
    own_bases = [base for base in cls.__mro__ if not is_shipped(base)]
    members = [member for base in own_bases for member in without_additions(vars(base)).values()]
    functions = {
        function
        for member in members
        if isinstance(member, (FunctionType, classmethod, staticmethod, property))
        for function in functions_in(member)
    }
    functions.update(sent_functions(cls) if goes_by_value(cls) else ())
    return {name: methods[name] | int(_flags_of(cls, name, functions)) for name in reads}


def _flags_of(cls: type, method: str, functions: set[FunctionType]) -> MethodFlag:
    """Return the flags for what a method does, and all ``functions`` that it may reach."""
    flags = MethodFlag.PLAIN
    reached = list(functions.intersection(functions_in(find_definition(cls.__mro__, method)[1])))
    for function in reached:  # The loop appends to it.
        for code in nested_code(function.__code__):
            called = {_real_name(function, name) for name in called_names(code)}
            if any(map(_SAVING.fullmatch, called)):
                flags |= MethodFlag.NEEDS_TIME | MethodFlag.MAY_SAVE
            if any(map(_CLOCKS.fullmatch, called)):
                flags |= MethodFlag.NEEDS_TIME
            if any(_changes_in(code)):
                flags |= MethodFlag.MAY_CHANGE
            named = called.union(code.co_names)
            reached += [other for other in functions.difference(reached) if other.__name__ in named]
    return flags


def _changes_in(code: CodeType) -> Iterator[bool]:
    """Yield for each change in some bytecode whether it may be of anything but a container that this code has made.

    This follows the stack, without taking jumps. An attribute, an item or a result counts as the value it came from.
    """
    is_new = [False] * (len(code.co_code) + code.co_stacksize)  # The stack, so deep that it cannot run empty.
    variables: dict[str, bool] = {}
    last_op = ""
    for step in dis.get_instructions(code):
        op = step.opname
        if op in ("STORE_ATTR", "DELETE_ATTR"):
            yield True
        elif op in ("STORE_SUBSCR", "DELETE_SUBSCR"):
            yield not is_new[-3 if last_op in ("SWAP", "ROT_THREE") else -2]  # Those come of ``+=``.
        elif op in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_GLOBAL") and _CHANGING.fullmatch(step.argval):
            yield op == "LOAD_GLOBAL" or not is_new[-1]
        last_op = op

        if op.startswith(("LOAD_FAST", "STORE_FAST")):  # There may be two in one, such as STORE_FAST_LOAD_FAST.
            names = step.argval if isinstance(step.argval, tuple) else (step.argval,)
            for half, name in zip(op.split("FAST"), names, strict=False):
                if "STORE" in half:
                    variables[name] = is_new.pop() and variables.get(name, True)
                else:
                    is_new.append(variables.get(name, False))
            continue
        n_pushed = dis.stack_effect(step.opcode, step.arg, jump=False)
        is_container = op == "LOAD_GLOBAL" and step.argval in _CONTAINERS
        is_new += [is_container or (op in ("LOAD_ATTR", "LOAD_METHOD") and is_new[-1])] * n_pushed
        del is_new[len(is_new) + min(0, n_pushed) :]
        if op in _DISPLAYS:
            is_new[-1] = True
        elif op == "ROT_TWO":  # As in ``a, b = c, d`` in Python 3.10.
            is_new[-2:] = is_new[-1], is_new[-2]


def _real_name(function: FunctionType, name: str) -> str:
    """Return "time" for ``clock`` after ``from time import time as clock``."""
    value = function.__globals__.get(name)
    return value.__name__ if isinstance(value, (FunctionType, BuiltinFunctionType)) else name
