"""Decorators for methods of replicated classes, such as ``readonly``, and the method flags that are derived from them.

Handles and replicas use the flags to decide how to treat a call: whether it bypasses the log, may wait (``PARKS``),
contains an await (``SUSPENDS``), needs the event loop (``ON_LOOP``), acquires (``ACQUIRES``), releases (``RELEASES``),
and so on. A method that declares the parameter ``_concoord_command`` receives its call's context, and may wait.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial, wraps
from inspect import Parameter
from types import CellType, CoroutineType, FunctionType, MethodType
from typing import Any, NoReturn, Protocol, TypeVar, cast

from concoord_ray.errors import ConfigurationError
from concoord_ray.interpreter.cpython.code_objects import can_suspend
from concoord_ray.protocol.commands import BlockCalls, InCaller, MethodFlag, Shape
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.accepted_calls import OPERATORS
from concoord_ray.runtime.class_members import functions_in, getter_of, user_defined_attribute
from concoord_ray.runtime.context import executing
from concoord_ray.runtime.safe_repr import read_signature
from concoord_ray.runtime.tail_calls import WHAT_TO_WRITE
from concoord_ray.runtime.typed import DirectMethod

_F = TypeVar("_F", bound=Callable[..., Any])
_C = TypeVar("_C", bound=type)
_T_co = TypeVar("_T_co", covariant=True)
_READONLY = "__concoord_readonly__"
_BLOCKING = "__concoord_blocking__"
_AWAITS_LOSS = "__concoord_awaits_loss__"
_IN_CALLER = "__concoord_in_caller__"
_RELEASES = "__concoord_gives_back__"
_ACQUIRES = "__concoord_takes__"
_UNDOABLE = "__concoord_undoable__"
_BY_RECEIPT = "__concoord_by_receipt__"
_AUDITED = "__concoord_audited__"
_STORES = "__concoord_stores__"
#: The flags for each of the attributes above, which the decorators set on a method.
_FLAGS = {
    _READONLY: MethodFlag.READONLY,
    _BLOCKING: MethodFlag.PARKS,
    _AWAITS_LOSS: MethodFlag.AWAITS_LOSS,
    _IN_CALLER: MethodFlag.IN_CALLER,
    _RELEASES: MethodFlag.RELEASES,
    _ACQUIRES: MethodFlag.ACQUIRES,
    _UNDOABLE: MethodFlag.UNDOABLE,
    _BY_RECEIPT: MethodFlag.BY_RECEIPT,
    _AUDITED: MethodFlag.AUDITED,
}
#: The parameter in which a method receives the ``CallContext`` of its call. Callers do not see it.
COMMAND = "_concoord_command"


def readonly(method: _F) -> _F:
    """Mark a method as read-only, so that its calls bypass the log and are faster.

    The calls are still linearizable, and are safe to retry. The method runs only on the leader, after a majority of
    acceptors has confirmed the leadership. If its code may change a value, as ``self.items.pop()`` does, its calls go
    through the log after all. A change inside a library cannot be seen, and would be lost in a failover. Under
    ``concoord_local`` such a call raises NotDeterministic.

    A call also goes through the log if it fills a cache or has an idempotency key, and takes as long as a write if it
    reads a clock. The method may write a file, as to export the state. It does so on the leader's node, possibly more
    than once after a failure, or on every replica if it plainly changes an attribute of ``self``.

    Args:
        method: A method that does not modify its object.

    Returns:
        The same method.

    Examples:
        ```python
        @concoord.replicated
        class Account:
            def __init__(self, balance):
                self._balance = balance

            @concoord.readonly
            def balance(self):
                return self._balance

        print(Account.remote(100).balance())  # 100
        ```
    """
    setattr(method, _READONLY, True)
    return method


def is_readonly(method: Callable[..., Any]) -> bool:
    """Return whether a method is marked ``@readonly``."""
    return hasattr(method, _READONLY)


def may_wait(method: Callable[..., Any]) -> bool:
    """Return whether a method is marked ``@blocking``, or with a mark that implies it."""
    return hasattr(method, _BLOCKING)


def blocking(method: _F) -> _F:
    """Mark a method that may wait in a primitive, such as a ``DEvent`` or ``DLock`` in an attribute.

    The mark lets ``ray.cancel`` remove a waiting call from its queue. A method with a ``_concoord_command`` parameter
    does not need it.

    Args:
        method: A method that returns the result of the primitive's waiting call.

    Returns:
        The same method.

    Examples:
        ```python
        from concoord_ray.threadingobject import DEvent

        @concoord.replicated
        class Gate:
            def __init__(self):
                self.opened = DEvent()

            @concoord.blocking
            def wait(self, timeout=None):
                return self.opened.wait(timeout)

        print(Gate.remote().wait(timeout=0.01))  # False
        ```
    """
    setattr(method, _BLOCKING, True)
    return method


def acquires(method: _F) -> _F:
    """Mark a blocking method that acquires something for its caller, such as a lock, a permit or a queue item.

    If the caller never saw the result, what the call acquired would be leaked. So for a marked method, dropping the
    ``ObjectRef`` of an unfinished call cancels the call, like ``ray.cancel``. Calls of other methods continue when
    their refs are dropped, as on a Ray actor.

    The decorator does not release anything when a holder dies, or when a call is cancelled after it has run. Only the
    primitives do that, so keep permits in a ``DSemaphore`` from ``concoord_ray.threadingobject``, not in a plain
    counter.

    If a class has both an ``acquire`` and a ``release`` method, they count as marked, unless ``acquire`` awaits.

    Args:
        method: The acquiring method.

    Returns:
        The same method.

    Examples:
        ```python
        @concoord.replicated
        class Inbox:
            def __init__(self):
                self.letters = asyncio.Queue()

            def put(self, letter):
                self.letters.put_nowait(letter)

            @concoord.acquires
            async def take(self):
                return await self.letters.get()

        inbox = Inbox.remote()
        letter = inbox.take.remote()
        inbox.put("hello")
        print(ray.get(letter))  # hello
        ```
    """
    setattr(method, _ACQUIRES, True)
    return blocking(method)


def undoable(method: _F) -> _F:
    """Mark a method, such as ``put``, that takes effect atomically at the moment when it returns a result.

    The method has no effect while it waits, or if it raises. Cancelling a call undoes the effect. Unlike other blocking
    methods, it accepts an idempotency key, and an exception does not consume the key. A call with a key cannot be
    undone.
    """
    setattr(method, _UNDOABLE, True)
    return blocking(method)


def releases(method: _F) -> _F:
    """Mark a method that releases something, such as a lock or a permit, so that its calls are never abandoned.

    The client retries such a call until it is executed or the session ends. No timeout, cancellation, Ctrl-C or missing
    leader stops it. The call is executed once, so do not retry it yourself after OutcomeUnknown. The ensemble never
    calls the method on its own, not even for a holder that has died.

    The call is executed even while its object is quarantined, unless a ``@releases`` method caused the quarantine. If
    the quarantined object's state is unavailable, the call returns None, and the method runs when the quarantine ends.
    Any exception that it raises then is lost.

    Args:
        method: The releasing method, which must not wait.

    Returns:
        The same method.

    Examples:
        ```python
        from concoord_ray.threadingobject import DSemaphore

        @concoord.replicated
        class CarPark:
            def __init__(self, places):
                self.places = DSemaphore(places)

            @concoord.acquires
            def enter(self):
                return self.places.acquire()

            @concoord.releases
            def leave(self):
                self.places.release()

        car_park = CarPark.remote(2)
        print(car_park.enter())  # True
        car_park.leave()
        ```
    """
    setattr(method, _RELEASES, True)
    return method


#: Saved classes may refer to the decorators by these names.
takes = acquires
gives_back = releases


def stores(**shapes: Shape) -> Callable[[_C], _C]:
    """Declare the parameters whose values a class of this package, such as ``Map``, only stores, in all its methods.

    The class receives them still pickled, so replicas need not load them. It must return them through ``for_reader`` or
    in a record of ``protocol.payloads``, and inspect them only through ``opened`` (see ``values.opaque_values``). A
    ``Shape`` says where an argument has such values: as a whole, in each item, and so on.
    """

    def declare(cls: _C) -> _C:
        setattr(cls, _STORES, shapes)
        return cls

    return declare


def stored_shapes(cls: type) -> Mapping[str, Shape]:
    """Return what ``@stores`` has declared. A user's subclass declares nothing, since its code may read any value."""
    return getattr(cls, _STORES, {}) if str(cls.__module__).startswith(f"{PACKAGE}.") else {}


