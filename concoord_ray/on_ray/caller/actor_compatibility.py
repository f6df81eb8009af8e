"""Validate the options and methods of a class that was written as a Ray actor, and raise Ray's errors to its callers.

``docs/from-ray.md`` has a table of Ray's features and what to write instead.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary

import ray

from concoord_ray.errors import ConcoordError, ConfigurationError, NoSuchObject, ObjectExists
from concoord_ray.inputs.quoting import quoted
from concoord_ray.protocol.commands import FURTHER_REF, MethodFlag
from concoord_ray.runtime.class_members import cache_if_builtin, find_definition, is_builtin

#: Ray's options that are accepted with any value. Only the two that ``concurrency_limit`` reads have an effect.
_ALWAYS_ACCEPTED = frozenset(
    """concurrency_group concurrency_groups enable_task_events max_concurrency max_restarts
    max_task_retries _labels""".split()  # noqa: SIM905
)
_NO_RESOURCES = "objects share the replicas' processes, and reserve nothing. Keep heavy work in a Ray actor"
_NO_NODE = "an object is on every replica. Choose the replicas' nodes by concoord.init(ENSEMBLE, label_selector=...)"
#: Ray's options that configure an actor's process. On a class they are ignored. Each maps to advice for the user.
_PROCESS_OPTIONS = {
    **dict.fromkeys(("num_cpus", "memory", "object_store_memory"), _NO_RESOURCES),
    **dict.fromkeys(("resources", "label_selector", "fallback_strategy", "scheduling_strategy"), _NO_NODE),
    **{f"placement_group{rest}": _NO_NODE for rest in ("", "_bundle_index", "_capture_child_tasks")},
}
#: Ray's other options, each with the reason why it cannot work, and with advice.
_ADVICE = {
    **_PROCESS_OPTIONS,
    "runtime_env": "objects share the replicas' environment. Remove it; write concoord.init(ENSEMBLE, runtime_env=...)",
    **dict.fromkeys(
        ("num_gpus", "accelerator_type"), "replicas have no GPUs. Remove it; keep that work in a Ray actor"
    ),
    **dict.fromkeys(("tensor_transport", "enable_tensor_transport"), "tensors are pickled into the log. Remove it"),
    "max_pending_calls": "the limit is for each process. Write concoord.init(ENSEMBLE, max_calls_per_process=...)",
    "num_returns": "a method has a fixed number of results. Give that number, or return a list",
    "retry_exceptions": "an exception is a call's result. Remove it, and retry in the caller's try and except",
}
#: Default values of options in ``_ADVICE``. An option that is set to its default is accepted.
_DEFAULTS = {"max_pending_calls": -1, "scheduling_strategy": "DEFAULT"}
_DEFAULTS |= {"placement_group": "default", "placement_group_bundle_index": -1}

#: Effectively unlimited: no object can have this many calls.
_ANY_NUMBER = 1 << 31

#: By class, the ignored options about which this process has already warned.
_warned: WeakKeyDictionary[type, set[str]] = WeakKeyDictionary()

#: Attributes of Ray's handles, each with advice on what to write instead.
HANDLE_ATTRIBUTES = {
    "__ray_terminate__": "For the object of a key, write concoord.delete(handle)",
    "__ray_call__": "Give the class a method that does it",
    "_actor_id": "Use handle.name, or the handle itself, which is hashable",
}


class ObjectDeleted(NoSuchObject, ray.exceptions.ActorDiedError):
    """The error for a call of a deleted object."""

    def __init__(self, message: str) -> None:
        # Without an id, a library could mistake this for the death of its own actor, which only propagated the error.
        ray.exceptions.RayActorError.__init__(self, ray.ActorID.nil().hex(), message)


class NameTaken(ObjectExists, ray.exceptions.ActorAlreadyExistsError):
    """The error for a name that another object already uses."""


#: Maps each public error to a subclass that is also Ray's error, so that ``except`` clauses written for actors work.
RAY_ERROR_SUBCLASSES: dict[type[ConcoordError], type[ConcoordError]] = {
    NoSuchObject: ObjectDeleted,
    ObjectExists: NameTaken,
}
for (
    _public,
    _kind,
) in RAY_ERROR_SUBCLASSES.items():  # Logs and metrics that use the error's class name show the public name.
    _kind.__name__ = _public.__name__


def with_num_returns(flags: int, num_returns: Any) -> int:
    """Return a method's flags with Ray's option ``num_returns`` encoded in them. None leaves the flags unchanged."""
    if not _is_count(num_returns):
        return flags
    further_refs: int = num_returns - 1
    return flags % FURTHER_REF + further_refs * FURTHER_REF


def _is_count(num_returns: Any) -> bool:
    return type(num_returns) is int and 0 < num_returns < 1 << 31


def option_of_method(cls: type, name: str, option: str) -> Any:
    """Return the value that ``@ray.method`` has given to an option of a method, or None."""
    member = find_definition(cls.__mro__, name)[1]
    return getattr(getattr(member, "__func__", member), f"__ray_{option}__", None)


def check_options(where: str, options: Mapping[str, Any], extra: Iterable[str] = ()) -> None:
    """Raise ConfigurationError for unsupported Ray options, and TypeError for unknown options not in ``extra``."""
    refused = []
    for name, value in options.items():
        if name in _ALWAYS_ACCEPTED or name in extra or (name == "num_returns" and _is_count(value)):
            continue
        if name not in _ADVICE:  # It lists Ray's unsupported options, each with what to write instead.
            raise TypeError(
                f"{where} has no option {quoted(name)}. Its options are Ray's, and {', '.join(sorted(extra))}."
            )
        if _has_effect(name, value):  # An option that is empty or has its default is harmless.
            shown = name if name == "runtime_env" else f"{name}={quoted(value)}"  # Its variables may be secrets.
            refused.append(f"{where} cannot have {shown}: {_ADVICE[name]}.")
    if refused:
        raise ConfigurationError("\n".join(refused))


def _has_effect(option: str, value: Any) -> bool:
    """Return whether one of Ray's options has a value that would make a difference to an actor."""
    if not value or value == _DEFAULTS.get(option):
        return False
    return option != "num_cpus" or value > 1


