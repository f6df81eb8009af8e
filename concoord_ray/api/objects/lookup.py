"""Find existing objects by their name or id, and list them: ``get`` and ``list_objects``."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, TypeVar, cast, get_origin, overload

import msgspec
import ray

from concoord_ray.api.names import ensembles_in, full_name, name_prefix, or_default
from concoord_ray.api.objects.spread_families import link_shards
from concoord_ray.client.pagination import list_all
from concoord_ray.errors import ConfigurationError, NoEnsemble, NoSuchObject, UnknownEnsemble
from concoord_ray.inputs.quoting import quoted
from concoord_ray.on_ray.caller.ensemble_connection import ask, ask_any, find_connection
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.on_ray.caller.object_proxy import is_proxy
from concoord_ray.on_ray.caller.ray_start import start_or_join_ray
from concoord_ray.protocol.commands import Command, ListObjects, Lookup, ObjectInfo
from concoord_ray.protocol.reports import ListedObject
from concoord_ray.runtime.class_members import OnClass
from concoord_ray.runtime.context import executing, sandboxed_call
from concoord_ray.runtime.methods import method_flags

T = TypeVar("T")


@overload
def get(name: str, namespace: str | None, /, *, ensemble: str | None = None) -> Handle[Any]: ...


@overload
def get(name: str, *, namespace: str | None = None, ensemble: str | None = None) -> Handle[Any]: ...


@overload
def get(name: str, cls: type[T], *, namespace: str | None = None, ensemble: str | None = None) -> T: ...


def get(name: str, cls: Any = None, *, namespace: str | None = None, ensemble: str | None = None) -> Any:
    """Look up a replicated object by name, like ``ray.get_actor``.

    This connects to Ray if needed. The lookup is linearizable, and safe to retry. Inside a replicated method, it finds
    the objects of that method's own ensemble, and does not block.

    Args:
        name: The object's name.
        cls: The object's class, so that type checkers know the handle's methods. The options in its decorator then
            provide the defaults for ``namespace`` and ``ensemble``. A string in this position is a namespace, as in
            Ray.
        namespace: The object's namespace, if it has one.
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".

    Returns:
        The handle of the object or family.

    Raises:
        NoSuchObject: If no object has this name, or if the ensemble is not running. It is also a ValueError, as in Ray.
        TypeError: If the object is of a different class that lacks some methods of ``cls``.

    Examples:
        ```python
        concoord.Counter.options(name="visits").remote(10)
        print(concoord.get("visits").increment())  # 11
        ```
    """
    if isinstance(cls, str) and namespace is None:
        return get(name, namespace=cls, ensemble=ensemble)
    cls = get_origin(cls) or cls  # As in ``Queue[int]``.
    if cls is not None and not isinstance(cls, type):
        raise TypeError(f"get({name!r}, {cls!r}): the second argument is the object's class, or a namespace.")
    is_decorated = cls is not None and isinstance(vars(cls).get("options"), OnClass)
    class_options = cast("Any", cls).options().chosen if is_decorated else {}
    name = full_name(name, namespace or class_options.get("namespace"))
    if sandboxed_call() is not None:
        from concoord_ray.executor.outgoing.handles import look_up  # noqa: PLC0415  # Only executors need it.

        return look_up(name, ensemble)
    ensembles = ensembles_in(ensemble or class_options.get("ensemble"))
    if not ray.is_initialized() and executing() is None and find_connection(ensembles[0]) is None:
        start_or_join_ray()
    try:
        handle = _look_up(name, ensembles)
    except NoEnsemble as error:  # A get-or-create program may look up its object before any ensemble runs.
        raise UnknownEnsemble(f"No object is called {name!r}. {error}") from None
    info = handle.concoord_info()
    if cls is not None and cls.__name__ != info.class_name and method_flags(cls).keys() - info.methods.keys():
        raise TypeError(f"The object called {name!r} is a {info.class_name}, not a {cls.__name__}.")
    return handle


def _look_up(name: str, ensembles: tuple[str, ...]) -> Handle[Any]:
    connection, info = ask_any(ensembles, Lookup(name))
    if not info.shards:  # The creator of a sharded family may have died before it linked the shards.
        info = link_shards(info)
    return Handle(connection.plan.name, connection.plan.ensemble, info)


def handle_of(target: Any, ensemble: str | None, namespace: str | None = None) -> Handle[Any]:
    """Resolve the name, id or handle that the user passed to ``delete``, ``upgrade`` or ``resume`` to a handle."""
    if sandboxed_call() is not None:  # This code is running inside a replicated method.
        raise TypeError(
            "A replicated method cannot delete, upgrade or resume an object. Do that in a function with @ray.remote, "
            "and write 'await task.remote(handle)'."
        )
    if is_proxy(target):
        raise TypeError(f"{target!r} only stands in for its object. Pass the handle that you gave to concoord.proxy.")
    if type(target) is int:
        connection, info = ask(or_default(ensemble), Lookup("", checked_positive(target)))
        return Handle(connection.plan.name, connection.plan.ensemble, info)
    return target if isinstance(target, Handle) else _look_up(full_name(target, namespace), ensembles_in(ensemble))


def current_object_id(handle: Handle[Any]) -> int | None:
    """Return the id of a handle's object. For a family's key, look it up, and return None if it has no object."""
    info = handle.concoord_info()
    client = handle.concoord_connection().client
    if not info.key_text:
        return info.object_id
    handle.concoord_look_up()  # Raises NoSuchObject if the family was deleted.
    with contextlib.suppress(NoSuchObject):
        current: ObjectInfo = client.call(Lookup(info.name or ""), readonly=True, about=info)
        return current.object_id if current.family == info.family else None
    return None


def list_objects(*, namespace: str | None = None, ensemble: str | None = None) -> list[str]:
    """List the names of the ensemble's named objects.

    The names are read in pages while other calls continue, so an object that is deleted in the meantime may be missing.
    Safe to retry.

    Args:
        namespace: List only this namespace, and omit its prefix. By default, all names are listed in full, as
            "namespace/name".
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".

    Returns:
        The names, in order of creation.

    Examples:
        ```python
        concoord.Counter.options(name="visits").remote()
        concoord.Lock.options(name="books").remote()
        print(concoord.list_objects())  # ['visits', 'books']
        ```
    """
    prefix = name_prefix(namespace)
    listed = list_all(reader_of(ensemble), ListObjects())
    return [name.removeprefix(prefix) for _, name in listed if name.startswith(prefix)]


def list_details(ensemble: str | None = None) -> list[ListedObject]:
    """Return a row for every object, with or without a name, in order of creation."""
    listed = list_all(reader_of(ensemble), ListObjects(unnamed=True, details=True))
    return [msgspec.convert(row, ListedObject) for _, row in listed]


def reader_of(ensemble: str | None) -> Callable[[Command], Any]:
    """Return a function that sends a read to an ensemble, and returns the reply."""
    return lambda command: ask(or_default(ensemble), command)[1]


def checked_positive(number: Any) -> int:
    """Return an id or a limit that the user gave. Raises ConfigurationError unless it is positive and has 63 bits."""
    if not isinstance(number, int) or not 0 < number < 1 << 63:
        raise ConfigurationError(f"{quoted(number)}: give a whole number above zero.")
    return number
