"""Decorators for methods of replicated classes, such as ``readonly``, and the method flags that handles use."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial, wraps
from inspect import Parameter
from types import CellType, CodeType, CoroutineType, FunctionType, MethodType
from typing import Any, NoReturn, Protocol, TypeVar, cast

from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.commands import BlockCalls, InCaller, MethodFlag, Shape
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.accepted_calls import OPERATORS
from concoord_ray.runtime.class_members import functions_in, getter_of, own_attribute
from concoord_ray.runtime.context import executing
from concoord_ray.runtime.last_act import WHAT_TO_WRITE
from concoord_ray.runtime.safe_repr import read_signature
from concoord_ray.runtime.typed import DirectMethod

_F = TypeVar("_F", bound=Callable[..., Any])
_C = TypeVar("_C", bound=type)
_T_co = TypeVar("_T_co", covariant=True)
_READONLY = "__concoord_readonly__"
_BLOCKING = "__concoord_blocking__"
_AWAITS_LOSS = "__concoord_awaits_loss__"
_IN_CALLER = "__concoord_in_caller__"
_GIVES_BACK = "__concoord_gives_back__"
_TAKES = "__concoord_takes__"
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
    _GIVES_BACK: MethodFlag.GIVES_BACK,
    _TAKES: MethodFlag.TAKES,
    _UNDOABLE: MethodFlag.UNDOABLE,
    _BY_RECEIPT: MethodFlag.BY_RECEIPT,
    _AUDITED: MethodFlag.AUDITED,
}
_AWAITING = frozenset({dis.opmap["GET_AWAITABLE"], dis.opmap["GET_ANEXT"]})
#: The parameter in which a method receives the ``CallContext`` of its call. Callers do not see it.
COMMAND = "_concoord_command"


def readonly(method: _F) -> _F:
    """Mark a method that changes nothing. Its calls bypass the log, and are still linearizable.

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

    The method runs only on the leader, after a majority of acceptors has confirmed the leadership. A retry is safe.

    A change that such a method makes would be lost with the leader. So ``@replicated`` refuses one that assigns to an
    attribute of ``self``, and in ``concoord_local`` a call raises NotDeterministic if it has changed its object.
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
    """Mark a method that may wait. A method with a ``_concoord_command`` parameter does not need this mark.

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

    The mark lets the caller's process notice ``ray.cancel`` of such a call, and remove the call from its wait queue.
    """
    setattr(method, _BLOCKING, True)
    return method


def takes(method: _F) -> _F:
    """Mark a blocking method that takes something for its caller: a lock, a permit, an item of a queue.

    ```python
    @concoord.replicated
    class Inbox:
        def __init__(self):
            self.letters = asyncio.Queue()

        def put(self, letter):
            self.letters.put_nowait(letter)

        @concoord.takes
        async def take(self):
            return await self.letters.get()

    inbox = Inbox.remote()
    letter = inbox.take.remote()
    inbox.put("hello")
    print(ray.get(letter))  # hello
    ```

    If the caller never sees the result, whatever the call took is lost to all other callers. So dropping the
    ``ObjectRef`` of an unfinished call cancels the call, as ``ray.cancel`` does. Calls of other methods go on when
    their refs are dropped, as calls of a Ray actor do.

    This decorator does not release anything when a holder ends, or when a call is cancelled after it has run. Only
    primitives do that. So store permits in a ``DSemaphore`` of ``concoord_ray.threadingobject``, not in a plain count.
    """
    setattr(method, _TAKES, True)
    return blocking(method)


def undoable(method: _F) -> _F:
    """Mark a method, such as ``put``, that has its whole effect at the moment when it returns a result.

    It has none while it waits, or if it raises. Cancelling a call undoes the effect. Unlike other methods that may
    wait, such a method accepts an idempotency key, and its exceptions do not use the key up. A call with a key cannot
    be undone.
    """
    setattr(method, _UNDOABLE, True)
    return blocking(method)


def gives_back(method: _F) -> _F:
    """Mark a method that gives back a grant, such as ``release``. The method must not wait.

    ```python
    from concoord_ray.threadingobject import DSemaphore

    @concoord.replicated
    class CarPark:
        def __init__(self, places):
            self.places = DSemaphore(places)

        @concoord.takes
        def enter(self):
            return self.places.acquire()

        @concoord.gives_back
        def leave(self):
            self.places.release()

    car_park = CarPark.remote(2)
    print(car_park.enter())  # True
    car_park.leave()
    ```

    The caller's process sends such a call until it is executed or the session has ended: no timeout, cancellation,
    Ctrl-C or lack of a leader cancels it. The call is executed once. Do not repeat it after OutcomeUnknown.

    The call is executed even if its object is suspended, unless a call of a ``@gives_back`` method caused that
    quarantine. If the object is frozen, the call returns None, and the method runs later, when the
    quarantine ends. An exception that the method raises then is lost.

    The ensemble never calls the method by itself, not even for a holder that was killed.
    """
    setattr(method, _GIVES_BACK, True)
    return method


