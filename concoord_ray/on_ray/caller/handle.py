"""Handles: the client-side stubs of replicated objects, used in every process except the replicas.

A method can be called in three ways, with the same meaning: ``h.m.remote(...)`` returns a Ray ``ObjectRef``;
``h.m(...)`` blocks, over this process's own connection; ``await h.m.aio(...)`` does the same for asyncio. A handle is
pickled as names and ids, and uses the connection of the process that it is unpickled in.

``Method`` makes the calls, and ``Handle`` returns a ``Method`` for each attribute. A **family** has one object for each
key (``_FamilyHandle``), and may be sharded over several ensembles (``SpreadHandle``). Unnamed objects are reference
counted (``reference_counting``). A call's **owner** identifies the calling thread or task, which holds any grant (such
as a lock) that the call acquires. A method's flags say whether it acquires (``ACQUIRES``, alias ``ACQUIRES``), releases
(``RELEASES``, alias ``RELEASES``), or may wait inside its object (``PARKS``). Pickles and stored hashes
name ``received`` and the classes of handles and methods by this module, so they cannot move.

A Ray worker imports this module during its first call, when it unpickles a handle. So whatever a call with plain
arguments does not need is imported lazily.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import importlib
import operator
import threading
from collections.abc import Callable, Coroutine, Iterable
from inspect import Signature
from numbers import Number
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, NoReturn, ParamSpec, TypeVar, cast, overload

import ray
from msgspec.structs import replace
from typing_extensions import override

from concoord_ray.client import calls
from concoord_ray.client.call_sites import SourceLine, calling_line, current_site, warn_if_awaited
from concoord_ray.client.caller_names import current_owner
from concoord_ray.client.client_thread import Client
from concoord_ray.client.context_managers import MakeCall
from concoord_ray.client.current_grant import job_of, origin_of
from concoord_ray.client.handle_base import HandleBase
from concoord_ray.client.pending_call import (
    ACQUIRES,
    HAS_SITE,
    NO_RESULT,
    PARKS,
    REGAINS_LOCK,
    RELEASES,
    PendingCall,
    local_reply,
)
from concoord_ray.client.request_retries import CallOutcome
from concoord_ray.client.sharded_families import in_each
from concoord_ray.errors import ConfigurationError, NoSuchObject
from concoord_ray.executor.outgoing.call_arguments import call_key, check_key, sent_arguments, with_seconds
from concoord_ray.inputs.durations import Duration
from concoord_ray.inputs.quoting import quoted, shortened
from concoord_ray.on_ray.caller.actor_compatibility import (
    HANDLE_ATTRIBUTES,
    RAY_ERROR_SUBCLASSES,
    ObjectDeleted,
    check_options,
    with_num_returns,
)
from concoord_ray.on_ray.caller.ensemble_connection import (
    EnsembleConnection,
    connection_to,
    ensembles_with_handles,
    stand_in,
)
from concoord_ray.on_ray.caller.expected_class import EXPECTED_CLASS, check_expected_class
from concoord_ray.on_ray.caller.object_refs import start_for_ref
from concoord_ray.on_ray.caller.received_handles import name_of_ensemble, register_at_once
from concoord_ray.on_ray.caller.ref_values import refs_among, resolve_refs, resolve_refs_async, with_refs_replaced
from concoord_ray.on_ray.caller.reference_counting import CountedReference
from concoord_ray.on_ray.ray_private import remote_functions
from concoord_ray.on_ray.ray_private.actor_handles import failed_call, fields_of, handle_of
from concoord_ray.on_ray.ray_private.worker import current_job
from concoord_ray.protocol.callers import IN_TASK
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    FURTHER_REF,
    PLAIN_TYPES,
    READY,
    Call,
    CallKey,
    Delete,
    Help,
    Lookup,
    MethodFlag,
    ObjectInfo,
    Outcome,
    WaitLoop,
    any_has,
    needs_log,
    queues_in_order,
)
from concoord_ray.protocol.family_keys import CONFIGURE, CONTAINS, FamilyKey, key_of, keyed_name, shard_of, text_of_key
from concoord_ray.protocol.lineage import are_related, lineage_of
from concoord_ray.protocol.version_compatibility import addition_in
from concoord_ray.runtime.accepted_calls import (
    OPERATORS,
    check_bool_allowed,
    check_constructor_arguments,
    check_name_is_unambiguous,
    no_method,
)
from concoord_ray.runtime.pickling.class_versions.pinned_packages import pin
from concoord_ray.runtime.pickling.ray_types import actor_handles, ray_refs, ray_tasks
from concoord_ray.runtime.pickling.references import Placeholder, Reference, check_ensemble, family_keys
from concoord_ray.runtime.wait_limits import checked_timeout, max_wait_s

if TYPE_CHECKING:
    from typing_extensions import Self

    from concoord_ray.client.pagination import KeyIterator
    from concoord_ray.on_ray.caller.each_key import EachKey
    from concoord_ray.on_ray.caller.ref_arguments import RefArguments

T = TypeVar("T")
P = ParamSpec("P")
R = TypeVar("R")

#: A plain int, because ``&`` on an IntFlag takes half a microsecond.
_READONLY = int(MethodFlag.READONLY)
#: A caller-side flag: the method's object can be acquired, so the call may implicitly refer to the caller's grant.
_MAY_MEAN_GRANT = 1 << 29

#: A placeholder for the token of a handle that arrived without one. To ``CountedReference``, None would mean that this
#: process's reference is already registered.
_NO_TOKEN: object = True

#: The names of a handle's internal attributes. ``Handle.__setattr__`` refuses all others.
_INTERNAL_ATTRIBUTES = frozenset({"_blocks", "_ensemble", "_ensemble_name", "_info", "_counted_ref"})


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
        self, handle: Handle[Any], name: str, flags: int, timeout_s: float | None = None, key: str | None = None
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
        self._is_readonly = flags & _READONLY != 0 and key is None and not self._is_logged_read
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
            from concoord_ray.client.lost_changes import refuse_lost_change  # noqa: PLC0415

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
            from concoord_ray.client.lost_changes import refuse_lost_change  # noqa: PLC0415
            from concoord_ray.interpreter.cpython.value_uses import AWAITED  # noqa: PLC0415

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
        from concoord_ray.runtime.pickling.values.opaque_values import make_values_opaque  # noqa: PLC0415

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


class _Iter(Method[..., Any]):
    """The method ``__iter__``. If the object returns itself, the reply is None, and the caller gets the handle."""

    __slots__ = ()

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        result = super().__call__(*args, **kwargs)
        return self._handle if result is None else result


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


def _class_of_method(name: str, flags: int) -> type[Method[Any, Any]]:
    if flags >= FURTHER_REF:
        return _WithSeveralRefs
    if flags & RELEASES:
        return _GivingBack
    return _Iter if name == "__iter__" else Method


_ORDINARY = Method, _WithSeveralRefs


def _make_method(handle: Handle[Any], name: str, flags: int) -> Method[..., Any]:
    """Return the ``Method``, of the right subclass, for one of an object's methods."""
    kind = _class_of_method(name, flags)
    info = handle.concoord_info()
    marks = RELEASES | ACQUIRES if info.about.help else RELEASES  # A user's class may use only one decorator.
    has_grants = any(method_flags & marks for method_flags in info.methods.values())
    if name == "wait" and isinstance(info.about.in_caller.get("wait_for"), WaitLoop):  # ``Condition.wait``.
        flags |= REGAINS_LOCK
    return kind(handle, name, flags | _MAY_MEAN_GRANT if has_grants else flags)


