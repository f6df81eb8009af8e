"""Find, by static analysis, the ``@readonly`` methods that must not be aborted and re-executed.

Reads bypass the log, but the time comes from the log. So a read that calls a clock usually finds a stale time, and is
re-executed once the time is fresh (``replication.reads``). That is invisible unless the read has side effects, such as
saving a checkpoint. Nor can it be aborted half-way, since it may hold a lock. So a read is flagged to wait for a fresh
time first if it calls a clock, or if it saves something: a library may read the clock, as gzip does.

The analysis matches names only, so it follows ``self.store.save()`` without knowing the class of ``store``. A false
positive makes a read as slow as a write. A false negative runs it twice, after which that executor flags the method.

A read that saves is also not aborted when it hashes an object for the first time (``runtime.hash_numbers``). One that
may change a value (``changing_reads``) goes through the log instead. If it saves too, every replica would then save, so
it does only if it plainly changes its object.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import BuiltinFunctionType, FunctionType

from concoord_ray.api.class_checks.changing_reads import changes_self, has_growing_lookups, may_change
from concoord_ray.api.class_checks.determinism_scan import does_io
from concoord_ray.interpreter.cpython.code_objects import nested_code
from concoord_ray.interpreter.cpython.instructions import called_names
from concoord_ray.protocol.commands import MethodFlag, may_need_log
from concoord_ray.runtime.class_members import find_definition, functions_in, is_builtin, without_additions
from concoord_ray.runtime.pickling.interface.classes import goes_by_value, sent_functions

_CLOCKS = re.compile(r"(time|monotonic|perf_counter)(_ns)?|now|utcnow|today")
_SAVING = re.compile(
    r"open|dump|(save|write|upload)\w*|put_object|tofile|to_(csv|excel|feather|hdf|parquet|pickle|sql)"
    r"|post|send(all|to|mail|_message)|urlopen|connect|create_connection|Popen|check_(call|output)|system"
)


def timed_reads(cls: type, methods: Mapping[str, int]) -> dict[str, int]:
    """Return the flags of each read-only method, plus those that its code calls for."""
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
    lookups_grow = has_growing_lookups(cls, functions)
    # A property's setter has the name of its getter.
    functions -= {each for member in members if isinstance(member, property) for each in (member.fset, member.fdel)}
    return {name: methods[name] | int(_flags_of(cls, name, functions, lookups_grow=lookups_grow)) for name in reads}


def _flags_of(cls: type, method: str, functions: set[FunctionType], *, lookups_grow: bool) -> MethodFlag:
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
            named = called.union(code.co_names)
            reached += [other for other in functions.difference(reached) if other.__name__ in named]
    if any(may_change(function, lookups_grow=lookups_grow) for function in reached):
        flags |= MethodFlag.MAY_CHANGE | (MethodFlag.MAY_SAVE if does_io(cls, method) else MethodFlag.PLAIN)
        if flags & MethodFlag.MAY_SAVE and changes_self(cls, method, {function.__name__ for function in functions}):
            flags &= ~MethodFlag.MAY_SAVE
    return flags | MethodFlag.NEEDS_LOG if may_need_log(flags) else flags


def _real_name(function: FunctionType, name: str) -> str:
    """Return "time" for ``clock`` after ``from time import time as clock``."""
    value = function.__globals__.get(name)
    return value.__name__ if isinstance(value, (FunctionType, BuiltinFunctionType)) else name
