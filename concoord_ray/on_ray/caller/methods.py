"""The methods of a handle, which turn arguments into a command and make the call.

A method can be called in three ways, with the same meaning: ``h.m.remote(...)`` returns a Ray ``ObjectRef``;
``h.m(...)`` blocks, over this process's own connection; ``await h.m.aio(...)`` does the same for asyncio.

A call's **owner** identifies the calling thread or task, which holds any grant (such as a lock) that the call acquires.
A method's flags say whether it acquires (``ACQUIRES``), releases (``RELEASES``), or may wait inside its object
(``PARKS``). Whatever a call with plain arguments does not need is imported lazily, to keep the first call fast.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import operator
import threading
from collections.abc import Coroutine
from inspect import Signature
from numbers import Number
from typing import TYPE_CHECKING, Any, Generic, NoReturn, ParamSpec, Protocol, TypeVar, overload

import ray
from msgspec.structs import replace
from typing_extensions import override

from concoord_ray.client.call_sites import SourceLine, calling_line, warn_if_awaited
from concoord_ray.client.caller_names import current_owner
from concoord_ray.client.client_thread import Client
from concoord_ray.client.context_managers import MakeCall
from concoord_ray.client.current_grant import job_of, origin_of
from concoord_ray.client.pending_call import ACQUIRES, HAS_SITE, PARKS, REGAINS_LOCK, RELEASES, PendingCall
from concoord_ray.executor.outgoing.call_arguments import call_key, check_key, sent_arguments, with_seconds
from concoord_ray.inputs.durations import Duration
from concoord_ray.on_ray.caller.actor_compatibility import check_options, with_num_returns
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection
from concoord_ray.on_ray.caller.expected_class import EXPECTED_CLASS, check_expected_class
from concoord_ray.on_ray.caller.object_refs import start_for_ref
from concoord_ray.on_ray.caller.ref_values import refs_among, resolve_refs, with_refs_replaced
from concoord_ray.protocol.callers import IN_TASK
from concoord_ray.protocol.commands import (
    FURTHER_REF,
    PLAIN_TYPES,
    Call,
    CallKey,
    Help,
    MethodFlag,
    ObjectInfo,
    WaitLoop,
    needs_log,
)
from concoord_ray.protocol.family_keys import CONFIGURE, FamilyKey
from concoord_ray.protocol.version_compatibility import addition_in
from concoord_ray.runtime.accepted_calls import check_constructor_arguments
from concoord_ray.runtime.ray_objects import ray_refs
from concoord_ray.runtime.references import Placeholder, check_ensemble, family_keys
from concoord_ray.runtime.wait_limits import checked_timeout, max_wait_s

if TYPE_CHECKING:
    from typing_extensions import Self

    from concoord_ray.on_ray.caller.ref_arguments import RefArguments

P = ParamSpec("P")
R = TypeVar("R")
_Class = TypeVar("_Class", bound=type)

#: A plain int, because ``&`` on an IntFlag takes half a microsecond.
READONLY = int(MethodFlag.READONLY)
#: A caller-side flag: the method's object can be acquired, so the call may implicitly refer to the caller's grant.
_MAY_MEAN_GRANT = 1 << 29


def named_in_handle(cls: _Class) -> _Class:
    """Give a class the ``__module__`` by which pickles and stored hashes name it. ``handle`` must import the class."""
    cls.__module__ = "concoord_ray.on_ray.caller.handle"
    return cls


class MethodHandle(Protocol):
    """The part of ``handle.Handle`` that its methods use."""

    _info: ObjectInfo

    def concoord_info(self) -> ObjectInfo:
        """Return the object's id, name, class and methods."""

    def concoord_help(self, method: str) -> Help:
        """Return the docstring and signature of a method."""

    def concoord_connection(self) -> EnsembleConnection:
        """Return this process's connection to the object's ensemble."""

    def concoord_caller(self) -> tuple[Client, MakeCall]:
        """Return the client, and a function that makes the object's commands for the current caller."""


class _Coroutines(threading.local):
    """Numbers the coroutines that ``Method.aio`` returns on one thread, to detect when they start out of order."""

    last_made = 0
    last_started = 0


_coroutines = _Coroutines()


