"""Provide ``@replicated``, which makes a class replicable, and ``upgrade``, which gives an object another class.

The decorated class stays an ordinary class. ``remote``, ``options`` and ``aio`` are set on the class itself, so its
name keeps its meaning everywhere: ``isinstance(other, Money)``, ``super(Money, self)``, ``Money.ZERO``,
``Money | None``. Only ``Money(5)`` is refused outside of replicated classes' methods, since there it would create an
ordinary object by mistake.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Callable, Mapping
from functools import partial
from numbers import Real
from types import FrameType
from typing import (
    TYPE_CHECKING,
    Any,
    Generic,
    Literal,
    ParamSpec,
    Protocol,
    TypeVar,
    cast,
    overload,
)

import msgspec
import ray

from concoord_ray.api import import_time_handles
from concoord_ray.api.actor_compatibility import check_class_options, check_methods, with_call_order
from concoord_ray.api.class_encoding import encode_for_ensemble, needs_asyncio
from concoord_ray.api.class_warnings import (
    has_compared_libraries,
    warn_caller,
    warn_of_edit,
    warn_of_libraries,
    warn_of_other_arguments,
)
from concoord_ray.api.determinism import Determinism, check
from concoord_ray.api.ensemble import advising_take_over, attach_or_init, has_ray
from concoord_ray.api.handle import Handle, resolved, resolved_async
from concoord_ray.api.names import ensembles_in, full_name, name_prefix
from concoord_ray.api.spread_families import check_list, find_complete, linked, note_list
from concoord_ray.client.call_sites import own_site
from concoord_ray.client.caller_names import current_owner
from concoord_ray.client.calls import sent_arguments
from concoord_ray.client.pending_call import GIVES_BACK
from concoord_ray.client_on_ray.ensemble_connection import (
    EnsembleConnection,
    connection_to,
    find_connection,
)
from concoord_ray.client_on_ray.reference_counting import CountedReference, watch_end
from concoord_ray.coroutines.checks import async_functions, refusals, shared_primitives
from concoord_ray.coroutines.source import has_async_code
from concoord_ray.errors import (
    ConfigurationError,
    NoSuchObject,
    NotDeterministic,
)
from concoord_ray.pickling.code_versions import (
    goes_by_value,
    pin,
    replicable,
    sent_functions,
)
from concoord_ray.pickling.constructor_arguments import argument_texts, default_texts
from concoord_ray.pickling.state import unloadable_variable
from concoord_ray.pickling.tracebacks import with_source
from concoord_ray.pickling.values import check_ensemble, family_keys
from concoord_ray.protocol.callers import Creator
from concoord_ray.protocol.commands import (
    OWN,
    Create,
    HandleRef,
    Keep,
    Keeping,
    Lookup,
    ObjectInfo,
)
from concoord_ray.protocol.family_keys import IDLE_TTL
from concoord_ray.protocol.version_compatibility import addition_in
from concoord_ray.ray_private.worker import own_job, own_process
from concoord_ray.runtime.context import executing
from concoord_ray.runtime.methods import OnClass, check_names, functions, method_flags, static
from concoord_ray.runtime.typed import Family, Options, Typed

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")
P = ParamSpec("P")
C = TypeVar("C", bound=type[Typed])
#: The result of ``.remote()``: ``Handle[T]``, or the class itself if it is ``Typed``.
H_co = TypeVar("H_co", covariant=True)


class ReplicatedClass(Generic[P, H_co]):
    """A decorated class with its options. ``.remote(...)`` creates an object of it in an ensemble."""

    def __init__(self, cls: type[Any], replicate: str = "auto", /, **options: Any) -> None:
        warning = check_class_options(cls, options, Options.__annotations__)
        if warning and executing() is None:  # Otherwise an executor is importing the module, and has nobody to tell.
            warn_caller(warning, UserWarning)
        self._cls = cls
        self._replicate = replicate
        #: The options that were given.
        self.chosen = options
        name, namespace, lifetime = map(options.get, ("name", "namespace", "lifetime"))
        name_prefix(namespace)  # Checks the namespace, even if there is no name.
        self._name = None if name is None else full_name(name, namespace)
        if lifetime not in (None, "detached", "non_detached"):
            raise ConfigurationError(f'lifetime={lifetime!r}: give "detached" or "non_detached", or remove it.')
        ttl: Any = options.get("idle_ttl")
        if ttl is not None and (isinstance(ttl, bool) or not isinstance(ttl, Real) or ttl <= 0 or not ttl <= 1e9):
            raise ConfigurationError(f"idle_ttl={ttl!r}: give a positive number of seconds, at most 1e9.")
        self._idle_ttl_s = None if ttl is None else float(ttl)

    def __repr__(self) -> str:
        return f"<replicated class {self._cls.__module__}.{self._cls.__qualname__}>"

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Create an unreplicated object, as ``Counter()`` does. Allowed only in methods of replicated classes."""
        return self._cls(*args, **kwargs)

    @property
    def __wrapped__(self) -> Any:
        """The class, for creating unreplicated objects in unit tests: ``Counter.__wrapped__(3).increment()``."""
        return LocalClass(self._cls)

    def options(self, **options: Unpack[Options]) -> ReplicatedClass[P, H_co]:
        """Return this class with the given ``Options`` overriding its current ones, like Ray's ``.options()``."""
        chosen = self.chosen | {name: value for name, value in options.items() if value is not None}
        if chosen.get("get_if_exists") and chosen.get("name") is None:
            raise ConfigurationError("get_if_exists=True needs a name: options(name=..., get_if_exists=True).")
        return ReplicatedClass(self._cls, self._replicate, **chosen)

    def remote(self, /, *args: P.args, **kwargs: P.kwargs) -> H_co:
        """Create an object, and return its handle.

        Raises what the constructor raised, and ``ObjectExists`` if the name is taken. Retried automatically when the
        leader changes; the object is created once.
        """
        return self._create(args, kwargs, is_family=False)

    def keyed(self, /, *args: P.args, **kwargs: P.kwargs) -> Family[H_co]:
        """Return the family with this class's ``name``, which has one object for each key; create it if it is missing.

        ``family[key]`` makes no call, and gives an ordinary handle. A key is a string or an integer. The first call of
        a key creates its object, with a copy of these arguments. A lock, semaphore, rate limiter, event, queue, map or
        set is dropped whenever it is as new again, which no call of it can notice. Other objects stay until they, or
        their family, are deleted; or, with the option ``idle_ttl``, until they have had no call for that many seconds.

        With a list as the option ``ensemble``, the keys are spread over those ensembles. Raises ConfigurationError if
        the family was created with another list.

        Raises ConfigurationError if there is no ``name``, ObjectExists if something else has that name, and TypeError
        if the constructor does not take these arguments. Safe to repeat, in any process, like ``get_if_exists=True``.
        """
        if self._name is None:
            raise ConfigurationError(f"keyed() needs a name: {self._cls.__name__}.options(name=...).keyed(...).")
        return cast("Family[H_co]", self.options(get_if_exists=True)._create(args, kwargs, is_family=True))

    def _create(self, args: tuple[Any, ...], kwargs: dict[str, Any], *, is_family: bool) -> H_co:
        ensembles = ensembles_in(self.chosen.get("ensemble"))
        connection = attach_or_init(ensembles[0]) if len(ensembles) == 1 else None
        given = resolved(args, kwargs)
        creation = self._creation(*given, texts := self._texts(*given), is_family)
        if is_family and has_ray():
            if not ray.is_initialized() and find_connection(ensembles[0]) is None:
                ray.init()  # The cluster that this connects to may have the family.
            check_list(creation.name or "", ensembles)
        handle = self._spread(creation, texts) if connection is None else self._create_in(connection, creation, texts)
        if connection is None and has_ray():
            note_list(creation.name or "", ensembles)
        if (module := import_time_handles.being_imported()) is not None:
            again = partial(self.options(get_if_exists=self._name is not None)._create, *given, is_family=is_family)
            import_time_handles.remember(
                cast("Any", handle), module, again, names_ensemble=bool(self.chosen.get("ensemble"))
            )
        return handle

    def _create_in(self, connection: EnsembleConnection, creation: Create, texts: dict[str, str]) -> H_co:
        warn_of_libraries(connection, self._cls)
        connection.client.tracker.note_task(creation.owner)
        try:
            with advising_take_over(connection):
                info: ObjectInfo = connection.client.call(_for(connection, creation))
        except RecursionError as error:
            # A ``__getattr__`` that wraps another object does this when it is unpickled, as in a bar of tqdm's.
            if (explained := unloadable_variable(self._cls)) is None:
                raise
            raise explained from error
        return self._handle(connection, creation, info, texts)

    def _spread(self, creation: Create, texts: dict[str, str]) -> H_co:
        """Find a family that spreads over several ensembles by asking one of them, or else create it in all.

        Racing processes go through the ensembles in the same order, so one of two different lists fails at the first
        ensemble that is in both, and before it can call a key. Ensembles that have the name already come first, so
        that an attempt which one of them refuses leaves nothing in the others.
        """
        if (found := find_complete(creation.name or "", creation.ensembles)) is not None:
            return self._create_in(connection_to(found), creation, texts)
        connections = list(map(attach_or_init, sorted(creation.ensembles)))
        connections.sort(key=partial(_lacks, creation.name or ""))
        shards: Any = [self._create_in(each, creation, texts) for each in connections]
        shards[0].concoord_update(linked(shards[0].concoord_info()))
        return cast("H_co", shards[0])

    async def aio(self, *args: P.args, **kwargs: P.kwargs) -> H_co:
        """Do the same as ``remote``, for asyncio. The ensemble must have been started by ``concoord.init``."""
        connection = connection_to(ensembles_in(self.chosen.get("ensemble"))[0])
        given = await resolved_async(args, kwargs)
        creation = self._creation(*given, texts := self._texts(*given))
        if not has_compared_libraries(connection, self._cls):
            await asyncio.to_thread(warn_of_libraries, connection, self._cls)
        connection.client.tracker.note_task(creation.owner)
        with advising_take_over(connection):
            info: ObjectInfo = await connection.client.call_async(_for(connection, creation))
        return self._handle(connection, creation, info, texts)

    def _handle(
        self, connection: EnsembleConnection, creation: Create, info: ObjectInfo, texts: dict[str, str]
    ) -> H_co:
        warn_of_edit(self._cls, creation, info)
        warn_of_other_arguments(info, texts)
        counted_ref = None
        if info.name is None and self.chosen.get("lifetime") == "detached":
            connection.client.call(Keep(OWN, Keeping.FOR_GOOD, (HandleRef(info.object_id),)), flags=GIVES_BACK)
        elif info.name is None:
            counted_ref = CountedReference.of_creator(info.object_id, connection.client)
        return cast("H_co", Handle(connection.plan.name, connection.plan.ensemble, info, counted_ref))

    def _texts(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, str]:
        """Return the texts of what the caller asks for. Only an object with a name can be found to differ."""
        texts = {} if self._name is None else argument_texts(self._cls, args, kwargs, _info_of)
        return texts if self._idle_ttl_s is None else {**texts, IDLE_TTL: repr(self._idle_ttl_s).removesuffix(".0")}

    def _creation(
        self,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        texts: dict[str, str] | None = None,
        is_family: bool = False,
    ) -> Create:
        if self._idle_ttl_s is not None and not is_family:
            raise ConfigurationError("idle_ttl is for the objects of a family: write keyed(...), or remove it.")
        if len(ensembles := ensembles_in(self.chosen.get("ensemble"))) > 1 and not is_family:
            raise ConfigurationError("Only a family spreads over several ensembles: write keyed(...), or name one.")
        described = encode_for_ensemble(self._cls)
        used: list[Any] = []
        encoded = sent_arguments(0, described.about.stores.get("__init__", ()), args, kwargs, used)
        for name in ensembles:
            check_ensemble(used, name)
        site = own_site()
        creation = Create(
            name=self._name,
            get_if_exists=bool(self.chosen.get("get_if_exists")),
            class_id=described.about.class_id,
            class_name=self._cls.__name__,
            cls=described.encoded,
            methods=with_call_order(self._cls, described.methods, self.chosen),
            args=encoded,
            owner=current_owner(),
            origin=f"{self._cls.__module__}.{self._cls.__qualname__}",
            given={} if self._name is None else default_texts(self._cls) | (texts or {}),
            about=described.about,
            is_family=is_family,
            uses_asyncio=described.uses_asyncio,
            family_keys=family_keys(used),
            idle_ttl_s=self._idle_ttl_s,
            ensembles=ensembles if len(ensembles) > 1 else (),
            creator=Creator(own_job(), site.file, site.line),
            ends_with=own_process() if self._name and self.chosen.get("lifetime") == "non_detached" else None,
            by_state=self._replicate == "state",
        )
        return msgspec.structs.replace(creation, addition=addition_in(creation, "__init__", kwargs))


