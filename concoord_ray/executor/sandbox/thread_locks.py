"""Make it an error for a method to wait for a ``threading.Lock``.

No other call runs meanwhile, so nothing could release the lock, and the method would hang until its object is
quarantined. An ``RLock`` never makes a method wait, since one thread executes all calls.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

from concoord_ray.executor.sandbox.sandbox_scope import calling_code
from concoord_ray.interpreter.cpython.stdlib_patches import Assignment, Patch

Lock: Any = type(threading.Lock())
_real_acquire = Lock.acquire


def acquire(lock: Any, /, blocking: bool = True, timeout: float = -1) -> bool:
    """Replace ``Lock.acquire``: where a replicated method would deadlock, raise, or return False given a timeout."""
    if blocking and lock.locked():
        call, package = calling_code()  # ``call`` is None outside replicated code. ``package`` is "" for user code.
        # If a library is the caller and other threads exist, one of them may be about to release the lock.
        if call is not None and (not package or threading.active_count() == 1):
            if timeout >= 0:  # Waiting would only end in this result.
                return False
            raise RuntimeError(
                "This threading.Lock is held already, and nobody can release it while this call waits, since calls run "
                "one at a time. Release it before the method returns or awaits. To make callers wait for each other, "
                "use an asyncio.Lock in an async method, or give them a concoord.Lock."
            )
    is_acquired: bool = _real_acquire(lock, blocking, timeout)
    return is_acquired


def lock_patches() -> Iterator[Patch]:
    """Yield the patches of the class of ``threading.Lock``."""
    for name in ("acquire", "__enter__"):
        yield Assignment(Lock, name, acquire)
