"""Transparent proxies, as returned by ``concoord.proxy``: they pass for an instance of the replicated object's class.

A proxy calls the class's methods and properties through its handle, so decorators such as ``@readonly`` apply. For any
other attribute it uses the generic calls of ``executor.state_machine.methods.proxy_calls``. An attribute's **kind**
says how to access it: "plain", "async" or "async generator" for a method, and otherwise "descriptor" or "value".
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
import weakref
from collections.abc import AsyncIterator, Callable, Iterator, Sized
from types import GeneratorType
from typing import Any, ClassVar, Protocol

from concoord_ray.client import calls
from concoord_ray.inputs.quoting import quoted
from concoord_ray.interpreter.cpython.value_uses import AWAITED, is_read_to_end, takes_items_from_self
from concoord_ray.protocol.commands import (
    PLAIN_TYPES,
    PROXY_CALL,
    PROXY_COPY,
    PROXY_GET,
    MethodFlag,
    ObjectInfo,
    any_has,
)
from concoord_ray.runtime.class_members import find_definition
from concoord_ray.runtime.lost_changes import refuse_lost_change
from concoord_ray.runtime.pickling.interface.values import ArgumentsBefore, proxy_of

_ARITHMETIC = "add sub mul matmul truediv floordiv mod divmod pow lshift rshift and or xor"
#: The operators that only read their operand, so that a copy of the operand will do.
_BINARY = frozenset(
    {f"__{side}{name}__" for name in _ARITHMETIC.split() for side in ("", "r", "i")}
    | {"__eq__", "__ne__", "__lt__", "__le__", "__gt__", "__ge__"}
)
_OTHERS = (
    "abs aenter aexit aiter anext bool bytes call ceil complex contains delitem enter exit float floor format getitem "
    "index int invert iter len neg next pos repr reversed round setitem str trunc"
)
_OPERATORS = _BINARY | {f"__{name}__" for name in _OTHERS.split()}


class _Proxied(Protocol):
    """The methods of a ``Handle`` that a proxy uses."""

    def concoord_info(self) -> ObjectInfo: ...

    def concoord_proxy_method(self, name: str, flags: int) -> Callable[..., Any]: ...

    def concoord_returning_arguments(self, method: Any) -> Any: ...

    def __getattr__(self, name: str) -> Callable[..., Any]: ...


def make_proxy(handle: _Proxied, cls: type, kinds: dict[str, str]) -> Any:
    """Return a proxy, without a call. ``kinds`` is the result of ``PROXY_DESCRIBE``."""
    operators = frozenset((name, kinds[name]) for name in _OPERATORS.intersection(kinds))
    made: Any = object.__new__(_proxy_class(cls, operators))
    object.__setattr__(made, "_concoord_handle", handle)
    object.__setattr__(made, "_concoord_kinds", kinds)
    return made


def is_proxy(value: object) -> bool:
    """Return whether a value is a proxy, whichever class it passes for."""
    return type(type(value)) is _ProxyType


class _ProxyType(type):
    """The metaclass of proxies. Libraries look at ``type(backend)`` to see which methods a backend overrides."""

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(f"The class of a proxy has no attribute {quoted(name)}.")
        return getattr(cls._concoord_class, name)


class _ObjectProxy(metaclass=_ProxyType):
    """The base of all proxies. It has no public attribute, since that would hide an attribute of the object."""

    __slots__ = ("__weakref__", "_concoord_handle", "_concoord_kinds")
    _concoord_class: ClassVar[type]
    _concoord_handle: _Proxied
    _concoord_kinds: dict[str, str]

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return self._concoord_class

    def __getattr__(self, name: str) -> Any:
        """Fetch the value of a remote attribute or property, or return a callable for a remote method."""
        # Refuse private names, but allow the class's special methods. If ``__array__`` were hidden, for example, NumPy
        # would silently iterate over the proxy instead.
        if not (name.startswith("__") and name in self._concoord_kinds):
            _check_public(self, name)
        flags = self._concoord_handle.concoord_info().methods.get(name)
        if flags is None or self._concoord_kinds.get(name) == "descriptor":  # Only the replica knows what it is.
            with _as_self(self):  # If the value contains the object itself, substitute this proxy.
                kind, value = _method_for(self, PROXY_GET)(name)
            if kind == "value":
                refuse_lost_change(value, name)
                return value
            method = functools.partial(_CALLS[kind], self, name)
            vars(method)["__name__"] = name
            return method
        if flags & MethodFlag.PROPERTY:
            value = _call(self, name)
            refuse_lost_change(value, name)
            return value
        method = functools.partial(_CALLS[self._concoord_kinds.get(name, "plain")], self, name)
        return functools.update_wrapper(method, _method_for(self, name))  # Libraries inspect a backend's signatures.

    def __setattr__(self, name: str, value: object) -> None:
        _check_public(self, name)
        _call(self, "__setattr__", name, value)

    def __delattr__(self, name: str) -> None:
        _check_public(self, name)
        _call(self, "__delattr__", name)

    def __repr__(self) -> str:
        return f"<proxy of {self._concoord_handle!r}>"

    def __eq__(self, other: object) -> bool:
        return self._concoord_handle == other._concoord_handle if isinstance(other, _ObjectProxy) else NotImplemented

    def __hash__(self) -> int:
        return hash(self._concoord_handle)

    def __reduce_ex__(self, _: object) -> tuple[Any, ...]:
        return proxy_of, (self._concoord_handle, self._concoord_class, self._concoord_kinds)

    def __deepcopy__(self, _: object = None) -> _ObjectProxy:
        # Libraries copy configurations that contain a backend, and a local copy would silently lose the writes. But
        # code that copies a container may change the copy.
        if issubclass(type(self), Sized):
            raise TypeError(
                f"A copy of the proxy of {self._concoord_handle!r} would be the same container. For a local copy, call "
                f"its copy(), or dict(...) or list(...). To share the container, pass its handle."
            )
        return self

    __copy__ = __deepcopy__


@functools.lru_cache(maxsize=256)
def _proxy_class(cls: type, operators: frozenset[tuple[str, str]]) -> type:
    """Return a proxy class with these (operator, kind) pairs. Python looks operators up only on the class."""
    members = {name: functools.partialmethod(_operate, name, kind) for name, kind in operators}
    common = {"__slots__": (), "__hash__": _ObjectProxy.__hash__, "_concoord_class": cls}
    # Compiled code sees through ``__class__``. With the same name, its error would be "expected Graph, got Graph".
    return _ProxyType(f"{cls.__name__}Proxy", (_ObjectProxy,), members | common)


def _check_public(proxy_object: _ObjectProxy, name: str) -> None:
    if name.startswith("_"):
        raise AttributeError(
            f"A proxy has only the public attributes of its {proxy_object.__class__.__name__}, not {quoted(name)}. "
            f"Run the code that needs it in a method of a replicated subclass, or let that subclass offer it under a "
            f"public name."
        )


def _method_for(proxy_object: _ObjectProxy, name: str) -> Callable[..., Any]:
    """Return the handle's ``Method`` for ``name``, or a new one for a generic proxy call. See ``_prepare``."""
    handle = proxy_object._concoord_handle
    methods = handle.concoord_info().methods
    if name in methods:  # ``getattr`` would find the handle's own ``name`` or ``__enter__``.
        return vars(handle)[name] if name in vars(handle) else handle.__getattr__(name)
    may_wait = any_has(methods, MethodFlag.SUSPENDS)  # The call may be async, or be queued behind an async call.
    return handle.concoord_proxy_method(name, int(MethodFlag.PARKS | MethodFlag.SUSPENDS) if may_wait else 0)


