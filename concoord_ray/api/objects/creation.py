"""Create objects and families of a decorated class: ``.remote()``, ``.aio()``, ``.keyed()`` and ``.options()``.

A *family* has one object per key, and may be sharded across ensembles. An unnamed object is reference counted. An
object that may call Ray needs a *dispatcher*, the actor that submits its tasks (``api.outgoing_calls``). ``texts`` are
the constructor's arguments as strings, to compare with those of an existing object. ``About`` describes a class
version.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from functools import partial
from numbers import Real
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, ParamSpec, TypeVar, cast

import msgspec

from concoord_ray.api.ensembles.ensemble import advising_take_over, attach_or_init
from concoord_ray.api.names import ensembles_in, full_name, name_prefix
from concoord_ray.api.objects import import_time_handles
from concoord_ray.api.objects.class_description import encode_for_ensemble, is_lenient, may_call_ray
from concoord_ray.api.objects.class_warnings import (
    has_compared_libraries,
    warn_caller,
    warn_of_libraries,
    warn_of_other_arguments,
)
from concoord_ray.api.objects.edited_classes import expecting_class, may_be_edited
from concoord_ray.api.objects.requested_settings import explicit_ray_namespace, settings_in
from concoord_ray.api.objects.spread_families import check_ensemble_list, create_spread_family
from concoord_ray.api.objects.versions import creation_fingerprints
from concoord_ray.api.outgoing_calls import local_environment, register_for_dispatch
from concoord_ray.client.call_sites import current_site
from concoord_ray.client.caller_names import current_owner
from concoord_ray.client.pending_call import RELEASES
from concoord_ray.errors import ConfigurationError, ObjectExists
from concoord_ray.executor.creation.constructor_arguments import argument_texts, with_default_texts
from concoord_ray.executor.creation.object_settings import settings_among, with_plain_settings
from concoord_ray.executor.outgoing.call_arguments import sent_arguments, with_seconds
from concoord_ray.inputs.durations import as_seconds
from concoord_ray.inputs.quoting import quoted
from concoord_ray.interpreter.time_zones import local_zone
from concoord_ray.on_ray.caller.actor_compatibility import (
    NameTaken,
    check_class_options,
    concurrency_limit,
    with_call_order,
)
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection, connection_to
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.on_ray.caller.ref_values import resolve_refs, resolve_refs_async
from concoord_ray.on_ray.caller.reference_counting import CountedReference, watch_end
from concoord_ray.on_ray.ray_private.worker import current_job, current_process
from concoord_ray.protocol.callers import Creator
from concoord_ray.protocol.commands import (
    OTHER_LIMIT,
    OWN,
    Create,
    HandleRef,
    MethodFlag,
    ObjectInfo,
    ReferenceChange,
    UpdateReferences,
    any_has,
)
from concoord_ray.protocol.family_keys import IDLE_TTL
from concoord_ray.protocol.sandboxing import Sandboxing
from concoord_ray.protocol.version_compatibility import addition_in
from concoord_ray.runtime.accepted_calls import cannot_create, check_constructor_arguments
from concoord_ray.runtime.class_members import OnClass, is_builtin
from concoord_ray.runtime.context import executing, sandboxed_call
from concoord_ray.runtime.methods import method_flags
from concoord_ray.runtime.pickling.interface.classes import unloadable_variable
from concoord_ray.runtime.ray_objects.ray_refs import deposit_refs
from concoord_ray.runtime.references import check_ensemble, family_keys, mentions_tasks
from concoord_ray.runtime.typed import Family, Options

if TYPE_CHECKING:
    from typing_extensions import Unpack

P = ParamSpec("P")
#: The result of ``.remote()``: ``Handle[T]``, or the class itself if it is ``Typed``.
H_co = TypeVar("H_co", covariant=True)


class ReplicatedClass(Generic[P, H_co]):
    """A replicated class with its options, like a Ray actor class.

    ``MyClass.options(...)`` returns it, and ``@replicated`` gives the class itself the same methods.

    Examples:
        ```python
        visits = concoord.Counter.options(name="visits", get_if_exists=True).remote(10)
        print(visits.increment())  # 11
        ```
    """

    def __init__(self, cls: type[Any], /, **options: Any) -> None:  # noqa: DOC101, DOC103
        """Validate and store the options of ``@replicated`` or ``.options()``."""
        if executing() is None:  # An executor imports the module of a stored class, which an earlier release accepted.
            awaits = bool(options.get("concurrency_groups")) and any_has(method_flags(cls), MethodFlag.SUSPENDS)
            if warning := check_class_options(cls, options, Options.__annotations__, awaits=awaits):
                warn_caller(warning, UserWarning)
        self._cls = cls
        self.chosen = options  # The options that were given.
        name = options.get("name")
        namespace = options.get("namespace")
        name_prefix(namespace)  # Checks the namespace, even if there is no name.
        self._name = None if name is None else full_name(name, namespace)
        lifetime = options.get("lifetime")
        if lifetime not in (None, "detached", "non_detached"):
            raise ConfigurationError(f'lifetime={quoted(lifetime)}: give "detached" or "non_detached", or remove it.')
        self._idle_ttl_s = _checked_idle_ttl(options.get("idle_ttl"))
        self._max_concurrency = concurrency_limit(cls, options) or 0  # 0 means no limit.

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
        """Return a copy of this class that creates objects with different options, like Ray's ``.options()``.

        Args:
            **options: Any ``Options``, such as ``name`` and ``get_if_exists``. An option that is None or omitted keeps
                its current value.

        Returns:
            The class with these options. Call its ``remote``, ``aio`` or ``keyed``.

        Raises:
            ConfigurationError: If an option is invalid or unsupported, or if ``get_if_exists`` is set without a
                ``name``.
        """
        chosen = self.chosen | {name: value for name, value in options.items() if value is not None}
        if chosen.get("get_if_exists") and chosen.get("name") is None:
            raise ConfigurationError("get_if_exists=True needs a name: options(name=..., get_if_exists=True).")
        return ReplicatedClass(self._cls, **chosen)

    def remote(self, /, *args: P.args, **kwargs: P.kwargs) -> H_co:
        """Create a replicated object, and wait until its constructor has run.

        This starts Ray and the ensemble if needed. The object is created once, even across a failover. An exception
        from the constructor is raised here.

        Args:
            *args: Positional arguments for the constructor.
            **kwargs: Keyword arguments for the constructor.

        Returns:
            The object's handle.

        Raises:
            ObjectExists: If the name is taken, unless ``get_if_exists`` is set and the existing object has the same
                class, settings and Ray namespace.
        """
        return self._create(args, kwargs, is_family=False)

    def keyed(self, /, *args: P.args, **kwargs: P.kwargs) -> Family[H_co]:
        """Create or look up a family, which has one object of this class for each key.

        The class needs the option ``name``. The call is idempotent, like ``get_if_exists=True``, and any process may
        make it. If the option ``ensemble`` is a list, the keys are sharded across those ensembles.

        ``family[key]`` returns an ordinary handle for a string or integer key, without making a call. The first call to
        a key creates its object. The object stays until it or its family is deleted, or until its ``idle_ttl`` expires.
        A key's lock, semaphore, rate limiter, event, queue, map or set uses no memory while it is in its initial state.

        To let the objects of your own subclass be removed like that, add a method ``_is_as_new(self, new)`` that
        compares your attributes with those of the unused object ``new``, and also calls ``super()``. A ``Map`` or
        ``Set`` that has been watched stays.

        An object outlives its ``idle_ttl`` while it is quarantined or is the lock of a ``Condition``, and while it has
        a holder, a waiting call, a timer, an asyncio task, a pending call, a grant or an unexpired idempotency key. A
        handle does not keep it alive. Reads reset the idle time, so up to eight reads per ``idle_ttl`` go through the
        log.

        Args:
            *args: Positional arguments for the constructor. Each key's object gets a copy.
            **kwargs: Keyword arguments for the constructor.

        Returns:
            The family.

        Raises:
            ConfigurationError: If there is no ``name``, or if the family was created with a different list of
                ensembles.
            ObjectExists: If the name belongs to something else, or to a family with other settings.
            TypeError: If the constructor does not accept these arguments.
        """
        if self._name is None:
            raise ConfigurationError(f"keyed() needs a name: {self._cls.__name__}.options(name=...).keyed(...).")
        return cast("Family[H_co]", self.options(get_if_exists=True)._create(args, kwargs, is_family=True))

    async def aio(self, *args: P.args, **kwargs: P.kwargs) -> H_co:
        """Create a replicated object like ``remote``, but without blocking the event loop.

        The ensemble must already be running, so call ``concoord.init`` first.

        Args:
            *args: Positional arguments for the constructor.
            **kwargs: Keyword arguments for the constructor.

        Returns:
            The object's handle.

        Raises:
            ObjectExists: If the name is taken, unless ``get_if_exists`` is set and the existing object has the same
                class, settings and Ray namespace.
        """
        self._refuse_in_method()
        connection = connection_to(ensembles_in(self.chosen.get("ensemble"))[0])
        positional, keywords = await resolve_refs_async(args, kwargs)
        texts = self._argument_texts(positional, keywords)
        creation = self._build_command(positional, keywords, texts)
        if not has_compared_libraries(connection, self._cls):  # The comparison blocks, so it stays off the event loop.
            await asyncio.to_thread(warn_of_libraries, connection, self._cls)
        connection.client.tracker.tasks.watch_caller(creation.owner)
        with advising_take_over(connection), _refusing_as_other_object(creation):
            info: ObjectInfo = await connection.client.call_async(_prepare_for(connection, creation))
        if self._may_call_ray(creation.args):
            await asyncio.to_thread(register_for_dispatch, connection, info.object_id, may_exist=creation.get_if_exists)
        handle = self._make_handle(connection, info, texts)
        if creation.get_if_exists and may_be_edited(info, creation):
            handle = await asyncio.to_thread(expecting_class, handle, self._cls, creation)
        return cast("H_co", handle)

    def _refuse_in_method(self) -> None:
        if sandboxed_call() is not None:
            raise TypeError(cannot_create(self._cls))

    def _create(self, args: tuple[Any, ...], kwargs: dict[str, Any], *, is_family: bool) -> H_co:
        """Create an object or a family, or find the existing one, and return its handle.

        A creation at import time is also recorded, so that test fixtures can repeat it in each test's empty ensemble.
        """
        self._refuse_in_method()  # A replicated method cannot create objects.
        ensembles = ensembles_in(self.chosen.get("ensemble"))
        # For a sharded family, ``create_spread_family`` starts the ensembles, and only if shards may be missing.
        connection = attach_or_init(ensembles[0]) if len(ensembles) == 1 else None
        args, kwargs = resolve_refs(args, kwargs)  # Replaces ObjectRefs by their values, as Ray does.
        texts = self._argument_texts(args, kwargs)
        creation = self._build_command(args, kwargs, texts, is_family=is_family)
        if is_family:
            check_ensemble_list(creation.name or "", ensembles)  # A family's list of ensembles must never change.
        if connection is None:
            handle = create_spread_family(creation, partial(self._create_in, creation=creation, texts=texts))
        else:
            handle = self._create_in(connection, creation, texts)
        if creation.get_if_exists:
            handle = expecting_class(handle, self._cls, creation)
        if (module := import_time_handles.being_imported()) is not None:
            repeatable = self.options(get_if_exists=self._name is not None)
            create_again = partial(repeatable._create, args, kwargs, is_family=is_family)
            import_time_handles.remember(handle, module, create_again, names_ensemble=bool(self.chosen.get("ensemble")))
        return cast("H_co", handle)

    def _create_in(self, connection: EnsembleConnection, creation: Create, texts: dict[str, str]) -> Handle[Any]:
        """Send the ``Create`` command to one ensemble, start a dispatcher if needed, and return the handle."""
        warn_of_libraries(connection, self._cls)
        # Watch for the end of the calling Ray task, since the constructor may acquire a lock on that task's behalf.
        connection.client.tracker.tasks.watch_caller(creation.owner)
        try:
            # The replicas may run in another Ray cluster. If they lack a library, advise moving the ensemble here.
            with advising_take_over(connection), _refusing_as_other_object(creation):
                info: ObjectInfo = connection.client.call(_prepare_for(connection, creation))
        except RecursionError as error:
            # Unpickling a wrapper with a delegating ``__getattr__``, such as a tqdm bar, recurses forever. If the class
            # uses such a global or attribute, raise an error that names it.
            if (explained := unloadable_variable(self._cls)) is None:
                raise
            raise explained from error
        if self._may_call_ray(creation.args):
            register_for_dispatch(connection, info.object_id, may_exist=creation.get_if_exists)
        return self._make_handle(connection, info, texts)

    def _may_call_ray(self, arguments: bytes) -> bool:
        """Return whether a new object with these encoded arguments may call Ray. Built-ins only store tasks."""
        return may_call_ray(self._cls) or (mentions_tasks(arguments) and not is_builtin(self._cls))

    def _make_handle(self, connection: EnsembleConnection, info: ObjectInfo, texts: dict[str, str]) -> Handle[Any]:
        """Return a handle for the reply ``info``. Warn if an existing object has other arguments."""
        warn_of_other_arguments(info, texts)
        counted_ref = None
        if info.name is None:  # An unnamed object is deleted once it is unreferenced.
            # Pin a detached object until it is deleted. The flag ``RELEASES`` makes the call uncancellable.
            if self.chosen.get("lifetime") == "detached":
                connection.client.call(
                    UpdateReferences(OWN, ReferenceChange.PIN, (HandleRef(info.object_id),)), flags=RELEASES
                )
            else:
                counted_ref = CountedReference.of_creator(info.object_id, connection.client)
        return Handle(connection.plan.name, connection.plan.ensemble, info, counted_ref)

    def _argument_texts(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, str]:
        """Return the constructor's arguments and ``idle_ttl`` as texts, to compare with those of an existing object."""
        texts = {}
        if self._name is not None:  # Without a name, the object is always new.
            texts = argument_texts(self._cls, args, kwargs, _info_of)
            texts = with_plain_settings(texts, settings_among(self._cls, args, kwargs))
        if self._idle_ttl_s is None:
            return texts
        return {**texts, IDLE_TTL: repr(self._idle_ttl_s).removesuffix(".0")}

    def _settings(self, args: tuple[Any, ...], kwargs: dict[str, Any], texts: dict[str, str]) -> dict[str, str]:
        """Return the texts of the settings that an existing object must have, or have had."""
        if not self.chosen.get("get_if_exists"):
            return {}
        settings = settings_in(self._cls, args, kwargs, texts)
        if IDLE_TTL in texts:
            settings[IDLE_TTL] = texts[IDLE_TTL]
        # The decorator's limit is a part of the class, and the ``upgrade`` that follows may be about to deploy it.
        decorated = find_options(self._cls)
        if self._max_concurrency not in (0, decorated and concurrency_limit(*decorated)):
            settings[OTHER_LIMIT] = str(self._max_concurrency)
        return settings

    def _build_command(
        self,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        texts: dict[str, str] | None = None,
        *,
        is_family: bool = False,
    ) -> Create:
        """Build the ``Create`` command. Raises ConfigurationError for an option that only a family may have."""
        if self._idle_ttl_s is not None and not is_family:
            raise ConfigurationError("idle_ttl is for the objects of a family: write keyed(...), or remove it.")
        ensembles = ensembles_in(self.chosen.get("ensemble"))
        if len(ensembles) > 1 and not is_family:
            raise ConfigurationError("Only a family spreads over several ensembles: write keyed(...), or name one.")
        described = encode_for_ensemble(self._cls)
        if is_builtin(self._cls):
            args, kwargs = with_seconds(self._cls.__name__, "__init__", args, kwargs)
        used: list[Any] = []  # Receives the handles and ObjectRefs among the arguments.
        # Arguments that the class only stores, like a queue's items, become opaque bytes that replicas never unpickle.
        encoded = sent_arguments(0, described.about.stores.get("__init__", ()), args, kwargs, used)
        for name in ensembles:
            check_ensemble(used, name)  # Refuses handles of other ensembles.
            deposit_refs(used, name)  # Makes the ensemble keep the refs' values alive.
        site = current_site()
        creation = Create(
            name=self._name,
            get_if_exists=bool(self.chosen.get("get_if_exists")),
            class_id=described.about.class_id,
            class_name=self._cls.__name__,
            cls=described.encoded,
            methods=with_call_order(self._cls, described.methods, self.chosen),
            args=encoded,
            owner=current_owner(),  # The calling thread or task.
            origin=f"{self._cls.__module__}.{self._cls.__qualname__}",
            given={} if self._name is None else with_default_texts(self._cls, texts or {}),
            about=described.about,
            # They take milliseconds, and an unnamed object is rarely upgraded.
            fingerprints=creation_fingerprints(self._cls) if self._name and not is_builtin(self._cls) else {},
            is_family=is_family,
            uses_asyncio=described.uses_asyncio,
            family_keys=family_keys(used, described.methods),  # Locks from a family, as for a ``Condition``.
            idle_ttl_s=self._idle_ttl_s,
            max_concurrency=self._max_concurrency,
            settings=self._settings(args, kwargs, texts or {}),
            ensembles=ensembles if len(ensembles) > 1 else (),
            creator=Creator(  # Where the object's Ray tasks will run: this job, with its environment.
                job=current_job(),
                file=site.file,
                line=site.line,
                environment=local_environment() if self._may_call_ray(encoded) else None,
                namespace=explicit_ray_namespace() if self._name and self.chosen.get("namespace") is None else "",
            ),
            ends_with=current_process() if self._name and self.chosen.get("lifetime") == "non_detached" else None,
            sandboxing=Sandboxing(local_zone(), is_strict=not is_lenient(self._cls)),
        )
        check_constructor_arguments(creation, args)
        # ``addition`` names any keyword that ensembles of older releases lack, so that the client can refuse the call.
        return msgspec.structs.replace(creation, addition=addition_in(creation, "__init__", kwargs))


