"""Pickle a task's context variables, and the objects that code holds in order to restore them, for snapshots.

Those objects are a ``Context``, the ``Token`` from ``variable.set``, and the manager from ``decimal.localcontext``.
Python pickles none of them. The variables themselves are pickled by ``python_types.context_variables``.
"""

from __future__ import annotations

import decimal
import gc
import weakref
from collections.abc import Callable
from contextvars import Context, ContextVar, Token
from functools import partial
from types import FunctionType, MethodType
from typing import Any

from concoord_ray.protocol.tags import PACKAGE, stored
from concoord_ray.runtime.safe_repr import identity

_Items = list[tuple[ContextVar[Any], Any]]


@stored("SentName")
class SentName(str):
    """A name that marks its ``ContextVar`` as user-defined. A variable supports neither attributes nor weakrefs."""

    __slots__ = ()


@stored("context_variable")
def new_variable(name: str, *default: Any) -> ContextVar[Any]:
    """Return a new variable. ``default`` is a result of ``default_of``."""
    return ContextVar(name, default=default[0]) if default else ContextVar(name)


def as_user_variable(variable: ContextVar[Any]) -> ContextVar[Any]:
    """Return a user-defined replacement for a new variable. No library refers to it, so it can be pickled by value."""
    return new_variable(SentName(variable.name), *default_of(variable))


def default_of(variable: ContextVar[Any]) -> list[Any]:
    """Return a list with the default of a variable, if it has one."""
    try:
        return [Context().run(variable.get)]
    except LookupError:
        return []


def items_of(context: Context) -> _Items:
    """Return a context's items, sorted by name. A context orders them by address, which differs between replicas."""
    return sorted(context.items(), key=lambda item: item[0].name)


def context_with(items: _Items) -> Context:
    """Return a new context with these values."""
    context = Context()
    for variable, value in items:
        context.run(variable.set, value)
    return context


def context_to_retain(callback: Any, context: Context | None) -> Context | None:
    """Return the context to store with a callback, or None. Library callbacks need it only if they start a task."""
    if not context:
        return None
    function = callback.func if type(callback) is partial else callback
    if type(function) is MethodType:
        function = function.__func__
    is_machinery = type(function) is FunctionType and str(function.__module__).startswith(("asyncio.", f"{PACKAGE}."))
    return None if is_machinery and function.__name__ not in ("create_task", "ensure_future") else context


@stored("ContextBuilder")
class _Builder:
    """Rebuilds one context and its tokens during unpickling, in whichever order they appear in the pickle."""

    def __init__(self) -> None:
        self.context = Context()
        #: For each variable with a value, the token that unsets it. Only the first ``set`` returns such a token.
        self._first_tokens: dict[ContextVar[Any], Token[Any]] = {}

    def __reduce__(self) -> Any:
        return _Builder, ()

    def set(self, variable: ContextVar[Any], value: Any) -> Token[Any]:
        """Give a variable a value, and return the token."""
        token = self.context.run(variable.set, value)
        self._first_tokens.setdefault(variable, token)
        return token

    def token(self, variable: ContextVar[Any], old_value: Any) -> Token[Any]:
        """Return a token that restores ``old_value``. The variable keeps its value, or gets it later in the pickle."""
        current_value = self.context.get(variable)
        self.set(variable, old_value)
        token = self.set(variable, current_value)
        return self._first_tokens[variable] if old_value is Token.MISSING else token

    def erase(self, variable: ContextVar[Any]) -> None:
        """Unset a variable."""
        self.context.run(variable.reset, self._first_tokens.pop(variable))


#: By the identity of the context that is being pickled. The memo of the pickler keeps a builder alive.
_builders: weakref.WeakValueDictionary[int, _Builder] = weakref.WeakValueDictionary()


def _builder_of(context: Context) -> _Builder:
    return _builders.setdefault(identity(context), _Builder())


def _reduce_context(context: Context) -> Any:
    builder = _builder_of(context)
    return getattr, (builder, "context"), (builder, items_of(context)), None, None, _fill_context


@stored("fill_context")
def _fill_context(_context: Context, state: tuple[_Builder, _Items]) -> None:
    builder, items = state
    for variable, value in items:
        builder.set(variable, value)


def _reduce_token(token: Token[Any]) -> Any:
    # Only a token's repr reveals whether it was used, and only the garbage collector exposes its context.
    is_used = repr(token).startswith("<Token used")
    context = gc.get_referents(token)[0]
    old_values = [] if token.old_value is Token.MISSING else [token.old_value]
    if is_used:
        return _used_token, (token.var, *old_values)
    return _token, (_builder_of(context), token.var in context, token.var, *old_values)


@stored("context_token")
def _token(builder: _Builder, has_value: bool, variable: ContextVar[Any], old_value: Any = Token.MISSING) -> Token[Any]:  # noqa: FBT001
    token = builder.token(variable, old_value)
    if not has_value:  # An earlier token has been used.
        builder.erase(variable)
    return token


@stored("used_context_token")
def _used_token(variable: ContextVar[Any], old_value: Any = Token.MISSING) -> Token[Any]:
    builder = _Builder()
    token = builder.token(variable, old_value)
    builder.context.run(variable.reset, token)
    return token


@stored("LocalDecimalContext")
class _LocalDecimalContext:
    """A stand-in for the manager from ``decimal.localcontext``, which cannot be constructed from its two contexts."""

    def __init__(self, inside: decimal.Context, outside: decimal.Context) -> None:
        self._inside = inside
        self._outside = outside

    def __enter__(self) -> decimal.Context:
        decimal.setcontext(self._inside)
        return self._inside

    def __exit__(self, *_: object) -> None:
        decimal.setcontext(self._outside)


def _reduce_local_context(manager: Any) -> Any:
    """Find the manager's two contexts by entering and exiting it in a scratch ``Context``, without side effects."""
    scratch = Context()
    inside = scratch.run(manager.__enter__)
    scratch.run(manager.__exit__, None, None, None)
    return _LocalDecimalContext, (inside, scratch.run(decimal.getcontext))


LOCAL_CONTEXT: type = type(Context().run(decimal.localcontext))
REDUCERS: dict[type, Callable[[Any], Any]] = {
    Context: _reduce_context,
    Token: _reduce_token,
    LOCAL_CONTEXT: _reduce_local_context,
}