def awaits_loss(method: _F) -> _F:
    """Mark a blocking method that returns True once its caller has lost something, such as a lock.

    A client that cannot renew its lease cannot receive a reply either, so it completes the call locally with True.
    """
    setattr(method, _AWAITS_LOSS, True)
    return blocking(method)


def by_receipt(method: _F) -> _F:
    """Mark a method, such as ``ack``, to which callers send a delivery's receipt instead of the ``Delivery``.

    This omits the delivery's item, which may be large, or which its consumer may have made unpicklable.
    """
    setattr(method, _BY_RECEIPT, True)
    return method


def audited(method: _F) -> _F:
    """Mark an administrative method, such as ``force_release``, whose calls the leader writes to the audit log.

    A call is not logged if it raises, or returns False to say that it did nothing. Nor is it logged if ``self`` is just
    an attribute inside a user's object, rather than the replicated object itself.
    """

    @wraps(method)
    def call_and_audit(self: object, /, *args: Any, **kwargs: Any) -> Any:
        result = method(self, *args, **kwargs)
        if result is not False and (call := executing()) is not None:
            effects = call.effects
            if effects.is_object(call.object_id, self):
                effects.audit(call, f"{method.__name__} of {effects.named(call.object_id)}")
        return result

    setattr(call_and_audit, _AUDITED, True)
    return cast("_F", call_and_audit)


