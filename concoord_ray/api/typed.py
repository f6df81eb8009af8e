"""``Typed`` and ``@method``, with which mypy and pyright check a user's handles. Both do nothing at run time.

Python's types cannot derive a handle's methods from a class, and mypy ignores what a class decorator returns. So to
type checkers a handle is an instance of the class itself, whose marked methods have ``remote`` and ``aio``.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, overload

from concoord_ray.protocol.tags import stored

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from concoord_ray.api.decorator import Options, ReplicatedClass
    from concoord_ray.api.handle import Method

P = ParamSpec("P")
T = TypeVar("T")


@stored("Typed")
class Typed:
    """A base class that tells type checkers what ``@replicated`` adds. Annotate handles with the class itself."""

    __slots__ = ()

    if TYPE_CHECKING:

        @classmethod
        def remote(cls: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
            """See ``ReplicatedClass``."""
            ...

        @classmethod
        async def aio(cls: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
            """See ``ReplicatedClass``."""
            ...

        @classmethod
        def options(cls: Callable[P, T], /, **options: Unpack[Options]) -> ReplicatedClass[P, T]:
            """See ``ReplicatedClass``."""
            ...

        @classmethod
        def __wrapped__(cls: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...


@overload
def method(function: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Method[P, T]: ...


@overload
def method(function: Callable[Concatenate[Any, P], T]) -> Method[P, T]: ...


def method(function: Callable[..., Any]) -> Any:
    """Tell type checkers that a method has ``remote``, ``aio`` and ``options``. Put it above other decorators."""
    return function
