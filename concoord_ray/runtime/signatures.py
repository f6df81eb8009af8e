"""Describe the signatures of methods for processes that have a handle, but not the object's class.

Such a process uses them for ``help(handle.method)``, and to find out how long a call may wait in its object. They are
sent with the handle, in an ``About`` record. *Built-in* classes are this package's ``Lock``, ``Queue`` and so on.
"""

from __future__ import annotations

import ast
import functools
import inspect
from collections.abc import Iterable, Mapping
from typing import Any, TypeVar

from msgspec.structs import replace

from concoord_ray.protocol.commands import (
    About,
    Help,
    MethodFlag,
    Parameter,
    StoredParameter,
    WaitParameters,
)
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.brief_repr import is_repr_affordable
from concoord_ray.runtime.class_members import find_definition, getter_of, user_defined_attribute
from concoord_ray.runtime.methods import COMMAND, in_caller_methods, method_flags, positional_names, stored_shapes
from concoord_ray.runtime.safe_repr import read_signature
from concoord_ray.runtime.wait_limits import may_block, seconds_of

_T = TypeVar("_T")

#: Docstrings are cut to this length, because they are sent with every handle.
_DOC_CHARACTERS = 2_000


def with_declarations(about: About, cls: type, methods: Mapping[str, int]) -> About:
    """Return ``about`` with all that a class declares about these methods, beyond their flags."""
    stores = _stored_parameters(cls, (*methods, "__init__"))
    return replace(about, waits=wait_parameters(cls, methods), in_caller=in_caller_methods(cls, methods), stores=stores)


def with_builtin_methods(cls: type, methods: dict[str, int], about: About) -> tuple[dict[str, int], About]:
    """Return an object's method flags and ``About``, refreshed for the methods inherited from a built-in class.

    An object outlives the release that created it, and a later release may add methods to its built-in class, or
    declare them differently.
    """
    builtin = next(filter(_is_builtin, cls.__mro__), None)
    if builtin is None:
        return methods, about
    flags, declared = _interface(builtin)
    inherited = [name for name in flags if _defining_class(cls, name) is _defining_class(builtin, name)]

    def updated(old: dict[str, _T], new: dict[str, _T]) -> dict[str, _T]:
        return {**old, **{name: new[name] for name in inherited if name in new}}

    waits = updated(about.waits, declared.waits)
    in_caller = updated(about.in_caller, declared.in_caller)  # The methods that the handle runs in the caller.
    stores = declared.stores if stored_shapes(cls) else {}  # A user's subclass may read values, so none stay pickled.
    # Keep the object's own values of these bits, which all its methods share. They come from its options, or differ for
    # a user's subclass, so the built-in class's values would be wrong.
    object_mask = int(MethodFlag.IN_ORDER | MethodFlag.OUT_OF_ORDER | MethodFlag.SHARES_LOCKS)
    object_bits = next(iter(methods.values()), 0) & object_mask
    flags = {name: bits & ~object_mask | object_bits for name, bits in flags.items()}
    return updated(methods, flags), replace(about, waits=waits, in_caller=in_caller, stores=stores)


def _is_builtin(cls: type | None) -> bool:
    return str(getattr(cls, "__module__", "")).startswith(f"{PACKAGE}.objects.")


def _defining_class(cls: type, name: str) -> type | None:
    base, _ = find_definition(cls.__mro__, name)
    return base


@functools.cache
def _interface(builtin: type) -> tuple[dict[str, int], About]:
    flags = method_flags(builtin)
    return flags, with_declarations(About(), builtin, flags)


def method_help(cls: type, methods: Iterable[str]) -> dict[str, Help]:
    """Return the docstrings and signatures of methods, for processes that do not have the class."""
    return {name: _help_of(cls, name) for name in methods}


def _help_of(cls: type, name: str) -> Help:
    """Return a method's docstring and signature as plain text, which can be decoded without the class."""
    doc = _sendable(inspect.getdoc(user_defined_attribute(cls, name)) or "")[:_DOC_CHARACTERS]
    if _is_builtin(_defining_class(cls, name)) and not _is_builtin(cls):
        doc = doc.partition("\n")[0]  # The full built-in docstrings would add kilobytes to each handle of a subclass.
    signature = callers_signature(cls, name)
    if signature is None:
        return Help(doc, None)
    parameters = tuple(
        Parameter(
            name=name,
            kind=int(parameter.kind),
            annotation=_annotation_text(parameter.annotation),
            default=_default_text(parameter.default),
        )
        for name, parameter in signature.parameters.items()
    )
    return Help(doc, parameters, _annotation_text(signature.return_annotation))