class LocalClass:
    """The value of ``Counter.__wrapped__``. It stands in for ``Counter``, and calling it creates an ordinary object."""

    def __init__(self, cls: type) -> None:
        self._cls = cls

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Create an ordinary object."""
        return self._cls(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        if name in ("__wrapped__", "_cls"):  # While an instance is unpickled, it has no ``_cls`` yet.
            raise AttributeError(name)
        return getattr(self._cls, name)


class ClassWithOptions(NamedTuple):
    """A user's class, and the options that its decorator and ``.options()`` have given it."""

    cls: Any
    options: dict[str, Any]


def find_options(cls: Any) -> ClassWithOptions | None:
    """Return the class and options of a decorated class or of its ``.options()``; None for anything else."""
    if isinstance(getattr(cls, "__dict__", {}).get("options"), OnClass):
        cls = cls.options()
    if not isinstance(cls, ReplicatedClass):
        return None
    return ClassWithOptions(cls._cls, cls.chosen)


def _checked_idle_ttl(ttl: Any) -> float | None:
    if ttl is None:
        return None
    ttl = as_seconds(ttl)
    is_number = isinstance(ttl, Real) and not isinstance(ttl, bool)
    if not (is_number and 0 < ttl <= 1e9):
        raise ConfigurationError(f"idle_ttl={quoted(ttl)}: give a positive number of seconds, at most 1e9.")
    return float(ttl)


@contextlib.contextmanager
def _refusing_as_other_object(creation: Create) -> Iterator[None]:
    """Raise a plain ObjectExists for ``get_if_exists``. A handler of Ray's error for a taken name would hide it."""
    try:
        yield
    except NameTaken as error:
        if not creation.get_if_exists:
            raise
        raise ObjectExists(str(error)) from None


def _prepare_for(connection: EnsembleConnection, creation: Create) -> Create:
    """Adapt ``creation`` to one ensemble. If the object ends with its creator, have the creator's exit reported."""
    watch_end(connection.client, creation.ends_with or "")
    return msgspec.structs.replace(creation, is_only_cluster=not connection.plan.config.archive)


def _info_of(value: Any) -> ObjectInfo | None:
    return value.concoord_info() if isinstance(value, Handle) else None