class _Doc:
    """A ``__doc__`` descriptor for ``Method``. On an instance it returns the docstring of the replicated method."""

    def __init__(self, of_class: str | None) -> None:
        self._of_class = of_class

    def __get__(self, instance: Method[..., Any] | None, _: type) -> str | None:
        return self._of_class if instance is None else instance.help().doc or None


@named_in_handle
class Method(Generic[P, R]):
    """A method of a replicated object, as accessed through its handle.

    There are three ways to call it: directly, which blocks until the result arrives; with ``remote``, which returns an
    ``ObjectRef``; and with ``aio``, which returns a coroutine. The client retries each call across failovers, and the
    ensemble deduplicates the retries, so the method is executed once.

    ``help`` and ``inspect.signature`` describe the underlying method, even in a process that does not have its class.
    Type checkers know the parameters (``P``) and the result (``R``) of the built-in objects' methods, and of methods
    that are decorated with ``@method``.

    An exception's attribute that cannot be pickled arrives as its ``repr``, and chained exceptions arrive as text in
    the traceback. If this process cannot unpickle the exception, it gets a RuntimeError with the full message.

    A task that waits in a call gives its CPU back to Ray after 10 ms, or after 0.1 s if the method is merely slow. As
    in Ray, it keeps its CPU if it waits in another thread, or with ``await``.

    Examples:
        ```python
        visits = concoord.Counter.remote()
        print(visits.increment())  # 1
        print(ray.get(visits.increment.remote()))  # 2
        print(asyncio.run(visits.increment.aio()))  # 3
        print(visits.increment.options(timeout=5)(10))  # 13
        ```
    """

    __slots__ = (
        "_addition",
        "_builtin",
        "_family_keys",
        "_flags",
        "_handle",
        "_has_checks",
        "_is_logged_read",
        "_is_readonly",
        "_key",
        "_name",
        "_object_id",
        "_stored",
        "_timeout_s",
    )
    __doc__ = _Doc(__doc__)

    def __init__(  # noqa: DOC101, DOC103
        self, handle: MethodHandle, name: str, flags: int, timeout_s: float | None = None, key: str | None = None
    ) -> None:
        self._handle = handle
        info = handle.concoord_info()
        self._object_id = info.family or info.object_id  # A key's object is addressed by its family and its key.
        self._family_keys: tuple[FamilyKey, ...] = ((info.family, info.key_text),) if info.key_text else ()
        self._name = name
        self._flags = flags
        self._builtin = "" if info.about.help else info.class_name  # Only a user's class sends its help.
        self._has_checks = name == CONFIGURE or EXPECTED_CLASS in info.given
        self._stored = info.about.stores.get(name, ())  # The parameters that replicas store without unpickling them.
        self._is_logged_read = needs_log(flags)  # A read that may change a value.
        # Only a logged call can record ``key``.
        self._is_readonly = flags & READONLY != 0 and key is None and not self._is_logged_read
        self._key = key  # The idempotency key, which is unrelated to a family's keys.
        self._timeout_s = timeout_s
        self._addition = addition_in(info, name, {})  # Set if older ensembles lack this method.

    def __repr__(self) -> str:
        return f"<method {self._name} of {self._handle!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as a lookup on the handle, since a handle is unpickled as a different class on a replica."""
        name = self._name.rpartition(".")[2]
        if self._timeout_s is None and self._key is None and self._flags < FURTHER_REF:
            return getattr, (self._handle, name)
        options: dict[str, Any] = {"timeout": self._timeout_s, "idempotency_key": self._key}
        if self._flags >= FURTHER_REF:
            options["num_returns"] = 1 + self._flags // FURTHER_REF
        return operator.methodcaller("options", **options), (Method(self._handle, self._name, 0),)

    def __get__(self, instance: object, owner: type | None = None) -> Self:
        """Return ``self``. ``__get__`` is defined only so that ``help`` recognizes this object as a method."""
        return self

    @property
    def __name__(self) -> str:
        return self._name

    @property
    def __signature__(self) -> Signature:
        """The method's parameters without ``self``, for ``inspect.signature``."""
        from concoord_ray.runtime.signatures import signature_of  # noqa: PLC0415

        return signature_of(self.help())

    def help(self) -> Help:
        """Return the method's docstring and signature."""
        return self._handle.concoord_help(self._name)

    def __bool__(self) -> bool:
        """Return True, but raise TypeError for a property, since ``if barrier.broken:`` would always be true."""
        if self._flags & MethodFlag.PROPERTY:
            raise TypeError(f"{self!r} is a method: call it to get its value")
        return True

    def __eq__(self, other: object) -> bool:
        """Raise TypeError for a number, because ``latch.count == 0`` would always be false."""
        if isinstance(other, Number):
            raise TypeError(f"{self!r} is a method: call it, as in {self._name}(), to compare its value with {other}")
        return NotImplemented

    __hash__ = object.__hash__

    def options(
        self, *, timeout: Duration | None = None, idempotency_key: str | None = None, **ray_options: Any
    ) -> Method[P, R]:
        """Return a copy of this method with a timeout or an idempotency key.

        A call that times out is cancelled, and raises CallTimeout. A retry is then safe, unless the method changed
        something before it began to wait. For example, ``Condition.wait`` has released its lock by then, so use its own
        ``wait(timeout=...)`` instead.

        If the cancellation is not confirmed within ``cancel_timeout_s``, because there is no leader or a slow method is
        running, the call raises OutcomeUnknown: it may have been executed, or may still be. With ``.remote()``, reading
        the ref raises these errors.

        With an idempotency key, the arguments of a retry are compared by type and content, so 1 and 1.0 differ. These
        do not count: the order of a set or a dict, position against keyword, an omitted simple default, a value against
        its ``ObjectRef``, an array's memory layout, and which fields of a pydantic model were set explicitly. A lambda
        is compared by its code and captured values, and other functions and classes by name. A refused call does not
        consume its key. After a timeout, retry with the same key to learn the outcome. A stored result does not keep an
        unnamed object alive.

        Args:
            timeout: The maximum time to wait for the result, in seconds. None keeps the current setting.
            idempotency_key: A string of at most 255 bytes, such as "order-17", that makes the call safe to retry. Only
                the first call with this key on this object is executed. Later calls, from any process, get its result
                or exception, and raise IdempotencyError if their method or arguments differ. The key is kept for
                ``idempotency_ttl_s``, by default a day. None keeps the current setting.
            **ray_options: Ray's method options. ``num_returns`` works as in Ray. The others are either ignored, or
                raise a ConfigurationError that says what to write instead.

        Returns:
            The method with these options. Call it in any of the three ways.

        Raises:
            IdempotencyError: If a key is given for a method that can wait or that acquires something, such as
                ``acquire``. A queue's ``put`` does accept a key.
            TypeError: If ``timeout`` is not a number, or the key is not a string.
            ValueError: If ``timeout`` is not positive, or the key is empty or too long.
        """
        if ray_options:
            check_options(f"{self._name}.options()", ray_options, ("idempotency_key", "name", "timeout"))
        if idempotency_key is not None:
            check_key(idempotency_key, self._name, self._flags)
        timeout_s = checked_timeout(timeout) or self._timeout_s
        key = idempotency_key or self._key
        flags = with_num_returns(self._flags, ray_options.get("num_returns"))
        return _class_of_method(self._name, flags)(self._handle, self._name, flags, timeout_s, key)

    def bind(self, *_: Any, **__: Any) -> NoReturn:
        """Raise TypeError, because only tasks and actors can be nodes of a Ray DAG."""
        raise TypeError(f"{self!r} cannot be a node of a Ray graph. Call it in a task, and write task.bind(handle).")

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the method, and block until its result arrives."""
        if kwargs or (args and not PLAIN_TYPES.issuperset(map(type, args))):
            args, kwargs = resolve_refs(args, kwargs)  # type: ignore[assignment]
        client = self._handle.concoord_connection().client
        command = self._command(client, args, kwargs)
        wait_s = self._wait_s(args, kwargs) if self._flags & PARKS else None  # The method's own timeout argument.
        result: R = client.call(
            command,
            readonly=self._is_readonly,
            timeout_s=self._timeout_s,
            flags=self._flags,
            wait_s=wait_s,
            about=self._handle._info,
        )
        if asyncio._get_running_loop() is not None:
            warn_if_awaited(self._name, result)  # Suggest ``.aio`` if the user wrote ``await h.m()``.
        if type(result) not in PLAIN_TYPES:
            from concoord_ray.runtime.lost_changes import refuse_lost_change  # noqa: PLC0415

            refuse_lost_change(result, self._name, self._handle._info.methods)
        return result

    def aio(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        """Call the method from asyncio, on any event loop.

        As with any coroutine, nothing is sent until it is awaited or wrapped in a task. The task that calls ``aio``
        counts as the caller, for example as a lock's holder, even if another task awaits the coroutine, as in
        ``asyncio.wait_for``.

        Args:
            *args: Positional arguments for the method. An ``ObjectRef`` is replaced by its value.
            **kwargs: Keyword arguments for the method.

        Returns:
            A coroutine that returns the method's result, or raises its exception.
        """
        owner = current_owner()
        if self._flags & ACQUIRES:  # Number the caller's job (``client.current_grant``) here, not in the awaiting task.
            job_of(owner, is_acquire=True)
        line = calling_line() if self._flags & HAS_SITE else None
        loop = asyncio._get_running_loop()
        _coroutines.last_made = number = _coroutines.last_made + 1
        creating_task = loop and asyncio.current_task(loop)
        return self._aio(args, kwargs, owner, line, creating_task, number)

    async def _aio(
        self,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        owner: str,
        line: SourceLine | None,
        creating_task: object,
        number: int,
    ) -> R:
        """The coroutine that ``aio`` returns: apply backpressure, send the call, and await its result.

        ``line`` is the user's call site. ``creating_task`` is the task that called ``aio``. ``number`` is the
        coroutine's position in this thread's creation order.
        """
        is_blocked = creating_task is asyncio.current_task()  # Otherwise this is a new task, and the caller continues.
        # Preserve call order: the previous call may be in a task that has not started yet. A release does not yield,
        # because it could then be cancelled before it is sent.
        if is_blocked and _coroutines.last_started != number - 1 and not self._flags & RELEASES:
            await asyncio.sleep(0)
        _coroutines.last_started = number
        connection = self._handle.concoord_connection()
        window = connection.client.windows[self._flags & PARKS]  # Calls that may park have a separate in-flight limit.
        # A release bypasses the in-flight limit: the calls that fill the window may be waiting for that release.
        if (window.is_full or window.admission_queue.callers) and not self._flags & RELEASES:
            # A small call may overtake others in the queue. Arguments are pickled only later, so guess their size.
            is_small = bool(self._flags & ACQUIRES) or not (args or kwargs)
            await window.wait_async(owner, is_small=is_small, timeout_s=self._timeout_s)
        call, refs = self._pending_call(connection, args, kwargs, [], owner, line, is_blocked=is_blocked)
        result: R = await (connection.client.run_async(call) if refs is None else refs.run_async(call))
        if type(result) not in PLAIN_TYPES:
            from concoord_ray.interpreter.cpython.value_uses import AWAITED  # noqa: PLC0415
            from concoord_ray.runtime.lost_changes import refuse_lost_change  # noqa: PLC0415

            refuse_lost_change(result, AWAITED, self._handle._info.methods)
        return result

    @overload
    def remote(self, *args: P.args, **kwargs: P.kwargs) -> ray.ObjectRef[R]: ...

    @overload
    def remote(self, ref: ray.ObjectRef[Any], /, *args: Any, **kwargs: Any) -> ray.ObjectRef[R]: ...

    @overload
    def remote(self, first: Any, ref: ray.ObjectRef[Any], /, *args: Any, **kwargs: Any) -> ray.ObjectRef[R]: ...

    def remote(self, *args: Any, **kwargs: Any) -> ray.ObjectRef[R]:
        """Submit the call, and return an ``ObjectRef`` for its result, as on a Ray actor.

        The ref resolves even if members of the ensemble die in the meantime. ``ray.cancel(ref)`` cancels a call that is
        waiting in its object, but not a call that is merely slow.

        This first waits briefly for the result, because a ref that already has its value is cheaper: up to 3 ms, or
        20 ms if the call acquires something, plus 40 ms in a process's first call. It also applies back-pressure to a
        loop that gets far ahead of the ensemble. On an event loop it waits for at most 3 ms, and only while waiting
        saves the event loop time.

        A call that acquires something, such as ``acquire`` or a queue's ``get``, is also cancelled in two other cases:

        - An ``await`` of its ref is cancelled, as by ``asyncio.wait_for``. The grant is then released, unless another
          reader may have seen it, and all readers of the ref get TaskCancelledError. To poll such a ref, wrap it in
          ``asyncio.shield``. This works only in the process that made the call, and not through Ray Client, where you
          should use ``aio``.
        - All references to its ref are dropped while it waits, for example after ``ray.get(ref, timeout=...)`` has
          timed out. If the grant arrives before Ray reports that the references are gone, the caller keeps the grant.
          To avoid that race, use ``options(timeout=...)``.

        Args:
            *args: Positional arguments for the method. An ``ObjectRef`` is replaced by its value. If it is not
                ready yet, it holds back this call and the process's later calls to the object.
            **kwargs: Keyword arguments for the method.

        Returns:
            A ref to the method's result.
        """
        connection = self._handle.concoord_connection()
        used: list[Any] = []
        call, refs = self._pending_call(connection, args, kwargs, used, is_blocked=False)
        used.append(self._handle)  # These handles keep unnamed objects alive until the call has ended.
        return start_for_ref(connection, call, used, refs)

    def _pending_call(
        self,
        connection: EnsembleConnection,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        used: list[Any],
        owner: str | None = None,
        line: SourceLine | None = None,
        *,
        is_blocked: bool,
    ) -> tuple[PendingCall, RefArguments | None]:
        """Build an unsent call. Also return a ``RefArguments`` that resolves its ObjectRef arguments, if it has any.

        The arguments' handles are appended to ``used``. ``is_blocked`` means that the caller waits for the result.
        """
        arguments = None
        if (args or kwargs) and (refs := refs_among(args, kwargs)):
            from concoord_ray.on_ray.caller.ref_arguments import RefArguments  # noqa: PLC0415

            # The other arguments are pickled now, since the caller may change them before the refs are ready.
            refs = list(dict.fromkeys(refs))
            args, kwargs = with_refs_replaced(
                {ref: Placeholder(position) for position, ref in enumerate(refs)}, args, kwargs
            )
            arguments = RefArguments(connection, refs, used, functools.partial(self._with_values, args, kwargs))
        call = PendingCall(
            self._command(connection.client, args, kwargs, used, owner),
            readonly=self._is_readonly,
            flags=self._flags,
            timeout_s=self._timeout_s,
            wait_s=self._wait_s(args, kwargs) if self._flags & PARKS else None,  # The method's own timeout.
            is_blocked=is_blocked,
            line=line,  # The user's call site.
            about=self._handle._info,
        )
        return call, arguments

    def _with_values(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], values: list[Any]
    ) -> tuple[list[Any], CallKey | None]:
        """Return the wire form of the ``values`` of a call's ObjectRef arguments, and the call's idempotency key."""
        from concoord_ray.runtime.pickling.interface.values import make_values_opaque  # noqa: PLC0415

        key = None if self._key is None else self._key_of_values(args, kwargs, values)
        return make_values_opaque(self._stored, args, kwargs, values), key

    def _key_of_values(self, args: tuple[Any, ...], kwargs: dict[str, Any], values: list[Any]) -> CallKey:
        """Return the ``CallKey`` of a call, with each ``Placeholder`` argument replaced by its item of ``values``.

        The fingerprint covers the values and not their ObjectRefs, because a retried Ray task passes different refs.
        """

        def fill(argument: Any) -> Any:
            return values[argument.position] if isinstance(argument, Placeholder) else argument

        named = {name: fill(argument) for name, argument in kwargs.items()}
        return call_key(self._key or "", self._handle.concoord_info(), self._name, tuple(map(fill, args)), named)

    def _wait_s(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> float | None:
        return max_wait_s(self._handle.concoord_info(), self._name, args, kwargs)

    def _command(
        self,
        client: Client,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        used: list[Any] | None = None,
        owner: str | None = None,
    ) -> Call:
        """Build the ``Call`` command, and append any handles and nested refs in the arguments to ``used``.

        ``owner`` identifies the caller, by default the current thread or task. If the object can be acquired, the
        command also names the caller's ``with`` block, so that the call is matched with the right grant.
        """
        if self._has_checks:
            check_expected_class(self._handle)
            if self._name == CONFIGURE:  # A family's ``configure`` takes the constructor's arguments.
                check_constructor_arguments(self._handle.concoord_info(), args)
        owner = owner or current_owner()
        block = None
        if self._flags & _MAY_MEAN_GRANT:
            block = origin_of(client, self._handle.concoord_info(), owner, self._flags)
        if IN_TASK in owner and not self._is_readonly:  # Any grant must be released when this Ray task ends.
            client.tracker.tasks.watch_caller(owner)
        used = [] if used is None else used
        if (kwargs or (args and not PLAIN_TYPES.issuperset(map(type, args)))) and self._builtin:
            args, kwargs = with_seconds(self._builtin, self._name, args, kwargs)
        encoded = sent_arguments(self._flags, self._stored, args, kwargs, used)
        key = None if self._key is None else call_key(self._key, self._handle.concoord_info(), self._name, args, kwargs)
        needed_keys = self._family_keys  # The keys whose objects the replicas must find or create for this call.
        if used:
            check_ensemble(used, client.boot.name)  # A handle of another ensemble is refused.
            ray_refs.deposit_refs(used, client.boot.name)  # The ensemble must keep the refs' values alive.
            needed_keys = family_keys(used, self._handle.concoord_info().methods, needed_keys)
        # Name any keyword that older ensembles do not support, so that the client can check the ensemble's version.
        addition = addition_in(self._handle.concoord_info(), self._name, kwargs) if kwargs else self._addition
        return Call(
            self._object_id,
            self._name,
            owner,
            encoded,
            key=key,
            family_keys=needed_keys,
            block=block,
            was_read=self._is_logged_read,
            addition=addition,
        )


@named_in_handle
class _GivingBack(Method[P, R]):
    """A method that releases a grant, such as ``release``. The call is sent even if its caller is interrupted.

    The name of this class is saved: it enters the hash of an argument or a global that is such a method.
    """

    __slots__ = ()
    __doc__ = _Doc(__doc__)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Make a blocking release call, and complete it in the background if the caller is interrupted."""
        # Ctrl-C or ``ray.cancel`` can raise at any line, and a release that is not sent leaves its lock held for as
        # long as the process lives. So even the preparation is inside the ``try``.
        call: PendingCall | None = None
        try:
            positional, keywords = resolve_refs(args, kwargs) if args or kwargs else (args, kwargs)
            client = self._handle.concoord_connection().client
            command = self._command(client, positional, keywords)
            # Unlike ``client.call``, this leaves us the ``PendingCall``. Creating a second call could release twice.
            call = PendingCall(command, flags=self._flags, timeout_s=self._timeout_s, about=self._handle._info)
            client.run(call)
            result: R = call.result()
        except BaseException:
            if call is None or call.outcome is None:  # Otherwise the call is over, and nothing is left to send.
                self._finish_in_background(call, args, kwargs)
            raise
        if asyncio._get_running_loop() is not None:
            warn_if_awaited(self._name, result)  # Suggest ``.aio`` if the user wrote ``await h.m()``.
        return result

    def _finish_in_background(self, call: PendingCall | None, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Complete a releasing call in the background, after its caller was interrupted, for example by Ctrl-C."""
        with contextlib.suppress(Exception):  # If the caller failed with a real error, it may recur here.
            client = self._handle.concoord_connection().client
            if call is None and not refs_among(args, kwargs):  # Waiting for a ref would defeat the interrupt.
                call = PendingCall(self._command(client, args, kwargs), readonly=False, flags=self._flags)
            if call is not None:
                client.cancel(call)  # A release is never cancelled: the client sends it, and drops the result.


@named_in_handle
class _Iter(Method[..., Any]):
    """The method ``__iter__``. If the object returns itself, the reply is None, and the caller gets the handle."""

    __slots__ = ()

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        result = super().__call__(*args, **kwargs)
        return self._handle if result is None else result


@named_in_handle
class _WithSeveralRefs(Method[..., Any]):
    """A method with a ``num_returns`` above 1. Its direct calls return the whole result."""

    __slots__ = ()
    __doc__ = _Doc(__doc__)

    @override
    def remote(self, *args: Any, **kwargs: Any) -> Any:
        from concoord_ray.on_ray.caller.several_refs import start_for_refs  # noqa: PLC0415

        connection = self._handle.concoord_connection()
        used: list[Any] = []
        call, refs = self._pending_call(connection, args, kwargs, used, is_blocked=False)
        used.append(self._handle)  # It keeps an unnamed object alive until the call has ended.
        return start_for_refs(connection, call, used, refs, count=1 + self._flags // FURTHER_REF)


class _ReturningArguments(Method[..., Any]):
    """A method of a proxy. If it changes its arguments, its result is a ``ChangedArguments``."""

    __slots__ = ()

    @override
    def _command(self, *args: Any, **kwargs: Any) -> Call:
        return replace(super()._command(*args, **kwargs), returns_arguments=True)


class EncodedArguments:
    """The arguments of one method for many keys of a family. They are encoded once, so later changes do not count."""

    def __init__(self, method: Method[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """``method`` is that of any key. The ObjectRefs among the arguments must be resolved."""
        info = method._handle.concoord_info()
        self.wait_s = method._wait_s(args, kwargs) if method._flags & PARKS else None
        if method._builtin:
            args, kwargs = with_seconds(method._builtin, method._name, args, kwargs)
        #: The handles and nested refs in the arguments.
        self.used: list[Any] = []
        self.encoded = sent_arguments(method._flags, method._stored, args, kwargs, self.used)
        self.key = None if method._key is None else call_key(method._key, info, method._name, args, kwargs)
        self.addition = addition_in(info, method._name, kwargs)

    def aio(self, method: Method[..., Any]) -> Coroutine[Any, Any, Any]:
        """Call one key's method with these arguments."""
        sender = _TakingEncoded(method._handle, method._name, method._flags, method._timeout_s)
        sender._is_readonly = method._is_readonly  # A read with an idempotency key goes through the log.
        return sender.aio(self)


class _TakingEncoded(Method[..., Any]):
    """A method whose only argument is an ``EncodedArguments``."""

    __slots__ = ()

    @override
    def _wait_s(self, args: tuple[EncodedArguments, ...], kwargs: dict[str, Any]) -> float | None:
        return args[0].wait_s

    @override
    def _command(
        self,
        client: Client,
        args: tuple[EncodedArguments, ...],
        kwargs: dict[str, Any],
        used: list[Any] | None = None,
        owner: str | None = None,
    ) -> Call:
        (arguments,) = args
        command = super()._command(client, (), {}, arguments.used, owner)
        return replace(command, args=arguments.encoded, key=arguments.key, addition=arguments.addition)


def _class_of_method(name: str, flags: int) -> type[Method[Any, Any]]:
    if flags >= FURTHER_REF:
        return _WithSeveralRefs
    if flags & RELEASES:
        return _GivingBack
    return _Iter if name == "__iter__" else Method


def make_method(handle: MethodHandle, name: str, flags: int) -> Method[..., Any]:
    """Return the ``Method``, of the right subclass, for one of an object's methods."""
    kind = _class_of_method(name, flags)
    info = handle.concoord_info()
    marks = RELEASES | ACQUIRES if info.about.help else RELEASES  # A user's class may use only one decorator.
    has_grants = any(method_flags & marks for method_flags in info.methods.values())
    if name == "wait" and isinstance(info.about.in_caller.get("wait_for"), WaitLoop):  # ``Condition.wait``.
        flags |= REGAINS_LOCK
    return kind(handle, name, flags | _MAY_MEAN_GRANT if has_grants else flags)


def returning_arguments(handle: MethodHandle, method: Any) -> Any:
    """Return a method as one that also returns its changed arguments, unless it is a release."""
    is_ordinary = type(method) in (Method, _WithSeveralRefs)
    return _ReturningArguments(handle, method._name, method._flags) if is_ordinary else method
