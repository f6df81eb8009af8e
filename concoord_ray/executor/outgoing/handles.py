"""The handle through which replicated code calls another replicated object: its methods and ``async with`` blocks.

A handle stores only an object id, or the key of an object in a **family** (a collection with one object per key). It
looks up everything else in the object table, so it never goes stale in a snapshot. Its calls go into the ``mailbox`` of
the running object, and from there through the log. A **block** (``async with``) acquires a **grant**, such as a lock,
and releases it. A **task** is an asyncio task of the calling object, named by ``caller.owner``. A call whose ref
``ends_with_await`` is cancelled when its await is. ``inner`` marks an error as that of a nested call
(``inner_errors``).

If a callee is deleted, or an upgrade has removed its method, the call is still made, and is refused when it executes.
With an immediate error, a loop that catches errors would never yield, and would block every call of the ensemble.

Snapshots contain suspended coroutines of this module, which continue to use the module's globals by name.
"""

from __future__ import annotations

import sys
import zlib
from collections.abc import Awaitable, Coroutine
from dataclasses import astuple, dataclass, field, replace
from functools import partial
from itertools import chain
from numbers import Number
from typing import Any, NoReturn

import msgspec
from typing_extensions import override

from concoord_ray.errors import LOST_BY, ConfigurationError, GrantLost, NoSuchObject, UnknownName, inner
from concoord_ray.executor.outgoing.call_arguments import call_key, check_key, sent_arguments
from concoord_ray.executor.outgoing.mailbox import Acquire, CallRef, Mailbox
from concoord_ray.executor.outgoing.outbox import calling_line
from concoord_ray.executor.outgoing.refs import Ref
from concoord_ray.inputs.durations import Duration
from concoord_ray.interpreter.cpython.value_uses import is_statement
from concoord_ray.protocol.callers import NO_JOB, BlockId, CallSite
from concoord_ray.protocol.commands import FURTHER_REF, BlockCalls, Call, MethodFlag, ObjectInfo, WaitLoop
from concoord_ray.protocol.family_keys import CONFIGURE, CONTAINS, FamilyKey, keyed_name, text_of_key
from concoord_ray.protocol.lineage import are_related, lineage_of
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime import block_calls
from concoord_ray.runtime.accepted_calls import OPERATORS, check_bool_allowed, check_name_is_unambiguous, no_method
from concoord_ray.runtime.context import AlwaysPicklable, current, executing
from concoord_ray.runtime.given_values import has_input_rules, shown
from concoord_ray.runtime.pickling.interface.values import proxy_of
from concoord_ray.runtime.references import OF_ANOTHER_ENSEMBLE, Reference, family_keys, mark_of
from concoord_ray.runtime.wait_limits import checked_timeout

#: Plain ints, because each operation on an enum flag takes half a microsecond.
_ACQUIRES = int(MethodFlag.ACQUIRES)
_RELEASES = int(MethodFlag.RELEASES)
_FAMILY_METHODS = {"__contains__": CONTAINS, "contains": CONTAINS, "configure": CONFIGURE}
#: Options of Ray that make no difference to a call that executes exactly once.
_IGNORED_OPTIONS = frozenset({"concurrency_group", "enable_task_events", "max_task_retries", "name"})
#: The methods whose results are for ``async with``. For a deleted object, the object table cannot identify them.
_BLOCK_METHODS = frozenset({"holding", "leading", "processing", "read", "write"})
#: A placeholder block for a deleted object. Its first call is refused, whatever the method's name.
_REFUSED_BLOCK = BlockCalls("acquire", "release")
_IN_A_TASK = "Do that in a function with @ray.remote, and write 'await task.remote(...)'."


@stored("stored_handle")
def handle_for(ensemble: str, target: int | FamilyKey | ObjectInfo, _mark: str = "") -> StoredHandle:
    """Return the handle of an object or a key."""
    return StoredHandle(lineage_of(ensemble), target.target if isinstance(target, ObjectInfo) else target)


