"""The exception that a replicated method gets when a Ray task that it awaits has failed.

As in an actor, it is an instance of both ``RayTaskError`` and the class that the task raised (the *cause*), and its
``__getattr__`` forwards to the cause. Ray's implementation creates a new class for each error and reads this process's
address. This module's errors are instead identical on all replicas.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakValueDictionary

from concoord_ray.errors import NoSuchObject
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.ray_objects.remote_code import errors_of_ray

_combined: WeakValueDictionary[type, type] = WeakValueDictionary()
#: This descriptor reads an exception's attributes directly, even if a user's class overrides them.
_DICT: Any = vars(BaseException)["__dict__"]


class ErrorOfTask:
    """The first base of these errors."""

    #: These attributes have the same names and meanings as in a ``RayTaskError``.
    cause: BaseException
    function_name: str
    traceback_str: str

    def __reduce__(self) -> tuple[Any, ...]:
        return task_error, (self.function_name, self.traceback_str, self.cause), vars(self)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name == "cause":
            raise AttributeError(name)
        return getattr(self.cause, name)

    def __str__(self) -> str:
        return self.traceback_str


@stored("task_error")
def task_error(function_name: str, traceback: str, cause: Any) -> BaseException:
    """Return an error that is both a ``RayTaskError`` and, where possible, an instance of the class of ``cause``."""
    is_group = any(base.__name__ == "BaseExceptionGroup" for base in type(cause).__mro__)
    try:
        error = _new_error(type(cause), *((cause.message, cause.exceptions) if is_group else ()))
    except TypeError:  # The class allows no subclass, or only its own constructor can make an instance.
        error = _new_error(Exception)
    vars(BaseException)["args"].__set__(error, (cause,))  # The descriptor bypasses any override of ``args``.
    # Copy the attributes that have a class-level default, because ``__getattr__`` is never called for them.
    vars(error).update((name, value) for name, value in vars(cause).items() if hasattr(type(error), name))
    vars(error).update(cause=cause, function_name=function_name, traceback_str=traceback)
    return error


def _new_error(raised: type, *args: Any) -> BaseException:
    """Create an instance of the cached class that derives from both ``RayTaskError`` and ``raised``."""
    cls: Any = _combined.get(raised)
    if cls is None:
        # A StopIteration cannot be set on a future, so the error must not be an instance of that class.
        bases = [ErrorOfTask, errors_of_ray().RayTaskError, Exception if issubclass(raised, StopIteration) else raised]
        if raised is NoSuchObject:  # A deleted object is like a dead actor, so ``except ActorDiedError`` must work.
            bases.append(errors_of_ray().ActorDiedError)
        cls = _combined[raised] = type(
            f"RayTaskError({raised.__name__})", tuple(bases), {"__module__": "ray.exceptions"}
        )
    error: BaseException = cls.__new__(cls, *args)
    return error


def unwrapped(error: BaseException) -> BaseException:
    """Return the exception that a task or callee raised if ``error`` is a RayTaskError around it, else ``error``."""
    raised: BaseException = _DICT.__get__(error)["cause"] if issubclass(type(error), ErrorOfTask) else error
    return raised
