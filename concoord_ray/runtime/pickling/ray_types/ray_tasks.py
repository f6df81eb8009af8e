"""Ray remote functions and actor classes as values. This module calls both of them *tasks*.

A task is not part of the code of the class that calls it. So it is sent and stored as a ``RemoteTask``, which holds the
function as serialized by Ray's pickler. Only a dispatcher (the Ray process that submits calls on behalf of replicated
methods) unpickles those bytes, so replicas import none of the task's libraries. As usual in Ray, the bytes refer to
modules by name, and the Ray job's environment must supply them.
"""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import AlwaysPicklable, current, executing
from concoord_ray.runtime.ray_objects import remote_code


@stored("RemoteTask")
class RemoteTask(AlwaysPicklable):
    """A stand-in for a function with ``@ray.remote``."""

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
        """Return the task with Ray's options. Ray validates them when the call is submitted."""
        return WithOptions(self, options)

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        """Make an outgoing call, and return its ref."""
        return current().effects.call_ray(self, args, kwargs, {})


@stored("RemoteClass")
class RemoteClass(RemoteTask):
    """A stand-in for a class with ``@ray.remote``. Its ``remote`` creates an actor, and returns the handle."""

    __slots__ = ("sharing",)

    def __init__(self, name: str, code: bytes, sharing: dict[str, Any]) -> None:
        super().__init__(name, code, 1)
        #: The class's options that would share an actor beyond its creator: ``lifetime`` and ``get_if_exists``.
        self.sharing = sharing

    def __reduce__(self) -> tuple[Any, ...]:
        return RemoteClass, (self.name, self.code, self.sharing)

    def __repr__(self) -> str:
        return f"<Ray actor class {self.name}>"

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"In a replicated method, the class of an actor has only remote and options, and not {name}. Define its "
            f"constants and static methods outside of it."
        )

    def __call__(self, *_: Any, **__: Any) -> NoReturn:
        """Raise TypeError, as Ray does."""
        raise TypeError(f"{self.name} is the class of an actor, and cannot be called. Write {self.name}.remote().")


@stored("WithOptions")
class WithOptions(NamedTuple):
    """A ``RemoteTask`` or the method of an actor, after ``.options()``."""

    target: Any
    chosen: dict[str, Any]

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        """Make an outgoing call, and return its ref."""
        return current().effects.call_ray(self.target, args, kwargs, self.chosen)


def reduce_task(task: Any) -> Any:
    """Reduce a Ray actor class to a ``RemoteClass``, or a remote function to a ``RemoteTask``."""
    assert (
        remote_code.of_ray is not None
    )  # These helpers need Ray, so they are injected in a process that is connected to it.
    function, options = remote_code.of_ray.parts_of(task)
    if isinstance(function, type):  # Replicas cannot read the bytes, so copy out the options that they must check.
        sharing = {name: options[name] for name in ("lifetime", "get_if_exists") if name in options}
        # Either option would let the actor outlive the replicated object that creates it, so replicas refuse them.
        return RemoteClass, (function.__name__, remote_code.of_ray.dumps(task), sharing)
    num_returns = options.get("num_returns")
    if num_returns is None:  # Apply Ray's default. Replicas need it to know how many refs a call returns.
        is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        num_returns = "streaming" if is_generator else 1
    return RemoteTask, (function.__name__, remote_code.of_ray.dumps(task), num_returns)


def task_for_caller(name: str, code: bytes, num_returns: int | str) -> Any:
    """Return Ray's remote function for these fields, or a ``RemoteTask`` in a process without Ray."""
    return RemoteTask(name, code, num_returns) if remote_code.of_ray is None else remote_code.of_ray.loads(code)


def class_for_caller(name: str, code: bytes, sharing: dict[str, Any]) -> Any:
    """Return Ray's actor class for these fields, or a ``RemoteClass`` in a process without Ray."""
    return RemoteClass(name, code, sharing) if remote_code.of_ray is None else remote_code.of_ray.loads(code)


def stand_in_for(function: Any) -> Any:
    """Return our replacement for ``ray.cancel`` or ``ray.kill``, which pickle would copy by value. Otherwise None."""
    stand_in = RAY_STAND_INS.get(function.__name__)
    return stand_in if stand_in is not None and str(function.__module__).startswith("ray._") else None


@stored("cancel_call")
def cancel_call(ray_waitable: Any, **keywords: bool) -> None:
    """Replace ``ray.cancel`` in a method, and the ``cancel`` of ``from ray import cancel`` anywhere."""
    if executing() is None:
        __import__("ray").cancel(ray_waitable, **keywords)
    elif hasattr(type(ray_waitable), "cancel_call"):
        ray_waitable.cancel_call(**keywords)
    else:
        raise TypeError(f"ray.cancel takes the ref of a call, and not a {type(ray_waitable).__name__}.")


@stored("kill_actor")
def kill_actor(actor: Any, *, no_restart: bool = True) -> None:
    """Replace ``ray.kill`` in a method, and the ``kill`` of ``from ray import kill`` anywhere."""
    if executing() is None:
        __import__("ray").kill(actor, no_restart=no_restart)
    elif hasattr(type(actor), "concoord_kill"):
        actor.concoord_kill(no_restart=bool(no_restart))
    else:
        raise TypeError(f"In a replicated method, ray.kill takes an actor's handle, and not a {type(actor).__name__}.")


#: By the name of Ray's function.
RAY_STAND_INS: dict[str, Callable[..., None]] = {"cancel": cancel_call, "kill": kill_actor}