def _operator(name: str) -> Any:
    """Return the attribute for an operator. Using the operator calls it, which raises an error with advice."""
    return property(lambda handle: StoredMethod(handle, name))


@stored("StoredHandle")
class StoredHandle(Reference, AlwaysPicklable):
    """A handle on a replica. It is compared and hashed by its object's id or key."""

    __slots__ = ("_lineage", "_target")

    def __init__(self, lineage: str, target: int | FamilyKey) -> None:
        self._lineage = lineage
        self._target = target

    def __reduce__(self) -> tuple[Any, ...]:
        return handle_for, (self._lineage, self._target, mark_of(self._target))

    def __deepcopy__(self, _: object) -> StoredHandle:
        return self

    def __eq__(self, other: object) -> bool:
        return type(other) is StoredHandle and other._target == self._target and other._lineage == self._lineage

    def __hash__(self) -> int:
        object_id, key_text = self.concoord_key()
        return zlib.crc32(key_text.encode()) ^ object_id

    def __bool__(self) -> bool:
        info = self.concoord_info()
        if info is not None and not self._is_family(info):
            check_bool_allowed(self, info, "await pending.__len__.remote()")
        return True

    def __repr__(self) -> str:
        info = self.concoord_info()
        number = f"#{self.concoord_key()[0]}"
        if info is None:
            return f"<concoord handle {number}>"
        return f"<concoord handle {info.class_name} {number if info.name is None else repr(self._name_in(info))}>"

    @property
    def name(self) -> str | None:
        """The object's name; None if it has none, or is deleted."""
        info = self.concoord_info()
        if info is None:
            return None
        if not info.is_family or self.concoord_key()[1]:
            check_name_is_unambiguous(info, self._name_in(info))
        return self._name_in(info)

    def _name_in(self, info: ObjectInfo) -> str | None:
        _, key_text = self.concoord_key()
        return keyed_name(info.name, key_text) if key_text else info.name

    def __getattr__(self, name: str) -> Any:
        """Resolve ``handle.name`` to a remote method, an ``async with`` factory, or a stub for a client-only method."""
        if name.startswith(("_", "concoord_")) and name not in OPERATORS:
            raise AttributeError(f"In a replicated method, a handle has only its object's public methods, not {name!r}")
        info = self.concoord_info()
        if info is None:  # The object is deleted, so the call will fail with that error.
            return StoredMethod(self, name)
        if self._is_family(info):
            return self._method_of_family(name)
        if name not in info.methods and not current().effects.has_had_method(info.object_id, name):
            raise AttributeError(
                f"{no_method(info, name)}\nIf you meant an attribute: a handle has no attributes of its object. Give "
                f"the class a method that returns the value, and write 'await handle.method.remote()'."
            )
        declared = info.about.in_caller.get(name)  # Set for a method that the caller implements with several calls.
        if isinstance(declared, BlockCalls):  # Such as ``lock.holding``. The others, such as ``watch``, get the stub.
            return partial(block_with, StoredBlock(self, declared), name)
        return StoredMethod(self, name) if declared is None else _OnlyInProcesses(name)

    def _method_of_family(self, name: str) -> Any:
        if name in ("keys", "each"):
            return _OnlyInProcesses(name)
        if name not in _FAMILY_METHODS:
            raise AttributeError(f"a family has no attribute {name!r}: call the object for one key, family[key].{name}")
        return StoredMethod(self, _FAMILY_METHODS[name])

    def __setattr__(self, name: str, value: object) -> None:
        if name not in self.__slots__:
            raise AttributeError(
                f"cannot set {name!r} of {self!r}: give the class a method that sets it, and write "
                f"'await handle.method.remote(value)'."
            )
        super().__setattr__(name, value)

    @property
    def __getitem__(self) -> Any:  # noqa: PLE0302
        info = self.concoord_info()
        return self._for_key if info is not None and self._is_family(info) else StoredMethod(self, "__getitem__")

    def _for_key(self, key: str | int) -> StoredHandle:
        key_text = text_of_key(key, shown, advises_int=has_input_rules())
        return StoredHandle(self._lineage, (self.concoord_key()[0], key_text))

    # ``__len__`` and ``__contains__`` come from ``__getattr__``, or ``collections.abc`` would report a collection.
    __setitem__ = _operator("__setitem__")
    __delitem__ = _operator("__delitem__")
    __iter__ = None  # Otherwise ``for`` would try a family's keys 0, 1, 2 and so on for ever.

    def __enter__(self, *_: object) -> NoReturn:
        raise TypeError(
            f"A replicated method cannot block in 'with' over {self!r}. Make the method async, and write "
            f"'async with' in place of 'with'."
        )

    __exit__ = __enter__

    def __aenter__(self) -> Awaitable[Any]:
        info = self.concoord_callable()
        if info is None:
            return StoredBlock(self, _REFUSED_BLOCK).enter(self)
        if self._is_family(info):
            raise TypeError(f"{self!r} is not a context manager: enter the object for one key, with family[key]")
        return StoredBlock(self, block_calls.default_block(self, info)).enter(self)

    def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> Awaitable[None]:
        return leave_block(self, self, error)

    # Used only by the package.

    @override
    def concoord_reference(self) -> tuple[str, int | FamilyKey]:
        return self._lineage, self._target

    def concoord_proxy(self, cls: type, kinds: dict[str, str]) -> _StoredProxy:
        """Return a replica's form of a proxy."""
        return _StoredProxy(self, cls, kinds)

    def concoord_key(self) -> FamilyKey:
        """Return the id of the object or of its family, and the text of its key or ""."""
        return (self._target, "") if isinstance(self._target, int) else self._target

    def concoord_info(self) -> ObjectInfo | None:
        """Return the description of the object, or of a key's family. None if the running code cannot reach it."""
        call = executing()
        if call is None or not are_related(call.effects.ensemble_id(), self._lineage):
            return None
        return call.effects.find_object(self.concoord_key()[0])

    def concoord_callable(self) -> ObjectInfo | None:
        """Return ``concoord_info``, but raise ValueError if the object is not wholly in this ensemble."""
        info = self.concoord_info()
        if info is None and not are_related(current().effects.ensemble_id(), self._lineage):
            raise ValueError(OF_ANOTHER_ENSEMBLE)
        if info is not None and info.ensembles and self._is_family(info):
            raise ValueError(f"A replicated method cannot use {info.name!r}, which has several ensembles. {_IN_A_TASK}")
        return info

    def _is_family(self, info: ObjectInfo) -> bool:
        return info.is_family and isinstance(self._target, int)