def _prepare(
    proxy_object: _ObjectProxy, name: str, args: Any, kwargs: dict[str, Any]
) -> tuple[Any, Any, dict[str, Any], ArgumentsBefore]:
    """Return the ``Method``, the arguments and a record of them, for a call of the object's attribute ``name``."""
    args = tuple(map(_sendable, args))
    kwargs = {keyword: _sendable(argument) for keyword, argument in kwargs.items()}
    handle = proxy_object._concoord_handle
    if name in handle.concoord_info().methods:
        method = _method_for(proxy_object, name)
    else:
        method = _method_for(proxy_object, PROXY_CALL)
        args = (name, *args)
    before = ArgumentsBefore(args, kwargs, hashes_leaves=False)
    return handle.concoord_returning_arguments(method) if before.can_change else method, args, kwargs, before


def _sendable(argument: Any) -> Any:
    return iter(list(argument)) if type(argument) is GeneratorType else argument


@contextlib.contextmanager
def _as_self(proxy_object: _ObjectProxy) -> Iterator[None]:
    """Within the block, decode the object's own handle as the proxy, since a result may refer back to ``self``."""
    # A weak reference, since the client's timers may inherit this context and would keep an unnamed object alive.
    reference = weakref.ref(proxy_object)

    def make(ensemble: str, info: ObjectInfo) -> Any:
        handle = calls.make_handle(ensemble, info)
        proxy = reference()
        return proxy if proxy is not None and handle == proxy._concoord_handle else handle

    token = calls.make_for_proxy.set(make)
    try:
        yield
    finally:
        calls.make_for_proxy.reset(token)


