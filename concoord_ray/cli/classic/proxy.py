"""Proxies, which let a process without Ray call replicated objects, given only an address of the ensemble.

``concoord object`` generates a proxy class with the methods of a replicated class. ``Proxy`` is its base class, and the
decorators at the end of this module implement its methods. Generated files import these names, so they must not change.
The connection is a ``ProxySession``, opened with a *ticket* that an *endpoint* at the given address serves.

If another ensemble has replaced the original, proxies continue with the same-named objects there. After a sudden loss
or a recovery, one call first fails with SessionExpired, as it does with handles.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, NamedTuple, ParamSpec, TypeVar, cast

from msgspec.structs import replace
from typing_extensions import override

from concoord_ray.cli.classic.join_ticket import Token, known_token
from concoord_ray.cli.classic.proxy_session import ProxySession, deadline_of, open_session, token_used_at
from concoord_ray.client.caller_names import current_owner
from concoord_ray.client.client_thread import Client
from concoord_ray.client.context_managers import MakeCall
from concoord_ray.client.current_grant import origin_of
from concoord_ray.client.handle_base import HandleBase
from concoord_ray.client.pagination import list_all
from concoord_ray.errors import ConcoordError, ConfigurationError, NoSuchObject, QuorumLost
from concoord_ray.executor.outgoing.call_arguments import call_key, check_key, sent_arguments, with_seconds
from concoord_ray.protocol.commands import Call, Construct, ListObjects, Lookup, MethodFlag, ObjectInfo
from concoord_ray.protocol.version_compatibility import addition_in
from concoord_ray.runtime.packages.pinned import pin
from concoord_ray.runtime.pickling.interface.values import encode
from concoord_ray.runtime.references import Reference, check_ensemble
from concoord_ray.runtime.safe_repr import ADDRESS, text_of
from concoord_ray.runtime.wait_limits import max_wait_s

P = ParamSpec("P")
T = TypeVar("T")

#: The interval at which to poll for an object that does not exist yet.
_POLL_INTERVAL_S = 0.2
#: Timeout of ``repr`` and ``str``.
_SHOW_S = 5.0


class _ProxiedObject(NamedTuple):
    """The object behind a proxy."""

    connection: ProxySession
    info: ObjectInfo
    flags: Mapping[str, MethodFlag]

    def command(self, client: Client, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
        """Build the ``Call`` command for a method, as a call of the current thread or task."""
        owner = current_owner()
        block = origin_of(client, self.info, owner, self.info.methods.get(method, 0))
        return replace(self.command_of(client, owner, method, args, kwargs), block=block)

    def command_of(
        self, client: Client, owner: str, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Call:
        """Build the ``Call`` command for a method, with the given ``owner``."""
        client.tracker.tasks.watch_caller(owner)
        info = self.info
        encoded = self.arguments(method, args, kwargs)
        keys = ((info.family, info.key_text),) if info.key_text else ()
        target = info.family or info.object_id
        added = addition_in(info, method, kwargs)
        return Call(target, method, owner, encoded, family_keys=keys, addition=added)

    def arguments(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        """Encode the arguments of a method, or of the constructor."""
        used: list[Reference] = []
        flags = self.info.methods.get(method, 0)
        stored = self.info.about.stores.get(method, ())
        if not self.info.about.help:  # Only a user's class sends its help.
            args, kwargs = with_seconds(self.info.class_name, method, args, kwargs)
        encoded = sent_arguments(flags, stored, args, kwargs, used)
        if used:
            check_ensemble(used, self.connection.client.boot.name)
        return encoded


class Proxy(HandleBase, Reference):
    """A replicated object, for a process that knows an address of its ensemble. Thread-safe.

    A proxy that is passed as an argument reaches the method as the object itself. A proxy can be pickled, but its
    security token is left out: the process that unpickles it uses ``CONCOORD_TOKEN``, or its user's token.
    """

    #: The name of the replicated object. If it is empty, the proxy uses the object that the endpoint's ticket names.
    _concoord_object = ""

    def __init__(self, where: str, *, token: str | Token | None = None, timeout: float | None = None) -> None:
        """Connect, as ``proxy_session.connect`` does. ``timeout``, in seconds, limits only connecting, not calls."""
        super().__init__()
        token = known_token(token)
        self._concoord_endpoint = where, token, timeout
        self._concoord_target = self._concoord_find()

    def __reduce__(self) -> tuple[Any, ...]:
        where, _, timeout = self._concoord_endpoint
        return _connected, (type(self), where, timeout)

    if not TYPE_CHECKING:  # Type checkers do not see ``__setattr__``, so they refuse such assignments too.

        def __setattr__(self, name: str, value: object) -> None:
            """Raise AttributeError: an assignment would change only this proxy, not the replicated object."""
            if not name.startswith("_"):
                raise AttributeError(
                    f"cannot set {name!r}: the state of a replicated object changes only by its methods"
                )
            super().__setattr__(name, value)

    def __repr__(self) -> str:
        return self._concoord_show("__repr__")

    def __str__(self) -> str:
        return self._concoord_show("__str__")

    def __concoordinit__(self, *args: Any, **kwargs: Any) -> None:
        """Run the object's constructor again with these arguments, for all clients, as one step of the log.

        Calls that wait in the object fail with NoSuchObject. If the constructor raises, nothing has changed.
        Raises ObjectHeld while a caller holds a lock, a permit or a delivery of the object.
        """
        arguments = self._concoord_target.arguments("__init__", args, kwargs)
        self._concoord_ask(
            lambda target, client: client.call(Construct(target.info.object_id, current_owner(), arguments))
        )

    def concoord_call_once(self, idempotency_key: str, method: str, /, *args: Any, **kwargs: Any) -> Any:
        """Call the object's ``method`` with an idempotency key, and wait for its result. A retry is safe.

        A repeated key returns the first call's outcome, as with ``handle.method.options(idempotency_key=...)(...)``.
        """

        def call(target: _ProxiedObject, client: Client) -> Any:
            flags = int(target.flags.get(method, MethodFlag.PLAIN))
            check_key(idempotency_key, method, flags)  # Some kinds of method accept no key.
            command = target.command(client, method, args, kwargs)
            key = call_key(idempotency_key, target.info, method, args, kwargs)  # With a hash of the arguments.
            return client.call(replace(command, key=key), flags=flags)

        return self._concoord_ask(call)  # Runs ``call``, and again if the ensemble has been replaced.

    def _concoord_call(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call a method and wait for its result. Raises what the method raised."""
        flags = self._concoord_target.flags.get(method, MethodFlag.PLAIN)
        if flags and flags & MethodFlag.IN_CALLER:  # ``&`` on an IntFlag is slow, and a plain method has no flags.
            return self.concoord_in_caller(method)(*args, **kwargs)
        return self._concoord_ask(lambda target, client: _call(target, client, method, args, kwargs))

    def _concoord_submit(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Future[Any]:
        """Call a method without waiting; see ``Client.submit``."""

        def submit(target: _ProxiedObject, client: Client) -> Future[Any]:
            flags = target.flags.get(method, MethodFlag.PLAIN)
            command = target.command(client, method, args, kwargs)
            wait_s = max_wait_s(target.info, method, args, kwargs)
            return client.submit(command, readonly=bool(flags & MethodFlag.READONLY), flags=flags, wait_s=wait_s)

        return self._concoord_ask(submit)

    def _concoord_ask(self, ask: Callable[[_ProxiedObject, Client], T]) -> T:
        """Return ``ask(target, client)``. If the ensemble is gone, look up the object in its replacement, and retry."""
        while True:
            target = self._concoord_target
            client = target.connection.client
            try:
                return ask(target, client)
            except (NoSuchObject, QuorumLost):
                if not client.is_gone:
                    raise
            self._concoord_target = self._concoord_find()

    def _concoord_find(self) -> _ProxiedObject:
        """Connect, and return the proxy's object, waiting in case it is still being created. Raises NoSuchObject."""
        where, token, timeout = self._concoord_endpoint
        until_s = deadline_of(timeout)
        connection, ticket = open_session(where, token, until_s)
        name = self._concoord_object or ticket.object_name  # A name that the proxy's class sets takes precedence.
        info = ticket.object
        while info is None or (name and name != info.name):  # The ticket has no object, or another one.
            try:
                info = _find_object(connection.client, name)
            except NoSuchObject:
                if time.monotonic() > until_s:
                    raise
                time.sleep(_POLL_INTERVAL_S)
        pin(info.about.module)  # Pickle classes of the object's package by value, as its own class was.
        return _ProxiedObject(connection, info, {method: MethodFlag(flags) for method, flags in info.methods.items()})

    def _concoord_show(self, method: str) -> str:
        """Return the object's ``__repr__`` or ``__str__``, by a remote read, or a placeholder if the read fails."""

        def show(target: _ProxiedObject, client: Client) -> str:
            command = target.command(client, method, (), {})
            # Strip memory addresses (" at 0x..."), which mean nothing outside the replica's process.
            return ADDRESS.sub("", client.call(command, readonly=True, timeout_s=_SHOW_S))

        if not hasattr(self, "_concoord_target"):  # The proxy's constructor has not finished.
            return f"<{type(self).__name__} without a connection>"
        try:
            return self._concoord_ask(show)
        except ConcoordError as error:  # Tracebacks and debuggers call ``repr``, so it must not raise.
            where, _, _ = self._concoord_endpoint
            return f"<{type(self).__name__} at {where}: {type(error).__name__}: {error}>"

    # Internal to the package.

    @override
    def concoord_reference(self) -> tuple[str, int]:
        return self._concoord_target.connection.client.boot.ensemble, self._concoord_target.info.object_id

    @override
    def concoord_ensemble_name(self) -> str:
        return self._concoord_target.connection.client.boot.name

    @override
    def concoord_info(self) -> ObjectInfo:
        return self._concoord_target.info

    @override
    def concoord_caller(self) -> tuple[Client, MakeCall]:
        if self._concoord_target.connection.client.is_gone:
            self._concoord_target = self._concoord_find()
        target = self._concoord_target
        client = self._concoord_target.connection.client
        return client, functools.partial(target.command_of, client, current_owner())


def _connected(cls: type[Proxy], where: str, timeout: float | None) -> Proxy:
    """Unpickle a proxy. Reuse the security token for ``where`` if this process, or its fork parent, had one."""
    return cls(where, token=token_used_at(where), timeout=timeout)


def _call(target: _ProxiedObject, client: Client, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    flags = target.flags.get(method, MethodFlag.PLAIN)
    command = target.command(client, method, args, kwargs)
    wait_s = max_wait_s(target.info, method, args, kwargs) if flags else None
    return client.call(command, readonly=bool(flags and flags & MethodFlag.READONLY), flags=int(flags), wait_s=wait_s)


def _find_object(client: Client, name: str) -> ObjectInfo:
    """Return the object called ``name``, or the only object if ``name`` is empty. Raises NoSuchObject.

    The name is empty if neither the proxy's class nor the endpoint's ticket names an object.
    """
    if name:
        info: ObjectInfo = client.call(Lookup(name), readonly=True)
        return info
    listed = list(list_all(lambda command: client.call(command, readonly=True), ListObjects()))
    if not listed:
        raise NoSuchObject("The ensemble has no object with a name yet: start a 'concoord replica' with one.")
    if len(listed) > 1:
        raise ConfigurationError(
            f"The endpoint serves no particular object, and the ensemble has {len(listed)} that have names: give the "
            f"address of a 'concoord replica', which has one."
        )
    ((_, only_name),) = listed
    return _find_object(client, only_name)


# Decorators for the methods that ``concoord object`` generates. They send only the given arguments, not defaults.

#: Placeholder in a proxy's signature for a default that is not written out. The object applies the real default.
OWN_DEFAULT: Any = ...


def calls(method: Callable[P, T]) -> Callable[P, T]:
    """Make a method that calls the object's method of the same name and waits for the result."""
    return _method(method, lambda proxy, args, kwargs: proxy._concoord_call(method.__name__, args, kwargs))


def enters(method: Callable[P, T]) -> Callable[P, T]:
    """Make a proxy's ``__enter__`` or ``__iter__``. Like ``calls``, but a result of None becomes the proxy.

    None is what the caller receives when the object's method returns ``self``.
    """

    def enter(proxy: Proxy, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        result = proxy._concoord_call(method.__name__, args, kwargs)
        return proxy if result is None else result

    return _method(method, enter)


def leaves(method: Callable[P, T]) -> Callable[P, T]:
    """Make a proxy's ``__exit__``. The object gets the exception without its traceback, which cannot be pickled."""

    def leave(proxy: Proxy, args: tuple[Any, ...], _: dict[str, Any]) -> Any:
        error = args[1]  # The arguments are the exception's type, the exception, and its traceback.
        try:
            encode(error)
        except Exception:  # An exception that cannot be pickled is replaced by its text. Pickling may raise anything.
            error = RuntimeError(f"{type(error).__name__}: {text_of(error)}")
        return proxy._concoord_call("__exit__", (None if error is None else type(error), error, None), {})

    return _method(method, leave)  # ``method`` is the generated stub, which supplies only the name and docstring.


def submits(method: Callable[P, T]) -> Callable[P, T]:
    """Make a method that calls the object's method of the same name and returns a Future at once."""
    return _method(method, lambda proxy, args, kwargs: proxy._concoord_submit(method.__name__, args, kwargs))


def constructs(method: Callable[P, T]) -> Callable[P, T]:
    """Make a method that calls ``Proxy.__concoordinit__``. ``method`` has the signature of the object's constructor."""
    return _method(method, lambda proxy, args, kwargs: Proxy.__concoordinit__(proxy, *args, **kwargs))


def _method(method: Callable[P, T], run: Callable[[Proxy, tuple[Any, ...], dict[str, Any]], Any]) -> Callable[P, T]:
    @functools.wraps(method)
    def send(proxy: Proxy, /, *args: Any, **kwargs: Any) -> Any:
        return run(proxy, args, kwargs)

    return cast("Callable[P, T]", send)
