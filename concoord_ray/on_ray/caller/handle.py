"""Handles: the client-side stubs of replicated objects, used in every process except the replicas.

``Handle`` returns a ``Method`` (``methods``) for each attribute. A **family** has one object for each key
(``_FamilyHandle``), and may be sharded over several ensembles (``SpreadHandle``, with ``sharded_methods``). These are
in one module because ``Handle(...)`` chooses among them.

A handle is pickled as names and ids, and uses the connection of the process that it is unpickled in
(``received_handles``). Unnamed objects are reference counted (``reference_counting``). Pickles and stored hashes name
``received`` and the classes of handles and methods by this module, so it must have them all.

A Ray worker imports this module during its first call, when it unpickles a handle. So whatever a call with plain
arguments does not need is imported lazily.
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Generic, NoReturn, TypeVar, cast

from msgspec.structs import replace
from typing_extensions import override

from concoord_ray.client import calls
from concoord_ray.client.caller_names import current_owner
from concoord_ray.client.client_thread import Client
from concoord_ray.client.context_managers import MakeCall
from concoord_ray.client.handle_base import HandleBase
from concoord_ray.errors import ConfigurationError, NoSuchObject
from concoord_ray.inputs.durations import Duration
from concoord_ray.inputs.quoting import quoted, shortened
from concoord_ray.on_ray.caller.actor_compatibility import HANDLE_ATTRIBUTES, RAY_ERROR_SUBCLASSES, ObjectDeleted
from concoord_ray.on_ray.caller.ensemble_connection import (
    EnsembleConnection,
    connection_to,
    ensembles_with_handles,
    stand_in,
)
from concoord_ray.on_ray.caller.expected_class import EXPECTED_CLASS
from concoord_ray.on_ray.caller.methods import (
    READONLY,
    Method,
    _GivingBack,  # noqa: F401  # These three are only named by this module.
    _Iter,  # noqa: F401
    _WithSeveralRefs,  # noqa: F401
    make_method,
    returning_arguments,
)
from concoord_ray.on_ray.caller.received_handles import NO_TOKEN, receive_reference
from concoord_ray.on_ray.caller.ref_values import resolve_refs
from concoord_ray.on_ray.caller.reference_counting import CountedReference
from concoord_ray.on_ray.caller.sharded_methods import _SpreadConfigure, _SpreadContains
from concoord_ray.on_ray.ray_private import remote_functions
from concoord_ray.on_ray.ray_private.actor_handles import failed_call, fields_of, handle_of
from concoord_ray.protocol.commands import Call, Help, Lookup, MethodFlag, ObjectInfo
from concoord_ray.protocol.family_keys import CONFIGURE, CONTAINS, FamilyKey, key_of, keyed_name, shard_of, text_of_key
from concoord_ray.protocol.lineage import are_related, lineage_of
from concoord_ray.runtime.accepted_calls import OPERATORS, check_bool_allowed, check_name_is_unambiguous, no_method
from concoord_ray.runtime.packages.pinned import pin
from concoord_ray.runtime.ray_objects import ray_actors, ray_refs, remote_code
from concoord_ray.runtime.references import Reference

if TYPE_CHECKING:
    from concoord_ray.client.pagination import KeyIterator
    from concoord_ray.on_ray.caller.actor_methods import RayActorMethod
    from concoord_ray.on_ray.caller.each_key import EachKey


T = TypeVar("T")


#: The names of a handle's internal attributes. ``Handle.__setattr__`` refuses all others.
_INTERNAL_ATTRIBUTES = frozenset({"_blocks", "_ensemble", "_ensemble_name", "_info", "_counted_ref"})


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
    def __ray_ready__(self) -> RayActorMethod:
        """As with an actor, ``.remote()`` returns a ref that is True if the object exists.

        With ``max_concurrency=1`` it is queued like a plain method, and so waits for the calls before it.
        """
        from concoord_ray.on_ray.caller.actor_methods import ready_method  # noqa: PLC0415

        return ready_method(self)

    @property
    def __ray_terminate__(self) -> RayActorMethod:
        """As with an actor, ``.remote()`` deletes the object. For families and keys, use ``concoord.delete``.

        If the class is your own, this first waits until its caller's earlier calls have ended.
        """
        from concoord_ray.on_ray.caller.actor_methods import terminate_method  # noqa: PLC0415

        if self._info.family:
            raise AttributeError  # ``__getattr__`` supplies the message.
        return terminate_method(self)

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
                    self.__dict__.setdefault(other_name, make_method(handle, other_name, other_flags))
        # An ``IN_CALLER`` method, such as ``holding`` or ``watch``, runs in this process and calls other methods.
        method: Any = (
            handle.concoord_in_caller(name) if flags & MethodFlag.IN_CALLER else make_method(handle, name, flags)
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
        return returning_arguments(self, method)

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
        return Method(self, CONTAINS, READONLY)

    @property
    def configure(self) -> Method[..., None]:
        """The method that replaces the constructor's arguments, for the objects that are created from now on."""
        return Method(self, CONFIGURE, int(MethodFlag.AUDITED))

    def __len__(self) -> int:
        from concoord_ray.client.pagination import count_keys  # noqa: PLC0415
        from concoord_ray.client.sharded_families import ShardsReached  # noqa: PLC0415

        shards = self.concoord_shards()
        progress = ShardsReached(f"len() of {self.name!r}", shards)
        count = 0
        for name, shard in shards.items():
            with progress.step(name):
                read = functools.partial(shard.concoord_connection().client.call, readonly=True)
                count += count_keys(read, shard._info.object_id)
        progress.check()
        return count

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
        return self.concoord_shard_with(key)[key]

    @property
    @override
    def contains(self) -> Any:
        return _SpreadContains(self, {})

    @property
    @override
    def configure(self) -> Any:
        return _SpreadConfigure(self, {})

    def concoord_shard_with(self, key: str | int) -> _FamilyHandle:
        """Return the handle of the shard that has a key."""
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
        from concoord_ray.client.sharded_families import in_each  # noqa: PLC0415

        shards = self.concoord_shards()
        in_each(f"{action}() of {self.name!r}", shards, lambda name: do(shards[name]), last)