def _for(connection: EnsembleConnection, creation: Create) -> Create:
    """Return ``creation`` as it is sent to one ensemble, and see to it that this learns of the creator's end."""
    watch_end(connection.client, creation.ends_with or "")
    return msgspec.structs.replace(creation, is_only_cluster=not connection.plan.config.archive)


def _lacks(name: str, connection: EnsembleConnection) -> bool:
    try:
        return not connection.client.call(Lookup(name), readonly=True)
    except NoSuchObject:
        return True


def _info_of(value: Any) -> ObjectInfo | None:
    return value.concoord_info() if isinstance(value, Handle) else None


# The attributes that the decorator sets on a class.


class _Attribute(OnClass):
    """One of the attributes ``remote``, ``options``, ``aio``, ``keyed`` and ``__wrapped__`` of a decorated class."""

    def __init__(self, cls: type, name: str, options: Mapping[str, Any], replicate: str) -> None:
        super().__init__(cls, name)
        self._options = options
        self._replicate = replicate

    def __get__(self, instance: Any, owner: type) -> Any:
        if instance is None and vars(owner).get(self.name) is self:
            if self.name == "__wrapped__" and sys._getframe(1).f_globals.get("__name__") == inspect.__name__:
                raise AttributeError("inspect would take the class for a wrapper, and look at something else")
            return getattr(ReplicatedClass[..., Handle[Any]](owner, self._replicate, **self._options), self.name)
        return self.of_class(instance, owner)


