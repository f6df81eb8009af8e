"""The executor's side of ``concoord.proxy``, a transparent stand-in: introspection, attribute access and calls."""

from __future__ import annotations

import copy
import inspect
import operator
from collections.abc import Callable
from functools import partial
from types import BuiltinMethodType, FunctionType, MethodType, MethodWrapperType
from typing import Any

from concoord_ray.protocol.commands import PROXY_CALL, PROXY_COPY, PROXY_DESCRIBE, PROXY_GET
from concoord_ray.runtime.class_members import find_definition
from concoord_ray.runtime.packages.installed import is_of_library


def _describe(instance: Any, cls: type) -> dict[str, str] | None:
    """Tell a proxy which members need special handling: async and special methods, and library descriptors.

    Return the kind of each by name, or None if ``instance`` is not a ``cls``, the class that the proxy stands in for.
    """
    if not isinstance(instance, cls):
        return None
    kinds = {}
    for name in dir(type(instance)):
        owner, member = find_definition(type(instance).__mro__, name)
        kind = _kind_of(getattr(member, "__func__", member))  # "async", "async generator" or "plain".
        # A library's descriptor may decide per instance whether the method exists, and callers check ``hasattr``.
        is_descriptor = hasattr(type(member), "__get__") and is_of_library(type(member).__module__)
        if is_descriptor and not callable(member) and not name.startswith("_"):
            kind = "descriptor"
        # Special attributes that are not methods stay hidden: ``__array_interface__`` has addresses in this process.
        is_special = name.startswith("__") and (callable(member) or inspect.isroutine(member))
        if owner is not object and (is_special or kind != "plain"):  # The proxy looks up other members on demand.
            kinds[name] = kind
    return kinds


def _kind_of(method: Any) -> str:
    if inspect.isasyncgenfunction(method):
        return "async generator"
    return "async" if inspect.iscoroutinefunction(method) else "plain"


def _get(instance: Any, name: str) -> tuple[str, Any]:
    """Return ("value", attribute), or (kind, None) for a method, since a pickled method would act on a copy."""
    found = getattr(instance, name)
    is_closure = type(found) is FunctionType and "<locals>" in found.__qualname__
    is_wrapper = not isinstance(found, type) and callable(found) and hasattr(found, "__wrapped__")
    if is_closure or is_wrapper or isinstance(found, (MethodType, BuiltinMethodType, MethodWrapperType, partial)):
        return _kind_of(found), None
    return "value", found


def _call(instance: Any, name: str, /, *args: Any, **kwargs: Any) -> Any:
    # Try the reflected comparison here too. In the caller, a built-in operand would treat the proxy as unequal.
    if name in ("__eq__", "__ne__"):
        return getattr(operator, name)(instance, *args)
    return getattr(instance, name)(*args, **kwargs)


#: The function behind each call. Its first argument is the object.
PROXY_CALLS: dict[str, Callable[..., Any]] = {
    PROXY_DESCRIBE: _describe,
    PROXY_GET: _get,
    PROXY_CALL: _call,
    PROXY_COPY: copy.deepcopy,
}