def in_caller(how: InCaller) -> Callable[[_F], _F]:
    """Mark a method that the handle implements in the caller's process, by calling other methods of the object.

    The marked method supplies only the signature and the docstring, and raises ``OnlyByHandle``.
    """

    def mark(method: _F) -> _F:
        setattr(method, _IN_CALLER, how)
        return method

    return mark


def with_block(
    enter: str, leave: str, *, grant: str = "", shared: tuple[str, ...] = (), reports_errors: bool = False
) -> Callable[[_F], _F]:
    """Mark a method, such as ``holding``, that returns a context manager which calls ``enter`` and then ``leave``.

    The ``with`` block runs in the caller's process, so the handle brackets it with calls of the methods named ``enter``
    and ``leave``. ``enter`` gets the marked method's arguments. ``leave`` gets those named in ``shared``, the result of
    ``enter`` as the parameter named by ``grant``, and with ``reports_errors`` the text of any exception in the block.
    """

    def mark(method: _F) -> _F:
        parameters = tuple(read_signature(method).parameters)[1:]
        calls = BlockCalls(
            enter=enter, leave=leave, grant=grant, shared=shared, reports_errors=reports_errors, parameters=parameters
        )
        return in_caller(calls)(method)

    return mark


def in_caller_methods(cls: type, methods: Mapping[str, int]) -> dict[str, InCaller]:
    """Return the declarations of the methods that run in the caller's process, by name."""
    names = (name for name, flags in methods.items() if flags & MethodFlag.IN_CALLER)
    return {name: getattr(user_defined_attribute(cls, name), _IN_CALLER) for name in names}


class OnlyByHandle(TypeError):
    """Raised when a ``with`` block or an ``@in_caller`` method is used on the object itself, and not on its handle."""

    def __init__(self, text: str = "") -> None:
        super().__init__(text or f"This works only on a handle, and not inside a replicated method. {WHAT_TO_WRITE}")


def refuse_block(*_: object) -> NoReturn:
    """Raise OnlyByHandle. This is a primitive's ``__enter__`` and the like, which its handle must not expose."""
    raise OnlyByHandle