class _Constructor(OnClass):
    """The ``__init__`` of a decorated class. It refuses ``Counter()`` where ``Counter.remote()`` is meant.

    Unpickling does not call it.
    """

    def __init__(self, cls: type) -> None:
        super().__init__(cls, "__init__")

    def __get__(self, instance: Any, owner: type) -> Any:
        if instance is not None and vars(type(instance)).get("__init__") is self and not _may_construct(owner):
            raise TypeError(
                f"{owner.__name__} is replicated: create one with {owner.__name__}.remote(...). For an ordinary local "
                f"object, as in a unit test, call {owner.__name__}.__wrapped__(...)."
            )
        init = self.of_class(instance, owner)
        if isinstance(instance, owner) and static(owner.__mro__, "__init__")[0] is object:
            has_new = static(owner.__mro__, "__new__")[0] is not object  # ``__new__`` has used the arguments.
            return (lambda *_, **__: None) if has_new else init
        return init


class LocalClass:
    """The value of ``Counter.__wrapped__``. It stands in for ``Counter``, and calling it creates an ordinary object."""

    def __init__(self, cls: type) -> None:
        self._cls = cls

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Create an ordinary object."""
        return self._cls(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        if name == "__wrapped__":
            raise AttributeError(name)
        return getattr(self._cls, name)


def _may_construct(cls: type) -> bool:
    """Return whether ``cls(...)`` may create an ordinary, unreplicated object at this point of the call stack.

    That is allowed in an executor, through ``cls.__wrapped__(...)``, and inside a method of any replicated class.
    """
    if executing() is not None:
        return True
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        names = frame.f_code.co_varnames
        first: Any = frame.f_locals.get(names[0]) if names else None
        kind: type = first if issubclass(type(first), type) else type(first)
        if kind is LocalClass or _is_method(frame, cls) or (_is_replicated(kind) and _is_method(frame, kind)):
            return True
        frame = frame.f_back
    return False


def _is_replicated(cls: type) -> bool:
    return any(isinstance(vars(base).get("__init__"), _Constructor) for base in cls.__mro__)


def _is_method(frame: FrameType, cls: type) -> bool:
    member = static(cls.__mro__, frame.f_code.co_name)[1]
    return any(function.__code__ is frame.f_code for function in functions(member))


class _Decorator(Protocol):
    @overload
    def __call__(self, cls: C) -> C: ...  # type: ignore[overload-overlap]

    @overload
    def __call__(self, cls: Callable[P, T]) -> ReplicatedClass[P, Handle[T]]: ...


@overload
def replicated(cls: C) -> C: ...  # type: ignore[overload-overlap]


@overload
def replicated(cls: Callable[P, T]) -> ReplicatedClass[P, Handle[T]]: ...


@overload
def replicated(
    *, determinism: Determinism = "refuse", replicate: Literal["auto", "state"] = "auto", **options: Unpack[Options]
) -> _Decorator: ...


def replicated(cls: Any = None, *, determinism: Determinism = "refuse", replicate: str = "auto", **options: Any) -> Any:
    """Make a class replicated: its objects exist on every replica of an ensemble, and survive the loss of all but one.

    The result is the class itself, with ``remote``, ``options`` and ``aio`` added; see ``ReplicatedClass``. It is an
    ordinary class, with these rules: its methods do no input or output, and its attributes, arguments and results can
    be pickled. Calls are executed one at a time, in the same order on every replica. Clocks and random numbers come
    from the log.

    If calls keep leaving different states on the replicas, as ``id()`` may, a small object is replicated by state: the
    log carries the leader's state after each call. Of a large one the status warns. ``replicate="state"`` copies from
    the first call on, so that no difference can be lost with the leader. It works for objects of up to 4 MB.

    If the arguments contain a handle, the method receives the object itself. If a result contains a replicated object,
    including ``self``, the caller receives a handle of it. An object without a name lives as long as another replicated
    object refers to it.

    A subclass must be decorated too if it is to be replicated. Calling the class creates an ordinary object in methods
    of replicated classes, and raises TypeError elsewhere. For unit tests, ``Counter.__wrapped__(...)`` creates an
    ordinary object anywhere.

    Code that is certainly not deterministic is refused by the decorator (NotDeterministic), and doubtful code causes a
    warning (NondeterminismWarning); see ``concoord_ray.api.determinism``. ``determinism="warn"`` only warns, and
    ``determinism="ignore"`` does not check.
    """

    def decorate(decorated: Any) -> type:
        if isinstance(decorated, ray.actor.ActorClass):
            raise ConfigurationError("@concoord.replicated takes the place of @ray.remote: remove that line.")
        if not isinstance(decorated, type):
            raise ConfigurationError(f"@replicated decorates a class, not {decorated!r}.")
        ReplicatedClass(decorated, **options)  # Checks the options.
        if replicate not in ("auto", "state"):
            raise ConfigurationError(f'replicate={replicate!r}: use "auto" or "state".')
        if executing() is None:  # Otherwise an executor is importing the module as a library of some object.
            pin(decorated.__module__)
        check_class(decorated, determinism)
        for attribute, member in list(vars(decorated).items()):
            if replicable(member) is not member:
                setattr(decorated, attribute, replicable(member))
        for attribute in ("remote", "options", "aio", "keyed", "__wrapped__"):
            setattr(decorated, attribute, _Attribute(decorated, attribute, options, replicate))
        decorated.__init__ = _Constructor(decorated)  # type: ignore[misc]
        return decorated

    return decorate if cls is None else decorate(cls)


def check_class(cls: type, determinism: Determinism) -> None:
    """Raise an error for a class that cannot be replicated, and warn of doubtful code."""
    methods = method_flags(cls)
    check_names(cls, methods)
    check_methods(cls, methods)
    _check_async(cls, determinism)
    check(cls, methods, determinism)


def _check_async(cls: type, determinism: Determinism) -> None:
    """Attach their source to a class's async functions, and raise NotDeterministic for an await that cannot work."""
    found = async_functions(cls, goes_by_value)
    if not found:
        return
    # The file may be edited before the class is sent, or Ray may take the class to another node first.
    for function in sent_functions(cls):
        if has_async_code(function.__code__):
            function.__code__ = with_source(function.__code__)
    if determinism == "refuse":
        told = [*shared_primitives(cls, found), *refusals(found, uses_asyncio=needs_asyncio(cls))]
        if told:
            raise NotDeterministic("\n".join(told))
