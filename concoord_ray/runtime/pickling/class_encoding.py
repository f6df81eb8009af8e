"""Prepare a user's class to be sent by value.

Async functions also carry their source text, which the replicas need to make suspended calls part of a snapshot.
"""

from __future__ import annotations

import builtins
from weakref import WeakSet

from concoord_ray.errors import NotDeterministic
from concoord_ray.runtime.coroutines.source import has_async_code, has_source, needs_source
from concoord_ray.runtime.pickling.class_versions.code_versions import recompute_version, sent_functions
from concoord_ray.runtime.pickling.cloudpickle_private import global_names
from concoord_ray.runtime.pickling.tracebacks import clear_source_cache, with_source
from concoord_ray.runtime.pickling.values.values import encode_class

#: The classes for which ``is_complete`` has returned True.
_complete: WeakSet[type] = WeakSet()


def is_complete(cls: type) -> bool:
    """Return whether all globals that a class uses are defined. They may not be while its module is still running."""
    if cls not in _complete:
        for function in sent_functions(cls):
            if set(global_names(function.__code__)) - function.__globals__.keys() - vars(builtins).keys():
                return False
        _complete.add(cls)
    return True


def attach_sources(cls: type) -> None:
    """Attach source text to a class's async functions and generators. Raises NotDeterministic if it is out of date.

    Afterwards the source files may safely be edited, and Ray may send the class to a node that lacks them.
    """
    functions = sent_functions(cls)
    if not any(has_async_code(function.__code__) for function in functions):  # Generators alone need no source.
        return
    # That module imports asyncio, which an executor loads only for a class that uses it.
    from concoord_ray.runtime.coroutines.checks import source_mismatches, with_its_file  # noqa: PLC0415

    codes = {
        function: with_its_file(function)  # Restores a file name that ``%autoreload`` has dropped.
        for function in functions
        if needs_source(function.__code__) and not has_source(function.__code__)
    }
    if reasons := [reason for code in codes.values() for reason in source_mismatches(code)]:
        clear_source_cache()  # So that a retry rereads the files, which the user may revert.
        raise NotDeterministic("\n".join(reasons))
    for function, code in codes.items():
        function.__code__ = with_source(code)


def encode_with_sources(cls: type) -> bytes:
    """Return ``encode_class`` of a class that is new or was changed, after renewing its sources and its version."""
    attach_sources(cls)  # The decorator missed helpers defined after the class, and code from ``%autoreload``.
    recompute_version(cls)
    return encode_class(cls)