def stores(**shapes: Shape) -> Callable[[_C], _C]:
    """Declare the parameters whose values a shipped class only stores, in all its methods that have them.

    The class gets them as bytes (see ``values.opaque_values``). It must return them through ``for_reader``, or
    inside a record of ``protocol.payloads``, and look at them only through ``opened``.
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

    If a client cannot renew its lease, no reply can reach it any more. The client then ends the call with True locally.
    """
    setattr(method, _AWAITS_LOSS, True)
    return blocking(method)


def by_receipt(method: _F) -> _F:
    """Mark a method, such as ``ack``, to which callers send a delivery's receipt in place of the ``Delivery``.

    The delivery's item is left out: it may be large, or its consumer may have changed it so that it cannot be pickled.
    """
    setattr(method, _BY_RECEIPT, True)
    return method


def audited(method: _F) -> _F:
    """Mark a method, such as ``clear``, that leaves a line in the leader's log, unless it raises or returns False.

    That is only for a replicated object. The same call of an attribute inside a user's object is that object's affair.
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

    The marked method gives only the signature and the docstring, and raises ``OnlyByHandle``.
    """

    def mark(method: _F) -> _F:
        setattr(method, _IN_CALLER, how)
        return method

    return mark


def with_block(
    enter: str, leave: str, *, grant: str = "", shared: tuple[str, ...] = (), reports_errors: bool = False
) -> Callable[[_F], _F]:
    """Mark a method, such as ``holding``, whose result is for ``with``. ``BlockCalls`` describes the arguments.

    The marked method's parameters are ``timeout``, and then keywords. All of them are passed to the method ``enter``.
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
    return {name: getattr(own_attribute(cls, name), _IN_CALLER) for name in names}


class OnlyByHandle(TypeError):
    """Raised when a ``with`` block or an ``@in_caller`` method is used on the object itself, and not on its handle."""

    def __init__(self, text: str = "") -> None:
        super().__init__(text or f"This works only on a handle, and not inside a replicated method. {WHAT_TO_WRITE}")


def refuse_block(*_: object) -> NoReturn:
    """Raise OnlyByHandle. It stands for a primitive's ``__enter__`` and the like, and is no method of its handle."""
    raise OnlyByHandle


class Block(Protocol[_T_co]):
    """A context manager for ``with`` and ``async with`` that acquires on entering and releases on leaving."""

    def __enter__(self) -> _T_co: ...

    def __exit__(self, *exception: object) -> None: ...

    async def __aenter__(self) -> _T_co: ...

    async def __aexit__(self, *exception: object) -> None: ...


class Grant(Block[_T_co], Protocol):
    """One grant of a lock or semaphore, as ``holding(...)`` returns it. Enter it by ``with``, or call ``acquire``.

    ```python
    connections = concoord.Semaphore.remote(3)
    grant = connections.holding(ttl=30)
    grant.acquire()
    grant.extend(60)
    grant.release()
    print(connections.value())  # 3
    ```

    Its methods mean this grant from any thread or task and, once it is acquired, from any process that it is passed to.
    They never touch another. The thread or task that acquires it stays its holder, so the grant still ends with that
    process or Ray task. Each method has an ``.aio`` form. For another grant, call ``holding`` again.

    With ``detach=True``, the grant outlives its holder, and may be released again and again, as by a retried task. Once
    it is over, ``release`` frees nothing, and raises GrantLost only if the grant's expiry is still on record.
    """

    #: Acquires, and returns True; or False after the ``timeout`` that was given to ``holding``. Then a retry is safe.
    acquire: DirectMethod[[], bool]
    #: Lets the ``ttl`` end so many seconds from now. Raises GrantLost if the grant is over. A retry is safe.
    extend: DirectMethod[[float], bool]
    #: Waits until the grant ends, and returns False if it was released meanwhile. True if it is lost, or already over.
    lost: DirectMethod[[], bool]
    #: Releases, also before the end of the ``with`` block. Raises GrantLost if a grant that is not detached is over.
    release: DirectMethod[[], None]