class _ReadyCall(PendingCall):
    """The ``Lookup`` behind ``__ray_ready__``. Its result is replaced by True."""

    @override
    def end(self, outcome: CallOutcome) -> None:
        is_found = isinstance(outcome, Reply) and outcome.outcome is not Outcome.REFUSED
        super().end(local_reply(result=True) if is_found else outcome)


def _queued_ready_call(handle: Handle[Any], **options: Any) -> PendingCall:
    _, make = handle.concoord_caller()
    return PendingCall(make(READY, (), {}), flags=PARKS, **options)


class _TerminateCall(PendingCall):
    """A ``Delete`` that succeeds even if the object is already gone."""

    @override
    def end(self, outcome: CallOutcome) -> None:
        super().end(NO_RESULT if calls.is_refused_as(outcome, NoSuchObject) else outcome)


class _LastCall(_TerminateCall):
    """A ``Delete`` that is sent only after its caller's earlier calls have completed."""

    is_terminate = True


class _RayActorMethod(NamedTuple):
    """A method that every Ray actor has, such as ``__ray_ready__``. It runs after its caller's earlier calls."""

    handle: Handle[Any]
    make_call: Callable[..., PendingCall]

    def options(self, **ray_options: Any) -> Self:
        check_options("options()", ray_options, ("name",))
        return self

    def remote(self) -> ray.ObjectRef[Any]:
        call = self.make_call(is_blocked=False, about=self.handle.concoord_info())
        return start_for_ref(self.handle.concoord_connection(), call, [self.handle])


