"""Provide ``@replicated``, which makes a class replicable, and ``upgrade``, which gives an object another class.

The decorated class stays an ordinary class. ``remote``, ``options`` and ``aio`` are set on the class itself, so its
name keeps its meaning everywhere: ``isinstance(other, Money)``, ``super(Money, self)``, ``Money.ZERO``,
``Money | None``. Only ``Money(5)`` is refused outside of replicated classes' methods, since there it would create an
ordinary object by mistake.
"""

from __future__ import annotations

import asyncio
import hashlib
import inspect
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from numbers import Real
from types import FrameType, FunctionType
from typing import (
    TYPE_CHECKING,
    Any,
    Generic,
    Literal,
    NamedTuple,
    ParamSpec,
    Protocol,
    TypeVar,
    cast,
    overload,
)
from weakref import WeakKeyDictionary, WeakSet

import msgspec
import ray

from concoord_ray.api import import_time_handles
from concoord_ray.api.actor_compatibility import check_class_options, check_methods, with_call_order
from concoord_ray.api.determinism import Determinism, check
from concoord_ray.api.ensemble import (
    check_list,
    ensembles_in,
    find_complete,
    full_name,
    handle_of,
    init,
    linked,
    name_prefix,
    note_list,
)
from concoord_ray.api.handle import Handle, SpreadHandle, resolved, resolved_async
from concoord_ray.client.call_sites import own_site
from concoord_ray.client.calls import GIVES_BACK, current_owner, sent_arguments
from concoord_ray.client.client import Client
from concoord_ray.client_on_ray.ensemble_connection import (
    EnsembleConnection,
    connection_to,
    find_connection,
    find_relay,
    stand_in,
)
from concoord_ray.client_on_ray.reference_counting import CountedReference, watch_end
from concoord_ray.cluster import gcs
from concoord_ray.cluster.environment import differing_libraries
from concoord_ray.cluster.settings import check_implicit_start
from concoord_ray.coroutines.checks import async_functions, refusals, shared_primitives
from concoord_ray.coroutines.source import has_async_code
from concoord_ray.errors import (
    ConfigurationError,
    NoSuchObject,
    NotDeterministic,
    OutcomeUnknown,
    Overloaded,
    Quarantined,
    QuorumLost,
    SessionExpired,
)
from concoord_ray.pickling.class_resolution import package_of
from concoord_ray.pickling.code_versions import (
    PYTHON,
    OtherPython,
    found_at,
    goes_by_value,
    pin,
    read_again,
    replicable,
    required_packages,
    sent_functions,
    version_of,
)
from concoord_ray.pickling.constructor_arguments import argument_texts, default_texts, differ
from concoord_ray.pickling.state import named, unloadable_variable
from concoord_ray.pickling.tracebacks import with_source
from concoord_ray.pickling.values import check_ensemble, encode, encode_class, family_keys
from concoord_ray.protocol.callers import Creator
from concoord_ray.protocol.commands import (
    OWN,
    About,
    Create,
    EndWait,
    HandleRef,
    Keep,
    Keeping,
    Lookup,
    MethodFlag,
    ObjectInfo,
    Upgrade,
    encode_message,
)
from concoord_ray.protocol.family_keys import IDLE_TTL
from concoord_ray.protocol.lineage import lineage_of
from concoord_ray.protocol.version_compatibility import addition_in
from concoord_ray.ray_private.worker import is_forked, own_job, own_process
from concoord_ray.runtime.context import executing
from concoord_ray.runtime.methods import OnClass, check_names, functions, method_flags, static
from concoord_ray.runtime.signatures import method_help, with_declarations
from concoord_ray.runtime.typed import Family, Options, Typed

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")
P = ParamSpec("P")
C = TypeVar("C", bound=type[Typed])
#: The result of ``.remote()``: ``Handle[T]``, or the class itself if it is ``Typed``.
H_co = TypeVar("H_co", covariant=True)

_OURS = f"{__name__.partition('.')[0]}."

_warned: WeakSet[type] = WeakSet()


