"""Recognize a running function that keeps its result for its process, as when a library asks a tool for its version.

Whether such a function does its work depends on what the process has run before, such as a read. That differs between
replicas, so the work must not change a call's outcome, just as an import must not. Nothing here runs user code.
"""

from __future__ import annotations

import functools
import inspect
import sys
from types import FrameType
from typing import Any

from concoord_ray.interpreter.cpython.variable_uses import changed_by, directly_assigned_attributes
from concoord_ray.protocol.tags import PACKAGE

_CACHED_FUNCTION = type(functools.cache(len))


def may_run_once(frame: FrameType) -> bool:
    """Return whether a frame's function is cached, or changes something that outlives the replicated object."""
    code, namespace = frame.f_code, frame.f_globals
    package = str(namespace.get("__name__")).partition(".")[0]
    if package == PACKAGE or package in sys.stdlib_module_names:
        return False
    first = frame.f_locals.get(code.co_varnames[0]) if code.co_argcount else None
    variables = list(namespace.values())
    classes = [value for value in (first, type(first), *variables) if issubclass(type(value), type)]
    members = (namespace.get(code.co_name), *(inspect.getattr_static(cls, code.co_name, None) for cls in classes))
    if any(_is_cache_of(member, frame) for member in members):
        return True
    is_singleton = first is not None and any(value is first for value in (*classes, *variables))
    if is_singleton and directly_assigned_attributes(code):
        return True
    scopes = namespace, code.co_freevars, *map(vars, classes)
    return any(name in scope for name in changed_by(code) for scope in scopes)


def _is_cache_of(member: Any, frame: FrameType) -> bool:
    if type(member) in (classmethod, staticmethod):
        member = member.__func__
    elif type(member) is property:
        member = member.fget
    return type(member) is _CACHED_FUNCTION and getattr(member.__wrapped__, "__code__", None) is frame.f_code