class Block(Protocol[_T_co]):
    """A context manager for ``with`` and ``async with`` that acquires on entering and releases on leaving."""

    def __enter__(self) -> _T_co: ...

    def __exit__(self, *exception: object) -> None: ...

    async def __aenter__(self) -> _T_co: ...

    async def __aexit__(self, *exception: object) -> None: ...


class Grant(Block[_T_co], Protocol):
    """One acquisition of a lock or semaphore, as returned by ``holding(...)``.

    Use it in a ``with`` block, or call ``acquire`` and ``release``. Each method also has an ``.aio`` form. For another
    acquisition, call ``holding`` again.

    Its methods affect only this grant, so a late release cannot free another holder's lock. They work from any thread
    or task and, once the grant is acquired, from any process that it is passed to. The grant still ends with the
    process or Ray task that acquired it.

    With ``detach=True``, the grant outlives that process or task, and ``release`` is idempotent, so a retried task may
    call it. After the grant has ended, ``release`` frees nothing, and raises GrantLost only if the grant's expiry is
    still on record.

    Examples:
        ```python
        connections = concoord.Semaphore.remote(3)
        grant = connections.holding(ttl=30)
        grant.acquire()
        grant.extend(60)
        grant.release()
        print(connections.value())  # 3
        ```
    """

    #: ``acquire()`` waits for the grant and returns True. After the ``timeout`` that was given to ``holding``, it
    #: returns False, and is safe to retry.
    acquire: DirectMethod[[], bool]
    #: ``extend(seconds)`` renews the ``ttl``, counted from now. It raises GrantLost if the grant has ended. Safe to
    #: retry.
    extend: DirectMethod[[float], bool]
    #: ``lost()`` waits until the grant ends. It returns False if the grant was released during the wait, and True if it
    #: was lost or had already ended.
    lost: DirectMethod[[], bool]
    #: ``release()`` releases the grant, even before the end of its ``with`` block. It raises GrantLost if the grant has
    #: already ended and is not detached.
    release: DirectMethod[[], None]


class FencedGrant(Grant[int], Protocol):
    """The ``Grant`` of a ``Lock``, an ``RLock`` or a ``MultiLock``, which also has a fencing token.

    Examples:
        ```python
        grant = concoord.Lock.remote().holding(ttl=30)
        with grant as token:
            print(grant.token == token)  # True
        ```
    """

    #: The fencing token, once the grant is acquired.
    token: int


def positional_names(parameters: Iterable[Parameter]) -> tuple[str, ...]:
    """Return the names of the parameters that can be given by position, without ``*args``."""
    return tuple(parameter.name for parameter in parameters if parameter.kind < Parameter.VAR_POSITIONAL)


def run_to_completion(coroutine: Any) -> Any:
    """Run a coroutine without an event loop, and return its result. Any other value is returned unchanged.

    This is for ``@readonly`` methods and timer callbacks, which cannot wait. Raises TypeError if it suspends.
    """
    if type(coroutine) is not CoroutineType:
        return coroutine
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    coroutine.close()
    raise TypeError(
        f"{coroutine.__qualname__} awaits something that is not ready, but a @readonly method or the callback of "
        f"concoord.call_later cannot wait. It has run up to there. Await in a method that is not @readonly."
    )


def method_flags(cls: type) -> dict[str, int]:
    """Return the flags of a class's public methods, properties and ``OPERATORS``, by name.

    A class with ``acquire`` and ``release`` is treated as a lock, so these methods need no ``@acquires`` or
    ``@releases``. The exception is an async ``acquire`` that awaits, which behaves as it would on a Ray actor.
    """
    members = {name: user_defined_attribute(cls, name) for name in dir(cls)}
    functions = (function for member in members.values() for function in _functions_of(member))
    class_flags = MethodFlag.ON_LOOP if any(map(inspect.iscoroutinefunction, functions)) else MethodFlag.PLAIN
    # ``MultiLock`` and ``Condition`` operate on other locks directly, so this package's locks and conditions get lock
    # arguments as objects, not as handles. A user's subclass gets handles.
    if members.get("_SHARES_LOCKS") and cls.__module__.startswith(f"{PACKAGE}."):
        class_flags |= MethodFlag.SHARES_LOCKS
    methods: dict[str, int] = {}
    for name, member in members.items():
        # ``refuse_block`` is a primitive's placeholder for ``__enter__`` and the like, which only raises.
        is_public = not name.startswith("_") or (name in OPERATORS and member is not refuse_block)
        method = getter_of(member)
        if is_public and callable(method) and not inspect.isclass(method):
            property_flag = MethodFlag.PLAIN if method is member else MethodFlag.PROPERTY
            methods[name] = int(class_flags | property_flag | _flags_of(method))
    _mark_as_lock(methods, acquire="acquire", release="release")
    _mark_as_lock(methods, acquire="__enter__", release="__exit__")
    for name, flags in methods.items():
        if flags & MethodFlag.RELEASES:  # A release never waits, even if it has a ``_concoord_command``.
            methods[name] = flags & ~int(MethodFlag.PARKS)
    return methods


