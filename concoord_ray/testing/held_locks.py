"""Hand the ``threading.RLock``s that methods hold from thread to thread.

A real replica runs all methods on one thread, so an ``RLock`` stays theirs across an await, and between two calls. A
local ensemble runs a call on its caller's thread, and a timer on the clock's. There the next step could not release
the lock, and another method would wait for it for ever.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any
from weakref import WeakKeyDictionary

from concoord_ray.executor.sandbox.sandbox import SANDBOX
from concoord_ray.executor.sandbox.stdlib_patches import Assignment
from concoord_ray.runtime.pickling.python_types.thread_locks import RLock

_real_acquire = RLock.acquire
#: The locks that were taken inside the sandbox, each with how often it was held when the last thread left.
_counts: WeakKeyDictionary[Any, int] = WeakKeyDictionary()


def acquire(lock: Any, /, blocking: bool = True, timeout: float = -1) -> bool:
    """Do what ``RLock.acquire`` does. Note the lock, unless the caller of the method holds it."""
    if SANDBOX.has_this_thread and not lock._is_owned():
        _counts[lock] = 0
    is_acquired: bool = _real_acquire(lock, blocking, timeout)
    return is_acquired


_PATCHES = [Assignment(RLock, name, acquire) for name in ("acquire", "__enter__")]


@contextlib.contextmanager
def in_sandbox() -> Iterator[None]:
    """Enter the sandbox. This thread has the locks that methods hold until it leaves."""
    is_nested = SANDBOX.has_this_thread
    with SANDBOX, contextlib.ExitStack() as stack:
        if not is_nested:
            for lock, count in _counts.items():
                for _ in range(count):
                    lock.acquire()
            stack.callback(_release_all)
            for patch in _PATCHES:
                patch.apply()
                stack.callback(patch.undo)
        yield


def _release_all() -> None:
    for lock in list(_counts):
        del _counts[lock]
        while lock._is_owned():
            lock.release()
            _counts[lock] = _counts.get(lock, 0) + 1
