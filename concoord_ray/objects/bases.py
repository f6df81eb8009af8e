"""The base classes of the built-in objects, such as ``Lock`` and ``Queue``.

Each class can be used in two ways. First, ``concoord.Lock.remote()`` creates a replicated object of the class. Second,
a user's class can store an instance in an attribute, usually under ConCoord's name ``threadingobject.DLock``. If a call
has to wait in such an instance, it is parked and the primitive's method returns ``PARKED``, which the user's method
must return too (``runtime.tail_calls``).
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterable
from types import FunctionType
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from typing_extensions import Self, Unpack, override

from concoord_ray.protocol.reports import Inspection
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.context import CallContext, executing
from concoord_ray.runtime.inspection import inspect
from concoord_ray.runtime.methods import COMMAND, is_readonly, readonly, refuse_block
from concoord_ray.runtime.primitives import Primitive
from concoord_ray.runtime.tail_calls import check_may_change
from concoord_ray.runtime.typed import Options, Typed, TypedCreator, TypedMethod, method
from concoord_ray.runtime.waiting import WaitQueue

T = TypeVar("T")
_F = TypeVar("_F", bound=Callable[..., Any])


class NoSuchMethod:
    """The type that type checkers give to a misspelled method of a built-in object. It appears in their errors."""


class Builtin(Typed):
    """Base of all built-in objects. It adds no behaviour, and only describes their handles to type checkers."""

    if TYPE_CHECKING:

        @property
        def name(self) -> str | None:
            """The name by which ``concoord.get`` finds the object, or None if it has no name. Only handles have it."""
            ...

        def __getattr__(self, name: str) -> NoSuchMethod: ...


class BuiltinContainer(Builtin):
    """Base of the built-in objects that have type parameters, such as ``Queue[T]``.

    Their constructor arguments are not type-checked, because this class replaces the precise signatures of ``Typed``.
    With those signatures, mypy would not infer the type ``Queue[Any]`` for ``Queue.remote()``.
    """

    if TYPE_CHECKING:

        @classmethod
        def remote(cls, /, *args: Any, **kwargs: Any) -> Self:
            """Create an object, and return its handle."""
            ...

        @classmethod
        async def aio(cls, /, *args: Any, **kwargs: Any) -> Self:
            """Create an object without blocking the event loop, and return its handle."""
            ...

        @classmethod
        def options(cls, /, **options: Unpack[Options]) -> TypedCreator[..., Self]:  # type: ignore[override]
            """Return a copy of the class that creates objects with these ``Options``, such as a name."""
            ...


class Enterable(Generic[T]):
    """Tells type checkers that ``with handle`` gives a ``T``.

    At run time, every handle that has ``acquire`` and ``release`` supports ``with``. A class without ``release``
    declares its block, by ``@with_block`` on ``__enter__``. Inside a method, ``with`` on the primitive itself raises.
    """

    if TYPE_CHECKING:

        def __enter__(self) -> T: ...

        def __exit__(self, *exception: object) -> None: ...

        async def __aenter__(self) -> T: ...

        async def __aexit__(self, *exception: object) -> None: ...

    else:
        __enter__ = __exit__ = __aenter__ = __aexit__ = refuse_block


def operation(function: _F) -> _F:
    """Wrap a public method of a primitive to check and normalize the calls that users' methods make.

    The wrapper raises TypeError if a method changes a primitive after its call was parked, when it must only return, or
    writes ``await`` before the operation, whose result is not awaitable. It also strips the ``_concoord_command``
    argument (a ``CallContext``), which objects written for ConCoord pass, as in ``lock.acquire(_concoord_command)``.
    """
    changes = not is_readonly(function)

    @functools.wraps(function)
    def checked(*args: Any, **kwargs: Any) -> Any:
        if changes and (call := executing()) is not None and call.stage:  # ``stage`` is set once user code has run.
            check_may_change(call, args[0], sys._getframe(1))
        if kwargs:
            kwargs.pop(COMMAND, None)
        for argument in args:
            if type(argument) is CallContext:
                return function(*(other for other in args if other is not argument), **kwargs)
        return function(*args, **kwargs)

    return cast("_F", checked)


def attribute(getter: Callable[[Any], T]) -> TypedMethod[[], T]:
    """Make a read-only property, like ``threading.Barrier.parties``. On a handle, it is called like a method."""
    return cast("TypedMethod[[], T]", property(readonly(getter)))


class BuiltinPrimitive(Primitive, Builtin):
    """Base of the built-in objects in which calls can wait. ``Primitive`` has the hooks that a subclass overrides."""

    #: The waiting calls. A class with several queues overrides ``_wait_queues`` instead.
    _queue: WaitQueue

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Apply ``operation`` to the public methods of built-in classes. Users' subclasses are left unchanged."""
        super().__init_subclass__(**kwargs)
        if cls.__module__.startswith(f"{PACKAGE}.objects."):
            for name, member in list(vars(cls).items()):
                if type(member) is FunctionType and not name.startswith("_"):
                    setattr(cls, name, operation(member))

    @method
    @readonly
    def inspect(self) -> Inspection:
        """Return the object's current holders and waiting calls."""
        calls_of_lost = getattr(self, "_watchers", ())
        return inspect(self, calls_of_lost)

    @override
    def _wait_queues(self) -> Iterable[WaitQueue]:
        return (self._queue,)

    def _shown_name(self) -> str:
        """Return the class's name for a repr. Built-in classes use ConCoord's names, as in ``<DSemaphore count=0>``."""
        cls = type(self)
        return f"D{cls.__name__}" if cls.__module__.startswith(f"{PACKAGE}.") else cls.__name__
