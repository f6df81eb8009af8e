"""Find, by static analysis, the ``@readonly`` methods that must not be aborted and re-executed.

Reads bypass the log, but the time comes from the log. So a read that calls a clock usually finds a stale time, and is
re-executed once the time is fresh (``replication.reads``). That is invisible unless the read has side effects, such as
saving a checkpoint. Nor can it be aborted half-way, since it may hold a lock. So a read is flagged to wait for a fresh
time first if it calls a clock, or if it saves something: a library may read the clock, as gzip does.

The analysis matches names only, so it follows ``self.store.save()`` without knowing the class of ``store``. A false
positive makes a read as slow as a write. A false negative runs it twice, after which that executor flags the method.

A read that saves, or that mutates a value, as by filling a memo, is also not aborted when it hashes an object for the
first time (``runtime.hash_numbers``). There a false positive costs a search of the object's state.
"""

from __future__ import annotations

import dis
import re
from collections.abc import Iterator, Mapping
from types import BuiltinFunctionType, CodeType, FunctionType

from concoord_ray.api.class_checks.determinism_scan import called_names
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.runtime.class_members import find_definition, functions_in, is_builtin, nested_code, without_additions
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
    """Return the flags of each read-only method, plus ``NEEDS_TIME``, ``MAY_SAVE`` and ``MAY_CHANGE`` as needed."""
    reads = [name for name, flags in methods.items() if flags & MethodFlag.READONLY]
    if not reads or is_builtin(cls):
        return {}
    user_bases = [base for base in cls.__mro__ if not is_builtin(base)]
    # ``without_additions`` drops the attributes that this package has added to the class.
    members = [member for base in user_bases for member in without_additions(vars(base)).values()]
    functions = {
        function
        for member in members
        if isinstance(member, (FunctionType, classmethod, staticmethod, property))
        for function in functions_in(member)
    }
    functions.update(sent_functions(cls) if goes_by_value(cls) else ())  # Helpers that are pickled with the class.
    return {name: methods[name] | int(_flags_of(cls, name, functions)) for name in reads}


def _flags_of(cls: type, method: str, functions: set[FunctionType]) -> MethodFlag:
    """Return whether a method, or any of ``functions`` that it reaches, reads a clock, saves or mutates, as flags."""
    flags = MethodFlag.PLAIN
    reached = list(functions.intersection(functions_in(find_definition(cls.__mro__, method)[1])))
    for function in reached:  # The loop appends to it.
        for code in nested_code(function.__code__):
            called = {_real_name(function, name) for name in called_names(code)}  # Resolves import aliases.
            if any(map(_SAVING.fullmatch, called)):
                flags |= MethodFlag.NEEDS_TIME | MethodFlag.MAY_SAVE
            if any(map(_CLOCKS.fullmatch, called)):
                flags |= MethodFlag.NEEDS_TIME
            if any(_mutations_in(code)):
                flags |= MethodFlag.MAY_CHANGE
            named = called.union(code.co_names)
            reached += [other for other in functions.difference(reached) if other.__name__ in named]
    return flags


def _mutations_in(code: CodeType) -> Iterator[bool]:
    """For each mutation in ``code``, yield whether it may outlive the call: False if ``code`` created the container.

    This simulates the stack, ignoring jumps. An attribute, item or call result counts as the value that it came from.
    """
    # The simulated stack: whether each value is a container created here. The padding prevents an underflow.
    is_new = [False] * (len(code.co_code) + code.co_stacksize)
    variables: dict[str, bool] = {}  # Per local: whether every value assigned to it was created here.
    last_op = ""
    for step in dis.get_instructions(code):
        op = step.opname
        if op in ("STORE_ATTR", "DELETE_ATTR"):
            yield True
        elif op in ("STORE_SUBSCR", "DELETE_SUBSCR"):
            yield not is_new[-3 if last_op in ("SWAP", "ROT_THREE") else -2]  # ``+=`` swaps its operands.
        elif op in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_GLOBAL") and _CHANGING.fullmatch(step.argval):
            yield op == "LOAD_GLOBAL" or not is_new[-1]  # A global such as ``heappush`` has an unknown target.
        last_op = op

        if op.startswith(("LOAD_FAST", "STORE_FAST")):  # There may be two in one, such as STORE_FAST_LOAD_FAST.
            names = step.argval if isinstance(step.argval, tuple) else (step.argval,)
            for half, name in zip(op.split("FAST"), names, strict=False):
                if "STORE" in half:
                    variables[name] = is_new.pop() and variables.get(name, True)
                else:
                    is_new.append(variables.get(name, False))
            continue
        # Apply the net stack effect. A slot is new if it holds a constructor such as ``dict``, or a new value's method.
        n_pushed = dis.stack_effect(step.opcode, step.arg, jump=False)
        is_container = op == "LOAD_GLOBAL" and step.argval in _CONTAINERS
        is_new += [is_container or (op in ("LOAD_ATTR", "LOAD_METHOD") and is_new[-1])] * n_pushed
        del is_new[len(is_new) + min(0, n_pushed) :]
        if op in _DISPLAYS:  # A literal such as ``[]`` or ``{}``.
            is_new[-1] = True
        elif op == "ROT_TWO":  # As in ``a, b = c, d`` in Python 3.10.
            is_new[-2:] = is_new[-1], is_new[-2]


def _real_name(function: FunctionType, name: str) -> str:
    """Return "time" for ``clock`` after ``from time import time as clock``."""
    value = function.__globals__.get(name)
    return value.__name__ if isinstance(value, (FunctionType, BuiltinFunctionType)) else name