def _flags_of(method: Callable[..., Any]) -> MethodFlag:
    """Return the flags that follow from a method's own decorators, parameters and bytecode."""
    flags = MethodFlag.PLAIN
    if _has_command_parameter(method):
        flags |= MethodFlag.TAKES_COMMAND | MethodFlag.PARKS
    for mark, flag in _FLAGS.items():  # Each decorator has set an attribute on the method.
        if getattr(method, mark, False) is not False:
            flags |= flag
    # A read cannot be suspended, so an async read has to run to completion at once.
    if not flags & MethodFlag.READONLY and any(can_suspend(function.__code__) for function in _functions_of(method)):
        flags |= MethodFlag.SUSPENDS | MethodFlag.PARKS
    return flags


def _mark_as_lock(methods: dict[str, int], *, acquire: str, release: str) -> None:
    """If a class has both methods, add the flags of ``@acquires`` and ``@releases`` to them."""
    if acquire not in methods or release not in methods or methods[acquire] & MethodFlag.SUSPENDS:
        return
    methods[acquire] |= int(MethodFlag.ACQUIRES | MethodFlag.PARKS)
    if not methods[release] & MethodFlag.SUSPENDS:  # A method with ``@releases`` must not wait.
        methods[release] |= int(MethodFlag.RELEASES)


def _functions_of(member: Any) -> Iterator[FunctionType]:
    """Yield the functions in a class's member, and those in their closures: not every decorator uses ``wraps``."""
    if isinstance(member, (FunctionType, MethodType, partial)):
        for function in functions_in(member):
            yield function
            cells = (cell for cell in function.__closure__ or () if cell != CellType())  # Skip the unset ones.
            yield from (cell.cell_contents for cell in cells if type(cell.cell_contents) is FunctionType)


def check_names(cls: type, methods: Mapping[str, int]) -> None:
    """Raise ConfigurationError if an attribute of every handle would shadow one of the class's methods."""
    for name, flags in methods.items():
        if (name == "name" or name.startswith("concoord_")) and not flags & MethodFlag.PROPERTY:
            raise ConfigurationError(
                f"{cls.__qualname__}.{name} could not be called: {name!r} is an attribute of every handle. Give the "
                f"method another name, or, if only other methods call it, one that starts with _."
            )


def with_command(
    method: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any], command: Any
) -> tuple[Any, ...]:
    """Add ``command`` to a call's arguments as the ``_concoord_command`` of the bound ``method``.

    Callers omit that parameter, so ``args`` that extend to its position would clash with a keyword. ``command`` is then
    inserted among them. Otherwise it is added to ``kwargs``, in place. Return the positional arguments.
    """
    if args:
        parameters = read_signature(method).parameters
        names = [name for name, parameter in parameters.items() if parameter.kind < Parameter.VAR_POSITIONAL]
        position = names.index(COMMAND) if COMMAND in names else len(args)
        if position < len(args):
            return (*args[:position], command, *args[position:])
    kwargs[COMMAND] = command
    return args


def _has_command_parameter(method: Callable[..., Any]) -> bool:
    try:
        return COMMAND in read_signature(method).parameters
    except (TypeError, ValueError):  # A builtin without a signature.
        return False