def _info_for_key(family: ObjectInfo, key_text: str) -> ObjectInfo:
    """Return the ``ObjectInfo`` for a key. The handle addresses the key, since its object may be replaced any time."""
    return replace(family, name=keyed_name(family.name, key_text), key_text=key_text)


def received(ensemble: str, info: ObjectInfo | int | FamilyKey, token: object = NO_TOKEN) -> Handle[Any]:
    """Rebuild a handle from a call's result or another process's pickle. ``receive_reference`` explains ``token``."""
    if not isinstance(info, ObjectInfo):  # Only the object's id or key is known, as for a deleted object.
        info = ObjectInfo.unknown(info)
    name, counted_ref = receive_reference(ensemble, info, token)
    return Handle(name, ensemble, info, counted_ref)


def _lazy_stored_refs(name: str) -> Callable[..., Any]:
    """Return a wrapper that imports a function of ``caller.stored_refs`` lazily, to keep the first call fast."""

    def call(*args: Any) -> Any:
        return getattr(importlib.import_module("concoord_ray.on_ray.caller.stored_refs"), name)(*args)

    return call


# Dependency injection: lower layers work without Ray, and cannot import this module.
calls.make_handle = received
calls.ray_equivalents.update(RAY_ERROR_SUBCLASSES)
ray_actors.of_ray = ray_actors.RayFunctions(fields_of, handle_of, failed_call)
remote_code.of_ray = remote_code.TaskFunctions(
    remote_functions.parts_of, remote_functions.dumps, remote_functions.loads
)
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
