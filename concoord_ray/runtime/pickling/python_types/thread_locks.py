"""Pickle ``threading.Lock`` and ``RLock``, which a class written for threads uses to guard its attributes.

Calls run one at a time, so such a lock is plain data: its hold count. ``sandbox.thread_locks`` makes blocking on a lock
an error. The same applies to a ``Condition``, and thus to the events, queues and futures that contain a ``Condition``.
Only a thread cannot be stored.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from typing import Any, NoReturn

from concoord_ray.protocol.tags import stored

Lock: Any = type(threading.Lock())
RLock: Any = type(threading.RLock())


def reduce_as_new(lock: Any) -> Any:
    """Reduce a lock to one that is not held. A thread of the caller may hold it, which means nothing on a replica."""
    return _thread_lock, (type(lock) is RLock, 0)


def _reduce_lock(lock: Any) -> Any:
    return _thread_lock, (False, int(lock.locked()))


def _reduce_reentrant(lock: Any) -> Any:
    held = re.match(r"<locked .* count=(\d+)", repr(lock))  # No public method returns the count.
    return _thread_lock, (True, int(held[1]) if held else 0)


def _reduce_condition(condition: Any) -> Any:
    return threading.Condition, (condition.acquire.__self__,)  # Only a bound method exposes its lock.


def _refuse_thread(thread: Any) -> NoReturn:
    name = type(thread).__name__
    raise TypeError(f"cannot pickle {name!r} object: a thread would run on every replica. Do its work in a Ray task")


def reducer_of(kind: type) -> Callable[[Any], Any] | None:
    """Return a reducer that raises TypeError if ``kind`` is a thread class, else None."""
    return _refuse_thread if issubclass(kind, threading.Thread) else None


#: The reducers for replicated state, by type.
STATE_REDUCERS: dict[type, Callable[[Any], Any]] = {
    Lock: _reduce_lock,
    RLock: _reduce_reentrant,
    threading.Condition: _reduce_condition,
}


@stored("thread_lock")
def _thread_lock(is_reentrant: bool, times_held: int) -> Any:
    lock = threading.RLock() if is_reentrant else threading.Lock()
    for _ in range(times_held):
        lock.acquire()
    return lock
