"""Ray's remote functions and actor classes, which this module calls *tasks*, and the errors of their calls."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import Any, NamedTuple


class TaskFunctions(NamedTuple):
    """The functions of ``ray_private.remote_functions``, which this module must not import."""

    #: Returns the undecorated function of a Ray task, and its options.
    parts_of: Callable[[Any], tuple[Any, dict[str, Any]]]
    #: These two serialize and deserialize a Ray task.
    dumps: Callable[[Any], bytes]
    loads: Callable[[bytes], Any]


#: Injected by ``caller.handle``. None in a process that is not connected to Ray.
of_ray: TaskFunctions | None = None


def is_task_of_ray(kind: type) -> bool:
    """Return whether this is the type of a function or a class with ``@ray.remote``, or of its ``.options()``."""
    is_function = kind.__name__ in ("RemoteFunction", "FuncWrapper") and kind.__module__ == "ray.remote_function"
    return (is_function or is_actor_class(kind)) and of_ray is not None


def is_actor_class(kind: type) -> bool:
    """Return whether this is the type of a class with ``@ray.remote``, or of its ``.options()``."""
    if kind.__name__.startswith("ActorClass("):  # Ray makes a type for each class, in that class's module.
        return kind.__mro__[1].__module__ == "ray.actor"
    return kind.__name__ == "ActorOptionWrapper" and kind.__module__ == "ray.actor"


def task_behind(function: Any) -> Any:
    """Return the Ray task whose ``.remote`` is this function, or None. Ray implements ``.remote`` as a closure."""
    cells = function.__closure__ if function.__globals__.get("__name__") == "ray.remote_function" else None
    return next((cell.cell_contents for cell in cells or () if is_task_of_ray(type(cell.cell_contents))), None)


def task_parts(task: Any) -> tuple[Any, dict[str, Any]]:
    """Return the undecorated function of a Ray task, and its options."""
    assert of_ray is not None
    return of_ray.parts_of(task)


def errors_of_ray() -> Any:
    """Return the module ``ray.exceptions``. An executor imports Ray only when it has to."""
    return importlib.import_module("ray.exceptions")