def check_class_options(cls: type, options: Mapping[str, Any], extra: Iterable[str], *, awaits: bool) -> str:
    """Validate a class's Ray options like ``check_options``, but ignore those that configure an actor's process.

    Replicated objects share the replicas' processes. Return a warning about the ignored options that this process has
    not yet warned about for this class, or "". ``concurrency_groups`` matter only if a method ``awaits``.
    """
    if awaits and options.get("concurrency_groups"):
        raise ConfigurationError(
            f"{cls.__name__} cannot have concurrency_groups: an object has one limit for all its methods. Remove them, "
            f"and give max_concurrency, or limit a group's methods with an asyncio.Semaphore."
        )
    check_options(cls.__name__, {name: value for name, value in options.items() if name not in _PROCESS_OPTIONS}, extra)
    ignored = [name for name, value in options.items() if name in _PROCESS_OPTIONS and _has_effect(name, value)]
    new = [name for name in ignored if name not in _warned.get(cls, ())]
    if not new:
        return ""
    _warned.setdefault(cls, set()).update(new)
    reasons = dict.fromkeys(_PROCESS_OPTIONS[name] for name in new)
    return f"{cls.__name__} ignores {' and '.join(new)}: {'. Also, '.join(reasons)}."


def concurrency_limit(cls: type, options: Mapping[str, Any]) -> int | None:
    """Return the maximum number of concurrent calls: 0 for no limit, and None if the options do not set it.

    Raises ConfigurationError for a ``max_concurrency`` that Ray would refuse.
    """
    limit = options.get("max_concurrency")
    if limit is not None and (not isinstance(limit, int) or limit < 1):
        raise ConfigurationError(f"max_concurrency={quoted(limit)}: give a whole number of at least 1, or remove it.")
    if options.get("concurrency_groups") or is_builtin(cls):
        return 0
    return None if limit is None else min(int(limit), _ANY_NUMBER)


def with_call_order(cls: type, methods: dict[str, int], options: Mapping[str, Any]) -> dict[str, int]:
    """Return the methods' flags with the ordering that ``allow_out_of_order_execution`` sets, or Ray would imply."""
    is_allowed = options.get("allow_out_of_order_execution")
    if is_allowed is None and concurrency_limit(cls, options) == 1:  # Synchronous actors are ported with this limit.
        is_allowed = False
    if is_allowed is None:
        if not _has_async_methods(cls) and (options.get("max_concurrency") or 1) <= 1:
            return methods
        is_allowed = True
    order = int(MethodFlag.OUT_OF_ORDER if is_allowed else MethodFlag.IN_ORDER)
    return {name: flags | order for name, flags in methods.items()}


@cache_if_builtin
def _has_async_methods(cls: type) -> bool:
    members = (getattr(member, "__func__", member) for base in cls.__mro__ for member in vars(base).values())
    return any(type(member) is FunctionType and inspect.iscoroutinefunction(member) for member in members)


def check_methods(cls: type, methods: Iterable[str], is_user_defined: Callable[[Any], bool]) -> None:
    """Raise ConfigurationError if a class has methods that only a Ray actor can have.

    ``is_user_defined`` returns whether a class is the user's, not a library's. ``__iter__`` may be any generator.
    """
    if inspect.iscoroutinefunction(find_definition(cls.__mro__, "__init__")[1]):
        raise ConfigurationError(f"{cls.__name__}.__init__ cannot be async. Write def __init__(...).")
    if hasattr(cls, "__ray_shutdown__"):
        raise ConfigurationError(
            f"{cls.__name__}.__ray_shutdown__ would never run. Rename it to close, and write: handle.close(); "
            f"concoord.delete(handle)."
        )
    for name in methods:
        owner, member = find_definition(cls.__mro__, name)
        where = f"{cls.__name__}.{name}"
        function = getattr(member, "__func__", member)
        yields = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        # A library's generator cannot be rewritten, so its items are collected. A user's may be meant as a stream.
        if yields and name not in ("__iter__", "__reversed__") and is_user_defined(owner):
            raise ConfigurationError(
                f"{where} is a generator, and a call has one result. Return a list instead, and write: for item in "
                f"handle.{name}(). For a stream use concoord.Queue. If only other methods call it, rename it _{name}."
            )
        marks = {option: option_of_method(cls, name, option) for option in ("num_returns", "retry_exceptions")}
        check_options(f"@ray.method of {where}", marks)