def look_up(name: str, ensemble: object) -> StoredHandle:
    """Implement ``concoord.get`` inside a replicated method: return the handle of a named object of this ensemble."""
    if ensemble is not None:
        raise ConfigurationError(
            f"get({name!r}, ensemble=...): a replicated method finds only the objects of its own ensemble, so leave "
            f"that out. Reach another ensemble in a function with @ray.remote."
        )
    effects = current().effects
    info = effects.find_object(name)
    if info is None:
        raise inner(UnknownName(f"No object is called {name!r}. concoord.list_objects() lists those that exist."))
    return handle_for(effects.ensemble_id(), info)


@dataclass(slots=True, unsafe_hash=True, repr=False)
class _StoredProxy:
    """A ``concoord.proxy`` on a replica, as in a library's configuration. It can only be passed on."""

    _handle: StoredHandle
    _cls: type = field(compare=False)
    _kinds: dict[str, str] = field(compare=False)

    def __reduce__(self) -> tuple[Any, ...]:
        return proxy_of, (self._handle, self._cls, self._kinds)

    def __repr__(self) -> str:
        return f"<proxy of {self._handle!r}>"

    def __getattr__(self, name: str) -> NoReturn:
        raise (AttributeError if name.startswith("_") else TypeError)(
            f"A replicated method cannot use {name!r} of {self!r}, since a proxy's calls block. Pass a copy of the "
            f"data; or pass the handle, and write 'await handle.method.remote()'."
        )

    def __iter__(self) -> NoReturn:
        self.__getattr__("items")


