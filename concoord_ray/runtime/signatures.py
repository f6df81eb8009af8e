"""Describe the signatures of methods for processes that have a handle, but not the object's class.

Such a process uses them for ``help(handle.method)``, and to find out how long a call may wait in its object.
"""

from __future__ import annotations

import ast
import functools
import inspect
import numbers
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

from msgspec.structs import replace

from concoord_ray.protocol.commands import (
    About,
    Help,
    MethodFlag,
    ObjectInfo,
    Parameter,
    StoredParameter,
    WaitParameters,
)
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.class_members import find_definition, getter_of, own_attribute
from concoord_ray.runtime.methods import COMMAND, in_caller_methods, method_flags, stored_shapes
from concoord_ray.runtime.safe_repr import read_signature

_T = TypeVar("_T")

#: Docstrings are cut to this length, because they are sent with every handle.
_DOC_CHARACTERS = 2_000
#: A timeout above this many seconds is treated as no limit.
_LONGEST_TIMEOUT_S = 1e9


def with_declarations(about: About, cls: type, methods: Mapping[str, int]) -> About:
    """Return ``about`` with all that a class declares about these methods, beyond their flags."""
    stores = _stored_parameters(cls, (*methods, "__init__"))
    return replace(about, waits=wait_parameters(cls, methods), in_caller=in_caller_methods(cls, methods), stores=stores)


def with_shipped_methods(cls: type, methods: dict[str, int], about: About) -> tuple[dict[str, int], About]:
    """Return a class's ``methods`` and ``about``, with the methods that it inherits from a shipped class up to date.

    An object outlives the release that created it, and a later release may give its shipped class more methods, or
    declare them differently.
    """
    shipped = next((base for base in cls.__mro__ if str(base.__module__).startswith(f"{PACKAGE}.objects.")), None)
    if shipped is None:
        return methods, about
    flags, declared = _interface(shipped)
    inherited = [
        name for name in flags if find_definition(cls.__mro__, name)[0] is find_definition(shipped.__mro__, name)[0]
    ]

    def updated(old: dict[str, _T], new: dict[str, _T]) -> dict[str, _T]:
        return {**old, **{name: new[name] for name in inherited if name in new}}

    waits = updated(about.waits, declared.waits)
    in_caller = updated(about.in_caller, declared.in_caller)
    stores = declared.stores if stored_shapes(cls) else {}
    # The bits of ``allow_out_of_order_execution`` belong to the object, and are the same on all its methods.
    order = next(iter(methods.values()), 0) & int(MethodFlag.IN_ORDER | MethodFlag.OUT_OF_ORDER)
    flags = {name: bits | order for name, bits in flags.items()}
    return updated(methods, flags), replace(about, waits=waits, in_caller=in_caller, stores=stores)


@functools.cache
def _interface(shipped: type) -> tuple[dict[str, int], About]:
    flags = method_flags(shipped)
    return flags, with_declarations(About(), shipped, flags)


def method_help(cls: type, methods: Iterable[str]) -> dict[str, Help]:
    """Return the docstrings and signatures of methods, for processes that do not have the class."""
    return {name: _help_of(cls, name) for name in methods}


def _help_of(cls: type, name: str) -> Help:
    doc = _sendable(inspect.getdoc(own_attribute(cls, name)) or "")[:_DOC_CHARACTERS]
    signature = callers_signature(cls, name)
    if signature is None:
        return Help(doc, None)
    parameters = tuple(
        Parameter(each.name, int(each.kind), _written(each.annotation), _written(each.default, repr))
        for each in signature.parameters.values()
    )
    return Help(doc, parameters, _written(signature.return_annotation))


def callers_signature(cls: type, name: str) -> inspect.Signature | None:
    """Return a method's signature without ``self`` and ``_concoord_command``, None if it has no signature."""
    try:
        signature = read_signature(getter_of(own_attribute(cls, name)))
    except (TypeError, ValueError):  # A builtin.
        return None
    given = list(signature.parameters.values())
    has_receiver = not isinstance(inspect.getattr_static(cls, name, None), (staticmethod, classmethod))
    if has_receiver and given and given[0].kind is not inspect.Parameter.VAR_POSITIONAL:
        del given[0]
    return signature.replace(parameters=[each for each in given if each.name != COMMAND])