class Handle(HandleBase, Reference, Generic[T]):
    """A reference to a replicated object, like a Ray actor handle.

    Its attributes are the object's public methods, each a ``Method``. A handle can be pickled, and passed to tasks,
    actors and other replicated objects.

    ``len(handle)``, ``handle[key]``, ``x in handle`` and similar operators are calls too, if the object's class
    supports them. ``bool(handle)`` is True, except that it raises TypeError for a ``Map`` or a ``Set``, where it could
    mean either ``len(handle) > 0`` or ``handle is not None``.

    Examples:
        ```python
        prices = concoord.Map.options(name="prices").remote({"tea": 3})  # prices is a Handle.
        print(prices.get("tea"), len(prices), "tea" in prices)  # 3 1 True
        ```
    """

    if not TYPE_CHECKING:  # For type checkers, ``Lock`` and the like are handles with their own constructors.

        def __new__(cls, _: str, __: str, info: ObjectInfo, counted_ref: CountedReference | None = None) -> Handle[T]:
            """Create a handle whose class has the object's operators."""
            if info.is_family:
                return super().__new__(SpreadHandle if info.ensembles else _FamilyHandle)
            operators = _OPERATORS.intersection(info.methods)
            return super().__new__(_with_operators(operators) if operators else cls)

    def __init__(  # noqa: DOC101, DOC103
        self, ensemble_name: str, ensemble: str, info: ObjectInfo, counted_ref: CountedReference | None = None
    ) -> None:
        self._ensemble_name = ensemble_name
        self._ensemble = ensemble
        self._info = info
        #: The counted reference keeps an unnamed object alive. It is None if the object exists until it is deleted.
        self._counted_ref = counted_ref
        pin(info.about.module)
        ensembles_with_handles.update(info.ensembles, (ensemble_name,))
        super().__init__()

    @property
    def name(self) -> str | None:
        """The name by which ``concoord.get`` finds the object, or None if it is unnamed.

        Reading it raises TypeError if the object's class has its own ``name``.
        """
        if not self._info.is_family:
            check_name_is_unambiguous(self._info, self._info.name)
        return self._info.name

    @property
    def __ray_ready__(self) -> _RayActorMethod:
        """As with an actor, ``.remote()`` returns a ref that is True if the object exists.

        With ``max_concurrency=1`` it is queued like a plain method, and so waits for the calls before it.
        """
        if queues_in_order(self._info.methods) and not self._info.is_family:
            return _RayActorMethod(self, functools.partial(_queued_ready_call, self))
        lookup = Lookup("", self._info.family or self._info.object_id)
        return _RayActorMethod(self, functools.partial(_ReadyCall, lookup, readonly=True))

    @property
    def __ray_terminate__(self) -> _RayActorMethod:
        """As with an actor, ``.remote()`` deletes the object. For families and keys, use ``concoord.delete``.

        If the class is your own, this first waits until its caller's earlier calls have ended.
        """
        if self._info.family:
            raise AttributeError  # ``__getattr__`` supplies the message.
        info = self._info
        deletion = Delete(info.object_id, site=current_site())
        # A deletion would overtake earlier calls that are parked or run out of order, so it has to wait for them.
        may_overtake = any_has(info.methods, MethodFlag.PARKS | MethodFlag.OUT_OF_ORDER)
        if may_overtake and info.about.module:  # Only a user's class has a ``module``.
            return _RayActorMethod(self, functools.partial(_LastCall, deletion, flags=PARKS))
        return _RayActorMethod(self, functools.partial(_TerminateCall, deletion))

    def __repr__(self) -> str:
        name = f"{self._info.name!r}" if self._info.name is not None else f"#{self._info.object_id}"
        return f"<concoord handle {self._info.class_name} {name} in {self._ensemble_name!r}>"

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Handle):
            return False
        ensemble_id, object_id = self.concoord_reference()
        other_ensemble, other_object = other.concoord_reference()
        if object_id != other_object:
            return False
        if ensemble_id == other_ensemble:
            return True
        # A handle from before a recovery reaches the same object as one from after it.
        return self._ensemble_name == other._ensemble_name and are_related(other_ensemble, ensemble_id)

    def __hash__(self) -> int:
        # Not the ensemble's id: a recovery changes that, and equal handles must have equal hashes.
        return hash((lineage_of(self._ensemble), self.concoord_reference()[1]))

    def __reduce__(self) -> tuple[Any, ...]:
        sent = None if self._counted_ref is None else self._counted_ref.prepare_pickle(self.concoord_connection)
        if sent is None:  # The receiver has no reference to count.
            return Handle, (self._ensemble_name, self._ensemble, self._info, None)
        return received, (self._ensemble, self._info, (self._ensemble_name, *sent))

    def __copy__(self) -> Handle[T]:
        return Handle(self._ensemble_name, self._ensemble, self._info, self._counted_ref)

    def __deepcopy__(self, _: object) -> Handle[T]:
        return self.__copy__()

    def __getattr__(self, name: str) -> Method[..., Any]:
        """Create the ``Method`` for a name, and cache it in ``__dict__`` so that later lookups bypass this hook."""
        if "_info" not in self.__dict__:  # Before ``__init__``, reading ``self._info`` would recurse.
            raise AttributeError(f"'handle' object has no public method {name!r}")
        if name not in self._info.methods and not name.startswith("_"):  # An upgrade may have added it.
            try:
                self.concoord_refresh()
            except (ConfigurationError, NoSuchObject) as error:
                if not self._info.version:  # The object's methods were never known. The call will report the error.
                    return Method(self, name, 0)
                raise no_method(self._info, name) from error
        flags = self._info.methods.get(name)
        if flags is None and name.startswith("_"):
            instead = HANDLE_ATTRIBUTES.get(name, "To call a method through a handle, name it without the leading _")
            raise AttributeError(f"{no_method(self._info, name)}. {instead}.")
        if flags is None and name in self._info.about.help:  # A class method: the replicas refuse it, and say why.
            return Method(self, name, 0)
        if flags is None:
            raise no_method(self._info, name)
        handle = self.__copy__()  # A method that referred to self would form a cycle, and delay its collection.
        if flags & MethodFlag.ACQUIRES:
            # Look up ``release`` and the like now. Ctrl-C during a later lookup would keep the caller from releasing.
            for other_name, other_flags in self._info.methods.items():
                if other_flags & MethodFlag.RELEASES:
                    self.__dict__.setdefault(other_name, _make_method(handle, other_name, other_flags))
        # An ``IN_CALLER`` method, such as ``holding`` or ``watch``, runs in this process and calls other methods.
        method: Any = (
            handle.concoord_in_caller(name) if flags & MethodFlag.IN_CALLER else _make_method(handle, name, flags)
        )
        self.__dict__[name] = method
        return cast("Method[..., Any]", method)

    def __setattr__(self, name: str, value: object) -> None:
        """Raise AttributeError: an assignment would change only this handle, not the replicated object."""
        if name not in _INTERNAL_ATTRIBUTES:
            raise AttributeError(
                f"cannot set {quoted(name)} of {self!r}: the state of a replicated object changes only through its "
                f"methods"
            )
        super().__setattr__(name, value)

    def __dir__(self) -> list[str]:
        return sorted({*super().__dir__(), *self._info.methods})

    # Used only by the package.

    @override
    def concoord_reference(self) -> tuple[str, int | FamilyKey]:
        return self._ensemble, self._info.target

    @override
    def concoord_ensemble_name(self) -> str:
        return self._ensemble_name

    @override
    def concoord_info(self) -> ObjectInfo:
        """Return this handle's cached ``ObjectInfo``: its object's id, name, class and methods."""
        return self._info

    def concoord_look_up(self) -> ObjectInfo:
        """Fetch the current ``ObjectInfo`` of this handle's object, or of its family. Raises NoSuchObject."""
        lookup = Lookup("", self._info.family or self._info.object_id)
        return cast("ObjectInfo", self.concoord_connection().client.call(lookup, readonly=True))

    def concoord_refresh(self) -> None:
        """Update this handle to its object's current methods. Raises NoSuchObject."""
        latest = self.concoord_look_up()
        self.concoord_update(_info_for_key(latest, self._info.key_text) if self._info.key_text else latest)

    def concoord_update(self, info: ObjectInfo) -> None:
        """Update this handle's methods from ``info``, unless ``info`` describes an older version of the object.

        After a recovery any version is accepted, since the recovery may have undone an upgrade.
        """
        ensemble = self.concoord_connection().plan.ensemble
        is_recovered = ensemble != self._ensemble
        if EXPECTED_CLASS in self._info.given:
            info = replace(info, given={**info.given, EXPECTED_CLASS: self._info.given[EXPECTED_CLASS]})
        if info != self._info and (info.version >= self._info.version or is_recovered):
            self.concoord_become(Handle(self._ensemble_name, ensemble, info, self._counted_ref))

    def concoord_become(self, other: Handle[Any]) -> None:
        """Point this handle at the object of ``other``, and give it the methods and operators of ``other``."""
        before = self._info
        self._info = other._info
        self._counted_ref = other._counted_ref
        self._ensemble_name = other._ensemble_name
        self._ensemble = other._ensemble
        for name in before.methods:  # ``__getattr__`` has cached them, bound to the old object.
            self.__dict__.pop(name, None)
        object.__setattr__(self, "__class__", type(other))

    @override
    def concoord_caller(self) -> tuple[Client, MakeCall]:
        client = self.concoord_connection().client
        owner = current_owner()

        def make(method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
            return Method(self, method, 0)._command(client, args, kwargs, owner=owner)

        return client, make

    def concoord_proxy(self, cls: type, kinds: dict[str, str]) -> Any:
        """Return a proxy of this handle, without a call. ``kinds`` is the result of ``PROXY_DESCRIBE``."""
        from concoord_ray.on_ray.caller.object_proxy import make_proxy  # noqa: PLC0415

        return make_proxy(self, cls, kinds)

    def concoord_proxy_method(self, name: str, flags: int) -> Method[..., Any]:
        """Return the method for one of the calls that only proxies make."""
        return Method(self, name, flags)

    def concoord_returning_arguments(self, method: Any) -> Any:
        """Return a method of this handle as one that also returns its changed arguments, unless it is a release."""
        return _ReturningArguments(self, method._name, method._flags) if type(method) in _ORDINARY else method

    def concoord_help(self, method: str) -> Help:
        """Return the docstring and signature of a method."""
        from concoord_ray import objects  # noqa: PLC0415
        from concoord_ray.runtime.signatures import method_help  # noqa: PLC0415

        sent = self._info.about.help.get(method)  # Built-in classes send no help: every process can import them.
        return sent or method_help(getattr(objects, self._info.class_name, object), (method,))[method]

    def concoord_connection(self) -> EnsembleConnection:
        """Return this process's connection to the object's ensemble, and register the reference to an unnamed object.

        A recovered ensemble serves the handles of its predecessor. Raises ObjectDeleted if an unrelated ensemble has
        taken the name.
        """
        connection = connection_to(self._ensemble_name, self._ensemble)
        if connection.plan.ensemble != self._ensemble and not are_related(connection.plan.ensemble, self._ensemble):
            if stand_in() is not None:  # Inside ``testing.local()``.
                raise ObjectDeleted(
                    f"{self!r} was not created in this test, which has its own local ensemble, or was created before a "
                    f"shutdown. Create the object in the test, or in a fixture that uses concoord_local; then "
                    f"concoord.get(...) finds it too."
                )
            raise ObjectDeleted(
                f"{self!r} belongs to an ensemble that was shut down; the one called {self._ensemble_name!r} now is "
                f"another. Get the object again with concoord.get(...)."
            )
        if self._counted_ref is not None:
            self._counted_ref.register(connection.client)
        return connection


class _FamilyHandle(Handle[Any]):
    """The handle of a family. To type checkers it is a ``Family``."""

    __iter__ = None  # Otherwise ``for`` would try the keys 0, 1, 2 and so on for ever.
    __reversed__ = None  # Otherwise ``reversed`` would make up the keys below the length.

    def __repr__(self) -> str:
        where = list(self._info.ensembles) or self._ensemble_name
        return f"<concoord family of {self._info.class_name} {self._info.name!r} in {where!r}>"

    def __getitem__(self, key: str | int) -> Handle[Any]:
        """Return the handle for a key, without a call."""
        return Handle(self._ensemble_name, self._ensemble, _info_for_key(self._info, text_of_key(key)))

    def __contains__(self, key: str | int) -> bool:
        return self.contains(key_of(text_of_key(key)))

    @property
    def contains(self) -> Method[[str | int], bool]:
        """The method that returns whether a key has an object now."""
        return Method(self, CONTAINS, _READONLY)

    @property
    def configure(self) -> Method[..., None]:
        """The method that replaces the constructor's arguments, for the objects that are created from now on."""
        return Method(self, CONFIGURE, int(MethodFlag.AUDITED))

    def __len__(self) -> int:
        return sum(1 for _ in self.keys())

    def __bool__(self) -> bool:
        """Return True, like any handle. Otherwise ``if family:`` would list its keys."""
        return True

    def each(
        self,
        keys: Iterable[str | int] | None = None,
        *,
        timeout: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> EachKey:
        """Return an object whose methods call these keys, by default all, and return an iterator over the results."""
        from concoord_ray.on_ray.caller.each_key import EachKey  # noqa: PLC0415

        return EachKey(self, keys, {"timeout": timeout, "idempotency_key": idempotency_key}, resolve_refs)

    def keys(self, *, prefix: str | None = None) -> KeyIterator:
        """Return an iterator over the keys that have an object, for ``for`` and ``async for``."""
        from concoord_ray.client.pagination import KeyIterator  # noqa: PLC0415

        shards = self.concoord_shards()
        ids = {name: shard._info.object_id for name, shard in shards.items()}
        operation = f"keys() of {self.name!r}"
        return KeyIterator(operation, ids, lambda name: shards[name].concoord_connection().client, prefix)

    def concoord_shards(self) -> dict[str, _FamilyHandle]:
        """Return the family in each ensemble, by the ensemble's name."""
        return {self._ensemble_name: self}

    @override
    def concoord_help(self, method: str) -> Help:
        from concoord_ray.runtime.typed import Family  # noqa: PLC0415

        return Help(getattr(Family, method.rpartition(".")[2]).__doc__, None)

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            shortened(f"a family has no attribute {name!r}: call the object for one key, family[key].{name}")
        )

    def __dir__(self) -> list[str]:
        return list(object.__dir__(self))

    @override
    def concoord_taking(self) -> NoReturn:
        raise TypeError(f"{self!r} is not a context manager: enter the object for one key, with family[key]")


class SpreadHandle(_FamilyHandle):
    """The handle of a family that is sharded over several ensembles. It points at one shard, which lists the others."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SpreadHandle) and (other.name, other._info.shards) == (self.name, self._info.shards)

    def __hash__(self) -> int:
        return hash(self.name)

    def __getitem__(self, key: str | int) -> Handle[Any]:
        return self._shard_with(key)[key]

    @property
    @override
    def contains(self) -> Any:
        return _SpreadContains(self, {})

    @property
    @override
    def configure(self) -> Any:
        return _SpreadConfigure(self, {})

    def _shard_with(self, key: str | int) -> _FamilyHandle:
        return self._shard(shard_of(text_of_key(key), self._info.ensembles))

    def _shard(self, name: str) -> _FamilyHandle:
        """Return the handle of the shard in the ensemble ``name``, which acts as an unsharded family."""
        if not self._info.shards or self._ensemble_name not in self._info.ensembles:
            raise ConfigurationError(
                f"{self!r} is not complete, or is a copy. Restore it in each of these ensembles; or create it with "
                f"keyed(), and the missing keys begin empty; or erase it and its keys with "
                f"concoord.delete({self.name!r}, ensemble={self._ensemble_name!r})."
            )
        ensemble, family_id = self._info.shards[self._info.ensembles.index(name)]
        info = replace(self._info, object_id=family_id, family=family_id, ensembles=(), shards=())
        return _FamilyHandle(name, ensemble, info)

    @override
    def concoord_shards(self) -> dict[str, _FamilyHandle]:
        return {name: self._shard(name) for name in self._info.ensembles}

    def concoord_in_each(self, action: str, do: Callable[[_FamilyHandle], object], last: str = "") -> None:
        """Call ``do`` for each shard, as ``client.sharded_families.in_each`` does."""
        shards = self.concoord_shards()
        in_each(f"{action}() of {self.name!r}", shards, lambda name: do(shards[name]), last)


class _SpreadMethod(NamedTuple):
    """A method of a sharded family, with the options that were set for it."""

    family: SpreadHandle
    chosen: dict[str, Any]

    def options(self, **options: Any) -> Self:
        return type(self)(self.family, self.chosen | options)


class _SpreadContains(_SpreadMethod):
    """``contains`` of a sharded family. It asks only the key's shard."""

    def __call__(self, key: Any) -> bool:
        return self._method(key)(key)

    async def aio(self, key: Any) -> bool:
        (value,), _ = await resolve_refs_async((key,), {})
        return await self._method(value).aio(key)

    def remote(self, key: Any) -> ray.ObjectRef[bool]:
        return self._method(key).remote(key)

    def _method(self, key: Any) -> Method[[Any], bool]:
        """Return ``contains`` of the key's shard. A key that is an ObjectRef is fetched, to find that shard."""
        (value,), _ = resolve_refs((key,), {})
        return self.family._shard_with(value).contains.options(**self.chosen)


class _SpreadConfigure(_SpreadMethod):
    """``configure`` of a sharded family. It calls every shard."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> None:
        self._in_each(lambda method: method(*args, **kwargs), args, kwargs)

    async def aio(self, /, *args: Any, **kwargs: Any) -> None:
        await asyncio.to_thread(self.__call__, *args, **kwargs)

    def remote(self, /, *args: Any, **kwargs: Any) -> ray.ObjectRef[None]:
        """Block until all shards have replied, since one ref cannot represent several calls. Return the last ref."""
        refs: list[ray.ObjectRef[None]] = []

        def call(method: Method[..., None]) -> None:
            refs.append(method.remote(*args, **kwargs))
            ray.get(refs[-1])

        self._in_each(call, args, kwargs)
        return refs[-1]

    def _in_each(self, call: Callable[[Method[..., None]], None], args: Any, kwargs: Any) -> None:
        # A handle among the arguments is valid in only one ensemble. Refuse it before any shard has changed.
        used: list[Any] = []
        sent_arguments(0, (), *resolve_refs(args, kwargs), used)
        for name in self.family.concoord_info().ensembles:
            check_ensemble(used, name)
        self.family.concoord_in_each("configure", lambda shard: call(shard.configure.options(**self.chosen)))


def _info_for_key(family: ObjectInfo, key_text: str) -> ObjectInfo:
    """Return the ``ObjectInfo`` for a key. The handle addresses the key, since its object may be replaced any time."""
    return replace(family, name=keyed_name(family.name, key_text), key_text=key_text)


def received(ensemble: str, info: ObjectInfo | int | FamilyKey, token: object = _NO_TOKEN) -> Handle[Any]:
    """Rebuild a handle from a call's result or another process's pickle. For an unnamed object, count the reference.

    A handle read from an ObjectRef comes with a ``token``: an ObjectRef that keeps the object alive until this process
    has registered its own reference in the log (see ``CountedReference``).

    In another process's pickle, ``token`` is (the ensemble's name, the sender's Ray job, the token or None). Only a
    receiver in the sender's job postpones registering until its first call. Any other receiver registers at once.
    """
    if not isinstance(info, ObjectInfo):  # Only the object's id or key is known, as for a deleted object.
        info = ObjectInfo.unknown(info)
    if type(token) is tuple:
        name, senders_job, token = token
    else:
        name = name_of_ensemble(ensemble)
        senders_job = None
    if info.name is not None:  # Its name keeps the object alive, so its handles are not counted.
        return Handle(name, ensemble, info)
    if senders_job is not None and senders_job == current_job():
        referring_job = senders_job if token is None else ""  # Without a token, the job keeps the object alive.
        return Handle(name, ensemble, info, CountedReference(info.object_id, token, referring_job))
    # The sender's job may end before this process makes its first call, and the object would end with it. ``_NO_TOKEN``
    # is a placeholder, since a token of None would mean that this process has already registered.
    counted_ref = CountedReference(info.object_id, _NO_TOKEN if token is None else token)
    register_at_once(counted_ref, name, ensemble)
    return Handle(name, ensemble, info, counted_ref)


def _lazy_stored_refs(name: str) -> Callable[..., Any]:
    """Return a wrapper that imports a function of ``caller.stored_refs`` lazily, to keep the first call fast."""

    def call(*args: Any) -> Any:
        return getattr(importlib.import_module("concoord_ray.on_ray.caller.stored_refs"), name)(*args)

    return call


# Dependency injection: lower layers work without Ray, and cannot import this module.
calls.make_handle = received
calls.ray_equivalents.update(RAY_ERROR_SUBCLASSES)
actor_handles.of_ray = actor_handles.RayFunctions(fields_of, handle_of, failed_call)
ray_tasks.of_ray = ray_tasks.TaskFunctions(remote_functions.parts_of, remote_functions.dumps, remote_functions.loads)
ray_refs.of_ray = ray_refs.RefFunctions(*map(_lazy_stored_refs, ray_refs.RefFunctions._fields))


#: Operators that a handle forwards as calls. ``HandleBase`` provides ``with``, and ``_truth_of`` makes no call.
_OPERATORS = OPERATORS - {"__bool__", "__enter__", "__exit__"}


def _truth_of(handle: Handle[Any]) -> bool:
    check_bool_allowed(handle, handle.concoord_info(), "len(pending)")
    return True


@functools.cache
def _with_operators(operators: frozenset[str]) -> type[Handle[Any]]:
    """Return a subclass of ``Handle`` with these operators. Python looks operators up only on the class."""

    def make(name: str) -> property:
        return property(lambda handle: vars(handle)[name] if name in vars(handle) else handle.__getattr__(name))

    return type(Handle.__name__, (Handle,), {"__bool__": _truth_of, **{name: make(name) for name in operators}})
