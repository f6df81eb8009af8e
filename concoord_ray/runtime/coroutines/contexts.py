"""Pickle the values of a task's context variables, and what code holds in order to put them back.

Those are a ``Context``, the ``Token`` from ``variable.set``, and the manager from ``decimal.localcontext``. Python
pickles none of them. The variables themselves are pickled by ``python_types.context_variables``.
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
    """The name of a variable of the user's code. A variable can have no other mark, nor a weak reference."""

    __slots__ = ()


@stored("context_variable")
def new_variable(name: str, *default: Any) -> ContextVar[Any]:
    """Return a new variable. ``default`` is a result of ``default_of``."""
    return ContextVar(name, default=default[0]) if default else ContextVar(name)


def as_users(variable: ContextVar[Any]) -> ContextVar[Any]:
    """Return a variable to take the place of a new one. No library has that, so it can always go by value."""
    return new_variable(SentName(variable.name), *default_of(variable))


def default_of(variable: ContextVar[Any]) -> list[Any]:
    """Return a list with the default of a variable, if it has one."""
    try:
        return [Context().run(variable.get)]
    except LookupError:
        return []


def items_of(context: Context) -> _Items:
    """Return the variables and their values, in the order of their names. A context has them by their addresses."""
    return sorted(context.items(), key=lambda item: item[0].name)


def context_with(items: _Items) -> Context:
    """Return a new context with these values."""
    context = Context()
    for variable, value in items:
        context.run(variable.set, value)
    return context


def kept_for(callback: Any, context: Context | None) -> Context | None:
    """Return the context that a callback has to keep, or None. asyncio's and ours need it only to start a task."""
    if not context:
        return None
    function = callback.func if type(callback) is partial else callback
    if type(function) is MethodType:
        function = function.__func__
    is_machinery = type(function) is FunctionType and str(function.__module__).startswith(("asyncio.", f"{PACKAGE}."))
    return None if is_machinery and function.__name__ not in ("create_task", "ensure_future") else context


@stored("ContextBuilder")
class _Builder:
    """Makes one context and its tokens again, in whichever order a pickle has them."""

    def __init__(self) -> None:
        self.context = Context()
        #: For each variable that has a value, the token that takes it away. Only the first ``set`` gives such a one.
        self._first_tokens: dict[ContextVar[Any], Token[Any]] = {}

    def __reduce__(self) -> Any:
        return _Builder, ()

    def set(self, variable: ContextVar[Any], value: Any) -> Token[Any]:
        """Give a variable a value, and return the token."""
        token = self.context.run(variable.set, value)
        self._first_tokens.setdefault(variable, token)
        return token

    def token(self, variable: ContextVar[Any], old_value: Any) -> Token[Any]:
        """Return a token that puts an old value back. The variable keeps its value, or gets it later in the pickle."""
        present = self.context.get(variable)
        self.set(variable, old_value)
        token = self.set(variable, present)
        return self._first_tokens[variable] if old_value is Token.MISSING else token

    def erase(self, variable: ContextVar[Any]) -> None:
        """Take the value of a variable away."""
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
    # Only its text tells whether a token is used, and only the garbage collector knows its context.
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
    """Takes the place of the manager from ``decimal.localcontext``, which cannot be given its two contexts."""

    def __init__(self, inside: decimal.Context, outside: decimal.Context) -> None:
        self._inside = inside
        self._outside = outside

    def __enter__(self) -> decimal.Context:
        decimal.setcontext(self._inside)
        return self._inside

    def __exit__(self, *_: object) -> None:
        decimal.setcontext(self._outside)


def _reduce_local_context(manager: Any) -> Any:
    """Learn the manager's two contexts by using it, where that affects nobody."""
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