def _call(proxy_object: _ObjectProxy, name: str, /, *args: Any, **kwargs: Any) -> Any:
    if name != "__iter__":
        _refuse_partial_drain(proxy_object, name)
    method, args, kwargs, before = _prepare(proxy_object, name, args, kwargs)
    with _as_self(proxy_object):
        result = before.apply_changes(method(*args, **kwargs), name)
    if type(result) not in PLAIN_TYPES:
        refuse_lost_change(result, name)
    return _restore_sentinel(result, args, kwargs)


async def _call_async(proxy_object: _ObjectProxy, name: str, /, *args: Any, **kwargs: Any) -> Any:
    method, args, kwargs, before = _prepare(proxy_object, name, args, kwargs)
    with _as_self(proxy_object):
        result = before.apply_changes(await method.aio(*args, **kwargs), name)
    if type(result) not in PLAIN_TYPES:
        refuse_lost_change(result, AWAITED)
    return _restore_sentinel(result, args, kwargs)


def _refuse_partial_drain(proxy_object: _ObjectProxy, name: str) -> None:
    """Raise TypeError before a generator removes items from its object that the calling line might not read.

    The call runs the generator to its end. Call this directly from the function that the user has called.
    """
    _, function = find_definition(proxy_object._concoord_class.__mro__, name)
    function = inspect.unwrap(function) if inspect.isfunction(function) else None
    if not inspect.isgeneratorfunction(function) or not takes_items_from_self(function.__code__):
        return
    frame = sys._getframe(2)
    if not is_read_to_end(frame.f_code, frame.f_lasti, is_operator=name == "__iter__"):
        every = "list(proxy)" if name == "__iter__" else f"list(proxy.{name}(...))"
        raise TypeError(
            f"{function.__qualname__} removes the items that it yields. Through a proxy it runs to its end at once, so "
            f"unread items would be lost. It was not called. To take all items, write {every}. To take some, add a "
            f"method to a subclass that returns list(itertools.islice(self.{name}(), n))."
        )


def _restore_sentinel(result: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Preserve ``cache.get(key, MISSING) is MISSING``. A pickled copy of the sentinel would look like a real value."""
    if type(result) is not object:
        return result
    sentinels = [argument for argument in (*args, *kwargs.values()) if type(argument) is object]
    return sentinels[0] if len(sentinels) == 1 else result


async def _iterate_async(proxy_object: _ObjectProxy, name: str, /, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
    for item in await _call_async(proxy_object, name, *args, **kwargs):
        yield item


#: The function that calls a method, by the method's kind.
_CALLS: dict[str, Callable[..., Any]] = {"plain": _call, "async": _call_async, "async generator": _iterate_async}


def _operate(proxy_object: _ObjectProxy, name: str, kind: str, /, *args: Any, **kwargs: Any) -> Any:
    """Forward an operator to the replicated object. If the other operand is a proxy too, send a copy of its object."""
    if name in _BINARY and isinstance(args[0], _ObjectProxy):
        other = args[0]._concoord_handle
        # An object equals itself. Comparing it with a copy could fail, since the copy might be stale already.
        if name in ("__eq__", "__ne__") and other == proxy_object._concoord_handle:
            return name == "__eq__"
        args = (other.concoord_proxy_method(PROXY_COPY, MethodFlag.READONLY)(), *args[1:])
    if name in ("__exit__", "__aexit__"):
        args = (*args[:2], None)  # A traceback cannot be pickled.
    if name == "__iter__":
        _refuse_partial_drain(proxy_object, name)
    result = _CALLS[kind](proxy_object, name, *args, **kwargs)
    if name == "__getitem__":
        refuse_lost_change(result, name)
    # A replica sends None if ``__enter__`` returns ``self``, so ``with proxy as x`` must get the proxy back here.
    return proxy_object if result is None and name == "__enter__" else result
