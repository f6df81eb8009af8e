"""Provide ``@replicated``, which checks a class and makes it replicable. ``objects.creation`` creates its objects.

The decorated class stays an ordinary class. ``remote``, ``options`` and ``aio`` are set on the class itself, so its
name keeps its meaning everywhere: ``isinstance(other, Money)``, ``super(Money, self)``, ``Money.ZERO``,
``Money | None``. Only ``Money(5)`` is refused outside of replicated classes' methods, since there it would create an
ordinary object by mistake.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from types import FrameType, FunctionType
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, TypeVar, overload

import ray

from concoord_ray.api.class_checks.determinism import Determinism, check_determinism
from concoord_ray.api.class_checks.determinism_scan import findings, unused_class_methods
from concoord_ray.api.class_checks.library_classes import (
    authors_module,
    empty_subclass,
    is_library_class,
    is_users_base,
    module_name_in,
)
from concoord_ray.api.objects.class_description import needs_asyncio, set_lenient, set_refused_methods
from concoord_ray.api.objects.creation import LocalClass, ReplicatedClass, find_options
from concoord_ray.errors import ConfigurationError, NotDeterministic
from concoord_ray.inputs.quoting import quoted
from concoord_ray.on_ray.caller.actor_compatibility import check_methods, concurrency_limit
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.protocol.commands import MethodFlag, with_queueing
from concoord_ray.runtime.class_members import OnClass, find_definition, functions_in
from concoord_ray.runtime.context import executing
from concoord_ray.runtime.coroutines.checks import async_functions, refusals, shared_primitives
from concoord_ray.runtime.methods import check_names, method_flags
from concoord_ray.runtime.packages.installed import is_of_library, package_of
from concoord_ray.runtime.packages.pinned import pin
from concoord_ray.runtime.pickling.interface.classes import attach_sources, goes_by_value, make_replicable
from concoord_ray.runtime.typed import Options, Typed

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")
P = ParamSpec("P")
C = TypeVar("C", bound=type[Typed])


class _Attribute(OnClass):
    """One of the attributes ``remote``, ``options``, ``aio``, ``keyed`` and ``__wrapped__`` of a decorated class."""

    def __init__(self, cls: type, name: str, options: Mapping[str, Any]) -> None:
        super().__init__(cls, name)
        self._options = options

    @staticmethod
    def inherited_options(subclass: type) -> dict[str, Any]:
        """Return the nearest decorated base's ``max_concurrency``, which its inherited methods still rely on."""
        for base in subclass.__mro__[1:]:
            if isinstance(attribute := vars(base).get("options"), _Attribute):
                limit = concurrency_limit(base, attribute._options)
                return {"max_concurrency": limit} if limit else {}
        return {}

    def __get__(self, instance: Any, owner: type) -> Any:
        if instance is None and vars(owner).get(self.name) is self:
            # ``inspect.signature`` and ``inspect.getsource`` follow ``__wrapped__``, and must see the class itself.
            if self.name == "__wrapped__" and sys._getframe(1).f_globals.get("__name__") == inspect.__name__:
                raise AttributeError("inspect would take the class for a wrapper, and look at something else")
            return getattr(ReplicatedClass(owner, **self._options), self.name)
        return self.of_class(instance, owner)


class _Constructor(OnClass):
    """The ``__init__`` of a decorated class. It refuses ``Counter()`` where ``Counter.remote()`` is meant."""

    def __init__(self, cls: type) -> None:
        super().__init__(cls, "__init__")

    def __get__(self, instance: Any, owner: type) -> Any:
        """Return the original ``__init__``, but raise TypeError where ``Counter()`` would silently be unreplicated."""
        # This descriptor is ``__init__``, so ``super().__init__()`` gets here too. Only the instance's class refuses.
        is_construction = instance is not None and vars(type(instance)).get("__init__") is self
        if is_construction and not _may_construct(owner):
            raise TypeError(
                f"{owner.__name__} is replicated: create one with {owner.__name__}.remote(...). For an ordinary local "
                f"object, as in a unit test, call {owner.__name__}.__wrapped__(...)."
            )
        init = self.of_class(instance, owner)  # The ``__init__`` that this descriptor shadows.
        if isinstance(instance, owner) and _has_only_new(owner):
            # ``__new__`` has consumed the arguments. ``object.__init__`` would reject them, since we override it.
            return lambda *_, **__: None
        return init


def _has_only_new(cls: type) -> bool:
    """Return whether the author of a class has given it a ``__new__`` and no ``__init__``."""
    init_owner, _ = find_definition(cls.__mro__, "__init__")
    new_owner, _ = find_definition(cls.__mro__, "__new__")
    return init_owner is object and new_owner is not object