class ReplicatedClass(Generic[P, H_co]):
    """A decorated class with its options. ``.remote(...)`` creates an object of it in an ensemble."""

    def __init__(self, cls: type[Any], replicate: str = "auto", /, **options: Any) -> None:
        warning = check_class_options(cls, options, Options.__annotations__)
        if warning and executing() is None:  # Otherwise an executor is importing the module, and has nobody to tell.
            _warn(warning, UserWarning)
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
        if is_family and _has_ray():
            if not ray.is_initialized() and find_connection(ensembles[0]) is None:
                ray.init()  # The cluster that this connects to may have the family.
            check_list(creation.name or "", ensembles)
        handle = self._spread(creation, texts) if connection is None else self._create_in(connection, creation, texts)
        if connection is None and _has_ray():
            note_list(creation.name or "", ensembles)
        if (module := import_time_handles.being_imported()) is not None:
            again = partial(self.options(get_if_exists=self._name is not None)._create, *given, is_family=is_family)
            import_time_handles.remember(
                cast("Any", handle), module, again, names_ensemble=bool(self.chosen.get("ensemble"))
            )
        return handle

    def _create_in(self, connection: EnsembleConnection, creation: Create, texts: dict[str, str]) -> H_co:
        _warn_of_libraries(connection, self._cls)
        connection.client.tracker.note_task(creation.owner)
        try:
            with _advising_take_over(connection):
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
        if _compared.get(self._cls) != connection.plan.run_id:
            await asyncio.to_thread(_warn_of_libraries, connection, self._cls)
        connection.client.tracker.note_task(creation.owner)
        with _advising_take_over(connection):
            info: ObjectInfo = await connection.client.call_async(_for(connection, creation))
        return self._handle(connection, creation, info, texts)

    def _handle(
        self, connection: EnsembleConnection, creation: Create, info: ObjectInfo, texts: dict[str, str]
    ) -> H_co:
        _warn_of_edit(self._cls, creation, info)
        _warn_of_other_arguments(info, texts)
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
        described = _encoded_class(self._cls)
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


def _has_ray() -> bool:
    return stand_in() is None and not is_forked()


def _lacks(name: str, connection: EnsembleConnection) -> bool:
    try:
        return not connection.client.call(Lookup(name), readonly=True)
    except NoSuchObject:
        return True


def _info_of(value: Any) -> ObjectInfo | None:
    return value.concoord_info() if isinstance(value, Handle) else None


@contextmanager
def _advising_take_over(connection: EnsembleConnection) -> Iterator[None]:
    """Say what to do if the block's class needs a library that the members of another cluster lack."""
    try:
        yield
    except ImportError as error:
        run = gcs.find_current(connection.plan) if _has_ray() else None
        if run is not None and run.is_guest:
            error.msg = (
                f"{str(error).rstrip('.')}. The replicas run in another cluster, and this one is its guest. If this "
                f"cluster has what they lack, move the ensemble here with concoord.take_over(), or with 'concoord init "
                f"--take-over'."
            )
            error.args = (error.msg,)
        raise


class _EncodedClass(NamedTuple):
    """A class, encoded to be sent to an ensemble."""

    encoded: bytes
    methods: dict[str, int]
    about: About
    uses_asyncio: bool


_last_encoded: WeakKeyDictionary[type, _EncodedClass] = WeakKeyDictionary()


def _encoded_class(cls: type) -> _EncodedClass:
    """Encode a class as it is now, so that a new object sees the latest values of the class's attributes."""
    pin(cls.__module__)
    encoded = encode_class(cls)
    last = _last_encoded.get(cls)
    if last is None or last.encoded != encoded:
        methods = method_flags(cls)
        if uses_asyncio := _uses_asyncio(cls):  # It may have no async method, and yet start a task.
            methods = {name: flags | int(MethodFlag.ON_LOOP) for name, flags in methods.items()}
        if goes_by_value(cls):
            read_again(cls)
            encoded = encode_class(cls)
            class_id = version_of(cls).id
        else:
            class_id = hashlib.blake2b(encoded + encode_message(methods), digest_size=16).digest()
        if not cls.__module__.startswith(_OURS):
            _warn_of_settings(cls)
            about = About(
                class_id, _location(cls), method_help(cls, methods), cls.__module__, _source_digest(cls), PYTHON[1]
            )
        else:  # A handle looks up the docstrings of this package's own classes locally.
            about = About(class_id, help={} if issubclass(cls, Typed) else method_help(cls, methods))
        last = _last_encoded[cls] = _EncodedClass(
            encoded, methods, with_declarations(about, cls, methods), uses_asyncio
        )
    return last


def _source_digest(cls: type) -> bytes:
    """Return a hash of the source code of a class and the classes it uses, or ``b""`` if its source is unavailable."""
    uses = version_of(cls).uses if goes_by_value(cls) else ()
    texts = [_source_text(each) for each in (cls, *(found_at(*place.split(":")) for place, _ in uses))]
    return hashlib.blake2b("".join(texts).encode(errors="replace"), digest_size=16).digest() if texts[0] else b""


