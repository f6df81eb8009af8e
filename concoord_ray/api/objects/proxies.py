"""Provide ``proxy``, which lets a handle stand in for its object in code that knows nothing of handles."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from typing import Any, Protocol, TypeVar, get_origin, overload

from concoord_ray.inputs.quoting import quoted
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.protocol.commands import PROXY_DESCRIBE, MethodFlag
from concoord_ray.runtime.accepted_calls import builtin_class_of
from concoord_ray.runtime.safe_repr import annotations_of

T = TypeVar("T")
_AWAITABLE_HINT = re.compile(r"(<class ')?[\w.]*\b(Awaitable|Coroutine|Future)\b")


class _Decorated(Protocol[T]):
    """A class with ``@replicated``, as type checkers see it."""

    def remote(self, *args: Any, **kwargs: Any) -> Handle[T]: ...


@overload
def proxy(handle: object, cls: _Decorated[T]) -> T: ...


@overload
def proxy(handle: object, cls: Callable[..., T]) -> T: ...


def proxy(handle: object, cls: Any) -> Any:
    """Return a stand-in for a replicated object, for code that expects the object itself.

    Results are copies, as with the managers of ``multiprocessing``, so ``graph[1][2]["weight"] = 5`` raises TypeError.
    That suits a storage backend, and not a container that hands out live parts. What a method changes in its arguments
    is changed in yours too, when it returns.

    Each use of a public method, attribute, property or operator is one linearizable call. Plain methods block, and
    async methods are awaited. A method that is plain in ``cls`` blocks even if the object's class overrides it with an
    async method. Private names raise AttributeError. A generator that is passed as an argument is first read to its
    end.

    Like a handle, a proxy can be passed to tasks and actors, and keeps an unnamed object alive. In an argument, the
    object's own proxy arrives as ``self``. Other objects can store the proxy and pass it on, but need the handle for
    calls.

    Args:
        handle: The object's handle.
        cls: The object's class, or one of its base classes.

    Returns:
        A proxy, for which ``isinstance(proxy, cls)`` is true.

    Raises:
        TypeError: If the object is not an instance of ``cls``, or is a built-in object such as a ``Lock``.

    Examples:
        ```python
        import collections

        handle = concoord.replicated(collections.deque).remote([1, 2], maxlen=3)
        recent = concoord.proxy(handle, collections.deque)
        recent += [3, 4]
        print(isinstance(recent, collections.deque), list(recent), recent.maxlen)  # True [2, 3, 4] 3
        ```
    """
    cls = get_origin(cls) or cls  # As in ``deque[int]``.
    if not isinstance(handle, Handle) or not isinstance(cls, type):
        raise TypeError(
            f"proxy({quoted(handle)}, {quoted(cls)}): pass the handle of a replicated object, and then its class."
        )
    info = handle.concoord_info()
    if info.is_family:
        raise TypeError(f"{handle!r} is not one object. Write concoord.proxy(family[key], {cls.__name__}).")
    if builtin_class_of(info):
        raise TypeError(f"{handle!r} is a shipped object, which has no proxy. Use the handle itself.")
    kinds = handle.concoord_proxy_method(PROXY_DESCRIBE, MethodFlag.READONLY)(cls)
    if kinds is None:
        raise TypeError(
            f"The object of {handle!r} is not an instance of {cls.__module__}.{cls.__qualname__}. Pass the object's "
            f"class, or one of its base classes."
        )
    handle.concoord_refresh()  # An upgrade may have turned a method into a property.
    # Code that was written for ``cls`` would never await an async override, so the call would never be made.
    blocking = {name: "plain" for name, kind in kinds.items() if kind == "async" and _is_plain_method(cls, name)}
    return handle.concoord_proxy(cls, kinds | blocking)


def _is_plain_method(cls: type, name: str) -> bool:
    """Return whether ``cls`` has a method of this name that its callers do not await."""
    # ``dir`` omits the methods of the metaclass, such as ``ABCMeta.register``, which ``getattr`` would find.
    method: Any = getattr(cls, name, None) if name in dir(cls) else None
    if name in ("__aenter__", "__aexit__", "__anext__") or not inspect.isroutine(method):
        return False
    if _AWAITABLE_HINT.match(str(annotations_of(method).get("return"))):  # An interface for async implementations.
        return False
    # A decorator's synchronous wrapper returns the coroutine of the async function that it wraps.
    return not inspect.iscoroutinefunction(inspect.unwrap(method, stop=inspect.iscoroutinefunction))