def _may_construct(cls: type) -> bool:
    """Return whether ``cls(...)`` may create an ordinary, unreplicated object at this point of the call stack.

    This is allowed in an executor (a replica's process for user code), through ``cls.__wrapped__(...)``, inside a
    method of any replicated class, and when an instance is being copied.
    """
    if executing() is not None or _makes_copy(sys._getframe(2), cls):  # Frame 2 is the caller of ``cls(...)``.
        return True
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        receiver = _class_of_receiver(frame)  # The class of the frame's ``self`` or ``cls``.
        is_in_replicated_method = _is_replicated(receiver) and _is_method(frame, receiver)
        # A static method has no receiver, so it is recognized only if it belongs to ``cls`` itself.
        if receiver is LocalClass or is_in_replicated_method or _is_method(frame, cls):
            return True  # ``LocalClass`` is the type of ``cls.__wrapped__``.
        frame = frame.f_back
    return False


def _makes_copy(frame: FrameType, cls: type) -> bool:
    """Return whether the frame that calls ``cls`` does so to copy an instance, such as the result of ``copy()``."""
    package = package_of(str(frame.f_globals.get("__name__")))
    libraries = {package_of(base.__module__) for base in cls.__mro__ if not is_users_base(cls, base)}
    if package in libraries and is_of_library(package):  # As in ``sklearn.clone``, which calls ``type(model)``.
        return True
    # A ``__reduce__`` may return the class itself. ``pickle.loads`` has no frame, so only its caller's names show it.
    has_reduce = any(find_definition(cls.__mro__, name)[0] is not object for name in ("__reduce__", "__reduce_ex__"))
    return has_reduce and (package in ("copy", "pickle") or not {"load", "loads"}.isdisjoint(frame.f_code.co_names))


def _class_of_receiver(frame: FrameType) -> type:
    """Return the class of a frame's first variable: of ``self`` in a method, or ``cls`` itself in a class method."""
    names = frame.f_code.co_varnames
    first: Any = frame.f_locals.get(names[0]) if names else None
    receiver: type = first if issubclass(type(first), type) else type(first)
    return receiver


def _is_replicated(cls: type) -> bool:
    return any(isinstance(vars(base).get("__init__"), _Constructor) for base in cls.__mro__)


def _is_method(frame: FrameType, cls: type) -> bool:
    """Return whether a frame runs a method of ``cls``."""
    member = find_definition(cls.__mro__, frame.f_code.co_name)[1]
    return any(function.__code__ is frame.f_code for function in functions_in(member))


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
def replicated(*, determinism: Determinism = "refuse", **options: Unpack[Options]) -> _Decorator: ...


def replicated(cls: Any = None, *, determinism: Determinism = "refuse", **options: Any) -> Any:
    """Turn a class into a fault-tolerant actor class, whose objects are replicated with Paxos.

    Use it in place of ``@ray.remote``. Each object exists on every replica of an ensemble, and survives the loss of all
    replicas but one. Calls are executed one at a time, in the same order on every replica.

    Methods must be [deterministic](../docs/objects.md) and do no I/O. Clocks and random numbers are allowed, because
    they come from the log. Local time is that of the process that created the object. Attributes, arguments and results
    must be picklable. If a call still leaves the replicas with different states, as ``id()`` can, the followers adopt
    the leader's state. The object's values may then change in a failover, so its callers and the ensemble's status get
    a warning.

    A method calls another object as an actor would, with ``await other.method.remote()``. In arguments and results,
    ``self`` is replaced by its handle. An unnamed object stays alive while another object holds its handle.

    A subclass needs its own decorator, and inherits only the option ``max_concurrency``. Calling the class directly
    creates an ordinary object inside replicated methods, and raises TypeError elsewhere. In unit tests, use
    ``Account.__wrapped__(...)`` to create an ordinary object.

    Args:
        cls: The class to replicate.
        determinism: How to check the class for nondeterministic code. "refuse" rejects code that is certainly
            nondeterministic, and issues a NondeterminismWarning for doubtful code. It also refuses at run time,
            as when a library appends to a file. "warn" only warns, and "ignore" also skips the decorator's check.
        **options: Default ``Options`` for the class's objects, such as ``name`` or ``max_concurrency``.

    Returns:
        The class, with the methods of ``ReplicatedClass`` added: ``remote``, ``options``, ``aio`` and ``keyed``.

    Raises:
        NotDeterministic: If the check rejects a method.
        ConfigurationError: If an option is invalid, if ``cls`` is not a class or is already a Ray actor class, or if
            it was decorated before with another ``name``, ``namespace`` or ``ensemble``.

    Examples:
        ```python
        @concoord.replicated
        class Account:
            def __init__(self, balance):
                self.balance = balance

            def deposit(self, amount):
                self.balance += amount
                return self.balance

        account = Account.remote(100)
        print(account.deposit(10))  # 110
        ```
    """
    caller = module_name_in(sys._getframe(1).f_globals)

    def decorate(decorated: Any) -> Any:
        """Check the class, and add ``remote`` and the other attributes to it, or to a subclass of a library class."""
        if isinstance(decorated, ray.actor.ActorClass):
            raise ConfigurationError("@concoord.replicated takes the place of @ray.remote: remove that line.")
        if not isinstance(decorated, type):
            raise ConfigurationError(f"@replicated decorates a class, not {quoted(decorated)}.")
        if is_library_class(decorated, caller):
            decorated = empty_subclass(decorated)
        ReplicatedClass(decorated, **options)  # Checks the options.
        if executing() is None:  # Otherwise an executor is importing the module as a library of some object.
            _refuse_other_name(decorated, options)
            pin(authors_module(decorated))
        chosen = _Attribute.inherited_options(decorated) | options
        check_class(decorated, determinism, concurrency_limit(decorated, chosen) or 0)
        set_lenient(decorated, is_lenient=determinism != "refuse")
        for attribute, member in list(vars(decorated).items()):
            if make_replicable(member) is not member:
                setattr(decorated, attribute, make_replicable(member))
        for attribute in ("remote", "options", "aio", "keyed", "__wrapped__"):
            setattr(decorated, attribute, _Attribute(decorated, attribute, chosen))
        decorated.__init__ = _Constructor(decorated)
        return decorated

    return decorate if cls is None else decorate(cls)


