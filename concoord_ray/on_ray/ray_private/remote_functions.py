"""Assumptions about Ray's remote functions, actor classes and actor methods: where they store their options.

A replicated class may use Ray tasks, so these are decomposed into a plain function and options for the replicated
state.
"""

from __future__ import annotations

import inspect
import sys
from typing import Any

import ray

from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.ray_private import advice_on_change, signs_of_change

_PYTHON = bytes(sys.version_info[:2])


def parts_of(task: Any) -> tuple[Any, dict[str, Any]]:
    """Return the plain function of a remote function, or of the result of its ``.options()``, and the options.

    An actor class is decomposed in the same way.

    If Ray's internals change: raise TypeError. A class that uses a task cannot be replicated then.
    """
    try:
        if isinstance(task, ray.actor.ActorClass):
            return task.__ray_actor_class__, dict(task._default_options)  # type: ignore[attr-defined]
        if hasattr(task, "options"):  # A remote function. The wrapper that ``.options()`` returns has no such method.
            return _function_of(task), dict(task._default_options)
        variables = inspect.getclosurevars(task.remote).nonlocals  # That wrapper keeps its parts in a closure.
        function, options = parts_of(variables.get("func_cls") or variables["actor_cls"])
        return function, options | variables["updated_options"]
    except signs_of_change() as error:
        raise TypeError(f"{task!r} cannot be replicated. {advice_on_change(type(task))}") from error


def _function_of(task: Any) -> Any:
    """Return a task's function, without the wrapper that Ray's tracing adds at the first call."""
    function = task._function  # Not from ``task.remote``, which a library such as Sentry replaces.
    is_traced = getattr(function, "__globals__", {}).get("__name__") == "ray.util.tracing.tracing_helper"
    return function.__wrapped__ if is_traced else function


def task_of(function: Any, options: dict[str, Any]) -> Any:
    """Undo ``parts_of``. Bypass any library's wrapper of ``ray.remote``, which has already processed the function."""
    remote = inspect.unwrap(ray.remote)
    return remote(**options)(function) if options else remote(function)


def dumps(task: Any) -> bytes:
    """Pickle a remote function as Ray would for its workers."""
    pickler: Any = ray.cloudpickle
    return _PYTHON + bytes(pickler.dumps(parts_of(task)))


def loads(data: bytes) -> Any:
    """Undo ``dumps``. Raises ConfigurationError for the bytecode of another Python, and whatever unpickling raises."""
    if not data.startswith(_PYTHON):
        raise ConfigurationError(f"This task is for Python {data[0]}.{data[1]}. Replace it by concoord.upgrade.")
    pickler: Any = ray.cloudpickle
    return task_of(*pickler.loads(pickle_of_parts(data)))


def pickle_of_parts(data: bytes) -> bytes:
    """Return the pickle of the function and the options in the result of ``dumps``."""
    return data[len(_PYTHON) :]


def retries_of(method: Any) -> int:
    """Return the ``max_task_retries`` of an actor's method, or of its actor.

    If Ray's internals change: return 0. A call that was lost then runs again only if its own options allow that.
    """
    try:
        return int(method._max_task_retries or 0)
    except signs_of_change():
        return 0