class _OnlyInProcesses:
    """A stub for a method that a client process implements with several calls, such as ``watch``. It always raises."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __call__(self, *_: object, **__: object) -> NoReturn:
        is_wait = self._name == "wait_for"
        advice = "Write 'while not predicate(): await condition.wait.aio()'." if is_wait else _IN_A_TASK
        raise TypeError(f"A replicated method cannot use {self._name}() of a handle. {advice}")

    remote = aio = __call__


@stored("CallingTask")
@dataclass(slots=True)
class _Caller(AlwaysPicklable):
    """The task and the line that make a call."""

    mailbox: Mailbox
    owner: str
    site: CallSite


def _running_caller(*, is_blocked: bool, in_block: bool = False, has_timeout: bool = False) -> _Caller:
    """Describe the code that is running. Raises TypeError if it may not call other objects."""
    call = current()
    mailbox = call.effects.sender().mailbox_of(call.object_id)
    task = call.effects.tasks_of(call.object_id).running()
    file, line = calling_line(depth=2)
    function = call.method if task is None else task.method
    site = CallSite(file, line, function, in_block=in_block, is_blocked=is_blocked, has_timeout=has_timeout)
    return _Caller(mailbox, "main" if task is None else f"task {task.number}", site)


@stored("StoredMethod")
@dataclass(slots=True, unsafe_hash=True)
class StoredMethod(AlwaysPicklable):  # noqa: PLW1641  # The dataclass makes the hash.
    """One method of a handle. ``caller.methods.Method`` describes it to users."""

    handle: StoredHandle
    name: str
    timeout_s: float | None = None
    key: str | None = None

    def __call__(self, *args: Any, **kwargs: Any) -> StoredHandle | StoredBlock:
        """Reject a direct, blocking call, with advice to use ``.remote()``.

        If the object is deleted, its class is unknown, so ``family[key]`` and block methods such as ``holding()`` also
        arrive here. They return a handle or a block, whose call then fails through the log.
        """
        if self.handle.concoord_callable() is None:
            if self.name == "__getitem__":
                return self.handle._for_key(*args)
            if self.name in _BLOCK_METHODS:
                return StoredBlock(self.handle, _REFUSED_BLOCK)
            raise inner(NoSuchObject(f"The object of {self.handle!r} does not exist: it was deleted."))
        line = f"handle.{self.name.rpartition('.')[2]}.remote({'...' if args or kwargs else ''})"
        raise TypeError(
            f"A replicated method cannot block in a call of {self.handle!r}. Make the method async, and write "
            f"'await {line}'. If you need neither its result nor its error, '{line}' works in any method."
        )

    def __bool__(self) -> bool:
        if self._flags_in(self.handle.concoord_info()) & MethodFlag.PROPERTY:
            raise self._not_called()
        return True

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Number):
            raise self._not_called()
        return astuple(self) == astuple(other) if isinstance(other, StoredMethod) else NotImplemented

    def _not_called(self) -> TypeError:
        return TypeError(f"{self.name} of {self.handle!r} is a method: write 'await handle.{self.name}.remote()'")

    def options(
        self, *, timeout: Duration | None = None, idempotency_key: str | None = None, **ray_options: Any
    ) -> StoredMethod:
        """Return this method with a timeout, in ensemble time, or with an idempotency key."""
        if unknown := sorted(ray_options.keys() - _IGNORED_OPTIONS):
            raise TypeError(
                f"In a replicated method, {self.name}.options() takes timeout and idempotency_key, not {unknown[0]}."
            )
        if idempotency_key is not None:
            check_key(idempotency_key, self.name, self._flags_in(self.handle.concoord_info()))
        return replace(self, timeout_s=checked_timeout(timeout) or self.timeout_s, key=idempotency_key or self.key)

    def remote(self, /, *args: Any, **kwargs: Any) -> CallRef:
        """Make the call, and return its ref."""
        caller = _running_caller(is_blocked=False, has_timeout=self.timeout_s is not None)
        ref = self.send(caller, args, kwargs, is_direct=False)
        if ref.is_acquire and is_statement((frame := sys._getframe(1)).f_code, frame.f_lasti, "remote"):
            caller.mailbox.keep_if_unread(ref)  # ``queue.get.remote()`` alone discards an item, as on an actor.
        if self.key is None:  # With a key, cancellation does not propagate: the caller's retry needs this result.
            ref.starter = current().effects.tasks_of(caller.mailbox.object_id).running_starter()
        return ref

    def aio(self, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        """Return a coroutine that makes the call. Cancelling the coroutine cancels the call."""
        caller = _running_caller(is_blocked=True, has_timeout=self.timeout_s is not None)
        info = self.handle.concoord_info()
        is_condition = info is not None and isinstance(info.about.in_caller.get("wait_for"), WaitLoop)
        make = _wait_with_lock if is_condition and self.name == "wait" else _call
        return make(partial(self.send, caller, args, kwargs))

    def send(
        self,
        caller: _Caller,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        *,
        is_direct: bool = True,
        block: BlockId | None = None,
        releases: Acquire | None = None,
    ) -> CallRef:
        """Encode the call, append it to its caller's mailbox, and return its ref.

        ``is_direct`` is False for ``.remote()``, whose errors are wrapped as Ray's are. A block's acquire and release
        pass its id in ``block``, and the release passes its acquire in ``releases``. Any other release is paired with
        the task's latest acquire, so that it can be refused if that grant has been revoked.
        """
        mailbox = caller.mailbox
        info = self.handle.concoord_callable()
        flags = self._flags_in(info)
        if flags >= FURTHER_REF and not is_direct:  # The high bits of the flags count the method's extra results.
            raise TypeError(f"{self.name} has num_returns. In a method, write 'await handle.{self.name}.aio(...)'.")
        args = tuple(map(_resolved, args))  # As in Ray, top-level refs are replaced by their values.
        kwargs = {name: _resolved(argument) for name, argument in kwargs.items()}
        command = self._command(caller, info, args, kwargs, block or _block_around(caller, self.handle))
        if flags & _RELEASES and block is None:
            releases = mailbox.pop_acquire(self.handle, caller.owner)
        label = self.name if info is None else f"{info.class_name}.{self.name}"
        call = mailbox.call(self.handle, label, command, flags, releases)
        current().effects.sender().record_call(mailbox.object_id, command, (args, kwargs))  # For divergence checks.
        if info is not None and flags & _ACQUIRES and block is None and not kwargs.get("detach"):
            call.expects_release = _is_like_lock(info)  # If it succeeds, the mailbox records it for that pairing.
        call.ref.is_direct = is_direct
        # Cancelling the await of an acquire always cancels it, or its grant would leak. A release must go through.
        call.ref.ends_with_await = bool(is_direct or flags & _ACQUIRES) and not flags & _RELEASES
        if self.timeout_s is not None:
            mailbox.limit_time(call, self.timeout_s)
        return call.ref

    def _flags_in(self, info: ObjectInfo | None) -> int:
        return 0 if info is None else info.methods.get(self.name, 0)

    def _command(
        self,
        caller: _Caller,
        info: ObjectInfo | None,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        block: BlockId | None,
    ) -> Call:
        """Build the ``Call`` command for the log. The calling object is passed as its handle, if it is an argument.

        ``info`` describes the callee, and ``block`` identifies the block that makes or encloses the call, if any.
        """
        object_id, key_text = self.handle.concoord_key()
        if info is None:  # The object is deleted, so the call will be refused, and needs no arguments.
            return Call(object_id, self.name, caller.owner, b"", site=caller.site)
        used: list[Reference] = []  # Receives the handles among the arguments.
        get_self = partial(current().effects.sender().self_as_handle, caller.mailbox.object_id)
        encoded = sent_arguments(
            self._flags_in(info), info.about.stores.get(self.name, ()), args, kwargs, used, get_self
        )
        return Call(
            object_id=object_id,
            method=self.name,
            owner=caller.owner,
            args=encoded,
            key=None if self.key is None else call_key(self.key, info, self.name, args, kwargs, get_self()),
            site=caller.site,
            # The keys of families whose objects the call needs: the callee's, and those of locks among the arguments.
            family_keys=family_keys(used, info.methods, ((object_id, key_text),) if key_text else ()),
            block=block,
            was_read=True,  # A read-only method must run as a read, although it goes through the log.
        )


def _is_like_lock(info: ObjectInfo) -> bool:
    """Return whether an object's grants must be released. A container instead hands out items, which callers keep."""
    return not info.about.stores and any(flags & _RELEASES for flags in info.methods.values())


