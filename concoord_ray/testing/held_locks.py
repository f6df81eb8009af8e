"""Transfer the ``threading.RLock``s that replicated methods hold between the threads of an in-process test ensemble.

A real replica runs all methods on one thread, so they keep owning an ``RLock`` across an await, and between calls. A
local ensemble runs a call on its caller's thread, and a timer on the clock's thread. Without this module, the next step
could not release the lock, and another method would block on it for ever.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import Any
from weakref import WeakKeyDictionary

from concoord_ray.executor.sandbox.sandbox import SANDBOX
from concoord_ray.interpreter.cpython.stdlib_patches import Assignment

RLock: Any = type(threading.RLock())
_real_acquire = RLock.acquire
#: The locks acquired inside the sandbox, each with its hold count when the last thread left the sandbox.
_counts: WeakKeyDictionary[Any, int] = WeakKeyDictionary()


def acquire(lock: Any, /, blocking: bool = True, timeout: float = -1) -> bool:
    """Replace ``RLock.acquire``. Track a lock that a method acquires, unless the method's caller already holds it."""
    if SANDBOX.has_this_thread and not lock._is_owned():
        _counts[lock] = 0
    is_acquired: bool = _real_acquire(lock, blocking, timeout)
    return is_acquired


_PATCHES = [Assignment(RLock, name, acquire) for name in ("acquire", "__enter__")]


@contextlib.contextmanager
def in_sandbox() -> Iterator[None]:
    """Enter the sandbox (replicated methods' deterministic environment), and take over the locks that methods hold.

    On exit, release those locks and save their hold counts for the next thread that enters.
    """
    is_nested = SANDBOX.has_this_thread
    with SANDBOX, contextlib.ExitStack() as stack:
        if not is_nested:  # In a nested block, this thread already owns the locks.
            for lock, count in _counts.items():
                for _ in range(count):
                    lock.acquire()
            stack.callback(_release_all)
            for patch in _PATCHES:  # They patch ``RLock.acquire`` to record the locks that methods acquire.
                patch.apply()
                stack.callback(patch.undo)
        yield


def _release_all() -> None:
    for lock in list(_counts):
        del _counts[lock]
        while lock._is_owned():
            lock.release()
            _counts[lock] = _counts.get(lock, 0) + 1
