"""Decide whether a read that may change a value goes through the log, if its stored flags lack ``NEEDS_LOG``.

Such a class's flags say whether a read saves a file, but not whether it connects or starts a program. In the log, every
replica would do that, and so would every replay. So the reads of a class that names such I/O anywhere stay on the
leader. Only the leader asks, so the answer is no part of the replicated state.
"""

from __future__ import annotations

import re
from types import FunctionType
from typing import Any

from concoord_ray.executor.state_machine.tables.groups import Record
from concoord_ray.interpreter.cpython.code_objects import nested_code
from concoord_ray.protocol.commands import needs_log
from concoord_ray.runtime.class_members import cached_by_class, functions_in, is_builtin, without_additions

_METHODS = FunctionType, classmethod, staticmethod, property
_IO = re.compile(
    r"post|send(all|to|mail|_message)|urlopen|connect|create_connection|Popen|check_(call|output)|system"
    r"|aiohttp|boto3|httpx|redis|requests|smtplib|socket|sqlite3|subprocess|urllib|shutil"
)


def must_be_logged(record: Record, method: str) -> bool:
    """Return whether a read that ``may_need_log`` must not run outside the log."""
    if needs_log(record.info.methods[method]):  # The caller's handle is out of date.
        return True
    return record.instance is None or not _names_io(type(record.instance))


@cached_by_class
def _names_io(cls: type) -> bool:
    """Return whether a name of I/O is in the code of a class, or of the user's functions and classes that it names."""
    functions = _functions_of(cls)
    for function in functions:  # The loop appends to it.
        names = {name for code in nested_code(function.__code__) for name in code.co_names}
        if any(map(_IO.fullmatch, names)):
            return True
        for helper in (each for name in names for each in _functions_of(function.__globals__.get(name))):
            # The globals of a function that was sent by value have no ``__spec__``.
            is_users = helper.__module__ == cls.__module__ or not helper.__globals__.get("__spec__")
            if is_users and helper not in functions:
                functions.append(helper)
    return False


def _functions_of(value: Any) -> list[FunctionType]:
    """Return a function itself, or else the methods of a class or an instance."""
    if type(value) is FunctionType:
        return list(functions_in(value))
    cls = value if issubclass(type(value), type) else type(value)
    bases = (base for base in cls.__mro__ if not is_builtin(base))
    members = (member for base in bases for member in without_additions(vars(base)).values())
    return [function for member in members if issubclass(type(member), _METHODS) for function in functions_in(member)]