def callers_signature(cls: type, name: str) -> inspect.Signature | None:
    """Return a method's signature without ``self`` and ``_concoord_command``, None if it has no signature."""
    try:
        signature = read_signature(getter_of(user_defined_attribute(cls, name)))
    except (TypeError, ValueError):  # A function in C may have no signature.
        return None
    given = list(signature.parameters.values())
    has_receiver = not isinstance(inspect.getattr_static(cls, name, None), (staticmethod, classmethod))
    if has_receiver and given and given[0].kind is not inspect.Parameter.VAR_POSITIONAL:
        del given[0]
    return signature.replace(parameters=[parameter for parameter in given if parameter.name != COMMAND])


def wait_parameters(cls: type, methods: Mapping[str, int]) -> dict[str, WaitParameters]:
    """Return, by method name, the parameters that limit how long a call of a blocking method waits.

    The client uses them to notice a call that is still unanswered after its timeout. A method is included if it has a
    parameter ``timeout``, ``blocking`` or ``block``, or its name ends in ``_nowait``. Async methods are left out, since
    such a parameter may mean anything in them.
    """
    left_out = MethodFlag.IN_CALLER | MethodFlag.SUSPENDS  # Methods that run in the caller's process, and async ones.
    by_method = {}
    for method, flags in methods.items():
        if not flags & MethodFlag.PARKS or flags & left_out:  # ``PARKS``: the method may make its caller wait.
            continue
        signature = callers_signature(cls, method)
        if signature is None:
            continue
        defaults = {name: parameter.default for name, parameter in signature.parameters.items()}
        if method.endswith("_nowait"):
            by_method[method] = WaitParameters(blocks=False)
        elif defaults.keys() & {"timeout", "blocking", "block"}:
            by_method[method] = WaitParameters(
                positional=positional_names(signature.parameters.values()),
                timeout_s=seconds_of(defaults.get("timeout")),  # These two apply if a call omits the argument.
                blocks=may_block(defaults, default=True),
            )
    return by_method


def _stored_parameters(cls: type, methods: Iterable[str]) -> dict[str, tuple[StoredParameter, ...]]:
    """Return, by method name, the ``@stores`` parameters, whose values a container stores without unpickling them."""
    shapes = stored_shapes(cls)  # By parameter name: whether the argument is one value, a collection, a mapping, ...
    if not shapes:
        return {}
    by_method = {}
    for method in methods:
        signature = callers_signature(cls, method)
        if signature is None:
            continue
        # The caller pickles these arguments separately, so it must find them by position as well as by name.
        positions = {name: index for index, name in enumerate(positional_names(signature.parameters.values()))}
        names = [name for name in signature.parameters if name in shapes]
        if names:
            by_method[method] = tuple(StoredParameter(name, positions.get(name), shapes[name]) for name in names)
    return by_method


def _annotation_text(annotation: Any) -> str:
    """Return an annotation as source text, empty if there is none."""
    if annotation is inspect.Signature.empty:
        return ""
    return _sendable(annotation if isinstance(annotation, str) else inspect.formatannotation(annotation))


def _default_text(default: Any) -> str:
    """Return a parameter's default as source text, empty if there is none."""
    if default is inspect.Signature.empty:
        return ""
    return _sendable(repr(default)) if is_repr_affordable(default) else "..."


def _sendable(text: str) -> str:
    return text.encode("utf-8", "backslashreplace").decode()  # The text may contain a lone surrogate.


def signature_of(described: Help) -> inspect.Signature:
    """Rebuild a method's signature from its text form, for ``help``. Raises ValueError if the method has none."""
    if described.parameters is None:
        raise ValueError("no signature found")
    parameters = [
        inspect.Parameter(
            parameter.name,
            inspect._ParameterKind(parameter.kind),
            default=_parse_default(parameter.default),
            annotation=_parse_annotation(parameter.annotation),
        )
        for parameter in described.parameters
    ]
    return inspect.Signature(parameters, return_annotation=_parse_annotation(described.returns))


class _SourceText(str):
    """Source text whose repr is the text itself, without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def _parse_annotation(code: str) -> Any:
    return _SourceText(code) if code else inspect.Signature.empty


def _parse_default(default: str) -> Any:
    """Parse the source text of a default. Return a literal's value, or else an object whose repr is that text."""
    try:
        return ast.literal_eval(default) if default else inspect.Signature.empty
    except (ValueError, SyntaxError, MemoryError, RecursionError):
        return _SourceText(default)