def wait_parameters(cls: type, methods: Mapping[str, int]) -> dict[str, WaitParameters]:
    """Return, by method name, the parameters that limit how long a call of a blocking method waits.

    A method is included if it has a parameter ``timeout``, ``blocking`` or ``block``, or its name ends in ``_nowait``.
    Methods with a ``@when`` guard are left out, since their arguments do not limit the wait for the guard. So are
    async methods, in which such a parameter may mean anything.
    """
    found = {}
    for name, flags in methods.items():
        left_out = MethodFlag.GUARDED | MethodFlag.IN_CALLER | MethodFlag.SUSPENDS
        may_wait = flags & (MethodFlag.PARKS | left_out) == MethodFlag.PARKS
        if not may_wait or (signature := callers_signature(cls, name)) is None:
            continue
        defaults = {each.name: each.default for each in signature.parameters.values()}
        if name.endswith("_nowait"):
            found[name] = WaitParameters(blocks=False)
        elif defaults.keys() & {"timeout", "blocking", "block"}:
            positional = tuple(each.name for each in signature.parameters.values() if each.kind < each.VAR_POSITIONAL)
            found[name] = WaitParameters(
                positional, seconds_of(defaults.get("timeout")), _blocks(defaults, default=True)
            )
    return found


def _stored_parameters(cls: type, methods: Iterable[str]) -> dict[str, tuple[StoredParameter, ...]]:
    """Return, by method name, the parameters that the class has declared by ``@stores``."""
    found = {}
    shapes = stored_shapes(cls)
    for name in methods if shapes else ():
        signature = callers_signature(cls, name)
        found[name] = tuple(
            StoredParameter(each.name, position if each.kind < each.VAR_POSITIONAL else None, shapes[each.name])
            for position, each in enumerate(() if signature is None else signature.parameters.values())
            if each.name in shapes
        )
    return {name: parameters for name, parameters in found.items() if parameters}


def longest_wait_s(info: ObjectInfo, method: str, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> float | None:
    """Return for how long a call with these arguments waits in its object at most; None if there is no limit."""
    parameters = info.about.waits.get(method)
    if parameters is None:
        return None
    if not args and not kwargs:
        return parameters.timeout_s if parameters.blocks else 0.0
    given = dict(zip(parameters.positional, args, strict=False), **kwargs)
    if not _blocks(given, default=parameters.blocks):
        return 0.0
    return seconds_of(given["timeout"]) if "timeout" in given else parameters.timeout_s


def _blocks(arguments: Mapping[str, Any], *, default: bool) -> bool:
    value = arguments.get("blocking", arguments.get("block"))
    return bool(value) if isinstance(value, int) else default


def seconds_of(timeout: Any) -> float | None:
    """Return a ``timeout`` argument as a non-negative float, or None if it sets no limit.

    The result is None for None, for a lock's -1, for a number above ``_LONGEST_TIMEOUT_S``, and for a value that is not
    a number. This function raises no error for an invalid timeout: refusing it is left to the method.
    """
    number: Any = timeout
    if not isinstance(timeout, numbers.Real) or number == -1 or not number <= _LONGEST_TIMEOUT_S:
        return None
    return float(max(0, number))


def _written(part: Any, write: Callable[[Any], str] = inspect.formatannotation) -> str:
    """Return an annotation or default as source text, empty if there is none."""
    if part is inspect.Signature.empty:
        return ""
    return _sendable(part if isinstance(part, str) and write is not repr else write(part))


def _sendable(text: str) -> str:
    return text.encode("utf-8", "backslashreplace").decode()  # The text may contain a lone surrogate.


def signature_of(described: Help) -> inspect.Signature:
    """Rebuild a method's signature from its ``Help``. Raises ValueError if it has none."""
    if described.parameters is None:
        raise ValueError("no signature found")
    parameters = [
        inspect.Parameter(
            each.name,
            inspect._ParameterKind(each.kind),
            default=_read(each.default),
            annotation=_as_is(each.annotation),
        )
        for each in described.parameters
    ]
    return inspect.Signature(parameters, return_annotation=_as_is(described.returns))


class _AsIs(str):
    """Source text whose repr is the text itself, without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def _as_is(code: str) -> Any:
    return _AsIs(code) if code else inspect.Signature.empty


def _read(default: str) -> Any:
    """Parse the source text of a default. Return a literal's value, or else an object whose repr is that text."""
    try:
        return ast.literal_eval(default) if default else inspect.Signature.empty
    except (ValueError, SyntaxError, MemoryError, RecursionError):
        return _AsIs(default)
