"""Signatures and docstrings of methods as text, for ``help(handle.method)`` in a process without the class."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable, Iterable
from typing import Any

from concoord_ray.protocol.commands import Help, Parameter
from concoord_ray.runtime.methods import COMMAND, getter, own_attribute

#: Docstrings are cut to this length, because they are sent with every handle.
_DOC_CHARACTERS = 2_000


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
        signature = inspect.signature(getter(own_attribute(cls, name)))
    except (TypeError, ValueError):  # A builtin.
        return None
    given = list(signature.parameters.values())
    has_receiver = not isinstance(inspect.getattr_static(cls, name, None), (staticmethod, classmethod))
    if has_receiver and given and given[0].kind is not inspect.Parameter.VAR_POSITIONAL:
        del given[0]
    return signature.replace(parameters=[each for each in given if each.name != COMMAND])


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
    """Parse the source text of a default. Return its value if it is a literal, else an object that prints as it."""
    try:
        return ast.literal_eval(default) if default else inspect.Signature.empty
    except (ValueError, SyntaxError, MemoryError, RecursionError):
        return _AsIs(default)