def _resolved(argument: Any) -> Any:
    """Replace a top-level ObjectRef argument with its value, as Ray does. Return any other argument unchanged."""
    return argument.available_value() if type(argument) is Ref else argument


async def _call(send: Any) -> Any:
    return await send()


async def _wait_with_lock(send: Any) -> Any:
    """Await a condition's ``wait``. If cancelled, reacquire the lock before raising, as ``asyncio.Condition`` does."""
    ref = send()  # Makes the ``wait`` call, which returns only once it holds the lock again.
    ref.ends_with_await = False  # Cancelling the await must not abandon the call before then.
    cancellation = None
    while ref.outcome is None:
        try:
            await ref
        except Exception:
            raise
        except BaseException as error:  # A cancellation. End the wait as if it had timed out, and await the lock.
            cancellation = error
            ref.source.send_cancel(ref, timed_out=True, regains_lock=True)
    if cancellation is not None:
        raise cancellation
    return await ref


# Blocks.


@stored("StoredBlock")
@dataclass(slots=True, eq=False)
class StoredBlock(AlwaysPicklable):
    """The result of ``lock.holding(...)`` and the like, for ``async with``. It is reusable."""

    handle: StoredHandle
    calls: BlockCalls
    #: For a ``MultiLock``: its other locks.
    others: list[StoredHandle] | None = None
    kwargs: dict[str, Any] = field(default_factory=dict)

    def __enter__(self, *_: object) -> NoReturn:
        self.handle.__enter__()

    __exit__ = __enter__

    def __aenter__(self) -> Awaitable[Any]:
        return self.enter(self)

    def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> Awaitable[None]:
        return leave_block(self.handle, self, error)

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"In a replicated method this value is only for 'async with', and has no {name!r}. Inside the block, call "
            f"the handle, as in 'await lock.extend.remote(60)'."
        )

    @property
    def args(self) -> tuple[Any, ...]:
        """The positional arguments of both the acquire and the release."""
        return () if self.others is None else (self.others,)

    def enter(self, manager: object) -> Awaitable[Any]:
        """Acquire for the statement ``async with manager``."""
        return _enter(self, manager, _running_caller(is_blocked=True, in_block=True))


