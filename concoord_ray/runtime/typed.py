"""``Typed`` and ``@method`` let mypy and pyright check calls on handles. Neither does anything at run time.

Python's types cannot derive a handle's methods from a class, and mypy ignores what a class decorator returns. So to
type checkers a handle is an instance of the class itself, whose marked methods have ``remote`` and ``aio``.

The shipped objects are typed in the same way, so executors load this module, and it must not import ``api``. Instead it
defines protocols that stand for the classes ``Method`` and ``ReplicatedClass`` of ``api``.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Concatenate, Literal, ParamSpec, Protocol, TypedDict, TypeVar, overload

from typing_extensions import Self, Unpack

from concoord_ray.protocol.tags import stored

if TYPE_CHECKING:
    from ray import ObjectRef

P = ParamSpec("P")
T = TypeVar("T")
K_contra = TypeVar("K_contra", contravariant=True)
T_co = TypeVar("T_co", covariant=True)


class Options(TypedDict, total=False):
    """The options of ``@replicated(...)`` and ``.options(...)``.

    ```python
    concoord.Counter.options(name="visits", namespace="shop", get_if_exists=True).remote()
    print(concoord.list_objects())  # ['shop/visits']
    ```

    Ray's other options are accepted if they ask for something that a replicated object does anyway, such as
    ``max_restarts``. Those for an actor's own process, such as ``scheduling_strategy``, are ignored with one warning.
    All remaining options, such as ``num_gpus``, raise ConfigurationError, which says what to write instead.
    """

    #: The name by which ``concoord.get`` finds the object. A named object exists until it is deleted. An unnamed object
    #: exists until no process can reach it any more, like a Ray actor.
    name: str | None
    #: Makes the full name "namespace/name". By default there is no namespace, whatever the job's Ray namespace is.
    namespace: str | None
    #: If an object called ``name`` exists, use it unchanged. A warning is issued if the object has another version of
    #: this class, or was created with other arguments. If the object has a different class, ObjectExists is raised.
    get_if_exists: bool
    #: "detached" keeps even an object without a name until it is deleted. "non_detached" deletes an object with a
    #: name when the process that has created it ends, whoever else uses it.
    lifetime: Literal["detached", "non_detached"] | None
    #: The name of the ensemble that keeps the object. ``keyed()`` also takes a list, and spreads the keys over these.
    ensemble: str | Sequence[str] | None
    #: For ``keyed()``: the object for a key is deleted when it has had no call for this many seconds.
    idle_ttl: float | None
    #: The most calls of the object that are under way at once. The others wait in order. Reads, releases, timers,
    #: background tasks and waits in a primitive do not count. By default there is no limit.
    max_concurrency: int | None
    #: Whether a caller's later calls may pass one whose ``ObjectRef`` arguments are not ready. The default is False
    #: with ``max_concurrency=1``, and True with a higher limit. With none, it is True if a method is async or can wait.
    allow_out_of_order_execution: bool | None


class Keys(Iterator[str | int], AsyncIterator[str | int]):
    """The keys of a family, for ``for`` and ``async for``."""


class Family(Protocol[T_co]):
    """One object for each key, as ``Class.options(name=...).keyed(...)`` returns it. It can be pickled, like a handle.

    ```python
    visits = concoord.Counter.options(name="visits").keyed()
    visits["ann"].increment()
    print("ann" in visits, "bob" in visits, list(visits.keys()))  # True False ['ann']
    ```

    ``delete``, ``upgrade`` and ``get`` take a family, or its name, as they take an object.
    """

    @property
    def name(self) -> str | None:
        """The family's name. The object for a key is called ``name[17]`` or ``name['alice']``."""
        ...

    def __getitem__(self, key: str | int, /) -> T_co:
        """Return the handle for a key, without a call. The keys 1 and "1" differ, and others raise TypeError."""
        ...

    def __contains__(self, key: str | int, /) -> bool: ...

    @property
    def contains(self) -> TypedMethod[[str | int], bool]:
        """Return whether a key has an object now, as ``in`` does. This creates none, and does not count as its call."""
        ...

    @property
    def configure(self) -> TypedMethod[..., None]:
        """Replace all of the constructor's arguments, for the objects that any process creates from now on.

        Raises what ``keyed`` would, and then changes nothing. A retry is safe.
        """
        ...

    def keys(self) -> Keys:
        """Return an iterator over the keys that have an object, the oldest first. It reads them in pages.

        No key comes twice. One whose object is created or deleted meanwhile may be missing.
        """
        ...


