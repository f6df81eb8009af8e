"""Patches of asyncio: its objects get deterministic hashes, and no library can change the class of its futures.

A hash by address would order sets differently on each replica. So queues, locks and futures hash by a replicated
number, as users' classes do (``runtime.hash_numbers``). The tasks and futures of our event loop have their own numbers.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from typing import Any

from concoord_ray.interpreter.cpython.hash_of_none import HashedInPython, can_set_hashes, tp_hash
from concoord_ray.interpreter.cpython.stdlib_patches import Assignment, Patch, is_immutable
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.class_members import added_method
from concoord_ray.runtime.context import sandboxed_call
from concoord_ray.runtime.hash_numbers import first_hash, number_of

#: Python 3.10 lacks the last three.
_CLASSES = ("Queue", "Lock", "Event", "Condition", "Semaphore", "Future", "Barrier", "TaskGroup", "Timeout")


@added_method
def _hash(obj: Any) -> int:
    number = number_of(obj)
    if number is not None:
        return number
    return first_hash(obj, may_draw=_may_be_state(obj))


def _may_be_state(obj: Any) -> bool:
    """Return False for objects of other threads and event loops, which may already be in a set, hashed by address."""
    if sandboxed_call() is None:
        return False
    return not hasattr(obj, "get_loop") or type(obj.get_loop()).__module__.startswith(f"{PACKAGE}.")


class _HashPatch:
    """Installs ``_hash`` on ``Future``, which is written in C, and on its subclasses in asyncio."""

    def __init__(self, cls: type[object]) -> None:
        self._method = Assignment(cls, "__hash__", _hash)
        classes = [cls, *(sub for sub in cls.__subclasses__() if sub.__module__.startswith("asyncio."))]
        self._slots = list(map(tp_hash, classes))

    def apply(self) -> None:
        self._method.apply()
        for slot in self._slots:
            slot.value = _CALLS_METHOD

    def undo(self) -> None:
        for slot in self._slots:
            slot.value = _BY_ADDRESS
        self._method.undo()


#: Two values of ``tp_hash``: the C function that hashes by address, and the one that calls ``__hash__``.
_BY_ADDRESS = tp_hash(object).value
_CALLS_METHOD = tp_hash(HashedInPython).value


def asyncio_hash_patches(asyncio: Any) -> Iterator[Patch]:
    """Yield the patches of asyncio's classes. ``Future`` gets none in a Python with an unusual layout."""
    for cls in dict.fromkeys([*map(vars(asyncio).get, _CLASSES), sys.modules["_asyncio"].Future]):
        if not isinstance(cls, type) or tp_hash(cls).value != _BY_ADDRESS:
            continue
        if not is_immutable(cls):
            yield Assignment(cls, "__hash__", _hash)
        elif can_set_hashes():
            yield _HashPatch(cls)


def asyncio_class_patches(asyncio: Any) -> Iterator[Patch]:
    """Hide the pure-Python ``Future`` and ``Task``, to which a library such as nest_asyncio rebinds asyncio's names.

    Otherwise one object's import would change the futures of all objects, but not on a replica that is restored later.
    """
    yield Assignment(asyncio.futures, "_PyFuture", asyncio.Future)
    yield Assignment(asyncio.tasks, "_PyTask", asyncio.Task)


@contextlib.contextmanager
def without_running_loop() -> Iterator[None]:
    """Hide the loop that runs async methods while a method imports a module.

    An import may start a loop, which asyncio forbids inside a running loop, or may patch the loop that it finds.
    """
    native: Any = sys.modules.get("_asyncio")
    if not hasattr(native, "_set_running_loop"):  # asyncio is not (fully) imported, so no loop is running.
        yield
        return
    loop = native._get_running_loop()
    native._set_running_loop(None)
    try:
        yield
    finally:
        native._set_running_loop(loop)