@stored("block_with")
def block_with(block: StoredBlock, method: str, /, timeout: Any = None, **kwargs: Any) -> StoredBlock:
    """Implement a block method such as ``holding``: return ``block`` with the validated arguments."""
    if kwargs.get("detach"):
        raise TypeError(
            f"A replicated method has no {method}(detach=True). Its block outlasts every failure, so await the work "
            f"inside of the block."
        )
    return replace(block, kwargs=block_calls.block_arguments(method, block.calls, timeout, kwargs))


@stored("EnteredBlock")
@dataclass(slots=True, eq=False)
class _Entered(AlwaysPicklable):
    """A block between its acquire and its release."""

    block: StoredBlock
    manager: object
    id: BlockId
    acquire: Acquire
    #: The result of the acquire.
    grant: Any = None


async def _enter(block: StoredBlock, manager: object, caller: _Caller) -> Any:
    """Enter an ``async with`` block: acquire its grant, and push it on the task's stack for ``leave_block``."""
    mailbox = caller.mailbox
    acquire = Acquire(mailbox.era, mailbox.last_seq + 1)  # The mailbox's epoch, and the seq that the call will get.
    is_exact = block_calls.is_exact(block.calls, block.kwargs)  # Whether the release may free only this very grant.
    block_id = BlockId(caller.owner, acquire.seq, is_exact=is_exact, job=NO_JOB, is_named=True)
    entered = _Entered(block, manager, block_id, acquire)  # ``manager`` is the value in the ``async with`` statement.
    del acquire, block_id  # An await test-pickles the locals, for snapshots. That is slow, and skips ``entered``.
    method = StoredMethod(block.handle, block.calls.enter)
    entered.grant = await method.send(caller, block.args, block.kwargs, block=entered.id)
    if not block_calls.is_grant(block.calls, entered.grant):
        raise block_calls.not_entered(block.handle, block.kwargs)
    mailbox.blocks.setdefault(block.handle, {}).setdefault(caller.owner, []).append(entered)
    return entered.grant