class FencedGrant(Grant[int], Protocol):
    """The ``Grant`` of a ``Lock``, an ``RLock`` or a ``MultiLock``.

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
    """Run a coroutine that never suspends, and return its result. Return any other value unchanged."""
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


def can_suspend(code: CodeType) -> bool:
    """Return whether bytecode has an ``await``, an ``async with`` or an ``async for``."""
    return not _AWAITING.isdisjoint(code.co_code[::2])  # An instruction is two bytes, and its opcode is the first.


def method_flags(cls: type) -> dict[str, int]:
    """Return the flags of a class's public methods, properties and ``OPERATORS``, by name.

    A class with ``acquire`` and ``release`` is treated as a lock, so these two methods need no ``@takes`` or
    ``@gives_back``. That does not hold if ``acquire`` is an async method that waits, since it works as in Ray then.
    """
    members = {name: own_attribute(cls, name) for name in dir(cls)}
    functions = (function for member in members.values() for function in _functions_of(member))
    class_flags = MethodFlag.ON_LOOP if any(map(inspect.iscoroutinefunction, functions)) else MethodFlag.PLAIN
    if members.get("_SHARES_LOCKS") and cls.__module__.startswith(f"{PACKAGE}."):  # Not a user's subclass.
        class_flags |= MethodFlag.SHARES_LOCKS
    methods: dict[str, int] = {}
    for name, member in members.items():
        is_public = not name.startswith("_") or (name in OPERATORS and member is not refuse_block)
        method = getter_of(member)
        if is_public and callable(method) and not inspect.isclass(method):
            property_flag = MethodFlag.PLAIN if method is member else MethodFlag.PROPERTY
            methods[name] = int(class_flags | property_flag | _flags_of(method))
    _mark_as_lock(methods, take="acquire", give_back="release")
    _mark_as_lock(methods, take="__enter__", give_back="__exit__")
    for name, flags in methods.items():
        if flags & MethodFlag.GIVES_BACK:  # It does not wait, even if it takes ``_concoord_command``.
            methods[name] = flags & ~int(MethodFlag.PARKS)
    return methods


def _flags_of(method: Callable[..., Any]) -> MethodFlag:
    """Return the flags that follow from a method's own decorators, parameters and bytecode."""
    flags = MethodFlag.PLAIN
    if _takes_command(method):
        flags |= MethodFlag.TAKES_COMMAND | MethodFlag.PARKS
    for mark, flag in _FLAGS.items():
        if getattr(method, mark, False) is not False:
            flags |= flag
    # A read cannot wait, so an async one has to run to its end at once.
    if not flags & MethodFlag.READONLY and any(can_suspend(function.__code__) for function in _functions_of(method)):
        flags |= MethodFlag.SUSPENDS | MethodFlag.PARKS
    return flags


def _mark_as_lock(methods: dict[str, int], *, take: str, give_back: str) -> None:
    """If a class has both methods, add the flags of ``@takes`` and ``@gives_back`` to them."""
    if take not in methods or give_back not in methods or methods[take] & MethodFlag.SUSPENDS:
        return
    methods[take] |= int(MethodFlag.TAKES | MethodFlag.PARKS)
    if not methods[give_back] & MethodFlag.SUSPENDS:  # Such a method waits.
        methods[give_back] |= int(MethodFlag.GIVES_BACK)


def _functions_of(member: Any) -> Iterator[FunctionType]:
    """Yield the functions in a class's member, and those in their closures: not every decorator uses ``wraps``."""
    if isinstance(member, (FunctionType, MethodType, partial)):
        for function in functions_in(member):
            yield function
            cells = (cell for cell in function.__closure__ or () if cell != CellType())  # Skip the unset ones.
            yield from (cell.cell_contents for cell in cells if type(cell.cell_contents) is FunctionType)


def check_names(cls: type, methods: Mapping[str, int]) -> None:
    """Raise ConfigurationError if a method has the name of a handle's own attribute, and so could not be called."""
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

    Return the positional arguments. ``command`` is inserted among them if ``args`` extend to that parameter's position.
    Otherwise it is added to ``kwargs``, in place.
    """
    if args:
        parameters = read_signature(method).parameters
        names = [name for name, parameter in parameters.items() if parameter.kind < Parameter.VAR_POSITIONAL]
        position = names.index(COMMAND) if COMMAND in names else len(args)
        if position < len(args):
            return (*args[:position], command, *args[position:])
    kwargs[COMMAND] = command
    return args


def _takes_command(method: Callable[..., Any]) -> bool:
    try:
        return COMMAND in read_signature(method).parameters
    except (TypeError, ValueError):  # A builtin without a signature.
        return False
