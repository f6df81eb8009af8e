"""``Typed`` and ``@method`` let mypy and pyright check calls on handles. Neither does anything at run time.

Python's types cannot derive a handle's methods from a class, and mypy ignores what a class decorator returns. So to
type checkers a handle is an instance of the class itself, whose marked methods have ``remote`` and ``aio``.

The built-in objects are typed in the same way, so executors load this module, and it must not import ``api``. Instead
it defines protocols that stand in for the classes ``Method`` and ``ReplicatedClass`` of ``api``.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Literal,
    NamedTuple,
    ParamSpec,
    Protocol,
    TypedDict,
    TypeVar,
    overload,
)

from typing_extensions import Self, Unpack

from concoord_ray.inputs.durations import Duration
from concoord_ray.protocol.tags import stored

if TYPE_CHECKING:
    from ray import ObjectRef

P = ParamSpec("P")
T = TypeVar("T")
K_contra = TypeVar("K_contra", contravariant=True)
T_co = TypeVar("T_co", covariant=True)


class Options(TypedDict, total=False):
    """The options of ``@replicated(...)`` and ``.options(...)``.

    Ray's other actor options are accepted if a replicated object already behaves that way, as with ``max_restarts``.
    Options about an actor's own process, such as ``scheduling_strategy``, are ignored with one warning. All others,
    such as ``num_gpus`` or ``runtime_env``, raise a ConfigurationError that says what to write instead.

    Examples:
        ```python
        concoord.Counter.options(name="visits", namespace="shop", get_if_exists=True).remote()
        print(concoord.list_objects())  # ['shop/visits']
        ```
    """

    #: The name by which ``concoord.get`` finds the object. A named object exists until it is deleted. An unnamed object
    #: exists until no process can reach it any more, like a Ray actor.
    name: str | None
    #: Makes the full name "namespace/name". By default there is no namespace, whatever the job's Ray namespace is.
    namespace: str | None
    #: Whether to return the existing object if ``name`` is taken. ObjectExists is raised if it has another class, other
    #: settings or another Ray namespace. If it has never had this version of the class, calls through the handle raise
    #: ObjectExists until it is upgraded.
    get_if_exists: bool
    #: "detached" keeps even an unnamed object until it is deleted. "non_detached" deletes a named object when the
    #: process that created it exits, even if other processes still use it.
    lifetime: Literal["detached", "non_detached"] | None
    #: The name of the ensemble that stores the object. ``keyed()`` also accepts a list, and shards the keys across it.
    ensemble: str | Sequence[str] | None
    #: For ``keyed()``: delete a key's object after it has had no call for this many seconds.
    idle_ttl: Duration | None
    #: The maximum number of the object's calls that are in progress at once. Further calls wait in order. Reads,
    #: releases, timers, background tasks and calls that wait in a primitive do not count. By default there is no limit.
    max_concurrency: int | None
    #: Whether a caller's later calls may overtake a call whose ``ObjectRef`` arguments are not ready. The default is
    #: False with ``max_concurrency=1``, and True with a higher limit. Without a limit, it is True if any method is
    #: async or can wait.
    allow_out_of_order_execution: bool | None


class Keys(Iterator[str | int], AsyncIterator[str | int]):
    """The keys of a family, for ``for`` and ``async for``."""


class KeyResult(NamedTuple):
    """The outcome of one key's call in ``Family.each``."""

    key: str | int
    #: The method's result, or None if there is an error.
    value: Any
    #: The exception that a direct call would have raised, or None.
    error: Exception | None


class KeyResults(Iterator[KeyResult], AsyncIterator[KeyResult]):
    """The results of ``Family.each``, for ``for`` and ``async for``."""


