"""Ray's remote functions as values.

A task is not the code of the class that calls it. So it travels and is stored as a ``RemoteTask``, which has the bytes
that Ray's own pickler has made of the function. Only a dispatcher unpickles them, so replicas import none of the task's
libraries. Like Ray, those bytes name the modules that a task uses, and its job's environment has to supply them.
"""

from __future__ import annotations

import hashlib
import inspect
import sys
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import AlwaysPicklable, current


class TaskFunctions(NamedTuple):
    """The functions of ``ray_private.remote_functions``, which this module must not import."""

    #: Returns the plain function of a task of Ray's, and its options.
    parts_of: Callable[[Any], tuple[Any, dict[str, Any]]]
    #: These two turn such a task into bytes, and back.
    dumps: Callable[[Any], bytes]
    loads: Callable[[bytes], Any]


#: ``api.handle`` sets this.
of_ray: TaskFunctions | None = None


@stored("RemoteTask")
class RemoteTask(AlwaysPicklable):
    """Stands for a function with ``@ray.remote``."""

    __slots__ = ("code", "digest", "name", "num_returns")

    def __init__(self, name: str, code: bytes, num_returns: int | str) -> None:
        self.name = name
        self.code = code
        self.num_returns = num_returns
        self.digest = hashlib.blake2b(code, digest_size=12).digest()

    def __reduce__(self) -> tuple[Any, ...]:
        return RemoteTask, (self.name, self.code, self.num_returns)

    def __repr__(self) -> str:
        return f"<Ray task {self.name}>"

    def __call__(self, *_: Any, **__: Any) -> NoReturn:
        """Raise TypeError, as Ray does."""
        raise TypeError(f"{self.name} is a Ray task, and cannot be called directly. Write {self.name}.remote().")

    def options(self, **options: Any) -> WithOptions:
        """Return the task with Ray's options. Ray checks them when it gets a call."""
        return WithOptions(self, options)

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        """Make an outgoing call, and return its ref."""
        return current().effects.call_ray(self, args, kwargs, {})


@stored("WithOptions")
class WithOptions(NamedTuple):
    """A ``RemoteTask`` or the method of an actor, after ``.options()``."""

    target: Any
    chosen: dict[str, Any]

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        """Make an outgoing call, and return its ref."""
        return current().effects.call_ray(self.target, args, kwargs, self.chosen)


def is_task_of_ray(kind: type) -> bool:
    """Return whether this is the class of Ray's remote functions, or of the result of their ``.options()``."""
    return (
        kind.__name__ in ("RemoteFunction", "FuncWrapper")
        and kind.__module__ == "ray.remote_function"
        and of_ray is not None
    )


def task_behind(function: Any) -> Any:
    """Return the task of Ray's whose ``.remote`` this function is, or None. Ray makes that a closure."""
    cells = function.__closure__ if function.__globals__.get("__name__") == "ray.remote_function" else None
    return next((cell.cell_contents for cell in cells or () if is_task_of_ray(type(cell.cell_contents))), None)


def task_parts(task: Any) -> tuple[Any, dict[str, Any]]:
    """Return the plain function of a task of Ray's, and its options."""
    assert of_ray is not None
    return of_ray.parts_of(task)


def reduce_task(task: Any) -> Any:
    """Return how to pickle a task of Ray's."""
    assert of_ray is not None
    function, options = of_ray.parts_of(task)
    num_returns = options.get("num_returns")
    if num_returns is None:
        is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        num_returns = "streaming" if is_generator else 1
    return RemoteTask, (function.__name__, of_ray.dumps(task), num_returns)


def task_for_caller(name: str, code: bytes, num_returns: int | str) -> Any:
    """Return Ray's task for the fields of a ``RemoteTask``, or that itself in a process without Ray."""
    return RemoteTask(name, code, num_returns) if of_ray is None else of_ray.loads(code)


def is_cancel_of_ray(function: Any) -> bool:
    """Return whether a function is ``ray.cancel``. Pickle cannot find that by its name, and would copy it."""
    return function.__name__ == "cancel" and str(function.__module__).startswith("ray._")


@stored("cancel_call")
def cancel_call(*args: Any, **kwargs: Any) -> None:
    """Stand for the ``cancel`` of ``from ray import cancel``. In a method, the sandbox has replaced Ray's own."""
    (sys.modules.get("ray") or __import__("ray")).cancel(*args, **kwargs)