def _block_around(caller: _Caller, handle: StoredHandle) -> BlockId | None:
    """Return the ``Call.block`` of a call that a task makes inside its open blocks on the callee; None outside."""
    entered = caller.mailbox.blocks and caller.mailbox.blocks.get(handle, {}).get(caller.owner)
    if not entered:
        return None
    inner: BlockId = entered[-1].id
    outer = tuple(each.id.number for each in entered[:-1])
    return msgspec.structs.replace(inner, is_exact=False, is_named=False, outer=outer)


def _pop_entered(caller: _Caller, handle: StoredHandle, manager: object) -> _Entered:
    """Pop the innermost block that was entered by ``async with manager``, a statement over the object ``handle``."""
    by_owner = caller.mailbox.blocks.get(handle, {})  # Each task's stack of entered blocks.
    for owner in chain((caller.owner,), by_owner):  # This task first. An ``AsyncExitStack`` may exit another's block.
        stack: list[_Entered] = by_owner.get(owner, [])
        for entered in reversed(stack):
            if entered.manager == manager:
                stack.remove(entered)
                if not stack:
                    del by_owner[owner]
                if not by_owner:
                    del caller.mailbox.blocks[handle]
                return entered
    raise RuntimeError(f"{handle!r} was exited, but was not entered")


def leave_block(handle: StoredHandle, manager: object, error: BaseException | None) -> Awaitable[None]:
    """Exit an ``async with`` block. The release is sent before the first await, so no cancellation can prevent it."""
    caller = _running_caller(is_blocked=True)
    entered = _pop_entered(caller, handle, manager)  # ``manager`` is the value in the ``async with`` statement.
    block = entered.block
    caller.owner = entered.id.holder  # Release as the task that entered the block, which may be another task.
    release = None
    if block.calls.leave:  # The release method's name. It is empty if the grant is consumed, as by a rate limiter.
        named = block_calls.release_arguments(block.calls, block.kwargs, entered.grant, error)
        method = StoredMethod(handle, block.calls.leave)
        release = method.send(caller, block.args, named, block=entered.id, releases=entered.acquire)
        release.ends_with_await = False
    return _await_release(entered, caller, release, error)


async def _await_release(
    entered: _Entered, caller: _Caller, release: CallRef | None, error: BaseException | None
) -> None:
    """Await a block's release. Raise its failure, unless the block raised ``error``, which then only gets a note."""
    try:
        if release is not None:
            await release
    except Exception as failure:
        block = entered.block
        if isinstance(failure, NoSuchObject) and block.others:
            # One deleted lock fails the combined release of a ``MultiLock``, so release each lock that still exists.
            for lock in filter(StoredHandle.concoord_info, (block.handle, *block.others)):
                StoredMethod(lock, "release").send(caller, (), {"token": entered.grant})
        if error is None:
            raise _as_lost(block.handle, failure) from None  # GrantLost, if the failure shows that the grant had ended.
        block_calls.note_failed_release(error, block.handle, failure)


def _as_lost(handle: StoredHandle, failure: Exception) -> Exception:
    """Return the error of a release, converted to GrantLost if it shows that the grant had ended, or may have."""
    text = f"{handle!r} was no longer held at the end of its block: {failure}"
    if type(failure) in LOST_BY:
        return LOST_BY[type(failure)](text)
    return GrantLost(text) if "is_not_held" in vars(failure) else failure