class Family(Protocol[T_co]):
    """A collection of replicated objects of one class, with one object for each key (virtual actors).

    ``Class.options(name=...).keyed(...)`` returns it. ``family[key]`` is the handle for a string or integer key, whose
    object is created on its first call. A family can be pickled, like a handle. ``delete``, ``upgrade`` and ``get``
    accept a family, or its name, in place of an object.

    Examples:
        ```python
        visits = concoord.Counter.options(name="visits").keyed()
        visits["ann"].increment()
        print("ann" in visits, "bob" in visits, list(visits.keys()))  # True False ['ann']
        ```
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
        """Return whether a key currently has an object, like ``key in family``.

        This neither creates the object nor resets its ``idle_ttl``.
        """
        ...

    @property
    def configure(self) -> TypedMethod[..., None]:
        """Replace all constructor arguments for the objects that are created from now on, by any process.

        It takes the same arguments as ``keyed``, and raises the same errors, in which case nothing changes. Safe to
        retry.
        """
        ...

    def __len__(self) -> int:
        """Return the number of keys that have an object. The time grows with the ensemble's objects."""
        ...

    def each(
        self,
        keys: Iterable[str | int] | None = None,
        *,
        timeout: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> Any:
        """Call a method on many keys, as in ``for key, value, error in family.each().method(...)``.

        The calls are made as you iterate, with ``for`` or ``async for``, and the results come as they are ready. One
        key's error stops no other key. Methods that acquire or release something are refused.

        Args:
            keys: The keys to call. By default, all that have an object.
            timeout: The maximum time for each call, in seconds.
            idempotency_key: Makes a second run safe: a key that has executed the call only returns its result.

        Returns:
            An object with the methods of the family's class. Each returns an iterator over ``(key, value, error)``.
        """
        ...

    def keys(self, *, prefix: str | None = None) -> Keys:
        """Return an iterator over the keys that have an object, oldest first.

        The keys are read in pages, and none is repeated. A key whose object is created or deleted during the iteration
        may be missing.

        Args:
            prefix: If given, only the string keys that start with it are listed.

        Returns:
            An iterator for ``for`` and ``async for``.
        """
        ...


class TypedCreator(Protocol[P, T_co]):
    """The static type of the result of ``cls.options(...)``. At run time that result is a ``ReplicatedClass``."""

    def remote(self, /, *args: P.args, **kwargs: P.kwargs) -> T_co:
        """Create an object, and return its handle."""
        ...

    async def aio(self, /, *args: P.args, **kwargs: P.kwargs) -> T_co:
        """Create an object without blocking the event loop, and return its handle."""
        ...

    def keyed(self, /, *args: P.args, **kwargs: P.kwargs) -> Family[T_co]:
        """Return a family with one object for each key."""
        ...

    def options(self, **options: Unpack[Options]) -> TypedCreator[P, T_co]:
        """Return the same class with other options."""
        ...


@stored("Typed")
class Typed:
    """An optional base class that lets mypy and pyright check how a replicated class is created and called.

    It has no effect at run time. Mark the methods with ``@concoord.method``, and annotate handles with the class
    itself.

    Examples:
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
            """Create an object without blocking the event loop, and return its handle."""
            ...

        @classmethod
        def keyed(cls: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Family[T]:
            """Return a family with one object for each key. The decorator must have given the class a name."""
            ...

        @classmethod
        def options(cls: Callable[P, T], /, **options: Unpack[Options]) -> TypedCreator[P, T]:
            """Return a copy of the class that creates objects with these ``Options``, such as a name."""
            ...

        @classmethod
        def __wrapped__(cls: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...


class _AnyMethod(Protocol):
    """The attributes of a ``Method`` that do not depend on its signature."""

    def __get__(self, instance: object, owner: type | None = None) -> Self: ...

    def options(self, *, timeout: Duration | None = None, idempotency_key: str | None = None, **of_ray: Any) -> Self:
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
    """Tell type checkers that a method has ``remote``, ``aio`` and ``options`` on a handle.

    The decorator has no effect at run time. Put it above other decorators.

    Args:
        function: A method of a ``Typed`` class.

    Returns:
        The same method.

    Examples:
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