def _refuse_other_name(cls: type, options: Mapping[str, Any]) -> None:
    """Refuse a second decoration that would redirect the first one's result, which is the same class."""
    previous = find_options(cls)
    for option in ("name", "namespace", "ensemble"):
        if previous and (replaced := previous.options.get(option)) and replaced != options.get(option):
            raise ConfigurationError(
                f"{cls.__name__} is already decorated with {option}={replaced!r}. The decorator changes a class in "
                f"place, so all references to {cls.__name__} would get the new options. Decorate the class once, and "
                f"use {cls.__name__}.options({option}=...) for each object."
            )


def check_class(cls: type, determinism: Determinism, max_concurrency: int = 0, *, may_share: bool = False) -> None:
    """Raise an error for a class that cannot be replicated, and warn of code that may be nondeterministic.

    A class method or static method such as ``find()`` may be meant to run in the client. If no other method uses it,
    its violations do not reject the class: only calls to it through a handle are refused. ``may_share`` is as for
    ``check_determinism``.
    """
    methods = with_queueing(method_flags(cls), max_concurrency)  # Flags the methods whose calls may have to queue.
    unused = unused_class_methods(cls, methods)
    refused = {name: reason for name in unused if (reason := _why_refused(cls, name, methods[name], determinism))}
    methods = {name: flags for name, flags in methods.items() if name not in refused}
    # ``handle.name`` shadows a method ``name``. Allow that in a library's class: the user cannot rename the method.
    is_name_of_library = "name" in methods and not is_users_base(cls, find_definition(cls.__mro__, "name")[0] or cls)
    check_names(cls, {name: flags for name, flags in methods.items() if name != "name" or not is_name_of_library})
    check_methods(cls, methods, partial(is_users_base, cls))  # Refuses what only a Ray actor can have.
    _check_async(cls, determinism, skipped=_functions_of(cls, refused))
    check_determinism(cls, methods, determinism, may_share=may_share)
    set_refused_methods(cls, refused)


def _why_refused(cls: type, name: str, flags: int, determinism: Determinism) -> str:
    """Return why replicas cannot execute the class method or static method ``name``, or "" if they can."""
    try:
        check_names(cls, {name: flags})
        check_methods(cls, (name,), partial(is_users_base, cls))
    except ConfigurationError as error:
        return str(error)
    if determinism != "refuse":  # The user has opted out of refusals for nondeterminism.
        return ""
    reasons = [str(finding) for finding in findings(cls, {name: flags}) if finding.rule.is_certain]
    if flags & MethodFlag.SUSPENDS:  # It awaits, so also check for awaits that replicas do not support.
        reasons += refusals(filter(goes_by_value, _functions_of(cls, (name,))), uses_asyncio=needs_asyncio(cls))
    return "\n".join(reasons)


def _functions_of(cls: type, methods: Iterable[str]) -> list[FunctionType]:
    return [function for name in methods for function in functions_in(find_definition(cls.__mro__, name)[1])]


def _check_async(cls: type, determinism: Determinism, skipped: list[FunctionType]) -> None:
    """Attach source text to a class's async functions, and raise NotDeterministic for an unsupported await."""
    async_code = async_functions(cls, lambda function: goes_by_value(function) and function not in skipped)
    if not async_code:
        return
    attach_sources(cls)
    if determinism == "refuse":
        reasons = [*shared_primitives(cls, async_code), *refusals(async_code, uses_asyncio=needs_asyncio(cls))]
        if reasons:
            raise NotDeterministic("\n".join(reasons))
