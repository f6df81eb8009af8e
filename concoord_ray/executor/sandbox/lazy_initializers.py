"""Recognize a running function that keeps its result for its process, as when a library asks a tool for its version.

Whether such a function does its work depends on what the process has run before, such as a read. That differs between
replicas, so the work must not change a call's outcome, just as an import must not. Nothing here runs user code.
"""

from __future__ import annotations

import functools
import inspect
import sys
from types import FrameType, MemberDescriptorType
from typing import Any

from concoord_ray.interpreter.cpython.variable_uses import (
    NameUses,
    assigns_to_global,
    changed_by,
    directly_assigned_attributes,
)
from concoord_ray.protocol.tags import PACKAGE

_CACHED_FUNCTION = type(functools.cache(len))
_MISSING = object()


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
    is_singleton = first is not None and any(value is first for value in (*classes, *variables))
    if any(_is_cache_of(member, frame, is_singleton=is_singleton) for member in members):
        return True
    uses = NameUses(code)
    changed = set(changed_by(code))
    # The attributes of an ordinary instance end with the object, even if a global or a class has the same name.
    own = {name for name in changed & uses.read_attributes() if _is_own_attribute(first, name)}
    is_alias = any(inspect.getattr_static(first, name) is value for name in own for value in variables)
    if is_alias or (is_singleton and (own or directly_assigned_attributes(code))):
        return True
    if not assigns_to_global(code):
        changed -= own.difference(uses.loaded_globals(), code.co_freevars)
    scopes = namespace, code.co_freevars, *map(vars, classes)
    return any(name in scope for name in changed for scope in scopes)


def _is_own_attribute(instance: Any, name: str) -> bool:
    """Return whether an attribute is in a slot, or in an instance's ``__dict__`` and not also its class's value."""
    of_class = inspect.getattr_static(type(instance), name, _MISSING)
    return type(of_class) is MemberDescriptorType or inspect.getattr_static(instance, name, _MISSING) is not of_class


def _is_cache_of(member: Any, frame: FrameType, *, is_singleton: bool) -> bool:
    if type(member) is functools.cached_property:
        return is_singleton and getattr(member.func, "__code__", None) is frame.f_code
    if type(member) in (classmethod, staticmethod):
        member = member.__func__
    elif type(member) is property:
        member = member.fget
    return type(member) is _CACHED_FUNCTION and getattr(member.__wrapped__, "__code__", None) is frame.f_code