def _source_text(cls: Any) -> str:
    try:
        return inspect.getsource(cls)
    except (OSError, TypeError, SyntaxError):  # For example in a notebook, or after its file was edited.
        return ""


def _location(cls: type) -> str:
    """Return the "file:line" of a class, or of its first method if the source of the class is unavailable."""
    try:
        return f"{inspect.getsourcefile(cls)}:{inspect.findsource(cls)[1] + 1}"
    except (OSError, TypeError):  # For example in a notebook or a Ray worker.
        codes = [function.__code__ for member in vars(cls).values() for function in functions(member)]
        return f"{codes[0].co_filename}:{codes[0].co_firstlineno}" if codes else ""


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


# Warnings about objects that already exist.


class EditedClassWarning(UserWarning):
    """An existing object has a different version of its class, and keeps running that code until ``upgrade``."""


def _warn_of_edit(cls: type, creation: Create, info: ObjectInfo) -> None:
    if info.about.class_id == creation.about.class_id or cls in _warned or cls.__module__.startswith(_OURS):
        return
    _warned.add(cls)
    theirs, ours = (
        f"version {about.class_id.hex()[:6]}" + (f", {about.place}" if about.place else "")
        for about in (info.about, creation.about)
    )
    text = (
        f"The object called {info.name!r} exists, and was created from another version of {creation.origin} "
        f"({theirs}) than the one here ({ours}). Its methods do what the other version says. To give it the code "
        f"here, and keep its state: concoord.upgrade({info.name!r}, {cls.__name__})."
    )
    _warn(text, EditedClassWarning)


def _warn(text: str, category: type[Warning]) -> None:
    """Issue a warning that points at the line which called into this module."""
    frame = sys._getframe(1)
    depth = 2
    while frame.f_back is not None and frame.f_globals.get("__name__") == __name__:
        frame = frame.f_back
        depth = depth + 1
    warnings.warn(text, category, stacklevel=depth)


class LibraryMismatch(UserWarning):
    """A replicated class uses a library that the members lack, or that has another version or other settings there."""


#: The settings of a process that change what a library computes, each with a test for its default.
_SETTINGS: dict[str, Callable[[Any], bool]] = {
    "decimal.getcontext": lambda context: (context.prec, context.rounding) == (28, "ROUND_HALF_EVEN"),
    "calendar.firstweekday": lambda day: day == 0,
    "numpy.geterr": lambda actions: "raise" not in actions.values(),
    "sklearn.get_config": lambda config: config.get("transform_output", "default") == "default",
    "torch.get_default_dtype": lambda dtype: str(dtype) == "torch.float32",
}


def _warn_of_settings(cls: type) -> None:
    for setting, is_default in _SETTINGS.items():
        library, getter = setting.split(".")
        if (get := found_at(library, getter)) and not is_default(get()) and library in required_packages(cls):
            text = (
                f"{cls.__name__} ({_location(cls)}) runs with the default of {setting}(), which this process has "
                f"changed. Give its methods that setting in a with block, or as an argument such as dtype=."
            )
            _warn(text, LibraryMismatch)


#: For each class, the ``run_id`` of the last ensemble that was checked for the libraries that the class uses.
_compared: WeakKeyDictionary[type, str] = WeakKeyDictionary()


def _warn_of_libraries(connection: EnsembleConnection, cls: type) -> None:
    plan = connection.plan
    if _compared.get(cls) != plan.run_id and _has_ray() and (found := differing_libraries(plan, cls)):
        text = (
            f"{cls.__name__} runs in the environment of the ensemble {plan.name!r}, not in this job's: "
            f"{'; '.join(found)}. Install the same on every node, or call concoord.restart(runtime_env=...)."
        )
        _warn(text, LibraryMismatch)
    _compared[cls] = plan.run_id


class ArgumentsIgnored(UserWarning):
    """``get_if_exists=True`` found an object that was created with other arguments. The new arguments are ignored."""


def _warn_of_other_arguments(info: ObjectInfo, texts: dict[str, str]) -> None:
    given = {IDLE_TTL: "None", **info.given}
    others = [name for name, text in texts.items() if differ(given.get(name, text), text)]
    if others:
        made = ", ".join(f"{name}={given[name]}" for name in others)
        ignored = ", ".join(f"{name}={texts[name]}" for name in others)
        text = f"The {info.class_name} called {info.name!r} exists and was created with {made}; {ignored} is ignored."
        if info.is_family and others != [IDLE_TTL]:
            text += " The family's configure(...) changes the arguments for its next objects."
        _warn(text, ArgumentsIgnored)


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
        _check(decorated, determinism)
        for attribute, member in list(vars(decorated).items()):
            if replicable(member) is not member:
                setattr(decorated, attribute, replicable(member))
        for attribute in ("remote", "options", "aio", "keyed", "__wrapped__"):
            setattr(decorated, attribute, _Attribute(decorated, attribute, options, replicate))
        decorated.__init__ = _Constructor(decorated)  # type: ignore[misc]
        return decorated

    return decorate if cls is None else decorate(cls)


