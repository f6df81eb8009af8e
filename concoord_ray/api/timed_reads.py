"""Find the ``@readonly`` methods that have to wait for the present time before they run.

A read that asks for the time usually finds an old one in the log, and then runs again (``replication.reads``). Nobody
notices that, unless the read saves a checkpoint. Nor can it be stopped half-way, since it may hold a lock by then. So a
read waits first if it calls a clock, or if it saves something: a library may ask for the time, as gzip does.

The search goes by names alone, and so follows ``self.store.save()`` without knowing the class of ``store``. A wrong
guess makes a read as slow as a command. A miss runs it twice, after which that executor lets the method wait too.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from types import BuiltinFunctionType, FunctionType

from concoord_ray.api.class_warnings import is_shipped
from concoord_ray.api.determinism_scan import called_names
from concoord_ray.pickling.code_versions import sent_functions
from concoord_ray.pickling.sent_by_value import goes_by_value
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.runtime.class_members import find_definition, functions_in, nested_code, without_additions

_CLOCKS = re.compile(r"(time|monotonic|perf_counter)(_ns)?|now|utcnow|today")
_SAVING = re.compile(
    r"open|dump|(save|write|upload)\w*|put_object|tofile|to_(csv|excel|feather|hdf|parquet|pickle|sql)"
)


def timed_reads(cls: type, methods: Mapping[str, int]) -> dict[str, int]:
    """Return the flags of a user's reads, with ``NEEDS_TIME`` and ``MAY_SAVE`` where they apply."""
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
    return {name: methods[name] | int(_flags_for(set(_calls_of(cls, name, functions)))) for name in reads}


def _flags_for(called: set[str]) -> MethodFlag:
    if any(map(_SAVING.fullmatch, called)):
        return MethodFlag.NEEDS_TIME | MethodFlag.MAY_SAVE
    return MethodFlag.NEEDS_TIME if any(map(_CLOCKS.fullmatch, called)) else MethodFlag.PLAIN


def _calls_of(cls: type, method: str, functions: set[FunctionType]) -> Iterator[str]:
    """Yield the names that a method calls, and those of all ``functions`` that it may reach."""
    reached = list(functions.intersection(functions_in(find_definition(cls.__mro__, method)[1])))
    for function in reached:  # The loop appends to it.
        for code in nested_code(function.__code__):
            called = {_real_name(function, name) for name in called_names(code)}
            yield from called
            named = called.union(code.co_names)
            reached += [other for other in functions.difference(reached) if other.__name__ in named]


def _real_name(function: FunctionType, name: str) -> str:
    """Return "time" for ``clock`` after ``from time import time as clock``."""
    value = function.__globals__.get(name)
    return value.__name__ if isinstance(value, (FunctionType, BuiltinFunctionType)) else name