class TypedCreator(Protocol[P, T_co]):
    """The static type of the result of ``cls.options(...)``. At run time that result is a ``ReplicatedClass``."""

    def remote(self, /, *args: P.args, **kwargs: P.kwargs) -> T_co:
        """Create an object, and return its handle."""
        ...

    async def aio(self, /, *args: P.args, **kwargs: P.kwargs) -> T_co:
        """Do the same as ``remote``, for asyncio."""
        ...

    def keyed(self, /, *args: P.args, **kwargs: P.kwargs) -> Family[T_co]:
        """Return a family with one object for each key."""
        ...

    def options(self, **options: Unpack[Options]) -> TypedCreator[P, T_co]:
        """Return the same class with other options."""
        ...


@stored("Typed")
class Typed:
    """A base class that tells type checkers what ``@replicated`` adds. Annotate handles with the class itself.

    ```python
    @concoord.replicated
    class Tally(concoord.Typed):
        def __init__(self, total: int) -> None:
            self._total = total

        @concoord.method
        def add(self, n: int) -> int:
            self._total += n
            return self._total

    tally: Tally = Tally.remote(10)  # A type checker would refuse Tally.remote("ten").
    print(tally.add(2))  # 12
    ```
    """

    __slots__ = ()

    if TYPE_CHECKING:

        @classmethod
        def remote(cls: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
            """Create an object, and return its handle."""
            ...

        @classmethod
        async def aio(cls: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
            """Do the same as ``remote``, for asyncio."""
            ...

        @classmethod
        def keyed(cls: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Family[T]:
            """Return a family with one object for each key. The decorator must have given the class a name."""
            ...

        @classmethod
        def options(cls: Callable[P, T], /, **options: Unpack[Options]) -> TypedCreator[P, T]:
            """Return the class with other ``Options``, such as a name."""
            ...

        @classmethod
        def __wrapped__(cls: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...


class _AnyMethod(Protocol):
    """The attributes of a ``Method`` that do not depend on its signature."""

    def __get__(self, instance: object, owner: type | None = None) -> Self: ...

    def options(self, *, timeout: float | None = None, idempotency_key: str | None = None, **of_ray: Any) -> Self:
        """Return this method with a ``timeout`` in seconds, or an ``idempotency_key`` that makes a call count once."""
        ...


class DirectMethod(Protocol[P, T_co]):
    """The static type of a method that can block or be awaited."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T_co:
        """Make the call, and wait for the result."""
        ...

    def aio(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T_co]:
        """Make the call, and await the result."""
        ...


class TypedMethod(_AnyMethod, DirectMethod[P, T], Protocol[P, T]):
    """The static type of a method that is decorated with ``@method``. It stands for a handle's ``Method``."""

    @overload
    def remote(self, *args: P.args, **kwargs: P.kwargs) -> ObjectRef[T]: ...

    @overload
    def remote(self, ref: ObjectRef[Any], /, *args: Any, **kwargs: Any) -> ObjectRef[T]: ...

    @overload
    def remote(self, first: Any, ref: ObjectRef[Any], /, *args: Any, **kwargs: Any) -> ObjectRef[T]: ...


@overload
def method(function: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> TypedMethod[P, T]: ...


@overload
def method(function: Callable[Concatenate[Any, P], T]) -> TypedMethod[P, T]: ...


def method(function: Callable[..., Any]) -> Any:
    """Tell type checkers that a method has ``remote``, ``aio`` and ``options``. Put it above other decorators.

    ```python
    @concoord.replicated
    class Greeter(concoord.Typed):
        @concoord.method
        @concoord.readonly
        def greet(self, name: str) -> str:
            return f"Hello, {name}"

    ref = Greeter.remote().greet.remote("Ada")  # A type checker knows that this is an ObjectRef[str].
    print(ray.get(ref))  # Hello, Ada
    ```
    """
    return function


class MethodWithDefault(_AnyMethod, Protocol[K_contra, T]):
    """The type of a method like ``dict.get``, whose result is not None if it is given a default."""

    @overload
    def __call__(self, key: K_contra, default: None = None) -> T | None: ...

    @overload
    def __call__(self, key: K_contra, default: T) -> T: ...

    def aio(self, key: K_contra, default: T | None = None) -> Coroutine[Any, Any, T | None]:
        """Make the call, and await the result."""
        ...

    def remote(self, key: K_contra | ObjectRef[Any], default: T | ObjectRef[T] | None = None) -> ObjectRef[T | None]:
        """Make the call, and return a reference to the result."""
        ...


def method_with_default(function: Callable[[Any, K_contra, T | None], T | None]) -> MethodWithDefault[K_contra, T]:
    """Do the same as ``method`` for a method like ``dict.get``. ``method`` would lose the overloads."""
    return function  # type: ignore[return-value]