def _check(cls: type, determinism: Determinism) -> None:
    methods = method_flags(cls)
    check_names(cls, methods)
    check_methods(cls, methods)
    _check_async(cls, determinism)
    check(cls, methods, determinism)


def _uses_asyncio(cls: type) -> bool:
    return not cls.__module__.startswith(_OURS) and not {"asyncio", "_asyncio"}.isdisjoint(required_packages(cls))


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
        told = [*shared_primitives(cls, found), *refusals(found, uses_asyncio=_uses_asyncio(cls))]
        if told:
            raise NotDeterministic("\n".join(told))


def upgrade(
    name_or_handle: str | Handle[Any] | Typed | Family[Any],
    cls: Any,
    migrate: Callable[[Any], object] | None = None,
    *,
    classes: Iterable[type] = (),
    force: bool = False,
    ensemble: str | None = None,
) -> Handle[Any]:
    """Give an object a new class, as one command of the log, and return its handle.

    The object keeps its state, identity, holders and waiters, and all of its handles reach the new code.
    ``migrate(obj)`` adapts the object's attributes, and must be deterministic, like a method. If ``migrate`` raises,
    this call raises too, and nothing has changed. An upgrade to a new version ends a quarantine. If answered calls were
    kept for the quarantined object (see ``resume``), they are executed with the new class.

    A family is upgraded as a whole: ``migrate`` runs for the object of each key, and later keys get the new class.

    A suspended call or task goes on if its async functions are unchanged. The others get CancelledError at their await,
    and EditedClassWarning lists them. An upgrade to another version of Python cancels all of them.

    Values in the object's state are upgraded too, if their class is used by ``cls``, is listed in ``classes``, or is in
    the same package as ``cls`` and has been imported by this process.

    Safe to repeat: if the object has this version already, ``migrate`` does not run again. If the object had this
    version earlier and has been upgraded since, it keeps the later version, and EditedClassWarning is issued. That
    happens, for example, when a worker with old code restarts and repeats its upgrade. ``force=True`` upgrades and
    migrates in both cases, for example to roll back. It also lets the kept calls of a quarantined object return other
    results than their callers got. ``ensemble`` defaults to the ensemble named in the decorator of ``cls``.
    """
    decorated = cls.options() if isinstance(getattr(cls, "__dict__", {}).get("options"), _Attribute) else cls
    chosen = {}
    replicate = "auto"
    if isinstance(decorated, ReplicatedClass):
        cls = decorated._cls
        chosen = decorated.chosen
        replicate = decorated._replicate
    elif isinstance(cls, type):
        _check(cls, "refuse")
    classes = tuple(classes)
    if not all(isinstance(each, type) for each in (cls, *classes)) or not (migrate is None or callable(migrate)):
        raise ConfigurationError("upgrade takes an object, its new class, and perhaps a function of the object.")
    if isinstance(migrate, FunctionType):
        pin(migrate.__module__ or "")
        _check(type("upgrade", (), {"migrate": migrate, "__module__": migrate.__module__}), "refuse")
    handle = handle_of(name_or_handle, ensemble or chosen.get("ensemble"), chosen.get("namespace"))
    if handle.concoord_info().key_text:
        raise ConfigurationError(f"{handle!r} is one key of a family, whose keys share a class: upgrade the family.")
    others = _by_id(classes)
    (encoded, methods, about, uses_asyncio) = _encoded_class(cls)
    pickled = b"" if migrate is None else encode(migrate)
    object_id = handle.concoord_info().object_id
    methods = with_call_order(cls, methods, chosen)
    command = Upgrade(object_id, cls.__name__, encoded, methods, about, pickled, others, force, site=own_site())
    command = msgspec.structs.replace(command, by_state=replicate == "state", uses_asyncio=uses_asyncio)
    if isinstance(handle, SpreadHandle):
        _upgrade_shards(handle, command)
    else:
        _upgrade_one(handle, command)
    return handle


def _upgrade_one(handle: Handle[Any], command: Upgrade) -> None:
    with _advising_take_over(handle.concoord_connection()):
        info = _send_upgrade(handle, msgspec.structs.replace(command, object_id=handle.concoord_info().object_id))
    confirm_upgrade(handle.concoord_connection().client, info)
    handle.concoord_update(info)
    if info.about.class_id != command.about.class_id:
        text = (
            f"{handle!r} has had this version of {command.class_name} before, and keeps its later one (version "
            f"{info.version}). To go back, upgrade with force=True."
        )
        _warn(text, EditedClassWarning)


def _upgrade_shards(family: SpreadHandle, command: Upgrade) -> None:
    """Upgrade all shards. With ``force`` one of them goes last, so its version tells a repeat from a new upgrade."""
    last = max(family.concoord_info().ensembles) if command.force else ""
    if last:
        info = (shard := family.concoord_shards()[last]).concoord_look_up()
        text = f"{lineage_of(shard.concoord_reference()[0])} {info.object_id} {info.version}"
        command = msgspec.structs.replace(command, upgrade_id=text.encode())
    family.concoord_in_each("upgrade", lambda shard: _upgrade_one(shard, command), last)
    family.concoord_update(family.concoord_look_up())


def _by_id(classes: Iterable[type]) -> dict[bytes, bytes]:
    return {described.about.class_id: described.encoded for described in map(_encoded_class, classes)}


def _own_versions(places: Iterable[str]) -> dict[bytes, bytes]:
    found = (found_at(*place.partition(":")[::2]) for place in places)
    return _by_id(each for each in found if isinstance(each, type))


def _send_upgrade(handle: Handle[Any], command: Upgrade) -> ObjectInfo:
    """Send an upgrade, together with this process's versions of other classes that the object's state contains.

    Classes of the new class's package are always sent. If the ensemble answers that another class was stored by a
    different version of Python, the upgrade is sent again with that class too.
    """
    client = handle.concoord_connection().client
    package = package_of(command.about.module)
    stored = client.call(
        Lookup("", command.object_id, stored_classes=True), readonly=True, about=handle.concoord_info()
    )
    spares = _own_versions(place for place in stored if package_of(place) == package)
    while True:
        try:
            return _upgraded(client.call(msgspec.structs.replace(command, spares=spares, lists_cancelled=True)))
        except OtherPython as error:
            missing = _own_versions([error.full_name])
            if missing.keys() <= spares.keys():
                raise
            spares.update(missing)


def _upgraded(answer: Any) -> ObjectInfo:
    """Return the ``ObjectInfo`` in the answer to an upgrade, and warn of the tasks that the upgrade has cancelled."""
    info: ObjectInfo
    info, cancelled = answer if type(answer) is tuple else (answer, {})  # Release 0.4.0 has no tasks.
    if cancelled:
        places = "; ".join(f"{count} in {place}" for place, count in cancelled.items())
        text = f"The upgrade of {named(info)} has cancelled the calls and tasks that were suspended in changed code"
        _warn(f"{text}: {places}. To start a task again, call a method that does so.", EditedClassWarning)
    return info


def confirm_upgrade(client: Client, info: ObjectInfo) -> None:
    """Raise Quarantined if the upgrade whose reply was ``info`` has been rolled back since.

    An upgrade is undone if it crashes on all replicas but the leader, and that leader is lost before it proposes
    another slot. So this function sends a no-op command to force another slot. After that slot the upgrade is either
    safe, or known to be rolled back.
    """
    try:
        client.call(EndWait(0))  # No call has this number, so the command does nothing.
        version = client.call(Lookup("", info.object_id), readonly=True).version
    except (Overloaded, QuorumLost, SessionExpired) as error:  # These would imply that the upgrade has not run.
        raise OutcomeUnknown(f"The upgrade was executed, but it could not be confirmed: {error}") from error
    if version < info.version:
        raise Quarantined(
            f"The upgrade of {named(info)} has crashed on all replicas but the leader, which was lost just then. The "
            f"object has its old class, and may be quarantined. Fix the code, and upgrade again."
        )


def attach_or_init(ensemble: str) -> EnsembleConnection:
    """Return this process's ``EnsembleConnection`` (its client and the ensemble's description) for the named ensemble.

    If there is no such ensemble, start it with the settings in the ``CONCOORD_*`` environment variables.
    """
    found = find_connection(ensemble)
    if found is None and not ray.is_initialized():
        ray.init()  # The cluster that this connects to may have the ensemble.
        found = find_connection(ensemble)
    if found is None:
        check_implicit_start(ensemble)
        if (relay := find_relay()) is not None:
            relay.run(check_implicit_start, ensemble)
        init(ensemble)
        found = connection_to(ensemble)
    return found
